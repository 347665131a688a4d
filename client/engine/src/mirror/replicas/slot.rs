//! One replica of the mirror's definition: its link, its current attach, and what the session
//! remembers between attaches.

use proto_base::id::{AttachId, CleanNo, Epoch, RegionIndex, SetVersion};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{AttachInfo, Code};

use super::attach::Attach;
use super::hold_out::HoldOut;
use super::join::{Absence, Divergence, Join, JoinStage};
use crate::mirror::block_mask::BlockMask;
use crate::mirror::types::{
    FaultReason, MirrorConfig, ReplicaDef, ReplicaStatus, Standing, StopReason,
};

/// Delay between a fault and the next attach.
pub(super) const REATTACH_MS: u64 = 500;
/// The delay when the node has not yet opened the replica.
const REATTACH_UNOPENED_MS: u64 = 2_000;
/// How often the delay doubles at most while the replica keeps failing.
const MAX_REATTACH_DOUBLINGS: u32 = 6;
/// The longest delay while requests may be waiting for a replica.
const REATTACH_URGENT_MS: u64 = 4_000;
/// After this long as a member, a replica's earlier failures are forgotten.
const STABLE_MS: u64 = 60_000;

/// Why an attach reply is unusable.
#[derive(Debug)]
pub enum Rejection {
    /// The session must end.
    Stop(StopReason),
    /// The replica's size is not the mirror's.
    WrongSize,
}

/// What a replica must remember of this session. If it does not, its disk was rolled back (R6).
#[derive(Debug, Default)]
struct History {
    /// Attach requests that may have stored this session's epoch on the replica.
    attaches_sent: u32,
    /// It has answered an attach, so it has stored the epoch.
    stored_epoch: bool,
    /// It has stored the in-sync set.
    stored_set: bool,
    /// The last dirty-bitmap clear that it acknowledged.
    last_clear: CleanNo,
}

impl History {
    fn is_contradicted_by(&self, info: &AttachInfo, epoch: Epoch) -> bool {
        info.set.clean < self.last_clear
            || self.stored_epoch && info.stored_epoch < epoch
            || self.stored_set && info.kept_epoch < epoch
    }
}

#[derive(Debug)]
pub struct Slot {
    def: ReplicaDef,
    link_up: bool,
    /// An attempt to reach the replica has failed since the mirror began opening.
    unreachable: bool,
    attach: Option<Attach>,
    fault: FaultReason,
    /// When the replica last entered or left service.
    since: u64,
    retry_at: u64,
    /// Consecutive evictions that were the replica's own fault. Each doubles the reattach delay.
    failures: u32,
    hold_out: HoldOut,
    history: History,
    absence: Option<Absence>,
    /// An attach has shown it to be recreated or rolled back, and it has not been a member since. A
    /// later attach may not show that again.
    was_unusable: bool,
}

impl Slot {
    pub(super) fn new(now: u64, def: ReplicaDef) -> Self {
        Self {
            def,
            link_up: false,
            unreachable: false,
            attach: None,
            fault: FaultReason::NeverSeen,
            since: now,
            retry_at: 0,
            failures: 0,
            hold_out: HoldOut::default(),
            history: History::default(),
            absence: None,
            was_unusable: false,
        }
    }

    pub fn def(&self) -> &ReplicaDef {
        &self.def
    }

    pub fn attach(&self) -> Option<&Attach> {
        self.attach.as_ref()
    }

    pub(super) fn attach_mut(&mut self) -> Option<&mut Attach> {
        self.attach.as_mut()
    }

    pub fn join(&self) -> Option<&Join> {
        self.attach.as_ref()?.join()
    }

    pub fn join_mut(&mut self) -> Option<&mut Join> {
        self.attach.as_mut()?.join_mut()
    }

    pub fn is_answered(&self) -> bool {
        self.attach.as_ref().is_some_and(Attach::is_answered)
    }

