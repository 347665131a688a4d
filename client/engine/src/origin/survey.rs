//! One question about which blocks hold data, or have changed. Wherever the answer is in doubt, the
//! blocks count as mapped.

use std::collections::BTreeMap;
use std::ops::Range;

use proto_base::id::{BlockIndex, Generation};
use proto_base::limits::{BLOCK_SIZE, MAX_ALLOCATION_RUNS, MAX_QUERY_BLOCKS, REGION_SIZE};
use proto_frame::frame::{ReaderQuery, Reply};

use super::queries::{Answer, Query, Target};
use super::{ReadError, Source};
use crate::allocation::Allocation;

#[derive(Debug)]
pub(super) struct Survey {
    bytes: Range<u64>,
    since: Option<Generation>,
    /// What the mirrors of the source at each depth have said, in their own offsets.
    mirrors: BTreeMap<usize, Vec<(usize, Allocation)>>,
}

impl Survey {
    pub fn new(bytes: Range<u64>, since: Option<Generation>) -> Self {
        let end = bytes.end.min(
            bytes
                .start
                .saturating_add(u64::from(MAX_QUERY_BLOCKS) * BLOCK_SIZE),
        );
        Self {
            bytes: bytes.start..end,
            since,
            mirrors: BTreeMap::new(),
        }
    }

    /// The sources that matter, each with its depth and the length of its part of the range. Two
    /// snapshots of one volume have the same origin.
    fn parts<'a>(
        &self,
        sources: &'a [Source],
    ) -> impl Iterator<Item = (usize, &'a Source, u64)> + use<'a> {
        let start = self.bytes.start;
        let mut end = self.bytes.end;
        let depths = if self.since.is_some() {
            1
        } else {
            sources.len()
        };
        sources
            .iter()
            .take(depths)
            .enumerate()
            .filter_map(move |(depth, source)| {
                end = end.min(source.size);
                (end > start).then(|| (depth, source, end - start))
            })
    }

    pub fn start(&mut self, sources: &[Source], asks: &mut Vec<Query>) -> Result<(), ReadError> {
        self.mirrors.clear();
        for (depth, source, len) in self.parts(sources) {
            if source.damaged && self.since.is_some() {
                return Err(ReadError::Medium {
                    offset: self.bytes.start,
                });
            }
            if source.damaged {
                continue;
            }
            for span in source.stripe.spans(self.bytes.start, len) {
                let block = BlockIndex(span.offset / BLOCK_SIZE);
                let count = (span.len / BLOCK_SIZE) as u32;
                let what = if self.since.is_none() && depth + 1 == sources.len() {
                    ReaderQuery::Mapped {
                        layer: source.layer,
                        block,
                        count,
                    }
                } else {
                    ReaderQuery::Changes {
                        layer: source.layer,
                        since: self.since,
                        block,
                        count,
                    }
                };
                asks.push(Query {
                    target: Target {
                        depth,
                        mirror: span.mirror,
                    },
                    what,
                });
            }
        }
        Ok(())
    }

    pub fn on_answer(&mut self, query: Query, answer: Answer) -> Result<(), ReadError> {
        let mut at = query.block().0 * BLOCK_SIZE;
        let ends = match answer {
            Answer::Reply(Reply::Allocation { runs, .. }) => {
                let end_of = |run: u32| {
                    at += u64::from(run) * BLOCK_SIZE;
                    at
                };
                runs.into_iter().map(end_of).collect()
            }
            Answer::Reply(_) => unreachable!("the reply fits"),
            Answer::Bad => vec![(at + 1).next_multiple_of(REGION_SIZE)],
            Answer::Deleted => return Err(ReadError::Deleted),
        };
        self.mirrors
            .entry(query.target.depth)
            .or_default()
            .push((query.target.mirror, Allocation { ends }));
        Ok(())
    }

    /// The union of the sources' mapped runs, as far as all of them are known.
    pub fn finish(self, sources: &[Source]) -> Allocation {
        let start = self.bytes.start;
        let mut known_end = self.bytes.end;
        let mut mapped = Vec::new();
        for (depth, source, len) in self.parts(sources) {
            let allocation = match self.mirrors.get(&depth) {
                Some(mirrors) => source.stripe.merge(start, len, mirrors),
                // A damaged source was not asked.
                None => Allocation {
                    ends: vec![start + len],
                },
            };
            if let Some(end) = allocation.ends.last().filter(|end| **end < start + len) {
                known_end = known_end.min(*end);
            }
            mapped.extend(
                allocation
                    .runs(start)
                    .filter(|(_, is_mapped)| *is_mapped)
                    .map(|(run, _)| run),
            );
        }
        mapped.sort_unstable_by_key(|run| run.start);
        let mut ends = vec![start];
        for run in mapped.into_iter().filter(|run| run.start < known_end) {
            let end = run.end.min(known_end);
            match ends.last_mut().filter(|last| run.start <= **last) {
                Some(last) => *last = end.max(*last),
                None => ends.extend([run.start, end]),
            }
        }
        if ends.last() != Some(&known_end) {
            ends.push(known_end);
        }
        ends.truncate(MAX_ALLOCATION_RUNS);
        Allocation { ends }
    }
}
