//! The storage pods' objects in Kubernetes: two Secrets, their Deployment, and the nodes with their
//! annotation and events.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cli_csi::kubernetes::{Client, Error, escape, found};
use proto_base::id::ClusterId;
use serde_json::{Value, json};

use super::StorageArgs;
use super::decision::Record;
use super::placement::{self, Holds, Pods, Worker};
use crate::failure::{Failure, Outcome};

/// The annotation's value on a node without state.
const NO_CLUSTER: &str = "none";

/// The type of an event.
#[derive(Clone, Copy)]
pub enum Severity {
    Normal,
    Warning,
}

/// The pods create both Secrets themselves, so `helm uninstall` leaves them.
#[derive(Clone, Copy)]
pub enum SecretKind {
    /// What a pod needs to join.
    Cluster,
    /// What the CSI driver needs to reach the REST API.
    Api,
}

/// A Secret as it was read.
pub struct Secret {
    kind: SecretKind,
    /// `None` if it does not exist.
    version: Option<Value>,
    data: BTreeMap<String, String>,
}

impl Secret {
    pub fn get(&self, key: &str) -> Option<&String> {
        self.data.get(key)
    }

    /// The contents of a [`SecretKind::Cluster`]. A damaged value counts as missing, and the
    /// coordinator replaces it.
    pub fn record(&self) -> Option<Record> {
        self.version.is_some().then(|| Record {
            founder: self.get("founder").cloned(),
            cluster: self.get("cluster").cloned(),
            token: self.get("joinToken").and_then(|text| text.parse().ok()),
            peers: self
                .get("members")
                .and_then(|text| serde_json::from_str(text).ok())
                .unwrap_or_default(),
        })
    }
}

pub struct Kubernetes {
    client: Client,
    node: String,
    deployment: String,
    annotation: String,
}

fn failed(error: Error) -> Failure {
    let failure = Failure::new(error.to_string());
    match error {
        Error::Failed(_) => {
            failure.next("if the nodes cannot reach Services, set the chart's kubernetesApi.host")
        }
        _ => failure,
    }
}

impl Kubernetes {
    pub fn new(args: &StorageArgs) -> Outcome<Self> {
        Ok(Self {
            client: Client::in_cluster()?,
            node: args.node.clone(),
            deployment: args.deployment.clone(),
            annotation: format!("{}/cluster", args.driver_name),
        })
    }

    fn deployment_path(&self) -> String {
        format!(
            "/apis/apps/v1/namespaces/{}/deployments/{}",
            self.client.namespace(),
            escape(&self.deployment)
        )
    }

    fn secrets_path(&self) -> String {
        format!("/api/v1/namespaces/{}/secrets", self.client.namespace())
    }

    pub fn secret_name(&self, kind: SecretKind) -> String {
        match kind {
            SecretKind::Cluster => format!("{}-cluster", self.deployment),
            SecretKind::Api => format!("{}-api", self.deployment),
        }
    }

    /// The Deployment's counts, and all nodes.
    pub async fn survey(&self) -> Outcome<(Pods, Vec<Worker>)> {
        let deployment = self
            .client
            .get(&self.deployment_path())
            .await
            .map_err(failed)?;
        let nodes = self.client.list("/api/v1/nodes").await.map_err(failed)?;
        let count = |value: &Value| value.as_u64().unwrap_or_default() as usize;
        let pods = Pods {
            wanted: count(&deployment["spec"]["replicas"]),
            ready: count(&deployment["status"]["readyReplicas"]),
        };
        let worker = |node: &Value| Worker {
            name: placement::member_name(node["metadata"]["name"].as_str().unwrap_or_default()),
            is_eligible: placement::is_eligible(node, &deployment["spec"]["template"]["spec"]),
            holds: node["metadata"]["annotations"][self.annotation.as_str()]
                .as_str()
                .map(|value| match value {
                    NO_CLUSTER => Holds::Nothing,
                    id => Holds::Cluster(id.to_owned()),
                }),
        };
        Ok((pods, nodes.iter().map(worker).collect()))
    }

    pub async fn scale(&self, pods: usize) -> Outcome {
        let path = format!("{}/scale", self.deployment_path());
        self.client
            .patch(&path, &json!({"spec": {"replicas": pods}}))
            .await
            .map(drop)
            .map_err(failed)
    }

