//! How a volume's writes reach its replicas, as raft stores it.

use proto::cluster::*;

use super::Metadata;

/// Applies `change` to a copy of a volume, which [`check`] then validates.
pub(super) fn change(_: &Metadata, volume: &mut VolumeInfo, change: WritePathChange) -> Result<(), Refusal> {
    let options = &mut volume.options.write_path;
    options.path = change.path.unwrap_or(options.path);
    Ok(())
}

/// Validates a volume that is new, changed, or decoded from a snapshot. Every write path suits every volume.
pub(super) fn check(_volume: &VolumeInfo) -> Result<(), Refusal> {
    Ok(())
}
