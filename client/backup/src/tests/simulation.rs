//! Seeded runs of backups, restores, deletions and pruning in two clusters, which share a
//! repository and a volume name. Jobs crash, are cancelled, and keep running after they are
//! superseded. The store fails requests, and completes them late. In some seeds it also loses and
//! alters objects, or fills up. In half of the seeds, its listings are cut, late or stale, and its
//! reads have passing errors. No check excuses those. The checks are:
//!
//! 1. Every published backup restores to its snapshot's bytes, and so does a deleted backup that a
//!    reader holds.
//! 2. After damage, a published backup restores or fails its next verification. It never restores
//!    wrong data.
//! 3. A backup that starts after the loss of a pack, or after a verification, is intact.
//! 4. A cluster whose objects are intact meets no damage, whatever happens to the other cluster.
//! 5. Deleting and pruning work in a full store, and remove every unused object in the end.
//! 6. Half of the seeds also lock backups, and run rounds of verification. No locked backup is
//!    deleted, no round reports an intact backup, and a pass reports every backup that does not
//!    restore.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use proto_cluster::cluster::VerificationState;
use uuid::Uuid;

use super::store::Memory;
use super::support::{Cluster, Random, noise, poll, run, schedule_of};
use super::{Fault, assert_detected, run_seed, seeds};
use crate::evidence::SENTINEL_SECONDS;
use crate::format::names::Name;
use crate::{Backup, BackupId, Error, Progress};

const STEPS: usize = 300;
/// The second cluster takes one step in this many.
const NEIGHBOUR_INTERVAL: usize = 5;
const MAX_JOBS: usize = 4;
const ROUNDS_PER_PASS: u64 = 3;
/// Every lock ends after the last step. The store's clock advances by a second in each.
const LOCK_END_S: u64 = 2 * STEPS as u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Backup(usize),
    /// The backup's number, and the holder.
    Restore(usize, Uuid),
    Prune,
    Verify,
}

/// Returns whether it has found damage.
type Attempt = LocalBoxFuture<'static, Result<bool, Error>>;

/// What the store does during a run, besides failing requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Hazard {
    None,
    LosesPacks,
    Corrupts,
    Fills,
}

/// One cluster's part of a run.
struct Simulation {
    random: Random,
    hazard: Hazard,
    /// Backups from this number on must be intact. It is 0 until the store damages an object.
    intact_from: usize,
    /// Backups whose markers the store has damaged.
    lost_markers: BTreeSet<BackupId>,
    cluster: Cluster,
    store: Arc<Memory>,
    data: Vec<u8>,
    /// The current attempt of each running job.
    tasks: BTreeMap<Task, Attempt>,
    /// Attempts that were superseded or cancelled, and have not noticed.
    stale: Vec<Attempt>,
    /// Whether each restore has opened its backup.
    opened: BTreeMap<Uuid, Rc<Cell<bool>>>,
    /// Backups that were acknowledged, and have not been deleted.
    published: BTreeSet<usize>,
    /// The number of restores that were compared.
    checked: usize,
    /// The verification's progress, in the seeds that draw rounds and locks.
    schedule: Option<VerificationState>,
    /// The date that the last completed round has returned.
    fresh_unix_s: Rc<Cell<Option<u64>>>,
    locked: BTreeSet<usize>,
}

fn number(backup: &Backup) -> usize {
    backup.volumes[0].snapshot.layer.0 as usize
}

impl Simulation {
    fn new(seed: u64, hazard: Hazard, cluster: Cluster, store: &Arc<Memory>) -> Self {
        Self {
            random: Random(seed),
            hazard,
            intact_from: 0,
            lost_markers: BTreeSet::new(),
            cluster,
            store: store.clone(),
            data: noise(0, 24 * 256),
            tasks: BTreeMap::new(),
            stale: Vec::new(),
            opened: BTreeMap::new(),
            published: BTreeSet::new(),
            checked: 0,
            schedule: (seed & 4 != 0).then(|| schedule_of(ROUNDS_PER_PASS)),
            fresh_unix_s: Rc::default(),
            locked: BTreeSet::new(),
        }
    }

    fn is_damaged(&self) -> bool {
        self.intact_from > 0
    }

