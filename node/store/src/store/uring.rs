//! Disk operations through the data thread's own io_uring.
//!
//! Operations collect in the submission queue and are submitted with one `io_uring_enter` per
//! wake-up. Completions are signalled through an eventfd that the thread's runtime watches.
//!
//! All replicas of the thread share the ring's slots. [`route`] keeps a hung disk from blocking the
//! other disks.
#![expect(
    unsafe_code,
    reason = "the ring takes raw pointers; each block says why they stay valid"
)]

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use io_uring::{IoUring, opcode, squeue, types};
use rustc_hash::FxHashMap;
use rustix::event::EventfdFlags;
use rustix::fs::FallocateFlags;
use rustix::io::{Errno, ReadWriteFlags};
use tokio::io::unix::AsyncFd;

use super::aligned::{AlignedBuf, is_aligned};
use super::blocking::{BlockingEngine, Sink};
use super::engine::{Finished, Queued, is_large};
use super::file::SyncStep;
use super::{Description, FilePair, describe, outcome};
use crate::replica::{DiskData, DiskIo, FileKind};

/// Operations in flight in the ring. Further ones wait, and the replicas' own limits bound their
/// number.
const ENTRIES: u32 = 1024;

/// A replica that cannot get this many slots uses blocking threads, which give it the same queue
/// depth.
const MIN_DEPTH: usize = super::blocking::MAX_THREADS;

/// How long dropping the engine waits for operations in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The data thread's ring.
pub struct UringEngine {
    ring: IoUring,
    slots: Vec<Option<Running>>,
    free: Vec<u32>,
    /// Slots in use, for each replica that has any.
    held: FxHashMap<ReplicaKey, usize>,
    /// Operations of replicas that have used up their share of the slots.
    waiting: BTreeMap<ReplicaKey, VecDeque<Queued>>,
    waiter: Rc<UringWaiter>,
    /// The submission queue has entries that have not been submitted.
    unsubmitted: bool,
    /// Threads for discards on block devices, which io_uring offers only from Linux 6.12, for
    /// opening and sizing snapshot areas, and for [`Route::Threads`].
    threads: BlockingEngine,
}

/// The address of a replica's files, which its operations keep alive.
type ReplicaKey = usize;

fn key_of(files: &Arc<FilePair>) -> ReplicaKey {
    Arc::as_ptr(files).addr()
}

/// Where a replica's next operation goes.
#[derive(Debug, PartialEq, Eq)]
enum Route {
    Ring,
    /// It waits for one of the replica's own operations to complete.
    Wait,
    Threads,
}

/// Routes an operation of a replica that holds `held` slots while `free` slots are unused.
///
/// A replica takes a slot only while more are free than it holds, so each busy replica leaves room
/// for the next. Many hung replicas can still fill the ring, so an operation never waits for
/// another replica's slot. The share is per replica because logical volumes on one disk have
/// different device numbers.
fn route(held: usize, free: usize) -> Route {
    if held < free {
        Route::Ring
    } else if held >= MIN_DEPTH {
        Route::Wait
    } else {
        Route::Threads
    }
}

impl std::fmt::Debug for UringEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UringEngine")
            .field("waiting", &self.waiting.len())
            .finish_non_exhaustive()
    }
}

/// An operation in flight. It owns the buffer and keeps the file open until it completes.
struct Running {
    number: u64,
    files: Arc<FilePair>,
    io: DiskIo,
    /// A read's buffer, with capacity for the whole read.
    bytes: Vec<u8>,
    /// With direct I/O, the buffer that the kernel uses in place of unaligned bytes.
    aligned: Option<AlignedBuf>,
    /// Bytes read or written so far.
    done: usize,
    /// The current step of a sync.
    step: Option<SyncStep>,
}

/// Watches the ring's eventfd.
#[derive(Debug)]
pub struct UringWaiter {
    event: AsyncFd<OwnedFd>,
    threads: Arc<Sink>,
}

impl UringWaiter {
    pub(super) async fn wait(&self) -> io::Result<()> {
        let mut ready = tokio::select! {
            biased;
            ready = self.event.readable() => ready?,
            () = self.threads.wait() => return Ok(()),
        };
        // The eventfd is watched edge-triggered, and every completion is a new edge, so its count
        // need not be read.
        ready.clear_ready();
        Ok(())
    }
}

