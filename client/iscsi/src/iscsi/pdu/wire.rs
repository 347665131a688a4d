//! PDU framing: AHS, padding and digests (RFC 7143 §11.2). There is no I/O here. The driver reads
//! into [`Receiver::space`] and writes the slices from [`Sender::slices`].

use std::io::IoSlice;

use bytes::buf::Limit;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use client_export::transport::{Outbox, Segment};

use super::{BHS_LEN, Bhs};

/// Refill size of the read buffer, so that one system call receives many small PDUs.
const READ_CHUNK: usize = 64 * 1024;

/// After a data segment of this size, another large one is likely. Only [`PEEK`] bytes are then
/// read into the read buffer, because data that lands there must be copied.
const LARGE: usize = 32 * 1024;
const PEEK: usize = 2 * 1024;

/// Maximum bytes reserved in advance for a data segment that has no destination buffer.
const CONTROL_RESERVE: usize = 8 * 1024;

const _: () = assert!(PEEK > BHS_LEN + 1020 + 4 + 7 && PEEK <= READ_CHUNK / 4);

/// Which digests a connection carries (RFC 7143 §13.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digests {
    /// CRC32C after BHS and AHS.
    pub header: bool,
    /// CRC32C after each data segment that is not empty.
    pub data: bool,
}

/// A PDU as it was received.
#[derive(Debug)]
pub struct Pdu {
    /// Basic header segment.
    pub bhs: Bhs,
    /// Additional header segments, raw.
    pub ahs: Bytes,
    /// The buffer returned by `place`, with the data segment appended.
    pub data: Vec<u8>,
    /// Where in `data` the segment begins.
    pub start: usize,
    /// Whether the data digest, if there is one, matches.
    pub digest_ok: bool,
}

impl Pdu {
    /// The data segment.
    pub fn segment(&self) -> &[u8] {
        &self.data[self.start..]
    }
}

/// A framing error. The connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A data segment longer than the declared MaxRecvDataSegmentLength.
    #[error("opcode {opcode:#04x} has a data segment of {len} bytes; the limit is {limit}")]
    TooLong {
        /// The opcode.
        opcode: u8,
        /// Its DataSegmentLength.
        len: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The header digest is wrong; the lengths cannot be trusted (RFC 7143 §7.7).
    #[error("header digest error")]
    HeaderDigest,
}

/// The receiving half of a connection.
pub struct Receiver {
    buffer: BytesMut,
    /// The headers of the PDU whose data segment is arriving.
    arriving: Option<(Bhs, Bytes)>,
    segment: Segment,
    digests: Digests,
    limit: usize,
    /// The last data segment was a large one.
    after_large: bool,
}

impl Receiver {
    /// A receiver that starts with the bytes in `leftover` and accepts data segments of up to
    /// `limit` bytes.
    pub fn new(leftover: BytesMut, digests: Digests, limit: usize) -> Self {
        Receiver {
            buffer: leftover,
            arriving: None,
            segment: Segment::default(),
            digests,
            limit,
            after_large: false,
        }
    }

    /// The buffer for the driver's next read. It always has room.
    pub fn space(&mut self) -> Limit<&mut (dyn BufMut + Send)> {
        if let Some(space) = self.segment.space()
            && self.buffer.is_empty()
        {
            return space;
        }
        if self.buffer.capacity() - self.buffer.len() < READ_CHUNK / 4 {
            self.buffer.reserve(READ_CHUNK);
        }
        let room = if self.after_large {
            PEEK
        } else {
            self.buffer.capacity() - self.buffer.len()
        };
        (&mut self.buffer as &mut (dyn BufMut + Send)).limit(room)
    }

    /// The data segment, unless the read buffer holds earlier bytes.
    pub(crate) fn segment(&mut self) -> Option<&mut Segment> {
        self.buffer.is_empty().then_some(&mut self.segment)
    }

