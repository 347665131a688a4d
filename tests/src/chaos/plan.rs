//! The fault schedule, and the faults that are excluded.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cli::load::Rng;

use super::lab::{Kind as Role, Lab, Place};
use super::run::REPLICAS;
use super::watch::Seen;

/// A fault's effect may show this long after it ends. A node counts as healthy again only if the
/// cluster reports it in sync after this delay.
const AFTERMATH: Duration = Duration::from_secs(3);

macro_rules! kinds {
    ($($kind:ident $name:literal $weight:literal $shortest:literal $longest:literal,)*) => {
        /// Kinds of faults.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind { $($kind,)* }

        impl Kind {
            /// Every kind.
            pub const ALL: &[Self] = &[$(Self::$kind,)*];
            /// The name used on the command line.
            pub fn name(self) -> &'static str {
                match self { $(Self::$kind => $name,)* }
            }
            fn weight(self) -> u64 {
                match self { $(Self::$kind => $weight,)* }
            }
            /// Shortest and longest duration in ms.
            fn lasts(self) -> (u64, u64) {
                match self { $(Self::$kind => ($shortest, $longest),)* }
            }
        }
    };
}

// Name, weight, and duration in ms (a lease is 6 s).
kinds! {
    KillNode "kill-node" 10 100 8_000,
    KillTwoNodes "kill-two-nodes" 5 100 6_000,
    KillWitness "kill-witness" 3 100 5_000,
    KillWitnesses "kill-both-witnesses" 2 100 4_000,
    KillLeader "kill-leader" 5 100 5_000,
    KillGateway "kill-gateway" 6 50 4_000,
    StopNode "stop-node" 8 100 1_400,
    StopNodeLong "stop-node-long" 6 2_000 12_000,
    StopAllNodes "stop-all-nodes" 2 500 4_000,
    StopLeader "stop-leader" 4 500 9_000,
    StopGateway "stop-gateway" 4 200 3_000,
    StopGatewayLong "stop-gateway-long" 3 7_000 12_000,
    Cut "cut" 6 500 10_000,
    CutOneWay "cut-one-way" 6 500 10_000,
    CutGatewayNode "cut-gateway-node" 5 500 10_000,
    CutGatewayNodeOneWay "cut-gateway-node-one-way" 6 500 10_000,
    CutGatewayLeader "cut-gateway-leader" 4 500 10_000,
    IsolateNode "isolate-node" 5 500 10_000,
    IsolateNodeOneWay "isolate-node-one-way" 5 500 10_000,
    IsolateLeader "isolate-leader" 4 500 10_000,
    IsolateGateway "isolate-gateway" 3 1_000 10_000,
    CutInitiators "cut-initiators" 3 500 8_000,
    CutInitiatorsOneWay "cut-initiators-one-way" 3 500 8_000,
    ResetNode "reset-gateway-node" 4 1 2,
    ResetInitiators "reset-initiators" 4 1 2,
    FullDisk "full-disk" 6 1_000 10_000,
    NoMajority "no-majority" 2 2_000 10_000,
    FailOverKilled "fail-over-killed" 3 1_000 6_000,
    FailOverStopped "fail-over-stopped" 3 3_000 14_000,
    FailOverIsolated "fail-over-isolated" 2 3_000 14_000,
    MoveVolume "move-volume" 3 1 2,
    KillPartner "kill-partner" 3 50 6_000,
    StopPartner "stop-partner" 3 200 10_000,
    CutGateways "cut-gateways" 3 500 10_000,
    CutGatewaysOneWay "cut-gateways-one-way" 3 500 10_000,
}

/// A randomly drawn fault. Its victims are chosen when it starts.
#[derive(Clone, Copy, Debug)]
pub struct Draw {
    pub kind: Kind,
    /// Delay after the previous fault.
    pub gap: Duration,
    pub lasts: Duration,
    picks: [u64; 3],
}

