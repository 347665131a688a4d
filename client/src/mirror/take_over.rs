//! What a session begins with, and begins again with after every member was lost (R8): attach to everyone, decide
//! who is kept, and let no dirty region be seen before it is the same everywhere and on every disk.

use std::collections::BTreeMap;

use proto::id::{Epoch, FlushNo, RegionIndex};
use proto::limits::REGION_BLOCKS;
use proto::mutant::{self, Mutant};

use super::coordinator::{Attach, Mirror, Phase, REATTACH_MS, Role, Slot};
use super::equalise::{Blocks, set_bit};
use super::mask::Mask;
use super::region_set::RegionSet;
use super::types::*;

/// How long a replica that is silent, rather than refusing, is waited for.
const SILENT_MS: u64 = 2_000;
/// How long those that are missing are waited for when all that were reached have restarted.
const RESTARTED_MS: u64 = 5_000;

/// How long a member is hoped for when an operator has given up on all of them, before another replica becomes the
/// set; and a replica that regions wait for and that answers nothing, before they go on without it.
const FORCED_MS: u64 = 10_000;

/// Regions of which it is known which blocks failed writes have left undefined.
const MAX_BROKEN: usize = 1 << 16;

/// The regions that a take-over found dirty, on their way to being served.
#[derive(Debug, Default)]
pub(super) struct Settling {
    /// To be equalised.
    pub unsettled: RegionSet,
    /// Equalised since the last group began its flush.
    equalised: RegionSet,
    /// A group of equalised regions and the flush after which they are served.
    flushing: Option<(RegionSet, FlushNo)>,
    /// As these two, of regions where bad blocks were replaced, and which are served all along.
    mended: RegionSet,
    telling: Option<(RegionSet, FlushNo)>,
    /// Suspect on every reachable member, while others, [`Self::left_behind`], may know better.
    pub blocked: RegionSet,
    pub left_behind: Mask,
    /// Those who were waited for when a member restarted: they have missed writes to regions that are suspect by now.
    behind: Mask,
    /// Members that were not reached, and the newest session that had counted on those who were (R6).
    late: (Mask, Epoch),
    /// Regions that were blocked, for which these replicas are bases as well although no members.
    pub released: RegionSet,
    pub extra_bases: Mask,
    /// Blocks that a write which failed everywhere may have left different, and wrong against their sums.
    broken: BTreeMap<RegionIndex, Blocks>,
    /// Regions that were served until such a write: what a restart had left there has been settled.
    pub refused: RegionSet,
    /// Regions that a request waits for, and in which order they were asked for.
    pub demanded: BTreeMap<RegionIndex, u64>,
    demands: u64,
    /// The members' lists were dropped, as nothing is left to settle.
    ended: bool,
    /// A replica that may be a later session's base was left out at the opening: nothing is read yet (R3).
    pub incomplete: bool,
}

impl Settling {
    /// Whether nothing is left to equalise or flush, and nothing waits for others.
    pub fn is_settled(&self) -> bool {
        self.unsettled.is_empty() && self.equalised.is_empty() && self.flushing.is_none() && self.blocked.is_empty()
    }

    /// Whether those who are waited for have missed no write to what is suspect: a later session, too, may then take
    /// suspect regions from them (R8). It has no other way to know, as the members may not restart in between.
    pub fn is_accounted(&self) -> bool {
        self.behind.is_empty() || self.is_settled()
    }

    /// Whether a member that comes late is an old image: it has restarted, its cache is lost, and the session that counted
    /// on the others has not counted on it.
    pub fn is_old_image(&self, slot: usize, attach: &Attach) -> bool {
        let (late, kept_epoch) = self.late;
        late.contains(slot) && attach.restarted && !attach.info().kept && attach.info().kept_epoch < kept_epoch
    }

    /// Regions that are not served yet.
    pub fn left(&self) -> usize {
        self.unsettled.len()
            + self.equalised.len()
            + self.blocked.len()
            + self.flushing.as_ref().map_or(0, |(group, _)| group.len())
    }

