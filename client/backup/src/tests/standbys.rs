//! Seeded runs of a group of two volumes in three clusters, which back up, follow, demote, promote
//! and prune. Every operation may be interrupted. In half of the seeds, operators also force
//! promotions. The checks are:
//!
//! 1. A standby holds exactly one published backup after each update, and never returns to an older
//!    one.
//! 2. A promotion without force loses no write, and makes no second primary.
//! 3. A former primary starts no backup after a recorded promotion, and one primary at most is left
//!    in the end.
//! 4. Every backup restores, although it uses copies of another cluster's packs.
//!
//! The decisions are the crate's. The roles and snapshots, which a cluster keeps in raft, are
//! modelled here.

mod decisions;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use proto_base::id::{ClusterId, VolumeId};
use uuid::Uuid;

use super::store::Memory;
use super::support::{
    Attempt, Disk, Job, Jobs, MAX_POLLS, Random, SMALL, id, key, noise, poll, record, restored, run,
};
use super::{Fault, assert_detected, run_seed, seeds};
use crate::format::names::Name;
use crate::{
    Backup, BackupId, BackupRequest, Base, Error, Progress, Repository, Source, Standby,
    VolumeRecord,
};

const STEPS: usize = 400;
const SITES: usize = 3;
const SIZE: usize = 5 * 256;

/// The contents of the group's volumes.
type Contents = [Vec<u8>; 2];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// With the promotion counter.
    Primary(u64),
    /// It takes no writes, and has not published its final backup.
    Demoted(u64),
    Standby,
}

enum Outcome {
    Published(Arc<Backup>),
    Applied(Option<Arc<Backup>>),
    Promoted { promotion: u64, force: bool },
    Pruned,
}

type Operation = LocalBoxFuture<'static, Result<Outcome, Error>>;

struct Site {
    repository: Repository,
    jobs: Jobs,
    role: Role,
    head: [Arc<Disk>; 2],
    /// The last backup that the standby has applied.
    applied: Option<Arc<Backup>>,
    /// The head equals that backup.
    is_clean: bool,
    operation: Option<Operation>,
    /// Acknowledged backups, oldest first.
    backups: Vec<BackupId>,
}

/// What a backup job was given.
struct Snapshot {
    contents: Contents,
    /// The highest promotion that the repository had recorded when the job began.
    recorded: u64,
    /// The counter that the site knew. The job may find a higher one in the repository.
    promotion: u64,
}

struct Simulation {
    random: Random,
    may_force: bool,
    store: Arc<Memory>,
    sites: [Site; SITES],
    snapshots: BTreeMap<BackupId, Snapshot>,
    /// The last contents of each primary, by its site and promotion.
    written: BTreeMap<(ClusterId, u64), Contents>,
    switches: usize,
}

fn cluster(site: usize) -> ClusterId {
    ClusterId(Uuid::from_u128(site as u128 + 1))
}

/// The volumes of site 0 are the first primaries.
fn volume(site: usize, member: usize) -> VolumeId {
    VolumeId(Uuid::from_u128((10 + 2 * site + member) as u128))
}

fn disk(data: Vec<u8>) -> Arc<Disk> {
    Arc::new(Disk(Mutex::new(data)))
}

impl Site {
    fn contents(&self) -> Contents {
        self.head.each_ref().map(|disk| disk.contents())
    }

    fn group(&self, site: usize) -> [Standby; 2] {
        let applied = |member| self.applied.as_ref().map(|backup| backup.applied(member));
        [0, 1].map(|at| Standby {
            volume: volume(site, at),
            lineage: volume(0, at),
            applied: applied(at),
        })
    }

