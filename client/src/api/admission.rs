//! Decides whether a client may open a volume, and in which gateway's name.
//!
//! The cluster opens sessions only for registered gateways, so a client borrows a gateway's name. The leader lets a
//! gateway replace its own session, and therefore cannot keep two clients apart. These checks do that. They only
//! prevent accidents: if two clients race past them, the later session fences the earlier one (R1, R3).

use proto::cluster::{ClusterStatus, VolumeInfo};
use proto::limits::LEASE_MS;

use super::Error;

/// The outcome of [`decide`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// Open the session in this gateway's name.
    Open(String),
    /// The leader may not have heard from a live owner or gateway yet. Read the status again.
    Undecided,
}

/// What the cluster's status says about a volume and the gateways.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    volume: String,
    export: Option<String>,
    /// The gateway named by the open session, unless that is a maintenance session.
    owner: Option<String>,
    /// Time since the leader last heard from that session; `None` if it never has.
    owner_silent_ms: Option<u64>,
    /// The gateway heard most recently, a remote one only if no other is up, and the time since then.
    gateway: Option<(String, u64)>,
}

impl Facts {
    pub(super) fn gather(status: &ClusterStatus, volume: &VolumeInfo) -> Self {
        let age = |heard_unix_ms: u64| status.now_unix_ms.saturating_sub(heard_unix_ms);
        let report = status.sessions.iter().find(|s| s.volume == volume.id && s.epoch == volume.session.epoch);
        let gateways = status.gateways.iter().filter_map(|g| Some((g.name.clone(), age(g.heard_unix_ms?))));
        // Only its own gateway's name supersedes a live maintenance session.
        let is_live = volume.is_in_maintenance() && report.is_some_and(|report| age(report.heard_unix_ms) < LEASE_MS);
        let gateways = gateways.filter(|(name, _)| !is_live || volume.session.owner() == Some(name));
        Self {
            volume: volume.name.clone(),
            export: volume.export.clone(),
            owner: volume.session.owner().filter(|_| !volume.is_in_maintenance()).map(str::to_owned),
            owner_silent_ms: report.map(|report| age(report.heard_unix_ms)),
            gateway: gateways
                .min_by_key(|(name, silent_ms)| (*silent_ms >= LEASE_MS, status.view.is_remote(name), *silent_ms)),
        }
    }
}

/// `waited` says that every live owner and gateway has had time to reach the leader. The result is then definite.
pub(super) fn decide(facts: Facts, waited: bool) -> Result<Admission, Error> {
    let volume = facts.volume;
    if let Some(gateway) = facts.export {
        return Err(Error::InUse { volume, gateway, exported: true });
    }
    if let Some(gateway) = facts.owner {
        match facts.owner_silent_ms {
            Some(silent_ms) if silent_ms < LEASE_MS => return Err(Error::InUse { volume, gateway, exported: false }),
            None if !waited => return Ok(Admission::Undecided),
            // The owner exited without closing its session.
            _ => {}
        }
    }
    match facts.gateway {
        Some((gateway, silent_ms)) if silent_ms < LEASE_MS => Ok(Admission::Open(gateway)),
        None if !waited => Ok(Admission::Undecided),
        _ => Err(Error::NoGateway),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_volume_without_a_live_owner_is_opened() {
        let free = Facts { volume: "v".into(), gateway: Some(("g".into(), 10)), ..Facts::default() };
        let owned = |owner_silent_ms| Facts { owner: Some("o".into()), owner_silent_ms, ..free.clone() };
        let open = || Ok(Admission::Open("g".into()));
        let in_use = |exported| Err(Error::InUse { volume: "v".into(), gateway: "o".into(), exported });
        for (facts, waited, expected) in [
            (free.clone(), false, open()),
            (Facts { export: Some("o".into()), ..free.clone() }, true, in_use(true)),
            (owned(Some(LEASE_MS - 1)), true, in_use(false)),
            (owned(Some(LEASE_MS)), false, open()),
            (owned(None), false, Ok(Admission::Undecided)),
            (owned(None), true, open()),
            (Facts { gateway: None, ..free.clone() }, false, Ok(Admission::Undecided)),
            (Facts { gateway: None, ..free.clone() }, true, Err(Error::NoGateway)),
            (Facts { gateway: Some(("g".into(), LEASE_MS)), ..free.clone() }, false, Err(Error::NoGateway)),
        ] {
            assert_eq!(decide(facts.clone(), waited), expected, "{facts:?}, waited: {waited}");
        }
    }
}
