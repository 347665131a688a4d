//! Asks for replicas to be moved, and sets how they are rebuilt. The leader's scheduler does the
//! work.

use std::time::Duration;

use proto_base::id::NodeId;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use tokio::time::Instant;

use super::error::require_level;
use super::state::{self, Owner, is_member_up};
use super::{Admin, Error, ErrorKind, Operation, Result, Step};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long to wait at the end for nodes to free the old replicas, and for owners to report the new
/// ones.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// Work for the scheduler. A node is given by its name or id, and a place as `NODE` or `NODE/POOL`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobRequest {
    /// Moves every replica off a node, and places no new ones there.
    DrainNode {
        node: String,
    },
    /// Moves every replica out of a pool, and places no new ones there.
    DrainPool {
        node: String,
        pool: String,
    },
    /// Moves every replica of one node to another.
    ReplaceNode {
        old: String,
        new: String,
    },
    Rebalance,
    /// Moves a volume's replicas, or only those of one mirror. A cancellation needs no places.
    MoveReplicas {
        volume: String,
        from: Option<String>,
        to: Option<String>,
        mirror: Option<usize>,
    },
}

/// The jobs that a [`JobRequest`] stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Jobs {
    /// Names them, as in "the drain of node-4".
    pub title: String,
    pub goals: Vec<Goal>,
    /// The place that they drain, as `NODE` or `NODE/POOL`.
    pub drained: Option<String>,
}

/// What the scheduler has yet to do.
#[derive(Clone, Debug, PartialEq)]
pub struct Remaining {
    /// Replicas that have yet to be added or removed.
    pub replicas: usize,
    /// The completed part of the work, from 0 to 1.
    pub done: f64,
    /// The estimated time left, if it is known.
    pub eta_ms: Option<u64>,
    /// Something is in the way of all of the work.
    pub is_waiting: bool,
    /// The progress in words, with the time left or the obstacle.
    pub summary: String,
}

/// Measures the scheduler's work. That takes the scheduler's own placement rules, which are in the
/// crate `node`.
pub trait Estimator: Sync {
    /// The work left to reach `goals`. `None` if a goal is not reached and has no job.
    fn of_goals(&self, status: &ClusterStatus, goals: &[Goal]) -> Option<Remaining>;

    /// The work left until every mirror has the number of replicas that the volume asks for.
    fn of_replica_count(&self, status: &ClusterStatus, volume: &VolumeInfo) -> Remaining;

    /// The moves left until the volume has room for the size that it waits for.
    fn of_resize(&self, status: &ClusterStatus, volume: &VolumeInfo) -> Remaining;
}

/// The result of [`Admin::cancel_jobs`].
#[derive(Clone, Debug)]
pub struct CancelledJobs {
    pub jobs: Jobs,
    /// At least one of the jobs was running.
    pub was_running: bool,
}

