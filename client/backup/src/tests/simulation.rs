//! Seeded runs of concurrent backups, deletions, interruptions and pruning, on a store that fails requests and
//! completes them late.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::LocalBoxFuture;

use super::store::Memory;
use super::support::{Cluster, Random, id, noise, poll, run};
use crate::Error;

const SEEDS: u64 = 16;
const STEPS: usize = 200;
const MAX_JOBS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Backup(usize),
    Prune,
}

struct Simulation {
    seed: u64,
    random: Random,
    cluster: Cluster,
    store: Arc<Memory>,
    data: Vec<u8>,
    /// The current attempt of each running job.
    tasks: BTreeMap<Task, LocalBoxFuture<'static, Result<(), Error>>>,
    /// Backups that were acknowledged, and have not been deleted.
    published: BTreeSet<usize>,
    checked: usize,
}

impl Simulation {
    /// Starts an attempt, and drops the previous one.
    fn spawn(&mut self, task: Task) {
        let cluster = self.cluster.clone();
        let attempt = async move {
            match task {
                Task::Backup(number) => cluster.attempt(number).await.map(drop),
                Task::Prune => cluster.prune().await.map(drop),
            }
        };
        self.tasks.insert(task, attempt.boxed_local());
    }

    fn write(&mut self) {
        if self.random.below(8) == 0 {
            self.data.resize(1 + self.random.below(80 * 256), 0);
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
        let Some(result) = (0..=self.random.below(16)).find_map(|_| poll(attempt.as_mut())) else { return };
        self.tasks.remove(&task);
        match (task, result) {
            (_, Err(error)) => {
                assert!(error.is_transient(), "seed {}: {task:?}: {error}", self.seed);
                self.spawn(task);
            }
            (Task::Backup(number), Ok(())) => _ = self.published.insert(number),
            (Task::Prune, Ok(())) => self.check(),
        }
    }

    fn step(&mut self) {
        let task = self.tasks.keys().nth(self.random.below(self.tasks.len().max(1))).copied();
        match (self.random.below(40), task) {
            (0..=3, _) if self.tasks.len() < MAX_JOBS => {
                self.write();
                let number = self.cluster.start(&self.data);
                self.spawn(Task::Backup(number));
            }
            (4..=6, _) if !self.tasks.contains_key(&Task::Prune) => self.spawn(Task::Prune),
            (7..=8, _) if !self.published.is_empty() => {
                let number = *self.published.iter().nth(self.random.below(self.published.len())).unwrap();
                self.published.remove(&number);
                let flaky = self.store.state().flaky.take();
                run(self.cluster.delete(number));
                self.store.state().flaky = flaky;
            }
            (9, _) => self.store.state().complete_late(),
            (10, Some(task)) => self.spawn(task),
            (11, Some(task @ Task::Backup(number))) => {
                self.tasks.remove(&task);
                self.cluster.end(number);
            }
            (_, Some(task)) => self.advance(task),
            (_, None) => {}
        }
    }

    /// Every acknowledged backup is listed, and every listed backup restores to its snapshot.
    fn check(&mut self) {
        let flaky = self.store.state().flaky.take();
        let listed = run(self.cluster.repository.list()).unwrap().backups;
        for &number in &self.published {
            assert!(listed.iter().any(|backup| backup.id == id(number)), "seed {}: {number} is lost", self.seed);
        }
        for backup in listed {
            let number = backup.volumes[0].snapshot.layer.0 as usize;
            assert_eq!(run(self.cluster.check(number)), Ok(()), "seed {}: backup {number}", self.seed);
            self.checked += 1;
        }
        self.store.state().flaky = flaky;
    }
}

#[test]
fn random_jobs_lose_no_backup_and_leak_no_pack() {
    let mut checked = 0;
    for seed in 0..SEEDS {
        let (mut cluster, store) = Cluster::in_memory();
        cluster.repository.geometry.pack_bytes = [512, 4096][seed as usize % 2];
        store.state().flaky = Some(Random(!seed));
        let mut simulation = Simulation {
            seed,
            random: Random(seed),
            cluster,
            store,
            data: noise(0, 40 * 256),
            tasks: BTreeMap::new(),
            published: BTreeSet::new(),
            checked: 0,
        };
        (0..STEPS).for_each(|_| simulation.step());
        simulation.check();
        checked += simulation.checked;

        let Simulation { cluster, store, .. } = simulation;
        store.state().flaky = None;
        for number in 0..cluster.snapshots.len() {
            cluster.end(number);
            run(cluster.delete(number));
        }
        run(cluster.prune()).unwrap();
        let is_tombstone = |path: &String| path.ends_with(".deleted");
        assert!(store.state().objects.keys().all(is_tombstone), "seed {seed}: objects are left");
    }
    assert!(checked > 2 * SEEDS as usize, "only {checked} restores were checked");
}
