//! Divides the capacity for background work among the owners of volumes. The volumes that no token
//! owns have the owner `None`.

use std::collections::BTreeMap;

use proto_base::id::VolumeId;

use crate::cluster::ClusterView;

/// Whether `owner` may take a slot, given the owner of each slot in use.
///
/// The slots of the other provisioner that holds the most do not count, because a provisioner can
/// hold them for as long as it likes. At most twice `limit` are therefore in use.
pub fn has_free_slot(holders: &[Option<&str>], owner: Option<&str>, limit: usize) -> bool {
    let rivals = holders
        .iter()
        .filter(|holder| holder.is_some() && **holder != owner);
    let largest = rivals
        .map(|rival| holders.iter().filter(|holder| *holder == rival).count())
        .max();
    holders.len() - largest.unwrap_or(0) < limit
}

/// One owner's part of `total`: an equal share of what is left by the other owners that demand less
/// than that.
fn fair_share(total: u64, mut other_demands: Vec<u64>) -> u64 {
    other_demands.sort_unstable();
    let mut left = total;
    let mut claimants = other_demands.len() as u64 + 1;
    for demand in other_demands {
        if demand < left / claimants {
            left -= demand;
            claimants -= 1;
        }
    }
    left / claimants
}

impl ClusterView {
    /// The part of the cluster's rebuild limit for one new replica of this volume. Owners get equal
    /// parts, except for what their resync limits leave unused.
    #[doc(hidden)]
    pub fn rebuild_share(&self, volume: VolumeId, bytes_per_second: u64) -> u64 {
        // The number of new replicas, and the sum of their resync limits.
        let mut owners: BTreeMap<Option<&str>, (u64, u64)> = BTreeMap::new();
        for known in &self.volumes {
            for _ in known
                .mirrors
                .iter()
                .filter(|it| it.added().is_some_and(|added| !it.is_in_sync(added.id)))
            {
                let (copies, demand) = owners.entry(self.owner_token(known.id)).or_default();
                *copies += 1;
                *demand = demand.saturating_add(known.resync_limit.unwrap_or(u64::MAX));
            }
        }
        let own_copies = owners
            .remove(&self.owner_token(volume))
            .map_or(1, |(copies, _)| copies);
        let other_demands = owners.into_values().map(|(_, demand)| demand).collect();
        (fair_share(bytes_per_second, other_demands) / own_copies).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW: Option<&str> = Some("slow");
    const OTHER: Option<&str> = Some("other");

    #[test]
    fn one_provisioner_takes_no_slot_from_another_owner() {
        assert!(!has_free_slot(&[SLOW, SLOW], SLOW, 2));
        assert!(has_free_slot(&[SLOW, SLOW, OTHER], OTHER, 2));
        assert!(has_free_slot(&[SLOW, SLOW, None], None, 2));
    }

    #[test]
    fn slots_stay_bounded() {
        assert!(!has_free_slot(&[None, None], OTHER, 2));
        assert!(!has_free_slot(
            &[SLOW, SLOW, OTHER, OTHER],
            Some("third"),
            2
        ));
    }

    #[test]
    fn a_throttled_owner_leaves_its_unused_bandwidth_to_the_others() {
        assert_eq!(fair_share(100, vec![]), 100);
        assert_eq!(fair_share(100, vec![u64::MAX]), 50);
        assert_eq!(fair_share(100, vec![u64::MAX, 2]), 49);
    }
}
