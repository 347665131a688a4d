//! Every administrative operation on a cluster, for the command line and for any other front end.
//!
//! An operation is a method of [`Admin`]. It takes a typed request, reports its progress as
//! [`Event`]s, and fails with an [`Error`] whose [`ErrorKind`] says what the caller can do next. It
//! never prints, asks or handles signals.
//!
//! | Part | Job |
//! |---|---|
//! | `wait` | [`Admin::wait_applied`], and the one loop that polls the status |
//! | [`state`] | pure questions about a status answer |
//! | `choice` | which gateways serve a volume |
//! | [`gateways`] | requests to gateways |
//! | `stops`, `partners` | what stops with a host; swaps and changes of partner |
//! | `locality` | owners that follow their hosts, or are evened out |
//! | `in_use` | whether an initiator or a program uses a volume |
//! | `volumes`, `exports`, `settings`, `resize`, `rename`, `recover`, `access`, `keys`, `verify` | operations on a volume |
//! | `repeat` | creation that succeeds if the object already exists |
//! | `import`, `exclusive` | writes an image to a volume; opens a volume while no initiator can use it |
//! | `shares` | the state and the settings of NFS shares |
//! | `snapshots` | snapshots, clones, rollback and schedules |
//! | `backups` | repositories, backups, restores and standbys |
//! | `disks` | replaces a disk of an LVM pool |
//! | `jobs` | lists and cancels long-running work of every kind |
//! | `healing`, `membership`, `pools`, `security`, `enable_tls`, `api_tokens`, `upgrade`, `recover_cluster` | operations on the cluster |

mod access;
mod api_tokens;
mod backups;
mod choice;
mod disks;
mod enable_tls;
mod error;
mod event;
mod exclusive;
mod exports;
pub mod gateways;
mod healing;
mod import;
mod in_use;
mod jobs;
mod keys;
mod locality;
mod membership;
mod notifiers;
mod partners;
mod pools;
mod recover;
mod recover_cluster;
mod rename;
mod repeat;
mod resize;
mod rotation;
mod security;
mod settings;
mod shares;
mod snapshots;
mod space;
pub mod state;
mod stops;
mod trash;
mod upgrade;
mod verify;
mod volumes;
mod wait;

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;

use client_control::control::ControlClient;
use futures::future::BoxFuture;
use proto_base::id::ClusterId;
use proto_cluster::cluster::{ClusterStatus, VolumeInfo};

pub use self::access::{AccessChange, AllowInitiator, ListedSession, SessionList};
pub use self::api_tokens::{ApiTokenList, NewApiToken};
pub use self::backups::{
    BackupName, BackupVolumes, Expiring, FollowVolumes, Following, PromoteVolume, Promoted,
    RestoreVolume, Restoring, find_job,
};
pub use self::choice::{CallerHost, GatewayRequest, PartnerRequest, choose_gateway};
pub use self::disks::ReplaceDisk;
pub use self::enable_tls::{EnableTls, TlsEnabled};
pub use self::error::{Error, ErrorKind, Result};
pub use self::event::{Event, Notice, Step, Warning};
pub use self::exclusive::{Interrupt, unless_interrupted};
pub use self::exports::ExportVolume;
pub use self::healing::{CancelledJobs, Estimator, JobRequest, Jobs, Remaining};
pub use self::import::{
    Aftermath, ImageSource, ImportError, ImportImage, ImportTarget, Imported, PlannedImport, Run,
};
pub use self::jobs::{IfEnded, JobId, ListedJob, job_obstacle, job_words, restore_words};
pub use self::keys::{free_key_slot, remaining_key_slots};
pub use self::locality::PlannedSwap;
pub use self::membership::{
    Loss, MirrorLoss, RemoveNode, damaged_volumes, losses, removable_member,
};
pub use self::membership::{check_protection, reported_losses};
pub use self::pools::{AddPool, AddedPool};
pub use self::recover::DataAtRisk;
pub use self::recover_cluster::{
    Findings, PlannedRecovery, RecoverCluster, Recovery, RecoveryPlanner, Reseed, Survivor,
};
#[doc(hidden)]
pub use self::repeat::Differences;
pub use self::repeat::{Ensured, create_unless_found};
pub use self::resize::{NewSize, ResizeCopy, ResizePlan, Resized, StartedResize};
#[doc(hidden)]
pub use self::shares::{ShareState, ShareVolume, ready_share_partner, share_state};
pub use self::snapshots::{
    CloneVolume, CreateSnapshot, ListedSnapshot, NewName, PlannedClone, PlannedSnapshot,
    SnapshotName,
};
pub use self::trash::trash_in;
pub use self::upgrade::{Upgraded, complete_software, highest_level};
pub use self::verify::{Difference, Found, volume_byte};
pub use self::volumes::CreateVolume;
pub use self::wait::{Change, POLL_INTERVAL};

