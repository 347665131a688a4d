//! The verbs that rebuild and move replicas. The leader's scheduler does the work; these only ask for it and watch.

mod jobs;
pub(crate) mod loss;
mod maintenance;
mod settings;
pub(crate) mod wait;

use std::path::Path;

use clap::Subcommand;
use proto::cluster::{ClusterView, Place, Role};
use proto::id::NodeId;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Show or change the settings of automatic rebuilds and scrubs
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
}

/// Runs one of these verbs.
pub async fn run(config: Option<&Path>, verb: Verb) -> Outcome {
    let cluster = &Cluster::find(config)?;
    match verb {
        Verb::SetCluster(args) => settings::run(cluster, args).await,
        Verb::Maintenance(args) => maintenance::run(cluster, args).await,
        Verb::DrainNode(args) => jobs::drain_node(cluster, args).await,
        Verb::DrainPool(args) => jobs::drain_pool(cluster, args).await,
        Verb::ReplaceNode(args) => jobs::replace_node(cluster, args).await,
        Verb::Rebalance(args) => jobs::rebalance(cluster, args).await,
        Verb::MoveReplica(args) => jobs::move_replica(cluster, args).await,
    }
}

/// The member with this name or id.
fn member(view: &ClusterView, name: &str) -> Outcome<NodeId> {
    let by_id = || view.member(NodeId(name.parse().ok()?));
    let found = view.members.iter().find(|member| member.name == name).or_else(by_id);
    let unknown = || Failure::new(format!("there is no node {name}")).next("`cluster list-nodes` lists the nodes");
    found.map(|member| member.id).ok_or_else(unknown)
}

/// The storage node with this name or id.
fn node(view: &ClusterView, name: &str) -> Outcome<NodeId> {
    let id = member(view, name)?;
    match view.member(id).is_some_and(|member| member.role == Role::Node) {
        true => Ok(id),
        false => Err(Failure::new(format!("{name} is a witness, and stores no replicas"))
            .next("`cluster list-nodes` lists the storage nodes")),
    }
}

/// Reads `NODE` or `NODE/POOL`.
fn place(view: &ClusterView, text: &str) -> Outcome<Place> {
    match text.split_once('/') {
        Some((_, "")) => Err(Failure::usage(format!("{text} names no pool")).next("write NODE or NODE/POOL")),
        Some((name, pool)) => Ok(Place { node: node(view, name)?, pool: Some(pool.to_owned()) }),
        None => Ok(Place { node: node(view, text)?, pool: None }),
    }
}
