//! The opening phase: waiting until enough is known about the replicas to decide the take-over.

use proto_base::mutant::{self, Mutant};
use proto_cluster::cluster::Outlook;

use super::decide::{self, Decision, Facts, Report};
use crate::mirror::in_sync::InSyncSet;
use crate::mirror::limits;
use crate::mirror::mask::Mask;
use crate::mirror::replicas::Replicas;
use crate::mirror::types::MirrorConfig;

/// How long to wait for a replica that neither answers nor refuses the connection.
const SILENT_MS: u64 = 2_000;

/// What the session itself contributes to the decision.
#[derive(Clone, Copy, Debug)]
pub struct Session {
    /// An operator has abandoned the members that do not answer.
    pub forced: bool,
    /// Every acknowledged write is durable on every member or is in the replay buffer (R9).
    pub restores_writes: bool,
    /// A replay also restores every checksum (R10).
    pub replay_complete: bool,
    /// The replay buffer holds writes, or writes were in flight when the last member was lost.
    pub has_replay: bool,
    /// The session has already reported the loss of the earlier sessions' cached writes.
    pub has_reported_loss: bool,
    /// The watermark that covers every complete snapshot (S7).
    pub sealed: u64,
}

/// The timers of the opening phase.
#[derive(Debug)]
pub struct Opening {
    since: u64,
    /// Since when at least one usable member has been attached and listed.
    member_ready_since: Option<u64>,
    /// Since when a member that has not restarted has been attached.
    intact_member_since: Option<u64>,
}

impl Opening {
    pub fn new(now: u64) -> Self {
        Self {
            since: now,
            member_ready_since: None,
            intact_member_since: None,
        }
    }

    /// Called on every tick. Returns whether the remaining attaches get the short timeout.
    ///
    /// A member that has not restarted lacks nothing, so a replica whose disk hangs is not needed
    /// for the decision.
    pub fn on_tick(&mut self, now: u64, replicas: &Replicas, set: &InSyncSet) -> bool {
        let mut attaches = set
            .members()
            .iter()
            .filter_map(|slot| replicas[slot].attach());
        let intact = attaches.any(|a| {
            a.is_answered() && !a.restarted() && !a.needs_full_resync() && a.info().suspect == 0
        });
        self.intact_member_since = intact.then(|| self.intact_member_since.unwrap_or(now));
        self.intact_member_since
            .is_some_and(|since| now - since > limits::REQUEST_TIMEOUT_MS)
    }

    /// Decides the take-over once the wait for the replicas is over. Marks the members that prove
    /// to be rolled back.
    pub fn poll(
        &mut self,
        now: u64,
        cfg: &MirrorConfig,
        replicas: &mut Replicas,
        set: &InSyncSet,
        session: Session,
    ) -> Decision {
        let Some(missing) = self.missing_after_wait(now, cfg, replicas, set) else {
            return Decision::Wait;
        };
        // The mark lasts as long as the attach, even if the member that revealed the rollback is
        // lost again.
        for slot in
            decide::rolled_back(&self.facts(now, cfg, replicas, set, session, missing)).iter()
        {
            replicas.attach_mut(slot).mark_rolled_back();
        }
        let decision = decide::decide(&self.facts(now, cfg, replicas, set, session, missing));
        // Until its lease ends, even a fenced owner can acknowledge a write that the replicas
        // completed and then lost. The report of the loss must follow that acknowledgement (R3).
        let reports_loss = matches!(&decision, Decision::Open(plan) if plan.report_loss);
        if reports_loss && now < cfg.old_lease_until && !mutant::is(Mutant::LossReportedInLease) {
            return Decision::Wait;
        }
        decision
    }

    /// How the wait ends if no further replica answers. It is undecided until every replica has
    /// answered or failed once, so later attempts to attach do not change it.
    pub fn outlook(
        &self,
        cfg: &MirrorConfig,
        replicas: &Replicas,
        set: &InSyncSet,
        session: Session,
    ) -> Outlook {
        let missing = set.members() - listed(replicas);
        let answered = replicas.matching(|slot| slot.is_answered());
        let untried = replicas.all() - answered - replicas.matching(|slot| slot.is_unreachable());
        if set.is_in_doubt() || !(untried | (missing & answered)).is_empty() {
            return Outlook::Undecided;
        }
        let facts = self.facts(self.since, cfg, replicas, set, session, missing);
        decide::outlook(&facts, |slot| replicas[slot].def().replica)
    }

    /// The members that were not reached, or `None` while the wait for them continues.
    fn missing_after_wait(
        &mut self,
        now: u64,
        cfg: &MirrorConfig,
        replicas: &Replicas,
        set: &InSyncSet,
    ) -> Option<Mask> {
        if set.is_in_doubt() {
            return None;
        }
        let missing = set.members() - listed(replicas);
        let mut reached = (set.members() - missing).iter();
        let member_ready = reached.any(|slot| !replicas.attach(slot).needs_full_resync());
        self.member_ready_since = member_ready.then(|| self.member_ready_since.unwrap_or(now));
        let silent = now < self.since + SILENT_MS
            && missing.iter().any(|slot| !replicas[slot].is_unreachable());
        if silent || missing.iter().any(|slot| replicas[slot].may_still_answer()) {
            return None;
        }
        // An attach fences the previous owner. It can still read a missing member until its lease
        // ends (R3).
        let unfenced = !missing.is_empty();
        if unfenced && now < cfg.old_lease_until && !mutant::is(Mutant::TakeOverInLease) {
            return None;
        }
        Some(missing)
    }

    fn facts<'a>(
        &self,
        now: u64,
        cfg: &MirrorConfig,
        replicas: &'a Replicas,
        set: &InSyncSet,
        session: Session,
        missing: Mask,
    ) -> Facts<'a> {
        let report = |slot: usize| {
            let attach = replicas[slot].attach().filter(|it| it.is_answered())?;
            Some(Report {
                info: attach.info(),
                lists: attach.lists(),
                restarted: attach.restarted(),
                has_unlisted_loss: attach.has_unlisted_loss(),
                needs_full_resync: attach.needs_full_resync(),
                covers_snapshots: attach.stored.watermark >= session.sealed,
            })
        };
        Facts {
            reports: replicas.slots().iter().map(report).collect(),
            defined: replicas.all(),
            version: set.stored_version(),
            members: set.members(),
            reprieved: set.reprieved(),
            min_in_sync: cfg.min_in_sync,
            missing,
            member_ready_ms: self
                .member_ready_since
                .map_or(0, |since| now.saturating_sub(since)),
            forced: session.forced,
            writes_recoverable: session.restores_writes || !cfg.write_cache,
            replay_complete: session.replay_complete,
            has_replay: session.has_replay,
            has_reported_loss: session.has_reported_loss,
        }
    }
}

/// The replicas that have answered their attach and listed their regions.
fn listed(replicas: &Replicas) -> Mask {
    replicas.matching(|slot| {
        slot.attach()
            .is_some_and(|a| a.is_answered() && a.has_complete_listing())
    })
}
