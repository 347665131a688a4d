//! A volume's second gateway and its floating address, as raft stores it.

use proto_cluster::cluster::*;

use super::super::partners::{assign, partner_of};
use super::Metadata;

/// Assigns the gateways to a copy of a volume, and refuses a floating address that is taken.
/// [`VolumeOptions::changed`] applies the rest of `change`.
pub(super) fn change(
    metadata: &Metadata,
    volume: &mut VolumeInfo,
    change: FailoverChange,
) -> Result<(), Refused> {
    metadata
        .gateways
        .require(change.owner.iter().chain(&change.partner))?;
    if change.owner.is_some() || change.partner.is_some() || change.no_partner {
        let owner = change.owner.or_else(|| volume.export.clone());
        let kept = partner_of(volume, owner.as_deref());
        let partner = if change.no_partner {
            None
        } else {
            change.partner.or(kept)
        };
        assign(volume, owner, partner);
    }
    check_unused(metadata, volume, change.floating_ip)
}

/// Refuses a floating address that another volume has.
pub(in crate::state) fn check_unused(
    metadata: &Metadata,
    volume: &VolumeInfo,
    ip: Option<IpNet>,
) -> Result<(), Refused> {
    if let Some(ip) = ip {
        let holds = |other: &&VolumeInfo| {
            let is_same = other
                .options
                .failover
                .floating_ip
                .is_some_and(|known| known.addr() == ip.addr());
            is_same && other.id != volume.id && other.state != VolumeState::Deleting
        };
        if let Some(other) = metadata.volumes.iter().find(holds) {
            return Err(Conflict::FloatingIpTaken {
                ip: ip.addr(),
                volume: other.name.clone(),
            }
            .into());
        }
    }
    Ok(())
}

/// Validates a volume that is new, changed, or decoded from a snapshot.
pub(super) fn check(volume: &VolumeInfo) -> Result<(), Refused> {
    let failover = &volume.options.failover;
    if failover.partner.is_some() && failover.partner == volume.export {
        return Err(BadValue::PartnerIsOwner.into());
    }
    if failover
        .initiator_timeout_secs
        .is_some_and(|secs| !INITIATOR_TIMEOUTS_SECS.contains(&secs))
    {
        return Err(BadValue::InitiatorTimeout.into());
    }
    if failover
        .floating_ip
        .is_some_and(|ip| ip.addr().is_unspecified() || ip.addr().is_multicast())
    {
        return Err(BadValue::FloatingIpOfNoHost.into());
    }
    Ok(())
}
