//! Making a region the same on all attached replicas (R7).
//!
//! ```text
//! Locking ─► Hashing ─► Restamping ─► Copying ─► (Relaying) ─► done
//! ```
//!
//! Under the region's exclusive lock every replica hashes what is on its disk; a base is chosen per block, and
//! only blocks that differ are copied, from node to node, or through here where the nodes can't reach each other.
//! A copy in flight belongs to the *destination's* attach: if its source is lost before it answered, or could not
//! say that every part of it was taken, the destination's attach is given up too, before the lock is, so that no
//! copy lands after a newer write.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use proto::frame::{BlockHash, Code, CopyTarget, KnownSum, Reply, Request, block_sum};
use proto::id::{BlockIndex, RegionIndex};
use proto::limits::{BLOCK_SIZE, REGION_BLOCKS};
use proto::mutant::{self, Mutant};

use super::coordinator::{Mirror, Phase, What, fault_of, limits};
use super::mask::Mask;
use super::range_lock::LockOwner;
use super::types::*;

/// After a request of the volume, background work leaves room for so long.
const FOREGROUND_MS: u64 = 50;
/// While it does, a mirror equalises one region at a time, and in all mirrors of a volume together one begins every so many
/// milliseconds, at the soonest and at the latest: 100 MiB/s, and 25 where a region takes no longer than that.
const YIELDING_EVERY_MS: (u64, u64) = (10, 40);
/// Regions that take longer than this wait for a disk or a line that others need as well: each further millisecond puts the
/// next one off by so many.
const YIELDING_QUICK_MS: u64 = 15;
const YIELDING_BACK_OFF: u64 = 5;
/// A single one says little: it may have let requests go first, or been cached. Each moves what counts by so much at most.
const YIELDING_STEP_MS: u64 = 2;
/// Between two regions it rests so long at least.
const YIELDING_REST_MS: u64 = 4;
/// What a limit did not let begin in so much time, since the clock ticks seldom, is made up for.
const CATCH_UP_MS: u64 = 100;
/// Nodes that could not reach each other are not tried again for so long, nor within one join: trying ends it.
const NO_PATH_MS: u64 = 60_000;
/// A region that could not be equalised is tried again after this.
const RETRY_MS: u64 = 2_000;
/// So often a block that no member can vouch for holds a join up; then it is bad on the joining replica too.
const MAX_HOPELESS_TRIES: u32 = 10;
/// When such a region is looked at once more: what could not be read may be readable again.
const HOPELESS_AGAIN_MS: u64 = 60_000;

/// Replicas, and how well each may serve as a base: 0 is best.
type Ranks = Vec<(u8, usize)>;

/// Which blocks of a region.
pub(super) type Blocks = [u64; 4];

pub(super) fn set_bit(blocks: &mut Blocks, i: usize) {
    blocks[i / 64] |= 1 << (i % 64);
}

fn has_bit(blocks: &Blocks, i: usize) -> bool {
    blocks[i / 64] >> (i % 64) & 1 == 1
}

fn bits(blocks: &Blocks) -> impl Iterator<Item = usize> + '_ {
    (0..REGION_BLOCKS as usize).filter(|i| has_bit(blocks, *i))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EqualiseStage {
    Locking,
    Hashing,
    Restamping,
    Copying,
    Relaying,
}

#[derive(Debug)]
enum Outstanding {
    Hashes { slot: usize },
    Restamp { blocks: Blocks },
    Distrust,
    Copy { source: usize, target: usize, blocks: Blocks },
    RelayRead { target: usize, block: u64, count: u32 },
    RelayWrite,
}

/// A region being equalised, or compared.
#[derive(Debug)]
pub(super) struct Equalise {
    stage: EqualiseStage,
    /// When its lock was got.
    locked_at: u64,
    /// Those whose hashes count and that are made equal.
    participants: Mask,
    /// Only look.
    compare_only: bool,
    /// Replicas that could be its bases besides the members when its lock was got.
    extra_bases: Mask,
    /// Nobody waits for it.
    yields: bool,
    /// Comparisons that wait for this run.
    comparing: Vec<u64>,
    comparison: Comparison,
    /// The region was dirty before this run.
    was_dirty: bool,
    outstanding: BTreeMap<u64, Outstanding>,
    hashes: Vec<Option<Vec<BlockHash>>>,
    restamps: Vec<(usize, Blocks)>,
    /// Blocks of joining replicas that no member can vouch for.
    distrusts: Vec<(usize, Blocks)>,
    copies: Vec<(usize, usize, Blocks)>,
    relays: VecDeque<(usize, usize, u64, u32)>,
    failed: bool,
    /// A block that no member can vouch for was left as it is on a joining replica, for another look.
    hopeless: bool,
    /// Such a block is bad on a joining replica now, too.
    distrusted: bool,
    /// A joining replica has what members lack.
    has_last_copy: bool,
    /// Those that had bad blocks, if all of them are replaced.
    had_bad: Mask,
}

