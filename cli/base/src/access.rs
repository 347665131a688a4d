//! Access lists, as several commands print them and wait for them.

use proto_cluster::cluster::{AccessEntry, DHCHAP_USER, Protocol, VolumeAccess};
use proto_grpc::pb::InitiatorSession;

use crate::config::Cluster;
use crate::failure::Outcome;

/// Waits until the volume's gateways enforce the access list of `revision`, and returns their
/// sessions.
pub async fn wait_enforced(
    cluster: &Cluster,
    name: &str,
    revision: u64,
) -> Outcome<Vec<InitiatorSession>> {
    Ok(cluster.admin().enforced_sessions(name, revision).await?)
}

/// An access list as JSON, without the sealed secrets.
pub fn json(access: &VolumeAccess) -> serde_json::Value {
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
pub fn table(entries: &[AccessEntry]) -> String {
    let rows = entries.iter().map(|entry| {
        let networks = entry
            .networks
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(",");
        let chap = entry
            .chap
            .as_ref()
            .map(|chap| (chap.user.as_str(), chap.mutual_user.is_some()));
        let networks = if networks.is_empty() {
            "any".into()
        } else {
            networks
        };
        [
            entry.initiator.clone(),
            networks,
            rights(entry.read_only),
            authentication(&entry.initiator, chap),
        ]
    });
    crate::render::table(["INITIATOR", "NETWORKS", "ACCESS", "AUTHENTICATION"], rows)
}

pub fn rights(read_only: bool) -> String {
    if read_only { "read-only" } else { "read-write" }.into()
}

/// Describes an initiator's CHAP user name, and whether CHAP is mutual. DH-HMAC-CHAP has no user
/// names.
pub fn authentication(initiator: &str, chap: Option<(&str, bool)>) -> String {
    let Some((user, is_mutual)) = chap else {
        return "none".into();
    };
    let mutual = if is_mutual { "mutual " } else { "" };
    if user == DHCHAP_USER || Protocol::of_name(initiator) == Protocol::Nvme {
        format!("{mutual}DH-HMAC-CHAP")
    } else {
        format!("{mutual}CHAP as {user}")
    }
}
