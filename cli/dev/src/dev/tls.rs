//! Gives a new cluster on one host its CA and all its identities, without joins.

use std::path::{Path, PathBuf};

use proto_cluster::cluster::{ClusterDefinition, Principal, Role};
use proto_tls::tls::Authority;

use crate::failure::{Failure, Outcome};

/// Fills the credential directories of the members, the gateways and one admin. `dir` maps a
/// daemon's name to its own.
///
/// # Errors
/// If a directory cannot be written, or there is no storage node to hold the CA's key.
pub fn provision(
    definition: &ClusterDefinition,
    gateways: &[&str],
    dir: impl Fn(&str) -> PathBuf,
    admin_dir: &Path,
) -> Outcome {
    let first = definition
        .members
        .iter()
        .find(|member| member.role == Role::Node);
    let first = first.ok_or_else(|| Failure::usage("a cluster with TLS needs a storage node"))?;
    let authority = Authority::create(dir(&first.name), definition.id)?;
    for member in &definition.members {
        authority.provision(dir(&member.name), &member.into())?;
        if member.role == Role::Node {
            Authority::import_key(dir(&member.name), authority.export_key())?;
        }
    }
    for name in gateways {
        authority.provision(dir(name), &Principal::Gateway((*name).into()))?;
    }
    Ok(authority.provision(admin_dir, &Principal::Admin("dev".into()))?)
}
