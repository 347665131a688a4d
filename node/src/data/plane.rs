//! Starts and stops the data plane, and makes, opens and deletes replicas.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use proto::id::{ClusterId, Incarnation, MirrorId, NodeId, ReplicaId, VolumeId};
use proto::limits::{BLOCK_SIZE, MAX_MIRROR_SIZE};
use tokio::runtime::LocalOptions;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot, watch};

use super::pool::{self, Backend, LvmPool, LvmProblem, Pool, Purpose, blocking};
pub use super::pool::{PoolPlace, PoolSpec, PoolStat};
use super::shard::{self, Command, Failed, How, ShardConfig};
use super::{server, thread_of};
use crate::lvm::Placed;
use crate::lvm::tags::Owner;
use crate::replica::layout::{Layout, PAGE};
use crate::replica::{Create, OpenError, ReplicaIds};
use crate::store::{self, EngineKind, FileProblem, Found, LayoutVersion, ReplicaFiles, StoreSpec, VolumeDescriptor};

/// Threads that serve volumes, unless the configuration says otherwise.
const MAX_THREADS: usize = 4;
/// What the block maps of all replicas take of the machine's memory is one part in so many, in bytes at least, and at
/// most. A MiB has what is to be known of 768 MiB of a replica: writes at random over more than that read a page first.
const MAP_PART: u64 = 64;
const MAP_BYTES: (u64, u64) = (32 << 20, 256 << 20);
/// How long a data thread may take for a command.
const THREAD_PATIENCE: Duration = Duration::from_secs(20);
/// Commands and connections that wait for a data thread; whoever sends one more waits.
const COMMANDS: usize = 64;

/// What the data plane starts with.
#[derive(Debug)]
pub struct DataConfig {
    /// Where the replica protocol is served.
    pub listener: TcpListener,
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Drawn anew by every process (R1).
    pub incarnation: Incarnation,
    pub pools: Vec<PoolSpec>,
    /// Data threads; `None`: as many as cores, at most [`MAX_THREADS`].
    pub threads: Option<usize>,
    pub engine: EngineKind,
}

/// A replica as the metadata has it.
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
    /// It is added to a mirror that has data: made with every region dirty (R7).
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
        let ids = ReplicaIds { cluster: self.cluster, volume: self.volume, mirror: self.mirror, replica: self.replica };
        StoreSpec { ids, blocks: self.blocks(), volume: self.descriptor.clone() }
    }

    pub(super) fn placed(&self) -> Placed {
        Placed { replica: self.replica, pool: self.pool.clone(), bytes: store::container_bytes(self.blocks()) }
    }

    fn is_same(&self, other: &Self) -> bool {
        let ids = |s: &Self| (s.cluster, s.volume, s.mirror, s.replica, s.size_bytes);
        ids(self) == ids(other)
    }
}

/// Where a replica stands on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    Opening,
    Open,
    /// It met an error of its disk; it is opened again after a while.
    Faulted {
        reason: String,
    },
    /// It can't be opened.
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

