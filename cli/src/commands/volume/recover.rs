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
use crate::{gateway, render, size, status};

/// Timeout for the owner to complete a forced recovery.
const RECOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// `cluster recover-volume`.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// The volume
    name: String,
    /// Apply the recovery; without this flag, only list the data at risk
    #[arg(long)]
    force: bool,
}

/// `cluster recover-volume`.
///
/// # Errors
/// Always without `--force`, after listing the data at risk. With it, if the owner does not complete the recovery.
pub async fn recover(config: Option<&Path>, args: RecoverArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let before = gateway::status_with_gateways(&cluster).await?;
    let volume = find(&before, &args.name)?;
    let losses = data_at_risk(&before, volume);
    if losses.is_empty() {
        render::line(format!("volume {} is not waiting for any replica: there is nothing to recover", volume.name));
        if args.force && matches!(status::owner(&before, volume), Owner::Heard(_)) {
            return Ok(());
        }
    } else {
        losses.iter().for_each(render::line);
    }
    if !args.force {
        return Err(Failure::new(format!("volume {}: nothing was done", volume.name)).next(format!(
            "bring the replicas back if you can; `cluster recover-volume {} --force` continues without them",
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
        if volume.recover_unix_ms.is_none() && data_at_risk(&status, volume).is_empty() {
            break;
        }
        if Instant::now() >= until {
            return Err(Failure::new(format!(
                "volume {}: the recovery was requested but has not completed ({})",
                args.name,
                status::owner_words(&status, volume)
            ))
            .next("the owner applies it once it has the volume open; check `cluster status`"));
        }
        progress.at("waiting for its owner to recover it");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    progress.done();
    render::line(format!("volume {} continues without the unreachable replicas", args.name));
    Ok(())
}

/// Describes what a forced recovery may lose, for each waiting mirror.
fn data_at_risk(status: &ClusterStatus, volume: &VolumeInfo) -> Vec<String> {
    let session = status::last_report(status, volume);
    let reports = session.iter().flat_map(|session| &session.report.mirrors);
    reports
        .filter_map(|report| {
            let waiting = report.waiting.as_ref()?;
            let index = volume.mirrors.iter().position(|mirror| mirror.id == report.mirror)?;
            let set = &volume.mirrors[index].in_sync;
            let gone = report.replicas.iter().filter(|r| {
                let is_gone = matches!(r.condition, ReplicaCondition::Missing | ReplicaCondition::Refused);
                // An awaited replica may be reachable and still lack the blocked writes.
                set.awaited.contains(&r.replica) || is_gone && set.members.contains(&r.replica)
            });
            let gone: Vec<String> = gone.map(|r| status::place_of(&status.view, volume, r.replica)).collect();
            // A mirror that only waits for more replicas has no data at risk, and recovery cannot unblock it.
            let extent = match report.dirty_regions {
                // The owner has reached no in-sync replica, so it has no dirty bitmap.
                0 => "; the amount is unknown, and may be everything written since the other replicas left".to_owned(),
                regions => format!(", in up to {} of it", size::show(regions * proto::limits::REGION_SIZE)),
            };
            (!gone.is_empty()).then(|| {
                let gone = gone.join(" or ");
                format!("mirror {index} is waiting: {waiting}\n  writes that only {gone} holds may be lost{extent}")
            })
        })
        .collect()
}
