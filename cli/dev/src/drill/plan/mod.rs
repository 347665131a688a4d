//! Chooses a scenario's victims, and refuses a scenario that the cluster would not survive. No I/O.

mod losses;
#[cfg(test)]
mod tests;

use proto_placement::stops::Loss;

use super::facts::{Daemon, Facts};
use super::scenario::{Fault, Scenario};
use crate::dev::layout::Kind;

/// How a back end breaks things, which decides what a fault takes down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// Every fault hits one process.
    Dev,
    /// A kill or freeze hits one service; a cut hits the whole host.
    Ssh,
    /// Every fault may hit the whole host.
    Command,
    /// Like [`Self::Command`], but the operator can also stop one process on the drill's own host.
    Manual,
}

impl Method {
    /// Whether a fault may cut power, and so lose writes that are not flushed.
    pub fn may_cut_power(self) -> bool {
        matches!(self, Self::Command | Self::Manual)
    }
}

/// The object of one fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Victim {
    /// The daemon that the fault is aimed at.
    pub daemon: Daemon,
    /// The fault may hit its whole host.
    pub whole_host: bool,
    /// Every daemon that may go down, including `daemon`.
    pub affected: Vec<Daemon>,
    /// With [`Fault::CutLink`], the other end of the link.
    #[doc(hidden)]
    pub peer: Option<Daemon>,
}

/// A scenario with its victims.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The scenario.
    pub scenario: Scenario,
    /// The victims of one wave are hit together, and stay down during later waves.
    pub waves: Vec<Vec<Victim>>,
}

impl Plan {
    /// All victims.
    pub fn victims(&self) -> impl Iterator<Item = &Victim> {
        self.waves.iter().flatten()
    }

    /// The victims of `power-cut` that stay off, which share the first victim's host, and the
    /// victims that start again.
    pub(crate) fn split_at_first_host(&self) -> (Vec<Victim>, Vec<Victim>) {
        let host = self.victims().next().map(|it| &it.daemon.failure_domain);
        self.victims()
            .cloned()
            .partition(|it| Some(&it.daemon.failure_domain) == host)
    }

    /// The names of all daemons that may go down.
    pub fn affected_names(&self) -> Vec<String> {
        self.victims()
            .flat_map(|victim| &victim.affected)
            .map(|daemon| daemon.name.clone())
            .collect()
    }
}

/// Why a scenario cannot run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The cluster is too small.
    #[error("it needs {0} storage nodes that fail separately")]
    TooFewNodes(usize),
    /// The daemon that the scenario is about does not exist.
    #[error("the cluster has no {0}")]
    Missing(&'static str),
    /// Raft would lose its quorum.
    #[error("losing {lost} leaves {left} of {voters} votes, and a quorum is {}", voters / 2 + 1)]
    Quorum {
        /// The daemons that would go down.
        lost: String,
        /// Votes left.
        left: usize,
        /// Votes in all.
        voters: usize,
    },
    /// A volume would stop taking writes.
    #[error(
        "losing {lost} leaves a mirror of volume {volume} with {left} in sync, and its min-in-sync is {needed}"
    )]
    Replicas {
        /// The daemons that would go down.
        lost: String,
        /// The volume.
        volume: String,
        /// In-sync replicas left in its weakest mirror.
        left: usize,
        /// Its min-in-sync.
        needed: usize,
    },
    /// A volume's replicas could not be rebuilt.
    #[error("volume {0} has a replica on every storage node, so none could be rebuilt elsewhere")]
    NoSpareNode(String),
    /// A gateway would go down as a side effect.
    #[error("gateway {gateway}, which serves volume {volume}, would go down with its host")]
    Gateway {
        /// The gateway.
        gateway: String,
        /// A volume that it serves.
        volume: String,
    },
    /// The drill would take its own host down.
    #[error("{0} runs on the same host as the drill, and the fault may hit the whole host")]
    OwnHost(String),
    /// A power cut everywhere could lose a user's unflushed writes.
    #[error("volume {0} is in use, and cutting power everywhere would lose its unflushed writes")]
    InUse(String),
    /// The back end cannot tell packets apart by their size.
    #[error("it needs a packet filter, which --dir lacks; use --ssh, --break or --manual")]
    NoPacketFilter,
}

/// Where to look up a name, which a gateway and a member may share.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Among {
    Gateways,
    Members,
}