/// Why a replica could not be made, opened or deleted.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaProblem {
    #[error("this node has no pool {0}")]
    UnknownPool(String),
    #[error("a size of {0} bytes is no multiple of the block size, or out of bounds")]
    Size(u64),
    #[error("replica {replica} is here, but not as asked for: {found:?}")]
    Other { replica: ReplicaId, found: Box<ReplicaSpec> },
    #[error(transparent)]
    Files(#[from] FileProblem),
    #[error(transparent)]
    Lvm(#[from] LvmProblem),
    #[error("replica {replica} in pool {pool}: {error}")]
    Open { replica: ReplicaId, pool: String, error: OpenError },
    #[error("its data thread says nothing: a disk hangs")]
    Hangs,
    #[error("the data plane is stopping")]
    Stopping,
}

/// The data plane of a storage node. Dropping it stops it, as [`shutdown`](Self::shutdown) does, but blocks.
#[derive(Debug)]
pub struct DataPlane {
    cluster: ClusterId,
    addr: SocketAddr,
    /// By name.
    pools: Vec<Pool>,
    threads: Vec<mpsc::Sender<Command>>,
    stop: watch::Sender<bool>,
    handles: Mutex<Vec<JoinHandle<()>>>,
    /// Takes connections. Not on a data thread: one whose disk hangs keeps nobody from the others.
    accepting: tokio::task::JoinHandle<()>,
    /// A lock for each replica that is being created, opened or deleted. A hung disk holds up no other replica.
    changing: Mutex<BTreeMap<ReplicaId, Weak<tokio::sync::Mutex<()>>>>,
}

impl DataPlane {
    /// Starts the data threads and listens. Replicas are opened by [`open_replica`](Self::open_replica); until then
    /// they are unknown.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(config: DataConfig) -> Result<Self, StartError> {
        let mut pools = Vec::new();
        for spec in config.pools {
            pools.push(Pool::start(spec, Owner { cluster: config.cluster, node: config.node }).await);
        }
        pools.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
        config.listener.set_nonblocking(true).map_err(StartError::Listener)?;
        let addr = config.listener.local_addr().map_err(StartError::Listener)?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let n = config.threads.unwrap_or(cores.min(MAX_THREADS)).max(1);
        let (stop, stopped) = watch::channel(false);
        let (cluster, incarnation, engine) = (config.cluster, config.incarnation, config.engine);
        let shard_config = ShardConfig { cluster, incarnation, engine, map_pages: map_pages() / n };
        let (threads, mut commands): (Vec<_>, Vec<_>) = (0..n).map(|_| mpsc::channel(COMMANDS)).unzip();
        let listener = tokio::net::TcpListener::from_std(config.listener).map_err(StartError::Listener)?;
        let accepting = tokio::spawn(server::accept(listener, cluster, threads.clone()));
        let (handles, changing) = (Mutex::default(), Mutex::default());
        let plane = Self { cluster, addr, pools, threads, stop, handles, accepting, changing };
        for (i, commands) in commands.drain(..).enumerate() {
            let (started, start) = oneshot::channel();
            let (config, stopped) = (shard_config.clone(), stopped.clone());
            let work = move || run_thread(config, commands, stopped, started);
            let thread = std::thread::Builder::new().name(format!("md99-data-{i}")).spawn(work);
            plane.handles.lock().expect("not poisoned").push(thread.map_err(StartError::Thread)?);
            match start.await {
                Ok(started) => started?,
                Err(_) => return Err(StartError::Thread(io::ErrorKind::Other.into())),
            }
        }
        Ok(plane)
    }

    /// Where it listens.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The cluster it serves.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Makes a replica and opens it; durable when this returns. What is there already, whole, is left as it is and
    /// opened; what was begun and cut short is begun anew.
    ///
    /// # Errors
    /// [`ReplicaProblem`]; another's files are never touched.
    pub async fn create_replica(&self, spec: ReplicaSpec) -> Result<(), ReplicaProblem> {
        let _one = self.change(spec.replica).await;
        match self.found(&spec).await? {
            // It is durable when it is open.
            Some(ReplicaState::Opening) => return Err(ReplicaProblem::Hangs),
            Some(_) => return Ok(()),
            None => {}
        }
        let (files, found) = self.pool(&spec.pool)?.files(&spec, Purpose::Create).await?;
        let new = if spec.all_dirty { Create::AllDirty } else { Create::Clean };
        let create = made_as(found, new);
        if !found.meta {
            return self.make(&spec, files, create).await;
        }
        match self.open(&spec, files.clone(), How::Open).await {
            Err(ReplicaProblem::Open { error, .. }) if is_unmade(&error) => self.make(&spec, files, create).await,
            other => other,
        }
    }

    /// Opens a replica that has been made before. Where `may_rebuild` says so, one whose metadata or files are lost is
    /// made anew, every region dirty, and says so to whoever attaches: only for a replica that the cluster's current
    /// metadata says is here. It is asked when the replica's turn has come: until then it may have been deleted. Where it
    /// can't be opened its requests are refused.
    ///
    /// # Errors
    /// [`ReplicaProblem`].
    pub async fn open_replica(
        &self,
        spec: ReplicaSpec,
        may_rebuild: impl FnOnce() -> bool,
    ) -> Result<(), ReplicaProblem> {
        self.pool(&spec.pool)?;
        let _one = self.change(spec.replica).await;
        if self.found(&spec).await?.is_some() {
            return Ok(());
        }
        let opened = self.open_or_rebuild(&spec, may_rebuild()).await;
        if let Err(problem) = &opened
            && !matches!(problem, ReplicaProblem::Hangs)
        {
            let refuse = Command::Refuse { spec: spec.clone(), reason: problem.to_string() };
            self.thread(spec.volume).send(refuse).await.map_err(|_| ReplicaProblem::Stopping)?;
        }
        opened
    }

    async fn open_or_rebuild(&self, spec: &ReplicaSpec, may_rebuild: bool) -> Result<(), ReplicaProblem> {
        let (files, found) = self.pool(&spec.pool)?.files(spec, Purpose::Open { may_rebuild }).await?;
        let create = made_as(found, Create::Lost);
        let error = match found.meta {
            false => OpenError::NoSuperblock { empty: true },
            true => match self.open(spec, files.clone(), How::Open).await {
                Err(ReplicaProblem::Open { error, .. }) => error,
                other => return other,
            },
        };
        match error {
            error if may_rebuild && is_unmade(&error) => {
                tracing::error!(replica = %spec.replica, pool = %spec.pool, %error,
                    "replica's metadata is lost: made anew, to be resynchronised");
                self.make(spec, files, create).await
            }
            error => Err(ReplicaProblem::Open { replica: spec.replica, pool: spec.pool.clone(), error }),
        }
    }

    /// Deletes a replica; durable when this returns. What is gone is gone. `created`: it has been there, and if it is not
    /// the pool may have to be mounted.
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
        let _one = self.change(replica).await;
        self.ask(volume, |done| Command::Close { replica, done }).await?;
        pool.delete(replica, created).await
    }

    /// Closes a replica whose device is damaged or gone, and refuses its requests until it is opened again.
    pub(super) async fn evict_replica(&self, spec: ReplicaSpec, reason: String) -> Result<(), ReplicaProblem> {
        let replica = spec.replica;
        let _one = self.change(replica).await;
        // The disk may have lost its write cache, so the replica must not reopen with its cache counted as intact.
        store::forget_device(replica);
        if self.found(&spec).await?.is_none() {
            return Ok(());
        }
        tracing::error!(%replica, pool = %spec.pool, %reason, "closing the replica");
        let closed = self.ask(spec.volume, |done| Command::Close { replica, done }).await;
        store::forget_device(replica);
        closed?;
        self.thread(spec.volume).send(Command::Refuse { spec, reason }).await.map_err(|_| ReplicaProblem::Stopping)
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
        match &self.pool(name).ok()?.backend {
            Backend::Directory(pool) => Some(pool.path()),
            Backend::Lvm(_) | Backend::Memory(_) => None,
        }
    }

    pub(super) fn lvm_pools(&self) -> impl Iterator<Item = &Arc<LvmPool>> {
        self.pools.iter().filter_map(|pool| match &pool.backend {
            Backend::Lvm(pool) => Some(pool),
            Backend::Directory(_) | Backend::Memory(_) => None,
        })
    }

    /// What is known of a replica; `None`: it is not here.
    pub async fn replica(&self, volume: VolumeId, replica: ReplicaId) -> Option<ReplicaStatus> {
        self.ask(volume, |done| Command::Status { replica, done }).await.ok().flatten()
    }

    /// Every replica of this node, as far as its threads still run.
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

    /// Takes no more requests, lets those in flight end, syncs and closes every replica.
    pub async fn shutdown(&self) {
        self.accepting.abort();
        let _ = self.stop.send(true);
        let handles = std::mem::take(&mut *self.handles.lock().expect("not poisoned"));
        let joined = tokio::task::spawn_blocking(move || handles.into_iter().for_each(join));
        if let Err(error) = joined.await {
            tracing::error!(%error, "data threads");
        }
    }

    /// As [`shutdown`](Self::shutdown), but blocks.
    pub fn stop_and_wait(&self) {
        self.accepting.abort();
        // Threads that have ended already listen no more.
        let _ = self.stop.send(true);
        std::mem::take(&mut *self.handles.lock().expect("not poisoned")).into_iter().for_each(join);
    }

    async fn change(&self, replica: ReplicaId) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.changing.lock().expect("not poisoned");
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(&replica).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(replica, Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    fn pool(&self, name: &str) -> Result<&Pool, ReplicaProblem> {
        self.pools.iter().find(|pool| pool.serves(name)).ok_or_else(|| ReplicaProblem::UnknownPool(name.to_owned()))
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
            self.thread(volume).send(command(done)).await.map_err(|_| ReplicaProblem::Stopping)?;
            answer.await.map_err(|_| ReplicaProblem::Stopping)
        };
        // What was asked for may be done all the same: that is found out when it is asked for again.
        tokio::time::timeout(THREAD_PATIENCE, asked).await.unwrap_or(Err(ReplicaProblem::Hangs))
    }

    /// The replica's state, if it is open or will be again by itself.
    async fn found(&self, spec: &ReplicaSpec) -> Result<Option<ReplicaState>, ReplicaProblem> {
        let size = spec.size_bytes;
        if size == 0 || !size.is_multiple_of(BLOCK_SIZE) || size > MAX_MIRROR_SIZE {
            return Err(ReplicaProblem::Size(size));
        }
        self.pool(&spec.pool)?;
        let replica = spec.replica;
        let Some(status) = self.ask(spec.volume, |done| Command::Status { replica, done }).await? else {
            return Ok(None);
        };
        match status.state {
            ReplicaState::Refused { .. } => Ok(None),
            state if status.spec.is_same(spec) => Ok(Some(state)),
            _ => Err(ReplicaProblem::Other { replica, found: Box::new(status.spec) }),
        }
    }

    /// Empty metadata is durable before the superblock, and the names before that (§6).
    async fn make(&self, spec: &ReplicaSpec, files: ReplicaFiles, create: Create) -> Result<(), ReplicaProblem> {
        match &files {
            ReplicaFiles::Mem(files) => files.size(&Layout::new(spec.blocks()), true),
            ReplicaFiles::File(files) => {
                let (files, store_spec) = (files.clone(), spec.store_spec());
                blocking(move || files.format(&store_spec, create)).await?;
            }
        }
        self.open(spec, files, How::Create(create)).await
    }

    async fn open(&self, spec: &ReplicaSpec, files: ReplicaFiles, how: How) -> Result<(), ReplicaProblem> {
        let asked = spec.clone();
        let opened = self.ask(spec.volume, |done| Command::Open { spec: asked, files, how, done }).await?;
        opened.map_err(|failed| match failed {
            Failed::Open(error) => ReplicaProblem::Open { replica: spec.replica, pool: spec.pool.clone(), error },
            Failed::Closed => ReplicaProblem::Stopping,
        })
    }
}

