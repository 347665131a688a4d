//! Lets a sequential procedure wait for the disk, although it does no I/O.
//!
//! The procedure is an `async fn` that submits operations to a [`Storage`], and awaits nothing else.
//! It needs no runtime and no waker: its caller takes the submitted operations, and polls it once
//! for each completion. The same completions in the same order thus give the same operations.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use crate::replica::format::layout::PAGE;
use crate::replica::history::AreaLimits;
use crate::replica::io::disk::{Disk, Io};
use crate::replica::io::{DiskData, DiskError, DiskIo, FileKind, OpenError, Output};

/// Most pages in one disk operation.
pub(super) const PIECE_PAGES: u64 = 256;

/// The result of a disk operation. Only a read returns bytes.
pub(super) type Outcome = Result<Vec<u8>, DiskError>;

pub(super) fn read(file: FileKind, offset: u64, pages: u64) -> DiskIo {
    let len = (pages * PAGE) as u32;
    DiskIo::Read { file, offset, len }
}

pub(super) fn write_meta(offset: u64, bytes: impl Into<Bytes>) -> DiskIo {
    DiskIo::Write {
        file: FileKind::Meta,
        offset,
        bytes: bytes.into(),
    }
}

pub(super) fn sync(file: FileKind, map: bool) -> DiskIo {
    DiskIo::Sync { file, map }
}

/// What passes between a procedure and its caller. They never run at the same time.
#[derive(Default)]
struct Exchange {
    last_number: u32,
    submitted: VecDeque<(u32, DiskIo)>,
    completed: Option<(u32, Outcome)>,
    ends_cache_generation: bool,
    area_limits: Option<AreaLimits>,
    punch_erases: bool,
}

/// A replica's files, as a procedure sees them.
#[derive(Clone, Default)]
pub(super) struct Storage(Arc<Mutex<Exchange>>);

impl Storage {
    fn exchange(&self) -> MutexGuard<'_, Exchange> {
        self.0
            .lock()
            .expect("a procedure is not used after a panic")
    }

    /// A procedure has one batch at a time, and awaits all of it unless it fails.
    pub(super) fn batch<T>(&self) -> Batch<'_, T> {
        Batch {
            storage: self,
            in_flight: BTreeMap::new(),
        }
    }

    /// Runs the operations concurrently, and returns their results in the same order.
    pub(super) async fn each(&self, operations: Vec<DiskIo>) -> Vec<Outcome> {
        let mut batch = self.batch();
        for (index, io) in operations.into_iter().enumerate() {
            batch.submit(io, index);
        }
        let mut outcomes = BTreeMap::new();
        while let Some((index, outcome)) = batch.next().await {
            outcomes.insert(index, outcome);
        }
        outcomes.into_values().collect()
    }

    pub(super) async fn one(&self, io: DiskIo) -> Outcome {
        self.each(vec![io]).await.remove(0)
    }

    /// Runs the operations concurrently. The first error ends the opening, and names `file`. A failed
    /// sync is never retried (R2), and the next opening has a new page-cache generation.
    pub(super) async fn all(
        &self,
        file: FileKind,
        operations: Vec<DiskIo>,
    ) -> Result<(), OpenError> {
        let mut batch = self.batch();
        for io in operations {
            batch.submit(io, ());
        }
        while let Some(((), outcome)) = batch.next().await {
            outcome.map_err(|error| OpenError::Disk { file, error })?;
        }
        Ok(())
    }

    /// Makes all of the meta file durable, with the block map and the write log.
    pub(super) async fn sync_meta(&self) -> Result<(), OpenError> {
        let file = FileKind::Meta;
        self.all(file, vec![sync(file, true)]).await
    }

    /// The driver gets [`Output::EraOver`] before any later operation.
    pub(super) fn end_cache_generation(&self) {
        self.exchange().ends_cache_generation = true;
    }

    /// Whether punched blocks read as zeroes.
    pub(super) fn punch_erases(&self) -> bool {
        self.exchange().punch_erases
    }

    pub(super) fn area_limits(&self) -> AreaLimits {
        self.exchange().area_limits.unwrap_or(AreaLimits::DEFAULT)
    }
}

