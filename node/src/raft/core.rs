//! raft-rs as a state machine without clock or I/O.
//!
//! # Ordering
//!
//! The core returns a list of [`Output`]s, which the driver must carry out in order. A [`Persist`] carries the messages
//! that depend on it, such as votes and acknowledgements. They are sent *after* it is durable, and its number is then
//! passed to [`RaftCore::persisted`]. Messages in [`Output::Send`] depend on nothing that is still being written; a
//! leader may replicate entries while it writes them. A crash between two outputs therefore breaks no promise.
//!
//! A change of the commit index alone is not persisted, because a restarted voter learns it from the others.
//!
//! # Snapshots
//!
//! The applied state is stored only as snapshots. After [`CoreConfig::snapshot_entries`] applied entries, a snapshot is
//! persisted and the log is truncated. A short tail is kept, so that a follower that lags slightly needs no snapshot. A
//! restart loads the snapshot and applies the log again as it is committed.

use proto::mutant::{self, Mutant};
use raft::prelude::*;
use raft::{StateRole, Storage};

use super::memory_log::MemoryLog;

/// Longest log entry that is accepted from a peer.
const MAX_ENTRY: usize = 1 << 20;
/// Maximum entries in an accepted message.
const MAX_MESSAGE_ENTRIES: usize = 16 << 10;
/// Maximum bytes of uncommitted proposals on a leader. Further proposals are dropped, and their senders retry.
const MAX_UNCOMMITTED: u64 = 16 << 20;
/// A snapshot is also taken after this many bytes of entries.
const SNAPSHOT_BYTES: usize = 8 << 20;

/// After this many ticks without a leader, voters stop favouring the preferred candidates.
const PREFERRED_TICKS: u64 = 30;

/// A voter's configuration.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// Its own id.
    pub id: u64,
    /// All voters.
    pub voters: Vec<u64>,
    /// Voters that should lead, given a choice (witnesses).
    pub preferred: Vec<u64>,
    /// Minimum election timeout in ticks.
    pub min_election_tick: usize,
    /// Exclusive maximum of the election timeout. The simulator sets it to the minimum plus one, to remove randomness.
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
    /// A rising number, to be reported when this write and all earlier ones are durable. 0 needs no report.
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
        self.install.is_some() || !self.entries.is_empty() || self.hard_state.is_some() || self.compact.is_some()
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
    /// Ticks since the current log write started or last made progress.
    ticks_writing: u64,
    unwritten_commit: bool,
    /// Set if this voter has lost acknowledged entries, through a new disk or a restored backup: the term of the leader
    /// that revealed this, and the last index that it had acknowledged.
    lost: (u64, u64),
}

impl RaftCore {
    /// Creates a voter from its loaded log. The state machine must be at the log's snapshot. `nonce` must differ
    /// between starts.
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
            node,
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
    /// Whether an entry of the current term is committed. Until then, a leader's commit index may lag.
    pub fn committed_in_term(&self) -> bool {
        self.node.raft.commit_to_current_term()
    }
    /// The term of this entry, where the log still knows it.
    pub fn term_of(&self, index: u64) -> Option<u64> {
        self.log().term(index).ok()
    }
    /// On a leader: the last index that voter `id` is known to have.
    pub fn matched(&self, id: u64) -> u64 {
        self.node.raft.prs().get(id).map_or(0, |progress| progress.matched)
    }
    /// The log.
    pub fn log(&self) -> &MemoryLog {
        self.node.store()
    }

    /// A tick has passed.
    pub fn tick(&mut self, heard_lately: impl Fn(u64) -> bool) {
        // Before a campaign, raft-rs scans the entries that it considers unapplied. Until an installed snapshot is
        // durable, those entries are gone, and raft-rs would panic.
        if self.installing.is_some() {
            return;
        }
        self.node.tick();
        self.ticks_leaderless = if self.leader().is_none() { self.ticks_leaderless + 1 } else { 0 };
        self.prefer(heard_lately);
    }

    /// Periodically transfers leadership to a preferred voter that has caught up, so that losing a storage node costs
    /// no election. A leader whose disk hangs transfers to any voter, because it cannot confirm a lease before it has
    /// applied what the others have committed.
    fn prefer(&mut self, heard_lately: impl Fn(u64) -> bool) {
        const AFTER: u64 = 10;
        const AGAIN: u64 = 10;
        // Maximum lag of the target in entries. Those are sent first, while proposals wait.
        const BEHIND: u64 = 16;
        // Half a lease, which leaves the other half for the next leader.
        const HANGS: u64 = 35;
        self.ticks_leading = if self.leads() { self.ticks_leading + 1 } else { 0 };
        self.ticks_writing = if self.outstanding == 0 { 0 } else { self.ticks_writing + 1 };
        let turn = |ticks: u64, after| ticks >= after && (ticks - after).is_multiple_of(AGAIN);
        // Its own vote is unavailable too, so the others must form a quorum.
        let others = self.config.voters.iter().filter(|id| **id != self.config.id);
        let hangs = self.leads()
            && turn(self.ticks_writing, HANGS)
            && others.clone().filter(|id| heard_lately(**id)).count() > self.config.voters.len() / 2;
        let prefers = turn(self.ticks_leading, AFTER) && !self.config.preferred.contains(&self.config.id);
        if !(hangs || prefers) || !self.committed_in_term() {
            return;
        }
        let last = self.node.raft.raft_log.last_index();
        let caught_up = |id: &&u64| **id != self.config.id && heard_lately(**id) && self.matched(**id) + BEHIND >= last;
        let mut all = self.config.preferred.iter().chain(others.filter(|_| hangs));
        if let Some(to) = all.find(caught_up).copied() {
            self.node.transfer_leader(to);
        }
    }

