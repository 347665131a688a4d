//! The model for stateright: the enabled actions, their effects and the properties to check.

use stateright::{Model, Property};

use crate::block::{Block, Blocks, Writes};
use crate::config::{Config, Mutant};
use crate::gateway::Cx;
use crate::replica::{Taken, disk_writes};
use crate::state::*;

/// An event. Gateways and replicas are numbered from 0.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Action {
    /// An initiator sends a request.
    Write {
        g: usize,
        fua: bool,
    },
    Read {
        g: usize,
    },
    Flush {
        g: usize,
    },
    /// The replay buffer has reached its age limit, and the owner flushes.
    Overdue {
        g: usize,
    },
    /// An operator closes the volume.
    Close {
        g: usize,
    },
    /// The region has been idle for a while.
    CleanDue {
        g: usize,
    },
    /// The waiting read is sent to this replica.
    ReadFrom {
        g: usize,
        slot: usize,
    },
    /// A repair source is chosen for the region being equalised.
    Base {
        g: usize,
        slot: usize,
    },
    Attach {
        g: usize,
        slot: usize,
    },
    /// The gateway abandons the attach after a timeout or a lost connection.
    GiveUp {
        g: usize,
        slot: usize,
    },
    /// A replica replies that a newer session has attached (`WhatNext::Stop`).
    Fenced {
        g: usize,
    },
    /// The mirror opens without these unreachable replicas, after this wait.
    DecideWithout {
        g: usize,
        missing: Mask,
        after: Wait,
    },
    /// A replica takes a request from its connection.
    Take(Msg),
    /// The replica's disk completes the request.
    Finish(Msg),
    /// The gateway receives the reply.
    Hear(Msg),
    /// Raft decides a session's proposal.
    Decide {
        epoch: u8,
    },
    /// The gateway receives that decision.
    Decided {
        epoch: u8,
    },
    /// The decision is lost, and the retry finds an unexpected set version.
    AnswerLost {
        epoch: u8,
    },
    PowerCut {
        slot: usize,
        block: Block,
        dirty: bool,
        clean: u8,
    },
    /// A power cut in which the disk drops its last flush.
    DropFlush {
        slot: usize,
        to: Durable,
    },
    /// All replicas lose power, but the gateways do not.
    AllCut {
        blocks: [Block; N],
        /// This replica's disk drops its last flush.
        drop: Option<(usize, Durable)>,
    },
    Kill {
        slot: usize,
        landed: bool,
    },
    /// A replica's process stops cleanly, and starts again.
    Stop {
        slot: usize,
    },
    /// A flush fails on the disk.
    Fault {
        slot: usize,
        block: Block,
    },
    TakeImage {
        slot: usize,
    },
    RestoreImage {
        slot: usize,
    },
    /// A gateway process ends.
    Die {
        g: usize,
    },
    /// A gateway opens a session.
    Open {
        g: usize,
    },
    /// The lease of a superseded owner ends.
    LeaseOver {
        g: usize,
    },
}

/// Properties, by name.
pub mod names {
    pub const FLUSHED: &str = "R9: every in-sync disk keeps every flushed write";
    pub const MEMBERS: &str = "R2: every in-sync replica holds every acknowledged write";
    pub const READS: &str = "R3: no read goes back in time";
    pub const DIRTY: &str = "R6: where replicas may differ, one of them is dirty";
    pub const LAST: &str = "R9: the last in-sync replica's acknowledged writes are durable";
    pub const KEPT: &str =
        "R9: a live owner's acknowledged writes are durable or in its replay buffer";
    pub const NEWEST: &str =
        "R7, R8: a dropped flush costs no write that an in-sync replica still has";
    pub const CLOSED: &str = "R6: after a clean close all are equal and none is dirty";
    pub const METADATA: &str = "R8: no replica knows more than raft";
    pub const VERSIONS: &str = "R2: set versions rise";

    pub const ACKED: &str = "a write is acknowledged";
    pub const SHRUNK: &str = "a replica is evicted";
    pub const JOINED: &str = "a replica that left joins again";
    pub const ALONE: &str = "a write is acknowledged by the last in-sync replica";
    pub const DOUBT: &str = "a commit with a lost reply is discovered";
    pub const TAKEN_OVER: &str = "a second session serves";
    pub const RESTARTED: &str = "a session continues with only restarted replicas";
    pub const SOME_KEPT: &str = "a take-over retains only some replicas";
    pub const TWO_GO_ON: &str = "two crashed replicas go on without the third";
    pub const ONE_GOES_ON: &str = "one crashed replica goes on alone";
    pub const STOPPED_GOES_ON: &str = "a cleanly stopped replica goes on alone, with no loss";
    pub const DROP_REPAIRED: &str = "a dropped flush is repaired";
    pub const DROP_EXCUSED: &str = "a lone survivor that dropped a flush loses a flushed write";
    pub const CLEANED: &str = "a dirty-bitmap clear is durable everywhere";
    pub const CLEAN_CLOSE: &str = "a session closes clean";
    pub const COPIED: &str = "a block is copied";
    pub const FENCED: &str = "an old owner is fenced while its lease is valid";
    pub const STALE_REPLICA: &str = "a stale replica joins as new";
    pub const REPLAYED: &str = "the replay buffer is replayed";
    pub const REPLAYED_AGAIN: &str = "caches are lost during a replay";
    pub const LET_GO: &str = "replayed writes leave the buffer";
    pub const KILLED_ONLY: &str = "a session continues with only killed replicas";
    pub const READ_BACK: &str = "a read returns the last write";
}

