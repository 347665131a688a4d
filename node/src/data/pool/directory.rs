//! Replicas as files in a directory.
//!
//! The directory may be the mount point of a file system that is not mounted. A marker file tells that case from a
//! pool that has lost its replicas, and nothing is created or considered deleted without it.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use proto::id::ReplicaId;

use super::{Purpose, blocking};
use crate::data::{ReplicaProblem, ReplicaSpec};
use crate::lvm::tags::Owner;
use crate::store::file::{self, Usage};
use crate::store::{self, FilePair, FileProblem, Found, IoMode};

/// The timeout for checking that a pool's directory exists.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(in crate::data) struct DirectoryPool {
    name: String,
    path: PathBuf,
    io: IoMode,
    /// The marker file's contents.
    mark: String,
    /// A replica was opened here, so the marker must exist before another one is created.
    used: AtomicBool,
    /// A replica and the marker were both missing at the last check.
    unmounted: AtomicBool,
    /// Creations and deletions take turns, because each may write the marker.
    changing: tokio::sync::Mutex<()>,
}

impl DirectoryPool {
    pub(super) async fn start(name: &str, path: PathBuf, io: IoMode, owner: Owner) -> Self {
        let dir = path.clone();
        let make = move || DirBuilder::new().recursive(true).mode(0o700).create(dir);
        let failure = match tokio::time::timeout(DISK_TIMEOUT, tokio::task::spawn_blocking(make)).await {
            Ok(Ok(made)) => made.err().map(|error| error.to_string()),
            _ => Some("the disk does not respond".to_owned()),
        };
        if let Some(error) = failure {
            tracing::error!(pool = %name, path = %path.display(), %error, "cannot use the pool");
        }
        Self {
            name: name.to_owned(),
            path,
            io,
            mark: format!("pool {name} of node {} of cluster {}\n", owner.node, owner.cluster),
            used: AtomicBool::new(false),
            unmounted: AtomicBool::new(false),
            changing: tokio::sync::Mutex::default(),
        }
    }

    pub(in crate::data) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) async fn files(
        &self,
        spec: &ReplicaSpec,
        purpose: Purpose,
    ) -> Result<(FilePair, Found), ReplicaProblem> {
        let _turn = self.changing.lock().await;
        let Purpose::Open { may_rebuild } = purpose else {
            if self.used.load(Ordering::Acquire) || self.unmounted.load(Ordering::Acquire) {
                self.must_be_mounted().await?;
            }
            return self.open(spec, true).await;
        };
        let opened = self.open(spec, false).await;
        let Err(ReplicaProblem::Files(FileProblem::Missing { path })) = &opened else { return opened };
        let mounted = self.must_be_mounted().await;
        if !may_rebuild {
            return opened;
        }
        mounted?;
        tracing::error!(replica = %spec.replica, pool = %spec.pool, path = %path.display(),
            "the replica is lost; recreating it for a resync");
        self.open(spec, true).await
    }

    pub(super) async fn delete(&self, replica: ReplicaId, created: bool) -> Result<(), ReplicaProblem> {
        let _turn = self.changing.lock().await;
        let dir = self.path.clone();
        let found = blocking(move || file::delete(&dir, replica)).await?;
        if created && !found {
            self.must_be_mounted().await?;
        }
        Ok(())
    }

    /// `None` if the pool is not mounted or cannot be measured.
    pub(super) async fn usage(&self) -> Option<Usage> {
        if self.unmounted.load(Ordering::Acquire) && self.must_be_mounted().await.is_err() {
            return None;
        }
        let dir = self.path.clone();
        let usage = tokio::task::spawn_blocking(move || file::usage(&dir)).await;
        let warn = |error: &io::Error| {
            tracing::warn!(pool = %self.name, path = %self.path.display(), %error, "cannot measure the pool");
        };
        usage.unwrap_or_else(|error| Err(io::Error::other(error))).inspect_err(warn).ok()
    }

    async fn open(&self, spec: &ReplicaSpec, create: bool) -> Result<(FilePair, Found), ReplicaProblem> {
        let (dir, io, mark) = (self.path.clone(), self.io, self.mark.clone());
        let (store_spec, create) = (spec.store_spec(), create.then_some(spec.layout));
        let open = move || {
            let files = store::open_in_directory(&dir, &store_spec, io, create)?;
            let marked = file::mark(&dir, &mark);
            if let Err(problem) = &marked {
                tracing::warn!(%problem, "cannot write the pool's marker file");
            }
            // If a process was killed after a failed sync and before it reopened the replica, the page cache holds
            // clean pages that are not on the disk. No later sync would write them.
            files.0.drop_cache();
            Ok((files, marked.is_ok()))
        };
        let (files, marked) = blocking(open).await?;
        self.used.fetch_or(marked, Ordering::AcqRel);
        Ok(files)
    }

    async fn must_be_mounted(&self) -> Result<(), ReplicaProblem> {
        let (dir, mark) = (self.path.clone(), self.mark.clone());
        let checked = blocking(move || file::must_be_marked(&dir, &mark)).await;
        self.unmounted.store(checked.is_err(), Ordering::Release);
        checked
    }
}
