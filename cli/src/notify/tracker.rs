//! Decides which faults and recoveries are reported to a receiver, without I/O.

use std::collections::BTreeMap;

use proto_cluster::cluster::{Alert, AlertHealth, ReasonCode};

/// While a fault is absent, the time counted towards its delay drains this many times more slowly
/// than it grew. A fault that comes and goes is therefore reported in the end.
const DRAIN_DIVISOR: u64 = 4;
/// A fault that returns within this time of its recovery is flapping.
const FLAP_WINDOW_MS: u64 = 3_600_000;
/// Each return doubles the wait for the recovery, at most this many times.
const MAX_DOUBLINGS: u32 = 6;

/// The content of one message.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// New faults, and known ones whose health has changed.
    pub raised: Vec<Alert>,
    pub resolved: Vec<Alert>,
}

/// The cluster as the leader sees it.
pub(super) struct Observation<'a> {
    pub alerts: &'a [Alert],
    /// False while a new leader may lack the reports of gateways and hosts.
    pub is_complete: bool,
}

#[derive(Default)]
pub(super) struct Tracker {
    last_step_ms: Option<u64>,
    /// By key, how long a fault has been present that the receiver does not know in this form.
    rising_ms: BTreeMap<String, u64>,
    /// By key, since when a fault that the receiver knows has been absent.
    absent_since_ms: BTreeMap<String, u64>,
    /// By key.
    recoveries: BTreeMap<String, Recoveries>,
}

/// The recent recoveries from one fault.
#[derive(Default)]
struct Recoveries {
    last_ms: u64,
    count: u32,
}

/// Replicas that catch up belong to the fault that made them fall behind.
fn is_catching_up(alert: &Alert) -> bool {
    alert.health <= AlertHealth::Degraded
        && alert.code.parse::<ReasonCode>() == Ok(ReasonCode::Resyncing)
}

fn is_about_member(alert: &Alert) -> bool {
    alert.key.starts_with("member/")
}

impl Tracker {
    /// Observations have stopped. The time until the next one counts for nothing.
    pub fn pause(&mut self) {
        self.last_step_ms = None;
        self.absent_since_ms.clear();
    }

    /// Returns the changes that are due, given the `open` alerts that the receiver knows. It
    /// returns them again until `open` reflects them.
    pub fn step(
        &mut self,
        now_ms: u64,
        delay_ms: u64,
        seen: &Observation<'_>,
        open: &[Alert],
    ) -> Option<Changes> {
        let elapsed_ms = self
            .last_step_ms
            .replace(now_ms)
            .map_or(0, |last| now_ms.saturating_sub(last));
        self.recoveries
            .retain(|_, recent| now_ms.saturating_sub(recent.last_ms) < FLAP_WINDOW_MS);

        let is_known = |alert: &Alert| {
            open.iter()
                .any(|old| old.key == alert.key && old.health == alert.health)
        };
        let mut new: Vec<&Alert> = seen
            .alerts
            .iter()
            .filter(|alert| !is_known(alert))
            .collect();
        let mut gone: Vec<&Alert> = open
            .iter()
            .filter(|old| seen.alerts.iter().all(|it| it.key != old.key))
            .collect();
        let holds_replicas =
            |alert: &Alert| is_about_member(alert) || alert.key.starts_with("pool/");
        if gone.iter().any(|old| holds_replicas(old))
            && new.iter().any(|alert| is_catching_up(alert))
        {
            gone.retain(|old| !holds_replicas(old));
            new.retain(|alert| !is_catching_up(alert));
        }
        gone.retain(|old| seen.is_complete || is_about_member(old) || old.key == Alert::NO_QUORUM);

        self.rising_ms.retain(|key, present_ms| {
            if new.iter().any(|alert| alert.key == *key) {
                *present_ms = (*present_ms + elapsed_ms).min(delay_ms);
                return true;
            }
            *present_ms = present_ms.saturating_sub(elapsed_ms / DRAIN_DIVISOR);
            *present_ms > 0
        });
        self.absent_since_ms
            .retain(|key, _| gone.iter().any(|old| old.key == *key));

        // Once one change is due, those that are halfway join it. The effects of one fault thus
        // share a message.
        let mut changes = Changes::default();
        let mut is_due = false;
        for alert in new {
            let present_ms = *self.rising_ms.entry(alert.key.clone()).or_default();
            is_due |= present_ms >= delay_ms;
            if present_ms >= delay_ms / 2 {
                changes.raised.push(alert.clone());
            }
        }
        for alert in gone {
            let absent_ms = now_ms.saturating_sub(
                *self
                    .absent_since_ms
                    .entry(alert.key.clone())
                    .or_insert(now_ms),
            );
            let doublings = self
                .recoveries
                .get(&alert.key)
                .map_or(0, |recent| recent.count);
            let hold_ms = delay_ms << doublings.min(MAX_DOUBLINGS);
            is_due |= absent_ms >= hold_ms;
            if absent_ms >= hold_ms / 2 {
                changes.resolved.push(alert.clone());
            }
        }
        is_due.then_some(changes)
    }

