//! The list of events in the cluster, as raft stores it. It is not part of the view, and a new event makes no new revision.

use std::collections::VecDeque;

use proto::cluster::*;
use proto::level::FeatureLevel;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};

/// Most commands in the list. A further one displaces the oldest. No number of other events displaces a command.
pub const MAX_COMMANDS: usize = 500;
/// Most other events in the list.
pub const MAX_OBSERVATIONS: usize = 2_000;
/// Most events in one log entry. A larger batch is refused.
pub const MAX_BATCH: usize = 64;

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventsCommand {
    /// Numbers and appends events.
    Record {
        events: Vec<ClusterEvent>,
        /// With these, every change of the metadata up to this revision has been recorded. 0 says nothing.
        through: u64,
    },
}

impl EventsCommand {
    pub(in crate::metadata) fn needed_level(&self) -> FeatureLevel {
        let Self::Record { events, .. } = self;
        events.iter().map(needed_level).max().unwrap_or(FeatureLevel::EVENTS)
    }
}

fn needed_level(event: &ClusterEvent) -> FeatureLevel {
    if event.kind == EventKind::Snapshot {
        return FeatureLevel::SNAPSHOTS;
    }
    if event.code.is_some() { FeatureLevel::REASON_CODES } else { FeatureLevel::EVENTS }
}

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

    fn append(&mut self, event: ClusterEvent) {
        let (list, most) = match event.kind {
            EventKind::Command => (&mut self.commands, MAX_COMMANDS),
            _ => (&mut self.observations, MAX_OBSERVATIONS),
        };
        if list.len() == most {
            list.pop_front();
        }
        self.last_seq += 1;
        list.push_back(ClusterEvent { seq: self.last_seq, ..event });
    }
}

impl Metadata {
    /// The recent events.
    pub fn events(&self) -> &EventLog {
        &self.events
    }

    pub(super) fn apply_events(&mut self, command: EventsCommand, _: &mut Change) -> Result<Answer, Refusal> {
        let EventsCommand::Record { events, through } = command;
        if events.len() > MAX_BATCH || !events.iter().all(ClusterEvent::is_valid) {
            return Err(Refusal::invalid("events", "are too many, or one has an invalid text"));
        }
        events.into_iter().for_each(|event| self.events.append(event));
        self.events.through = self.events.through.max(through.min(self.revision));
        Ok(Answer::Done)
    }

    /// Checks a snapshot's events.
    pub(in crate::metadata) fn check_events(&self) -> Result<(), String> {
        let log = &self.events;
        let is_valid = (self.feature_level >= FeatureLevel::EVENTS || is_default(log))
            && log.commands.len() <= MAX_COMMANDS
            && log.observations.len() <= MAX_OBSERVATIONS
            && log.last_seq <= u64::MAX / 2
            && log.commands.iter().chain(&log.observations).all(|event| {
                event.is_valid() && event.seq <= log.last_seq && needed_level(event) <= self.feature_level
            });
        is_valid.then_some(()).ok_or_else(|| "the list of events is invalid".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Command;
    use crate::metadata::state::tests::Bench;

    const ALL: EventQuery = EventQuery { after: 0, limit: u64::MAX };

    fn record(kind: EventKind, count: usize) -> Command {
        let events = vec![ClusterEvent::new(Severity::Info, kind, "something happened"); count];
        Command::Events(EventsCommand::Record { events, through: 0 })
    }

    #[test]
    fn a_flood_of_events_displaces_no_command_changes_no_view_and_survives_a_snapshot() {
        let mut bench = Bench::ready();
        assert!(bench.machine.admit(&record(EventKind::Command, 1)).is_err(), "older members cannot read it");
        bench.ok(Command::RaiseFeatureLevel { level: FeatureLevel::EVENTS });
        let view = bench.machine.view(false);
        bench.ok(record(EventKind::Command, 1));
        (0..40).for_each(|_| _ = bench.ok(record(EventKind::Replica, MAX_BATCH)));
        let machine = &bench.machine;
        let (all, last) = (machine.events().list(ALL), 1 + 40 * MAX_BATCH as u64);
        assert_eq!((all.len(), all[0].kind), (1 + MAX_OBSERVATIONS, EventKind::Command));
        let seqs =
            |after, limit| Vec::from_iter(machine.events().list(EventQuery { after, limit }).iter().map(|e| e.seq));
        assert_eq!([seqs(0, 2), seqs(last - 1, 2)], [vec![last - 1, last], vec![last]]);
        assert_eq!(machine.view(false), view);
        assert_eq!(&Metadata::decode(&machine.encode()).unwrap(), machine);
    }

    #[test]
    fn an_event_has_a_code_only_from_level_4() {
        let events = vec![ClusterEvent::new(Severity::Warning, EventKind::Pool, "full").because(ReasonCode::PoolFull)];
        let coded = Command::Events(EventsCommand::Record { events, through: 0 });
        assert_eq!(coded.needed_level(), FeatureLevel::REASON_CODES);
        assert_eq!(record(EventKind::Pool, 1).needed_level(), FeatureLevel::EVENTS);
    }

    #[test]
    fn a_stored_entry_is_still_read() {
        let stored = r#"{"Events":{"Record":{"events":[{"seq":0,"unix_ms":0,"severity":"info","kind":"pool","volume":null,
            "node":null,"caller":null,"message":"something happened"}],"through":0}}}"#;
        assert_eq!(serde_json::from_str::<Command>(stored).unwrap(), record(EventKind::Pool, 1));
    }
}
