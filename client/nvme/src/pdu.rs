//! NVMe/TCP framing: headers, padding and digests. There is no I/O here.
//!
//! ```text
//! 0 type │ 1 flags │ 2 HLEN │ 3 PDO │ 4 PLEN (32 bits) │ 8 rest of the header │ header digest │ padding │ data │ data digest
//! ```

use bytes::buf::Limit;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use client_export::transport::{Outbox, Segment};

use crate::command::{Command, field, put};
use crate::limits::MAX_TRANSFER;

const IC_REQUEST: u8 = 0;
const IC_RESPONSE: u8 = 1;
const HOST_TERMINATION: u8 = 2;
const CONTROLLER_TERMINATION: u8 = 3;
const COMMAND_CAPSULE: u8 = 4;
const RESPONSE_CAPSULE: u8 = 5;
const HOST_DATA: u8 = 6;
const CONTROLLER_DATA: u8 = 7;
const READY_TO_TRANSFER: u8 = 9;

const HEADER_DIGEST: u8 = 1;
const DATA_DIGEST: u8 = 2;
const LAST: u8 = 4;
const SUCCESS: u8 = 8;

const COMMON_BYTES: usize = 8;
const SHORT_HEADER_BYTES: usize = 24;
const CAPSULE_HEADER_BYTES: usize = 72;
const IC_BYTES: usize = 128;
const DIGEST_BYTES: usize = 4;

/// Refill size of the read buffer, so that one system call receives many small PDUs.
const READ_CHUNK: usize = 64 << 10;
/// After data of this size, more of it is likely. Only [`PEEK`] bytes are then read into the read
/// buffer, because data that lands there must be copied.
const LARGE: usize = 32 << 10;
const PEEK: usize = 2 << 10;

/// An error that closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fatal {
    #[error("invalid PDU header field at byte {0}")]
    Field(u32),
    #[error("unsupported ICReq parameter at byte {0}")]
    Unsupported(u32),
    #[error("unexpected PDU")]
    Sequence,
    #[error("more commands than the queue has entries")]
    QueueOverrun,
    #[error("header digest error")]
    HeaderDigest,
    #[error("data outside the range that was requested")]
    OutOfRange,
    #[error("a PDU has {len} bytes of data; the limit is {limit}")]
    TooLong { len: usize, limit: usize },
    #[error("the host has reported a fatal transport error")]
    Reported,
}

impl Fatal {
    /// Queues the C2HTermReq.
    pub(crate) fn encode(self, outbox: &mut Outbox) {
        let (status, information): (u16, u32) = match self {
            Self::Field(at) => (1, at),
            Self::Sequence | Self::QueueOverrun => (2, 0),
            Self::HeaderDigest => (3, 0),
            Self::OutOfRange => (4, 0),
            Self::TooLong { .. } => (5, 0),
            Self::Unsupported(at) => (6, at),
            Self::Reported => return,
        };
        let mut body = [0; 16];
        put(&mut body, 0, status.to_le_bytes());
        put(&mut body, 2, information.to_le_bytes());
        Format::default().short(outbox, CONTROLLER_TERMINATION, body);
    }
}

/// What the host has asked for in its ICReq.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Format {
    header_digest: bool,
    data_digest: bool,
    /// HPDA: the data of a PDU for the host begins at a multiple of this many dwords plus one.
    alignment: u8,
}

impl Format {
    fn header_digest_bytes(self) -> usize {
        if self.header_digest { DIGEST_BYTES } else { 0 }
    }

    fn data_digest_bytes(self) -> usize {
        if self.data_digest { DIGEST_BYTES } else { 0 }
    }

    /// Queues the ICResp, which grants exactly the requested digests.
    pub(crate) fn accept(self, outbox: &mut Outbox) {
        let mut pdu = [0; IC_BYTES];
        put(
            &mut pdu,
            0,
            [IC_RESPONSE, 0, IC_BYTES as u8, 0, IC_BYTES as u8],
        );
        pdu[11] = u8::from(self.header_digest) | u8::from(self.data_digest) << 1;
        put(&mut pdu, 12, (MAX_TRANSFER as u32).to_le_bytes());
        outbox.copy(&pdu);
    }

