//! Checks the rules of `docs/design/replication.md` at every step, using only the simulated disks
//! and messages.
//!
//! | rule | checked |
//! |---|---|
//! | R1 | epochs increase (`committed`) and none is issued twice (`leases`); an attach is answered only after older I/O has drained and its epoch is durable; older attaches are refused afterwards |
//! | R2 | acknowledged writes are on every replica of the committed set; after an eviction they are durable on the remaining replicas, which have stored the new set; a write fails only if all replicas refuse it; sets change one version at a time and are never empty |
//! | R3 | no reply without a lease (`gateway`); no older lease is valid when a newer session relies on its expiry (`leases`) |
//! | R4 | through the history: interleaved overlapping requests violate register semantics |
//! | R5 | nothing changes a region on a disk unless its dirty bit, or a record that stands for it (W8), is durable there |
//! | R6 | where two replicas may differ, the region is dirty on one of them |
//! | R7 | a joining replica holds every acknowledged write, and flushed ones durably; the history covers reads from any replica; all replicas are equal at the end |
//! | R8 | a rollback of the voters stops the volume, and nothing else does (`gateway`); a take-over alone changes no set and loses nothing (`liveness`); a mirror waits after an outage as long as the faults demand (`site_outage`) |
//! | R9 | through the history; flushed writes and the last in-sync replica's writes are on the medium; POWER ON OCCURRED excuses a loss only if every in-sync replica has lost its cache or is kept away (`volume`, `absence`) |
//! | R10 | reads return only written data; a medium error occurs only if the disks of all readable replicas damaged data; no allocation is durable without its data; a disk's old contents never count as data |
//! | R11 | bounds of requests, copies, logs, connections (`bounds`) |
//! | R12 | through the history, through requests that still wait after healing (`run`), and through requests that wait although enough of the cluster is healthy (`liveness`) |
//!
//! `snapshots` lists the checks of S1 to S12.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use node::replica::FileKind;
use node::replica::layout::{BITMAP_BITS, Layout, MAP_BLOCKS, PageKind};
use node::replica::superblock::Superblock;
use proto::cluster::InSyncSet;
use proto::frame::block_sum;
use proto::id::{AttachId, Epoch, ReplicaId, SetVersion, VolumeId};
use proto::limits::REGION_BLOCKS;

use super::Model;
use super::exposure::Exposure;
use super::medium::Version;
use crate::checker::Checker;
use crate::counters::Counters;
use crate::disk::{Content, PAGE, has_old_contents};
use crate::env::Env;
use crate::gateway::Gateway;
use crate::node::{Replica, Replicas};

/// Only one in this many acknowledged writes is looked up in a snapshot area, because that takes a
/// replay of its journal.
const CHECK_VERSIONS_EVERY: u32 = 4;

/// The checkers' state for one replica.
#[derive(Clone, Debug)]
pub struct Observed {
    /// The dirty bitmap's page on the medium. The following fields decode it.
    page: Content,
    pub(super) dirty: Vec<bool>,
    dirty_page: u64,
    /// The replica was rolled back to old files and has not been marked all dirty yet, so its dirty
    /// bits are outdated.
    pub(super) old: bool,
    /// Logical time of the last cache loss.
    pub(super) lost_at: u64,
    /// Logical time of the last refused write.
    refused_at: u64,
    /// The replica lost its cache and has not been repaired since. See `Model::cache_lost`.
    pub(super) lacks: bool,
    /// The same, unless it had stopped cleanly.
    pub(super) has_crashed: bool,
    /// A fault has damaged its metadata or dropped its flushes, and it has not been repaired since.
    pub(crate) has_damaged_metadata: bool,
    pub(crate) exposure: Exposure,
    /// Its process has ended, and it has not been repaired since.
    pub(super) has_restarted: bool,
    /// The map pages that a fault has corrupted or kept from being read, or that a kill has torn.
    pub(super) lost_map_pages: BTreeSet<u64>,
    /// Its area or its catalogue was damaged, and it has not been opened since.
    pub(super) is_history_damaged: bool,
    /// The newest attach under which the replica acknowledged a request.
    attach: AttachId,
    /// The durable map pages at the last check, with their allocated blocks.
    maps: Vec<(Content, Vec<bool>)>,
}

impl Observed {
    pub(crate) fn new(layout: &Layout) -> Self {
        let dirty = vec![true; layout.regions as usize];
        let maps = vec![(None, vec![false; MAP_BLOCKS as usize]); layout.map_pages as usize];
        Self {
            page: None,
            dirty,
            dirty_page: layout.dirty(0) / PAGE,
            old: false,
            lost_at: 0,
            refused_at: 0,
            lacks: false,
            has_crashed: false,
            has_damaged_metadata: false,
            exposure: Exposure::default(),
            has_restarted: false,
            lost_map_pages: BTreeSet::new(),
            is_history_damaged: false,
            attach: AttachId::default(),
            maps,
        }
    }

