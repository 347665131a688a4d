//! The state of one run: processes, network, disks and time.
//!
//! # Injected faults
//!
//! - Network: long-tailed delays, slow hosts, reordering between connections, resets that lose the last packets, and
//!   refused or unanswered connection attempts. One-way and two-way cuts separate any hosts, and queued data arrives
//!   when the cut heals. Control messages are lost, duplicated, reordered and delayed by up to 0.8 s. Scenarios can
//!   also limit a host's bandwidth; see `bottleneck`.
//! - Relays: half of the seeds relay writes. Payloads are lost, late, duplicated or corrupt, or overflow the buffer.
//! - Processes: SIGKILL of nodes, witnesses and gateways, freezes longer than a lease, clock rates that differ by up to
//!   1 %, take-overs of a live session, gateway restarts, closes and reopens. A kill preserves the page cache.
//!   Submitted disk I/O may or may not complete before the next process starts, and a raft log write is atomic.
//! - Hosts: power cuts of one, several or all nodes. A page written since its last sync may keep any of its versions,
//!   or sectors of several.
//! - Disks: operations complete in any order, take effect at their start or end, are slow, or hang. Reads, writes and
//!   syncs fail, and space runs out. A failed write leaves undefined contents, and a failed sync loses the cache. One
//!   node per run also gets bit flips at rest, dropped and misdirected data writes, lost replica files and rollbacks.
//! - Control plane: isolated voters and leaders, temporary loss of quorum, lost, late and repeated requests, stale
//!   views.
//! - Initiators: overlapping requests, partial blocks, aborts and bursts of hundreds of requests.
//! - Membership: joins, removals, removed members that keep running, and outages after which a voter is replaced.
//! - Replicas are rebuilt, moved, drained and rebalanced, also between two pools of a node and in maintenance sessions.
//!   The replica count changes, and jobs are cancelled.
//! - The operator grows or moves the volume, or deletes it and creates another with the same name on the same space.
//!
//! A third of the seeds inject one fault at a time and check that I/O keeps working; see `liveness`.
//!
//! # Excluded faults
//!
//! No correct cluster could survive these:
//!
//! - Silent corruption of two copies of a block at once, which is why only one node per run corrupts data. The checker
//!   stops tracking a corrupted block in three cases. The other copies are unreadable in a dirty region, so R7 accepts
//!   the corrupt one. The disk drops a write whose checksum a killed process had not yet stored, so the old data still
//!   matches. Or the block is corrupted just before its checksum is recomputed.
//! - Dropped metadata writes. Bit flips in metadata are detected, and are tested in `node::replica` and in a scenario.
//!   But a dropped write leaves an older valid page, so R1, R5 and R10 rely on the disk there.
//! - A rollback or loss of one replica while another is missing, or loss of the others before the rollback is detected.
//!   A stale replica is recognisable only next to a newer one (R6).
//! - Voters restored from a backup, since the quorum has then forgotten its commitments. A scenario covers R8's
//!   response.
//! - Read failures on a volume with one replica, where a medium error is the only possible result.
//! - Two processes with the same gateway or node identity at once.
//!
//! Acknowledged but unflushed writes may be lost only if all of a mirror's caches are lost and the acknowledging
//! session has ended. The mirror's history may then roll back to the flushed state, once per POWER ON (R9).

use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use client::volume::SessionOutput;
use node::control::core::{Input as MemberInput, Reply as ControlReply};
use node::replica::{OpId, Output as ReplicaOutput};
use proto::cluster::{ClusterDefinition, ClusterView, InSyncSet, Refusal};
use proto::id::{AttachId, ClusterId, ReplicaId, VolumeId};
use raft::prelude::Message;
use uuid::Uuid;

use super::ask::{Ask, OPERATOR_TICK};
use super::bottleneck::Bottlenecks;
use super::checker::Checker;
use super::counters::Counters;
use super::gateway::Gateway;
use super::healing::Moves;
use super::membership::Churn;
use super::net::{Net, Packet, Party, Way};
use super::node::{Node, Replica};
use super::operator::Operator;
use super::relay::Relays;
use super::rng::Rng;
use super::setup::Setup;
use super::volume::Volume;
use super::voter::{Member, Truth, definition};
use super::work::Work;

/// Microseconds in a millisecond.
pub const MS: u64 = 1000;
/// Microseconds in a second.
pub const SECOND: u64 = 1000 * MS;

