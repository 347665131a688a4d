//! The rule: what each block may read as, given the host's commands and the injected faults.
//!
//! Nothing that md99 stores, logs or reports can add an excuse. The ledger hears from md99 only
//! that the cluster is healthy again, which ends excuses.

mod excuse;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Instant;

use crate::history::{note, seconds};
use crate::host::sector::{BlockContent, Content, SECTORS_PER_BLOCK};
use crate::machines::{GATEWAY, Machine, Machines};
use excuse::Injury;
pub use excuse::{Excuse, Fault};

/// md99 has broken the rule. Any other error is the checker's own.
#[derive(Debug)]
pub struct Violation(pub String);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Violation {}

/// A write or a discard. Number 0 stands for the zeroes of a new volume.
struct Write {
    blocks: Range<u64>,
    content: Content,
    sent: Instant,
    acknowledged: Option<Promise>,
    promise: Option<Promise>,
    /// Set once an answer to the host has shown that md99 went on without this write.
    forfeited: Option<Excuse>,
}

/// The moment at which the host learned that a write is done, or durable.
#[derive(Clone, Copy)]
struct Promise {
    at: Instant,
    up: Machines,
}

struct Block {
    /// The numbers of the block's writes, oldest first.
    writes: Vec<usize>,
    /// The position in `writes` of the oldest write that a read may return.
    floor: usize,
    /// What the host has written or read since the last outage. Reads must repeat it.
    seen: Option<BlockContent>,
    /// The nodes that hold the block, and that no damage can have cost it.
    intact: Machines,
    /// The nodes that were away during a write, and will get the block from another node.
    missed: Machines,
    /// The block was being written when the power of its last node failed.
    interrupted: bool,
    excused: Option<Excuse>,
}

impl Block {
    fn is_unflushed(&self) -> bool {
        self.floor + 1 < self.writes.len()
    }

    fn leave_behind(&mut self, away: Machines) {
        self.intact = self.intact - away;
        self.missed = self.missed | away;
    }
}

pub struct Ledger {
    storage: Machines,
    up: Machines,
    /// No machine has booted since the cluster was healthy, so every running node is in sync.
    in_sync: bool,
    outages: usize,
    last_departure: Option<Instant>,
    gateway_lost: Option<Instant>,
    injury: Option<Injury>,
    writes: Vec<Write>,
    blocks: BTreeMap<u64, Block>,
    /// How many blocks needed each excuse.
    pub excuses: BTreeMap<Excuse, u64>,
}

impl Ledger {
    pub fn new(storage: Machines) -> Self {
        let zeroes = Write {
            blocks: 0..0,
            content: Content::Zeroes,
            sent: Instant::now(),
            acknowledged: None,
            promise: None,
            forfeited: None,
        };
        Self {
            storage,
            up: Machines::NONE,
            in_sync: false,
            outages: 0,
            last_departure: None,
            gateway_lost: None,
            injury: None,
            writes: vec![zeroes],
            blocks: BTreeMap::new(),
            excuses: BTreeMap::new(),
        }
    }

    /// How often unflushed writes may have been lost.
    pub fn outages(&self) -> usize {
        self.outages
    }

    /// The ledger knows who holds each write only for one fault, and only while this is true.
    pub fn can_follow_damage(&self) -> bool {
        self.in_sync && self.injury.is_none()
    }

    pub fn blocks(&self) -> impl Iterator<Item = u64> {
        self.blocks.keys().copied()
    }

    pub fn latest_writes(&self) -> impl Iterator<Item = Range<u64>> {
        self.writes.iter().rev().map(|write| write.blocks.clone())
    }

    /// The contents of each block that the host has seen since the last outage.
    pub fn image(&self) -> BTreeMap<u64, BlockContent> {
        let seen = |(&number, block): (&u64, &Block)| Some((number, block.seen?));
        self.blocks.iter().filter_map(seen).collect()
    }

    fn block(&mut self, number: u64) -> &mut Block {
        self.blocks.entry(number).or_insert_with(|| Block {
            writes: vec![0],
            floor: 0,
            seen: None,
            intact: self.storage,
            missed: Machines::NONE,
            interrupted: false,
            excused: None,
        })
    }

    /// Returns the write's number.
    pub fn write_sent(&mut self, blocks: Range<u64>, discard: bool) -> usize {
        let number = self.writes.len();
        let (away, in_sync) = (self.storage - self.up, self.in_sync);
        for block in blocks.clone() {
            let block = self.block(block);
            block.writes.push(number);
            block.seen = None;
            if in_sync {
                block.leave_behind(away);
            }
        }
        self.writes.push(Write {
            blocks,
            content: if discard {
                Content::Zeroes
            } else {
                Content::Write(number)
            },
            sent: Instant::now(),
            acknowledged: None,
            promise: None,
            forfeited: None,
        });
        number
    }

    pub fn acknowledged(&mut self, number: usize) {
        let (at, up) = (Instant::now(), self.up);
        self.writes[number].acknowledged = Some(Promise { at, up });
        self.forfeit_forgotten(self.writes[number].sent);
        let content = self.writes[number].content;
        for block in self.writes[number].blocks.clone() {
            self.block(block).seen = Some([content; SECTORS_PER_BLOCK]);
        }
    }

    pub fn durable(&mut self, number: usize) {
        let (at, up, storage) = (Instant::now(), self.up, self.storage);
        self.writes[number].promise = Some(Promise { at, up });
        // A flush repairs no copy that was damaged after its write.
        let sent = self.writes[number].sent;
        let is_undamaged = self.injury.as_ref().is_none_or(|injury| injury.at < sent);
        for block in self.writes[number].blocks.clone() {
            let block = self.block(block);
            let position = block.writes.iter().rposition(|&it| it == number);
            block.floor = block.floor.max(position.expect("the write was sent"));
            if is_undamaged {
                block.intact = storage & up;
                block.missed = storage - up;
            }
        }
    }

