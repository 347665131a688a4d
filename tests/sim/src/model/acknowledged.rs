//! A sample of the acknowledged writes, which every in-sync replica must hold (R2, R7, R9).

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use proto::id::{Epoch, VolumeId};
use proto::limits::BLOCK_SIZE;

use super::Model;
use crate::env::Env;
use crate::history::Value;
use crate::node::Replicas;

/// Number of writes tracked until a flush covers them.
const MAX_SETTLED: usize = 12;

/// An acknowledged whole-block write that no later request has touched.
#[derive(Clone, Debug)]
pub(crate) struct Covered {
    volume: VolumeId,
    /// The session that acknowledged it.
    epoch: Epoch,
    pub(super) number: Value,
    pub(super) block: u64,
    pub(super) data: Bytes,
    moment: u64,
}

impl Covered {
    pub(crate) fn is_within(&self, blocks: &Range<u64>) -> bool {
        blocks.contains(&self.block)
    }
}

#[derive(Default)]
pub(super) struct Acknowledged {
    /// The latest acknowledged writes that no later request has touched.
    settled: Vec<Covered>,
    /// The latest of those that a flush has covered.
    flushed: VecDeque<Covered>,
}

impl Acknowledged {
    /// The writes that every in-sync replica must have, and whether each must be durable.
    pub(crate) fn of(&self, volume: VolumeId) -> Vec<(Covered, bool)> {
        let all = self
            .settled
            .iter()
            .map(|c| (c, false))
            .chain(self.flushed.iter().map(|c| (c, true)));
        all.filter(|(c, _)| c.volume == volume)
            .map(|(c, durable)| (c.clone(), durable))
            .collect()
    }

    pub(super) fn forget_unflushed_block(&mut self, block: u64) {
        self.settled.retain(|covered| covered.block != block);
    }

    /// Stops expecting unflushed writes, and optionally flushed ones too.
    pub(super) fn forget(&mut self, flushed_too: bool) {
        self.settled.clear();
        if flushed_too {
            self.flushed.clear();
        }
    }
}

impl Model {
    /// Tracks the first blocks of a write that was submitted at `moment`. `data` is what the
    /// replicas store.
    pub(crate) fn track_write(
        &mut self,
        volume: VolumeId,
        epoch: Epoch,
        number: Value,
        blocks: Range<u64>,
        data: &Bytes,
        moment: u64,
    ) {
        if self.acknowledged.settled.len() >= MAX_SETTLED {
            return;
        }
        for (i, block) in blocks.enumerate().take(2) {
            let data = data.slice(i * BLOCK_SIZE as usize..(i + 1) * BLOCK_SIZE as usize);
            self.acknowledged.settled.push(Covered {
                volume,
                epoch,
                number,
                block,
                data,
                moment,
            });
        }
    }

    /// Stops tracking the blocks that a new request changes.
    pub(crate) fn on_overwrite(&mut self, blocks: &Range<u64>) {
        self.acknowledged
            .settled
            .retain(|covered| !covered.is_within(blocks));
        self.acknowledged
            .flushed
            .retain(|covered| !covered.is_within(blocks));
    }

    pub(crate) fn forget_unflushed(&mut self) {
        self.acknowledged.forget(false);
    }

    /// The writes that a flush of the volume would cover.
    pub(crate) fn unflushed(&self, volume: VolumeId) -> Vec<Covered> {
        self.acknowledged
            .settled
            .iter()
            .filter(|covered| covered.volume == volume)
            .cloned()
            .collect()
    }

    /// R9: a write that a completed flush covers is on the medium of every in-sync replica.
    pub(crate) fn check_flushed(
        &mut self,
        env: &mut Env,
        replicas: &Replicas,
        epoch: Epoch,
        covered: Covered,
    ) {
        let Covered {
            volume,
            number,
            block,
            ref data,
            moment,
            ..
        } = covered;
        // A superseded owner can complete a flush without a replica. It must cover the new owner's
        // writes too.
        let epoch = epoch.max(covered.epoch);
        self.check_acknowledged(
            env, replicas, volume, epoch, number, block, data, moment, true,
        );
        self.acknowledged.settled.retain(|s| s.number != number);
        self.acknowledged.flushed.push_back(covered);
        if self.acknowledged.flushed.len() > MAX_SETTLED {
            self.acknowledged.flushed.pop_front();
        }
    }
}
