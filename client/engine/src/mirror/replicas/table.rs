//! All replica slots of a mirror, and the only path by which requests reach them.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};

use proto_base::assert_rule;
use proto_base::id::{AttachId, AttachNo, FlushNo, MirrorId, NodeId, RegionIndex, ReplicaId};
use proto_base::limits::{MAX_REPLICAS, REGION_BLOCKS};
use proto_base::mutant::{self, Mutant};
use proto_cluster::cluster::WritePath;
use proto_frame::frame::{Code, Kind, RecentBlocks, RegionWindow, Reply, Request, SetView};

use super::attach::Attach;
use super::in_flight::{InFlight, Purpose, Sent};
use super::join::{Divergence, JoinStage};
use super::listing::Progress;
use super::slot::{REATTACH_MS, Slot};
use super::writer::{Table, Writer};
use crate::mirror::block_mask::BlockMask;
use crate::mirror::limits;
use crate::mirror::mask::Mask;
use crate::mirror::region_set::RegionSet;
use crate::mirror::step::Step;
use crate::mirror::types::{
    Congestion, Event, FaultReason, MirrorConfig, Output, Reach, ReplicaDef,
};

/// The replicas of one mirror, indexed by slot.
#[derive(Debug)]
pub struct Replicas {
    mirror: MirrorId,
    lease_ms: u32,
    regions: u32,
    slots: Vec<Slot>,
    /// The slots of removed replicas. They have no link and no attach.
    vacant: Mask,
    next_attach: AttachId,
    in_flight: InFlight,
    writer: Writer,
    /// Replicas to evict before the step ends. Eviction concerns every part, so a part only queues
    /// it.
    faults: VecDeque<(usize, FaultReason)>,
    /// When the attaches of the last reopening were due.
    reopened_at: Option<u64>,
    /// The nodes whose outages are planned.
    in_maintenance: Vec<NodeId>,
    longest_hold_ms: u64,
}

impl Index<usize> for Replicas {
    type Output = Slot;
    fn index(&self, slot: usize) -> &Slot {
        &self.slots[slot]
    }
}

impl IndexMut<usize> for Replicas {
    fn index_mut(&mut self, slot: usize) -> &mut Slot {
        &mut self.slots[slot]
    }
}

impl Replicas {
    pub fn new(now: u64, cfg: &MirrorConfig) -> Self {
        Self {
            mirror: cfg.mirror,
            lease_ms: cfg.lease_ms as u32,
            regions: region_count(cfg.blocks),
            slots: cfg
                .replicas
                .iter()
                .map(|def| Slot::new(now, def.clone()))
                .collect(),
            vacant: Mask::EMPTY,
            next_attach: AttachId {
                epoch: cfg.epoch,
                attach: AttachNo(1),
            },
            in_flight: InFlight::default(),
            writer: Writer::new(cfg),
            faults: VecDeque::new(),
            reopened_at: None,
            in_maintenance: Vec::new(),
            longest_hold_ms: u64::MAX,
        }
    }

    /// The number of regions in each replica.
    pub fn regions(&self) -> u32 {
        self.regions
    }

    pub fn grow(&mut self, blocks: u64) {
        self.regions = region_count(blocks);
    }

    /// The attach of a slot that the caller knows to be attached.
    pub fn attach(&self, slot: usize) -> &Attach {
        self.slots[slot].attach().expect("the replica is attached")
    }

    pub fn attach_mut(&mut self, slot: usize) -> &mut Attach {
        self.slots[slot]
            .attach_mut()
            .expect("the replica is attached")
    }

    // ---- sets of replicas ----

    /// The mirror's definition.
    pub fn all(&self) -> Mask {
        if mutant::is(Mutant::RemovedStillCounts) {
            self.slots()
        } else {
            self.slots() - self.vacant
        }
    }

    /// Every slot, vacant or not.
    pub fn slots(&self) -> Mask {
        Mask::first(self.slots.len())
    }

