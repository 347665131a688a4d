//! One provisioner tries to use up what all of them share.

use proto_base::catalogue::{Catalogue, Report};
use proto_base::id::NodeId;

use super::*;
use crate::command::LeaseVerdict;
use crate::parts::volumes::{MAX_ALL_MIRRORS, MAX_VOLUMES};
use crate::state::access::{AccessCommand, MAX_ALL_ENTRIES};
use crate::state::backups::BackupCommand;
use crate::state::events::{EventsCommand, MAX_BATCH, MAX_COMMANDS, MAX_OBSERVATIONS};
use crate::state::healing::HealingCommand;
use crate::state::snapshots::tests::{Fixture, HOUR_MS, at};
use crate::state::snapshots::{ScheduledRun, SnapshotCommand};
use crate::state::tests::{pool, rid};

/// Each is the name and the secret of a provisioner.
const GREEDY: char = 'a';
const OTHER: char = 'b';
const REPOSITORY: &str = "offsite";
/// What a test leaves of a resource. A provisioner's share of that is 14.
const LEFT: usize = 16;
const LABEL_BYTES: usize = 100;

/// A cluster at level 5 with a repository and two provisioners without quotas. A refusal is
/// returned as its sentence.
struct Tenants {
    fixture: Fixture,
    serial: u128,
    /// An open volume of `GREEDY`.
    own: VolumeId,
}

