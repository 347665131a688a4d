//! The `Hosts` gRPC service, with which the leader collects what the daemons find wrong with their
//! own hosts.
//!
//! The reports bypass raft, because a member whose disk is full cannot write its log.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use node_metadata::state::healing::HealingCommand;
use proto_cluster::level::FeatureLevel;
use proto_grpc::pb::hosts_client::HostsClient;
use proto_grpc::pb::hosts_server::Hosts;
use proto_tls::host_check;
use proto_tls::tls::{Dial, Expect};

use super::*;
use crate::control::log_health::LogHealth;

/// A report counts for this long, so that two in a row may be lost.
const MAX_AGE: Duration = host_check::INTERVAL.saturating_mul(3);
/// Timeout for a member's report to the leader.
const TIMEOUT: Duration = Duration::from_secs(2);

struct Entry {
    arrived: Instant,
    host: HostStatus,
    build: Option<String>,
}

#[derive(Default)]
pub(super) struct HostTable {
    /// The last report of each member and gateway.
    reports: Mutex<BTreeMap<Principal, Entry>>,
    /// What this member reports about its host's shutdown guard.
    pub guard_fault: tokio::sync::watch::Sender<Option<Reason>>,
}

impl HostTable {
    fn current(&self) -> MutexGuard<'_, BTreeMap<Principal, Entry>> {
        let mut reports = self.reports.lock().unwrap_or_else(PoisonError::into_inner);
        reports.retain(|_, entry| entry.arrived.elapsed() < MAX_AGE);
        reports
    }

    fn record(
        &self,
        HostReport {
            daemon,
            sent_unix_ms,
            reasons,
            build,
        }: HostReport,
    ) {
        let clock_ahead_ms = i64::try_from(sent_unix_ms)
            .unwrap_or(i64::MAX)
            .saturating_sub_unsigned(unix_ms());
        self.current().insert(
            daemon.clone(),
            Entry {
                arrived: Instant::now(),
                host: HostStatus {
                    daemon,
                    clock_ahead_ms,
                    reasons,
                },
                build,
            },
        );
    }
}

/// The command that records the zone in a gateway's report, if raft has another.
fn zone_change(view: &ClusterView, daemon: &Principal, zone: Option<String>) -> Option<Command> {
    let Principal::Gateway(gateway) = daemon else {
        return None;
    };
    let is_new = view.healing.gateway_zones.get(gateway) != zone.as_ref();
    (is_new && view.feature_level >= FeatureLevel::GATEWAY_ZONES).then(|| {
        let gateway = gateway.clone();
        Command::Healing(HealingCommand::SetGatewayZone { gateway, zone })
    })
}

pub(super) fn is_listed(view: &ClusterView, daemon: &Principal) -> bool {
    match daemon {
        Principal::Gateway(name) => view.gateway(name).is_some(),
        _ => view
            .members
            .iter()
            .any(|member| Principal::from(member) == *daemon),
    }
}

impl Services {
    /// Adds the hosts' reports to a status of the core.
    pub(super) fn with_hosts(&self, mut status: ClusterStatus) -> ClusterStatus {
        let mut hosts = self.reported_hosts(&status.view);
        for found in status.hosts {
            match hosts.iter_mut().find(|host| host.daemon == found.daemon) {
                Some(host) => {
                    // The core's finding is newer than a report with the same code.
                    let is_found = |code| found.reasons.iter().any(|it| it.code == code);
                    host.reasons.retain(|reason| !is_found(reason.code));
                    host.reasons.extend(found.reasons);
                }
                None => hosts.push(found),
            }
        }
        status.hosts = hosts;
        let reports = self.hosts.current();
        let builds = reports
            .iter()
            .filter_map(|(daemon, entry)| Some((daemon.clone(), entry.build.clone()?)));
        status.builds = builds.collect();
        status
    }

    /// The daemons' own reports. Only these tell their clocks.
    pub(crate) fn reported_hosts(&self, view: &ClusterView) -> Vec<HostStatus> {
        let reports = self.hosts.current();
        let hosts = reports.values().map(|entry| &entry.host);
        hosts
            .filter(|host| is_listed(view, &host.daemon))
            .cloned()
            .collect()
    }

    /// Reports on this member's host to the leader. Never returns.
    pub(crate) async fn report_own_host(&self, handle: &ControlHandle) {
        let own = Principal::member(self.config.role, self.config.id);
        let mut leader = None;
        let mut log_health = LogHealth::new(handle.log_damage());
        loop {
            let finding = log_health.finding();
            let mut report =
                host_check::report(own.clone(), Some(self.config.dir.clone()), &self.tls).await;
            report.reasons.extend(finding);
            report
                .reasons
                .extend(self.hosts.guard_fault.borrow().clone());
            self.hosts.record(report.clone());
            let addr = self.other_leader();
            leader.take_if(|(known, _)| Some(&*known) != addr.as_ref());
            if let (None, Some(addr)) = (&leader, addr) {
                let channel =
                    self.tls
                        .channel(&addr, Expect::Member(None), &Dial::new(TIMEOUT, MAX_AGE));
                leader = channel
                    .ok()
                    .map(|channel| (addr, HostsClient::new(channel)));
            }
            if let Some((_, client)) = &mut leader {
                // An older leader lacks the service, and `status` already shows a leader that is
                // unreachable.
                let _ =
                    tokio::time::timeout(TIMEOUT, client.report_host(pb::HostReport::from(report)))
                        .await;
            }
            let _ = tokio::time::timeout(host_check::INTERVAL, log_health.changed()).await;
        }
    }
}

#[tonic::async_trait]
impl Hosts for Services {
    async fn report_host(&self, rpc: Rpc<pb::HostReport>) -> Answer<pb::Done> {
        let sender = caller(&rpc);
        let mut message = rpc.into_inner();
        let shutdown_request = message.shutdown.take();
        let zone = Some(std::mem::take(&mut message.zone)).filter(|zone| !zone.is_empty());
        let report = HostReport::try_from(message).map_err(bad)?;
        if sender
            .principal()
            .is_some_and(|sender| *sender != report.daemon)
        {
            return Err(Denied::forbidden(&sender, "report on another daemon's host").into());
        }
        if shutdown_request.is_some() {
            let mark = shutdown::mark(report.daemon, true);
            return self.done(shutdown_request, mark).await;
        }
        let shown = self.handle()?.shown().borrow().clone();
        if shown
            .leader
            .as_ref()
            .is_none_or(|(leader, _)| *leader != self.config.id)
        {
            return Err(to_status(Refusal::NotLeader {
                leader: shown.leader,
            }));
        }
        // This bounds the table. A gateway may report before it has registered.
        if is_listed(&shown.view, &report.daemon) {
            let zone_change = zone_change(&shown.view, &report.daemon, zone);
            self.hosts.record(report);
            if let Some(command) = zone_change {
                // The next report repeats a change that fails.
                let _ = tokio::time::timeout(TIMEOUT, self.handle()?.carry_out(command)).await;
            }
        }
        Ok(Response::new(pb::Done {
            revision: shown.view.revision,
        }))
    }
}