/// The initial state: a serving session with every in-sync replica attached.
fn initial(cfg: &Config) -> State {
    let stale = |slot: usize| cfg.members & bit(slot) == 0;
    let all = cfg.members == cfg.all();
    let attach = |slot: usize| {
        if stale(slot) {
            AttachId::NONE
        } else {
            AttachId::new(1, 1)
        }
    };
    // A replica outside the set has missed the write that the others have.
    let first = u8::from(!all);
    let disk = |slot: usize| Durable {
        block: Block::written(if stale(slot) { 0 } else { first }),
        dirty: first == 1 && !stale(slot),
    };
    let r = std::array::from_fn(|slot| Replica {
        block: disk(slot).block,
        maybe: Blocks::only(disk(slot).block),
        since: Blocks::default(),
        flushing: None,
        history: (cfg.bounds.drops > 0).then_some(History {
            last: disk(slot),
            previous: None,
        }),
        dirty: disk(slot).dirty,
        dirty_disk: disk(slot).dirty,
        epoch: 1,
        kept_epoch: 1,
        version: if stale(slot) { 1 } else { 1 + first },
        clean: 0,
        clean_disk: 0,
        cache_intact: true,
        newest: if stale(slot) {
            AttachId::new(1, 0)
        } else {
            attach(slot)
        },
        current: attach(slot),
        set_stored: !stale(slot),
        opened_intact: false,
        opened_stopped: false,
        joining: false,
        suspect: false,
        change: (first == 1 && !stale(slot) && cfg.cleans()).then_some(0),
        begun: u8::from(cfg.cleans()),
        completed: u8::from(cfg.cleans()),
        cut: stale(slot),
        imaged: false,
        dropped: false,
    });
    let g = Gateway {
        epoch: 1,
        phase: Phase::Serving,
        lease: true,
        version: 1 + first,
        members: cfg.members,
        slots: std::array::from_fn(|slot| {
            if stale(slot) {
                Slot {
                    attaches: 1,
                    attached_before: true,
                    ..Slot::EMPTY
                }
            } else {
                Slot {
                    attach: attach(slot).0,
                    role: Role::Member,
                    flushed: 1,
                    attaches: 1,
                    attached_before: true,
                    ..Slot::EMPTY
                }
            }
        }),
        flush_next: 2,
        replay: Replay::new(true),
        tracked: first == 1 && cfg.cleans(),
        covered: u8::from(first == 1 && cfg.cleans()),
        ..Gateway::OFF
    };
    State {
        r,
        g: [g, Gateway::OFF],
        wire: Wire::default(),
        raft: Raft {
            version: 1 + first,
            members: cfg.members,
            epoch: 1,
            open: true,
        },
        proposals: [None; 3],
        promise: Promise {
            submitted: first,
            acked: first,
            seen: 0,
            never: 0,
            flushed: first,
            power_on_epoch: 0,
            rewritten: 0,
            excused: false,
        },
        writes: Writes::FIRST_SESSION,
        left: cfg.bounds,
        image: None,
        breach: None,
        cleans: cfg.cleans(),
    }
}

/// Decrements a budget, or returns `None` if it is used up.
fn spend(left: &mut u8) -> Option<()> {
    *left = left.checked_sub(1)?;
    Some(())
}

impl State {
    fn cx<'a>(&'a mut self, cfg: &'a Config, g: usize) -> Cx<'a> {
        let old_lease_over = self
            .g
            .iter()
            .enumerate()
            .all(|(i, other)| i == g || !other.lease);
        Cx {
            cfg,
            g: &mut self.g[g],
            wire: &mut self.wire,
            proposals: &mut self.proposals,
            promise: &mut self.promise,
            kept: 0,
            writes: self.writes,
            breach: &mut self.breach,
            old_lease_over,
        }
    }

