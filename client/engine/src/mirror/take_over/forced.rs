//! An operator's `recover-volume --force` (R8).
//!
//! The command applies only to what is waiting when it arrives. If it stayed in force, it would
//! accept a later loss that the operator never saw. It also writes off only unreachable replicas: a
//! replica that is back is still used.

/// How long a forced recovery still waits for a member before another replica becomes the set, and
/// for an awaited replica that is connected but does not answer.
const GRACE_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub struct ForcedRecovery {
    requested: bool,
    grace_since: Option<u64>,
}

impl ForcedRecovery {
    /// `is_waiting`: the mirror is waiting for a replica now. If not, the command has no effect.
    pub fn request(&mut self, is_waiting: bool) {
        *self = Self {
            requested: is_waiting,
            grace_since: None,
        };
    }

    pub fn is_requested(&self) -> bool {
        self.requested
    }

    /// Whether recovery was requested and its grace period has passed. The first call after the
    /// request starts the period.
    pub fn grace_expired(&mut self, now: u64) -> bool {
        self.requested && now >= *self.grace_since.get_or_insert(now) + GRACE_MS
    }

    pub fn restart_grace(&mut self) {
        self.grace_since = None;
    }

    /// The wait that the command applied to is over.
    pub fn finish(&mut self) {
        *self = Self::default();
    }
}
