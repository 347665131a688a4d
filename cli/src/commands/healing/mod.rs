//! The verbs that rebuild and move replicas. The leader's scheduler does the work; these only ask
//! for it and watch.

mod jobs;
pub(crate) mod maintenance;
mod settings;

use std::path::Path;

use clap::Subcommand;

use crate::config::Cluster;
use crate::failure::Outcome;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Show or change the settings of rebuilds, scrubs and the trash
    SetCluster(settings::SetClusterArgs),
    /// Hold rebuilds during planned work on a node, and say whether it can be stopped safely
    Maintenance(maintenance::MaintenanceArgs),
    /// Move every replica off a node, and place no new ones there
    DrainNode(jobs::DrainNodeArgs),
    /// Move every replica out of a pool, and place no new ones there
    DrainPool(jobs::DrainPoolArgs),
    /// Move every replica of one node to another
    ReplaceNode(jobs::ReplaceNodeArgs),
    /// Move replicas until mirrors span zones, and nodes and pools are evenly used
    Rebalance(jobs::RebalanceArgs),
    /// Move a volume's replicas from one node or pool to another
    MoveReplica(jobs::MoveReplicaArgs),
    /// Recreate the replicas that md99 0.1.0 made, while the volume stays in use, so that it can
    /// have snapshots
    UpgradeVolume(jobs::UpgradeVolumeArgs),
}

/// Runs one of these verbs.
pub async fn run(config: Option<&Path>, verb: Verb) -> Outcome {
    let admin = &Cluster::find(config)?.admin();
    match verb {
        Verb::SetCluster(args) => settings::run(admin, args).await,
        Verb::Maintenance(args) => maintenance::run(admin, args).await,
        Verb::DrainNode(args) => jobs::drain_node(admin, args).await,
        Verb::DrainPool(args) => jobs::drain_pool(admin, args).await,
        Verb::ReplaceNode(args) => jobs::replace_node(admin, args).await,
        Verb::Rebalance(args) => jobs::rebalance(admin, args).await,
        Verb::UpgradeVolume(args) => jobs::upgrade_volume(admin, args).await,
        Verb::MoveReplica(args) => jobs::move_replica(admin, args).await,
    }
}
