//! `cluster list-pools`.

use std::path::Path;

use clap::Args;
use client_admin::admin::state::name;
use serde_json::json;

use crate::config::Cluster;
use crate::failure::Outcome;
use crate::{render, size, status};

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let status = Cluster::find(config)?.status(true).await?;
    let view = &status.view;
    let mut documents = Vec::new();
    let mut rows = Vec::new();
    let mut findings = Vec::new();
    for pool in &view.pools {
        let node = name(view, pool.node);
        let allotted = status::allotted(view, |node, it| node == pool.node && it == pool.name);
        let problems = status::pools::problems(view, pool);
        let state = match status::member_state(&status, pool.node).0 {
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
        findings.extend(problems);
    }
    if args.json {
        render::json(&json!({"stale": status.stale, "pools": documents}));
    } else {
        render::warn_stale(status.stale);
        render::line(render::table(
            [
                "NODE", "POOL", "KIND", "STATE", "CAPACITY", "ALLOTTED", "FREE", "PATH", "CLASS",
            ],
            rows,
        ));
        for finding in findings.iter() {
            render::line(format!("  - {finding}"));
        }
    }
    Ok(())
}
