//! Tracks whether a mirror's requests complete, for `status`.

use proto::cluster::MirrorIo;

use crate::mirror::{MirrorStatus, OpOutcome};

/// A failed request is reported for this long.
const FAILURE_SHOWN_MS: u64 = 15_000;

/// The recent completions of one mirror's requests.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    completed_at: u64,
    failed: Option<(u64, &'static str)>,
}

impl Progress {
    pub(super) fn on_ended(&mut self, now: u64, outcome: &OpOutcome) {
        let failure = match outcome {
            // An initiator that gives up on a request, or a scrub that advances, shows no progress of its I/O.
            OpOutcome::Aborted | OpOutcome::Compared(_) => return,
            OpOutcome::NoSpace => Some(
                "writes fail: every in-sync replica of a mirror is out of space; next: free space in the pools that \
                 `cluster status --all` names",
            ),
            OpOutcome::WriteFailed => Some(
                "writes fail: the disks of all in-sync replicas of a mirror refuse them; next: check those nodes with \
                 `dmesg`",
            ),
            OpOutcome::Medium { .. } => Some(
                "reads fail: no in-sync replica has a good copy of a block; next: find the damage with `cluster \
                 scrub-volume`, and overwrite it",
            ),
            _ => None,
        };
        self.completed_at = now;
        self.failed = failure.map(|failure| (now, failure)).or(self.failed);
    }

    /// Completes the mirror's status. `oldest` is when its oldest open request arrived.
    pub(super) fn add_to(&self, status: &mut MirrorStatus, now: u64, oldest: Option<u64>) {
        status.at = now;
        status.failure =
            self.failed.filter(|(at, _)| now.saturating_sub(*at) < FAILURE_SHOWN_MS).map(|(_, failure)| failure);
        status.io = oldest.map_or_else(MirrorIo::default, |oldest| MirrorIo {
            oldest_ms: now.saturating_sub(oldest),
            stalled_ms: now.saturating_sub(oldest.max(self.completed_at)),
            ..status.io
        });
    }
}
