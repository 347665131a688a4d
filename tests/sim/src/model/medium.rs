//! The layers on a replica's disk, and the checks that read them.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use node::replica::layout::MAP_BLOCKS;
use node::replica::recovery::{Located, Offline};
use node::replica::{DiskIo, FileKind, Format};
use proto::catalogue::Catalogue;
use proto::frame::block_sum;
use proto::id::{Generation, VolumeId};
use proto::limits::REGION_BLOCKS;

use super::Model;
use super::images::Content;
use super::invariants::{home_versions, map_page};
use crate::checker::Checker;
use crate::disk::PAGE;
use crate::env::Env;
use crate::node::{Replica, Replicas};

/// A block in one layer of a replica's medium.
#[derive(Clone, Copy, Debug)]
pub enum Version<'a> {
    Absent,
    Zero,
    /// The contents, which are missing if the write never arrived, and the stored checksum.
    Data(Option<&'a Bytes>, u32),
    /// It is marked bad, or its checksum is unknown.
    Bad,
    /// Its map page or the index is damaged.
    Unknown,
}

impl<'a> Version<'a> {
    /// The data, if it matches its checksum.
    fn verified(self) -> Option<&'a Bytes> {
        if let Self::Data(Some(bytes), checksum) = self {
            (block_sum(bytes) == checksum).then_some(bytes)
        } else {
            None
        }
    }

    pub(crate) fn is_intact(self) -> bool {
        matches!(self, Self::Absent | Self::Zero) || self.verified().is_some()
    }

    pub(crate) fn has_data(self) -> bool {
        matches!(self, Self::Data(Some(bytes), _) if Content::of(bytes) != Content::Zero)
    }

    /// Whether two replicas are known to differ. Only in a clone is an absent block different from
    /// zeroes.
    fn differs(self, other: Self, in_clone: bool) -> bool {
        match (self, other) {
            (Self::Unknown, _)
            | (_, Self::Unknown)
            | (Self::Bad, Self::Bad)
            | (Self::Absent, Self::Absent) => false,
            (Self::Bad, _) | (_, Self::Bad) => true,
            (Self::Absent, _) | (_, Self::Absent) if in_clone => true,
            (Self::Data(Some(a), _), Self::Data(Some(b), _)) => a.as_ptr() != b.as_ptr() && a != b,
            _ => self.has_data() || other.has_data(),
        }
    }
}

#[derive(Debug)]
struct Loaded {
    /// The versions of the files that it was loaded from.
    versions: [u64; 3],
    history: Result<Option<(Arc<Catalogue>, Offline)>, String>,
}

/// The history of a disk as it was last loaded: with the page cache, and from the medium alone.
#[derive(Debug, Default)]
pub struct HistoryCache([RefCell<Option<Loaded>>; 2]);

impl Clone for HistoryCache {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl Replica {
    /// Runs `visit` on the replica's history. The result is `None` if the replica has none.
    fn with_history<T>(
        &self,
        durable: bool,
        visit: impl FnOnce(&mut Offline, &Arc<Catalogue>) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        let disk = &self.disk;
        let mut loaded = disk.histories.0[usize::from(durable)].borrow_mut();
        let versions =
            [&disk.meta, &disk.catalogue, &disk.area.file].map(|file| file.version(durable));
        loaded.take_if(|loaded| loaded.versions != versions);
        let load = || {
            let Some(superblock) = self.superblock(durable) else {
                return Ok(None);
            };
            let mut read = |file, offset, len| disk.read(file, offset, len, durable);
            let history = Offline::load(&superblock, &mut read)?;
            Ok(history.map(|history| (Arc::new(history.catalogue().clone()), history)))
        };
        match &mut loaded
            .get_or_insert_with(|| Loaded {
                versions,
                history: load(),
            })
            .history
        {
            Ok(Some((catalogue, history))) => visit(history, catalogue).map(Some),
            Ok(None) => Ok(None),
            Err(why) => Err(why.clone()),
        }
    }

    /// Whether it has ever written a catalogue. Otherwise all its blocks are in the data extent.
    pub fn is_layered(&self) -> bool {
        self.disk.catalogue.durable(0).is_some()
            || self
                .disk
                .catalogue
                .durable(self.disk.catalogue.bytes() / PAGE / 2)
                .is_some()
    }

    /// The catalogue and the watermark on the medium.
    pub(crate) fn stored_catalogue(&self) -> Result<(Arc<Catalogue>, u64), String> {
        let stored = self.with_history(true, |history, catalogue| {
            Ok((catalogue.clone(), history.watermark()))
        })?;
        Ok(stored.unwrap_or_default())
    }

