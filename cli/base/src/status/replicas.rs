//! A replica's state, and why it is not in sync.

use client_admin::admin::state::pool_problems;
use proto_cluster::cluster::*;

use super::finding::Origin;
use super::{advice, member_state, name, network};

/// A replica's state, combined from raft and the owner's report. The owner learns first that a
/// replica is failing, and raft that it left the in-sync set, so the worse of the two applies. Raft
/// also learns first that it has entered the set.
pub(super) enum Standing<'a> {
    Failed(&'a str),
    Creating,
    /// Created, but no in-sync set is committed yet.
    Ready,
    /// In the committed set. `true` if the owner's report confirms it.
    InSync(bool),
    /// Not in the committed set, and the owner has reported no reason.
    NotInSync,
    Joining(&'a ReplicaReport),
    Missing(&'a ReplicaReport),
    Refused(&'a ReplicaReport),
}

pub(super) fn standing<'a>(
    mirror: &'a MirrorInfo,
    replica: &'a ReplicaInfo,
    session: Option<&'a SessionStatus>,
) -> Standing<'a> {
    if let Some(failure) = &replica.failure {
        return Standing::Failed(failure);
    }
    if !replica.ready {
        return Standing::Creating;
    }
    let reported = session.and_then(|session| {
        session
            .report
            .mirrors
            .iter()
            .find(|known| known.mirror == mirror.id)
    });
    let report = reported.and_then(|reported| {
        let report = reported
            .replicas
            .iter()
            .find(|known| known.replica == replica.id)?;
        // A replica that joins is outside the set, which dates an older gateway's report too.
        let is_outdated = reported
            .set_version
            .map_or(report.condition == ReplicaCondition::Joining, |version| {
                version < mirror.in_sync.version
            });
        let has_entered = is_outdated
            && report.condition != ReplicaCondition::InSync
            && mirror.is_in_sync(replica.id);
        (!has_entered).then_some(report)
    });
    match report.map(|report| (report.condition, report)) {
        Some((ReplicaCondition::Joining, report)) => return Standing::Joining(report),
        Some((ReplicaCondition::Missing, report)) => return Standing::Missing(report),
        Some((ReplicaCondition::Refused, report)) => return Standing::Refused(report),
        Some((ReplicaCondition::InSync, _)) | None => {}
    }
    match mirror.in_sync.version.0 {
        0 => Standing::Ready,
        _ if mirror.in_sync.members.contains(&replica.id) => Standing::InSync(report.is_some()),
        _ => Standing::NotInSync,
    }
}

impl<'a> Standing<'a> {
    /// How a finding describes the state, unless it is a healthy one.
    pub(super) fn trouble(&self) -> Option<&'static str> {
        match self {
            Self::Failed(_) => Some("not created"),
            Self::Joining(_) => Some("resynchronising"),
            Self::Missing(_) => Some("missing"),
            Self::Refused(_) => Some("refused"),
            Self::NotInSync => Some("not in sync"),
            Self::Creating | Self::Ready | Self::InSync(_) => None,
        }
    }

    /// Whether the replica looks sound only because no owner has tried to reach its node.
    pub(super) fn is_absent(&self, status: &ClusterStatus, replica: &ReplicaInfo) -> bool {
        matches!(self, Self::InSync(false) | Self::Ready)
            && !status.is_leader_new()
            && member_state(status, replica.node).0 == "down"
    }

    /// The reason that the owner or the node gave. Its text may be empty.
    fn reason(&self) -> Reason {
        match *self {
            Self::Failed(failure) => Reason {
                code: ReasonCode::ReplicaNotCreated,
                ..failure.to_owned().into()
            },
            Self::Joining(report) | Self::Missing(report) | Self::Refused(report) => {
                Reason::new(report.code.unwrap_or(ReasonCode::Other), &report.reason)
            }
            _ => Reason::new(ReasonCode::Other, ""),
        }
    }
}

