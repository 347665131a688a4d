//! The state machine that starts and ends changes of mirrors.
//!
//! Its only state is timers. Everything else is in the metadata, so a new leader continues where
//! the old one stopped, except that it times absences from the start.

mod creation;
mod resizes;

use std::collections::{BTreeMap, BTreeSet};

use node_metadata::command::PlannedReplica;
use node_metadata::state::healing::{HealingCommand, MAX_RETIRED};
use proto_base::id::{NodeId, ReplicaId, VolumeId};
use proto_base::limits::MAX_REPLICAS;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use proto_placement::layout::{Layout, Spot};
use proto_placement::needs::{self, Addition, Need};
use proto_placement::observed::{ObservedCluster, Presence, mirrors};
use proto_placement::shortage::{trash_in_pool, with_empty_trash};
use proto_placement::{jobs, rebalance};
use uuid::Uuid;

use self::creation::Creations;
use self::resizes::Resizes;
use super::upkeep::{Caretakers, schedule_scrubs};

/// Most copies at once that read from or write to one node. Further changes wait, but never for one
/// provisioner.
pub(super) const MAX_PER_NODE: usize = 4;
/// The same for one pool.
pub(super) const MAX_PER_POOL: usize = 2;
/// Moves of a rebalance that one step considers.
const LOOKAHEAD: usize = 32;
/// A new replica gets at least this long to appear, however short `rebuild-after` is.
const MIN_ARRIVAL_MS: u64 = 15_000;
/// A pool in which a new replica failed gets no other for this long.
const AVOID_MS: u64 = 60_000;
/// A longer gap between two steps means that this process was paused, so it counts as no more
/// absence than this.
const MAX_STEP_MS: u64 = 5_000;

/// Decides what to rebuild, move and scrub. See the [module documentation](super).
#[derive(Debug, Default)]
pub struct Scheduler {
    stepped_at: Option<u64>,
    /// How long each replica has been absent in total since it was last in sync. A failing disk
    /// that keeps starting a resync is therefore replaced too.
    absent_ms: BTreeMap<ReplicaId, u64>,
    avoid_until: BTreeMap<Spot, u64>,
    caretakers: Caretakers,
    creations: Creations,
    resizes: Resizes,
}

impl Scheduler {
    /// Returns the commands to propose, in order. `now_ms` never goes back. A command may be
    /// refused or lost.
    pub fn step(&mut self, now_ms: u64, cluster: &ObservedCluster) -> Vec<HealingCommand> {
        let mut out = Vec::new();
        if cluster.view.feature_level < FeatureLevel::HEALING {
            return out;
        }
        let elapsed_ms = self
            .stepped_at
            .replace(now_ms)
            .map_or(0, |last| (now_ms - last).min(MAX_STEP_MS));
        self.count_absences(elapsed_ms, cluster);
        self.avoid_until.retain(|_, until| now_ms < *until);
        self.creations.step(now_ms, cluster, &mut out);
        self.end_changes(now_ms, cluster, &mut out);
        self.resizes
            .step(now_ms, cluster, &self.avoid_until, &mut out);
        let has_rebalance = cluster
            .view
            .healing
            .jobs
            .iter()
            .any(|job| job.goal == Goal::Rebalance);
        let mut moves = if has_rebalance {
            rebalance::plan(cluster.view, LOOKAHEAD)
        } else {
            Vec::new()
        };
        tidy(cluster.view, moves.is_empty(), &mut out);
        // The job waits rather than move a replica behind worse links.
        moves.retain(|it| cluster.verdicts.node(it.to.0) <= cluster.verdicts.node(it.from.node));
        let in_progress =
            mirrors(cluster.view).filter(|(_, mirror)| mirror.healing.change.is_some());
        let mut changing: Vec<&VolumeInfo> = in_progress.map(|(volume, _)| volume).collect();
        changing.extend(self.start_changes(now_ms, cluster, moves, &mut out));
        self.caretakers.step(now_ms, cluster, changing, &mut out);
        schedule_scrubs(cluster, &mut out);
        out
    }

