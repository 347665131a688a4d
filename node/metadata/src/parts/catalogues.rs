//! The volumes' catalogues, and the cluster clock that times their locks and scheduled snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;

use proto_base::catalogue::Catalogue;
use proto_base::id::{Generation, VolumeId};
use proto_cluster::cluster::{Malformed, Refused, VolumeState};
use serde::{Deserialize, Serialize};

use super::Volumes;
use crate::snapshot::BadSnapshot;

/// The leader's clocks when it proposed a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    pub unix_ms: u64,
    /// The cluster clock, which never runs faster than real time. See `docs/design/clocks.md`.
    pub clock_ms: u64,
}

/// Each volume has a summary of its catalogue, which the commands keep up to date.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Catalogues {
    /// The highest [`Stamp::clock_ms`] that has been applied.
    clock_ms: u64,
    /// The volumes whose catalogue version is above 0. A tombstone has none.
    histories: BTreeMap<VolumeId, History>,
}

/// A volume's catalogue, and what only raft knows about its snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct History {
    #[serde(with = "shared")]
    catalogue: Arc<Catalogue>,
    /// The owner has sealed the pending change, which waits for the rest of its group.
    sealed: bool,
    /// When each lock ends on the cluster clock.
    locks: BTreeMap<Generation, u64>,
    /// When each scheduled snapshot was taken on the cluster clock.
    taken: BTreeMap<Generation, u64>,
}

/// Serialises a shared catalogue as a plain one.
mod shared {
    use super::*;

    pub(super) fn serialize<S: serde::Serializer>(
        catalogue: &Arc<Catalogue>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        Catalogue::serialize(catalogue, to)
    }

    pub(super) fn deserialize<'de, D: serde::Deserializer<'de>>(
        from: D,
    ) -> Result<Arc<Catalogue>, D::Error> {
        Catalogue::deserialize(from).map(Arc::new)
    }
}

impl History {
    /// Puts the snapshots that have no times yet on the cluster clock.
    fn date(&mut self, now: Stamp) {
        for (layer, snapshot) in self.catalogue.snapshots() {
            if let Some(until_unix_ms) = snapshot.keep_until_unix_ms {
                self.locks
                    .entry(layer.id())
                    .or_insert(now.on_cluster_clock(until_unix_ms));
            }
            if snapshot.scheduled {
                self.taken.entry(layer.id()).or_insert(now.clock_ms);
            }
        }
    }
}

impl Stamp {
    /// What the cluster clock will show at a later wall-clock time, if neither clock stops or
    /// jumps.
    fn on_cluster_clock(self, unix_ms: u64) -> u64 {
        self.clock_ms
            .saturating_add(unix_ms.saturating_sub(self.unix_ms))
    }
}