    /// Queues a response capsule with this completion queue entry.
    pub(crate) fn respond(self, outbox: &mut Outbox, entry: [u8; 16]) {
        self.short(outbox, RESPONSE_CAPSULE, entry);
    }

    /// Queues an R2T for all `len` bytes of a command.
    pub(crate) fn solicit(self, outbox: &mut Outbox, id: u16, tag: u16, len: usize) {
        self.short(outbox, READY_TO_TRANSFER, transfer_body(id, tag, len));
    }

    /// Queues all `len` bytes of a command's data in one C2HData. With `is_final`, no response
    /// capsule follows.
    pub(crate) fn send(
        self,
        outbox: &mut Outbox,
        id: u16,
        data: Vec<Bytes>,
        len: usize,
        is_final: bool,
    ) {
        let header_end = SHORT_HEADER_BYTES + self.header_digest_bytes();
        let offset = header_end.next_multiple_of(4 * (usize::from(self.alignment) + 1));
        let flags = LAST
            | if is_final { SUCCESS } else { 0 }
            | if self.data_digest { DATA_DIGEST } else { 0 };
        let total = offset + len + self.data_digest_bytes();
        self.header(
            outbox,
            [CONTROLLER_DATA, flags],
            offset,
            total,
            transfer_body(id, 0, len),
        );
        outbox.copy(&[0; 128][..offset - header_end]);
        if self.data_digest {
            outbox.push_with_digest(data);
        } else {
            for piece in data {
                outbox.push(piece);
            }
        }
    }

    fn short(self, outbox: &mut Outbox, kind: u8, body: [u8; 16]) {
        self.header(
            outbox,
            [kind, 0],
            0,
            SHORT_HEADER_BYTES + self.header_digest_bytes(),
            body,
        );
    }

    fn header(
        self,
        outbox: &mut Outbox,
        [kind, flags]: [u8; 2],
        offset: usize,
        total: usize,
        body: [u8; 16],
    ) {
        let mut header = [0; SHORT_HEADER_BYTES];
        put(
            &mut header,
            0,
            [
                kind,
                flags | u8::from(self.header_digest),
                SHORT_HEADER_BYTES as u8,
                offset as u8,
            ],
        );
        put(&mut header, 4, (total as u32).to_le_bytes());
        put(&mut header, COMMON_BYTES, body);
        outbox.copy(&header);
        if self.header_digest {
            outbox.copy(&crc32c::crc32c(&header).to_le_bytes());
        }
    }
}

fn transfer_body(id: u16, tag: u16, len: usize) -> [u8; 16] {
    let mut body = [0; 16];
    put(&mut body, 0, id.to_le_bytes());
    put(&mut body, 2, tag.to_le_bytes());
    put(&mut body, 8, (len as u32).to_le_bytes());
    body
}

/// The header of a PDU from the host, after the ICReq. `len` bytes of data follow it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Header {
    Capsule {
        command: Command,
        len: usize,
    },
    Data {
        id: u16,
        tag: u16,
        offset: usize,
        len: usize,
    },
}

/// The result of checking a PDU's data digest. Data without a digest counts as good.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DataDigest {
    Good,
    Bad,
}

/// The receiving half of a connection.
#[derive(Default)]
pub(crate) struct Receiver {
    buffer: BytesMut,
    segment: Segment,
    after_large: bool,
}

