//! Splits a byte stream into frames. The socket's owner reads into [`FrameReader::space`].

use std::collections::VecDeque;

use bytes::buf::Limit;
use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::filling::Filling;
use super::{FrameError, HEADER_LEN, Header, Reply, Request, checksum_ahead};
use crate::runtime::workers;

/// Read size for the shared buffer after a small frame, so that one system call fetches many
/// frames.
const READ_ROOM: usize = 128 << 10;
/// Payloads of at least this size are read directly into a buffer of their own.
const LARGE: usize = 16 << 10;
/// Read size for the shared buffer at the start and after a large payload. Another large payload is
/// then likely, and any part of it that arrives with its header has to be copied.
const PEEK: usize = 4 << 10;
/// After a payload that is large enough for a worker, more of them are expected for this many
/// frames.
const BULK_FRAMES: u8 = 16;
/// A reply's body of at most this size is copied, which costs less than sharing the buffer.
const SHORT_BODY: usize = 32;

/// Reassembles frames from a byte stream.
#[derive(Debug, Default)]
pub struct FrameReader {
    common: BytesMut,
    large: Option<Large>,
    /// The last frame was a small one.
    after_small: bool,
    /// Frames left until large payloads are no longer expected.
    bulk_frames: u8,
    /// The frames from [`Self::split_ahead`].
    ahead: VecDeque<RawFrame>,
}

/// A frame whose payload is being read into a buffer of its own.
#[derive(Debug)]
struct Large {
    header: Header,
    body: Bytes,
    payload: Filling,
}

/// An undecoded frame whose header checksum and lengths have been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RawFrame {
    header: Header,
    body: Bytes,
    payload: Bytes,
}

impl FrameReader {
    /// The buffer for the next socket read, which is never full. Call [`request`](Self::request) or
    /// [`reply`](Self::reply) afterwards.
    pub fn space(&mut self) -> Limit<&mut (dyn BufMut + Send)> {
        if let Some(large) = &mut self.large {
            let room = large.payload.remaining_mut();
            return (&mut large.payload as &mut (dyn BufMut + Send)).limit(room);
        }
        let room = if self.after_small { READ_ROOM } else { PEEK };
        if self.common.capacity() - self.common.len() < room / 8 {
            self.common.reserve(room);
        }
        let room = room.min(self.common.capacity() - self.common.len());
        (&mut self.common as &mut (dyn BufMut + Send)).limit(room)
    }

    /// The next `bytes` bytes of a large payload, if it lacks as many.
    pub(crate) fn payload_room(&mut self, bytes: usize) -> Option<&mut [u8]> {
        self.large.as_mut()?.payload.missing().get_mut(..bytes)
    }

    /// The first `bytes` bytes of [`Self::payload_room`] have been written.
    pub(crate) fn advance_payload(&mut self, bytes: usize) {
        let large = self.large.as_mut().expect("a payload had room");
        large.payload.advance(bytes);
    }

    /// The next header, if it is complete and its payload is not being read yet.
    ///
    /// # Errors
    /// The bytes are not a valid frame.
    #[inline]
    pub fn peek(&self) -> Result<Option<Header>, FrameError> {
        self.common
            .first_chunk::<HEADER_LEN>()
            .map(Header::decode)
            .transpose()
    }

    /// The next request, once it is complete.
    ///
    /// # Errors
    /// The bytes are not a valid request. Do not use the reader again.
    pub fn request(&mut self) -> Result<Option<(Header, Request)>, FrameError> {
        let Some(RawFrame {
            header,
            body,
            payload,
        }) = self.next()?
        else {
            return Ok(None);
        };
        if header.is_reply {
            return Err(FrameError::Malformed("expected a request, got a reply"));
        }
        Ok(Some((header, Request::decode(&header, &body, payload)?)))
    }

    /// The next reply, once it is complete.
    ///
    /// # Errors
    /// The bytes are not a valid reply. Do not use the reader again.
    pub fn reply(&mut self) -> Result<Option<(Header, Reply)>, FrameError> {
        let frame = if self.ahead.is_empty() && self.large.is_none() {
            let Some(header) = self.peek()? else {
                return Ok(None);
            };
            if header.is_reply && self.has_small_frame(&header) {
                return Ok(Some((header, self.take_small_reply(&header)?)));
            }
            self.split_after(header)
        } else {
            self.next()?
        };
        let Some(RawFrame {
            header,
            body,
            payload,
        }) = frame
        else {
            return Ok(None);
        };
        if !header.is_reply {
            return Err(FrameError::Malformed("expected a reply, got a request"));
        }
        Ok(Some((header, Reply::decode(&header, &body, payload)?)))
    }

