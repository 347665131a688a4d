//! `cluster import-image`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use client::VolumeHandle;
use client::crypt::VolumeKey;
use futures::{StreamExt, TryStreamExt, stream};
use proto::cluster::VolumeInfo;
use proto::limits::BLOCK_SIZE;
use tokio::sync::mpsc;

use crate::commands::volume::{Settings, print_created};
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::image::{DEPTH, Input, Meter, Run, with_volume};
use crate::keys::{self, LocalGateways};
use crate::volume::{find, initiators, wait_freed, wait_served};
use crate::{render, size};

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// The raw image or block device; - is standard input
    file: PathBuf,
    /// The volume; it is created with the settings below unless it exists
    name: String,
    /// The size of a new volume [default: that of the image, for which a pipe is first copied to a temporary file]
    #[arg(long, value_parser = size::parse_blocks)]
    size: Option<u64>,
    /// Overwrite an existing volume without asking
    #[arg(long)]
    yes: bool,
    /// Copy the bytes as they are, even if they look like a qcow2 image or a compressed file
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    settings: Settings,
}

pub async fn run(config: Option<&Path>, mut args: ImportArgs) -> Outcome {
    args.settings.check(&args.name)?;
    args.settings.options.encryption.secret.stdin_is_taken = args.file == Path::new("-");
    let input = Input::open(&args.file, args.raw)?;
    let cluster = Cluster::find(config)?;
    match cluster.status(false).await?.view.volume_named(&args.name) {
        Some(volume) => overwrite(&cluster, volume, input, &args).await,
        None => create(&cluster, input, &args).await,
    }
}

/// The volume is exported only when it is complete, and is deleted if the copy fails.
async fn create(cluster: &Cluster, input: Input, args: &ImportArgs) -> Outcome {
    let name = &args.name;
    let input = if input.len.or(args.size).is_none() { input.spool()? } else { input };
    let size = args.size.or(input.len).expect("a spooled image has a length").next_multiple_of(BLOCK_SIZE);
    check_fits(&input, name, size)?;
    let new = args.settings.make(cluster, name, size, false).await?;
    let status = cluster.status(false).await?;
    let volume = find(&status, name)?;
    if let Err(failure) = import(cluster, volume, new.key, input, true).await {
        return Err(match cluster.control.delete_volume(volume.id).await {
            Ok(_) => {
                // The nodes free the space even if this wait fails, and a remaining record is reported when it matters.
                let _ = wait_freed(cluster, volume.id).await;
                let _ = LocalGateways::find(cluster, name).await.forget(volume).await;
                failure.and("; the partly filled volume was removed")
            }
            Err(error) => failure.and(&format!("; the partly filled volume could not be removed ({error})")),
        });
    }
    if let Some(owner) = &new.owner {
        let exported = cluster.control.export_volume(volume.id, Some(owner)).await;
        exported.map_err(|error| Failure::control(&format!("exporting volume {name}"), &error))?;
        wait_served(cluster, name, owner).await?;
    }
    let status = cluster.status(false).await?;
    print_created(&status, find(&status, name)?);
    Ok(())
}

async fn overwrite(cluster: &Cluster, volume: &VolumeInfo, input: Input, args: &ImportArgs) -> Outcome {
    let (name, flags) = (&volume.name, &args.settings.options.encryption);
    if args.size.is_some_and(|size| size != volume.size) {
        return Err(Failure::new(format!("volume {name} already exists, with {}", size::show_exactly(volume.size)))
            .next("leave out --size, or choose another name"));
    }
    check_fits(&input, name, volume.size)?;
    if volume.options.scsi.read_only {
        return Err(Failure::new(format!("volume {name} is read-only")).next("change that with `cluster set-volume`"));
    }
    LocalGateways::find(cluster, name).await.check_record(volume)?;
    if !args.yes && !render::confirmed(&format!("Overwrite volume {name} with {}?", input.name)) {
        return Err(Failure::new(format!("volume {name} already exists, and was not overwritten"))
            .next("choose another name, or confirm with --yes"));
    }
    let key = match volume.options.encryption.is_encrypted() || flags.is_wanted() {
        true => Some(keys::open(name, &volume.options.encryption, &flags.secret).await?.key),
        false => None,
    };
    let users = initiators(cluster, volume).await?;
    if !users.is_empty() {
        return Err(Failure::new(format!("volume {name} is in use: {} is logged in", users.join(", ")))
            .next("disconnect it first"));
    }
    import(cluster, volume, key, input, false).await
}

fn check_fits(input: &Input, name: &str, size: u64) -> Outcome {
    input.len.filter(|len| *len > size).map_or(Ok(()), |_| Err(too_large(&input.name, name, size)))
}

fn too_large(image: &str, name: &str, size: u64) -> Failure {
    Failure::new(format!("{image} is larger than volume {name} ({})", size::show_exactly(size)))
        .next("give a new volume a larger --size, or grow an existing one with `cluster resize-volume`")
}

async fn import(cluster: &Cluster, to: &VolumeInfo, key: Option<Arc<VolumeKey>>, from: Input, is_new: bool) -> Outcome {
    let image = from.name.clone();
    let (len, data) = with_volume(cluster, to, key, async |handle| copy(from, handle, is_new).await).await?;
    let (len, data) = (size::show(len), size::show(data));
    render::line(format!("wrote {image} to volume {}: {len}, of which {data} is data", to.name));
    Ok(())
}

/// Returns the image's length, and how much of it is data. Another thread reads it, so that an idle pipe cannot block
/// signals.
async fn copy(input: Input, volume: &VolumeHandle, is_new: bool) -> Outcome<(u64, u64)> {
    let (image, mut meter) = (input.name.clone(), Meter::new(volume.name(), input.len));
    let (sender, mut runs) = mpsc::channel(DEPTH);
    let send = move |run| sender.blocking_send(run).map_err(|_| io::Error::from(io::ErrorKind::Interrupted));
    let reading = tokio::task::spawn_blocking(move || input.read(send));
    let mut stored = stream::poll_fn(|context| runs.poll_recv(context))
        .map(|run| store(run, &image, volume, is_new))
        .buffered(DEPTH);
    let mut data_bytes = 0;
    while let Some((end, bytes)) = stored.try_next().await? {
        data_bytes += bytes;
        meter.at(end);
    }
    let len = reading.await.expect("the reader does not panic");
    let len = len.map_err(|error| Failure::new(format!("{image}: cannot read: {error}")))?;
    volume.flush().await?;
    Ok((len, data_bytes))
}

/// Returns the run's end, and how many bytes of data it has.
async fn store(run: Run, image: &str, volume: &VolumeHandle, is_new: bool) -> Outcome<(u64, u64)> {
    let (end, data_bytes) = match &run {
        Run::Data(offset, bytes) => (offset + bytes.len() as u64, bytes.len() as u64),
        Run::Zeroes(range) => (range.end, 0),
    };
    match run {
        _ if end > volume.size() => return Err(too_large(image, volume.name(), volume.size())),
        Run::Data(offset, bytes) => volume.write(offset, bytes).await?,
        Run::Zeroes(_) if is_new => {}
        Run::Zeroes(range) => volume.discard(range.start, range.end - range.start).await?,
    }
    Ok((end, data_bytes))
}
