//! `cluster list-sessions` and `disconnect-initiator`.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use proto::cluster::VolumeInfo;
use proto::pb::DisconnectInitiatorRequest;
use serde_json::json;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::volume::{access, find};
use crate::{gateway, render};

/// `cluster list-sessions`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Only this volume
    volume: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster disconnect-initiator`.
#[derive(Debug, Args)]
pub struct DisconnectArgs {
    /// The volume
    volume: String,
    /// The initiator's name, as `list-sessions` shows it
    #[arg(value_name = "IQN")]
    initiator: String,
}

/// Fails, after printing what is known, if a gateway that may have sessions does not answer.
pub(super) async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let status = cluster.status(true).await?;
    let view = &status.view;
    let volumes: Vec<&VolumeInfo> = match &args.volume {
        Some(name) => vec![find(&status, name)?],
        None => view.volumes.iter().filter(|volume| volume.session.owner().is_some()).collect(),
    };
    let exports = |name: &String| volumes.iter().any(|volume| volume.is_served_by(name));
    let gateways: Vec<_> = view.gateways.iter().filter(|gateway| exports(&gateway.name)).collect();
    let replies = futures::future::join_all(gateways.iter().map(|it| access::ask_gateway(&cluster, it, None))).await;
    let (mut sessions, mut unknown) = (Vec::new(), Vec::new());
    for (name, reply) in gateways.iter().map(|gateway| &gateway.name).zip(replies) {
        match reply {
            Ok(reply) => sessions.extend(reply.sessions.into_iter().filter_map(|session| {
                Some((&volumes.iter().find(|volume| view.iqn(&volume.name) == session.target)?.name, name, session))
            })),
            Err(_) if !status.stale && !gateway::is_up(&status, name) && !gateway::is_new(&status) => {
                render::aside(format!("warning: gateway {name} is down"));
            }
            Err(unanswered) => unknown.push(unanswered.why),
        }
    }
    sessions.sort_by(|a, b| (a.0, &a.2.initiator).cmp(&(b.0, &b.2.initiator)));
    if args.json {
        let all = sessions.iter().map(|(volume, gateway, session)| {
            json!({
                "volume": volume, "gateway": gateway, "initiator": session.initiator, "alias": session.alias,
                "address": session.address, "read_only": session.read_only, "age_ms": session.age_ms,
                "chap_user": Some(&session.chap_user).filter(|user| !user.is_empty()),
                "mutual_chap": session.mutual_chap, "ending": session.ending,
            })
        });
        render::json(&json!({"stale": status.stale, "sessions": all.collect::<Vec<_>>()}));
    } else {
        render::warn_stale(status.stale);
        let rows = sessions.into_iter().map(|(volume, gateway, session)| {
            let chap = (!session.chap_user.is_empty()).then_some((session.chap_user.as_str(), session.mutual_chap));
            let (chap, age) = (access::authentication(chap), render::span(Duration::from_millis(session.age_ms)));
            let rights = if session.ending { "ending".into() } else { access::rights(session.read_only) };
            [volume.clone(), session.initiator, session.address, gateway.clone(), rights, chap, age]
        });
        let header = ["VOLUME", "INITIATOR", "ADDRESS", "GATEWAY", "ACCESS", "AUTHENTICATION", "AGE"];
        render::line(render::table(header, rows));
    }
    if unknown.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!("the list may be incomplete: {}", unknown.join("; ")))
        .next("check `cluster list-gateways`, or repeat this on the gateway's host"))
}

pub(super) async fn disconnect(config: Option<&Path>, args: DisconnectArgs) -> Outcome {
    let (name, initiator) = (args.volume, args.initiator.to_lowercase());
    let cluster = Cluster::find(config)?;
    let status = cluster.status(false).await?;
    let absent = || {
        Failure::new(format!("{initiator} is not logged in to volume {name}"))
            .next(format!("`cluster list-sessions {name}` lists the sessions"))
    };
    let volume = find(&status, &name)?;
    let is_asked = |it: &&str| volume.partner() != Some(it) || gateway::is_up(&status, it) || gateway::is_new(&status);
    let request = DisconnectInitiatorRequest { target: status.view.iqn(&name), initiator: initiator.clone() };
    let mut ended = Vec::new();
    for gateway in volume.gateways().filter(is_asked).filter_map(|it| status.view.gateway(it)) {
        let reply = access::ask_gateway(&cluster, gateway, Some(request.clone())).await;
        ended.extend(reply.map_err(|it| Failure::new(it.why).next("check `cluster list-gateways`"))?.sessions);
    }
    if ended.is_empty() {
        return Err(absent());
    }
    // The sessions have ended even if the cluster cannot list that.
    let _ = cluster.control.note_command(&name, &format!("disconnected {initiator} from volume {name}")).await;
    access::wait_enforced(&cluster, &name, 0).await?;
    for session in ended {
        render::aside(format!("disconnected {initiator} at {} from volume {name}", session.address));
    }
    render::aside("most initiators reconnect at once; `cluster revoke-initiator` keeps one out");
    Ok(())
}
