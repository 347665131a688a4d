//! Obtains a session for a library client: follows the [admission](super::admission) until the
//! cluster has opened it.

use std::sync::Arc;
use std::time::Duration;

use client_control::control::{ControlClient, ControlError, ViewReceiver};
use client_engine::crypt::VolumeKey;
use proto_base::id::VolumeId;
use proto_cluster::cluster::{ClusterView, OpenedSession, Refusal, VolumeInfo};
use tokio::time::{Instant, timeout};

use super::admission::{self, Admission, Occupancy};
use super::{Client, Error};
use crate::session;

/// Time in which every live owner and gateway reaches the leader: three renewal periods and a
/// margin.
const ADMISSION_WAIT: Duration = Duration::from_millis(3_500);
/// The longest interval between attempts. Each attempt to open also keeps the claim alive.
const ADMISSION_POLL: Duration = Duration::from_millis(250);
/// How long the previous owner may take to close the volume, or its lease to expire.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(40);
/// The program's and the host's part of a client's name are cut to this length.
const NAME_PART_CHARS: usize = 40;

pub(super) struct OpenRequest {
    pub volume: String,
    pub key: Option<Arc<VolumeKey>>,
    /// The client claims the volume, so an export neither prevents nor ends its session.
    pub may_borrow: bool,
    pub purpose: Purpose,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Use,
    /// The session transfers no data, so an encrypted volume stays locked. The volume is borrowed
    /// only if it is exported.
    Caretaker,
    /// The session transfers an encrypted volume's ciphertext.
    Raw,
}

pub(super) struct Opened {
    /// The name under which the session is open: the client's own, or below feature level 4 a
    /// gateway's.
    pub owner: String,
    pub session: OpenedSession,
    pub views: ViewReceiver,
}

/// A name for one session, `PROGRAM.PID.RANDOM@HOST`, by which an operator can find the process.
pub fn client_name() -> String {
    let path = std::env::current_exe().unwrap_or_default();
    let program = name_part(&path.file_name().unwrap_or_default().to_string_lossy());
    let host = name_part(&rustix::system::uname().nodename().to_string_lossy());
    format!(
        "{program}.{}.{:04x}@{host}",
        std::process::id(),
        fastrand::u16(..)
    )
}

/// What remains of `text` under the rules for names.
fn name_part(text: &str) -> String {
    let allowed = text
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'));
    let part: String = allowed
        .skip_while(|c| !c.is_ascii_alphanumeric())
        .take(NAME_PART_CHARS)
        .collect();
    if part.is_empty() {
        "unknown".into()
    } else {
        part
    }
}

pub(super) fn find<'a>(view: &'a ClusterView, name: &str) -> Result<&'a VolumeInfo, Error> {
    view.volume_named(name).ok_or_else(|| Error::UnknownVolume {
        volume: name.into(),
    })
}

/// Checks that `key` is the volume's, or that both are missing.
pub(super) fn check_key(volume: &VolumeInfo, key: Option<&VolumeKey>) -> Result<(), Error> {
    match key.map(VolumeKey::id) {
        id if id == volume.options.encryption.key_id => Ok(()),
        Some(_) => Err(Error::KeyMismatch {
            volume: volume.name.clone(),
        }),
        None => Err(Error::Locked {
            volume: volume.name.clone(),
        }),
    }
}

/// Opens the session for the client `name`. After a failure, the gateways get the volume back.
pub(super) async fn open(
    client: &Client,
    control: &ControlClient,
    name: &str,
    request: &OpenRequest,
    is_cancelled: impl Fn() -> bool,
) -> Result<Opened, Error> {
    let mut claimed = None;
    let opened = admit(client, control, name, request, is_cancelled, &mut claimed).await;
    if let Some(volume) = claimed
        && opened.is_err()
    {
        // If this fails too, the leader drops the claim after one lease period.
        let _ = control.drop_claim(volume, name).await;
    }
    opened
}

async fn admit(
    client: &Client,
    control: &ControlClient,
    name: &str,
    request: &OpenRequest,
    is_cancelled: impl Fn() -> bool,
    claimed: &mut Option<VolumeId>,
) -> Result<Opened, Error> {
    let mut status = client.status(control).await?;
    let mut views = control.watch().await?;
    let started = Instant::now();
    loop {
        let volume = find(&status.view, &request.volume)?;
        if request.purpose == Purpose::Use {
            check_key(volume, request.key.as_deref())?;
        }
        if is_cancelled() {
            // Opening now could supersede the caller's next attempt.
            return Err(Error::Closed);
        }
        let may_borrow =
            request.may_borrow || request.purpose == Purpose::Caretaker && volume.export.is_some();
        let occupancy = Occupancy::gather(&status, volume, name, may_borrow);
        match admission::decide(occupancy, started.elapsed() >= ADMISSION_WAIT)? {
            Admission::Undecided => {}
            Admission::Claim => {
                *claimed = Some(volume.id);
                control.claim_volume(volume.id, name).await?;
            }
            Admission::Open(owner) => match session::open(control, volume.id, &owner).await {
                Ok(session) => {
                    return Ok(Opened {
                        owner,
                        session,
                        views,
                    });
                }
                // The previous owner is closing the volume, or its lease is about to expire.
                Err(ControlError::Refused(Refusal::InUse { .. }))
                    if owner == name && started.elapsed() < HANDOVER_TIMEOUT => {}
                Err(error) => return Err(error.into()),
            },
        }
        let _ = timeout(ADMISSION_POLL, views.changed()).await;
        status = client.status(control).await?;
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::check::check_name;

    use super::*;

    #[test]
    fn any_program_or_host_yields_a_valid_name() {
        assert_eq!(
            ["", "._my tool@2", "ü"].map(name_part),
            ["unknown", "mytool2", "unknown"]
        );
        assert!(
            check_name(
                "part",
                &format!("{}.{}.ffff", name_part(&"x".repeat(300)), u32::MAX)
            )
            .is_ok()
        );
    }
}
