//! Fault injection.

use client::mirror::Standing;
use proto::cluster::{SessionState, VolumeInfo};

use super::disk::PAGE;
use super::event::Event;
use super::net::Party;
use super::world::{MS, SECOND, World};

/// How long the faults and the load pause so that the cluster becomes healthy, and how often that
/// is checked.
const PAUSE_FOR: u64 = 30 * SECOND;
const PAUSE_POLL: u64 = 250 * MS;

/// A class of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    KillNode,
    KillWitness,
    PowerCut,
    PowerCutAll,
    StopNode,
    StopWitness,
    KillGateway,
    StopGateway,
    TakeOver,
    Close,
    Recreate,
    CutGateway,
    CutNodes,
    CutControl,
    OneWay,
    Partition,
    IsolateLeader,
    Reset,
    SlowHost,
    SlowDisk,
    WriteErrors,
    PunchErrors,
    ReadErrors,
    NoSpace,
    SyncFails,
    NoQuorum,
    KillAll,
    BitFlips,
    LostWrites,
    Misdirected,
    LoseFiles,
    RollBack,
    /// The remaining faults are combinations that rarely occur by chance. They mask most others, so
    /// few seeds use them.
    IsolateOwner,
    TakeOverAfterPowerCut,
    HungDisk,
    AllRefuse,
    SeparateNodes,
    MetadataErrors,
    /// These have a random stream of their own; see `outages`.
    CleanStop,
    Blackout,
    DamagedLog,
    /// A seed draws this as a feature; see `damaged_metadata`.
    DamagedMetadata,
}

impl Fault {
    pub const ALL: [Self; 32] = [
        Self::KillNode,
        Self::KillWitness,
        Self::PowerCut,
        Self::PowerCutAll,
        Self::StopNode,
        Self::StopWitness,
        Self::KillGateway,
        Self::StopGateway,
        Self::TakeOver,
        Self::Close,
        Self::Recreate,
        Self::CutGateway,
        Self::CutNodes,
        Self::CutControl,
        Self::OneWay,
        Self::Partition,
        Self::IsolateLeader,
        Self::Reset,
        Self::SlowHost,
        Self::SlowDisk,
        Self::WriteErrors,
        Self::PunchErrors,
        Self::ReadErrors,
        Self::NoSpace,
        Self::SyncFails,
        Self::NoQuorum,
        Self::KillAll,
        Self::BitFlips,
        Self::LostWrites,
        Self::Misdirected,
        Self::LoseFiles,
        Self::RollBack,
    ];

    pub const RARE: [Self; 5] = [
        Self::IsolateOwner,
        Self::TakeOverAfterPowerCut,
        Self::HungDisk,
        Self::AllRefuse,
        Self::SeparateNodes,
    ];

    pub const OUTAGES: [Self; 3] = [Self::CleanStop, Self::Blackout, Self::DamagedLog];

    pub fn name(self) -> &'static str {
        match self {
            Self::KillNode => "node killed",
            Self::KillWitness => "witness killed",
            Self::PowerCut => "power cut",
            Self::PowerCutAll => "power cut everywhere",
            Self::StopNode => "node stopped",
            Self::StopWitness => "witness stopped",
            Self::KillGateway => "gateway killed",
            Self::StopGateway => "gateway stopped",
            Self::TakeOver => "take-over",
            Self::Close => "close",
            Self::Recreate => "volume deleted and re-created",
            Self::CutGateway => "gateway cut off a node",
            Self::CutNodes => "nodes cut off each other",
            Self::CutControl => "gateway cut off the control plane",
            Self::OneWay => "one way cut",
            Self::Partition => "partition",
            Self::IsolateLeader => "leader isolated",
            Self::Reset => "connection reset",
            Self::SlowHost => "slow host",
            Self::SlowDisk => "slow disk",
            Self::WriteErrors => "write errors",
            Self::PunchErrors => "punch errors",
            Self::ReadErrors => "read errors",
            Self::NoSpace => "no space",
            Self::SyncFails => "sync fails",
            Self::NoQuorum => "no quorum",
            Self::DamagedLog => "raft log damaged",
            Self::KillAll => "killed everywhere",
            Self::BitFlips => "bits flipped at rest",
            Self::LostWrites => "lost writes",
            Self::Misdirected => "misdirected writes",
            Self::LoseFiles => "files of a replica lost",
            Self::RollBack => "replica rolled back",
            Self::IsolateOwner => "owner cut off with one node, and taken over",
            Self::TakeOverAfterPowerCut => "take-over that reaches only nodes that have lost power",
            Self::HungDisk => "disk hangs",
            Self::AllRefuse => "every disk refuses writes",
            Self::SeparateNodes => "nodes cut off each other for long, and one restarts",
            Self::MetadataErrors => "metadata errors",
            Self::CleanStop => "node stopped cleanly",
            Self::Blackout => "outage with damaged blocks",
            Self::DamagedMetadata => "damaged metadata",
        }
    }

    /// Whether the fault can make a disk lose written data.
    fn affects_disk(self) -> bool {
        use Fault::*;
        matches!(
            self,
            WriteErrors
                | PunchErrors
                | ReadErrors
                | NoSpace
                | SyncFails
                | AllRefuse
                | MetadataErrors
        )
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Before,
    Injecting,
    Healed,
}