impl Tenants {
    fn new() -> Self {
        let mut fixture = Fixture::new();
        fixture.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::TENANT_LIMITS,
        });
        for node in 1..=3 {
            fixture.ok(Command::ReportPools {
                node: NodeId(node),
                pools: vec![pool(node, "p1", 1 << 40)],
            });
        }
        for secret in [GREEDY, OTHER] {
            let role = ApiRole::Provisioner;
            let spec = ApiTokenSpec {
                name: secret.into(),
                role,
                quota_bytes: None,
                ttl_ms: None,
                replace: false,
            };
            fixture.ok(admin(ApiTokenRequest::Create {
                spec,
                hash: secret.to_string().repeat(64),
                limits: vec![],
            }));
        }
        let mut tenants = Self {
            fixture,
            serial: 0,
            own: VOLUME,
        };
        let name = REPOSITORY.into();
        let location = "/backups".into();
        let add = BackupRequest::AddRepository {
            name,
            location,
            key_id: None,
            gateways: ["a".into()].into(),
        };
        tenants.run(tenants.backups(add)).unwrap();
        tenants.own = tenants.create(GREEDY).unwrap();
        tenants
    }

    fn machine(&mut self) -> &mut Metadata {
        &mut self.fixture.bench.machine
    }

    fn run(&mut self, command: Command) -> Result<(), String> {
        match self.fixture.bench.run(command) {
            Answer::Refused(refusal) => Err(refusal.to_string()),
            _ => Ok(()),
        }
    }

    fn limit(&mut self, limit: LimitChange) {
        self.fixture.ok(admin(ApiTokenRequest::SetLimits {
            name: GREEDY.into(),
            limits: vec![limit],
        }));
    }

    fn backups(&self, request: BackupRequest) -> Command {
        Command::Backups(BackupCommand::Change {
            request,
            placed: None,
            now: self.fixture.now,
        })
    }

    fn ask(&mut self, secret: char, request: SnapshotRequest) -> Result<(), String> {
        self.serial += 1;
        let id = Uuid::from_u128(self.serial);
        let now = self.fixture.now;
        self.run(by(
            secret,
            Command::Snapshots(SnapshotCommand::Change { request, id, now }),
        ))
    }

    fn create(&mut self, secret: char) -> Result<VolumeId, String> {
        self.serial += 1;
        let ids = 1_000 * self.serial;
        let volume = VolumeId(Uuid::from_u128(ids));
        self.run(by(
            secret,
            self.fixture.bench.create(volume, &format!("v{ids}"), ids),
        ))?;
        for node in 1..=3 {
            self.run(Command::ReplicaReady {
                node: NodeId(node),
                replica: rid(ids + u128::from(node)),
            })?;
        }
        let verdict = LeaseVerdict {
            term: 1,
            epoch: self.fixture.info(volume).session.epoch,
            ended: true,
        };
        self.run(Command::OpenSession {
            volume,
            gateway: "a".into(),
            take_over: false,
            verdict,
        })?;
        Ok(volume)
    }

    fn allow(&mut self, secret: char, volume: VolumeId) -> Result<(), String> {
        self.serial += 1;
        self.run(by(
            secret,
            Command::Access(AccessCommand::Allow {
                volume,
                entry: entry(self.serial),
            }),
        ))
    }

    fn seal(&mut self, volume: VolumeId) -> Result<(), String> {
        let info = self.fixture.info(volume);
        let epoch = info.session.epoch;
        let report = Report::Sealed {
            version: info.snapshots.pending.unwrap().version,
        };
        self.run(Command::Snapshots(SnapshotCommand::Report {
            volume,
            epoch,
            report,
        }))
    }

    /// Takes a labelled snapshot, and returns its name.
    fn snapshot(&mut self, secret: char, volume: VolumeId) -> Result<String, String> {
        let name = format!("s{}", self.serial);
        let labels = [("k".to_owned(), "v".repeat(LABEL_BYTES - 1))].into();
        self.ask(
            secret,
            SnapshotRequest::Create(SnapshotSpec {
                labels,
                ..SnapshotSpec::new(vec![volume], &name)
            }),
        )?;
        self.seal(volume).map(|()| name)
    }

    fn backup_schedule(&self, volume: VolumeId, repository: Option<&str>) -> Command {
        let repository = repository.map(Into::into);
        self.backups(BackupRequest::SetSchedule {
            volumes: vec![volume],
            repository,
            limit: None,
        })
    }

    /// Runs the volume's schedule an hour later. Returns the job of its backup.
    fn run_schedule(&mut self, volume: VolumeId) -> Result<Uuid, String> {
        self.fixture.pass(HOUR_MS);
        let known = self
            .fixture
            .info(volume)
            .snapshots
            .schedule
            .clone()
            .unwrap();
        let now = self.fixture.now;
        let schedule = known.id;
        let after_unix_ms = known.slot_unix_ms;
        let run = ScheduledRun {
            schedule,
            after_unix_ms,
            slot_unix_ms: now.unix_ms,
            obstacle: None,
            now,
        };
        self.run(Command::Snapshots(SnapshotCommand::RunSchedule(run)))?;
        let snapshots = &self.fixture.info(volume).snapshots;
        if snapshots.pending.is_none() {
            return Err(snapshots.schedule.clone().unwrap().failure.unwrap());
        }
        self.seal(volume)?;
        let backups = self.machine().backups();
        let job = backups
            .active_jobs()
            .find(|job| job.work.volumes() == [volume])
            .map(|job| job.id);
        job.ok_or_else(|| {
            backups
                .records_of(volume)
                .next()
                .unwrap()
                .failure
                .clone()
                .unwrap()
                .message
        })
    }

    fn back_up(&mut self, secret: char, volume: VolumeId) -> Result<Uuid, String> {
        self.run(by(secret, self.backup_schedule(volume, Some(REPOSITORY))))?;
        self.ask(secret, hourly(volume))?;
        self.run_schedule(volume)
    }

    fn finish(&mut self, job: Uuid, transferred_bytes: u64, has_expired: bool) {
        let progress = JobProgress {
            transferred_bytes,
            ..JobProgress::default()
        };
        for (epoch, step) in [
            (0, JobStep::Start),
            (
                1,
                JobStep::Done {
                    progress,
                    warning: None,
                    has_expired,
                },
            ),
        ] {
            let report = JobReport {
                job,
                gateway: "a".into(),
                epoch,
                step,
            };
            self.fixture.ok(Command::Backups(BackupCommand::Report {
                report,
                now: self.fixture.now,
            }));
        }
    }

    fn token(&self) -> &ApiToken {
        self.fixture.bench.machine.api_tokens.iter().next().unwrap()
    }

    /// Repeats `attempt` until the share of `noun` refuses it. The other provisioner must then
    /// still get everything.
    #[track_caller]
    fn exhaust(mut self, noun: &str, attempt: fn(&mut Self) -> Result<(), String>) {
        let refused = (0..=LEFT).find_map(|granted| Some((granted, attempt(&mut self).err()?)));
        let (granted, refusal) = refused.unwrap();
        assert!(
            granted == 14 && refusal.contains(&format!("share of the cluster's {noun}")),
            "{granted}: {refusal}"
        );
        let volume = self.create(OTHER).unwrap();
        self.allow(OTHER, volume).unwrap();
        self.snapshot(OTHER, volume).unwrap();
        self.back_up(OTHER, volume).unwrap();
    }
}

