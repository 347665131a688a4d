//! The scheduler's settings and jobs, and the nodes' zones and maintenance marks.

use proto_base::id::NodeId;
use proto_cluster::check::check_name;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;

use super::Members;
use crate::snapshot::BadSnapshot;

/// Lowest resync limit, in bytes per second. A slower resync would hardly ever finish.
pub const MIN_RESYNC_LIMIT: u64 = 1 << 20;
/// Most jobs. Further ones are refused.
pub const MAX_JOBS: usize = 512;
/// The range of the settings that are times, in milliseconds: one second to ten years.
const TIMES_MS: std::ops::RangeInclusive<u64> = 1_000..=3_650 * 24 * 3_600 * 1_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Healing {
    state: HealingView,
}

impl Healing {
    pub(crate) fn restore(state: HealingView) -> Self {
        Self { state }
    }

    pub(crate) fn view(&self) -> &HealingView {
        &self.state
    }

    pub(crate) fn configure(&mut self, update: SettingsUpdate) -> Result<(), Refused> {
        let merge = |new: Option<u64>, old| new.map_or(old, |new| Some(new).filter(|new| *new > 0));
        let old = self.state.settings;
        let new = HealingSettings {
            rebuild_after_ms: merge(update.rebuild_after_ms, old.rebuild_after_ms),
            rebuild_limit: merge(update.rebuild_limit, old.rebuild_limit),
            scrub_every_ms: merge(update.scrub_every_ms, old.scrub_every_ms),
            background_share: update.background_share.or(old.background_share),
            shutdown_wait_ms: update.shutdown_wait_ms.or(old.shutdown_wait_ms),
        };
        check_settings(&new)?;
        self.state.settings = new;
        Ok(())
    }

    pub(crate) fn set_zone(
        &mut self,
        node: NodeId,
        zone: Option<String>,
        members: &Members,
    ) -> Result<(), Refused> {
        if let Some(zone) = zone {
            check_name("zone", &zone)?;
            members.require(node)?;
            self.state.zones.insert(node, zone);
        } else {
            self.state.zones.remove(&node);
        }
        Ok(())
    }

    pub(crate) fn set_maintenance(
        &mut self,
        node: NodeId,
        on: bool,
        members: &Members,
    ) -> Result<(), Refused> {
        if on {
            members.require(node)?;
            self.state.maintenance.insert(node);
        } else {
            self.end_maintenance(node);
        }
        Ok(())
    }

    fn end_maintenance(&mut self, node: NodeId) {
        self.state.maintenance.remove(&node);
        self.state.maintenance_since_unix_ms.remove(&node);
    }

    pub(crate) fn date_maintenance(&mut self, node: NodeId, unix_ms: u64) {
        if self.state.maintenance.contains(&node) {
            self.state.maintenance_since_unix_ms.insert(node, unix_ms);
        }
    }

    pub(crate) fn set_gateway_zone(
        &mut self,
        gateway: String,
        zone: Option<String>,
    ) -> Result<(), Refused> {
        if let Some(zone) = zone {
            check_name("zone", &zone)?;
            self.state.gateway_zones.insert(gateway, zone);
        } else {
            self.forget_gateway(&gateway);
        }
        Ok(())
    }

    pub(crate) fn forget_gateway(&mut self, gateway: &str) {
        self.state.gateway_zones.remove(gateway);
    }

    /// A subject has at most one job, so a new goal replaces the old one.
    pub(crate) fn start_jobs(&mut self, new: Vec<Job>) -> Result<(), Refused> {
        let mut jobs = self.state.jobs.clone();
        for job in new {
            if !jobs.iter().any(|known| known.goal == job.goal) {
                jobs.retain(|known| !known.goal.same_subject(&job.goal));
                jobs.push(job);
            }
        }
        if jobs.len() > MAX_JOBS {
            return Err(OverLimit::HealingJobs { most: MAX_JOBS }.into());
        }
        self.state.jobs = jobs;
        Ok(())
    }

    pub(crate) fn end_jobs(&mut self, goals: &[Goal]) {
        self.state
            .jobs
            .retain(|job| !goals.iter().any(|goal| goal.same_subject(&job.goal)));
    }

    pub(crate) fn forget_node(&mut self, node: NodeId) {
        self.state.zones.remove(&node);
        self.end_maintenance(node);
        self.state
            .jobs
            .retain(|job| !job.goal.nodes().any(|named| named == node));
    }

    /// Checks that a decoded snapshot at this level may have the dates and the gateways' zones.
    pub(crate) fn check_level(&self, level: FeatureLevel) -> Result<(), BadSnapshot> {
        if !self.state.maintenance_since_unix_ms.is_empty()
            && level < FeatureLevel::MAINTENANCE_DATES
            || !self.state.gateway_zones.is_empty() && level < FeatureLevel::GATEWAY_ZONES
        {
            return Err(BadSnapshot::senseless(format!(
                "feature level {level} has neither dates of maintenance nor zones of gateways"
            )));
        }
        Ok(())
    }

