//! One run over one region: hashing, planning and copying under the region's lock.

use proto::frame::{BlockHash, Reply, Request};
use proto::id::RegionIndex;
use proto::limits::MAX_REPLICAS;

use super::copier::{Copier, CopyLog};
use super::planner::{self, Candidate, Plan, Rank, Region};
use crate::mirror::block_mask::first_block;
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
    /// A joining replica has a stale block for which no member has a good copy. It was left for another attempt.
    pub join_stalled: bool,
    /// Such a block was marked bad on the joining replica.
    pub marked_bad: bool,
    /// A joining replica has a good copy of a block that is bad on every member.
    pub has_last_copy: bool,
}

/// The state of a run after [`Run::advance`].
#[derive(Debug)]
pub enum Status {
    Running,
    Failed,
    Done(Outcome),
}

#[derive(Debug)]
enum Stage {
    Locking,
    Hashing(Hashing),
    Copying(Copier, Outcome),
}

#[derive(Debug, Default)]
struct Hashing {
    /// The replicas that have not answered.
    pending: Mask,
    hashes: [Option<Vec<BlockHash>>; MAX_REPLICAS],
    /// The non-members that were repair sources when the lock was granted.
    extra_sources: Mask,
    /// The region was dirty before this run.
    was_dirty: bool,
}

#[derive(Debug)]
pub struct Run {
    region: RegionIndex,
    block_count: u32,
    compare_only: bool,
    stage: Stage,
    /// The replicas that are compared and made equal.
    participants: Mask,
    failed: bool,
}

impl Run {
    pub fn new(region: RegionIndex, block_count: u32, compare_only: bool) -> Self {
        Self { region, block_count, compare_only, stage: Stage::Locking, participants: Mask::EMPTY, failed: false }
    }

    pub fn is_compare_only(&self) -> bool {
        self.compare_only
    }

    pub fn participants(&self) -> Mask {
        self.participants
    }

    /// Makes the run end as failed, once its requests in flight are answered.
    pub fn invalidate(&mut self) {
        self.failed = true;
    }

