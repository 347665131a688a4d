//! The cluster's recent events.

use std::collections::{BTreeMap, VecDeque};

use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use serde::{Deserialize, Serialize};

use crate::snapshot::BadSnapshot;

/// Most commands in the list. A further one displaces an older one. No number of other events
/// displaces a command.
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
    /// The provisioner that each observation is charged to, by its number.
    #[serde(default, skip_serializing_if = "is_default")]
    owners: BTreeMap<u64, String>,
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

    /// Numbers and appends events. With these, every change up to the revision `through` has been
    /// recorded. `owner_of` names the provisioner that is charged for the observations about a
    /// volume.
    pub(crate) fn record(
        &mut self,
        events: Vec<ClusterEvent>,
        through: u64,
        level: FeatureLevel,
        owner_of: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(), Refused> {
        if events.len() > MAX_BATCH || !events.iter().all(ClusterEvent::is_valid) {
            return Err(Malformed::Events.into());
        }
        for event in events {
            self.append(event, level, owner_of);
        }
        self.through = self.through.max(through);
        Ok(())
    }

    /// Checks a snapshot's events.
    pub(crate) fn check(&self, level: FeatureLevel) -> Result<(), BadSnapshot> {
        let is_valid = (level >= FeatureLevel::EVENTS || is_default(self))
            && self.commands.len() <= MAX_COMMANDS
            && self.observations.len() <= MAX_OBSERVATIONS
            && (level >= FeatureLevel::TENANT_LIMITS || self.owners.is_empty())
            && self.owners.len() <= self.observations.len()
            && self.last_seq <= u64::MAX / 2
            && self.commands.iter().chain(&self.observations).all(|event| {
                event.is_valid() && event.seq <= self.last_seq && needed_level(event) <= level
            });
        is_valid
            .then_some(())
            .ok_or_else(|| BadSnapshot::senseless("the list of events is invalid"))
    }

    fn append(
        &mut self,
        event: ClusterEvent,
        level: FeatureLevel,
        owner_of: &dyn Fn(&str) -> Option<String>,
    ) {
        let has_limits = level >= FeatureLevel::TENANT_LIMITS;
        self.last_seq += 1;
        let event = ClusterEvent {
            seq: self.last_seq,
            ..event
        };
        let volume = if has_limits && event.kind != EventKind::Command {
            event.volume.as_deref()
        } else {
            None
        };
        if let Some(owner) = volume.and_then(owner_of) {
            self.owners.insert(event.seq, owner);
        }
        let (list, most) = match event.kind {
            EventKind::Command => (&mut self.commands, MAX_COMMANDS),
            _ => (&mut self.observations, MAX_OBSERVATIONS),
        };
        if list.len() == most {
            let is_charged = has_limits && holder(&self.owners, &event).is_some();
            let position = if is_charged {
                oldest_of_largest_holder(&self.owners, list)
            } else {
                None
            };
            if let Some(displaced) = list.remove(position.unwrap_or(0)) {
                self.owners.remove(&displaced.seq);
            }
        }
        list.push_back(event);
    }
}

/// The token that an event is charged to. `None` is the cluster itself.
fn holder<'a>(owners: &'a BTreeMap<u64, String>, event: &'a ClusterEvent) -> Option<&'a str> {
    match event.kind {
        EventKind::Command => event.caller.as_deref()?.strip_prefix(TOKEN_CALLER_PREFIX),
        _ => owners.get(&event.seq).map(String::as_str),
    }
}

/// The position of the event that a token's event displaces, so that a flood leaves the smaller
/// holders alone. Returns `None` if no holder has an eighth of the list, because the events of
/// former tokens must age out.
fn oldest_of_largest_holder(
    owners: &BTreeMap<u64, String>,
    list: &VecDeque<ClusterEvent>,
) -> Option<usize> {
    // Each holder's count, and the position of its oldest event.
    let mut held: BTreeMap<Option<&str>, (usize, usize)> = BTreeMap::new();
    for (position, event) in list.iter().enumerate() {
        held.entry(holder(owners, event)).or_insert((0, position)).0 += 1;
    }
    let (count, oldest) = held.into_values().max()?;
    (count >= list.len() / 8).then_some(oldest)
}

/// The lowest feature level that can store the event.
pub(crate) fn needed_level(event: &ClusterEvent) -> FeatureLevel {
    if event.kind == EventKind::Snapshot {
        return FeatureLevel::SNAPSHOTS;
    }
    if event.code.is_some() {
        FeatureLevel::REASON_CODES
    } else {
        FeatureLevel::EVENTS
    }
}