    /// Starts an attempt, and returns the previous one.
    fn spawn(&mut self, task: Task) -> Option<Attempt> {
        let cluster = self.cluster.clone();
        let mut attempt = match task {
            Task::Backup(number) => {
                let backup = async move {
                    let progress = Progress::default();
                    cluster
                        .attempt_with(number, &progress)
                        .await
                        .map(|_| progress.has_repaired())
                };
                backup.boxed_local()
            }
            Task::Prune => async move {
                cluster
                    .prune()
                    .await
                    .map(|it| !it.damaged_objects.is_empty())
            }
            .boxed_local(),
            Task::Verify => {
                let round = self.schedule.as_ref().unwrap().next_round();
                let fresh_unix_s = self.fresh_unix_s.clone();
                let verify = async move {
                    let result = cluster.verify_round(round).await?;
                    fresh_unix_s.set(result.fresh_unix_s);
                    Ok::<bool, Error>(!result.damaged.is_empty())
                };
                verify.boxed_local()
            }
            Task::Restore(number, holder) => {
                let opened = self.opened.entry(holder).or_default().clone();
                let restore = async move {
                    let reader = cluster
                        .repository
                        .reader(cluster.id, cluster.backup_id(number), 0, Some(holder))
                        .await?;
                    opened.set(true);
                    cluster.check_reader(&reader).await.map(|()| false)
                };
                restore.boxed_local()
            }
        };
        // The attempt takes its epoch, and sends its first request.
        assert!(poll(attempt.as_mut()).is_none());
        self.tasks.insert(task, attempt)
    }

    fn write(&mut self) {
        if self.random.below(8) == 0 {
            self.data.resize(1 + self.random.below(48 * 256), 0);
        }
        for _ in 0..self.random.below(4) {
            let start = self.random.below(self.data.len());
            let len = self.random.below(self.data.len() - start + 1);
            let bytes = match self.random.below(4) {
                0 => vec![self.random.below(2) as u8; len],
                _ => noise(self.random.below(1000), len),
            };
            self.data[start..start + len].copy_from_slice(&bytes);
        }
    }

    fn advance(&mut self, task: Task) {
        let attempt = self.tasks.get_mut(&task).unwrap();
        // Pruning makes about twice the requests of the other tasks.
        let polls = self.random.below(if task == Task::Prune { 64 } else { 32 });
        let mut advance = || (0..=polls).find_map(|_| poll(attempt.as_mut()));
        // A round makes too many requests to end between two failures.
        let result = if task == Task::Verify {
            self.store.without_failures(advance)
        } else {
            advance()
        };
        let Some(result) = result else { return };
        self.tasks.remove(&task);
        match (task, result) {
            (_, Err(error)) if error.is_transient() => drop(self.spawn(task)),
            (_, Ok(true)) if !self.is_damaged() => {
                panic!("{task:?} found damage in an intact store")
            }
            (Task::Backup(number), Ok(_)) => _ = self.published.insert(number),
            (Task::Backup(number), Err(Error::Full(_))) => self.cluster.end(number),
            (Task::Backup(number), Err(error))
                if error.is_damage() && number < self.intact_from =>
            {
                self.cluster.end(number);
            }
            (Task::Prune, Ok(_)) => self.check(),
            (Task::Verify, Ok(_)) => {
                let schedule = self.schedule.as_mut().unwrap();
                let round = schedule.next_round();
                schedule.complete(&round, self.fresh_unix_s.get(), 0);
            }
            (Task::Prune, Err(Error::PruningBlocked { .. })) if self.is_damaged() => {}
            (Task::Restore(number, holder), result) => {
                if let Err(error) = result {
                    let is_deleted = !self.published.contains(&number);
                    let is_refused = matches!(error, Error::UnknownBackup(_));
                    // A full store may have refused the hold.
                    let may_fail =
                        number < self.intact_from || is_deleted && self.hazard == Hazard::Fills;
                    let was_late = is_refused && is_deleted && !self.opened[&holder].get();
                    assert!(
                        was_late || may_fail && (is_refused || error.is_damage()),
                        "{task:?}: {error}"
                    );
                }
                let release = self.cluster.repository.release(
                    self.cluster.id,
                    self.cluster.backup_id(number),
                    holder,
                );
                self.store.reliably(|| run(release)).unwrap();
            }
            (_, Err(error)) => panic!("{task:?}: {error}"),
        }
    }

    fn fill_or_free(&mut self) {
        let mut state = self.store.state();
        let room = [0, 1, 2000][self.random.below(3)];
        state.capacity = state
            .capacity
            .is_none()
            .then_some(state.used_bytes() + room);
    }

    fn complete_all_late(&mut self) {
        let late = self.store.state().late.len();
        for _ in 0..late {
            self.store.state().complete_late(&mut self.random);
        }
    }