    /// Locates blocks in a layer, or else in the head.
    fn locate(
        &self,
        blocks: Range<u64>,
        layer: Option<Generation>,
        own: bool,
        durable: bool,
    ) -> Option<Vec<Located>> {
        let mut read = |file, offset, len| self.disk.read(file, offset, len, durable);
        let located = self.with_history(durable, |history, catalogue| {
            history.locate(
                blocks.clone(),
                layer.unwrap_or(catalogue.head().id()),
                own,
                &mut read,
            )
        });
        Some(
            located
                .ok()?
                .unwrap_or_else(|| blocks.map(|_| Located::Home).collect()),
        )
    }

    /// The data of a block in the head. With `durable`, the cache is lost first.
    pub fn block(&self, block: u64, durable: bool) -> Option<&Bytes> {
        let located = if self.is_layered() {
            self.locate(block..block + 1, None, false, durable)?[0]
        } else {
            Located::Home
        };
        self.data_at(located, block, durable)
    }

    /// Whether the disk has dropped the block's last write to the snapshot area, and the head now has
    /// an older version: one in the data extent, or one in the area that the disk has corrupted.
    pub(super) fn lacks_dropped_version(&self, block: u64) -> bool {
        let Some(page) = self.disk.area.dropped.get(&block) else {
            return false;
        };
        let located = self.locate(block..block + 1, None, false, false);
        located.is_some_and(|it| match it[0] {
            Located::Area { offset, .. } => {
                offset / PAGE != *page && self.disk.area.corrupt.contains(&(offset / PAGE))
            }
            Located::Home => true,
            Located::Absent | Located::Zero | Located::Bad => false,
        })
    }

    /// The data of a block's own version in one layer, as a read through the cache returns it.
    pub(super) fn cached_version(&self, block: u64, layer: Generation) -> Option<&Bytes> {
        let located = self.locate(block..block + 1, Some(layer), true, false)?[0];
        self.data_at(located, block, false)
    }

    fn data_at(&self, located: Located, block: u64, durable: bool) -> Option<&Bytes> {
        match located {
            Located::Home => self.disk.block(block, durable),
            Located::Area { offset, .. } => {
                self.disk.area.file.page(offset / PAGE, durable).as_ref()
            }
            Located::Absent | Located::Zero | Located::Bad => None,
        }
    }

    /// The blocks of a layer, or else of the head, on the medium. With `own`, the layer's parents
    /// do not count.
    pub fn versions(
        &self,
        blocks: Range<u64>,
        layer: Option<Generation>,
        own: bool,
    ) -> Vec<Version<'_>> {
        let Some(located) = self.locate(blocks.clone(), layer, own, true) else {
            return blocks.map(|_| Version::Unknown).collect();
        };
        let version = |(located, home)| match located {
            Located::Home => home,
            Located::Absent => Version::Absent,
            Located::Zero => Version::Zero,
            Located::Bad => Version::Bad,
            Located::Area { offset, checksum } => Version::Data(
                self.disk.area.file.durable(offset / PAGE).as_ref(),
                checksum,
            ),
        };
        located
            .into_iter()
            .zip(home_versions(self, blocks, true))
            .map(version)
            .collect()
    }

    /// Whether nothing that happens to these blocks of the data extent can change a layer. A
    /// replica moves versions there, and discards what they hide, without marking the region dirty
    /// (S9).
    pub fn is_home_unused(&self, blocks: Range<u64>) -> bool {
        let Ok((catalogue, _)) = self.stored_catalogue() else {
            return false;
        };
        if !self.is_layered() {
            return false;
        }
        let located = self
            .locate(blocks.clone(), Some(catalogue.root().id()), true, true)
            .unwrap_or_default();
        let is_unused = |(located, home)| {
            located != Located::Home || matches!(home, Version::Absent | Version::Zero)
        };
        located
            .into_iter()
            .zip(home_versions(self, blocks, true))
            .all(is_unused)
    }

    /// Whether a power cut during a fold (S9) or a flattening (S11) may have torn a block's map
    /// page, and the region still awaits its repair.
    pub(crate) fn may_have_torn_map(&self, block: u64) -> bool {
        let changes_root = |catalogue: &Catalogue| {
            catalogue.root().id() > Generation(0) || catalogue.origin.is_some()
        };
        self.observed.dirty.get((block / REGION_BLOCKS) as usize) == Some(&true)
            && self
                .stored_catalogue()
                .is_ok_and(|(catalogue, _)| changes_root(&catalogue))
    }

