//! A replica's two files in a pool's directory: `<replica>.data` and `<replica>.meta`.
//!
//! The core knows a data file and a meta file. The last part of the latter, the block map, lies behind the data here: a
//! write and its sums are then made durable by one sync of one file, which is most of what a small durable write costs.
//! Block *n* is at *n* × 4096 all the same, and what says whose the replica is, in the meta file.
//!
//! Both are locked (flock) on the very descriptions that the I/O is done on, before anything is read: while a
//! killed predecessor's I/O is in flight its description, and so its lock, lives on (R1).
//!
//! A layout 4 replica has a single container instead, `<replica>.replica` or a block device, which holds both of the core's
//! files; see [`container`].

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use proto::buffer;
use proto::id::ReplicaId;
use rustix::fs::{Advice, FallocateFlags, FlockOperation, OFlags, SeekFrom};
use rustix::io::{Errno, ReadWriteFlags};

use super::medium::Medium;
use super::open::{IoMode, open_private};
use super::{container, device};
use crate::replica::layout::Layout;
use crate::replica::{DiskData, DiskIo, FileKind, FileLengths, Format, ReplicaIds};

/// How long a lock that somebody holds is waited for: a killed process's last I/O ends in this time.
pub(super) const LOCK_WAIT: Duration = Duration::from_secs(2);

/// What statfs says of a file system in memory (tmpfs).
const TMPFS: u64 = 0x0102_1994;

/// Extensions of a layout 4 container and of the descriptor of a layout 3 replica.
const CONTAINER: &str = "replica";
const SIDE_FILE: &str = "volume";

/// The two files, open and locked. In layout 4 both are the same container.
#[derive(Debug)]
pub struct FilePair {
    data: File,
    meta: File,
    layout: Layout,
    /// Bytes of data that were written since the data file's last sync began; `u64::MAX`: it is not known.
    unsynced_data: AtomicU64,
    /// Of the map, behind the data.
    map_writes: Writes,
    meta_writes: Writes,
    dir: PathBuf,
    replica: ReplicaId,
    /// See [`era_key`](Self::era_key).
    era_key: String,
    in_memory: bool,
    device: u64,
    direct: bool,
    container: Option<Container>,
}

/// What is particular to layout 4.
#[derive(Debug)]
pub(super) struct Container {
    pub(super) path: PathBuf,
    pub(super) format: Format,
    pub(super) is_device: bool,
    /// It is a sparse file in a pool's directory, and the store sets its length.
    pub(super) in_directory: bool,
}

/// One of the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Data,
    Meta,
}

/// Writes that have ended, and how many of them a sync has covered. What earlier processes wrote counts as one.
#[derive(Debug)]
struct Writes {
    ended: AtomicU64,
    synced: AtomicU64,
}

impl Writes {
    fn new() -> Self {
        Self { ended: AtomicU64::new(1), synced: AtomicU64::new(0) }
    }
    fn ended(&self) -> u64 {
        self.ended.load(Ordering::Acquire)
    }
    fn are_synced(&self) -> bool {
        self.synced.load(Ordering::Acquire) == self.ended()
    }
}

/// A sync of a file of the core's, a file of ours at a time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncStep {
    part: Part,
    /// The writes that had ended when it began.
    covers: u64,
    /// The map is to be synced, too.
    map_too: bool,
}

impl SyncStep {
    pub(crate) fn part(self) -> Part {
        self.part
    }
}

/// What was there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    /// The data file existed, and had bytes on the medium. Layout 4: this replica has written a map page.
    pub data: bool,
    /// The meta file existed, and was not empty. Layout 4: this replica has a valid superblock.
    pub meta: bool,
}

