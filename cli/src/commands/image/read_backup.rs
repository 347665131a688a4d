//! `cluster read-backup`. It works without a cluster, and never writes to the repository.

use std::path::{Path, PathBuf};

use clap::Args;
use cli_base::repository::RepositoryArgs;
use cli_images::backup::{NamedBackup, name_of};
use cli_images::copy::copy;
use cli_images::download::{Download, VolumeSecretArgs};
use cli_images::image::{Destination, Interrupts, LuksArgs};

use crate::commands::job_limit;
use crate::failure::Outcome;

#[derive(Debug, Args)]
#[command(override_usage = "cluster read-backup [OPTIONS] <BACKUP> <FILE>
       cluster read-backup [OPTIONS] <REPOSITORY> <VOLUME@ID> <FILE>")]
pub struct ReadBackupArgs {
    /// The backup, as REPOSITORY/VOLUME@ID; ID may be `latest`. REPOSITORY is a name, or with no
    /// cluster running, s3://BUCKET/PREFIX or a directory
    #[arg(value_name = "BACKUP")]
    first: String,
    /// The image to create; - is standard output
    #[arg(value_name = "FILE")]
    second: PathBuf,
    /// The image, if the repository is an argument of its own.
    #[arg(hide = true, value_name = "FILE")]
    third: Option<PathBuf>,
    /// Most bytes per second to download, such as 50MiB
    #[arg(long, value_name = "RATE", value_parser = job_limit::parse)]
    limit: Option<u64>,
    #[command(flatten)]
    secret: VolumeSecretArgs,
    #[command(flatten)]
    luks: LuksArgs,
    #[command(flatten)]
    repository: RepositoryArgs,
}

pub(super) async fn run(config: Option<&Path>, args: ReadBackupArgs) -> Outcome {
    let second = args.second.to_string_lossy();
    let (name, from, file) = match &args.third {
        Some(file) => (&*second, Some(args.first.as_str()), file),
        None => (args.first.as_str(), None, &args.second),
    };
    let backup = NamedBackup::parse(config, name, from, &args.repository)?;
    let mut destination = Destination::check(file)?.of_backup();
    let (_, reader) = backup.open(&args.repository, args.limit).await?;
    let name = name_of(&reader);
    let size = reader.size();
    let spec = reader.record().spec.clone();
    let secret = args.secret.to_secret();
    let (key, luks) = args
        .luks
        .keys(&spec.name, &spec.options.encryption, &secret)
        .await
        .map_err(|failure| args.secret.advise(failure))?;
    let source = Download::new(reader, key);
    let mut interrupts = Interrupts::catch()?;
    let writer = destination.start(&name, size, luks)?;
    let data_bytes = interrupts
        .during(copy(&source, size, writer, &destination))
        .await?;
    destination.finish(&name, size, data_bytes)
}