/// The progress of a run's faults. Times are in microseconds.
#[derive(Debug, Default)]
pub struct Injector {
    phase: Phase,

    /// A lost or rolled-back replica is returning. The other replicas must stay until this time.
    returning_until: Option<u64>,
    /// A fault that waits for a healthy cluster, and when it stops waiting.
    pending: Option<(Fault, u64)>,
    /// The next fault is a power cut that damages this replica's metadata.
    doomed: Option<usize>,
    /// The faults that have waited. Each does so once in a run.
    has_waited: Vec<Fault>,
    responsive_since: Option<u64>,
}

impl Injector {
    pub fn is_injecting(&self) -> bool {
        self.phase == Phase::Injecting
    }

    /// Whether a replica is about to be lost or rolled back, or is returning. The others must then
    /// stay reachable.
    pub fn needs_all_replicas(&self) -> bool {
        self.pending.is_some() || self.returning_until.is_some()
    }

    pub fn has_healed(&self) -> bool {
        self.phase == Phase::Healed
    }

    /// Since when the cluster has been healthy enough to answer every request promptly.
    pub fn responsive_since(&self) -> Option<u64> {
        self.responsive_since
    }

    pub fn expect_responses(&mut self, since: Option<u64>) {
        self.responsive_since = since;
    }
}

impl World {
    pub fn start_faults(&mut self) {
        self.injector.phase = Phase::Injecting;
        self.env.after(SECOND, Event::Fault);
    }

    pub(super) fn next_fault(&mut self) {
        if !self.injector.is_injecting() || self.setup.faults.is_empty() {
            return;
        }
        if let Some((fault, until)) = self.injector.pending {
            if self.is_healthy() || self.env.now() >= until {
                self.injector.pending = None;
                self.work.set_paused(false);
                self.replace_files(fault);
            }
            return self.env.after(PAUSE_POLL, Event::Fault);
        }
        let fault = self.env.rng.pick(&self.setup.faults.clone());
        if let Some(replica) = self.injector.doomed.take() {
            if self.is_healthy() && self.cut_power_and_damage_metadata(replica) {
                self.injector.returning_until = Some(self.env.now() + 30 * SECOND);
                self.counters.fault(Fault::DamagedMetadata.name());
            }
        } else if !self.is_held_back(fault) && !self.late_boots.holds_back_faults(self.env.now()) {
            self.inject(fault);
        }
        if self.setup.bursts && self.env.rng.chance(100) {
            self.burst();
        }
        let wait = self
            .env
            .rng
            .between(self.setup.fault_every / 10, 2 * self.setup.fault_every);
        self.env.after(wait, Event::Fault);
    }

    fn a_node(&mut self) -> usize {
        self.env.rng.below(self.nodes.len() as u64) as usize
    }

    fn a_gateway(&mut self) -> usize {
        // Usually the serving gateway.
        let any = self.env.rng.below(self.gateways.len() as u64) as usize;
        match self.operator.wanted() {
            Some(wanted) if self.env.rng.chance(800) => wanted,
            _ => any,
        }
    }

    /// Draws a duration: usually short, sometimes longer than a lease.
    fn a_while(&mut self) -> u64 {
        let longest = if self.setup.single_faults {
            self.env
                .rng
                .pick(&[300 * MS, 2 * SECOND, 12 * SECOND, 60 * SECOND])
        } else {
            self.env.rng.pick(&[300 * MS, 2 * SECOND, 12 * SECOND])
        };
        self.env.rng.between(50 * MS, longest)
    }

