//! The volumes' catalogues, and the commands that change them. Each command checks everything
//! before it changes anything.
//!
//! | Part | Job |
//! |---|---|
//! | `pending` | snapshots and rollbacks, the owners' reports, and cancellation |
//! | `locks` | locks, and the deletion of snapshots |
//! | `clones` | clones, flattening, and the deletion of volumes |
//! | `trash` | the trash, and protection |
//! | `live_restore` | volumes whose origin is a backup |
//! | `schedules` | the schedules' settings and progress |
//! | `restore` | the check of a decoded state, and the catalogues of a recovered cluster |

mod clones;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
mod live_restore;
mod locks;
mod pending;
mod restore;
mod schedules;
#[cfg(test)]
pub(crate) mod tests;
mod trash;

use std::collections::BTreeMap;
use std::sync::Arc;

use proto_base::catalogue::{
    BackupOrigin, Catalogue, Failure, Layer, MAX_CATALOGUE_BYTES, Report, Snapshot,
};
use proto_base::id::{Epoch, Generation, VolumeId};
use proto_cluster::check::check_name;
use proto_cluster::cluster::*;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub(super) use self::live_restore::check_restored;
use super::{Answer, Change, Metadata};
use crate::command::PlannedMirror;
pub use crate::parts::catalogues::Stamp;

/// Bytes of a catalogue that are kept free for each layer, and once more for the whole. They hold
/// what may grow without a check: marks of damage, counts of clones and longer numbers.
const RESERVE_PER_LAYER: usize = 32;
const RESERVE: usize = 1024;

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "control requests are rare")]
pub enum SnapshotCommand {
    /// An administrative request other than a clone. `id` names the group or the schedule that it
    /// may create.
    Change {
        request: SnapshotRequest,
        id: Uuid,
        now: Stamp,
    },
    /// Creates a clone as the leader planned it.
    Clone {
        origin: SnapshotRef,
        volume: VolumeId,
        spec: VolumeSpec,
        mirrors: Vec<PlannedMirror>,
        unix_ms: u64,
        #[serde(default, skip_serializing_if = "is_default")]
        options: OptionsChange,
    },
    /// Creates a live restore as the leader planned it.
    Restore {
        backup: BackupOrigin,
        volume: VolumeId,
        spec: VolumeSpec,
        mirrors: Vec<PlannedMirror>,
        unix_ms: u64,
    },
    /// A report from the session `epoch`.
    Report {
        volume: VolumeId,
        epoch: Epoch,
        report: Report,
    },
    /// Cancels the change that began with `version`, if it is still pending.
    TimeOut { volume: VolumeId, version: u64 },
    /// One attempt to take a schedule's snapshot.
    RunSchedule(ScheduledRun),
    /// Stores the cluster clock, so that the next leader continues from there.
    Tick { now: Stamp },
}

/// An attempt to take the snapshot for a scheduled time. It is refused if that snapshot has been
/// taken or begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledRun {
    pub schedule: Uuid,
    /// The schedule's [`VolumeSchedule::slot_unix_ms`] as the leader saw it.
    pub after_unix_ms: u64,
    /// The scheduled time. It equals `after_unix_ms` in a retry.
    pub slot_unix_ms: u64,
    /// Why the leader refuses the snapshot. The command then only records the failure.
    pub obstacle: Option<String>,
    pub now: Stamp,
}

#[doc(hidden)]
impl Metadata {
    /// A volume's catalogue, or `None` while its version is 0.
    pub fn catalogue(&self, volume: VolumeId) -> Option<&Arc<Catalogue>> {
        self.catalogues.get(volume)
    }

    /// The last stored reading of the cluster clock.
    pub fn clock_ms(&self) -> u64 {
        self.catalogues.clock_ms()
    }

    /// Whether a lock, a schedule or the trash depends on the cluster clock.
    pub fn needs_clock(&self) -> bool {
        let is_timed = |volume: &VolumeInfo| {
            volume.snapshots.schedule.is_some() || volume.lifecycle.trash.is_some()
        };
        self.volumes.iter().any(is_timed) || self.catalogues.has_running_lock()
    }

