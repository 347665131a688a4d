//! The limits and quotas that a request can exceed.

use proto_base::size::show;

use super::explanation::refuse;
use super::{Explanation, RefusalCode};
use crate::cluster::{NextStep, Objects, Principal, Refusal, Role};

const COUNTED: &str = "counting deleted ones that clones or rollbacks still need";

/// A limit or a quota that a request would exceed. `most` is the limit.
#[derive(Clone, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub enum OverLimit {
    // Members and pools.
    Members { role: Role, most: usize },
    Gateways { most: usize },
    Pools { node: String, pool: String, most: usize },
    ReportedPools { count: usize, most: usize },
    AssignedClasses { node: String, pool: String, most: usize },
    Settings { most: usize },
    Notifiers { name: String, most: usize },
    Mutes { most: usize },
    HealingJobs { most: usize },

    // Identities and tokens.
    Admins { most: usize },
    JoinTokens { most: usize },
    Revocations { principal: Principal, most: usize },
    ApiTokens { name: String, most: usize },

    // Volumes.
    Volumes { most: usize },
    Mirrors { count: usize, most: usize },
    AccessEntries { volume: String, most: usize },
    AllAccessEntries { volume: String, most: usize },

    // Snapshots and backups.
    Snapshots { volume: String, most: usize },
    AllSnapshots { most: usize },
    SnapshotLabels { most_bytes: usize },
    Catalogue { volume: String, most_bytes: usize },
    Origins { volume: String, snapshot: String, most: usize },
    SnapshotArea { node: String, pool: String, wanted: u64, available: u64 },
    Repositories { most: usize },
    BackupJobs { most: usize },

    // A provisioner's token.
    Quota { token: String, wanted: u64, available: u64 },
    PoolQuota { token: String, wanted: u64, available: u64 },
    BackupQuota { token: String, quota_bytes: u64 },
    /// Its share of a limit of the whole cluster.
    Share { token: String, of: SharedCount, share: usize },
}

