//! How far changes and jobs have come, and what they wait for (R12).

use proto_base::limits::MAX_REPLICAS;
use proto_cluster::cluster::*;
use proto_cluster::wall_clock;

use super::jobs::{MAX_ESTIMATED_MOVES, name, subjects, trashed_subjects};
use super::layout::Layout;
use super::observed::{ObservedCluster, Presence, mirrors};
use super::{needs, rebalance};
use crate::shortage::with_empty_trash;

/// The state of a job, or of one mirror's change.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Progress {
    /// Replicas that have yet to be added or removed.
    pub replicas_left: usize,
    /// From 0 to 1.
    pub done: f64,
    /// Estimated time left, if known.
    pub eta_ms: Option<u64>,
    /// Why nothing is being copied, if something is in the way.
    pub waits: Option<String>,
}

impl Progress {
    /// The progress of `count` equal parts, of which all but `parts` are complete.
    pub fn of_parts(parts: &[Self], count: usize) -> Self {
        let is_stuck = parts.iter().all(|part| part.waits.is_some());
        Self {
            replicas_left: parts.iter().map(|part| part.replicas_left).sum(),
            done: 1.0 - parts.iter().map(|part| 1.0 - part.done).sum::<f64>() / count.max(1) as f64,
            eta_ms: parts.iter().filter_map(|part| part.eta_ms).max(),
            waits: if is_stuck {
                parts.iter().find_map(|part| part.waits.clone())
            } else {
                None
            },
        }
    }
}

/// The progress of the mirror's change. A mirror without one has done nothing.
pub fn of_change(
    status: &ClusterStatus,
    cluster: &ObservedCluster,
    volume: &VolumeInfo,
    mirror: &MirrorInfo,
) -> Progress {
    let mut progress = Progress {
        replicas_left: 1,
        waits: cluster.obstacle(volume, mirror),
        ..Progress::default()
    };
    let Some(added) = mirror.added() else {
        return progress;
    };
    let mirrors = status
        .session(volume)
        .into_iter()
        .flat_map(|session| &session.report.mirrors);
    let report = mirrors
        .flat_map(|mirror| &mirror.replicas)
        .find(|report| report.replica == added.id);
    if mirror.is_in_sync(added.id) {
        progress.done = 1.0;
        let leaving = mirror
            .healing
            .change
            .and_then(|change| mirror.replica(change.remove?));
        if leaving.is_some_and(|leaving| !needs::is_spare(volume, mirror, leaving)) {
            progress.waits = Some(
                "the old replica stays until the mirror's other replicas are in sync".to_owned(),
            );
        }
    } else if let Some(report) = report.filter(|report| report.regions_total > 0) {
        progress.done = 1.0 - (report.regions_todo as f64 / report.regions_total as f64).min(1.0);
        progress.eta_ms = report.eta_ms;
    } else if let Some(failure) = &added.failure {
        progress.waits = Some(format!(
            "{} cannot create the replica: {failure}",
            name(cluster.view, added.node)
        ));
    } else if !cluster.up.contains(&added.node) {
        progress.waits = Some(format!("{} is down", name(cluster.view, added.node)));
    }
    progress
}

