//! `cluster recover-volume`.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use proto::cluster::{ClusterStatus, ReplicaCondition, VolumeInfo};
use tokio::time::Instant;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::status::Owner;
use crate::volume::{POLL_INTERVAL, find};
use crate::{render, size, status};

/// How long the owner may take to carry a forced recovery out.
const RECOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// `cluster recover-volume`.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// The volume
    name: String,
    /// Do it; without this it is only said what would be lost
    #[arg(long)]
    force: bool,
}

/// `cluster recover-volume`.
///
/// # Errors
/// Without `--force` always, after saying what may be lost; otherwise when the owner does not carry it out.
pub async fn recover(config: Option<&Path>, args: RecoverArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let before = cluster.status(false).await?;
    let volume = find(&before, &args.name)?;
    let losses = at_stake(&before, volume);
    if losses.is_empty() {
        render::line(format!("volume {} waits for no replica: there is nothing to recover", volume.name));
        if args.force && matches!(status::owner(&before, volume), Owner::Heard(_)) {
            return Ok(());
        }
    } else {
        losses.iter().for_each(render::line);
    }
    if !args.force {
        return Err(Failure::new(format!("volume {}: nothing was done", volume.name)).next(format!(
            "bring the replicas back if you can; `cluster recover-volume {} --force` goes on without them",
            volume.name
        )));
    }
    let attempt = format!("recovering volume {}", args.name);
    cluster.control.recover_volume(volume.id).await.map_err(|error| Failure::control(&attempt, &error))?;
    let until = Instant::now() + RECOVER_TIMEOUT;
    let mut progress = render::Progress::new(format!("volume {}:", args.name));
    loop {
        let status = cluster.status(false).await?;
        let volume = find(&status, &args.name)?;
        if volume.recover_unix_ms.is_none() && at_stake(&status, volume).is_empty() {
            break;
        }
        if Instant::now() >= until {
            return Err(Failure::new(format!(
                "volume {}: the recovery is asked for and not carried out yet ({})",
                args.name,
                status::owner_words(&status, volume)
            ))
            .next("its owner does it when it has the volume open: look at `cluster status`"));
        }
        progress.at("waits for its owner to recover it");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    progress.done();
    render::line(format!("volume {} goes on without the replicas that could not be reached", args.name));
    Ok(())
}

/// What a forced recovery of the volume may lose, mirror by mirror.
fn at_stake(status: &ClusterStatus, volume: &VolumeInfo) -> Vec<String> {
    let session = status::last_report(status, volume);
    let reports = session.iter().flat_map(|session| &session.report.mirrors);
    reports
        .filter_map(|report| {
            let waiting = report.waiting.as_ref()?;
            let index = volume.mirrors.iter().position(|mirror| mirror.id == report.mirror)?;
            let set = &volume.mirrors[index].in_sync;
            let gone = report.replicas.iter().filter(|r| {
                let is_gone = matches!(r.condition, ReplicaCondition::Missing | ReplicaCondition::Refused);
                // Who is awaited may be there, and have missed what is waited for.
                set.awaited.contains(&r.replica) || is_gone && set.members.contains(&r.replica)
            });
            let gone: Vec<String> = gone.map(|r| status::place_of(&status.view, volume, r.replica)).collect();
            // Writes that wait for more copies lose nothing by that, nor can they be had without them.
            let much = match report.dirty_regions {
                // Its owner has reached no member that could tell.
                0 => "; nobody who is there knows how much that is: it may be all since the others left".to_owned(),
                regions => format!(", in up to {} of it", size::show(regions * proto::limits::REGION_SIZE)),
            };
            (!gone.is_empty()).then(|| {
                let gone = gone.join(" or ");
                format!("mirror {index} waits: {waiting}\n  writes that only {gone} holds may be lost{much}")
            })
        })
        .collect()
}
