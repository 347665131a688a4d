//! `cluster browse`: serves a snapshot or a backup on a private socket, and mounts it.
//!
//! The source holds what a power cut would have left, so its journal is replayed into a scratch
//! layer. Mounting with `noload` or `norecovery` instead would silently hide synced files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use cli_images::browse::{Method, MountPoint, Site, contents, parse_device};
use cli_images::image::Interrupts;
use cli_images::nbd::{Scratch, Served, SourceArgs};
use cli_images::slow::report_if_slow;
use client_nbd::Listener;

use crate::failure::{Failure, Outcome};
use crate::{render, size};

#[derive(Debug, Args)]
pub(crate) struct BrowseArgs {
    /// A snapshot as VOLUME@SNAPSHOT, or a backup as REPOSITORY/VOLUME@ID; ID may be `latest`
    name: String,
    /// The mount point: an empty directory, or a new one that is removed at the end
    directory: PathBuf,
    /// Read even ext4 and xfs in a virtual machine, with guestmount; use this for other people's
    /// volumes
    #[arg(long)]
    isolate: bool,
    /// Mount this partition or logical volume of a guest's disk, such as /dev/sda2 or /dev/vg/home
    #[arg(long, value_name = "DEVICE", value_parser = parse_device)]
    file_system: Option<String>,
    #[command(flatten)]
    source: SourceArgs,
}

pub(crate) async fn run(config: Option<&Path>, args: BrowseArgs) -> Outcome {
    let origin = args.source.origin(config, &args.name, None)?;
    origin.refuse_volume("browse")?;
    let point = MountPoint::check(&args.directory).await?;
    let opened = Box::pin(args.source.open(&origin)).await?;
    let name = opened.name;
    let (served, mut ended) = Served::new(opened.source.export(&name), opened.source);
    let failed = |failure: Failure| failure.while_doing(&format!("cannot mount {name}"));
    let mounting = format!("mounting {name}");
    let read = || Some(format!("{} read", size::show(served.read_bytes())));
    let contents = report_if_slow(&mounting, read, contents(&*served)).await;
    let contents = contents.map_err(failed)?;
    let mut method = Method::choose(contents, opened.block_bytes, args.file_system, args.isolate)
        .map_err(failed)?;
    let disk = Arc::new(Scratch::over(served.clone())?);

    // Up to here, a signal leaves nothing to undo.
    let mut interrupts = Interrupts::catch()?;
    let site = Site::create(point)?;
    let socket = site.socket();
    let listener = Listener::unix(&socket)
        .await
        .map_err(|error| Failure::path(&socket, "cannot listen", error))?;
    let server = tokio::spawn(listener.serve(disk));
    served.hold().await;
    let mount = report_if_slow(&mounting, read, method.mount(&site));
    let mut outcome = interrupts.during(mount).await.map_err(failed);
    if outcome.is_ok() {
        render::line(site.point().display());
        render::aside(format!(
            "{name} is mounted read-only until you press Ctrl-C"
        ));
        let browsing = interrupts.during(async {
            Ok(tokio::select! {
                Some(error) = ended.recv() => Err(Failure::from(error)),
                outcome = method.until_unmounted(&site) => outcome,
            })
        });
        // A signal is the normal way to stop.
        outcome = browsing.await.unwrap_or(Ok(()));
    } else if let Ok(error) = ended.try_recv() {
        outcome = Err(failed(error.into()));
    }
    let unmounted = method.unmount(&site).await;
    server.abort();
    served.close().await?;
    outcome.and(unmounted)
}
