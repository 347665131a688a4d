//! Carries out a region's plan: updates checksums, then copies blocks from node to node, or through
//! the gateway where two nodes cannot reach each other.
//!
//! A copy in flight belongs to the *target's* attach. If the source is lost before it answers, or
//! cannot confirm that every part was delivered, the target is evicted before the region's lock is
//! released. Otherwise the copy could land on top of a newer write.

use std::collections::{BTreeMap, VecDeque};

use proto_base::id::{BlockIndex, Generation, RegionIndex};
use proto_base::limits::BLOCK_SIZE;
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{Code, CopyTarget, Reply, Request, block_sum};

use super::planner::{CopyRoute, Erasure, Plan};
use crate::mirror::block_mask::{BlockMask, first_block};
use crate::mirror::mask::Mask;
use crate::mirror::replicas::{Purpose, Replicas};
use crate::mirror::step::Step;
use crate::mirror::types::FaultReason;

/// How long copies between two nodes are relayed after a direct copy failed.
const RELAY_MS: u64 = 60_000;

/// What copiers learn and count over the whole session.
#[derive(Debug, Default)]
pub struct CopyLog {
    /// The routes whose nodes could not reach each other, and when that was found.
    unroutable: BTreeMap<CopyRoute, u64>,
    copied_bytes: u64,
    reconciled_bytes: u64,
    recomputed_blocks: u64,
}

impl CopyLog {
    /// Allows direct copies to `target` again where the failure is old. This happens only when a
    /// join starts, because another failure would end the join.
    pub fn retry_routes_to(&mut self, now: u64, target: usize) {
        self.unroutable
            .retain(|route, found_at| route.target != target || now < *found_at + RELAY_MS);
    }

    pub fn copied_bytes(&self) -> u64 {
        self.copied_bytes
    }

    /// The bytes copied to replicas that were not joining.
    pub fn reconciled_bytes(&self) -> u64 {
        self.reconciled_bytes
    }

    /// Blocks that matched no checksum and were given a new one.
    pub fn recomputed_blocks(&self) -> u64 {
        self.recomputed_blocks
    }

    fn count_copied(&mut self, replicas: &mut Replicas, target: usize, blocks: u32) {
        let bytes = u64::from(blocks) * BLOCK_SIZE;
        self.copied_bytes += bytes;
        match replicas[target].join_mut() {
            Some(join) => join.count_copied(bytes),
            None => self.reconciled_bytes += bytes,
        }
    }
}

/// A request in flight.
#[derive(Debug)]
enum Task {
    Recompute {
        blocks: u32,
    },
    /// Marks blocks bad, zero or absent.
    Mark,
    Copy {
        source: usize,
        target: usize,
        blocks: u32,
    },
    RelayRead(Relay),
    RelayWrite,
}

/// Consecutive blocks to copy through the gateway.
#[derive(Clone, Copy, Debug)]
struct Relay {
    source: usize,
    target: usize,
    block: BlockIndex,
    count: u32,
}

/// The execution of one plan. Each stage starts when the previous one has been answered.
#[derive(Debug)]
pub struct Copier {
    region: RegionIndex,
    layer: Generation,
    /// The replicas that take part and have not been evicted.
    participants: Mask,
    recompute: BTreeMap<usize, BlockMask>,
    mark_bad: BTreeMap<usize, BlockMask>,
    erase: BTreeMap<Erasure, BlockMask>,
    copies: BTreeMap<CopyRoute, BlockMask>,
    relays: VecDeque<Relay>,
    in_flight: BTreeMap<u64, Task>,
    failed: bool,
    skipped_copies: bool,
}

impl Copier {
    pub fn new(region: RegionIndex, layer: Generation, participants: Mask, plan: Plan) -> Self {
        let Plan {
            recompute,
            mark_bad,
            erase,
            copies,
            ..
        } = plan;
        let relays = VecDeque::new();
        let in_flight = BTreeMap::new();
        Self {
            region,
            layer,
            participants,
            recompute,
            mark_bad,
            erase,
            copies,
            relays,
            in_flight,
            failed: false,
            skipped_copies: false,
        }
    }

