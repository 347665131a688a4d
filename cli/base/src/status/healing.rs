//! What `status` says about rebuilds, replica moves and scrubs.

use std::collections::BTreeMap;
use std::time::Duration;

use client_admin::admin::state::goal_words;
use proto_base::limits::REGION_SIZE;
use proto_cluster::cluster::*;
use proto_cluster::wall_clock;
use proto_placement::observed::{ObservedCluster, Presence};
use proto_placement::progress::{self, Progress};
use serde_json::{Value, json};

use super::finding::Impact;
use super::report::Report;
use super::{Health, name, place};
use crate::render;

pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    let view = &status.view;
    let cluster = ObservedCluster::of(status);
    if status.stale || view.feature_level < proto_cluster::level::FeatureLevel::HEALING {
        return;
    }
    let volumes: Vec<&VolumeInfo> = view
        .volumes
        .iter()
        .filter(|volume| volume.is_needed())
        .collect();
    super::maintenance::add(status, report);
    let outage: Vec<String> = cluster
        .outage()
        .into_iter()
        .map(|node| name(view, node))
        .collect();
    if !outage.is_empty() {
        let what = format!(
            "no rebuild starts, because {} nodes are down at once: {}",
            outage.len(),
            outage.join(", ")
        );
        let next = "bring them back, or give one up with `cluster drain-node NODE`";
        report
            .problem(Health::Degraded, ReasonCode::RebuildsHeld, what, next)
            .about("cluster");
    }
    for volume in &volumes {
        add_redundancy(status, &cluster, volume, outage.is_empty(), report);
    }
    let json = json!({
        "settings": view.healing.settings,
        "maintenance": view.healing.maintenance.iter().map(|node| name(view, *node)).collect::<Vec<_>>(),
        "zones": view.healing.zones.iter().map(|(node, zone)| (name(view, *node), json!(zone))).collect::<Value>(),
        "resync": add_resync(status, &volumes, report),
        "changes": add_changes(status, &cluster, &volumes, report),
        "jobs": add_jobs(status, &cluster, report),
        "scrubs": add_scrubs(status, &volumes, report),
    });
    report.json("healing", json);
}

pub fn progress_words(progress: &Progress) -> String {
    if progress.replicas_left == 0 {
        return "complete".to_owned();
    }
    let left = replicas(progress.replicas_left);
    let done = format!(
        "{:.0}%, {left} to go",
        (progress.done * 100.0).clamp(0.0, 99.0)
    );
    match (&progress.waits, progress.eta_ms) {
        (Some(waits), _) => format!("{done}, waiting: {waits}"),
        (None, Some(eta_ms)) => format!("{done}, {} left", span(eta_ms.max(1_000))),
        (None, None) => done,
    }
}

fn replicas(count: usize) -> String {
    if count == 1 {
        "1 replica".to_owned()
    } else {
        format!("{count} replicas")
    }
}

fn span(ms: u64) -> String {
    render::span(Duration::from_millis(ms))
}

/// Adds the keys of `progress` to a JSON object.
fn with_progress(mut object: Value, progress: &Progress) -> Value {
    object["done"] = json!(progress.done);
    object["replicas_left"] = json!(progress.replicas_left);
    object["eta_ms"] = json!(progress.eta_ms);
    object["waiting"] = json!(progress.waits);
    object
}

/// Reports a volume with a mirror that has too few replicas in its definition.
pub(super) fn add_too_few(status: &ClusterStatus, volume: &VolumeInfo, report: &mut Report) {
    let view = &status.view;
    let wanted = volume.replicas as usize;
    let Some(short) = volume
        .mirrors
        .iter()
        .find(|mirror| mirror.replicas.len() < wanted)
    else {
        return;
    };
    if status.stale
        || volume.state != VolumeState::Ready
        || view.feature_level < proto_cluster::level::FeatureLevel::HEALING
    {
        return;
    }
    let cluster = ObservedCluster::of(status);
    let is_awaited = |node: &proto_base::id::NodeId| {
        !cluster.up.contains(node) && short.replicas.iter().all(|replica| replica.node != *node)
    };
    let down = view.pools.iter().map(|pool| pool.node).find(is_awaited);
    let (why, next) = match (progress::rebuild_obstacle(&cluster, volume, short), down) {
        (Some(why), Some(node)) => (
            format!("{} is down, and {why}", name(view, node)),
            super::advice::start_member(view, node),
        ),
        (why, _) => (
            why.unwrap_or_default(),
            format!(
                "wait, add a node, or lower the count with `cluster set-volume {} --replicas N`",
                volume.name
            ),
        ),
    };
    let impact = Impact::state(format!(
        "has {} of its {wanted} replicas",
        short.replicas.len()
    ));
    report
        .problem(Health::Degraded, ReasonCode::TooFewReplicas, why, next)
        .planned_if(
            down.is_some_and(|node| view.is_member_in_maintenance(node))
                && short.replicas.len() + 1 == wanted,
        )
        .affecting(&volume.name, impact);
}