    fn kill_for_a_while(&mut self, node: usize, power: bool) {
        self.kill_node(node, power);
        let process = self.nodes[node].process();
        let wait = self.a_while();
        self.env.after(wait, Event::NodeStarts { node, process });
    }

    pub(super) fn kill_gateway_for_a_while(&mut self, gateway: usize) {
        self.kill_gateway(gateway);
        let boot = self.gateways[gateway].boot();
        let wait = self.a_while();
        self.env.after(wait, Event::GatewayStarts { gateway, boot });
    }

    fn stop_for_a_while(&mut self, party: Party) {
        self.freeze(party);
        let wait = self.a_while();
        self.env.after(wait, Event::Resume { party });
    }

    /// Cuts every link from `these` to `those`.
    fn part(&mut self, these: &[Party], those: &[Party], both_ways: bool) {
        for a in these {
            for b in those {
                self.cut_for_a_while(*a, *b);
                if both_ways {
                    self.cut_for_a_while(*b, *a);
                }
            }
        }
    }

    fn all_members(&self) -> Vec<Party> {
        (0..self.control.member_count())
            .map(|m| self.member_party(m))
            .collect()
    }

    /// Whether the cluster is fully healthy: all replicas are in sync, the volume is closed cleanly
    /// or has an owner that is evicting none, every process runs, and nothing is cut, slow or
    /// failing.
    fn is_healthy(&self) -> bool {
        let Some(volume) = self.model.committed().living() else {
            return false;
        };
        self.is_volume_healthy(volume)
            && self
                .snapshots
                .companion()
                .is_none_or(|id| self.is_volume_healthy(&self.model.committed().volumes[&id]))
            && !self.snapshots.is_branching()
            && self.model.try_current().is_some_and(|v| v.id == volume.id)
            && self.net.is_healthy()
            && self.env.frozen().is_empty()
            && self
                .nodes
                .iter()
                .all(|n| !n.is_down() && n.faults.is_none())
            && self.replicas.iter().all(|r| r.gone || r.is_open)
    }

    pub(super) fn is_volume_healthy(&self, volume: &VolumeInfo) -> bool {
        let in_sync = volume
            .mirrors
            .iter()
            .all(|m| m.in_sync.members.len() == m.replicas.len());
        let mut sessions = self.gateways.iter().filter_map(|g| g.session(volume.id));
        let kept = match &volume.session.state {
            SessionState::Open { .. } => sessions.any(|s| {
                let replicas = || s.core.status().into_iter().flat_map(|m| m.replicas);
                s.epoch == volume.session.epoch
                    && replicas().all(|r| r.standing == Standing::InSync)
            }),
            SessionState::Closed { clean, .. } => *clean,
            SessionState::Never => true,
        };
        in_sync && kept && volume.state == proto::cluster::VolumeState::Ready
    }

    /// While a lost or rolled-back replica returns, faults that would remove the other replicas are
    /// held back. A stale replica is recognisable only next to a current one.
    fn is_held_back(&mut self, fault: Fault) -> bool {
        if let Some(until) = self.injector.returning_until {
            let back = self.env.now() > until + 90 * SECOND
                || self.env.now() + 29 * SECOND > until
                    && self.is_healthy()
                    && !self.has_damaged_metadata();
            if back {
                self.injector.returning_until = None;
            }
        }
        // After a while these faults are held back too, so that the replica can finish.
        let gentle = [
            Fault::KillGateway,
            Fault::TakeOver,
            Fault::Close,
            Fault::Reset,
            Fault::SlowHost,
        ];
        self.injector
            .returning_until
            .is_some_and(|until| self.env.now() > until || !gentle.contains(&fault))
    }

    /// A replica on this run's faulty node, of a volume that initiators use.
    fn a_bad_replica(&mut self) -> Option<usize> {
        let all = self.replicas_of(self.setup.bad_node);
        let all: Vec<usize> = all
            .into_iter()
            .filter(|r| {
                self.snapshots
                    .is_in_use(&self.model, self.replicas[*r].volume)
            })
            .collect();
        if all.is_empty() {
            None
        } else {
            Some(self.env.rng.pick(&all))
        }
    }

    fn cut_for_a_while(&mut self, from: Party, to: Party) {
        let wait = self.a_while();
        self.net.cut_for(&mut self.env, from, to, wait);
    }

    fn end_fault_later(&mut self, party: Party) {
        let wait = self.a_while();
        self.env.after(wait, Event::EndFault { party });
    }

