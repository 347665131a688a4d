//! One run over one region: hashing, planning and copying under the region's lock, one layer after
//! the other (S6).

use std::collections::BTreeSet;

use proto_base::assert_rule;
use proto_base::catalogue::Catalogue;
use proto_base::id::{BlockIndex, Generation, RegionIndex};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{Reply, Request};

use super::copier::{Copier, CopyLog};
use super::hashing::Hashing;
use super::planner::{self, Candidate, Plan, Rank, Region};
use super::zeroes::{self, Zeroes};
use crate::mirror::block_mask::{BlockMask, first_block};
use crate::mirror::layers::Layers;
use crate::mirror::limits::{MAX_DEMANDED_EXTENTS, MAX_HASHED_EXTENTS};
use crate::mirror::mask::Mask;
use crate::mirror::reconcile::Reconciler;
use crate::mirror::replicas::{JoinStage, Purpose, Replicas};
use crate::mirror::step::Step;
use crate::mirror::types::{Comparison, Event};

/// The result of a successful run.
#[derive(Debug, Default)]
pub struct Outcome {
    pub comparison: Comparison,
    /// The replicas whose bad blocks were all replaced.
    pub repaired: Mask,
    /// A joining replica has a stale block for which no member has a good copy. It was left for
    /// another attempt.
    pub join_stalled: bool,
    /// Such a block was marked bad on the joining replica.
    pub marked_bad: bool,
    /// A joining replica has a good copy of a block that is bad on every member.
    pub has_last_copy: bool,
    leaves_bad: bool,
}

impl Outcome {
    /// Adds the findings in one layer.
    fn add(&mut self, plan: &mut Plan) {
        let all = &mut self.comparison;
        let new = std::mem::take(&mut plan.comparison);
        all.differ.extend(new.differ);
        all.differ.sort_unstable();
        all.differ.dedup();
        all.bad.extend(new.bad);
        all.replicas = new.replicas;
        all.absent = new.absent;
        all.blocks = new.blocks;
        all.repaired = (all.repaired + new.repaired).min(all.damaged());
        self.leaves_bad |= plan.leaves_bad;
        self.repaired = if self.leaves_bad {
            Mask::EMPTY
        } else {
            self.repaired | plan.repaired
        };
        self.marked_bad |= !plan.mark_bad.is_empty();
        self.has_last_copy |= plan.has_last_copy;
    }
}

/// The state of a run after [`Run::advance`].
#[derive(Debug)]
pub enum Status {
    Running,
    Failed,
    /// No participant can verify a block, and another replica may (R10).
    NeedsVerifier,
    /// A partial run has found a bad block, so the region may hold further damage.
    NeedsWholeRegion,
    Done(Outcome),
}

#[derive(Debug)]
enum Stage {
    Locking,
    /// These replicas have yet to list their layers.
    Listing(Mask),
    Hashing(Hashing),
    Copying(Copier),
}

#[derive(Debug)]
pub struct Run {
    region: RegionIndex,
    block_count: u32,
    /// The blocks that are compared and made equal.
    blocks: BlockMask,
    compare_only: bool,
    stage: Stage,
    /// The replicas that are compared and made equal.
    participants: Mask,
    /// The verifiers that were asked when the lock was granted.
    verifiers: Mask,
    /// The region was dirty before this run.
    was_dirty: bool,
    key: [u8; 32],
    /// The catalogue's version when the lock was granted.
    catalogue_version: u64,
    /// The layer being compared, and those still to come.
    layer: Generation,
    layers: BTreeSet<Generation>,
    is_layered: bool,
    zeroes: Zeroes,
    /// The blocks that lay past the volume's end when the lock was granted.
    past_end: BlockMask,
    /// It does not skip the layers that the watermarks cover (S7).
    is_thorough: bool,
    outcome: Outcome,
    failed: bool,
}

impl Run {
    pub fn new(
        region: RegionIndex,
        block_count: u32,
        compare_only: bool,
        is_thorough: bool,
    ) -> Self {
        Self {
            region,
            block_count,
            blocks: BlockMask::of_offsets(0..block_count.into()),
            compare_only,
            stage: Stage::Locking,
            participants: Mask::EMPTY,
            verifiers: Mask::EMPTY,
            was_dirty: false,
            key: [0; 32],
            catalogue_version: 0,
            layer: Generation(0),
            layers: BTreeSet::new(),
            is_layered: false,
            zeroes: Zeroes::default(),
            past_end: BlockMask::default(),
            is_thorough,
            outcome: Outcome::default(),
            failed: false,
        }
    }

