//! Rescues open replicas whose files another program has tampered with.
//!
//! A displaced file is always copied back from its open descriptor, although the other replicas
//! could rebuild it. The same clean-up job may have run on every node, and no node can know that
//! another will keep its copy.

use std::sync::Arc;
use std::time::Duration;

use proto_base::id::ReplicaId;
use tokio::sync::oneshot;

use super::{DataPlane, ReplicaProblem, ReplicaSpec};
use crate::data::pool::{Backend, DirectoryPool, blocking};
use crate::data::shard::{Command, How};
use crate::store::{FilePair, FileProblem, ReplicaFiles, Tampering};

/// How long a closed replica waits to be evicted, in steps that also let this node's metadata catch
/// up.
const EVICTION_STEP: Duration = Duration::from_secs(2);
const EVICTION_STEPS: u32 = 3;
/// An overwritten file is reopened once it has not changed for one step, or after all the steps.
const QUIET_STEP: Duration = Duration::from_secs(1);
const QUIET_STEPS: u32 = 3_600;
/// How long a stopping node waits for the last inspection of a pool.
const EXIT_INSPECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a replica's contents may be discarded, according to the metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// It may hold the only copy of some writes.
    Needed,
    /// It is one of several in-sync replicas of an open volume, so closing it should get it
    /// evicted.
    Evictable,
    /// It is neither in sync nor awaited. The last in-sync replica is never evicted (R2), so
    /// another one has the data.
    Evicted,
}

#[doc(hidden)]
impl DataPlane {
    /// The files of the open replicas in `pool`.
    pub fn open_files(&self, pool: &str) -> Vec<(ReplicaId, Arc<FilePair>)> {
        let mut all = self.opened.lock().expect("not poisoned");
        all.retain(|_, (_, files)| files.is_open());
        let here = all.iter().filter(|(_, (name, _))| name == pool);
        here.filter_map(|(replica, (_, files))| Some((*replica, files.upgrade()?)))
            .collect()
    }

    pub fn directory(&self, pool: &str) -> Option<&Arc<DirectoryPool>> {
        match &self.pool(pool).ok()?.backend {
            Backend::Directory(pool) => Some(pool),
            Backend::Lvm(_) | Backend::Memory(_) => None,
        }
    }

    /// Closes a replica that was tampered with, and leaves files that
    /// [`open_replica`](Self::open_replica) can open or recreate. Returns what was wrong, if
    /// anything still is.
    ///
    /// # Errors
    /// If displaced files cannot be put back. The replica then continues on its open files.
    pub async fn rescue_replica(
        &self,
        spec: &ReplicaSpec,
        need: impl Fn() -> Need,
    ) -> Result<Option<Tampering>, ReplicaProblem> {
        let _lock = self.lock_replica(spec.replica).await;
        let files = self
            .open_files(&spec.pool)
            .into_iter()
            .find(|(replica, _)| *replica == spec.replica);
        let (Some((_, files)), Some(pool)) = (files, self.directory(&spec.pool)) else {
            return Ok(None);
        };
        if self.current_state(spec).await?.is_none() {
            return Ok(None);
        }
        let found = on(&files, |files| Ok(files.inspect())).await?;
        match found {
            None => {}
            Some(Tampering::Displaced) => self.put_back(spec, pool, files, need).await?,
            Some(Tampering::Overwritten) => {
                self.take_out_of_service(spec, "its file was overwritten")
                    .await?;
                ReplicaFiles::File(files.clone()).end_cache_generation();
                let mut last = None;
                for _ in 0..QUIET_STEPS {
                    let changed = on(&files, |files| Ok(files.changed_at())).await?;
                    if last.replace(changed) == Some(changed) {
                        break;
                    }
                    tokio::time::sleep(QUIET_STEP).await;
                }
            }
        }
        Ok(found)
    }

