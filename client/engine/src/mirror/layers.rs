//! A mirror's part in snapshots: giving the catalogue to its replicas (S1), sealing a pending
//! change (S3), and keeping the watermarks (S7).
//!
//! ```text
//! Seal ─► Draining: older writes end, regions are reconciled ─► Flushing ─► Raising the watermarks ─► sealed
//! ```
//!
//! Replicas compare layers by their own catalogues, so a new catalogue waits until no region is
//! being equalised, and no run starts until every live replica has stored it (S6).

use std::sync::Arc;

use proto_base::assert_rule;
use proto_base::catalogue::{Catalogue, Failure};
use proto_base::id::{FlushNo, Generation};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{Code, Request, Room};

use super::flush::Flusher;
use super::in_sync::InSyncSet;
use super::mask::Mask;
use super::replicas::{JoinStage, Purpose, Replicas};
use super::step::Step;
use super::types::{Event, FaultReason, LayerState, Output};

/// What a replica has stored under its current attach.
#[derive(Clone, Copy, Debug)]
pub struct Stored {
    /// The catalogue's version, or 0.
    pub version: u64,
    pub watermark: u64,
    room: Room,
    is_storing: bool,
}

impl Default for Stored {
    fn default() -> Self {
        Self {
            version: 0,
            watermark: 0,
            room: Room::Enough,
            is_storing: false,
        }
    }
}

/// The pending change that is being sealed.
#[derive(Clone, Copy, Debug)]
struct PendingSeal {
    version: u64,
    stage: Sealing,
}