    /// Whether a region may be served; if not, it is brought forward.
    pub fn demand(&mut self, region: RegionIndex) -> bool {
        if self.unsettled.contains(region) {
            self.demands += 1;
            self.demanded.entry(region).or_insert(self.demands);
            return false;
        }
        !(self.blocked.contains(region)
            || self.equalised.contains(region)
            || self.flushing.as_ref().is_some_and(|(group, _)| group.contains(region)))
    }

    /// A write of `count` blocks from `first` failed on every member: what they hold there is undefined, and may not be
    /// seen before it is the same everywhere. Past [`MAX_BROKEN`] regions such blocks are bad, if they match no sum.
    pub fn broken(&mut self, region: RegionIndex, first: u64, count: u64) {
        if self.broken.len() < MAX_BROKEN || self.broken.contains_key(&region) {
            let (start, blocks) = (u64::from(region.0) * REGION_BLOCKS, self.broken.entry(region).or_default());
            for block in first.max(start)..(first + count).min(start + REGION_BLOCKS) {
                set_bit(blocks, (block - start) as usize);
            }
        }
        if !self.blocked.contains(region) {
            if self.unsettled.insert(region) {
                self.refused.insert(region);
            }
            self.ended = false;
        }
    }

    /// Who may be a base of the region although no member. Only until it is settled: what is written afterwards is on the
    /// members, and on nobody who left.
    pub fn extra_bases_of(&self, region: RegionIndex) -> Mask {
        let is = self.released.contains(region) && self.unsettled.contains(region);
        if is { self.extra_bases } else { Mask::EMPTY }
    }

    /// Where writes have failed everywhere.
    pub fn broken_blocks(&self, region: RegionIndex) -> Blocks {
        self.broken.get(&region).copied().unwrap_or_default()
    }

    /// Whether a replica has yet to be told that bad blocks of its were replaced there.
    pub fn has_to_tell(&self, region: RegionIndex) -> bool {
        self.mended.contains(region) || self.telling.as_ref().is_some_and(|(group, _)| group.contains(region))
    }

    /// The region was equalised over all members.
    pub fn equalised(&mut self, region: RegionIndex) {
        if self.unsettled.remove(region) {
            self.demanded.remove(&region);
            self.broken.remove(&region);
            // A refused write may unsettle it again, when others than the members lack what was written since.
            self.released.remove(region);
            self.refused.remove(region);
            self.equalised.insert(region);
        }
    }
}

impl Mirror {
    /// Every member is gone: whatever is known of them is void, and the session begins anew with them.
    pub(super) fn reopen(&mut self, now: u64, out: &mut Vec<Output>) {
        if self.phase == Phase::Closing && self.replay.is_empty() {
            return self.closed(false, out);
        }
        self.close_wanted |= self.phase == Phase::Closing;
        // What made it begin anew may be there still: where every disk is full, all refuse what would make them equal.
        let attach_at = self.reopened_at.map_or(now, |last| (last + REATTACH_MS).clamp(now, now + REATTACH_MS));
        self.reopened_at = Some(attach_at);
        for slot in 0..self.slots.len() {
            if let Some(attach) = self.slots[slot].attach.take() {
                out.push(Output::GiveUp { slot, attach: attach.id });
            }
            let s = &mut self.slots[slot];
            (s.unreachable, s.lacks) = (false, None);
            if s.refusals == 0 || s.fault == FaultReason::LinkLost {
                s.retry_at = attach_at;
            }
        }
        self.sent.clear();
        self.lost.clear();
        self.drop_decided_change();
        self.equalising.clear();
        self.background.compares.clear();
        self.cleaning = None;
        self.flush_pending = Mask::EMPTY;
        self.flush_wanted = false;
        self.unflushed_bytes = 0;
        self.unflushed_since = None;
        let broken = std::mem::take(&mut self.settling.broken);
        self.settling = Settling { broken, ..Settling::default() };
        (self.forced, self.hoped_since, self.found_since) = (false, None, None);
        self.reset_ops();
        self.end_aborted(out);
        self.phase = Phase::Opening { since: now };
    }