    pub fn slot_of(&self, replica: ReplicaId) -> Option<usize> {
        (self.slots() - self.vacant)
            .iter()
            .find(|slot| self.slots[*slot].def().replica == replica)
    }

    pub fn matching(&self, test: impl Fn(&Slot) -> bool) -> Mask {
        let mut found = Mask::EMPTY;
        for (index, slot) in self.slots.iter().enumerate() {
            if test(slot) {
                found.insert(index);
            }
        }
        found
    }

    /// The replicas that receive writes: attached members and joining replicas.
    pub fn live(&self) -> Mask {
        self.matching(Slot::is_live)
    }

    /// The joining replicas whose stage passes `test`.
    pub fn joining(&self, test: impl Fn(JoinStage) -> bool) -> Mask {
        self.matching(|slot| slot.join().is_some_and(|join| test(join.stage())))
    }

    /// The joining replicas that acknowledgements already require (R7).
    pub fn required_joiners(&self) -> Mask {
        self.joining(JoinStage::is_required)
    }

    /// The joining replicas that are ready to be added to the in-sync set.
    pub fn ready_joiners(&self) -> Mask {
        self.joining(|stage| stage == JoinStage::Proposing)
    }

    /// # Panics
    /// If a replica is not in the mirror's definition.
    pub fn mask_of(&self, replicas: &[ReplicaId]) -> Mask {
        let slot_of = |id: &ReplicaId| {
            self.slot_of(*id)
                .unwrap_or_else(|| panic!("replica {id} does not belong to mirror {}", self.mirror))
        };
        replicas.iter().map(slot_of).collect()
    }

    /// The ids of `slots`, sorted.
    pub fn ids_of(&self, slots: Mask) -> Vec<ReplicaId> {
        let mut ids: Vec<_> = slots
            .iter()
            .map(|slot| self.slots[slot].def().replica)
            .collect();
        ids.sort();
        ids
    }

    /// Whether all `slots` have answered `flush`, or a later flush, under their current attaches.
    pub fn have_flushed(&self, flush: FlushNo, slots: Mask) -> bool {
        slots.iter().all(|slot| {
            self.slots[slot]
                .attach()
                .is_some_and(|attach| attach.flushed() >= flush)
        })
    }

    // ---- requests and replies ----

    /// Sends a request under the slot's current attach and returns its tag.
    pub fn send(
        &mut self,
        step: &mut Step,
        slot: usize,
        purpose: Purpose,
        request: Request,
    ) -> u64 {
        self.assert_role(slot, purpose);
        let attach = self.attach(slot).id();
        // A read with a stamp may go unverified, so the read of a copy gets none (R10).
        let repairs_joining = self.slots[slot].join().is_some() && request.kind() != Kind::Read;
        let is_stamp = purpose.has_stamp(repairs_joining);
        transmit(
            &mut self.in_flight,
            step,
            slot,
            attach,
            purpose,
            request,
            is_stamp,
        )
    }

    /// Asserts that the replica's role allows it to get a request with this purpose.
    #[inline]
    fn assert_role(&self, slot: usize, purpose: Purpose) {
        let slot = &self.slots[slot];
        match purpose {
            Purpose::Attach => assert_rule!(R1, !slot.is_answered(), "an attach is never reused"),
            Purpose::List | Purpose::StoreCatalogue { .. } => {
                assert_rule!(
                    R1,
                    slot.is_answered(),
                    "a replica is attached before any use"
                )
            }
            Purpose::StoreSet(_) => {
                assert_rule!(
                    R2,
                    slot.is_member(),
                    "only an in-sync replica stores the set"
                )
            }
            Purpose::ClearDirty => {
                assert_rule!(
                    R6,
                    slot.is_member(),
                    "only an in-sync replica clears dirty bits"
                )
            }
            Purpose::MarkAllDirty => {
                assert_rule!(R7, slot.join().is_some(), "a full resync is a join")
            }
            Purpose::ConsistencyPoint(_) => {
                assert_rule!(
                    W11,
                    slot.is_member(),
                    "only in-sync replicas agree on a point"
                )
            }
            _ => {}
        }
    }

