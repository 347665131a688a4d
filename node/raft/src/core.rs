//! raft-rs as a state machine without clock or I/O.
//!
//! # Ordering
//!
//! The core returns a list of [`Output`]s, which the driver must carry out in order. A [`Persist`]
//! carries the messages that depend on it, such as votes and acknowledgements. They are sent
//! *after* it is durable, and [`RaftCore::persisted`] gets its number before any reply. Messages in
//! [`Output::Send`] depend on nothing that is still being written; a leader may replicate entries
//! while it writes them. A crash between two outputs therefore breaks no promise.
//!
//! A change of the commit index alone is not persisted, because a restarted voter learns it from
//! the others.
//!
//! # Snapshots
//!
//! The applied state is stored only as snapshots. After [`CoreConfig::snapshot_entries`] applied
//! entries, a snapshot is persisted and the log is truncated. A short tail is kept, so that a
//! follower that lags slightly needs no snapshot. A restart loads the snapshot and applies the log
//! again as it is committed.

mod forks;
mod losses;
mod members;
mod slow_disks;
mod succession;

use std::collections::BTreeSet;

use proto_base::mutant::{self, Mutant};
use raft::prelude::*;
use raft::{StateRole, Storage};

pub use self::members::NOT_A_MEMBER;
use self::slow_disks::HANGS;
use self::succession::Succession;
use super::memory_log::MemoryLog;
use super::promise::Promise;
use super::roster::Roster;

/// Longest log entry that is accepted from a peer.
const MAX_ENTRY: usize = 1 << 20;
/// Maximum entries in an accepted message.
const MAX_MESSAGE_ENTRIES: usize = 16 << 10;
/// Maximum bytes of uncommitted proposals on a leader. Further proposals are dropped, and their
/// senders retry.
const MAX_UNCOMMITTED: u64 = 16 << 20;
/// A snapshot is also taken after this many bytes of entries.
const SNAPSHOT_BYTES: usize = 8 << 20;

/// After this many ticks without a leader, voters stop favouring the preferred candidates.
const PREFERRED_TICKS: u64 = 30;
/// The most entries that the target of a transfer may lack. They are sent first, while proposals
/// wait.
const BEHIND: u64 = 16;

/// A voter's configuration.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// Its own id.
    pub id: u64,
    /// The voters until [`RaftCore::reconfigure`] is called. With none, the member waits for a
    /// leader's snapshot.
    pub voters: Vec<u64>,
    /// Voters that should lead, given a choice (witnesses).
    pub preferred: Vec<u64>,
    /// Minimum election timeout in ticks.
    pub min_election_tick: usize,
    /// Exclusive maximum of the election timeout. The simulator sets it to the minimum plus one, to
    /// remove randomness.
    pub max_election_tick: usize,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_tick: usize,
    /// Applied entries between snapshots.
    pub snapshot_entries: u64,
    /// Entries before a snapshot that are kept in the log.
    pub tail_entries: u64,
}

impl CoreConfig {
    /// The default timing. With 100 ms ticks, elections start after 0.5 to 1 s.
    pub fn new(id: u64, voters: Vec<u64>, preferred: Vec<u64>) -> Self {
        Self {
            id,
            voters,
            preferred,
            min_election_tick: 5,
            max_election_tick: 10,
            heartbeat_tick: 2,
            snapshot_entries: 4096,
            tail_entries: 512,
        }
    }
}

/// A log write, and the messages to send once it is durable.
#[derive(Clone, Debug, Default)]
pub struct Persist {
    /// A rising number, to be reported when this write and all earlier ones are durable. 0 needs no
    /// report.
    pub number: u64,
    /// A snapshot from the leader: it replaces the whole log, before `entries` are appended.
    pub install: Option<Snapshot>,
    /// Consecutive entries, which replace the log from the first one's index on.
    pub entries: Vec<Entry>,
    /// Term, vote and commit.
    pub hard_state: Option<HardState>,
    /// A local snapshot, and the index and term up to which the log may then be truncated.
    pub compact: Option<(Snapshot, (u64, u64))>,
    /// To be sent once all this is durable.
    pub then_send: Vec<Message>,
}

impl Persist {
    /// Whether there is anything to write, rather than only messages to send in order.
    pub fn writes(&self) -> bool {
        self.install.is_some()
            || !self.entries.is_empty()
            || self.hard_state.is_some()
            || self.compact.is_some()
    }
}

