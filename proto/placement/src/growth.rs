//! Plans the moves that make room for a resize.
//!
//! Only the growing volume's replicas move, and only out of pools that lack room. A replica keeps
//! its class, joins no more of its mirror's replicas in one zone, and stays on its node if it can.

use std::collections::BTreeMap;

use proto_base::id::{NodeId, VolumeId};
use proto_base::limits::MAX_REPLICAS;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;

use crate::demand::{Demand, demands, find_pool, has_failed, is_growing, recorded_demands};
use crate::jobs::name;
use crate::layout::{Layout, Spot, projected};
use crate::observed::ObservedCluster;
use crate::rooms::{Rooms, unreserved_rooms};
use crate::shortage::{Shortage, trash_in_pool, with_empty_trash};
use crate::verdict::Verdicts;

/// The search takes back at most this many moves, and then reports that it found no placement.
const MAX_BACKTRACKS: usize = 64;
const MIB: u64 = 1 << 20;

/// A pool in which the volume's replicas cannot grow.
#[derive(Clone, Debug)]
pub struct Lack {
    spot: Spot,
    wanted: u64,
    available: u64,
}

impl Lack {
    fn place(&self, view: &ClusterView) -> String {
        format!("pool {} of {}", self.spot.1, name(view, self.spot.0))
    }

    /// The refusal of a resize that may not move replicas.
    pub fn refusal(&self, view: &ClusterView) -> Refused {
        Refusal::NoSpace {
            place: self.place(view),
            wanted: self.wanted,
            available: self.available,
        }
        .into()
    }
}

/// The pools, as the growing volumes share them.
pub struct GrowthRoom<'a> {
    view: &'a ClusterView,
    layout: Layout<'a>,
    /// What the other volumes leave.
    rooms: Rooms,
    claims: BTreeMap<Spot, Vec<(&'a VolumeInfo, Demand)>>,
}

impl<'a> GrowthRoom<'a> {
    /// For the volumes that have a recorded request, and for `newcomer`.
    pub fn new(view: &'a ClusterView, newcomer: Option<VolumeId>) -> Self {
        let (growing, others): (Vec<_>, Vec<_>) = view
            .volumes
            .iter()
            .partition(|volume| is_growing(volume) || Some(volume.id) == newcomer);
        let mut claims = BTreeMap::<Spot, Vec<_>>::new();
        for volume in growing {
            for (spot, demand) in recorded_demands(view, volume) {
                claims.entry(spot).or_default().push((volume, demand));
            }
        }
        let mut layout = Layout::new(view, |_, _| true);
        layout.takes_reserved = true;
        Self {
            view,
            layout,
            rooms: unreserved_rooms(view, others.into_iter()),
            claims,
        }
    }

    /// Makes the moves avoid the hosts whose links are at fault.
    #[must_use]
    pub fn heeding(self, verdicts: &Verdicts) -> Self {
        Self {
            layout: self.layout.heeding(verdicts),
            ..self
        }
    }

    /// One of those volumes at `size` bytes. It may use every pool, and yields to every other
    /// request.
    pub fn growth(&'a self, volume: &'a VolumeInfo, size: u64) -> Growth<'a> {
        Growth {
            room: self,
            volume,
            size,
            sequence: u64::MAX,
            is_usable: &|_, _| true,
        }
    }
}

/// One volume's growth to a size.
#[derive(Clone, Copy)]
pub struct Growth<'a> {
    room: &'a GrowthRoom<'a>,
    volume: &'a VolumeInfo,
    size: u64,
    sequence: u64,
    is_usable: &'a dyn Fn(NodeId, &str) -> bool,
}

impl<'a> Growth<'a> {
    /// Moves replicas only to these pools.
    #[must_use]
    pub fn using(self, is_usable: &'a dyn Fn(NodeId, &str) -> bool) -> Self {
        Self { is_usable, ..self }
    }

    /// Disregards the reservations of the requests that wait behind this sequence.
    #[must_use]
    pub fn in_turn(self, sequence: u64) -> Self {
        Self { sequence, ..self }
    }

    /// The bytes that the other volumes leave in the pool.
    fn room_in(&self, spot: &Spot) -> u64 {
        let pools = self.room.rooms.get(&spot.0);
        let mut bytes = pools
            .and_then(|pools| pools.get(&spot.1))
            .map_or(0, |room| room.bytes);
        let claims = self.room.claims.get(spot).into_iter().flatten();
        for (other, demand) in claims.filter(|(other, _)| other.id != self.volume.id) {
            bytes = bytes.saturating_sub(demand.now);
            let wanted = other.resize.wanted.as_ref();
            if other.resize.target.is_some() || wanted.is_some_and(|it| it.sequence < self.sequence)
            {
                bytes = bytes.saturating_sub(demand.reserved(other));
            }
        }
        bytes
    }

