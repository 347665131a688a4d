//! `cluster kubernetes-storage`, the program of the Helm chart's storage pods. See
//! `docs/design/kubernetes.md`.
//!
//! A pod creates the cluster or joins it (`decision`, `member`), and then runs a node, a gateway
//! and the REST API as child processes (`daemons`). It answers the kubelet's probe (`readiness`),
//! keeps one pod on each eligible Kubernetes node (`placement`), and publishes what new pods and
//! the CSI driver need (`publish`). `api` makes every request to Kubernetes.

mod api;
mod daemons;
mod decision;
mod member;
mod placement;
mod publish;
mod readiness;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, value_parser};
use proto_base::address;
use proto_cluster::cluster::{ClusterStatus, Member, Role};
use tokio::net::TcpListener;
use tokio::time::sleep;

use self::api::{Kubernetes, Severity};
use self::daemons::Daemons;
use self::decision::{Start, State};
use super::layout::Layout;
use super::network::FIRST_PORT;
use super::pool::PoolSpec;
use crate::config::Cluster;
use crate::daemon::StopSignals;
use crate::failure::{Failure, Outcome};
use crate::gateway;
use crate::host::nvme::Fabrics;
use crate::host::root::Root;

/// Intervals between two comparisons of the pods with the nodes.
const SCALE_INTERVALS: u32 = 5;
/// Intervals between two checks of the published records, unless the members change.
const PUBLISH_INTERVALS: u32 = 10;
const SUPERVISE_INTERVAL: Duration = Duration::from_millis(500);
/// Kubernetes drops an event after an hour, so a missing module is reported again.
const NVME_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// `cluster kubernetes-storage`.
#[derive(Debug, Args)]
pub(crate) struct StorageArgs {
    /// The Kubernetes node of this pod
    #[arg(long, value_name = "NAME", value_parser = cli_csi::node_name)]
    node: String,
    /// That node's address
    #[arg(long, value_name = "IP")]
    address: IpAddr,
    /// The Deployment of the storage pods; the names of their Secrets begin with it
    #[arg(long, value_name = "NAME")]
    deployment: String,
    /// The CSI driver's name, which is the prefix of the nodes' annotation
    #[arg(long, default_value = "csi.md99.io", value_name = "NAME", value_parser = cli_csi::driver_name)]
    driver_name: String,
    /// The host's directory for the configuration, the identities and the raft log
    #[arg(long)]
    dir: PathBuf,
    /// Where a new node stores replicas: lvm:VG, lvm:VG/THINPOOL or a directory; may be repeated
    #[arg(long = "pool", value_name = "POOL", required = true)]
    pools: Vec<PoolSpec>,
    /// The node's control port; it also uses the next, and the gateway uses PORT+10
    #[arg(long, default_value_t = FIRST_PORT, value_parser = value_parser!(u16).range(1..=65525))]
    port: u16,
    /// The iSCSI port; NVMe/TCP uses this port plus 1160
    #[arg(long, default_value_t = 3260, value_name = "PORT", value_parser = value_parser!(u16).range(1..=64375))]
    portal_port: u16,
    /// The port of the dashboard and the REST API
    #[arg(long, default_value_t = 8099, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    api_port: u16,
    /// The port of the node's metrics; the gateway uses the next
    #[arg(long, default_value_t = 9498, value_name = "PORT", value_parser = value_parser!(u16).range(1..=65534))]
    metrics_port: u16,
    /// The port of the readiness probe
    #[arg(long, default_value_t = 9497, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    probe_port: u16,
    /// Load the host's module nvme-tcp, or report in an event that it is missing; needs the host's
    /// PID namespace
    #[arg(long)]
    check_nvme: bool,
    /// Milliseconds between two checks of the cluster
    #[arg(long, default_value_t = 3000, value_name = "MS", value_parser = value_parser!(u64).range(50..=60_000))]
    interval_ms: u64,
}

/// What the leader last said.
#[derive(Clone)]
struct Membership {
    /// This is the running pod with the lowest member id. It alone changes the Deployment and the
    /// Secrets.
    is_coordinator: bool,
    /// The names of the storage nodes that run in pods.
    nodes: BTreeSet<String>,
}

/// The state that the pod's loops share. They run in one task.
struct Pod {
    args: StorageArgs,
    /// The name of the node and of the gateway.
    name: String,
    layout: Layout,
    kubernetes: Kubernetes,
    daemons: RefCell<Daemons>,
    /// Why the pod is not ready.
    obstacle: RefCell<Option<String>>,
    /// `None` without a quorum.
    membership: RefCell<Option<Membership>>,
}

