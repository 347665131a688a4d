//! Catalogues that come from outside the log: from a raft snapshot, or from the replicas of a recovered cluster.

use proto::level::FeatureLevel;

use super::*;

/// A recovery skips this many versions and generations, because lost entries may have used them.
const VERSION_MARGIN: u64 = 1 << 32;
const GENERATION_MARGIN: u32 = 1 << 20;

impl Metadata {
    /// Checks this part of a decoded snapshot.
    pub(in crate::metadata) fn check_snapshots(&self) -> Result<(), String> {
        let is_used = !is_default(&self.snapshots) || self.volumes.values().any(|it| !is_default(&it.snapshots));
        if is_used && self.feature_level < FeatureLevel::SNAPSHOTS {
            return Err(format!("snapshots need feature level {}", FeatureLevel::SNAPSHOTS));
        }
        for (id, history) in &self.snapshots.histories {
            if self.volumes.get(id).is_none_or(|volume| volume.state == VolumeState::Deleting) {
                return Err(format!("a catalogue belongs to volume {id}, which is gone"));
            }
            history.catalogue.check().map_err(|bad| format!("volume {id}: {bad}"))?;
        }
        let (clones, plain) = (self.clone_counts(), Catalogue::default());
        for (id, VolumeInfo { snapshots: known, .. }) in &self.volumes {
            let catalogue = self.catalogue(*id).map_or(&plain, Arc::as_ref);
            let is_counted = |layer: &Layer| layer.clones == clones.get(&(*id, layer.id())).copied().unwrap_or(0);
            if *known != self.summary(known, catalogue) || !catalogue.layers.iter().all(is_counted) {
                return Err(format!("volume {id}: its catalogue contradicts its summary or its clones"));
            }
            let schedule = known.schedule.as_ref().map_or(Ok(()), |schedule| schedule.plan.check());
            schedule.map_err(|refusal| format!("volume {id}: {refusal}"))?;
        }
        Ok(())
    }

    /// The number of clones of each layer that has any.
    fn clone_counts(&self) -> BTreeMap<(VolumeId, Generation), u32> {
        let mut counts = BTreeMap::new();
        for origin in self.snapshots.histories.values().filter_map(|history| history.catalogue.origin) {
            *counts.entry((origin.volume, origin.layer)).or_default() += 1;
        }
        counts
    }

    /// Gives each volume of a recovered cluster the newer of its known catalogue and the one that was `found`.
    pub(in crate::metadata::state) fn recover_catalogues(
        &mut self,
        found: BTreeMap<VolumeId, Catalogue>,
        watermarks: &BTreeMap<VolumeId, u64>,
    ) -> Result<(), Refusal> {
        let histories = &mut self.snapshots.histories;
        for (id, catalogue) in found.into_iter().filter(|(_, catalogue)| catalogue.version > 0) {
            catalogue.check().map_err(|bad| Refusal::invalid(format!("volume {id}"), bad))?;
            let history = histories.entry(id).or_default();
            if history.catalogue.version < catalogue.version {
                history.catalogue = Arc::new(catalogue);
                // A lock may have been extended. The next leader puts all of them on the cluster clock again.
                history.locks.clear();
            }
        }
        histories.retain(|id, _| self.volumes.get(id).is_some_and(|volume| volume.state != VolumeState::Deleting));
        let (clones, mut change) = (self.clone_counts(), Change(false));
        let ids: Vec<VolumeId> = self.snapshots.histories.keys().copied().collect();
        for &id in &ids {
            self.edit(id, &mut change, |catalogue| {
                for layer in &mut catalogue.layers {
                    layer.clones = clones.get(&(id, layer.id())).copied().unwrap_or(0);
                }
                skip_lost_numbers(catalogue, watermarks.get(&id).copied());
            });
        }
        // A clone's summary depends on its origin's catalogue, which is final only now.
        for &id in &ids {
            self.edit(id, &mut change, |_| {});
            let summary = self.summary_mut(id);
            // Its clones may only be out of reach, so the operator decides whether to delete it.
            summary.hidden &= summary.clones > 0;
            self.feature_level = self.feature_level.max(FeatureLevel::SNAPSHOTS);
        }
        Ok(())
    }
}

fn skip_lost_numbers(catalogue: &mut Catalogue, watermark: Option<u64>) {
    catalogue.cancel();
    if let Some(watermark) = watermark {
        catalogue.damage_above(watermark);
    }
    catalogue.version += VERSION_MARGIN;
    // The skipped generations join the head, so a replica that returns with writes in them keeps those writes.
    catalogue.change(catalogue.head().id(), |head| {
        let newest = head.generations.last_mut().expect("a layer has a generation");
        newest.1 = Generation(newest.1.0.saturating_add(GENERATION_MARGIN).min(u32::MAX - 1));
    });
}
