//! Builds the reports that lease renewals carry to the leader, for `status`.

use std::collections::BTreeMap;

use proto::cluster::{MAX_WARNINGS, MirrorReport, ReplicaCondition, ReplicaReport, SLOW_REQUEST_MS, SessionReport};
use proto::frame::Code;
use proto::id::{Epoch, VolumeId};

use crate::mirror::{FaultReason, MirrorStatus, ReplicaStatus, Standing};

/// What is known of a session at a renewal.
pub(super) struct Facts<'a> {
    pub mirrors: &'a [MirrorStatus],
    /// When the lease expires; 0 until the first grant.
    pub lease_until: u64,
    pub warnings: &'a [String],
    pub locked: Option<&'a str>,
}

/// Reports on the sessions of one gateway, and leaves out what the leader has already. Idle volumes then add next to
/// nothing to a renewal.
pub(super) struct Reporter {
    /// One moment on the monotonic clock and on the wall clock. Later steps of the wall clock do not affect reports.
    origin: (u64, u64),
    /// The reports that the leader has, or is being sent.
    sent: BTreeMap<(VolumeId, Epoch), SessionReport>,
    /// Those of the previous renewal.
    held: BTreeMap<(VolumeId, Epoch), SessionReport>,
    has_omitted: bool,
}

impl Reporter {
    pub(super) fn new(now: u64, unix_ms: u64) -> Self {
        Self { origin: (now, unix_ms), sent: BTreeMap::new(), held: BTreeMap::new(), has_omitted: false }
    }

    /// The session's report for the next renewal, unless the leader has it.
    pub(super) fn report(&mut self, session: (VolumeId, Epoch), now: u64, facts: &Facts<'_>) -> Option<SessionReport> {
        let report = self.build(now, facts);
        let is_held = self.held.get(&session) == Some(&report);
        let changed = (!is_held).then(|| SessionReport { sent_unix_ms: self.wall(now), ..report.clone() });
        self.has_omitted |= is_held;
        self.sent.insert(session, report);
        changed
    }

    /// Ends a renewal. `is_complete`: the leader answered that it has a report on every session. Returns whether it may
    /// lack one that was left out.
    pub(super) fn on_renewed(&mut self, is_complete: bool) -> bool {
        self.held = std::mem::take(&mut self.sent);
        if !is_complete {
            self.held.clear();
        }
        std::mem::take(&mut self.has_omitted) && !is_complete
    }

    fn wall(&self, at: u64) -> u64 {
        (self.origin.1 + at).saturating_sub(self.origin.0)
    }

    fn build(&self, now: u64, facts: &Facts<'_>) -> SessionReport {
        let mirrors = facts.mirrors.iter().map(|mirror| MirrorReport {
            mirror: mirror.mirror,
            replicas: mirror.replicas.iter().map(|replica| self.replica(now, replica)).collect(),
            waiting: mirror.waits.clone(),
            in_flight: mirror.in_flight as u64,
            dirty_regions: mirror.dirty_regions as u64,
            io: mirror.io,
        });
        let blocked = if (1..=now).contains(&facts.lease_until) {
            Some("its owner's lease renewals are answered too late; next: check the latency to the leader with `ping`")
        } else if facts.mirrors.first().is_some_and(|mirror| now.saturating_sub(mirror.at) > SLOW_REQUEST_MS) {
            Some("the gateway's thread for it is not running")
        } else {
            None
        };
        let failure = facts.mirrors.iter().find_map(|mirror| mirror.failure).map(str::to_owned);
        SessionReport {
            mirrors: mirrors.collect(),
            blocked: blocked.map(str::to_owned),
            warnings: failure.into_iter().chain(facts.warnings.iter().cloned()).take(MAX_WARNINGS).collect(),
            locked: facts.locked.map(str::to_owned),
            sent_unix_ms: 0,
        }
    }

    fn replica(&self, now: u64, replica: &ReplicaStatus) -> ReplicaReport {
        let mut report = ReplicaReport {
            replica: replica.replica,
            condition: ReplicaCondition::InSync,
            since_unix_ms: self.wall(replica.since),
            regions_todo: 0,
            regions_total: 0,
            bytes_copied: 0,
            bytes_per_second: 0,
            eta_ms: None,
            reason: String::new(),
        };
        match &replica.standing {
            Standing::InSync => {}
            Standing::Leaving(reason) | Standing::Missing(reason) => {
                report.condition = ReplicaCondition::Missing;
                report.reason =
                    if replica.is_attached { "it waits for its mirror to open".into() } else { describe(*reason) };
            }
            Standing::Joining { todo, total, copied_bytes, started } => {
                report.condition = ReplicaCondition::Joining;
                (report.regions_todo, report.regions_total) = (*todo as u64, *total as u64);
                report.bytes_copied = *copied_bytes;
                let elapsed = now.saturating_sub(*started).max(1);
                report.bytes_per_second = copied_bytes * 1_000 / elapsed;
                let done = (total - todo) as u64;
                report.eta_ms = (done > 0).then(|| elapsed * *todo as u64 / done);
            }
        }
        report
    }
}

fn describe(reason: FaultReason) -> String {
    match reason {
        FaultReason::Refused(Code::NoSpace) => "its pool is full".into(),
        FaultReason::Refused(Code::WriteFailed | Code::ReadFailed | Code::FlushFailed) => "its disk fails I/O".into(),
        FaultReason::Refused(Code::Faulted) => "the node cannot use the replica's storage".into(),
        FaultReason::Refused(Code::Busy | Code::UnknownReplica) => "the node has not opened the replica yet".into(),
        FaultReason::CopyRefused => "it cannot store the blocks of its resync".into(),
        reason => reason.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION: (VolumeId, Epoch) = (VolumeId(uuid::Uuid::nil()), Epoch(1));
    const QUIET: Facts<'_> = Facts { mirrors: &[], lease_until: 9_000, warnings: &[], locked: None };

    #[test]
    fn a_report_is_sent_only_if_it_has_changed_or_the_leader_lacks_it() {
        let mut reporter = Reporter::new(1_000, 50_000);
        let mut renew = |facts: &Facts<'_>, is_complete| {
            let report = reporter.report(SESSION, 2_000, facts);
            (report.map(|report| report.sent_unix_ms), reporter.on_renewed(is_complete))
        };
        assert_eq!(renew(&QUIET, true), (Some(51_000), false));
        assert_eq!(renew(&QUIET, true), (None, false));
        assert_eq!(renew(&QUIET, false), (None, true), "a new leader");
        assert_eq!(renew(&QUIET, false), (Some(51_000), false), "a leader of an older version");
        assert_eq!(renew(&QUIET, true), (Some(51_000), false));
        assert!(renew(&Facts { warnings: &["careful".into()], ..QUIET }, true).0.is_some());
    }

    #[test]
    fn an_expired_lease_blocks_io_but_a_first_one_that_is_still_awaited_does_not() {
        let blocked = |lease_until| Reporter::new(0, 0).build(5_000, &Facts { lease_until, ..QUIET }).blocked.is_some();
        assert_eq!([0, 4_000, 6_000].map(blocked), [false, true, false]);
    }
}
