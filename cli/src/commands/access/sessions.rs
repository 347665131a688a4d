//! `cluster list-sessions` and `disconnect-initiator`.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use cli_base::access;
use client_admin::admin::{ListedSession, SessionList};
use proto_cluster::cluster::Protocol;
use serde_json::json;

use crate::config::Cluster;
use crate::failure::Outcome;
use crate::render;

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
    #[arg(value_name = "IQN|NQN")]
    initiator: String,
}

/// Fails, after printing what is known, if a gateway that may have sessions does not answer.
pub(super) async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let SessionList {
        stale,
        sessions,
        down,
        incomplete,
    } = Cluster::find(config)?
        .admin()
        .list_sessions(args.volume.as_deref())
        .await?;
    for gateway in down {
        render::aside(format!("warning: gateway {gateway} is down"));
    }
    if args.json {
        let all = sessions.iter().map(|ListedSession { volume, gateway, session }| {
            json!({
                "volume": volume, "gateway": gateway, "initiator": session.initiator, "alias": session.alias,
                "address": session.address, "read_only": session.read_only, "age_ms": session.age_ms,
                "chap_user": Some(&session.chap_user).filter(|user| !user.is_empty()),
                "mutual_chap": session.mutual_chap, "ending": session.ending,
                "protocol": Protocol::of_name(&session.target),
            })
        });
        render::json(&json!({"stale": stale, "sessions": all.collect::<Vec<_>>()}));
    } else {
        render::warn_stale(stale);
        let rows = sessions.into_iter().map(
            |ListedSession {
                 volume,
                 gateway,
                 session,
             }| {
                let chap = (!session.chap_user.is_empty())
                    .then_some((session.chap_user.as_str(), session.mutual_chap));
                let chap = access::authentication(&session.initiator, chap);
                let age = render::span(Duration::from_millis(session.age_ms));
                let rights = if session.ending {
                    "ending".into()
                } else {
                    access::rights(session.read_only)
                };
                [
                    volume,
                    session.initiator,
                    session.address,
                    gateway,
                    rights,
                    chap,
                    age,
                ]
            },
        );
        let header = [
            "VOLUME",
            "INITIATOR",
            "ADDRESS",
            "GATEWAY",
            "ACCESS",
            "AUTHENTICATION",
            "AGE",
        ];
        render::line(render::table(header, rows));
    }
    incomplete.map_or(Ok(()), |error| Err(error.into()))
}

pub(super) async fn disconnect(config: Option<&Path>, args: DisconnectArgs) -> Outcome {
    let name = args.volume;
    let initiator = args.initiator.to_lowercase();
    let ended = Cluster::find(config)?
        .admin()
        .disconnect_initiator(&name, &initiator)
        .await?;
    let addresses: Vec<_> = ended.iter().map(|session| &session.address).collect();
    render::result(&json!({"volume": name, "initiator": initiator, "disconnected": addresses}));
    for session in ended {
        render::aside(format!(
            "disconnected {initiator} at {} from volume {name}",
            session.address
        ));
    }
    render::aside("most initiators reconnect at once; `cluster revoke-initiator` keeps one out");
    Ok(())
}
