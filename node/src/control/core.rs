//! One member's control plane as a state machine: raft, the replicated metadata and, on the leader, the lease table and
//! the gateways' reports. It has no clock and does no I/O: [`ControlCore::step`] takes the time and an input, and
//! returns outputs for the driver.
//!
//! Each request has a ticket and is answered exactly once, within [`REQUEST_MS`].

use std::collections::{BTreeMap, BTreeSet};

use proto::cluster::*;
use proto::id::*;
use proto::level::{FeatureLevel, Software};
use proto::limits::LEASE_MS;
use proto::mutant::{self, Mutant};
use raft::prelude::Message;
use uuid::Uuid;

use super::lease::{BootMs, LeaseTable};
use super::upgrade::{Versions, init_request};
use crate::metadata::command::{LeaseVerdict, PlannedMirror, PlannedReplica};
use crate::metadata::placement::{place_in, rooms};
use crate::metadata::{Answer, Command, Metadata, Proposal};
use crate::raft::core::{Committed, Output as RaftOutput, Persist, RaftCore};

/// Request timeout. The answer is then [`Refusal::Unavailable`], but the command may still be applied.
pub const REQUEST_MS: u64 = 4_000;
/// An unanswered ReadIndex round is retried after this long. A leader drops them until it has committed an entry of its
/// own term.
const READ_RETRY_MS: u64 = 300;
/// Most pending requests on one member. Further requests are refused as unavailable.
pub const MAX_WAITING: usize = 4096;
/// A member that is silent for this long counts as down.
const DOWN_AFTER_MS: u64 = 1_500;
/// A session report is truncated to this many mirrors, the most that a volume can have.
const MAX_REPORT_MIRRORS: usize = proto::limits::MAX_MIRRORS;

/// Both clocks of this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// CLOCK_BOOTTIME, which times leases.
    pub boot_ms: BootMs,
    /// The wall clock, for display only.
    pub unix_ms: u64,
}

/// Identifies a request until it is answered.
pub type Ticket = u64;

/// A request to the control plane.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Applies a command. Leader only.
    Lead(RequestId, Command),
    /// Applies a command, forwarding it to the leader if necessary.
    Forward(RequestId, Command),
    /// Places and creates a volume. Leader only.
    Create(RequestId, VolumeSpec),
    /// Checks older leases and opens a session. Leader only.
    Open {
        /// Identifies retries of the same request.
        request: RequestId,
        volume: VolumeId,
        /// The new owner.
        gateway: String,
        /// Open even if another gateway's lease may still be valid.
        take_over: bool,
    },
    /// Renews leases. Leader only.
    Renew {
        /// The sessions' owner.
        gateway: String,
        sessions: Vec<SessionRenewal>,
    },
    /// Reads the cluster status through ReadIndex. Leader only.
    Status,
    /// Reads this member's local, possibly stale, status.
    StaleStatus,
    /// A request from a gateway that states its software. Without this wrapper the gateway counts as md99 0.1.0.
    FromGateway(Software, Box<Request>),
}

/// The result of a successful request.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// The command took effect at or before this revision.
    Done(u64),
    /// The volume's current state, and the revision.
    Volume(VolumeInfo, u64),
    /// The new session.
    Opened(OpenedSession),
    /// The new in-sync set, and the revision.
    Set(InSyncSet, u64),
    /// The outcome of each lease renewal.
    Renewed(Renewals),
    /// The cluster status.
    Status(Box<ClusterStatus>),
}

/// An event for [`ControlCore::step`].
#[derive(Debug)]
pub enum Input {
    /// 100 ms have passed.
    Tick,
    /// Unvalidated messages from other members.
    Messages(Vec<Message>),
    /// This [`Persist`] and all earlier ones are durable.
    Persisted(u64),
    /// A new request.
    Request(Ticket, Request),
    /// Messages to this peer were lost.
    Unreachable(u64),
    /// A snapshot for this peer was delivered (`true`) or lost.
    SnapshotSent(u64, bool),
    /// This peer reported its software. The report precedes its messages.
    Software(u64, Software),
}

/// An action for the driver. Actions must be performed in order.
#[derive(Debug)]
pub enum Output {
    /// Send these messages immediately.
    Send(Vec<Message>),
    /// Write and sync this, send its messages, and report [`Input::Persisted`].
    Persist(Box<Persist>),
    /// Answer a request.
    Answer(Ticket, Result<Reply, Refusal>),
    /// The metadata revision, the leader or [`ControlCore::is_confirmed`] has changed.
    Changed,
    /// Log an invalid message from a peer.
    BadMessage(crate::raft::core::BadMessage),
}

/// The log holds something that this program cannot read. The member stops rather than diverge from the others.
#[derive(Debug, thiserror::Error)]
pub enum CoreError {
    /// An unreadable log entry.
    #[error("log entry {index}: {source}")]
    Entry { index: u64, source: crate::metadata::command::BadProposal },
    /// An unreadable snapshot.
    #[error(transparent)]
    Snapshot(#[from] crate::metadata::snapshot::BadSnapshot),
    /// raft-rs did not accept the configuration.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
}

enum Waiting {
    /// Waiting for this request's command to be applied.
    Applied(Uuid),
    /// Waiting for a ReadIndex round that began after the request arrived. `read` is the first such round, and `asked`
    /// is when the latest one was requested.
    Round { read: u64, asked: BootMs, then: AfterRound },
}

#[derive(Clone)]
enum AfterRound {
    Renew { gateway: String, sessions: Vec<(VolumeId, Epoch)> },
    Status,
}

struct Heard {
    at: BootMs,
    up: bool,
    since_unix_ms: Option<u64>,
}

struct Report {
    epoch: Epoch,
    heard_unix_ms: u64,
    report: SessionReport,
}

/// One member's control plane.
pub struct ControlCore {
    id: NodeId,
    definition: ClusterDefinition,
    raft: RaftCore,
    machine: Metadata,
    leases: LeaseTable,
    waiting: BTreeMap<Ticket, (BootMs, Waiting)>,
    by_request: BTreeMap<Uuid, BTreeSet<Ticket>>,
    heard: BTreeMap<u64, Heard>,
    gateways_heard: BTreeMap<String, u64>,
    reports: BTreeMap<VolumeId, Report>,
    leading_since_unix_ms: Option<u64>,
    proposed_init: Option<u64>,
    versions: Versions,
    /// The term in which this member proposed a new cluster's level.
    proposed_level: Option<u64>,
    /// The feature level of the latest snapshot.
    snapshot_level: FeatureLevel,
    /// See [`Self::is_confirmed`]. Set once a command that this process requested has been applied locally.
    is_confirmed: bool,
    shown: (u64, Option<u64>, bool),
    /// Completed ReadIndex rounds, each with the index that must be applied before its reads are answered.
    confirmed: Vec<(u64, u64)>,
}

impl ControlCore {
    /// Creates a member from the log that was loaded into `raft`.
    ///
    /// # Errors
    /// If the log's snapshot is unreadable.
    pub fn new(id: NodeId, definition: ClusterDefinition, raft: RaftCore) -> Result<Self, CoreError> {
        let snapshot = raft.log().latest_snapshot();
        let machine = match snapshot.is_empty() {
            true => Metadata::default(),
            false => Metadata::decode(&snapshot.data)?,
        };
        assert!(machine.applied() == raft.applied(), "snapshot of {} at {}", machine.applied(), raft.applied());
        Ok(Self {
            id,
            versions: Versions::new(id, definition.id),
            proposed_level: None,
            snapshot_level: machine.feature_level(),
            definition,
            raft,
            machine,
            leases: LeaseTable::default(),
            waiting: BTreeMap::new(),
            by_request: BTreeMap::new(),
            heard: BTreeMap::new(),
            gateways_heard: BTreeMap::new(),
            reports: BTreeMap::new(),
            leading_since_unix_ms: None,
            proposed_init: None,
            is_confirmed: false,
            shown: (0, None, false),
            confirmed: Vec::new(),
        })
    }

