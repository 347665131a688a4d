//! Changes that are pending until a session's owner has sealed them (S3): how they begin, complete
//! and are cancelled.

use proto_base::catalogue::{Group, MAX_SNAPSHOTS};
use proto_base::mutant::{self, Mutant};
use proto_cluster::cluster::{BadValue, Malformed, OverLimit, VolumeIs};
use proto_cluster::level::FeatureLevel;

use super::*;

/// No layer is frozen beyond this generation, which leaves room for recoveries of the cluster.
const MAX_GENERATION: u32 = u32::MAX - (1 << 28);

impl SnapshotCommand {
    pub(crate) fn needed_level(&self) -> FeatureLevel {
        match self {
            Self::Report {
                report:
                    Report::Failed {
                        is_disk_error: true,
                        ..
                    },
                ..
            } => FeatureLevel::AREA_DISK_ERRORS,
            Self::Clone { options, .. } if options.share.needed_level() > FeatureLevel::SHARES => {
                options.share.needed_level()
            }
            Self::Clone { options, .. } if options.class.is_some() => FeatureLevel::POOL_CLASSES,
            Self::Change {
                request: SnapshotRequest::Trash(_),
                ..
            } => FeatureLevel::TRASH,
            _ => FeatureLevel::SNAPSHOTS,
        }
    }
}

/// What begins a snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Trigger {
    Request,
    Schedule,
}

#[doc(hidden)]
impl Metadata {
    /// The volumes whose pending changes complete together with that of `volume`, including itself.
    pub fn group_of(&self, volume: VolumeId) -> Vec<VolumeId> {
        self.volumes.group_of(volume)
    }

    pub(super) fn begin_snapshot(
        &mut self,
        spec: &SnapshotSpec,
        trigger: Trigger,
        id: Uuid,
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        check_group(&spec.volumes)?;
        if !(1..=MAX_HOLD_MS).contains(&spec.hold_ms) {
            return Err(BadValue::HoldTime.into());
        }
        spec.keep_until_unix_ms.map_or(Ok(()), |until_unix_ms| {
            check_lock_time(until_unix_ms, now.unix_ms)
        })?;
        self.check_snapshot_labels(spec)?;
        let group = (spec.volumes.len() > 1).then_some(Group {
            id,
            hold_ms: spec.hold_ms,
        });
        let mut drafts = Vec::new();
        for &volume in &spec.volumes {
            let volume = self.volumes.live(volume)?;
            if volume.is_incomplete() {
                return Err(Refused::volume(&volume.name, VolumeIs::Importing));
            }
            let mut catalogue = self.draft_to_freeze(volume, &spec.name, spec.volumes.len())?;
            // A maintenance session that has lost its assignment is about to close, which would
            // cancel the snapshot.
            let is_closing = volume.is_in_maintenance() && volume.caretaker().is_none();
            let stays_open = volume.session.owner().is_some() && !is_closing;
            let epoch = if stays_open {
                volume.session.epoch
            } else {
                volume.session.epoch.next()
            };
            let name = spec.name.clone();
            let keep_until_unix_ms = spec.keep_until_unix_ms;
            let size = volume.size;
            let labels = spec.labels.clone();
            let snapshot = Snapshot {
                name,
                size,
                unix_ms: now.unix_ms,
                keep_until_unix_ms,
                scheduled: trigger == Trigger::Schedule,
                labels,
            };
            catalogue.begin_snapshot(snapshot, epoch, group);
            check_size(volume, &catalogue)?;
            drafts.push((volume.id, catalogue, is_closing));
        }
        for (volume, catalogue, is_closing) in drafts {
            if is_closing {
                self.volumes.end_session(volume);
            }
            self.volumes.summary_mut(volume).failure = None;
            self.store(volume, catalogue, change);
            self.catalogues.date(volume, now);
        }
        Ok(())
    }

    fn check_snapshot_labels(&self, spec: &SnapshotSpec) -> Result<(), Refused> {
        if spec.labels.is_empty() {
            return Ok(());
        }
        check_labels(&spec.labels)?;
        let snapshots = self
            .catalogues
            .iter()
            .flat_map(|(_, catalogue)| catalogue.snapshots());
        let used: usize = snapshots
            .map(|(_, snapshot)| label_bytes(&snapshot.labels))
            .sum();
        if used + spec.volumes.len() * label_bytes(&spec.labels) > MAX_CLUSTER_SNAPSHOT_LABEL_BYTES
        {
            return Err(OverLimit::SnapshotLabels {
                most_bytes: MAX_CLUSTER_SNAPSHOT_LABEL_BYTES,
            }
            .into());
        }
        Ok(())
    }

