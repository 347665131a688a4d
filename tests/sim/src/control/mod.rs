//! A simulated voter: the driver of one control core, with its log writer and its raft messages.
//!
//! It checks that all members apply the same state, and that epochs and set versions only rise (R1, R2).

pub(crate) mod rpc;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use node::control::core::{ControlCore, Input, Now, Output, Reply, Request};
use node::raft::core::{CoreConfig, NOT_A_MEMBER, Persist, RaftCore};
use node::raft::log_store::{LogStore, MemoryStore};
use proto::catalogue::Catalogue;
use proto::cluster::{ClusterDefinition, Member as MemberInfo, Refusal, Role, VolumeInfo, VolumeState};
use proto::id::{NodeId, ReplicaId, VolumeId};
use proto::limits::MAX_REPLICAS;
use raft::eraftpb::MessageType;
use raft::prelude::Message;

use crate::checker::Checker;
use crate::event::Event;
use crate::net::Party;
use crate::node::data_addr;
use crate::setup::Setup;
use crate::world::{MS, World, cluster_id};

/// One raft tick.
const TICK: u64 = 100 * MS;
/// Snapshots are frequent, so that lagging members need them.
const SNAPSHOT_ENTRIES: u64 = 40;
const TAIL_ENTRIES: u64 = 10;
/// Applied states are compared only at this interval of entries, because hashing is expensive.
const COMPARE_EVERY: u64 = 16;
/// Limit of queued log writes (R11), above what raft's own windows can produce.
const MAX_PERSISTS: usize = 4096;

/// The recipient of a reply.
#[derive(Clone, Copy, Debug)]
enum Caller {
    /// A remote request, and its attempt number.
    Rpc { rpc: u64, attempt: u32 },
    /// The node's own agent.
    Agent,
}

/// One voter.
#[derive(Default)]
pub struct Member {
    pub(crate) core: Option<ControlCore>,
    /// The durable log.
    pub(crate) store: MemoryStore,
    /// Writes queued for the log thread.
    writing: VecDeque<Persist>,
    /// Number of queued writes in the current transaction.
    group: usize,
    /// The process incarnation.
    pub life: u32,
    last_ticket: u64,
    callers: BTreeMap<u64, Caller>,
    /// A backup of the log.
    image: Option<MemoryStore>,
}

impl Member {
    pub fn is_down(&self) -> bool {
        self.core.is_none()
    }
    /// The member that it believes to be the leader.
    pub fn leader(&self) -> Option<usize> {
        self.core.as_ref()?.leader().map(|(_, addr)| member_of(&addr))
    }
}

/// What the raft members share.
pub struct Consensus {
    definition: ClusterDefinition,
    /// The messages in transit.
    messages: BTreeMap<u64, Message>,
    last_message: u64,
    /// Hashes of the applied state at some log indices.
    hashes: BTreeMap<u64, [u8; 32]>,
    is_restored: bool,
}

impl Consensus {
    pub fn new(setup: &Setup) -> Self {
        let definition = definition(setup);
        Self { definition, messages: BTreeMap::new(), last_message: 0, hashes: BTreeMap::new(), is_restored: false }
    }

    pub fn definition(&self) -> &ClusterDefinition {
        &self.definition
    }

    pub fn in_flight(&self) -> usize {
        self.messages.len()
    }

    /// Whether voters were restored from old logs. From then on only the data is checked, not raft.
    pub fn is_restored(&self) -> bool {
        self.is_restored
    }
}

/// The newest committed state that any member has applied.
#[derive(Debug, Default)]
pub struct Committed {
    pub applied: u64,
    pub volumes: BTreeMap<VolumeId, VolumeInfo>,
    pub catalogues: BTreeMap<VolumeId, Arc<Catalogue>>,
    /// The volumes that a newer one has displaced; see `snapshots`.
    pub aside: BTreeSet<VolumeId>,
    pub gateways: usize,
    pub pools: usize,
}

impl Committed {
    /// The volume that is neither deleted nor set aside.
    pub fn living(&self) -> Option<&VolumeInfo> {
        self.volumes.values().find(|v| !v.is_deleted() && !self.aside.contains(&v.id))
    }
}

