//! Command errors. Each names the object, the cause and the next step.

use std::fmt;
use std::path::Path;

use client::control::ControlError;
use proto::cluster::{ObjectKind, Refusal};

use crate::size;

/// Why a command failed.
#[derive(Debug)]
pub struct Failure {
    what: String,
    next: Option<String>,
    status: u8,
}

/// The result of a command.
pub type Outcome<T = ()> = Result<T, Failure>;

impl Failure {
    /// `what` names the object and the cause.
    pub fn new(what: impl Into<String>) -> Self {
        Self { what: what.into(), next: None, status: 1 }
    }

    /// A usage error, with exit status 2.
    pub fn usage(what: impl Into<String>) -> Self {
        Self { status: 2, ..Self::new(what) }
    }

    /// A failed operation on `path`.
    pub fn path(path: &Path, attempt: &str, error: impl fmt::Display) -> Self {
        Self::new(format!("{}: {attempt}: {error}", path.display()))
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
        self.status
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
        failure.while_doing(attempt)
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
