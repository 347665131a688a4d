use proto_base::id::Generation;
use proto_cluster::cluster::{self, *};
use proto_cluster::level::{FeatureLevel, Software};
use uuid::Uuid;

use crate::status::tests::{finds, status};
use crate::status::{Health, as_json, judge, summary};

const HOUR_MS: u64 = 3_600_000;

fn held(status: &ClusterStatus, age_ms: u64) -> HeldSnapshot {
    let volume = status.view.volumes[0].id;
    let unix_ms = status.now_unix_ms - age_ms;
    HeldSnapshot {
        volume,
        name: "auto".into(),
        layer: Generation(1),
        size: 1 << 30,
        unix_ms,
        is_temporary: false,
    }
}

/// A cluster with repository `offsite`, whose clock has run for 100 hours.
fn with_repository() -> ClusterStatus {
    let mut status = status();
    status.now_unix_ms += 100 * HOUR_MS;
    for it in status.gateways.iter_mut() {
        it.heard_unix_ms = Some(status.now_unix_ms);
    }
    for it in status.sessions.iter_mut() {
        it.heard_unix_ms = status.now_unix_ms;
    }
    let repository = RepositoryInfo {
        gateways: ["gateway-1".to_owned()].into(),
        ..Default::default()
    };
    status
        .view
        .backups
        .repositories
        .insert("offsite".into(), repository);
    status
}

fn offsite(status: &mut ClusterStatus) -> &mut RepositoryInfo {
    status.view.backups.repositories.get_mut("offsite").unwrap()
}

/// Volume `tank` is backed up every hour.
fn scheduled(age_ms: Option<u64>) -> ClusterStatus {
    let mut status = with_repository();
    let when_full = WhenFull::Refuse;
    status.view.volumes[0].snapshots.schedule = Some(VolumeSchedule {
        id: Uuid::nil(),
        plan: Schedule {
            every_ms: HOUR_MS,
            keep_last: 1,
            keep_hourly: 0,
            keep_daily: 0,
            keep_weekly: 0,
            when_full,
        },
        slot_unix_ms: status.now_unix_ms,
        is_taken: true,
        last_unix_ms: Some(status.now_unix_ms),
        failure: None,
        missed: 0,
        last_miss: None,
    });
    let record = BackupRecord {
        schedule: Some(BackupSchedule {
            since_unix_ms: 0,
            limit: None,
        }),
        last: age_ms.map(|age_ms| LastBackup {
            id: Uuid::nil(),
            snapshot: held(&status, age_ms),
        }),
        ..BackupRecord::new(status.view.volumes[0].id, "offsite".into())
    };
    status.view.backups.records.push(record);
    status
}

fn running(work: JobWork) -> BackupJob {
    BackupJob {
        id: Uuid::nil(),
        repository: "offsite".into(),
        work,
        limit: None,
        state: JobState::Running,
        epoch: 1,
        gateway: Some("gateway-1".into()),
        checkpoint: None,
        progress: JobProgress::default(),
        failure: None,
        warning: None,
        created_unix_ms: 0,
        updated_unix_ms: 0,
    }
}

#[test]
fn a_backup_is_late_after_two_intervals() {
    let recent = scheduled(Some(2 * HOUR_MS));
    assert_eq!(judge(&recent).health, Health::Healthy);
    assert!(
        summary(&recent).contains("backed up to offsite 2 h"),
        "{}",
        summary(&recent)
    );
    assert_eq!(as_json(&recent)["backups"][0]["age_ms"], 2 * HOUR_MS);
    finds(
        &scheduled(Some(3 * HOUR_MS)),
        Health::Degraded,
        &["tank has no recent backup in offsite"],
    );
    finds(&scheduled(None), Health::Degraded, &["no recent backup"]);
}

#[test]
fn a_long_first_backup_is_reported_only_if_it_fails() {
    let mut status = scheduled(None);
    let work = JobWork::Backup {
        snapshots: vec![held(&status, 0)],
        scheduled: true,
        is_final: false,
        keep_until_unix_ms: None,
    };
    status.view.backups.jobs.push(running(work));
    assert_eq!(judge(&status).health, Health::Healthy);
    let failure = JobFailure {
        kind: FailureKind::Unavailable,
        message: "connection refused".into(),
    };
    status.view.backups.jobs[0].failure = Some(failure);
    finds(
        &status,
        Health::Degraded,
        &["cannot be backed up to offsite: connection refused"],
    );
}

