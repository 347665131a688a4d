//! Refusals that an upgrade removes.

use uuid::Uuid;

use super::explanation::refuse;
use super::{Explanation, RefusalCode};
use crate::cluster::{NextStep, short_id};
use crate::level::{FeatureLevel, Software};

/// The cluster's feature level, or a daemon's version, is too low for the request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub enum TooOld {
    // The cluster.
    Cluster { feature: String, needed: FeatureLevel, level: FeatureLevel },
    ForEvents,
    ForSnapshots,
    /// `member` is the pool's former node, if that is still a member.
    ForAdoption { member: Option<String> },

    // Members.
    /// Each member's name comes with its software, unless that is unconfirmed.
    Members { level: FeatureLevel, members: Vec<(String, Option<Software>)> },
    JoiningHost { needed: FeatureLevel, software: Software },
    Leader,
    ForHostReports,
    ForServerCertificates,
    ForDiskReplacement { node: String },

    // Gateways.
    Gateway { volume: String, gateway: String, needed: FeatureLevel, software: Software },
    GatewayForSnapshots { volume: String, gateway: String, software: Software },
    GatewayForRedundancy { volume: String, gateway: String },
    GatewayForJob { job: Uuid, needed: FeatureLevel },
}

impl TooOld {
    pub(super) fn explain(self) -> Explanation {
        match self {
            Self::Cluster {
                feature,
                needed,
                level,
            } => old(
                feature,
                format!("needs feature level {needed}, but the cluster is at level {level}"),
            )
            .step(NextStep::FinishUpgrade),
            Self::ForEvents => {
                old("the list of events", "needs a newer md99").step(NextStep::FinishUpgrade)
            }
            Self::ForSnapshots => {
                old("snapshots", "need feature level 4").step(NextStep::FinishUpgrade)
            }
            Self::ForAdoption { member } => {
                // The level cannot rise while a member is down.
                let remove =
                    member.map(|member| format!("run `cluster remove-node {member} --force`, "));
                let why = format!(
                    "the cluster can take it back only at feature level {}; keep it, {}upgrade every member, run `cluster finish-upgrade`, and repeat this command",
                    FeatureLevel::POOL_ADOPTION,
                    remove.unwrap_or_default()
                );
                old("pool", why).step(NextStep::FinishUpgrade)
            }
            Self::Members { level, members } => {
                let obstacles: Vec<String> = members
                    .iter()
                    .map(|(name, software)| match software {
                        Some(software) => format!("{name} runs {software}"),
                        None => format!(
                            "the version of {name} cannot be confirmed because it does not answer"
                        ),
                    })
                    .collect();
                old(
                    format!("cannot raise the feature level to {level}"),
                    obstacles.join("; "),
                )
                .step(NextStep::FinishUpgrade)
            }
            Self::JoiningHost { needed, software } => old(
                "version",
                format!("the cluster needs feature level {needed}; upgrade from {software}"),
            ),
            Self::Leader => old("the leader", "needs a newer md99"),
            Self::ForHostReports => old("host report", "needs a newer md99"),
            Self::ForServerCertificates => {
                old("certificate", "the storage nodes need a newer md99")
            }
            Self::ForDiskReplacement { node } => old(node, "needs a newer md99 to replace a disk"),
            Self::Gateway {
                volume,
                gateway,
                needed,
                software,
            } => old(
                format!("volume {volume}"),
                format!("needs feature level {needed}, but {gateway} runs {software}"),
            )
            .step(NextStep::UpgradeGateway { gateway }),
            Self::GatewayForSnapshots {
                volume,
                gateway,
                software,
            } => {
                let needed = FeatureLevel::SNAPSHOTS;
                let why = format!(
                    "snapshots and clones need feature level {needed}, but {gateway} runs {software}"
                );
                old(format!("volume {volume}"), why).step(NextStep::UpgradeGateway { gateway })
            }
            Self::GatewayForRedundancy { volume, gateway } => old(
                format!("volume {volume}"),
                format!("upgrade gateway {gateway} first"),
            )
            .step(NextStep::UpgradeGateway { gateway }),
            Self::GatewayForJob { job, needed } => old(
                format!("job {}", short_id(job)),
                format!("needs a gateway of feature level {needed}"),
            ),
        }
    }
}

fn old(what: impl ToString, why: impl ToString) -> Explanation {
    refuse(RefusalCode::UpgradeNeeded, what, why)
}
