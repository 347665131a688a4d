//! Seeded runs of one cluster's backups, restores, deletions and pruning. Jobs crash, are cancelled, and keep running after
//! they are superseded. The store fails requests, and completes them late. The checks are:
//!
//! 1. Every published backup restores to its snapshot's bytes, and so does a deleted backup that a reader holds.
//! 2. Corruption causes an error, never wrong data, and the next backup is intact.
//! 3. Pruning removes every unused object in the end.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use uuid::Uuid;

use super::store::Memory;
use super::support::{CLUSTER, Cluster, Random, id, noise, poll, run};
use super::{Fault, assert_detected, run_seed, seeds};
use crate::format::names::Name;
use crate::{Backup, Error, Progress};

const STEPS: usize = 300;
const MAX_JOBS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Backup(usize),
    /// The backup's number, and the holder.
    Restore(usize, Uuid),
    Prune,
}

type Attempt = LocalBoxFuture<'static, Result<(), Error>>;

struct Simulation {
    random: Random,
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
}

fn number(backup: &Backup) -> usize {
    backup.volumes[0].snapshot.layer.0 as usize
}

impl Simulation {
    /// Starts an attempt, and returns the previous one.
    fn spawn(&mut self, task: Task) -> Option<Attempt> {
        let cluster = self.cluster.clone();
        let mut attempt = match task {
            Task::Backup(number) => async move { cluster.attempt(number).await.map(drop) }.boxed_local(),
            Task::Prune => async move { cluster.prune().await.map(drop) }.boxed_local(),
            Task::Restore(number, holder) => {
                let opened = self.opened.entry(holder).or_default().clone();
                let restore = async move {
                    let reader = cluster.repository.reader(CLUSTER, id(number), 0, Some(holder)).await?;
                    opened.set(true);
                    cluster.check_reader(&reader).await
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
        let Some(result) = (0..=self.random.below(32)).find_map(|_| poll(attempt.as_mut())) else { return };
        self.tasks.remove(&task);
        match (task, result) {
            (_, Err(error)) if error.is_transient() => drop(self.spawn(task)),
            (Task::Backup(number), Ok(())) => _ = self.published.insert(number),
            (Task::Prune, Ok(())) => self.check(),
            (Task::Restore(number, holder), result) => {
                let is_refused = matches!(result, Err(Error::UnknownBackup(_)));
                let may_be_refused = !self.opened[&holder].get() && !self.published.contains(&number);
                assert!(result.is_ok() || is_refused && may_be_refused, "{task:?}: {result:?}");
                self.store.reliably(|| run(self.cluster.repository.release(CLUSTER, id(number), holder))).unwrap();
            }
            (_, Err(error)) => panic!("{task:?}: {error}"),
        }
    }

    fn step(&mut self) {
        let task = self.tasks.keys().nth(self.random.below(self.tasks.len().max(1))).copied();
        let backup = self.published.iter().nth(self.random.below(self.published.len().max(1))).copied();
        let has_room = self.tasks.len() < MAX_JOBS;
        match (self.random.below(48), task, backup) {
            (0..=3, ..) if has_room => {
                self.write();
                let number = self.cluster.start(&self.data);
                self.spawn(Task::Backup(number));
            }
            (4..=6, ..) if !self.tasks.contains_key(&Task::Prune) => drop(self.spawn(Task::Prune)),
            (7..=8, _, Some(number)) if has_room => {
                self.spawn(Task::Restore(number, Uuid::from_u128(self.opened.len() as u128)));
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
        self.cluster.repository.markers.lock().unwrap().clear();
        run(self.cluster.repository.list()).unwrap().backups.iter().map(|backup| number(backup)).collect()
    }

    /// Every acknowledged backup is listed, and every listed backup restores to its snapshot.
    fn check(&mut self) {
        self.checked += self.store.reliably(|| {
            let listed = self.listed();
            assert!(self.published.iter().all(|number| listed.contains(number)), "a backup is lost");
            for &number in &listed {
                assert_eq!(run(self.cluster.check(number)), Ok(()), "backup {number}");
            }
            listed.len()
        });
    }

    /// Alters, truncates, replaces or removes one pack or marker.
    fn corrupt(&mut self) {
        let objects = &mut self.store.state().objects;
        let has_data = |path: &&String| {
            matches!(Name::parse(path), Some((_, Name::Marker(_) | Name::Pack(_) | Name::Compacted(..))))
        };
        let paths: Vec<String> = objects.keys().filter(has_data).cloned().collect();
        let [victim, other] = [(); 2].map(|()| &paths[self.random.below(paths.len())]);
        let mut bytes = objects[victim].to_vec();
        let at = self.random.below(bytes.len());
        match self.random.below(4) {
            0 => bytes[at] ^= 1 << self.random.below(8),
            1 => bytes.truncate(at),
            2 => bytes = objects[other].to_vec(),
            _ => return drop(objects.remove(victim)),
        }
        objects.insert(victim.clone(), bytes.into());
    }

    /// Verification agrees with restores, pruning spreads no damage, and the next backup is intact.
    fn check_corruption(&mut self) {
        let mut intact = Vec::new();
        for number in self.listed() {
            let restore = run(self.cluster.check(number));
            assert!(restore.as_ref().err().is_none_or(Error::is_damage), "backup {number}: {restore:?}");
            let verification = run(run(self.cluster.reader(number)).unwrap().verify(&Progress::default())).unwrap();
            assert_eq!(verification.damaged_bytes == 0, restore.is_ok(), "backup {number}");
            if restore.is_ok() {
                intact.push(number);
            }
        }
        let pruned = run(self.cluster.prune());
        assert!(matches!(pruned, Ok(_) | Err(Error::PruningBlocked { .. })), "{pruned:?}");
        intact.push(number(&run(self.cluster.backup(&self.data))));
        for number in intact {
            assert_eq!(run(self.cluster.check(number)), Ok(()), "backup {number} after the corruption");
        }
    }
}

/// Returns the number of restores that were compared.
fn simulate(seed: u64) -> usize {
    let (mut cluster, store) = Cluster::in_memory();
    cluster.repository.geometry.pack_bytes = [256, 1024, 4096][seed as usize % 3];
    store.state().flaky = Some(Random(!seed));
    let mut simulation = Simulation {
        random: Random(seed),
        cluster,
        store: store.clone(),
        data: noise(0, 24 * 256),
        tasks: BTreeMap::new(),
        stale: Vec::new(),
        opened: BTreeMap::new(),
        published: BTreeSet::new(),
        checked: 0,
    };
    (0..STEPS).for_each(|_| simulation.step());

    simulation.tasks.clear();
    simulation.stale.clear();
    simulation.cluster.jobs.lock().unwrap().clear();
    store.state().flaky = None;
    run(simulation.cluster.prune()).unwrap();
    let late = store.state().late.len();
    (0..late).for_each(|_| store.state().complete_late(&mut simulation.random));
    run(simulation.cluster.backup(&simulation.data));
    simulation.check();
    simulation.corrupt();
    simulation.check_corruption();

    let Simulation { cluster, checked, .. } = simulation;
    for number in 0..cluster.snapshots.len() {
        run(cluster.repository.delete(CLUSTER, id(number), true)).unwrap();
    }
    run(cluster.prune()).unwrap();
    let left: Vec<String> = store.state().objects.keys().filter(|path| !path.ends_with(".deleted")).cloned().collect();
    assert!(left.is_empty(), "objects are left: {left:?}");
    checked
}

#[test]
fn random_jobs_lose_no_backup_and_leak_no_pack() {
    let seeds = seeds(40);
    let checked: usize = seeds.clone().map(|seed| run_seed(seed, simulate)).sum();
    println!("{checked} restores were compared");
    assert!(checked >= seeds.count());
}

#[test]
fn seeds_detect_planted_faults() {
    use Fault::*;
    for fault in [FailedUploadIgnored, RunningPacksPruned, JobHoldsIgnored, ReadErrorIgnored, DamagedPackReused] {
        assert_detected(fault, || (0..200).for_each(|seed| _ = run_seed(seed, simulate)));
    }
}
