//! Judges whether an owner is cut off from its replicas, and whether another gateway is better
//! connected. These are pure functions; see `docs/design/partitions.md`.

use std::collections::BTreeSet;

use proto_base::id::NodeId;
use proto_base::mutant::{self, Mutant};
use proto_cluster::cluster::*;
use proto_cluster::network::{LinkFault, Network};
use proto_placement::verdict::is_too_few;

/// An owner reports the loss of a node up to its node timeout and this much after the last contact.
const DETECTION_SLACK_MS: u64 = 1_000;
/// A connection that was only reset is back in the owner's report within this time.
const RECONNECT_MS: u64 = 700;
/// For this long after a node's return, a failing probe may still describe its outage.
const STALE_PROBE_MS: u64 = 2_000;
/// This long after an owner has lost a node, the other daemons' probes have met the same fault.
const PROBED_WITHIN_MS: u64 = 5_000;

/// Whether the owner has no connection to the replica's node.
fn is_lost(report: &ReplicaReport) -> bool {
    matches!(
        report.code,
        Some(ReasonCode::ConnectionLost | ReasonCode::NotReached)
    )
}

/// What the leader knows about one open volume.
pub(super) struct Connectivity<'a> {
    pub volume: &'a VolumeInfo,
    pub owner: &'a str,
    pub report: &'a SessionReport,
    /// How long ago the report arrived.
    pub report_age_ms: u64,
    pub network: &'a Network,
    /// For how long a node has answered the leader without an outage, if it answers now.
    pub steady_ms: &'a dyn Fn(NodeId) -> Option<u64>,
    /// The last hand-over may not have helped, so only probes count as evidence.
    pub needs_probes: bool,
}

