//! `cluster.toml`, which tells every command how to reach its cluster.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use client_admin::admin::Error;
use client_control::control::{ControlClient, ControlConfig, MemberMemory};
use proto_base::id::ClusterId;
use proto_cluster::cluster::{ClusterStatus, IqnPrefix};
use proto_tls::tls::Tls;
use serde::{Deserialize, Serialize};

use crate::failure::{Failure, Outcome};

/// The path used without `--config` and `MD99_CONFIG`.
pub const DEFAULT_PATH: &str = "/etc/md99/cluster.toml";

/// `cluster.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterConfig {
    /// The cluster's display name.
    pub name: String,
    /// The cluster's id. Answers from another cluster are rejected.
    pub id: ClusterId,
    /// `host:port` of the members' control services. One reachable member is enough.
    pub members: Vec<String>,
    /// The credential directory of an admin identity. With it, commands use only TLS.
    pub tls: Option<PathBuf>,
    /// The prefix of target names, if it is not the default. `disconnect-volume` needs it when no
    /// member answers.
    pub iqn_prefix: Option<IqnPrefix>,
}

impl ClusterConfig {
    /// A file with only the required keys.
    pub fn new(name: String, id: ClusterId, members: Vec<String>) -> Self {
        Self {
            name,
            id,
            members,
            tls: None,
            iqn_prefix: None,
        }
    }

    /// Reads and checks a file.
    ///
    /// # Errors
    /// If the file is missing, is invalid or lists no member.
    pub fn load(path: &Path) -> Outcome<Self> {
        let text = proto_base::typed::read(path).map_err(|error| {
            let missing = error.kind() == std::io::ErrorKind::NotFound;
            let failure = Failure::path(path, "cannot read the cluster's configuration", error);
            if missing {
                failure.next(
                    "name the file with --config FILE or MD99_CONFIG; `cluster init` and `cluster dev up` write it",
                )
            } else {
                failure
            }
        })?;
        let config: Self = toml::from_str(&text)
            .map_err(|error| Failure::path(path, "is not a cluster configuration", error))?;
        if config.members.is_empty() {
            return Err(Failure::path(
                path,
                "is not a cluster configuration",
                "it lists no member",
            ));
        }
        Ok(config)
    }

    /// Writes the file atomically.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, path: &Path) -> Outcome {
        let text = toml::to_string(self).expect("a configuration is plain values");
        write_whole(path, &text)
    }
}

/// Replaces a small file atomically and durably. An existing file keeps its mode.
///
/// # Errors
/// If the file cannot be written or renamed.
pub fn write_whole(path: &Path, text: &str) -> Outcome {
    let mode = std::fs::metadata(path).map_or(0o644, |old| old.permissions().mode() & 0o777);
    proto_base::file::replace(path, text.as_bytes(), mode)
        .map_err(|error| Failure::path(path, "cannot write", error))
}

/// The cluster that a command works on.
pub struct Cluster {
    /// The path of the cluster file.
    pub path: PathBuf,
    /// The file's contents.
    pub config: ClusterConfig,
    /// The client for the members' control services.
    pub control: ControlClient,
}

impl Cluster {
    /// Loads the cluster file from `path` or the default path, without contacting the cluster.
    ///
    /// # Errors
    /// See [`ClusterConfig::load`].
    pub fn find(path: Option<&Path>) -> Outcome<Self> {
        Self::with_patience(path, Duration::from_secs(15))
    }

    /// Like [`Self::find`], with `timeout` as the timeout of each request.
    ///
    /// # Errors
    /// See [`ClusterConfig::load`].
    pub fn with_patience(path: Option<&Path>, timeout: Duration) -> Outcome<Self> {
        let path = path.unwrap_or(Path::new(DEFAULT_PATH)).to_owned();
        let config = ClusterConfig::load(&path)?;
        crate::remote::use_recorded_servers(&path)?;
        let tls = Tls::beside(&path, config.tls.as_deref())?;
        if let Some((dir, other)) = tls
            .dir()
            .zip(tls.identity())
            .filter(|(_, found)| found.cluster != config.id)
        {
            let path = path.display();
            let dir = dir.path().display();
            return Err(Failure::new(format!(
                "{path} is for cluster {}, but the identity in {dir} belongs to another cluster, {}",
                config.id, other.cluster
            ))
            .next("name this cluster's identity with the file's `tls` key, or remove that directory"));
        }
        let memory = MemberMemory::of_cluster_file(&path, config.id, &tls);
        let control = ControlConfig {
            deadline: timeout,
            tls,
            ..ControlConfig::new(config.members.clone())
        };
        let control = ControlClient::remembering(control, memory);
        Ok(Self {
            path,
            config,
            control,
        })
    }

    /// Fetches the cluster's status.
    ///
    /// # Errors
    /// If no member answers, or the answer comes from another cluster.
    pub async fn status(&self, allow_stale: bool) -> Outcome<ClusterStatus> {
        let status = self.control.status(allow_stale).await;
        let status = status
            .map_err(|error| Error::of_read(&format!("cluster {}", self.config.name), error))?;
        if status.view.id != self.config.id {
            return Err(Failure::new(format!(
                "{}: the file is for cluster {}, but the members it lists belong to cluster {} ({})",
                self.path.display(),
                self.config.id,
                status.view.id,
                status.view.name
            ))
            .next("correct the file, or name another one with --config"));
        }
        Ok(status)
    }
}
