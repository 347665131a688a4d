//! Command errors. Each names the object, the cause and the next step.

use std::fmt;
use std::path::Path;

use client_admin::admin::Error;
pub use client_admin::admin::ErrorKind;
use client_control::control::ControlError;
use proto_cluster::cluster::Refused;

/// Why a command failed.
#[derive(Clone, Debug)]
pub struct Failure(Error);

/// The result of a command.
pub type Outcome<T = ()> = Result<T, Failure>;

impl Failure {
    /// `what` names the object and the cause.
    pub fn new(what: impl Into<String>) -> Self {
        Self(ErrorKind::Failed.error(what))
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
        self.0.kind = kind;
        self
    }

    /// Sets the suggested next step.
    #[must_use]
    pub fn next(self, next: impl Into<String>) -> Self {
        Self(self.0.next(next))
    }

    /// Appends to the cause.
    #[must_use]
    pub fn and(self, more: &str) -> Self {
        Self(self.0.and(more))
    }

    /// Prefixes the attempted operation.
    #[must_use]
    pub fn while_doing(self, attempt: &str) -> Self {
        Self(self.0.while_doing(attempt))
    }

    /// The process's exit status.
    pub fn status(&self) -> u8 {
        if self.0.kind == ErrorKind::Usage {
            2
        } else {
            1
        }
    }

    /// Converts the control plane's error for the operation `attempt`.
    pub fn control(attempt: &str, error: &ControlError) -> Self {
        Self(Error::control(attempt, error))
    }
}

#[doc(hidden)]
impl Failure {
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// The `error` object of `--json`.
    pub fn json(&self) -> serde_json::Value {
        let mut error = serde_json::json!({"code": self.0.kind, "message": self.0.message, "next": self.advice()});
        if let Some(reason) = self.0.reason {
            error["reason"] = serde_json::json!(reason);
        }
        if let Some(step) = &self.0.step {
            error["step"] = serde_json::json!(step);
        }
        error
    }

    /// The object and the cause.
    pub fn cause(&self) -> &str {
        &self.0.message
    }

    /// The next step, in commands and flags.
    pub fn advice(&self) -> Option<String> {
        crate::advice::for_error(&self.0)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self(error)
    }
}

impl From<Refused> for Failure {
    fn from(refusal: Refused) -> Self {
        Self(refusal.into())
    }
}

impl From<client_session::api::Error> for Failure {
    fn from(error: client_session::api::Error) -> Self {
        use client_session::api::Error;

        let kind = match error {
            Error::UnknownVolume { .. }
            | Error::UnknownSnapshot { .. }
            | Error::SnapshotDeleted { .. } => ErrorKind::NotFound,
            Error::SnapshotPending { .. } => ErrorKind::WrongState,
            Error::InUse { .. } => ErrorKind::InUse,
            Error::Locked { .. } | Error::KeyMismatch { .. } | Error::Key { .. } => {
                ErrorKind::Denied
            }
            Error::NoQuorum { .. }
            | Error::NoGateway
            | Error::NotServing { .. }
            | Error::SnapshotUnreachable { .. } => ErrorKind::Unavailable,
            Error::NoSpace => ErrorKind::NoSpace,
            Error::Medium { .. } | Error::SnapshotMedium { .. } | Error::SnapshotDamaged { .. } => {
                ErrorKind::Damaged
            }
            Error::Superseded { .. } => ErrorKind::Interrupted,
            _ => ErrorKind::Failed,
        };
        Self::new(error.to_string()).of_kind(kind)
    }
}

impl From<client_backup::Error> for Failure {
    fn from(error: client_backup::Error) -> Self {
        Error::from(error).into()
    }
}

impl From<cli_host::Failure> for Failure {
    fn from(failure: cli_host::Failure) -> Self {
        Self(Error {
            next: failure.next,
            ..ErrorKind::Failed.error(failure.message)
        })
    }
}

impl From<proto_tls::tls::CredentialError> for Failure {
    fn from(error: proto_tls::tls::CredentialError) -> Self {
        Self::new(error.to_string())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.cause())?;
        self.advice()
            .iter()
            .try_for_each(|next| write!(f, "\n  next: {next}"))
    }
}

impl std::error::Error for Failure {}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::{ObjectKind, Refusal, TooOld};

    use super::*;

    #[test]
    fn a_failure_names_the_object_and_the_next_step() {
        let error = ControlError::Refused(Refusal::not_found(ObjectKind::Volume, "tank"));
        let text = Failure::control("show volume tank", &error).to_string();
        assert!(
            text.contains("tank") && text.contains("list-volumes"),
            "{text}"
        );
        let error = ControlError::Refused(Refusal::NoSpace {
            place: "node-1/pool-1".into(),
            wanted: 2 << 30,
            available: 1 << 30,
        });
        let text = Failure::control("create volume tank", &error).to_string();
        assert!(text.contains("node-1/pool-1 has 1 GiB left"), "{text}");
    }

    #[test]
    fn a_step_is_worded_as_a_command_and_also_given_as_data() {
        let failure = Failure::from(Refused::from(TooOld::ForSnapshots));
        let next = "upgrade every member, then run `cluster finish-upgrade`";
        assert_eq!(
            failure.to_string(),
            format!("snapshots: need feature level 4\n  next: {next}")
        );
        let expected = serde_json::json!({
            "code": "needs-upgrade",
            "reason": "upgrade-needed",
            "message": "snapshots: need feature level 4",
            "next": next,
            "step": {"action": "finish-upgrade"},
        });
        assert_eq!(failure.json(), expected);
    }
}
