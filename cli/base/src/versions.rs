//! Which software the daemons run, and the next step of an upgrade, for `status` and
//! `finish-upgrade`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

pub use client_admin::admin::highest_level;
use proto_cluster::cluster::{ClusterStatus, Principal};
use proto_cluster::level::Software;
use proto_tls::host_check::build_id;
use serde_json::{Value, json};

/// What `--version` prints after the program's name. Scripts read the version as that line's second
/// word.
#[doc(hidden)]
pub fn with_build() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| {
        let build = build_id::current().unwrap_or("unknown");
        format!("{} (build {build})", Software::current().version)
    });
    &TEXT
}

/// Asks the daemons themselves for their software if the leader is md99 0.1.0, which does not
/// collect it.
pub async fn complete(status: &mut ClusterStatus) {
    client_admin::admin::complete_software(status).await;
}

/// The daemons' names, grouped by their last reported software.
fn by_software(status: &ClusterStatus) -> BTreeMap<&Software, Vec<String>> {
    let members = status.members.iter().map(|member| {
        (
            &member.software,
            crate::status::name(&status.view, member.id),
        )
    });
    let gateways = status
        .gateways
        .iter()
        .map(|gateway| (&gateway.software, gateway.name.clone()));
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (software, name) in members.chain(gateways) {
        if let Some(software) = software {
            groups.entry(software).or_default().push(name);
        }
    }
    groups
}

/// The daemons' names, grouped by their builds. A daemon without a recent report is left out.
fn by_build(status: &ClusterStatus) -> BTreeMap<&str, Vec<&str>> {
    let view = &status.view;
    let members = view
        .members
        .iter()
        .map(|it| (Principal::from(it), &it.name));
    let gateways = view
        .gateways
        .iter()
        .map(|it| (Principal::Gateway(it.name.clone()), &it.name));
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (daemon, name) in members.chain(gateways) {
        if let Some(build) = status.builds.get(&daemon) {
            groups
                .entry(build.as_str())
                .or_default()
                .push(name.as_str());
        }
    }
    groups
}

/// What the operator should do next, if an upgrade is unfinished.
fn next_step(status: &ClusterStatus) -> Option<String> {
    let groups = by_software(status);
    let older: Vec<&str> = groups
        .values()
        .rev()
        .skip(1)
        .flatten()
        .map(String::as_str)
        .collect();
    let level = highest_level(status);
    let finish = format!("run `cluster finish-upgrade` to raise the feature level to {level}");
    match (older.is_empty(), level > status.view.feature_level) {
        (true, false) => None,
        (true, true) => Some(finish),
        (false, false) => Some(format!("upgrade and restart {}", older.join(", "))),
        (false, true) => Some(format!(
            "upgrade and restart {}, then {finish}",
            older.join(", ")
        )),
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
            let groups = groups
                .iter()
                .map(|(software, names)| format!("  {software}: {}", names.join(", ")));
            [format!("{level}, mixed versions:")]
                .into_iter()
                .chain(groups)
                .collect()
        }
    };
    let builds = by_build(status);
    let daemons = status.view.members.len() + status.view.gateways.len();
    for (build, names) in &builds {
        if builds.len() > 1 || groups.len() > 1 {
            lines.push(format!("  build {build}: {}", names.join(", ")));
        } else if names.len() == daemons {
            lines[0] += &format!(" (build {build})");
        } else {
            lines[0] += &format!(" (build {build} on {} of {daemons} daemons)", names.len());
        }
    }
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
