//! The host's side of a connected volume: the kernel's initiators, their disks, dm-multipath,
//! mounts and udev.
//!
//! `cluster connect-volume` and the CSI driver share it, and both log in and out through
//! [`attach`]. It is not part of md99's public API.

pub mod attach;
pub mod disk;
pub mod ext4;
mod failure;
pub mod head;
pub mod iscsiadm;
pub mod module;
pub mod mounts;
pub mod multipath;
pub mod node_record;
pub mod nvme;
pub mod package;
pub mod root;
pub mod shutdown;
pub mod tool;
pub mod udev;
pub mod wait;

use std::path::Path;

pub use self::failure::{Failure, Outcome};

/// Writes a file that everyone may read, and creates its directory if necessary.
fn install(path: &Path, text: &str) -> Outcome {
    let made = path.parent().map_or(Ok(()), |dir| {
        std::fs::create_dir_all(dir).and_then(|()| proto_base::file::sync_parent(dir))
    });
    let written = made.and_then(|()| proto_base::file::replace(path, text.as_bytes(), 0o644));
    written.map_err(|error| Failure::path(path, "cannot write", error))
}
