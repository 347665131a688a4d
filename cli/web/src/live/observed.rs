//! The latest answers of the members and gateways.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use client_control::stats::NoSample;
use proto_base::id::{NodeId, VolumeId};
use proto_cluster::cluster::{ClusterEvent, ClusterStatus};
use proto_cluster::disk_health::DiskHealth;
use proto_cluster::stats::{GatewaySample, MemberSample, PoolSample, VolumeSample};

use super::rates::{Meter, Reading};
use crate::failure::{Failure, Outcome};
use crate::status::Areas;

/// A daemon, and the meters of its volumes or pools. A daemon that does not answer has no figures.
#[derive(Debug)]
pub(super) enum Daemon<T> {
    Answers(T),
    Silent {
        since: Instant,
        why: String,
    },
    /// It runs, but the call was refused for this reason.
    Denies(String),
}

impl<T> Daemon<T> {
    pub fn answer(&self) -> Option<&T> {
        match self {
            Self::Answers(answer) => Some(answer),
            Self::Silent { .. } | Self::Denies(_) => None,
        }
    }

    fn denial(&self) -> Option<&str> {
        match self {
            Self::Denies(why) => Some(why),
            Self::Answers(_) | Self::Silent { .. } => None,
        }
    }
}

pub(super) type Pools = BTreeMap<String, (PoolSample, Meter)>;
pub(super) type Volumes = BTreeMap<VolumeId, (VolumeSample, Meter)>;

#[derive(Debug, Default)]
pub(super) struct Observed {
    /// The name in the cluster file.
    pub name: String,
    /// The shortest time over which a rate is measured.
    pub min_window: Duration,
    /// The last status, and when it arrived.
    pub status: Option<(ClusterStatus, Instant)>,
    /// Why the last request for a status failed.
    pub status_error: Option<Failure>,
    pub members: BTreeMap<NodeId, Daemon<Pools>>,
    pub gateways: BTreeMap<String, Daemon<Volumes>>,
    /// From the members' latest answers.
    pub areas: Areas,
    /// From the last answer of each node, however old.
    pub disks: BTreeMap<NodeId, Vec<DiskHealth>>,
    /// The oldest come first.
    pub events: Vec<ClusterEvent>,
    /// Since when there have been provisional findings.
    pub provisional_since: Option<Instant>,
}

impl Observed {
    pub fn record_status(&mut self, now: Instant, answer: Outcome<ClusterStatus>) {
        self.status_error = answer.map(|status| self.status = Some((status, now))).err();
    }

    /// A daemon's reason for refusing this host, if no daemon has given it any figures.
    pub fn denial(&self) -> Option<&str> {
        let members = self.members.values();
        let gateways = self.gateways.values();
        if members.clone().any(|it| it.answer().is_some())
            || gateways.clone().any(|it| it.answer().is_some())
        {
            return None;
        }
        members
            .filter_map(Daemon::denial)
            .chain(gateways.filter_map(Daemon::denial))
            .next()
    }

    pub fn record_members(
        &mut self,
        now: Instant,
        answers: BTreeMap<NodeId, Result<MemberSample, NoSample>>,
    ) {
        self.disks.retain(|node, _| answers.contains_key(node));
        for (node, answer) in &answers {
            if let Ok(sample) = answer {
                self.disks.insert(*node, sample.disks.clone());
            }
        }
        self.areas = answers
            .values()
            .flatten()
            .flat_map(|sample| &sample.replicas)
            .collect();
        record(
            &mut self.members,
            now,
            answers,
            |mut before: Pools, sample| {
                let generation = (sample.started_unix_ms, 0);
                let uptime_us = sample.uptime_us;
                let pools = sample.pools.into_iter().map(|pool| {
                    let reading = Reading {
                        generation,
                        uptime_us,
                        read: pool.disk.read.clone(),
                        write: pool.disk.write.clone(),
                        limits: Vec::new(),
                    };
                    let meter = before.remove(&pool.name).map(|(_, meter)| meter);
                    (
                        pool.name.clone(),
                        (pool, Meter::advance(meter, reading, self.min_window)),
                    )
                });
                pools.collect()
            },
        );
    }

    pub fn record_gateways(
        &mut self,
        now: Instant,
        answers: BTreeMap<String, Result<GatewaySample, NoSample>>,
    ) {
        record(
            &mut self.gateways,
            now,
            answers,
            |mut before: Volumes, sample| {
                let volumes = sample.volumes.into_iter().map(|volume| {
                    let reading = Reading {
                        generation: (sample.started_unix_ms, volume.epoch.0),
                        uptime_us: sample.uptime_us,
                        read: volume.read.clone(),
                        write: volume.write.clone(),
                        limits: volume.throttle.limits.clone(),
                    };
                    let meter = before.remove(&volume.volume).map(|(_, meter)| meter);
                    (
                        volume.volume,
                        (volume, Meter::advance(meter, reading, self.min_window)),
                    )
                });
                volumes.collect()
            },
        );
    }
}

/// Replaces `daemons` by those in `answers`. `update` combines a daemon's previous figures with its
/// new sample.
fn record<K: Ord, S, T: Default>(
    daemons: &mut BTreeMap<K, Daemon<T>>,
    now: Instant,
    answers: BTreeMap<K, Result<S, NoSample>>,
    update: impl Fn(T, S) -> T,
) {
    let mut before = std::mem::take(daemons);
    for (key, answer) in answers {
        let daemon = match (before.remove(&key), answer) {
            (Some(Daemon::Answers(figures)), Ok(sample)) => {
                Daemon::Answers(update(figures, sample))
            }
            (_, Ok(sample)) => Daemon::Answers(update(T::default(), sample)),
            (_, Err(NoSample::Denied(why))) => Daemon::Denies(why),
            (Some(Daemon::Silent { since, .. }), Err(NoSample::Unanswered(why))) => {
                Daemon::Silent { since, why }
            }
            (_, Err(NoSample::Unanswered(why))) => Daemon::Silent { since: now, why },
        };
        daemons.insert(key, daemon);
    }
}
