//! The cases in which the injected faults leave md99 no way to keep the rule.

use std::fmt;
use std::time::Instant;

use super::{Ledger, Promise, Write};
use crate::host::sector::Content;
use crate::machines::{GATEWAY, Machine, Machines};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excuse {
    /// Every node that held the block has been damaged since. A read may fail, but no more.
    NoIntactCopy,
    /// The only node that held a write looks as if it had lost power just before that write.
    OnlyCopyUndone,
    /// The same, while the gateway kept running. It could notice the loss, but it keeps neither
    /// the data nor the addresses of flushed writes. A gateway may flush before the host asks for it.
    OnlyCopyUndoneUnderGateway,
    /// A node looks like that, and the write's other holders have not been up since the fault.
    LoneSurvivor,
    /// No holder has been up since the fault, and the only reachable voter that knew of the other
    /// nodes' absence may have lost that record. If that voter is a holder, it may have lost the write too.
    AbsenceForgotten,
    /// A block that was being written at a power cut has no checksum that tells a tear from
    /// damage. The disk looks the same if the cut came just after the write, and neither a gateway
    /// nor another holder knows better. Each damaged page excuses one such block.
    TornAndDamaged,
}

impl fmt::Display for Excuse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoIntactCopy => "unreadable, and every copy was on a damaged node",
            Self::OnlyCopyUndone => "older, and the fault undid the last writes of the only copy",
            Self::OnlyCopyUndoneUnderGateway => {
                "older, and the fault undid the last writes of the only copy, under a running \
                 gateway"
            }
            Self::LoneSurvivor => "older, and the fault undid the last writes of a lone survivor",
            Self::AbsenceForgotten => "older, and no reachable voter knew that a node was stale",
            Self::TornAndDamaged => "wrong, and both damaged and being written at a power cut",
        })
    }
}

/// What was done to one machine's disk.
pub enum Fault {
    /// The disk is as it was just before its flush at this time.
    DroppedFlushes(Instant),
    Pages {
        /// When each damaged page in the pool was last written, if it ever was.
        pool: Vec<Option<Instant>>,
        /// The same for the pages of other files.
        state: Vec<Option<Instant>>,
        after_power_cut: bool,
    },
}

impl Fault {
    /// Returns true if the victim may have lost the block that has this latest write.
    pub(super) fn may_cost(&self, latest: &Write, unflushed: bool) -> bool {
        match self {
            Self::DroppedFlushes(_) => unflushed || self.may_undo(latest),
            // Without the format, any page of a replica may matter to any block.
            Self::Pages { pool, .. } => !pool.is_empty(),
        }
    }

    /// Returns true if the fault hit something that the disk stored for this durable write.
    fn may_undo(&self, write: &Write) -> bool {
        write
            .promise
            .is_some_and(|promise| self.may_undo_data(write.sent, promise.at))
    }

    /// Returns true if the fault hit something that the pool stored between these times.
    fn may_undo_data(&self, from: Instant, to: Instant) -> bool {
        match self {
            Self::DroppedFlushes(since) => to >= *since,
            Self::Pages { pool, .. } => self.looks_torn(pool, from, to),
        }
    }

    /// Returns true if the fault hit something that the voter stored between these times.
    fn may_undo_vote(&self, from: Instant, to: Instant) -> bool {
        match self {
            Self::DroppedFlushes(since) => to >= *since,
            Self::Pages { state, .. } => self.looks_torn(state, from, to),
        }
    }

    /// After a clean stop nothing is torn, so damage can always be recognised.
    fn looks_torn(&self, pages: &[Option<Instant>], from: Instant, to: Instant) -> bool {
        let cut = matches!(
            self,
            Self::Pages {
                after_power_cut: true,
                ..
            }
        );
        cut && pages.iter().flatten().any(|at| (from..=to).contains(at))
    }
}

/// The fault from which the cluster is recovering.
pub(super) struct Injury {
    victim: Machine,
    fault: Fault,
    pub at: Instant,
    /// The machines that have been up since the fault.
    pub reached: Machines,
    /// When the last durable write that the fault spared was sent. That write proves that all
    /// earlier promises were made.
    proof: Option<Instant>,
    /// How many more blocks may be [`Excuse::TornAndDamaged`].
    torn_budget: usize,
}

