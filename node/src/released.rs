//! Released functions that the product no longer calls. Each drops the code and the next step of a
//! refusal.

use node_metadata::Command;
use node_metadata::placement::MirrorPlan;
use proto_base::id::VolumeId;
use proto_cluster::cluster::{ClusterStatus, Goal, HealingView, Job, Refusal, VolumeSpec};
use proto_placement::growth::IfFull;
use proto_placement::jobs;
use proto_placement::observed::ObservedCluster;
use proto_placement::rooms::Rooms;

/// The command that asks for `size` bytes, if the cluster can provide them.
///
/// # Errors
/// The size is invalid, a pool lacks room, or the cluster or the volume's gateway is too old.
pub fn request(status: &ClusterStatus, volume: VolumeId, size: u64) -> Result<Command, Refusal> {
    Ok(node_control::control::resize::request(
        status,
        volume,
        size,
        IfFull::Refuse,
    )?)
}

/// Makes a job of each goal.
///
/// # Errors
/// A refusal that names the first replica or node in the way.
pub fn accept(cluster: &ObservedCluster, goals: Vec<Goal>) -> Result<Vec<Job>, Refusal> {
    Ok(jobs::accept(cluster, goals)?)
}

/// Checks that the volume's gateway can follow new redundancy settings, and that `replicas` per
/// mirror have room.
///
/// # Errors
/// A refusal that names the gateway or the first mirror without room.
pub fn check_redundancy(
    cluster: &ObservedCluster,
    volume: VolumeId,
    replicas: Option<u32>,
) -> Result<(), Refusal> {
    Ok(jobs::check_redundancy(cluster, volume, replicas)?)
}

/// Places a volume's replicas, and spreads each mirror over the zones in `healing`.
///
/// # Errors
/// As [`place_in`](crate::metadata::placement::place_in).
pub fn place_in_zones(
    spec: &VolumeSpec,
    rooms: &Rooms,
    healing: &HealingView,
) -> Result<Vec<MirrorPlan>, Refusal> {
    Ok(node_metadata::placement::place_in_zones(
        spec, rooms, healing,
    )?)
}
