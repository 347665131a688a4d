//! Attaching admits a worker at the gateways, and detaching fences it there. Neither contacts the
//! worker.

use cli_api::access::{AccessTerms, Credentials, DhchapKeys};
use cli_api::exports::{Connection, Near};
use cli_api::volumes::Volume;
use proto_cluster::cluster::{Chap, ChapIdentity, Protocol, check_labels};
use tonic::Status;

use super::Controller;
use super::replay::Reader;
use crate::api::Partner;
use crate::calls::required;
use crate::capability::{Access, Capability};
use crate::encryption::{self, Key};
use crate::names::{self, Worker};
use crate::target::{Attachment, Target};
use crate::{Answer, Map, credentials, labels, pb};

/// The volume attribute that asks for two gateways.
pub const HA_ATTRIBUTE: &str = "ha";
/// Most workers that a volume's labels name. Further ones are attached without a label.
const MAX_LABELLED_WORKERS: usize = 16;

pub(super) fn worker_label(initiator: &str) -> String {
    format!(
        "{}{}",
        labels::WORKER_PREFIX,
        &names::digest(initiator)[..16]
    )
}

/// Checks the attributes, which the user writes for an existing volume, and returns whether they
/// ask for two gateways.
fn wanted_partner(volume: &Volume, attributes: &Map) -> Answer<Partner> {
    let actual = Protocol::from(volume.protocol);
    if let Some(protocol) = attributes
        .get("protocol")
        .filter(|it| **it != actual.to_string())
    {
        let name = &volume.name;
        return Err(Status::failed_precondition(format!(
            "volume {name} uses {actual}, not {protocol}; see `cluster export-volume --help`"
        )));
    }
    match attributes.get(HA_ATTRIBUTE).map(String::as_str) {
        Some("true") => Ok(Partner::Required),
        Some("false") | None => Ok(Partner::Unchanged),
        Some(_) => Err(Status::invalid_argument(
            "the volume attribute ha must be true or false",
        )),
    }
}

/// Refuses to take a volume from its dead gateway if that would strand its key or another worker. A
/// gateway that returns redirects only iSCSI initiators.
fn check_movable(volume: &Volume, initiator: &str, key: Option<&Key>) -> Answer {
    let is_shared = volume.initiators.iter().any(|other| other != initiator);
    let strands_key = volume.encrypted && key.is_none();
    let strands_worker = is_shared && Protocol::from(volume.protocol) == Protocol::Nvme;
    if volume.pinned || strands_key || strands_worker {
        let name = &volume.name;
        return Err(Status::unavailable(format!(
            "the gateway of volume {name} is down; start it, or move the volume with `cluster export-volume {name}`"
        )));
    }
    Ok(())
}

/// The rights with which a worker is admitted.
struct Grant {
    read_only: bool,
    /// No other initiator may be on the access list.
    exclusive: bool,
}

