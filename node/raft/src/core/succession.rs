//! Replaces a leader whose process has ended or is about to, without waiting for an election
//! timeout.
//!
//! A follower whose stream from the leader ends forgets that leader, and so grants pre-votes at
//! once. The followers then campaign in turns, because two campaigns at once would split the votes.
//! If the leader is alive, its other followers ignore the pre-vote, and its next heartbeat ends the
//! turns. No lease depends on when an election starts.

use std::cmp::Reverse;

use raft::prelude::Message;

use super::{BEHIND, RaftCore};

/// After so many turns, the election is left to the timeouts.
const MAX_TURNS: usize = 12;

/// The turns that follow the loss of the leader of `term`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Succession {
    term: u64,
    lost_leader: u64,
    turn: usize,
}

#[doc(hidden)]
impl RaftCore {
    /// The stream of messages from `peer` has ended.
    pub fn disconnected(&mut self, peer: u64) {
        if self.roster.members.contains(&peer) {
            self.disconnected.insert(peer);
        }
        if self.leads() || self.leader() != Some(peer) {
            return;
        }
        let term = self.term();
        self.node.raft.become_follower(term, 0);
        self.succession = Some(Succession {
            term,
            lost_leader: peer,
            turn: 0,
        });
        self.next_turn();
    }

    /// Whether [`Self::next_turn`] is wanted. A higher term means that a candidate has won its
    /// pre-vote.
    pub fn has_turns(&self) -> bool {
        self.succession.is_some_and(|it| {
            it.turn < MAX_TURNS && it.term == self.term() && self.leader().is_none()
        })
    }

    /// Campaigns if it is this voter's turn. Preferred voters come first.
    pub fn next_turn(&mut self) {
        if !self.has_turns() {
            self.succession = None;
        }
        let Some(Succession {
            lost_leader, turn, ..
        }) = &mut self.succession
        else {
            return;
        };
        let mut voters: Vec<u64> = self
            .roster
            .voters
            .iter()
            .copied()
            .filter(|id| id != lost_leader)
            .collect();
        voters.sort_by_key(|id| (!self.roster.preferred.contains(id), *id));
        let is_own_turn = voters.get(*turn % voters.len().max(1)) == Some(&self.config.id);
        *turn += 1;
        if is_own_turn
            && self.node.raft.promotable()
            && self.installing.is_none()
            && !self.must_not_campaign()
        {
            // A campaign that cannot start is left to the timeouts.
            let _ = self.node.campaign();
        }
    }

    /// Withdraws in favour of a voter whose turn comes earlier and whose log is as good. Pre-votes
    /// that take longer than a turn would otherwise cross, and both would succeed.
    pub(super) fn yield_turns(&mut self, pre_vote: &Message) {
        let rank = |id: u64| (!self.roster.preferred.contains(&id), id);
        let term = self.term();
        let may_win = pre_vote.term > term
            && self
                .node
                .raft
                .raft_log
                .is_up_to_date(pre_vote.index, pre_vote.log_term);
        if self.has_turns() && may_win && rank(pre_vote.from) < rank(self.config.id) {
            self.succession = None;
            self.node.raft.become_follower(term, 0);
        }
    }

    /// Passes the leadership to a preferred voter, or else to the one with the longest log. Nothing
    /// happens unless this member leads and hears a voter.
    pub fn hand_over(&mut self, heard_lately: impl Fn(u64) -> bool) {
        let is_present = |id: &u64| {
            *id != self.config.id && heard_lately(*id) && !self.disconnected.contains(id)
        };
        let last = self.node.raft.raft_log.last_index();
        let is_preferred =
            |id: &u64| self.roster.preferred.contains(id) && self.matched(*id) + BEHIND >= last;
        let voters = self.roster.voters.iter().copied().filter(is_present);
        let best = voters.max_by_key(|id| (is_preferred(id), self.matched(*id), Reverse(*id)));
        if let Some(to) = best
            && self.leads()
        {
            self.node.transfer_leader(to);
        }
    }

    /// Whether a transfer of the leadership, or the election that it causes, is under way.
    pub fn is_handing_over(&self) -> bool {
        self.node.raft.lead_transferee.is_some() || self.leader().is_none()
    }
}

#[cfg(test)]
mod tests;
