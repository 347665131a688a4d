//! Gives a cluster a quorum again: inspects the surviving members, and replaces their raft logs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client_control::control::{ControlClient, ControlConfig};
use futures::future::join_all;
use proto_base::id::NodeId;
use proto_cluster::cluster::{ClusterStatus, Member, Refusal, TlsMode};
use proto_grpc::pb::recovery_client::RecoveryClient;
use proto_grpc::pb::{InspectReply, InspectRequest, ReseedRequest};
use proto_tls::tls::{Dial, Expect};
use tokio::time::Instant;
use tonic::transport::Channel;

use super::wait::Progress;
use super::{Admin, ErrorKind, Event, Operation, Result, Step, Warning};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a member may take to answer, which includes searching its pools.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the survivors may take to restart and elect a leader.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// How many times the addresses that members name are followed.
const MAX_ROUNDS: usize = 4;
/// A report has the whole metadata and a superblock for each replica.
const MAX_REPORT_BYTES: usize = 256 << 20;

/// A request to plan a recovery.
#[derive(Clone, Debug)]
pub struct RecoverCluster {
    /// The control addresses to ask first. The members that they name are asked too.
    pub members: Vec<String>,
}

impl RecoverCluster {
    /// How long the cluster may take to show that it has a quorum. It outlasts several elections,
    /// and should be the deadline of the [`Admin`]'s control client.
    pub const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
}

/// Reads the survivors' reports, and plans from them. That takes the formats of the metadata and of
/// the replicas, which are in the crate `node`.
pub trait RecoveryPlanner {
    /// One member's metadata and replicas.
    type Report: TryFrom<InspectReply, Error = Refusal>;
    /// What the caller shows before it applies the recovery.
    type Plan;

    fn survivor(&self, report: &Self::Report) -> Survivor;

    /// Replaces the metadata and the term in `report` with those of a `later` report, which lists
    /// no replicas.
    fn update(&self, report: &mut Self::Report, later: Self::Report);

    /// # Errors
    /// If the reports do not make a cluster.
    fn plan(
        &self,
        findings: Findings,
        reports: &[Self::Report],
    ) -> std::result::Result<(Self::Plan, Reseed), Refusal>;
}

/// The member that has sent a report.
#[derive(Clone, Debug)]
pub struct Survivor {
    pub member: Member,
    /// The control addresses of the members that it knows.
    pub peers: Vec<String>,
    /// The pools and replicas that it could not read.
    pub problems: Vec<String>,
}

/// What the inspection has found besides the reports.
#[derive(Clone, Copy, Debug)]
pub struct Findings {
    pub has_quorum: bool,
    /// The members require TLS.
    pub secure: bool,
}

/// What a plan puts in the place of the survivors' logs.
#[derive(Clone, Debug)]
pub struct Reseed {
    pub survivors: Vec<Member>,
    /// Encoded.
    pub metadata: Vec<u8>,
    pub revision: u64,
    pub term: u64,
    /// The replicas know a volume, or a later state of a volume, that the old metadata lacks.
    pub changes_volumes: bool,
}

/// The result of [`Admin::plan_recovery`].
#[derive(Debug)]
pub struct Recovery<Plan> {
    pub plan: Plan,
    pub has_quorum: bool,
    /// `None` if the cluster has a quorum and agrees with its replicas.
    pub needed: Option<PlannedRecovery>,
}

/// A recovery that [`Admin::recover_cluster`] can apply.
#[derive(Debug)]
pub struct PlannedRecovery {
    reseed: Reseed,
    /// Where the survivors have answered.
    addresses: Vec<String>,
}

/// The reports, each with the address at which its member answered.
type Reached<Report> = BTreeMap<NodeId, (String, Report)>;