/// Draws faults.
pub struct Plan {
    rng: Rng,
    kinds: Vec<Kind>,
}

impl Plan {
    /// The plan for a seed, limited to the kinds in `only` unless that is empty.
    pub fn new(seed: u64, only: &[Kind]) -> Self {
        let kinds = if only.is_empty() {
            Kind::ALL.to_vec()
        } else {
            only.to_vec()
        };
        Self {
            rng: Rng::new(seed ^ 0x63_6861_6f73),
            kinds,
        }
    }

    /// Draws the next fault.
    pub fn draw(&mut self) -> Draw {
        let sum: u64 = self.kinds.iter().map(|kind| kind.weight()).sum();
        let mut at = self.rng.below(sum);
        let kind = self.kinds.iter().copied().find(|kind| {
            let hit = at < kind.weight();
            at = at.wrapping_sub(kind.weight());
            hit
        });
        let kind = kind.expect("the draw is below the total weight");
        let (shortest, longest) = kind.lasts();
        // Most faults come singly, and some in quick succession.
        let gap = if self.rng.below(4) == 0 {
            self.rng.below(100)
        } else {
            self.rng.below(4_000)
        };
        let lasts = shortest + self.rng.below(longest - shortest);
        let picks = [self.rng.draw(), self.rng.draw(), self.rng.draw()];
        Draw {
            kind,
            gap: Duration::from_millis(gap),
            lasts: Duration::from_millis(lasts),
            picks,
        }
    }
}

/// The actions that apply a fault. They are undone when it ends.
#[derive(Clone, Debug, Default)]
pub struct Actions {
    pub kill: Vec<Place>,
    pub stop: Vec<Place>,
    /// Pairs of (from, to).
    pub cut: Vec<(Place, Place)>,
    pub reset: Option<(Place, Place)>,
    pub fill: Option<Place>,
    /// The gateway that is to serve the volume.
    pub export: Option<Place>,
    /// Voters that cannot take part in raft during the fault.
    mute: Vec<Place>,
    may_lose_majority: bool,
}

impl Actions {
    /// Describes the actions for the log.
    pub fn describe(&self, lab: &Lab) -> String {
        let names = |places: &[Place]| {
            places
                .iter()
                .map(|p| lab.name(*p))
                .collect::<Vec<_>>()
                .join(", ")
        };
        let mut words = Vec::new();
        if !self.kill.is_empty() {
            words.push(format!("kill {}", names(&self.kill)));
        }
        if !self.stop.is_empty() {
            words.push(format!("stop {}", names(&self.stop)));
        }
        if !self.cut.is_empty() {
            let both = |(a, b): &(Place, Place)| self.cut.contains(&(*b, *a));
            let cuts = self.cut.iter().filter(|cut| !both(cut) || cut.0 < cut.1);
            let cuts = cuts.map(|cut| {
                let arrow = if both(cut) { "<->" } else { "->" };
                format!("{}{arrow}{}", lab.name(cut.0), lab.name(cut.1))
            });
            words.push(format!("cut {}", cuts.collect::<Vec<_>>().join(", ")));
        }
        if let Some((a, b)) = self.reset {
            words.push(format!("reset {}<->{}", lab.name(a), lab.name(b)));
        }
        if let Some(node) = self.fill {
            words.push(format!("fill the disk of {}", lab.name(node)));
        }
        if let Some(gateway) = self.export {
            words.push(format!("export on {}", lab.name(gateway)));
        }
        words.join("; ")
    }

    /// Nodes that keep running but that the gateways cannot use.
    fn soft(&self, lab: &Lab) -> BTreeSet<Place> {
        let is = |place: Place, role: Role| {
            lab.members
                .get(place)
                .is_some_and(|member| member.kind == role)
        };
        let ends = self
            .cut
            .iter()
            .flat_map(|(a, b)| [(*a, *b), (*b, *a)])
            .chain(self.reset);
        let cut = ends
            .filter(|(a, b)| is(*a, Role::Node) && is(*b, Role::Gateway))
            .map(|(node, _)| node);
        self.stop
            .iter()
            .copied()
            .filter(|place| is(*place, Role::Node))
            .chain(cut)
            .collect()
    }

