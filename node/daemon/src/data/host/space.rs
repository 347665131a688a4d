//! Measures the space that each replica occupies, from the records of its file system or of LVM. It
//! reads no data.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use node_store::replica::FileKind;
use proto_base::id::ReplicaId;
use proto_base::pool::FILE_KIND;
use proto_cluster::cluster::{Reason, ReasonCode};
use proto_cluster::level::FeatureLevel;
use proto_cluster::stats::ReplicaSample;

use super::Replicas;
use super::forecast::Forecast;
use crate::control::driver::now;
use crate::daemon::agent::PoolUsage;

/// The last measurement of the replicas, and the history of each pool.
#[derive(Debug, Default)]
pub(super) struct Space {
    data_bytes: BTreeMap<ReplicaId, u64>,
    forecasts: BTreeMap<String, Forecast>,
}

impl Space {
    pub(super) fn complete(&self, samples: &mut [ReplicaSample]) {
        for sample in samples {
            sample.data_bytes = self.data_bytes.get(&sample.replica).copied().unwrap_or(0);
        }
    }
}

impl Replicas {
    /// Measures the replicas, and adds a note to each pool that they will fill.
    pub(super) async fn measure_space(&self, pools: &mut [PoolUsage]) {
        let directories = pools.iter().filter(|pool| pool.kind == FILE_KIND);
        let files = directories.flat_map(|pool| self.plane.open_files(&pool.name));
        let paths: Vec<(ReplicaId, PathBuf)> = files
            .map(|(replica, it)| (replica, it.path(FileKind::Data)))
            .collect();
        let measure = |(replica, path): (ReplicaId, PathBuf)| {
            Some((replica, path.metadata().ok()?.blocks() * 512))
        };
        let measured = tokio::task::spawn_blocking(move || {
            BTreeMap::from_iter(paths.into_iter().filter_map(measure))
        });
        let mut data_bytes = measured.await.unwrap_or_default();
        for pool in self.plane.lvm_pools() {
            data_bytes.extend(pool.used_bytes());
        }

        let view = self.view();
        let assigned = self.assigned();
        let mut space = self.space.lock().expect("not poisoned");
        space.forecasts.retain(|name, _| {
            pools
                .iter()
                .any(|pool| pool.name == *name && pool.capacity > 0)
        });
        for pool in pools.iter_mut().filter(|pool| pool.capacity > 0) {
            let forecast = space.forecasts.entry(pool.name.clone()).or_default();
            forecast.record(now().boot_ms, pool.free);
            let mut growth: u64 = 0;
            for replica in assigned.iter().filter(|replica| replica.pool == pool.name) {
                let unwritten = data_bytes
                    .get(&replica.replica)
                    .map_or(0, |used| replica.size.saturating_sub(*used));
                let has_snapshots = view
                    .volume(replica.volume)
                    .is_some_and(|volume| volume.snapshots.layers > 0);
                growth = if has_snapshots {
                    u64::MAX
                } else {
                    growth.saturating_add(unwritten)
                };
            }
            // An older member would store the code as another one.
            let can_fill = growth > pool.free && view.feature_level >= FeatureLevel::TRASH;
            if let Some(time) = forecast.full_within()
                && can_fill
            {
                let cause = format!("at its recent rate of growth it will be full within {time}");
                let next =
                    "add space to it, or trim its volumes with `fstrim` and delete old snapshots";
                pool.detail
                    .add_note(Reason::new(ReasonCode::PoolFilling, cause).with_next(next));
            }
        }
        space.data_bytes = data_bytes;
    }
}
