//! A storage node's agent. It reports the node's addresses and pools, creates the replicas placed
//! on the node, and deletes the replicas that have a tombstone. It never deletes anything else.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use node_metadata::Command;
use node_metadata::placement::is_nearly_full;
use node_metadata::state::MAX_POOLS;
use node_metadata::state::healing::HealingCommand;
use node_metadata::state::membership::MembershipCommand;
use node_store::store::{LayoutVersion, VolumeDescriptor};
use proto_base::id::{ClusterId, MirrorId, NodeId, ReplicaId, VolumeId};
use proto_base::mutant::{self, Mutant};
use proto_base::pool::{FILE_KIND, LVM_KIND};
use proto_cluster::cluster::{ClusterView, Pool, PoolDetail, ReplicaInfo, VolumeInfo, VolumeState};
use proto_cluster::level::FeatureLevel;
use proto_cluster::stats::{PoolSample, ReplicaSample};
use proto_placement::rooms::{existing_area_bytes, is_thick};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::config::NodeConfig;
use crate::control::driver::{ControlHandle, Shown};

/// Interval for measuring pools and retrying failed work.
const INTERVAL: Duration = Duration::from_secs(5);
/// Directories are measured this often while they hold snapshots, because the leader admits
/// snapshots by their free space.
const AREA_INTERVAL: Duration = Duration::from_secs(1);
/// Space is reported when it has changed by 1/`FREE_STEPS` of the capacity.
const FREE_STEPS: u64 = 50;
/// Snapshots depend on the last of the free space, so a change by 1/`LOW_FREE_STEPS` of it is
/// reported too.
const LOW_FREE_STEPS: u64 = 8;
const MIN_FREE_STEP: u64 = 4 << 20;
/// Most spare areas in one node's report. Further ones count as full.
const MAX_SPARE_AREAS: usize = 1024;
/// Most problems, and most notes, in one pool's report. The last one counts the rest.
const MAX_FINDINGS: usize = 8;
/// A longer problem or note is truncated.
const MAX_FINDING_BYTES: usize = 512;

/// A future of a [`ReplicaHost`].
pub type HostFuture<T> = Pin<Box<dyn Future<Output = Result<T, String>> + Send>>;

/// The desired state of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaWish {
    /// The replica should exist. Once created, it is never recreated if it goes missing.
    Keep {
        /// The node has reported the replica as ready.
        created: bool,
    },
    /// The replica or its volume is a tombstone, so the replica should be deleted.
    Delete {
        /// The node has reported the replica as ready.
        created: bool,
    },
}

/// A replica that was placed on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaAssignment {
    pub cluster: ClusterId,
    pub volume: VolumeId,
    pub volume_name: String,
    pub mirror: MirrorId,
    /// The mirror's position in the stripe.
    pub mirror_index: u32,
    pub replica: ReplicaId,
    /// The pool's name on this node.
    pub pool: String,
    /// Size in bytes.
    pub size: u64,
    pub wish: ReplicaWish,
    /// It is being added to a mirror that has data, so it must not be created clean (R7).
    pub is_added: bool,
    /// The volume's geometry.
    pub descriptor: VolumeDescriptor,
    /// The layout in which it is formatted. From feature level 6, it is then converted to layout 7.
    pub layout: LayoutVersion,
}

/// A pool's measured state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolUsage {
    /// Its name in the configuration.
    pub name: String,
    /// `file` or `lvm`.
    pub kind: String,
    /// Directory or volume group.
    pub path: String,
    /// Total bytes available to replicas.
    pub capacity: u64,
    /// Bytes free on the medium.
    pub free: u64,
    /// Allocation unit and health.
    pub detail: PoolDetail,
}

