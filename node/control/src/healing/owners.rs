//! Swaps the roles of a volume whose only host runs its partner. See `docs/design/locality.md`.

use std::collections::BTreeMap;

use node_metadata::Command;
use proto_base::id::{Epoch, VolumeId};
use proto_base::mutant::{self, Mutant};
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use proto_placement::owners::{is_settled, local_partner};
use proto_placement::verdict::judge;

/// How long the conditions of a swap must hold.
const WAIT_MS: u64 = 60_000;
/// A volume gets this many swaps to one gateway after the plain wait. Each further swap doubles it.
const PROMPT_SWAPS: u32 = 2;
/// The wait doubles at most this often. Swaps are forgotten once the gateway has owned the volume
/// for the longest wait.
const MAX_DOUBLINGS: u32 = 6;
/// The next swap waits at most this long for the previous one to finish.
const SWAP_WITHIN_MS: u64 = 10_000;
/// A longer gap between two steps means that this process was paused, so it counts as no more than
/// this.
const MAX_STEP_MS: u64 = 2_000;

/// A volume for which the conditions hold.
#[derive(Debug)]
struct Candidate {
    epoch: Epoch,
    planned_for: GatewaysAndHosts,
    waited_ms: u64,
}

/// A volume's swaps to the gateway that got it last.
#[derive(Debug)]
struct PastSwaps {
    to: String,
    count: u32,
    /// When another gateway last owned the volume.
    away_at: u64,
}

#[derive(Debug)]
struct RunningSwap {
    volume: VolumeId,
    /// The session that it ends.
    epoch: Epoch,
    started_at: u64,
}

/// Its only state is timers and counts, so a new leader waits from the start.
#[derive(Debug)]
pub struct OwnerMover {
    wait_ms: u64,
    stepped_at: Option<u64>,
    candidates: BTreeMap<VolumeId, Candidate>,
    past: BTreeMap<VolumeId, PastSwaps>,
    running: Option<RunningSwap>,
}

impl Default for OwnerMover {
    fn default() -> Self {
        Self::new(WAIT_MS)
    }
}

impl OwnerMover {
    /// `wait_ms` is how long the conditions of a first swap must hold.
    pub fn new(wait_ms: u64) -> Self {
        Self {
            wait_ms,
            stepped_at: None,
            candidates: BTreeMap::new(),
            past: BTreeMap::new(),
            running: None,
        }
    }

    /// Returns the swap to propose. `now_ms` never goes back. The command may be refused or lost.
    pub fn step(&mut self, now_ms: u64, status: &ClusterStatus) -> Option<Command> {
        let view = &status.view;
        if view.feature_level < FeatureLevel::LOCAL_OWNERS {
            return None;
        }
        self.time_candidates(now_ms, status);
        self.forget_swaps(now_ms, view);
        self.running.take_if(|swap| {
            let is_done = view.volume(swap.volume).is_none_or(|volume| {
                volume.session.epoch > swap.epoch && is_settled(status, volume)
            });
            is_done || now_ms >= swap.started_at + SWAP_WITHIN_MS
        });
        if self.running.is_some() || self.candidates.is_empty() {
            return None;
        }
        let mut volumes = view.volumes.iter();
        let volume = volumes.find(|it| self.is_due(it) && is_settled(status, it))?;
        let to = volume.partner()?.to_owned();
        self.candidates.remove(&volume.id);
        let past = PastSwaps {
            to: to.clone(),
            count: self.earlier_swaps(volume) + 1,
            away_at: now_ms,
        };
        self.past.insert(volume.id, past);
        self.running = Some(RunningSwap {
            volume: volume.id,
            epoch: volume.session.epoch,
            started_at: now_ms,
        });
        Some(swap_command(volume, to))
    }

    fn time_candidates(&mut self, now_ms: u64, status: &ClusterStatus) {
        let last = self.stepped_at.replace(now_ms);
        let elapsed_ms = last.map_or(0, |last| (now_ms - last).min(MAX_STEP_MS));
        let verdicts = judge(&status.view, &status.network);
        let earlier = std::mem::take(&mut self.candidates);
        for volume in &status.view.volumes {
            if local_partner(status, &verdicts, volume).is_none() {
                continue;
            }
            let epoch = volume.session.epoch;
            let planned_for = GatewaysAndHosts::of(volume);
            let waited_ms = earlier
                .get(&volume.id)
                .filter(|it| it.epoch == epoch && it.planned_for == planned_for)
                .map_or(0, |it| it.waited_ms + elapsed_ms);
            let candidate = Candidate {
                epoch,
                planned_for,
                waited_ms,
            };
            self.candidates.insert(volume.id, candidate);
        }
    }

    fn forget_swaps(&mut self, now_ms: u64, view: &ClusterView) {
        let longest_wait_ms = self.wait_ms << MAX_DOUBLINGS;
        let mut earlier = std::mem::take(&mut self.past);
        for volume in &view.volumes {
            let Some(mut past) = earlier.remove(&volume.id) else {
                continue;
            };
            if volume.export.as_ref() != Some(&past.to) {
                past.away_at = now_ms;
            }
            if now_ms < past.away_at + longest_wait_ms {
                self.past.insert(volume.id, past);
            }
        }
    }