    /// Runs `f` on gateway `g`, followed by all its immediate consequences.
    fn with<T>(&mut self, cfg: &Config, g: usize, f: impl FnOnce(&mut Cx<'_>) -> T) -> T {
        let mut cx = self.cx(cfg, g);
        let result = f(&mut cx);
        cx.advance();
        let kept = cx.kept;
        if self.g[g].phase == Phase::Replaying {
            // Data was lost, so a replayed write may be older than the value that remains on disk.
            let lost = self
                .r
                .iter_mut()
                .enumerate()
                .filter(|(slot, _)| self.g[g].members & bit(*slot) != 0);
            for (_, r) in lost.filter(|(_, r)| !r.set_stored) {
                r.cut = true;
            }
        }
        if cfg.has_stamps() && cfg.mutant != Some(Mutant::JoinerUnstamped) {
            for (r, slot) in self.r.iter_mut().zip(&self.g[g].slots) {
                let knows =
                    slot.attached_outside || cfg.mutant != Some(Mutant::LateJoinerUnstamped);
                r.joining |= slot.join().is_some() && r.current.0 == slot.attach && knows;
            }
        }
        // The attach may have been lost since without the gateway knowing.
        let here = |slot: &usize| self.r[*slot].current.0 == self.g[g].slots[*slot].attach;
        for slot in slots(kept).filter(here).collect::<Vec<_>>() {
            self.r[slot].cut = false;
            self.r[slot].imaged = false;
            self.r[slot].dropped = false;
        }
        result
    }

    /// Whether this attach has been requested but not yet taken.
    fn is_asked(&self, slot: usize, id: AttachId) -> bool {
        self.wire
            .all()
            .iter()
            .any(|m| (m.slot as usize, m.attach, m.what) == (slot, id, What::Attach))
    }

    /// Whether the replica has ended this attach on its own, so that the owner must notice. If a
    /// newer session ended it, the owner is fenced instead, and losing the connection would count
    /// as a partition.
    fn has_ended(&self, slot: usize, id: AttachId) -> bool {
        let r = &self.r[slot];
        let coming = self.is_asked(slot, id) && r.newest <= id;
        r.current != id && !coming && r.newest.epoch() <= id.epoch()
    }

    /// The running gateway that holds this epoch.
    fn session(&self, epoch: u8) -> Option<usize> {
        self.g.iter().position(|g| {
            g.epoch == epoch && !matches!(g.phase, Phase::Off | Phase::Stopped | Phase::Closed)
        })
    }

    /// The gateway and slot that accept this reply, if its attach is still current
    /// (`Replicas::accept_reply`, R1).
    fn listener(&self, msg: &Msg) -> Option<(usize, usize)> {
        let (slot, attach) = match msg.what {
            What::Copy {
                source,
                source_attach,
                ..
            } => (source as usize, AttachId(source_attach)),
            _ => (msg.slot as usize, msg.attach),
        };
        let g = self.session(attach.epoch())?;
        (self.g[g].slots[slot].attach == attach.0).then_some((g, slot))
    }

    fn take(&mut self, cfg: &Config, msg: Msg) {
        let slot = msg.slot as usize;
        match self.r[slot].take(cfg, &self.wire, &msg) {
            Taken::Waits => {}
            Taken::Gone => self.wire.remove(&msg),
            Taken::Begun => {
                self.set_stage(&msg, Stage::Begun);
                if cfg.flush_at_once && matches!(msg.what, What::Flush(_)) {
                    self.finish(
                        cfg,
                        Msg {
                            stage: Stage::Begun,
                            ..msg
                        },
                    );
                }
            }
            Taken::Sent(copy) => {
                self.wire.remove(&msg);
                self.wire.push(copy);
            }
            Taken::Attached(stored) => {
                self.wire.remove(&msg);
                // The replica refuses older attaches from now on.
                if cfg.mutant != Some(Mutant::NoAttachCheck) {
                    let refused = |m: &Msg| {
                        m.slot == msg.slot && m.attach < msg.attach && m.stage == Stage::Sent
                    };
                    self.wire.retain(|m| !refused(m));
                }
                if let Some((g, slot)) = self.listener(&msg) {
                    let r = self.r[slot];
                    self.with(cfg, g, |cx| cx.attached(slot, &r, stored));
                }
            }
            Taken::Listed { dirty, suspect } => {
                self.wire.remove(&msg);
                if let Some((g, slot)) = self.listener(&msg) {
                    self.with(cfg, g, |cx| cx.listed(slot, dirty, suspect));
                }
            }
            Taken::Answered(value) => {
                self.set_stage(&msg, Stage::Answered(value));
                let late = cfg.late && matches!(msg.what, What::Read);
                if !late {
                    self.hear(
                        cfg,
                        Msg {
                            stage: Stage::Answered(value),
                            ..msg
                        },
                    );
                }
            }
        }
    }

    fn set_stage(&mut self, msg: &Msg, stage: Stage) {
        if let Some(found) = self.wire.all_mut().iter_mut().find(|m| *m == msg) {
            found.stage = stage;
        }
    }

    fn finish(&mut self, cfg: &Config, msg: Msg) {
        self.r[msg.slot as usize].finish(cfg, &msg);
        let answered = Msg {
            stage: Stage::Answered(0),
            ..msg
        };
        self.set_stage(&msg, answered.stage);
        let late = cfg.late && matches!(msg.what, What::Write { .. });
        if !late || self.listener(&answered).is_none() {
            self.hear(cfg, answered);
        }
    }

    /// Completes the requests that take no time, while their attach is current.
    fn answer_at_once(&mut self, cfg: &Config) {
        let at_once = |m: &Msg| match m.what {
            What::List | What::Settle { .. } | What::MarkDirty => true,
            What::Hash => cfg.hash_at_once,
            What::StoreSet { .. } => cfg.store_at_once,
            What::Attach => false,
            What::Write { .. } | What::Read | What::Flush(_) | What::CopyTo { .. } => false,
            What::Copy { .. } | What::Clean { .. } => false,
        };
        while let Some(msg) = (self.wire.all().iter()).find(|m| {
            m.stage == Stage::Sent && at_once(m) && self.r[m.slot as usize].current == m.attach
        }) {
            self.take(cfg, *msg);
        }
    }

    /// Delivers a reply, or drops it if its session or attach has ended.
    fn hear(&mut self, cfg: &Config, msg: Msg) {
        self.wire.remove(&msg);
        let Stage::Answered(code) = msg.stage else {
            unreachable!("{msg:?} is not a reply")
        };
        let Some((g, slot)) = self.listener(&msg) else {
            return;
        };
        self.with(cfg, g, |cx| match msg.what {
            What::Write { value, .. } => cx.written(slot, value),
            What::Read => cx.read(slot, Block::from_code(code).value),
            What::Hash => cx.hashed(slot, Block::from_code(code)),
            What::Flush(no) => cx.flush_done(slot, no),
            What::Copy { .. } => cx.copied(msg.slot as usize),
            What::Clean { .. } => cx.cleaned(slot),
            What::StoreSet { .. } => cx.stored(slot),
            What::MarkDirty => cx.marked(slot),
            What::Attach | What::List | What::Settle { .. } | What::CopyTo { .. } => {
                unreachable!("{msg:?} is answered at once")
            }
        });
    }

    /// Raft's state machine: `change_set`, `owned`.
    fn decide(&mut self, cfg: &Config, at: usize) {
        let Some(proposal) = &mut self.proposals[at] else {
            return;
        };
        let owner = proposal.epoch == self.raft.epoch && self.raft.open;
        proposal.decision = if !owner && cfg.mutant != Some(Mutant::StaleSession) {
            Decision::Superseded
        } else if proposal.expected != self.raft.version {
            Decision::Refused
        } else {
            self.raft.version = proposal.expected.max(self.raft.version) + 1;
            self.raft.members = proposal.members;
            Decision::Committed(self.raft.version)
        };
        let epoch = proposal.epoch;
        if self.session(epoch).is_none() {
            self.proposals[at] = None;
        }
    }

    /// Drops the requests queued for, or submitted by, a process that has ended.
    fn forget_process(&mut self, slot: usize) {
        self.wire
            .retain(|m| m.slot as usize != slot || matches!(m.stage, Stage::Answered(_)));
    }

    /// Whether this replica is the whole in-sync set, as committed or as proposed. A proposal
    /// cannot be withdrawn.
    fn is_last(&self, slot: usize) -> bool {
        let proposed = |p: &Proposal| p.decision == Decision::Asked && p.members == bit(slot);
        self.raft.members == bit(slot) || self.proposals.iter().flatten().any(proposed)
    }

    /// Cuts this replica's power, and its disk drops its last flush.
    fn drop_flush(&mut self, cfg: &Config, slot: usize, to: Durable) -> Option<()> {
        spend(&mut self.left.drops)?;
        let r = &mut self.r[slot];
        let was_rewritten = self.promise.rewritten >> r.history?.last.block.value & 1 == 1;
        r.cut(cfg, to.block, to.dirty, r.clean_disk);
        r.dropped = true;
        for r in &mut self.r {
            r.history = None;
        }
        // No protocol survives this on the last in-sync replica. Replays and repairs leave no stamp
        // that shows the loss.
        if self.is_last(slot) || was_rewritten {
            self.excuse(to.block.value);
            for op in self.g.iter_mut().filter_map(|g| g.op.as_mut()) {
                op.excused = op.done & bit(slot) != 0;
            }
        }
        Some(())
    }

    /// Excuses a take-over that waited 2 minutes and reached only the disk that dropped a flush,
    /// unless the replay buffer has a newer write.
    fn excuse_lone_survivor(&mut self, g: usize, missing: Mask) {
        let reached = self.g[g].members & !missing;
        let r = &self.r[reached.trailing_zeros() as usize];
        if reached.is_power_of_two() && r.dropped && self.g[g].replay.is_empty() {
            self.promise.excused |= r.block.value < self.promise.flushed;
            self.excuse(r.block.value);
        }
    }

    /// Whether this is a copy of a cleanly stopped replica that no stored number shows to be old.
    fn looks_current(&self, image: &Image) -> bool {
        let is_no_newer =
            |r: &Replica| r.kept_epoch <= image.kept_epoch && r.clean < image.clean + 2;
        image.stopped
            && image.version == self.raft.version
            && slots(self.raft.members)
                .filter(|slot| *slot != image.slot as usize)
                .all(|slot| is_no_newer(&self.r[slot]))
    }

    /// Withdraws the promises about writes newer than `value`.
    fn excuse(&mut self, value: u8) {
        let promise = &mut self.promise;
        promise.flushed = promise.flushed.min(value);
        promise.acked = promise.acked.min(value);
        promise.seen = promise.seen.min(value);
        for g in &mut self.g {
            if let Some(op) = &mut g.op {
                op.floor = op.floor.min(value);
            }
            if let Some(flush) = &mut g.flush_op {
                flush.covers = flush.covers.min(value);
            }
        }
    }

    /// Spends a power cut of one replica.
    fn spend_cut(&mut self) -> Option<()> {
        if self.left.cuts > 0 {
            spend(&mut self.left.cuts)
        } else {
            spend(&mut self.left.blackouts)
        }
    }

    /// The oldest value that a power cut may leave on this replica.
    fn durable(&self, cfg: &Config, slot: usize) -> u8 {
        self.r[slot].after_cut(cfg, &self.wire, slot).oldest()
    }

    fn end_session(&mut self, g: usize) {
        let epoch = self.g[g].epoch;
        self.wire
            .retain(|m| m.attach.epoch() != epoch || !matches!(m.stage, Stage::Answered(_)));
        self.g[g].lease = false;
        for proposal in &mut self.proposals {
            *proposal = proposal.filter(|p| p.epoch != epoch || p.decision == Decision::Asked);
        }
    }

    /// A clean close must leave no dirty bit and no difference (R6).
    fn check_close(&mut self, cfg: &Config, g: usize) {
        if self.g[g].phase != Phase::Closed || self.g[g].tracked {
            return;
        }
        let r = &self.r[..cfg.replicas];
        let held = |all: Blocks, r: &Replica| all | r.maybe | Blocks::only(r.block);
        let equal = r.iter().fold(Blocks::default(), held).agree();
        if !equal || r.iter().any(|r| r.dirty_disk) {
            self.breach = Some(Breach::UncleanClose);
        }
    }
}

impl Config {
    /// Whether the power cuts and the last session must wait for the restore (`cold_images`).
    fn awaits_restore(&self, s: &State) -> bool {
        self.cold_images && (s.left.images > 0 || s.image.is_some())
    }

