//! Carries disk operations out for one data thread.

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

/// Writes up to this many bytes are copied into the page cache in place: as a rule, and after one was throttled, until
/// one is quick. The kernel makes a throttled writer wait for as long as the disk takes for so many bytes.
const IN_PLACE_WRITE: usize = 1 << 20;
const IN_PLACE_PROBE: usize = 64 << 10;
/// Reads up to this many bytes are tried from the page cache in place.
const IN_PLACE_READ: u32 = 256 << 10;
/// A write in place that takes longer than this was throttled.
const THROTTLED: Duration = Duration::from_millis(5);
/// For this long after it, at least, writes go through the engine.
const THROTTLE_PAUSE: Duration = Duration::from_millis(500);

/// A sync in place has at most so many bytes of data to write.
const IN_PLACE_SYNC: u64 = 256 << 10;
/// Syncs in place take so long at most, one with another.
const QUICK_SYNC: Duration = Duration::from_millis(2);

/// An operation that has ended: the number it was submitted with, and how.
pub type Finished = (u64, Result<DiskData, DiskError>);

/// Which engine carries operations out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum EngineKind {
    /// io_uring where the system allows it, otherwise blocking threads.
    #[default]
    Auto,
    /// Blocking threads.
    Blocking,
    /// io_uring, or a failure to start.
    IoUring,
}

impl EngineKind {
    /// What `MD99_IO` asks for; [`Auto`](Self::Auto) if it is not set.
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
    back: Back,
    in_place_write: usize,
    writes_wait_until: Option<Instant>,
    /// Operations that the back has.
    in_hand: usize,
    /// Syncs that the back has, and what they sync of which replica's files.
    syncs: Vec<(u64, Arc<FilePair>, u8)>,
    /// Syncs that wait for others of the same file. The kernel tells one of those that run at a time that a page could not
    /// be written, whichever asks first.
    later: VecDeque<(u64, Arc<FilePair>, DiskIo)>,
    /// A sync that the thread may carry out itself.
    held: Option<(u64, Arc<FilePair>, DiskIo)>,
    /// Syncs that end with another one, by its number.
    shared: HashMap<u64, u64>,
    syncs_here: Allowance,
    disk: Disk,
}

/// Where the files of the thread's replicas are.
#[derive(Debug)]
enum Disk {
    Unknown,
    /// All are on this device.
    One(u64),
    Several,
}

#[derive(Debug)]
enum Back {
    Blocking(BlockingEngine),
    Uring(Box<UringEngine>),
}

/// Waits for operations to end, apart from the engine so that nothing is borrowed meanwhile.
#[derive(Clone, Debug)]
pub enum EngineWaiter {
    Blocking(Arc<Sink>),
    Uring(Rc<UringWaiter>),
}

impl EngineWaiter {
    /// Returns when operations may have ended since the last [`Engine::reap`]. Cancelling it loses nothing.
    ///
    /// # Errors
    /// The runtime's.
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
    /// Why there is no io_uring, where it was asked for.
    pub fn start(kind: EngineKind) -> io::Result<Self> {
        let uring = match kind {
            EngineKind::Blocking => None,
            EngineKind::IoUring => Some(UringEngine::start()?),
            EngineKind::Auto => match UringEngine::start() {
                Ok(uring) => Some(uring),
                Err(error) => {
                    tracing::info!(%error, "no io_uring here: blocking threads do the disk I/O");
                    None
                }
            },
        };
        let back = match uring {
            Some(uring) => Back::Uring(Box::new(uring)),
            None => Back::Blocking(BlockingEngine::default()),
        };
        Ok(Self {
            back,
            in_place_write: IN_PLACE_WRITE,
            writes_wait_until: None,
            in_hand: 0,
            syncs: Vec::new(),
            later: VecDeque::new(),
            held: None,
            shared: HashMap::new(),
            syncs_here: Allowance::new(QUICK_SYNC),
            disk: Disk::Unknown,
        })
    }

    /// What [`wait`](EngineWaiter::wait)s for this engine.
    pub fn waiter(&self) -> EngineWaiter {
        match &self.back {
            Back::Blocking(blocking) => EngineWaiter::Blocking(blocking.sink()),
            Back::Uring(uring) => EngineWaiter::Uring(uring.waiter()),
        }
    }