    /// The locally applied metadata.
    pub fn machine(&self) -> &Metadata {
        &self.machine
    }
    /// The raft voter.
    pub fn raft(&self) -> &RaftCore {
        &self.raft
    }
    /// This member's id.
    pub fn id(&self) -> NodeId {
        self.id
    }
    /// Whether the applied state includes everything committed before this process started. A member starts from its
    /// snapshot, and may learn of a leader long before it has caught up.
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed || mutant::is(Mutant::ActOnOldNews)
    }
    /// The definition that the cluster was formed with.
    pub fn definition(&self) -> &ClusterDefinition {
        &self.definition
    }
    /// Reports that the send queue dropped messages to peer `id`.
    pub fn unreachable(&mut self, id: u64) {
        self.raft.unreachable(id);
    }
    /// Reports that the send queue dropped a snapshot for peer `id`.
    pub fn snapshot_lost(&mut self, id: u64) {
        self.raft.snapshot_sent(id, false);
    }
    /// The final state to persist at a clean shutdown.
    pub fn last_words(&mut self) -> Option<Persist> {
        self.raft.last_words()
    }
    /// The leader's id and control address, if this member knows them.
    pub fn leader(&self) -> Option<(NodeId, String)> {
        let id = NodeId(self.raft.leader()?);
        let known = self.machine.members().get(&id);
        let member = known.or_else(|| self.definition.members.iter().find(|member| member.id == id))?;
        Some((id, member.control_addr.clone()))
    }

    /// Processes one input.
    ///
    /// # Errors
    /// If the member must stop: see [`CoreError`].
    pub fn step(&mut self, now: Now, input: Input, out: &mut Vec<Output>) -> Result<(), CoreError> {
        match input {
            Input::Tick => self.tick(now, out),
            Input::Messages(messages) => {
                for message in messages {
                    self.message(now, message, out);
                }
            }
            Input::Persisted(number) => self.raft.persisted(number),
            Input::Request(ticket, request) => self.request(now, ticket, request, out),
            Input::Unreachable(id) => self.raft.unreachable(id),
            Input::SnapshotSent(id, arrived) => self.raft.snapshot_sent(id, arrived),
            Input::Software(id, software) => self.versions.member_reported(&self.definition, NodeId(id), software),
        }
        self.drain_raft(now, out)
    }

    fn tick(&mut self, now: Now, out: &mut Vec<Output>) {
        let heard = &self.heard;
        self.raft.tick(|id| heard.get(&id).is_some_and(|heard| heard.up));
        self.leases.tick(now.boot_ms);
        for heard in self.heard.values_mut() {
            if heard.up && now.boot_ms.saturating_sub(heard.at) > DOWN_AFTER_MS {
                heard.up = false;
                heard.since_unix_ms = Some(now.unix_ms);
            }
        }
        let late: Vec<Ticket> =
            self.waiting.iter().filter(|(_, (until, _))| *until <= now.boot_ms).map(|(ticket, _)| *ticket).collect();
        for ticket in late {
            let why = match self.raft.leader() {
                Some(_) => "no quorum confirmed the request in time",
                None => "there is no leader",
            };
            self.answer(ticket, Err(Refusal::unavailable(why)), out);
        }
        self.retry_rounds(now);
        self.propose_initial_level();
    }

    fn message(&mut self, now: Now, message: Message, out: &mut Vec<Output>) {
        use raft::eraftpb::MessageType::{MsgPropose, MsgSnapshot};
        let kind = message.get_msg_type();
        let unreadable = match kind {
            // A proposal that this program could not read must not get into the log.
            MsgPropose => message
                .entries
                .iter()
                .any(|entry| Proposal::decode(&entry.data).is_err())
                .then(|| "unreadable proposal".to_owned()),
            // raft-rs cannot undo an accepted snapshot, so check first that it holds the state at its index.
            MsgSnapshot => {
                let snapshot = message.get_snapshot();
                let index = snapshot.get_metadata().index;
                match Metadata::decode(&snapshot.data) {
                    Ok(machine) if machine.applied() == index => None,
                    Ok(machine) => Some(format!("state of index {} in a snapshot of index {index}", machine.applied())),
                    Err(bad) => Some(bad.to_string()),
                }
            }
            _ => None,
        };
        if kind == MsgPropose {
            self.form_first();
        }
        let from = message.from;
        let checked = match unreadable {
            Some(why) => Err(crate::raft::core::BadMessage { from, kind: format!("{kind:?}"), why }),
            None => self.raft.message(message),
        };
        match checked {
            Err(bad) => out.push(Output::BadMessage(bad)),
            Ok(()) => {
                let heard = self.heard.entry(from).or_insert(Heard { at: 0, up: false, since_unix_ms: None });
                heard.at = now.boot_ms;
                if !heard.up {
                    heard.up = true;
                    heard.since_unix_ms = Some(now.unix_ms);
                }
            }
        }
    }

    fn request(&mut self, now: Now, ticket: Ticket, request: Request, out: &mut Vec<Output>) {
        if self.waiting.len() >= MAX_WAITING {
            let why = format!("this member already has {MAX_WAITING} pending requests");
            return out.push(Output::Answer(ticket, Err(Refusal::unavailable(why))));
        }
        let (software, request) = match request {
            Request::FromGateway(software, request) => (software, *request),
            request => (Software::unreported(), request),
        };
        if request == Request::StaleStatus {
            let status = self.status(now, true);
            return out.push(Output::Answer(ticket, Ok(Reply::Status(Box::new(status)))));
        }
        let id = match &request {
            Request::Lead(id, _) | Request::Forward(id, _) | Request::Create(id, _) => Some(*id),
            Request::Open { request, .. } => Some(*request),
            _ => None,
        };
        // An applied answer is final, so any member may return it.
        if let Some(answer) = id.and_then(|id| self.machine.answer(id)).cloned() {
            let reply = self.reply(now, answer);
            // Only this process forwards requests, so the command was applied after the process started.
            self.is_confirmed |= matches!(request, Request::Forward(..));
            return out.push(Output::Answer(ticket, reply));
        }
        if !matches!(request, Request::Forward(..)) {
            if !self.raft.leads() {
                let leader = self.leader().filter(|(id, _)| *id != self.id);
                return out.push(Output::Answer(ticket, Err(Refusal::NotLeader { leader })));
            }
            // Until it has applied an entry of its own term, a leader may lack committed state.
            if self.leases.leading_since().is_none() {
                return out.push(Output::Answer(ticket, Err(Refusal::unavailable("the leader has just been elected"))));
            }
        }
        let outcome = match request {
            Request::Lead(id, command) | Request::Forward(id, command) => self.propose(now, ticket, id, command),
            Request::Create(id, spec) => {
                self.plan(now, id, spec).and_then(|command| self.propose(now, ticket, id, command))
            }
            Request::Open { request, volume, gateway, take_over } => {
                let known = self.machine.volumes().get(&volume);
                let admitted = known.map_or(Ok(()), |known| known.admit_gateway(&gateway, &software));
                admitted.and_then(|()| self.open(now, ticket, request, volume, gateway, take_over))
            }
            Request::Renew { gateway, sessions } => {
                self.versions.gateway_reported(&self.machine, &gateway, software);
                self.renew(now, ticket, gateway, sessions);
                Ok(())
            }
            Request::Status => {
                self.start_round(now, ticket, AfterRound::Status);
                Ok(())
            }
            Request::StaleStatus => unreachable!("answered above"),
            Request::FromGateway(..) => Err(Refusal::invalid("request", "states its software twice")),
        };
        if let Err(refusal) = outcome {
            out.push(Output::Answer(ticket, Err(refusal)));
        }
    }