    fn demands(&self, moves: &[ResizeMove]) -> BTreeMap<Spot, Demand> {
        demands(self.room.view, self.volume, self.size, moves)
    }

    /// The first pool that keeps the volume from growing now, where it is.
    pub fn lack(&self) -> Option<Lack> {
        self.demands(&[]).into_iter().find_map(|(spot, demand)| {
            let available = self.room_in(&spot).saturating_sub(demand.now);
            (demand.growth > available).then_some(Lack {
                spot,
                wanted: demand.growth,
                available,
            })
        })
    }

    /// The pools that are too small despite the moves.
    fn full_pools(&self, moves: &[ResizeMove]) -> Vec<Spot> {
        let mut demands = self.demands(moves);
        demands.retain(|spot, demand| !demand.fits(self.room_in(spot)));
        demands.into_keys().collect()
    }

    /// The replicas that the moves leave in the pool.
    fn staying_in(&self, spot: &Spot, moves: &[ResizeMove]) -> Vec<ReplicaInfo> {
        let replicas = self
            .volume
            .mirrors
            .iter()
            .flat_map(|mirror| projected(mirror).replicas);
        replicas
            .filter(|it| (it.node, &it.pool) == (spot.0, &spot.1))
            .filter(|it| moves.iter().all(|planned| planned.replica != it.id))
            .collect()
    }

    /// The replica's best move to an `allowed` pool, after the `earlier` moves.
    fn next_move(
        &self,
        earlier: &[ResizeMove],
        replica: &ReplicaInfo,
        allowed: &dyn Fn(NodeId, &str) -> bool,
    ) -> Option<ResizeMove> {
        let layout = &self.room.layout;
        let mut mirrors = self.volume.mirrors_at(self.size);
        let (mirror, new_size) =
            mirrors.find(|(mirror, _)| mirror.kept().any(|it| it.id == replica.id))?;
        let mirror = moved(mirror, earlier);
        if mirror.replicas.len() >= MAX_REPLICAS {
            return None;
        }
        let demands = self.demands(earlier);
        let classes = [
            layout.class(replica.node, &replica.pool),
            layout.classes.home(self.volume),
        ];
        let neighbours = |node| layout.neighbours(&mirror, Some(replica), node);
        let has_room = |pool: &Pool| {
            let spot = (pool.node, pool.name.clone());
            let mut demand = demands.get(&spot).copied().unwrap_or_default();
            demand.add_arrival(self.volume, pool, &mirror, new_size);
            demand.fits(self.room_in(&spot))
        };
        let suits = |node: NodeId, pool: &str| {
            allowed(node, pool)
                && (self.is_usable)(node, pool)
                && classes.contains(&layout.class(node, pool))
                && neighbours(node) <= neighbours(replica.node)
                && !layout.has_failing_disk(node, pool)
                && find_pool(self.room.view, node, pool).is_some_and(has_room)
        };
        // A stripe is fastest with each mirror on its own disks.
        let unshared = layout.target(&mirror, Some(replica), |node, pool| {
            suits(node, pool) && !demands.contains_key(&(node, pool.to_owned()))
        });
        let (node, pool) = unshared.or_else(|| layout.target(&mirror, Some(replica), suits))?;
        Some(ResizeMove {
            replica: replica.id,
            node,
            pool,
        })
    }

    /// The moves after which every replica can grow, once the changes in progress have finished.
    pub fn plan(&self) -> Option<Vec<ResizeMove>> {
        let mut moves = Vec::new();
        for spot in self.full_pools(&[]) {
            for replica in self.staying_in(&spot, &[]) {
                if self.full_pools(&moves).contains(&spot)
                    && let Some(near) = self.next_move(&moves, &replica, &|node, _| node == spot.0)
                {
                    moves.push(near);
                }
            }
        }
        self.complete(&mut moves, &mut 0).then_some(moves)
    }

    /// Adds moves until no pool is full. A node takes only one replica of a mirror, so the choice
    /// of a replica may have to be taken back.
    fn complete(&self, moves: &mut Vec<ResizeMove>, backtracks: &mut usize) -> bool {
        let Some(spot) = self.full_pools(moves).into_iter().next() else {
            return true;
        };
        let mut replicas = self.staying_in(&spot, moves);
        // The mirrors that have moved least have the most nodes left, and can copy side by side.
        replicas.sort_by_cached_key(|replica| {
            let mirrors = self
                .volume
                .mirrors
                .iter()
                .filter(|it| it.replica(replica.id).is_some());
            let siblings = mirrors.flat_map(|mirror| &mirror.replicas);
            siblings
                .filter(|it| moves.iter().any(|planned| planned.replica == it.id))
                .count()
        });
        for replica in replicas {
            let Some(next) = self.next_move(moves, &replica, &|_, _| true) else {
                continue;
            };
            moves.push(next);
            if self.complete(moves, backtracks) {
                return true;
            }
            moves.pop();
            *backtracks += 1;
            if *backtracks > MAX_BACKTRACKS {
                break;
            }
        }
        false
    }