    /// Does the operation at once if that takes no waiting.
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
            DiskIo::Read { file, offset, len } if *len <= IN_PLACE_READ => {
                files.read_cached(*file, *offset, *len).map(|bytes| Ok(DiskData::Read(bytes)))
            }
            DiskIo::Write { bytes, .. } if bytes.len() <= self.in_place_write => {
                let began = Instant::now();
                if self.writes_wait_until.is_some_and(|until| began < until) {
                    return None;
                }
                let result = files.execute(io);
                let ended = Instant::now();
                let throttled = ended - began > THROTTLED;
                self.in_place_write = if throttled { IN_PLACE_PROBE } else { IN_PLACE_WRITE };
                let pause = THROTTLE_PAUSE.max((ended - began) * allowance::PAUSE);
                self.writes_wait_until = throttled.then(|| ended + pause);
                let (what, file, offset) = describe(io);
                Some(outcome(files, what, file, offset, result))
            }
            _ => None,
        }
    }

    /// Takes an operation; it starts with the next [`kick`](Self::kick) at the latest.
    pub fn submit(&mut self, number: u64, files: &Arc<FilePair>, io: DiskIo) {
        if !matches!(io, DiskIo::Sync { .. }) {
            return self.pass_on(number, files.clone(), io);
        }
        match self.disk {
            Disk::Unknown => self.disk = Disk::One(files.device()),
            Disk::One(device) if device != files.device() => self.disk = Disk::Several,
            _ => {}
        }
        if let Some((first, held, DiskIo::Sync { file: FileKind::Data, .. })) = &self.held
            && Arc::ptr_eq(held, files)
            && files.data_has_all()
            && !self.shared.contains_key(first)
        {
            self.shared.insert(*first, number);
            return;
        }
        if let Some((number, files, io)) = self.held.replace((number, files.clone(), io)) {
            self.pass_on(number, files, io);
        }
    }

    fn pass_on(&mut self, number: u64, files: Arc<FilePair>, io: DiskIo) {
        let syncs = synced_by(&files, &io);
        if syncs != 0 {
            if self.has_to_wait(&files, syncs) {
                return self.later.push_back((number, files, io));
            }
            self.syncs.push((number, files.clone(), syncs));
        }
        self.in_hand += 1;
        match &mut self.back {
            Back::Blocking(blocking) => blocking.submit(number, files, io),
            Back::Uring(uring) => uring.submit(number, files, io),
        }
    }

    /// Whether a sync of the same file runs, or waits already.
    fn has_to_wait(&self, files: &Arc<FilePair>, syncs: u8) -> bool {
        let same = |other: &Arc<FilePair>, parts: u8| Arc::ptr_eq(other, files) && parts & syncs != 0;
        self.syncs.iter().any(|(_, other, parts)| same(other, *parts))
            || self.later.iter().any(|(_, other, io)| same(other, synced_by(other, io)))
    }

    /// Starts what was submitted: one system call for all of it. A sync may be left for [`sync_here`](Self::sync_here).
    pub fn kick(&mut self) {
        if !self.may_sync_here()
            && let Some((number, files, io)) = self.held.take()
        {
            self.pass_on(number, files, io);
        }
        if let Back::Uring(uring) = &mut self.back {
            uring.kick();
        }
    }

    /// Whether a sync is better waited for by the thread itself than told to another and told of by it: it makes a few
    /// small writes durable, the disk is quick and has nothing else to do, and no replica on another disk would wait.
    fn may_sync_here(&self) -> bool {
        let Some((number, files, _)) = &self.held else { return false };
        self.in_hand == 0
            && !files.is_direct()
            && self.later.is_empty()
            && self.shared.contains_key(number)
            && files.has_unsynced_at_most(IN_PLACE_SYNC)
            && matches!(self.disk, Disk::One(_))
            && self.syncs_here.allows(Instant::now())
    }

    /// Carries the sync out that was left, if one was. To be called when nothing else is to be done.
    pub fn sync_here(&mut self, into: &mut Vec<Finished>) {
        let Some((number, files, io)) = self.held.take() else { return };
        let began = Instant::now();
        let result = files.execute(&io);
        self.syncs_here.waited(began, began.elapsed());
        let (what, file, offset) = describe(&io);
        into.push((number, outcome(&files, what, file, offset, result)));
        self.end_shared(into, into.len() - 1);
    }

    /// What has ended from `first` on has ended those that share it, too.
    fn end_shared(&mut self, ended: &mut Vec<Finished>, first: usize) {
        if self.shared.is_empty() {
            return;
        }
        for i in first..ended.len() {
            let (number, result) = &ended[i];
            let result = result.as_ref().map(|_| DiskData::None).map_err(|error| *error);
            if let Some(other) = self.shared.remove(number) {
                ended.push((other, result));
            }
        }
    }

    /// Takes what has ended.
    pub fn reap(&mut self, into: &mut Vec<Finished>) {
        let before = into.len();
        match &mut self.back {
            Back::Blocking(blocking) => blocking.reap(into),
            Back::Uring(uring) => uring.reap(into),
        }
        self.in_hand -= into.len() - before;
        if !self.syncs.is_empty() {
            self.syncs.retain(|(number, ..)| !into[before..].iter().any(|(ended, _)| ended == number));
            for (number, files, io) in std::mem::take(&mut self.later) {
                self.pass_on(number, files, io);
            }
        }
        self.end_shared(into, before);
    }
}

