//! The simulated control plane: the driver of each member's control core, with its log writer and
//! its raft messages. `rpc` has the requests of its clients, and `damage` damages its log.

mod damage;
mod rpc;
mod succession;

use std::collections::{BTreeMap, VecDeque};

use node::control::core::{ControlCore, Input, Now, Output, Reply, Request};
use node::control::daemon::voters;
use node::control::identity::{first_state, seed};
use node::raft::core::{CoreConfig, NOT_A_MEMBER, Persist, RaftCore};
use node::raft::log_store::{LogStore, MemoryStore};
use node_raft::promise::Promise;
use proto::cluster::{ClusterDefinition, Member as MemberInfo, Refusal, Role};
use proto::id::NodeId;
use proto::level::Software;
use raft::eraftpb::MessageType;
use raft::prelude::Message;

pub use self::damage::LogDamage;
use self::rpc::Rpcs;
pub(crate) use self::rpc::{Contact, OPERATOR_TICK, Purpose, Rpc};
use self::succession::end_stream;
use crate::checker::Checker;
use crate::env::Env;
use crate::event::Event;
use crate::faults::Injector;
use crate::net::{Net, Party};
use crate::node::data_addr;
use crate::setup::Setup;
use crate::world::{MS, World, cluster_id};

/// One raft tick.
const TICK: u64 = 100 * MS;
/// Snapshots are frequent, so that lagging members need them.
const SNAPSHOT_ENTRIES: u64 = 40;
const TAIL_ENTRIES: u64 = 10;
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
struct Member {
    core: Option<ControlCore>,
    /// The durable log.
    store: MemoryStore,
    /// The log before its last transaction.
    previous: MemoryStore,
    /// The durable promise.
    promise: Promise,
    /// The highest term in which it has voted or acknowledged entries.
    announced_term: u64,
    was_damaged: bool,
    /// Writes queued for the log thread.
    writing: VecDeque<Persist>,
    /// Number of queued writes in the current transaction.
    group: usize,
    /// The process incarnation.
    life: u32,
    last_ticket: u64,
    callers: BTreeMap<u64, Caller>,
    /// A backup of the log and the promise.
    image: Option<(MemoryStore, Promise)>,
}

impl Member {
    /// Commits a transaction to the log, but not yet to the promise.
    fn write_log(&mut self, group: &[Persist]) {
        if group.iter().any(Persist::writes) {
            self.previous = self.store.clone();
        }
        self.store.write(group).expect("memory is writable");
    }

    fn is_down(&self) -> bool {
        self.core.is_none()
    }

    /// The member that it believes to be the leader.
    fn leader(&self) -> Option<usize> {
        self.core
            .as_ref()?
            .leader()
            .map(|(_, addr)| member_of(&addr))
    }

    fn issue_ticket(&mut self, caller: Caller) -> u64 {
        self.last_ticket += 1;
        self.callers.insert(self.last_ticket, caller);
        self.last_ticket
    }
}

/// The raft members, and the messages between them and their clients.
pub struct ControlPlane {
    definition: ClusterDefinition,
    /// Nodes first, then witnesses.
    members: Vec<Member>,
    nodes: usize,
    /// The raft messages in transit.
    messages: BTreeMap<u64, Message>,
    last_message: u64,
    /// Messages that were refused because their sender is not a member.
    refused: u64,
    rpcs: Rpcs,
}

impl ControlPlane {
    pub(crate) fn new(setup: &Setup) -> Self {
        Self {
            definition: definition(setup),
            members: (0..setup.nodes + setup.witnesses)
                .map(|_| Member::default())
                .collect(),
            nodes: setup.nodes,
            messages: BTreeMap::new(),
            last_message: 0,
            refused: 0,
            rpcs: Rpcs::default(),
        }
    }

    pub(crate) fn member_count(&self) -> usize {
        self.members.len()
    }

    /// A member's core, if its process runs.
    pub(crate) fn core(&self, member: usize) -> Option<&ControlCore> {
        self.members[member].core.as_ref()
    }

    /// The cores of the members that run.
    pub(crate) fn cores(&self) -> impl Iterator<Item = &ControlCore> {
        self.members
            .iter()
            .filter_map(|member| member.core.as_ref())
    }

