//! Gives the encryption, decryption and checksums of large requests to worker threads. There is no
//! I/O here.
//!
//! A write waits here before the mirrors see it, and a read before its lease is checked (R3).
//! Writes leave in the order of their arrival, and no request passes a write that it overlaps.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use proto_base::limits::BLOCK_SIZE;
use proto_frame::frame::checksum_ahead;

use crate::block::BlockRequest;
use crate::crypt::{Cipher, VolumeKey};

/// The work per byte of one request. It can run on any thread, and always gives the same result.
#[derive(Clone, Debug)]
pub enum Work {
    Write {
        key: Option<Arc<VolumeKey>>,
        offset: u64,
        data: Bytes,
    },
    Read {
        key: Arc<VolumeKey>,
        offset: u64,
        pieces: Vec<Bytes>,
    },
}

impl Work {
    /// Returns the one piece that a write stores, or the pieces of a read's plaintext.
    pub fn run(self) -> Vec<Bytes> {
        match self {
            Self::Write {
                key,
                offset,
                mut data,
            } => {
                if let Some(key) = key {
                    data = Cipher::new(key).encrypt(offset, &data);
                }
                vec![if offset.is_multiple_of(BLOCK_SIZE) {
                    checksum_ahead(data)
                } else {
                    data
                }]
            }
            Self::Read {
                key,
                offset,
                mut pieces,
            } => {
                Cipher::new(key).decrypt_pieces(offset, &mut pieces);
                pieces
            }
        }
    }
}

struct Write {
    id: u64,
    bytes: Range<u64>,
    fua: bool,
    work: Work,
    stored: Option<Bytes>,
}

/// The requests that workers have. The requesters' own limits bound them (R11).
#[derive(Default)]
pub(super) struct Offload {
    /// The size from which requests go to workers, if any do.
    min_bytes: Option<usize>,
    writes: VecDeque<Write>,
    reads: BTreeMap<u64, Work>,
    unstarted: Vec<(u64, Work)>,
}

impl Offload {
    pub(super) fn new(min_bytes: Option<usize>) -> Self {
        Self {
            min_bytes,
            ..Self::default()
        }
    }

    pub(super) fn takes(&self, bytes: usize) -> bool {
        self.min_bytes.is_some_and(|min| bytes >= min)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.reads.is_empty() && self.unstarted.is_empty()
    }

    pub(super) fn write(
        &mut self,
        id: u64,
        key: Option<Arc<VolumeKey>>,
        offset: u64,
        data: Bytes,
        fua: bool,
    ) {
        let bytes = offset..offset + data.len() as u64;
        let work = Work::Write { key, offset, data };
        self.unstarted.push((id, work.clone()));
        self.writes.push_back(Write {
            id,
            bytes,
            fua,
            work,
            stored: None,
        });
    }

    pub(super) fn read(&mut self, id: u64, key: Arc<VolumeKey>, offset: u64, pieces: Vec<Bytes>) {
        let work = Work::Read {
            key,
            offset,
            pieces,
        };
        self.unstarted.push((id, work.clone()));
        self.reads.insert(id, work);
    }

    /// The work to give to the driver.
    pub(super) fn take_unstarted(&mut self) -> impl Iterator<Item = (u64, Work)> {
        self.unstarted.drain(..)
    }

    /// Takes a worker's result, and returns it if it completes a read. The result of a request that
    /// has left is dropped.
    pub(super) fn on_result(&mut self, id: u64, mut pieces: Vec<Bytes>) -> Option<Vec<Bytes>> {
        if let Some(write) = self.writes.iter_mut().find(|write| write.id == id) {
            write.stored = pieces.pop();
        }
        self.reads.remove(&id).map(|_| pieces)
    }

    /// Removes a write, which has had no effect yet. Returns false if there is none with this id.
    pub(super) fn abort(&mut self, id: u64) -> bool {
        let at = self.writes.iter().position(|write| write.id == id);
        at.and_then(|at| self.writes.remove(at)).is_some()
    }

    /// Removes the oldest write if its data is ready. If any write overlaps `urgent`, this thread
    /// does the work instead of waiting for the worker.
    pub(super) fn next_write(&mut self, urgent: &Range<u64>) -> Option<(u64, BlockRequest)> {
        if self.writes.is_empty() {
            return None;
        }
        let is_urgent = self
            .writes
            .iter()
            .any(|write| write.bytes.start < urgent.end && urgent.start < write.bytes.end);
        let Write {
            id,
            bytes,
            fua,
            work,
            stored,
        } = self
            .writes
            .pop_front_if(|write| is_urgent || write.stored.is_some())?;
        let data = stored.unwrap_or_else(|| work.run().remove(0));
        Some((
            id,
            BlockRequest::Write {
                offset: bytes.start,
                data,
                fua,
            },
        ))
    }

    /// Takes no further requests, and completes the reads on this thread.
    pub(super) fn close(&mut self) -> impl Iterator<Item = (u64, Vec<Bytes>)> {
        self.min_bytes = None;
        std::mem::take(&mut self.reads)
            .into_iter()
            .map(|(id, work)| (id, work.run()))
    }
}
