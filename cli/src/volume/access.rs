//! Changes a volume's access list, and confirms that its gateway enforces the change.

use std::error::Error;
use std::io;
use std::time::Duration;

use proto::cluster::*;
use proto::pb::initiators_client::InitiatorsClient;
use proto::pb::{DisconnectInitiatorRequest, InitiatorSession, InitiatorSessions, ListSessionsRequest};
use tokio::time::Instant;

use super::{POLL_INTERVAL, find};
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::gateway;
use crate::remote::OwnGateway;

/// Timeout for a gateway to enforce a change. It exceeds the time after which a dead gateway counts as down.
const ENFORCE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for one request to a gateway.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a gateway gave no answer.
pub(crate) struct Unanswered {
    pub(crate) why: String,
    /// Its host refused the connection. After any other failure, it may be cut off but still serve initiators.
    pub(crate) is_stopped: bool,
}

/// Asks a gateway for its sessions. With `disconnect`, it closes and returns only the sessions named there.
pub(crate) async fn ask_gateway(
    cluster: &Cluster,
    gateway: &GatewayInfo,
    disconnect: Option<DisconnectInitiatorRequest>,
) -> Result<InitiatorSessions, Unanswered> {
    let (name, addr) = (&gateway.name, &gateway.control_addr);
    let mut is_stopped = false;
    let ask = async {
        let channel = gateway::channel(cluster.control.tls(), Some(name.clone()), addr).await;
        let channel = channel.map_err(|error| {
            let causes = std::iter::successors(error.source(), |&cause| cause.source());
            let cause = causes.filter_map(|cause| cause.downcast_ref::<io::Error>()).last();
            is_stopped = cause.is_some_and(|cause| cause.kind() == io::ErrorKind::ConnectionRefused);
            cause.map_or_else(|| error.to_string(), ToString::to_string)
        })?;
        let reply = match disconnect {
            Some(request) => InitiatorsClient::new(channel).disconnect_initiator(request).await,
            None => InitiatorsClient::new(channel).list_sessions(ListSessionsRequest {}).await,
        };
        reply.map(tonic::Response::into_inner).map_err(|status| match status.code() {
            tonic::Code::Unimplemented => "its version of md99 is too old".to_owned(),
            _ => status.message().to_owned(),
        })
    };
    let why = match tokio::time::timeout(ASK_TIMEOUT, ask).await.unwrap_or_else(|_| Err("no answer in time".into())) {
        Ok(reply) if reply.gateway == *name => return Ok(reply),
        Ok(reply) => format!("{} answers there", reply.gateway),
        Err(why) => why,
    };
    Err(Unanswered { why: format!("cannot ask {name} at {addr}: {why}"), is_stopped })
}

/// Waits until the volume's gateways enforce the access list of `revision`, and the sessions that they have ended have no
/// command in flight. Returns the remaining sessions. A gateway that is stopped has none, and reads the list when it
/// starts.
pub(crate) async fn wait_enforced(cluster: &Cluster, name: &str, revision: u64) -> Outcome<Vec<InitiatorSession>> {
    let mut sessions = wait_enforced_by(cluster, name, revision, |volume| volume.export.as_deref()).await?;
    sessions.extend(wait_enforced_by(cluster, name, revision, VolumeInfo::partner).await?);
    Ok(sessions)
}

