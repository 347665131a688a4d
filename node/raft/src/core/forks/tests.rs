//! Three voters, of which voter 2 forgets what it has committed with voter 3.

use super::super::tests::run_outputs;
use super::super::{BadMessage, CoreConfig};
use super::*;
use crate::log_store::{LogStore, MemoryStore};

#[derive(Default)]
struct Voters {
    cores: [Option<RaftCore>; 3],
    stores: [MemoryStore; 3],
    refused: Vec<BadMessage>,
}

impl Voters {
    fn start(&mut self, id: u64) {
        let store = &mut self.stores[id as usize - 1];
        let log = store.load().unwrap().into_log(&[1, 2, 3]).unwrap();
        let config = CoreConfig::new(id, vec![1, 2, 3], Vec::new());
        self.cores[id as usize - 1] = Some(RaftCore::new(config, log, id).unwrap());
    }

    fn core(&mut self, id: u64) -> &mut RaftCore {
        self.cores[id as usize - 1].as_mut().unwrap()
    }

    fn deliver(&mut self) {
        for _ in 0..1000 {
            let mut sent = Vec::new();
            for (core, store) in self.cores.iter_mut().zip(&mut self.stores) {
                sent.extend(core.iter_mut().flat_map(|core| run_outputs(core, store)));
            }
            if sent.is_empty() {
                return;
            }
            for message in sent {
                if let Some(core) = &mut self.cores[message.to as usize - 1] {
                    self.refused.extend(core.message(message).err());
                }
            }
        }
        panic!("the messages never end");
    }

    /// Only this voter's time passes, so it leads.
    fn run(&mut self, id: u64) {
        for _ in 0..20 {
            self.core(id).tick(|_| true);
            self.deliver();
        }
        assert!(self.core(id).leads());
    }

    fn commit(&mut self, leader: u64, byte: u8, entries: u64) {
        for _ in 0..entries {
            self.core(leader).propose(vec![byte]).unwrap();
            self.deliver();
        }
    }

    /// All restart, and voter 3 leads without voter 1 if `has_election`. Voters 2 and 3 commit
    /// `lost` entries, which voter 2 then forgets. Voter 1 commits `later` others with it, and
    /// voter 3 returns.
    fn fork(has_election: bool, lost: u64, later: u64) -> Self {
        let mut this = Self::default();
        (1..=3).for_each(|id| this.start(id));
        this.run(3);
        this.commit(3, 1, 2);
        let old_disk = this.stores[1].clone();
        this.cores[0] = None;
        if has_election {
            (2..=3).for_each(|id| this.start(id));
            this.run(3);
        }
        this.commit(3, 2, lost);
        this.cores[2] = None;
        this.stores[1] = old_disk;
        (1..=2).for_each(|id| this.start(id));
        this.run(1);
        this.commit(1, 3, later);
        this.start(3);
        this.run(1);
        this
    }
}

#[test]
fn a_voter_gives_up_committed_entries_that_a_quorum_has_replaced() {
    for later in [0, 1, 10] {
        let mut voters = Voters::fork(false, 3, later);
        assert!(voters.core(3).is_forked(), "{later} later entries");
        assert!(!voters.core(2).is_forked());
        assert_eq!(voters.core(1).matched(3), 0);
    }
}

#[test]
fn a_fork_within_one_term_is_found() {
    for later in [1, 3, 10] {
        let mut voters = Voters::fork(true, 3, later);
        assert_eq!(voters.core(3).term_of(4), voters.core(1).term_of(4));
        assert!(voters.core(3).is_forked(), "{later} later entries");
    }
}

#[test]
fn a_fork_is_found_by_a_leader_that_was_elected_after_it() {
    for has_election in [false, true] {
        let mut voters = Voters::fork(has_election, 3, 3);
        voters.cores[2] = None;
        (1..=2).for_each(|id| voters.start(id));
        voters.run(2);
        voters.start(3);
        voters.run(2);
        assert!(voters.core(3).is_forked(), "election: {has_election}");
    }
}

#[test]
fn a_long_fork_keeps_the_log_for_a_recovery() {
    for later in [0, 2 * MAX_FORKED_ENTRIES] {
        let mut voters = Voters::fork(false, MAX_FORKED_ENTRIES + 1, later);
        assert!(!voters.core(3).is_forked());
        assert_eq!(voters.core(1).matched(3), 0);
        assert!(voters.refused[0].why.contains("cluster recover-cluster"));
    }
}

#[test]
fn an_entry_that_was_not_committed_is_simply_replaced() {
    let mut voters = Voters::fork(false, 1, 2);
    assert!(!voters.core(3).is_forked());
    assert_eq!(voters.core(3).applied(), voters.core(1).applied());
}

#[test]
fn voters_keep_their_logs_when_a_term_has_a_second_leader() {
    let mut voters = Voters::fork(true, 3, 3);
    for to in [1, 2] {
        let term = voters.core(to).term();
        let previous = voters.core(to).entry(4).unwrap();
        let mut append = Message {
            from: 3,
            to,
            term,
            index: previous.index,
            log_term: previous.term,
            ..Message::default()
        };
        append.set_msg_type(MessageType::MsgAppend);
        append.entries.push(Entry {
            index: 5,
            term,
            data: vec![2].into(),
            ..Entry::default()
        });
        voters.core(to).message(append).unwrap();
        assert!(!voters.core(to).is_forked());
    }
}
