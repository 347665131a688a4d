//! Checks that an operator's request can be met, so that an impossible one is refused instead of
//! waiting for ever.

use proto_base::id::{NodeId, VolumeId};
use proto_base::limits::MAX_REPLICAS;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;

use super::layout::{Layout, projected};
use super::observed::{ObservedCluster, Presence, mirrors};
use super::rebalance;
use crate::shortage::with_empty_trash;

/// A rebalance is estimated from at most this many moves.
pub const MAX_ESTIMATED_MOVES: usize = 512;

/// The replicas that a drain or move has yet to replace.
pub fn subjects<'a>(
    view: &'a ClusterView,
    goal: &Goal,
) -> Vec<(&'a VolumeInfo, &'a MirrorInfo, &'a ReplicaInfo)> {
    let replicas = mirrors(view)
        .flat_map(|(volume, mirror)| mirror.replicas.iter().map(move |r| (volume, mirror, r)));
    // The trash never blocks a drain. `progress` counts the part of it that can move.
    let is_awaited =
        |volume: &VolumeInfo| !volume.lifecycle.reclaimable || !matches!(goal, Goal::Drain { .. });
    replicas
        .filter(|(volume, _, replica)| is_subject(goal, replica) && is_awaited(volume))
        .collect()
}

/// The replicas that a drain has yet to replace, and that only the trash needs.
pub(crate) fn trashed_subjects<'a>(
    view: &'a ClusterView,
    goal: &Goal,
) -> Vec<(&'a VolumeInfo, &'a MirrorInfo, &'a ReplicaInfo)> {
    mirrors(view)
        .filter(|(volume, _)| volume.lifecycle.reclaimable && matches!(goal, Goal::Drain { .. }))
        .flat_map(|(volume, mirror)| mirror.replicas.iter().map(move |it| (volume, mirror, it)))
        .filter(|(.., replica)| is_subject(goal, replica))
        .collect()
}

pub fn is_subject(goal: &Goal, replica: &ReplicaInfo) -> bool {
    match goal {
        Goal::Drain { from, .. } => from.covers(replica.node, &replica.pool),
        Goal::Move { replica: id, .. } => *id == replica.id,
        Goal::Rebalance => false,
    }
}

/// Runs a check for room as if the trash were empty. The scheduler purges entries when a new
/// replica needs their room.
pub fn despite_trash<T>(
    cluster: &ObservedCluster,
    check: impl Fn(&ObservedCluster) -> Result<T, Refused>,
) -> Result<T, Refused> {
    match check(cluster) {
        Err(refusal) if refusal.explain().code == RefusalCode::NoTarget => {
            let emptied = with_empty_trash(cluster.view);
            check(&ObservedCluster {
                view: &emptied,
                ..cluster.clone()
            })
        }
        outcome => outcome,
    }
}

/// Makes a job of each goal.
///
/// # Errors
/// A refusal that names the first replica or node in the way.
pub fn accept(cluster: &ObservedCluster, goals: Vec<Goal>) -> Result<Vec<Job>, Refused> {
    let job = |goal| Job {
        goal,
        started_unix_ms: cluster.unix_ms,
        total_bytes: 0,
    };
    let mut jobs: Vec<Job> = goals.into_iter().map(job).collect();
    let mut view = cluster.view.clone();
    view.healing.jobs.extend(jobs.iter().cloned());
    let mut layout = Layout::new(&view, |node, _| cluster.takes_replicas(node));
    for job in jobs.iter_mut().filter(|job| {
        cluster
            .view
            .healing
            .jobs
            .iter()
            .all(|known| known.goal != job.goal)
    }) {
        check_places(cluster, &job.goal)?;
        if job.goal == Goal::Rebalance {
            job.total_bytes = rebalance::plan(cluster.view, MAX_ESTIMATED_MOVES)
                .iter()
                .map(|it| it.size)
                .sum();
        }
        for (_, mirror, _) in trashed_subjects(cluster.view, &job.goal) {
            job.total_bytes += mirror.size;
        }
        for (volume, mirror, replica) in subjects(cluster.view, &job.goal) {
            let after = projected(mirror);
            job.total_bytes += mirror.size;
            let is_surplus = after.replicas.len() > volume.replicas as usize
                && matches!(job.goal, Goal::Drain { .. });
            if after.replica(replica.id).is_none() || is_surplus {
                continue;
            }
            if after.replicas.len() == MAX_REPLICAS
                && cluster.presence(volume, mirror, replica) != Presence::Absent
            {
                return Err(no_place(volume, mirror, NoPlace::MostReplicas));
            }
            match layout.target_for(&job.goal, &after, replica) {
                Some(spot) => layout.take(&spot, mirror, Some(replica)),
                None => return Err(no_target(cluster, &job.goal, volume, &after, replica)),
            }
        }
    }
    Ok(jobs)
}

fn no_place(volume: &VolumeInfo, mirror: &MirrorInfo, why: NoPlace) -> Refused {
    let index = volume
        .mirrors
        .iter()
        .position(|it| it.id == mirror.id)
        .unwrap_or_default();
    let volume = volume.name.clone();
    Refused::Mirror {
        mirror: MirrorName { volume, index },
        why,
    }
}

fn needed_room(volume: &VolumeInfo, mirror: &MirrorInfo) -> NeededRoom {
    NeededRoom {
        bytes: mirror.size,
        class: volume.options.class,
    }
}

/// The member's name, or its id if it has been removed.
pub fn name(view: &ClusterView, node: NodeId) -> String {
    view.member(node)
        .map_or_else(|| format!("node {node}"), |member| member.name.clone())
}

