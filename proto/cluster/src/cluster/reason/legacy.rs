//! Recognises the sentences of md99 0.1.0 and 0.3.0, which send no codes. No other module interprets a sentence.
//!
//! A leader of those releases also drops the codes that it relays, and a cluster below feature level 4 stores none.

use super::ReasonCode::{self, *};
use super::{NEXT, Reason};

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

impl ReasonCode {
    /// The code of a cause that an older daemon has worded.
    #[doc(hidden)]
    pub fn recognise(cause: &str) -> Self {
        let matches = |pattern: &str| match pattern.split_once('*') {
            Some((start, later)) => cause.strip_prefix(start).is_some_and(|rest| rest.contains(later)),
            None => cause.starts_with(pattern),
        };
        CAUSES.iter().find(|(pattern, _)| matches(pattern)).map_or(Other, |(_, code)| *code)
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
    /// Whether the reason says what to do. Older daemons word some remedies as a command within the cause.
    #[doc(hidden)]
    pub fn has_remedy(&self) -> bool {
        self.next.is_some() || self.cause.contains('`')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sentences_of_both_releases_are_recognised() {
        for (sentence, code) in [
            ("for replica 7 on node 3 (no answer in time)", CannotAttach),
            ("cannot attach to replica 7 on node 3 (connection lost)", CannotAttach),
            ("no answer in time", RequestTimedOut),
            ("3 regions wait for replica 7 or recover-volume --force", RegionsBlocked),
            ("writes wait: 1 replicas in sync, 2 wanted", TooFewInSync),
            ("writes fail: every in-sync replica of a mirror is out of space; next: free space", OutOfSpace),
            ("its partner gw-b has no link to the owner; next: see gw-b's log", PartnerUnlinked),
            ("its file system is nearly full, and its replicas can still grow", PoolNearlyFull),
            ("its disk is not mounted; next: check whether it is full", PoolNotMounted),
            ("thin pool vg/thin is full, and replicas that need space have left", PoolFull),
            ("something else", Other),
        ] {
            let reason = Reason::from(sentence.to_owned());
            assert_eq!((reason.code, reason.to_string().as_str()), (code, sentence));
            assert!(!reason.cause.contains(NEXT));
        }
    }
}