impl Admin {
    /// Inspects every member that answers, and plans a recovery. It changes nothing.
    ///
    /// # Errors
    /// If no member answers, the planner refuses, or the cluster has a quorum and an open volume.
    pub async fn plan_recovery<P: RecoveryPlanner>(
        &self,
        request: RecoverCluster,
        planner: &P,
    ) -> Result<Recovery<P::Plan>> {
        let reached = self.find_survivors(request.members, planner).await?;
        let quorum = self.status().await.ok();
        let mut answered_at = BTreeMap::new();
        let mut reports = Vec::new();
        // The metadata is read after the replicas, so that a working cluster never looks older than
        // they are.
        for (id, (address, mut report)) in reached {
            let lost = |why| {
                ErrorKind::Failed
                    .error(format!("{address} has stopped answering: {why}"))
                    .next("repeat the command")
            };
            planner.update(
                &mut report,
                self.inspect::<P>(&address, false).await.map_err(lost)?,
            );
            answered_at.insert(id, address);
            reports.push(report);
        }
        let has_quorum = quorum.is_some();
        let findings = Findings {
            has_quorum,
            secure: self.control.tls().mode() == TlsMode::Required,
        };
        let refused =
            |refusal| ErrorKind::Failed.error(format!("cluster {}: {refusal}", self.cluster_name));
        let (plan, reseed) = planner.plan(findings, &reports).map_err(refused)?;
        if !is_needed(quorum.as_ref(), reseed.changes_volumes)? {
            return Ok(Recovery {
                plan,
                has_quorum,
                needed: None,
            });
        }
        let addresses = reseed
            .survivors
            .iter()
            .map(|member| answered_at[&member.id].clone())
            .collect();
        Ok(Recovery {
            plan,
            has_quorum,
            needed: Some(PlannedRecovery { reseed, addresses }),
        })
    }

