//! The leader's table of leases that may still be valid (R1, R3).
//!
//! A gateway counts its lease from when it *sent* the request. The leader counts from when it
//! *received* the request, on a clock that runs during suspend (CLOCK_BOOTTIME), and adds the
//! assumed clock drift. A lease therefore expires on the gateway before it expires on the leader.
//! The table maintains this invariant:
//!
//! **The leader judges a session's lease expired only if no renewal under that epoch or an older
//! one, which any leader has granted or will grant, was sent less than one lease period ago.**
//!
//! *Grants by this leader.* [`LeaseTable::received`] records the lease when the request arrives,
//! before the quorum round that grants it. A verdict made during the round therefore counts it.
//! Records are never withdrawn, so a failed round makes the table too conservative by one lease
//! period.
//!
//! *Grants by earlier leaders.* An earlier leader grants only after a quorum has answered a round
//! that began after the request arrived. That quorum shares a voter with the quorum that elected
//! this leader, and the voter answered before it voted. The request was therefore sent before this
//! election. No grant by an earlier leader, however late, outlasts one lease period after
//! [`LeaseTable::lead`]. Until then every session may have a lease, unless the metadata rules it
//! out: the volume was never opened, or its session was closed by the owner and is *settled* (no
//! older lease was valid when it opened).
//!
//! *Grants by later leaders.* A verdict must not be used after another leader could have granted a
//! lease. The command carries the term of the verdict, and the state machine applies it only from
//! an entry of that term. A later leader grants only after applying every entry of this leader that
//! a quorum may have kept, because its read index is at least the first entry of its term. By then
//! the open is either applied, so that the older epoch is refused, or will never commit. A leader
//! that was paused (SIGSTOP) between verdict and proposal, and then deposed, forwards its proposal
//! to the new leader. The entry gets the new term there, and must be judged again. The verdict's
//! epoch detects an open by another gateway that committed in between.
//!
//! *Grants after the verdict.* From the proposal ([`LeaseTable::opening`]) until its outcome is
//! known, renewals under older epochs are refused, even if their round has already begun. Within a
//! term, every appended entry gets an outcome. When the term ends, the whole table is discarded.
//!
//! *Epochs.* A take-over opens a session while the older lease is still valid, and the new owner
//! waits for that lease itself (R3). It may close its session before then. Leases are therefore
//! kept per epoch, and a close removes only its own. The wait reported to the owner of epoch *e* is
//! that of the longest lease of any epoch below *e*.
//!
//! *Lengths.* A remote gateway's session has a longer lease period. No session opens until that
//! lease has ended, so only the latest session can have one.

mod borrowers;

use std::collections::{BTreeMap, BTreeSet};

use proto_base::id::{Epoch, VolumeId};
use proto_base::limits::{CLOCK_DRIFT_PERMILLE, LEASE_MS};
use proto_base::mutant::{self, Mutant};
use proto_cluster::cluster::{SessionState, VolumeSession};
use uuid::Uuid;

pub(super) use self::borrowers::Borrowers;

/// Milliseconds of CLOCK_BOOTTIME.
pub type BootMs = u64;

/// The lease period as the leader counts it. It adds twice the assumed drift: one clock may be slow
/// and the other fast.
pub const FULL_LEASE_MS: u64 = with_drift(LEASE_MS);

const fn with_drift(lease_ms: u64) -> u64 {
    lease_ms + lease_ms * 2 * CLOCK_DRIFT_PERMILLE / 1000 + 1
}

/// A member's lease table. It is empty unless the member leads.
#[derive(Debug, Default)]
pub struct LeaseTable {
    /// The term that this member leads, and when it learned of its election.
    leading: Option<(u64, BootMs)>,
    /// The latest time at which each epoch's lease may expire.
    until: BTreeMap<VolumeId, BTreeMap<Epoch, BootMs>>,
    /// Opens proposed in this term whose outcome is unknown, each with the epoch that it
    /// supersedes.
    opening: BTreeMap<VolumeId, BTreeSet<(Uuid, Epoch)>>,
}