    pub(crate) fn is_down(&self, member: usize) -> bool {
        self.members[member].is_down()
    }

    /// The incarnation of a member's process.
    pub(crate) fn life(&self, member: usize) -> u32 {
        self.members[member].life
    }

    pub(crate) fn has_empty_log(&mut self, member: usize) -> bool {
        let log = self.members[member]
            .store
            .load()
            .expect("memory is readable");
        log.snapshot.is_empty() && log.entries.is_empty()
    }

    /// The number of raft messages, requests and replies in flight.
    pub(crate) fn in_flight(&self) -> usize {
        self.messages.len() + self.rpcs.in_flight()
    }

    /// Issues the ticket for a request of the member's own agent.
    pub(crate) fn agent_ticket(&mut self, member: usize) -> u64 {
        self.members[member].issue_ticket(Caller::Agent)
    }

    pub(crate) fn party(&self, member: usize) -> Party {
        if member < self.nodes {
            Party::Node(member)
        } else {
            Party::Witness(member - self.nodes)
        }
    }

    /// The members that believe they are the leader.
    pub(crate) fn leaders(&self) -> Vec<usize> {
        let leads = |m: &usize| {
            self.members[*m]
                .core
                .as_ref()
                .is_some_and(|core| core.raft().leads())
        };
        (0..self.members.len()).filter(leads).collect()
    }

    /// Keeps a copy of the member's log.
    pub(crate) fn copy_log(&mut self, member: usize) {
        let m = &mut self.members[member];
        m.image = Some((m.store.clone(), m.promise));
    }

    /// The voters and preferred leaders that a member starts with. The first start of a sole
    /// founder seeds its log.
    fn first_voters(&mut self, setup: &Setup, member: usize) -> (Vec<u64>, Vec<u64>) {
        let founders = setup.founders;
        if founders == 1 && member == 0 && self.members[0].life == 0 {
            let machine =
                first_state(&self.definition, None, Vec::new()).expect("a valid definition");
            self.members[0].write_log(&[seed(&machine, 1)]);
        }
        if founders == 0 || founders > 1 && member < founders {
            voters(&self.definition)
        } else {
            Default::default()
        }
    }

    /// Writes everything that is queued in one transaction.
    fn write_log(&mut self, env: &mut Env, member: usize) {
        let waiting = self.members[member].writing.len();
        if waiting > MAX_PERSISTS {
            return env.fail(
                Checker::Bounds,
                format!("R11: {waiting} writes wait for the log of member {member}"),
            );
        }
        if self.members[member].group == 0 && waiting > 0 {
            self.members[member].group = waiting;
            let life = self.members[member].life;
            let micros = env.rng.tail(300, 20_000);
            env.after(micros, Event::LogWritten { member, life });
        }
    }

    fn send_raft(
        &mut self,
        env: &mut Env,
        setup: &Setup,
        net: &Net,
        injector: &Injector,
        from: usize,
        messages: Vec<Message>,
    ) {
        for message in messages {
            let to = message.to as usize - 1;
            let a = self.party(from);
            let b = self.party(to);
            let faulty = injector.is_injecting();
            let lost =
                net.loses_call(a, b) || self.members[to].is_down() || faulty && env.rng.chance(10);
            env.fold(&(
                message.from,
                message.to,
                message.term,
                message.index,
                message.commit,
            ));
            env.log(|| {
                format!(
                    "    {}{}",
                    show(&message),
                    if lost { " (lost)" } else { "" }
                )
            });
            if message.get_msg_type() == MessageType::MsgSnapshot {
                env.after(
                    5 * MS,
                    Event::SnapshotSent {
                        member: from,
                        to: message.to,
                        arrived: !lost,
                    },
                );
            }
            if lost {
                if env.rng.chance(300) {
                    env.after(
                        5 * MS,
                        Event::Unreachable {
                            member: from,
                            to: message.to,
                        },
                    );
                    if setup.tuning.quick_elections {
                        end_stream(env, from, to);
                    }
                }
                continue;
            }
            // Real streams keep order but can break and restart, so raft gets datagram semantics.
            let copies = if faulty && env.rng.chance(10) { 2 } else { 1 };
            for _ in 0..copies {
                let late = if faulty && env.rng.chance(10) {
                    env.rng.below(800 * MS)
                } else {
                    0
                };
                let delay = late + net.delay(a, b, &mut env.rng);
                self.last_message += 1;
                self.messages.insert(self.last_message, message.clone());
                let life = self.members[to].life;
                env.after(
                    delay,
                    Event::RaftArrives {
                        message: self.last_message,
                        to,
                        life,
                    },
                );
            }
        }
    }

