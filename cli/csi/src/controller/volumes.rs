//! Shows, changes and deletes volumes.

use cli_api::cluster::Health;
use cli_api::snapshots::Snapshot;
use cli_api::values::SizeBytes;
use cli_api::volumes::{LimitsChange, Volume, VolumeChange};
use tonic::Status;

use super::parameters::{Class, SizeRange, parse_attributes};
use super::{Controller, Page, page};
use crate::api::IfSnapshots;
use crate::calls::{missing, required, signed};
use crate::capability::Capability;
use crate::{Answer, Map, labels, pb, share};

fn describe(volume: &Volume) -> Option<pb::Volume> {
    Some(pb::Volume {
        capacity_bytes: signed(volume.size_bytes),
        volume_id: volume.name.clone(),
        ..Default::default()
    })
}

fn condition(volume: &Volume) -> Option<pb::VolumeCondition> {
    let mut message = volume.health.to_string();
    for finding in &volume.findings {
        message.push_str("; ");
        message.push_str(&finding.cause);
    }
    Some(pb::VolumeCondition {
        abnormal: volume.health != Health::Healthy,
        message,
    })
}

/// Whether a snapshot must survive its volume. Those of a schedule or of an abandoned clone go with
/// the volume.
fn outlives_volume(snapshot: &Snapshot) -> bool {
    !snapshot.scheduled && !snapshot.labels.contains_key(labels::FOR_CLONE)
}

/// Refuses a capability that the driver supports, but this volume does not.
fn check_usable(volume: &Volume, capability: &Capability) -> Answer {
    let name = &volume.name;
    if volume.share.is_some() {
        return capability.check_for_share(name);
    }
    capability.check_for_block_volume(name)?;
    if volume.read_only && !capability.mounts_read_only() {
        return Err(Status::invalid_argument(format!(
            "volume {name} is read-only"
        )));
    }
    if volume.labels.contains_key(labels::CONTENTS) && volume.size_bytes < capability.min_bytes() {
        return Err(Status::invalid_argument(format!(
            "volume {name} is too small for that file system"
        )));
    }
    Ok(())
}

impl Controller {
    pub(super) async fn delete(
        &self,
        request: pb::DeleteVolumeRequest,
    ) -> Answer<pb::DeleteVolumeResponse> {
        let name = required("volume_id", &request.volume_id)?;
        let _lock = self.locks.take(&[name]).await?;
        if let Some(volume) = self.api.find_volume(name).await? {
            self.retire(&volume).await?;
        }
        Ok(pb::DeleteVolumeResponse {})
    }

    /// Deletes a volume, or hides it while it has snapshots. md99 stores those in the volume, and
    /// CSI requires that they outlive it. The caller holds the volume's lock.
    pub(super) async fn retire(&self, volume: &Volume) -> Answer {
        let name = &volume.name;
        if !volume.initiators.is_empty() {
            let initiators = volume.initiators.join(", ");
            return Err(Status::failed_precondition(format!(
                "volume {name} is attached to {initiators}; detach it first"
            )));
        }
        if let Some(key) = share::client_labels(volume).next() {
            return Err(Status::failed_precondition(format!(
                "share {name} is attached to the worker of its label {key}={}; detach it first",
                volume.labels[key]
            )));
        }
        let has_snapshots = volume.snapshot_count > 0;
        if !has_snapshots
            || !self
                .api
                .snapshots_of(name)
                .await?
                .iter()
                .any(outlives_volume)
        {
            let snapshots = if has_snapshots {
                IfSnapshots::Delete
            } else {
                IfSnapshots::Refuse
            };
            self.api.delete_volume(name, snapshots).await?;
            tracing::info!(volume = name, "volume deleted");
        } else if !labels::is_deleted(volume) {
            self.api.delete_schedule(name).await?;
            self.api.unexport(name).await?;
            self.api.set_label(name, labels::DELETED, "true").await?;
            tracing::info!(volume = name, "volume kept until its snapshots are deleted");
        }
        Ok(())
    }