    pub(super) fn apply_snapshots(
        &mut self,
        command: SnapshotCommand,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let (answer, now) = match command {
            SnapshotCommand::Change { request, id, now } => {
                (self.apply_request(request, id, now, change)?, now)
            }
            SnapshotCommand::Clone {
                origin,
                volume,
                spec,
                mirrors,
                unix_ms,
                options,
            } => {
                return self.clone_volume(
                    &origin,
                    volume,
                    (spec, options),
                    mirrors,
                    unix_ms,
                    change,
                );
            }
            SnapshotCommand::Restore {
                backup,
                volume,
                spec,
                mirrors,
                unix_ms,
            } => {
                return self.restore_live(backup, volume, spec, mirrors, unix_ms, change);
            }
            SnapshotCommand::Report {
                volume,
                epoch,
                report,
            } => {
                return self
                    .apply_report(volume, epoch, report, change)
                    .map(|()| Answer::Done);
            }
            SnapshotCommand::TimeOut { volume, version } => {
                if self
                    .volumes
                    .pending(volume)
                    .is_some_and(|pending| pending.version == version)
                {
                    self.cancel(volume, Failure::TimedOut, change);
                }
                return Ok(Answer::Done);
            }
            SnapshotCommand::RunSchedule(run) => (
                self.run_schedule(&run, change).map(|()| Answer::Done)?,
                run.now,
            ),
            SnapshotCommand::Tick { now } => {
                // A recovered catalogue has no times on the cluster clock.
                self.catalogues.date_all(now);
                (Answer::Done, now)
            }
        };
        self.catalogues.advance_clock(now);
        Ok(answer)
    }

    fn apply_request(
        &mut self,
        request: SnapshotRequest,
        id: Uuid,
        now: Stamp,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        match request {
            SnapshotRequest::Create(spec) => {
                self.begin_snapshot(&spec, pending::Trigger::Request, id, now, change)?
            }
            SnapshotRequest::Delete(snapshots) => self.delete_snapshots(&snapshots, now, change)?,
            SnapshotRequest::Lock {
                snapshot,
                keep_until_unix_ms,
            } => {
                self.lock_snapshot(&snapshot, keep_until_unix_ms, now, change)?;
            }
            SnapshotRequest::Rollback { target, keep_as } => {
                self.volumes
                    .get(&target.volume)
                    .map_or(Ok(()), VolumeInfo::check_unprotected)?;
                self.roll_back(&target, keep_as, now, change)?;
                return Ok(Answer::Volume(target.volume));
            }
            SnapshotRequest::Clone { .. } => {
                return Err(Malformed::UnplacedClone.into());
            }
            SnapshotRequest::Restore { .. } => {
                return Err(Malformed::UnplacedRestore.into());
            }
            SnapshotRequest::Flatten { volume } => {
                self.flatten(volume, change)?;
                return Ok(Answer::Volume(volume));
            }
            SnapshotRequest::DeleteVolume { volume } => {
                self.delete_volume_and_snapshots(volume, now, change)?
            }
            SnapshotRequest::Trash(request) => self.apply_trash(request, now, change)?,
            SnapshotRequest::SetSchedule { volumes, schedule } => {
                self.set_schedule(&volumes, schedule, id, now, change)?;
            }
        }
        Ok(Answer::Done)
    }

    /// A copy of a volume's catalogue, to change and then [`store`](Self::store).
    fn draft(&self, volume: VolumeId) -> Catalogue {
        self.catalogue(volume)
            .map(|catalogue| Catalogue::clone(catalogue))
            .unwrap_or_default()
    }

    /// Replaces a volume's catalogue, and updates its summary.
    fn store(&mut self, volume: VolumeId, catalogue: Catalogue, change: &mut Change) {
        let summary = self.summary(&self.volumes[&volume].snapshots, &catalogue);
        change.set(self.volumes.summary_mut(volume), summary);
        self.catalogues.replace(volume, catalogue);
    }

    fn edit(&mut self, volume: VolumeId, change: &mut Change, edit: impl FnOnce(&mut Catalogue)) {
        let mut catalogue = self.draft(volume);
        edit(&mut catalogue);
        self.store(volume, catalogue, change);
    }

