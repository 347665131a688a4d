//! The change that a mirror needs next, and when a change in progress should end.

use std::cmp::Reverse;

use proto_base::limits::MAX_REPLICAS;
use proto_cluster::cluster::*;

use super::jobs::{is_subject, name};
use super::layout::Layout;
use super::observed::{ObservedCluster, Presence};

/// A change to plan.
#[derive(Clone, Debug)]
pub struct Need<'a> {
    pub volume: &'a VolumeInfo,
    pub mirror: &'a MirrorInfo,
    pub cause: Cause,
    pub remove: Option<&'a ReplicaInfo>,
    pub add: Addition<'a>,
}

/// Where a [`Need`] adds a replica.
#[derive(Clone, Debug)]
pub enum Addition<'a> {
    None,
    Anywhere,
    For(&'a Goal),
    At(Place),
    /// In the pool of the replica that leaves if it has room, or else anywhere.
    InPlace,
    /// In the class that the volume asks for.
    InClass,
    /// In the room that the volume's resize has reserved.
    ForResize(&'a ResizeMove),
}

/// The needs of a mirror without a change, most urgent first. The scheduler plans the first one
/// that has room.
pub fn of_mirror<'a>(
    cluster: &ObservedCluster<'a>,
    layout: &Layout,
    volume: &'a VolumeInfo,
    mirror: &'a MirrorInfo,
    is_lost: impl Fn(&ReplicaInfo) -> bool,
) -> Vec<Need<'a>> {
    let need = |cause, remove, add| Need {
        volume,
        mirror,
        cause,
        remove,
        add,
    };
    let view = cluster.view;
    let wanted = volume.replicas as usize;
    let surplus = |among: &dyn Fn(&ReplicaInfo) -> bool| {
        let candidates = mirror.replicas.iter().filter(|replica| among(replica));
        candidates.max_by_key(|replica| dispensability(cluster, layout, volume, mirror, replica))
    };
    if mirror.replicas.len() > wanted {
        return vec![need(Cause::Count, surplus(&|_| true), Addition::None)];
    }
    let lost = mirror.replicas.iter().filter(|replica| is_lost(replica));
    let mut needs: Vec<_> = lost
        .map(|lost| need(Cause::Rebuild, Some(lost), Addition::Anywhere))
        .collect();
    let outdated = mirror
        .replicas
        .iter()
        .filter(|replica| cluster.has_old_layout(volume, replica));
    needs.splice(
        ..0,
        outdated.map(|old| need(Cause::Rebuild, Some(old), Addition::InPlace)),
    );
    // An interrupted move between two pools may leave both replicas on the node.
    match surplus(&|replica| twins(mirror, replica).next().is_some()) {
        Some(twin) if is_spare(volume, mirror, twin) => {
            needs.push(need(Cause::Count, Some(twin), Addition::None))
        }
        Some(twin) if mirror.replicas.len() == wanted => {
            needs.push(need(Cause::Count, Some(twin), Addition::Anywhere))
        }
        _ => {}
    }
    if mirror.replicas.len() < wanted {
        needs.push(need(Cause::Count, None, Addition::Anywhere));
    }
    // A replica of a removed node never returns. Even without a replacement it must go, or no dirty
    // bit is cleared (R6).
    let gone = mirror
        .replicas
        .iter()
        .filter(|r| view.member(r.node).is_none() && !mirror.is_in_sync(r.id));
    needs.extend(gone.map(|gone| need(Cause::Rebuild, Some(gone), Addition::None)));
    for goal in view.healing.jobs.iter().map(|job| &job.goal) {
        let cause = if matches!(goal, Goal::Move { .. }) {
            Cause::Move
        } else {
            Cause::Drain
        };
        let subjects = mirror
            .replicas
            .iter()
            .filter(|replica| is_subject(goal, replica));
        needs.extend(subjects.map(|replica| need(cause, Some(replica), Addition::For(goal))));
    }
    needs.extend(volume.resize.moves().iter().find_map(|planned| {
        let replica = mirror.replica(planned.replica)?;
        Some(need(
            Cause::Move,
            Some(replica),
            Addition::ForResize(planned),
        ))
    }));
    let misplaced = mirror
        .replicas
        .iter()
        .filter(|replica| layout.classes.is_misplaced(volume, replica));
    let movable =
        misplaced.filter(|replica| class_move_obstacle(cluster, volume, mirror, replica).is_none());
    needs.extend(movable.map(|replica| need(Cause::Move, Some(replica), Addition::InClass)));
    needs
}

/// Why a replica does not move to its volume's class now, even if that has room.
pub fn class_move_obstacle(
    cluster: &ObservedCluster,
    volume: &VolumeInfo,
    mirror: &MirrorInfo,
    replica: &ReplicaInfo,
) -> Option<String> {
    let node = || name(cluster.view, replica.node);
    if mirror.replicas.len() >= MAX_REPLICAS {
        Some(format!(
            "a mirror of {MAX_REPLICAS} replicas has no room for another"
        ))
    } else if volume.resize.wanted.is_some() {
        Some("the volume's resize goes first".to_owned())
    } else if !cluster.takes_replicas(replica.node) {
        Some(format!("{} is down or in maintenance", node()))
    } else if cluster.presence(volume, mirror, replica) != Presence::InSync {
        Some(format!("a replica on {} is not in sync", node()))
    } else {
        None
    }
}

