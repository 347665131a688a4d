//! Finds lost and truncated packs from a listing, without reading the data of the others (B6).

use std::collections::{BTreeMap, BTreeSet};

use futures::{FutureExt, StreamExt, stream};

use crate::blobs::Blobs;
use crate::format::names::{COMPACTED, Name, PACKS};
use crate::format::pack::PackId;
use crate::format::page::Pointer;
use crate::store::Object;
use crate::{Error, PARALLEL_REQUESTS};

/// The packs of one cluster.
#[derive(Default)]
pub(crate) struct Inventory {
    /// The size of each original pack.
    originals: BTreeMap<PackId, u64>,
    compacted: BTreeSet<PackId>,
    /// For each pack, one expected blob that the listing does not cover.
    suspects: BTreeMap<PackId, Pointer>,
}

impl Inventory {
    pub async fn list(blobs: &Blobs) -> Result<Self, Error> {
        let mut inventory = Self::default();
        // Compaction writes the copy before it deletes the original, so this order sees at least
        // one of them.
        for kind in [PACKS, COMPACTED] {
            for (name, object) in blobs.repository.objects(kind, blobs.cluster).await? {
                inventory.add(name, &object);
            }
        }
        Ok(inventory)
    }

    pub fn add(&mut self, name: Name, object: &Object) {
        match name {
            Name::Pack(pack) => _ = self.originals.insert(pack, object.size),
            Name::Compacted(pack, _) if object.size > 0 => _ = self.compacted.insert(pack),
            _ => {}
        }
    }

    /// Notes that a backup needs this blob.
    pub fn require(&mut self, pointer: &Pointer) {
        let is_listed = match self.originals.get(&pointer.pack) {
            Some(size) => u64::from(pointer.offset) + u64::from(pointer.len) <= *size,
            None => self.compacted.contains(&pointer.pack),
        };
        if !is_listed && !planted!(LostPackUnnoticed) {
            self.suspects.insert(pointer.pack, *pointer);
        }
    }

    /// The packs that lack a blob that was required since the last call. A listing may omit a pack
    /// that is written or compacted meanwhile, so a read confirms each loss.
    pub async fn take_lost(&mut self, blobs: &Blobs) -> Result<BTreeSet<PackId>, Error> {
        let suspects: Vec<Pointer> = std::mem::take(&mut self.suspects).into_values().collect();
        let read =
            |pointer: Pointer| async move { (pointer.pack, blobs.read(pointer).await) }.boxed();
        let mut reads = stream::iter(suspects).map(read).buffered(PARALLEL_REQUESTS);
        let mut lost = BTreeSet::new();
        while let Some((pack, read)) = reads.next().await {
            match read {
                Ok(_) => {}
                Err(error) if error.is_damage() => _ = lost.insert(pack),
                Err(error) => return Err(error),
            }
        }
        Ok(lost)
    }
}
