//! The open files of a replica, and the replica files in a pool's directory.
//!
//! The core addresses a data file and a meta file. Layout 3 stores them as `<replica>.data` and
//! `<replica>.meta`, except that the block map, the last part of the core's meta file, follows the
//! data in `<replica>.data`. One sync of one file then makes a write and its checksums durable, and
//! that sync is most of the cost of a small durable write. Block *n* is still at *n* × 4096, and
//! the superblocks are in `<replica>.meta`.
//!
//! Before anything is read, the files are locked with `flock` on the same open file descriptions
//! that do the I/O. While a killed predecessor has I/O in flight, its description and therefore its
//! lock still exist (R1).
//!
//! A layout 4 replica has a single container instead, `<replica>.replica` or a block device, which
//! holds both of the core's files; see [`container`]. Snapshots add `<replica>.area`; see `area`.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use proto_base::id::ReplicaId;
use proto_frame::runtime::buffer;
use rustix::fs::{Advice, FallocateFlags, FlockOperation, OFlags, SeekFrom};
use rustix::io::{Errno, ReadWriteFlags};

use super::aligned::AlignedBuf;
use super::area::Area;
use super::log_cache::{LogCache, MAX_CACHED_BYTES};
use super::medium::Medium;
use super::open::{IfMissing, IoMode, open_private};
use super::tamper::Observed;
use super::{container, device};
use crate::replica::layout::{Layout, PAGE};
use crate::replica::{DiskData, DiskIo, FileKind, FileLengths, Format, ReplicaIds};

/// How long to wait for another process's lock, so that a killed process's last I/O can complete.
pub(super) const LOCK_WAIT: Duration = Duration::from_secs(2);

/// The `statfs` types of file systems.
const TMPFS: u64 = 0x0102_1994;
const EXT4: u64 = 0xef53;
const XFS: u64 = 0x5846_5342;

/// Extensions of a layout 4 container, of its snapshot area, and of the descriptor of a layout 3
/// replica.
const CONTAINER: &str = "replica";
const AREA: &str = "area";
const SIDE_FILE: &str = "volume";

/// The two files, open and locked. In layout 4 both are the same container.
#[derive(Debug)]
pub struct FilePair {
    data: File,
    meta: File,
    layout: Layout,
    /// Bytes of data written since the data file's last sync began, or `u64::MAX` if unknown.
    unsynced_data: AtomicU64,
    /// Some of those bytes are in the write log.
    unsynced_log: AtomicBool,
    /// Writes to the block map, which is in the data file.
    map_writes: Writes,
    meta_writes: Writes,
    dir: PathBuf,
    replica: ReplicaId,
    /// See [`cache_key`](Self::cache_key).
    cache_key: String,
    in_memory: bool,
    device: u64,
    direct: bool,
    log_cache: Arc<LogCache>,
    container: Option<Container>,
    /// The snapshot area, if these files can have one.
    pub(super) area: Option<Arc<Area>>,
    /// Set if these files are themselves a snapshot area: the offset at which it begins.
    area_start: Option<u64>,
    pub(super) observed: Arc<Observed>,
}

/// What is particular to layout 4.
#[derive(Clone, Debug)]
pub(super) struct Container {
    pub(super) path: PathBuf,
    pub(super) format: Format,
    pub(super) is_device: bool,
    /// It is a sparse file in a pool's directory, and the store sets its length.
    pub(super) in_directory: bool,
}

/// One of the two physical files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Data,
    Meta,
}

/// Counts completed writes, and how many of them a sync has covered. All writes of earlier
/// processes count as one.
#[derive(Debug)]
struct Writes {
    ended: AtomicU64,
    synced: AtomicU64,
}

impl Writes {
    fn new() -> Self {
        Self {
            ended: AtomicU64::new(1),
            synced: AtomicU64::new(0),
        }
    }
    fn ended(&self) -> u64 {
        self.ended.load(Ordering::Acquire)
    }
    fn are_synced(&self) -> bool {
        self.synced.load(Ordering::Acquire) == self.ended()
    }
}