    async fn put_back(
        &self,
        spec: &ReplicaSpec,
        pool: &Arc<DirectoryPool>,
        files: Arc<FilePair>,
        need: impl Fn() -> Need,
    ) -> Result<(), ReplicaProblem> {
        let pool = pool.clone();
        on(&files, move |files| pool.reclaim(files)).await?;
        if need() == Need::Needed {
            on(&files, FilePair::check_restorable).await?;
        }
        self.take_out_of_service(spec, "its files are being restored")
            .await?;
        let Err(problem) = on(&files, FilePair::restore).await else {
            return close(files).await;
        };
        for _ in 0..EVICTION_STEPS {
            tokio::time::sleep(EVICTION_STEP).await;
            if need() == Need::Evicted && on(&files, FilePair::abandon).await.is_ok() {
                tracing::warn!(replica = %spec.replica, %problem, "cannot copy the open files; resynchronising instead");
                return close(files).await;
            }
        }
        self.open(spec, ReplicaFiles::File(files), How::Open)
            .await?;
        Err(problem)
    }

    /// Waits without a timeout: a close that completed later would drop the last descriptor of a
    /// deleted file.
    async fn take_out_of_service(
        &self,
        spec: &ReplicaSpec,
        reason: &str,
    ) -> Result<(), ReplicaProblem> {
        tracing::error!(volume = %spec.descriptor.name, replica = %spec.replica, pool = %spec.pool, reason,
            "closing the replica");
        let thread = self.thread(spec.volume);
        let (done, closed) = oneshot::channel();
        let refuse = Command::Refuse {
            spec: spec.clone(),
            reason: reason.to_owned(),
        };
        for command in [
            Command::Close {
                replica: spec.replica,
                done,
            },
            refuse,
        ] {
            thread
                .send(command)
                .await
                .map_err(|_| ReplicaProblem::Stopping)?;
        }
        closed.await.map_err(|_| ReplicaProblem::Stopping)
    }

    /// Like [`stop_and_wait`](Self::stop_and_wait), but then puts displaced files back, because a
    /// deleted file ends with the process. `stop_tasks` stops whatever else may be rescuing them.
    pub fn stop_and_restore(&self, stop_tasks: impl FnOnce()) {
        let pools = self
            .pools
            .iter()
            .filter_map(|pool| Some((self.directory(&pool.spec.name)?.clone(), pool)));
        let open: Vec<_> = pools
            .map(|(directory, pool)| (directory, self.open_files(&pool.spec.name)))
            .collect();
        stop_tasks();
        self.stop_and_wait();
        // Each pool has a thread, and a hung disk must not keep the process from exiting.
        let inspections = open.into_iter().map(|(pool, mut files)| {
            let (done, displaced) = std::sync::mpsc::channel();
            std::thread::spawn(move || {
                files.retain(|(_, files)| files.inspect() == Some(Tampering::Displaced));
                _ = done.send(files);
            });
            (pool, displaced)
        });
        for (pool, displaced) in inspections.collect::<Vec<_>>() {
            for (replica, files) in displaced
                .recv_timeout(EXIT_INSPECTION_TIMEOUT)
                .unwrap_or_default()
            {
                match pool.reclaim(&files).and_then(|()| files.restore()) {
                    Ok(()) => {
                        tracing::warn!(%replica, "restored the replica's files before exiting")
                    }
                    Err(problem) => {
                        tracing::error!(%replica, %problem, "cannot restore the replica's files")
                    }
                }
            }
        }
    }
}

async fn on<T: Send + 'static>(
    files: &Arc<FilePair>,
    work: impl FnOnce(&FilePair) -> Result<T, FileProblem> + Send + 'static,
) -> Result<T, ReplicaProblem> {
    let files = files.clone();
    blocking(move || work(&files)).await
}

/// Freeing the blocks of a large deleted file takes a while.
async fn close(files: Arc<FilePair>) -> Result<(), ReplicaProblem> {
    tokio::task::spawn_blocking(move || drop(files))
        .await
        .map_err(|_| ReplicaProblem::Stopping)
}
