use proto_base::catalogue::MAX_SNAPSHOTS;

use super::*;
use crate::state::LibraryCommand;
use crate::state::healing::HealingCommand;

fn rollback(target: &str, keep_as: &str) -> SnapshotRequest {
    SnapshotRequest::Rollback {
        target: at(VOLUME, target),
        keep_as: keep_as.into(),
    }
}

impl Fixture {
    fn cause(&self, volume: VolumeId) -> Option<Failure> {
        self.info(volume)
            .snapshots
            .failure
            .map(|failure| failure.cause)
    }

    fn assign(&mut self, gateway: Option<&str>) {
        let epoch = self.info(VOLUME).session.epoch;
        let caretaker = gateway.map(|gateway| Caretaker {
            gateway: gateway.into(),
            epoch,
        });
        self.ok(Command::Healing(HealingCommand::SetCaretaker {
            volume: VOLUME,
            caretaker,
        }));
    }

    fn maintain(&mut self) {
        self.assign(Some("b"));
        self.ok(Command::Healing(HealingCommand::OpenForMaintenance {
            volume: VOLUME,
            gateway: "b".into(),
        }));
    }

    /// Gives a volume `count` complete snapshots with the longest names, without a command for
    /// each.
    fn fill(&mut self, volume: VolumeId, count: usize) {
        self.bench
            .machine
            .edit(volume, &mut Change::default(), |catalogue| {
                for n in 0..count {
                    let name = format!("{n:064}");
                    let time = 4_000_000_000_000;
                    let keep_until_unix_ms = Some(time);
                    let snapshot = Snapshot {
                        name,
                        size: 1 << 49,
                        unix_ms: time,
                        keep_until_unix_ms,
                        scheduled: true,
                        ..Snapshot::default()
                    };
                    catalogue.begin_snapshot(snapshot, Epoch(1), None);
                    catalogue.complete();
                }
            });
    }
}

#[test]
fn snapshot_is_complete_once_its_own_session_has_sealed_it() {
    let mut fixture = Fixture::new();
    fixture.open(VOLUME);
    fixture.ask(create(&[VOLUME], "a"));
    assert_eq!(
        (
            fixture.info(VOLUME).snapshots.count,
            fixture.info(VOLUME).gateway_level()
        ),
        (0, FeatureLevel(4))
    );
    fixture.refuses(create(&[VOLUME], "b"), "busy");
    fixture.refuses(delete(VOLUME, &["a"]), "still being taken");
    let sealed = SnapshotCommand::Report {
        volume: VOLUME,
        epoch: Epoch(2),
        report: Report::Sealed { version: 1 },
    };
    assert!(
        fixture
            .refusal(Command::Snapshots(sealed))
            .contains("session epoch 1")
    );
    for report in [
        Report::Sealed { version: 1 },
        Report::Failed {
            version: 1,
            cause: Failure::NoSpace,
            is_disk_error: false,
        },
    ] {
        fixture.report(VOLUME, Report::Sealed { version: 1 });
        fixture.report(VOLUME, report);
    }
    assert_eq!(
        (fixture.info(VOLUME).snapshots.count, fixture.cause(VOLUME)),
        (1, None)
    );
    assert!(fixture.info(VOLUME).snapshots.needs_owner());
    for version in [2, 1] {
        fixture.report(VOLUME, Report::Stored { version });
    }
    assert!(!fixture.info(VOLUME).snapshots.needs_owner());
}

#[test]
fn pending_snapshot_ends_with_its_session_or_its_time() {
    let time_out = |it: &mut Fixture| {
        it.ok(Command::Snapshots(SnapshotCommand::TimeOut {
            volume: VOLUME,
            version: 1,
        }))
    };
    type Ending = fn(&mut Fixture);
    let endings: [(Ending, Failure); 3] = [
        (|it| it.open(VOLUME), Failure::SessionEnded),
        (|it| it.close(VOLUME), Failure::SessionEnded),
        (time_out, Failure::TimedOut),
    ];
    for (end, cause) in endings {
        let mut fixture = Fixture::new();
        fixture.ask(create(&[VOLUME], "a"));
        fixture.open(VOLUME);
        assert!(
            fixture.info(VOLUME).snapshots.pending.is_some(),
            "a closed volume's snapshot is for the next session"
        );
        end(&mut fixture);
        assert_eq!(
            (fixture.names(VOLUME).len(), fixture.cause(VOLUME)),
            (0, Some(cause))
        );
    }
}

