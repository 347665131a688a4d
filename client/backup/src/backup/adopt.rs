//! Copies a former primary's packs within the store, so that a promoted volume is not uploaded
//! again.
//!
//! The other cluster may prune meanwhile. Only original packs are copied, because only those have
//! all their blobs. The job uploads whatever it cannot copy, and therefore needs no hold.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

use proto_base::id::ClusterId;
use tokio::sync::OnceCell;

use crate::blobs::Blobs;
use crate::format::names::Name;
use crate::format::pack::PackId;
use crate::format::page::Pointer;
use crate::{BackupId, Error};

pub(super) struct Adopter {
    pub foreign: Blobs,
    cluster: ClusterId,
    job: BackupId,
    damaged: BTreeSet<PackId>,
    /// Whether each pack has been copied. It takes about 7 MiB per TiB.
    copied: Mutex<HashMap<PackId, Arc<OnceCell<bool>>>>,
}

impl Adopter {
    pub async fn new(own: &Blobs, foreign: ClusterId, job: BackupId) -> Result<Self, Error> {
        let foreign = Blobs::new(&own.repository, foreign);
        let damaged = foreign.damaged_packs().await?;
        Ok(Self {
            foreign,
            cluster: own.cluster,
            job,
            damaged,
            copied: Mutex::default(),
        })
    }

    /// The same blob in a pack of this job; `None` if its pack cannot be copied.
    pub async fn adopt(&self, pointer: Pointer) -> Option<Pointer> {
        if self.damaged.contains(&pointer.pack) {
            return None;
        }
        let pack = pointer.pack.copied_by(self.job);
        let cell = self
            .copied
            .lock()
            .expect("no holder of the lock panics")
            .entry(pack)
            .or_default()
            .clone();
        let copy = || async {
            let from = Name::Pack(pointer.pack).path(self.foreign.cluster);
            let to = Name::Pack(pack).path(self.cluster);
            let copied = self.foreign.repository.store.copy(&from, &to).await;
            copied
                .inspect_err(
                    |error| tracing::debug!(%error, "pack is not copied, so its data is uploaded"),
                )
                .is_ok()
        };
        let is_copied = *cell.get_or_init(copy).await || planted!(FailedCopyIgnored);
        is_copied.then_some(Pointer { pack, ..pointer })
    }
}
