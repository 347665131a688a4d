//! Why an operation on a repository failed.

/// The variants are grouped by what the caller does next. Text from a store or a repository is
/// already printable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    // Try again later.
    /// The store is unreachable, or throttles requests.
    #[error("the repository is unavailable: {0}")]
    Unavailable(String),
    /// The listing of this folder lacks an object that the store has (B14).
    #[error(
        "the store's listing of {0} is incomplete or out of date; check the store and any proxy or cache before it"
    )]
    UnreliableListing(String),
    /// A failure of the caller's [`Source`](crate::Source), [`Destination`](crate::Destination) or
    /// [`Coordinator`](crate::Coordinator).
    #[error("{message}")]
    Caller { message: String, transient: bool },

    // Correct the settings or the store.
    /// The location, the key or the access settings are invalid.
    #[error("{0}")]
    Invalid(String),
    #[error(
        "no S3 credentials: {0}; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, add them to the AWS credentials file, or \
         pass --instance-role"
    )]
    NoCredentials(String),
    #[error("the store refused access: {0}; check the credentials and their permissions")]
    Denied(String),
    #[error(
        "the store refused the request because this host's clock differs too much from its own; correct the clock"
    )]
    ClockSkew,
    #[error("the store is full: {0}; free space or raise the quota")]
    Full(String),
    #[error("bucket {0} does not exist; create it, or check the name and the endpoint")]
    NoBucket(String),
    #[error(
        "{0} holds no repository; check the location and its mount, or create one with `cluster add-repository`"
    )]
    NoRepository(String),
    /// A repository that the cluster has used is no longer at its location.
    #[error(
        "{location} no longer holds repository {name}; mount it or put its contents back, name its new location with \
         `cluster move-repository`, or start an empty one with `cluster add-repository --recreate`"
    )]
    Vanished { name: String, location: String },
    #[error("the repository is encrypted; pass its key with --key-file")]
    KeyNeeded,
    #[error("the key does not open this repository; use the key file that created it")]
    WrongKey,
    #[error("the repository has no key; omit --key-file, or check the location")]
    KeyUnexpected,
    #[error("the repository uses format {0}, which is newer than this program; upgrade md99")]
    NewerFormat(u32),

    // Choose another backup.
    #[error("the repository has no backup {0}; list its backups to see their names")]
    UnknownBackup(String),
    #[error(
        "object {object} of the repository is damaged: {cause}; verifying the backup shows which data is affected"
    )]
    Damaged { object: String, cause: String },
    #[error(
        "object {0} is missing from the repository; verifying the backup shows which data is affected"
    )]
    Missing(String),
    #[error("backup {backup} is locked until {}, and a lock can only be extended", proto_cluster::wall_clock::utc(*until_unix_ms))]
    Locked {
        backup: crate::BackupId,
        until_unix_ms: u64,
    },
    /// Pruning cannot tell which data this backup needs (B4).
    #[error(
        "pruning stopped because backup {backup} is unreadable ({object}); force the deletion of that backup"
    )]
    PruningBlocked { backup: String, object: String },

    #[error(transparent)]
    NotPromotable(#[from] crate::NotPromotable),

    // Stop.
    #[error("the job has ended, or another attempt has taken it over")]
    Superseded,
    /// Another cluster has published the volume with a higher promotion counter.
    #[error(
        "volume {volume} has been promoted in cluster {cluster}, so this copy is no longer backed up; follow the \
         promoted copy, or if that is gone, force the promotion of {volume}"
    )]
    Promoted {
        volume: String,
        cluster: proto_base::id::ClusterId,
        promotion: u64,
    },
}

impl Error {
    /// A failure of the caller's that another attempt may not meet.
    pub fn transient(error: impl ToString) -> Self {
        Self::Caller {
            message: error.to_string(),
            transient: true,
        }
    }

    /// A failure of the caller's that ends the job.
    pub fn permanent(error: impl ToString) -> Self {
        Self::Caller {
            message: error.to_string(),
            transient: false,
        }
    }

    /// Whether the same call may succeed later although the user changes nothing.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Unavailable(_)
                | Self::UnreliableListing(_)
                | Self::Caller {
                    transient: true,
                    ..
                }
        )
    }

    /// Whether the store has lost or altered an object.
    pub fn is_damage(&self) -> bool {
        self.damaged_object().is_some()
    }

    pub(crate) fn damaged_object(&self) -> Option<&str> {
        match self {
            Self::Damaged { object, .. } | Self::Missing(object) => Some(object),
            _ => None,
        }
    }

    pub(crate) fn damaged(object: impl Into<String>, cause: &str) -> Self {
        Self::Damaged {
            object: object.into(),
            cause: cause.into(),
        }
    }
}
