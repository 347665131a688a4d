//! A replica's state, and why it is not in sync.

use proto::cluster::*;

use super::report::NEXT;
use super::{advice, member_state, name, pools};

/// A replica's state, combined from raft and the owner's report. The owner learns first that a replica is failing, and
/// raft that it left the in-sync set, so the worse of the two applies.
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
    let reports = session.into_iter().flat_map(|session| &session.report.mirrors);
    let report = reports
        .filter(|known| known.mirror == mirror.id)
        .flat_map(|known| &known.replicas)
        .find(|known| known.replica == replica.id);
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

    /// The reason that the owner or the node gave; may be empty.
    fn reason(&self) -> &'a str {
        match *self {
            Self::Failed(failure) => failure,
            Self::Joining(report) | Self::Missing(report) | Self::Refused(report) => &report.reason,
            _ => "",
        }
    }
}

/// Why a replica is not in sync, and the next step. The owner sees only that requests fail, so the leader's view of the
/// node and the node's view of its pool come first.
pub(super) fn cause(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    replica: &ReplicaInfo,
    standing: &Standing<'_>,
) -> (String, String) {
    let (view, reason) = (&status.view, standing.reason());
    let node = name(view, replica.node);
    if view.member(replica.node).is_none() {
        return (
            format!("{node} was removed"),
            format!("wait; `cluster show-volume {}` shows the rebuild", volume.name),
        );
    }
    if member_state(status, replica.node).0 == "down" {
        return (format!("{node} is down"), advice::start_member(view, replica.node));
    }
    if let (Some(gateway), "connection lost" | "not reached yet") = (volume.session.owner(), reason) {
        let addr = view.member(replica.node).map_or("", |member| &member.data_addr);
        let next = format!("check the route and the firewall, and {}", advice::gateway_log(gateway));
        return (format!("{gateway} has no connection to {node} at {addr}"), next);
    }
    let pool = view.pools.iter().find(|pool| pool.node == replica.node && pool.name == replica.pool);
    if let Some(problem) = pool.and_then(|pool| pools::problems(view, pool).into_iter().next()) {
        let what = problem.rsplit_once(NEXT).map_or(&*problem, |(what, _)| what);
        return (what.to_owned(), format!("repair that pool as `cluster show-node {node}` says"));
    }
    let show = format!("`cluster show-volume {}`", volume.name);
    match standing {
        Standing::Joining(_) if volume.mirrors.iter().any(|mirror| mirror.added() == Some(replica)) => {
            (format!("{node} is receiving new replicas"), format!("wait; {show} shows the progress"))
        }
        Standing::Joining(_) => (format!("{node} missed writes"), format!("wait; {show} shows the progress")),
        Standing::NotInSync if volume.session.owner().is_none() => (
            format!("{node} missed writes, and no gateway has opened the volume to resynchronise it"),
            format!("wait, or run `cluster export-volume {}`", volume.name),
        ),
        Standing::NotInSync => (format!("the owner evicted {node}"), format!("{show} shows why")),
        _ if reason == "request timed out" => {
            (format!("requests to {node} timed out"), advice::check_disk(view, replica.node))
        }
        _ => (format!("{node}: {reason}"), advice::node_log(view, replica.node)),
    }
}
