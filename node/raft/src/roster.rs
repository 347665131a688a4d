//! The members of the raft group and their votes.

use raft::prelude::ConfState;

/// A raft configuration. Every list is sorted, and every id in a list is a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// Voters and learners.
    pub members: Vec<u64>,
    /// Empty on a member that has not received a configuration yet.
    pub voters: Vec<u64>,
    /// The previous voters during joint consensus; otherwise empty.
    pub outgoing: Vec<u64>,
    /// Voters that should lead, given a choice (witnesses).
    pub preferred: Vec<u64>,
    /// The highest id that was ever assigned. A higher id may belong to a member that joined later.
    pub last_id: u64,
}

impl Roster {
    /// The configuration in which every member votes.
    pub fn fixed(voters: &[u64], preferred: &[u64]) -> Self {
        let mut voters = voters.to_vec();
        voters.sort_unstable();
        let last_id = voters.last().copied().unwrap_or(0);
        Self {
            members: voters.clone(),
            voters,
            outgoing: Vec::new(),
            preferred: preferred.to_vec(),
            last_id,
        }
    }

    /// Whether this member's vote counts, among the new or the outgoing voters.
    pub fn votes(&self, id: u64) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Whether the members that satisfy `counts` are a majority of the voters, and also of the
    /// outgoing voters.
    pub fn is_quorum(&self, counts: impl Fn(u64) -> bool) -> bool {
        let majority =
            |voters: &[u64]| voters.iter().filter(|id| counts(**id)).count() > voters.len() / 2;
        majority(&self.voters) && (self.outgoing.is_empty() || majority(&self.outgoing))
    }

    /// The configuration as raft-rs stores it in a snapshot.
    pub fn conf_state(&self) -> ConfState {
        let others = self
            .members
            .iter()
            .copied()
            .filter(|id| !self.voters.contains(id));
        let (learners_next, learners) = others.partition(|id| self.outgoing.contains(id));
        ConfState {
            voters: self.voters.clone(),
            voters_outgoing: self.outgoing.clone(),
            learners,
            learners_next,
            ..ConfState::default()
        }
    }

    /// Whether `found` describes this configuration, in any order.
    pub(super) fn matches(&self, found: &ConfState) -> bool {
        let lists = |state: &ConfState| {
            [
                &state.voters,
                &state.voters_outgoing,
                &state.learners,
                &state.learners_next,
            ]
            .map(|ids| {
                let mut ids = ids.clone();
                ids.sort_unstable();
                ids
            })
        };
        !self.voters.is_empty() && !found.auto_leave && lists(found) == lists(&self.conf_state())
    }
}
