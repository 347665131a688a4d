//! The job runner's decisions, as pure functions.

use std::collections::BTreeSet;

use client_backup::{BackupId, Error};
use proto_base::id::{ClusterId, VolumeId};
use proto_cluster::cluster::*;
use proto_placement::verdict::{Verdict, Verdicts};
use uuid::Uuid;

/// Jobs of one kind that a gateway runs at once. Further ones wait, or go to another gateway.
/// Followers do not count.
const MAX_RUNNING_PER_KIND: usize = 2;

/// The jobs that `gateway` should start: waiting ones, its own after a restart, and those of
/// gateways that are down.
pub(super) fn startable<'a>(
    view: &'a ClusterView,
    gateway: &str,
    running: &BTreeSet<Uuid>,
    has_repository: impl Fn(&str) -> bool,
    is_down: impl Fn(&str) -> bool,
) -> Vec<&'a BackupJob> {
    let backups = &view.backups;
    let mut busy: Vec<&BackupJob> = backups
        .active_jobs()
        .filter(|job| running.contains(&job.id))
        .collect();
    let already = busy.len();
    for job in backups
        .active_jobs()
        .filter(|job| !running.contains(&job.id))
    {
        let is_free = job
            .gateway
            .as_deref()
            .is_none_or(|other| other == gateway || is_down(other));
        let is_able = backups
            .repositories
            .get(&job.repository)
            .is_some_and(|it| it.gateways.contains(gateway));
        let is_created = |id: &VolumeId| {
            view.volume(*id)
                .is_some_and(|volume| volume.state == VolumeState::Ready)
        };
        let is_ready =
            backups.predecessor(job).is_none() && job.work.targets().iter().all(is_created);
        // A job that is retrying holds a slot only against the jobs of its own repository.
        let is_beside = |other: &BackupJob| other.repository == job.repository;
        let mut alike = busy.clone();
        alike.retain(|other| {
            other.work.kind() == job.work.kind() && (other.failure.is_none() || is_beside(other))
        });
        // One more job may run for an owner that has none, so that a provisioner's slow jobs do not
        // hold up all others.
        let owner = |job: &BackupJob| {
            job.work
                .volumes()
                .first()
                .and_then(|volume| view.owner_token(*volume))
        };
        let most = MAX_RUNNING_PER_KIND
            + usize::from(alike.iter().all(|other| owner(other) != owner(job)));
        // A job on a hung mount reports no failure, so every repository may run one job.
        let has_room = alike.len() < most
            || !alike.iter().any(|other| is_beside(other))
            || matches!(job.work, JobWork::Follow { .. });
        if is_free && is_able && is_ready && has_room && has_repository(&job.repository) {
            busy.push(job);
        }
    }
    busy.split_off(already)
}

/// Whether `gateway` should leave a job to a running gateway on a better connected host.
pub(super) fn has_better_runner(
    view: &ClusterView,
    verdicts: &Verdicts,
    gateway: &str,
    job: &BackupJob,
    is_up: impl Fn(&str) -> bool,
) -> bool {
    let repository = view.backups.repositories.get(&job.repository);
    let mut able = repository.into_iter().flat_map(|it| &it.gateways);
    able.any(|other| {
        // Nothing is known about the links of a remote gateway.
        !view.is_remote(other)
            && is_up(other)
            && verdicts.gateway(other) < verdicts.gateway(gateway)
    })
}

/// Whether `gateway` should take over a job from `runner`, although that is up.
pub(super) fn replaces_runner(
    view: &ClusterView,
    verdicts: &Verdicts,
    gateway: &str,
    runner: &str,
) -> bool {
    verdicts.gateway(runner) == Verdict::CutOff
        && verdicts.gateway(gateway) != Verdict::CutOff
        && !view.is_remote(gateway)
}

