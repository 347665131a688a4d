//! Runs a volume's scheduled scrub in the background, and records its progress so that a later
//! session can continue.

use std::time::Duration;

use client_control::control::ControlClient;
use client_engine::volume::VolumeCommand;
use proto_base::id::RegionIndex;
use proto_base::limits::REGION_SIZE;
use proto_cluster::cluster::{Scrub, VolumeInfo};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::lease::Lease;
use super::unix_ms;

/// Interval between records of the progress.
const RECORD_EVERY: Duration = Duration::from_secs(30);
/// Delay between attempts to record the result.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Keeps a task running for the scrub that the metadata asks for. Dropping it ends the task.
#[derive(Default)]
pub(super) struct Scrubber {
    started_unix_ms: Option<u64>,
    task: JoinSet<Option<()>>,
}

impl Scrubber {
    pub(super) fn follow(&mut self, control: &ControlClient, lease: &Lease, volume: &VolumeInfo) {
        let started_unix_ms = volume.healing.scrub.map(|scrub| scrub.started_unix_ms);
        if std::mem::replace(&mut self.started_unix_ms, started_unix_ms) == started_unix_ms {
            return;
        }
        self.task = JoinSet::new();
        if let Some(scrub) = volume.healing.scrub {
            let regions = volume
                .mirrors
                .iter()
                .map(|mirror| mirror.size.div_ceil(REGION_SIZE) as u32)
                .collect();
            self.task
                .spawn(run(control.clone(), lease.clone(), regions, scrub));
        }
    }
}

/// `regions`: the number of regions in each mirror. Returns `None` if the session ends first.
async fn run(
    control: ControlClient,
    lease: Lease,
    regions: Vec<u32>,
    mut scrub: Scrub,
) -> Option<()> {
    let all = regions
        .into_iter()
        .enumerate()
        .flat_map(|(m, count)| (0..count).map(move |r| (m, RegionIndex(r))));
    let mut recorded = Instant::now();
    for (mirror, region) in all.skip(scrub.regions as usize) {
        let (answer, comparison) = oneshot::channel();
        lease
            .commands
            .send(VolumeCommand::Compare {
                mirror,
                region,
                repair: true,
                answer,
            })
            .ok()?;
        let comparison = comparison.await.ok()?;
        scrub.regions += 1;
        scrub.damaged = scrub.damaged.saturating_add(comparison.damaged());
        scrub.repaired = scrub.repaired.saturating_add(comparison.repaired);
        if recorded.elapsed() >= RECORD_EVERY {
            // Without this record, a later session only repeats some work.
            let _ = control.record_scrub(lease.volume, lease.epoch, scrub).await;
            recorded = Instant::now();
        }
    }
    tracing::info!(volume = %lease.volume, damaged = scrub.damaged, repaired = scrub.repaired, "scrub finished");
    scrub.finished_unix_ms = Some(unix_ms());
    while control
        .record_scrub(lease.volume, lease.epoch, scrub)
        .await
        .is_err_and(|error| error.refusal().is_none())
    {
        sleep(RETRY_DELAY).await;
    }
    Some(())
}
