//! `cluster add-repository`, `list-repositories` and `remove-repository`.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use client_admin::admin::Admin;
use client_backup::Key;
use client_gateway::gateway::RepositorySettings;
use proto_cluster::level::FeatureLevel;
use serde_json::json;
use zeroize::Zeroizing;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::keys::LocalGateways;
use crate::render;
use crate::repository::RepositoryArgs;
use crate::status::backups::view::Repository;

/// No more of a key file is read. [`Key`] has the real limit.
const MAX_KEY_FILE_BYTES: u64 = 1 << 20;
/// The backups of a repository that has been added are not counted if that takes longer.
const COUNT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// The repository's name in this cluster
    name: String,
    /// s3://BUCKET/PREFIX, or a directory on the gateway's host
    location: String,
    /// The repository has no key, so its backups are not encrypted; this only silences the warning
    #[arg(long, conflicts_with = "key_file")]
    no_key: bool,
    /// Give it only to this gateway [default: every gateway on this host]
    #[arg(long)]
    gateway: Option<String>,
    #[command(flatten)]
    repository: RepositoryArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// The repository
    name: String,
}

fn read_key(path: &Path) -> Outcome<Zeroizing<Vec<u8>>> {
    let bytes = proto_base::file::read_at_most(path, MAX_KEY_FILE_BYTES).map(Zeroizing::new).map_err(|error| {
        Failure::path(path, "cannot read the key", error)
            .next("name the repository's key file; `head -c 32 /dev/urandom >FILE` creates one for a new repository")
    })?;
    Key::new(&bytes)?;
    Ok(bytes)
}

pub(super) async fn add(cluster: &Cluster, args: AddArgs) -> Outcome {
    let name = &args.name;
    proto_cluster::check::check_name("name", name)
        .map_err(|bad| Failure::usage(bad.to_string()))?;
    let location = args.repository.location(&args.location)?;
    let access = args.repository.access(&location)?;
    let key = args
        .repository
        .key_file
        .as_deref()
        .map(read_key)
        .transpose()?;
    let admin = cluster.admin();
    let place = location.to_string();
    let view = admin.status().await?.view;
    view.feature_level
        .check_feature(FeatureLevel::BACKUPS, "a backup")?;
    view.backups.check_repository(name, &place)?;

    let local = LocalGateways::find(cluster, name)
        .await
        .require(args.gateway.as_deref())?;
    let settings = RepositorySettings::new(&location, access, key.as_ref().map(|key| &key[..]));
    let key_id = local.add_repository(settings).await?;
    let gateways = local.names();
    admin
        .add_repository(
            name,
            &place,
            key_id,
            gateways.iter().map(|gateway| gateway.to_string()).collect(),
        )
        .await?;
    let listed = tokio::time::timeout(COUNT_TIMEOUT, admin.list_backups(name))
        .await
        .ok()
        .and_then(Result::ok);
    let count = listed.map(|list| list.backups.len() + list.unreadable.len());
    render::result(&json!({
        "name": name, "location": place, "encrypted": key.is_some(), "gateways": gateways, "backups": count,
    }));
    render::line(format!(
        "repository {name} is at {place}, and is used from {}",
        gateways.join(", ")
    ));
    match count {
        Some(0) => render::line(format!(
            "it is new or empty; if you expected backups, run `cluster remove-repository {name}` and check the location"
        )),
        Some(count) => render::line(format!("backups in it: {count}")),
        None => render::aside(format!(
            "its backups were not counted; `cluster list-backups {name}` lists them"
        )),
    }
    if key.is_some() {
        render::aside(
            "keep a copy of the key file outside this cluster: no backup can be read without it",
        );
    } else if !args.no_key {
        render::aside(
            "warning: without --key-file, anyone who can read the repository can read its backups",
        );
    }
    Ok(())
}

pub(super) async fn list(admin: &Admin, args: ListArgs) -> Outcome {
    let status = admin.status_or_stale().await?;
    let repositories = Repository::all(&status);
    if args.json {
        render::json(&json!({"stale": status.stale, "repositories": repositories}));
        return Ok(());
    }
    render::warn_stale(status.stale);
    let rows = repositories.into_iter().map(|it| {
        let ago = |then: Option<u64>| {
            then.map_or("-".to_owned(), |it| {
                format!("{} ago", render::ago(status.now_unix_ms, it))
            })
        };
        let verified = ago(it
            .verification
            .and_then(|verification| verification.last_unix_ms));
        let encrypted = if it.encrypted { "yes" } else { "no" };
        [
            it.name,
            it.location,
            encrypted.to_owned(),
            it.gateways.join(","),
            ago(it.pruned_unix_ms),
            verified,
        ]
    });
    render::line(render::table(
        [
            "REPOSITORY",
            "LOCATION",
            "ENCRYPTED",
            "GATEWAYS",
            "PRUNED",
            "VERIFIED",
        ],
        rows,
    ));
    Ok(())
}

pub(super) async fn remove(admin: &Admin, args: RemoveArgs) -> Outcome {
    admin.remove_repository(&args.name).await?;
    render::result(&json!({"removed": args.name}));
    render::line(format!(
        "repository {} is removed; its backups stay in the store",
        args.name
    ));
    Ok(())
}
