//! The codes by which programs tell refusals apart.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::cluster::events::words;

words! {
    /// Why a request was refused. A released code keeps its name and meaning. `docs/reasons.md`
    /// describes each.
    RefusalCode {
        Invalid = "invalid",
        NotFound = "not-found",
        AlreadyExists = "already-exists",
        InUse = "in-use",
        WrongState = "wrong-state",
        Busy = "busy",
        Outdated = "outdated",
        Unavailable = "unavailable",
        OtherCluster = "other-cluster",
        UpgradeNeeded = "upgrade-needed",

        // Space and counts.
        NoSpace = "no-space",
        TooFewNodes = "too-few-nodes",
        NoTarget = "no-target",
        QuotaExceeded = "quota-exceeded",
        LimitReached = "limit-reached",

        // Members and identities.
        NodeUnusable = "node-unusable",
        HoldsReplicas = "holds-replicas",
        PoolOwned = "pool-owned",
        LastOne = "last-one",
        Removed = "removed",
        Denied = "denied",
        TokenDenied = "token-denied",
        JoinTokenRejected = "join-token-rejected",
        AdminExists = "admin-exists",
        TlsMode = "tls-mode",
        ClockSkew = "clock-skew",

        // Volumes, snapshots and backups.
        AlreadyGranted = "already-granted",
        HasSnapshots = "has-snapshots",
        Protected = "protected",
        SnapshotLocked = "snapshot-locked",
        SnapshotDamaged = "snapshot-damaged",
        BackupLocked = "backup-locked",
        StillNeeded = "still-needed",
        Incomplete = "incomplete",
        Standby = "standby",

        /// A code of a later release.
        #[serde(other)]
        Other = "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_describes_every_code() {
        let manual = include_str!("../../../../../docs/reasons.md");
        let (_, section) = manual.split_once("## Refused requests").unwrap();
        let missing = RefusalCode::WORDS
            .iter()
            .filter(|code| !section.contains(&format!("`{code}`")));
        assert_eq!(missing.collect::<Vec<_>>(), Vec::<&&str>::new());
    }
}
