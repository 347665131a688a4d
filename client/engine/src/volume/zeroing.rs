//! Which parts of a discard, or of a write of zeroes, a clone's replicas must carry out (S11).
//!
//! A replica records every absent block that it zeroes, because only the gateway can see what the
//! origin holds there. A block that the clone has never written, and that is unmapped in the
//! origin, reads as zeroes already and is left alone.
//!
//! ```text
//! ask the mirrors what the clone has written ─► ask the origin what it maps ─► zero all other blocks ─► next round
//! ```
//!
//! The mirrors answer under the rules of a read (R3, R4), and an origin never changes. For the
//! blocks that are left alone, the request thus takes effect at that answer, and leaves nothing to
//! make durable (R9).

use std::ops::Range;

use proto_base::limits::BLOCK_SIZE;
use proto_base::mutant::{self, Mutant};

use super::stripe::{Piece, Stripe};
use crate::allocation::Allocation;

/// One round covers at least this much, even if fragmentation ends the answers earlier.
const MIN_ROUND_BYTES: u64 = 8 << 20;

/// What the session must do next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Answer each span with [`Zeroing::on_written`].
    AskMirrors(Vec<Piece>),
    /// Answer it with [`Zeroing::on_mapped`].
    AskOrigin(Range<u64>),
    Zero(Vec<Range<u64>>),
}

#[derive(Debug)]
enum Stage {
    Idle,
    AskingMirrors {
        answers: Vec<(usize, Allocation)>,
        left: usize,
    },
    AskingOrigin {
        written: Allocation,
        since: u64,
    },
    Answered {
        written: Allocation,
        mapped: Allocation,
    },
}

/// One request. All ranges are bytes of the volume.
#[derive(Debug)]
pub(super) struct Zeroing {
    rest: Range<u64>,
    stripe: Stripe,
    origin_bytes: u64,
    stage: Stage,
}

impl Zeroing {
    pub fn new(bytes: Range<u64>, stripe: Stripe, origin_bytes: u64) -> Self {
        Self {
            rest: bytes,
            stripe,
            origin_bytes: origin_bytes.next_multiple_of(BLOCK_SIZE),
            stage: Stage::Idle,
        }
    }

    /// The bytes that no round has covered yet.
    pub fn rest(&self) -> Range<u64> {
        self.rest.clone()
    }

    /// When the origin was asked, while its answer is missing.
    pub fn awaits_origin_since(&self) -> Option<u64> {
        if let Stage::AskingOrigin { since, .. } = self.stage {
            Some(since)
        } else {
            None
        }
    }

    /// The blocks that a round asks about. They lie all inside the origin, or all beyond its end.
    fn round(&self) -> Range<u64> {
        let start = self.rest.start / BLOCK_SIZE * BLOCK_SIZE;
        let end = self.rest.end.next_multiple_of(BLOCK_SIZE);
        start..if start < self.origin_bytes {
            end.min(self.origin_bytes)
        } else {
            end
        }
    }

    /// Returns `None` while an answer is missing, and once the request is covered.
    pub fn next_step(&mut self, now: u64) -> Option<Step> {
        let round = self.round();
        match std::mem::replace(&mut self.stage, Stage::Idle) {
            Stage::Idle if !self.rest.is_empty() => {
                let spans = self.stripe.spans(round.start, round.end - round.start);
                self.stage = Stage::AskingMirrors {
                    answers: Vec::new(),
                    left: spans.len(),
                };
                Some(Step::AskMirrors(spans))
            }
            Stage::AskingMirrors { answers, left: 0 } => {
                let written = self
                    .stripe
                    .merge(round.start, round.end - round.start, &answers);
                let last_hole = holes(&written, round.start).last();
                match last_hole {
                    Some(hole)
                        if round.start < self.origin_bytes
                            && !mutant::is(Mutant::ZeroingIgnoresOrigin) =>
                    {
                        self.stage = Stage::AskingOrigin {
                            written,
                            since: now,
                        };
                        Some(Step::AskOrigin(round.start..hole.end))
                    }
                    // Either the clone has written every block, or the origin is too short to hold
                    // any of them.
                    _ => Some(self.end_round(
                        &written,
                        &Allocation {
                            ends: vec![round.start, round.end],
                        },
                    )),
                }
            }
            Stage::Answered { written, mapped } => Some(self.end_round(&written, &mapped)),
            waiting => {
                self.stage = waiting;
                None
            }
        }
    }

    /// `written` is in the mirror's offsets. An empty one says that nothing is known.
    pub fn on_written(&mut self, mirror: usize, written: Allocation) {
        if let Stage::AskingMirrors { answers, left } = &mut self.stage {
            answers.push((mirror, written));
            *left -= 1;
        }
    }

    /// An empty `mapped` says that nothing is known.
    pub fn on_mapped(&mut self, mapped: Allocation) {
        if let Stage::AskingOrigin { written, .. } = &mut self.stage {
            self.stage = Stage::Answered {
                written: std::mem::take(written),
                mapped,
            };
        }
    }

