//! Pure questions about a status answer, which operations and `cluster status` share.

use std::time::Duration;

use proto_base::id::{NodeId, ReplicaId};
use proto_base::pool::LVM_KIND;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
pub use proto_placement::stops::SILENT_AFTER_MS;

use super::{ErrorKind, Result};

/// What is known of a volume's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner<'a> {
    /// No gateway has the volume open.
    None,
    /// The owner reported recently, so its report is current.
    Heard(&'a SessionStatus),
    /// The owner holds the session but is silent. Contains its last report, if any.
    Silent(Option<&'a SessionStatus>),
}

/// Classifies the volume's owner.
pub fn owner<'a>(status: &'a ClusterStatus, volume: &VolumeInfo) -> Owner<'a> {
    if volume.session.owner().is_none() {
        return Owner::None;
    }
    match status.session(volume) {
        Some(session)
            if status.now_unix_ms.saturating_sub(session.heard_unix_ms) < SILENT_AFTER_MS =>
        {
            Owner::Heard(session)
        }
        other => Owner::Silent(other),
    }
}

/// Whether the owner reports that every mirror accepts I/O.
pub fn is_serving(status: &ClusterStatus, volume: &VolumeInfo) -> bool {
    let Owner::Heard(SessionStatus { report, .. }) = owner(status, volume) else {
        return false;
    };
    !report.mirrors.is_empty()
        && report.blocked.is_none()
        && report.mirrors.iter().all(|m| m.waiting.is_none())
}

/// Whether the owner cannot use the replica's node or storage. An opening mirror also reports the
/// replicas that have answered as missing.
pub fn is_absent(mirror: &MirrorReport, replica: ReplicaId) -> bool {
    mirror.replicas.iter().any(|it| {
        let is_out = matches!(
            it.condition,
            ReplicaCondition::Missing | ReplicaCondition::Refused
        );
        it.replica == replica && is_out && it.code != Some(ReasonCode::MirrorOpening)
    })
}

/// Whether the owner reports that it lacks the volume's key.
pub(super) fn is_locked(status: &ClusterStatus, volume: &VolumeInfo) -> bool {
    matches!(owner(status, volume), Owner::Heard(session) if session.report.locked.is_some())
}

/// The volume's session in words.
pub fn owner_words(status: &ClusterStatus, volume: &VolumeInfo) -> String {
    let epoch = volume.session.epoch;
    match (owner(status, volume), &volume.session.state) {
        (_, SessionState::Never) => "never opened".into(),
        (_, SessionState::Closed { gateway, clean }) => {
            let how = if *clean {
                "cleanly"
            } else {
                "with regions left to reconcile"
            };
            format!("closed {how} by {gateway} (epoch {epoch})")
        }
        (Owner::Heard(session), SessionState::Open { gateway }) => {
            let locked = if session.report.locked.is_some() {
                ", locked"
            } else {
                ""
            };
            format!("open on {gateway} (epoch {epoch}){locked}")
        }
        (Owner::Silent(Some(session)), SessionState::Open { gateway }) => {
            let ago = span(Duration::from_millis(
                status.now_unix_ms.saturating_sub(session.heard_unix_ms),
            ));
            format!("open on {gateway} (epoch {epoch}), last heard {ago} ago")
        }
        (_, SessionState::Open { gateway }) => {
            format!("open on {gateway} (epoch {epoch}), no report yet")
        }
    }
}

/// Formats a duration in its two largest units.
pub fn span(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0 => format!("{} ms", duration.as_millis()),
        1..60 => format!("{seconds} s"),
        60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        3600..86400 => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
        _ => format!("{} d {} h", seconds / 86400, seconds / 3600 % 24),
    }
}

/// Whether the leader was elected too recently to have heard from every gateway.
pub fn is_new(status: &ClusterStatus) -> bool {
    let led_ms = status
        .leader_since_unix_ms
        .map_or(0, |since| status.now_unix_ms.saturating_sub(since));
    led_ms < SILENT_AFTER_MS
}

/// Whether the leader has heard from the gateway recently.
pub fn is_up(status: &ClusterStatus, name: &str) -> bool {
    proto_placement::stops::is_gateway_up(status, name)
}

/// Whether the gateway is up, or the leader cannot tell yet.
pub(super) fn may_be_up(status: &ClusterStatus, name: &str) -> bool {
    is_up(status, name) || is_new(status)
}

/// Whether a time in `status` lies less than `span` before it.
pub fn is_within(status: &ClusterStatus, unix_ms: u64, span: Duration) -> bool {
    u128::from(status.now_unix_ms.saturating_sub(unix_ms)) < span.as_millis()
}

/// Whether the leader hears the member. `None` if the answer does not say.
pub(super) fn is_member_up(status: &ClusterStatus, id: NodeId) -> Option<bool> {
    status
        .members
        .iter()
        .find(|member| member.id == id)
        .map(|member| member.up)
}

/// The volume of this name.
pub fn volume<'a>(status: &'a ClusterStatus, name: &str) -> Result<&'a VolumeInfo> {
    status
        .view
        .volume_named(name)
        .ok_or_else(|| (&Refusal::not_found(ObjectKind::Volume, name)).into())
}