/// Why a replica is not in sync, and the member, pool or link that has its own finding for that. The
/// owner sees only that requests fail, so the leader's view of the node and the node's view of its
/// pool come first.
pub(super) fn cause(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    replica: &ReplicaInfo,
    standing: &Standing<'_>,
) -> (Reason, Option<Origin>) {
    let view = &status.view;
    let reported = standing.reason();
    let node = name(view, replica.node);
    let show = format!("`cluster show-volume {}`", volume.name);
    let Some(member) = view.member(replica.node) else {
        let removed = Reason::new(ReasonCode::MemberRemoved, format!("{node} was removed"));
        return (
            removed.with_next(format!("wait; {show} shows the rebuild")),
            None,
        );
    };
    if member_state(status, member.id).0 == "down" {
        let down = Reason::new(ReasonCode::MemberDown, format!("{node} is down"));
        return (
            down.with_next(advice::start_member(view, member.id)),
            Some(network::origin_of_absence(status, member.id)),
        );
    }
    if reported.code == ReasonCode::MemberFlapping {
        let next = format!(
            "find out why {node} stalls; `cluster maintenance {node} on` readmits it at once, and `off` follows the resync"
        );
        return (reported.with_next(next), None);
    }
    if let (Some(gateway), ReasonCode::ConnectionLost | ReasonCode::NotReached) =
        (volume.session.owner(), reported.code)
    {
        let cut = Reason::new(
            reported.code,
            format!(
                "{gateway} has no connection to {node} at {}",
                member.data_addr
            ),
        );
        return (
            cut.with_next(format!(
                "check the route and the firewall, and {}",
                advice::gateway_log(view, gateway)
            )),
            network::origin_of_cut(status, gateway, &member.into()),
        );
    }
    let pool = view
        .pools
        .iter()
        .find(|pool| pool.node == member.id && pool.name == replica.pool);
    if let Some(problem) = pool.and_then(|pool| pool_problems(view, pool).into_iter().next()) {
        let next = format!("repair that pool as `cluster show-node {node}` says");
        return (
            problem.with_next(next),
            Some(Origin::Pool(member.id, replica.pool.clone())),
        );
    }
    let progress = format!("wait; {show} shows the progress");
    let (code, cause, next) = match standing {
        Standing::Joining(_)
            if volume
                .mirrors
                .iter()
                .any(|mirror| mirror.added() == Some(replica)) =>
        {
            (
                ReasonCode::Resyncing,
                format!("{node} is receiving new replicas"),
                progress,
            )
        }
        Standing::Joining(_) => (
            ReasonCode::Resyncing,
            format!("{node} missed writes"),
            progress,
        ),
        Standing::NotInSync if volume.session.owner().is_none() => (
            ReasonCode::ReplicaStale,
            format!(
                "{node} missed writes, and no gateway has opened the volume to resynchronise it"
            ),
            format!("wait, or run `cluster export-volume {}`", volume.name),
        ),
        Standing::NotInSync => (
            ReasonCode::ReplicaStale,
            format!("the owner evicted {node}"),
            format!("{show} shows why"),
        ),
        _ if reported.code == ReasonCode::ReplicaOldLayout => {
            let next = format!(
                "wait for its replacement, which needs room in a pool; {show} shows the progress"
            );
            (
                reported.code,
                format!("the replica on {node} {}", reported.cause),
                next,
            )
        }
        _ if reported.code == ReasonCode::MirrorOpening => (
            reported.code,
            format!("{node}: {}", reported.cause),
            format!("{node} answers; {show} shows what the mirror waits for"),
        ),
        _ if reported.code == ReasonCode::RequestTimedOut => (
            reported.code,
            format!("requests to {node} timed out"),
            advice::check_disk(view, member.id),
        ),
        _ => {
            let next = reported
                .next
                .unwrap_or_else(|| advice::node_log(view, member.id));
            (reported.code, format!("{node}: {}", reported.cause), next)
        }
    };
    (Reason::new(code, cause).with_next(next), None)
}
