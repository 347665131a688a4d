//! The in-sync set, changed one replica or one group of lost replicas at a time (R2).
//!
//! ```text
//! a member is evicted         ─► Flushing (survivors) ─► Proposed ─► Storing ─► done
//! a joining replica is ready  ─────────────────────────► Proposed ─► Storing ─► done
//! ```
//!
//! No write is acknowledged during a removal. Until the commit the evicted member is still required
//! and cannot answer; after it, acknowledgements wait until the survivors have stored the new set.
//! While an addition is in doubt, both the old and the proposed set are required.
//!
//! Raft can lose its last commits when a voter's disk drops syncs. If a replica or this session still
//! knows such a set, it is proposed again until raft has reached its version (R8).

use proto_base::assert_rule;
use proto_base::id::{CleanNo, Epoch, FlushNo, SetVersion};
use proto_base::mutant::{self, Mutant};
use proto_cluster::cluster::Redefinition;
use proto_frame::frame::{Request, SetView};

use super::flush::Flusher;
use super::mask::Mask;
use super::replicas::{Purpose, Replicas};
use super::step::Step;
use super::types::{Event, MirrorConfig, Output, SetDecision};

/// A disk's cache holds few changes. Raft lacks more only if the voters were restored from a backup.
const MAX_LOST_VERSIONS: u64 = 4;

/// A set that raft has committed and then lost.
#[derive(Clone, Copy, Debug)]
pub struct LostSet {
    pub version: SetVersion,
    members: Mask,
}

/// A change in progress.
#[derive(Clone, Copy, Debug)]
enum Change {
    /// The survivors are flushing. Without that, a second failure could lose data that was durable
    /// only on the evicted member.
    Flushing { survivors: Mask, flush: FlushNo },
    /// Raft has not yet given a definite answer: the change is in doubt.
    Proposed { members: Mask },
    /// The change is committed, and these members have yet to store it.
    Storing { pending: Mask },
}

/// The result of [`InSyncSet::on_decision`].
#[derive(Debug)]
pub enum Decided {
    /// No proposal was outstanding, or the next one follows at once.
    Ignored,
    /// Another session owns the volume.
    Superseded,
    /// Raft has lost changes of this session, which cannot be committed again (R8).
    TooOld,
    /// A committed set was adopted. `promoted`: a joining replica became a member.
    Adopted { promoted: bool },
}

/// The committed in-sync set, and the change to it that is in progress.
#[derive(Debug)]
pub struct InSyncSet {
    version: SetVersion,
    /// The newest version that a replica may have stored.
    stored_version: SetVersion,
    members: Mask,
    /// The members whose eviction was withdrawn, until a take-over keeps them or they leave.
    reprieved: Mask,
    /// Raft lists replicas as awaited. Only a gateway of release 0.6.0 or older does that, and a
    /// later one of them could take those as repair sources. Any change of the set clears them.
    has_awaited: bool,
    min_in_sync: usize,
    change: Option<Change>,
    /// A proposal is in doubt for as long as this is set.
    lost: Option<LostSet>,
}

impl InSyncSet {
    pub fn new(cfg: &MirrorConfig, replicas: &Replicas) -> Self {
        let members = replicas.mask_of(&cfg.members);
        Self {
            version: cfg.version,
            stored_version: cfg.version,
            members,
            reprieved: Mask::EMPTY,
            has_awaited: !cfg.awaited.is_empty(),
            min_in_sync: cfg.min_in_sync,
            change: None,
            lost: None,
        }
    }

    pub fn version(&self) -> SetVersion {
        self.version
    }

    pub fn members(&self) -> Mask {
        self.members
    }

    /// The newest version that raft is known to have committed, even if it has lost it since.
    pub fn newest_version(&self) -> SetVersion {
        self.lost
            .map_or(self.version, |lost| lost.version.max(self.version))
    }

    pub fn stored_version(&self) -> SetVersion {
        self.stored_version
    }

    pub fn reprieved(&self) -> Mask {
        self.reprieved
    }

    pub fn has_awaited(&self) -> bool {
        self.has_awaited
    }

