use proto_base::id::*;
use proto_cluster::cluster::*;
use proto_cluster::level::{FeatureLevel, Software};

use super::*;
use crate::versions;
use serde_json::Value;
use uuid::Uuid;

pub(super) use super::example::status;

/// Asserts the health, that the findings contain `words`, and that each names a command.
#[track_caller]
pub(super) fn finds(status: &ClusterStatus, health: Health, words: &[&str]) {
    let verdict = judge(status);
    assert_eq!(verdict.health, health, "{verdict:?}");
    assert!(
        words
            .iter()
            .all(|word| verdict.why.iter().any(|why| why.contains(word))),
        "{words:?} in {verdict:?}"
    );
    assert!(
        verdict
            .why
            .iter()
            .all(|why| why.contains("; next: ") && why.contains('`')),
        "{verdict:?}"
    );
}

fn lose_replica(status: &mut ClusterStatus, index: usize, code: ReasonCode) {
    for session in &mut status.sessions {
        let replica = &mut session.report.mirrors[0].replicas[index];
        replica.condition = ReplicaCondition::Missing;
        replica.code = Some(code);
        replica.reason = "the owner's words".into();
    }
}

#[test]
fn degraded_volume_in_the_trash_is_no_finding() {
    let mut status = status();
    lose_replica(&mut status, 2, ReasonCode::ConnectionLost);
    assert_eq!(judge(&status).health, Health::Degraded);
    status.view.volumes[0].lifecycle.reclaimable = true;
    assert_eq!(judge(&status).health, Health::Healthy);
}

/// 64 nodes, 8 gateways and 200 volumes.
fn large() -> ClusterStatus {
    let mut status = status();
    for id in 4..=64 {
        let member = Member {
            id: NodeId(id),
            name: format!("node-{id}"),
            ..status.view.members[0].clone()
        };
        status.view.members.push(member);
        status.members.push(MemberStatus {
            id: NodeId(id),
            ..status.members[0].clone()
        });
    }
    for name in (2..=8).map(|number| format!("gateway-{number}")) {
        status.view.gateways.push(GatewayInfo {
            name: name.clone(),
            ..status.view.gateways[0].clone()
        });
        status.gateways.push(GatewayStatus {
            name,
            ..status.gateways[0].clone()
        });
    }
    for number in 2..=200 {
        let id = VolumeId(Uuid::from_u128(100 + number));
        status.view.volumes.push(VolumeInfo {
            id,
            name: format!("v{number}"),
            ..status.view.volumes[0].clone()
        });
        status.sessions.push(SessionStatus {
            volume: id,
            ..status.sessions[0].clone()
        });
    }
    status
}

#[test]
fn the_default_view_fits_a_screen_and_expands_only_what_is_unhealthy() {
    let fitting = |status: &ClusterStatus, words: &[&str]| {
        let shown = summary(status);
        assert!(shown.lines().count() <= summary::MAX_LINES, "{shown}");
        assert!(
            words.iter().all(|word| shown.contains(word)),
            "{words:?} in {shown}"
        );
        shown
    };
    fitting(&status(), &["node-3", "gateway-1", "volume tank"]);
    let mut status = large();
    assert!(!fitting(&status, &["nodes: 64 up", "volumes: 200 healthy"]).contains("v77"));
    status.view.volumes[76].mirrors[0].in_sync.members.pop();
    assert!(
        !fitting(
            &status,
            &[
                "199 healthy, 1 unhealthy",
                "volume v77: 1 GiB",
                "node-3/pool-1"
            ]
        )
        .contains("v78")
    );
    status.members[1].up = false;
    lose_replica(&mut status, 1, ReasonCode::ConnectionLost);
    fitting(
        &status,
        &[
            "and 197 more: 200 of 600 replicas missing: node-2 has been down",
            "63 up, 1 down",
        ],
    );
    for member in status.members[1..].iter_mut() {
        member.up = false;
    }
    for gateway in status.gateways.iter_mut() {
        gateway.heard_unix_ms = None;
    }
    for (number, session) in status.sessions.iter_mut().enumerate() {
        session.report.warnings.push(format!("warning {number}"));
    }
    fitting(
        &status,
        &["(and 60 more members)", "more findings are not shown"],
    );
    assert!(text(&status).contains("warning 199") && text(&status).contains("volume v200: 1 GiB"));
}

