//! Starts and stops the data plane, and creates, opens and deletes replicas.

mod conversion;
mod rescue;
mod sample;
#[cfg(test)]
mod tests;
mod threads;

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use proto_base::id::{ClusterId, Incarnation, MirrorId, NodeId, ReplicaId, VolumeId};
use proto_base::limits::{BLOCK_SIZE, MAX_MIRROR_SIZE};
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot, watch};

#[doc(hidden)]
pub use self::rescue::Need;
pub use self::sample::DiskSample;
use self::threads::ThreadWork;
use super::budget::Rank;
use super::pool::{self, Backend, LvmPool, LvmProblem, Pool, PoolList, Purpose, blocking};
pub use super::pool::{PoolPlace, PoolSpec, PoolStat};
use super::shard::{Command, Failed, How, MirrorThread, ShardConfig, Sweeps};
use super::shared_budget::Budgets;
use super::{Trust, server, thread_of};
use crate::lvm::Placed;
use crate::lvm::tags::Owner;
pub use crate::released::{is_unmade, made_as};
use crate::replica::layout::{Layout, PAGE};
use crate::replica::{Create, DiskIo, OpenError, ReplicaIds};
use crate::store::{
    self, EngineKind, FileProblem, Found, LayoutVersion, ReplicaFiles, StoreSpec, VolumeDescriptor,
};

/// The block-map caches of all replicas get the host's memory divided by this, within the byte
/// limits that follow. One MiB of map describes 768 MiB of data, and random writes over a larger
/// range must read a map page first.
const MAP_MEMORY_DIVISOR: u64 = 32;
const MIN_MAP_BYTES: u64 = 32 << 20;
const MAX_MAP_BYTES: u64 = 1 << 30;
/// How long a data thread may take for a command.
const THREAD_TIMEOUT: Duration = Duration::from_secs(20);
/// Commands and connections queued for a data thread. Further senders wait.
const COMMANDS: usize = 64;

/// The configuration of the data plane.
#[derive(Debug)]
pub struct DataConfig {
    /// Where the replica protocol is served.
    pub listener: TcpListener,
    pub cluster: ClusterId,
    pub node: NodeId,
    /// A random number that is new in every process (R1).
    pub incarnation: Incarnation,
    pub pools: Vec<PoolSpec>,
    /// Data threads; `None`: as many as cores, at most four.
    pub threads: Option<usize>,
    pub engine: EngineKind,
}

/// A replica as the cluster's metadata defines it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSpec {
    pub cluster: ClusterId,
    pub volume: VolumeId,
    pub mirror: MirrorId,
    pub replica: ReplicaId,
    /// Its pool's name on this node.
    pub pool: String,
    /// A multiple of the block size.
    pub size_bytes: u64,
    /// The replica joins a mirror that has data, so it is created with every region dirty (R7).
    pub all_dirty: bool,
    /// Stored with the replica, so that the volume can be assembled without the cluster.
    pub descriptor: VolumeDescriptor,
    /// The layout to create it with in a directory. An existing replica keeps its own.
    pub layout: LayoutVersion,
}

impl ReplicaSpec {
    /// Its size in blocks.
    pub fn blocks(&self) -> u64 {
        self.size_bytes / BLOCK_SIZE
    }

    pub(super) fn store_spec(&self) -> StoreSpec {
        let ids = ReplicaIds {
            cluster: self.cluster,
            volume: self.volume,
            mirror: self.mirror,
            replica: self.replica,
        };
        StoreSpec {
            ids,
            blocks: self.blocks(),
            volume: self.descriptor.clone(),
        }
    }

    #[doc(hidden)]
    pub fn placed(&self) -> Placed {
        Placed {
            replica: self.replica,
            pool: self.pool.clone(),
            bytes: store::container_bytes(self.blocks()),
        }
    }

    /// The sizes may differ, because the metadata grows before the replica does.
    fn is_same(&self, other: &Self) -> bool {
        let ids = |s: &Self| (s.cluster, s.volume, s.mirror, s.replica);
        ids(self) == ids(other)
    }
}

/// The state of a replica on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    Opening,
    Open,
    /// The replica had a disk error or failed an internal check, and is reopened after a pause.
    Faulted {
        reason: String,
    },
    /// The replica cannot be opened.
    Refused {
        reason: String,
    },
}