    /// S10: the volume keeps its size, and its newer snapshots.
    pub(super) fn roll_back(
        &mut self,
        target: &SnapshotRef,
        keep_as: String,
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let layer = self.intact_snapshot(target)?.0.id();
        let volume = self.volumes.live(target.volume)?;
        volume_is_unused(volume)?;
        let mut catalogue = self.draft_to_freeze(volume, &keep_as, 1)?;
        let kept = Snapshot {
            name: keep_as,
            size: volume.size,
            unix_ms: now.unix_ms,
            ..Snapshot::default()
        };
        catalogue.roll_back(layer, kept);
        check_size(volume, &catalogue)?;
        self.volumes.end_session(target.volume);
        let volume = self.volumes.get_mut(target.volume)?;
        // No snapshot is taken during an import, so the target is complete.
        volume.lifecycle.import_incomplete = false;
        volume.snapshots.failure = None;
        self.store(target.volume, catalogue, change);
        Ok(())
    }

    /// The volume's catalogue, if its head may be frozen under `name`. The request freezes `heads`
    /// layers in all.
    fn draft_to_freeze(
        &self,
        volume: &VolumeInfo,
        name: &str,
        heads: usize,
    ) -> Result<Catalogue, Refused> {
        check_name("snapshot name", name)?;
        if volume.state != VolumeState::Ready {
            return Err(Refused::volume(&volume.name, VolumeIs::In(volume.state)));
        }
        check_restored(volume)?;
        let catalogue = self.draft(volume.id);
        if catalogue.pending.is_some() {
            return Err(Refused::volume(&volume.name, VolumeIs::ChangingLayers));
        }
        if catalogue.named(name).is_some() {
            return Err(Refusal::AlreadyExists {
                kind: ObjectKind::Snapshot,
                name: self.full_name(volume.id, name),
            }
            .into());
        }
        self.check_snapshot_limits(volume, heads)?;
        if catalogue.head().id().0 >= MAX_GENERATION {
            return Err(Refused::volume(&volume.name, VolumeIs::OutOfGenerations));
        }
        Ok(catalogue)
    }

    /// Checks that the volume may have one more snapshot, and the cluster `more` of them.
    pub fn check_snapshot_limits(&self, volume: &VolumeInfo, more: usize) -> Result<(), Refused> {
        if volume.snapshots.layers as usize >= MAX_SNAPSHOTS {
            return Err(OverLimit::Snapshots {
                volume: volume.name.clone(),
                most: MAX_SNAPSHOTS,
            }
            .into());
        }
        if self.volumes.frozen_layers() + more > MAX_CLUSTER_SNAPSHOTS {
            return Err(OverLimit::AllSnapshots {
                most: MAX_CLUSTER_SNAPSHOTS,
            }
            .into());
        }
        Ok(())
    }

    /// A report about a change that is no longer pending changes nothing, so every report may be
    /// repeated.
    pub(super) fn apply_report(
        &mut self,
        volume: VolumeId,
        epoch: Epoch,
        report: Report,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let summary = &mut self.volumes.owned(volume, epoch)?.snapshots;
        let pending = summary.pending.map(|pending| pending.version);
        match report {
            Report::Stored { version } if version > summary.catalogue => {
                return Err(Malformed::ReportOfUnknownCatalogue { version }.into());
            }
            Report::Stored { version } => {
                let newest = summary.stored.max(version);
                change.set(&mut summary.stored, newest);
            }
            Report::Ready { .. } | Report::Switched { .. } => {
                return Err(Malformed::ReportForLeader.into());
            }
            Report::Sealed { version } if pending == Some(version) => self.seal(volume, change),
            Report::Failed {
                version,
                cause,
                is_disk_error,
            } if pending == Some(version) => {
                self.cancel_group(volume, cause, is_disk_error, change);
            }
            Report::Sealed { .. } | Report::Failed { .. } => {}
            Report::Damaged { watermark } => self.mark_damaged(volume, watermark, change),
            Report::Restoring {
                done_bytes,
                failure,
            } => {
                live_restore::record_progress(summary, done_bytes, failure, change);
            }
            Report::Filled => self.begin_dropping_origin(volume, epoch, change)?,
        }
        Ok(())
    }

