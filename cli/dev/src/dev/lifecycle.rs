//! Starts, signals and stops the processes of a dev cluster.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use client_control::control::{ControlClient, ControlConfig, ControlError};
use node_daemon::daemon::config::PoolIo;
use node_store::lvm::Target;
use proto_cluster::cluster::{ClusterStatus, Pool, Role, TlsMode};
use proto_cluster::level::FeatureLevel;
use rustix::process::Signal;
use tokio::time::Instant;

use super::layout::{Dev, Kind, Part, Shape, addresses};
use super::{lvm, ports};
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::status::pools;
use crate::{render, size};

/// Timeout for a new cluster to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(40);
/// The same with LVM pools, which need several LVM commands before they are reported.
const LVM_READY_TIMEOUT: Duration = Duration::from_secs(150);
/// Timeout for a gateway to close its sessions. It exceeds the gateway's own timeout.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a node or witness to shut down.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for a killed process to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a started member may take to read its state. One that has none waits for `cluster init`
/// instead.
const STATE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a leading node to transfer leadership to a witness. The cluster is ready
/// either way.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// `cluster dev up`.
#[derive(Clone, Debug, Args)]
pub struct Up {
    /// The cluster's directory: new, empty, or that of a stopped dev cluster
    #[arg(long)]
    pub dir: PathBuf,
    /// Storage nodes [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=5))]
    pub nodes: Option<u32>,
    /// Witnesses [default: enough for an odd number of voters, at most 5]
    #[arg(long, value_parser = clap::value_parser!(u32).range(0..=4))]
    pub witnesses: Option<u32>,
    /// Pools per node [default: 5]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=32))]
    pub pools: Option<u32>,
    /// Size of each pool, such as 10GiB [default: its share of the free space]
    #[arg(long, value_parser = size::parse_blocks)]
    pub pool_size: Option<u64>,
    /// Keep replicas in LVM instead of files: one VG or VG/THINPOOL for each node (needs root)
    #[arg(long, value_name = "VG,...", value_delimiter = ',', conflicts_with_all = ["pools", "io"])]
    pub lvm: Vec<Target>,
    /// How replica files are read and written
    /// [default: direct, except on tmpfs and where it is unsupported]
    #[arg(long, value_parser = PossibleValuesParser::new(["buffered", "direct"])
        .map(|mode| if mode == "direct" { PoolIo::Direct } else { PoolIo::Buffered }))]
    pub io: Option<PoolIo>,
    /// Gateways [default: 1]
    #[arg(long, value_parser = clap::value_parser!(u32).range(0..=8))]
    pub gateways: Option<u32>,
    /// First of the consecutive ports for the daemons and their metrics; 0 chooses free ports
    /// [default: 7400]
    #[arg(long)]
    pub base_port: Option<u16>,
    /// iSCSI portal of gateway-1; further gateways use the next ports; NVMe/TCP uses each port plus
    /// 1160; port 0 chooses free ones [default: 127.0.0.1:3260]
    #[arg(long, value_name = "HOST:PORT", value_parser = proto_base::address::resolve_listen)]
    pub portal: Option<SocketAddr>,
    /// Use mutual TLS between all processes; new volumes then admit only allowed initiators
    #[arg(long)]
    pub tls: bool,
}