/// Why the files can't be used.
#[derive(Debug, thiserror::Error)]
pub enum FileProblem {
    #[error("{path} does not exist")]
    Missing { path: PathBuf },
    #[error("{path} is in use by another process")]
    Locked { path: PathBuf },
    #[error(
        "{path} is missing, though there are replicas in this pool: is its file system mounted? \
         If the disk is new, make that file, and they are made anew"
    )]
    Unmounted { path: PathBuf },
    #[error("{path} says that this is {found}: are disks mounted in each other's place? If not, empty that file")]
    OtherPool { path: PathBuf, found: String },
    #[error(
        "{path} has {found} bytes, but its replica needs {expected}: if it was shrunk by hand, extend it again, and the \
         lost part is resynchronised"
    )]
    TooShort { path: PathBuf, found: u64, expected: u64 },
    #[error("{path} holds {found}, which does not belong there: move it away")]
    Foreign { path: PathBuf, found: Box<ReplicaIds> },
    #[error("{path} has layout version {found}, which this version of md99 cannot read: upgrade this node")]
    UnknownLayout { path: PathBuf, found: u32 },
    #[error("{path} does not support direct I/O ({source}): remove `io = \"direct\"` from its pool")]
    NoDirectIo { path: PathBuf, source: io::Error },
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
}

impl FileProblem {
    pub(super) fn opening(path: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::NotFound => Self::Missing { path: path.to_owned() },
            _ => Self::Io { path: path.to_owned(), source },
        }
    }
}

/// The path of a layout 4 replica in a pool's directory.
pub fn container_path(dir: &Path, replica: ReplicaId) -> PathBuf {
    dir.join(format!("{replica}.{CONTAINER}"))
}

/// The path of the volume descriptor of a layout 3 replica.
pub fn side_file_path(dir: &Path, replica: ReplicaId) -> PathBuf {
    dir.join(format!("{replica}.{SIDE_FILE}"))
}

/// The path of one of a replica's files.
pub fn path(dir: &Path, replica: ReplicaId, file: FileKind) -> PathBuf {
    let suffix = match file {
        FileKind::Data => "data",
        FileKind::Meta => "meta",
    };
    dir.join(format!("{replica}.{suffix}"))
}

impl FilePair {
    /// Opens and locks both files. With `create`, what is missing is made, empty. Blocks.
    ///
    /// # Errors
    /// [`FileProblem`], which names the file.
    pub fn open(dir: &Path, replica: ReplicaId, layout: Layout, create: bool) -> Result<(Self, Found), FileProblem> {
        let open = |file| {
            let path = path(dir, replica, file);
            let opened = open_private(&path, create).map_err(|source| FileProblem::opening(&path, source))?;
            lock(&opened, &path)?;
            let meta = opened.metadata().map_err(|source| FileProblem::Io { path, source })?;
            Ok((opened, meta))
        };
        let (meta, meta_is) = open(FileKind::Meta)?;
        let (data, data_is) = open(FileKind::Data)?;
        // Not by its blocks: on some file systems an empty file has one.
        let found = Found { data: rustix::fs::seek(&data, SeekFrom::Data(0)).is_ok(), meta: meta_is.len() > 0 };
        Ok((Self::new((data, data_is), (meta, meta_is), dir, replica, layout), found))
    }

    /// Takes a container that is open and locked.
    pub(super) fn of_container(
        file: File,
        container: Container,
        replica: ReplicaId,
        layout: Layout,
    ) -> io::Result<Self> {
        let (metadata, dir) = (file.metadata()?, container.path.parent().unwrap_or(Path::new("/")));
        let mut files =
            Self::new((file.try_clone()?, metadata.clone()), (file, metadata.clone()), dir, replica, layout);
        if container.is_device {
            (files.device, files.era_key) = (metadata.rdev(), device::era_key(replica, &metadata));
        }
        files.container = Some(container);
        Ok(files)
    }

    fn new(
        (data, data_is): (File, std::fs::Metadata),
        (meta, meta_is): (File, std::fs::Metadata),
        dir: &Path,
        replica: ReplicaId,
        layout: Layout,
    ) -> Self {
        // A device lies in a file system in memory, too.
        let on_tmpfs = |file: &File| rustix::fs::fstatfs(file).is_ok_and(|fs| u64::try_from(fs.f_type) == Ok(TMPFS));
        let in_memory = [(&data, &data_is), (&meta, &meta_is)].iter().all(|(file, is)| is.is_file() && on_tmpfs(file));
        let (map_writes, meta_writes) = (Writes::new(), Writes::new());
        let (dir, device) = (dir.to_owned(), data_is.dev());
        let unsynced_data = AtomicU64::new(u64::MAX);
        let era_key = era_key(&meta_is);
        Self {
            data,
            meta,
            layout,
            unsynced_data,
            map_writes,
            meta_writes,
            dir,
            replica,
            era_key,
            in_memory,
            device,
            direct: false,
            container: None,
        }
    }

