//! The trash, and the protection of volumes.

use proto_base::id::VolumeId;
use proto_cluster::check::check_name;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;

use super::error::require_level;
use super::{Admin, Change, Error, ErrorKind, Operation, Result};

impl Admin {
    /// Like [`Self::delete_volume`], but moves the volume to the trash unless `purge` is set or the
    /// trash does not take it. Returns how long the trash keeps it, or 0.
    pub fn discard_volume<'a>(
        &'a self,
        volume: &'a VolumeInfo,
        with_snapshots: bool,
        purge: bool,
    ) -> Operation<'a, u64> {
        Box::pin(async move {
            volume.check_unprotected()?;
            let keep_ms = if purge {
                0
            } else {
                self.volume_status(&volume.name)
                    .await?
                    .view
                    .trash_ms_of(volume)
            };
            if keep_ms == 0 {
                let deletion = if with_snapshots {
                    self.delete_volume_and_snapshots(volume)
                } else {
                    self.delete_volume(volume)
                };
                return deletion.await.map(|()| 0);
            }
            self.check_snapshots_deletable(volume, with_snapshots)
                .await?;
            self.check_deletable(volume).await?;
            // The leader checks everything else first, so a refusal leaves the volume exported.
            let request = TrashRequest::Delete {
                volume: volume.id,
                with_snapshots,
            };
            let mut deleted = self.control.change_trash(request.clone()).await;
            if deleted
                .as_ref()
                .is_err_and(|error| matches!(error.refusal(), Some(Refusal::InUse { .. })))
            {
                self.unexport_volume(volume).await?;
                deleted = self.control.change_trash(request).await;
            }
            deleted.map(|_| keep_ms).map_err(|error| {
                Error::control(&format!("deleting volume {}", volume.name), &error)
            })
        })
    }

    /// Takes the newest volume with this name, or the one with this id, out of the trash. It
    /// returns unexported.
    pub fn undelete_volume<'a>(
        &'a self,
        name: &'a str,
        new_name: Option<&'a str>,
    ) -> Operation<'a, VolumeInfo> {
        Box::pin(async move {
            let view = self.status().await?.view;
            let attempt = format!("undeleting volume {name}");
            let is_named = |volume: &&VolumeInfo| is_called(volume, name);
            if let Some(kept) = view
                .volumes
                .iter()
                .filter(|volume| volume.is_kept_by_csi())
                .find(is_named)
            {
                if new_name.is_some() {
                    let message = format!(
                        "{attempt}: the snapshots of Kubernetes refer to it as {}",
                        kept.name
                    );
                    return Err(ErrorKind::Invalid
                        .error(message)
                        .next("undelete it without a new name"));
                }
                let request = TrashRequest::Undelete {
                    volume: kept.id,
                    name: kept.name.clone(),
                };
                self.change_trash(request, &attempt).await?;
                return self.volume(&kept.name).await;
            }
            let (volume, entry) = matching(&view, name)?.pop().expect("a match");
            if let Some(new_name) = new_name {
                check_name("new name", new_name)
                    .map_err(|bad| ErrorKind::Usage.error(bad.to_string()))?;
                if new_name.contains('_') {
                    let message = format!("{attempt}: iSCSI names do not allow '_'");
                    return Err(ErrorKind::Invalid.error(message).next("use '-' instead"));
                }
            }
            let name = new_name.unwrap_or(&entry.name);
            if let Some(other) = view
                .volumes
                .iter()
                .find(|it| !it.is_deleted() && it.name.eq_ignore_ascii_case(name))
            {
                let error = ErrorKind::AlreadyExists
                    .error(format!("{attempt}: volume {} already exists", other.name));
                return Err(error.next("undelete it under a new name, or rename that volume first"));
            }
            self.change_trash(
                TrashRequest::Undelete {
                    volume: volume.id,
                    name: name.to_owned(),
                },
                &attempt,
            )
            .await?;
            self.volume(name).await
        })
    }

    /// The volumes in the trash that have this name or id, or without one all of them. The oldest
    /// is first.
    pub fn trashed_volumes<'a>(&'a self, name: Option<&'a str>) -> Operation<'a, Vec<VolumeInfo>> {
        Box::pin(async move {
            let view = self.status().await?.view;
            let entries = match name {
                Some(name) => matching(&view, name)?,
                None => trash_among(&view.volumes),
            };
            Ok(entries
                .into_iter()
                .map(|(volume, _)| volume.clone())
                .collect())
        })
    }

    /// Deletes volumes in the trash for good, and waits until the nodes that are up have freed
    /// their space.
    pub fn purge_volumes<'a>(&'a self, volumes: &'a [VolumeInfo]) -> Operation<'a> {
        Box::pin(async move {
            let mut ids: Vec<VolumeId> = volumes.iter().map(|volume| volume.id).collect();
            let through = trash_among(volumes)
                .last()
                .map_or(0, |(_, entry)| entry.sequence);
            for batch in ids.chunks(MAX_PURGED) {
                let request = TrashRequest::Purge {
                    volumes: batch.to_vec(),
                    through,
                    needs_room: false,
                };
                self.change_trash(request, "emptying the trash").await?;
            }
            // A volume that was undeleted meanwhile stays.
            let view = self.status().await?.view;
            ids.retain(|id| {
                view.volume(*id)
                    .is_some_and(|volume| volume.state == VolumeState::Deleting)
            });
            for id in ids {
                let freed = self.wait_applied(Change::Deleted(id)).await;
                let status = freed.map_err(|it| {
                    it.while_doing("the volumes are purged, but their space is not free yet")
                })?;
                // A node is down, and would delay each further wait. The other nodes have had that
                // time for all volumes.
                if status
                    .view
                    .volume(id)
                    .is_some_and(|left| left.state == VolumeState::Deleting)
                {
                    break;
                }
            }
            Ok(())
        })
    }

    /// Sets how long the trash keeps the volumes that are deleted from now on. 0 turns it off.
    pub fn set_trash_time(&self, keep_ms: u64) -> Operation<'_> {
        Box::pin(async move {
            require_level(&self.status().await?.view, FeatureLevel::TRASH, "the trash")?;
            self.change_trash(
                TrashRequest::SetTime { keep_ms },
                "setting the time in the trash",
            )
            .await
        })
    }

    /// Turns a volume's protection from deletion, rollback and overwriting on or off.
    pub fn protect_volume<'a>(&'a self, name: &'a str, on: bool) -> Operation<'a> {
        Box::pin(async move {
            let status = self.volume_status(name).await?;
            let volume = super::state::volume(&status, name)?;
            if volume.lifecycle.protected == on {
                return Ok(());
            }
            require_level(&status.view, FeatureLevel::TRASH, "protecting a volume")?;
            let attempt = format!("changing the protection of volume {name}");
            self.change_trash(
                TrashRequest::Protect {
                    volume: volume.id,
                    on,
                },
                &attempt,
            )
            .await
        })
    }

    /// Refuses if the volume is protected.
    pub fn check_unprotected<'a>(&'a self, name: &'a str) -> Operation<'a> {
        Box::pin(async move { Ok(self.volume(name).await?.check_unprotected()?) })
    }

    async fn change_trash(&self, request: TrashRequest, attempt: &str) -> Result {
        self.control
            .change_trash(request)
            .await
            .map(drop)
            .map_err(|error| Error::control(attempt, &error))
    }
}

