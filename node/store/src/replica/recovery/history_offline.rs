//! Finds the versions of blocks in a replica that no core has open. It never writes.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use proto_base::catalogue::Catalogue;
use proto_base::id::Generation;
use proto_frame::frame::BlockStamp;

use super::history::{self, IndexReader};
use super::storage::run_offline;
use crate::replica::format::area::Version;
use crate::replica::format::layout::PAGE;
use crate::replica::format::superblock::{HistoryMark, Superblock};
use crate::replica::history::Loaded;
use crate::replica::history::area::Area;
use crate::replica::history::tree::Tree;
use crate::replica::io::{DiskError, FileKind};

/// Leaves that stay in memory.
const CACHED_LEAVES: usize = 4096;

/// Where the contents of a block are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Located {
    /// The block map decides. An unallocated block is absent, unless it is marked as an explicit
    /// zero.
    Home,
    /// The layer that was asked for has no version.
    Absent,
    Zero,
    Bad,
    Area {
        offset: u64,
        checksum: u32,
    },
}

fn load(
    superblock: &Superblock,
    mark: HistoryMark,
    read: &mut impl FnMut(FileKind, u64, u32) -> Result<Vec<u8>, DiskError>,
) -> Result<Loaded, String> {
    let loaded = run_offline(read, async |storage| {
        history::load(storage, superblock, mark).await
    });
    loaded.map_err(|error| error.to_string())
}

/// Reads only the catalogue. Returns `None` if there is none, or if it is lost or unreadable.
pub(crate) fn read_catalogue(
    superblock: &Superblock,
    read: &mut impl FnMut(FileKind, u64, u32) -> Result<Vec<u8>, DiskError>,
) -> Option<Catalogue> {
    let without_area = HistoryMark {
        area: 0,
        ..superblock.history?
    };
    Some(load(superblock, without_area, read).ok()?.catalogue)
}

/// A replica's catalogue and index.
#[derive(Debug)]
pub struct Offline {
    tree: Tree,
    watermark: u64,
    journaled: BTreeSet<u64>,
    area: Option<RefCell<Area>>,
}

impl Offline {
    /// Returns `None` if the replica has no history. `read` takes a file, an offset and a length.
    ///
    /// # Errors
    /// What is lost or unreadable. The replica must not be read then.
    pub fn load(
        superblock: &Superblock,
        read: &mut impl FnMut(FileKind, u64, u32) -> Result<Vec<u8>, DiskError>,
    ) -> Result<Option<Self>, String> {
        let Some(mark) = superblock.history else {
            return Ok(None);
        };
        let loaded = load(superblock, mark, read)?;
        Ok(Some(Self {
            tree: Tree::new(loaded.catalogue.into()),
            watermark: mark.watermark,
            journaled: loaded.journaled,
            area: loaded.area.map(RefCell::new),
        }))
    }

    pub fn catalogue(&self) -> &Catalogue {
        &self.tree.catalogue
    }

    /// Whether the area journal has a record in this region.
    pub fn has_record_in(&self, region: u64) -> bool {
        self.journaled.contains(&region)
    }

    pub fn watermark(&self) -> u64 {
        self.watermark
    }

    /// The stamp of a block's last write to the snapshot area (W13).
    pub(crate) fn stamp_of(&self, block: u64) -> Option<BlockStamp> {
        Some(self.area.as_ref()?.borrow().stamps.of(block))
    }

    /// Locates each block as the layer that holds generation `layer` sees it. With `own`, its
    /// ancestors do not count.
    ///
    /// # Errors
    /// There is no such layer, or the index cannot be read.
    pub fn locate(
        &self,
        blocks: Range<u64>,
        layer: Generation,
        own: bool,
        read: &mut impl FnMut(FileKind, u64, u32) -> Result<Vec<u8>, DiskError>,
    ) -> Result<Vec<Located>, String> {
        let tree = &self.tree;
        let layer = tree
            .layer_of(layer.0)
            .ok_or_else(|| format!("it has no layer {layer}"))?;
        let otherwise = if own && layer > 0 {
            Located::Absent
        } else {
            Located::Home
        };
        if blocks.is_empty() {
            return Ok(Vec::new());
        }
        let Some(area) = &self.area else {
            return Ok(blocks.map(|_| otherwise).collect());
        };
        let index = &mut area.borrow_mut().index;
        index.shrink(CACHED_LEAVES);
        let missing: BTreeMap<_, _> = index.missing(&blocks).collect();
        if !missing.is_empty() {
            let cached = run_offline(read, async |storage| {
                IndexReader::new(storage).cache_leaves(index, missing).await
            });
            cached.map_err(|_| "its snapshot index is unreadable")?;
        }
        let counts = |version: &Version| {
            if own {
                tree.layer_of(version.generation) == Some(layer)
            } else {
                tree.sees(layer, version)
            }
        };
        let located = |version: Version| match version.slot {
            Version::ZERO => Located::Zero,
            slot if version.has_data() => Located::Area {
                offset: u64::from(slot) * PAGE,
                checksum: version.checksum,
            },
            _ => Located::Bad,
        };
        let found = Tree::newest(blocks.clone(), index.versions(&blocks), counts);
        Ok(found
            .into_iter()
            .map(|version| version.map_or(otherwise, located))
            .collect())
    }
}
