//! Resizing in the simulator: the operator's requests, the nodes' extensions, the growth of a disk, and their checks.
//!
//! A disk grows in one step, which a crash may or may not have reached. The tests of `node::store` cut the real procedures
//! at every write.

use node::control::core::Request;
use node::control::resize::extensions;
use node::metadata::Command;
use node::metadata::state::resize::ResizeCommand;
use node::replica::layout::Layout;
use node::replica::superblock::Superblock;
use node::replica::{GrowError, Input};
use proto::cluster::{ClusterView, VolumeInfo};
use proto::id::{NodeId, VolumeId};
use proto::limits::BLOCK_SIZE;

use crate::checker::Checker;
use crate::event::Event;
use crate::setup::Setup;
use crate::world::{MS, SECOND, World};

/// A volume grows by at most this many blocks in all.
const MOST_GROWTH: u64 = 1_200;
/// Delay before the operator repeats a request, and before a node retries a failed extension.
const AGAIN: u64 = 2 * SECOND;

/// The growth of one replica.
#[derive(Debug, Default)]
pub struct Growth {
    /// The size in the node's metadata, in blocks.
    pub placed: u64,
    /// The size that its storage has been extended for.
    storage: u64,
    extend_at: u64,
    /// The size that its disk is growing to.
    running: Option<u64>,
    /// It was recreated or rolled back to less than its mirror's size, so the regions that it gains are outdated.
    is_behind: bool,
}

impl Setup {
    /// The same run with an operator who grows the volume.
    pub fn with_resizes(self) -> Self {
        let extra = MOST_GROWTH + self.chunk_blocks * self.stripes as u64;
        Self { resizes: true, pool_bytes: self.pool_bytes + extra * BLOCK_SIZE, ..self }
    }
}

impl World {
    /// The operator's next request for a size, if one is due. Some ask for less than the volume has.
    pub(crate) fn size_change(&mut self, volume: &VolumeInfo) -> Option<Request> {
        if !self.setup.resizes || self.time.now() < self.operator.resize_at {
            return None;
        }
        let (blocks, left) = (volume.size / BLOCK_SIZE, self.setup.blocks + MOST_GROWTH);
        let size = match volume.resize.target {
            Some(size) => size,
            None if self.injector.has_healed() || self.issued() == 0 => return None,
            None if self.rng.chance(150) => (blocks - 1) * BLOCK_SIZE,
            None => {
                let step = self.rng.pick(&[3, 100, 600]);
                (blocks + self.rng.between(1, step)).min(left) * BLOCK_SIZE
            }
        };
        self.operator.resize_at = self.time.now() + self.rng.between(100 * MS, 2 * AGAIN);
        let down = (0..self.nodes.len()).filter(|node| self.nodes[*node].is_down());
        let absent = down.map(|node| NodeId(node as u64 + 1)).collect();
        let request = self.new_request(self.committed.applied);
        Some(Request::Lead(request, Command::Resize(ResizeCommand::Request { volume: volume.id, size, absent })))
    }

    /// Extends the storage of one of a node's replicas, and returns the report. A full disk fails.
    pub(crate) fn extend_storage(&mut self, node: usize, view: &ClusterView) -> Option<Command> {
        let (placed, bytes, at) =
            extensions(view, NodeId(node as u64 + 1)).into_iter().find_map(|(placed, bytes)| {
                let at = self.replicas.index_of(&placed.replica)?;
                (self.time.now() >= self.replicas[at].growth.extend_at).then_some((placed, bytes, at))
            })?;
        let (growth, full) = (&mut self.replicas[at].growth, self.nodes[node].faults.full);
        match full {
            true => growth.extend_at = self.time.now() + AGAIN,
            false => growth.storage = growth.storage.max(bytes / BLOCK_SIZE),
        }
        let (volume, replica, failure) = (placed.volume, placed.replica, full.then(|| "the disk is full".to_owned()));
        Some(Command::Resize(ResizeCommand::Extended { volume, replica, bytes, failure }))
    }

    /// Checks a change of a volume's committed size, and adopts it.
    pub(crate) fn size_changed(&mut self, info: &VolumeInfo) {
        let (old, new) = (self.volume(info.id).blocks, info.size / BLOCK_SIZE);
        if new == old {
            return;
        }
        self.log(|| format!("volume {} goes from {old} to {new} blocks", info.id));
        self.counters.resizes += 1;
        if new < old {
            return self.fail(Checker::Growth, format!("the volume shrinks from {old} to {new} blocks"));
        }
        for (index, mirror) in info.mirrors.iter().enumerate() {
            let members = mirror.in_sync.members.iter().filter_map(|id| self.replicas.by_id(id));
            let most = members.map(|r| r.growth.storage.max(r.blocks)).max();
            let had = self.volume(info.id).mirrors[index].blocks;
            if most.unwrap_or(0).max(had) < mirror.size / BLOCK_SIZE {
                let what = format!("the size is committed, but no in-sync replica of mirror {index} has the storage");
                return self.fail(Checker::Growth, what);
            }
        }
        let mirror_of: Vec<usize> = self.replicas.iter().map(|r| r.mirror).collect();
        self.volume_mut(info.id).grow(info, &mirror_of);
    }

