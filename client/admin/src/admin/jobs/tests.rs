use proto_base::id::{ClusterId, NodeId};
use proto_cluster::cluster::*;
use uuid::Uuid;

use super::{Cancellation, IfEnded, JobId, ListedJob, plan};
use crate::admin::tests::cluster;
use crate::admin::{Error, ErrorKind, Estimator, JobRequest, Remaining};

/// Finds one replica left for each goal.
struct OneEach;

impl Estimator for OneEach {
    fn of_goals(&self, _: &ClusterStatus, goals: &[Goal]) -> Option<Remaining> {
        let summary = format!("{} to go", goals.len());
        Some(Remaining {
            replicas: goals.len(),
            done: 0.5,
            eta_ms: Some(9),
            is_waiting: false,
            summary,
        })
    }

    fn of_resize(&self, status: &ClusterStatus, volume: &VolumeInfo) -> Remaining {
        self.of_replica_count(status, volume)
    }

    fn of_replica_count(&self, status: &ClusterStatus, _: &VolumeInfo) -> Remaining {
        self.of_goals(status, &[Goal::Rebalance]).unwrap()
    }
}

fn id(text: &str) -> JobId {
    JobId::parse(text).unwrap()
}

fn listed(status: &ClusterStatus) -> Vec<String> {
    ListedJob::with_history(status, &OneEach)
        .iter()
        .map(|job| format!("{} {}", job.id, job.state.word()))
        .collect()
}

fn start(status: &mut ClusterStatus, goal: Goal, started_unix_ms: u64) {
    status.view.healing.jobs.push(Job {
        goal,
        started_unix_ms,
        total_bytes: 0,
    });
}

fn node(id: u64) -> Place {
    Place {
        node: NodeId(id),
        pool: None,
    }
}

/// Returns the job's id.
fn submit(status: &mut ClusterStatus, work: JobWork, state: JobState) -> JobId {
    let id = Uuid::from_u128(0xabcd << 112);
    status.view.backups.jobs.push(BackupJob {
        id,
        repository: "offsite".into(),
        work,
        limit: None,
        state,
        epoch: 0,
        gateway: None,
        checkpoint: None,
        progress: JobProgress::default(),
        failure: None,
        warning: None,
        created_unix_ms: 0,
        updated_unix_ms: 0,
    });
    JobId::Repository(short_id(id))
}

fn prune() -> JobWork {
    JobWork::Prune {
        cluster: ClusterId::default(),
        delete: None,
        force: false,
    }
}

/// The advice with which the cancellation is refused.
fn refusal(status: &ClusterStatus, text: &str) -> Error {
    let error = plan(status, &id(text), IfEnded::Refuse).unwrap_err();
    assert_eq!(error.kind, ErrorKind::WrongState);
    error
}

#[test]
fn ids_are_read_as_they_are_written() {
    for text in [
        "drain:a",
        "drain:a:b",
        "rebalance",
        "move:v",
        "replicas:v",
        "resize:v",
        "flatten:v",
        "import:v",
        "enable-tls",
        "backup:12ab",
    ] {
        assert_eq!(id(text).to_string(), text);
    }
    for text in ["", "drain", "12ab", "rebalance:a", "move:a:b"] {
        assert_eq!(JobId::parse(text), None, "{text}");
    }
}

#[test]
fn drain_is_listed_after_the_history_of_repositories() {
    let mut status = cluster(&[]);
    assert!(listed(&status).is_empty());
    start(
        &mut status,
        Goal::Drain {
            from: node(4),
            to: None,
        },
        5,
    );
    let ended = submit(&mut status, prune(), JobState::Done);
    assert_eq!(
        listed(&status),
        [format!("{ended} done"), "drain:node-4 running".to_owned()]
    );
    assert_eq!(JobId::all(&status), [id("drain:node-4")]);
    let request = JobRequest::DrainNode {
        node: "node-4".into(),
    };
    assert_eq!(
        plan(&status, &id("drain:node-4"), IfEnded::Refuse),
        Ok(Cancellation::Scheduler(request))
    );
}