/// A committed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// Its index.
    pub index: u64,
    /// The term of the leader that appended it.
    pub term: u64,
    /// Empty for the entry with which a leader begins its term.
    pub data: Vec<u8>,
}

/// An action for the driver. Actions must be carried out in order.
#[derive(Clone, Debug)]
pub enum Output {
    /// Send at once.
    Send(Vec<Message>),
    /// Write, make durable, send, report.
    Persist(Box<Persist>),
    /// Replace the state machine with this snapshot.
    Restore(Vec<u8>),
    /// Apply, in order.
    Apply(Vec<Committed>),
    /// The read with this number may be answered once this index is applied.
    Read {
        /// From [`RaftCore::read`].
        number: u64,
        /// The commit index that the quorum confirmed.
        index: u64,
    },
}

/// An invalid message. It was dropped, unless it revealed that this voter has lost entries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("raft message {kind} from {from}: {why}")]
pub struct BadMessage {
    /// The claimed sender.
    pub from: u64,
    /// Its type.
    pub kind: String,
    /// What is wrong.
    pub why: String,
}

/// Why a proposal was not appended or passed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotProposed {
    /// There is no leader, leadership is being handed over, or too much is uncommitted.
    #[error("no leader accepts proposals at the moment")]
    Dropped,
}

/// One voter.
pub struct RaftCore {
    node: RawNode<MemoryLog>,
    config: CoreConfig,
    roster: Roster,
    /// Whether `roster` came from the log rather than from `config`.
    is_dynamic: bool,
    /// Number of persists that have not been reported yet.
    outstanding: u64,
    /// The persist with a snapshot from the leader that is not durable yet.
    installing: Option<u64>,
    applied: u64,
    last_read: u64,
    /// Distinguishes our read requests from those before a restart.
    nonce: u64,
    ticks_leading: u64,
    /// Ticks since it last knew a leader.
    ticks_leaderless: u64,
    /// The last term in which it knew a leader, or the one in which it started.
    last_led_term: u64,
    /// Ticks since the current log write started or last made progress.
    ticks_writing: u64,
    unwritten_commit: bool,
    /// Set if a heartbeat has revealed that this voter lost acknowledged entries: the term of that
    /// leader, and the last committed index that the voter had acknowledged.
    lost: (u64, u64),
    /// As of the last [`Persist`].
    promise: Promise,
    /// Ticks for which it still ignores its peers, because it has forgotten its term.
    quarantine_ticks: usize,
    is_forked: bool,
    succession: Option<Succession>,
    /// The peers whose streams have ended since their last messages.
    disconnected: BTreeSet<u64>,
}

impl RaftCore {
    /// Creates a voter from its loaded log. The state machine must be at the log's snapshot.
    /// `nonce` must differ between starts.
    ///
    /// # Errors
    /// raft-rs refuses the configuration.
    pub fn new(config: CoreConfig, log: MemoryLog, nonce: u64) -> raft::Result<Self> {
        let applied = log.latest_snapshot().get_metadata().index;
        let settings = Config {
            id: config.id,
            election_tick: config.min_election_tick,
            min_election_tick: config.min_election_tick,
            max_election_tick: config.max_election_tick,
            heartbeat_tick: config.heartbeat_tick,
            applied,
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 64,
            check_quorum: true,
            pre_vote: true,
            priority: i64::from(config.preferred.contains(&config.id)),
            max_uncommitted_size: MAX_UNCOMMITTED,
            max_committed_size_per_ready: 4 << 20,
            ..Config::default()
        };
        let node = RawNode::new(&settings, log, &super::logger::logger())?;
        Ok(Self {
            last_led_term: node.raft.term,
            node,
            roster: Roster::fixed(&config.voters, &config.preferred),
            is_dynamic: false,
            config,
            outstanding: 0,
            installing: None,
            applied,
            last_read: 0,
            nonce,
            ticks_leading: 0,
            ticks_leaderless: 0,
            ticks_writing: 0,
            unwritten_commit: false,
            lost: (0, 0),
            promise: Promise::default(),
            quarantine_ticks: 0,
            is_forked: false,
            succession: None,
            disconnected: BTreeSet::new(),
        })
    }