/// Whether a job tries again after this error, instead of failing.
pub(super) fn is_retried(work: &JobWork, error: &Error) -> bool {
    match (work, error) {
        (JobWork::Follow { .. }, _) => true,
        // The listing has had its time already, and a waiting job would block every deletion.
        (JobWork::Prune { .. }, Error::UnreliableListing(_)) => false,
        (_, Error::Caller { .. } | Error::UnknownBackup(_)) => error.is_transient(),
        // A restore keeps its progress while the operator corrects the credentials or the store.
        (JobWork::Restore { drill: None, .. }, _) => !error.is_damage(),
        _ => error.is_transient(),
    }
}

/// The volumes' last backups in a repository.
pub(super) fn last_backups(view: &ClusterView, repository: &str) -> Vec<(ClusterId, BackupId)> {
    let ids = view.backups.last_backups(repository);
    ids.into_iter().map(|id| (view.id, BackupId(id))).collect()
}

/// Those, and the backups that restores and standbys read.
pub(super) fn known_backups(view: &ClusterView, repository: &str) -> Vec<(ClusterId, BackupId)> {
    let held = holds(view)
        .into_iter()
        .filter(|hold| hold.repository == repository);
    held.map(|hold| (hold.cluster, BackupId(hold.backup)))
        .chain(last_backups(view, repository))
        .collect()
}

/// A reader's hold on a backup (B5).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Hold {
    pub repository: String,
    pub cluster: ClusterId,
    pub backup: Uuid,
    /// A job, or the volume of a standby or a live restore.
    pub holder: Uuid,
}

/// The holds that the cluster's jobs and volumes may have written, and still need.
pub(super) fn holds(view: &ClusterView) -> BTreeSet<Hold> {
    let mut holds = BTreeSet::new();
    let mut add = |repository: &str, cluster, backup, holder| {
        holds.insert(Hold {
            repository: repository.to_owned(),
            cluster,
            backup,
            holder,
        });
    };
    for job in view.backups.active_jobs() {
        if let JobWork::Restore { backup, .. } | JobWork::Verify { backup } = &job.work {
            add(&job.repository, backup.cluster, backup.id, job.id);
        }
    }
    for standby in &view.backups.standbys {
        for member in &standby.members {
            for backup in member
                .applied
                .iter()
                .map(|applied| &applied.backup)
                .chain(&member.target)
            {
                add(
                    &standby.repository,
                    backup.cluster,
                    backup.id,
                    member.volume.0,
                );
            }
        }
    }
    for volume in &view.volumes {
        if let Some(restore) = &volume.snapshots.restore {
            add(
                &restore.backup.repository,
                restore.backup.cluster,
                restore.backup.id,
                volume.id.0,
            );
        }
    }
    holds
}

#[cfg(test)]
mod tests {
    use proto_cluster::network::{BrokenLink, LinkFault, Network, Port};
    use proto_placement::verdict::judge;

    use super::*;

    #[test]
    fn a_job_goes_to_the_gateway_that_is_not_cut_off() {
        let mut view = view(Vec::new());
        for name in ["a", "b", "c"] {
            view.gateways.push(GatewayInfo {
                name: name.into(),
                control_addr: format!("host-{name}:7410"),
                portal: format!("host-{name}:3260"),
                nvme_portal: None,
            });
        }
        let to_a = |from: &str| BrokenLink {
            from: Principal::Gateway(from.into()),
            to: Principal::Gateway("a".into()),
            port: Port::Control,
            fault: LinkFault::Timeout,
        };
        let network = Network {
            broken: vec![to_a("b"), to_a("c")],
            ..Network::default()
        };
        let verdicts = judge(&view, &network);
        let job = verify(1, None);
        assert!(has_better_runner(&view, &verdicts, "a", &job, |_| true));
        assert!(!has_better_runner(&view, &verdicts, "b", &job, |_| true));
        assert!(
            !has_better_runner(&view, &verdicts, "a", &job, |it| it != "b"),
            "c lacks the repository"
        );
        assert!(replaces_runner(&view, &verdicts, "b", "a"));
        assert!(!replaces_runner(&view, &verdicts, "a", "b"));
    }

