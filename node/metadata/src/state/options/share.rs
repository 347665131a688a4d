//! A volume's share, as raft stores it.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use proto_cluster::cluster::*;

use super::{Metadata, protocol};

/// Returns true if the volume becomes a share or stops being one, which needs a new session.
pub(super) fn check_change(volume: &VolumeInfo, change: &ShareChange) -> Result<bool, Refused> {
    let was_shared = volume.share().is_some();
    let Some(is_shared) = change.is_shared else {
        if !was_shared && !is_default(change) {
            let volume = volume.name.clone();
            return Err(BadValue::NotAShare { volume }.into());
        }
        return Ok(false);
    };
    if is_shared != was_shared {
        protocol::check_closed(volume)?;
    }
    Ok(is_shared != was_shared)
}

/// Fills in what raft decides for a volume that has just become a share.
pub(in crate::state) fn begin(metadata: &Metadata, volume: &mut VolumeInfo) -> Result<(), Refused> {
    let Some(share) = &mut volume.options.share else {
        return Ok(());
    };
    let taken: BTreeSet<u16> = metadata
        .volumes
        .iter()
        .filter_map(|other| Some(other.share()?.port))
        .collect();
    // The search starts at the volume's id, so that a deleted share's port is seldom reused.
    let first = usize::from(volume.id.0.as_fields().1) % SHARE_PORTS.len();
    let mut ports = SHARE_PORTS.skip(first).chain(SHARE_PORTS);
    share.port = ports
        .find(|port| !taken.contains(port))
        .ok_or(BadValue::ShareCount)?;
    share.allow.extend(&share.allow_read_only);
    share.is_blank = false;
    share.checked_ip = None;
    // A gateway with an old view, and one that serves the volume after the share, admit no host.
    volume.access.restricted = true;
    Ok(())
}

/// Validates a volume that is new, changed, or decoded from a snapshot.
pub(super) fn check(volume: &VolumeInfo) -> Result<(), Refused> {
    let Some(share) = volume.share() else {
        return Ok(());
    };
    if volume.protocol() != Protocol::Nvme || volume.options.scsi.read_only {
        return Err(BadValue::ShareNeedsWritableNvme.into());
    }
    if volume.size < MIN_SHARE_BYTES {
        return Err(BadValue::ShareSize.into());
    }
    if share.allow.len() > MAX_SHARE_NETWORKS {
        return Err(BadValue::ShareNetworks.into());
    }
    Ok(())
}
