//! A volume's limits on IOPS and bandwidth, as raft stores it.

use proto_cluster::cluster::*;

/// Validates a volume that is new, changed, or decoded from a snapshot.
pub(super) fn check(volume: &VolumeInfo) -> Result<(), Refused> {
    let QosOptions { limits, burst_ms } = &volume.options.qos;
    if let Some((&kind, &rate)) = limits
        .iter()
        .find(|(kind, rate)| !kind.range().contains(rate))
    {
        return Err(BadValue::Rate { kind, rate }.into());
    }
    if *burst_ms > MAX_BURST_MS {
        return Err(BadValue::BurstTooLong.into());
    }
    if *burst_ms > 0 && limits.is_empty() {
        return Err(BadValue::BurstWithoutLimit.into());
    }
    Ok(())
}