#[test]
fn disk_error_is_stored_beside_a_cause_that_older_programs_know() {
    let mut fixture = Fixture::new();
    fixture.open(VOLUME);
    fixture.ask(create(&[VOLUME], "a"));
    let report = Report::Failed {
        version: 1,
        cause: Failure::TimedOut,
        is_disk_error: true,
    };
    let command = Command::Snapshots(SnapshotCommand::Report {
        volume: VOLUME,
        epoch: Epoch(1),
        report,
    });
    assert_eq!(command.needed_level(), FeatureLevel(5));
    fixture.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::AREA_DISK_ERRORS,
    });
    fixture.ok(command);
    let failure = fixture.info(VOLUME).snapshots.failure.unwrap();
    assert_eq!(failure.cause, Failure::TimedOut);
    assert!(failure.to_string().starts_with("a disk error"), "{failure}");
}

#[test]
fn group_completes_or_fails_as_a_whole() {
    let mut fixture = Fixture::new();
    let group = [VOLUME, fixture.create("logs")];
    for volume in group {
        fixture.open(volume);
    }
    fixture.ask(create(&group, "a"));
    fixture.seal(group[0]);
    assert_eq!(
        group.map(|volume| fixture.info(volume).snapshots.count),
        [0, 0]
    );
    fixture.report(
        group[1],
        Report::Failed {
            version: 1,
            cause: Failure::GroupTimedOut,
            is_disk_error: false,
        },
    );
    assert_eq!(
        group.map(|volume| fixture.cause(volume)),
        [Some(Failure::GroupTimedOut); 2]
    );
    fixture.ask(create(&group, "a"));
    fixture.seal(group[1]);
    assert_eq!(
        fixture.info(VOLUME).snapshots.count,
        0,
        "the seal of the cancelled attempt does not count"
    );
    fixture.seal(group[0]);
    assert_eq!(
        group.map(|volume| fixture.info(volume).snapshots.count),
        [1, 1]
    );
}

#[test]
fn bad_snapshot_request_changes_no_volume() {
    let mut fixture = Fixture::new();
    let logs = fixture.create("logs");
    fixture.take(logs, "a");
    fixture.refuses(
        create(&[VOLUME, logs], "a"),
        "snapshot logs@a already exists",
    );
    fixture.refuses(
        create(&[VOLUME, VolumeId::default()], "b"),
        "there is no volume",
    );
    fixture.refuses(create(&[VOLUME, VOLUME], "b"), "named twice");
    fixture.refuses(create(&[], "b"), "0 is not from 1 to 32");
    for name in ["", "a@b", "-a", &"x".repeat(65)] {
        fixture.refuses(create(&[VOLUME], name), "name");
    }
    let spec = SnapshotSpec::new(vec![VOLUME], "b");
    fixture.refuses(
        SnapshotRequest::Create(SnapshotSpec {
            hold_ms: 0,
            ..spec.clone()
        }),
        "hold time",
    );
    fixture.refuses(
        SnapshotRequest::Create(SnapshotSpec {
            keep_until_unix_ms: Some(5),
            ..spec
        }),
        "--keep-until",
    );
}

#[test]
fn incomplete_import_cannot_be_snapshotted_but_can_be_rolled_back() {
    let mut fixture = Fixture::new();
    fixture.take(VOLUME, "a");
    fixture.open(VOLUME);
    fixture.ok(Command::Library(LibraryCommand::SetIncomplete {
        volume: VOLUME,
        epoch: Epoch(2),
        incomplete: true,
    }));
    fixture.close(VOLUME);
    fixture.refuses(create(&[VOLUME], "b"), "import has not finished");
    fixture.ask(rollback("a", "b"));
    assert!(!fixture.info(VOLUME).is_incomplete());
}