impl Up {
    /// A new cluster in this directory, on any free ports.
    pub fn on_free_ports(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            nodes: None,
            witnesses: None,
            pools: None,
            pool_size: None,
            lvm: Vec::new(),
            io: None,
            gateways: None,
            base_port: Some(0),
            portal: Some(SocketAddr::from(([127, 0, 0, 1], 0))),
            tls: false,
        }
    }

    fn shape(&self) -> Outcome<Shape> {
        let on_lvm = !self.lvm.is_empty();
        let nodes = self
            .nodes
            .unwrap_or(if on_lvm { self.lvm.len() as u32 } else { 3 });
        if on_lvm {
            lvm::check_arguments(&self.lvm, nodes, self.pool_size.is_some())?;
        }
        let witnesses = self.witnesses.unwrap_or(match nodes {
            1 => 0,
            2 => 1,
            3 => 2,
            4 => 1,
            _ => 0,
        });
        if nodes + witnesses > 5 {
            return Err(Failure::usage(format!(
                "{nodes} nodes and {witnesses} witnesses are more than five voters"
            ))
            .next("give fewer with --nodes or --witnesses"));
        }
        let portal = self
            .portal
            .unwrap_or(SocketAddr::from(([127, 0, 0, 1], 3260)));
        if !portal.ip().is_loopback() {
            return Err(Failure::usage(format!(
                "--portal {portal}: a dev cluster listens on loopback only"
            ))
            .next("use 127.0.0.1, or run `cluster gateway` with a configuration of its own"));
        }
        Ok(Shape {
            nodes,
            witnesses,
            gateways: self.gateways.unwrap_or(1),
            pools: self.pools.unwrap_or(if on_lvm { 1 } else { 5 }),
            pool_size: self.pool_size,
            lvm: self.lvm.clone(),
            io: self.io,
            base_port: self.base_port.unwrap_or(7400),
            portal,
            tls: self.tls,
        })
    }

    /// Checks that the arguments match the existing cluster.
    fn check_matches(&self, dev: &Dev) -> Outcome {
        let count = |kind| dev.of(kind).count() as u64;
        let first = dev.parts().first().map_or(0, |part| part.control.port());
        let portal = dev.of(Kind::Gateway).next().and_then(|part| part.data);
        let asked = [
            ("--nodes", self.nodes.map(u64::from), count(Kind::Node)),
            (
                "--witnesses",
                self.witnesses.map(u64::from),
                count(Kind::Witness),
            ),
            (
                "--gateways",
                self.gateways.map(u64::from),
                count(Kind::Gateway),
            ),
            ("--pools", self.pools.map(u64::from), u64::from(dev.pools())),
            ("--pool-size", self.pool_size, dev.pool_size()),
            (
                "--base-port",
                self.base_port.filter(|port| *port != 0).map(u64::from),
                u64::from(first),
            ),
        ];
        for (flag, asked, has) in asked {
            if let Some(asked) = asked.filter(|asked| *asked != has) {
                return Err(differs(dev, flag, &asked.to_string(), &has.to_string()));
            }
        }
        let lvm: Vec<String> = self.lvm.iter().map(Target::to_string).collect();
        if !lvm.is_empty() && lvm != dev.lvm() {
            let has = if dev.lvm().is_empty() {
                "unset".to_owned()
            } else {
                dev.lvm().join(",")
            };
            return Err(differs(dev, "--lvm", &lvm.join(","), &has));
        }
        if let Some(asked) = self.io.filter(|asked| *asked != dev.io()) {
            let word = |io| {
                if io == PoolIo::Direct {
                    "direct"
                } else {
                    "buffered"
                }
            };
            return Err(differs(dev, "--io", word(asked), word(dev.io())));
        }
        if self.tls && dev.admin()?.identity().is_none() {
            return Err(Failure::new(format!(
                "{} holds a cluster without TLS",
                dev.dir().display()
            ))
            .next(
                "leave --tls out to start it, then run `cluster enable-tls`; or give another --dir",
            ));
        }
        match (self.portal.filter(|portal| portal.port() != 0), portal) {
            (Some(asked), Some(has)) if asked != has => Err(differs(
                dev,
                "--portal",
                &asked.to_string(),
                &has.to_string(),
            )),
            _ => Ok(()),
        }
    }
}

fn differs(dev: &Dev, flag: &str, asked: &str, has: &str) -> Failure {
    Failure::new(format!(
        "{} holds a cluster with {flag} {has}, not {asked}",
        dev.dir().display()
    ))
    .next(format!(
        "leave {flag} out to start it as it is, or give another --dir"
    ))
}