/// A scheduled event. `boot`, `process` and `life` identify a process incarnation, and events for an earlier one are
/// dropped.
#[derive(Clone, Debug, Hash)]
pub enum Event {
    Deliver {
        conn: u64,
        way: Way,
    },
    DiskEnds {
        replica: usize,
        boot: u32,
        op: u64,
    },
    ReplicaOpens {
        replica: usize,
        boot: u32,
    },
    Grown {
        replica: usize,
        boot: u32,
    },
    NodeTick {
        node: usize,
        process: u32,
    },
    NodeStarts {
        node: usize,
        process: u32,
    },
    Agent {
        node: usize,
        process: u32,
    },
    CopyLate {
        node: usize,
        process: u32,
        tag: u64,
    },
    PeerDialled {
        node: usize,
        process: u32,
        peer: usize,
        volume: VolumeId,
        reached: bool,
    },
    MemberTick {
        member: usize,
        life: u32,
    },
    LogWritten {
        member: usize,
        life: u32,
    },
    RaftArrives {
        message: u64,
        to: usize,
        life: u32,
    },
    Unreachable {
        member: usize,
        to: u64,
    },
    SnapshotSent {
        member: usize,
        to: u64,
        arrived: bool,
    },
    WitnessStarts {
        member: usize,
        life: u32,
    },
    GatewayTick {
        gateway: usize,
        boot: u32,
    },
    GatewayStarts {
        gateway: usize,
        boot: u32,
    },
    Follow {
        gateway: usize,
        boot: u32,
    },
    ViewArrives {
        gateway: usize,
        boot: u32,
        view: u64,
    },
    Dialled {
        gateway: usize,
        volume: VolumeId,
        session: u64,
        node: usize,
        reached: bool,
    },
    AskArrives {
        ask: u64,
        attempt: u32,
    },
    AnswerArrives {
        ask: u64,
        attempt: u32,
        answer: u64,
    },
    AskAgain {
        ask: u64,
        attempt: u32,
    },
    TryElsewhere {
        ask: u64,
        attempt: u32,
    },
    Operator,
    Client {
        client: usize,
    },
    Abort {
        client: usize,
        number: u32,
    },
    Resume {
        party: Party,
    },
    Heal {
        from: Party,
        to: Party,
    },
    Calm {
        party: Party,
    },
    Fault,
    /// Does nothing except end a scenario's wait.
    Alarm,
    Relayed {
        node: usize,
        payload: u64,
    },
    Bottlenecks,
    Trickle {
        conn: u64,
        way: Way,
    },
}

/// The state of one run.
pub struct World {
    pub setup: Setup,
    pub(super) rng: Rng,
    pub now: u64,
    queue: BTreeMap<(u64, u64), Event>,
    queued: u64,
    pub(super) net: Net,
    pub(super) bottlenecks: Bottlenecks,
    pub relays: Relays,
    /// The longest that the queue at a bottleneck has been, in microseconds.
    pub longest_queue: u64,
    pub nodes: Vec<Node>,
    /// The raft members: nodes first, then witnesses.
    pub members: Vec<Member>,
    pub gateways: Vec<Gateway>,
    pub replicas: Vec<Replica>,
    pub(super) replica_at: BTreeMap<ReplicaId, usize>,
    pub volumes: Vec<Volume>,
    pub(super) operator: Operator,
    pub(super) moves: Moves,
    pub(super) churn: Churn,
    pub(super) definition: ClusterDefinition,
    pub truth: Truth,
    /// Hashes of the applied state at some log indices.
    pub(super) hashes: BTreeMap<u64, [u8; 32]>,
    /// Voters were restored from old logs, so only the data is checked from now on, not raft.
    pub voters_restored: bool,
    /// No disk has lost anything yet. Kills alone must lose no acknowledged write.
    pub(super) lossless: bool,
    /// A lost or rolled-back replica is returning. The other replicas must stay until this time.
    pub(super) returning_until: Option<u64>,
    /// Frozen processes and their pending events.
    pub(super) stopped: BTreeMap<Party, VecDeque<Event>>,
    /// Each process's clock drift, in parts per million.
    pub(super) drift: BTreeMap<Party, i64>,
    pub(super) asks: BTreeMap<u64, Ask>,
    pub(super) next_ask: u64,
    /// Raft messages in transit.
    pub(super) messages: BTreeMap<u64, Message>,
    pub(super) next_message: u64,
    pub(super) answers: BTreeMap<u64, Result<ControlReply, Refusal>>,
    pub(super) views: BTreeMap<u64, Arc<ClusterView>>,
    pub(super) next_answer: u64,
    pub(super) work: Work,
    pub(super) hosts: super::scsi::Hosts,
    pub(super) moments: u64,
    /// By volume and mirror: the replicas of the last proposed set, with their attaches at that time.
    pub(super) proposed: BTreeMap<(VolumeId, usize), Vec<(ReplicaId, AttachId)>>,
    /// When each mirror's set last shrank, and the set that remained.
    pub(super) shrunk_at: BTreeMap<(VolumeId, usize), (u64, InSyncSet)>,
    /// Regions that have just become clean on a replica.
    pub(super) cleaned: Vec<(VolumeId, usize, u64)>,
    pub counters: Counters,
    pub(super) faults_on: bool,
    /// Since when the cluster has been healthy enough to answer every request promptly.
    pub(super) patient_from: Option<u64>,
    pub(super) healed: bool,
    pub(super) scratch: Vec<ReplicaOutput>,
    pub(super) session_scratch: Vec<SessionOutput>,
    /// A hash over every event so far.
    digest: u64,
    failure: Option<(Checker, String)>,
}