    /// Follows a disk that has grown. [`Model::note_dirty_bitmap`] then reads the new dirty bits.
    pub(crate) fn resize(&mut self, layout: &Layout) {
        self.page = None;
        self.dirty.resize(layout.regions as usize, true);
        self.maps.resize(
            layout.map_pages as usize,
            (None, vec![false; MAP_BLOCKS as usize]),
        );
    }

    pub(crate) fn has_dirty_region(&self) -> bool {
        self.dirty.contains(&true)
    }

    pub(crate) fn is_dirty(&self, region: u64) -> bool {
        self.dirty[region as usize]
    }

    pub(crate) fn lacks_writes(&self) -> bool {
        self.lacks
    }

    pub(crate) fn has_restarted(&self) -> bool {
        self.has_restarted
    }

    pub(crate) fn has_lost_map_page(&self) -> bool {
        !self.lost_map_pages.is_empty()
    }

    pub(crate) fn on_process_ended(&mut self) {
        self.has_restarted = true;
        self.exposure.on_interrupted();
    }

    pub(crate) fn on_map_lost(&mut self, pages: impl IntoIterator<Item = u64>) {
        self.lost_map_pages.extend(pages);
    }

    /// A session has made the replica equal to the other members.
    pub(super) fn on_repaired(&mut self) {
        self.lacks = false;
        self.has_crashed = false;
        self.has_damaged_metadata = false;
        self.exposure.on_repaired();
        self.has_restarted = false;
    }

    /// The state that belongs to a backup of the replica's files.
    pub(crate) fn for_backup(&self) -> Self {
        Self {
            lost_at: 0,
            ..self.clone()
        }
    }

    /// Follows a disk that was formatted. What the replica has lost stays lost.
    pub(crate) fn on_formatted(&mut self, layout: &Layout) {
        *self = Self {
            lost_at: self.lost_at,
            lacks: self.lacks,
            ..Self::new(layout)
        };
    }

    /// The dirty bits do not count until the replica has been marked all dirty.
    pub(crate) fn mark_outdated(&mut self) {
        self.old = true;
    }

    pub(crate) fn on_cache_lost(&mut self, moment: u64) {
        self.lost_at = moment;
        self.exposure.on_interrupted();
    }

    pub(crate) fn on_history_damaged(&mut self, moment: u64) {
        self.mark_outdated();
        self.on_cache_lost(moment);
        self.is_history_damaged = true;
    }

    pub(crate) fn on_refused(&mut self, moment: u64) {
        self.refused_at = moment;
    }

    pub(crate) fn has_refused_since(&self, moment: u64) -> bool {
        self.refused_at > moment
    }
}

/// What the checkers remember of the in-sync sets and dirty bitmaps. Keys are volumes and mirrors.
#[derive(Default)]
pub(super) struct SetHistory {
    /// The replicas of the last proposed set, with their attaches at that time.
    proposed: BTreeMap<(VolumeId, usize), Vec<(ReplicaId, AttachId)>>,
    /// When the set last shrank, and the set that remained.
    shrunk_at: BTreeMap<(VolumeId, usize), (u64, InSyncSet)>,
    /// Regions that have become clean on a replica during the current event.
    cleaned: Vec<(VolumeId, usize, u64)>,
}

impl SetHistory {
    pub fn on_shrunk(&mut self, volume: VolumeId, mirror: usize, moment: u64, set: InSyncSet) {
        self.shrunk_at.insert((volume, mirror), (moment, set));
    }
}

/// Why a block's durable contents are unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unreadable {
    /// Its map page is bad.
    Page,
    /// The block is unverified.
    Block,
}

/// The blocks of a replica's head on its medium.
fn head_versions(r: &Replica, blocks: Range<u64>) -> Vec<Version<'_>> {
    if r.is_layered() {
        r.versions(blocks, None, false)
    } else {
        home_versions(r, blocks, false)
    }
}

/// [`durable_block`] for a range of blocks. Data that is all zeroes stays data.
fn durable_blocks(r: &Replica, blocks: Range<u64>) -> Vec<Result<Option<&[u8]>, Unreadable>> {
    let contents = head_versions(r, blocks)
        .into_iter()
        .map(|version| match version {
            Version::Absent | Version::Zero => Ok(None),
            Version::Data(bytes, _) => Ok(bytes.map(|bytes| &bytes[..])),
            Version::Bad => Err(Unreadable::Block),
            Version::Unknown => Err(Unreadable::Page),
        });
    contents.collect()
}