/// The volume of this name, even if it is kept only for its clones.
pub(super) fn kept_volume<'a>(status: &'a ClusterStatus, name: &str) -> Result<&'a VolumeInfo> {
    let hidden = status
        .view
        .volumes
        .iter()
        .find(|volume| volume.lifecycle.hidden && volume.name == name);
    hidden.map_or_else(|| volume(status, name), Ok)
}

/// Refuses while a running program has the volume open through the client library, or is about to
/// open it.
pub(super) fn check_no_library_client(status: &ClusterStatus, volume: &VolumeInfo) -> Result {
    let is_live = match owner(status, volume) {
        Owner::Heard(_) => true,
        Owner::Silent(None) => is_new(status),
        Owner::Silent(Some(_)) | Owner::None => false,
    };
    let live_client = if is_live {
        volume.session.library_client()
    } else {
        None
    };
    let Some(client) = volume.lifecycle.claim.as_deref().or(live_client) else {
        return Ok(());
    };
    if let Some(job) = status.view.backups.writer_of(volume.id) {
        let error = ErrorKind::InUse.error(format!(
            "volume {} is in use by the {}",
            volume.name,
            status.view.job_title(job)
        ));
        return Err(error.step(NextStep::AwaitJob { job: job.id }));
    }
    let error = ErrorKind::InUse.error(format!(
        "volume {} is open in the program {client}",
        volume.name
    ));
    Err(error.step(NextStep::AwaitClose))
}

/// The member with this name or id.
pub fn member<'a>(view: &'a ClusterView, name: &str) -> Result<&'a Member> {
    let by_id = || view.member(NodeId(name.parse().ok()?));
    view.members
        .iter()
        .find(|member| member.name == name)
        .or_else(by_id)
        .ok_or_else(|| {
            ErrorKind::NotFound
                .error(format!("there is no node {name}"))
                .step(NextStep::list(Objects::Nodes))
        })
}

/// A member's name, or its id if the member is unknown.
pub fn name(view: &ClusterView, id: NodeId) -> String {
    view.member(id)
        .map_or_else(|| format!("member {id}"), |member| member.name.clone())
}

/// A replica's location, as `node/pool`.
pub fn place(view: &ClusterView, replica: &ReplicaInfo) -> String {
    format!("{}/{}", name(view, replica.node), replica.pool)
}

/// The location of the volume's replica `id`, or the id if it is unknown.
pub fn place_of(view: &ClusterView, volume: &VolumeInfo, id: ReplicaId) -> String {
    let mut replicas = volume.mirrors.iter().flat_map(|mirror| &mirror.replicas);
    replicas
        .find(|replica| replica.id == id)
        .map_or_else(|| id.to_string(), |replica| place(view, replica))
}

/// A place as `NODE` or `NODE/POOL`.
pub fn place_words(view: &ClusterView, place: &Place) -> String {
    let node = name(view, place.node);
    place
        .pool
        .as_ref()
        .map_or_else(|| node.clone(), |pool| format!("{node}/{pool}"))
}

/// Names a job, as in "the drain of node-4".
pub fn goal_words(view: &ClusterView, goal: &Goal) -> String {
    match goal {
        Goal::Drain { from, to: None } => format!("the drain of {}", place_words(view, from)),
        Goal::Drain { from, to: Some(to) } => {
            format!(
                "the replacement of {} by {}",
                place_words(view, from),
                name(view, *to)
            )
        }
        Goal::Move { to, .. } => format!("a move to {}", place_words(view, to)),
        Goal::Rebalance => "the rebalance".to_owned(),
    }
}

/// Whether this is a thin pool, or a disk of a volume group. Its node judges how full it is.
pub fn is_lvm(pool: &Pool) -> bool {
    pool.kind == LVM_KIND
}

/// Whether the pool takes no new replicas.
pub fn is_closed(view: &ClusterView, pool: &Pool) -> bool {
    awaits_upgrade(view, pool) || pool.detail.as_ref().is_some_and(|detail| detail.closed)
}

/// The pool's conditions that degrade the cluster's health.
pub fn pool_problems(view: &ClusterView, pool: &Pool) -> Vec<Reason> {
    if awaits_upgrade(view, pool) {
        let cause = format!("LVM pools need feature level {}", FeatureLevel::LVM_POOLS);
        let next = "upgrade every member, then run `cluster finish-upgrade`";
        return vec![of_pool(
            view,
            pool,
            Reason::new(ReasonCode::UpgradeNeeded, cause).with_next(next),
        )];
    }
    pool.detail
        .iter()
        .flat_map(|detail| detail.problem_reasons())
        .map(|it| of_pool(view, pool, it))
        .collect()
}

/// Prefixes a reason with the pool that it is about.
pub fn of_pool(view: &ClusterView, pool: &Pool, reason: Reason) -> Reason {
    let cause = with_owners_named(view, reason.cause);
    Reason {
        cause: format!("pool {} of {}: {cause}", pool.name, name(view, pool.node)),
        ..reason
    }
}

/// A directory records its owner by number. If that is a member of this cluster, its name takes the
/// number's place.
pub(super) fn with_owners_named(view: &ClusterView, cause: String) -> String {
    view.members.iter().fold(cause, |cause, member| {
        cause.replace(
            &format!("node {} of cluster {}", member.id, view.id),
            &member.name,
        )
    })
}

/// Below this level, raft has no field for a pool's problems.
fn awaits_upgrade(view: &ClusterView, pool: &Pool) -> bool {
    is_lvm(pool) && view.feature_level < FeatureLevel::LVM_POOLS
}