    /// Injects a fault, and counts it unless it finds nothing to act on.
    pub fn inject(&mut self, fault: Fault) {
        let node = self.a_node();
        let gateway = self.a_gateway();
        let n = Party::Node(node);
        let g = Party::Gateway(gateway);
        self.env.log(|| format!("fault: {}", fault.name()));
        for r in self.replicas.iter_mut() {
            r.observed.exposure.on_disturbed();
        }
        if fault.affects_disk() {
            self.model.allow_losses(&self.gateways);
        }
        match fault {
            Fault::KillNode => self.kill_for_a_while(node, false),
            Fault::PowerCut => self.kill_for_a_while(node, true),
            Fault::PowerCutAll => {
                let spared = self.env.rng.below(3 * self.nodes.len() as u64) as usize;
                for node in (0..self.nodes.len()).filter(|node| *node != spared) {
                    self.kill_for_a_while(node, true);
                }
            }
            Fault::CleanStop => self.stop_a_node_cleanly(node),
            Fault::Blackout => self.inject_blackout(),
            Fault::StopNode => self.stop_for_a_while(n),
            Fault::KillWitness | Fault::StopWitness if self.setup.witnesses == 0 => return,
            Fault::KillWitness => {
                let witness = self.env.rng.below(self.setup.witnesses as u64) as usize;
                self.kill_witness(witness);
                let member = self.setup.nodes + witness;
                let life = self.control.life(member);
                let wait = self.a_while();
                self.env.after(wait, Event::WitnessStarts { member, life });
            }
            Fault::StopWitness => {
                let witness = self.env.rng.below(self.setup.witnesses as u64) as usize;
                self.stop_for_a_while(Party::Witness(witness));
            }
            Fault::KillGateway => {
                self.kill_gateway_for_a_while(gateway);
                if self.env.rng.chance(500) {
                    let other = self.env.rng.below(self.gateways.len() as u64) as usize;
                    let take_over = self.env.rng.chance(500);
                    self.want_on(other, take_over);
                }
            }
            Fault::StopGateway => {
                self.stop_for_a_while(g);
                if self.env.rng.chance(700) {
                    let take_over = self.env.rng.chance(700);
                    self.want_on((gateway + 1) % self.gateways.len(), take_over);
                }
            }
            Fault::TakeOver => self.want_on((gateway + 1) % self.gateways.len(), true),
            Fault::Close => {
                if !self.model.volumes().is_empty() {
                    self.close_session(gateway);
                }
                if self.env.rng.chance(300) {
                    self.want_on((gateway + 1) % self.gateways.len(), false);
                }
            }
            Fault::CutGateway => {
                self.cut_for_a_while(g, n);
                self.cut_for_a_while(n, g);
            }
            Fault::CutNodes => {
                let other = Party::Node((node + 1) % self.nodes.len());
                self.cut_for_a_while(n, other);
                self.cut_for_a_while(other, n);
            }
            Fault::CutControl => self.cut_for_a_while(g, Party::Control),
            Fault::OneWay => match self.env.rng.below(4) {
                0 => self.cut_for_a_while(g, n),
                1 => self.cut_for_a_while(n, g),
                2 => self.cut_for_a_while(n, Party::Node((node + 1) % self.nodes.len())),
                _ => self.cut_for_a_while(Party::Control, g),
            },
            Fault::Recreate => self.want_recreated(),
            Fault::Partition => {
                let gateways = (0..self.gateways.len()).map(Party::Gateway);
                let all: Vec<Party> = self.all_members().into_iter().chain(gateways).collect();
                let (these, those): (Vec<Party>, Vec<Party>) =
                    all.into_iter().partition(|_| self.env.rng.chance(500));
                let both_ways = self.env.rng.chance(700);
                self.part(&these, &those, both_ways);
            }
            Fault::IsolateLeader => {
                let leaders = self.leaders();
                if !leaders.is_empty() {
                    let leader = self.env.rng.pick(&leaders);
                    let leader = self.member_party(leader);
                    let others: Vec<Party> = self
                        .all_members()
                        .into_iter()
                        .filter(|p| *p != leader)
                        .collect();
                    let both_ways = self.env.rng.chance(700);
                    self.part(&[leader], &others, both_ways);
                }
            }
            Fault::Reset if self.model.volumes().is_empty() => return,
            Fault::Reset => {
                let is_shared = self.setup.shared_links && self.env.rng.chance(500);
                if !(is_shared && self.reset_shared_link(gateway, node)) {
                    self.reset_link(gateway, node);
                }
            }
            Fault::SlowHost => {
                self.net.set_slow(n, true);
                self.end_fault_later(n);
            }
            Fault::SlowDisk => {
                self.nodes[node].faults.slow = self.env.rng.pick(&[10, 100]);
                self.end_fault_later(n);
            }
            Fault::WriteErrors => {
                self.nodes[node].faults.write_errors = self.env.rng.pick(&[20, 1000]);
                self.end_fault_later(n);
            }
            Fault::PunchErrors => {
                self.nodes[node].faults.punch_errors = self.env.rng.pick(&[100, 1000]);
                self.end_fault_later(n);
            }
            Fault::ReadErrors => {
                self.nodes[node].faults.read_errors = self.env.rng.pick(&[20, 1000]);
                self.end_fault_later(n);
            }
            Fault::MetadataErrors => {
                let faults = &mut self.nodes[node].faults;
                faults.meta_read_errors = self.env.rng.pick(&[50, 1000]);
                faults.meta_write_errors = self.env.rng.pick(&[0, 0, 5, 1000]);
                self.end_fault_later(n);
            }
            Fault::NoSpace => {
                self.nodes[node].faults.full = true;
                self.end_fault_later(n);
            }
            Fault::SyncFails => self.nodes[node].faults.fail_sync = true,
            Fault::KillAll => {
                for node in 0..self.nodes.len() {
                    self.kill_for_a_while(node, false);
                }
                for gateway in 0..self.gateways.len() {
                    self.kill_gateway_for_a_while(gateway);
                }
            }
            Fault::NoQuorum => {
                let all = self.all_members();
                for i in 0..all.len() {
                    self.part(&all[i..=i], &all[i + 1..], true);
                }
            }
            Fault::DamagedLog => {
                if !self.inject_log_damage() {
                    return;
                }
            }
            Fault::IsolateOwner => {
                let gateways = (0..self.gateways.len()).map(Party::Gateway);
                let all = self
                    .all_members()
                    .into_iter()
                    .chain(gateways)
                    .chain([Party::Control]);
                let others: Vec<Party> = all.filter(|party| ![n, g].contains(party)).collect();
                let wait = self.env.rng.between(3, 12) * SECOND;
                for (here, there) in others.iter().flat_map(|other| [(n, *other), (g, *other)]) {
                    self.net.cut_for(&mut self.env, here, there, wait);
                    self.net.cut_for(&mut self.env, there, here, wait);
                }
                self.want_on((gateway + 1) % self.gateways.len(), true);
            }
            Fault::TakeOverAfterPowerCut => {
                let other = (gateway + 1) % self.gateways.len();
                let wait = self.env.rng.pick(&[12, 30]);
                let wait = self.env.rng.between(6, wait) * SECOND;
                self.net
                    .cut_for(&mut self.env, n, Party::Gateway(other), wait);
                self.net
                    .cut_for(&mut self.env, Party::Gateway(other), n, wait);
                self.kill_gateway_for_a_while(gateway);
                for node in (0..self.nodes.len()).filter(|at| *at != node) {
                    self.kill_node(node, true);
                    let process = self.nodes[node].process();
                    let wait = self.env.rng.between(50 * MS, SECOND);
                    self.env.after(wait, Event::NodeStarts { node, process });
                }
                self.want_on(other, true);
            }
            Fault::HungDisk => {
                self.nodes[node].faults.hangs = true;
                self.end_fault_later(n);
            }
            Fault::AllRefuse => {
                let full = self.env.rng.chance(500);
                for node in 0..self.nodes.len() {
                    let faults = &mut self.nodes[node].faults;
                    faults.full = full;
                    faults.write_errors = if full { 0 } else { 1000 };
                    self.end_fault_later(Party::Node(node));
                }
            }
            Fault::SeparateNodes => {
                let other = Party::Node((node + 1) % self.nodes.len());
                let wait = self.env.rng.between(70, 90) * SECOND;
                self.net.cut_for(&mut self.env, n, other, wait);
                self.net.cut_for(&mut self.env, other, n, wait);
                self.kill_node(node, false);
                let process = self.nodes[node].process();
                let wait = self.env.rng.between(50 * MS, 2 * SECOND);
                self.env.after(wait, Event::NodeStarts { node, process });
            }
            Fault::BitFlips => {
                for _ in 0..self.env.rng.between(1, 12) {
                    let Some(replica) = self.a_bad_replica() else {
                        return;
                    };
                    let page = self.env.rng.below(self.replicas[replica].blocks);
                    self.flip_bit(replica, page);
                    self.flip_version(replica);
                }
            }
            Fault::LostWrites => {
                self.nodes[self.setup.bad_node].faults.lost_writes = self.env.rng.pick(&[10, 200]);
                self.end_fault_later(Party::Node(self.setup.bad_node));
            }
            Fault::Misdirected => {
                self.nodes[self.setup.bad_node].faults.misdirected = self.env.rng.pick(&[10, 200]);
                self.end_fault_later(Party::Node(self.setup.bad_node));
            }
            Fault::LoseFiles | Fault::RollBack | Fault::DamagedMetadata
                if self.setup.replicas < 2 =>
            {
                return;
            }
            Fault::LoseFiles | Fault::DamagedMetadata => return self.replace_files(fault),
            Fault::RollBack => {
                let node = self.setup.bad_node;
                let has_backup = self
                    .replicas_of(node)
                    .iter()
                    .any(|r| self.replicas[*r].has_backup());
                let is_due = has_backup && self.env.rng.chance(700);
                return if is_due {
                    self.replace_files(fault)
                } else {
                    self.back_up_replicas(node)
                };
            }
        }
        self.counters.fault(fault.name());
    }