impl Connectivity<'_> {
    fn mirror_report(&self, mirror: &MirrorInfo) -> Option<&MirrorReport> {
        self.report.mirrors.iter().find(|it| it.mirror == mirror.id)
    }

    pub fn replica_report(
        &self,
        mirror: &MirrorInfo,
        replica: &ReplicaInfo,
    ) -> Option<&ReplicaReport> {
        let replicas = &self.mirror_report(mirror)?.replicas;
        replicas.iter().find(|it| it.replica == replica.id)
    }

    /// An owner notices a wrong MTU only when a large write reaches it, so the probes count too.
    pub fn is_lost(&self, mirror: &MirrorInfo, replica: &ReplicaInfo) -> bool {
        let fault = self.network.data_fault(self.owner, replica.node);
        matches!(fault, Some(LinkFault::Mtu { .. }))
            || self.replica_report(mirror, replica).is_some_and(is_lost)
    }

    /// How long ago the replica entered or left service.
    fn age_ms(&self, report: &ReplicaReport) -> u64 {
        let reported_ms = self
            .report
            .sent_unix_ms
            .saturating_sub(report.since_unix_ms);
        reported_ms.saturating_add(self.report_age_ms)
    }

    /// Whether the owner has lost its connection to a running node, and does not get it back. A
    /// replica that it has not reached yet proves nothing, because every session starts that way.
    fn stays_disconnected(&self, mirror: &MirrorInfo, replica: &ReplicaInfo) -> bool {
        let is_lasting = self.replica_report(mirror, replica).is_some_and(|it| {
            it.code == Some(ReasonCode::ConnectionLost) && self.age_ms(it) >= RECONNECT_MS
        });
        is_lasting && self.has_run_throughout(mirror, replica)
    }

    fn reached(&self, mirror: &MirrorInfo) -> usize {
        let replicas = mirror.replicas.iter();
        replicas.filter(|it| !self.is_lost(mirror, it)).count()
    }

    fn is_probe_failing(&self, gateway: &str, node: NodeId) -> bool {
        self.network.data_fault(gateway, node).is_some()
    }

    /// Whether the node runs, and nothing shows that the gateway cannot reach it.
    pub fn may_reach(&self, gateway: &str, node: NodeId) -> bool {
        (self.steady_ms)(node).is_some()
            && (!self.is_probe_failing(gateway, node) || mutant::is(Mutant::CutOffSuccessor))
    }

    /// Whether the replica's node has run since before the owner last used the replica. It has then
    /// lost none of the owner's writes, and did not cause the loss of the connection.
    fn has_run_throughout(&self, mirror: &MirrorInfo, replica: &ReplicaInfo) -> bool {
        let unused_ms = match self.replica_report(mirror, replica) {
            Some(it) if is_lost(it) => self.age_ms(it),
            Some(it) if it.condition == ReplicaCondition::InSync => 0,
            _ => return false,
        };
        let detection_ms = u64::from(self.volume.options.links.node_timeout()) + DETECTION_SLACK_MS;
        (self.steady_ms)(replica.node)
            .is_some_and(|ms| ms >= unused_ms.saturating_add(detection_ms))
    }

    /// Whether the owner reaches too few replicas of some mirror.
    pub fn is_cut_off(&self) -> bool {
        let mut mirrors = self.volume.mirrors.iter();
        mirrors.any(|mirror| is_too_few(self.volume, mirror, self.reached(mirror)))
    }

    /// Whether the owner has lost just one node, and so recently that the probes cannot tell yet
    /// which of the two hosts is at fault. If it is the node's, a hand-over would do harm.
    pub fn awaits_verdict(&self) -> bool {
        let mut nodes = BTreeSet::new();
        let mut is_recent = true;
        for mirror in &self.volume.mirrors {
            for replica in mirror.replicas.iter().filter(|it| self.is_lost(mirror, it)) {
                nodes.insert(replica.node);
                is_recent &= self
                    .replica_report(mirror, replica)
                    .is_some_and(|it| is_lost(it) && self.age_ms(it) < PROBED_WITHIN_MS);
            }
        }
        nodes.len() == 1 && is_recent
    }

    /// Whether writes wait for as long as the owner's links stay as they are.
    pub fn is_unwritable(&self) -> bool {
        let mut mirrors = self.volume.mirrors.iter();
        mirrors.any(|mirror| self.reached(mirror) < self.volume.min_in_sync as usize)
    }

    /// Whether `gateway` could serve every mirror with enough replicas, and without the owner's
    /// replay buffer (R9). `has_flushed`: the owner has asked for an eviction from this mirror, so
    /// its remaining replicas have every acknowledged write on disk (R2).
    pub fn is_better(&self, gateway: &str, has_flushed: impl Fn(&MirrorInfo) -> bool) -> bool {
        self.volume.mirrors.iter().all(|mirror| {
            let is_unwritable = self.reached(mirror) < self.volume.min_in_sync as usize;
            let mut in_sync = mirror.replicas.iter().filter(|it| mirror.is_in_sync(it.id));
            // Probes take seconds, so the owner's word is enough while writes wait.
            let is_urgent = is_unwritable || in_sync.any(|it| self.is_lost(mirror, it));
            let is_owners_fault = |replica: &ReplicaInfo| {
                let is_fresh =
                    (self.steady_ms)(replica.node).is_some_and(|ms| ms >= STALE_PROBE_MS);
                is_fresh && self.is_probe_failing(self.owner, replica.node)
                    || is_urgent && !self.needs_probes && self.stays_disconnected(mirror, replica)
            };
            let usable: Vec<&ReplicaInfo> = mirror
                .replicas
                .iter()
                .filter(|it| self.may_reach(gateway, it.node))
                .filter(|it| !self.is_lost(mirror, it) || is_owners_fault(it))
                .collect();
            let is_durable = !self.volume.write_cache || is_unwritable && has_flushed(mirror);
            let has_all_writes = |replica: &&ReplicaInfo| {
                mirror.is_in_sync(replica.id)
                    && (is_durable || self.has_run_throughout(mirror, replica))
            };
            let is_current = self.mirror_report(mirror).is_some_and(|it| {
                it.waiting_code != Some(ReasonCode::Replaying)
                    && it.set_version == Some(mirror.in_sync.version)
            });
            let needs_no_replay = is_current && usable.iter().any(has_all_writes);
            !is_too_few(self.volume, mirror, usable.len())
                && (needs_no_replay || mutant::is(Mutant::HandOverBeforeReplay))
        })
    }
}