    /// Appends a proposal, or forwards it to the leader. If it is lost, the caller retries with the same request id.
    ///
    /// # Errors
    /// The proposal was certainly dropped.
    pub fn propose(&mut self, data: Vec<u8>) -> Result<(), NotProposed> {
        self.node.propose(Vec::new(), data).map_err(|_| NotProposed::Dropped)
    }

    /// Starts a quorum round to confirm that this voter is still the leader. The result is an [`Output::Read`], or
    /// nothing, in which case the caller retries.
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
    pub fn message(&mut self, mut message: Message) -> Result<(), BadMessage> {
        if let Err(why) = self.check(&message) {
            let kind = format!("{:?}", message.get_msg_type());
            return Err(BadMessage { from: message.from, kind, why });
        }
        let (from, kind, known) = (message.from, message.get_msg_type(), self.lost);
        if !self.may_answer(&mut message) {
            return Ok(());
        }
        let is_candidates = matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        // A candidate with a later last term has the better log, whatever its length. If it were refused for its
        // priority and this voter for its log, neither could be elected.
        let is_better = message.log_term > self.node.raft.raft_log.last_term();
        // Priority must not matter for long either, because the preferred voter may be unable to reach a majority.
        if is_candidates && (is_better || self.ticks_leaderless > PREFERRED_TICKS) {
            message.priority = i64::MAX;
        }
        // A follower would forward the proposal under its original sender's id. Treat it as lost; the sender retries.
        let for_leader = message.get_msg_type() == MessageType::MsgPropose;
        // As in `tick`, no campaign may start now. The leader's transfer times out.
        let too_early = self.installing.is_some() && message.get_msg_type() == MessageType::MsgTimeoutNow;
        if too_early || for_leader && !self.leads() {
            return Ok(());
        }
        // A message that raft-rs refuses, such as a proposal without a leader, counts as lost.
        let _ = self.node.step(message);
        let (_, lost) = self.lost;
        if lost <= known.1 {
            return Ok(());
        }
        let why = format!("reports {lost} committed entries, some of which this log has lost; requesting them again");
        Err(BadMessage { from, kind: format!("{kind:?}"), why })
    }

    /// Filters messages for a voter that has lost acknowledged entries. It answers its leader, which resends them.
    /// Until they arrive, it confirms no leadership and votes for no candidate that may lack them, including itself.
    /// The entries could otherwise be lost on all voters.
    fn may_answer(&mut self, m: &mut Message) -> bool {
        use MessageType::*;
        let last = self.node.raft.raft_log.last_index();
        let kind = m.get_msg_type();
        // A leader's heartbeat never commits beyond what this voter acknowledged.
        if kind == MsgHeartbeat && m.commit > last && m.term >= self.term() {
            self.lost = (m.term, self.lost.1.max(m.commit));
            // The remaining entries may differ from the leader's.
            m.commit = 0;
        }
        let (term, lost) = self.lost;
        let lacks = lost > last;
        match kind {
            MsgHeartbeat if lacks => m.context.clear(),
            MsgRequestVote | MsgRequestPreVote if lacks => {
                return m.commit >= lost || m.log_term >= term && m.index >= lost;
            }
            // With an empty log it cannot judge the candidate, unless nothing was ever committed.
            MsgRequestVote | MsgRequestPreVote if last == 0 => return m.commit == 0,
            MsgRequestPreVoteResponse | MsgTimeoutNow if lacks => return false,
            _ => {}
        }
        true
    }