    /// Deletes and prunes while the store refuses every write. Without tombstones, no marker may be
    /// in flight.
    fn delete_over_quota(&mut self, number: usize) {
        self.tasks.remove(&Task::Prune);
        self.stale.clear();
        self.complete_all_late();
        self.store.state().is_over_quota = true;
        let deleted = self
            .store
            .reliably(|| run(self.cluster.delete_in_job(number, false)));
        match deleted {
            Ok(_) => _ = self.published.remove(&number),
            Err(error) => assert!(
                matches!(error, Error::Full(_)) && !self.store.paths("holds/").is_empty(),
                "{error}"
            ),
        }
        self.store.reliably(|| run(self.cluster.prune())).unwrap();
        self.store.state().is_over_quota = false;
        self.check();
    }

    fn lock(&mut self, number: usize) {
        match self
            .store
            .reliably(|| run(self.cluster.lock(number, LOCK_END_S * 1_000)))
        {
            Ok(()) => _ = self.locked.insert(number),
            Err(error) => assert!(
                self.lost_markers.contains(&self.cluster.backup_id(number)),
                "{error}"
            ),
        }
    }

    fn step(&mut self) {
        let task = self
            .tasks
            .keys()
            .nth(self.random.below(self.tasks.len().max(1)))
            .copied();
        let backup = self
            .published
            .iter()
            .nth(self.random.below(self.published.len().max(1)))
            .copied();
        let has_room = self.tasks.len() < MAX_JOBS;
        match (self.random.below(48), task, backup) {
            (0..=3, ..) if has_room => {
                self.write();
                let number = self.cluster.start(&self.data);
                self.spawn(Task::Backup(number));
            }
            (4..=6, ..) if !self.tasks.contains_key(&Task::Prune) => drop(self.spawn(Task::Prune)),
            (7..=8, _, Some(number)) if has_room => {
                self.spawn(Task::Restore(
                    number,
                    Uuid::from_u128(self.opened.len() as u128),
                ));
            }
            (9..=11, _, Some(number)) if self.locked.contains(&number) => {
                let deletion = self.cluster.repository.delete(
                    self.cluster.id,
                    self.cluster.backup_id(number),
                    true,
                );
                assert!(matches!(
                    self.store.without_failures(|| run(deletion)),
                    Err(Error::Locked { .. } | Error::UnreliableListing(_))
                ));
            }
            (9..=11, _, Some(number)) => {
                self.published.remove(&number);
                self.store.reliably(|| run(self.cluster.delete(number)));
            }
            (12..=13, ..) => self.store.state().complete_late(&mut self.random),
            (14, Some(task), _) => drop(self.spawn(task)),
            (15, Some(task @ (Task::Backup(_) | Task::Prune)), _) => {
                let superseded = self.spawn(task);
                self.stale.extend(superseded);
            }
            (16, Some(task @ Task::Backup(number)), _) => {
                self.stale.extend(self.tasks.remove(&task));
                self.cluster.end(number);
            }
            (21, ..) if matches!(self.hazard, Hazard::LosesPacks | Hazard::Corrupts) => {
                if self.random.below(2) == 0 {
                    self.corrupt();
                }
            }
            (21, ..) if self.hazard == Hazard::Fills => self.fill_or_free(),
            (22, _, Some(number)) if self.hazard == Hazard::Fills => self.delete_over_quota(number),
            // A full store cannot tell its time, and this host's clock has passed the lock's end.
            (23, _, Some(number)) if self.schedule.is_some() && self.hazard != Hazard::Fills => {
                self.lock(number)
            }
            (24..=25, ..) if self.schedule.is_some() && !self.tasks.contains_key(&Task::Verify) => {
                drop(self.spawn(Task::Verify));
            }
            (17..=20, ..) if !self.stale.is_empty() => {
                let at = self.random.below(self.stale.len());
                if (0..=self.random.below(32)).any(|_| poll(self.stale[at].as_mut()).is_some()) {
                    drop(self.stale.swap_remove(at));
                }
            }
            (_, Some(task), _) => self.advance(task),
            (_, None, _) => {}
        }
    }

    fn listed(&self) -> Vec<usize> {
        let listing = self.cluster.list();
        let own = listing
            .backups
            .iter()
            .filter(|backup| backup.cluster == self.cluster.id);
        own.inspect(|backup| assert_eq!(listing.find(&backup.name(0)).unwrap().0, **backup))
            .map(|it| number(it))
            .collect()
    }

