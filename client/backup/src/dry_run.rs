//! Says what a deletion or pruning would remove. The real steps run on a store that keeps their
//! changes in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use proto_base::id::ClusterId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::format::names::Name;
use crate::prune::Compaction;
use crate::store::{Object, Store};
use crate::{BackupId, Coordinator, Error, Progress, Pruned, Reply, Repository};

/// A pruning job that is not to run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct PruneQuery {
    /// The cluster whose data is pruned.
    pub cluster: ClusterId,
    pub delete: Option<(ClusterId, BackupId)>,
    pub force: bool,
}

/// What that job would do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrunePlan {
    /// Each volume of the backups to delete, as `VOLUME@ID`. A damaged marker has only its id.
    pub deleted: Vec<String>,
    /// The ids of the deleted backups whose data would be freed.
    pub pruned: Vec<String>,
    /// The ids of the deleted backups whose data would stay, because it is in use.
    pub held: Vec<String>,
    pub deleted_packs: u64,
    pub compacted_packs: u64,
    /// The share of compacted packs is an estimate.
    pub freed_bytes: u64,
}

impl Repository {
    /// Writes and deletes nothing. The job would also delete the `expired` backups. `running` and
    /// `holds` are as in [`Coordinator`].
    pub fn plan_pruning(
        &self,
        query: PruneQuery,
        expired: Vec<BackupId>,
        running: BTreeSet<BackupId>,
        holds: BTreeSet<(BackupId, Uuid)>,
    ) -> Reply<'_, PrunePlan> {
        Box::pin(async move {
            let overlay = Arc::new(Overlay {
                store: self.store.clone(),
                changes: Mutex::default(),
            });
            let mut repository = self.clone();
            repository.store = overlay.clone();
            let mut deleted = Vec::new();
            let mut doomed: Vec<(ClusterId, BackupId)> =
                expired.into_iter().map(|id| (query.cluster, id)).collect();
            doomed.extend(query.delete);
            for (cluster, id) in doomed {
                match self.marker(cluster, id).await {
                    Ok(backup) => {
                        deleted.extend((0..backup.volumes.len()).map(|at| backup.name(at)))
                    }
                    Err(error) if error.is_damage() => deleted.push(id.to_string()),
                    Err(error) => return Err(error),
                }
                repository.delete(cluster, id, query.force).await?;
            }
            // B1: the space of another cluster's backup is freed by that cluster.
            let mut result = Pruned::default();
            if query
                .delete
                .is_none_or(|(cluster, _)| cluster == query.cluster)
            {
                let jobs = Jobs { running, holds };
                let progress = Progress::default();
                result = repository
                    .prune_packs(query.cluster, &jobs, &progress, Compaction::Estimate)
                    .await?;
            }
            let marker = |path: &String| match Name::parse(path) {
                Some((_, Name::Marker(id))) => Some(id.to_string()),
                _ => None,
            };
            let pruned: Vec<String> = overlay.changes().keys().filter_map(marker).collect();
            let Pruned {
                deleted_packs,
                compacted_packs,
                freed_bytes,
                held_backups,
                ..
            } = result;
            let held = held_backups.iter().map(BackupId::to_string).collect();
            Ok(PrunePlan {
                deleted,
                pruned,
                held,
                deleted_packs,
                compacted_packs,
                freed_bytes,
            })
        })
    }
}

/// The cluster's jobs at one moment, for work that keeps no checkpoint.
#[derive(Default)]
pub(crate) struct Jobs {
    running: BTreeSet<BackupId>,
    holds: BTreeSet<(BackupId, Uuid)>,
}

impl Coordinator for Jobs {
    fn load(&self) -> Reply<'_, Option<String>> {
        Box::pin(async { Ok(None) })
    }

    fn save<'a>(&'a self, _: Option<&'a str>, _: &'a str) -> Reply<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    fn running(&self) -> Reply<'_, BTreeSet<BackupId>> {
        Box::pin(async move { Ok(self.running.clone()) })
    }

    fn reader_holds(&self) -> Reply<'_, BTreeSet<(BackupId, Uuid)>> {
        Box::pin(async move { Ok(self.holds.clone()) })
    }
}

/// The written objects by path. `None` stands for a deleted object.
type Changes = BTreeMap<String, Option<Bytes>>;

/// Only reads the store below it.
struct Overlay {
    store: Arc<dyn Store>,
    changes: Mutex<Changes>,
}

impl Overlay {
    fn changes(&self) -> MutexGuard<'_, Changes> {
        self.changes.lock().expect("no holder of the lock panics")
    }
}

impl Store for Overlay {
    fn put<'a>(&'a self, path: &'a str, bytes: Bytes) -> Reply<'a, ()> {
        self.changes().insert(path.to_owned(), Some(bytes));
        Box::pin(async { Ok(()) })
    }

    fn get<'a>(&'a self, path: &'a str, range: Range<u64>) -> Reply<'a, Bytes> {
        let Some(changed) = self.changes().get(path).cloned() else {
            return self.store.get(path, range);
        };
        Box::pin(async move {
            let bytes = changed.ok_or_else(|| Error::Missing(path.to_owned()))?;
            let len = bytes.len() as u64;
            Ok(bytes.slice(range.start.min(len) as usize..range.end.min(len) as usize))
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<Object>> {
        Box::pin(async move {
            let mut objects = self.store.list(folder).await?;
            let changes = self.changes().clone();
            objects.retain(|object| !changes.contains_key(&object.path));
            let unix_s = crate::now_unix_ms() / 1_000;
            let prefix = format!("{folder}/");
            for (path, bytes) in changes {
                if let Some(bytes) = bytes
                    && path.starts_with(&prefix)
                {
                    objects.push(Object {
                        path,
                        size: bytes.len() as u64,
                        unix_s,
                    });
                }
            }
            Ok(objects)
        })
    }

    fn delete<'a>(&'a self, path: &'a str) -> Reply<'a, ()> {
        self.changes().insert(path.to_owned(), None);
        Box::pin(async { Ok(()) })
    }
}