/// The progress of a job.
pub fn of_job(status: &ClusterStatus, cluster: &ObservedCluster, job: &Job) -> Progress {
    let view = cluster.view;
    let layout = Layout::new(view, |node, _| cluster.takes_replicas(node));
    let waiting = |volume: &VolumeInfo, mirror: &MirrorInfo, has_target: bool| {
        let no_room = (!has_target).then(|| no_room(volume));
        Progress {
            replicas_left: 1,
            waits: cluster.obstacle(volume, mirror).or(no_room),
            ..Progress::default()
        }
    };
    let mut parts: Vec<(&VolumeInfo, u64, Progress)> = Vec::new();
    for (volume, mirror, replica) in subjects(view, &job.goal) {
        let part = if mirror
            .healing
            .change
            .is_some_and(|change| change.remove == Some(replica.id))
        {
            of_change(status, cluster, volume, mirror)
        } else {
            waiting(
                volume,
                mirror,
                layout.target_for(&job.goal, mirror, replica).is_some(),
            )
        };
        parts.push((volume, mirror.size, part));
    }
    for (volume, mirror, replica) in trashed_subjects(view, &job.goal) {
        let can_begin = mirror.replicas.len() < MAX_REPLICAS
            && layout.target_for(&job.goal, mirror, replica).is_some();
        let part = of_change(status, cluster, volume, mirror);
        if part.waits.is_none() && (can_begin || mirror.healing.change.is_some()) {
            parts.push((volume, mirror.size, part));
        }
    }
    if job.goal == Goal::Rebalance {
        let moving = mirrors(view).filter(|(_, m)| {
            m.healing
                .change
                .is_some_and(|it| it.cause == Cause::Rebalance)
        });
        parts.extend(moving.map(|(volume, mirror)| {
            (
                volume,
                mirror.size,
                of_change(status, cluster, volume, mirror),
            )
        }));
        for planned in rebalance::plan(view, MAX_ESTIMATED_MOVES) {
            let found = view
                .volume(planned.volume)
                .and_then(|volume| Some((volume, volume.mirror(planned.mirror)?)));
            let has_target = cluster.takes_replicas(planned.to.0)
                && cluster.verdicts.node(planned.to.0) <= cluster.verdicts.node(planned.from.node);
            parts.extend(found.map(|(volume, mirror)| {
                (volume, mirror.size, waiting(volume, mirror, has_target))
            }));
        }
    }
    let left_bytes: f64 = parts
        .iter()
        .map(|(_, size, part)| *size as f64 * (1.0 - part.done))
        .sum();
    let done = 1.0 - left_bytes / (job.total_bytes as f64).max(left_bytes).max(1.0);
    let is_stuck = parts.iter().all(|(.., part)| part.waits.is_some());
    let first = if is_stuck { parts.first() } else { None };
    let waits = first.and_then(|(volume, _, part)| {
        Some(format!("volume {}: {}", volume.name, part.waits.as_ref()?))
    });
    let elapsed_ms = if done > 0.0 && !is_stuck {
        wall_clock::age_ms(cluster.unix_ms, job.started_unix_ms)
    } else {
        None
    };
    let copies: Vec<(u64, &Progress)> = parts
        .iter()
        .filter(|(.., part)| part.waits.is_none() && part.done > 0.0 && part.done < 1.0)
        .map(|(_, size, part)| (*size, part))
        .collect();
    let eta_ms = if copies.is_empty() {
        // Between two copies, only the job's average rate is known.
        elapsed_ms.map(|elapsed_ms| (elapsed_ms as f64 * (1.0 - done) / done) as u64)
    } else {
        time_left_ms(left_bytes, &copies)
    };
    Progress {
        replicas_left: parts.len(),
        done,
        eta_ms,
        waits,
    }
}

/// The time for `left_bytes` at the recent rate of the running copies, each given with its size.
fn time_left_ms(left_bytes: f64, copies: &[(u64, &Progress)]) -> Option<u64> {
    let slowest_ms = copies.iter().filter_map(|(_, copy)| copy.eta_ms).max()?;
    let mut bytes_per_ms = 0.0_f64;
    for (size, copy) in copies {
        if let Some(eta_ms) = copy.eta_ms {
            bytes_per_ms += *size as f64 * (1.0 - copy.done) / eta_ms.max(1) as f64;
        }
    }
    Some(slowest_ms.max((left_bytes / bytes_per_ms) as u64))
}

fn no_room(volume: &VolumeInfo) -> String {
    format!(
        "no running node has room for a replica{}",
        volume.options.class.qualifier()
    )
}