    /// Nodes that lose their process or their disk.
    fn hard(&self, lab: &Lab) -> BTreeSet<Place> {
        let killed = self
            .kill
            .iter()
            .copied()
            .filter(|place| lab.members[*place].kind == Role::Node);
        killed.chain(self.fill).collect()
    }
}

fn both_ways(pairs: impl IntoIterator<Item = (Place, Place)>) -> Vec<(Place, Place)> {
    pairs
        .into_iter()
        .flat_map(|(a, b)| [(a, b), (b, a)])
        .collect()
}

impl Draw {
    /// A fixed fault of this kind, for a drill.
    pub fn drill(kind: Kind, lasts: Duration, picks: [u64; 3]) -> Self {
        Self {
            kind,
            gap: Duration::ZERO,
            lasts,
            picks,
        }
    }

    /// Chooses the victims, given the cluster's current state.
    ///
    /// # Errors
    /// The reason why the fault does not apply now.
    pub fn resolve(&self, lab: &Lab, seen: &Seen) -> Result<Actions, &'static str> {
        let pick =
            |from: &[Place], which: usize| from[(self.picks[which] % from.len() as u64) as usize];
        let nodes = lab.of(Role::Node);
        let witnesses = lab.of(Role::Witness);
        let gateways = lab.of(Role::Gateway);
        let voters: Vec<Place> = nodes.iter().chain(&witnesses).copied().collect();
        let node = pick(&nodes, 0);
        let other_node = pick(
            &nodes
                .iter()
                .copied()
                .filter(|n| *n != node)
                .collect::<Vec<_>>(),
            1,
        );
        let leader = || seen.leader.ok_or("the leader is unknown");
        let serving = || seen.serving.ok_or("the serving gateway is unknown");
        let partner = || {
            let serving = serving()?;
            gateways
                .iter()
                .copied()
                .find(|gateway| *gateway != serving)
                .ok_or("there is one gateway only")
        };
        let all_but = |place: Place, with_initiators: bool| {
            let end = lab.members.len() + usize::from(with_initiators);
            (0..end).filter(move |other| *other != place)
        };
        let one_way = self.picks[2].is_multiple_of(2);
        let turned = |cuts: Vec<(Place, Place)>| -> Vec<(Place, Place)> {
            if one_way {
                cuts
            } else {
                cuts.into_iter().map(|(a, b)| (b, a)).collect()
            }
        };
        let mut actions = Actions::default();
        match self.kind {
            Kind::KillNode => actions.kill = vec![node],
            Kind::KillTwoNodes => actions.kill = vec![node, other_node],
            Kind::KillWitness => actions.kill = vec![pick(&witnesses, 0)],
            Kind::KillWitnesses => actions.kill = witnesses,
            Kind::KillLeader => actions.kill = vec![leader()?],
            Kind::KillGateway => actions.kill = vec![serving()?],
            Kind::StopNode | Kind::StopNodeLong => actions.stop = vec![node],
            Kind::StopAllNodes => {
                actions.stop = nodes;
                actions.may_lose_majority = true;
            }
            Kind::StopLeader => actions.stop = vec![leader()?],
            Kind::StopGateway | Kind::StopGatewayLong => actions.stop = vec![serving()?],
            Kind::Cut | Kind::CutOneWay => {
                let all: Vec<Place> = (0..lab.members.len()).collect();
                let a = pick(&all, 0);
                let b = pick(&all_but(a, false).collect::<Vec<_>>(), 1);
                actions.cut = if self.kind == Kind::Cut {
                    both_ways([(a, b)])
                } else {
                    vec![(a, b)]
                };
            }
            Kind::CutGatewayNode => actions.cut = both_ways([(serving()?, node)]),
            Kind::CutGatewayNodeOneWay => actions.cut = turned(vec![(serving()?, node)]),
            Kind::CutGatewayLeader => {
                let pair = (serving()?, leader()?);
                actions.cut = if self.picks[0].is_multiple_of(3) {
                    both_ways([pair])
                } else {
                    turned(vec![pair])
                };
            }
            Kind::IsolateNode => {
                actions.cut = both_ways(all_but(node, true).map(|other| (node, other)));
                actions.mute = vec![node];
            }
            Kind::IsolateNodeOneWay => {
                actions.cut = turned(all_but(node, true).map(|other| (node, other)).collect());
                actions.mute = vec![node];
            }
            Kind::IsolateLeader => {
                let leader = leader()?;
                actions.cut = both_ways(all_but(leader, true).map(|other| (leader, other)));
                actions.mute = vec![leader];
            }
            Kind::IsolateGateway | Kind::FailOverIsolated => {
                // The initiators stay connected, so that a reply after the lease has expired would
                // be caught.
                let gateway = serving()?;
                actions.cut = both_ways(voters.iter().map(|other| (gateway, *other)));
            }
            Kind::CutInitiators => actions.cut = both_ways([(serving()?, lab.initiators())]),
            Kind::CutInitiatorsOneWay => actions.cut = turned(vec![(serving()?, lab.initiators())]),
            Kind::ResetNode => actions.reset = Some((node, serving()?)),
            Kind::ResetInitiators => actions.reset = Some((lab.initiators(), serving()?)),
            Kind::FullDisk => actions.fill = Some(node),
            Kind::NoMajority => {
                let mut away = witnesses;
                away.extend([node, other_node]);
                away.truncate(voters.len() / 2 + 1);
                if one_way {
                    actions.stop = away;
                } else {
                    let pairs = away
                        .iter()
                        .flat_map(|a| all_but(*a, false).map(|b| (*a, b)));
                    // A pair in which both are isolated appears in both lists, which is harmless.
                    actions.cut = both_ways(pairs);
                    actions.mute = away;
                }
                actions.may_lose_majority = true;
            }
            Kind::FailOverKilled => actions.kill = vec![serving()?],
            Kind::FailOverStopped => actions.stop = vec![serving()?],
            Kind::MoveVolume => {}
            Kind::KillPartner => actions.kill = vec![partner()?],
            Kind::StopPartner => actions.stop = vec![partner()?],
            Kind::CutGateways => actions.cut = both_ways([(serving()?, partner()?)]),
            Kind::CutGatewaysOneWay => actions.cut = turned(vec![(serving()?, partner()?)]),
        }
        let fails_over = [
            Kind::FailOverKilled,
            Kind::FailOverStopped,
            Kind::FailOverIsolated,
            Kind::MoveVolume,
        ];
        if fails_over.contains(&self.kind) {
            actions.export = Some(partner()?);
        }
        Ok(actions)
    }
}

