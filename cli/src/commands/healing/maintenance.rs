//! `cluster maintenance`.

use clap::{Args, ValueEnum};
use client::admin::{Admin, state};
use node::healing::Facts;
use proto::cluster::*;
use proto::id::NodeId;
use serde_json::json;

use crate::failure::Outcome;
use crate::render;

/// `cluster maintenance`.
#[derive(Debug, Args)]
pub struct MaintenanceArgs {
    /// The node or witness
    node: String,
    /// Without this, only say whether the node can be stopped safely
    state: Option<Switch>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Switch {
    /// Do not rebuild the node's replicas, however long it is away
    On,
    /// Rebuild them again after `rebuild-after`
    Off,
}

pub(super) async fn run(admin: &Admin, args: MaintenanceArgs) -> Outcome {
    if let Some(switch) = args.state {
        admin.set_maintenance(&args.node, switch == Switch::On).await?;
    }
    let status = admin.status().await?;
    let member = state::member(&status.view, &args.node)?;
    let (node, name) = (member.id, &member.name);
    let (is_on, risks) = (status.view.healing.maintenance.contains(&node), risks(&Facts::of(&status), node));
    if args.json {
        render::json(&json!({ "node": name, "maintenance": is_on, "safe_to_stop": risks.is_empty(), "risks": risks }));
        return Ok(());
    }
    render::line(match is_on {
        true => format!("{name} is in maintenance: no rebuild starts for it until `cluster maintenance {name} off`"),
        false => format!("{name} is not in maintenance"),
    });
    if args.state != Some(Switch::Off) {
        render::line(match risks.is_empty() {
            true => format!("{name} can be stopped safely now"),
            false => format!("{name} cannot be stopped safely now:\n  - {}", risks.join("\n  - ")),
        });
    }
    Ok(())
}

/// What would stop if the node did.
pub(crate) fn risks(facts: &Facts, node: NodeId) -> Vec<String> {
    let voters: Vec<NodeId> = facts.view.members.iter().map(|m| m.id).filter(|id| facts.view.is_voter(*id)).collect();
    let left = voters.iter().filter(|id| **id != node && facts.up.contains(id)).count();
    let quorum = format!("the quorum would be lost, with {left} of {} voters left", voters.len());
    let mut risks = Vec::from_iter((2 * left <= voters.len()).then_some(quorum));
    for volume in facts.view.volumes.iter().filter(|volume| volume.state == VolumeState::Ready) {
        let here = volume.mirrors.iter().filter(|mirror| mirror.replicas.iter().any(|replica| replica.node == node));
        let elsewhere = |mirror| facts.copies(volume, mirror).iter().filter(|copy| copy.node != node).count();
        match here.map(elsewhere).min() {
            Some(0) => risks.push(format!("volume {} would stop: a mirror has no other in-sync replica", volume.name)),
            Some(left) if left < volume.min_in_sync as usize => risks.push(format!(
                "writes to volume {} would wait: a mirror would have {left} in sync, and min-in-sync is {}",
                volume.name, volume.min_in_sync
            )),
            _ => {}
        }
    }
    risks
}