    /// Sends a write to each of `targets`. Its payload may travel through one of them.
    pub fn send_write(
        &mut self,
        step: &mut Step,
        targets: Mask,
        purpose: Purpose,
        request: Request,
    ) {
        let (writer, table) = self.writer();
        writer.send(step, table, targets, purpose, request);
    }

    /// Matches a reply to its request. `None`: the reply must be ignored.
    pub fn accept_reply(
        &mut self,
        step: &mut Step,
        slot: usize,
        tag: u64,
        attach: AttachId,
        reply: &Reply,
    ) -> Option<Sent> {
        let now = step.now;
        // Replies count only within their attach (R1).
        let current = self.slots[slot]
            .attach_mut()
            .filter(|current| current.id() == attach)?;
        if reply.kind() == Kind::Payload {
            let (writer, table) = self.writer();
            writer.on_missing(step, table, slot, tag);
            return None;
        }
        current.on_tag_answered(tag);
        let sent = self.in_flight.remove(tag)?;
        if sent.slot != slot {
            self.in_flight.put(tag, sent);
            self.fault(slot, FaultReason::Nonsense);
            return None;
        }
        current.on_progress(now, &sent, reply);
        if sent.purpose == Purpose::Grow {
            self.in_flight.restart(now, slot);
        }
        let (writer, table) = self.writer();
        writer
            .on_reply(step, table, tag, &sent, reply)
            .then_some(sent)
    }

    pub fn in_flight(&self) -> &InFlight {
        &self.in_flight
    }

    /// Stops waiting for a request. Its reply will be ignored, and it cannot time out.
    pub fn cancel(&mut self, tag: u64) {
        self.in_flight.remove(tag);
    }

    /// See [`InFlight::abandon_reads`].
    pub fn abandon_reads(&mut self, id: u64) {
        self.in_flight.abandon_reads(id);
    }

    /// See [`InFlight::on_congestion`].
    pub fn on_congestion(&mut self, now: u64, slot: usize, congestion: Congestion) {
        self.in_flight.on_congestion(now, slot, congestion);
    }

    /// Faults every replica with a request older than `timeout_ms` allows. A request that is only
    /// queued behind others, or held by a replica that grows, gets up to
    /// [`limits::FLUSH_TIMEOUT_MS`].
    pub fn check_timeouts(&mut self, now: u64, timeout_ms: impl Fn(&Sent) -> u64) {
        let growing: Mask = self
            .in_flight
            .matching(|sent| sent.purpose == Purpose::Grow)
            .map(|sent| sent.slot)
            .collect();
        let excused = growing | self.overloaded(now);
        let is_old =
            |sent: &Sent| sent.age_ms(now) > timeout_ms(sent).min(limits::FLUSH_TIMEOUT_MS);
        for sent in self.in_flight.matching(is_old) {
            let is_behind = || {
                self.slots[sent.slot]
                    .attach()
                    .is_some_and(|attach| attach.is_queued(now, sent))
            };
            let is_queued = || excused.contains(sent.slot) || is_behind();
            let age = sent.age_ms(now);
            let expired = age > timeout_ms(sent) && !is_queued() || age > limits::FLUSH_TIMEOUT_MS;
            if expired && !self.faults.iter().any(|(slot, _)| *slot == sent.slot) {
                self.faults.push_back((sent.slot, FaultReason::TimedOut));
            }
        }
    }

