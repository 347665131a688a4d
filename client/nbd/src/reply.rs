//! Encodes the reply to a request. All integers are big-endian.
//!
//! ```text
//! simple   0 magic u32   4 error u32              8 cookie u64   16 a read's data
//! chunk    0 magic u32   4 flags u16   6 type u16   8 cookie u64   16 length u32   20 payload
//! ```

use std::ops::Range;

use bytes::{BufMut, Bytes};
use client_block::allocation::Allocation;

use crate::{Context, RequestError};

const SIMPLE_MAGIC: u32 = 0x6744_6698;
const CHUNK_MAGIC: u32 = 0x668e_33ef;
const FLAG_DONE: u16 = 1;
const TYPE_OFFSET_DATA: u16 = 1;
const TYPE_BLOCK_STATUS: u16 = 5;
const TYPE_ERROR: u16 = 0x8001;
/// The protocol's limit on strings.
const MAX_MESSAGE_BYTES: usize = 4096;

const STATE_HOLE_AND_ZERO: u32 = 3;
const STATE_DIRTY: u32 = 1;
/// How much is reported as mapped where nothing is known, before the client has to ask again.
const UNKNOWN_BYTES: u64 = 64 << 20;

/// The result of a successful request.
pub(crate) enum Answer {
    Done,
    Data { offset: u64, pieces: Vec<Bytes> },
    Maps(Vec<(Context, Vec<Extent>)>),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    len: u32,
    is_mapped: bool,
}

/// One or more extents from the start of `bytes`, and none beyond its end. A reader that skips the
/// unmapped ones must miss nothing, so an unknown range counts as mapped.
pub(crate) fn extents(map: &Allocation, bytes: &Range<u64>, max_extents: usize) -> Vec<Extent> {
    let extent = |run: Range<u64>, is_mapped| Extent {
        len: (run.end.min(bytes.end) - run.start) as u32,
        is_mapped,
    };
    let runs = map
        .runs(bytes.start)
        .take_while(|(run, _)| run.start < bytes.end)
        .take(max_extents);
    let mut extents: Vec<_> = runs
        .map(|(run, is_mapped)| extent(run, is_mapped))
        .collect();
    if extents.is_empty() {
        extents.push(extent(bytes.start..bytes.start + UNKNOWN_BYTES, true));
    }
    extents
}

/// Appends the start of the reply to `head`, and returns the data that follows it.
pub(crate) fn encode(
    cookie: u64,
    result: Result<Answer, RequestError>,
    is_structured: bool,
    head: &mut Vec<u8>,
) -> Vec<Bytes> {
    let mut data = Vec::new();
    match result {
        Ok(Answer::Done) => put_simple(head, 0, cookie),
        Ok(Answer::Data { offset, pieces }) => {
            if is_structured {
                let len = 8 + pieces.iter().map(Bytes::len).sum::<usize>();
                put_chunk(head, FLAG_DONE, TYPE_OFFSET_DATA, cookie, len);
                head.put_u64(offset);
            } else {
                put_simple(head, 0, cookie);
            }
            data = pieces;
        }
        Ok(Answer::Maps(maps)) => {
            for (i, (context, extents)) in maps.iter().enumerate() {
                let flags = if i + 1 == maps.len() { FLAG_DONE } else { 0 };
                put_chunk(
                    head,
                    flags,
                    TYPE_BLOCK_STATUS,
                    cookie,
                    4 + 8 * extents.len(),
                );
                head.put_u32(*context as u32);
                for extent in extents {
                    head.put_u32(extent.len);
                    head.put_u32(match context {
                        Context::Allocation if !extent.is_mapped => STATE_HOLE_AND_ZERO,
                        Context::DirtyBitmap if extent.is_mapped => STATE_DIRTY,
                        _ => 0,
                    });
                }
            }
        }
        Err(RequestError { errno, message }) if is_structured => {
            let message = &message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)];
            put_chunk(head, FLAG_DONE, TYPE_ERROR, cookie, 6 + message.len());
            head.put_u32(errno as u32);
            head.put_u16(message.len() as u16);
            head.put_slice(message.as_bytes());
        }
        Err(error) => put_simple(head, error.errno as u32, cookie),
    }
    data
}

fn put_simple(out: &mut Vec<u8>, error: u32, cookie: u64) {
    out.put_u32(SIMPLE_MAGIC);
    out.put_u32(error);
    out.put_u64(cookie);
}

fn put_chunk(out: &mut Vec<u8>, flags: u16, kind: u16, cookie: u64, payload_bytes: usize) {
    out.put_u32(CHUNK_MAGIC);
    out.put_u16(flags);
    out.put_u16(kind);
    out.put_u64(cookie);
    out.put_u32(payload_bytes as u32);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_stay_inside_the_request_and_unknown_ranges_are_mapped() {
        for (ends, bytes, max_extents, expected) in [
            (
                vec![4096, 8192, 16384],
                512..8704,
                9,
                vec![(3584, true), (4096, false), (512, true)],
            ),
            (vec![0, 8192, 16384], 512..8192, 9, vec![(7680, false)]),
            (vec![0, 8192, 16384], 0..16384, 1, vec![(8192, false)]),
            (vec![4096], 0..16384, 9, vec![(4096, true)]),
            (vec![], 512..1024, 9, vec![(512, true)]),
            (vec![], 0..1 << 30, 9, vec![(64 << 20, true)]),
        ] {
            let expected: Vec<_> = expected
                .into_iter()
                .map(|(len, is_mapped)| Extent { len, is_mapped })
                .collect();
            assert_eq!(
                extents(&Allocation { ends }, &bytes, max_extents),
                expected,
                "{bytes:?}"
            );
        }
    }
}