/// Stores this node's replicas. Calls for different replicas may run concurrently, but calls for
/// one replica do not.
pub trait ReplicaHost: Send + Sync + 'static {
    /// Creates an empty replica, and returns once it is durable. The call is repeated after a
    /// crash: it must restart a partial creation and leave a complete replica untouched.
    fn create(&self, assignment: ReplicaAssignment) -> HostFuture<()>;
    /// Deletes a replica, and returns once the deletion is durable. Deleting a missing replica
    /// succeeds.
    fn delete(&self, assignment: ReplicaAssignment) -> HostFuture<()>;
    /// Durably prepares a replica's storage for a mirror of `bytes`, without changing the replica.
    /// It may be repeated.
    fn extend(&self, _assignment: ReplicaAssignment, _bytes: u64) -> HostFuture<()> {
        Box::pin(async { Err("this node cannot extend replicas".to_owned()) })
    }
    /// The physical disks under the pools.
    #[doc(hidden)]
    fn disks(&self) -> Option<Arc<crate::data::host::Disks>> {
        None
    }
    /// Measures the pools.
    fn usage(&self) -> HostFuture<Vec<PoolUsage>>;
    /// The statistics of the pools and replicas. It touches no disk.
    fn sample(&self) -> HostFuture<(Vec<PoolSample>, Vec<ReplicaSample>)> {
        Box::pin(async { Ok(Default::default()) })
    }
}

/// The replicas placed on `node`.
pub fn assignments(view: &ClusterView, node: NodeId) -> Vec<ReplicaAssignment> {
    assignments_where(view, node, |_, _, _| true)
}

/// The replicas placed on `node` that `is_wanted` selects. The others cost no allocation.
pub(crate) fn assignments_where(
    view: &ClusterView,
    node: NodeId,
    is_wanted: impl Fn(&VolumeInfo, &ReplicaInfo, ReplicaWish) -> bool,
) -> Vec<ReplicaAssignment> {
    let layout = match view.feature_level {
        level if level >= FeatureLevel::LAYOUT_5 => LayoutVersion::V5,
        level if level >= FeatureLevel::LAYOUT_4 => LayoutVersion::V4,
        _ => LayoutVersion::V3,
    };
    let mut found = Vec::new();
    for volume in &view.volumes {
        for (index, mirror) in (0..).zip(&volume.mirrors) {
            for replica in mirror.placed().filter(|replica| replica.node == node) {
                let wish = if volume.state == VolumeState::Deleting
                    || mirror.healing.retired.contains(replica)
                {
                    ReplicaWish::Delete {
                        created: replica.ready,
                    }
                } else {
                    ReplicaWish::Keep {
                        created: replica.ready,
                    }
                };
                if !is_wanted(volume, replica, wish) {
                    continue;
                }
                found.push(ReplicaAssignment {
                    cluster: view.id,
                    volume: volume.id,
                    volume_name: volume.name.clone(),
                    mirror: mirror.id,
                    mirror_index: index,
                    replica: replica.id,
                    pool: replica.pool.clone(),
                    size: mirror.size,
                    wish,
                    is_added: mirror.healing.incoming.as_ref() == Some(replica)
                        && !mutant::is(Mutant::AddedClean),
                    descriptor: VolumeDescriptor {
                        name: volume.name.clone(),
                        size_bytes: volume.size,
                        chunk_bytes: volume.chunk_size,
                        stripe_width: volume.stripes() as u32,
                        stripe_position: index,
                        replicas: volume.replicas,
                        logical_block_bytes: volume.options.scsi.logical_block_bytes.unwrap_or(0),
                        encryption: volume.options.encryption.clone(),
                    },
                    layout,
                });
            }
        }
    }
    found
}

/// The task that reconciles a node with the metadata.
pub struct NodeAgent {
    config: Arc<NodeConfig>,
    handle: ControlHandle,
    host: Option<Arc<dyn ReplicaHost>>,
    /// The last failure of each replica, so that it is logged only once.
    failures: BTreeMap<ReplicaId, String>,
    /// Replicas being created or deleted. Each has its own task, so that a hung disk blocks no
    /// other.
    busy: BTreeSet<ReplicaId>,
    work: JoinSet<(ReplicaId, Result<(), String>)>,
    /// The task that measures the pools, if one is running.
    measuring: JoinSet<()>,
}

impl NodeAgent {
    /// Creates a member's agent. A witness has no `host`.
    pub fn new(
        config: Arc<NodeConfig>,
        handle: ControlHandle,
        host: Option<Arc<dyn ReplicaHost>>,
    ) -> Self {
        Self {
            config,
            handle,
            host,
            failures: BTreeMap::new(),
            busy: BTreeSet::new(),
            work: JoinSet::new(),
            measuring: JoinSet::new(),
        }
    }