    fn propose(&mut self, now: Now, ticket: Ticket, request: RequestId, command: Command) -> Result<(), Refusal> {
        if let Command::RaiseFeatureLevel { level } = command {
            self.versions.check_raise(&self.machine, level, |id| self.is_up(id))?;
        }
        self.machine.admit(&command)?;
        self.form_first();
        let proposal = Proposal { request, command };
        let bytes = proposal.encode().map_err(|bad| Refusal::invalid("request", bad))?;
        self.raft.propose(bytes).map_err(Refusal::unavailable)?;
        self.waiting.insert(ticket, (now.boot_ms + REQUEST_MS, Waiting::Applied(request.id)));
        self.by_request.entry(request.id).or_default().insert(ticket);
        Ok(())
    }

    /// Whether this peer was heard recently.
    fn is_up(&self, id: NodeId) -> bool {
        self.heard.get(&id.0).is_some_and(|heard| heard.up)
    }

    /// Places a volume using the applied state. The ids derive from the request id, so a request that is tried on two
    /// leaders creates one volume, whichever plan is applied.
    fn plan(&self, now: Now, request: RequestId, spec: VolumeSpec) -> Result<Command, Refusal> {
        let id = |kind: &str, a: usize, b: usize| Uuid::new_v5(&request.id, format!("{kind} {a} {b}").as_bytes());
        // iSCSI target names are case-insensitive, so initiators of one volume would write to the other. The state
        // machine cannot enforce this, because existing logs may hold such volumes.
        let same = |v: &&VolumeInfo| {
            v.name != spec.name && v.name.eq_ignore_ascii_case(&spec.name) && v.state != VolumeState::Deleting
        };
        if let Some(other) = self.machine.volumes().values().find(same) {
            return Err(Refusal::AlreadyExists { kind: ObjectKind::Volume, name: other.name.clone() });
        }
        // Use nodes that are down only if the others are too few or too full.
        let all = rooms(&self.machine.view(false));
        let mut up = all.clone();
        up.retain(|node, _| *node == self.id || self.is_up(*node));
        let plans = place_in(&spec, &up).or_else(|_| place_in(&spec, &all))?;
        let mirrors = plans.into_iter().enumerate().map(|(m, plan)| PlannedMirror {
            id: MirrorId(id("mirror", m, 0)),
            size: plan.size,
            replicas: plan
                .places
                .into_iter()
                .enumerate()
                .map(|(r, (node, pool))| PlannedReplica { id: ReplicaId(id("replica", m, r)), node, pool })
                .collect(),
        });
        let volume = VolumeId(id("volume", 0, 0));
        Ok(Command::CreateVolume { volume, mirrors: mirrors.collect(), spec, unix_ms: now.unix_ms })
    }

    /// Judges older leases and proposes in one step, so that no renewal comes between (see [`super::lease`]).
    fn open(
        &mut self,
        now: Now,
        ticket: Ticket,
        request: RequestId,
        volume: VolumeId,
        gateway: String,
        take_over: bool,
    ) -> Result<(), Refusal> {
        let known = self.machine.volumes().get(&volume);
        let session = &known.ok_or_else(|| Refusal::not_found(ObjectKind::Volume, volume))?.session;
        let epoch = session.epoch;
        let ended = self.leases.ended(volume, session, now.boot_ms);
        let verdict = LeaseVerdict { term: self.raft.term(), epoch, ended };
        let is_first = self.leases.opening(volume, request.id, epoch);
        let command = Command::OpenSession { volume, gateway, take_over, verdict };
        let proposed = self.propose(now, ticket, request, command);
        // An earlier proposal of the same request may still be applied, so its guard must stay.
        if proposed.is_err() && is_first {
            self.leases.opened(volume, request.id, epoch);
        }
        proposed
    }

    fn renew(&mut self, now: Now, ticket: Ticket, gateway: String, sessions: Vec<SessionRenewal>) {
        if self.machine.gateways().contains_key(&gateway) {
            self.gateways_heard.insert(gateway.clone(), now.unix_ms);
        }
        let mut asked = Vec::new();
        for renewal in sessions {
            let SessionRenewal { volume, epoch, report } = renewal;
            asked.push((volume, epoch));
            let Some(known) = self.machine.volumes().get(&volume) else { continue };
            // The applied state holds only committed entries, so an older epoch is permanently superseded.
            if epoch < known.session.epoch {
                continue;
            }
            if !mutant::is(Mutant::GrantNotNoted) {
                self.leases.received(volume, epoch, now.boot_ms);
            }
            if let Some(mut report) = report.filter(|_| epoch == known.session.epoch) {
                report.mirrors.truncate(MAX_REPORT_MIRRORS);
                self.reports.insert(volume, Report { epoch, heard_unix_ms: now.unix_ms, report });
            }
        }
        self.start_round(now, ticket, AfterRound::Renew { gateway, sessions: asked });
    }

    fn start_round(&mut self, now: Now, ticket: Ticket, then: AfterRound) {
        let read = self.raft.read();
        let round = Waiting::Round { read, asked: now.boot_ms, then };
        self.waiting.insert(ticket, (now.boot_ms + REQUEST_MS, round));
    }

    fn retry_rounds(&mut self, now: Now) {
        let mut is_due = false;
        for (_, waiting) in self.waiting.values_mut() {
            if let Waiting::Round { asked, .. } = waiting
                && now.boot_ms.saturating_sub(*asked) >= READ_RETRY_MS
            {
                (*asked, is_due) = (now.boot_ms, true);
            }
        }
        if is_due {
            // One round serves every request that arrived before it.
            self.raft.read();
        }
    }

    fn answer(&mut self, ticket: Ticket, answer: Result<Reply, Refusal>, out: &mut Vec<Output>) {
        if let Some((_, Waiting::Applied(request))) = self.waiting.remove(&ticket)
            && let Some(tickets) = self.by_request.get_mut(&request)
        {
            tickets.remove(&ticket);
            if tickets.is_empty() {
                self.by_request.remove(&request);
            }
        }
        out.push(Output::Answer(ticket, answer));
    }

    /// Handles raft's outputs until there are none left.
    fn drain_raft(&mut self, now: Now, out: &mut Vec<Output>) -> Result<(), CoreError> {
        loop {
            let mut asked = Vec::new();
            self.raft.outputs(&mut asked);
            if asked.is_empty() {
                break;
            }
            for output in asked {
                match output {
                    RaftOutput::Send(messages) => out.push(Output::Send(messages)),
                    RaftOutput::Persist(persist) => out.push(Output::Persist(persist)),
                    RaftOutput::Restore(bytes) => self.restore(&bytes)?,
                    RaftOutput::Apply(entries) => {
                        self.lead_or_follow(now, out);
                        for entry in entries {
                            self.apply(now, entry, out)?;
                        }
                    }
                    RaftOutput::Read { number, index } => self.confirmed.push((number, index)),
                }
            }
            self.lead_or_follow(now, out);
            // The followers' disks can commit entries before the leader's own disk has them. The leader applies them
            // only after its own write, and reads wait for that.
            let applied = self.machine.applied();
            for (number, index) in self.confirmed.extract_if(.., |(_, index)| *index <= applied).collect::<Vec<_>>() {
                self.finish_round(now, number, index, out);
            }
            // A snapshot at the new level makes an older program stop at start-up, before it opens any replica.
            if self.raft.wants_snapshot() || self.snapshot_level < self.machine.feature_level() {
                self.snapshot_level = self.machine.feature_level();
                let mut compacted = Vec::new();
                self.raft.compact(self.machine.encode(), &mut compacted);
                out.extend(compacted.into_iter().filter_map(|output| match output {
                    RaftOutput::Persist(persist) => Some(Output::Persist(persist)),
                    _ => None,
                }));
            }
        }
        let shows = (self.machine.revision(), self.raft.leader(), self.is_confirmed);
        if self.shown != shows {
            self.shown = shows;
            out.push(Output::Changed);
        }
        Ok(())
    }