/// Plans a scenario.
///
/// # Errors
/// When no choice of victims is safe. The reason is that of the preferred choice.
pub fn plan(scenario: Scenario, method: Method, facts: &Facts) -> Result<Plan, Refusal> {
    let named = |name: &Option<String>, among: Among, what| {
        let gateway = among == Among::Gateways;
        let is_it = |daemon: &&Daemon| {
            Some(&daemon.name) == name.as_ref() && (daemon.kind == Kind::Gateway) == gateway
        };
        facts
            .daemons
            .iter()
            .find(is_it)
            .ok_or(Refusal::Missing(what))
    };
    let nodes = preferred_nodes(scenario, facts);
    let (choices, wanted): (Vec<Vec<&Daemon>>, usize) = match scenario {
        Scenario::RestartEverything => return restart_everything(method, facts),
        Scenario::PowerCut => return power_cut(&nodes, method, facts),
        // A new volume needs two replicas.
        Scenario::ManageVolumes if nodes.len() < 3 => return Err(Refusal::TooFewNodes(3)),
        Scenario::DropLargePackets if method == Method::Dev => return Err(Refusal::NoPacketFilter),
        Scenario::CutLink => {
            let gateway = named(&facts.scratch.gateway, Among::Gateways, "gateway")?;
            let apart = nodes
                .iter()
                .filter(|node| node.failure_domain != gateway.failure_domain);
            (apart.map(|node| vec![*node]).collect(), 2)
        }
        Scenario::KillNode
        | Scenario::FreezeNode
        | Scenario::CutNode
        | Scenario::DeafNode
        | Scenario::MuteNode
        | Scenario::DropLargePackets
        | Scenario::FlapNode
        | Scenario::LoseNode
        | Scenario::ManageVolumes => (nodes.iter().map(|node| vec![*node]).collect(), 1),
        Scenario::TwoAtOnce | Scenario::TwoInARow => {
            let pairs = nodes
                .iter()
                .enumerate()
                .flat_map(|(at, a)| nodes[at + 1..].iter().map(|b| vec![*a, *b]));
            let apart = |pair: &Vec<&Daemon>| {
                !method.may_cut_power() || pair[0].failure_domain != pair[1].failure_domain
            };
            (pairs.filter(apart).collect(), 2)
        }
        Scenario::LoseGateway => {
            named(&facts.scratch.partner, Among::Gateways, "second gateway")?;
            let owner = named(&facts.scratch.gateway, Among::Gateways, "gateway")?;
            // Over ssh, a kill hits one service, so each daemon of the host is a victim.
            let shares_host = |daemon: &&Daemon| {
                method == Method::Ssh && daemon.failure_domain == owner.failure_domain
            };
            (
                vec![
                    facts
                        .daemons
                        .iter()
                        .filter(|daemon| *daemon == owner || shares_host(daemon))
                        .collect(),
                ],
                1,
            )
        }
        Scenario::LoseLeader => (
            vec![vec![named(&facts.leader, Among::Members, "raft leader")?]],
            1,
        ),
        Scenario::RestartGateway => (
            vec![vec![named(
                &facts.scratch.gateway,
                Among::Gateways,
                "gateway",
            )?]],
            1,
        ),
    };
    let mut first_refusal = None;
    for choice in choices {
        let victims: Vec<Victim> = choice
            .iter()
            .map(|daemon| victim(daemon, scenario.fault(), method, facts))
            .collect();
        match survives(scenario, &victims, facts) {
            Ok(()) if scenario == Scenario::TwoInARow => {
                return Ok(Plan {
                    scenario,
                    waves: victims.into_iter().map(|victim| vec![victim]).collect(),
                });
            }
            Ok(()) => {
                return Ok(Plan {
                    scenario,
                    waves: vec![victims],
                });
            }
            Err(refusal) => first_refusal = first_refusal.or(Some(refusal)),
        }
    }
    Err(first_refusal.unwrap_or(Refusal::TooFewNodes(wanted)))
}

/// The storage nodes, starting with a different one for each scenario. The leader comes last,
/// because losing it is a scenario of its own.
fn preferred_nodes(scenario: Scenario, facts: &Facts) -> Vec<&Daemon> {
    let mut nodes: Vec<&Daemon> = facts
        .daemons
        .iter()
        .filter(|daemon| daemon.kind == Kind::Node)
        .collect();
    let start = scenario as usize % nodes.len().max(1);
    nodes.rotate_left(start);
    nodes.sort_by_key(|node| Some(&node.name) == facts.leader.as_ref());
    nodes
}

