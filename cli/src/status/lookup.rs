//! Looks up names and totals in a status answer.

use proto::cluster::*;
use proto::id::{NodeId, ReplicaId};

use crate::render;

/// A member's name, or its id if the member is unknown.
pub fn name(view: &ClusterView, id: NodeId) -> String {
    view.member(id).map_or_else(|| format!("member {id}"), |member| member.name.clone())
}

/// A replica's location, as `node/pool`.
pub fn place(view: &ClusterView, replica: &ReplicaInfo) -> String {
    format!("{}/{}", name(view, replica.node), replica.pool)
}

/// The location of the volume's replica `id`, or the id if it is unknown.
pub fn place_of(view: &ClusterView, volume: &VolumeInfo, id: ReplicaId) -> String {
    let mut replicas = volume.mirrors.iter().flat_map(|mirror| &mirror.replicas);
    replicas.find(|replica| replica.id == id).map_or_else(|| id.to_string(), |replica| place(view, replica))
}

/// Whether a member is `up`, `down` or `unknown`, and for how long.
pub fn member_state(status: &ClusterStatus, id: NodeId) -> (&'static str, String) {
    let found = status.members.iter().find(|member| member.id == id);
    let since = found.and_then(|member| member.since_unix_ms);
    let since = since.map_or("-".into(), |since| render::ago(status.now_unix_ms, since));
    match found {
        Some(member) if member.up => ("up", since),
        Some(_) => ("down", since),
        None => ("unknown", since),
    }
}

/// The total size of the replicas in the pools that `wanted` selects.
pub fn allotted(view: &ClusterView, wanted: impl Fn(NodeId, &str) -> bool) -> u64 {
    let mirrors = view.volumes.iter().flat_map(|volume| &volume.mirrors);
    let replicas = mirrors.flat_map(|mirror| mirror.placed().map(|replica| (mirror.size, replica)));
    replicas.filter(|(_, replica)| wanted(replica.node, &replica.pool)).map(|(size, _)| size).sum()
}