#[test]
fn backups_show_their_time_left_only_if_all_have_advanced() {
    let mut status = scheduled(None);
    let starting = running(JobWork::Backup {
        snapshots: vec![held(&status, 0)],
        scheduled: true,
        is_final: false,
        keep_until_unix_ms: None,
    });
    let mut advanced = starting.clone();
    advanced.created_unix_ms = status.now_unix_ms - 10_000;
    advanced.progress.total_bytes = 400;
    advanced.progress.done_bytes = 100;
    status.view.backups.jobs.push(advanced);
    assert!(summary(&status).contains("1 job in progress, 30 s left"));
    status.view.backups.jobs.push(starting);
    assert!(!summary(&status).contains("s left"));
}

#[test]
fn a_superseded_primary_is_told_to_follow() {
    let mut status = scheduled(Some(0));
    status.view.backups.records[0].failure = Some(JobFailure {
        kind: FailureKind::Promoted,
        message: "lost".into(),
    });
    finds(
        &status,
        Health::Degraded,
        &["no longer the primary", "follow-volume offsite/tank tank"],
    );
    finds(
        &status,
        Health::Degraded,
        &["if it was discarded, run `cluster promote-volume --force tank`"],
    );
}

/// Volume `tank` follows `offsite/db`.
fn standby(age_ms: u64, is_final: bool) -> ClusterStatus {
    let mut status = with_repository();
    let volume = status.view.volumes[0].id;
    let snapshot = held(&status, age_ms);
    let backup = BackupRef {
        cluster: status.view.id,
        id: Uuid::nil(),
        index: 0,
        name: "db@0".into(),
    };
    let primary = (volume, Generation(1));
    let unix_ms = snapshot.unix_ms;
    let applied = Some(AppliedBackup {
        backup,
        promotion: 0,
        primary,
        is_final,
        unix_ms,
        snapshot,
    });
    status.view.backups.standbys.push(cluster::Standby {
        repository: "offsite".into(),
        members: vec![StandbyVolume {
            volume,
            source: "db".into(),
            applied,
            target: None,
        }],
        is_demoting: false,
        base: StandbyBase::Applied,
        schedule: None,
        schedule_limit: None,
        max_lag_ms: None,
    });
    status.view.backups.jobs.push(running(JobWork::Follow {
        volumes: vec![volume],
    }));
    status
}

/// Clusters with a scheduled backup, a standby and a restore.
pub(crate) fn examples() -> [ClusterStatus; 3] {
    let mut restoring = with_repository();
    let backup = BackupRef {
        cluster: restoring.view.id,
        id: Uuid::nil(),
        index: 0,
        name: "db@0".into(),
    };
    let work = JobWork::Restore {
        backup,
        volume: restoring.view.volumes[0].id,
        gateways: Vec::new(),
        drill: None,
    };
    restoring.view.backups.jobs.push(running(work));
    let mut proven = scheduled(Some(HOUR_MS));
    let mut following = standby(HOUR_MS, false);
    let now_unix_ms = proven.now_unix_ms;
    proven.view.backups.records[0].proof = Some(RestoreProof {
        backup: Uuid::nil(),
        unix_ms: now_unix_ms - HOUR_MS,
    });
    offsite(&mut proven).verification.done_unix_ms = Some(now_unix_ms);
    following.view.backups.standbys[0].max_lag_ms = Some(2 * HOUR_MS);
    [proven, following, restoring]
}

#[test]
fn a_standby_lags_unless_its_backup_is_final() {
    assert_eq!(
        as_json(&standby(HOUR_MS, false))["standbys"][0]["lag_ms"],
        HOUR_MS
    );
    assert_eq!(
        judge(&standby(30 * HOUR_MS, true)).why,
        Vec::<String>::new()
    );
    finds(
        &standby(30 * HOUR_MS, false),
        Health::Healthy,
        &["falling behind"],
    );
    let mut stopped = standby(0, false);
    stopped.view.backups.jobs.clear();
    finds(
        &stopped,
        Health::Degraded,
        &["no job updates it", "follow-volume offsite/db tank"],
    );
}