/// Starts the cluster in the directory, creating it if necessary, and waits until it is ready.
///
/// # Errors
/// If the directory holds other files or a running cluster, a port is in use, a process exits at
/// start-up, or the cluster does not become ready.
pub async fn up(args: &Up) -> Outcome<Dev> {
    let shape = args.shape()?;
    let is_new = !Dev::exists(&args.dir)?;
    let dev = if is_new {
        lvm::check_host(&shape.lvm).await?;
        Dev::create(&args.dir, &shape)?
    } else {
        let dev = Dev::open(&args.dir)?;
        args.check_matches(&dev)?;
        let running: Vec<&str> = dev
            .parts()
            .iter()
            .filter(|part| dev.process(part).is_some())
            .map(|part| part.name.as_str())
            .collect();
        if !running.is_empty() {
            let next = if running.len() == dev.parts().len() {
                format!("`cluster dev down --dir {}` stops it", args.dir.display())
            } else {
                format!(
                    "`cluster dev start NAME --dir {}` starts a process that is down",
                    args.dir.display()
                )
            };
            return Err(Failure::new(format!(
                "{} is running: {}",
                args.dir.display(),
                running.join(", ")
            ))
            .next(next)
            .of_kind(ErrorKind::WrongState));
        }
        for (addr, purpose) in dev.parts().iter().flat_map(addresses) {
            ports::check_free(addr, &purpose)?;
        }
        dev
    };
    let dev = EndOnDrop(Some(dev));
    bring_up(dev.get(), is_new).await?;
    Ok(dev.keep())
}

/// Kills a cluster's processes when dropped, including when a future is cancelled.
pub struct EndOnDrop(Option<Dev>);

impl EndOnDrop {
    /// Guards `dev`.
    pub fn new(dev: Dev) -> Self {
        Self(Some(dev))
    }
    /// The guarded cluster.
    pub fn get(&self) -> &Dev {
        self.0.as_ref().expect("present until `keep`")
    }
    /// Disarms the guard and leaves the processes running.
    pub fn keep(mut self) -> Dev {
        self.0.take().expect("present until `keep`")
    }
}

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        // After a clean shutdown there is nothing to kill.
        let Some(dev) = &self.0 else { return };
        let running: Vec<_> = dev
            .parts()
            .iter()
            .filter_map(|part| dev.process(part))
            .collect();
        for process in &running {
            let _ = process.signal(Signal::KILL);
        }
        for process in &running {
            process.wait_down(KILL_TIMEOUT);
        }
    }
}

async fn bring_up(dev: &Dev, is_new: bool) -> Outcome {
    let until = Instant::now()
        + if dev.lvm().is_empty() {
            READY_TIMEOUT
        } else {
            LVM_READY_TIMEOUT
        };
    let mut progress = render::Progress::new("starting:");
    let members: Vec<&Part> = remaining(dev)
        .filter(|part| part.kind != Kind::Gateway)
        .collect();
    for part in &members {
        dev.start(part)?;
    }
    progress.at("nodes and witnesses");
    for part in &members {
        answers(dev, part, until).await?;
    }
    form(dev, until).await?;
    let gateways: Vec<&Part> = dev.of(Kind::Gateway).collect();
    for part in &gateways {
        dev.start(part)?;
    }
    progress.at("leader, pools and gateways");
    ready(dev, is_new, until).await
}

/// The parts that `remove-node` has not removed.
fn remaining(dev: &Dev) -> impl Iterator<Item = &Part> {
    let identity = |part: &Part| {
        node_daemon::daemon::identity::read(&dev.home(part).join("state"))
            .ok()
            .flatten()
    };
    dev.parts()
        .iter()
        .filter(move |part| !identity(part).is_some_and(|identity| identity.removed))
}

async fn form(dev: &Dev, until: Instant) -> Outcome {
    // A cluster that has lost a member was formed long ago, and that member would not answer.
    if remaining(dev).count() < dev.parts().len() {
        dev.admin()?
            .renew_if_due(&dev.cluster_config().members)
            .await;
        return Ok(());
    }
    let admin = dev.admin()?;
    loop {
        admin.renew_if_due(&dev.cluster_config().members).await;
        match ControlClient::init_as(&admin, &dev.definition()).await {
            // Certificates that expired while the cluster was down are being renewed.
            Err(ControlError::Denied { .. }) if Instant::now() < until => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            formed => {
                return formed.map_err(|error| Failure::control("forming the cluster", &error));
            }
        }
    }
}

fn check_running(dev: &Dev, part: &Part) -> Outcome {
    match dev.process(part) {
        Some(_) => Ok(()),
        None => Err(Failure::new(format!(
            "{} exited at start-up:{}",
            part.name,
            dev.log_tail(part)
        ))
        .next(format!("its log is {}", dev.log_file(part).display()))),
    }
}