    /// The set as replicas store it, with the number of the last dirty-bitmap clear.
    pub fn view(&self, replicas: &Replicas, last_clear: CleanNo) -> SetView {
        SetView {
            version: self.version,
            members: replicas.ids_of(self.members),
            clean: last_clear,
        }
    }

    /// The committed members that are attached as members. Only these are read (R3).
    pub fn live_members(&self, replicas: &Replicas) -> Mask {
        replicas.matching(|slot| slot.is_member()) & self.members
    }

    // ---- when a write may be acknowledged ----

    pub fn set_minimum(&mut self, min_in_sync: usize) {
        self.min_in_sync = min_in_sync;
    }

    /// Whether the set is large enough for writes.
    pub fn meets_minimum(&self) -> bool {
        self.members.len() >= self.min_in_sync || mutant::is(Mutant::TooFewMembers)
    }

    /// Whether writes must be durable before they are acknowledged, because no second member holds
    /// them (R9).
    pub fn needs_write_through(&self) -> bool {
        self.members.len() == 1 && !mutant::is(Mutant::LastMemberCaches)
    }

    /// The members of a proposed set, which may already be the committed one.
    pub fn proposed(&self) -> Mask {
        match self.change {
            Some(Change::Proposed { members }) if !mutant::is(Mutant::IgnoreDoubt) => members,
            _ => Mask::EMPTY,
        }
    }

    /// The replicas that must complete a write or flush before it is acknowledged: the committed
    /// members, the members of a proposed set, and joining replicas in their last stages (R2, R7).
    pub fn required(&self, replicas: &Replicas) -> Mask {
        self.members | self.proposed() | replicas.required_joiners()
    }

    /// Whether every required replica is attached in a role in which its replies count (R2, R9).
    ///
    /// An evicted member that returns joins under a new attach. However far that join has come, its
    /// replies say nothing about what it lost in between, until a newer set includes it. A proposed
    /// replica that was evicted and has returned must first flush everything sent since, because
    /// its addition may already be committed.
    pub fn all_required_attached(&self, replicas: &Replicas) -> bool {
        let live = self.live_members(replicas);
        self.members.within(live)
            && self.proposed().within(live | replicas.ready_joiners())
            && self
                .required(replicas)
                .within(live | replicas.required_joiners())
    }

    /// Whether the state of the set allows acknowledgements.
    pub fn allows_acknowledgements(&self, replicas: &Replicas) -> bool {
        !self.is_storing() && self.all_required_attached(replicas)
    }

    // ---- changing the set ----

    pub fn is_changing(&self) -> bool {
        self.change.is_some()
    }

    pub fn is_in_doubt(&self) -> bool {
        matches!(self.change, Some(Change::Proposed { .. }))
    }

    /// The members that a proposed eviction removes.
    fn leaving(&self) -> Mask {
        match self.change {
            Some(Change::Proposed { members }) if members.within(self.members) => {
                self.members - members
            }
            _ => Mask::EMPTY,
        }
    }

    /// Whether a member has yet to store the committed set.
    pub fn is_storing(&self) -> bool {
        matches!(self.change, Some(Change::Storing { pending }) if !pending.is_empty())
    }

    /// Starts or continues the next change. Returns false if every member is lost: the last member
    /// is never removed, so the mirror must reopen and wait for it or for its equals (R2, R8).
    #[must_use]
    pub fn advance(
        &mut self,
        step: &mut Step,
        replicas: &mut Replicas,
        flusher: &mut Flusher,
    ) -> bool {
        match self.change {
            Some(Change::Proposed { .. }) => {
                return self.leaving().is_empty() || !self.live_members(replicas).is_empty();
            }
            Some(Change::Storing { pending }) if pending.is_empty() => {
                self.change = None;
                step.request_recheck();
            }
            _ => {}
        }
        let live = self.live_members(replicas);
        if live.is_empty() {
            return false;
        }
        if live != self.members {
            self.shrink(step, replicas, flusher, live);
        } else if self.change.is_none() {
            if let Some(slot) = replicas.ready_joiners().iter().next() {
                self.propose(step, replicas, self.members | Mask::one(slot));
            } else if self.has_awaited {
                self.propose(step, replicas, self.members);
            }
        }
        true
    }

