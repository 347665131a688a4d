//! The parameters of a run. `features` chooses them for a seed.

use super::faults::Fault;
use super::pair::PairFault;
use super::relay::RelaySetup;
use super::rng::Rng;
use super::snapshots::SnapshotSetup;
use super::tuning::Tuning;
use super::world::{MS, SECOND};

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Setup {
    pub seed: u64,
    pub nodes: usize,
    pub witnesses: usize,
    /// How many members form the cluster; the others join it (see `operator`). 0: the members never
    /// change.
    pub founders: usize,
    pub gateways: usize,
    /// Size of the volume in blocks.
    pub blocks: u64,
    pub chunk_blocks: u64,
    /// Number of mirrors.
    pub stripes: usize,
    /// Replicas per mirror.
    pub replicas: usize,
    pub write_cache: bool,
    pub min_in_sync: usize,
    /// Capacity of each node's pool.
    pub pool_bytes: u64,
    /// Requests that initiators send before the faults end.
    pub ops: u64,
    /// The fault classes to inject.
    pub faults: Vec<Fault>,
    /// Mean time between faults, in microseconds.
    pub fault_every: u64,
    /// Start injecting faults before the volume exists.
    pub faults_at_once: bool,
    /// Replicas move; see `operator::healing`.
    pub moves: bool,
    /// The operator sets classes; see `operator::classes`.
    pub classes: bool,
    /// Small requests may take shared links; see `gateway::shared`.
    pub shared_links: bool,
    /// Inject one fault at a time, and require full recovery before the next; see `liveness`.
    pub single_faults: bool,
    /// The run ends with an outage of every node; see `site_outage`.
    pub ends_with_outage: bool,
    /// Inject only partial partitions, and require progress under each; see `pair::partitions`.
    pub partitions: bool,
    /// Daemons probe their links, and an owner that loses most replicas suspects itself; see
    /// `connectivity`. Earlier releases do neither.
    pub reports_links: bool,
    /// The volume has two gateways; see `pair`.
    pub pair: bool,
    /// The faults to inject between the two gateways and their hosts.
    pub pair_faults: Vec<PairFault>,
    /// The owner follows the multipath hosts after this wait; see `pair::guest`.
    pub guest_wait_ms: Option<u64>,
    /// The multipath hosts of `pair` use NVMe/TCP. They then run with a single gateway too.
    pub nvme: bool,
    pub tuning: Tuning,
    /// The operator grows the volume; see `operator::resize`.
    pub resizes: bool,
    /// Pools fill before a resize; see `operator::tight_pools`.
    pub tight_pools: bool,
    /// Clustered hosts share some sectors; see `work::scsi`.
    pub reservations: bool,
    /// The gateways encrypt the volume.
    pub encrypted: bool,
    /// The operator deletes the volume into the trash; see `operator::trash`.
    pub trash: bool,
    /// The limits that each session starts with.
    pub qos: proto::cluster::QosOptions,
    /// Without it, no node can relay.
    pub relay: Option<RelaySetup>,
    /// Without it, no volume has a catalogue.
    pub snapshots: Option<SnapshotSetup>,
    /// Gateway 0 is remote, and many reads are sequential.
    pub remote: bool,
    /// Initiators sometimes send bursts of requests.
    pub bursts: bool,
    /// Initiators sometimes pause long enough for dirty bits to be cleared.
    pub lulls: bool,
    /// The node whose disks corrupt data silently and lose files.
    pub bad_node: usize,
    /// One bit per node: its replicas use layout 4, on disks that are full of old contents.
    pub layout_4_nodes: u64,
    /// Clock rates are within this many parts per thousand of true time.
    pub drift_permille: u64,
    pub trace: bool,
}

