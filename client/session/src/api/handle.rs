//! The caller's side of an open volume: checks a request, applies back-pressure and awaits the
//! result.

use std::cell::RefCell;
use std::fmt;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use client_block::block::{BlockRequest, DeviceInfo, SECTOR};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::Error;
use super::queue::{Queue, Submission, range_of};

/// The longest read or write. Discards are limited only by the size of the volume.
pub const MAX_TRANSFER_BYTES: u64 = 32 << 20;
/// Slots for requests in flight. A request that finds too few free slots waits (R11).
const SLOTS: usize = 1024;
/// A read or write takes one slot per this many bytes; every request takes at least one.
const SLOT_BYTES: u64 = 64 << 10;

const _: () = assert!(MAX_TRANSFER_BYTES <= SLOTS as u64 * SLOT_BYTES);

/// How the session ended; `None` while it is open.
pub(super) type Ending = Option<Result<(), Error>>;

/// What a handle sends to the volume's thread.
pub(super) enum Message {
    Submit(Submission),
    Run(Box<dyn FnOnce(LocalVolume) -> LocalBoxFuture<'static, ()> + Send>),
    SetIncomplete(bool, oneshot::Sender<Result<(), Error>>),
    Close,
}

/// State shared by all handles of an open volume.
pub(super) struct Shared {
    info: DeviceInfo,
    slots: Arc<Semaphore>,
    ending: watch::Receiver<Ending>,
}

impl Shared {
    pub(super) fn new(info: DeviceInfo, ending: watch::Receiver<Ending>) -> Arc<Self> {
        Arc::new(Self {
            info,
            slots: Arc::new(Semaphore::new(SLOTS)),
            ending,
        })
    }

    /// Checks a request, waits for free slots, passes it to `start` and awaits the result.
    async fn submit(
        &self,
        request: BlockRequest,
        start: impl FnOnce(Submission),
    ) -> Result<Vec<Bytes>, Error> {
        let (offset, len) = range_of(&request);
        if !offset.is_multiple_of(SECTOR) || !len.is_multiple_of(SECTOR) {
            return Err(Error::Misaligned { offset, len });
        }
        if offset
            .checked_add(len)
            .is_none_or(|end| end > self.info.bytes)
        {
            return Err(Error::OutOfRange {
                offset,
                len,
                size: self.info.bytes,
            });
        }
        let transfer = if matches!(
            request,
            BlockRequest::Read { .. } | BlockRequest::Write { .. }
        ) {
            len
        } else {
            0
        };
        if transfer > MAX_TRANSFER_BYTES {
            return Err(Error::TooLarge { len });
        }
        let slots = self
            .slots
            .clone()
            .acquire_many_owned(transfer.div_ceil(SLOT_BYTES).max(1) as u32);
        let slots = slots.await.expect("the semaphore is never closed");
        let (reply, result) = oneshot::channel();
        start(Submission {
            request,
            reply,
            slots,
        });
        match result.await {
            Ok(result) => result,
            Err(_) => Err(self.end_reason().await),
        }
    }

    /// Waits until the session has ended.
    async fn ended(&self) -> Result<(), Error> {
        let mut ending = self.ending.clone();
        let ended = ending
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|ending| ending.clone());
        ended.unwrap_or_else(|| Err(Error::Thread("it panicked".into())))
    }

    /// The error for a call that the volume's thread dropped.
    pub(super) async fn end_reason(&self) -> Error {
        self.ended().await.err().unwrap_or(Error::Closed)
    }
}

/// An open volume. Clones share one session, and any number of tasks may use them at once.
///
/// Offsets and lengths are in bytes and must be multiples of 512. Requests that are in flight
/// together may take effect in any order. A request has no timeout: while the cluster has no quorum
/// or too few replicas are in sync, it waits (R12). Wrap it in [`tokio::time::timeout`] to give up.
///
/// # Cancellation
///
/// A write or discard whose future is dropped may take effect wholly, partly or not at all. It
/// never takes effect after a request that was made later: overlapping requests wait until it has
/// ended.
///
/// # Dropping
///
/// Dropping the last clone closes the volume in the background. Call [`close`](Self::close) to wait
/// for that and to learn the result. If the process exits first, unflushed writes are only as safe
/// as the replicas' caches.
#[derive(Clone)]
pub struct VolumeHandle {
    pub(super) shared: Arc<Shared>,
    pub(super) thread: mpsc::UnboundedSender<Message>,
}

impl VolumeHandle {
    /// The volume's name.
    pub fn name(&self) -> &str {
        &self.shared.info.name
    }

    /// The volume's size in bytes.
    pub fn size(&self) -> u64 {
        self.shared.info.bytes
    }

    /// Reads `len` bytes. Ranges that were never written read as zeroes.
    ///
    /// # Errors
    /// An invalid range, [`Error::Medium`], or the reason why the session ended.
    pub async fn read(&self, offset: u64, len: usize) -> Result<Bytes, Error> {
        let len = u32::try_from(len).map_err(|_| Error::TooLarge { len: len as u64 })?;
        let mut pieces = self.submit(BlockRequest::Read { offset, len }).await?;
        Ok(if pieces.len() == 1 {
            pieces.swap_remove(0)
        } else {
            pieces.concat().into()
        })
    }