    /// Whether this voter leads.
    pub fn leads(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }
    /// The leader, as far as this voter knows.
    pub fn leader(&self) -> Option<u64> {
        Some(self.node.raft.leader_id).filter(|id| *id != 0)
    }
    /// The term.
    pub fn term(&self) -> u64 {
        self.node.raft.term
    }
    /// The last entry handed to the driver for applying.
    pub fn applied(&self) -> u64 {
        self.applied
    }
    /// Whether an entry of the current term is committed. Until then, a leader's commit index may
    /// lag.
    pub fn committed_in_term(&self) -> bool {
        self.node.raft.commit_to_current_term()
    }
    /// The term of this entry, where the log still knows it.
    pub fn term_of(&self, index: u64) -> Option<u64> {
        self.log().term(index).ok()
    }
    /// On a leader: the last index that voter `id` is known to have.
    pub fn matched(&self, id: u64) -> u64 {
        self.node
            .raft
            .prs()
            .get(id)
            .map_or(0, |progress| progress.matched)
    }
    /// The log.
    pub fn log(&self) -> &MemoryLog {
        self.node.store()
    }

    /// A tick has passed.
    pub fn tick(&mut self, heard_lately: impl Fn(u64) -> bool) {
        self.quarantine_ticks = self.quarantine_ticks.saturating_sub(1);
        // Before a campaign, raft-rs scans the entries that it considers unapplied. Until an
        // installed snapshot is durable, those entries are gone, and raft-rs would panic.
        if self.installing.is_some() || self.must_not_campaign() {
            return;
        }
        if !self.has_turns() {
            self.succession = None;
        }
        if self.leader().is_some() {
            self.last_led_term = self.term();
        }
        if !self.waits_for_disks() {
            self.node.tick();
        }
        self.forget_silent_leader();
        self.ticks_leaderless = if self.leader().is_none() {
            self.ticks_leaderless + 1
        } else {
            0
        };
        self.prefer(heard_lately);
    }

    /// Whether this member follows a leader that it has heard since the last tick.
    #[doc(hidden)]
    pub fn has_just_heard_leader(&self) -> bool {
        !self.leads() && self.leader().is_some() && self.node.raft.election_elapsed == 0
    }

    /// Periodically transfers leadership to a preferred voter that has caught up, so that losing a
    /// storage node costs no election. A leader whose disk hangs transfers to any voter, because it
    /// cannot confirm a lease before it has applied what the others have committed. So does a
    /// leader that is about to lose its vote.
    fn prefer(&mut self, heard_lately: impl Fn(u64) -> bool) {
        const AFTER: u64 = 10;
        const AGAIN: u64 = 10;
        self.ticks_leading = if self.leads() {
            self.ticks_leading + 1
        } else {
            0
        };
        self.ticks_writing = if self.outstanding == 0 {
            0
        } else {
            self.ticks_writing + 1
        };
        let turn = |ticks: u64, after| ticks >= after && (ticks - after).is_multiple_of(AGAIN);
        // Its own vote is unavailable too, so the others must form a quorum.
        let own = self.config.id;
        let roster = &self.roster;
        let hangs = self.leads()
            && turn(self.ticks_writing, HANGS)
            && roster.is_quorum(|id| id != own && heard_lately(id));
        let prefers = turn(self.ticks_leading, AFTER) && !roster.preferred.contains(&own);
        if !(hangs || prefers) || !self.committed_in_term() {
            return;
        }
        let last = self.node.raft.raft_log.last_index();
        let is_present = |id| id != own && heard_lately(id) && !self.disconnected.contains(&id);
        let caught_up = |id: &&u64| is_present(**id) && self.matched(**id) + BEHIND >= last;
        let takes_any = hangs || !roster.voters.contains(&own);
        let mut all = roster
            .preferred
            .iter()
            .chain(roster.voters.iter().filter(|_| takes_any));
        if let Some(to) = all.find(caught_up).copied() {
            self.node.transfer_leader(to);
        }
    }

    /// Appends a proposal, or forwards it to the leader. If it is lost, the caller retries with the
    /// same request id.
    ///
    /// # Errors
    /// The proposal was certainly dropped.
    pub fn propose(&mut self, data: Vec<u8>) -> Result<(), NotProposed> {
        self.node
            .propose(Vec::new(), data)
            .map_err(|_| NotProposed::Dropped)
    }

    /// Starts a quorum round to confirm that this voter is still the leader. The result is an
    /// [`Output::Read`], or nothing, in which case the caller retries.
    pub fn read(&mut self) -> u64 {
        self.last_read += 1;
        if !self.leads() {
            return self.last_read;
        }
        let mut context = self.nonce.to_le_bytes().to_vec();
        context.extend_from_slice(&self.last_read.to_le_bytes());
        self.node.read_index(context);
        self.last_read
    }

