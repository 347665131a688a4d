//! Snapshots and group snapshots. The members of a group have the same name, which is the group's
//! id.

use std::collections::BTreeSet;

use cli_api::snapshots::{NewSnapshot, Snapshot};
use cli_api::values::{Labels, Name};
use tonic::Status;

use super::parameters::refuse_any;
use super::{Controller, Page, page};
use crate::calls::{missing, required, signed};
use crate::{Answer, Map, labels, names, pb};

/// md99's limit.
const MAX_GROUP_VOLUMES: usize = 32;
/// A longer name is hashed. A volume's name has up to 64 bytes, and CSI allows an id 128.
const MAX_NAME_BYTES: usize = 63;

/// The kind of CSI object that a request creates. A group may have a single member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Single,
    Group,
}

fn describe(snapshot: &Snapshot) -> pb::Snapshot {
    let ms = snapshot.created_unix_ms;
    pb::Snapshot {
        size_bytes: signed(snapshot.size_bytes),
        snapshot_id: snapshot.id(),
        source_volume_id: snapshot.volume.clone(),
        creation_time: Some(pb::Timestamp {
            seconds: signed(ms / 1000),
            nanos: (ms % 1000) as i32 * 1_000_000,
        }),
        ready_to_use: !snapshot.pending && !snapshot.damaged,
        group_snapshot_id: snapshot
            .labels
            .get(labels::GROUP)
            .cloned()
            .unwrap_or_default(),
    }
}

fn describe_group(members: &[Snapshot]) -> Option<pb::VolumeGroupSnapshot> {
    let snapshots: Vec<_> = members.iter().map(describe).collect();
    Some(pb::VolumeGroupSnapshot {
        group_snapshot_id: members.first()?.name.clone(),
        creation_time: snapshots.first()?.creation_time,
        ready_to_use: snapshots.iter().all(|snapshot| snapshot.ready_to_use),
        snapshots,
    })
}

impl Controller {
    pub(super) async fn take_snapshot(
        &self,
        request: pb::CreateSnapshotRequest,
    ) -> Answer<pb::CreateSnapshotResponse> {
        let volume = required("source_volume_id", &request.source_volume_id)?;
        refuse_any(&request.parameters)?;
        let taken = self.take(&request.name, &[volume], Kind::Single).await?;
        Ok(pb::CreateSnapshotResponse {
            snapshot: taken.first().map(describe),
        })
    }

    pub(super) async fn take_group(
        &self,
        request: pb::CreateVolumeGroupSnapshotRequest,
    ) -> Answer<pb::CreateVolumeGroupSnapshotResponse> {
        refuse_any(&request.parameters)?;
        let volumes: BTreeSet<_> = request
            .source_volume_ids
            .iter()
            .map(String::as_str)
            .collect();
        if volumes.len() > MAX_GROUP_VOLUMES {
            return Err(Status::invalid_argument(format!(
                "a group snapshot has at most {MAX_GROUP_VOLUMES} volumes"
            )));
        }
        let taken = self
            .take(&request.name, &Vec::from_iter(volumes), Kind::Group)
            .await?;
        Ok(pb::CreateVolumeGroupSnapshotResponse {
            group_snapshot: describe_group(&taken),
        })
    }

    /// Snapshots distinct volumes at one moment, unless an earlier call has done so.
    async fn take(&self, csi_name: &str, volumes: &[&str], kind: Kind) -> Answer<Vec<Snapshot>> {
        let is_group = kind == Kind::Group;
        let mut name = names::object_name(csi_name)?;
        if name.len() > MAX_NAME_BYTES {
            name = format!("csi-{}", names::digest(csi_name));
        }
        let (first, others) = volumes
            .split_first()
            .ok_or_else(|| missing("source_volume_ids"))?;
        let _locks = self
            .locks
            .take(&[volumes, &[format!("@{name}").as_str()]].concat())
            .await?;
        let label = names::label_value(csi_name);
        let mut existing = self
            .api
            .snapshots(Some(&format!("{}={label}", labels::NAME)))
            .await?;
        existing.retain(|it| it.name == name && it.labels.contains_key(labels::GROUP) == is_group);
        let labels = if let Some(earlier) = existing.first() {
            if existing.len() != volumes.len()
                || existing
                    .iter()
                    .any(|it| !volumes.contains(&it.volume.as_str()))
            {
                return Err(Status::already_exists(format!(
                    "snapshot {} exists with another source",
                    earlier.id()
                )));
            }
            if existing.iter().all(|it| !it.pending) {
                return Ok(existing);
            }
            earlier.labels.clone()
        } else {
            let mut labels = Map::from([(labels::NAME.to_owned(), label)]);
            if is_group {
                labels.insert(labels::GROUP.to_owned(), name.clone());
            }
            if self.are_blank(volumes).await? {
                labels.insert(labels::CONTENTS.to_owned(), labels::BLANK.to_owned());
            }
            labels
        };
        let body = NewSnapshot {
            name: Some(Name(name.clone())),
            together_with: Some(
                others
                    .iter()
                    .map(|other| Name((*other).to_owned()))
                    .collect(),
            ),
            labels: Some(Labels(labels)),
            ..NewSnapshot::default()
        };
        let taken = self.api.create_snapshot(first, &body).await?;
        tracing::info!(snapshot = name, ?volumes, "snapshot taken");
        if others.is_empty() {
            Ok(vec![taken])
        } else {
            self.members(&name, &[]).await
        }
    }

    /// Whether no worker has used any of the volumes, or can do so while the caller holds their
    /// locks.
    async fn are_blank(&self, volumes: &[&str]) -> Answer<bool> {
        let mut are_blank = true;
        for name in volumes {
            let volume = self.api.volume(name).await?;
            let is_blank = volume
                .labels
                .get(labels::CONTENTS)
                .is_some_and(|it| it == labels::BLANK);
            are_blank &= is_blank && volume.initiators.is_empty();
        }
        Ok(are_blank)
    }