    /// Returns whether the backup restores. Otherwise, verification must report the damage.
    fn restores_or_fails_verification(&self, number: usize) -> bool {
        let Err(error) = run(self.cluster.check(number)) else {
            return true;
        };
        assert!(
            error.is_damage() && number < self.intact_from,
            "backup {number}: {error}"
        );
        assert!(
            self.damaged_bytes(number) > 0,
            "verification passed backup {number}"
        );
        false
    }

    fn damaged_bytes(&self, number: usize) -> u64 {
        run(run(self.cluster.reader(number))
            .unwrap()
            .verify(&Progress::default()))
        .unwrap()
        .damaged_bytes
    }

    /// Every acknowledged backup is listed, and every listed backup restores to its snapshot or is
    /// reported as damaged.
    fn check(&mut self) {
        self.checked += self.store.reliably(|| {
            let listed = self.listed();
            let is_lost =
                |number: &usize| self.lost_markers.contains(&self.cluster.backup_id(*number));
            assert!(
                self.published
                    .iter()
                    .all(|it| listed.contains(it) || is_lost(it)),
                "a backup is lost"
            );
            listed
                .into_iter()
                .filter(|number| self.restores_or_fails_verification(*number))
                .count()
        });
    }

    /// Alters, truncates, replaces or removes one of the cluster's packs or markers.
    fn corrupt(&mut self) {
        let loses_pack = self.hazard == Hazard::LosesPacks;
        let is_exposed = |path: &String| match Name::parse(path) {
            Some((cluster, Name::Pack(_))) => cluster == self.cluster.id,
            Some((cluster, Name::Marker(_) | Name::Compacted(..))) => {
                cluster == self.cluster.id && !loses_pack
            }
            _ => false,
        };
        let paths: Vec<String> = self
            .store
            .paths("")
            .into_iter()
            .filter(is_exposed)
            .collect();
        if paths.is_empty() {
            return;
        }
        let [victim, other] = [(); 2].map(|()| &paths[self.random.below(paths.len())]);
        // A job notices a lost pack by itself, but altered bytes only after a verification.
        self.intact_from = if loses_pack {
            self.cluster.snapshots.len()
        } else {
            usize::MAX
        };
        if let Some((_, Name::Marker(id))) = Name::parse(victim) {
            self.lost_markers.insert(id);
        }
        let mut bytes = self.store.state().objects[victim].to_vec();
        let at = self.random.below(bytes.len().max(1));
        match self.random.below(4) {
            _ if loses_pack || bytes.is_empty() => {
                return drop(self.store.state().objects.remove(victim));
            }
            0 => bytes[at] ^= 1 << self.random.below(8),
            1 => bytes.truncate(at),
            2 => bytes = self.store.state().objects[other].to_vec(),
            _ => return drop(self.store.state().objects.remove(victim)),
        }
        self.store.alter(victim, bytes.into());
    }

    fn prune(&self) {
        match run(self.cluster.prune()) {
            Ok(pruned) => assert!(
                pruned.damaged_objects.is_empty() || self.is_damaged(),
                "{pruned:?}"
            ),
            Err(error) => assert!(
                matches!(error, Error::PruningBlocked { .. }) && self.is_damaged(),
                "{error}"
            ),
        }
    }

    /// A pass reports exactly the backups that do not restore.
    fn check_pass(&self) {
        let mut schedule = schedule_of(ROUNDS_PER_PASS);
        let mut reported = BTreeSet::new();
        for _ in 0..ROUNDS_PER_PASS {
            let round = schedule.next_round();
            let result = run(self.cluster.verify_round(round)).unwrap();
            schedule.complete(&round, result.fresh_unix_s, 0);
            reported.extend(result.damaged.iter().map(|(id, _)| *id));
        }
        // If a pack has two copies and one is damaged, the order of a reader's requests decides
        // which it uses.
        let copies = self.store.paths("compacted/");
        let folders: BTreeSet<&str> = copies
            .iter()
            .map(|path| path.rsplit_once('/').unwrap().0)
            .collect();
        if folders.len() < copies.len() {
            return;
        }
        for number in self.listed() {
            let is_reported = reported.contains(&self.cluster.backup_id(number));
            assert_eq!(
                run(self.cluster.check(number)).is_err(),
                is_reported,
                "backup {number}"
            );
        }
    }