    /// The receiver has accepted these changes.
    pub fn on_delivered(&mut self, now_ms: u64, changes: &Changes) {
        for alert in &changes.raised {
            self.rising_ms.remove(&alert.key);
        }
        for alert in &changes.resolved {
            let recent = self.recoveries.entry(alert.key.clone()).or_default();
            recent.last_ms = now_ms;
            recent.count = recent.count.saturating_add(1);
        }
    }
}

impl Changes {
    /// The alerts that the receiver knows after these changes.
    pub fn applied_to(&self, open: &[Alert]) -> Vec<Alert> {
        let is_unchanged = |old: &&Alert| {
            self.raised
                .iter()
                .chain(&self.resolved)
                .all(|alert| alert.key != old.key)
        };
        open.iter()
            .filter(is_unchanged)
            .chain(&self.raised)
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY_MS: u64 = 10_000;

    fn fault(key: &str) -> Alert {
        Alert {
            key: key.into(),
            health: AlertHealth::Degraded,
            code: "other".into(),
            cause: key.into(),
            next: None,
        }
    }

    /// A sender, and a receiver that accepts everything.
    #[derive(Default)]
    struct Rig {
        tracker: Tracker,
        open: Vec<Alert>,
        now_ms: u64,
        is_leader_new: bool,
    }

    impl Rig {
        /// Returns each message as the keys that it raises (+) and resolves (-).
        fn run(&mut self, seconds: u64, alerts: &[Alert]) -> Vec<String> {
            let mut messages = Vec::new();
            for _ in 0..seconds {
                self.now_ms += 1_000;
                let seen = Observation {
                    alerts,
                    is_complete: !self.is_leader_new,
                };
                if let Some(changes) = self.tracker.step(self.now_ms, DELAY_MS, &seen, &self.open) {
                    self.tracker.on_delivered(self.now_ms, &changes);
                    self.open = changes.applied_to(&self.open);
                    let raised = changes.raised.iter().map(|alert| format!("+{}", alert.key));
                    let resolved = changes
                        .resolved
                        .iter()
                        .map(|alert| format!("-{}", alert.key));
                    messages.push(Vec::from_iter(raised.chain(resolved)).join(" "));
                }
            }
            messages
        }
    }

    #[test]
    fn the_effects_of_one_fault_share_a_message_and_so_do_their_recoveries() {
        let mut rig = Rig::default();
        assert!(rig.run(3, &[fault("a")]).is_empty());
        assert_eq!(rig.run(100, &[fault("a"), fault("b")]), ["+a +b"]);
        assert!(rig.run(3, &[fault("b")]).is_empty());
        assert_eq!(rig.run(100, &[]), ["-a -b"]);
    }

    #[test]
    fn a_brief_fault_is_not_reported() {
        let mut rig = Rig::default();
        assert!(rig.run(9, &[fault("a")]).is_empty() && rig.run(100, &[]).is_empty());
    }

    #[test]
    fn fast_flapping_gives_one_message_and_slow_flapping_falls_silent() {
        for (seconds, expected) in [(4, &["+a"][..]), (30, &["+a", "-a", "+a", "-a", "+a"][..])] {
            let mut rig = Rig::default();
            let messages = (0..20)
                .flat_map(|_| [rig.run(seconds, &[fault("a")]), rig.run(seconds, &[])].concat());
            assert_eq!(Vec::from_iter(messages), expected);
            assert_eq!(rig.run(100, &[]), ["-a"]);
        }
    }

    #[test]
    fn a_new_leader_repeats_nothing_and_waits_for_reports_before_it_resolves() {
        let mut rig = Rig {
            open: vec![fault("a"), Alert::no_quorum()],
            is_leader_new: true,
            ..Rig::default()
        };
        assert_eq!(rig.run(30, &[]), ["-no-quorum"]);
        rig.is_leader_new = false;
        assert!(
            rig.run(
                100,
                &[Alert {
                    cause: "reworded".into(),
                    ..fault("a")
                }]
            )
            .is_empty()
        );
    }

    #[test]
    fn a_change_of_health_is_reported() {
        let mut rig = Rig {
            open: vec![fault("a")],
            ..Rig::default()
        };
        assert_eq!(
            rig.run(
                100,
                &[Alert {
                    health: AlertHealth::Waiting,
                    ..fault("a")
                }]
            ),
            ["+a"]
        );
        assert_eq!(rig.run(100, &[fault("a")]), ["+a"]);
    }

    #[test]
    fn a_member_has_recovered_once_its_replicas_have_caught_up() {
        let mut rig = Rig {
            open: vec![fault("member/3")],
            ..Rig::default()
        };
        assert!(
            rig.run(
                100,
                &[Alert {
                    code: ReasonCode::Resyncing.to_string(),
                    ..fault("b")
                }]
            )
            .is_empty()
        );
        assert_eq!(rig.run(100, &[]), ["-member/3"]);
    }
}