    /// The entries of the trash that keep a live volume's new replica out of a pool, oldest first.
    #[doc(hidden)]
    pub fn trash_in_way(&self, cluster: &ObservedCluster) -> Vec<VolumeId> {
        let view = cluster.view;
        if view
            .volumes
            .iter()
            .all(|volume| volume.lifecycle.trash.is_none())
        {
            return Vec::new();
        }
        let is_usable = |node: NodeId, pool: &str| {
            cluster.takes_replicas(node) && !self.avoid_until.contains_key(&(node, pool.to_owned()))
        };
        let mut layout = Layout::new(view, is_usable).heeding(&cluster.verdicts);
        let mut needs = self.needs(cluster, &layout, Vec::new());
        needs.retain(|need| {
            let can_copy = !need.volume.lifecycle.reclaimable
                && !cluster.copies(need.volume, need.mirror).is_empty();
            can_copy && !matches!(need.add, Addition::None) && target(&mut layout, need).is_none()
        });
        if needs.is_empty() {
            return Vec::new();
        }
        let emptied = with_empty_trash(view);
        let mut roomier = Layout::new(&emptied, is_usable).heeding(&cluster.verdicts);
        let entries = needs.iter().find_map(|need| {
            let spot = target(&mut roomier, need)?;
            Some(trash_in_pool(
                view,
                spot.0,
                &spot.1,
                layout.free_bytes_needed(&spot, need.mirror),
            ))
        });
        entries.unwrap_or_default()
    }

    fn count_absences(&mut self, elapsed_ms: u64, cluster: &ObservedCluster) {
        let earlier = std::mem::take(&mut self.absent_ms);
        if !cluster.outage().is_empty() {
            return;
        }
        // Without a reachable copy, the gateway is more likely at fault than all of the nodes.
        for (volume, mirror) in
            mirrors(cluster.view).filter(|(volume, m)| !cluster.copies(volume, m).is_empty())
        {
            for replica in mirror
                .kept()
                .filter(|replica| !cluster.view.healing.maintenance.contains(&replica.node))
            {
                let known = earlier.get(&replica.id);
                let total = match cluster.presence(volume, mirror, replica) {
                    Presence::Absent => Some(known.map_or(0, |known| known + elapsed_ms)),
                    Presence::Behind => known.copied(),
                    Presence::InSync => None,
                };
                self.absent_ms
                    .extend(total.map(|total| (replica.id, total)));
            }
        }
    }

    /// Whether the replica's node was removed, or the replica is absent and has been for
    /// `limit_ms`.
    fn is_lost(
        &self,
        cluster: &ObservedCluster,
        of: (&VolumeInfo, &MirrorInfo),
        it: &ReplicaInfo,
        limit_ms: Option<u64>,
    ) -> bool {
        let is_overdue = self
            .absent_ms
            .get(&it.id)
            .zip(limit_ms)
            .is_some_and(|(absent, limit)| *absent >= limit);
        cluster.view.member(it.node).is_none()
            || is_overdue && cluster.presence(of.0, of.1, it) == Presence::Absent
    }

    fn end_changes(
        &mut self,
        now_ms: u64,
        cluster: &ObservedCluster,
        out: &mut Vec<HealingCommand>,
    ) {
        let healing = &cluster.view.healing;
        let limit_ms = healing
            .settings
            .rebuild_after_ms
            .unwrap_or(HealingSettings::REBUILD_AFTER_MS);
        for (volume, mirror) in mirrors(cluster.view) {
            let Some(change) = mirror.healing.change else {
                continue;
            };
            let failed = mirror
                .added()
                .filter(|added| !mirror.is_in_sync(added.id))
                .filter(|added| {
                    added.failure.is_some()
                        || healing.drain_of(added.node, &added.pool).is_some()
                        || self.is_lost(
                            cluster,
                            (volume, mirror),
                            added,
                            Some(limit_ms.max(MIN_ARRIVAL_MS)),
                        )
                });
            if let Some(failed) = failed {
                self.avoid_until
                    .insert((failed.node, failed.pool.clone()), now_ms + AVOID_MS);
            }
            let is_lost = |it: &ReplicaInfo| {
                self.is_lost(
                    cluster,
                    (volume, mirror),
                    it,
                    healing.settings.rebuild_after_ms,
                )
            };
            if failed.is_some() || needs::should_end(cluster, volume, mirror, change, is_lost) {
                out.push(HealingCommand::EndChange {
                    volume: volume.id,
                    mirror: mirror.id,
                    change,
                });
            }
        }
    }