    fn interrupt(&mut self) {
        self.operation = None;
        self.jobs.lock().unwrap().clear();
    }
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let store = Arc::new(Memory::default());
        let site = |site: usize| Site {
            repository: Repository::new(store.clone(), Some(&key(1)), SMALL, (site as u64) << 32),
            jobs: Jobs::default(),
            role: if site == 0 {
                Role::Primary(0)
            } else {
                Role::Standby
            },
            head: [0, 1].map(|member| disk(noise(2 * site + member, SIZE))),
            applied: None,
            is_clean: false,
            operation: None,
            backups: Vec::new(),
        };
        let sites: [Site; SITES] = std::array::from_fn(site);
        let written = BTreeMap::from([((cluster(0), 0), sites[0].contents())]);
        let snapshots = BTreeMap::new();
        Self {
            random: Random(seed),
            may_force: seed % 2 == 1,
            store,
            sites,
            snapshots,
            written,
            switches: 0,
        }
    }

    fn write(&mut self, site: usize, promotion: u64) {
        let member = self.random.below(2);
        let at = self.random.below(SIZE - 300);
        let bytes = if self.random.below(4) == 0 {
            vec![0; 300]
        } else {
            noise(self.random.below(1 << 30), 300)
        };
        self.sites[site].head[member].0.lock().unwrap()[at..at + 300].copy_from_slice(&bytes);
        self.written
            .insert((cluster(site), promotion), self.sites[site].contents());
    }

    fn back_up(&mut self, site: usize, promotion: u64) -> Operation {
        let layer = self.snapshots.len();
        let own = &self.sites[site];
        let claim = |path: &String| match Name::parse(path) {
            Some((_, Name::Claim(claim))) => Some(claim.promotion),
            _ => None,
        };
        let recorded = self
            .store
            .state()
            .objects
            .keys()
            .filter_map(claim)
            .max()
            .unwrap_or(0);
        self.snapshots.insert(
            id(layer),
            Snapshot {
                contents: own.contents(),
                recorded,
                promotion,
            },
        );
        let member = |at: usize| {
            let record = record(volume(site, at), SIZE as u64, layer);
            let source: Arc<dyn Source> = disk(own.head[at].contents());
            (
                VolumeRecord {
                    lineage: volume(0, at),
                    promotion,
                    ..record
                },
                source,
            )
        };
        let is_final = own.role == Role::Demoted(promotion);
        let volumes = vec![member(0), member(1)];
        let request = BackupRequest {
            id: id(layer),
            cluster: cluster(site),
            is_final,
            scheduled: false,
            volumes,
        };
        own.jobs.lock().unwrap().insert(request.id, Job::default());
        let repository = own.repository.clone();
        let attempt = Attempt::new(&own.jobs, request.id);
        Box::pin(async move {
            let progress = Progress::default();
            let backup = repository.backup(request, &attempt, &progress).await?;
            assert!(
                !progress.has_repaired(),
                "a job found damage in an intact store"
            );
            Ok(Outcome::Published(Arc::new(backup)))
        })
    }

    fn follow(&mut self, site: usize) -> Operation {
        let own = &mut self.sites[site];
        let repository = own.repository.clone();
        let group = own.group(site);
        let head = own.head.clone();
        let base = if own.is_clean {
            own.applied.clone()
        } else {
            None
        };
        own.is_clean = false;
        Box::pin(async move {
            let Some((backup, positions)) = repository.list().await?.next_for(&group) else {
                return Ok(Outcome::Applied(base));
            };
            for (disk, position) in head.iter().zip(positions) {
                let reader = repository
                    .reader(backup.cluster, backup.id, position, None)
                    .await?;
                let old = match &base {
                    Some(base) => repository
                        .reader(base.cluster, base.id, position, None)
                        .await
                        .ok(),
                    None => None,
                };
                let base = old.as_ref().map_or(Base::Unknown(&**disk), Base::Backup);
                reader
                    .restore(base, 0, &**disk, &Progress::default())
                    .await?;
            }
            Ok(Outcome::Applied(Some(backup)))
        })
    }

    fn promote(&self, site: usize, force: bool) -> Operation {
        let repository = self.sites[site].repository.clone();
        let group = self.sites[site].group(site);
        Box::pin(async move {
            Ok(Outcome::Promoted {
                promotion: repository.promote(cluster(site), &group, force).await?,
                force,
            })
        })
    }

    /// Deletes the site's oldest backups, or its newest one, and prunes.
    fn prune(&mut self, site: usize) -> Operation {
        let own = &mut self.sites[site];
        let older = own.backups.len().saturating_sub(1);
        let deleted = own.backups.drain(if self.random.below(4) == 0 {
            older..own.backups.len()
        } else {
            0..older
        });
        let deleted: Vec<BackupId> = deleted.collect();
        let repository = own.repository.clone();
        let attempt = Attempt::pruning(&own.jobs);
        let prune = async move {
            for id in deleted {
                repository.delete(cluster(site), id, false).await?;
            }
            repository
                .prune(cluster(site), &attempt, &Progress::default())
                .await
                .map(|_| Outcome::Pruned)
        };
        prune.boxed_local()
    }

    fn start(&mut self, site: usize) {
        let operation = match (self.sites[site].role, self.random.below(12)) {
            (_, 0..=1) => self.prune(site),
            (Role::Primary(promotion), 2..=4) => {
                self.sites[site].role = Role::Demoted(promotion);
                self.back_up(site, promotion)
            }
            (Role::Primary(promotion) | Role::Demoted(promotion), _) => {
                self.back_up(site, promotion)
            }
            (Role::Standby, 2) if self.may_force => self.promote(site, true),
            (Role::Standby, 2..=5) => self.promote(site, false),
            (Role::Standby, _) => self.follow(site),
        };
        self.sites[site].operation = Some(operation);
    }

    fn advance(&mut self, site: usize, polls: usize) {
        let own = &mut self.sites[site];
        let Some(operation) = &mut own.operation else {
            return;
        };
        let Some(result) = (0..polls).find_map(|_| poll(operation.as_mut())) else {
            return;
        };
        own.interrupt();
        match result {
            Ok(Outcome::Published(backup)) => {
                assert!(
                    backup.volumes[0].promotion >= self.snapshots[&backup.id].recorded,
                    "a former primary published"
                );
                own.backups.push(backup.id);
                if backup.is_final {
                    own.role = Role::Standby;
                    own.applied = Some(backup);
                    own.is_clean = true;
                }
            }
            Ok(Outcome::Applied(Some(backup))) => {
                assert!(
                    own.contents() == self.snapshots[&backup.id].contents,
                    "the standby differs from its backup"
                );
                if let Some(old) = own.applied.replace(backup.clone()) {
                    let place = |it: &Backup| (it.volumes[0].promotion, it.cluster, it.id);
                    assert!(place(&old) <= place(&backup), "the standby went back");
                }
                own.is_clean = true;
            }
            Ok(Outcome::Promoted { promotion, force }) => self.promoted(site, promotion, force),
            Ok(Outcome::Applied(None) | Outcome::Pruned) | Err(Error::NotPromotable(_)) => {}
            // The former primary fails back (B11).
            Err(Error::Promoted { .. }) => {
                assert!(
                    self.may_force || matches!(own.role, Role::Demoted(_)),
                    "the only primary was superseded"
                );
                own.role = Role::Standby;
                own.applied = None;
                own.is_clean = false;
            }
            // A standby holds nothing here, so its backup may be pruned during the update.
            Err(Error::UnknownBackup(_) | Error::Missing(_) | Error::Damaged { .. })
                if own.role == Role::Standby => {}
            Err(error) => assert!(error.is_transient(), "site {site}: {error}"),
        }
    }

    fn promoted(&mut self, site: usize, promotion: u64, force: bool) {
        let backup = self.sites[site]
            .applied
            .take()
            .expect("an empty standby was promoted");
        let contents = self.snapshots[&backup.id].contents.clone();
        assert!(promotion > backup.volumes[0].promotion);
        if !force {
            assert!(
                contents == self.written[&(backup.cluster, self.snapshots[&backup.id].promotion)],
                "a write is lost"
            );
            self.switches += 1;
        }
        if !self.may_force {
            assert_eq!(self.primaries(), [], "there is a second primary");
            let newest = self
                .written
                .iter()
                .max_by_key(|((_, promotion), _)| *promotion)
                .unwrap();
            assert!(contents == *newest.1, "a later primary's write is lost");
        }
        self.written
            .insert((cluster(site), promotion), contents.clone());
        self.sites[site].role = Role::Primary(promotion);
        self.sites[site].head = contents.map(disk);
    }

    fn primaries(&self) -> Vec<(usize, u64)> {
        let primary = |site: usize| match self.sites[site].role {
            Role::Primary(promotion) => Some((site, promotion)),
            _ => None,
        };
        (0..SITES).filter_map(primary).collect()
    }

    fn step(&mut self) {
        let site = self.random.below(SITES);
        match (self.random.below(40), self.sites[site].role) {
            (0, _) => self.sites[site].interrupt(),
            (1, _) => self.store.state().complete_late(&mut self.random),
            (2..=7, Role::Primary(promotion)) => self.write(site, promotion),
            _ if self.sites[site].operation.is_none() => self.start(site),
            _ => {
                let polls = [2, 8, 64][self.random.below(3)];
                self.advance(site, polls);
            }
        }
    }

    fn complete(&mut self, site: usize, operation: Operation) {
        self.sites[site].operation = Some(operation);
        self.advance(site, MAX_POLLS);
    }

    fn check_end(&mut self) {
        self.store.state().flaky = None;
        self.sites.iter_mut().for_each(Site::interrupt);
        for (site, promotion) in self.primaries().repeat(2) {
            if self.sites[site].role == Role::Primary(promotion) {
                let backup = self.back_up(site, promotion);
                self.complete(site, backup);
            }
        }
        assert!(self.primaries().len() <= 1, "two primaries keep publishing");
        if let Some(&(primary, _)) = self.primaries().first()
            && !self.may_force
        {
            for site in (0..SITES).filter(|site| *site != primary) {
                self.sites[site].role = Role::Standby;
                let follow = self.follow(site);
                self.complete(site, follow);
                assert!(
                    self.sites[site].contents() == self.sites[primary].contents(),
                    "site {site} stays behind"
                );
            }
        }
        let repository = &self.sites[0].repository;
        for (backup, position, _) in run(repository.list()).unwrap().volumes() {
            let reader = run(repository.reader(backup.cluster, backup.id, position, None)).unwrap();
            assert!(
                run(restored(&reader)).unwrap() == self.snapshots[&backup.id].contents[position]
            );
        }
    }
}

