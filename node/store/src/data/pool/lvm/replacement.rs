//! What an LVM pool leaves alone while a disk of its volume group is replaced.

use std::collections::{BTreeMap, BTreeSet};

use proto_base::id::ReplicaId;

use super::LvmPool;
use crate::lvm::report::Report;

/// The replacements that are changing the volume group. No disk is numbered meanwhile, or the new
/// disk would take replicas of its own before it could take over the old disk's.
#[derive(Debug, Default)]
pub(super) struct Holds {
    /// The replicas that must not be opened or recreated, by the UUID of the replacement's new
    /// physical volume.
    withheld: BTreeMap<String, BTreeSet<ReplicaId>>,
    /// The replicas that were withheld until the end of a replacement, and have not been recreated
    /// yet.
    released: BTreeSet<ReplicaId>,
}

impl Holds {
    pub(super) fn is_empty(&self) -> bool {
        self.withheld.is_empty()
    }

    pub(super) fn withholds(&self, replica: ReplicaId) -> bool {
        self.withheld
            .values()
            .any(|replicas| replicas.contains(&replica))
    }

    pub(super) fn withholds_any(&self) -> bool {
        self.withheld.values().any(|replicas| !replicas.is_empty())
    }

    /// Whether a replacement explains the loss of the replica's volume. It does so only once.
    pub(super) fn was_withheld(&mut self, replica: ReplicaId) -> bool {
        self.released.remove(&replica)
    }
}

#[doc(hidden)]
impl LvmPool {
    /// Stops the numbering of disks, and the opening of `replicas`. Returns true if that changes
    /// anything.
    pub fn hold(&self, replacement: &str, replicas: &BTreeSet<ReplicaId>) -> bool {
        self.state()
            .holds
            .withheld
            .insert(replacement.to_owned(), replicas.clone())
            .as_ref()
            != Some(replicas)
    }

    /// Ends [`Self::hold`].
    pub fn end_hold(&self, replacement: &str) {
        let holds = &mut self.state().holds;
        let replicas = holds.withheld.remove(replacement).unwrap_or_default();
        holds.released.extend(replicas);
    }

    /// The latest report that succeeded, however old.
    pub fn known_report(&self) -> Option<Report> {
        self.state().report.clone()
    }
}
