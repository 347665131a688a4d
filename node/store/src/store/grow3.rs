//! Grows a layout 3 replica. A crash at any point leaves the old size or the new one.
//!
//! The block map follows the data and the presence bitmap follows the dirty bitmap, so the new
//! metadata overwrites the old. It is therefore written to a redo file first:
//!
//! ```text
//! write ID.grow.new ─► sync ─► rename to ID.grow ─► sync ─► copy into place ─► sync ─► delete ID.grow ─► sync
//! ```
//!
//! The rename is the commit point, and opening the replica repeats the steps after it. The redo
//! file is a sparse image of the core's meta file at the new size, followed by one page that begins
//! with the old size in blocks (u64, little-endian).

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use proto_base::id::ReplicaId;
use proto_base::limits::{BLOCK_SIZE, MAX_MIRROR_SIZE};

use super::file::{FilePair, Part};
use super::grow::present_runs;
use super::medium::Medium;
use super::open::{IfMissing, open_private};
use crate::replica::Format;
use crate::replica::format::PageCodec;
use crate::replica::layout::{Layout, PAGE, PageKind};
use crate::replica::superblock::Superblock;

/// The paths of a replica's committed redo file and of an unfinished one.
pub(super) fn redo_paths(dir: &Path, replica: ReplicaId) -> [PathBuf; 2] {
    ["grow", "grow.new"].map(|extension| dir.join(format!("{replica}.{extension}")))
}

/// The newer valid superblock at the start of a meta file or a redo file.
pub(super) fn superblock(file: &File) -> Option<Superblock> {
    let copies = [0, PAGE]
        .map(|offset| Superblock::decode(&file.read_or_zeroes(offset, PAGE as usize).ok()?).ok());
    let sizes = 1..=MAX_MIRROR_SIZE / BLOCK_SIZE;
    copies
        .into_iter()
        .flatten()
        .filter(|copy| sizes.contains(&copy.blocks))
        .max_by_key(|copy| copy.generation)
}

/// Commits the growth to `blocks`. [`redo`] completes it.
pub(super) fn commit(files: &FilePair, blocks: u64) -> io::Result<()> {
    let data = files.part(Part::Data);
    let meta = files.part(Part::Meta);
    let old =
        superblock(meta).ok_or_else(|| io::Error::other("the replica has no valid superblock"))?;
    let from = Layout::new(old.blocks);
    let to = Layout::new(blocks);
    let codec = PageCodec {
        format: Format::V3,
        replica: old.ids.replica,
    };
    let [committed, unfinished] = redo_paths(files.dir(), old.ids.replica);
    let image = open_private(&unfinished, IfMissing::Create)?;
    image.set_len(0)?;

    let grown = Superblock {
        generation: old.generation + 1,
        blocks,
        ..old
    }
    .encode();
    let mut header = BytesMut::from(&[&grown[..], &grown].concat()[..]);
    header.extend(Medium::read(
        meta,
        from.journal(0),
        (from.presence(0) - from.journal(0)) as usize,
    )?);
    for page in from.dirty_pages..to.dirty_pages {
        codec.encode_bitmap(&mut header, PageKind::Dirty, page, [].into_iter());
    }
    header.extend(Medium::read(
        meta,
        from.presence(0),
        (from.presence_pages * PAGE) as usize,
    )?);
    for page in from.presence_pages..to.presence_pages {
        codec.encode_bitmap(&mut header, PageKind::Presence, page, [].into_iter());
    }
    Medium::write(&image, 0, &header)?;
    for (page, len) in present_runs(meta, codec, from.presence(0), &from)? {
        Medium::write(
            &image,
            to.map(page),
            &Medium::read(data, from.data_len() + page * PAGE, len)?,
        )?;
    }
    let mut trailer = from.blocks.to_le_bytes().to_vec();
    trailer.resize(PAGE as usize, 0);
    Medium::write(&image, to.meta_len(), &trailer)?;
    image.sync_all()?;
    std::fs::rename(unfinished, committed)
}

/// Completes a committed growth, if there is one.
///
/// Every step can be repeated, because the redo file is its only source. The directory is synced
/// first, so that a power cut cannot undo the rename after the old metadata has been overwritten.
pub(super) fn redo(files: &FilePair, replica: ReplicaId) -> io::Result<()> {
    let [committed, unfinished] = redo_paths(files.dir(), replica);
    // It holds nothing of value, so a failure to remove it only wastes space.
    let _ = std::fs::remove_file(unfinished);
    let image = match File::open(&committed) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        image => image?,
    };
    let damaged = || io::Error::other(format!("{} is damaged", committed.display()));
    let to = Layout::new(
        superblock(&image)
            .filter(|copy| copy.ids.replica == replica)
            .ok_or_else(damaged)?
            .blocks,
    );
    let trailer = Medium::read(&image, to.meta_len(), PAGE as usize)?;
    let old_blocks = u64::from_le_bytes(trailer[..8].try_into().expect("eight bytes"));
    if !(1..to.blocks).contains(&old_blocks) {
        return Err(damaged());
    }
    let _paused = files.observed.pause();
    let sync_dir = || File::open(files.dir())?.sync_all();
    sync_dir()?;

    let data = files.part(Part::Data);
    let meta = files.part(Part::Meta);
    // The old map's space becomes data, which must read as zeroes.
    data.set_len(old_blocks * BLOCK_SIZE)?;
    data.set_len(to.data_len() + to.map_pages * PAGE)?;
    for (page, len) in present_runs(
        &image,
        PageCodec {
            format: Format::V3,
            replica,
        },
        to.presence(0),
        &to,
    )? {
        Medium::write(
            data,
            to.data_len() + page * PAGE,
            &Medium::read(&image, to.map(page), len)?,
        )?;
    }
    Medium::write(meta, 0, &Medium::read(&image, 0, to.map(0) as usize)?)?;
    data.sync_all()?;
    meta.sync_all()?;
    // The file must be gone for good before the replica changes again.
    std::fs::remove_file(&committed)?;
    sync_dir()
}
