//! What `status` says about backups, restores and standbys. It never reads a repository, because
//! requests cost money.

pub mod view;

use std::time::Duration;

pub use client_admin::admin::{job_obstacle as obstacle, job_words, restore_words};
use proto_cluster::cluster::{
    BackupJob, ClusterStatus, FailureKind, JobWork, ReasonCode, VolumeInfo, short_id,
};
use proto_cluster::level::FeatureLevel;
use proto_cluster::wall_clock;
use serde_json::json;

use self::view::{BackupState, Repository, Standby, StandbyPhase};
use super::finding::Impact;
use super::health::Health;
use super::report::Report;
use super::snapshots::count;
use crate::render;

/// A follower may not know its primary's interval, so a lag that a daily schedule cannot explain is
/// a warning, unless the standby has a threshold.
const LONG_LAG_MS: u64 = 26 * 3_600_000;

fn span(ms: u64) -> String {
    render::span(Duration::from_millis(ms))
}

/// The volume's restore, standby role and backups, each in a few words with its label.
pub fn lines(status: &ClusterStatus, volume: &VolumeInfo) -> Vec<(&'static str, String)> {
    let mut lines = Vec::from_iter(restore_words(status, volume).map(|words| ("restoring", words)));
    if let Some(standby) = Standby::of(status, volume) {
        let state = match standby.lag_ms {
            _ if standby.state == StandbyPhase::Demoting => "being demoted".to_owned(),
            _ if standby.is_final => "holds the final backup".to_owned(),
            Some(lag_ms) => format!("lag {}", span(lag_ms)),
            None if standby.backup.is_some() => "lag unknown".to_owned(),
            None => "holds no backup yet".to_owned(),
        };
        lines.push((
            "role",
            format!(
                "standby of {}/{}, {state}",
                standby.repository, standby.source
            ),
        ));
    }
    for BackupState {
        repository,
        age_ms,
        scheduled,
        damage,
        missing,
        last_id,
        proven_age_ms,
        ..
    } in BackupState::of_volume(status, volume)
    {
        let on_schedule = if scheduled { " (scheduled)" } else { "" };
        let proof = match proven_age_ms {
            Some(age_ms) => format!(", proven restorable {} ago", span(age_ms)),
            None if status.view.feature_level < FeatureLevel::BACKUP_VERIFICATION => String::new(),
            None => ", not proven restorable yet".to_owned(),
        };
        let words = match age_ms {
            Some(age_ms) => format!(
                "backed up to {repository} {} ago{on_schedule}{proof}",
                span(age_ms)
            ),
            None if damage.is_some() => {
                format!("its last backup in {repository} is damaged{on_schedule}")
            }
            None if missing => format!("its backup in {repository} is missing{on_schedule}"),
            None if last_id.is_some() => {
                format!("its last backup in {repository} is dated in the future{on_schedule}")
            }
            None => format!("no backup in {repository} is on record{on_schedule}"),
        };
        lines.push(("backup", words));
    }
    lines
}

pub(super) fn add_volume(status: &ClusterStatus, volume: &VolumeInfo, report: &mut Report) {
    if status.stale {
        return;
    }
    for state in BackupState::of_volume(status, volume) {
        add_backups(state, report);
    }
    if let Some(standby) = Standby::of(status, volume) {
        let failure = status
            .view
            .backups
            .writer_of(volume.id)
            .and_then(|job| job.failure.as_ref());
        add_standby(
            standby,
            failure.is_some_and(|it| it.kind == FailureKind::Behind),
            report,
        );
    }
    let next = "remove that cause, and the restore continues; `cluster list-repositories` shows the repository";
    if let Some(cause) = volume
        .snapshots
        .restore
        .as_ref()
        .and_then(|restore| restore.failure.as_ref())
    {
        let finding = report.problem(Health::Waiting, ReasonCode::RestoreStalled, cause, next);
        finding.affecting(
            &volume.name,
            Impact::state("cannot read the blocks that are not restored yet"),
        );
    } else if let Some(cause) = status
        .view
        .backups
        .restore_of(volume.id)
        .and_then(|job| obstacle(status, job))
    {
        let finding = report.problem(Health::Degraded, ReasonCode::RestoreStalled, cause, next);
        finding.affecting(&volume.name, Impact::state("has a stalled restore"));
    }
}