/// What the mirror's background work has before it.
#[derive(Debug, Default)]
pub(super) struct Background {
    /// Regions with a bad block, until that was looked at: nobody else would do it again.
    pub repairs: BTreeSet<RegionIndex>,
    /// Regions of which a joining replica has something that no member can vouch for.
    last_copies: BTreeSet<RegionIndex>,
    /// Comparisons that have not begun: region, request, whether to repair.
    pub compares: VecDeque<(RegionIndex, u64, bool)>,
    /// Regions that failed, and when to try again.
    pub retry_at: BTreeMap<RegionIndex, u64>,
    /// Regions whose join waits for blocks that no member can vouch for, and how often that was found.
    hopeless: BTreeMap<RegionIndex, u32>,
    /// Replicas whose nodes could not reach each other, source and destination, and when that was found.
    pub no_path: BTreeMap<(usize, usize), u64>,
    /// A run lost somebody and must be looked at.
    pub stirred: bool,
    /// Bytes a second that work nobody waits for compares at most.
    limit: Option<u64>,
    /// When the limit lets the next region begin.
    allowed_at: u64,
    /// Mirrors of the volume with such work: they rest for each other.
    busy_mirrors: u64,
    /// How long a region of it has taken of late.
    takes_ms: u64,
}

impl Background {
    pub fn set_limit(&mut self, now: u64, limit: Option<u64>) {
        self.limit = limit;
        self.allowed_at = self.allowed_at.min(now);
    }

    /// A region that nobody waited for has ended; when the next one may begin under load.
    fn next_after(&mut self, locked_at: u64, now: u64) -> u64 {
        let (soonest, latest) = YIELDING_EVERY_MS;
        let took = now.saturating_sub(locked_at).min(latest);
        self.takes_ms = took.clamp(self.takes_ms.saturating_sub(YIELDING_STEP_MS), self.takes_ms + YIELDING_STEP_MS);
        let every = latest.min(soonest + self.takes_ms.saturating_sub(YIELDING_QUICK_MS) * YIELDING_BACK_OFF);
        let mirrors = self.busy_mirrors.max(1);
        (locked_at + every * mirrors).max(now + YIELDING_REST_MS * mirrors)
    }
}

impl Mirror {
    /// So many mirrors of the volume have background work now, this one perhaps among them.
    pub(crate) fn rest_for(&mut self, busy_mirrors: u64) {
        self.background.busy_mirrors = busy_mirrors;
    }

    /// Whether it has regions to equalise that nobody waits for.
    pub(crate) fn has_background(&self) -> bool {
        !self.settling.unsettled.is_empty() || self.next_join_region(|_| true).is_some()
    }

    pub(super) fn repair(&mut self, region: RegionIndex) {
        self.background.repairs.insert(region);
    }

    /// A flush was answered by `slot`, which names regions under a page of its map that was found bad since they were listed
    /// (R10): what is lost there, sums and all, is got from the others. The next flush may name more. False: there are no
    /// such regions.
    pub(super) fn found_bad(&mut self, slot: usize, first: RegionIndex, count: u32) -> bool {
        let Some(end) = first.0.checked_add(count).filter(|end| *end <= self.regions()) else { return false };
        for region in (first.0..end).map(RegionIndex) {
            self.slots[slot].attach.as_mut().expect("it answered").found_bad.insert(region);
            // The list that its join begins with may not name it, or may have been worked off.
            if let Some(join) = self.slots[slot].join_mut() {
                join.behind.add(region, false);
            }
            // What is being equalised may have been hashed before.
            if let Some(run) = self.equalising.get_mut(&region) {
                run.failed = true;
            }
            self.repair(region);
        }
        self.want_flush();
        true
    }

    pub(super) fn compare(&mut self, region: RegionIndex, id: u64, repair: bool) {
        self.background.compares.push_back((region, id, repair));
    }

    /// A replica has become a member: it may have the last good copy of what is bad on others.
    pub(super) fn repair_from_new_member(&mut self) {
        self.background.repairs.append(&mut self.background.last_copies);
    }

    /// A join begins: nodes that could not reach this one some time ago may try again.
    pub(super) fn forget_old_paths(&mut self, now: u64, slot: usize) {
        self.background.no_path.retain(|(_, target), found| *target != slot || now < *found + NO_PATH_MS);
    }

    /// Whether a region that somebody needs may be begun: what is looked at once more after a long while is not held up
    /// till then.
    fn is_due(&self, now: u64, region: &RegionIndex) -> bool {
        let backs_off = self.background.retry_at.get(region).is_some_and(|at| *at <= now + RETRY_MS);
        !self.equalising.contains_key(region) && !backs_off
    }