/// One step of a sync. Syncing one of the core's files can take a step for each physical file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncStep {
    part: Part,
    /// The count of completed writes when the step began.
    covers: u64,
    /// A step for the block map must follow.
    map_too: bool,
}

impl SyncStep {
    pub(crate) fn part(self) -> Part {
        self.part
    }
}

/// What opening a replica found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    /// The data file existed and was not one hole. Layout 4: this replica has written a map page.
    pub data: bool,
    /// The meta file existed, and was not empty. Layout 4: this replica has a valid superblock.
    pub meta: bool,
}

/// Why a replica's files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileProblem {
    #[error("{path} does not exist")]
    Missing { path: PathBuf },
    #[error("{path} is in use by another process")]
    Locked { path: PathBuf },
    #[error(
        "{path} is missing, although this pool has replicas: is its file system mounted? \
         If the disk is new, create that file, and the node recreates them"
    )]
    Unmounted { path: PathBuf },
    #[error("{path} is not a mount point, and the pool has require_mount")]
    NotMountPoint { path: PathBuf },
    #[error(
        "{path} says that this is {found}: are two disks' mount points swapped? If not, empty that file"
    )]
    OtherPool { path: PathBuf, found: String },
    #[error("{path} is in use as {owner}")]
    InUse { path: PathBuf, owner: String },
    #[error("{path} holds the replicas of {owner}")]
    OtherReplicas { path: PathBuf, owner: String },
    #[error("{path} is a symbolic link to {target}, which does not exist")]
    DanglingLink { path: PathBuf, target: PathBuf },
    #[error(
        "{path} is in {tmp}, which is private to the node's unit: systemd deletes it when the node stops"
    )]
    PrivateTmp { path: PathBuf, tmp: &'static str },
    #[doc(hidden)]
    #[error("{path} is not mounted from the host, so its data would be lost with the pod")]
    InContainer { path: PathBuf },
    #[error(
        "{path} has {found} bytes, but its replica needs {expected}: if it was shrunk by hand, extend it again, and the \
         lost part is resynchronised"
    )]
    TooShort {
        path: PathBuf,
        found: u64,
        expected: u64,
    },
    #[error("{path} holds {found}, which does not belong there: move it away")]
    Foreign {
        path: PathBuf,
        found: Box<ReplicaIds>,
    },
    #[error(
        "{path} has layout version {found}, which this version of md99 cannot read: upgrade this node"
    )]
    UnknownLayout { path: PathBuf, found: u32 },
    #[error(
        "{path} does not support direct I/O ({source}): remove `io = \"direct\"` from its pool"
    )]
    NoDirectIo { path: PathBuf, source: io::Error },
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
}

impl FileProblem {
    pub(super) fn opening(path: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::NotFound => Self::Missing {
                path: path.to_owned(),
            },
            _ => Self::Io {
                path: path.to_owned(),
                source,
            },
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
        FileKind::Meta | FileKind::Log | FileKind::Catalogue => "meta",
        FileKind::Area => AREA,
    };
    dir.join(format!("{replica}.{suffix}"))
}

impl FilePair {
    /// Opens and locks both files. With `create`, missing files are created empty. Blocks.
    ///
    /// # Errors
    /// [`FileProblem`], which names the file.
    pub fn open(
        dir: &Path,
        replica: ReplicaId,
        layout: Layout,
        create: bool,
    ) -> Result<(Self, Found), FileProblem> {
        let open = |file| {
            let path = path(dir, replica, file);
            let opened = open_private(&path, IfMissing::create_if(create))
                .map_err(|source| FileProblem::opening(&path, source))?;
            lock(&opened, &path)?;
            let meta = opened
                .metadata()
                .map_err(|source| FileProblem::Io { path, source })?;
            Ok((opened, meta))
        };
        let (meta, meta_stat) = open(FileKind::Meta)?;
        let (data, data_stat) = open(FileKind::Data)?;
        // The block count cannot tell, because an empty file has a block on some file systems.
        let found = Found {
            data: rustix::fs::seek(&data, SeekFrom::Data(0)).is_ok(),
            meta: meta_stat.len() > 0,
        };
        Ok((
            Self::new((data, data_stat), (meta, meta_stat), dir, replica, layout),
            found,
        ))
    }

