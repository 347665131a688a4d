//! Replicas of layout 3 have no room for a catalogue, and must be recreated before their volume's
//! first snapshot.

use std::collections::BTreeMap;
use std::time::Duration;

use client_control::stats::Sampler;
use proto_base::id::ReplicaId;
use proto_cluster::cluster::{
    ClusterStatus, ClusterView, Goal, NextStep, Place, ReplicaInfo, VolumeInfo,
};

use crate::admin::state::{self, is_member_up};
use crate::admin::{Admin, Error, ErrorKind, Jobs, Operation, Result};

/// The newest layout that cannot hold snapshots.
const OLD_LAYOUT: u64 = 3;
/// Timeout for the nodes' samples.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);

impl Admin {
    /// Starts to recreate each replica that has an old layout, in its own pool. The volume stays in
    /// service. The jobs have no goals if no replica is old, and are complete after
    /// [`Change::Jobs`](crate::admin::Change::Jobs).
    pub fn upgrade_volume<'a>(&'a self, name: &'a str) -> Operation<'a, Jobs> {
        Box::pin(async move {
            let status = self.snapshot_status().await?;
            let volume = state::volume(&status, name)?;
            let layouts = self.layouts(&status, volume).await;
            let mut goals = Vec::new();
            for replica in replicas(volume) {
                let to = Place {
                    node: replica.node,
                    pool: Some(replica.pool.clone()),
                };
                match layouts.get(&replica.id) {
                    Some(&layout) if layout <= OLD_LAYOUT => goals.push(Goal::Move {
                        replica: replica.id,
                        to,
                    }),
                    Some(_) => {}
                    None => {
                        let place = state::place(&status.view, replica);
                        let message =
                            format!("the layout of volume {name}'s replica in {place} is unknown");

                        return Err(ErrorKind::Unavailable
                            .error(message)
                            .next("bring that replica back")
                            .step(NextStep::Retry));
                    }
                }
            }
            let jobs = Jobs {
                title: format!("the upgrade of volume {name}"),
                goals,
                drained: None,
            };
            if !jobs.goals.is_empty() {
                let started = self.control.start_jobs(&jobs.goals).await;
                started
                    .map_err(|error| Error::control(&format!("starting {}", jobs.title), &error))?;
            }
            Ok(jobs)
        })
    }

    /// Refuses if a node reports an old layout. If a node does not answer this host, the volume's
    /// owner finds out later.
    pub(in crate::admin) async fn check_layouts(
        &self,
        status: &ClusterStatus,
        volumes: &[&VolumeInfo],
    ) -> Result {
        for volume in volumes.iter().filter(|volume| volume.snapshots.layers == 0) {
            if self
                .layouts(status, volume)
                .await
                .values()
                .any(|layout| *layout <= OLD_LAYOUT)
            {
                return Err(old_layout(&volume.name));
            }
        }
        Ok(())
    }

    /// The layouts of the volume's replicas, as far as their nodes report them.
    async fn layouts(
        &self,
        status: &ClusterStatus,
        volume: &VolumeInfo,
    ) -> BTreeMap<ReplicaId, u64> {
        let mut view: ClusterView = status.view.clone();
        view.members.retain(|member| {
            is_member_up(status, member.id) != Some(false)
                && replicas(volume).any(|it| it.node == member.id)
        });
        let samples = Sampler::new(self.control.tls().clone())
            .members(&view, SAMPLE_TIMEOUT)
            .await;
        let sampled = samples
            .into_values()
            .flatten()
            .flat_map(|sample| sample.replicas);
        let known = sampled.filter(|sample| {
            sample.layout > 0 && replicas(volume).any(|it| it.id == sample.replica)
        });
        known
            .map(|sample| (sample.replica, sample.layout))
            .collect()
    }
}

/// A replica that is being added has the current layout.
fn replicas(volume: &VolumeInfo) -> impl Iterator<Item = &ReplicaInfo> {
    volume.mirrors.iter().flat_map(|mirror| {
        mirror
            .replicas
            .iter()
            .filter(|it| mirror.added() != Some(it))
    })
}

pub(super) fn old_layout(volume: &str) -> Error {
    ErrorKind::NeedsUpgrade
        .error(format!(
            "volume {volume} has replicas of layout {OLD_LAYOUT}, which cannot hold snapshots"
        ))
        .step(NextStep::UpgradeVolume {
            volume: volume.into(),
        })
}
