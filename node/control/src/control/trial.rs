//! Decides whether hosts have followed a hand-over, or whether it must be undone. See
//! `docs/design/partitions.md`.

use proto_cluster::cluster::{ClusterView, VolumeInfo};
use proto_cluster::network::Network;
use proto_placement::verdict::strands_hosts;

/// A host that reaches the new owner is in its reports after this long.
const REPORTED_WITHIN_MS: u64 = 5_000;
/// A host's first attempts may have met the old owner's close, and it retries after pauses.
pub(super) const FOLLOW_WITHIN_MS: u64 = 20_000;
/// A hand-over that could not be undone until then stays.
const LASTS_MS: u64 = 3 * FOLLOW_WITHIN_MS;

/// A hand-over by the leader that no host has followed yet.
#[derive(Clone, Debug)]
pub(super) struct Trial {
    /// The last owner that the hosts have reached.
    pub from: String,
    pub to: String,
    /// An initiator was logged in at `from`.
    pub had_hosts: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Pending,
    Stays,
    Undo,
}

/// Whether the volume has an initiator at this gateway, if the gateway reports that.
pub(super) fn has_hosts(network: &Network, gateway: &str, volume: &VolumeInfo) -> Option<bool> {
    Some(network.in_use.get(gateway)?.contains(&volume.id))
}

impl Trial {
    /// `from_runs`: the old owner still renews its leases.
    pub fn outcome(
        &self,
        age_ms: u64,
        view: &ClusterView,
        network: &Network,
        volume: &VolumeInfo,
        from_runs: bool,
    ) -> Outcome {
        let has_hosts = has_hosts(network, &self.to, volume);
        if has_hosts == Some(true) || age_ms >= LASTS_MS {
            return Outcome::Stays;
        }
        if age_ms < REPORTED_WITHIN_MS {
            return Outcome::Pending;
        }
        if volume.export.as_ref() != Some(&self.to) {
            return Outcome::Stays;
        }
        let is_abandoned = self.had_hosts && has_hosts == Some(false) && age_ms >= FOLLOW_WITHIN_MS;
        let has_failed = is_abandoned || strands_hosts(view, network, &self.from, &self.to);
        // The old owner can then serve reads at least.
        let reaches_data = volume.mirrors.iter().all(|mirror| {
            let mut in_sync = mirror.replicas.iter().filter(|it| mirror.is_in_sync(it.id));
            in_sync.any(|it| network.data_fault(&self.from, it.node).is_none())
        });
        if has_failed && from_runs && reaches_data {
            Outcome::Undo
        } else {
            Outcome::Pending
        }
    }
}
