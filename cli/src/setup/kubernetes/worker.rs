//! Decides which Kubernetes nodes get a storage pod, and so how many pods the Deployment has.

use std::collections::BTreeSet;

use proto_cluster::cluster::MAX_NODES;
use serde_json::Value;

use crate::setup::host::MAX_NAME_BYTES;

/// With the value `false`, it keeps storage pods off a node. The chart's node affinity has the same
/// rule.
pub const OPT_OUT_LABEL: &str = "md99.io/storage";

/// What a node's storage pod has found on its host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holds {
    Nothing,
    /// A member of the cluster with this id.
    Cluster(String),
}

/// A Kubernetes node.
#[derive(Clone, Debug)]
pub struct Worker {
    /// Its name in md99.
    pub name: String,
    /// The scheduler would put a new storage pod there.
    pub is_eligible: bool,
    /// `None` if no storage pod has reported.
    pub holds: Option<Holds>,
}

/// The Deployment's counts.
#[derive(Clone, Copy, Debug)]
pub struct Pods {
    pub wanted: usize,
    pub ready: usize,
}

/// The Kubernetes node's name. A name that is too long ends in a hash instead.
pub fn member_name(node: &str) -> String {
    if node.len() <= MAX_NAME_BYTES {
        return node.to_owned();
    }
    let [a, b, c, d, ..] = proto_tls::tls::sha256(node.as_bytes());
    let start: String = node.chars().take(MAX_NAME_BYTES - 9).collect();
    format!("{start}-{:08x}", u32::from_be_bytes([a, b, c, d]))
}

/// Whether a pod with the specification `pod` fits the Node object `node`.
pub fn is_eligible(node: &Value, pod: &Value) -> bool {
    let labels = &node["metadata"]["labels"];
    let mut selector = pod["nodeSelector"].as_object().into_iter().flatten();
    let mut taints = items(&node["spec"]["taints"])
        .iter()
        .filter(|taint| taint["effect"] != "PreferNoSchedule");
    labels[OPT_OUT_LABEL] != "false"
        && node["spec"]["unschedulable"].as_bool() != Some(true)
        && selector.all(|(key, value)| labels[key.as_str()] == *value)
        && taints.all(|taint| {
            items(&pod["tolerations"])
                .iter()
                .any(|toleration| tolerates(toleration, taint))
        })
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn tolerates(toleration: &Value, taint: &Value) -> bool {
    let covers = |field: &str| toleration[field].is_null() || toleration[field] == taint[field];
    covers("key")
        && covers("effect")
        && (toleration["operator"] == "Exists" || toleration["value"] == taint["value"])
}

/// One pod for each eligible node and each member. A member on a drained or lost node thus keeps a
/// pod that is not ready, which uses up the disruption budget. The count never falls while the
/// members are unknown, or below the ready pods.
pub fn wanted_pods(pods: Pods, workers: &[Worker], members: Option<&BTreeSet<String>>) -> usize {
    let eligible = workers
        .iter()
        .filter(|worker| worker.is_eligible)
        .map(|worker| &worker.name);
    let names: BTreeSet<&String> = eligible.chain(members.into_iter().flatten()).collect();
    let least = if members.is_some() {
        pods.ready.min(pods.wanted)
    } else {
        pods.wanted
    };
    names.len().min(MAX_NODES).max(least)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn node_is_eligible_if_the_scheduler_would_use_it() {
        let pod = json!({"nodeSelector": {"os": "linux"}, "tolerations": [{"key": "disks", "operator": "Exists"}]});
        let fits = |labels: Value, spec: Value| {
            is_eligible(&json!({"metadata": {"labels": labels}, "spec": spec}), &pod)
        };
        let tainted = |key: &str, effect: &str| json!({"taints": [{"key": key, "effect": effect}]});
        let linux = || json!({"os": "linux"});
        assert!(fits(linux(), json!({})));
        assert!(fits(linux(), tainted("disks", "NoSchedule")));
        assert!(fits(linux(), tainted("control-plane", "PreferNoSchedule")));
        assert!(!fits(linux(), tainted("control-plane", "NoSchedule")));
        assert!(!fits(linux(), json!({"unschedulable": true})));
        assert!(!fits(json!({"os": "windows"}), json!({})));
        assert!(!fits(
            json!({"os": "linux", "md99.io/storage": "false"}),
            json!({})
        ));
    }

    #[test]
    fn pods_follow_the_eligible_nodes_and_the_members() {
        let count = |wanted, ready, eligible: &str, members: Option<&str>| {
            let worker = |name: char| Worker {
                name: name.into(),
                is_eligible: true,
                holds: None,
            };
            let workers: Vec<Worker> = eligible.chars().map(worker).collect();
            let members: Option<BTreeSet<String>> =
                members.map(|names| names.chars().map(String::from).collect());
            wanted_pods(Pods { wanted, ready }, &workers, members.as_ref())
        };
        assert_eq!(count(1, 0, "abc", None), 3, "an installation");
        assert_eq!(count(3, 3, "abcd", Some("abc")), 4, "a new node");
        assert_eq!(count(3, 2, "ab", Some("abc")), 3, "a drained member");
        assert_eq!(count(3, 0, "a", None), 3, "no quorum");
        assert_eq!(
            count(4, 4, "abc", Some("abc")),
            4,
            "a removed member whose pod is still ready"
        );
        assert_eq!(count(4, 3, "abc", Some("abc")), 3, "a retired member");
    }

    #[test]
    fn long_node_names_stay_distinct() {
        let [a, b] = ["a", "b"].map(|end| member_name(&format!("{}{end}", "x".repeat(80))));
        assert!(a != b && a.len() == MAX_NAME_BYTES, "{a} {b}");
        assert_eq!(member_name("worker-1.example"), "worker-1.example");
    }
}