#[test]
fn moves_of_one_volume_are_one_job() {
    let mut status = cluster(&[]);
    for (at, started_unix_ms) in [(0, 7), (1, 5)] {
        let replica = status.view.volumes[0].mirrors[0].replicas[at].id;
        start(
            &mut status,
            Goal::Move {
                replica,
                to: node(4),
            },
            started_unix_ms,
        );
    }
    assert_eq!(listed(&status), ["move:tank running"]);
    let job = ListedJob::of(&status, &id("move:tank"), &OneEach).unwrap();
    assert_eq!(
        (job.summary.as_str(), job.started_unix_ms, job.cancellable),
        ("2 to go", Some(5), true)
    );
}

#[test]
fn cancelling_an_ended_job_is_refused_only_on_request() {
    let mut status = cluster(&[]);
    assert_eq!(
        plan(&status, &JobId::Rebalance, IfEnded::Refuse)
            .unwrap_err()
            .kind,
        ErrorKind::NotFound
    );
    assert_eq!(
        plan(&status, &JobId::Rebalance, IfEnded::Succeed),
        Ok(Cancellation::Scheduler(JobRequest::Rebalance))
    );
    let ended = submit(&mut status, prune(), JobState::Done);
    assert_eq!(
        plan(&status, &ended, IfEnded::Succeed),
        Ok(Cancellation::Nothing)
    );
    assert!(matches!(
        plan(&status, &ended, IfEnded::Refuse),
        Ok(Cancellation::Repository(_))
    ));
}

#[test]
fn change_of_the_replica_count_names_the_command_that_reverses_it() {
    let mut status = cluster(&[]);
    status.view.volumes[0].replicas = 2;
    assert_eq!(listed(&status), ["replicas:tank running"]);
    assert!(
        refusal(&status, "replicas:tank")
            .next
            .unwrap()
            .contains("number of replicas")
    );
}

#[test]
fn import_runs_while_it_borrows_its_volume_and_waits_afterwards() {
    let mut status = cluster(&[]);
    status.view.volumes[0].lifecycle.claim = Some("cluster.7@host".into());
    assert!(
        listed(&status).is_empty(),
        "a program that only reads is no import"
    );
    status.view.volumes[0].lifecycle.import_incomplete = true;
    assert_eq!(listed(&status), ["import:tank running"]);
    assert!(
        refusal(&status, "import:tank")
            .next
            .unwrap()
            .contains("cluster.7@host")
    );
    status.view.volumes[0].lifecycle.claim = None;
    assert_eq!(listed(&status), ["import:tank waiting"]);
    assert_eq!(
        refusal(&status, "import:tank").step,
        Some(NextStep::CompleteVolume)
    );
    let job = ListedJob::of(&status, &id("import:tank"), &OneEach).unwrap();
    assert_eq!(
        job.summary_in(|step| format!("{step:?}")),
        "it did not finish; CompleteVolume"
    );
}

#[test]
fn volume_that_a_repository_job_has_left_incomplete_is_no_import() {
    for state in [JobState::Running, JobState::Failed] {
        let mut status = cluster(&[]);
        status.view.volumes[0].lifecycle.import_incomplete = true;
        let volumes = vec![status.view.volumes[0].id];
        submit(&mut status, JobWork::Follow { volumes }, state);
        assert!(
            !JobId::all(&status).contains(&id("import:tank")),
            "{state:?}"
        );
    }
}

#[test]
fn switch_to_tls_is_a_job_until_the_cluster_requires_tls() {
    let mut status = cluster(&[]);
    assert_eq!(ListedJob::of(&status, &JobId::EnableTls, &OneEach), None);
    status.view.security.admins.push("host-1".into());
    assert_eq!(listed(&status), ["enable-tls waiting"]);
    assert_eq!(
        ListedJob::of(&status, &JobId::EnableTls, &OneEach)
            .unwrap()
            .step,
        Some(NextStep::EnableTls)
    );
    assert_eq!(
        refusal(&status, "enable-tls").step,
        Some(NextStep::EnableTls)
    );
    status.view.security.secure = true;
    assert!(listed(&status).is_empty());
    assert_eq!(
        ListedJob::of(&status, &JobId::EnableTls, &OneEach)
            .unwrap()
            .state,
        JobState::Done
    );
}
