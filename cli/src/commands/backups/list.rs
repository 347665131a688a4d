//! `cluster list-backups`.

use std::path::Path;

use clap::Args;
use cli_base::backup_list::{BackupRow, is_of_volume};
use proto::cluster::{ListedBackup, short_id};
use serde_json::json;

use crate::commands::snapshots::time;
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::repository::{self, RepositoryArgs};
use crate::{render, size};

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// The repository's name; or, with no cluster running, s3://BUCKET/PREFIX or a path that contains a slash
    repository: String,
    /// The volumes' names or ids [default: all]
    #[arg(value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    access: RepositoryArgs,
}

pub(super) async fn run(config: Option<&Path>, args: ListArgs) -> Outcome {
    let mut jobs = Vec::new();
    let list = if args.repository.contains('/') {
        let opened = args.access.open(&repository::location(&args.repository)?).await?;
        client::gateway::backup_list(&opened.list().await?)
    } else if args.access.is_given() {
        return Err(Failure::usage("a repository that is given by its name is opened with its gateway's settings")
            .next("omit the options, or give the repository's location"));
    } else {
        let admin = Cluster::find(config)?.admin();
        jobs = admin.status().await?.view.backups.jobs;
        jobs.retain(|job| job.repository == args.repository);
        admin.list_backups(&args.repository).await?
    };
    let is_wanted =
        |it: &&ListedBackup| args.volumes.is_empty() || args.volumes.iter().any(|volume| is_of_volume(it, volume));
    let backups: Vec<BackupRow> = list.backups.iter().filter(is_wanted).map(|it| BackupRow::new(it, &jobs)).collect();
    let unreadable: Vec<String> = list.unreadable.iter().map(|backup| short_id(backup.id)).collect();
    if args.json {
        render::json(&json!({"backups": backups, "unreadable": unreadable}));
        return Ok(());
    }
    let header = ["BACKUP", "TAKEN", "SIZE", "ADDED", "CLUSTER", "VOLUME ID", "NOTES"];
    render::line(render::table(header, backups.iter().map(row)));
    for id in unreadable {
        render::aside(format!(
            "warning: the marker of backup {id} is damaged; `cluster delete-backup REPOSITORY/VOLUME@{id}` removes it"
        ));
    }
    Ok(())
}

fn row(listed: &BackupRow) -> [String; 7] {
    let backup = &listed.backup;
    let flags = [
        (listed.damaged, "DAMAGED"),
        (backup.scheduled, "scheduled"),
        (backup.is_final, "final"),
        (backup.encrypted, "encrypted volume"),
    ];
    let mut notes: Vec<String> = flags.iter().filter(|(is_set, _)| *is_set).map(|(_, it)| (*it).to_owned()).collect();
    if backup.group_size > 1 {
        notes.push(format!("group of {}", backup.group_size));
    }
    [
        backup.name.clone(),
        time::show(backup.unix_ms),
        size::show(backup.size_bytes),
        size::show(backup.added_bytes),
        backup.cluster.chars().take(8).collect(),
        listed.volume_id.chars().filter(|digit| *digit != '-').take(12).collect(),
        notes.join(", "),
    ]
}
