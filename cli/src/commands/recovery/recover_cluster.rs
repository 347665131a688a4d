//! `cluster recover-cluster`.

use std::path::Path;

use clap::Args;
use client_admin::admin::{self, Findings, RecoverCluster, Recovery, RecoveryPlanner, Reseed};
use node_daemon::recovery::plan::{self, Plan, Situation};
use node_daemon::recovery::report::Survivor;
use node_daemon::recovery::volumes::Origin;
use proto_cluster::cluster::{Member, Refusal, TlsMode};

use crate::config::{Cluster, ClusterConfig};
use crate::failure::{Failure, Outcome};
use crate::{render, size};

/// `cluster recover-cluster`.
#[derive(Debug, Args)]
pub struct RecoverClusterArgs {
    /// The control address of a survivor that neither the cluster file nor another survivor lists;
    /// may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    member: Vec<String>,
    /// Apply the recovery; without this flag, only show the plan and its risks
    #[arg(long)]
    force: bool,
}

/// Connects the operation to the planner in [`node_daemon::recovery`].
struct Planner<'a>(&'a ClusterConfig);

impl RecoveryPlanner for Planner<'_> {
    type Report = Survivor;
    type Plan = Plan;

    fn survivor(&self, report: &Survivor) -> admin::Survivor {
        let named = report.metadata.members().values().chain(&report.known);
        let peers = named.map(|member| member.control_addr.clone()).collect();
        admin::Survivor {
            member: report.member.clone(),
            peers,
            problems: report.problems.clone(),
        }
    }

    fn update(&self, report: &mut Survivor, later: Survivor) {
        report.metadata = later.metadata;
        report.term = later.term;
    }

    fn plan(&self, findings: Findings, reports: &[Survivor]) -> Result<(Plan, Reseed), Refusal> {
        let situation = Situation {
            cluster: self.0.id,
            name: self.0.name.clone(),
            has_quorum: findings.has_quorum,
            secure: findings.secure,
            iqn_prefix: self.0.iqn_prefix.clone(),
            unix_ms: proto_tls::tls::unix_ms(),
        };
        let plan = plan::plan(&situation, reports)?;
        let reseed = Reseed {
            survivors: plan.survivors.clone(),
            metadata: plan.metadata.encode(),
            revision: plan.metadata.revision(),
            term: plan.term,
            changes_volumes: plan
                .volumes
                .iter()
                .any(|it| !matches!(it.origin, Origin::Metadata | Origin::Incomplete)),
        };
        Ok((plan, reseed))
    }
}

/// `cluster recover-cluster`.
///
/// # Errors
/// Without `--force` if there is something to recover, after showing the plan. With it, if the
/// survivors form no quorum.
pub async fn recover_cluster(config: Option<&Path>, args: RecoverClusterArgs) -> Outcome {
    let cluster = Cluster::with_patience(config, RecoverCluster::QUORUM_TIMEOUT)?;
    let admin = cluster.admin();
    let name = &cluster.config.name;
    let request = RecoverCluster {
        members: [cluster.control.members(), args.member].concat(),
    };
    let Recovery {
        plan,
        has_quorum,
        needed,
    } = admin
        .plan_recovery(request, &Planner(&cluster.config))
        .await?;
    let Some(planned) = needed else {
        show_volumes(&plan, |origin| origin == Origin::Incomplete);
        render::line(format!(
            "cluster {name} has a quorum and agrees with its replicas: there is nothing to recover"
        ));
        return Ok(());
    };
    show(&plan, name, has_quorum);
    if !args.force {
        return Err(Failure::new(format!("cluster {name}: nothing was done"))
            .next("start every member that can still run and repeat this; then apply the plan with --force"));
    }
    admin.recover_cluster(planned).await?;
    render::line(format!("cluster {name} has a quorum again"));
    if plan
        .volumes
        .iter()
        .any(|volume| volume.origin == Origin::Replicas)
    {
        render::line(
            "restore each recovered volume's access list and settings, then run `cluster export-volume NAME`",
        );
    }
    if plan.source.is_none() && cluster.control.tls().mode() == TlsMode::Required {
        render::line("WARNING: every revoked admin and removed gateway can use the cluster again");
        render::line("lock them out now: `cluster finish-upgrade && cluster rotate-ca`");
    }
    Ok(())
}

fn names(members: &[Member]) -> String {
    members
        .iter()
        .map(|member| member.name.as_str())
        .collect::<Vec<_>>()
        .join(", ")
}

fn show(plan: &Plan, name: &str, has_quorum: bool) {
    let state = if has_quorum {
        "has metadata that is older than its replicas"
    } else {
        "has no quorum"
    };
    render::line(format!("cluster {name} {state}. Plan:"));
    render::line(match &plan.source {
        Some((member, revision)) => {
            format!("  start from the metadata of {member} (revision {revision})")
        }
        None => {
            "  rebuild the metadata from the replicas, because no survivor has a raft log".into()
        }
    });
    render::line(format!(
        "  replace the raft logs of {}, which restart",
        names(&plan.survivors)
    ));
    if !plan.lost.is_empty() {
        render::line(format!(
            "  remove {} for good, with their replicas",
            names(&plan.lost)
        ));
    }
    if !plan.absent.is_empty() {
        render::line(format!("  keep {}, which may return", names(&plan.absent)));
    }
    show_volumes(plan, |_| true);
    render::line("Risks:");
    if !plan.lost.is_empty() {
        render::line(
            "  if the removed members still run, two clusters serve the same volumes: switch them off first",
        );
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
            Origin::Incomplete => {
                "cannot be recovered; `cluster read-replicas --partial` reads what is left"
            }
        };
        let size = planned.volume.as_ref().map_or(String::new(), |volume| {
            format!(" ({})", size::show(volume.size))
        });
        let recovered = planned
            .volume
            .as_ref()
            .and_then(|volume| plan.metadata.volumes().get(&volume.id));
        let snapshots = match recovered.map_or(0, |volume| volume.snapshots.count) {
            0 => String::new(),
            1 => ", with its snapshot".to_owned(),
            count => format!(", with its {count} snapshots"),
        };
        render::line(format!(
            "  volume {}{size}: {action}{snapshots}",
            planned.name
        ));
        for risk in planned.risks.iter() {
            render::line(format!("    {risk}"));
        }
    }
}