/// Waits until a member's control service answers.
async fn answers(dev: &Dev, part: &Part, until: Instant) -> Outcome {
    loop {
        check_running(dev, part)?;
        let answer = tokio::net::TcpStream::connect(part.control).await;
        match answer {
            Ok(_) => return Ok(()),
            Err(_) if Instant::now() < until => tokio::time::sleep(POLL_INTERVAL).await,
            Err(error) => {
                return Err(Failure::new(format!(
                    "{} does not answer at {}: {error}",
                    part.name, part.control
                ))
                .next(format!("its log is {}", dev.log_file(part).display())));
            }
        }
    }
}

/// Waits until there is a leader, every node has reported its pools and every gateway has
/// registered. A new cluster must also have reached the highest feature level.
async fn ready(dev: &Dev, is_new: bool, until: Instant) -> Outcome {
    let mut config = ControlConfig::new(dev.cluster_config().members);
    config.deadline = Duration::from_secs(2);
    config.tls = dev.admin()?;
    let is_secure = config.tls.mode() == TlsMode::Required;
    let client = ControlClient::new(config);
    let hand_over = Instant::now() + HAND_OVER_TIMEOUT;
    loop {
        for part in remaining(dev) {
            check_running(dev, part)?;
        }
        let missing = match client.status(false).await {
            Ok(status) => match missing(dev, &status) {
                None if is_secure && !status.view.security.secure => {
                    Some("TLS is not recorded yet".into())
                }
                None if is_new && status.view.feature_level < FeatureLevel::SUPPORTED => {
                    Some("the feature level has not risen yet".into())
                }
                None if Instant::now() < hand_over && !witness_leads(&status) => {
                    Some("no witness leads yet".into())
                }
                missing => missing,
            },
            Err(ControlError::NoAnswer { last, .. }) => Some(format!("no leader yet ({last})")),
            Err(error) => return Err(Failure::control("waiting for the cluster", &error)),
        };
        match missing {
            None => return Ok(()),
            Some(_) if Instant::now() < until => tokio::time::sleep(POLL_INTERVAL).await,
            Some(missing) => {
                return Err(
                    Failure::new(format!("the cluster did not become ready: {missing}"))
                        .of_kind(ErrorKind::TimedOut)
                        .next(format!("look at the logs: {}/*/log", dev.dir().display())),
                );
            }
        }
    }
}

/// Whether a witness leads, if there is one. Killing a node then causes no election
/// (docs/design/control-plane.md).
fn witness_leads(status: &ClusterStatus) -> bool {
    let mut witnesses = status
        .view
        .members
        .iter()
        .filter(|member| member.role == Role::Witness && status.view.is_voter(member.id))
        .peekable();
    witnesses.peek().is_none() || witnesses.any(|witness| status.leader == Some(witness.id))
}

fn missing(dev: &Dev, status: &ClusterStatus) -> Option<String> {
    for member in &status.members {
        if !member.up {
            return Some(format!(
                "the leader has not heard from {}",
                crate::status::name(&status.view, member.id)
            ));
        }
    }
    for part in remaining(dev).filter(|part| part.kind == Kind::Node) {
        let Some(member) = status
            .view
            .members
            .iter()
            .find(|member| member.name == part.name)
        else {
            return Some(format!("{} is not a member yet", part.name));
        };
        let is_measured = |pool: &&Pool| !pools::is_lvm(pool) || pool.detail.is_some();
        let pools = status
            .view
            .pools
            .iter()
            .filter(|pool| pool.node == member.id)
            .filter(is_measured)
            .count();
        let changes = status.view.membership.pool_changes.iter();
        let removed = changes
            .filter(|change| change.node == member.id && change.added.is_none())
            .count();
        if pools + removed < dev.pools() as usize {
            return Some(format!(
                "{} has reported {pools} of its {} pools",
                part.name,
                dev.pools()
            ));
        }
    }
    for part in dev.of(Kind::Gateway) {
        let heard = status
            .gateways
            .iter()
            .find(|gateway| gateway.name == part.name);
        // A registration from an earlier run does not count.
        if heard.and_then(|gateway| gateway.heard_unix_ms).is_none() {
            return Some(format!("{} has not registered", part.name));
        }
    }
    None
}