/// Why a replica has nowhere to go.
fn no_target(
    cluster: &ObservedCluster,
    goal: &Goal,
    volume: &VolumeInfo,
    mirror: &MirrorInfo,
    leaving: &ReplicaInfo,
) -> Refused {
    let need = needed_room(volume, mirror);
    let chosen = match goal {
        Goal::Move { to, .. } => Some(to.node),
        // If the new node already holds this mirror, any other node would have done.
        Goal::Drain { to, .. } => {
            to.filter(|to| mirror.replicas.iter().all(|replica| replica.node != *to))
        }
        Goal::Rebalance => None,
    };
    let Some(node) = chosen else {
        return no_place(volume, mirror, NoPlace::NoNode { need });
    };
    let name = name(cluster.view, node);
    let is_own_pool =
        matches!(goal, Goal::Move { to, .. } if to.pool.as_ref() == Some(&leaving.pool));
    let pool = leaving.pool.clone();
    let why = match mirror.replicas.iter().find(|replica| replica.node == node) {
        Some(other) if other != leaving => NoPlace::NodeHasReplica { node: name },
        Some(_) if cluster.view.feature_level >= FeatureLevel::SNAPSHOTS && is_own_pool => {
            NoPlace::OwnPoolFull {
                need,
                node: name,
                pool,
            }
        }
        Some(_) => NoPlace::NoOtherPool {
            need,
            node: name,
            pool,
        },
        None => NoPlace::NodeFull { need, node: name },
    };
    no_place(volume, mirror, why)
}

/// Checks that the goal's places and replica exist, and that its targets take replicas.
fn check_places(cluster: &ObservedCluster, goal: &Goal) -> Result<(), Refused> {
    let view = cluster.view;
    let has_pool = |place: &Place| {
        view.pools
            .iter()
            .any(|pool| place.covers(pool.node, &pool.name))
    };
    let check_node = |node: NodeId| match view.member(node) {
        None => Err(Refused::not_found(ObjectKind::Member, node)),
        Some(member) if member.role != Role::Node => Err(MemberRefusal::Witness {
            member: member.name.clone(),
        }
        .into()),
        Some(_) => Ok(()),
    };
    goal.nodes().try_for_each(check_node)?;
    let unknown_pool = |place: &Place| {
        let pool = place.pool.as_deref().unwrap_or_default();
        Err(Refused::not_found(
            ObjectKind::Pool,
            format!("{pool} on {}", name(view, place.node)),
        ))
    };
    let is_empty = subjects(view, goal).is_empty();
    let targets = match goal {
        Goal::Drain { from, .. } if from.pool.is_some() && !has_pool(from) && is_empty => {
            return unknown_pool(from);
        }
        Goal::Drain { from, to } if *to == Some(from.node) => {
            return Err(MemberRefusal::ReplacesItself {
                node: name(view, from.node),
            }
            .into());
        }
        Goal::Drain { to, .. } => Vec::from_iter(*to),
        Goal::Move { replica, .. } if is_empty => {
            return Err(Refused::not_found(ObjectKind::Replica, replica));
        }
        Goal::Move { to, .. } if to.pool.is_some() && !has_pool(to) => return unknown_pool(to),
        Goal::Move { to, .. } => vec![to.node],
        Goal::Rebalance => {
            let moves = rebalance::plan(view, MAX_ESTIMATED_MOVES);
            moves
                .iter()
                .flat_map(|it| [it.from.node, it.to.0])
                .collect()
        }
    };
    match targets
        .into_iter()
        .find(|node| !cluster.takes_replicas(*node))
        .map(|node| (node, name(view, node)))
    {
        Some((node, name)) if cluster.up.contains(&node) => {
            Err(MemberRefusal::InMaintenance { node: name }.into())
        }
        Some((_, name)) => Err(MemberRefusal::Down { node: name }.into()),
        None => Ok(()),
    }
}

/// Checks that the volume's gateway can follow new redundancy settings, and that `replicas` per
/// mirror have room.
///
/// # Errors
/// A refusal that names the gateway or the first mirror without room.
pub fn check_redundancy(
    cluster: &ObservedCluster,
    volume: VolumeId,
    replicas: Option<u32>,
) -> Result<(), Refused> {
    let volume = cluster
        .view
        .volume(volume)
        .ok_or(Refused::not_found(ObjectKind::Volume, volume))?;
    if let Some(old) = volume
        .session
        .owner()
        .filter(|owner| cluster.gateways.get(*owner) == Some(&false))
    {
        return Err(TooOld::GatewayForRedundancy {
            volume: volume.name.clone(),
            gateway: old.to_owned(),
        }
        .into());
    }
    // The state machine refuses a count out of range.
    let Some(wanted) = replicas.filter(|n| *n > volume.replicas && *n as usize <= MAX_REPLICAS)
    else {
        return Ok(());
    };
    let mut layout = Layout::new(cluster.view, |_, _| true);
    for mut mirror in volume.mirrors.iter().map(projected) {
        while mirror.replicas.len() < wanted as usize {
            let Some(spot) = layout.target(&mirror, None, |node, pool| {
                layout.is_in_class(&mirror, node, pool)
            }) else {
                let why = NoPlace::TooFewNodes {
                    need: needed_room(volume, &mirror),
                    wanted: wanted as usize,
                    available: mirror.replicas.len(),
                };
                return Err(no_place(volume, &mirror, why));
            };
            layout.take(&spot, &mirror, None);
            let (node, pool) = spot;
            mirror.replicas.push(ReplicaInfo {
                id: Default::default(),
                node,
                pool,
                ready: false,
                failure: None,
            });
        }
    }
    Ok(())
}
