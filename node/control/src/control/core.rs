//! One member's control plane as a state machine: raft, the replicated metadata and, on the leader,
//! the lease table and the gateways' reports. It has no clock and does no I/O:
//! [`ControlCore::step`] takes the time and an input, and returns outputs for the driver.
//!
//! Each request has a ticket and is answered exactly once, within [`REQUEST_MS`].

mod backups;
mod hand_over;
mod leadership;
mod members;
mod refill;
mod refusals;
mod released;
mod shares;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use node_metadata::command::{LeaseVerdict, PlannedMirror, PlannedReplica};
use node_metadata::state::LibraryCommand;
use node_metadata::state::api_tokens::ApiTokenCommand;
use node_metadata::state::healing::HealingCommand;
use node_metadata::{Answer, Command, Metadata, Proposal};
use node_raft::core::{Committed, NotProposed, Output as RaftOutput, Persist, RaftCore};
use proto_base::catalogue::{self, Catalogue};
use proto_base::id::*;
use proto_base::mutant::{self, Mutant};
use proto_cluster::check::BadMessage;
use proto_cluster::cluster::*;
use proto_cluster::level::{FeatureLevel, Software};
use proto_cluster::network::Network;
use proto_placement::reachability::is_cut_off_for_data;
use proto_placement::rooms::Rooms;
use proto_placement::verdict::judge;
use raft::prelude::Message;
use uuid::Uuid;

use self::hand_over::HandOvers;
use self::members::is_reconfiguration;
use self::refusals::AppliedRefusals;
pub use self::released::Output;
use self::snapshots::SnapshotLeader;
use super::contacts::Contacts;
use super::lease::{BootMs, Borrowers, LeaseTable};
use super::upgrade::{Versions, init_request};

/// Request timeout. The answer is then [`Refusal::Unavailable`], but the command may still be
/// applied.
pub const REQUEST_MS: u64 = 4_000;
/// An unanswered ReadIndex round is retried after this long. A leader drops them until it has
/// committed an entry of its own term.
const READ_RETRY_MS: u64 = 300;
/// Most pending requests on one member. Further requests are refused as unavailable.
pub const MAX_WAITING: usize = 4096;
/// The time for which one follower campaigns alone after the leader's stream has ended.
#[doc(hidden)]
pub const TURN_MS: u64 = 25;
/// A session report is truncated to this many mirrors, the most that a volume can have.
const MAX_REPORT_MIRRORS: usize = proto_base::limits::MAX_MIRRORS;

/// Both clocks of this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// CLOCK_BOOTTIME, which times leases.
    pub boot_ms: BootMs,
    /// The wall clock, for display and for snapshot schedules and locks.
    pub unix_ms: u64,
}

impl Now {
    /// An earlier moment on the wall clock as it is set now. Ages then stay right when that clock
    /// is stepped.
    fn wall(self, then: BootMs) -> u64 {
        self.unix_ms
            .saturating_sub(self.boot_ms.saturating_sub(then))
    }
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
    /// The same, with only the volume of this name or id and its origin.
    #[doc(hidden)]
    VolumeStatus(String),
    /// Reads this member's local, possibly stale, status.
    StaleStatus,
    /// A request from a gateway that states its software. Without this wrapper the gateway counts
    /// as md99 0.1.0.
    FromGateway(Software, Box<Request>),
    /// A request of the provisioner whose API token has this hash. The command is checked against
    /// that token.
    #[doc(hidden)]
    FromProvisioner(String, Box<Request>),
    /// Checks and applies a request about snapshots or clones. Leader only.
    #[doc(hidden)]
    Snapshot(RequestId, SnapshotRequest),
    /// Purges the first of these entries of the trash for their room. It is refused as unavailable
    /// while the nodes free space. Leader only.
    #[doc(hidden)]
    FreeTrash(Vec<VolumeId>),
    /// Checks and applies a request about backups. Leader only.
    #[doc(hidden)]
    Backup(RequestId, BackupRequest),
    /// A report from the gateway that runs a job. Leader only.
    #[doc(hidden)]
    JobReport(RequestId, JobReport),
    /// Reads a volume's catalogue through ReadIndex. Leader only.
    #[doc(hidden)]
    Catalogue(VolumeId),
    /// The same, but refused unless this is the open session. Its owner must not act on a later
    /// session's change (S3).
    #[doc(hidden)]
    SessionCatalogue(VolumeId, Epoch),
    /// A report on the catalogue from the session `epoch`. Leader only.
    #[doc(hidden)]
    Report {
        request: RequestId,
        volume: VolumeId,
        epoch: Epoch,
        report: catalogue::Report,
    },
}

impl Request {
    /// The id of a request that proposes a command.
    fn id(&self) -> Option<RequestId> {
        match self {
            Self::Lead(id, _)
            | Self::Forward(id, _)
            | Self::Create(id, _)
            | Self::Backup(id, _)
            | Self::JobReport(id, _)
            | Self::Snapshot(id, _)
            | Self::Open { request: id, .. }
            | Self::Report { request: id, .. } => Some(*id),
            _ => None,
        }
    }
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
    /// A volume's catalogue, and the revision.
    #[doc(hidden)]
    Catalogue(Arc<Catalogue>, u64),
    /// The rest of the report's group has not got that far yet. The owner repeats its report at
    /// once.
    #[doc(hidden)]
    Waiting,
}

/// An event for [`ControlCore::step`].
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "control requests are rare")]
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
    /// The stream of messages from this peer has ended.
    #[doc(hidden)]
    Disconnected(u64),
    /// [`TURN_MS`] have passed while [`ControlCore::has_turns`] held.
    #[doc(hidden)]
    Turn,
    /// The member is about to stop, and passes on its leadership.
    #[doc(hidden)]
    HandOver,
    /// The results of the daemons' probes have changed.
    #[doc(hidden)]
    Network(Network),
}

