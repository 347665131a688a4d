//! The one view of the cluster's long-running work, and its cancellation.
//!
//! | Part | Job |
//! |---|---|
//! | `id` | names a job by its subject, and finds the jobs in a status answer |
//! | `view` | a job's state and progress |
//! | `repository` | the progress of work on a backup repository, in words |

mod id;
mod repository;
mod view;

#[cfg(test)]
mod tests;

use proto_base::id::VolumeId;
use proto_base::text::printable;
use proto_cluster::cluster::{BackupJob, ClusterStatus, NextStep, ObjectKind, Refusal, short_id};

pub use self::id::JobId;
pub(super) use self::repository::growth_words;
use self::repository::update_with_resize;
pub use self::repository::{job_obstacle, job_words, restore_words};
pub use self::view::ListedJob;
use super::{Admin, Error, ErrorKind, JobRequest, Operation, Result, find_job, state};

/// What a cancellation does if its job is not running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfEnded {
    Refuse,
    /// The request can be repeated.
    Succeed,
}

impl Admin {
    /// Cancels a job of any kind. Replicas that have moved stay where they are. Returns the record
    /// of a job on a repository that this call has ended.
    pub fn cancel_listed_job<'a>(
        &'a self,
        id: &'a JobId,
        if_ended: IfEnded,
    ) -> Operation<'a, Option<BackupJob>> {
        Box::pin(async move {
            match plan(&self.status().await?, id, if_ended)? {
                Cancellation::Nothing => Ok(None),
                Cancellation::Repository(id) => self.cancel_job(&id).await.map(Some),
                Cancellation::Resize { volume, size_bytes } => {
                    let withdrawn = self.control.resize_volume(volume, size_bytes).await;
                    withdrawn
                        .map_err(|error| Error::control(&format!("cancelling job {id}"), &error))?;
                    Ok(None)
                }
                Cancellation::Scheduler(request) => self.cancel_jobs(request).await.map(|_| None),
            }
        })
    }
}

/// The request that cancels a job.
#[derive(Debug, PartialEq, Eq)]
enum Cancellation {
    Nothing,
    Repository(String),
    Scheduler(JobRequest),
    /// A request for the present size.
    Resize {
        volume: VolumeId,
        size_bytes: u64,
    },
}

fn plan(status: &ClusterStatus, id: &JobId, if_ended: IfEnded) -> Result<Cancellation> {
    let refused = || ErrorKind::WrongState.error(format!("job {id} cannot be cancelled"));
    let request = match id.clone() {
        JobId::Repository(id) => {
            // The members refuse to cancel a job that has ended, and say how it ended.
            if if_ended == IfEnded::Succeed && !find_job(&status.view, &id)?.state.is_active() {
                return Ok(Cancellation::Nothing);
            }
            return Ok(Cancellation::Repository(id));
        }
        _ if if_ended == IfEnded::Refuse && !JobId::all(status).contains(id) => {
            let shown = format!("{:.160}", printable(&id.to_string()));
            return Err(Error::from(&Refusal::not_found(ObjectKind::Job, shown)));
        }
        JobId::Drain { node, pool: None } => JobRequest::DrainNode { node },
        JobId::Drain {
            node,
            pool: Some(pool),
        } => JobRequest::DrainPool { node, pool },
        JobId::Rebalance => JobRequest::Rebalance,
        JobId::Move(volume) => JobRequest::MoveReplicas {
            volume,
            from: None,
            to: None,
            mirror: None,
        },
        JobId::Resize(name) => {
            let volume = state::volume(status, &name)?;
            // The update would request the size again, and the copy would start from the beginning.
            if let Some(update) = update_with_resize(&status.view, volume) {
                return Err(refused().next(format!(
                    "first cancel job {}, which updates this standby",
                    short_id(update.id)
                )));
            }
            return Ok(Cancellation::Resize {
                volume: volume.id,
                size_bytes: volume.size,
            });
        }
        JobId::Replicas(_) => {
            return Err(refused().next("wait for its end, or set another number of replicas"));
        }
        JobId::Flatten(_) => return Err(refused().next("wait for its end, or delete the volume")),
        JobId::Import(name) => {
            return Err(
                match status
                    .view
                    .volume_named(&name)
                    .and_then(|volume| volume.borrower())
                {
                    Some(client) => {
                        refused().next(format!("interrupt the import, which runs as {client}"))
                    }
                    None => refused().step(NextStep::CompleteVolume),
                },
            );
        }
        JobId::EnableTls => {
            return Err(refused()
                .next("a cluster never returns to plaintext")
                .step(NextStep::EnableTls));
        }
    };
    Ok(Cancellation::Scheduler(request))
}
