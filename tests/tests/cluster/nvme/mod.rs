//! NVMe/TCP volumes, with md99's own initiator. Each test runs its parts on one cluster. `tests/vm` has Linux's initiator.

mod access;
mod bad_input;
mod commands;
mod failover;
mod lifecycle;
mod operations;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use client::nvme::initiator::{Ana, Controller, Error, Found, Options, discover};
use proto::cluster::ClusterView;

use crate::snapshots::{MIB, refused, run, run_json};
use crate::support::*;

const HOST: &str = "nqn.2026-01.example:host";
const OTHER_HOST: &str = "nqn.2026-01.example:other";
const GATEWAYS: [&str; 2] = ["gateway-1", "gateway-2"];

/// NVMe's status codes, with their type.
mod status {
    pub const INVALID_OPCODE: u16 = 0x001;
    pub const INVALID_FIELD: u16 = 0x002;
    pub const FAILED_FUSED: u16 = 0x009;
    pub const MISSING_FUSED: u16 = 0x00a;
    pub const INVALID_NAMESPACE: u16 = 0x00b;
    pub const SEQUENCE_ERROR: u16 = 0x00c;
    pub const INVALID_SGL_LENGTH: u16 = 0x00f;
    pub const WRITE_PROTECTED: u16 = 0x020;
    pub const TRANSIENT_TRANSPORT_ERROR: u16 = 0x022;
    pub const OUT_OF_RANGE: u16 = 0x080;
    pub const RESERVATION_CONFLICT: u16 = 0x083;
    pub const INVALID_CONNECT: u16 = 0x182;
    pub const INVALID_HOST: u16 = 0x184;
    pub const AUTHENTICATION_REQUIRED: u16 = 0x191;
    pub const COMPARE_FAILURE: u16 = 0x285;
    pub const INACCESSIBLE: u16 = 0x302;
}

fn nqn(volume: &str) -> String {
    format!("nqn.2026-11.io.md99:{volume}")
}

/// A new identifier of [`HOST`], with timeouts that a busy machine does not reach.
fn options(volume: &str) -> Options {
    Options {
        host_nqn: HOST.into(),
        keep_alive: WAIT_TIMEOUT,
        connect_timeout: WAIT_TIMEOUT,
        command_timeout: WAIT_TIMEOUT,
        ..Options::new(nqn(volume))
    }
}

fn block(fill: u8) -> Bytes {
    vec![fill; 4096].into()
}

/// The status code of a failed command or a refused Connect.
#[track_caller]
fn code<T>(outcome: Result<T, Error>) -> u16 {
    match outcome {
        Ok(_) => 0,
        Err(Error::Status(status) | Error::Refused(status)) => status.code(),
        Err(error) => panic!("{error}"),
    }
}

async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(WAIT_TIMEOUT, future).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

/// Repeats an attempt until it succeeds.
async fn eventually<T>(what: &str, attempt: impl AsyncFn() -> Result<T, String>) -> T {
    let until = Instant::now() + WAIT_TIMEOUT;
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(last) => assert!(Instant::now() < until, "timed out waiting for {what}: {last}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn library(cluster: &TestCluster) -> cli::config::Cluster {
    cli::config::Cluster::find(Some(&cluster.home("cluster.toml"))).unwrap()
}

async fn view(cluster: &TestCluster) -> ClusterView {
    library(cluster).status(false).await.unwrap().view
}

/// Waits for a gateway to register its NVMe/TCP portal.
async fn portal(cluster: &TestCluster, gateway: &str) -> SocketAddr {
    let registered =
        async || view(cluster).await.gateway(gateway).and_then(|it| it.nvme_portal.clone()).ok_or_else(String::new);
    eventually("an NVMe/TCP portal", registered).await.parse().unwrap()
}

/// The subsystems and portals in a discovery log, sorted.
async fn discovered(at: SocketAddr, options: &Options) -> Vec<(String, SocketAddr)> {
    let entry = |found: Found| (found.subsystem, format!("{}:{}", found.address, found.service).parse().unwrap());
    let mut entries: Vec<_> = discover(at, options).await.unwrap().into_iter().map(entry).collect();
    entries.sort();
    entries
}

/// Connects as soon as the portal serves the subsystem, whatever the state of the path.
async fn wait_connect(portal: SocketAddr, options: &Options) -> Controller {
    eventually("a controller", async || Controller::connect(portal, options).await.map_err(|it| it.to_string())).await
}

/// Waits for the notice that the path is optimized.
async fn wait_optimized(controller: &Controller) {
    in_time("an optimized path", controller.wait_for(|namespace| namespace.ana == Ana::Optimized)).await.unwrap();
}

/// Connects to a volume's owner.
async fn attach(portal: SocketAddr, options: &Options) -> Controller {
    let controller = wait_connect(portal, options).await;
    wait_optimized(&controller).await;
    controller
}

/// Creates a volume of 16 MiB with one replica. `more` is empty, or starts with a space.
fn create(cluster: &TestCluster, volume: &str, more: &str) -> String {
    run(cluster, &format!("create-volume {volume} --size 16MiB --replicas 1 --stripes 2 --protocol nvme{more}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_use_every_command_and_bad_input_harms_only_its_sender() {
    let cluster = TestCluster::one_node(&[]);
    let portal = portal(&cluster, GATEWAYS[0]).await;
    says(&create(&cluster, "tank", ""), &[&nqn("tank"), &portal.to_string()]);
    cluster.create("legacy", "8MiB");
    commands::discovery_lists_only_nvme_volumes(&cluster, portal).await;
    commands::data_survives_every_kind_of_transfer(portal).await;
    commands::zeroed_ranges_read_as_zeroes(portal).await;
    commands::fused_compare_and_write_loses_no_update(portal).await;
    commands::reservations_fence_other_hosts(&cluster, portal).await;
    commands::reconnecting_host_replaces_its_controller(portal).await;
    commands::growth_is_announced(&cluster, portal).await;
    commands::blocks_may_have_4096_bytes(&cluster, portal).await;
    bad_input::invalid_commands_fail_alone(portal).await;
    bad_input::malformed_pdus_close_only_their_connection(portal).await;
    bad_input::connect_is_checked(portal).await;
    bad_input::silent_connections_lock_no_host_out(&cluster, portal).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operators_manage_nvme_volumes_like_iscsi_volumes() {
    let cluster = TestCluster::one_node(&[]);
    let portal = portal(&cluster, GATEWAYS[0]).await;
    operations::sessions_metrics_and_events_show_the_host(&cluster, portal).await;
    operations::throttled_volume_stays_responsive(&cluster, portal).await;
    operations::protocol_changes_only_without_hosts(&cluster, portal).await;
    operations::bench_measures_and_verifies(&cluster, portal);
    operations::clones_and_restored_backups_keep_the_protocol(&cluster, portal).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_volume_admits_only_its_hosts_and_fails_over() {
    let cluster = TestCluster::up(&["--witnesses", "0", "--pools", "2", "--gateways", "2", "--tls"]);
    let portals = [portal(&cluster, GATEWAYS[0]).await, portal(&cluster, GATEWAYS[1]).await];
    failover::drill_loses_a_gateway(&cluster);
    failover::create_encrypted_pair(&cluster);
    let host = access::hosts_need_an_entry_and_its_key(&cluster, portals).await;
    failover::load_survives_moves_a_lost_node_and_a_killed_owner(&cluster, portals, &host).await;
    failover::frozen_owner_lands_no_late_write(&cluster, portals, &host).await;
    access::revocation_ends_both_controllers(&cluster, portals, &host).await;
}
