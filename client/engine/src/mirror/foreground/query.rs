//! One allocation query under its shared lock.
//!
//! An unmapped block is a promise that it reads as zeroes, so the query follows the rules of a read
//! (R3, R4). Wherever the answer is in doubt, the blocks are reported as mapped.

use proto_base::id::BlockIndex;
use proto_base::limits::{BLOCK_SIZE, REGION_BLOCKS, REGION_SIZE};
use proto_frame::frame::{Code, RegionWindow, Reply, Request};

use super::command::{Command, Kind};
use super::context::Context;
use crate::allocation::Allocation;
use crate::mirror::block_mask::region_of;
use crate::mirror::replicas::Purpose;
use crate::mirror::step::Step;

#[derive(Debug)]
pub struct Query {
    id: u64,
    block: BlockIndex,
    /// The block after the last.
    end: u64,
    /// It asks what a clone has written, and not what is mapped.
    asks_written: bool,
    /// The member that was asked. `None` while no member is available.
    source: Option<usize>,
}

impl Query {
    /// The query ends at the first region that is not reconciled, because the members may differ
    /// there (R8).
    pub fn new(id: u64, command: &Command, cx: &mut Context) -> Self {
        let unserved = command
            .regions()
            .find(|region| !cx.reconciler.demand(*region));
        let end = unserved.map_or(command.end(), |region| u64::from(region.0) * REGION_BLOCKS);
        Self {
            id,
            block: command.block,
            end,
            asks_written: matches!(command.kind, Kind::Written),
            source: None,
        }
    }

    /// Asks a member, unless one has been asked. Returns the result if no member needs asking.
    pub fn advance(&mut self, step: &mut Step, cx: &mut Context) -> Option<Allocation> {
        if self.end <= self.block.0 {
            return Some(self.unknown());
        }
        if self
            .source
            .is_none_or(|slot| !cx.replicas[slot].is_member())
        {
            self.source = cx.live_members().iter().next();
            let block = self.block;
            let count = (self.end - self.block.0) as u32;
            let request = if self.asks_written {
                Request::Written { block, count }
            } else {
                Request::Allocation { block, count }
            };
            cx.replicas.send(
                step,
                self.source?,
                Purpose::Op(self.id),
                request.in_layer(cx.generation),
            );
        }
        None
    }

    pub fn on_reply(&self, cx: &mut Context, slot: usize, reply: &Reply) -> Option<Allocation> {
        if self.source != Some(slot) {
            return None;
        }
        let start = self.block.0 * BLOCK_SIZE;
        let end = self.end * BLOCK_SIZE;
        let ends = match reply {
            Reply::Allocation { block, runs }
                if *block == self.block && runs.iter().any(|run| *run > 0) =>
            {
                let add = |at: &mut u64, run: &u32| {
                    *at += u64::from(*run) * BLOCK_SIZE;
                    Some(*at)
                };
                runs.iter().scan(start, add).collect()
            }
            Reply::Regions(window)
                if window.first == region_of(self.block.0) && window.count > 0 =>
            {
                run_ends(window)
            }
            Reply::Failed {
                code: Code::Busy | Code::NoSpace,
                ..
            } => return Some(self.unknown()),
            reply => {
                cx.replicas.fault_for_reply(slot, reply);
                return None;
            }
        };
        Some(Allocation {
            ends: ends.into_iter().map(|at| at.clamp(start, end)).collect(),
        })
    }

    pub fn on_evicted(&mut self, slot: usize) {
        self.source.take_if(|source| *source == slot);
    }

    /// Reports the rest of the first region as mapped.
    fn unknown(&self) -> Allocation {
        Allocation {
            ends: vec![(self.block.0 + 1).next_multiple_of(REGION_BLOCKS) * BLOCK_SIZE],
        }
    }
}

/// The runs in an older node's reply, which tells only the regions that may have an allocated
/// block.
fn run_ends(window: &RegionWindow) -> Vec<u64> {
    let offset = |i: u32| (u64::from(window.first.0) + u64::from(i)) * REGION_SIZE;
    let mapped = |i: u32| {
        window
            .allocated
            .get(i as usize / 8)
            .is_none_or(|byte| byte >> (i % 8) & 1 == 1)
    };
    let changes = (0..window.count).filter(|i| mapped(*i) != (*i == 0 || mapped(i - 1)));
    changes.chain([window.count]).map(offset).collect()
}
