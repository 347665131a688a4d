//! Damage to a member's raft state, and the scenarios that need it.

use node::metadata::{Command, Proposal};
use node::raft::core::RaftCore;
use node::raft::log_store::{LogStore, MemoryStore};
use node_raft::promise::Promise;
use proto::cluster::RequestId;
use raft::prelude::{Entry, Message, MessageType};
use uuid::Uuid;

use super::{ControlCore, Input};
use crate::checker::Checker;
use crate::event::Event;
use crate::world::{MS, SECOND, World};

/// What a member finds when it starts. Checksums turn every other damage into one of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogDamage {
    /// The log has fallen back by one transaction.
    LastWrite,
    /// The log is the copy that was made last, or empty without one.
    Old,
    /// The log is missing or was set aside.
    Empty,
    /// The log was set aside, and the promise is lost too.
    WithPromise,
}

impl World {
    /// Damages the raft state of a member that is down.
    fn damage_log(&mut self, member: usize, damage: LogDamage) {
        self.env
            .log(|| format!("the log of member {member} is damaged: {damage:?}"));
        let m = &mut self.control.members[member];
        m.store = match (damage, &m.image) {
            (LogDamage::LastWrite, _) => m.previous.clone(),
            (LogDamage::Old, Some((image, _))) => image.clone(),
            _ => MemoryStore::default(),
        };
        m.previous = m.store.clone();
        if damage == LogDamage::WithPromise {
            m.promise = Promise::UNKNOWN;
            m.announced_term = 0;
        }
        m.promise
            .reconcile(&mut m.store.load().expect("memory is readable"));
        m.was_damaged = true;
    }

    /// Cuts the power of one voter, or of every member, and damages that voter's log. Returns false
    /// if the intact voters would be no majority.
    pub(crate) fn inject_log_damage(&mut self) -> bool {
        let count = self.control.member_count();
        let member = self.env.rng.below(count as u64) as usize;
        let is_spare = |core: &ControlCore| {
            let roster = core.raft().roster();
            let own = member as u64 + 1;
            roster.votes(own) && roster.is_quorum(|id| id != own)
        };
        let are_intact = self.control.members.iter().all(|m| m.promise.is_kept());
        if !are_intact || self.control.is_down(member) || !self.control.cores().all(is_spare) {
            return false;
        }
        let is_outage = self.env.rng.chance(300);
        for other in (0..count).filter(|other| is_outage || *other == member) {
            self.cut_power_for_a_while(other);
        }
        // The simulator keeps no `member.json`, which tells an empty log that the voters changed.
        let kinds: &[LogDamage] = if self.setup.founders == 0 {
            &[LogDamage::LastWrite, LogDamage::Old, LogDamage::Empty]
        } else {
            &[LogDamage::LastWrite]
        };
        let damage = self.env.rng.pick(kinds);
        let m = &self.control.members[member];
        let intact = (m.store.clone(), m.promise);
        self.damage_log(member, damage);
        self.control.members[member].image = Some(intact);
        true
    }

    fn cut_power_for_a_while(&mut self, member: usize) {
        if self.control.is_down(member) {
            return;
        }
        self.cut_power(member);
        let longest = self.env.rng.pick(&[SECOND, 12 * SECOND]);
        let wait = self.env.rng.between(50 * MS, longest);
        self.boot_after(member, wait);
    }

    /// Does what the daemon does when its log has forked.
    pub(super) fn restart_without_log(&mut self, member: usize) {
        match member.checked_sub(self.setup.nodes) {
            Some(witness) => self.kill_witness(witness),
            None => self.kill_node(member, false),
        }
        self.damage_log(member, LogDamage::Empty);
        self.boot_after(member, 50 * MS);
    }

    fn boot_after(&mut self, member: usize, wait: u64) {
        let start = match self.nodes.get(member) {
            Some(node) => Event::NodeStarts {
                node: member,
                process: node.process(),
            },
            None => Event::WitnessStarts {
                member,
                life: self.control.life(member),
            },
        };
        self.env.after(wait, start);
    }

    fn cut_power(&mut self, member: usize) {
        match member.checked_sub(self.setup.nodes) {
            Some(witness) => self.kill_witness(witness),
            None => self.kill_node(member, true),
        }
    }

    fn boot_member(&mut self, member: usize) {
        if member < self.setup.nodes {
            self.start_node(member);
        } else {
            self.start_member(member);
        }
    }

    fn raft(&self, member: usize) -> &RaftCore {
        self.control.core(member).expect("it runs").raft()
    }

    /// Waits until a witness leads, and returns it and the other witness.
    fn await_leading_witness(&mut self) -> (usize, usize) {
        self.until(
            "a witness leads",
            |w| matches!(w.leaders()[..], [leader @ (3 | 4)] if w.raft(leader).committed_in_term()),
        );
        self.run_for(SECOND);
        if self.leaders() == [3] {
            (3, 4)
        } else {
            (4, 3)
        }
    }

    /// Makes the leader append an entry that changes nothing.
    fn append_entry(&mut self, leader: usize) {
        let proposal = Proposal {
            request: RequestId {
                id: Uuid::from_u128(self.env.rng.next().into()),
                since: self.model.committed().applied,
            },
            command: Command::Init {
                definition: self.control.definition.clone(),
            },
        };
        let mut message = Message {
            from: 1,
            to: leader as u64 + 1,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgPropose);
        message.entries.push(Entry {
            data: proposal.encode().expect("a small proposal").into(),
            ..Entry::default()
        });
        self.member_step(leader, Input::Messages(vec![message]));
    }

