//! A daemon's check of its own host, for faults that will stop it later. The leader collects the
//! results for `status`.

mod boot;
pub mod build_id;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use proto_base::supervisor::Supervisor;
use proto_cluster::cluster::{HostReport, Principal, Reason, ReasonCode};
use rustix::fs::Access;

use crate::tls::{LIFETIME_MS, RENEW_AFTER_MS, Tls, unix_ms};

/// The time between two reports of a daemon.
pub const INTERVAL: Duration = Duration::from_secs(5);
/// A file system with less free space is full.
const FULL_BYTES: u64 = 1 << 20;
/// A file system is nearly full with less than this free, if that is also under
/// 1/`NEARLY_FULL_SHARE` of its size.
const NEARLY_FULL_BYTES: u64 = 256 << 20;
const NEARLY_FULL_SHARE: u64 = 10;
const DAY_MS: u64 = 86_400_000;
/// A certificate that expires within this time degrades the cluster's health.
const EXPIRING_MS: u64 = 90 * DAY_MS;

/// The space on one file system.
#[derive(Clone, Copy)]
struct Space {
    size_bytes: u64,
    free_bytes: u64,
    has_inodes: bool,
}

/// Checks the daemon's state directory, if it has one, its credentials and its unit. It waits for
/// as long as a disk hangs.
pub async fn report(daemon: Principal, state_dir: Option<PathBuf>, tls: &Tls) -> HostReport {
    let identity = tls.identity();
    let credential_dir = if identity.is_some() {
        tls.dir().map(|dir| dir.path().to_owned())
    } else {
        None
    };
    let check = move || {
        let disk = state_dir
            .iter()
            .chain(&credential_dir)
            .find_map(|dir| judge_dir(dir, measure(dir)));
        (disk, boot::check(Path::new("/")), build_id::current())
    };
    let (disk, unit, build) = tokio::task::spawn_blocking(check).await.unwrap_or_default();
    let sent_unix_ms = unix_ms();
    let certificate = identity.and_then(|own| judge_certificate(own.expires_unix_ms, sent_unix_ms));
    HostReport {
        daemon,
        sent_unix_ms,
        reasons: disk.into_iter().chain(certificate).chain(unit).collect(),
        build: build.map(str::to_owned),
    }
}

fn measure(dir: &Path) -> io::Result<Space> {
    rustix::fs::access(dir, Access::WRITE_OK | Access::EXEC_OK)?;
    let fs = rustix::fs::statvfs(dir)?;
    Ok(Space {
        size_bytes: fs.f_blocks.saturating_mul(fs.f_frsize),
        free_bytes: fs.f_bavail.saturating_mul(fs.f_frsize),
        // A file system without a fixed number of inodes reports none.
        has_inodes: fs.f_files == 0 || fs.f_favail > 0,
    })
}

fn judge_dir(dir: &Path, space: io::Result<Space>) -> Option<Reason> {
    const FREE: &str = "free space there; `df -h` shows how much is left";
    let (code, state, next) = match space {
        Err(error) => (
            ReasonCode::StateUnwritable,
            format!("cannot be written: {error}"),
            "check its owner, and look for a read-only file system with `findmnt` and `dmesg`",
        ),
        Ok(space) if space.free_bytes < FULL_BYTES => (
            ReasonCode::StateDiskFull,
            "is on a full file system".into(),
            FREE,
        ),
        Ok(space) if !space.has_inodes => (
            ReasonCode::StateDiskFull,
            "is on a file system whose inode table is full".into(),
            "delete files there; `df -i` shows how many inodes are left",
        ),
        Ok(space)
            if space.free_bytes < NEARLY_FULL_BYTES.min(space.size_bytes / NEARLY_FULL_SHARE) =>
        {
            (
                ReasonCode::StateDiskNearlyFull,
                "is on a nearly full file system".into(),
                FREE,
            )
        }
        Ok(_) => return None,
    };
    Some(
        Reason::new(
            code,
            format!("its state directory {} {state}", dir.display()),
        )
        .with_next(next),
    )
}

/// A renewal counts as failing once it is a day late.
fn judge_certificate(expires_unix_ms: u64, now_unix_ms: u64) -> Option<Reason> {
    let left_ms = expires_unix_ms.saturating_sub(now_unix_ms);
    let code = if left_ms < EXPIRING_MS {
        ReasonCode::CertificateExpiring
    } else {
        ReasonCode::CertificateNotRenewed
    };
    (left_ms < LIFETIME_MS - RENEW_AFTER_MS - DAY_MS).then(|| {
        Reason::new(
            code,
            format!(
                "its certificate is not being renewed, and expires in {} days",
                left_ms / DAY_MS
            ),
        )
        .with_next(format!(
            "find the cause in its log with `{}`",
            Supervisor::current().search_command("cannot renew")
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_directory_is_judged_by_its_space_and_inodes() {
        const GIB: u64 = 1 << 30;
        for (size_bytes, free_bytes, has_inodes, code) in [
            (GIB, 0, true, Some(ReasonCode::StateDiskFull)),
            (GIB, GIB, false, Some(ReasonCode::StateDiskFull)),
            (GIB, GIB / 20, true, Some(ReasonCode::StateDiskNearlyFull)),
            (GIB / 25, GIB / 30, true, None),
            (1_000 * GIB, GIB, true, None),
        ] {
            let found = judge_dir(
                Path::new("/state"),
                Ok(Space {
                    size_bytes,
                    free_bytes,
                    has_inodes,
                }),
            );
            assert_eq!(
                found.map(|reason| reason.code),
                code,
                "{free_bytes} of {size_bytes}"
            );
        }
    }

    #[tokio::test]
    async fn a_state_directory_that_is_gone_is_unwritable() {
        let gone = std::env::temp_dir().join(uuid::Uuid::new_v4().to_string());
        let reasons = report(Principal::Gateway("g".into()), Some(gone), &Tls::default())
            .await
            .reasons;
        assert_eq!(
            Vec::from_iter(reasons.iter().map(|reason| reason.code)),
            [ReasonCode::StateUnwritable]
        );
    }

    #[test]
    fn a_certificate_is_reported_once_its_renewal_is_a_day_late() {
        let issued = 1_000 * DAY_MS;
        let on_day = |day: u64| {
            judge_certificate(issued + LIFETIME_MS, day * DAY_MS).map(|reason| reason.code)
        };
        assert_eq!(
            [0, 1_000, 1_031].map(on_day),
            [None; 3],
            "a clock that is behind raises no alarm"
        );
        assert_eq!(on_day(1_032), Some(ReasonCode::CertificateNotRenewed));
        assert_eq!(
            [1_641, 9_000].map(on_day),
            [Some(ReasonCode::CertificateExpiring); 2]
        );
    }
}
