//! The errors of operations. Each has a kind and a next step for programs, and names the object and
//! the cause for people.
//!
//! A message names no command, flag or route. The interface that shows the error words its step.

use std::fmt;

use client_control::control::ControlError;
use client_engine::crypt::KeyError;
use proto_base::size;
use proto_cluster::cluster::{ClusterView, Explanation, NextStep, Refusal, RefusalCode, Refused};
use proto_cluster::level::FeatureLevel;

/// Ends the cause if a change got no definite answer.
pub(super) const IN_DOUBT: &str = "; the request may still have taken effect";

/// The result of an operation.
pub type Result<T = ()> = std::result::Result<T, Error>;

/// The kinds of failure, by what the caller can do next. `--json` prints them as codes, such as
/// `not-found`.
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
    /// There is no quorum, or a daemon that the request needs is down. The request may still have
    /// taken effect.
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
        Error {
            kind: self,
            reason: None,
            message: message.into(),
            next: None,
            step: None,
        }
    }
}

/// Why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    pub kind: ErrorKind,
    /// More exact than `kind`. Every refusal by the cluster has one.
    pub reason: Option<RefusalCode>,
    /// The object and the cause.
    pub message: String,
    /// Advice that needs no command or route, so that it suits every reader. It comes before
    /// `step`.
    pub next: Option<String>,
    pub step: Option<NextStep>,
}

impl Error {
    /// Replaces the advice with a sentence. Use [`Self::step`] if the interfaces would word it
    /// differently.
    #[must_use]
    pub fn next(self, next: impl Into<String>) -> Self {
        Self {
            next: Some(next.into()),
            step: None,
            ..self
        }
    }

    /// Sets the next step.
    #[must_use]
    pub fn step(self, step: NextStep) -> Self {
        Self {
            step: Some(step),
            ..self
        }
    }

    /// Sets the reason, for a request that the cluster would refuse with it.
    #[must_use]
    pub fn because(self, reason: RefusalCode) -> Self {
        Self {
            reason: Some(reason),
            ..self
        }
    }

