//! `cluster recover-cluster`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use client::control::{ControlClient, ControlConfig};
use futures::future::join_all;
use node::recovery::plan::{self, Plan, Situation};
use node::recovery::report::Survivor;
use node::recovery::volumes::Origin;
use proto::cluster::{ClusterStatus, Member, TlsMode};
use proto::id::NodeId;
use proto::pb::recovery_client::RecoveryClient;
use proto::pb::{InspectRequest, ReseedRequest};
use proto::tls::{Dial, Expect};
use tonic::transport::Channel;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::{render, size};

/// How long the cluster may take to show that it has a quorum. It outlasts several elections.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a member may take to answer, which includes searching its pools.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the survivors may take to restart and elect a leader.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// How many times the addresses that members name are followed.
const MAX_ROUNDS: usize = 4;
/// A report has the whole metadata and a superblock for each replica.
const MAX_REPORT_BYTES: usize = 256 << 20;

/// `cluster recover-cluster`.
#[derive(Debug, Args)]
pub struct RecoverClusterArgs {
    /// The control address of a survivor that neither the cluster file nor another survivor lists; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    member: Vec<String>,
    /// Apply the recovery; without this flag, only show the plan and its risks
    #[arg(long)]
    force: bool,
}

/// The survivors, each with the address at which it answered.
type Reached = BTreeMap<NodeId, (String, Survivor)>;

/// `cluster recover-cluster`.
///
/// # Errors
/// Without `--force` if there is something to recover, after showing the plan. With it, if the survivors form no quorum.
pub async fn recover_cluster(config: Option<&Path>, args: RecoverClusterArgs) -> Outcome {
    let cluster = Cluster::with_patience(config, QUORUM_TIMEOUT)?;
    let name = &cluster.config.name;
    let mut reached = discover(&cluster, &args.member).await?;
    let quorum = cluster.status(false).await.ok();
    // The metadata is read after the replicas, so that a working cluster never looks older than they are.
    for (addr, survivor) in reached.values_mut() {
        let lost = |why| Failure::new(format!("{addr} has stopped answering: {why}")).next("repeat the command");
        let Survivor { metadata, term, .. } = inspect(&cluster, addr, false).await.map_err(lost)?;
        (survivor.metadata, survivor.term) = (metadata, term);
    }
    let situation = Situation {
        cluster: cluster.config.id,
        name: name.clone(),
        has_quorum: quorum.is_some(),
        secure: cluster.control.tls().mode() == TlsMode::Required,
        iqn_prefix: cluster.config.iqn_prefix.clone(),
        unix_ms: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
    };
    let reports: Vec<_> = reached.values().map(|(_, survivor)| survivor.clone()).collect();
    let plan =
        plan::plan(&situation, &reports).map_err(|refusal| Failure::new(format!("cluster {name}: {refusal}")))?;
    if let Some(status) = &quorum {
        if plan.volumes.iter().all(|volume| matches!(volume.origin, Origin::Metadata | Origin::Incomplete)) {
            show_volumes(&plan, |origin| origin == Origin::Incomplete);
            render::line(format!(
                "cluster {name} has a quorum and agrees with its replicas: there is nothing to recover"
            ));
            return Ok(());
        }
        require_closed(status)?;
    }
    show(&plan, &situation);
    if !args.force {
        return Err(Failure::new(format!("cluster {name}: nothing was done"))
            .next("start every member that can still run and repeat this; then apply the plan with --force"));
    }
    apply(&cluster, &plan, &reached).await?;
    render::line(format!("cluster {name} has a quorum again"));
    if plan.volumes.iter().any(|volume| volume.origin == Origin::Replicas) {
        render::line("restore each recovered volume's access list and settings, then run `cluster export-volume NAME`");
    }
    Ok(())
}

/// A session that runs between the inspection and the restart could change an in-sync set, and that change would be lost.
fn require_closed(status: &ClusterStatus) -> Outcome {
    let Some(open) = status.view.volumes.iter().find(|volume| volume.session.owner().is_some()) else { return Ok(()) };
    Err(Failure::new(format!("the cluster has a quorum, and volume {} is open", open.name))
        .next(format!("close every volume first, beginning with `cluster unexport-volume {}`", open.name)))
}

async fn connect(cluster: &Cluster, addr: &str) -> Result<RecoveryClient<Channel>, String> {
    let dial = Dial::new(Duration::from_secs(3), Duration::from_secs(3));
    let channel = cluster.control.tls().connect_channel(addr, Expect::Member(None), &dial).await;
    Ok(RecoveryClient::new(channel.map_err(|error| error.to_string())?).max_decoding_message_size(MAX_REPORT_BYTES))
}

async fn inspect(cluster: &Cluster, addr: &str, replicas: bool) -> Result<Survivor, String> {
    let ask = async {
        let request = InspectRequest { cluster: cluster.config.id.to_bytes().to_vec(), replicas };
        let reply = connect(cluster, addr).await?.inspect(request).await.map_err(|status| match status.code() {
            tonic::Code::Unimplemented => "its version of md99 cannot take part in a recovery; upgrade it".to_owned(),
            _ => status.message().to_owned(),
        })?;
        Survivor::try_from(reply.into_inner()).map_err(|refusal| refusal.to_string())
    };
    tokio::time::timeout(MEMBER_TIMEOUT, ask).await.map_err(|_| "timed out".to_owned())?
}