    /// A core asks for its disk to grow.
    pub(crate) fn begin_growth(&mut self, replica: usize, blocks: u64) {
        self.log(|| format!("replica {replica} grows to {blocks} blocks"));
        let r = &mut self.replicas[replica];
        let boot = r.boot;
        r.growth.running = Some(blocks);
        if r.disk.is_busy() || r.disk.has_unsynced_data() {
            return self.fail(Checker::Growth, format!("replica {replica} grows before it has drained and flushed"));
        }
        let micros = self.rng.tail(500, 300_000) * self.nodes[r.node].faults.slow.clamp(1, 10);
        self.after(micros, Event::Grown { replica, boot });
    }

    /// The driver moves the block map, so the core must leave the disk alone.
    pub(crate) fn check_not_growing(&mut self, replica: usize) {
        if self.replicas[replica].growth.running.is_some() {
            self.fail(Checker::Growth, format!("replica {replica} uses its disk while that grows"));
        }
    }

    pub(crate) fn end_growth(&mut self, replica: usize, boot: u32) {
        let r = &mut self.replicas[replica];
        let Some(blocks) = r.growth.running.take_if(|_| r.boot == boot) else { return };
        // As a logical volume, a layout 4 replica has no more room than its node has given it.
        let is_short = r.disk.format.has_old_contents() && r.growth.storage.max(r.blocks) < blocks;
        let faults = &mut self.nodes[r.node].faults;
        let result = if is_short || faults.full && self.rng.chance(500) {
            Err(GrowError::NoRoom)
        } else if std::mem::take(&mut faults.fail_sync) || faults.full || self.rng.chance(faults.meta_write_errors) {
            Err(GrowError::Interrupted)
        } else {
            Ok(())
        };
        if result.is_ok() || result == Err(GrowError::Interrupted) && self.rng.chance(500) {
            self.grow_disk(replica, blocks);
        }
        self.log(|| format!("replica {replica} has grown: {result:?}"));
        self.replica_step(replica, Input::Grown(result));
    }

    /// The process has ended, which leaves the old size or the new one.
    pub(crate) fn interrupt_growth(&mut self, replica: usize) {
        let r = &mut self.replicas[replica];
        if let Some(blocks) = r.growth.running.take()
            && (r.growth.storage >= blocks || !r.disk.format.has_old_contents())
            && self.rng.chance(500)
        {
            self.grow_disk(replica, blocks);
        }
    }

    fn grow_disk(&mut self, replica: usize, blocks: u64) {
        let Some(old) = self.superblock_of(replica).filter(|old| old.blocks < blocks) else { return };
        self.set_size(replica, blocks);
        let r = &mut self.replicas[replica];
        r.disk.store_superblocks(Superblock { generation: old.generation + 1, blocks, ..old }.encode());
        r.observed.old |= std::mem::take(&mut r.growth.is_behind);
        self.note_dirty_bitmap(replica);
    }

    /// Gives a replica's disk another size, without changing its superblocks.
    pub(crate) fn set_size(&mut self, replica: usize, blocks: u64) {
        let r = &mut self.replicas[replica];
        (r.blocks, r.layout) = (blocks, Layout::new(blocks));
        r.growth.storage = r.growth.storage.max(blocks);
        r.disk.resize(&r.layout);
        r.observed.resize(&r.layout);
    }

    /// A replica's files were recreated or restored, at whatever size they now have.
    pub(crate) fn files_replaced(&mut self, replica: usize) {
        let r = &self.replicas[replica];
        let blocks = r.disk.data.bytes() / BLOCK_SIZE;
        let is_behind = self.volumes.iter().any(|v| v.id == r.volume && blocks < v.mirrors[r.mirror].blocks);
        let r = &mut self.replicas[replica];
        (r.blocks, r.layout, r.growth.is_behind) = (blocks, Layout::new(blocks), is_behind);
    }

    /// Whether no resize is pending, and every session and replica of the volume has its size.
    pub(crate) fn has_its_size(&self, id: VolumeId) -> bool {
        let volume = self.volume(id);
        let mut replicas =
            self.replicas.iter().filter(|r| r.volume == id && volume.mirrors[r.mirror].replicas.contains(&r.id));
        self.committed.volumes.get(&id).is_some_and(|v| v.resize.target.is_none())
            && self.gateways.iter().filter_map(|g| g.session(id)).all(|session| session.blocks == volume.blocks)
            && replicas.all(|r| r.blocks == volume.mirrors[r.mirror].blocks)
    }
}