    /// Whether it looks at every block of every layer, and so finds any bad block.
    pub fn is_thorough(&self) -> bool {
        self.is_thorough && !self.is_partial()
    }

    /// Whether it leaves out blocks of the region, which are known to be equal.
    pub fn is_partial(&self) -> bool {
        self.blocks.count() < self.block_count
    }

    pub fn blocks(&self) -> BlockMask {
        self.blocks
    }

    pub fn is_compare_only(&self) -> bool {
        self.compare_only
    }

    pub fn participants(&self) -> Mask {
        self.participants
    }

    /// The volume uses only this many blocks of the mirror. The lock must be held.
    pub fn set_used_blocks(&mut self, used: u64) {
        let first = used.saturating_sub(first_block(self.region).0);
        self.past_end = BlockMask::of_offsets(first..self.block_count.into());
    }

    /// Makes the run end as failed, once its requests in flight are answered.
    pub fn invalidate(&mut self) {
        self.failed = true;
    }

    /// The lock was granted: chooses the participants and asks them for their layers or for hashes
    /// under `key`.
    pub fn start(
        &mut self,
        step: &mut Step,
        replicas: &mut Replicas,
        reconciler: &Reconciler,
        layers: &Layers,
        members: Mask,
        was_dirty: bool,
        key: [u8; 32],
    ) {
        // A blocked region is left as it is, because a verifier may hold better data than the members
        // (R10).
        self.compare_only |= reconciler.blocked().contains(self.region);
        let verifiers = reconciler.asked_verifiers(self.region);
        // A joining replica takes part only after its listing. Otherwise one with a full disk would
        // keep the members from reconciling and repairing among themselves.
        let others = verifiers | replicas.joining(JoinStage::has_listed);
        self.participants = if self.compare_only {
            members
        } else {
            members | others
        };
        self.failed |= self.participants.is_empty();
        self.verifiers = verifiers;
        self.was_dirty = was_dirty;
        self.key = key;
        if let Some(missed) = self.missed_blocks(replicas, reconciler) {
            let extents = if reconciler.is_demanded(self.region) {
                MAX_DEMANDED_EXTENTS
            } else {
                MAX_HASHED_EXTENTS
            };
            self.blocks = missed.coalesced(extents);
        }
        let catalogue = layers.catalogue();
        self.catalogue_version = catalogue.version;
        self.layers.insert(catalogue.head().id());
        self.is_layered = catalogue.layers.len() > 1 || catalogue.origin.is_some();
        let attaches = || self.participants.iter().map(|slot| replicas.attach(slot));
        self.is_thorough |=
            catalogue.layers.len() == 1 || attaches().any(|attach| attach.has_bad_map(self.region));
        if catalogue.layers.len() == 1 {
            self.hash_next_layer(step, replicas);
            return;
        }
        let watermarks = attaches().map(|attach| attach.stored.watermark);
        let common = if mutant::is(Mutant::SkipByHighestWatermark) {
            watermarks.max()
        } else {
            watermarks.min()
        };
        let watermark = if self.is_thorough {
            0
        } else {
            common.unwrap_or(0)
        };
        let watermark = watermark.min(layers.trusted_watermark());
        self.ask_all(
            step,
            replicas,
            &Request::ListLayers {
                region: self.region,
                watermark,
            },
        );
        self.stage = Stage::Listing(self.participants);
    }

    /// The blocks that the joining participants lack (R7) and the recent ones of a pending region
    /// (W11), if the run has no other purpose. The lock is held, and the participants receive every
    /// write, so no block can be added meanwhile.
    fn missed_blocks(&self, replicas: &Replicas, reconciler: &Reconciler) -> Option<BlockMask> {
        if self.compare_only || self.is_thorough {
            return None;
        }
        let mut missed = BlockMask::default();
        if reconciler.pending().contains(self.region) {
            missed = reconciler.recent_blocks(self.region)?;
        }
        for slot in self.participants.iter() {
            if replicas.attach(slot).has_bad_map(self.region) {
                return None;
            }
            if let Some(join) = replicas[slot].join() {
                missed |= join.backlog().blocks(self.region);
            }
        }
        // The mask of a whole region reaches beyond a short last region, and so beyond the lock.
        let last = missed.iter().last()?;
        (last < self.block_count as usize).then_some(missed)
    }

    fn ask_all(&self, step: &mut Step, replicas: &mut Replicas, request: &Request) {
        for slot in self.participants.iter() {
            replicas.send(step, slot, Purpose::Equalise(self.region), request.clone());
        }
    }