    fn gateway_actions(&self, s: &State, g: usize, out: &mut Vec<Action>) {
        let gw = &s.g[g];
        match gw.phase {
            Phase::Off | Phase::Closed | Phase::Stopped => {
                // In configurations where sessions die, the next one starts only after the previous
                // one has ended.
                let alone =
                    s.g.iter()
                        .all(|g| matches!(g.phase, Phase::Off | Phase::Closed | Phase::Stopped));
                let reserved = u8::from(self.awaits_restore(s));
                // Gateways that are off do not differ, so only the first of them starts.
                let twin = gw.phase == Phase::Off && s.g[..g].iter().any(|g| g.phase == Phase::Off);
                if s.left.opens > reserved && !twin && (alone || self.bounds.deaths == 0) {
                    out.push(Action::Open { g });
                }
                if gw.phase == Phase::Stopped && gw.lease {
                    out.push(Action::LeaseOver { g });
                }
                return;
            }
            Phase::Opening | Phase::Replaying | Phase::Serving | Phase::Closing => {}
        }
        if s.left.overdue > 0
            && matches!(gw.phase, Phase::Replaying | Phase::Serving)
            && gw.flush_pending == 0
            && !gw.replay.is_empty()
        {
            out.push(Action::Overdue { g });
        }
        // An earlier request would only wait, which is equivalent to sending it later.
        if gw.phase == Phase::Serving {
            let may_write = gw.op.is_none() && gw.epoch <= self.last_writer;
            if may_write && s.left.writes > 0 {
                out.push(Action::Write { g, fua: false });
            }
            if may_write && s.left.fuas > 0 {
                out.push(Action::Write { g, fua: true });
            }
            if gw.op.is_none() && s.left.reads > 0 {
                out.push(Action::Read { g });
            }
            if gw.flush_op.is_none() && s.left.flushes > 0 {
                out.push(Action::Flush { g });
            }
        }
        if gw.phase == Phase::Serving {
            if !gw.clean_due && gw.tracked && s.left.cleans > 0 {
                out.push(Action::CleanDue { g });
            }
            if s.left.closes > 0 {
                out.push(Action::Close { g });
            }
        }
        if s.left.deaths > 0 {
            out.push(Action::Die { g });
        }
        if gw.lease && gw.epoch < s.raft.epoch {
            out.push(Action::LeaseOver { g });
        }
        let planning = gw.eq.is_some_and(|eq| eq.stage == EqStage::Planning);
        let reading = gw.op.is_some_and(|op| op.value.is_none());
        if planning || reading || gw.phase == Phase::Opening {
            let mut probe = s.clone();
            let cx = probe.cx(self, g);
            out.extend(slots(cx.readable()).map(|slot| Action::ReadFrom { g, slot }));
            if planning {
                out.extend(slots(cx.sources()).map(|slot| Action::Base { g, slot }));
            }
            if let Some((missing, after)) = cx.could_decide_without()
                && missing.count_ones() as u8 <= s.left.unreached
            {
                out.push(Action::DecideWithout { g, missing, after });
            }
        }
        if s.r.iter().any(|r| r.newest.epoch() > gw.epoch) {
            out.push(Action::Fenced { g });
        }
        for (slot, known) in gw.slots.iter().enumerate().take(self.replicas) {
            if known.attach == 0 {
                // A replica that a newer session has attached would refuse.
                if gw.phase != Phase::Closing && s.r[slot].newest.epoch() <= gw.epoch {
                    out.push(Action::Attach { g, slot });
                }
                continue;
            }
            let id = AttachId(known.attach);
            // The gateway eventually notices an attach that the replica ended. Any other loss is a
            // partition.
            if s.has_ended(slot, id) || s.left.losses > 0 {
                out.push(Action::GiveUp { g, slot });
            }
        }
    }

