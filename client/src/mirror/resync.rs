//! How a replica comes back into the in-sync set (R7).
//!
//! ```text
//! attached ─► Marking ─► Barrier ─► Listing ─► Equalising ─► Syncing ─► Draining ─► Flushing ─► Proposing ─► member
//!             (as new)                                                  └──── counts for acknowledgements ───┘
//! ```
//!
//! From its attach on it is sent every new write; one that it misses ends its attach, and with it the join. Of a replica
//! that is lost it is known what it lacks, as long as its process runs: when it is back that is all it has to be given.

use proto::frame::{AttachInfo, Request};
use proto::id::{AttachId, FlushNo, RegionIndex};
use proto::mutant::{self, Mutant};

use super::coordinator::{Attach, Mirror, Phase, Role, What};
use super::foreground::Op;
use super::mask::Mask;
use super::region_set::RegionSet;
use super::types::*;

/// A replica on its way into the set.
#[derive(Debug)]
pub(super) struct Join {
    pub stage: JoinStage,
    /// What is still to be equalised.
    pub behind: Behind,
    pub total: usize,
    pub copied_bytes: u64,
    pub started: u64,
}

/// See the module.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum JoinStage {
    /// Every region is being made dirty: it is new, or an old image.
    Marking,
    /// Writes that it was not sent are still out.
    Barrier,
    /// Everybody lists their dirty regions.
    Listing,
    /// [`Join::behind`] is being worked off.
    Equalising,
    /// Its disk takes what it was given, while initiators' flushes do not have to wait for that.
    Syncing(FlushNo),
    /// It counts; writes up to this number that it was sent before are still out.
    Draining(u64),
    /// Its flush, begun after that.
    Flushing(FlushNo),
    /// Raft is, or is about to be, asked.
    Proposing,
}

/// The regions in which a replica may differ from the members.
#[derive(Clone, Debug, Default)]
pub(super) struct Behind {
    pub todo: RegionSet,
    /// Of these, where it has missed something: what it holds there is older. Elsewhere members were compared without it,
    /// and a block that none of them has any more may be good there.
    pub missed: RegionSet,
}

impl Behind {
    pub fn add(&mut self, region: RegionIndex, missed: bool) {
        self.todo.insert(region);
        if missed {
            self.missed.insert(region);
        }
    }

    fn done(&mut self, region: RegionIndex) -> bool {
        self.missed.remove(region);
        self.todo.remove(region)
    }
}

/// What is known of a replica that was lost.
#[derive(Debug)]
pub(super) struct Lacks {
    /// The attach under which it took what it does not lack, and the last request that it answered there.
    held: AttachId,
    answered: u64,
    behind: Behind,
    /// Its suspect regions then: any other one has gone bad since.
    suspect: RegionSet,
    /// Its process was killed since: it is compared wherever it may differ.
    killed: bool,
}

impl Lacks {
    /// What is known still of a replica that is back, and says this of itself.
    pub fn of_returned(self, info: &AttachInfo) -> Option<Self> {
        // Nobody else has had it since, and its process has lost nothing of what it took: nor has a virtual machine been
        // put back to what it was, memory and all.
        if info.held == self.held && info.asked >= self.answered || mutant::is(Mutant::LossUnseen) {
            return Some(self);
        }
        // The next process has what the last one took, but not all of its sums.
        (info.held == AttachId::default() && info.kept).then_some(Self { killed: true, ..self })
    }
}

impl JoinStage {
    /// Whether it is known what the replica has to be given.
    fn has_listed(&self) -> bool {
        !matches!(self, Self::Marking | Self::Barrier | Self::Listing)
    }
}

impl Mirror {
    /// A region is about to be changed on these replicas: it is dirty, and others are behind there. `new`: they will lack
    /// something, and not only what members may have lost.
    pub(super) fn changing(&mut self, region: RegionIndex, on: Mask, new: bool) {
        self.dirty.writing(region);
        for (_, s) in self.slots.iter_mut().enumerate().filter(|(slot, _)| !on.contains(*slot)) {
            if let Some(lacks) = s.lacks.as_mut().filter(|_| !mutant::is(Mutant::AbsenceForgotten)) {
                lacks.behind.add(region, new);
            }
            // What is equalised before a join has come to that; lists that are under way may not name it.
            if let Some(join) = s.join_mut() {
                join.behind.add(region, new);
            }
        }
    }