/// An action for the driver. Actions must be performed in order.
#[doc(hidden)]
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "control requests are rare")]
pub enum Action {
    /// Send these messages immediately.
    Send(Vec<Message>),
    /// Write and sync this, send its messages, and report [`Input::Persisted`].
    Persist(Box<Persist>),
    /// Answer a request.
    Answer(Ticket, Result<Reply, Refused>),
    /// The metadata revision, the leader or [`ControlCore::is_confirmed`] has changed.
    Changed,
    /// Log an invalid message from a peer.
    BadMessage(node_raft::core::BadMessage),
}

/// The log holds something that this program cannot read, or that the leader's log contradicts. The
/// member stops rather than diverge from the others.
#[derive(Debug, thiserror::Error)]
pub enum CoreError {
    /// An unreadable log entry.
    #[error("log entry {index}: {source}")]
    Entry {
        index: u64,
        source: node_metadata::command::BadProposal,
    },
    /// An unreadable snapshot.
    #[error(transparent)]
    Snapshot(#[from] node_metadata::snapshot::BadSnapshot),
    /// raft-rs did not accept the configuration.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// The member must start again without its log.
    #[doc(hidden)]
    #[error("the other voters have lost and replaced the last entries of this member's raft log")]
    Forked,
}

enum Waiting {
    /// Waiting for this request's command to be applied.
    Applied(Uuid),
    /// Waiting for a ReadIndex round that began after the request arrived. `read` is the first such
    /// round, and `asked` is when the latest one was requested.
    Round {
        read: u64,
        asked: BootMs,
        then: AfterRound,
    },
    /// Waiting for the other owners of a consistency group.
    Group,
}

#[derive(Clone)]
enum AfterRound {
    Renew {
        gateway: String,
        sessions: Vec<(VolumeId, Epoch)>,
    },
    Status {
        only_volume: Option<String>,
    },
    Catalogue(VolumeId, Option<Epoch>),
}

struct ReceivedReport {
    epoch: Epoch,
    heard: BootMs,
    /// When `report` arrived. Renewals omit a report that has not changed.
    received: BootMs,
    report: SessionReport,
}

/// The facts whose change is reported as [`Action::Changed`].
#[derive(Default, PartialEq, Eq)]
struct Shown {
    revision: u64,
    leader: Option<u64>,
    is_confirmed: bool,
}

/// A completed ReadIndex round.
struct ConfirmedRound {
    number: u64,
    /// The log index that must be applied before the round's reads are answered.
    index: u64,
}

/// One member's control plane.
pub struct ControlCore {
    id: NodeId,
    definition: ClusterDefinition,
    raft: RaftCore,
    machine: Metadata,
    leases: LeaseTable,
    borrowers: Borrowers,
    refusals: AppliedRefusals,
    snapshots: SnapshotLeader,
    waiting: BTreeMap<Ticket, (BootMs, Waiting)>,
    by_request: BTreeMap<Uuid, BTreeSet<Ticket>>,
    contacts: Contacts,
    network: Network,
    hand_overs: HandOvers,
    /// Since when another voter has reached more members than this leader.
    outmatched_since: Option<BootMs>,
    gateways_heard: BTreeMap<String, BootMs>,
    reports: BTreeMap<VolumeId, ReceivedReport>,
    proposed_init: Option<u64>,
    /// The earliest time at which this member asks again for entries that it has lost.
    next_refill_request: BootMs,
    versions: Versions,
    /// The term in which this member proposed a new cluster's level.
    proposed_level: Option<u64>,
    /// The feature level of the latest snapshot.
    snapshot_level: FeatureLevel,
    /// The members or their pools have changed since the latest snapshot. A new member can start
    /// only from a snapshot that lists it, and a restarting node must not reopen a removed pool.
    is_snapshot_outdated: bool,
    /// See [`Self::is_confirmed`]. Set once a command that this process requested has been applied
    /// locally.
    is_confirmed: bool,
    shown: Shown,
    confirmed: Vec<ConfirmedRound>,
}

impl ControlCore {
    /// Creates a member from the log that was loaded into `raft`.
    ///
    /// # Errors
    /// If the log's snapshot is unreadable.
    pub fn new(
        id: NodeId,
        definition: ClusterDefinition,
        raft: RaftCore,
    ) -> Result<Self, CoreError> {
        let snapshot = raft.log().latest_snapshot();
        let machine = if snapshot.is_empty() {
            Metadata::default()
        } else {
            Metadata::decode(&snapshot.data)?
        };
        assert!(
            machine.applied() == raft.applied(),
            "snapshot of {} at {}",
            machine.applied(),
            raft.applied()
        );
        let mut core = Self {
            id,
            is_snapshot_outdated: false,
            versions: Versions::new(id, definition.id),
            proposed_level: None,
            snapshot_level: machine.feature_level(),
            definition,
            raft,
            machine,
            leases: LeaseTable::default(),
            borrowers: Borrowers::default(),
            refusals: AppliedRefusals::default(),
            snapshots: SnapshotLeader::default(),
            waiting: BTreeMap::new(),
            by_request: BTreeMap::new(),
            contacts: Contacts::default(),
            network: Network::default(),
            hand_overs: HandOvers::default(),
            outmatched_since: None,
            gateways_heard: BTreeMap::new(),
            reports: BTreeMap::new(),
            proposed_init: None,
            next_refill_request: 0,
            is_confirmed: false,
            shown: Shown::default(),
            confirmed: Vec::new(),
        };
        core.follow_roster()?;
        Ok(core)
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
    /// Whether the applied state includes everything committed before this process started. A
    /// member starts from its snapshot, and may learn of a leader long before it has caught up.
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
        let member = known.or_else(|| {
            self.definition
                .members
                .iter()
                .find(|member| member.id == id)
        })?;
        Some((id, member.control_addr.clone()))
    }