/// Whether replacing `leaving` with `added` brings a replica into the class that its volume asks
/// for.
fn enters_class(
    view: &ClusterView,
    volume: &VolumeInfo,
    leaving: &ReplicaInfo,
    added: &ReplicaInfo,
) -> bool {
    let classes = view.pool_classes();
    classes.is_misplaced(volume, leaving) && !classes.is_misplaced(volume, added)
}

/// The mirror's other replicas on the same node.
fn twins<'a>(
    mirror: &'a MirrorInfo,
    replica: &ReplicaInfo,
) -> impl Iterator<Item = &'a ReplicaInfo> {
    mirror
        .replicas
        .iter()
        .filter(|other| other.node == replica.node && other.id != replica.id)
}

/// Ranks a replica: a mirror with too many gives up the highest.
fn dispensability(
    cluster: &ObservedCluster,
    layout: &Layout,
    volume: &VolumeInfo,
    mirror: &MirrorInfo,
    replica: &ReplicaInfo,
) -> impl Ord + use<> {
    (
        Reverse(cluster.presence(volume, mirror, replica)),
        !mirror.is_in_sync(replica.id),
        twins(mirror, replica).count(),
        cluster
            .view
            .healing
            .jobs
            .iter()
            .any(|job| is_subject(&job.goal, replica)),
        volume
            .resize
            .moves()
            .iter()
            .any(|planned| planned.replica == replica.id),
        layout.classes.is_misplaced(volume, replica),
        layout.neighbours(mirror, None, replica.node),
        layout.node_fill(replica.node, &replica.pool).with(0),
    )
}

/// Whether the owner would let the replica go, once any replacement is in sync. It applies the same
/// rule to its own state (`client::mirror::redefine`).
pub fn is_spare(volume: &VolumeInfo, mirror: &MirrorInfo, replica: &ReplicaInfo) -> bool {
    let members = mirror.in_sync.members.len();
    let is_exchanged = mirror.added().is_some() && members == mirror.replicas.len();
    let has_twin = twins(mirror, replica).any(|twin| mirror.is_in_sync(twin.id));
    let needed = if is_exchanged || has_twin {
        volume.min_in_sync
    } else {
        volume.replicas
    };
    !mirror.is_in_sync(replica.id) || members > needed as usize
}

/// Whether the mirror's change is complete or no longer wanted. The owner ends a change that
/// removes a replica.
pub fn should_end(
    cluster: &ObservedCluster,
    volume: &VolumeInfo,
    mirror: &MirrorInfo,
    change: MirrorChange,
    is_lost: impl Fn(&ReplicaInfo) -> bool,
) -> bool {
    let healing = &cluster.view.healing;
    let wanted = volume.replicas as usize;
    let leaving = change.remove.and_then(|id| mirror.replica(id));
    let is_needed = leaving.is_some_and(|leaving| !is_spare(volume, mirror, leaving));
    let Some(added) = mirror.added() else {
        return is_needed
            || change.cause == Cause::Count
                && mirror.replicas.len() <= wanted
                && !mirror.shares_a_node();
    };
    if mirror.is_in_sync(added.id) {
        // The old replica stays while others are absent. If they will not return, the new one
        // replaces one of them.
        let mut absent = mirror
            .replicas
            .iter()
            .filter(|replica| !mirror.is_in_sync(replica.id));
        let will_not_return =
            |r: &ReplicaInfo| is_lost(r) || healing.drain_of(r.node, &r.pool).is_some();
        return leaving.is_none()
            || is_needed && (absent.clone().count() == 0 || absent.any(will_not_return));
    }
    let Some(leaving) = leaving else {
        return mirror.kept().count() > wanted;
    };
    let mut goals = healing
        .jobs
        .iter()
        .map(|job| &job.goal)
        .filter(|goal| is_subject(goal, leaving));
    let is_this_move =
        |goal: &Goal| matches!(goal, Goal::Move { to, .. } if to.covers(added.node, &added.pool));
    match change.cause {
        Cause::Count if twins(mirror, leaving).next().is_some() => false,
        // A replica that returns in time is only resynchronised.
        Cause::Rebuild | Cause::Count => {
            cluster.presence(volume, mirror, leaving) == Presence::InSync
                && cluster.view.member(leaving.node).is_some()
        }
        Cause::Move => {
            !goals.any(is_this_move)
                && !enters_class(cluster.view, volume, leaving, added)
                && volume.resize.running_move(mirror).is_none()
        }
        Cause::Drain => goals.all(|goal| matches!(goal, Goal::Move { .. })),
        Cause::Rebalance => healing.jobs.iter().all(|job| job.goal != Goal::Rebalance),
    }
}
