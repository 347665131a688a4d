//! Reconciliation: regions that may differ between members are not served until they are equal and
//! durable (R7, R8).
//!
//! ```text
//! blocked ──awaited replicas return, or recovery is forced──► pending ──equalised──► flushed in groups ──► served
//! ```
//!
//! Regions enter when a take-over finds them dirty, when a write fails on every member, or when a
//! read finds that the members' block maps differ. A pending region is equalised on demand before
//! its first use, or in the background.

use std::collections::BTreeMap;

use proto_base::id::{BlockIndex, Epoch, FlushNo, RegionIndex};
use proto_base::limits::REGION_BLOCKS;
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::AttachInfo;

use super::block_mask::{BlockMask, first_block, regions_of};
use super::cuts::Cuts;
use super::flush::Flusher;
use super::in_sync::InSyncSet;
use super::mask::Mask;
use super::region_set::RegionSet;
use super::replicas::{Backlog, Divergence, Replicas};
use super::step::Step;
use super::take_over::{ForcedRecovery, RegionPlan};
use super::witnesses::Witnesses;

/// Regions for which the blocks of failed writes are tracked. Beyond this, such a block is bad if
/// it matches no checksum.
const MAX_UNDEFINED_REGIONS: usize = 1 << 16;

/// Regions that need a flush. They are flushed in groups, one group at a time.
#[derive(Debug, Default)]
struct FlushQueue {
    waiting: RegionSet,
    flushing: Option<(RegionSet, FlushNo)>,
}

impl FlushQueue {
    fn len(&self) -> usize {
        self.waiting.len() + self.flushing.as_ref().map_or(0, |(group, _)| group.len())
    }

    fn contains(&self, region: RegionIndex) -> bool {
        self.waiting.contains(region)
            || self
                .flushing
                .as_ref()
                .is_some_and(|(group, _)| group.contains(region))
    }

    /// Returns the current group if its flush `is_done`, and requests a flush for the next group.
    fn advance(
        &mut self,
        flusher: &mut Flusher,
        is_done: impl FnOnce(FlushNo) -> bool,
    ) -> Option<RegionSet> {
        let done = self.flushing.take_if(|(_, flush)| is_done(*flush));
        if self.flushing.is_none() && !self.waiting.is_empty() {
            self.flushing = Some((std::mem::take(&mut self.waiting), flusher.request()));
        }
        done.map(|(group, _)| group)
    }
}

/// A wait for absent replicas during which the mirror lost its members. The session knows that
/// those replicas missed no write to the blocked regions, which a restarted member cannot show (R8).
#[derive(Debug, Default)]
struct InterruptedWait {
    regions: RegionSet,
    replicas: Mask,
}

impl InterruptedWait {
    /// The replicas that are known to have missed no write to any of the `blocked` regions.
    fn current_in(&self, blocked: &RegionSet) -> Mask {
        // A take-over that blocks nothing may still have suspect regions.
        if !blocked.is_empty() && blocked.iter().all(|region| self.regions.contains(region)) {
            self.replicas
        } else {
            Mask::EMPTY
        }
    }
}

#[derive(Debug, Default)]
pub struct Reconciler {
    /// Regions to equalise.
    pending: RegionSet,
    /// The pending regions in which only these blocks may differ (W11).
    recent: Backlog,
    /// The pending regions that requests are waiting for, each with its position in the order of
    /// demand.
    demanded: BTreeMap<RegionIndex, u64>,
    demand_count: u64,
    /// Equalised regions. They are served after their flush.
    equalised: FlushQueue,
    /// Regions in which bad blocks were replaced. They are served throughout.
    repaired: FlushQueue,

    /// Regions that are suspect on every reachable member, while a replica in `wait_for` may hold
    /// better data, and regions that wait for `witnesses`.
    blocked: RegionSet,
    wait_for: Mask,
    /// Awaited replicas that were offline when a member restarted. They are stale for regions that
    /// are now suspect.
    stale_awaited: Mask,
    interrupted: InterruptedWait,
    /// Formerly blocked regions, and the non-members that are repair sources for them.
    released: RegionSet,
    extra_sources: Mask,
    witnesses: Witnesses,
    /// The session has replayed every write whose checksum a member may have lost, so a mismatch is
    /// damage (R10).
    is_replayed: bool,

    /// The members that take-over did not reach, and the newest epoch in which the others stored
    /// the set (R6).
    unreached: Mask,
    set_epoch: Epoch,

    /// Blocks that a write which failed on every member may have left different, or not matching
    /// their checksums.
    undefined: BTreeMap<RegionIndex, BlockMask>,
    /// Regions that have become pending again. The effects of any restart there are already
    /// reconciled.
    pending_again: RegionSet,