    /// Whether the replica is attached as a member.
    pub fn is_member(&self) -> bool {
        self.attach.as_ref().is_some_and(Attach::is_member)
    }

    /// Whether the replica receives writes.
    pub fn is_live(&self) -> bool {
        self.is_member() || self.join().is_some()
    }

    // ---- link ----

    pub fn is_linked(&self) -> bool {
        self.link_up
    }

    pub fn is_unreachable(&self) -> bool {
        self.unreachable
    }

    /// `urgent`: requests may be waiting for a replica.
    pub fn on_link_up(&mut self, now: u64, urgent: bool) {
        self.link_up = true;
        self.hold_out.on_link_up(now);
        // A link that dropped with hung requests keeps its back-off: it may pass small packets but
        // not large ones.
        if urgent || !(self.fault == FaultReason::LinkLost && self.failures > 0) {
            self.retry_at = now;
        }
    }

    pub(super) fn on_link_down(&mut self) {
        self.link_up = false;
        self.unreachable = true;
    }

    pub fn on_moved(&mut self, data_addr: String) {
        self.def.data_addr = data_addr;
    }

    /// Whether take-over should wait for the attach or listing in flight, which ends by a reply or
    /// by its own timeout. A replica whose attach has timed out once is retried, but not waited for
    /// again.
    pub fn may_still_answer(&self) -> bool {
        let hangs = self.unreachable && self.fault == FaultReason::TimedOut;
        self.attach
            .as_ref()
            .is_some_and(|attach| attach.is_answered() || !hangs)
    }

    // ---- attaching ----

    /// Ends a hold that is over, or has lasted for `longest_ms`.
    pub(super) fn review_hold(&mut self, now: u64, longest_ms: u64) {
        if self.link_up {
            self.hold_out.expire(now, longest_ms);
        }
    }

    /// The link was lost while requests waited for the replica.
    pub(super) fn on_stall(&mut self, now: u64) {
        if self.is_answered() {
            self.hold_out.on_stall(now);
        }
    }

    pub(super) fn forget_stalls(&mut self) {
        self.hold_out = HoldOut::default();
    }

    /// Starts attach `id` if one is due, and returns whether it did.
    pub(super) fn attach_if_due(&mut self, now: u64, urgent: bool, id: AttachId) -> bool {
        if urgent {
            self.retry_at = self.retry_at.min(now + REATTACH_URGENT_MS);
        }
        let due = self.link_up
            && self.attach.is_none()
            && now >= self.retry_at
            && self.hold_out.hold_ms().is_none();
        if due {
            self.history.attaches_sent += 1;
            self.attach = Some(Attach::new(now, id));
        }
        due
    }

    /// Checks the reply to an attach request. `version` is that of the newest committed set.
    ///
    /// 1. A replica that knows more than raft does stops the session (R8).
    /// 2. A replica that has forgotten an epoch, a set or a clear that it stored in this session
    ///    was rolled back. It needs a full resync (R6).
    /// 3. The record of what the replica has missed is kept only if the reply shows that it still
    ///    applies.
    pub fn on_attached(
        &mut self,
        info: AttachInfo,
        cfg: &MirrorConfig,
        version: SetVersion,
    ) -> Result<(), Rejection> {
        // A replica can know a newer set version or epoch, or know this epoch before the first
        // attach, only if raft's history was rolled back (R8). That holds while a change is in
        // doubt too, because no replica stores it yet.
        let epoch_reused = self.history.attaches_sent == 1 && info.stored_epoch == cfg.epoch;
        if info.set.version > version || info.stored_epoch > cfg.epoch || epoch_reused {
            let replica = self.def.replica;
            let epoch = info.stored_epoch;
            let version = info.set.version;
            return Err(Rejection::Stop(StopReason::MetadataIsOld {
                replica,
                epoch,
                version,
            }));
        }
        if info.blocks != cfg.blocks {
            return Err(Rejection::WrongSize);
        }
        let rolled_back = self.history.is_contradicted_by(&info, cfg.epoch);
        self.history.stored_epoch = true;
        self.absence = self
            .absence
            .take()
            .and_then(|absence| absence.validate(&info));
        if info.held == AttachId::default() {
            // A new process does not inherit its predecessor's back-off.
            self.failures = 0;
            self.forget_stalls();
        }
        let attach = self
            .attach
            .as_mut()
            .expect("the reply belongs to the current attach");
        attach.on_attached(info);
        if rolled_back {
            attach.mark_rolled_back();
        }
        Ok(())
    }

