//! Random reads from one volume of a backup.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::{FutureExt, StreamExt, stream};
use proto_base::id::ClusterId;
use uuid::Uuid;

use crate::Reply;
use crate::blobs::Blobs;
use crate::cache::Cache;
use crate::format::page::Pointer;
use crate::holds::OpenedBackup;
use crate::tree::Tree;
use crate::{Backup, BackupId, Error, PARALLEL_REQUESTS, Repository, VolumeRecord};

/// Segments in memory, so that small reads do not download a segment again.
const CACHED_SEGMENTS: usize = 64;

/// One volume of a backup. Clones share the caches, which take 39 MiB at most.
#[derive(Clone)]
pub struct Reader {
    pub(crate) blobs: Arc<Blobs>,
    segments: Arc<Cache<Pointer, Bytes>>,
    backup: Arc<Backup>,
    volume: usize,
    protected: bool,
}

impl Repository {
    /// Opens the volume at this position of a backup.
    ///
    /// With a `holder`, the data stays until [`Self::release`], even if the backup is deleted (B5).
    /// The same holder can open the backup again meanwhile, but not afterwards. The caller releases
    /// the hold even if this call fails. The hold expires 30 days after the deletion, unless a
    /// gateway renews it.
    ///
    /// Without a `holder`, a deleted backup opens until it is pruned. In an add-only copy of a
    /// repository, it always opens.
    ///
    /// # Errors
    /// [`Error::UnknownBackup`], [`Error::Damaged`], and those of the store.
    pub async fn reader(
        &self,
        cluster: ClusterId,
        id: BackupId,
        volume: usize,
        holder: Option<Uuid>,
    ) -> Result<Reader, Error> {
        let OpenedBackup { backup, protected } = match holder {
            Some(holder) => self.hold(cluster, id, holder).await?,
            None => OpenedBackup {
                backup: self.unpruned(cluster, id).await?,
                protected: false,
            },
        };
        if volume >= backup.volumes.len() {
            return Err(Error::UnknownBackup(format!(
                "{id} with {} volumes",
                volume + 1
            )));
        }
        let blobs = Arc::new(Blobs::new(self, cluster));
        let segments = Arc::new(Cache::new(CACHED_SEGMENTS));
        Ok(Reader {
            blobs,
            segments,
            backup: Arc::new(backup),
            volume,
            protected,
        })
    }
}

impl Reader {
    pub fn backup(&self) -> &Arc<Backup> {
        &self.backup
    }

    pub fn record(&self) -> &VolumeRecord {
        &self.backup.volumes[self.volume]
    }

    /// The snapshot's size in bytes.
    pub fn size(&self) -> u64 {
        self.record().spec.size
    }

    /// False without a holder, and if the store is read-only or full. Deleting the backup can then
    /// make reads fail.
    pub fn is_protected(&self) -> bool {
        self.protected
    }

    pub(crate) fn tree(&self) -> Tree<'_> {
        Tree {
            blobs: &self.blobs,
            root: self.backup.roots[self.volume],
        }
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        self.blobs.repository.geometry.segment_bytes
    }

    /// Reads any range. Bytes beyond the volume's end are zeroes.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Missing`], and those of the store.
    pub fn read(&self, offset: u64, len: usize) -> Reply<'_, Bytes> {
        Box::pin(async move {
            let size = self.segment_bytes();
            let end = offset.saturating_add(len as u64).min(self.size());
            let mut data = BytesMut::zeroed(len);
            if offset >= end {
                return Ok(data.freeze());
            }
            let segments = stream::iter(offset / size..end.div_ceil(size));
            let mut segments = segments
                .map(|segment| async move { (segment * size, self.segment(segment).await) }.boxed())
                .buffered(PARALLEL_REQUESTS);
            while let Some((start, segment)) = segments.next().await {
                let Some(segment) = segment? else { continue };
                let from = offset.max(start);
                let to = end.min(start + size);
                data[(from - offset) as usize..(to - offset) as usize]
                    .copy_from_slice(&segment[(from - start) as usize..(to - start) as usize]);
            }
            Ok(data.freeze())
        })
    }

    async fn segment(&self, segment: u64) -> Result<Option<Bytes>, Error> {
        let Some(pointer) = self.tree().get(segment).await? else {
            return Ok(None);
        };
        let load = || async { self.blobs.segments(vec![pointer]).await?.remove(0) };
        self.segments
            .cell(pointer)
            .get_or_try_init(load)
            .await
            .cloned()
            .map(Some)
    }

    /// The first offset at or after `offset` that lies in a stored segment. All bytes in between
    /// are zeroes.
    ///
    /// # Errors
    /// As for [`Self::read`].
    pub fn next_data(&self, offset: u64) -> Reply<'_, Option<u64>> {
        Box::pin(async move {
            let tree = self.tree();
            let mut from = offset / self.segment_bytes();
            while let Some(leaves) = tree.next_difference(tree.empty(), from).await? {
                if let Some(segment) = leaves
                    .new
                    .present()
                    .map(|(index, _)| leaves.first + index)
                    .find(|it| *it >= from)
                {
                    return Ok(Some(offset.max(segment * self.segment_bytes()))
                        .filter(|found| *found < self.size()));
                }
                from = leaves.first + tree.fanout();
            }
            Ok(None)
        })
    }
}
