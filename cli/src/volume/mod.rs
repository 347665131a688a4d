//! Operations on volumes that several commands share.

pub mod access;
mod replicas;
mod session;

pub use replicas::make;
pub(crate) use replicas::wait_freed;
pub(crate) use session::{close, initiators, wait_closed, wait_served};

// These paths are part of the released API.
#[doc(hidden)]
pub use crate::commands::volume::{
    CreateArgs, DeleteArgs, ExportArgs, ListArgs, RecoverArgs, SetArgs, ShowArgs, UnexportArgs, create, delete, export,
    list, recover, set, show, unexport,
};

use std::time::Duration;

use client::iscsi::iqn;
use proto::cluster::{ClusterStatus, VolumeInfo};

use crate::failure::{Failure, Outcome};

/// Interval between status requests while waiting.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The URL of a volume in a cluster with the default IQN prefix.
pub fn url(portal: &str, volume: &str) -> String {
    target_url(portal, &iqn(volume))
}

/// The URL of a target's LUN 0, as libiscsi and qemu expect it.
pub fn target_url(portal: &str, iqn: &str) -> String {
    format!("iscsi://{portal}/{iqn}/0")
}

pub(crate) fn find<'a>(status: &'a ClusterStatus, name: &str) -> Outcome<&'a VolumeInfo> {
    status.view.volume_named(name).ok_or_else(|| {
        Failure::new(format!("there is no volume {name}")).next("`cluster list-volumes` lists the volumes")
    })
}