fn entry(number: u128) -> AccessEntry {
    AccessEntry {
        initiator: format!("iqn.2026-01.example:{number}"),
        networks: vec![],
        read_only: false,
        chap: None,
    }
}

fn hourly(volume: VolumeId) -> SnapshotRequest {
    let schedule = Some(Schedule {
        every_ms: HOUR_MS,
        keep_last: 1,
        ..Schedule::default()
    });
    SnapshotRequest::SetSchedule {
        volumes: vec![volume],
        schedule,
    }
}

#[track_caller]
fn refuses<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
    let refusal = result.unwrap_err();
    assert!(refusal.contains(expected), "{refusal}");
}

#[test]
fn a_provisioner_cannot_use_up_the_volumes() {
    let mut tenants = Tenants::new();
    let copy = tenants.fixture.info(VOLUME).clone();
    let id = |n: usize| VolumeId(Uuid::from_u128(1_000_000 + n as u128));
    tenants
        .machine()
        .volumes
        .replace((2..MAX_VOLUMES - LEFT).map(|n| VolumeInfo {
            id: id(n),
            ..copy.clone()
        }));
    tenants.exhaust("volumes", |tenants| tenants.create(GREEDY).map(drop));
}

#[test]
fn a_provisioner_cannot_use_up_the_mirrors() {
    let mut tenants = Tenants::new();
    let mirrors = &mut tenants.machine().volumes.get_mut(VOLUME).unwrap().mirrors;
    let empty = MirrorInfo {
        replicas: vec![],
        in_sync: InSyncSet::default(),
        ..mirrors[0].clone()
    };
    mirrors.resize(MAX_ALL_MIRRORS - LEFT - 1, empty);
    tenants.exhaust("mirrors", |tenants| tenants.create(GREEDY).map(drop));
}

#[test]
fn a_provisioner_cannot_use_up_the_snapshots() {
    let mut tenants = Tenants::new();
    tenants.machine().volumes.summary_mut(VOLUME).layers = (MAX_CLUSTER_SNAPSHOTS - LEFT) as u32;
    tenants.exhaust("snapshots", |tenants| {
        tenants.snapshot(GREEDY, tenants.own).map(drop)
    });
}

#[test]
fn a_provisioner_cannot_use_up_the_snapshot_labels() {
    let mut tenants = Tenants::new();
    tenants.fixture.take(VOLUME, "large");
    let mut catalogue = Catalogue::clone(tenants.machine().catalogue(VOLUME).unwrap());
    let value = "v".repeat(MAX_CLUSTER_SNAPSHOT_LABEL_BYTES - LEFT * LABEL_BYTES - 1);
    catalogue.layers[0]
        .snapshot
        .as_mut()
        .unwrap()
        .labels
        .insert("k".into(), value);
    tenants.machine().catalogues.replace(VOLUME, catalogue);
    tenants.exhaust("bytes of snapshot labels", |tenants| {
        tenants.snapshot(GREEDY, tenants.own).map(drop)
    });
}

#[test]
fn a_provisioner_cannot_use_up_the_access_entries() {
    let mut tenants = Tenants::new();
    tenants
        .machine()
        .volumes
        .get_mut(VOLUME)
        .unwrap()
        .access
        .entries = vec![entry(0); MAX_ALL_ENTRIES - LEFT];
    tenants.exhaust("access entries", |tenants| {
        tenants.allow(GREEDY, tenants.own)
    });
}

#[test]
fn a_provisioner_cannot_use_up_the_jobs() {
    let mut tenants = Tenants::new();
    for number in 0..MAX_ACTIVE_JOBS - LEFT {
        let work = JobWork::Prune {
            cluster: Default::default(),
            delete: None,
            force: false,
        };
        tenants.machine().backups.queue_job(
            Uuid::from_u128(number as u128),
            REPOSITORY.into(),
            work,
            None,
            0,
        );
    }
    tenants.exhaust("jobs", |tenants| {
        let volume = tenants.create(GREEDY)?;
        tenants.back_up(GREEDY, volume).map(drop)
    });
}

