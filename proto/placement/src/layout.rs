//! How full each pool will be once the changes in progress have finished, and where a further
//! replica fits best.

use std::collections::BTreeMap;

use proto_base::id::{MirrorId, NodeId};
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;

use crate::demand::reservations;
use crate::rooms::{Room, is_charged, is_thick, new_area_bytes, unreserved_rooms};
use crate::verdict::{Verdict, Verdicts};

/// A node and one of its pools.
pub type Spot = (NodeId, String);

/// Bytes assigned to replicas, out of a capacity.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fill {
    used: u64,
    capacity: u64,
}

impl Fill {
    /// The used fraction after adding `more` bytes, in fixed point.
    pub fn with(self, more: u64) -> u128 {
        ((u128::from(self.used) + u128::from(more)) << 48) / u128::from(self.capacity.max(1))
    }
}

#[derive(Debug)]
struct PoolUse<'a> {
    pool: &'a Pool,
    fill: Fill,
    room: Room,
    /// The part of the room that resizes have reserved.
    reserved_bytes: u64,
    class: PoolClass,
    has_problems: bool,
}

impl PoolUse<'_> {
    /// The room that a new replica of the mirror takes. `volume` is given if it has a catalogue.
    fn cost(&self, volume: Option<&VolumeInfo>, mirror: &MirrorInfo) -> u64 {
        let is_free = volume.is_some_and(|volume| !is_charged(volume, self.pool));
        // A thick pool's capacity shrinks by the extents that its areas take.
        let area = if is_thick(self.pool) {
            self.area_bytes(volume)
        } else {
            0
        };
        if is_free {
            0
        } else {
            self.room.cost(mirror.size) + area
        }
    }

    fn area_bytes(&self, volume: Option<&VolumeInfo>) -> u64 {
        if volume.is_some_and(|volume| volume.snapshots.layers > 0) {
            new_area_bytes(self.pool)
        } else {
            0
        }
    }
}

/// The class that a volume belongs in.
#[derive(Clone, Copy, Debug, Default)]
struct Home {
    class: PoolClass,
    /// The volume asks for the class. Otherwise it is only the class of most of its replicas.
    is_required: bool,
}

impl Home {
    /// Ranks a pool's class: the volume's own comes first, and hard disks come last.
    fn distance(self, class: PoolClass) -> u8 {
        match class {
            _ if class == self.class => 0,
            PoolClass::Hdd => 2,
            _ => 1,
        }
    }
}

/// The pools that take replicas.
#[derive(Debug)]
pub struct Layout<'a> {
    healing: &'a HealingView,
    level: FeatureLevel,
    nodes: BTreeMap<NodeId, BTreeMap<String, PoolUse<'a>>>,
    /// The volumes that have a catalogue, by mirror.
    layered: BTreeMap<MirrorId, &'a VolumeInfo>,
    pub classes: PoolClasses<'a>,
    /// The class that each mirror belongs in, unless that is [`PoolClass::Auto`].
    homes: BTreeMap<MirrorId, Home>,
    verdicts: Verdicts,
    /// New replicas may take the room that resizes have reserved.
    pub(crate) takes_reserved: bool,
}

/// The mirror as it will be after its change.
pub fn projected(mirror: &MirrorInfo) -> MirrorInfo {
    let leaving = mirror.healing.change.and_then(|change| change.remove);
    let replicas = mirror
        .kept()
        .filter(|replica| Some(replica.id) != leaving)
        .cloned()
        .collect();
    MirrorInfo {
        replicas,
        healing: MirrorHealing::default(),
        ..mirror.clone()
    }
}

