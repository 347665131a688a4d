//! The metrics of a node or witness: its part in raft, its pools and its replicas.

use std::sync::Arc;

use proto_cluster::cluster::{ClusterStatus, ClusterView, Role};
use proto_cluster::disk_health::DiskHealth;
use proto_cluster::stats::{DiskStats, MemberSample, OpStats};
use proto_tls::tls::Tls;

use super::page::{Labels, Page, Scale};
use super::{add_unresponsive, cluster, daemon_page, replica_labels};
use crate::status::{self, Health, pools, snapshots};

/// A node or witness at the moment of a scrape.
pub struct MemberState {
    pub name: String,
    pub role: Role,
    pub started_unix_ms: u64,
    pub tls: Tls,
    /// The metadata that the member has applied; `None` before it belongs to a cluster.
    pub view: Option<Arc<ClusterView>>,
    pub has_leader: bool,
    /// `None` unless this member leads.
    pub status: Option<ClusterStatus>,
    /// `None` if a thread of the data path did not answer.
    pub sample: Option<MemberSample>,
    pub disks: Vec<DiskHealth>,
}

pub(super) async fn scrape(member: MemberState) -> Page {
    let MemberState {
        name,
        role,
        started_unix_ms,
        tls,
        view,
        has_leader,
        status,
        sample,
        disks,
    } = member;
    let mut page = daemon_page(
        view.as_deref(),
        &name,
        &role.to_string(),
        started_unix_ms,
        &tls,
    );
    add_unresponsive(&mut page, &name, sample.is_none());
    let labels = Labels::default().and("node", &name);
    page.gauge(
        "member_has_leader",
        "1 if this member knows of a leader.",
        &labels,
        has_leader,
    );
    page.gauge(
        "member_is_leader",
        "1 if this member leads, and a quorum confirms it.",
        &labels,
        status.is_some(),
    );
    super::disks::add(&mut page, &labels, &disks);
    let Some(view) = view else { return page };
    // Judging a large cluster must not hold up the task that runs raft.
    let rest = tokio::task::spawn_blocking(move || {
        if let Some(sample) = &sample {
            storage(&mut page, &labels, sample, &view);
        }
        match status {
            Some(status) => cluster::add(&mut page, &status),
            None if !has_leader => cluster::add_health(&mut page, Health::NoQuorum),
            None => {}
        }
        page
    });
    rest.await.unwrap_or_else(|_| Page::new(""))
}

fn by_op(labels: &Labels, disk: &DiskStats, mut add: impl FnMut(&Labels, &OpStats)) {
    for (op, stats) in [
        ("read", &disk.read),
        ("write", &disk.write),
        ("sync", &disk.sync),
    ] {
        add(&labels.and("op", op), stats);
    }
}

fn storage(page: &mut Page, labels: &Labels, sample: &MemberSample, view: &ClusterView) {
    const OPERATIONS: &str = "Disk operations that succeeded, on data and metadata.";
    const LATENCY: &str = "Latency of every sync, and of a sample of the reads and writes.";
    for pool in &sample.pools {
        let labels = &labels.and("pool", &pool.name);
        page.gauge(
            "pool_capacity_bytes",
            "Space available to replicas.",
            labels,
            pool.capacity,
        );
        page.gauge(
            "pool_free_bytes",
            "Space that is free on the medium.",
            labels,
            pool.free,
        );
        let allotted = status::allotted(view, |node, name| node == sample.id && name == pool.name);
        page.gauge(
            "pool_allotted_bytes",
            "Space that the pool's replicas take when fully written.",
            labels,
            allotted,
        );
        let known = view
            .pools
            .iter()
            .find(|known| known.node == sample.id && known.name == pool.name);
        let physical = known
            .and_then(|known| known.detail.as_ref())
            .map(|detail| detail.physical_bytes);
        let physical = physical.filter(|bytes| *bytes > 0).unwrap_or(pool.capacity);
        let help = "The space that the free space is a part of. In an overprovisioned pool it is less than the capacity.";
        page.gauge("pool_physical_bytes", help, labels, physical);
        let reserve = snapshots::reserve_bytes(view, sample.id, &pool.name, physical);
        page.gauge(
            "pool_snapshot_reserve_bytes",
            "Free space below which snapshot space is low.",
            labels,
            reserve,
        );
        let problems = known.map_or(0, |known| pools::problems(view, known).len() as u64);
        page.gauge(
            "pool_problems",
            "Problems that `cluster show-node` lists for the pool.",
            labels,
            problems,
        );
        let help = "Reads from the pool that found a block with a wrong checksum.";
        page.counter(
            "pool_checksum_errors_total",
            help,
            labels,
            pool.disk.checksum_errors,
        );
        by_op(labels, &pool.disk, |labels, stats| {
            page.counter("pool_disk_operations_total", OPERATIONS, labels, stats.ops);
            page.counter(
                "pool_disk_bytes_total",
                "Bytes of the disk operations that succeeded.",
                labels,
                stats.bytes,
            );
            page.counter(
                "pool_disk_errors_total",
                "Disk operations that failed.",
                labels,
                stats.errors,
            );
            page.histogram(
                "pool_disk_latency_seconds",
                LATENCY,
                labels,
                &stats.latency_us,
                &Scale::LATENCY,
            );
        });
    }
    for replica in &sample.replicas {
        let volume = view.volume(replica.volume);
        let Some(labels) = &volume.and_then(|volume| replica_labels(view, volume, replica.replica))
        else {
            continue;
        };
        page.gauge(
            "replica_open",
            "1 if the node can serve the replica.",
            labels,
            replica.problem.is_empty(),
        );
        page.gauge(
            "replica_dirty_regions",
            "Regions of 1 MiB that are marked dirty.",
            labels,
            replica.dirty_regions,
        );
        page.gauge(
            "replica_used_bytes",
            "Space that it occupies, without its snapshots.",
            labels,
            replica.data_bytes,
        );
        page.gauge(
            "replica_snapshot_bytes",
            "Space in use in its snapshot area.",
            labels,
            replica.snapshot_bytes,
        );
        page.gauge(
            "replica_snapshot_area_bytes",
            "Space that its snapshot area takes.",
            labels,
            replica.area_bytes,
        );
        let is_full =
            replica.area_full && volume.is_some_and(|volume| !volume.lifecycle.reclaimable);
        page.gauge(
            "replica_snapshot_area_full",
            "1 if its snapshot area cannot grow.",
            labels,
            is_full,
        );
        by_op(labels, &replica.disk, |labels, stats| {
            page.counter(
                "replica_disk_operations_total",
                OPERATIONS,
                labels,
                stats.ops,
            );
            page.histogram(
                "replica_disk_latency_seconds",
                LATENCY,
                labels,
                &stats.latency_us,
                &Scale::MEAN_LATENCY,
            );
        });
    }
}