impl Receiver {
    /// The buffer for the driver's next read. It always has room.
    pub(crate) fn space(&mut self) -> Limit<&mut (dyn BufMut + Send)> {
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

    /// The ICReq, once it is complete.
    pub(crate) fn initialisation(&mut self) -> Result<Option<Format>, Fatal> {
        let bytes = &self.buffer[..];
        let Some(&[kind, _, header_len, _, total @ ..]) = bytes.first_chunk::<COMMON_BYTES>()
        else {
            return Ok(None);
        };
        if kind != IC_REQUEST {
            return Err(Fatal::Sequence);
        }
        check(usize::from(header_len) == IC_BYTES, 2)?;
        check(u32::from_le_bytes(total) as usize == IC_BYTES, 4)?;
        if bytes.len() < IC_BYTES {
            return Ok(None);
        }
        if bytes[8..10] != [0, 0] {
            return Err(Fatal::Unsupported(8));
        }
        check(bytes[10] < 32, 10)?;
        let format = Format {
            header_digest: bytes[11] & 1 != 0,
            data_digest: bytes[11] & 2 != 0,
            alignment: bytes[10],
        };
        self.buffer.advance(IC_BYTES);
        Ok(Some(format))
    }

    /// The next header, once it is complete. If it announces data, call [`Self::expect`] next.
    pub(crate) fn header(&mut self, format: Format) -> Result<Option<Header>, Fatal> {
        let bytes = &self.buffer[..];
        let Some(&[kind, flags, header_len, offset, total @ ..]) =
            bytes.first_chunk::<COMMON_BYTES>()
        else {
            return Ok(None);
        };
        let expected_len = match kind {
            COMMAND_CAPSULE => CAPSULE_HEADER_BYTES,
            HOST_DATA => SHORT_HEADER_BYTES,
            HOST_TERMINATION => return Err(Fatal::Reported),
            IC_REQUEST => return Err(Fatal::Sequence),
            _ => return Err(Fatal::Field(0)),
        };
        check((flags & HEADER_DIGEST != 0) == format.header_digest, 1)?;
        check(usize::from(header_len) == expected_len, 2)?;
        let header_end = expected_len + format.header_digest_bytes();
        if bytes.len() < header_end {
            return Ok(None);
        }
        if format.header_digest
            && field(bytes, expected_len) != crc32c::crc32c(&bytes[..expected_len]).to_le_bytes()
        {
            return Err(Fatal::HeaderDigest);
        }
        let offset = usize::from(offset);
        let total = u32::from_le_bytes(total) as usize;
        let (consumed, len) = if total == header_end {
            (header_end, 0)
        } else {
            check((flags & DATA_DIGEST != 0) == format.data_digest, 1)?;
            check(offset >= header_end, 3)?;
            check(total > offset + format.data_digest_bytes(), 4)?;
            (offset, total - offset - format.data_digest_bytes())
        };
        if bytes.len() < consumed {
            return Ok(None);
        }
        let header = if kind == COMMAND_CAPSULE {
            Header::Capsule {
                command: Command(field(bytes, COMMON_BYTES)),
                len,
            }
        } else {
            check(
                len > 0 && u32::from_le_bytes(field(bytes, 16)) as usize == len,
                16,
            )?;
            let id = u16::from_le_bytes(field(bytes, 8));
            let tag = u16::from_le_bytes(field(bytes, 10));
            Header::Data {
                id,
                tag,
                offset: u32::from_le_bytes(field(bytes, 12)) as usize,
                len,
            }
        };
        self.buffer.advance(consumed);
        Ok(Some(header))
    }

    /// Appends the next `len` bytes to `destination`, which has room for them.
    pub(crate) fn expect(&mut self, format: Format, destination: Vec<u8>, len: usize) {
        self.segment = Segment::new(destination, len, format.data_digest);
    }

    /// Returns the destination once its data is complete, and whether the data digest matches.
    pub(crate) fn data(&mut self, format: Format) -> Option<(Vec<u8>, DataDigest)> {
        if !self.segment.fill(&mut self.buffer) || self.buffer.len() < format.data_digest_bytes() {
            return None;
        }
        let (data, start, digest) = self.segment.finish();
        self.after_large = data.len() - start >= LARGE;
        if digest.is_none_or(|digest| self.buffer.get_u32_le() == digest) {
            Some((data, DataDigest::Good))
        } else {
            Some((data, DataDigest::Bad))
        }
    }
}

fn check(is_valid: bool, at: u32) -> Result<(), Fatal> {
    if is_valid {
        Ok(())
    } else {
        Err(Fatal::Field(at))
    }
}