    /// The replicas with a busy disk, if reads are slow on all in-sync replicas. Evicting one would
    /// add its reads to the other queues, which would then time out too.
    fn overloaded(&self, now: u64) -> Mask {
        let busy = self.matching(|slot| slot.attach().is_some_and(|it| it.is_busy(now)));
        let is_loaded = |slot| busy.contains(slot) || self.in_flight.has_slow_read(now, slot);
        if !busy.is_empty() && self.matching(Slot::is_member).iter().all(is_loaded) {
            busy
        } else {
            Mask::EMPTY
        }
    }

    // ---- relays ----

    fn writer(&mut self) -> (&mut Writer, Table<'_>) {
        (
            &mut self.writer,
            Table {
                slots: &self.slots,
                in_flight: &mut self.in_flight,
            },
        )
    }

    /// `position`: the mirror's index in the stripe.
    pub fn set_write_path(&mut self, path: WritePath, position: usize) {
        self.writer.router.set_path(path);
        self.writer.position = position as u64;
    }

    pub fn set_reach(&mut self, slot: usize, reach: Reach) {
        self.writer.router.set_reach(slot, reach);
    }

    /// See [`Writer::check_late`].
    pub fn check_relays(&mut self, step: &mut Step) {
        let (writer, table) = self.writer();
        writer.check_late(step, table);
    }

    /// See [`Writer::supply_stranded`].
    pub fn supply_stranded(&mut self, step: &mut Step) {
        let (writer, table) = self.writer();
        writer.supply_stranded(step, table);
    }

    // ---- attaching and evicting ----

    pub fn set_maintenance(&mut self, nodes: Vec<NodeId>) {
        self.in_maintenance = nodes;
    }

    pub fn limit_hold_outs(&mut self, longest_ms: u64) {
        self.longest_hold_ms = longest_ms;
    }

    /// A flapping replica stays out only while no request needs it, and two members remain.
    fn review_holds(&mut self, now: u64, urgent: bool) {
        let is_redundant = !urgent && self.matching(Slot::is_member).len() >= 2;
        let longest_ms = if is_redundant {
            self.longest_hold_ms
        } else {
            0
        };
        for slot in &mut self.slots {
            if self.in_maintenance.contains(&slot.def().node) {
                slot.forget_stalls();
            }
            slot.review_hold(now, longest_ms);
        }
    }

    /// Attaches to every linked replica whose back-off has expired. `urgent`: requests may be
    /// waiting for a replica.
    pub fn attach_where_due(
        &mut self,
        step: &mut Step,
        urgent: bool,
        set: impl Fn(&Self) -> SetView,
    ) {
        self.review_holds(step.now, urgent);
        for slot in 0..self.slots.len() {
            if self.slots[slot].attach_if_due(step.now, urgent, self.next_attach) {
                self.next_attach.attach = self.next_attach.attach.next();
                let replica = self.slots[slot].def().replica;
                let mirror = self.mirror;
                let request = Request::Attach {
                    replica,
                    mirror,
                    lease_ms: self.lease_ms,
                    set: set(self),
                };
                self.send(step, slot, Purpose::Attach, request);
            }
        }
    }

    pub fn on_link_down(&mut self, slot: usize) {
        self.slots[slot].on_link_down();
        if self.slots[slot].attach().is_some() {
            self.fault(slot, FaultReason::LinkLost);
        }
    }

    /// Queues the replica for eviction.
    pub fn fault(&mut self, slot: usize, reason: FaultReason) {
        self.faults.push_back((slot, reason));
    }

    /// Queues the replica for eviction because it failed a request with `code`.
    pub fn fault_for_code(&mut self, slot: usize, code: Code) {
        self.fault(
            slot,
            if code == Code::NotAttached {
                FaultReason::Restarted
            } else {
                FaultReason::Refused(code)
            },
        );
    }

    /// Queues the replica for eviction because `reply` is an error, or does not fit the request.
    pub fn fault_for_reply(&mut self, slot: usize, reply: &Reply) {
        match reply {
            Reply::Failed { code, .. } => self.fault_for_code(slot, *code),
            _ => self.fault(slot, FaultReason::Nonsense),
        }
    }