    pub fn on_attach_refused(&mut self, code: Code) {
        // With these codes the request did not reach the replica, so the epoch was not stored.
        if matches!(code, Code::Busy | Code::UnknownReplica) {
            self.history.attaches_sent -= 1;
        }
    }

    /// Why the session must end, after the replica refused a request because it is attached in
    /// `their_epoch`.
    pub fn fenced_by(
        &self,
        their_epoch: Epoch,
        our_epoch: Epoch,
        version: SetVersion,
    ) -> StopReason {
        let replica = self.def.replica;
        let epoch = their_epoch;
        // This session never supersedes an attach that it still uses. So raft has issued the epoch
        // twice (R8), unless the gateway has forgotten a newer attach of its own, as a restored
        // virtual machine would.
        if their_epoch == our_epoch && !self.history.stored_epoch {
            StopReason::MetadataIsOld {
                replica,
                epoch,
                version,
            }
        } else {
            StopReason::Fenced { replica, epoch }
        }
    }

    pub fn on_set_stored(&mut self) {
        self.history.stored_set = true;
    }

    pub fn on_clear_acknowledged(&mut self, clear: CleanNo) {
        self.history.last_clear = clear;
    }

    // ---- entering and leaving the in-sync set ----

    /// Take-over keeps this member.
    pub fn keep(&mut self, now: u64) {
        self.attach
            .as_mut()
            .expect("kept replicas are attached")
            .keep();
        self.since = now;
    }

    /// Take-over drops this member.
    pub fn drop_as_restarted(&mut self) {
        self.fault = FaultReason::Restarted;
    }

    /// Reconciliation has ended with this replica as a member.
    pub fn on_reconciled(&mut self) {
        self.failures = 0;
        self.attach
            .as_mut()
            .expect("live members are attached")
            .on_reconciled();
    }

    pub fn start_join(&mut self, now: u64) {
        let attach = self.attach.as_mut().expect("joining replicas are attached");
        attach.start_join(now);
        if attach.needs_full_resync() {
            self.absence.take_if(|absence| absence.process_restarted());
        }
    }

    /// Hands the record of the replica's absence to its join.
    pub fn take_absence(&mut self) -> Option<Absence> {
        self.absence.take()
    }

    /// Makes the replica a member if its join is complete, and returns whether it did.
    pub(super) fn promote_if_ready(&mut self, now: u64) -> bool {
        let ready = self
            .join()
            .is_some_and(|join| join.stage() == JoinStage::Proposing);
        if ready {
            self.attach
                .as_mut()
                .expect("joining replicas are attached")
                .promote();
            self.since = now;
        }
        ready
    }

    /// `blocks` of `region` are about to change without this replica.
    pub(super) fn on_missed_change(
        &mut self,
        region: RegionIndex,
        blocks: BlockMask,
        divergence: Divergence,
    ) {
        if let Some(absence) = &mut self.absence
            && !mutant::is(Mutant::AbsenceForgotten)
        {
            absence.add(region, blocks, divergence);
        }
        // A join takes no part in equalising until its listing is complete, and that listing may
        // omit the region.
        if let Some(join) = self.join_mut() {
            join.add_to_backlog(region, blocks, divergence);
        }
    }