    /// Writes `data` to every in-sync replica. It is durable after the next [`flush`](Self::flush).
    ///
    /// # Errors
    /// An invalid range, [`Error::WriteFailed`], [`Error::NoSpace`], or the reason why the session
    /// ended.
    pub async fn write(&self, offset: u64, data: impl Into<Bytes>) -> Result<(), Error> {
        self.submit(BlockRequest::Write {
            offset,
            data: data.into(),
            fua: false,
        })
        .await
        .map(drop)
    }

    /// Makes every write and discard that completed before this call durable on every in-sync
    /// replica (R9).
    ///
    /// # Errors
    /// [`Error::WritesLost`], [`Error::WriteFailed`], or the reason why the session ended.
    pub async fn flush(&self) -> Result<(), Error> {
        self.submit(BlockRequest::Flush).await.map(drop)
    }

    /// Deallocates a range. It reads as zeroes afterwards.
    ///
    /// # Errors
    /// As for [`write`](Self::write).
    pub async fn discard(&self, offset: u64, len: u64) -> Result<(), Error> {
        self.submit(BlockRequest::Discard { offset, len })
            .await
            .map(drop)
    }

    /// Performs any block request, such as a write with FUA. A read returns its data in pieces,
    /// without copying.
    ///
    /// # Errors
    /// As for the method that corresponds to the request.
    pub async fn submit(&self, request: BlockRequest) -> Result<Vec<Bytes>, Error> {
        self.shared
            .submit(request, |submission| {
                match LocalVolume::queue_here(&self.shared) {
                    Some(queue) => queue.start(submission),
                    None => drop(self.thread.send(Message::Submit(submission))),
                }
            })
            .await
    }

    /// Runs `task` on the volume's own thread, where requests need no hand-over between threads.
    ///
    /// The task must not block, because that thread also performs the I/O and renews the lease.
    /// Dropping the returned future cancels the task. A panic in the task resumes in the caller.
    ///
    /// # Errors
    /// The reason why the session ended, if it ended before the task started.
    pub async fn run_local<F, T>(
        &self,
        task: impl FnOnce(LocalVolume) -> F + Send + 'static,
    ) -> Result<T, Error>
    where
        F: Future<Output = T> + 'static,
        T: Send + 'static,
    {
        let (mut reply, result) = oneshot::channel();
        let run = move |volume| {
            async move {
                let task = AssertUnwindSafe(async move { task(volume).await }).catch_unwind();
                tokio::select! {
                    output = task => drop(reply.send(output)),
                    () = reply.closed() => {}
                }
            }
            .boxed_local()
        };
        drop(self.thread.send(Message::Run(Box::new(run))));
        match result.await {
            Ok(output) => Ok(output.unwrap_or_else(|panic| resume_unwind(panic))),
            Err(_) => Err(self.shared.end_reason().await),
        }
    }

    /// Records in the cluster whether the volume holds an unfinished import. No gateway serves it
    /// while it does. Set the mark before the first write, and clear it after a flush. It needs
    /// feature level 4.
    ///
    /// # Errors
    /// [`Error::NoQuorum`], [`Error::Cluster`], or the reason why the session ended.
    #[doc(hidden)]
    pub async fn set_incomplete(&self, incomplete: bool) -> Result<(), Error> {
        let (reply, result) = oneshot::channel();
        drop(self.thread.send(Message::SetIncomplete(incomplete, reply)));
        match result.await {
            Ok(result) => result,
            Err(_) => Err(self.shared.end_reason().await),
        }
    }

    /// Finishes the requests that have started, flushes, and releases the session. Other requests
    /// on any clone fail with [`Error::Closed`]. Closing continues if this future is dropped, and a
    /// second call returns the same result.
    ///
    /// # Errors
    /// After [`Error::NoQuorum`] the data is durable, but the cluster still lists the session as
    /// open. After any other error, writes since the last successful flush may not be durable.
    pub async fn close(&self) -> Result<(), Error> {
        drop(self.thread.send(Message::Close));
        self.shared.ended().await
    }
}

impl fmt::Debug for VolumeHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VolumeHandle")
            .field("name", &self.name())
            .field("size", &self.size())
            .finish()
    }
}

/// An open volume as seen from its own thread; see [`VolumeHandle::run_local`].
#[derive(Clone)]
pub struct LocalVolume {
    pub(super) shared: Arc<Shared>,
    pub(super) queue: Rc<Queue>,
}

thread_local! {
    /// The volume whose session this thread runs.
    pub(super) static OWN_VOLUME: RefCell<Option<LocalVolume>> = const { RefCell::new(None) };
}

impl LocalVolume {
    /// The volume's queue, if this is its thread. A request then needs no message.
    fn queue_here(shared: &Arc<Shared>) -> Option<Rc<Queue>> {
        OWN_VOLUME.with_borrow(|own| {
            let own = own
                .as_ref()
                .filter(|own| Arc::ptr_eq(&own.shared, shared))?;
            Some(own.queue.clone())
        })
    }

    /// Like [`VolumeHandle::submit`].
    ///
    /// # Errors
    /// As for [`VolumeHandle::submit`].
    pub async fn submit(&self, request: BlockRequest) -> Result<Vec<Bytes>, Error> {
        self.shared
            .submit(request, |submission| self.queue.start(submission))
            .await
    }
}