    /// Checks this part of a decoded snapshot.
    pub(crate) fn check(&self) -> Result<(), BadSnapshot> {
        check_settings(&self.state.settings).map_err(BadSnapshot::senseless)?;
        if self.state.jobs.len() > MAX_JOBS {
            return Err(BadSnapshot::senseless(format!(
                "{} jobs, at most {MAX_JOBS} are allowed",
                self.state.jobs.len()
            )));
        }
        self.state
            .zones
            .values()
            .chain(self.state.gateway_zones.values())
            .try_for_each(|zone| check_name("zone", zone))
            .map_err(BadSnapshot::senseless)
    }
}

fn check_settings(settings: &HealingSettings) -> Result<(), Refused> {
    for (field, time) in [
        ("rebuild-after", settings.rebuild_after_ms),
        ("scrub-every", settings.scrub_every_ms),
    ] {
        if time.is_some_and(|time| !TIMES_MS.contains(&time)) {
            return Err(BadValue::HealingTime { field }.into());
        }
    }
    if !HealingSettings::BACKGROUND_SHARES.contains(&settings.background_percent()) {
        return Err(BadValue::BackgroundShare.into());
    }
    if !HealingSettings::SHUTDOWN_WAITS_MS.contains(&settings.shutdown_limit_ms()) {
        return Err(BadValue::ShutdownWait.into());
    }
    if settings
        .rebuild_limit
        .is_some_and(|limit| limit < MIN_RESYNC_LIMIT)
    {
        return Err(BadValue::RebuildLimit {
            least: MIN_RESYNC_LIMIT,
        }
        .into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::Bench;
    use crate::{Command, Metadata};

    #[test]
    fn the_background_share_keeps_its_stored_form_and_needs_level_6() {
        let stored = include_str!("../../../../tests/fixtures/raft-level-6-background.json");
        let stored: serde_json::Value = serde_json::from_str(stored).unwrap();
        let command: Command =
            proto_cluster::json::from_stored(stored["command"].to_string().as_bytes()).unwrap();
        assert_eq!(serde_json::to_value(&command).unwrap(), stored["command"]);
        assert_eq!(command.needed_level(), FeatureLevel(6));
        let mut bench = Bench::ready();
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel(6),
        });
        bench.ok(command);
        let mut bytes = bench.machine.encode();
        let state: serde_json::Value = serde_json::from_slice(&bytes[1..]).unwrap();
        assert_eq!(state["healing"]["settings"], stored["settings"]);
        assert_eq!(Metadata::decode(&bytes).unwrap(), bench.machine);
        bytes[0] = 5;
        assert!(Metadata::decode(&bytes).is_err());
    }

    #[test]
    fn dates_and_gateway_zones_keep_their_stored_form_and_end_with_their_subjects() {
        let stored = include_str!("../../../../tests/fixtures/raft-level-7-stops.json");
        let stored: serde_json::Value = serde_json::from_str(stored).unwrap();
        let parse = |value: &serde_json::Value| -> Command {
            proto_cluster::json::from_stored(value.to_string().as_bytes()).unwrap()
        };
        for step in stored.as_array().unwrap() {
            let command = parse(&step["command"]);
            assert_eq!(serde_json::to_value(&command).unwrap(), step["command"]);
            assert_eq!(command.needed_level(), FeatureLevel(7));
            let mut bench = Bench::ready();
            bench.ok(Command::RaiseFeatureLevel {
                level: FeatureLevel(7),
            });
            bench.ok(parse(&step["before"]));
            bench.ok(command);
            let mut bytes = bench.machine.encode();
            let state: serde_json::Value = serde_json::from_slice(&bytes[1..]).unwrap();
            assert_eq!(
                state["healing"][step["key"].as_str().unwrap()],
                step["state"]
            );
            assert_eq!(Metadata::decode(&bytes).unwrap(), bench.machine);
            bytes[0] = 6;
            assert!(Metadata::decode(&bytes).is_err());
            bench.ok(parse(&step["end"]));
            assert!(is_default(&bench.machine.view(false).healing));
        }
    }

    #[test]
    fn the_background_share_is_from_1_to_100() {
        let is_taken = |percent| {
            let update = SettingsUpdate {
                background_share: Some(percent),
                ..SettingsUpdate::default()
            };
            Healing::default().configure(update).is_ok()
        };
        assert_eq!([0, 1, 100, 101].map(is_taken), [false, true, true, false]);
    }
}