fn add_backups(state: BackupState, report: &mut Report) {
    let volume = &state.volume;
    let repository = &state.repository;
    if let Some(cause) = &state.damage {
        let next = format!(
            "run `cluster backup-volume {volume} --to {repository}`, and name its whole group"
        );
        let finding = report.problem(Health::Degraded, ReasonCode::BackupFailing, cause, next);
        finding.affecting(
            volume,
            Impact::State(format!("needs a new backup in {repository}")),
        );
    }
    if let Some(cause) = &state.drill_failure {
        let next = format!(
            "remove that cause, and run `cluster drill restore {volume} --from {repository}`"
        );
        let finding = report.problem(Health::Healthy, ReasonCode::BackupUnverified, cause, next);
        finding.affecting(
            volume,
            Impact::State(format!(
                "has not passed its restore drill from {repository}"
            )),
        );
    }
    let failure = state
        .failure
        .filter(|cause| Some(cause) != state.damage.as_ref());
    let (health, code, impact, cause, next) = match failure {
        Some(cause) if state.superseded => (
            Health::Degraded,
            ReasonCode::VolumeSuperseded,
            "is no longer the primary".to_owned(),
            cause,
            format!(
                "if the promoted copy is in use, stop this volume's hosts, and run `cluster follow-volume \
                 {repository}/{volume} {volume}`; if it was discarded, run `cluster promote-volume --force {volume}`"
            ),
        ),
        Some(cause) if state.missing => (
            Health::Degraded,
            ReasonCode::BackupFailing,
            format!("has no confirmed backup in {repository}"),
            cause,
            format!(
                "repair the store, and run `cluster verify-repository {repository} --structure-only`; make new backups \
                 if the old ones are lost"
            ),
        ),
        Some(cause) => (
            if state.scheduled { Health::Degraded } else { Health::Healthy },
            ReasonCode::BackupFailing,
            format!("cannot be backed up to {repository}"),
            cause,
            "remove that cause; `cluster list-jobs` shows the jobs, and `cluster backup-volume` starts one".to_owned(),
        ),
        None if state.last_id.is_some() && state.age_ms.is_none() => (
            if state.late { Health::Degraded } else { Health::Healthy },
            ReasonCode::BackupLate,
            format!("has a backup of unknown age in {repository}"),
            "the last one is dated in the future".to_owned(),
            "check the servers' clocks, and run `cluster backup-volume`".to_owned(),
        ),
        None if state.late => (
            Health::Degraded,
            ReasonCode::BackupLate,
            format!("has no recent backup in {repository}"),
            "the last one is more than two intervals old".to_owned(),
            "see `cluster list-jobs`; if backups take longer than the interval, raise it or --limit".to_owned(),
        ),
        None => return,
    };
    report
        .problem(health, code, cause, next)
        .affecting(volume, Impact::State(impact));
}

/// `is_stalled` says that the follower works, but finds nothing that it can apply.
fn add_standby(standby: Standby, is_stalled: bool, report: &mut Report) {
    let volume = &standby.volume;
    let repository = &standby.repository;
    let source = &standby.source;
    let (health, cause, next) = match (standby.failure, standby.state) {
        (Some(cause), StandbyPhase::Demoting) => {
            let next = "repeat `cluster demote-volume`, or resume service with `cluster promote-volume --force`";
            let finding = report.problem(Health::Degraded, ReasonCode::BackupFailing, cause, next);
            finding
                .affecting(volume, Impact::state("has an unfinished demotion"))
                .provisional_if(true);
            return;
        }
        (Some(cause), StandbyPhase::Stopped) => (
            Health::Degraded,
            cause,
            format!("run `cluster follow-volume {repository}/{source} {volume}`"),
        ),
        (Some(cause), _) if is_stalled => (
            Health::Degraded,
            cause,
            format!(
                "see `cluster list-backups {repository}`, and `cluster status` in the primary's cluster"
            ),
        ),
        (Some(cause), _) => (
            Health::Degraded,
            cause,
            "remove that cause; `cluster list-jobs` shows the job".into(),
        ),
        (None, _)
            if standby
                .lag_ms
                .is_some_and(|lag_ms| lag_ms > standby.max_lag_ms.unwrap_or(LONG_LAG_MS)) =>
        {
            let next = "run `cluster status` in the primary's cluster".to_owned();
            match standby.max_lag_ms {
                Some(max_lag_ms) => (
                    Health::Degraded,
                    format!("its lag exceeds {}", span(max_lag_ms)),
                    next,
                ),
                None => (
                    Health::Healthy,
                    "its backup is more than a day old".to_owned(),
                    next,
                ),
            }
        }
        (None, _) => return,
    };
    let finding = report.problem(health, ReasonCode::StandbyLagging, cause, next);
    finding.affecting(volume, Impact::state("is a standby that is falling behind"));
}