    /// Records on this pod's node which cluster its host belongs to.
    pub async fn annotate(&self, cluster: Option<ClusterId>) -> Outcome {
        let value = cluster.map_or_else(|| NO_CLUSTER.to_owned(), |id| id.to_string());
        let patch =
            json!({"metadata": {"annotations": BTreeMap::from([(&self.annotation, value)])}});
        self.client
            .patch(&format!("/api/v1/nodes/{}", escape(&self.node)), &patch)
            .await
            .map(drop)
            .map_err(failed)
    }

    /// Adds an event to this pod's node. A failure is only logged.
    pub async fn report(&self, severity: Severity, reason: &str, message: &str) {
        let now = jiff::Timestamp::now()
            .strftime("%Y-%m-%dT%H:%M:%SZ")
            .to_string();
        let severity = match severity {
            Severity::Normal => "Normal",
            Severity::Warning => "Warning",
        };
        // Like the kubelet's events, it has the node's name as the uid, and is in the default
        // namespace.
        let event = json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"generateName": format!("{}-", self.deployment)},
            "involvedObject": {"apiVersion": "v1", "kind": "Node", "name": self.node, "uid": self.node},
            "source": {"component": self.deployment, "host": self.node},
            "type": severity,
            "reason": reason,
            "message": message,
            "count": 1,
            "firstTimestamp": now,
            "lastTimestamp": now,
        });
        if let Err(error) = self
            .client
            .create("/api/v1/namespaces/default/events", &event)
            .await
        {
            tracing::warn!(%error, "cannot add an event to the node");
        }
    }

    pub async fn secret(&self, kind: SecretKind) -> Outcome<Secret> {
        let path = format!(
            "{}/{}",
            self.secrets_path(),
            escape(&self.secret_name(kind))
        );
        let Some(object) = found(self.client.get(&path).await).map_err(failed)? else {
            return Ok(Secret {
                kind,
                version: None,
                data: BTreeMap::new(),
            });
        };
        let decode = |(key, value): (&String, &Value)| {
            Some((
                key.clone(),
                String::from_utf8(STANDARD.decode(value.as_str()?).ok()?).ok()?,
            ))
        };
        let data = object["data"]
            .as_object()
            .into_iter()
            .flatten()
            .filter_map(decode)
            .collect();
        Ok(Secret {
            kind,
            version: Some(object["metadata"]["resourceVersion"].clone()),
            data,
        })
    }

    pub async fn record(&self) -> Outcome<Option<Record>> {
        Ok(self.secret(SecretKind::Cluster).await?.record())
    }

    /// Creates the shared Secret with `name` as the founder. Returns false if another pod was
    /// first.
    pub async fn claim_founding(&self, name: &str) -> Outcome<bool> {
        let absent = Secret {
            kind: SecretKind::Cluster,
            version: None,
            data: BTreeMap::new(),
        };
        match self.write(&absent, &[("founder", name.to_owned())]).await {
            Err(Error::Conflict(_)) => Ok(false),
            written => written.map(|()| true).map_err(failed),
        }
    }

    /// Sets keys of a Secret. Fails if the Secret has changed since it was read.
    pub async fn update(&self, secret: &Secret, values: &[(&str, String)]) -> Outcome {
        if values
            .iter()
            .all(|(key, value)| secret.get(key) == Some(value))
        {
            return Ok(());
        }
        self.write(secret, values).await.map_err(failed)
    }

    async fn write(&self, secret: &Secret, values: &[(&str, String)]) -> Result<(), Error> {
        let data: BTreeMap<&str, String> = values
            .iter()
            .map(|(key, value)| (*key, STANDARD.encode(value)))
            .collect();
        let path = self.secrets_path();
        let name = self.secret_name(secret.kind);
        let Some(version) = &secret.version else {
            let object = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data});
            return self.client.create(&path, &object).await.map(drop);
        };
        let patch = json!({"metadata": {"resourceVersion": version}, "data": data});
        self.client
            .patch(&format!("{path}/{}", escape(&name)), &patch)
            .await
            .map(drop)
    }
}