    pub(super) fn advance_opening(&mut self, now: u64, out: &mut Vec<Output>) {
        let Phase::Opening { since } = self.phase else { return };
        if self.is_in_doubt() {
            return;
        }
        let regions = self.regions();
        let ready = |slot: usize| {
            let s = &self.slots[slot];
            s.is_answered() && s.attach.as_ref().is_some_and(|a| a.listing_done(regions))
        };
        let awaiting = (self.members | self.awaited).iter().filter(|s| !ready(*s)).collect::<Mask>();
        let found = !(self.members - awaiting).is_empty();
        self.found_since = found.then(|| self.found_since.unwrap_or(now));
        if !awaiting.is_empty() {
            if now < since + SILENT_MS && awaiting.iter().any(|s| !self.slots[s].unreachable) {
                return;
            }
            // An attach or a listing that is under way ends by an answer or by a time-out of its own. Whoever has not
            // answered an attach in time is asked again and again, and not waited for once more.
            let may_answer = |s: &Slot| {
                let hangs = s.unreachable && s.fault == FaultReason::TimedOut;
                s.attach.as_ref().is_some_and(|attach| !(hangs && matches!(attach.role, Role::Attaching)))
            };
            if awaiting.iter().any(|s| may_answer(&self.slots[s])) {
                return;
            }
        }
        // Whoever the old owner could read is fenced by our attach; for the others its lease must end (R3).
        let unfenced = !(self.members & awaiting).is_empty();
        if unfenced && now < self.cfg.old_lease_until && !mutant::is(Mutant::TakeOverInLease) {
            return;
        }
        self.decide(now, awaiting, out);
    }