    /// Judges what a read returned. `current` says that no outage has come since it was sent.
    pub fn read(&mut self, number: u64, got: BlockContent, current: bool) -> Result<(), Violation> {
        if let Some(seen) = self.block(number).seen {
            let Some(sector) = (0..SECTORS_PER_BLOCK).find(|&it| seen[it] != got[it]) else {
                return Ok(());
            };
            let (got, seen) = (got[sector], seen[sector]);
            return Err(Violation(format!(
                "changed data: sector {sector} of block {number} reads as {got}, \
                 but the host has seen {seen} there since the last outage"
            )));
        }
        let mut excused = false;
        for (sector, content) in got.into_iter().enumerate() {
            let block = &self.blocks[&number];
            let stored = |&write: &usize| self.writes[write].content == content;
            let position = block.writes.iter().rposition(stored);
            if position.is_some_and(|position| position >= block.floor) {
                continue;
            }
            let Some(excuse) = self.excuse_data(number, position) else {
                let kind = if position.is_some() { "older" } else { "wrong" };
                return Err(Violation(format!(
                    "{kind} data: sector {sector} of block {number} reads as {content}; {}",
                    self.expectation(number)
                )));
            };
            self.count(number, excuse);
            excused = true;
        }
        if current && !excused {
            self.block(number).seen = Some(got);
        }
        Ok(())
    }

    /// Returns true if a read of the block may fail although all nodes are back.
    pub fn excuse_failure(&mut self, number: u64) -> bool {
        let excused = self.block(number).intact.is_empty();
        if excused {
            self.count(number, Excuse::NoIntactCopy);
        }
        excused
    }

    fn count(&mut self, number: u64, excuse: Excuse) {
        if self.block(number).excused.replace(excuse).is_none() {
            note!("block {number} is excused: {excuse}");
            *self.excuses.entry(excuse).or_default() += 1;
        }
    }

    /// Says what the block should hold.
    pub fn expectation(&self, number: u64) -> String {
        let block = &self.blocks[&number];
        let floor = block.writes[block.floor];
        let write = &self.writes[floor];
        let mut text = format!("expected {}", write.content);
        if floor != 0 && write.content == Content::Zeroes {
            text += &format!(" from write {floor}");
        }
        if let Some(Promise { at, up }) = write.promise {
            let (at, holders) = (seconds(at), up & self.storage);
            text += &format!(", durable at {at:.3} s on {holders:?}");
        }
        if block.is_unflushed() {
            let later = &block.writes[block.floor + 1..];
            text += &format!(", or one of the unflushed writes {later:?}");
        }
        text + &format!("; no damage has touched it on {:?}", block.intact)
    }

    pub fn stopped(&mut self, machines: Machines, lost_power: bool) {
        let now = Instant::now();
        self.up = self.up - machines;
        let storage_remains = !(self.up & self.storage).is_empty();
        if machines.has(GATEWAY) {
            self.gateway_lost = Some(now);
        }
        if storage_remains {
            self.last_departure = self.last_departure.or(Some(now));
        }
        let is_outage = machines.has(GATEWAY) || !storage_remains;
        self.outages += usize::from(is_outage);
        for block in self.blocks.values_mut() {
            if is_outage {
                block.seen = None;
            }
            if block.is_unflushed() && storage_remains {
                block.leave_behind(machines & self.storage);
            } else if block.is_unflushed() && lost_power {
                block.interrupted = true;
            }
        }
    }

    pub fn booted(&mut self, machines: Machines) {
        self.up = self.up | machines;
        self.in_sync = false;
        if let Some(injury) = &mut self.injury {
            injury.reached = injury.reached | machines;
        }
    }

    pub fn damaged(&mut self, victim: Machine, fault: Fault) {
        assert!(self.can_follow_damage());
        for block in self.blocks.values_mut() {
            let latest = &self.writes[*block.writes.last().expect("write 0")];
            if fault.may_cost(latest, block.is_unflushed()) {
                block.intact = block.intact - victim;
            }
        }
        self.injury = Some(Injury::new(victim, fault, self.up, &self.writes));
    }

    /// The blocks that the host must write again, because the ledger could demand little of them.
    pub fn doubtful_blocks(&self) -> Vec<u64> {
        let doubtful = |block: &Block| {
            let whole = block
                .seen
                .is_some_and(|it| it == [it[0]; SECTORS_PER_BLOCK]);
            !whole || block.intact.is_empty() || block.excused.is_some()
        };
        let blocks = self.blocks.iter().filter(|(_, block)| doubtful(block));
        blocks.map(|(&number, _)| number).collect()
    }

    /// The host has read every block and flushed, and md99 says that all replicas are in sync.
    ///
    /// A damaged node does not count as intact again, because its damage may still be unnoticed.
    pub fn healthy(&mut self) {
        for block in self.blocks.values_mut() {
            if let Some(seen) = block.seen {
                let stored = |&write: &usize| self.writes[write].content == seen[0];
                block.floor = block.writes.iter().rposition(stored).unwrap_or(block.floor);
                block.writes.truncate(block.floor + 1);
            }
            block.intact = block.intact | std::mem::take(&mut block.missed);
            block.interrupted = false;
            block.excused = None;
        }
        for write in &mut self.writes {
            write.forfeited = None;
        }
        self.in_sync = true;
        self.last_departure = None;
        self.injury = None;
    }
}
