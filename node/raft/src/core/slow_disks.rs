//! Elects and keeps a leader although a log write takes longer than an election timeout.
//!
//! An election needs two writes, one after the other: the candidate's vote and a voter's. A leader
//! steps down if no quorum answers within a timeout, and a follower's answers wait for its write.

use raft::StateRole;
use raft::prelude::{Message, MessageType};

use super::RaftCore;

/// A write that has made no progress for this many ticks hangs. It is half a lease, which leaves
/// the other half for the next leader.
pub(super) const HANGS: u64 = 35;
/// A candidate's timeout doubles at most this often.
pub(super) const MAX_DOUBLINGS: u64 = 2;

impl RaftCore {
    /// Whether this tick does not count towards the next campaign. Without a leader, time stands
    /// still during this voter's own write. A candidate also waits twice as long for the others'
    /// writes after each term that had no leader.
    pub(super) fn waits_for_disks(&self) -> bool {
        if self.leader().is_some() {
            return false;
        }
        let failed_terms = self.term().saturating_sub(self.last_led_term + 1);
        let ticks_per_tick = match self.node.raft.state {
            StateRole::Candidate => 1 << failed_terms.min(MAX_DOUBLINGS),
            _ => 1,
        };
        self.outstanding != 0 || !self.ticks_leaderless.is_multiple_of(ticks_per_tick)
    }

    /// Removes the answers to heartbeats from `held`, to be sent ahead of the write in progress.
    /// They promise nothing that is stored. A voter whose disk hangs falls silent.
    pub(super) fn take_heartbeat_answers(&self, held: &mut Vec<Message>) -> Vec<Message> {
        let is_writing = self.outstanding != 0 && self.ticks_writing < HANGS;
        if !is_writing || self.installing.is_some() {
            return Vec::new();
        }
        let is_answer = |m: &mut Message| m.get_msg_type() == MessageType::MsgHeartbeatResponse;
        held.extract_if(.., is_answer).collect()
    }
}

#[cfg(test)]
mod tests;