    fn replica_actions(&self, s: &State, slot: usize, out: &mut Vec<Action>) {
        let r = &s.r[slot];
        let dark =
            s.g.iter()
                .all(|g| matches!(g.phase, Phase::Off | Phase::Closed));
        let blackout = dark && s.left.blackouts > 0 && s.raft.epoch <= self.last_blackout;
        if s.left.cuts > 0 || blackout && !self.awaits_restore(s) {
            out.extend(
                r.after_drop()
                    .into_iter()
                    .map(|to| Action::DropFlush { slot, to }),
            );
            let cleaning = r.clean != r.clean_disk || r.dirty != r.dirty_disk;
            for block in r.after_cut(self, &s.wire, slot).iter() {
                for dirty in [true, false] {
                    if dirty != r.dirty_disk && !(cleaning && dirty == r.dirty) {
                        continue;
                    }
                    out.push(Action::PowerCut {
                        slot,
                        block,
                        dirty,
                        clean: r.clean_disk,
                    });
                    if r.clean != r.clean_disk {
                        out.push(Action::PowerCut {
                            slot,
                            block,
                            dirty,
                            clean: r.clean,
                        });
                    }
                }
            }
        }
        let flushes = |m: &Msg| {
            m.slot as usize == slot && m.attach == r.current && matches!(m.what, What::Flush(_))
        };
        if s.left.faults > 0 && s.wire.all().iter().any(flushes) {
            let blocks = r.after_cut(self, &s.wire, slot);
            out.extend(blocks.iter().map(|block| Action::Fault { slot, block }));
        }
        let may_stop =
            (dark || !self.stops_in_blackout) && (s.raft.epoch == 1 || !self.cold_images);
        if s.left.stops > 0 && may_stop {
            out.push(Action::Stop { slot });
        }
        if s.left.kills > 0 {
            out.push(Action::Kill {
                slot,
                landed: false,
            });
            if disk_writes(&s.wire, slot).next().is_some() {
                out.push(Action::Kill { slot, landed: true });
            }
        }
        // Nothing can detect a rollback of the last in-sync replica.
        let may_restore = !self.cold_images || dark && s.left.opens == 1 && !s.is_last(slot);
        match s.image {
            None if s.left.images > 0
                && !self.cold_images
                && r.maybe == Blocks::only(r.block)
                && r.dirty == r.dirty_disk =>
            {
                out.push(Action::TakeImage { slot });
            }
            Some(image)
                if image.slot as usize == slot
                    && may_restore
                    && r.clean_disk >= image.clean + self.image_cleans =>
            {
                out.push(Action::RestoreImage { slot })
            }
            _ => {}
        }
    }

    fn all_cut(&self, s: &State, out: &mut Vec<Action>) {
        let mut drops = vec![None];
        for (slot, replica) in s.r[..self.replicas].iter().enumerate() {
            drops.extend(replica.after_drop().into_iter().map(|to| Some((slot, to))));
        }
        for drop in drops {
            let mut left = vec![[Block::default(); N]];
            for slot in 0..self.replicas {
                let possible = match drop {
                    Some((dropping, to)) if dropping == slot => Blocks::only(to.block),
                    _ => s.r[slot].after_cut(self, &s.wire, slot),
                };
                left = possible
                    .iter()
                    .flat_map(|block| {
                        left.iter().map(move |other| {
                            let mut blocks = *other;
                            blocks[slot] = block;
                            blocks
                        })
                    })
                    .collect();
            }
            out.extend(
                left.into_iter()
                    .map(|blocks| Action::AllCut { blocks, drop }),
            );
        }
    }

