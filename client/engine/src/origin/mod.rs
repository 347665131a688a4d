//! Reads a snapshot from its replicas, without a session (S8). A clone's session reads its origin
//! this way (S11), and so does a program that opens a snapshot.
//!
//! - `source`: the chain of snapshots that supply the blocks, from the cluster's view;
//! - `reader`: the state machine, which turns each request into queries for single mirrors;
//! - `read`, `survey`, `measure`: the three kinds of request;
//! - `queries`: chooses a replica for each query, and tries others until one answers;
//! - `peers`: the state of the links, and the load on each replica;
//! - `links`: the driver's side of the links, and the only part with I/O.

mod links;
mod measure;
mod peers;
mod queries;
mod read;
mod reader;
mod source;
mod survey;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use proto_base::id::{Generation, NodeId, VolumeId};
use proto_frame::frame::{Reply, Request};

pub use self::links::Links;
pub use self::reader::Reader;
pub use self::source::{Source, sources};
use crate::allocation::Allocation;

/// An input of the [`Reader`]. Offsets and lengths are bytes of the volume, and multiples of the
/// block size. The `id` of a request must differ from those of all open requests.
#[derive(Clone, Debug)]
pub enum Input {
    /// Replaces the chain. Requests wait while it is empty.
    Sources(Vec<Source>),
    /// Reads at most 1 MiB.
    Read {
        id: u64,
        offset: u64,
        len: u32,
    },
    /// Asks which blocks may hold data in any source.
    Mapped {
        id: u64,
        bytes: Range<u64>,
    },
    /// Asks which blocks may differ between the first source and the snapshot `since` of the same
    /// volume. They count as mapped in the [`Output::Mapped`] that answers it.
    Changes {
        id: u64,
        since: Generation,
        bytes: Range<u64>,
    },
    /// Asks what deleting each snapshot of the first source's volume would free.
    Measure {
        id: u64,
    },
    /// The request gives no output.
    Cancel {
        id: u64,
    },
    Link(LinkInput),
    /// Due every few milliseconds unless the reader [is idle](Reader::is_idle).
    Tick,
}

impl Input {
    /// Asks which blocks at the start of `bytes` may differ from the snapshot `since`, given as its
    /// layer and its size, or else from zeroes. A snapshot counts as zeroes beyond its size. Its
    /// layer may still have data there, if the volume grew while the snapshot was pending.
    pub fn survey(id: u64, bytes: Range<u64>, since: Option<(Generation, u64)>) -> Self {
        match since.filter(|(_, size)| bytes.start < *size) {
            Some((since, size)) => Self::Changes {
                id,
                since,
                bytes: bytes.start..bytes.end.min(size),
            },
            None => Self::Mapped { id, bytes },
        }
    }
}

/// What a session asks of the backup that is its origin (B8). The driver answers with the
/// [`Output`] of the same name. It keeps trying while the repository is unreachable (R12).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fetch {
    /// At most 1 MiB. Bytes beyond the backup's size are zeroes. No host waits for a background
    /// read.
    Read {
        id: u64,
        offset: u64,
        len: u32,
        is_background: bool,
    },
    Mapped {
        id: u64,
        bytes: Range<u64>,
    },
    /// The session ignores any answer to this request.
    Cancel {
        id: u64,
    },
}

#[derive(Clone, Debug)]
pub enum Output {
    Link(LinkOutput),
    Read {
        id: u64,
        result: Result<Bytes, ReadError>,
    },
    /// The result covers at least one block from the start of the range.
    Mapped {
        id: u64,
        result: Result<Allocation, ReadError>,
    },
    /// Bytes for each layer, on one replica of every mirror together.
    Measured {
        id: u64,
        result: Result<BTreeMap<Generation, u64>, ReadError>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadError {
    /// The block at this offset is bad on every in-sync replica, or its source is damaged (R10).
    Medium { offset: u64 },
    /// The replicas of the first source no longer know a snapshot that the request names.
    Deleted,
}

/// An event of the link that reads `volume` from `node`.
#[derive(Clone, Debug)]
pub enum LinkInput {
    Up {
        volume: VolumeId,
        node: NodeId,
    },
    Down {
        volume: VolumeId,
        node: NodeId,
    },
    Reply {
        volume: VolumeId,
        node: NodeId,
        tag: u64,
        reply: Reply,
    },
}

/// The driver keeps a link up from `Connect` until `Disconnect`. A new address causes one of each.
#[derive(Clone, Debug)]
pub enum LinkOutput {
    Connect {
        volume: VolumeId,
        node: NodeId,
        addr: String,
    },
    Disconnect {
        volume: VolumeId,
        node: NodeId,
    },
    Send {
        volume: VolumeId,
        node: NodeId,
        tag: u64,
        request: Request,
    },
}