    pub(super) fn set_io_mode(&mut self, io: IoMode) -> Result<(), FileProblem> {
        if io == IoMode::Direct {
            for (file, kind) in [(&self.data, FileKind::Data), (&self.meta, FileKind::Meta)] {
                let set = rustix::fs::fcntl_setfl(file, OFlags::DIRECT);
                set.map_err(|error| FileProblem::NoDirectIo { path: self.path(kind), source: error.into() })?;
            }
            (self.direct, self.in_memory) = (true, false);
        }
        Ok(())
    }

    /// Whether I/O bypasses the page cache. It then needs aligned buffers, and always waits for the disk.
    pub(crate) fn is_direct(&self) -> bool {
        self.direct
    }

    /// The format that a core must use.
    pub fn disk_format(&self) -> Format {
        self.container.as_ref().map_or(Format::V3, |container| container.format)
    }

    pub(super) fn set_format(&mut self, format: Format) {
        self.container.as_mut().expect("only a container has a format id").format = format;
    }

    pub(super) fn container(&self) -> Option<&Container> {
        self.container.as_ref()
    }

    pub(super) fn is_block_device(&self) -> bool {
        self.container.as_ref().is_some_and(|container| container.is_device)
    }

    /// The current length of a container. Unlike `fstat`, seeking also works for a block device.
    pub(super) fn container_len(&self) -> io::Result<u64> {
        Ok(rustix::fs::seek(&self.data, SeekFrom::End(0))?)
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Makes the files as long as the layout says, sparse, and their names durable. All metadata read as zeroes
    /// afterwards; the blocks keep what they hold. Blocks.
    ///
    /// # Errors
    /// [`FileProblem`], which names the file.
    ///
    /// # Panics
    /// For a layout 4 replica, which needs [`format`](Self::format).
    pub fn size(&self) -> Result<(), FileProblem> {
        assert!(self.container.is_none(), "a container is sized by formatting it");
        let problem = |file, source| FileProblem::Io { path: self.path(file), source };
        let (data_len, map_at) = (self.layout.data_len(), self.layout.map(0));
        for len in [0, map_at] {
            self.meta.set_len(len).map_err(|e| problem(FileKind::Meta, e))?;
        }
        for len in [data_len, data_len + self.layout.meta_len() - map_at] {
            self.data.set_len(len).map_err(|e| problem(FileKind::Data, e))?;
        }
        for (file, kind) in [(&self.data, FileKind::Data), (&self.meta, FileKind::Meta)] {
            file.sync_all().map_err(|e| problem(kind, e))?;
        }
        sync_dir(&self.dir)
    }

    /// Current lengths of the files as the core knows them.
    ///
    /// # Errors
    /// The system's.
    pub fn lengths(&self) -> io::Result<FileLengths> {
        if self.container.is_some() {
            return Ok(container::lengths(&self.layout, self.container_len()?));
        }
        let (data, meta) = (self.data.metadata()?.len(), self.meta.metadata()?.len());
        let map = if meta < self.layout.map(0) { 0 } else { data.saturating_sub(self.layout.data_len()) };
        Ok(FileLengths { data: data.min(self.layout.data_len()), meta: meta + map })
    }

    /// The path of one of the files, for messages.
    pub fn path(&self, file: FileKind) -> PathBuf {
        self.container.as_ref().map_or_else(|| path(&self.dir, self.replica, file), |container| container.path.clone())
    }

    /// The number of the device that the files are on.
    pub(crate) fn device(&self) -> u64 {
        self.device
    }

    pub(crate) fn part(&self, part: Part) -> &File {
        match part {
            Part::Data => &self.data,
            Part::Meta => &self.meta,
        }
    }

    /// Where these bytes of a file of the core's are.
    ///
    /// # Panics
    /// If they are in both of ours: nothing that the core does to blocks may reach the map.
    pub(crate) fn place(&self, file: FileKind, offset: u64, len: u64) -> (&File, u64) {
        if self.container.is_some() {
            return (&self.data, container::place(&self.layout, file, offset, len));
        }
        let (data_len, map_at) = (self.layout.data_len(), self.layout.map(0));
        let end = if file == FileKind::Data { data_len } else { map_at };
        match (file, offset.checked_sub(map_at)) {
            (FileKind::Meta, Some(of_map)) => (&self.data, data_len + of_map),
            _ if len > end.saturating_sub(offset) => panic!("{len} bytes at {offset} of the {file} reach past {end}"),
            (FileKind::Data, _) => (&self.data, offset),
            (FileKind::Meta, None) => (&self.meta, offset),
        }
    }

    /// A write has ended, well or not. To be said before the core hears of it.
    pub(crate) fn wrote(&self, file: FileKind, offset: u64, len: usize) {
        match file {
            FileKind::Data => {
                let add = |known: u64| Some(known.saturating_add(len as u64));
                let _ = self.unsynced_data.fetch_update(Ordering::AcqRel, Ordering::Acquire, add);
            }
            FileKind::Meta if offset < self.layout.map(0) => _ = self.meta_writes.ended.fetch_add(1, Ordering::AcqRel),
            FileKind::Meta => _ = self.map_writes.ended.fetch_add(1, Ordering::AcqRel),
        }
    }

    /// Whether a sync of the data file has no more than so many bytes of data to write.
    pub(crate) fn has_unsynced_at_most(&self, bytes: u64) -> bool {
        self.unsynced_data.load(Ordering::Acquire) <= bytes
    }

    /// Whether a sync of the data file is one of the meta file as well: of the latter nothing but the map was written.
    pub(crate) fn data_has_all(&self) -> bool {
        self.container.is_some() || self.meta_writes.are_synced()
    }

    /// Whether a sync of dirty bits or superblocks is limited to the container's header. Otherwise the first write to a clean
    /// region would wait for the writeback of all dirty data.
    fn syncs_header_alone(&self) -> bool {
        self.container.is_some() && !self.direct
    }

    /// How many bytes from the start of its file a step must make durable; `None` for the whole file. Only io_uring can sync a
    /// range. Such a sync still reports, and so consumes, a writeback error anywhere in the file, and therefore must not run
    /// beside another sync of the container (R9).
    pub(crate) fn sync_range_bytes(&self, step: SyncStep) -> Option<u32> {
        (self.syncs_header_alone() && step.part == Part::Meta).then_some(container::HEADER_BYTES)
    }

    /// What a sync begins with.
    pub(crate) fn sync_step(&self, file: FileKind, map: bool) -> SyncStep {
        if self.syncs_header_alone() && file == FileKind::Meta && !map {
            return SyncStep { part: Part::Meta, covers: self.meta_writes.ended(), map_too: false };
        }
        // Any other sync of a container covers all of it.
        let file = if self.container.is_some() { FileKind::Data } else { file };
        if file == FileKind::Data {
            self.unsynced_data.store(0, Ordering::Release);
        }
        let map_too = file == FileKind::Meta && map && !self.map_writes.are_synced();
        if file == FileKind::Data || map_too && self.meta_writes.are_synced() {
            return SyncStep { part: Part::Data, covers: self.map_writes.ended(), map_too: false };
        }
        SyncStep { part: Part::Meta, covers: self.meta_writes.ended(), map_too }
    }

    /// A step has ended well. Returns the next one, if there is one.
    pub(crate) fn step_done(&self, step: SyncStep) -> Option<SyncStep> {
        let writes = match step.part {
            Part::Data => &self.map_writes,
            Part::Meta => &self.meta_writes,
        };
        writes.synced.fetch_max(step.covers, Ordering::AcqRel);
        step.map_too.then(|| SyncStep { part: Part::Data, covers: self.map_writes.ended(), map_too: false })
    }

    /// Names the files among those of this machine, as long as they exist. Known from the beginning: a file system that has
    /// shut down after an error says nothing of them, and that is when their era must end.
    pub(crate) fn era_key(&self) -> &str {
        &self.era_key
    }

    /// Forgets what the page cache holds. Pages whose write-back has failed go too, so that what is read next is
    /// what the disk holds.
    pub fn drop_cache(&self) {
        for file in [&self.data, &self.meta] {
            if let Err(error) = rustix::fs::fadvise(file.as_fd(), 0, None, Advice::DontNeed) {
                tracing::warn!(dir = %self.dir.display(), replica = %self.replica, %error, "page cache not dropped");
            }
        }
    }

    /// Carries an operation out and waits for it.
    ///
    /// # Errors
    /// The system's; a read past the end of the file is one.
    pub fn execute(&self, io: &DiskIo) -> io::Result<DiskData> {
        match io {
            DiskIo::Read { file, offset, len } if self.direct => {
                let (file, offset) = self.place(*file, *offset, (*len).into());
                Medium::read(file, offset, *len as usize).map(DiskData::Read)
            }
            DiskIo::Read { file, offset, len } => {
                let mut bytes = buffer::take_filled(*len as usize);
                let (file, offset) = self.place(*file, *offset, (*len).into());
                let mut done = 0;
                while done < bytes.len() {
                    match rustix::io::pread(file, &mut bytes[done..], offset + done as u64) {
                        Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                        Ok(n) => done += n,
                        Err(Errno::INTR) => {}
                        Err(error) => return Err(error.into()),
                    }
                }
                Ok(DiskData::Read(bytes))
            }
            DiskIo::Write { file, offset, bytes } => {
                let (part, at) = self.place(*file, *offset, bytes.len() as u64);
                let result = if self.direct { Medium::write(part, at, bytes) } else { part.write_all_at(bytes, at) };
                self.wrote(*file, *offset, bytes.len());
                result.map(|()| DiskData::None)
            }
            DiskIo::Punch { offset, len } if self.is_block_device() => {
                let (file, offset) = self.place(FileKind::Data, *offset, *len);
                device::discard(file, offset, *len).map(|()| DiskData::None)
            }
            DiskIo::Punch { offset, len } => {
                let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                let (file, offset) = self.place(FileKind::Data, *offset, *len);
                rustix::io::retry_on_intr(|| rustix::fs::fallocate(file, flags, offset, *len))?;
                Ok(DiskData::None)
            }
            DiskIo::Sync { file, map } => {
                let mut next = Some(self.sync_step(*file, *map));
                while let Some(step) = next {
                    self.part(step.part()).sync_data()?;
                    next = self.step_done(step);
                }
                Ok(DiskData::None)
            }
        }
    }

    /// The files have no disk behind them: nothing is ever waited for, and the kernel knows no reads that don't.
    pub(crate) fn in_memory(&self) -> bool {
        self.in_memory
    }

    /// Reads what is in the page cache; `None`: not all of it is.
    pub(crate) fn read_cached(&self, file: FileKind, offset: u64, len: u32) -> Option<Vec<u8>> {
        let mut bytes = buffer::take_filled(len as usize);
        let mut slices = [IoSliceMut::new(&mut bytes)];
        let (file, offset) = self.place(file, offset, len.into());
        match rustix::io::preadv2(file, &mut slices, offset, ReadWriteFlags::NOWAIT) {
            Ok(n) if n == len as usize => Some(bytes),
            _ => {
                drop(buffer::freeze(bytes));
                None
            }
        }
    }
}

fn era_key(meta: &std::fs::Metadata) -> String {
    // A device's own number, where it is one.
    if meta.rdev() != 0 {
        return format!("{:x}-{:x}", meta.rdev(), meta.ino());
    }
    // File systems give the number of a deleted file to the next one: that one was made later.
    let made = meta.created().ok().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok()).unwrap_or_default();
    format!("{:x}-{:x}-{:x}", meta.dev(), meta.ino(), made.as_nanos())
}

