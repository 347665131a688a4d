//! Connects the data plane to the control plane. Creates and opens the replicas that the metadata
//! places on this node, and deletes those that have a tombstone.

mod conversion;
mod disks;
mod forecast;
mod guard;
mod pools;
mod space;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use node_store::data::Trust;
use node_store::data::plane::{
    DataConfig, DataPlane, PoolPlace, PoolSpec, ReplicaProblem, ReplicaSpec,
};
use node_store::data::pool::{LvmPool, diagnosis};
use node_store::lvm::Placed;
use node_store::store::{EngineKind, IoMode};
use proto_base::id::{Incarnation, NodeId, ReplicaId};
use proto_cluster::cluster::{ClusterView, Reason, Role};
use proto_cluster::level::FeatureLevel;
use proto_cluster::stats::{PoolSample, ReplicaSample};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

#[doc(hidden)]
pub use self::disks::Disks;
use self::pools::{Followed, PoolFollower};
use crate::control::driver::Shown;
use crate::control::resize::as_stored;
use crate::daemon::agent::{HostFuture, PoolUsage, assignments, assignments_where};
use crate::daemon::agent::{ReplicaAssignment, ReplicaHost, ReplicaWish};
use crate::daemon::config::{PoolConfig, PoolIo};
use crate::daemon::{HostContext, StartHost};

/// A failed open is retried after this time.
const RETRY: Duration = Duration::from_secs(5);
/// Open replicas are rechecked after this time, because a failed disk may have come back without a
/// replica's metadata.
const RECHECK: Duration = Duration::from_secs(30);
/// The shortest and longest pause between two rounds of LVM maintenance.
const LVM_PAUSE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(20));
/// Within those limits, a pause is this many times as long as the last report took.
const LVM_PAUSE_FACTOR: u32 = 10;

/// The function with which a node's daemon starts its replica server.
pub fn start_host() -> StartHost {
    Box::new(|context| Box::pin(start(context)))
}

async fn start(context: HostContext) -> Result<Arc<dyn ReplicaHost>, String> {
    let HostContext {
        config,
        cluster,
        shown,
        data_listener,
        tls,
    } = context;
    let engine = EngineKind::from_env()
        .map_err(|found| format!("MD99_IO is {found:?}; it may be blocking, io_uring or auto"))?;
    let (follower, pools) =
        PoolFollower::new(config.pools.clone(), &shown.borrow().view, config.id);
    let incarnation = Incarnation(uuid::Uuid::new_v4().as_u64_pair().0);
    let node = config.id;
    let data = DataConfig {
        listener: data_listener,
        cluster,
        node,
        incarnation,
        pools,
        threads: config.threads,
        engine,
    };
    let members = shown.clone();
    let trust = Trust::new(tls.clone(), move |addr| {
        members
            .borrow()
            .view
            .members
            .iter()
            .find(|member| member.role == Role::Node && member.data_addr == addr)
            .map(|member| member.id)
    });
    let plane = Arc::new(
        DataPlane::start_with(data, trust)
            .await
            .map_err(|error| error.to_string())?,
    );
    let replicas = Arc::new(Replicas::new(plane, node, shown));
    let mut tasks = JoinSet::new();
    let followed = follower.subscribe();
    tasks.spawn(start_openers(replicas.clone(), follower));
    let disks = Arc::new(Disks::new(replicas.clone(), &config.dir, tls));
    tasks.spawn(disks.clone().run());
    Ok(Arc::new(Host {
        replicas,
        disks,
        followed,
        tasks,
    }))
}

