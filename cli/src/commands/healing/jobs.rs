//! `cluster drain-node`, `drain-pool`, `replace-node`, `rebalance` and `move-replica`.

use clap::Args;
use node::healing::jobs::MAX_ESTIMATED_MOVES;
use proto::cluster::*;
use serde_json::json;

use super::{place, wait};
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::status::healing::{goal_words, place_words};
use crate::volume::find;
use crate::{render, size, status};

#[derive(Debug, Args)]
struct JobArgs {
    /// Stop the job; replicas that have already moved stay where they are
    #[arg(long)]
    cancel: bool,
    /// Return at once; `cluster status` shows the progress
    #[arg(long, conflicts_with = "cancel")]
    no_wait: bool,
}

/// `cluster drain-node`.
#[derive(Debug, Args)]
pub struct DrainNodeArgs {
    /// The node
    node: String,
    #[command(flatten)]
    job: JobArgs,
}

/// `cluster drain-pool`.
#[derive(Debug, Args)]
pub struct DrainPoolArgs {
    /// The node, or NODE/POOL
    node: String,
    /// The pool
    pool: Option<String>,
    #[command(flatten)]
    job: JobArgs,
}

/// `cluster replace-node`.
#[derive(Debug, Args)]
pub struct ReplaceNodeArgs {
    /// The node to empty, which may be down
    old: String,
    /// The node that receives the replicas
    new: String,
    #[command(flatten)]
    job: JobArgs,
}

/// `cluster rebalance`.
#[derive(Debug, Args)]
pub struct RebalanceArgs {
    /// Only list the moves
    #[arg(long, conflicts_with_all = ["cancel", "no_wait"])]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    job: JobArgs,
}

/// `cluster move-replica`.
#[derive(Debug, Args)]
pub struct MoveReplicaArgs {
    /// The volume
    volume: String,
    /// Where the replicas are
    #[arg(long, value_name = "NODE[/POOL]", required_unless_present = "cancel")]
    from: Option<String>,
    /// Where they go; without a pool, the node's emptiest
    #[arg(long, value_name = "NODE[/POOL]", required_unless_present = "cancel")]
    to: Option<String>,
    /// Only this mirror's replica, numbered from 0 as in `show-volume` [default: every mirror's]
    #[arg(long, value_name = "N")]
    mirror: Option<usize>,
    #[command(flatten)]
    job: JobArgs,
}

pub(super) async fn drain_node(cluster: &Cluster, args: DrainNodeArgs) -> Outcome {
    let view = cluster.status(false).await?.view;
    drain(cluster, &view, Place { node: super::node(&view, &args.node)?, pool: None }, None, &args.job).await
}

pub(super) async fn replace_node(cluster: &Cluster, args: ReplaceNodeArgs) -> Outcome {
    let view = cluster.status(false).await?.view;
    let (old, new) = (super::node(&view, &args.old)?, super::node(&view, &args.new)?);
    drain(cluster, &view, Place { node: old, pool: None }, Some(new), &args.job).await
}

pub(super) async fn drain_pool(cluster: &Cluster, args: DrainPoolArgs) -> Outcome {
    let view = cluster.status(false).await?.view;
    let from = place(&view, &args.pool.map_or_else(|| args.node.clone(), |pool| format!("{}/{pool}", args.node)))?;
    if from.pool.is_none() {
        let next = format!("write NODE POOL; `cluster show-node {}` lists the pools", args.node);
        return Err(Failure::usage("no pool is named").next(next));
    }
    drain(cluster, &view, from, None, &args.job).await
}

async fn drain(
    cluster: &Cluster,
    view: &ClusterView,
    from: Place,
    to: Option<proto::id::NodeId>,
    job: &JobArgs,
) -> Outcome {
    let name = place_words(view, &from);
    let done = match from.pool {
        Some(_) => format!("{name} is empty, and takes no replicas until `cluster drain-pool {name} --cancel`"),
        None => format!(
            "{name} is empty, and takes no replicas until `cluster drain-node {name} --cancel`; \
             `cluster remove-node {name}` removes it"
        ),
    };
    let goal = Goal::Drain { from, to };
    run(cluster, view, &goal_words(view, &goal), vec![goal], job, &done).await
}

