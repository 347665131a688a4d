//! `cluster list-pools` and `show-pool`.

use std::path::Path;

use clap::Args;
use client_admin::admin::state::{member, name};
use proto_cluster::cluster::{ClusterStatus, Place, Pool};
use serde_json::{Value, json};

use crate::config::Cluster;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::{render, size, status};

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// The storage node
    node: String,
    /// The pool's name, as `cluster list-pools` prints it; without a disk's number, every disk of a
    /// volume group
    pool: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let status = Cluster::find(config)?.status(true).await?;
    let (document, text) = describe(&status, &Vec::from_iter(&status.view.pools));
    if args.json {
        render::json(&document);
    } else {
        render::warn_stale(status.stale);
        render::line(text);
    }
    Ok(())
}

pub(crate) async fn show(config: Option<&Path>, args: ShowArgs) -> Outcome {
    let ShowArgs { node, pool, json } = args;
    let status = Cluster::find(config)?.status(true).await?;
    let view = &status.view;
    let place = Place {
        node: member(view, &node)?.id,
        pool: Some(pool.clone()),
    };
    let parts = Vec::from_iter(
        view.pools
            .iter()
            .filter(|it| place.covers(it.node, &it.name)),
    );
    if parts.is_empty() {
        return Err(Failure::new(format!("there is no pool {pool} on {node}"))
            .of_kind(ErrorKind::NotFound)
            .next("`cluster list-pools` lists the pools"));
    }
    let mut replicas = Vec::new();
    let mut rows = Vec::new();
    for volume in &view.volumes {
        for (index, mirror) in volume.mirrors.iter().enumerate() {
            for replica in mirror
                .replicas
                .iter()
                .filter(|it| place.covers(it.node, &it.pool))
            {
                let in_sync = mirror.in_sync.members.contains(&replica.id);
                replicas.push(json!({
                    "volume": volume.name, "mirror": index, "mirror_id": mirror.id, "size": mirror.size,
                    "replica": replica, "in_sync": in_sync,
                }));
                rows.push([
                    volume.name.clone(),
                    index.to_string(),
                    replica.pool.clone(),
                    size::show(mirror.size),
                    if in_sync { "yes" } else { "no" }.into(),
                ]);
            }
        }
    }
    let (mut document, text) = describe(&status, &parts);
    if json {
        document["replicas"] = json!(replicas);
        render::json(&document);
        return Ok(());
    }
    render::warn_stale(status.stale);
    render::line(text);
    for note in parts.iter().flat_map(|it| status::pools::notes(view, it)) {
        render::line(format!("  - {note}"));
    }
    let header = ["VOLUME", "MIRROR", "POOL", "SIZE", "IN SYNC"];
    render::line(format!("\n{}", render::table(header, rows)));
    Ok(())
}

/// The pools as JSON, and as a table with their problems below it.
fn describe(status: &ClusterStatus, pools: &[&Pool]) -> (Value, String) {
    let view = &status.view;
    let mut documents = Vec::new();
    let mut rows = Vec::new();
    let mut findings = Vec::new();
    for pool in pools {
        let node = name(view, pool.node);
        let allotted = status::allotted(view, |node, it| node == pool.node && it == pool.name);
        let problems = status::pools::problems(view, pool);
        let state = match status::member_state(status, pool.node).0 {
            "up" if !problems.is_empty() || pool.has_failing_disk() => "faulty",
            "up" if view.healing.drain_of(pool.node, &pool.name).is_some() => "drain",
            state => state,
        };
        let class = view.pool_class(pool).name();
        documents.push(json!({
            "class": class, "detected_class": pool.detected_class().name(),
            "node": node, "name": pool.name, "kind": pool.kind, "path": pool.path, "state": state,
            "capacity": pool.capacity, "allotted": allotted, "free": pool.free, "problems": problems,
        }));
        let [capacity, allotted, free] = [pool.capacity, allotted, pool.free].map(size::show);
        rows.push([
            node,
            pool.name.clone(),
            pool.kind.clone(),
            state.into(),
            capacity,
            allotted,
            free,
            pool.path.clone(),
            class.unwrap_or("-").into(),
        ]);
        findings.extend(problems.iter().map(|problem| format!("\n  - {problem}")));
    }
    let header = [
        "NODE", "POOL", "KIND", "STATE", "CAPACITY", "ALLOTTED", "FREE", "PATH", "CLASS",
    ];
    (
        json!({"stale": status.stale, "pools": documents}),
        render::table(header, rows) + &findings.concat(),
    )
}
