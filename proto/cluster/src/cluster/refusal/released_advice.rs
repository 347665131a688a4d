//! The advice with which the sentences of released refusals end.
//!
//! Raft stores these sentences, and older programs print them, so they cannot change. Add nothing
//! here: a new refusal has only its step, which each interface words.

use proto_base::limits::MAX_REPLICAS;

use super::*;
use crate::cluster::{Principal, short_id};

/// The text that follows the cause and `; `.
pub(super) fn released_advice(refused: &Refused) -> Option<String> {
    Some(match refused {
Refused::Volume { name, state: VolumeIs::Protected } => format!("`cluster set-volume {name} --protect off` lifts that"),
Refused::Volume { state: VolumeIs::Importing, .. } => "finish or repeat it".to_owned(),
Refused::Volume { state: VolumeIs::ChangingLayers, .. } | Refused::Volume { state: VolumeIs::SnapshottingOrVerifying, .. } => "try again shortly".to_owned(),
Refused::Volume { state: VolumeIs::RestoredByJob { job }, .. } | Refused::Snapshot { state: SnapshotIs::ReadByJob { job }, .. } => format!("wait, or run `cluster cancel-job {}`", short_id(*job)),
Refused::Volume { state: VolumeIs::RestoredLive { .. }, .. } => "`cluster flatten-volume` waits for the end".to_owned(),
Refused::Volume { state: VolumeIs::Standby, .. } => "`cluster promote-volume` makes it usable".to_owned(),
Refused::Volume { state: VolumeIs::Demoting, .. } => "finish with `cluster demote-volume`, or undo that with `cluster promote-volume --force`".to_owned(),
Refused::Snapshot { state: SnapshotIs::Pending, .. } => "try again when it is complete".to_owned(),
Refused::Snapshot { state: SnapshotIs::Damaged, .. } => "choose another snapshot".to_owned(),
Refused::Repository { state: RepositoryIs::UsedByJob { .. }, .. } => "wait for it, or run `cluster cancel-job`".to_owned(),
Refused::Repository { state: RepositoryIs::Scheduled { .. }, .. } => "change that with `cluster set-schedule`".to_owned(),
Refused::Limit(OverLimit::Members { .. }) => "remove one with `cluster remove-node`".to_owned(),
Refused::Limit(OverLimit::HealingJobs { .. }) => "wait for some to finish".to_owned(),
Refused::Limit(OverLimit::Admins { .. }) => "revoke some with `cluster revoke-admin`".to_owned(),
Refused::Limit(OverLimit::JoinTokens { .. }) => "revoke some with `cluster revoke-token`".to_owned(),
Refused::Limit(OverLimit::ApiTokens { .. }) | Refused::Limit(OverLimit::AccessEntries { .. }) | Refused::Limit(OverLimit::AllAccessEntries { .. }) => "revoke one first".to_owned(),
Refused::Limit(OverLimit::Mirrors { .. }) => "use fewer stripes".to_owned(),
Refused::Limit(OverLimit::Snapshots { .. }) | Refused::Limit(OverLimit::AllSnapshots { .. }) => "delete some first".to_owned(),
Refused::Limit(OverLimit::SnapshotLabels { .. }) => "delete some labelled snapshots first".to_owned(),
Refused::Limit(OverLimit::Catalogue { .. }) => "delete some of its snapshots".to_owned(),
Refused::Limit(OverLimit::Origins { volume, .. }) => format!("run `cluster flatten-volume {volume}` first"),
Refused::Limit(OverLimit::BackupJobs { .. }) => "wait, or cancel some".to_owned(),
Refused::Value(BadValue::FileMirrorSize { .. }) => "use more --stripes".to_owned(),
Refused::Value(BadValue::KeepsNothing) => "give --keep-last, --keep-hourly, --keep-daily or --keep-weekly".to_owned(),
Refused::ApiToken { fault: ApiTokenFault::OwnsVolumes, .. } => "`cluster give-volume` changes their owner".to_owned(),
Refused::JoinToken(JoinTokenFault::Unknown) | Refused::JoinToken(JoinTokenFault::Unusable { .. }) => "get a new one with `cluster create-token`".to_owned(),
Refused::JoinToken(JoinTokenFault::NotFor { principal }) => format!("get one with `cluster create-token{}`", token_options(principal)),
Refused::Security(SecurityRefusal::TokenWithoutTls) => "turn it on with `cluster enable-tls`".to_owned(),
Refused::Security(SecurityRefusal::UnknownJoinToken { .. }) => "`cluster list-tokens` lists them".to_owned(),
Refused::Security(SecurityRefusal::ClockSkew { .. }) => "correct the clock, for example with `timedatectl set-ntp true`".to_owned(),
Refused::Security(SecurityRefusal::UnknownAdmin { .. }) => "`cluster list-admins` lists them".to_owned(),
Refused::Security(SecurityRefusal::LastAdmin { .. }) => "add another with `cluster create-admin`".to_owned(),
Refused::Security(SecurityRefusal::AdminExists { .. }) => "choose another, or free it with `cluster revoke-admin`".to_owned(),
Refused::Security(SecurityRefusal::Removed { .. }) | Refused::Security(SecurityRefusal::InstallationReplaced) => "empty its directory, then join with a new token".to_owned(),
Refused::Member(MemberRefusal::LastNode { .. }) => "join another one first".to_owned(),
Refused::Member(MemberRefusal::HoldsReplicas { node, pool, .. }) => format!("move them with `cluster {}`", drain_verb(node, pool.as_deref())),
Refused::Member(MemberRefusal::InMaintenance { node }) => format!("run `cluster maintenance {node} off` first"),
Refused::Member(MemberRefusal::Down { .. }) => "start it first".to_owned(),
Refused::Member(MemberRefusal::PoolExists { .. }) => "choose another with --name".to_owned(),
Refused::Mirror { mirror, why: NoPlace::NoNode { .. } } => format!("add a node, or lower the count with `cluster set-volume {} --replicas N`", mirror.volume),
Refused::Mirror { why: NoPlace::TooFewNodes { .. }, .. } => "add a node".to_owned(),
Refused::Mirror { why: NoPlace::NodeFull { node, .. }, .. } => format!("see `cluster show-node {node}`"),
Refused::Mirror { mirror, why: NoPlace::MostReplicas } => format!("run `cluster set-volume {} --replicas {}` first", mirror.volume, MAX_REPLICAS - 1),
Refused::TooOld(TooOld::Cluster { .. }) | Refused::TooOld(TooOld::ForEvents) | Refused::TooOld(TooOld::ForSnapshots) => "upgrade every member, then run `cluster finish-upgrade`".to_owned(),
Refused::TooOld(TooOld::Gateway { gateway, .. }) | Refused::TooOld(TooOld::GatewayForSnapshots { gateway, .. }) => format!("upgrade {gateway}, or export the volume through another gateway"),
Refused::Conflict(Conflict::HasSnapshots { .. }) => "add --with-snapshots to delete the volume with all of its snapshots".to_owned(),
Refused::Conflict(Conflict::KeySlotsChanged) => "repeat this one".to_owned(),
_ => return None,
    })
}

/// The options of `create-token` for a token that admits `principal`.
fn token_options(principal: &Principal) -> &'static str {
    match principal {
        Principal::Node(_) => "",
        Principal::Witness(_) | Principal::Gateway(_) => " --role client",
        Principal::Admin(_) => " --admin",
    }
}

fn drain_verb(node: &str, pool: Option<&str>) -> String {
    match pool {
        Some(pool) => format!("drain-pool {node} {pool}"),
        None => format!("drain-node {node}"),
    }
}
