//! The growth of a replica: its node extends the storage, and its core then has the disk grow.
//!
//! A disk grows in one step, which a crash may or may not have reached. The tests of `node::store`
//! cut the real procedures at every write.

use node::control::resize::extensions;
use node::metadata::Command;
use node::metadata::state::resize::ResizeCommand;
use node::replica::layout::Layout;
use node::replica::superblock::Superblock;
use node::replica::{GrowError, Input};
use proto::cluster::ClusterView;
use proto::id::NodeId;
use proto::limits::BLOCK_SIZE;

use super::{Node, Replica, Replicas};
use crate::checker::Checker;
use crate::env::Env;
use crate::event::Event;
use crate::model::Model;
use crate::world::{SECOND, World};

/// Delay before a node retries a failed extension.
const AGAIN: u64 = 2 * SECOND;

/// The growth of one replica.
#[derive(Debug, Default)]
pub(super) struct Growth {
    /// The size in the node's metadata, in blocks.
    pub placed: u64,
    /// The size that its storage has been extended for.
    storage: u64,
    extend_at: u64,
    /// The size that its disk is growing to.
    running: Option<u64>,
    /// It was recreated or rolled back to less than its mirror's size, so the regions that it gains
    /// are outdated.
    is_behind: bool,
}

impl Replica {
    /// The size that its storage has room for.
    pub(crate) fn storage_blocks(&self) -> u64 {
        self.growth.storage.max(self.blocks)
    }
}

impl Replicas {
    /// Gives a replica's disk another size, without changing its superblocks.
    pub(super) fn set_size(&mut self, replica: usize, blocks: u64) {
        let r = &mut self.all[replica];
        r.blocks = blocks;
        r.layout = Layout::new(blocks);
        r.growth.storage = r.growth.storage.max(blocks);
        r.disk.resize(&r.layout);
        r.observed.resize(&r.layout);
    }

    /// A replica's files were recreated or restored, at whatever size they now have.
    pub(super) fn files_replaced(&mut self, model: &Model, replica: usize) {
        let r = &self.all[replica];
        let blocks = r.disk.data.bytes() / BLOCK_SIZE;
        let is_behind = model
            .volumes()
            .iter()
            .any(|v| v.id == r.volume && blocks < v.mirrors[r.mirror].blocks);
        let r = &mut self.all[replica];
        r.blocks = blocks;
        r.layout = Layout::new(blocks);
        r.growth.is_behind = is_behind;
    }

    fn grow_disk(&mut self, model: &mut Model, replica: usize, blocks: u64) {
        let Some(old) = self.all[replica]
            .superblock(true)
            .filter(|old| old.blocks < blocks)
        else {
            return;
        };
        self.set_size(replica, blocks);
        let r = &mut self.all[replica];
        r.disk.store_superblocks(
            Superblock {
                generation: old.generation + 1,
                blocks,
                ..old
            }
            .encode(),
        );
        if std::mem::take(&mut r.growth.is_behind) {
            r.observed.mark_outdated();
        }
        model.note_dirty_bitmap(self, replica);
    }

    /// The driver moves the block map, so the core must leave the disk alone.
    pub(super) fn check_not_growing(&self, env: &mut Env, replica: usize) {
        if self.all[replica].growth.running.is_some() {
            env.fail(
                Checker::Growth,
                format!("replica {replica} uses its disk while that grows"),
            );
        }
    }

    /// A core asks for its disk to grow.
    pub(super) fn begin_growth(
        &mut self,
        env: &mut Env,
        nodes: &[Node],
        replica: usize,
        blocks: u64,
    ) {
        env.log(|| format!("replica {replica} grows to {blocks} blocks"));
        let r = &mut self.all[replica];
        let boot = r.boot;
        r.growth.running = Some(blocks);
        if r.disk.is_busy() || r.disk.has_unsynced_data() {
            return env.fail(
                Checker::Growth,
                format!("replica {replica} grows before it has drained and flushed"),
            );
        }
        let micros = env.rng.tail(500, 300_000) * nodes[r.node].faults.slow.clamp(1, 10);
        env.after(micros, Event::Grown { replica, boot });
    }

    /// The process has ended, which leaves the old size or the new one.
    pub(super) fn interrupt_growth(&mut self, env: &mut Env, model: &mut Model, replica: usize) {
        let r = &mut self.all[replica];
        if let Some(blocks) = r.growth.running.take()
            && (r.growth.storage >= blocks || !r.disk.format.has_old_contents())
            && env.rng.chance(500)
        {
            self.grow_disk(model, replica, blocks);
        }
    }

    /// Extends the storage of one of a node's replicas, and returns the report. A full disk fails.
    pub(super) fn extend_storage(
        &mut self,
        env: &Env,
        nodes: &[Node],
        node: usize,
        view: &ClusterView,
    ) -> Option<Command> {
        let (placed, bytes, at) = extensions(view, NodeId(node as u64 + 1))
            .into_iter()
            .find_map(|(placed, bytes)| {
                let at = self.index_of(&placed.replica)?;
                (env.now() >= self.all[at].growth.extend_at).then_some((placed, bytes, at))
            })?;
        let growth = &mut self.all[at].growth;
        let full = nodes[node].faults.full;
        if full {
            growth.extend_at = env.now() + AGAIN
        } else {
            growth.storage = growth.storage.max(bytes / BLOCK_SIZE)
        }
        let volume = placed.volume;
        let replica = placed.replica;
        let failure = full.then(|| "the disk is full".to_owned());
        Some(Command::Resize(ResizeCommand::Extended {
            volume,
            replica,
            bytes,
            failure,
        }))
    }
}

impl World {
    pub(crate) fn end_growth(&mut self, replica: usize, boot: u32) {
        let r = &mut self.replicas[replica];
        let Some(blocks) = r.growth.running.take_if(|_| r.boot == boot) else {
            return;
        };
        // As a logical volume, a layout 4 replica has no more room than its node has given it.
        let is_short = r.disk.format.has_old_contents() && r.storage_blocks() < blocks;
        let faults = &mut self.nodes[r.node].faults;
        let result = if is_short || faults.full && self.env.rng.chance(500) {
            Err(GrowError::NoRoom)
        } else if std::mem::take(&mut faults.fail_sync)
            || faults.full
            || self.env.rng.chance(faults.meta_write_errors)
        {
            Err(GrowError::Interrupted)
        } else {
            Ok(())
        };
        if result.is_ok() || result == Err(GrowError::Interrupted) && self.env.rng.chance(500) {
            self.replicas.grow_disk(&mut self.model, replica, blocks);
        }
        self.env
            .log(|| format!("replica {replica} has grown: {result:?}"));
        self.replica_step(replica, Input::Grown(result));
    }
}