    /// Removes the evicted members: flushes the survivors, then proposes them as the set.
    fn shrink(
        &mut self,
        step: &mut Step,
        replicas: &mut Replicas,
        flusher: &mut Flusher,
        live: Mask,
    ) {
        let is_rebuilt = |slot: usize| replicas.attach(slot).info().rebuilt;
        match self.change {
            // A recreated replica counts as empty until it has stored a set that includes it. As
            // the last member, it would leave the next take-over without a usable replica.
            Some(Change::Storing { pending }) if (pending & live).iter().any(is_rebuilt) => {}
            Some(Change::Flushing { survivors, flush }) if survivors == live => {
                if replicas.have_flushed(flush, live) || mutant::is(Mutant::RemovedUnflushed) {
                    self.propose(step, replicas, live);
                }
            }
            _ => {
                self.change = Some(Change::Flushing {
                    survivors: live,
                    flush: flusher.request(),
                });
                flusher.advance(step, replicas, self.required(replicas));
            }
        }
    }

    pub fn propose(&mut self, step: &mut Step, replicas: &Replicas, members: Mask) {
        assert_rule!(
            R2,
            !members.is_empty(),
            "the last in-sync replica is never evicted"
        );
        assert_rule!(R2, !self.is_in_doubt(), "only a decision ends a proposal");
        self.change = Some(Change::Proposed { members });
        step.emit(Output::ProposeSet {
            version: self.version,
            members: replicas.ids_of(members),
            awaited: Vec::new(),
        });
    }

    /// The set that a replica has `stored`, if raft has lost it and can commit it again. That takes a
    /// member of both sets, because each side may have writes that the other lacks.
    pub fn find_lost(&self, replicas: &Replicas, stored: &SetView) -> Option<LostSet> {
        let version = stored.version;
        if version <= self.newest_version() || version.0 - self.version.0 > MAX_LOST_VERSIONS {
            return None;
        }
        let slots = stored.members.iter().filter_map(|id| replicas.slot_of(*id));
        let members = self.lost.map_or(self.members, |lost| lost.members) & slots.collect();
        (!members.is_empty()).then_some(LostSet { version, members })
    }

    /// Has raft commit a lost set again. The mirror must be opening.
    pub fn recall(&mut self, step: &mut Step, replicas: &Replicas, lost: LostSet) {
        self.on_lost(step, lost);
        if !self.is_in_doubt() {
            self.propose_lost(step, replicas);
        }
    }

    fn on_lost(&mut self, step: &mut Step, lost: LostSet) {
        step.log(Event::SetLost {
            version: lost.version,
        });
        self.stored_version = self.stored_version.max(lost.version);
        self.lost = Some(lost);
    }

    /// Proposes the members that the lost set has too. Returns false once raft has caught up.
    fn propose_lost(&mut self, step: &mut Step, replicas: &Replicas) -> bool {
        let Some(lost) = self.lost else {
            return false;
        };
        let mut members = self.members & lost.members;
        // Only a forced recovery can have left none of them, and its choice stands.
        if members.is_empty() || mutant::is(Mutant::LostSetKeepsStale) {
            members = self.members;
        }
        if self.version >= lost.version && members == self.members {
            self.lost = None;
            return false;
        }
        self.propose(step, replicas, members);
        true
    }

    /// Proposes a change of the definition. It keeps the set, under a new version.
    pub fn propose_redefinition(
        &mut self,
        step: &mut Step,
        replicas: &Replicas,
        redefinition: Redefinition,
    ) {
        assert_rule!(
            R2,
            !self.is_changing(),
            "the definition changes only while the set does not"
        );
        self.change = Some(Change::Proposed {
            members: self.members,
        });
        let members = replicas.ids_of(self.members);
        step.emit(Output::ProposeRedefinition {
            version: self.version,
            members,
            step: redefinition,
        });
    }