    /// A layer's block in the data extent, if a power cut has torn the checksums of its dirty
    /// region. The map page's first sector still has the block's state, and the replica salvages its
    /// checksum (R10). Layout 7 may write a map page after the layer was sealed (W3).
    fn despite_torn_map(&self, block: u64, layer: Generation) -> Option<Version<'_>> {
        let is_dirty = self.observed.dirty.get((block / REGION_BLOCKS) as usize) == Some(&true);
        let located = self.locate(block..block + 1, Some(layer), false, true)?[0];
        let index = block / MAP_BLOCKS;
        let is_torn = self.disk.meta.is_torn_by_cut(self.layout.map(index) / PAGE);
        if !is_torn || !is_dirty || located != Located::Home {
            return None;
        }
        let (map, _) = self
            .codec()
            .decode_map(map_page(self, index).as_ref()?, index);
        let at = (block % MAP_BLOCKS) as usize;
        if map.is_disowned(at) {
            None
        } else if map.is_allocated(at) {
            let bytes = self.disk.data.durable(block).as_ref()?;
            Some(Version::Data(Some(bytes), block_sum(bytes)))
        } else if map.is_zero(at) {
            Some(Version::Zero)
        } else {
            Some(Version::Absent)
        }
    }

    /// Whether the superblock on the medium says that dirty bits are deferred (W9).
    pub(crate) fn defers_marks(&self) -> bool {
        self.disk.may_have_segments()
            && self
                .superblock(true)
                .is_some_and(|superblock| superblock.defers_marks())
    }

    fn defers_mark_of(&self, block: u64) -> bool {
        self.superblock(true)
            .is_some_and(|superblock| superblock.deferred.contains(block / REGION_BLOCKS))
    }

    /// Whether a durable record of the area's journal stands for the region's dirty bit (W8).
    pub(crate) fn area_marks(&self, region: u64) -> bool {
        self.defers_marks()
            && self.with_history(true, |history, _| Ok(history.has_record_in(region)))
                == Ok(Some(true))
    }

    /// The number of versions in the index that some layer needs.
    pub(crate) fn needed_versions(&self) -> Option<u64> {
        let catalogue = self
            .with_history(false, |_, catalogue| Ok(catalogue.clone()))
            .ok()?
            .unwrap_or_default();
        let own = catalogue
            .layers
            .iter()
            .map(|layer| self.locate(0..self.blocks, Some(layer.id()), true, false));
        let is_indexed = |located: &&Located| !matches!(located, Located::Home | Located::Absent);
        own.map(|located| Some(located?.iter().filter(is_indexed).count() as u64))
            .sum()
    }
}

impl Model {
    /// R5: a version is written only after its region's dirty bit is durable, or deferred (W9).
    pub(crate) fn check_dirty_before_version(
        &mut self,
        env: &mut Env,
        replicas: &mut Replicas,
        replica: usize,
        io: &DiskIo,
    ) {
        if !matches!(
            io,
            DiskIo::Write {
                file: FileKind::Area,
                ..
            }
        ) {
            return;
        }
        self.note_dirty_bitmap(replicas, replica);
        let r = &replicas[replica];
        let is_clean = |block: &u64| !r.observed.dirty[(block / REGION_BLOCKS) as usize];
        // A block is recognised by its contents. A sweep moves those that a fault has put into
        // another block's slot (S9).
        let blocks = r.disk.area.blocks_of(io).into_iter();
        if let Some(block) = blocks
            .filter(|block| !r.disk.area.has_misplaced(*block))
            .find(|block| is_clean(block) && !r.defers_mark_of(*block))
        {
            let what = format!(
                "R5: replica {replica} writes a version of block {block} in a region that is clean"
            );
            env.fail(Checker::DirtyFirst, what);
        }
    }

    /// Whether a disk fault may be the reason that a replica's versions of a block are bad.
    pub(crate) fn may_have_bad_version(
        &self,
        replicas: &Replicas,
        replica: usize,
        at: u64,
    ) -> bool {
        let r = &replicas[replica];
        let volume = self.volume(r.volume);
        let block = volume.block_of(r.mirror, at);
        volume.damage.may_lack(replica, at)
            || block.is_some_and(|block| self.may_lack_block(replicas, r.volume, block))
    }