    /// How often the volume has been swapped to its present partner.
    fn earlier_swaps(&self, volume: &VolumeInfo) -> u32 {
        let past = self.past.get(&volume.id);
        past.filter(|it| {
            volume.partner() == Some(&it.to) && !mutant::is(Mutant::SwapsNeverSlowDown)
        })
        .map_or(0, |it| it.count)
    }

    /// A gateway that keeps losing the volume waits ever longer, so that the owner settles.
    fn is_due(&self, volume: &VolumeInfo) -> bool {
        self.candidates.get(&volume.id).is_some_and(|candidate| {
            let doublings = (self.earlier_swaps(volume) + 1).saturating_sub(PROMPT_SWAPS);
            candidate.waited_ms >= self.wait_ms << doublings.min(MAX_DOUBLINGS)
        })
    }
}

fn swap_command(volume: &VolumeInfo, to: String) -> Command {
    let change = OptionsChange {
        failover: FailoverChange {
            owner: Some(to),
            ..FailoverChange::default()
        },
        locality: LocalityChange::automatic(volume),
        ..OptionsChange::default()
    };
    Command::ChangeOptions {
        volume: volume.id,
        change: Box::new(change),
    }
}

#[cfg(test)]
mod tests {
    use node_metadata::state::fixtures::Bench;

    use super::*;

    /// Gateway `a` owns the volumes, and their host runs the partner `b`.
    fn cluster(volumes: u8) -> ClusterStatus {
        let mut status = ClusterStatus {
            view: Bench::ready().machine.view(false),
            ..ClusterStatus::default()
        };
        status.view.feature_level = FeatureLevel::LOCAL_OWNERS;
        status.view.gateways.clear();
        let mut volume = status.view.volumes.remove(0);
        volume.access.entries.push(AccessEntry::default());
        for number in 0..volumes {
            volume.id = VolumeId::from_bytes([number; 16]);
            status.view.volumes.push(volume.clone());
            status.sessions.push(SessionStatus {
                volume: volume.id,
                epoch: volume.session.epoch,
                heard_unix_ms: 0,
                report: SessionReport::default(),
            });
            open(&mut status, number.into(), ["a", "b"]);
        }
        for (host, name) in (1..).zip(["a", "b"]) {
            status.view.gateways.push(GatewayInfo {
                name: name.into(),
                control_addr: format!("10.9.0.{host}:7410"),
                portal: format!("10.9.0.{host}:3260"),
                nvme_portal: None,
            });
            status.gateways.push(GatewayStatus {
                name: name.into(),
                heard_unix_ms: Some(0),
                software: None,
            });
            let logins = status.view.volumes.iter().map(|it| (it.id, name == "b"));
            status.network.logins.insert(name.into(), logins.collect());
        }
        status
    }

    fn open(status: &mut ClusterStatus, at: usize, [owner, partner]: [&str; 2]) {
        let volume = &mut status.view.volumes[at];
        volume.export = Some(owner.into());
        volume.options.failover.partner = Some(partner.into());
        volume.session.epoch.0 += 1;
        volume.session.state = SessionState::Open {
            gateway: owner.into(),
        };
        status.sessions[at].epoch = volume.session.epoch;
    }

    #[derive(Default)]
    struct Leader {
        mover: OwnerMover,
        now_ms: u64,
    }

    impl Leader {
        /// The seconds until the next swap, if it comes within `limit_s`.
        fn next_swap(&mut self, status: &ClusterStatus, limit_s: u64) -> Option<u64> {
            (0..limit_s).find(|_| {
                self.now_ms += 1_000;
                self.mover.step(self.now_ms, status).is_some()
            })
        }
    }

    #[test]
    fn an_interruption_restarts_the_minute() {
        let status = cluster(1);
        let mut leader = Leader::default();
        assert_eq!(leader.next_swap(&status, 59), None);
        let mut logged_out = status.clone();
        logged_out.network.logins.remove("b");
        assert_eq!(leader.next_swap(&logged_out, 1), None);
        assert_eq!(leader.next_swap(&status, 100), Some(60));
    }

    #[test]
    fn a_swap_waits_for_the_previous_one() {
        let mut status = cluster(3);
        let mut leader = Leader::default();
        assert_eq!(leader.next_swap(&status, 100), Some(60));
        assert_eq!(leader.next_swap(&status, 3), None);
        open(&mut status, 0, ["b", "a"]);
        assert_eq!(leader.next_swap(&status, 100), Some(0));
        assert_eq!(leader.next_swap(&status, 100), Some(9), "it got stuck");
    }

    #[test]
    fn a_gateway_that_keeps_losing_the_volume_waits_longer_until_it_has_kept_it() {
        let mut status = cluster(1);
        let mut leader = Leader::default();
        let mut minutes = Vec::new();
        for kept_s in [5, 5, 5, 5, 5, 5, 5, 5, 4_000, 5] {
            minutes.push(leader.next_swap(&status, 5_000).unwrap() / 60);
            open(&mut status, 0, ["b", "a"]);
            assert_eq!(leader.next_swap(&status, kept_s), None);
            open(&mut status, 0, ["a", "b"]);
        }
        assert_eq!(minutes, [1, 1, 2, 4, 8, 16, 32, 64, 64, 1]);
    }
}
