//! Decides whether a client may open a volume, and under which name.
//!
//! From feature level 4 a client has a name of its own, and raft refuses it while another owner's
//! lease may be live. These checks then only tell a busy volume from one that is about to be free.
//!
//! Below that level the cluster opens sessions only for registered gateways, so a client uses a
//! gateway's name. The leader lets a gateway replace its own session, and therefore cannot keep two
//! clients apart. These checks do that. If two clients race past them, the later session fences the
//! earlier one (R1, R3).

use proto_base::limits::LEASE_MS;
use proto_cluster::cluster::{ClusterStatus, VolumeInfo, is_library_client};
use proto_cluster::level::FeatureLevel;

use super::Error;

/// The outcome of [`decide`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// Open the session under this name.
    Open(String),
    /// Reserve the volume first, which makes the gateways close it.
    Claim,
    /// The leader may not have heard from a live owner or gateway yet. Read the status again.
    Undecided,
}

/// What the cluster's status says about a volume and the gateways.
#[derive(Clone, Debug, Default)]
pub(super) struct Occupancy {
    volume: String,
    /// The client's own name, if the feature level allows it.
    own_name: Option<String>,
    may_borrow: bool,
    export: Option<String>,
    /// The library client that has claimed the volume.
    claim: Option<String>,
    /// The owner of the open session, unless that is a maintenance session.
    owner: Option<String>,
    /// Time since the leader last heard from that session; `None` if it never has.
    owner_silent_ms: Option<u64>,
    /// The gateway heard most recently, a remote one only if no other is up.
    gateway: Option<HeardGateway>,
}

#[derive(Clone, Debug)]
struct HeardGateway {
    name: String,
    /// Time since the leader last heard from the gateway.
    silent_ms: u64,
}

impl Occupancy {
    pub(super) fn gather(
        status: &ClusterStatus,
        volume: &VolumeInfo,
        own_name: &str,
        may_borrow: bool,
    ) -> Self {
        let age = |heard_unix_ms: u64| status.now_unix_ms.saturating_sub(heard_unix_ms);
        let report = status
            .sessions
            .iter()
            .find(|s| s.volume == volume.id && s.epoch == volume.session.epoch);
        let gateways = status.gateways.iter().filter_map(|g| {
            Some(HeardGateway {
                name: g.name.clone(),
                silent_ms: age(g.heard_unix_ms?),
            })
        });
        // Only its own gateway's name supersedes a live maintenance session.
        let is_live = volume.is_in_maintenance()
            && report.is_some_and(|report| age(report.heard_unix_ms) < LEASE_MS);
        let gateways = gateways
            .filter(|HeardGateway { name, .. }| !is_live || volume.session.owner() == Some(name));
        Self {
            volume: volume.name.clone(),
            own_name: (status.view.feature_level >= FeatureLevel::LIBRARY_SESSIONS)
                .then(|| own_name.to_owned()),
            may_borrow,
            export: volume.export.clone(),
            claim: volume.lifecycle.claim.clone(),
            owner: if volume.is_in_maintenance() {
                None
            } else {
                volume.session.owner().map(str::to_owned)
            },
            owner_silent_ms: report.map(|report| age(report.heard_unix_ms)),
            gateway: gateways.min_by_key(|HeardGateway { name, silent_ms }| {
                (
                    *silent_ms >= LEASE_MS,
                    status.view.is_remote(name),
                    *silent_ms,
                )
            }),
        }
    }
}