/// Starts one part and waits until it answers.
///
/// # Errors
/// If it is already running, its port is in use, or it exits at start-up.
pub async fn start(dev: &Dev, part: &Part) -> Outcome {
    if let Some(process) = dev.process(part) {
        return Err(Failure::new(format!(
            "{} is {} already, process {}",
            part.name,
            process.state(),
            process.pid
        ))
        .of_kind(ErrorKind::WrongState));
    }
    dev.start(part)?;
    answers(dev, part, Instant::now() + READY_TIMEOUT).await?;
    // A member listens before it reads its state, and exits if that is damaged. Once it has, it
    // names its cluster.
    let until = Instant::now() + STATE_TIMEOUT;
    let addr = part.control.to_string();
    while part.kind != Kind::Gateway && dev.process(part).is_some() && Instant::now() < until {
        match tokio::time::timeout(STATE_TIMEOUT / 4, ControlClient::identify(&addr)).await {
            Ok(Ok((.., Some(_))) | Err(ControlError::Denied { .. })) => break,
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    check_running(dev, part)
}

/// Sends a signal. After SIGKILL or SIGSTOP, waits for the process to exit or stop.
///
/// # Errors
/// If the process is down, or does not exit after SIGKILL.
pub fn kill(dev: &Dev, part: &Part, signal: Signal) -> Outcome {
    let down = || {
        Failure::new(format!("{} is down", part.name))
            .of_kind(ErrorKind::WrongState)
            .next(format!(
                "`cluster dev start {} --dir {}` starts it",
                part.name,
                dev.dir().display()
            ))
    };
    let process = dev.process(part).ok_or_else(down)?;
    if !process.signal(signal)? {
        return Err(down());
    }
    if signal == Signal::KILL && !process.wait_down(KILL_TIMEOUT) {
        return Err(Failure::new(format!(
            "{} (process {}) did not exit after SIGKILL",
            part.name, process.pid
        )));
    }
    if signal == Signal::STOP {
        // A process in uninterruptible sleep stops when it wakes, so a timeout is no failure.
        process.wait_stopped(KILL_TIMEOUT);
    }
    Ok(())
}

/// Stops all running processes. Gateways go first, so that they can close their sessions while the
/// nodes are up. Returns a message for each process that timed out and was killed.
///
/// # Errors
/// If a process cannot be signalled or survives SIGKILL.
pub fn down(dev: &Dev) -> Outcome<Vec<String>> {
    let mut report = Vec::new();
    for (gateways, timeout) in [(true, GATEWAY_TIMEOUT), (false, MEMBER_TIMEOUT)] {
        let parts = dev
            .parts()
            .iter()
            .filter(|part| (part.kind == Kind::Gateway) == gateways);
        let running: Vec<_> = parts
            .filter_map(|part| dev.process(part).map(|process| (part, process)))
            .collect();
        for (_, process) in &running {
            process.signal(Signal::TERM)?;
            // A stopped process would never handle SIGTERM.
            process.signal(Signal::CONT)?;
        }
        let until = std::time::Instant::now() + timeout;
        for (part, process) in &running {
            if !process.wait_down(until.saturating_duration_since(std::time::Instant::now())) {
                process.signal(Signal::KILL)?;
                if !process.wait_down(KILL_TIMEOUT) {
                    return Err(Failure::new(format!(
                        "{} (process {}) did not exit after SIGKILL",
                        part.name, process.pid
                    )));
                }
                report.push(format!(
                    "{} did not shut down within {} s and was killed",
                    part.name,
                    timeout.as_secs()
                ));
            }
        }
    }
    for part in dev.parts() {
        let _ = std::fs::remove_file(dev.pid_file(part));
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dev_cluster_stays_on_loopback_and_within_five_voters() {
        let mut up = Up::on_free_ports(Path::new("/nowhere"));
        assert_eq!(up.shape().unwrap().witnesses, 2);
        up.witnesses = Some(4);
        assert_eq!(up.shape().unwrap_err().status(), 2);
        up.witnesses = None;
        up.portal = Some("0.0.0.0:3260".parse().unwrap());
        assert_eq!(up.shape().unwrap_err().status(), 2);
    }
}