impl PendingSeal {
    fn new(version: u64) -> Self {
        Self {
            version,
            stage: Sealing::Draining,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sealing {
    Draining,
    Flushing(FlushNo),
    Raising,
}

/// The parts that [`Layers`] uses, and what the others are doing.
pub struct Context<'a, F> {
    pub replicas: &'a mut Replicas,
    pub flusher: &'a mut Flusher,
    pub set: &'a InSyncSet,
    pub is_reconciled: bool,
    /// Whether a write of an older generation than this is in flight.
    pub has_write_before: F,
}

#[derive(Debug, Default)]
pub struct Layers {
    /// Version 0 stands for a volume that has no catalogue.
    catalogue: Arc<Catalogue>,
    /// A newer one that has to wait.
    next: Option<Arc<Catalogue>>,
    /// The generation of new requests.
    generation: Generation,
    /// See [`Catalogue::sealed`].
    required: u64,
    sealing: Option<PendingSeal>,
    /// As last reported.
    state: LayerState,
}

impl Layers {
    pub fn catalogue(&self) -> &Catalogue {
        &self.catalogue
    }

    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Whether the replicas keep new writes in their snapshot areas.
    pub fn has_frozen_layers(&self) -> bool {
        self.catalogue.layers.len() > 1
    }

    /// Whether no catalogue waits and no change is being sealed.
    pub fn is_idle(&self) -> bool {
        self.next.is_none() && self.sealing.is_none()
    }

    /// Sets the first catalogue, before any replica is attached.
    pub fn start(&mut self, catalogue: Arc<Catalogue>) {
        self.generation = catalogue.first_generation();
        self.offer(catalogue);
        self.adopt();
    }

    pub fn offer(&mut self, catalogue: Arc<Catalogue>) {
        if catalogue.version > self.next.as_ref().unwrap_or(&self.catalogue).version {
            self.next = Some(catalogue);
        }
    }

    /// Takes the newest catalogue. No region may be being equalised, and no replay be running.
    pub fn adopt(&mut self) {
        let Some(catalogue) = self.next.take() else {
            return;
        };
        self.sealing.take_if(|PendingSeal { version, .. }| {
            catalogue
                .pending
                .is_none_or(|pending| pending.version != *version)
        });
        self.required = catalogue.sealed();
        self.catalogue = catalogue;
    }

    /// Switches to `generation` (S2), and begins to seal the pending change `version`.
    pub fn seal(&mut self, replicas: &Replicas, version: u64, generation: Generation) {
        for slot in replicas.live().iter() {
            assert_rule!(
                S1,
                replicas.attach(slot).stored.version >= version,
                "every live replica stores a catalogue before its generation is written"
            );
        }
        self.generation = generation;
        self.sealing = Some(PendingSeal::new(version));
    }

    /// Every attach has ended, and with it a flush in flight.
    pub fn reset(&mut self) {
        if let Some(seal) = &mut self.sealing
            && matches!(seal.stage, Sealing::Flushing(_))
        {
            seal.stage = Sealing::Draining;
        }
    }

    /// A stale replica has been forced to be the only member. It must not get the watermark of what
    /// the others had sealed.
    pub fn on_forced_member(&mut self) {
        let unreported = self
            .sealing
            .filter(|seal| seal.version != self.state.sealed);
        self.sealing = unreported.map(|seal| PendingSeal::new(seal.version));
    }

    /// The watermark that every member had when raft committed the catalogue.
    pub fn required(&self) -> u64 {
        self.required
    }

    /// The watermark that a replica needs in order to enter the in-sync set.
    pub fn watermark(&self) -> u64 {
        match self.sealing {
            Some(PendingSeal {
                version,
                stage: Sealing::Raising,
            }) => version,
            _ => self.required,
        }
    }

    /// The highest watermark up to which replicas that have it hold the same layers. They may
    /// differ in a damaged one.
    pub fn trusted_watermark(&self) -> u64 {
        let damaged = self
            .catalogue
            .layers
            .iter()
            .filter(|layer| layer.damaged)
            .find_map(|layer| layer.frozen);
        damaged.map_or(u64::MAX, |frozen| frozen.saturating_sub(1))
    }

    /// Whether a run may start. A damaged layer must be known as such before it is copied over a
    /// good one.
    pub fn allows_runs(&self, replicas: &Replicas) -> bool {
        let is_current = self.next.is_none()
            && self.state.damaged.is_none()
            && self.outdated(replicas).is_empty();
        is_current || mutant::is(Mutant::CatalogueDuringRun)
    }

    /// The live replicas that have not stored the catalogue.
    fn outdated(&self, replicas: &Replicas) -> Mask {
        replicas.matching(|slot| {
            slot.is_live()
                && slot
                    .attach()
                    .is_some_and(|it| it.stored.version < self.catalogue.version)
        })
    }

    /// Returns whether a replica that has just attached has the catalogue. Otherwise it is sent.
    pub fn has_catalogue_or_send(
        &self,
        step: &mut Step,
        replicas: &mut Replicas,
        slot: usize,
    ) -> bool {
        let has_catalogue = replicas.attach(slot).stored.version >= self.catalogue.version;
        if !has_catalogue {
            self.send(step, replicas, slot, None);
        }
        has_catalogue
    }

    fn send(&self, step: &mut Step, replicas: &mut Replicas, slot: usize, watermark: Option<u64>) {
        if !std::mem::replace(&mut replicas.attach_mut(slot).stored.is_storing, true) {
            let purpose = Purpose::StoreCatalogue {
                version: self.catalogue.version,
                watermark,
            };
            replicas.send(
                step,
                slot,
                purpose,
                Request::StoreCatalogue {
                    catalogue: self.catalogue.clone(),
                    watermark,
                },
            );
        }
    }

    /// A replica has stored catalogue `version`. It was to raise its watermark to `asked`, and now
    /// has `watermark`.
    pub fn on_stored(
        step: &mut Step,
        replicas: &mut Replicas,
        slot: usize,
        version: u64,
        asked: Option<u64>,
        watermark: u64,
        room: Room,
    ) {
        if room == Room::DiskError {
            step.log(Event::AreaFailed {
                replica: replicas[slot].def().replica,
            });
        }
        let attach = replicas.attach_mut(slot);
        // The reply may be older than a `MarkAllDirty`, which resets the watermark.
        let is_news = asked.is_some() || !attach.needs_full_resync();
        let watermark = if is_news {
            watermark
        } else {
            attach.stored.watermark
        };
        attach.stored = Stored {
            version,
            watermark,
            room,
            is_storing: false,
        };
        if asked.is_some_and(|asked| watermark < asked) {
            replicas.fault(slot, FaultReason::Refused(Code::NoSpace));
        }
    }

    /// Takes the next steps, and reports a new state. The mirror must be running requests.
    ///
    /// 1. If no member has the watermark that the catalogue needs, the snapshots are reported as
    ///    damaged (S7). Otherwise a member without it is faulted, and the sealing advances.
    /// 2. The catalogue goes to each live replica that lacks it (S1), and the watermark to the
    ///    members and to the joining replicas that have flushed.
    /// 3. The state says that the catalogue is stored, or the change sealed, only once the replicas
    ///    have answered.
    pub fn advance(&mut self, step: &mut Step, mut cx: Context<impl Fn(Generation) -> bool>) {
        if self.catalogue.version == 0 {
            return;
        }
        let members = cx.set.live_members(cx.replicas);
        let watermark = |replicas: &Replicas, slot: usize| replicas.attach(slot).stored.watermark;
        let Some(best) = members
            .iter()
            .map(|slot| watermark(cx.replicas, slot))
            .max()
        else {
            return;
        };
        let damaged = (best < self.required).then_some(best);
        let mut to_raise = Mask::EMPTY;
        if damaged.is_none() {
            // Every member had this watermark when it was committed, so such a member has been
            // rolled back. A take-over leaves it out, so the catalogue has changed since then.
            for slot in members
                .iter()
                .filter(|slot| watermark(cx.replicas, *slot) < self.required)
                .collect::<Vec<_>>()
            {
                cx.replicas.fault(slot, FaultReason::Restarted);
            }
            self.advance_sealing(step, &mut cx);
            if self.watermark() > 0 {
                for slot in old_joiners(cx.replicas).iter() {
                    cx.replicas.fault(slot, FaultReason::OldLayout);
                }
            }
            let complete = (members | complete_joiners(cx.replicas)).iter();
            to_raise = complete
                .filter(|slot| watermark(cx.replicas, *slot) < self.watermark())
                .collect();
        }
        if cx.replicas.has_faults() {
            return;
        }
        let outdated = self.outdated(cx.replicas);
        for slot in (outdated | to_raise).iter() {
            self.send(
                step,
                cx.replicas,
                slot,
                to_raise.contains(slot).then(|| self.watermark()),
            );
        }
        let mut state = LayerState {
            damaged,
            ..self.state
        };
        if outdated.is_empty() || mutant::is(Mutant::SwitchBeforeStored) {
            state.stored = self.catalogue.version;
            let affected = members | old_joiners(cx.replicas);
            let mut rooms = affected
                .iter()
                .map(|slot| cx.replicas.attach(slot).stored.room);
            let room = rooms
                .find(|room| *room != Room::Enough)
                .unwrap_or(Room::Enough);
            state.is_disk_error = room == Room::DiskError;
            state.failure = match room {
                Room::Enough => None,
                Room::NoSpace => Some(Failure::NoSpace),
                Room::OldLayout => Some(Failure::OldLayout),
                // Older programs show this cause, which advises another attempt.
                Room::DiskError => Some(Failure::TimedOut),
            };
        }
        if let Some(PendingSeal {
            version,
            stage: Sealing::Raising,
        }) = self.sealing
            && damaged.is_none()
            && to_raise.is_empty()
            && cx.set.allows_acknowledgements(cx.replicas)
        {
            for slot in cx.set.members().iter() {
                assert_rule!(
                    S7,
                    watermark(cx.replicas, slot) >= version,
                    "every in-sync replica covers a sealed snapshot"
                );
            }
            state.sealed = version;
        }
        if std::mem::replace(&mut self.state, state) != state {
            step.emit(Output::Layers(state));
            step.request_recheck();
        }
    }

    /// Takes the next step of a seal (S3).
    ///
    /// 1. `Draining`: the writes of older generations end, and every region is reconciled. The
    ///    frozen layers are then equal on all members.
    /// 2. `Flushing`: every required replica makes them durable.
    /// 3. `Raising`: the watermarks rise. They come last, so that no crash leaves a watermark over
    ///    a layer with lost writes (S7).
    fn advance_sealing(&mut self, step: &mut Step, cx: &mut Context<impl Fn(Generation) -> bool>) {
        let Some(PendingSeal { stage, .. }) = &mut self.sealing else {
            return;
        };
        let required = cx.set.required(cx.replicas);
        let is_reconciled = cx.is_reconciled || mutant::is(Mutant::SealedUnreconciled);
        *stage = match *stage {
            Sealing::Raising => return,
            _ if !is_reconciled => Sealing::Draining,
            Sealing::Draining
                if (cx.has_write_before)(self.generation)
                    && !mutant::is(Mutant::SealedWithOldWrites) =>
            {
                return;
            }
            Sealing::Draining if mutant::is(Mutant::SealedUnflushed) => Sealing::Raising,
            Sealing::Flushing(_) if !cx.set.allows_acknowledgements(cx.replicas) => return,
            Sealing::Flushing(flush) if cx.replicas.have_flushed(flush, required) => {
                assert_rule!(
                    S3,
                    !(cx.has_write_before)(self.generation),
                    "every older write has ended before the watermarks rise"
                );
                Sealing::Raising
            }
            Sealing::Flushing(flush) if !cx.flusher.is_over(flush, required) => return,
            // An earlier flush may have run before one of these replicas became required.
            Sealing::Draining | Sealing::Flushing(_) => {
                step.request_recheck();
                Sealing::Flushing(cx.flusher.request())
            }
        };
    }
}

/// The joining replicas whose layout cannot hold the catalogue's layers.
fn old_joiners(replicas: &Replicas) -> Mask {
    replicas.matching(|slot| {
        slot.join().is_some()
            && slot
                .attach()
                .is_some_and(|it| it.stored.room == Room::OldLayout)
    })
}

/// The joining replicas that have made all of the members' data durable.
fn complete_joiners(replicas: &Replicas) -> Mask {
    replicas.matching(|slot| match slot.join().map(|join| join.stage()) {
        Some(JoinStage::Flushing(flush)) => slot
            .attach()
            .is_some_and(|attach| attach.flushed() >= flush),
        stage => stage == Some(JoinStage::Proposing),
    })
}