    /// The lock was granted: chooses the participants and asks them for hashes under `key`.
    pub fn start_hashing(
        &mut self,
        step: &mut Step,
        replicas: &mut Replicas,
        reconciler: &Reconciler,
        members: Mask,
        was_dirty: bool,
        key: [u8; 32],
    ) {
        // A blocked region is left as it is, because an awaited replica may hold better data than the members (R8).
        self.compare_only |= reconciler.blocked().contains(self.region);
        let extra_sources = reconciler.extra_sources(self.region);
        // A joining replica takes part only after its listing. Otherwise one with a full disk would keep the members
        // from reconciling and repairing among themselves.
        let others = extra_sources | replicas.joining(JoinStage::has_listed);
        self.participants = if self.compare_only { members } else { members | others };
        self.failed |= self.participants.is_empty();
        let request = Request::Hashes { block: first_block(self.region), count: self.block_count, key };
        for slot in self.participants.iter() {
            replicas.send(step, slot, Purpose::Equalise(self.region), request.clone());
        }
        let pending = self.participants;
        self.stage = Stage::Hashing(Hashing { pending, extra_sources, was_dirty, ..Hashing::default() });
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
            Stage::Hashing(hashing) => {
                hashing.pending.remove(slot);
                match reply {
                    Reply::Hashes(hashes) if hashes.len() as u32 == self.block_count => {
                        hashing.hashes[slot] = Some(hashes)
                    }
                    reply => {
                        self.failed = true;
                        replicas.fault_for_reply(slot, &reply);
                    }
                }
            }
            Stage::Copying(copier, _) => copier.on_reply(step, replicas, log, slot, tag, reply),
        }
    }

    /// The request `tag` will never be answered, because its replica was evicted.
    pub fn on_unanswered(&mut self, replicas: &mut Replicas, tag: u64) {
        if let Stage::Copying(copier, _) = &mut self.stage {
            copier.on_unanswered(replicas, tag);
        }
    }

    pub fn on_evicted(&mut self, replicas: &mut Replicas, slot: usize) {
        self.participants.remove(slot);
        match &mut self.stage {
            Stage::Locking => {}
            Stage::Hashing(hashing) => hashing.pending.remove(slot),
            Stage::Copying(copier, _) => copier.on_evicted(replicas, slot),
        }
    }

    /// Whether the run is waiting for its lock or for a reply.
    pub fn is_waiting(&self) -> bool {
        match &self.stage {
            Stage::Locking => true,
            Stage::Hashing(hashing) => !hashing.pending.is_empty(),
            Stage::Copying(copier, _) => copier.is_waiting(),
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
        log: &CopyLog,
        may_stall_join: bool,
    ) -> Status {
        if self.failed {
            return Status::Failed;
        }
        if let Stage::Hashing(hashing) = &self.stage {
            let Some(plan) = self.plan(hashing, replicas, reconciler) else { return Status::Failed };
            if self.compare_only {
                return Status::Done(Outcome { comparison: plan.comparison, ..Outcome::default() });
            }
            self.start_copying(step, replicas, plan, may_stall_join);
        }
        let Stage::Copying(copier, outcome) = &mut self.stage else { return Status::Running };
        copier.advance(step, replicas, log);
        if copier.is_waiting() {
            return Status::Running;
        }
        if copier.has_failed() {
            return Status::Failed;
        }
        if copier.skipped_copies() {
            outcome.comparison.repaired = 0;
        }
        Status::Done(std::mem::take(outcome))
    }

    /// Gathers the facts and plans. `None` if the last member was lost meanwhile, or if an awaited replica that may
    /// hold better data has arrived or left since the lock was granted (R8).
    fn plan(&self, hashing: &Hashing, replicas: &Replicas, reconciler: &Reconciler) -> Option<Plan> {
        let (region, extra_sources) = (self.region, reconciler.extra_sources(self.region));
        if extra_sources != hashing.extra_sources && !self.compare_only {
            return None;
        }
        let candidate = |slot: usize| {
            let hashes = hashing.hashes[slot].as_ref()?;
            let attach = replicas.attach(slot);
            let restarted = attach.restarted() && !reconciler.is_failed_write_only(region);
            let rank = if !restarted && !attach.is_suspect(region) {
                Rank::Intact
            } else if attach.lists().is_none_or(|lists| lists.dirty.contains(region)) {
                Rank::RestartedDirty
            } else {
                Rank::RestartedClean
            };
            Some(Candidate {
                slot,
                id: replicas[slot].def().replica,
                hashes,
                rank,
                member: attach.is_member(),
                extra_source: extra_sources.contains(slot),
                stale: attach.join().is_some_and(|join| join.backlog().is_stale(region)),
                cache_intact: attach.info().kept,
                bad_map: attach.has_bad_map(region),
            })
        };
        let candidates: Vec<_> = self.participants.iter().filter_map(candidate).collect();
        let facts = Region {
            first_block: first_block(region),
            block_count: self.block_count,
            compare_only: self.compare_only,
            reconciling: reconciler.pending().contains(region),
            was_dirty: hashing.was_dirty,
            undefined: reconciler.undefined_blocks(region),
        };
        let mut plan = planner::plan(&facts, &candidates)?;
        plan.comparison.absent = replicas.ids_of(replicas.all() - candidates.iter().map(|c| c.slot).collect());
        Some(plan)
    }

    fn start_copying(&mut self, step: &mut Step, replicas: &Replicas, mut plan: Plan, may_stall_join: bool) {
        let region = self.region;
        // A joining replica's stale block cannot be made equal to one that is bad on every member, and must not be
        // served as if it were. The join waits for a few attempts, and then marks the block bad on that replica too.
        let join_stalled = may_stall_join && !plan.mark_bad.is_empty();
        if join_stalled {
            plan.mark_bad.clear();
        }
        for (slot, blocks) in &plan.recompute {
            step.log(Event::Restamped { region, blocks: blocks.count(), replica: replicas[*slot].def().replica });
        }
        for (slot, blocks) in &plan.mark_bad {
            step.log(Event::Distrusted { region, blocks: blocks.count(), replica: replicas[*slot].def().replica });
        }
        let Plan { comparison, recompute, copies, mark_bad, repaired, has_last_copy } = plan;
        let outcome = Outcome { comparison, repaired, join_stalled, marked_bad: !mark_bad.is_empty(), has_last_copy };
        self.stage = Stage::Copying(Copier::new(region, self.participants, recompute, mark_bad, copies), outcome);
    }
}