    /// Zeroes every block of the round that is not known to be both unwritten and unmapped.
    fn end_round(&mut self, written: &Allocation, mapped: &Allocation) -> Step {
        let round = self.round();
        let known_end = |answer: &Allocation| {
            answer
                .ends
                .last()
                .map_or(0, |end| end / BLOCK_SIZE * BLOCK_SIZE)
        };
        let end = known_end(written)
            .min(known_end(mapped))
            .max(round.start + MIN_ROUND_BYTES);
        let end = end.min(round.end).min(self.rest.end);
        let mut ranges = Vec::new();
        let mut at = self.rest.start;
        for unwritten in holes(written, round.start) {
            for unmapped in holes(mapped, round.start) {
                let empty = unwritten.start.max(unmapped.start).max(at)
                    ..unwritten.end.min(unmapped.end).min(end);
                if !empty.is_empty() {
                    ranges.push(at..empty.start);
                    at = empty.end;
                }
            }
        }
        ranges.push(at..end);
        ranges.retain(|range| !range.is_empty());
        self.rest.start = end;
        Step::Zero(ranges)
    }
}

/// The whole blocks of the unmapped runs.
fn holes(allocation: &Allocation, from: u64) -> impl Iterator<Item = Range<u64>> {
    let unmapped = allocation.runs(from).filter(|(_, is_mapped)| !is_mapped);
    let blocks = unmapped
        .map(|(run, _)| run.start.next_multiple_of(BLOCK_SIZE)..run.end / BLOCK_SIZE * BLOCK_SIZE);
    blocks.filter(|hole| !hole.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;
    const SECTOR: u64 = 512;
    const ONE_MIRROR: Stripe = Stripe {
        chunk: MIB,
        width: 1,
    };

    /// The answer about `bytes`, with at most `most_runs` runs.
    fn answer(bytes: Range<u64>, most_runs: usize, is_mapped: impl Fn(u64) -> bool) -> Allocation {
        let mut ends = vec![bytes.start];
        for at in bytes.step_by(BLOCK_SIZE as usize) {
            if is_mapped(at) != ends.len().is_multiple_of(2) {
                ends.pop();
            }
            ends.push(at + BLOCK_SIZE);
        }
        ends.truncate(most_runs);
        Allocation { ends }
    }

    /// Returns the ranges to zero, and the number of questions to the origin.
    fn run(
        mut zeroing: Zeroing,
        most_runs: usize,
        is_written: impl Fn(u64) -> bool,
        is_mapped: impl Fn(u64) -> bool,
    ) -> (Vec<Range<u64>>, usize) {
        let stripe = zeroing.stripe;
        let mut zeroed = Vec::new();
        let mut questions = 0;
        for _ in 0..1_000 {
            match zeroing.next_step(0) {
                None => break,
                Some(Step::AskMirrors(spans)) => {
                    for Piece {
                        mirror,
                        offset,
                        len,
                    } in spans
                    {
                        let is_written = |at| is_written(stripe.volume_offset(mirror, at));
                        zeroing.on_written(
                            mirror,
                            answer(offset..offset + len, most_runs, is_written),
                        );
                    }
                }
                Some(Step::AskOrigin(bytes)) => {
                    assert!(bytes.end <= zeroing.origin_bytes);
                    questions += 1;
                    zeroing.on_mapped(answer(bytes, most_runs, &is_mapped));
                }
                Some(Step::Zero(ranges)) => zeroed.extend(ranges),
            }
        }
        assert!(zeroing.rest().is_empty());
        (zeroed, questions)
    }

    #[test]
    fn origin_is_not_asked_about_written_blocks_or_beyond_its_end() {
        let (zeroed, questions) = run(
            Zeroing::new(0..4 * MIB, ONE_MIRROR, 2 * MIB),
            64,
            |at| at < 3 * MIB,
            |_| true,
        );
        assert_eq!((zeroed, questions), (vec![0..2 * MIB, 2 * MIB..3 * MIB], 0));
    }

    #[test]
    fn fragmentation_does_not_multiply_the_rounds() {
        let is_odd = |at: u64| at / BLOCK_SIZE % 2 == 1;
        let (_, questions) = run(
            Zeroing::new(0..32 * MIB, ONE_MIRROR, 32 * MIB),
            64,
            is_odd,
            |_| false,
        );
        assert_eq!(questions, 4);
    }

    proptest! {
        #[test]
        fn only_sectors_that_read_as_zeroes_are_left_alone(
            width in 1u64..4, chunk in 1u64..4, first in 0u64..100, count in 1u64..140, origin_blocks in 0u64..32,
            written in any::<u32>(), mapped in any::<u32>(), most_runs in prop_oneof![0usize..4, Just(64)],
        ) {
            let has = |bits: u32, at: u64| bits >> (at / BLOCK_SIZE) & 1 == 1;
            let origin_bytes = origin_blocks * BLOCK_SIZE;
            let is_mapped = |at| at < origin_bytes && has(mapped, at);
            let bytes = first * SECTOR..(first + count) * SECTOR;
            let zeroing = Zeroing::new(bytes.clone(), Stripe { chunk: chunk * BLOCK_SIZE, width }, origin_bytes);
            let (zeroed, _) = run(zeroing, most_runs, |at| has(written, at), is_mapped);
            for at in (0..32 * BLOCK_SIZE).step_by(SECTOR as usize) {
                let times = zeroed.iter().filter(|range| range.contains(&at)).count();
                let least = usize::from(bytes.contains(&at) && (has(written, at) || is_mapped(at)));
                let most = if most_runs == 64 { least } else { usize::from(bytes.contains(&at)) };
                prop_assert!((least..=most).contains(&times), "byte {} is zeroed {} times", at, times);
            }
        }
    }
}
