//! The verbs that copy a volume from or to an image file, or a backup to one.

mod export;
mod import;
mod read_backup;

use std::path::Path;

use clap::Subcommand;

use crate::failure::Outcome;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Copy a raw, qcow2, VMDK, VHD(X), VDI or LUKS image into a new volume, or over an existing
    /// one
    ImportImage(Box<import::ImportArgs>),
    /// Copy a volume or a snapshot to a raw, sparse image or to a LUKS image
    ExportImage(export::ExportArgs),
    /// Copy a backup to a raw, sparse image or to a LUKS image, even with no cluster running
    #[doc(hidden)]
    ReadBackup(Box<read_backup::ReadBackupArgs>),
}

/// Runs one of these verbs.
pub async fn run(config: Option<&Path>, verb: Verb) -> Outcome {
    match verb {
        Verb::ImportImage(args) => import::run(config, *args).await,
        Verb::ExportImage(args) => export::run(config, args).await,
        Verb::ReadBackup(args) => read_backup::run(config, *args).await,
    }
}
