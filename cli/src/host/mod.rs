//! The local host's side of a connected volume: open-iscsi, the SCSI disk, dm-multipath, mounts, udev and systemd.

pub mod disk;
pub mod freeze;
pub mod iscsiadm;
pub mod mounts;
pub mod multipath;
pub mod node_record;
pub mod systemctl;
pub mod tool;
pub mod udev;

use std::path::Path;

use crate::failure::{Failure, Outcome};

/// Writes a file that everyone may read, and creates its directory if necessary.
fn install(path: &Path, text: &str) -> Outcome {
    let made =
        path.parent().map_or(Ok(()), |dir| std::fs::create_dir_all(dir).and_then(|()| proto::file::sync_parent(dir)));
    let written = made.and_then(|()| proto::file::replace(path, text.as_bytes(), 0o644));
    written.map_err(|error| Failure::path(path, "cannot write", error))
}
