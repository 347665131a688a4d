//! The cluster's recent events.

use std::collections::VecDeque;

use proto::cluster::*;
use proto::level::FeatureLevel;
use serde::{Deserialize, Serialize};

use crate::metadata::snapshot::BadSnapshot;

/// Most commands in the list. A further one displaces the oldest, or the oldest of its own API token if that token has
/// half of the list. No number of other events displaces a command.
pub const MAX_COMMANDS: usize = 500;
/// Most other events in the list.
pub const MAX_OBSERVATIONS: usize = 2_000;
/// Most events in one log entry. A larger batch is refused.
pub const MAX_BATCH: usize = 64;

/// The recent events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventLog {
    commands: VecDeque<ClusterEvent>,
    observations: VecDeque<ClusterEvent>,
    last_seq: u64,
    through: u64,
}

impl EventLog {
    /// The events that `query` asks for, oldest first.
    pub fn list(&self, query: EventQuery) -> Vec<ClusterEvent> {
        let all = self.commands.iter().chain(&self.observations);
        let mut found: Vec<_> = all.filter(|event| event.seq > query.after).collect();
        found.sort_by_key(|event| event.seq);
        let older = (found.len() as u64).saturating_sub(query.limit);
        found.into_iter().skip(older as usize).cloned().collect()
    }

    /// The revision up to which every change of the metadata has been recorded.
    pub fn through(&self) -> u64 {
        self.through
    }

    /// The sequence number of the newest event.
    pub(crate) fn last_seq(&self) -> u64 {
        self.last_seq
    }

    /// Numbers and appends events. With these, every change up to the revision `through` has been recorded.
    pub(crate) fn record(
        &mut self,
        events: Vec<ClusterEvent>,
        through: u64,
        level: FeatureLevel,
    ) -> Result<(), CodedRefusal> {
        if events.len() > MAX_BATCH || !events.iter().all(ClusterEvent::is_valid) {
            return Err(CodedRefusal::invalid("events", "are too many, or one has an invalid text"));
        }
        events.into_iter().for_each(|event| self.append(event, level));
        self.through = self.through.max(through);
        Ok(())
    }

    /// Checks a snapshot's events.
    pub(crate) fn check(&self, level: FeatureLevel) -> Result<(), BadSnapshot> {
        let is_valid = (level >= FeatureLevel::EVENTS || is_default(self))
            && self.commands.len() <= MAX_COMMANDS
            && self.observations.len() <= MAX_OBSERVATIONS
            && self.last_seq <= u64::MAX / 2
            && self
                .commands
                .iter()
                .chain(&self.observations)
                .all(|event| event.is_valid() && event.seq <= self.last_seq && needed_level(event) <= level);
        is_valid.then_some(()).ok_or_else(|| BadSnapshot::senseless("the list of events is invalid"))
    }

    fn append(&mut self, event: ClusterEvent, level: FeatureLevel) {
        let (list, most) = match event.kind {
            EventKind::Command => (&mut self.commands, MAX_COMMANDS),
            _ => (&mut self.observations, MAX_OBSERVATIONS),
        };
        if list.len() == most {
            let is_own = |known: &ClusterEvent| known.caller == event.caller;
            let is_flooding = level >= FeatureLevel::TENANT_LIMITS
                && event.caller.as_ref().is_some_and(|caller| caller.starts_with(TOKEN_CALLER_PREFIX))
                && list.iter().filter(|known| is_own(known)).count() >= most / 2;
            let displaced = if is_flooding { list.iter().position(is_own) } else { None };
            list.remove(displaced.unwrap_or(0));
        }
        self.last_seq += 1;
        list.push_back(ClusterEvent { seq: self.last_seq, ..event });
    }
}

/// The lowest feature level that can store the event.
pub(crate) fn needed_level(event: &ClusterEvent) -> FeatureLevel {
    if event.kind == EventKind::Snapshot {
        return FeatureLevel::SNAPSHOTS;
    }
    if event.code.is_some() { FeatureLevel::REASON_CODES } else { FeatureLevel::EVENTS }
}