/// Says when absent replicas will be rebuilt, or why they will not.
fn add_redundancy(
    status: &ClusterStatus,
    cluster: &ObservedCluster,
    volume: &VolumeInfo,
    may_rebuild: bool,
    report: &mut Report,
) {
    let healing = &status.view.healing;
    let is_absent = |mirror: &&MirrorInfo| {
        let mut replicas = mirror
            .replicas
            .iter()
            .filter(|replica| !healing.maintenance.contains(&replica.node));
        mirror.healing.change.is_none()
            && replicas.any(|r| cluster.presence(volume, mirror, r) == Presence::Absent)
    };
    // A new leader has yet to hear from the nodes, and an opening session has yet to reach them.
    let has_copy = |mirror: &&MirrorInfo| !cluster.copies(volume, mirror).is_empty();
    if !may_rebuild {
        return;
    }
    let Some(mirror) = volume.mirrors.iter().filter(has_copy).find(is_absent) else {
        return;
    };
    let line = match (
        healing.settings.rebuild_after_ms,
        progress::rebuild_obstacle(cluster, volume, mirror),
    ) {
        (None, _) => "absent replicas are not rebuilt, because rebuild-after is `never`".to_owned(),
        (Some(_), Some(why)) => format!("absent replicas cannot be rebuilt: {why}"),
        (Some(after_ms), None) => format!(
            "replicas that stay absent for {} are rebuilt elsewhere",
            span(after_ms)
        ),
    };
    if !report.lines.contains(&line) {
        report.line(line);
    }
}

/// The resyncs onto one pool. They share its budget, so a waiting one inherits the others' rate.
#[derive(Default)]
struct PoolResync {
    regions_left: u64,
    regions_per_ms: f64,
}

/// Sums up the replicas that catch up after an absence.
fn add_resync(status: &ClusterStatus, volumes: &[&VolumeInfo], report: &mut Report) -> Value {
    let mut pools = BTreeMap::<_, PoolResync>::new();
    let mut progress = Progress::default();
    let mut regions = 0;
    let mut slowest_ms = 0;
    for volume in volumes {
        let Some(session) = status.session(volume) else {
            continue;
        };
        for (mirror, reported) in volume.mirrors.iter().zip(&session.report.mirrors) {
            for join in &reported.replicas {
                if join.condition == ReplicaCondition::Joining
                    && mirror.added().is_none_or(|added| added.id != join.replica)
                    && let Some(replica) = mirror.replica(join.replica)
                {
                    progress.replicas_left += 1;
                    regions += join.regions_total;
                    let pool = pools.entry((replica.node, &replica.pool)).or_default();
                    pool.regions_left += join.regions_todo;
                    if let Some(eta_ms) = join.eta_ms {
                        pool.regions_per_ms += join.regions_todo as f64 / eta_ms.max(1) as f64;
                        // A limited volume gains nothing when the others finish.
                        if volume.resync_limit.is_some() {
                            slowest_ms = slowest_ms.max(eta_ms);
                        }
                    }
                }
            }
        }
    }
    if regions == 0 {
        return Value::Null;
    }
    pools.retain(|_, pool| pool.regions_left > 0);
    let left: u64 = pools.values().map(|pool| pool.regions_left).sum();
    progress.done = 1.0 - left as f64 / regions as f64;
    if pools.values().all(|pool| pool.regions_per_ms > 0.0) {
        let times = pools
            .values()
            .map(|pool| (pool.regions_left as f64 / pool.regions_per_ms).round() as u64);
        progress.eta_ms = Some(times.fold(slowest_ms, u64::max));
    }
    report.line(format!("resync: {}", progress_words(&progress)));
    with_progress(json!({}), &progress)
}

fn add_changes(
    status: &ClusterStatus,
    cluster: &ObservedCluster,
    volumes: &[&VolumeInfo],
    report: &mut Report,
) -> Vec<Value> {
    let mut json = Vec::new();
    let mut rows = Vec::new();
    let mut automatic = Vec::new();
    for volume in volumes {
        for (index, mirror) in volume.mirrors.iter().enumerate() {
            let Some(MirrorChange { remove, cause, .. }) = mirror.healing.change else {
                continue;
            };
            let from = remove
                .and_then(|id| mirror.replica(id))
                .map(|replica| place(&status.view, replica));
            let to = mirror.added().map(|replica| place(&status.view, replica));
            let progress = progress::of_change(status, cluster, volume, mirror);
            let name = &volume.name;
            let why = cause.to_string();
            let entry =
                json!({ "volume": name, "mirror": index, "cause": why, "from": from, "to": to });
            json.push(with_progress(entry, &progress));
            let [from, to] = [from, to].map(|place| place.unwrap_or("-".to_owned()));
            rows.push([
                name.clone(),
                index.to_string(),
                why,
                from,
                to,
                progress_words(&progress),
            ]);
            automatic.extend(matches!(cause, Cause::Rebuild | Cause::Count).then_some(progress));
        }
    }
    if !automatic.is_empty() {
        report.line(format!(
            "rebuilding now: {}",
            progress_words(&Progress::of_parts(&automatic, automatic.len()))
        ));
    }
    if !rows.is_empty() {
        report.detail(render::table(
            ["VOLUME", "MIRROR", "CHANGE", "FROM", "TO", "PROGRESS"],
            rows,
        ));
    }
    json
}