#[test]
fn limits_refuse_a_snapshot_but_never_a_deletion() {
    let mut fixture = Fixture::new();
    fixture.fill(VOLUME, MAX_SNAPSHOTS - 1);
    fixture.take(VOLUME, "last");
    fixture.refuses(create(&[VOLUME], "more"), "limit of 1024 snapshots");
    fixture.refuses(rollback("last", "more"), "limit of 1024 snapshots");
    fixture.ask(delete(VOLUME, &["last"]));
    let other = fixture.create("other");
    fixture.bench.machine.volumes.summary_mut(other).layers =
        (MAX_CLUSTER_SNAPSHOTS - MAX_SNAPSHOTS + 1) as u32;
    fixture.refuses(create(&[VOLUME], "more"), "limit of 32768 snapshots");
}

#[test]
fn catalogue_that_rollbacks_have_fragmented_stops_growing() {
    let mut fixture = Fixture::new();
    fixture.take(VOLUME, "a");
    fixture
        .bench
        .machine
        .edit(VOLUME, &mut Change::default(), |catalogue| {
            let generations = (1..=21_570).map(|n| Generation(1_000_000 + 2 * n));
            catalogue.layers[1].generations = generations
                .map(|generation| (generation, generation))
                .collect();
        });
    fixture.refuses(create(&[VOLUME], "b"), "catalogue would exceed");
    fixture.ask(delete(VOLUME, &["a"]));
    Catalogue::decode(&fixture.bench.machine.draft(VOLUME).encode()).unwrap();
}

#[test]
fn rollback_keeps_newer_snapshots_and_outlasts_every_session() {
    let mut fixture = Fixture::new();
    for name in ["a", "b"] {
        fixture.take(VOLUME, name);
    }
    fixture.refuses(rollback("x", "c"), "there is no snapshot tank@x");
    fixture.refuses(rollback("a", "b"), "tank@b already exists");
    fixture.open(VOLUME);
    fixture.refuses(rollback("a", "c"), "is open on gateway a");
    fixture.close(VOLUME);
    fixture.ask(rollback("a", "c"));
    fixture.refuses(rollback("c", "d"), "still being taken");
    let version = fixture.info(VOLUME).snapshots.catalogue;
    fixture.ok(Command::Snapshots(SnapshotCommand::TimeOut {
        volume: VOLUME,
        version,
    }));
    fixture.open(VOLUME);
    fixture.open(VOLUME);
    fixture.seal(VOLUME);
    let catalogue = fixture.bench.machine.draft(VOLUME);
    assert_eq!(
        catalogue.head().parent,
        Some(catalogue.named("a").unwrap().0.id())
    );
    assert_eq!(fixture.names(VOLUME), ["a", "b", "c"]);
}

#[test]
fn maintenance_session_yields_to_a_rollback_and_stays_for_a_snapshot() {
    let mut fixture = Fixture::new();
    fixture.maintain();
    fixture.ask(create(&[VOLUME], "a"));
    fixture.assign(None);
    assert_eq!(fixture.info(VOLUME).caretaker(), Some("b"));
    fixture.seal(VOLUME);
    fixture.ask(rollback("a", "b"));
    let session = &fixture.info(VOLUME).session;
    assert_eq!((session.owner(), session.settled), (None, false));
}

#[test]
fn snapshot_is_not_given_to_a_maintenance_session_that_is_closing() {
    let mut fixture = Fixture::new();
    fixture.maintain();
    fixture.assign(None);
    fixture.ask(create(&[VOLUME], "a"));
    fixture.maintain();
    fixture.seal(VOLUME);
    assert_eq!(fixture.info(VOLUME).snapshots.count, 1);
}

#[test]
fn forced_recovery_damages_newer_snapshots_and_their_clones() {
    let mut fixture = Fixture::new();
    for name in ["a", "b"] {
        fixture.take(VOLUME, name);
    }
    let clones = ["a", "b"].map(|name| fixture.clone_of(at(VOLUME, name), name));
    fixture.open(VOLUME);
    fixture.ask(create(&[VOLUME, clones[0]], "c"));
    fixture.report(VOLUME, Report::Damaged { watermark: 1 });
    fixture.close(VOLUME);
    assert_eq!(
        (
            fixture.info(VOLUME).snapshots.damaged,
            fixture.info(clones[0]).snapshots.pending
        ),
        (1, None)
    );
    assert_eq!(
        clones.map(|clone| fixture.info(clone).snapshots.origin_damaged),
        [false, true]
    );
    fixture.refuses(rollback("b", "c"), "damaged");
    fixture.refuses(SnapshotRequest::Flatten { volume: clones[1] }, "damaged");
}