/// A running operation. Dropping it ends the wait, but does not undo what the cluster has accepted.
///
/// It is boxed so that it is compiled once, in this crate, and not again in every caller.
pub type Operation<'a, T = ()> = BoxFuture<'a, Result<T>>;

/// Administers one cluster. It is cheap to clone.
#[derive(Clone)]
pub struct Admin {
    control: ControlClient,
    cluster_id: ClusterId,
    cluster_name: String,
    file: Option<PathBuf>,
    own_gateway: Option<String>,
    requires_all_replicas: bool,
    listener: Arc<dyn Fn(Event) + Send + Sync>,
}

impl Admin {
    /// Administers the cluster with this id. `name` is only for messages. Events are discarded.
    pub fn new(control: ControlClient, id: ClusterId, name: &str) -> Self {
        let listener = Arc::new(drop::<Event>);
        Self {
            control: control.with_codes(),
            cluster_id: id,
            cluster_name: name.to_owned(),
            file: None,
            own_gateway: None,
            requires_all_replicas: false,
            listener,
        }
    }

    /// Names the file that describes the cluster, for messages.
    #[must_use]
    pub fn with_file(self, file: PathBuf) -> Self {
        Self {
            file: Some(file),
            ..self
        }
    }

    /// Names the remote gateway on the caller's host. It is the default gateway for this caller,
    /// and for no other.
    #[must_use]
    pub fn with_own_gateway(self, own_gateway: Option<String>) -> Self {
        Self {
            own_gateway,
            ..self
        }
    }

    /// Passes every event to `listener`. It runs inside the operation, so it should return quickly.
    #[must_use]
    pub fn with_listener(self, listener: impl Fn(Event) + Send + Sync + 'static) -> Self {
        Self {
            listener: Arc::new(listener),
            ..self
        }
    }

    /// The cluster's status, confirmed by a quorum.
    pub fn status(&self) -> Operation<'_, ClusterStatus> {
        self.read_status(false)
    }

    /// Like [`Self::status`], but one member's last known state stands in if there is no quorum.
    pub fn status_or_stale(&self) -> Operation<'_, ClusterStatus> {
        self.read_status(true)
    }

    /// [`Self::status_or_stale`] with `allow_stale`, and otherwise [`Self::status`].
    pub fn read_status(&self, allow_stale: bool) -> Operation<'_, ClusterStatus> {
        self.fetch_status("", allow_stale)
    }

    /// Like [`Self::status`], but it may omit every volume except the one with this name or id, and
    /// its origin. Its cost hardly grows with the cluster. It does not tell how much of a pool is
    /// allotted.
    pub fn volume_status<'a>(&'a self, name_or_id: &'a str) -> Operation<'a, ClusterStatus> {
        self.fetch_status(name_or_id, false)
    }

    fn fetch_status<'a>(
        &'a self,
        only_volume: &'a str,
        allow_stale: bool,
    ) -> Operation<'a, ClusterStatus> {
        Box::pin(async move {
            let status = self.control.status_of(only_volume, allow_stale).await;
            let status = status.map_err(|error| {
                Error::of_read(&format!("cluster {}", self.cluster_name), error)
            })?;
            if status.view.id == self.cluster_id {
                return Ok(status);
            }
            let wanted = self.cluster_id;
            let found = format!("{} ({})", status.view.id, status.view.name);
            let Some(file) = &self.file else {
                return Err(ErrorKind::Invalid.error(format!(
                    "the members belong to cluster {found}, not {wanted}"
                )));
            };
            let message = format!(
                "{}: the file is for cluster {wanted}, but the members it lists belong to cluster {found}",
                file.display()
            );
            Err(ErrorKind::Invalid
                .error(message)
                .step(proto_cluster::cluster::NextStep::CheckClusterFile))
        })
    }

    /// The volume of this name.
    pub fn volume<'a>(&'a self, name: &'a str) -> Operation<'a, VolumeInfo> {
        Box::pin(async move { state::volume(&self.volume_status(name).await?, name).cloned() })
    }

    fn emit(&self, event: Event) {
        (self.listener)(event);
    }
}
