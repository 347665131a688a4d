//! The caller's side of an open snapshot: checks a request, splits it into whole blocks, and
//! decrypts the result.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use client_block::allocation::Allocation;
use client_block::block::SECTOR;
use client_engine::crypt::{Cipher, VolumeKey};
use futures::future::try_join_all;
use proto_base::catalogue::Catalogue;
use proto_base::id::{Generation, VolumeId};
use proto_base::limits::{BLOCK_SIZE, REGION_SIZE};

use super::Changes;
use super::thread::ReaderThread;
use crate::api::{Error, MAX_TRANSFER_BYTES};

/// A snapshot that is open for reading. Any number of tasks may use it and its clones at once, and
/// dropping the last clone closes it. It does not keep the snapshot from being deleted.
///
/// A request uses whichever replicas hold the snapshot, also after they have moved. It fails with
/// [`Error::SnapshotUnreachable`] once a mirror that it needs has served nothing for 30 seconds,
/// and may then be repeated.
#[derive(Clone)]
pub struct SnapshotHandle {
    pub(super) volume: String,
    /// The catalogue when the snapshot was opened.
    pub(super) catalogue: Arc<Catalogue>,
    pub(super) key: Option<Arc<VolumeKey>>,
    pub(super) thread: ReaderThread,
}

/// The layer and the size of a snapshot that can be read.
pub(super) fn find(
    catalogue: &Catalogue,
    volume: &str,
    name: &str,
) -> Result<(Generation, u64), Error> {
    match catalogue.named(name) {
        Some((layer, _)) if catalogue.is_pending(layer.id()) => Err(Error::SnapshotPending {
            snapshot: format!("{volume}@{name}"),
        }),
        Some((layer, _)) if layer.damaged => Err(Error::SnapshotDamaged {
            snapshot: format!("{volume}@{name}"),
        }),
        Some((layer, snapshot)) => Ok((layer.id(), snapshot.size)),
        None => Err(Error::UnknownSnapshot {
            volume: volume.into(),
            snapshot: name.into(),
        }),
    }
}

impl SnapshotHandle {
    /// The snapshot's name, as `VOLUME@NAME`.
    pub fn name(&self) -> &str {
        &self.thread.subject().name
    }

    /// The volume's size in bytes when the snapshot was taken.
    pub fn size(&self) -> u64 {
        self.thread.subject().top.size
    }

    /// Reads `len` bytes. The offset and the length must be multiples of 512.
    ///
    /// # Errors
    /// An invalid range, [`Error::SnapshotMedium`], [`Error::SnapshotDeleted`] or
    /// [`Error::SnapshotUnreachable`].
    pub async fn read(&self, offset: u64, len: usize) -> Result<Bytes, Error> {
        let blocks = self.blocks(offset, len as u64)?;
        if len as u64 > MAX_TRANSFER_BYTES {
            return Err(Error::TooLarge { len: len as u64 });
        }
        let starts = blocks.clone().step_by(REGION_SIZE as usize);
        let reads = starts.map(|start| {
            self.thread
                .read(start, REGION_SIZE.min(blocks.end - start) as u32)
        });
        let mut pieces = try_join_all(reads).await?;
        let joined = if pieces.len() == 1 {
            pieces.swap_remove(0)
        } else {
            pieces.concat().into()
        };
        let skipped = (offset - blocks.start) as usize;
        let stored = joined.slice(skipped..skipped + len);
        Ok(match &self.key {
            Some(key) => Cipher::new(key.clone()).decrypt(offset, &stored),
            None => stored,
        })
    }

    /// Which parts of a range of bytes may hold data, including the data of a clone's origin. The
    /// result covers at least the start of the range.
    ///
    /// # Errors
    /// An invalid range, [`Error::SnapshotDeleted`] or [`Error::SnapshotUnreachable`].
    pub async fn allocation(&self, bytes: Range<u64>) -> Result<Allocation, Error> {
        let blocks = self.blocks(bytes.start, bytes.end.saturating_sub(bytes.start))?;
        if blocks.is_empty() {
            return Ok(Allocation::default());
        }
        let ends = self.thread.survey(blocks, None).await?.ends;
        Ok(Allocation {
            ends: ends
                .into_iter()
                .map(|end| end.clamp(bytes.start, bytes.end))
                .collect(),
        })
    }

    /// The ranges in which this snapshot may differ from the snapshot `old` of the same volume.
    /// That one may also be newer, or lie on another branch after a rollback. It must have existed
    /// when this handle was opened.
    ///
    /// # Errors
    /// [`Error::UnknownSnapshot`], [`Error::SnapshotPending`] or [`Error::SnapshotDamaged`].
    pub fn changes_since(&self, old: &str) -> Result<Changes, Error> {
        let (layer, size) = find(&self.catalogue, &self.volume, old)?;
        Ok(Changes::new(
            self.thread.clone(),
            format!("{}@{old}", self.volume),
            layer,
            size,
        ))
    }

    /// Checks a range, and extends it to whole blocks.
    fn blocks(&self, offset: u64, len: u64) -> Result<Range<u64>, Error> {
        if !offset.is_multiple_of(SECTOR) || !len.is_multiple_of(SECTOR) {
            return Err(Error::Misaligned { offset, len });
        }
        match offset.checked_add(len).filter(|end| *end <= self.size()) {
            Some(_) if len == 0 => Ok(offset..offset),
            Some(end) => Ok(offset / BLOCK_SIZE * BLOCK_SIZE..end.next_multiple_of(BLOCK_SIZE)),
            None => Err(Error::OutOfRange {
                offset,
                len,
                size: self.size(),
            }),
        }
    }
}

#[doc(hidden)]
impl SnapshotHandle {
    /// The layer of a readable snapshot, if `volume` is this snapshot's volume.
    pub fn layer_of(&self, volume: VolumeId, name: &str) -> Option<Generation> {
        let (layer, _) = find(&self.catalogue, &self.volume, name).ok()?;
        (volume == self.thread.subject().top.volume).then_some(layer)
    }

    /// The ranges in `window` that may differ from the layer `since`, or else from zeroes.
    pub async fn differences(
        &self,
        since: Option<Generation>,
        window: Range<u64>,
    ) -> Result<Vec<Range<u64>>, Error> {
        let size_of = |layer| Some(self.catalogue.layer(layer)?.snapshot.as_ref()?.size);
        let since = since.map(|layer| (layer, size_of(layer).unwrap_or(u64::MAX)));
        let mut known_end = window.start;
        let end = window.end.min(self.size());
        let mut found = Vec::new();
        while known_end < end {
            let part = self.thread.survey(known_end..end, since).await?;
            for (run, differs) in part.runs(known_end) {
                known_end = run.end;
                if differs {
                    found.push(run);
                }
            }
        }
        Ok(found)
    }
}

impl fmt::Debug for SnapshotHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotHandle")
            .field("name", &self.name())
            .field("size", &self.size())
            .finish()
    }
}
