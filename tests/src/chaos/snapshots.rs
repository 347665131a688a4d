//! The snapshots of a chaos run. One exists at a time, so it outlives the moves and faults until
//! the next is taken.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use proto::cluster::VolumeInfo;
use proto::frame::block_sums;
use proto::id::VolumeId;
use tokio::sync::Mutex;

use super::operator::{Operator, check_growth, retry};
use super::run::{SIZE, VOLUME, say};

struct Taken {
    volume: VolumeId,
    name: String,
    /// The checksums of its blocks when it was first exported.
    sums: Vec<u32>,
}

pub(super) struct Snapshots {
    key_file: PathBuf,
    last: Mutex<Option<Taken>>,
}

/// Whether the snapshot exists and is complete.
async fn exists(operator: &Operator, volume: VolumeId, name: &str) -> Result<bool> {
    let catalogue = operator.cluster.control.catalogue(volume).await?;
    Ok(catalogue
        .named(name)
        .is_some_and(|(layer, _)| !catalogue.is_pending(layer.id())))
}

impl Snapshots {
    pub fn new(key_file: PathBuf) -> Self {
        Self {
            key_file,
            last: Mutex::default(),
        }
    }

    /// Takes and exports a snapshot, and then verifies and deletes the previous one.
    pub async fn replace(&self, operator: &Operator, volume: &VolumeInfo) -> Result<()> {
        let name = format!("at-{}", volume.snapshots.catalogue);
        say(format!("create-snapshot {name}"));
        // A command that seemed to fail may have taken it.
        let create = || async {
            if !exists(operator, volume.id, &name).await? {
                operator
                    .commands
                    .attempt(&["create-snapshot", VOLUME, "--name", &name])
                    .await?;
            }
            Ok(())
        };
        retry("create-snapshot", create).await?;
        let sums = self.export(operator, &name).await?;
        self.delete_last(operator).await?;
        *self.last.lock().await = Some(Taken {
            volume: volume.id,
            name,
            sums,
        });
        Ok(())
    }

    /// Checks that the last snapshot is unchanged, and deletes it.
    pub async fn delete_last(&self, operator: &Operator) -> Result<()> {
        let Some(Taken { volume, name, sums }) = self.last.lock().await.take() else {
            return Ok(());
        };
        let now = self.export(operator, &name).await?;
        let changed =
            (0..sums.len().max(now.len())).find(|block| sums.get(*block) != now.get(*block));
        ensure!(
            changed.is_none(),
            "block {} of snapshot {name} has changed",
            changed.unwrap_or_default()
        );
        say(format!("delete-snapshot {name}, which is unchanged"));
        let delete = || async {
            if exists(operator, volume, &name).await? {
                operator
                    .commands
                    .attempt(&["delete-snapshot", &format!("{VOLUME}@{name}")])
                    .await?;
            }
            Ok(())
        };
        retry("delete-snapshot", delete).await
    }

    /// Checks that a snapshot has the writes that followed the earlier resizes, and returns the
    /// checksums of its blocks.
    async fn export(&self, operator: &Operator, name: &str) -> Result<Vec<u32>> {
        let snapshot = format!("{VOLUME}@{name}");
        let key_file = self.key_file.display().to_string();
        let args = ["export-image", &snapshot, "-", "--key-file", &key_file];
        let image = retry("export-image", || operator.commands.attempt(&args)).await?;
        let grown = image
            .get(SIZE as usize..)
            .with_context(|| format!("{snapshot} has {} bytes", image.len()))?;
        check_growth(SIZE, grown).with_context(|| snapshot.clone())?;
        Ok(block_sums(&image))
    }
}
