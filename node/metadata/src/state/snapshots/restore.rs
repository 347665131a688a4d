//! Catalogues that come from outside the log: from a raft snapshot, or from the replicas of a
//! recovered cluster.

use proto_cluster::level::FeatureLevel;

use super::*;
use crate::snapshot::BadSnapshot;

/// A recovery skips this many versions and generations, because lost entries may have used them.
const VERSION_MARGIN: u64 = 1 << 32;
const GENERATION_MARGIN: u32 = 1 << 20;

impl Metadata {
    /// Checks the catalogues of a decoded snapshot against the volumes' summaries.
    pub(crate) fn check_snapshots(&self) -> Result<(), BadSnapshot> {
        let is_used = !is_default(&self.catalogues)
            || self
                .volumes
                .iter()
                .any(|it| !is_default(&it.snapshots) || it.lifecycle.hidden);
        if is_used && self.feature_level < FeatureLevel::SNAPSHOTS {
            return Err(BadSnapshot::senseless(format!(
                "snapshots need feature level {}",
                FeatureLevel::SNAPSHOTS
            )));
        }
        let has_disk_error = |it: &VolumeInfo| {
            it.snapshots
                .failure
                .is_some_and(|failure| failure.is_disk_error)
        };
        if self.feature_level < FeatureLevel::AREA_DISK_ERRORS
            && self.volumes.iter().any(has_disk_error)
        {
            let level = FeatureLevel::AREA_DISK_ERRORS;
            return Err(BadSnapshot::senseless(format!(
                "a snapshot's disk error needs feature level {level}"
            )));
        }
        for VolumeInfo {
            id,
            state,
            lifecycle: known,
            ..
        } in self.volumes.iter()
        {
            let is_used =
                known.trash.is_some() || known.reclaimable || known.evicted || known.protected;
            let is_misplaced = !known.hidden || *state != VolumeState::Ready;
            if is_used && self.feature_level < FeatureLevel::TRASH
                || known.trash.is_some() && is_misplaced
            {
                return Err(BadSnapshot::senseless(format!(
                    "volume {id} cannot be protected or in the trash"
                )));
            }
        }
        self.catalogues.check(&self.volumes)?;
        let clones = self.catalogues.clone_counts();
        let plain = Catalogue::default();
        for (
            id,
            VolumeInfo {
                snapshots: known, ..
            },
        ) in self.volumes.by_id()
        {
            let catalogue = self.catalogue(*id).map_or(&plain, Arc::as_ref);
            let is_counted = |layer: &Layer| {
                layer.clones == clones.get(&(*id, layer.id())).copied().unwrap_or(0)
            };
            if *known != self.summary(known, catalogue) || !catalogue.layers.iter().all(is_counted)
            {
                return Err(BadSnapshot::senseless(format!(
                    "volume {id}: its catalogue contradicts its summary or its clones"
                )));
            }
            let schedule = known
                .schedule
                .as_ref()
                .map_or(Ok(()), |schedule| schedule.plan.check());
            schedule
                .map_err(|refusal| BadSnapshot::senseless(format!("volume {id}: {refusal}")))?;
        }
        Ok(())
    }

    /// Gives each volume of a recovered cluster the newer of its known catalogue and the one that
    /// was `found`.
    pub(in crate::state) fn recover_catalogues(
        &mut self,
        found: BTreeMap<VolumeId, Catalogue>,
        watermarks: &BTreeMap<VolumeId, u64>,
    ) -> Result<(), Refused> {
        self.recover_trash();
        self.catalogues.recover(found, &self.volumes)?;
        let clones = self.catalogues.clone_counts();
        let mut change = Change::default();
        let ids: Vec<VolumeId> = self.catalogues.iter().map(|(id, _)| id).collect();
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
            let has_clones = self.volumes[&id].snapshots.clones > 0;
            // Its clones may only be out of reach, so the operator decides whether to delete it.
            self.volumes.lifecycle_mut(id).hidden &= has_clones;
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
    // The skipped generations join the head, so a replica that returns with writes in them keeps
    // those writes.
    catalogue.change(catalogue.head().id(), |head| {
        let newest = head
            .generations
            .last_mut()
            .expect("a layer has a generation");
        newest.1 = Generation(
            newest
                .1
                .0
                .saturating_add(GENERATION_MARGIN)
                .min(u32::MAX - 1),
        );
    });
}