/// Whether both replicas hold the same data once their logs are replayed. A flush of layout 7 may
/// leave a block only in the log (W3).
fn is_equal_after_replay(a: &Replica, b: &Replica, block: u64) -> bool {
    let replayed = |r| match home_versions(r, block..block + 1, true)[0] {
        Version::Absent | Version::Zero => Some(None),
        Version::Data(Some(bytes), _) => Some(Some(&bytes[..])),
        Version::Data(None, _) | Version::Bad | Version::Unknown => None,
    };
    let is_in_segments = |r: &Replica| r.disk.may_have_segments() && r.disk.logged(block).is_some();
    (is_in_segments(a) || is_in_segments(b))
        && matches!((replayed(a), replayed(b)), (Some(a), Some(b)) if same(a, b))
}

/// A block's contents after losing every cache, or `Err` if it would be unreadable.
fn durable_block(r: &Replica, block: u64) -> Result<Option<&[u8]>, Unreadable> {
    Ok(durable_blocks(r, block..block + 1)[0]?.filter(|bytes| bytes.iter().any(|b| *b != 0)))
}

/// Whether a block on the medium matches its stored checksum. `None` if it is unallocated or has no
/// checksum.
fn matches_checksum(r: &Replica, block: u64) -> Option<bool> {
    let Version::Data(bytes, checksum) = head_versions(r, block..block + 1)[0] else {
        return None;
    };
    Some(bytes.is_some_and(|bytes| block_sum(bytes) == checksum))
}

/// A map page on the medium, if its presence bit is set. A power cut may leave a page without its
/// bit.
pub(super) fn map_page(r: &Replica, index: u64) -> &Content {
    let at = index / BITMAP_BITS;
    let bit = (index % BITMAP_BITS) as usize;
    let presence = r.disk.meta.durable(r.layout.presence(at) / PAGE);
    let words = presence
        .as_ref()
        .and_then(|page| r.codec().decode_bitmap(page, PageKind::Presence, at));
    // If the presence page is damaged, every map page is probed.
    let present = words.is_none_or(|words| words[bit / 64] >> (bit % 64) & 1 == 1);
    if present {
        r.disk.meta.durable(r.layout.map(index) / PAGE)
    } else {
        &None
    }
}

/// Blocks of the data extent on the medium. With `replay`, the write log is applied first.
pub fn home_versions(r: &Replica, blocks: Range<u64>, replay: bool) -> Vec<Version<'_>> {
    let mut out = Vec::with_capacity((blocks.end - blocks.start) as usize);
    let mut known = None;
    for block in blocks {
        let index = block / MAP_BLOCKS;
        if known.as_ref().is_none_or(|(i, _)| *i != index) {
            let page = map_page(r, index);
            known = Some((
                index,
                page.as_ref().map(|page| r.codec().decode_map(page, index)),
            ));
        }
        let at = (block % MAP_BLOCKS) as usize;
        let journaled = r.disk.journaled_checksum(block);
        out.push(
            match (r.disk.logged(block), &known.as_ref().expect("looked at").1) {
                (Some(logged), _) if replay => Version::Data(Some(logged), block_sum(logged)),
                _ if journaled.is_some() => {
                    Version::Data(r.disk.data.durable(block).as_ref(), journaled.unwrap_or(0))
                }
                (_, None) => Version::Absent,
                (_, Some((_, bad))) if bad[at / REGION_BLOCKS as usize] => Version::Unknown,
                (_, Some((map, _))) if map.is_unverified(at) => Version::Bad,
                (_, Some((map, _))) if map.is_allocated(at) => {
                    Version::Data(r.disk.data.durable(block).as_ref(), map.sums[at])
                }
                (_, Some((map, _))) if map.is_zero(at) => Version::Zero,
                _ => Version::Absent,
            },
        );
    }
    out
}

/// Layout 7 puts a small first write in place before its record. No read sees that data (W2).
fn is_unallocated_in_layout_7(r: &Replica, blocks: Range<u64>) -> bool {
    r.disk.may_have_segments()
        && home_versions(r, blocks, true)
            .iter()
            .all(|version| matches!(version, Version::Absent | Version::Zero))
}

/// Whether a record in the log or in the snapshot area stands for the region's dirty bit (W8). An
/// open replica must list the region, so one that has cleared it or forgotten it gets no excuse.
fn is_marked_by_record(r: &Replica, region: u64) -> bool {
    let is_listed = !r.is_open || r.core.as_ref().is_none_or(|core| core.is_dirty(region));
    is_listed && (r.disk.log_marks(region) || r.area_marks(region))
}

/// Whether two blocks are equal. An unallocated block counts as zeroes.
fn same(a: Option<&[u8]>, b: Option<&[u8]>) -> bool {
    let zero = |bytes: &[u8]| bytes.iter().all(|b| *b == 0);
    match (a, b) {
        (None, None) => true,
        (Some(x), None) | (None, Some(x)) => zero(x),
        (Some(x), Some(y)) => x.as_ptr() == y.as_ptr() || x == y,
    }
}