/// Runs until a stop signal, and then stops the daemons.
pub(crate) async fn run(args: StorageArgs) -> Outcome {
    let signals = StopSignals::catch()?;
    let probe = SocketAddr::new(args.address, args.probe_port);
    let listener = TcpListener::bind(probe).await.map_err(|error| {
        Failure::new(format!("cannot listen on {probe}: {error}"))
            .next("change the chart's storage.ports")
    })?;
    let pod = Pod {
        name: placement::member_name(&args.node),
        layout: Layout::new(Some(&args.dir))?,
        kubernetes: Kubernetes::new(&args)?,
        daemons: RefCell::default(),
        obstacle: RefCell::new(Some("the pod is starting".into())),
        membership: RefCell::default(),
        args,
    };
    let outcome = tokio::select! {
        () = signals.stop() => Ok(()),
        failure = pod.supervise() => Err(failure),
        never = readiness::serve(listener, &pod.obstacle) => match never {},
        never = Box::pin(pod.keep_scaled()) => match never {},
        never = Box::pin(pod.check_nvme()) => match never {},
        never = Box::pin(pod.serve()) => match never {},
    };
    pod.daemons.into_inner().stop().await;
    outcome
}

impl Pod {
    fn interval(&self) -> Duration {
        Duration::from_millis(self.args.interval_ms)
    }

    /// Returns true if the obstacle has changed.
    fn set_obstacle(&self, obstacle: Option<String>) -> bool {
        if *self.obstacle.borrow() == obstacle {
            return false;
        }
        match &obstacle {
            Some(why) => tracing::info!("the pod is not ready: {why}"),
            None => tracing::info!("the pod is ready"),
        }
        self.obstacle.replace(obstacle);
        true
    }

    /// Reports why the set-up cannot continue, and waits for the next attempt.
    async fn wait(&self, severity: Severity, why: String) {
        if self.set_obstacle(Some(why.clone())) {
            self.kubernetes
                .report(severity, "Md99StorageWaiting", &why)
                .await;
        }
        sleep(self.interval()).await;
    }

    /// Restarts daemons that exit. Returns once the host has lost its address, because only a new
    /// container learns the next address.
    async fn supervise(&self) -> Failure {
        while address::is_local(self.args.address) {
            self.daemons.borrow_mut().keep_running();
            sleep(SUPERVISE_INTERVAL).await;
        }
        Failure::new(format!(
            "this host no longer has the address {}",
            self.args.address
        ))
        .next("restart the kubelet, so that it reports the new address")
    }

    /// The coordinator scales the Deployment. Without a quorum every pod does, because the quorum
    /// may need more pods.
    async fn keep_scaled(&self) -> Infallible {
        loop {
            let membership = self.membership.borrow().clone();
            if membership.as_ref().is_none_or(|known| known.is_coordinator)
                && let Err(failure) = self
                    .scale(membership.as_ref().map(|known| &known.nodes))
                    .await
            {
                tracing::warn!(%failure, "cannot compare the storage pods with the nodes");
            }
            sleep(self.interval() * SCALE_INTERVALS).await;
        }
    }

    async fn scale(&self, members: Option<&BTreeSet<String>>) -> Outcome {
        let (pods, workers) = self.kubernetes.survey().await?;
        let wanted = placement::wanted_pods(pods, &workers, members);
        if wanted != pods.wanted {
            self.kubernetes.scale(wanted).await?;
            tracing::info!(
                from = pods.wanted,
                to = wanted,
                "changed the number of storage pods"
            );
        }
        Ok(())
    }

    async fn check_nvme(&self) -> Infallible {
        if self.args.check_nvme {
            while let Err(failure) = Fabrics::open(Root::INIT).await {
                let why = format!("pods on this node cannot use NVMe/TCP volumes: {failure}");
                tracing::warn!("{why}");
                self.kubernetes
                    .report(Severity::Warning, "NvmeTcpUnavailable", &why)
                    .await;
                sleep(NVME_CHECK_INTERVAL).await;
            }
        }
        std::future::pending().await
    }