/// FNV-1a over words. Unlike a library's hasher, it is guaranteed to stay the same, so recorded digests hold.
struct Fnv(u64);

impl Hasher for Fnv {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        for piece in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..piece.len()].copy_from_slice(piece);
            // Rotate, so that the high bits affect the low ones.
            self.0 = (self.0.rotate_left(29) ^ u64::from_le_bytes(word)).wrapping_mul(0x100_0000_01b3);
        }
    }
}

pub fn cluster_id() -> ClusterId {
    ClusterId(Uuid::from_u128(0xcc))
}

impl World {
    pub fn new(setup: Setup) -> Self {
        let mut rng = Rng::new(setup.seed);
        let range = setup.drift_permille * 1000;
        let parties = (0..setup.nodes).map(Party::Node).chain((0..setup.witnesses).map(Party::Witness));
        let parties = parties.chain((0..setup.gateways).map(Party::Gateway));
        let drift = parties.map(|p| (p, rng.between(0, 2 * range) as i64 - range as i64)).collect();
        let mut world = Self {
            rng,
            now: 0,
            queue: BTreeMap::new(),
            queued: 0,
            net: Net::default(),
            bottlenecks: Bottlenecks::default(),
            relays: Relays::default(),
            longest_queue: 0,
            nodes: (0..setup.nodes).map(|_| Node::default()).collect(),
            members: (0..setup.nodes + setup.witnesses).map(|_| Member::default()).collect(),
            gateways: (0..setup.gateways).map(|_| Gateway::default()).collect(),
            replicas: Vec::new(),
            replica_at: BTreeMap::new(),
            volumes: Vec::new(),
            operator: Operator::default(),
            moves: Moves::default(),
            churn: Churn::default(),
            definition: definition(&setup),
            truth: Truth::default(),
            hashes: BTreeMap::new(),
            voters_restored: false,
            stopped: BTreeMap::new(),
            drift,
            asks: BTreeMap::new(),
            next_ask: 0,
            messages: BTreeMap::new(),
            next_message: 0,
            answers: BTreeMap::new(),
            views: BTreeMap::new(),
            next_answer: 0,
            work: Work::new(&setup),
            hosts: Default::default(),
            moments: 0,
            proposed: BTreeMap::new(),
            shrunk_at: BTreeMap::new(),
            cleaned: Vec::new(),
            counters: Counters::default(),
            faults_on: false,
            patient_from: None,
            lossless: true,
            returning_until: None,
            healed: false,
            scratch: Vec::new(),
            session_scratch: Vec::new(),
            digest: 0xcbf2_9ce4_8422_2325,
            failure: None,
            setup,
        };
        for node in 0..world.nodes.len() {
            world.start_node(node);
        }
        for member in world.nodes.len()..world.members.len() {
            world.start_member(member);
        }
        for gateway in 0..world.gateways.len() {
            world.start_gateway(gateway);
        }
        world.after(OPERATOR_TICK, Event::Operator);
        world.start_clients();
        world
    }

    pub fn seconds(&self) -> u64 {
        self.now / SECOND
    }

    pub fn digest(&self) -> u64 {
        self.digest
    }

    pub fn failure(&self) -> Option<&(Checker, String)> {
        self.failure.as_ref()
    }

    /// Records a violation. Only the first one is reported.
    pub(super) fn fail(&mut self, checker: Checker, what: String) {
        self.log(|| format!("FAILED: {checker:?}: {what}"));
        let what = format!("at {}.{:06} s: {what}", self.now / SECOND, self.now % SECOND);
        self.failure.get_or_insert((checker, what));
    }

    pub(super) fn log(&self, line: impl FnOnce() -> String) {
        if self.setup.trace {
            println!("{:>4}.{:06} {}", self.now / SECOND, self.now % SECOND, line());
        }
    }

