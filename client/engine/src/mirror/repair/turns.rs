//! Gets turns from the background budgets of a mirror's disks. See `docs/design/background.md`.
//!
//! A run has its turn before it takes its region's lock, so no write waits for a budget. All
//! gateways ask the nodes in the order of their ids, so turns never wait for each other in a cycle.

use proto_base::id::{AttachId, NodeId, RegionIndex};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{Reply, Request};

use crate::mirror::limits::MAX_BACKGROUND_REGIONS;
use crate::mirror::mask::Mask;
use crate::mirror::replicas::{Purpose, Replicas};
use crate::mirror::step::Step;
use crate::mirror::types::Output;

/// The next turns are asked for while the current ones run, which hides the round trips.
const MAX_TURNS: usize = 2 * MAX_BACKGROUND_REGIONS;
/// Only an idle disk grants a slice of this length.
const IDLE_SLICE_MS: u32 = 20;
/// How long an idle disk's grant is kept while another node's is awaited.
const IDLE_HOLD_MS: u64 = 40;

/// The live replicas whose nodes have a budget.
pub fn budgeted(replicas: &Replicas) -> Mask {
    replicas
        .live()
        .iter()
        .filter(|slot| replicas.attach(*slot).info().grants_turns)
        .collect()
}

/// The request for one disk's part of a turn.
#[derive(Clone, Copy, Debug)]
struct Ask {
    node: NodeId,
    slot: usize,
    attach: AttachId,
    tag: u64,
    /// When an idle disk granted it.
    idle_grant_at: Option<u64>,
}

impl Ask {
    fn end(&self, step: &mut Step, replicas: &Replicas, worked_ms: Option<u32>) {
        if self.is_attached(replicas) {
            step.emit(Output::Send {
                slot: self.slot,
                attach: self.attach,
                tag: self.tag,
                request: Request::EndTurn { worked_ms },
            });
        }
    }

    fn is_attached(&self, replicas: &Replicas) -> bool {
        replicas[self.slot]
            .attach()
            .is_some_and(|attach| attach.id() == self.attach)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The last request is unanswered.
    Asking,
    Ready,
    Running(RegionIndex),
}

#[derive(Debug)]
struct Turn {
    /// See [`Request::Turn`].
    copies: Option<u32>,
    stage: Stage,
    asks: Vec<Ask>,
    /// The shortest slice that a disk has granted.
    slice_ms: Option<u32>,
    /// When its first run started.
    began_at: Option<u64>,
    worked_ms: u64,
}

impl Turn {
    /// Asks the next node, if there is one. Two replicas on a node may share a disk, so only one of
    /// them is asked, and that is the joining one if there is any.
    fn ask_next(&mut self, step: &mut Step, replicas: &mut Replicas) {
        let node_of = |slot: usize| replicas[slot].def().node;
        let last = self.asks.last().map(|ask| ask.node);
        let next = budgeted(replicas)
            .iter()
            .filter(|slot| Some(node_of(*slot)) > last)
            .min_by_key(|slot| (node_of(*slot), replicas[*slot].is_member()));
        let Some(slot) = next else {
            self.stage = Stage::Ready;
            return;
        };
        let node = node_of(slot);
        let tag = replicas.send(
            step,
            slot,
            Purpose::Turn,
            Request::Turn {
                copies: self.copies,
            },
        );
        // A long wait says nothing about the replica's health.
        if !mutant::is(Mutant::TurnTimesOut) {
            replicas.cancel(tag);
        }
        self.asks.push(Ask {
            node,
            slot,
            attach: replicas.attach(slot).id(),
            tag,
            idle_grant_at: None,
        });
    }

    fn awaited(&self) -> Option<&Ask> {
        if self.stage == Stage::Asking {
            self.asks.last()
        } else {
            None
        }
    }

    fn is_running(&self) -> bool {
        matches!(self.stage, Stage::Running(_))
    }

    fn end(&self, step: &mut Step, replicas: &Replicas) {
        let worked_ms = self.began_at.map(|_| self.worked_ms as u32);
        for ask in &self.asks {
            ask.end(step, replicas, worked_ms);
        }
    }

    /// Frees idle disks for other mirrors during a long wait. The awaited disk then sets the pace.
    fn release_idle_disks(&mut self, step: &mut Step, replicas: &Replicas) {
        let now = step.now;
        let is_overdue =
            |ask: &mut Ask| ask.idle_grant_at.is_some_and(|at| now >= at + IDLE_HOLD_MS);
        for ask in self.asks.extract_if(.., is_overdue) {
            ask.end(step, replicas, None);
        }
    }
}

/// The turns for one kind of work, oldest first.
#[derive(Debug, Default)]
pub struct Turns(Vec<Turn>);

impl Turns {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has_ready(&self) -> bool {
        self.0.iter().any(|turn| turn.stage == Stage::Ready)
    }

    /// Ends the turns that are spent or unneeded, and asks for enough to start `wanted` regions.
    pub fn advance(
        &mut self,
        step: &mut Step,
        replicas: &mut Replicas,
        copies: Option<u32>,
        wanted: usize,
    ) {
        let now = step.now;
        let is_over = |turn: &mut Turn| match turn.began_at {
            Some(at) => !turn.is_running() && now >= at + u64::from(turn.slice_ms.unwrap_or(0)),
            None => wanted == 0 || turn.copies != copies,
        };
        for turn in self.0.extract_if(.., is_over) {
            turn.end(step, replicas);
        }
        for turn in &mut self.0 {
            if turn.awaited().is_some_and(|ask| !ask.is_attached(replicas)) {
                turn.ask_next(step, replicas);
            }
            if turn.stage == Stage::Asking {
                turn.release_idle_disks(step, replicas);
            }
        }
        let running = self.0.iter().filter(|turn| turn.is_running()).count();
        while self.0.len() < MAX_TURNS.min(running + wanted) {
            let mut turn = Turn {
                copies,
                stage: Stage::Asking,
                asks: Vec::new(),
                slice_ms: None,
                began_at: None,
                worked_ms: 0,
            };
            turn.ask_next(step, replicas);
            self.0.push(turn);
        }
    }

    /// A refusal counts as a grant of one region. The run then finds what is wrong with the replica.
    pub fn on_reply(&mut self, step: &mut Step, replicas: &mut Replicas, tag: u64, reply: &Reply) {
        let is_awaited = |turn: &&mut Turn| turn.awaited().is_some_and(|ask| ask.tag == tag);
        let Some(turn) = self.0.iter_mut().find(is_awaited) else {
            return;
        };
        let granted_ms = match reply {
            Reply::Turn { slice_ms } => *slice_ms,
            _ => 0,
        };
        if granted_ms >= IDLE_SLICE_MS
            && let Some(ask) = turn.asks.last_mut()
        {
            ask.idle_grant_at = Some(step.now);
        }
        turn.slice_ms = Some(granted_ms.min(turn.slice_ms.unwrap_or(u32::MAX)));
        turn.ask_next(step, replicas);
    }

    /// Gives a ready turn, if there is one, to the run of `region`.
    pub fn on_start(&mut self, now: u64, region: RegionIndex) {
        if let Some(turn) = self.0.iter_mut().find(|turn| turn.stage == Stage::Ready) {
            turn.stage = Stage::Running(region);
            turn.began_at.get_or_insert(now);
        }
    }

    pub fn on_end(&mut self, region: RegionIndex, worked_ms: u64) {
        if let Some(turn) = self
            .0
            .iter_mut()
            .find(|turn| turn.stage == Stage::Running(region))
        {
            turn.stage = Stage::Ready;
            turn.worked_ms += worked_ms;
        }
    }
}
