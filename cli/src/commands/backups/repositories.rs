//! `cluster add-repository`, `list-repositories`, `show-repository`, `move-repository` and
//! `remove-repository`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use cli_base::repository::RepositoryArgs;
use client_admin::admin::{Admin, Differences};
use client_backup::{Key, Location};
use client_gateway::gateway::{RepositoryIntent, RepositorySettings};
use proto_cluster::cluster::{ObjectKind, Refused, RepositoryInfo};
use proto_cluster::level::FeatureLevel;
use proto_cluster::wall_clock;
use serde_json::json;
use zeroize::Zeroizing;

use super::jobs::watch;
use super::verification::plan_words;
use crate::commands::repeat::{self, IfExists};
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::keys::LocalGateways;
use crate::render;
use crate::status::backups::view::{BackupState, Repository};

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
    /// Start an empty repository in place of a known one whose contents are lost
    #[arg(long)]
    recreate: bool,
    /// Succeed if this host's gateways already have it with the same key, options and credentials;
    /// without this, a repetition replaces the options and the credentials
    #[arg(long, conflicts_with = "recreate")]
    if_not_exists: bool,
    /// Give it only to this gateway [default: every gateway on this host]
    #[arg(long)]
    gateway: Option<String>,
    #[command(flatten)]
    repository: RepositoryArgs,
}

