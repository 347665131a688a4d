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
//! - Two gateways: cuts of their link, stalled paths, freezes and isolated hosts; see `pair`.
//! - NVMe hosts: the same, and resets of a controller whose commands arrive up to 20 s late.
//! - Snapshot areas get the faults of the other files, start with old contents, and are lost or corrupted under the same
//!   conditions as a whole disk. The operator takes, deletes, rolls back, clones and flattens; see `snapshots`.
//! - The operator grows or moves the volume, or deletes it and creates another with the same name on the same space.
//!
//! `features` draws each feature and each fault independently. Some seeds inject one fault at a time and check that I/O
//! keeps working; see `liveness`.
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

use std::hash::Hash;

use node::control::core::Input as MemberInput;
use node::replica::OpId;
use proto::id::ClusterId;
use uuid::Uuid;

use super::bottleneck::Bottlenecks;
use super::checker::Checker;
use super::control::rpc::{OPERATOR_TICK, Rpcs};
use super::control::{Committed, Consensus, Member};
use super::counters::Counters;
use super::env::processes::Processes;
use super::env::timeline::Timeline;
use super::event::Event;
use super::faults::Injector;
use super::gateway::Gateway;
use super::model::invariants::SetHistory;
use super::model::volume::Volume;
use super::net::{Direction, Net, Packet, Party};
use super::node::{Node, Replicas};
use super::operator::Operator;
use super::operator::healing::Moves;
use super::operator::membership::Churn;
use super::relay::Relays;
use super::rng::Rng;
use super::setup::Setup;
use super::snapshots::Snapshots;
use super::work::Work;
use super::work::scsi::Hosts;

/// Microseconds in a millisecond.
pub const MS: u64 = 1000;
/// Microseconds in a second.
pub const SECOND: u64 = 1000 * MS;

/// The parts of one run. Each part keeps its state private to its module.
pub struct World {
    pub setup: Setup,
    pub(super) rng: Rng,
    pub(super) time: Timeline,
    pub(super) processes: Processes,

    // The network.
    pub(super) net: Net,
    pub bottlenecks: Bottlenecks,
    pub relays: Relays,
    pub(super) rpcs: Rpcs,

    // The cluster.
    pub nodes: Vec<Node>,
    pub(super) replicas: Replicas,
    /// The raft members: nodes first, then witnesses.
    pub(super) members: Vec<Member>,
    pub(super) consensus: Consensus,
    pub gateways: Vec<Gateway>,

    // Its users, and the faults.
    pub(super) operator: Operator,
    pub(super) moves: Moves,
    pub(super) churn: Churn,
    pub(super) work: Work,
    pub(super) hosts: Hosts,
    pub(super) snapshots: Snapshots,
    pub(super) injector: Injector,

    // The checkers.
    pub(super) committed: Committed,
    pub(super) volumes: Vec<Volume>,
    /// The position in `volumes` of [`Self::current`].
    pub(super) current: usize,
    pub(super) sets: SetHistory,
    pub counters: Counters,
    failure: Option<(Checker, String)>,
}

pub fn cluster_id() -> ClusterId {
    ClusterId(Uuid::from_u128(0xcc))
}

