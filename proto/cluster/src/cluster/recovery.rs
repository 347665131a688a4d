//! What a view shows of an earlier `recover-cluster`.

use super::ClusterView;

/// A recovery continues the log at an index no lower than the wall clock in milliseconds. No log
/// grows this long by itself.
const LEAST_RECOVERED_REVISION: u64 = 1_000_000_000_000;

#[doc(hidden)]
impl ClusterView {
    /// Whether a recovery has ever replaced the raft logs. Valid certificates may then exist that
    /// the metadata does not list.
    pub fn was_recovered(&self) -> bool {
        self.revision >= LEAST_RECOVERED_REVISION
    }

    /// Whether a recovery may have lost revocations, and no new CA has been introduced to lock
    /// those identities out.
    pub fn may_have_lost_revocations(&self) -> bool {
        self.security.secure && self.was_recovered() && self.security.rotation.is_none()
    }
}