    /// R6: compares a region of two replicas in every layer that both know. Returns the block and
    /// the layer of a difference.
    pub(super) fn layers_differ(
        &self,
        replicas: &Replicas,
        pair: [usize; 2],
        blocks: Range<u64>,
    ) -> Option<(u64, Generation)> {
        let mut sides = Vec::new();
        for replica in pair {
            sides.push((replica, replicas[replica].stored_catalogue().ok()?.0));
        }
        sides.sort_by_key(|(_, catalogue)| catalogue.version);
        let [(a, older), (b, newer)] = &sides[..] else {
            unreachable!("a pair")
        };
        let in_clone = older.origin.is_some() && newer.origin.is_some();
        let volume = self.volume(replicas[*a].volume);
        // The older head may have been merged into a later layer. In a clean region that layer has
        // no further writes.
        let counterpart = |id| {
            if id == older.head().id() {
                newer.layer_of(id)
            } else {
                newer.layer(id)
            }
        };
        older.layers.iter().find_map(|layer| {
            let other = counterpart(layer.id()).filter(|other| !other.damaged)?;
            let of_a = replicas[*a].versions(blocks.clone(), Some(layer.id()), false);
            let of_b = replicas[*b].versions(blocks.clone(), Some(other.id()), false);
            let is_excused = |replica: usize, block, version: Version| {
                // A record in the write log needs no dirty bit.
                replicas[replica].disk.logged(block).is_some()
                    || volume.damage.is_corrupt(replica, block)
                    || !version.is_intact() && self.may_have_bad_version(replicas, replica, block)
            };
            let (block, _) =
                blocks
                    .clone()
                    .zip(of_a.into_iter().zip(of_b))
                    .find(|(block, (x, y))| {
                        x.differs(*y, in_clone)
                            && !is_excused(*a, *block, *x)
                            && !is_excused(*b, *block, *y)
                    })?;
            Some((block, other.id()))
        })
    }

    /// S3: a snapshot that has just completed is on the medium of every in-sync replica.
    pub(super) fn check_sealed(&mut self, env: &mut Env, replicas: &Replicas, image: usize) {
        let volume = self.images.all[image].volume;
        for mirror in 0..self.volume(volume).mirrors.len() {
            for replica in self.members_of(replicas, volume, mirror) {
                self.check_watermark(env, replicas, replica);
                self.check_image_on(env, replicas, replica, image);
            }
        }
    }

    /// S3, S7: an in-sync replica's watermark covers every completed snapshot.
    pub(crate) fn check_watermark(&self, env: &mut Env, replicas: &Replicas, replica: usize) {
        let r = &replicas[replica];
        let sealed = self
            .committed
            .catalogues
            .get(&r.volume)
            .map_or(0, |catalogue| catalogue.sealed());
        let watermark = r.stored_catalogue().map_or(0, |(_, watermark)| watermark);
        if watermark < sealed && !may_lack_history(replicas, replica) {
            let what = format!(
                "S7: replica {replica} is in sync with watermark {watermark}, and {sealed} is sealed"
            );
            env.fail(Checker::Sealed, what);
        }
    }

    /// S12: a replica's medium holds every snapshot that its watermark covers.
    pub(crate) fn check_snapshots_on(
        &mut self,
        env: &mut Env,
        replicas: &Replicas,
        replica: usize,
    ) {
        let r = &replicas[replica];
        // Its watermark may cover a write that it has lost, until the comparison restores that.
        if !r.is_layered() || r.observed.has_damaged_metadata {
            return;
        }
        match r.stored_catalogue() {
            Ok((catalogue, _)) => {
                let images = catalogue
                    .layers
                    .iter()
                    .filter_map(|it| self.images.find(r.volume, it.id()));
                for image in images.collect::<Vec<_>>() {
                    self.check_image_on(env, replicas, replica, image);
                }
            }
            Err(_) if may_lack_history(replicas, replica) => {}
            Err(why) => env.fail(
                Checker::Sealed,
                format!("S12: the medium of replica {replica} is unusable: {why}"),
            ),
        }
    }

    /// Whether a block that a clone needs is bad on every replica of its origin. It then cannot be
    /// flattened (S11).
    pub(crate) fn lacks_origin_block(&self, replicas: &Replicas, clone: VolumeId) -> bool {
        let summary = self
            .committed
            .volumes
            .get(&clone)
            .map(|info| &info.snapshots);
        let Some(origin) = summary
            .filter(|summary| summary.restore.is_none())
            .and_then(|summary| summary.origin)
        else {
            return false;
        };
        let volume = self.volume(origin.volume);
        let lacks_block = |mirror: usize| {
            let members = self
                .members_of(replicas, origin.volume, mirror)
                .into_iter()
                .map(|replica| &replicas[replica]);
            let copies: Vec<_> = members
                .map(|r| r.versions(0..r.blocks, Some(origin.layer), false))
                .collect();
            let is_lost = |at: u64| {
                copies
                    .iter()
                    .all(|copy| copy.get(at as usize).is_none_or(|it| !it.is_intact()))
            };
            let is_excused = |at| {
                volume
                    .block_of(mirror, at)
                    .is_some_and(|block| self.may_inherit_damage(replicas, clone, block))
            };
            (0..volume.mirrors[mirror].blocks).any(|at| is_excused(at) && is_lost(at))
        };
        (0..volume.mirrors.len()).any(lacks_block)
            || self.lacks_origin_block(replicas, origin.volume)
    }

