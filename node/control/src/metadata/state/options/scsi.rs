//! How a volume appears as a SCSI logical unit, as raft stores it.

use proto::cluster::*;

use super::Metadata;

/// Applies `change` to a copy of a volume, which [`check`] then validates.
pub(super) fn change(_: &Metadata, volume: &mut VolumeInfo, change: ScsiChange) -> Result<(), Refusal> {
    let options = &mut volume.options.scsi;
    options.read_only = change.read_only.unwrap_or(options.read_only);
    Ok(())
}

/// Validates a volume that is new, changed, or decoded from a snapshot.
pub(super) fn check(volume: &VolumeInfo) -> Result<(), Refusal> {
    let options = &volume.options.scsi;
    if options.logical_block_bytes.is_some_and(|bytes| bytes != 4096) {
        return Err(Refusal::invalid("logical block size", "must be absent or 4096"));
    }
    options.record.reservations.check().map_err(|why| Refusal::invalid("reservation table", why))
}
