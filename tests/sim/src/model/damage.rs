//! What the injected faults may have done to a block, and the losses that they make unavoidable.
//!
//! Each excuse follows from injected faults, covers only the blocks concerned, and has a row under
//! "When data can be lost" in `docs/failures.md`. A request of the gateway only says *when* to
//! look. A request that no fault justifies fails the run.
//!
//! | Injected faults | Excuse | Function |
//! |---|---|---|
//! | Every in-sync replica's disk damaged the block, or failed to read or write it | It may fail to read, and a stale copy may be marked bad. | `may_be_bad`, `may_lack_block`, `check_marked_bad` |
//! | A replica with a damaged block lost power, no other replica can verify the block, and no session can replay | The block is no longer checked. | `check_recomputed` |
//! | A replica with a damaged block lost that block's checksum with its map page | The block is no longer checked. | `check_recomputed` |
//! | A disk lost a version in a snapshot area just before its node crashed, and no in-sync replica outvotes it | The block is no longer checked. | `note_compared` |
//! | Every copy of an unflushed write was damaged or lost with its cache | The write may be lost. | `lose_damaged_cached_blocks` |

use std::collections::BTreeSet;
use std::ops::Range;

use client::mirror::Standing;
use node::replica::layout::MAP_BLOCKS;
use proto::frame::Request;
use proto::id::{Generation, ReplicaId, VolumeId};

use super::Model;
use super::images::Content;
use super::medium::Version;
use crate::checker::Checker;
use crate::env::Env;
use crate::gateway::{Gateway, Session};
use crate::node::{Replica, Replicas};

/// A block of a replica, as (replica, mirror block).
type Copy = (usize, u64);

/// The disk faults that have hit one volume.
#[derive(Default)]
pub(crate) struct Damage {
    /// Copies that a disk has ever corrupted, torn, or failed to read or write.
    failed: BTreeSet<Copy>,
    /// Replicas that failed to read metadata on which every block depends.
    unreadable: BTreeSet<usize>,
    /// Stale copies for which every in-sync replica's disk had failed.
    irreparable: BTreeSet<Copy>,
    /// Copies that a disk corrupted silently and that were not rewritten since.
    rot: BTreeSet<Copy>,
    /// Those of them that were rewritten while the replica had layers. An older version may still
    /// be corrupt.
    rewritten: BTreeSet<Copy>,
    /// Corrupt copies that looked like valid earlier contents when their replica opened.
    reverted: BTreeSet<Copy>,
    /// Copies whose overwrite may have been unfinished when their replica of layout 7 crashed.
    intended: BTreeSet<Copy>,
    /// Every in-sync set that a mirror has had, with the mirror's position.
    sets: BTreeSet<(usize, Vec<ReplicaId>)>,
}

impl Damage {
    /// Whether a replica's disk may have damaged a block or failed to read it.
    pub(super) fn has_failed(&self, replica: usize, at: u64) -> bool {
        self.unreadable.contains(&replica) || self.failed.contains(&(replica, at))
    }

    /// Whether a replica may lack a block, through a fault of its own disk or of the disks that
    /// should have supplied it.
    pub(super) fn may_lack(&self, replica: usize, at: u64) -> bool {
        self.has_failed(replica, at) || self.irreparable.contains(&(replica, at))
    }

    pub(super) fn is_corrupt(&self, replica: usize, at: u64) -> bool {
        self.rot.contains(&(replica, at))
    }

    pub(super) fn has_unreadable_replica(&self) -> bool {
        !self.unreadable.is_empty()
    }

    pub(super) fn failed_copies(&self) -> impl Iterator<Item = Copy> + '_ {
        self.failed.iter().copied()
    }

    pub(super) fn note_set(&mut self, mirror: usize, members: &[ReplicaId]) {
        self.sets.insert((mirror, members.to_vec()));
    }

    /// A sync has made a new write of this block durable.
    pub(super) fn on_rewritten(&mut self, replica: usize, at: u64, is_layered: bool) {
        let copy = (replica, at);
        self.reverted.remove(&copy);
        if !is_layered {
            self.rot.remove(&copy);
        } else if self.rot.contains(&copy) {
            self.rewritten.insert(copy);
        }
    }
}

