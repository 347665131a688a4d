//! Executes the disk operations of one data thread, inline or through a backend.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto_frame::runtime::workers;

use super::allowance::{self, Allowance};
use super::blocking::{BlockingEngine, Sink};
use super::uring::{UringEngine, UringWaiter};
use super::{Description, FilePair, ReplicaFiles, describe, outcome};
use crate::replica::{DiskData, DiskError, DiskIo, FileKind};

/// The largest write that is copied into the page cache inline. After a throttled write, the
/// smaller limit applies until a write is fast again, because the kernel delays a throttled writer
/// in proportion to the bytes written.
const MAX_INLINE_WRITE: usize = 1 << 20;
const MAX_INLINE_PROBE: usize = 64 << 10;
/// The largest read that is tried inline from the page cache.
const MAX_INLINE_READ: u32 = 256 << 10;
/// An inline write that takes longer than this counts as throttled.
const THROTTLED: Duration = Duration::from_millis(5);
/// After a throttled write, writes go to the backend for at least this long.
const THROTTLE_PAUSE: Duration = Duration::from_millis(500);

/// The most unsynced data, in bytes, with which a sync runs inline.
const MAX_INLINE_SYNC: u64 = 256 << 10;
/// The highest average latency at which syncs still run inline.
const MAX_INLINE_SYNC_LATENCY: Duration = Duration::from_millis(2);

/// A completed operation: the number that it was submitted with, and its result.
pub type Finished = (u64, Result<DiskData, DiskError>);

/// Selects the backend for disk operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum EngineKind {
    /// io_uring where the system allows it, otherwise blocking threads.
    #[default]
    Auto,
    /// Blocking threads.
    Blocking,
    /// io_uring; the engine fails to start without it.
    IoUring,
}

impl EngineKind {
    /// The value of `MD99_IO`, or [`Auto`](Self::Auto) if that is not set.
    ///
    /// # Errors
    /// The value, if it is none of `blocking`, `io_uring` and `auto`.
    pub fn from_env() -> Result<Self, String> {
        match std::env::var("MD99_IO").as_deref() {
            Err(_) | Ok("" | "auto") => Ok(Self::Auto),
            Ok("blocking") => Ok(Self::Blocking),
            Ok("io_uring") => Ok(Self::IoUring),
            Ok(other) => Err(other.to_owned()),
        }
    }
}

/// An operation that has not started yet.
#[derive(Debug)]
pub(super) struct Queued {
    pub number: u64,
    pub files: Arc<FilePair>,
    pub io: DiskIo,
}

/// A sync in flight in the backend.
#[derive(Debug)]
struct RunningSync {
    number: u64,
    files: Arc<FilePair>,
    /// The mask from [`synced_by`].
    parts: u8,
}

/// One data thread's engine.
#[derive(Debug)]
pub struct Engine {
    backend: Backend,
    max_inline_write: usize,
    writes_wait_until: Option<Instant>,
    /// Operations in flight in the backend.
    in_flight: usize,
    syncs: Vec<RunningSync>,
    /// Syncs that wait for another sync of the same file. The kernel reports a writeback error to
    /// only one of several concurrent syncs (R9).
    queued_syncs: VecDeque<Queued>,
    /// A sync or commit that may run inline.
    held: Option<Queued>,
    /// Maps a sync to another one that it covers, and that completes with it.
    merged: HashMap<u64, u64>,
    inline_syncs: Allowance,
    disk: Disk,
}

/// The devices that the thread's replicas are on.
#[derive(Debug)]
enum Disk {
    Unknown,
    /// All replicas are on this device.
    One(u64),
    Several,
}

#[derive(Debug)]
enum Backend {
    Blocking(BlockingEngine),
    Uring(Box<UringEngine>),
}

/// Waits for completions. It is separate from the engine so that the engine is not borrowed
/// meanwhile.
#[derive(Clone, Debug)]
pub enum EngineWaiter {
    Blocking(Arc<Sink>),
    Uring(Rc<UringWaiter>),
}