    /// See [`Self::holds_reads`].
    hold_reads: bool,
    /// Everything is reconciled, and the members' listings have been dropped.
    finished: bool,
}

impl Reconciler {
    /// Begins reconciliation after a take-over.
    pub fn start(&mut self, plan: RegionPlan, is_replayed: bool) {
        let mut undefined = std::mem::take(&mut self.undefined);
        undefined.retain(|region, _| {
            plan.to_equalise.contains(*region) || plan.blocked.contains(*region)
        });
        let mut witnesses = Witnesses::new(plan.witnesses, plan.stale_witnesses);
        if plan.is_forced {
            witnesses.force();
        }
        let stale_awaited = plan.stale_awaited - self.interrupted.current_in(&plan.blocked);
        *self = Self {
            pending: plan.to_equalise,
            equalised: FlushQueue {
                waiting: plan.to_flush,
                flushing: None,
            },
            blocked: plan.blocked,
            wait_for: plan.wait_for,
            stale_awaited,
            witnesses,
            is_replayed,
            unreached: plan.unreached,
            set_epoch: plan.set_epoch,
            undefined,
            hold_reads: plan.hold_reads,
            ..Self::default()
        };
    }

    /// The members that take-over has kept differ at most in these blocks (W11). A pending region
    /// without any needs only its flush.
    pub fn narrow(&mut self, mut recent: Backlog) {
        for region in self.pending.clone().iter() {
            if !recent.regions().contains(region) && !self.undefined.contains_key(&region) {
                self.pending.remove(region);
                self.equalised.waiting.insert(region);
            }
        }
        for region in recent.regions().clone().iter() {
            if !self.pending.contains(region) || self.undefined.contains_key(&region) {
                recent.remove(region);
            }
        }
        self.recent = recent;
    }

    /// Every attach has ended. Only the records of failed writes and of the wait survive, because
    /// no replica can report them.
    pub fn reset(&mut self) {
        let mut regions = std::mem::take(&mut self.blocked);
        // These have not been blocked throughout.
        for region in self.released.iter().chain(self.witnesses.waiting().iter()) {
            regions.remove(region);
        }
        let replicas = self.needed_replicas() - self.stale_awaited;
        *self = Self {
            interrupted: InterruptedWait { regions, replicas },
            undefined: std::mem::take(&mut self.undefined),
            ..Self::default()
        };
    }

    // ---- for
    // requests ---------------------------------------------------------------------------------------

    /// The number of regions that are not served yet.
    pub fn remaining(&self) -> usize {
        self.pending.len() + self.equalised.len() + self.blocked.len()
    }

    pub fn is_done(&self) -> bool {
        self.remaining() == 0
    }

