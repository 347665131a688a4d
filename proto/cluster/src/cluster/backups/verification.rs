//! Scheduled verification, and what the cluster remembers about damage. Both need feature level 5.
//!
//! Each pack has a position below [`SHARE_END`]. A *round* checks a repository's structure, and
//! reads the packs of one share of these positions. A *pass* is the rounds that cover all of them
//! (B12).

use std::borrow::Cow;

use proto_base::id::{ClusterId, VolumeId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{BackupJob, Backups, FailureKind, JobFailure, JobState, JobWork, MIN_JOB_LIMIT};
use crate::cluster::{BadValue, ClusterView, Refused, Schedule};
use crate::level::FeatureLevel;

/// The end of the packs' positions.
pub const SHARE_END: u64 = 1 << 32;
/// Most marks of damage in one repository. The oldest is forgotten.
pub const MAX_DAMAGE_MARKS: usize = 1024;
/// Most findings in one report. A gateway sends further ones in the next.
pub const MAX_REPORTED_FINDINGS: usize = 512;
/// The start of the name of a drill's scratch volume. 12 hexadecimal digits follow.
pub const DRILL_PREFIX: &str = "md99-drill-";

const DAY_MS: u64 = 24 * 3_600_000;

/// When the cluster verifies its backups in one repository. `None` is never.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationPlan {
    /// The time between two rounds.
    pub every_ms: Option<u64>,
    /// The length of a pass.
    pub read_all_every_ms: Option<u64>,
    /// The time between two restore drills of each volume.
    pub drill_every_ms: Option<u64>,
    /// Bytes per second.
    pub limit: u64,
}

impl Default for VerificationPlan {
    fn default() -> Self {
        Self {
            every_ms: Some(DAY_MS),
            read_all_every_ms: Some(30 * DAY_MS),
            drill_every_ms: None,
            limit: 50 << 20,
        }
    }
}

impl VerificationPlan {
    /// # Errors
    /// An interval or the limit is out of range.
    pub fn check(&self) -> Result<(), Refused> {
        let Self {
            every_ms,
            read_all_every_ms,
            drill_every_ms,
            limit,
        } = *self;
        [every_ms, read_all_every_ms, drill_every_ms]
            .into_iter()
            .try_for_each(|ms| check_interval("interval", ms))?;
        if limit < MIN_JOB_LIMIT {
            return Err(BadValue::JobLimit.into());
        }
        Ok(())
    }
}

/// Checks a time that has the range of a schedule's interval.
///
/// # Errors
/// It is out of range.
pub fn check_interval(field: &'static str, ms: Option<u64>) -> Result<(), Refused> {
    if ms.is_some_and(|ms| !(Schedule::MIN_EVERY_MS..=Schedule::MAX_EVERY_MS).contains(&ms)) {
        return Err(BadValue::Interval { field }.into());
    }
    Ok(())
}

/// A repository's plan and its progress. The times in milliseconds are the leader's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationState {
    pub plan: VerificationPlan,
    /// When the present interval was set. `None` until the leader has seen the repository at
    /// level 5.
    pub since_unix_ms: Option<u64>,
    /// The next round is due one interval after this.
    pub slot_unix_ms: Option<u64>,
    /// When the last round was completed.
    pub done_unix_ms: Option<u64>,
    /// The pass has read the packs below this position.
    pub position: u64,
    /// The pass may have missed the packs of this date or a later one, by the store's clock.
    pub fresh_unix_s: u64,
    /// Why the last round was not completed, if none has been since.
    pub failure: Option<JobFailure>,
}

impl VerificationState {
    /// The next scheduled round.
    pub fn next_round(&self) -> VerificationRound {
        let from = self.position.min(SHARE_END);
        let rounds = self
            .plan
            .read_all_every_ms
            .zip(self.plan.every_ms)
            .map(|(all, every)| all / every.max(1));
        let to = rounds.map_or(from, |rounds| {
            SHARE_END.min(from + SHARE_END.div_ceil(rounds.max(1)))
        });
        let fresh_unix_s = (from > 0 && to == SHARE_END).then_some(self.fresh_unix_s);
        VerificationRound {
            from,
            to,
            fresh_unix_s,
            scheduled: true,
        }
    }

    /// Records a completed round. `fresh_unix_s` is `None` if the round's share must be read again.
    pub fn complete(&mut self, round: &VerificationRound, fresh_unix_s: Option<u64>, unix_ms: u64) {
        self.done_unix_ms = Some(unix_ms);
        self.failure = None;
        let Some(fresh_unix_s) = fresh_unix_s else {
            return;
        };
        if !round.scheduled || round.from != self.position {
            return;
        }
        if round.from == 0 {
            self.fresh_unix_s = fresh_unix_s;
        }
        self.position = round.to % SHARE_END;
    }
}

/// The packs that one round reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationRound {
    /// The share's first position, and its end. They are equal if the round checks only the
    /// structure.
    pub from: u64,
    pub to: u64,
    /// The last round of a pass also reads the packs of this date or a later one, by the store's
    /// clock.
    pub fresh_unix_s: Option<u64>,
    pub scheduled: bool,
}

impl VerificationRound {
    /// A round outside the schedule, which reads all data or none.
    pub fn manual(reads_data: bool) -> Self {
        Self {
            from: 0,
            to: if reads_data { SHARE_END } else { 0 },
            fresh_unix_s: None,
            scheduled: false,
        }
    }

