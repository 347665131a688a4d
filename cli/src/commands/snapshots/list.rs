//! `cluster list-snapshots` and `show-snapshot`.

use clap::Args;
use cli_base::time;
use client_admin::admin::{Admin, ListedSnapshot, SnapshotName};
use proto_cluster::cluster::{NextStep, Objects, label_words};
use serde_json::json;

use crate::commands::labels;
use crate::failure::{ErrorKind, Outcome};
use crate::{render, size};

/// Further clones of a snapshot are only counted.
const MAX_NAMED_CLONES: usize = 3;

#[derive(Debug, Args)]
pub struct ListArgs {
    /// The volumes [default: all]
    #[arg(value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Do not ask the replicas how much space each snapshot uses
    #[arg(long)]
    no_space: bool,
    #[command(flatten)]
    filter: labels::Filter,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub struct ShowArgs {
    /// The snapshot
    #[arg(value_name = "VOLUME@NAME")]
    snapshot: SnapshotName,
    /// Do not ask the replicas how much space it uses
    #[arg(long)]
    no_space: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(admin: &Admin, args: ListArgs) -> Outcome {
    let mut snapshots = admin.list_snapshots(&args.volumes, !args.no_space).await?;
    snapshots.retain(|snapshot| args.filter.matches(&snapshot.labels));
    if args.json {
        render::json(&json!({"snapshots": snapshots}));
    } else {
        let header = ["SNAPSHOT", "TAKEN", "SIZE", "FREES", "CLONES", "NOTES"];
        render::line(render::table(header, snapshots.iter().map(row)));
    }
    Ok(())
}

pub(super) async fn show(admin: &Admin, args: ShowArgs) -> Outcome {
    let name = &args.snapshot;
    let volumes = std::slice::from_ref(&name.volume);
    let snapshots = admin.list_snapshots(volumes, !args.no_space).await?;
    let Some(snapshot) = snapshots.iter().find(|it| it.name == name.name) else {
        let error = ErrorKind::NotFound.error(format!("there is no snapshot {name}"));
        let step = NextStep::list_of(Objects::Snapshots, &name.volume);
        return Err(error.step(step).into());
    };
    if args.json {
        render::json(snapshot);
        return Ok(());
    }
    let [_, taken, size, frees, _, notes] = row(snapshot);
    let mut fields = vec![("taken", taken), ("size", size), ("frees", frees)];
    fields.extend(snapshot.clones.iter().map(|clone| ("clone", clone.clone())));
    if !notes.is_empty() {
        fields.push(("notes", notes));
    }
    render::line(render::fields(&format!("snapshot {name}"), fields));
    Ok(())
}

fn row(snapshot: &ListedSnapshot) -> [String; 6] {
    let clones = match &snapshot.clones[..] {
        [] => "-".to_owned(),
        all if all.len() <= MAX_NAMED_CLONES => all.join(","),
        all => format!(
            "{} and {} more",
            all[..MAX_NAMED_CLONES].join(","),
            all.len() - MAX_NAMED_CLONES
        ),
    };
    let flags = [
        (snapshot.damaged, "DAMAGED"),
        (snapshot.pending, "pending"),
        (snapshot.scheduled, "scheduled"),
    ];
    let mut notes: Vec<String> = flags
        .iter()
        .filter(|(is_set, _)| *is_set)
        .map(|(_, it)| (*it).to_owned())
        .collect();
    notes.extend(
        snapshot
            .keep_until_unix_ms
            .map(|until| format!("locked until {}", time::show(until))),
    );
    if !snapshot.labels.is_empty() {
        notes.push(label_words(&snapshot.labels));
    }
    [
        format!("{}@{}", snapshot.volume, snapshot.name),
        time::show(snapshot.unix_ms),
        size::show(snapshot.size),
        snapshot.frees_bytes.map_or("-".to_owned(), size::show),
        clones,
        notes.join(", "),
    ]
}
