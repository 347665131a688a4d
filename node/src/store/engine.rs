//! Executes the disk operations of one data thread, inline or through a backend.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::allowance::{self, Allowance};
use super::blocking::{BlockingEngine, Sink};
use super::uring::{UringEngine, UringWaiter};
use super::{FilePair, ReplicaFiles, describe, outcome};
use crate::replica::{DiskData, DiskError, DiskIo, FileKind};

/// The largest write that is copied into the page cache inline. After a throttled write, the smaller limit applies
/// until a write is fast again, because the kernel delays a throttled writer in proportion to the bytes written.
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

/// One data thread's engine.
#[derive(Debug)]
pub struct Engine {
    backend: Backend,
    max_inline_write: usize,
    writes_wait_until: Option<Instant>,
    /// Operations in flight in the backend.
    in_flight: usize,
    /// Syncs in flight in the backend: their number, their files, and the mask from [`synced_by`].
    syncs: Vec<(u64, Arc<FilePair>, u8)>,
    /// Syncs that wait for another sync of the same file. The kernel reports a writeback error to only one of several
    /// concurrent syncs (R9).
    queued_syncs: VecDeque<(u64, Arc<FilePair>, DiskIo)>,
    /// A sync that may run inline.
    held: Option<(u64, Arc<FilePair>, DiskIo)>,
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

/// Waits for completions. It is separate from the engine so that the engine is not borrowed meanwhile.
#[derive(Clone, Debug)]
pub enum EngineWaiter {
    Blocking(Arc<Sink>),
    Uring(Rc<UringWaiter>),
}

impl EngineWaiter {
    /// Returns when operations may have completed since the last [`Engine::reap`]. Cancellation-safe.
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

    /// A handle to [`wait`](EngineWaiter::wait) for this engine's completions.
    pub fn waiter(&self) -> EngineWaiter {
        match &self.backend {
            Backend::Blocking(blocking) => EngineWaiter::Blocking(blocking.sink()),
            Backend::Uring(uring) => EngineWaiter::Uring(uring.waiter()),
        }
    }

    /// Executes the operation inline if it is unlikely to block. Otherwise returns `None`.
    pub fn in_place(&mut self, files: &ReplicaFiles, io: &DiskIo) -> Option<Result<DiskData, DiskError>> {
        let files = match files {
            ReplicaFiles::Mem(files) => return Some(files.execute(io)),
            ReplicaFiles::File(files) => files,
        };
        match io {
            _ if files.is_direct() => None,
            DiskIo::Read { .. } | DiskIo::Write { .. } | DiskIo::Sync { .. } if files.in_memory() => {
                let (what, file, offset) = describe(io);
                Some(outcome(files, what, file, offset, files.execute(io)))
            }
            DiskIo::Read { file, offset, len } if *len <= MAX_INLINE_READ => {
                files.read_cached(*file, *offset, *len).map(|bytes| Ok(DiskData::Read(bytes)))
            }
            DiskIo::Write { bytes, .. } if bytes.len() <= self.max_inline_write => {
                let began = Instant::now();
                if self.writes_wait_until.is_some_and(|until| began < until) {
                    return None;
                }
                let result = files.execute(io);
                let ended = Instant::now();
                let throttled = ended - began > THROTTLED;
                self.max_inline_write = if throttled { MAX_INLINE_PROBE } else { MAX_INLINE_WRITE };
                let pause = THROTTLE_PAUSE.max((ended - began) * allowance::PAUSE);
                self.writes_wait_until = throttled.then(|| ended + pause);
                let (what, file, offset) = describe(io);
                Some(outcome(files, what, file, offset, result))
            }
            _ => None,
        }
    }

    /// Queues an operation. It starts with the next [`kick`](Self::kick) at the latest.
    pub fn submit(&mut self, number: u64, files: &Arc<FilePair>, io: DiskIo) {
        if !matches!(io, DiskIo::Sync { .. }) {
            return self.dispatch(number, files.clone(), io);
        }
        match self.disk {
            Disk::Unknown => self.disk = Disk::One(files.device()),
            Disk::One(device) if device != files.device() => self.disk = Disk::Several,
            _ => {}
        }
        if let Some((first, held, DiskIo::Sync { file: FileKind::Data, .. })) = &self.held
            && Arc::ptr_eq(held, files)
            && files.data_has_all()
            && !self.merged.contains_key(first)
        {
            self.merged.insert(*first, number);
            return;
        }
        if let Some((number, files, io)) = self.held.replace((number, files.clone(), io)) {
            self.dispatch(number, files, io);
        }
    }