fn pool_spec(pool: &PoolConfig) -> PoolSpec {
    let place = match (pool.lvm_target(), pool.io) {
        (Some(target), _) => PoolPlace::Lvm(target),
        (None, io) if pool.require_mount => {
            let io = io.map_or(IoMode::Auto, |io| {
                if io == PoolIo::Direct {
                    IoMode::Direct
                } else {
                    IoMode::Buffered
                }
            });
            PoolPlace::MountPoint(pool.path.clone(), io)
        }
        (None, Some(PoolIo::Direct)) => PoolPlace::DirectDirectory(pool.path.clone()),
        (None, Some(PoolIo::Buffered)) => PoolPlace::BufferedDirectory(pool.path.clone()),
        (None, None) => PoolPlace::Directory(pool.path.clone()),
    };
    PoolSpec {
        name: pool.name.clone(),
        place,
        capacity: pool.capacity,
    }
}

/// The data plane as the control plane sees it.
struct Host {
    replicas: Arc<Replicas>,
    disks: Arc<Disks>,
    followed: watch::Receiver<Followed>,
    tasks: JoinSet<()>,
}

/// The replicas of this node; shared by the host's tasks.
struct Replicas {
    plane: Arc<DataPlane>,
    node: NodeId,
    shown: watch::Receiver<Shown>,
    /// Why the latest attempt to open or delete a replica failed.
    failures: Mutex<BTreeMap<ReplicaId, Reason>>,
    /// Why a replica whose files were tampered with is not safe yet.
    unrescued: Mutex<BTreeMap<ReplicaId, Reason>>,
    /// The replicas that are known not to have layout 7, although the feature level allows it.
    unconverted: Mutex<BTreeMap<ReplicaId, conversion::Obstacle>>,
    /// The directory pools' current findings, each of which has been logged.
    logged: Mutex<BTreeSet<(String, String)>>,
    space: Mutex<space::Space>,
    /// The pools' space at the last measurement.
    measured: Mutex<Vec<PoolSample>>,
}

impl Replicas {
    fn new(plane: Arc<DataPlane>, node: NodeId, shown: watch::Receiver<Shown>) -> Self {
        Self {
            plane,
            node,
            shown,
            space: Mutex::default(),
            failures: Default::default(),
            unrescued: Default::default(),
            unconverted: Default::default(),
            logged: Default::default(),
            measured: Default::default(),
        }
    }

    fn unrescued(&self) -> MutexGuard<'_, BTreeMap<ReplicaId, Reason>> {
        self.unrescued.lock().expect("not poisoned")
    }

    fn view(&self) -> Arc<ClusterView> {
        self.shown.borrow().view.clone()
    }

    fn assigned(&self) -> Vec<ReplicaAssignment> {
        assignments(&self.view(), self.node)
    }

    fn placed(&self) -> Vec<Placed> {
        let view = self.view();
        assignments(&view, self.node)
            .iter()
            .map(|assignment| spec(&as_stored(&view, assignment)).placed())
            .collect()
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<ReplicaId, Reason>> {
        self.failures.lock().expect("not poisoned")
    }

    /// Records a failure for `status`. Returns whether it is new.
    fn failed(&self, assignment: &ReplicaAssignment, verb: &str, error: &ReplicaProblem) -> bool {
        let message = diagnosis::explain(
            &format!(
                "cannot {verb} a replica of volume {}",
                assignment.volume_name
            ),
            error,
        );
        self.failures().insert(assignment.replica, message.clone()) != Some(message)
    }

    /// Opens a replica that has existed, and updates its key slots. Returns false if that failed.
    async fn open(&self, placed: &ReplicaAssignment) -> bool {
        let is_placed = || {
            let now = self.shown.borrow();
            let same = assignments_where(&now.view, self.node, |_, it, wish| {
                (it.id, wish) == (placed.replica, placed.wish)
            });
            now.confirmed && !same.is_empty()
        };
        let opened = self.plane.open_replica(spec(placed), is_placed).await;
        if opened.is_ok()
            && placed.descriptor.encryption.is_encrypted()
            && let Err(error) = self.plane.store_keys(&spec(placed)).await
        {
            if self.failed(placed, "store the key slots in", &error) {
                tracing::error!(volume = %placed.volume_name, replica = %placed.replica, %error, "key slots not stored");
            }
            return false;
        }
        match &opened {
            Ok(()) => _ = self.failures().remove(&placed.replica),
            Err(error) if self.failed(placed, "open", error) => {
                let volume = &placed.volume_name;
                let replica = placed.replica;
                tracing::error!(%volume, %replica, %error, "replica can't be opened");
            }
            Err(_) => {}
        }
        opened.is_ok()
    }
}

