//! The checker's view of each volume: its history, the location of its blocks, and the blocks that a disk may have
//! damaged or lost.

use std::collections::BTreeSet;
use std::ops::Range;

use client::mirror::{MirrorStatus, Standing};
use client::volume::Stripe;
use node::replica::ReplicaCore;
use proto::cluster::{ReasonCode, VolumeInfo, VolumeState};
use proto::id::{Epoch, MirrorId, RegionIndex, ReplicaId, VolumeId};
use proto::limits::{BLOCK_SIZE, REGION_BLOCKS};

use super::Model;
use super::invariants::has_valid_checksum;
use super::leases::Leases;
use crate::counters::Counters;
use crate::env::Env;
use crate::gateway::Gateway;
use crate::history::{Asked, BLOCK_SECTORS, History, Value};
use crate::node::Replicas;

/// One mirror of a volume.
#[derive(Clone, Debug)]
pub struct MirrorOf {
    pub id: MirrorId,
    pub blocks: u64,
    pub replicas: Vec<ReplicaId>,
}

/// The checker's view of one volume.
pub struct Volume {
    pub id: VolumeId,
    pub stripe: Stripe,
    /// Size in blocks.
    pub blocks: u64,
    pub write_cache: bool,
    pub mirrors: Vec<MirrorOf>,
    pub history: History,
    /// The history before each rollback.
    pub past: Vec<History>,
    /// The volume whose key it has.
    pub key_of: VolumeId,
    /// Blocks that a disk may have damaged. A medium error is acceptable there.
    pub suspect: Vec<bool>,
    /// Blocks, as (replica, mirror block), that a disk may have damaged. The next field lists replicas whose reads may
    /// have failed.
    damaged: BTreeSet<(usize, u64)>,
    unreadable: BTreeSet<usize>,
    /// Regions in which a joining replica had blocks marked bad.
    distrusted: BTreeSet<(usize, RegionIndex)>,
    /// Blocks, as (replica, mirror block), that a disk corrupted silently and that were not rewritten since.
    pub(super) rot: BTreeSet<(usize, u64)>,
    /// Those of them that were rewritten while the replica had layers. An older version may still be corrupt.
    pub(super) rewritten: BTreeSet<(usize, u64)>,
    pub(super) leases: Leases,
    /// By block: when the last write to it ended.
    ended_at: Vec<u64>,
    /// By mirror: it reported POWER ON although a relevant replica was intact, and has not been reconciled since.
    reported_early: Vec<bool>,
    /// By mirror: how often the loss of unflushed writes was allowed.
    pub losses: Vec<u64>,
    /// It is being deleted, or gone.
    pub deleted: bool,
}

impl Volume {
    fn new(history: History, info: &VolumeInfo) -> Self {
        let mirrors: Vec<MirrorOf> = (info.mirrors.iter())
            .map(|m| MirrorOf {
                id: m.id,
                blocks: m.size / BLOCK_SIZE,
                replicas: m.replicas.iter().map(|r| r.id).collect(),
            })
            .collect();
        let blocks = info.size / BLOCK_SIZE;
        Self {
            id: info.id,
            stripe: Stripe { chunk: u64::from(info.chunk_size), width: mirrors.len() as u64 },
            blocks,
            write_cache: info.write_cache,
            mirrors,
            history,
            past: Vec::new(),
            key_of: info.id,
            suspect: vec![false; blocks as usize],
            ended_at: vec![0; blocks as usize],
            reported_early: vec![false; info.mirrors.len()],
            damaged: BTreeSet::new(),
            unreadable: BTreeSet::new(),
            distrusted: BTreeSet::new(),
            rot: BTreeSet::new(),
            rewritten: BTreeSet::new(),
            leases: Leases::default(),
            losses: vec![0; info.mirrors.len()],
            deleted: false,
        }
    }

    /// Adopts a larger size. What a disk did to the padding of the mirrors now concerns blocks of the volume.
    pub(super) fn grow(&mut self, info: &VolumeInfo, mirror_of: &[usize]) {
        let old = std::mem::replace(&mut self.blocks, info.size / BLOCK_SIZE);
        self.mirrors.iter_mut().zip(&info.mirrors).for_each(|(known, mirror)| known.blocks = mirror.size / BLOCK_SIZE);
        self.suspect.resize(self.blocks as usize, !self.unreadable.is_empty());
        self.ended_at.resize(self.blocks as usize, 0);
        for (replica, at) in self.damaged.clone() {
            let Some(block) = self.block_of(mirror_of[replica], at).filter(|block| *block >= old) else { continue };
            self.suspect[block as usize] = true;
            if self.rot.contains(&(replica, at)) {
                self.history.give_up_block(block);
            }
        }
    }

