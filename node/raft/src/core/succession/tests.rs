use std::collections::BTreeMap;

use super::super::tests::run_outputs;
use super::*;
use crate::core::CoreConfig;
use crate::log_store::{LogStore, MemoryStore};

/// The running voters. Voter 1 has been elected. No test ticks a follower, so no timeout starts an
/// election.
struct Voters(BTreeMap<u64, (RaftCore, MemoryStore)>);

impl Voters {
    fn new(count: u64, preferred: &[u64]) -> Self {
        let ids: Vec<u64> = (1..=count).collect();
        let start = |id: &u64| {
            let mut store = MemoryStore::default();
            let log = store.load().unwrap().into_log(&ids).unwrap();
            (
                *id,
                (
                    RaftCore::new(
                        CoreConfig::new(*id, ids.clone(), preferred.to_vec()),
                        log,
                        *id,
                    )
                    .unwrap(),
                    store,
                ),
            )
        };
        let mut voters = Self(ids.iter().map(start).collect());
        voters.core(1).node.campaign().unwrap();
        voters.deliver();
        assert_eq!(voters.leader(), Some(1));
        voters
    }

    fn core(&mut self, id: u64) -> &mut RaftCore {
        &mut self.0.get_mut(&id).unwrap().0
    }

    fn deliver(&mut self) {
        for _ in 0..20 {
            let sent: Vec<_> = self
                .0
                .values_mut()
                .flat_map(|(core, store)| run_outputs(core, store))
                .collect();
            for message in sent {
                if let Some((core, _)) = self.0.get_mut(&message.to) {
                    core.message(message).unwrap();
                }
            }
        }
    }

    fn for_all(&mut self, step: impl Fn(&mut RaftCore)) {
        for (core, _) in self.0.values_mut() {
            step(core);
        }
        self.deliver();
    }

    fn leader(&self) -> Option<u64> {
        self.0
            .iter()
            .find(|(_, (core, _))| core.leads())
            .map(|(id, _)| *id)
    }
}

#[test]
fn killed_leader_is_replaced_in_the_first_turn() {
    for (count, preferred, successor) in [(3, &[][..], 2), (5, &[1, 4], 4)] {
        let mut voters = Voters::new(count, preferred);
        let term = voters.0.remove(&1).unwrap().0.term();
        voters.for_all(|core| core.disconnected(1));
        assert_eq!(voters.leader(), Some(successor));
        assert!(
            voters
                .0
                .values()
                .all(|(core, _)| core.term() == term + 1 && !core.has_turns())
        );
    }
}

#[test]
fn pre_votes_that_cross_do_not_split_the_votes() {
    let mut voters = Voters::new(3, &[]);
    voters.0.remove(&1);
    voters.for_all(|core| {
        core.disconnected(1);
        core.next_turn();
    });
    assert_eq!(voters.leader(), Some(2));
}

#[test]
fn voter_with_a_short_log_loses_its_turn() {
    let mut voters = Voters::new(3, &[]);
    let lagging = voters.0.remove(&2).unwrap();
    voters.core(1).propose(vec![1]).unwrap();
    voters.deliver();
    voters.0.remove(&1);
    voters.0.insert(2, lagging);
    voters.for_all(|core| core.disconnected(1));
    assert_eq!(voters.leader(), None);
    voters.for_all(RaftCore::next_turn);
    assert_eq!(voters.leader(), Some(3));
}

#[test]
fn one_broken_stream_does_not_depose_a_leader() {
    let mut voters = Voters::new(3, &[]);
    let term = voters.core(1).term();
    voters.core(2).disconnected(1);
    for _ in 1..MAX_TURNS {
        voters.for_all(RaftCore::next_turn);
    }
    assert!(!voters.core(2).has_turns());
    for _ in 0..2 {
        voters.core(1).tick(|_| true);
    }
    voters.deliver();
    assert!(
        voters
            .0
            .values()
            .all(|(core, _)| core.term() == term && core.leader() == Some(1))
    );
}

#[test]
fn leader_hands_over_to_a_voter_that_it_hears() {
    let mut voters = Voters::new(3, &[]);
    voters.core(1).hand_over(|_| false);
    assert!(!voters.core(1).is_handing_over());
    voters.core(1).hand_over(|id| id == 3);
    assert!(voters.core(1).is_handing_over());
    voters.deliver();
    assert_eq!(
        (voters.leader(), voters.core(1).is_handing_over()),
        (Some(3), false)
    );
}