    fn apply(&self, s: &mut State, action: Action) -> Option<()> {
        match action {
            Action::Write { g, fua } => {
                spend(if fua {
                    &mut s.left.fuas
                } else {
                    &mut s.left.writes
                })?;
                s.promise.submitted += 1;
                let value = s.promise.submitted;
                if self.has_stamps() {
                    s.writes.record(value, s.g[g].epoch);
                }
                s.with(self, g, |cx| {
                    cx.g.op = Some(Op {
                        fua,
                        ..Op::new(Some(value), 0)
                    })
                });
            }
            Action::Read { g } => {
                spend(&mut s.left.reads)?;
                let known = s.promise.acked.max(s.promise.seen);
                let before = s.promise.submitted;
                s.with(self, g, |cx| {
                    cx.g.op = Some(Op {
                        before,
                        ..Op::new(None, known)
                    })
                });
            }
            Action::Flush { g } => {
                spend(&mut s.left.flushes)?;
                let covers = s.promise.acked;
                s.with(self, g, |cx| {
                    cx.g.flush_op = Some(FlushOp { no: 0, covers })
                });
            }
            Action::Overdue { g } => {
                spend(&mut s.left.overdue)?;
                s.with(self, g, |cx| cx.g.flush_wanted = true);
            }
            Action::Close { g } => {
                spend(&mut s.left.closes)?;
                s.with(self, g, |cx| {
                    (cx.g.phase, cx.g.closing_flush) = (Phase::Closing, 0)
                });
            }
            Action::CleanDue { g } => {
                spend(&mut s.left.cleans)?;
                s.with(self, g, |cx| cx.g.clean_due = true);
            }
            Action::ReadFrom { g, slot } => s.with(self, g, |cx| cx.read_from(slot)),
            Action::Base { g, slot } => s.with(self, g, |cx| cx.copy_from(slot)),
            Action::Attach { g, slot } => s.with(self, g, |cx| cx.attach(slot)),
            Action::GiveUp { g, slot } => {
                let id = AttachId(s.g[g].slots[slot].attach);
                if !s.has_ended(slot, id) {
                    spend(&mut s.left.losses)?;
                }
                s.with(self, g, |cx| cx.g.lost |= bit(slot));
            }
            Action::Fenced { g } => s.with(self, g, |cx| cx.stop()),
            Action::DecideWithout { g, missing, after } => {
                s.left.unreached = s.left.unreached.checked_sub(missing.count_ones() as u8)?;
                if after == Wait::Long {
                    s.excuse_lone_survivor(g, missing);
                }
                s.with(self, g, |cx| cx.decide(missing));
            }
            Action::Take(msg) => s.take(self, msg),
            Action::Finish(msg) => s.finish(self, msg),
            Action::Hear(msg) => s.hear(self, msg),
            Action::Decide { epoch } => {
                let at = s.proposals.iter().position(|p| {
                    p.is_some_and(|p| p.epoch == epoch && p.decision == Decision::Asked)
                })?;
                s.decide(self, at);
            }
            Action::Decided { epoch } | Action::AnswerLost { epoch } => {
                let at = s.proposals.iter().position(|p| {
                    p.is_some_and(|p| p.epoch == epoch && p.decision != Decision::Asked)
                })?;
                let mut proposal = s.proposals[at].take()?;
                if let Action::AnswerLost { .. } = action {
                    spend(&mut s.left.lost_answers)?;
                    proposal.decision = if s.raft.epoch == epoch {
                        Decision::Refused
                    } else {
                        Decision::Superseded
                    };
                }
                let raft = s.raft;
                let g = s.session(epoch)?;
                s.with(self, g, |cx| cx.decided(&proposal, &raft));
            }
            Action::PowerCut {
                slot,
                block,
                dirty,
                clean,
            } => {
                s.spend_cut()?;
                s.r[slot].cut(self, block, dirty, clean);
                s.forget_process(slot);
            }
            Action::DropFlush { slot, to } => {
                s.spend_cut()?;
                s.drop_flush(self, slot, to)?;
                s.forget_process(slot);
            }
            Action::AllCut { blocks, drop } => {
                spend(&mut s.left.all_cuts)?;
                for (slot, block) in blocks.into_iter().enumerate().take(self.replicas) {
                    let r = &mut s.r[slot];
                    match drop {
                        Some((dropping, to)) if dropping == slot => s.drop_flush(self, slot, to)?,
                        _ => r.cut(self, block, r.dirty_disk, r.clean_disk),
                    }
                    s.forget_process(slot);
                }
            }
            Action::Fault { slot, block } => {
                spend(&mut s.left.faults)?;
                s.r[slot].fault(self, block);
                s.forget_process(slot);
            }
            Action::Kill { slot, landed } => {
                spend(&mut s.left.kills)?;
                let writes: Vec<_> = disk_writes(&s.wire, slot).filter(|_| landed).collect();
                s.r[slot].kill(self, &writes);
                s.forget_process(slot);
            }
            Action::Stop { slot } => {
                spend(&mut s.left.stops)?;
                let writes: Vec<_> = disk_writes(&s.wire, slot).collect();
                s.r[slot].stop(self, &writes);
                s.forget_process(slot);
                if self.cold_images && s.left.images > 0 {
                    self.apply(s, Action::TakeImage { slot })?;
                }
            }
            Action::TakeImage { slot } => {
                spend(&mut s.left.images)?;
                let r = &s.r[slot];
                s.image = Some(Image {
                    slot: slot as u8,
                    block: r.block,
                    dirty: r.dirty_disk,
                    stopped: r.has_stop_flag(),
                    epoch: r.epoch,
                    kept_epoch: r.kept_epoch,
                    version: r.version,
                    clean: r.clean_disk,
                });
            }
            Action::RestoreImage { slot } => {
                let image = s.image.take()?;
                if s.looks_current(&image) {
                    s.excuse(image.block.value);
                }
                s.r[slot].restore(&image);
                s.forget_process(slot);
            }
            Action::Die { g } => {
                spend(&mut s.left.deaths)?;
                s.end_session(g);
                s.g[g] = Gateway::OFF;
            }
            Action::Open { g } => {
                spend(&mut s.left.opens)?;
                s.raft.epoch += 1;
                s.raft.open = true;
                let Raft {
                    version,
                    members,
                    epoch,
                    ..
                } = s.raft;
                let phase = Phase::Opening;
                let lease = true;
                let early = self.mutant == Some(Mutant::CompleteTooEarly);
                let replay = Replay::new(early);
                let opened = Gateway {
                    epoch,
                    phase,
                    lease,
                    version,
                    members,
                    replay,
                    ..Gateway::OFF
                };
                s.with(self, g, |cx| *cx.g = opened);
            }
            Action::LeaseOver { g } => s.g[g].lease = false,
        }
        Some(())
    }
}

impl Op {
    fn new(value: Option<u8>, floor: u8) -> Self {
        Self {
            value,
            floor,
            before: 0,
            stage: OpStage::Gated,
            sent: 0,
            pending: 0,
            done: 0,
            fua: false,
            durable_by: None,
            answered: false,
            excused: false,
        }
    }
}

impl Model for Config {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![initial(self)]
    }