    /// Runs until dropped. It is safe to drop at any point, because a new agent starts again from
    /// the metadata.
    pub async fn run(mut self) {
        let mut shown = self.handle.shown();
        let mut interval = tokio::time::interval(INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut area_interval = tokio::time::interval(AREA_INTERVAL);
        area_interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut measure = true;
        // The set ends its task when this future is dropped.
        let mut extender = JoinSet::new();
        if let Some(host) = self.host.clone() {
            extender.spawn(super::extender::extend_storage(
                self.config.id,
                self.handle.clone(),
                host,
            ));
        }
        loop {
            self.once(&mut shown, measure).await;
            let has_areas = has_areas_in_directories(&shown.borrow().view, self.config.id);
            measure = loop {
                tokio::select! {
                    changed = shown.changed() => match changed {
                        Ok(()) => break false,
                        Err(_) => return,
                    },
                    _ = interval.tick() => break true,
                    _ = area_interval.tick(), if has_areas => self.measure_areas(),
                    // The task has already reported any change to the metadata.
                    Some(measured) = self.measuring.join_next() => {
                        measured.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
                    }
                    Some(ended) = self.work.join_next() => {
                        self.ended(ended);
                        while let Some(ended) = self.work.try_join_next() {
                            self.ended(ended);
                        }
                        break false;
                    }
                }
            };
        }
    }

    fn measure_areas(&mut self) {
        let Shown {
            view, confirmed, ..
        } = self.handle.shown().borrow().clone();
        if let Some(host) = self.host.clone()
            && confirmed
            && self.measuring.is_empty()
        {
            self.measuring.spawn(report_pools(
                self.config.clone(),
                self.handle.clone(),
                host,
                view,
            ));
        }
    }

    async fn report_zone(&self, view: &ClusterView) {
        let node = self.config.id;
        let zone = self.config.zone.clone();
        if view.feature_level >= FeatureLevel::HEALING
            && view.healing.zones.get(&node) != zone.as_ref()
        {
            carry_out(
                &self.config,
                &self.handle,
                Command::Healing(HealingCommand::SetZone { node, zone }),
            )
            .await;
        }
    }

    async fn once(&mut self, shown: &mut watch::Receiver<Shown>, measure: bool) {
        let (mut view, confirmed) = {
            let shown = shown.borrow_and_update();
            (shown.view.clone(), shown.confirmed)
        };
        if view.member(self.config.id).is_none() {
            return;
        }
        self.addresses(&view, !confirmed).await;
        let Some(host) = self.host.clone() else {
            return self.report_zone(&view).await;
        };
        if !confirmed {
            match shown.wait_for(|shown| shown.confirmed).await {
                Ok(shown) => view = shown.view.clone(),
                Err(_) => return,
            }
        }
        self.report_zone(&view).await;
        let unknown = !view.pools.iter().any(|pool| pool.node == self.config.id);
        // An LVM pool that was reported before the feature level rose is a placeholder.
        let is_placeholder = |pool: &Pool| {
            pool.node == self.config.id && pool.kind == LVM_KIND && pool.detail.is_none()
        };
        let outdated =
            view.feature_level >= FeatureLevel::LVM_POOLS && view.pools.iter().any(is_placeholder);
        let is_reported = |name: &str| {
            view.pools
                .iter()
                .any(|p| p.node == self.config.id && p.configured_name() == name)
        };
        let mut changes = view
            .membership
            .pool_changes
            .iter()
            .filter(|change| change.node == self.config.id);
        let added = changes.any(|change| change.added.is_some() && !is_reported(&change.name));
        if (measure || unknown || outdated || added) && self.measuring.is_empty() {
            let config = self.config.clone();
            let handle = self.handle.clone();
            let host = host.clone();
            self.measuring
                .spawn(report_pools(config, handle, host, view.clone()));
        }
        let full = proto_placement::shortage::awaiting_room(&view, self.config.id);
        for assignment in assignments_where(&view, self.config.id, |_, _, wish| {
            wish != ReplicaWish::Keep { created: true }
        }) {
            if matches!(assignment.wish, ReplicaWish::Keep { .. })
                && full.contains(assignment.pool.as_str())
            {
                continue;
            }
            self.replica(&view, assignment, &host, measure);
        }
    }

    /// Proposes this member's addresses if the configuration differs from the metadata.
    ///
    /// With `confirm`, it proposes them regardless. Once that command is applied locally, the
    /// metadata is at least as new as this process. Until then, an old snapshot may ask for a
    /// replica that has since been deleted, or created, lost and replaced.
    async fn addresses(&self, view: &ClusterView, confirm: bool) {
        let Some(member) = view.member(self.config.id) else {
            return;
        };
        let reached = |addr, known: &String| {
            self.config
                .address_of(addr)
                .unwrap_or_else(|| known.clone())
        };
        let control_addr = reached(self.config.control_listen, &member.control_addr);
        let data_addr = self
            .config
            .data_listen
            .map_or_else(String::new, |addr| reached(addr, &member.data_addr));
        if confirm && self.config.advertise.is_none() && is_foreign_address(&control_addr) {
            tracing::warn!(node = %self.config.name, addr = %control_addr, "others look for this node at an address that \
                this machine does not have: if it has moved, set control_listen and data_listen to its new one");
        }
        if confirm || control_addr != member.control_addr || data_addr != member.data_addr {
            let command = Command::UpdateMember {
                node: self.config.id,
                control_addr,
                data_addr,
            };
            carry_out(&self.config, &self.handle, command).await;
        }
    }

    /// Starts creating or deleting a replica, if necessary.
    fn replica(
        &mut self,
        view: &ClusterView,
        assignment: ReplicaAssignment,
        host: &Arc<dyn ReplicaHost>,
        again: bool,
    ) {
        let node = self.config.id;
        let replica = assignment.replica;
        if self.failures.contains_key(&replica) && !again || !self.busy.insert(replica) {
            return;
        }
        let known = view
            .volume(assignment.volume)
            .into_iter()
            .flat_map(|volume| &volume.mirrors)
            .flat_map(|mirror| mirror.placed());
        let recorded_failure = known
            .filter(|known| known.id == replica)
            .find_map(|known| known.failure.clone());
        let config = self.config.clone();
        let handle = self.handle.clone();
        let host = host.clone();
        self.work.spawn(async move {
            let (tried, done) = match assignment.wish {
                ReplicaWish::Keep { .. } => (
                    host.create(assignment).await,
                    Command::ReplicaReady { node, replica },
                ),
                ReplicaWish::Delete { .. } => (
                    host.delete(assignment).await,
                    Command::ReplicaDeleted { node, replica },
                ),
            };
            let command = match &tried {
                Ok(()) => Some(done),
                Err(reason)
                    if matches!(done, Command::ReplicaReady { .. })
                        && recorded_failure.as_ref() != Some(reason) =>
                {
                    Some(Command::ReplicaFailed {
                        node,
                        replica,
                        reason: reason.clone(),
                    })
                }
                Err(_) => None,
            };
            if let Some(command) = command {
                carry_out(&config, &handle, command).await;
            }
            (replica, tried)
        });
    }

    /// Handles the result of creating or deleting a replica.
    fn ended(&mut self, ended: Result<(ReplicaId, Result<(), String>), tokio::task::JoinError>) {
        let (replica, tried) = match ended {
            Ok(ended) => ended,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        };
        self.busy.remove(&replica);
        match tried {
            Ok(()) => _ = self.failures.remove(&replica),
            Err(reason) => {
                if self.failures.insert(replica, reason.clone()).as_ref() != Some(&reason) {
                    tracing::warn!(node = %self.config.name, %replica, %reason, "cannot create or delete replica");
                }
            }
        }
    }
}

/// Whether the node holds snapshots, and has no LVM pool. LVM's commands are too slow to run every
/// second.
fn has_areas_in_directories(view: &ClusterView, node: NodeId) -> bool {
    let mirrors = view
        .volumes
        .iter()
        .filter(|volume| volume.snapshots.layers > 0)
        .flat_map(|volume| &volume.mirrors);
    view.pools
        .iter()
        .all(|pool| pool.node != node || pool.kind == FILE_KIND)
        && mirrors
            .flat_map(|mirror| &mirror.replicas)
            .any(|replica| replica.node == node)
}

/// Whether `addr` is a numeric address that does not belong to this host.
fn is_foreign_address(addr: &str) -> bool {
    let bound = addr
        .parse::<SocketAddr>()
        .map(|addr| UdpSocket::bind((addr.ip(), 0)));
    bound.is_ok_and(|bound| {
        bound.is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
    })
}

/// Measures the pools and reports changes. A hung disk may block this for a long time.
async fn report_pools(
    config: Arc<NodeConfig>,
    handle: ControlHandle,
    host: Arc<dyn ReplicaHost>,
    view: Arc<ClusterView>,
) {
    let mut usage = match host.usage().await {
        Ok(usage) => usage,
        Err(why) => return tracing::warn!(node = %config.name, %why, "cannot measure pools"),
    };
    super::media::classify(&mut usage, &view, config.id).await;
    if handle.shown().borrow().view.feature_level != view.feature_level {
        return;
    }
    let mut pools = for_raft(config.id, usage, view.feature_level);
    if view
        .volumes
        .iter()
        .any(|volume| volume.snapshots.layers > 0)
        && pools.iter().any(is_thick)
    {
        list_spare_areas(&mut pools, &host.sample().await.unwrap_or_default().1);
    }
    let known: Vec<&Pool> = view
        .pools
        .iter()
        .filter(|pool| pool.node == config.id)
        .collect();
    let same = |a: &Pool, b: &Pool| {
        let step = (a.capacity / FREE_STEPS).max(1);
        // Placement fills an LVM pool to the last extent, so it needs the exact capacity.
        let capacity_step = if a.kind == LVM_KIND { 1 } else { step };
        let named = |pool: &Pool| Pool {
            free: 0,
            capacity: 0,
            ..pool.clone()
        };
        let free_step = step.min((a.free / LOW_FREE_STEPS).max(MIN_FREE_STEP));
        named(a) == named(b)
            && a.free.abs_diff(b.free) < free_step
            && a.capacity.abs_diff(b.capacity) < capacity_step
    };
    let unchanged = known.len() == pools.len() && known.iter().zip(&pools).all(|(a, b)| same(a, b));
    if !unchanged {
        carry_out(
            &config,
            &handle,
            Command::ReportPools {
                node: config.id,
                pools,
            },
        )
        .await;
    }
    // A removal must stay in the metadata only while the configuration file lists the pool.
    for change in view
        .membership
        .pool_changes
        .iter()
        .filter(|c| c.node == config.id && c.added.is_none())
    {
        if config.pools.iter().all(|pool| pool.name != change.name) {
            let closed = MembershipCommand::PoolClosed {
                node: config.id,
                name: change.name.clone(),
            };
            carry_out(&config, &handle, Command::Membership(closed)).await;
        }
    }
}

/// A thick area keeps its extents when snapshots are deleted, so it may have room although its pool
/// has none.
fn list_spare_areas(pools: &mut [Pool], replicas: &[ReplicaSample]) {
    let mut left = MAX_SPARE_AREAS;
    for pool in pools.iter_mut().filter(|pool| is_thick(pool)) {
        let own = || replicas.iter().filter(|sample| sample.pool == pool.name);
        if !is_nearly_full(pool, own().count()) {
            continue;
        }
        let spare = own().filter(|it| {
            it.area_bytes.saturating_sub(it.snapshot_bytes) >= existing_area_bytes(pool)
        });
        let mut spare: Vec<ReplicaId> = spare.map(|sample| sample.replica).collect();
        spare.sort_unstable();
        spare.truncate(left);
        left -= spare.len();
        pool.detail.get_or_insert_default().spare_areas = spare;
    }
}

/// The pools by name, within the limits of a raft command and with only the fields that `level`
/// allows.
fn for_raft(node: NodeId, mut usage: Vec<PoolUsage>, level: FeatureLevel) -> Vec<Pool> {
    if usage.len() > MAX_POOLS {
        let problem = format!(
            "the node has {} pools and disks, and uses only the first {MAX_POOLS}",
            usage.len()
        );
        usage[0].detail.problems.insert(0, problem);
        usage.truncate(MAX_POOLS);
    }
    usage.sort_by(|a, b| a.name.cmp(&b.name));
    let pool = |PoolUsage {
                    name,
                    kind,
                    path,
                    capacity,
                    free,
                    mut detail,
                }| {
        shorten(&mut detail.problems);
        shorten(&mut detail.notes);
        detail.restrict_to(level);
        let detail =
            (level >= FeatureLevel::LVM_POOLS && detail != PoolDetail::default()).then_some(detail);
        Pool {
            node,
            name,
            kind,
            path,
            capacity,
            free,
            detail,
        }
    };
    usage.into_iter().map(pool).collect()
}

fn shorten(findings: &mut Vec<String>) {
    if findings.len() > MAX_FINDINGS {
        let rest = findings.split_off(MAX_FINDINGS - 1);
        findings.push(format!("{} more findings are not shown", rest.len()));
    }
    for finding in findings {
        finding.truncate(finding.floor_char_boundary(MAX_FINDING_BYTES));
    }
}

async fn carry_out(config: &NodeConfig, handle: &ControlHandle, command: Command) {
    if let Err(refusal) = handle.carry_out(command.clone()).await {
        // The volume may have been deleted meanwhile. The next view will show that.
        tracing::debug!(node = %config.name, ?command, %refusal, "refused");
    }
}

#[cfg(test)]
mod tests {
    use node_control::control::core::ControlCore;
    use node_metadata::state::fixtures::{Bench, definition};
    use node_raft::core::{CoreConfig, RaftCore};
    use node_raft::log_store::{LogStore, MemoryStore};
    use proto_cluster::cluster::ClusterDefinition;