/// `waited` says that every live owner and gateway has had time to reach the leader. The result is
/// then definite.
pub(super) fn decide(occupancy: Occupancy, waited: bool) -> Result<Admission, Error> {
    let volume = occupancy.volume;
    let is_exported = occupancy.export.is_some();
    if let Some(gateway) = occupancy.export
        && (!occupancy.may_borrow || occupancy.own_name.is_none())
    {
        return Err(Error::InUse {
            volume,
            gateway,
            exported: true,
        });
    }
    let is_claimed = occupancy.claim.is_some();
    if let Some(client) = occupancy
        .claim
        .filter(|client| Some(client) != occupancy.own_name.as_ref())
    {
        return Err(Error::InUse {
            volume,
            gateway: client,
            exported: false,
        });
    }
    // The gateway of an exported or claimed volume closes it for the client.
    if let Some(owner) = occupancy
        .owner
        .filter(|owner| is_library_client(owner) || !is_exported && !is_claimed)
    {
        match occupancy.owner_silent_ms {
            Some(silent_ms) if silent_ms < LEASE_MS => {
                return Err(Error::InUse {
                    volume,
                    gateway: owner,
                    exported: false,
                });
            }
            None if !waited => return Ok(Admission::Undecided),
            // The owner exited without closing its session.
            _ => {}
        }
    }
    match (occupancy.own_name, occupancy.gateway) {
        (Some(_), _) if occupancy.may_borrow && !is_claimed => Ok(Admission::Claim),
        (Some(own_name), _) => Ok(Admission::Open(own_name)),
        (None, Some(gateway)) if gateway.silent_ms < LEASE_MS => Ok(Admission::Open(gateway.name)),
        (None, None) if !waited => Ok(Admission::Undecided),
        (None, _) => Err(Error::NoGateway),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_use(owner: &str, exported: bool) -> Result<Admission, Error> {
        Err(Error::InUse {
            volume: "v".into(),
            gateway: owner.into(),
            exported,
        })
    }

    #[test]
    fn below_level_4_only_a_volume_without_a_live_owner_is_opened_in_a_gateways_name() {
        let free = Occupancy {
            volume: "v".into(),
            gateway: Some(HeardGateway {
                name: "g".into(),
                silent_ms: 10,
            }),
            ..Occupancy::default()
        };
        let owned = |owner_silent_ms| Occupancy {
            owner: Some("o".into()),
            owner_silent_ms,
            ..free.clone()
        };
        let open = || Ok(Admission::Open("g".into()));
        for (occupancy, waited, expected) in [
            (free.clone(), false, open()),
            (
                Occupancy {
                    export: Some("o".into()),
                    may_borrow: true,
                    ..free.clone()
                },
                true,
                in_use("o", true),
            ),
            (owned(Some(LEASE_MS - 1)), true, in_use("o", false)),
            (owned(Some(LEASE_MS)), false, open()),
            (owned(None), false, Ok(Admission::Undecided)),
            (owned(None), true, open()),
            (
                Occupancy {
                    gateway: None,
                    ..free.clone()
                },
                false,
                Ok(Admission::Undecided),
            ),
            (
                Occupancy {
                    gateway: None,
                    ..free.clone()
                },
                true,
                Err(Error::NoGateway),
            ),
            (
                Occupancy {
                    gateway: Some(HeardGateway {
                        name: "g".into(),
                        silent_ms: LEASE_MS,
                    }),
                    ..free.clone()
                },
                false,
                Err(Error::NoGateway),
            ),
        ] {
            assert_eq!(
                decide(occupancy.clone(), waited),
                expected,
                "{occupancy:?}, waited: {waited}"
            );
        }
    }

    #[test]
    fn client_with_its_own_name_needs_no_gateway_and_borrows_only_from_gateways() {
        let some = |name: &str| Some(name.to_owned());
        let free = Occupancy {
            volume: "v".into(),
            own_name: some("me@h"),
            may_borrow: true,
            ..Occupancy::default()
        };
        let served = Occupancy {
            export: some("g"),
            owner: some("g"),
            owner_silent_ms: Some(0),
            ..free.clone()
        };
        let open = || Ok(Admission::Open("me@h".into()));
        for (occupancy, expected) in [
            (
                Occupancy {
                    may_borrow: false,
                    ..free.clone()
                },
                open(),
            ),
            (free, Ok(Admission::Claim)),
            (served.clone(), Ok(Admission::Claim)),
            (
                Occupancy {
                    claim: some("me@h"),
                    ..served.clone()
                },
                open(),
            ),
            (
                Occupancy {
                    claim: some("other@h"),
                    ..served.clone()
                },
                in_use("other@h", false),
            ),
            (
                Occupancy {
                    owner: some("other@h"),
                    ..served.clone()
                },
                in_use("other@h", false),
            ),
            (
                Occupancy {
                    export: None,
                    ..served.clone()
                },
                in_use("g", false),
            ),
            (
                Occupancy {
                    may_borrow: false,
                    ..served
                },
                in_use("g", true),
            ),
        ] {
            assert_eq!(decide(occupancy.clone(), false), expected, "{occupancy:?}");
        }
    }
}
