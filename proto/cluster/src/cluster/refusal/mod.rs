//! Why the control plane refuses a request.
//!
//! A check returns a variant of [`Refused`] with the facts. Its code, its sentence and its next
//! step follow from that variant, in the file of its kind. To add a refusal, add a variant there.
//!
//! Raft stores the sentence, and members of different versions must hold identical state. Never
//! reword a released refusal. Its code and its step are not stored, and may change.

mod code;
mod conflicts;
mod disks;
mod explanation;
mod growth;
mod limits;
mod malformed;
mod members;
mod not_ready;
mod placement;
mod released_advice;
mod security;
mod states;
#[cfg(test)]
mod tests;
mod tokens;
mod values;
mod versions;

use std::fmt;

use uuid::Uuid;

pub use self::code::RefusalCode;
pub use self::conflicts::Conflict;
pub use self::disks::DiskRefusal;
pub use self::explanation::Explanation;
pub use self::growth::{NoGrowth, NoMove};
pub use self::limits::{OverLimit, SharedCount};
pub use self::malformed::Malformed;
pub use self::members::MemberRefusal;
pub use self::not_ready::NotReady;
pub use self::placement::{MirrorName, NeededRoom, NoPlace};
use self::released_advice::released_advice;
pub use self::security::SecurityRefusal;
pub use self::states::{JobIs, RepositoryIs, SnapshotIs, VolumeIs};
pub use self::tokens::{ApiTokenFault, JoinTokenFault, TokenDenial};
pub(super) use self::tokens::{DENIAL, denied};
pub use self::values::BadValue;
pub use self::versions::TooOld;
use super::{ObjectKind, Refusal};
use crate::check::BadMessage;

/// Why a request was refused. It is displayed as the sentence that raft stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refused {
    /// A case that the released [`Refusal`] describes with fields of its own, such as `NotFound` or
    /// `NotLeader`.
    General(Refusal),
    Volume {
        name: String,
        state: VolumeIs,
    },
    /// `name` is `VOLUME@SNAPSHOT`.
    Snapshot {
        name: String,
        state: SnapshotIs,
    },
    Job {
        id: Uuid,
        state: JobIs,
    },
    Repository {
        name: String,
        state: RepositoryIs,
    },
    ApiToken {
        name: String,
        fault: ApiTokenFault,
    },
    Mirror {
        mirror: MirrorName,
        why: NoPlace,
    },
    Growth(Box<NoGrowth>),
    Limit(OverLimit),
    Value(BadValue),
    Malformed(Malformed),
    NotReady(NotReady),
    Token(TokenDenial),
    JoinToken(JoinTokenFault),
    Security(SecurityRefusal),
    Member(MemberRefusal),
    Disk(DiskRefusal),
    TooOld(TooOld),
    Conflict(Conflict),
    /// Another process has worded it, and may run another release.
    Received(Box<Explanation>),
}

impl Refused {
    pub fn not_found(kind: ObjectKind, name: impl ToString) -> Self {
        Self::General(Refusal::not_found(kind, name))
    }

    pub fn volume(name: &str, state: VolumeIs) -> Self {
        Self::Volume {
            name: name.to_owned(),
            state,
        }
    }

    /// Puts the refusal into words.
    pub fn explain(&self) -> Explanation {
        let mut explanation = match self.clone() {
            Self::General(refusal) => Explanation::of(refusal),
            Self::Volume { name, state } => state.explain(&name),
            Self::Snapshot { name, state } => state.explain(&name),
            Self::Job { id, state } => state.explain(id),
            Self::Repository { name, state } => state.explain(&name),
            Self::ApiToken { name, fault } => fault.explain(&name),
            Self::Mirror { mirror, why } => why.explain(mirror),
            Self::Growth(why) => why.explain(),
            Self::Limit(why) => why.explain(),
            Self::Value(why) => why.explain(),
            Self::Malformed(why) => why.explain(),
            Self::NotReady(why) => why.explain(),
            Self::Token(why) => why.explain(),
            Self::JoinToken(why) => why.explain(),
            Self::Security(why) => why.explain(),
            Self::Member(why) => why.explain(),
            Self::Disk(why) => why.explain(),
            Self::TooOld(why) => why.explain(),
            Self::Conflict(why) => why.explain(),
            Self::Received(explanation) => *explanation,
        };
        if let Some(advice) = released_advice(self) {
            explanation.append(&advice);
        }
        explanation
    }

    /// The released form, which raft stores.
    pub fn stored(&self) -> Refusal {
        self.explain().refusal
    }
}

/// Lets `?` and `into` make a [`Refused`] of each kind.
macro_rules! kinds {
    ($($variant:ident($kind:ty)),* $(,)?) => {$(
        impl From<$kind> for Refused {
            fn from(why: $kind) -> Self {
                Self::$variant(why)
            }
        }
    )*};
}

kinds! {
    General(Refusal),
    Limit(OverLimit),
    Value(BadValue),
    Malformed(Malformed),
    NotReady(NotReady),
    Token(TokenDenial),
    JoinToken(JoinTokenFault),
    Security(SecurityRefusal),
    Member(MemberRefusal),
    Disk(DiskRefusal),
    TooOld(TooOld),
    Conflict(Conflict),
}

impl From<BadMessage> for Refused {
    fn from(bad: BadMessage) -> Self {
        Malformed::Field(bad).into()
    }
}

impl From<Explanation> for Refused {
    fn from(explanation: Explanation) -> Self {
        Self::Received(Box::new(explanation))
    }
}

impl From<Refused> for Refusal {
    fn from(refused: Refused) -> Self {
        refused.stored()
    }
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.stored().fmt(f)
    }
}

impl std::error::Error for Refused {}
