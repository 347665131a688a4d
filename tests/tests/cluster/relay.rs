//! Relayed writes, and links of several connections. The simulator covers the relay's faults
//! (`sim_relay`).

use std::cell::{Cell, RefCell};
use std::net::TcpListener;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cli::load::{Load, LoadSpec};
use client::link::{self, LinkConfig, LinkEvents, LinkQueue};
use node::data::{DataConfig, DataPlane, PoolPlace, PoolSpec, ReplicaSpec};
use node::store::{EngineKind, MemPool};
use proto::frame::{Header, Reply, Request, SetView, block_sums};
use proto::id::*;
use proto::limits::MAX_LANES;
use uuid::Uuid;

use crate::support::*;

const MIB: u64 = 1 << 20;

/// The bytes that a process's open TCP connections have sent, without retransmissions, as the
/// kernel counts them.
fn sent_by(cluster: &TestCluster, part: &str) -> f64 {
    let listing = std::process::Command::new("ss")
        .args(["--tcp", "--info", "--processes", "--oneline"])
        .output()
        .unwrap();
    let listing = String::from_utf8_lossy(&listing.stdout);
    let owner = format!("pid={},", cluster.part(part)["pid"]);
    let count = |line: &str, key: &str| {
        line.split_whitespace()
            .find_map(|field| field.strip_prefix(key))
            .map_or(0.0, |bytes| bytes.parse::<f64>().unwrap())
    };
    let own = listing.lines().filter(|line| line.contains(&owner));
    own.map(|line| count(line, "bytes_sent:") - count(line, "bytes_retrans:"))
        .sum()
}

