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

/// One copy's part of `total`, given the owner and the demand of every other copy.
fn copy_share(total: u64, owner: Option<&str>, others: &[(Option<&str>, u64)]) -> u64 {
    let mut own_demands = Vec::new();
    let mut rivals: BTreeMap<Option<&str>, u64> = BTreeMap::new();
    for &(other, demand) in others {
        if other == owner {
            own_demands.push(demand);
        } else {
            let sum = rivals.entry(other).or_default();
            *sum = sum.saturating_add(demand);
        }
    }
    let owner_share = fair_share(total, rivals.into_values().collect());
    fair_share(owner_share, own_demands).max(1)
}

impl ClusterView {
    /// The part of the cluster's rebuild limit for one new replica of this volume. Owners get equal
    /// parts, and so do an owner's copies, except for what their resync limits leave unused.
    #[doc(hidden)]
    pub fn rebuild_share(&self, volume: VolumeId, bytes_per_second: u64) -> u64 {
        let mut others = Vec::new();
        for known in &self.volumes {
            for _ in known
                .mirrors
                .iter()
                .filter(|it| it.added().is_some_and(|added| !it.is_in_sync(added.id)))
                .skip(usize::from(known.id == volume))
            {
                // A volume's mirrors share its limit.
                let demand = known
                    .resync_limit
                    .map_or(u64::MAX, |limit| limit / known.mirrors.len() as u64);
                others.push((self.owner_token(known.id), demand));
            }
        }
        copy_share(bytes_per_second, self.owner_token(volume), &others)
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
    fn a_throttled_copy_leaves_its_unused_bandwidth_to_its_owner() {
        assert_eq!(copy_share(100, None, &[(None, u64::MAX)]), 50);
        assert_eq!(copy_share(100, None, &[(None, 2)]), 98);
        assert_eq!(copy_share(100, None, &[(None, 2), (OTHER, u64::MAX)]), 48);
    }

    #[test]
    fn a_throttled_owner_leaves_its_unused_bandwidth_to_the_others() {
        assert_eq!(fair_share(100, vec![]), 100);
        assert_eq!(fair_share(100, vec![u64::MAX]), 50);
        assert_eq!(fair_share(100, vec![u64::MAX, 2]), 49);
    }
}