/// A replica has lost its cache without a clean stop, and has not been repaired since. Its
/// checksums may lag behind its data.
#[derive(Clone, Debug)]
pub(crate) struct CacheLoss {
    /// An operator has abandoned the absent replicas since.
    is_forced: bool,
}

/// A block's own version in one layer of a replica's medium.
fn version_of(r: &Replica, at: u64, layer: Generation) -> Version<'_> {
    r.versions(at..at + 1, Some(layer), true)[0]
}

/// Whether `copy` is intact, and has the checksum that `damaged` stores.
fn matches_stored_checksum(copy: Version, damaged: Version) -> bool {
    matches!((copy, damaged), (Version::Data(_, a), Version::Data(_, b)) if a == b)
        && copy.is_intact()
}

/// The blocks that a request's mask names.
fn named(first: u64, mask: [u64; 4]) -> impl Iterator<Item = u64> {
    (0..256)
        .filter(move |i| mask[*i as usize / 64] >> (i % 64) & 1 == 1)
        .map(move |i| first + i)
}

/// The replicas that a session reads.
fn in_sync(replicas: &Replicas, session: &Session, mirror: usize) -> Vec<usize> {
    let status = session.core.mirrors()[mirror].status();
    let members = status
        .replicas
        .iter()
        .filter(|r| r.standing == Standing::InSync);
    members
        .filter_map(|r| replicas.index_of(&r.replica))
        .collect()
}

/// Recording faults.
impl Model {
    /// A disk has failed to read or write these blocks, or has torn them.
    pub(crate) fn mark_damaged(&mut self, replicas: &Replicas, replica: usize, blocks: Range<u64>) {
        let id = replicas[replica].volume;
        let mirror = replicas[replica].mirror;
        let Some(volume) = self.volumes.iter_mut().find(|v| v.id == id) else {
            return;
        };
        let mut new = Vec::new();
        for at in blocks {
            volume.damage.failed.insert((replica, at));
            new.push((replica, at));
            if let Some(block) = volume.block_of(mirror, at) {
                volume.suspect[block as usize] = true;
            }
        }
        if volume.history.is_unsettled(mirror) {
            self.lose_damaged_cached_blocks(replicas, id, mirror, new);
        }
    }

    /// A replica has failed to read a page of its presence bitmap or of its snapshot area that may
    /// concern any block.
    pub(crate) fn mark_unreadable(&mut self, replicas: &Replicas, replica: usize) {
        let Some(volume) = self
            .volumes
            .iter_mut()
            .find(|v| v.id == replicas[replica].volume)
        else {
            return;
        };
        volume.suspect.fill(true);
        volume.damage.unreadable.insert(replica);
    }

    /// A cache loss was reported to the initiators. A replica that kept its cache may have had the
    /// only copy of an unflushed write, which is lost if that copy is damaged and every other
    /// replica has lost its cache.
    pub(super) fn lose_damaged_cached_blocks(
        &mut self,
        replicas: &Replicas,
        id: VolumeId,
        mirror: usize,
        copies: Vec<Copy>,
    ) {
        let members = self.members_of(replicas, id, mirror);
        for (replica, at) in copies {
            let r = &replicas[replica];
            let has_lost_write =
                |other: &usize| *other == replica || replicas[*other].observed.lacks;
            if r.mirror == mirror && !r.observed.lacks && members.iter().all(has_lost_write) {
                self.lose_cached_block(id, mirror, at);
            }
        }
    }

    /// A disk corrupted a block silently. Its checksum reveals that, and another replica has a good
    /// copy (R10).
    pub(crate) fn on_corrupted(
        &mut self,
        env: &Env,
        replicas: &mut Replicas,
        gateways: &[Gateway],
        replica: usize,
        at: u64,
    ) {
        self.allow_losses(gateways);
        env.log(|| format!("block {at} of replica {replica} is spoiled"));
        self.mark_damaged(replicas, replica, at..at + 1);
        replicas[replica].disk.rotten = true;
        let volume = replicas[replica].volume;
        let mirror = replicas[replica].mirror;
        let damage = &mut self.volume_mut(volume).damage;
        damage.rot.insert((replica, at));
        damage.rewritten.remove(&(replica, at));
        for other in (0..replicas.len()).filter(|r| *r != replica) {
            let r = &replicas[other];
            if r.is_open && (r.volume, r.mirror) == (volume, mirror) {
                self.note_torn_copy(replicas, other, at);
            }
        }
    }

