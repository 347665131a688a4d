//! Volumes and a job table in memory, and an executor without threads or clocks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use proto_base::id::{ClusterId, Generation, VolumeId};
use proto_cluster::cluster::{VerificationPlan, VerificationRound, VerificationState, VolumeSpec};
use uuid::Uuid;

use super::store::{Memory, yield_once};
use crate::format::config::Geometry;
use crate::{
    Backup, BackupId, BackupRequest, Base, Coordinator, Destination, Error, Key, Listing, Progress,
    Pruned, Reader, Reply, Repository, SnapshotRecord, Source, VerifiedRound, VolumeRecord,
};

pub const CLUSTER: ClusterId = ClusterId(Uuid::from_u128(1));
pub const VOLUME: VolumeId = VolumeId(Uuid::from_u128(2));
/// A batch has 32 segments, and a window has 64.
pub const SMALL: Geometry = Geometry {
    segment_bytes: 256,
    fanout: 4,
    pack_bytes: 512,
};
/// An operation that needs more polls than this has hung.
pub const MAX_POLLS: usize = 100_000;

/// SplitMix64.
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) as usize % limit
    }
}

/// Incompressible bytes.
pub fn noise(seed: usize, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new()
        .update(&seed.to_le_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

pub fn key(byte: u8) -> Key {
    Key::new(&[byte; 32]).unwrap()
}

pub fn poll<F: Future + ?Sized>(future: Pin<&mut F>) -> Option<F::Output> {
    match future.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

pub fn run<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    (0..MAX_POLLS)
        .find_map(|_| poll(future.as_mut()))
        .expect("the operation has hung")
}

/// The backup of the snapshot with this number.
pub fn id(number: usize) -> BackupId {
    BackupId(Uuid::from_u128((number as u128 + 1) << 96))
}

/// The snapshots of one volume, oldest first. As a [`Source`], it reads the last one.
struct History(Vec<Bytes>);

impl Source for History {
    fn read(&self, offset: u64, len: usize) -> Reply<'_, Bytes> {
        Box::pin(async move {
            Ok(self
                .0
                .last()
                .unwrap()
                .slice(offset as usize..offset as usize + len))
        })
    }

    fn changes<'a>(
        &'a self,
        since: Option<&'a VolumeRecord>,
        _: Range<u64>,
    ) -> Reply<'a, Option<Vec<Range<u64>>>> {
        Box::pin(async move {
            let Some(old) = since.and_then(|since| self.0.get(since.snapshot.layer.0 as usize))
            else {
                return Ok(None);
            };
            let new = self.0.last().unwrap();
            let blocks = (0..new.len())
                .step_by(128)
                .map(|at| at..new.len().min(at + 128));
            let changed = blocks.filter(|block| old.get(block.clone()) != new.get(block.clone()));
            Ok(Some(
                changed
                    .map(|block| block.start as u64..block.end as u64)
                    .collect(),
            ))
        })
    }
}

pub struct Disk(pub Mutex<Vec<u8>>);

impl Disk {
    pub fn contents(&self) -> Vec<u8> {
        self.0.lock().unwrap().clone()
    }
}

impl Source for Disk {
    fn read(&self, offset: u64, len: usize) -> Reply<'_, Bytes> {
        Box::pin(async move {
            Ok(Bytes::copy_from_slice(
                &self.0.lock().unwrap()[offset as usize..][..len],
            ))
        })
    }

    fn changes<'a>(
        &'a self,
        _: Option<&'a VolumeRecord>,
        _: Range<u64>,
    ) -> Reply<'a, Option<Vec<Range<u64>>>> {
        Box::pin(async { Ok(None) })
    }
}

impl Destination for Disk {
    fn write(&self, offset: u64, data: Bytes) -> Reply<'_, ()> {
        self.0.lock().unwrap()[offset as usize..][..data.len()].copy_from_slice(&data);
        Box::pin(async { Ok(()) })
    }

    fn zero(&self, range: Range<u64>) -> Reply<'_, ()> {
        self.write(
            range.start,
            vec![0; (range.end - range.start) as usize].into(),
        )
    }

    fn checkpoint(&self, _: u64) -> Reply<'_, ()> {
        Box::pin(async { Ok(()) })
    }
}

/// A cluster's running jobs.
pub type Jobs = Arc<Mutex<BTreeMap<BackupId, Job>>>;

#[derive(Default)]
pub struct Job {
    epoch: u64,
    pub checkpoint: Option<String>,
}

/// The id of every pruning job.
const PRUNING: BackupId = BackupId(Uuid::nil());
/// The id of every round of verification.
pub const VERIFYING: BackupId = BackupId(Uuid::max());

pub struct Attempt {
    jobs: Jobs,
    id: BackupId,
    epoch: u64,
    pub needed_holds: BTreeSet<(BackupId, Uuid)>,
    pub last_backups: BTreeSet<BackupId>,
}