fn supports_lvm(view: &ClusterView) -> bool {
    view.feature_level >= FeatureLevel::LVM_POOLS
}

impl Drop for Host {
    fn drop(&mut self) {
        self.replicas
            .plane
            .stop_and_restore(|| self.tasks.abort_all());
    }
}

fn spec(assignment: &ReplicaAssignment) -> ReplicaSpec {
    ReplicaSpec {
        cluster: assignment.cluster,
        volume: assignment.volume,
        mirror: assignment.mirror,
        replica: assignment.replica,
        pool: assignment.pool.clone(),
        size_bytes: assignment.size,
        all_dirty: assignment.is_added,
        descriptor: assignment.descriptor.clone(),
        layout: assignment.layout,
    }
}

impl ReplicaHost for Host {
    fn create(&self, assignment: ReplicaAssignment) -> HostFuture<()> {
        // A creation that is repeated after a resize must find the size that it began with.
        let assignment = as_stored(&self.replicas.view(), &assignment);
        let replicas = self.replicas.clone();
        Box::pin(async move {
            let created = replicas.plane.create_replica(spec(&assignment)).await;
            created.map_err(|error| error.to_string())?;
            if conversion::uses_layout_7(&replicas.view()) {
                replicas.convert(&assignment).await;
            }
            Ok(())
        })
    }

    fn delete(&self, assignment: ReplicaAssignment) -> HostFuture<()> {
        let replicas = self.replicas.clone();
        Box::pin(async move {
            let created = assignment.wish == ReplicaWish::Delete { created: true };
            let ReplicaAssignment {
                volume,
                replica,
                pool,
                ..
            } = &assignment;
            replicas
                .plane
                .delete_replica(*volume, *replica, pool, created)
                .await
                .map_err(|error| {
                    replicas.failed(&assignment, "delete", &error);
                    error.to_string()
                })
        })
    }

    fn extend(&self, assignment: ReplicaAssignment, bytes: u64) -> HostFuture<()> {
        let replicas = self.replicas.clone();
        Box::pin(async move {
            let extended = replicas
                .plane
                .extend_storage(ReplicaSpec {
                    size_bytes: bytes,
                    ..spec(&assignment)
                })
                .await;
            // Before the size is committed, the command that asked for it reports the failure.
            if let Err(error) = &extended
                && bytes == assignment.size
                && replicas.failed(&assignment, "extend", error)
            {
                tracing::error!(volume = %assignment.volume_name, replica = %assignment.replica, %error, "cannot extend");
            }
            extended.map_err(|error| error.to_string())
        })
    }

    fn disks(&self) -> Option<Arc<Disks>> {
        Some(self.disks.clone())
    }

    fn usage(&self) -> HostFuture<Vec<PoolUsage>> {
        let replicas = self.replicas.clone();
        let mut followed = self.followed.clone();
        let disks = self.disks.clone();
        Box::pin(async move {
            // The report must not miss an added pool, or list a removed one.
            let revision = replicas.view().revision;
            let followed = followed
                .wait_for(|followed| followed.revision >= revision)
                .await
                .map(|now| now.clone());
            let refused = followed.map_err(|_| "the node is stopping")?.refused;
            let mut pools = replicas.usage().await;
            disks.add_findings(&mut pools);
            let space = |pool: &PoolUsage| PoolSample {
                name: pool.name.clone(),
                capacity: pool.capacity,
                free: pool.free,
                ..PoolSample::default()
            };
            *replicas.measured.lock().expect("not poisoned") = pools.iter().map(space).collect();
            Ok(pools.into_iter().chain(refused.into_values()).collect())
        })
    }

