//! The controller and group controller services.

mod attach;
mod create;
mod former_names;
mod parameters;
mod replay;
mod shares;
mod snapshots;
mod volumes;

use std::sync::Arc;

use tokio::sync::Semaphore;
use tonic::Status;

use crate::api::Api;
use crate::calls::service;
use crate::locks::Locks;
use crate::watchers::Watchers;
use crate::{Answer, pb};

/// Most volumes that are created at once. Further calls wait, because many creations can overload a
/// large cluster.
const MAX_CREATIONS: usize = 8;
/// Most entries in a page of a list, which keeps it below gRPC's usual limit of 4 MiB.
const MAX_PAGE_ENTRIES: usize = 8192;
const TOKEN_PREFIX: &str = "after:";

pub struct Controller {
    api: Arc<Api>,
    locks: Locks,
    creations: Semaphore,
    pub watchers: Watchers,
}

service!(pb::controller_server::Controller, Controller {
    controller_get_capabilities(ControllerGetCapabilitiesRequest) -> ControllerGetCapabilitiesResponse = capabilities;
    create_volume(CreateVolumeRequest) -> CreateVolumeResponse = create;
    delete_volume(DeleteVolumeRequest) -> DeleteVolumeResponse = delete;
    controller_publish_volume(ControllerPublishVolumeRequest) -> ControllerPublishVolumeResponse = attach;
    controller_unpublish_volume(ControllerUnpublishVolumeRequest) -> ControllerUnpublishVolumeResponse = detach;
    validate_volume_capabilities(ValidateVolumeCapabilitiesRequest) -> ValidateVolumeCapabilitiesResponse = validate;
    list_volumes(ListVolumesRequest) -> ListVolumesResponse = list;
    controller_get_volume(ControllerGetVolumeRequest) -> ControllerGetVolumeResponse = show;
    controller_expand_volume(ControllerExpandVolumeRequest) -> ControllerExpandVolumeResponse = expand;
    controller_modify_volume(ControllerModifyVolumeRequest) -> ControllerModifyVolumeResponse = modify;
    get_capacity(GetCapacityRequest) -> GetCapacityResponse = capacity;
    create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse = take_snapshot;
    delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse = remove_snapshot;
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse = find_snapshots;
    get_snapshot(GetSnapshotRequest) -> GetSnapshotResponse = show_snapshot;
});

service!(pb::group_controller_server::GroupController, Controller {
    group_controller_get_capabilities(GroupControllerGetCapabilitiesRequest)
        -> GroupControllerGetCapabilitiesResponse = group_capabilities;
    create_volume_group_snapshot(CreateVolumeGroupSnapshotRequest) -> CreateVolumeGroupSnapshotResponse = take_group;
    delete_volume_group_snapshot(DeleteVolumeGroupSnapshotRequest) -> DeleteVolumeGroupSnapshotResponse = remove_group;
    get_volume_group_snapshot(GetVolumeGroupSnapshotRequest) -> GetVolumeGroupSnapshotResponse = show_group;
});

impl Controller {
    pub fn new(api: Arc<Api>, watchers: Watchers) -> Self {
        Self {
            api,
            locks: Locks::default(),
            creations: Semaphore::new(MAX_CREATIONS),
            watchers,
        }
    }

    async fn capabilities(
        &self,
        _: pb::ControllerGetCapabilitiesRequest,
    ) -> Answer<pb::ControllerGetCapabilitiesResponse> {
        use pb::controller_service_capability::Rpc;
        use pb::controller_service_capability::rpc::Type;
        let all = [
            Type::CreateDeleteVolume,
            Type::PublishUnpublishVolume,
            Type::PublishReadonly,
            Type::ListVolumes,
            Type::GetVolume,
            Type::VolumeCondition,
            Type::GetCapacity,
            Type::CreateDeleteSnapshot,
            Type::ListSnapshots,
            Type::GetSnapshot,
            Type::CloneVolume,
            Type::ExpandVolume,
            Type::ModifyVolume,
            Type::SingleNodeMultiWriter,
        ];
        let capabilities = all.map(|it| pb::ControllerServiceCapability {
            rpc: Some(Rpc { r#type: it.into() }),
        });
        Ok(pb::ControllerGetCapabilitiesResponse {
            capabilities: capabilities.into(),
        })
    }

    async fn group_capabilities(
        &self,
        _: pb::GroupControllerGetCapabilitiesRequest,
    ) -> Answer<pb::GroupControllerGetCapabilitiesResponse> {
        use pb::group_controller_service_capability::{Rpc, rpc};
        let rpc = Some(Rpc {
            r#type: rpc::Type::CreateDeleteGetVolumeGroupSnapshot.into(),
        });
        Ok(pb::GroupControllerGetCapabilitiesResponse {
            capabilities: vec![pb::GroupControllerServiceCapability { rpc }],
        })
    }
}

struct Page<T> {
    items: Vec<T>,
    /// Empty on the last page.
    next_token: String,
}

/// One page of a list. A token names the last id, so a change between pages skips nothing.
fn page<T>(
    mut items: Vec<T>,
    id: fn(&T) -> String,
    max_entries: i32,
    token: &str,
) -> Answer<Page<T>> {
    let limit = match usize::try_from(max_entries) {
        Ok(0) => MAX_PAGE_ENTRIES,
        Ok(limit) => limit.min(MAX_PAGE_ENTRIES),
        Err(_) => return Err(Status::invalid_argument("max_entries is negative")),
    };
    if !token.is_empty() {
        let invalid = || Status::aborted("the starting_token is not valid; list from the start");
        let after = token.strip_prefix(TOKEN_PREFIX).ok_or_else(invalid)?;
        items.retain(|item| id(item).as_str() > after);
    }
    items.sort_by_cached_key(id);
    let next_token = if items.len() > limit {
        format!("{TOKEN_PREFIX}{}", id(&items[limit - 1]))
    } else {
        String::new()
    };
    items.truncate(limit);
    Ok(Page { items, next_token })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_continues_after_an_entry_that_is_gone() {
        let first = page(vec![4, 2, 1, 3], u8::to_string, 2, "").unwrap();
        assert_eq!(first.items, [1, 2]);
        let last = page(vec![4, 3], u8::to_string, 2, &first.next_token).unwrap();
        assert_eq!(last.items, [3, 4]);
        assert_eq!(last.next_token, "");
        assert!(page(vec![1], u8::to_string, 0, "2").is_err());
        assert!(page(vec![1], u8::to_string, -1, "").is_err());
    }
}
