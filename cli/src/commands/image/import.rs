//! `cluster import-image`.

use std::path::{Path, PathBuf};

use clap::Args;
use client::VolumeHandle;
use client::admin::{CreateSnapshot, NewName};
use client::block::SECTOR;
use futures::{StreamExt, TryStreamExt, stream};
use proto::cluster::VolumeInfo;
use proto::level::FeatureLevel;
use proto::limits::BLOCK_SIZE;
use serde_json::json;
use tokio::sync::mpsc;

use crate::commands::volume::{Settings, print_created};
use crate::config::Cluster;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::image::{DEPTH, Exclusive, ExternalFiles, Input, LuksSecretArgs, Meter, Run, Written};
use crate::keys::{self, LocalGateways};
use crate::volume::{close, find, initiators, wait_freed};
use crate::{render, size, status};

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// The image, or a block device; - is standard input
    file: PathBuf,
    /// The volume; it is created with the settings below unless it exists
    name: String,
    /// The volume's size [default: that of the image, for which a pipe is first copied to a temporary file]
    #[arg(long, value_parser = size::parse_blocks)]
    size: Option<u64>,
    /// Overwrite an existing volume without asking
    #[arg(long)]
    yes: bool,
    /// Copy the bytes as they are, even if they look like a qcow2, LUKS or compressed image
    #[arg(long)]
    raw: bool,
    /// Read the backing files and external data files that the image names; use it only for an image that you trust
    #[arg(long, conflicts_with = "raw")]
    allow_external_files: bool,
    /// Take a snapshot of the imported volume, as a template for `clone-volume`
    #[arg(long, value_name = "NAME", value_parser = snapshot_name)]
    snapshot: Option<String>,
    #[command(flatten)]
    luks_secret: LuksSecretArgs,
    #[command(flatten)]
    settings: Settings,
}

fn snapshot_name(text: &str) -> Result<String, String> {
    proto::convert::check_name("snapshot name", text).map(|()| text.to_owned()).map_err(|bad| bad.why)
}

impl ImportArgs {
    fn external_files(&self) -> ExternalFiles {
        if !self.allow_external_files {
            return ExternalFiles::Refused;
        }
        ExternalFiles::Allowed(Some(self.file.clone()).filter(|path| path != Path::new("-")))
    }

    fn snapshot_request(&self) -> Option<CreateSnapshot> {
        let (volumes, name) = (vec![self.name.clone()], NewName::Exact(self.snapshot.clone()?));
        Some(CreateSnapshot { volumes, name, keep_until_unix_ms: None, labels: Default::default() })
    }
}

/// A finished copy.
struct Copied {
    image: String,
    bytes: u64,
    /// The part of `bytes` that is not zeroes.
    data_bytes: u64,
}

pub async fn run(config: Option<&Path>, mut args: ImportArgs) -> Outcome {
    args.settings.check(&args.name)?;
    args.settings.options.encryption.secret.stdin_is_taken = args.file == Path::new("-");
    let (mut input, luks) = Input::open(&args.file, args.raw)?;
    if luks.is_none() && args.luks_secret.is_given() {
        return Err(Failure::usage(format!("{} is not a LUKS image", input.name)).next("leave out its secret"));
    }
    let cluster = Cluster::find(config)?;
    let before = cluster.status(false).await?;
    let existing = before.view.volume_named(&args.name);
    if let Some(request) = args.snapshot_request() {
        let allowed = before.view.feature_level.require(FeatureLevel::SNAPSHOTS, "a snapshot");
        allowed.map_err(|refusal| ErrorKind::NeedsUpgrade.error(refusal.to_string()))?;
        if existing.is_some() {
            cluster.admin().plan_snapshot(request).await?;
        }
    }
    input = input.inspect(args.external_files())?;
    if let Some(header) = luks {
        let flags = &args.settings.options.encryption;
        let source = args.luks_secret.source(&flags.secret)?;
        if !flags.is_wanted() && !existing.is_some_and(|volume| volume.options.encryption.is_encrypted()) {
            render::aside(format!("warning: the LUKS image is decrypted, and volume {} is not encrypted", args.name));
        }
        input.cipher = Some(header.unlock(&input.name, &args.name, &source).await?);
    }
    let Copied { image, bytes, data_bytes } = match existing {
        Some(volume) => Box::pin(overwrite(&cluster, volume, input, &args)).await?,
        None => Box::pin(create(&cluster, input, &args)).await?,
    };
    let (name, len, data) = (&args.name, size::show(bytes), size::show(data_bytes));
    render::line(format!("wrote {image} to volume {name}: {len}, of which {data} is data"));
    if let Some(request) = args.snapshot_request() {
        let admin = cluster.admin();
        let taken = async { admin.create_snapshot(&admin.plan_snapshot(request).await?).await };
        let snapshot = taken.await.map_err(|error| error.and("; the import itself is complete"))?;
        render::line(format!("took snapshot {name}@{}", snapshot.name));
    }
    let after = cluster.status(true).await?;
    let volume = find(&after, name)?;
    let mut result = status::volume_json(&after, volume);
    result["import"] = json!({"image": image, "bytes": bytes, "data_bytes": data_bytes, "created": existing.is_none()});
    result["import"]["snapshot"] = json!(args.snapshot);
    render::result(&result);
    if existing.is_none() {
        print_created(&after, volume);
    } else if volume.export.is_none() {
        render::aside(format!("not served yet: `cluster export-volume {name}`"));
    }
    Ok(())
}

