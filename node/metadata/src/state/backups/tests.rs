//! The jobs' commands, applied to the real metadata.

mod evidence;
mod verification;

use uuid::Uuid;

use super::*;
use crate::Command;
use crate::command::LeaseVerdict;
use crate::state::snapshots::tests::{Fixture, HOUR_MS, VOLUME, at};
use crate::state::snapshots::{ScheduledRun, SnapshotCommand};

const REPOSITORY: &str = "offsite";
const DONE: JobStep = JobStep::Done {
    progress: JobProgress {
        total_bytes: 1,
        done_bytes: 1,
        transferred_bytes: 1,
    },
    warning: None,
    has_expired: false,
};

fn change(request: BackupRequest) -> Command {
    Command::Backups(BackupCommand::Change {
        request,
        placed: None,
        now: Stamp::default(),
    })
}

fn report(job: Uuid, epoch: u64, step: JobStep) -> Command {
    Command::Backups(BackupCommand::Report {
        report: JobReport {
            job,
            gateway: "a".into(),
            epoch,
            step,
        },
        now: Stamp::default(),
    })
}

fn with_repository() -> Fixture {
    let mut fixture = Fixture::new();
    let name = REPOSITORY.into();
    let location = "/backups".into();
    fixture.ok(change(BackupRequest::AddRepository {
        name,
        location,
        key_id: None,
        gateways: ["a".into()].into(),
    }));
    fixture
}

/// Takes the temporary snapshot `name`, and submits its backup.
fn submit(fixture: &mut Fixture, name: &str) -> Uuid {
    fixture.take(VOLUME, name);
    let job = Uuid::new_v5(&Uuid::nil(), name.as_bytes());
    let task = JobTask::Backup {
        snapshots: vec![at(VOLUME, name)],
        is_temporary: true,
        is_final: false,
        keep_until_unix_ms: None,
    };
    fixture.ok(change(BackupRequest::Submit {
        job,
        repository: REPOSITORY.into(),
        limit: None,
        task,
    }));
    job
}

fn run(fixture: &mut Fixture, job: Uuid, end: JobStep) {
    fixture.ok(report(job, 0, JobStep::Start));
    fixture.ok(report(job, 1, end));
}

#[test]
fn superseded_or_cancelled_attempt_cannot_commit() {
    let mut fixture = with_repository();
    let job = submit(&mut fixture, "one");
    let save = |previous: Option<&str>, next: &str| JobStep::Checkpoint {
        previous: previous.map(Into::into),
        next: next.into(),
    };
    run(&mut fixture, job, save(None, "x"));
    fixture.ok(report(job, 1, JobStep::Start));
    fixture.bench.refused(report(job, 1, save(Some("x"), "y")));
    fixture.bench.refused(report(job, 2, save(None, "y")));
    fixture.ok(report(job, 2, save(Some("x"), "y")));
    fixture.ok(change(BackupRequest::Cancel { job }));
    fixture.bench.refused(report(job, 2, DONE));
    assert!(fixture.names(VOLUME).is_empty());
}

#[test]
fn only_the_snapshot_of_the_last_good_backup_stays() {
    let mut fixture = with_repository();
    let [one, two, three] = ["one", "two", "three"].map(|name| submit(&mut fixture, name));
    assert!(
        fixture
            .bench
            .refused(report(two, 0, JobStep::Start))
            .to_string()
            .contains("waiting for job")
    );
    let request = SnapshotRequest::Delete(vec![at(VOLUME, "two")]);
    let delete = Command::Snapshots(SnapshotCommand::Change {
        request,
        id: Uuid::nil(),
        now: fixture.now,
    });
    assert!(
        fixture
            .bench
            .refused(delete)
            .to_string()
            .contains("being backed up")
    );
    run(&mut fixture, one, DONE);
    run(&mut fixture, two, DONE);
    run(
        &mut fixture,
        three,
        JobStep::Failed(JobFailure {
            kind: FailureKind::NoSpace,
            message: "full".into(),
        }),
    );
    assert_eq!(fixture.names(VOLUME), ["two"]);
    let record = &fixture.bench.machine.backups.records[0];
    assert!(record.failure.is_some() && record.last.as_ref().is_some_and(|last| last.id == two));
    fixture.ok(change(BackupRequest::RemoveRepository {
        name: REPOSITORY.into(),
    }));
    assert!(fixture.names(VOLUME).is_empty());
}

#[test]
fn deleting_a_volume_cancels_its_jobs() {
    let mut fixture = with_repository();
    let job = submit(&mut fixture, "one");
    fixture
        .bench
        .refused(change(BackupRequest::RemoveRepository {
            name: REPOSITORY.into(),
        }));
    fixture.ask(SnapshotRequest::DeleteVolume { volume: VOLUME });
    assert_eq!(
        fixture.bench.machine.backups.job(job).unwrap().state,
        JobState::Cancelled
    );
}

