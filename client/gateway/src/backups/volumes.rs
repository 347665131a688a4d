//! Snapshots and volumes as the source and the destination of a transfer. An encrypted volume is
//! copied as ciphertext (B7).

use std::ops::Range;

use bytes::Bytes;
use client_backup::{Base, Coordinator, Destination, Error, Reader, Reply, Source, VolumeRecord};
use client_session::api::{self, SnapshotHandle, VolumeHandle};
use proto_base::id::VolumeId;
use proto_cluster::cluster::{ClusterView, HeldSnapshot, VolumeInfo};
use tokio::sync::Mutex;

use super::attempt::Attempt;

/// Only lost data ends a job. It outlasts failed nodes, elections and full pools.
pub(super) fn classify(error: api::Error) -> Error {
    use api::Error::*;
    match error {
        Medium { .. } | SnapshotMedium { .. } | SnapshotDamaged { .. } => Error::permanent(error),
        SnapshotDeleted { .. } | UnknownSnapshot { .. } | OutOfRange { .. } | Misaligned { .. } => {
            Error::permanent(error)
        }
        _ => Error::transient(error),
    }
}

/// A job's volume. Deleting it cancels the job.
pub(super) fn find(view: &ClusterView, id: VolumeId) -> Result<&VolumeInfo, Error> {
    view.volume(id).ok_or(Error::Superseded)
}

pub(super) struct SnapshotSource(SnapshotHandle);

impl SnapshotSource {
    pub async fn open(
        attempt: &Attempt,
        volume: &VolumeInfo,
        held: &HeldSnapshot,
    ) -> Result<Self, Error> {
        let handle = attempt
            .client()
            .open_snapshot_raw(&volume.name, &held.name)
            .await
            .map_err(classify)?;
        if handle.layer_of(held.volume, &held.name) != Some(held.layer) {
            return Err(Error::transient(format!(
                "volume {} was renamed meanwhile",
                volume.name
            )));
        }
        Ok(Self(handle))
    }
}

impl Source for SnapshotSource {
    fn read(&self, offset: u64, len: usize) -> Reply<'_, Bytes> {
        Box::pin(async move { self.0.read(offset, len).await.map_err(classify) })
    }

    fn changes<'a>(
        &'a self,
        since: Option<&'a VolumeRecord>,
        window: Range<u64>,
    ) -> Reply<'a, Option<Vec<Range<u64>>>> {
        Box::pin(async move {
            if since.is_some_and(|it| {
                self.0.layer_of(it.id, &it.snapshot.name) != Some(it.snapshot.layer)
            }) {
                return Ok(None);
            }
            match self
                .0
                .differences(since.map(|it| it.snapshot.layer), window)
                .await
            {
                Err(api::Error::SnapshotDeleted { .. }) if since.is_some() => Ok(None),
                ranges => ranges.map(Some).map_err(classify),
            }
        })
    }
}

/// The volume that a job writes, as the source of a comparison.
pub(super) struct Contents<'a>(pub &'a VolumeHandle);

impl Source for Contents<'_> {
    fn read(&self, offset: u64, len: usize) -> Reply<'_, Bytes> {
        Box::pin(async move {
            match self.0.read(offset, len).await {
                // Any contents that differ from the backup's have the segment rewritten, which
                // repairs it.
                Err(api::Error::Medium { .. }) => Ok(std::iter::repeat_with(|| fastrand::u8(..))
                    .take(len)
                    .collect()),
                read => read.map_err(classify),
            }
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

/// Writes a job's volumes in order. Its checkpoint is `POSITION OFFSET`: everything before that is
/// durable.
pub(super) struct Filler<'a> {
    attempt: &'a Attempt,
    checkpoint: Mutex<Option<String>>,
}

impl<'a> Filler<'a> {
    pub fn new(attempt: &'a Attempt, checkpoint: Option<String>) -> Self {
        Self {
            attempt,
            checkpoint: Mutex::new(checkpoint),
        }
    }

    /// Makes the job's volume at `position` equal to the backup, durably.
    pub async fn fill(
        &self,
        position: usize,
        volume: &VolumeHandle,
        reader: &Reader,
        base: Base<'_>,
    ) -> Result<(), Error> {
        let from = match self
            .checkpoint
            .lock()
            .await
            .as_deref()
            .and_then(parse_checkpoint)
        {
            Some(reached) if reached.position > position => return Ok(()),
            Some(reached) if reached.position == position => reached.offset,
            _ => 0,
        };
        if volume.size() > reader.size() && !matches!(base, Base::Zeroes) {
            volume
                .discard(reader.size(), volume.size() - reader.size())
                .await
                .map_err(classify)?;
        }
        reader
            .restore(
                base,
                from,
                &Target {
                    filler: self,
                    position,
                    volume,
                },
                &self.attempt.progress,
            )
            .await
    }
}

/// The job's volumes before `position` are complete, and that volume is complete below `offset`.
struct Checkpoint {
    position: usize,
    offset: u64,
}

fn parse_checkpoint(text: &str) -> Option<Checkpoint> {
    let (position, offset) = text.split_once(' ')?;
    Some(Checkpoint {
        position: position.parse().ok()?,
        offset: offset.parse().ok()?,
    })
}

struct Target<'a> {
    filler: &'a Filler<'a>,
    position: usize,
    volume: &'a VolumeHandle,
}

impl Destination for Target<'_> {
    fn write(&self, offset: u64, data: Bytes) -> Reply<'_, ()> {
        Box::pin(async move { self.volume.write(offset, data).await.map_err(classify) })
    }

    fn zero(&self, range: Range<u64>) -> Reply<'_, ()> {
        Box::pin(async move {
            self.volume
                .discard(range.start, range.end - range.start)
                .await
                .map_err(classify)
        })
    }

    fn checkpoint(&self, offset: u64) -> Reply<'_, ()> {
        Box::pin(async move {
            self.volume.flush().await.map_err(classify)?;
            let mut saved = self.filler.checkpoint.lock().await;
            let next = format!("{} {offset}", self.position);
            self.filler.attempt.save(saved.as_deref(), &next).await?;
            *saved = Some(next);
            Ok(())
        })
    }
}