    fn sample(&self) -> HostFuture<(Vec<PoolSample>, Vec<ReplicaSample>)> {
        let replicas = self.replicas.clone();
        Box::pin(async move {
            let mut disks = replicas.plane.sample().await;
            let mut pools = replicas.measured.lock().expect("not poisoned").clone();
            for pool in pools.iter_mut() {
                pool.disk = disks.pools.remove(&pool.name).unwrap_or_default();
            }
            replicas
                .space
                .lock()
                .expect("not poisoned")
                .complete(&mut disks.replicas);
            Ok((pools, disks.replicas))
        })
    }
}

/// Keeps an LVM pool's report current, its volumes active and its disks numbered, and closes
/// replicas whose volume is damaged. Runs no LVM command until the cluster's feature level allows
/// LVM pools.
async fn maintain(replicas: Arc<Replicas>, pool: Arc<LvmPool>) {
    let mut shown = replicas.shown.clone();
    if shown
        .wait_for(|shown| supports_lvm(&shown.view))
        .await
        .is_err()
    {
        return;
    }
    loop {
        let started = Instant::now();
        let damaged = pool.inspect(&replicas.placed()).await;
        let pause = (started.elapsed() * LVM_PAUSE_FACTOR).clamp(LVM_PAUSE.0, LVM_PAUSE.1);
        for assignment in replicas.assigned() {
            let Some(reason) = damaged.get(&assignment.replica) else {
                continue;
            };
            if let Err(error) = replicas
                .plane
                .evict_replica(spec(&assignment), reason.clone())
                .await
            {
                tracing::warn!(replica = %assignment.replica, %error, "cannot close the replica");
            }
        }
        let confirmed = shown.borrow().confirmed;
        if confirmed {
            pool.claim(&replicas.view()).await;
        }
        pool.repair(
            &replicas.placed(),
            &damaged.into_keys().collect(),
            confirmed,
        )
        .await;
        // Disks are numbered as soon as the metadata are confirmed.
        let next =
            tokio::time::timeout(pause, shown.wait_for(|shown| shown.confirmed != confirmed));
        if matches!(next.await, Ok(Err(_))) {
            return;
        }
    }
}

/// Follows the metadata's pools, and runs [`open_placed`] and a guard for each pool that has
/// replicas, open or not. A hung disk then holds up no other pool.
async fn start_openers(replicas: Arc<Replicas>, mut follower: PoolFollower) {
    let mut shown = replicas.shown.clone();
    let mut openers = BTreeMap::<String, JoinSet<()>>::new();
    loop {
        let view = shown.borrow_and_update().view.clone();
        replicas
            .plane
            .set_background_share(view.healing.settings.background_percent());
        for changed in follower.follow(&replicas, &view).await {
            openers.retain(|pool, _| {
                *pool != changed && node_store::lvm::disk_number(&changed, pool).is_none()
            });
        }
        for assignment in assignments_where(&view, replicas.node, |_, it, _| {
            !openers.contains_key(&it.pool)
        }) {
            openers.entry(assignment.pool).or_insert_with_key(|pool| {
                let mut tasks = JoinSet::new();
                tasks.spawn(guard::guard(replicas.clone(), pool.clone()));
                tasks.spawn(open_placed(replicas.clone(), pool.clone()));
                tasks.spawn(conversion::convert_pool(replicas.clone(), pool.clone()));
                tasks
            });
        }
        if shown.changed().await.is_err() {
            return;
        }
    }
}