    /// Loses, rolls back or damages the faulty node's files. That needs a healthy cluster, which is rare
    /// among other faults, so they pause for it.
    fn replace_files(&mut self, fault: Fault) {
        if !self.is_healthy() {
            if self.injector.is_injecting() && !self.injector.has_waited.contains(&fault) {
                self.injector.has_waited.push(fault);
                self.injector.pending = Some((fault, self.env.now() + PAUSE_FOR));
                self.work.set_paused(true);
            }
            return;
        }
        let Some(replica) = self.a_bad_replica() else {
            return;
        };
        if fault == Fault::DamagedMetadata {
            if self.prepare_metadata_damage(replica) {
                self.injector.doomed = Some(replica);
                self.injector.returning_until = Some(self.env.now() + 30 * SECOND);
            }
            return;
        }
        if fault == Fault::RollBack && !self.replicas[replica].has_backup() {
            return;
        }
        self.kill_for_a_while(self.setup.bad_node, true);
        if fault == Fault::RollBack {
            self.roll_back_replicas(self.setup.bad_node);
        } else if !self.maybe_damage_history(replica) {
            self.lose_files(replica);
        }
        self.injector.returning_until = Some(self.env.now() + 30 * SECOND);
        self.counters.fault(fault.name());
    }

    /// Flips a bit in a block on disk. Returns false if the block is not on the disk.
    pub fn flip_bit(&mut self, replica: usize, page: u64) -> bool {
        let flipped = self.replicas[replica]
            .disk
            .data
            .flip(page, PAGE as usize, &mut self.env.rng);
        if flipped {
            self.counters.corrupted += 1;
            self.model
                .on_corrupted(&self.env, &mut self.replicas, &self.gateways, replica, page);
        }
        flipped
    }

