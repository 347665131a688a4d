//! `cluster read-backup`. It needs no cluster, and never writes to the repository.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use client_backup::{self as backup, Reader};
use client_engine::crypt::Cipher;

use super::export::{Extent, Source, copy};
use crate::commands::job_limit;
use crate::failure::{ErrorKind, Outcome};
use crate::image::{Destination, Interrupts, LuksArgs};
use crate::keys::SecretArgs;
use crate::render;
use crate::repository::RepositoryArgs;

/// How much is read after a stored segment, before the next one is looked up.
const WINDOW_BYTES: u64 = 256 << 20;
/// A request fails once the repository has been unavailable for this long.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct ReadBackupArgs {
    /// The repository: s3://BUCKET/PREFIX or a directory
    location: String,
    /// The backup, as VOLUME@ID or VOLUME@latest; `cluster list-backups LOCATION` lists them
    backup: String,
    /// The image to create; - is standard output
    file: PathBuf,
    /// Most bytes per second to download, such as 50MiB
    #[arg(long, value_name = "RATE", value_parser = job_limit::parse)]
    limit: Option<u64>,
    /// Use all bytes of this file as the secret of an encrypted volume; - is standard input
    #[arg(long, value_name = "FILE", group = "volume_secret")]
    volume_key_file: Option<PathBuf>,
    /// Use all bytes that this shell command prints as that secret
    #[arg(long, value_name = "COMMAND", group = "volume_secret")]
    volume_key_command: Option<String>,
    /// Read the volume's passphrase from the first line of this file instead of asking; - is
    /// standard input
    #[arg(long, value_name = "FILE", group = "volume_secret")]
    passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    luks: LuksArgs,
    #[command(flatten)]
    repository: RepositoryArgs,
}

pub(super) async fn run(args: ReadBackupArgs) -> Outcome {
    let location = args.repository.location(&args.location)?;
    let mut destination = Destination::check(&args.file)?.of_backup();
    let repository = args
        .repository
        .open(&location)
        .await?
        .with_limit(args.limit);
    let (backup, position) = repository.list().await?.find(&args.backup)?;
    let reader = repository
        .reader(backup.cluster, backup.id, position, None)
        .await?;
    let name = backup.name(position);
    let size = reader.size();
    let spec = &backup.volumes[position].spec;
    let secret = SecretArgs {
        key_file: args.volume_key_file,
        key_command: args.volume_key_command,
        passphrase_file: args.passphrase_file,
        stdin_is_taken: false,
    };
    let (key, luks) = args.luks.keys(&spec.name, &spec.options.encryption, &secret).await.map_err(|failure| {
        if secret.is_given() || failure.kind() == ErrorKind::Denied {
            return failure;
        }
        failure.next("give the volume's secret with --volume-key-file, --volume-key-command or --passphrase-file")
    })?;
    let source = Download {
        reader,
        cipher: RefCell::new(key.map(Cipher::new)),
        has_warned: Cell::new(false),
    };
    let mut interrupts = Interrupts::catch()?;
    let writer = destination.start(&name, size, luks)?;
    let data_bytes = interrupts
        .during(copy(&source, size, writer, &destination))
        .await?;
    destination.finish(&name, size, data_bytes)
}

/// The plaintext of one volume of a backup.
struct Download {
    reader: Reader,
    cipher: RefCell<Option<Cipher>>,
    has_warned: Cell<bool>,
}

impl Download {
    async fn retrying<T>(&self, request: impl AsyncFn() -> Result<T, backup::Error>) -> Outcome<T> {
        let began = Instant::now();
        loop {
            match request().await {
                Err(error) if error.is_transient() && began.elapsed() < OUTAGE_TIMEOUT => {
                    if !self.has_warned.replace(true) {
                        render::aside(format!(
                            "warning: {error}; retrying for {}",
                            render::span(OUTAGE_TIMEOUT)
                        ));
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                result => return Ok(result?),
            }
        }
    }
}

impl Source for Download {
    async fn read(&self, bytes: Range<u64>) -> Outcome<Bytes> {
        let len = (bytes.end - bytes.start) as usize;
        let stored = self
            .retrying(async || self.reader.read(bytes.start, len).await)
            .await?;
        let plain = self
            .cipher
            .borrow_mut()
            .as_mut()
            .map(|cipher| cipher.decrypt(bytes.start, &stored));
        Ok(plain.unwrap_or(stored))
    }

    async fn extents(&self, bytes: Range<u64>) -> Outcome<Vec<Extent>> {
        let data = self
            .retrying(async || self.reader.next_data(bytes.start).await)
            .await?
            .unwrap_or(bytes.end);
        Ok(vec![
            Extent {
                bytes: bytes.start..data,
                is_mapped: false,
            },
            Extent {
                bytes: data..bytes.end.min(data.saturating_add(WINDOW_BYTES)),
                is_mapped: true,
            },
        ])
    }
}