    /// Returns false if no layer is left. Parents come first, because what a replica stores in a
    /// layer depends on them.
    fn hash_next_layer(&mut self, step: &mut Step, replicas: &mut Replicas) -> bool {
        let Some(layer) = self.layers.pop_first() else {
            return false;
        };
        self.layer = layer;
        self.stage = Stage::Hashing(Hashing::start(
            step,
            replicas,
            self.participants,
            self.region,
            self.blocks,
            layer,
            self.key,
        ));
        true
    }

    pub fn on_reply(
        &mut self,
        step: &mut Step,
        replicas: &mut Replicas,
        log: &mut CopyLog,
        slot: usize,
        tag: u64,
        reply: Reply,
    ) {
        match &mut self.stage {
            Stage::Locking => {}
            Stage::Listing(pending) => {
                pending.remove(slot);
                if let Reply::Layers(layers) = reply {
                    self.layers.extend(layers);
                } else {
                    self.failed = true;
                    replicas.fault_for_reply(slot, &reply);
                }
            }
            Stage::Hashing(hashing) => {
                if !hashing.on_reply(tag, &reply) {
                    self.failed = true;
                    replicas.fault_for_reply(slot, &reply);
                }
            }
            Stage::Copying(copier) => copier.on_reply(step, replicas, log, slot, tag, reply),
        }
    }

    /// The request `tag` will never be answered, because its replica was evicted.
    pub fn on_unanswered(&mut self, replicas: &mut Replicas, tag: u64) {
        if let Stage::Copying(copier) = &mut self.stage {
            copier.on_unanswered(replicas, tag);
        }
    }

    pub fn on_evicted(&mut self, replicas: &mut Replicas, slot: usize) {
        self.participants.remove(slot);
        match &mut self.stage {
            Stage::Locking => {}
            Stage::Listing(pending) => pending.remove(slot),
            Stage::Hashing(hashing) => hashing.on_evicted(slot),
            Stage::Copying(copier) => copier.on_evicted(replicas, slot),
        }
    }

    /// Whether the run is waiting for its lock or for a reply.
    pub fn is_waiting(&self) -> bool {
        match &self.stage {
            Stage::Locking => true,
            Stage::Listing(pending) => !pending.is_empty(),
            Stage::Hashing(hashing) => hashing.is_waiting(),
            Stage::Copying(copier) => copier.is_waiting(),
        }
    }

    /// Starts the next stage of a run that is not waiting.
    ///
    /// `may_stall_join`: a block that is bad on every member may delay a join once more.
    pub fn advance(
        &mut self,
        step: &mut Step,
        replicas: &mut Replicas,
        reconciler: &Reconciler,
        catalogue: &Catalogue,
        log: &CopyLog,
        may_stall_join: bool,
    ) -> Status {
        if self.failed {
            return Status::Failed;
        }
        assert_rule!(
            S6,
            catalogue.version == self.catalogue_version,
            "the catalogue does not change during a run"
        );
        if let Stage::Hashing(hashing) = &self.stage {
            if self.is_partial() && self.has_bad_block(hashing) {
                return Status::NeedsWholeRegion;
            }
            let below = self.zeroes.below(catalogue, self.layer, self.is_thorough);
            let Some(mut plan) = self.plan(hashing, below, replicas, reconciler) else {
                return Status::Failed;
            };
            self.zeroes.insert(self.layer, plan.zeroes);
            if self.compare_only {
                self.outcome.add(&mut plan);
            } else if plan.needs_verifier {
                return Status::NeedsVerifier;
            } else {
                self.start_copying(step, replicas, plan, may_stall_join);
            }
        }
        if let Stage::Copying(copier) = &mut self.stage {
            copier.advance(step, replicas, log);
            if copier.is_waiting() {
                return Status::Running;
            }
            if copier.has_failed() {
                return Status::Failed;
            }
            if copier.skipped_copies() {
                self.outcome.comparison.repaired = 0;
            }
        }
        if !self.hash_next_layer(step, replicas) {
            return Status::Done(std::mem::take(&mut self.outcome));
        }
        if self.participants.is_empty() {
            Status::Failed
        } else {
            Status::Running
        }
    }

    fn has_bad_block(&self, hashing: &Hashing) -> bool {
        self.participants
            .iter()
            .any(|slot| self.blocks.iter().any(|i| !hashing.of(slot)[i].intact))
    }