    fn await_refill(&mut self, member: usize, index: u64) {
        let is_refilled = |w: &mut Self| {
            let raft = w.raft(member);
            raft.applied() >= index && !raft.has_lost_entries()
        };
        if !self.run_until(10 * SECOND, is_refilled) {
            self.env
                .fail(Checker::Waits, format!("member {member} is not refilled"));
        }
    }

    /// Three of five voters commit entries, and all lose power. One of the three, which may be the
    /// leader, boots with a damaged log beside the two that are behind. The others boot late.
    pub fn boot_a_damaged_voter_beside_stale_ones(&mut self, damage: LogDamage) {
        self.open();
        let (leader, follower) = self.await_leading_witness();
        let damaged = self.env.rng.pick(&[leader, follower]);
        self.cut_power(0);
        self.cut_power(1);
        self.copy_log(damaged);
        for _ in 0..3 {
            self.append_entry(leader);
            self.run_for(200 * MS);
        }
        let committed = self.raft(leader).applied();
        for member in 2..5 {
            self.cut_power(member);
        }
        self.damage_log(damaged, damage);
        for member in [0, 1, damaged] {
            self.boot_member(member);
        }
        let lacks_entries = |w: &mut Self| {
            let mut leaders = w.leaders().into_iter();
            leaders.any(|leader| w.raft(leader).log().last() <= committed)
        };
        // The last write may have held only a snapshot, or an entry that was not committed.
        let has_lost = self.raft(damaged).log().last() < committed;
        if self.run_until(10 * SECOND, lacks_entries) && has_lost {
            let what = format!("a leader was elected without committed entry {committed}");
            return self.env.fail(Checker::Raft, what);
        }
        // One intact voter that is up to date suffices.
        self.boot_member(2);
        self.await_refill(damaged, committed);
    }

    /// A follower returns with a damaged log to an idle leader, which remembers what it had.
    pub fn return_a_damaged_follower(&mut self, damage: LogDamage) {
        self.open();
        let (leader, follower) = self.await_leading_witness();
        self.copy_log(follower);
        self.append_entry(leader);
        self.run_for(10 * SECOND);
        self.cut_power(follower);
        self.damage_log(follower, damage);
        self.boot_member(follower);
        self.await_refill(follower, self.raft(leader).applied());
    }

    /// Two nodes lose power, and the third takes writes alone. Everything then loses power, and a
    /// witness's disk drops the syncs that recorded the evictions. It elects a leader with the two
    /// stale nodes. The third node returns, and fails again as soon as the new owner has seen it.
    pub fn forget_committed_evictions(&mut self) {
        self.open();
        self.write(0, 0, 0, 8, true);
        self.await_replies();
        let (leader, follower) = self.await_leading_witness();
        let forgetful = self.env.rng.pick(&[leader, follower]);
        self.copy_log(forgetful);
        self.cut_power(0);
        self.cut_power(1);
        self.write(0, 0, 0, 8, true);
        self.await_replies();
        for _ in 0..2 {
            self.append_entry(leader);
            self.run_for(200 * MS);
        }
        let volume = |w: &Self| w.model.committed().living().cloned().expect("it exists");
        let lost = volume(self);
        self.kill_gateway(0);
        for member in 2..5 {
            self.cut_power(member);
        }
        self.restore_log(forgetful);
        for member in [0, 1, forgetful] {
            self.boot_member(member);
        }
        self.until("a leader is elected", |w| !w.leaders().is_empty());
        self.run_for(3 * SECOND);
        let leader = self.leaders()[0];
        for _ in 0..8 {
            self.append_entry(leader);
            self.run_for(200 * MS);
        }
        let applied = self.raft(leader).applied();
        for member in [2, 7 - forgetful] {
            self.boot_member(member);
        }
        self.run_for(3 * SECOND);
        self.await_refill(2, applied);
        self.await_refill(7 - forgetful, applied);
        self.start_gateway(0);
        self.until("the set is committed again", |w| {
            let now = volume(w);
            now.session.epoch > lost.session.epoch
                && now.mirrors[0].in_sync.version >= lost.mirrors[0].in_sync.version
        });
        self.cut_power(2);
        self.run_for(20 * SECOND);
        self.read(0, 0, 0, 8);
        self.run_for(SECOND);
        self.boot_member(2);
        self.await_replies();
    }

    /// A former leader returns from a backup that has entries which its successor has replaced.
    pub fn restore_a_log_with_replaced_entries(&mut self) {
        self.open();
        let (old, _) = self.await_leading_witness();
        let party = self.member_party(old);
        let others = (0..5).filter(|member| *member != old);
        let others: Vec<_> = others.map(|member| self.member_party(member)).collect();
        for other in &others {
            self.cut(party, *other);
        }
        for _ in 0..20 {
            self.append_entry(old);
        }
        self.run_for(200 * MS);
        self.copy_log(old);
        self.until("another member leads", |w| {
            w.leaders().iter().any(|leader| *leader != old)
        });
        for other in &others {
            self.reconnect(party, *other);
        }
        self.run_for(5 * SECOND);
        let (leader, _) = self.await_leading_witness();
        self.cut_power(old);
        self.restore_log(old);
        self.boot_member(old);
        self.run_for(3 * SECOND);
        let applied = self.raft(old).applied();
        let terms = [old, leader].map(|member| self.raft(member).term_of(applied));
        if matches!(terms, [Some(own), Some(committed)] if own != committed) {
            let what = format!("member {old} has applied another entry {applied}");
            return self.env.fail(Checker::MembersAgree, what);
        }
        let (leader, _) = self.await_leading_witness();
        self.append_entry(leader);
        self.await_refill(old, self.raft(leader).log().last());
    }
}
