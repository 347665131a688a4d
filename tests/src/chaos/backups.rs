//! The backups of a chaos run. A schedule makes them throughout the faults, and the last is
//! restored at the end.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use proto::cluster::{Backups, LastBackup, short_id};
use proto::id::VolumeId;

use super::lab::Lab;
use super::operator::{Operator, retry};
use super::run::{VOLUME, say};

const REPOSITORY: &str = "local";
const RESTORED: &str = "restored";
/// Most faults are shorter, so several strike between two backups.
const INTERVAL: &str = "20s";

/// The volume's schedule of snapshots and backups.
pub(super) struct Schedule {
    volume: VolumeId,
    key_file: PathBuf,
}

impl Schedule {
    /// Gives every gateway a repository in a directory, and starts the schedule.
    pub async fn start(operator: &Operator, lab: &Lab, volume: VolumeId) -> Result<Self> {
        let location = lab.repository().display().to_string();
        let key = lab.key_file().display().to_string();
        operator
            .commands
            .run(&["add-repository", REPOSITORY, &location, "--key-file", &key])
            .await?;
        let args = [
            "set-schedule",
            VOLUME,
            "--every",
            INTERVAL,
            "--keep-last",
            "1",
            "--backup-to",
            REPOSITORY,
        ];
        say(args.join(" "));
        operator.commands.run(&args).await?;
        Ok(Self {
            volume,
            key_file: lab.key_file(),
        })
    }

    /// Ends the schedule, once it has made a backup.
    pub async fn stop(&self, operator: &Operator) -> Result<()> {
        self.last_backup(operator, |_| true).await?;
        operator
            .commands
            .run(&["set-schedule", VOLUME, "--off"])
            .await
    }

    /// Restores the last backup, and compares it with its snapshot. It shares the unchanged data of
    /// the earlier ones.
    pub async fn check_restore(&self, operator: &Operator) -> Result<()> {
        // A backup that is still running would replace the last one, and release its snapshot.
        let is_idle =
            |backups: &Backups| backups.active_jobs().all(|job| job.work.kind() != "backup");
        let last = self.last_backup(operator, is_idle).await?;
        let backup = format!("{REPOSITORY}/{VOLUME}@{}", short_id(last.id));
        say(format!(
            "restoring {backup}, of snapshot {}",
            last.snapshot.name
        ));
        let restore = [
            "restore-volume",
            &backup,
            RESTORED,
            "--replicas",
            "1",
            "--no-export",
        ];
        operator
            .commands
            .attempt(&restore)
            .await
            .context("restore-volume")?;

        let expected = self
            .export(operator, &format!("{VOLUME}@{}", last.snapshot.name))
            .await?;
        let restored = self.export(operator, RESTORED).await?;
        let zeroes = [0_u8; 4096];
        ensure!(
            expected.chunks(zeroes.len()).any(|block| block != zeroes),
            "the snapshot of {backup} has no data"
        );
        ensure!(
            restored.len() == expected.len(),
            "{backup} has {} bytes, not {}",
            restored.len(),
            expected.len()
        );
        let differing = restored
            .chunks(zeroes.len())
            .zip(expected.chunks(zeroes.len()))
            .position(|(a, b)| a != b);
        ensure!(
            differing.is_none(),
            "block {} of {backup} differs from its snapshot",
            differing.unwrap_or_default()
        );
        Ok(())
    }

    /// Waits until the volume has a backup, and `holds`.
    async fn last_backup(
        &self,
        operator: &Operator,
        holds: impl Fn(&Backups) -> bool,
    ) -> Result<LastBackup> {
        retry("a scheduled backup", || async {
            let backups = operator.cluster.control.status(false).await?.view.backups;
            let last = backups
                .records_of(self.volume)
                .find_map(|record| record.last.clone());
            last.filter(|_| holds(&backups))
                .with_context(|| format!("{:?}", backups.jobs))
        })
        .await
    }

    async fn export(&self, operator: &Operator, source: &str) -> Result<Vec<u8>> {
        let key_file = self.key_file.display().to_string();
        let args = ["export-image", source, "-", "--key-file", &key_file];
        retry("export-image", || operator.commands.attempt(&args)).await
    }
}