    /// R8: who is kept, and what must wait. `missing` were not reached.
    fn decide(&mut self, now: u64, missing: Mask, out: &mut Vec<Output>) {
        let reached = self.members - missing;
        self.find_old_images(reached);
        let is = |slot: usize| self.slots[slot].attach.as_ref().expect("reached");
        let eligible: Mask = reached.iter().filter(|s| !is(*s).as_new).collect();
        let intact: Mask = eligible.iter().filter(|s| is(*s).info().suspect == 0).collect();
        // Those that were killed at most have everything too, but not all of its sums.
        let killed: Mask = eligible.iter().filter(|s| is(*s).info().kept).collect();
        let whole = intact | killed;
        let complete = self.replay.is_complete() || !self.cfg.write_cache;
        let (mut blocked, mut left_behind) = (RegionSet::new(), Mask::EMPTY);
        let keep = if !intact.is_empty() {
            whole
        } else if eligible.is_empty() {
            match self.best_of_all() {
                Some(best) if self.forced && self.hoped_in_vain(now) => self.adopt(best, out),
                Some(_) => {}
                // Whoever comes back first is not to be the set before the others had time to follow.
                None => self.hoped_since = None,
            }
            return;
        } else {
            // Not one that has run on alone: others may have the good copy of what is bad there.
            let best = if killed.is_empty() { eligible } else { killed };
            // Those who leave have nothing to say: what they have lost is here, and whoever is waited for may lack it.
            let mut suspect = RegionSet::new();
            for slot in best.iter() {
                suspect.union_with(&is(slot).listed.as_ref().expect("ready").suspect);
            }
            // A replica that left while regions waited for it does not know those that were written without it, and
            // if a member restarted after that, they are suspect as well: nobody can tell which are which.
            let waits = missing | self.awaited;
            // An operator gives up on those who are not there, and on nobody else.
            let gives_up = self.forced && !waits.iter().any(|slot| self.slots[slot].link);
            if !(waits.is_empty() || gives_up || mutant::is(Mutant::GoOnWithRestarted)) {
                // The more are there, the fewer blocks are taken for right without a sum that says so. Machines that lost
                // power together do not boot at the same moment.
                if self.found_since.is_some_and(|since| now < since + RESTARTED_MS) && !self.forced {
                    return;
                }
                if !complete {
                    left_behind = waits;
                    blocked = suspect;
                }
            }
            best
        };
        let one = keep.iter().next().filter(|_| keep.len() > 1 && mutant::is(Mutant::OneLeftOut));
        let keep = one.map_or(keep, |slot| keep - Mask::one(slot));
        self.forced &= !blocked.is_empty();
        self.hoped_since = None;
        self.clean = keep.iter().map(|s| is(s).info().set.clean).max().expect("somebody is kept").max(self.clean);
        let (dirty, allocated) = self.union_of_lists(keep);
        let (mut unsettled, mut equalised) = (RegionSet::new(), RegionSet::new());
        for region in dirty.iter().filter(|region| !blocked.contains(*region)) {
            // What nobody has allocated reads as zeroes everywhere, but that may be on no disk yet.
            if allocated.contains(region) {
                unsettled.insert(region)
            } else {
                equalised.insert(region)
            };
        }
        for region in dirty.iter() {
            self.dirty.found(region, now, self.flush_next);
        }
        out.push(Output::Log(Event::TookOver {
            kept: self.ids_of(keep),
            dirty: dirty.len(),
            blocked: blocked.len(),
            awaited: self.ids_of(left_behind),
        }));
        // Without a restart since, no region has become suspect that those who are waited for have missed writes to. Nor
        // where the session that left them behind ended before it told its members: nothing was acknowledged by then.
        let known = |slot: usize| {
            let info = is(slot).info();
            // A map page may have been found bad since the attach was answered.
            let seen = is(slot).listed.as_ref().expect("ready").suspect.len() <= info.suspect as usize;
            let had = |slot: usize| info.set.members.contains(&self.slots[slot].def.replica);
            let untold = info.set.version.next() == self.version
                && self.awaited.iter().all(had)
                && info.held.epoch == info.stored_epoch;
            info.accounted && seen || untold || mutant::is(Mutant::ReleaseToOlder) && !is(slot).restarted
        };
        let behind = if keep.iter().all(known) { Mask::EMPTY } else { self.awaited };
        let kept_epoch = keep.iter().map(|s| is(s).info().kept_epoch).max().expect("somebody is kept");
        // Who runs since a session counted on him has lost nothing since, and that one has told what was lost before.
        let was_told = keep.iter().any(|slot| !is(slot).restarted);
        let mut broken = std::mem::take(&mut self.settling.broken);
        broken.retain(|region, _| unsettled.contains(*region) || blocked.contains(*region));
        let late = (missing & self.members, kept_epoch);
        let incomplete = !(self.members | self.awaited).within(keep) && !mutant::is(Mutant::ReadBeforeRemoval);
        self.settling = Settling {
            unsettled,
            equalised,
            blocked,
            left_behind,
            behind,
            late,
            broken,
            incomplete,
            ..Settling::default()
        };
        for slot in 0..self.slots.len() {
            if !self.slots[slot].is_answered() {
                continue;
            }
            if keep.contains(slot) {
                let s = &mut self.slots[slot];
                let attach = s.attach.as_mut().expect("answered");
                attach.role = Role::Member;
                // Kept until the regions are settled: it tells who was dirty where.
                attach.suspect = attach.listed.as_ref().expect("ready").suspect.clone();
                s.since = now;
            } else {
                if self.members.contains(slot) {
                    self.slots[slot].fault = FaultReason::Restarted;
                }
                self.start_join(now, slot, out);
            }
        }
        // A replica that is the only one writes everything through (R9).
        if whole.is_empty() && !complete && !was_told && self.slots.len() > 1 {
            self.fail_flushes(out);
            self.fail_withheld(out);
            if !mutant::is(Mutant::SilentLoss) {
                out.push(Output::PowerOn { own: false });
            }
        }
        // Also where processes were killed only: what is kept has sums, and they have not.
        if intact.is_empty() && !self.replay.is_empty() && !mutant::is(Mutant::ReplayNothing) {
            self.begin_replay(out);
        } else {
            self.begin_serving(now, out);
        }
        if !self.replay.is_empty() {
            self.unflushed_since = Some(now);
        }
    }

    /// Every member holds what it must: requests may come.
    pub(super) fn begin_serving(&mut self, now: u64, out: &mut Vec<Output>) {
        let is_current = |slot: usize| {
            let info = self.slots[slot].attach.as_ref().expect("live").info();
            let set = &info.set;
            info.told && info.kept_epoch == self.cfg.epoch && set.version == self.version && set.clean == self.clean
        };
        // They may be behind: a removal was committed and its owner died, or they restarted. Not earlier: a later session takes
        // it that whoever was told has all that was acknowledged.
        if self.live_members() == self.members && !self.members.iter().all(is_current) {
            self.store_set_on_members(now, out);
        }
        self.phase = Phase::Serving;
        self.recheck = true;
        if std::mem::take(&mut self.close_wanted) {
            self.begin_close(out);
        }
    }