/// The members that form the cluster: nodes first, then witnesses.
fn definition(setup: &Setup) -> ClusterDefinition {
    let founders = if setup.founders == 0 { setup.nodes + setup.witnesses } else { setup.founders };
    let members = (0..founders).map(|m| MemberInfo {
        id: NodeId(m as u64 + 1),
        name: format!("member-{m}"),
        role: if m < setup.nodes { Role::Node } else { Role::Witness },
        control_addr: control_addr(m),
        data_addr: if m < setup.nodes { data_addr(m) } else { String::new() },
    });
    ClusterDefinition { id: cluster_id(), name: "sim".into(), members: members.collect() }
}

pub fn control_addr(member: usize) -> String {
    format!("member-{member}:7300")
}

pub fn member_of(addr: &str) -> usize {
    addr.trim_start_matches("member-").trim_end_matches(":7300").parse().expect("an address of ours")
}

fn show(message: &Message) -> String {
    let Message { from, to, term, index, log_term, commit, reject, .. } = message;
    let kind = message.get_msg_type();
    let rejects = if *reject { " reject" } else { "" };
    let entries = message.entries.len();
    format!("{kind:?} {from}->{to} term {term} index {index}/{log_term} commit {commit}{rejects}, {entries} entries")
}

impl World {
    pub fn member_party(&self, member: usize) -> Party {
        if member < self.setup.nodes { Party::Node(member) } else { Party::Witness(member - self.setup.nodes) }
    }

    pub fn start_member(&mut self, member: usize) {
        let definition = self.consensus.definition.clone();
        let (ids, preferred) = self.first_voters(member);
        let mut config = CoreConfig::new(member as u64 + 1, ids.clone(), preferred);
        // raft-rs draws its jitter from the thread's random source: a range of one tick leaves it no choice.
        config.min_election_tick = self.rng.between(5, 9) as usize;
        config.max_election_tick = config.min_election_tick + 1;
        config.snapshot_entries = SNAPSHOT_ENTRIES;
        config.tail_entries = TAIL_ENTRIES;
        let nonce = self.rng.next();
        let m = &mut self.members[member];
        let log = m.store.load().expect("memory is readable").into_log(&ids).expect("the log fits together");
        let raft = RaftCore::new(config, log, nonce).expect("a configuration that makes sense");
        m.core = Some(ControlCore::new(NodeId(member as u64 + 1), definition, raft).expect("a readable snapshot"));
        m.life += 1;
        let life = m.life;
        let first = self.rng.below(TICK);
        self.after(first, Event::MemberTick { member, life });
        self.report_software(member);
    }

    /// Kills the process, which loses everything that is not durable. The current log transaction is all or nothing.
    pub fn kill_member(&mut self, member: usize) {
        self.end_streams(member);
        let durable = self.rng.chance(500);
        let m = &mut self.members[member];
        if m.core.is_none() {
            return;
        }
        let group: Vec<Persist> = m.writing.drain(..).take(m.group).collect();
        if durable {
            m.store.write(&group).expect("memory is writable");
        }
        m.writing.clear();
        m.group = 0;
        m.core = None;
        m.life += 1;
        m.callers.clear();
    }

    /// Kills a witness.
    pub fn kill_witness(&mut self, witness: usize) {
        self.log(|| format!("witness {witness} is killed"));
        self.processes.thaw(Party::Witness(witness));
        self.kill_member(self.setup.nodes + witness);
    }

    /// Keeps a copy of the member's log.
    pub fn copy_log(&mut self, member: usize) {
        self.members[member].image = Some(self.members[member].store.clone());
    }

    /// Restores the log's backup. The process must be down.
    ///
    /// # Panics
    /// The process is running, or there is no backup.
    pub fn restore_log(&mut self, member: usize) {
        let m = &mut self.members[member];
        assert!(m.core.is_none(), "a log is restored under a running process");
        m.store = m.image.clone().expect("a copy was made");
        self.consensus.is_restored = true;
    }

    /// The members that believe they are the leader.
    pub fn leaders(&self) -> Vec<usize> {
        let leads = |m: &usize| self.members[*m].core.as_ref().is_some_and(|core| core.raft().leads());
        (0..self.members.len()).filter(leads).collect()
    }

