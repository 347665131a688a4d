//! Tracks whether a mirror's requests complete, for `status`.

use proto_cluster::cluster::{MirrorIo, Reason, ReasonCode};

use crate::mirror::{MirrorStatus, OpOutcome};

/// A failed request is reported for this long.
const FAILURE_SHOWN_MS: u64 = 15_000;

/// A [`Reason`] of constant texts, with the sentence that [`MirrorStatus::failure`] holds.
#[derive(Clone, Copy, Debug)]
struct Failure {
    code: ReasonCode,
    cause: &'static str,
    next: &'static str,
    sentence: &'static str,
}

macro_rules! failure {
    ($code:ident, $cause:literal, $next:literal) => {
        Failure {
            code: ReasonCode::$code,
            cause: $cause,
            next: $next,
            sentence: concat!($cause, "; next: ", $next),
        }
    };
}

/// The recent completions of one mirror's requests.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    completed_at: u64,
    failed: Option<(u64, Failure)>,
}

impl Progress {
    pub(super) fn on_ended(&mut self, now: u64, outcome: &OpOutcome) {
        let failure = match outcome {
            // An initiator that gives up on a request, or a scrub that advances, shows no progress
            // of its I/O.
            OpOutcome::Aborted | OpOutcome::Compared(_) => return,
            OpOutcome::NoSpace => Some(failure!(
                OutOfSpace,
                "writes fail: every in-sync replica of a mirror is out of space",
                "free space in the pools that `cluster status --all` names"
            )),
            OpOutcome::WriteFailed => Some(failure!(
                WritesFailing,
                "writes fail: the disks of all in-sync replicas of a mirror refuse them",
                "check those nodes with `dmesg`"
            )),
            OpOutcome::Medium { .. } => Some(failure!(
                ReadsFailing,
                "reads fail: no in-sync replica has a good copy of a block",
                "find the damage with `cluster scrub-volume`, and overwrite it"
            )),
            _ => None,
        };
        self.completed_at = now;
        self.failed = failure.map(|failure| (now, failure)).or(self.failed);
    }

    /// Completes the mirror's status. `oldest` is when its oldest open request arrived.
    pub(super) fn add_to(&self, status: &mut MirrorStatus, now: u64, oldest: Option<u64>) {
        status.at = now;
        let recent = self
            .failed
            .filter(|(at, _)| now.saturating_sub(*at) < FAILURE_SHOWN_MS);
        status.failure = recent.map(|(_, failure)| failure.sentence);
        status.failure_reason =
            recent.map(|(_, it)| Reason::new(it.code, it.cause).with_next(it.next));
        status.io = oldest.map_or_else(MirrorIo::default, |oldest| MirrorIo {
            oldest_ms: now.saturating_sub(oldest),
            stalled_ms: now.saturating_sub(oldest.max(self.completed_at)),
            ..status.io
        });
    }
}