impl OverLimit {
    pub(super) fn explain(self) -> Explanation {
        match self {
            Self::Members { role, most } => limit(
                format!("cannot add a {role}"),
                format!("a cluster has at most {most} of them"),
            )
            .step(NextStep::RemoveSome {
                objects: Objects::Nodes,
            }),
            Self::Gateways { most } => full("gateway", most).step(NextStep::RemoveSome {
                objects: Objects::Gateways,
            }),
            Self::Pools { node, pool, most } => limit(
                format!("cannot add pool {pool} to {node}"),
                format!("a node has at most {most} pools and disks"),
            ),
            Self::ReportedPools { count, most } => limit(
                "pools",
                format!("{count} of them, at most {most} are allowed"),
            ),
            Self::AssignedClasses { node, pool, most } => limit(
                format!("pool {pool} of {node}"),
                format!("at most {most} pools and disks of a node can have a class set"),
            ),
            Self::Settings { most } => full("setting", most),
            Self::Notifiers { name, most } => limit(
                format!("notifier {name}"),
                format!("a cluster has at most {most} notifiers; remove one first"),
            ),
            Self::Mutes { most } => limit(
                "the mute",
                format!("at most {most} findings can be muted; unmute one first"),
            ),
            Self::HealingJobs { most } => limit("jobs", format!("at most {most} are allowed"))
                .step(NextStep::RemoveSome {
                    objects: Objects::Jobs,
                }),
            Self::Admins { most } => full("admin", most).step(NextStep::RemoveSome {
                objects: Objects::Admins,
            }),
            Self::JoinTokens { most } => full("token", most).step(NextStep::RemoveSome {
                objects: Objects::JoinTokens,
            }),
            Self::Revocations { principal, most } => {
                limit(principal, format!("{most} names are revoked already"))
            }
            Self::ApiTokens { name, most } => limit(
                format!("API token {name:.64}"),
                format!("there are {most} tokens already"),
            )
            .step(NextStep::RemoveSome {
                objects: Objects::ApiTokens,
            }),
            Self::Volumes { most } => full("volume", most).step(NextStep::RemoveSome {
                objects: Objects::Volumes,
            }),
            Self::Mirrors { count, most } => limit(
                "volume",
                format!("the cluster has {count} of at most {most} mirrors"),
            )
            .step(NextStep::UseFewerStripes),
            Self::AccessEntries { volume, most } => limit(
                format!("access list of volume {volume}"),
                format!("has {most} entries already"),
            )
            .step(NextStep::RemoveSome {
                objects: Objects::Initiators,
            }),
            Self::AllAccessEntries { volume, most } => limit(
                format!("access list of volume {volume}"),
                format!("the cluster has {most} entries"),
            )
            .step(NextStep::RemoveSome {
                objects: Objects::Initiators,
            }),
            Self::Snapshots { volume, most } => limit(
                format!("volume {volume}"),
                format!("has reached the limit of {most} snapshots, {COUNTED}"),
            )
            .step(NextStep::RemoveSome {
                objects: Objects::Snapshots,
            }),
            Self::AllSnapshots { most } => limit(
                "the cluster",
                format!("would exceed the limit of {most} snapshots, {COUNTED}"),
            )
            .step(NextStep::RemoveSome {
                objects: Objects::Snapshots,
            }),
            Self::SnapshotLabels { most_bytes } => limit(
                "labels",
                format!(
                    "those of all snapshots would exceed {} MiB",
                    most_bytes >> 20
                ),
            )
            .step(NextStep::RemoveSome {
                objects: Objects::Snapshots,
            }),
            Self::Catalogue { volume, most_bytes } => limit(
                format!("volume {volume}"),
                format!("its catalogue would exceed {} KiB", most_bytes >> 10),
            )
            .step(NextStep::RemoveSome {
                objects: Objects::Snapshots,
            }),
            Self::Origins {
                volume,
                snapshot,
                most,
            } => limit(
                format!("{volume}@{snapshot}"),
                format!("a clone would exceed the limit of {most} nested origins"),
            )
            .step(NextStep::Flatten { volume }),
            Self::SnapshotArea {
                node,
                pool,
                wanted,
                available,
            } => {
                let place = format!(
                    "a snapshot needs {} of free space to grow into: pool {pool} of {node}",
                    show(wanted)
                );
                Explanation::of(Refusal::NoSpace {
                    place,
                    wanted,
                    available,
                })
                .step(NextStep::FreeSpace { can_shrink: false })
            }
            Self::Repositories { most } => full("repository", most).step(NextStep::RemoveSome {
                objects: Objects::Repositories,
            }),
            Self::BackupJobs { most } => {
                limit("job", format!("{most} jobs have not ended")).step(NextStep::RemoveSome {
                    objects: Objects::Jobs,
                })
            }
            Self::Quota {
                token,
                wanted,
                available,
            } => {
                let place = format!("the quota of API token {token}");
                over_quota(
                    token,
                    Refusal::NoSpace {
                        place,
                        wanted,
                        available,
                    },
                )
            }
            Self::PoolQuota {
                token,
                wanted,
                available,
            } => {
                let place = format!(
                    "the pool quota of API token {token}, which counts replicas and snapshots,"
                );
                over_quota(
                    token,
                    Refusal::NoSpace {
                        place,
                        wanted,
                        available,
                    },
                )
            }
            Self::BackupQuota { token, quota_bytes } => {
                let why = format!("has used up its backup quota of {}", show(quota_bytes));
                let refusal = Refusal::invalid(format!("API token {token}"), why);
                over_quota(token, refusal)
            }
            Self::Share { token, of, share } => {
                let why = format!(
                    "would exceed its share of the cluster's {}, which is {share} now",
                    of.noun()
                );
                limit(format!("API token {token}"), why).step(NextStep::RemoveSome {
                    objects: of.objects(),
                })
            }
        }
    }
}

/// A count whose limit the whole cluster shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharedCount {
    Volumes,
    Mirrors,
    Snapshots,
    LabelBytes,
    AccessEntries,
    Jobs,
    NfsShares,
}

impl SharedCount {
    fn noun(self) -> &'static str {
        match self {
            Self::Volumes => "volumes",
            Self::Mirrors => "mirrors",
            Self::Snapshots => "snapshots",
            Self::LabelBytes => "bytes of snapshot labels",
            Self::AccessEntries => "access entries",
            Self::Jobs => "jobs",
            Self::NfsShares => "NFS shares",
        }
    }

    /// The objects whose removal makes room.
    fn objects(self) -> Objects {
        match self {
            Self::Volumes | Self::Mirrors | Self::NfsShares => Objects::Volumes,
            Self::Snapshots | Self::LabelBytes => Objects::Snapshots,
            Self::AccessEntries => Objects::Initiators,
            Self::Jobs => Objects::Jobs,
        }
    }
}

fn limit(what: impl ToString, why: String) -> Explanation {
    refuse(RefusalCode::LimitReached, what, why)
}

fn full(what: &str, most: usize) -> Explanation {
    limit(what, format!("there are {most} already"))
}

fn over_quota(token: String, refusal: Refusal) -> Explanation {
    Explanation::new(RefusalCode::QuotaExceeded, refusal).step(NextStep::RaiseQuota { token })
}
