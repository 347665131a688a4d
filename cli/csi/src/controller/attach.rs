//! Attaching admits a worker at the gateways, and detaching fences it there. Neither contacts the worker.

use proto::cluster::{Chap, ChapIdentity, Protocol, check_labels};
use serde_json::{Value, json};
use tonic::Status;

use super::Controller;
use crate::api::Volume;
use crate::calls::required;
use crate::capability::{Access, Capability};
use crate::names::{self, Worker};
use crate::target::{Attachment, Target};
use crate::{Answer, Map, credentials, labels, pb};

/// The volume attribute that asks for two gateways.
pub const HA_ATTRIBUTE: &str = "ha";
/// Most workers that a volume's labels name. Further ones are attached without a label.
const MAX_LABELLED_WORKERS: usize = 16;

fn worker_label(initiator: &str) -> String {
    format!("{}{}", labels::WORKER_PREFIX, &names::digest(initiator)[..16])
}

/// Checks the attributes, which the user writes for an existing volume, and returns whether they ask for two gateways.
fn wants_ha(volume: &Volume, attributes: &Map) -> Answer<bool> {
    if let Some(protocol) = attributes.get("protocol").filter(|it| **it != volume.protocol.to_string()) {
        let Volume { name, protocol: actual, .. } = volume;
        return Err(Status::failed_precondition(format!(
            "volume {name} uses {actual}, not {protocol}; see `cluster export-volume --help`"
        )));
    }
    let ha = attributes.get(HA_ATTRIBUTE).map_or(Ok(false), |text| text.parse());
    ha.map_err(|_| Status::invalid_argument("the volume attribute ha must be true or false"))
}

/// Refuses to take a volume from its dead gateway if that would strand its key or another worker. A gateway that returns
/// redirects only iSCSI initiators.
fn check_movable(volume: &Volume, initiator: &str) -> Answer {
    let is_shared = volume.initiators.iter().any(|other| other != initiator);
    if volume.encrypted || is_shared && volume.protocol == Protocol::Nvme {
        let name = &volume.name;
        return Err(Status::unavailable(format!(
            "the gateway of volume {name} is down; start it, or move the volume with `cluster export-volume {name}`"
        )));
    }
    Ok(())
}

fn terms(read_only: bool, exclusive: bool, protocol: Protocol, chap: Option<Chap>) -> Value {
    let mut terms = json!({"read_only": read_only, "exclusive": exclusive});
    let Some(Chap { initiator, target }) = chap else { return terms };
    match protocol {
        Protocol::Iscsi => {
            let identity = |it: &ChapIdentity| json!({"user": it.user, "secret": it.secret.expose()});
            terms["mutual_chap"] = target.as_ref().map(identity).into();
            terms["chap"] = identity(&initiator);
        }
        Protocol::Nvme => {
            let controller = target.as_ref().map(|it| it.secret.expose());
            terms["dhchap"] = json!({"host_secret": initiator.secret.expose(), "controller_secret": controller});
        }
    }
    terms
}

impl Controller {
    pub(super) async fn attach(
        &self,
        request: pb::ControllerPublishVolumeRequest,
    ) -> Answer<pb::ControllerPublishVolumeResponse> {
        let name = required("volume_id", &request.volume_id)?;
        let node_id = required("node_id", &request.node_id)?;
        let capability = Capability::required(request.volume_capability.as_ref())?;
        let worker =
            Worker::parse(node_id).ok_or_else(|| Status::not_found(format!("there is no worker {node_id:?}")))?;
        let _lock = self.locks.take(&[name]).await?;
        let volume = self.api.volume(name).await?;
        let ha = wants_ha(&volume, &request.volume_context)?;
        let chap = credentials::parse(&request.secrets, volume.protocol)?;
        let initiator = worker.initiator(volume.protocol).ok_or_else(|| {
            let next = "install open-iscsi there, and restart the driver's pod";
            Status::failed_precondition(format!("worker {} has no iSCSI initiator; {next}", worker.node))
        })?;
        let read_only = request.readonly || capability.is_read_only();

        self.check_other_entries(&volume, &initiator, &capability, read_only).await?;
        self.record_worker(&volume, &worker, &initiator).await?;
        // Raft refuses an exclusive grant beside another entry, whatever the checks above have seen.
        self.api.admit(name, &initiator, terms(read_only, !capability.is_multi_node(), volume.protocol, chap)).await?;
        let is_exported = volume.gateway.is_some() && (volume.partner.is_some() || !ha);
        let connection = if is_exported { self.api.connection(name).await? } else { self.api.export(name, ha).await? };
        let connection = if is_exported && connection.portals.iter().all(|portal| portal.up == Some(false)) {
            check_movable(&volume, &initiator)?;
            self.api.export(name, false).await?
        } else {
            connection
        };
        tracing::info!(volume = name, worker = worker.node, read_only, "volume attached");
        let attachment = Attachment {
            target: Target::of(connection),
            read_only: read_only || volume.read_only,
            used: !volume.labels.contains_key(labels::CONTENTS),
        };
        Ok(pb::ControllerPublishVolumeResponse { publish_context: attachment.context() })
    }