    /// Processes one input.
    ///
    /// # Errors
    /// If the member must stop: see [`CoreError`].
    #[doc(hidden)]
    pub fn advance(
        &mut self,
        now: Now,
        input: Input,
        out: &mut Vec<Action>,
    ) -> Result<(), CoreError> {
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
            Input::Software(id, software) => {
                self.versions
                    .member_reported(&self.machine, NodeId(id), software)
            }
            Input::Disconnected(id) => {
                self.contacts.on_disconnected(id);
                self.raft.disconnected(id);
            }
            Input::Turn => self.raft.next_turn(),
            Input::HandOver => self.raft.hand_over(|id| self.contacts.is_up(id)),
            Input::Network(network) => self.network = network,
        }
        if self.raft.is_forked() {
            return Err(CoreError::Forked);
        }
        self.drain_raft(now, out)?;
        self.answer_groups(now, out);
        Ok(())
    }

    fn tick(&mut self, now: Now, out: &mut Vec<Action>) {
        self.raft.tick(|id| self.contacts.is_up(id));
        self.leases.tick(now.boot_ms);
        self.contacts.tick(now.boot_ms, self.leases.leading_since());
        for member in self.machine.in_maintenance() {
            self.contacts.forget_outages(member.0);
        }
        self.yield_to_better_leader(now);
        let late: Vec<Ticket> = self
            .waiting
            .iter()
            .filter(|(_, (until, _))| *until <= now.boot_ms)
            .map(|(ticket, _)| *ticket)
            .collect();
        for ticket in late {
            let why = match self.raft.leader() {
                Some(_) => NotReady::NoQuorum,
                None => NotReady::NoLeader,
            };
            self.answer(ticket, Err(why.into()), out);
        }
        self.retry_rounds(now);
        self.request_lost_entries(now);
        self.propose_reconfiguration(now);
        self.propose_initial_level();
        self.drop_lapsed_claims(now);
        self.tick_snapshots(now);
    }

    /// Returns the volumes of silent borrowers to their gateways.
    fn drop_lapsed_claims(&mut self, now: Now) {
        let volumes = self
            .leases
            .leading_since()
            .into_iter()
            .flat_map(|_| self.machine.volumes().values());
        for (volume, client) in self
            .borrowers
            .tick(volumes.filter_map(|it| Some((it.id, it.borrower()?))))
        {
            let name = format!("{client} lapsed at {}", now.boot_ms);
            let request = RequestId::derived(volume.0, &name, self.machine.revision());
            let command = Command::Library(LibraryCommand::DropClaim { volume, client });
            self.propose_own(&Proposal { request, command });
        }
    }