    /// Plans the most urgent changes that the limits allow. Returns the volumes that need one, most
    /// urgent first.
    fn start_changes<'a>(
        &self,
        now_ms: u64,
        cluster: &ObservedCluster<'a>,
        moves: Vec<rebalance::PlannedMove>,
        out: &mut Vec<HealingCommand>,
    ) -> Vec<&'a VolumeInfo> {
        let is_avoided = |node, pool: &str| self.avoid_until.contains_key(&(node, pool.to_owned()));
        let mut layout = Layout::new(cluster.view, |node, pool| {
            cluster.takes_replicas(node) && !is_avoided(node, pool)
        })
        .heeding(&cluster.verdicts);
        // A node that returns during its maintenance gets the replicas that no other node can take.
        // Its operator may wait for a healthy cluster before ending the maintenance.
        let has_returned =
            |node: NodeId| cluster.up.contains(&node) && !cluster.takes_replicas(node);
        let mut returned = None;
        if cluster.up.iter().copied().any(has_returned) {
            returned = Some(Layout::new(cluster.view, |node, pool| {
                has_returned(node) && !is_avoided(node, pool)
            }));
        }
        let mut load = Load::of(cluster);
        let mut decided = BTreeSet::new();
        let mut waiting = Vec::new();
        for need in self.needs(cluster, &layout, moves) {
            let mut spot = target(&mut layout, &need);
            let Need {
                volume,
                mirror,
                cause,
                remove,
                add,
            } = need;
            if let (None, None, Some(returned)) = (&spot, remove, &mut returned)
                && matches!(add, Addition::Anywhere)
            {
                spot = returned.with_reserved(|it| it.target(mirror, None, |_, _| true));
            }
            let has_no_room = spot.is_none() && !matches!(add, Addition::None);
            if has_no_room
                || mirror.healing.retired.len() >= MAX_RETIRED
                || !decided.insert(mirror.id)
            {
                continue;
            }
            waiting.push(volume);
            // A full definition makes room first, which it may do only with a replica that is out
            // of sync.
            let is_full = mirror.replicas.len() == MAX_REPLICAS && spot.take().is_some();
            let is_in_sync = remove.is_some_and(|leaving| mirror.is_in_sync(leaving.id));
            let is_needed = spot.is_none()
                && remove.is_some_and(|leaving| !needs::is_spare(volume, mirror, leaving));
            let is_ready = cluster.sessions.contains_key(&volume.id)
                && cluster.obstacle(volume, mirror).is_none();
            if is_full && is_in_sync || is_needed || !is_ready {
                continue;
            }
            if let Some(spot) = &spot {
                if !load.admit(
                    cluster.view.owner_token(volume.id),
                    places(cluster, volume, mirror, spot.clone()),
                ) {
                    continue;
                }
                layout.take(spot, mirror, remove);
                if let Some(returned) = &mut returned {
                    returned.take(spot, mirror, remove);
                }
            }
            let add = spot.map(|spot| planned_replica(now_ms, cluster.view, mirror, spot));
            let expected = mirror.in_sync.version;
            let remove = remove.map(|leaving| leaving.id);
            out.push(HealingCommand::PlanChange {
                volume: volume.id,
                mirror: mirror.id,
                expected,
                add,
                remove,
                cause,
            });
        }
        waiting
    }

    /// The needs of all mirrors without a change. Degraded mirrors come first, and of those the
    /// ones with fewest copies. The trash comes last.
    fn needs<'a>(
        &self,
        cluster: &ObservedCluster<'a>,
        layout: &Layout,
        moves: Vec<rebalance::PlannedMove>,
    ) -> Vec<Need<'a>> {
        let view = cluster.view;
        let mut needs = Vec::new();
        for (volume, mirror) in mirrors(view).filter(|(_, mirror)| mirror.healing.change.is_none())
        {
            let limit_ms = view.healing.settings.rebuild_after_ms;
            let is_lost =
                |replica: &ReplicaInfo| self.is_lost(cluster, (volume, mirror), replica, limit_ms);
            needs.extend(needs::of_mirror(cluster, layout, volume, mirror, is_lost));
        }
        needs.retain(|need| {
            !matches!(need.add, Addition::ForResize(_)) || self.resizes.may_copy(need.volume.id)
        });
        needs.extend(moves.into_iter().filter_map(|planned| {
            let volume = view.volume(planned.volume)?;
            let mirror = volume
                .mirror(planned.mirror)
                .filter(|mirror| cluster.is_settled(volume, mirror))?;
            let remove = mirror
                .replica(planned.from.id)
                .filter(|replica| **replica == planned.from)?;
            let add = Addition::At(Place {
                node: planned.to.0,
                pool: Some(planned.to.1),
            });
            Some(Need {
                volume,
                mirror,
                cause: Cause::Rebalance,
                remove: Some(remove),
                add,
            })
        }));
        needs.sort_by_cached_key(|need| {
            let copies = cluster.copies(need.volume, need.mirror).len();
            let urgency = if copies < need.volume.replicas as usize {
                copies
            } else {
                MAX_REPLICAS
            };
            let turn = match (&need.add, &need.volume.resize.wanted) {
                (Addition::ForResize(_), Some(wanted)) => wanted.sequence,
                // A rebalance has many moves, and no user waits for their room.
                _ if need.cause == Cause::Rebalance => u64::MAX,
                _ => 0,
            };
            (need.volume.lifecycle.reclaimable, urgency, turn)
        });
        needs
    }
}

