//! Grows a standby to the size of its next backup.
//!
//! Moves that make room may take hours. They must not count as a failure of the job, because a
//! forced promotion gives up the newest backup of a failing job.

use std::time::Duration;

use client_backup::Error;
use proto_base::id::VolumeId;
use proto_cluster::cluster::JobStep;
use proto_placement::observed::ObservedCluster;
use proto_placement::progress::{self, Progress};
use tokio::time::{Instant, sleep};

use super::attempt::Attempt;
use super::volumes;

/// The shortest and the longest time between two questions to the leader. It doubles each time.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// The job reports a failure once no replica has been moving for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Moving,
    Waiting,
    Stalled(String),
}

/// `idle` is the time since the request, or since the last verdict of `Moving`.
fn judge(moves: Progress, idle: Duration) -> Verdict {
    match moves.waits {
        None if moves.replicas_left > 0 => Verdict::Moving,
        _ if idle < STALL_TIMEOUT => Verdict::Waiting,
        Some(cause) => Verdict::Stalled(format!("the standby cannot grow yet: {cause}")),
        None => Verdict::Stalled(
            "the standby is still growing; the cluster's status says why".to_owned(),
        ),
    }
}

/// Returns once the volume has at least `size` bytes.
pub(super) async fn grow(attempt: &Attempt, id: VolumeId, size: u64) -> Result<(), Error> {
    attempt.report(JobStep::Grow { volume: id, size }).await?;
    let mut idle_since = Instant::now();
    let mut interval = POLL_INTERVALS.0;
    loop {
        let (status, _) = attempt.read_status().await?;
        let volume = volumes::find(&status.view, id)?;
        if volume.size >= size {
            // An earlier lack of room must not be reported during the download.
            attempt.clear_failure();
            return Ok(());
        }
        if volume.resize.requested().is_none() {
            let cause = volume
                .resize
                .failure
                .as_deref()
                .unwrap_or("its resize was withdrawn");
            return Err(Error::transient(format!(
                "the standby has not grown: {cause}"
            )));
        }
        let moves = match volume.resize.target {
            // The nodes are extending their storage, so the rest of the plan is void.
            Some(_) => Progress::default(),
            None => progress::of_resize(&status, &ObservedCluster::of(&status), volume),
        };
        match judge(moves, idle_since.elapsed()) {
            Verdict::Moving => {
                attempt.clear_failure();
                idle_since = Instant::now();
            }
            Verdict::Waiting => {}
            Verdict::Stalled(cause) => return Err(Error::transient(cause)),
        }
        sleep(interval).await;
        interval = (interval * 2).min(POLL_INTERVALS.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_times_out_only_while_no_replica_moves() {
        let moving = Progress {
            replicas_left: 1,
            ..Progress::default()
        };
        let blocked = Progress {
            waits: Some("node-3 is down".into()),
            ..moving.clone()
        };
        assert_eq!(judge(moving, STALL_TIMEOUT * 100), Verdict::Moving);
        assert_eq!(judge(blocked.clone(), Duration::ZERO), Verdict::Waiting);
        assert_eq!(
            judge(blocked, STALL_TIMEOUT),
            Verdict::Stalled("the standby cannot grow yet: node-3 is down".into())
        );
        assert!(matches!(
            judge(Progress::default(), STALL_TIMEOUT),
            Verdict::Stalled(_)
        ));
    }
}
