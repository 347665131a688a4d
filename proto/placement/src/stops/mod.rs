//! What stops if some daemons stop. Every command and daemon that calls a stop safe asks here.
//!
//! - `daemons`: the daemons of a host or a zone;
//! - `dependencies`: the votes, replicas and gateways that I/O needs, and the judgement;
//! - `failover`: whether a volume's partner can take over;
//! - `logins`: the same judgement for the hosts that are logged in;
//! - `maintenance`: the same again, without the other hosts that are in maintenance;
//! - `loss`: the answer, and its wording.
//!
//! A status does not say which hosts are logged in, so [`what_stops`] counts every exported volume.
//! A caller that has asked the gateways uses [`Dependencies::losses_of_hosts`].

mod daemons;
mod dependencies;
mod failover;
mod logins;
mod loss;
mod maintenance;
#[cfg(test)]
pub(crate) mod tests;

use proto_cluster::cluster::ClusterStatus;

pub use self::daemons::{Daemons, gateway_zones, zones};
pub use self::dependencies::{Dependencies, GatewayPath, HandOver, MirrorNodes, VolumeNeeds};
pub use self::failover::{SILENT_AFTER_MS, is_gateway_up, ready_partner, silent};
pub use self::logins::{Login, Logins};
pub use self::loss::{Loss, Obstacle};

/// What would stop without these daemons, on top of the daemons that are down. The stop is safe if
/// the list is empty.
pub fn what_stops(status: &ClusterStatus, stopping: &Daemons) -> Vec<Loss> {
    Dependencies::of(status).losses(stopping)
}

/// The swaps that move volumes off these daemons.
pub fn hand_overs(status: &ClusterStatus, stopping: &Daemons) -> Vec<HandOver> {
    Dependencies::of(status).hand_overs(stopping)
}