    pub fn has_faults(&self) -> bool {
        !self.faults.is_empty()
    }

    pub fn next_fault(&mut self) -> Option<(usize, FaultReason)> {
        self.faults.pop_front()
    }

    /// Ends the slot's attach: nothing more is sent or accepted under it (R2, R4). Returns the
    /// requests that it leaves unanswered, or `None` if the slot was not attached.
    ///
    /// `serving`: the mirror is in its serving phase. `in_doubt`: the regions with a change in
    /// flight, which may or may not have reached the replica, and whether missing that change
    /// leaves it stale. `dirty`: the session's dirty regions.
    pub fn evict(
        &mut self,
        step: &mut Step,
        slot: usize,
        reason: FaultReason,
        serving: bool,
        in_doubt: impl Iterator<Item = (RegionIndex, Divergence)>,
        dirty: impl Iterator<Item = RegionIndex>,
    ) -> Option<Vec<(u64, Sent)>> {
        step.emit(Output::GiveUp {
            slot,
            attach: self.slots[slot].attach()?.id(),
        });
        if reason == FaultReason::LinkLost && self.in_flight.has_stalled_request(step.now, slot) {
            self.slots[slot].on_stall(step.now);
        }
        let hung = self.in_flight.has_hung_request(step.now, slot);
        if self.slots[slot].evict(step.now, reason, hung, serving, in_doubt, dirty)
            && reason != FaultReason::Retired
        {
            step.log(Event::Lost {
                replica: self.slots[slot].def().replica,
                reason,
            });
        }
        self.writer.on_evicted(slot);
        Some(self.in_flight.remove_slot(slot))
    }

    /// Ends every attach, for a new take-over.
    pub fn reset(&mut self, step: &mut Step) {
        // Reopenings are spaced out because their cause may persist: if every disk is full, all
        // refuse to be equalised.
        let now = step.now;
        let attach_at = self.reopened_at.map_or(now, |last| {
            (last + REATTACH_MS).clamp(now, now + REATTACH_MS)
        });
        self.reopened_at = Some(attach_at);
        for (slot, state) in self.slots.iter_mut().enumerate() {
            if let Some(attach) = state.reset(attach_at) {
                step.emit(Output::GiveUp { slot, attach });
            }
        }
        self.in_flight.clear();
        self.writer.reset();
        self.faults.clear();
    }

    /// Brings the replicas' roles in line with a newly committed set. Returns whether a joining
    /// replica became a member.
    pub fn apply_set(&mut self, now: u64, members: Mask) -> bool {
        let mut promoted = false;
        for slot in 0..self.slots.len() {
            if members.contains(slot) {
                promoted |= self.slots[slot].promote_if_ready(now);
            } else if self.slots[slot].is_member() {
                // A change that this session did not know of removed it. It can return by joining.
                self.fault(slot, FaultReason::CopyInDoubt);
            }
        }
        promoted
    }

    // ---- changing the definition ----

    /// Raft has added a replica to the definition.
    pub fn add(&mut self, step: &mut Step, def: ReplicaDef) {
        let slot = self.vacant.iter().next().unwrap_or(self.slots.len());
        let new = Slot::new(step.now, def.clone());
        assert!(
            slot < MAX_REPLICAS,
            "raft has added a replica to a full definition"
        );
        match self.slots.get_mut(slot) {
            Some(vacant) => *vacant = new,
            None => self.slots.push(new),
        }
        self.vacant.remove(slot);
        step.log(Event::Added {
            replica: def.replica,
        });
        step.emit(Output::SlotChanged {
            slot,
            replica: Some(def),
        });
    }

