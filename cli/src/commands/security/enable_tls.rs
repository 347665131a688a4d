//! `cluster enable-tls`. It takes every daemon through one [`TlsMode`] before any daemon enters the next, so any two can
//! talk at all times. Each daemon stores its mode, so repeating the command continues an interrupted run.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use client::admin::state::is_within;
use proto::cluster::{ClusterStatus, Principal, ReplicaCondition, Role, TlsMode};
use proto::id::VolumeId;
use proto::level::FeatureLevel;
use proto::pb;
use proto::pb::credentials_client::CredentialsClient;
use proto::pb::enrolment_client::EnrolmentClient;
use proto::tls::{Dial, Expect, Tls, check_clock, denial, describe, unix_ms};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::config::{Cluster, write_whole};
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::status::{self, Owner};
use crate::{gateway, render};

const DIAL: Dial = Dial::new(Duration::from_secs(3), Duration::from_secs(5));
/// How long one daemon may be unavailable.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the volumes may take to recover after one node has closed its plaintext connections.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(300);
/// A session's report shows the replicas' state from at most this long before the leader received it.
const REPORT_LAG: Duration = Duration::from_millis(600);
/// A shorter wait prints no progress.
const QUIET: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CONTINUE: &str =
    "correct this, then repeat `cluster enable-tls` to continue; the cluster keeps serving meanwhile";

/// `cluster enable-tls`.
#[derive(Debug, Args)]
pub struct EnableArgs {}

/// A member or a gateway, with its last reported state.
struct Daemon {
    name: String,
    addr: String,
    principal: Principal,
    state: pb::EnrolmentState,
    /// This host's clock when `state` arrived.
    heard_unix_ms: u64,
}

impl Daemon {
    fn mode(&self) -> TlsMode {
        self.state.mode.try_into().unwrap_or_default()
    }

    fn is_node(&self) -> bool {
        matches!(self.principal, Principal::Node(_))
    }

    /// The daemon's present clock.
    fn unix_ms(&self) -> u64 {
        self.state.unix_ms.saturating_add(unix_ms().saturating_sub(self.heard_unix_ms))
    }

