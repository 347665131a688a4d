//! The codes and next steps of this member's latest refusals.
//!
//! The core's answers and the replies that raft remembers hold only a [`Refusal`]. Every member
//! applies each command, so a request that is repeated at a new leader also finds its code here.

use std::collections::VecDeque;

use proto_cluster::cluster::{Explanation, Refusal};

/// Most refusals kept. The oldest is then forgotten, and is treated like a refusal of an older
/// member.
const MAX_REFUSALS: usize = 1024;

/// Newest first.
#[derive(Debug, Default)]
pub(super) struct RecentRefusals(VecDeque<Explanation>);

impl RecentRefusals {
    /// Keeps the code and the step, and returns the refusal without them.
    pub(super) fn note(&mut self, explanation: Explanation) -> Refusal {
        let refusal = explanation.refusal.clone();
        // A member without a quorum refuses every request, and the variant alone identifies those
        // refusals.
        if !refusal.may_retry() && self.0.front() != Some(&explanation) {
            self.0.truncate(MAX_REFUSALS - 1);
            self.0.push_front(explanation);
        }
        refusal
    }

    pub(super) fn explain(&self, refusal: Refusal) -> Explanation {
        let known = self.0.iter().find(|known| known.refusal == refusal);
        known
            .cloned()
            .unwrap_or_else(|| Explanation::recognise(refusal))
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::{OverLimit, RefusalCode, Refused};

    use super::*;

    #[test]
    fn a_refusal_keeps_its_code_until_it_is_the_oldest_of_too_many() {
        let mut recent = RecentRefusals::default();
        let explanation =
            |number: usize| Refused::from(OverLimit::Settings { most: number }).explain();
        let first = recent.note(explanation(0));
        for number in 1..MAX_REFUSALS {
            recent.note(explanation(number));
        }
        assert_eq!(recent.explain(first.clone()), explanation(0));
        recent.note(explanation(MAX_REFUSALS));
        assert_eq!(recent.explain(first).code, RefusalCode::Invalid);
    }
}
