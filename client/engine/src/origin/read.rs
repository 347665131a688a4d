//! One read: collects its blocks from the mirrors of each source in turn (S11).

use std::ops::Range;

use bytes::Bytes;
use proto_base::id::BlockIndex;
use proto_base::limits::{BLOCK_SIZE, REGION_SIZE};
use proto_frame::frame::{ReaderQuery, Reply};
use proto_frame::runtime::buffer;

use super::queries::{Answer, Query, Target, is_absent};
use super::{ReadError, Source};

const BLOCK: usize = BLOCK_SIZE as usize;

#[derive(Debug)]
pub(super) struct Read {
    bytes: Range<u64>,
    /// The data so far, by offset in the volume. What no piece covers in the end is zeroes.
    pieces: Vec<(u64, Bytes)>,
}

impl Read {
    pub fn new(bytes: Range<u64>) -> Self {
        Self {
            bytes,
            pieces: Vec::new(),
        }
    }

    pub fn start(&mut self, sources: &[Source], asks: &mut Vec<Query>) -> Result<(), ReadError> {
        self.pieces.clear();
        ask(sources, 0, self.bytes.clone(), asks)
    }

    pub fn on_answer(
        &mut self,
        sources: &[Source],
        query: Query,
        answer: Answer,
        asks: &mut Vec<Query>,
    ) -> Result<(), ReadError> {
        let ReaderQuery::Read {
            layer,
            block,
            count,
        } = query.what
        else {
            unreachable!("a read asks only for data")
        };
        let Target { depth, mirror } = query.target;
        let offset_of = |at: usize| {
            sources[depth]
                .stripe
                .volume_offset(mirror, (block.0 + at as u64) * BLOCK_SIZE)
        };
        let reply = match answer {
            Answer::Reply(reply) => reply,
            Answer::Deleted => return Err(ReadError::Deleted),
            Answer::Bad if count == 1 => {
                return Err(ReadError::Medium {
                    offset: offset_of(0),
                });
            }
            Answer::Bad => {
                let single = |block| ReaderQuery::Read {
                    layer,
                    block: BlockIndex(block),
                    count: 1,
                };
                asks.extend((block.0..block.0 + u64::from(count)).map(|block| Query {
                    what: single(block),
                    ..query
                }));
                return Ok(());
            }
        };
        let (Reply::Read { data, .. } | Reply::Partial { data, .. }) = &reply else {
            unreachable!("the reply fits")
        };
        // A run ends where the blocks change between absent and present, and where the volume
        // continues in another mirror.
        let mut start = 0;
        for end in 1..=count as usize {
            let continues = is_absent(&reply, end) == is_absent(&reply, start)
                && offset_of(end) == offset_of(end - 1) + BLOCK_SIZE;
            if continues && end < count as usize {
                continue;
            }
            if is_absent(&reply, start) {
                ask(
                    sources,
                    depth + 1,
                    offset_of(start)..offset_of(end - 1) + BLOCK_SIZE,
                    asks,
                )?;
            } else {
                self.pieces
                    .push((offset_of(start), data.slice(start * BLOCK..end * BLOCK)));
            }
            start = end;
        }
        Ok(())
    }

    pub fn finish(self) -> Bytes {
        let len = (self.bytes.end - self.bytes.start) as usize;
        if let [(_, whole)] = &self.pieces[..]
            && whole.len() == len
        {
            return whole.clone();
        }
        let mut joined = buffer::take(len);
        joined.resize(len, 0);
        for (offset, piece) in self.pieces {
            joined[(offset - self.bytes.start) as usize..][..piece.len()].copy_from_slice(&piece);
        }
        buffer::freeze(joined)
    }
}

/// Asks the source at `depth` for a range of the volume, with one query for each region of each
/// mirror.
fn ask(
    sources: &[Source],
    depth: usize,
    bytes: Range<u64>,
    asks: &mut Vec<Query>,
) -> Result<(), ReadError> {
    let source = &sources[depth];
    let len = bytes.end.min(source.size).saturating_sub(bytes.start);
    if len > 0 && source.damaged {
        return Err(ReadError::Medium {
            offset: bytes.start,
        });
    }
    for span in source.stripe.spans(bytes.start, len) {
        let mut at = span.offset;
        while at < span.offset + span.len {
            let end = (at + 1)
                .next_multiple_of(REGION_SIZE)
                .min(span.offset + span.len);
            let block = BlockIndex(at / BLOCK_SIZE);
            let count = ((end - at) / BLOCK_SIZE) as u32;
            let what = ReaderQuery::Read {
                layer: source.layer,
                block,
                count,
            };
            asks.push(Query {
                target: Target {
                    depth,
                    mirror: span.mirror,
                },
                what,
            });
            at = end;
        }
    }
    Ok(())
}