#[test]
fn a_flood_of_commands_displaces_only_those_of_its_token() {
    let mut tenants = Tenants::new();
    let record = |caller: &str, count| {
        let event = ClusterEvent::new(Severity::Info, EventKind::Command, "did something");
        let events = vec![
            ClusterEvent {
                caller: Some(caller.into()),
                ..event
            };
            count
        ];
        Command::Events(EventsCommand::Record { events, through: 0 })
    };
    tenants.run(record("token b", 1)).unwrap();
    for _ in 0..10 {
        tenants.run(record("token a", MAX_BATCH)).unwrap();
    }
    let all = tenants.machine().events().list(EventQuery {
        after: 0,
        limit: u64::MAX,
    });
    assert_eq!(
        (all.len(), all[0].caller.as_deref()),
        (MAX_COMMANDS, Some("token b"))
    );

    let volume = tenants.own;
    tenants.fixture.ok(Command::CloseSession {
        volume,
        epoch: tenants.fixture.info(volume).session.epoch,
        clean: true,
    });
    tenants.fixture.ok(by(
        GREEDY,
        Command::RenameVolume {
            volume,
            name: "payroll".into(),
        },
    ));
    assert_eq!(
        tenants.token().tenancy.accounts[&volume].events_after,
        all[MAX_COMMANDS - 1].seq
    );
}

#[test]
fn a_flood_of_events_about_a_volume_displaces_only_those_of_its_owner() {
    let mut tenants = Tenants::new();
    let other = tenants.create(OTHER).unwrap();
    let [quiet, noisy] =
        [other, tenants.own].map(|volume| tenants.fixture.info(volume).name.clone());
    let record = |volume: &str, count| {
        let event =
            ClusterEvent::new(Severity::Info, EventKind::Session, "was opened").of_volume(volume);
        Command::Events(EventsCommand::Record {
            events: vec![event; count],
            through: 0,
        })
    };
    tenants.run(record(&quiet, 1)).unwrap();
    for _ in 0..=MAX_OBSERVATIONS / MAX_BATCH {
        tenants.run(record(&noisy, MAX_BATCH)).unwrap();
    }
    tenants.run(record("already-deleted", 1)).unwrap();
    let machine = tenants.machine();
    let all = machine.events().list(EventQuery {
        after: 0,
        limit: u64::MAX,
    });
    assert_eq!(
        (all.len(), all[0].volume.as_ref()),
        (MAX_OBSERVATIONS, Some(&quiet))
    );
    assert_eq!(
        Metadata::decode(&machine.encode()).unwrap().events(),
        machine.events()
    );
}

#[test]
fn the_pool_quota_refuses_every_kind_of_growth_until_a_node_measures_less() {
    let mut tenants = Tenants::new();
    let volume = tenants.own;
    // Each of three replicas takes 13 MiB, 24 MiB for its area, and 1 MiB for each snapshot.
    tenants.limit(LimitChange::PoolQuota(Some(120 * MIB)));
    let first = tenants.snapshot(GREEDY, volume).unwrap();
    tenants.snapshot(GREEDY, volume).unwrap();
    let quota = "the pool quota of API token a";
    refuses(tenants.snapshot(GREEDY, volume), quota);
    refuses(tenants.back_up(GREEDY, volume), quota);
    refuses(tenants.create(GREEDY), quota);
    refuses(
        tenants.ask(
            GREEDY,
            SnapshotRequest::Rollback {
                target: at(volume, &first),
                keep_as: "x".into(),
            },
        ),
        quota,
    );
    for command in [
        Command::Resize(ResizeCommand::Request {
            volume,
            size: 2 * MIB,
            absent: vec![],
        }),
        Command::Healing(HealingCommand::SetRedundancy {
            volume,
            replicas: Some(4),
            min_in_sync: None,
        }),
    ] {
        refuses(tenants.run(by(GREEDY, command)), quota);
    }

    let sample = [(
        tenants.fixture.info(volume).mirrors[0].in_sync.members[0],
        24 * MIB,
    )]
    .into();
    let reports = due_area_reports(&tenants.machine().view(false), &sample);
    tenants
        .fixture
        .ok(Command::ApiTokens(ApiTokenCommand::Areas(reports)));
    assert_eq!(
        due_area_reports(&tenants.machine().view(false), &sample),
        []
    );
    tenants.snapshot(GREEDY, volume).unwrap();
    refuses(tenants.snapshot(GREEDY, volume), quota);

    tenants.limit(LimitChange::PoolQuota(Some(MIB)));
    let keep_until_unix_ms = tenants.fixture.now.unix_ms + HOUR_MS;
    refuses(
        tenants.ask(
            GREEDY,
            SnapshotRequest::Lock {
                snapshot: at(volume, &first),
                keep_until_unix_ms,
            },
        ),
        quota,
    );
    tenants
        .ask(GREEDY, SnapshotRequest::Delete(vec![at(volume, &first)]))
        .unwrap();
}

