//! The leader's part in backups: it dates each command, and places the volume of a restore.

use super::*;
use crate::metadata::placement::check_spec;
use crate::metadata::state::backups::BackupCommand;

impl ControlCore {
    pub(super) fn plan_backups(
        &self,
        now: Now,
        id: RequestId,
        request: BackupRequest,
    ) -> Result<Command, CodedRefusal> {
        self.machine.feature_level().require_coded(FeatureLevel::BACKUPS, "a backup")?;
        let mut placed = None;
        if let BackupRequest::Submit { task: JobTask::Restore { spec, .. }, .. } = &request {
            check_spec(spec)?;
            placed = Some(self.place(id, spec, &self.machine.rooms())?);
        }
        Ok(Command::Backups(BackupCommand::Change { request, placed, now: self.stamp(now) }))
    }

    pub(super) fn plan_job_report(&self, now: Now, report: JobReport) -> Command {
        Command::Backups(BackupCommand::Report { report, now: self.stamp(now) })
    }
}