    /// Ends the current attach and schedules the next. Returns whether the fault is new, and so
    /// worth logging. See [`super::Replicas::evict`] for `serving`, `in_doubt` and `dirty`.
    pub(super) fn evict(
        &mut self,
        now: u64,
        reason: FaultReason,
        had_hung_request: bool,
        serving: bool,
        in_doubt: impl Iterator<Item = (RegionIndex, Divergence)>,
        dirty: impl Iterator<Item = RegionIndex>,
    ) -> bool {
        let attach = self
            .end_attach()
            .expect("only attached replicas are evicted");
        let was_member = attach.is_member();
        let was_attaching = !attach.is_answered();
        self.absence = attach.absence(serving, self.absence.take());
        if let Some(absence) = &mut self.absence
            && !was_attaching
        {
            for (region, divergence) in in_doubt {
                absence.add(region, BlockMask::ALL, divergence);
            }
            absence.add_dirty(dirty);
        }
        if was_member && now.saturating_sub(self.since) >= STABLE_MS {
            self.failures = 0;
        }
        if was_member || self.fault == FaultReason::NeverSeen {
            self.since = now;
        }
        let repeated = was_attaching && self.fault == reason;
        self.fault = reason;
        self.unreachable = true;
        // A replica that keeps failing, as on a full disk, is retried less and less often. A
        // replica that its node is about to open or reopen, or has yet to learn of from the leader,
        // is not: it may be the only one.
        let unopened = was_attaching
            && matches!(
                reason,
                FaultReason::Refused(Code::Busy | Code::Faulted | Code::UnknownReplica)
            );
        let backs_off = match reason {
            FaultReason::Refused(_) => !unopened,
            // Requests may be waiting for a member.
            FaultReason::CopyRefused => !was_member,
            FaultReason::TimedOut | FaultReason::Nonsense | FaultReason::OldLayout => true,
            // Each time such a replica returns, its hung writes stall the volume again.
            FaultReason::LinkLost => had_hung_request,
            _ => false,
        };
        self.failures = if backs_off {
            (self.failures + 1).min(MAX_REATTACH_DOUBLINGS)
        } else {
            0
        };
        self.retry_at = now
            + if unopened {
                REATTACH_UNOPENED_MS
            } else {
                REATTACH_MS << self.failures
            };
        !repeated
    }

    /// Prepares for a new take-over. Returns the attach that this ends, if any.
    pub(super) fn reset(&mut self, attach_at: u64) -> Option<AttachId> {
        self.unreachable = false;
        self.absence = None;
        if self.failures == 0 || self.fault == FaultReason::LinkLost {
            self.retry_at = attach_at;
        }
        self.end_attach().map(|attach| attach.id())
    }

    fn end_attach(&mut self) -> Option<Attach> {
        let attach = self.attach.take()?;
        self.was_unusable =
            !attach.is_member() && (self.was_unusable || attach.needs_full_resync());
        Some(attach)
    }

    pub fn was_unusable(&self) -> bool {
        self.was_unusable
    }

    // ---- status ----

    pub fn status(&self, in_set: bool) -> ReplicaStatus {
        let standing = match self.join() {
            Some(join) => join.standing(),
            None if in_set && self.is_member() => Standing::InSync,
            None if in_set => Standing::Leaving(self.fault),
            None => Standing::Missing(match self.hold_out.hold_ms() {
                Some(hold_ms) if self.link_up => FaultReason::Flapping {
                    hold_secs: (hold_ms / 1_000) as u16,
                },
                _ => self.fault,
            }),
        };
        ReplicaStatus {
            replica: self.def.replica,
            node: self.def.node,
            standing,
            is_attached: self.is_answered(),
            since: self.since,
        }
    }

    /// The replica, its node and its last fault, for status text.
    pub fn describe_fault(&self) -> String {
        format!(
            "{} on node {} ({})",
            self.def.replica, self.def.node, self.fault
        )
    }
}