    /// A replica's attach is given up. What it had been given under it need not be compared again.
    pub(super) fn note_lacks(&mut self, slot: usize, attach: &Attach) {
        let (held, answered) = (attach.id, attach.answered);
        let new = |behind| Lacks { held, answered, behind, suspect: attach.suspect.clone(), killed: false };
        let mut known = match &attach.role {
            // It says next time whether it has taken this one.
            Role::Attaching => return,
            // What a take-over has yet to settle will be changed without it.
            Role::Member if self.phase == Phase::Serving => Some(new(Behind::default())),
            Role::Joining(join) if join.stage.has_listed() => Some(new(join.behind.clone())),
            Role::Joining(_) => self.slots[slot].lacks.take().map(|lacks| Lacks { held, answered, ..lacks }),
            Role::Standby | Role::Member => None,
        };
        if let Some(Lacks { behind, .. }) = &mut known {
            // What is out may have reached it, or not.
            let writes = self.ops.values().filter(|op| op.is_writing());
            writes.flat_map(Op::regions).for_each(|region| behind.add(RegionIndex(region), true));
            for region in self.equalising_on(slot) {
                behind.add(region, self.settling.unsettled.contains(region));
            }
        }
        self.slots[slot].lacks = known;
    }

    /// Begins the join of a replica that has just been attached, or was left out by the opening's decision.
    pub(super) fn start_join(&mut self, now: u64, slot: usize, out: &mut Vec<Output>) {
        self.forget_old_paths(now, slot);
        let attach = self.slots[slot].attach.as_mut().expect("attached");
        // More than one clean behind: an image from before cleans that it took part in (R6).
        let clean = attach.info().set.clean;
        let is_behind = clean.0 + 1 < self.clean.0;
        let is_old = is_behind || self.settling.is_old_image(slot, attach);
        attach.as_new |= is_old && !mutant::is(Mutant::TrustOldImage);
        let as_new = attach.as_new;
        attach.listed = None;
        attach.role = Role::Joining(Join {
            stage: if as_new { JoinStage::Marking } else { JoinStage::Barrier },
            behind: Behind::default(),
            total: 0,
            copied_bytes: 0,
            started: now,
        });
        if as_new {
            self.slots[slot].lacks.take_if(|lacks| lacks.killed);
            self.send(now, slot, What::MarkAllDirty, Request::MarkAllDirty, out);
        } else {
            // It may be alone with the last clean of the session before. Were that number given again, an image of it from
            // before the second one would not look old.
            self.clean = self.clean.max(clean);
        }
        self.recheck = true;
    }

    /// Replicas whose answers count already although they are in no set (R7).
    pub(super) fn counting(&self) -> Mask {
        if mutant::is(Mutant::JoinBeforeItCounts) {
            return Mask::EMPTY;
        }
        (0..self.slots.len())
            .filter(|s| {
                self.slots[*s].join().is_some_and(|j| {
                    matches!(j.stage, JoinStage::Draining(_) | JoinStage::Flushing(_) | JoinStage::Proposing)
                })
            })
            .collect()
    }

    /// Replicas that have got as far as to be made equal. What the members settle or repair among themselves does not wait
    /// for others: one whose disk is full would keep them from it for as long as that lasts.
    pub(super) fn being_equalised(&self) -> Mask {
        (0..self.slots.len()).filter(|s| self.slots[*s].join().is_some_and(|j| j.stage.has_listed())).collect()
    }

    /// Replicas that are to be added to the set.
    pub(super) fn ready_to_enter(&self) -> Mask {
        (0..self.slots.len())
            .filter(|s| self.slots[*s].join().is_some_and(|j| j.stage == JoinStage::Proposing))
            .collect()
    }

    pub(super) fn advance_joins(&mut self, now: u64, out: &mut Vec<Output>) {
        if self.phase != Phase::Serving {
            return;
        }
        for slot in 0..self.slots.len() {
            let Some(join) = self.slots[slot].join() else { continue };
            match join.stage {
                JoinStage::Marking | JoinStage::Proposing => {}
                // Until the take-over has settled its regions the members themselves may differ.
                JoinStage::Barrier => {
                    let members = self.live_members();
                    let ready = !members.is_empty() && self.settling.is_settled() && !self.is_listing();
                    if ready && (!self.writes_not_sent_to(slot) || mutant::is(Mutant::ListBeforeBarrier)) {
                        for s in (members | Mask::one(slot)).iter() {
                            self.request_list(now, s, out);
                        }
                        self.set_stage(slot, JoinStage::Listing);
                    }
                }
                JoinStage::Listing => self.listed(now, slot, out),
                JoinStage::Equalising => {
                    if join.behind.todo.is_empty() {
                        let no = self.want_flush();
                        self.set_stage(slot, JoinStage::Syncing(no));
                    }
                }
                JoinStage::Syncing(no) => {
                    if !join.behind.todo.is_empty() {
                        self.set_stage(slot, JoinStage::Equalising);
                    } else if self.flushed(no, Mask::one(slot)) {
                        // From here on it counts; what was answered without it must reach it before its last flush.
                        self.set_stage(slot, JoinStage::Draining(self.last_op));
                        self.recheck = true;
                    } else if no < self.flush_next && !self.flush_pending.contains(slot) {
                        // It was still at an older one when that began.
                        let no = self.want_flush();
                        self.set_stage(slot, JoinStage::Syncing(no));
                    }
                }
                JoinStage::Draining(last) => {
                    if !self.writes_awaited_from(slot, last) {
                        let no = self.want_flush();
                        self.set_stage(slot, JoinStage::Flushing(no));
                    }
                }
                JoinStage::Flushing(no) => {
                    if self.flushed(no, Mask::one(slot)) || mutant::is(Mutant::JoinWithoutFlush) {
                        self.settle_suspects(now, slot, None, out);
                        self.set_stage(slot, JoinStage::Proposing);
                    }
                }
            }
        }
    }