/// The names of the volumes in `place` that only the trash needs.
pub fn trash_in(view: &ClusterView, place: &Place) -> Vec<String> {
    let is_here = |volume: &&VolumeInfo| {
        let mut replicas = volume.mirrors.iter().flat_map(|mirror| mirror.kept());
        volume.lifecycle.reclaimable
            && volume.state != VolumeState::Deleting
            && replicas.any(|replica| place.covers(replica.node, &replica.pool))
    };
    view.volumes
        .iter()
        .filter(is_here)
        .map(|volume| volume.name.clone())
        .collect()
}

/// Refuses the removal of a node or a pool, if that would purge volumes from the trash.
pub(super) fn check_no_trash(view: &ClusterView, place: &Place) -> Result {
    let volumes = trash_in(view, place);
    if volumes.is_empty() {
        return Ok(());
    }
    let cause = format!(
        "{} holds replicas of volumes in the trash: {}",
        super::state::place_words(view, place),
        volumes.join(", ")
    );
    let next = if place.pool.is_some() {
        "drain it, or empty the trash"
    } else {
        "drain it, empty the trash, or force the removal, which keeps their other replicas"
    };
    Err(ErrorKind::InUse.error(cause).next(next))
}

fn is_called(volume: &VolumeInfo, name: &str) -> bool {
    volume.name == name || volume.id.to_string() == name || volume.alias().as_deref() == Some(name)
}

/// The entries with this former name, hidden name, alias or id, oldest first. There is at least
/// one.
fn matching<'a>(
    view: &'a ClusterView,
    name: &str,
) -> Result<Vec<(&'a VolumeInfo, &'a TrashEntry)>> {
    let mut entries = trash_among(&view.volumes);
    entries.retain(|(volume, entry)| entry.name == name || is_called(volume, name));
    if entries.is_empty() {
        let off = if view.trash_ms == 0 {
            ", which is off"
        } else {
            ""
        };
        let error =
            ErrorKind::NotFound.error(format!("there is no volume {name} in the trash{off}"));
        return Err(error.next("list the trash; the events show what was purged from it"));
    }
    Ok(entries)
}
