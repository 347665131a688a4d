//! Grows a replica whose core is closed or paused. A crash at any point leaves the old size or the
//! new one. `grow3` has the steps of layout 3, and these are the steps of layout 4:
//!
//! ```text
//! copy the block map, add bitmap pages ─► sync ─► one superblock ─► sync ─► the other ─► sync ─► descriptor
//! ```
//!
//! The first step writes only to space that the old size does not use. The first superblock is the
//! commit point, because its block count decides where the map is. The new blocks are unallocated
//! and their regions are clean.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use bytes::BytesMut;
use proto_base::id::ReplicaId;
use rustix::fs::SeekFrom;

use super::container::{
    self, DESCRIPTORS, DIRTY, Header, PRESENCE, SUPERBLOCKS, container_bytes, map_offset,
};
use super::file::{self, Container, FilePair, FileProblem, Part};
use super::medium::Medium;
use super::open::{self, StoreSpec};
use super::{cache_generation, descriptor, grow3};
use crate::replica::format::PageCodec;
use crate::replica::layout::{BITMAP_BITS, Layout, PAGE, PageKind};
use crate::replica::superblock::Superblock;
use crate::replica::{FileKind, Format, GrowError};

/// Map pages that one write copies: one word of the presence bitmap.
const COPY_PAGES: u64 = 64;

/// Free space that a growth needs for the guard and the bitmaps.
const SPARE_BYTES: u64 = 4 << 20;

/// Checks, without changing anything, that a replica in a pool's directory could grow to `blocks`.
/// Blocks.
///
/// # Errors
/// The replica is missing, or its file system is full or does not allow a file of that length.
pub fn check_room(dir: &Path, replica: ReplicaId, blocks: u64) -> Result<(), FileProblem> {
    let path = Some(file::container_path(dir, replica)).filter(|path| path.exists());
    let path = path.unwrap_or_else(|| file::path(dir, replica, FileKind::Data));
    let check = || {
        let file = File::open(&path)?;
        if rustix::fs::seek(&file, SeekFrom::Start(container_bytes(blocks))).is_err() {
            let why = format!(
                "its file system does not allow a file of {} bytes",
                container_bytes(blocks)
            );
            return Err(io::Error::other(why));
        }
        // Up to two copies of the block map, which takes a 768th of the file. Each page is copied
        // with its whole run.
        let stat = file.metadata()?;
        let map_bytes = (stat.len() / 768).min(stat.blocks() * 512 * COPY_PAGES);
        let needed = SPARE_BYTES + 2 * map_bytes;
        let fs = rustix::fs::fstatvfs(&file)?;
        if fs.f_bavail * fs.f_frsize < needed {
            return Err(io::Error::other(format!(
                "moving the block map needs {} MiB of free space",
                needed >> 20
            )));
        }
        Ok(())
    };
    check().map_err(|source| FileProblem::opening(&path, source))
}

impl FilePair {
    /// Grows the replica to `spec.blocks`, the size that these files were opened with. No core may
    /// have them open. A device must have been extended first. After a crash, calling this again
    /// completes the growth. Blocks.
    ///
    /// # Errors
    /// [`FileProblem`]. Layout 3 and shrinking are refused.
    pub fn grow(&self, spec: &StoreSpec) -> Result<(), FileProblem> {
        let Some(container) = self.container() else {
            return Err(self.problem(io::Error::other(
                "a layout 3 replica grows only while it is open",
            )));
        };
        let len = self.extend(spec)?;
        // The journal must not count afterwards: map pages that only it names are not copied, and a
        // failed sync may drop writes that it names.
        cache_generation::end(self.cache_key());
        grow(self.part(Part::Data), len, container.format, spec)
            .map_err(|source| self.problem(source))
    }

    /// Carries out a core's [`Output::Grow`](crate::replica::Output::Grow) in either layout, and
    /// returns the files to use from then on. Blocks.
    ///
    /// # Errors
    /// The error to report to the core, and its cause.
    pub fn grow_flushed(&self, spec: &StoreSpec) -> Result<Self, (GrowError, FileProblem)> {
        let grown = self
            .with_blocks(spec.blocks)
            .map_err(|source| (GrowError::NoRoom, self.problem(source)))?;
        let no_room = |problem| (GrowError::NoRoom, problem);
        // The descriptor goes first. The size is committed, and whatever reads the replica alone
        // must know of the new blocks.
        let stored = if let Some(Container { format, .. }) = self.container() {
            let file = self.part(Part::Data);
            let len = self.extend(spec).map_err(no_room)?;
            descriptor::store(file, DESCRIPTORS, *format, spec.ids, &spec.volume)
                .and_then(|()| grow(file, len, *format, spec))
        } else {
            open::store_side_file(self.dir(), spec).map_err(no_room)?;
            let committed = if spec.blocks > self.blocks() {
                grow3::commit(self, spec.blocks)
            } else {
                Ok(())
            };
            committed.and_then(|()| grow3::redo(self, spec.ids.replica))
        };
        stored
            .map(|()| grown)
            .map_err(|source| (GrowError::Interrupted, self.problem(source)))
    }