    /// Whether the moves that have not begun are still possible, and make enough room.
    pub fn holds(&self, moves: &[ResizeMove]) -> bool {
        let mirrors: Vec<MirrorInfo> = self.volume.mirrors.iter().map(projected).collect();
        let is_possible = |(at, planned): (usize, &ResizeMove)| {
            let is_target = |node: NodeId, pool: &str| node == planned.node && pool == planned.pool;
            let replica = mirrors
                .iter()
                .find_map(|mirror| mirror.replica(planned.replica));
            replica
                .is_none_or(|replica| self.next_move(&moves[..at], replica, &is_target).is_some())
        };
        moves.iter().enumerate().all(is_possible) && self.full_pools(moves).is_empty()
    }

    /// The largest smaller size that has a plan: whole MiB, or else the present size.
    fn largest_size(&self) -> u64 {
        let mut fitting_mib = self.volume.size / MIB;
        let mut failing_mib = self.size.div_ceil(MIB);
        while fitting_mib + 1 < failing_mib {
            let mib = fitting_mib.midpoint(failing_mib);
            let smaller = Self {
                size: mib * MIB,
                ..*self
            };
            if smaller.plan().is_some() {
                fitting_mib = mib;
            } else {
                failing_mib = mib;
            }
        }
        self.volume.size.max(fitting_mib * MIB)
    }

    /// Explains why there is no plan.
    pub fn refusal(&self, cluster: &ObservedCluster, lack: &Lack) -> Refused {
        let anywhere = self.using(&|_, _| true).plan().unwrap_or_default();
        let unusable = anywhere
            .iter()
            .find(|planned| !cluster.takes_replicas(planned.node));
        let why = if self.volume.replicas as usize >= MAX_REPLICAS {
            NoMove::MostReplicas
        } else if let Some(planned) = unusable {
            let node = name(cluster.view, planned.node);
            if cluster.up.contains(&planned.node) {
                NoMove::NodeInMaintenance { node }
            } else {
                NoMove::NodeDown { node }
            }
        } else {
            NoMove::NoPlacement {
                size_bytes: self.volume.size,
                largest_bytes: self.largest_size(),
            }
        };
        self.refuse(lack, why)
    }

    fn refuse(&self, lack: &Lack, why: NoMove) -> Refused {
        Refused::Growth(Box::new(NoGrowth {
            volume: self.volume.name.clone(),
            why,
            place: lack.place(self.room.view),
            wanted: lack.wanted,
            available: lack.available,
        }))
    }
}

/// The mirror after its change and the moves. A moved replica keeps its id here.
fn moved(mirror: &MirrorInfo, moves: &[ResizeMove]) -> MirrorInfo {
    let mut mirror = projected(mirror);
    for replica in &mut mirror.replicas {
        if let Some(planned) = moves.iter().find(|planned| planned.replica == replica.id) {
            replica.node = planned.node;
            replica.pool.clone_from(&planned.pool);
        }
    }
    mirror
}

/// What a resize does if a pool lacks room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfFull {
    Move,
    Refuse,
}

/// How a volume gets a new size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GrowthPlan {
    InPlace,
    /// The list is empty if the changes in progress make enough room.
    AfterMoves(Vec<ResizeMove>),
}

/// Plans a request for a valid size. A repeated request keeps its plan.
///
/// # Errors
/// A refusal that names a full pool, and why no replica moves.
pub fn plan(
    cluster: &ObservedCluster,
    volume: &VolumeInfo,
    size: u64,
    if_full: IfFull,
) -> Result<GrowthPlan, Refused> {
    if volume.resize.target == Some(size) {
        return Ok(GrowthPlan::InPlace);
    }
    if if_full == IfFull::Move && volume.resize.requested() == Some(size) {
        return Ok(GrowthPlan::AfterMoves(volume.resize.moves().to_vec()));
    }
    let view = cluster.view;
    let room = GrowthRoom::new(view, Some(volume.id)).heeding(&cluster.verdicts);
    let is_usable = |node: NodeId, _: &str| cluster.takes_replicas(node);
    let growth = room.growth(volume, size).using(&is_usable);
    let Some(lack) = growth.lack() else {
        return Ok(GrowthPlan::InPlace);
    };
    if if_full == IfFull::Refuse {
        return Err(lack.refusal(view));
    }
    let moves = growth
        .plan()
        .ok_or_else(|| growth.refusal(cluster, &lack))?;
    if view.feature_level < FeatureLevel::RESIZE_MOVES {
        return Err(growth.refuse(&lack, NoMove::UpgradeUnfinished));
    }
    Ok(GrowthPlan::AfterMoves(with_running_moves(volume, moves)))
}