    pub(super) async fn remove_snapshot(
        &self,
        request: pb::DeleteSnapshotRequest,
    ) -> Answer<pb::DeleteSnapshotResponse> {
        let id = required("snapshot_id", &request.snapshot_id)?;
        if let Some(group) = self
            .api
            .find_snapshot(id)
            .await?
            .and_then(|mut it| it.labels.remove(labels::GROUP))
        {
            return Err(Status::invalid_argument(format!(
                "snapshot {id} is part of the group {group}; delete the group"
            )));
        }
        self.remove(id).await?;
        Ok(pb::DeleteSnapshotResponse {})
    }

    pub(super) async fn remove_group(
        &self,
        request: pb::DeleteVolumeGroupSnapshotRequest,
    ) -> Answer<pb::DeleteVolumeGroupSnapshotResponse> {
        let group = required("group_snapshot_id", &request.group_snapshot_id)?;
        let mut ids: BTreeSet<_> = self
            .members(group, &request.snapshot_ids)
            .await?
            .iter()
            .map(Snapshot::id)
            .collect();
        let (own, foreign): (Vec<&String>, Vec<&String>) = request
            .snapshot_ids
            .iter()
            .partition(|id| id.ends_with(&format!("@{group}")));
        if !ids.is_empty()
            && let Some(id) = foreign.first()
        {
            return Err(Status::invalid_argument(format!(
                "the group snapshot {group} has no member {id}"
            )));
        }
        // An earlier call may have deleted a member, but not yet its deleted volume.
        ids.extend(own.into_iter().cloned());
        for id in ids {
            self.remove(&id).await?;
        }
        Ok(pb::DeleteVolumeGroupSnapshotResponse {})
    }

    /// Deletes a snapshot, and its volume too if that remained only for the snapshot.
    async fn remove(&self, id: &str) -> Answer {
        let Some((volume, name)) = names::split_snapshot_id(id) else {
            return Ok(());
        };
        let _lock = self.locks.take(&[volume]).await?;
        self.api.delete_snapshot(volume, name).await?;
        tracing::info!(snapshot = id, "snapshot deleted");
        match self.api.find_volume(volume).await? {
            Some(volume) if labels::is_deleted(&volume) => self.retire(&volume).await,
            _ => Ok(()),
        }
    }

    pub(super) async fn find_snapshots(
        &self,
        request: pb::ListSnapshotsRequest,
    ) -> Answer<pb::ListSnapshotsResponse> {
        let source = &request.source_volume_id;
        let mut all = if !request.snapshot_id.is_empty() {
            Vec::from_iter(self.api.find_snapshot(&request.snapshot_id).await?)
        } else if !source.is_empty() {
            self.api.snapshots_of(source).await?
        } else {
            self.api.snapshots(None).await?
        };
        // CSI forbids listing a snapshot that has not been cut.
        all.retain(|it| !it.pending && !it.labels.contains_key(labels::FOR_CLONE));
        all.retain(|it| source.is_empty() || it.volume == *source);
        let Page { items, next_token } = page(
            all,
            Snapshot::id,
            request.max_entries,
            &request.starting_token,
        )?;
        let entries = items.iter().map(|it| pb::list_snapshots_response::Entry {
            snapshot: Some(describe(it)),
        });
        Ok(pb::ListSnapshotsResponse {
            entries: entries.collect(),
            next_token,
        })
    }

    pub(super) async fn show_snapshot(
        &self,
        request: pb::GetSnapshotRequest,
    ) -> Answer<pb::GetSnapshotResponse> {
        let snapshot = self
            .snapshot(required("snapshot_id", &request.snapshot_id)?)
            .await?;
        Ok(pb::GetSnapshotResponse {
            snapshot: Some(describe(&snapshot)),
        })
    }

    pub(super) async fn show_group(
        &self,
        request: pb::GetVolumeGroupSnapshotRequest,
    ) -> Answer<pb::GetVolumeGroupSnapshotResponse> {
        let id = required("group_snapshot_id", &request.group_snapshot_id)?;
        let members = self.members(id, &request.snapshot_ids).await?;
        let group = describe_group(&members)
            .ok_or_else(|| Status::not_found(format!("there is no group snapshot {id:?}")))?;
        if let Some(lost) = request
            .snapshot_ids
            .iter()
            .find(|it| members.iter().all(|member| member.id() != **it))
        {
            return Err(Status::invalid_argument(format!(
                "the group snapshot {id} has no member {lost}"
            )));
        }
        Ok(pb::GetVolumeGroupSnapshotResponse {
            group_snapshot: Some(group),
        })
    }

    pub(super) async fn snapshot(&self, id: &str) -> Answer<Snapshot> {
        self.api
            .find_snapshot(id)
            .await?
            .ok_or_else(|| Status::not_found(format!("there is no snapshot {id:?}")))
    }

    /// The snapshots of a group. If the caller lists any, it must list them all.
    async fn members(&self, group: &str, listed: &[String]) -> Answer<Vec<Snapshot>> {
        if !names::is_valid(group) {
            return Ok(Vec::new());
        }
        let members = self
            .api
            .snapshots(Some(&format!("{}={group}", labels::GROUP)))
            .await?;
        match members
            .iter()
            .map(Snapshot::id)
            .find(|id| !listed.is_empty() && !listed.contains(id))
        {
            Some(id) => Err(Status::invalid_argument(format!(
                "snapshot_ids lacks {id}, a member of the group {group}"
            ))),
            None => Ok(members),
        }
    }
}