    /// Sets the host up, starts the daemons, and follows the cluster.
    async fn serve(&self) -> Infallible {
        loop {
            match Box::pin(self.start_node()).await {
                Ok(None) => break,
                Ok(Some(why)) => self.wait(Severity::Normal, why).await,
                Err(failure) => self.wait(Severity::Warning, failure.to_string()).await,
            }
        }
        loop {
            match Box::pin(self.start_gateway()).await {
                Ok(cluster) => return Box::pin(self.follow(cluster)).await,
                Err(failure) => self.wait(Severity::Normal, failure.to_string()).await,
            }
        }
    }

    /// Creates or joins the cluster if necessary, and starts the node. Otherwise returns what the
    /// pod waits for.
    async fn start_node(&self) -> Outcome<Option<String>> {
        let state = self.state()?;
        let mut record = None;
        let mut workers = Vec::new();
        // A member starts without Kubernetes' API.
        if state == State::Empty {
            record = self.kubernetes.record().await?;
            workers = self.kubernetes.survey().await?.1;
            if workers
                .iter()
                .any(|worker| worker.name == self.name && worker.holds.is_none())
            {
                self.kubernetes.annotate(None).await?;
            }
        }
        match decision::decide(&self.name, state, record.as_ref(), &workers) {
            Start::Wait(why) => return Ok(Some(why)),
            Start::Create => {
                if record.is_none() && !self.kubernetes.claim_founding(&self.name).await? {
                    return Ok(Some("another pod is creating the cluster".into()));
                }
                Box::pin(self.found()).await?;
            }
            Start::Join { token, replaced } => Box::pin(self.join(&token, replaced)).await?,
            Start::Run => {}
        }
        let config = self.configure_node()?;
        self.daemons.borrow_mut().add("node", &config, Vec::new());
        Ok(None)
    }

    async fn start_gateway(&self) -> Outcome<Cluster> {
        let cluster = self.open_as_admin()?;
        let config = self.configure_gateway(&cluster).await?;
        self.daemons
            .borrow_mut()
            .add("gateway", &config, Vec::new());
        Ok(cluster)
    }

    async fn follow(&self, mut cluster: Cluster) -> Infallible {
        let mut published = None;
        let mut rounds_left: u32 = 0;
        loop {
            match cluster.status(false).await {
                Ok(status) => {
                    // The API gets its certificate from the cluster, so it cannot start earlier.
                    self.daemons.borrow_mut().add(
                        "dashboard",
                        &cluster.path,
                        self.dashboard_options(),
                    );
                    let is_coordinator = self.observe(&status);
                    let current = Some((is_coordinator, status.view.members.clone()));
                    if rounds_left == 0 || current != published {
                        match Box::pin(self.publish(&cluster, &status, is_coordinator)).await {
                            Ok(()) => {
                                published = current;
                                rounds_left = PUBLISH_INTERVALS;
                            }
                            Err(failure) => {
                                tracing::warn!(%failure, "cannot record the cluster in Kubernetes")
                            }
                        }
                    }
                    rounds_left = rounds_left.saturating_sub(1);
                }
                Err(failure) => {
                    self.membership.replace(None);
                    self.set_obstacle(Some(failure.to_string()));
                    // The files may have newer addresses, or a certificate from a new CA.
                    cluster = Cluster::find(Some(&cluster.path)).unwrap_or(cluster);
                    rounds_left = 0;
                }
            }
            sleep(self.interval()).await;
        }
    }

    /// Updates the readiness and the membership. Returns true if this pod is the coordinator.
    fn observe(&self, status: &ClusterStatus) -> bool {
        let was_ready = self.obstacle.borrow().is_none();
        let stopped = self
            .daemons
            .borrow()
            .stopped()
            .map(|verb| format!("the {verb} is not running"));
        self.set_obstacle(stopped.or_else(|| readiness::obstacle(status, &self.name, was_ready)));
        // A node that was joined by hand, outside Kubernetes, has no gateway of its own name.
        let is_pod = |member: &&Member| {
            member.role == Role::Node && status.view.gateway(&member.name).is_some()
        };
        let pods = || status.view.members.iter().filter(is_pod);
        let first = pods()
            .filter(|pod| gateway::is_up(status, &pod.name))
            .min_by_key(|pod| pod.id);
        let is_coordinator = first.is_some_and(|pod| pod.name == self.name);
        let nodes = pods().map(|pod| pod.name.clone()).collect();
        self.membership.replace(Some(Membership {
            is_coordinator,
            nodes,
        }));
        is_coordinator
    }
}