/// A replica on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    pub spec: ReplicaSpec,
    pub state: ReplicaState,
    pub dirty_regions: u64,
    pub suspect_regions: u64,
}

/// Why the data plane did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("listener: {0}")]
    Listener(io::Error),
    #[error("data thread: {0}")]
    Thread(io::Error),
    #[error("disk engine: {0}")]
    Engine(io::Error),
}

/// Why a replica could not be created, opened or deleted.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaProblem {
    #[error("this node has no pool {0}")]
    UnknownPool(String),
    #[error("a size of {0} bytes is out of range or not a multiple of the block size")]
    Size(u64),
    #[error("replica {replica} already exists with a different definition: {found:?}")]
    Other {
        replica: ReplicaId,
        found: Box<ReplicaSpec>,
    },
    #[error(transparent)]
    Files(#[from] FileProblem),
    #[error(transparent)]
    Lvm(#[from] LvmProblem),
    #[error("replica {replica} in pool {pool}: {error}")]
    Open {
        replica: ReplicaId,
        pool: String,
        error: OpenError,
    },
    #[error("the replica's data thread does not respond; a disk may be hung")]
    Hangs,
    #[error("the data plane is stopping")]
    Stopping,
}

/// The data plane of a storage node. Dropping it stops it, as [`shutdown`](Self::shutdown) does,
/// but blocks.
#[derive(Debug)]
pub struct DataPlane {
    cluster: ClusterId,
    addr: SocketAddr,
    pools: PoolList,
    budgets: Budgets,
    threads: Vec<mpsc::Sender<Command>>,
    stop: watch::Sender<bool>,
    handles: Mutex<Vec<JoinHandle<()>>>,
    /// Accepts connections. It is not on a data thread, so that a hung disk cannot keep connections
    /// from the other threads.
    accepting: tokio::task::JoinHandle<()>,
    /// A lock for each replica that is being created, opened or deleted. A hung disk holds up no
    /// other replica.
    locks: Mutex<BTreeMap<ReplicaId, Weak<tokio::sync::Mutex<()>>>>,
    /// The pool and the files of each replica that has been opened. The data threads own the files.
    opened: Mutex<BTreeMap<ReplicaId, (String, store::Watched)>>,
}

impl DataPlane {
    /// Starts the data threads and listens. Replicas are opened by
    /// [`open_replica`](Self::open_replica); until then they are unknown.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(config: DataConfig) -> Result<Self, StartError> {
        Self::start_with(config, Trust::default()).await
    }

    /// Like [`start`](Self::start), but `trust` secures and limits the connections.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start_with(mut config: DataConfig, trust: Trust) -> Result<Self, StartError> {
        let pools = PoolList::default();
        config.pools.sort_by(|a, b| a.name.cmp(&b.name));
        for spec in config.pools {
            pools.push(
                Pool::start(
                    spec,
                    Owner {
                        cluster: config.cluster,
                        node: config.node,
                    },
                )
                .await,
            );
        }
        config
            .listener
            .set_nonblocking(true)
            .map_err(StartError::Listener)?;
        let addr = config.listener.local_addr().map_err(StartError::Listener)?;
        let n = proto_frame::runtime::workers::configure(config.threads);
        let (stop, stopped) = watch::channel(false);
        let cluster = config.cluster;
        let incarnation = config.incarnation;
        let engine = config.engine;
        let spare_threads = if n > 1 { n } else { 0 };
        let (mirror_threads, inboxes): (Vec<_>, Vec<_>) =
            (0..spare_threads).map(|_| MirrorThread::new()).unzip();
        let shard_config = ShardConfig {
            threads: n,
            cluster,
            trust: trust.clone(),
            incarnation,
            mirror_threads,
            map_pages: map_pages() / n,
            sweeps: Sweeps::default(),
            budgets: Budgets::new(),
        };
        let (threads, commands): (Vec<_>, Vec<_>) = (0..n).map(|_| mpsc::channel(COMMANDS)).unzip();
        let listener =
            tokio::net::TcpListener::from_std(config.listener).map_err(StartError::Listener)?;
        let accepting = server::start(listener, cluster, trust, threads.clone());
        let plane = Self {
            cluster,
            addr,
            pools,
            budgets: shard_config.budgets.clone(),
            threads,
            stop,
            handles: Mutex::default(),
            accepting,
            locks: Mutex::default(),
            opened: Mutex::default(),
        };
        for (i, commands) in commands.into_iter().enumerate() {
            let config = shard_config.clone();
            let stopped = stopped.clone();
            let work = ThreadWork::Data(Box::new(config), commands, stopped);
            plane.spawn(format!("md99-data-{i}"), engine, work).await?;
        }
        // Dropping the plane after a failure waits for the mirror threads, and so for these handles.
        drop(shard_config);
        for (i, inbox) in inboxes.into_iter().enumerate() {
            let work = ThreadWork::Mirror(inbox);
            plane
                .spawn(format!("md99-mirror-{i}"), engine, work)
                .await?;
        }
        Ok(plane)
    }

    /// The listening address.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The cluster it serves.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Creates a replica durably and opens it. A complete existing replica is only opened, and an
    /// interrupted creation is repeated.
    ///
    /// # Errors
    /// [`ReplicaProblem`]. Another replica's files are never modified.
    pub async fn create_replica(&self, spec: ReplicaSpec) -> Result<(), ReplicaProblem> {
        let _lock = self.lock_replica(spec.replica).await;
        match self.current_state(&spec).await? {
            // The replica is not known to be durable until it is open.
            Some(ReplicaState::Opening) => return Err(ReplicaProblem::Hangs),
            Some(_) => return Ok(()),
            None => {}
        }
        let (files, found) = self.pool(&spec.pool)?.files(&spec, Purpose::Create).await?;
        // Until it has joined, an added replica must say that it holds nothing, or a forced
        // recovery could choose it.
        let new = if spec.all_dirty {
            Create::Lost
        } else {
            Create::Clean
        };
        let create = creation_mode(found, new);
        if !found.meta {
            return self.format_and_open(&spec, files, create).await;
        }
        match self.open(&spec, files.clone(), How::Open).await {
            Err(ReplicaProblem::Open { error, .. }) if holds_no_replica(&error) => {
                self.format_and_open(&spec, files, create).await
            }
            other => other,
        }
    }

    /// Opens an existing replica. If that fails, the replica's requests are refused.
    ///
    /// If its metadata or files are lost and `may_rebuild` returns true, the replica is recreated
    /// with every region dirty, and reports that to each attach. `may_rebuild` must confirm that
    /// the cluster's current metadata places the replica here. It is called with the replica's lock
    /// held, because the replica may be deleted until then.
    ///
    /// # Errors
    /// [`ReplicaProblem`].
    pub async fn open_replica(
        &self,
        spec: ReplicaSpec,
        may_rebuild: impl FnOnce() -> bool,
    ) -> Result<(), ReplicaProblem> {
        self.pool(&spec.pool)?;
        let _lock = self.lock_replica(spec.replica).await;
        if self.current_state(&spec).await?.is_some() {
            return Ok(());
        }
        let opened = self.open_or_rebuild(&spec, may_rebuild()).await;
        if let Err(problem) = &opened
            && !matches!(problem, ReplicaProblem::Hangs)
        {
            let refuse = Command::Refuse {
                spec: spec.clone(),
                reason: problem.to_string(),
            };
            self.thread(spec.volume)
                .send(refuse)
                .await
                .map_err(|_| ReplicaProblem::Stopping)?;
        }
        opened
    }

    async fn open_or_rebuild(
        &self,
        spec: &ReplicaSpec,
        may_rebuild: bool,
    ) -> Result<(), ReplicaProblem> {
        let (files, found) = self
            .pool(&spec.pool)?
            .files(spec, Purpose::Open { may_rebuild })
            .await?;
        // A recreated replica reports its loss at each attach until it has been resynchronised in
        // full (R6).
        let create = creation_mode(found, Create::Lost);
        let error = if found.meta {
            match self
                .open(spec, at_stored_size(&files, spec).await?, How::Open)
                .await
            {
                Err(ReplicaProblem::Open { error, .. }) => error,
                other => return other,
            }
        } else {
            OpenError::NoSuperblock { empty: true }
        };
        match error {
            error if may_rebuild && holds_no_replica(&error) => {
                tracing::error!(replica = %spec.replica, pool = %spec.pool, %error,
                    "the replica's metadata is lost; recreating it for a resync");
                if create == Create::Lost {
                    remove_leftover_area(&files).await;
                }
                self.format_and_open(spec, files, create).await
            }
            error => Err(ReplicaProblem::Open {
                replica: spec.replica,
                pool: spec.pool.clone(),
                error,
            }),
        }
    }

    /// Prepares the storage of a replica to grow to the size in `spec`. The replica itself does not
    /// change.
    ///
    /// # Errors
    /// [`ReplicaProblem`].
    pub async fn extend_storage(&self, spec: ReplicaSpec) -> Result<(), ReplicaProblem> {
        let _lock = self.lock_replica(spec.replica).await;
        match &self.pool(&spec.pool)?.backend {
            Backend::Directory(pool) => {
                let dir = pool.path().to_owned();
                blocking(move || store::check_room(&dir, spec.replica, spec.blocks())).await?;
            }
            Backend::Lvm(pool) => pool.extend(&spec.placed()).await?,
            Backend::Memory(_) => return Err(ReplicaProblem::Size(spec.size_bytes)),
        }
        Ok(())
    }

    /// Deletes a replica durably. Deleting it again succeeds. `created` means that the replica has
    /// existed, so its absence may mean that the pool is not mounted.
    ///
    /// # Errors
    /// [`ReplicaProblem`].
    pub async fn delete_replica(
        &self,
        volume: VolumeId,
        replica: ReplicaId,
        pool: &str,
        created: bool,
    ) -> Result<(), ReplicaProblem> {
        let pool = self.pool(pool)?;
        let _lock = self.lock_replica(replica).await;
        self.ask(volume, |done| Command::Retire { replica, done })
            .await?;
        pool.delete(replica, created).await
    }

    /// Measures every pool but the LVM pools. A pool that cannot be measured has nothing free.
    pub async fn pool_usage(&self) -> Vec<PoolStat> {
        pool::measure(&self.pools).await
    }

    /// Whether there is a pool of this name.
    pub fn has_pool(&self, name: &str) -> bool {
        self.pool(name).is_ok()
    }

    /// The directory of a pool, for messages.
    pub fn pool_path(&self, name: &str) -> Option<&Path> {
        Some(self.directory(name)?.path())
    }

    /// A replica's status, or `None` if it is not on this node.
    pub async fn replica(&self, volume: VolumeId, replica: ReplicaId) -> Option<ReplicaStatus> {
        self.ask(volume, |done| Command::Status { replica, done })
            .await
            .ok()
            .flatten()
    }

    /// The replicas of all data threads that are still running.
    pub async fn replicas(&self) -> Vec<ReplicaStatus> {
        let mut all = Vec::new();
        for thread in &self.threads {
            let (done, answer) = oneshot::channel();
            if thread.send(Command::List { done }).await.is_ok() {
                all.extend(answer.await.unwrap_or_default());
            }
        }
        all.sort_by_key(|status| status.spec.replica);
        all
    }

    /// Stops taking requests, drains those in flight, and syncs and closes every replica.
    pub async fn shutdown(&self) {
        self.accepting.abort();
        let _ = self.stop.send(true);
        let handles = std::mem::take(&mut *self.handles.lock().expect("not poisoned"));
        let joined = tokio::task::spawn_blocking(move || handles.into_iter().for_each(join));
        if let Err(error) = joined.await {
            tracing::error!(%error, "cannot join the data threads");
        }
        self.pools.iter().for_each(Pool::release);
    }

    /// As [`shutdown`](Self::shutdown), but blocks.
    pub fn stop_and_wait(&self) {
        self.accepting.abort();
        // This fails only if all threads have exited already.
        let _ = self.stop.send(true);
        std::mem::take(&mut *self.handles.lock().expect("not poisoned"))
            .into_iter()
            .for_each(join);
        self.pools.iter().for_each(Pool::release);
    }

    /// Waits until no other task creates, opens or deletes the replica.
    async fn lock_replica(&self, replica: ReplicaId) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock().expect("not poisoned");
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks
                .get(&replica)
                .and_then(Weak::upgrade)
                .unwrap_or_default();
            locks.insert(replica, Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    fn pool(&self, name: &str) -> Result<&Pool, ReplicaProblem> {
        self.pools
            .iter()
            .find(|pool| pool.serves(name))
            .ok_or_else(|| ReplicaProblem::UnknownPool(name.to_owned()))
    }

    fn thread(&self, volume: VolumeId) -> &mpsc::Sender<Command> {
        &self.threads[thread_of(volume, self.threads.len())]
    }

    async fn ask<T>(
        &self,
        volume: VolumeId,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Result<T, ReplicaProblem> {
        let (done, answer) = oneshot::channel();
        let asked = async {
            self.thread(volume)
                .send(command(done))
                .await
                .map_err(|_| ReplicaProblem::Stopping)?;
            answer.await.map_err(|_| ReplicaProblem::Stopping)
        };
        // The command may still take effect after a timeout. A retry finds that out.
        tokio::time::timeout(THREAD_TIMEOUT, asked)
            .await
            .unwrap_or(Err(ReplicaProblem::Hangs))
    }

    /// The replica's state, if it is open or will reopen by itself.
    async fn current_state(
        &self,
        spec: &ReplicaSpec,
    ) -> Result<Option<ReplicaState>, ReplicaProblem> {
        let size = spec.size_bytes;
        if size == 0 || !size.is_multiple_of(BLOCK_SIZE) || size > MAX_MIRROR_SIZE {
            return Err(ReplicaProblem::Size(size));
        }
        self.pool(&spec.pool)?;
        let replica = spec.replica;
        let Some(status) = self
            .ask(spec.volume, |done| Command::Status { replica, done })
            .await?
        else {
            return Ok(None);
        };
        match status.state {
            ReplicaState::Refused { .. } => Ok(None),
            state if status.spec.is_same(spec) => Ok(Some(state)),
            _ => Err(ReplicaProblem::Other {
                replica,
                found: Box::new(status.spec),
            }),
        }
    }

    /// The directory entries become durable first, then the empty metadata, then the superblock.
    /// See `docs/design/on-disk-format.md`.
    async fn format_and_open(
        &self,
        spec: &ReplicaSpec,
        files: ReplicaFiles,
        create: Create,
    ) -> Result<(), ReplicaProblem> {
        let mut how = How::Create(create);
        match &files {
            ReplicaFiles::Mem(files) => files.size(&Layout::new(spec.blocks()), true),
            ReplicaFiles::File(files) => {
                let files = files.clone();
                let store_spec = spec.store_spec();
                let keeps_log = blocking(move || {
                    files.format(&store_spec, create)?;
                    Ok(create == Create::Rebuilt && files.has_log_tail()?)
                });
                if keeps_log.await? {
                    how = How::RebuildAroundLog;
                }
            }
        }
        self.open(spec, files, how).await
    }

    async fn open(
        &self,
        spec: &ReplicaSpec,
        files: ReplicaFiles,
        how: How,
    ) -> Result<(), ReplicaProblem> {
        let asked = spec.clone();
        let watched = match &files {
            ReplicaFiles::File(files) => files.watch(),
            ReplicaFiles::Mem(_) => store::Watched::default(),
        };
        let guard = || {
            self.opened
                .lock()
                .expect("not poisoned")
                .insert(spec.replica, (spec.pool.clone(), watched.clone()))
        };
        let opened = self
            .ask(spec.volume, |done| Command::Open {
                spec: asked,
                files,
                how,
                done,
            })
            .await;
        if matches!(opened, Err(ReplicaProblem::Hangs)) {
            // The open may still complete, and a retry then finds the replica open.
            guard();
        }
        opened?.map_err(|failed| match failed {
            Failed::Open(error) => ReplicaProblem::Open {
                replica: spec.replica,
                pool: spec.pool.clone(),
                error,
            },
            Failed::Panicked(panic) => ReplicaProblem::Files(FileProblem::Io {
                path: spec.replica.to_string().into(),
                source: io::Error::other(panic),
            }),
            Failed::Closed => ReplicaProblem::Stopping,
        })?;
        // Later inspections compare the superblock with what this one finds.
        if let Some(files) = self.directory(&spec.pool).and_then(|_| watched.upgrade()) {
            blocking(move || Ok(files.inspect())).await?;
        }
        guard();
        Ok(())
    }
}

#[doc(hidden)]
impl DataPlane {
    /// Sets the percentage of a busy disk's time that background work gets.
    pub fn set_background_share(&self, percent: u64) {
        self.budgets.set_share(percent);
    }

    /// Runs `work` in a turn of the pool's background budget.
    pub async fn in_background(&self, pool: &str, work: impl Future<Output = ()>) {
        let turn = self.budgets.of(pool).turn(Rank::Upkeep).await;
        work.await;
        turn.end(0);
    }

    /// Brings the wrapped keys that are stored with an open replica up to date.
    pub async fn store_keys(&self, spec: &ReplicaSpec) -> Result<(), ReplicaProblem> {
        let _lock = self.lock_replica(spec.replica).await;
        let files = self
            .opened
            .lock()
            .expect("not poisoned")
            .get(&spec.replica)
            .and_then(|(_, files)| files.upgrade());
        let Some(files) = files else { return Ok(()) };
        let spec = spec.store_spec();
        blocking(move || files.store_keys(&spec)).await
    }

    /// Closes a replica whose device is damaged or gone, and refuses its requests until it is
    /// opened again.
    pub async fn evict_replica(
        &self,
        spec: ReplicaSpec,
        reason: String,
    ) -> Result<(), ReplicaProblem> {
        let replica = spec.replica;
        let _lock = self.lock_replica(replica).await;
        // The disk may have lost its write cache, so the replica must not reopen with its cache
        // counted as intact.
        store::forget_device(replica);
        if self.current_state(&spec).await?.is_none() {
            return Ok(());
        }
        tracing::error!(%replica, pool = %spec.pool, %reason, "closing the replica");
        let closed = self
            .ask(spec.volume, |done| Command::Close { replica, done })
            .await;
        store::forget_device(replica);
        closed?;
        self.thread(spec.volume)
            .send(Command::Refuse { spec, reason })
            .await
            .map_err(|_| ReplicaProblem::Stopping)
    }

    pub async fn open_pool(&self, spec: PoolSpec, owner: Owner) {
        self.pools.push(Pool::start(spec, owner).await);
    }

    /// Stops using a pool that holds no replica.
    pub fn close_pool(&self, name: &str) {
        self.pools.close(name);
    }

    pub fn lvm_pools(&self) -> impl Iterator<Item = &Arc<LvmPool>> {
        self.pools.iter().filter_map(|pool| match &pool.backend {
            Backend::Lvm(pool) => Some(pool),
            Backend::Directory(_) | Backend::Memory(_) => None,
        })
    }
}

impl Drop for DataPlane {
    fn drop(&mut self) {
        self.stop_and_wait();
    }
}

/// The files at the replica's own size, which is less than that in `spec` if the replica missed a
/// resize.
async fn at_stored_size(
    files: &ReplicaFiles,
    spec: &ReplicaSpec,
) -> Result<ReplicaFiles, ReplicaProblem> {
    let files = files.clone();
    let most_blocks = spec.blocks();
    blocking(move || files.at_stored_size(most_blocks)).await
}

/// Frees the snapshot area of a replica whose container is lost. A failure only wastes space until
/// the next snapshot.
async fn remove_leftover_area(files: &ReplicaFiles) {
    let ReplicaFiles::File(files) = files.clone() else {
        return;
    };
    if let Ok(Err(error)) =
        tokio::task::spawn_blocking(move || files.execute(&DiskIo::RemoveArea)).await
    {
        tracing::warn!(%error, "cannot remove the snapshot area of a lost replica");
    }
}

/// How to create a replica that has no metadata. Existing data is kept, but not trusted.
pub(crate) fn creation_mode(found: Found, otherwise: Create) -> Create {
    if found.data {
        Create::Rebuilt
    } else {
        otherwise
    }
}

/// Whether the files hold no replica, or only remains that are safe to overwrite.
pub(crate) fn holds_no_replica(error: &OpenError) -> bool {
    matches!(
        error,
        OpenError::NoSuperblock { .. } | OpenError::Truncated { .. }
    )
}

/// How many pages of block maps the process keeps in memory.
fn map_pages() -> usize {
    let memory = rustix::system::sysinfo();
    let bytes = (memory.totalram * u64::from(memory.mem_unit) / MAP_MEMORY_DIVISOR)
        .clamp(MIN_MAP_BYTES, MAX_MAP_BYTES);
    (bytes / PAGE) as usize
}

fn join(handle: JoinHandle<()>) {
    if handle.join().is_err() {
        tracing::error!("a data thread panicked");
    }
}