    /// After healing, checks that all members have the same state at the newest index.
    pub(crate) fn check_members_agree(&self, env: &mut Env) {
        let all: Vec<(u64, [u8; 32])> = self
            .cores()
            .map(|c| (c.machine().applied(), c.machine().hash()))
            .collect();
        let newest = all.iter().map(|(applied, _)| *applied).max().unwrap_or(0);
        let of_newest: Vec<[u8; 32]> = all
            .iter()
            .filter(|(a, _)| *a == newest)
            .map(|(_, hash)| *hash)
            .collect();
        if of_newest.iter().any(|hash| *hash != of_newest[0]) {
            env.fail(
                Checker::MembersAgree,
                format!("members differ at index {newest}"),
            );
        }
    }
}

/// The members that form the cluster: nodes first, then witnesses.
fn definition(setup: &Setup) -> ClusterDefinition {
    let founders = if setup.founders == 0 {
        setup.nodes + setup.witnesses
    } else {
        setup.founders
    };
    let members = (0..founders).map(|m| MemberInfo {
        id: NodeId(m as u64 + 1),
        name: format!("member-{m}"),
        role: if m < setup.nodes {
            Role::Node
        } else {
            Role::Witness
        },
        control_addr: control_addr(m),
        data_addr: if m < setup.nodes {
            data_addr(m)
        } else {
            String::new()
        },
    });
    ClusterDefinition {
        id: cluster_id(),
        name: "sim".into(),
        members: members.collect(),
    }
}

pub fn control_addr(member: usize) -> String {
    format!("member-{member}:7300")
}

pub fn member_of(addr: &str) -> usize {
    addr.trim_start_matches("member-")
        .trim_end_matches(":7300")
        .parse()
        .expect("an address of ours")
}

fn show(message: &Message) -> String {
    let Message {
        from,
        to,
        term,
        index,
        log_term,
        commit,
        reject,
        ..
    } = message;
    let kind = message.get_msg_type();
    let rejects = if *reject { " reject" } else { "" };
    let entries = message.entries.len();
    format!(
        "{kind:?} {from}->{to} term {term} index {index}/{log_term} commit {commit}{rejects}, {entries} entries"
    )
}

impl World {
    pub fn start_member(&mut self, member: usize) {
        let definition = self.control.definition.clone();
        let (ids, preferred) = self.control.first_voters(&self.setup, member);
        let mut config = CoreConfig::new(member as u64 + 1, ids.clone(), preferred);
        // raft-rs draws its jitter from the thread's random source: a range of one tick leaves it
        // no choice.
        config.min_election_tick = self.env.rng.between(5, 9) as usize;
        config.max_election_tick = config.min_election_tick + 1;
        config.snapshot_entries = SNAPSHOT_ENTRIES;
        config.tail_entries = TAIL_ENTRIES;
        let nonce = self.env.rng.next();
        let m = &mut self.control.members[member];
        let mut loaded = m.store.load().expect("memory is readable");
        m.promise.reconcile(&mut loaded);
        let log = loaded.into_log(&ids).expect("the log fits together");
        let raft = RaftCore::new(config, log, nonce)
            .expect("a configuration that makes sense")
            .with_promise(m.promise);
        if raft.term() < m.announced_term {
            let what = format!("member {member} has forgotten term {}", m.announced_term);
            self.env.fail(Checker::Raft, what);
        }
        m.core = Some(
            ControlCore::new(NodeId(member as u64 + 1), definition, raft)
                .expect("a readable snapshot"),
        );
        m.life += 1;
        let life = m.life;
        let first = self.env.rng.below(TICK);
        self.env.after(first, Event::MemberTick { member, life });
        self.report_software(member);
    }