    /// Handles a message. It is validated first, because raft-rs panics on impossible messages.
    ///
    /// # Errors
    /// The message was dropped, or revealed that this voter has lost entries.
    pub fn message(&mut self, message: Message) -> Result<(), BadMessage> {
        self.message_with_roster(message, None)
    }

    /// Like [`Self::message`]. If the message is a snapshot whose state names the voters, `roster`
    /// holds them.
    ///
    /// # Errors
    /// As [`Self::message`].
    pub fn message_with_roster(
        &mut self,
        mut message: Message,
        roster: Option<&Roster>,
    ) -> Result<(), BadMessage> {
        self.check(&message, roster)?;
        let from = message.from;
        let kind = message.get_msg_type();
        let known = self.lost;
        self.disconnected.remove(&from);
        let refuse = |why| BadMessage {
            from,
            kind: format!("{kind:?}"),
            why,
        };
        if !self.may_answer(&mut message).map_err(refuse)? {
            return Ok(());
        }
        let is_candidates = matches!(
            kind,
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
        );
        // A candidate with a later last term has the better log, whatever its length. If it were
        // refused for its priority and this voter for its log, neither could be elected.
        let is_better = message.log_term > self.node.raft.raft_log.last_term();
        // Priority must not matter for long either, because the preferred voter may be unable to
        // reach a majority. Nor does it matter if the leader has chosen the candidate.
        let is_chosen = message.context[..] == *raft::CAMPAIGN_TRANSFER;
        if is_candidates && (is_better || is_chosen || self.ticks_leaderless > PREFERRED_TICKS) {
            message.priority = i64::MAX;
        }
        // A follower would forward the proposal under its original sender's id. Treat it as lost;
        // the sender retries.
        let for_leader = message.get_msg_type() == MessageType::MsgPropose;
        // As in `tick`, no campaign may start now. The leader's transfer times out.
        let too_early = (self.installing.is_some() || self.must_not_campaign())
            && kind == MessageType::MsgTimeoutNow;
        // A request for votes is sent only once the log is durable, so this vote was not asked
        // for. raft-rs would panic if it won the election.
        let log = &self.node.raft.raft_log;
        let is_unasked = kind == MessageType::MsgRequestVoteResponse
            && !message.reject
            && log.persisted < log.last_index();
        if too_early || is_unasked || for_leader && !self.leads() {
            return Ok(());
        }
        if kind == MessageType::MsgRequestPreVote {
            self.yield_turns(&message);
        }
        // A message that raft-rs refuses, such as a proposal without a leader, counts as lost.
        let _ = self.node.step(message);
        let (_, lost) = self.lost;
        if lost <= known.1 {
            return Ok(());
        }
        Err(refuse(format!(
            "reports {lost} committed entries, some of which this log has lost; requesting them again"
        )))
    }