#[test]
fn a_standby_with_nothing_that_it_can_apply_degrades_the_cluster() {
    let mut status = standby(0, false);
    status.view.backups.jobs[0].failure = Some(JobFailure {
        kind: FailureKind::Behind,
        message: "replaced".into(),
    });
    finds(
        &status,
        Health::Degraded,
        &["falling behind: replaced", "list-backups offsite"],
    );
}

fn failed(work: JobWork, kind: FailureKind) -> BackupJob {
    let failure = Some(JobFailure {
        kind,
        message: "a pack is missing".into(),
    });
    BackupJob {
        state: JobState::Failed,
        failure,
        ..running(work)
    }
}

#[test]
fn below_level_5_a_failed_pruning_is_reported_until_one_succeeds() {
    for (kind, health) in [
        (FailureKind::Damaged, Health::Degraded),
        (FailureKind::Denied, Health::Healthy),
    ] {
        let mut status = with_repository();
        status.view.feature_level = FeatureLevel::BACKUPS;
        let work = JobWork::Prune {
            cluster: status.view.id,
            delete: None,
            force: false,
        };
        status
            .view
            .backups
            .jobs
            .extend([failed(work.clone(), kind), running(work)]);
        finds(
            &status,
            health,
            &[
                "pruning of repository offsite has failed: a pack",
                "prune-repository offsite",
            ],
        );
        status.view.backups.jobs[1].state = JobState::Done;
        assert_eq!(judge(&status).why, Vec::<String>::new());
    }
}

#[test]
fn below_level_5_a_damaged_backup_does_not_count_until_it_is_replaced_or_verified() {
    let mut status = scheduled(Some(HOUR_MS));
    status.view.feature_level = FeatureLevel::BACKUPS;
    let backup = BackupRef {
        cluster: status.view.id,
        id: Uuid::nil(),
        index: 0,
        name: "tank@0".into(),
    };
    let work = JobWork::Verify { backup };
    status
        .view
        .backups
        .jobs
        .push(failed(work.clone(), FailureKind::Denied));
    assert_eq!(judge(&status).health, Health::Healthy);
    status
        .view
        .backups
        .jobs
        .push(failed(work.clone(), FailureKind::Damaged));
    finds(
        &status,
        Health::Degraded,
        &[
            "tank@000000000000 is damaged",
            "backup-volume tank --to offsite",
        ],
    );
    assert!(as_json(&status)["backups"][0]["age_ms"].is_null());
    assert!(
        !summary(&status).contains("backed up to"),
        "{}",
        summary(&status)
    );

    status.view.backups.records[0].last.as_mut().unwrap().id = Uuid::from_u128(1);
    assert_eq!(judge(&status).health, Health::Healthy);
    status.view.backups.records[0].last.as_mut().unwrap().id = Uuid::nil();
    status.view.backups.jobs.push(BackupJob {
        state: JobState::Done,
        ..running(work)
    });
    assert_eq!(judge(&status).health, Health::Healthy);
}

#[test]
fn marks_need_no_job() {
    let mut status = scheduled(Some(HOUR_MS));
    offsite(&mut status).marks.damaged.push((Uuid::nil(), 1));
    finds(
        &status,
        Health::Degraded,
        &["tank needs a new backup in offsite"],
    );
    status.view.backups.records[0].last.as_mut().unwrap().id = Uuid::max();
    finds(
        &status,
        Health::Healthy,
        &[
            "repository offsite has 1 damaged backup",
            "list-backups offsite",
        ],
    );
    let failure = JobFailure {
        kind: FailureKind::Damaged,
        message: "a pack is missing".into(),
    };
    offsite(&mut status).marks = RepositoryMarks {
        damaged: Vec::new(),
        pruning: Some((0, failure)),
    };
    finds(
        &status,
        Health::Degraded,
        &["pruning of repository offsite has failed: a pack"],
    );
}

#[test]
fn status_says_when_a_volume_was_proven_restorable_and_why_its_drill_fails() {
    assert!(summary(&scheduled(Some(0))).contains("not proven restorable yet"));
    let [mut status, ..] = examples();
    assert!(
        summary(&status).contains(", proven restorable 1 h"),
        "{}",
        summary(&status)
    );
    assert_eq!(as_json(&status)["backups"][0]["proven_age_ms"], HOUR_MS);
    status.view.backups.records[0].drill = Some(LastDrill {
        unix_ms: 0,
        failure: Some("no room".into()),
    });
    finds(
        &status,
        Health::Healthy,
        &[
            "restore drill from offsite: no room",
            "drill restore tank --from offsite",
        ],
    );
}