    /// Raft has removed a replica from the definition. Its attach must have ended.
    pub fn remove(&mut self, step: &mut Step, slot: usize) {
        assert_rule!(
            R2,
            self.slots[slot].attach().is_none(),
            "a replica is evicted before it is removed"
        );
        let def = self.slots[slot].def().clone();
        step.log(Event::Removed {
            replica: def.replica,
        });
        self.slots[slot] = Slot::new(step.now, def);
        self.vacant.insert(slot);
        self.writer.router.forget(slot);
        step.emit(Output::SlotChanged {
            slot,
            replica: None,
        });
    }

    // ---- regions ----

    /// Starts, or restarts, listing the replica's regions.
    pub fn request_listing(&mut self, step: &mut Step, slot: usize) {
        let regions = self.regions;
        self.attach_mut(slot).start_listing(regions);
        if self.attach(slot).owes_recent() {
            self.send(
                step,
                slot,
                Purpose::List,
                Request::ListRecent { marks_loss: false },
            );
        } else {
            self.request_window(step, slot);
        }
    }

    /// The regions are listed only after this reply, so that the replica knows that the gateway
    /// follows W9.
    pub fn on_recent(
        &mut self,
        step: &mut Step,
        slot: usize,
        has_unlisted_loss: bool,
        blocks: Option<RecentBlocks>,
    ) {
        let attach = self.attach_mut(slot);
        // A listing that was restarted has asked twice.
        if !attach.owes_recent() {
            return;
        }
        attach.on_recent(has_unlisted_loss, blocks);
        if attach.lists().is_some() {
            self.request_window(step, slot);
        }
    }

    pub fn on_window(&mut self, step: &mut Step, slot: usize, tag: u64, window: &RegionWindow) {
        match self
            .attach_mut(slot)
            .listing_mut()
            .map(|listing| listing.on_window(tag, window))
        {
            Some(Progress::Invalid) => self.fault(slot, FaultReason::Nonsense),
            Some(Progress::Incomplete) => self.request_window(step, slot),
            Some(Progress::Complete | Progress::Stale) | None => {}
        }
    }

    fn request_window(&mut self, step: &mut Step, slot: usize) {
        let attach = self.slots[slot]
            .attach_mut()
            .expect("the replica is attached");
        let id = attach.id();
        let listing = attach.listing_mut().expect("a listing is in progress");
        listing.request_window(|request| {
            transmit(
                &mut self.in_flight,
                step,
                slot,
                id,
                Purpose::List,
                request,
                false,
            )
        });
    }

    /// Records that `blocks` of `region` are about to change on `targets` only. `divergence` says
    /// whether the other replicas will lack new data, or only a repair.
    pub fn record_change(
        &mut self,
        region: RegionIndex,
        blocks: BlockMask,
        targets: Mask,
        divergence: Divergence,
    ) {
        for (_, slot) in self
            .slots
            .iter_mut()
            .enumerate()
            .filter(|(index, _)| !targets.contains(*index))
        {
            slot.on_missed_change(region, blocks, divergence);
        }
    }

    /// Tells a replica that its suspect regions in `group`, or all of them, are equalised and
    /// flushed (R7).
    pub fn clear_suspects(&mut self, step: &mut Step, slot: usize, group: Option<&RegionSet>) {
        for entries in self
            .attach_mut(slot)
            .take_suspects(group)
            .chunks(limits::MAX_CLEAN_REGIONS)
        {
            self.send(
                step,
                slot,
                Purpose::ClearSuspect,
                Request::Settle {
                    entries: entries.to_vec(),
                },
            );
        }
    }
}

fn region_count(blocks: u64) -> u32 {
    u32::try_from(blocks.div_ceil(REGION_BLOCKS)).expect("MAX_MIRROR_SIZE bounds the regions")
}

fn transmit(
    in_flight: &mut InFlight,
    step: &mut Step,
    slot: usize,
    attach: AttachId,
    purpose: Purpose,
    request: Request,
    is_stamp: bool,
) -> u64 {
    let tag = in_flight.insert(step.now, slot, purpose, &request, is_stamp);
    step.emit(Output::Send {
        slot,
        attach,
        tag,
        request,
    });
    tag
}