    /// Whether all data of the listed backups has been read at its end.
    pub fn ends_pass(&self) -> bool {
        self.to == SHARE_END
    }
}

/// What a job has learnt about the repository. `index` is a volume's position in its backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupFinding {
    Damaged {
        backup: Uuid,
        index: usize,
    },
    /// All of the volume's data has been read.
    Intact {
        backup: Uuid,
        index: usize,
        volume: VolumeId,
    },
    /// The repository no longer has a backup that the cluster remembers.
    Gone {
        backup: Uuid,
    },
    /// The job has completed its round. See [`VerificationState::complete`].
    Round {
        fresh_unix_s: Option<u64>,
    },
}

/// When all data of one of a volume's backups was last found intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreProof {
    pub backup: Uuid,
    pub unix_ms: u64,
}

/// A volume's last scheduled restore drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastDrill {
    /// When it began.
    pub unix_ms: u64,
    /// Why a drill has failed or could not begin, if none has passed since.
    pub failure: Option<String>,
}

/// The faults of a repository that no later job has cleared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryMarks {
    /// Each backup with the position of a volume that cannot be restored, oldest mark first.
    pub damaged: Vec<(Uuid, usize)>,
    /// When and why the last pruning of this cluster's data has failed.
    pub pruning: Option<(u64, JobFailure)>,
}

impl RepositoryMarks {
    /// A group is restored as a whole, so damage to any of its volumes counts.
    pub fn is_damaged(&self, backup: Uuid) -> bool {
        self.damaged.iter().any(|(id, _)| *id == backup)
    }

    pub fn set_damaged(&mut self, backup: Uuid, index: usize, is_damaged: bool) {
        self.damaged.retain(|mark| *mark != (backup, index));
        if is_damaged {
            self.damaged.push((backup, index));
        }
        if self.damaged.len() > MAX_DAMAGE_MARKS {
            self.damaged.remove(0);
        }
    }

    pub fn forget(&mut self, backup: Uuid) {
        self.damaged.retain(|(id, _)| *id != backup);
    }

    /// Applies the outcome of a job that has ended in `cluster`.
    pub fn note(&mut self, job: &BackupJob, cluster: ClusterId) {
        let is_done = job.state == JobState::Done;
        let failure = if job.state == JobState::Failed {
            job.failure.as_ref()
        } else {
            None
        };
        let has_damage = failure.is_some_and(|failure| failure.kind == FailureKind::Damaged);
        match &job.work {
            JobWork::Verify { backup }
            | JobWork::Restore {
                backup,
                drill: None,
                ..
            } if is_done || has_damage => {
                self.set_damaged(backup.id, backup.index, has_damage);
            }
            JobWork::Prune {
                delete: Some(backup),
                ..
            } if is_done => {
                self.forget(backup.id);
                // A deletion prunes too, but turns damage into a warning.
                if job.warning.is_none() {
                    self.pruning = None;
                }
            }
            JobWork::Prune {
                cluster: pruned,
                delete: None,
                ..
            } if *pruned == cluster && job.state != JobState::Cancelled => {
                self.pruning = failure.map(|failure| (job.updated_unix_ms, failure.clone()));
            }
            _ => {}
        }
    }
}

impl Backups {
    /// The marks that follow from the remembered jobs.
    pub fn marks_of_jobs(&self, repository: &str, cluster: ClusterId) -> RepositoryMarks {
        let mut ended: Vec<&BackupJob> = self
            .jobs
            .iter()
            .filter(|job| job.repository == repository && !job.state.is_active())
            .collect();
        ended.sort_by_key(|job| job.updated_unix_ms);
        let mut marks = RepositoryMarks::default();
        for job in ended {
            marks.note(job, cluster);
        }
        marks
    }
}

#[doc(hidden)]
impl ClusterView {
    /// Below feature level 5, a mark lasts only as long as the cluster remembers its job.
    pub fn repository_marks(&self, name: &str) -> Cow<'_, RepositoryMarks> {
        match self.backups.repositories.get(name) {
            Some(repository) if self.feature_level >= FeatureLevel::BACKUP_VERIFICATION => {
                Cow::Borrowed(&repository.marks)
            }
            _ => Cow::Owned(self.backups.marks_of_jobs(name, self.id)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_pass_has_30_adjacent_shares_and_then_reads_what_was_written_meanwhile() {
        let mut state = VerificationState::default();
        let mut end = 0;
        for day in 1..=30 {
            let round = state.next_round();
            assert_eq!((round.from, round.ends_pass()), (end, day == 30));
            assert_eq!(round.fresh_unix_s, (day == 30).then_some(1));
            state.complete(&round, Some(day), day);
            end = round.to;
        }
        assert_eq!(state.next_round().from, 0);
    }

    #[test]
    fn only_a_scheduled_round_that_reads_data_advances_the_pass() {
        let mut state = VerificationState::default();
        state.complete(&VerificationRound::manual(true), Some(1), 1);
        state.complete(&state.next_round(), None, 2);
        state.plan.read_all_every_ms = None;
        state.complete(&state.next_round(), Some(3), 3);
        assert_eq!((state.position, state.done_unix_ms), (0, Some(3)));
    }
}