    pub fn is_waiting(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Whether the region must be equalised again.
    pub fn has_failed(&self) -> bool {
        self.failed
    }

    /// Whether an eviction prevented a planned copy.
    pub fn skipped_copies(&self) -> bool {
        self.skipped_copies
    }

    /// Starts the next stage that has work. If nothing is in flight afterwards, the plan is
    /// complete or has failed.
    ///
    /// 1. Checksums are recomputed and blocks are marked. This comes first, because a source copies
    ///    only blocks that match their checksums (R10).
    /// 2. The sources copy directly to their targets.
    /// 3. The copies between nodes that cannot reach each other go through the gateway, one extent
    ///    at a time.
    ///
    /// Each replica marks the region dirty before it changes a block (R5), so after a crash the
    /// region is compared again.
    pub fn advance(&mut self, step: &mut Step, replicas: &mut Replicas, log: &CopyLog) {
        while !self.is_waiting() && !self.failed {
            if !self.recompute.is_empty() || !self.mark_bad.is_empty() || !self.erase.is_empty() {
                self.send_map_updates(step, replicas);
            } else if !self.copies.is_empty() {
                for (CopyRoute { source, target }, blocks) in std::mem::take(&mut self.copies) {
                    self.send_copy(step, replicas, log, source, target, blocks);
                }
            } else if let Some(relay) = self.relays.pop_front() {
                if self.takes_part(replicas, relay.target) {
                    let request = Request::Read {
                        block: relay.block,
                        count: relay.count,
                    };
                    self.send(
                        step,
                        replicas,
                        relay.source,
                        request,
                        Task::RelayRead(relay),
                    );
                } else {
                    self.failed = true;
                }
            } else {
                return;
            }
        }
    }

    fn takes_part(&self, replicas: &Replicas, slot: usize) -> bool {
        self.participants.contains(slot) && replicas[slot].is_live()
    }

    /// Sends a request and returns true. If the replica no longer takes part, the plan fails
    /// instead.
    fn send(
        &mut self,
        step: &mut Step,
        replicas: &mut Replicas,
        slot: usize,
        request: Request,
        task: Task,
    ) -> bool {
        if !self.takes_part(replicas, slot) {
            self.failed = true;
            return false;
        }
        let tag = replicas.send(
            step,
            slot,
            Purpose::Equalise(self.region),
            request.in_layer(self.layer),
        );
        self.in_flight.insert(tag, task);
        true
    }

    fn send_map_updates(&mut self, step: &mut Step, replicas: &mut Replicas) {
        let block = first_block(self.region);
        for (slot, blocks) in std::mem::take(&mut self.recompute) {
            let task = Task::Recompute {
                blocks: blocks.count(),
            };
            self.send(
                step,
                replicas,
                slot,
                Request::Restamp {
                    block,
                    blocks: blocks.to_wire(),
                },
                task,
            );
        }
        for (slot, blocks) in std::mem::take(&mut self.mark_bad) {
            self.send(
                step,
                replicas,
                slot,
                Request::Distrust {
                    block,
                    blocks: blocks.to_wire(),
                },
                Task::Mark,
            );
        }
        for (Erasure { slot, zero }, blocks) in std::mem::take(&mut self.erase) {
            self.send(
                step,
                replicas,
                slot,
                Request::Erase {
                    block,
                    blocks: blocks.to_wire(),
                    zero,
                },
                Task::Mark,
            );
        }
    }

    fn send_copy(
        &mut self,
        step: &mut Step,
        replicas: &mut Replicas,
        log: &CopyLog,
        source: usize,
        target: usize,
        blocks: BlockMask,
    ) {
        let first = first_block(self.region);
        if !self.takes_part(replicas, source) || !self.takes_part(replicas, target) {
            // A target that is still live needs another run, with another source.
            self.failed |= replicas[target].is_live();
            self.skipped_copies = true;
        } else if log.unroutable.contains_key(&CopyRoute { source, target }) {
            let relay = |(offset, count)| Relay {
                source,
                target,
                block: BlockIndex(first.0 + offset as u64),
                count,
            };
            self.relays.extend(blocks.extents().into_iter().map(relay));
        } else {
            let def = replicas[target].def();
            let to = CopyTarget {
                addr: def.data_addr.clone(),
                replica: def.replica,
                attach: replicas.attach(target).id(),
            };
            let request = Request::CopyTo {
                block: first,
                blocks: blocks.to_wire(),
                target: to,
            };
            self.send(
                step,
                replicas,
                source,
                request,
                Task::Copy {
                    source,
                    target,
                    blocks: blocks.count(),
                },
            );
        }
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
        let Some(task) = self.in_flight.remove(&tag) else {
            return;
        };
        match (task, reply) {
            (Task::Recompute { blocks }, Reply::Done(_)) => {
                log.recomputed_blocks += u64::from(blocks)
            }
            (Task::Copy { target, blocks, .. }, Reply::Done(_)) => {
                log.count_copied(replicas, target, blocks)
            }
            (Task::RelayWrite | Task::Mark, Reply::Done(_)) => {}
            (
                Task::Copy { source, target, .. },
                Reply::Failed {
                    code: code @ (Code::PeerUnreachable | Code::PeerRefused),
                    ..
                },
            ) => {
                self.failed = true;
                let unreachable = code == Code::PeerUnreachable;
                if unreachable {
                    log.unroutable
                        .insert(CopyRoute { source, target }, step.now);
                }
                // Part of the copy may still be in transit, and would overwrite whatever is written
                // after the unlock.
                if !mutant::is(Mutant::KeepTargetOfLateCopy) {
                    replicas.fault(
                        target,
                        if unreachable {
                            FaultReason::CopyInDoubt
                        } else {
                            FaultReason::CopyRefused
                        },
                    );
                }
            }
            // The source's data has changed since it was hashed. Nothing is in transit, and the
            // next run hashes it again.
            (
                Task::Copy { .. } | Task::RelayRead(_),
                Reply::Failed {
                    code: Code::Checksum | Code::ReadFailed,
                    ..
                },
            ) => {
                self.failed = true;
            }
            (
                Task::RelayRead(relay),
                Reply::Read {
                    block,
                    sums: checksums,
                    data,
                },
            ) if block == relay.block
                && checksums.len() as u32 == relay.count
                && checksums_match(&data, &checksums) =>
            {
                let request = Request::Write {
                    block,
                    fua: false,
                    sums: checksums,
                    data,
                };
                if self.send(step, replicas, relay.target, request, Task::RelayWrite) {
                    log.count_copied(replicas, relay.target, relay.count);
                }
            }
            (task, reply) => {
                // A source that has faulted or lost its attach does not wait for the parts that it
                // has already sent.
                self.abandon(replicas, &task);
                replicas.fault_for_reply(slot, &reply);
            }
        }
    }

    /// The request `tag` will never be answered, because its replica was evicted.
    pub fn on_unanswered(&mut self, replicas: &mut Replicas, tag: u64) {
        if let Some(task) = self.in_flight.remove(&tag) {
            self.abandon(replicas, &task);
        }
    }

    fn abandon(&mut self, replicas: &mut Replicas, task: &Task) {
        self.failed = true;
        if let Task::Copy { target, .. } = task {
            replicas.fault(*target, FaultReason::CopyInDoubt);
        }
    }

    pub fn on_evicted(&mut self, replicas: &mut Replicas, slot: usize) {
        self.participants.remove(slot);
        // Copies to the replica ended with its attach, although their sources may wait for it much
        // longer.
        let is_to_slot = |task: &Task| matches!(task, Task::Copy { target, .. } if *target == slot);
        for (tag, _) in self.in_flight.extract_if(.., |_, task| is_to_slot(task)) {
            replicas.cancel(tag);
            self.skipped_copies = true;
        }
    }
}

fn checksums_match(data: &[u8], checksums: &[u32]) -> bool {
    data.as_chunks::<{ BLOCK_SIZE as usize }>()
        .0
        .iter()
        .zip(checksums)
        .all(|(block, checksum)| block_sum(block) == *checksum)
}
