//! `cluster maintenance`.

use clap::{Args, ValueEnum};
use client_admin::admin::{Admin, state};
use proto_placement::stops::{Loss, Obstacle};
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
    /// Do not rebuild the node's replicas, however long it is away, and hand its host's volumes and
    /// shares to their partners
    On,
    /// Rebuild them again after `rebuild-after`
    Off,
}

pub(super) async fn run(admin: &Admin, args: MaintenanceArgs) -> Outcome {
    if let Some(switch) = args.state {
        admin
            .set_maintenance(&args.node, switch == Switch::On)
            .await?;
    }
    if args.state == Some(Switch::On) {
        let moved = admin.hand_over_from(&args.node).await;
        moved.map_err(|failure| failure.and("; the maintenance itself is on"))?;
    }
    let status = admin.status_with_gateways().await?;
    let member = state::member(&status.view, &args.node)?;
    let node = member.id;
    let name = &member.name;
    let is_on = status.view.healing.maintenance.contains(&node);
    let losses = admin.stop_risks(&status, &[node]).await.concat();
    if args.json {
        let risks: Vec<String> = losses.iter().map(Loss::to_string).collect();
        render::json(
            &json!({ "node": name, "maintenance": is_on, "safe_to_stop": risks.is_empty(), "risks": risks }),
        );
        return Ok(());
    }
    render::line(if is_on {
        format!(
            "{name} is in maintenance: no rebuild starts for it until `cluster maintenance {name} off`"
        )
    } else {
        format!("{name} is not in maintenance")
    });
    if args.state != Some(Switch::Off) {
        let explain = |loss: &Loss| match next_step(loss) {
            Some(next) => format!("{loss}\n    next: {next}"),
            None => loss.to_string(),
        };
        let risks: Vec<String> = losses.iter().map(explain).collect();
        render::line(if risks.is_empty() {
            format!("{name} can be stopped safely now")
        } else {
            format!(
                "{name} cannot be stopped safely now:\n  - {}",
                risks.join("\n  - ")
            )
        });
    }
    Ok(())
}

/// The command that removes a risk, if waiting does not.
fn next_step(loss: &Loss) -> Option<String> {
    if let Loss::WithMaintenance { members, .. } = loss {
        let other = members.first()?;
        return Some(format!(
            "finish the work on {other}, and run `cluster maintenance {other} off`"
        ));
    }
    let Loss::Gateways { name, obstacle, .. } = loss else {
        return None;
    };
    match obstacle {
        Obstacle::NoPartner => Some(format!(
            "give it a partner with `cluster export-volume {name} --ha`"
        )),
        Obstacle::StopsToo(_) => Some(format!(
            "name gateways on two hosts with `cluster export-volume {name} --gateway OWNER --gateway PARTNER`"
        )),
        Obstacle::NoPath { .. } => {
            Some(format!("run `cluster connect-volume {name}` on that host"))
        }
        Obstacle::Unready(reason) => reason.next.clone(),
        Obstacle::LiveRestore
        | Obstacle::NoFloatingAddress
        | Obstacle::Locked(_)
        | Obstacle::Unlisted(_) => None,
    }
}