impl Model {
    /// Updates the recorded state of a replica's durable dirty bitmap.
    pub(crate) fn note_dirty_bitmap(&mut self, replicas: &mut Replicas, replica: usize) {
        let r = &mut replicas[replica];
        let page = r.disk.meta.durable(r.observed.dirty_page);
        let same = match (page, &r.observed.page) {
            (Some(a), Some(b)) => a.as_ptr() == b.as_ptr(),
            (None, None) => true,
            _ => false,
        };
        if same {
            return;
        }
        let page = page.clone();
        let words: Option<Vec<u64>> = page
            .as_ref()
            .and_then(|bytes| r.codec().decode_bitmap(bytes, PageKind::Dirty, 0));
        for region in 0..r.observed.dirty.len() {
            // A page that fails its checksum counts as all dirty (R5).
            let dirty = words
                .as_ref()
                .is_none_or(|w| w[region / 64] >> (region % 64) & 1 == 1);
            if r.observed.dirty[region] && !dirty {
                self.sets.cleaned.push((r.volume, r.mirror, region as u64));
            }
            r.observed.dirty[region] = dirty;
        }
        r.observed.old &= !r.observed.dirty.iter().all(|dirty| *dirty);
        r.observed.page = page;
    }

    /// R5: before anything changes a region on the disk, its dirty bit is durable.
    pub(crate) fn check_dirty_before_data(
        &mut self,
        env: &mut Env,
        replicas: &mut Replicas,
        replica: usize,
        file: FileKind,
        pages: Range<u64>,
    ) {
        if file != FileKind::Data {
            return;
        }
        self.note_dirty_bitmap(replicas, replica);
        for region in pages.start / REGION_BLOCKS..pages.end.div_ceil(REGION_BLOCKS) {
            let r = &replicas[replica];
            let blocks = pages.start.max(region * REGION_BLOCKS)
                ..pages.end.min((region + 1) * REGION_BLOCKS);
            if !r.observed.dirty[region as usize]
                && !r.disk.log_marks(region)
                && !is_unallocated_in_layout_7(r, blocks.clone())
                && !r.is_home_unused(blocks)
            {
                return env.fail(
                    Checker::DirtyFirst,
                    format!(
                        "R5: pages {pages:?} of replica {replica} changed while region {region} was clean on its disk"
                    ),
                );
            }
        }
    }

    /// R10: an allocation reaches the medium only after its data.
    pub(crate) fn check_allocated(&self, env: &mut Env, replicas: &mut Replicas, replica: usize) {
        let r = &mut replicas[replica];
        let codec = r.codec();
        let mut ahead = None;
        for index in 0..r.layout.map_pages {
            let page = r.disk.meta.durable(r.layout.map(index) / PAGE);
            let (known, allocated) = &mut r.observed.maps[index as usize];
            let same = match (&page, &known) {
                (Some(a), Some(b)) => a.as_ptr() == b.as_ptr(),
                (None, None) => true,
                _ => false,
            };
            if same {
                continue;
            }
            known.clone_from(page);
            let Some((map, bad)) = page.as_ref().map(|page| codec.decode_map(page, index)) else {
                continue;
            };
            for (at, was) in allocated.iter_mut().enumerate() {
                // Skip torn regions.
                if bad[at / REGION_BLOCKS as usize] {
                    continue;
                }
                let is = map.is_allocated(at) && !map.is_unverified(at);
                let block = index * MAP_BLOCKS + at as u64;
                if is && !*was && block < r.blocks && r.disk.data.durable(block).is_none() {
                    // A flush writes a snapshot of the page, so the block may have been punched
                    // since.
                    if !r.disk.data.is_freed(block) {
                        ahead.get_or_insert(block);
                    }
                } else if !is && block < r.blocks {
                    r.disk.data.forget_freed(block);
                }
                *was = is;
            }
        }
        let Some(block) = ahead else { return };
        let volume = replicas[replica].volume;
        let rot = self
            .volumes
            .iter()
            .any(|v| v.id == volume && v.damage.may_lack(replica, block));
        if !rot {
            let what = format!(
                "R10: block {block} of replica {replica} is allocated on its disk, but has no data there"
            );
            env.fail(Checker::Allocated, what);
        }
    }

