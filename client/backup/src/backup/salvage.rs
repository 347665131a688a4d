//! Finds out what a damaged marker said (B4). Each batch's last blob is a checkpoint, which
//! contains the marker so far.

use futures::{FutureExt, StreamExt, stream};
use proto_base::id::ClusterId;

use super::Checkpoint;
use crate::format::names::{Name, PACKS};
use crate::format::pack::{self, MAX_TABLE_BYTES, PackId};
use crate::store::Object;
use crate::{Backup, BackupId, Error, PARALLEL_REQUESTS, Repository};

/// A longer blob is not read. The checkpoint of one volume has about 1 KiB.
const MAX_CHECKPOINT_BYTES: u64 = 64 << 10;
/// The packs that are searched to identify a backup.
const SEARCHED_PACKS: usize = 64;

impl Repository {
    /// The backup's marker as of any checkpoint. Its volumes are correct, but its trees may be
    /// unfinished.
    pub(crate) async fn identify(
        &self,
        cluster: ClusterId,
        id: BackupId,
    ) -> Result<Option<Backup>, Error> {
        Ok(self
            .checkpoints(cluster, id, SEARCHED_PACKS)
            .await?
            .pop()
            .map(|checkpoint| checkpoint.marker))
    }

    /// The markers that the job may have published. A superseded attempt may have left a second
    /// one.
    pub(crate) async fn finished_markers(
        &self,
        cluster: ClusterId,
        id: BackupId,
    ) -> Result<Vec<Backup>, Error> {
        let checkpoints = self.checkpoints(cluster, id, usize::MAX).await?;
        Ok(checkpoints
            .into_iter()
            .filter(Checkpoint::is_finished)
            .map(|checkpoint| checkpoint.marker)
            .collect())
    }

    /// Searches the job's smallest packs, because a batch's last pack is rarely full.
    async fn checkpoints(
        &self,
        cluster: ClusterId,
        id: BackupId,
        limit: usize,
    ) -> Result<Vec<Checkpoint>, Error> {
        let mut packs = Vec::new();
        for (name, object) in self.objects(PACKS, cluster).await? {
            match name {
                Name::Pack(pack) if pack.job() == id && object.size > 0 => {
                    packs.push((pack, object))
                }
                _ => {}
            }
        }
        packs.sort_by_key(|(_, object)| object.size);
        packs.truncate(limit);
        let read = |(pack, object): (PackId, Object)| self.checkpoint_in(pack, object).boxed();
        let mut reads = stream::iter(packs).map(read).buffered(PARALLEL_REQUESTS);
        let mut checkpoints = Vec::new();
        while let Some(read) = reads.next().await {
            match read {
                // A pack that the job has copied from a former primary ends with another job's
                // checkpoint.
                Ok(Some(found)) if (found.marker.cluster, found.marker.id) == (cluster, id) => {
                    checkpoints.push(found)
                }
                Ok(_) | Err(Error::Missing(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(checkpoints)
    }

    async fn checkpoint_in(
        &self,
        pack: PackId,
        object: Object,
    ) -> Result<Option<Checkpoint>, Error> {
        let tail = self
            .store
            .get(
                &object.path,
                object.size.saturating_sub(MAX_TABLE_BYTES)..object.size,
            )
            .await?;
        let last = pack::read_table(&tail, object.size).and_then(|mut table| table.pop_last());
        let Some((slot, range)) =
            last.filter(|(_, it)| (1..=MAX_CHECKPOINT_BYTES).contains(&(it.end - it.start)))
        else {
            return Ok(None);
        };
        let sealed = self.store.get(&object.path, range).await?;
        // A host chooses the contents of segments, so a segment never counts as a checkpoint.
        let plaintext = pack::unseal(&self.keys, pack, slot, &sealed).ok();
        let plaintext = plaintext.filter(|bytes| bytes.len() as u64 != self.geometry.segment_bytes);
        Ok(plaintext.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
    }
}