    /// S4: a group completes in one entry.
    fn seal(&mut self, volume: VolumeId, change: &mut Change) {
        let group = self.group_of(volume);
        if !self.catalogues.seal(volume, &group) {
            return;
        }
        let mut scheduled_name = None;
        for &member in &group {
            let mut catalogue = self.draft(member);
            let frozen = catalogue.pending.and_then(|pending| pending.layer());
            if let Some(taken_unix_ms) = scheduled_time(&catalogue) {
                self.record_attempt(member, Ok(taken_unix_ms));
                scheduled_name = frozen.and_then(|layer| {
                    Some(catalogue.layer(layer)?.snapshot.as_ref()?.name.clone())
                });
            }
            let dropped = catalogue.complete();
            // The volume was deleted during a rollback, whose snapshot could not be deleted until
            // now.
            if let Some(layer) = frozen
                && self.volumes[&member].lifecycle.is_only_for_clones()
            {
                catalogue.delete(layer);
            }
            self.store(member, catalogue, change);
            self.release(dropped, change);
        }
        if let Some(name) = scheduled_name {
            self.queue_scheduled_backup(&group, &name);
        }
    }

    /// Cancels the volume's pending change, and those of its group. A rollback cannot be cancelled.
    pub(super) fn cancel(&mut self, volume: VolumeId, cause: Failure, change: &mut Change) {
        self.cancel_group(volume, cause, false, change);
    }

    fn cancel_group(
        &mut self,
        volume: VolumeId,
        cause: Failure,
        is_disk_error: bool,
        change: &mut Change,
    ) {
        for member in self.group_of(volume) {
            let Some(pending) = self
                .volumes
                .pending(member)
                .filter(|pending| pending.epoch().is_some())
            else {
                continue;
            };
            let mut catalogue = self.draft(member);
            let cancelled = CancelledChange {
                version: pending.version,
                cause,
                is_disk_error,
            };
            if scheduled_time(&catalogue).is_some() {
                self.record_attempt(member, Err(cancelled));
            }
            catalogue.cancel();
            self.volumes.summary_mut(member).failure = Some(cancelled);
            self.store(member, catalogue, change);
        }
    }

    /// Cancels a pending change whose session has ended. Every command that opens or closes a
    /// session calls this.
    pub(in crate::state) fn cancel_if_orphaned(&mut self, volume: VolumeId, change: &mut Change) {
        let Some(epoch) = self
            .volumes
            .pending(volume)
            .and_then(|pending| pending.epoch())
        else {
            return;
        };
        let session = &self.volumes[&volume].session;
        // S3: a later session may have reconciled or lost the writes that the snapshot was to hold.
        let is_superseded = session.epoch > epoch && !mutant::is(Mutant::PendingOutlivesEpoch);
        if is_superseded || session.epoch == epoch && session.owner().is_none() {
            self.cancel(volume, Failure::SessionEnded, change);
        }
    }

    fn mark_damaged(&mut self, volume: VolumeId, watermark: u64, change: &mut Change) {
        if self
            .catalogue(volume)
            .is_none_or(|catalogue| catalogue.sealed() <= watermark)
        {
            return;
        }
        self.cancel(volume, Failure::CacheLost, change);
        self.edit(volume, change, |catalogue| {
            _ = catalogue.damage_above(watermark)
        });
        let is_clone = |it: &&VolumeInfo| {
            it.snapshots
                .origin
                .is_some_and(|origin| origin.volume == volume)
        };
        let clones: Vec<VolumeId> = self
            .volumes
            .iter()
            .filter(is_clone)
            .map(|clone| clone.id)
            .collect();
        for clone in clones {
            self.edit(clone, change, |_| {});
        }
    }
}

/// When the pending snapshot was taken, if a schedule took it.
pub(super) fn scheduled_time(catalogue: &Catalogue) -> Option<u64> {
    let snapshot = catalogue
        .layer(catalogue.pending?.layer()?)?
        .snapshot
        .as_ref()?;
    snapshot.scheduled.then_some(snapshot.unix_ms)
}

/// Checks that the volume is closed, or open only for maintenance.
pub(super) fn volume_is_unused(volume: &VolumeInfo) -> Result<(), Refused> {
    match volume.session.owner() {
        Some(owner) if !volume.is_in_maintenance() => Err(Refusal::InUse {
            volume: volume.name.clone(),
            gateway: owner.to_owned(),
            epoch: volume.session.epoch,
        }
        .into()),
        _ => Ok(()),
    }
}
