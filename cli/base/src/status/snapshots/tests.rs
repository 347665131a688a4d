use proto_base::catalogue::{Origin, Pending};
use proto_base::id::{Generation, VolumeId};
use uuid::Uuid;

use super::*;
use crate::status::tests::{finds, status};
use crate::status::{json_with, judge, summary, summary_with, text_with};

const MIB: u64 = 1 << 20;

/// Volume `tank` of 1 GiB has two snapshots.
fn snapshotted() -> ClusterStatus {
    let mut status = status();
    status.view.volumes[0].snapshots = VolumeSnapshots {
        count: 2,
        layers: 2,
        ..Default::default()
    };
    status
}

fn close(status: &mut ClusterStatus) {
    let volume = &mut status.view.volumes[0];
    volume.export = None;
    volume.session.state = SessionState::Closed {
        gateway: "gateway-1".into(),
        clean: true,
    };
    status.sessions.clear();
}

fn has(status: &ClusterStatus, code: ReasonCode) -> bool {
    crate::status::health::examine(status)
        .findings
        .iter()
        .any(|finding| finding.reason.code == code)
}

/// The areas of `tank`, which use 1, 2 and 3 MiB.
fn areas(is_full: bool) -> Areas {
    let area = |n: u64| {
        (
            ReplicaId(Uuid::from_u128(n.into())),
            Area {
                data_bytes: 0,
                used_bytes: n * MIB,
                is_full: is_full && n == 2,
                sweep_lacks_space: false,
            },
        )
    };
    Areas {
        known: (1..=3).map(area).collect(),
        unanswered: Vec::new(),
    }
}

#[test]
fn a_pool_with_snapshots_warns_before_it_degrades() {
    let with_free = |mut status: ClusterStatus, capacity: u64, free: u64| {
        let name = "pool-1".into();
        let kind = "lvm".into();
        let path = "vg".into();
        let capacity = capacity * MIB;
        let free = free * MIB;
        status.view.pools = vec![Pool {
            node: NodeId(2),
            name,
            kind,
            path,
            capacity,
            free,
            detail: None,
        }];
        status
    };
    let is_low = |status: ClusterStatus| has(&status, ReasonCode::SnapshotSpaceLow);
    assert!(!is_low(with_free(snapshotted(), 2_000, 400)));
    assert!(
        !is_low(with_free(status(), 2_000, 0)),
        "a thick group without snapshots may be full"
    );
    assert!(
        !is_low(with_free(snapshotted(), 1 << 20, 1_100)),
        "the whole volume still fits"
    );
    finds(
        &with_free(snapshotted(), 2_000, 200),
        Health::Healthy,
        &["pool-1 of node-2", "snapshots of tank", "200 MiB"],
    );
    finds(
        &with_free(snapshotted(), 2_000, 50),
        Health::Degraded,
        &["running out of space"],
    );
}

#[test]
fn every_view_has_the_count_and_the_space_of_one_copy() {
    let status = snapshotted();
    assert!(summary_with(&status, &areas(false)).contains("snapshots: 2 of tank (3 MiB)"));
    assert!(
        summary(&status).contains("snapshots: 2 of tank\n"),
        "unknown space is not zero"
    );
    assert!(text_with(&status, &areas(false)).contains("SNAPSHOTS"));
    let json = json_with(&status, &areas(false));
    assert_eq!(
        (&json["health"], &json["snapshots"][0]["bytes"]),
        (&json!("HEALTHY"), &json!(3 * MIB))
    );
}

#[test]
fn a_deletion_that_waits_for_space_shows_after_the_last_snapshot_is_gone() {
    let replica = ReplicaId(Uuid::from_u128(2));
    let samples = [ReplicaSample {
        replica,
        sweep_lacks_space: true,
        ..Default::default()
    }];
    let finding = &json_with(&status(), &samples.iter().collect())["findings"][0];
    assert_eq!(
        (&finding["code"], &finding["health"]),
        (&json!("snapshot-space-low"), &json!("HEALTHY"))
    );
    assert!(
        finding["cause"]
            .as_str()
            .unwrap()
            .contains("in node-2/pool-1 "),
        "{finding}"
    );
}