    /// Kills the process, which loses everything that is not durable. The current log transaction
    /// is all or nothing.
    pub fn kill_member(&mut self, member: usize) {
        self.end_streams(member);
        let durable = self.env.rng.chance(500);
        let m = &mut self.control.members[member];
        if m.core.is_none() {
            return;
        }
        let group: Vec<Persist> = m.writing.drain(..).take(m.group).collect();
        if durable {
            m.write_log(&group);
        }
        m.writing.clear();
        m.group = 0;
        m.core = None;
        m.life += 1;
        m.callers.clear();
    }

    pub(crate) fn witness_starts(&mut self, member: usize, life: u32) {
        if self.control.members[member].life == life && self.control.members[member].is_down() {
            self.start_member(member);
        }
    }

    /// Kills a witness.
    pub fn kill_witness(&mut self, witness: usize) {
        self.env.log(|| format!("witness {witness} is killed"));
        self.env.thaw(Party::Witness(witness));
        self.kill_member(self.setup.nodes + witness);
    }

    /// Restores the log's backup. The process must be down.
    ///
    /// # Panics
    /// The process is running, or there is no backup.
    pub fn restore_log(&mut self, member: usize) {
        let m = &mut self.control.members[member];
        assert!(
            m.core.is_none(),
            "a log is restored under a running process"
        );
        (m.store, m.promise) = m.image.clone().expect("a copy was made");
        m.announced_term = 0;
        self.model.on_voters_restored();
    }

    pub(crate) fn member_tick(&mut self, member: usize, life: u32) {
        if self.control.members[member].life != life {
            return;
        }
        self.env.after(TICK, Event::MemberTick { member, life });
        self.member_step(member, Input::Tick);
        if self.setup.reports_links && self.leaders().contains(&member) {
            self.report_probes(member);
        }
    }

    /// Delivers a remote request, which is answered once.
    fn deliver_rpc(&mut self, member: usize, rpc: u64, attempt: u32, request: Request) {
        let ticket = self.control.members[member].issue_ticket(Caller::Rpc { rpc, attempt });
        self.member_step(member, Input::Request(ticket, request));
    }

    /// The member's clocks.
    pub(crate) fn member_now(&self, member: usize) -> Now {
        Now {
            boot_ms: self.env.clock(self.member_party(member)),
            unix_ms: self.env.now() / MS,
        }
    }

    pub(crate) fn member_step(&mut self, member: usize, input: Input) {
        let now = self.member_now(member);
        let Some(core) = &mut self.control.members[member].core else {
            return;
        };
        let before = core.machine().applied();
        let mut out = Vec::new();
        if let Err(error) = core.step(now, input, &mut out) {
            if core.raft().is_forked() && self.model.are_voters_restored() {
                return self.restart_without_log(member);
            }
            return self
                .env
                .fail(Checker::Raft, format!("member {member} must stop: {error}"));
        }
        if core.machine().applied() != before {
            self.applied(member);
        }
        for output in out {
            match output {
                Output::Send(messages) => self.control.send_raft(
                    &mut self.env,
                    &self.setup,
                    &self.net,
                    &self.injector,
                    member,
                    messages,
                ),
                Output::Persist(persist) => {
                    self.control.members[member].writing.push_back(*persist);
                    self.control.write_log(&mut self.env, member);
                }
                Output::Answer(ticket, answer) => self.member_answers(member, ticket, answer),
                Output::Changed => {
                    if member < self.setup.nodes {
                        self.wake_agent(member);
                    }
                }
                Output::BadMessage(bad) if self.setup.founders > 0 && bad.why == NOT_A_MEMBER => {
                    self.control.refused += 1
                }
                // Only a voter that lost acknowledged entries may see a bad message.
                Output::BadMessage(bad)
                    if self.model.are_voters_restored()
                        || self.control.members[member].was_damaged
                            && bad.kind == "MsgHeartbeat" =>
                {
                    self.env.log(|| format!("member {member}: {bad}"))
                }
                Output::BadMessage(bad) => self
                    .env
                    .fail(Checker::Raft, format!("member {member}: {bad}")),
            }
        }
    }