    fn check_image_on(&mut self, env: &mut Env, replicas: &Replicas, replica: usize, index: usize) {
        let r = &replicas[replica];
        let image = &self.images.all[index];
        let is_covered = r.stored_catalogue().is_ok_and(|(catalogue, watermark)| {
            catalogue
                .layer(image.layer)
                .is_some_and(|layer| catalogue.is_covered(layer, watermark))
        });
        if !is_covered || image.is_damaged {
            return;
        }
        let volume = self.volume(r.volume);
        let mut seen = Vec::new();
        for (at, version) in (0..).zip(r.versions(0..r.blocks, Some(image.layer), false)) {
            let Some(block) = volume.block_of(r.mirror, at) else {
                continue;
            };
            let is_excused = || {
                self.may_have_bad_version(replicas, replica, at)
                    || may_lack_history(replicas, replica)
                    || matches!(version, Version::Bad | Version::Unknown) && r.may_have_torn_map(at)
            };
            let version = match version {
                Version::Unknown if !is_excused() => {
                    r.despite_torn_map(at, image.layer).unwrap_or(version)
                }
                _ => version,
            };
            match (version, image.content(block)) {
                (_, Content::Unchecked) | (Version::Zero, Content::Zero) => {}
                (Version::Data(Some(bytes), _), Content::Data(known))
                    if bytes.as_ptr() == known.as_ptr() => {}
                (Version::Zero, _) => seen.push((block, Some(Content::Zero))),
                (Version::Absent, _) => seen.push((block, None)),
                _ if version.is_intact() => seen.push((block, version.verified().map(Content::of))),
                _ if is_excused() => {}
                _ => {
                    let state = if let Version::Data(..) = version {
                        "corrupt".into()
                    } else {
                        format!("{version:?}")
                    };
                    let what = format!(
                        "S3: block {at} of snapshot {} is {state} on replica {replica}",
                        image.name
                    );
                    return env.fail(Checker::Sealed, what);
                }
            }
        }
        // Without an origin, nothing supplies an absent block.
        let has_origin = r
            .stored_catalogue()
            .is_ok_and(|(catalogue, _)| catalogue.origin.is_some());
        let place = format!("on the medium of replica {replica}");
        for (block, content) in seen {
            self.observe_block(
                env,
                index,
                block,
                content.or((!has_origin).then_some(Content::Zero)),
                &place,
            );
        }
    }

    /// A replica has opened. If it has survived damage to its history, its dirty bits count again.
    pub(crate) fn history_opened(
        &mut self,
        env: &mut Env,
        replicas: &mut Replicas,
        replica: usize,
        is_lost: bool,
    ) {
        let r = &mut replicas[replica];
        if is_lost && !r.was_replaced {
            let what = format!(
                "S12: replica {replica} has lost its history, although nothing has damaged it"
            );
            return env.fail(Checker::Sealed, what);
        }
        if std::mem::take(&mut r.observed.is_history_damaged) && !is_lost {
            r.observed.old = false;
            r.was_replaced = false;
            self.check_snapshots_on(env, replicas, replica);
        }
    }

    /// The replicas of the current volume that can hold snapshots, by mirror.
    pub(crate) fn layered_mirrors(&self, replicas: &Replicas) -> Vec<Vec<usize>> {
        let mirrors = (0..self.current().mirrors.len())
            .map(|mirror| self.members_of(replicas, self.current().id, mirror));
        let is_new = |replica: &usize| replicas[*replica].disk.format != Format::V3;
        mirrors
            .map(|members| members.into_iter().filter(is_new).collect())
            .collect()
    }

    pub(crate) fn all_replicas(
        &self,
        replicas: &Replicas,
        hold: impl Fn(&Replica) -> bool,
    ) -> bool {
        self.layered_mirrors(replicas)
            .concat()
            .into_iter()
            .all(|replica| hold(&replicas[replica]))
    }
}

/// Whether the replica may lack its history, because a fault has taken files from it and it is not
/// repaired yet.
fn may_lack_history(replicas: &Replicas, replica: usize) -> bool {
    let r = &replicas[replica];
    r.gone || r.observed.old || r.was_replaced && r.observed.lacks
}