    /// Takes a container that is open and locked.
    pub(super) fn of_container(
        file: File,
        container: Container,
        replica: ReplicaId,
        layout: Layout,
    ) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let dir = container.path.parent().unwrap_or(Path::new("/"));
        let mut files = Self::new(
            (file.try_clone()?, metadata.clone()),
            (file, metadata.clone()),
            dir,
            replica,
            layout,
        );
        if container.is_device {
            files.device = metadata.rdev();
            files.cache_key = device::cache_key(replica, &metadata);
        }
        files.container = Some(container);
        Ok(files)
    }

    /// Takes the snapshot area of this container, which is open and locked. `second` becomes its
    /// [`Part::Meta`], which no operation of the core uses.
    pub(super) fn open_area(
        &self,
        file: File,
        second: File,
        path: &Path,
        start: u64,
    ) -> io::Result<Self> {
        let container = self
            .container
            .clone()
            .expect("only a container has a snapshot area");
        let is_device = file.metadata()?.file_type().is_block_device();
        let container = Container {
            path: path.to_owned(),
            is_device,
            ..container
        };
        let area = Self::of_container(file, container, self.replica, self.layout)?;
        Ok(Self {
            meta: second,
            area_start: Some(start),
            ..area
        })
    }

    pub(super) fn is_area(&self) -> bool {
        self.area_start.is_some()
    }

    fn new(
        (data, data_stat): (File, std::fs::Metadata),
        (meta, meta_stat): (File, std::fs::Metadata),
        dir: &Path,
        replica: ReplicaId,
        layout: Layout,
    ) -> Self {
        // Device nodes are on a tmpfs too.
        let on_tmpfs = |file: &File| {
            rustix::fs::fstatfs(file).is_ok_and(|fs| u64::try_from(fs.f_type) == Ok(TMPFS))
        };
        let in_memory = [(&data, &data_stat), (&meta, &meta_stat)]
            .iter()
            .all(|(file, is)| is.is_file() && on_tmpfs(file));
        let map_writes = Writes::new();
        let meta_writes = Writes::new();
        let dir = dir.to_owned();
        let device = data_stat.dev();
        let unsynced_data = AtomicU64::new(u64::MAX);
        let cache_key = cache_key(&meta_stat);
        Self {
            data,
            meta,
            layout,
            unsynced_data,
            unsynced_log: AtomicBool::new(false),
            map_writes,
            meta_writes,
            dir,
            replica,
            cache_key,
            in_memory,
            device,
            direct: false,
            log_cache: Arc::default(),
            container: None,
            area: None,
            area_start: None,
            observed: Observed::new(&data_stat, &meta_stat).into(),
        }
    }

    /// The same open files, and so the same locks, for a replica of `blocks` blocks.
    pub(super) fn with_blocks(&self, blocks: u64) -> io::Result<Self> {
        Ok(Self {
            data: self.data.try_clone()?,
            meta: self.meta.try_clone()?,
            layout: Layout::new(blocks),
            unsynced_data: AtomicU64::new(u64::MAX),
            unsynced_log: AtomicBool::new(false),
            map_writes: Writes::new(),
            meta_writes: Writes::new(),
            dir: self.dir.clone(),
            cache_key: self.cache_key.clone(),
            container: self.container.clone(),
            log_cache: self.log_cache.clone(),
            area: self.area.clone(),
            observed: self.observed.clone(),
            ..*self
        })
    }

    /// The size of the replica that these files address, in blocks.
    pub fn blocks(&self) -> u64 {
        self.layout.blocks
    }

    pub(super) fn set_io_mode(&mut self, io: IoMode) -> Result<(), FileProblem> {
        if io == IoMode::Buffered || io == IoMode::Auto && self.in_memory {
            return Ok(());
        }
        for (file, kind) in [(&self.data, FileKind::Data), (&self.meta, FileKind::Meta)] {
            match rustix::fs::fcntl_setfl(file, OFlags::DIRECT) {
                Ok(()) => {}
                Err(_) if io == IoMode::Auto && kind == FileKind::Data => return Ok(()),
                Err(error) => {
                    return Err(FileProblem::NoDirectIo {
                        path: self.path(kind),
                        source: error.into(),
                    });
                }
            }
        }
        self.direct = true;
        self.in_memory = false;
        Ok(())
    }

    /// Whether I/O bypasses the page cache. It then needs aligned buffers, and always waits for the
    /// disk.
    pub(crate) fn is_direct(&self) -> bool {
        self.direct
    }

    /// The format that a core must use.
    pub fn disk_format(&self) -> Format {
        self.container
            .as_ref()
            .map_or(Format::V3, |container| container.format)
    }

    pub(super) fn set_format(&mut self, format: Format) {
        self.container
            .as_mut()
            .expect("only a container has a format id")
            .format = format;
    }

    pub(super) fn container(&self) -> Option<&Container> {
        self.container.as_ref()
    }

    pub(super) fn is_block_device(&self) -> bool {
        self.container
            .as_ref()
            .is_some_and(|container| container.is_device)
    }

    /// The current length of a container. Unlike `fstat`, seeking also works for a block device.
    pub(super) fn container_len(&self) -> io::Result<u64> {
        Ok(rustix::fs::seek(&self.data, SeekFrom::End(0))?)
    }

    pub(super) fn layout(&self) -> &Layout {
        &self.layout
    }

    pub(super) fn replica(&self) -> ReplicaId {
        self.replica
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Extends the files sparsely to the layout's lengths, and makes their directory entries
    /// durable. All metadata reads as zeroes afterwards, and the data is preserved. Blocks.
    ///
    /// # Errors
    /// [`FileProblem`], which names the file.
    ///
    /// # Panics
    /// For a layout 4 replica, which needs [`format`](Self::format).
    pub fn size(&self) -> Result<(), FileProblem> {
        assert!(
            self.container.is_none(),
            "a container is sized by formatting it"
        );
        let problem = |file, source| FileProblem::Io {
            path: self.path(file),
            source,
        };
        let data_len = self.layout.data_len();
        let map_at = self.layout.map(0);
        for len in [0, map_at] {
            self.meta
                .set_len(len)
                .map_err(|e| problem(FileKind::Meta, e))?;
        }
        for len in [data_len, data_len + self.layout.meta_len() - map_at] {
            self.data
                .set_len(len)
                .map_err(|e| problem(FileKind::Data, e))?;
        }
        for (file, kind) in [(&self.data, FileKind::Data), (&self.meta, FileKind::Meta)] {
            file.sync_all().map_err(|e| problem(kind, e))?;
        }
        sync_dir(&self.dir)
    }

    /// The current lengths of the core's two files.
    ///
    /// # Errors
    /// If the system call fails.
    pub fn lengths(&self) -> io::Result<FileLengths> {
        if self.container.is_some() {
            return Ok(container::lengths(&self.layout, self.container_len()?));
        }
        let data = self.data.metadata()?.len();
        let meta = self.meta.metadata()?.len();
        let map = if meta < self.layout.map(0) {
            0
        } else {
            data.saturating_sub(self.layout.data_len())
        };
        Ok(FileLengths {
            data: data.min(self.layout.data_len()),
            meta: meta + map,
        })
    }

    /// The path of one of the files, for messages.
    pub fn path(&self, file: FileKind) -> PathBuf {
        match &self.container {
            Some(container) if container.in_directory && file == FileKind::Area => {
                path(&self.dir, self.replica, file)
            }
            Some(container) => container.path.clone(),
            None => path(&self.dir, self.replica, file),
        }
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

    /// Translates a range of one of the core's files to a physical file and offset.
    ///
    /// # Panics
    /// If the range crosses the end of its part. No data operation may reach the block map.
    pub(crate) fn place(&self, file: FileKind, offset: u64, len: u64) -> (&File, u64) {
        if let Some(start) = self.area_start {
            return (&self.data, start + offset);
        }
        if self.container.is_some() {
            return (
                &self.data,
                container::place(&self.layout, file, offset, len),
            );
        }
        let data_len = self.layout.data_len();
        let map_at = self.layout.map(0);
        let end = if file == FileKind::Data {
            data_len
        } else {
            map_at
        };
        match (file, offset.checked_sub(map_at)) {
            (FileKind::Meta, Some(of_map)) => (&self.data, data_len + of_map),
            _ if len > end.saturating_sub(offset) => {
                panic!("{len} bytes at {offset} of the {file} reach past {end}")
            }
            (FileKind::Data, _) => (&self.data, offset),
            (FileKind::Meta, None) => (&self.meta, offset),
            (FileKind::Log | FileKind::Catalogue | FileKind::Area, _) => {
                panic!("layout 3 has no {file}")
            }
        }
    }

    /// Records a completed write, even a failed one. Call this before the core receives the
    /// completion.
    pub(crate) fn wrote(&self, file: FileKind, offset: u64, len: usize) {
        if file == FileKind::Log {
            self.unsynced_log.store(true, Ordering::Relaxed);
        }
        match file {
            FileKind::Data | FileKind::Log | FileKind::Catalogue | FileKind::Area => {
                let add = |known: u64| Some(known.saturating_add(len as u64));
                let _ = self
                    .unsynced_data
                    .try_update(Ordering::AcqRel, Ordering::Acquire, add);
            }
            FileKind::Meta if offset < self.layout.map(0) => {
                _ = self.meta_writes.ended.fetch_add(1, Ordering::AcqRel)
            }
            FileKind::Meta => _ = self.map_writes.ended.fetch_add(1, Ordering::AcqRel),
        }
    }

    /// Whether a sync of the data file has at most this many bytes of data to write.
    pub(crate) fn has_unsynced_at_most(&self, bytes: u64) -> bool {
        self.unsynced_data.load(Ordering::Acquire) <= bytes
    }

    pub(crate) fn has_unsynced_log(&self) -> bool {
        self.unsynced_log.load(Ordering::Relaxed)
    }

    /// Whether a sync of the data file also covers every write to the core's meta file.
    pub(crate) fn data_has_all(&self) -> bool {
        self.container.is_some() || self.meta_writes.are_synced()
    }

    /// Whether a sync of dirty bits or superblocks is limited to the container's header. Otherwise
    /// the first write to a clean region would wait for the writeback of all dirty data.
    fn syncs_header_alone(&self) -> bool {
        self.container.is_some() && !self.direct
    }

    /// How many bytes from the start of its file a step must make durable; `None` for the whole
    /// file. Only io_uring can sync a range. Such a sync still reports, and so consumes, a
    /// writeback error anywhere in the file, and therefore must not run beside another sync of the
    /// container (R9).
    pub(crate) fn sync_range_bytes(&self, step: SyncStep) -> Option<u32> {
        (self.syncs_header_alone() && step.part == Part::Meta).then_some(container::HEADER_BYTES)
    }

    /// The descriptor for a step of a sync. On a device, a commit may run beside the sync, and would
    /// consume the writeback error of a cached record if both used one descriptor (R9).
    pub(crate) fn file_to_sync(&self, step: SyncStep) -> &File {
        match self.log_cache.opened() {
            Some(cached) if self.is_block_device() => cached,
            _ => self.part(step.part()),
        }
    }

    /// Begins a sync, and returns its first step.
    pub(crate) fn sync_step(&self, file: FileKind, map: bool) -> SyncStep {
        if self.syncs_header_alone() && file == FileKind::Meta && !map {
            return SyncStep {
                part: Part::Meta,
                covers: self.meta_writes.ended(),
                map_too: false,
            };
        }
        // Any other sync of a container covers all of it.
        let file = if self.container.is_some() {
            FileKind::Data
        } else {
            file
        };
        if file == FileKind::Data {
            self.unsynced_data.store(0, Ordering::Release);
            self.unsynced_log.store(false, Ordering::Relaxed);
        }
        let map_too = file == FileKind::Meta && map && !self.map_writes.are_synced();
        if file == FileKind::Data || map_too && self.meta_writes.are_synced() {
            return SyncStep {
                part: Part::Data,
                covers: self.map_writes.ended(),
                map_too: false,
            };
        }
        SyncStep {
            part: Part::Meta,
            covers: self.meta_writes.ended(),
            map_too,
        }
    }

    /// Records a successful step, and returns the next one, if any.
    pub(crate) fn step_done(&self, step: SyncStep) -> Option<SyncStep> {
        let writes = match step.part {
            Part::Data => &self.map_writes,
            Part::Meta => &self.meta_writes,
        };
        writes.synced.fetch_max(step.covers, Ordering::AcqRel);
        step.map_too.then(|| SyncStep {
            part: Part::Data,
            covers: self.map_writes.ended(),
            map_too: false,
        })
    }

    /// Identifies the files on this host for as long as they exist; see
    /// [`super::cache_generation`]. The key is computed at open, because `fstat` fails once a file
    /// system has shut down after an error, which is when the generation must end.
    pub(crate) fn cache_key(&self) -> &str {
        &self.cache_key
    }

    /// Drops the files' clean pages from the page cache. That includes pages whose writeback
    /// failed, so the next read returns what the disk holds.
    pub fn drop_cache(&self) {
        for file in [&self.data, &self.meta] {
            if let Err(error) = rustix::fs::fadvise(file.as_fd(), 0, None, Advice::DontNeed) {
                tracing::warn!(dir = %self.dir.display(), replica = %self.replica, %error, "cannot drop the page cache");
            }
        }
        if let Some(area) = self.opened_area() {
            area.drop_cache();
        }
    }

    /// Executes an operation synchronously.
    ///
    /// # Errors
    /// If a system call fails, or a read reaches past the end of the file.
    pub fn execute(&self, io: &DiskIo) -> io::Result<DiskData> {
        match io {
            DiskIo::Provide { .. } | DiskIo::Release { .. } | DiskIo::RemoveArea => {
                self.execute_on_area(io)
            }
            _ if self.is_for_area(io) => self.execute_on_area(io),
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
            DiskIo::Write {
                file,
                offset,
                bytes,
            } => {
                let (part, at) = self.place(*file, *offset, bytes.len() as u64);
                let result = if self.direct {
                    Medium::write(part, at, bytes)
                } else {
                    part.write_all_at(bytes, at)
                };
                self.wrote(*file, *offset, bytes.len());
                result.map(|()| DiskData::None)
            }
            DiskIo::Commit { offset, bytes } => {
                let (file, at) = self.place(FileKind::Log, *offset, bytes.len() as u64);
                let aligned = if self.direct {
                    AlignedBuf::copy_if_unaligned(bytes)
                } else {
                    None
                };
                write_durably(file, at, aligned.as_deref().unwrap_or(bytes))
                    .map(|()| DiskData::None)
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
                    self.file_to_sync(step).sync_data()?;
                    next = self.step_done(step);
                }
                Ok(DiskData::None)
            }
        }
    }

    fn execute_on_area(&self, io: &DiskIo) -> io::Result<DiskData> {
        match &self.area {
            Some(area) => area.execute(self, io),
            None if *io == DiskIo::RemoveArea => Ok(DiskData::None),
            None => Err(io::Error::other("this replica cannot have a snapshot area")),
        }
    }

    /// Whether the files are on tmpfs, where I/O never waits for a disk and `RWF_NOWAIT` is not
    /// supported.
    pub(crate) fn in_memory(&self) -> bool {
        self.in_memory
    }

    /// The first blocks of this range of the data extent or of the snapshot area, as far as they are a
    /// hole in a file with direct I/O. Space from `fallocate` is a hole until it is written. A write in
    /// flight may not show yet.
    pub(crate) fn hole_in(&self, file: FileKind, range: Range<u64>) -> Option<Range<u64>> {
        if file == FileKind::Area && !self.is_area() {
            return self.opened_area()?.hole_in(file, range);
        }
        let is_sparse_file = self.container.as_ref().is_some_and(|it| it.in_directory);
        if !is_sparse_file
            || !self.direct
            || self.is_block_device()
            || !is_on_ext4_or_xfs(&self.data)
        {
            return None;
        }
        let start = self.area_start.unwrap_or(container::DATA_OFFSET) + range.start;
        let next_data = match rustix::fs::seek(&self.data, SeekFrom::Data(start)) {
            Ok(next_data) => next_data,
            // An area has no guard behind its last hole.
            Err(Errno::NXIO) if self.is_area() => self.container_len().ok()?,
            Err(_) => return None,
        };
        let hole_end = range.start + next_data.checked_sub(start)? / PAGE * PAGE;
        let mut end = hole_end.min(range.end);
        if !self.is_area() {
            end = end.min(self.layout.data_len());
        }
        (range.start < end).then_some(range.start..end)
    }

    /// Copies a write into the page cache. Returns `None` if it needs direct I/O. Only the data
    /// thread may call this; see `log_cache`.
    pub(crate) fn write_cached(
        &self,
        file: FileKind,
        offset: u64,
        bytes: &[u8],
    ) -> Option<io::Result<DiskData>> {
        let (mut part, at) = self.place(file, offset, bytes.len() as u64);
        if self.direct {
            if file != FileKind::Log || bytes.len() > MAX_CACHED_BYTES {
                return None;
            }
            part = self.log_cache.open(part, self.is_block_device())?;
        }
        let result = part.write_all_at(bytes, at);
        self.wrote(file, offset, bytes.len());
        Some(result.map(|()| DiskData::None))
    }

    /// Reads from the page cache without blocking. Returns `None` unless the whole range is cached.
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

/// These file systems overwrite in place, report holes exactly, and keep buffered and direct I/O
/// coherent.
pub(super) fn is_on_ext4_or_xfs(file: &File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|fs| matches!(u64::try_from(fs.f_type), Ok(EXT4 | XFS)))
}