impl Setup {
    /// Many faults at once. Each run uses a subset of the classes, because together they mask each
    /// other.
    pub fn mixed(seed: u64, ops: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x5e7u64 << 32);
        let faults: Vec<Fault> = Fault::ALL.into_iter().filter(|_| rng.chance(300)).collect();
        let nodes: usize = if rng.chance(700) {
            3
        } else {
            rng.pick(&[4, 5])
        };
        let blocks = rng.between(200, 900);
        let stripes = rng.pick(&[1, 1, 2, 3]);
        let chunk_blocks = rng.pick(&[16, 64, 256]);
        Self {
            seed,
            nodes,
            // A cluster has at most five voters.
            witnesses: if rng.chance(850) { 5 - nodes } else { 0 },
            founders: 0,
            gateways: 2,
            blocks,
            chunk_blocks,
            stripes,
            replicas: if rng.chance(850) {
                3
            } else {
                rng.pick(&[1, 2, nodes])
            },
            write_cache: rng.chance(850),
            min_in_sync: if rng.chance(850) { 1 } else { 2 },
            // Usually too small for a second volume until the first is deleted.
            pool_bytes: (blocks + chunk_blocks * stripes as u64) * 4096 * rng.pick(&[1, 1, 3]),
            ops,
            faults,
            fault_every: rng.pick(&[300 * MS, SECOND, 4 * SECOND]),
            faults_at_once: rng.chance(150),
            classes: false,
            shared_links: false,
            moves: false,
            single_faults: false,
            ends_with_outage: false,
            partitions: false,
            reports_links: false,
            pair: false,
            pair_faults: Vec::new(),
            guest_wait_ms: None,
            nvme: false,
            tuning: Tuning::default(),
            resizes: false,
            tight_pools: false,
            reservations: false,
            relay: None,
            snapshots: None,
            encrypted: false,
            trash: false,
            qos: Default::default(),
            remote: false,
            bursts: false,
            lulls: false,
            bad_node: rng.below(nodes as u64) as usize,
            layout_4_nodes: 0,
            drift_permille: rng.below(5),
            trace: false,
        }
        .possible()
    }

    /// A quiet cluster of three nodes for a scenario.
    pub fn quiet(seed: u64) -> Self {
        Self {
            seed,
            nodes: 3,
            witnesses: 2,
            founders: 0,
            gateways: 2,
            blocks: 700,
            chunk_blocks: 64,
            stripes: 1,
            replicas: 3,
            write_cache: true,
            min_in_sync: 1,
            pool_bytes: 64 << 20,
            classes: false,
            shared_links: false,
            ops: 0,
            faults: Vec::new(),
            fault_every: SECOND,
            faults_at_once: false,
            moves: false,
            single_faults: false,
            ends_with_outage: false,
            partitions: false,
            reports_links: false,
            pair: false,
            pair_faults: Vec::new(),
            guest_wait_ms: None,
            nvme: false,
            tuning: Tuning::default(),
            resizes: false,
            tight_pools: false,
            reservations: false,
            relay: None,
            snapshots: None,
            encrypted: false,
            trash: false,
            qos: Default::default(),
            remote: false,
            bursts: false,
            lulls: false,
            bad_node: 0,
            layout_4_nodes: if seed.is_multiple_of(2) { 0b010 } else { 0b101 },
            drift_permille: 0,
            trace: false,
        }
    }

    /// Whether the hosts of `pair` run, and own the first blocks of the volume.
    pub(super) fn has_multipath_hosts(&self) -> bool {
        self.pair || self.nvme
    }

    /// The space that one copy of the volume takes at most.
    pub(super) fn replica_bytes(&self) -> u64 {
        (self.blocks + self.chunk_blocks * self.stripes as u64) * 4096
    }

    pub(super) fn possible(mut self) -> Self {
        self.min_in_sync = self.min_in_sync.min(self.replicas);
        if self.replicas == 1 {
            self.faults
                .retain(|fault| ![Fault::ReadErrors, Fault::MetadataErrors].contains(fault));
            self.single_faults &= !self.faults.is_empty();
        }
        self
    }
}