    fn message(&mut self, now: Now, message: Message, out: &mut Vec<Action>) {
        use raft::eraftpb::MessageType::{MsgPropose, MsgSnapshot};
        let kind = message.get_msg_type();
        let mut roster = None;
        let unreadable = match kind {
            // A proposal that this program could not read must not get into the log.
            MsgPropose => message
                .entries
                .iter()
                .any(|entry| {
                    !Proposal::decode(&entry.data)
                        .is_ok_and(|sent| !is_reconfiguration(&sent.command))
                })
                .then(|| "unreadable proposal".to_owned()),
            // raft-rs cannot undo an accepted snapshot, so check first that it holds the state at
            // its index.
            MsgSnapshot => {
                let snapshot = message.get_snapshot();
                let index = snapshot.get_metadata().index;
                match Metadata::decode(&snapshot.data) {
                    Ok(machine) if machine.applied() == index => {
                        roster = machine.roster();
                        None
                    }
                    Ok(machine) => Some(format!(
                        "state of index {} in a snapshot of index {index}",
                        machine.applied()
                    )),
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
            Some(why) => Err(node_raft::core::BadMessage {
                from,
                kind: format!("{kind:?}"),
                why,
            }),
            None => self.raft.message_with_roster(message, roster.as_ref()),
        };
        match checked {
            Err(bad) => out.push(Action::BadMessage(bad)),
            Ok(()) if !self.raft.roster().members.contains(&from) => {}
            Ok(()) => {
                let behind_at = Some(self.raft.matched(from))
                    .filter(|matched| self.raft.leads() && *matched < self.machine.applied());
                self.contacts.on_message(now.boot_ms, from, kind, behind_at);
            }
        }
    }

    fn request(&mut self, now: Now, ticket: Ticket, request: Request, out: &mut Vec<Action>) {
        if self.waiting.len() >= MAX_WAITING {
            return self.answer(
                ticket,
                Err(NotReady::TooManyRequests { most: MAX_WAITING }.into()),
                out,
            );
        }
        let (software, request) = match request {
            Request::FromGateway(software, request) => (software, *request),
            request => (Software::unreported(), request),
        };
        let (provisioner, request) = match request {
            Request::FromProvisioner(hash, request) => (Some(hash), *request),
            request => (None, request),
        };
        if request == Request::StaleStatus {
            let status = self.local_status(now);
            return out.push(Action::Answer(ticket, Ok(Reply::Status(Box::new(status)))));
        }
        // An applied answer is final, so any member may return it.
        if let Some(id) = request.id()
            && let Some(answer) = self.machine.answer(id)
        {
            let reply = self.reply(now, id.id, answer.clone());
            // Only this process forwards requests, so the command was applied after the process
            // started.
            self.is_confirmed |= matches!(request, Request::Forward(..));
            return self.answer(ticket, reply, out);
        }
        if !matches!(request, Request::Forward(..)) {
            if !self.raft.leads() {
                let leader = self.leader().filter(|(id, _)| *id != self.id);
                return self.answer(ticket, Err(Refusal::NotLeader { leader }.into()), out);
            }
            // Until it has applied an entry of its own term, a leader may lack committed state.
            if self.leases.leading_since().is_none() {
                return self.answer(ticket, Err(NotReady::JustElected.into()), out);
            }
        }
        if let Request::Lead(_, Command::Library(LibraryCommand::Claim { client, .. })) = &request {
            self.borrowers.heard(client);
        }
        let snapshotted = match &request {
            Request::Snapshot(_, SnapshotRequest::Create(spec)) => spec.volumes.clone(),
            _ => Vec::new(),
        };
        if let Err(refusal) = self.dispatch(now, ticket, request, software, provisioner, out) {
            let refusal = self.make_room(now, refusal, &snapshotted);
            self.answer(ticket, Err(refusal), out);
        }
    }

    /// Starts a new request that this member may serve. `software` is that of the requesting
    /// gateway, and `provisioner` is the hash of the requester's API token.
    fn dispatch(
        &mut self,
        now: Now,
        ticket: Ticket,
        request: Request,
        software: Software,
        provisioner: Option<String>,
        out: &mut Vec<Action>,
    ) -> Result<(), Refused> {
        let scoped = |command| match provisioner.clone() {
            Some(hash) => Command::ApiTokens(ApiTokenCommand::Provision {
                hash,
                command: Box::new(command),
            }),
            None => command,
        };
        match request {
            // A maintenance open carries no verdict on the lease, and a remote session yields only
            // to one (R3). An ordinary open ends the assignment, so the caretaker closes the volume
            // and gets a new assignment.
            Request::Lead(
                id,
                Command::Healing(HealingCommand::OpenForMaintenance { volume, gateway }),
            ) if self.follows_expired_remote(now, volume, &gateway) => {
                self.open(now, ticket, id, volume, gateway, false)
            }
            Request::Lead(id, command) | Request::Forward(id, command) => {
                self.check_share_gateways(&command)?;
                self.propose(now, ticket, id, scoped(command))
            }
            Request::Create(id, spec) => self
                .plan(now, id, spec)
                .and_then(|command| self.propose(now, ticket, id, scoped(command))),
            Request::Open {
                request,
                volume,
                gateway,
                take_over,
            } => {
                self.borrowers.heard(&gateway);
                let known = self.machine.volumes().get(&volume);
                let admitted =
                    known.map_or(Ok(()), |known| known.check_gateway(&gateway, &software));
                self.versions
                    .gateway_reported(&self.machine, &gateway, software);
                admitted.and_then(|()| self.open(now, ticket, request, volume, gateway, take_over))
            }
            Request::Renew {
                gateway,
                mut sessions,
            } => {
                self.borrowers.heard(&gateway);
                // A volume may have gained a feature, such as an access list, since an older
                // gateway opened it.
                let volumes = self.machine.volumes();
                sessions.retain(|it| {
                    volumes
                        .get(&it.volume)
                        .is_none_or(|it| it.gateway_level() <= software.level)
                });
                self.versions
                    .gateway_reported(&self.machine, &gateway, software);
                self.renew(now, ticket, gateway, sessions);
                Ok(())
            }
            Request::Status => {
                self.start_round(now, ticket, AfterRound::Status { only_volume: None });
                Ok(())
            }
            Request::VolumeStatus(volume) => {
                self.start_round(
                    now,
                    ticket,
                    AfterRound::Status {
                        only_volume: Some(volume),
                    },
                );
                Ok(())
            }
            Request::Snapshot(id, request) => self
                .plan_snapshots(now, id, request)
                .and_then(|command| self.propose(now, ticket, id, scoped(command))),
            Request::FreeTrash(entries) => {
                self.free_oldest(now, entries);
                let reply = self
                    .check_freed(now)
                    .map(|()| Reply::Done(self.machine.revision()));
                self.answer(ticket, reply, out);
                Ok(())
            }
            Request::Backup(id, request) => self
                .plan_backups(now, id, request)
                .and_then(|command| self.propose(now, ticket, id, scoped(command))),
            Request::JobReport(id, report) => self
                .plan_job_report(now, report)
                .and_then(|command| self.propose(now, ticket, id, scoped(command))),
            Request::Catalogue(volume) => {
                self.start_round(now, ticket, AfterRound::Catalogue(volume, None));
                Ok(())
            }
            Request::SessionCatalogue(volume, epoch) => {
                self.start_round(now, ticket, AfterRound::Catalogue(volume, Some(epoch)));
                Ok(())
            }
            Request::Report {
                request,
                volume,
                epoch,
                report,
            } => self.report(now, ticket, request, (volume, epoch), report),
            Request::StaleStatus => unreachable!("the caller has answered it"),
            Request::FromProvisioner(..) => Err(Malformed::TokenTwice.into()),
            Request::FromGateway(..) => Err(Malformed::SoftwareTwice.into()),
        }
    }

    fn propose(
        &mut self,
        now: Now,
        ticket: Ticket,
        request: RequestId,
        command: Command,
    ) -> Result<(), Refused> {
        if let Command::RaiseFeatureLevel { level } = command {
            self.versions
                .check_raise(&self.machine, level, |id| self.is_up(id))?;
        }
        self.machine.check_level(&command)?;
        self.check_eviction(now, &command)?;
        if is_reconfiguration(&command) {
            return Err(Malformed::ChangeOfVoters.into());
        }
        self.form_first();
        let proposal = Proposal { request, command };
        let bytes = proposal
            .encode()
            .map_err(|bad| BadMessage::new("request", bad))?;
        self.raft
            .propose(bytes)
            .map_err(|NotProposed::Dropped| NotReady::ProposalDropped)?;
        self.waiting.insert(
            ticket,
            (now.boot_ms + REQUEST_MS, Waiting::Applied(request.id)),
        );
        self.by_request
            .entry(request.id)
            .or_default()
            .insert(ticket);
        Ok(())
    }

    /// Whether this peer answers and keeps up with the log.
    fn is_up(&self, id: NodeId) -> bool {
        self.contacts.is_up(id.0)
    }

    fn plan(&self, now: Now, request: RequestId, spec: VolumeSpec) -> Result<Command, Refused> {
        let (volume, mirrors) = self.place(request, &spec, &self.machine.rooms())?;
        let spec = VolumeSpec {
            stripes: mirrors.len() as u32,
            ..spec
        };
        Ok(Command::CreateVolume {
            volume,
            mirrors,
            spec,
            unix_ms: now.unix_ms,
        })
    }

    /// Places a volume using the applied state. The ids derive from the request id, so a request
    /// that is tried on two leaders creates one volume, whichever plan is applied.
    fn place(
        &self,
        request: RequestId,
        spec: &VolumeSpec,
        all: &Rooms,
    ) -> Result<(VolumeId, Vec<PlannedMirror>), Refused> {
        let id = |kind: &str, a: usize, b: usize| {
            Uuid::new_v5(&request.id, format!("{kind} {a} {b}").as_bytes())
        };
        // iSCSI target names are case-insensitive, so initiators of one volume would write to the
        // other. The state machine cannot enforce this, because existing logs may hold such
        // volumes.
        let same = |v: &&VolumeInfo| {
            v.name != spec.name && v.name.eq_ignore_ascii_case(&spec.name) && !v.is_deleted()
        };
        if let Some(other) = self.machine.volumes().values().find(same) {
            return Err(Refusal::AlreadyExists {
                kind: ObjectKind::Volume,
                name: other.name.clone(),
            }
            .into());
        }
        // Use nodes that are down or have faulty links only if the others are too few or too full.
        let view = self.machine.view_without_volumes();
        let verdicts = judge(&view, &self.network);
        let plans = self.sparing_trash_in_drill(spec, all, &view.pools, |all| {
            let mut up = all.clone();
            up.retain(|node, _| *node == self.id || self.is_up(*node));
            up.retain(|node, _| !is_cut_off_for_data(&view, &self.network, *node));
            let nodes: Vec<NodeId> = up.keys().copied().collect();
            for preferred in verdicts.preferred_nodes(&view, &nodes, spec.replicas as usize) {
                let mut rooms = up.clone();
                rooms.retain(|node, _| preferred.contains(node));
                if let Ok(plans) = self.machine.place_by_class(spec, &rooms, &rooms, &view) {
                    return Ok(plans);
                }
            }
            self.machine.place_by_class(spec, all, &up, &view)
        })?;
        let mirrors = plans
            .into_iter()
            .enumerate()
            .map(|(m, plan)| PlannedMirror {
                id: MirrorId(id("mirror", m, 0)),
                size: plan.size,
                replicas: plan
                    .places
                    .into_iter()
                    .enumerate()
                    .map(|(r, (node, pool))| PlannedReplica {
                        id: ReplicaId(id("replica", m, r)),
                        node,
                        pool,
                    })
                    .collect(),
            });
        Ok((VolumeId(id("volume", 0, 0)), mirrors.collect()))
    }

    /// Whether `gateway` is the caretaker of a volume whose remote session has lost its lease.
    fn follows_expired_remote(&self, now: Now, volume: VolumeId, gateway: &str) -> bool {
        self.machine.volumes().get(&volume).is_some_and(|known| {
            let session = &known.session;
            known.caretaker() == Some(gateway)
                && session.is_remote()
                && session.owner().is_some()
                && self.leases.ended(volume, session, now.boot_ms)
        })
    }

    /// Judges older leases and proposes in one step, so that no renewal comes between (see
    /// [`super::lease`]).
    fn open(
        &mut self,
        now: Now,
        ticket: Ticket,
        request: RequestId,
        volume: VolumeId,
        gateway: String,
        take_over: bool,
    ) -> Result<(), Refused> {
        let known = self.machine.volumes().get(&volume);
        let known = known.ok_or_else(|| Refused::not_found(ObjectKind::Volume, volume))?;
        self.check_released(now, known)?;
        let take_over =
            take_over || known.export.as_ref() == Some(&gateway) && self.is_handed_over(now, known);
        let session = &known.session;
        let epoch = session.epoch;
        let ended = self.leases.ended(volume, session, now.boot_ms);
        let verdict = LeaseVerdict {
            term: self.raft.term(),
            epoch,
            ended,
        };
        let is_first = self.leases.opening(volume, request.id, epoch);
        let command = Command::OpenSession {
            volume,
            gateway,
            take_over,
            verdict,
        };
        let proposed = self.propose(now, ticket, request, command);
        // An earlier proposal of the same request may still be applied, so its guard must stay.
        if proposed.is_err() && is_first {
            self.leases.opened(volume, request.id, epoch);
        }
        proposed
    }

    fn renew(&mut self, now: Now, ticket: Ticket, gateway: String, sessions: Vec<SessionRenewal>) {
        if self.machine.gateways().contains_key(&gateway) {
            self.gateways_heard.insert(gateway.clone(), now.boot_ms);
        }
        let mut asked = Vec::new();
        for renewal in sessions {
            let SessionRenewal {
                volume,
                epoch,
                report,
            } = renewal;
            asked.push((volume, epoch));
            let Some(known) = self.machine.volumes().get(&volume) else {
                continue;
            };
            // The applied state holds only committed entries, so an older epoch is permanently
            // superseded.
            if epoch < known.session.epoch {
                continue;
            }
            // Another gateway must neither keep this lease alive nor report for it.
            if epoch == known.session.epoch
                && known.session.owner().is_some_and(|owner| owner != gateway)
            {
                continue;
            }
            let is_current = epoch == known.session.epoch;
            // A session that is not applied yet may turn out to have the longest lease.
            let lease_ms = if is_current {
                known.session.lease_ms()
            } else {
                REMOTE_LEASE_MS
            };
            if let Some(mut report) = report
                && is_current
            {
                report.mirrors.truncate(MAX_REPORT_MIRRORS);
                self.reports.insert(
                    volume,
                    ReceivedReport {
                        epoch,
                        heard: now.boot_ms,
                        received: now.boot_ms,
                        report,
                    },
                );
            } else if let Some(known) = self
                .reports
                .get_mut(&volume)
                .filter(|known| known.epoch == epoch)
            {
                known.heard = now.boot_ms;
            }
            if is_current && self.review_owner(now, volume) {
                // The successor may have to wait for this lease, so it is not extended (R3).
                if !mutant::is(Mutant::HandOverExtendsLease) {
                    asked.pop();
                }
            } else if !mutant::is(Mutant::GrantNotNoted) {
                self.leases
                    .received_for(volume, epoch, lease_ms, now.boot_ms);
            }
        }
        self.start_round(
            now,
            ticket,
            AfterRound::Renew {
                gateway,
                sessions: asked,
            },
        );
    }

    fn start_round(&mut self, now: Now, ticket: Ticket, then: AfterRound) {
        let read = self.raft.read();
        let round = Waiting::Round {
            read,
            asked: now.boot_ms,
            then,
        };
        self.waiting
            .insert(ticket, (now.boot_ms + REQUEST_MS, round));
    }

    fn retry_rounds(&mut self, now: Now) {
        let mut is_due = false;
        for (_, waiting) in self.waiting.values_mut() {
            if let Waiting::Round { asked, .. } = waiting
                && now.boot_ms.saturating_sub(*asked) >= READ_RETRY_MS
            {
                *asked = now.boot_ms;
                is_due = true;
            }
        }
        if is_due {
            // One round serves every request that arrived before it.
            self.raft.read();
        }
    }

    fn answer(&mut self, ticket: Ticket, answer: Result<Reply, Refused>, out: &mut Vec<Action>) {
        if let Some((_, Waiting::Applied(request))) = self.waiting.remove(&ticket)
            && let Some(tickets) = self.by_request.get_mut(&request)
        {
            tickets.remove(&ticket);
            if tickets.is_empty() {
                self.by_request.remove(&request);
            }
        }
        let answer = answer.map_err(|refused| {
            let mut explanation = refused.explain();
            explanation.refusal.name_members(|id| {
                self.machine
                    .members()
                    .get(&id)
                    .map(|member| member.name.as_str())
            });
            Refused::from(explanation)
        });
        out.push(Action::Answer(ticket, answer));
    }

    /// Handles raft's outputs until there are none left.
    fn drain_raft(&mut self, now: Now, out: &mut Vec<Action>) -> Result<(), CoreError> {
        loop {
            let mut asked = Vec::new();
            self.raft.outputs(&mut asked);
            if asked.is_empty() {
                break;
            }
            for output in asked {
                match output {
                    RaftOutput::Send(messages) => out.push(Action::Send(messages)),
                    RaftOutput::Persist(persist) => out.push(Action::Persist(persist)),
                    RaftOutput::Restore(bytes) => self.restore(&bytes)?,
                    RaftOutput::Apply(entries) => {
                        self.lead_or_follow(now, out);
                        for entry in entries {
                            self.apply(now, entry, out)?;
                        }
                    }
                    RaftOutput::Read { number, index } => {
                        self.confirmed.push(ConfirmedRound { number, index })
                    }
                }
            }
            self.lead_or_follow(now, out);
            // The followers' disks can commit entries before the leader's own disk has them. The
            // leader applies them only after its own write, and reads wait for that.
            let applied = self.machine.applied();
            for ConfirmedRound { number, index } in self
                .confirmed
                .extract_if(.., |round| round.index <= applied)
                .collect::<Vec<_>>()
            {
                self.finish_round(now, number, index, out);
            }
            // A snapshot at the new level makes an older program stop at start-up, before it opens
            // any replica.
            let is_outdated = std::mem::take(&mut self.is_snapshot_outdated);
            if self.raft.wants_snapshot()
                || is_outdated
                || self.snapshot_level < self.machine.feature_level()
            {
                self.snapshot_level = self.machine.feature_level();
                let mut compacted = Vec::new();
                self.raft.compact(self.machine.encode(), &mut compacted);
                out.extend(compacted.into_iter().filter_map(|output| match output {
                    RaftOutput::Persist(persist) => Some(Action::Persist(persist)),
                    _ => None,
                }));
            }
        }
        let shows = Shown {
            revision: self.machine.revision(),
            leader: self.raft.leader(),
            is_confirmed: self.is_confirmed,
        };
        if self.shown != shows {
            self.shown = shows;
            out.push(Action::Changed);
        }
        Ok(())
    }

    fn lead_or_follow(&mut self, now: Now, out: &mut Vec<Action>) {
        if !self.raft.leads() {
            if self.leases.leading_since().is_some() {
                self.leases.follow();
                self.gateways_heard.clear();
                self.reports.clear();
                self.hand_overs = HandOvers::default();
            }
            self.confirmed.clear();
            // ReadIndex rounds and gatherings end with leadership. Proposed commands may still be
            // applied, so they keep waiting.
            let rounds = self
                .waiting
                .iter()
                .filter(|(_, (_, w))| !matches!(w, Waiting::Applied(_)));
            let rounds: Vec<Ticket> = rounds.map(|(ticket, _)| *ticket).collect();
            for ticket in rounds {
                let leader = self.leader().filter(|(id, _)| *id != self.id);
                self.answer(ticket, Err(Refusal::NotLeader { leader }.into()), out);
            }
            return;
        }
        // A leader knows all earlier commits only once it has applied an entry of its own term.
        if self.raft.term_of(self.machine.applied()) != Some(self.raft.term()) {
            return;
        }
        self.leases.lead(self.raft.term(), now.boot_ms);
        self.lead_snapshots(now);
        if self.machine.cluster().is_none() {
            self.propose_init();
        }
        self.propose_initial_level();
    }

    /// Makes the leader's own `Init` the first command of a new log, ahead of an `Init` that a
    /// member forwards. Only the leader's marks the cluster as new (see [`super::upgrade`]).
    fn form_first(&mut self) {
        let log = self.raft.log();
        if self.raft.leads() && log.bytes() == 0 && log.latest_snapshot().is_empty() {
            self.propose_init();
        }
    }

    fn propose_init(&mut self) {
        if self.proposed_init != Some(self.raft.term()) {
            let command = Command::Init {
                definition: self.definition.clone(),
            };
            self.proposed_init = self.propose_own(&Proposal {
                request: init_request(self.definition.id),
                command,
            });
        }
    }

    fn propose_initial_level(&mut self) {
        if self.leases.leading_since().is_some()
            && self.proposed_level != Some(self.raft.term())
            && let Some(proposal) =
                self.versions
                    .initial_level(&self.machine, &self.definition, |id| self.is_up(id))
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
        self.follow_roster().map(drop)
    }

    fn apply(
        &mut self,
        now: Now,
        entry: Committed,
        out: &mut Vec<Action>,
    ) -> Result<(), CoreError> {
        let Committed { index, term, data } = entry;
        if data.is_empty() {
            self.machine.apply_empty(index);
            return Ok(());
        }
        let proposal =
            Proposal::decode(&data).map_err(|source| CoreError::Entry { index, source })?;
        let request = proposal.request.id;
        let (opening, closing) = match &proposal.command {
            Command::OpenSession {
                volume, verdict, ..
            } if verdict.term == term => (Some((*volume, verdict.epoch)), None),
            Command::CloseSession { volume, epoch, .. } => (None, Some((*volume, *epoch))),
            _ => (None, None),
        };
        let is_membership = matches!(proposal.command, Command::Membership(_));
        let (answer, refused) = self.machine.apply_entry(index, term, proposal);
        if let Some(refused) = refused {
            self.refusals.note(request, refused, &self.machine);
        }
        self.is_snapshot_outdated |=
            self.follow_roster()? || is_membership && answer == Answer::Done;
        if let Some((volume, judged)) = opening {
            self.leases.opened(volume, request, judged);
        }
        if self.reports.len() > self.machine.volumes().len() {
            self.reports
                .retain(|volume, _| self.machine.volumes().contains_key(volume));
            self.hand_overs
                .retain(|volume| self.machine.volumes().contains_key(volume));
        }
        if let Some((volume, epoch)) = closing
            && answer == Answer::Done
        {
            self.leases.closed(volume, epoch);
        }
        for ticket in self.by_request.remove(&request).unwrap_or_default() {
            self.is_confirmed = true;
            let reply = self.reply(now, request, answer.clone());
            self.answer(ticket, reply, out);
        }
        Ok(())
    }

    /// Builds the reply to a remembered answer from the current state.
    fn reply(&self, now: Now, request: Uuid, answer: Answer) -> Result<Reply, Refused> {
        let revision = self.machine.revision();
        let volume = |id: VolumeId| {
            let found = self.machine.volumes().get(&id).cloned();
            found.ok_or_else(|| Refused::not_found(ObjectKind::Volume, id))
        };
        match answer {
            Answer::Done => Ok(Reply::Done(revision)),
            Answer::Volume(id) => Ok(Reply::Volume(volume(id)?, revision)),
            Answer::Set(set) => Ok(Reply::Set(set, revision)),
            Answer::Opened {
                volume: id,
                epoch,
                previous,
                old_ended,
            } => {
                let old_lease_ms = if old_ended {
                    0
                } else {
                    self.leases.older_lease_ms(id, epoch, false, now.boot_ms)
                };
                let volume = volume(id)?;
                // The request was retried after its session ended, so the volume is no longer as it
                // was opened.
                if volume.session.epoch != epoch || volume.session.owner().is_none() {
                    let gateway = volume.session.owner().unwrap_or_default().to_owned();
                    return Err(Refusal::Superseded {
                        volume: volume.name,
                        gateway,
                        epoch: volume.session.epoch,
                    }
                    .into());
                }
                Ok(Reply::Opened(OpenedSession {
                    epoch,
                    volume,
                    old_lease_ms,
                    previous,
                    revision,
                }))
            }
            Answer::Refused(refusal) => Err(self.refusals.explain(request, refusal)),
        }
    }

    fn finish_round(&mut self, now: Now, number: u64, index: u64, out: &mut Vec<Action>) {
        assert!(
            self.machine.applied() >= index,
            "stale read: the quorum confirmed index {index}, but only {} is applied",
            self.machine.applied()
        );
        if self.leases.leading_since().is_none() {
            return;
        }
        let answered = self
            .waiting
            .iter()
            .filter_map(|(ticket, (_, waiting))| match waiting {
                Waiting::Round { read, then, .. } if *read <= number => {
                    Some((*ticket, then.clone()))
                }
                _ => None,
            });
        let is_settling = self.proposed_level == Some(self.raft.term())
            && self.versions.is_unsettled(&self.machine);
        for (ticket, then) in answered.collect::<Vec<_>>() {
            let reply = match then {
                // `init` and `dev up` wait for a status, and must not return before the level is
                // set.
                AfterRound::Status { .. } if is_settling => {
                    self.answer(ticket, Err(NotReady::Forming.into()), out);
                    continue;
                }
                AfterRound::Catalogue(volume, epoch) => {
                    self.answer(ticket, self.catalogue_reply(volume, epoch), out);
                    continue;
                }
                AfterRound::Status { only_volume } => {
                    let view = match only_volume {
                        Some(volume) => self.machine.view_of_volume(&volume),
                        None => self.machine.view(false),
                    };
                    Reply::Status(Box::new(self.status(now, view)))
                }
                AfterRound::Renew { gateway, sessions } => {
                    Reply::Renewed(self.renewals(&gateway, sessions))
                }
            };
            self.answer(ticket, Ok(reply), out);
        }
    }

    fn renewals(&self, gateway: &str, sessions: Vec<(VolumeId, Epoch)>) -> Renewals {
        let results = sessions.into_iter().map(|(volume, epoch)| {
            let current = self
                .machine
                .volumes()
                .get(&volume)
                .map(|volume| &volume.session);
            let outcome = match current
                .filter(|current| self.leases.may_grant(volume, epoch, gateway, current))
            {
                Some(session) => RenewalOutcome::Granted {
                    lease_ms: session.lease_ms(),
                },
                None => RenewalOutcome::Refused {
                    current: current.cloned(),
                },
            };
            RenewalResult {
                volume,
                epoch,
                outcome,
            }
        });
        let results: Vec<_> = results.collect();
        let has_reports = results.iter().all(|result| {
            let is_reported = self
                .reports
                .get(&result.volume)
                .is_some_and(|report| report.epoch == result.epoch);
            is_reported || matches!(result.outcome, RenewalOutcome::Refused { .. })
        });
        Renewals {
            results,
            has_reports,
            revision: self.machine.revision(),
        }
    }

    fn status(&self, now: Now, view: ClusterView) -> ClusterStatus {
        let leads = self.leases.leading_since().is_some();
        let members = self.machine.members().values().map(|member| {
            let id = member.id;
            if id == self.id {
                return MemberStatus {
                    id,
                    up: true,
                    since_unix_ms: None,
                    matched: self.raft.log().last(),
                    software: Some(Software::current()),
                };
            }
            let led_since = self.leases.leading_since();
            let has_left = led_since.is_some_and(|at| self.contacts.has_left_before(id.0, at));
            MemberStatus {
                id,
                up: self.is_up(id) && !has_left,
                since_unix_ms: self.contacts.changed_at(id.0).map(|at| now.wall(at)),
                matched: self.raft.matched(id.0),
                software: self.versions.member(id).cloned(),
            }
        });
        let hosts = self.machine.members().values().filter_map(|member| {
            Some(HostStatus {
                daemon: member.into(),
                clock_ahead_ms: 0,
                reasons: vec![self.contacts.problem(now.boot_ms, member.id.0)?],
            })
        });
        let gateways = self.machine.gateways().keys().map(|name| GatewayStatus {
            name: name.clone(),
            heard_unix_ms: self.gateways_heard.get(name).map(|heard| now.wall(*heard)),
            software: self.versions.gateway(name).cloned(),
        });
        let reports = view
            .volumes
            .iter()
            .filter_map(|volume| self.reports.get_key_value(&volume.id));
        let sessions = reports.map(|(volume, report)| SessionStatus {
            volume: *volume,
            epoch: report.epoch,
            heard_unix_ms: now.wall(report.heard),
            report: report
                .report
                .clone()
                .on_clock(now.wall(report.received))
                .with_names(&view),
        });
        ClusterStatus {
            stale: view.stale,
            leader: self.raft.leader().map(NodeId),
            leader_since_unix_ms: self.leases.leading_since().map(|since| now.wall(since)),
            term: self.raft.term(),
            applied: self.machine.applied(),
            members: if leads { members.collect() } else { Vec::new() },
            gateways: if leads {
                gateways.collect()
            } else {
                Vec::new()
            },
            sessions: sessions.collect(),
            hosts: if leads {
                hosts.collect()
            } else {
                Vec::from_iter(self.own_host())
            },
            builds: BTreeMap::new(),
            network: if leads {
                self.network.clone()
            } else {
                Network::default()
            },
            answered_by: self.id,
            now_unix_ms: now.unix_ms,
            view,
        }
    }
}

#[doc(hidden)]
impl ControlCore {
    /// Whether the followers campaign in turns, so that [`Input::Turn`] is due.
    pub fn has_turns(&self) -> bool {
        self.raft.has_turns()
    }

    /// The status that [`Request::StaleStatus`] gives.
    pub fn local_status(&self, now: Now) -> ClusterStatus {
        self.status(now, self.stale_view())
    }

    /// The local status without volumes and sessions.
    pub fn liveness(&self, now: Now) -> ClusterStatus {
        self.status(now, self.machine.view_with(true, Vec::new()))
    }
}

#[cfg(test)]
mod tests;