    /// The mirror and its block that hold a block of the volume.
    pub fn place(&self, block: u64) -> (usize, u64) {
        let piece = self.stripe.pieces(block * BLOCK_SIZE, BLOCK_SIZE).next().expect("a block is not empty");
        (piece.mirror, piece.offset / BLOCK_SIZE)
    }

    /// The volume's block that a mirror's block holds; the last chunks of a mirror may hold none.
    pub fn block_of(&self, mirror: usize, block: u64) -> Option<u64> {
        let at = self.stripe.volume_offset(mirror, block * BLOCK_SIZE) / BLOCK_SIZE;
        (at < self.blocks).then_some(at)
    }

    /// Whether a replica's disk may have damaged a block or failed to read it.
    pub fn has_failed(&self, replica: usize, block: u64) -> bool {
        self.unreadable.contains(&replica) || self.damaged.contains(&(replica, block))
    }

    /// Whether a replica may lack a block, through a disk fault or because it was marked bad.
    pub fn may_be_damaged(&self, replica: usize, block: u64) -> bool {
        let region = RegionIndex((block / REGION_BLOCKS) as u32);
        self.has_failed(replica, block) || self.distrusted.contains(&(replica, region))
    }

    /// Allows the loss of a mirror's unflushed writes.
    pub fn lose_cache(&mut self, mirror: usize) {
        self.losses[mirror] += 1;
        self.exposed_histories().for_each(|history| history.lose_cache(mirror));
    }

    /// The histories that a loss can affect. The snapshot that a rollback keeps is complete only in the next session.
    fn exposed_histories(&mut self) -> impl Iterator<Item = &mut History> {
        self.past.last_mut().into_iter().chain([&mut self.history])
    }

    /// Ends the history at a rollback.
    pub fn roll_back(&mut self) {
        self.past.push(self.history.restart());
    }

    /// The histories between its rollbacks, oldest first.
    pub fn histories(&self) -> impl Iterator<Item = &History> {
        self.past.iter().chain([&self.history])
    }

    pub fn check_history(&self, history: &History) -> Result<(), String> {
        history.check(self.blocks * BLOCK_SECTORS, |sector| self.place(sector / BLOCK_SECTORS).0)
    }

    /// Whether a write to any of these blocks has ended after this moment.
    pub fn was_written_since(&self, blocks: Range<u64>, moment: u64) -> bool {
        self.ended_at[blocks.start as usize..blocks.end as usize].iter().any(|at| *at > moment)
    }
}

impl Model {
    /// The current volume, unless none has been made yet.
    pub(crate) fn try_current(&self) -> Option<&Volume> {
        self.volumes.get(self.current)
    }

    /// Directs the initiators' requests to a volume. Returns the volume that was current.
    pub(crate) fn select(&mut self, id: VolumeId) -> VolumeId {
        let previous = self.current().id;
        self.current = self.volumes.iter().position(|v| v.id == id).expect("a volume that was made is known");
        previous
    }

    /// Returns to a volume that was set aside, and sets the current one aside.
    pub(crate) fn make_current(&mut self, id: VolumeId) {
        let previous = self.select(id);
        self.committed.aside.insert(previous);
        self.committed.aside.remove(&id);
    }

    pub(crate) fn on_write_ended(&mut self, volume: VolumeId, blocks: Range<u64>, moment: u64) {
        self.volume_mut(volume).ended_at[blocks.start as usize..blocks.end as usize].fill(moment);
    }

    /// An operator has abandoned the data that only a lost cache held, in each of the volume's `mirrors`.
    pub(crate) fn on_forced_recovery(&mut self, volume: VolumeId, mirrors: usize) {
        (0..mirrors).for_each(|mirror| self.volume_mut(volume).lose_cache(mirror));
        self.acknowledged.forget(true);
    }

    /// The volume that initiators use, or the last one that they used.
    ///
    /// # Panics
    /// Before the first one is ready.
    pub(crate) fn current(&self) -> &Volume {
        &self.volumes[self.current]
    }

    pub(super) fn current_mut(&mut self) -> &mut Volume {
        &mut self.volumes[self.current]
    }

