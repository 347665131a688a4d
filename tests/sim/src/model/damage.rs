//! What the injected faults may have done to a block, and the losses that they make unavoidable.
//!
//! Each excuse follows from injected faults, covers only the blocks concerned, and has a row in
//! `docs/design/combined-faults.md`. A request of the gateway only says *when* to look, and a request
//! that no fault justifies fails the run. A session's own claims can withdraw an excuse, but never
//! give one.
//!
//! | Injected faults | Excuse | Function |
//! |---|---|---|
//! | Every in-sync replica within reach has a disk that damaged the block, or failed to read or write it | It may fail to read, and a stale copy may be marked bad. | `may_be_bad`, `may_lack_block`, `check_marked_bad` |
//! | A replica lost power during an overwrite of a damaged block, the gateway was lost too, and no in-sync replica within reach can verify the block | The block is no longer checked. | `check_recomputed` |
//! | The same before layout 7, for any damaged block that no replica at all can verify | The block is no longer checked. | `check_recomputed` |
//! | A replica of layout 3 with a damaged block lost that block's checksum with its map page | The block is no longer checked. | `check_recomputed` |
//! | A disk lost a version in a snapshot area just before its node crashed, and no other in-sync replica can show that its copy is newer | The block is no longer checked. | `review_forgotten` |
//! | Each replica of a clone's origin is on a node that stays off, or has a disk that damaged the block | The clone's requests for that block may wait. | `may_await_origin` |
//! | Every copy of an unflushed write was damaged or lost with its cache | The write may be lost. | `lose_damaged_cached_blocks` |
//!
//! A dropped flush and a damaged header, list or dirty bitmap excuse nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use client::mirror::Standing;
use node::replica::layout::MAP_BLOCKS;
use proto::frame::Request;
use proto::id::{Epoch, Generation, ReplicaId, VolumeId};
use proto::limits::BLOCK_SIZE;

use super::Model;
use super::images::Content;
use super::medium::Version;
use crate::checker::Checker;
use crate::env::Env;
use crate::gateway::{Gateway, Session};
use crate::node::{Replica, Replicas};
use crate::world::SECOND;

/// How long a lone crashed member waits for a second one (R8), less the drift of the clocks.
const LONE_WAIT: u64 = 118 * SECOND;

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
    reverted: BTreeMap<Copy, Opened>,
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

/// When a replica opened, in microseconds, and whether it was the only in-sync replica.
#[derive(Clone, Copy, Debug)]
struct Opened {
    at: u64,
    was_alone: bool,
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

/// The replicas that a session must ask for a block: the members that no fault keeps from it, and any
/// others that it has claimed to read since `since_ms`.
fn within_reach(
    replicas: &Replicas,
    session: &Session,
    volume: VolumeId,
    mirror: usize,
    since_ms: u64,
) -> Vec<usize> {
    let status = session.core.mirrors()[mirror].status();
    let is_claimed = |r: &Replica| {
        let mut all = status.replicas.iter();
        all.any(|it| it.replica == r.id && it.standing == Standing::InSync && it.since <= since_ms)
    };
    let is_usable = |replica: &usize| {
        let r = &replicas[*replica];
        (r.volume, r.mirror) == (volume, mirror)
            && (!r.gone && r.observed.exposure.is_within_reach() || is_claimed(r))
    };
    (0..replicas.len()).filter(is_usable).collect()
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
        if r.observed.has_crashed
            && at < r.blocks
            && !r.versions(at..at + 1, None, false)[0].is_intact()
        {
            self.mark_damaged(replicas, replica, at..at + 1);
        }
    }

    /// A replica loses its cache while its checksums may be unflushed.
    pub(crate) fn on_unclean_cache_loss(replicas: &mut Replicas, replica: usize) {
        replicas[replica].observed.has_crashed = true;
    }

    /// An operator has abandoned the volume's absent replicas.
    pub(crate) fn abandon_peers(replicas: &mut Replicas, volume: VolumeId) {
        for r in replicas.iter_mut().filter(|r| r.volume == volume) {
            r.observed.exposure.is_forced |= r.observed.has_restarted || r.observed.has_crashed;
        }
    }