    /// Begins what is due: demanded regions at once, the rest as the foreground leaves room.
    pub(super) fn advance_background(&mut self, now: u64, out: &mut Vec<Output>) {
        if !matches!(self.phase, Phase::Serving | Phase::Closing) {
            return;
        }
        // Nobody says what is right: each region would end at once, and all of them in one step.
        if self.live_members().is_empty() {
            return;
        }
        self.background.retry_at.retain(|_, at| now < *at);
        while self.equalising.len() < limits::MAX_DEMANDED_REGIONS {
            let free = |r: &RegionIndex| !self.equalising.contains_key(r) && !self.background.retry_at.contains_key(r);
            // First come, first served: requests for the first regions may never end.
            let demanded = self.settling.demanded.iter().filter(|(r, _)| self.is_due(now, r));
            let next = demanded.min_by_key(|(_, order)| **order).map(|(r, _)| *r).or_else(|| {
                let mut repairs = self.background.repairs.iter().copied().filter(|_| self.phase == Phase::Serving);
                repairs.find(|r| free(r) && !self.settling.blocked.contains(*r))
            });
            let Some(region) = next else { break };
            self.begin_equalise(now, region, Vec::new(), false, out);
        }
        for _ in 0..self.background.compares.len() {
            let Some((region, id, repair)) = self.background.compares.pop_front() else { break };
            if !self.is_due(now, &region) || self.equalising.len() >= limits::MAX_DEMANDED_REGIONS {
                self.background.compares.push_back((region, id, repair));
            } else {
                self.begin_equalise(now, region, vec![id], !repair, out);
            }
        }
        if self.phase == Phase::Closing {
            // Only what a request still waits for.
            return;
        }
        // Where writes wait for a join nothing is gained by leaving room for others.
        let yielding = self.has_enough() && now < self.foreground_at + FOREGROUND_MS;
        let most = if yielding { 1 } else { limits::MAX_BACKGROUND_REGIONS };
        // Comparisons may never pause.
        while self.equalising.values().filter(|run| run.comparing.is_empty()).count() < most
            && self.equalising.len() < limits::MAX_DEMANDED_REGIONS
            && (!yielding || now >= self.background_next)
            && (self.background.limit.is_none() || now >= self.background.allowed_at)
        {
            let due = |r: &RegionIndex| self.is_due(now, r);
            let Some(region) = self.settling.unsettled.iter().find(due).or_else(|| self.next_join_region(due)) else {
                break;
            };
            if let Some(limit) = self.background.limit {
                let (_, blocks) = self.blocks_of(region);
                let takes = u64::from(blocks) * BLOCK_SIZE * 1_000 / limit;
                self.background.allowed_at = self.background.allowed_at.max(now.saturating_sub(CATCH_UP_MS)) + takes;
            }
            self.begin_equalise(now, region, Vec::new(), false, out);
            // It may have ended at once: then nobody was there.
            if let Some(run) = self.equalising.get_mut(&region) {
                run.yields = true;
            }
        }
    }

    fn begin_equalise(
        &mut self,
        now: u64,
        region: RegionIndex,
        comparing: Vec<u64>,
        compare_only: bool,
        out: &mut Vec<Output>,
    ) {
        let run = Equalise {
            stage: EqualiseStage::Locking,
            locked_at: 0,
            participants: Mask::EMPTY,
            compare_only,
            extra_bases: Mask::EMPTY,
            yields: false,
            comparing,
            comparison: Comparison::default(),
            was_dirty: false,
            outstanding: BTreeMap::new(),
            hashes: vec![None; self.slots.len()],
            restamps: Vec::new(),
            distrusts: Vec::new(),
            copies: Vec::new(),
            relays: VecDeque::new(),
            failed: false,
            hopeless: false,
            distrusted: false,
            has_last_copy: false,
            had_bad: Mask::EMPTY,
        };
        assert!(self.equalising.insert(region, run).is_none(), "region {region} is being equalised already");
        let (first, count) = self.blocks_of(region);
        let locked = if mutant::is(Mutant::EqualiseWithoutLock) { 0 } else { count };
        if self.locks.acquire(LockOwner::Region(region.0), BlockIndex(first), locked.into(), !compare_only) {
            self.equalise_locked(now, region, out);
        }
    }

    fn blocks_of(&self, region: RegionIndex) -> (u64, u32) {
        let first = u64::from(region.0) * REGION_BLOCKS;
        (first, REGION_BLOCKS.min(self.cfg.blocks - first) as u32)
    }