    fn dispatch(&mut self, number: u64, files: Arc<FilePair>, io: DiskIo) {
        let syncs = synced_by(&files, &io);
        if syncs != 0 {
            if self.has_to_wait(&files, syncs) {
                return self.queued_syncs.push_back((number, files, io));
            }
            self.syncs.push((number, files.clone(), syncs));
        }
        self.in_flight += 1;
        match &mut self.backend {
            Backend::Blocking(blocking) => blocking.submit(number, files, io),
            Backend::Uring(uring) => uring.submit(number, files, io),
        }
    }

    /// Whether a sync of the same file is in flight or queued.
    fn has_to_wait(&self, files: &Arc<FilePair>, syncs: u8) -> bool {
        let same = |other: &Arc<FilePair>, parts: u8| Arc::ptr_eq(other, files) && parts & syncs != 0;
        self.syncs.iter().any(|(_, other, parts)| same(other, *parts))
            || self.queued_syncs.iter().any(|(_, other, io)| same(other, synced_by(other, io)))
    }

    /// Starts all queued operations with one system call. One sync may be held back for [`sync_here`](Self::sync_here).
    pub fn kick(&mut self) {
        if !self.may_sync_inline()
            && let Some((number, files, io)) = self.held.take()
        {
            self.dispatch(number, files, io);
        }
        if let Backend::Uring(uring) = &mut self.backend {
            uring.kick();
        }
    }

    /// Whether the held sync should run inline, which saves two thread switches. It must cover only a few small writes,
    /// the disk must be fast and otherwise idle, and no replica on another disk may be kept waiting.
    fn may_sync_inline(&self) -> bool {
        let Some((number, files, _)) = &self.held else { return false };
        self.in_flight == 0
            && !files.is_direct()
            && self.queued_syncs.is_empty()
            && self.merged.contains_key(number)
            && files.has_unsynced_at_most(MAX_INLINE_SYNC)
            && matches!(self.disk, Disk::One(_))
            && self.inline_syncs.allows(Instant::now())
    }

    /// Runs the held sync inline, if there is one. Call this only when the thread has no other work.
    pub fn sync_here(&mut self, into: &mut Vec<Finished>) {
        let Some((number, files, io)) = self.held.take() else { return };
        let began = Instant::now();
        let result = files.execute(&io);
        self.inline_syncs.waited(began, began.elapsed());
        let (what, file, offset) = describe(&io);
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
            let result = result.as_ref().map(|_| DiskData::None).map_err(|error| *error);
            if let Some(other) = self.merged.remove(number) {
                ended.push((other, result));
            }
        }
    }

    /// Collects completed operations.
    pub fn reap(&mut self, into: &mut Vec<Finished>) {
        let before = into.len();
        match &mut self.backend {
            Backend::Blocking(blocking) => blocking.reap(into),
            Backend::Uring(uring) => uring.reap(into),
        }
        self.in_flight -= into.len() - before;
        if !self.syncs.is_empty() {
            self.syncs.retain(|(number, ..)| !into[before..].iter().any(|(ended, _)| ended == number));
            for (number, files, io) in std::mem::take(&mut self.queued_syncs) {
                self.dispatch(number, files, io);
            }
        }
        self.complete_merged(into, before);
    }
}

