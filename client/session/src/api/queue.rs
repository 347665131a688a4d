//! Requests in flight on the volume's thread: connects the device's completions to the callers'
//! futures.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use client_block::block::{BlockDevice, BlockOutcome, BlockRequest, CompletionSink, DeviceState};
use client_export::losses::{FlushStamp, FlushVerdict, LossHistory};
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, OwnedSemaphorePermit, oneshot, watch};

use super::Error;

/// A checked request. If it is dropped without a reply, the caller gets the reason why the session
/// ended.
pub(super) struct Submission {
    pub request: BlockRequest,
    /// Closed when the caller has cancelled the request.
    pub reply: oneshot::Sender<Result<Vec<Bytes>, Error>>,
    /// Held until the device completes the request, so that cancelled requests count against the
    /// limit too.
    pub slots: OwnedSemaphorePermit,
}

/// A request's offset and length in bytes. A flush has an empty range.
pub(super) fn range_of(request: &BlockRequest) -> (u64, u64) {
    match *request {
        BlockRequest::Read { offset, len } => (offset, len.into()),
        BlockRequest::Write {
            offset, ref data, ..
        } => (offset, data.len() as u64),
        BlockRequest::Discard { offset, len } | BlockRequest::WriteZeroes { offset, len, .. } => {
            (offset, len)
        }
        BlockRequest::Flush => (0, 0),
    }
}

struct InFlight {
    reply: oneshot::Sender<Result<Vec<Bytes>, Error>>,
    slots: OwnedSemaphorePermit,
    /// For a flush, the cache losses that preceded it.
    stamp: Option<FlushStamp>,
    /// Whether [`Queue::writes`] lists the request.
    is_write: bool,
}

/// A request in flight that changes blocks.
struct WriteInFlight {
    tag: u64,
    bytes: Range<u64>,
}

pub(super) struct Queue {
    pub(super) device: Rc<dyn BlockDevice>,
    state: watch::Receiver<DeviceState>,
    /// No loss is ever acknowledged here, so every flush after a loss fails.
    losses: LossHistory,
    next_tag: Cell<u64>,
    in_flight: RefCell<FxHashMap<u64, InFlight>>,
    writes: RefCell<Vec<WriteInFlight>>,
    /// Requests that overlap a cancelled write, and flushes to repeat.
    deferred: RefCell<Vec<Submission>>,
    retry: Notify,
    closed: Cell<bool>,
}

impl Queue {
    pub(super) fn new(device: Rc<dyn BlockDevice>) -> Rc<Self> {
        Rc::new(Self {
            state: device.watch(),
            device,
            losses: LossHistory::fresh(),
            next_tag: Cell::new(0),
            in_flight: RefCell::default(),
            writes: RefCell::default(),
            deferred: RefCell::default(),
            retry: Notify::new(),
            closed: Cell::new(false),
        })
    }

    pub(super) fn start(self: &Rc<Self>, submission: Submission) {
        if self.closed.get() || submission.reply.is_closed() {
            return;
        }
        let (offset, len) = range_of(&submission.request);
        let bytes = offset..offset + len;
        if self.overlaps_cancelled_write(&bytes) {
            return self.deferred.borrow_mut().push(submission);
        }
        let tag = self.next_tag.replace(self.next_tag.get() + 1);
        let Submission {
            request,
            reply,
            slots,
        } = submission;
        let stamp =
            matches!(request, BlockRequest::Flush).then(|| self.losses.stamp(*self.state.borrow()));
        let is_write = !bytes.is_empty() && !matches!(request, BlockRequest::Read { .. });
        if is_write {
            self.writes.borrow_mut().push(WriteInFlight { tag, bytes });
        }
        self.in_flight.borrow_mut().insert(
            tag,
            InFlight {
                reply,
                slots,
                stamp,
                is_write,
            },
        );
        let sink: Rc<dyn CompletionSink> = self.clone();
        self.device.submit(&sink, tag, request);
    }

    /// A device may reorder requests, and a caller cannot wait for a write that it has cancelled.
    /// The queue waits on its behalf, so that the cancelled write cannot overwrite newer data.
    fn overlaps_cancelled_write(&self, bytes: &Range<u64>) -> bool {
        self.writes.borrow().iter().any(|write| {
            write.bytes.start.max(bytes.start) < write.bytes.end.min(bytes.end)
                && self.in_flight.borrow()[&write.tag].reply.is_closed()
        })
    }

    /// Starts deferred requests when a completion may have unblocked them. Never returns.
    pub(super) async fn retry_deferred(self: Rc<Self>) {
        loop {
            self.retry.notified().await;
            for submission in self.deferred.take() {
                self.start(submission);
            }
        }
    }

    /// Whether writes that completed in this session were lost with the replicas' caches (R9).
    pub(super) fn has_lost_writes(&self) -> bool {
        self.losses.has_lost_writes(*self.state.borrow())
    }

    /// Starts no further request. Requests in flight still complete.
    pub(super) fn close(&self) {
        self.closed.set(true);
        self.deferred.take();
    }

    /// Drops all requests, because the device is gone.
    pub(super) fn abandon(&self) {
        self.close();
        self.in_flight.take();
        self.writes.take();
    }
}

impl CompletionSink for Queue {
    fn complete(&self, tag: u64, outcome: BlockOutcome) {
        let Some(InFlight {
            reply,
            slots,
            stamp,
            is_write,
        }) = self.in_flight.borrow_mut().remove(&tag)
        else {
            return;
        };
        if is_write {
            let mut writes = self.writes.borrow_mut();
            let at = writes
                .iter()
                .position(|write| write.tag == tag)
                .expect("listed when it started");
            writes.swap_remove(at);
        }
        let verdict = stamp.map(|stamp| self.losses.verdict(stamp, *self.state.borrow(), &outcome));
        let result = match outcome {
            _ if verdict == Some(FlushVerdict::Fails) => Err(Error::WritesLost),
            _ if verdict == Some(FlushVerdict::Repeat) => {
                self.deferred.borrow_mut().push(Submission {
                    request: BlockRequest::Flush,
                    reply,
                    slots,
                });
                return self.retry.notify_one();
            }
            BlockOutcome::Done(data) => Ok(data),
            BlockOutcome::Medium { offset } => Err(Error::Medium { offset }),
            BlockOutcome::WriteFailed => Err(Error::WriteFailed),
            BlockOutcome::NoSpace => Err(Error::NoSpace),
            // The library aborts nothing, but a closing volume does.
            BlockOutcome::Aborted => Err(Error::Closed),
        };
        drop(slots);
        let _ = reply.send(result);
        if !self.deferred.borrow().is_empty() {
            self.retry.notify_one();
        }
    }
}

#[cfg(test)]
mod tests;
