//! Choosing a repair source for each block of a region, as a pure function from hashes to a plan
//! (R7, R10).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use proto_base::id::{BlockIndex, ReplicaId};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{BlockHash, BlockStamp, KnownSum};

use crate::mirror::block_mask::BlockMask;
use crate::mirror::mask::Mask;
use crate::mirror::types::Comparison;

/// How far a replica's copy of a region can be trusted, best first (R7).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// The replica has not restarted, and the region is not suspect there.
    Intact,
    /// It has restarted or the region is suspect, and the region is dirty there.
    RestartedDirty,
    /// The same, but the region is clean there.
    RestartedClean,
}

/// A replica that has hashed the region.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    pub slot: usize,
    pub id: ReplicaId,
    /// By the block's offset in the region. Only those of [`Region::blocks`] count.
    pub hashes: &'a [BlockHash],
    /// The blocks that are known to read as zeroes in this layer, whatever their hashes (S6).
    pub zeroes: BlockMask,
    pub rank: Rank,
    /// A member. Otherwise the replica is joining.
    pub member: bool,
    /// A non-member that is asked, but may have missed writes. It supplies only what the sources'
    /// checksums prove.
    pub verifier: bool,
    /// The blocks to which a joining replica has missed a write.
    pub stale: BlockMask,
    /// Its page cache survived any restart, so it holds every write that it answered.
    pub cache_intact: bool,
    /// Its previous process flushed every write that it had answered.
    pub stopped_cleanly: bool,
    /// It reported a damaged block-map page over the region.
    pub bad_map: bool,
}

/// What is known about the region.
#[derive(Clone, Copy, Debug)]
pub struct Region {
    pub first_block: BlockIndex,
    /// The blocks that were hashed. The plan leaves all others as they are.
    pub blocks: BlockMask,
    pub compare_only: bool,
    /// The region is waiting to be reconciled.
    pub reconciling: bool,
    /// No replay has restored the checksums that restarted replicas may have lost.
    pub checksums_may_lag: bool,
    /// A replica that is not a candidate may be able to verify a block.
    pub has_other_verifier: bool,
    /// The region was dirty before this run.
    pub was_dirty: bool,
    /// The blocks in which a write failed on every member.
    pub undefined: BlockMask,
    /// Blocks past the volume's end. No write has reached them, and none would replace a bad one.
    pub past_end: BlockMask,
    /// The volume has several layers or an origin, so a block without data is zero or absent (S6).
    pub is_layered: bool,
}

/// The slots between which blocks are copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CopyRoute {
    pub source: usize,
    pub target: usize,
}

/// Where and how blocks are erased.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Erasure {
    pub slot: usize,
    /// The blocks become explicit zeroes. Otherwise they become absent.
    pub zero: bool,
}

/// What the comparison found, and what makes the region equal.
#[derive(Debug, Default)]
pub struct Plan {
    /// `absent` is left for the caller to fill in.
    pub comparison: Comparison,
    /// By slot: source blocks that match no checksum, and whose checksum is recomputed before they
    /// are copied.
    pub recompute: BTreeMap<usize, BlockMask>,
    /// The blocks to copy.
    pub copies: BTreeMap<CopyRoute, BlockMask>,
    /// The blocks to erase, because the source has no data for them.
    pub erase: BTreeMap<Erasure, BlockMask>,
    /// By slot: stale blocks on joining replicas for which no member has a good copy. They must
    /// never be served.
    pub mark_bad: BTreeMap<usize, BlockMask>,
    /// The replicas that had bad blocks. All of those are replaced, unless `leaves_bad` is set.
    pub repaired: Mask,
    /// A block is bad on every source.
    pub leaves_bad: bool,
    /// A joining replica has a good copy of a block that is bad on every member.
    pub has_last_copy: bool,
    /// The blocks that read as zeroes on every candidate.
    pub zeroes: BlockMask,
    /// No candidate can verify a block, and another replica may. The plan must not be carried out.
    pub needs_verifier: bool,
}