/// The volume is served only when it is complete, and is deleted if the copy fails.
async fn create(cluster: &Cluster, input: Input, args: &ImportArgs) -> Outcome<Copied> {
    let name = &args.name;
    let input = if input.len.or(args.size).is_none() { input.spool(|_| Ok(()))? } else { input };
    let size = args.size.or(input.len).expect("a spooled image has a length").next_multiple_of(BLOCK_SIZE);
    check_fits(&input.name, input.len.unwrap_or(0), name, size)?;
    let input = input.convert()?;
    let new = args.settings.make(cluster, name, size, false).await?;
    let status = cluster.status(false).await?;
    let volume = find(&status, name)?;
    let exclusive = Exclusive::new(cluster, &status.view, volume, new.key);
    match exclusive.write(new.owner.as_deref(), async |handle| copy(input, handle, true).await).await {
        Ok(copied) => Ok(copied),
        Err(failure) if exclusive.written() == Written::All => Err(failure.and("; the import itself is complete")),
        Err(failure) => Err(match remove(cluster, volume).await {
            Ok(()) => failure.and("; the partly filled volume was removed"),
            Err(cause) => {
                render::aside(format!("warning: {cause}"));
                failure.and(&format!("; the partly filled volume remains until `cluster delete-volume {name}`"))
            }
        }),
    }
}

async fn remove(cluster: &Cluster, volume: &VolumeInfo) -> Outcome {
    close(cluster, volume).await?;
    let deleted = cluster.control.delete_volume(volume.id).await;
    deleted.map_err(|error| Failure::control(&format!("deleting volume {}", volume.name), &error))?;
    // The nodes free the space even if this wait fails, and a remaining record is reported when it matters.
    let _ = wait_freed(cluster, volume.id).await;
    let _ = LocalGateways::find(cluster, &volume.name).await.forget(volume).await;
    Ok(())
}

