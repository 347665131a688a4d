//! Searches a node's pools for the replicas of a cluster, without the cluster's metadata.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use node_metadata::Metadata;
use node_store::lvm::command::{Lvm, LvmError};
use node_store::lvm::plan::Step;
use node_store::lvm::tags::Owner;
use node_store::lvm::{Facts, Settings, Target};
use node_store::store::offline::{Label, replica_path};

use super::report::FoundReplica;
use crate::daemon::config::NodeConfig;

/// Where a pool keeps its replicas.
#[derive(Clone, Debug)]
pub enum Place {
    Directory(PathBuf),
    Lvm(Target),
}

/// A node's pools by name: those in its configuration, as `add-pool` and `remove-pool` have changed
/// them.
pub fn pools(config: &NodeConfig, metadata: &Metadata) -> BTreeMap<String, Place> {
    let mut pools = BTreeMap::new();
    for pool in &config.pools {
        pools.insert(
            pool.name.clone(),
            pool.lvm_target()
                .map_or_else(|| Place::Directory(pool.path.clone()), Place::Lvm),
        );
    }
    for change in metadata
        .membership()
        .pool_changes
        .iter()
        .filter(|change| change.node == config.id)
    {
        let place = change.added.as_ref().and_then(|added| {
            if added.lvm {
                added.location.parse().ok().map(Place::Lvm)
            } else {
                Some(Place::Directory(added.location.clone().into()))
            }
        });
        match place {
            Some(place) => pools.insert(change.name.clone(), place),
            None => pools.remove(&change.name),
        };
    }
    pools
}

/// The replicas of `owner` in these pools, and a sentence for each pool or replica that cannot be
/// read.
pub async fn search(
    pools: &BTreeMap<String, Place>,
    owner: Owner,
) -> (Vec<FoundReplica>, Vec<String>) {
    let mut found = Vec::new();
    let mut problems = Vec::new();
    for (name, place) in pools {
        let paths = paths(name.clone(), place.clone(), owner)
            .await
            .map_err(|why| problems.push(format!("pool {name}: {why}")));
        for (pool, path) in paths.unwrap_or_default() {
            let read = tokio::task::spawn_blocking(move || Label::read(&path));
            match read.await.expect("the task does not panic") {
                Ok(label) if label.superblock.ids.cluster != owner.cluster => {}
                Ok(label) if label.superblock.history.is_some() && label.catalogue.is_none() => {
                    problems.push(format!(
                        "replica {}: its catalogue is damaged",
                        label.superblock.ids.replica
                    ));
                }
                Ok(label) => found.push(FoundReplica {
                    node: owner.node,
                    pool,
                    label,
                }),
                Err(problem) => problems.push(problem.to_string()),
            }
        }
    }
    (found, problems)
}

/// Why a pool's replicas cannot be listed.
#[derive(Debug, thiserror::Error)]
enum ListError {
    #[error("{}: {source}", dir.display())]
    Directory {
        dir: PathBuf,
        source: std::io::Error,
    },
    #[error(transparent)]
    Lvm(#[from] LvmError),
}

/// The path of each replica, with the name under which the cluster knows its pool.
async fn paths(
    name: String,
    place: Place,
    owner: Owner,
) -> Result<BTreeSet<(String, PathBuf)>, ListError> {
    let target = match place {
        Place::Lvm(target) => target,
        Place::Directory(dir) => {
            let list = move || {
                let files = std::fs::read_dir(&dir)
                    .map_err(|source| ListError::Directory { dir, source })?;
                Ok(files
                    .flatten()
                    .filter_map(|file| Some((name.clone(), replica_path(&file.path())?)))
                    .collect())
            };
            return tokio::task::spawn_blocking(list)
                .await
                .expect("the task does not panic");
        }
    };
    let lvm = Lvm::new(target.clone());
    let report = lvm.report().await?;
    let settings = Settings {
        name,
        target,
        owner,
        capacity: None,
    };
    let volumes = Facts {
        settings: &settings,
        report: &report,
        placed: &[],
    }
    .own_volumes();
    let inactive: Vec<_> = volumes
        .iter()
        .filter(|(_, it)| !it.active)
        .map(|(_, it)| it.name.clone())
        .collect();
    if !inactive.is_empty() {
        lvm.apply(&Step::Activate(inactive)).await?;
    }
    Ok(volumes
        .into_iter()
        .map(|(pool, volume)| (pool, report.device_path(&volume.name)))
        .collect())
}
