//! Decides which pods may stop, and expresses that in labels and disruption budgets.

use node_control::control::voters;
use proto_cluster::cluster::Member;
use proto_placement::observed::ObservedCluster;

use super::departures::is_unwanted_witness;
use super::facts::{Facts, HostPath, Slot, Storage};
use super::objects::{MemberPod, Phase, Stop};
use super::plan::Action;
use crate::gateway;
use crate::setup::kubernetes::readiness::{lacks_path, share_obstacle};
use crate::status::stop_risks;

/// The decision about one pod.
pub struct Verdict<'a> {
    pub slot: &'a Slot<'a>,
    pub pod: &'a MemberPod,
    pub stop: Stop,
    /// Why the pod is held.
    pub why: Option<String>,
}

pub fn verdicts<'a>(facts: &'a Facts<'a>) -> Vec<Verdict<'a>> {
    let judge = facts.storage.map(|storage| Judge::new(facts, storage));
    let has_cluster = facts
        .survey
        .workers
        .iter()
        .any(|worker| worker.cluster().is_some());
    let verdict = |slot: &'a Slot<'a>| {
        let pod = slot.pod?;
        let why = match (&judge, slot.member) {
            (Some(judge), Some(member)) => judge.obstacle(member),
            (None, _) if has_cluster || pod.is_ready() => {
                Some("md99 has no quorum, or does not answer".to_owned())
            }
            _ => None,
        };
        let stop = if why.is_some() {
            Stop::Held
        } else if slot.member.is_some() && pod.is_ready() {
            Stop::Allowed
        } else {
            Stop::Free
        };
        Some(Verdict {
            slot,
            pod,
            stop,
            why,
        })
    };
    facts.slots.iter().filter_map(verdict).collect()
}

struct Judge<'a> {
    storage: &'a Storage,
    observed: ObservedCluster<'a>,
    are_voters_settled: bool,
    /// The members that must recover before any other member stops.
    awaited: Vec<&'a Member>,
}

impl<'a> Judge<'a> {
    fn new(facts: &Facts<'a>, storage: &'a Storage) -> Self {
        let observed = ObservedCluster::of(&storage.status);
        let awaited = facts
            .members()
            .iter()
            .filter(|member| is_awaited(facts, &observed, member))
            .collect();
        Self {
            storage,
            observed,
            are_voters_settled: voters::is_settled(&storage.status),
            awaited,
        }
    }

    fn obstacle(&self, member: &Member) -> Option<String> {
        if let Some(other) = self.awaited.iter().find(|other| other.id != member.id) {
            return Some(format!(
                "{} must first be ready, or have its replicas rebuilt elsewhere",
                other.name
            ));
        }
        if let Some(risk) = stop_risks(&self.observed, member.id).into_iter().next() {
            return Some(risk);
        }
        if !self.are_voters_settled {
            return Some("the cluster is changing its voters".into());
        }
        self.last_path(&member.name)
    }

    /// Why a volume with two gateways would not fail over from the gateway `stopping`.
    fn last_path(&self, stopping: &str) -> Option<String> {
        let status = &self.storage.status;
        if !gateway::is_up(status, stopping) {
            return None;
        }
        let mut served = status
            .view
            .volumes
            .iter()
            .filter(|it| it.is_needed() && it.is_served_by(stopping));
        served.find_map(|volume| {
            let other = volume.gateways().find(|name| *name != stopping)?;
            if volume.share().is_some() {
                return share_obstacle(status, volume, stopping);
            }
            let Some(paths) = &self.storage.paths else {
                return Some("a gateway does not list its sessions".to_owned());
            };
            let has_other_path = |path: &HostPath| {
                paths.contains(&HostPath {
                    gateway: other.to_owned(),
                    ..path.clone()
                }) && !lacks_path(status, volume, other)
            };
            let last = paths.iter().find(|path| {
                path.volume == volume.name && path.gateway == stopping && !has_other_path(path)
            })?;
            Some(format!(
                "{} has no path to volume {} through {other}",
                last.initiator, volume.name
            ))
        })
    }
}

fn is_awaited(facts: &Facts<'_>, observed: &ObservedCluster<'_>, member: &Member) -> bool {
    let is_up = observed.up.contains(&member.id);
    let Some(slot) = facts.slot_of(member.id) else {
        // Kubernetes is about to stop the pod of a deleted node.
        let was_pod = facts.pod_members.contains(&member.id);
        return if is_up {
            was_pod
        } else {
            facts.has_replicas(member.id)
        };
    };
    if is_unwanted_witness(facts, slot) && facts.survey.chart.is_consistent() {
        return true;
    }
    if is_up && slot.pod.is_some_and(|pod| is_dependable(facts, pod)) {
        return false;
    }
    let is_scheduled = slot.pod.is_some_and(|pod| pod.phase != Phase::Unscheduled);
    let should_run = slot.worker.is_ready && (is_scheduled || !slot.worker.is_cordoned());
    // The leader still counts on a member for some seconds after its pod has stopped.
    is_up || should_run || facts.has_replicas(member.id)
}

/// Whether the pod has been ready for long enough, and cannot be evicted past the budgets.
fn is_dependable(facts: &Facts<'_>, pod: &MemberPod) -> bool {
    let survey = facts.survey;
    let Phase::Ready { since_unix_ms } = pod.phase else {
        return false;
    };
    let has_budget = pod.stop != Some(Stop::Free) || survey.chart.is_legacy();
    has_budget && survey.unix_ms.saturating_sub(since_unix_ms) >= survey.chart.min_ready_ms()
}

/// The changes that enforce the verdicts, and hold `new_pods` further pods.
///
/// An eviction may arrive between any two changes, so:
/// 1. A budget rises before a pod enters it, and falls only in a round that moves no pod.
/// 2. A round that restricts a pod releases none. The next survey shows whether the restriction
///    came in time.
pub fn enforce(facts: &Facts<'_>, verdicts: &[Verdict<'_>], new_pods: usize) -> Vec<Action> {
    let restricts = verdicts.iter().any(|it| it.pod.stop > Some(it.stop));
    let mut moves = Vec::new();
    let mut labels = Vec::new();
    for Verdict { pod, stop, why, .. } in verdicts {
        let stop = if restricts {
            pod.stop.unwrap_or(Stop::Held).min(*stop)
        } else {
            *stop
        };
        if pod.stop != Some(stop) {
            moves.push(stop);
        } else if pod.held_because == why.as_deref().unwrap_or_default() {
            continue;
        }
        labels.push(Action::Label {
            pod: (*pod).clone(),
            stop,
            why: why.clone(),
        });
    }
    let mut actions = Vec::new();
    for stop in Stop::BUDGETED {
        let present = facts
            .survey
            .pods
            .iter()
            .filter(|pod| pod.stop == Some(stop))
            .count();
        let pods = present + moves.iter().filter(|to| **to == stop).count();
        let min_available = if stop == Stop::Held {
            pods + new_pods
        } else {
            pods.saturating_sub(1)
        };
        let current = facts.survey.budgets.get(&stop);
        if current.is_none_or(|current| {
            min_available > *current || min_available < *current && moves.is_empty()
        }) {
            actions.push(Action::SetBudget {
                stop,
                min_available,
            });
        }
    }
    actions.extend(labels);
    actions
}