    /// Another replica's copy is corrupt. If a power cut has torn this one, it is no good copy
    /// either.
    fn note_torn_copy(&mut self, replicas: &Replicas, replica: usize, at: u64) {
        let r = &replicas[replica];
        if r.observed.cache_loss.is_some()
            && at < r.blocks
            && !r.versions(at..at + 1, None, false)[0].is_intact()
        {
            self.mark_damaged(replicas, replica, at..at + 1);
        }
    }

    /// A replica loses its cache while its checksums may be unflushed.
    pub(crate) fn on_unclean_cache_loss(replicas: &mut Replicas, replica: usize) {
        replicas[replica]
            .observed
            .cache_loss
            .get_or_insert(CacheLoss { is_forced: false });
    }

    /// An operator has abandoned the volume's absent replicas.
    pub(crate) fn abandon_peers(replicas: &mut Replicas, volume: VolumeId) {
        let of_volume = replicas.iter_mut().filter(|r| r.volume == volume);
        for loss in of_volume.filter_map(|r| r.observed.cache_loss.as_mut()) {
            loss.is_forced = true;
        }
    }

    /// A replica was opened. If its disk dropped a version that no later journal page calls
    /// durable, the replica forgets that version (S12).
    pub(crate) fn replica_opened(&mut self, replicas: &Replicas, replica: usize) {
        let r = &replicas[replica];
        let Some(volume) = self.volumes.iter_mut().find(|v| v.id == r.volume) else {
            return;
        };
        volume
            .damage
            .intended
            .extend(r.disk.intended_blocks().map(|at| (replica, at)));
        let Damage {
            rot,
            rewritten,
            reverted,
            ..
        } = &mut volume.damage;
        let is_forgotten =
            |at| r.is_layered() && r.versions(at..at + 1, None, false)[0].is_intact();
        let corrupt = rot
            .range((replica, 0)..(replica + 1, 0))
            .filter(|copy| !rewritten.contains(copy));
        reverted.extend(corrupt.filter(|(_, at)| *at < r.blocks && is_forgotten(*at)));
        let elsewhere = rot
            .iter()
            .filter(|(other, _)| *other != replica && replicas[*other].mirror == r.mirror);
        for at in elsewhere.map(|(_, at)| *at).collect::<Vec<_>>() {
            self.note_torn_copy(replicas, replica, at);
        }
    }
}

/// Judging what a session does about damage.
impl Model {
    /// A session sends a request to a replica.
    pub(crate) fn check_repair(
        &mut self,
        env: &mut Env,
        replicas: &Replicas,
        session: &Session,
        replica: usize,
        request: &Request,
    ) {
        let r = &replicas[replica];
        let is_current = self
            .committed
            .volumes
            .get(&r.volume)
            .is_some_and(|v| v.session.epoch == session.epoch);
        let is_attached = r
            .core
            .as_ref()
            .and_then(|core| core.current_attach())
            .is_some_and(|it| it.epoch == session.epoch);
        if !is_current && !is_attached || r.gone {
            return;
        }
        match request.parts() {
            (layer, Request::Restamp { block, blocks }) => {
                for at in named(block.0, *blocks) {
                    self.check_recomputed(env, replicas, session, replica, at, layer);
                }
            }
            (layer, Request::Distrust { block, blocks }) => {
                let members = in_sync(replicas, session, r.mirror);
                for at in named(block.0, *blocks) {
                    self.check_marked_bad(env, replicas, &members, replica, at, layer);
                }
            }
            (_, Request::Hashes { block, count, .. }) => {
                self.note_compared(
                    replicas,
                    session,
                    replica,
                    block.0..block.0 + u64::from(*count),
                );
            }
            _ => {}
        }
    }

