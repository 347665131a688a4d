//! The statistics of one or more runs.

use std::collections::BTreeMap;

/// Counts of injected faults and completed work, for the summary.
#[derive(Clone, Debug, Default)]
pub struct Counters {
    pub faults: BTreeMap<&'static str, u64>,
    pub events: u64,
    pub sessions: u64,
    pub lost: u64,
    pub set_changes: u64,
    pub joins: u64,
    pub power_ons: u64,
    pub recovers: u64,
    /// Outages of every node whose deadlines were checked.
    pub site_outages: u64,
    pub late_copies: u64,
    /// Requests on shared links, and the barriers behind them.
    pub shared_requests: u64,
    pub seat_barriers: u64,
    pub held_replies: u64,
    pub copied_bytes: u64,
    pub recomputed_checksums: u64,
    pub completed: u64,
    pub unanswered: u64,
    pub medium: u64,
    pub aborted: u64,
    pub failed_writes: u64,
    /// Blocks that a disk corrupted silently. The next field counts those that the checker stopped
    /// tracking.
    pub corrupted: u64,
    pub unchecked: u64,
    pub recreated: u64,
    pub replicas_added: u64,
    pub replicas_removed: u64,
    /// Sessions refused because raft's state is older than a replica's.
    pub refusing: u64,
    /// Raft terms.
    pub terms: u64,
    pub voter_changes: u64,
    /// Members that were removed.
    pub removals: u64,
    /// Commands of multipath hosts that completed, and those that were repeated after the loss of
    /// their path.
    pub forwarded: u64,
    pub repeated: u64,
    /// A partner's requests to take over.
    pub take_overs: u64,
    /// NVMe controllers that were still connected when their host reconnected, and those that still
    /// had requests.
    pub replaced_controllers: u64,
    pub busy_controllers: u64,
    /// Successful COMPARE AND WRITE commands, and preemptions that removed a registration.
    pub swaps: u64,
    pub preemptions: u64,
    pub resizes: u64,
    /// Replicas that have moved to make room for a resize.
    pub resize_moves: u64,
    /// Requests to change the class of a pool or a volume.
    pub class_orders: u64,
    pub bursts: u64,
    pub lulls: u64,
    /// Storage nodes that were drained and removed.
    pub nodes_removed: u64,
    /// Completed snapshots, and those of them that belong to a group.
    pub snapshots: u64,
    pub grouped_snapshots: u64,
    pub rollbacks: u64,
    pub clones: u64,
    pub flattenings: u64,
    /// Backups that were compared with their snapshots, and those of them that built on an earlier
    /// backup.
    pub backups: u64,
    pub incremental_backups: u64,
    /// Live restores, which count as clones too.
    pub restores: u64,
    /// Changed-block lists that were checked.
    pub change_lists: u64,
    /// Snapshot areas and catalogues that were removed or corrupted.
    pub damaged_histories: u64,
}

impl Counters {
    pub fn fault(&mut self, name: &'static str) {
        *self.faults.entry(name).or_default() += 1;
    }

    pub fn add(&mut self, other: &Self) {
        for (name, n) in &other.faults {
            *self.faults.entry(name).or_default() += n;
        }
        let pairs = [
            (&mut self.events, other.events),
            (&mut self.sessions, other.sessions),
            (&mut self.lost, other.lost),
            (&mut self.set_changes, other.set_changes),
            (&mut self.joins, other.joins),
            (&mut self.power_ons, other.power_ons),
            (&mut self.recovers, other.recovers),
            (&mut self.site_outages, other.site_outages),
            (&mut self.late_copies, other.late_copies),
            (&mut self.shared_requests, other.shared_requests),
            (&mut self.seat_barriers, other.seat_barriers),
            (&mut self.held_replies, other.held_replies),
            (&mut self.copied_bytes, other.copied_bytes),
            (&mut self.recomputed_checksums, other.recomputed_checksums),
            (&mut self.completed, other.completed),
            (&mut self.unanswered, other.unanswered),
            (&mut self.medium, other.medium),
            (&mut self.aborted, other.aborted),
            (&mut self.failed_writes, other.failed_writes),
            (&mut self.corrupted, other.corrupted),
            (&mut self.unchecked, other.unchecked),
            (&mut self.recreated, other.recreated),
            (&mut self.replicas_added, other.replicas_added),
            (&mut self.replicas_removed, other.replicas_removed),
            (&mut self.refusing, other.refusing),
            (&mut self.terms, other.terms),
            (&mut self.voter_changes, other.voter_changes),
            (&mut self.removals, other.removals),
            (&mut self.forwarded, other.forwarded),
            (&mut self.take_overs, other.take_overs),
            (&mut self.repeated, other.repeated),
            (&mut self.replaced_controllers, other.replaced_controllers),
            (&mut self.busy_controllers, other.busy_controllers),
            (&mut self.swaps, other.swaps),
            (&mut self.preemptions, other.preemptions),
            (&mut self.resizes, other.resizes),
            (&mut self.resize_moves, other.resize_moves),
            (&mut self.class_orders, other.class_orders),
            (&mut self.bursts, other.bursts),
            (&mut self.lulls, other.lulls),
            (&mut self.nodes_removed, other.nodes_removed),
            (&mut self.snapshots, other.snapshots),
            (&mut self.grouped_snapshots, other.grouped_snapshots),
            (&mut self.rollbacks, other.rollbacks),
            (&mut self.clones, other.clones),
            (&mut self.flattenings, other.flattenings),
            (&mut self.backups, other.backups),
            (&mut self.incremental_backups, other.incremental_backups),
            (&mut self.restores, other.restores),
            (&mut self.change_lists, other.change_lists),
            (&mut self.damaged_histories, other.damaged_histories),
        ];
        for (mine, theirs) in pairs {
            *mine += theirs;
        }
    }
}
