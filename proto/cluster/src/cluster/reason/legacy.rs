//! Recognises the sentences of earlier releases, which send no codes. No other module interprets a
//! sentence.
//!
//! Reports have codes since md99 0.4.0. A leader of 0.1.0 or 0.3.0 drops the codes that it relays,
//! and a cluster below feature level 4 stores none. Raft never stores the code of a refusal.

use super::ReasonCode::{self, *};
use super::{NEXT, Reason};
use crate::cluster::refusal::{DENIAL, denied};
use crate::cluster::{
    ClusterEvent, EventKind, Explanation, NextStep, Objects, Refusal, RefusalCode as Code,
};

/// How each known cause begins. `*` stands for any text, and the first match counts.
const CAUSES: &[(&str, ReasonCode)] = &[
    ("cannot attach to replica ", CannotAttach),
    ("for replica ", CannotAttach),
    ("replicas are still attaching", MirrorOpening),
    ("for its replicas' answers", MirrorOpening),
    ("it waits for its mirror to open", MirrorOpening),
    ("replaying unflushed writes", Replaying),
    ("writes that every replica's cache has lost", Replaying),
    ("writes wait for the in-sync set", SetChanging),
    ("* regions wait for replica ", RegionsBlocked),
    ("writes need ", TooFewInSync),
    ("writes wait: ", TooFewInSync),
    ("not reached yet", NotReached),
    ("connection lost", ConnectionLost),
    ("request timed out", RequestTimedOut),
    ("no answer in time", RequestTimedOut),
    ("its owner's lease renewals", LeaseLate),
    ("the gateway's thread", ThreadStalled),
    ("writes fail: * out of space", OutOfSpace),
    ("writes fail: ", WritesFailing),
    ("reads fail: ", ReadsFailing),
    ("its partner ", PartnerUnlinked),
    ("hosts at * share the initiator name", InitiatorNameShared),
    ("* cannot take the floating address", FloatingAddressFailed),
    ("* lacks its key", KeyMissing),
    ("* cannot unlock it with the key", KeyRejected),
    ("the cluster's metadata disagrees", KeyMismatch),
    ("*'s configuration has a key for it", KeyUnexpected),
    ("its * is nearly full", PoolNearlyFull),
    ("thin pool * has used ", PoolNearlyFull),
    ("its * is full", PoolFull),
    ("thin pool * is full", PoolFull),
    ("its disk is not mounted", PoolNotMounted),
    ("its file system is read-only", PoolReadOnly),
    ("its disk fails", DiskFailing),
    ("physical volume * is missing", DiskMissing),
];

/// Makes a step from the texts that a pattern's wildcards stand for.
type StepOf = fn(&[&str]) -> Option<NextStep>;

/// How each known refusal begins, like [`CAUSES`]. If a pattern has `;` and a step, the step
/// replaces what follows.
const REFUSALS: &[(&str, Code, StepOf)] = &[
    (
        "*feature level *; upgrade every member",
        Code::UpgradeNeeded,
        |_| Some(NextStep::FinishUpgrade),
    ),
    (
        "volume *feature level *; upgrade *, or export",
        Code::UpgradeNeeded,
        |it| {
            Some(NextStep::UpgradeGateway {
                gateway: it[2].into(),
            })
        },
    ),
    (
        "cannot raise the feature level",
        Code::UpgradeNeeded,
        |_| Some(NextStep::FinishUpgrade),
    ),
    ("gateway: * is to serve volume", Code::InUse, |_| {
        Some(NextStep::MoveExports)
    }),
    (
        "cannot remove *: it holds replicas of",
        Code::HoldsReplicas,
        |_| None,
    ),
    (
        "token: this cluster does not use TLS;",
        Code::TlsMode,
        |_| Some(NextStep::EnableTls),
    ),
    ("token: there is no *;", Code::NotFound, |_| {
        Some(NextStep::list(Objects::JoinTokens))
    }),
    (
        "admin *: there is no such identity;",
        Code::NotFound,
        |_| Some(NextStep::list(Objects::Admins)),
    ),
    ("admin *: the name is taken", Code::AdminExists, |_| None),
    ("the quota of API token * has", Code::QuotaExceeded, |it| {
        Some(NextStep::RaiseQuota {
            token: it[0].into(),
        })
    }),
    (
        "snapshot * is locked *can only be extended",
        Code::SnapshotLocked,
        |_| None,
    ),
    ("snapshot * is locked ", Code::SnapshotLocked, |_| {
        Some(NextStep::AwaitLock)
    }),
    (
        "volume * is already granted to",
        Code::AlreadyGranted,
        |_| None,
    ),
    ("volume * is a standby;", Code::Standby, |it| {
        Some(NextStep::Promote {
            volume: it[0].into(),
        })
    }),
    (
        "volume *: has *; add --with-snapshots",
        Code::HasSnapshots,
        |it| {
            Some(NextStep::DeleteWithSnapshots {
                volume: it[0].into(),
            })
        },
    ),
    (
        "mirror * of volume *: needs another running node*;",
        Code::NoTarget,
        |it| {
            Some(NextStep::MakeRoom {
                volume: it[1].into(),
            })
        },
    ),
];

