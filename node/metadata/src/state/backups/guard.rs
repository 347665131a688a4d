//! Keeps hosts and programs from the volumes that jobs write: restores, and standbys (B9).

use super::*;
use crate::Command;
use crate::state::LibraryCommand;
use crate::state::remote::RemoteCommand;
use crate::state::snapshots::SnapshotCommand;

impl Metadata {
    /// Refuses a command that would expose or change such a volume.
    pub(in crate::state) fn guard_backups(&self, command: &Command) -> Result<(), Refused> {
        match command {
            Command::ExportVolume {
                volume,
                gateway: Some(_),
            }
            | Command::Remote(RemoteCommand::SetExport {
                volume,
                exported: true,
                ..
            })
            | Command::Library(LibraryCommand::AcceptIncomplete { volume }) => {
                self.check_not_managed(*volume)
            }
            Command::ChangeOptions { volume, change } if change.failover.owner.is_some() => {
                self.check_not_managed(*volume)
            }
            Command::Library(LibraryCommand::Claim { volume, .. }) => {
                self.volumes.get(volume).map_or(Ok(()), check_restored)?;
                self.check_not_managed(*volume)
            }
            // B2: only the current attempt of a job writes, and only to its own volumes.
            Command::OpenSession {
                volume, gateway, ..
            } if gateway_of_job_client(gateway).is_some() => {
                if self
                    .backups
                    .writer_of(*volume)
                    .is_some_and(|job| job.client_name() == *gateway)
                {
                    return Ok(());
                }
                Err(self.volume_is(*volume, VolumeIs::NotWrittenByJob))
            }
            Command::OpenSession {
                volume, gateway, ..
            } if is_library_client(gateway) => self.check_not_managed(*volume),
            Command::Snapshots(SnapshotCommand::Change { request, .. }) => {
                self.guard_snapshots(request)
            }
            _ => Ok(()),
        }
    }

    fn guard_snapshots(&self, request: &SnapshotRequest) -> Result<(), Refused> {
        match request {
            SnapshotRequest::Rollback { target, .. } => self.check_not_managed(target.volume),
            SnapshotRequest::SetSchedule {
                volumes,
                schedule: Some(_),
            } => {
                let mut standbys = volumes
                    .iter()
                    .filter(|volume| self.backups.standby_of(**volume).is_some());
                standbys.try_for_each(|volume| self.check_not_managed(*volume))
            }
            SnapshotRequest::Create(spec) => {
                let is_updating = |volume: &&VolumeId| {
                    self.backups
                        .standby_of(**volume)
                        .is_some_and(|it| it.target().is_some())
                };
                spec.volumes
                    .iter()
                    .find(is_updating)
                    .map_or(Ok(()), |volume| {
                        Err(self.volume_is(*volume, VolumeIs::UpdatingStandby))
                    })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn check_not_managed(&self, volume: VolumeId) -> Result<(), Refused> {
        let state = match (
            self.backups.restore_of(volume),
            self.backups.standby_of(volume),
        ) {
            (Some(job), _) => VolumeIs::RestoredByJob { job: job.id },
            (_, Some(standby)) if standby.is_demoting => VolumeIs::Demoting,
            (_, Some(_)) => VolumeIs::Standby,
            (None, None) => return Ok(()),
        };
        Err(self.volume_is(volume, state))
    }

    pub(super) fn volume_is(&self, volume: VolumeId, state: VolumeIs) -> Refused {
        let name = self
            .volumes
            .get(&volume)
            .map_or_else(|| volume.to_string(), |volume| volume.name.clone());
        Refused::Volume { name, state }
    }
}
