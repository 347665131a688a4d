//! [`Mirror`]: owns the parts, routes inputs to them, and runs them in order until none can make progress.

use std::sync::Arc;

use proto_base::assert_rule;
use proto_base::catalogue::Catalogue;
use proto_base::id::{AttachId, Epoch, RegionIndex};
use proto_base::mutant::{self, Mutant};
use proto_cluster::cluster::{MirrorIo, MirrorWait, Outlook};
use proto_frame::frame::{AttachInfo, Code, Kind, Reply, Request, WhatNext};

use super::dirty::{Activity, DirtyRegions};
use super::flush::Flusher;
use super::foreground::{self, Foreground};
use super::in_sync::{Decided, InSyncSet};
use super::layers::{self, Layers};
use super::mask::Mask;
use super::phase::{FinalFlush, Phase};
use super::range_lock::{LockOwner, Locks};
use super::reconcile::Reconciler;
use super::redefine::{Redefiner, SlotChange};
use super::repair::{self, Compared, Equaliser, Load};
use super::replay::ReplayBuffer;
use super::replicas::{Divergence, Purpose, Rejection, Replicas};
use super::resync::Resync;
use super::status;
use super::step::Step;
use super::take_over::{Decision, ForcedRecovery, LONE_SURVIVOR_WAIT_MS, Plan, Session};
use super::types::{
    Congestion, Desired, Event, FaultReason, Input, MirrorConfig, MirrorOp, MirrorStatus, Output,
    Proximity, SetDecision, StopReason,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CloseOutcome {
    /// No region is dirty.
    Clean,
    Unclean,
}

/// One mirror of an open volume. See the [module documentation](super).
pub struct Mirror {
    cfg: MirrorConfig,
    /// The volume's size, from the last [`Input::Grow`].
    volume_bytes: Option<u64>,
    phase: Phase,
    replicas: Replicas,
    locks: Locks,
    flusher: Flusher,
    set: InSyncSet,
    redefiner: Redefiner,
    recovery: ForcedRecovery,
    reconciler: Reconciler,
    dirty: DirtyRegions,
    replay: ReplayBuffer,
    layers: Layers,
    equaliser: Equaliser,
    foreground: Foreground,
    /// When a member was first left alone since the last reconciliation ended.
    first_alone_at: Option<u64>,
    /// The last result of [`Self::check_health`]. It is false from any input that could change that
    /// result until every part has run again.
    is_healthy: bool,
}

impl Mirror {
    /// Creates the mirror for a session that has just opened. It attaches to a replica after
    /// [`Input::LinkUp`].
    ///
    /// # Panics
    /// If the definition has no replicas or too many, or names a member that is not one of its
    /// replicas.
    pub fn new(now: u64, cfg: MirrorConfig) -> Self {
        assert!(!cfg.replicas.is_empty() && cfg.replicas.len() <= proto_base::limits::MAX_REPLICAS);
        let replicas = Replicas::new(now, &cfg);
        Self {
            volume_bytes: None,
            phase: Phase::opening(now),
            locks: Locks::default(),
            flusher: Flusher::new(),
            set: InSyncSet::new(&cfg, &replicas),
            redefiner: Redefiner::default(),
            recovery: ForcedRecovery::default(),
            reconciler: Reconciler::default(),
            dirty: DirtyRegions::default(),
            replay: ReplayBuffer::default(),
            layers: Layers::default(),
            equaliser: Equaliser::new(&cfg),
            foreground: Foreground::new(&cfg),
            first_alone_at: None,
            is_healthy: false,
            replicas,
            cfg,
        }
    }

    /// Handles one input and appends what must be done to `out`. `now` is in milliseconds on the
    /// session's clock, which never goes back.
    pub fn step(&mut self, now: u64, input: Input, out: &mut Vec<Output>) {
        if self.phase.has_ended() {
            return;
        }
        let step = &mut Step::new(now, out);
        self.is_healthy &= matches!(input, Input::Submit { .. } | Input::Reply { .. });
        match input {
            Input::Submit { id, op } => {
                self.foreground
                    .submit(step, id, op, self.phase.is_closing())
            }
            Input::Abort { id } => self.foreground.abort(step, &mut self.locks, id),
            Input::LinkUp { slot } => {
                let urgent = self.needs_replica();
                self.replicas[slot].on_link_up(now, urgent);
            }
            Input::LinkDown { slot } => self.replicas.on_link_down(slot),
            Input::Congested {
                congestion: Congestion::SlowReply,
                ..
            } => self.foreground.on_slow_reply(now),
            Input::Congested { slot, congestion } => {
                self.replicas.on_congestion(now, slot, congestion)
            }
            Input::Reach { slot, reach } => self.replicas.set_reach(slot, reach),
            Input::WritePath { path, position } => self.replicas.set_write_path(path, position),
            Input::Moved { slot, addr } => self.replicas[slot].on_moved(addr),
            Input::Reply {
                slot,
                tag,
                attach,
                reply,
            } => self.on_reply(step, slot, tag, attach, reply),
            Input::SetDecided(decision) => self.on_set_decided(step, decision),
            Input::Desire(desired) => self.on_desired(step, *desired),
            Input::Recover if self.phase.is_opening() => self.recovery.request(),
            Input::Recover => self.reconciler.on_forced_recovery(),
            Input::LimitResync(limit) => self.equaliser.throttle_mut().set_rate_limit(now, limit),
            Input::Grow {
                blocks,
                volume_bytes,
            } => self.grow(step, blocks, volume_bytes),
            Input::Catalogue(catalogue) => self.layers.offer(catalogue),
            Input::Seal {
                version,
                generation,
            } => self.layers.seal(&self.replicas, version, generation),
            Input::Close if self.phase.is_closing() => {}
            Input::Close => self.begin_close(step),
            Input::Tick => self.on_tick(step),
        }
        self.end_step(step);
    }

    /// A [step](Self::step) with [`Input::Submit`], without the cost of moving an `Input`.
    #[inline]
    pub(crate) fn step_submit(&mut self, now: u64, id: u64, op: MirrorOp, out: &mut Vec<Output>) {
        if !self.phase.has_ended() {
            let step = &mut Step::new(now, out);
            self.foreground
                .submit(step, id, op, self.phase.is_closing());
            self.end_step(step);
        }
    }

    /// A [step](Self::step) with [`Input::Reply`], without the cost of moving an `Input`.
    #[inline]
    pub(crate) fn step_reply(
        &mut self,
        now: u64,
        slot: usize,
        tag: u64,
        attach: AttachId,
        reply: Reply,
        out: &mut Vec<Output>,
    ) {
        if !self.phase.has_ended() {
            let step = &mut Step::new(now, out);
            self.on_reply(step, slot, tag, attach, reply);
            self.end_step(step);
        }
    }

    /// Runs the parts after an input.
    fn end_step(&mut self, step: &mut Step) {
        if !self.advance_healthy(step) {
            self.is_healthy = false;
            self.advance(step);
            self.is_healthy = self.check_health();
        }
    }

    pub(crate) fn make_points_often(&mut self) {
        self.dirty.points.set_eager();
    }

    /// A volume of `volume_bytes` uses this many of the mirror's blocks. Sizes never fall (R13).
    pub(crate) fn set_used_blocks(&mut self, blocks: u64, volume_bytes: u64) {
        if self.volume_bytes <= Some(volume_bytes) {
            self.equaliser.set_used_blocks(blocks);
        }
    }

    pub(crate) fn limit_hold_outs(&mut self, longest_ms: u64) {
        self.replicas.limit_hold_outs(longest_ms);
    }

    /// Sets how near a replica is, which affects only later reads.
    pub(crate) fn set_proximity(&mut self, slot: usize, proximity: Proximity) {
        self.foreground.set_proximity(slot, proximity);
    }

    /// Whether nothing is in progress, so that ticks may be as rare as
    /// [`REST_TICK_MS`](super::REST_TICK_MS). An absent replica needs no ticks, because its return
    /// is an input.
    pub fn at_rest(&self) -> bool {
        let busy = || {
            self.replicas
                .matching(|slot| !slot.is_member() && (slot.is_linked() || slot.attach().is_some()))
        };
        self.phase.is_serving()
            && self.foreground.is_empty()
            && self.replicas.in_flight().is_empty()
            && self.equaliser.is_idle()
            && !self.set.is_changing()
            && !self.flusher.has_unflushed()
            && !self.equaliser.has_turns()
            && !Equaliser::has_background(&self.reconciler, &self.replicas)
            && busy().is_empty()
    }

    /// Whether the mirror serves requests.
    pub fn is_serving(&self) -> bool {
        self.phase.is_serving()
    }

    /// Whether the mirror serves and has nothing left to reconcile. From then on, the session can
    /// replay every write that it acknowledges (R9).
    pub fn is_settled(&self) -> bool {
        self.phase.is_serving() && self.reconciler.is_done()
    }

    /// Whether every write that this session or an earlier one acknowledged is durable on every
    /// in-sync replica (R9).
    pub(crate) fn has_nothing_to_flush(&self) -> bool {
        self.is_settled()
            && self.replay.is_complete()
            && (self.replay.is_empty() || mutant::is(Mutant::FlushSkipsWrites))
            && !self.set.is_changing()
            && self.set.all_required_attached(&self.replicas)
    }

    /// The number of requests in flight to replicas, not counting attaches. For tests and
    /// assertions.
    pub fn sent_requests(&self) -> usize {
        self.replicas
            .in_flight()
            .count(|sent| sent.purpose != Purpose::Attach)
    }

    fn replica_wait(&self) -> Option<MirrorWait> {
        let outlook = match &self.phase {
            Phase::Opening { opening, .. } => {
                opening.outlook(&self.cfg, &self.replicas, &self.set, self.session_facts())
            }
            _ if self.reconciler.blocked().is_empty() => return None,
            _ => Outlook::Blocked,
        };
        let at_risk = status::regions_at_risk(
            &outlook,
            &self.replicas,
            &self.set,
            &self.reconciler,
            &self.dirty,
        );
        Some(MirrorWait {
            mirror: self.cfg.mirror,
            outlook,
            at_risk,
        })
    }

    /// The mirror's state, for operators.
    pub fn status(&self) -> MirrorStatus {
        let Self {
            replicas,
            set,
            reconciler,
            equaliser,
            ..
        } = self;
        let waits =
            status::wait_reason(&self.phase, replicas, set, reconciler, self.cfg.min_in_sync);
        MirrorStatus {
            mirror: self.cfg.mirror,
            set: set.view(replicas, self.dirty.last_clear()),
            replicas: replicas
                .all()
                .iter()
                .map(|slot| replicas[slot].status(set.members().contains(slot)))
                .collect(),
            wait_code: waits.as_ref().map(|reason| reason.code),
            waits: waits.map(|reason| reason.cause),
            replica_wait: self.replica_wait(),
            in_flight: self.foreground.len(),
            dirty_regions: self.dirty.len(),
            unsettled: reconciler.remaining(),
            copied_bytes: equaliser.copy_log().copied_bytes(),
            reconciled_bytes: equaliser.copy_log().reconciled_bytes(),
            compared_bytes: equaliser.compared_bytes(),
            restamped_blocks: equaliser.copy_log().recomputed_blocks(),
            io: MirrorIo {
                slowest: replicas
                    .in_flight()
                    .straggler()
                    .map(|slot| replicas[slot].def().replica),
                ..MirrorIo::default()
            },
            failure: None,
            failure_reason: None,
            at: 0,
        }
    }

    // ---- lending parts to each other ----

    fn foreground(&mut self) -> (&mut Foreground, foreground::Context<'_>) {
        let Self {
            foreground,
            replicas,
            locks,
            flusher,
            dirty,
            reconciler,
            replay,
            equaliser,
            set,
            phase,
            ..
        } = self;
        let generation = self.layers.generation();
        let is_healthy = self.is_healthy;
        (
            foreground,
            foreground::Context {
                replicas,
                locks,
                flusher,
                dirty,
                reconciler,
                replay,
                equaliser,
                set,
                phase,
                generation,
                is_healthy,
            },
        )
    }

    fn equaliser(&mut self) -> (&mut Equaliser, repair::Context<'_>) {
        let Self {
            equaliser,
            replicas,
            locks,
            dirty,
            reconciler,
            set,
            flusher,
            layers,
            ..
        } = self;
        (
            equaliser,
            repair::Context {
                replicas,
                locks,
                dirty,
                reconciler,
                set,
                flusher,
                layers,
            },
        )
    }

    fn resync(&mut self) -> (Resync<'_>, &Foreground) {
        let watermark = self.layers.watermark();
        let Self {
            replicas,
            flusher,
            dirty,
            set,
            reconciler,
            foreground,
            ..
        } = self;
        (
            Resync {
                replicas,
                flusher,
                dirty,
                set,
                reconciler,
                watermark,
            },
            foreground,
        )
    }

    // ---- the main loop ----

    /// Whether every replica is an attached member, and no change of the set, the definition or the
    /// catalogue is pending.
    fn check_health(&self) -> bool {
        let all = self.replicas.all();
        self.phase.is_serving()
            && self.set.members() == all
            && self.set.live_members(&self.replicas) == all
            && self.set.meets_minimum()
            && !self.set.has_awaited()
            && !self.set.is_changing()
            && self.redefiner.is_idle()
            && self.layers.is_idle()
    }

    /// The fast path of [`Self::advance`], with the same outputs: it leaves out the parts that have
    /// nothing to do in a healthy mirror. Returns false if they must run.
    fn advance_healthy(&mut self, step: &mut Step) -> bool {
        // A request's reply can stop the session, fault a replica, or leave a region to reconcile
        // or repair.
        let is_quiet = self.is_healthy
            && self.phase.is_serving()
            && !self.replicas.has_faults()
            && !step.needs_recheck()
            && self.reconciler.is_idle()
            && self.equaliser.has_nothing_to_do();
        if !is_quiet {
            return false;
        }
        debug_assert!(
            self.check_health(),
            "a request or its reply has changed the mirror's health"
        );
        self.advance_requests(step);
        if self.dirty.needs_advance(step.now) {
            self.advance_dirty(step);
        }
        if self.dirty.points.needs_advance() && !self.layers.has_frozen_layers() {
            self.advance_points(step);
        }
        !self.needs_another_pass(step)
    }

    fn needs_another_pass(&self, step: &Step) -> bool {
        self.replicas.has_faults()
            || self.locks.has_grants()
            || step.needs_recheck()
            || self.equaliser.needs_poll()
    }

    /// Runs every part in turn, and repeats while one of them has left work for another.
    ///
    /// Evictions come first, so that no later part counts a faulted replica. The in-sync set
    /// advances before the requests, so that an acknowledgement is judged by the set as it is after
    /// this input (R2).
    fn advance(&mut self, step: &mut Step) {
        loop {
            while let Some((slot, reason)) = self.replicas.next_fault() {
                // A member that refuses a write would refuse it again after a wait.
                let may_recover = !matches!(
                    reason,
                    FaultReason::CopyRefused
                        | FaultReason::Refused(Code::NoSpace | Code::WriteFailed)
                );
                let was_member = self.replicas[slot].is_member();
                self.evict(step, slot, reason);
                if may_recover && was_member && self.must_wait_as_lone_survivor(step.now) {
                    self.reopen(step);
                }
            }
            if self.phase.has_ended() {
                return;
            }
            self.attach_where_due(step);
            self.advance_opening(step);
            self.advance_replay(step);
            self.advance_membership(step);
            self.advance_layers(step);
            self.advance_repair(step);
            self.advance_requests(step);
            self.advance_dirty(step);
            self.advance_points(step);
            self.advance_close(step);
            if !self.needs_another_pass(step) {
                // This comes last, so that the flush for an eviction does not wait behind the
                // payloads.
                return self.replicas.supply_stranded(step);
            }
        }
    }

    /// Whether the only attached member has lost its cache, and has not been compared with the others
    /// since. It must wait for them like any lone survivor (R8). If a second member returns and
    /// fails again and again, only the failures within one such wait count.
    fn must_wait_as_lone_survivor(&mut self, now: u64) -> bool {
        let live = self.set.live_members(&self.replicas);
        let is_unchecked = |slot| self.replicas.attach(slot).has_unlisted_loss();
        live.len() == 1
            && live.iter().all(is_unchecked)
            && !self.phase.has_ended()
            && !mutant::is(Mutant::LoneSurvivorHurries)
            && now < *self.first_alone_at.get_or_insert(now) + LONE_SURVIVOR_WAIT_MS
    }

    fn attach_where_due(&mut self, step: &mut Step) {
        if !matches!(self.phase, Phase::Closing(_)) {
            let urgent = self.needs_replica();
            self.replicas.attach_where_due(step, urgent, |replicas| {
                self.set.view(replicas, self.dirty.last_clear())
            });
        }
    }

    /// Whether requests may be waiting for an absent replica.
    fn needs_replica(&self) -> bool {
        !self.phase.is_serving()
            || !self.set.meets_minimum()
            || !self.reconciler.blocked().is_empty()
    }

    /// Advances the in-sync set, reconciliation, joins and the definition.
    fn advance_membership(&mut self, step: &mut Step) {
        if !self.phase.runs_requests() {
            return;
        }
        let Self {
            replicas,
            set,
            flusher,
            reconciler,
            ..
        } = self;
        let has_member = set.advance(step, replicas, flusher);
        if !has_member {
            return self.reopen(step);
        }
        self.replay.observe_flushes(replicas, set);
        let has_reconciled = reconciler.advance(step, replicas, set, flusher);
        if has_reconciled {
            self.first_alone_at = None;
            self.replay.on_reconciled();
            self.foreground.on_reconciled();
        }
        if self.phase.is_serving() {
            let (mut resync, writes) = self.resync();
            resync.advance(step, writes);
            let is_equalising = |slot| self.equaliser.regions_on(slot).next().is_some();
            self.redefiner.advance(
                step,
                &mut self.replicas,
                &mut self.set,
                self.reconciler.is_done(),
                is_equalising,
            );
        }
    }

    fn advance_layers(&mut self, step: &mut Step) {
        let is_idle = self.equaliser.is_idle() || mutant::is(Mutant::CatalogueDuringRun);
        if is_idle && !matches!(self.phase, Phase::Replaying { .. }) {
            self.layers.adopt();
        }
        if self.phase.runs_requests() {
            let Self {
                replicas,
                flusher,
                set,
                foreground,
                ..
            } = self;
            let is_reconciled = self.reconciler.is_done();
            let has_write_before = |it| foreground.has_write_before(it);
            self.layers.advance(
                step,
                layers::Context {
                    replicas,
                    flusher,
                    set,
                    is_reconciled,
                    has_write_before,
                },
            );
        }
    }

    fn advance_repair(&mut self, step: &mut Step) {
        for region in self.equaliser.take_regions_to_poll() {
            let (equaliser, mut cx) = self.equaliser();
            if let Some(Compared { id, comparison }) = equaliser.poll(step, &mut cx, region) {
                self.foreground.on_compared(step, id, comparison);
            }
        }
        if self.phase.runs_requests() {
            let load = Load {
                closing: self.phase.is_closing(),
                last_request_at: self.foreground.last_request_at(),
            };
            let (equaliser, mut cx) = self.equaliser();
            equaliser.schedule(step, &mut cx, load);
        }
    }

    /// Passes granted locks to their owners, advances the volume's requests, and starts a flush if
    /// one is due.
    fn advance_requests(&mut self, step: &mut Step) {
        while let Some(owner) = self.locks.next_grant() {
            match owner {
                LockOwner::Op(id) => {
                    let (foreground, mut cx) = self.foreground();
                    foreground.on_locked(step, &mut cx, id);
                }
                LockOwner::Region(region) => {
                    let (equaliser, mut cx) = self.equaliser();
                    equaliser.on_locked(step, &mut cx, RegionIndex(region));
                }
            }
        }
        // A request or its reply neither ends a flush nor adds a write that an earlier flush covers
        // (R9).
        let may_trim = !self.is_healthy || mutant::is(Mutant::FlushCountsFromHeader);
        if may_trim && !matches!(self.phase, Phase::Replaying { .. }) {
            self.replay.trim(&self.replicas, &self.set, &self.flusher);
        }
        if self.foreground.needs_advance(step) {
            let (foreground, mut cx) = self.foreground();
            foreground.advance(step, &mut cx);
        }
        let required = if self.is_healthy {
            self.set.members()
        } else {
            self.set.required(&self.replicas)
        };
        self.flusher.advance(step, &mut self.replicas, required);
    }

    /// A round of consistency points ends whenever the replicas may differ, and pauses during
    /// repairs (W11). A replica with a snapshot area keeps no recent blocks, and ignores the points
    /// until it has folded that area.
    fn advance_points(&mut self, step: &mut Step) {
        let are_equal = self.phase.is_serving()
            && self.set.live_members(&self.replicas) == self.replicas.all()
            && !self.set.is_changing()
            && !self.replicas.has_faults()
            && self.reconciler.is_idle();
        if !are_equal || self.layers.has_frozen_layers() {
            self.dirty.points.interrupt();
        } else if self.equaliser.is_between_runs() {
            self.dirty.points.advance(
                step,
                self.cfg.epoch,
                &mut self.replicas,
                &mut self.flusher,
                &self.foreground,
            );
        }
    }

    fn advance_dirty(&mut self, step: &mut Step) {
        self.dirty.finish_clear();
        if self.phase.runs_requests() {
            let activity = Activity {
                closing: self.phase.is_closing(),
                last_request_at: self.foreground.last_request_at(),
                is_equalising: |region| {
                    self.equaliser.is_running(region) || self.equaliser.rescues().contains(&region)
                },
            };
            self.dirty.start_clear(
                step,
                &mut self.replicas,
                &self.set,
                &mut self.flusher,
                &self.reconciler,
                activity,
            );
        }
    }

    // ---- inputs ----

    fn on_tick(&mut self, step: &mut Step) {
        let attach_optional = match &mut self.phase {
            Phase::Opening { opening, .. } => opening.on_tick(step.now, &self.replicas, &self.set),
            _ => false,
        };
        let is_sole_write =
            |id, slot| self.set.members() == Mask::one(slot) && self.foreground.is_writing(id);
        self.replicas.check_relays(step);
        self.replicas.check_timeouts(step.now, |sent| {
            sent.timeout_ms(attach_optional, is_sole_write)
        });
        let (foreground, mut cx) = self.foreground();
        foreground.hedge_late_reads(step, &mut cx);
    }

    /// Passes a reply to the part that sent the request.
    fn on_reply(&mut self, step: &mut Step, slot: usize, tag: u64, attach: AttachId, reply: Reply) {
        // The node answers these, so they say nothing about what the replica has received.
        if reply.kind() == Kind::Turn {
            return self
                .equaliser
                .on_turn(step, &mut self.replicas, tag, &reply);
        }
        let Some(sent) = self.replicas.accept_reply(step, slot, tag, attach, &reply) else {
            return;
        };
        self.is_healthy &= matches!(sent.purpose, Purpose::Op(_));
        match reply {
            // With these codes, `block` carries the epoch in which the replica is attached.
            Reply::Failed { code, block, .. } if code.what_next() == WhatNext::Stop => {
                return self.stop(
                    step,
                    self.replicas[slot].fenced_by(Epoch(block), self.cfg.epoch, self.set.version()),
                );
            }
            Reply::Read { .. } => self.foreground.record_read_latency(
                step.now,
                slot,
                step.now.saturating_sub(sent.at),
            ),
            _ => {}
        }
        match (sent.purpose, reply) {
            (Purpose::Op(id), reply) => {
                let (foreground, mut cx) = self.foreground();
                foreground.on_reply(step, &mut cx, id, slot, reply);
            }
            (Purpose::AbandonedRead, reply) => {
                let (foreground, mut cx) = self.foreground();
                foreground.on_abandoned_reply(step, &mut cx, slot, &reply);
            }
            (Purpose::Replay(index), reply) => {
                if let Phase::Replaying { replay, .. } = &mut self.phase {
                    replay.on_reply(&mut self.replicas, slot, index, &reply);
                }
            }
            (Purpose::Equalise(region), reply) => {
                let (equaliser, mut cx) = self.equaliser();
                if let Some(Compared { id, comparison }) =
                    equaliser.on_reply(step, &mut cx, region, slot, tag, reply)
                {
                    self.foreground.on_compared(step, id, comparison);
                }
            }
            (Purpose::Attach, Reply::Attached(info)) => self.on_attached(step, slot, info),
            (Purpose::Attach, Reply::Failed { code, .. }) => {
                self.replicas[slot].on_attach_refused(code);
                self.replicas.fault_for_code(slot, code);
            }
            (
                Purpose::StoreCatalogue {
                    version,
                    watermark: asked,
                },
                Reply::Catalogue { watermark, room },
            ) => {
                Layers::on_stored(
                    step,
                    &mut self.replicas,
                    slot,
                    version,
                    asked,
                    watermark,
                    room,
                );
                if self.replicas.attach(slot).is_standby() {
                    self.put_to_use(step, slot);
                }
            }
            (Purpose::List, Reply::Regions(window)) => {
                self.replicas.on_window(step, slot, tag, &window)
            }
            (
                Purpose::List,
                Reply::Recent {
                    has_unlisted_loss,
                    blocks,
                },
            ) => self
                .replicas
                .on_recent(step, slot, has_unlisted_loss, blocks),
            // An older node has been asked for a region instead.
            (Purpose::ConsistencyPoint(number), Reply::Done(_) | Reply::Regions(_)) => {
                self.dirty.points.on_reply(slot, number)
            }
            (purpose, Reply::Done(_)) => self.on_done(step, slot, purpose),
            (purpose, Reply::FlushedFoundBad { first, count })
                if first
                    .0
                    .checked_add(count)
                    .is_some_and(|end| end <= self.replicas.regions()) =>
            {
                self.on_bad_map(slot, first, count);
                self.on_done(step, slot, purpose);
            }
            (_, reply) => self.replicas.fault_for_reply(slot, &reply),
        }
    }

    /// A request that returns no data has succeeded.
    fn on_done(&mut self, step: &mut Step, slot: usize, purpose: Purpose) {
        match purpose {
            Purpose::Flush(flush) => self.flusher.on_reply(step, &mut self.replicas, slot, flush),
            Purpose::ClearDirty => self.dirty.on_reply(&mut self.replicas, slot),
            Purpose::StoreSet(version) => self.set.on_stored(&mut self.replicas, slot, version),
            Purpose::MarkAllDirty => self.resync().0.on_marked(slot),
            _ => {}
        }
    }

    /// A flush reply names regions under a damaged block-map page (R10). A write can find such a
    /// page without failing, so the replica reports it with its next flush.
    fn on_bad_map(&mut self, slot: usize, first: RegionIndex, count: u32) {
        for region in (first.0..first.0 + count).map(RegionIndex) {
            self.replicas.attach_mut(slot).on_bad_map(region);
            self.equaliser.on_bad_map(region);
        }
        // The next flush may name more regions.
        self.flusher.request();
    }

    /// Adopts a larger size. A replica holds later requests until it has grown, and fails them if
    /// it cannot, so nothing here waits for it.
    fn grow(&mut self, step: &mut Step, blocks: u64, volume_bytes: u64) {
        if blocks < self.cfg.blocks || self.volume_bytes >= Some(volume_bytes) {
            return;
        }
        self.cfg.blocks = blocks;
        self.volume_bytes = Some(volume_bytes);
        self.replicas.grow(blocks);
        self.foreground.grow(blocks);
        self.equaliser.grow(blocks);
        for slot in self.replicas.matching(|slot| slot.is_answered()).iter() {
            self.replicas.send(
                step,
                slot,
                Purpose::Grow,
                Request::Grow {
                    blocks,
                    volume_bytes,
                },
            );
        }
    }

    fn on_attached(&mut self, step: &mut Step, slot: usize, mut info: AttachInfo) {
        // The replica missed a resize.
        if let Some(volume_bytes) = self.volume_bytes
            && info.blocks < self.cfg.blocks
        {
            info.blocks = self.cfg.blocks;
            if !mutant::is(Mutant::ReturnsSmall) {
                self.replicas.send(
                    step,
                    slot,
                    Purpose::Grow,
                    Request::Grow {
                        blocks: info.blocks,
                        volume_bytes,
                    },
                );
            }
        }
        // A mirror that serves has gone on without that set, so neither side is simply newer (R8).
        let lost = self.set.find_lost(&self.replicas, &info.set);
        let lost = lost.filter(|_| self.phase.is_opening());
        let version = lost.map_or(self.set.newest_version(), |lost| lost.version);
        match self.replicas[slot].on_attached(info, &self.cfg, version) {
            Err(Rejection::Stop(reason)) => self.stop(step, reason),
            Err(Rejection::WrongSize) => self.replicas.fault(slot, FaultReason::Nonsense),
            Ok(()) => {
                if let Some(lost) = lost {
                    self.set.recall(step, &self.replicas, lost);
                }
                self.put_to_use(step, slot)
            }
        }
    }

    /// Goes on with a replica that has attached, once it has the catalogue (S1).
    fn put_to_use(&mut self, step: &mut Step, slot: usize) {
        let has_catalogue = self
            .layers
            .has_catalogue_or_send(step, &mut self.replicas, slot);
        if !has_catalogue {
            return;
        }
        if self.phase.is_opening() {
            self.replicas.request_listing(step, slot)
        } else {
            self.start_join(step, slot)
        }
    }

    fn start_join(&mut self, step: &mut Step, slot: usize) {
        self.equaliser.on_join_started(step.now, slot);
        self.resync().0.start(step, slot);
    }

    fn on_desired(&mut self, step: &mut Step, desired: Desired) {
        self.cfg.min_in_sync = desired.min_in_sync;
        self.set.set_minimum(desired.min_in_sync);
        self.equaliser
            .throttle_mut()
            .set_rebuild_limit(step.now, desired.rebuild_limit);
        self.replicas
            .set_maintenance(desired.in_maintenance.clone());
        self.redefiner.desire(desired);
        step.request_recheck();
    }

    fn on_set_decided(&mut self, step: &mut Step, decision: SetDecision) {
        match self.redefiner.on_decision(step.now, &decision) {
            Some(SlotChange::Add(def)) => self.replicas.add(step, def),
            Some(SlotChange::Remove(slot)) => {
                // It may have begun to join again.
                self.evict(step, slot, FaultReason::Retired);
                self.replicas.remove(step, slot);
            }
            None => {}
        }
        match self.set.on_decision(step, &mut self.replicas, decision) {
            Decided::Ignored => {}
            Decided::Superseded => self.stop(step, StopReason::Superseded),
            Decided::TooOld => {
                let reason = StopReason::MetadataIsOld {
                    replica: self.replicas.ids_of(self.set.members())[0],
                    epoch: self.cfg.epoch,
                    version: self.set.newest_version(),
                };
                self.stop(step, reason)
            }
            Decided::Adopted { promoted } => {
                if promoted {
                    self.equaliser.on_new_member();
                }
                // Step 4 of an eviction (R2). A mirror that is still opening or replaying stores
                // the set when it begins to serve.
                if self.phase.runs_requests() {
                    self.store_set(step);
                }
            }
        }
    }

    fn store_set(&mut self, step: &mut Step) {
        self.set
            .store(step, &mut self.replicas, self.dirty.last_clear());
    }

    /// Ends a replica's attach, and has every part stop waiting for it (R2, R4).
    ///
    /// This is step 1 of an eviction. A member stays in the committed set, so no write is
    /// acknowledged until `in_sync` has taken the other steps. The regions with a change in flight
    /// are recorded as missed, because that change may not have reached the replica.
    fn evict(&mut self, step: &mut Step, slot: usize, reason: FaultReason) {
        let written = self
            .foreground
            .regions_being_written()
            .map(|region| (region, Divergence::Stale));
        let equalised = self.equaliser.regions_on(slot).map(|region| {
            let is_pending = self.reconciler.pending().contains(region);
            (region, Divergence::stale_if(is_pending))
        });
        let serving = self.phase.is_serving();
        let in_doubt = written.chain(equalised);
        let dirty = self.dirty.iter();
        let Some(unanswered) = self
            .replicas
            .evict(step, slot, reason, serving, in_doubt, dirty)
        else {
            return;
        };
        self.flusher.on_evicted(slot);
        self.equaliser
            .on_evicted(&mut self.replicas, slot, &unanswered);
        self.dirty.on_evicted(slot);
        self.reconciler.on_evicted(slot);
        self.foreground.on_evicted(slot);
        if let Phase::Replaying { replay, .. } = &mut self.phase {
            replay.on_evicted(slot);
        }
        step.request_recheck();
    }

    // ---- opening ----

    fn advance_opening(&mut self, step: &mut Step) {
        if !self.phase.is_opening() {
            return;
        }
        let silent = self.set.members() - self.replicas.matching(|slot| slot.is_answered());
        self.recovery.note_silent_members(silent);
        let session = Session {
            forced: self.recovery.abandons(step.now, &self.replicas, silent),
            ..self.session_facts()
        };
        let Phase::Opening { opening, .. } = &mut self.phase else {
            return;
        };
        match opening.poll(step.now, &self.cfg, &mut self.replicas, &self.set, session) {
            Decision::Wait => {}
            Decision::Open(plan) => self.take_over(step, *plan),
            // The first replica to return must not become the set before the others have had time
            // to follow.
            Decision::NoMember { fallback } if fallback.is_empty() => self.recovery.restart_grace(),
            Decision::NoMember { fallback } => {
                if self.recovery.grace_expired(step.now) {
                    self.force_members(step, fallback);
                }
            }
        }
    }

    /// What the session contributes to a take-over that is not forced.
    fn session_facts(&self) -> Session {
        Session {
            forced: false,
            restores_writes: self.replay.restores_writes(),
            replay_complete: self.replay.is_complete(),
            has_replay: self.has_replay(),
            has_reported_loss: self.replay.is_recovering_from_loss(),
            sealed: self.layers.required(),
        }
    }

    /// Whether a replay restores every checksum that the members may have lost (R10).
    fn knows_every_write(&self) -> bool {
        self.replay.is_complete() && !mutant::is(Mutant::SurvivorRecomputes)
    }

    fn has_replay(&self) -> bool {
        !self.replay.is_empty()
            || self.knows_every_write() && self.foreground.interrupted_writes().next().is_some()
    }

    /// Applies the take-over plan (R8).
    ///
    /// 1. The reconciler takes the regions that may differ, and holds back the requests for them.
    /// 2. It compares only the recent blocks, if the members' lists allow that (W11).
    /// 3. The replicas that the plan keeps become members. Every other attached replica starts to
    ///    join.
    /// 4. A loss of acknowledged writes fails the open flushes, and is reported before any request
    ///    is served.
    /// 5. The mirror replays its buffer if the plan says so (R9), and then serves.
    fn take_over(&mut self, step: &mut Step, mut plan: Plan) {
        self.assert_plan(step.now, &plan);
        self.recovery.finish();
        self.set.on_take_over(plan.keep);
        plan.regions.hold_reads |= self.set.has_awaited();
        self.dirty.observe_clear(plan.last_clear);
        self.dirty
            .add_inherited(step.now, &plan.dirty, self.flusher.next());
        step.log(Event::TookOver {
            kept: self.replicas.ids_of(plan.keep),
            dirty: plan.dirty.len(),
            blocked: 0,
            awaited: Vec::new(),
        });
        self.replay
            .on_take_over(plan.flush_suffices.then(|| self.flusher.next()));
        // Beside an intact member nothing is replayed, so a killed member may still lack checksums.
        let is_replayed = self.knows_every_write() && (plan.replay || !self.has_replay());
        self.reconciler.start(plan.regions, is_replayed);
        if let Some(recent) = self.dirty.points.take_over(&self.replicas, plan.keep) {
            self.reconciler.narrow(recent);
        }
        for slot in self.replicas.matching(|slot| slot.is_answered()).iter() {
            if plan.keep.contains(slot) {
                self.replicas[slot].keep(step.now);
                continue;
            }
            if self.set.members().contains(slot) {
                self.replicas[slot].drop_as_restarted();
            }
            let has_catalogue = self
                .layers
                .has_catalogue_or_send(step, &mut self.replicas, slot);
            if has_catalogue {
                self.start_join(step, slot);
            }
        }
        if plan.report_loss {
            self.replay.on_loss_reported();
            self.foreground.on_data_loss(step);
            if !mutant::is(Mutant::SilentLoss) {
                step.emit(Output::PowerOn { own: false });
            }
        }
        if plan.replay {
            self.start_replay(step);
        } else {
            self.begin_serving(step);
        }
        if !self.replay.is_empty() {
            self.flusher.add_unflushed(step.now, 0);
        }
    }

    /// Checks a take-over plan against the session's own state.
    fn assert_plan(&self, now: u64, plan: &Plan) {
        let members = self.set.members();
        assert_rule!(
            R8,
            !plan.keep.is_empty() && plan.keep.within(members) && !self.set.is_in_doubt(),
            "a take-over keeps replicas of the committed set"
        );
        for slot in plan.keep.iter() {
            assert_rule!(
                R8,
                !self.replicas.attach(slot).needs_full_resync(),
                "a recreated or rolled-back replica is not kept"
            );
        }
        let is_fenced = members.within(self.replicas.matching(|slot| slot.is_answered()));
        assert_rule!(
            R3,
            is_fenced && !plan.report_loss || now >= self.cfg.old_lease_until,
            "a new owner waits for the old lease, unless it has fenced every replica and reports no loss"
        );
        assert_rule!(
            R3,
            plan.keep == members || plan.regions.hold_reads,
            "reads wait until the replicas that are left out have left the set"
        );
    }

    /// Begins to rewrite the buffered writes (R9). The writes that were in flight follow them,
    /// because those may have changed blocks without their checksums (R10).
    fn start_replay(&mut self, step: &mut Step) {
        let mut interrupted = Vec::new();
        if self.knows_every_write() {
            interrupted.extend(self.foreground.interrupted_writes().cloned());
        }
        // A member may refuse such a write, so its regions are reconciled like those of a failed
        // one.
        for write in &interrupted {
            self.reconciler.on_failed_write(write.block, write.count);
        }
        let replay = self
            .replay
            .start_replay(step, self.layers.catalogue(), interrupted);
        self.phase.enter(Phase::Replaying {
            replay,
            then_close: self.phase.is_closing(),
        });
    }

    /// A forced recovery with no member available: these replicas become the whole set.
    fn force_members(&mut self, step: &mut Step, members: Mask) {
        for slot in members.iter() {
            self.replicas.attach_mut(slot).force_trust();
        }
        self.recovery.restart_grace();
        // They lack everything written since they left, flushed or not, so the loss is reported.
        // Replaying only the latest writes onto them would produce contents that the volume never
        // had.
        self.replay = ReplayBuffer::default();
        self.layers.on_forced_member();
        self.foreground.on_data_loss(step);
        step.emit(Output::PowerOn { own: true });
        self.set.propose(step, &self.replicas, members);
    }

    /// The buffer keeps its writes until a flush after the replay, so a second loss of all caches
    /// only repeats the replay (R9).
    fn advance_replay(&mut self, step: &mut Step) {
        let Phase::Replaying { replay, .. } = &mut self.phase else {
            return;
        };
        if self.set.live_members(&self.replicas).is_empty() {
            self.reopen(step);
        } else if replay.advance(
            step,
            &mut self.replicas,
            &mut self.dirty,
            self.flusher.next(),
        ) {
            self.replay.on_replayed(self.flusher.request());
            self.begin_serving(step);
        }
    }

    fn begin_serving(&mut self, step: &mut Step) {
        assert_rule!(
            R12,
            !self.set.live_members(&self.replicas).is_empty(),
            "a mirror without an in-sync replica waits"
        );
        // The members learn this before the set can shrink, so that no later session recomputes a
        // checksum there (R10).
        if !self.reconciler.checksums_may_lag() {
            for slot in self.set.live_members(&self.replicas).iter() {
                if self.replicas.attach(slot).info().suspect > 0 {
                    self.replicas.send(
                        step,
                        slot,
                        Purpose::ClearSuspect,
                        Request::Settle {
                            entries: Vec::new(),
                        },
                    );
                }
            }
        }
        // A member's stored set is old if it restarted, or if an owner died after committing a
        // removal. The set must not be stored before this point: a later session assumes that a
        // member which has it holds every acknowledged write.
        if self
            .set
            .needs_storing(&self.replicas, self.cfg.epoch, self.dirty.last_clear())
        {
            self.store_set(step);
        }
        let then_close = self.phase.is_closing();
        self.phase.enter(Phase::Serving);
        step.request_recheck();
        if then_close {
            self.begin_close(step);
        }
    }

    /// Every member is lost. What was known about the replicas is void, and take-over starts again.
    ///
    /// The replay buffer, the dirty regions and the open requests survive, because the new
    /// take-over needs them (R9). So does a proposal that is in doubt, because raft may still
    /// commit it (R2).
    fn reopen(&mut self, step: &mut Step) {
        if matches!(self.phase, Phase::Closing(_)) && self.replay.is_empty() {
            return self.finish_close(step, CloseOutcome::Unclean);
        }
        self.replicas.reset(step);
        self.locks = Locks::default();
        self.flusher.reset();
        self.set.reset(step, &self.replicas);
        self.recovery.finish();
        self.reconciler.reset();
        self.dirty.reset(self.flusher.next());
        self.equaliser.reset();
        self.layers.reset();
        self.foreground.reset(step);
        self.phase.enter(self.phase.reopening(step.now));
    }

    // ---- closing ----

    fn begin_close(&mut self, step: &mut Step) {
        // A replay that is still to come needs the interrupted writes. The close begins again after
        // it.
        let awaits_replay = self.phase.is_opening() && !self.replay.is_empty();
        if !awaits_replay || self.foreground.interrupted_writes().next().is_none() {
            self.foreground.end_writes_below_minimum(step, &self.set);
        }
        match &mut self.phase {
            // There is nothing to replay. Dirty regions stay dirty.
            Phase::Opening { .. } if self.replay.is_empty() => {
                self.finish_close(step, CloseOutcome::Unclean)
            }
            Phase::Opening { then_close, .. } | Phase::Replaying { then_close, .. } => {
                *then_close = true
            }
            _ => {
                self.phase.enter(Phase::Closing(FinalFlush::default()));
                // Joins stop here, so a write that was waiting for one must be re-examined.
                step.request_recheck();
            }
        }
    }

    /// Takes the next step of a close:
    ///
    /// 1. The open requests and runs end.
    /// 2. Every live member completes a flush that began after them (R9).
    /// 3. The dirty bits are cleared, if every replica is in sync (R6).
    /// 4. The replicas are detached.
    ///
    /// A crash at any step leaves dirty bits set, and the next session reconciles their regions.
    fn advance_close(&mut self, step: &mut Step) {
        let Phase::Closing(final_flush) = &mut self.phase else {
            return;
        };
        self.foreground.end_writes_below_minimum(step, &self.set);
        if !self.foreground.is_empty() || !self.equaliser.is_idle() {
            return final_flush.invalidate();
        }
        if self.set.is_changing() || self.dirty.is_clearing() {
            return;
        }
        let is_flushed = final_flush.poll(step, &mut self.replicas, &self.set, &mut self.flusher);
        if !is_flushed {
            return;
        }
        // Dirty bits that R6 allows to be cleared are cleared first.
        let all_in_sync = self.set.live_members(&self.replicas) == self.replicas.all();
        let is_clearable = |region| !self.equaliser.rescues().contains(&region);
        if self.dirty.iter().any(is_clearable) && all_in_sync && self.reconciler.is_done() {
            return;
        }
        for slot in self.replicas.live().iter() {
            self.replicas
                .send(step, slot, Purpose::Detach, Request::Detach);
        }
        let outcome = if self.dirty.is_empty() {
            CloseOutcome::Clean
        } else {
            CloseOutcome::Unclean
        };
        self.finish_close(step, outcome);
    }

    fn finish_close(&mut self, step: &mut Step, outcome: CloseOutcome) {
        self.foreground.fail_withheld(step);
        self.phase.enter(Phase::Closed);
        step.emit(Output::Closed {
            clean: outcome == CloseOutcome::Clean,
        });
    }

    fn stop(&mut self, step: &mut Step, reason: StopReason) {
        self.phase.enter(Phase::Stopped);
        step.emit(Output::Stop(reason));
    }
}

#[doc(hidden)]
impl Mirror {
    /// Sets the volume's catalogue, before the first input.
    pub fn start_with(&mut self, catalogue: Arc<Catalogue>) {
        self.layers.start(catalogue);
    }

    /// Whether the replay buffer holds acknowledged writes that are not yet durable on every
    /// in-sync replica (R9).
    pub fn has_unflushed_writes(&self) -> bool {
        !self.replay.is_empty()
    }
}
