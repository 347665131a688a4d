//! The verbs that remove members, and add and remove pools.

mod pools;
mod remove_node;
mod replace_disk;

use std::path::Path;

use clap::Subcommand;

use crate::config::Cluster;
use crate::failure::Outcome;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Remove a node or witness from the cluster; it cannot return with its old state
    RemoveNode(remove_node::RemoveArgs),
    /// Add a directory, volume group or thin pool to a running node
    AddPool(pools::AddArgs),
    /// Set a pool's class; the replicas of volumes that ask for another class move away
    SetPool(pools::SetArgs),
    /// Remove an empty pool from a node
    RemovePool(pools::RemoveArgs),
    /// Replace a failing or missing disk of an LVM pool, and rebuild its replicas
    ReplaceDisk(replace_disk::ReplaceArgs),
}

/// Runs one of these verbs.
pub async fn run(config: Option<&Path>, verb: Verb) -> Outcome {
    let cluster = Cluster::find(config)?;
    let admin = cluster.admin();
    match verb {
        Verb::RemoveNode(args) => remove_node::run(&admin, args).await,
        Verb::AddPool(args) => pools::add(&cluster, args).await,
        Verb::SetPool(args) => pools::set(&admin, args).await,
        Verb::RemovePool(args) => pools::remove(&admin, args).await,
        Verb::ReplaceDisk(args) => replace_disk::run(&admin, args).await,
    }
}
