//! A voter whose log has entries that its peers have replaced, although they were committed.
//!
//! That happens when another voter's disk has dropped its last syncs, and that voter has then helped
//! to elect a leader. It may even have voted twice in one term, so terms do not reveal every fork.
//! Each append therefore has the checksum of the entry that precedes it. Releases up to 0.6.0 send
//! none, and ignore it.
//!
//! The leader's log has a quorum, so this voter gives up its own and is refilled.

use raft::GetEntriesContext;
use raft::prelude::{Entry, Message, MessageType};

use super::RaftCore;

/// A disk's cache holds few entries. A longer fork means that voters were restored or wiped, and
/// `recover-cluster` may then need this log.
const MAX_FORKED_ENTRIES: u64 = 32;

fn checksum(entry: &Entry) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&entry.context);
    hasher.update(&entry.data);
    hasher.finalize().to_le_bytes()
}

impl RaftCore {
    /// Returns true if this voter must start again without its log. It then ignores its peers.
    #[doc(hidden)]
    pub fn is_forked(&self) -> bool {
        self.is_forked
    }

    fn entry(&self, index: u64) -> Option<Entry> {
        let log = &self.node.raft.raft_log;
        if !(log.first_index()..=log.last_index()).contains(&index) {
            return None;
        }
        let found = log.slice(index, index + 1, None, GetEntriesContext::empty(false));
        found.ok()?.pop()
    }

    pub(super) fn add_checksums(&self, messages: &mut [Message]) {
        for m in messages {
            if m.get_msg_type() == MessageType::MsgAppend
                && let Some(previous) = self.entry(m.index).filter(|it| it.term == m.log_term)
            {
                m.context = checksum(&previous).to_vec().into();
            }
        }
    }

    /// The term of the entry at `index`, if the log knows it.
    fn known_term(&self, index: u64) -> Option<u64> {
        let log = &self.node.raft.raft_log;
        let is_held = (log.first_index() - 1..=log.last_index()).contains(&index);
        log.term(index).ok().filter(|_| is_held)
    }

    /// Returns true if the log has another entry at `index`, which raft would never replace.
    fn contradicts(&self, index: u64, term: u64, differs: impl Fn(&Entry) -> bool) -> bool {
        match self.known_term(index) {
            Some(own) if own == term => self.entry(index).as_ref().is_some_and(differs),
            Some(_) => index <= self.node.raft.raft_log.committed,
            None => false,
        }
    }

    /// Returns true if raft-rs may see this append.
    ///
    /// # Errors
    /// The logs have forked too long ago.
    pub(super) fn check_append(&mut self, m: &Message) -> Result<bool, String> {
        if m.term < self.term() {
            return Ok(true);
        }
        // Two leaders of one term must not make each other give up their logs.
        if m.term == self.term() && self.leader().is_some_and(|leader| leader != m.from) {
            return Ok(false);
        }
        let differs = |own: &Entry| !m.context.is_empty() && m.context[..] != checksum(own);
        if self.contradicts(m.index, m.log_term, differs) {
            // raft-rs would acknowledge everything that it has committed. A rejection makes the
            // leader step back to where the logs fork. A new term arrives with the next heartbeat.
            if m.term == self.term() {
                self.reject(m);
            }
            return Ok(false);
        }
        let Some(fork) = m.entries.iter().find(|new| {
            self.contradicts(new.index, new.term, |own| {
                (&own.context, &own.data) != (&new.context, &new.data)
            })
        }) else {
            return Ok(true);
        };
        let entries = self.node.raft.raft_log.last_index() + 1 - fork.index;
        if entries > MAX_FORKED_ENTRIES || self.known_term(m.index) != Some(m.log_term) {
            return Err(format!(
                "the leader lacks at least {entries} entries of this log, so other voters were \
                 restored or wiped; next: put their directories back, or run `cluster recover-cluster`"
            ));
        }
        self.is_forked = true;
        Ok(false)
    }

    fn reject(&mut self, append: &Message) {
        let mut rejection = Message {
            from: self.config.id,
            to: append.from,
            term: append.term,
            index: append.index,
            reject: true,
            reject_hint: append.index.saturating_sub(1),
            ..Message::default()
        };
        rejection.set_msg_type(MessageType::MsgAppendResponse);
        self.node.raft.msgs.push(rejection);
    }
}

#[cfg(test)]
mod tests;