impl EngineWaiter {
    /// Returns when operations may have completed since the last [`Engine::reap`].
    /// Cancellation-safe.
    ///
    /// # Errors
    /// If the runtime cannot watch the ring.
    pub async fn wait(&self) -> io::Result<()> {
        match self {
            Self::Blocking(sink) => {
                sink.wait().await;
                Ok(())
            }
            Self::Uring(waiter) => waiter.wait().await,
        }
    }
}

impl Engine {
    /// Starts an engine on the current thread, inside its runtime.
    ///
    /// # Errors
    /// If io_uring is required but unavailable.
    pub fn start(kind: EngineKind) -> io::Result<Self> {
        let uring = match kind {
            EngineKind::Blocking => None,
            EngineKind::IoUring => Some(UringEngine::start()?),
            EngineKind::Auto => match UringEngine::start() {
                Ok(uring) => Some(uring),
                Err(error) => {
                    tracing::info!(%error, "io_uring is unavailable; using blocking threads for disk I/O");
                    None
                }
            },
        };
        let backend = match uring {
            Some(uring) => Backend::Uring(Box::new(uring)),
            None => Backend::Blocking(BlockingEngine::default()),
        };
        Ok(Self {
            backend,
            max_inline_write: MAX_INLINE_WRITE,
            writes_wait_until: None,
            in_flight: 0,
            syncs: Vec::new(),
            queued_syncs: VecDeque::new(),
            held: None,
            merged: HashMap::new(),
            inline_syncs: Allowance::new(MAX_INLINE_SYNC_LATENCY),
            disk: Disk::Unknown,
        })
    }

    /// From now on, all writes and syncs of a disk go to the backend.
    pub(crate) fn forbid_inline_writes(&mut self) {
        self.max_inline_write = 0;
        self.disk = Disk::Several;
    }

    /// A handle to [`wait`](EngineWaiter::wait) for this engine's completions.
    pub fn waiter(&self) -> EngineWaiter {
        match &self.backend {
            Backend::Blocking(blocking) => EngineWaiter::Blocking(blocking.sink()),
            Backend::Uring(uring) => EngineWaiter::Uring(uring.waiter()),
        }
    }

    /// Executes the operation inline if it is unlikely to block. Otherwise returns `None`.
    pub(crate) fn run_inline(
        &mut self,
        files: &ReplicaFiles,
        io: &DiskIo,
    ) -> Option<Result<DiskData, DiskError>> {
        let files = match files {
            ReplicaFiles::Mem(files) => return Some(files.execute(io)),
            ReplicaFiles::File(files) => files,
        };
        let area = files.area_for(io);
        let files = area.as_ref().unwrap_or(files);
        match io {
            DiskIo::Write {
                file: FileKind::Log,
                offset,
                bytes,
            } if files.is_direct() => self.write_inline(files, FileKind::Log, *offset, bytes),
            _ if files.is_direct() || files.is_for_area(io) || is_large(io) => None,
            DiskIo::Punch { .. } => None,
            _ if files.in_memory() => {
                let Description { what, file, offset } = describe(io);
                Some(outcome(files, what, file, offset, files.execute(io)))
            }
            DiskIo::Read { file, offset, len } if *len <= MAX_INLINE_READ => files
                .read_cached(*file, *offset, *len)
                .map(|bytes| Ok(DiskData::Read(bytes))),
            DiskIo::Write {
                file,
                offset,
                bytes,
            } => self.write_inline(files, *file, *offset, bytes),
            _ => None,
        }
    }

    fn record_disk(&mut self, files: &FilePair) {
        match self.disk {
            Disk::Unknown => self.disk = Disk::One(files.device()),
            Disk::One(device) if device != files.device() => self.disk = Disk::Several,
            _ => {}
        }
    }

