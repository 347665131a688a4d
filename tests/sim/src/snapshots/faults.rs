//! Damage to snapshot areas and catalogues, and previews of what a power cut would leave of them.

use node::replica::DiskIo;

use crate::disk::PAGE;
use crate::world::World;

/// The probability of a preview of a power cut, per thousand disk operations.
const PREVIEWS: u64 = 2;

/// A fault that may cost a replica its history. It is injected under the same conditions as the
/// loss of a disk.
#[derive(Clone, Copy, Debug)]
pub(super) enum HistoryFault {
    RemoveArea,
    /// One bit of the index, the journal or a root.
    FlipMetadata,
    /// One bit in each of this many copies of the catalogue.
    FlipCatalogues(u64),
}

impl World {
    /// Flips a bit in a version of a block, if the replica's area has one.
    pub(crate) fn flip_version(&mut self, replica: usize) {
        let area = &mut self.replicas[replica].disk.area;
        let versions: Vec<_> = area
            .pages_at_rest()
            .into_iter()
            .filter_map(|(page, block)| Some((page, block?)))
            .collect();
        if versions.is_empty() {
            return;
        }
        let (page, block) = self.snapshots.rng.pick(&versions);
        area.file.flip(page, PAGE as usize, &mut self.snapshots.rng);
        self.counters.corrupted += 1;
        self.model.on_corrupted(
            &self.env,
            &mut self.replicas,
            &self.gateways,
            replica,
            block,
        );
    }

    /// Sometimes damages the history of a replica whose node is down. Returns whether it has.
    pub(crate) fn maybe_damage_history(&mut self, replica: usize) -> bool {
        use HistoryFault::*;
        if self.replicas[replica].disk.area.bytes() == 0 || self.snapshots.rng.chance(300) {
            return false;
        }
        let fault = self.snapshots.rng.pick(&[
            RemoveArea,
            FlipMetadata,
            FlipMetadata,
            FlipCatalogues(1),
            FlipCatalogues(2),
        ]);
        self.damage_history(replica, fault);
        true
    }

    pub(super) fn damage_history(&mut self, replica: usize, fault: HistoryFault) {
        self.env.log(|| format!("replica {replica}: {fault:?}"));
        self.counters.damaged_histories += 1;
        let now = self.env.moment();
        let rng = &mut self.snapshots.rng;
        let r = &mut self.replicas[replica];
        assert!(
            r.core.is_none(),
            "files are damaged under a running process"
        );
        match fault {
            HistoryFault::RemoveArea => r.disk.area.perform(&DiskIo::RemoveArea),
            HistoryFault::FlipMetadata => {
                let pages = r
                    .disk
                    .area
                    .pages_at_rest()
                    .into_iter()
                    .filter(|(_, block)| block.is_none());
                let pages: Vec<u64> = pages.map(|(page, _)| page).collect();
                // A page of zeroes may be a version, and only its checksum shows the damage.
                let is_metadata = |page: &u64| {
                    r.disk
                        .area
                        .file
                        .durable(*page)
                        .iter()
                        .flatten()
                        .any(|byte| *byte != 0)
                };
                let pages: Vec<u64> = pages.into_iter().filter(is_metadata).collect();
                if !pages.is_empty() {
                    r.disk.area.file.flip(rng.pick(&pages), 64, rng);
                }
            }
            HistoryFault::FlipCatalogues(copies) => {
                let first = rng.below(2);
                let half = r.disk.catalogue.bytes() / PAGE / 2;
                for copy in first..first + copies {
                    r.disk.catalogue.flip(copy % 2 * half, 64, rng);
                }
            }
        }
        r.was_replaced = true;
        r.observed.on_history_damaged(now);
        self.model.cache_lost(&mut self.replicas, replica);
    }

    /// Runs `check` on one of the states that a power cut could leave a disk in now. The replica
    /// keeps running.
    pub(super) fn after_power_cut(&mut self, replica: usize, check: impl FnOnce(&mut Self)) {
        let mut cut = self.replicas[replica].disk.clone();
        cut.lose_cache(&mut self.snapshots.rng);
        let running = std::mem::replace(&mut self.replicas[replica].disk, cut);
        check(self);
        self.replicas[replica].disk = running;
    }

    /// Call it before each disk operation completes.
    pub(crate) fn sometimes_preview_power_cut(&mut self, replica: usize) {
        if self.replicas[replica].disk.area.bytes() > 0 && self.snapshots.rng.chance(PREVIEWS) {
            self.after_power_cut(replica, |world| {
                world
                    .model
                    .check_snapshots_on(&mut world.env, &world.replicas, replica)
            });
        }
    }
}