    pub(crate) fn member_tick(&mut self, member: usize, life: u32) {
        if self.members[member].life != life {
            return;
        }
        self.after(TICK, Event::MemberTick { member, life });
        self.member_step(member, Input::Tick);
    }

    /// Delivers a remote request, which is answered once.
    pub(crate) fn deliver_rpc(&mut self, member: usize, rpc: u64, attempt: u32, request: Request) {
        let m = &mut self.members[member];
        m.last_ticket += 1;
        let ticket = m.last_ticket;
        m.callers.insert(ticket, Caller::Rpc { rpc, attempt });
        self.member_step(member, Input::Request(ticket, request));
    }

    /// Delivers a request from the node's own agent.
    pub(crate) fn agent_asks(&mut self, member: usize, request: Request) {
        let m = &mut self.members[member];
        m.last_ticket += 1;
        let ticket = m.last_ticket;
        m.callers.insert(ticket, Caller::Agent);
        self.nodes[member].asked = Some(ticket);
        self.member_step(member, Input::Request(ticket, request));
    }

    pub(crate) fn member_step(&mut self, member: usize, input: Input) {
        let boot_ms = self.clock(self.member_party(member));
        let now = Now { boot_ms, unix_ms: self.time.now() / MS };
        let Some(core) = &mut self.members[member].core else { return };
        let before = core.machine().applied();
        let mut out = Vec::new();
        if let Err(error) = core.step(now, input, &mut out) {
            return self.fail(Checker::Raft, format!("member {member} must stop: {error}"));
        }
        if core.machine().applied() != before {
            self.applied(member);
        }
        for output in out {
            match output {
                Output::Send(messages) => self.send_raft(member, messages),
                Output::Persist(persist) => {
                    self.members[member].writing.push_back(*persist);
                    self.write_log(member);
                }
                Output::Answer(ticket, answer) => self.member_answers(member, ticket, answer),
                Output::Changed => {
                    if member < self.setup.nodes {
                        let process = self.nodes[member].process;
                        self.after(MS, Event::Agent { node: member, process });
                    }
                }
                Output::BadMessage(bad) if self.setup.founders > 0 && bad.why == NOT_A_MEMBER => {
                    self.churn.refused += 1
                }
                // Only a voter that lost acknowledged entries may see a bad message.
                Output::BadMessage(bad) if self.consensus.is_restored() => {
                    self.log(|| format!("member {member}: {bad}"))
                }
                Output::BadMessage(bad) => self.fail(Checker::Raft, format!("member {member}: {bad}")),
            }
        }
    }

    fn member_answers(&mut self, member: usize, ticket: u64, answer: Result<Reply, Refusal>) {
        match self.members[member].callers.remove(&ticket) {
            Some(Caller::Rpc { rpc, attempt }) => self.send_answer(member, rpc, attempt, answer),
            Some(Caller::Agent) => self.agent_answered(member, ticket, answer),
            None => self.fail(Checker::Answered, format!("member {member} answers ticket {ticket} twice")),
        }
    }

    // ---- the log --------------------------------------------------------------------------------------------

    /// Writes everything that is queued in one transaction.
    fn write_log(&mut self, member: usize) {
        let waiting = self.members[member].writing.len();
        if waiting > MAX_PERSISTS {
            return self.fail(Checker::Bounds, format!("R11: {waiting} writes wait for the log of member {member}"));
        }
        if self.members[member].group == 0 && waiting > 0 {
            self.members[member].group = waiting;
            let life = self.members[member].life;
            let micros = self.rng.tail(300, 20_000);
            self.after(micros, Event::LogWritten { member, life });
        }
    }

    pub(crate) fn log_written(&mut self, member: usize, life: u32) {
        let m = &mut self.members[member];
        if m.life != life {
            return;
        }
        let group: Vec<Persist> = m.writing.drain(..m.group).collect();
        m.group = 0;
        m.store.write(&group).expect("memory is writable");
        let number = group.iter().map(|persist| persist.number).max().unwrap_or(0);
        let messages = group.into_iter().flat_map(|persist| persist.then_send).collect();
        self.send_raft(member, messages);
        self.member_step(member, Input::Persisted(number));
        self.write_log(member);
    }

