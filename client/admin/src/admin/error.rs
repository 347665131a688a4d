//! The errors of operations. Each has a kind for programs, and names the object, the cause and the next step for people.

use std::fmt;

use client_control::control::ControlError;
use client_engine::crypt::KeyError;
use proto::cluster::{ClusterView, ObjectKind, Refusal};
use proto::level::FeatureLevel;
use proto::size;

/// The result of an operation.
pub type Result<T = ()> = std::result::Result<T, Error>;

/// The kinds of failure, by what the caller can do next. `--json` prints them as codes, such as `not-found`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ErrorKind {
    /// The request is malformed, whatever the cluster's state.
    Usage,
    /// The cluster does not accept the request's values.
    Invalid,
    /// The name is taken.
    AlreadyExists,
    /// The volume, node, pool, gateway or other object does not exist.
    NotFound,
    /// The pools lack space, or there are too few nodes.
    NoSpace,
    /// An initiator, a session or a replica still uses the object.
    InUse,
    /// The object's present state does not allow the request.
    WrongState,
    /// The caller's identity or secret is refused.
    Denied,
    /// The feature level or a daemon's version is too low.
    NeedsUpgrade,
    /// The request destroys data or risks it, and was not confirmed.
    NeedsConfirmation,
    /// There is no quorum, or a daemon that the request needs is down. The request may still have taken effect.
    Unavailable,
    /// The cluster has accepted the change, but a daemon has not applied it in time.
    TimedOut,
    /// A signal or another request ended the operation.
    Interrupted,
    /// Replicas differ, or fail their checksums.
    Damaged,
    /// Any other failure.
    Failed,
}

impl ErrorKind {
    /// An error of this kind. `message` names the object and the cause.
    pub fn error(self, message: impl Into<String>) -> Error {
        Error { kind: self, message: message.into(), next: None }
    }
}

/// Why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    pub kind: ErrorKind,
    /// The object and the cause.
    pub message: String,
    /// The suggested next step.
    pub next: Option<String>,
}

impl Error {
    /// Sets the suggested next step.
    #[must_use]
    pub fn next(self, next: impl Into<String>) -> Self {
        Self { next: Some(next.into()), ..self }
    }

    /// Appends to the cause.
    #[must_use]
    pub fn and(self, more: &str) -> Self {
        Self { message: self.message + more, ..self }
    }

    /// Prefixes the attempted operation.
    #[must_use]
    pub fn while_doing(self, attempt: &str) -> Self {
        Self { message: format!("{attempt}: {}", self.message), ..self }
    }

    /// Converts the control plane's error for the operation `attempt`.
    pub fn control(attempt: &str, error: &ControlError) -> Self {
        Self::of_control(error).while_doing(attempt)
    }

    fn of_control(error: &ControlError) -> Self {
        match error {
            ControlError::Refused(refusal) => refusal.into(),
            ControlError::NoAnswer { tried, waited_ms, last, in_doubt } => {
                let doubt = if *in_doubt { "; the request may still have taken effect" } else { "" };
                ErrorKind::Unavailable
                    .error(format!("no member answered within {waited_ms} ms ({last}){doubt}"))
                    .next(format!("check the members and the leader with `cluster status` (tried: {tried})"))
            }
            ControlError::Denied { .. } => Self::denied(error.to_string()),
            ControlError::BadAnswer { .. } => {
                ErrorKind::Failed.error(error.to_string()).next("check that all members run the same version of md99")
            }
        }
    }

    /// Converts the control plane's error for a request about snapshots, which has no `--size` to lower.
    pub(super) fn of_snapshots(error: &ControlError) -> Self {
        let converted = Self::of_control(error);
        match error {
            ControlError::Refused(Refusal::NoSpace { .. }) => {
                converted.next("delete snapshots or volumes, or add space; `cluster list-nodes` shows the pools")
            }
            // Repeating the request does not help against a lock or damage.
            ControlError::Refused(Refusal::WrongState {
                kind: ObjectKind::Snapshot | ObjectKind::Repository | ObjectKind::Job,
                ..
            }) => Self { next: None, ..converted },
            _ => converted,
        }
    }