fn victim(daemon: &Daemon, fault: Fault, method: Method, facts: &Facts) -> Victim {
    let whole_host = match method {
        Method::Dev => false,
        Method::Ssh => fault.drops_packets(),
        Method::Command => true,
        Method::Manual => fault.drops_packets() || !daemon.beside_drill,
    };
    let is_hit = |other: &&Daemon| {
        *other == daemon || whole_host && other.failure_domain == daemon.failure_domain
    };
    let is_peer = |other: &&Daemon| {
        fault == Fault::CutLink
            && other.kind == Kind::Gateway
            && Some(&other.name) == facts.scratch.gateway.as_ref()
    };
    Victim {
        peer: facts.daemons.iter().find(is_peer).cloned(),
        daemon: daemon.clone(),
        whole_host,
        affected: facts.daemons.iter().filter(is_hit).cloned().collect(),
    }
}

/// Checks that raft keeps its quorum and that every volume keeps taking writes.
fn survives(scenario: Scenario, victims: &[Victim], facts: &Facts) -> Result<(), Refusal> {
    if let Some(victim) = victims
        .iter()
        .find(|victim| victim.whole_host && victim.daemon.beside_drill)
    {
        return Err(Refusal::OwnHost(victim.daemon.name.clone()));
    }
    let affected: Vec<&Daemon> = victims.iter().flat_map(|it| &it.affected).collect();
    let members = affected.iter().filter(|it| it.kind != Kind::Gateway);
    let lost = Vec::from_iter(members.map(|it| it.name.as_str())).join(", ");
    let is_intended =
        |loss: &Loss| scenario == Scenario::RestartGateway && loss.obstacle().is_some();
    match losses::of(facts, &affected)
        .into_iter()
        .find(|it| !is_intended(it))
    {
        Some(Loss::Quorum { left, voters }) => return Err(Refusal::Quorum { lost, left, voters }),
        Some(Loss::Replicas {
            name, left, needed, ..
        }) => {
            return Err(Refusal::Replicas {
                lost,
                volume: name,
                left,
                needed,
            });
        }
        Some(Loss::Gateways { name, gateway, .. }) => {
            return Err(Refusal::Gateway {
                gateway,
                volume: name,
            });
        }
        // Only `maintenance` and the dashboard ask about a planned stop.
        Some(Loss::WithMaintenance { .. }) | None => {}
    }
    let nodes = facts
        .daemons
        .iter()
        .filter(|it| it.kind == Kind::Node)
        .count();
    let mut volumes = facts.volumes.iter().chain([&facts.scratch]);
    match volumes.find(|volume| volume.mirrors.iter().any(|mirror| mirror.len() >= nodes)) {
        Some(volume) if scenario == Scenario::LoseNode => {
            Err(Refusal::NoSpareNode(volume.name.clone()))
        }
        _ => Ok(()),
    }
}

/// Everything stops, so votes and replicas do not matter. Where hosts are the unit of failure, the
/// drill's own host stays up.
fn restart_everything(method: Method, facts: &Facts) -> Result<Plan, Refusal> {
    let by_host = method.may_cut_power();
    if let Some(volume) = facts.volumes.iter().find(|volume| by_host && volume.in_use) {
        return Err(Refusal::InUse(volume.name.clone()));
    }
    let mut victims: Vec<Victim> = Vec::new();
    for daemon in facts
        .daemons
        .iter()
        .filter(|daemon| !(by_host && daemon.beside_drill))
    {
        if !victims
            .iter()
            .any(|victim| victim.affected.contains(daemon))
        {
            victims.push(victim(daemon, Fault::Kill, method, facts));
        }
    }
    if victims.is_empty() {
        return Err(Refusal::Missing("host other than the drill's own"));
    }
    Ok(Plan {
        scenario: Scenario::RestartEverything,
        waves: vec![victims],
    })
}

/// Everything stops, and the cluster must then survive without the host of one storage node. That
/// host's victims come first.
fn power_cut(nodes: &[&Daemon], method: Method, facts: &Facts) -> Result<Plan, Refusal> {
    let scenario = Scenario::PowerCut;
    let everything = restart_everything(method, facts)?;
    let mut first_refusal = None;
    for node in nodes {
        let (mut victims, others): (Vec<Victim>, Vec<Victim>) = everything
            .victims()
            .cloned()
            .partition(|it| it.daemon.failure_domain == node.failure_domain);
        // The node is spared with the drill's own host.
        if victims.is_empty() {
            continue;
        }
        match survives(scenario, &victims, facts) {
            Ok(()) => {
                victims.extend(others);
                return Ok(Plan {
                    scenario,
                    waves: vec![victims],
                });
            }
            Err(refusal) => first_refusal = first_refusal.or(Some(refusal)),
        }
    }
    Err(first_refusal.unwrap_or(Refusal::TooFewNodes(2)))
}