    /// Verification agrees with restores, pruning spreads no damage, and the next backup is intact.
    fn check_corruption(&mut self) {
        let mut intact = self.listed();
        intact.retain(|number| self.restores_or_fails_verification(*number));
        assert!(
            intact.iter().all(|number| self.damaged_bytes(*number) == 0),
            "verification failed an intact backup"
        );
        self.prune();
        intact.push(number(&run(self.cluster.backup(&self.data))));
        for number in intact {
            assert_eq!(
                run(self.cluster.check(number)),
                Ok(()),
                "backup {number} after the corruption"
            );
        }
    }

    fn stop(&mut self) {
        self.tasks.clear();
        self.stale.clear();
        self.cluster.jobs.lock().unwrap().clear();
    }

    fn empty(&self) {
        for number in 0..self.cluster.snapshots.len() {
            run(self.cluster.delete_in_job(number, true)).unwrap();
        }
        run(self.cluster.prune()).unwrap();
    }
}

/// Returns the number of restores that were compared.
fn simulate(seed: u64) -> usize {
    let (mut cluster, store) = Cluster::in_memory();
    cluster.repository.geometry.pack_bytes = [256, 1024, 4096][seed as usize % 3];
    store.state().flaky = Some(Random(!seed));
    store.state().lies = (seed & 8 != 0).then_some(Random(seed << 32));
    let hazard = [
        Hazard::None,
        Hazard::LosesPacks,
        Hazard::None,
        Hazard::Corrupts,
        Hazard::Fills,
    ][seed as usize % 5];
    // A full store affects both clusters.
    let shared = if hazard == Hazard::Fills {
        hazard
    } else {
        Hazard::None
    };
    let mut neighbour = Simulation::new(seed ^ (1 << 32), shared, cluster.neighbour(), &store);
    let mut simulation = Simulation::new(seed, hazard, cluster, &store);
    neighbour.data.truncate(8 * 256);
    store.reliably(|| run(neighbour.cluster.backup(&neighbour.data)));
    neighbour.published.insert(0);
    for step in 0..STEPS {
        store.state().unix_s = step as u64;
        simulation.step();
        if step % NEIGHBOUR_INTERVAL == 0 {
            neighbour.step();
        }
    }

    simulation.stop();
    neighbour.stop();
    store.state().flaky = None;
    store.state().lies = None;
    simulation.prune();
    neighbour.prune();
    store.state().capacity = None;
    simulation.complete_all_late();
    run(simulation.cluster.backup(&simulation.data));
    simulation.check();
    simulation.hazard = Hazard::Corrupts;
    simulation.corrupt();
    if simulation.schedule.is_some() {
        simulation.check_pass();
    }
    simulation.check_corruption();

    store.state().unix_s = LOCK_END_S;
    store.state().is_over_quota = hazard == Hazard::Fills;
    simulation.empty();
    neighbour.check();
    neighbour.empty();
    assert_eq!(store.pack_bytes(), 0);
    store.state().unix_s += SENTINEL_SECONDS + 1;
    store.state().is_over_quota = false;
    simulation.prune();
    neighbour.prune();
    let may_stay =
        |path: &str| path.ends_with(".deleted") || path.ends_with("/clock") || path == "config";
    let left: Vec<String> = store
        .paths("")
        .into_iter()
        .filter(|path| !may_stay(path))
        .collect();
    assert!(left.is_empty(), "objects are left: {left:?}");
    simulation.checked + neighbour.checked
}

#[test]
fn random_jobs_lose_no_backup_and_leak_no_pack() {
    let seeds = seeds(25);
    let checked: usize = seeds.clone().map(|seed| run_seed(seed, simulate)).sum();
    println!("{checked} restores were compared");
    assert!(checked >= seeds.count());
}

#[test]
fn a_late_marker_of_a_pruned_backup_is_no_damage() {
    assert!(run_seed(75, simulate) > 0);
}

#[test]
fn seeds_detect_planted_faults() {
    use Fault::*;
    // Each search starts at a seed that detects the fault, to save time.
    let faults = [
        (FailedUploadIgnored, 0),
        (RunningPacksPruned, 3),
        (JobHoldsIgnored, 42),
        (ReadErrorIgnored, 1),
        (DamagedPackReused, 19),
        (LostPackUnnoticed, 71),
        (ListingTrusted, 25),
        (FirstReadTrusted, 8),
    ];
    for (fault, first) in faults {
        assert_detected(fault, || {
            for seed in first..first + 200 {
                run_seed(seed, simulate);
            }
        });
    }
}