impl World {
    pub fn new(setup: Setup) -> Self {
        let mut rng = Rng::new(setup.seed);
        let mut world = Self {
            processes: Processes::new(&setup, &mut rng),
            rng,
            time: Timeline::default(),
            net: Net::default(),
            bottlenecks: Bottlenecks::default(),
            relays: Relays::default(),
            rpcs: Rpcs::default(),
            nodes: (0..setup.nodes).map(|_| Node::default()).collect(),
            replicas: Replicas::default(),
            members: (0..setup.nodes + setup.witnesses).map(|_| Member::default()).collect(),
            consensus: Consensus::new(&setup),
            gateways: (0..setup.gateways).map(|_| Gateway::default()).collect(),
            operator: Operator::default(),
            moves: Moves::default(),
            churn: Churn::default(),
            work: Work::new(&setup),
            hosts: Hosts::default(),
            snapshots: Snapshots::new(&setup),
            injector: Injector::default(),
            committed: Committed::default(),
            volumes: Vec::new(),
            current: 0,
            sets: SetHistory::default(),
            counters: Counters::default(),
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
        if world.setup.snapshots.is_some() {
            world.readers_tick();
        }
        world
    }

    /// The true time, in microseconds.
    pub fn now(&self) -> u64 {
        self.time.now()
    }

    pub fn seconds(&self) -> u64 {
        self.time.now() / SECOND
    }

    pub fn digest(&self) -> u64 {
        self.time.digest()
    }

    pub fn failure(&self) -> Option<&(Checker, String)> {
        self.failure.as_ref()
    }

    /// Records a violation. Only the first one is reported.
    pub(super) fn fail(&mut self, checker: Checker, what: String) {
        self.log(|| format!("FAILED: {checker:?}: {what}"));
        let what = format!("at {}.{:06} s: {what}", self.time.now() / SECOND, self.time.now() % SECOND);
        self.failure.get_or_insert((checker, what));
    }

    pub(super) fn log(&self, line: impl FnOnce() -> String) {
        if self.setup.trace {
            println!("{:>4}.{:06} {}", self.time.now() / SECOND, self.time.now() % SECOND, line());
        }
    }

    pub(super) fn fold(&mut self, what: &impl Hash) {
        self.time.fold(what);
    }

    /// A process's own clock, in milliseconds.
    pub(super) fn clock(&self, party: Party) -> u64 {
        self.processes.clock(party, self.time.now())
    }

    pub(super) fn after(&mut self, micros: u64, event: Event) {
        self.time.schedule(self.time.now() + micros, event);
    }

    /// SIGSTOP.
    pub fn freeze(&mut self, party: Party) {
        self.log(|| format!("{party:?} is frozen"));
        self.processes.freeze(party);
    }

    /// SIGCONT.
    pub fn thaw(&mut self, party: Party) {
        let Some(pending) = self.processes.thaw(party) else { return };
        self.log(|| format!("{party:?} continues"));
        for event in pending {
            self.happen(event);
        }
    }

    pub(super) fn send(&mut self, conn: u64, direction: Direction, packet: Packet) {
        let bytes = if let Packet::Frame(head, payload) = &packet { head.len() + payload.len() } else { 0 };
        if let Some(at) = self.net.send(self.time.now(), conn, direction, packet, &mut self.rng)
            && let Some(ends) = self.net.conn(conn).map(|conn| conn.ends(direction))
            && !self.bottlenecks.offer(self.time.now(), (conn, direction), ends, bytes as u64)
        {
            self.time.schedule(at, Event::Deliver { conn, direction });
        }
    }

    pub(super) fn close(&mut self, conn: u64, outgoing: Direction, reset: bool) {
        if let Some(at) = self.net.close(self.time.now(), conn, outgoing, reset, &mut self.rng) {
            self.time.schedule(at, Event::Deliver { conn, direction: outgoing });
        }
    }

    /// Resumes delivery of the packets that a cut held back.
    pub(super) fn resume_delivery(&mut self) {
        for (conn, direction, n) in self.net.waiting() {
            for _ in 0..n {
                let delay = self.rng.between(20, 2_000);
                self.after(delay, Event::Deliver { conn, direction });
            }
        }
    }

    /// Processes the next event. Returns false if there is none, or after a violation.
    pub fn step(&mut self) -> bool {
        if self.failure.is_some() {
            return false;
        }
        let Some(event) = self.time.advance() else { return false };
        self.counters.events += 1;
        self.happen(event);
        true
    }

    /// Processes events until `done` holds, for at most `micros`. Returns whether it holds.
    pub fn run_until(&mut self, micros: u64, mut done: impl FnMut(&mut Self) -> bool) -> bool {
        let end = self.time.now() + micros;
        self.time.schedule(end, Event::Alarm);
        loop {
            if done(self) {
                return true;
            }
            if self.time.now() >= end || !self.step() {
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
            Event::Deliver { conn, direction } | Event::Trickle { conn, direction } => {
                self.net.conn(*conn)?.ends(*direction).1
            }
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
            | Event::Succession { member, .. }
            | Event::SnapshotSent { member, .. }
            | Event::RaftArrives { to: member, .. } => self.member_party(*member),
            Event::GatewayTick { gateway, .. }
            | Event::Follow { gateway, .. }
            | Event::ViewArrives { gateway, .. }
            | Event::BackupAnswers { gateway, .. }
            | Event::Worked { gateway, .. }
            | Event::Dialled { gateway, .. } => Party::Gateway(*gateway),
            Event::RpcArrives { rpc, .. } => self.member_party(self.rpcs.receiver(*rpc)?),
            Event::AnswerArrives { rpc, .. } | Event::RetryRpc { rpc, .. } | Event::Redirect { rpc, .. } => {
                self.rpcs.sender(*rpc)?
            }
            _ => return None,
        })
    }

    fn happen(&mut self, event: Event) {
        let party = self.concerns(&event);
        let Some(event) = self.processes.defer(party, event) else { return };
        let now = self.time.now();
        self.fold(&(now, &event));
        match event {
            Event::Deliver { conn, direction } => self.deliver(conn, direction),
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
            Event::Worked { gateway, volume, session, id, pieces } => self.worked(gateway, volume, session, id, pieces),
            Event::Succession { member, lost } => self.succession(member, lost),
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
            Event::RpcArrives { rpc, attempt } => self.rpc_arrives(rpc, attempt),
            Event::AnswerArrives { rpc, attempt, answer } => self.answer_arrives(rpc, attempt, answer),
            Event::RetryRpc { rpc, attempt } => self.retry_rpc(rpc, attempt),
            Event::Redirect { rpc, attempt } => self.follow_redirect(rpc, attempt),
            Event::Operator => self.operator(),
            Event::Client { client } => self.client(client),
            Event::Abort { client, number } => self.abort(client, number),
            Event::Resume { party } => self.thaw(party),
            Event::Heal { from, to } => {
                self.net.heal(from, to);
                self.log(|| format!("{from:?} reaches {to:?} again"));
                self.resume_delivery();
            }
            Event::EndFault { party } => self.end_fault(party),
            Event::Fault => self.next_fault(),
            Event::Alarm => {}
            Event::Relayed { node, payload } => self.relay_arrives(node, payload),
            Event::Bottlenecks => self.advance_bottlenecks(),
            Event::Trickle { conn, direction } => self.trickle(conn, direction),
            Event::Readers => self.readers_tick(),
            Event::BackupAnswers { gateway, volume, epoch, id } => self.backup_answers(gateway, volume, epoch, id),
        }
        self.check_continuously();
    }

    fn deliver(&mut self, conn: u64, direction: Direction) {
        let Some((_, to)) = self.net.conn(conn).map(|c| c.ends(direction)) else { return };
        let Some(packet) = self.net.receive(conn, direction) else { return };
        match to {
            Party::Node(node) => self.node_receives(node, conn, direction, packet),
            Party::Gateway(gateway) => {
                if let Some(packet) = self.reader_receives(conn, packet) {
                    self.gateway_receives(gateway, conn, packet);
                }
            }
            Party::Operator => _ = self.reader_receives(conn, packet),
            other => unreachable!("{other:?} accepts no data connections"),
        }
    }
}
