//! Connects the verbs to the operations in [`client_admin::admin`], and shows their events on the
//! terminal.

use std::sync::{Mutex, PoisonError};

use client_admin::admin::{Admin, Estimator, Event, Remaining};
use proto_cluster::cluster::{Cause, ClusterStatus, Goal, MirrorInfo, VolumeInfo};
use proto_placement::observed::ObservedCluster;
use proto_placement::progress::{self, Progress};
use proto_placement::{jobs, rebalance};

use crate::config::Cluster;
use crate::render;
use crate::status::healing::progress_words;

#[doc(hidden)]
impl Cluster {
    /// The cluster's operations. Progress and warnings go to standard error.
    pub fn admin(&self) -> Admin {
        let shown = Mutex::new(None);
        self.quiet_admin().with_listener(move |event| {
            show(
                &mut shown.lock().unwrap_or_else(PoisonError::into_inner),
                event,
            )
        })
    }

    /// Like [`Self::admin`], without any output.
    pub fn quiet_admin(&self) -> Admin {
        Admin::new(self.control.clone(), self.config.id, &self.config.name)
            .with_file(self.path.clone())
            .with_own_gateway(crate::remote::own_gateway(self))
    }
}

fn show(shown: &mut Option<render::Progress>, event: Event) {
    match event {
        Event::Progress { subject, step } => {
            shown
                .get_or_insert_with(|| render::Progress::new(format!("{subject}:")))
                .at(step.to_string());
        }
        Event::ProgressEnded => *shown = None,
        Event::Warning(warning) => render::aside(format!("warning: {warning}")),
        Event::Notice(notice) => render::aside(notice),
        Event::Difference(difference) => render::line(difference),
    }
}

/// Measures the work of the leader's scheduler by the scheduler's own rules.
pub struct SchedulerEstimator;

impl SchedulerEstimator {
    /// The work left until the volume's replicas are in the class that it asks for.
    pub fn of_class(status: &ClusterStatus, volume: &VolumeInfo) -> Remaining {
        remaining(
            &[progress::of_class(
                status,
                &ObservedCluster::of(status),
                volume,
            )],
            1,
        )
    }
}

impl Estimator for SchedulerEstimator {
    fn of_goals(&self, status: &ClusterStatus, goals: &[Goal]) -> Option<Remaining> {
        let view = &status.view;
        let facts = ObservedCluster::of(status);
        let mut parts = Vec::new();
        for goal in goals {
            match view.healing.jobs.iter().find(|job| job.goal == *goal) {
                Some(job) => parts.push(progress::of_job(status, &facts, job)),
                None if *goal == Goal::Rebalance && rebalance::plan(view, 1).is_empty() => {}
                None if *goal != Goal::Rebalance && jobs::subjects(view, goal).is_empty() => {}
                None => return None,
            }
        }
        Some(remaining(&parts, goals.len()))
    }

    fn of_resize(&self, status: &ClusterStatus, volume: &VolumeInfo) -> Remaining {
        let facts = ObservedCluster::of(status);
        let mut left = remaining(&[progress::of_resize(status, &facts, volume)], 1);
        if volume.resize.target.is_some() {
            left.summary = "extending the storage".to_owned();
        } else if left.replicas == 0 {
            left.summary = "waiting for the nodes to free the old replicas".to_owned();
        }
        left
    }

    fn of_replica_count(&self, status: &ClusterStatus, volume: &VolumeInfo) -> Remaining {
        let facts = ObservedCluster::of(status);
        let is_unfinished = |mirror: &&MirrorInfo| {
            let is_adding = mirror
                .healing
                .change
                .is_some_and(|change| change.cause == Cause::Count);
            is_adding || mirror.replicas.len() != volume.replicas as usize
        };
        let parts = volume.mirrors.iter().filter(is_unfinished).map(|mirror| {
            let part = progress::of_change(status, &facts, volume, mirror);
            Progress {
                waits: part
                    .waits
                    .or_else(|| progress::rebuild_obstacle(&facts, volume, mirror)),
                ..part
            }
        });
        remaining(&parts.collect::<Vec<_>>(), volume.mirrors.len())
    }
}

fn remaining(parts: &[Progress], count: usize) -> Remaining {
    let progress = Progress::of_parts(parts, count);
    Remaining {
        replicas: progress.replicas_left,
        done: progress.done,
        eta_ms: progress.eta_ms,
        is_waiting: progress.waits.is_some(),
        summary: progress_words(&progress),
    }
}
