//! The local host's side of a connected volume: open-iscsi, the SCSI disk, dm-multipath and systemd.

pub mod disk;
pub mod iscsiadm;
pub mod multipath;
pub mod node_record;
pub mod systemctl;
pub mod tool;