    /// A daemon has refused the caller's identity.
    pub(super) fn denied(message: String) -> Self {
        ErrorKind::Denied.error(message).next(
            "run this on a host with an admin identity (`cluster create-token --admin` gives one), or check the `tls` \
             key of the file that --config or MD99_CONFIG names",
        )
    }

    /// The members refuse for several reasons with [`Refusal::Invalid`]. If the caller's own view shows that `applies`
    /// holds, such a refusal gets the more exact `kind`.
    pub(super) fn narrowed(self, applies: bool, kind: ErrorKind) -> Self {
        if applies && self.kind == ErrorKind::Invalid { Self { kind, ..self } } else { self }
    }
}

/// Refuses a feature that the cluster's level does not allow. An older member would ignore it, or not answer at all.
pub(super) fn require_level(view: &ClusterView, needed: FeatureLevel, feature: &str) -> Result {
    view.feature_level.require(needed, feature).map_err(|refusal| ErrorKind::NeedsUpgrade.error(refusal.to_string()))
}

impl From<&Refusal> for Error {
    fn from(refusal: &Refusal) -> Self {
        if let Some(why) = refusal.token_denial() {
            return ErrorKind::Denied
                .error(why)
                .next("use another token; an admin makes one with `cluster create-api-token`");
        }
        let error = |kind: ErrorKind| kind.error(refusal.to_string());
        match refusal {
            Refusal::NotFound { kind, .. } => error(ErrorKind::NotFound).next(match kind {
                ObjectKind::Volume => "`cluster list-volumes` lists the volumes",
                ObjectKind::Gateway => "`cluster list-gateways` lists the gateways",
                ObjectKind::Snapshot => "`cluster list-snapshots` lists the snapshots",
                ObjectKind::Repository => "`cluster list-repositories` lists the repositories",
                ObjectKind::Job => "`cluster list-jobs` lists the jobs",
                _ => "`cluster status` shows what exists",
            }),
            Refusal::AlreadyExists { .. } => {
                error(ErrorKind::AlreadyExists).next("choose another name, or delete the old one first")
            }
            Refusal::InUse { volume, gateway, .. } => {
                error(ErrorKind::InUse).next(format!("`cluster unexport-volume {volume}` closes it on {gateway}"))
            }
            Refusal::TooFewNodes { available: 0, .. } => {
                error(ErrorKind::NoSpace).next("start the storage nodes: `cluster list-nodes` shows them")
            }
            Refusal::TooFewNodes { available, .. } => error(ErrorKind::NoSpace)
                .next(format!("add storage nodes, or ask for fewer copies: `--replicas {available}`")),
            Refusal::NoSpace { place, wanted, available } => {
                let (available, wanted) = (size::show(*available), size::show(*wanted));
                ErrorKind::NoSpace
                    .error(format!("{place} has {available} left, and {wanted} are needed there"))
                    .next("choose a smaller --size, or delete volumes; `cluster list-nodes` shows the pools")
            }
            Refusal::NotLeader { .. } | Refusal::Unavailable { .. } | Refusal::Rejudge { .. } => {
                error(ErrorKind::Unavailable).next("check the members and the leader with `cluster status`")
            }
            Refusal::OtherCluster { .. } => {
                error(ErrorKind::Invalid).next("check the members in the file that --config or MD99_CONFIG names")
            }
            Refusal::Superseded { .. }
            | Refusal::SetChanged { .. }
            | Refusal::WrongState { .. }
            | Refusal::Forgotten { .. } => {
                error(ErrorKind::WrongState).next("check `cluster status`, then repeat the command")
            }
            Refusal::Invalid { .. } => error(ErrorKind::Invalid),
        }
    }
}

impl From<KeyError> for Error {
    fn from(error: KeyError) -> Self {
        let kind = if matches!(error, KeyError::Wrong(_)) { ErrorKind::Denied } else { ErrorKind::Failed };
        kind.error(error.to_string())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.message)?;
        match &self.next {
            Some(next) => write!(f, "\n  next: {next}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Error {}
