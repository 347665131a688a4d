//! `cluster resize-volume`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use proto::cluster::{ClusterStatus, VolumeInfo};

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::volume::{POLL_INTERVAL, find};
use crate::{gateway, render, size, status};

/// Timeout for the nodes to extend their storage.
const EXTEND_TIMEOUT: Duration = Duration::from_secs(90);
/// The request is repeated at this interval, so that it stops waiting for a node that has gone down.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the volume's gateway to serve the new size.
const SERVE_TIMEOUT: Duration = Duration::from_secs(15);

/// `cluster resize-volume`.
#[derive(Debug, Args)]
pub struct ResizeArgs {
    /// The volume
    name: String,
    /// The new size, such as 200GiB, or the growth, such as +50GiB; volumes do not shrink
    #[arg(long, value_parser = new_size, allow_hyphen_values = true)]
    size: NewSize,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug)]
enum NewSize {
    Total(u64),
    More(u64),
}

fn new_size(text: &str) -> Result<NewSize, String> {
    let parsed = match text.split_at_checked(1) {
        Some(("-", _)) => return Err("volumes do not shrink".into()),
        Some(("+", more)) => size::parse_blocks(more).map(NewSize::More),
        _ => size::parse_blocks(text).map(NewSize::Total),
    };
    parsed.map_err(|bad| bad.to_string())
}

/// `cluster resize-volume`: returns once initiators see the new size.
///
/// # Errors
/// If the size is smaller than the volume, or a node cannot provide the space. The volume then keeps its size.
pub async fn resize(config: Option<&Path>, args: ResizeArgs) -> Outcome {
    let (cluster, name) = (Cluster::find(config)?, &args.name);
    let before = cluster.status(false).await?;
    let old = find(&before, name)?;
    let new = match args.size {
        NewSize::Total(bytes) => bytes,
        NewSize::More(bytes) => old.size.saturating_add(bytes),
    };
    if new < old.size {
        let sizes = format!("volume {name} has {}, and cannot shrink to {}", size::show(old.size), size::show(new));
        return Err(Failure::new(sizes).next("create a smaller volume and copy the data to it"));
    }
    let after = commit(&cluster, old, new).await?;
    let volume = find(&after, name)?;
    wait_served(&cluster, &after, volume).await?;
    if args.json {
        render::json(&status::volume_json(&after, volume));
    } else if new == old.size {
        render::line(format!("volume {name} already has {}", size::show(new)));
    } else {
        render::line(format!("volume {name} grew from {} to {}", size::show(old.size), size::show(volume.size)));
        let behind = waiting_nodes(&after, volume);
        if !behind.is_empty() {
            render::line(format!("the replicas on {behind} grow when they are back in service"));
        }
        if volume.export.is_some() {
            render::line("on a Linux initiator, run `iscsiadm -m session --rescan`, then grow the file system");
        }
    }
    Ok(())
}

/// Requests the size, and returns a status in which it is committed.
async fn commit(cluster: &Cluster, old: &VolumeInfo, new: u64) -> Outcome<ClusterStatus> {
    let (name, started) = (&old.name, Instant::now());
    let attempt = format!("resizing volume {name} to {}", size::show(new));
    let request = async || {
        cluster.control.resize_volume(old.id, new).await.map_err(|error| Failure::control(&attempt, &error))?;
        Outcome::Ok(Instant::now())
    };
    let mut requested = request().await?;
    let mut progress = render::Progress::new(format!("volume {name}:"));
    loop {
        let status = cluster.status(false).await?;
        let volume = find(&status, name)?;
        if volume.size >= new {
            return Ok(status);
        }
        if volume.resize.target != Some(new) {
            let why = volume.resize.failure.as_deref().unwrap_or("another resize has replaced this one");
            let next =
                format!("the volume still has {}; remove the cause and repeat the command", size::show(volume.size));
            return Err(Failure::new(why).while_doing(&attempt).next(next));
        }
        let nodes = waiting_nodes(&status, volume);
        if started.elapsed() > EXTEND_TIMEOUT {
            return Err(Failure::new(format!("{attempt}: the storage on {nodes} has not been extended")).next(
                format!(
                    "check `cluster status`; the volume grows when they answer, unless you withdraw the request with \
                 `cluster resize-volume {name} --size {}`",
                    volume.size
                ),
            ));
        }
        if requested.elapsed() > REPEAT_INTERVAL {
            requested = request().await?;
        }
        progress.at(format!("extending the storage on {nodes}"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The names of the nodes that have yet to extend a replica's storage.
fn waiting_nodes(status: &ClusterStatus, volume: &VolumeInfo) -> String {
    let waiting = volume.extensions();
    let replicas = volume.mirrors.iter().flat_map(|mirror| &mirror.replicas);
    let nodes = replicas.filter(|replica| waiting.contains_key(&replica.id));
    let names: BTreeSet<_> =
        nodes.filter_map(|replica| Some(status.view.member(replica.node)?.name.as_str())).collect();
    names.into_iter().collect::<Vec<_>>().join(", ")
}

/// Waits until the gateway that has the volume open has its new size. Any later session opens with that size.
async fn wait_served(cluster: &Cluster, status: &ClusterStatus, volume: &VolumeInfo) -> Outcome {
    let Some(owner) = volume.session.owner().and_then(|owner| status.view.gateway(owner)) else { return Ok(()) };
    let started = Instant::now();
    // A gateway that cannot be asked from this host still follows the metadata.
    while let Ok(Some(stats)) =
        gateway::volume_stats_with(cluster.control.tls(), &owner.name, &owner.control_addr, volume.id).await
        && stats.size < volume.size
    {
        if started.elapsed() > SERVE_TIMEOUT {
            let late = format!("volume {} has grown, but {} still serves the old size", volume.name, owner.name);
            return Err(Failure::new(late).next("check that the gateway reaches the members: `cluster status`"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