    /// Whether [`Self::advance`] has nothing to do, and no region waits for the equaliser.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.finished && self.is_done() && !self.hold_reads && self.repaired.len() == 0
    }

    /// Whether reads must wait because the session opened without a replica whose removal is not
    /// yet committed.
    ///
    /// A previous owner that was cut off may have left a write on that replica alone. The next
    /// session could take it as the repair source, which would contradict a read served here (R3).
    pub fn holds_reads(&self) -> bool {
        self.hold_reads
    }

    /// Whether `region` may be served. If it is pending, it moves ahead of the background work.
    pub fn demand(&mut self, region: RegionIndex) -> bool {
        if self.pending.contains(region) {
            self.demand_count += 1;
            self.demanded.entry(region).or_insert(self.demand_count);
            return false;
        }
        !(self.blocked.contains(region) || self.equalised.contains(region))
    }

    /// A write failed on every member. Its blocks are undefined, and must not be read until they
    /// are equal again (R2).
    pub fn on_failed_write(&mut self, first: BlockIndex, count: u32) {
        for region in regions_of(first, count) {
            if self.undefined.len() < MAX_UNDEFINED_REGIONS || self.undefined.contains_key(&region)
            {
                let start = first_block(region).0;
                let blocks = self.undefined.entry(region).or_default();
                for block in
                    first.0.max(start)..(first.0 + u64::from(count)).min(start + REGION_BLOCKS)
                {
                    blocks.insert((block - start) as usize);
                }
            }
            self.on_members_differ(region);
        }
    }

    /// `region` must be equalised before it is served again.
    pub fn on_members_differ(&mut self, region: RegionIndex) {
        self.widen(region);
        if !self.blocked.contains(region) {
            if self.pending.insert(region) {
                self.pending_again.insert(region);
            }
            self.finished = false;
        }
    }

    // ---- for
    // repair -----------------------------------------------------------------------------------------

    pub fn pending(&self) -> &RegionSet {
        &self.pending
    }

    /// The only blocks to compare in a pending region, unless it must be compared whole.
    pub fn recent_blocks(&self, region: RegionIndex) -> Option<BlockMask> {
        let is_narrow =
            self.recent.regions().contains(region) && self.witnesses.asked_in(region).is_empty();
        is_narrow.then(|| self.recent.blocks(region))
    }

    /// Any block of `region` may differ.
    pub fn widen(&mut self, region: RegionIndex) {
        self.recent.remove(region);
    }

    pub fn is_demanded(&self, region: RegionIndex) -> bool {
        self.demanded.contains_key(&region)
    }

    pub fn blocked(&self) -> &RegionSet {
        &self.blocked
    }

    /// The eligible region that was demanded first. Ordering by index instead could starve the last
    /// regions.
    pub fn first_demanded(&self, eligible: impl Fn(RegionIndex) -> bool) -> Option<RegionIndex> {
        let demanded = self
            .demanded
            .iter()
            .filter(|(region, _)| eligible(**region));
        demanded
            .min_by_key(|(_, order)| **order)
            .map(|(region, _)| *region)
    }

    /// The non-members that are repair sources for `region`. They are sources only while it is
    /// pending, because later writes may not reach them.
    pub fn extra_sources(&self, region: RegionIndex) -> Mask {
        if !self.pending.contains(region) {
            return Mask::EMPTY;
        }
        self.witnesses.asked_in(region)
            | if self.released.contains(region) {
                self.extra_sources
            } else {
                Mask::EMPTY
            }
    }

    /// The extra sources that may have missed writes. Their copies count only if they match the
    /// members' checksums.
    pub fn stale_sources(&self) -> Mask {
        self.stale_awaited | self.witnesses.stale()
    }

    /// Whether a member's checksums may lag behind its data in a region that is suspect there
    /// (R10).
    pub fn checksums_may_lag(&self) -> bool {
        !self.is_replayed
    }

    /// Whether a replica outside `participants` may verify a block of `region` that they cannot.
    pub fn has_other_witness(&self, region: RegionIndex, participants: Mask) -> bool {
        self.pending.contains(region)
            && !self.pending_again.contains(region)
            && !self.witnesses.all().within(participants)
    }

    /// A run has found a block that no participant can verify. The region waits for the other
    /// witnesses.
    pub fn wait_for_witnesses(&mut self, region: RegionIndex, participants: Mask) {
        // Witnesses may have returned before this region needed them, or since its run began.
        if !self.witnesses.returned().within(participants) {
            return self.witnesses.ask_about(region);
        }
        if self.pending.remove(region) {
            self.demanded.remove(&region);
            self.blocked.insert(region);
            self.recent.remove(region);
            self.witnesses.wait(region);
        }
    }

    /// The blocks of `region` in which a write failed on every member.
    pub fn undefined_blocks(&self, region: RegionIndex) -> BlockMask {
        self.undefined.get(&region).copied().unwrap_or_default()
    }

    /// Whether `region` has become pending again, so that members' restarts are irrelevant to it.
    pub fn is_pending_again(&self, region: RegionIndex) -> bool {
        self.pending_again.contains(region)
    }

    /// `region` was equalised over all members, and bad blocks were replaced on `repaired`.
    pub fn on_equalised(
        &mut self,
        replicas: &mut Replicas,
        set: &InSyncSet,
        region: RegionIndex,
        repaired: Mask,
    ) {
        if self.pending.remove(region) {
            self.demanded.remove(&region);
            self.undefined.remove(&region);
            self.recent.remove(region);
            // A failed write can make the region pending again, and by then the extra sources may
            // be stale.
            self.released.remove(region);
            self.witnesses.on_reconciled(region);
            self.pending_again.remove(region);
            self.equalised.waiting.insert(region);
        }
        // A damaged block-map page makes its regions suspect whenever the replica finds it. After
        // the repair is flushed the replica must be told to clear them, or they would stay dirty
        // for the rest of the session. A blocked region stays suspect: an awaited replica may hold
        // better data, and a later session must wait for it too (R8).
        if self.blocked.contains(region) {
            return;
        }
        for slot in repaired.iter() {
            replicas.attach_mut(slot).on_repaired(region);
        }
        let served = !self.equalised.waiting.contains(region);
        if served && !(repaired & (set.members() | replicas.required_joiners())).is_empty() {
            self.repaired.waiting.insert(region);
        }
    }

    /// Whether a replica has yet to be told that its bad blocks in `region` were replaced.
    pub fn has_unreported_repair(&self, region: RegionIndex) -> bool {
        self.repaired.contains(region)
    }

    // ---- replicas outside the
    // set ---------------------------------------------------------------------------

    /// The former members that regions are waiting for, or are being reconciled from. Raft stores
    /// them as awaited.
    pub fn needed_replicas(&self) -> Mask {
        self.wait_for | self.extra_sources | (self.witnesses.all() - self.witnesses.stale())
    }

    /// The absent witnesses, if a region waits for them.
    pub fn awaited_witnesses(&self, members: Mask) -> Mask {
        if self.witnesses.waiting().is_empty() {
            Mask::EMPTY
        } else {
            self.witnesses.absent(members)
        }
    }

    /// Whether the blocked regions need a forced recovery even if every replica returns. An awaited
    /// replica may then be newer than the members in some of them, and older in others (R12).
    pub fn needs_operator(&self) -> bool {
        !(self.wait_for & self.stale_awaited).is_empty()
    }

    /// Whether no awaited replica has missed a write to a suspect region. If so, a later session
    /// may also use those replicas as repair sources (R8). Members store this, because a later
    /// session cannot work it out.
    pub fn is_accounted(&self) -> bool {
        self.stale_awaited.is_empty() || self.is_done()
    }

    /// Whether a member that arrives after take-over is rolled back: it has restarted and lost its
    /// cache, and the session that stored the set on the others did not store it there (R6).
    pub fn is_late_and_rolled_back(&self, slot: usize, restarted: bool, info: &AttachInfo) -> bool {
        self.unreached.contains(slot) && restarted && !info.kept && info.kept_epoch < self.set_epoch
    }

    /// An operator has forced a recovery. It applies to the witnesses only if a region is waiting
    /// now.
    pub fn on_forced_recovery(&mut self) {
        if !self.blocked.is_empty() || self.witnesses.are_needed() {
            self.witnesses.force();
        }
    }

    /// If the evicted replica was an extra source, the regions that still need it are blocked
    /// again.
    pub fn on_evicted(&mut self, slot: usize) {
        self.witnesses.on_evicted(slot);
        if !self.extra_sources.contains(slot) || mutant::is(Mutant::LostBaseForgotten) {
            return;
        }
        self.extra_sources.remove(slot);
        self.wait_for.insert(slot);
        for region in self.released.iter() {
            self.witnesses.stop_waiting(region);
            self.recent.remove(region);
            if self.pending.remove(region) {
                self.demanded.remove(&region);
                self.blocked.insert(region);
            }
        }
    }

    /// Releases the blocked regions once the replicas that they wait for are back, or an operator
    /// has written those off.
    fn try_release(
        &mut self,
        step: &mut Step,
        replicas: &mut Replicas,
        recovery: &mut ForcedRecovery,
        cuts: &Cuts,
    ) {
        let linked = self.wait_for & replicas.matching(|slot| slot.is_linked());
        let ready = listed_joiners(step, replicas, self.wait_for);
        let all_usable = ready == self.wait_for && !self.needs_operator();
        // A forced recovery writes off unreachable replicas only.
        if !(all_usable
            || recovery.is_requested() && (ready == linked || recovery.grace_expired(step.now)))
        {
            return;
        }
        recovery.finish();
        for slot in (ready - self.stale_awaited).iter() {
            let attach = replicas.attach_mut(slot);
            if !attach.needs_full_resync() {
                attach.load_suspects();
                self.extra_sources.insert(slot);
            }
        }
        self.narrow_blocked(replicas, cuts);
        self.witnesses.write_off(self.wait_for - ready);
        self.witnesses.release();
        let blocked = std::mem::take(&mut self.blocked);
        self.pending.union_with(&blocked);
        self.released.union_with(&blocked);
        self.wait_for = Mask::EMPTY;
        step.request_recheck();
    }

    /// Narrows the regions that are about to be released to the blocks in which the members and the
    /// extra sources may differ, if their lists prove that (W11). A region without any needs only its
    /// flush. A region in which this session has met or may have met damage stays whole.
    fn narrow_blocked(&mut self, replicas: &Replicas, cuts: &Cuts) {
        let differing = |slot| cuts.differing_blocks(replicas.attach(slot).recent_blocks()?);
        let lists: Option<Vec<Backlog>> = self.extra_sources.iter().map(differing).collect();
        let Some(lists) = lists.filter(|lists| !lists.is_empty()) else {
            return;
        };
        for region in self.blocked.clone().iter() {
            let mut attaches = replicas
                .slots()
                .iter()
                .filter_map(|slot| replicas[slot].attach());
            if self.released.contains(region)
                || self.witnesses.waiting().contains(region)
                || self.undefined.contains_key(&region)
                || attaches.any(|attach| attach.has_bad_map(region))
            {
                continue;
            }
            let mut blocks = BlockMask::default();
            for list in &lists {
                blocks |= list.blocks(region);
            }
            if blocks.is_empty() || mutant::is(Mutant::AwaitedListIgnored) {
                self.blocked.remove(region);
                self.equalised.waiting.insert(region);
            } else {
                self.recent.add(region, blocks, Divergence::MayDiffer);
            }
        }
    }

    /// Releases the regions that wait for witnesses as soon as one more is back, or an operator has
    /// written them off.
    fn try_release_to_witnesses(
        &mut self,
        step: &mut Step,
        replicas: &mut Replicas,
        set: &InSyncSet,
        recovery: &mut ForcedRecovery,
    ) {
        let absent = self.witnesses.absent(set.live_members(replicas));
        let ready = listed_joiners(step, replicas, absent);
        if !ready.is_empty() {
            let outdated: Mask = ready
                .iter()
                .filter(|slot| replicas.attach(*slot).needs_full_resync())
                .collect();
            for slot in (ready - outdated).iter() {
                replicas.attach_mut(slot).load_suspects();
            }
            self.witnesses.on_returned(ready, outdated);
        } else if !absent.is_empty() {
            // A forced recovery writes off unreachable replicas only.
            let is_linked = absent.iter().any(|slot| replicas[slot].is_linked());
            if !self.witnesses.are_abandoned(step.now, is_linked) {
                return;
            }
            self.witnesses.write_off(absent);
        }
        recovery.finish();
        for region in self.witnesses.release().iter() {
            self.blocked.remove(region);
            self.pending.insert(region);
        }
        step.request_recheck();
    }

    // ----
    // progress -------------------------------------------------------------------------------------------

    /// Releases, flushes and serves whatever regions it can. Returns true when reconciliation has
    /// just finished.
    #[must_use]
    pub fn advance(
        &mut self,
        step: &mut Step,
        replicas: &mut Replicas,
        set: &InSyncSet,
        flusher: &mut Flusher,
        recovery: &mut ForcedRecovery,
        cuts: &Cuts,
    ) -> bool {
        if self.blocked.len() > self.witnesses.waiting().len() {
            self.try_release(step, replicas, recovery, cuts);
        } else if !self.blocked.is_empty() {
            self.try_release_to_witnesses(step, replicas, set, recovery);
        }
        // An absent member may lack what the others were equalised to, or hold a write that only it
        // received from an earlier owner. Until its removal is committed, a later session could use
        // it as the repair source and undo a read served here (R3). The same holds for an awaited
        // replica until the members have stored the new set.
        let awaited_stored = set.awaited().is_empty() || !set.is_storing();
        self.hold_reads =
            self.hold_reads && !(set.all_required_attached(replicas) && awaited_stored);
        let may_serve = |flush| {
            (set.all_required_attached(replicas) || mutant::is(Mutant::ServedWithoutOne))
                && awaited_stored
                && replicas.have_flushed(flush, set.required(replicas))
        };
        if let Some(group) = self.equalised.advance(flusher, may_serve) {
            for slot in set.live_members(replicas).iter() {
                replicas.clear_suspects(step, slot, Some(&group));
            }
        }
        if let Some(group) = self.repaired.advance(flusher, |no| {
            replicas.have_flushed(no, set.required(replicas))
        }) {
            for slot in (set.live_members(replicas) | replicas.required_joiners()).iter() {
                replicas.clear_suspects(step, slot, Some(&group));
            }
        }
        if self.finished || !self.is_done() {
            return false;
        }
        self.finished = true;
        self.extra_sources = Mask::EMPTY;
        self.witnesses = Witnesses::default();
        for slot in set.live_members(replicas).iter() {
            // This covers suspect regions that are unallocated everywhere, which had nothing to
            // equalise.
            replicas.clear_suspects(step, slot, None);
            replicas[slot].on_reconciled();
        }
        step.request_recheck();
        true
    }
}

/// The joining replicas among `slots` that have listed their regions. The other joining ones are
/// asked to.
fn listed_joiners(step: &mut Step, replicas: &mut Replicas, slots: Mask) -> Mask {
    let mut listed = Mask::EMPTY;
    for slot in (slots & replicas.joining(|_| true)).iter() {
        if replicas.attach(slot).has_complete_listing() {
            listed.insert(slot);
        } else if replicas.attach(slot).lists().is_none() {
            replicas.request_listing(step, slot);
        }
    }
    listed
}
