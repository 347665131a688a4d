//! Lists snapshots.

use std::collections::BTreeMap;
use std::time::Duration;

use client_session::api::Client;
use proto_base::id::Generation;
use proto_cluster::cluster::{ClusterView, Labels, VolumeInfo, VolumeState};
use serde::Serialize;

use super::group;
use crate::admin::{Admin, Event, Operation, Warning};

/// Timeout for measuring the snapshots of one volume.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(20);

/// One snapshot of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ListedSnapshot {
    pub volume: String,
    pub name: String,
    /// When it was taken, by the leader's clock.
    pub unix_ms: u64,
    /// The volume's size at that time, in bytes.
    pub size: u64,
    /// The space that deleting only this snapshot would free, in all replicas together. `None` if
    /// it was not measured.
    pub frees_bytes: Option<u64>,
    /// The volumes whose origin it is.
    pub clones: Vec<String>,
    pub keep_until_unix_ms: Option<u64>,
    /// A schedule took it, and may delete it.
    pub scheduled: bool,
    /// A forced recovery has lost some of its blocks.
    pub damaged: bool,
    /// It is not complete yet.
    pub pending: bool,
    pub labels: Labels,
}

impl Admin {
    /// The snapshots of these volumes, or of all if none is named, oldest first. `measure` asks the
    /// replicas for [`ListedSnapshot::frees_bytes`], and a failure of that is only a warning.
    pub fn list_snapshots<'a>(
        &'a self,
        names: &'a [String],
        measure: bool,
    ) -> Operation<'a, Vec<ListedSnapshot>> {
        Box::pin(async move {
            let status = self.status().await?;
            let all = status
                .view
                .volumes
                .iter()
                .filter(|volume| !volume.is_deleted());
            let mut volumes = if names.is_empty() {
                all.collect()
            } else {
                group(&status, names)?
            };
            volumes.retain(|volume| volume.snapshots.layers > 0);
            volumes.sort_by_key(|volume| &volume.name);
            let mut list = Vec::new();
            for volume in volumes {
                let catalogue = self.catalogue(volume).await?;
                let frees = if measure {
                    self.measure(volume).await
                } else {
                    BTreeMap::new()
                };
                list.extend(
                    catalogue
                        .snapshots()
                        .map(|(layer, snapshot)| ListedSnapshot {
                            volume: volume.name.clone(),
                            name: snapshot.name.clone(),
                            unix_ms: snapshot.unix_ms,
                            size: snapshot.size,
                            frees_bytes: frees.get(&snapshot.name).copied(),
                            clones: clones(&status.view, volume, layer.id()),
                            keep_until_unix_ms: snapshot.keep_until_unix_ms,
                            scheduled: snapshot.scheduled,
                            damaged: layer.damaged,
                            pending: catalogue.is_pending(layer.id()),
                            labels: snapshot.labels.clone(),
                        }),
                );
            }
            Ok(list)
        })
    }

    /// The snapshot that a clone reads from, as `VOLUME@NAME`. A deleted snapshot has no name, and
    /// is described instead.
    pub fn origin_words<'a>(
        &'a self,
        view: &'a ClusterView,
        clone: &'a VolumeInfo,
    ) -> Operation<'a, Option<String>> {
        Box::pin(async move {
            let Some(origin) = clone.snapshots.origin else {
                return Ok(None);
            };
            let Some(volume) = view
                .volume(origin.volume)
                .filter(|volume| !volume.is_deleted())
            else {
                return Ok(Some("a snapshot of a deleted volume".to_owned()));
            };
            let catalogue = self.catalogue(volume).await?;
            Ok(Some(
                match catalogue
                    .layer(origin.layer)
                    .and_then(|layer| layer.snapshot.as_ref())
                {
                    Some(snapshot) => format!("{}@{}", volume.name, snapshot.name),
                    None => format!("a deleted snapshot of volume {}", volume.name),
                },
            ))
        })
    }

    async fn measure(&self, volume: &VolumeInfo) -> BTreeMap<String, u64> {
        let usage = async {
            Client::from_control(&self.control)
                .await?
                .snapshot_usage(&volume.name)
                .await
        };
        let cause = match tokio::time::timeout(MEASURE_TIMEOUT, usage).await {
            Ok(Ok(frees)) => {
                return frees
                    .into_iter()
                    .map(|(name, bytes)| (name, bytes * u64::from(volume.replicas)))
                    .collect();
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!(
                "its replicas did not answer within {} s",
                MEASURE_TIMEOUT.as_secs()
            ),
        };
        self.emit(Event::Warning(Warning::SpaceUnknown {
            volume: volume.name.clone(),
            cause,
        }));
        BTreeMap::new()
    }
}

/// The names of the volumes whose origin is this layer.
pub(super) fn clones(view: &ClusterView, of: &VolumeInfo, layer: Generation) -> Vec<String> {
    let is_clone = |it: &&VolumeInfo| {
        it.snapshots
            .origin
            .is_some_and(|it| it.volume == of.id && it.layer == layer)
    };
    let clones = view
        .volumes
        .iter()
        .filter(|it| it.state != VolumeState::Deleting)
        .filter(is_clone);
    let mut names: Vec<String> = clones.map(|clone| clone.name.clone()).collect();
    names.sort();
    names
}