    /// The current volume, and those that are set aside.
    fn live_volumes(&self) -> Vec<VolumeId> {
        let is_live = |(i, v): &(usize, &Volume)| *i == self.current || !v.deleted;
        self.volumes.iter().enumerate().filter(is_live).map(|(_, v)| v.id).collect()
    }

    /// The history of the current volume.
    pub(crate) fn history(&self) -> &History {
        &self.current().history
    }

    pub(super) fn volume_mut(&mut self, id: VolumeId) -> &mut Volume {
        self.volumes.iter_mut().find(|v| v.id == id).expect("a volume that was made is known")
    }

    pub(crate) fn volume(&self, id: VolumeId) -> &Volume {
        self.volumes.iter().find(|v| v.id == id).expect("a volume that was made is known")
    }

    pub(crate) fn history_of(&mut self, id: VolumeId) -> &mut History {
        &mut self.volume_mut(id).history
    }

    pub(crate) fn mirror_id(&self, volume: VolumeId, mirror: usize) -> MirrorId {
        self.volume(volume).mirrors[mirror].id
    }

    /// The metadata have changed.
    pub(super) fn volumes_changed(&mut self, env: &mut Env, counters: &mut Counters, replicas: &Replicas) {
        let fresh: Vec<VolumeInfo> =
            self.committed.volumes.values().filter(|v| !self.volumes.iter().any(|k| k.id == v.id)).cloned().collect();
        for info in fresh {
            env.log(|| format!("volume {} is made: {} mirrors of {} bytes", info.id, info.mirrors.len(), info.size));
            self.current = self.volumes.len();
            let salt = self.current as u64;
            let history = self.volumes.first().map_or_else(|| History::new(salt), |first| first.history.beside(salt));
            self.volumes.push(Volume::new(history, &info));
            if let Some(restore) = &info.snapshots.restore {
                self.note_restore(env, counters, info.id, &restore.backup);
            } else if let Some(origin) = info.snapshots.origin {
                self.note_clone(env, counters, info.id, origin);
            }
            // A frozen gateway may have acknowledged a write to the previous volume after its deletion.
            self.acknowledged.forget(false);
        }
        let resized: Vec<VolumeInfo> = self.committed.volumes.values().filter(|v| v.resize.grown).cloned().collect();
        resized.iter().for_each(|info| self.size_changed(env, counters, replicas, info));
        for volume in &mut self.volumes {
            let living = self.committed.volumes.get(&volume.id).filter(|v| v.state != VolumeState::Deleting);
            for (known, mirror) in volume.mirrors.iter_mut().zip(living.into_iter().flat_map(|living| &living.mirrors))
            {
                known.replicas = mirror.replicas.iter().map(|replica| replica.id).collect();
            }
            volume.deleted = self.committed.volumes.get(&volume.id).is_none_or(|v| v.state == VolumeState::Deleting);
        }
    }

    /// Records a disk failure, after which these blocks' contents are undefined.
    pub(crate) fn mark_damaged(&mut self, replicas: &Replicas, replica: usize, blocks: Range<u64>) {
        let (volume, mirror) = (replicas[replica].volume, replicas[replica].mirror);
        let Some(volume) = self.volumes.iter_mut().find(|v| v.id == volume) else { return };
        for block in blocks {
            volume.damaged.insert((replica, block));
            if let Some(block) = volume.block_of(mirror, block) {
                volume.suspect[block as usize] = true;
            }
        }
    }

    /// A node's disks fail reads: any block may have been unreadable there for a while.
    pub(crate) fn mark_unreadable(&mut self, replicas: &Replicas, node: usize) {
        let here = replicas.on_node(node);
        for id in self.live_volumes() {
            let affected: Vec<usize> = here.iter().copied().filter(|r| replicas[*r].volume == id).collect();
            let volume = self.volume_mut(id);
            volume.suspect.fill(true);
            volume.unreadable.extend(affected);
        }
    }

    /// Whether the block may be damaged or unreadable on every replica that the session could read at `asked_ms`. A
    /// replica that joined later may not have been tried, because the reply waits for other mirrors and for a lease.
    pub(crate) fn may_be_bad(
        &self,
        replicas: &Replicas,
        gateways: &[Gateway],
        gateway: usize,
        volume: VolumeId,
        block: u64,
        asked_ms: u64,
    ) -> bool {
        let known = self.volume(volume);
        let (mirror, at) = known.place(block);
        let Some(session) = gateways[gateway].session(volume) else { return true };
        let status = session.core.mirrors()[mirror].status();
        let mut read = status.replicas.iter().filter(|r| r.standing == Standing::InSync && r.since <= asked_ms);
        let damaged = |id: &ReplicaId| replicas.index_of(id).is_some_and(|r| known.may_be_damaged(r, at));
        known.suspect[block as usize] && read.all(|r| damaged(&r.replica))
            || self.may_inherit_damage(replicas, volume, block)
    }

