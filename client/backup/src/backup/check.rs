//! Checks that the store has everything that a job's trees refer to (B6). It lists packs and reads
//! pages, but no segments.

use std::collections::BTreeMap;

use crate::blobs::Blobs;
use crate::format::pack::PackId;
use crate::format::page::Pointer;
use crate::inventory::Inventory;
use crate::tree::{Tree, Visited};
use crate::{Coordinator, Error};

/// The position of each tree that needs a lost or damaged pack, with one such pack. New damage is
/// recorded.
///
/// 1. Lists the packs, and the records of damage.
/// 2. Reads every page of a tree, and compares its pointers with both listings (B6).
/// 3. Confirms that the attempt is still current, and only then records the lost packs.
pub(super) async fn damaged_trees(
    blobs: &Blobs,
    coordinator: &dyn Coordinator,
    roots: Vec<Option<Pointer>>,
) -> Result<BTreeMap<usize, PackId>, Error> {
    let mut inventory = Inventory::list(blobs).await?;
    let recorded = blobs.damaged_packs().await?;
    let mut trees = BTreeMap::new();
    for (position, root) in roots.into_iter().enumerate() {
        let mut damaged = None;
        let mut visit = |pointer: &Pointer| {
            if recorded.contains(&pointer.pack) {
                damaged = Some(pointer.pack);
            } else {
                inventory.require(pointer);
            }
        };
        let unreadable = Tree { blobs, root }
            .walk(&mut Visited::default(), &mut visit)
            .await?;
        let mut lost = inventory.take_lost(blobs).await?;
        lost.extend(unreadable.into_keys());
        if !lost.is_empty() {
            // The data of a job that has ended is pruned, and not lost.
            coordinator.load().await?;
            blobs.record_damaged_packs(&lost).await?;
        }
        if let Some(pack) = lost.pop_first().or(damaged) {
            trees.insert(position, pack);
        }
    }
    Ok(trees)
}
