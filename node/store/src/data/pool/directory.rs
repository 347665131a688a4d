//! Replicas as files in a directory.
//!
//! The directory may be the mount point of a file system that is not mounted. A marker file tells
//! that case from a pool that has lost its replicas, and nothing is created or considered deleted
//! without it.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use proto_base::id::ReplicaId;
use proto_base::supervisor::Supervisor;
use proto_cluster::cluster::{PoolDetail, Reason, ReasonCode};

use super::diagnosis::{self, CREATED, is_mount_point};
use super::ownership::{self, Marker};
use super::{PoolStat, Purpose, blocking};
use crate::data::{ReplicaProblem, ReplicaSpec};
use crate::lvm::tags::Owner;
use crate::store::file::{self, Usage};
use crate::store::lock::DirectoryLock;
use crate::store::{self, FilePair, FileProblem, Found, IfMissing, IoMode};

/// The timeout for checking that a pool's directory exists.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `status` mentions that replica files were tampered with.
const TAMPERING_SHOWN: Duration = Duration::from_secs(3_600);

/// Whether a pool's directory must be a mount point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mount {
    Required,
    Optional,
}

#[derive(Debug)]
pub struct DirectoryPool {
    path: PathBuf,
    io: IoMode,
    mount: Mount,
    /// When replica files were last rescued, and what had been done to them.
    tampering: Mutex<Option<(Instant, &'static str)>>,
    /// The marker file's contents.
    mark: String,
    /// A replica was opened here, so the marker must exist before another one is created.
    used: AtomicBool,
    /// A replica and the marker were both missing at the last check.
    unmounted: AtomicBool,
    /// Creations and deletions take turns, because each may write the marker.
    changing: tokio::sync::Mutex<()>,
    claim: Arc<Claim>,
}

/// The pool's hold on its directory.
#[derive(Debug, Default)]
struct Claim {
    /// Held while the directory is examined, which a hung disk can prolong.
    renewing: Mutex<()>,
    lock: Mutex<Option<DirectoryLock>>,
    is_released: AtomicBool,
}

impl Claim {
    /// Takes or keeps the directory that is at `dir` now. Blocks.
    fn renew(&self, dir: &Path, mark: &str) -> Result<(), FileProblem> {
        let _turn = self.renewing.lock().expect("not poisoned");
        let held = self.lock.lock().expect("not poisoned").take();
        let renewed = ownership::claim(dir, mark, held)?;
        let mut lock = self.lock.lock().expect("not poisoned");
        *lock = if self.is_released.load(Ordering::Acquire) {
            drop(renewed);
            None
        } else {
            renewed
        };
        Ok(())
    }
}

impl DirectoryPool {
    pub(super) async fn start(
        name: &str,
        path: PathBuf,
        io: IoMode,
        mount: Mount,
        owner: Owner,
    ) -> Self {
        let dir = path.clone();
        let make = move || {
            ownership::check_path(&dir).map_err(io::Error::other)?;
            store::discard_partial_copies(&dir);
            if mount == Mount::Required || dir.is_dir() {
                return Ok(());
            }
            create_directory(&dir)?;
            // The file keeps the warning alive across restarts.
            std::fs::write(dir.join(CREATED), "")
        };
        let failure =
            match tokio::time::timeout(DISK_TIMEOUT, tokio::task::spawn_blocking(make)).await {
                Ok(Ok(created)) => created.err().map(|error| error.to_string()),
                _ => Some("the disk does not respond".to_owned()),
            };
        if let Some(error) = failure {
            tracing::error!(pool = %name, path = %path.display(), %error, "cannot use the pool");
        }
        Self {
            path,
            io,
            mount,
            tampering: Mutex::default(),
            mark: Marker {
                pool: name.to_owned(),
                owner,
            }
            .text(),
            used: AtomicBool::new(false),
            unmounted: AtomicBool::new(false),
            changing: tokio::sync::Mutex::default(),
            claim: Arc::default(),
        }
    }

