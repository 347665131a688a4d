//! A simulated snapshot area. It recognises the pages that hold a volume's data by their contents,
//! so that they get the faults of data, and the index and the journal get those of metadata.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use node::replica::{DiskIo, FileKind, OpId};
use proto::frame::Request;

use super::{Content, Disk, OLD_CONTENTS, PAGE, Page, SECTOR, SilentFault, SimFile};
use crate::rng::Rng;

#[derive(Clone, Debug)]
pub struct Area {
    /// It outlasts the area, as the extents of a removed logical volume do.
    pub file: SimFile,
    /// By page: whether space is reserved for it. The length is that of the area.
    provided: Vec<bool>,
    /// The block of each page of data that the replica has received, by its fingerprint.
    blocks: Rc<BTreeMap<u64, u64>>,
    /// The blocks whose data a lost or misdirected write has left in the slot of another version.
    misplaced: BTreeSet<u64>,
    /// The blocks whose last write the disk has dropped since the replica opened, each with its page.
    /// A later write of the block to the data extent, such as a fold, ends its entry.
    pub dropped: BTreeMap<u64, u64>,
    /// The pages that a lost or misdirected write has corrupted, and that were not written since.
    pub corrupt: BTreeSet<u64>,
}

impl Default for Area {
    fn default() -> Self {
        let file = SimFile {
            unwritten: OLD_CONTENTS,
            ..SimFile::new(0)
        };
        Self {
            file,
            provided: Vec::new(),
            blocks: Rc::default(),
            misplaced: BTreeSet::new(),
            dropped: BTreeMap::new(),
            corrupt: BTreeSet::new(),
        }
    }
}

/// A hash of the third word of each sector, which depends on the write and on the sector. It is 0
/// for zeroes.
fn fingerprint(page: &[u8]) -> u64 {
    let words = page.as_chunks::<8>().0;
    let mut hash = 0u64;
    for sector in 0..PAGE as usize / SECTOR {
        let word = u64::from_le_bytes(words[sector * SECTOR / 8 + 2]);
        hash = (hash.rotate_left(29) ^ word).wrapping_mul(0x100_0000_01b3);
    }
    hash
}

fn pages_of(offset: u64, len: u64) -> Range<usize> {
    (offset / PAGE) as usize..((offset + len) / PAGE) as usize
}

impl Area {
    /// Its length, which is 0 if it does not exist.
    pub fn bytes(&self) -> u64 {
        self.provided.len() as u64 * PAGE
    }

    pub(super) fn is_provided(&self, offset: u64, len: u64) -> bool {
        self.provided
            .get(pages_of(offset, len))
            .is_some_and(|pages| !pages.contains(&false))
    }

    pub(super) fn durable_copy(&self) -> Self {
        Self {
            file: self.file.durable_copy(),
            provided: self.provided.clone(),
            ..Self::default()
        }
    }

    /// Keeps recognising the data of the area that this one replaces.
    pub(super) fn inherit(&mut self, old: Self) {
        self.blocks = old.blocks;
        self.misplaced = old.misplaced;
    }

    pub fn has_misplaced(&self, block: u64) -> bool {
        self.misplaced.contains(&block)
    }

    /// Remembers the data that a request carries, except for blocks that may hold anything.
    pub fn note_request(&mut self, request: &Request, is_unchecked: impl Fn(u64) -> bool) {
        let (Request::Write { block, data, .. } | Request::CopyWrite { block, data, .. }) =
            request.parts().1
        else {
            return;
        };
        let pages = data
            .chunks(PAGE as usize)
            .zip(block.0..)
            .filter(|(_, block)| !is_unchecked(*block));
        let pages = pages.map(|(page, block)| (fingerprint(page), block));
        Rc::make_mut(&mut self.blocks).extend(pages.filter(|(fingerprint, _)| *fingerprint != 0));
    }

    pub(super) fn block_of(&self, content: &Content) -> Option<u64> {
        self.blocks.get(&fingerprint(content.as_ref()?)).copied()
    }

    /// The blocks whose versions an operation reads from the area, or writes to it.
    pub fn blocks_of(&self, io: &DiskIo) -> Vec<u64> {
        match io {
            DiskIo::Write {
                file: FileKind::Area,
                bytes,
                ..
            } => bytes
                .chunks(PAGE as usize)
                .filter_map(|page| self.blocks.get(&fingerprint(page)).copied())
                .collect(),
            DiskIo::Read {
                file: FileKind::Area,
                offset,
                len,
            } => {
                let pages = pages_of(*offset, u64::from(*len));
                pages
                    .filter_map(|page| self.block_of(self.file.cached(page as u64)))
                    .collect()
            }
            _ => Vec::new(),
        }
    }