    fn actions(&self, s: &State, out: &mut Vec<Action>) {
        if s.breach.is_some() {
            return;
        }
        for g in 0..G {
            self.gateway_actions(s, g, out);
        }
        for slot in 0..self.replicas {
            self.replica_actions(s, slot, out);
        }
        if s.left.all_cuts > 0 {
            self.all_cut(s, out);
        }
        for msg in s.wire.all() {
            out.push(match msg.stage {
                Stage::Sent => Action::Take(*msg),
                Stage::Begun => Action::Finish(*msg),
                Stage::Answered(_) => Action::Hear(*msg),
            });
        }
        for proposal in s.proposals.iter().flatten() {
            let epoch = proposal.epoch;
            if proposal.decision == Decision::Asked {
                out.push(Action::Decide { epoch });
            } else {
                out.push(Action::Decided { epoch });
                if matches!(proposal.decision, Decision::Committed(_)) && s.left.lost_answers > 0 {
                    out.push(Action::AnswerLost { epoch });
                }
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut s = last.clone();
        self.apply(&mut s, action)?;
        s.answer_at_once(self);
        if s.left.drops == 0 {
            s.promise.rewritten = 0;
        }
        for g in 0..G {
            if s.g[g].phase == Phase::Closed && last.g[g].phase != Phase::Closed {
                s.end_session(g);
                s.raft.open = s.raft.epoch != s.g[g].epoch;
                s.check_close(self, g);
            }
        }
        (s != *last).then_some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = always();
        all.extend(
            sometimes()
                .into_iter()
                .filter(|p| self.mutant.is_none() && self.reaches.contains(&p.name)),
        );
        all
    }
}

fn always() -> Vec<Property<Config>> {
    vec![
        Property::always(names::FLUSHED, |c: &Config, s: &State| {
            s.left.drops < c.bounds.drops
                || slots(s.raft.members)
                    .filter(|slot| !s.r[*slot].imaged)
                    .all(|slot| s.durable(c, slot) >= s.promise.flushed)
        }),
        // This replaces `FLUSHED` once a disk has dropped a flush. That disk alone may lack flushed
        // writes, only until it is reconciled, and only while another in-sync replica has them.
        Property::always(names::NEWEST, |c: &Config, s: &State| {
            let has = |slot: usize| s.durable(c, slot) >= s.promise.flushed;
            s.left.drops == c.bounds.drops
                || slots(s.raft.members).any(has)
                    && slots(s.raft.members).all(|slot| s.r[slot].dropped || has(slot))
        }),
        Property::always(names::MEMBERS, |_, s: &State| {
            slots(s.raft.members)
                .map(|slot| &s.r[slot])
                .all(|r| r.cut || r.imaged || r.block.value >= s.promise.acked)
        }),
        Property::always(names::LAST, |c, s: &State| {
            let alone = s.raft.members.count_ones() == 1;
            let safe = |slot: usize| {
                let r = &s.r[slot];
                r.cut || r.imaged || s.durable(c, slot) >= s.promise.acked
            };
            !alone || slots(s.raft.members).all(safe)
        }),
        Property::always(names::KEPT, |c, s: &State| {
            let owner = s.g.iter().find(|g| {
                g.replay.complete && s.session(g.epoch).is_some() && g.epoch == s.raft.epoch
            });
            let safe = |g: &Gateway, slot: usize| {
                let r = &s.r[slot];
                match g.replay.kept().last() {
                    _ if r.imaged => true,
                    Some(kept) => kept.value >= s.promise.acked,
                    None => r.dropped || s.durable(c, slot) >= s.promise.acked,
                }
            };
            owner.is_none_or(|g| slots(s.raft.members).all(|slot| safe(g, slot)))
        }),
        Property::always(names::DIRTY, |c, s: &State| {
            (0..c.replicas).all(|a| {
                (0..a).all(|b| {
                    let x = &s.r[a];
                    let y = &s.r[b];
                    let may = x.after_cut(c, &s.wire, a) | y.after_cut(c, &s.wire, b);
                    // A clear that is being written counts as done.
                    let dirty = |r: &Replica| r.dirty && r.dirty_disk;
                    may.agree() || dirty(x) || dirty(y) || x.imaged || y.imaged
                })
            })
        }),
        Property::always(names::READS, |_, s: &State| {
            !matches!(s.breach, Some(Breach::ReadWentBack { .. }))
        }),
        Property::always(names::CLOSED, |_, s: &State| {
            s.breach != Some(Breach::UncleanClose)
        }),
        Property::always(names::METADATA, |_, s: &State| {
            s.breach != Some(Breach::MetadataIsOld)
        }),
        Property::always(names::VERSIONS, |_, s: &State| {
            s.breach != Some(Breach::VersionFell)
        }),
    ]
}

/// The reconciled session that opened without some replicas, and has a set of this size.
fn goes_on_with<'a>(cfg: &Config, s: &'a State, members: u32) -> Option<&'a Gateway> {
    s.g.iter().find(|g| {
        s.left.unreached < cfg.bounds.unreached
            && g.phase == Phase::Serving
            && g.settle == Settle::Done
            && g.members.count_ones() == members
    })
}

