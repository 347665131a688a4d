//! Shows the progress of the scheduler's work until it is done. Interrupting the wait does not stop the work.

use std::time::Duration;

use node::healing::progress::{self, Progress};
use node::healing::{Facts, jobs, rebalance};
use proto::cluster::*;
use proto::id::VolumeId;
use tokio::time::{Instant, sleep};

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::render;
use crate::status::healing::progress_words;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long to wait at the end for running nodes to free the space of the old replicas.
const FREE_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until the jobs for `goals` are complete. Fails if one is cancelled.
pub(super) async fn for_jobs(cluster: &Cluster, what: &str, goals: &[Goal]) -> Outcome {
    watch(cluster, what, |status, facts| {
        let (view, mut parts) = (&status.view, Vec::new());
        for goal in goals {
            match view.healing.jobs.iter().find(|job| job.goal == *goal) {
                Some(job) => parts.push(progress::of_job(status, facts, job)),
                None if *goal == Goal::Rebalance && rebalance::plan(view, 1).is_empty() => {}
                None if *goal != Goal::Rebalance && jobs::subjects(view, goal).is_empty() => {}
                None => return Err(Failure::new(format!("{what} was cancelled")).next("repeat the command to resume")),
            }
        }
        Ok(Progress::of_parts(&parts, goals.len()))
    })
    .await
}

/// Waits until every mirror of the volume has the number of replicas that the volume asks for.
pub(crate) async fn for_replica_count(cluster: &Cluster, what: &str, id: VolumeId) -> Outcome {
    watch(cluster, what, |status, facts| {
        let volume = status.view.volume(id).filter(|volume| volume.state != VolumeState::Deleting);
        let volume = volume.ok_or_else(|| Failure::new(format!("{what}: the volume was deleted")))?;
        let is_unfinished = |mirror: &&MirrorInfo| {
            let is_adding = mirror.healing.change.is_some_and(|change| change.cause == Cause::Count);
            is_adding || mirror.replicas.len() != volume.replicas as usize
        };
        let parts = volume.mirrors.iter().filter(is_unfinished).map(|mirror| {
            let part = progress::of_change(status, facts, volume, mirror);
            Progress { waits: part.waits.or_else(|| progress::rebuild_obstacle(facts, volume, mirror)), ..part }
        });
        Ok(Progress::of_parts(&parts.collect::<Vec<_>>(), volume.mirrors.len()))
    })
    .await
}

async fn watch(
    cluster: &Cluster,
    what: &str,
    measure: impl Fn(&ClusterStatus, &Facts) -> Outcome<Progress>,
) -> Outcome {
    let mut shown = render::Progress::new(format!("{what}:"));
    let mut done_at = None;
    loop {
        let status = cluster.status(false).await.map_err(|failure| failure.and("; the work continues"))?;
        let facts = Facts::of(&status);
        let progress = measure(&status, &facts)?;
        if progress.replicas_left > 0 {
            shown.at(progress_words(&progress));
        } else {
            let mirrors = status.view.volumes.iter().flat_map(|volume| &volume.mirrors);
            let is_freed = mirrors.flat_map(|m| &m.healing.retired).all(|old| !facts.up.contains(&old.node));
            if is_freed || done_at.get_or_insert_with(Instant::now).elapsed() > FREE_TIMEOUT {
                return Ok(());
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