    /// A member that has restarted, and is behind the others by more than one clean or was not kept by the session
    /// that kept them, comes from an old image (R6). One that has not restarted has missed nothing: the owner may
    /// have died before it told everybody.
    fn find_old_images(&mut self, reached: Mask) {
        let infos = || reached.iter().filter_map(|s| self.slots[s].attach.as_ref()).filter(|a| !a.as_new);
        let clean = infos().map(|a| a.info().set.clean).max().unwrap_or_default();
        let epoch = infos().map(|a| a.info().kept_epoch).max().unwrap_or_default();
        for slot in reached.iter() {
            let attach = self.slots[slot].attach.as_mut().expect("reached");
            let info = attach.info();
            // One whose cache is whole is of this boot: the last owner had no time to tell it.
            let behind = info.set.clean.0 + 1 < clean.0 || !info.kept && info.kept_epoch < epoch;
            attach.as_new |= attach.restarted && behind && !mutant::is(Mutant::TrustOldImage);
        }
    }

    /// Whether, since an operator's word, those who may come back have had their time.
    fn hoped_in_vain(&mut self, now: u64) -> bool {
        now >= *self.hoped_since.get_or_insert(now) + FORCED_MS
    }

    /// Of the replicas that are there the one that was in the set last.
    fn best_of_all(&self) -> Option<usize> {
        let info = |slot: usize| self.slots[slot].attach.as_ref().expect("answered").info();
        // One that was made anew holds nothing that could be recovered.
        let there = (0..self.slots.len()).filter(|s| self.slots[*s].is_answered() && !info(*s).rebuilt);
        there.max_by_key(|s| (info(*s).set.version, info(*s).set.clean, std::cmp::Reverse(info(*s).suspect)))
    }

    /// `recover-volume --force` with no member to be had: this replica becomes the set.
    fn adopt(&mut self, slot: usize, out: &mut Vec<Output>) {
        self.slots[slot].attach.as_mut().expect("answered").as_new = false;
        self.hoped_since = None;
        // It lacks what was written since it left, flushed or not: initiators must hear of that. The last writes alone
        // would make of what it holds something that never was.
        self.replay.forget_all();
        self.fail_flushes(out);
        self.fail_withheld(out);
        out.push(Output::PowerOn { own: true });
        self.propose(Mask::one(slot), Mask::EMPTY, out);
    }

    /// Brings the settling of the regions on.
    pub(super) fn advance_settling(&mut self, now: u64, out: &mut Vec<Output>) {
        if !matches!(self.phase, Phase::Serving | Phase::Closing) {
            return;
        }
        if !self.settling.blocked.is_empty() {
            self.try_release(now, out);
        }
        // A member that is not there may lack what the others were made equal with, or have what an older owner wrote to it
        // alone: until its removal is committed it could be the base of a later session, and a read from here would be
        // taken back (R3). Nor may anything be read before the members know who was left behind: he could be a base again.
        let members_know = self.awaited.is_empty() || !self.holds_acknowledgements();
        self.settling.incomplete &= !(self.everyone_counts() && members_know);
        if let Some((_, no)) = &self.settling.flushing
            && (self.everyone_counts() || mutant::is(Mutant::ServedWithoutOne))
            && members_know
            && self.flushed(*no, self.required())
            && let Some((group, _)) = self.settling.flushing.take()
        {
            for slot in self.live_members().iter() {
                self.settle_suspects(now, slot, Some(&group), out);
            }
        }
        if self.settling.flushing.is_none() && !self.settling.equalised.is_empty() {
            let group = std::mem::take(&mut self.settling.equalised);
            let no = self.want_flush();
            self.settling.flushing = Some((group, no));
        }
        if let Some((_, no)) = &self.settling.telling
            && self.flushed(*no, self.required())
            && let Some((group, _)) = self.settling.telling.take()
        {
            for slot in (self.live_members() | self.counting()).iter() {
                self.settle_suspects(now, slot, Some(&group), out);
            }
        }
        if self.settling.telling.is_none() && !self.settling.mended.is_empty() {
            let group = std::mem::take(&mut self.settling.mended);
            self.settling.telling = Some((group, self.want_flush()));
        }
        if self.settling.is_settled() && !self.settling.ended {
            self.settling.ended = true;
            self.replay.all_settled();
            self.settling.extra_bases = Mask::EMPTY;
            for slot in self.live_members().iter() {
                // Those that nobody has allocated had nothing to equalise.
                self.settle_suspects(now, slot, None, out);
                self.slots[slot].refusals = 0;
                let attach = self.slots[slot].attach.as_mut().expect("live");
                (attach.listed, attach.restarted) = (None, false);
            }
            self.recheck = true;
        }
    }

