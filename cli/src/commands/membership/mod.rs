//! The verbs that remove members, and add and remove pools.

mod pools;
mod remove_node;

use std::path::Path;
use std::time::{Duration, Instant};

use clap::Subcommand;
use client::control::ControlError;
use proto::cluster::{ClusterStatus, Member, Refusal};
use proto::level::FeatureLevel;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};

/// How long a verb waits for the members to carry out a committed change.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Remove a node or witness from the cluster; it cannot return with its old state
    RemoveNode(remove_node::RemoveArgs),
    /// Add a directory, volume group or thin pool to a running node
    AddPool(pools::AddArgs),
    /// Remove an empty pool from a node
    RemovePool(pools::RemoveArgs),
}

/// Runs one of these verbs.
pub async fn run(config: Option<&Path>, verb: Verb) -> Outcome {
    let cluster = Cluster::find(config)?;
    match verb {
        Verb::RemoveNode(args) => remove_node::run(&cluster, args).await,
        Verb::AddPool(args) => pools::add(&cluster, args).await,
        Verb::RemovePool(args) => pools::remove(&cluster, args).await,
    }
}

/// The member that a verb is to change.
fn find<'a>(status: &'a ClusterStatus, name: &str) -> Outcome<&'a Member> {
    let view = &status.view;
    // A member that runs an older version would not answer the request at all.
    let supported = view.feature_level.require(FeatureLevel::MEMBERSHIP, "this command");
    supported.map_err(|refusal| Failure::new(refusal.to_string()))?;
    view.members.iter().find(|member| member.name == name).ok_or_else(|| {
        let was_member = view.membership.removed.iter().any(|removed| removed.name == name);
        let what = if was_member { format!("{name} has been removed") } else { format!("there is no node {name}") };
        Failure::new(what).next("`cluster list-nodes` shows the members")
    })
}

/// Converts an error of `attempt`, unless its text already names what was refused.
fn failed(attempt: &str, error: &ControlError) -> Failure {
    match error.refusal() {
        Some(refusal @ Refusal::Invalid { .. }) => Failure::new(refusal.to_string()),
        _ => Failure::control(attempt, error),
    }
}

/// Polls the status until `done` holds or [`TIMEOUT`] has passed. Returns the last status, and whether `done` held.
async fn wait(cluster: &Cluster, done: impl Fn(&ClusterStatus) -> bool) -> Outcome<(ClusterStatus, bool)> {
    let until = Instant::now() + TIMEOUT;
    loop {
        let status = cluster.status(false).await?;
        let is_done = done(&status);
        if is_done || Instant::now() >= until {
            return Ok((status, is_done));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