/// Concurrent disk operations, each with a tag that says what it is for.
pub(super) struct Batch<'a, T> {
    storage: &'a Storage,
    in_flight: BTreeMap<u32, T>,
}

impl<T> Batch<'_, T> {
    pub(super) fn submit(&mut self, io: DiskIo, tag: T) {
        let mut exchange = self.storage.exchange();
        exchange.last_number += 1;
        let number = exchange.last_number;
        exchange.submitted.push_back((number, io));
        self.in_flight.insert(number, tag);
    }

    /// Waits until any operation has completed. Returns `None` if none is in flight.
    pub(super) async fn next(&mut self) -> Option<(T, Outcome)> {
        if self.in_flight.is_empty() {
            return None;
        }
        let storage = self.storage;
        let completion = poll_fn(|_| match storage.exchange().completed.take() {
            Some(completed) => Poll::Ready(completed),
            None => Poll::Pending,
        });
        let (number, outcome) = completion.await;
        let tag = self.in_flight.remove(&number);
        Some((tag.expect("one batch runs at a time"), outcome))
    }
}

fn poll<T>(future: Pin<&mut (impl Future<Output = T> + ?Sized)>) -> Poll<T> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

/// A procedure that a core runs.
pub(crate) struct Procedure<T> {
    storage: Storage,
    future: Pin<Box<dyn Future<Output = T> + Send + Sync>>,
}

impl<T> Procedure<T> {
    pub(super) fn new<F>(start: impl FnOnce(Storage) -> F) -> Self
    where
        F: Future<Output = T> + Send + Sync + 'static,
    {
        let storage = Storage::default();
        let future = Box::pin(start(storage.clone()));
        Self { storage, future }
    }

    pub(crate) fn set_area_limits(&mut self, limits: AreaLimits) {
        self.storage.exchange().area_limits = Some(limits);
    }

    /// Runs the procedure until it has ended or waits again, and submits its operations as
    /// [`Io::Open`]. Every call but the first passes the completion of one of them.
    pub(crate) fn resume(
        &mut self,
        completed: Option<(u32, Result<DiskData, DiskError>)>,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) -> Poll<T> {
        let into_bytes = |data| match data {
            DiskData::Read(bytes) => bytes,
            DiskData::None => Vec::new(),
        };
        self.storage.exchange().punch_erases = disk.punch_erases;
        self.storage.exchange().completed =
            completed.map(|(number, result)| (number, result.map(into_bytes)));
        let result = poll(self.future.as_mut());
        let mut exchange = self.storage.exchange();
        if std::mem::take(&mut exchange.ends_cache_generation) {
            out.push(Output::EraOver);
        }
        for (number, io) in exchange.submitted.drain(..) {
            disk.submit(Io::Open(number), io, out);
        }
        assert!(
            result.is_ready() || !disk.is_quiet(),
            "a procedure waits, but not for the disk"
        );
        result
    }
}

impl<T> fmt::Debug for Procedure<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Procedure").finish_non_exhaustive()
    }
}

/// Runs a procedure that only reads, without a core. `read` takes a file, an offset and a length.
pub(super) fn run_offline<T>(
    read: &mut impl FnMut(FileKind, u64, u32) -> Outcome,
    procedure: impl AsyncFnOnce(&Storage) -> T,
) -> T {
    let storage = Storage::default();
    let mut future = pin!(procedure(&storage));
    loop {
        if let Poll::Ready(result) = poll(future.as_mut()) {
            return result;
        }
        let mut exchange = storage.exchange();
        let Some((number, DiskIo::Read { file, offset, len })) = exchange.submitted.pop_front()
        else {
            panic!("the loader waits for something other than a read")
        };
        exchange.completed = Some((number, read(file, offset, len)));
    }
}