/// Asks the known addresses, and then those that the answers name.
async fn discover(cluster: &Cluster, more: &[String]) -> Outcome<Reached> {
    let mut addrs: BTreeSet<String> = cluster.config.members.iter().chain(more).cloned().collect();
    let (mut tried, mut reached) = (BTreeSet::new(), Reached::new());
    for _ in 0..MAX_ROUNDS {
        let round: Vec<String> = addrs.difference(&tried).cloned().collect();
        for (addr, answer) in round.iter().zip(join_all(round.iter().map(|addr| inspect(cluster, addr, true))).await) {
            match answer {
                Ok(survivor) => {
                    let named = survivor.metadata.members().values().chain(&survivor.known);
                    addrs.extend(named.map(|member| member.control_addr.clone()));
                    survivor
                        .problems
                        .iter()
                        .for_each(|why| render::aside(format!("warning: {}: {why}", survivor.member.name)));
                    reached.entry(survivor.member.id).or_insert((addr.clone(), survivor));
                }
                Err(why) => render::aside(format!("warning: {addr} does not take part: {why}")),
            }
        }
        tried.extend(round);
    }
    if reached.is_empty() {
        return Err(Failure::new(format!("cluster {}: no member answers", cluster.config.name))
            .next("start the surviving nodes and witnesses, or name them with --member"));
    }
    Ok(reached)
}

fn names(members: &[Member]) -> String {
    members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ")
}

fn show(plan: &Plan, situation: &Situation) {
    let state = if situation.has_quorum { "has metadata that is older than its replicas" } else { "has no quorum" };
    render::line(format!("cluster {} {state}. Plan:", situation.name));
    render::line(match &plan.source {
        Some((member, revision)) => format!("  start from the metadata of {member} (revision {revision})"),
        None => "  rebuild the metadata from the replicas, because no survivor has a raft log".into(),
    });
    render::line(format!("  replace the raft logs of {}, which restart", names(&plan.survivors)));
    if !plan.lost.is_empty() {
        render::line(format!("  remove {} for good, with their replicas", names(&plan.lost)));
    }
    if !plan.absent.is_empty() {
        render::line(format!("  keep {}, which may return", names(&plan.absent)));
    }
    show_volumes(plan, |_| true);
    render::line("Risks:");
    if !plan.lost.is_empty() {
        render::line("  if the removed members still run, two clusters serve the same volumes: switch them off first");
    }
    render::line(
        "  changes that no survivor has applied are lost, such as exports, settings, access lists and revocations",
    );
}

fn show_volumes(plan: &Plan, shown: impl Fn(Origin) -> bool) {
    for planned in plan.volumes.iter().filter(|volume| shown(volume.origin)) {
        let action = match planned.origin {
            Origin::Metadata => "keep it",
            Origin::Corrected => "correct it from its replicas",
            Origin::Replicas => "recover it from its replicas, unexported",
            Origin::Incomplete => "cannot be recovered; `cluster read-replicas --partial` reads what is left",
        };
        let size = planned.volume.as_ref().map_or(String::new(), |volume| format!(" ({})", size::show(volume.size)));
        let recovered = planned.volume.as_ref().and_then(|volume| plan.metadata.volumes().get(&volume.id));
        let snapshots = match recovered.map_or(0, |volume| volume.snapshots.count) {
            0 => String::new(),
            1 => ", with its snapshot".to_owned(),
            count => format!(", with its {count} snapshots"),
        };
        render::line(format!("  volume {}{size}: {action}{snapshots}", planned.name));
        planned.risks.iter().for_each(|risk| render::line(format!("    {risk}")));
    }
}

async fn apply(cluster: &Cluster, plan: &Plan, reached: &Reached) -> Outcome {
    let request = ReseedRequest { metadata: plan.metadata.encode(), term: plan.term };
    let addrs: Vec<_> = plan.survivors.iter().map(|member| reached[&member.id].0.as_str()).collect();
    let reseed = async |addr: &str| {
        let ask =
            async { connect(cluster, addr).await?.reseed(request.clone()).await.map_err(|it| it.message().to_owned()) };
        let answer = tokio::time::timeout(MEMBER_TIMEOUT, ask).await.unwrap_or_else(|_| Err("timed out".into()));
        answer.map_err(|why| Failure::new(format!("{addr} has not taken the plan: {why}")).next("repeat the command"))
    };
    join_all(addrs.iter().map(|addr| reseed(addr))).await.into_iter().try_for_each(|answer| answer.map(drop))?;
    let (started, mut progress) = (Instant::now(), render::Progress::new(format!("cluster {}:", cluster.config.name)));
    // The cluster file may list only lost members.

    let tls = cluster.control.tls().clone();
    let control = ControlClient::new(ControlConfig {
        deadline: QUORUM_TIMEOUT,
        tls,
        ..ControlConfig::new(addrs.iter().copied())
    });
    while started.elapsed() < RESTART_TIMEOUT {
        progress.at("waiting for the survivors to restart");
        if let Ok(status) = control.status(false).await
            && status.view.revision >= plan.metadata.revision()
            && plan.survivors.iter().all(|it| status.members.iter().any(|member| member.id == it.id && member.up))
        {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Err(Failure::new(format!("{} have taken the plan, but have not all come back", names(&plan.survivors)))
        .next("check their logs, start any that has stopped, and watch `cluster status`"))
}
