//! Finds and opens the volume, snapshot or backup that the arguments name.

use std::path::Path;
use std::sync::Arc;

use clap::Args;
use cli_base::repository::RepositoryArgs;
use client_admin::admin::SnapshotName;
use client_engine::crypt::VolumeKey;
use client_session::api::{Client, Error};
use proto_cluster::cluster::{EncryptionOptions, VolumeInfo};

use super::backup::BackupDisk;
use super::disk::Source;
use crate::backup::{NamedBackup, name_of};
use crate::config::Cluster;
use crate::download::{Download, VolumeSecretArgs};
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::keys::{self, LocalGateways, SecretArgs};
use crate::render;
use crate::volume::find;

const KEY_FILE_HELP: &str =
    "For a backup, the repository's key; otherwise the same as --volume-key-file";

#[derive(Debug, Args)]
#[group(skip)]
#[command(mut_arg("key_file", |arg| arg.help(KEY_FILE_HELP)))]
pub struct SourceArgs {
    /// Read the backup VOLUME@ID in this repository: its name, or with no cluster running,
    /// s3://BUCKET/PREFIX or a directory
    #[arg(long, value_name = "REPOSITORY")]
    from: Option<String>,
    #[command(flatten)]
    secret: VolumeSecretArgs,
    /// Without --from, the same as --volume-key-command
    #[arg(
        long,
        value_name = "COMMAND",
        group = "volume_secret",
        conflicts_with = "from"
    )]
    key_command: Option<String>,
    #[command(flatten)]
    repository: RepositoryArgs,
}

/// Where the data is.
pub enum Origin {
    Cluster {
        cluster: Box<Cluster>,
        subject: Subject,
        secret: SecretArgs,
    },
    Repository(NamedBackup),
}

pub struct Opened {
    pub source: Source,
    /// The name for messages, in which a backup's id has replaced `latest`.
    pub name: String,
    /// The logical block size that the volume's hosts see.
    pub block_bytes: u32,
}

impl SourceArgs {
    /// Checks the arguments. Sends no request.
    pub fn origin(
        &self,
        config: Option<&Path>,
        name: &str,
        changes_since: Option<&str>,
    ) -> Outcome<Origin> {
        if self.from.is_some() || name.contains('/') && name.contains('@') {
            if changes_since.is_some() {
                return Err(Failure::usage(
                    "--changes-since compares two snapshots, and no backups",
                ));
            }
            let backup = NamedBackup::parse(config, name, self.from.as_deref(), &self.repository)?;
            return Ok(Origin::Repository(backup));
        }
        if self.repository.has_store_options() {
            return Err(Failure::usage("a backup needs its repository").next(
                "write REPOSITORY/VOLUME@ID; `cluster list-repositories` lists the repositories",
            ));
        }
        Ok(Origin::Cluster {
            subject: Subject::parse(name, changes_since)?,
            secret: self.secret_in_cluster()?,
            cluster: Box::new(Cluster::find(config)?),
        })
    }

    fn volume_secret(&self) -> SecretArgs {
        let mut secret = self.secret.to_secret();
        if let Some(command) = &self.key_command {
            secret.key_command = Some(command.clone());
        }
        secret
    }

    /// Without a repository, `--key-file` supplies the volume's secret.
    fn secret_in_cluster(&self) -> Outcome<SecretArgs> {
        let mut secret = self.volume_secret();
        if let Some(file) = &self.repository.key_file {
            if secret.is_given() {
                return Err(Failure::usage(
                    "--key-file cannot be used with another secret of the volume",
                )
                .next("give one secret, or add --from if the file is a repository's key"));
            }
            secret.key_file = Some(file.clone());
        }
        Ok(secret)
    }

    pub async fn open(&self, origin: &Origin) -> Outcome<Opened> {
        match origin {
            Origin::Repository(backup) => self.open_backup(backup).await,
            Origin::Cluster {
                cluster,
                subject,
                secret,
            } => {
                let status = cluster.status(false).await?;
                let volume = find(&status, &subject.volume)?;
                Ok(Opened {
                    source: open_in_cluster(cluster, volume, subject, secret).await?,
                    name: subject.name(),
                    block_bytes: volume.options.scsi.block_bytes(),
                })
            }
        }
    }

    async fn open_backup(&self, backup: &NamedBackup) -> Outcome<Opened> {
        let (repository, reader) = backup.open(&self.repository, None).await?;
        let wanted = backup.name.as_str();
        let name = name_of(&reader);
        let record = reader.record().clone();
        if name != wanted {
            let taken = proto_cluster::wall_clock::utc(record.snapshot.unix_ms);
            render::aside(format!("{wanted} is {name}, taken at {taken}"));
        }
        let options = &record.spec.options;
        let key = key(
            &record.spec.name,
            &options.encryption,
            &self.volume_secret(),
        )
        .await
        .map_err(|failure| self.secret.advise(failure))?;
        let disk = BackupDisk::new(repository, Download::new(reader, key));
        Ok(Opened {
            source: Source::Backup(Box::new(disk)),
            name,
            block_bytes: options.scsi.block_bytes(),
        })
    }
}

