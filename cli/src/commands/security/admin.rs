//! `cluster create-admin`, `list-admins` and `revoke-admin`.

use std::path::{Path, PathBuf};

use clap::Args;
use client_admin::admin::Differences;
use proto_cluster::cluster::Principal;
use proto_tls::tls::{Authority, identity_in, unix_ms};
use serde_json::json;

use crate::commands::repeat::{self, IfExists};
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::render;

/// `cluster create-admin`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The directory to create for the new identity
    dir: PathBuf,
    /// The storage node's credential directory, which holds the CA's key
    #[arg(long, default_value = "/var/lib/md99/node/tls", value_name = "DIR")]
    node_tls: PathBuf,
    /// Succeed if the directory already holds an admin identity of this cluster
    #[arg(long)]
    if_not_exists: bool,
}

/// `cluster list-admins`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster revoke-admin`.
#[derive(Debug, Args)]
pub struct RevokeArgs {
    /// The identity's name from `list-admins`
    name: String,
    #[command(flatten)]
    if_exists: IfExists,
}

/// This host's name with a random suffix, so that it matches no earlier or revoked identity.
pub(super) fn new_name() -> String {
    let host = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();
    let host: String = host
        .chars()
        .take_while(|c| c.is_ascii_alphanumeric() || *c == '-')
        .take(40)
        .collect();
    format!("{host}-{:06x}", fastrand::u32(..1 << 24))
        .trim_start_matches('-')
        .to_owned()
}

pub fn create(args: &CreateArgs) -> Outcome {
    let authority = Authority::open(&args.node_tls)?.ok_or_else(|| {
        Failure::new(format!(
            "{} does not hold the CA's key",
            args.node_tls.display()
        ))
        .next("run this on a storage node, and name its credential directory with --node-tls")
    })?;
    let dir = std::path::absolute(&args.dir).unwrap_or_else(|_| args.dir.clone());
    if args.if_not_exists
        && let Some(name) = existing(&authority, &dir)?
    {
        repeat::note_existing(&format!("admin {name}"));
        render::aside("`cluster list-admins` lists it, unless it has been revoked");
        render::result(&json!({"name": name, "tls": dir.to_string_lossy(), "created": false}));
        return Ok(());
    }
    let name = new_name();
    let admin = Principal::Admin(name.clone());
    authority.provision(&args.dir, &admin)?;
    render::result(&json!({"name": name, "tls": dir.to_string_lossy(), "created": true}));
    render::line(format!(
        "{admin} was created; to use it, put tls = {dir:?} in cluster.toml"
    ));
    Ok(())
}

/// The name of the admin whose identity is in `dir`. Refuses any other identity.
fn existing(authority: &Authority, dir: &Path) -> Outcome<Option<String>> {
    let Some(found) = identity_in(dir)? else {
        return Ok(None);
    };
    let name = match &found.principal {
        Principal::Admin(name) => Some(name.clone()),
        _ => None,
    };
    let mut all = Differences::default();
    all.require(
        name.is_some(),
        &format!("it is that of {}", found.principal),
    );
    all.compare("the cluster", found.cluster, authority.cluster());
    all.require(
        found.generation >= authority.generation(),
        "it is from an earlier CA",
    );
    all.require(found.expires_unix_ms > unix_ms(), "it has expired");
    all.refuse(&format!("the identity in {}", dir.display()))
        .map_err(|error| error.next("choose another directory"))?;
    Ok(name)
}

pub async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let status = cluster.admin().status_or_stale().await?;
    let own = cluster.control.tls().principal();
    let is_own = |name: &String| own == Some(Principal::Admin(name.clone()));
    let names = status.view.security.admins.iter();
    if args.json {
        let admins: Vec<_> = names
            .map(|name| json!({"name": name, "current": is_own(name)}))
            .collect();
        render::json(&json!({"stale": status.stale, "admins": admins}));
    } else {
        render::warn_stale(status.stale);
        let rows = names.map(|name| [name.clone(), if is_own(name) { "yes" } else { "no" }.into()]);
        render::line(render::table(["NAME", "CURRENT"], rows));
    }
    if status.view.may_have_lost_revocations() {
        render::aside(
            "the cluster was recovered, so unlisted admins may work; `cluster rotate-ca` locks them out",
        );
    }
    Ok(())
}

pub async fn revoke(config: Option<&Path>, args: RevokeArgs) -> Outcome {
    let name = args.name;
    let admin = Cluster::find(config)?.admin();
    let listed = admin.status_or_stale().await?.view.security.admins;
    let Some(()) = args.if_exists.found(admin.revoke_admin(&name).await)? else {
        return Ok(());
    };
    if !listed.contains(&name) {
        render::aside(format!(
            "{name} was not listed, so check its spelling; a recovered cluster revokes any name"
        ));
    }
    render::result(&json!({"revoked": name}));
    render::line(format!("admin {name} was revoked"));
    Ok(())
}