    use super::*;
    use crate::control::driver;
    use crate::daemon::config::tests::GOOD;

    /// A host on which every call succeeds.
    struct ObligingHost;

    impl ReplicaHost for ObligingHost {
        fn create(&self, _: ReplicaAssignment) -> HostFuture<()> {
            Box::pin(async { Ok(()) })
        }
        fn delete(&self, _: ReplicaAssignment) -> HostFuture<()> {
            Box::pin(async { Ok(()) })
        }
        fn usage(&self) -> HostFuture<Vec<PoolUsage>> {
            Box::pin(async { Ok(Vec::new()) })
        }
    }

    #[test]
    fn pool_reports_are_bounded_and_have_details_only_from_level_2() {
        let pool = |number| PoolUsage {
            name: format!("disk.{number}"),
            kind: "lvm".into(),
            path: "vg".into(),
            capacity: 0,
            free: 0,
            detail: PoolDetail {
                notes: vec!["€".repeat(999); 20],
                ..PoolDetail::default()
            },
        };
        let report = |level| for_raft(NodeId(1), (1..=70).map(pool).collect(), level);
        assert!(
            report(FeatureLevel::BASE)
                .iter()
                .all(|pool| pool.needed_level() == FeatureLevel::BASE)
        );
        let pools = report(FeatureLevel::LVM_POOLS);
        let PoolDetail {
            problems, notes, ..
        } = pools[0].detail.as_ref().unwrap();
        assert_eq!(
            (pools.len(), notes.len(), notes[0].len()),
            (MAX_POOLS, MAX_FINDINGS, 510)
        );
        assert_eq!(notes[7], "13 more findings are not shown");
        assert!(problems[0].contains("70 pools"), "{problems:?}");
    }