    // ---- messages -------------------------------------------------------------------------------------------

    fn send_raft(&mut self, from: usize, messages: Vec<Message>) {
        for message in messages {
            let to = message.to as usize - 1;
            let (a, b) = (self.member_party(from), self.member_party(to));
            let faulty = self.injector.is_injecting();
            let lost = self.net.is_cut(a, b)
                || self.net.is_cut(a, Party::Control)
                || self.net.is_cut(Party::Control, b)
                || self.members[to].is_down()
                || faulty && self.rng.chance(10);
            self.fold(&(message.from, message.to, message.term, message.index, message.commit));
            self.log(|| format!("    {}{}", show(&message), if lost { " (lost)" } else { "" }));
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.after(5 * MS, Event::SnapshotSent { member: from, to: message.to, arrived: !lost });
            }
            if lost {
                if self.rng.chance(300) {
                    self.after(5 * MS, Event::Unreachable { member: from, to: message.to });
                    if self.setup.tuning.quick_elections {
                        self.end_stream(from, to);
                    }
                }
                continue;
            }
            // Real streams keep order but can break and restart, so raft gets datagram semantics.
            let copies = if faulty && self.rng.chance(10) { 2 } else { 1 };
            for _ in 0..copies {
                let late = if faulty && self.rng.chance(10) { self.rng.below(800 * MS) } else { 0 };
                let delay = late + self.net.delay(a, b, &mut self.rng);
                self.consensus.last_message += 1;
                self.consensus.messages.insert(self.consensus.last_message, message.clone());
                let life = self.members[to].life;
                self.after(delay, Event::RaftArrives { message: self.consensus.last_message, to, life });
            }
        }
    }

    pub(crate) fn raft_arrives(&mut self, message: u64, to: usize, life: u32) {
        let message = self.consensus.messages.remove(&message).expect("a message arrives once");
        if self.members[to].life == life {
            self.deliver_raft(to, message);
        }
    }

    // ---- what is committed ----------------------------------------------------------------------------------

    fn applied(&mut self, member: usize) {
        let core = self.members[member].core.as_ref().expect("it has stepped");
        let machine = core.machine();
        let applied = machine.applied();
        if applied.is_multiple_of(COMPARE_EVERY) && !self.consensus.is_restored() {
            let hash = machine.hash();
            let known = *self.consensus.hashes.entry(applied).or_insert(hash);
            if known != hash {
                return self
                    .fail(Checker::MembersAgree, format!("member {member} differs from another at index {applied}"));
            }
        }
        if applied <= self.committed.applied {
            return;
        }
        let has_new_volume = machine.volumes().keys().any(|id| !self.committed.volumes.contains_key(id));
        let is_kept = |id: &VolumeId| machine.volumes().get(id).is_some_and(|volume| !volume.is_deleted());
        let displaced = self.committed.living().map(|volume| volume.id).filter(|id| has_new_volume && is_kept(id));
        let committed = Committed {
            applied,
            volumes: machine.volumes().clone(),
            catalogues: machine
                .volumes()
                .keys()
                .filter_map(|id| Some((*id, machine.catalogue(*id)?.clone())))
                .collect(),
            aside: self.committed.aside.iter().copied().chain(displaced).collect(),
            gateways: machine.gateways().len(),
            pools: (0..self.setup.nodes).filter(|n| machine.pools_of(NodeId(*n as u64 + 1)).next().is_some()).count(),
        };
        let before = std::mem::replace(&mut self.committed, committed);
        if !self.consensus.is_restored()
            && let Err((checker, what)) = check_progress(&before, &self.committed)
        {
            return self.fail(checker, what);
        }
        self.check_membership(member);
        self.check_definitions(&before);
        displaced.into_iter().for_each(|volume| self.set_aside(volume));
        self.volumes_changed();
        self.follow_catalogues(&before);
        for (volume, mirror, replica) in entered(&before, &self.committed) {
            self.check_entered(volume, mirror, replica);
        }
        for (volume, mirror) in shrunk(&before, &self.committed) {
            let now = self.time.moment();
            let set = self.committed.volumes[&volume].mirrors[mirror].in_sync.clone();
            self.sets.on_shrunk(volume, mirror, now, set);
            self.check_stayed(volume, mirror);
        }
    }

    /// After healing, checks that all members have the same state at the newest index.
    pub(crate) fn check_members_agree(&mut self) {
        let cores = self.members.iter().filter_map(|m| m.core.as_ref());
        let all: Vec<(u64, [u8; 32])> = cores.map(|c| (c.machine().applied(), c.machine().hash())).collect();
        let newest = all.iter().map(|(applied, _)| *applied).max().unwrap_or(0);
        let of_newest: Vec<[u8; 32]> = all.iter().filter(|(a, _)| *a == newest).map(|(_, hash)| *hash).collect();
        if of_newest.iter().any(|hash| *hash != of_newest[0]) {
            self.fail(Checker::MembersAgree, format!("members differ at index {newest}"));
        }
    }
}