impl UringEngine {
    pub(super) fn start() -> io::Result<Self> {
        let ring = IoUring::builder().build(ENTRIES)?;
        let mut probe = io_uring::Probe::new();
        ring.submitter().register_probe(&mut probe)?;
        for code in [
            opcode::Read::CODE,
            opcode::Write::CODE,
            opcode::Fsync::CODE,
            opcode::Fallocate::CODE,
        ] {
            if !probe.is_supported(code) {
                return Err(io::Error::new(
                    io::ErrorKind::Unsupported,
                    "io_uring lacks a required operation",
                ));
            }
        }
        let event = rustix::event::eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?;
        ring.submitter().register_eventfd(event.as_raw_fd())?;
        // SAFETY: an `OwnedFd` is its descriptor for as long as it lives, and the `AsyncFd` owns
        // it.
        let event =
            unsafe { AsyncFd::register_with_interest(event, tokio::io::Interest::READABLE) }?;
        // Syncs and other blocking operations run on kernel workers, by default only four per CPU,
        // and a hung disk could occupy them all. The kernel starts workers on demand. It has this
        // setting from Linux 5.15.
        if let Err(error) = ring
            .submitter()
            .register_iowq_max_workers(&mut [ENTRIES, 0])
        {
            tracing::debug!(%error, "cannot raise the limit of io_uring workers");
        }
        let threads = BlockingEngine::default();
        Ok(Self {
            ring,
            slots: (0..ENTRIES).map(|_| None).collect(),
            free: (0..ENTRIES).rev().collect(),
            held: FxHashMap::default(),
            waiting: BTreeMap::new(),
            waiter: Rc::new(UringWaiter {
                event,
                threads: threads.sink(),
            }),
            unsubmitted: false,
            threads,
        })
    }

    pub(super) fn waiter(&self) -> Rc<UringWaiter> {
        self.waiter.clone()
    }

    pub(super) fn submit(&mut self, number: u64, files: Arc<FilePair>, io: DiskIo) {
        if matches!(io, DiskIo::Punch { .. }) && files.is_block_device() || files.is_for_area(&io) {
            return self.threads.submit(number, files, io);
        }
        let replica = key_of(&files);
        if let Some(queue) = self.waiting.get_mut(&replica) {
            queue.push_back(Queued { number, files, io });
        } else if let Some(queued) = self.try_start(Queued { number, files, io }) {
            self.waiting.entry(replica).or_default().push_back(queued);
        }
    }

    /// Starts the waiting operations that may start now.
    fn fill(&mut self) {
        let mut waiting = std::mem::take(&mut self.waiting);
        waiting.retain(|_, queue| {
            while let Some(next) = queue.pop_front() {
                if let Some(next) = self.try_start(next) {
                    queue.push_front(next);
                    return true;
                }
            }
            false
        });
        self.waiting = waiting;
    }

    /// Starts an operation, or returns it if it must wait.
    fn try_start(&mut self, queued: Queued) -> Option<Queued> {
        let Queued { number, files, io } = queued;
        let held = self.held.get(&key_of(&files)).copied().unwrap_or(0);
        match route(held, self.free.len()) {
            Route::Ring => self.take_slot(number, files, io),
            Route::Threads => self.threads.submit(number, files, io),
            Route::Wait => return Some(Queued { number, files, io }),
        }
        None
    }

    fn take_slot(&mut self, number: u64, files: Arc<FilePair>, io: DiskIo) {
        let slot = self.free.pop().expect("a slot is free");
        *self.held.entry(key_of(&files)).or_default() += 1;
        let len = if let DiskIo::Read { len, .. } = &io {
            *len as usize
        } else {
            0
        };
        let step = if let DiskIo::Sync { file, map } = &io {
            Some(files.sync_step(*file, *map))
        } else {
            None
        };
        let bytes = proto_frame::runtime::buffer::take(len);
        let aligned = match &io {
            DiskIo::Read { .. } if files.is_direct() && !is_aligned(&bytes) => {
                Some(AlignedBuf::new(len))
            }
            DiskIo::Write { bytes, .. } | DiskIo::Commit { bytes, .. } if files.is_direct() => {
                AlignedBuf::copy_if_unaligned(bytes)
            }
            _ => None,
        };
        self.slots[slot as usize] = Some(Running {
            number,
            files,
            io,
            bytes,
            aligned,
            done: 0,
            step,
        });
        self.push(slot);
    }