    /// Whether the frame that begins with `header` is complete, and has a short body and a small
    /// payload.
    fn has_small_frame(&self, header: &Header) -> bool {
        let body = header.body_len as usize;
        let payload = header.payload_len as usize;
        body <= SHORT_BODY && payload < LARGE && self.common.len() >= HEADER_LEN + body + payload
    }

    /// Removes and decodes a reply for which [`Self::has_small_frame`] holds.
    fn take_small_reply(&mut self, header: &Header) -> Result<Reply, FrameError> {
        let body_len = header.body_len as usize;
        let payload_len = header.payload_len as usize;
        self.bulk_frames = self.bulk_frames.saturating_sub(1);
        self.after_small = true;
        let mut body = [0; SHORT_BODY];
        if body_len > 0 {
            body[..body_len].copy_from_slice(&self.common[HEADER_LEN..HEADER_LEN + body_len]);
        }
        self.common.advance(HEADER_LEN + body_len);
        let payload = if payload_len == 0 {
            Bytes::new()
        } else {
            self.common.split_to(payload_len).freeze()
        };
        Reply::decode(header, &body[..body_len], payload)
    }

    /// Whether the stream has lately carried payloads that are large enough for a worker.
    pub(crate) fn is_bulk(&self) -> bool {
        self.bulk_frames > 0
    }

    /// Queues the complete frames, and checksums their payloads while those are in this CPU's
    /// cache.
    pub(crate) fn split_ahead(&mut self) -> Result<(), FrameError> {
        while let Some(frame) = self.split()? {
            self.ahead.push_back(RawFrame {
                payload: checksum_ahead(frame.payload),
                ..frame
            });
        }
        Ok(())
    }

    fn next(&mut self) -> Result<Option<RawFrame>, FrameError> {
        self.ahead
            .pop_front()
            .map_or_else(|| self.split(), |frame| Ok(Some(frame)))
    }

    /// Removes the next frame from the buffers. Small payloads are slices of the shared buffer.
    fn split(&mut self) -> Result<Option<RawFrame>, FrameError> {
        if let Some(large) = &mut self.large {
            if large.payload.has_remaining_mut() {
                return Ok(None);
            }
            let Large {
                header,
                body,
                payload,
            } = self.large.take().expect("seen above");
            self.after_small = false;
            return Ok(Some(RawFrame {
                header,
                body,
                payload: payload.finish(),
            }));
        }
        Ok(self.peek()?.and_then(|header| self.split_after(header)))
    }