/// The texts that the wildcards stand for, if `sentence` begins like `pattern`.
fn wildcards<'a>(pattern: &str, sentence: &'a str) -> Option<Vec<&'a str>> {
    let mut literals = pattern.split('*');
    let mut rest = sentence.strip_prefix(literals.next()?)?;
    let mut texts = Vec::new();
    for literal in literals {
        let (text, after) = rest.split_once(literal)?;
        texts.push(text);
        rest = after;
    }
    Some(texts)
}

impl Explanation {
    /// Reads a refusal that came without a code: from an older member, or from the replies that
    /// raft remembers.
    pub fn recognise(refusal: Refusal) -> Self {
        if let Refusal::Invalid { what, why } = &refusal
            && what == DENIAL
        {
            return denied(why);
        }
        let sentence = refusal.to_string();
        for (pattern, code, step_of) in REFUSALS {
            let Some(texts) = wildcards(pattern, &sentence) else {
                continue;
            };
            let step = step_of(&texts);
            let parts = if step.is_some() && pattern.contains(';') {
                sentence.split_once("; ")
            } else {
                None
            };
            return Self {
                refusal,
                code: *code,
                step,
                bare_cause: parts.map(|(cause, _)| cause.to_owned()),
            };
        }
        Self::of(refusal)
    }
}

impl ReasonCode {
    /// The code of a cause that an older daemon has worded.
    #[doc(hidden)]
    pub fn recognise(cause: &str) -> Self {
        CAUSES
            .iter()
            .find(|(pattern, _)| wildcards(pattern, cause).is_some())
            .map_or(Other, |(_, code)| *code)
    }
}

/// Reads a sentence that came without a code.
impl From<String> for Reason {
    fn from(sentence: String) -> Self {
        match sentence.rsplit_once(NEXT) {
            Some((cause, next)) => Self::new(ReasonCode::recognise(cause), cause).with_next(next),
            None => Self::new(ReasonCode::recognise(&sentence), sentence),
        }
    }
}

impl Reason {
    /// Whether the reason says what to do. Older daemons word some remedies as a command within the
    /// cause.
    #[doc(hidden)]
    pub fn has_remedy(&self) -> bool {
        self.next.is_some() || self.cause.contains('`')
    }
}

/// Whether the event records that a volume got the name in [`ClusterEvent::volume`]. Below feature
/// level 5, this sentence is the only record of a rename.
pub fn is_rename(event: &ClusterEvent) -> bool {
    event.kind == EventKind::Command && event.message.starts_with("renamed volume ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{Refused, TokenDenial, TooOld};
    use crate::level::{FeatureLevel, Software};

    #[test]
    fn sentences_of_both_releases_are_recognised() {
        for (sentence, code) in [
            ("for replica 7 on node 3 (no answer in time)", CannotAttach),
            (
                "cannot attach to replica 7 on node 3 (connection lost)",
                CannotAttach,
            ),
            ("no answer in time", RequestTimedOut),
            (
                "3 regions wait for replica 7 or recover-volume --force",
                RegionsBlocked,
            ),
            ("writes wait: 1 replicas in sync, 2 wanted", TooFewInSync),
            (
                "writes fail: every in-sync replica of a mirror is out of space; next: free space",
                OutOfSpace,
            ),
            (
                "its partner gw-b has no link to the owner; next: see gw-b's log",
                PartnerUnlinked,
            ),
            (
                "its file system is nearly full, and its replicas can still grow",
                PoolNearlyFull,
            ),
            (
                "its disk is not mounted; next: check whether it is full",
                PoolNotMounted,
            ),
            (
                "thin pool vg/thin is full, and replicas that need space have left",
                PoolFull,
            ),
            ("something else", Other),
        ] {
            let reason = Reason::from(sentence.to_owned());
            assert_eq!((reason.code, reason.to_string().as_str()), (code, sentence));
            assert!(!reason.cause.contains(NEXT));
        }
    }

    #[test]
    fn refusals_without_a_code_are_recognised() {
        let cluster = TooOld::Cluster {
            feature: "this request".into(),
            needed: FeatureLevel(3),
            level: FeatureLevel(1),
        };
        let gateway = TooOld::Gateway {
            volume: "db".into(),
            gateway: "a".into(),
            needed: FeatureLevel(4),
            software: Software::unreported(),
        };
        for refused in [
            Refused::from(cluster),
            gateway.into(),
            TokenDenial::Unknown.into(),
        ] {
            assert_eq!(Explanation::recognise(refused.stored()), refused.explain());
        }
        for (what, why, code) in [
            (
                "admin b",
                "the name is taken; choose another, or free it with `cluster revoke-admin`",
                Code::AdminExists,
            ),
            (
                "cannot remove a",
                "it holds replicas of db; move them with `cluster drain-node a`",
                Code::HoldsReplicas,
            ),
            ("gateway", "a is to serve volume db", Code::InUse),
            ("size", "is 0", Code::Invalid),
        ] {
            let explanation = Explanation::recognise(Refusal::invalid(what, why));
            assert_eq!(
                (explanation.code, explanation.cause()),
                (code, format!("{what}: {why}"))
            );
        }
        let quota = Refusal::NoSpace {
            place: "the quota of API token ci".into(),
            wanted: 2,
            available: 1,
        };
        assert_eq!(
            Explanation::recognise(quota).step,
            Some(NextStep::RaiseQuota { token: "ci".into() })
        );
    }
}
