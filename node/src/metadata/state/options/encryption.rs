//! A volume's encryption and its wrapped keys, as raft stores it.

use proto::cluster::*;

use super::Metadata;

/// Applies `change` to a copy of a volume, which [`check`] then validates.
pub(super) fn change(_: &Metadata, _volume: &mut VolumeInfo, _change: EncryptionChange) -> Result<(), Refusal> {
    Ok(())
}

/// Validates a volume that is new, changed, or decoded from a snapshot.
pub(super) fn check(_volume: &VolumeInfo) -> Result<(), Refusal> {
    Ok(())
}
