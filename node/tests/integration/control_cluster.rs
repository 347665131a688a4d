//! Real members in one process, over gRPC on loopback: forming a cluster, elections, volumes,
//! failures and restarts.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use client::control::{ControlClient, ControlConfig, ControlError};
use futures::stream::{self, BoxStream, StreamExt};
use node::control::agent::{HostFuture, PoolUsage};
use node::control::daemon::{Listeners, StartHost, run, run_on};
use node::control::relay::{Relay, Way};
use node::control::{DaemonError, NodeConfig, ReplicaAssignment, ReplicaHost};
use proto::cluster::*;
use proto::convert::refusal_to_status;
use proto::id::*;
use proto::pb;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, NamedService, ServerStreamingService};
use tonic::transport::server::TcpIncoming;
use uuid::Uuid;

use crate::ports::ReservedPort;

type Kept = Arc<Mutex<BTreeMap<ReplicaId, ReplicaAssignment>>>;

/// A host that records its replicas in memory. While the flag is set, its first pool hangs.
struct MemoryHost(Kept, Arc<AtomicBool>);

impl ReplicaHost for MemoryHost {
    fn create(&self, assignment: ReplicaAssignment) -> HostFuture<()> {
        let hangs = self.1.clone();
        let in_first = assignment.pool == "p1";
        self.0
            .lock()
            .unwrap()
            .insert(assignment.replica, assignment);
        Box::pin(async move {
            while in_first && hangs.load(Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Ok(())
        })
    }
    fn delete(&self, assignment: ReplicaAssignment) -> HostFuture<()> {
        self.0.lock().unwrap().remove(&assignment.replica);
        Box::pin(async { Ok(()) })
    }
    fn usage(&self) -> HostFuture<Vec<PoolUsage>> {
        let hangs = self.1.clone();
        let pool = |n: u32| PoolUsage {
            name: format!("p{n}"),
            kind: "file".into(),
            path: format!("/p{n}"),
            capacity: 1 << 30,
            free: 1 << 30,
            detail: Default::default(),
        };
        Box::pin(async move {
            while hangs.load(Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Ok((1..=5).map(pool).collect())
        })
    }
}

/// A member's shutdown trigger and its task.
type Running = (oneshot::Sender<()>, JoinHandle<Result<(), DaemonError>>);

struct Member {
    config: NodeConfig,
    kept: Kept,
    hangs: Arc<AtomicBool>,
    running: Option<Running>,
}

impl Member {
    fn start_on(&mut self, listeners: Listeners) {
        let (stop, stopped) = oneshot::channel::<()>();
        let kept = self.kept.clone();
        let hangs = self.hangs.clone();
        let host: Option<StartHost> = (self.config.role == Role::Node).then(|| {
            let start: StartHost = Box::new(|_| {
                Box::pin(async { Ok(Arc::new(MemoryHost(kept, hangs)) as Arc<dyn ReplicaHost>) })
            });
            start
        });
        let daemon = run_on(self.config.clone(), listeners, host, async {
            let _ = stopped.await;
        });
        self.running = Some((stop, tokio::spawn(daemon)));
    }

    async fn start(&mut self) {
        // The stopped member's tasks may not have closed their listeners yet.
        let started = Instant::now();
        let listeners = loop {
            match Listeners::bind(&self.config) {
                Ok(listeners) => break listeners,
                Err(error) => assert!(started.elapsed() < Duration::from_secs(10), "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        self.start_on(listeners);
    }

    async fn stop(&mut self) {
        let (stop, task) = self.running.take().unwrap();
        let _ = stop.send(());
        task.await.unwrap().unwrap();
    }
}

struct Cluster {
    members: Vec<Member>,
    client: ControlClient,
    definition: ClusterDefinition,
    _dir: tempfile::TempDir,
    /// The members' ports, which stay theirs while they are stopped.
    _ports: Vec<ReservedPort>,
}

fn listen() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").unwrap()
}

async fn cluster(nodes: u64, witnesses: u64, formed_by_init: bool) -> Cluster {
    let dir = tempfile::tempdir().unwrap();
    let mut definition = ClusterDefinition {
        id: ClusterId(Uuid::new_v4()),
        name: "test".into(),
        members: Vec::new(),
    };
    let mut bound = Vec::new();
    let mut ports = Vec::new();
    let mut listen = || {
        let port = ReservedPort::new();
        let listener = port.listen();
        ports.push(port);
        listener
    };
    for id in 1..=nodes + witnesses {
        let role = if id <= nodes {
            Role::Node
        } else {
            Role::Witness
        };
        let listeners = Listeners {
            control: listen(),
            data: (role == Role::Node).then(&mut listen),
        };
        definition.members.push(proto::cluster::Member {
            id: NodeId(id),
            name: format!("{role}-{id}"),
            role,
            control_addr: listeners.control.local_addr().unwrap().to_string(),
            data_addr: listeners
                .data
                .as_ref()
                .map_or(String::new(), |l| l.local_addr().unwrap().to_string()),
        });
        bound.push(listeners);
    }
    let mut members = Vec::new();
    for (member, listeners) in definition.members.iter().zip(bound) {
        let config = NodeConfig {
            id: member.id,
            name: member.name.clone(),
            role: member.role,
            dir: dir.path().join(&member.name),
            control_listen: member.control_addr.parse().unwrap(),
            data_listen: member.data_addr.parse().ok(),
            insecure: false,
            advertise: None,
            zone: None,
            threads: None,
            metrics_listen: None,
            tls: None,
            pools: Vec::new(),
            cluster: (!formed_by_init).then(|| definition.clone()),
        };
        let mut member = Member {
            config,
            kept: Kept::default(),
            hangs: Arc::default(),
            running: None,
        };
        member.start_on(listeners);
        members.push(member);
    }
    if formed_by_init {
        ControlClient::init(&definition).await.unwrap();
    }
    let addrs = definition
        .members
        .iter()
        .map(|member| member.control_addr.clone());
    let client = ControlClient::new(ControlConfig::new(addrs));
    Cluster {
        members,
        client,
        definition,
        _dir: dir,
        _ports: ports,
    }
}

impl Cluster {
    async fn until<T>(&self, what: &str, mut found: impl FnMut(&ClusterStatus) -> Option<T>) -> T {
        let started = Instant::now();
        loop {
            let status = self.client.status(false).await.unwrap();
            if let Some(found) = found(&status) {
                return found;
            }
            assert!(
                started.elapsed() < Duration::from_secs(20),
                "waited for {what}: {status:#?}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn pools(&self) {
        self.until("pools", |status| {
            let nodes = status
                .view
                .members
                .iter()
                .filter(|m| m.role == Role::Node)
                .count();
            // Before its first command, a cluster has no members and no id.
            (!status.view.members.is_empty() && status.view.pools.len() == nodes * 5).then_some(())
        })
        .await;
    }

    async fn register(&self, name: &str) {
        let gateway = GatewayInfo {
            name: name.into(),
            control_addr: "127.0.0.1:1".into(),
            portal: "127.0.0.1:2".into(),
            nvme_portal: None,
        };
        self.client.register_gateway(gateway).await.unwrap();
    }

    async fn volume(&self, name: &str) -> VolumeInfo {
        let volume = self.begin_volume(name).await;
        self.client
            .wait_volume_ready(volume.id, Duration::from_secs(20))
            .await
            .unwrap()
    }

    async fn begin_volume(&self, name: &str) -> VolumeInfo {
        let spec = VolumeSpec {
            name: name.into(),
            size: 64 << 20,
            replicas: 3,
            stripes: 5,
            chunk_size: 256 << 10,
            min_in_sync: 1,
            write_cache: true,
            export: None,
            options: Default::default(),
        };
        self.client.create_volume(spec).await.unwrap()
    }

    async fn request(&self) -> RequestId {
        self.client.new_request().await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_is_created_opened_changed_and_deleted() {
    let cluster = cluster(3, 2, false).await;
    let client = &cluster.client;
    cluster.pools().await;
    cluster.register("gateway-1").await;
    cluster.register("gateway-2").await;
    let volume = cluster.volume("tank").await;
    assert_eq!(volume.state, VolumeState::Ready);
    assert_eq!(volume.mirrors.len(), 5);
    let kept: usize = cluster
        .members
        .iter()
        .map(|member| member.kept.lock().unwrap().len())
        .sum();
    assert_eq!(kept, 15);

    let opened = client
        .open_session(cluster.request().await, volume.id, "gateway-1", false)
        .await
        .unwrap();
    assert_eq!(
        (opened.epoch, opened.previous, opened.old_lease_ms),
        (Epoch(1), PreviousSession::Never, 0)
    );
    let renewal = |epoch| SessionRenewal {
        volume: volume.id,
        epoch: Epoch(epoch),
        report: None,
    };
    let patience = Duration::from_secs(5);
    let renewed = client
        .renew_leases("gateway-1", vec![renewal(1)], patience)
        .await
        .unwrap();
    assert!(matches!(
        renewed.results[0].outcome,
        RenewalOutcome::Granted { .. }
    ));

    let refused = client
        .open_session(cluster.request().await, volume.id, "gateway-2", false)
        .await
        .unwrap_err();
    assert!(
        matches!(refused.refusal(), Some(Refusal::InUse { gateway, .. }) if gateway == "gateway-1"),
        "{refused}"
    );
    let taken = client
        .open_session(cluster.request().await, volume.id, "gateway-2", true)
        .await
        .unwrap();
    assert_eq!(
        (taken.epoch, taken.previous),
        (Epoch(2), PreviousSession::Unclean)
    );
    assert!(taken.old_lease_ms > 4_000, "{}", taken.old_lease_ms);
    let renewed = client
        .renew_leases("gateway-1", vec![renewal(1)], patience)
        .await
        .unwrap();
    assert!(matches!(
        renewed.results[0].outcome,
        RenewalOutcome::Refused { .. }
    ));

    let mirror = &volume.mirrors[2];
    let members = mirror.in_sync.members[1..].to_vec();
    let request = cluster.request().await;
    let change = |epoch| {
        client.change_set(
            request,
            volume.id,
            mirror.id,
            Epoch(epoch),
            SetVersion(1),
            members.clone(),
            vec![],
        )
    };
    let set = change(2).await.unwrap();
    assert_eq!(
        set,
        InSyncSet {
            version: SetVersion(2),
            members: members.clone(),
            awaited: vec![]
        }
    );
    assert_eq!(change(2).await.unwrap(), set, "the same request again");
    let again = cluster.request().await;
    let refused = client
        .change_set(
            again,
            volume.id,
            mirror.id,
            Epoch(1),
            SetVersion(2),
            members.clone(),
            vec![],
        )
        .await;
    assert!(matches!(
        refused.unwrap_err().refusal(),
        Some(Refusal::Superseded { .. })
    ));

    let refused = client.delete_volume(volume.id).await.unwrap_err();
    assert!(
        matches!(refused.refusal(), Some(Refusal::InUse { .. })),
        "{refused}"
    );
    client
        .close_session(cluster.request().await, volume.id, Epoch(2), true)
        .await
        .unwrap();
    client.delete_volume(volume.id).await.unwrap();
    cluster
        .until("the volume to go", |status| {
            status.view.volumes.is_empty().then_some(())
        })
        .await;
    assert!(
        cluster
            .members
            .iter()
            .all(|member| member.kept.lock().unwrap().is_empty())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_survives_two_stopped_nodes_and_a_full_restart() {
    let mut cluster = cluster(3, 2, true).await;
    cluster.pools().await;
    cluster.register("gateway-1").await;
    let volume = cluster.volume("tank").await;
    let witness = cluster
        .until("a witness to lead", |status| {
            status.leader.filter(|id| id.0 > 3)
        })
        .await;
    let mut views = cluster.client.watch().await.unwrap();
    for at in [0, 1] {
        cluster.members[at].stop().await;
    }
    let down = cluster.until("two members down", |status| {
        let down: Vec<u64> = status
            .members
            .iter()
            .filter(|member| !member.up)
            .map(|member| member.id.0)
            .collect();
        (down == [1, 2]).then_some(status.leader)
    });
    assert_eq!(
        down.await,
        Some(witness),
        "killing storage nodes costs no election"
    );
    cluster
        .client
        .open_session(cluster.request().await, volume.id, "gateway-1", false)
        .await
        .unwrap();
    while views
        .borrow_and_update()
        .volume(volume.id)
        .is_none_or(|volume| volume.session.epoch != Epoch(1))
    {
        tokio::time::timeout(Duration::from_secs(10), views.changed())
            .await
            .expect("the view changes");
    }

    // Without a quorum there is a stale status only.
    cluster.members[3].stop().await;
    let mut impatient = ControlConfig::new([cluster.definition.members[2].control_addr.clone()]);
    impatient.deadline = Duration::from_secs(4);
    let impatient = ControlClient::new(impatient);
    assert!(matches!(
        impatient.status(false).await,
        Err(ControlError::NoAnswer { .. })
    ));
    let stale = impatient.status(true).await.unwrap();
    assert!(stale.stale && stale.view.volume(volume.id).is_some());

    for at in [2, 4] {
        cluster.members[at].stop().await;
    }
    for member in &mut cluster.members {
        member.start().await;
    }
    let found = cluster.client.volume_named("tank").await.unwrap();
    assert_eq!(found.session.epoch, Epoch(1));
    let other = ClusterDefinition {
        id: ClusterId::default(),
        ..cluster.definition.clone()
    };
    let refused = ControlClient::init(&other).await;
    assert!(matches!(
        refused.unwrap_err().refusal(),
        Some(Refusal::OtherCluster { .. })
    ));
    ControlClient::init(&cluster.definition).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_refused_with_their_cause() {
    let cluster = cluster(2, 1, false).await;
    cluster.pools().await;
    let spec = |replicas, size| VolumeSpec {
        name: "tank".into(),
        size,
        replicas,
        stripes: 5,
        chunk_size: 256 << 10,
        min_in_sync: 1,
        write_cache: true,
        export: None,
        options: Default::default(),
    };
    let refused = |spec| async {
        cluster
            .client
            .create_volume(spec)
            .await
            .unwrap_err()
            .to_string()
    };
    assert_eq!(
        refused(spec(3, 1 << 20)).await,
        "3 replicas need as many storage nodes with pools, and there are 2"
    );
    assert!(refused(spec(2, 100 << 30)).await.contains("1073741824"));
    assert!(refused(spec(2, 4097)).await.contains("4097"));
    let none = VolumeId(Uuid::from_u128(9));
    let refused = cluster
        .client
        .open_session(cluster.request().await, none, "g", false)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains(&none.to_string()), "{refused}");
}

#[tokio::test]
async fn a_daemon_that_cannot_start_says_why() {
    let dir = tempfile::tempdir().unwrap();
    let config = |dir: &Path, control_listen: &str| NodeConfig {
        id: NodeId(1),
        name: "witness-1".into(),
        role: Role::Witness,
        dir: dir.into(),
        control_listen: control_listen.parse().unwrap(),
        data_listen: None,
        insecure: false,
        advertise: None,
        zone: None,
        threads: None,
        metrics_listen: None,
        tls: None,
        pools: Vec::new(),
        cluster: None,
    };
    let definition = |id| ClusterDefinition {
        id: ClusterId(Uuid::from_u128(id)),
        name: "test".into(),
        members: vec![proto::cluster::Member {
            id: NodeId(1),
            name: "witness-1".into(),
            role: Role::Witness,
            control_addr: "127.0.0.1:9".into(),
            data_addr: String::new(),
        }],
    };
    let taken = listen();
    let addr = taken.local_addr().unwrap().to_string();
    let error = run(config(dir.path(), &addr), None, async {})
        .await
        .unwrap_err();
    assert!(error.to_string().contains(&addr), "{error}");
    let error = run(config(dir.path(), "0.0.0.0:0"), None, async {})
        .await
        .unwrap_err();
    assert!(error.to_string().contains("insecure"), "{error}");

    let first = NodeConfig {
        cluster: Some(definition(1)),
        ..config(dir.path(), "127.0.0.1:0")
    };
    run(
        first.clone(),
        None,
        tokio::time::sleep(Duration::from_millis(300)),
    )
    .await
    .unwrap();
    let other = NodeConfig {
        cluster: Some(definition(2)),
        ..first.clone()
    };
    let error = run(other, None, async {}).await.unwrap_err().to_string();
    let both = [definition(1).id.to_string(), definition(2).id.to_string()];
    assert!(both.iter().all(|id| error.contains(id)), "{error}");

    let (stop, stopped) = oneshot::channel::<()>();
    let running = tokio::spawn(run(first.clone(), None, async {
        let _ = stopped.await;
    }));
    tokio::time::sleep(Duration::from_millis(300)).await;
    let error = run(first, None, async {}).await.unwrap_err();
    assert!(matches!(error, DaemonError::Locked { .. }), "{error}");
    stop.send(()).unwrap();
    running.await.unwrap().unwrap();
}

/// This measures the whole process, so run it alone:
/// `cargo test -p node --test integration -- --ignored`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures the process: run it alone"]
async fn five_idle_members_use_little_cpu() {
    let cluster = cluster(3, 2, false).await;
    cluster.pools().await;
    cluster
        .until("a witness to lead", |status| {
            status.leader.filter(|id| id.0 > 3)
        })
        .await;
    let ticks = || {
        let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
        let fields: Vec<&str> = stat
            .rsplit(')')
            .next()
            .unwrap()
            .split_whitespace()
            .collect();
        fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
    };
    let before = ticks();
    tokio::time::sleep(Duration::from_secs(10)).await;
    let used = ticks() - before;
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let rss = status
        .lines()
        .find(|line| line.starts_with("VmRSS"))
        .unwrap();
    println!("{used} ticks of 1000; {rss}");
    assert!(used < 40, "five idle members used {used} of 1000 ticks");
}

/// A fake follower that redirects to a leader.
#[derive(Clone)]
struct Follower {
    leader: String,
    asked: Arc<AtomicU32>,
}

impl NamedService for Follower {
    const NAME: &'static str = "md99.v1.Admin";
}

impl Service<http::Request<Body>> for Follower {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Request<Body>) -> Self::Future {
        self.asked.fetch_add(1, Ordering::Relaxed);
        let refusal = Refusal::NotLeader {
            leader: Some((NodeId(9), self.leader.clone())),
        };
        Box::pin(async { Ok(refusal_to_status(refusal).into_http()) })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_leader_is_asked_through_another_member() {
    let cluster = cluster(1, 0, false).await;
    cluster.pools().await;
    // Accepts connections but never answers.
    let silent = listen();
    let asked = Arc::new(AtomicU32::new(0));
    let follower = Follower {
        leader: silent.local_addr().unwrap().to_string(),
        asked: asked.clone(),
    };
    let leader = cluster.definition.members[0].control_addr.clone();
    let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let addr = incoming.local_addr().unwrap().to_string();
    let relay = Relay::new(follower, Way::new(move || Some(leader.clone())));
    let server = tokio::spawn(
        tonic::transport::Server::builder()
            .add_service(relay)
            .serve_with_incoming(incoming),
    );

    let client = ControlClient::new(ControlConfig::new([addr]));
    let status = client.status(false).await.unwrap();
    assert_eq!(status.view.members.len(), 1);
    let before = asked.load(Ordering::Relaxed);
    assert!(before > 0);
    client.status(false).await.unwrap();
    assert_eq!(
        asked.load(Ordering::Relaxed),
        before,
        "the client remembers the route"
    );
    server.abort();
}

/// A fake member that hears the leader but is not heard by it, and so keeps serving an old view.
#[derive(Clone)]
struct Lagging {
    view: pb::ClusterView,
    asked: Arc<AtomicU32>,
}

impl NamedService for Lagging {
    const NAME: &'static str = "md99.v1.Control";
}

impl Service<http::Request<Body>> for Lagging {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let lagging = self.clone();
        Box::pin(async {
            Ok(Grpc::new(tonic_prost::ProstCodec::default())
                .server_streaming(lagging, request)
                .await)
        })
    }
}

impl ServerStreamingService<pb::WatchRequest> for Lagging {
    type Response = pb::ClusterView;
    type ResponseStream = BoxStream<'static, Result<pb::ClusterView, tonic::Status>>;
    type Future = BoxFuture<tonic::Response<Self::ResponseStream>, tonic::Status>;

    fn call(&mut self, _: tonic::Request<pb::WatchRequest>) -> Self::Future {
        self.asked.fetch_add(1, Ordering::Relaxed);
        let view = stream::iter([Ok(self.view.clone())])
            .chain(stream::pending())
            .boxed();
        Box::pin(async { Ok(tonic::Response::new(view)) })
    }
}

/// Starts a fake member that always serves `view`. Returns its address and a count of the watches
/// started on it.
fn show(view: ClusterView) -> (String, Arc<AtomicU32>) {
    let asked = Arc::new(AtomicU32::new(0));
    let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let addr = incoming.local_addr().unwrap().to_string();
    let member = Lagging {
        view: view.into(),
        asked: asked.clone(),
    };
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_service(member)
            .serve_with_incoming(incoming),
    );
    (addr, asked)
}

#[tokio::test(flavor = "multi_thread")]
async fn watcher_leaves_a_lagging_member() {
    let cluster = cluster(1, 0, false).await;
    cluster.pools().await;
    let (lagging, asked) = show(cluster.client.status(false).await.unwrap().view);
    let client = ControlClient::new(ControlConfig::new([
        lagging,
        cluster.definition.members[0].control_addr.clone(),
    ]));
    // The two watchers start on different members.
    let mut followers = [client.watch().await.unwrap(), client.watch().await.unwrap()];
    assert!(asked.load(Ordering::Relaxed) > 0);
    let gateway = GatewayInfo {
        name: "g".into(),
        control_addr: "127.0.0.1:1".into(),
        portal: "127.0.0.1:2".into(),
        nvme_portal: None,
    };
    let revision = client.register_gateway(gateway).await.unwrap();
    for views in &mut followers {
        let news = async {
            while views.borrow_and_update().revision < revision {
                views.changed().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), news)
            .await
            .expect("the newer view arrives");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_cluster_at_a_members_old_address_is_rejected() {
    let mut cluster = cluster(1, 0, false).await;
    cluster.pools().await;
    cluster.members[0].stop().await;
    let dir = tempfile::tempdir().unwrap();
    let other = ClusterId(Uuid::new_v4());
    let config = &mut cluster.members[0].config;
    config.dir = dir.path().into();
    config.cluster.as_mut().unwrap().id = other;
    cluster.members[0].start().await;

    let newcomer = ControlClient::new(ControlConfig::new([cluster.definition.members[0]
        .control_addr
        .clone()]));
    assert_eq!(newcomer.status(false).await.unwrap().view.id, other);
    let refused = cluster
        .client
        .renew_leases("gateway-1", vec![], Duration::from_secs(3))
        .await
        .unwrap_err();
    assert!(
        refused.refusal().is_none(),
        "another member may be ours: {refused}"
    );
    assert!(
        refused
            .to_string()
            .contains(&format!("belongs to cluster {other}")),
        "{refused}"
    );
}

/// Gives a stopped member a new address, in both its configuration and `definition`.
fn move_member(member: &mut Member, definition: &mut ClusterDefinition) -> Listeners {
    let listeners = Listeners {
        control: listen(),
        data: Some(listen()),
    };
    let known = definition
        .members
        .iter_mut()
        .find(|known| known.id == member.config.id)
        .unwrap();
    member.config.control_listen = listeners.control.local_addr().unwrap();
    known.control_addr = member.config.control_listen.to_string();
    listeners
}

/// Whether every member is up, and the metadata has the addresses in `definition`.
fn is_at(status: &ClusterStatus, definition: &ClusterDefinition) -> bool {
    status.members.iter().all(|member| member.up)
        && status.view.members.iter().all(|m| {
            definition
                .members
                .iter()
                .any(|d| d.control_addr == m.control_addr)
        })
}

#[tokio::test(flavor = "multi_thread")]
async fn members_can_change_address_singly_or_all_at_once() {
    let mut cluster = cluster(3, 0, false).await;
    cluster.pools().await;
    let mut definition = cluster.definition.clone();
    // The other members' configurations still have the old address.
    cluster.members[2].stop().await;
    let listeners = move_member(&mut cluster.members[2], &mut definition);
    cluster.members[2].start_on(listeners);
    cluster
        .until("the moved member", |status| {
            is_at(status, &definition).then_some(())
        })
        .await;

    for member in &mut cluster.members {
        member.stop().await;
    }
    let moved: Vec<_> = cluster
        .members
        .iter_mut()
        .map(|member| move_member(member, &mut definition))
        .collect();
    for (member, listeners) in cluster.members.iter_mut().zip(moved) {
        member.config.cluster = Some(definition.clone());
        member.start_on(listeners);
    }
    cluster.client = ControlClient::new(ControlConfig::new(
        definition.members.iter().map(|m| m.control_addr.clone()),
    ));
    cluster
        .until("all members where they are now", |status| {
            is_at(status, &definition).then_some(())
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_an_unreadable_log_exits_with_an_error() {
    use raft::prelude::{Entry, Message, MessageType};
    let control = listen();
    let addr = control.local_addr().unwrap();
    let member = |id: u64| proto::cluster::Member {
        id: NodeId(id),
        name: format!("node-{id}"),
        role: Role::Node,
        control_addr: addr.to_string(),
        data_addr: addr.to_string(),
    };
    let definition = ClusterDefinition {
        id: ClusterId(Uuid::new_v4()),
        name: "test".into(),
        members: (1..=3).map(member).collect(),
    };
    let dir = tempfile::tempdir().unwrap();
    let config = NodeConfig {
        id: NodeId(1),
        name: "node-1".into(),
        role: Role::Node,
        dir: dir.path().into(),
        control_listen: addr,
        data_listen: Some(addr),
        insecure: false,
        advertise: None,
        zone: None,
        threads: None,
        metrics_listen: None,
        tls: None,
        pools: Vec::new(),
        cluster: Some(definition.clone()),
    };
    let mut alone = Member {
        config,
        kept: Kept::default(),
        hangs: Arc::default(),
        running: None,
    };
    alone.start_on(Listeners {
        control,
        data: Some(listen()),
    });
    // A leader that sends a command unknown to this version.
    let entry = Entry {
        index: 1,
        term: 2,
        data: vec![99].into(),
        ..Entry::default()
    };
    let mut append = Message {
        from: 2,
        to: 1,
        term: 2,
        commit: 1,
        entries: vec![entry].into(),
        ..Message::default()
    };
    append.set_msg_type(MessageType::MsgAppend);
    let batch = pb::RaftBatch {
        cluster: definition.id.to_bytes().to_vec().into(),
        from: 2,
        to: 1,
        messages: vec![protobuf::Message::write_to_bytes(&append).unwrap().into()],
        control_addr: String::new(),
        software: None,
    };
    let mut leader = pb::raft_client::RaftClient::connect(format!("http://{addr}"))
        .await
        .unwrap();
    let call = tokio::spawn(async move {
        // The member refuses streams until it has opened its log.
        for _ in 0..400 {
            let _ = leader
                .messages(stream::iter([batch.clone()]).chain(stream::pending()))
                .await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    let (_stop, ended) = alone.running.take().unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(20), ended)
        .await
        .expect("it ends by itself")
        .unwrap();
    assert!(ended.unwrap_err().to_string().contains("log entry 1"));
    call.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_replica_creation_blocks_no_other_pool() {
    let cluster = cluster(3, 0, false).await;
    cluster.pools().await;
    let node = cluster.members[0].config.id;
    cluster.members[0].hangs.store(true, Ordering::Relaxed);
    // Wait for a pool measurement to start, which also hangs.
    tokio::time::sleep(Duration::from_secs(6)).await;
    let volume = cluster.begin_volume("tank").await;
    let hung = |replica: &&ReplicaInfo| replica.node == node && replica.pool == "p1";
    cluster
        .until("the replicas of other pools", |status| {
            let mirrors = &status.view.volume(volume.id)?.mirrors;
            let waiting: Vec<_> = mirrors
                .iter()
                .flat_map(|m| &m.replicas)
                .filter(|replica| !replica.ready)
                .collect();
            (!waiting.is_empty() && waiting.iter().all(hung)).then_some(())
        })
        .await;
    cluster.members[0].hangs.store(false, Ordering::Relaxed);
    cluster
        .client
        .wait_volume_ready(volume.id, Duration::from_secs(20))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn members_can_change_address_one_after_another() {
    let mut cluster = cluster(3, 0, true).await;
    cluster.pools().await;
    let mut definition = cluster.definition.clone();
    for at in 0..3 {
        cluster.members[at].stop().await;
        let listeners = move_member(&mut cluster.members[at], &mut definition);
        cluster.members[at].start_on(listeners);
        cluster
            .until("the moved member", |status| {
                is_at(status, &definition).then_some(())
            })
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_log_is_restored_by_the_same_leader() {
    let mut cluster = cluster(3, 2, false).await;
    cluster.pools().await;
    cluster
        .until("a witness to lead", |status| {
            status.leader.filter(|id| id.0 > 3)
        })
        .await;
    cluster.members[0].stop().await;
    let down = |status: &ClusterStatus| {
        status
            .members
            .iter()
            .any(|m| m.id == NodeId(1) && !m.up)
            .then_some(())
    };
    cluster.until("it to be down", down).await;
    // The stopped member misses this entry.
    cluster.register("gateway-1").await;
    std::fs::remove_dir_all(&cluster.members[0].config.dir).unwrap();
    cluster.members[0].start().await;
    // This needs a replica on the restarted member.
    cluster.volume("tank").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_log_is_restored_without_client_requests() {
    let mut cluster = cluster(3, 0, false).await;
    cluster.pools().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let leader = cluster.until("a leader", |status| status.leader).await;
    let others: Vec<usize> = (0..3)
        .filter(|at| cluster.members[*at].config.id != leader)
        .collect();
    cluster.members[others[0]].stop().await;
    std::fs::remove_dir_all(&cluster.members[others[0]].config.dir).unwrap();
    cluster.members[others[0]].start().await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster.members[others[1]].stop().await;
    cluster
        .client
        .status(false)
        .await
        .expect("two of three are there");
}

struct NoPools(Arc<AtomicU32>);

impl ReplicaHost for NoPools {
    fn create(&self, _: ReplicaAssignment) -> HostFuture<()> {
        Box::pin(async { Ok(()) })
    }
    fn delete(&self, _: ReplicaAssignment) -> HostFuture<()> {
        Box::pin(async { Ok(()) })
    }
    fn usage(&self) -> HostFuture<Vec<PoolUsage>> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { Ok(Vec::new()) })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_pools_stays_idle() {
    let mut cluster = cluster(3, 0, false).await;
    cluster.pools().await;
    cluster.members[0].stop().await;
    let measured = Arc::new(AtomicU32::new(0));
    let host = NoPools(measured.clone());
    let start: StartHost =
        Box::new(move |_| Box::pin(async move { Ok(Arc::new(host) as Arc<dyn ReplicaHost>) }));
    let daemon = tokio::spawn(run(
        cluster.members[0].config.clone(),
        Some(start),
        std::future::pending(),
    ));
    cluster
        .until("a measurement", |_| {
            (measured.load(Ordering::Relaxed) > 0).then_some(())
        })
        .await;
    let before = measured.load(Ordering::Relaxed);
    let began = Instant::now();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let count = measured.load(Ordering::Relaxed) - before;
    let seconds = began.elapsed().as_secs_f64();
    daemon.abort();
    assert!(
        f64::from(count) < 5.0 * seconds,
        "measured {count} times in {seconds:.1} s"
    );
}

#[tokio::test]
async fn member_refuses_to_start_with_different_voters() {
    let dir = tempfile::tempdir().unwrap();
    let id = ClusterId(Uuid::new_v4());
    let witness = |n: u64| proto::cluster::Member {
        id: NodeId(n),
        name: format!("witness-{n}"),
        role: Role::Witness,
        control_addr: format!("127.0.0.1:{n}"),
        data_addr: String::new(),
    };
    let config = |voters: u64| NodeConfig {
        id: NodeId(1),
        name: "witness-1".into(),
        role: Role::Witness,
        dir: dir.path().into(),
        control_listen: "127.0.0.1:0".parse().unwrap(),
        data_listen: None,
        insecure: false,
        advertise: None,
        zone: None,
        threads: None,
        metrics_listen: None,
        tls: None,
        pools: Vec::new(),
        cluster: Some(ClusterDefinition {
            id,
            name: "test".into(),
            members: (1..=voters).map(witness).collect(),
        }),
    };
    run(config(3), None, async {}).await.unwrap();
    let error = run(config(5), None, async {})
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("other voters"),
        "two disjoint majorities would be possible: {error}"
    );
    run(config(3), None, async {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn member_accepts_only_a_definition_that_includes_it() {
    let dir = tempfile::tempdir().unwrap();
    let control = listen();
    let addr = control.local_addr().unwrap();
    let config = NodeConfig {
        id: NodeId(1),
        name: "witness-1".into(),
        role: Role::Witness,
        dir: dir.path().into(),
        control_listen: addr,
        data_listen: None,
        insecure: false,
        advertise: None,
        zone: None,
        threads: None,
        metrics_listen: None,
        tls: None,
        pools: Vec::new(),
        cluster: None,
    };
    let mut alone = Member {
        config,
        kept: Kept::default(),
        hangs: Arc::default(),
        running: None,
    };
    alone.start_on(Listeners {
        control,
        data: None,
    });
    let definition = |id: u64| ClusterDefinition {
        id: ClusterId(Uuid::new_v4()),
        name: "test".into(),
        members: vec![proto::cluster::Member {
            id: NodeId(id),
            name: "witness-1".into(),
            role: Role::Witness,
            control_addr: addr.to_string(),
            data_addr: String::new(),
        }],
    };
    let refused = ControlClient::init(&definition(2)).await.unwrap_err();
    assert!(
        matches!(refused.refusal(), Some(Refusal::Invalid { .. })),
        "{refused}"
    );
    ControlClient::init(&definition(1))
        .await
        .expect("the refused definition left no state");
    alone.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_gateway_name_is_refused_before_it_reaches_the_log() {
    let cluster = cluster(1, 0, false).await;
    cluster.pools().await;
    let none = VolumeId(Uuid::from_u128(9));
    let name = "g".repeat(100_000);
    let refused = cluster
        .client
        .open_session(cluster.request().await, none, &name, false)
        .await
        .unwrap_err();
    assert!(
        matches!(refused.refusal(), Some(Refusal::Invalid { .. })),
        "{refused}"
    );
    let refused = cluster.client.remove_gateway(&name).await.unwrap_err();
    assert!(
        matches!(refused.refusal(), Some(Refusal::Invalid { .. })),
        "{refused}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn watcher_ignores_another_clusters_metadata() {
    let cluster = cluster(1, 0, false).await;
    cluster.pools().await;
    let ours = cluster.client.status(false).await.unwrap().view;
    let (foreign, asked) = show(ClusterView {
        id: ClusterId(Uuid::new_v4()),
        revision: ours.revision + 1000,
        ..ours
    });
    let addrs = [foreign, cluster.definition.members[0].control_addr.clone()];
    let client = ControlClient::new(ControlConfig::new(addrs));
    client.status(false).await.unwrap();
    // The two watchers start on different members.
    for _ in 0..2 {
        let views = client.watch().await.unwrap();
        assert_eq!(views.borrow().id, cluster.definition.id);
    }
    assert!(asked.load(Ordering::Relaxed) > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn watcher_never_goes_back_to_an_older_revision() {
    let mut cluster = cluster(1, 0, false).await;
    cluster.pools().await;
    let old = cluster.client.status(false).await.unwrap().view;
    let (lagging, asked) = show(ClusterView { stale: true, ..old });
    let addrs = [lagging, cluster.definition.members[0].control_addr.clone()];
    let client = ControlClient::new(ControlConfig::new(addrs));
    let gateway = GatewayInfo {
        name: "g".into(),
        control_addr: "127.0.0.1:1".into(),
        portal: "127.0.0.1:2".into(),
        nvme_portal: None,
    };
    let revision = client.register_gateway(gateway).await.unwrap();
    let mut views = client.watch().await.unwrap();
    let news = async {
        while views.borrow_and_update().revision < revision {
            views.changed().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), news)
        .await
        .expect("the newer view arrives");
    let before = asked.load(Ordering::Relaxed);
    cluster.members[0].stop().await;
    let elsewhere = async {
        while asked.load(Ordering::Relaxed) == before {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), elsewhere)
        .await
        .expect("the other one is followed");
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(views.borrow().revision >= revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_renewals_reveal_a_lagging_watched_member() {
    let cluster = cluster(1, 0, false).await;
    cluster.pools().await;
    let (lagging, asked) = show(cluster.client.status(false).await.unwrap().view);
    let addrs = [lagging, cluster.definition.members[0].control_addr.clone()];
    let (client, mut views) = loop {
        let client = ControlClient::new(ControlConfig::new(addrs.clone()));
        assert!(
            client.new_request().await.unwrap().since > 0,
            "revision 0 would eventually be refused as too old"
        );
        let before = asked.load(Ordering::Relaxed);
        let views = client.watch().await.unwrap();
        if asked.load(Ordering::Relaxed) > before {
            break (client, views);
        }
    };
    cluster.register("gateway-1").await;
    let renewed = client
        .renew_leases("gateway-1", Vec::new(), Duration::from_secs(5))
        .await
        .unwrap();
    let news = async {
        while views.borrow_and_update().revision < renewed.revision {
            views.changed().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), news)
        .await
        .expect("the newer view arrives");
}

#[tokio::test(flavor = "multi_thread")]
async fn unanswered_request_reports_whether_it_may_have_been_applied() {
    // Accepts connections but never answers.
    let silent = listen();
    let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let addr = incoming.local_addr().unwrap().to_string();
    // A follower that knows no other member.
    let follower = Follower {
        leader: addr.clone(),
        asked: Arc::default(),
    };
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_service(follower)
            .serve_with_incoming(incoming),
    );
    for (member, doubt) in [
        (silent.local_addr().unwrap().to_string(), true),
        (addr, false),
    ] {
        let config = ControlConfig {
            deadline: Duration::from_secs(1),
            ..ControlConfig::new([member])
        };
        let error = ControlClient::new(config).status(false).await.unwrap_err();
        assert!(
            matches!(error, ControlError::NoAnswer { in_doubt, .. } if in_doubt == doubt),
            "{error:?}"
        );
    }
}