/// Everything that can be refused is refused before the first write.
async fn overwrite(cluster: &Cluster, volume: &VolumeInfo, mut input: Input, args: &ImportArgs) -> Outcome<Copied> {
    let (name, flags, image) = (&volume.name, &args.settings.options.encryption, input.name.clone());
    if args.size.is_some_and(|size| size != volume.size) {
        return Err(Failure::new(format!("volume {name} already exists, with {}", size::show_exactly(volume.size)))
            .of_kind(ErrorKind::AlreadyExists)
            .next("leave out --size, or choose another name"));
    }
    check_fits(&image, input.len.unwrap_or(0), name, volume.size)?;
    check_writable(cluster, volume).await?;
    LocalGateways::find(cluster, name).await.check_record(volume)?;
    if !args.yes && !render::confirmed(&format!("Overwrite volume {name} with {image}?")) {
        return Err(Failure::new(format!("volume {name} already exists, and was not overwritten"))
            .of_kind(ErrorKind::NeedsConfirmation)
            .next("choose another name, or confirm with --yes"));
    }
    let mut key = None;
    if volume.options.encryption.is_encrypted() || flags.is_wanted() {
        key = Some(keys::open(name, &volume.options.encryption, &flags.secret).await?.key);
    }
    if input.len.or(args.size).is_none() {
        input = input.spool(|len| check_fits(&image, len, name, volume.size))?;
    }
    let input = input.convert()?;
    // The question, the passphrase and the temporary file take time, in which the volume may have been connected or replaced.
    let status = cluster.status(false).await?;
    let volume = status.view.volume_named(name).filter(|current| current.id == volume.id);
    let volume =
        volume.ok_or_else(|| Failure::new(format!("volume {name} was deleted")).of_kind(ErrorKind::NotFound))?;
    check_writable(cluster, volume).await?;
    let exclusive = Exclusive::new(cluster, &status.view, volume, key);
    let copied = exclusive.write(None, async |handle| copy(input, handle, false).await).await;
    copied.map_err(|failure| match exclusive.written() {
        Written::Nothing => failure.and(&format!("; volume {name} is unchanged")),
        Written::Part => failure.and(&format!(
            "; volume {name} is partly overwritten, so it is not served: repeat the import, or accept its contents with `{}`",
            exclusive.accept_command()
        )),
        Written::All => failure.and("; the import itself is complete"),
    })
}

async fn check_writable(cluster: &Cluster, volume: &VolumeInfo) -> Outcome {
    let name = &volume.name;
    if volume.options.scsi.read_only {
        return Err(Failure::new(format!("volume {name} is read-only"))
            .of_kind(ErrorKind::WrongState)
            .next("change that with `cluster set-volume`"));
    }
    let users = initiators(cluster, volume).await?;
    if !users.is_empty() {
        return Err(Failure::new(format!("volume {name} is in use: {} is logged in", users.join(", ")))
            .of_kind(ErrorKind::InUse)
            .next("disconnect it first"));
    }
    Ok(())
}

fn check_fits(image: &str, len: u64, name: &str, size: u64) -> Outcome {
    if len <= size {
        return Ok(());
    }
    Err(Failure::new(format!("{image} is larger than volume {name} ({})", size::show_exactly(size)))
        .of_kind(ErrorKind::NoSpace)
        .next("give a new volume a larger --size, or grow an existing one with `cluster resize-volume`"))
}

/// Another thread reads the image, so that an idle pipe cannot block signals.
async fn copy(input: Input, volume: &VolumeHandle, is_new: bool) -> Outcome<Copied> {
    let (image, mut meter) = (input.name.clone(), Meter::new(volume.name(), input.len));
    let (sender, mut runs) = mpsc::channel(DEPTH);
    let send = move |run| sender.blocking_send(run).map_err(|_| Failure::new("the import has ended"));
    let reading = tokio::task::spawn_blocking(move || input.read(send));
    let mut stored = stream::poll_fn(|context| runs.poll_recv(context))
        .map(|run| store(run, &image, volume, is_new))
        .buffered(DEPTH);
    let mut data_bytes = 0;
    while let Some((end, bytes)) = stored.try_next().await? {
        data_bytes += bytes;
        meter.at(end);
    }
    drop(stored);
    let bytes = reading.await.expect("the reader does not panic")?;
    Ok(Copied { image, bytes, data_bytes })
}

/// Returns the run's end, and how many bytes of data it has.
async fn store(run: Run, image: &str, volume: &VolumeHandle, is_new: bool) -> Outcome<(u64, u64)> {
    let end = run.end();
    check_fits(image, end, volume.name(), volume.size())?;
    let data_from = match run {
        Run::Data(offset, bytes) => volume.write(offset, bytes).await.map(|()| offset)?,
        Run::Zeroes(_) if is_new => end,
        Run::Zeroes(range) => volume.discard(range.start, end - range.start).await.map(|()| end)?,
        Run::Tail(offset, bytes) => {
            // The bytes beyond the image stay.
            let mut sector = volume.read(offset, SECTOR as usize).await?.to_vec();
            sector[..bytes.len()].copy_from_slice(&bytes);
            volume.write(offset, sector).await.map(|()| offset)?
        }
    };
    Ok((end, end - data_from))
}