    pub(super) fn equalise_locked(&mut self, now: u64, region: RegionIndex, out: &mut Vec<Output>) {
        // What waits for others is left as it is: they may know better than the members (R8).
        let blocked = self.settling.blocked.contains(region);
        let extra_bases = self.settling.extra_bases_of(region);
        let run = self.equalising.get_mut(&region).expect("begun");
        run.compare_only |= blocked;
        run.extra_bases = extra_bases;
        let compare_only = run.compare_only;
        let others = if compare_only { Mask::EMPTY } else { extra_bases | self.being_equalised() };
        let participants = self.live_members() | others;
        let was_dirty = self.dirty.contains(region);
        if !compare_only {
            self.changing(region, participants, self.settling.unsettled.contains(region));
        }
        let mut key = self.cfg.hash_seed;
        self.hash_count += 1;
        for (k, c) in key.iter_mut().zip(self.hash_count.to_le_bytes()) {
            *k ^= c;
        }
        let (block, count) = self.blocks_of(region);
        let request = Request::Hashes { block: BlockIndex(block), count, key };
        let mut outstanding = BTreeMap::new();
        for slot in participants.iter() {
            let tag = self.send(now, slot, What::Equalise(region), request.clone(), out);
            outstanding.insert(tag, Outstanding::Hashes { slot });
        }
        let run = self.equalising.get_mut(&region).expect("begun");
        run.stage = EqualiseStage::Hashing;
        run.locked_at = now;
        (run.participants, run.was_dirty, run.outstanding) = (participants, was_dirty, outstanding);
        run.failed |= participants.is_empty();
        self.compared_bytes += u64::from(count) * BLOCK_SIZE;
        self.equalise_next(now, region, out);
    }

    pub(super) fn equalise_answered(
        &mut self,
        now: u64,
        slot: usize,
        region: RegionIndex,
        tag: u64,
        reply: Reply,
        out: &mut Vec<Output>,
    ) {
        let (_, count) = self.blocks_of(region);
        let Some(run) = self.equalising.get_mut(&region) else { return };
        let Some(what) = run.outstanding.remove(&tag) else { return };
        match (what, reply) {
            (Outstanding::Hashes { slot }, Reply::Hashes(hashes)) if hashes.len() as u32 == count => {
                run.hashes[slot] = Some(hashes);
            }
            (Outstanding::Restamp { blocks }, Reply::Done(_)) => {
                self.restamped_blocks += bits(&blocks).count() as u64;
            }
            (Outstanding::Copy { target, blocks, .. }, Reply::Done(_)) => {
                self.count_copied(target, bits(&blocks).count())
            }
            (
                Outstanding::Copy { source, target, .. },
                Reply::Failed { code: code @ (Code::PeerUnreachable | Code::PeerRefused), .. },
            ) => {
                // Some of it may still be on its way, and would land on whatever is written once the lock is gone:
                // the destination's attach goes first. Next time it goes through here.
                if code == Code::PeerUnreachable {
                    self.background.no_path.insert((source, target), now);
                }
                run.failed = true;
                if !mutant::is(Mutant::KeepTargetOfLateCopy) {
                    let refused = code == Code::PeerRefused;
                    let why = if refused { FaultReason::CopyRefused } else { FaultReason::CopyInDoubt };
                    self.lost.push_back((target, why));
                }
            }
            // Its source is not what it was when it was hashed: all of it has ended, and it is hashed again.
            (
                Outstanding::Copy { .. } | Outstanding::RelayRead { .. },
                Reply::Failed { code: Code::Checksum | Code::ReadFailed, .. },
            ) => {
                run.failed = true;
            }
            (Outstanding::RelayRead { target, block, count }, Reply::Read { block: b, sums, data })
                if b.0 == block && sums.len() as u32 == count && sums_match(&data, &sums) =>
            {
                if self.slots[target].is_live() && run.participants.contains(target) {
                    let request = Request::Write { block: b, fua: false, sums, data };
                    let tag = self.send(now, target, What::Equalise(region), request, out);
                    let run = self.equalising.get_mut(&region).expect("above");
                    run.outstanding.insert(tag, Outstanding::RelayWrite);
                    self.count_copied(target, count as usize);
                } else {
                    run.failed = true;
                }
            }
            (Outstanding::RelayWrite | Outstanding::Distrust, Reply::Done(_)) => {}
            (what, reply) => {
                run.failed = true;
                if let Outstanding::Copy { target, .. } = what {
                    // A source that has faulted, or has lost its attach, waits for none of what it has sent.
                    self.lost.push_back((target, FaultReason::CopyInDoubt));
                }
                let failed =
                    if let Reply::Failed { code, .. } = reply { fault_of(code) } else { FaultReason::Nonsense };
                self.lost.push_back((slot, failed));
            }
        }
        self.equalise_next(now, region, out);
    }

    fn count_copied(&mut self, target: usize, blocks: usize) {
        let bytes = blocks as u64 * BLOCK_SIZE;
        self.copied_bytes += bytes;
        if let Some(join) = self.slots[target].join_mut() {
            join.copied_bytes += bytes;
        }
    }