/// Writes 8 MiB until the gateway sends `copies` of them. A new setting takes a moment to arrive,
/// and a starved node makes the gateway bypass the relay for a while.
async fn await_copies(cluster: &TestCluster, load: &Load, copies: f64) {
    let until = Instant::now() + WAIT_TIMEOUT;
    loop {
        let before = sent_by(cluster, "gateway-1");
        load.write(0..8 * MIB).await.unwrap();
        let sent = (sent_by(cluster, "gateway-1") - before) / (8 * MIB) as f64;
        if (copies..copies + 0.1).contains(&sent) {
            return;
        }
        assert!(
            Instant::now() < until,
            "the gateway sends {sent:.2} copies instead of {copies}"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_copy_leaves_the_gateway_and_a_relaying_node_may_be_killed() {
    if !have("ss") {
        return;
    }
    let cluster = TestCluster::three_nodes(&["--tls"]);
    cluster.ok(&[
        "create-volume",
        "tank",
        "--size",
        "32MiB",
        "--write-path",
        "relay",
    ]);
    cluster.ok(&["allow-initiator", "tank", cli::load::INITIATOR]);
    assert_eq!(
        cluster.volume("tank")["options"]["write_path"]["path"],
        "relay"
    );
    cluster.wait_in_sync("tank");
    let spec = LoadSpec {
        depth: 4,
        ..cluster.load_spec("tank", 1)
    };
    let load = Load::idle(spec.clone()).await.unwrap();
    await_copies(&cluster, &load, 1.0).await;
    assert!(
        cluster
            .ok(&["set-volume", "tank", "--write-path", "direct"])
            .contains("direct")
    );
    await_copies(&cluster, &load, 3.0).await;
    assert!(
        cluster
            .fails(&["set-volume", "tank", "--write-path", "chain"], 2)
            .contains("auto, direct, relay")
    );
    cluster.ok(&["set-volume", "tank", "--write-path", "relay"]);
    await_copies(&cluster, &load, 1.0).await;
    load.read_back(Some(8 * MIB)).await.unwrap();
    load.log_out().await;

    // Every node relays a third of the chunks.
    cluster.ok(&[
        "create-volume",
        "busy",
        "--size",
        "32MiB",
        "--write-path",
        "relay",
    ]);
    cluster.ok(&["allow-initiator", "busy", cli::load::INITIATOR]);
    cluster.wait_in_sync("busy");
    let mut load = Load::start(LoadSpec {
        target: client::iscsi::iqn("busy"),
        ..spec
    })
    .await
    .unwrap();
    answered(&load, 100).await;
    cluster.kill("node-2");
    answered(&load, 100).await;
    load.stop().await.unwrap();
    await_copies(&cluster, &load, 1.0).await;
    cluster.start("node-2");
    cluster.wait_in_sync("busy");
    await_copies(&cluster, &load, 1.0).await;
    finish(load).await;
    cluster.verify("busy");
}

const ATTACH: AttachId = AttachId {
    epoch: Epoch(1),
    attach: AttachNo(1),
};

/// The gateway's side of one link.
#[derive(Default)]
struct Client {
    queue: LinkQueue,
    is_up: Cell<bool>,
    last_tag: Cell<u64>,
    replies: RefCell<Vec<(Header, Reply)>>,
}

impl LinkEvents for Client {
    fn up(&self, _: NodeId) {
        self.is_up.set(true);
    }

    fn down(&self, _: NodeId) {
        assert!(!self.is_up.get(), "the link was lost");
    }

    fn replies(&self, _: NodeId, replies: &mut Vec<(Header, Reply)>) {
        self.replies.borrow_mut().append(replies);
    }
}

impl Client {
    /// Sends requests on every channel, and returns the replies, which must all report success.
    async fn ask(&self, requests: impl Fn(u32) -> Vec<Request>) -> Vec<(Header, Reply)> {
        let before = self.last_tag.get();
        for channel in 0..MAX_LANES as u32 {
            for request in requests(channel) {
                self.last_tag.update(|tag| tag + 1);
                self.queue
                    .push(request.encode(channel, ATTACH, self.last_tag.get()));
            }
        }
        until("the replies", || {
            self.replies.borrow().len() as u64 == self.last_tag.get() - before
        })
        .await;
        let replies = self.replies.take();
        assert_eq!(
            replies
                .iter()
                .find(|(_, reply)| matches!(reply, Reply::Failed { .. })),
            None
        );
        replies
    }
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// The established connections to a loopback port.
fn connections_to(port: u16) -> usize {
    let remote_and_state = format!(" 0100007F:{port:04X} 01 ");
    std::fs::read_to_string("/proc/net/tcp")
        .unwrap()
        .lines()
        .filter(|line| line.contains(&remote_and_state))
        .count()
}

#[tokio::test]
async fn a_link_has_several_connections_only_while_it_is_busy() {
    let cluster = ClusterId::default();
    let volume = VolumeId::default();
    let mirror = MirrorId::default();
    let replica = |channel: u32| ReplicaId(Uuid::from_u128(u128::from(channel) + 1));
    let plane = DataPlane::start(DataConfig {
        listener: TcpListener::bind("127.0.0.1:0").unwrap(),
        cluster,
        node: NodeId(1),
        incarnation: Incarnation(1),
        pools: vec![PoolSpec {
            name: "p".into(),
            place: PoolPlace::Memory(MemPool::default()),
            capacity: None,
        }],
        threads: Some(1),
        engine: EngineKind::Blocking,
    });
    let plane = plane.await.unwrap();
    for replica in (0..MAX_LANES as u32).map(replica) {
        let pool = "p".into();
        let size_bytes = 8 * MIB;
        let spec = ReplicaSpec {
            cluster,
            volume,
            mirror,
            replica,
            pool,
            size_bytes,
            all_dirty: false,
            descriptor: Default::default(),
            layout: Default::default(),
        };
        plane.create_replica(spec).await.unwrap();
    }
    let client = Client {
        queue: LinkQueue::to(plane.addr().to_string()),
        ..Client::default()
    };
    let connections = || connections_to(plane.addr().port());
    let data = |channel: u32| Bytes::from(vec![channel as u8 + 1; MIB as usize]);
    let burst = |channel| {
        let data = data(channel);
        let sums = block_sums(&data);
        let write = |n: u64| Request::Write {
            block: BlockIndex(n * 256),
            fua: false,
            sums: sums.clone(),
            data: data.clone(),
        };
        (0..8).map(write).collect()
    };
    let read_back = async || {
        for (header, reply) in client
            .ask(|_| {
                vec![Request::Read {
                    block: BlockIndex(256),
                    count: 256,
                }]
            })
            .await
        {
            assert!(
                matches!(reply, Reply::Read { data: read, .. } if read == data(header.channel))
            );
        }
    };
    let story = async {
        until("the link", || client.is_up.get()).await;
        let set = SetView::default;
        client
            .ask(|n| {
                vec![Request::Attach {
                    replica: replica(n),
                    mirror,
                    lease_ms: 60_000,
                    set: set(),
                }]
            })
            .await;
        for _ in 0..2 {
            until("one connection", || connections() == 1).await;
            let deadline = Instant::now() + WAIT_TIMEOUT;
            while connections() < MAX_LANES {
                assert!(Instant::now() < deadline, "the link does not widen");
                client.ask(&burst).await;
            }
            client.ask(&burst).await;
            read_back().await;
        }
        until("one connection", || connections() == 1).await;
        read_back().await;
    };
    let config = LinkConfig {
        node: NodeId(1),
        cluster,
        volume,
        name: "test".into(),
    };
    tokio::select! {
        () = link::run(config, &client.queue, &client) => unreachable!("a link runs until it is dropped"),
        () = story => plane.shutdown().await,
    }
}
