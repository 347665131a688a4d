//! Reads Kubernetes' objects, and words the changes to a node.

use serde_json::{Value, json};

use super::decide::{Condition, Node, Record};
use crate::kubernetes::{items, text};

/// The driver's marks in Node objects.
pub struct Marks {
    /// The key of both the taint and the annotation with the [`Record`].
    pub key: String,
    /// What precedes a volume's name in `status.volumesInUse`.
    in_use_prefix: String,
}

impl Marks {
    pub fn of(driver: &str) -> Self {
        let key = format!("{}/fenced", driver.to_ascii_lowercase());
        Self {
            key,
            in_use_prefix: format!("kubernetes.io/csi/{driver}^"),
        }
    }

    pub fn read(&self, node: &Value) -> Node {
        let status = &node["status"];
        let ready = items(&status["conditions"])
            .iter()
            .find(|condition| condition["type"] == "Ready");
        let in_use = items(&status["volumesInUse"])
            .iter()
            .filter_map(|it| text(it).strip_prefix(&self.in_use_prefix));
        Node {
            name: text(&node["metadata"]["name"]).to_owned(),
            condition: match ready.map(|condition| text(&condition["status"])) {
                Some("True") => Condition::Ready,
                Some("Unknown") => Condition::Unreachable,
                _ => Condition::NotReady,
            },
            boot_id: text(&status["nodeInfo"]["bootID"]).to_owned(),
            in_use: in_use.map(str::to_owned).collect(),
            record: serde_json::from_str(text(&node["metadata"]["annotations"][&self.key])).ok(),
        }
    }

    /// The patch that stores the record and the taint, or removes both. It fails if the node has
    /// changed.
    pub fn record_patch(&self, node: &Value, record: Option<&Record>) -> Value {
        let mut taints = items(&node["spec"]["taints"]).to_vec();
        taints.retain(|taint| text(&taint["key"]) != self.key);
        if record.is_some() {
            taints.push(json!({"key": self.key, "effect": "NoSchedule"}));
        }
        let annotation = record.map(|record| json!(record).to_string());
        json!({
            "metadata": {
                "resourceVersion": node["metadata"]["resourceVersion"],
                "annotations": {(self.key.as_str()): annotation},
            },
            "spec": {"taints": taints},
        })
    }

    /// The patch of the node's status that takes the volumes out of use. It fails if the node has
    /// changed.
    pub fn unused_patch(&self, node: &Value, volumes: &[&str]) -> Value {
        let mut in_use = items(&node["status"]["volumesInUse"]).to_vec();
        in_use.retain(|it| {
            text(it)
                .strip_prefix(&self.in_use_prefix)
                .is_none_or(|name| !volumes.contains(&name))
        });
        json!({
            "metadata": {"resourceVersion": node["metadata"]["resourceVersion"]},
            "status": {"volumesInUse": in_use},
        })
    }
}

/// A VolumeAttachment, with what its PersistentVolume says.
pub struct Attachment {
    pub name: String,
    pub uid: String,
    pub is_attached: bool,
    pub volume: String,
    /// The attacher stores it before its first call, so without it the node was never admitted.
    pub node_id: Option<String>,
    claim_namespace: String,
    claim: String,
}

impl Attachment {
    pub fn read(attachment: &Value, volume: &Value) -> Self {
        let metadata = &attachment["metadata"];
        let claim = &volume["spec"]["claimRef"];
        let node_id = text(&metadata["annotations"]["csi.alpha.kubernetes.io/node-id"]);
        Self {
            name: text(&metadata["name"]).to_owned(),
            uid: text(&metadata["uid"]).to_owned(),
            is_attached: attachment["status"]["attached"].as_bool() == Some(true),
            volume: text(&volume["spec"]["csi"]["volumeHandle"]).to_owned(),
            node_id: (!node_id.is_empty()).then(|| node_id.to_owned()),
            claim_namespace: text(&claim["namespace"]).to_owned(),
            claim: text(&claim["name"]).to_owned(),
        }
    }

    pub fn is_used_by(&self, pod: &Value) -> bool {
        let is_claim = |volume: &Value| match volume["persistentVolumeClaim"]["claimName"].as_str()
        {
            Some(claim) => claim == self.claim,
            None if volume["ephemeral"].is_null() => false,
            None => {
                format!(
                    "{}-{}",
                    text(&pod["metadata"]["name"]),
                    text(&volume["name"])
                ) == self.claim
            }
        };
        !matches!(text(&pod["status"]["phase"]), "Succeeded" | "Failed")
            && text(&pod["metadata"]["namespace"]) == self.claim_namespace
            && items(&pod["spec"]["volumes"]).iter().any(is_claim)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unfinished_pod_with_the_claim_uses_an_attachment() {
        let volume = json!({"spec": {"claimRef": {"namespace": "shop", "name": "db-data"}}});
        let attachment = Attachment::read(&Value::Null, &volume);
        let claim = json!({"name": "other", "persistentVolumeClaim": {"claimName": "db-data"}});
        for (namespace, phase, volume, expected) in [
            ("shop", "Running", claim.clone(), true),
            (
                "shop",
                "Pending",
                json!({"name": "data", "ephemeral": {}}),
                true,
            ),
            (
                "shop",
                "Running",
                json!({"name": "data", "emptyDir": {}}),
                false,
            ),
            ("shop", "Succeeded", claim.clone(), false),
            ("bank", "Running", claim, false),
        ] {
            let metadata = json!({"namespace": namespace, "name": "db"});
            let pod = json!({"metadata": metadata, "spec": {"volumes": [volume]}, "status": {"phase": phase}});
            assert_eq!(attachment.is_used_by(&pod), expected, "{pod}");
        }
    }
}