    /// The written pages without unsynced changes, each with its block if it holds data.
    pub fn pages_at_rest(&self) -> Vec<(u64, Option<u64>)> {
        let pages = (0..).zip(&self.file.pages[..self.provided.len()]);
        let at_rest = pages.filter(|(_, page)| page.durable.is_some() && page.volatile.is_empty());
        at_rest
            .map(|(at, page)| (at, self.block_of(&page.durable)))
            .collect()
    }

    /// Changes the area's extent. Some ranges keep their contents, and others get those of an
    /// earlier user of the disk.
    pub fn perform(&mut self, io: &DiskIo) {
        self.file.changes += 1;
        let (offset, len, is_provided) = match *io {
            DiskIo::Provide { offset, len } => (offset, len, true),
            DiskIo::Release { offset, len } => (offset, len, false),
            _ => return self.provided.clear(),
        };
        let pages = pages_of(offset, len);
        if is_provided {
            self.provided
                .resize(self.provided.len().max(pages.end), false);
            self.file
                .pages
                .resize(self.file.pages.len().max(pages.end), Page::default());
        }
        let pages = pages.start.min(self.provided.len())..pages.end.min(self.provided.len());
        self.provided[pages.clone()].fill(is_provided);
        if self.file.changes.is_multiple_of(2) {
            self.file.pages[pages.clone()].fill(Page::default());
            self.file
                .unsynced
                .retain(|page| !pages.contains(&(*page as usize)));
        }
    }
}

impl Disk {
    /// The blocks whose versions an operation in flight reads from the area, or writes to it.
    pub fn area_blocks(&self, op: OpId) -> Vec<u64> {
        self.area.blocks_of(&self.in_flight[&op].io)
    }

    /// Asserts what a store relies on when it is given this operation.
    pub(super) fn check_area_use(&self, io: &DiskIo) {
        let uses_area = |io: &DiskIo| {
            use DiskIo::*;
            matches!(
                io,
                Read {
                    file: FileKind::Area,
                    ..
                } | Write {
                    file: FileKind::Area,
                    ..
                } | Sync {
                    file: FileKind::Area,
                    ..
                } | Provide { .. }
                    | Release { .. }
                    | RemoveArea
            )
        };
        if !uses_area(io) {
            return;
        }
        if let DiskIo::Write { offset, bytes, .. } = io {
            assert!(
                offset + bytes.len() as u64 <= self.area.bytes(),
                "a write at {offset} is outside the area"
            );
        }
        for other in self
            .in_flight
            .values()
            .map(|flight| &flight.io)
            .filter(|other| uses_area(other))
        {
            let is_excluded = matches!(
                (io, other),
                (DiskIo::RemoveArea, _)
                    | (_, DiskIo::RemoveArea)
                    | (DiskIo::Provide { .. }, DiskIo::Provide { .. })
            );
            assert!(
                !is_excluded,
                "the area is removed or extended while another such operation is in flight"
            );
        }
    }

    /// Syncs the area. A faulty disk drops versions of blocks, or writes them over other versions.
    pub(super) fn sync_area(&mut self, mark: u64, rng: Option<&mut Rng>) {
        let (lost, misdirected) = self.betrays;
        let rng = match rng {
            Some(rng) if lost + misdirected > 0 || self.rotten => rng,
            _ => {
                self.area
                    .file
                    .sync(mark, u64::MAX, &mut |_, _| SilentFault::None);
                return;
            }
        };
        let at_rest = if misdirected > 0 {
            self.area.pages_at_rest()
        } else {
            Vec::new()
        };
        let victims: Vec<(u64, u64)> = at_rest
            .into_iter()
            .filter_map(|(page, block)| Some((page, block?)))
            .collect();
        let blocks = &self.area.blocks;
        let healed = &mut self.healed;
        let in_area = &mut self.spoiled_in_area;
        let dropped = &mut self.area.dropped;
        let corrupt = &mut self.area.corrupt;
        let mut spoiled = Vec::new();
        let slots = self.area.file.sync(mark, u64::MAX, &mut |at, content| {
            corrupt.remove(&at);
            let Some(&block) = content
                .as_ref()
                .and_then(|page| blocks.get(&fingerprint(page)))
            else {
                return SilentFault::None;
            };
            let n = rng.below(1000);
            if n >= lost + misdirected {
                in_area.remove(&block);
                dropped.remove(&block);
                healed.push(block);
                return SilentFault::None;
            }
            spoiled.push(block);
            dropped.insert(block, at);
            if n < lost || victims.is_empty() {
                return SilentFault::Lost;
            }
            let (page, victim) = rng.pick(&victims);
            spoiled.push(victim);
            SilentFault::Misdirected(page)
        });
        self.spoiled_in_area.extend(&spoiled);
        self.spoiled.extend(spoiled);
        for slot in slots {
            self.area.corrupt.insert(slot);
            self.area
                .misplaced
                .extend(self.area.block_of(self.area.file.durable(slot)));
        }
    }
}