    fn lead_or_follow(&mut self, now: Now, out: &mut Vec<Output>) {
        if !self.raft.leads() {
            if self.leases.leading_since().is_some() {
                self.leases.follow();
                self.gateways_heard.clear();
                self.reports.clear();
                self.leading_since_unix_ms = None;
            }
            self.confirmed.clear();
            // ReadIndex rounds end with leadership. Proposed commands may still be applied, so they keep waiting.
            let rounds = self.waiting.iter().filter(|(_, (_, w))| matches!(w, Waiting::Round { .. }));
            let rounds: Vec<Ticket> = rounds.map(|(ticket, _)| *ticket).collect();
            for ticket in rounds {
                let leader = self.leader().filter(|(id, _)| *id != self.id);
                self.answer(ticket, Err(Refusal::NotLeader { leader }), out);
            }
            return;
        }
        // A leader knows all earlier commits only once it has applied an entry of its own term.
        if self.raft.term_of(self.machine.applied()) != Some(self.raft.term()) {
            return;
        }
        if self.leases.leading_since().is_none() {
            self.leading_since_unix_ms = Some(now.unix_ms);
        }
        self.leases.lead(self.raft.term(), now.boot_ms);
        if self.machine.cluster().is_none() {
            self.propose_init();
        }
        self.propose_initial_level();
    }

    /// Makes the leader's own `Init` the first command of a new log, ahead of an `Init` that a member forwards. Only
    /// the leader's marks the cluster as new (see [`super::upgrade`]).
    fn form_first(&mut self) {
        let log = self.raft.log();
        if self.raft.leads() && log.bytes() == 0 && log.latest_snapshot().is_empty() {
            self.propose_init();
        }
    }

    fn propose_init(&mut self) {
        if self.proposed_init != Some(self.raft.term()) {
            let command = Command::Init { definition: self.definition.clone() };
            self.proposed_init = self.propose_own(&Proposal { request: init_request(self.definition.id), command });
        }
    }

    fn propose_initial_level(&mut self) {
        if self.leases.leading_since().is_some()
            && self.proposed_level != Some(self.raft.term())
            && let Some(proposal) = self.versions.initial_level(&self.machine, &self.definition, |id| self.is_up(id))
        {
            self.proposed_level = self.propose_own(&proposal);
        }
    }

    /// Proposes a command that no request waits for. Returns the term if raft accepted it.
    fn propose_own(&mut self, proposal: &Proposal) -> Option<u64> {
        self.raft.propose(proposal.encode().ok()?).ok()?;
        Some(self.raft.term())
    }

    fn restore(&mut self, bytes: &[u8]) -> Result<(), CoreError> {
        self.machine = Metadata::decode(bytes)?;
        self.snapshot_level = self.machine.feature_level();
        Ok(())
    }

    fn apply(&mut self, now: Now, entry: Committed, out: &mut Vec<Output>) -> Result<(), CoreError> {
        let Committed { index, term, data } = entry;
        if data.is_empty() {
            self.machine.apply_empty(index);
            return Ok(());
        }
        let proposal = Proposal::decode(&data).map_err(|source| CoreError::Entry { index, source })?;
        let request = proposal.request.id;
        let (opening, closing) = match &proposal.command {
            Command::OpenSession { volume, verdict, .. } if verdict.term == term => {
                (Some((*volume, verdict.epoch)), None)
            }
            Command::CloseSession { volume, epoch, .. } => (None, Some((*volume, *epoch))),
            _ => (None, None),
        };
        let answer = self.machine.apply(index, term, proposal);
        if let Some((volume, judged)) = opening {
            self.leases.opened(volume, request, judged);
        }
        if self.reports.len() > self.machine.volumes().len() {
            self.reports.retain(|volume, _| self.machine.volumes().contains_key(volume));
        }
        if let Some((volume, epoch)) = closing.filter(|_| answer == Answer::Done) {
            self.leases.closed(volume, epoch);
        }
        for ticket in self.by_request.remove(&request).unwrap_or_default() {
            self.is_confirmed = true;
            let reply = self.reply(now, answer.clone());
            self.answer(ticket, reply, out);
        }
        Ok(())
    }

    /// Builds the reply to a remembered answer from the current state.
    fn reply(&self, now: Now, answer: Answer) -> Result<Reply, Refusal> {
        let revision = self.machine.revision();
        let volume = |id: VolumeId| {
            let found = self.machine.volumes().get(&id).cloned();
            found.ok_or_else(|| Refusal::not_found(ObjectKind::Volume, id))
        };
        match answer {
            Answer::Done => Ok(Reply::Done(revision)),
            Answer::Volume(id) => Ok(Reply::Volume(volume(id)?, revision)),
            Answer::Set(set) => Ok(Reply::Set(set, revision)),
            Answer::Opened { volume: id, epoch, previous, old_ended } => {
                let old_lease_ms = match old_ended {
                    true => 0,
                    false => self.leases.older_lease_ms(id, epoch, false, now.boot_ms),
                };
                let volume = volume(id)?;
                // The request was retried after its session ended, so the volume is no longer as it was opened.
                if volume.session.epoch != epoch || volume.session.owner().is_none() {
                    let gateway = volume.session.owner().unwrap_or_default().to_owned();
                    return Err(Refusal::Superseded { volume: volume.name, gateway, epoch: volume.session.epoch });
                }
                Ok(Reply::Opened(OpenedSession { epoch, volume, old_lease_ms, previous, revision }))
            }
            Answer::Refused(refusal) => Err(refusal),
        }
    }

    fn finish_round(&mut self, now: Now, number: u64, index: u64, out: &mut Vec<Output>) {
        assert!(
            self.machine.applied() >= index,
            "stale read: the quorum confirmed index {index}, but only {} is applied",
            self.machine.applied()
        );
        if self.leases.leading_since().is_none() {
            return;
        }
        let answered = self.waiting.iter().filter_map(|(ticket, (_, waiting))| match waiting {
            Waiting::Round { read, then, .. } if *read <= number => Some((*ticket, then.clone())),
            _ => None,
        });
        let is_settling = self.proposed_level == Some(self.raft.term()) && self.versions.is_unsettled(&self.machine);
        for (ticket, then) in answered.collect::<Vec<_>>() {
            let reply = match then {
                // `init` and `dev up` wait for a status, and must not return before the level is set.
                AfterRound::Status if is_settling => {
                    self.answer(ticket, Err(Refusal::unavailable("the cluster is being formed")), out);
                    continue;
                }
                AfterRound::Status => Reply::Status(Box::new(self.status(now, false))),
                AfterRound::Renew { gateway, sessions } => Reply::Renewed(self.renewals(&gateway, sessions)),
            };
            self.answer(ticket, Ok(reply), out);
        }
    }

    fn renewals(&self, gateway: &str, sessions: Vec<(VolumeId, Epoch)>) -> Renewals {
        let results = sessions.into_iter().map(|(volume, epoch)| {
            let current = self.machine.volumes().get(&volume).map(|volume| &volume.session);
            let granted = current.is_some_and(|current| self.leases.may_grant(volume, epoch, gateway, current));
            let outcome = match granted {
                true => RenewalOutcome::Granted { lease_ms: LEASE_MS },
                false => RenewalOutcome::Refused { current: current.cloned() },
            };
            RenewalResult { volume, epoch, outcome }
        });
        Renewals { results: results.collect(), revision: self.machine.revision() }
    }