impl Attempt {
    /// Supersedes the job's earlier attempts.
    pub fn new(jobs: &Jobs, id: BackupId) -> Self {
        let epoch = jobs.lock().unwrap().get_mut(&id).map_or(0, |job| {
            job.epoch += 1;
            job.epoch
        });
        Self {
            jobs: jobs.clone(),
            id,
            epoch,
            needed_holds: BTreeSet::new(),
            last_backups: BTreeSet::new(),
        }
    }

    pub fn pruning(jobs: &Jobs) -> Self {
        jobs.lock().unwrap().entry(PRUNING).or_default();
        Self::new(jobs, PRUNING)
    }

    fn with_job<T>(&self, act: impl FnOnce(&mut Job) -> T) -> Result<T, Error> {
        let mut jobs = self.jobs.lock().unwrap();
        jobs.get_mut(&self.id)
            .filter(|job| job.epoch == self.epoch)
            .map(act)
            .ok_or(Error::Superseded)
    }

    pub fn finish(self) -> Result<(), Error> {
        self.with_job(|_| ())?;
        self.jobs.lock().unwrap().remove(&self.id);
        Ok(())
    }
}

impl Coordinator for Attempt {
    fn load(&self) -> Reply<'_, Option<String>> {
        Box::pin(async { self.with_job(|job| job.checkpoint.clone()) })
    }

    fn save<'a>(&'a self, previous: Option<&'a str>, next: &'a str) -> Reply<'a, ()> {
        Box::pin(async move {
            yield_once().await;
            assert_eq!(
                self.with_job(|job| job.checkpoint.replace(next.into()))?
                    .as_deref(),
                previous
            );
            Ok(())
        })
    }

    fn running(&self) -> Reply<'_, BTreeSet<BackupId>> {
        Box::pin(async {
            yield_once().await;
            self.with_job(|_| ())?;
            Ok(self.jobs.lock().unwrap().keys().copied().collect())
        })
    }

    fn reader_holds(&self) -> Reply<'_, BTreeSet<(BackupId, Uuid)>> {
        Box::pin(async move { Ok(self.needed_holds.clone()) })
    }

    fn last_backups(&self) -> Reply<'_, BTreeSet<BackupId>> {
        Box::pin(async move { Ok(self.last_backups.clone()) })
    }
}

/// A snapshot of a volume that has never been promoted.
pub fn record(volume: VolumeId, size: u64, layer: usize) -> VolumeRecord {
    let spec = VolumeSpec {
        name: "volume".into(),
        size,
        replicas: 2,
        stripes: 1,
        chunk_size: 1 << 20,
        min_in_sync: 1,
        write_cache: false,
        export: None,
        options: Default::default(),
    };
    let snapshot = SnapshotRecord {
        name: format!("s{layer}"),
        layer: Generation(layer as u32),
        unix_ms: 0,
    };
    VolumeRecord {
        id: volume,
        lineage: volume,
        promotion: 0,
        owner: None,
        spec,
        snapshot,
    }
}

/// The state of a schedule whose pass has this many rounds.
pub fn schedule_of(rounds: u64) -> VerificationState {
    let plan = VerificationPlan {
        every_ms: Some(1),
        read_all_every_ms: Some(rounds),
        ..VerificationPlan::default()
    };
    VerificationState {
        plan,
        ..VerificationState::default()
    }
}

pub async fn restored(reader: &Reader) -> Result<Vec<u8>, Error> {
    let disk = Disk(Mutex::new(vec![0; reader.size() as usize]));
    reader
        .restore(Base::Zeroes, 0, &disk, &Progress::default())
        .await?;
    Ok(disk.0.into_inner().unwrap())
}

/// A cluster with one volume and one repository. Each snapshot has one backup job.
#[derive(Clone)]
pub struct Cluster {
    pub repository: Repository,
    pub snapshots: Vec<Bytes>,
    pub jobs: Jobs,
    pub id: ClusterId,
    volume: VolumeId,
    /// The volume's name.
    pub name: &'static str,
    /// Added to the numbers in the ids of backups.
    offset: usize,
}

impl Cluster {
    pub fn new(repository: Repository) -> Self {
        let snapshots = Vec::new();
        let jobs = Jobs::default();
        Self {
            repository,
            snapshots,
            jobs,
            id: CLUSTER,
            volume: VOLUME,
            name: "volume",
            offset: 0,
        }
    }

    /// Another cluster in the same repository, with an unrelated volume of the same name.
    pub fn neighbour(&self) -> Self {
        let repository = Repository::new(
            self.repository.store.clone(),
            Some(&key(1)),
            self.repository.geometry,
            1 << 32,
        );
        let id = ClusterId(Uuid::from_u128(3));
        let volume = VolumeId(Uuid::from_u128(4));
        Self {
            id,
            volume,
            offset: 1 << 16,
            ..Self::new(repository)
        }
    }