/// Where the need's new replica fits best. Redundancy matters more than a resize, so a repair takes
/// reserved room if it finds no other.
fn target(layout: &mut Layout, need: &Need) -> Option<Spot> {
    let is_repair =
        matches!(need.cause, Cause::Rebuild | Cause::Count) && !need.volume.lifecycle.reclaimable;
    let spot = best_spot(layout, need);
    if spot.is_none() && (is_repair || matches!(need.add, Addition::ForResize(_))) {
        return layout.with_reserved(|layout| best_spot(layout, need));
    }
    spot
}

fn best_spot(layout: &Layout, need: &Need) -> Option<Spot> {
    let mirror = need.mirror;
    let remove = need.remove;
    match &need.add {
        Addition::None => None,
        Addition::Anywhere => layout.target(mirror, remove, |_, _| true),
        Addition::For(goal) => remove.and_then(|leaving| layout.target_for(goal, mirror, leaving)),
        Addition::InPlace => remove.and_then(|leaving| layout.target_in_place(mirror, leaving)),
        Addition::InClass => remove.and_then(|leaving| layout.target_in_class(mirror, leaving)),
        Addition::ForResize(to) => layout.target(mirror, remove, |node, pool| {
            node == to.node && pool == to.pool
        }),
        Addition::At(place) => layout.target(mirror, remove, |node, pool| place.covers(node, pool)),
    }
}

/// A new replica of the mirror, with an id that no other step chooses.
fn planned_replica(
    now_ms: u64,
    view: &ClusterView,
    mirror: &MirrorInfo,
    (node, pool): Spot,
) -> PlannedReplica {
    let name = format!("replica {} {now_ms} {node} {pool}", view.revision);
    PlannedReplica {
        id: ReplicaId(Uuid::new_v5(&mirror.id.0, name.as_bytes())),
        node,
        pool,
    }
}

