//! Which software the daemons run, and the next step of an upgrade, for `status` and `finish-upgrade`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{join, join_all};
use proto::cluster::ClusterStatus;
use proto::convert::sender_software;
use proto::level::{FeatureLevel, Software};
use proto::pb;
use proto::pb::admin_client::AdminClient;
use serde_json::{Value, json};

/// How long a daemon may take to report its software when it is asked directly.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the daemons themselves for their software if the leader is md99 0.1.0, which does not collect it.
pub async fn complete(status: &mut ClusterStatus) {
    if status.view.security.secure || status.members.iter().any(|member| member.software.is_some()) {
        return;
    }
    let view = &status.view;
    let members = status.members.iter_mut().filter(|member| member.up).map(async |member| {
        let Some(known) = view.member(member.id) else { return };
        member.software = query(async {
            let mut admin = AdminClient::connect(format!("http://{}", known.control_addr)).await.ok()?;
            Some(admin.identify(pb::IdentifyRequest {}).await.ok()?.into_inner().software)
        })
        .await;
    });
    let gateways = status.gateways.iter_mut().filter(|gateway| gateway.heard_unix_ms.is_some()).map(async |gateway| {
        let Some(known) = view.gateway(&gateway.name) else { return };
        gateway.software = query(async {
            let mut service = crate::gateway::connect(&known.control_addr).await.ok()?;
            Some(service.stats(pb::StatsRequest {}).await.ok()?.into_inner().software)
        })
        .await;
    });
    join(join_all(members), join_all(gateways)).await;
}

/// `call` returns `None` if the daemon does not answer, and `Some(None)` if it answers without a version.
async fn query(call: impl Future<Output = Option<Option<pb::Software>>>) -> Option<Software> {
    tokio::time::timeout(QUERY_TIMEOUT, call).await.ok().flatten().map(sender_software)
}

/// The highest level that any member is known to support.
pub fn highest_level(status: &ClusterStatus) -> FeatureLevel {
    let levels = status.members.iter().filter_map(|member| Some(member.software.as_ref()?.level));
    levels.fold(status.view.feature_level, FeatureLevel::max)
}

/// The daemons' names, grouped by their last reported software.
fn by_software(status: &ClusterStatus) -> BTreeMap<&Software, Vec<String>> {
    let members = status.members.iter().map(|member| (&member.software, crate::status::name(&status.view, member.id)));
    let gateways = status.gateways.iter().map(|gateway| (&gateway.software, gateway.name.clone()));
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (software, name) in members.chain(gateways) {
        if let Some(software) = software {
            groups.entry(software).or_default().push(name);
        }
    }
    groups
}

/// What the operator should do next, if an upgrade is unfinished.
fn next_step(status: &ClusterStatus) -> Option<String> {
    let groups = by_software(status);
    let older: Vec<&str> = groups.values().rev().skip(1).flatten().map(String::as_str).collect();
    let level = highest_level(status);
    let finish = format!("run `cluster finish-upgrade` to raise the feature level to {level}");
    match (older.is_empty(), level > status.view.feature_level) {
        (true, false) => None,
        (true, true) => Some(finish),
        (false, false) => Some(format!("upgrade and restart {}", older.join(", "))),
        (false, true) => Some(format!("upgrade and restart {}, then {finish}", older.join(", "))),
    }
}

/// The lines of `status` about the feature level and the versions.
pub fn lines(status: &ClusterStatus) -> Vec<String> {
    let groups = by_software(status);
    let level = format!("feature level {}", status.view.feature_level);
    let mut lines = match groups.keys().collect::<Vec<_>>()[..] {
        [] => vec![level],
        [software] => vec![format!("{level}, md99 {}", software.version)],
        _ => {
            let groups = groups.iter().map(|(software, names)| format!("  {software}: {}", names.join(", ")));
            [format!("{level}, mixed versions:")].into_iter().chain(groups).collect()
        }
    };
    lines.extend(next_step(status).map(|step| format!("  next: {step}")));
    lines
}

/// Adds the feature level and the state of the upgrade to the JSON of `status`.
pub fn add_cluster_json(value: &mut Value, status: &ClusterStatus) {
    value["feature_level"] = json!(status.view.feature_level);
    value["mixed_versions"] = json!(by_software(status).len() > 1);
    value["upgrade_next"] = json!(next_step(status));
}

/// Adds a daemon's software to its JSON object; both keys are null if it is unknown.
pub fn add_daemon_json(value: &mut Value, software: Option<&Software>) {
    value["version"] = json!(software.map(|software| &software.version));
    value["supported_level"] = json!(software.map(|software| software.level));
}