    pub fn backup_id(&self, number: usize) -> BackupId {
        id(self.offset + number)
    }

    /// Lists the repository as a new process would.
    pub fn list(&self) -> Listing {
        self.repository.markers.lock().unwrap().clear();
        self.repository.identified.lock().unwrap().clear();
        run(self.repository.list()).unwrap()
    }

    /// Drops a job's attempt right after its first checkpoint.
    pub fn interrupt(&self, number: usize) {
        let mut attempt = pin!(self.attempt(number));
        let saved = (0..MAX_POLLS).any(|_| {
            assert!(poll(attempt.as_mut()).is_none());
            self.jobs.lock().unwrap()[&self.backup_id(number)]
                .checkpoint
                .is_some()
        });
        assert!(saved);
    }

    pub fn in_memory() -> (Self, Arc<Memory>) {
        let store = Arc::new(Memory::default());
        (
            Self::new(Repository::new(store.clone(), Some(&key(1)), SMALL, 0)),
            store,
        )
    }

    /// Takes a snapshot and registers its job. Returns the snapshot's number.
    pub fn start(&mut self, data: &[u8]) -> usize {
        let number = self.snapshots.len();
        self.snapshots.push(Bytes::copy_from_slice(data));
        self.jobs
            .lock()
            .unwrap()
            .insert(self.backup_id(number), Job::default());
        number
    }

    pub fn end(&self, number: usize) {
        self.jobs.lock().unwrap().remove(&self.backup_id(number));
    }

    /// One attempt of a job. Success ends the job.
    pub async fn attempt(&self, number: usize) -> Result<Backup, Error> {
        self.attempt_with(number, &Progress::default()).await
    }

    pub async fn attempt_with(&self, number: usize, progress: &Progress) -> Result<Backup, Error> {
        let id = self.backup_id(number);
        let attempt = Attempt::new(&self.jobs, id);
        let mut record = record(self.volume, self.snapshots[number].len() as u64, number);
        record.spec.name = self.name.into();
        let source: Arc<dyn Source> = Arc::new(History(self.snapshots[..=number].to_vec()));
        let volumes = vec![(record, source)];
        let request = BackupRequest {
            id,
            cluster: self.id,
            is_final: false,
            scheduled: false,
            volumes,
        };
        let backup = self.repository.backup(request, &attempt, progress).await?;
        attempt.finish()?;
        Ok(backup)
    }

    pub async fn backup(&mut self, data: &[u8]) -> Backup {
        let number = self.start(data);
        self.attempt(number).await.unwrap()
    }

    pub async fn delete(&self, number: usize) -> usize {
        self.repository
            .delete(self.id, self.backup_id(number), false)
            .await
            .unwrap()
    }

    /// Deletes a backup as a pruning job does.
    pub async fn delete_in_job(&self, number: usize, force: bool) -> Result<usize, Error> {
        let attempt = Attempt::pruning(&self.jobs);
        self.repository
            .delete_in_job(self.id, self.backup_id(number), force, Some(&attempt))
            .await
    }

    pub async fn prune(&self) -> Result<Pruned, Error> {
        self.repository
            .prune(self.id, &Attempt::pruning(&self.jobs), &Progress::default())
            .await
    }

    /// One attempt of a round. Success ends its job.
    pub async fn verify_round(&self, round: VerificationRound) -> Result<VerifiedRound, Error> {
        self.jobs.lock().unwrap().entry(VERIFYING).or_default();
        let attempt = Attempt::new(&self.jobs, VERIFYING);
        let progress = Progress::default();
        let result = self
            .repository
            .verify_round(self.id, round, &attempt, &progress)
            .await?;
        attempt.finish()?;
        Ok(result)
    }

    pub async fn lock(&self, number: usize, until_unix_ms: u64) -> Result<(), Error> {
        self.repository
            .lock(self.id, self.backup_id(number), until_unix_ms)
            .await
    }

    pub async fn reader(&self, number: usize) -> Result<Reader, Error> {
        self.repository
            .reader(self.id, self.backup_id(number), 0, None)
            .await
    }

    /// Restores a backup. Panics if the restore succeeds with other bytes than the snapshot's.
    pub async fn check(&self, number: usize) -> Result<(), Error> {
        self.check_reader(&self.reader(number).await?).await
    }

    pub async fn check_reader(&self, reader: &Reader) -> Result<(), Error> {
        let number = reader.record().snapshot.layer.0 as usize;
        assert!(
            restored(reader).await? == self.snapshots[number],
            "backup {number} restored wrong data"
        );
        Ok(())
    }
}