pub(super) fn lock(file: &File, path: &Path) -> Result<(), FileProblem> {
    let until = Instant::now() + LOCK_WAIT;
    loop {
        match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(()),
            Err(Errno::WOULDBLOCK | Errno::INTR) if Instant::now() < until => {
                std::thread::sleep(Duration::from_millis(20));
            }
            Err(Errno::WOULDBLOCK) => return Err(FileProblem::Locked { path: path.to_owned() }),
            Err(error) => return Err(FileProblem::Io { path: path.to_owned(), source: error.into() }),
        }
    }
}

pub(super) fn sync_dir(dir: &Path) -> Result<(), FileProblem> {
    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.map_err(|source| FileProblem::Io { path: dir.to_owned(), source })
}

/// In every pool that is used: it tells a pool that has lost its replicas from the mount point of one that is not
/// mounted. Replicas that were made anew there would be old images once it is.
const MARK: &str = "md99-pool";

/// Whether a mark is this pool's. An empty one is a new disk's.
fn is_mark_of(found: &str, whose: &str) -> bool {
    found.trim().is_empty() || found == whose
}

/// Writes into the pool's mark whose it is, if that is not there. Blocks.
///
/// # Errors
/// [`FileProblem`], which names the file.
pub fn mark(dir: &Path, whose: &str) -> Result<(), FileProblem> {
    let path = dir.join(MARK);
    let found = std::fs::read_to_string(&path);
    if found.as_ref().is_ok_and(|found| found == whose) {
        return Ok(());
    }
    match std::fs::write(&path, whose).and_then(|()| File::open(&path)?.sync_all()) {
        Ok(()) => sync_dir(dir),
        // Somebody else made it, for us.
        Err(_) if found.is_ok_and(|found| is_mark_of(&found, whose)) => Ok(()),
        Err(source) => Err(FileProblem::Io { path, source }),
    }
}