    /// R10: in layout 4, a block that holds old contents is unallocated or marked bad on the
    /// medium. Otherwise a power cut at this moment could lead to its checksum being recomputed.
    pub(crate) fn check_old_contents(&self, env: &mut Env, replicas: &Replicas, replica: usize) {
        let r = &replicas[replica];
        if !r.disk.format.has_old_contents() {
            return;
        }
        let exposed = (0..r.layout.map_pages).find_map(|index| {
            let (map, bad) = r.codec().decode_map(
                r.disk.meta.durable(r.layout.map(index) / PAGE).as_ref()?,
                index,
            );
            if !bad.contains(&false) {
                return None;
            }
            let blocks = (index * MAP_BLOCKS..r.blocks).zip(0..MAP_BLOCKS as usize);
            let trusted = blocks.filter(|(_, at)| map.is_allocated(*at) && !map.is_disowned(*at));
            trusted.map(|(block, _)| block).find(|block| {
                has_old_contents(r.disk.data.durable(*block))
                    && !self.was_spoiled(r, replica, *block)
            })
        });
        if let Some(block) = exposed {
            let what = format!(
                "R10: block {block} of replica {replica} holds old contents, and its map allocates it"
            );
            env.fail(Checker::OldContents, what);
        }
    }

    /// Whether this disk has silently dropped or misplaced a write of the block, which leaves old
    /// contents under a valid allocation. Another replica, or a clone, gets those contents only
    /// once they may have been certified.
    fn was_spoiled(&self, r: &Replica, replica: usize, at: u64) -> bool {
        let Some(volume) = self.volumes.iter().find(|v| v.id == r.volume) else {
            return true;
        };
        r.disk.rotten && volume.damage.has_failed(replica, at)
            || self.may_be_certified(r.volume, r.mirror, at)
            || volume
                .block_of(r.mirror, at)
                .is_some_and(|block| self.inherits_unchecked(r.volume, block))
    }

    /// Records the current attaches of the replicas in a proposed in-sync set.
    pub(crate) fn note_proposed(
        &mut self,
        replicas: &Replicas,
        volume: VolumeId,
        mirror: usize,
        members: &[ReplicaId],
    ) {
        let attach = |id: &ReplicaId| {
            let core = replicas.by_id(id)?.core.as_ref()?;
            Some((*id, core.current_attach()?))
        };
        let attaches = members.iter().filter_map(attach).collect();
        self.sets.proposed.insert((volume, mirror), attaches);
    }

    /// R7: a replica that joins the in-sync set holds every acknowledged write, and holds flushed
    /// writes durably.
    pub(super) fn check_entered(
        &mut self,
        env: &mut Env,
        replicas: &mut Replicas,
        volume: VolumeId,
        mirror: usize,
        id: ReplicaId,
    ) {
        let proposed = self
            .sets
            .proposed
            .get(&(volume, mirror))
            .and_then(|all| all.iter().find(|(r, _)| *r == id));
        let Some(replica) = replicas.index_of(&id) else {
            return;
        };
        let attach = replicas[replica]
            .core
            .as_ref()
            .and_then(node::replica::ReplicaCore::current_attach);
        // A replica that lost its attach meanwhile may have lost data, and will be evicted.
        if attach.is_none() || attach != proposed.map(|(_, attach)| *attach) {
            return;
        }
        replicas[replica].observed.on_repaired();
        self.check_watermark(env, replicas, replica);
        self.check_snapshots_on(env, replicas, replica);
        for (covered, durable) in self.acknowledged.of(volume) {
            let known = self.volume(volume);
            let (at_mirror, at) = known.place(covered.block);
            if at_mirror != mirror {
                continue;
            }
            let damaged =
                known.damage.may_lack(replica, at) || known.history.is_given_up(covered.block);
            if !damaged && replicas[replica].block(at, durable) != Some(&covered.data) {
                let kept = if durable { "flushed" } else { "acknowledged" };
                return env.fail(
                    Checker::Entered,
                    format!(
                        "R7: replica {replica} enters the set without block {at} of {kept} write {}",
                        covered.number
                    ),
                );
            }
        }
    }

    /// R2: after an eviction, the remaining replicas hold every acknowledged write durably. The
    /// evicted replica may have had the only durable copy, and is no longer consulted.
    pub(super) fn check_stayed(
        &self,
        env: &mut Env,
        replicas: &Replicas,
        volume: VolumeId,
        mirror: usize,
    ) {
        let proposed = self
            .sets
            .proposed
            .get(&(volume, mirror))
            .cloned()
            .unwrap_or_default();
        let known = self.volume(volume);
        for replica in self.members_of(replicas, volume, mirror) {
            let r = &replicas[replica];
            // A replica that was lost meanwhile is evicted too, or has its cache loss repaired. A
            // stale replica that cannot be detected is equalised while it is in the set.
            let attach = r
                .core
                .as_ref()
                .and_then(node::replica::ReplicaCore::current_attach);
            if r.observed.old
                || r.observed.has_damaged_metadata
                || attach.is_none()
                || !proposed.contains(&(r.id, attach.expect("checked")))
            {
                continue;
            }
            for (covered, _) in self.acknowledged.of(volume) {
                let (at_mirror, at) = known.place(covered.block);
                let damaged =
                    known.damage.may_lack(replica, at) || known.history.is_given_up(covered.block);
                if at_mirror != mirror || damaged || r.block(at, true) == Some(&covered.data) {
                    continue;
                }
                let number = covered.number;
                let what = format!(
                    "R2: replica {replica} stays in the set without block {at} of acknowledged write {number} on its \
                     medium"
                );
                return env.fail(Checker::Durable, what);
            }
        }
    }