#[test]
fn the_charge_for_a_replica_covers_its_container() {
    for size in (12..44)
        .map(|bits| 1u64 << bits)
        .flat_map(|size| [size, size + 4096])
    {
        assert!(
            replica_charge(size) >= proto_base::pool::footprint::container_bytes(size / 4096),
            "{size}"
        );
    }
}

#[test]
fn an_admin_caps_or_forbids_locks() {
    let mut tenants = Tenants::new();
    let volume = tenants.own;
    let now_unix_ms = tenants.fixture.now.unix_ms;
    let name = tenants.snapshot(GREEDY, volume).unwrap();
    let lock = |ms| SnapshotRequest::Lock {
        snapshot: at(volume, &name),
        keep_until_unix_ms: now_unix_ms + ms,
    };
    tenants.limit(LimitChange::MaxLock(Some(HOUR_MS)));
    refuses(tenants.ask(GREEDY, lock(HOUR_MS + 1)), "no later than");
    tenants.ask(GREEDY, lock(HOUR_MS)).unwrap();
    tenants.limit(LimitChange::MaxLock(Some(0)));
    let locked = SnapshotSpec {
        keep_until_unix_ms: Some(now_unix_ms + 1),
        ..SnapshotSpec::new(vec![volume], "x")
    };
    refuses(
        tenants.ask(GREEDY, SnapshotRequest::Create(locked)),
        "may not lock",
    );
}

#[test]
fn scheduled_backups_stop_at_the_backup_quota() {
    let mut tenants = Tenants::new();
    let volume = tenants.own;
    tenants.limit(LimitChange::BackupQuota(Some(3 * MIB)));
    let job = tenants.back_up(GREEDY, volume).unwrap();
    tenants.finish(job, 2 * MIB, false);
    let job = tenants.run_schedule(volume).unwrap();
    tenants.finish(job, MIB, false);
    refuses(tenants.run_schedule(volume), "backup quota");
    tenants.limit(LimitChange::ResetBackupUse);
    let job = tenants.run_schedule(volume).unwrap();
    tenants.finish(job, 9 * MIB, true);
    assert_eq!(
        tenants.token().tenancy.backup_bytes(),
        2 * MIB,
        "an expiry caps the charge"
    );
}

#[test]
fn a_provisioner_neither_expires_nor_starves_the_backups_of_an_admin() {
    let mut tenants = Tenants::new();
    let volume = tenants.own;
    tenants
        .run(tenants.backup_schedule(volume, Some(REPOSITORY)))
        .unwrap();
    tenants.fixture.ask(hourly(volume));
    refuses(tenants.ask(GREEDY, hourly(volume)), "only an admin");
    refuses(
        tenants.run(by(GREEDY, tenants.backup_schedule(volume, None))),
        "only an admin",
    );
    tenants.limit(LimitChange::PoolQuota(Some(0)));
    let job = tenants.run_schedule(volume).unwrap();

    tenants
        .ask(
            GREEDY,
            SnapshotRequest::SetSchedule {
                volumes: vec![volume],
                schedule: None,
            },
        )
        .unwrap();
    refuses(tenants.ask(GREEDY, hourly(volume)), "only an admin");
    tenants.finish(job, MIB, false);
    tenants.ask(GREEDY, hourly(volume)).unwrap();
    refuses(tenants.back_up(GREEDY, volume), "only an admin");
    tenants.fixture.ok(admin(ApiTokenRequest::Give {
        volume,
        name: Some(OTHER.into()),
    }));
    refuses(tenants.back_up(OTHER, volume), "only an admin");
}