    /// Completes an interrupted growth. If the replica then has another size than these files
    /// address, and at most `most_blocks`, returns the files for that size. No core may have them
    /// open. Blocks.
    ///
    /// # Errors
    /// [`FileProblem`].
    pub fn at_stored_size(&self, most_blocks: u64) -> Result<Option<Self>, FileProblem> {
        let stored = if self.container().is_some() {
            let copies = Header::read(self.part(Part::Data))
                .superblocks
                .into_iter()
                .flatten();
            copies
                .filter(|copy| copy.format == self.disk_format())
                .max_by_key(|copy| copy.generation)
        } else {
            grow3::redo(self, self.replica()).map_err(|source| self.problem(source))?;
            grow3::superblock(self.part(Part::Meta))
        };
        let blocks = stored
            .map(|copy| copy.blocks)
            .filter(|n| *n != self.blocks() && (1..=most_blocks).contains(n));
        blocks
            .map(|blocks| self.with_blocks(blocks))
            .transpose()
            .map_err(|source| self.problem(source))
    }

    /// Lengthens a container in a directory, and returns the container's length if it is enough for
    /// `spec`.
    fn extend(&self, spec: &StoreSpec) -> Result<u64, FileProblem> {
        let needed = container_bytes(spec.blocks);
        let problem = |source| self.problem(source);
        if self.container().is_some_and(|c| c.in_directory)
            && self.container_len().map_err(problem)? < needed
        {
            self.part(Part::Data).set_len(needed).map_err(problem)?;
        }
        self.checked_len(spec)
    }

    fn problem(&self, source: io::Error) -> FileProblem {
        FileProblem::Io {
            path: self.path(FileKind::Data),
            source,
        }
    }
}

/// Grows the replica in a container of `len` bytes.
///
/// 1. The block map is copied to its new offset, and the bitmaps get their new pages. The old size
///    uses none of that space, so a crash leaves the old replica intact.
/// 2. After a sync, the older superblock gets the new size. This is the commit point (R13).
/// 3. After another sync, so does the other superblock. A torn write thus leaves one valid copy.
pub(super) fn grow(
    medium: &impl Medium,
    len: u64,
    format: Format,
    spec: &StoreSpec,
) -> io::Result<()> {
    // A killed process may have left a superblock or map pages in a cache.
    medium.sync()?;
    let is_ours = |copy: &Superblock| (copy.format, copy.ids) == (format, spec.ids);
    let [first, second] = Header::read(medium)
        .superblocks
        .map(|copy| copy.ok().filter(is_ours));
    let mut copies = [(first, SUPERBLOCKS[0]), (second, SUPERBLOCKS[1])];
    // The damaged or older copy is overwritten first, so that one copy is always valid.
    copies.sort_by_key(|(copy, _)| copy.as_ref().map(|copy| copy.generation));
    let old = copies[1]
        .0
        .clone()
        .ok_or_else(|| io::Error::other("the replica has no valid superblock"))?;
    if old.blocks > spec.blocks {
        return Err(io::Error::other(format!(
            "cannot shrink from {} to {} blocks",
            old.blocks, spec.blocks
        )));
    }
    if old.blocks < spec.blocks {
        let codec = PageCodec {
            format,
            replica: spec.ids.replica,
        };
        let from = Layout::new(old.blocks);
        let to = Layout::new(spec.blocks);
        copy_map(medium, codec, &from, &to)?;
        add_bitmap_pages(medium, codec, &from, &to)?;
        container::wipe_guard(medium, len)?;
        medium.sync()?;
        let grown = Superblock {
            generation: old.generation + 1,
            blocks: spec.blocks,
            ..old
        }
        .encode();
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
    for (page, len) in present_runs(medium, codec, PRESENCE, from)? {
        medium.write(
            map_offset(to) + page * PAGE,
            &medium.read(map_offset(from) + page * PAGE, len)?,
        )?;
    }
    Ok(())
}

/// The runs of map pages that include every existing page, as first page and length in bytes. The
/// presence bitmap is at the offset `presence`.
pub(super) fn present_runs(
    medium: &impl Medium,
    codec: PageCodec,
    presence: u64,
    layout: &Layout,
) -> io::Result<Vec<(u64, usize)>> {
    let mut runs = Vec::new();
    for index in 0..layout.presence_pages {
        let bytes = medium.read_or_zeroes(presence + index * PAGE, PAGE as usize)?;
        let words = codec.decode_bitmap(&bytes, PageKind::Presence, index);
        let first = index * BITMAP_BITS;
        let starts = (first..layout.map_pages.min(first + BITMAP_BITS))
            .step_by(COPY_PAGES as usize)
            .enumerate();
        // Under a damaged presence page, any map page may exist.
        let present =
            starts.filter(|(word, _)| words.as_ref().is_none_or(|words| words[*word] != 0));
        runs.extend(present.map(|(_, page)| {
            (
                page,
                (COPY_PAGES.min(layout.map_pages - page) * PAGE) as usize,
            )
        }));
    }
    Ok(runs)
}

fn add_bitmap_pages(
    medium: &impl Medium,
    codec: PageCodec,
    from: &Layout,
    to: &Layout,
) -> io::Result<()> {
    for (kind, offset, pages) in [
        (PageKind::Dirty, DIRTY, from.dirty_pages..to.dirty_pages),
        (
            PageKind::Presence,
            PRESENCE,
            from.presence_pages..to.presence_pages,
        ),
    ] {
        let mut bytes = BytesMut::new();
        for page in pages.clone() {
            codec.encode_bitmap(&mut bytes, kind, page, std::iter::empty());
        }
        medium.write(offset + pages.start * PAGE, &bytes)?;
    }
    Ok(())
}