impl Injury {
    pub fn new(victim: Machine, fault: Fault, up: Machines, writes: &[Write]) -> Self {
        let spared = |write: &&Write| write.promise.is_some() && !fault.may_undo(write);
        Self {
            victim,
            at: Instant::now(),
            reached: up,
            proof: writes.iter().filter(spared).map(|write| write.sent).max(),
            torn_budget: match &fault {
                Fault::DroppedFlushes(_) => 0,
                Fault::Pages { pool, .. } => pool.len(),
            },
            fault,
        }
    }
}

impl Ledger {
    /// Finds the excuse for a sector that holds the block's write at `position`, or no write.
    pub(super) fn excuse_data(&mut self, number: u64, position: Option<usize>) -> Option<Excuse> {
        let Some(position) = position else {
            return self.excuse_garbage(number);
        };
        // Damage can zero a page, which then looks like a block that was never written.
        let is_zeroes =
            self.writes[self.blocks[&number].writes[position]].content == Content::Zeroes;
        self.excuse_older(number, position)
            .or_else(|| is_zeroes.then(|| self.excuse_garbage(number))?)
    }

    fn excuse_older(&mut self, number: u64, position: usize) -> Option<Excuse> {
        let block = &self.blocks[&number];
        let mut excuse = None;
        for later in position + 1..=block.floor {
            let write = &self.writes[block.writes[later]];
            if later == block.floor || write.promise.is_some() {
                excuse = Some(self.excuse_loss(write)?);
            }
        }
        // md99 has now gone on without the writes that nothing reachable knew of.
        for index in 0..self.writes.len() {
            self.writes[index].forfeited = self.excuse_loss(&self.writes[index]);
        }
        excuse
    }

    /// A write that was sent at this time has been acknowledged. If no reachable voter knows of an
    /// absence, md99 has gone on with the stale node, and a holder that returns later cannot undo that.
    pub(super) fn forfeit_forgotten(&mut self, sent: Instant) {
        if self.injury.as_ref().is_none_or(|injury| sent < injury.at) {
            return;
        }
        for index in 0..self.writes.len() {
            let excuse = self.excuse_loss(&self.writes[index]);
            if excuse == Some(Excuse::AbsenceForgotten) {
                self.writes[index].forfeited = excuse;
            }
        }
    }

    fn excuse_loss(&self, write: &Write) -> Option<Excuse> {
        if write.forfeited.is_some() {
            return write.forfeited;
        }
        let injury = self.injury.as_ref()?;
        let mut promise = write.promise?;
        // The host's flush has come after the fault, so only the gateway's own flush can have stored it.
        if promise.at > injury.at {
            let is_only_copy = |it: &Promise| it.up & self.storage == injury.victim.into();
            promise = write.acknowledged.filter(is_only_copy)?;
        }
        let Promise { at, up } = promise;
        let holders = up & self.storage;
        let others = holders - injury.victim;
        if at > injury.at || !(others & injury.reached).is_empty() {
            return None;
        }
        let unproven = injury.proof.is_none_or(|proof| proof < at);
        let undone =
            holders.has(injury.victim) && unproven && injury.fault.may_undo_data(write.sent, at);
        let gateway_ran = self.gateway_lost.is_none_or(|lost| lost < at);
        if undone && others.is_empty() {
            if gateway_ran {
                return Some(Excuse::OnlyCopyUndoneUnderGateway);
            }
            return Some(Excuse::OnlyCopyUndone);
        }
        // A gateway that has kept running knows which nodes it has to wait for.
        if gateway_ran {
            return None;
        }
        let informed = (up - GATEWAY) & injury.reached;
        let may_be_lost = |departure| departure < at && injury.fault.may_undo_vote(departure, at);
        let forgotten = informed == injury.victim.into()
            && (undone || !holders.has(injury.victim))
            && self.last_departure.is_some_and(may_be_lost);
        if forgotten {
            return Some(Excuse::AbsenceForgotten);
        }
        undone.then_some(Excuse::LoneSurvivor)
    }

    fn excuse_garbage(&mut self, number: u64) -> Option<Excuse> {
        let block = &self.blocks[&number];
        if block.excused != Some(Excuse::TornAndDamaged) {
            let loss = self.excuse_loss(&self.writes[block.writes[block.floor]]);
            let looks_interrupted = block.interrupted
                || matches!(loss, Some(Excuse::OnlyCopyUndone | Excuse::LoneSurvivor));
            let injury = self.injury.as_mut().filter(|_| looks_interrupted)?;
            injury.torn_budget = injury.torn_budget.checked_sub(1)?;
        }
        Some(Excuse::TornAndDamaged)
    }
}
