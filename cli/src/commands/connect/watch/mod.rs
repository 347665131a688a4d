//! `md99-paths@.service`: keeps a connected volume's sessions and mounts.
//!
//! The kernel reconnects a session that has only lost its connection. The watch replaces a session
//! that no longer exists, for example after `systemctl restart open-iscsi`.

mod lock;
mod mounts;

pub(super) use self::lock::CommandLock;
use super::nvme::Subsystem;
use super::session::{Paths, RETRY_INTERVAL, log_in_when_served, persist, until};
use crate::host::attach::IscsiTarget;

/// Runs until the unit is stopped.
pub(super) async fn run(name: &str, target: &IscsiTarget, subsystem: &Subsystem<'_>) {
    let lock = CommandLock::of(target.iqn());
    let disks = || target.disks().into_iter().chain(subsystem.disk()).collect();
    let keep_paths = || async {
        if subsystem.is_connected() {
            subsystem.connect_when_served(Paths::Kept).await
        } else {
            log_in_when_served(target, name, Paths::Kept).await
        }
    };
    let follow_records = async {
        let what = format!("volume {name}");
        loop {
            let taken = lock.last_taken();
            until(|| !lock.is_held()).await;
            tokio::select! {
                biased;
                // A command may change the portals, the keys and the protocol.
                () = until(|| lock.last_taken() != taken) => {}
                () = persist(&what, RETRY_INTERVAL, keep_paths) => {}
            }
        }
    };
    tokio::join!(follow_records, mounts::keep(name, &lock, disks));
}