    /// Queues the remainder of a slot's operation. The queue has an entry for each slot, so it
    /// cannot be full.
    fn push(&mut self, slot: u32) {
        let running = self.slots[slot as usize]
            .as_mut()
            .expect("the slot is taken");
        let mut entry = running.entry().user_data(slot.into());
        if !running.files.is_direct() && is_large(&running.io) {
            // The kernel would otherwise copy the data on this thread.
            entry = entry.flags(squeue::Flags::ASYNC);
        }
        // SAFETY: the entry points into a buffer that the slot owns (`aligned` or a read's `bytes`,
        // which are neither moved nor accessed, or a write's `Bytes`), and the slot keeps the file
        // open. The slot is emptied only after its completion has been reaped, and `drop` waits for
        // all completions or leaks the slots.
        unsafe { self.ring.submission().push(&entry) }.expect("as many entries as slots");
        self.unsubmitted = true;
    }

    pub(super) fn kick(&mut self) {
        while std::mem::take(&mut self.unsubmitted) {
            match self.ring.submit() {
                // The kernel may accept only some of the entries.
                Ok(taken) if !self.ring.submission().is_empty() => {
                    self.unsubmitted = true;
                    if taken == 0 {
                        return;
                    }
                }
                Ok(_) => {}
                Err(error) if error.raw_os_error() == Some(Errno::INTR.raw_os_error()) => {
                    self.unsubmitted = true
                }
                // The kernel is short of memory, or completions must be reaped first. The next kick
                // retries.
                Err(error) => {
                    tracing::warn!(%error, "io_uring_enter failed");
                    self.unsubmitted = true;
                    return;
                }
            }
        }
    }

    pub(super) fn reap(&mut self, into: &mut Vec<Finished>) {
        self.threads.reap(into);
        let queued = self.ring.submission().len();
        loop {
            let Some(entry) = self.ring.completion().next() else {
                break;
            };
            self.ended(entry.user_data() as u32, entry.result(), into);
        }
        if !self.waiting.is_empty() {
            self.fill();
        }
        // Resubmitted and previously queued operations start now. New operations wait for the end
        // of their batch, so that they share one system call with the commit that the engine holds
        // back.
        if self.ring.submission().len() > queued {
            self.kick();
        }
    }

    fn ended(&mut self, slot: u32, result: i32, into: &mut Vec<Finished>) {
        let running = self.slots[slot as usize]
            .as_mut()
            .expect("a completed operation has a slot");
        if running.advance(result) == Progress::More {
            return self.push(slot);
        }
        let running = self.slots[slot as usize].take().expect("seen above");
        self.free.push(slot);
        let replica = key_of(&running.files);
        match self
            .held
            .get_mut(&replica)
            .expect("the replica held this slot")
        {
            1 => _ = self.held.remove(&replica),
            held => *held -= 1,
        }
        into.push((running.number, running.finish(result)));
    }
}