#[test]
fn health_follows_whether_requests_complete() {
    let with = |oldest_ms, stalled_ms| {
        let mut status = status();
        let slowest = Some(ReplicaId(Uuid::from_u128(3)));
        status.sessions[0].report.mirrors[0].io = MirrorIo {
            oldest_ms,
            stalled_ms,
            slowest,
        };
        status
    };
    finds(&with(1_600, 1_600), Health::Healthy, &[]);
    finds(
        &with(9_000, 20),
        Health::Degraded,
        &["is slow, with a request open for 9 s: node-3/pool-1"],
    );
    finds(
        &with(9_000, 7_000),
        Health::Waiting,
        &["has completed no request for 7 s: node-3/pool-1"],
    );
    let mut blocked = status();
    blocked.sessions[0].report.blocked = Some("its lease has expired".into());
    finds(
        &blocked,
        Health::Waiting,
        &["volume tank is waiting: its lease has expired"],
    );
}

#[test]
fn a_cluster_without_a_gateway_is_not_healthy() {
    let mut status = status();
    (status.view.gateways, status.gateways, status.view.volumes) = Default::default();
    finds(&status, Health::Degraded, &["no gateway"]);
}

#[test]
fn a_missing_replica_is_explained_by_its_network_or_its_pool() {
    let mut status = status();
    lose_replica(&mut status, 2, ReasonCode::ConnectionLost);
    finds(
        &status,
        Health::Degraded,
        &["gateway-1 has no connection to node-3 at 127.0.0.1:2"],
    );
    lose_replica(&mut status, 2, ReasonCode::CopyFailed);
    finds(&status, Health::Degraded, &["node-3: the owner's words"]);
    let detail = Some(PoolDetail {
        problems: vec!["is full; next: run `df`".into()],
        ..PoolDetail::default()
    });
    let name = "pool-1".into();
    let kind = "file".into();
    let path = "/srv".into();
    status.view.pools.push(Pool {
        node: NodeId(3),
        name,
        kind,
        path,
        capacity: 9,
        free: 0,
        detail,
    });
    finds(
        &status,
        Health::Degraded,
        &["1 of 3 replicas missing: pool pool-1 of node-3: is full; next: run `df`"],
    );
    assert_eq!(judge(&status).why.len(), 1);
    assert!(!text(&status).contains("the owner's words"));
    let mirror = &mut status.sessions[0].report.mirrors[0];
    mirror.waiting = Some("any words".into());
    mirror.waiting_code = Some(ReasonCode::CannotAttach);
    finds(
        &status,
        Health::Waiting,
        &["cannot attach to replica node-3/pool-1 (pool pool-1 of node-3: is full); next: bring"],
    );
}

#[test]
fn blocked_regions_ask_for_a_replica_only_while_it_is_absent() {
    let mut status = status();
    let mirror = &mut status.sessions[0].report.mirrors[0];
    mirror.waiting = Some("any words".into());
    mirror.waiting_code = Some(ReasonCode::RegionsBlocked);
    finds(
        &status,
        Health::Waiting,
        &["next: every replica is back", "recover-volume tank"],
    );
    lose_replica(&mut status, 2, ReasonCode::ConnectionLost);
    finds(&status, Health::Waiting, &["next: bring that replica back"]);
}

/// The replica on node-1 is absent, and the first `members` replicas are in sync.
fn opening(members: usize, outlook: Outlook) -> ClusterStatus {
    let mut status = status();
    lose_replica(&mut status, 0, ReasonCode::ConnectionLost);
    lose_replica(&mut status, 1, ReasonCode::MirrorOpening);
    lose_replica(&mut status, 2, ReasonCode::MirrorOpening);
    let mirror = &mut status.view.volumes[0].mirrors[0];
    mirror.in_sync.members.truncate(members);
    let report = &mut status.sessions[0].report;
    report.mirrors[0].waiting = Some("any words".into());
    report.mirrors[0].waiting_code = Some(ReasonCode::CannotAttach);
    report.waits.push(MirrorWait {
        mirror: mirror.id,
        outlook,
        at_risk: None,
    });
    status
}

#[test]
fn a_mirror_that_waits_for_a_timer_asks_for_nothing() {
    let status = opening(3, Outlook::Timer { ms: 120_000 });
    finds(
        &status,
        Health::Waiting,
        &["next: do nothing: it goes on by itself after 2 min"],
    );
    assert!(!text(&status).contains("recover-volume"));
}