/// Plans the region. `candidates` are in slot order. `None`: a repair was wanted, but no candidate
/// may be a source.
pub fn plan(region: &Region, candidates: &[Candidate]) -> Option<Plan> {
    let sources = Sources::rank(region, candidates);
    if sources.preferred.is_empty() && !region.compare_only {
        return None;
    }
    let mut plan = Plan::default();
    plan.comparison.replicas = candidates.iter().map(|candidate| candidate.id).collect();
    plan.comparison.blocks = region.blocks.count().into();
    let mut had_bad: Mask = candidates
        .iter()
        .filter(|c| c.bad_map)
        .map(|c| c.slot)
        .collect();

    for i in region.blocks.iter() {
        let block = BlockIndex(region.first_block.0 + i as u64);
        if candidates
            .iter()
            .all(|candidate| candidate.zeroes.contains(i))
        {
            plan.zeroes.insert(i);
        }
        let mut faulty = candidates
            .windows(2)
            .any(|pair| differs(&pair[0], &pair[1], i));
        if faulty {
            plan.comparison.differ.push(block);
        }
        for candidate in candidates
            .iter()
            .filter(|candidate| !candidate.hashes[i].intact)
        {
            faulty = true;
            had_bad.insert(candidate.slot);
            plan.comparison.bad.push((candidate.id, block));
        }
        let sources = sources.for_block(i);
        let source = choose_source(region, sources, candidates, i);
        if source.is_none() && region.past_end.contains(i) {
            plan.comparison.repaired += u64::from(!region.compare_only);
            for &Candidate { slot, .. } in candidates {
                plan.erase
                    .entry(Erasure { slot, zero: false })
                    .or_default()
                    .insert(i);
            }
            continue;
        }
        match source {
            Some(source) => {
                // Equal copies prove nothing: disks that drop the same write keep the same bytes.
                // A verifier can add nothing if the checksum is lost.
                let BlockHash { intact, sum, .. } = source.hashes[i];
                plan.needs_verifier |=
                    region.has_other_verifier && !intact && sum != KnownSum::Lost;
                plan.comparison.repaired += u64::from(faulty && !region.compare_only);
                plan.copy_block(region, source, candidates, i);
            }
            None => {
                plan.leaves_bad = true;
                plan.leave_block_bad(sources, candidates, i);
            }
        }
    }
    plan.repaired = had_bad;
    Some(plan)
}

impl Plan {
    fn copy_block(
        &mut self,
        region: &Region,
        source: &Candidate,
        candidates: &[Candidate],
        i: usize,
    ) {
        if !source.hashes[i].intact {
            self.recompute.entry(source.slot).or_default().insert(i);
        }
        for target in candidates
            .iter()
            .filter(|target| target.slot != source.slot)
        {
            // A target with the right bytes under a wrong checksum gets a copy too. Recomputing its
            // checksum would certify whatever its disk holds by then, which may have changed since
            // it was hashed.
            if !is_stored_differently(target, source, i) && target.hashes[i].intact {
                continue;
            }
            if region.is_layered && !source.hashes[i].allocated {
                let is_zero = !source.hashes[i].absent && !mutant::is(Mutant::ZeroCopiedAsAbsent);
                self.erase
                    .entry(Erasure {
                        slot: target.slot,
                        zero: is_zero,
                    })
                    .or_default()
                    .insert(i);
            } else {
                self.copies
                    .entry(CopyRoute {
                        source: source.slot,
                        target: target.slot,
                    })
                    .or_default()
                    .insert(i);
            }
        }
    }

    /// Block `i` is bad on every source, but a joining replica may have the last good copy. That
    /// replica keeps it, and repairs the others only once it is a member: a failed copy evicts its
    /// target, which might now be the only member.
    fn leave_block_bad(&mut self, sources: &[&Candidate], candidates: &[Candidate], i: usize) {
        for joiner in candidates.iter().filter(|candidate| !candidate.member) {
            let block = &joiner.hashes[i];
            if !joiner.stale.contains(i)
                || matches_members(block, sources, i) && !mutant::is(Mutant::ProvenCopyMarkedBad)
            {
                self.has_last_copy |= block.intact;
            } else {
                self.mark_bad.entry(joiner.slot).or_default().insert(i);
            }
        }
    }
}

/// The candidates that may be repair sources.
struct Sources<'a> {
    preferred: Vec<&'a Candidate<'a>>,
    /// Members that lost their cache. They are used only for blocks that every preferred source
    /// knows to be bad.
    fallback: Vec<&'a Candidate<'a>>,
}