impl Admin {
    /// Changes the given settings of automatic rebuilds and scrubs, and returns all of them.
    pub fn set_cluster(&self, update: SettingsUpdate) -> Operation<'_, HealingSettings> {
        Box::pin(async move {
            let view = self.status().await?.view;
            if update == SettingsUpdate::default() {
                return Ok(view.healing.settings);
            }
            // An older leader would ignore the setting.
            if update.background_share.is_some() {
                require_level(
                    &view,
                    FeatureLevel::BACKGROUND_SHARE,
                    "the background share",
                )?;
            }
            if update.shutdown_wait_ms.is_some() {
                require_level(
                    &view,
                    FeatureLevel::JOINT_SHUTDOWN,
                    "the limit of a shutdown",
                )?;
            }
            let set = self.control.set_cluster(update).await;
            set.map_err(|error| Error::control("changing the cluster's settings", &error))?;
            Ok(self.status().await?.view.healing.settings)
        })
    }

    /// Holds or allows rebuilds of a member's replicas.
    pub fn set_maintenance<'a>(&'a self, member: &'a str, on: bool) -> Operation<'a> {
        Box::pin(async move {
            let view = self.status().await?.view;
            let Member { id, name, .. } = state::member(&view, member)?;
            let set = self.control.set_maintenance(*id, on).await;
            set.map(drop).map_err(|error| {
                Error::control(&format!("switching the maintenance of {name}"), &error)
            })
        })
    }

    /// Starts the jobs of a request, all or none. They are complete after
    /// [`Change::Jobs`](super::Change::Jobs).
    pub fn start_jobs(&self, request: JobRequest) -> Operation<'_, Jobs> {
        Box::pin(async move {
            let status = self.status().await?;
            let jobs = request.jobs(&status)?;
            let started = self.control.start_jobs(&jobs.goals).await;
            started.map_err(|error| Error::control(&format!("starting {}", jobs.title), &error))?;
            Ok(jobs)
        })
    }

    /// Cancels the jobs of a request. Replicas that have moved stay where they are.
    pub fn cancel_jobs(&self, request: JobRequest) -> Operation<'_, CancelledJobs> {
        Box::pin(async move {
            let status = self.status().await?;
            let jobs = request.jobs(&status)?;
            let running = &status.view.healing.jobs;
            let was_running = running
                .iter()
                .any(|job| jobs.goals.iter().any(|goal| goal.same_subject(&job.goal)));
            let cancelled = self.control.cancel_jobs(&jobs.goals).await;
            cancelled
                .map_err(|error| Error::control(&format!("cancelling {}", jobs.title), &error))?;
            Ok(CancelledJobs { jobs, was_running })
        })
    }

    pub(super) async fn wait_jobs(
        &self,
        jobs: &Jobs,
        estimator: &dyn Estimator,
    ) -> Result<ClusterStatus> {
        let measure = |status: &ClusterStatus| {
            estimator.of_goals(status, &jobs.goals).ok_or_else(|| {
                let error = ErrorKind::Interrupted.error(format!("{} was cancelled", jobs.title));
                error.next("repeat the command to resume")
            })
        };
        self.wait_scheduler(&jobs.title, &measure).await
    }

    pub(super) async fn wait_replica_count(
        &self,
        volume: &VolumeInfo,
        estimator: &dyn Estimator,
    ) -> Result<ClusterStatus> {
        let subject = format!("volume {}", volume.name);
        let measure = |status: &ClusterStatus| {
            let volume = status
                .view
                .volume(volume.id)
                .filter(|volume| volume.state != VolumeState::Deleting);
            let deleted =
                || ErrorKind::Interrupted.error(format!("{subject}: the volume was deleted"));
            volume
                .map(|volume| estimator.of_replica_count(status, volume))
                .ok_or_else(deleted)
        };
        self.wait_scheduler(&subject, &measure).await
    }

    async fn wait_scheduler(
        &self,
        subject: &str,
        measure: &(dyn Fn(&ClusterStatus) -> Result<Remaining> + Sync),
    ) -> Result<ClusterStatus> {
        let mut poller = self.poller().every(POLL_INTERVAL);
        let mut done_at = None;
        loop {
            let status = poller
                .status()
                .await
                .map_err(|error| error.and("; the work continues"))?;
            let remaining = measure(&status)?;
            if remaining.replicas > 0 {
                poller
                    .progress
                    .report(subject.to_owned(), Step::MovingReplicas(remaining));
            } else if is_finished(&status)
                || done_at.get_or_insert_with(Instant::now).elapsed() > FINISH_TIMEOUT
            {
                return Ok(status);
            }
        }
    }
}

/// Whether running nodes have freed the replicas that left, and the owners' reports have caught up
/// with raft. A report from before the last step of a move still shows the new replica as joining.
pub(super) fn is_finished(status: &ClusterStatus) -> bool {
    status.view.volumes.iter().all(|volume| {
        let mut retired = volume
            .mirrors
            .iter()
            .flat_map(|mirror| &mirror.healing.retired);
        let is_freed = retired.all(|old| is_member_up(status, old.node) != Some(true));
        let Owner::Heard(session) = state::owner(status, volume) else {
            return is_freed;
        };
        let is_current = |report: &MirrorReport| {
            let Some(mirror) = volume.mirror(report.mirror) else {
                return true;
            };
            report.replicas.iter().all(|reported| {
                let has_joined = reported.condition == ReplicaCondition::Joining
                    && mirror.is_in_sync(reported.replica);
                mirror.replica(reported.replica).is_some() && !has_joined
            })
        };
        is_freed && session.report.mirrors.iter().all(is_current)
    })
}

