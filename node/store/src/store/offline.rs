//! Reads a replica in any layout without a core, and never writes to it. This module finds its files
//! and its superblock, and then runs the loader that also opens a replica. The write log is applied in
//! memory. Everything here blocks.

mod layers;
mod salvage;

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use proto_base::catalogue::Catalogue;
use proto_base::limits::{BLOCK_SIZE, MAX_MIRROR_SIZE};
use proto_frame::frame::{BlockStamp, block_sum};
use rustix::fs::{FlockOperation, OFlags};

use self::layers::History;
pub use self::layers::is_area;
use super::container::{self, Header};
use super::descriptor::{self, SIDE_FILE_COPIES, StoredDescriptor, VolumeDescriptor};
use super::file::FileProblem;
use super::grow3;
use super::medium::Medium;
use crate::replica::layout::{Layout, MapPage, PAGE};
use crate::replica::recovery::offline::OfflineHome;
use crate::replica::recovery::read_catalogue;
use crate::replica::superblock::Superblock;
use crate::replica::{DiskError, FileKind, Format};

/// What a replica says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    pub superblock: Superblock,
    /// `None` if it is damaged, or if only md99 0.1.0 has opened the replica.
    pub volume: Option<VolumeDescriptor>,
    /// `None` unless it has layout 6 and an intact catalogue.
    #[doc(hidden)]
    pub catalogue: Option<Catalogue>,
}

#[doc(hidden)]
impl Label {
    /// Reads only the label. A node may have the replica open.
    ///
    /// # Errors
    /// As for [`OfflineReplica::open`].
    pub fn read(path: &Path) -> Result<Self, FileProblem> {
        let (_, label) = open_files(path, false, |_| None)?;
        Ok(label)
    }

    /// The newest catalogue version whose frozen layers the replica holds completely (S7).
    pub fn watermark(&self) -> u64 {
        self.superblock
            .history
            .as_ref()
            .map_or(0, |mark| mark.watermark)
    }
}

/// A replica that is open for reading.
#[derive(Debug)]
pub struct OfflineReplica {
    pub path: PathBuf,
    pub label: Label,
    /// Its write log is corrupted, so it may return outdated blocks that match their checksums.
    pub has_lost_writes: bool,
    files: Files,
    home: OfflineHome,
    history: History,
}

/// The files of a replica, apart from its snapshot area.
#[derive(Debug)]
struct Files {
    data: File,
    /// In layout 3: the meta file, or the redo file of an interrupted growth.
    meta: Option<File>,
    /// The redo file has the block map too.
    is_redo: bool,
    layout: Layout,
}

impl Files {
    fn read(&self, file: FileKind, offset: u64, len: u64) -> io::Result<Vec<u8>> {
        let layout = &self.layout;
        let map = self.layout.map(0);
        let (file, offset) = match (&self.meta, file) {
            (None, _) => (&self.data, container::place(layout, file, offset, len)),
            (Some(_), FileKind::Data) => (&self.data, offset),
            (Some(meta), FileKind::Meta) if offset < map || self.is_redo => (meta, offset),
            (Some(_), _) => (&self.data, layout.data_len() + offset - map),
        };
        Medium::read(file, offset, len as usize)
    }

    /// A read for the loader.
    fn load(&self, file: FileKind, offset: u64, len: u32) -> Result<Vec<u8>, DiskError> {
        self.read(file, offset, len.into())
            .map_err(|_| DiskError::Io)
    }
}

/// The path by which a file in a pool's directory is opened, if it belongs to a replica. Layout 3
/// has several files.
pub fn replica_path(file: &Path) -> Option<PathBuf> {
    match file.extension()?.to_str()? {
        "replica" => Some(file.to_owned()),
        "data" | "meta" | "volume" | "grow" => Some(file.with_extension("data")),
        _ => None,
    }
}

/// With `exclusive`, fails if a node has the replica open, and keeps nodes from opening it.
fn open(path: &Path, exclusive: bool) -> Result<File, FileProblem> {
    let problem = |source| FileProblem::opening(path, source);
    let locked = || FileProblem::Locked { path: path.into() };
    let kind = path.metadata().map_err(problem)?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        return Err(problem(io::Error::other("not a file or a block device")));
    }
    let flags = if exclusive && kind.is_block_device() {
        OFlags::EXCL
    } else {
        OFlags::empty()
    };
    let file = match OpenOptions::new()
        .read(true)
        .custom_flags(flags.bits() as i32)
        .open(path)
    {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => return Err(locked()),
        file => file.map_err(problem)?,
    };
    if exclusive && kind.is_file() {
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared).map_err(|_| locked())?;
    }
    Ok(file)
}

