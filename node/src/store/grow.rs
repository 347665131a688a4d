//! Grows a closed layout 4 replica. A crash at any point leaves the old size or the new one.
//!
//! ```text
//! copy the block map, add bitmap pages ─► sync ─► one superblock ─► sync ─► the other ─► sync ─► descriptor
//! ```
//!
//! The first step writes only to space that the old size does not use. The first superblock is the commit point, because its
//! block count decides where the map is. The new blocks are unallocated and their regions are clean.

use std::io;

use bytes::BytesMut;

use super::container::{self, DESCRIPTORS, DIRTY, Header, PRESENCE, SUPERBLOCKS, container_bytes, map_offset};
use super::descriptor;
use super::era;
use super::file::{FilePair, FileProblem, Part};
use super::medium::Medium;
use super::open::StoreSpec;
use crate::replica::format::PageCodec;
use crate::replica::layout::{BITMAP_BITS, Layout, PAGE, PageKind};
use crate::replica::superblock::Superblock;
use crate::replica::{FileKind, Format};

/// Map pages that one write copies: one word of the presence bitmap.
const COPY_PAGES: u64 = 64;

impl FilePair {
    /// Grows the replica to `spec.blocks`, the size that these files were opened with. No core may have them open. A device
    /// must have been extended first. After a crash, calling this again completes the growth. Blocks.
    ///
    /// # Errors
    /// [`FileProblem`]. Layout 3 and shrinking are refused.
    pub fn grow(&self, spec: &StoreSpec) -> Result<(), FileProblem> {
        let problem = |source| FileProblem::Io { path: self.path(FileKind::Data), source };
        let Some(container) = self.container() else {
            return Err(problem(io::Error::other("a layout 3 replica cannot grow")));
        };
        let file = self.part(Part::Data);
        if container.in_directory && self.container_len().map_err(problem)? < container_bytes(spec.blocks) {
            file.set_len(container_bytes(spec.blocks)).map_err(problem)?;
        }
        let len = self.checked_len(spec)?;
        // The journal must not count afterwards: map pages that only it names are not copied, and a failed sync may drop
        // writes that it names.
        era::end(self.era_key());
        grow(file, len, container.format, spec).map_err(problem)
    }
}

/// Grows the replica in a container of `len` bytes.
pub(super) fn grow(medium: &impl Medium, len: u64, format: Format, spec: &StoreSpec) -> io::Result<()> {
    // A killed process may have left a superblock or map pages in a cache.
    medium.sync()?;
    let is_ours = |copy: &Superblock| (copy.format, copy.ids) == (format, spec.ids);
    let [first, second] = Header::read(medium).superblocks.map(|copy| copy.ok().filter(is_ours));
    let mut copies = [(first, SUPERBLOCKS[0]), (second, SUPERBLOCKS[1])];
    // The damaged or older copy is overwritten first, so that one copy is always valid.
    copies.sort_by_key(|(copy, _)| copy.as_ref().map(|copy| copy.generation));
    let old = copies[1].0.clone().ok_or_else(|| io::Error::other("the replica has no valid superblock"))?;
    if old.blocks > spec.blocks {
        return Err(io::Error::other(format!("cannot shrink from {} to {} blocks", old.blocks, spec.blocks)));
    }
    if old.blocks < spec.blocks {
        let codec = PageCodec { format, replica: spec.ids.replica };
        let (from, to) = (Layout::new(old.blocks), Layout::new(spec.blocks));
        copy_map(medium, codec, &from, &to)?;
        add_bitmap_pages(medium, codec, &from, &to)?;
        container::wipe_guard(medium, len)?;
        medium.sync()?;
        let grown = Superblock { generation: old.generation + 1, blocks: spec.blocks, ..old }.encode();
        for (_, offset) in copies {
            medium.write(offset, &grown)?;
            medium.sync()?;
        }
    }
    descriptor::store(medium, DESCRIPTORS, format, spec.ids, &spec.volume)
}

/// Copies the map pages that exist, as they are: a damaged page stays damaged.
fn copy_map(medium: &impl Medium, codec: PageCodec, from: &Layout, to: &Layout) -> io::Result<()> {
    if map_offset(from) == map_offset(to) {
        return Ok(());
    }
    for presence_page in 0..from.presence_pages {
        let words = container::read_presence(medium, codec, presence_page)?;
        let first = presence_page * BITMAP_BITS;
        let starts = (first..from.map_pages.min(first + BITMAP_BITS)).step_by(COPY_PAGES as usize);
        // Under a damaged presence page, any map page may exist.
        for (_, page) in starts.enumerate().filter(|(word, _)| words.as_ref().is_none_or(|words| words[*word] != 0)) {
            let len = COPY_PAGES.min(from.map_pages - page) * PAGE;
            let bytes = medium.read(map_offset(from) + page * PAGE, len as usize)?;
            medium.write(map_offset(to) + page * PAGE, &bytes)?;
        }
    }
    Ok(())
}

fn add_bitmap_pages(medium: &impl Medium, codec: PageCodec, from: &Layout, to: &Layout) -> io::Result<()> {
    for (kind, offset, pages) in [
        (PageKind::Dirty, DIRTY, from.dirty_pages..to.dirty_pages),
        (PageKind::Presence, PRESENCE, from.presence_pages..to.presence_pages),
    ] {
        let mut bytes = BytesMut::new();
        pages.clone().for_each(|page| codec.encode_bitmap(&mut bytes, kind, page, std::iter::empty()));
        medium.write(offset + pages.start * PAGE, &bytes)?;
    }
    Ok(())
}
