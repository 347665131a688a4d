//! Moves the leadership to a voter that reaches more members. A member behind a broken link to the
//! leader then receives the log again.

use proto_base::id::NodeId;
use proto_cluster::cluster::Principal;
use proto_placement::reachability::separated_members;

use super::{ControlCore, Now};

/// The probes of one fault arrive over several seconds, and the first ones may mislead.
const SETTLED_AFTER_MS: u64 = 5_000;

impl ControlCore {
    pub(super) fn yield_to_better_leader(&mut self, now: Now) {
        let Some(voter) = self.better_leader() else {
            self.outmatched_since = None;
            return;
        };
        if now.boot_ms >= *self.outmatched_since.get_or_insert(now.boot_ms) + SETTLED_AFTER_MS {
            self.outmatched_since = None;
            self.raft.hand_over(|id| id == voter.0);
        }
    }

    fn better_leader(&self) -> Option<NodeId> {
        self.leases.leading_since()?;
        let separated = separated_members(&self.network);
        let unreached = |id: NodeId| separated.iter().filter(move |(from, _)| *from == id);
        let missing = unreached(self.id)
            .filter(|(_, to)| !self.is_up(*to))
            .count();
        let roster = self.raft.roster();
        // Any other voter would hand the leadership straight back to a preferred one.
        let eligible = if roster.preferred.contains(&self.id.0) {
            &roster.preferred
        } else {
            &roster.voters
        };
        let probing = self
            .network
            .reporting
            .iter()
            .filter_map(Principal::member_id);
        probing
            .filter(|id| eligible.contains(&id.0) && self.is_up(*id))
            .min_by_key(|id| unreached(*id).count())
            .filter(|id| unreached(*id).count() < missing)
    }
}