    fn status(&self, now: Now, stale: bool) -> ClusterStatus {
        let leads = self.leases.leading_since().is_some();
        let members =
            self.machine.members().values().map(|member| match (member.id == self.id, self.heard.get(&member.id.0)) {
                (true, _) => MemberStatus {
                    id: member.id,
                    up: true,
                    since_unix_ms: None,
                    matched: self.raft.log().last(),
                    software: Some(Software::current()),
                },
                (false, heard) => MemberStatus {
                    id: member.id,
                    up: heard.is_some_and(|heard| heard.up),
                    since_unix_ms: heard.and_then(|heard| heard.since_unix_ms),
                    matched: self.raft.matched(member.id.0),
                    software: self.versions.member(member.id).cloned(),
                },
            });
        let gateways = self.machine.gateways().keys().map(|name| GatewayStatus {
            name: name.clone(),
            heard_unix_ms: self.gateways_heard.get(name).copied(),
            software: self.versions.gateway(name).cloned(),
        });
        let sessions = self.reports.iter().map(|(volume, report)| SessionStatus {
            volume: *volume,
            epoch: report.epoch,
            heard_unix_ms: report.heard_unix_ms,
            report: report.report.clone(),
        });
        ClusterStatus {
            view: self.machine.view(stale),
            stale,
            leader: self.raft.leader().map(NodeId),
            leader_since_unix_ms: self.leading_since_unix_ms,
            term: self.raft.term(),
            applied: self.machine.applied(),
            members: if leads { members.collect() } else { Vec::new() },
            gateways: if leads { gateways.collect() } else { Vec::new() },
            sessions: sessions.collect(),
            answered_by: self.id,
            now_unix_ms: now.unix_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::state::tests::{Bench, VOLUME, definition, gateway, pool, spec};
    use crate::raft::core::CoreConfig;
    use crate::raft::memory_log::MemoryLog;
    use raft::eraftpb::MessageType::{self, *};
    use raft::prelude::{ConfState, Entry, HardState, Snapshot};

    /// Member 1 of three, with a volume that gateway `a` has open. The test plays member 2.
    struct Rig {
        core: ControlCore,
        now: Now,
        /// The number of [`Output::Changed`] seen.
        changes: usize,
        answers: BTreeMap<Ticket, Result<Reply, Refusal>>,
        sent: Vec<Message>,
        tickets: Ticket,
    }

    impl Rig {
        fn new() -> Self {
            let mut bench = Bench::ready();
            bench.open("a", false, true);
            let applied = bench.machine.applied();
            let voters = ConfState { voters: vec![1, 2, 3], ..ConfState::default() };
            let mut snapshot = Snapshot { data: bench.machine.encode().into(), ..Snapshot::default() };
            let metadata = snapshot.mut_metadata();
            (metadata.index, metadata.term) = (applied, 1);
            metadata.set_conf_state(voters.clone());
            let hard_state = HardState { term: 1, commit: applied, ..HardState::default() };
            let log = MemoryLog::load(voters, hard_state, snapshot, vec![], (applied, 1)).unwrap();
            let mut config = CoreConfig::new(1, vec![1, 2, 3], vec![]);
            (config.min_election_tick, config.max_election_tick) = (5, 6);
            (config.snapshot_entries, config.tail_entries) = (16, 4);
            let raft = RaftCore::new(config, log, 7).unwrap();
            Self {
                core: ControlCore::new(NodeId(1), definition(), raft).unwrap(),
                now: Now { boot_ms: 100_000, unix_ms: 5 },
                changes: 0,
                answers: BTreeMap::new(),
                sent: Vec::new(),
                tickets: 0,
            }
        }

        fn leader() -> Self {
            let mut rig = Self::new();
            rig.campaign();
            rig.answer(&[MsgAppend]);
            rig
        }

        fn step(&mut self, input: Input) {
            let mut out = Vec::new();
            self.core.step(self.now, input, &mut out).unwrap();
            for output in out {
                match output {
                    Output::Send(messages) => self.sent.extend(messages),
                    Output::Persist(persist) => {
                        self.sent.extend(persist.then_send);
                        self.step(Input::Persisted(persist.number));
                    }
                    Output::Answer(ticket, answer) => {
                        assert!(self.answers.insert(ticket, answer).is_none(), "{ticket} answered twice");
                    }
                    Output::Changed => self.changes += 1,
                    Output::BadMessage(bad) => panic!("{bad}"),
                }
            }
        }

        fn tick(&mut self, ms: u64) {
            self.now.boot_ms += ms;
            self.step(Input::Tick);
        }

        /// Wins the election. No follower has the new leader's first entry yet.
        fn campaign(&mut self) {
            (0..6).for_each(|_| self.tick(100));
            self.answer(&[MsgRequestPreVote, MsgRequestVote]);
            assert!(self.core.raft().leads());
        }

        /// Member 2 acknowledges every message of these kinds.
        fn answer(&mut self, kinds: &[MessageType]) {
            let asked = |m: &mut Message| m.to == 2 && kinds.contains(&m.get_msg_type());
            loop {
                let asked: Vec<Message> = self.sent.extract_if(.., asked).collect();
                if asked.is_empty() {
                    return;
                }
                self.step(Input::Messages(asked.iter().map(agree).collect()));
            }
        }

        fn ask(&mut self, request: Request) -> Ticket {
            self.tickets += 1;
            self.step(Input::Request(self.tickets, request));
            self.tickets
        }

        fn request(&mut self) -> RequestId {
            RequestId { id: Uuid::from_u128(1 << 64 | u128::from(self.tickets)), since: self.core.machine().applied() }
        }

        /// Commits and applies a command.
        fn done(&mut self, command: Command) {
            let request = self.request();
            let ticket = self.ask(Request::Lead(request, command));
            self.answer(&[MsgAppend]);
            assert!(matches!(self.answers[&ticket], Ok(Reply::Done(_))), "{:?}", self.answers[&ticket]);
        }

        fn open(&mut self, gateway: &str) -> Ticket {
            let request = self.request();
            self.ask(Request::Open { request, volume: VOLUME, gateway: gateway.into(), take_over: false })
        }

        fn renew(&mut self) -> Ticket {
            let sessions = vec![SessionRenewal { volume: VOLUME, epoch: Epoch(1), report: None }];
            self.ask(Request::Renew { gateway: "a".into(), sessions })
        }

        /// Whether the first session's lease was renewed.
        fn is_renewed(&mut self) -> bool {
            let ticket = self.renew();
            self.answer(&[MsgHeartbeat]);
            let Ok(Reply::Renewed(renewals)) = &self.answers[&ticket] else { panic!("{:?}", self.answers[&ticket]) };
            matches!(renewals.results[0].outcome, RenewalOutcome::Granted { .. })
        }

        /// Makes member 2 the leader of `term`. With `entry`, it sends one entry after the last applied one.
        fn follow(&mut self, term: u64, entry: bool) {
            let applied = self.core.machine().applied();
            let log_term = self.core.raft().term_of(applied).unwrap();
            let mut append = Message { from: 2, to: 1, term, index: applied, log_term, ..Message::default() };
            append.commit = applied + u64::from(entry);
            if entry {
                append.entries = vec![Entry { index: applied + 1, term, ..Entry::default() }].into();
            }
            append.set_msg_type(MsgAppend);
            self.step(Input::Messages(vec![append]));
            self.sent.clear();
        }
    }

    #[test]
    fn commands_above_the_cluster_level_never_reach_the_log() {
        let mut rig = Rig::leader();
        let last = rig.core.raft().log().last();
        let pools = vec![Pool { detail: Some(PoolDetail::default()), ..pool(1, "p1", 1 << 30) }];
        let raise = Command::RaiseFeatureLevel { level: FeatureLevel::SUPPORTED };
        for command in [Command::ReportPools { node: NodeId(1), pools }, raise] {
            let request = rig.request();
            let ticket = rig.ask(Request::Lead(request, command));
            assert!(matches!(rig.answers[&ticket], Err(Refusal::Invalid { .. })), "{:?}", rig.answers[&ticket]);
        }
        assert_eq!(rig.core.raft().log().last(), last);
    }

    #[test]
    fn a_member_takes_a_snapshot_when_the_level_rises() {
        let mut rig = Rig::new();
        let index = rig.core.machine().applied();
        let command = Command::RaiseFeatureLevel { level: FeatureLevel(2) };
        let data = Proposal { request: rig.request(), command }.encode().unwrap().into();
        let mut append =
            Message { from: 2, to: 1, term: 2, index, log_term: 1, commit: index + 1, ..Message::default() };
        append.entries = vec![Entry { index: index + 1, term: 2, data, ..Entry::default() }].into();
        append.set_msg_type(MsgAppend);
        rig.step(Input::Messages(vec![append]));
        assert_eq!(rig.core.raft().log().latest_snapshot().data[0], 2);
    }

    #[test]
    fn a_gateway_is_refused_only_below_the_level_of_the_volume() {
        let mut rig = Rig::leader();
        let needed = rig.core.machine().volumes()[&VOLUME].gateway_level();
        for (level, is_admitted) in [(FeatureLevel(needed.0 - 1), false), (needed, true)] {
            let open = Request::Open { request: rig.request(), volume: VOLUME, gateway: "a".into(), take_over: false };
            let ticket = rig.ask(Request::FromGateway(Software { level, ..Software::current() }, Box::new(open)));
            rig.answer(&[MsgAppend]);
            assert_eq!(rig.answers[&ticket].is_ok(), is_admitted, "{:?}", rig.answers[&ticket]);
        }
    }

    fn agree(to: &Message) -> Message {
        let kind = match to.get_msg_type() {
            MsgRequestPreVote => MsgRequestPreVoteResponse,
            MsgRequestVote => MsgRequestVoteResponse,
            MsgAppend => MsgAppendResponse,
            MsgHeartbeat => MsgHeartbeatResponse,
            other => panic!("{other:?}"),
        };
        let index = to.index + to.entries.len() as u64;
        let mut message = Message { from: 2, to: 1, term: to.term, index, ..Message::default() };
        message.context = to.context.clone();
        message.set_msg_type(kind);
        message
    }

    #[test]
    fn a_follower_decides_nothing_and_names_the_leader() {
        let mut rig = Rig::new();
        rig.follow(2, false);
        let create = Request::Create(rig.request(), spec());
        let leader = Some((NodeId(2), "127.0.0.1:2".to_owned()));
        for ticket in [rig.open("a"), rig.renew(), rig.ask(create), rig.ask(Request::Status)] {
            assert_eq!(rig.answers[&ticket], Err(Refusal::NotLeader { leader: leader.clone() }));
        }
    }

    #[test]
    fn a_new_leader_decides_nothing_before_an_entry_of_its_term_is_applied() {
        // The member was a follower for a while, or led in an earlier term.
        for mut rig in [Rig::new(), Rig::leader()] {
            rig.follow(3, true);
            rig.campaign();
            let create = Request::Create(rig.request(), spec());
            for ticket in [rig.open("b"), rig.renew(), rig.ask(create), rig.ask(Request::Status)] {
                let answer = &rig.answers[&ticket];
                assert!(matches!(answer, Err(Refusal::Unavailable { .. })), "{answer:?}");
            }
            rig.answer(&[MsgAppend]);
            let ticket = rig.open("b");
            rig.answer(&[MsgAppend]);
            let answer = &rig.answers[&ticket];
            assert!(
                matches!(answer, Err(Refusal::InUse { .. })),
                "the last leader may just have renewed it: {answer:?}"
            );
        }
    }

    #[test]
    fn volume_name_that_differs_only_in_case_is_refused() {
        let mut rig = Rig::leader();
        let create = Request::Create(rig.request(), VolumeSpec { name: "Tank".into(), ..spec() });
        let ticket = rig.ask(create);
        let exists = Refusal::AlreadyExists { kind: ObjectKind::Volume, name: "tank".into() };
        assert_eq!(rig.answers[&ticket], Err(exists));
    }

    #[test]
    fn replicas_go_to_nodes_that_are_up_if_there_are_enough() {
        let mut rig = Rig::leader();
        for (replicas, expected) in [(2, vec![1, 2]), (3, vec![1, 2, 3])] {
            let spec = VolumeSpec { name: format!("v{replicas}"), replicas, ..spec() };
            let create = Request::Create(rig.request(), spec);
            let ticket = rig.ask(create);
            rig.answer(&[MsgAppend]);
            let Ok(Reply::Volume(volume, _)) = &rig.answers[&ticket] else { panic!("{:?}", rig.answers[&ticket]) };
            let mut nodes: Vec<u64> = volume.mirrors[0].replicas.iter().map(|replica| replica.node.0).collect();
            nodes.sort_unstable();
            assert_eq!(nodes, expected, "3 has never been heard");
        }
    }

    #[test]
    fn session_report_is_dropped_with_its_volume() {
        let mut rig = Rig::leader();
        let report = Some(SessionReport::default());
        let sessions = vec![SessionRenewal { volume: VOLUME, epoch: Epoch(1), report }];
        rig.ask(Request::Renew { gateway: "a".into(), sessions });
        assert_eq!(rig.core.reports.len(), 1);
        rig.done(Command::CloseSession { volume: VOLUME, epoch: Epoch(1), clean: true });
        rig.done(Command::DeleteVolume { volume: VOLUME });
        for node in 1..=3 {
            let replica = ReplicaId(Uuid::from_u128(10 + u128::from(node)));
            rig.done(Command::ReplicaDeleted { node: NodeId(node), replica });
        }
        assert!(rig.core.reports.is_empty());
    }

    #[test]
    fn unreadable_proposal_stays_out_of_the_log() {
        let mut rig = Rig::leader();
        let last = rig.core.raft().log().last();
        let mut proposal = Message { from: 2, to: 1, ..Message::default() };
        proposal.entries = vec![Entry { data: vec![99].into(), ..Entry::default() }].into();
        proposal.set_msg_type(MsgPropose);
        let mut out = Vec::new();
        rig.core.step(rig.now, Input::Messages(vec![proposal]), &mut out).unwrap();
        assert!(out.iter().any(|output| matches!(output, Output::BadMessage(_))));
        assert_eq!(rig.core.raft().log().last(), last);
    }

    #[test]
    fn deposed_leader_redirects_pending_reads_to_the_new_leader() {
        let mut rig = Rig::leader();
        let ticket = rig.renew();
        rig.follow(3, false);
        let leader = Some((NodeId(2), "127.0.0.1:2".to_owned()));
        assert_eq!(rig.answers[&ticket], Err(Refusal::NotLeader { leader }));
    }

    #[test]
    fn renewal_is_refused_while_an_open_is_pending() {
        let mut rig = Rig::leader();
        assert!(rig.is_renewed());
        let ticket = rig.open("b");
        assert!(!rig.is_renewed(), "the open may still be applied");
        rig.answer(&[MsgAppend]);
        assert!(matches!(rig.answers[&ticket], Err(Refusal::InUse { .. })));
        assert!(rig.is_renewed());
        let ticket = rig.open(&"long".repeat(100_000));
        assert!(matches!(rig.answers[&ticket], Err(Refusal::Invalid { .. })));
        assert!(rig.is_renewed(), "it was never proposed");
    }

    #[test]
    fn refused_retry_of_a_pending_open_still_blocks_renewal() {
        let mut rig = Rig::leader();
        let request = rig.request();
        let open = |gateway: &str| Request::Open { request, volume: VOLUME, gateway: gateway.into(), take_over: false };
        let first = rig.ask(open("b"));
        let again = rig.ask(open(&"long".repeat(100_000)));
        assert!(matches!(rig.answers[&again], Err(Refusal::Invalid { .. })));
        assert!(!rig.is_renewed(), "the first may still be applied");
        rig.answer(&[MsgAppend]);
        assert!(rig.answers.contains_key(&first));
        assert!(rig.is_renewed());
    }

    #[test]
    fn open_from_another_term_does_not_clear_the_pending_one() {
        let mut rig = Rig::leader();
        let request = rig.request();
        // An earlier leader proposed this, and forwarded it to the current one.
        let verdict = LeaseVerdict { term: 1, epoch: Epoch(1), ended: false };
        let command = Command::OpenSession { volume: VOLUME, gateway: "b".into(), take_over: false, verdict };
        let data = Proposal { request, command }.encode().unwrap();
        let mut passed_on = Message { from: 2, to: 1, ..Message::default() };
        passed_on.entries = vec![Entry { data: data.into(), ..Entry::default() }].into();
        passed_on.set_msg_type(MsgPropose);
        rig.step(Input::Messages(vec![passed_on]));
        let first = |m: &mut Message| m.to == 2 && m.get_msg_type() == MsgAppend;
        let first: Vec<Message> = rig.sent.extract_if(.., first).map(|m| agree(&m)).collect();
        rig.ask(Request::Open { request, volume: VOLUME, gateway: "b".into(), take_over: false });
        rig.step(Input::Messages(first));
        assert!(!rig.is_renewed(), "the second may still be applied");
        rig.answer(&[MsgAppend]);
        assert!(rig.is_renewed());
    }

    #[test]
    fn open_waits_until_the_last_renewed_lease_expires() {
        use super::super::lease::FULL_LEASE_MS;
        let mut rig = Rig::leader();
        rig.now.boot_ms += FULL_LEASE_MS;
        assert!(rig.is_renewed());
        for (ms, opened) in [(FULL_LEASE_MS - 1, false), (1, true)] {
            rig.now.boot_ms += ms;
            let ticket = rig.open("b");
            rig.answer(&[MsgAppend]);
            assert_eq!(rig.answers[&ticket].is_ok(), opened, "{:?}", rig.answers[&ticket]);
        }
    }

    #[test]
    fn open_does_not_wait_for_the_lease_of_a_closed_session() {
        let mut rig = Rig::leader();
        assert!(rig.is_renewed());
        rig.done(Command::CloseSession { volume: VOLUME, epoch: Epoch(1), clean: true });
        let ticket = rig.open("b");
        rig.answer(&[MsgAppend]);
        let Ok(Reply::Opened(opened)) = &rig.answers[&ticket] else { panic!("{:?}", rig.answers[&ticket]) };
        assert_eq!((opened.epoch, opened.old_lease_ms), (Epoch(2), 0));
    }

    #[test]
    fn changed_is_emitted_when_the_visible_state_changes() {
        let mut rig = Rig::leader();
        let changes = rig.changes;
        rig.tick(100);
        assert!(rig.is_renewed());
        assert_eq!(rig.changes, changes);
        rig.done(Command::CloseSession { volume: VOLUME, epoch: Epoch(1), clean: true });
        assert!(rig.changes > changes);
    }

    #[test]
    fn a_member_is_confirmed_when_a_command_of_its_own_has_been_applied() {
        let mut rig = Rig::leader();
        let command = Command::DeleteVolume { volume: VOLUME };
        let request = rig.request();
        rig.ask(Request::Lead(request, command.clone()));
        assert!(!rig.core.is_confirmed());
        rig.answer(&[MsgAppend]);
        assert!(rig.core.is_confirmed());
        // The same holds if the command was already applied when the member retried it.
        let mut rig = Rig::leader();
        let request = RequestId { id: Uuid::from_u128(1001), since: 0 };
        rig.ask(Request::Lead(request, command.clone()));
        assert!(!rig.core.is_confirmed(), "somebody else's");
        rig.ask(Request::Forward(request, command));
        assert!(rig.core.is_confirmed());
    }

    #[test]
    fn snapshot_is_accepted_only_if_its_state_matches_its_index() {
        let mut rig = Rig::new();
        let mut bench = Bench::ready();
        bench.open("a", false, true);
        bench.ok(Command::RegisterGateway { gateway: gateway("c") });
        for (beyond, taken) in [(1, false), (0, true)] {
            let mut message = Message { from: 2, to: 1, term: 2, ..Message::default() };
            let mut snapshot = rig.core.raft().log().latest_snapshot().clone();
            snapshot.data = bench.machine.encode().into();
            snapshot.mut_metadata().index = bench.machine.applied() + beyond;
            message.set_snapshot(snapshot);
            message.set_msg_type(MsgSnapshot);
            let mut out = Vec::new();
            rig.core.step(rig.now, Input::Messages(vec![message]), &mut out).unwrap();
            assert_eq!(out.iter().any(|output| matches!(output, Output::BadMessage(_))), !taken, "{out:?}");
            assert_eq!(*rig.core.machine() == bench.machine, taken);
        }
    }

    #[test]
    fn log_is_compacted_after_enough_entries() {
        let mut rig = Rig::leader();
        let cut = |rig: &Rig| rig.core.raft().log().latest_snapshot().get_metadata().index;
        let first = cut(&rig);
        (0..20).for_each(|_| rig.done(Command::RegisterGateway { gateway: gateway("a") }));
        assert_eq!(cut(&rig), first + 16);
    }

    #[test]
    fn leader_reports_which_members_are_up_and_since_when() {
        let mut rig = Rig::leader();
        let report = SessionReport::default();
        let sessions = vec![SessionRenewal { volume: VOLUME, epoch: Epoch(1), report: Some(report) }];
        rig.ask(Request::Renew { gateway: "a".into(), sessions });
        let status = |rig: &mut Rig| {
            let ticket = rig.ask(Request::StaleStatus);
            let Ok(Reply::Status(status)) = &rig.answers[&ticket] else { panic!("{:?}", rig.answers[&ticket]) };
            let up = status.members.iter().map(|member| (member.up, member.since_unix_ms)).take(3).collect::<Vec<_>>();
            (up, status.gateways[0].heard_unix_ms, status.sessions.len(), status.leader_since_unix_ms)
        };
        let up = vec![(true, None), (true, Some(5)), (false, None)];
        assert_eq!(status(&mut rig), (up, Some(5), 1, Some(5)));
        (rig.now.boot_ms, rig.now.unix_ms) = (rig.now.boot_ms + DOWN_AFTER_MS + 1, 9);
        rig.step(Input::Tick);
        assert_eq!(status(&mut rig).0[1], (false, Some(9)));
        rig.answer(&[MsgHeartbeat]);
        assert_eq!(status(&mut rig).0[1], (true, Some(9)));
    }

    #[test]
    fn a_quorum_round_may_take_longer_than_a_tick() {
        let mut rig = Rig::leader();
        let ticket = rig.renew();
        let round = std::mem::take(&mut rig.sent);
        (0..2).for_each(|_| rig.tick(100));
        rig.sent = round;
        rig.answer(&[MsgHeartbeat]);
        assert!(matches!(rig.answers.get(&ticket), Some(Ok(Reply::Renewed(_)))));
    }

    #[test]
    fn quorum_round_counts_even_after_later_rounds_were_requested() {
        let mut rig = Rig::leader();
        let ticket = rig.renew();
        let round = std::mem::take(&mut rig.sent);
        (0..4).for_each(|_| rig.tick(READ_RETRY_MS));
        let later = rig.renew();
        rig.sent = round;
        rig.answer(&[MsgHeartbeat]);
        assert!(matches!(rig.answers.get(&ticket), Some(Ok(Reply::Renewed(_)))));
        assert!(!rig.answers.contains_key(&later), "it came after that round had begun");
    }

    #[test]
    fn requests_without_a_quorum_time_out_and_are_bounded() {
        let mut rig = Rig::leader();
        let command = Request::Forward(rig.request(), Command::DeleteVolume { volume: VOLUME });
        rig.ask(command);
        (1..MAX_WAITING).for_each(|_| _ = rig.ask(Request::Status));
        assert!(rig.answers.is_empty());
        let ticket = rig.ask(Request::Status);
        assert!(matches!(rig.answers.remove(&ticket), Some(Err(Refusal::Unavailable { .. }))));
        rig.tick(REQUEST_MS - 1);
        assert!(rig.answers.is_empty());
        rig.tick(1);
        assert_eq!(rig.answers.len(), MAX_WAITING);
        assert!(rig.answers.values().all(|answer| matches!(answer, Err(Refusal::Unavailable { .. }))));
        assert!(rig.core.by_request.is_empty(), "timed-out requests leave no state");
    }

    #[test]
    fn any_member_answers_a_stale_status_locally() {
        for mut rig in [Rig::new(), Rig::leader()] {
            let ticket = rig.ask(Request::StaleStatus);
            let Ok(Reply::Status(status)) = &rig.answers[&ticket] else { panic!("{:?}", rig.answers[&ticket]) };
            assert!(status.stale && status.view.volumes.len() == 1);
        }
    }

    #[test]
    fn renewal_by_a_superseded_session_does_not_block_an_open() {
        let mut rig = Rig::leader();
        let request = rig.request();
        let ticket = rig.ask(Request::Open { request, volume: VOLUME, gateway: "b".into(), take_over: true });
        rig.answer(&[MsgAppend]);
        assert!(matches!(rig.answers[&ticket], Ok(Reply::Opened(_))));
        rig.now.boot_ms += super::super::lease::FULL_LEASE_MS;
        assert!(!rig.is_renewed());
        let ticket = rig.open("a");
        rig.answer(&[MsgAppend]);
        assert!(rig.answers[&ticket].is_ok(), "no lease is valid: {:?}", rig.answers[&ticket]);
    }

    #[test]
    fn new_leader_emits_changed_without_a_metadata_change() {
        let mut rig = Rig::leader();
        let changes = rig.changes;
        let request = rig.request();
        rig.ask(Request::Lead(request, Command::DeleteVolume { volume: VOLUME }));
        rig.answer(&[MsgAppend]);
        assert!(rig.changes > changes, "a refused command also confirms the member");
        let changes = rig.changes;
        rig.follow(3, false);
        assert!(rig.changes > changes, "the relay needs to know the new leader");
    }

    #[test]
    fn member_stays_up_between_messages() {
        let mut rig = Rig::leader();
        rig.tick(100);
        let ticket = rig.ask(Request::StaleStatus);
        let Ok(Reply::Status(status)) = &rig.answers[&ticket] else { panic!("{:?}", rig.answers[&ticket]) };
        assert!(status.members[1].up);
    }

    #[test]
    fn retried_creation_succeeds_after_it_used_the_last_space() {
        let mut rig = Rig::leader();
        let create = Request::Create(rig.request(), VolumeSpec { name: "other".into(), size: 3 << 20, ..spec() });
        let first = rig.ask(create.clone());
        rig.answer(&[MsgAppend]);
        assert!(matches!(rig.answers[&first], Ok(Reply::Volume(..))), "{:?}", rig.answers[&first]);
        let again = rig.ask(create);
        assert_eq!(rig.answers.get(&again), rig.answers.get(&first));
    }

    #[test]
    fn name_of_a_deleted_volume_is_free_in_any_letter_case() {
        let mut rig = Rig::leader();
        rig.done(Command::CloseSession { volume: VOLUME, epoch: Epoch(1), clean: true });
        rig.done(Command::DeleteVolume { volume: VOLUME });
        let create = Request::Create(rig.request(), VolumeSpec { name: "Tank".into(), ..spec() });
        let ticket = rig.ask(create);
        rig.answer(&[MsgAppend]);
        assert!(matches!(rig.answers[&ticket], Ok(Reply::Volume(..))), "{:?}", rig.answers[&ticket]);
    }

    #[test]
    fn take_over_waits_for_leases_that_an_earlier_leader_may_have_granted() {
        let mut rig = Rig::leader();
        rig.now.boot_ms += 1_000;
        let request = rig.request();
        let ticket = rig.ask(Request::Open { request, volume: VOLUME, gateway: "b".into(), take_over: true });
        rig.answer(&[MsgAppend]);
        let Ok(Reply::Opened(opened)) = &rig.answers[&ticket] else { panic!("{:?}", rig.answers[&ticket]) };
        assert_eq!((opened.epoch, opened.old_lease_ms), (Epoch(2), super::super::lease::FULL_LEASE_MS - 1_000));
    }

    #[test]
    fn lost_snapshot_is_sent_again() {
        let mut rig = Rig::leader();
        (0..20).for_each(|_| rig.done(Command::RegisterGateway { gateway: gateway("a") }));
        // Member 3 was away, and the entries that it needs have been compacted.
        let is_sent = |rig: &mut Rig| {
            let term = rig.core.raft().term();
            let mut heard = Message { from: 3, to: 1, term, ..Message::default() };
            heard.set_msg_type(MsgHeartbeatResponse);
            rig.sent.clear();
            rig.step(Input::Messages(vec![heard]));
            rig.sent.iter().any(|m| m.to == 3 && m.get_msg_type() == MsgSnapshot)
        };
        assert!(is_sent(&mut rig));
        let ways: [fn(&mut Rig); 2] = [|rig| rig.core.snapshot_lost(3), |rig| rig.step(Input::SnapshotSent(3, false))];
        for lost in ways {
            assert!(!is_sent(&mut rig), "the snapshot is in flight");
            lost(&mut rig);
            assert!(is_sent(&mut rig));
        }
    }

    #[test]
    fn down_node_gets_no_replica_despite_having_the_most_room() {
        let mut rig = Rig::leader();
        let pools = vec![crate::metadata::state::tests::pool(3, "p1", 8 << 20)];
        rig.done(Command::ReportPools { node: NodeId(3), pools });
        let create = Request::Create(rig.request(), VolumeSpec { name: "two".into(), replicas: 2, ..spec() });
        let ticket = rig.ask(create);
        rig.answer(&[MsgAppend]);
        let Ok(Reply::Volume(volume, _)) = &rig.answers[&ticket] else { panic!("{:?}", rig.answers[&ticket]) };
        let nodes: BTreeSet<u64> = volume.mirrors[0].replicas.iter().map(|replica| replica.node.0).collect();
        assert_eq!(nodes, BTreeSet::from([1, 2]), "3 has never been heard");
    }

    #[test]
    fn retried_open_does_not_return_an_ended_session() {
        let mut rig = Rig::leader();
        rig.done(Command::CloseSession { volume: VOLUME, epoch: Epoch(1), clean: true });
        let request = rig.request();
        let open = Request::Open { request, volume: VOLUME, gateway: "b".into(), take_over: false };
        let first = rig.ask(open.clone());
        rig.answer(&[MsgAppend]);
        assert!(matches!(rig.answers[&first], Ok(Reply::Opened(_))), "{:?}", rig.answers[&first]);
        rig.done(Command::CloseSession { volume: VOLUME, epoch: Epoch(2), clean: true });
        let closed = rig.ask(open.clone());
        assert!(matches!(rig.answers[&closed], Err(Refusal::Superseded { .. })), "{:?}", rig.answers[&closed]);
        rig.open("a");
        rig.answer(&[MsgAppend]);
        let taken = rig.ask(open);
        assert!(matches!(rig.answers[&taken], Err(Refusal::Superseded { .. })), "{:?}", rig.answers[&taken]);
    }

    #[test]
    fn only_the_leader_keeps_reports_and_only_from_registered_gateways() {
        let mut rig = Rig::leader();
        let mirror = MirrorReport {
            mirror: MirrorId::default(),
            replicas: vec![],
            waiting: None,
            in_flight: 0,
            dirty_regions: 0,
        };
        let report = SessionReport { mirrors: vec![mirror; MAX_REPORT_MIRRORS + 1] };
        let sessions = vec![SessionRenewal { volume: VOLUME, epoch: Epoch(1), report: Some(report) }];
        for gateway in ["a", "nobody"] {
            rig.ask(Request::Renew { gateway: gateway.into(), sessions: sessions.clone() });
        }
        assert_eq!(rig.core.gateways_heard.keys().collect::<Vec<_>>(), ["a"]);
        assert_eq!(rig.core.reports[&VOLUME].report.mirrors.len(), MAX_REPORT_MIRRORS);
        rig.follow(3, false);
        assert!(rig.core.gateways_heard.is_empty() && rig.core.reports.is_empty());
    }
}