    /// R10: a damaged block gets no new checksum, unless the faults have made it look like a torn
    /// write.
    fn check_recomputed(
        &mut self,
        env: &mut Env,
        replicas: &Replicas,
        session: &Session,
        replica: usize,
        at: u64,
        layer: Generation,
    ) {
        let r = &replicas[replica];
        let volume = self.volume(r.volume);
        let Some(block) = volume.block_of(r.mirror, at) else {
            return;
        };
        if !volume.damage.is_corrupt(replica, at) {
            return;
        }
        let own = version_of(r, at, layer);
        let has_lost_checksum = matches!(own, Version::Bad | Version::Unknown)
            && r.observed.lost_map_pages.contains(&(at / MAP_BLOCKS));
        let members = self.members_of(replicas, r.volume, r.mirror);
        let defined = self
            .committed
            .volumes
            .get(&r.volume)
            .and_then(|v| v.mirrors.get(r.mirror));
        let peers = defined
            .into_iter()
            .flat_map(|m| &m.replicas)
            .filter_map(|it| replicas.index_of(&it.id));
        let peers: Vec<usize> = peers.filter(|peer| *peer != replica).collect();
        let can_verify = |peer: &usize| {
            let p = &replicas[*peer];
            if p.gone || at >= p.blocks || volume.damage.may_lack(*peer, at) {
                return false;
            }
            let copy = version_of(p, at, layer);
            matches_stored_checksum(copy, own)
                || members.contains(peer) && matches!(copy, Version::Data(..)) && copy.is_intact()
        };
        // In layout 7, only a block that an intent has named can look torn (W1), unless a conversion or a
        // lost log has left all blocks in doubt.
        let torn = r.superblock(true).and_then(|superblock| superblock.torn);
        let looks_torn = torn.is_none_or(|torn| {
            torn.contains(at)
                && (volume.damage.intended.contains(&(replica, at)) || torn.contains(r.blocks))
        }) && r.observed.cache_loss.as_ref().is_some_and(|loss| {
            !session.can_replay(r.mirror) && (loss.is_forced || !peers.iter().any(can_verify))
        });
        if looks_torn || has_lost_checksum {
            return self.volume_mut(r.volume).history.give_up_block(block);
        }
        let stored = match own {
            _ if !r.is_layered() => r.block(at, false),
            Version::Data(bytes, _) if !volume.damage.rewritten.contains(&(replica, at)) => bytes,
            _ => None,
        };
        if let Some(Err(why)) =
            stored.map(|bytes| self.values_in(r.volume, block, &Content::of(bytes)))
            && !volume.history.is_given_up(block)
        {
            env.fail(
                Checker::InventedData,
                format!("R10: damaged block {at} of replica {replica} gets a checksum: {why}"),
            );
        }
    }

    /// R10: a copy is marked bad only if no in-sync replica can supply the block, and their
    /// checksums do not prove the copy.
    fn check_marked_bad(
        &mut self,
        env: &mut Env,
        replicas: &Replicas,
        members: &[usize],
        replica: usize,
        at: u64,
        layer: Generation,
    ) {
        let r = &replicas[replica];
        let damage = &self.volume(r.volume).damage;
        if let Some(member) = members.iter().find(|member| !damage.may_lack(**member, at)) {
            let what = format!(
                "R10: block {at} of replica {replica} is marked bad, although nothing has damaged it on {member}"
            );
            return env.fail(Checker::Medium, what);
        }
        // The medium shows a member's checksum only once the member has flushed.
        let proves = |member: &usize| {
            let m = &replicas[*member];
            !m.disk.has_unsynced_data()
                && matches_stored_checksum(version_of(r, at, layer), version_of(m, at, layer))
        };
        if at < r.blocks
            && !members.is_empty()
            && members.iter().all(proves)
            && !damage.may_lack(replica, at)
        {
            let what = format!(
                "R10: block {at} of replica {replica} is marked bad, although it matches the members' checksum"
            );
            return env.fail(Checker::Medium, what);
        }
        self.volume_mut(r.volume)
            .damage
            .irreparable
            .insert((replica, at));
    }