fn add_jobs(status: &ClusterStatus, cluster: &ObservedCluster, report: &mut Report) -> Vec<Value> {
    let mut json = Vec::new();
    let mut moves = Vec::new();
    for job in &status.view.healing.jobs {
        let what = goal_words(&status.view, &job.goal);
        let progress = progress::of_job(status, cluster, job);
        let kind = match job.goal {
            Goal::Drain { .. } => "drain",
            Goal::Move { .. } => "move",
            Goal::Rebalance => "rebalance",
        };
        let entry = json!({ "kind": kind, "what": what, "started_unix_ms": job.started_unix_ms, "bytes": job.total_bytes });
        json.push(with_progress(entry, &progress));
        match job.goal {
            Goal::Move { .. } => moves.push(progress),
            _ => report.line(format!(
                "{}: {}",
                what.trim_start_matches("the "),
                progress_words(&progress)
            )),
        }
    }
    if !moves.is_empty() {
        report.line(format!(
            "moving replicas: {}",
            progress_words(&Progress::of_parts(&moves, moves.len()))
        ));
    }
    json
}

fn add_scrubs(status: &ClusterStatus, volumes: &[&VolumeInfo], report: &mut Report) -> Vec<Value> {
    let age_ms = |scrub: &Scrub| {
        wall_clock::age_ms(
            status.now_unix_ms,
            scrub.finished_unix_ms.unwrap_or_default(),
        )
    };
    let result = |scrub: &Scrub| {
        let when = render::when(
            status.now_unix_ms,
            scrub.finished_unix_ms.unwrap_or_default(),
        );
        match scrub.damaged {
            0 => format!("{when}, no damage"),
            damaged => format!(
                "{when}, {} of {damaged} damaged blocks repaired",
                scrub.repaired
            ),
        }
    };
    let finished = || {
        volumes
            .iter()
            .filter_map(|volume| Some((&volume.name, volume.healing.last_scrub?)))
    };
    for (name, scrub) in finished().filter(|(_, scrub)| scrub.damaged > 0) {
        let finding = if scrub.repaired < scrub.damaged {
            let next = format!(
                "`cluster scrub-volume {name}` lists the blocks; restore them from a backup"
            );
            report.problem(Health::Degraded, ReasonCode::BlocksDamaged, "", next)
        } else {
            let next = format!("check the disks; `cluster scrub-volume {name}` scrubs it again");
            report.problem(Health::Healthy, ReasonCode::BlocksRepaired, "", next)
        };
        finding
            .affecting(
                name,
                Impact::state(format!("was scrubbed {}", result(&scrub))),
            )
            .with_key(name);
    }
    let last = finished().min_by_key(|(_, scrub)| age_ms(scrub).unwrap_or(u64::MAX));
    let last = last.map(|(name, scrub)| format!("last scrub: volume {name}, {}", result(&scrub)));
    let running = volumes.iter().find_map(|volume| {
        let regions: u64 = volume
            .mirrors
            .iter()
            .map(|mirror| mirror.size.div_ceil(REGION_SIZE))
            .sum();
        let scrub = volume.healing.scrub?;
        let done = scrub.regions.min(regions);
        let left = wall_clock::age_ms(status.now_unix_ms, scrub.started_unix_ms)
            .and_then(|elapsed_ms| elapsed_ms.saturating_mul(regions - done).checked_div(done))
            .map_or(String::new(), |ms| {
                format!(", {} left", span(ms.max(1_000)))
            });
        let percent = done * 100 / regions.max(1);
        Some(format!(
            "scrubbing volume {}: {percent}%{left}",
            volume.name
        ))
    });
    let parts: Vec<String> = running.into_iter().chain(last).collect();
    if !parts.is_empty() {
        report.line(parts.join("; "));
    }
    if finished().count() > 1 {
        report.detail(render::table(
            ["VOLUME", "LAST SCRUB"],
            finished().map(|(name, it)| [name.clone(), result(&it)]),
        ));
    }
    let entry = |v: &&VolumeInfo| json!({ "volume": v.name, "running": v.healing.scrub, "last": v.healing.last_scrub });
    volumes.iter().map(entry).collect()
}