impl JobRequest {
    pub(super) fn jobs(&self, status: &ClusterStatus) -> Result<Jobs> {
        let view = &status.view;
        let drain = |node: &str, pool: Option<&String>, to| {
            let from = Place {
                node: storage_node(view, node)?,
                pool: pool.cloned(),
            };
            let drained = Some(state::place_words(view, &from));
            let goal = Goal::Drain { from, to };
            Ok(Jobs {
                title: state::goal_words(view, &goal),
                goals: vec![goal],
                drained,
            })
        };
        match self {
            Self::DrainNode { node } => drain(node, None, None),
            Self::DrainPool { node, pool } => drain(node, Some(pool), None),
            Self::ReplaceNode { old, new } => drain(old, None, Some(storage_node(view, new)?)),
            Self::Rebalance => {
                let title = state::goal_words(view, &Goal::Rebalance);
                Ok(Jobs {
                    title,
                    goals: vec![Goal::Rebalance],
                    drained: None,
                })
            }
            Self::MoveReplicas {
                volume,
                from,
                to,
                mirror,
            } => {
                let goals = moves(
                    view,
                    state::kept_volume(status, volume)?,
                    from.as_deref(),
                    to.as_deref(),
                    *mirror,
                )?;
                Ok(Jobs {
                    title: format!("the move of volume {volume}"),
                    goals,
                    drained: None,
                })
            }
        }
    }
}

fn moves(
    view: &ClusterView,
    volume: &VolumeInfo,
    from_text: Option<&str>,
    to: Option<&str>,
    only: Option<usize>,
) -> Result<Vec<Goal>> {
    let name = &volume.name;
    let missing = |message: String| {
        ErrorKind::NotFound
            .error(message)
            .next("choose among the volume's mirrors and replicas")
    };
    if let Some(mirror) = only.filter(|mirror| *mirror >= volume.stripes()) {
        return Err(missing(format!("volume {name} has no mirror {mirror}")));
    }
    let from = from_text.map(|text| place(view, text)).transpose()?;
    let to = to.map(|text| place(view, text)).transpose()?;
    let mirrors = volume
        .mirrors
        .iter()
        .enumerate()
        .filter(|(index, _)| only.is_none_or(|only| only == *index));
    let replicas = mirrors.flat_map(|(_, mirror)| {
        // Repeating the request during a move between two pools of a node must not select the new
        // replica.
        let is_new = |id| {
            mirror
                .healing
                .change
                .is_some_and(|change| change.add == Some(id))
        };
        mirror
            .replicas
            .iter()
            .filter(move |replica| !is_new(replica.id))
    });
    let selected = replicas.filter(|replica| {
        from.as_ref()
            .is_none_or(|from| from.covers(replica.node, &replica.pool))
    });
    // A cancellation goes by the replica alone.
    let to = |replica: &ReplicaInfo| {
        to.clone().unwrap_or(Place {
            node: replica.node,
            pool: None,
        })
    };
    let goals: Vec<Goal> = selected
        .map(|replica| Goal::Move {
            replica: replica.id,
            to: to(replica),
        })
        .collect();
    // The cluster would recreate such a replica, which only `upgrade-volume` has a reason to ask
    // for.
    let stays = |goal: &Goal| {
        let Goal::Move {
            replica,
            to: Place {
                node,
                pool: Some(pool),
            },
        } = goal
        else {
            return false;
        };
        volume
            .mirrors
            .iter()
            .filter_map(|it| it.replica(*replica))
            .any(|it| it.node == *node && it.pool == *pool)
    };
    if let Some(Goal::Move { to, .. }) = goals.iter().find(|goal| stays(goal)) {
        let message = format!(
            "volume {name} already has a replica in {}",
            state::place_words(view, to)
        );
        return Err(ErrorKind::Invalid
            .error(message)
            .next("choose another pool, or name one mirror"));
    }
    if goals.is_empty() {
        let of = only.map_or(String::new(), |mirror| format!("mirror {mirror} of "));
        return Err(missing(format!(
            "{of}volume {name} has no replica on {}",
            from_text.unwrap_or_default()
        )));
    }
    Ok(goals)
}

/// The storage node with this name or id.
fn storage_node(view: &ClusterView, name: &str) -> Result<NodeId> {
    let member = state::member(view, name)?;
    if member.role != Role::Node {
        let error =
            ErrorKind::Invalid.error(format!("{name} is a witness, and stores no replicas"));
        return Err(error
            .because(RefusalCode::NodeUnusable)
            .step(NextStep::list(Objects::Nodes)));
    }
    Ok(member.id)
}

/// Reads `NODE` or `NODE/POOL`.
fn place(view: &ClusterView, text: &str) -> Result<Place> {
    match text.split_once('/') {
        Some((_, "")) => Err(ErrorKind::Usage
            .error(format!("{text} names no pool"))
            .next("write NODE or NODE/POOL")),
        Some((name, pool)) => Ok(Place {
            node: storage_node(view, name)?,
            pool: Some(pool.to_owned()),
        }),
        None => Ok(Place {
            node: storage_node(view, text)?,
            pool: None,
        }),
    }
}