    fn member_answers(&mut self, member: usize, ticket: u64, answer: Result<Reply, Refusal>) {
        match self.control.members[member].callers.remove(&ticket) {
            Some(Caller::Rpc { rpc, attempt }) => self.control.send_answer(
                &mut self.env,
                &self.net,
                &self.injector,
                member,
                rpc,
                attempt,
                answer,
            ),
            Some(Caller::Agent) => self.agent_answered(member, ticket, answer),
            None => self.env.fail(
                Checker::Answered,
                format!("member {member} answers ticket {ticket} twice"),
            ),
        }
    }

    pub(crate) fn log_written(&mut self, member: usize, life: u32) {
        let m = &mut self.control.members[member];
        if m.life != life {
            return;
        }
        let group: Vec<Persist> = m.writing.drain(..m.group).collect();
        m.group = 0;
        m.write_log(&group);
        for persist in &group {
            m.promise.record(persist);
            for message in &persist.then_send {
                use MessageType::{MsgAppendResponse, MsgRequestVote, MsgRequestVoteResponse};
                if let MsgAppendResponse | MsgRequestVote | MsgRequestVoteResponse =
                    message.get_msg_type()
                {
                    m.announced_term = m.announced_term.max(message.term);
                }
            }
        }
        let number = group
            .iter()
            .map(|persist| persist.number)
            .max()
            .unwrap_or(0);
        let messages = group
            .into_iter()
            .flat_map(|persist| persist.then_send)
            .collect();
        self.control.send_raft(
            &mut self.env,
            &self.setup,
            &self.net,
            &self.injector,
            member,
            messages,
        );
        self.member_step(member, Input::Persisted(number));
        self.control.write_log(&mut self.env, member);
    }

    pub(crate) fn raft_arrives(&mut self, message: u64, to: usize, life: u32) {
        let message = self
            .control
            .messages
            .remove(&message)
            .expect("a message arrives once");
        if self.control.members[to].life == life {
            self.deliver_raft(to, message);
        }
    }

    fn applied(&mut self, member: usize) {
        let machine = self.control.core(member).expect("it has stepped").machine();
        let Some(commit) = self
            .model
            .commit(&mut self.env, &self.setup, member, machine)
        else {
            return;
        };
        self.operator.check_membership(
            &mut self.env,
            &self.setup,
            &mut self.counters,
            &mut self.control,
            member,
        );
        if let Some(volume) = commit.displaced {
            self.snapshots
                .set_aside(&self.setup, &self.injector, volume);
        }
        for volume in self.model.follow_commit(
            &mut self.env,
            &mut self.counters,
            &mut self.replicas,
            &self.gateways,
            commit,
        ) {
            self.work.on_rollback(volume);
        }
    }

    /// Tells a member the founders' software, so that a fixed cluster reaches the newest feature
    /// level.
    pub(crate) fn report_software(&mut self, member: usize) {
        let Setup {
            resizes,
            remote,
            reservations,
            moves,
            pair,
            nvme,
            ..
        } = self.setup;
        let is_needed = resizes
            || remote
            || reservations
            || moves
            || pair
            || nvme
            || self.setup.partitions
            || self.setup.snapshots.is_some();
        let count = if is_needed && self.setup.founders == 0 {
            self.control.members.len()
        } else {
            self.setup.founders
        };
        for id in 1..=count as u64 {
            self.member_step(member, Input::Software(id, Software::current()));
        }
    }

    /// Delivers a message, and checks that it is refused if the receiver knows that its sender has
    /// been removed.
    fn deliver_raft(&mut self, to: usize, message: raft::prelude::Message) {
        let from = NodeId(message.from);
        let refused = self.control.refused;
        let is_removed = self.control.members[to]
            .core
            .as_ref()
            .is_some_and(|core| core.machine().is_removed(from));
        self.member_step(to, Input::Messages(vec![message]));
        if is_removed && self.control.refused == refused {
            self.env.fail(
                Checker::Removed,
                format!("member {to} accepts a message from removed member {from}"),
            );
        }
    }
}
