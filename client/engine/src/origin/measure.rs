//! One measurement of the space that deleting each snapshot would free. Each part of each mirror is
//! counted on one replica.

use std::collections::BTreeMap;

use proto_base::id::{BlockIndex, Generation};
use proto_base::limits::BLOCK_SIZE;
use proto_frame::frame::{ReaderQuery, Reply};

use super::queries::{Answer, Query, Target};
use super::{ReadError, Source};

#[derive(Debug, Default)]
pub(super) struct Measure {
    bytes: BTreeMap<Generation, u64>,
}

impl Measure {
    pub fn start(&mut self, source: &Source, asks: &mut Vec<Query>) {
        self.bytes.clear();
        let what = ReaderQuery::Measure {
            block: BlockIndex(0),
        };
        asks.extend((0..source.mirrors.len()).map(|mirror| Query {
            target: Target { depth: 0, mirror },
            what,
        }));
    }

    pub fn on_answer(
        &mut self,
        source: &Source,
        query: Query,
        answer: Answer,
        asks: &mut Vec<Query>,
    ) -> Result<(), ReadError> {
        match answer {
            Answer::Reply(Reply::Usage { next, layers }) => {
                for (layer, blocks) in layers {
                    *self.bytes.entry(layer).or_default() += u64::from(blocks) * BLOCK_SIZE;
                }
                asks.extend(next.map(|block| Query {
                    what: ReaderQuery::Measure { block },
                    ..query
                }));
                Ok(())
            }
            Answer::Reply(_) => unreachable!("the reply fits"),
            Answer::Bad => {
                let offset = query.block().0.min(source.size / BLOCK_SIZE) * BLOCK_SIZE;
                Err(ReadError::Medium {
                    offset: source.stripe.volume_offset(query.target.mirror, offset),
                })
            }
            Answer::Deleted => Err(ReadError::Deleted),
        }
    }

    pub fn finish(self) -> BTreeMap<Generation, u64> {
        self.bytes
    }
}
