//! The local host's side of a connected volume: open-iscsi, the SCSI disk, and systemd.

pub mod disk;
pub mod iscsiadm;
pub mod node_record;
pub mod systemctl;
pub mod tool;
