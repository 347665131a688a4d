//! How a volume appears as a SCSI logical unit, as raft stores it.

use proto_cluster::check::BadMessage;
use proto_cluster::cluster::*;

/// Validates a volume that is new, changed, or decoded from a snapshot.
pub(super) fn check(volume: &VolumeInfo) -> Result<(), Refused> {
    let options = &volume.options.scsi;
    if options
        .logical_block_bytes
        .is_some_and(|bytes| bytes != 4096)
    {
        return Err(BadValue::LogicalBlockSize.into());
    }
    options
        .record
        .reservations
        .check()
        .map_err(|why| BadMessage::new("reservation table", why).into())
}
