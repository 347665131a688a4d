//! The list of events in the cluster, as raft stores it. It is not part of the view, and a new
//! event makes no new revision.

use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};
use crate::parts::events::needed_level;
pub use crate::parts::events::{EventLog, MAX_BATCH, MAX_COMMANDS, MAX_OBSERVATIONS};

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventsCommand {
    /// Numbers and appends events.
    Record {
        events: Vec<ClusterEvent>,
        /// With these, every change of the metadata up to this revision has been recorded. 0 says
        /// nothing.
        through: u64,
    },
}

impl EventsCommand {
    pub(crate) fn needed_level(&self) -> FeatureLevel {
        let Self::Record { events, .. } = self;
        events
            .iter()
            .map(needed_level)
            .max()
            .unwrap_or(FeatureLevel::EVENTS)
    }
}

impl Metadata {
    /// The recent events.
    pub fn events(&self) -> &EventLog {
        &self.events
    }

    pub(super) fn apply_events(
        &mut self,
        command: EventsCommand,
        _: &mut Change,
    ) -> Result<Answer, Refused> {
        let EventsCommand::Record { events, through } = command;
        let owner_of = |name: &str| {
            let named = self.volumes.iter().filter(|volume| volume.name == name);
            // Volumes that are already gone share one unnamed owner, so that deleting a volume does
            // not evade the charge.
            let Some(volume) = named.min_by_key(|volume| volume.is_deleted()) else {
                return Some(String::new());
            };
            self.api_tokens
                .iter()
                .find(|token| token.volumes.contains(&volume.id))
                .map(|token| token.name.clone())
        };
        self.events.record(
            events,
            through.min(self.revision),
            self.feature_level,
            &owner_of,
        )?;
        Ok(Answer::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::state::tests::Bench;

    const ALL: EventQuery = EventQuery {
        after: 0,
        limit: u64::MAX,
    };

    fn record(kind: EventKind, count: usize) -> Command {
        let events = vec![ClusterEvent::new(Severity::Info, kind, "something happened"); count];
        Command::Events(EventsCommand::Record { events, through: 0 })
    }

    #[test]
    fn a_flood_of_events_displaces_no_command_changes_no_view_and_survives_a_snapshot() {
        let mut bench = Bench::ready();
        assert!(
            bench.machine.admit(&record(EventKind::Command, 1)).is_err(),
            "older members cannot read it"
        );
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::EVENTS,
        });
        let view = bench.machine.view(false);
        bench.ok(record(EventKind::Command, 1));
        for _ in 0..40 {
            bench.ok(record(EventKind::Replica, MAX_BATCH));
        }
        let machine = &bench.machine;
        let all = machine.events().list(ALL);
        let last = 1 + 40 * MAX_BATCH as u64;
        assert_eq!(
            (all.len(), all[0].kind),
            (1 + MAX_OBSERVATIONS, EventKind::Command)
        );
        let seqs = |after, limit| {
            Vec::from_iter(
                machine
                    .events()
                    .list(EventQuery { after, limit })
                    .iter()
                    .map(|e| e.seq),
            )
        };
        assert_eq!(
            [seqs(0, 2), seqs(last - 1, 2)],
            [vec![last - 1, last], vec![last]]
        );
        assert_eq!(machine.view(false), view);
        assert_eq!(&Metadata::decode(&machine.encode()).unwrap(), machine);
    }

    #[test]
    fn an_event_has_a_code_only_from_level_4() {
        let events = vec![
            ClusterEvent::new(Severity::Warning, EventKind::Pool, "full")
                .because(ReasonCode::PoolFull),
        ];
        let coded = Command::Events(EventsCommand::Record { events, through: 0 });
        assert_eq!(coded.needed_level(), FeatureLevel::REASON_CODES);
        assert_eq!(
            record(EventKind::Pool, 1).needed_level(),
            FeatureLevel::EVENTS
        );
    }

    #[test]
    fn a_stored_entry_is_still_read() {
        let stored = r#"{"Events":{"Record":{"events":[{"seq":0,"unix_ms":0,"severity":"info","kind":"pool","volume":null,
            "node":null,"caller":null,"message":"something happened"}],"through":0}}}"#;
        assert_eq!(
            serde_json::from_str::<Command>(stored).unwrap(),
            record(EventKind::Pool, 1)
        );
    }
}