#[test]
fn a_full_area_names_its_pool() {
    let finding = &json_with(&snapshotted(), &areas(true))["findings"][0];
    assert_eq!(
        (&finding["code"], &finding["health"]),
        (&json!("snapshot-space-full"), &json!("DEGRADED"))
    );
    assert!(
        finding["cause"]
            .as_str()
            .unwrap()
            .contains("in node-2/pool-1,"),
        "{finding}"
    );
}

#[test]
fn a_missed_schedule_is_reported_with_its_cause_until_the_next_snapshot() {
    let with = |change: fn(&mut VolumeSchedule)| {
        let mut status = snapshotted();
        let mut schedule = VolumeSchedule {
            id: Uuid::nil(),
            plan: Schedule {
                every_ms: 10_000,
                keep_last: 1,
                ..Default::default()
            },
            slot_unix_ms: 99_000,
            is_taken: false,
            last_unix_ms: Some(10_000),
            failure: None,
            missed: 1,
            last_miss: Some(Miss {
                unix_ms: 89_000,
                cause: "no room\x1b[2J".into(),
            }),
        };
        change(&mut schedule);
        status.view.volumes[0].snapshots.schedule = Some(schedule);
        status
    };
    finds(
        &with(|_| {}),
        Health::Degraded,
        &["tank has missed a scheduled snapshot: no room"],
    );
    assert!(!summary(&with(|_| {})).contains('\x1b'));
    assert!(!has(
        &with(|it| it.last_unix_ms = Some(90_000)),
        ReasonCode::ScheduleMissed
    ));
    assert!(!has(
        &with(|it| (it.last_miss, it.failure) = (None, Some("busy".into()))),
        ReasonCode::ScheduleMissed
    ));
    let late = with(|it| {
        (it.last_miss, it.failure, it.slot_unix_ms) = (None, Some("busy".into()), 20_000)
    });
    finds(&late, Health::Degraded, &["snapshot: busy"]);
}

#[test]
fn damaged_snapshots_and_origins_degrade_the_health() {
    let mut status = snapshotted();
    let snapshots = &mut status.view.volumes[0].snapshots;
    snapshots.origin = Some(Origin {
        volume: VolumeId(Uuid::nil()),
        layer: Generation(0),
        size: MIB,
        flatten: false,
    });
    snapshots.damaged = 1;
    snapshots.origin_damaged = true;
    finds(
        &status,
        Health::Degraded,
        &["has 1 damaged snapshot", "can read only its own writes"],
    );
}

#[test]
fn a_pending_change_is_a_finding_only_if_no_gateway_can_complete_it() {
    let mut status = snapshotted();
    close(&mut status);
    let work = Work::Rollback {
        layer: Generation(1),
    };
    status.view.volumes[0].snapshots.pending = Some(Pending { version: 3, work });
    assert!(!has(&status, ReasonCode::SnapshotPending));
    status.gateways[0].heard_unix_ms = Some(1);
    finds(
        &status,
        Health::Degraded,
        &["tank cannot complete a rollback: no gateway is up"],
    );
}

#[test]
fn a_caretaker_that_is_opening_is_healthy_unless_it_takes_long() {
    let mut status = snapshotted();
    let volume = &mut status.view.volumes[0];
    volume.export = None;
    volume.healing.maintenance_epoch = Some(volume.session.epoch);
    let opening = |since_unix_ms| {
        let mut status = status.clone();
        let mirror = &mut status.sessions[0].report.mirrors[0];
        mirror.waiting = Some("opening".into());
        mirror.waiting_code = Some(ReasonCode::MirrorOpening);
        for replica in &mut mirror.replicas {
            replica.condition = ReplicaCondition::Missing;
            replica.code = Some(ReasonCode::NotReached);
            replica.since_unix_ms = since_unix_ms;
        }
        judge(&status).health
    };
    assert_eq!(
        [opening(99_900), opening(50_000)],
        [Health::Healthy, Health::Waiting]
    );
    status.sessions.clear();
    assert_eq!(judge(&status).health, Health::Healthy);
}

#[test]
fn a_volume_that_is_kept_for_its_clones_is_not_counted_as_a_volume() {
    let mut status = status();
    close(&mut status);
    status.view.volumes[0].lifecycle.hidden = true;
    status.view.volumes[0].snapshots = VolumeSnapshots {
        layers: 1,
        clones: 2,
        ..Default::default()
    };
    let shown = summary(&status);
    assert!(
        shown.contains("1 GiB, deleted, and kept for 2 clones") && !shown.contains("not exported"),
        "{shown}"
    );
}
