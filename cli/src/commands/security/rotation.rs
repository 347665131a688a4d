//! `cluster rotate-ca` and `renew-identity`.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use client_control::control::{JoinError, readmit};
use proto_base::id::ClusterId;
use proto_cluster::cluster::Principal;
use proto_tls::tls::{Authority, CredentialDir, Hash, Identity, Tls, sha256, unix_ms};
use serde_json::json;

use crate::commands::join::read_token;
use crate::config::Cluster;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::render;

/// `cluster rotate-ca`.
#[derive(Debug, Args)]
pub struct RotateArgs {
    /// Keep accepting the old CA, so that hosts that are off can switch later; run the command
    /// again to finish
    #[arg(long)]
    no_finish: bool,
}

/// `cluster renew-identity`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("issuer").required(true).args(["token", "token_file", "node_tls"])))]
pub struct RenewArgs {
    /// Credential directories [default: /etc/md99/admin and /var/lib/md99/*/tls]
    #[arg(value_name = "DIR")]
    dirs: Vec<PathBuf>,
    /// A token from `cluster create-token` that grants these identities' roles
    #[arg(long)]
    token: Option<String>,
    /// Read the token from FILE, or from standard input for `-`
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Sign with the CA's key in this storage node's credential directory; this needs no token and
    /// no quorum
    #[arg(long, value_name = "DIR")]
    node_tls: Option<PathBuf>,
}

pub async fn rotate(config: Option<&Path>, args: RotateArgs) -> Outcome {
    let rotation = Cluster::find(config)?
        .admin()
        .rotate_ca(!args.no_finish)
        .await?;
    let generation = rotation.generation;
    let is_finished = !rotation.is_running();
    let pending: Vec<_> = rotation.pending.iter().map(Principal::path).collect();
    render::result(&json!({"generation": generation, "finished": is_finished, "pending": pending}));
    if is_finished {
        render::line(format!(
            "the CA was replaced (generation {generation}); old certificates and join tokens are refused"
        ));
    } else {
        render::line(format!(
            "CA generation {generation} is in use; `cluster rotate-ca` drops the old CA"
        ));
    }
    for principal in &rotation.pending {
        if is_finished {
            render::aside(format!(
                "warning: {principal} is locked out; run `cluster renew-identity` on its host, or {}",
                removal(principal)
            ));
        } else {
            render::aside(format!("{principal} has not switched yet"));
        }
    }
    Ok(())
}

fn removal(principal: &Principal) -> String {
    match principal {
        Principal::Admin(name) => format!("remove it with `cluster revoke-admin {name}`"),
        _ => "remove it".to_owned(),
    }
}

pub async fn renew(args: RenewArgs) -> Outcome {
    let dirs = if args.dirs.is_empty() {
        installed_dirs()?
    } else {
        args.dirs
    };
    let outdated = match &args.node_tls {
        Some(node_tls) => sign_locally(&dirs, node_tls)?,
        None => {
            let token = read_token(args.token.as_deref(), args.token_file.as_deref())?;
            let outdated = outdated(&dirs, token.cluster, token.ca)?;
            let asked: Vec<_> = outdated
                .iter()
                .map(|(dir, old)| (dir.clone(), old.principal.clone()))
                .collect();
            if !asked.is_empty() {
                readmit(&token, &asked).await.map_err(refused)?;
            }
            outdated
        }
    };
    render::result(
        &json!({"renewed": Vec::from_iter(outdated.iter().map(|(_, old)| old.principal.path()))}),
    );
    for (_, old) in &outdated {
        render::line(format!(
            "{} has a certificate from the new CA",
            old.principal
        ));
    }
    if outdated.is_empty() {
        render::line("these identities already have certificates from that CA");
    }
    Ok(())
}

fn refused(error: JoinError) -> Failure {
    let kind = match error {
        JoinError::Refused(_) | JoinError::WrongCluster { .. } => ErrorKind::Denied,
        JoinError::NoAnswer { .. } => ErrorKind::Unavailable,
        _ => ErrorKind::Failed,
    };
    Failure::new(error.to_string()).of_kind(kind)
}

/// The certificates keep their join revision, so a removed identity stays refused.
fn sign_locally(dirs: &[PathBuf], node_tls: &Path) -> Outcome<Vec<(CredentialDir, Identity)>> {
    let authority = Authority::open(node_tls)?.ok_or_else(|| {
        Failure::new(format!("{} does not hold the CA's key", node_tls.display()))
            .next("name the credential directory of a storage node that has switched to the new CA")
    })?;
    let outdated = outdated(dirs, authority.cluster(), sha256(authority.certificate()))?;
    for (dir, old) in &outdated {
        if old.generation >= authority.generation() {
            return Err(Failure::new(format!(
                "the CA in {} is not newer than that of {}",
                node_tls.display(),
                old.principal
            ))
            .next(
                "name the credential directory of a storage node that has switched to the new CA",
            ));
        }
        let certificate = authority.issue(
            &old.principal,
            old.since,
            &dir.next_public_key()?,
            unix_ms(),
        )?;
        dir.replace_identity(authority.certificate(), &certificate)?;
    }
    Ok(outdated)
}

/// The identities in `dirs` whose certificates are from another CA than `ca`.
fn outdated(
    dirs: &[PathBuf],
    cluster: ClusterId,
    ca: Hash,
) -> Outcome<Vec<(CredentialDir, Identity)>> {
    let mut outdated = Vec::new();
    for dir in dirs {
        let tls = Tls::open(dir)?;
        let Some(identity) = tls
            .identity()
            .filter(|identity| identity.cluster == cluster)
        else {
            return Err(Failure::new(format!(
                "{} holds no identity of cluster {cluster}",
                dir.display()
            ))
            .next("use a token of this host's cluster, or name other directories"));
        };
        if tls.ca_hash() != Some(ca) {
            outdated.push((CredentialDir::new(dir), identity));
        }
    }
    Ok(outdated)
}

/// The credential directories that `init` and `join` create.
fn installed_dirs() -> Outcome<Vec<PathBuf>> {
    let daemons = std::fs::read_dir("/var/lib/md99")
        .into_iter()
        .flatten()
        .flatten()
        .map(|dir| dir.path().join("tls"));
    let all = daemons.chain([PathBuf::from("/etc/md99/admin")]);
    let mut dirs: Vec<_> = all
        .filter(|dir| dir.join("identity.crt").exists())
        .collect();
    dirs.sort();
    if dirs.is_empty() {
        return Err(
            Failure::new("found no identity in /etc/md99 or /var/lib/md99")
                .next("repeat the command with sudo, or name the credential directories"),
        );
    }
    Ok(dirs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_locked_out_admin_is_removed_with_revoke_admin() {
        assert!(removal(&Principal::Admin("ann".into())).contains("`cluster revoke-admin ann`"));
        assert_eq!(removal(&Principal::Gateway("g".into())), "remove it");
    }
}