    pub fn on_decision(
        &mut self,
        step: &mut Step,
        replicas: &mut Replicas,
        decision: SetDecision,
    ) -> Decided {
        let Some(Change::Proposed { members }) = self.change else {
            return Decided::Ignored;
        };
        let before = self.members;
        if let SetDecision::Refused {
            version, members, ..
        } = &decision
            && *version < self.version
        {
            let own = self.lost.unwrap_or(LostSet {
                version: self.version,
                members: self.members,
            });
            let slots: Option<Mask> = members.iter().map(|id| replicas.slot_of(*id)).collect();
            if own.version.0 - version.0 > MAX_LOST_VERSIONS
                || slots.is_none_or(|slots| (slots & own.members).is_empty())
            {
                return Decided::TooOld;
            }
            self.on_lost(step, own);
        }
        let is_committed = matches!(decision, SetDecision::Committed(_));
        (self.version, self.members, self.has_awaited) = match decision {
            SetDecision::Superseded => return Decided::Superseded,
            // Raft holds a set that this session did not know of. Adopting it is safe: nothing was
            // acknowledged under the proposed set alone, and missing members will be detected
            // again.
            SetDecision::Refused {
                version,
                members,
                awaited,
            } => (version, replicas.mask_of(&members), !awaited.is_empty()),
            SetDecision::Committed(version) => {
                assert!(
                    version > self.version,
                    "set version {version} after {}",
                    self.version
                );
                (version, members, false)
            }
        };
        if is_committed || self.members != before {
            step.log(Event::SetChanged {
                version: self.version,
                members: replicas.ids_of(self.members),
            });
        }
        self.reprieved = self.reprieved & self.members;
        self.change = None;
        step.request_recheck();
        if self.propose_lost(step, replicas) {
            return Decided::Ignored;
        }
        Decided::Adopted {
            promoted: replicas.apply_set(step.now, self.members),
        }
    }

    /// Whether every member is live and one of them has not stored the current set in `epoch`.
    pub fn needs_storing(&self, replicas: &Replicas, epoch: Epoch, last_clear: CleanNo) -> bool {
        let is_current = |slot: usize| {
            let info = replicas.attach(slot).info();
            info.told
                && info.kept_epoch == epoch
                && info.set.version == self.version
                && info.set.clean == last_clear
        };
        self.live_members(replicas) == self.members && !self.members.iter().all(is_current)
    }

    /// Stores the committed set on the live members, and holds acknowledgements until they have
    /// answered.
    pub fn store(&mut self, step: &mut Step, replicas: &mut Replicas, last_clear: CleanNo) {
        assert_rule!(
            R2,
            !self.is_in_doubt(),
            "replicas store only a committed set"
        );
        let pending = self.live_members(replicas);
        self.change = Some(Change::Storing { pending });
        self.stored_version = self.version;
        let version = if mutant::is(Mutant::StoreSetEarly) {
            self.version.next()
        } else {
            self.version
        };
        let set = SetView {
            version,
            ..self.view(replicas, last_clear)
        };
        for slot in pending.iter() {
            replicas.send(
                step,
                slot,
                Purpose::StoreSet(self.version),
                Request::StoreSet {
                    set: set.clone(),
                    accounted: false,
                },
            );
        }
    }

    pub fn on_stored(&mut self, replicas: &mut Replicas, slot: usize, version: SetVersion) {
        replicas[slot].on_set_stored();
        // A reply for an older version does not count.
        if version == self.version
            && let Some(Change::Storing { pending }) = &mut self.change
        {
            pending.remove(slot);
        }
    }

    /// Every attach has ended. Only a change that is in doubt survives, because raft may still
    /// commit it.
    ///
    /// An eviction is withdrawn. Its survivors are lost too, and no write has been acknowledged
    /// without the others, so the mirror must not depend on the survivors' return (R2). The eviction
    /// of a rolled-back replica stands, because that one lacks flushed writes. So does one that raft
    /// has lost.
    pub fn reset(&mut self, step: &mut Step, replicas: &Replicas) {
        let leaving = self.leaving();
        let unusable = leaving & replicas.matching(|slot| slot.was_unusable());
        if !self.is_in_doubt() {
            self.change = None;
        } else if !leaving.is_empty() && unusable.is_empty() && self.lost.is_none() {
            self.reprieved = self.reprieved | leaving;
            step.emit(Output::WithdrawSet {
                version: self.version,
                members: replicas.ids_of(self.members),
            });
        }
    }

    pub fn on_take_over(&mut self, kept: Mask) {
        self.reprieved = self.reprieved - kept;
    }
}