    pub(super) fn end_fault(&mut self, party: Party) {
        self.env.log(|| format!("{party:?} has recovered"));
        if let Party::Node(node) = party {
            self.nodes[node].end_faults(self.env.now());
            self.net.set_slow(party, false);
        }
    }

    /// Ends all faults: every process runs and every link works.
    pub fn heal(&mut self) {
        self.env.log(|| "everything heals".to_owned());
        self.injector.phase = Phase::Healed;
        self.snapshots.retire_companion();
        self.net.heal_all();
        self.net.resume_delivery(&mut self.env);
        for node in 0..self.nodes.len() {
            self.end_fault(Party::Node(node));
        }
        for party in self.env.frozen() {
            self.thaw(party);
        }
        for node in 0..self.nodes.len() {
            if self.nodes[node].is_down() {
                self.start_node(node);
            }
        }
        for member in self.setup.nodes..self.control.member_count() {
            if self.control.is_down(member) {
                self.start_member(member);
            }
        }
        for gateway in 0..self.gateways.len() {
            if !self.gateways[gateway].is_alive() {
                self.start_gateway(gateway);
            }
        }
        let owner = self.operator.wanted().unwrap_or(0);
        let others =
            (0..self.gateways.len()).any(|gateway| gateway != owner && self.has_sessions(gateway));
        self.want_on(owner, others);
    }
}