/// Writes with `RWF_DSYNC`, which syncs only this range, and uses FUA where the disk has it.
fn write_durably(file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let mut done = 0;
    while done < bytes.len() {
        let rest = [IoSlice::new(&bytes[done..])];
        let at = offset + done as u64;
        match rustix::io::retry_on_intr(|| {
            rustix::io::pwritev2(file, &rest, at, ReadWriteFlags::DSYNC)
        }) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(n) => done += n,
            // qemu-user, which runs containers of other architectures, lacks this call.
            Err(rustix::io::Errno::NOSYS | rustix::io::Errno::OPNOTSUPP) => {
                file.write_all_at(&bytes[done..], at)?;
                return file.sync_data();
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

pub(super) fn cache_key(meta: &std::fs::Metadata) -> String {
    // A device node is identified by its device number.
    if meta.rdev() != 0 {
        return format!("{:x}-{:x}", meta.rdev(), meta.ino());
    }
    // File systems reuse inode numbers, so the key includes the creation time.
    let created = meta
        .created()
        .ok()
        .and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok())
        .unwrap_or_default();
    format!("{:x}-{:x}-{:x}", meta.dev(), meta.ino(), created.as_nanos())
}

pub(super) fn lock(file: &File, path: &Path) -> Result<(), FileProblem> {
    let until = Instant::now() + LOCK_WAIT;
    loop {
        match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(()),
            Err(Errno::WOULDBLOCK | Errno::INTR) if Instant::now() < until => {
                std::thread::sleep(Duration::from_millis(20));
            }
            Err(Errno::WOULDBLOCK) => {
                return Err(FileProblem::Locked {
                    path: path.to_owned(),
                });
            }
            Err(error) => {
                return Err(FileProblem::Io {
                    path: path.to_owned(),
                    source: error.into(),
                });
            }
        }
    }
}

pub(super) fn sync_dir(dir: &Path) -> Result<(), FileProblem> {
    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.map_err(|source| FileProblem::Io {
        path: dir.to_owned(),
        source,
    })
}

/// The marker file in every pool that has been used. It distinguishes a pool that has lost its
/// replicas from the mount point of an unmounted pool. If replicas were recreated in a mount point,
/// mounting the pool would roll them back.
const MARKER: &str = "md99-pool";

/// Whether a marker's contents belong to this pool. An empty marker declares a new disk.
fn is_mark_of(found: &str, owner: &str) -> bool {
    found.trim().is_empty() || found == owner
}

/// Writes the pool's identity, `owner`, into its marker file unless it is there already. Blocks.
///
/// # Errors
/// [`FileProblem`], which names the file.
pub fn mark(dir: &Path, owner: &str) -> Result<(), FileProblem> {
    let path = dir.join(MARKER);
    let found = proto_base::file::read_text(&path);
    if found.as_ref().is_ok_and(|found| found == owner) {
        return Ok(());
    }
    match std::fs::write(&path, owner).and_then(|()| File::open(&path)?.sync_all()) {
        Ok(()) => sync_dir(dir),
        // An administrator created the marker, and this process may not write to it.
        Err(_) if found.is_ok_and(|found| is_mark_of(&found, owner)) => Ok(()),
        Err(source) => Err(FileProblem::Io { path, source }),
    }
}

/// Checks the marker of a pool in which a replica is missing. Blocks.
///
/// # Errors
/// [`FileProblem::Unmounted`] if the marker is missing, and [`FileProblem::OtherPool`] if it
/// belongs to another pool.
pub fn must_be_marked(dir: &Path, owner: &str) -> Result<(), FileProblem> {
    let path = dir.join(MARKER);
    match proto_base::file::read_text(&path) {
        Ok(found) if is_mark_of(&found, owner) => Ok(()),
        Ok(found) => Err(FileProblem::OtherPool {
            path,
            found: found.trim().to_owned(),
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(FileProblem::Unmounted { path })
        }
        Err(source) => Err(FileProblem::Io { path, source }),
    }
}

/// Deletes a replica's files durably. Returns false if there were none. Blocks.
///
/// # Errors
/// [`FileProblem`], which names the file.
pub fn delete(dir: &Path, replica: ReplicaId) -> Result<bool, FileProblem> {
    let mut found = false;
    let meta = path(dir, replica, FileKind::Meta);
    let container = container_path(dir, replica);
    for meta in [&meta, &container]
        .into_iter()
        .filter_map(|path| path.metadata().ok())
    {
        super::cache_generation::end(&cache_key(&meta));
    }
    let [redo, unfinished] = super::grow3::redo_paths(dir, replica);
    let [area, data] = [FileKind::Area, FileKind::Data].map(|file| path(dir, replica, file));
    for path in [
        redo,
        unfinished,
        side_file_path(dir, replica),
        area,
        data,
        meta,
        container,
    ] {
        match std::fs::remove_file(&path) {
            Ok(()) => found = true,
            Err(source) if source.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(FileProblem::Io { path, source }),
        }
    }
    sync_dir(dir)?;
    Ok(found)
}

/// The space usage of a pool's directory.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// The device number of the file system.
    pub device: u64,
    /// Bytes available to an unprivileged user, less a storage pod's reserve.
    pub free: u64,
    /// Bytes that the directory's replicas occupy.
    pub taken: u64,
}

/// Measures a pool. Blocks.
///
/// # Errors
/// If a system call fails.
pub fn usage(dir: &Path) -> io::Result<Usage> {
    let fs = rustix::fs::statvfs(dir)?;
    let mut taken = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let is_known = |extension: &std::ffi::OsStr| {
            ["data", "meta", CONTAINER, AREA, SIDE_FILE]
                .iter()
                .any(|e| extension == *e)
        };
        let is_ours = Path::new(&entry.file_name())
            .extension()
            .is_some_and(is_known);
        match entry.metadata() {
            Ok(meta) if is_ours => taken += meta.blocks() * 512,
            // The file was deleted since it was listed, or does not belong to a replica.
            _ => {}
        }
    }
    let reserve = crate::container::reserve_bytes(dir, fs.f_blocks.saturating_mul(fs.f_frsize));
    Ok(Usage {
        device: std::fs::metadata(dir)?.dev(),
        free: (fs.f_bavail * fs.f_frsize).saturating_sub(reserve),
        taken,
    })
}

#[cfg(test)]
mod tests;