/// Ends the jobs that are complete, and forgets removed nodes. `is_balanced`: a rebalance has no
/// move left to start.
fn tidy(view: &ClusterView, is_balanced: bool, out: &mut Vec<HealingCommand>) {
    let mut changes = mirrors(view).filter_map(|(_, mirror)| mirror.healing.change);
    let is_balanced = is_balanced && changes.all(|change| change.cause != Cause::Rebalance);
    let goals = || view.healing.jobs.iter().map(|job| &job.goal);
    let is_complete = |goal: &&Goal| match goal {
        Goal::Drain { .. } => false,
        Goal::Move { .. } => jobs::subjects(view, goal).is_empty(),
        Goal::Rebalance => is_balanced,
    };
    let complete: Vec<Goal> = goals().filter(is_complete).cloned().collect();
    if !complete.is_empty() {
        out.push(HealingCommand::EndJobs(complete));
    }
    let mut named: BTreeSet<NodeId> = goals().flat_map(Goal::nodes).collect();
    named.extend(
        view.healing
            .maintenance
            .iter()
            .chain(view.healing.zones.keys()),
    );
    for volume in &view.volumes {
        if volume.state == VolumeState::Deleting {
            named.extend(
                volume
                    .mirrors
                    .iter()
                    .flat_map(|mirror| &mirror.replicas)
                    .map(|replica| replica.node),
            );
        }
        let retired = volume
            .mirrors
            .iter()
            .flat_map(|mirror| &mirror.healing.retired);
        named.extend(retired.map(|replica| replica.node));
    }
    let removed = named
        .into_iter()
        .filter(|node| view.member(*node).is_none());
    out.extend(removed.map(|node| HealingCommand::ForgetNode { node }));
}

/// The pools that a copy to `target` keeps busy. Every in-sync replica hashes the regions that are
/// copied (R7).
fn places(
    cluster: &ObservedCluster,
    volume: &VolumeInfo,
    mirror: &MirrorInfo,
    target: Spot,
) -> BTreeSet<Spot> {
    cluster
        .copies(volume, mirror)
        .into_iter()
        .map(|copy| (copy.node, copy.pool.clone()))
        .chain([target])
        .collect()
}

/// The token that owns each copy in progress, and the pools that the copy keeps busy.
struct Load<'a>(Vec<(Option<&'a str>, BTreeSet<Spot>)>);

impl<'a> Load<'a> {
    /// A change that cannot proceed does not count, so that it holds up no other volume.
    fn of(cluster: &ObservedCluster<'a>) -> Self {
        let copying = mirrors(cluster.view).filter_map(|(volume, mirror)| {
            let added = mirror
                .added()
                .filter(|added| cluster.up.contains(&added.node))?;
            let target = (added.node, added.pool.clone());
            let owner = cluster.view.owner_token(volume.id);
            cluster
                .obstacle(volume, mirror)
                .is_none()
                .then(|| (owner, places(cluster, volume, mirror, target)))
        });
        Self(copying.collect())
    }

    /// Adds a copy if the limits allow it.
    fn admit(&mut self, owner: Option<&'a str>, places: BTreeSet<Spot>) -> bool {
        let has_room = |is_counted: &dyn Fn(&Spot) -> bool, limit: usize| {
            let copies = self
                .0
                .iter()
                .filter(|(_, busy)| busy.iter().any(is_counted));
            has_free_slot(
                &Vec::from_iter(copies.map(|(holder, _)| *holder)),
                owner,
                limit,
            )
        };
        let fits = places.iter().all(|spot| {
            has_room(&|busy| busy.0 == spot.0, MAX_PER_NODE)
                && has_room(&|busy| busy == spot, MAX_PER_POOL)
        });
        if fits {
            self.0.push((owner, places));
        }
        fits
    }
}