/// For a pool that lacks a replica. Blocks.
///
/// # Errors
/// [`FileProblem::Unmounted`] where it lacks its mark, too, [`FileProblem::OtherPool`] where that is another pool's.
pub fn must_be_marked(dir: &Path, whose: &str) -> Result<(), FileProblem> {
    let path = dir.join(MARK);
    match std::fs::read_to_string(&path) {
        Ok(found) if is_mark_of(&found, whose) => Ok(()),
        Ok(found) => Err(FileProblem::OtherPool { path, found: found.trim().to_owned() }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(FileProblem::Unmounted { path }),
        Err(source) => Err(FileProblem::Io { path, source }),
    }
}

/// Deletes a replica's files, durably; false where there were none. Blocks.
///
/// # Errors
/// [`FileProblem`], which names the file.
pub fn delete(dir: &Path, replica: ReplicaId) -> Result<bool, FileProblem> {
    let mut found = false;
    let (meta, container) = (path(dir, replica, FileKind::Meta), container_path(dir, replica));
    for meta in [&meta, &container].into_iter().filter_map(|path| path.metadata().ok()) {
        super::era::end(&era_key(&meta));
    }
    for path in [side_file_path(dir, replica), path(dir, replica, FileKind::Data), meta, container] {
        match std::fs::remove_file(&path) {
            Ok(()) => found = true,
            Err(source) if source.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(FileProblem::Io { path, source }),
        }
    }
    sync_dir(dir)?;
    Ok(found)
}

/// What a directory's file system has.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// The file system.
    pub device: u64,
    /// Bytes free for us.
    pub free: u64,
    /// Bytes that replicas take here.
    pub taken: u64,
}

