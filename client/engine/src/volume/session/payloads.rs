//! A session's work per byte, before a request is split and after its parts are merged. It runs
//! inline, or on a worker.

use std::ops::Range;

use bytes::Bytes;

use super::{Ended, Pending, SessionOutput, VolumeSession};
use crate::block::{BlockOutcome, BlockRequest};
use crate::crypt::Layer;
use crate::volume::offload::Offload;

impl VolumeSession {
    /// Gives requests of at least `min_bytes` to workers. The driver must not reuse the ids of
    /// requests. A remote gateway's session uses no workers, because its link is the limit.
    #[doc(hidden)]
    #[must_use]
    pub fn with_workers(self, min_bytes: Option<usize>) -> Self {
        let min_bytes = if self.distance.is_some() {
            None
        } else {
            min_bytes
        };
        Self {
            offload: Offload::new(min_bytes),
            ..self
        }
    }

    pub(super) fn submit(
        &mut self,
        now: u64,
        id: u64,
        request: BlockRequest,
        out: &mut Vec<SessionOutput>,
    ) {
        let bytes = match request {
            BlockRequest::Write { offset, data, fua }
                if self.offload.takes(data.len()) && !matches!(self.encryption, Layer::Locked) =>
            {
                return self
                    .offload
                    .write(id, self.encryption.key(), offset, data, fua);
            }
            BlockRequest::Write {
                offset, ref data, ..
            } => offset..offset + data.len() as u64,
            BlockRequest::Read { offset, len } => offset..offset + u64::from(len),
            BlockRequest::Discard { offset, len }
            | BlockRequest::WriteZeroes { offset, len, .. } => offset..offset + len,
            // A flush covers only the writes that have completed (R9).
            BlockRequest::Flush => 0..0,
        };
        self.start_offloaded(now, bytes, out);
        match self.encryption.on_submit(id, request) {
            Ok(request) => self.split(now, id, request, out),
            Err(outcome) => self.held.push_back((id, Ended::Block(outcome))),
        }
    }

    /// Starts the writes whose data is ready, and all up to the last one that overlaps `urgent`.
    pub(super) fn start_offloaded(
        &mut self,
        now: u64,
        urgent: Range<u64>,
        out: &mut Vec<SessionOutput>,
    ) {
        while let Some((id, write)) = self.offload.next_write(&urgent) {
            self.split(now, id, write, out);
        }
    }

    pub(super) fn on_worked(
        &mut self,
        now: u64,
        id: u64,
        pieces: Vec<Bytes>,
        out: &mut Vec<SessionOutput>,
    ) {
        match self.offload.on_result(id, pieces) {
            Some(plain) => self
                .held
                .push_back((id, Ended::Block(BlockOutcome::Done(plain)))),
            None => self.start_offloaded(now, 0..0, out),
        }
    }

    /// Takes every request back from the workers, so that the mirrors close after them.
    pub(super) fn close_offload(&mut self, now: u64, out: &mut Vec<SessionOutput>) {
        self.held.extend(
            self.offload
                .close()
                .map(|(id, plain)| (id, Ended::Block(BlockOutcome::Done(plain)))),
        );
        self.start_offloaded(now, 0..u64::MAX, out);
    }

    pub(super) fn end(&mut self, id: u64, request: Pending) {
        let mut ended = request.end(self.stripe);
        if let Ended::Block(BlockOutcome::Done(pieces)) = &mut ended
            && self.offload.takes(pieces.iter().map(Bytes::len).sum())
            && let Some((key, offset)) = self.encryption.take_read(id)
        {
            return self.offload.read(id, key, offset, std::mem::take(pieces));
        }
        if let Ended::Block(outcome) = &mut ended {
            self.encryption.on_ended(id, outcome);
        }
        self.held.push_back((id, ended));
    }
}