    /// Copies a write into the page cache, unless the kernel has throttled one lately or the write
    /// could delay another disk's replicas.
    fn write_inline(
        &mut self,
        files: &FilePair,
        file: FileKind,
        offset: u64,
        bytes: &[u8],
    ) -> Option<Result<DiskData, DiskError>> {
        self.record_disk(files);
        // A write to a file waits while its file system is frozen, or while the journal waits for
        // a hung disk. A logical volume has neither.
        if matches!(self.disk, Disk::Several) && !files.is_block_device() {
            return None;
        }
        let began = Instant::now();
        if bytes.len() > self.max_inline_write
            || self.writes_wait_until.is_some_and(|until| began < until)
        {
            return None;
        }
        let result = files.write_cached(file, offset, bytes)?;
        let ended = Instant::now();
        let throttled = ended - began > THROTTLED;
        self.max_inline_write = if throttled {
            MAX_INLINE_PROBE
        } else {
            MAX_INLINE_WRITE
        };
        let pause = THROTTLE_PAUSE.max((ended - began) * allowance::PAUSE);
        self.writes_wait_until = throttled.then(|| ended + pause);
        Some(outcome(files, "write", file, offset, result))
    }

    /// Queues an operation. It starts with the next [`kick`](Self::kick) at the latest.
    pub fn submit(&mut self, number: u64, files: &Arc<FilePair>, io: DiskIo) {
        let area = files.area_for(&io);
        let files = area.as_ref().unwrap_or(files);
        if !matches!(io, DiskIo::Sync { .. } | DiskIo::Commit { .. }) || files.is_for_area(&io) {
            return self.dispatch(number, files.clone(), io);
        }
        self.record_disk(files);
        if let Some(Queued {
            number: first,
            files: held,
            io:
                DiskIo::Sync {
                    file: FileKind::Data,
                    ..
                },
        }) = &self.held
            && matches!(io, DiskIo::Sync { .. })
            && Arc::ptr_eq(held, files)
            && files.data_has_all()
            && !self.merged.contains_key(first)
        {
            self.merged.insert(*first, number);
            return;
        }
        if let Some(Queued { number, files, io }) = self.held.replace(Queued {
            number,
            files: files.clone(),
            io,
        }) {
            self.dispatch(number, files, io);
        }
    }

    fn dispatch(&mut self, number: u64, files: Arc<FilePair>, io: DiskIo) {
        let syncs = synced_by(&files, &io);
        if syncs != 0 {
            if self.has_to_wait(&files, syncs) {
                return self.queued_syncs.push_back(Queued { number, files, io });
            }
            self.syncs.push(RunningSync {
                number,
                files: files.clone(),
                parts: syncs,
            });
        }
        self.in_flight += 1;
        match &mut self.backend {
            Backend::Blocking(blocking) => blocking.submit(number, files, io),
            Backend::Uring(uring) => uring.submit(number, files, io),
        }
    }

    /// Whether a sync of the same file is in flight or queued.
    fn has_to_wait(&self, files: &Arc<FilePair>, syncs: u8) -> bool {
        let same =
            |other: &Arc<FilePair>, parts: u8| Arc::ptr_eq(other, files) && parts & syncs != 0;
        self.syncs.iter().any(|sync| same(&sync.files, sync.parts))
            || self
                .queued_syncs
                .iter()
                .any(|sync| same(&sync.files, synced_by(&sync.files, &sync.io)))
    }

    /// Starts all queued operations with one system call. One sync may be held back for
    /// [`sync_here`](Self::sync_here).
    pub fn kick(&mut self) {
        if !self.may_sync_inline()
            && let Some(Queued { number, files, io }) = self.held.take()
        {
            self.dispatch(number, files, io);
        }
        if let Backend::Uring(uring) = &mut self.backend {
            uring.kick();
        }
    }