impl<'a> Sources<'a> {
    fn rank(region: &Region, candidates: &'a [Candidate<'a>]) -> Self {
        let ranked: Vec<_> = candidates.iter().filter(|c| c.member).collect();
        // During reconciliation, a replica that holds every write it answered excludes those that
        // lost their cache, however well their older blocks match their checksums.
        let holds_every_write = |c: &&Candidate| c.rank == Rank::Intact || c.cache_intact;
        if !(region.reconciling && ranked.iter().any(holds_every_write)) {
            return Self {
                preferred: ranked,
                fallback: Vec::new(),
            };
        }
        let (preferred, fallback) = ranked.into_iter().partition(holds_every_write);
        Self {
            preferred,
            fallback,
        }
    }

    fn for_block(&self, i: usize) -> &[&'a Candidate<'a>] {
        let unreadable = self
            .preferred
            .iter()
            .all(|source| !source.hashes[i].readable);
        if unreadable && !self.fallback.is_empty() {
            &self.fallback
        } else {
            &self.preferred
        }
    }
}

/// Whether block `i` reads differently on the two replicas.
fn differs(a: &Candidate, b: &Candidate, i: usize) -> bool {
    is_stored_differently(a, b, i) && !(a.zeroes.contains(i) && b.zeroes.contains(i))
}

/// A repair gives equal contents the same form too, because a gateway of an older release compares
/// only the hashes.
fn is_stored_differently(a: &Candidate, b: &Candidate, i: usize) -> bool {
    let a = &a.hashes[i];
    let b = &b.hashes[i];
    a.hash != b.hash || !a.readable || !b.readable
}

/// The number of sources on which block `i` reads as it does on `source`.
fn votes(source: &Candidate, sources: &[&Candidate], i: usize) -> usize {
    sources
        .iter()
        .filter(|other| !differs(source, other, i))
        .count()
}

/// The best of the sources whose copy of block `i` matches its checksum (R7, W13). These rules
/// apply in turn:
///
/// 1. During reconciliation, a member that has not restarted holds every acknowledged write.
/// 2. A copy loses against the stamp of a later write, however many sources share it.
/// 3. A hole loses against data, unless its stamp is later. A lost map page makes holes of data.
/// 4. The majority decides, because a disk that has lost a write is alone with its contents.
/// 5. During reconciliation, the later stamp wins even if it is not exact, and then a dirty region.
/// 6. Data wins against a hole.
/// 7. During reconciliation, a member that stopped cleanly wins against one that did not.
/// 8. The joining replicas vote too.
fn newest_verified<'a>(
    region: &Region,
    sources: &[&'a Candidate<'a>],
    candidates: &[Candidate],
    i: usize,
) -> Option<&'a Candidate<'a>> {
    let verified = || sources.iter().copied().filter(|c| c.hashes[i].intact);
    let rivals = |c: &'a Candidate<'a>| verified().filter(move |rival| differs(c, rival, i));
    // A replica without stamps must not look older for that reason.
    let has_stamps =
        verified().all(|c| c.hashes[i].stamp.is_some()) && !mutant::is(Mutant::StampsIgnored);
    let stamp = |c: &Candidate| -> BlockStamp {
        c.hashes[i].stamp.filter(|_| has_stamps).unwrap_or_default()
    };
    let is_later = |a: &Candidate, b: &Candidate| stamp(a).stamp > stamp(b).stamp;
    let is_outdated = |c| rivals(c).any(|rival| stamp(rival).is_exact && is_later(rival, c));
    let is_unproven_hole = |c: &'a Candidate<'a>| {
        let beats = |data| is_later(c, data) && (region.reconciling || stamp(c).is_exact);
        has_stamps
            && !c.hashes[i].allocated
            && rivals(c).any(|rival| rival.hashes[i].allocated && !beats(rival))
    };
    let all_votes = |c| candidates.iter().filter(|it| !differs(c, it, i)).count();
    verified().min_by_key(|&c| {
        (
            region.reconciling && c.rank != Rank::Intact,
            is_outdated(c),
            is_unproven_hole(c),
            Reverse(votes(c, sources, i)),
            region
                .reconciling
                .then_some((Reverse(stamp(c).stamp), c.rank)),
            !c.hashes[i].allocated,
            region.reconciling && !c.stopped_cleanly,
            Reverse(all_votes(c)),
            c.rank,
        )
    })
}