    /// Like [`Self::split`], for a frame in the shared buffer whose header has been decoded.
    fn split_after(&mut self, header: Header) -> Option<RawFrame> {
        let body = header.body_len as usize;
        let payload = header.payload_len as usize;
        let whole = HEADER_LEN + body + payload;
        self.bulk_frames = if payload >= workers::LARGE_BYTES {
            BULK_FRAMES
        } else {
            self.bulk_frames.saturating_sub(1)
        };
        if self.common.len() >= whole {
            self.after_small = payload < LARGE;
            self.common.advance(HEADER_LEN);
            let mut take = |len: usize| {
                if len == 0 {
                    Bytes::new()
                } else {
                    self.common.split_to(len).freeze()
                }
            };
            let body = take(body);
            return Some(RawFrame {
                header,
                body,
                payload: take(payload),
            });
        }
        if payload < LARGE || self.common.len() < HEADER_LEN + body {
            self.common
                .reserve(whole.min(HEADER_LEN + body + LARGE) - self.common.len());
            return None;
        }
        let mut buffer = Filling::new(payload);
        self.common.advance(HEADER_LEN);
        let body = self.common.split_to(body).freeze();
        buffer.put_slice(&self.common);
        self.common.clear();
        self.large = Some(Large {
            header,
            body,
            payload: buffer,
        });
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proto_base::id::{AttachId, BlockIndex};
    use proto_base::limits::BLOCK_SIZE;

    use super::*;
    use crate::frame::{Encoded, Request, block_sums};

    fn write(tag: u64, blocks: usize) -> Encoded {
        let data = Bytes::from(vec![tag as u8; blocks * BLOCK_SIZE as usize]);
        let request = match blocks {
            0 => Request::Read {
                block: BlockIndex(tag),
                count: 1,
            },
            _ => Request::Write {
                block: BlockIndex(tag),
                fua: false,
                sums: block_sums(&data),
                data,
            },
        };
        request.encode(1, AttachId::default(), tag)
    }

    /// Feeds the stream to a reader in pieces of the given sizes, and checks every frame.
    fn read_all(stream: &[u8], sizes: &[usize], frames: &[Encoded]) {
        let mut reader = FrameReader::default();
        let mut rest = stream;
        let mut seen = 0;
        for size in sizes.iter().cycle() {
            let mut space = reader.space();
            assert!(space.has_remaining_mut(), "a reader without room");
            let n = (*size).min(rest.len()).min(space.remaining_mut());
            space.put_slice(&rest[..n]);
            rest = &rest[n..];
            while let Some(frame) = reader.next().expect("frames") {
                let sent = &frames[seen];
                assert_eq!(frame.header.encode()[..], sent.head[..HEADER_LEN]);
                assert_eq!(frame.body[..], sent.head[HEADER_LEN..]);
                assert_eq!(frame.payload, sent.payload);
                seen += 1;
            }
            if rest.is_empty() {
                break;
            }
        }
        assert_eq!(seen, frames.len());
    }

    proptest! {
        #[test]
        fn frames_survive_any_split_of_the_stream(
            blocks in proptest::collection::vec(prop_oneof![0usize..4, 3usize..70, Just(256)], 1..12),
            sizes in proptest::collection::vec(prop_oneof![1usize..100, 1usize..300_000], 1..8),
        ) {
            let frames: Vec<Encoded> = blocks.iter().enumerate().map(|(i, blocks)| write(i as u64, *blocks)).collect();
            let stream = frames.iter().flat_map(|f| [&f.head[..], &f.payload[..]]).collect::<Vec<_>>().concat();
            // Single bytes would be too slow for large frames.
            let least = stream.len() / 20_000 + 1;
            let sizes: Vec<usize> = sizes.into_iter().map(|size| size.max(least)).collect();
            read_all(&stream, &sizes, &frames);
        }
    }

    #[test]
    fn a_large_payload_is_copied_only_as_far_as_it_arrived_with_its_header() {
        let frame = write(1, 64);
        let mut reader = FrameReader::default();
        reader.space().put_slice(&frame.head);
        assert_eq!(reader.next(), Ok(None));
        let at = reader.space().chunk_mut().as_mut_ptr();
        reader.space().put_slice(&frame.payload);
        let read = reader.next().unwrap().expect("it is whole");
        assert_eq!(read.payload.as_ptr(), at.cast_const());
    }

    #[test]
    fn heads_that_share_a_buffer_equal_those_that_do_not() {
        let data = Bytes::from(vec![7; BLOCK_SIZE as usize]);
        let requests = [
            Request::Read {
                block: BlockIndex(1),
                count: 1,
            },
            Request::Write {
                block: BlockIndex(2),
                fua: true,
                sums: block_sums(&data),
                data,
            },
            Request::Ping,
        ];
        let mut heads = BytesMut::new();
        let attach = AttachId::default();
        let tagged = || (0..300u64).zip(requests.iter().cycle());
        let shared: Vec<_> = tagged()
            .map(|(tag, request)| request.encode_in(&mut heads, 1, attach, tag))
            .collect();
        assert!(
            tagged()
                .map(|(tag, request)| request.encode(1, attach, tag))
                .eq(shared)
        );
    }

    #[test]
    fn replies_of_every_size_keep_their_order_and_contents() {
        let read = |blocks: usize| {
            let data = Bytes::from(vec![blocks as u8; blocks * BLOCK_SIZE as usize]);
            Reply::Read {
                block: BlockIndex(3),
                sums: block_sums(&data),
                data,
            }
        };
        let sent = [1, 3, 4, 9, 1].map(read);
        let frames = sent
            .iter()
            .map(|reply| reply.encode(1, AttachId::default(), 7));
        let stream: Vec<u8> = frames
            .flat_map(|frame| [&frame.head[..], &frame.payload[..]].concat())
            .collect();
        let mut reader = FrameReader::default();
        let mut received = Vec::new();
        for byte in stream {
            reader.space().put_u8(byte);
            received.extend(reader.reply().unwrap().map(|(_, reply)| reply));
        }
        assert_eq!(received, sent);
    }

    #[test]
    fn an_invalid_frame_is_reported_at_once() {
        let mut reader = FrameReader::default();
        reader.space().put_slice(&[7; HEADER_LEN]);
        assert!(reader.next().is_err());
    }
}