    /// A session compares blocks. A copy that a crash has made look valid loses against a replica
    /// that kept running, and against two that kept their caches.
    fn note_compared(
        &mut self,
        replicas: &Replicas,
        session: &Session,
        replica: usize,
        blocks: Range<u64>,
    ) {
        let r = &replicas[replica];
        let reverted = self
            .volume(r.volume)
            .damage
            .reverted
            .range((replica, blocks.start)..(replica, blocks.end));
        let reverted: Vec<u64> = reverted.map(|(_, at)| *at).collect();
        if reverted.is_empty() {
            return;
        }
        let members = in_sync(replicas, session, r.mirror);
        for at in reverted {
            let damage = &self.volume(r.volume).damage;
            let has_write =
                |other: &&usize| !replicas[**other].observed.lacks && !damage.may_lack(**other, at);
            let others: Vec<_> = members
                .iter()
                .filter(has_write)
                .map(|other| &replicas[*other])
                .collect();
            let is_outvoted =
                others.len() >= 2 || others.iter().any(|other| !other.observed.has_restarted);
            // An awaited replica is a repair source too.
            let is_source = members.contains(&replica) || !session.can_replay(r.mirror);
            if is_outvoted || !is_source {
                continue;
            }
            let volume = self.volume_mut(r.volume);
            if let Some(block) = volume.block_of(r.mirror, at) {
                volume.history.give_up_block(block);
            }
        }
    }

    /// Whether the block may be damaged or unreadable on every replica that the session could read
    /// at `asked_ms`. A replica that joined later may not have been tried, because the reply waits
    /// for other mirrors and for a lease.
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
        let Some(session) = gateways[gateway].session(volume) else {
            return self.may_lack_block(replicas, volume, block);
        };
        let status = session.core.mirrors()[mirror].status();
        let mut read = status
            .replicas
            .iter()
            .filter(|r| r.standing == Standing::InSync && r.since <= asked_ms);
        let damaged = |id: &ReplicaId| {
            replicas
                .index_of(id)
                .is_some_and(|r| known.damage.may_lack(r, at))
        };
        known.suspect[block as usize] && read.all(|r| damaged(&r.replica))
            || self.may_inherit_damage(replicas, volume, block)
    }

    /// Whether a disk may have silently dropped or corrupted a version of the block.
    pub(crate) fn has_corrupt_version(&self, r: &Replica, replica: usize, at: u64) -> bool {
        r.is_layered()
            && self
                .volumes
                .iter()
                .any(|v| v.id == r.volume && v.damage.is_corrupt(replica, at))
    }

    /// Whether disk faults may have cost the volume, or its origin, every in-sync copy of a block
    /// at some time.
    pub(crate) fn may_lack_block(&self, replicas: &Replicas, id: VolumeId, block: u64) -> bool {
        let volume = self.volume(id);
        let is_lost_here = block < volume.blocks && volume.suspect[block as usize] && {
            let (mirror, at) = volume.place(block);
            let is_damaged = |id| {
                replicas
                    .index_of(id)
                    .is_some_and(|replica| volume.damage.may_lack(replica, at))
            };
            volume
                .damage
                .sets
                .iter()
                .any(|(of, members)| *of == mirror && members.iter().all(is_damaged))
        };
        is_lost_here || self.may_inherit_damage(replicas, id, block)
    }

    pub(crate) fn damaged_blocks(&self, replicas: &Replicas) -> Vec<u64> {
        let volume = self.current();
        let is_damaged = |block: &u64| {
            volume.suspect[*block as usize] || self.may_inherit_damage(replicas, volume.id, *block)
        };
        (0..volume.blocks).filter(is_damaged).collect()
    }

    /// Whether a block of a mirror may hold a certified corruption, in any of the volume's
    /// histories.
    pub(crate) fn may_be_certified(&self, id: VolumeId, mirror: usize, at: u64) -> bool {
        let Some(volume) = self.volumes.iter().find(|v| v.id == id) else {
            return false;
        };
        volume
            .block_of(mirror, at)
            .is_some_and(|block| volume.histories().any(|history| history.is_given_up(block)))
    }
}
