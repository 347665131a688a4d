//! `cluster export-image`.

use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use client_admin::admin::SnapshotName;
use client_session::api::{Client, SnapshotHandle, VolumeHandle};
use futures::{StreamExt, TryStreamExt, stream};
use proto_cluster::cluster::VolumeInfo;
use tokio::sync::mpsc;

use super::live;
use crate::config::Cluster;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::image::{DEPTH, Destination, Interrupts, LuksArgs, PIECE_BYTES, Writer};
use crate::keys::{LocalGateways, SecretArgs};
use crate::render;
use crate::volume::{find, initiators};

/// How much is read where the allocation is unknown, before it is asked for again.
const UNKNOWN_BYTES: u64 = 64 << 20;

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The volume, or VOLUME@SNAPSHOT, which is copied while the volume stays in use
    name: String,
    /// The image to create; - is standard output
    file: PathBuf,
    /// Read the volume although initiators are logged in or its last import did not finish; the
    /// image may be inconsistent
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    luks: LuksArgs,
    #[command(flatten)]
    secret: SecretArgs,
}

pub async fn run(config: Option<&Path>, args: ExportArgs) -> Outcome {
    if args.name.contains('@') {
        return Box::pin(export_snapshot(config, args)).await;
    }
    let mut destination = Destination::check(&args.file)?;
    let name = &args.name;
    let cluster = Cluster::find(config)?;
    let before = cluster.status(false).await?;
    let volume = find(&before, name)?;
    LocalGateways::find(&cluster, name)
        .await
        .check_record(volume)?;
    check_complete(volume, args.force)?;
    let users = async || match initiators(&cluster, volume).await?.join(", ") {
        users if !users.is_empty() && volume.share().is_some() => {
            Err(Failure::new(format!("share {name} is in use by {users}"))
                .of_kind(ErrorKind::InUse)
                .next(format!(
                    "run `cluster create-snapshot {name}@NAME`, and export that snapshot"
                )))
        }
        users if users.is_empty() || args.force => Ok(users),
        users => Err(Failure::new(format!(
            "volume {name} is in use and may be being written: {users} is logged in"
        ))
        .of_kind(ErrorKind::InUse)
        .next("disconnect it first, or accept an image that may be inconsistent with --force")),
    };
    users().await?;
    let (key, luks) = args
        .luks
        .keys(name, &volume.options.encryption, &args.secret)
        .await?;
    // Typing a passphrase takes time, in which the volume may have been connected, moved or
    // resized.
    let users = users().await?;
    let status = cluster.status(false).await?;
    let volume = find(&status, name)?;
    check_complete(volume, args.force)?;
    let writer = destination.start(name, volume.size, luks)?;
    let data_bytes = if users.is_empty() {
        let work =
            async |source: &VolumeHandle| copy(source, volume.size, writer, &destination).await;
        cluster
            .admin()
            .read_exclusively(&status.view, volume, key, &mut Interrupts::catch()?, work)
            .await?
    } else {
        render::aside(format!(
            "warning: {users} is logged in, so the image may be inconsistent"
        ));
        let work =
            async |source: &live::Reader| copy(source, volume.size, writer, &destination).await;
        live::with_reader(&cluster, &status.view, volume, work).await?
    };
    destination.finish(name, volume.size, data_bytes)
}

/// A snapshot is read from its replicas without a session, so its volume's initiators do not
/// matter.
async fn export_snapshot(config: Option<&Path>, args: ExportArgs) -> Outcome {
    let SnapshotName {
        volume: name,
        name: snapshot,
    } = args.name.parse().map_err(Failure::usage)?;
    let mut destination = Destination::check(&args.file)?;
    let cluster = Cluster::find(config)?;
    let status = cluster.status(false).await?;
    let volume = find(&status, &name)?;
    LocalGateways::find(&cluster, &name)
        .await
        .check_record(volume)?;
    let client = Client::from_config_file(&cluster.path).await?;
    // An unknown snapshot is refused before a passphrase is asked for.
    let mut source = client.open_snapshot_raw(&name, &snapshot).await?;
    let (key, luks) = args
        .luks
        .keys(&name, &volume.options.encryption, &args.secret)
        .await?;
    if key.is_some() {
        source = client.open_snapshot(&name, &snapshot, key).await?;
    }
    let mut interrupts = Interrupts::catch()?;
    let writer = destination.start(source.name(), source.size(), luks)?;
    let data_bytes = interrupts
        .during(copy(&source, source.size(), writer, &destination))
        .await?;
    destination.finish(source.name(), source.size(), data_bytes)
}

