//! `cluster create-snapshot`.

use std::path::PathBuf;

use clap::Args;
use cli_base::time;
use cli_connect::freeze::Freeze;
use cli_host::mounts::Mounts;
use client_admin::admin::{CreateSnapshot, PlannedSnapshot, SnapshotName};
use proto_base::catalogue::Snapshot;
use serde_json::json;

use crate::commands::{labels, repeat};
use crate::config::Cluster;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::render;
use crate::volume::name_or_dated;

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The volumes; their snapshots show one moment, and have one name
    #[arg(value_name = "VOLUME[@NAME]", required = true)]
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
    #[arg(long)]
    if_not_exists: bool,
}

/// Takes the name out of each `VOLUME@NAME`, and returns the one name that these and `given` agree
/// on.
fn split_name(volumes: &mut [String], mut given: Option<String>) -> Outcome<Option<String>> {
    for volume in volumes.iter_mut().filter(|volume| volume.contains('@')) {
        let full: SnapshotName = volume
            .parse()
            .map_err(|why| Failure::usage(format!("{volume:?}: {why}")))?;
        if let Some(other) = given.filter(|other| *other != full.name) {
            return Err(Failure::usage(format!(
                "the snapshot cannot be named both {other} and {}",
                full.name
            ))
            .next("give one name, or run the command once for each"));
        }
        *volume = full.volume;
        given = Some(full.name);
    }
    Ok(given)
}

pub(super) async fn run(cluster: &Cluster, mut args: CreateArgs) -> Outcome {
    args.name = split_name(&mut args.volumes, args.name.take())?;
    if args.if_not_exists && args.name.is_none() {
        return Err(Failure::usage("--if-not-exists needs the snapshot's name")
            .next("write VOLUME@NAME, or give --name"));
    }
    let name = name_or_dated(args.name.clone(), "snap");
    let volumes = args.volumes.clone();
    let labels = args.labels.labels()?;
    let request = CreateSnapshot {
        volumes,
        name,
        keep_until_unix_ms: args.keep_until,
        labels,
    };
    let admin = cluster.admin();
    let create = take(cluster, &args, request.clone());
    let find_existing = || admin.existing_snapshot(&request);
    if let Some(snapshot) = repeat::create(args.if_not_exists, find_existing, create).await? {
        repeat::note_existing(&format!("snapshot {}", snapshot.name));
        print(&args.volumes, &snapshot, &[], Provenance::Existing);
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
    print(&args.volumes, &taken?, &frozen, Provenance::Created);
    let name = &plan.name;
    thawed.map_err(|failure| {
        failure.while_doing(&format!(
            "snapshot {name} exists, but may be only as consistent as after a power cut"
        ))
    })
}

/// Whether this command took the snapshot, or found it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Provenance {
    Created,
    Existing,
}

fn print(volumes: &[String], snapshot: &Snapshot, frozen: &[PathBuf], provenance: Provenance) {
    let name = &snapshot.name;
    render::result(&json!({
        "name": name,
        "volumes": volumes,
        "unix_ms": snapshot.unix_ms,
        "keep_until_unix_ms": snapshot.keep_until_unix_ms,
        "frozen": frozen.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>(),
        "labels": snapshot.labels,
        "created": provenance == Provenance::Created,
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
    let mut wanted = named
        .iter()
        .map(|path| mounts.at(path))
        .collect::<Result<Vec<_>, _>>()?;
    let mut unmounted = Vec::new();
    for volume in &plan.volumes {
        // Freezing would block until the gateway returns.
        if client_admin::admin::gateways::are_all_down(&plan.status, volume) {
            let error =
                ErrorKind::Unavailable.error(format!("no gateway of volume {} is up", volume.name));
            return Err(error
                .next("start its gateway, or take the snapshot without freezing")
                .into());
        }
        let found = mounts.of_volume(&plan.status.view.iqn(&volume.name), volume.id);
        if found.is_empty() {
            unmounted.push(volume.name.as_str());
        }
        wanted.extend(found);
    }
    let missing = format!(
        "this host has mounted no file system from volume {}",
        unmounted.join(" or ")
    );
    if wanted.is_empty() {
        let next =
            "run this on the host that has it mounted, or name the file system with --mount-point";
        return Err(ErrorKind::WrongState.error(missing).next(next).into());
    }
    if named.is_empty() && !unmounted.is_empty() {
        render::aside(format!("warning: {missing}"));
    }
    Ok(mounts.paths(&wanted)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_after_the_volumes_and_in_the_flag_must_agree() {
        let split = |line: &str, flag: Option<&str>| {
            let mut volumes: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let name = split_name(&mut volumes, flag.map(str::to_owned)).ok()?;
            Some(format!(
                "{} {}",
                volumes.join(","),
                name.unwrap_or_default()
            ))
        };
        assert_eq!(split("db@monday", None).unwrap(), "db monday");
        assert_eq!(
            split("db@monday logs wal@monday", Some("monday")).unwrap(),
            "db,logs,wal monday"
        );
        assert_eq!(split("db", None).unwrap(), "db ");
        for (line, flag) in [
            ("db@a logs@b", None),
            ("db@a", Some("b")),
            ("db@", None),
            ("@a", None),
        ] {
            assert_eq!(split(line, flag), None, "{line}");
        }
    }
}