fn terms(grant: Grant, protocol: Protocol, chap: Option<Chap>) -> AccessTerms {
    let Grant {
        read_only,
        exclusive,
    } = grant;
    let mut terms = AccessTerms {
        read_only: Some(read_only),
        exclusive: Some(exclusive),
        ..AccessTerms::default()
    };
    let Some(Chap { initiator, target }) = chap else {
        return terms;
    };
    let secret = |identity: &ChapIdentity| identity.secret.expose().to_owned();
    match protocol {
        Protocol::Iscsi => {
            let credentials = |identity: ChapIdentity| Credentials {
                secret: secret(&identity),
                user: identity.user,
            };
            terms.chap = Some(credentials(initiator));
            terms.mutual_chap = target.map(credentials);
        }
        Protocol::Nvme => {
            let controller_secret = target.as_ref().map(secret);
            terms.dhchap = Some(DhchapKeys {
                host_secret: secret(&initiator),
                controller_secret,
            });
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
        let worker = Worker::parse(node_id)
            .ok_or_else(|| Status::not_found(format!("there is no worker {node_id:?}")))?;
        let _lock = self.locks.take(&[name]).await?;
        let volume = self.api.volume(name).await?;
        let read_only = request.readonly || capability.is_read_only();
        if volume.share.is_some() {
            capability.check_for_share(name)?;
            let publish_context = self
                .attach_share(&volume, &worker, &request.secrets, read_only)
                .await?;
            return Ok(pb::ControllerPublishVolumeResponse { publish_context });
        }
        capability.check_for_block_volume(name)?;
        let partner = wanted_partner(&volume, &request.volume_context)?;
        let protocol = Protocol::from(volume.protocol);
        let chap = credentials::parse(&request.secrets, protocol)?;
        let initiator = worker.initiator(protocol).ok_or_else(|| {
            let next = "install open-iscsi there, and restart the driver's pod";
            Status::failed_precondition(format!(
                "worker {} has no iSCSI initiator; {next}",
                worker.node
            ))
        })?;
        if let Some(fencer) = &self.watchers.fencer {
            fencer.check_admissible(&worker.node, name).await?;
        }
        let key = self.key_of(&volume, &request.secrets).await?;

        let volume = self.revoke_former_names(volume, &worker).await?;
        let reader = self.reader_of(&volume, &initiator, &capability).await?;
        let read_only = match reader {
            Some(Reader::Replaying) => false,
            Some(Reader::Later { is_writable }) => !is_writable,
            None => {
                self.check_other_entries(&volume, &initiator, &capability, read_only)
                    .await?;
                read_only
            }
        };
        let replays = reader == Some(Reader::Replaying);
        let grant = Grant {
            read_only,
            exclusive: replays || !capability.is_multi_node(),
        };
        self.record_worker(&volume, &worker, &initiator).await?;
        // Raft refuses an exclusive grant beside another entry, whatever the checks above have
        // seen.
        self.api
            .admit(name, &initiator, &terms(grant, protocol, chap))
            .await?;
        // A worker that was admitted before may still use the present portals. So may the unknown
        // hosts of a volume without an access list.
        let is_new = !volume.initiators.contains(&initiator)
            && (volume.restricted || volume.gateway.is_none());
        let volume = if is_new {
            let near = Near {
                host: vec![worker.node.clone()],
                initiator: initiator.clone(),
                // KubeVirt migrates guests on such volumes.
                migrating: Some(capability.is_multi_node() && capability.access == Access::Block),
                ha: Some(partner == Partner::Required),
                unlocks: Some(key.is_some()),
            };
            self.bring_near(name, &near).await?
        } else {
            volume
        };
        let connection = self
            .export_anywhere(&volume, &initiator, partner, key.as_ref())
            .await?;
        if let Some(key) = &key {
            self.unlock(&volume, &connection, key).await?;
        }
        tracing::info!(
            volume = name,
            worker = worker.node,
            read_only,
            "volume attached"
        );
        let attachment = Attachment {
            target: Target::of(connection),
            read_only: read_only || volume.read_only,
            used: !volume.labels.contains_key(labels::CONTENTS),
            replays,
        };
        Ok(pb::ControllerPublishVolumeResponse {
            publish_context: attachment.context(),
        })
    }

    /// Also labels the volume, so that the keeper unlocks it from now on.
    pub(super) async fn unlock(
        &self,
        volume: &Volume,
        connection: &Connection,
        key: &Key,
    ) -> Answer {
        let name = &volume.name;
        encryption::unlock(&self.api, name, connection, key).await?;
        if !volume.labels.contains_key(labels::ENCRYPTED) {
            self.api.set_label(name, labels::ENCRYPTED, "true").await?;
        }
        Ok(())
    }

    /// `None` for a plain volume, and for a volume that md99's operator unlocks.
    pub(super) async fn key_of(&self, volume: &Volume, secrets: &Map) -> Answer<Option<Key>> {
        if !volume.encrypted {
            return Ok(None);
        }
        let given = Key::among(secrets)?;
        if given.is_some() || !volume.labels.contains_key(labels::ENCRYPTED) {
            return Ok(given);
        }
        let keeper = self.watchers.keeper.as_ref().ok_or_else(|| {
            Status::failed_precondition(format!(
                "volume {} is encrypted, but the request has no {}; start the controller with --unlock-volumes",
                volume.name,
                encryption::SECRET_KEY
            ))
        })?;
        keeper.key_of(&volume.name).await.map(Some)
    }

    /// Asks for the gateway that has the worker's name, which saves each request a network hop.
    /// Returns the volume afterwards, whether or not it has moved.
    async fn bring_near(&self, name: &str, near: &Near) -> Answer<Volume> {
        if let Err(status) = self.api.export_near(name, near).await {
            tracing::warn!(
                volume = name,
                "cannot use the worker's own gateway: {}",
                status.message()
            );
        }
        self.api.volume(name).await
    }

    async fn export_anywhere(
        &self,
        volume: &Volume,
        initiator: &str,
        partner: Partner,
        key: Option<&Key>,
    ) -> Answer<Connection> {
        let name = &volume.name;
        let lacks_partner =
            partner == Partner::Required && volume.partner.is_none() && !volume.pinned;
        if volume.gateway.is_none() || lacks_partner {
            return self.api.export(name, partner).await;
        }
        let connection = self.api.connection(name).await?;
        if connection.portals.iter().all(|portal| !portal.up) {
            check_movable(volume, initiator, key)?;
            return self.api.export(name, Partner::Unchanged).await;
        }
        Ok(connection)
    }

    /// Detaches a volume from a lost worker before Kubernetes asks for it.
    pub(crate) async fn fence(&self, volume: &str, node_id: &str) -> Answer {
        let request = pb::ControllerUnpublishVolumeRequest {
            volume_id: volume.into(),
            node_id: node_id.into(),
        };
        self.detach(request).await.map(drop)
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
                    let mode = if entry.read_only {
                        "read-only"
                    } else {
                        "writable"
                    };
                    return Err(Status::already_exists(format!(
                        "volume {name} is already attached there, but {mode}"
                    )));
                }
            } else if !capability.is_multi_node()
                || (capability.access != Access::Block && !entry.read_only)
            {
                let holder = volume
                    .labels
                    .get(&worker_label(&entry.initiator))
                    .unwrap_or(&entry.initiator);
                return Err(Status::failed_precondition(format!(
                    "volume {name} is attached to {holder}; if that worker is lost, give it the taint \
                     node.kubernetes.io/out-of-service"
                )));
            }
        }
        Ok(())
    }

    /// Labels the volume with the worker that uses an initiator name, and refuses a name that
    /// another worker uses. The gateways could neither keep two such workers apart nor fence only
    /// one.
    async fn record_worker(&self, volume: &Volume, worker: &Worker, initiator: &str) -> Answer {
        let key = worker_label(initiator);
        let node = names::short_node_name(&worker.node);
        if volume.labels.get(&key) == Some(&node) {
            return Ok(());
        }
        let attached = self.api.volumes(Some(&key)).await?;
        if let Some(other) = attached
            .iter()
            .filter_map(|it| it.labels.get(&key))
            .find(|other| **other != node)
        {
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
        let Some(mut volume) = self.api.find_volume(name).await? else {
            return Ok(pb::ControllerUnpublishVolumeResponse {});
        };
        // A volume that an admin has unshared still has its workers' labels.
        self.detach_share(&mut volume, &request.node_id).await?;
        if volume.share.is_some() {
            return Ok(pb::ControllerUnpublishVolumeResponse {});
        }
        for initiator in to_revoke(&volume, &request.node_id) {
            // An entry that is gone is revoked again, because an earlier call may have ended before
            // the gateways knew.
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
    let Some(worker) = Worker::parse(node_id) else {
        return Vec::new();
    };
    // A worker that was refused for its duplicate name must not fence the worker that has the
    // volume.
    let node = names::short_node_name(&worker.node);
    let is_own = |initiator: &String| {
        volume
            .labels
            .get(&worker_label(initiator))
            .is_none_or(|holder| *holder == node)
    };
    let former = super::former_names::former_names(volume, &worker);
    worker
        .initiator(volume.protocol.into())
        .into_iter()
        .filter(is_own)
        .chain(former)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pinned_volume_stays_on_its_dead_gateway() {
        let volume = |pinned: bool| -> Volume {
            let fields = json!({
                "id": uuid::Uuid::nil(), "name": "db", "size_bytes": 0, "ready": true, "health": "", "findings": [],
                "read_only": false, "protocol": "iscsi", "restricted": true, "initiators": [], "snapshot_count": 0,
                "labels": {}, "pinned": pinned,
            });
            serde_json::from_value(fields).unwrap()
        };
        assert!(check_movable(&volume(false), "", None).is_ok());
        assert!(check_movable(&volume(true), "", None).is_err());
    }
}
