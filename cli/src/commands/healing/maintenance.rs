//! `cluster maintenance`.

use clap::{Args, ValueEnum};
use client_admin::admin::{
    Admin, ExportVolume, GatewayRequest, ready_share_partner, share_state, state,
};
use proto_cluster::cluster::{ClusterStatus, GatewayInfo, Member, VolumeInfo, address_host};
use proto_placement::observed::ObservedCluster;
use serde_json::json;

use crate::failure::Outcome;
use crate::render;
use crate::status::{shares, stop_risks};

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
    /// Do not rebuild the node's replicas, however long it is away, and move its host's shares to
    /// their partners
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
        let moved = move_shares(admin, &args.node).await;
        moved.map_err(|failure| failure.and("; the maintenance itself is on"))?;
    }
    let status = admin.status().await?;
    let member = state::member(&status.view, &args.node)?;
    let node = member.id;
    let name = &member.name;
    let is_on = status.view.healing.maintenance.contains(&node);
    let mut risks = stop_risks(&ObservedCluster::of(&status), node);
    for share in served_beside(&status, member) {
        if let Err(why) = successor(&status, member, share) {
            risks.push(format!(
                "share {} would stop with the host: {why}",
                share.name
            ));
        }
    }
    if args.json {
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

/// A planned move spares the clients the wait for the owner's lease.
async fn move_shares(admin: &Admin, node: &str) -> Outcome {
    let status = admin.status().await?;
    let member = state::member(&status.view, node)?;
    for share in served_beside(&status, member) {
        let Ok(partner) = successor(&status, member, share) else {
            continue;
        };
        // The clients that have mounted the owner's host would not follow.
        if share.options.failover.floating_ip.is_none() {
            continue;
        }
        render::aside(format!(
            "making {partner} the owner of share {}",
            share.name
        ));
        let request = ExportVolume {
            volume: share.name.clone(),
            gateways: GatewayRequest {
                owner: Some(partner.to_owned()),
                ..GatewayRequest::default()
            },
            ..ExportVolume::default()
        };
        admin.export_volume(request).await?;
    }
    Ok(())
}

fn is_beside(gateway: &GatewayInfo, member: &Member) -> bool {
    gateway.host() == Some(address_host(&member.control_addr))
}

/// The shares that the member's host serves.
fn served_beside<'a>(status: &'a ClusterStatus, member: &Member) -> Vec<&'a VolumeInfo> {
    let mut served = shares::listed(&status.view);
    served.retain(|share| {
        let owner = share
            .export
            .as_deref()
            .and_then(|it| status.view.gateway(it));
        owner.is_some_and(|it| is_beside(it, member))
            && share_state(status, share).served().is_some()
    });
    served
}

/// The gateway that can serve the share without the member's host, or why there is none.
fn successor<'a>(
    status: &ClusterStatus,
    member: &Member,
    share: &'a VolumeInfo,
) -> Result<&'a str, String> {
    let partner = ready_share_partner(status, share).map_err(|reason| reason.cause)?;
    match status.view.gateway(partner) {
        Some(it) if is_beside(it, member) => Err(format!("{partner} is on the same host")),
        Some(it) if status.view.is_gateway_in_maintenance(it) => {
            Err(format!("{partner} is in maintenance"))
        }
        _ => Ok(partner),
    }
}