impl<'a> Layout<'a> {
    /// The layout of the pools that are `usable`, and neither closed nor drained.
    pub fn new(view: &'a ClusterView, usable: impl Fn(NodeId, &str) -> bool) -> Self {
        let layered = view
            .volumes
            .iter()
            .filter(|volume| volume.snapshots.catalogue > 0);
        let layered = layered
            .flat_map(|volume| volume.mirrors.iter().map(move |mirror| (mirror.id, volume)))
            .collect();
        let classes = view.pool_classes();
        let mut homes = BTreeMap::new();
        for volume in &view.volumes {
            let home = Home {
                class: classes.home(volume),
                is_required: volume.options.class != PoolClass::Auto,
            };
            if home.class != PoolClass::Auto {
                homes.extend(volume.mirrors.iter().map(|mirror| (mirror.id, home)));
            }
        }
        let healing = &view.healing;
        let level = view.feature_level;
        let mut layout = Self {
            healing,
            level,
            nodes: BTreeMap::new(),
            layered,
            classes,
            homes,
            verdicts: Verdicts::default(),
            takes_reserved: false,
        };
        let rooms = unreserved_rooms(view, view.volumes.iter());
        let reserved = reservations(view, view.volumes.iter());
        for pool in view
            .pools
            .iter()
            .filter(|pool| pool.capacity > 0 && usable(pool.node, &pool.name))
        {
            let detail = pool.detail.as_ref();
            if detail.is_some_and(|detail| detail.closed)
                || view.healing.drain_of(pool.node, &pool.name).is_some()
            {
                continue;
            }
            let known = PoolUse {
                pool,
                fill: Fill {
                    used: 0,
                    capacity: pool.capacity,
                },
                room: rooms[&pool.node][&pool.name],
                reserved_bytes: reserved
                    .get(&(pool.node, pool.name.clone()))
                    .copied()
                    .unwrap_or(0),
                class: view.pool_class(pool),
                has_problems: detail
                    .is_some_and(|detail| detail.on_failing_disk || !detail.problems.is_empty()),
            };
            layout
                .nodes
                .entry(pool.node)
                .or_default()
                .insert(pool.name.clone(), known);
        }
        for mirror in view
            .volumes
            .iter()
            .filter(|v| v.state != VolumeState::Deleting)
            .flat_map(|v| &v.mirrors)
        {
            for replica in projected(mirror).replicas {
                if let Some(pool) = layout.pool_mut(replica.node, &replica.pool) {
                    pool.fill.used += mirror.size;
                }
            }
        }
        layout
    }

    /// Makes the targets avoid the hosts whose links are at fault.
    #[must_use]
    pub fn heeding(mut self, verdicts: &Verdicts) -> Self {
        self.verdicts.clone_from(verdicts);
        self
    }

    /// Runs a search that may take the room that resizes have reserved.
    pub fn with_reserved<T>(&mut self, search: impl FnOnce(&Self) -> T) -> T {
        let before = std::mem::replace(&mut self.takes_reserved, true);
        let found = search(self);
        self.takes_reserved = before;
        found
    }

    fn fits(&self, pool: &PoolUse, volume: Option<&VolumeInfo>, mirror: &MirrorInfo) -> bool {
        let reserved = if self.takes_reserved {
            0
        } else {
            pool.reserved_bytes
        };
        pool.room.bytes.saturating_sub(reserved) >= pool.cost(volume, mirror)
            && pool.pool.free >= pool.area_bytes(volume)
    }