/// A mask of the files that an operation syncs: 1 for the data file, 2 for the meta file.
fn synced_by(files: &FilePair, io: &DiskIo) -> u8 {
    match io {
        DiskIo::Sync { .. } if files.container().is_some() => 1,
        DiskIo::Sync { file: FileKind::Data, .. } => 1,
        DiskIo::Sync { file: FileKind::Meta, map } => 2 | u8::from(*map),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proto::id::ReplicaId;
    use uuid::Uuid;

    use super::*;
    use crate::replica::FileKind::{Data, Meta};
    use crate::replica::layout::Layout;

    /// Submits a batch of operations and waits until all have completed.
    async fn run_batch(engine: &mut Engine, ios: &[(&Arc<FilePair>, DiskIo)]) {
        for (number, (files, io)) in (0..).zip(ios) {
            engine.submit(number, files, io.clone());
        }
        let (waiter, mut ended, mut left) = (engine.waiter(), Vec::new(), ios.len());
        while left > 0 {
            engine.kick();
            for (i, (_, files, parts)) in engine.syncs.iter().enumerate() {
                let same = engine.syncs[..i].iter().any(|(_, f, p)| Arc::ptr_eq(f, files) && p & parts != 0);
                assert!(!same, "two syncs of one file at a time");
            }
            engine.sync_here(&mut ended);
            engine.reap(&mut ended);
            if ended.is_empty() {
                let woken = tokio::time::timeout(Duration::from_secs(10), waiter.wait()).await;
                woken.expect("an operation did not complete").unwrap();
            }
            left -= ended.len();
            assert!(ended.drain(..).all(|(_, result)| result.is_ok()));
        }
    }

    /// A read from an empty pipe stands in for a hung disk.
    #[test]
    fn a_hung_disk_does_not_block_engine_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let replica = ReplicaId(Uuid::from_u128(1));
        let pipe = crate::store::file::path(dir.path(), replica, Data);
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let files = Arc::new(FilePair::open(dir.path(), replica, Layout::new(600), true).unwrap().0);
        let (ended, end) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let _inside = runtime.enter();
            if let Ok(mut engine) = Engine::start(EngineKind::IoUring) {
                engine.submit(1, &files, DiskIo::Read { file: Data, offset: 0, len: 4096 });
                engine.kick();
            }
            ended.send(()).unwrap();
        });
        end.recv_timeout(Duration::from_secs(10)).expect("dropping the engine hangs");
    }

    #[tokio::test]
    async fn syncs_are_merged_only_when_one_covers_the_other() {
        let dir = tempfile::tempdir().unwrap();
        let [one, two] = [1, 2].map(|n| {
            let replica = ReplicaId(Uuid::from_u128(n));
            let (files, _) = FilePair::open(dir.path(), replica, Layout::new(600), true).unwrap();
            files.size().unwrap();
            Arc::new(files)
        });
        let sync = |file| DiskIo::Sync { file, map: true };
        let write = |file| DiskIo::Write { file, offset: 0, bytes: Bytes::from_static(&[1; 4096]) };
        for kind in [EngineKind::Blocking, EngineKind::Auto] {
            let mut engine = Engine::start(kind).unwrap();
            for files in [&one, &two] {
                run_batch(&mut engine, &[(files, write(Meta))]).await;
                assert!(!files.data_has_all(), "{kind:?}: a write to the meta file is not counted");
                run_batch(&mut engine, &[(files, sync(Data)), (files, sync(Meta))]).await;
                assert!(files.data_has_all(), "{kind:?}: the meta file was not synced");
            }
            run_batch(&mut engine, &[(&two, write(Data))]).await;
            run_batch(&mut engine, &[(&one, sync(Data)), (&two, sync(Data))]).await;
            assert!(two.has_unsynced_at_most(0), "{kind:?}: another replica's sync counted for it");
            run_batch(&mut engine, &[(&one, sync(Data)), (&one, sync(Meta)), (&one, sync(Meta))]).await;
        }
    }

    #[tokio::test]
    async fn queued_operations_start_when_others_complete() {
        let dir = tempfile::tempdir().unwrap();
        let (files, _) = FilePair::open(dir.path(), ReplicaId(Uuid::from_u128(1)), Layout::new(600), true).unwrap();
        files.size().unwrap();
        let files = Arc::new(files);
        let read = |block: u64| (&files, DiskIo::Read { file: Data, offset: block * 4096, len: 4096 });
        let reads: Vec<_> = (0..600).map(read).collect();
        for kind in [EngineKind::Blocking, EngineKind::Auto] {
            run_batch(&mut Engine::start(kind).unwrap(), &reads).await;
        }
    }

    /// The kernel reports a writeback error to only one of two concurrent syncs.
    #[tokio::test]
    async fn r9_no_inline_sync_while_another_sync_is_in_flight() {
        let dir = tempfile::tempdir().unwrap();
        let (files, _) = FilePair::open(dir.path(), ReplicaId(Uuid::from_u128(1)), Layout::new(600), true).unwrap();
        files.size().unwrap();
        let files = Arc::new(files);
        let sync = |file| DiskIo::Sync { file, map: true };
        for kind in [EngineKind::Blocking, EngineKind::Auto] {
            let (mut engine, mut ended) = (Engine::start(kind).unwrap(), Vec::new());
            run_batch(&mut engine, &[(&files, sync(Data)), (&files, sync(Meta))]).await;
            engine.submit(7, &files, sync(Meta));
            engine.kick();
            // These two are merged, and would otherwise run inline.
            engine.submit(8, &files, sync(Data));
            engine.submit(9, &files, sync(Meta));
            engine.kick();
            engine.sync_here(&mut ended);
            assert!(ended.is_empty(), "{kind:?}: two syncs of one file at a time");
            let waiter = engine.waiter();
            while ended.len() < 3 {
                let woken = tokio::time::timeout(Duration::from_secs(10), waiter.wait()).await;
                woken.expect("a sync did not complete").unwrap();
                engine.reap(&mut ended);
                engine.kick();
            }
        }
    }

    /// The kernel may still use the buffer, and no other process may open the files meanwhile (R1).
    #[test]
    fn buffers_and_locks_of_a_hung_operation_are_leaked() {
        let dir = tempfile::tempdir().unwrap();
        let replica = ReplicaId(Uuid::from_u128(1));
        let pipe = crate::store::file::path(dir.path(), replica, Data);
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let files = Arc::new(FilePair::open(dir.path(), replica, Layout::new(600), true).unwrap().0);
        let left = Arc::downgrade(&files);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let _inside = runtime.enter();
            let Ok(mut engine) = Engine::start(EngineKind::IoUring) else { return false };
            engine.submit(1, &files, DiskIo::Read { file: Data, offset: 0, len: 4096 });
            engine.kick();
            true
        });
        let has_a_ring = thread.join().unwrap();
        assert!(!has_a_ring || left.upgrade().is_some(), "the operation's buffer and files were dropped");
    }

    /// An inline sync on one disk would delay the replicas on the others.
    #[tokio::test]
    async fn no_inline_sync_with_replicas_on_several_disks() {
        let dir = tempfile::tempdir().unwrap();
        let (files, _) = FilePair::open(dir.path(), ReplicaId(Uuid::from_u128(1)), Layout::new(600), true).unwrap();
        files.size().unwrap();
        let files = Arc::new(files);
        let sync = |file| DiskIo::Sync { file, map: true };
        let (mut engine, mut ended) = (Engine::start(EngineKind::Blocking).unwrap(), Vec::new());
        run_batch(&mut engine, &[(&files, sync(Data)), (&files, sync(Meta))]).await;
        // As if the engine had synced a replica on another disk.
        engine.disk = Disk::One(files.device() + 1);
        engine.submit(7, &files, sync(Data));
        engine.submit(8, &files, sync(Meta));
        engine.kick();
        engine.sync_here(&mut ended);
        assert!(ended.is_empty(), "the sync ran inline");
    }

    /// A read from an empty pipe stands in for a hung disk.
    #[tokio::test]
    async fn hung_replicas_do_not_block_the_ring_for_a_healthy_one() {
        let Ok(mut engine) = Engine::start(EngineKind::IoUring) else { return eprintln!("skipped: no io_uring") };
        let dir = tempfile::tempdir().unwrap();
        let replica = |n| ReplicaId(Uuid::from_u128(n));
        let open = |n| Arc::new(FilePair::open(dir.path(), replica(n), Layout::new(600), true).unwrap().0);
        let read = DiskIo::Read { file: Data, offset: 0, len: 4096 };
        let healthy = open(0);
        healthy.size().unwrap();
        // The ring is full after nine of them.
        for hung in 1..=10 {
            let pipe = crate::store::file::path(dir.path(), replica(hung), Data);
            assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
            let (files, first) = (open(hung), hung as u64 * 1000);
            (1..=256).for_each(|i| engine.submit(first + i, &files, read.clone()));
            engine.submit(first, &healthy, read.clone());
            engine.kick();
            let (waiter, mut ended) = (engine.waiter(), Vec::<Finished>::new());
            let completed = async {
                while !ended.iter().any(|(number, result)| *number == first && result.is_ok()) {
                    waiter.wait().await.unwrap();
                    engine.reap(&mut ended);
                }
            };
            tokio::time::timeout(Duration::from_secs(60), completed).await.expect("the healthy replica is served");
        }
    }

    /// A write buffer whose `drop` blocks simulates a hung disk for the blocking backend.
    #[tokio::test]
    async fn a_hung_disk_takes_no_threads_from_another_disk() {
        struct Stuck(std::sync::mpsc::Receiver<()>);
        impl AsRef<[u8]> for Stuck {
            fn as_ref(&self) -> &[u8] {
                &[0; 4096]
            }
        }
        impl Drop for Stuck {
            fn drop(&mut self) {
                // Blocks until the sender is dropped.
                let _ = self.0.recv();
            }
        }
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap()];
        let [bad, good] = [0, 1].map(|i: usize| {
            let replica = ReplicaId(Uuid::from_u128(1));
            let (files, _) = FilePair::open(dirs[i].path(), replica, Layout::new(600), true).unwrap();
            files.size().unwrap();
            Arc::new(files)
        });
        assert_ne!(bad.device(), good.device(), "two disks are needed");
        let (mut engine, mut ended) = (Engine::start(EngineKind::Blocking).unwrap(), Vec::new());
        let mut hangs = Vec::new();
        for block in 0..64 {
            let (until, stuck) = std::sync::mpsc::channel();
            hangs.push(until);
            let bytes = Bytes::from_owner(Stuck(stuck));
            engine.submit(block, &bad, DiskIo::Write { file: Data, offset: block * 4096, bytes });
        }
        engine.submit(64, &good, DiskIo::Read { file: Data, offset: 0, len: 4096 });
        engine.kick();
        let waiter = engine.waiter();
        let woken = tokio::time::timeout(Duration::from_secs(10), waiter.wait()).await;
        drop(hangs);
        woken.expect("the read waits for the hung disk").unwrap();
        engine.reap(&mut ended);
        assert!(ended.iter().any(|(number, result)| *number == 64 && result.is_ok()));
    }
}