/// The progress of the volume's replicas towards the class that it asks for.
pub fn of_class(
    status: &ClusterStatus,
    cluster: &ObservedCluster,
    volume: &VolumeInfo,
) -> Progress {
    // The trash is no obstacle, because the scheduler purges it for the move.
    let emptied = with_empty_trash(cluster.view);
    let layout = Layout::new(&emptied, |node, _| cluster.takes_replicas(node));
    let mut parts = Vec::new();
    for mirror in &volume.mirrors {
        for replica in mirror
            .replicas
            .iter()
            .filter(|replica| layout.classes.is_misplaced(volume, replica))
        {
            let mut part = of_change(status, cluster, volume, mirror);
            match mirror.healing.change {
                Some(change) if change.remove == Some(replica.id) => {}
                Some(_) => {
                    part.done = 0.0;
                    part.eta_ms = None;
                }
                None if part.waits.is_some() => {}
                None => {
                    let lacks_room = || {
                        layout
                            .target_in_class(mirror, replica)
                            .is_none()
                            .then(|| no_room(volume))
                    };
                    part.waits = needs::class_move_obstacle(cluster, volume, mirror, replica)
                        .or_else(lacks_room);
                }
            }
            parts.push(part);
        }
    }
    // Each estimate covers only one copy, and the others follow it.
    Progress {
        eta_ms: None,
        ..Progress::of_parts(&parts, volume.stripes() * volume.replicas as usize)
    }
}

/// The progress of the moves that make room for the volume's resize.
pub fn of_resize(
    status: &ClusterStatus,
    cluster: &ObservedCluster,
    volume: &VolumeInfo,
) -> Progress {
    let moves = volume.resize.moves();
    let unusable = moves.iter().find(|planned| {
        let mut mirrors = volume.mirrors.iter();
        !cluster.takes_replicas(planned.node)
            && mirrors.any(|it| it.replica(planned.replica).is_some())
    });
    let mut parts = Vec::new();
    for mirror in &volume.mirrors {
        for planned in moves
            .iter()
            .filter(|it| mirror.replica(it.replica).is_some())
        {
            let mut part = of_change(status, cluster, volume, mirror);
            if volume.resize.running_move(mirror) != Some(planned) {
                part.done = 0.0;
                if let Some(unusable) = unusable {
                    let node = name(cluster.view, unusable.node);
                    part.waits = Some(format!("{node} is down or in maintenance"));
                }
            }
            parts.push(part);
        }
    }
    // Each estimate covers only one copy, and the others follow it.
    Progress {
        eta_ms: None,
        ..Progress::of_parts(&parts, moves.len())
    }
}

/// Why a mirror without a change will not regain its redundancy by itself, if something is in the
/// way. `None` also if it has all its replicas.
pub fn rebuild_obstacle(
    cluster: &ObservedCluster,
    volume: &VolumeInfo,
    mirror: &MirrorInfo,
) -> Option<String> {
    let absent = mirror
        .replicas
        .iter()
        .find(|replica| cluster.presence(volume, mirror, replica) == Presence::Absent);
    if mirror.healing.change.is_some()
        || absent.is_none() && mirror.replicas.len() >= volume.replicas as usize
    {
        return None;
    }
    cluster.obstacle(volume, mirror).or_else(|| {
        Layout::new(cluster.view, |node, _| cluster.takes_replicas(node))
            .with_reserved(|layout| layout.target(mirror, absent, |_, _| true))
            .is_none()
            .then(|| "no other node has room".to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::{Progress, time_left_ms};

    #[test]
    fn a_job_proceeds_at_the_recent_rate_of_its_copies() {
        let [fast, slow, stalled] = [Some(100), Some(400), None].map(|eta_ms| Progress {
            done: 0.5,
            eta_ms,
            ..Progress::default()
        });
        let both = [(800, &fast), (800, &slow)];
        assert_eq!(time_left_ms(5_000.0, &both), Some(1_000));
        assert_eq!(time_left_ms(800.0, &both), Some(400));
        assert_eq!(time_left_ms(400.0, &[(800, &stalled)]), None);
    }
}