    /// All advice, with the step in the reader's `words`.
    pub fn advice(&self, words: fn(&NextStep) -> String) -> Option<String> {
        let parts: Vec<String> = self
            .next
            .clone()
            .into_iter()
            .chain(self.step.as_ref().map(words))
            .collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    /// Appends to the cause.
    #[must_use]
    pub fn and(self, more: &str) -> Self {
        Self {
            message: self.message + more,
            ..self
        }
    }

    /// Prefixes the attempted operation.
    #[must_use]
    pub fn while_doing(self, attempt: &str) -> Self {
        Self {
            message: format!("{attempt}: {}", self.message),
            ..self
        }
    }

    /// Converts the control plane's error for the operation `attempt`.
    pub fn control(attempt: &str, error: &ControlError) -> Self {
        Self::of_control(error).while_doing(attempt)
    }

    /// Like [`Self::control`], for a request that only reads, and so cannot have taken effect.
    #[doc(hidden)]
    pub fn of_read(attempt: &str, mut error: ControlError) -> Self {
        if let ControlError::NoAnswer { in_doubt, .. } = &mut error {
            *in_doubt = false;
        }
        Self::control(attempt, &error)
    }

    pub(super) fn of_control(error: &ControlError) -> Self {
        match error {
            ControlError::Refused(refusal) => refusal.into(),
            ControlError::Explained(explanation) => Self::from(&**explanation),
            ControlError::NoAnswer {
                tried,
                waited_ms,
                last,
                in_doubt,
            } => {
                let doubt = if *in_doubt { IN_DOUBT } else { "" };
                ErrorKind::Unavailable
                    .error(format!(
                        "no member answered within {waited_ms} ms ({last}){doubt}"
                    ))
                    .step(NextStep::CheckQuorum {
                        tried: Some(tried.clone()),
                    })
            }
            ControlError::Denied { .. } => Self::denied(error.to_string()),
            ControlError::BadAnswer { .. } => ErrorKind::Failed
                .error(error.to_string())
                .next("check that all members run the same version of md99"),
        }
    }

    /// Converts the control plane's error for a request about snapshots, which has no size to
    /// lower.
    pub(super) fn of_snapshots(error: &ControlError) -> Self {
        let mut converted = Self::of_control(error);
        if let Some(NextStep::FreeSpace { can_shrink }) = &mut converted.step {
            *can_shrink = false;
        }
        converted
    }

    /// A daemon has refused the caller's identity.
    pub(super) fn denied(message: String) -> Self {
        ErrorKind::Denied
            .error(message)
            .because(RefusalCode::Denied)
            .step(NextStep::UseAdminIdentity)
    }

    /// The request is malformed, so it was not sent.
    pub(super) fn usage(refusal: Refused) -> Self {
        Self {
            kind: ErrorKind::Usage,
            ..refusal.into()
        }
    }
}

/// Refuses a feature that the cluster's level does not allow. An older member would ignore it, or
/// not answer at all.
pub(super) fn require_level(view: &ClusterView, needed: FeatureLevel, feature: &str) -> Result {
    Ok(view.feature_level.check_feature(needed, feature)?)
}

/// The kind follows from the refusal's variant, unless the code contradicts it.
fn kind_of(explanation: &Explanation) -> ErrorKind {
    match (explanation.code, &explanation.refusal) {
        (RefusalCode::NotFound, _) => ErrorKind::NotFound,
        (RefusalCode::AlreadyExists | RefusalCode::AdminExists, _) => ErrorKind::AlreadyExists,
        (RefusalCode::InUse | RefusalCode::HoldsReplicas | RefusalCode::AlreadyGranted, _) => {
            ErrorKind::InUse
        }
        (RefusalCode::TlsMode, _) => ErrorKind::WrongState,
        (RefusalCode::Denied | RefusalCode::TokenDenied, _) => ErrorKind::Denied,
        (RefusalCode::UpgradeNeeded, _) => ErrorKind::NeedsUpgrade,
        (RefusalCode::HasSnapshots, _) => ErrorKind::NeedsConfirmation,
        (_, Refusal::NotFound { .. }) => ErrorKind::NotFound,
        (_, Refusal::AlreadyExists { .. }) => ErrorKind::AlreadyExists,
        (_, Refusal::InUse { .. }) => ErrorKind::InUse,
        (_, Refusal::TooFewNodes { .. } | Refusal::NoSpace { .. }) => ErrorKind::NoSpace,
        (_, Refusal::NotLeader { .. } | Refusal::Unavailable { .. } | Refusal::Rejudge { .. }) => {
            ErrorKind::Unavailable
        }
        (_, Refusal::Superseded { .. } | Refusal::SetChanged { .. }) => ErrorKind::WrongState,
        (_, Refusal::WrongState { .. } | Refusal::Forgotten { .. }) => ErrorKind::WrongState,
        (_, Refusal::Invalid { .. } | Refusal::OtherCluster { .. }) => ErrorKind::Invalid,
    }
}

impl From<&Explanation> for Error {
    fn from(explanation: &Explanation) -> Self {
        let message = match &explanation.refusal {
            Refusal::NoSpace {
                place,
                wanted,
                available,
            } if explanation.bare_cause.is_none() => {
                format!(
                    "{place} has {} left, and {} are needed there",
                    size::show(*available),
                    size::show(*wanted)
                )
            }
            _ => explanation.cause(),
        };
        Self {
            step: explanation.step.clone(),
            ..kind_of(explanation)
                .error(message)
                .because(explanation.code)
        }
    }
}

impl From<Refused> for Error {
    fn from(refused: Refused) -> Self {
        Self::from(&refused.explain())
    }
}

impl From<&Refusal> for Error {
    fn from(refusal: &Refusal) -> Self {
        Self::from(&Explanation::recognise(refusal.clone()))
    }
}

impl From<KeyError> for Error {
    fn from(error: KeyError) -> Self {
        let kind = if matches!(error, KeyError::Wrong(_)) {
            ErrorKind::Denied
        } else {
            ErrorKind::Failed
        };
        kind.error(error.to_string())
    }
}

/// Leaves out the step, which only an interface can word.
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
