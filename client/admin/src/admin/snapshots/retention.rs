//! Deletes snapshots, locks them against that, and sets the schedules that take and delete them.

use proto_base::catalogue::Snapshot;
use proto_cluster::cluster::{ClusterStatus, NextStep, Refusal, RefusalCode, Schedule, VolumeInfo};
use proto_cluster::wall_clock::utc;

use super::caretakers::{Caretakers, check_owner};
use super::list::clones;
use super::{SnapshotName, group};
use crate::admin::{Admin, Error, ErrorKind, Event, Operation, Result, Warning};

impl Admin {
    /// Deletes a snapshot. Returns its clones, which keep its blocks. The replicas free the space
    /// in the background.
    pub fn delete_snapshot<'a>(&'a self, name: &'a SnapshotName) -> Operation<'a, Vec<String>> {
        Box::pin(async move {
            let found = self.locate(name).await?;
            let mut caretakers = Caretakers::new(self, vec![found.volume.id]);
            let deleted = async {
                if found.catalogue.is_pending(found.layer.id()) {
                    caretakers.wait_idle().await?;
                }
                let deleted = self.control.delete_snapshots(vec![found.reference()]).await;
                deleted.map_err(|error| Error::of_snapshots(&error))?;
                if check_owner(&found.status, &found.volume).is_ok() {
                    caretakers.wait_informed(&name.volume).await;
                } else {
                    self.emit(Event::Warning(Warning::ReplicasNotInformed {
                        volume: name.volume.clone(),
                    }));
                }
                Ok(clones(&found.status.view, &found.volume, found.layer.id()))
            };
            let deleted: Result<_> = deleted.await;
            caretakers.close().await;
            deleted.map_err(|error| error.while_doing(&format!("deleting snapshot {name}")))
        })
    }

    /// Sets or extends a snapshot's lock.
    pub fn lock_snapshot<'a>(
        &'a self,
        name: &'a SnapshotName,
        keep_until_unix_ms: u64,
    ) -> Operation<'a> {
        Box::pin(async move {
            let found = self.locate(name).await?;
            let locked = self
                .control
                .lock_snapshot(found.reference(), keep_until_unix_ms)
                .await;
            locked.map(drop).map_err(|it| {
                Error::of_snapshots(&it).while_doing(&format!("locking snapshot {name}"))
            })
        })
    }

    /// Makes the volumes one group with this schedule. `None` removes their schedules, and leaves
    /// their snapshots.
    pub fn set_schedule<'a>(
        &'a self,
        names: &'a [String],
        schedule: Option<Schedule>,
    ) -> Operation<'a> {
        Box::pin(async move {
            if let Some(Err(refusal)) = schedule.as_ref().map(Schedule::check) {
                return Err(Error::usage(refusal));
            }
            let status = self.snapshot_status().await?;
            let volumes = group(&status, names)?;
            if schedule.is_some() {
                self.check_layouts(&status, &volumes).await?;
            }
            let set = self
                .control
                .set_schedule(volumes.iter().map(|volume| volume.id).collect(), schedule)
                .await;
            set.map(drop)
                .map_err(|error| Error::of_snapshots(&error).while_doing("setting the schedule"))
        })
    }

    /// Refuses if the volume has a locked snapshot, or any snapshot unless `with_snapshots` is set.
    pub fn check_snapshots_deletable<'a>(
        &'a self,
        volume: &'a VolumeInfo,
        with_snapshots: bool,
    ) -> Operation<'a> {
        Box::pin(async move {
            if volume.snapshots.layers == 0 {
                return Ok(());
            }
            let name = &volume.name;
            let status = self.status().await?;
            let catalogue = self.catalogue(volume).await?;
            let snapshots: Vec<&Snapshot> = catalogue
                .snapshots()
                .map(|(_, snapshot)| snapshot)
                .collect();
            let Some(last_locked) = snapshots.iter().max_by_key(|it| it.keep_until_unix_ms) else {
                return Ok(());
            };
            check_unlocked(&status, name, last_locked)
                .map_err(|it| it.while_doing(&format!("deleting volume {name}")))?;
            if with_snapshots {
                return Ok(());
            }
            let count = snapshots.len();
            let plural = if snapshots.len() == 1 { "" } else { "s" };
            let error = ErrorKind::NeedsConfirmation
                .error(format!("volume {name} has {count} snapshot{plural}"));
            Err(error
                .because(RefusalCode::HasSnapshots)
                .step(NextStep::DeleteWithSnapshots {
                    volume: name.clone(),
                }))
        })
    }

    /// Like [`Self::delete_volume`], and deletes the volume's snapshots too. Its clones keep the
    /// blocks that they need.
    pub fn delete_volume_and_snapshots<'a>(&'a self, volume: &'a VolumeInfo) -> Operation<'a> {
        Box::pin(async move {
            if volume.snapshots.catalogue == 0 && volume.snapshots.schedule.is_none() {
                return self.delete_volume(volume).await;
            }
            self.check_snapshots_deletable(volume, true).await?;
            self.check_deletable(volume).await?;
            // The leader checks the locks first, so a lock that has outlasted its time leaves the
            // volume exported.
            let mut deleted = self.control.delete_volume_and_snapshots(volume.id).await;
            if deleted
                .as_ref()
                .is_err_and(|error| matches!(error.refusal(), Some(Refusal::InUse { .. })))
            {
                self.unexport_volume(volume).await?;
                deleted = self.control.delete_volume_and_snapshots(volume.id).await;
            }
            let attempt = format!("deleting volume {}", volume.name);
            deleted
                .map(drop)
                .map_err(|error| Error::of_snapshots(&error).while_doing(&attempt))
        })
    }
}

fn check_unlocked(status: &ClusterStatus, volume: &str, snapshot: &Snapshot) -> Result {
    let Some(until) = snapshot
        .keep_until_unix_ms
        .filter(|until| *until > status.now_unix_ms)
    else {
        return Ok(());
    };
    let error = ErrorKind::WrongState.error(format!(
        "snapshot {volume}@{} is locked until {}",
        snapshot.name,
        utc(until)
    ));
    Err(error
        .because(RefusalCode::SnapshotLocked)
        .step(NextStep::AwaitLock))
}