    pub(crate) fn damaged_blocks(&self, replicas: &Replicas) -> Vec<u64> {
        let volume = self.current();
        let is_damaged =
            |block: &u64| volume.suspect[*block as usize] || self.may_inherit_damage(replicas, volume.id, *block);
        (0..volume.blocks).filter(is_damaged).collect()
    }

    /// From now on disks may lose unflushed writes. An earlier POWER ON of a mirror that is not reconciled yet now
    /// permits a loss.
    pub(crate) fn allow_losses(&mut self, gateways: &[Gateway]) {
        if std::mem::replace(&mut self.may_lose_writes, true) {
            return;
        }
        for id in self.live_volumes() {
            let sessions = gateways.iter().filter_map(|g| g.session(id));
            let unsettled: Vec<usize> = sessions
                .flat_map(|s| s.core.status().into_iter().enumerate())
                .filter(|(_, m)| m.unsettled > 0 || m.waits.is_some())
                .map(|(mirror, _)| mirror)
                .collect();
            for mirror in unsettled {
                self.excuse(id, mirror);
            }
        }
    }

    /// Whether every in-sync or awaited replica of a mirror has lost its cache and has not been repaired. A replica
    /// does not count if it is judged stale, because it was killed before storing an epoch that another one stored
    /// (R6).
    fn all_lost_caches(&self, replicas: &Replicas, volume: VolumeId, mirror: usize) -> bool {
        let Some(info) = self.committed.volumes.get(&volume).and_then(|v| v.mirrors.get(mirror)) else { return true };
        let at = |ids: &[ReplicaId]| ids.iter().filter_map(|id| replicas.index_of(id)).collect::<Vec<_>>();
        let (mut counts, awaited) = (at(&info.in_sync.members), at(&info.in_sync.awaited));
        let newest = counts.iter().map(|r| kept_epoch(replicas, *r)).max();
        counts.retain(|r| Some(kept_epoch(replicas, *r)) == newest);
        counts.iter().chain(&awaited).all(|r| replicas[*r].observed.lacks)
    }

    /// Whether a gateway's session `epoch` has acknowledged writes in its replay buffer that all replicas may have lost.
    pub(crate) fn has_only_copy(
        &self,
        replicas: &Replicas,
        gateways: &[Gateway],
        gateway: usize,
        volume: VolumeId,
        epoch: Epoch,
    ) -> bool {
        let is_latest = self.committed.volumes.get(&volume).is_some_and(|info| info.session.epoch == epoch);
        let session = gateways[gateway].session(volume).filter(|session| is_latest && session.epoch == epoch);
        let mut mirrors = session.into_iter().flat_map(|session| session.core.mirrors()).enumerate();
        // The last member has every acknowledged write durably (R2, R9), although the buffer may not be trimmed yet.
        let is_volatile = |index: usize| self.committed.volumes[&volume].mirrors[index].in_sync.members.len() > 1;
        mirrors.any(|(index, mirror)| {
            let is_at_risk =
                mirror.has_unflushed_writes() && is_volatile(index) && self.all_lost_caches(replicas, volume, index);
            is_at_risk && !has_live_member(replicas, &mirror.status(), epoch)
        })
    }

    /// Allows the loss of a mirror's unflushed writes.
    fn excuse(&mut self, volume: VolumeId, mirror: usize) {
        self.volume_mut(volume).lose_cache(mirror);
        self.acknowledged.forget(false);
    }

    /// A session reports a total cache loss. That permits data loss only once it is true. Until then the blocks must
    /// wait for the replica that has them (R8).
    pub(crate) fn on_power_on(&mut self, replicas: &Replicas, volume: VolumeId, mirror: usize) {
        self.history_of(volume).announce(mirror);
        if self.is_lossless() {
            return;
        }
        // Unflushed writes may be lost from now on.
        self.acknowledged.forget(false);
        if self.all_lost_caches(replicas, volume, mirror) {
            self.excuse(volume, mirror);
        } else {
            self.volume_mut(volume).reported_early[mirror] = true;
        }
    }