    fn check(&self, m: &Message, roster: Option<&Roster>) -> Result<(), BadMessage> {
        use MessageType::*;
        let refuse = |why: String| {
            Err(BadMessage {
                from: m.from,
                kind: format!("{:?}", m.get_msg_type()),
                why,
            })
        };
        if m.to != self.config.id {
            return refuse(format!("is for {}", m.to));
        }
        if !self.hears(m.from) {
            return refuse(NOT_A_MEMBER.into());
        }
        let highest = m.index.max(m.commit).max(m.reject_hint);
        if m.term > self.term().saturating_add(1 << 32) || highest > u64::MAX / 2 {
            return refuse(format!("term {}, a log of {highest} entries", m.term));
        }
        if m.entries.len() > MAX_MESSAGE_ENTRIES
            || m.entries
                .iter()
                .any(|e| e.data.len() + e.context.len() > MAX_ENTRY)
        {
            return refuse(format!("{} entries, or one too long", m.entries.len()));
        }
        // Only a leader appends configuration changes, and each carries a command.
        let is_change = |e: &Entry| {
            m.get_msg_type() == MsgAppend
                && e.get_entry_type() == EntryType::EntryConfChangeV2
                && !e.context.is_empty()
        };
        if m.entries
            .iter()
            .any(|e| e.get_entry_type() != EntryType::EntryNormal && !is_change(e))
        {
            return refuse("has an entry that changes membership".into());
        }
        // Only local messages and forwarded proposals have term 0.
        if (m.term == 0) != (m.get_msg_type() == MsgPropose) {
            return refuse(format!("in term {}", m.term));
        }
        let last = self.node.raft.raft_log.last_index();
        match m.get_msg_type() {
            MsgPropose => {
                if m.entries.is_empty() || m.entries.iter().any(|e| e.data.is_empty()) {
                    return refuse("proposes nothing".into());
                }
            }
            MsgAppend => {
                if (m.index == 0) != (m.log_term == 0) {
                    return refuse(format!("after entry {} of term {}", m.index, m.log_term));
                }
                let mut before = (m.index, m.log_term);
                for entry in m.entries.iter() {
                    // No entry has term 0, and raft-rs would treat such an entry beyond the log's
                    // end as known.
                    let in_order = entry.term >= before.1.max(1) && entry.term <= m.term;
                    if entry.index != before.0 + 1 || !in_order {
                        return refuse(format!(
                            "entry {} of term {} after {} of term {}",
                            entry.index, entry.term, before.0, before.1
                        ));
                    }
                    before = (entry.index, entry.term);
                }
            }
            MsgAppendResponse => {
                if self.leads() && m.term == self.term() && !m.reject && m.index > last {
                    return refuse(format!("acknowledges {}, our log ends at {last}", m.index));
                }
            }
            MsgSnapshot => {
                let metadata = m.get_snapshot().get_metadata();
                let members = metadata.get_conf_state();
                let index = metadata.index;
                let term = metadata.term;
                if index == 0 || index > u64::MAX / 2 || term == 0 || term > m.term {
                    return refuse(format!("snapshot of {index} in term {term}"));
                }
                // raft-rs panics on an inconsistent configuration. It ignores a snapshot that is
                // out of date.
                let fits = match roster {
                    Some(roster) => roster.matches(members),
                    None if self.is_dynamic => index < self.node.raft.raft_log.committed,
                    None => self.roster.matches(members),
                };
                if !fits {
                    return refuse(format!("snapshot for members {members:?}"));
                }
            }
            MsgRequestVote
            | MsgRequestVoteResponse
            | MsgRequestPreVote
            | MsgRequestPreVoteResponse
            | MsgHeartbeat
            | MsgHeartbeatResponse
            | MsgTimeoutNow => {}
            // Only a leader reads, and it does so locally. The other types are local messages.
            MsgReadIndex | MsgReadIndexResp | MsgHup | MsgBeat | MsgUnreachable | MsgSnapStatus
            | MsgCheckQuorum | MsgTransferLeader => {
                return refuse("is never sent".into());
            }
        }
        Ok(())
    }

    /// Messages to this voter got lost.
    pub fn unreachable(&mut self, id: u64) {
        self.node.report_unreachable(id);
    }