async fn wait_enforced_by(
    cluster: &Cluster,
    name: &str,
    revision: u64,
    role: fn(&VolumeInfo) -> Option<&str>,
) -> Outcome<Vec<InitiatorSession>> {
    let deadline = Instant::now() + ENFORCE_TIMEOUT;
    loop {
        let status = cluster.status(false).await?;
        let exported = role(find(&status, name)?).and_then(|gateway| status.view.gateway(gateway));
        let Some(gateway) = exported else { return Ok(Vec::new()) };
        let (iqn, gateway_name) = (status.view.iqn(name), &gateway.name);
        let why = match ask_gateway(cluster, gateway, None).await {
            Ok(reply) if reply.revision < revision => format!("{gateway_name} has not received the change"),
            Ok(reply) if reply.awaiting_secrets.contains(&iqn) => format!("{gateway_name} still lacks a CHAP secret"),
            Ok(InitiatorSessions { mut sessions, .. }) => {
                sessions.retain(|session| session.target == iqn);
                match sessions.iter().find(|session| session.ending) {
                    Some(ending) => format!("{} is disconnected, but has commands in flight", ending.initiator),
                    None => return Ok(sessions),
                }
            }
            // The owner enforces the list on forwarded commands too, so a partner that is cut off cannot evade it.
            Err(Unanswered { is_stopped, .. })
                if (is_stopped || find(&status, name)?.partner() == Some(gateway_name))
                    && !gateway::is_up(&status, gateway_name)
                    && !gateway::is_new(&status) =>
            {
                return Ok(Vec::new());
            }
            Err(Unanswered { why, .. }) => why,
        };
        if Instant::now() >= deadline {
            return Err(Failure::new(format!("the change to volume {name} is accepted, but not confirmed: {why}"))
                .next(format!("check `cluster status` and `cluster list-sessions {name}`")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Stores an entry with these credentials, and returns the revision.
pub(crate) async fn allow(
    cluster: &Cluster,
    volume: &VolumeInfo,
    mut entry: AccessEntry,
    chap: Option<&Chap>,
    generated: bool,
) -> Outcome<u64> {
    let attempt = format!("allowing {} to use volume {}", entry.initiator, volume.name);
    let failed = |error| Failure::control(&attempt, &error);
    if let Some(chap) = chap {
        let sealed = cluster.control.seal_chap(volume.id, &entry.initiator, chap).await.map_err(failed)?;
        entry.chap = Some(StoredChap { generated, ..sealed });
    }
    cluster.control.allow_initiator(volume.id, entry).await.map_err(failed)
}

/// Allows `initiator` on a restricted volume, with generated credentials for mutual CHAP. An existing entry keeps its
/// other terms. Returns `None`, and changes nothing, if the volume admits any initiator. This host's remote
/// gateway needs no entry, so its local credentials are returned.
///
/// # Errors
/// If the volume does not exist, or the cluster refuses the entry.
pub async fn admit(cluster: &Cluster, name: &str, initiator: &str) -> Outcome<Option<Chap>> {
    let status = cluster.status(false).await?;
    let volume = find(&status, name)?;
    if let Some(own) = OwnGateway::exporting(cluster, volume) {
        return own.credentials().map(Some);
    }
    if !volume.access.restricted {
        return Ok(None);
    }
    // The user names are unique, so that they tell which credentials a host has.
    let id = &uuid::Uuid::new_v4().simple().to_string()[..12];
    let identity = |side| ChapIdentity { user: format!("md99-{side}-{id}"), secret: ChapSecret::generate() };
    let chap = Chap { initiator: identity("initiator"), target: Some(identity("target")) };
    let new = || AccessEntry { initiator: initiator.to_owned(), ..AccessEntry::default() };
    let entry = volume.access.entry(initiator).cloned().unwrap_or_else(new);
    let revision = allow(cluster, volume, entry, Some(&chap), true).await?;
    // This host may reach only the gateway's portal. The caller's login shows whether the entry is in force.
    let _ = wait_enforced(cluster, name, revision).await;
    Ok(Some(chap))
}

/// An access list as JSON, without the sealed secrets.
pub(crate) fn json(access: &VolumeAccess) -> serde_json::Value {
    let entries = access.entries.iter().map(|entry| {
        serde_json::json!({
            "initiator": entry.initiator,
            "networks": entry.networks,
            "read_only": entry.read_only,
            "chap_user": entry.chap.as_ref().map(|chap| &chap.user),
            "mutual_chap_user": entry.chap.as_ref().and_then(|chap| chap.mutual_user.as_ref()),
        })
    });
    serde_json::json!({"restricted": access.restricted, "initiators": entries.collect::<Vec<_>>()})
}

/// Entries as a table.
pub(crate) fn table(entries: &[AccessEntry]) -> String {
    let rows = entries.iter().map(|entry| {
        let networks = entry.networks.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let chap = entry.chap.as_ref().map(|chap| (chap.user.as_str(), chap.mutual_user.is_some()));
        let networks = if networks.is_empty() { "any".into() } else { networks };
        [entry.initiator.clone(), networks, rights(entry.read_only), authentication(chap)]
    });
    crate::render::table(["INITIATOR", "NETWORKS", "ACCESS", "AUTHENTICATION"], rows)
}

pub(crate) fn rights(read_only: bool) -> String {
    if read_only { "read-only" } else { "read-write" }.into()
}

/// Describes a CHAP user name, and whether CHAP is mutual.
pub(crate) fn authentication(chap: Option<(&str, bool)>) -> String {
    chap.map_or("none".into(), |(user, mutual)| format!("{}CHAP as {user}", if mutual { "mutual " } else { "" }))
}