    fn check(&self, m: &Message) -> Result<(), String> {
        use MessageType::*;
        let refuse = |why: String| Err(why);
        if m.to != self.config.id {
            return refuse(format!("is for {}", m.to));
        }
        if m.from == self.config.id || !self.config.voters.contains(&m.from) {
            return refuse("sender is not another voter".into());
        }
        let highest = m.index.max(m.commit).max(m.reject_hint);
        if m.term > self.term().saturating_add(1 << 32) || highest > u64::MAX / 2 {
            return refuse(format!("term {}, a log of {highest} entries", m.term));
        }
        if m.entries.len() > MAX_MESSAGE_ENTRIES || m.entries.iter().any(|e| e.data.len() > MAX_ENTRY) {
            return refuse(format!("{} entries, or one too long", m.entries.len()));
        }
        // Membership is fixed, so the log has only normal entries.
        if m.entries.iter().any(|e| e.get_entry_type() != EntryType::EntryNormal) {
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
                    // No entry has term 0, and raft-rs would treat such an entry beyond the log's end as known.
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
                let mut voters = members.voters.clone();
                voters.sort_unstable();
                let (index, term) = (metadata.index, metadata.term);
                if index == 0 || index > u64::MAX / 2 || term == 0 || term > m.term {
                    return refuse(format!("snapshot of {index} in term {term}"));
                }
                // raft-rs panics where these don't fit together.
                let only_voters = members.learners.is_empty()
                    && members.learners_next.is_empty()
                    && members.voters_outgoing.is_empty()
                    && !members.auto_leave;
                if voters != self.config.voters || !only_voters {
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
            MsgReadIndex | MsgReadIndexResp | MsgHup | MsgBeat | MsgUnreachable | MsgSnapStatus | MsgCheckQuorum
            | MsgTransferLeader => {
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
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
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
            if self.installing.is_some_and(|installing| installing <= number) {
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
        let now = ready.take_messages();
        if !now.is_empty() {
            out.push(Output::Send(now));
        }
        for read in ready.take_read_states() {
            if let Some((nonce, number)) = read.request_ctx.split_first_chunk::<8>()
                && u64::from_le_bytes(*nonce) == self.nonce
                && let Ok(number) = number.try_into()
            {
                out.push(Output::Read { number: u64::from_le_bytes(number), index: read.index });
            }
        }
        let mut persist = Persist { number, then_send: ready.take_persisted_messages(), ..Persist::default() };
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
                data: entry.take_data().to_vec(),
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
        let Ok(term) = self.log().term(index) else { return };
        let mut snapshot = Snapshot { data: data.into(), ..Snapshot::default() };
        let metadata = snapshot.mut_metadata();
        metadata.index = index;
        metadata.term = term;
        metadata.set_conf_state(self.log().conf_state().clone());
        let compact_to = index.saturating_sub(self.config.tail_entries).max(self.log().before().0);
        self.node.mut_store().compact(snapshot.clone(), compact_to);
        let before = self.log().before();
        // The snapshot needs a matching commit index, so both go in one write.
        let mut hard_state = self.log().hard_state().clone();
        hard_state.commit = hard_state.commit.max(index);
        self.unwritten_commit = false;
        let compact = Some((snapshot, before));
        let persist = Persist { compact, hard_state: Some(hard_state), ..Persist::default() };
        out.push(Output::Persist(Box::new(persist)));
    }

    /// Returns a write of the commit index for a clean shutdown, which saves the next start a round trip.
    pub fn last_words(&mut self) -> Option<Persist> {
        std::mem::take(&mut self.unwritten_commit)
            .then(|| Persist { hard_state: Some(self.log().hard_state().clone()), ..Persist::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::super::log_store::{LogStore, MemoryStore};
    use super::*;
    use proptest::prelude::*;

    const KINDS: [MessageType; 19] = [
        MessageType::MsgHup,
        MessageType::MsgBeat,
        MessageType::MsgPropose,
        MessageType::MsgAppend,
        MessageType::MsgAppendResponse,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgSnapshot,
        MessageType::MsgHeartbeat,
        MessageType::MsgHeartbeatResponse,
        MessageType::MsgUnreachable,
        MessageType::MsgSnapStatus,
        MessageType::MsgCheckQuorum,
        MessageType::MsgTransferLeader,
        MessageType::MsgTimeoutNow,
        MessageType::MsgReadIndex,
        MessageType::MsgReadIndexResp,
        MessageType::MsgRequestPreVote,
        MessageType::MsgRequestPreVoteResponse,
    ];

    fn voter(preferred: &[u64]) -> (RaftCore, MemoryStore) {
        let mut store = MemoryStore::default();
        let log = store.load().unwrap().into_log(&[1, 2, 3]).unwrap();
        let mut config = CoreConfig::new(1, vec![1, 2, 3], preferred.to_vec());
        (config.min_election_tick, config.max_election_tick) = (5, 6);
        (RaftCore::new(config, log, 7).unwrap(), store)
    }

    /// Carries out everything at once; returns what was sent.
    fn run_outputs(core: &mut RaftCore, store: &mut MemoryStore) -> Vec<Message> {
        let mut sent = Vec::new();
        loop {
            let mut out = Vec::new();
            core.outputs(&mut out);
            if out.is_empty() {
                return sent;
            }
            for output in out {
                match output {
                    Output::Send(messages) => sent.extend(messages),
                    Output::Persist(persist) => {
                        store.write(std::slice::from_ref(&persist)).unwrap();
                        core.persisted(persist.number);
                        sent.extend(persist.then_send);
                    }
                    _ => {}
                }
            }
        }
    }

    fn message(kind: MessageType, from: u64, term: u64) -> Message {
        let mut message = Message { from, to: 1, term, ..Message::default() };
        message.set_msg_type(kind);
        message
    }

    /// An append of `entries` entries from voter 2, the leader in term 3.
    fn append(after: (u64, u64), entries: u64) -> Message {
        let mut append = message(MessageType::MsgAppend, 2, 3);
        (append.index, append.log_term) = after;
        let entry = |n| Entry { index: after.0 + n, term: 3, data: vec![1].into(), ..Entry::default() };
        append.entries = (1..=entries).map(entry).collect();
        append
    }

    /// A snapshot from voter 2, the leader in term 3.
    fn snapshot() -> Message {
        let mut message = message(MessageType::MsgSnapshot, 2, 3);
        let metadata = message.mut_snapshot().mut_metadata();
        (metadata.index, metadata.term) = (9, 2);
        metadata.mut_conf_state().voters = vec![1, 2, 3];
        message
    }

    /// This voter has the leader's log up to `index`.
    fn acknowledge(core: &mut RaftCore, from: u64, index: u64) {
        let mut acknowledged = message(MessageType::MsgAppendResponse, from, 2);
        acknowledged.index = index;
        core.message(acknowledged).unwrap();
    }

    /// The messages to send at once, and the pending writes.
    struct Asked {
        sent: Vec<Message>,
        persists: Vec<Persist>,
    }

    /// Collects the outputs without carrying them out. Writes stay pending until they are reported.
    fn asked(core: &mut RaftCore) -> Asked {
        let (mut out, mut asked) = (Vec::new(), Asked { sent: Vec::new(), persists: Vec::new() });
        core.outputs(&mut out);
        for output in out {
            match output {
                Output::Send(messages) => asked.sent.extend(messages),
                Output::Persist(persist) => asked.persists.push(*persist),
                _ => {}
            }
        }
        asked
    }

    fn elect(core: &mut RaftCore, store: &mut MemoryStore) {
        for _ in 0..6 {
            core.tick(|_| true);
        }
        for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
            run_outputs(core, store);
            core.message(message(kind, 2, 2)).unwrap();
        }
        run_outputs(core, store);
        assert!(core.leads());
    }

    #[test]
    fn a_vote_is_sent_only_after_it_is_durable() {
        let (mut core, _) = voter(&[]);
        let mut request = message(MessageType::MsgRequestVote, 2, 5);
        request.log_term = 1;
        core.message(request).unwrap();
        let mut out = Vec::new();
        core.outputs(&mut out);
        let [Output::Persist(persist)] = &out[..] else { panic!("{out:?}") };
        let hard_state = persist.hard_state.as_ref().unwrap();
        assert_eq!((hard_state.term, hard_state.vote), (5, 2));
        assert_eq!(persist.then_send.len(), 1);
    }

    #[test]
    fn a_preferred_voter_votes_for_another_after_a_long_time_without_a_leader() {
        let (mut core, mut store) = voter(&[1]);
        for (ticks, elects) in [(0, false), (40, true)] {
            (0..ticks).for_each(|_| core.tick(|_| true));
            run_outputs(&mut core, &mut store);
            core.message(message(MessageType::MsgRequestVote, 2, 100 + ticks)).unwrap();
            let sent = run_outputs(&mut core, &mut store);
            assert_eq!(sent.iter().map(|answer| !answer.reject).collect::<Vec<_>>(), [elects], "{sent:?}");
        }
    }

    #[test]
    fn a_voter_that_lost_entries_requests_them_and_elects_no_candidate_that_may_lack_them() {
        use MessageType::*;
        let (mut core, mut store) = voter(&[]);
        let answer = |core: &mut RaftCore, store: &mut MemoryStore, kind, term, index| {
            let mut request = message(kind, 3, term);
            (request.index, request.log_term, request.commit, request.commit_term) = (index, 3, 4, 2);
            core.message(request).unwrap();
            run_outputs(core, store)
        };
        assert!(answer(&mut core, &mut store, MsgRequestVote, 4, 4).is_empty(), "the commit index is unknown");
        let mut heartbeat = message(MsgHeartbeat, 2, 3);
        (heartbeat.commit, heartbeat.context) = (9, vec![1].into());
        core.message(heartbeat.clone()).expect_err("the loss is reported once");
        run_outputs(&mut core, &mut store);
        core.message(heartbeat).unwrap();
        let sent = run_outputs(&mut core, &mut store);
        assert!(matches!(&sent[..], [m] if m.get_msg_type() == MsgHeartbeatResponse && m.context.is_empty()));
        core.message(append((0, 0), 5)).unwrap();
        run_outputs(&mut core, &mut store);
        // Its leader is silent. It may have had nine entries, and has five.
        (0..6).for_each(|_| core.tick(|_| true));
        assert_eq!(run_outputs(&mut core, &mut store)[0].get_msg_type(), MsgRequestPreVote);
        core.message(message(MsgRequestPreVoteResponse, 3, 4)).unwrap();
        assert!(run_outputs(&mut core, &mut store).is_empty());
        assert!(answer(&mut core, &mut store, MsgRequestVote, 4, 8).is_empty());
        let sent = answer(&mut core, &mut store, MsgRequestVote, 5, 9);
        assert!(matches!(&sent[..], [m] if m.get_msg_type() == MsgRequestVoteResponse), "{sent:?}");
    }

    #[test]
    fn a_voter_with_an_empty_log_elects_only_a_candidate_with_its_former_entries() {
        use MessageType::*;
        let (mut core, mut store) = voter(&[]);
        let mut heartbeat = message(MsgHeartbeat, 2, 3);
        heartbeat.commit = 9;
        core.message(heartbeat).unwrap_err();
        (0..6).for_each(|_| core.tick(|_| true));
        run_outputs(&mut core, &mut store);
        let mut ask = |term, index, log_term, commit| {
            let mut request = message(MsgRequestVote, 3, term);
            (request.index, request.log_term, request.commit, request.commit_term) =
                (index, log_term, commit, log_term);
            core.message(request).unwrap();
            run_outputs(&mut core, &mut store)
        };
        assert!(ask(4, 0, 0, 0).is_empty(), "it has lost everything, too");
        assert!(ask(5, 12, 2, 4).is_empty(), "a longer log of an older term may lack what was committed");
        let sent = ask(6, 9, 3, 4);
        assert!(matches!(&sent[..], [m] if m.get_msg_type() == MsgRequestVoteResponse && !m.reject), "{sent:?}");
    }

    #[test]
    fn a_heartbeat_commits_nothing_of_an_old_log() {
        let (mut core, mut store) = voter(&[]);
        core.message(append((0, 0), 5)).unwrap();
        run_outputs(&mut core, &mut store);
        // Term 4 replaced these entries, and this voter acknowledged that before it was rolled back.
        let mut heartbeat = message(MessageType::MsgHeartbeat, 3, 4);
        heartbeat.commit = 9;
        core.message(heartbeat).unwrap_err();
        run_outputs(&mut core, &mut store);
        assert_eq!(core.applied(), 0, "these entries were not committed");
    }

    #[test]
    fn a_voter_that_lost_entries_remembers_the_highest_commit_index() {
        use MessageType::*;
        for kind in [MsgRequestVote, MsgRequestPreVote] {
            for (index, log_term, commit, elected) in
                [(9, 3, 9, true), (9, 4, 8, true), (8, 4, 8, false), (12, 3, 8, false)]
            {
                let (mut core, mut store) = voter(&[]);
                // The last heartbeat was delayed.
                for (from, term, commit) in [(2, 3, 9), (3, 4, 7), (2, 3, 9)] {
                    let mut heartbeat = message(MsgHeartbeat, from, term);
                    heartbeat.commit = commit;
                    let _ = core.message(heartbeat);
                    run_outputs(&mut core, &mut store);
                }
                (0..6).for_each(|_| core.tick(|_| true));
                run_outputs(&mut core, &mut store);
                let mut request = message(kind, 3, 6);
                (request.index, request.log_term, request.commit, request.commit_term) = (index, log_term, commit, 3);
                core.message(request).unwrap();
                let sent = run_outputs(&mut core, &mut store);
                let votes = sent.iter().any(|m| m.to == 3 && !m.reject);
                assert_eq!(votes, elected, "{kind:?} {index} {log_term} {commit}: {sent:?}");
            }
        }
    }

    #[test]
    fn a_voter_that_lost_entries_refuses_a_leadership_transfer() {
        let (mut core, mut store) = voter(&[]);
        core.message(append((0, 0), 5)).unwrap();
        let mut heartbeat = message(MessageType::MsgHeartbeat, 2, 3);
        heartbeat.commit = 9;
        core.message(heartbeat).unwrap_err();
        run_outputs(&mut core, &mut store);
        core.message(message(MessageType::MsgTimeoutNow, 2, 3)).unwrap();
        assert!(run_outputs(&mut core, &mut store).is_empty());
    }

    #[test]
    fn a_leader_that_is_not_preferred_hands_over_to_one_that_is() {
        let (mut core, mut store) = voter(&[3]);
        elect(&mut core, &mut store);
        acknowledge(&mut core, 3, 1);
        run_outputs(&mut core, &mut store);
        let handed = (0..30).any(|_| {
            core.tick(|id| id == 3);
            core.message(message(MessageType::MsgHeartbeatResponse, 3, 2)).unwrap();
            let sent = run_outputs(&mut core, &mut store);
            sent.iter().any(|m| m.get_msg_type() == MessageType::MsgTimeoutNow && m.to == 3)
        });
        assert!(handed);
    }

    #[test]
    fn a_leader_whose_disk_hangs_hands_over() {
        let (mut core, mut store) = voter(&[1]);
        elect(&mut core, &mut store);
        acknowledge(&mut core, 2, 1);
        run_outputs(&mut core, &mut store);
        core.propose(vec![1]).unwrap();
        asked(&mut core);
        acknowledge(&mut core, 2, 2);
        let handed = (0..60).position(|_| {
            core.tick(|_| true);
            core.message(message(MessageType::MsgHeartbeatResponse, 2, 2)).unwrap();
            let sent = asked(&mut core).sent;
            sent.iter().any(|m| m.get_msg_type() == MessageType::MsgTimeoutNow && m.to == 2)
        });
        assert!(handed.is_some_and(|tick| tick > 30), "{handed:?}");
    }

    #[test]
    fn a_leader_without_a_quorum_steps_down() {
        let (mut core, mut store) = voter(&[]);
        elect(&mut core, &mut store);
        for _ in 0..20 {
            core.tick(|_| false);
            run_outputs(&mut core, &mut store);
        }
        assert!(!core.leads(), "others may hear it, and would wait for it");
    }

    #[test]
    fn a_newer_log_is_elected_whatever_its_voters_priority() {
        for (log_term, index, granted) in [(4, 1, true), (3, 1, false), (3, 2, true)] {
            let (mut core, mut store) = voter(&[1]);
            core.message(append((0, 0), 1)).unwrap();
            run_outputs(&mut core, &mut store);
            assert_eq!(core.term_of(1), Some(3));
            let mut asks = message(MessageType::MsgRequestVote, 3, 5);
            (asks.log_term, asks.index, asks.commit) = (log_term, index, 1);
            (0..6).for_each(|_| core.tick(|_| false));
            core.message(asks).unwrap();
            let sent = run_outputs(&mut core, &mut store);
            let answer = sent.iter().find(|m| m.get_msg_type() == MessageType::MsgRequestVoteResponse);
            assert_eq!(answer.map(|m| !m.reject), Some(granted), "entry {index} of term {log_term}");
        }
    }

    #[test]
    fn a_preferred_voter_keeps_the_lead() {
        let (mut core, mut store) = voter(&[1, 3]);
        elect(&mut core, &mut store);
        acknowledge(&mut core, 3, 1);
        for _ in 0..30 {
            core.tick(|id| id == 3);
            core.message(message(MessageType::MsgHeartbeatResponse, 3, 2)).unwrap();
            let sent = run_outputs(&mut core, &mut store);
            assert!(sent.iter().all(|m| m.get_msg_type() != MessageType::MsgTimeoutNow));
        }
    }

    #[test]
    fn proposals_are_taken_between_hand_overs_that_fail() {
        let (mut core, mut store) = voter(&[3]);
        elect(&mut core, &mut store);
        acknowledge(&mut core, 3, 1);
        let mut taken = 0;
        for _ in 0..40 {
            core.tick(|_| true);
            core.message(message(MessageType::MsgHeartbeatResponse, 3, 2)).unwrap();
            taken += u32::from(core.propose(vec![1]).is_ok());
            let last = core.log().last();
            acknowledge(&mut core, 3, last);
            run_outputs(&mut core, &mut store);
        }
        assert!(core.leads() && taken > 20, "{taken} in 40 ticks");
    }

    #[test]
    fn a_proposal_that_reaches_a_follower_goes_no_further() {
        let (mut core, mut store) = voter(&[]);
        core.message(message(MessageType::MsgHeartbeat, 2, 3)).unwrap();
        run_outputs(&mut core, &mut store);
        let mut proposal = message(MessageType::MsgPropose, 3, 0);
        proposal.entries.push(Entry { data: vec![1].into(), ..Entry::default() });
        core.message(proposal).unwrap();
        assert_eq!(run_outputs(&mut core, &mut store), vec![]);
    }

    #[test]
    fn entries_are_acknowledged_when_all_of_them_are_durable() {
        let (mut core, _) = voter(&[]);
        core.message(append((0, 0), 1)).unwrap();
        let first = asked(&mut core).persists[0].number;
        let second = append((1, 3), 1);
        core.message(second.clone()).unwrap();
        let mut written = asked(&mut core).persists;
        core.persisted(first);
        core.message(second.clone()).unwrap();
        let repeated = asked(&mut core);
        assert_eq!(repeated.sent, vec![], "the second is still being written");
        written.extend(repeated.persists);
        written.iter().for_each(|persist| core.persisted(persist.number));
        core.message(second).unwrap();
        assert_eq!(asked(&mut core).sent[0].index, 2);
    }

    #[test]
    fn a_leaders_own_copy_counts_when_it_is_durable() {
        let (mut core, mut store) = voter(&[]);
        elect(&mut core, &mut store);
        acknowledge(&mut core, 2, 1);
        run_outputs(&mut core, &mut store);
        core.propose(vec![1]).unwrap();
        let written = asked(&mut core).persists;
        // Heartbeats and their replies cause no disk write.
        for _ in 0..3 {
            core.tick(|_| true);
            core.message(message(MessageType::MsgHeartbeatResponse, 3, 2)).unwrap();
            asked(&mut core);
        }
        acknowledge(&mut core, 2, 2);
        asked(&mut core);
        assert_eq!(core.applied(), 1, "one of three has it");
        written.iter().for_each(|persist| core.persisted(persist.number));
        asked(&mut core);
        assert_eq!(core.applied(), 2);
    }

    #[test]
    fn no_campaign_starts_while_a_snapshot_is_being_installed() {
        let (mut core, mut store) = voter(&[]);
        core.message(snapshot()).unwrap();
        let written = asked(&mut core).persists;
        core.message(message(MessageType::MsgTimeoutNow, 2, 3)).unwrap();
        (0..20).for_each(|_| core.tick(|_| true));
        assert_eq!(asked(&mut core).sent, vec![]);
        written.iter().for_each(|persist| core.persisted(persist.number));
        (0..20).for_each(|_| core.tick(|_| true));
        let campaigns = run_outputs(&mut core, &mut store);
        assert!(campaigns.iter().any(|m| m.get_msg_type() == MessageType::MsgRequestPreVote), "{campaigns:?}");
    }

    #[test]
    fn a_voter_starts_again_from_the_last_snapshot() {
        let start_again = |store: &mut MemoryStore| {
            let log = store.load().unwrap().into_log(&[1, 2, 3]).unwrap();
            let core = RaftCore::new(CoreConfig::new(1, vec![1, 2, 3], vec![]), log, 8).unwrap();
            let log = core.log();
            (log.latest_snapshot().data.to_vec(), core.applied(), core.term(), log.before(), log.last())
        };
        // Its own snapshot.
        let (mut core, mut store) = voter(&[]);
        let mut entries = append((0, 0), 600);
        entries.commit = 600;
        core.message(entries).unwrap();
        run_outputs(&mut core, &mut store);
        let mut out = Vec::new();
        core.compact(b"machine".to_vec(), &mut out);
        let [Output::Persist(persist)] = &out[..] else { panic!("{out:?}") };
        store.write(std::slice::from_ref(persist)).unwrap();
        assert_eq!(start_again(&mut store), (b"machine".to_vec(), 600, 3, (88, 3), 600));
        assert_eq!(core.log().before(), (88, 3), "nor does the memory hold more");
        // A snapshot from the leader.
        let (mut core, mut store) = voter(&[]);
        let mut sent = snapshot();
        sent.mut_snapshot().data = b"machine".to_vec().into();
        core.message(sent).unwrap();
        let mut out = Vec::new();
        core.outputs(&mut out);
        let [Output::Restore(machine), Output::Persist(persist)] = &out[..] else { panic!("{out:?}") };
        assert_eq!(machine, b"machine");
        store.write(std::slice::from_ref(persist)).unwrap();
        assert_eq!(start_again(&mut store), (b"machine".to_vec(), 9, 3, (9, 2), 9));
    }

    #[test]
    fn a_log_of_many_bytes_is_cut_before_it_has_many_entries() {
        for (bytes, cut) in [(1, false), (20 << 10, true)] {
            let (mut core, mut store) = voter(&[]);
            let mut entries = append((0, 0), 600);
            entries.entries.iter_mut().for_each(|entry| entry.data = vec![1; bytes].into());
            entries.commit = 600;
            core.message(entries).unwrap();
            run_outputs(&mut core, &mut store);
            assert_eq!((core.applied(), core.wants_snapshot()), (600, cut), "entries of {bytes} bytes");
        }
    }

    #[test]
    fn impossible_messages_are_refused() {
        use MessageType::*;
        let (mut core, mut store) = voter(&[]);
        elect(&mut core, &mut store);
        let change = |mut m: Message, change: &dyn Fn(&mut Message)| {
            change(&mut m);
            m
        };
        let of = |kind, term, with: &dyn Fn(&mut Message)| change(message(kind, 2, term), with);
        let entry = |index, term| Entry { index, term, ..Entry::default() };
        let members = |with: &dyn Fn(&mut ConfState)| {
            change(snapshot(), &|m| with(m.mut_snapshot().mut_metadata().mut_conf_state()))
        };
        for bad in [
            // An unknown sender or the wrong receiver.
            message(MsgHeartbeat, 9, 2),
            message(MsgHeartbeat, 1, 2),
            of(MsgHeartbeat, 2, &|m| m.to = 3),
            message(MsgHup, 2, 2),
            message(MsgReadIndex, 2, 0),
            message(MsgReadIndexResp, 2, 2),
            message(MsgPropose, 2, 0),
            // These numbers would overflow.
            message(MsgHeartbeat, 2, u64::MAX),
            of(MsgAppend, 3, &|m| (m.index, m.log_term, m.entries) = (u64::MAX, 1, vec![entry(0, 1)].into())),
            of(MsgHeartbeatResponse, 2, &|m| m.commit = u64::MAX),
            change(snapshot(), &|m| m.mut_snapshot().mut_metadata().index = u64::MAX),
            // The leader is probing where this one's log ends.
            of(MsgAppendResponse, 2, &|m| (m.reject, m.reject_hint) = (true, u64::MAX)),
            // An acknowledgement beyond the log's end.
            of(MsgAppendResponse, 2, &|m| m.index = 99),
            // Entries with term 0, with a later term than the leader's, and with a gap.
            of(MsgAppend, 3, &|m| (m.commit, m.entries) = (1, vec![entry(1, 0)].into())),
            of(MsgAppend, 3, &|m| m.entries = vec![entry(1, 4)].into()),
            of(MsgAppend, 3, &|m| m.entries = vec![entry(2, 3)].into()),
            of(MsgAppend, 3, &|m| m.entries = vec![entry(1, 3), entry(3, 3)].into()),
            change(snapshot(), &|m| m.mut_snapshot().mut_metadata().term = 4),
            // Other members.
            members(&|m| m.voters = vec![1]),
            members(&|m| m.learners = vec![3]),
            members(&|m| m.learners_next = vec![3]),
            members(&|m| m.voters_outgoing = vec![1, 2, 3]),
            members(&|m| m.auto_leave = true),
        ] {
            assert!(core.message(bad.clone()).is_err(), "{bad:?}");
        }
    }

    /// A number below `most`, or near the maximum.
    fn number(most: u64) -> impl Strategy<Value = u64> {
        prop_oneof![40 => 0..most, 1 => u64::MAX / 2 - 2..u64::MAX / 2 + 3, 1 => Just(u64::MAX)]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, ..ProptestConfig::default() })]
        /// No message makes raft-rs panic or changes a committed entry.
        #[test]
        fn no_message_crashes_a_voter(
            leads in any::<bool>(),
            fields in prop::collection::vec(
                (
                    (0..19usize, 0..4u64, 0..6u64, 0..4usize, any::<bool>()),
                    (number(8), number(6), number(9), number(12)),
                    (number(2), number(3), number(2), 0..3u64),
                ),
                1..60,
            ),
        ) {
            let (mut core, mut store) = voter(&[]);
            if leads {
                elect(&mut core, &mut store);
            }
            for (
                (kind, from, term, entries, reject),
                (index, log_term, commit, hint),
                (request_snapshot, commit_term, priority, read),
            ) in fields
            {
                let mut m = message(KINDS[kind], from, term);
                m.index = index;
                m.log_term = log_term;
                // The check only ensures that a leader commits no more than this voter acknowledged.
                m.commit = commit;
                m.reject = reject;
                m.reject_hint = hint;
                (m.request_snapshot, m.commit_term, m.priority) = (request_snapshot, commit_term, priority as i64);
                // The answer to a read of ours, perhaps.
                m.context = [7, read].map(u64::to_le_bytes).concat().into();
                core.read();
                for at in 1..=entries as u64 {
                    let (index, term) = (index.wrapping_add(at), log_term.max(1));
                    let entry = Entry { index, term, data: vec![1].into(), ..Entry::default() };
                    m.entries.push(entry);
                }
                if KINDS[kind] == MessageType::MsgSnapshot {
                    let metadata = m.mut_snapshot().mut_metadata();
                    metadata.index = hint;
                    metadata.term = log_term;
                    metadata.mut_conf_state().voters = vec![1, 2, 3];
                }
                let _ = core.message(m);
                run_outputs(&mut core, &mut store);
                core.tick(|_| true);
                run_outputs(&mut core, &mut store);
            }
        }
    }

    #[test]
    fn a_leader_with_a_hung_disk_stays_if_the_others_have_no_quorum() {
        let (mut core, mut store) = voter(&[1]);
        elect(&mut core, &mut store);
        acknowledge(&mut core, 2, 1);
        run_outputs(&mut core, &mut store);
        core.propose(vec![1]).unwrap();
        asked(&mut core);
        acknowledge(&mut core, 2, 2);
        for _ in 0..60 {
            core.tick(|id| id == 2);
            core.message(message(MessageType::MsgHeartbeatResponse, 2, 2)).unwrap();
            let sent = asked(&mut core).sent;
            assert!(sent.iter().all(|m| m.get_msg_type() != MessageType::MsgTimeoutNow), "3 is dead: {sent:?}");
        }
        assert!(core.leads());
    }

    #[test]
    fn a_snapshot_that_got_lost_is_sent_again() {
        let (mut core, mut store) = voter(&[]);
        elect(&mut core, &mut store);
        (0..600).for_each(|_| core.propose(vec![1]).unwrap());
        run_outputs(&mut core, &mut store);
        let last = core.log().last();
        acknowledge(&mut core, 2, last);
        run_outputs(&mut core, &mut store);
        core.compact(b"machine".to_vec(), &mut Vec::new());
        // Voter 3 has no entries, and the first ones have been truncated.
        let mut is_sent = |core: &mut RaftCore| {
            core.message(message(MessageType::MsgHeartbeatResponse, 3, 2)).unwrap();
            let sent = run_outputs(core, &mut store);
            sent.iter().any(|m| m.to == 3 && m.get_msg_type() == MessageType::MsgSnapshot)
        };
        assert!(is_sent(&mut core));
        assert!(!is_sent(&mut core), "it is on its way");
        core.snapshot_sent(3, false);
        assert!(is_sent(&mut core));
    }

    #[test]
    fn a_leader_with_a_busy_but_progressing_disk_stays() {
        let (mut core, mut store) = voter(&[1]);
        elect(&mut core, &mut store);
        acknowledge(&mut core, 2, 1);
        run_outputs(&mut core, &mut store);
        let mut writing = Vec::new();
        for _ in 0..60 {
            core.propose(vec![1]).expect("no transfer is in progress");
            // A write ends when the next one has begun.
            let ended = std::mem::replace(&mut writing, asked(&mut core).persists);
            ended.iter().for_each(|persist| core.persisted(persist.number));
            let last = core.log().last();
            acknowledge(&mut core, 2, last);
            core.tick(|_| true);
        }
        assert!(core.leads());
    }

    #[test]
    fn leadership_is_not_transferred_to_a_dead_or_lagging_voter() {
        let (mut core, mut store) = voter(&[2, 3]);
        elect(&mut core, &mut store);
        (0..30).for_each(|_| core.propose(vec![1]).unwrap());
        run_outputs(&mut core, &mut store);
        // 2 has everything, and dies. 3 has been away.
        let last = core.log().last();
        acknowledge(&mut core, 2, last);
        run_outputs(&mut core, &mut store);
        for tick in 1..=15 {
            core.tick(|id| id == 3);
            core.message(message(MessageType::MsgHeartbeatResponse, 3, 2)).unwrap();
            assert!(core.propose(vec![1]).is_ok(), "at tick {tick} proposals wait for a hand-over");
            run_outputs(&mut core, &mut store);
        }
    }

    #[test]
    fn a_snapshot_is_not_durable_because_what_was_written_before_it_is() {
        let (mut core, _) = voter(&[]);
        core.message(append((0, 0), 1)).unwrap();
        let before = asked(&mut core).persists;
        core.message(snapshot()).unwrap();
        let written = asked(&mut core).persists;
        before.iter().for_each(|persist| core.persisted(persist.number));
        (0..20).for_each(|_| core.tick(|_| true));
        assert_eq!(asked(&mut core).sent, vec![], "no campaign starts yet");
        written.iter().for_each(|persist| core.persisted(persist.number));
    }

    #[test]
    fn a_voter_restarts_from_a_snapshot_whose_commit_index_was_never_written_alone() {
        let (mut core, mut store) = voter(&[]);
        core.message(append((0, 0), 600)).unwrap();
        run_outputs(&mut core, &mut store);
        // A commit index alone is not written.
        let mut heartbeat = message(MessageType::MsgHeartbeat, 2, 3);
        heartbeat.commit = 600;
        core.message(heartbeat).unwrap();
        run_outputs(&mut core, &mut store);
        let mut out = Vec::new();
        core.compact(b"machine".to_vec(), &mut out);
        let [Output::Persist(persist)] = &out[..] else { panic!("{out:?}") };
        store.write(std::slice::from_ref(persist)).unwrap();
        let log = store.load().unwrap().into_log(&[1, 2, 3]).unwrap();
        let core = RaftCore::new(CoreConfig::new(1, vec![1, 2, 3], vec![]), log, 8).unwrap();
        assert_eq!(core.applied(), 600);
    }

    #[test]
    fn a_leader_keeps_the_lead_where_no_preferred_voter_can_have_it() {
        for preferred in [&[][..], &[3]] {
            let (mut core, mut store) = voter(preferred);
            elect(&mut core, &mut store);
            acknowledge(&mut core, 2, 1);
            run_outputs(&mut core, &mut store);
            for _ in 0..30 {
                core.tick(|id| id == 2);
                core.message(message(MessageType::MsgHeartbeatResponse, 2, 2)).unwrap();
                let sent = run_outputs(&mut core, &mut store);
                let hands_over = sent.iter().any(|m| m.get_msg_type() == MessageType::MsgTimeoutNow);
                assert!(!hands_over, "2 is as good as this one; preferred: {preferred:?}");
            }
            assert!(core.leads());
        }
    }

    #[test]
    fn a_leader_that_has_nothing_to_write_keeps_the_lead() {
        let (mut core, mut store) = voter(&[1]);
        elect(&mut core, &mut store);
        acknowledge(&mut core, 2, 1);
        acknowledge(&mut core, 3, 1);
        run_outputs(&mut core, &mut store);
        for _ in 0..60 {
            core.tick(|_| true);
            core.message(message(MessageType::MsgHeartbeatResponse, 2, 2)).unwrap();
            let sent = run_outputs(&mut core, &mut store);
            assert!(sent.iter().all(|m| m.get_msg_type() != MessageType::MsgTimeoutNow), "its disk is idle: {sent:?}");
        }
        assert!(core.leads());
    }
}