    /// Gathers the facts and plans. `None` if the last member was lost meanwhile, or if a verifier has
    /// arrived or left since the lock was granted (R10).
    fn plan(
        &self,
        hashing: &Hashing,
        below: BlockMask,
        replicas: &Replicas,
        reconciler: &Reconciler,
    ) -> Option<Plan> {
        let region = self.region;
        let verifiers = reconciler.asked_verifiers(self.region);
        if verifiers != self.verifiers && !self.compare_only {
            return None;
        }
        let candidate = |slot: usize| {
            let hashes = hashing.of(slot);
            let attach = replicas.attach(slot);
            let restarted = attach.restarted() && !reconciler.is_pending_again(region);
            let rank = if !restarted && !attach.is_suspect(region) {
                Rank::Intact
            } else if attach
                .lists()
                .is_none_or(|lists| lists.dirty.contains(region))
            {
                Rank::RestartedDirty
            } else {
                Rank::RestartedClean
            };
            let stale = attach.join().map(|it| it.backlog().stale_blocks(region));
            let stale = stale.unwrap_or_default();
            Candidate {
                slot,
                id: replicas[slot].def().replica,
                hashes,
                zeroes: if self.is_layered {
                    zeroes::find(hashes, &self.key, below)
                } else {
                    BlockMask::default()
                },
                rank,
                member: attach.is_member(),
                verifier: verifiers.contains(slot),
                stale: if stale.is_empty() || !mutant::is(Mutant::StaleByRegion) {
                    stale
                } else {
                    BlockMask::ALL
                },
                cache_intact: attach.info().kept,
                stopped_cleanly: attach.info().stopped_cleanly,
                bad_map: attach.has_bad_map(region),
            }
        };
        let candidates: Vec<_> = self.participants.iter().map(candidate).collect();
        // Older nodes and layouts may be unable to erase blocks.
        let can_erase = self
            .participants
            .iter()
            .all(|slot| replicas.attach(slot).info().has_layout_7);
        let facts = Region {
            past_end: if can_erase {
                self.past_end
            } else {
                BlockMask::default()
            },
            first_block: first_block(region),
            blocks: self.blocks,
            compare_only: self.compare_only,
            reconciling: reconciler.pending().contains(region),
            checksums_may_lag: reconciler.checksums_may_lag(),
            has_other_verifier: reconciler.has_other_verifier(region, self.participants),
            was_dirty: self.was_dirty,
            is_layered: self.is_layered,
            undefined: reconciler.undefined_blocks(region),
        };
        let mut plan = planner::plan(&facts, &candidates)?;
        plan.comparison.absent =
            replicas.ids_of(replicas.all() - candidates.iter().map(|c| c.slot).collect());
        Some(plan)
    }

    /// Checks a plan against the replicas' roles, before it changes any block.
    fn assert_plan(&self, replicas: &Replicas, plan: &Plan) {
        let members = replicas.matching(|slot| slot.is_member());
        for route in plan.copies.keys() {
            assert_rule!(
                R7,
                (members | self.verifiers).contains(route.source),
                "a repair source is an in-sync replica or a verifier"
            );
        }
        for slot in plan.recompute.keys() {
            assert_rule!(
                R10,
                members.contains(*slot),
                "a checksum is recomputed only on an in-sync replica"
            );
        }
        for slot in plan.mark_bad.keys() {
            assert_rule!(
                R10,
                !members.contains(*slot),
                "only a joining replica's copy is marked bad"
            );
        }
    }

    fn start_copying(
        &mut self,
        step: &mut Step,
        replicas: &Replicas,
        mut plan: Plan,
        may_stall_join: bool,
    ) {
        self.assert_plan(replicas, &plan);
        let region = self.region;
        // A joining replica's stale block cannot be made equal to one that is bad on every member,
        // and must not be served as if it were. The join waits for a few attempts, and then marks
        // the block bad on that replica too.
        let join_stalled = may_stall_join && !plan.mark_bad.is_empty();
        if join_stalled {
            plan.mark_bad.clear();
        }
        for (slot, blocks) in &plan.recompute {
            for (offset, count) in blocks.extents() {
                let block = BlockIndex(first_block(region).0 + offset as u64);
                step.log(Event::ChecksumRecomputed {
                    block,
                    count,
                    replica: replicas[*slot].def().replica,
                });
            }
        }
        for (slot, blocks) in &plan.mark_bad {
            step.log(Event::Distrusted {
                region,
                blocks: blocks.count(),
                replica: replicas[*slot].def().replica,
            });
        }
        self.outcome.join_stalled |= join_stalled;
        self.outcome.add(&mut plan);
        self.stage = Stage::Copying(Copier::new(region, self.layer, self.participants, plan));
    }
}