#[test]
fn the_absent_holder_of_the_only_current_replica_is_named_first() {
    let stale = status().view.volumes[0].mirrors[0].replicas[1].id;
    let replicas = vec![stale];
    let why = judge(&opening(1, Outlook::Fallback { replicas })).why;
    assert!(
        why[0].contains("is waiting: only node-1 has its latest writes"),
        "{why:?}"
    );
    assert!(
        why[0].contains("would lose every write that node-2/pool-1 has missed"),
        "{why:?}"
    );
}

#[test]
fn an_in_sync_replica_that_answers_without_its_data_is_named_as_the_cause() {
    let stale = status().view.volumes[0].mirrors[0].replicas[1].id;
    let replicas = vec![stale];
    let mut status = opening(1, Outlook::Fallback { replicas });
    lose_replica(&mut status, 0, ReasonCode::MirrorOpening);
    let cause = "its latest writes were on node-1/pool-1, whose data is damaged";
    let why = judge(&status).why;
    assert!(why[0].contains(cause), "{why:?}");
}

#[test]
fn a_forced_recovery_is_not_offered_without_a_usable_replica() {
    let status = opening(1, Outlook::NothingUsable);
    finds(&status, Health::Waiting, &["next: bring node-1 back"]);
    assert!(!text(&status).contains("recover-volume"));
}

#[test]
fn a_gateways_warning_stays_on_one_line() {
    let mut status = status();
    status.sessions[0]
        .report
        .warnings
        .push("two hosts are named a\n\x1b[2Jb".into());
    finds(
        &status,
        Health::Degraded,
        &["volume tank: two hosts are named a??[2Jb; next: read"],
    );
}

#[test]
fn findings_are_provisional_only_until_a_new_leader_should_have_heard_everything() {
    let mut status = status();
    status.sessions.clear();
    status.gateways[0].heard_unix_ms = None;
    status.members[1].up = false;
    status.members[1].since_unix_ms = Some(10);
    finds(
        &status,
        Health::Waiting,
        &[
            "node-2 has been down for at least 10 s",
            "its owner gateway-1 is silent",
        ],
    );
    assert!(!is_provisional(&status));
    status.leader_since_unix_ms = Some(99_900);
    assert!(is_provisional(&status));
}

#[test]
fn a_new_volume_is_healthy_while_it_opens_but_not_if_it_never_does() {
    let mut status = status();
    status.sessions.clear();
    status.view.volumes[0].session = VolumeSession {
        epoch: Epoch(0),
        state: SessionState::Never,
        settled: true,
        remote_lease_ms: None,
    };
    finds(&status, Health::Waiting, &["gateway-1 has not opened it"]);
    status.view.volumes[0].created_unix_ms = 99_000;
    finds(&status, Health::Healthy, &[]);
}

#[test]
fn all_present_is_healthy() {
    assert_eq!(
        judge(&status()),
        Verdict {
            health: Health::Healthy,
            why: Vec::new()
        }
    );
}

#[test]
fn pool_problems_degrade_health_and_notes_do_not() {
    let verdict = |level, detail| {
        let mut status = status();
        status.view.feature_level = level;
        let name = "disk".into();
        let kind = "lvm".into();
        let path = "vg".into();
        status.view.pools.push(Pool {
            node: NodeId(1),
            name,
            kind,
            path,
            capacity: 0,
            free: 0,
            detail,
        });
        let Verdict { health, why } = judge(&status);
        format!(
            "{health} {}",
            why[0].trim_end_matches("; next: read `journalctl -u md99-node` on node-1")
        )
    };
    let noted = PoolDetail {
        notes: vec!["kept".into()],
        ..PoolDetail::default()
    };
    assert_eq!(
        verdict(FeatureLevel::LVM_POOLS, Some(noted)),
        "HEALTHY pool disk of node-1: kept"
    );
    let full = PoolDetail {
        problems: vec!["full".into()],
        ..PoolDetail::default()
    };
    assert_eq!(
        verdict(FeatureLevel::LVM_POOLS, Some(full)),
        "DEGRADED pool disk of node-1: full"
    );
    let waiting = verdict(FeatureLevel::BASE, None);
    assert!(
        waiting.starts_with("DEGRADED") && waiting.ends_with("`cluster finish-upgrade`"),
        "{waiting}"
    );
}