impl Catalogues {
    /// A volume's catalogue, or `None` while its version is 0.
    pub(crate) fn get(&self, volume: VolumeId) -> Option<&Arc<Catalogue>> {
        self.histories
            .get(&volume)
            .map(|history| &history.catalogue)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (VolumeId, &Catalogue)> {
        self.histories
            .iter()
            .map(|(volume, history)| (*volume, history.catalogue.as_ref()))
    }

    /// Replaces a volume's catalogue. Forgets the times of deleted snapshots, and the seal of a
    /// change that has ended.
    pub(crate) fn replace(&mut self, volume: VolumeId, catalogue: Catalogue) {
        let history = self.histories.entry(volume).or_default();
        let has_snapshot = |id: &Generation, _: &mut u64| {
            catalogue.layer(*id).is_some_and(|it| it.snapshot.is_some())
        };
        history.locks.retain(has_snapshot);
        history.taken.retain(has_snapshot);
        history.sealed &= catalogue.pending == history.catalogue.pending;
        history.catalogue = Arc::new(catalogue);
    }

    pub(crate) fn remove(&mut self, volume: VolumeId) {
        self.histories.remove(&volume);
    }

    /// Records that the owner has sealed the volume's pending change. Returns whether all of
    /// `group` are sealed now.
    pub(crate) fn seal(&mut self, volume: VolumeId, group: &[VolumeId]) -> bool {
        self.histories
            .entry(volume)
            .and_modify(|history| history.sealed = true);
        group.iter().all(|member| self.histories[member].sealed)
    }

    /// The number of clones of each layer that has any.
    pub(crate) fn clone_counts(&self) -> BTreeMap<(VolumeId, Generation), u32> {
        let mut counts = BTreeMap::new();
        for origin in self
            .histories
            .values()
            .filter_map(|history| history.catalogue.origin)
        {
            *counts.entry((origin.volume, origin.layer)).or_default() += 1;
        }
        counts
    }

    /// The last stored reading of the cluster clock.
    pub(crate) fn clock_ms(&self) -> u64 {
        self.clock_ms
    }

    /// The cluster clock never goes back.
    pub(crate) fn advance_clock(&mut self, now: Stamp) {
        self.clock_ms = self.clock_ms.max(now.clock_ms);
    }

    /// Puts the volume's new snapshot on the cluster clock.
    pub(crate) fn date(&mut self, volume: VolumeId, now: Stamp) {
        self.histories
            .entry(volume)
            .and_modify(|history| history.date(now));
    }

    /// Puts every snapshot that has no times yet on the cluster clock.
    pub(crate) fn date_all(&mut self, now: Stamp) {
        for history in self.histories.values_mut() {
            history.date(now);
        }
    }

    /// The age of a scheduled snapshot on the cluster clock, or 0 if that is not known yet.
    pub(crate) fn age_ms(&self, volume: VolumeId, layer: Generation, now: Stamp) -> u64 {
        let taken_ms = self
            .histories
            .get(&volume)
            .and_then(|history| history.taken.get(&layer));
        taken_ms.map_or(0, |taken_ms| now.clock_ms.saturating_sub(*taken_ms))
    }

    /// How long a snapshot's lock still runs on the cluster clock, or 0 if that is not known yet.
    pub(crate) fn lock_left_ms(&self, volume: VolumeId, layer: Generation, now: Stamp) -> u64 {
        self.histories[&volume]
            .locks
            .get(&layer)
            .map_or(0, |end_ms| end_ms.saturating_sub(now.clock_ms))
    }

    /// Moves the end of a snapshot's lock on the cluster clock. It never moves back.
    pub(crate) fn extend_lock(
        &mut self,
        volume: VolumeId,
        layer: Generation,
        until_unix_ms: u64,
        now: Stamp,
    ) {
        let end_ms = self
            .histories
            .entry(volume)
            .or_default()
            .locks
            .entry(layer)
            .or_default();
        *end_ms = now.on_cluster_clock(until_unix_ms).max(*end_ms);
    }

    /// Whether some lock has not ended on the cluster clock.
    pub(crate) fn has_running_lock(&self) -> bool {
        let has_running_lock = |history: &History| {
            let mut locked = history
                .catalogue
                .snapshots()
                .filter(|(_, it)| it.keep_until_unix_ms.is_some());
            locked.any(|(layer, _)| {
                history
                    .locks
                    .get(&layer.id())
                    .is_none_or(|end| *end > self.clock_ms)
            })
        };
        self.histories.values().any(has_running_lock)
    }

    /// Takes the `found` catalogues that are newer than the known ones, and drops those whose
    /// volume is gone.
    pub(crate) fn recover(
        &mut self,
        found: BTreeMap<VolumeId, Catalogue>,
        volumes: &Volumes,
    ) -> Result<(), Refused> {
        for (id, catalogue) in found
            .into_iter()
            .filter(|(_, catalogue)| catalogue.version > 0)
        {
            catalogue.check().map_err(|bad| Malformed::Catalogue {
                volume: id,
                error: bad.to_string(),
            })?;
            let history = self.histories.entry(id).or_default();
            if history.catalogue.version < catalogue.version {
                history.catalogue = Arc::new(catalogue);
                // A lock may have been extended. The next leader puts all of them on the cluster
                // clock again.
                history.locks.clear();
            }
        }
        self.histories.retain(|id, _| {
            volumes
                .get(id)
                .is_some_and(|volume| volume.state != VolumeState::Deleting)
        });
        Ok(())
    }

    /// Checks this part of a decoded snapshot.
    pub(crate) fn check(&self, volumes: &Volumes) -> Result<(), BadSnapshot> {
        for (id, history) in &self.histories {
            if volumes
                .get(id)
                .is_none_or(|volume| volume.state == VolumeState::Deleting)
            {
                return Err(BadSnapshot::senseless(format!(
                    "a catalogue belongs to volume {id}, which is gone"
                )));
            }
            history
                .catalogue
                .check()
                .map_err(|bad| BadSnapshot::senseless(format!("volume {id}: {bad}")))?;
        }
        Ok(())
    }
}