    /// The replicas of a mirror's committed in-sync set that have files.
    pub(crate) fn members_of(
        &self,
        replicas: &Replicas,
        volume: VolumeId,
        mirror: usize,
    ) -> Vec<usize> {
        let info = self
            .committed
            .volumes
            .get(&volume)
            .and_then(|v| v.mirrors.get(mirror));
        let members = info.map(|m| m.in_sync.members.clone()).unwrap_or_default();
        members
            .iter()
            .filter_map(|id: &ReplicaId| replicas.index_of(id))
            .collect()
    }

    /// R2: writes wait while the mirror is below min-in-sync. An earlier write may have completed
    /// in time, with its reply delayed by the lease or by another mirror.
    pub(crate) fn check_enough(
        &self,
        env: &mut Env,
        replicas: &Replicas,
        volume: VolumeId,
        epoch: Epoch,
        number: u32,
        block: u64,
        asked_at: u64,
    ) {
        if self
            .committed
            .volumes
            .get(&volume)
            .is_none_or(|v| v.session.epoch != epoch)
        {
            return;
        }
        let mirror = self.volume(volume).place(block).0;
        let there = self.members_of(replicas, volume, mirror).len();
        let shrunk_at = self
            .sets
            .shrunk_at
            .get(&(volume, mirror))
            .map_or(0, |(at, _)| *at);
        if there < self.min_in_sync && shrunk_at < asked_at {
            let what = format!("R2: write {number} was acknowledged with {there} in sync");
            env.fail(Checker::Acknowledged, what);
        }
    }

    /// R2: a write that an evicted replica missed is acknowledged only after the remaining replicas
    /// have stored the new set. Otherwise the evicted replica would be trusted after a total power
    /// loss and a rollback of the voters.
    pub(crate) fn check_set_stored(
        &self,
        env: &mut Env,
        replicas: &Replicas,
        volume: VolumeId,
        epoch: Epoch,
        number: u32,
        block: u64,
        asked_at: u64,
    ) {
        if self
            .committed
            .volumes
            .get(&volume)
            .is_none_or(|v| v.session.epoch != epoch)
        {
            return;
        }
        let mirror = self.volume(volume).place(block).0;
        let Some((_, left)) = self
            .sets
            .shrunk_at
            .get(&(volume, mirror))
            .filter(|(at, _)| *at < asked_at)
        else {
            return;
        };
        let version = left.version;
        // An operator may have abandoned those replicas since.
        let members = self.members_of(replicas, volume, mirror);
        let stayed = left.members.iter().filter_map(|id| replicas.index_of(id));
        for replica in stayed
            .filter(|replica| members.contains(replica))
            .collect::<Vec<_>>()
        {
            let known = replicas[replica]
                .superblock(true)
                .map_or(SetVersion(0), |superblock| superblock.set.version);
            if known < version && replicas[replica].observed.lost_at < asked_at {
                let what = format!(
                    "R2: write {number} was acknowledged while replica {replica} knows the set of version {known}, and \
                     a member has left with {version}"
                );
                return env.fail(Checker::Acknowledged, what);
            }
        }
    }

    /// R2: an acknowledged write is on every replica of the committed set, except those that have
    /// lost their cache since. With `durable`, it must be on their media (R9).
    pub(crate) fn check_acknowledged(
        &self,
        env: &mut Env,
        replicas: &Replicas,
        volume: VolumeId,
        epoch: Epoch,
        number: u32,
        block: u64,
        data: &[u8],
        asked_at: u64,
        durable: bool,
    ) {
        // The replies of a superseded session never reach an initiator.
        if self
            .committed
            .volumes
            .get(&volume)
            .is_none_or(|v| v.session.epoch != epoch)
        {
            return;
        }
        for (i, expected) in data.chunks(PAGE as usize).enumerate() {
            if self.volume(volume).history.is_given_up(block + i as u64) {
                continue;
            }
            let (mirror, at) = self.volume(volume).place(block + i as u64);
            let members = self.members_of(replicas, volume, mirror);
            // No other replica could repair a cache loss of the last in-sync replica.
            let durable = durable || members.len() == 1;
            for replica in members {
                let r = &replicas[replica];
                if r.disk.area.bytes() > 0 && !number.is_multiple_of(CHECK_VERSIONS_EVERY) {
                    continue;
                }
                if r.block(at, durable)
                    .is_some_and(|bytes| bytes[..] == *expected)
                    || r.observed.lost_at > asked_at
                {
                    continue;
                }
                let known = self.volume(volume);
                let bad = known.damage.may_lack(replica, at)
                    && durable_block(r, at) == Err(Unreadable::Block);
                if !bad && !known.damage.is_corrupt(replica, at) {
                    let (checker, rule) = if durable {
                        (Checker::Durable, "R9: the durable write")
                    } else {
                        (Checker::Acknowledged, "R2: write")
                    };
                    return env.fail(
                        checker,
                        format!(
                            "{rule} {number} was acknowledged while replica {replica}, of the committed set of mirror \
                         {mirror}, has not block {at}"
                        ),
                    );
                }
            }
        }
    }