impl Drop for UringEngine {
    /// The buffers must outlive the kernel's use of them. Those of a hung disk are leaked together
    /// with the file locks, because no other process may use the files while a write can still land
    /// (R1).
    fn drop(&mut self) {
        self.waiting.clear();
        let mut ended = Vec::new();
        let until = Instant::now() + DRAIN_TIMEOUT;
        while self.slots.iter().any(Option::is_some) {
            if Instant::now() >= until {
                tracing::warn!("disk operations are still in flight; stopping anyway");
                self.slots.drain(..).for_each(std::mem::forget);
                return;
            }
            self.kick();
            self.reap(&mut ended);
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

fn fd(file: &File) -> types::Fd {
    types::Fd(file.as_raw_fd())
}

#[derive(PartialEq, Eq)]
enum Progress {
    More,
    Ended,
}

impl Running {
    fn entry(&mut self) -> squeue::Entry {
        match &self.io {
            DiskIo::Read { file, offset, len } => {
                let (file, offset) = self.files.place(*file, *offset, (*len).into());
                let fd = fd(file);
                let at = offset + self.done as u64;
                let left = len - self.done as u32;
                let to = match &mut self.aligned {
                    Some(aligned) => aligned[self.done..].as_mut_ptr(),
                    None => self.bytes.spare_capacity_mut()[self.done..]
                        .as_mut_ptr()
                        .cast::<u8>(),
                };
                opcode::Read::new(fd, to, left).offset(at).build()
            }
            DiskIo::Write { offset, bytes, .. } | DiskIo::Commit { offset, bytes } => {
                let (file, flags) = match &self.io {
                    DiskIo::Write { file, .. } => (*file, ReadWriteFlags::empty()),
                    _ => (FileKind::Log, ReadWriteFlags::DSYNC),
                };
                let (file, offset) = self.files.place(file, *offset, bytes.len() as u64);
                let at = offset + self.done as u64;
                let rest = &self.aligned.as_deref().unwrap_or(bytes)[self.done..];
                opcode::Write::new(fd(file), rest.as_ptr(), rest.len() as u32)
                    .offset(at)
                    .rw_flags(flags.bits() as _)
                    .build()
            }
            DiskIo::Punch { offset, len } => {
                let (file, offset) = self.files.place(FileKind::Data, *offset, *len);
                let mode = (FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE).bits() as i32;
                opcode::Fallocate::new(fd(file), *len)
                    .offset(offset)
                    .mode(mode)
                    .build()
            }
            DiskIo::Sync { .. } => {
                let step = self.step.expect("a sync has its step");
                // A length of zero means the whole file.
                let len = self.files.sync_range_bytes(step).unwrap_or(0);
                opcode::Fsync::new(fd(self.files.file_to_sync(step)))
                    .len(len)
                    .flags(types::FsyncFlags::DATASYNC)
                    .build()
            }
            DiskIo::Provide { .. } | DiskIo::Release { .. } | DiskIo::RemoveArea => {
                unreachable!("threads run these")
            }
        }
    }

    /// Records a completion, and returns whether the operation must be resubmitted.
    fn advance(&mut self, result: i32) -> Progress {
        if result == -Errno::INTR.raw_os_error() || result == -Errno::AGAIN.raw_os_error() {
            return Progress::More;
        }
        let wanted = match &self.io {
            DiskIo::Read { len, .. } => *len as usize,
            DiskIo::Write { bytes, .. } | DiskIo::Commit { bytes, .. } => bytes.len(),
            _ => 0,
        };
        if let Some(step) = self.step
            && result == 0
        {
            self.step = self.files.step_done(step);
            return if self.step.is_some() {
                Progress::More
            } else {
                Progress::Ended
            };
        }
        self.done += result.max(0) as usize;
        if result > 0 && self.done < wanted {
            Progress::More
        } else {
            Progress::Ended
        }
    }

    fn finish(mut self, result: i32) -> Result<DiskData, crate::replica::DiskError> {
        let ended = match (&self.io, result) {
            (_, ..0) => Err(io::Error::from_raw_os_error(-result)),
            (DiskIo::Read { len, .. }, _) if self.done < *len as usize => {
                Err(io::ErrorKind::UnexpectedEof.into())
            }
            (DiskIo::Read { .. }, _) if self.aligned.is_some() => {
                self.bytes
                    .extend_from_slice(self.aligned.as_ref().expect("checked above"));
                Ok(DiskData::Read(std::mem::take(&mut self.bytes)))
            }
            (DiskIo::Read { len, .. }, _) => {
                assert!(
                    self.done == *len as usize && self.bytes.capacity() >= self.done,
                    "read past the buffer"
                );
                // SAFETY: the kernel has written the first `done` bytes of the buffer, which is
                // large enough.
                unsafe { self.bytes.set_len(self.done) };
                Ok(DiskData::Read(std::mem::take(&mut self.bytes)))
            }
            (DiskIo::Write { bytes, .. } | DiskIo::Commit { bytes, .. }, _)
                if self.done < bytes.len() =>
            {
                Err(io::ErrorKind::WriteZero.into())
            }
            _ => Ok(DiskData::None),
        };
        let Description { what, file, offset } = describe(&self.io);
        if let DiskIo::Write { bytes, .. } = &self.io {
            self.files.wrote(file, offset, bytes.len());
        }
        outcome(&self.files, what, file, offset, ended)
    }
}
