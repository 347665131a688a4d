//! Frame bodies, which are little-endian fields followed by a CRC-32.

use bytes::{BufMut, Bytes, BytesMut};
use uuid::Uuid;

use super::checksums::{crc32, empty_checksums};
use super::{Encoded, FrameError, HEADER_LEN, Header};

/// The size of a buffer that heads share.
const SHARED_BYTES: usize = 4 << 10;

/// Assembles a frame, and fills in the header's lengths and the body's checksum.
pub(super) fn assemble(
    header: Header,
    payload: Bytes,
    body_hint: usize,
    fill: impl FnOnce(&mut BytesMut),
) -> Encoded {
    assemble_in(None, header, payload, body_hint, fill)
}

/// Like [`assemble`]. With `shared`, an empty buffer, the head is a slice of that buffer.
pub(super) fn assemble_in(
    shared: Option<&mut BytesMut>,
    header: Header,
    payload: Bytes,
    body_hint: usize,
    fill: impl FnOnce(&mut BytesMut),
) -> Encoded {
    // The capacity is exact for reads, writes and their replies, so freezing the buffer does not
    // allocate.
    let crc = if body_hint > 0 { 4 } else { 0 };
    let len = HEADER_LEN + body_hint + crc;
    let head = if let Some(shared) = shared {
        if shared.capacity() < len {
            shared.reserve(len.max(SHARED_BYTES));
        }
        put_head(shared, header, payload.len(), fill);
        shared.split()
    } else {
        let mut head = BytesMut::with_capacity(len);
        put_head(&mut head, header, payload.len(), fill);
        head
    };
    Encoded {
        head: head.freeze(),
        payload,
    }
}

fn put_head(
    head: &mut BytesMut,
    mut header: Header,
    payload_len: usize,
    fill: impl FnOnce(&mut BytesMut),
) {
    head.extend_from_slice(&[0; HEADER_LEN]);
    fill(head);
    let body = head.len() - HEADER_LEN;
    if body > 0 {
        let crc = crc32(&head[HEADER_LEN..]);
        head.extend_from_slice(&crc.to_le_bytes());
        header.body_len = body as u32 + 4;
    }
    header.payload_len = payload_len as u32;
    head[..HEADER_LEN].copy_from_slice(&header.encode());
}

/// Reads a body whose checksum has been verified.
pub(super) struct BodyReader<'a> {
    rest: &'a [u8],
    what: &'static str,
}

impl<'a> BodyReader<'a> {
    /// Verifies the checksum and strips it. An absent body is an empty one.
    pub(super) fn new(body: &'a [u8], what: &'static str) -> Result<Self, FrameError> {
        if body.is_empty() {
            return Ok(Self { rest: body, what });
        }
        let (rest, crc) = body
            .split_last_chunk::<4>()
            .ok_or(FrameError::Malformed(what))?;
        let found = u32::from_le_bytes(*crc);
        let computed = crc32(rest);
        if found != computed {
            return Err(FrameError::BodyCrc { found, computed });
        }
        Ok(Self { rest, what })
    }

    pub(super) fn bytes(&mut self, n: usize) -> Result<&'a [u8], FrameError> {
        let (head, rest) = self
            .rest
            .split_at_checked(n)
            .ok_or(FrameError::Malformed(self.what))?;
        self.rest = rest;
        Ok(head)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], FrameError> {
        Ok(self.bytes(N)?.try_into().expect("split at N"))
    }
    pub(super) fn u8(&mut self) -> Result<u8, FrameError> {
        Ok(self.array::<1>()?[0])
    }
    pub(super) fn bool(&mut self) -> Result<bool, FrameError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(FrameError::Malformed(self.what)),
        }
    }
    pub(super) fn u16(&mut self) -> Result<u16, FrameError> {
        Ok(u16::from_le_bytes(self.array()?))
    }
    pub(super) fn u32(&mut self) -> Result<u32, FrameError> {
        Ok(u32::from_le_bytes(self.array()?))
    }
    /// Reads a trailing field that older versions omit. It is 0 if absent.
    pub(super) fn later_u64(&mut self) -> Result<u64, FrameError> {
        if self.rest.is_empty() {
            Ok(0)
        } else {
            self.u64()
        }
    }
    pub(super) fn u64(&mut self) -> Result<u64, FrameError> {
        Ok(u64::from_le_bytes(self.array()?))
    }
    pub(super) fn uuid(&mut self) -> Result<Uuid, FrameError> {
        Ok(Uuid::from_bytes(self.array()?))
    }
    /// Reads a string of at most `limit` bytes with a 16-bit length prefix.
    pub(super) fn text(&mut self, limit: usize) -> Result<String, FrameError> {
        let n = usize::from(self.u16()?);
        if n > limit {
            return Err(FrameError::TooLong {
                what: self.what,
                found: n as u64,
                limit: limit as u64,
            });
        }
        let bytes = self.bytes(n)?;
        std::str::from_utf8(bytes)
            .map(str::to_owned)
            .map_err(|_| FrameError::Malformed(self.what))
    }
    /// Reads the rest of the body as exactly `n` checksums.
    pub(super) fn checksums(&mut self, n: u32) -> Result<Vec<u32>, FrameError> {
        let bytes = self.bytes(n as usize * 4)?;
        let mut checksums = empty_checksums(n as usize);
        checksums.extend(
            bytes
                .as_chunks::<4>()
                .0
                .iter()
                .map(|b| u32::from_le_bytes(*b)),
        );
        Ok(checksums)
    }
    /// Fails unless the whole body has been read.
    pub(super) fn end(self) -> Result<(), FrameError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(FrameError::Malformed(self.what))
        }
    }
    pub(super) fn remaining(&self) -> usize {
        self.rest.len()
    }
}

pub(super) fn put_text(out: &mut BytesMut, text: &str) {
    out.put_u16_le(u16::try_from(text.len()).expect("names are short"));
    out.put_slice(text.as_bytes());
}