/// The source for block `i`, or `None` if the block is bad on all of them (R7). It is the first of
/// these that exists:
///
/// 1. A source whose copy matches its checksum.
/// 2. A verifier whose copy matches the checksum that the sources store.
/// 3. A source whose checksum may lag behind its data. That checksum is recomputed.
fn choose_source<'a>(
    region: &Region,
    sources: &[&'a Candidate<'a>],
    candidates: &'a [Candidate<'a>],
    i: usize,
) -> Option<&'a Candidate<'a>> {
    let votes = |source: &Candidate| votes(source, sources, i);
    let verified = newest_verified(region, sources, candidates, i);
    // A killed node that lists no checksums may hold an acknowledged write under an older one.
    let may_hide_write = |c: &&Candidate| c.cache_intact && c.hashes[i].readable;
    let proven = || {
        let mut verifiers = candidates.iter().filter(|c| c.verifier);
        verifiers.find(|c| {
            matches_members(&c.hashes[i], sources, i) && !sources.iter().any(may_hide_write)
        })
    };
    // A block that matches no checksum is acceptable only as the remains of a restart, or of a
    // write that failed everywhere. Otherwise it is bad (R10), however dirty its region is.
    let acceptable = |c: &&Candidate| {
        let may_lag = region.checksums_may_lag || c.hashes[i].sum == KnownSum::Lost;
        let explained = c.rank != Rank::Intact && may_lag || region.undefined.contains(i);
        region.reconciling && region.was_dirty && explained && c.hashes[i].readable
    };
    // The majority decides here too, because a disk that silently dropped a write is alone with its
    // contents.
    let unverified = sources
        .iter()
        .copied()
        .filter(acceptable)
        .min_by_key(|c| (Reverse(votes(c)), c.rank));
    match (verified, unverified) {
        // If killed nodes list no checksums, an older block can match its checksum while newer ones
        // do not.
        (Some(verified), Some(majority))
            if verified.rank != Rank::Intact
                && votes(majority) > votes(verified)
                && sources.iter().all(|c| c.cache_intact) =>
        {
            Some(majority)
        }
        (verified, unverified) => verified.or_else(proven).or(unverified),
    }
}

/// Whether `block` is intact, and is what the sources last held, although their own copies are bad.
///
/// A source confirms it if it stores the same checksum, or has lost the checksum but holds the same
/// bytes. No source may store another checksum, unless it holds the same bytes and one bit of that
/// checksum has flipped. A lost write would leave a checksum that differs in many bits.
fn matches_members(block: &BlockHash, sources: &[&Candidate], i: usize) -> bool {
    let confirms = |theirs: &BlockHash| match theirs.sum {
        KnownSum::Is(_) => true,
        KnownSum::Lost => theirs.readable && theirs.hash == block.hash,
        KnownSum::Unsaid => false,
    };
    let agrees = |theirs: &BlockHash| match (theirs.sum, block.sum) {
        (KnownSum::Is(stored), KnownSum::Is(own)) => {
            stored == own || theirs.hash == block.hash && (stored ^ own).is_power_of_two()
        }
        (stored, _) => !matches!(stored, KnownSum::Is(_)),
    };
    let mut stored = sources.iter().map(|source| &source.hashes[i]);
    block.intact && stored.clone().any(confirms) && stored.all(agrees)
}

#[cfg(test)]
mod tests {
    use proto_base::id::Epoch;
    use proto_frame::frame::Stamp;

    use super::*;

    /// A copy that fails its checksum.
    const UNVERIFIED: BlockHash = BlockHash {
        hash: [1; 16],
        intact: false,
        readable: true,
        allocated: true,
        sum: KnownSum::Is(7),
        absent: false,
        stamp: None,
    };

    /// Plans one block after a power cut, from each member's rank and copy.
    fn plan_for(members: &[(Rank, BlockHash)], has_other_verifier: bool) -> Plan {
        let member = |slot: usize| Candidate {
            slot,
            id: ReplicaId(uuid::Uuid::from_u128(slot as u128)),
            hashes: std::slice::from_ref(&members[slot].1),
            zeroes: BlockMask::default(),
            rank: members[slot].0,
            member: true,
            verifier: false,
            stale: BlockMask::default(),
            cache_intact: false,
            stopped_cleanly: false,
            bad_map: false,
        };
        let region = Region {
            first_block: BlockIndex(0),
            blocks: BlockMask::of_offsets(0..1),
            compare_only: false,
            reconciling: true,
            checksums_may_lag: true,
            has_other_verifier,
            was_dirty: true,
            undefined: BlockMask::default(),
            past_end: BlockMask::default(),
            is_layered: false,
        };
        let candidates: Vec<_> = (0..members.len()).map(member).collect();
        plan(&region, &candidates).expect("the members are sources")
    }