    #[tokio::test]
    async fn stale_metadata_from_before_the_start_creates_no_replica() {
        let config = Arc::new(NodeConfig::parse(GOOD).unwrap());
        // A single voter is its own majority.
        let alone = ClusterDefinition {
            members: definition().members[..1].to_vec(),
            ..definition()
        };
        let log = MemoryStore::default()
            .load()
            .unwrap()
            .into_log(&[1])
            .unwrap();
        let raft = RaftCore::new(CoreConfig::new(1, vec![1], vec![]), log, 7).unwrap();
        let core = ControlCore::new(NodeId(1), alone, raft).unwrap();
        let (handle, _task) = driver::start(core, MemoryStore::default(), "", BTreeMap::new());

        // While the member confirms its state, it learns that the replica was already created.
        let shown = |bench: Bench, confirmed| Shown {
            view: Arc::new(bench.machine.view(false)),
            leader: None,
            confirmed,
        };
        let (show, mut shows) = watch::channel(shown(Bench::with_volume(), false));
        let mut agent = NodeAgent::new(config, handle, Some(Arc::new(ObligingHost)));
        let news = async {
            tokio::task::yield_now().await;
            show.send_replace(shown(Bench::ready(), true));
        };
        tokio::join!(agent.once(&mut shows, false), news);
        assert!(
            agent.work.is_empty(),
            "a recreated replica would be empty but marked clean"
        );
    }
}
