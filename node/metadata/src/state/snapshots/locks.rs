//! Locks, and the deletion of snapshots.
//!
//! A lock holds until both the wall clock and the cluster clock have passed its end. A wall clock
//! that jumps ahead therefore unlocks nothing.

use proto_base::catalogue::MAX_SNAPSHOTS;
use proto_cluster::cluster::{BadValue, SnapshotIs};

use super::*;

impl Metadata {
    /// Checks that a layer's snapshot has no lock that still holds.
    #[doc(hidden)]
    pub fn check_unlocked(
        &self,
        volume: VolumeId,
        layer: &Layer,
        now: Stamp,
    ) -> Result<(), Refused> {
        let Some(Snapshot {
            name,
            keep_until_unix_ms: Some(until_unix_ms),
            ..
        }) = &layer.snapshot
        else {
            return Ok(());
        };
        let left_ms = self.catalogues.lock_left_ms(volume, layer.id(), now);
        let until_unix_ms = *until_unix_ms;
        let state = if now.unix_ms < until_unix_ms {
            SnapshotIs::Locked { until_unix_ms }
        } else if left_ms > 0 {
            SnapshotIs::StillLocked {
                until_unix_ms,
                left_ms,
            }
        } else {
            return Ok(());
        };
        Err(self.snapshot_is(
            &SnapshotRef {
                volume,
                name: name.clone(),
            },
            state,
        ))
    }

    pub(super) fn lock_snapshot(
        &mut self,
        wanted: &SnapshotRef,
        until_unix_ms: u64,
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let (layer, snapshot) = self.snapshot(wanted)?;
        check_lock_time(until_unix_ms, now.unix_ms)?;
        match snapshot.keep_until_unix_ms {
            Some(known) if known == until_unix_ms => return Ok(()),
            Some(known) if known > until_unix_ms => {
                return Err(self.snapshot_is(
                    wanted,
                    SnapshotIs::LockedForLonger {
                        until_unix_ms: known,
                    },
                ));
            }
            _ => {}
        }
        let id = layer.id();
        let locked = Snapshot {
            keep_until_unix_ms: Some(until_unix_ms),
            ..snapshot.clone()
        };
        let mut catalogue = self.draft(wanted.volume);
        catalogue.change(id, |layer| layer.snapshot = Some(locked));
        check_size(&self.volumes[&wanted.volume], &catalogue)?;
        self.store(wanted.volume, catalogue, change);
        self.catalogues
            .extend_lock(wanted.volume, id, until_unix_ms, now);
        Ok(())
    }

    /// Needs no space, neither in a pool nor in the catalogue.
    pub(in crate::state) fn delete_snapshots(
        &mut self,
        snapshots: &[SnapshotRef],
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        if !(1..=MAX_SNAPSHOTS).contains(&snapshots.len()) {
            return Err(BadValue::SnapshotCount {
                count: snapshots.len(),
            }
            .into());
        }
        let mut layers: BTreeMap<VolumeId, Vec<Generation>> = BTreeMap::new();
        for wanted in snapshots {
            let (layer, _) = self.snapshot(wanted)?;
            self.check_unlocked(wanted.volume, layer, now)?;
            if let Some(job) = self.backups.reader_of(wanted.volume, layer.id()) {
                return Err(self.snapshot_is(wanted, SnapshotIs::ReadByJob { job: job.id }));
            }
            if self.backups.is_applied(wanted.volume, layer.id()) {
                return Err(self.snapshot_is(wanted, SnapshotIs::BaseOfStandby));
            }
            layers.entry(wanted.volume).or_default().push(layer.id());
        }
        for (volume, layers) in layers {
            self.edit(volume, change, |catalogue| {
                for layer in layers {
                    catalogue.delete(layer);
                }
            });
        }
        Ok(())
    }
}