/// Returns the number of promotions without force.
fn simulate(seed: u64) -> usize {
    let mut simulation = Simulation::new(seed);
    simulation.store.state().flaky = Some(Random(!seed));
    for _ in 0..STEPS {
        simulation.step();
    }
    simulation.check_end();
    simulation.switches
}

#[test]
fn random_switches_lose_no_write() {
    let seeds = seeds(40);
    let switches: usize = seeds.clone().map(|seed| run_seed(seed, simulate)).sum();
    println!("{switches} planned switches were checked");
    assert!(switches >= seeds.count() / 2);
}

#[test]
fn seeds_detect_planted_faults() {
    use Fault::*;
    // Each search starts at a seed that detects the fault, to save time.
    let faults = [
        (FailedCopyIgnored, 0),
        (StandbyGoesBack, 0),
        (PromotedWithoutDemotion, 0),
        (PromotedWhileBehind, 0),
        (ClaimUnchecked, 20),
        (FormerPrimaryPublishes, 3),
    ];
    for (fault, first) in faults {
        assert_detected(fault, || {
            for seed in first..first + 1000 {
                run_seed(seed, simulate);
            }
        });
    }
}

#[test]
fn promoted_group_copies_its_packs_within_the_store() {
    let mut simulation = Simulation::new(1);
    let backup = simulation.back_up(0, 0);
    simulation.complete(0, backup);
    let follow = simulation.follow(1);
    simulation.complete(1, follow);
    simulation.complete(1, simulation.promote(1, true));
    let Ok(Outcome::Published(backup)) = run(simulation.back_up(1, 1)) else {
        panic!("nothing was published")
    };
    assert!(simulation.store.state().copies >= 4);

    let repository = &simulation.sites[0].repository;
    run(repository.delete(cluster(0), id(0), false)).unwrap();
    run(repository.prune(
        cluster(0),
        &Attempt::pruning(&Jobs::default()),
        &Progress::default(),
    ))
    .unwrap();
    let reader = run(repository.reader(backup.cluster, backup.id, 1, None)).unwrap();
    assert!(run(restored(&reader)).unwrap() == simulation.snapshots[&id(0)].contents[1]);
}
