//! Command errors. Each names the object, the cause and the next step.

use std::fmt;
use std::path::Path;

use client::control::ControlError;
use proto::cluster::{ObjectKind, Refusal};

use crate::size;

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

/// Why a command failed.
#[derive(Debug)]
pub struct Failure {
    what: String,
    next: Option<String>,
    kind: ErrorKind,
}

/// The result of a command.
pub type Outcome<T = ()> = Result<T, Failure>;

impl Failure {
    /// `what` names the object and the cause.
    pub fn new(what: impl Into<String>) -> Self {
        Self { what: what.into(), next: None, kind: ErrorKind::Failed }
    }

    /// A usage error, with exit status 2.
    pub fn usage(what: impl Into<String>) -> Self {
        Self::new(what).of_kind(ErrorKind::Usage)
    }

    /// A failed operation on `path`.
    pub fn path(path: &Path, attempt: &str, error: impl fmt::Display) -> Self {
        Self::new(format!("{}: {attempt}: {error}", path.display()))
    }

    /// Sets the code that `--json` prints.
    #[must_use]
    pub fn of_kind(mut self, kind: ErrorKind) -> Self {
        self.kind = kind;
        self
    }

    /// The `error` object of `--json`.
    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::json!({"code": self.kind, "message": self.what, "next": self.next})
    }

    /// Sets the suggested next step.
    #[must_use]
    pub fn next(mut self, next: impl Into<String>) -> Self {
        self.next = Some(next.into());
        self
    }

    /// Appends to the cause.
    #[must_use]
    pub fn and(mut self, more: &str) -> Self {
        self.what.push_str(more);
        self
    }

    /// Prefixes the attempted operation.
    #[must_use]
    pub fn while_doing(mut self, attempt: &str) -> Self {
        self.what = format!("{attempt}: {}", self.what);
        self
    }

    /// The process's exit status.
    pub fn status(&self) -> u8 {
        if self.kind == ErrorKind::Usage { 2 } else { 1 }
    }

    /// Converts the control plane's error for the operation `attempt`.
    pub fn control(attempt: &str, error: &ControlError) -> Self {
        let failure = match error {
            ControlError::Refused(refusal) => refused(refusal),
            ControlError::NoAnswer { tried, waited_ms, last, in_doubt } => {
                let doubt = if *in_doubt { "; the request may still have taken effect" } else { "" };
                Self::new(format!("no member answered within {waited_ms} ms ({last}){doubt}"))
                    .next(format!("check the members and the leader with `cluster status` (tried: {tried})"))
            }
            ControlError::Denied { .. } => {
                Self::new(error.to_string()).next("check the `tls` key of the file that --config or MD99_CONFIG names")
            }
            ControlError::BadAnswer { .. } => {
                Self::new(error.to_string()).next("check that all members run the same version of md99")
            }
        };
        failure.of_kind(kind_of(error)).while_doing(attempt)
    }
}

fn kind_of(error: &ControlError) -> ErrorKind {
    match error {
        ControlError::NoAnswer { .. } => ErrorKind::Unavailable,
        ControlError::Denied { .. } => ErrorKind::Denied,
        ControlError::BadAnswer { .. } => ErrorKind::Failed,
        ControlError::Refused(Refusal::NotFound { .. }) => ErrorKind::NotFound,
        ControlError::Refused(Refusal::AlreadyExists { .. }) => ErrorKind::AlreadyExists,
        ControlError::Refused(Refusal::InUse { .. }) => ErrorKind::InUse,
        ControlError::Refused(Refusal::TooFewNodes { .. } | Refusal::NoSpace { .. }) => ErrorKind::NoSpace,
        ControlError::Refused(Refusal::Invalid { .. } | Refusal::OtherCluster { .. }) => ErrorKind::Invalid,
        ControlError::Refused(refusal) if refusal.may_retry() => ErrorKind::Unavailable,
        ControlError::Refused(_) => ErrorKind::WrongState,
    }
}

fn refused(refusal: &Refusal) -> Failure {
    let failure = Failure::new(refusal.to_string());
    match refusal {
        Refusal::NotFound { kind: ObjectKind::Volume, .. } => failure.next("`cluster list-volumes` lists the volumes"),
        Refusal::NotFound { kind: ObjectKind::Gateway, .. } => {
            failure.next("`cluster list-gateways` lists the gateways")
        }
        Refusal::NotFound { .. } => failure.next("`cluster status` shows what exists"),
        Refusal::AlreadyExists { .. } => failure.next("choose another name, or delete the old one first"),
        Refusal::InUse { volume, gateway, .. } => {
            failure.next(format!("`cluster unexport-volume {volume}` closes it on {gateway}"))
        }
        Refusal::TooFewNodes { available, .. } if *available > 0 => {
            failure.next(format!("add storage nodes, or ask for fewer copies: `--replicas {available}`"))
        }
        Refusal::TooFewNodes { .. } => failure.next("start the storage nodes: `cluster list-nodes` shows them"),
        Refusal::NoSpace { place, wanted, available } => Failure::new(format!(
            "{place} has {} left, and {} are needed there",
            size::show(*available),
            size::show(*wanted)
        ))
        .next("choose a smaller --size, or delete volumes; `cluster list-nodes` shows the pools"),
        Refusal::NotLeader { .. } | Refusal::Unavailable { .. } | Refusal::Rejudge { .. } => {
            failure.next("check the members and the leader with `cluster status`")
        }
        Refusal::OtherCluster { .. } => {
            failure.next("check the members in the file that --config or MD99_CONFIG names")
        }
        Refusal::Superseded { .. }
        | Refusal::SetChanged { .. }
        | Refusal::WrongState { .. }
        | Refusal::Forgotten { .. } => failure.next("check `cluster status`, then repeat the command"),
        Refusal::Invalid { .. } => failure,
    }
}

impl From<proto::tls::CredentialError> for Failure {
    fn from(error: proto::tls::CredentialError) -> Self {
        Self::new(error.to_string())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.what)?;
        match &self.next {
            Some(next) => write!(f, "\n  next: {next}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Failure {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_names_the_object_and_the_next_step() {
        let error = ControlError::Refused(Refusal::not_found(ObjectKind::Volume, "tank"));
        let text = Failure::control("show volume tank", &error).to_string();
        assert!(text.contains("tank") && text.contains("list-volumes"), "{text}");
        let error = ControlError::Refused(Refusal::NoSpace {
            place: "node-1/pool-1".into(),
            wanted: 2 << 30,
            available: 1 << 30,
        });
        let text = Failure::control("create volume tank", &error).to_string();
        assert!(text.contains("node-1/pool-1 has 1 GiB left"), "{text}");
    }
}