    pub(super) fn fold(&mut self, what: &impl Hash) {
        let mut fnv = Fnv(self.digest);
        what.hash(&mut fnv);
        self.digest = fnv.0;
    }

    /// A process's own clock, in milliseconds.
    pub(super) fn clock(&self, party: Party) -> u64 {
        let drift = self.drift.get(&party).copied().unwrap_or_default();
        let here = self.now as i64 * (1_000_000 + drift) / 1_000_000;
        // Clocks also start at different values.
        let offset = match party {
            Party::Gateway(i) => 1_000 * (i as u64 + 1),
            Party::Node(i) => 500_000 * (i as u64 + 1),
            Party::Witness(i) => 700_000 * (i as u64 + 1),
            Party::Control | Party::Operator => 0,
        };
        here as u64 / MS + offset
    }

    pub(super) fn schedule(&mut self, at: u64, event: Event) {
        self.queued += 1;
        self.queue.insert((at.max(self.now), self.queued), event);
    }

    pub(super) fn after(&mut self, micros: u64, event: Event) {
        self.schedule(self.now + micros, event);
    }

    pub(super) fn stop(&mut self, party: Party) {
        self.log(|| format!("{party:?} is stopped"));
        self.stopped.entry(party).or_default();
    }

    pub(super) fn resume(&mut self, party: Party) {
        let Some(waiting) = self.stopped.remove(&party) else { return };
        self.log(|| format!("{party:?} goes on"));
        for event in waiting {
            self.happen(event);
        }
    }

    /// Unfreezes a dying process and drops its pending events.
    pub(super) fn unstop(&mut self, party: Party) {
        if let Some(waiting) = self.stopped.remove(&party) {
            // Packets belong to their connections, which handle them when they close.
            drop(waiting);
        }
    }

    pub(super) fn resume_all(&mut self) {
        let all: Vec<Party> = self.stopped.keys().copied().collect();
        for party in all {
            self.resume(party);
        }
    }

    pub(super) fn send(&mut self, conn: u64, way: Way, packet: Packet) {
        let bytes = if let Packet::Frame(head, payload) = &packet { head.len() + payload.len() } else { 0 };
        if let Some(at) = self.net.send(self.now, conn, way, packet, &mut self.rng)
            && let Some(ends) = self.net.conn(conn).map(|conn| conn.ends(way))
            && !self.bottlenecks.offer(self.now, (conn, way), ends, bytes as u64)
        {
            self.schedule(at, Event::Deliver { conn, way });
        }
    }

    pub(super) fn close(&mut self, conn: u64, way_out: Way, reset: bool) {
        if let Some(at) = self.net.close(self.now, conn, way_out, reset, &mut self.rng) {
            self.schedule(at, Event::Deliver { conn, way: way_out });
        }
    }

    /// Resumes delivery of the packets that a cut held back.
    pub(super) fn stir_network(&mut self) {
        for (conn, way, n) in self.net.waiting() {
            for _ in 0..n {
                let delay = self.rng.between(20, 2_000);
                self.after(delay, Event::Deliver { conn, way });
            }
        }
    }

    /// Processes the next event. Returns false if there is none, or after a violation.
    pub fn step(&mut self) -> bool {
        if self.failure.is_some() {
            return false;
        }
        let Some(((at, _), event)) = self.queue.pop_first() else { return false };
        self.now = at;
        self.counters.events += 1;
        self.happen(event);
        true
    }

    /// Processes events until `done` holds, for at most `micros`. Returns whether it holds.
    pub fn run_until(&mut self, micros: u64, mut done: impl FnMut(&mut Self) -> bool) -> bool {
        let end = self.now + micros;
        self.schedule(end, Event::Alarm);
        loop {
            if done(self) {
                return true;
            }
            if self.now >= end || !self.step() {
                return false;
            }
        }
    }

    /// Runs for this many microseconds.
    pub fn run_for(&mut self, micros: u64) {
        self.run_until(micros, |_| false);
    }