    /// Whether the held sync should run inline, which saves two thread switches. It must cover only
    /// a few small writes, the disk must be fast and otherwise idle, and no replica on another disk
    /// may be kept waiting. A logical volume can be suspended for any time, and its commits need no
    /// second thread.
    fn may_sync_inline(&self) -> bool {
        let Some(Queued { number, files, io }) = &self.held else {
            return false;
        };
        let is_small = match io {
            DiskIo::Commit { bytes, .. } => bytes.len() as u64 <= MAX_INLINE_SYNC,
            // This is how layout 7 syncs its log.
            DiskIo::Sync {
                file: FileKind::Meta,
                map: true,
            } if files.has_unsynced_log() => files.has_unsynced_at_most(MAX_INLINE_SYNC),
            _ => {
                (self.merged.contains_key(number) || files.is_area())
                    && files.has_unsynced_at_most(MAX_INLINE_SYNC)
            }
        };
        self.in_flight == 0
            && self.queued_syncs.is_empty()
            && is_small
            && !files.is_block_device()
            && matches!(self.disk, Disk::One(_))
            && self.inline_syncs.allows(Instant::now())
    }

    /// Runs the held sync inline, if there is one. Call this only when the thread has no other
    /// work.
    pub fn sync_here(&mut self, into: &mut Vec<Finished>) {
        let Some(Queued { number, files, io }) = self.held.take() else {
            return;
        };
        let began = Instant::now();
        let result = files.execute(&io);
        self.inline_syncs.waited(began, began.elapsed());
        let Description { what, file, offset } = describe(&io);
        into.push((number, outcome(&files, what, file, offset, result)));
        self.complete_merged(into, into.len() - 1);
    }

    /// Also completes the syncs that are covered by those in `ended[first..]`.
    fn complete_merged(&mut self, ended: &mut Vec<Finished>, first: usize) {
        if self.merged.is_empty() {
            return;
        }
        for i in first..ended.len() {
            let (number, result) = &ended[i];
            let result = result
                .as_ref()
                .map(|_| DiskData::None)
                .map_err(|error| *error);
            if let Some(other) = self.merged.remove(number) {
                ended.push((other, result));
            }
        }
    }

    /// Collects completed operations.
    pub fn reap(&mut self, into: &mut Vec<Finished>) {
        if self.in_flight == 0 {
            return;
        }
        let before = into.len();
        match &mut self.backend {
            Backend::Blocking(blocking) => blocking.reap(into),
            Backend::Uring(uring) => uring.reap(into),
        }
        self.in_flight -= into.len() - before;
        if !self.syncs.is_empty() {
            self.syncs.retain(|sync| {
                !into[before..]
                    .iter()
                    .any(|(ended, _)| *ended == sync.number)
            });
            for Queued { number, files, io } in std::mem::take(&mut self.queued_syncs) {
                self.dispatch(number, files, io);
            }
        }
        self.complete_merged(into, before);
    }
}

/// Whether copying an operation's data to or from the page cache is work for another thread.
pub(super) fn is_large(io: &DiskIo) -> bool {
    match io {
        DiskIo::Read { len, .. } => workers::take(*len as usize),
        DiskIo::Write { bytes, .. } => workers::take(bytes.len()),
        _ => false,
    }
}

/// A mask of the files that an operation syncs: 1 for the data file, 2 for the meta file.
fn synced_by(files: &FilePair, io: &DiskIo) -> u8 {
    match io {
        // On a file, a commit ends with a sync of its range, which consumes the writeback errors of
        // the whole file.
        DiskIo::Commit { .. } => u8::from(!files.is_block_device()),
        DiskIo::Sync { .. } if files.container().is_some() => 1,
        DiskIo::Sync {
            file: FileKind::Data,
            ..
        } => 1,
        DiskIo::Sync {
            file: FileKind::Meta,
            map,
        } => 2 | u8::from(*map),
        _ => 0,
    }
}

#[cfg(test)]
mod tests;
