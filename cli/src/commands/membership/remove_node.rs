//! `cluster remove-node`.

use clap::Args;
use serde_json::json;

use super::{failed, find, wait};
use crate::commands::healing::loss;
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::{render, status};

/// Arguments of `remove-node`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// The node or witness; it may be down
    name: String,
    /// Remove a node that still holds replicas, after listing what each volume would lose
    #[arg(long)]
    force: bool,
    /// With --force, do not ask for confirmation even if data would be lost
    #[arg(long, requires = "force")]
    yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Removes a member, and waits until another has its vote.
pub(super) async fn run(cluster: &Cluster, args: RemoveArgs) -> Outcome {
    let before = cluster.status(false).await?;
    let (id, name) = (find(&before, &args.name)?.id, &args.name);
    let loss = if args.force { loss::of_node(&before, id) } else { loss::Loss::default() };
    loss.lines.iter().for_each(render::aside);
    let question = format!("Remove {name}, and lose data of {}?", loss.damaged.join(", "));
    if !loss.damaged.is_empty() && !args.yes && !render::confirmed(&question) {
        return Err(Failure::new(format!(
            "{name} was not removed, because {} would lose data",
            loss.damaged.join(", ")
        ))
        .next(format!("bring it back and run `cluster drain-node {name}`, or accept the loss with --yes")));
    }
    let removed = cluster.control.remove_member(id, args.force).await;
    removed.map_err(|error| failed(&format!("removing {name}"), &error))?;
    let (after, is_gone) = wait(cluster, |status| status.view.member(id).is_none()).await?;
    if !is_gone {
        return Err(Failure::new(format!("{name} keeps its vote, because no other member is ready to take it"))
            .next("start the members that `cluster status` shows as down; the removal then completes by itself"));
    }
    if args.json {
        render::json(&json!({"removed": name, "id": id, "effects": loss.lines, "damaged_volumes": loss.damaged}));
    } else {
        render::line(format!("{name} is removed, and its daemon stops; disable its service on that host"));
        render::line(status::survival_line(&after));
    }
    Ok(())
}