    /// Reports whether a snapshot for voter `id` was delivered.
    pub fn snapshot_sent(&mut self, id: u64, arrived: bool) {
        let status = if arrived {
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        self.node.report_snapshot(id, status);
    }

    /// The [`Persist`] of this number and all before it are durable.
    pub fn persisted(&mut self, number: u64) {
        if number != 0 {
            self.ticks_writing = 0;
            self.node.on_persist_ready(number);
            if number == self.outstanding {
                self.outstanding = 0;
            }
            if self
                .installing
                .is_some_and(|installing| installing <= number)
            {
                self.installing = None;
                self.tell_applied();
            }
        }
    }

    /// Appends the pending actions to `out`. Call it after every input, until it adds nothing.
    pub fn outputs(&mut self, out: &mut Vec<Output>) {
        while self.node.has_ready() {
            self.one_ready(out);
        }
    }

    fn one_ready(&mut self, out: &mut Vec<Output>) {
        let mut ready = self.node.ready();
        let number = ready.number();
        let mut now = ready.take_messages();
        self.add_checksums(&mut now);
        let mut then_send = ready.take_persisted_messages();
        now.extend(self.take_heartbeat_answers(&mut then_send));
        if !now.is_empty() {
            out.push(Output::Send(now));
        }
        for read in ready.take_read_states() {
            if let Some((nonce, number)) = read.request_ctx.split_first_chunk::<8>()
                && u64::from_le_bytes(*nonce) == self.nonce
                && let Ok(number) = number.try_into()
            {
                out.push(Output::Read {
                    number: u64::from_le_bytes(number),
                    index: read.index,
                });
            }
        }
        let mut persist = Persist {
            number,
            then_send,
            ..Persist::default()
        };
        if let Some(hard_state) = ready.hs() {
            self.node.mut_store().set_hard_state(hard_state.clone());
            self.unwritten_commit = true;
        }
        if !ready.snapshot().is_empty() {
            let snapshot = ready.snapshot().clone();
            self.applied = snapshot.get_metadata().index;
            self.node.mut_store().install(snapshot.clone());
            out.push(Output::Restore(snapshot.data.to_vec()));
            persist.install = Some(snapshot);
            self.installing = Some(number);
        }
        persist.entries = ready.take_entries();
        self.node.mut_store().append(&persist.entries);
        if ready.must_sync() {
            persist.hard_state = Some(self.log().hard_state().clone());
            self.unwritten_commit = false;
        }
        self.promise.record(&persist);
        let committed = ready.take_committed_entries();
        if persist.writes() || !persist.then_send.is_empty() || self.outstanding != 0 {
            if !persist.writes() && self.outstanding == 0 {
                // Nothing to wait for.
                out.push(Output::Send(persist.then_send));
                self.node.advance_append_async(ready);
                self.node.on_persist_ready(number);
            } else {
                self.outstanding = number;
                if mutant::is(Mutant::SendBeforePersist) {
                    out.push(Output::Send(std::mem::take(&mut persist.then_send)));
                }
                out.push(Output::Persist(Box::new(persist)));
                self.node.advance_append_async(ready);
            }
        } else {
            self.node.advance_append_async(ready);
            self.node.on_persist_ready(number);
        }
        if let Some(last) = committed.last() {
            self.applied = last.index;
            let committed = committed.into_iter().map(|mut entry| Committed {
                index: entry.index,
                term: entry.term,
                data: match entry.get_entry_type() {
                    EntryType::EntryNormal => entry.take_data().to_vec(),
                    _ => entry.take_context().to_vec(),
                },
            });
            out.push(Output::Apply(committed.collect()));
        }
        self.tell_applied();
    }

    /// raft-rs may be told that a snapshot was applied only once it is durable.
    fn tell_applied(&mut self) {
        if self.installing.is_none() {
            self.node.advance_apply_to(self.applied);
        }
    }

    /// Whether [`Self::compact`] is due.
    pub fn wants_snapshot(&self) -> bool {
        if self.installing.is_some() || mutant::is(Mutant::LogNeverCut) {
            return false;
        }
        let since = self.applied - self.log().latest_snapshot().get_metadata().index;
        since >= self.config.snapshot_entries
            || (since > self.config.tail_entries && self.log().bytes() > SNAPSHOT_BYTES)
    }

    /// Stores the state machine's snapshot at [`Self::applied`], and truncates the log.
    pub fn compact(&mut self, data: Vec<u8>, out: &mut Vec<Output>) {
        let index = self.applied;
        let Ok(term) = self.log().term(index) else {
            return;
        };
        let mut snapshot = Snapshot {
            data: data.into(),
            ..Snapshot::default()
        };
        let metadata = snapshot.mut_metadata();
        metadata.index = index;
        metadata.term = term;
        metadata.set_conf_state(self.roster.conf_state());
        // Without entry 1, an empty log can start only from a snapshot. Its member then never acts
        // on early voters.
        let at_least = self.log().before().0.max(self.is_dynamic.into());
        let compact_to = index.saturating_sub(self.config.tail_entries).max(at_least);
        self.node.mut_store().compact(snapshot.clone(), compact_to);
        let before = self.log().before();
        // The snapshot needs a matching commit index, so both go in one write.
        let mut hard_state = self.log().hard_state().clone();
        hard_state.commit = hard_state.commit.max(index);
        self.unwritten_commit = false;
        let compact = Some((snapshot, before));
        let persist = Persist {
            compact,
            hard_state: Some(hard_state),
            ..Persist::default()
        };
        out.push(Output::Persist(Box::new(persist)));
    }

    /// Returns a write of the commit index for a clean shutdown, which saves the next start a round
    /// trip.
    pub fn last_words(&mut self) -> Option<Persist> {
        std::mem::take(&mut self.unwritten_commit).then(|| Persist {
            hard_state: Some(self.log().hard_state().clone()),
            ..Persist::default()
        })
    }
}

#[cfg(test)]
mod tests;