/// Opens a replica's files, and reads its label. `stand_in` may supply a superblock if no copy is valid.
fn open_files(
    path: &Path,
    exclusive: bool,
    stand_in: fn(&File) -> Option<Superblock>,
) -> Result<(Files, Label), FileProblem> {
    let data = open(path, exclusive)?;
    let redo = path.with_extension("grow");
    let is_pair = path.extension().is_some_and(|it| it == "data");
    let is_redo = is_pair && redo.exists();
    let meta = is_pair
        .then(|| {
            open(
                &if is_redo {
                    redo
                } else {
                    path.with_extension("meta")
                },
                false,
            )
        })
        .transpose()?;
    let (superblocks, descriptors) = match &meta {
        Some(meta) => {
            let side = open(&path.with_extension("volume"), false).ok();
            (
                vec![grow3::superblock(meta)],
                SIDE_FILE_COPIES.map(|at| descriptor::read(side.as_ref()?, at).ok()?),
            )
        }
        None => {
            let header = Header::read(&data);
            (
                header.superblocks.map(Result::ok).to_vec(),
                header.descriptors,
            )
        }
    };
    let is_usable = |copy: &Superblock| {
        (copy.format == Format::V3) == is_pair
            && (1..=MAX_MIRROR_SIZE / BLOCK_SIZE).contains(&copy.blocks)
    };
    let superblock = superblocks
        .into_iter()
        .flatten()
        .filter(is_usable)
        .max_by_key(|copy| copy.generation);
    let not_a_replica = || FileProblem::opening(path, io::Error::other("no valid md99 superblock"));
    let superblock = superblock
        .or_else(|| stand_in(&data).filter(is_usable))
        .ok_or_else(not_a_replica)?;
    let is_its_own =
        |copy: &StoredDescriptor| (copy.ids, copy.format) == (superblock.ids, superblock.format);
    let descriptor = descriptors
        .into_iter()
        .flatten()
        .filter(is_its_own)
        .max_by_key(|copy| copy.generation);
    let files = Files {
        data,
        meta,
        is_redo,
        layout: Layout::new(superblock.blocks),
    };
    let mut read = |file, offset, len| files.load(file, offset, len);
    let label = Label {
        catalogue: read_catalogue(&superblock, &mut read),
        superblock,
        volume: descriptor.map(|copy| copy.volume),
    };
    Ok((files, label))
}

impl OfflineReplica {
    /// Opens a container and the snapshot area beside it, or the data file of a layout 3 replica.
    /// With `exclusive`, no node may have it open.
    ///
    /// # Errors
    /// [`FileProblem`], also if there is no valid superblock and nothing can stand in for it.
    pub fn open(path: &Path, exclusive: bool) -> Result<Self, FileProblem> {
        let (files, label) = open_files(path, exclusive, salvage::stand_in)?;
        // The loader's error does not have the system's reason.
        let mut last_error = None;
        let mut read = |file, offset, len: u32| {
            files.read(file, offset, len.into()).map_err(|error| {
                last_error = Some(error);
                DiskError::Io
            })
        };
        let loaded = OfflineHome::load(&label.superblock, &mut read);
        let home = loaded.map_err(|error| FileProblem::Io {
            path: path.to_owned(),
            source: last_error.unwrap_or_else(|| io::Error::other(error)),
        })?;
        let mut replica = Self {
            path: path.to_owned(),
            label,
            has_lost_writes: home.has_lost_writes,
            files,
            home,
            history: History::None,
        };
        replica.open_history();
        Ok(replica)
    }

    /// Reads blocks as they are in the data extent or in the log, whether or not they are
    /// allocated. Stops at the replica's end. In layout 6 these are the blocks of the root layer.
    ///
    /// # Errors
    /// The disk fails, or the first block is beyond the end.
    pub fn read_blocks(&self, first: u64, count: u64) -> io::Result<Vec<u8>> {
        let count = count.min(self.files.layout.blocks.saturating_sub(first));
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut bytes = self
            .files
            .read(FileKind::Data, first * BLOCK_SIZE, count * BLOCK_SIZE)?;
        self.home.apply_log(first, &mut bytes);
        Ok(bytes)
    }

    /// Whether a region may have unflushed writes (R5).
    pub fn is_dirty(&self, region: u64) -> bool {
        self.home.is_dirty(region)
    }

    /// A page of the block map; `None` if all its blocks are unallocated. The blocks of a damaged
    /// page are unverified.
    pub fn map_page(&self, index: u64) -> Option<Box<MapPage>> {
        let stored = || {
            let offset = self.files.layout.map(index);
            let page = self.files.read(FileKind::Meta, offset, PAGE);
            page.unwrap_or_default()
        };
        let checksum_of = |block| Some(block_sum(&self.read_blocks(block, 1).ok()?));
        self.home.map_page(index, stored, checksum_of)
    }
}

#[doc(hidden)]
impl OfflineReplica {
    /// Whether a crash can explain that a block does not match its checksum.
    pub fn may_be_torn(&self, block: u64) -> bool {
        self.home.may_be_torn(block)
    }

    /// The stamp of the last write to a block, in any layer (W13). `map` is the block's map page.
    /// `None` if the replica's stamps do not count.
    pub fn stamp_of(&self, block: u64, map: Option<&MapPage>) -> Option<BlockStamp> {
        let in_area = match &self.history {
            History::Open(offline, _) => offline.stamp_of(block),
            History::None | History::Lost(_) => None,
        };
        let in_home = self.home.stamp_of(block, map);
        let has_stamps = self.label.superblock.has_stamps;
        has_stamps.then(|| in_home.max(in_area.unwrap_or_default()))
    }

    /// Whether it has lost both superblocks, so that it may be stale or incomplete. A stored superblock
    /// has at least generation 1, and so ranks before a stand-in.
    pub fn has_lost_superblocks(&self) -> bool {
        self.label.superblock.generation == 0
    }
}