#[test]
fn an_unfinished_upgrade_is_healthy_and_names_the_next_step() {
    let software = |level, version: &str| {
        Some(Software {
            level: FeatureLevel(level),
            version: version.into(),
        })
    };
    let mut status = status();
    status.view.feature_level = FeatureLevel::BASE;
    for member in status.members.iter_mut() {
        member.software = software(2, "0.2.0");
    }
    status.members[2].software = software(1, "0.1.0");
    assert_eq!(judge(&status).health, Health::Healthy);
    assert_eq!(
        versions::lines(&status),
        [
            "feature level 1, mixed versions:",
            "  0.1.0 (level 1): node-3",
            "  0.2.0 (level 2): node-1, node-2",
            "  next: upgrade and restart node-3, then run `cluster finish-upgrade` to raise the feature level to 2",
        ]
    );
    status.members[2].software = software(2, "0.2.0");
    assert_eq!(
        as_json(&status)["upgrade_next"],
        "run `cluster finish-upgrade` to raise the feature level to 2"
    );
    status.view.feature_level = FeatureLevel(2);
    assert_eq!(versions::lines(&status), ["feature level 2, md99 0.2.0"]);
}

#[test]
fn builds_are_shown_only_for_the_daemons_that_report_them() {
    let mut status = status();
    let node = |id| Principal::Node(NodeId(id));
    status.builds = (1..=3).map(|id| (node(id), "aa".to_owned())).collect();
    assert!(versions::lines(&status)[0].ends_with(" (build aa on 3 of 4 daemons)"));
    assert!(as_json(&status)["gateways"][0]["build"].is_null());
    status
        .builds
        .insert(Principal::Gateway("gateway-1".into()), "aa".into());
    assert!(versions::lines(&status)[0].ends_with(" (build aa)"));
    status.builds.insert(node(2), "bb".into());
    assert_eq!(
        versions::lines(&status)[1..3],
        [
            "  build aa: node-1, node-3, gateway-1",
            "  build bb: node-2"
        ]
    );
    assert_eq!(as_json(&status)["members"][1]["build"], "bb");
}

#[test]
fn the_worst_finding_decides_health_and_all_are_listed() {
    let mut degraded = status();
    degraded.members[1].up = false;
    degraded.members[1].since_unix_ms = Some(88_000);
    degraded.leader_since_unix_ms = Some(50_000);
    let replica = &mut degraded.sessions[0].report.mirrors[0].replicas[1];
    replica.condition = ReplicaCondition::Missing;
    replica.since_unix_ms = 88_000;
    replica.code = Some(ReasonCode::ConnectionLost);
    assert_eq!(judge(&degraded).health, Health::Degraded);
    let shown = text(&degraded);
    assert!(shown.contains("node-2 has been down for 12 s"), "{shown}");
    assert!(
        shown.contains("missing for 12 s (node-2 is down)"),
        "{shown}"
    );

    let mut waiting = degraded.clone();
    waiting.sessions[0].report.mirrors[0].waiting = Some("no replica can be reached".into());
    assert_eq!(judge(&waiting).health, Health::Waiting);
    assert!(text(&waiting).contains("waiting: no replica can be reached"));

    let mut silent = status();
    silent.sessions[0].heard_unix_ms = 80_000;
    assert_eq!(judge(&silent).health, Health::Waiting);
    assert!(text(&silent).contains("last heard 20 s ago"));
}

#[test]
fn a_replica_that_left_the_set_is_not_called_in_sync_by_an_older_report() {
    let mut left = status();
    left.view.volumes[0].mirrors[0].in_sync.members.pop();
    finds(
        &left,
        Health::Degraded,
        &["volume tank: 1 of 3 replicas not in sync"],
    );
    left.sessions[0].report.mirrors.clear();
    assert!(
        text(&left).contains("1 of 3 replicas not in sync"),
        "before the first report too"
    );
}

#[test]
fn a_stale_answer_starts_with_no_quorum() {
    let mut stale = status();
    stale.stale = true;
    stale.leader = None;
    stale.members.clear();
    stale.gateways.clear();
    stale.sessions.clear();
    let shown = text(&stale);
    assert!(shown.starts_with("NO QUORUM"), "{shown}");
    assert!(shown.contains("stale, no quorum"), "{shown}");
    assert_eq!(as_json(&stale)["members"][0]["up"], Value::Null);
}

#[test]
fn a_joining_replica_shows_progress_rate_and_time_left() {
    let mut joining = status();
    let replica = &mut joining.sessions[0].report.mirrors[0].replicas[2];
    replica.condition = ReplicaCondition::Joining;
    replica.regions_todo = 30;
    replica.regions_total = 40;
    replica.bytes_copied = 10 << 20;
    replica.bytes_per_second = 5 << 20;
    replica.eta_ms = Some(6_000);
    let shown = text(&joining);
    assert!(
        shown.contains("joining 25%, 10 MiB copied, 5 MiB/s, 6 s left"),
        "{shown}"
    );
    joining.view.feature_level = proto_cluster::level::FeatureLevel::SUPPORTED;
    let shown = text(&joining);
    assert!(
        shown.contains("resync: 25%, 1 replica to go, 6 s left"),
        "{shown}"
    );
}