impl Drop for DataPlane {
    fn drop(&mut self) {
        self.stop_and_wait();
    }
}

/// As what a replica without metadata is made. Data without metadata was somebody's: it is kept, and nobody trusts it.
pub fn made_as(found: Found, otherwise: Create) -> Create {
    if found.data { Create::Rebuilt } else { otherwise }
}

/// Whether there is no replica in the files, or no more of one than can be thrown away.
pub fn is_unmade(error: &OpenError) -> bool {
    matches!(error, OpenError::NoSuperblock { .. } | OpenError::Truncated { .. })
}

/// How many pages of block maps the process keeps in memory.
fn map_pages() -> usize {
    let memory = rustix::system::sysinfo();
    let bytes = (memory.totalram * u64::from(memory.mem_unit) / MAP_PART).clamp(MAP_BYTES.0, MAP_BYTES.1);
    (bytes / PAGE) as usize
}

fn join(handle: JoinHandle<()>) {
    if handle.join().is_err() {
        tracing::error!("a data thread panicked");
    }
}

fn run_thread(
    config: ShardConfig,
    commands: mpsc::Receiver<Command>,
    stopped: watch::Receiver<bool>,
    started: oneshot::Sender<Result<(), StartError>>,
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build_local(LocalOptions::default());
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            // Whoever starts us tells of it.
            let _ = started.send(Err(StartError::Thread(error)));
            return;
        }
    };
    runtime.block_on(async {
        shard::run(config, commands, stopped, started).await;
    });
    // A disk that hangs must not keep the process.
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
}