    /// A replica's attach was given up with this request unanswered.
    pub(super) fn equalise_lost(&mut self, region: RegionIndex, tag: u64) {
        let Some(run) = self.equalising.get_mut(&region) else { return };
        match run.outstanding.remove(&tag) {
            Some(Outstanding::Copy { target, .. }) => {
                run.failed = true;
                self.lost.push_back((target, FaultReason::CopyInDoubt));
            }
            Some(Outstanding::Hashes { .. }) | None => {}
            Some(_) => run.failed = true,
        }
        self.background.stirred = true;
    }

    /// The regions that are being made equal there.
    pub(super) fn equalising_on(&self, slot: usize) -> impl Iterator<Item = RegionIndex> + '_ {
        self.equalising.iter().filter(move |(_, run)| run.participants.contains(slot)).map(|(region, _)| *region)
    }

    /// A replica's attach was given up: no run makes it equal any more.
    pub(super) fn equalise_forget(&mut self, slot: usize) {
        for run in self.equalising.values_mut() {
            run.participants.remove(slot);
            // Copies to it end with its attach; their sources may wait for it for a long time yet.
            let ended = |o: &Outstanding| matches!(o, Outstanding::Copy { target, .. } if *target == slot);
            for (tag, _) in run.outstanding.extract_if(.., |_, o| ended(o)) {
                self.sent.remove(&tag);
                run.comparison.repaired = 0;
            }
            self.background.stirred = true;
        }
    }

    /// Goes on with runs that lost somebody.
    pub(super) fn advance_equalise(&mut self, now: u64, out: &mut Vec<Output>) {
        if std::mem::take(&mut self.background.stirred) {
            let all: Vec<RegionIndex> = self.equalising.keys().copied().collect();
            for region in all {
                self.equalise_next(now, region, out);
            }
        }
    }

    /// Takes the next stage when nothing of this one is outstanding.
    fn equalise_next(&mut self, now: u64, region: RegionIndex, out: &mut Vec<Output>) {
        loop {
            let Some(run) = self.equalising.get_mut(&region) else { return };
            if run.stage == EqualiseStage::Locking || !run.outstanding.is_empty() {
                return;
            }
            // A target whose attach must go may still take a copy until it has gone.
            if !self.lost.is_empty() {
                self.background.stirred = true;
                return;
            }
            let ended = run.failed
                || match run.stage {
                    EqualiseStage::Locking => unreachable!("returned above"),
                    EqualiseStage::Hashing => {
                        run.stage = EqualiseStage::Restamping;
                        self.plan(region, out);
                        let run = self.equalising.get_mut(&region).expect("above");
                        let compare_only = run.compare_only;
                        if !compare_only {
                            let (restamps, distrusts) =
                                (std::mem::take(&mut run.restamps), std::mem::take(&mut run.distrusts));
                            for (slot, blocks) in restamps {
                                self.restamp(now, region, slot, blocks, false, out);
                            }
                            for (slot, blocks) in distrusts {
                                self.restamp(now, region, slot, blocks, true, out);
                            }
                        }
                        compare_only
                    }
                    EqualiseStage::Restamping => {
                        run.stage = EqualiseStage::Copying;
                        for (source, target, blocks) in std::mem::take(&mut run.copies) {
                            self.copy(now, region, source, target, blocks, out);
                        }
                        false
                    }
                    EqualiseStage::Copying => {
                        run.stage = EqualiseStage::Relaying;
                        false
                    }
                    EqualiseStage::Relaying => match run.relays.pop_front() {
                        None => true,
                        Some((source, target, block, count)) => {
                            self.relay(now, region, source, target, block, count, out);
                            false
                        }
                    },
                };
            if ended {
                self.end_equalise(now, region, out);
                return;
            }
        }
    }

    fn still_takes_part(&self, region: RegionIndex, slot: usize) -> bool {
        self.equalising[&region].participants.contains(slot) && self.slots[slot].is_live()
    }

    fn restamp(
        &mut self,
        now: u64,
        region: RegionIndex,
        slot: usize,
        blocks: Blocks,
        distrust: bool,
        out: &mut Vec<Output>,
    ) {
        if !self.still_takes_part(region, slot) {
            self.equalising.get_mut(&region).expect("runs").failed = true;
            return;
        }
        let block = BlockIndex(u64::from(region.0) * REGION_BLOCKS);
        let (request, what) = if distrust {
            (Request::Distrust { block, blocks }, Outstanding::Distrust)
        } else {
            (Request::Restamp { block, blocks }, Outstanding::Restamp { blocks })
        };
        let tag = self.send(now, slot, What::Equalise(region), request, out);
        let run = self.equalising.get_mut(&region).expect("runs");
        run.outstanding.insert(tag, what);
    }

    fn copy(
        &mut self,
        now: u64,
        region: RegionIndex,
        source: usize,
        target: usize,
        blocks: Blocks,
        out: &mut Vec<Output>,
    ) {
        if !self.still_takes_part(region, source) || !self.still_takes_part(region, target) {
            // The target is out, or will be compared again from another base.
            let run = self.equalising.get_mut(&region).expect("runs");
            run.failed |= self.slots[target].is_live();
            run.comparison.repaired = 0;
            return;
        }
        if self.background.no_path.contains_key(&(source, target)) {
            let base = u64::from(region.0) * REGION_BLOCKS;
            let run = self.equalising.get_mut(&region).expect("runs");
            run.relays.extend(runs(&blocks).map(|(at, n)| (source, target, base + at as u64, n)));
            return;
        }
        let attach = self.slots[target].attach.as_ref().expect("live").id;
        let def = &self.slots[target].def;
        let to = CopyTarget { addr: def.data_addr.clone(), replica: def.replica, attach };
        let block = BlockIndex(u64::from(region.0) * REGION_BLOCKS);
        let request = Request::CopyTo { block, blocks, target: to };
        let tag = self.send(now, source, What::Equalise(region), request, out);
        let run = self.equalising.get_mut(&region).expect("runs");
        run.outstanding.insert(tag, Outstanding::Copy { source, target, blocks });
    }

    fn relay(
        &mut self,
        now: u64,
        region: RegionIndex,
        source: usize,
        target: usize,
        block: u64,
        count: u32,
        out: &mut Vec<Output>,
    ) {
        if !self.still_takes_part(region, source) || !self.still_takes_part(region, target) {
            self.equalising.get_mut(&region).expect("runs").failed = true;
            return;
        }
        let request = Request::Read { block: BlockIndex(block), count };
        let tag = self.send(now, source, What::Equalise(region), request, out);
        let run = self.equalising.get_mut(&region).expect("runs");
        run.outstanding.insert(tag, Outstanding::RelayRead { target, block, count });
    }

    /// All hashes are there: compares them, and decides what is copied from where.
    fn plan(&mut self, region: RegionIndex, out: &mut Vec<Output>) {
        let (first, count) = self.blocks_of(region);
        let run = &self.equalising[&region];
        let hashed: Vec<usize> = run.participants.iter().filter(|s| run.hashes[*s].is_some()).collect();
        let hash = |slot: usize, i: usize| &run.hashes[slot].as_ref().expect("hashed")[i];
        let mut comparison = Comparison {
            replicas: hashed.iter().map(|s| self.slots[*s].def.replica).collect(),
            absent: self.ids_of(self.all_slots() - hashed.iter().copied().collect()),
            blocks: count.into(),
            ..Comparison::default()
        };
        let mut restamps: BTreeMap<usize, Blocks> = BTreeMap::new();
        let mut copies: BTreeMap<(usize, usize), Blocks> = BTreeMap::new();
        let mut distrusts: BTreeMap<usize, Blocks> = BTreeMap::new();
        let found_bad = |slot: &usize| self.slots[*slot].attach.as_ref().is_some_and(|a| a.found_bad.contains(region));
        let mut had_bad: Mask = hashed.iter().copied().filter(found_bad).collect();
        let (mut stays_bad, mut has_last_copy) = (false, false);
        let (bases, lossy) = self.base_ranks(region, &hashed);
        let others_know = run.extra_bases != self.settling.extra_bases_of(region);
        if (bases.is_empty() || others_know) && !run.compare_only {
            // The last member was lost meanwhile, and of the others none says what is right; or somebody who may know
            // better has come, or gone, since the lock was got (R8).
            self.equalising.get_mut(&region).expect("runs").failed = true;
            return;
        }
        let broken = self.settling.broken_blocks(region);
        let unsettled = self.settling.unsettled.contains(region);
        let extra = self.settling.extra_bases_of(region);
        let kept = |slot: usize| self.slots[slot].attach.as_ref().is_some_and(|a| a.info().kept);
        for i in 0..count as usize {
            let found_before = comparison.differ.len() + comparison.bad.len();
            let differs =
                |a: usize, b: usize| hash(a, i).hash != hash(b, i).hash || !hash(a, i).readable || !hash(b, i).readable;
            if hashed.windows(2).any(|pair| differs(pair[0], pair[1])) {
                comparison.differ.push(BlockIndex(first + i as u64));
            }
            for slot in hashed.iter().filter(|s| !hash(**s, i).intact) {
                had_bad.insert(*slot);
                comparison.bad.push((self.slots[*slot].def.replica, BlockIndex(first + i as u64)));
            }
            // What the disks of all who hold everything can't read is taken from a member as its lost cache left it:
            // initiators have heard of that loss.
            let unread = bases.iter().all(|(_, s)| !hash(*s, i).readable);
            let bases = if unread && !lossy.is_empty() { &lossy } else { &bases };
            let held_by = |s: usize| bases.iter().filter(|(_, other)| !differs(s, *other)).count();
            // Where nothing is left to settle every member has had every write: one that is alone has gone back, and the
            // sum with it. Elsewhere this holds for the best of them.
            let order = |(rank, s): &(u8, usize)| if unsettled { (*rank, extra.contains(*s)) } else { (0, false) };
            let intact = bases.iter().filter(|(_, s)| hash(*s, i).intact);
            let intact = intact.min_by_key(|base| (order(base), std::cmp::Reverse(held_by(base.1))));
            // Only what a restart, or a write that failed everywhere, left behind may be taken for right although it
            // matches no sum. Elsewhere the block is bad (R10), however dirty its region.
            let may_be_left = |rank: u8, s: usize| {
                unsettled && (rank > 0 || has_bit(&broken, i)) && run.was_dirty && hash(s, i).readable
            };
            let left = bases.iter().filter(|(rank, s)| may_be_left(*rank, *s));
            // What most have is taken: a disk that has silently dropped a write is alone with what it has.
            let left = left.min_by_key(|(rank, s)| (std::cmp::Reverse(held_by(*s)), *rank));
            let base = match (intact, left) {
                // Sums are behind where processes were killed: an older block may match where newer ones do not.
                (Some((1.., base)), Some((_, most)))
                    if held_by(*most) > held_by(*base) && bases.iter().all(|(_, s)| kept(*s)) =>
                {
                    *most
                }
                (Some((_, base)), _) => *base,
                (None, Some((_, most))) => *most,
                (None, None) => {
                    stays_bad = true;
                    // A joining replica may have the last good copy. It keeps it, and gives it to the others when it is a
                    // member: a copy that fails costs its target the attach, and here that may be the only member.
                    let missed = |s: usize| self.slots[s].join().is_some_and(|j| j.behind.missed.contains(region));
                    let members = || bases.iter().map(|(_, s)| hash(*s, i));
                    // Where something is left to settle members' sums are behind.
                    let has_last = |s: usize| !unsettled && hash(s, i).intact && is_last(hash(s, i), members());
                    for slot in hashed.iter().copied().filter(|s| self.slots[*s].join().is_some()) {
                        if !missed(slot) || has_last(slot) {
                            has_last_copy |= hash(slot, i).intact;
                        } else {
                            set_bit(distrusts.entry(slot).or_default(), i);
                        }
                    }
                    continue;
                }
            };
            let found = comparison.differ.len() + comparison.bad.len() > found_before;
            comparison.repaired += u64::from(found && !run.compare_only);
            if !hash(base, i).intact {
                set_bit(restamps.entry(base).or_default(), i);
            }
            for slot in hashed.iter().copied().filter(|s| *s != base) {
                // One that has the same bytes under a wrong sum is copied as well: restamped it would be certified as it
                // is then, which a disk may have changed since it was hashed.
                if differs(slot, base) || !hash(slot, i).intact {
                    set_bit(copies.entry((base, slot)).or_default(), i);
                }
            }
        }
        if !run.compare_only {
            for (slot, blocks) in &restamps {
                let (replica, blocks) = (self.slots[*slot].def.replica, bits(blocks).count() as u32);
                out.push(Output::Log(Event::Restamped { region, blocks, replica }));
            }
        }
        let run = self.equalising.get_mut(&region).expect("above");
        run.comparison = comparison;
        run.had_bad = if stays_bad { Mask::EMPTY } else { had_bad };
        run.has_last_copy = has_last_copy;
        run.restamps = restamps.into_iter().collect();
        run.copies = copies.into_iter().map(|((source, target), blocks)| (source, target, blocks)).collect();
        // A joining replica's block can't be made equal to one that no member can vouch for, and must not be served as
        // if it were. Its join waits a little, and then takes it over as what it is: bad.
        let tries = self.background.hopeless.get(&region).copied().unwrap_or_default();
        run.hopeless = !distrusts.is_empty() && tries < MAX_HOPELESS_TRIES;
        if !run.hopeless && !run.compare_only {
            for (slot, blocks) in &distrusts {
                let (replica, blocks) = (self.slots[*slot].def.replica, bits(blocks).count() as u32);
                out.push(Output::Log(Event::Distrusted { region, blocks, replica }));
            }
            run.distrusted = !distrusts.is_empty();
            run.distrusts = distrusts.into_iter().collect();
        }
    }

    /// Who may be the base of a region's blocks, best first (R7): members that have not restarted; of those that
    /// have, members dirty there before members clean there. Where that is to be settled, a replica that lost its
    /// cache is none beside one that holds all that it took, however well its older blocks match their sums: members
    /// that are left out for that come apart.
    fn base_ranks(&self, region: RegionIndex, hashed: &[usize]) -> (Ranks, Ranks) {
        let extra = self.settling.extra_bases_of(region);
        let mut ranks: Ranks = (hashed.iter().copied())
            .filter(|s| self.slots[*s].is_member() || extra.contains(*s))
            .map(|s| {
                let attach = self.slots[s].attach.as_ref().expect("hashed replicas are attached");
                let dirty = attach.listed.as_ref().is_none_or(|l| l.dirty.contains(region));
                let restarted = attach.restarted && !self.settling.refused.contains(region);
                let rank = match (attach.suspect.contains(region), restarted) {
                    (false, false) => 0,
                    _ if dirty => 1,
                    _ => 2,
                };
                (rank, s)
            })
            .collect();
        let holds_all =
            |(rank, s): &(u8, usize)| *rank == 0 || self.slots[*s].attach.as_ref().expect("live").info().kept;
        // Of equals a member: who was waited for may be an older image than anybody can tell (R6).
        ranks.sort_unstable_by_key(|(rank, s)| (*rank, extra.contains(*s), *s));
        if !(self.settling.unsettled.contains(region) && ranks.iter().any(holds_all)) {
            return (ranks, Vec::new());
        }
        let (bases, mut lossy): (Ranks, Ranks) = ranks.into_iter().partition(holds_all);
        // Of what only who was waited for has lost, initiators have not heard.
        lossy.retain(|(_, s)| self.slots[*s].is_member());
        (bases, lossy)
    }

    fn end_equalise(&mut self, now: u64, region: RegionIndex, out: &mut Vec<Output>) {
        let run = self.equalising.remove(&region).expect("runs");
        if run.yields {
            self.background_next = self.background.next_after(run.locked_at, now);
        }
        if !run.compare_only && !mutant::is(Mutant::EqualisedStaysDirty) {
            self.dirty.written(region, now, self.flush_next);
        }
        if run.failed {
            self.background.retry_at.insert(region, now + RETRY_MS);
            self.background.compares.extend(run.comparing.iter().map(|id| (region, *id, !run.compare_only)));
        } else {
            if !run.compare_only {
                self.background.repairs.remove(&region);
            }
            // Somebody who was waited for may have come, or come back, since it began.
            let bases = self.live_members() | self.settling.extra_bases_of(region);
            if !run.compare_only && bases.within(run.participants) {
                // The members are as equal as they can be; a replica that joins is not, if a block is hopeless.
                self.settling.equalised(region);
                self.mended(region, run.had_bad & run.participants);
                if run.hopeless {
                    *self.background.hopeless.entry(region).or_default() += 1;
                    self.background.retry_at.insert(region, now + RETRY_MS);
                } else {
                    self.joined_region(region, run.participants);
                    if run.has_last_copy {
                        self.background.last_copies.insert(region);
                    }
                    if self.background.hopeless.remove(&region).is_some() && run.distrusted {
                        self.background.repairs.insert(region);
                        self.background.retry_at.insert(region, now + HOPELESS_AGAIN_MS);
                    }
                }
            }
            for id in run.comparing {
                self.compared(now, id, run.comparison.clone(), out);
            }
        }
        self.locks.release(LockOwner::Region(region.0), &mut self.granted);
    }
}

