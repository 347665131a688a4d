//! Finds the backups that need a damaged blob of a suspect pack.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::VerifiedRound;
use crate::blobs::Blobs;
use crate::format::pack::PackId;
use crate::format::page::Pointer;
use crate::tree::ROOT_LEVEL;
use crate::{BackupId, Error, Reply};

/// A search is repeated this often without the backups that were deleted during it. The round then
/// starts again.
const MAX_SEARCHES: usize = 4;

struct Tracer<'a> {
    blobs: &'a Blobs,
    suspects: &'a BTreeSet<PackId>,
    /// Whether each blob that was read is damaged, or is a page above damage.
    is_damaged: HashMap<(PackId, u16), bool>,
    /// The first error of each pack.
    damage: BTreeMap<PackId, Error>,
}

/// Adds the damaged backups to `result`, and returns the damaged packs. Data that pruning has
/// removed is no damage.
pub(super) async fn trace(
    blobs: &Blobs,
    suspects: &BTreeSet<PackId>,
    result: &mut VerifiedRound,
) -> Result<BTreeMap<PackId, Error>, Error> {
    if suspects.is_empty() {
        return Ok(BTreeMap::new());
    }
    for _ in 0..MAX_SEARCHES {
        let mut tracer = Tracer {
            blobs,
            suspects,
            is_damaged: HashMap::new(),
            damage: BTreeMap::new(),
        };
        let mut damaged: Vec<(BackupId, usize)> = Vec::new();
        let mut deleted = BTreeSet::new();
        for backup in &result.backups {
            let before = damaged.len();
            for (index, root) in backup.roots.iter().enumerate() {
                if let Some(root) = *root
                    && tracer.page(root, ROOT_LEVEL).await?
                {
                    damaged.push((backup.id, index));
                }
            }
            if damaged.len() > before {
                match blobs.repository.published(blobs.cluster, backup.id).await {
                    Err(Error::UnknownBackup(_)) => _ = deleted.insert(backup.id),
                    Err(error) if !error.is_damage() => return Err(error),
                    _ => {}
                }
            }
        }
        if deleted.is_empty() {
            result.damaged.append(&mut damaged);
            return Ok(tracer.damage);
        }
        result
            .backups
            .retain(|backup| !deleted.contains(&backup.id));
    }
    Err(Error::Unavailable(
        "backups were pruned while the verification read them".into(),
    ))
}

impl Tracer<'_> {
    /// Visits the whole subtree, so that every damaged pack is found.
    fn page(&mut self, pointer: Pointer, level: u32) -> Reply<'_, bool> {
        Box::pin(async move {
            let key = (pointer.pack, pointer.slot);
            if let Some(is_damaged) = self.is_damaged.get(&key) {
                return Ok(*is_damaged);
            }
            let blobs = self.blobs;
            let children: Vec<Pointer> = match blobs.page(Some(pointer)).await {
                Ok(page) => page.present().map(|(_, child)| child).collect(),
                Err(error) => return self.fail(pointer, error),
            };
            let mut is_damaged = false;
            for child in children {
                is_damaged |= if level > 0 {
                    self.page(child, level - 1).await?
                } else {
                    self.segment(child).await?
                };
            }
            self.is_damaged.insert(key, is_damaged);
            Ok(is_damaged)
        })
    }

    async fn segment(&mut self, pointer: Pointer) -> Result<bool, Error> {
        if !self.suspects.contains(&pointer.pack) {
            return Ok(false);
        }
        let key = (pointer.pack, pointer.slot);
        if let Some(is_damaged) = self.is_damaged.get(&key) {
            return Ok(*is_damaged);
        }
        if matches!(self.damage.get(&pointer.pack), Some(Error::Missing(_))) {
            return Ok(true);
        }
        let blobs = self.blobs;
        if let Err(error) = blobs.read(pointer).await {
            return self.fail(pointer, error);
        }
        self.is_damaged.insert(key, false);
        Ok(false)
    }

    fn fail(&mut self, pointer: Pointer, error: Error) -> Result<bool, Error> {
        if !error.is_damage() {
            return Err(error);
        }
        self.is_damaged.insert((pointer.pack, pointer.slot), true);
        self.damage.entry(pointer.pack).or_insert(error);
        Ok(true)
    }
}