    /// Replaces the survivors' logs, and waits until they have restarted and have a quorum.
    pub fn recover_cluster(&self, planned: PlannedRecovery) -> Operation<'_> {
        Box::pin(async move {
            let PlannedRecovery { reseed, addresses } = planned;
            let Reseed {
                survivors,
                metadata,
                revision,
                term,
                changes_volumes: _,
            } = reseed;
            let request = ReseedRequest { metadata, term };
            let mut sent = Vec::new();
            for address in &addresses {
                sent.push(self.reseed(address, request.clone()));
            }
            join_all(sent).await.into_iter().collect::<Result>()?;
            // The caller's own client may know only lost members.
            let control = ControlClient::new(ControlConfig {
                deadline: RecoverCluster::QUORUM_TIMEOUT,
                tls: self.control.tls().clone(),
                ..ControlConfig::new(addresses)
            });
            let started = Instant::now();
            let mut progress = Progress::new(self);
            while started.elapsed() < RESTART_TIMEOUT {
                progress.report(
                    format!("cluster {}", self.cluster_name),
                    Step::RestartingSurvivors,
                );
                if control
                    .status(false)
                    .await
                    .is_ok_and(|status| has_restarted(&status, &survivors, revision))
                {
                    return Ok(());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let names: Vec<&str> = survivors
                .iter()
                .map(|member| member.name.as_str())
                .collect();
            Err(ErrorKind::Failed
                .error(format!(
                    "{} have taken the plan, but have not all come back",
                    names.join(", ")
                ))
                .next("check their logs, start any that has stopped, and watch `cluster status`"))
        })
    }

    /// Asks the given addresses, and then those that the answers name.
    async fn find_survivors<P: RecoveryPlanner>(
        &self,
        first: Vec<String>,
        planner: &P,
    ) -> Result<Reached<P::Report>> {
        let mut known = BTreeSet::from_iter(first);
        let mut tried = BTreeSet::new();
        let mut reached = Reached::new();
        for _ in 0..MAX_ROUNDS {
            let round: Vec<String> = known.difference(&tried).cloned().collect();
            let answers =
                join_all(round.iter().map(|address| self.inspect::<P>(address, true))).await;
            for (address, answer) in round.iter().cloned().zip(answers) {
                match answer {
                    Ok(report) => {
                        let Survivor {
                            member,
                            peers,
                            problems,
                        } = planner.survivor(&report);
                        known.extend(peers);
                        for cause in problems {
                            self.emit(Event::Warning(Warning::Unreadable {
                                member: member.name.clone(),
                                cause,
                            }));
                        }
                        reached.entry(member.id).or_insert((address, report));
                    }
                    Err(error) => self.emit(Event::Warning(Warning::NotSurviving {
                        address,
                        cause: error.message,
                    })),
                }
            }
            tried.extend(round);
        }
        if reached.is_empty() {
            return Err(ErrorKind::Failed
                .error(format!("cluster {}: no member answers", self.cluster_name))
                .next("start the surviving nodes and witnesses, or name them with --member"));
        }
        Ok(reached)
    }

    async fn recovery_service(&self, address: &str) -> Result<RecoveryClient<Channel>> {
        let dial = Dial::new(Duration::from_secs(3), Duration::from_secs(3));
        let channel = self
            .control
            .tls()
            .connect_channel(address, Expect::Member(None), &dial)
            .await;
        Ok(RecoveryClient::new(
            channel.map_err(|error| ErrorKind::Unavailable.error(error.to_string()))?,
        )
        .max_decoding_message_size(MAX_REPORT_BYTES))
    }

    async fn inspect<P: RecoveryPlanner>(
        &self,
        address: &str,
        replicas: bool,
    ) -> Result<P::Report> {
        let ask = async {
            let request = InspectRequest {
                cluster: self.cluster_id.to_bytes().to_vec(),
                replicas,
            };
            let reply = self.recovery_service(address).await?.inspect(request).await;
            let reply = reply.map_err(|status| match status.code() {
                tonic::Code::Unimplemented => ErrorKind::NeedsUpgrade
                    .error("its version of md99 cannot take part in a recovery; upgrade it"),
                _ => ErrorKind::Failed.error(status.message()),
            })?;
            P::Report::try_from(reply.into_inner())
                .map_err(|refusal| ErrorKind::Failed.error(refusal.to_string()))
        };
        tokio::time::timeout(MEMBER_TIMEOUT, ask)
            .await
            .map_err(|_| ErrorKind::TimedOut.error("timed out"))?
    }

    async fn reseed(&self, address: &str, request: ReseedRequest) -> Result {
        let ask = async {
            self.recovery_service(address)
                .await?
                .reseed(request)
                .await
                .map_err(|status| ErrorKind::Failed.error(status.message()))
        };
        let answer = tokio::time::timeout(MEMBER_TIMEOUT, ask)
            .await
            .unwrap_or_else(|_| Err(ErrorKind::TimedOut.error("timed out")));
        let refused =
            |why| ErrorKind::Failed.error(format!("{address} has not taken the plan: {why}"));
        answer
            .map(drop)
            .map_err(|why| refused(why).next("repeat the command"))
    }
}

/// A cluster with a quorum must have no open volume. A session that runs between the inspection and
/// the restart could change an in-sync set, and that change would be lost.
fn is_needed(quorum: Option<&ClusterStatus>, changes_volumes: bool) -> Result<bool> {
    let Some(status) = quorum else {
        return Ok(true);
    };
    if !changes_volumes {
        return Ok(false);
    }
    let Some(open) = status
        .view
        .volumes
        .iter()
        .find(|volume| volume.session.owner().is_some())
    else {
        return Ok(true);
    };
    Err(ErrorKind::Failed
        .error(format!(
            "the cluster has a quorum, and volume {} is open",
            open.name
        ))
        .next(format!(
            "close every volume first, beginning with `cluster unexport-volume {}`",
            open.name
        )))
}

fn has_restarted(status: &ClusterStatus, survivors: &[Member], revision: u64) -> bool {
    status.view.revision >= revision
        && survivors.iter().all(|it| {
            status
                .members
                .iter()
                .any(|member| member.id == it.id && member.up)
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::tests::{cluster, open};

    #[test]
    fn cluster_with_a_quorum_is_recovered_only_if_it_is_outdated_and_closed() {
        let mut status = cluster(&[]);
        assert_eq!(is_needed(None, false), Ok(true));
        assert_eq!(is_needed(Some(&status), true), Ok(true));
        open(&mut status, "a", 0, Vec::new());
        assert_eq!(is_needed(Some(&status), false), Ok(false));
        assert!(
            is_needed(Some(&status), true)
                .unwrap_err()
                .to_string()
                .contains("unexport-volume tank")
        );
    }
}