    /// Returns the next PDU if it is complete. `place` is called once for each PDU with a data
    /// segment, and returns the buffer to append that segment to.
    ///
    /// # Errors
    /// Framing is lost. Do not call this again.
    pub fn next(
        &mut self,
        mut place: impl FnMut(&Bhs) -> Vec<u8>,
    ) -> Result<Option<Pdu>, WireError> {
        loop {
            match &self.arriving {
                None => {
                    if self.buffer.len() < BHS_LEN {
                        return Ok(None);
                    }
                    let mut bhs = Bhs([0; BHS_LEN]);
                    bhs.0.copy_from_slice(&self.buffer[..BHS_LEN]);
                    let header = BHS_LEN + bhs.ahs_len();
                    let digest = if self.digests.header { 4 } else { 0 };
                    if self.buffer.len() < header + digest {
                        return Ok(None);
                    }
                    if self.digests.header {
                        let checksum = crc32c::crc32c(&self.buffer[..header]);
                        if self.buffer[header..header + 4] != checksum.to_le_bytes() {
                            return Err(WireError::HeaderDigest);
                        }
                    }
                    let len = bhs.data_len();
                    if len > self.limit {
                        return Err(WireError::TooLong {
                            opcode: bhs.opcode(),
                            len,
                            limit: self.limit,
                        });
                    }
                    self.buffer.advance(BHS_LEN);
                    let ahs = if bhs.ahs_len() == 0 {
                        Bytes::new()
                    } else {
                        Bytes::copy_from_slice(&self.buffer.split_to(bhs.ahs_len()))
                    };
                    self.buffer.advance(digest);
                    if len == 0 {
                        return Ok(Some(Pdu {
                            bhs,
                            ahs,
                            data: Vec::new(),
                            start: 0,
                            digest_ok: true,
                        }));
                    }
                    let mut data = place(&bhs);
                    if data.capacity() == data.len() {
                        data.reserve(len.min(CONTROL_RESERVE));
                    }
                    // A small segment has usually arrived with its header.
                    if self.buffer.len() >= len && len.is_multiple_of(4) && !self.digests.data {
                        let start = data.len();
                        data.extend_from_slice(&self.buffer[..len]);
                        self.buffer.advance(len);
                        self.after_large = len >= LARGE;
                        return Ok(Some(Pdu {
                            bhs,
                            ahs,
                            data,
                            start,
                            digest_ok: true,
                        }));
                    }
                    self.segment = Segment::new(data, len, self.digests.data);
                    self.arriving = Some((bhs, ahs));
                }
                Some((bhs, _)) => {
                    let len = bhs.data_len();
                    let padding = len.wrapping_neg() & 3;
                    let digest = if self.digests.data { 4 } else { 0 };
                    if !self.segment.fill(&mut self.buffer) || self.buffer.len() < padding + digest
                    {
                        return Ok(None);
                    }
                    let (data, start, checksum) = self.segment.finish();
                    let digest_ok = checksum.is_none_or(|checksum| {
                        let checksum = crc32c::crc32c_append(checksum, &self.buffer[..padding]);
                        self.buffer[padding..padding + digest] == checksum.to_le_bytes()
                    });
                    self.buffer.advance(padding + digest);
                    self.after_large = len >= LARGE;
                    let (bhs, ahs) = self.arriving.take().expect("matched above");
                    return Ok(Some(Pdu {
                        bhs,
                        ahs,
                        data,
                        start,
                        digest_ok,
                    }));
                }
            }
        }
    }

    /// Changes digests and limit; takes effect with the next PDU (after login, RFC 7143 §6.1).
    pub fn set(&mut self, digests: Digests, limit: usize) {
        self.digests = digests;
        self.limit = limit;
    }

    /// The bytes that were read but not consumed. Call this only between PDUs.
    pub fn into_leftover(self) -> BytesMut {
        self.buffer
    }
}

/// The sending half of a connection: an ordered byte queue that does not copy large payloads.
pub struct Sender {
    digests: Digests,
    pub(crate) outbox: Outbox,
}

impl Sender {
    /// An empty sender.
    pub fn new(digests: Digests) -> Self {
        Sender {
            digests,
            outbox: Outbox::default(),
        }
    }

    /// Changes the digests; takes effect with the next PDU.
    pub fn set(&mut self, digests: Digests) {
        self.digests = digests;
    }

    /// Queues a PDU whose data segment is the `data` pieces.
    pub fn push(&mut self, bhs: Bhs, data: impl IntoIterator<Item = Bytes>) {
        let mut pieces = data.into_iter();
        let Some(first) = pieces.next() else {
            return self.push_header(bhs, 0);
        };
        let second = pieces.next();
        // A single piece without padding is by far the most common case, and needs no allocation.
        if second.is_none() && first.len().is_multiple_of(4) && !self.digests.data {
            self.push_header(bhs, first.len());
            return self.outbox.push(first);
        }
        let mut all = vec![first];
        if let Some(second) = second {
            all.push(second);
            all.extend(pieces);
        }
        self.push_pieces(bhs, all);
    }

    fn push_header(&mut self, mut bhs: Bhs, data_len: usize) {
        bhs.set_data_len(data_len);
        self.outbox.copy(&bhs.0);
        if self.digests.header {
            self.outbox.copy(&crc32c::crc32c(&bhs.0).to_le_bytes());
        }
    }

    fn push_pieces(&mut self, bhs: Bhs, mut pieces: Vec<Bytes>) {
        let len: usize = pieces.iter().map(Bytes::len).sum();
        self.push_header(bhs, len);
        if len == 0 {
            return;
        }
        if !len.is_multiple_of(4) {
            pieces.push(Bytes::from_static(&[0; 3][..len.wrapping_neg() & 3]));
        }
        if self.digests.data {
            self.outbox.push_with_digest(pieces);
        } else {
            for piece in pieces {
                self.outbox.push(piece);
            }
        }
    }

    /// Whether everything has been written.
    pub fn is_empty(&self) -> bool {
        self.outbox.is_empty()
    }

    /// Bytes that wait to be written.
    pub fn pending(&self) -> u64 {
        self.outbox.pending()
    }

    /// Total bytes ever queued. [`Sender::written`] reaches this value when everything queued so
    /// far has been sent.
    pub fn queued(&self) -> u64 {
        self.outbox.queued()
    }

    /// Total bytes ever written.
    pub fn written(&self) -> u64 {
        self.outbox.written()
    }

    /// Fills `slices` with what to write next; returns how many were filled.
    pub fn slices<'a>(&'a mut self, slices: &mut [IoSlice<'a>]) -> usize {
        self.outbox.slices(slices)
    }

    /// Discards the first `n` bytes, which have been written.
    ///
    /// # Panics
    /// If `n` exceeds the pending bytes.
    pub fn advance(&mut self, n: usize) {
        self.outbox.advance(n);
    }
}

#[cfg(test)]
mod tests;
