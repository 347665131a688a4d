//! A voter that has lost entries which it may have acknowledged.
//!
//! It learns of the loss from its [`Promise`] when it starts, or else from a leader's heartbeat. It
//! follows a leader as usual, and so gets the entries again. Until then it does not lead, confirms
//! no leadership, and votes for no candidate that may lack them. The entries could otherwise be
//! lost on all voters.

use proto_base::mutant::{self, Mutant};
use raft::prelude::{Message, MessageType};

use super::RaftCore;
use super::slow_disks::MAX_DOUBLINGS;
use crate::promise::{Acknowledged, LogEnd, Promise};

/// A voter that has forgotten its term ignores its peers for this many election timeouts. Any
/// campaign that has its vote ends in that time, and a leader that it helped to depose steps down.
const QUARANTINE_TIMEOUTS: usize = (1 << MAX_DOUBLINGS) + 1;

impl RaftCore {
    /// Binds a new voter to the promise that its log was reconciled with.
    #[doc(hidden)]
    #[must_use]
    pub fn with_promise(mut self, promise: Promise) -> Self {
        self.promise = promise;
        if promise.acknowledged == Acknowledged::Unknown {
            self.quarantine_ticks = QUARANTINE_TIMEOUTS * self.config.max_election_tick;
        }
        self
    }

    /// Returns true if the log may lack entries that this member has acknowledged.
    #[doc(hidden)]
    pub fn has_lost_entries(&self) -> bool {
        !self.promise.is_kept() || self.lost.1 > self.node.raft.raft_log.last_index()
    }

    /// Returns true if raft-rs may see the message. Removes from a heartbeat what this voter must
    /// not act on.
    ///
    /// # Errors
    /// As [`Self::check_append`].
    pub(super) fn may_answer(&mut self, m: &mut Message) -> Result<bool, String> {
        use MessageType::*;
        if self.quarantine_ticks > 0 || self.is_forked {
            return Ok(false);
        }
        Ok(match m.get_msg_type() {
            MsgAppend => mutant::is(Mutant::ForkIgnored) || self.check_append(m)?,
            MsgHeartbeat => {
                self.check_heartbeat(m);
                true
            }
            MsgRequestVote | MsgRequestPreVote => {
                self.may_vote_for(m) || mutant::is(Mutant::DamagedVoterVotes)
            }
            MsgRequestPreVoteResponse | MsgTimeoutNow => {
                !self.has_lost_entries() || mutant::is(Mutant::DamagedVoterLeads)
            }
            _ => true,
        })
    }

    /// A heartbeat commits no more than this voter acknowledged, and raft-rs assumes that the log
    /// still holds that.
    fn check_heartbeat(&mut self, m: &mut Message) {
        let log = &self.node.raft.raft_log;
        let is_beyond = m.commit > log.last_index();
        // Only a log that ends in the leader's term is certain to be a prefix of the leader's.
        let may_differ = log.last_term() != m.term && !mutant::is(Mutant::StaleEntriesCommitted);
        if is_beyond && m.term >= self.term() {
            self.lost = (m.term, self.lost.1.max(m.commit));
        }
        if is_beyond || may_differ {
            m.commit = 0;
        }
        if self.has_lost_entries() {
            m.context.clear();
        }
    }

    fn may_vote_for(&self, request: &Message) -> bool {
        let candidate = LogEnd {
            term: request.log_term,
            index: request.index,
        };
        if !self.promise.admits(candidate) {
            return false;
        }
        let last = self.node.raft.raft_log.last_index();
        let (term, lost) = self.lost;
        if lost > last {
            return request.commit >= lost || candidate.term >= term && candidate.index >= lost;
        }
        // An empty log may have lost its promise too. The voter then cannot judge the candidate,
        // unless nothing was ever committed.
        last > 0 || !self.promise.is_kept() || request.commit == 0
    }
}