/// The health, code and number of volumes of each finding in the JSON.
fn findings(status: &ClusterStatus) -> Vec<String> {
    let json = as_json(status);
    let brief = |it: &Value| {
        let health = it["health"].as_str().unwrap();
        let code = it["code"].as_str().unwrap();
        format!(
            "{health} {code} {}",
            it["volumes"].as_array().unwrap().len()
        )
    };
    json["findings"]
        .as_array()
        .unwrap()
        .iter()
        .map(brief)
        .collect()
}

#[test]
fn a_dead_node_is_one_finding_that_lists_its_volumes() {
    let mut status = large();
    status.members[1].up = false;
    lose_replica(&mut status, 1, ReasonCode::ConnectionLost);
    assert_eq!(findings(&status), ["DEGRADED member-down 200"]);
    let cause = "volumes tank, v2, v3 and 197 more: 200 of 600 replicas missing: node-2 has been down for at least 10 s";
    finds(&status, Health::Degraded, &[cause]);

    for session in &mut status.sessions {
        let mirror = &mut session.report.mirrors[0];
        mirror.waiting = Some("writes need 3".into());
        mirror.waiting_code = Some(ReasonCode::TooFewInSync);
    }
    assert_eq!(
        findings(&status),
        ["WAITING too-few-in-sync 200", "DEGRADED member-down 200"]
    );
    finds(
        &status,
        Health::Waiting,
        &["and 197 more: 200 mirrors are waiting; the first: writes need 3"],
    );
}

#[test]
fn a_cause_without_a_finding_of_its_own_is_reported_once_too() {
    let mut status = large();
    lose_replica(&mut status, 1, ReasonCode::ConnectionLost);
    lose_replica(&mut status, 2, ReasonCode::RequestTimedOut);
    assert_eq!(
        findings(&status),
        [
            "DEGRADED connection-lost 200",
            "DEGRADED request-timed-out 200"
        ]
    );
}

#[test]
fn a_silent_gateway_is_one_finding_with_the_health_of_its_volumes() {
    let mut status = large();
    status.view.volumes.truncate(2);
    status.sessions.clear();
    status.gateways[0].heard_unix_ms = None;
    assert_eq!(findings(&status), ["WAITING gateway-silent 2"]);
    let cause = "each of volumes tank and v2 is waiting: its owner gateway-1 is silent";
    finds(
        &status,
        Health::Waiting,
        &[cause, "`cluster export-volume tank`"],
    );

    let tank = &mut status.view.volumes[0];
    tank.export = Some("gateway-2".into());
    tank.session.state = SessionState::Never;
    tank.options.failover.partner = Some("gateway-1".into());
    finds(&status, Health::Waiting, &["`cluster export-volume v2`"]);
}

#[test]
fn a_report_from_before_a_replica_entered_the_set_degrades_nothing() {
    for (condition, set_version, health) in [
        (ReplicaCondition::Joining, Some(1), Health::Healthy),
        (ReplicaCondition::Missing, Some(1), Health::Healthy),
        (ReplicaCondition::Joining, None, Health::Healthy),
        (ReplicaCondition::Missing, Some(2), Health::Degraded),
        (ReplicaCondition::Missing, None, Health::Degraded),
    ] {
        let mut status = status();
        status.view.volumes[0].mirrors[0].in_sync.version = SetVersion(2);
        let mirror = &mut status.sessions[0].report.mirrors[0];
        mirror.replicas[2].condition = condition;
        mirror.set_version = set_version.map(SetVersion);
        assert_eq!(
            judge(&status).health,
            health,
            "{condition} at version {set_version:?}"
        );
    }
}

#[test]
fn a_fault_of_a_host_degrades_health_unless_there_is_still_time() {
    for (code, expected) in [
        (ReasonCode::StateDiskFull, "DEGRADED state-disk-full 0"),
        (ReasonCode::UnitDisabled, "HEALTHY unit-disabled 0"),
        (
            ReasonCode::StateDiskNearlyFull,
            "HEALTHY state-disk-nearly-full 0",
        ),
        (
            ReasonCode::CertificateExpiring,
            "DEGRADED certificate-expiring 0",
        ),
        (
            ReasonCode::CertificateNotRenewed,
            "HEALTHY certificate-not-renewed 0",
        ),
    ] {
        let mut status = status();
        let reasons = vec![Reason::new(code, "its words")];
        status.hosts.push(HostStatus {
            daemon: Principal::Node(NodeId(2)),
            clock_ahead_ms: 0,
            reasons,
        });
        assert_eq!(findings(&status), [expected]);
        assert!(judge(&status).why[0].starts_with("node-2: its words; next: "));
    }
}