    pub(super) async fn expand(
        &self,
        request: pb::ControllerExpandVolumeRequest,
    ) -> Answer<pb::ControllerExpandVolumeResponse> {
        let name = required("volume_id", &request.volume_id)?;
        let range = SizeRange::parse(Some(
            request
                .capacity_range
                .ok_or_else(|| missing("capacity_range"))?,
        ))?;
        Capability::check_supported(request.volume_capability.as_ref())?;
        let _lock = self.locks.take(&[name]).await?;
        let old_bytes = self.api.volume(name).await?.size_bytes;
        let size_bytes = range.choose(old_bytes, old_bytes)?;
        let change = VolumeChange {
            size_bytes: Some(SizeBytes(size_bytes)),
            ..VolumeChange::default()
        };
        // With an equal size, this waits until the gateways present the size that an earlier call
        // has committed. While replicas move for the size, it fails with a code that is retried.
        let volume = self.api.change_volume(name, &change).await?;
        tracing::info!(volume = name, bytes = size_bytes, "volume expanded");
        // A raw block device needs a rescan too. A share's server grows its file system.
        Ok(pb::ControllerExpandVolumeResponse {
            capacity_bytes: signed(size_bytes),
            node_expansion_required: volume.share.is_none(),
        })
    }

    pub(super) async fn modify(
        &self,
        request: pb::ControllerModifyVolumeRequest,
    ) -> Answer<pb::ControllerModifyVolumeResponse> {
        let name = required("volume_id", &request.volume_id)?;
        let _lock = self.locks.take(&[name]).await?;
        self.api.volume(name).await?;
        let limits = LimitsChange::from(&parse_attributes(&request.mutable_parameters)?);
        self.api
            .change_volume(
                name,
                &VolumeChange {
                    limits: Some(limits),
                    ..VolumeChange::default()
                },
            )
            .await?;
        Ok(pb::ControllerModifyVolumeResponse {})
    }

    pub(super) async fn validate(
        &self,
        request: pb::ValidateVolumeCapabilitiesRequest,
    ) -> Answer<pb::ValidateVolumeCapabilitiesResponse> {
        let pb::ValidateVolumeCapabilitiesRequest {
            volume_id,
            volume_context,
            volume_capabilities,
            ..
        } = request;
        required("volume_id", &volume_id)?;
        if volume_capabilities.is_empty() {
            return Err(missing("volume_capabilities"));
        }
        let volume = self.api.volume(&volume_id).await?;
        let check = || -> Answer {
            Class::parse(&request.parameters, &request.mutable_parameters)?;
            for capability in &volume_capabilities {
                check_usable(&volume, &Capability::parse(capability)?)?;
            }
            Ok(())
        };
        if let Err(status) = check() {
            return Ok(pb::ValidateVolumeCapabilitiesResponse {
                confirmed: None,
                message: status.message().to_owned(),
            });
        }
        let confirmed = pb::validate_volume_capabilities_response::Confirmed {
            volume_context,
            volume_capabilities,
            parameters: request.parameters,
            mutable_parameters: request.mutable_parameters,
        };
        Ok(pb::ValidateVolumeCapabilitiesResponse {
            confirmed: Some(confirmed),
            message: String::new(),
        })
    }

    pub(super) async fn list(
        &self,
        request: pb::ListVolumesRequest,
    ) -> Answer<pb::ListVolumesResponse> {
        use pb::list_volumes_response::{Entry, VolumeStatus};
        let mut volumes = self.api.volumes(None).await?;
        volumes.retain(|volume| !labels::is_deleted(volume));
        let Page { items, next_token } = page(
            volumes,
            |it| it.name.clone(),
            request.max_entries,
            &request.starting_token,
        )?;
        let entry = |it| Entry {
            volume: describe(it),
            status: Some(VolumeStatus {
                volume_condition: condition(it),
            }),
        };
        Ok(pb::ListVolumesResponse {
            entries: items.iter().map(entry).collect(),
            next_token,
        })
    }

    pub(super) async fn show(
        &self,
        request: pb::ControllerGetVolumeRequest,
    ) -> Answer<pb::ControllerGetVolumeResponse> {
        let volume = self
            .api
            .volume(required("volume_id", &request.volume_id)?)
            .await?;
        let status = pb::controller_get_volume_response::VolumeStatus {
            volume_condition: condition(&volume),
        };
        Ok(pb::ControllerGetVolumeResponse {
            volume: describe(&volume),
            status: Some(status),
        })
    }

    pub(super) async fn capacity(
        &self,
        request: pb::GetCapacityRequest,
    ) -> Answer<pb::GetCapacityResponse> {
        let class = Class::parse(&request.parameters, &Map::new())?;
        if request
            .volume_capabilities
            .iter()
            .any(Capability::is_unsupported)
        {
            return Ok(pb::GetCapacityResponse {
                available_capacity: 0,
            });
        }
        let capacity = self.api.capacity().await?;
        let bytes = (capacity.available_bytes / class.replicas)
            .min(capacity.quota_left_bytes.unwrap_or(u64::MAX));
        Ok(pb::GetCapacityResponse {
            available_capacity: signed(bytes),
        })
    }
}