#[test]
fn newer_scheduled_backup_replaces_a_waiting_one_but_not_a_running_one() {
    let mut fixture = with_repository();
    let plan = Schedule {
        every_ms: HOUR_MS,
        keep_last: 1,
        ..Schedule::default()
    };
    fixture.ok(change(BackupRequest::SetSchedule {
        volumes: vec![VOLUME],
        repository: Some(REPOSITORY.into()),
        limit: None,
    }));
    fixture.ask(SnapshotRequest::SetSchedule {
        volumes: vec![VOLUME],
        schedule: Some(plan),
    });
    fixture.open(VOLUME);
    for hour in 0..3 {
        let known = fixture.info(VOLUME).snapshots.schedule.clone().unwrap();
        let now = fixture.now;
        let schedule = known.id;
        let after_unix_ms = known.slot_unix_ms;
        let run = ScheduledRun {
            schedule,
            after_unix_ms,
            slot_unix_ms: now.unix_ms,
            obstacle: None,
            now,
        };
        fixture.ok(Command::Snapshots(SnapshotCommand::RunSchedule(run)));
        fixture.seal(VOLUME);
        if hour == 0 {
            fixture.ok(report(
                fixture.bench.machine.backups.jobs[0].id,
                0,
                JobStep::Start,
            ));
        }
        fixture.pass(HOUR_MS);
    }
    let names = fixture.names(VOLUME);
    let jobs = &fixture.bench.machine.backups.jobs;
    let held: Vec<&String> = jobs
        .iter()
        .map(|job| &job.work.snapshots()[0].name)
        .collect();
    assert_eq!(held, [&names[0], &names[2]]);
}

fn state(fixture: &Fixture) -> &Backups {
    &fixture.bench.machine.backups
}

fn export() -> Command {
    Command::ExportVolume {
        volume: VOLUME,
        gateway: Some("a".into()),
    }
}

/// Demotes the volume. Returns its final backup, and its follower, which is at epoch 1.
fn demoted() -> (Fixture, Uuid, Uuid) {
    let mut fixture = with_repository();
    fixture.take(VOLUME, "final");
    fixture.ok(change(BackupRequest::Demote {
        volumes: vec![VOLUME],
        repository: REPOSITORY.into(),
    }));
    let job = Uuid::from_u128(1);
    let task = JobTask::Backup {
        snapshots: vec![at(VOLUME, "final")],
        is_temporary: true,
        is_final: true,
        keep_until_unix_ms: None,
    };
    fixture.ok(change(BackupRequest::Submit {
        job,
        repository: REPOSITORY.into(),
        limit: None,
        task,
    }));
    run(&mut fixture, job, DONE);
    let follower = state(&fixture).writer_of(VOLUME).unwrap().id;
    fixture.ok(report(follower, 0, JobStep::Start));
    (fixture, job, follower)
}

fn update(id: u128) -> JobStep {
    JobStep::Update(vec![BackupRef {
        cluster: Default::default(),
        id: Uuid::from_u128(id),
        index: 0,
        name: "db@1".into(),
    }])
}

fn open_as(fixture: &Fixture, client: &str) -> Command {
    let verdict = LeaseVerdict {
        term: 1,
        epoch: fixture.info(VOLUME).session.epoch,
        ended: true,
    };
    Command::OpenSession {
        volume: VOLUME,
        gateway: client.into(),
        take_over: false,
        verdict,
    }
}

#[test]
fn only_the_current_attempt_of_its_follower_writes_a_standby() {
    let (mut fixture, _, follower) = demoted();
    assert!(
        fixture
            .bench
            .refused(export())
            .to_string()
            .contains("is a standby")
    );
    fixture.bench.refused(open_as(&fixture, "tool.1@host"));
    let first = state(&fixture).job(follower).unwrap().client_name();
    fixture.ok(open_as(&fixture, &first));
    fixture.ok(report(follower, 1, JobStep::Start));
    assert_eq!(fixture.info(VOLUME).session.owner(), None);
    fixture.bench.refused(open_as(&fixture, &first));
}

#[test]
fn abandoned_update_makes_the_next_one_compare_everything() {
    let (mut fixture, _, follower) = demoted();
    let base = |fixture: &Fixture| state(fixture).standbys[0].base;
    fixture.ok(report(follower, 1, update(7)));
    fixture.ok(report(
        follower,
        1,
        JobStep::Checkpoint {
            previous: None,
            next: "0 4096".into(),
        },
    ));
    fixture.ok(report(follower, 1, update(7)));
    assert!(
        base(&fixture) == StandbyBase::Applied
            && state(&fixture).job(follower).unwrap().checkpoint.is_some()
    );
    fixture.ok(report(follower, 1, update(8)));
    assert!(
        base(&fixture) == StandbyBase::Unknown
            && state(&fixture).job(follower).unwrap().checkpoint.is_none()
    );
}

#[test]
fn promotion_rolls_back_an_unfinished_update_and_stops_the_follower() {
    let (mut fixture, backup, follower) = demoted();
    fixture.ok(report(follower, 1, update(7)));
    let client = state(&fixture).job(follower).unwrap().client_name();
    fixture.ok(open_as(&fixture, &client));
    let job = Uuid::from_u128(2);
    let promote = |applied| {
        change(BackupRequest::Promote {
            volume: VOLUME,
            applied: Some(applied),
            promotion: 1,
            job,
        })
    };
    fixture.bench.refused(promote(Uuid::from_u128(7)));
    fixture.ok(promote(backup));
    let catalogue = fixture.bench.machine.catalogue(VOLUME).unwrap();
    assert_eq!(
        catalogue.head().parent,
        Some(catalogue.named("final").unwrap().0.id())
    );
    assert_eq!(
        state(&fixture).lineage(VOLUME),
        Lineage {
            first: VOLUME,
            promotion: 1
        }
    );
    assert_eq!(
        state(&fixture).job(job).unwrap().work.snapshots()[0].name,
        "final"
    );
    fixture
        .bench
        .refused(report(follower, 1, JobStep::Snapshot));
    fixture.ok(export());
}

#[test]
fn recovered_cluster_resumes_no_follower() {
    let (mut fixture, ..) = demoted();
    fixture.bench.machine.recover_backups();
    assert_eq!(state(&fixture).active_jobs().count(), 0);
    assert_eq!(state(&fixture).standbys[0].base, StandbyBase::Unknown);
}
