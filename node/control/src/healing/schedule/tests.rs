use node_metadata::Command;
use node_metadata::state::fixtures::VOLUME;
use node_metadata::state::snapshots::fixtures::{Fixture, HOUR_MS, at};
use proto_base::catalogue::{Failure, Report};

use super::*;

const EVERY_MS: u64 = 60_000;

/// The schedules and the real metadata, with an owner that answers within a step.
struct Rig {
    fixture: Fixture,
    schedules: Schedules,
    pools: Pools,
    volumes: Vec<VolumeId>,
    owner_fails: bool,
}

struct Pools {
    are_full: bool,
}

impl Admission for Pools {
    fn admit(&self, _: &[VolumeId]) -> Result<(), Refused> {
        if self.are_full {
            Err(Refusal::invalid("pool", "is full").into())
        } else {
            Ok(())
        }
    }

    fn cramped(&self, volumes: &[VolumeId]) -> Vec<VolumeId> {
        if self.are_full {
            volumes.to_vec()
        } else {
            Vec::new()
        }
    }
}

fn plan(keep_last: u32) -> Schedule {
    Schedule {
        every_ms: EVERY_MS,
        keep_last,
        ..Schedule::default()
    }
}

impl Rig {
    /// A group of two volumes. The first has the snapshot `manual`.
    fn new(plan: Schedule) -> Self {
        let mut fixture = Fixture::new();
        let volumes = vec![VOLUME, fixture.create("logs")];
        fixture.take(VOLUME, "manual");
        for volume in volumes.iter() {
            fixture.open(*volume);
        }
        fixture.ask(SnapshotRequest::SetSchedule {
            volumes: volumes.clone(),
            schedule: Some(plan),
        });
        Self {
            fixture,
            schedules: Schedules::default(),
            pools: Pools { are_full: false },
            volumes,
            owner_fails: false,
        }
    }

    fn commands(&mut self) -> Vec<SnapshotCommand> {
        self.schedules
            .step(self.fixture.now, &self.fixture.bench.machine, &self.pools)
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds / 5 {
            for command in self.commands() {
                self.fixture.ok(Command::Snapshots(command));
            }
            for &volume in &self.volumes {
                match self
                    .fixture
                    .info(volume)
                    .snapshots
                    .pending
                    .map(|pending| pending.version)
                {
                    Some(version) if self.owner_fails => {
                        self.fixture.report(
                            volume,
                            Report::Failed {
                                version,
                                cause: Failure::CacheLost,
                                is_disk_error: false,
                            },
                        );
                    }
                    Some(_) => self.fixture.seal(volume),
                    None => {}
                }
            }
            self.fixture.pass(5_000);
        }
    }

    fn progress(&self) -> VolumeSchedule {
        self.fixture
            .info(VOLUME)
            .snapshots
            .schedule
            .clone()
            .unwrap()
    }

    /// The first volume's snapshots. A scheduled one is shown by its minute.
    fn left(&self) -> Vec<String> {
        let short = |name: String| {
            name.strip_prefix("auto-20270115-08")
                .map_or(name.clone(), |rest| rest[..2].into())
        };
        self.fixture.names(VOLUME).into_iter().map(short).collect()
    }
}

#[test]
fn retention_deletes_only_the_schedules_own_unlocked_snapshots() {
    let mut rig = Rig::new(plan(2));
    rig.run(70);
    let snapshot = at(VOLUME, "auto-20270115-080100");
    let keep_until_unix_ms = rig.fixture.now.unix_ms + HOUR_MS;
    rig.fixture.ask(SnapshotRequest::Lock {
        snapshot,
        keep_until_unix_ms,
    });
    rig.run(240);
    assert_eq!(rig.left(), ["manual", "01", "04", "05"]);
    assert_eq!(
        rig.fixture.names(rig.volumes[1]),
        ["auto-20270115-080400", "auto-20270115-080500"]
    );
    assert_eq!((rig.progress().missed, rig.progress().failure), (0, None));
}

#[test]
fn neither_a_new_leader_nor_a_repeated_command_repeats_a_snapshot() {
    let mut rig = Rig::new(plan(5));
    let late = rig.commands().remove(0);
    rig.schedules = Schedules::default();
    rig.run(5);
    rig.fixture.bench.refused(Command::Snapshots(late));
    rig.schedules = Schedules::default();
    rig.fixture.ask(SnapshotRequest::SetSchedule {
        volumes: rig.volumes.clone(),
        schedule: Some(plan(6)),
    });
    rig.run(50);
    assert_eq!(rig.left(), ["manual", "00"]);
}

#[test]
fn failed_attempt_is_retried_and_is_a_miss_only_once_its_time_has_passed() {
    let mut rig = Rig::new(plan(5));
    rig.owner_fails = true;
    rig.run(30);
    assert_eq!(
        (rig.progress().failure, rig.progress().missed),
        (Some(Failure::CacheLost.to_string()), 0)
    );
    rig.owner_fails = false;
    rig.run(25);
    rig.pools.are_full = true;
    rig.run(70);
    rig.pools.are_full = false;
    rig.run(20);
    let VolumeSchedule {
        failure,
        missed,
        last_miss,
        ..
    } = rig.progress();
    assert_eq!(
        (failure, missed, last_miss.unwrap().cause.as_str()),
        (None, 1, "pool: is full")
    );
    assert_eq!(rig.left(), ["manual", "00", "02"]);
}

#[test]
fn schedule_follows_a_clock_that_jumps_ahead_and_back_and_expires_nothing_early() {
    let mut rig = Rig::new(plan(1));
    rig.run(5);
    rig.fixture.now.unix_ms += 24 * HOUR_MS;
    rig.run(10);
    rig.fixture.now.unix_ms -= 24 * HOUR_MS;
    rig.run(10);
    assert_eq!((rig.left().len(), rig.progress().missed), (4, 24 * 60 - 1));
    rig.run(90);
    assert_eq!(rig.left(), ["manual", "01"]);
}

#[test]
fn full_pool_costs_snapshots_only_if_the_schedule_says_so_and_never_the_newest() {
    let left_when_full = |when_full, seconds| {
        let mut rig = Rig::new(Schedule {
            when_full,
            ..plan(5)
        });
        rig.run(130);
        rig.pools.are_full = true;
        rig.run(seconds);
        rig.left()
    };
    assert_eq!(
        left_when_full(WhenFull::Refuse, 120),
        ["manual", "00", "01", "02"]
    );
    assert_eq!(
        left_when_full(WhenFull::DeleteOldest, 10),
        ["manual", "01", "02"]
    );
    assert_eq!(
        left_when_full(WhenFull::DeleteOldest, 120),
        ["manual", "02"]
    );
}

#[test]
fn schedule_needs_a_sensible_interval_and_retention() {
    let bad = [
        Schedule {
            every_ms: 9_999,
            ..plan(1)
        },
        plan(0),
        Schedule {
            keep_daily: 1,
            ..plan(1_000)
        },
    ];
    assert!(bad.iter().all(|plan| plan.check().is_err()) && plan(1_000).check().is_ok());
}