/// Whether an intact block is what members held last, though none of them can vouch for theirs: one that can't read it knows
/// its sum, and one that has lost the sum has the same bytes. That a member has other bytes than its sum says proves
/// nothing: its disk may have dropped a newer sum.
fn is_last<'a>(block: &BlockHash, mut members: impl Iterator<Item = &'a BlockHash> + Clone) -> bool {
    let same = |member: &BlockHash| match member.sum {
        KnownSum::Is(_) => !member.readable,
        KnownSum::Lost => member.readable && member.hash == block.hash,
        KnownSum::Unsaid => false,
    };
    let agrees = |member: &BlockHash| !matches!(member.sum, KnownSum::Is(_)) || member.sum == block.sum;
    members.clone().any(same) && members.all(agrees)
}

fn sums_match(data: &Bytes, sums: &[u32]) -> bool {
    data.chunks_exact(BLOCK_SIZE as usize).zip(sums).all(|(b, s)| block_sum(b) == *s)
}

/// The runs of set bits, as (first, length).
fn runs(blocks: &Blocks) -> impl Iterator<Item = (usize, u32)> {
    let mut found: Vec<(usize, u32)> = Vec::new();
    for i in bits(blocks) {
        match found.last_mut() {
            Some((first, n)) if *first + *n as usize == i => *n += 1,
            _ => found.push((i, 1)),
        }
    }
    found.into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resync_under_load_slows_down_where_regions_keep_taking_long() {
        let mut background = Background { busy_mirrors: 5, ..Background::default() };
        // From the beginning of the last of so many regions to that of the next one.
        let mut every = |regions: usize, took: u64| (0..regions).fold(0, |_, _| background.next_after(0, took));
        assert_eq!(every(10, 6), 50);
        assert_eq!(every(1, 22), 50, "one alone");
        assert_eq!(every(10, 18), 125);
        assert_eq!(every(10, 100), 200, "it always advances");
        assert_eq!(every(1, 300), 320, "and always rests");
        assert_eq!(every(1, 1), 200, "one alone");
        assert_eq!(every(20, 6), 50);
    }
}
