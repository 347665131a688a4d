//! Finds and opens a backup for a command that reads the repository itself.
//!
//! A backup is written `REPOSITORY/VOLUME@ID`, as in every other command. Here the repository may
//! also be a location, which needs no cluster, and may be given apart from `VOLUME@ID`.

use std::path::Path;

use cli_base::repository::RepositoryArgs;
use client_admin::admin::BackupName;
use client_backup::{Location, Reader, Repository};
use proto_cluster::check::check_name;
use proto_cluster::cluster::{ObjectKind, Refused};

use crate::config::Cluster;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::keys::LocalGateways;
use crate::slow::report_if_slow;

/// One volume of a backup, as the arguments name it.
pub struct NamedBackup {
    place: Place,
    /// `VOLUME@ID` or `VOLUME@latest`.
    pub name: String,
}

enum Place {
    Location(Location),
    /// A repository that the cluster knows by this name.
    Known(Box<Cluster>, String),
}

impl NamedBackup {
    /// `from` is the repository, if the arguments give it separately. Sends no request.
    pub fn parse(
        config: Option<&Path>,
        text: &str,
        from: Option<&str>,
        args: &RepositoryArgs,
    ) -> Outcome<Self> {
        let (repository, name) = split(text, from)?;
        // A directory in the working directory needs no slash if it is given separately.
        let is_location = !is_name(repository) || from.is_some() && holds_repository(repository);
        let place = if is_location {
            Place::Location(args.location(repository)?)
        } else {
            match Cluster::find(config) {
                Ok(cluster) => Place::Known(Box::new(cluster), repository.to_owned()),
                Err(_) if Path::new(repository).is_dir() => {
                    Place::Location(args.location(repository)?)
                }
                Err(failure) => {
                    return Err(failure
                        .while_doing(&format!("looking up repository {repository}"))
                        .of_kind(ErrorKind::NotFound)
                        .next("name the cluster file with --config, or write the repository's location in place of its name"));
                }
            }
        };
        Ok(Self {
            place,
            name: name.to_owned(),
        })
    }

    /// The reader has no hold. `limit` is in bytes per second.
    pub async fn open(
        &self,
        args: &RepositoryArgs,
        limit: Option<u64>,
    ) -> Outcome<(Repository, Reader)> {
        let opening = Box::pin(async {
            let (repository, name) = match &self.place {
                Place::Location(location) => (args.open(location).await?, self.name.clone()),
                Place::Known(cluster, known) => self.open_known(cluster, known, args).await?,
            };
            let repository = repository.with_limit(limit);
            let (backup, position) = repository.find(&name).await?;
            let reader = repository
                .reader(backup.cluster, backup.id, position, None)
                .await?;
            Ok((repository, reader))
        });
        report_if_slow(&format!("opening {}", self.name), || None, opening).await
    }

    /// Also returns the backup's name in the repository.
    async fn open_known(
        &self,
        cluster: &Cluster,
        known: &str,
        args: &RepositoryArgs,
    ) -> Outcome<(Repository, String)> {
        let status = cluster.status(true).await.map_err(|failure| {
            failure.next(format!(
                "without the cluster, write the repository's location in place of {known}"
            ))
        })?;
        let Some(info) = status.view.backups.repositories.get(known) else {
            return Err(Refused::not_found(ObjectKind::Repository, known).into());
        };
        let location = args.location(&info.location)?;
        let local = LocalGateways::find(cluster, known).await;
        let repository = match local.repository_settings(&info.location).first() {
            Some((_, settings)) if !args.has_store_options() => {
                args.open_as_gateway(settings).await?
            }
            _ if args.is_given() => args.open(&location).await?,
            _ => args.open(&location).await.map_err(|failure| {
                let gateways = Vec::from_iter(info.gateways.iter().map(String::as_str));
                failure.next(format!(
                    "run this as root on the host of {}, or give the repository's key and options",
                    gateways.join(" or ")
                ))
            })?,
        };
        if !self.name.ends_with("@latest") || matches!(location, Location::Past(..)) {
            return Ok((repository, self.name.clone()));
        }
        // This is the backup that `restore-volume` would take, and the gateway caches the markers.
        let name = BackupName {
            repository: known.to_owned(),
            name: self.name.clone(),
        };
        let found = cluster.admin().find_own_backup(&name).await?;
        Ok((repository, format!("{}@{}", found.volume, found.backup.id)))
    }
}

/// `VOLUME@ID` of the backup that `reader` reads.
pub fn name_of(reader: &Reader) -> String {
    let volume = proto_base::text::printable(&reader.record().spec.name);
    format!("{volume}@{}", reader.backup().id)
}

fn is_name(repository: &str) -> bool {
    check_name("repository name", repository).is_ok()
}

/// A directory that this user cannot search counts, so that opening it names that cause.
fn holds_repository(directory: &str) -> bool {
    let directory = Path::new(directory);
    directory.is_dir() && directory.join("config").try_exists().unwrap_or(true)
}

/// Returns the repository and `VOLUME@ID`. A location in `from` replaces a repository's name, so
/// that a backup keeps its name when its cluster is lost.
fn split<'a>(text: &'a str, from: Option<&'a str>) -> Outcome<(&'a str, &'a str)> {
    let (prefix, name) = text
        .rsplit_once('/')
        .map_or((None, text), |(prefix, name)| (Some(prefix), name));
    let Some(repository) = from.or(prefix).filter(|_| name.contains('@')) else {
        let form = "a backup is written REPOSITORY/VOLUME@ID or REPOSITORY/VOLUME@latest";
        return Err(Failure::usage(form).next("`cluster list-backups REPOSITORY` lists them"));
    };
    let is_replaced =
        |prefix: &str| is_name(prefix) && (!is_name(repository) || holds_repository(repository));
    if prefix.is_some_and(|prefix| prefix != repository && !is_replaced(prefix)) {
        return Err(Failure::usage("the arguments name two repositories").next("leave one out"));
    }
    Ok((repository, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_has_one_repository_in_its_name_or_beside_it() {
        for (text, from, repository) in [
            ("offsite/db@latest", None, "offsite"),
            ("s3://bucket/prefix/db@latest", None, "s3://bucket/prefix"),
            ("/mnt/a@b/db@latest", None, "/mnt/a@b"),
            ("db@latest", Some("offsite"), "offsite"),
            ("offsite/db@latest", Some("offsite"), "offsite"),
            ("offsite/db@latest", Some("s3://bucket"), "s3://bucket"),
        ] {
            assert_eq!(split(text, from).unwrap(), (repository, "db@latest"));
        }
        for (text, from) in [
            ("db@latest", None),
            ("offsite/db", None),
            ("/mnt/a@b/db", None),
            ("db", Some("offsite")),
            ("offsite/db@latest", Some("other")),
            ("/mnt/a/db@latest", Some("/mnt/b")),
        ] {
            assert_eq!(split(text, from).unwrap_err().status(), 2, "{text}");
        }
    }
}