    /// The process that must be running to handle this event.
    fn concerns(&self, event: &Event) -> Option<Party> {
        Some(match event {
            Event::Deliver { conn, way } | Event::Trickle { conn, way } => self.net.conn(*conn)?.ends(*way).1,
            Event::DiskEnds { replica, .. } | Event::Grown { replica, .. } | Event::ReplicaOpens { replica, .. } => {
                Party::Node(self.replicas[*replica].node)
            }
            Event::NodeTick { node, .. }
            | Event::Agent { node, .. }
            | Event::CopyLate { node, .. }
            | Event::Relayed { node, .. }
            | Event::PeerDialled { node, .. } => Party::Node(*node),
            Event::MemberTick { member, .. }
            | Event::LogWritten { member, .. }
            | Event::Unreachable { member, .. }
            | Event::SnapshotSent { member, .. }
            | Event::RaftArrives { to: member, .. } => self.member_party(*member),
            Event::GatewayTick { gateway, .. }
            | Event::Follow { gateway, .. }
            | Event::ViewArrives { gateway, .. }
            | Event::Dialled { gateway, .. } => Party::Gateway(*gateway),
            Event::AskArrives { ask, .. } => self.member_party(self.asks.get(ask)?.member),
            Event::AnswerArrives { ask, .. } | Event::AskAgain { ask, .. } | Event::TryElsewhere { ask, .. } => {
                self.asks.get(ask)?.from
            }
            _ => return None,
        })
    }

    fn happen(&mut self, event: Event) {
        if let Some(party) = self.concerns(&event)
            && let Some(waiting) = self.stopped.get_mut(&party)
        {
            waiting.push_back(event);
            return;
        }
        let now = self.now;
        self.fold(&(now, &event));
        match event {
            Event::Deliver { conn, way } => self.deliver(conn, way),
            Event::DiskEnds { replica, boot, op } => self.disk_ends(replica, boot, OpId(op)),
            Event::ReplicaOpens { replica, boot } => self.replica_opens(replica, boot),
            Event::Grown { replica, boot } => self.end_growth(replica, boot),
            Event::NodeTick { node, process } => self.node_tick(node, process),
            Event::NodeStarts { node, process } => {
                if self.nodes[node].process == process && self.nodes[node].is_down() {
                    self.start_node(node);
                }
            }
            Event::Agent { node, process } => self.agent(node, process),
            Event::CopyLate { node, process, tag } => self.copy_late(node, process, tag),
            Event::PeerDialled { node, process, peer, volume, reached } => {
                self.peer_dialled(node, process, peer, volume, reached);
            }
            Event::MemberTick { member, life } => self.member_tick(member, life),
            Event::LogWritten { member, life } => self.log_written(member, life),
            Event::RaftArrives { message, to, life } => self.raft_arrives(message, to, life),
            Event::Unreachable { member, to } => self.member_step(member, MemberInput::Unreachable(to)),
            Event::SnapshotSent { member, to, arrived } => {
                self.member_step(member, MemberInput::SnapshotSent(to, arrived));
            }
            Event::WitnessStarts { member, life } => {
                if self.members[member].life == life && self.members[member].is_down() {
                    self.start_member(member);
                }
            }
            Event::GatewayTick { gateway, boot } => self.gateway_tick(gateway, boot),
            Event::GatewayStarts { gateway, boot } => {
                if self.gateways[gateway].boot == boot && !self.gateways[gateway].alive {
                    self.start_gateway(gateway);
                }
            }
            Event::Follow { gateway, boot } => self.follow(gateway, boot),
            Event::ViewArrives { gateway, boot, view } => self.view_arrives(gateway, boot, view),
            Event::Dialled { gateway, volume, session, node, reached } => {
                self.dialled(gateway, volume, session, node, reached);
            }
            Event::AskArrives { ask, attempt } => self.ask_arrives(ask, attempt),
            Event::AnswerArrives { ask, attempt, answer } => self.answer_arrives(ask, attempt, answer),
            Event::AskAgain { ask, attempt } => self.ask_again(ask, attempt),
            Event::TryElsewhere { ask, attempt } => self.try_elsewhere(ask, attempt),
            Event::Operator => self.operator(),
            Event::Client { client } => self.client(client),
            Event::Abort { client, number } => self.abort(client, number),
            Event::Resume { party } => self.resume(party),
            Event::Heal { from, to } => {
                self.net.heal(from, to);
                self.log(|| format!("{from:?} reaches {to:?} again"));
                self.stir_network();
            }
            Event::Calm { party } => self.calm(party),
            Event::Fault => self.next_fault(),
            Event::Alarm => {}
            Event::Relayed { node, payload } => self.relay_arrives(node, payload),
            Event::Bottlenecks => self.advance_bottlenecks(),
            Event::Trickle { conn, way } => self.trickle(conn, way),
        }
        self.check_continuously();
    }

    fn deliver(&mut self, conn: u64, way: Way) {
        let Some((_, to)) = self.net.conn(conn).map(|c| c.ends(way)) else { return };
        let Some(packet) = self.net.receive(conn, way) else { return };
        match to {
            Party::Node(node) => self.node_receives(node, conn, way, packet),
            Party::Gateway(gateway) => self.gateway_receives(gateway, conn, packet),
            other => unreachable!("{other:?} accepts no data connections"),
        }
    }
}