fn check_complete(volume: &VolumeInfo, force: bool) -> Outcome {
    if force || !volume.is_incomplete() {
        return Ok(());
    }
    Err(
        Failure::new(format!("volume {} holds an unfinished import", volume.name))
            .of_kind(ErrorKind::WrongState)
            .next("let an import finish first, or copy the volume as it is with --force"),
    )
}

/// A range of a source.
pub(super) struct Extent {
    pub bytes: Range<u64>,
    /// False if the range is known to read as zeroes.
    pub is_mapped: bool,
}

/// A volume or a snapshot that can be read.
pub(super) trait Source {
    async fn read(&self, bytes: Range<u64>) -> Outcome<Bytes>;

    /// The extents from the start of `bytes`. Empty if the allocation is unknown.
    async fn extents(&self, _bytes: Range<u64>) -> Outcome<Vec<Extent>> {
        Ok(Vec::new())
    }
}

impl Source for VolumeHandle {
    async fn read(&self, bytes: Range<u64>) -> Outcome<Bytes> {
        Ok(VolumeHandle::read(self, bytes.start, (bytes.end - bytes.start) as usize).await?)
    }

    async fn extents(&self, bytes: Range<u64>) -> Outcome<Vec<Extent>> {
        Ok(self
            .allocation(bytes.clone())
            .await?
            .runs(bytes.start)
            .map(|(bytes, is_mapped)| Extent { bytes, is_mapped })
            .collect())
    }
}

impl Source for SnapshotHandle {
    async fn read(&self, bytes: Range<u64>) -> Outcome<Bytes> {
        Ok(SnapshotHandle::read(self, bytes.start, (bytes.end - bytes.start) as usize).await?)
    }

    async fn extents(&self, bytes: Range<u64>) -> Outcome<Vec<Extent>> {
        Ok(self
            .allocation(bytes.clone())
            .await?
            .runs(bytes.start)
            .map(|(bytes, is_mapped)| Extent { bytes, is_mapped })
            .collect())
    }
}

/// Returns how many bytes of the image are data. Another thread writes it, so that a full pipe
/// cannot block signals.
pub(super) async fn copy(
    source: &impl Source,
    size: u64,
    mut writer: Writer,
    destination: &Destination,
) -> Outcome<u64> {
    // `None` ends a complete image. Without it, a failed copy is not padded to its full length.
    let (sender, mut pieces) = mpsc::channel::<Option<(u64, Bytes)>>(DEPTH);
    let writing = tokio::task::spawn_blocking(move || {
        while let Some((offset, bytes)) = pieces
            .blocking_recv()
            .ok_or(std::io::ErrorKind::Interrupted)?
        {
            writer.write(offset, &bytes)?;
        }
        writer.finish()
    });
    let mut at = 0;
    while at < size && !sender.is_closed() {
        let mut extents = source.extents(at..size).await?;
        if extents.is_empty() {
            extents.push(Extent {
                bytes: at..size.min(at + UNKNOWN_BYTES),
                is_mapped: true,
            });
        }
        at = extents[extents.len() - 1].bytes.end;
        let ranges = extents
            .into_iter()
            .filter(|extent| extent.is_mapped)
            .flat_map(|Extent { bytes, .. }| {
                bytes
                    .clone()
                    .step_by(PIECE_BYTES)
                    .map(move |start| start..bytes.end.min(start + PIECE_BYTES as u64))
            });
        let read = |range: Range<u64>| async move {
            Ok::<_, Failure>((range.start, source.read(range).await?))
        };
        let mut reads = stream::iter(ranges).map(read).buffered(DEPTH);
        // If the writer has failed, its error is reported below.
        while let Some(piece) = reads.try_next().await?
            && sender.send(Some(piece)).await.is_ok()
        {}
    }
    let _ = sender.send(None).await;
    writing
        .await
        .expect("the writer does not panic")
        .map_err(|error| destination.failure(error))
}