    fn pool_mut(&mut self, node: NodeId, pool: &str) -> Option<&mut PoolUse<'a>> {
        self.nodes.get_mut(&node)?.get_mut(pool)
    }

    /// The free space that a new replica of the mirror needs in the pool, for its snapshot area.
    pub fn free_bytes_needed(&self, (node, pool): &Spot, mirror: &MirrorInfo) -> u64 {
        let pool = self.nodes.get(node).and_then(|pools| pools.get(pool));
        pool.map_or(0, |pool| {
            pool.area_bytes(self.layered.get(&mirror.id).copied())
        })
    }

    pub(crate) fn has_failing_disk(&self, node: NodeId, pool: &str) -> bool {
        let known = self.nodes.get(&node).and_then(|pools| pools.get(pool));
        known.is_some_and(|known| known.has_problems && known.pool.has_failing_disk())
    }

    /// `None` if the pool takes no replicas.
    pub fn pool_fill(&self, node: NodeId, pool: &str) -> Option<Fill> {
        Some(self.nodes.get(&node)?.get(pool)?.fill)
    }

    /// The fill of the node's pools that have the same class as `pool`.
    pub fn node_fill(&self, node: NodeId, pool: &str) -> Fill {
        let class = self.class(node, pool);
        let pools = self.nodes.get(&node).into_iter().flat_map(BTreeMap::values);
        let fills = pools
            .filter(|pool| pool.class == class)
            .map(|pool| pool.fill);
        fills.fold(Fill::default(), |sum, fill| Fill {
            used: sum.used + fill.used,
            capacity: sum.capacity.saturating_add(fill.capacity),
        })
    }

    pub fn class(&self, node: NodeId, pool: &str) -> PoolClass {
        self.classes.get(node, pool).unwrap_or_default()
    }

    fn home(&self, mirror: &MirrorInfo) -> Home {
        self.homes.get(&mirror.id).copied().unwrap_or_default()
    }

    /// Whether the pool is in the class that the mirror's volume asks for, if it asks for one.
    pub fn is_in_class(&self, mirror: &MirrorInfo, node: NodeId, pool: &str) -> bool {
        let home = self.home(mirror);
        !home.is_required || self.class(node, pool) == home.class
    }

    /// How many of the mirror's replicas, apart from `except`, are in the zone of `node`.
    pub fn neighbours(
        &self,
        mirror: &MirrorInfo,
        except: Option<&ReplicaInfo>,
        node: NodeId,
    ) -> usize {
        mirror
            .replicas
            .iter()
            .filter(|r| Some(*r) != except && self.healing.share_zone(r.node, node))
            .count()
    }

    /// The best `allowed` pool for a new replica of the mirror, which may replace `leaving`.
    ///
    /// Its host is not cut off. It is in the volume's class, is in the zone with the fewest of the
    /// mirror's replicas, has no problems, has the best links, and is on the emptiest node. The node
    /// of the replica that leaves comes last.
    /// Redundancy matters more than speed, so a pool of another class is better than none.
    pub fn target(
        &self,
        mirror: &MirrorInfo,
        leaving: Option<&ReplicaInfo>,
        allowed: impl Fn(NodeId, &str) -> bool,
    ) -> Option<Spot> {
        let is_own = |node, pool: &str| {
            leaving.is_some_and(|leaving| leaving.node == node && leaving.pool == pool)
        };
        self.best(mirror, leaving, |node, pool| {
            allowed(node, pool) && !is_own(node, pool)
        })
    }

    /// Like [`Self::target`], but the pool of the replica that leaves counts too.
    fn best(
        &self,
        mirror: &MirrorInfo,
        leaving: Option<&ReplicaInfo>,
        allowed: impl Fn(NodeId, &str) -> bool,
    ) -> Option<Spot> {
        let volume = self.layered.get(&mirror.id).copied();
        let home = self.home(mirror);
        let is_free = |node: NodeId| {
            mirror
                .replicas
                .iter()
                .all(|r| r.node != node || Some(r) == leaving)
        };
        let best_of_node = |(&node, pools): (&NodeId, &BTreeMap<String, PoolUse>)| {
            let stays = leaving.filter(|leaving| leaving.node == node);
            let fitting = pools
                .iter()
                .filter(|(name, pool)| self.fits(pool, volume, mirror) && allowed(node, name));
            let (name, pool) = fitting.min_by_key(|(_, pool)| {
                (
                    home.distance(pool.class),
                    pool.has_problems,
                    pool.fill.with(mirror.size),
                )
            })?;
            let neighbours = self.neighbours(mirror, leaving, node);
            let fill = self.node_fill(node, name).with(mirror.size);
            let verdict = self.verdicts.node(node);
            let rank = (
                verdict == Verdict::CutOff,
                home.distance(pool.class),
                neighbours,
                pool.has_problems,
                verdict,
                stays.is_some(),
                fill,
            );
            Some((rank, (node, name.clone())))
        };
        self.nodes
            .iter()
            .filter(|(node, _)| is_free(**node))
            .filter_map(best_of_node)
            .min()
            .map(|(_, spot)| spot)
    }

    /// Accounts for a new replica. The one that it replaces keeps its space until it is deleted.
    pub fn take(
        &mut self,
        (node, pool): &Spot,
        mirror: &MirrorInfo,
        leaving: Option<&ReplicaInfo>,
    ) {
        let size = mirror.size;
        let volume = self.layered.get(&mirror.id).copied();
        if let Some(pool) = self.pool_mut(*node, pool) {
            pool.fill.used += size;
            pool.room.bytes = pool.room.bytes.saturating_sub(pool.cost(volume, mirror));
        }
        if let Some(pool) = leaving.and_then(|leaving| self.pool_mut(leaving.node, &leaving.pool)) {
            pool.fill.used = pool.fill.used.saturating_sub(size);
        }
    }

    /// The pool of `leaving` if that has room for its replacement, or else the best other pool.
    pub fn target_in_place(&self, mirror: &MirrorInfo, leaving: &ReplicaInfo) -> Option<Spot> {
        let own = self.best(mirror, Some(leaving), |node, pool| {
            leaving.node == node && leaving.pool == pool
        });
        own.or_else(|| self.target(mirror, Some(leaving), |_, _| true))
    }

    /// Where a replica goes that is outside the class that its volume asks for. It stays on its
    /// node if it can, and never joins more of the mirror's replicas in one zone.
    pub fn target_in_class(&self, mirror: &MirrorInfo, leaving: &ReplicaInfo) -> Option<Spot> {
        let neighbours = |node| self.neighbours(mirror, Some(leaving), node);
        let suits = |node: NodeId, pool: &str| {
            self.is_in_class(mirror, node, pool) && neighbours(node) <= neighbours(leaving.node)
        };
        let near = self.target(mirror, Some(leaving), |node, pool| {
            node == leaving.node && suits(node, pool) && !self.has_failing_disk(node, pool)
        });
        near.or_else(|| self.target(mirror, Some(leaving), suits))
    }

    /// Where a job puts the replacement of `leaving`. It takes an in-sync replica no further from
    /// the class that its volume asks for.
    pub fn target_for(
        &self,
        goal: &Goal,
        mirror: &MirrorInfo,
        leaving: &ReplicaInfo,
    ) -> Option<Spot> {
        let keeps_class = |node: NodeId, pool: &str| {
            self.is_in_class(mirror, node, pool)
                || self.class(node, pool) == self.class(leaving.node, &leaving.pool)
                || !mirror.is_in_sync(leaving.id)
        };
        let on = |wanted: NodeId| {
            self.target(mirror, Some(leaving), |node, pool| {
                node == wanted && keeps_class(node, pool)
            })
        };
        let own = Place {
            node: leaving.node,
            pool: Some(leaving.pool.clone()),
        };
        match goal {
            // A replica that is recreated in its own pool gets the current layout.
            Goal::Move { to, .. } if *to == own && self.level >= FeatureLevel::SNAPSHOTS => {
                self.best(mirror, Some(leaving), |node, pool| own.covers(node, pool))
            }
            Goal::Move { to, .. } => self.target(mirror, Some(leaving), |node, pool| {
                to.covers(node, pool) && keeps_class(node, pool)
            }),
            Goal::Drain { to: Some(to), .. } if mirror.replicas.iter().all(|r| r.node != *to) => {
                on(*to)
            }
            // A drained pool's replicas stay on their node if they can, which keeps the nodes in
            // balance.
            Goal::Drain { .. } | Goal::Rebalance => {
                let choices = on(leaving.node).into_iter().chain(self.target(
                    mirror,
                    Some(leaving),
                    keeps_class,
                ));
                choices.min_by_key(|(node, pool)| {
                    (
                        self.home(mirror).distance(self.class(*node, pool)),
                        self.has_failing_disk(*node, pool),
                    )
                })
            }
        }
    }
}
