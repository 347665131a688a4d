//! `cluster list-backups` and `show-backup`.

use std::collections::BTreeMap;
use std::path::Path;

use clap::Args;
use cli_base::backup_list::BackupRow;
use cli_base::repository::RepositoryArgs;
use cli_base::time;
use client_admin::admin::{Admin, BackupName};
use proto_base::text::printable;
use proto_cluster::cluster::{BackupList, ClusterView, short_id};
use serde_json::json;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::{render, size};

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// The repository's name; or, with no cluster running, s3://BUCKET/PREFIX or a path that
    /// contains a slash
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

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// The backup; ID may be `latest`
    #[arg(value_name = "REPOSITORY/VOLUME@ID")]
    backup: BackupName,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(config: Option<&Path>, args: ListArgs) -> Outcome {
    let mut view = ClusterView::default();
    let mut deleted = 0;
    let is_location = args.repository.contains('/');
    let list = if is_location {
        let opened = args
            .access
            .open(&args.access.location(&args.repository)?)
            .await?;
        let listing = opened.list().await?;
        deleted = listing.deleted_count();
        BackupList {
            locks: opened.locks().await?,
            ..client_backup::convert::backup_list(&listing)
        }
    } else if args.access.is_given() {
        return Err(Failure::usage(
            "a repository that is given by its name is opened with its gateway's settings",
        )
        .next("omit the options, or give the repository's location"));
    } else {
        let admin = Cluster::find(config)?.admin();
        view = admin.status().await?.view;
        admin.list_backups(&args.repository).await?
    };
    let backups = BackupRow::all(&list, &args.volumes, &view, &args.repository);
    let unreadable: Vec<String> = list
        .unreadable
        .iter()
        .map(|backup| short_id(backup.id))
        .collect();
    if args.json {
        render::json(&json!({"backups": backups, "unreadable": unreadable}));
        return Ok(());
    }
    let header = [
        "BACKUP",
        "TAKEN",
        "SIZE",
        "ADDED",
        "CLUSTER",
        "VOLUME ID",
        "NOTES",
    ];
    let prefix = if is_location {
        String::new()
    } else {
        format!("{}/", args.repository)
    };
    render::line(render::table(
        header,
        backups.iter().map(|it| row(&prefix, it)),
    ));
    // A volume is called by the name in its last backup.
    let proven: BTreeMap<&String, (&String, u64)> = backups
        .iter()
        .filter_map(|it| {
            Some((
                &it.volume_id,
                (&it.backup.volume, it.volume_proven_unix_ms?),
            ))
        })
        .collect();
    for (volume, unix_ms) in proven.into_values() {
        render::line(format!(
            "volume {} was last proven restorable at {}",
            printable(volume),
            time::show(unix_ms)
        ));
    }
    if deleted > 0 {
        render::aside(format!(
            "deleted backups that may still have their data: {deleted}; --with-deleted lists them"
        ));
    }
    for id in unreadable {
        render::aside(format!(
            "warning: the marker of backup {id} is damaged; `cluster delete-backup REPOSITORY/VOLUME@{id}` removes it"
        ));
    }
    Ok(())
}

pub(super) async fn show(admin: &Admin, args: ShowArgs) -> Outcome {
    let repository = &args.backup.repository;
    let found = admin.find_own_backup(&args.backup).await?;
    let list = BackupList {
        backups: vec![found],
        ..admin.list_backups(repository).await?
    };
    let listed = BackupRow::all(&list, &[], &admin.status().await?.view, repository).remove(0);
    if args.json {
        render::json(&listed);
        return Ok(());
    }
    let [name, taken, size, added, _, _, notes] = row(&format!("{repository}/"), &listed);
    let mut fields = vec![
        ("snapshot", listed.backup.snapshot),
        ("taken", taken),
        ("size", size),
        ("added", added),
        ("cluster", listed.backup.cluster),
        ("volume id", listed.volume_id),
    ];
    if !notes.is_empty() {
        fields.push(("notes", notes));
    }
    render::line(render::fields(&format!("backup {name}"), fields));
    Ok(())
}

/// `prefix` comes before `VOLUME@ID`.
fn row(prefix: &str, listed: &BackupRow) -> [String; 7] {
    let backup = &listed.backup;
    let flags = [
        (listed.damaged, "DAMAGED"),
        (backup.scheduled, "scheduled"),
        (backup.is_final, "final"),
        (backup.encrypted, "encrypted volume"),
    ];
    let mut notes: Vec<String> = flags
        .iter()
        .filter(|(is_set, _)| *is_set)
        .map(|(_, it)| (*it).to_owned())
        .collect();
    notes.extend(
        listed
            .keep_until_unix_ms
            .map(|until| format!("locked until {}", time::show(until))),
    );
    if backup.group_size > 1 {
        notes.push(format!("group of {}", backup.group_size));
    }
    [
        format!("{prefix}{}", backup.name),
        time::show(backup.unix_ms),
        size::show(backup.size_bytes),
        size::show(backup.added_bytes),
        backup.cluster.chars().take(8).collect(),
        listed
            .volume_id
            .chars()
            .filter(|digit| *digit != '-')
            .take(12)
            .collect(),
        notes.join(", "),
    ]
}