    /// A replica may have lost what was not flushed.
    pub(crate) fn cache_lost(&mut self, replicas: &mut Replicas, replica: usize) {
        replicas[replica].observed.lacks = true;
        let (volume, mirror) = (replicas[replica].volume, replicas[replica].mirror);
        let early = self.volumes.iter().any(|v| v.id == volume && v.reported_early[mirror]);
        if early && self.all_lost_caches(replicas, volume, mirror) {
            self.excuse(volume, mirror);
        }
    }

    /// Once a session has reconciled a mirror, its in-sync replicas no longer count as having lost data.
    pub(crate) fn note_reconciled(
        &mut self,
        replicas: &mut Replicas,
        gateways: &[Gateway],
        gateway: usize,
        volume: VolumeId,
    ) {
        let lacking = replicas.iter().any(|r| r.volume == volume && r.observed.lacks);
        let known = self.volume(volume);
        let open =
            (0..known.mirrors.len()).any(|mirror| known.reported_early[mirror] || known.history.is_unsettled(mirror));
        if !lacking && !open {
            return;
        }
        let Some(session) = gateways[gateway].session(volume) else { return };
        let mut whole = Vec::new();
        for (i, mirror) in session.core.mirrors().iter().enumerate().filter(|(_, m)| m.is_settled()) {
            let status = mirror.status();
            let members = status.replicas.iter().filter(|r| r.standing == Standing::InSync);
            whole.extend(members.filter_map(|r| replicas.index_of(&r.replica).map(|at| (i, at))));
        }
        // One that has lost its cache since is not attached any more.
        let epoch = session.epoch;
        let attached = |r: &usize| {
            let core = replicas[*r].core.as_ref();
            core.and_then(ReplicaCore::current_attach).is_some_and(|a| a.epoch == epoch)
        };
        whole.retain(|(_, r)| attached(r));
        // A superseded session does not know about later losses.
        let is_newest = self.committed.volumes.get(&volume).is_some_and(|v| v.session.epoch == epoch);
        for (mirror, replica) in whole {
            replicas[replica].observed.lacks = false;
            if !is_newest {
                continue;
            }
            let known = self.volume_mut(volume);
            known.reported_early[mirror] = false;
            if known.history.is_unsettled(mirror) {
                known.history.settle(mirror);
            }
        }
    }

    /// A disk corrupted a block silently. Its checksum reveals that, and another replica has a good copy (R10).
    pub(crate) fn on_corrupted(
        &mut self,
        env: &Env,
        replicas: &mut Replicas,
        gateways: &[Gateway],
        replica: usize,
        block: u64,
    ) {
        self.allow_losses(gateways);
        env.log(|| format!("block {block} of replica {replica} is spoiled"));
        self.mark_damaged(replicas, replica, block..block + 1);
        replicas[replica].disk.rotten = true;
        let (volume, mirror) = (replicas[replica].volume, replicas[replica].mirror);
        self.volume_mut(volume).rot.insert((replica, block));
        self.volume_mut(volume).rewritten.remove(&(replica, block));
        for other in (0..replicas.len()).filter(|r| *r != replica) {
            let r = &replicas[other];
            if r.is_open && (r.volume, r.mirror) == (volume, mirror) {
                self.check_torn_copy(replicas, other, block);
            }
        }
    }

    /// If another replica's copy is corrupt, and this replica lost power while writing the block, no good copy is left.
    fn check_torn_copy(&mut self, replicas: &Replicas, replica: usize, block: u64) {
        let r = &replicas[replica];
        if r.observed.lacks && !has_valid_checksum(r, block) {
            self.mark_damaged(replicas, replica, block..block + 1);
        }
    }