    /// R6: compares the regions that have become clean during the current event.
    pub(crate) fn check_cleaned(&mut self, env: &mut Env, replicas: &Replicas) {
        for (volume, mirror, region) in std::mem::take(&mut self.sets.cleaned) {
            self.check_clean(env, replicas, volume, mirror, region);
        }
    }

    pub(crate) fn sweep(&self, env: &mut Env, replicas: &Replicas) {
        let living: Vec<(VolumeId, Vec<u64>)> = (self.volumes.iter().filter(|v| !v.deleted))
            .map(|v| {
                (
                    v.id,
                    v.mirrors
                        .iter()
                        .map(|m| m.blocks.div_ceil(REGION_BLOCKS))
                        .collect(),
                )
            })
            .collect();
        for (volume, mirrors) in living {
            for (mirror, regions) in mirrors.into_iter().enumerate() {
                for region in 0..regions {
                    self.check_clean(env, replicas, volume, mirror, region);
                }
            }
        }
    }

    /// R6: where two replicas differ, the region is dirty on at least one of them.
    fn check_clean(
        &self,
        env: &mut Env,
        replicas: &Replicas,
        volume: VolumeId,
        mirror: usize,
        region: u64,
    ) {
        let known = self.volume(volume);
        let of_mirror = known.mirrors[mirror]
            .replicas
            .iter()
            .filter_map(|id| replicas.index_of(id));
        let clean: Vec<usize> = of_mirror
            .filter(|r| {
                let r = &replicas[*r];
                !r.gone
                    && !r.observed.old
                    && !r.observed.has_damaged_metadata
                    && r.observed.dirty.get(region as usize) == Some(&false)
                    && !is_marked_by_record(r, region)
            })
            .collect();
        let first = region * REGION_BLOCKS;
        for pair in clean.windows(2) {
            let a = &replicas[pair[0]];
            let b = &replicas[pair[1]];
            let last = (first + REGION_BLOCKS).min(a.blocks).min(b.blocks);
            if a.is_layered() || b.is_layered() {
                let Some((block, layer)) =
                    self.layers_differ(replicas, [pair[0], pair[1]], first..last)
                else {
                    continue;
                };
                let what = format!(
                    "R6: block {block} of mirror {mirror} differs in layer {layer} between replicas {pair:?}, and region \
                     {region} is clean on both"
                );
                return env.fail(Checker::CleanMeansEqual, what);
            }
            let of_a = durable_blocks(a, first..last);
            let of_b = durable_blocks(b, first..last);
            // Silent corruption shows in checksums, not in dirty bits. After a disk failure, other
            // copies may have been marked bad on purpose. All copies are bad if every replica
            // refused a write.
            let excused = |block: u64| {
                let unverified = [a, b]
                    .iter()
                    .any(|r| durable_block(r, block) == Err(Unreadable::Block));
                let bad = || {
                    [a, b]
                        .iter()
                        .all(|r| matches_checksum(r, block) == Some(false))
                };
                pair.iter().any(|r| known.damage.is_corrupt(*r, block))
                    || pair.iter().any(|r| known.damage.may_lack(*r, block))
                        && (unverified || bad())
            };
            let differs = (first..last)
                .zip(of_a.into_iter().zip(of_b))
                .find(|(block, pair)| {
                    let differ = match pair {
                        // A torn map page makes its regions dirty before the page is used (R10).
                        (Err(Unreadable::Page), _) | (_, Err(Unreadable::Page)) => false,
                        (Ok(a), Ok(b)) => !same(*a, *b),
                        (a, b) => a.is_err() != b.is_err(),
                    };
                    differ && !is_equal_after_replay(a, b, *block) && !excused(*block)
                });
            let Some((block, _)) = differs else { continue };
            env.fail(
                Checker::CleanMeansEqual,
                format!(
                    "R6: block {block} of mirror {mirror} differs between replicas {} and {}, and region {region} is \
                 clean on both",
                    pair[0], pair[1]
                ),
            );
            return;
        }
    }