#[derive(Debug, Args)]
pub(crate) struct MoveArgs {
    /// The repository
    name: String,
    /// Where its objects are now: s3://BUCKET/PREFIX, or a directory on the gateway's host
    location: String,
    /// Move without comparing, if the old store is empty, lost or damaged; whatever the copy lacks is lost
    #[arg(long)]
    force: bool,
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
pub(crate) struct ShowArgs {
    /// The repository
    name: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// The repository
    name: String,
    #[command(flatten)]
    if_exists: IfExists,
}

fn read_key(path: &Path) -> Outcome<Zeroizing<Vec<u8>>> {
    let bytes = proto_base::file::read_at_most(path, MAX_KEY_FILE_BYTES).map(Zeroizing::new).map_err(|error| {
        Failure::path(path, "cannot read the key", error)
            .next("name the repository's key file; `head -c 32 /dev/urandom >FILE` creates one for a new repository")
    })?;
    Key::new(&bytes)?;
    Ok(bytes)
}

fn settings(args: &RepositoryArgs, location: &Location) -> Outcome<RepositorySettings> {
    let access = args.access(location)?;
    let key = args.key_file.as_deref().map(read_key).transpose()?;
    Ok(RepositorySettings::new(
        location,
        access,
        key.as_ref().map(|key| &key[..]),
    ))
}

pub(super) async fn add(cluster: &Cluster, args: AddArgs) -> Outcome {
    let name = &args.name;
    proto_cluster::check::check_name("name", name)
        .map_err(|bad| Failure::usage(bad.to_string()))?;
    let location = args.repository.location(&args.location)?;
    let settings = settings(&args.repository, &location)?;
    let is_encrypted = args.repository.key_file.is_some();
    let admin = cluster.admin();
    let place = location.to_string();
    let view = admin.status().await?.view;
    view.feature_level
        .check_feature(FeatureLevel::BACKUPS, "a backup")?;
    view.backups.check_repository(name, &place)?;

    let local = LocalGateways::find(cluster, name)
        .await
        .require(args.gateway.as_deref())?;
    let known = view.backups.repositories.get(name);
    if args.if_not_exists
        && let Some(known) = known
        && is_added(name, known, &settings, &local)?
    {
        repeat::note_existing(&format!("repository {name}"));
        render::result(&json!({
            "name": name, "location": place, "encrypted": is_encrypted, "gateways": local.names(), "backups": null,
            "created": false,
        }));
        return Ok(());
    }
    let intent = if args.recreate {
        RepositoryIntent::Recreate
    } else {
        RepositoryIntent::Add
    };
    let key_id = local.add_repository(settings, intent).await?;
    let gateways = local.names();
    admin
        .add_repository(
            name,
            &place,
            key_id,
            gateways.iter().map(|gateway| gateway.to_string()).collect(),
        )
        .await?;
    if args.recreate && view.feature_level >= FeatureLevel::BACKUP_VERIFICATION {
        // The round makes the cluster forget the lost backups.
        admin.verify_repository(name, false, None).await?;
    }
    let listed = tokio::time::timeout(COUNT_TIMEOUT, admin.list_backups(name))
        .await
        .ok()
        .and_then(Result::ok);
    let count = listed.map(|list| list.backups.len() + list.unreadable.len());
    render::result(&json!({
        "name": name, "location": place, "encrypted": is_encrypted, "gateways": gateways, "backups": count,
        "created": known.is_none() || args.recreate,
    }));
    render::line(format!(
        "repository {name} is at {place}, and is used from {}",
        gateways.join(", ")
    ));
    match count {
        Some(0) if !args.recreate => render::line(format!(
            "it is new or empty; if you expected backups, run `cluster remove-repository {name}` and check the location"
        )),
        Some(count) => render::line(format!("backups in it: {count}")),
        None => render::aside(format!(
            "its backups were not counted; `cluster list-backups {name}` lists them"
        )),
    }
    if is_encrypted {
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

/// Whether all of `local` have the repository. Refuses if its key or their settings differ.
fn is_added(
    name: &str,
    known: &RepositoryInfo,
    wanted: &RepositorySettings,
    local: &LocalGateways,
) -> Outcome<bool> {
    let key_id = client_backup::Repository::id_of_key(wanted.parse()?.1.as_ref());
    let mut all = Differences::default();
    all.require(known.key_id == key_id, "it differs in its key");
    let mut stored = local.repository_settings(&known.location);
    stored.retain(|(gateway, _)| known.gateways.contains(*gateway));
    for (gateway, found) in &stored {
        all.require(
            found.access() == wanted.access(),
            &format!("{gateway} has other options or credentials for S3"),
        );
    }
    all.refuse(&format!("repository {name}"))?;
    Ok(stored.len() == local.names().len())
}

pub(super) async fn relocate(cluster: &Cluster, args: MoveArgs) -> Outcome {
    let name = &args.name;
    proto_cluster::check::check_name("name", name)
        .map_err(|bad| Failure::usage(bad.to_string()))?;
    let location = args.repository.location(&args.location)?;
    if matches!(location, Location::Past(..)) {
        return Err(
            Failure::usage("a repository cannot move to a read-only view")
                .next("add the view under another name with `cluster add-repository`"),
        );
    }
    let settings = settings(&args.repository, &location)?;
    let admin = cluster.admin();
    let place = location.to_string();
    let view = admin.status().await?.view;
    view.feature_level
        .check_feature(FeatureLevel::REPOSITORY_EVIDENCE, "moving a repository")?;
    view.backups.check_move(name, &place)?;

    let local = LocalGateways::find(cluster, name)
        .await
        .require(args.gateway.as_deref())?;
    let old = &view.backups.repositories[name].location;
    let intent = if args.force {
        RepositoryIntent::ForcedMove
    } else {
        render::aside(format!("comparing {place} with {old}"));
        RepositoryIntent::Move
    };
    local.add_repository(settings, intent).await?;
    let gateways: BTreeSet<String> = local.names().iter().map(ToString::to_string).collect();
    let dropped = &view.backups.repositories[name].gateways - &gateways;
    admin
        .move_repository(name, &place, gateways.clone())
        .await?;
    render::line(format!("repository {name} is now at {place}"));
    if args.force {
        render::aside(format!(
            "warning: it was not compared with {old}, so any backup, pack, lock or hold may be missing"
        ));
    }
    for gateway in &dropped {
        render::aside(format!(
            "warning: {gateway} lacks the repository until you run `cluster add-repository {name} {place}` on its host"
        ));
    }
    let job = admin.verify_repository(name, false, None).await?;
    let result = json!({
        "name": name, "location": place, "gateways": gateways, "dropped_gateways": dropped, "compared": !args.force,
    });
    watch(&admin, job, false, result)
        .await
        .map_err(|failure| failure.while_doing("checking the new location"))?;
    render::line(format!(
        "its structure is checked; run `cluster verify-repository {name}` before you delete the old copy"
    ));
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
    let rows = repositories.iter().map(|it| row(status.now_unix_ms, it));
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

pub(super) async fn show(admin: &Admin, args: ShowArgs) -> Outcome {
    let name = &args.name;
    let status = admin.status_or_stale().await?;
    let mut repositories = Repository::all(&status).into_iter();
    let Some(repository) = repositories.find(|it| it.name == *name) else {
        return Err(Refused::not_found(ObjectKind::Repository, name).into());
    };
    let volumes = status.view.volumes.iter();
    let backups: Vec<BackupState> = volumes
        .flat_map(|volume| BackupState::of_volume(&status, volume))
        .filter(|it| it.repository == *name)
        .collect();
    if args.json {
        let mut value = json!(repository);
        value["stale"] = json!(status.stale);
        value["backups"] = json!(backups);
        render::json(&value);
        return Ok(());
    }
    render::warn_stale(status.stale);
    let [_, location, encrypted, gateways, pruned, verified] = row(status.now_unix_ms, &repository);
    let mut fields = vec![
        ("location", location),
        ("encrypted", encrypted),
        ("gateways", gateways),
        ("pruned", pruned),
        ("verified", verified),
    ];
    if let Some(verification) = repository.verification {
        let plan = &status.view.backups.repositories[name].verification.plan;
        fields.push(("verification", plan_words(plan)));
        fields.extend(verification.failure.map(|why| ("unverified", why)));
    }
    fields.extend(repository.pruning_failure.map(|why| ("not pruned", why)));
    fields.extend(
        repository
            .damaged_backups
            .into_iter()
            .map(|id| ("damaged", id)),
    );
    render::line(render::fields(&format!("repository {name}"), fields));
    let rows = backups.into_iter().map(|it| {
        let last = it.last_id.map(|id| format!("{name}/{}@{id}", it.volume));
        let problem = it.failure.or(it.late.then(|| "late".to_owned()));
        [
            it.volume,
            last.unwrap_or("-".to_owned()),
            ago(status.now_unix_ms, it.last_unix_ms),
            ago(status.now_unix_ms, it.proven_unix_ms),
            problem.unwrap_or_default(),
        ]
    });
    let header = ["VOLUME", "LAST BACKUP", "TAKEN", "PROVEN", "PROBLEM"];
    render::line(format!("\n{}", render::table(header, rows)));
    Ok(())
}

fn ago(now_unix_ms: u64, then_unix_ms: Option<u64>) -> String {
    match then_unix_ms.map(|it| wall_clock::age_ms(now_unix_ms, it)) {
        Some(Some(age_ms)) => format!("{} ago", render::span(Duration::from_millis(age_ms))),
        Some(None) => "in the future".to_owned(),
        None => "-".to_owned(),
    }
}

fn row(now_unix_ms: u64, it: &Repository) -> [String; 6] {
    let verification = it.verification.as_ref();
    let mut verified = ago(now_unix_ms, verification.and_then(|it| it.last_unix_ms));
    if it.missing {
        verified.push_str(", MISSING");
    } else if !it.damaged_backups.is_empty() {
        verified.push_str(", DAMAGED");
    } else if verification.is_some_and(|it| it.failure.is_some()) {
        verified.push_str(", FAILING");
    }
    let encrypted = if it.encrypted { "yes" } else { "no" };
    [
        it.name.clone(),
        it.location.clone(),
        encrypted.to_owned(),
        it.gateways.join(","),
        ago(now_unix_ms, it.pruned_unix_ms),
        verified,
    ]
}

pub(super) async fn remove(admin: &Admin, args: RemoveArgs) -> Outcome {
    let Some(()) = args
        .if_exists
        .found(admin.remove_repository(&args.name).await)?
    else {
        return Ok(());
    };
    render::result(&json!({"removed": args.name}));
    render::line(format!(
        "repository {} is removed; its backups stay in the store",
        args.name
    ));
    Ok(())
}
