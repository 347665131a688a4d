//! The errors of a member's daemon.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use node_raft::log_store::LogError;
use proto_base::id::{ClusterId, NodeId};
use proto_base::supervisor::Supervisor;
use proto_tls::tls::CredentialError;

use super::config::ConfigError;
use crate::control::driver::DriverError;

fn after_removal(dir: &Path) -> String {
    match Supervisor::current() {
        Supervisor::Systemd => format!(
            "stop and disable its service; to use this host again, delete {}, keep the pools, and run \
             `cluster join`",
            dir.display()
        ),
        Supervisor::Kubernetes { .. } => "`kubectl describe node` says what to do".into(),
    }
}

/// Why a member failed to start or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The configuration is unreadable or invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// An I/O error in the member's directory.
    #[error("{path}: {source}")]
    Dir {
        path: PathBuf,
        source: std::io::Error,
    },
    /// Another process uses the directory.
    #[error("{dir} is in use by another process: is {name} running already?")]
    Locked {
        dir: PathBuf,
        /// The member's name.
        name: String,
    },
    /// systemd would delete the directory, and with it the member's vote.
    #[error(
        "{dir} is in {tmp}, which systemd deletes when this unit stops: set `dir` to a directory in /var/lib/md99"
    )]
    PrivateTmp { dir: PathBuf, tmp: &'static str },
    /// The directory belongs to another member or another cluster.
    #[error(
        "{dir} belongs to member {found_member} of cluster {found}, \
         and this is member {member} of cluster {wanted}: use another directory"
    )]
    Foreign {
        dir: PathBuf,
        /// The cluster recorded in the directory.
        found: ClusterId,
        /// The member recorded in the directory.
        found_member: NodeId,
        /// The configured cluster.
        wanted: ClusterId,
        /// The configured member.
        member: NodeId,
    },
    /// The directory's identity file is damaged or contradicts the configuration.
    #[error("{path}: {why}")]
    Identity { path: PathBuf, why: String },
    /// The cluster has removed this member.
    #[error("this member was removed from cluster {cluster} and cannot return: {}", after_removal(.dir))]
    Removed {
        /// The cluster's name.
        cluster: String,
        dir: PathBuf,
    },
    /// The member's TLS credentials are missing or unusable.
    #[error(transparent)]
    Credentials(#[from] CredentialError),
    /// `recover-cluster` has staged a new raft log, which the next start installs.
    #[error("stopped for `cluster recover-cluster`: start this member again")]
    Reseeded,
    /// The leader's log contradicted this member's, which has been set aside.
    #[doc(hidden)]
    #[error("stopped so that the leader can refill its raft log: start this member again")]
    Forked,
    /// A listen address cannot be bound.
    #[error("{name} cannot listen on {addr}: {source}")]
    Listen {
        /// The member's name.
        name: String,
        addr: SocketAddr,
        source: std::io::Error,
    },
    /// The raft log cannot be opened.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The control core or its log failed.
    #[error(transparent)]
    Driver(#[from] DriverError),
    /// The replica server failed to start.
    #[error("replicas: {0}")]
    Host(String),
    /// The gRPC server failed.
    #[error("gRPC server: {0}")]
    Serve(#[from] tonic::transport::Error),
}
