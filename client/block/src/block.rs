//! The block device interface between the iSCSI target and a volume.
//!
//! Both sides run on the volume's thread, so nothing here is `Send`. The device pushes completions
//! into the requester's sink, and the requester drains it in batches.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;

/// Bytes in a logical block as initiators see it.
pub const SECTOR: u64 = 512;

/// Properties of a device. Only `bytes` can change while the device is open, and it only grows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceInfo {
    /// Stable identity; VPD page 83 and the serial number derive from it.
    pub id: uuid::Uuid,
    /// The volume's name.
    pub name: String,
    /// Size in bytes, a multiple of 4096.
    pub bytes: u64,
    /// The stripe's chunk in bytes.
    pub chunk: u32,
    /// Whether acknowledged writes may be lost by a power cut until flushed (WCE=1).
    pub write_cache: bool,
}

/// One request. Offsets and lengths are in bytes. The requester must check that they are multiples
/// of [`SECTOR`] and lie inside the device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlockRequest {
    /// Reads `len` bytes.
    Read { offset: u64, len: u32 },
    /// Writes `data`; with `fua` it is durable before it completes.
    Write { offset: u64, data: Bytes, fua: bool },
    /// Makes every write that completed before this request durable.
    Flush,
    /// Deallocates whole blocks and zeroes partial ones at the edges. The range reads as zeroes
    /// afterwards.
    Discard { offset: u64, len: u64 },
    /// Makes the range read as zeroes; `fua` as for a write.
    WriteZeroes { offset: u64, len: u64, fua: bool },
}

/// How a request ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlockOutcome {
    /// Success. A read returns its data in order, possibly in several pieces; other requests return
    /// none.
    Done(Vec<Bytes>),
    /// Every in-sync copy of the block at this byte offset fails its checksum (R10): a medium error
    /// there.
    Medium { offset: u64 },
    /// The last in-sync replica failed the write: a hardware error (R2).
    WriteFailed,
    /// The last in-sync replica is out of space.
    NoSpace,
    /// Dropped on [`BlockDevice::abort`] before it had any effect.
    Aborted,
}

/// State that a device publishes to its users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceState {
    /// How often the caches of all replicas were lost (R8). Each loss raises a POWER ON OCCURRED
    /// unit attention.
    pub power_on: u64,
    /// The value of `power_on` at the latest loss of writes acknowledged by this session, rather
    /// than by an earlier one; 0 if there was none.
    pub own_lost: u64,
    /// How often the device has grown. Each growth raises a CAPACITY DATA HAS CHANGED unit
    /// attention.
    pub capacity: u64,
    /// The session has ended or was superseded. Connections must be dropped without further
    /// responses (R1).
    pub gone: bool,
}

/// The requester's completion queue.
pub trait CompletionSink {
    /// Receives the outcome of the request submitted with `tag`. It is called exactly once per
    /// request, never from inside `submit`, and not at all once the device is gone.
    fn complete(&self, tag: u64, outcome: BlockOutcome);
    /// Identifies the origin of the request that is being submitted with `tag`. Origins get equal
    /// shares of a volume's limits. By default each sink is one origin.
    fn requester(&self, _tag: u64) -> u64 {
        std::ptr::from_ref(self).addr() as u64
    }
}

/// A block device, served by one thread.
pub trait BlockDevice {
    /// Size and identity.
    fn info(&self) -> DeviceInfo;
    /// Submits a request. There is no timeout: the request waits until it can complete safely
    /// (R12).
    fn submit(&self, sink: &Rc<dyn CompletionSink>, tag: u64, request: BlockRequest);
    /// Asks to abort the request submitted with this sink and tag. A request that may already have
    /// an effect runs to completion (R4). Either way, the sink receives exactly one outcome.
    fn abort(&self, sink: &Rc<dyn CompletionSink>, tag: u64);
    /// Submits a flush whose completion also proves that no other owner had the device when it was
    /// submitted (R3).
    #[doc(hidden)]
    fn confirm(&self, sink: &Rc<dyn CompletionSink>, tag: u64) {
        self.submit(sink, tag, BlockRequest::Flush);
    }
    /// A requester is panicking, so its requests are no longer ordered with later ones (R4). A
    /// volume ends its session, and the next session fences those requests (R1).
    #[doc(hidden)]
    fn on_requester_panic(&self) {}
    /// Subscribes to the device's state.
    fn watch(&self) -> tokio::sync::watch::Receiver<DeviceState>;
    /// Bytes in one whole stripe, which has a chunk on every mirror.
    fn stripe_bytes(&self) -> u64 {
        self.info().chunk.into()
    }
    /// Asks which parts of a range are mapped. The query completes and is aborted like a request,
    /// except that it may complete inside this call. Its outcome carries an
    /// [`Allocation`](crate::allocation::Allocation), which may cover only the start of the range.
    /// By default nothing is known.
    fn query_allocation(&self, sink: &Rc<dyn CompletionSink>, tag: u64, _bytes: Range<u64>) {
        sink.complete(tag, BlockOutcome::Done(Vec::new()));
    }
}