/// Opens the existing replicas of `pool` as soon as the metadata places them there. A lost replica
/// is recreated only once the metadata is confirmed, because older metadata may name deleted
/// volumes.
async fn open_placed(replicas: Arc<Replicas>, pool: String) {
    let plane = &replicas.plane;
    let node = replicas.node;
    let mut shown = replicas.shown.clone();
    let mut lvm_rounds = plane
        .lvm_pools()
        .find(|lvm| lvm.settings().serves(&pool))
        .map(|lvm| lvm.rounds());
    // The open replicas, each with the generation of its key slots.
    let mut open: BTreeSet<(ReplicaId, u64)> = BTreeSet::new();
    // The volume's name in each replica's descriptor.
    let mut names: BTreeMap<ReplicaId, String> = BTreeMap::new();
    let mut recheck_at = Instant::now();
    loop {
        // Recheck on a timer, however often the metadata changes.
        if Instant::now() >= recheck_at {
            open.clear();
            recheck_at = Instant::now() + RECHECK;
        }
        let view = shown.borrow_and_update().view.clone();
        let mut failed = false;
        let unsettled = assignments_where(&view, node, |volume, replica, _| {
            let current = (replica.id, volume.options.encryption.generation);
            replica.pool == pool
                && !(open.contains(&current) && names.get(&replica.id) == Some(&volume.name))
        });
        if open.is_empty() {
            // The list is complete now, so it shows which replicas are gone.
            names = unsettled
                .iter()
                .filter_map(|placed| names.remove_entry(&placed.replica))
                .collect();
        }
        for placed in unsettled {
            let mut name = names
                .remove(&placed.replica)
                .unwrap_or_else(|| placed.volume_name.clone());
            // Only a recovery without the metadata needs the new name, so a failure is just
            // retried.
            if name != placed.volume_name && plane.store_keys(&spec(&placed)).await.is_ok() {
                name.clone_from(&placed.volume_name);
            }
            names.insert(placed.replica, name);
            let current = (placed.replica, placed.descriptor.encryption.generation);
            if placed.wish != (ReplicaWish::Keep { created: true }) || open.contains(&current) {
                continue;
            }
            if replicas.open(&placed).await {
                _ = open.insert(current)
            } else {
                failed = true
            }
        }
        let lvm_round = async { lvm_rounds.as_mut()?.changed().await.ok() };
        tokio::select! {
            changed = shown.changed() => if changed.is_err() {
                return;
            },
            // Maintenance may have closed a replica, or activated its volume.
            Some(()) = lvm_round => open.clear(),
            () = tokio::time::sleep_until(if failed { recheck_at.min(Instant::now() + RETRY) } else { recheck_at }) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use node_metadata::state::fixtures::{Bench, definition};
    use node_store::data::ReplicaState;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn r12_a_lost_replica_is_recreated_only_with_confirmed_metadata() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("md99-pool"), "").unwrap();
        let place = PoolPlace::Directory(dir.path().to_owned());
        let config = DataConfig {
            listener: std::net::TcpListener::bind("127.0.0.1:0").unwrap(),
            cluster: definition().id,
            node: NodeId(1),
            incarnation: Incarnation(1),
            pools: vec![PoolSpec {
                name: "p1".to_owned(),
                place,
                capacity: None,
            }],
            threads: Some(1),
            engine: EngineKind::Blocking,
        };
        let plane = Arc::new(DataPlane::start(config).await.unwrap());
        let shown = |confirmed| Shown {
            view: Arc::new(Bench::ready().machine.view(false)),
            leader: None,
            confirmed,
        };
        let (show, shows) = watch::channel(shown(false));
        let replicas = Replicas::new(plane.clone(), NodeId(1), shows);
        let (follower, _) = PoolFollower::new(Vec::new(), &replicas.view(), NodeId(1));
        let opener = tokio::spawn(start_openers(Arc::new(replicas), follower));
        let await_state = async |wanted: fn(&ReplicaState) -> bool| {
            let until = Instant::now() + Duration::from_secs(10);
            while !plane
                .replicas()
                .await
                .iter()
                .any(|status| wanted(&status.state))
            {
                assert!(
                    Instant::now() < until,
                    "the replica did not reach the state"
                );
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        await_state(|state| matches!(state, ReplicaState::Refused { .. })).await;
        assert_eq!(
            std::fs::read_dir(dir.path()).unwrap().count(),
            1,
            "nothing may be created yet"
        );
        show.send_replace(shown(true));
        await_state(|state| matches!(state, ReplicaState::Open)).await;
        opener.abort();
    }
}