    /// Makes a call on a new connection, and repeats it while the daemon is unavailable.
    async fn call<T>(&self, tls: &Tls, call: impl AsyncFn(Channel) -> Result<Response<T>, Status>) -> Outcome<T> {
        let failure = |why: String| {
            Failure::new(format!("{} at {}: {why}", self.name, self.addr))
                .of_kind(ErrorKind::Unavailable)
                .next(CONTINUE)
        };
        let expected = match &self.principal {
            Principal::Gateway(name) => Expect::Gateway(Some(name.clone())),
            member => Expect::Member(member.member_id()),
        };
        let until = Instant::now() + CALL_TIMEOUT;
        loop {
            let channel =
                tls.channel(&self.addr, expected.clone(), &DIAL).map_err(|error| failure(describe(&error)))?;
            match tokio::time::timeout_at(until + POLL_INTERVAL * 10, call(channel)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) if status.code() == Code::Unimplemented => {
                    return Err(failure("its version of md99 has no TLS, so it must be upgraded".into())
                        .of_kind(ErrorKind::NeedsUpgrade));
                }
                Ok(Err(status)) if status.code() == Code::Unavailable && Instant::now() < until => {}
                Ok(Err(status)) if denial(&status).is_some() => {
                    return Err(failure(describe(&status)).of_kind(ErrorKind::Denied));
                }
                Ok(Err(status)) => return Err(failure(describe(&status))),
                Err(_) => return Err(failure("no answer in time".into())),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn update(
        &mut self,
        tls: &Tls,
        call: impl AsyncFn(EnrolmentClient<Channel>) -> Result<Response<pb::EnrolmentState>, Status>,
    ) -> Outcome {
        self.state = self.call(tls, async |channel| call(EnrolmentClient::new(channel)).await).await?;
        self.heard_unix_ms = unix_ms();
        if self.state.principal != self.principal.path() {
            return Err(
                Failure::new(format!("another daemon answers at {}, not {}", self.addr, self.name)).next(CONTINUE)
            );
        }
        Ok(())
    }

    async fn refresh(&mut self, tls: &Tls) -> Outcome {
        self.update(tls, async |mut daemon| daemon.prepare(pb::PrepareRequest {}).await).await
    }

    async fn raise(&mut self, tls: &Tls, mode: TlsMode) -> Outcome {
        self.update(tls, async |mut daemon| daemon.raise_mode(pb::RaiseModeRequest { mode: mode.into() }).await).await
    }

    /// Asks this storage node to sign a key.
    async fn certify(&self, tls: &Tls, principal: &Principal, key: &[u8], unix_ms: u64) -> Outcome<pb::Certificates> {
        let request = pb::CertifyRequest { principal: principal.path(), public_key: key.to_vec(), unix_ms };
        self.call(tls, async |channel| CredentialsClient::new(channel).certify(request.clone()).await).await
    }
}

pub async fn run(config: Option<&Path>, _: EnableArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let tls = cluster.control.tls();
    let status = gateway::status_with_gateways(&cluster).await?;
    let mut daemons = daemons(&status);
    if tls.mode() == TlsMode::Required && status.view.security.secure && !is_unfinished(tls, &mut daemons).await {
        render::line("the cluster already uses TLS");
        return Ok(());
    }
    check_ready(&status)?;
    for daemon in &mut daemons {
        daemon.refresh(tls).await?;
    }
    issue_certificates(tls, &mut daemons).await?;
    tls.raise_mode(TlsMode::Dial)?;
    for daemon in &mut daemons {
        wait_for_ca_key(tls, daemon).await?;
        daemon.raise(tls, TlsMode::Dial).await?;
    }
    if daemons.iter().any(|daemon| daemon.mode() == TlsMode::Required) {
        // The interrupted run may have just closed a node's connections. Replicas that stay away do not hold this up.
        let volumes = status.view.volumes.iter();
        let all = volumes.map(|volume| (volume.id, volume.mirrors.iter().map(|mirror| mirror.replicas.len()).sum()));
        let _ = settle(&cluster, &all.collect(), CALL_TIMEOUT).await;
    }
    for daemon in daemons.iter_mut().filter(|daemon| daemon.mode() < TlsMode::Required) {
        let before = in_sync(&cluster.status(false).await?).into_iter();
        let wanted = before.filter(|_| daemon.is_node()).map(|(volume, (count, _))| (volume, count)).collect();
        daemon.raise(tls, TlsMode::Required).await?;
        settle(&cluster, &wanted, SETTLE_TIMEOUT).await?;
        render::aside(format!("{} requires TLS", daemon.name));
    }
    let dir = record_identity(&cluster)?;
    tls.raise_mode(TlsMode::Required)?;
    render::line(format!("the cluster uses TLS; this host's admin identity is in {dir}"));
    Ok(())
}

/// Whether a daemon that answers still accepts plaintext, as after a run that was interrupted on another host.
async fn is_unfinished(tls: &Tls, daemons: &mut [Daemon]) -> bool {
    let asked = daemons.iter_mut().map(async |daemon| {
        let answer = tokio::time::timeout(DIAL.connect, daemon.refresh(tls)).await;
        matches!(answer, Ok(Ok(()))) && daemon.mode() < TlsMode::Required
    });
    futures::future::join_all(asked).await.contains(&true)
}

/// Refuses to begin unless every daemon can be moved over.
fn check_ready(status: &ClusterStatus) -> Outcome {
    let view = &status.view;
    view.feature_level
        .require(FeatureLevel::TLS, "TLS")
        .map_err(|refusal| ErrorKind::NeedsUpgrade.error(refusal.to_string()))?;
    if let Some(down) = status.members.iter().find(|member| !member.up) {
        let name = status::name(view, down.id);
        return Err(Failure::new(format!("{name} is down, and would be locked out"))
            .of_kind(ErrorKind::Unavailable)
            .next(format!("start it, or remove it with `cluster remove-node {name}`")));
    }
    if let Some(down) =
        view.gateways.iter().find(|known| !gateway::is_up(status, &known.name) && !gateway::is_new(status))
    {
        return Err(Failure::new(format!("{} is down, and would be locked out", down.name))
            .of_kind(ErrorKind::Unavailable)
            .next(format!("start it, or remove it with `cluster remove-gateway {}`", down.name)));
    }
    let mut unexported = view.volumes.iter().filter(|volume| volume.export.is_none());
    match unexported.find(|volume| matches!(status::owner(status, volume), Owner::Heard(_))) {
        Some(volume) => Err(Failure::new(format!("volume {} is open but not exported", volume.name))
            .of_kind(ErrorKind::InUse)
            .next("wait for its verify or scrub, or stop the program that has opened it through the client library")),
        None => Ok(()),
    }
}

fn daemons(status: &ClusterStatus) -> Vec<Daemon> {
    let daemon = |name: &String, addr: &String, principal| Daemon {
        name: name.clone(),
        addr: addr.clone(),
        principal,
        state: pb::EnrolmentState::default(),
        heard_unix_ms: 0,
    };
    let mut members: Vec<_> = status.view.members.iter().collect();
    members.sort_by_key(|member| (member.role != Role::Node, member.id));
    let members = members.into_iter().map(|member| daemon(&member.name, &member.control_addr, member.into()));
    let gateways = status.view.gateways.iter();
    members.chain(gateways.map(|g| daemon(&g.name, &g.control_addr, Principal::Gateway(g.name.clone())))).collect()
}

/// Gives this command and every daemon a certificate. Only public keys and certificates cross the network.
async fn issue_certificates(tls: &Tls, daemons: &mut [Daemon]) -> Outcome {
    let issuer = daemons.iter().position(|daemon| daemon.state.has_ca_key).unwrap_or(0);
    let node =
        daemons.get(issuer).filter(|node| node.is_node()).ok_or_else(|| Failure::new("there is no storage node"))?;
    let clocks = daemons.iter().map(|daemon| (daemon.name.as_str(), daemon.unix_ms()));
    for (name, clock) in clocks.chain([("this host", unix_ms())]) {
        check_clock(name, clock, &node.name, node.unix_ms()).map_err(|refusal| Failure::new(refusal.to_string()))?;
    }
    if let Some(other) = daemons.iter().find(|daemon| daemon.mode() > TlsMode::Off && daemon.state.ca != node.state.ca)
    {
        return Err(Failure::new(format!("{} has a certificate from another CA than {}", other.name, node.name))
            .next("stop it, remove its credential directory, start it, and repeat `cluster enable-tls`"));
    }
    if tls.mode() == TlsMode::Off {
        let key = tls.lock_dir()?.0.public_key()?;
        let issued = node.certify(tls, &Principal::Admin(super::admin::new_name()), &key, unix_ms()).await?;
        tls.install(&issued.ca, &issued.identity)?;
    }
    for at in 0..daemons.len() {
        let daemon = &daemons[at];
        if daemon.mode() == TlsMode::Off {
            let issued =
                daemons[issuer].certify(tls, &daemon.principal, &daemon.state.public_key, daemon.unix_ms()).await?;
            daemons[at].update(tls, async |mut daemon| daemon.install(issued.clone()).await).await?;
            render::aside(format!("{} has a certificate", daemons[at].name));
        }
    }
    Ok(())
}

/// Each storage node fetches the CA's key from another one over TLS.
async fn wait_for_ca_key(tls: &Tls, daemon: &mut Daemon) -> Outcome {
    let until = Instant::now() + CALL_TIMEOUT;
    while daemon.is_node() && !daemon.state.has_ca_key {
        if Instant::now() >= until {
            return Err(
                Failure::new(format!("{} cannot fetch the CA's key; its log says why", daemon.name)).next(CONTINUE)
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        daemon.refresh(tls).await?;
    }
    Ok(())
}

/// The number of in-sync replicas of each served volume, with the time of its report.
fn in_sync(status: &ClusterStatus) -> BTreeMap<VolumeId, (usize, u64)> {
    let counts = status.view.volumes.iter().filter_map(|volume| {
        let Owner::Heard(session) = status::owner(status, volume) else { return None };
        let replicas = session.report.mirrors.iter().flat_map(|mirror| &mirror.replicas);
        let count = replicas.filter(|replica| replica.condition == ReplicaCondition::InSync).count();
        Some((volume.id, (count, session.heard_unix_ms)))
    });
    counts.collect()
}

/// The first exported volume that has fewer in-sync replicas than `wanted`, or no report from after `since`.
fn lagging(status: &ClusterStatus, wanted: &BTreeMap<VolumeId, usize>, since: Instant) -> Option<String> {
    let (found, age) = (in_sync(status), since.elapsed().saturating_sub(REPORT_LAG));
    let has_recovered = |volume, least| {
        found.get(volume).is_some_and(|&(count, heard)| count >= least && is_within(status, heard, age))
    };
    let mut exported = status.view.volumes.iter().filter(|volume| volume.export.is_some());
    let lags = exported.find(|volume| wanted.get(&volume.id).is_some_and(|least| !has_recovered(&volume.id, *least)));
    lags.map(|volume| format!("the replicas of volume {}", volume.name))
}

/// Waits until every member is up and each volume has the `wanted` number of in-sync replicas.
async fn settle(cluster: &Cluster, wanted: &BTreeMap<VolumeId, usize>, timeout: Duration) -> Outcome {
    let (began, mut progress) = (Instant::now(), None);
    loop {
        let status = cluster.status(false).await.map_err(|failure| failure.next(CONTINUE))?;
        let down = status.members.iter().find(|member| !member.up).map(|down| status::name(&status.view, down.id));
        let unrecorded = (!status.view.security.secure).then(|| "the cluster to record its mode".to_owned());
        let Some(waiting) = lagging(&status, wanted, began).or(down).or(unrecorded) else { return Ok(()) };
        if began.elapsed() >= timeout {
            return Err(Failure::new(format!("timed out waiting for {waiting}"))
                .of_kind(ErrorKind::TimedOut)
                .next(CONTINUE));
        }
        if began.elapsed() >= QUIET {
            progress.get_or_insert_with(|| render::Progress::new("waiting for")).at(waiting);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Names the admin identity in the cluster file, so that commands never try plaintext again. Returns its directory.
fn record_identity(cluster: &Cluster) -> Outcome<String> {
    let dir = cluster.control.tls().lock_dir()?.0.path().to_owned();
    let dir = std::path::absolute(&dir).unwrap_or(dir).display().to_string();
    if cluster.config.tls.is_none() {
        let path = &cluster.path;
        let text = proto::file::read_text(path).map_err(|error| Failure::path(path, "cannot read", error))?;
        let mut file: toml_edit::DocumentMut =
            text.parse().map_err(|error| Failure::path(path, "is invalid", error))?;
        file["tls"] = toml_edit::value(&dir);
        write_whole(path, &file.to_string())?;
    }
    Ok(dir)
}