pub(super) async fn rebalance(cluster: &Cluster, args: RebalanceArgs) -> Outcome {
    let view = cluster.status(false).await?.view;
    if !args.dry_run {
        return run(cluster, &view, "the rebalance", vec![Goal::Rebalance], &args.job, "the cluster is balanced").await;
    }
    let moves = node::healing::rebalance::plan(&view, MAX_ESTIMATED_MOVES);
    let described = moves.iter().filter_map(|planned| {
        let volume = view.volume(planned.volume)?;
        let mirror = volume.mirrors.iter().position(|mirror| mirror.id == planned.mirror)?;
        let to = format!("{}/{}", status::name(&view, planned.to.0), planned.to.1);
        Some((&volume.name, mirror, planned.size, status::place(&view, &planned.from), to))
    });
    if args.json {
        let entry = |(volume, mirror, size, from, to)| json!({ "volume": volume, "mirror": mirror, "size": size, "from": from, "to": to });
        render::json(&json!({ "moves": described.map(entry).collect::<Vec<_>>() }));
    } else if moves.is_empty() {
        render::line("the cluster is balanced: no move would improve it");
    } else {
        let rows = described
            .map(|(name, mirror, bytes, from, to)| [name.clone(), mirror.to_string(), size::show(bytes), from, to]);
        render::line(render::table(["VOLUME", "MIRROR", "SIZE", "FROM", "TO"], rows));
        let at_least = if moves.len() == MAX_ESTIMATED_MOVES { "at least " } else { "" };
        let total = size::show(moves.iter().map(|planned| planned.size).sum());
        render::line(format!("`cluster rebalance` would move {at_least}{total}"));
    }
    Ok(())
}

pub(super) async fn move_replica(cluster: &Cluster, args: MoveReplicaArgs) -> Outcome {
    let status = cluster.status(false).await?;
    let (view, volume) = (&status.view, find(&status, &args.volume)?);
    let show = format!("`cluster show-volume {}` lists its mirrors and replicas", volume.name);
    if let Some(mirror) = args.mirror.filter(|mirror| *mirror >= volume.stripes()) {
        return Err(Failure::new(format!("volume {} has no mirror {mirror}", volume.name)).next(show));
    }
    let from = args.from.as_deref().map(|text| place(view, text)).transpose()?;
    let to = args.to.as_deref().map(|text| place(view, text)).transpose()?;
    let mirrors = volume.mirrors.iter().enumerate().filter(|(index, _)| args.mirror.is_none_or(|only| only == *index));
    let replicas = mirrors.flat_map(|(_, mirror)| {
        // Repeating the command during a move between two pools of a node must not select the new replica.
        let is_new = |id| mirror.healing.change.is_some_and(|change| change.add == Some(id));
        mirror.replicas.iter().filter(move |replica| !is_new(replica.id))
    });
    let selected = replicas.filter(|replica| from.as_ref().is_none_or(|from| from.covers(replica.node, &replica.pool)));
    // A cancellation goes by the replica alone.
    let to = |replica: &ReplicaInfo| to.clone().unwrap_or(Place { node: replica.node, pool: None });
    let goals: Vec<Goal> = selected.map(|replica| Goal::Move { replica: replica.id, to: to(replica) }).collect();
    if goals.is_empty() {
        let of = args.mirror.map_or(String::new(), |mirror| format!("mirror {mirror} of "));
        let from = args.from.unwrap_or_default();
        return Err(Failure::new(format!("{of}volume {} has no replica on {from}", volume.name)).next(show));
    }
    let count = if goals.len() == 1 { "1 replica".to_owned() } else { format!("{} replicas", goals.len()) };
    let done = format!("volume {}: moved {count} to {}", volume.name, args.to.unwrap_or_default());
    run(cluster, view, &format!("the move of volume {}", volume.name), goals, &args.job, &done).await
}

/// Starts and watches the jobs, or cancels them. `what` names them, and `done` is printed when they are complete.
async fn run(
    cluster: &Cluster,
    view: &ClusterView,
    what: &str,
    goals: Vec<Goal>,
    job: &JobArgs,
    done: &str,
) -> Outcome {
    if job.cancel {
        let is_running = view.healing.jobs.iter().any(|job| goals.iter().any(|goal| goal.same_subject(&job.goal)));
        let cancelled = cluster.control.cancel_jobs(&goals).await;
        cancelled.map_err(|error| Failure::control(&format!("cancelling {what}"), &error))?;
        render::line(if is_running { format!("{what} is cancelled") } else { format!("{what} is not running") });
        return Ok(());
    }
    cluster.control.start_jobs(&goals).await.map_err(|error| Failure::control(&format!("starting {what}"), &error))?;
    if job.no_wait {
        render::line(format!("{what} has started; `cluster status` shows its progress"));
        return Ok(());
    }
    render::aside(format!("{what} has started; it continues if this command is interrupted, and --cancel stops it"));
    wait::for_jobs(cluster, what, &goals).await?;
    render::line(done);
    Ok(())
}
