//! Three voters on a network without delay, whose writes each take a number of ticks.

use super::*;
use crate::core::{CoreConfig, Output, Persist};
use crate::log_store::{LogStore, MemoryStore};

struct Voter {
    core: RaftCore,
    write_ticks: u64,
    queued: Vec<Persist>,
    /// The writes in progress, and the tick at which they are durable.
    writing: Option<(Vec<Persist>, u64)>,
}

impl Voter {
    fn new(id: u64, write_ticks: u64) -> Self {
        let log = MemoryStore::default().load().unwrap();
        let config = CoreConfig::new(id, vec![1, 2, 3], Vec::new());
        Self {
            core: RaftCore::new(config, log.into_log(&[1, 2, 3]).unwrap(), id).unwrap(),
            write_ticks,
            queued: Vec::new(),
            writing: None,
        }
    }

    /// Returns what it sends at tick `now`. Like the driver, it writes all that is queued at once.
    fn work(&mut self, now: u64) -> Vec<Message> {
        let mut sent = Vec::new();
        if let Some((durable, _)) = self.writing.take_if(|(_, end)| *end <= now) {
            for persist in durable {
                self.core.persisted(persist.number);
                sent.extend(persist.then_send);
            }
        }
        let mut outputs = Vec::new();
        self.core.outputs(&mut outputs);
        for output in outputs {
            match output {
                Output::Send(messages) => sent.extend(messages),
                Output::Persist(persist) => self.queued.push(*persist),
                _ => {}
            }
        }
        if self.writing.is_none() && !self.queued.is_empty() {
            let writes = self.queued.iter().any(Persist::writes);
            let end = now + if writes { self.write_ticks } else { 0 };
            self.writing = Some((std::mem::take(&mut self.queued), end));
        }
        sent
    }
}

struct Voters {
    all: [Voter; 3],
    now: u64,
}

impl Voters {
    fn new(write_ticks: [u64; 3]) -> Self {
        Self {
            all: [0, 1, 2].map(|i| Voter::new(i as u64 + 1, write_ticks[i])),
            now: 0,
        }
    }

    /// The voters tick one after the other, as their clocks are never in step.
    fn tick(&mut self) {
        self.now += 1;
        for ticking in 0..3 {
            self.all[ticking].core.tick(|_| true);
            for _ in 0..20 {
                let now = self.now;
                let sent: Vec<_> = self.all.iter_mut().flat_map(|it| it.work(now)).collect();
                for message in sent {
                    let receiver = &mut self.all[message.to as usize - 1];
                    receiver.core.message(message).unwrap();
                }
            }
        }
    }

    /// Returns the position of a leader that has committed an entry.
    fn elect(&mut self, max_ticks: u64) -> usize {
        let is_ready = |it: &Voter| it.core.leads() && it.core.committed_in_term();
        for _ in 0..max_ticks {
            self.tick();
            if let Some(leader) = self.all.iter().position(is_ready) {
                return leader;
            }
        }
        panic!("no leader after {max_ticks} ticks");
    }
}

#[test]
fn voters_with_slow_disks_elect_a_leader_and_keep_it() {
    for write_ticks in [[5; 3], [10; 3], [20; 3], [0, 20, 20], [1, 8, 25]] {
        let mut voters = Voters::new(write_ticks);
        let leader = voters.elect(1200);
        let core = &voters.all[leader].core;
        let (term, applied) = (core.term(), core.applied());
        for _ in 0..200 {
            voters.all[leader].core.propose(vec![1]).unwrap();
            voters.tick();
        }
        let core = &voters.all[leader].core;
        assert!(core.leads() && core.term() == term, "{write_ticks:?}");
        assert!(core.applied() > applied + 100, "{write_ticks:?}");
    }
}

#[test]
fn a_leader_steps_down_once_the_disks_of_its_followers_hang() {
    let mut voters = Voters::new([0; 3]);
    let leader = voters.elect(100);
    for follower in (0..3).filter(|it| *it != leader) {
        voters.all[follower].write_ticks = 1000;
    }
    voters.all[leader].core.propose(vec![1]).unwrap();
    (0..HANGS).for_each(|_| voters.tick());
    assert!(voters.all[leader].core.leads());
    (0..15).for_each(|_| voters.tick());
    assert!(!voters.all[leader].core.leads());
}
