//! A refusal in words, as it travels to the client.

use super::RefusalCode;
use crate::cluster::{NextStep, ObjectKind, Objects, Refusal, is_library_client};

/// The sentence, the code and the next step of a [`Refused`](super::Refused).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The released form. Raft stores nothing else, and older programs read nothing else.
    pub refusal: Refusal,
    pub code: RefusalCode,
    pub step: Option<NextStep>,
    /// The sentence without the advice that `step` replaces, if they differ.
    pub bare_cause: Option<String>,
}

/// A [`Refusal::Invalid`] with this code.
pub(super) fn refuse(code: RefusalCode, what: impl ToString, why: impl ToString) -> Explanation {
    Explanation::new(code, Refusal::invalid(what, why))
}

/// Refuses a value that is malformed or out of range.
pub(super) fn invalid(what: impl ToString, why: impl ToString) -> Explanation {
    refuse(RefusalCode::Invalid, what, why)
}

impl Explanation {
    pub(super) fn new(code: RefusalCode, refusal: Refusal) -> Self {
        Self {
            refusal,
            code,
            step: None,
            bare_cause: None,
        }
    }

    /// A [`Refusal::WrongState`] with this code.
    pub(super) fn state(code: RefusalCode, kind: ObjectKind, name: &str, state: &str) -> Self {
        let refusal = Refusal::WrongState {
            kind,
            name: name.to_owned(),
            state: state.to_owned(),
        };
        Self::new(code, refusal)
    }

    /// Gives a refusal the code and the step that follow from its variant.
    pub(in crate::cluster) fn of(refusal: Refusal) -> Self {
        use {NextStep as Step, RefusalCode as Code};

        let (code, step) = match &refusal {
            Refusal::NotLeader { .. } | Refusal::Unavailable { .. } | Refusal::Rejudge { .. } => {
                (Code::Unavailable, Some(Step::CheckQuorum { tried: None }))
            }
            Refusal::NotFound { kind, .. } => (Code::NotFound, Some(listing(*kind))),
            Refusal::AlreadyExists { .. } => (Code::AlreadyExists, Some(Step::ChooseName)),
            Refusal::InUse { gateway, .. } if is_library_client(gateway) => {
                (Code::InUse, Some(Step::AwaitClose))
            }
            Refusal::InUse {
                volume, gateway, ..
            } => (
                Code::InUse,
                Some(Step::Unexport {
                    volume: volume.clone(),
                    gateway: gateway.clone(),
                }),
            ),
            Refusal::Superseded { .. } | Refusal::SetChanged { .. } | Refusal::Forgotten { .. } => {
                (Code::Outdated, Some(Step::Retry))
            }
            Refusal::TooFewNodes { available: 0, .. } => {
                (Code::TooFewNodes, Some(Step::StartNodes))
            }
            Refusal::TooFewNodes { available, .. } => (
                Code::TooFewNodes,
                Some(Step::AddNodes {
                    replicas: Some(*available),
                }),
            ),
            Refusal::NoSpace { .. } => (Code::NoSpace, Some(Step::FreeSpace { can_shrink: true })),
            Refusal::Invalid { .. } => (Code::Invalid, None),
            Refusal::WrongState { .. } => (Code::WrongState, None),
            Refusal::OtherCluster { .. } => (Code::OtherCluster, Some(Step::CheckClusterFile)),
        };
        Self {
            step,
            ..Self::new(code, refusal)
        }
    }

    pub(super) fn step(self, step: NextStep) -> Self {
        Self {
            step: Some(step),
            ..self
        }
    }

    /// Appends `; ADVICE` to the sentence, and keeps the cause without it.
    pub(super) fn append(&mut self, advice: &str) {
        self.bare_cause = Some(self.cause());
        let (Refusal::Invalid { why: text, .. } | Refusal::WrongState { state: text, .. }) =
            &mut self.refusal
        else {
            unreachable!("only free text takes advice");
        };
        *text = format!("{text}; {advice}");
    }

    /// The object and the cause, to be shown with the step.
    pub fn cause(&self) -> String {
        self.bare_cause
            .clone()
            .unwrap_or_else(|| self.refusal.to_string())
    }
}

fn listing(kind: ObjectKind) -> NextStep {
    NextStep::list(match kind {
        ObjectKind::Volume => Objects::Volumes,
        ObjectKind::Snapshot => Objects::Snapshots,
        ObjectKind::Member | ObjectKind::Pool => Objects::Nodes,
        ObjectKind::Gateway => Objects::Gateways,
        ObjectKind::Repository => Objects::Repositories,
        ObjectKind::Job => Objects::Jobs,
        ObjectKind::Cluster | ObjectKind::Mirror | ObjectKind::Replica => {
            return NextStep::CheckStatus;
        }
    })
}
