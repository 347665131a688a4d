//! What the crate needs from its caller: a snapshot to read, a volume to write, and the cluster's
//! record of a job.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use uuid::Uuid;

use crate::{BackupId, Error, VolumeRecord};

/// The result of a trait method or a transfer. Implementations return
/// `Box::pin(async move { .. })`. A transfer is boxed so that it is compiled in this crate, fully
/// optimised, and not in its caller.
pub type Reply<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// Bytes that do not change, usually a snapshot. An encrypted volume supplies its ciphertext.
pub trait Source: Send + Sync {
    /// Exactly `len` bytes. Requests are aligned to segments, except at the volume's end, and are 1
    /// MiB at most.
    fn read(&self, offset: u64, len: usize) -> Reply<'_, Bytes>;

    /// The byte ranges in `window` that may differ from the snapshot of `since`, an earlier backup
    /// of the same volume. Without `since`, the ranges that may differ from zeroes. `None` means
    /// unknown, for example because that snapshot is gone. Ranges may overlap or exceed the window.
    /// Windows ascend, and are 4 GiB at most.
    fn changes<'a>(
        &'a self,
        since: Option<&'a VolumeRecord>,
        window: Range<u64>,
    ) -> Reply<'a, Option<Vec<Range<u64>>>>;
}

/// Refuses a short or long answer, which padding would turn into wrong data.
pub(crate) async fn read_exactly(source: &dyn Source, bytes: Range<u64>) -> Result<Bytes, Error> {
    let len = (bytes.end - bytes.start) as usize;
    let data = source.read(bytes.start, len).await?;
    if data.len() != len {
        return Err(Error::permanent(format!(
            "the volume returned {} bytes instead of {len}",
            data.len()
        )));
    }
    Ok(data)
}

/// The volume or file that a restore writes. Several requests are in flight, and they never
/// overlap.
pub trait Destination: Send + Sync {
    /// Writes one segment, or less at the volume's end.
    fn write(&self, offset: u64, data: Bytes) -> Reply<'_, ()>;

    /// Makes the range read as zeroes. A restore onto [`Base::Zeroes`](crate::Base::Zeroes) never
    /// calls it.
    fn zero(&self, range: Range<u64>) -> Reply<'_, ()>;

    /// Everything below `offset` has been written. A resumable caller flushes and then records the
    /// offset. The last call passes the volume's size.
    fn checkpoint(&self, offset: u64) -> Reply<'_, ()>;
}

/// One attempt's access to the cluster's jobs (B2). Every method is linearizable, and fails with
/// [`Error::Superseded`] once the job has ended or has a newer epoch.
pub trait Coordinator: Send + Sync {
    /// The backup job's checkpoint, or `None` before the first.
    fn load(&self) -> Reply<'_, Option<String>>;

    /// Replaces the checkpoint, but only if the stored one equals `previous` or `next`. A
    /// checkpoint has 148 characters.
    fn save<'a>(&'a self, previous: Option<&'a str>, next: &'a str) -> Reply<'a, ()>;

    /// The cluster's backup jobs that have not ended, including waiting ones. A job that has ended
    /// never runs again. Only pruning asks, and the cluster must run one pruning job per repository
    /// at most (B3).
    fn running(&self) -> Reply<'_, BTreeSet<BackupId>>;

    /// The backups that the cluster still reads, each with its holder. Pruning lets none of these
    /// holds expire (B5).
    fn reader_holds(&self) -> Reply<'_, BTreeSet<(BackupId, Uuid)>> {
        Box::pin(async { Ok(BTreeSet::new()) })
    }

    /// The cluster's record of its volumes' last backups. Each is asked for by its name (B14).
    fn last_backups(&self) -> Reply<'_, BTreeSet<BackupId>> {
        Box::pin(async { Ok(BTreeSet::new()) })
    }
}

/// The counters of one attempt, which another task may read at any time.
#[derive(Debug, Default)]
pub struct Progress {
    total: AtomicU64,
    done: AtomicU64,
    transferred: AtomicU64,
    repaired: AtomicBool,
}

impl Progress {
    /// The size of the job's volumes. For pruning, the size of the packs to delete or compact.
    pub fn total_bytes(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    /// The part of the total that is finished or needs no work, including the work of earlier
    /// attempts.
    pub fn done_bytes(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// The bytes of packs that this attempt has uploaded or downloaded.
    pub fn transferred_bytes(&self) -> u64 {
        self.transferred.load(Ordering::Relaxed)
    }

    /// Whether this attempt of a backup has found stored data lost or damaged, and uploads it again
    /// (B6).
    pub fn has_repaired(&self) -> bool {
        self.repaired.load(Ordering::Relaxed)
    }

    /// Starts the count again for a repair.
    pub(crate) fn repair(&self) {
        self.repaired.store(true, Ordering::Relaxed);
        self.done.store(0, Ordering::Relaxed);
    }

    pub(crate) fn start(&self, done_bytes: u64, total_bytes: u64) {
        self.total.store(total_bytes, Ordering::Relaxed);
        self.done.store(done_bytes, Ordering::Relaxed);
    }

    pub(crate) fn reach(&self, done_bytes: u64) {
        self.done.fetch_max(done_bytes, Ordering::Relaxed);
    }

    pub(crate) fn transfer(&self, bytes: u64) {
        self.transferred.fetch_add(bytes, Ordering::Relaxed);
    }
}