    /// `is_calm`: no link is cut, and no process is frozen.
    pub(crate) fn on_tick(
        &self,
        replicas: &mut Replicas,
        replica: usize,
        has_sound_disk: bool,
        is_calm: bool,
    ) {
        let r = &replicas[replica];
        let is_member = self
            .members_of(replicas, r.volume, r.mirror)
            .contains(&replica);
        let exposure = &mut replicas[replica].observed.exposure;
        exposure.on_tick(is_member, has_sound_disk, is_calm);
    }

    /// A request of the session `epoch` reaches a replica.
    pub(crate) fn on_request(
        &mut self,
        env: &Env,
        replicas: &mut Replicas,
        replica: usize,
        epoch: Epoch,
        request: &Request,
    ) {
        let observed = &mut replicas[replica].observed;
        let awaits_repair = observed.has_restarted || observed.has_crashed;
        observed.exposure.on_request(epoch, request, awaits_repair);
        observed.exposure.asked_at = env.now();
        self.review_forgotten(env, replicas, replica);
    }

    /// A replica was opened. If its disk dropped a version that no later journal page calls
    /// durable, the replica forgets that version (S12).
    pub(crate) fn replica_opened(&mut self, env: &Env, replicas: &Replicas, replica: usize) {
        let r = &replicas[replica];
        let opened = Opened {
            at: env.now(),
            was_alone: self.members_of(replicas, r.volume, r.mirror) == [replica],
        };
        let Some(volume) = self.volumes.iter_mut().find(|v| v.id == r.volume) else {
            return;
        };
        let Damage {
            rot,
            rewritten,
            reverted,
            ..
        } = &mut volume.damage;
        // The version that it falls back to may be corrupt too.
        let is_forgotten = |at| {
            r.is_layered()
                && (r.versions(at..at + 1, None, false)[0].is_intact()
                    || r.lacks_dropped_version(at))
        };
        let corrupt = rot
            .range((replica, 0)..(replica + 1, 0))
            .filter(|copy| !rewritten.contains(copy));
        for copy in corrupt.filter(|(_, at)| *at < r.blocks && is_forgotten(*at)) {
            reverted.entry(*copy).or_insert(opened);
        }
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
                let members = within_reach(replicas, session, r.volume, r.mirror, u64::MAX);
                for at in named(block.0, *blocks) {
                    self.check_marked_bad(env, replicas, &members, replica, at, layer);
                }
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
            && !r.disk.format.has_old_contents()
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
        let exposure = &r.observed.exposure;
        let has_lost_replay = (exposure.has_outlived_a_session(session.epoch)
            || exposure.is_forced)
            && !session.can_replay(r.mirror);
        // In layout 7, only an interrupted overwrite looks torn (W1), and it waits for no absent
        // replica (R10).
        let reached = within_reach(replicas, session, r.volume, r.mirror, u64::MAX);
        let is_verifiable = peers
            .iter()
            .any(|peer| reached.contains(peer) && can_verify(peer));
        let looks_torn_in_layout_7 =
            exposure.may_have_layout_7() && exposure.was_overwriting(at) && !is_verifiable;
        let looks_torn_in_old_layout =
            exposure.may_have_old_layout() && (exposure.is_forced || !peers.iter().any(can_verify));
        let looks_torn = r.observed.has_crashed
            && has_lost_replay
            && (looks_torn_in_layout_7 || looks_torn_in_old_layout);
        // Damage to the metadata at a power cut leaves the other members to supply the block.
        let has_lost_checksum =
            has_lost_checksum && !(r.observed.has_damaged_metadata && is_verifiable);
        if looks_torn || has_lost_checksum {
            env.log(|| {
                format!("block {block} is no longer checked: replica {replica} recomputes it")
            });
            return self.volume_mut(r.volume).history.give_up_block(block);
        }
        let stored = match own {
            _ if !r.is_layered() => r.block(at, false),
            // A failed write may have replaced the damaged data in the cache.
            Version::Data(bytes, _) if !volume.damage.rewritten.contains(&(replica, at)) => {
                r.cached_version(at, layer).or(bytes)
            }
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

    /// Gives up the blocks whose last version an in-sync replica has forgotten in a crash, unless
    /// another in-sync replica can show that its own copy is newer.
    fn review_forgotten(&mut self, env: &Env, replicas: &Replicas, replica: usize) {
        let r = &replicas[replica];
        let Some(volume) = self.volumes.iter().find(|v| v.id == r.volume) else {
            return;
        };
        let mut reverted = volume
            .damage
            .reverted
            .range((replica, 0)..(replica + 1, 0))
            .peekable();
        if reverted.peek().is_none() {
            return;
        }
        let members = self.members_of(replicas, r.volume, r.mirror);
        if !members.contains(&replica) {
            return;
        }
        let is_outvoted = |at: u64| {
            let others = members
                .iter()
                .filter(|it| !volume.damage.may_lack(**it, at));
            let others: Vec<_> = others.map(|it| &replicas[*it].observed).collect();
            // A replica that was only killed excludes those that have lost their caches (R7).
            let has_later_stamp = r.observed.exposure.has_stamp_for(at)
                && others.iter().all(|it| it.exposure.has_stamp_for(at))
                && others.iter().any(|it| !it.lacks || r.observed.lacks);
            let with_cache = || others.iter().filter(|it| !it.lacks);
            has_later_stamp || with_cache().count() >= 2 || with_cache().any(|it| !it.has_restarted)
        };
        // The mirror has gone on with this replica alone, and has not waited for a second one (R8).
        let has_hurried = |opened: &Opened| {
            let has_answered = |other: &Replica| {
                (other.volume, other.mirror) == (r.volume, r.mirror)
                    && other.id != r.id
                    && other.observed.exposure.asked_at >= opened.at
            };
            members.len() == 1
                && !opened.was_alone
                && env.now() < opened.at + LONE_WAIT
                && !r.observed.exposure.is_forced
                && !replicas.iter().any(has_answered)
        };
        let lost: Vec<u64> = reverted
            .filter(|((_, at), opened)| !is_outvoted(*at) && !has_hurried(opened))
            .filter_map(|((_, at), _)| volume.block_of(r.mirror, *at))
            .filter(|block| !volume.history.is_given_up(*block))
            .collect();
        for block in lost {
            env.log(|| format!("block {block} is no longer checked: replica {replica} forgets it"));
            self.volume_mut(r.volume).history.give_up_block(block);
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
        let read = within_reach(replicas, session, volume, mirror, asked_ms);
        known.suspect[block as usize] && read.iter().all(|r| known.damage.may_lack(*r, at))
            || self.may_inherit_damage(replicas, volume, block)
    }

    /// Whether a disk fault has ever hit this copy of a block.
    pub(crate) fn has_ever_failed(&self, replicas: &Replicas, replica: usize, at: u64) -> bool {
        self.volume(replicas[replica].volume)
            .damage
            .failed
            .contains(&(replica, at))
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

    /// Whether only the `absent` nodes may have a good copy of a block that a clone inherits. Its
    /// reader then waits for them (R12). Every replica of the origin's mirror counts, in sync or not.
    pub(crate) fn may_await_origin(
        &self,
        replicas: &Replicas,
        clone: VolumeId,
        block: u64,
        absent: &[usize],
    ) -> bool {
        let volumes = &self.committed.volumes;
        let origin = volumes.get(&clone).and_then(|it| it.snapshots.origin);
        let Some(origin) = origin.filter(|it| block * BLOCK_SIZE < it.size) else {
            return false;
        };
        let Some(info) = volumes.get(&origin.volume) else {
            return false;
        };
        let volume = self.volume(origin.volume);
        let (mirror, at) = volume.place(block);
        let (away, present): (Vec<usize>, Vec<usize>) = info.mirrors[mirror]
            .replicas
            .iter()
            .filter_map(|it| replicas.index_of(&it.id))
            .partition(|it| absent.contains(&replicas[*it].node));
        !away.is_empty() && present.iter().all(|it| volume.damage.may_lack(*it, at))
            || self.may_await_origin(replicas, origin.volume, block, absent)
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