/// Measures a pool. Blocks.
///
/// # Errors
/// The system's.
pub fn usage(dir: &Path) -> io::Result<Usage> {
    let fs = rustix::fs::statvfs(dir)?;
    let mut taken = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let is_known =
            |extension: &std::ffi::OsStr| ["data", "meta", CONTAINER, SIDE_FILE].iter().any(|e| extension == *e);
        let is_ours = Path::new(&entry.file_name()).extension().is_some_and(is_known);
        match entry.metadata() {
            Ok(meta) if is_ours => taken += meta.blocks() * 512,
            // Deleted since it was listed, or not a replica's.
            _ => {}
        }
    }
    Ok(Usage { device: std::fs::metadata(dir)?.dev(), free: fs.f_bavail * fs.f_frsize, taken })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn made() -> (tempfile::TempDir, FilePair) {
        let dir = tempfile::tempdir().unwrap();
        let (files, found) = FilePair::open(dir.path(), ReplicaId::default(), Layout::new(600), true).unwrap();
        assert!(!found.data && !found.meta);
        files.size().unwrap();
        (dir, files)
    }

    fn write(files: &FilePair, file: FileKind, offset: u64, fill: u8) {
        let bytes = Bytes::from(vec![fill; 4096]);
        files.execute(&DiskIo::Write { file, offset, bytes }).unwrap();
    }

    fn read(files: &FilePair, file: FileKind, offset: u64) -> u8 {
        let Ok(DiskData::Read(bytes)) = files.execute(&DiskIo::Read { file, offset, len: 4096 }) else {
            panic!("not read")
        };
        assert_eq!(files.read_cached(file, offset, 4096).unwrap(), bytes);
        bytes[0]
    }

    #[test]
    fn the_map_is_behind_the_data() {
        let (dir, files) = made();
        let layout = Layout::new(600);
        assert_eq!(files.lengths().unwrap(), FileLengths { data: layout.data_len(), meta: layout.meta_len() });
        for (file, offset, fill) in [
            (FileKind::Data, 0, 1),
            (FileKind::Data, 599 * 4096, 2),
            (FileKind::Meta, 0, 3),
            (FileKind::Meta, layout.map(0) - 4096, 4),
            (FileKind::Meta, layout.map(0), 5),
        ] {
            write(&files, file, offset, fill);
            assert_eq!(read(&files, file, offset), fill);
        }
        let data = std::fs::read(path(dir.path(), ReplicaId::default(), FileKind::Data)).unwrap();
        assert_eq!((data[0], data[599 * 4096], data[600 * 4096], data.len()), (1, 2, 5, 601 * 4096));
        // Metadata are made anew; the blocks stay.
        files.size().unwrap();
        assert_eq!([0, layout.map(0) - 4096, layout.map(0)].map(|at| read(&files, FileKind::Meta, at)), [0; 3]);
        assert_eq!(read(&files, FileKind::Data, 599 * 4096), 2);
    }

    #[test]
    fn a_file_that_was_cut_off_says_so() {
        let (dir, files) = made();
        let layout = Layout::new(600);
        let cut = |file, len| {
            let file = File::options().write(true).open(path(dir.path(), ReplicaId::default(), file)).unwrap();
            file.set_len(len).unwrap();
        };
        cut(FileKind::Data, 600 * 4096);
        assert_eq!(files.lengths().unwrap(), FileLengths { data: layout.data_len(), meta: layout.map(0) });
        cut(FileKind::Data, 9);
        assert_eq!(files.lengths().unwrap().data, 9);
        cut(FileKind::Meta, 4096);
        assert_eq!(files.lengths().unwrap().meta, 4096);
    }

    #[test]
    #[should_panic(expected = "reach past")]
    fn no_block_reaches_into_the_map() {
        let (_dir, files) = made();
        let _ = files.execute(&DiskIo::Punch { offset: 599 * 4096, len: 2 * 4096 });
    }

    /// The files that a sync goes to, in this order.
    fn synced(files: &FilePair, file: FileKind) -> Vec<Part> {
        let mut parts = Vec::new();
        let mut next = Some(files.sync_step(file, true));
        while let Some(step) = next {
            parts.push(step.part());
            next = files.step_done(step);
        }
        parts
    }

    #[test]
    fn a_sync_covers_every_write_that_ended_before_it() {
        use Part::{Data, Meta};
        let (_dir, files) = made();
        let map = Layout::new(600).map(0);
        assert!(!files.data_has_all());
        assert_eq!(synced(&files, FileKind::Meta), [Meta, Data], "what an earlier process wrote");
        assert!(files.data_has_all());
        write(&files, FileKind::Meta, map, 1);
        assert!(files.data_has_all());
        assert_eq!(synced(&files, FileKind::Meta), [Data]);
        write(&files, FileKind::Meta, map, 2);
        write(&files, FileKind::Meta, 0, 2);
        assert!(!files.data_has_all());
        assert_eq!(synced(&files, FileKind::Data), [Data], "and the map with it");
        assert_eq!(synced(&files, FileKind::Meta), [Meta]);
        // What ends while a sync runs is not covered by it.
        let step = files.sync_step(FileKind::Meta, true);
        write(&files, FileKind::Meta, 0, 3);
        let data = files.sync_step(FileKind::Data, false);
        write(&files, FileKind::Meta, map, 3);
        assert!(files.step_done(data).is_none() && files.step_done(step).is_none());
        assert!(!files.data_has_all());
        assert_eq!(synced(&files, FileKind::Meta), [Meta, Data]);
        // One that failed has covered nothing.
        write(&files, FileKind::Meta, map, 4);
        let _ = files.sync_step(FileKind::Meta, true);
        // Bitmaps and superblocks do not wait for the map, nor for all that was written beside it.
        write(&files, FileKind::Meta, 0, 4);
        let step = files.sync_step(FileKind::Meta, false);
        assert_eq!(step.part(), Meta);
        assert!(files.step_done(step).is_none());
        assert_eq!(synced(&files, FileKind::Meta), [Data]);
    }

    /// ext4 gives the inode of a deleted file to the next one.
    #[test]
    fn files_that_were_put_back_from_a_copy_are_of_another_era() {
        let (dir, files) = made();
        let (meta, copy) = (files.path(FileKind::Meta), dir.path().join("copy"));
        std::fs::copy(&meta, &copy).unwrap();
        std::fs::remove_file(&meta).unwrap();
        std::fs::copy(&copy, &meta).unwrap();
        assert_ne!(era_key(&std::fs::metadata(&meta).unwrap()), files.era_key());
    }

    /// xfs tells nothing of a file once it has shut down.
    #[test]
    fn what_names_an_era_is_known_though_the_file_system_tells_nothing_any_more() {
        let (_dir, mut files) = made();
        let key = files.era_key().to_owned();
        files.meta = File::open("/dev/null").unwrap();
        assert_eq!(files.era_key(), key);
    }

    /// Nobody can sync `/dev/null`.
    #[tokio::test]
    async fn a_sync_that_fails_in_one_of_the_files_has_failed() {
        use crate::store::{Engine, EngineKind};
        for kind in [EngineKind::Blocking, EngineKind::Auto] {
            let (_dir, mut files) = made();
            files.meta = File::open("/dev/null").unwrap();
            let (mut engine, mut ended) = (Engine::start(kind).unwrap(), Vec::new());
            let waiter = engine.waiter();
            engine.submit(1, &std::sync::Arc::new(files), DiskIo::Sync { file: FileKind::Meta, map: true });
            engine.kick();
            while ended.is_empty() {
                let woken = tokio::time::timeout(std::time::Duration::from_secs(10), waiter.wait()).await;
                woken.expect("it never ends").unwrap();
                engine.reap(&mut ended);
            }
            assert!(ended[0].1.is_err(), "{kind:?}");
        }
    }

    /// The kernel gives the part that it has.
    #[test]
    fn what_is_cached_in_part_is_not_taken_for_read() {
        let (_dir, files) = made();
        [598, 599].into_iter().for_each(|block| write(&files, FileKind::Data, block * 4096, 1));
        files.data.set_len(599 * 4096).unwrap();
        assert!(files.read_cached(FileKind::Data, 598 * 4096, 2 * 4096).is_none());
    }

    #[test]
    fn a_quota_that_is_used_up_is_a_full_disk() {
        for error in [Errno::NOSPC, Errno::DQUOT] {
            assert_eq!(crate::store::disk_error(&error.into()), crate::replica::DiskError::NoSpace);
        }
    }

    /// Somebody has cut the file off.
    #[tokio::test]
    async fn a_read_past_the_end_of_a_file_fails_and_does_not_go_on_for_ever() {
        use crate::store::{Engine, EngineKind};
        for kind in [EngineKind::Blocking, EngineKind::Auto] {
            let (_dir, files) = made();
            files.data.set_len(599 * 4096).unwrap();
            let (mut engine, mut ended) = (Engine::start(kind).unwrap(), Vec::new());
            let (waiter, until) = (engine.waiter(), Instant::now() + Duration::from_secs(10));
            let read = DiskIo::Read { file: FileKind::Data, offset: 598 * 4096, len: 2 * 4096 };
            engine.submit(1, &std::sync::Arc::new(files), read);
            engine.kick();
            while ended.is_empty() {
                assert!(Instant::now() < until, "{kind:?}: it is begun again and again");
                let woken = tokio::time::timeout(Duration::from_secs(10), waiter.wait()).await;
                woken.expect("it never ends").unwrap();
                engine.reap(&mut ended);
            }
            assert!(ended[0].1.is_err(), "{kind:?}");
        }
    }
}