    pub(super) fn release(&self) {
        self.claim.is_released.store(true, Ordering::Release);
        self.claim.lock.lock().expect("not poisoned").take();
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(super) async fn files(
        &self,
        spec: &ReplicaSpec,
        purpose: Purpose,
    ) -> Result<(FilePair, Found), ReplicaProblem> {
        let _turn = self.changing.lock().await;
        self.must_be_mount_point().await?;
        let Purpose::Open { may_rebuild } = purpose else {
            if self.used.load(Ordering::Acquire) || self.unmounted.load(Ordering::Acquire) {
                self.must_be_mounted().await?;
            }
            self.must_own().await?;
            return self.open(spec, IfMissing::Create).await;
        };
        let opened = self.open(spec, IfMissing::Fail).await;
        let Err(ReplicaProblem::Files(FileProblem::Missing { path })) = &opened else {
            return opened;
        };
        let mounted = self.must_be_mounted().await;
        if !may_rebuild {
            return opened;
        }
        mounted?;
        self.must_own().await?;
        tracing::error!(replica = %spec.replica, pool = %spec.pool, path = %path.display(),
            "the replica is lost; recreating it for a resync");
        self.open(spec, IfMissing::Create).await
    }

    pub(super) async fn delete(
        &self,
        replica: ReplicaId,
        created: bool,
    ) -> Result<(), ReplicaProblem> {
        let _turn = self.changing.lock().await;
        let dir = self.path.clone();
        let found = blocking(move || file::delete(&dir, replica)).await?;
        if created && !found {
            self.must_be_mounted().await?;
        }
        Ok(())
    }

    /// `None` if the pool is not mounted, belongs to another pool, or cannot be measured.
    pub(super) async fn usage(&self) -> Option<Usage> {
        self.must_be_mount_point().await.ok()?;
        if self.unmounted.load(Ordering::Acquire) && self.must_be_mounted().await.is_err() {
            return None;
        }
        self.must_own().await.ok()?;
        let dir = self.path.clone();
        // `examine` reports why a pool cannot be measured.
        tokio::task::spawn_blocking(move || file::usage(&dir))
            .await
            .ok()?
            .ok()
    }

    /// The pool's problems and notes. `placed` is the size of its replicas when fully written.
    pub async fn examine(self: Arc<Self>, stat: PoolStat, placed: u64) -> PoolDetail {
        let examine = move || {
            let is_suspect = self.unmounted.load(Ordering::Acquire);
            let identity = ownership::check_path(&self.path)
                .and_then(|()| check_mount_point(&self.path, self.mount))
                .and_then(|()| {
                    if is_suspect {
                        file::must_be_marked(&self.path, &self.mark)
                    } else {
                        Ok(())
                    }
                })
                .and_then(|()| self.claim.renew(&self.path, &self.mark));
            let mut detail = diagnosis::examine(&self.path, identity, &stat, placed);
            let tampering = *self.tampering.lock().expect("not poisoned");
            if let Some((_, what)) = tampering.filter(|(at, _)| at.elapsed() < TAMPERING_SHOWN) {
                let cause = format!(
                    "replica files were {what} under the running node in the last hour, and have been restored"
                );
                let log = Supervisor::current().log_command("md99-node");
                let next = format!("stop the program that did it; `{log}` has the time");
                detail.add_note(Reason::new(ReasonCode::PoolTampered, cause).with_next(next));
            }
            detail
        };
        tokio::task::spawn_blocking(examine)
            .await
            .unwrap_or_default()
    }

    pub fn note_tampering(&self, what: &'static str) {
        *self.tampering.lock().expect("not poisoned") = Some((Instant::now(), what));
    }

    /// Checks that the displaced `files` may be put back. If they were deleted from this very file
    /// system, a missing directory or marker went with them, and is recreated. Blocks.
    pub(in crate::data) fn reclaim(&self, files: &FilePair) -> Result<(), FileProblem> {
        check_mount_point(&self.path, self.mount)?;
        match file::must_be_marked(&self.path, &self.mark) {
            Err(FileProblem::Unmounted { .. }) if files.was_deleted_here() => {
                create_directory(&self.path).map_err(|source| FileProblem::Io {
                    path: self.path.clone(),
                    source,
                })?;
                file::mark(&self.path, &self.mark)
            }
            marked => marked,
        }
    }

    /// Existing replicas open without this check, because their own files say what they are, and
    /// are locked (R1).
    async fn must_own(&self) -> Result<(), ReplicaProblem> {
        let claim = self.claim.clone();
        let dir = self.path.clone();
        let mark = self.mark.clone();
        blocking(move || claim.renew(&dir, &mark)).await
    }

    async fn must_be_mount_point(&self) -> Result<(), ReplicaProblem> {
        let dir = self.path.clone();
        if self.mount == Mount::Required {
            blocking(move || check_mount_point(&dir, Mount::Required)).await
        } else {
            Ok(())
        }
    }

    async fn open(
        &self,
        spec: &ReplicaSpec,
        if_missing: IfMissing,
    ) -> Result<(FilePair, Found), ReplicaProblem> {
        let dir = self.path.clone();
        let io = self.io;
        let mark = self.mark.clone();
        let store_spec = spec.store_spec();
        let create = (if_missing == IfMissing::Create).then_some(spec.layout);
        let open = move || {
            let files = store::open_in_directory(&dir, &store_spec, io, create)?;
            let marked = file::mark(&dir, &mark);
            if let Err(problem) = &marked {
                tracing::warn!(%problem, "cannot write the pool's marker file");
            }
            // If a process was killed after a failed sync and before it reopened the replica, the
            // page cache holds clean pages that are not on the disk. No later sync would write
            // them.
            files.0.drop_cache();
            Ok((files, marked.is_ok()))
        };
        let (files, marked) = blocking(open).await?;
        self.used.fetch_or(marked, Ordering::AcqRel);
        Ok(files)
    }

    async fn must_be_mounted(&self) -> Result<(), ReplicaProblem> {
        let dir = self.path.clone();
        let mark = self.mark.clone();
        let checked = blocking(move || file::must_be_marked(&dir, &mark)).await;
        self.unmounted.store(checked.is_err(), Ordering::Release);
        checked
    }
}

fn check_mount_point(dir: &Path, mount: Mount) -> Result<(), FileProblem> {
    if mount == Mount::Required && !is_mount_point(dir) {
        Err(FileProblem::NotMountPoint {
            path: dir.to_owned(),
        })
    } else {
        Ok(())
    }
}

/// Creates `dir` and its parents durably.
pub fn create_directory(dir: &Path) -> io::Result<()> {
    let missing = dir.ancestors().take_while(|dir| !dir.exists()).count();
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    dir.canonicalize()?
        .ancestors()
        .skip(1)
        .take(missing)
        .try_for_each(|parent| std::fs::File::open(parent)?.sync_all())
}