    fn is_listing(&self) -> bool {
        self.slots.iter().any(|s| s.join().is_some_and(|j| j.stage == JoinStage::Listing))
    }

    fn set_stage(&mut self, slot: usize, stage: JoinStage) {
        self.slots[slot].join_mut().expect("the caller found it joining").stage = stage;
    }

    /// Once every member and the replica itself have listed their regions: the union of the dirty ones is to be
    /// equalised, but for those that are unallocated everywhere, which read as zeroes on all of them.
    fn listed(&mut self, now: u64, slot: usize, out: &mut Vec<Output>) {
        let regions = self.regions();
        let members = self.live_members();
        let everyone = members | Mask::one(slot);
        // Its own list says nothing of what it has missed: the last member may be lost while an addition is in doubt.
        let mut complete = !members.is_empty();
        for s in everyone.iter() {
            let attach = self.slots[s].attach.as_ref().expect("live");
            if attach.listed.is_none() {
                // It became a member after the listing began.
                self.request_list(now, s, out);
                complete = false;
            } else {
                complete &= attach.listing_done(regions);
            }
        }
        if !complete {
            return;
        }
        let ignored = if mutant::is(Mutant::JoinIgnoresItsOwn) { Mask::one(slot) } else { Mask::EMPTY };
        let (mut dirty, allocated) = self.union_of_lists(everyone - ignored);
        let lacks = self.slots[slot].lacks.take();
        // What a scrub was about to make equal there may be clean on every disk.
        self.dirty.regions().for_each(|region| _ = dirty.insert(region));
        let suspect = &self.slots[slot].attach.as_ref().expect("live").listed.as_ref().expect("complete").suspect;
        // Whether it may differ there, and if so whether it has missed something.
        let differs = |region: RegionIndex| {
            let Some(Lacks { behind, suspect: known, killed, .. }) = &lacks else { return Some(true) };
            let went_bad = suspect.contains(region) && !known.contains(region);
            (*killed || behind.todo.contains(region) || went_bad).then(|| behind.missed.contains(region))
        };
        let found = dirty.iter().filter(|region| allocated.contains(*region));
        let found: Vec<_> = found.filter_map(|region| Some((region, differs(region)?))).collect();
        for region in dirty.iter() {
            self.dirty.found(region, now, self.flush_next);
        }
        let join = self.slots[slot].join_mut().expect("joining");
        found.into_iter().for_each(|(region, missed)| join.behind.add(region, missed));
        for s in everyone.iter() {
            let attach = self.slots[s].attach.as_mut().expect("live");
            let listed = attach.listed.take().expect("complete");
            if s == slot {
                attach.suspect = listed.suspect;
            }
        }
        let join = self.slots[slot].join_mut().expect("joining");
        (join.total, join.stage) = (join.behind.todo.len(), JoinStage::Equalising);
        let todo = join.total;
        out.push(Output::Log(Event::Joining { replica: self.slots[slot].def.replica, regions: todo, total: regions }));
        self.recheck = true;
    }

    pub(super) fn union_of_lists(&self, slots: Mask) -> (RegionSet, RegionSet) {
        let (mut dirty, mut allocated) = (RegionSet::new(), RegionSet::new());
        for s in slots.iter() {
            if let Some(Attach { listed: Some(listed), .. }) = &self.slots[s].attach {
                dirty.union_with(&listed.dirty);
                allocated.union_with(&listed.allocated);
            }
        }
        (dirty, allocated)
    }

    /// A region was equalised over `participants`: those of them that join have one less to do.
    pub(super) fn joined_region(&mut self, region: RegionIndex, participants: Mask) {
        for slot in participants.iter() {
            if let Some(join) = self.slots[slot].join_mut()
                && join.behind.done(region)
            {
                self.recheck = true;
            }
        }
    }

    /// The next region that a join wants and that is free to be worked at.
    pub(super) fn next_join_region(&self, free: impl Fn(&RegionIndex) -> bool) -> Option<RegionIndex> {
        self.slots
            .iter()
            .filter_map(|s| s.join().filter(|j| j.stage == JoinStage::Equalising))
            .find_map(|j| j.behind.todo.iter().find(&free))
    }
}