    /// Once all faults have healed, all replicas must be equal and no region may be dirty.
    pub(crate) fn check_equal(&self, env: &mut Env, replicas: &Replicas) {
        let volume = self.current();
        let mirrors: Vec<(Vec<usize>, u64)> = (volume.mirrors.iter())
            .map(|m| {
                (
                    m.replicas
                        .iter()
                        .filter_map(|id| replicas.index_of(id))
                        .collect(),
                    m.blocks,
                )
            })
            .collect();
        for (mirror, (copies, blocks)) in mirrors.into_iter().enumerate() {
            for r in &copies {
                if let Some(region) = replicas[*r].observed.dirty.iter().position(|d| *d) {
                    return env.fail(
                        Checker::DirtyLeft,
                        format!("region {region} is still dirty on replica {r} after everything"),
                    );
                }
            }
            let contents: Vec<_> = copies
                .iter()
                .map(|r| durable_blocks(&replicas[*r], 0..blocks))
                .collect();
            for block in 0..blocks {
                let all: Vec<_> = contents
                    .iter()
                    .map(|contents| contents[block as usize])
                    .collect();
                if all
                    .iter()
                    .any(|b| !matches!((b, all[0]), (Ok(b), Ok(first)) if same(*b, first)))
                {
                    let known = self.current();
                    // Blocks past the volume's end are never read or rewritten, so damage to them
                    // persists. A disk failure makes such a block bad on every replica. This also
                    // checks that no block is bad without a cause.
                    let spoiled = copies.iter().any(|r| known.damage.is_corrupt(*r, block));
                    let failed = copies.iter().any(|r| known.damage.has_failed(*r, block));
                    let bad = all.iter().all(|b| *b == Err(Unreadable::Block));
                    if known.block_of(mirror, block).is_none() && (spoiled || failed && bad) {
                        continue;
                    }
                    return env.fail(
                        Checker::CleanMeansEqual,
                        format!("block {block} is not the same everywhere after healing"),
                    );
                }
            }
        }
    }

    /// Records the blocks that a sync silently corrupted or repaired.
    pub(crate) fn note_corruption(
        &mut self,
        env: &Env,
        counters: &mut Counters,
        replicas: &mut Replicas,
        gateways: &[Gateway],
        replica: usize,
    ) {
        let (healed, spoiled) = replicas[replica].disk.take_synced();
        let id = replicas[replica].volume;
        if let Some(volume) = self.volumes.iter_mut().find(|v| v.id == id) {
            let is_layered = !healed.is_empty() && replicas[replica].is_layered();
            for block in healed {
                volume.damage.on_rewritten(replica, block, is_layered);
            }
        }
        for page in spoiled {
            counters.corrupted += 1;
            self.on_corrupted(env, replicas, gateways, replica, page);
        }
    }
}

/// R1: no write of an older attach is in flight when an attach is answered.
pub(crate) fn check_drained(env: &mut Env, replicas: &Replicas, replica: usize, attach: AttachId) {
    if replicas[replica].disk.writes_in_flight() {
        env.fail(
            Checker::Drained,
            format!("R1: replica {replica} answers attach {attach} with older writes in flight on its disk"),
        );
    }
}

/// R1: when an attach is answered its epoch is on the medium, in both copies of the superblock.
pub(crate) fn check_epoch_stored(
    env: &mut Env,
    replicas: &Replicas,
    replica: usize,
    attach: AttachId,
) {
    let r = &replicas[replica];
    let stored = |copy: u8| {
        let page = r
            .disk
            .meta
            .durable(r.layout.superblock(copy) / PAGE)
            .as_ref();
        page.and_then(|page| Superblock::decode(page).ok())
            .map(|superblock| superblock.epoch)
    };
    let stored = [stored(0), stored(1)];
    if stored
        .iter()
        .any(|epoch| epoch.is_none_or(|epoch| epoch < attach.epoch))
    {
        let what = format!(
            "R1: replica {replica} answers attach {attach}, but its disk stores {stored:?}"
        );
        env.fail(Checker::Fenced, what);
    }
}

/// R1: a replica serves no request of an attach older than one that it has answered.
pub(crate) fn check_fenced(
    env: &mut Env,
    replicas: &mut Replicas,
    replica: usize,
    attach: AttachId,
) {
    let newest = replicas[replica].observed.attach;
    if attach < newest {
        return env.fail(
            Checker::Fenced,
            format!("R1: replica {replica} served a request of attach {attach} after {newest} was answered"),
        );
    }
    replicas[replica].observed.attach = attach;
}
