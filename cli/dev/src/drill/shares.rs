//! What a scenario does to the cluster's shares. The drill mounts none of them: it samples the
//! status, which notices the loss of a server late and does not show the grace period.

use std::time::{Duration, Instant};

use client_admin::admin::{Admin, ShareState, share_state};
use proto_base::id::VolumeId;
use proto_cluster::cluster::{ClusterStatus, ClusterView, VolumeInfo};
use serde::Serialize;
use tokio::sync::watch;

use super::plan::Plan;
use super::wait::{Poll, Waiter};
use crate::dev::layout::Kind;
use crate::failure::{Failure, Outcome};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A longer time between two samples counts as unknown.
const MAX_SAMPLE_GAP: Duration = Duration::from_secs(2);

/// Accompanies the figures wherever people read them.
pub(super) const CAVEAT: &str = "The shares' times are sampled from the cluster's status, not measured by an NFS client. \
    Clients pause for longer, because the status notices a failure late and a new server has a grace period.";

/// One share, from just before a scenario's first fault until its end.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ShareResult {
    pub name: String,
    /// How long the status showed it as starting, not served or stopped.
    pub not_served_seconds: f64,
    /// How long there was no status, or no current report of its owner.
    pub unknown_seconds: f64,
    /// Its owner changed, even if it changed back.
    pub moved: bool,
    /// Its owners, in order.
    pub owners: Vec<String>,
    pub served_before: bool,
    pub served_after: bool,
    /// Why it was not served at the end.
    pub reason: Option<String>,
}

impl ShareResult {
    fn new(name: &str, state: &ShareState, owner: Option<&str>) -> Self {
        let mut result = Self {
            name: name.to_owned(),
            served_before: matches!(state, ShareState::Served(_)),
            ..Self::default()
        };
        result.record(Duration::ZERO, state, owner);
        result
    }

    /// Adds a sample, which stands for the `gap` since the previous sample.
    fn record(&mut self, gap: Duration, state: &ShareState, owner: Option<&str>) {
        self.served_after = matches!(state, ShareState::Served(_));
        if gap > MAX_SAMPLE_GAP || matches!(state, ShareState::Unknown) {
            self.unknown_seconds += gap.as_secs_f64();
        } else if !self.served_after {
            self.not_served_seconds += gap.as_secs_f64();
        }
        self.reason = match state {
            ShareState::Served(_) => None,
            ShareState::NotServed(reason) => Some(reason.cause.clone()),
            other => Some(format!("its state is {}", other.word())),
        };
        if let Some(owner) = owner
            && self.owners.last().is_none_or(|last| last != owner)
        {
            self.owners.push(owner.to_owned());
        }
        self.moved = self.owners.len() > 1;
    }

    /// Why the share fails its scenario, if that ends now.
    fn failure(&self) -> Option<String> {
        let reason = self.reason.as_ref()?;
        self.served_before
            .then(|| format!("share {}: {reason}", self.name))
    }

    /// The name, the two times, the move and the final state, as text.
    pub(super) fn cells(&self) -> [String; 5] {
        let moved = if self.moved {
            self.owners.join(" to ")
        } else {
            "no".to_owned()
        };
        [
            self.name.clone(),
            format!("{:.1} s", self.not_served_seconds),
            format!("{:.1} s", self.unknown_seconds),
            moved,
            self.reason.as_deref().unwrap_or("served").to_owned(),
        ]
    }
}

fn is_share(volume: &VolumeInfo) -> bool {
    volume.share().is_some() && !volume.is_deleted()
}

fn exported(view: &ClusterView) -> impl Iterator<Item = &VolumeInfo> {
    view.volumes
        .iter()
        .filter(|volume| is_share(volume) && volume.export.is_some())
}

/// The names of the shares whose present owner the plan takes down.
pub fn paused_by<'a>(plan: &Plan, view: &'a ClusterView) -> Vec<&'a str> {
    let is_hit = |owner: &str| {
        plan.victims()
            .flat_map(|victim| &victim.affected)
            .any(|daemon| daemon.kind == Kind::Gateway && daemon.name == owner)
    };
    exported(view)
        .filter(|volume| volume.export.as_deref().is_some_and(is_hit))
        .map(|volume| volume.name.as_str())
        .collect()
}