    /// A replica was opened. If its disk dropped a write that a killed process had not flushed, the old data still
    /// matches the old checksum, or the replica forgets the new version (S12). The block then looks like a valid copy
    /// that never got the write.
    pub(crate) fn replica_opened(&mut self, replicas: &Replicas, replica: usize) {
        let r = &replicas[replica];
        let Some(known) = self.volumes.iter_mut().find(|v| v.id == r.volume) else { return };
        let spoiled = known.rot.range((replica, 0)..(replica + 1, 0)).filter(|it| !known.rewritten.contains(it));
        let spoiled = spoiled.map(|(_, block)| *block);
        let is_forgotten = |block| r.is_layered() && r.versions(block..block + 1, None, false)[0].is_intact();
        for block in spoiled.filter(|block| has_valid_checksum(r, *block) || is_forgotten(*block)).collect::<Vec<_>>() {
            if let Some(block) = known.block_of(r.mirror, block) {
                known.history.give_up_block(block);
            }
        }
        let elsewhere = |(other, _): &&(usize, u64)| *other != replica && replicas[*other].mirror == r.mirror;
        let spoiled: Vec<u64> = known.rot.iter().filter(elsewhere).map(|(_, block)| *block).collect();
        // A killed process also loses the checksums of its unflushed writes. Beside a corrupt copy, none can be verified.
        for block in spoiled {
            if !has_valid_checksum(&replicas[replica], block) {
                self.mark_damaged(replicas, replica, block..block + 1);
            }
        }
    }

    /// No replica had a valid copy, so one was accepted (R7). If a disk had corrupted that copy, all copies were
    /// damaged at once, and the loss was unavoidable.
    pub(crate) fn on_checksum_recomputed(
        &mut self,
        replicas: &Replicas,
        volume: VolumeId,
        mirror: usize,
        region: RegionIndex,
    ) {
        let first = u64::from(region.0) * REGION_BLOCKS;
        let volume = self.volumes.iter_mut().find(|v| v.id == volume).expect("it is served");
        let spoiled: Vec<u64> = (volume.rot.iter())
            .filter(|(r, b)| replicas[*r].mirror == mirror && (first..first + REGION_BLOCKS).contains(b))
            .map(|(_, b)| *b)
            .collect();
        for block in spoiled {
            if let Some(block) = volume.block_of(mirror, block) {
                volume.history.give_up_block(block);
            }
        }
    }

    /// A block was unreadable before reconciliation. If another copy is corrupt, two copies are damaged at once, and
    /// the newest of the rest is unknown. After a reported cache loss, this replica may also have held the only
    /// unflushed write.
    pub(crate) fn unreadable(&mut self, replicas: &Replicas, gateways: &[Gateway], replica: usize, block: u64) {
        let (id, mirror) = (replicas[replica].volume, replicas[replica].mirror);
        let mut sessions = gateways.iter().filter_map(|g| g.session(id));
        let settled = sessions.all(|s| s.core.mirrors()[mirror].is_settled());
        let Some(volume) = self.volumes.iter_mut().find(|v| v.id == id).filter(|_| !settled) else { return };
        let elsewhere = |(r, b): &(usize, u64)| *b == block && *r != replica && replicas[*r].mirror == mirror;
        let is_rotten = volume.rot.iter().any(elsewhere);
        let Some(block) = volume.block_of(mirror, block) else { return };
        if is_rotten {
            volume.history.give_up_block(block);
        } else if volume.history.is_unsettled(mirror) && !replicas[replica].observed.lacks {
            volume.losses[mirror] += 1;
            volume.exposed_histories().for_each(|history| history.lose_cached_block(mirror, block));
        }
    }

    /// Blocks with no good in-sync copy were marked bad on a joining replica.
    pub(crate) fn on_marked_bad(
        &mut self,
        replicas: &Replicas,
        volume: VolumeId,
        region: RegionIndex,
        replica: ReplicaId,
    ) {
        let Some(replica) = replicas.index_of(&replica) else { return };
        self.volume_mut(volume).distrusted.insert((replica, region));
    }

    /// Enters a request into the history of the current volume, and returns its number.
    pub(crate) fn ask(&mut self, asked: Asked, first: u64, sectors: u64, fua: bool) -> Value {
        let durable = fua || !self.current().write_cache;
        self.current_mut().history.ask(asked, first, sectors, durable)
    }
}

/// Whether a member has stayed attached since the session's take-over or replay. It then has every write of the
/// session, whatever it lost before.
fn has_live_member(replicas: &Replicas, status: &MirrorStatus, epoch: Epoch) -> bool {
    let members = status.replicas.iter().filter(|replica| replica.standing == Standing::InSync);
    let mut attaches = members.filter_map(|it| replicas.by_id(&it.replica)?.core.as_ref()?.current_attach());
    status.wait_code != Some(ReasonCode::Replaying) && attaches.any(|attach| attach.epoch == epoch)
}

/// The epoch of the last session that retained a replica, as stored on its disk.
fn kept_epoch(replicas: &Replicas, replica: usize) -> Epoch {
    replicas[replica].superblock(true).map_or(Epoch(0), |superblock| superblock.kept_epoch)
}
