//! `cluster remove-node`.

use clap::Args;
use client_admin::admin::{
    Admin, Loss, MirrorLoss, RemoveNode, check_protection, damaged_volumes, removable_member,
    reported_losses,
};
use proto_base::id::NodeId;
use proto_base::supervisor::Supervisor;
use proto_cluster::cluster::{ClusterStatus, ReasonCode, ReplicaInfo};
use proto_placement::observed::ObservedCluster;
use serde_json::json;

use crate::commands::repeat::IfExists;
use crate::failure::Outcome;
use crate::{render, size, status};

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
    #[command(flatten)]
    if_exists: IfExists,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(admin: &Admin, args: RemoveArgs) -> Outcome {
    let before = admin.status().await?;
    let name = &args.name;
    let Some(member) = args.if_exists.found(removable_member(&before.view, name))? else {
        return Ok(());
    };
    let id = member.id;
    let losses = if args.force {
        reported_losses(&before, id)
    } else {
        Vec::new()
    };
    let facts = ObservedCluster::of(&before);
    let damaged = damaged_volumes(&losses);
    let effects: Vec<String> = losses
        .iter()
        .map(|loss| describe(&before, &facts, id, loss))
        .collect();
    effects.iter().for_each(render::aside);
    check_protection(&losses)?;
    let question = format!("Remove {name}, and lose data of {}?", damaged.join(", "));
    let accept_data_loss = args.yes || !damaged.is_empty() && render::confirmed(&question);
    let after = admin
        .remove_node(RemoveNode {
            name: name.clone(),
            force: args.force,
            accept_data_loss,
        })
        .await?;
    if args.json {
        render::json(
            &json!({"removed": name, "id": id, "effects": effects, "damaged_volumes": damaged}),
        );
    } else {
        let next = match Supervisor::current() {
            Supervisor::Systemd => "disable its service on that host",
            Supervisor::Kubernetes { .. } => "erase storage.stateDir on that node",
        };
        render::line(format!("{name} is removed, and its daemon stops; {next}"));
        render::line(status::survival_line(&after));
    }
    Ok(())
}

fn describe(
    status: &ClusterStatus,
    facts: &ObservedCluster,
    node: NodeId,
    MirrorLoss {
        volume,
        mirror: index,
        loss,
    }: &MirrorLoss<'_>,
) -> String {
    let mirror = &volume.mirrors[*index];
    let places = |replicas: &[&ReplicaInfo]| {
        replicas
            .iter()
            .map(|replica| status::place(facts.view, replica))
            .collect::<Vec<_>>()
            .join(", ")
    };
    // An opening mirror has no copies yet, although its replicas may have answered.
    let has_answered = |replica: &&ReplicaInfo| {
        let sessions = status.session(volume).into_iter();
        sessions
            .flat_map(|session| &session.report.mirrors)
            .flat_map(|report| &report.replicas)
            .any(|it| it.replica == replica.id && it.code == Some(ReasonCode::MirrorOpening))
    };
    let recover = format!("`cluster recover-volume {} --force`", volume.name);
    let effect = match loss {
        Loss::AllData => {
            "THIS NODE HAS ITS ONLY COPY, which is lost unless the node's pool joins again"
                .to_owned()
        }
        Loss::LatestWrites { stale } => format!(
            "ITS LATEST WRITES ARE ONLY ON THIS NODE; without them, {recover} continues from the stale {}",
            places(stale)
        ),
        Loss::UnflushedWrites => {
            format!(
                "UNFLUSHED WRITES MAY BE LOST, or damaged blocks accepted, in the regions that wait for \
                 this node; {recover} unblocks them"
            )
        }
        Loss::Redundancy { in_sync }
            if !in_sync.iter().any(has_answered)
                && facts
                    .copies(volume, mirror)
                    .iter()
                    .all(|copy| copy.node == node) =>
        {
            format!(
                "no data is lost, but it waits for {} to return",
                places(in_sync)
            )
        }
        Loss::Redundancy { in_sync } => format!("no data is lost; in sync on {}", places(in_sync)),
    };
    format!(
        "volume {} mirror {index} ({}): {effect}",
        volume.name,
        size::show(mirror.size)
    )
}