type Watched = Vec<(VolumeId, ShareResult)>;

/// Samples the shares in the background, until it is dropped.
pub(super) struct ShareWatch(watch::Receiver<Watched>);

impl ShareWatch {
    /// Watches the shares that are exported in `status`. Returns `None` if there are none.
    pub(super) fn start(admin: Admin, status: &ClusterStatus) -> Option<Self> {
        let mut shares = Watched::new();
        for volume in exported(&status.view) {
            let state = share_state(status, volume);
            let result = ShareResult::new(&volume.name, &state, volume.session.owner());
            shares.push((volume.id, result));
        }
        if shares.is_empty() {
            return None;
        }
        let (sender, receiver) = watch::channel(shares);
        tokio::spawn(sample(admin, sender));
        Some(Self(receiver))
    }

    /// Waits for a new sample in which every share is served that was served at the start.
    pub(super) async fn await_served(&mut self, waiter: &Waiter) -> Outcome {
        self.0.mark_unchanged();
        let served = async || {
            if self.0.changed().await.is_err() {
                return Err(Failure::new("the sampling of the shares has stopped"));
            }
            let failure = self.results().iter().find_map(ShareResult::failure);
            Ok(failure.map_or(Poll::Ready(()), Poll::Pending))
        };
        waiter.until("the shares to be served again", served).await
    }

    pub(super) fn results(&self) -> Vec<ShareResult> {
        let shares = self.0.borrow();
        shares.iter().map(|(_, result)| result.clone()).collect()
    }
}

async fn sample(admin: Admin, sender: watch::Sender<Watched>) {
    let mut previous = Instant::now();
    while !sender.is_closed() {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let status = admin.status().await.ok();
        let gap = previous.elapsed();
        previous += gap;
        sender.send_modify(|shares| record_all(shares, gap, status.as_ref()));
    }
}

/// Drops the shares that their users have deleted or unshared.
fn record_all(shares: &mut Watched, gap: Duration, status: Option<&ClusterStatus>) {
    shares.retain_mut(|(id, result)| {
        let Some(status) = status else {
            result.record(gap, &ShareState::Unknown, None);
            return true;
        };
        let Some(volume) = status.view.volume(*id).filter(|volume| is_share(volume)) else {
            return false;
        };
        result.record(gap, &share_state(status, volume), volume.session.owner());
        true
    });
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::ServedShare;

    use super::*;
    use crate::drill::report;
    use crate::drill::results::{Results, ScenarioResult};
    use crate::drill::scenario::Scenario;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn failover_is_reported_with_its_unobserved_time() {
        let served = ShareState::Served(ServedShare::default());
        let mut share = ShareResult::new("media", &served, Some("g1"));
        share.record(SECOND, &ShareState::Unknown, None);
        share.record(SECOND, &ShareState::Starting, Some("g2"));
        share.record(5 * SECOND, &served, Some("g2"));
        share.record(SECOND, &served, Some("g2"));
        assert_eq!(
            share.cells(),
            ["media", "1.0 s", "6.0 s", "g1 to g2", "served"]
        );

        let results = Results {
            scenarios: vec![ScenarioResult {
                shares: vec![share],
                ..ScenarioResult::new(Scenario::LoseGateway, "SIGKILL")
            }],
            ..Results::default()
        };
        assert_eq!(results.json()["scenarios"][0]["shares"][0]["moved"], true);
        for text in [results.text(), report::page(&results)] {
            assert!(
                text.contains("g1 to g2") && text.contains("sampled"),
                "{text}"
            );
        }
    }

    #[test]
    fn share_fails_its_scenario_only_if_it_was_served_before() {
        let served = ShareState::Served(ServedShare::default());
        for (before, after, fails) in [
            (&served, &served, false),
            (&served, &ShareState::Starting, true),
            (&served, &ShareState::Unknown, true),
            (&ShareState::Starting, &ShareState::Starting, false),
        ] {
            let mut share = ShareResult::new("media", before, None);
            share.record(SECOND, after, None);
            assert_eq!(share.failure().is_some(), fails, "{share:?}");
        }
    }
}