/// The replicas of every set, before and after.
fn members<'a>(
    before: &'a Committed,
    after: &'a Committed,
) -> impl Iterator<Item = (VolumeId, usize, &'a [ReplicaId], &'a [ReplicaId])> {
    let both = after.volumes.iter().filter_map(|(id, new)| Some((*id, before.volumes.get(id)?, new)));
    both.flat_map(|(id, old, new)| {
        let sets = old.mirrors.iter().zip(&new.mirrors).enumerate();
        sets.map(move |(i, (was, is))| (id, i, &was.in_sync.members[..], &is.in_sync.members[..]))
    })
}

/// Replicas that were added to a set which keeps some of its earlier replicas.
fn entered(before: &Committed, after: &Committed) -> Vec<(VolumeId, usize, ReplicaId)> {
    let lasting = members(before, after).filter(|(_, _, was, is)| is.iter().any(|r| was.contains(r)));
    lasting.flat_map(|(id, i, was, is)| is.iter().filter(|r| !was.contains(r)).map(move |r| (id, i, *r))).collect()
}

/// Sets that lost some of their replicas and kept others.
fn shrunk(before: &Committed, after: &Committed) -> Vec<(VolumeId, usize)> {
    let fewer = |was: &[ReplicaId], is: &[ReplicaId]| is.len() < was.len() && is.iter().all(|r| was.contains(r));
    members(before, after).filter(|(_, _, was, is)| fewer(was, is)).map(|(id, i, ..)| (id, i)).collect()
}

/// R1: epochs rise. R2: a set changes one version at a time, is never empty, and never leaves its definition.
fn check_progress(before: &Committed, after: &Committed) -> Result<(), (Checker, String)> {
    for (id, new) in &after.volumes {
        for mirror in &new.mirrors {
            let set = &mirror.in_sync;
            if set.version.0 > 0 && set.members.is_empty() && new.state != VolumeState::Deleting {
                return Err((Checker::SetVersions, format!("R2: the in-sync set of mirror {} is empty", mirror.id)));
            }
            if mirror.replicas.len() > MAX_REPLICAS {
                return Err((
                    Checker::Bounds,
                    format!("R11: mirror {} has {} replicas", mirror.id, mirror.replicas.len()),
                ));
            }
        }
        let Some(old) = before.volumes.get(id) else { continue };
        if new.session.epoch < old.session.epoch {
            return Err((Checker::Epochs, format!("R1: the epoch of {} went back to {}", new.name, new.session.epoch)));
        }
        for (was, is) in old.mirrors.iter().zip(&new.mirrors) {
            if is.in_sync.version < was.in_sync.version {
                return Err((
                    Checker::SetVersions,
                    format!("R2: the set of mirror {} went back to version {}", is.id, is.in_sync.version),
                ));
            }
            if is.in_sync.version == was.in_sync.version && is.in_sync != was.in_sync {
                return Err((
                    Checker::SetVersions,
                    format!("R2: the set of mirror {} changed within version {}", is.id, is.in_sync.version),
                ));
            }
        }
    }
    Ok(())
}