impl LeaseTable {
    /// Records that this member leads in `term`. Repeated calls for one term change nothing.
    pub fn lead(&mut self, term: u64, now: BootMs) {
        if self.leading.is_none_or(|(leading, _)| leading != term) {
            *self = Self {
                leading: Some((term, now)),
                ..Self::default()
            };
        }
    }

    /// Records that this member does not lead, and discards the table.
    pub fn follow(&mut self) {
        if self.leading.is_some() {
            *self = Self::default();
        }
    }

    /// When this member became the leader.
    pub fn leading_since(&self) -> Option<BootMs> {
        self.leading.map(|(_, since)| since)
    }

    /// Records a renewal request. Call this before the quorum round begins.
    pub fn received(&mut self, volume: VolumeId, epoch: Epoch, now: BootMs) {
        self.received_for(volume, epoch, LEASE_MS, now);
    }

    /// Like [`Self::received`], for a session with leases of this length.
    pub fn received_for(&mut self, volume: VolumeId, epoch: Epoch, lease_ms: u64, now: BootMs) {
        let leases = self.until.entry(volume).or_default();
        leases.retain(|_, until| *until > now);
        let until = leases.entry(epoch).or_default();
        *until = (*until).max(now + with_drift(lease_ms));
    }

    /// Whether to grant a renewal whose quorum round has ended. `current` is the volume's session,
    /// in state applied up to the read index.
    pub fn may_grant(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        gateway: &str,
        current: &VolumeSession,
    ) -> bool {
        let superseded =
            |openings: &BTreeSet<(Uuid, Epoch)>| openings.iter().any(|(_, old)| *old >= epoch);
        self.leading.is_some()
            && current.epoch == epoch
            && current.owner() == Some(gateway)
            && !self.opening.get(&volume).is_some_and(superseded)
    }

    /// How long a lease of an epoch below `epoch` may remain valid. `settled` means that the
    /// metadata rules out any such lease from an earlier leader.
    pub fn older_lease_ms(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        settled: bool,
        now: BootMs,
    ) -> u64 {
        let Some((_, since)) = self.leading else {
            return FULL_LEASE_MS;
        };
        let settled = settled || mutant::is(Mutant::NewLeaderForgets);
        let inherited = if settled { 0 } else { since + FULL_LEASE_MS };
        let own = self
            .until
            .get(&volume)
            .into_iter()
            .flat_map(|leases| leases.range(..epoch));
        own.map(|(_, until)| *until)
            .fold(inherited, u64::max)
            .saturating_sub(now)
    }

    /// Whether every lease of the volume's latest session, and of older ones, has expired.
    pub fn ended(&self, volume: VolumeId, session: &VolumeSession, now: BootMs) -> bool {
        let settled = match session.state {
            SessionState::Never => true,
            SessionState::Closed { .. } => session.settled,
            SessionState::Open { .. } => false,
        };
        let may_be_inherited = |since| now < since + with_drift(session.lease_ms());
        let has_long_lease = session.is_remote() && session.owner().is_some();
        self.older_lease_ms(volume, session.epoch.next(), settled, now) == 0
            && !(has_long_lease && self.leading_since().is_some_and(may_be_inherited))
    }

    /// Records that this leader is proposing an open that supersedes `old`. Returns `false` if the
    /// same request is already in flight.
    pub fn opening(&mut self, volume: VolumeId, request: Uuid, old: Epoch) -> bool {
        self.opening
            .entry(volume)
            .or_default()
            .insert((request, old))
    }

    /// Records that the open was applied, or was never appended.
    pub fn opened(&mut self, volume: VolumeId, request: Uuid, old: Epoch) {
        if let Some(openings) = self.opening.get_mut(&volume) {
            openings.remove(&(request, old));
            if openings.is_empty() {
                self.opening.remove(&volume);
            }
        }
    }

    /// Records that the owner closed this session, and so no longer uses its lease.
    pub fn closed(&mut self, volume: VolumeId, epoch: Epoch) {
        if let Some(leases) = self.until.get_mut(&volume) {
            leases.remove(&epoch);
        }
    }

    /// Drops expired leases.
    pub fn tick(&mut self, now: BootMs) {
        self.until.retain(|_, leases| {
            leases.retain(|_, until| *until > now);
            !leases.is_empty()
        });
    }
}

#[cfg(test)]
mod tests;
