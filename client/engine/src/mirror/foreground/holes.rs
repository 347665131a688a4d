//! Confirming with a second member that blocks which read as zeroes are unallocated (R10).
//!
//! A hole has no checksum. If a disk loses the write of a block-map page, its replica takes flushed
//! data for a hole. The first read of zeroes from a replica in a region therefore compares its
//! allocation with that of another member. If they differ within the read, the region is equalised,
//! and the read starts again.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use proto_base::id::{BlockIndex, RegionIndex};
use proto_base::limits::{MAX_REPLICAS, REGION_BLOCKS};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{Code, Reply, Request};

use super::balance::ReadBalancer;
use super::command::Command;
use super::context::Context;
use crate::mirror::block_mask::{BlockMask, first_block, region_of};
use crate::mirror::mask::Mask;
use crate::mirror::region_set::RegionSet;
use crate::mirror::replicas::Purpose;
use crate::mirror::step::Step;

/// By slot: the regions whose allocation another member has confirmed under the replica's current
/// attach.
#[derive(Debug, Default)]
pub struct Confirmed([RegionSet; MAX_REPLICAS]);

impl Confirmed {
    /// The replicas among `slots` whose holes need a confirmation in one of the command's regions.
    pub fn lacking(&self, slots: Mask, command: &Command) -> Mask {
        let lacks = |slot: &usize| {
            !command
                .regions()
                .all(|region| self.0[*slot].contains(region))
        };
        if mutant::is(Mutant::HoleUnconfirmed) {
            Mask::EMPTY
        } else {
            slots.iter().filter(lacks).collect()
        }
    }

    pub fn insert(&mut self, slots: Mask, region: RegionIndex) {
        for slot in slots.iter() {
            self.0[slot].insert(region);
        }
    }

    /// The replica may load other map pages before it returns.
    pub fn on_evicted(&mut self, slot: usize) {
        self.0[slot] = RegionSet::new();
    }
}

#[must_use]
pub enum Verdict {
    Pending,
    /// The read's data, and the blocks that the origin supplies.
    Stands(Bytes, BlockMask),
    /// The read must start again.
    Void,
}

/// A read that has its data, and still holds its lock.
#[derive(Debug)]
pub struct Confirmation {
    id: u64,
    data: Bytes,
    absent: BlockMask,
    /// The blocks of the read's regions.
    blocks: Range<u64>,
    asked: Mask,
    pending: Mask,
    /// By slot: whether each of those blocks is mapped, as far as the replica has answered.
    maps: BTreeMap<usize, Vec<bool>>,
    has_lost_replica: bool,
}

impl Confirmation {
    /// Asks the `sources` of the zeroes, and a second member if there was only one, about the whole
    /// of the read's regions.
    pub fn start(
        step: &mut Step,
        cx: &mut Context,
        balancer: &ReadBalancer,
        id: u64,
        command: &Command,
        mirror_blocks: u64,
        sources: Mask,
        (data, absent): (Bytes, BlockMask),
    ) -> Self {
        let members = cx.live_members();
        let mut asked = sources & members;
        if asked.len() == 1
            && let Some(other) = balancer.pick(
                step.now,
                command.block,
                members - asked,
                cx.replicas.in_flight().reads_per_slot(),
            )
        {
            asked.insert(other);
        }
        let first = first_block(region_of(command.block.0)).0;
        let blocks = first
            ..command
                .end()
                .next_multiple_of(REGION_BLOCKS)
                .min(mirror_blocks);
        let has_lost_replica = !sources.within(members);
        let confirmation = Self {
            id,
            data,
            absent,
            blocks,
            asked,
            pending: asked,
            maps: BTreeMap::new(),
            has_lost_replica,
        };
        for slot in asked.iter() {
            confirmation.ask(step, cx, slot, first);
        }
        confirmation
    }

    fn ask(&self, step: &mut Step, cx: &mut Context, slot: usize, from: u64) {
        let request = Request::Allocation {
            block: BlockIndex(from),
            count: (self.blocks.end - from) as u32,
        };
        cx.replicas.send(
            step,
            slot,
            Purpose::Op(self.id),
            request.in_layer(cx.generation),
        );
    }

    pub fn on_reply(&mut self, step: &mut Step, cx: &mut Context, slot: usize, reply: &Reply) {
        let map = self.maps.entry(slot).or_default();
        let from = self.blocks.start + map.len() as u64;
        let is_in_range = |runs: &[u32]| {
            (1..=self.blocks.end - from).contains(&runs.iter().copied().map(u64::from).sum())
        };
        match reply {
            // The runs alternate, and begin with mapped blocks. In a fragmented region they end
            // early.
            Reply::Allocation { block, runs } if block.0 == from && is_in_range(runs) => {
                map.extend(
                    runs.iter()
                        .enumerate()
                        .flat_map(|(i, run)| std::iter::repeat_n(i % 2 == 0, *run as usize)),
                );
                let next = self.blocks.start + map.len() as u64;
                if next < self.blocks.end {
                    return self.ask(step, cx, slot, next);
                }
            }
            // An old node cannot tell, and neither can one without space for the dirty bits of a
            // damaged map page.
            Reply::Regions(_)
            | Reply::Failed {
                code: Code::Busy | Code::NoSpace,
                ..
            } => {
                self.maps.remove(&slot);
            }
            reply => return cx.replicas.fault_for_reply(slot, reply),
        }
        self.pending.remove(slot);
    }

    pub fn on_evicted(&mut self, slot: usize) {
        self.has_lost_replica |= self.asked.contains(slot);
        self.pending.remove(slot);
    }

    /// Decides once every replica has answered.
    ///
    /// 1. If one of those replicas was lost, the read starts again.
    /// 2. If their allocations differ within the read, one of them may have lost a map page (R10).
    ///    The regions are equalised, and the read starts again.
    /// 3. Otherwise the data stands. If the allocations agree throughout, later reads of these
    ///    regions need no confirmation.
    pub fn verdict(
        &mut self,
        cx: &mut Context,
        confirmed: &mut Confirmed,
        command: &Command,
    ) -> Verdict {
        if !self.pending.is_empty() {
            return Verdict::Pending;
        }
        if self.has_lost_replica {
            return Verdict::Void;
        }
        let offset = (command.block.0 % REGION_BLOCKS) as usize;
        let read = offset..offset + command.count as usize;
        let maps: Vec<&Vec<bool>> = self.maps.values().collect();
        if maps
            .windows(2)
            .any(|pair| pair[0][read.clone()] != pair[1][read.clone()])
        {
            // The regions are not served until the members are equal. They may then still store
            // zeroes in different forms.
            for region in command.regions() {
                cx.reconciler.on_members_differ(region);
                cx.equaliser.queue_repair(region);
                confirmed.insert(cx.live_members(), region);
            }
            return Verdict::Void;
        }
        // A difference outside the read may be a write in flight.
        if maps.len() > 1
            && maps.len() == self.asked.len()
            && maps.windows(2).all(|pair| pair[0] == pair[1])
        {
            for region in command.regions() {
                confirmed.insert(self.asked, region);
            }
        }
        Verdict::Stands(std::mem::take(&mut self.data), self.absent)
    }
}