/// What an operation syncs: the data file (1), the meta file (2), both, or nothing.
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

    /// Has operations carried out that come together, until the last one has ended.
    async fn carry_out(engine: &mut Engine, ios: &[(&Arc<FilePair>, DiskIo)]) {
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
                woken.expect("an operation never ends").unwrap();
            }
            left -= ended.len();
            assert!(ended.drain(..).all(|(_, result)| result.is_ok()));
        }
    }

    /// A pipe that nobody writes to is a disk that never answers.
    #[test]
    fn a_disk_that_hangs_does_not_keep_its_thread() {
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
        end.recv_timeout(Duration::from_secs(10)).expect("the engine waits for ever");
    }

    #[tokio::test]
    async fn a_sync_ends_with_another_only_where_that_covers_it() {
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
                carry_out(&mut engine, &[(files, write(Meta))]).await;
                assert!(!files.data_has_all(), "{kind:?}: a write to the meta file is not counted");
                carry_out(&mut engine, &[(files, sync(Data)), (files, sync(Meta))]).await;
                assert!(files.data_has_all(), "{kind:?}: the meta file was not synced");
            }
            carry_out(&mut engine, &[(&two, write(Data))]).await;
            carry_out(&mut engine, &[(&one, sync(Data)), (&two, sync(Data))]).await;
            assert!(two.has_unsynced_at_most(0), "{kind:?}: another replica's sync counted for it");
            carry_out(&mut engine, &[(&one, sync(Data)), (&one, sync(Meta)), (&one, sync(Meta))]).await;
        }
    }

    #[tokio::test]
    async fn operations_that_found_no_room_begin_when_others_have_ended() {
        let dir = tempfile::tempdir().unwrap();
        let (files, _) = FilePair::open(dir.path(), ReplicaId(Uuid::from_u128(1)), Layout::new(600), true).unwrap();
        files.size().unwrap();
        let files = Arc::new(files);
        let read = |block: u64| (&files, DiskIo::Read { file: Data, offset: block * 4096, len: 4096 });
        let reads: Vec<_> = (0..600).map(read).collect();
        for kind in [EngineKind::Blocking, EngineKind::Auto] {
            carry_out(&mut Engine::start(kind).unwrap(), &reads).await;
        }
    }

    /// The kernel tells one of two syncs of a file that a page could not be written.
    #[tokio::test]
    async fn r9_a_thread_syncs_nothing_itself_while_another_sync_is_out() {
        let dir = tempfile::tempdir().unwrap();
        let (files, _) = FilePair::open(dir.path(), ReplicaId(Uuid::from_u128(1)), Layout::new(600), true).unwrap();
        files.size().unwrap();
        let files = Arc::new(files);
        let sync = |file| DiskIo::Sync { file, map: true };
        for kind in [EngineKind::Blocking, EngineKind::Auto] {
            let (mut engine, mut ended) = (Engine::start(kind).unwrap(), Vec::new());
            carry_out(&mut engine, &[(&files, sync(Data)), (&files, sync(Meta))]).await;
            engine.submit(7, &files, sync(Meta));
            engine.kick();
            // These two end together, and the thread could carry them out.
            engine.submit(8, &files, sync(Data));
            engine.submit(9, &files, sync(Meta));
            engine.kick();
            engine.sync_here(&mut ended);
            assert!(ended.is_empty(), "{kind:?}: two syncs of one file at a time");
            let waiter = engine.waiter();
            while ended.len() < 3 {
                let woken = tokio::time::timeout(Duration::from_secs(10), waiter.wait()).await;
                woken.expect("a sync never ends").unwrap();
                engine.reap(&mut ended);
                engine.kick();
            }
        }
    }

    /// The kernel may still use the buffer, and nobody else may have the files meanwhile (R1).
    #[test]
    fn what_a_hung_disk_has_in_hand_is_not_let_go() {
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
        assert!(!has_a_ring || left.upgrade().is_some(), "its buffer and its files are gone");
    }

    /// While it waited for one, nobody would be served from the others.
    #[tokio::test]
    async fn a_thread_with_replicas_on_several_disks_waits_for_none_of_them() {
        let dir = tempfile::tempdir().unwrap();
        let (files, _) = FilePair::open(dir.path(), ReplicaId(Uuid::from_u128(1)), Layout::new(600), true).unwrap();
        files.size().unwrap();
        let files = Arc::new(files);
        let sync = |file| DiskIo::Sync { file, map: true };
        let (mut engine, mut ended) = (Engine::start(EngineKind::Blocking).unwrap(), Vec::new());
        carry_out(&mut engine, &[(&files, sync(Data)), (&files, sync(Meta))]).await;
        // It has synced another one's files before.
        engine.disk = Disk::One(files.device() + 1);
        engine.submit(7, &files, sync(Data));
        engine.submit(8, &files, sync(Meta));
        engine.kick();
        engine.sync_here(&mut ended);
        assert!(ended.is_empty(), "it has waited for a disk");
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

    /// Where there is no io_uring. What a disk's thread has written it can't let go of: so long its disk hangs.
    #[tokio::test]
    async fn a_disk_that_hangs_keeps_no_thread_from_another_disk() {
        struct Stuck(std::sync::mpsc::Receiver<()>);
        impl AsRef<[u8]> for Stuck {
            fn as_ref(&self) -> &[u8] {
                &[0; 4096]
            }
        }
        impl Drop for Stuck {
            fn drop(&mut self) {
                // Until the other end is gone.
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
        woken.expect("it waits for another disk").unwrap();
        engine.reap(&mut ended);
        assert!(ended.iter().any(|(number, result)| *number == 64 && result.is_ok()));
    }
}