/// Completes a new plan with the earlier plan's copies in progress, on which it counts. A copy
/// ends if its new replica would have to move again.
pub fn with_running_moves(volume: &VolumeInfo, moves: Vec<ResizeMove>) -> Vec<ResizeMove> {
    let stays = |added: &ReplicaInfo| moves.iter().all(|planned| planned.replica != added.id);
    let useful = volume
        .mirrors
        .iter()
        .filter(|mirror| mirror.added().is_some_and(stays));
    let mut all: Vec<ResizeMove> = useful
        .filter_map(|mirror| volume.resize.running_move(mirror).cloned())
        .collect();
    all.extend(moves);
    all
}

/// The entries of the trash that must go before the request is planned, oldest first. They hold
/// room that placement cannot ignore, and the request would fit without them.
pub fn trash_in_way(
    cluster: &ObservedCluster,
    volume: &VolumeInfo,
    size: u64,
    if_full: IfFull,
) -> Vec<VolumeId> {
    let view = cluster.view;
    if volume.resize.requested() == Some(size) || trash_among(&view.volumes).is_empty() {
        return Vec::new();
    }
    let is_usable = |node: NodeId, _: &str| cluster.takes_replicas(node);
    let room = GrowthRoom::new(view, Some(volume.id));
    let growth = room.growth(volume, size).using(&is_usable);
    let Some(lack) = growth.lack() else {
        return Vec::new();
    };
    let emptied = with_empty_trash(view);
    let emptied_room = GrowthRoom::new(&emptied, Some(volume.id));
    let roomier = emptied_room.growth(volume, size).using(&is_usable);
    if roomier.lack().is_none() {
        return trash_in_pool(view, lack.spot.0, &lack.spot.1, 0);
    }
    let may_move = if_full == IfFull::Move && view.feature_level >= FeatureLevel::RESIZE_MOVES;
    if !may_move || growth.plan().is_some() {
        return Vec::new();
    }
    let Some(moves) = roomier.plan() else {
        return Vec::new();
    };
    if let Some((node, pool)) = growth.full_pools(&moves).first() {
        return trash_in_pool(view, *node, pool, 0);
    }
    let without_area = moves.into_iter().find_map(|planned| {
        let spot = (planned.node, planned.pool);
        let needed = room
            .layout
            .free_bytes_needed(&spot, volume.mirrors.first()?);
        let pool = find_pool(view, spot.0, &spot.1)?;
        (pool.free < needed).then(|| trash_in_pool(view, spot.0, &spot.1, needed))
    });
    without_area.unwrap_or_default()
}

/// The entries of the trash in the pools that the grown volume overcommits. Raft purges as many of
/// them as it must.
pub fn trash_at_risk(
    view: &ClusterView,
    volume: &VolumeInfo,
    size: u64,
    moves: &[ResizeMove],
) -> Vec<VolumeId> {
    let mut grown = volume.clone();
    grown.resize.target = Some(size);
    grown.mirrors = volume
        .mirrors
        .iter()
        .map(|mirror| moved(mirror, moves))
        .collect();
    let others = view.volumes.iter().filter(|other| other.id != volume.id);
    let shortage = Shortage::of_capacity(&view.pools, others.chain([&grown]));
    let entries = trash_among(&view.volumes)
        .into_iter()
        .map(|(entry, _)| entry);
    entries
        .filter(|entry| shortage.is_eased_by(entry))
        .map(|entry| entry.id)
        .collect()
}

/// A tombstone that must be deleted before the volume grows. It would count at the new size, and
/// so purge the trash in its pool for room that no replica needs.
pub fn tombstone_beside_trash<'a>(
    view: &ClusterView,
    volume: &'a VolumeInfo,
) -> Option<&'a ReplicaInfo> {
    let mut tombstones = volume
        .mirrors
        .iter()
        .flat_map(|mirror| &mirror.healing.retired);
    tombstones.find(|old| {
        let trash = view
            .volumes
            .iter()
            .filter(|it| it.lifecycle.reclaimable && it.state != VolumeState::Deleting);
        let mut replicas = trash
            .flat_map(|it| &it.mirrors)
            .flat_map(MirrorInfo::placed);
        find_pool(view, old.node, &old.pool).is_some_and(|pool| !has_failed(pool))
            && replicas.any(|it| (it.node, &it.pool) == (old.node, &old.pool))
    })
}