    fn verify(number: u128, gateway: Option<&str>) -> BackupJob {
        let backup = BackupRef {
            cluster: ClusterId::default(),
            id: Uuid::nil(),
            index: 0,
            name: "db@0".into(),
        };
        BackupJob {
            id: Uuid::from_u128(number),
            repository: "offsite".into(),
            work: JobWork::Verify { backup },
            limit: None,
            state: if gateway.is_some() {
                JobState::Running
            } else {
                JobState::Waiting
            },
            epoch: gateway.is_some().into(),
            gateway: gateway.map(Into::into),
            checkpoint: None,
            progress: JobProgress::default(),
            failure: None,
            warning: None,
            created_unix_ms: 0,
            updated_unix_ms: 0,
        }
    }

    fn view(jobs: Vec<BackupJob>) -> ClusterView {
        let repository = RepositoryInfo {
            gateways: ["a".into(), "b".into()].into(),
            ..RepositoryInfo::default()
        };
        let backups = Backups {
            repositories: [("offsite".into(), repository)].into(),
            jobs,
            ..Backups::default()
        };
        ClusterView {
            backups,
            ..ClusterView::default()
        }
    }

    #[test]
    fn gateway_takes_waiting_and_orphaned_jobs_up_to_its_limit() {
        let view = view(vec![
            verify(1, Some("b")),
            verify(2, Some("a")),
            verify(3, None),
            verify(4, None),
        ]);
        let started = |gateway, running: &[u128], is_down: bool| -> Vec<u128> {
            let running = running.iter().copied().map(Uuid::from_u128).collect();
            startable(&view, gateway, &running, |_| true, |_| is_down)
                .iter()
                .map(|job| job.id.as_u128())
                .collect()
        };
        assert_eq!(started("a", &[], false), [2, 3]);
        assert_eq!(started("a", &[2], true), [1]);
        assert!(started("a", &[2, 3], true).is_empty() && started("c", &[], true).is_empty());
    }

    #[test]
    fn hold_ends_with_its_job() {
        let mut view = view(vec![verify(1, Some("a"))]);
        assert_eq!(holds(&view).len(), 1);
        view.backups.jobs[0].state = JobState::Cancelled;
        assert!(holds(&view).is_empty());
    }

    #[test]
    fn dead_repository_holds_up_only_its_own_jobs() {
        let mut view = view((1..=6).map(|number| verify(number, None)).collect());
        let repository = view.backups.repositories["offsite"].clone();
        view.backups.repositories.insert("nas".into(), repository);
        for job in &mut view.backups.jobs[3..] {
            job.repository = "nas".into();
        }
        let running = [1, 2].map(Uuid::from_u128).into();
        let started = |view: &ClusterView| -> Vec<u128> {
            let jobs = startable(view, "a", &running, |_| true, |_| false);
            jobs.iter().map(|job| job.id.as_u128()).collect()
        };
        assert_eq!(started(&view), [4], "the running jobs may be hung");
        for job in &mut view.backups.jobs[..2] {
            job.failure = Some(JobFailure {
                kind: FailureKind::Unavailable,
                message: "502".into(),
            });
        }
        assert_eq!(started(&view), [4, 5]);
    }

    #[test]
    fn restore_outlasts_an_expired_token_but_not_damage() {
        let verification = verify(1, None).work;
        let restore = JobWork::Restore {
            backup: verification.backup().unwrap().clone(),
            volume: VolumeId::default(),
            gateways: Vec::new(),
            drill: None,
        };
        let expired = Error::Denied("ExpiredToken".into());
        assert!(is_retried(&restore, &expired) && !is_retried(&verification, &expired));
        assert!(!is_retried(&restore, &Error::Missing("pack".into())));
        assert!(!is_retried(&restore, &Error::permanent("medium error")));
    }
}