    #[test]
    fn a_checksum_is_recomputed_only_once_every_replica_has_been_asked() {
        let bad = BlockHash {
            readable: false,
            ..UNVERIFIED
        };
        for other in [(Rank::RestartedDirty, UNVERIFIED), (Rank::Intact, bad)] {
            let members = [(Rank::RestartedDirty, UNVERIFIED), other];
            assert!(plan_for(&members, true).needs_verifier, "{other:?}");
            let plan = plan_for(&members, false);
            assert!(!plan.needs_verifier, "{other:?}");
            assert_eq!(plan.recompute.len(), 1, "{other:?}");
        }
    }

    /// An intact copy with these contents, of which 0 is a hole, and the stamp of its last write.
    fn copy(contents: u8, number: u64, is_exact: bool) -> BlockHash {
        let stamp = Stamp {
            epoch: Epoch(1),
            number,
        };
        BlockHash {
            hash: [contents; 16],
            intact: true,
            allocated: contents != 0,
            stamp: Some(BlockStamp { stamp, is_exact }),
            ..UNVERIFIED
        }
    }

    /// The contents that win after a power cut. The order of the slots must not matter.
    fn winner(copies: &[BlockHash]) -> u8 {
        let mut members: Vec<_> = copies
            .iter()
            .map(|it| (Rank::RestartedDirty, *it))
            .collect();
        let mut winners = Vec::new();
        for _ in copies {
            members.rotate_left(1);
            let plan = plan_for(&members, false);
            let route = plan.copies.keys().next().expect("the copies differ");
            winners.push(members[route.source].1.hash[0]);
        }
        winners.dedup();
        assert_eq!(winners.len(), 1, "{winners:?}");
        winners[0]
    }

    #[test]
    fn a_flipped_bit_in_the_stored_checksum_does_not_disprove_an_equal_copy() {
        for (stored, contents, is_proven) in
            [(7, 1, true), (5, 1, true), (4, 1, false), (5, 2, false)]
        {
            let bad = BlockHash {
                readable: false,
                sum: KnownSum::Is(stored),
                ..UNVERIFIED
            };
            let member = Candidate {
                slot: 0,
                id: ReplicaId::default(),
                hashes: &[bad],
                zeroes: BlockMask::default(),
                rank: Rank::Intact,
                member: true,
                verifier: false,
                stale: BlockMask::default(),
                cache_intact: false,
                stopped_cleanly: false,
                bad_map: false,
            };
            let proven = matches_members(&copy(contents, 1, true), &[&member], 0);
            assert_eq!(proven, is_proven, "{stored} {contents}");
        }
    }

    #[test]
    fn the_later_stamp_wins_between_two_survivors() {
        assert_eq!(winner(&[copy(1, 5, true), copy(2, 6, true)]), 2);
        assert_eq!(winner(&[copy(1, 5, true), copy(2, 6, false)]), 2);
        assert_eq!(winner(&[copy(1, 5, true), copy(0, 6, true)]), 0);
    }

    #[test]
    fn only_an_exact_stamp_beats_the_majority() {
        let old = copy(1, 5, true);
        assert_eq!(winner(&[old, old, copy(2, 6, true)]), 2);
        assert_eq!(winner(&[old, old, copy(2, 6, false)]), 1);
    }

    #[test]
    fn holes_replace_the_only_written_copy_only_if_they_are_newer() {
        let data = copy(1, 5, false);
        assert_eq!(winner(&[data, copy(0, 5, false), copy(0, 4, false)]), 1);
        assert_eq!(winner(&[data, copy(0, 6, true), copy(0, 6, true)]), 0);
    }

    #[test]
    fn a_replica_without_stamps_does_not_look_older() {
        let unstamped = BlockHash {
            stamp: None,
            ..copy(1, 0, false)
        };
        assert_eq!(winner(&[unstamped, copy(1, 0, false), copy(2, 6, true)]), 1);
    }
}
