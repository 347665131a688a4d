//! Finds the blocks that read as zeroes in a layer (S6). A replica may hold such a block as data,
//! as a zero version, or not at all if the parent layer reads as zeroes. Each form has its own
//! hash, and nodes of all releases must agree on those hashes, so the gateway recognises the three
//! as equal.

use std::collections::BTreeMap;

use highway::{HighwayHash, HighwayHasher, Key};
use proto_base::catalogue::Catalogue;
use proto_base::id::Generation;
use proto_base::limits::BLOCK_SIZE;
use proto_frame::frame::BlockHash;

use crate::mirror::block_mask::BlockMask;

/// For each layer that a run has compared, the blocks that read as zeroes on every participant.
#[derive(Debug, Default)]
pub struct Zeroes(BTreeMap<Generation, BlockMask>);

impl Zeroes {
    pub fn insert(&mut self, layer: Generation, blocks: BlockMask) {
        self.0.insert(layer, blocks);
    }

    /// The blocks that are known to read as zeroes in the parent of `layer`. A thorough run skips
    /// only layers without versions in its region. Any other run also skips layers whose contents
    /// it does not know.
    pub fn below(&self, catalogue: &Catalogue, layer: Generation, is_thorough: bool) -> BlockMask {
        let parent = |id: &Generation| catalogue.layer(*id)?.parent;
        let ancestors = std::iter::successors(parent(&layer), parent);
        let mut known = ancestors.take(if is_thorough {
            catalogue.layers.len()
        } else {
            1
        });
        known
            .find_map(|id| self.0.get(&id).copied())
            .unwrap_or_default()
    }
}

/// The blocks that read as zeroes on one replica, from its hashes under `key` and from
/// [`Zeroes::below`].
pub fn find(hashes: &[BlockHash], key: &[u8; 32], below: BlockMask) -> BlockMask {
    let of_zeroes = hash_of_zeroes(key);
    let mut zeroes = BlockMask::default();
    for (i, block) in hashes
        .iter()
        .enumerate()
        .filter(|(_, block)| block.intact && block.readable)
    {
        let is_zero = if block.absent {
            below.contains(i)
        } else {
            !block.allocated || block.hash == of_zeroes
        };
        if is_zero {
            zeroes.insert(i);
        }
    }
    zeroes
}

/// A replica's hash of a block of zeroes. The checksum is too short to prove that a block holds
/// them (R7).
fn hash_of_zeroes(key: &[u8; 32]) -> [u8; 16] {
    let key = Key(std::array::from_fn(|i| {
        u64::from_le_bytes(key.as_chunks().0[i])
    }));
    let [low, high] = HighwayHasher::new(key).hash128(&[0; BLOCK_SIZE as usize]);
    (u128::from(high) << 64 | u128::from(low)).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use proto_base::catalogue::Snapshot;
    use proto_base::id::{BlockIndex, Epoch, ReplicaId};
    use proto_frame::frame::{KnownSum, zero_block_sum};
    use uuid::Uuid;

    use super::super::planner::{Candidate, Plan, Rank, Region, plan};
    use super::*;

    const KEY: [u8; 32] = [7; 32];
    const FIRST: [u64; 4] = [1, 0, 0, 0];

    /// Every block has the checksum of zeroes, which must not decide anything.
    fn block(hash: [u8; 16], allocated: bool, absent: bool) -> BlockHash {
        BlockHash {
            hash,
            intact: true,
            readable: true,
            allocated,
            sum: KnownSum::Is(zero_block_sum()),
            absent,
            stamp: None,
        }
    }

    /// Zeroes as data, a zero version, an absent block, and other data.
    fn forms() -> [BlockHash; 4] {
        let written = block(hash_of_zeroes(&KEY), true, false);
        [
            written,
            block([1; 16], false, false),
            block([2; 16], false, true),
            block([3; 16], true, false),
        ]
    }

    /// Plans the scrub of one block, of which each replica has one of `blocks`.
    fn scrub(blocks: &[BlockHash], is_over_zeroes: bool) -> Plan {
        let below = if is_over_zeroes {
            BlockMask::from_wire(FIRST)
        } else {
            BlockMask::default()
        };
        let candidate = |slot: usize| Candidate {
            slot,
            id: ReplicaId(Uuid::from_u128(slot as u128)),
            hashes: &blocks[slot..=slot],
            zeroes: find(&blocks[slot..=slot], &KEY, below),
            rank: Rank::Intact,
            member: true,
            verifier: false,
            stale: BlockMask::default(),
            cache_intact: true,
            stopped_cleanly: false,
            bad_map: false,
        };
        let region = Region {
            first_block: BlockIndex(0),
            blocks: BlockMask::of_offsets(0..1),
            past_end: BlockMask::default(),
            compare_only: false,
            reconciling: false,
            checksums_may_lag: false,
            has_other_verifier: false,
            was_dirty: false,
            undefined: BlockMask::default(),
            is_layered: true,
        };
        plan(
            &region,
            &(0..blocks.len()).map(candidate).collect::<Vec<_>>(),
        )
        .unwrap()
    }

    /// The replica's tests have the same value.
    #[test]
    fn zeroes_hash_as_on_a_replica() {
        let hash = hash_of_zeroes(&std::array::from_fn(|i| i as u8));
        assert_eq!(
            u128::from_le_bytes(hash),
            0xde40_723d_a2ad_b54a_fc5b_8ce0_bb3a_1ac3
        );
    }

    #[test]
    fn blocks_that_read_as_zeroes_do_not_differ() {
        let [written, zero, absent, _] = forms();
        for plan in [
            scrub(&[written, zero], false),
            scrub(&[written, zero, absent], true),
        ] {
            assert_eq!(
                (plan.comparison.differ.len(), plan.comparison.repaired),
                (0, 0)
            );
            assert_eq!(plan.zeroes.to_wire(), FIRST);
        }
    }

    #[test]
    fn zeroes_differ_from_data_and_from_an_absent_block_over_data() {
        let [written, zero, absent, data] = forms();
        let bad = BlockHash {
            intact: false,
            ..written
        };
        for pair in [
            [written, absent],
            [zero, absent],
            [zero, data],
            [written, data],
            [zero, bad],
        ] {
            let plan = scrub(&pair, false);
            assert_eq!(
                (plan.comparison.differ.len(), plan.zeroes.count()),
                (1, 0),
                "{pair:?}"
            );
        }
    }

    #[test]
    fn two_forms_of_zeroes_outvote_a_replica_with_older_data() {
        let [written, zero, _, data] = forms();
        assert_eq!(
            scrub(&[data, written, zero], false)
                .copies
                .into_keys()
                .map(|route| (route.source, route.target))
                .collect::<Vec<_>>(),
            [(1, 0), (1, 2)]
        );
    }

    #[test]
    fn only_a_thorough_run_looks_through_a_layer_that_it_skipped() {
        let mut catalogue = Catalogue::default();
        for _ in 0..2 {
            catalogue.begin_snapshot(Snapshot::default(), Epoch(1), None);
            catalogue.complete();
        }
        let [root, middle, head] = [0, 1, 2].map(|at| catalogue.layers[at].id());
        let mut zeroes = Zeroes::default();
        zeroes.insert(root, BlockMask::from_wire(FIRST));
        let below = [(root, true), (middle, false), (head, true), (head, false)];
        assert_eq!(
            below.map(|(layer, is_thorough)| zeroes.below(&catalogue, layer, is_thorough).count()),
            [0, 1, 1, 0]
        );
        zeroes.insert(middle, BlockMask::default());
        assert_eq!(zeroes.below(&catalogue, head, true).count(), 0);
    }
}