#[test]
fn a_verification_that_is_late_fails_or_has_no_able_gateway_is_a_warning() {
    let mut status = with_repository();
    let now_unix_ms = status.now_unix_ms;
    offsite(&mut status).verification.since_unix_ms = Some(now_unix_ms - 48 * HOUR_MS);
    assert_eq!(judge(&status).why, Vec::<String>::new());
    offsite(&mut status).verification.since_unix_ms = Some(now_unix_ms - 49 * HOUR_MS);
    finds(
        &status,
        Health::Healthy,
        &[
            "verification of repository offsite",
            "more than two intervals",
        ],
    );
    offsite(&mut status).verification.failure = Some(JobFailure {
        kind: FailureKind::Denied,
        message: "denied".into(),
    });
    finds(&status, Health::Healthy, &["does not complete: denied"]);

    let round = VerificationState::default().next_round();
    status
        .view
        .backups
        .jobs
        .push(running(JobWork::VerifyRepository { round }));
    let old = Software {
        level: FeatureLevel::BACKUPS,
        version: "0.4.0".into(),
    };
    for gateway in status.gateways.iter_mut() {
        gateway.software = Some(old.clone());
    }
    finds(&status, Health::Healthy, &["supports feature level 5"]);
}

#[test]
fn a_standbys_own_threshold_replaces_the_default() {
    let with_threshold = |age_ms: u64, max_lag_ms: u64| {
        let mut status = standby(age_ms, false);
        status.view.backups.standbys[0].max_lag_ms = Some(max_lag_ms);
        status
    };
    finds(
        &with_threshold(2 * HOUR_MS, HOUR_MS),
        Health::Degraded,
        &["its lag exceeds 1 h"],
    );
    assert_eq!(
        judge(&with_threshold(30 * HOUR_MS, 48 * HOUR_MS)).why,
        Vec::<String>::new()
    );
}

#[test]
fn no_backup_verdict_is_good_without_its_evidence() {
    type Fault = fn(&mut BackupRecord);
    let faults: [(Fault, &str); 4] = [
        (|it| it.is_missing = true, "no repository at the location"),
        (|it| it.last = None, "no recent backup"),
        (
            |it| {
                it.last = None;
                it.schedule = None;
                it.failure = Some(JobFailure {
                    kind: FailureKind::NotFound,
                    message: "vanished".into(),
                });
            },
            "no confirmed backup",
        ),
        (
            |it| it.last.as_mut().unwrap().snapshot.unix_ms += 9 * HOUR_MS,
            "dated in the future",
        ),
    ];
    for (fault, words) in faults {
        let [mut status, ..] = examples();
        fault(&mut status.view.backups.records[0]);
        finds(&status, Health::Degraded, &[words]);
        assert!(
            as_json(&status)["backups"][0]["age_ms"].is_null(),
            "{words}"
        );
        assert!(!summary(&status).contains("backed up to"), "{words}");
    }
}

#[test]
fn a_date_in_the_future_proves_no_restore_verification_or_lag() {
    let [mut status, mut following, _] = examples();
    let future = status.now_unix_ms + HOUR_MS;
    status.view.backups.records[0]
        .proof
        .as_mut()
        .unwrap()
        .unix_ms = future;
    assert!(as_json(&status)["backups"][0]["proven_unix_ms"].is_null());
    offsite(&mut status).verification.done_unix_ms = Some(future);
    finds(
        &status,
        Health::Healthy,
        &["verification of repository offsite"],
    );

    let member = &mut following.view.backups.standbys[0].members[0];
    member.applied.as_mut().unwrap().unix_ms = future;
    finds(&following, Health::Degraded, &["its lag is unknown"]);
    assert!(as_json(&following)["standbys"][0]["lag_ms"].is_null());
}

#[test]
fn a_standby_whose_gateway_is_silent_is_not_following() {
    let mut status = standby(0, false);
    for gateway in &mut status.gateways {
        gateway.heard_unix_ms = Some(0);
    }
    assert!(as_json(&status)["standbys"][0]["failure"].is_string());
}