    /// Bad blocks of a region were replaced on these. A bad page of a replica's map makes regions suspect whenever it is
    /// found: once what was replaced is flushed the replica is told as if the region had been listed, or it would keep it
    /// dirty for as long as the session lasts. Not where others are waited for: they may know better, and a later session
    /// must wait for them, too (R8).
    pub(super) fn mended(&mut self, region: RegionIndex, had_bad: Mask) {
        if self.settling.blocked.contains(region) {
            return;
        }
        for slot in had_bad.iter() {
            if let Some(attach) = &mut self.slots[slot].attach {
                attach.suspect.insert(region);
                attach.found_bad.remove(region);
            }
        }
        let served = !self.settling.equalised.contains(region);
        if served && !(had_bad & (self.members | self.counting())).is_empty() {
            self.settling.mended.insert(region);
        }
    }

    /// Blocked regions go on when those that they wait for have come, or an operator gave them up.
    fn try_release(&mut self, now: u64, out: &mut Vec<Output>) {
        let regions = self.regions();
        let others = self.settling.left_behind;
        let coming: Mask = others.iter().filter(|slot| self.slots[*slot].link).collect();
        let mut here = Mask::EMPTY;
        for slot in others.iter().filter(|slot| self.slots[*slot].join().is_some()).collect::<Vec<_>>() {
            let attach = self.slots[slot].attach.as_ref().expect("it joins");
            if attach.listing_done(regions) {
                here.insert(slot);
            } else if attach.listed.is_none() {
                self.request_list(now, slot, out);
            }
        }
        let behind = self.settling.behind;
        let all_here = here == others && (others & behind).is_empty();
        // An operator gives up on those who are not there, and on nobody else.
        if !(all_here || self.forced && (here == coming || self.hoped_in_vain(now))) {
            return;
        }
        self.forced = false;
        let blocked = std::mem::take(&mut self.settling.blocked);
        for slot in (here - behind).iter() {
            let attach = self.slots[slot].attach.as_mut().expect("it is here");
            if !attach.as_new {
                attach.suspect = attach.listed.as_ref().expect("listed").suspect.clone();
                self.settling.extra_bases.insert(slot);
            }
        }
        self.settling.unsettled.union_with(&blocked);
        self.settling.released.union_with(&blocked);
        self.settling.left_behind = Mask::EMPTY;
        self.recheck = true;
    }

    /// A replica that regions had waited for is gone again before they were settled: they wait again.
    pub(super) fn extra_base_lost(&mut self, slot: usize) {
        if !self.settling.extra_bases.contains(slot) || mutant::is(Mutant::LostBaseForgotten) {
            return;
        }
        self.settling.extra_bases.remove(slot);
        self.settling.left_behind.insert(slot);
        let unsettled: Vec<_> =
            (self.settling.released.iter()).filter(|r| self.settling.unsettled.contains(*r)).collect();
        for region in unsettled {
            self.settling.unsettled.remove(region);
            self.settling.demanded.remove(&region);
            self.settling.blocked.insert(region);
        }
    }

    /// Replicas outside of the set that regions wait for, or are being settled from.
    pub(super) fn owed(&self) -> Mask {
        self.settling.left_behind | self.settling.extra_bases
    }
}
