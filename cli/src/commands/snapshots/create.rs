//! `cluster create-snapshot`.

use std::path::PathBuf;

use clap::Args;
use client::admin::{CreateSnapshot, PlannedSnapshot, create_unless_found};
use proto::catalogue::Snapshot;
use serde_json::json;

use super::time;
use crate::commands::labels;
use crate::config::Cluster;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::host::freeze::Freeze;
use crate::host::mounts::Mounts;
use crate::render;
use crate::volume::name_or_dated;

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The volumes; their snapshots show one moment
    #[arg(value_name = "VOLUME", required = true)]
    volumes: Vec<String>,
    /// The snapshot's name [default: snap-YYYYMMDD-HHMMSS, in UTC]
    #[arg(long)]
    name: Option<String>,
    /// Lock it until this time: a duration such as 30d, a date, or a time such as 2031-01-31T12:00Z
    #[arg(long, value_name = "TIME", value_parser = time::future)]
    keep_until: Option<u64>,
    /// Freeze the file systems that this host has mounted from the volumes, for that moment
    #[arg(long)]
    freeze: bool,
    /// Also freeze the file system that is mounted here; implies --freeze
    #[arg(long, value_name = "DIR")]
    mount_point: Vec<PathBuf>,
    #[command(flatten)]
    labels: labels::New,
    /// Succeed if the snapshot already exists with the same labels and lock
    #[arg(long, requires = "name")]
    if_not_exists: bool,
}

pub(super) async fn run(cluster: &Cluster, args: CreateArgs) -> Outcome {
    let name = name_or_dated(args.name.clone(), "snap");
    let (volumes, labels) = (args.volumes.clone(), args.labels.labels()?);
    let request = CreateSnapshot { volumes, name, keep_until_unix_ms: args.keep_until, labels };
    let (admin, create) = (cluster.admin(), take(cluster, &args, request.clone()));
    if !args.if_not_exists {
        return create.await;
    }
    if let Some(snapshot) = create_unless_found(|| admin.existing_snapshot(&request), create, Failure::kind).await? {
        render::aside(format!("snapshot {} already exists with these parameters", snapshot.name));
        print(&args.volumes, &snapshot, &[], false);
    }
    Ok(())
}

async fn take(cluster: &Cluster, args: &CreateArgs, request: CreateSnapshot) -> Outcome {
    let plan = cluster.admin().plan_snapshot(request).await?;
    let mut frozen = Vec::new();
    let mut thawed = Ok(());
    let taken = if args.freeze || !args.mount_point.is_empty() {
        frozen = file_systems(&plan, &args.mount_point)?;
        // Standard error may be a file on a frozen file system, so no progress is shown.
        let admin = cluster.quiet_admin();
        let freeze = Freeze::begin(frozen.clone()).await?;
        let taken = admin.create_snapshot(&plan).await;
        thawed = freeze.end().await;
        taken
    } else {
        cluster.admin().create_snapshot(&plan).await
    };
    if let (Err(_), Err(failure)) = (&taken, &thawed) {
        render::aside(format!("warning: {failure}"));
    }
    print(&args.volumes, &taken?, &frozen, true);
    let name = &plan.name;
    thawed.map_err(|failure| {
        failure.while_doing(&format!("snapshot {name} exists, but may be only as consistent as after a power cut"))
    })
}

fn print(volumes: &[String], snapshot: &Snapshot, frozen: &[PathBuf], created: bool) {
    let name = &snapshot.name;
    render::result(&json!({
        "name": name,
        "volumes": volumes,
        "unix_ms": snapshot.unix_ms,
        "keep_until_unix_ms": snapshot.keep_until_unix_ms,
        "frozen": frozen.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>(),
        "labels": snapshot.labels,
        "created": created,
    }));
    for volume in volumes {
        render::line(format!("{volume}@{name}"));
    }
    if let Some(until) = snapshot.keep_until_unix_ms {
        render::aside(format!("locked until {}", time::show(until)));
    }
}

/// The file systems to freeze, in that order.
fn file_systems(plan: &PlannedSnapshot, named: &[PathBuf]) -> Outcome<Vec<PathBuf>> {
    let mounts = Mounts::read()?;
    let mut wanted = named.iter().map(|path| mounts.at(path)).collect::<Result<Vec<_>, _>>()?;
    let mut unmounted = Vec::new();
    for volume in &plan.volumes {
        // Freezing would block until the gateway returns.
        if client::admin::gateways::are_all_down(&plan.status, volume) {
            let error = ErrorKind::Unavailable.error(format!("no gateway of volume {} is up", volume.name));
            return Err(error.next("start its gateway, or take the snapshot without freezing").into());
        }
        let found = mounts.of_volume(&plan.status.view.iqn(&volume.name), volume.id);
        if found.is_empty() {
            unmounted.push(volume.name.as_str());
        }
        wanted.extend(found);
    }
    let missing = format!("this host has mounted no file system from volume {}", unmounted.join(" or "));
    if wanted.is_empty() {
        let next = "run this on the host that has it mounted, or name the file system with --mount-point";
        return Err(ErrorKind::WrongState.error(missing).next(next).into());
    }
    if named.is_empty() && !unmounted.is_empty() {
        render::aside(format!("warning: {missing}"));
    }
    Ok(mounts.paths(&wanted)?)
}