    /// `known`, with the fields that follow from `catalogue` brought up to date.
    fn summary(&self, known: &VolumeSnapshots, catalogue: &Catalogue) -> VolumeSnapshots {
        let complete = || {
            catalogue
                .snapshots()
                .filter(|(layer, _)| !catalogue.is_pending(layer.id()))
        };
        // After a recovery of the cluster, the origin may be missing.
        let snapshot = if catalogue.backup.is_none() {
            catalogue.origin
        } else {
            None
        };
        let origin_layer =
            snapshot.map(|origin| self.catalogue(origin.volume)?.layer(origin.layer));
        VolumeSnapshots {
            catalogue: catalogue.version,
            count: complete().count() as u32,
            damaged: complete().filter(|(layer, _)| layer.damaged).count() as u32,
            layers: catalogue.layers.len() as u32 - 1,
            clones: catalogue
                .layers
                .iter()
                .fold(0, |sum, layer| sum.saturating_add(layer.clones)),
            origin: catalogue.origin,
            restore: live_restore::summary(known, catalogue),
            origin_damaged: origin_layer
                .is_some_and(|layer| layer.is_none_or(|layer| layer.damaged)),
            pending: catalogue.pending,
            ..known.clone()
        }
    }

    /// A complete snapshot of a volume that has not been deleted.
    pub(super) fn snapshot(&self, wanted: &SnapshotRef) -> Result<(&Layer, &Snapshot), Refused> {
        self.volumes.live(wanted.volume)?;
        check_name("snapshot name", &wanted.name)?;
        let missing = || {
            Refused::not_found(
                ObjectKind::Snapshot,
                self.full_name(wanted.volume, &wanted.name),
            )
        };
        let catalogue = self.catalogue(wanted.volume).ok_or_else(missing)?;
        let (layer, snapshot) = catalogue.named(&wanted.name).ok_or_else(missing)?;
        if catalogue.is_pending(layer.id()) {
            return Err(self.snapshot_is(wanted, SnapshotIs::Pending));
        }
        Ok((layer, snapshot))
    }

    /// Like [`Self::snapshot`], for a snapshot whose contents are needed.
    pub(super) fn intact_snapshot(
        &self,
        wanted: &SnapshotRef,
    ) -> Result<(&Layer, &Snapshot), Refused> {
        let found = self.snapshot(wanted)?;
        if found.0.damaged {
            return Err(self.snapshot_is(wanted, SnapshotIs::Damaged));
        }
        Ok(found)
    }

    fn full_name(&self, volume: VolumeId, snapshot: &str) -> String {
        format!("{}@{snapshot}", self.volumes[&volume].name)
    }

    fn snapshot_is(&self, snapshot: &SnapshotRef, state: SnapshotIs) -> Refused {
        let name = self.full_name(snapshot.volume, &snapshot.name);
        Refused::Snapshot { name, state }
    }
}

/// Checks that a catalogue that has grown still fits its replicas. The reserve makes every later
/// deletion fit too.
fn check_size(volume: &VolumeInfo, catalogue: &Catalogue) -> Result<(), Refused> {
    if catalogue.encode().len() + RESERVE + RESERVE_PER_LAYER * catalogue.layers.len()
        <= MAX_CATALOGUE_BYTES
    {
        return Ok(());
    }
    Err(OverLimit::Catalogue {
        volume: volume.name.clone(),
        most_bytes: MAX_CATALOGUE_BYTES,
    }
    .into())
}

/// Checks the list of a group's volumes.
pub(super) fn check_group(volumes: &[VolumeId]) -> Result<(), Refused> {
    if !(1..=MAX_GROUP_VOLUMES).contains(&volumes.len()) {
        return Err(BadValue::GroupSize {
            count: volumes.len(),
        }
        .into());
    }
    if volumes
        .iter()
        .enumerate()
        .any(|(at, volume)| volumes[..at].contains(volume))
    {
        return Err(BadValue::VolumeTwiceInGroup.into());
    }
    Ok(())
}