fn sometimes() -> Vec<Property<Config>> {
    vec![
        Property::sometimes(names::ACKED, |_, s: &State| s.promise.acked > 0),
        Property::sometimes(names::SHRUNK, |c, s: &State| {
            s.raft.members != c.all() && s.raft.version > 1
        }),
        Property::sometimes(names::JOINED, |c, s: &State| {
            s.raft.members == c.all() && s.raft.version > 1
        }),
        Property::sometimes(names::ALONE, |_, s: &State| {
            s.raft.members.count_ones() == 1
                && s.promise.acked > 0
                && s.promise.acked == s.promise.submitted
        }),
        Property::sometimes(names::DOUBT, |c, s: &State| {
            s.left.lost_answers < c.bounds.lost_answers
                && s.g
                    .iter()
                    .any(|g| g.version == s.raft.version && g.change == Change::None && g.epoch > 0)
        }),
        Property::sometimes(names::TAKEN_OVER, |_, s: &State| {
            s.g.iter().any(|g| g.epoch > 1 && g.phase == Phase::Serving)
        }),
        Property::sometimes(names::RESTARTED, |_, s: &State| {
            s.g.iter().any(|g| g.power_on && g.phase == Phase::Serving)
        }),
        Property::sometimes(names::SOME_KEPT, |_, s: &State| {
            s.g.iter().any(|g| {
                let kept = slots(g.members)
                    .filter(|slot| g.slots[*slot].role == Role::Member)
                    .count() as u32;
                let joining = slots(g.members)
                    .filter(|slot| g.slots[*slot].join().is_some())
                    .count();
                g.epoch > 1 && g.phase == Phase::Serving && kept > 0 && joining > 0
            })
        }),
        Property::sometimes(names::TWO_GO_ON, |c, s: &State| {
            goes_on_with(c, s, 2).is_some_and(|g| g.power_on)
        }),
        Property::sometimes(names::ONE_GOES_ON, |c, s: &State| {
            goes_on_with(c, s, 1).is_some_and(|g| g.power_on)
        }),
        Property::sometimes(names::STOPPED_GOES_ON, |c, s: &State| {
            goes_on_with(c, s, 1).is_some_and(|g| !g.power_on)
                && slots(s.raft.members).all(|slot| s.r[slot].opened_stopped)
                && s.promise.acked > s.promise.flushed
        }),
        Property::sometimes(names::DROP_REPAIRED, |c, s: &State| {
            s.left.drops < c.bounds.drops && s.promise.flushed > 0 && s.r.iter().all(|r| !r.dropped)
        }),
        Property::sometimes(names::DROP_EXCUSED, |_, s: &State| s.promise.excused),
        Property::sometimes(names::CLEANED, |c: &Config, s: &State| {
            s.r[..c.replicas]
                .iter()
                .all(|r| r.clean_disk > 0 && !r.dirty_disk)
        }),
        Property::sometimes(names::CLEAN_CLOSE, |c, s: &State| {
            s.left.closes < c.bounds.closes
                && s.g.iter().any(|g| g.phase == Phase::Closed && !g.tracked)
        }),
        Property::sometimes(names::COPIED, |_, s: &State| {
            s.wire
                .all()
                .iter()
                .any(|m| matches!(m.what, What::Copy { .. }) && m.stage == Stage::Begun)
        }),
        Property::sometimes(names::FENCED, |_, s: &State| {
            let [a, b] = &s.g;
            a.lease && a.phase == Phase::Serving && b.phase == Phase::Serving && b.epoch > a.epoch
        }),
        Property::sometimes(names::STALE_REPLICA, |_, s: &State| {
            s.r.iter().any(|r| r.imaged)
                && s.g.iter().any(|g| {
                    g.slots
                        .iter()
                        .any(|slot| slot.as_new && slot.join().is_some())
                })
        }),
        Property::sometimes(names::REPLAYED, |_, s: &State| {
            s.g.iter().any(|g| g.phase == Phase::Replaying)
        }),
        Property::sometimes(names::REPLAYED_AGAIN, |c, s: &State| {
            s.left.all_cuts + 2 <= c.bounds.all_cuts
                && s.g
                    .iter()
                    .any(|g| g.phase == Phase::Replaying && g.replay.next > 0)
        }),
        Property::sometimes(names::LET_GO, |c, s: &State| {
            let lost = s.left.all_cuts < c.bounds.all_cuts;
            let [g, _] = &s.g;
            lost && s.promise.acked > 0
                && g.phase == Phase::Serving
                && g.replay.is_empty()
                && !g.power_on
        }),
        Property::sometimes(names::KILLED_ONLY, |_, s: &State| {
            s.g.iter().any(|g| {
                let killed = |slot: usize| g.slots[slot].reported_intact && g.slots[slot].restarted;
                g.epoch > 1 && g.phase == Phase::Serving && slots(g.members).all(killed)
            })
        }),
        Property::sometimes(names::READ_BACK, |_, s: &State| {
            s.promise.seen > 0 && s.promise.seen == s.promise.submitted
        }),
    ]
}
