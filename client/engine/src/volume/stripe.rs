//! RAID-0: chunk *c* of a volume of *w* mirrors lies in mirror *c mod w*, as its chunk *c / w*.

use std::ops::RangeInclusive;

use proto_base::limits::MAX_ALLOCATION_RUNS;

use crate::allocation::Allocation;

/// The geometry of a striped volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stripe {
    /// Bytes in a chunk, a multiple of the block size.
    pub chunk: u64,
    /// Number of mirrors.
    pub width: u64,
}

/// A byte range inside one mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The mirror's index in the stripe.
    pub mirror: usize,
    /// Byte offset within the mirror.
    pub offset: u64,
    /// Length in bytes.
    pub len: u64,
}

impl Stripe {
    /// Splits a range at chunk boundaries. The pieces are in volume order.
    pub fn pieces(self, offset: u64, len: u64) -> impl Iterator<Item = Piece> {
        let mut at = offset;
        let end = offset + len;
        std::iter::from_fn(move || {
            (at < end).then(|| {
                let chunk = at / self.chunk;
                let inside = at % self.chunk;
                let len = (self.chunk - inside).min(end - at);
                at += len;
                let offset = chunk / self.width * self.chunk + inside;
                Piece {
                    mirror: (chunk % self.width) as usize,
                    offset,
                    len,
                }
            })
        })
    }

    /// Maps a range to at most one piece per mirror, in no particular order. The part of a volume
    /// range that lies in one mirror is always contiguous there.
    pub fn spans(self, offset: u64, len: u64) -> Vec<Piece> {
        if len == 0 {
            return Vec::new();
        }
        let end = offset + len;
        (0..self.width)
            .filter_map(|mirror| {
                let from = self.bytes_before(offset, mirror);
                let to = self.bytes_before(end, mirror);
                (to > from).then_some(Piece {
                    mirror: mirror as usize,
                    offset: from,
                    len: to - from,
                })
            })
            .collect()
    }

    /// How many of the volume's first `offset` bytes lie in a mirror.
    pub(super) fn bytes_before(self, offset: u64, mirror: u64) -> u64 {
        let row = self.chunk * self.width;
        let inside = offset % row;
        offset / row * self.chunk + inside.saturating_sub(mirror * self.chunk).min(self.chunk)
    }

    /// Maps an offset in a mirror back to the volume.
    pub fn volume_offset(self, mirror: usize, offset: u64) -> u64 {
        (offset / self.chunk * self.width + mirror as u64) * self.chunk + offset % self.chunk
    }

    /// Maps a range of a mirror back to the volume, chunk by chunk. It leaves out what lies past
    /// `volume_bytes`.
    pub(super) fn volume_ranges(self, piece: Piece, volume_bytes: u64) -> Vec<RangeInclusive<u64>> {
        let mut ranges = Vec::new();
        for part in (Self { width: 1, ..self }).pieces(piece.offset, piece.len) {
            let first = self.volume_offset(piece.mirror, part.offset);
            if first < volume_bytes {
                ranges.push(first..=(first + part.len).min(volume_bytes) - 1);
            }
        }
        ranges
    }

    /// The allocation of a volume range, from that of each mirror's [span](Self::spans). It ends
    /// where the first mirror's knowledge does.
    pub fn merge(self, offset: u64, len: u64, mirrors: &[(usize, Allocation)]) -> Allocation {
        let mut ends = Vec::<u64>::new();
        let mut at = offset;
        let end = offset + len;
        while at < end && ends.len() < MAX_ALLOCATION_RUNS {
            let run_end = |(mirror, known): &(usize, Allocation)| {
                let from = self.bytes_before(at, *mirror as u64);
                self.volume_offset(*mirror, known.end_of(ends.len().is_multiple_of(2), from))
            };
            let next = mirrors.iter().map(run_end).fold(end, u64::min);
            if next == at && !ends.is_empty() {
                break;
            }
            ends.push(next);
            at = next;
        }
        Allocation { ends }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_range_across_three_chunks_is_three_pieces() {
        let stripe = Stripe {
            chunk: 8192,
            width: 2,
        };
        let pieces: Vec<_> = stripe
            .pieces(4096, 16384)
            .map(|p| (p.mirror, p.offset, p.len))
            .collect();
        assert_eq!(pieces, [(0, 4096, 4096), (1, 0, 8192), (0, 8192, 4096)]);
        let spans: Vec<_> = stripe
            .spans(4096, 16384)
            .iter()
            .map(|p| (p.mirror, p.offset, p.len))
            .collect();
        assert_eq!(spans, [(0, 4096, 8192), (1, 0, 8192)]);
    }

    #[test]
    fn a_range_of_a_mirror_maps_to_its_chunks_within_the_volume() {
        let stripe = Stripe {
            chunk: 100,
            width: 2,
        };
        assert_eq!(
            stripe.volume_ranges(
                Piece {
                    mirror: 1,
                    offset: 50,
                    len: 200
                },
                380
            ),
            [150..=199, 300..=379]
        );
    }

    proptest! {
        #[test]
        fn merged_runs_agree_with_every_mirror(
            width in 1u64..5, chunk in 1u64..4, offset in 0u64..20, len in 1u64..30,
            lengths in proptest::collection::vec((0u64..4, proptest::collection::vec(1u64..6, 1..6)), 4),
        ) {
            let stripe = Stripe { chunk, width };
            let known = |span: &Piece| {
                let (first, rest) = &lengths[span.mirror];
                let mut ends = vec![span.offset + first];
                for len in rest {
                    ends.push(ends[ends.len() - 1] + len);
                }
                (span.mirror, Allocation { ends })
            };
            let mirrors: Vec<_> = stripe.spans(offset, len).iter().map(known).collect();
            let state = |at| {
                let piece = stripe.pieces(at, 1).next()?;
                let (_, known) = mirrors.iter().find(|(mirror, _)| *mirror == piece.mirror)?;
                known.runs(piece.offset).next().map(|(_, mapped)| mapped)
            };
            let merged = stripe.merge(offset, len, &mirrors);
            let found: Vec<_> = merged.runs(offset).flat_map(|(run, mapped)| run.map(move |_| mapped)).collect();
            prop_assert_eq!(found, (offset..offset + len).map_while(state).collect::<Vec<_>>());
        }

        #[test]
        fn pieces_and_spans_cover_the_same_bytes(
            width in 1u64..6, chunk in 1u64..4, offset in 0u64..200, len in 0u64..200,
        ) {
            let stripe = Stripe { chunk: chunk * 4096, width };
            let offset = offset * 512;
            let len = len * 512;
            let mut at = offset;
            let mut by_mirror = vec![(u64::MAX, 0, 0); width as usize];
            for p in stripe.pieces(offset, len) {
                prop_assert_eq!(stripe.volume_offset(p.mirror, p.offset), at);
                at += p.len;
                let m = &mut by_mirror[p.mirror];
                *m = (m.0.min(p.offset), m.1.max(p.offset + p.len), m.2 + p.len);
            }
            prop_assert_eq!(at, offset + len);
            for span in stripe.spans(offset, len) {
                let m = &mut by_mirror[span.mirror];
                prop_assert_eq!((span.offset, span.offset + span.len, span.len), *m);
                *m = (u64::MAX, 0, 0);
            }
            prop_assert!(by_mirror.iter().all(|m| m.2 == 0));
        }
    }
}