impl Origin {
    /// `feature` is the command or flag that needs a snapshot or a backup.
    pub fn refuse_volume(&self, feature: &str) -> Outcome {
        match self {
            Self::Cluster { subject, .. } if subject.snapshot.is_none() => {
                let name = &subject.volume;
                Err(Failure::usage(format!("{feature} needs a snapshot or a backup, and {name} names a volume"))
                    .next(format!("take a snapshot with `cluster create-snapshot {name}`, and write {name}@SNAPSHOT")))
            }
            _ => Ok(()),
        }
    }

    /// The snapshot to compare with, without its volume's name.
    pub fn changes_since(&self) -> Option<String> {
        match self {
            Self::Cluster { subject, .. } => subject.old.clone(),
            Self::Repository(_) => None,
        }
    }
}

/// What the arguments name in a cluster.
#[derive(Debug, PartialEq, Eq)]
pub struct Subject {
    volume: String,
    snapshot: Option<String>,
    /// The snapshot to compare with.
    old: Option<String>,
}

impl Subject {
    fn name(&self) -> String {
        match &self.snapshot {
            Some(snapshot) => format!("{}@{snapshot}", self.volume),
            None => self.volume.clone(),
        }
    }

    fn parse(name: &str, changes_since: Option<&str>) -> Outcome<Self> {
        if !name.contains('@') {
            if changes_since.is_some() {
                return Err(Failure::usage(format!(
                    "--changes-since compares two snapshots, and {name} is a volume"
                ))
                .next(format!(
                    "take a snapshot with `cluster create-snapshot {name}`, and serve that"
                )));
            }
            return Ok(Self {
                volume: name.into(),
                snapshot: None,
                old: None,
            });
        }
        let new: SnapshotName = name.parse().map_err(Failure::usage)?;
        let old = changes_since.map(|old| {
            if old.contains('@') {
                old.to_owned()
            } else {
                format!("{}@{old}", new.volume)
            }
        });
        let old = old
            .map(|old| old.parse::<SnapshotName>())
            .transpose()
            .map_err(Failure::usage)?;
        if let Some(old) = old.as_ref().filter(|old| old.volume != new.volume) {
            return Err(
                Failure::usage(format!("{old} and {new} belong to different volumes"))
                    .next("name two snapshots of one volume"),
            );
        }
        Ok(Self {
            volume: new.volume,
            snapshot: Some(new.name),
            old: old.map(|old| old.name),
        })
    }
}

/// Refuses what it can before it asks for a passphrase.
async fn open_in_cluster(
    cluster: &Cluster,
    volume: &VolumeInfo,
    subject: &Subject,
    secret: &SecretArgs,
) -> Outcome<Source> {
    let name = &subject.volume;
    let slots = &volume.options.encryption;
    LocalGateways::find(cluster, name)
        .await
        .check_record(volume)?;
    let client = Client::from_config_file(&cluster.path).await?;
    if let Some(snapshot) = &subject.snapshot {
        let mut handle = client.open_snapshot_raw(name, snapshot).await?;
        let changes = subject
            .old
            .as_ref()
            .map(|old| handle.changes_since(old))
            .transpose()?;
        if let Some(key) = key(name, slots, secret).await? {
            handle = client.open_snapshot(name, snapshot, Some(key)).await?;
        }
        return Ok(Source::Snapshot { handle, changes });
    }
    if let Some(gateway) = volume.export.clone() {
        let error = Error::InUse {
            volume: name.clone(),
            gateway,
            exported: true,
        };
        return Err(
            Failure::from(error).next("unexport it, or serve a snapshot of it as VOLUME@SNAPSHOT")
        );
    }
    if volume.is_incomplete() {
        return Err(Failure::new(format!("volume {name} holds an unfinished import"))
            .of_kind(ErrorKind::WrongState)
            .next("let an import finish first, or copy the volume as it is with `cluster export-image --force`"));
    }
    Ok(Source::Volume(match key(name, slots, secret).await? {
        Some(key) => client.open_with_key(name, key).await?,
        None => client.open(name).await?,
    }))
}

/// A secret for a plain volume is refused, because its user expects the data to be encrypted.
async fn key(
    volume: &str,
    slots: &EncryptionOptions,
    secret: &SecretArgs,
) -> Outcome<Option<Arc<VolumeKey>>> {
    if !slots.is_encrypted() && !secret.is_given() {
        return Ok(None);
    }
    Ok(Some(keys::open(volume, slots, secret).await?.key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_listed_only_between_snapshots_of_one_volume() {
        let expected = Subject {
            volume: "db".into(),
            snapshot: Some("b".into()),
            old: Some("a".into()),
        };
        for old in ["a", "db@a"] {
            assert_eq!(Subject::parse("db@b", Some(old)).unwrap(), expected);
        }
        for (name, old) in [("db", "a"), ("db@b", "web@a"), ("db@b", ""), ("db@", "a")] {
            assert_eq!(
                Subject::parse(name, Some(old)).unwrap_err().status(),
                2,
                "{name}, {old}"
            );
        }
    }
}