#[test]
fn a_leader_with_a_wrong_clock_is_one_warning() {
    let mut status = status();
    let host = |(id, clock_ahead_ms)| HostStatus {
        daemon: Principal::Node(NodeId(id)),
        clock_ahead_ms,
        reasons: vec![],
    };
    status.hosts = [(1, 0), (2, -7_200_000), (3, -7_199_000)].map(host).into();
    assert_eq!(findings(&status), ["HEALTHY clock-skew 0"]);
    finds(
        &status,
        Health::Healthy,
        &["the clock of node-2 and node-3 is 2 h 0 min behind that of node-1"],
    );
}

#[test]
fn a_scrub_in_the_future_has_no_age_and_is_not_the_latest() {
    let mut status = large();
    let scrub = |finished| {
        Some(Scrub {
            finished_unix_ms: Some(finished),
            ..Scrub::default()
        })
    };
    status.view.volumes[0].healing.last_scrub = scrub(1 << 40);
    assert!(summary(&status).contains("last scrub: volume tank, at a time in the future"));
    status.view.volumes[1].healing.last_scrub = scrub(40_000);
    assert!(summary(&status).contains("last scrub: volume v2, 1 min 0 s ago"));
}

#[test]
fn unverified_bytes_are_a_warning_whose_alert_follows_a_renamed_volume() {
    let mut status = status();
    status.view.volumes[0]
        .options
        .labels
        .insert(UNVERIFIED_LABEL.into(), "4096-8191".into());
    assert_eq!(findings(&status), ["HEALTHY checksum-recomputed 1"]);
    finds(
        &status,
        Health::Healthy,
        &[
            "volume tank",
            "bytes 4096-8191",
            "tank --remove-label md99/unverified",
        ],
    );
    let before = alerts(&status, &Areas::default()).remove(0);
    status.view.volumes[0].name = "renamed".into();
    assert_eq!(alerts(&status, &Areas::default())[0].key, before.key);

    status.view.volumes[0]
        .options
        .labels
        .insert(UNVERIFIED_LABEL.into(), "edited".into());
    finds(
        &status,
        Health::Healthy,
        &[&format!("bytes 0-{}", status.view.volumes[0].size - 1)],
    );
}

#[test]
fn a_borrowed_volume_is_no_fault_and_an_unfinished_import_is() {
    let mut status = status();
    status.sessions.clear();
    status.view.volumes[0].session.state = SessionState::Open {
        gateway: "cluster.7.a@host".into(),
    };
    status.view.volumes[0].lifecycle.claim = Some("cluster.7.a@host".into());
    assert_eq!(findings(&status), ["HEALTHY volume-borrowed 1"]);
    status.view.volumes[0].lifecycle.import_incomplete = true;
    assert_eq!(findings(&status), ["HEALTHY volume-borrowed 1"]);
    status.view.volumes[0].export = None;
    status.view.volumes[0].lifecycle.claim = None;
    status.view.volumes[0].session.state = SessionState::Closed {
        gateway: "cluster.7.a@host".into(),
        clean: false,
    };
    assert_eq!(
        findings(&status),
        ["DEGRADED import-incomplete 1"],
        "the program has stopped"
    );

    let mut reopened = self::status();
    reopened.view.volumes[0].lifecycle.import_incomplete = true;
    assert_eq!(findings(&reopened), ["WAITING import-incomplete 1"]);
}

#[test]
fn gateways_that_no_initiator_can_both_reach_degrade_health() {
    let mut status = large();
    status.view.volumes[0].options.failover.partner = Some("gateway-2".into());
    assert_eq!(findings(&status), [""; 0]);
    status.view.gateways[0].control_addr = "10.0.0.1:3".into();
    status.view.gateways[1].control_addr = "10.0.0.2:3".into();
    assert_eq!(findings(&status), ["DEGRADED portals-disjoint 1"]);
    finds(
        &status,
        Health::Degraded,
        &["volume tank: no initiator can reach both gateway-1 and gateway-2"],
    );
}