/// Reports a repository's damaged backups, and its pruning or verification if that fails.
fn add_repository(status: &ClusterStatus, repository: &Repository, report: &mut Report) {
    let name = &repository.name;
    if let Some(failure) = &repository.pruning_failure {
        let marks = status.view.repository_marks(name);
        let has_damage = marks
            .pruning
            .as_ref()
            .is_some_and(|(_, failure)| failure.kind == FailureKind::Damaged);
        let health = if has_damage {
            Health::Degraded
        } else {
            Health::Healthy
        };
        let cause = format!("the pruning of repository {name} has failed: {failure}");
        let next = format!("remove that cause, and run `cluster prune-repository {name}`");
        report.problem(health, ReasonCode::BackupFailing, cause, next);
    }
    if let Some(first) = repository.damaged_backups.first() {
        let backups = count(repository.damaged_backups.len() as u32, "damaged backup");
        let cause = format!("repository {name} has {backups}, such as {first}");
        let next = format!(
            "`cluster list-backups {name}` marks them; delete them, or repair the store and verify them again"
        );
        report.problem(Health::Healthy, ReasonCode::BackupFailing, cause, next);
    }
    if let Some(failure) = repository
        .verification
        .as_ref()
        .and_then(|it| it.failure.as_ref())
    {
        let cause =
            format!("the scheduled verification of repository {name} does not complete: {failure}");
        let next = format!(
            "remove that cause, and run `cluster verify-repository {name} --structure-only`; `cluster set-verification` \
             changes the interval and the limit"
        );
        report.problem(Health::Healthy, ReasonCode::BackupUnverified, cause, next);
    }
}

/// Adds the findings about repositories, the line under the header, the table of active jobs and
/// the JSON keys.
pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    let view = &status.view;
    let volumes = &status.view.volumes;
    let repositories = Repository::all(status);
    if !status.stale {
        for repository in repositories.iter() {
            add_repository(status, repository, report);
        }
    }
    let states: Vec<BackupState> = volumes
        .iter()
        .flat_map(|it| BackupState::of_volume(status, it))
        .collect();
    let standbys: Vec<Standby> = volumes
        .iter()
        .filter_map(|it| Standby::of(status, it))
        .collect();
    let least_proven = states
        .iter()
        .filter_map(|it| Some((it.proven_age_ms?, &it.volume)))
        .max();
    let running: Vec<&BackupJob> = view
        .backups
        .active_jobs()
        .filter(|job| !matches!(job.work, JobWork::Follow { .. }))
        .collect();
    let times_left = running.iter().map(|job| time_left_ms(status, job));
    let left = times_left
        .collect::<Option<Vec<u64>>>()
        .and_then(|times| times.into_iter().max())
        .map_or(String::new(), |ms| {
            format!(", {} left", span(ms.max(1_000)))
        });
    let oldest = states
        .iter()
        .filter_map(|it| Some((it.age_ms?, &it.volume)))
        .max();
    let furthest = standbys
        .iter()
        .filter_map(|it| Some((it.lag_ms?, &it.volume)))
        .max();
    let unknown = states.iter().filter(|it| it.age_ms.is_none()).count();
    let unproven = states
        .iter()
        .filter(|it| it.proven_age_ms.is_none())
        .count();
    let parts = [
        oldest.map(|(age_ms, volume)| format!("greatest age {} ({volume})", span(age_ms))),
        (oldest.is_some() && unknown > 0).then(|| format!("{unknown} without a good backup")),
        least_proven.map(|(age_ms, volume)| {
            format!(
                "least recently proven restorable {} ago ({volume})",
                span(age_ms)
            )
        }),
        (least_proven.is_some() && unproven > 0)
            .then(|| format!("{unproven} not proven restorable")),
        furthest
            .map(|(lag_ms, volume)| format!("greatest standby lag {} ({volume})", span(lag_ms))),
        (!running.is_empty())
            .then(|| format!("{} in progress{left}", count(running.len() as u32, "job"))),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    if !parts.is_empty() {
        report.line(format!("backups: {}", parts.join("; ")));
    }
    if view.backups.active_jobs().next().is_some() {
        let rows = view.backups.active_jobs().map(|job| {
            [
                short_id(job.id),
                view.job_title(job),
                job_words(status, job),
            ]
        });
        report.detail(render::table(["JOB", "WORK", "PROGRESS"], rows));
    }
    report.json("backups", json!(states));
    report.json("repositories", json!(repositories));
    report.json("standbys", json!(standbys));
}

/// At the job's average rate. `None` before its first progress, and while it is being retried.
fn time_left_ms(status: &ClusterStatus, job: &BackupJob) -> Option<u64> {
    let done = job.progress.done_bytes;
    if done == 0 || obstacle(status, job).is_some() {
        return None;
    }
    let left = job.progress.total_bytes.checked_sub(done)?;
    let elapsed_ms = wall_clock::age_ms(status.now_unix_ms, job.created_unix_ms)?;
    Some((elapsed_ms as f64 * left as f64 / done as f64) as u64)
}

#[cfg(test)]
pub(crate) mod tests;
