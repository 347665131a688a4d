//! The scheduler and the real metadata, with ideal nodes and an ideal gateway.

mod changes;
mod classes;
mod disks;
mod jobs;
mod rebuilds;
mod resizes;
mod snapshots;
mod trash;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};

use node_metadata::command::{LeaseVerdict, PlannedMirror, PlannedReplica};
use node_metadata::placement::place_in_zones;
use node_metadata::state::fixtures::{definition, gateway, pool, spec};
use node_metadata::state::healing::HealingCommand;
use node_metadata::{Answer, Command, Metadata, Proposal};
use proto_base::id::*;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use proto_cluster::network::Network;
use proto_placement::observed::ObservedCluster;
use proto_placement::rooms::rooms;
use proto_placement::verdict::judge;
use uuid::Uuid;

use super::Scheduler;

const MIB: u64 = 1 << 20;

struct Rig {
    machine: Metadata,
    scheduler: Scheduler,
    now_ms: u64,
    down: BTreeSet<NodeId>,
    network: Network,
    /// Copies finish. Otherwise new replicas stay outside the in-sync set.
    copies_finish: bool,
}

impl Rig {
    /// Nodes 1 to `nodes`, each with pools `a` and `b`, and gateway `g`.
    fn new(nodes: u64) -> Self {
        let mut rig = Self {
            machine: Default::default(),
            scheduler: Default::default(),
            now_ms: 0,
            down: BTreeSet::new(),
            network: Network::default(),
            copies_finish: true,
        };
        let member = |n| Member {
            id: NodeId(n),
            name: format!("node-{n}"),
            ..definition().members[0].clone()
        };
        let members = (1..=nodes).map(member).collect();
        rig.ok(Command::Init {
            definition: ClusterDefinition {
                members,
                ..definition()
            },
        });
        rig.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::HEALING,
        });
        rig.ok(Command::RegisterGateway {
            gateway: gateway("g"),
        });
        for n in 1..=nodes {
            rig.ok(Command::ReportPools {
                node: NodeId(n),
                pools: ["a", "b"].map(|p| pool(n, p, 64 * MIB)).into(),
            });
        }
        rig
    }

    fn apply(&mut self, command: Command) -> Answer {
        let index = self.machine.applied() + 1;
        let request = RequestId {
            id: Uuid::from_u128(index.into()),
            since: index,
        };
        self.machine.apply(index, 1, Proposal { request, command })
    }

    fn ok(&mut self, command: Command) {
        let answer = self.apply(command.clone());
        assert!(
            !matches!(answer, Answer::Refused(_)),
            "{command:?}: {answer:?}"
        );
    }

    fn heal(&mut self, command: HealingCommand) {
        self.ok(Command::Healing(command));
    }

    fn refused(&mut self, command: HealingCommand) -> Refusal {
        let before = self.view();
        let Answer::Refused(refusal) = self.apply(Command::Healing(command)) else {
            panic!("accepted")
        };
        assert_eq!(self.view(), before, "a refusal changes nothing");
        refusal
    }

    fn view(&self) -> ClusterView {
        self.machine.view(false)
    }

    /// Creates, exports and opens a volume with mirrors of 1 MiB on the first `nodes` nodes.
    fn create(&mut self, name: &str, stripes: u32, replicas: u32, nodes: u64) -> VolumeId {
        let size = u64::from(stripes) * MIB;
        let spec = VolumeSpec {
            name: name.into(),
            size,
            stripes,
            replicas,
            export: Some("g".into()),
            ..spec()
        };
        let view = self.view();
        let volume = VolumeId(Uuid::new_v5(&Uuid::nil(), name.as_bytes()));
        let mut rooms = rooms(&view);
        rooms.retain(|node, _| node.0 <= nodes);
        let id = |m: usize, node: u64| Uuid::new_v5(&volume.0, format!("{m} {node}").as_bytes());
        let plans = place_in_zones(&spec, &rooms, &view.healing)
            .unwrap()
            .into_iter()
            .enumerate();
        let mirrors = plans.map(|(m, plan)| {
            let replica = |(node, pool): (NodeId, _)| PlannedReplica {
                id: ReplicaId(id(m, node.0)),
                node,
                pool,
            };
            let replicas = plan.places.into_iter().map(replica).collect();
            PlannedMirror {
                id: MirrorId(id(m, 0)),
                size: plan.size,
                replicas,
            }
        });
        self.ok(Command::CreateVolume {
            volume,
            spec,
            mirrors: mirrors.collect(),
            unix_ms: self.now_ms,
        });
        self.run_nodes();
        self.open(volume);
        volume
    }

    fn open(&mut self, volume: VolumeId) {
        let verdict = LeaseVerdict {
            term: 1,
            epoch: self.volume(volume).session.epoch,
            ended: true,
        };
        self.ok(Command::OpenSession {
            volume,
            gateway: "g".into(),
            take_over: false,
            verdict,
        });
    }

    fn volume(&self, id: VolumeId) -> VolumeInfo {
        self.machine.volumes()[&id].clone()
    }

    fn cluster<'a>(&self, view: &'a ClusterView) -> ObservedCluster<'a> {
        let open = view
            .volumes
            .iter()
            .filter(|volume| volume.session.owner().is_some());
        ObservedCluster {
            view,
            unix_ms: self.now_ms,
            up: view
                .members
                .iter()
                .map(|member| member.id)
                .filter(|id| !self.down.contains(id))
                .collect(),
            gateways: [("g".to_owned(), true)].into(),
            separated: BTreeSet::new(),
            verdicts: judge(view, &self.network),
            below_snapshots: BTreeSet::new(),
            blocked: BTreeSet::new(),
            sessions: open.map(|volume| (volume.id, BTreeMap::new())).collect(),
        }
    }

    fn start(&mut self, goal: Goal) -> Result<(), String> {
        let jobs = proto_placement::jobs::accept(&self.cluster(&self.view()), vec![goal])
            .map_err(|no| no.to_string())?;
        self.heal(HealingCommand::StartJobs(jobs));
        Ok(())
    }

    /// Runs the scheduler once, after a time in which no session has renewed its lease.
    fn step_without_renewals(&mut self, wait_ms: u64) {
        self.now_ms += wait_ms;
        let view = self.view();
        let mut cluster = self.cluster(&view);
        cluster.sessions.clear();
        for command in self.scheduler.step(self.now_ms, &cluster) {
            self.heal(command);
        }
    }

    /// Runs the scheduler, the nodes and the gateway once a second.
    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now_ms += 1_000;
            let view = self.view();
            let cluster = self.cluster(&view);
            for command in self.scheduler.step(self.now_ms, &cluster) {
                self.heal(command);
            }
            self.run_nodes();
            for volume in self.view().volumes.iter() {
                self.run_gateway(volume);
            }
        }
        assert_eq!(
            Metadata::decode(&self.machine.encode()).unwrap(),
            self.machine
        );
    }

    fn run_nodes(&mut self) {
        for mirror in self
            .view()
            .volumes
            .iter()
            .flat_map(|volume| &volume.mirrors)
        {
            let kept = mirror.kept().filter(|r| !r.ready);
            let created = kept.map(|r| {
                (
                    r.node,
                    Command::ReplicaReady {
                        node: r.node,
                        replica: r.id,
                    },
                )
            });
            let retired = mirror.healing.retired.iter();
            let deleted = retired.map(|r| {
                (
                    r.node,
                    Command::ReplicaDeleted {
                        node: r.node,
                        replica: r.id,
                    },
                )
            });
            for (node, command) in created.chain(deleted) {
                if !self.down.contains(&node) {
                    self.ok(command);
                }
            }
        }
    }

    /// Takes one step in each mirror.
    fn run_gateway(&mut self, info: &VolumeInfo) {
        let volume = info.id;
        let epoch = info.session.epoch;
        match (info.session.owner(), info.caretaker()) {
            (None, Some(gateway)) => {
                return self.heal(HealingCommand::OpenForMaintenance {
                    volume,
                    gateway: gateway.into(),
                });
            }
            (Some(_), None) if info.is_in_maintenance() => {
                return self.ok(Command::CloseSession {
                    volume,
                    epoch,
                    clean: true,
                });
            }
            (None, None) => return,
            (Some(_), _) => {}
        }
        for it in &info.mirrors {
            let mirror = it.id;
            let expected = it.in_sync.version;
            let replaced = it
                .healing
                .change
                .filter(|change| change.add.is_none_or(|added| it.is_in_sync(added)));
            let is_spare = |id: &ReplicaId| {
                proto_placement::needs::is_spare(info, it, it.replica(*id).unwrap())
            };
            let leaving = replaced.and_then(|change| change.remove).filter(is_spare);
            let stays = |r: &&ReplicaInfo| {
                !self.down.contains(&r.node) && (self.copies_finish || it.is_in_sync(r.id))
            };
            let members: BTreeSet<_> = it.replicas.iter().filter(stays).map(|r| r.id).collect();
            let members: Vec<_> = members
                .into_iter()
                .filter(|id| Some(*id) != leaving)
                .collect();
            let incoming = it
                .healing
                .incoming
                .as_ref()
                .filter(|incoming| incoming.ready);
            if members != it.in_sync.members && !members.is_empty() {
                self.ok(Command::ChangeSet {
                    volume,
                    mirror,
                    epoch,
                    expected,
                    members,
                    awaited: Vec::new(),
                });
            } else if let Some(step) = incoming
                .map(|it| Redefinition::Add(it.id))
                .or(leaving.map(Redefinition::Remove))
            {
                self.heal(HealingCommand::Redefine {
                    volume,
                    mirror,
                    epoch,
                    expected,
                    step,
                });
            }
        }
    }

    fn mirrors(&self) -> Vec<MirrorInfo> {
        self.view()
            .volumes
            .into_iter()
            .flat_map(|volume| volume.mirrors)
            .collect()
    }

    fn changes(&self) -> usize {
        self.mirrors()
            .iter()
            .filter(|mirror| mirror.healing.change.is_some())
            .count()
    }

    /// The number of defined replicas on each member.
    fn counts(&self) -> Vec<usize> {
        let replicas: Vec<_> = self
            .mirrors()
            .into_iter()
            .flat_map(|mirror| mirror.replicas)
            .collect();
        self.machine
            .members()
            .keys()
            .map(|node| replicas.iter().filter(|r| r.node == *node).count())
            .collect()
    }

    fn rebuild_after(&mut self, seconds: u64) {
        let rebuild_after_ms = Some(seconds * 1_000);
        self.heal(HealingCommand::Configure(SettingsUpdate {
            rebuild_after_ms,
            ..SettingsUpdate::default()
        }));
    }
}

fn place(node: u64, pool: Option<&str>) -> Place {
    Place {
        node: NodeId(node),
        pool: pool.map(str::to_owned),
    }
}

fn drain(node: u64) -> Goal {
    Goal::Drain {
        from: place(node, None),
        to: None,
    }
}