/// Tracks active faults, so that the run injects only what a cluster must survive.
pub struct FaultLedger {
    nodes: Vec<NodeEntry>,
    /// Number of active faults on each port.
    busy: Vec<u32>,
    mute: Vec<u32>,
}

#[derive(Clone, Copy, Debug, Default)]
struct NodeEntry {
    faults: u32,
    /// The disk has been full since the node was last in sync.
    full: bool,
    /// Set while the node has not been seen in sync since its last fault ended.
    doubt: Option<Instant>,
}

impl FaultLedger {
    /// Starts with no active fault.
    pub fn new(lab: &Lab) -> Self {
        let places = lab.members.len() + 1;
        let nodes = vec![NodeEntry::default(); lab.of(Role::Node).len()];
        Self {
            nodes,
            busy: vec![0; places],
            mute: vec![0; places],
        }
    }

    /// Checks whether the actions may be applied now.
    ///
    /// # Errors
    /// The reason why not.
    pub fn allows(&self, actions: &Actions, lab: &Lab) -> Result<(), &'static str> {
        let processes = actions.kill.iter().chain(&actions.stop);
        if processes
            .clone()
            .chain(&actions.export)
            .any(|place| self.busy[*place] > 0)
        {
            return Err("a victim already has a fault");
        }
        let soft = actions.soft(lab);
        let hard = actions.hard(lab);
        let sound = |node: &Place| {
            let entry = self.nodes[*node];
            entry.faults == 0
                && entry.doubt.is_none()
                && !soft.contains(node)
                && !hard.contains(node)
        };
        let full = actions.fill.is_some() || self.nodes.iter().any(|node| node.full);
        // With its other replicas gone, a full disk is an error for a mirror's initiators (R2). Any
        // nodes may hold them.
        if full && (0..self.nodes.len()).filter(|node| !sound(node)).count() >= REPLICAS {
            return Err("a mirror might have no replica left that is in sync and untouched");
        }
        if actions.fill.is_some_and(|node| self.busy[node] > 0) {
            return Err("a victim already has a fault");
        }
        let voters = lab.definition.members.len();
        let silent: BTreeSet<Place> = processes
            .chain(&actions.mute)
            .copied()
            .filter(|place| *place < voters)
            .collect();
        let silent = (0..voters)
            .filter(|place| silent.contains(place) || self.mute[*place] > 0)
            .count();
        if silent > 0 && silent * 2 >= voters && !actions.may_lose_majority {
            return Err("the voters would have no majority");
        }
        Ok(())
    }

    fn places<'a>(&self, actions: &'a Actions) -> impl Iterator<Item = Place> + 'a {
        actions
            .kill
            .iter()
            .chain(&actions.stop)
            .chain(&actions.fill)
            .copied()
    }

    /// Records that a fault has started.
    pub fn begins(&mut self, actions: &Actions, lab: &Lab) {
        for place in self.places(actions) {
            self.busy[place] += 1;
        }
        for place in actions
            .kill
            .iter()
            .chain(&actions.stop)
            .chain(&actions.mute)
        {
            self.mute[*place] += 1;
        }
        let hard = actions.hard(lab);
        for node in actions.soft(lab).union(&hard) {
            self.nodes[*node].faults += 1;
            self.nodes[*node].full |= actions.fill == Some(*node);
        }
    }

    /// Records that a fault has ended.
    pub fn ended(&mut self, actions: &Actions, lab: &Lab) {
        for place in self.places(actions) {
            self.busy[place] -= 1;
        }
        for place in actions
            .kill
            .iter()
            .chain(&actions.stop)
            .chain(&actions.mute)
        {
            self.mute[*place] -= 1;
        }
        for node in actions.soft(lab).union(&actions.hard(lab)) {
            self.nodes[*node].faults -= 1;
            self.nodes[*node].doubt = Some(Instant::now());
        }
    }

    /// Records a status report from the cluster.
    pub fn saw(&mut self, seen: &Seen) {
        for (place, node) in self.nodes.iter_mut().enumerate() {
            let since = node
                .doubt
                .is_some_and(|since| seen.asked > since + AFTERMATH);
            if node.faults == 0 && since && seen.in_sync.contains(&place) {
                *node = NodeEntry::default();
            }
        }
    }

    /// Whether every node was seen in sync since its last fault.
    pub fn is_calm(&self) -> bool {
        self.nodes
            .iter()
            .all(|node| node.faults == 0 && node.doubt.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kill(places: &[Place]) -> Actions {
        Actions {
            kill: places.to_vec(),
            ..Actions::default()
        }
    }

    fn stop(place: Place) -> Actions {
        Actions {
            stop: vec![place],
            ..Actions::default()
        }
    }

    #[test]
    fn while_a_disk_is_full_one_node_stays_untouched() {
        let lab = Lab::new(std::path::Path::new("nowhere"), 2);
        let mut ledger = FaultLedger::new(&lab);
        let gateway = lab.of(Role::Gateway)[0];
        let seen = |ahead: u64| Seen {
            asked: Instant::now() + Duration::from_secs(ahead),
            leader: None,
            serving: None,
            in_sync: [0, 1, 2].into(),
            epoch: 1,
            owner: None,
            waits: Vec::new(),
            table: String::new(),
        };
        let fill = |node| Actions {
            fill: Some(node),
            ..Actions::default()
        };
        let all = Actions {
            may_lose_majority: true,
            ..kill(&[0, 1, 2])
        };
        assert!(ledger.allows(&kill(&[0, 1]), &lab).is_ok() && ledger.allows(&all, &lab).is_ok());
        assert!(
            ledger.allows(&kill(&[0, 1, 2]), &lab).is_err(),
            "three of five voters"
        );
        ledger.begins(&fill(0), &lab);
        ledger.begins(&stop(1), &lab);
        let cut = Actions {
            cut: vec![(gateway, 2)],
            ..Actions::default()
        };
        for last in [kill(&[2]), stop(2), cut, fill(2)] {
            assert!(ledger.allows(&last, &lab).is_err(), "{last:?}");
        }
        ledger.ended(&fill(0), &lab);
        ledger.saw(&seen(0));
        assert!(
            ledger.allows(&stop(2), &lab).is_err(),
            "it is too early to believe that node 0 is in sync"
        );
        ledger.saw(&seen(60));
        assert!(ledger.allows(&stop(2), &lab).is_ok());
        assert!(ledger.allows(&stop(1), &lab).is_err(), "it is stopped");
        // No disk has been full since, so any node may be frozen or killed as long as the quorum
        // holds.
        ledger.begins(&stop(2), &lab);
        assert!(ledger.allows(&stop(0), &lab).is_err());
        assert!(
            ledger
                .allows(
                    &Actions {
                        may_lose_majority: true,
                        ..stop(0)
                    },
                    &lab
                )
                .is_ok()
        );
        assert!(
            ledger
                .allows(
                    &Actions {
                        may_lose_majority: true,
                        ..kill(&[0])
                    },
                    &lab
                )
                .is_ok()
        );
        ledger.begins(&fill(0), &lab);
        assert!(
            ledger
                .allows(
                    &Actions {
                        may_lose_majority: true,
                        ..kill(&[1])
                    },
                    &lab
                )
                .is_err()
        );
    }

    #[test]
    fn while_a_disk_is_full_two_of_four_nodes_stay_untouched() {
        let lab = Lab::with_nodes(std::path::Path::new("nowhere"), 4, 2);
        let mut ledger = FaultLedger::new(&lab);
        ledger.begins(
            &Actions {
                fill: Some(0),
                ..Actions::default()
            },
            &lab,
        );
        assert!(ledger.allows(&kill(&[1]), &lab).is_ok());
        assert!(
            ledger.allows(&kill(&[1, 2]), &lab).is_err(),
            "a mirror may be on nodes 0, 1 and 2"
        );
    }

    #[test]
    fn a_seed_gives_one_plan_with_every_kind_of_fault() {
        let draws = |seed| {
            let mut plan = Plan::new(seed, &[]);
            (0..2_000).map(|_| plan.draw()).collect::<Vec<_>>()
        };
        let same = |a: &[Draw], b: &[Draw]| {
            a.iter()
                .zip(b)
                .all(|(a, b)| format!("{a:?}") == format!("{b:?}"))
        };
        assert!(same(&draws(1), &draws(1)));
        assert!(!same(&draws(1), &draws(2)));
        let kinds: BTreeSet<Kind> = draws(1).iter().map(|draw| draw.kind).collect();
        assert_eq!(kinds.len(), Kind::ALL.len());
    }
}