    async fn check_other_entries(
        &self,
        volume: &Volume,
        initiator: &str,
        capability: &Capability,
        read_only: bool,
    ) -> Answer {
        if volume.initiators.is_empty() {
            return Ok(());
        }
        let name = &volume.name;
        for entry in self.api.access_list(name).await?.initiators {
            if entry.initiator == initiator {
                if entry.read_only != read_only {
                    let mode = if entry.read_only { "read-only" } else { "writable" };
                    return Err(Status::already_exists(format!("volume {name} is already attached there, but {mode}")));
                }
            } else if !capability.is_multi_node() || (capability.access != Access::Block && !entry.read_only) {
                let holder = volume.labels.get(&worker_label(&entry.initiator)).unwrap_or(&entry.initiator);
                return Err(Status::failed_precondition(format!(
                    "volume {name} is attached to {holder}; if that worker is lost, give it the taint \
                     node.kubernetes.io/out-of-service"
                )));
            }
        }
        Ok(())
    }

    /// Labels the volume with the worker that uses an initiator name, and refuses a name that another worker uses. The
    /// gateways could neither keep two such workers apart nor fence only one.
    async fn record_worker(&self, volume: &Volume, worker: &Worker, initiator: &str) -> Answer {
        let (key, node) = (worker_label(initiator), names::short_node_name(&worker.node));
        if volume.labels.get(&key) == Some(&node) {
            return Ok(());
        }
        let attached = self.api.volumes(Some(&key)).await?;
        if let Some(other) = attached.iter().filter_map(|it| it.labels.get(&key)).find(|other| **other != node) {
            return Err(Status::failed_precondition(format!(
                "workers {other} and {node} have the same initiator name, {initiator}; change it in \
                 /etc/iscsi/initiatorname.iscsi on {node}, and restart iscsid and the driver's pod there"
            )));
        }
        let mut all = volume.labels.clone();
        all.insert(key.clone(), node.clone());
        if volume.initiators.len() < MAX_LABELLED_WORKERS && check_labels(&all).is_ok() {
            self.api.set_label(&volume.name, &key, &node).await?;
        }
        Ok(())
    }

    pub(super) async fn detach(
        &self,
        request: pb::ControllerUnpublishVolumeRequest,
    ) -> Answer<pb::ControllerUnpublishVolumeResponse> {
        let name = required("volume_id", &request.volume_id)?;
        let _lock = self.locks.take(&[name]).await?;
        let Some(volume) = self.api.find_volume(name).await? else {
            return Ok(pb::ControllerUnpublishVolumeResponse {});
        };
        for initiator in to_revoke(&volume, &request.node_id) {
            // An entry that is gone is revoked again, because an earlier call may have ended before the gateways knew.
            if volume.restricted {
                self.api.revoke(name, &initiator).await?;
            }
            let key = worker_label(&initiator);
            if volume.labels.contains_key(&key) {
                self.api.remove_label(name, &key).await?;
            }
            tracing::info!(volume = name, initiator, "volume detached");
        }
        Ok(pb::ControllerUnpublishVolumeResponse {})
    }
}

/// The initiators that a detachment fences. An empty id stands for every worker.
fn to_revoke(volume: &Volume, node_id: &str) -> Vec<String> {
    if node_id.is_empty() {
        return volume.initiators.clone();
    }
    let Some(worker) = Worker::parse(node_id) else { return Vec::new() };
    // A worker that was refused for its duplicate name must not fence the worker that has the volume.
    let node = names::short_node_name(&worker.node);
    let is_own = |initiator: &String| volume.labels.get(&worker_label(initiator)).is_none_or(|holder| *holder == node);
    worker.initiator(volume.protocol).into_iter().filter(is_own).collect()
}
