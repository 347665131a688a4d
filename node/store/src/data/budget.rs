//! Decides when background work may use a disk, without I/O. See `docs/design/background.md`.
//!
//! Work asks for a *turn*, and reports afterwards how long it took. While the disk serves the
//! volumes' requests, turns are spaced so that they take only their share of the time.

use std::collections::BTreeMap;

use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{Kind, Request};

/// A disk is busy for this long after a request. That outlasts a slow sync, during which a
/// synchronous writer sends nothing.
const BUSY_MS: u64 = 200;
/// Turns in progress on one disk. Further ones wait. A mirror holds up to eight, and runs only half
/// of them at a time.
pub const MAX_TURNS: usize = 16;
/// A turn no longer counts after this time, because its gateway may have stopped.
pub(super) const EXPIRY_MS: u64 = 1_000;
/// The most that a turn is charged, and so the source of the guaranteed rate. A longer turn has
/// mostly waited for the volumes' requests, for another disk or for the network.
pub(crate) const MAX_COST_MS: u64 = 25;
/// The charge until turns have been measured.
const FIRST_COST_MS: u64 = 10;
/// One turn in this many goes to upkeep, if any waits.
const UPKEEP_EVERY: u64 = 4;

/// Lower ranks go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// A resync, rebuild or move of a mirror with this many in-sync replicas.
    Copies(u32),
    /// A scrub, backup, sweep or conversion.
    Upkeep,
}

/// Identifies a turn, and orders the turns that wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TurnId {
    rank: Rank,
    number: u64,
}

/// How much a turn may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    Full,
    Yielding,
}

impl Pace {
    /// For how long a gateway may start regions. Empty and partial regions thus share a turn.
    /// Gateways recognise an idle disk by a slice of at least 20 ms.
    pub fn slice_ms(self) -> u32 {
        match self {
            Self::Full => 20,
            Self::Yielding => 2,
        }
    }

    /// The blocks at which a sweep's batch ends.
    pub fn fold_blocks(self) -> usize {
        match self {
            Self::Full => usize::MAX,
            Self::Yielding => 128,
        }
    }
}

/// What background work yields to.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// When the disk last got a [foreground](is_foreground) request.
    pub last_request_ms: u64,
    /// The background's share of a busy disk's time. At 100 it does not yield.
    pub share_percent: u64,
}

/// Whether a request makes its disk busy. A flush does not, because resyncs flush too.
#[inline]
pub fn is_foreground(request: &Request) -> bool {
    match request.kind() {
        Kind::Read | Kind::Write | Kind::WriteHeader | Kind::WriteZeroes | Kind::Discard => true,
        Kind::ReadSnapshot => !matches!(request, Request::BackgroundRead(_)),
        _ => false,
    }
}

#[derive(Clone, Copy, Debug)]
struct Grant {
    at: u64,
    pace: Pace,
}

/// One disk's turns. `T` tells the driver how to announce a grant. Times are in milliseconds.
#[derive(Debug)]
pub struct Budget<T> {
    /// The driver bounds their number (R11).
    waiting: BTreeMap<TurnId, T>,
    running: BTreeMap<TurnId, Grant>,
    asked: u64,
    granted: u64,
    /// The time of the last grant, unless that turn went unused.
    last_grant: Option<u64>,
    /// The moving average of the turns' durations on the busy disk.
    cost_us: u64,
}

impl<T> Default for Budget<T> {
    fn default() -> Self {
        Self {
            waiting: BTreeMap::new(),
            running: BTreeMap::new(),
            asked: 0,
            granted: 0,
            last_grant: None,
            cost_us: FIRST_COST_MS * 1_000,
        }
    }
}

impl<T> Budget<T> {
    pub fn ask(&mut self, rank: Rank, waiter: T) -> TurnId {
        self.asked += 1;
        let id = TurnId {
            rank,
            number: self.asked,
        };
        self.waiting.insert(id, waiter);
        id
    }

    /// Ends or withdraws a turn. `worked_ms` is `None` if it was not used.
    pub fn end(&mut self, id: TurnId, worked_ms: Option<u64>) {
        self.waiting.remove(&id);
        let Some(grant) = self.running.remove(&id) else {
            return;
        };
        match worked_ms {
            // Turns at full pace overlap, and so take longer than they cost.
            Some(ms) if grant.pace == Pace::Yielding => {
                self.cost_us = (3 * self.cost_us + ms.clamp(1, MAX_COST_MS) * 1_000) / 4;
            }
            None if self.last_grant == Some(grant.at) => self.last_grant = None,
            _ => {}
        }
    }

    /// When [`grant`](Self::grant) is next due, if a turn waits.
    pub fn due_at(&self, load: Load) -> Option<u64> {
        if self.waiting.is_empty() {
            return None;
        }
        if self.running.len() >= MAX_TURNS {
            let oldest = self.running.values().map(|grant| grant.at).min()?;
            return Some(oldest + expiry_ms());
        }
        let idle_at = idle_at(load);
        if mutant::is(Mutant::NoGuaranteedShare) {
            return Some(idle_at);
        }
        let interval_ms = self.cost_us / (10 * load.share_percent.max(1));
        Some(
            self.last_grant
                .map_or(0, |at| idle_at.min(at + interval_ms)),
        )
    }

    /// Starts the next turn, if it is due.
    pub fn grant(&mut self, now: u64, load: Load) -> Option<(TurnId, T, Pace)> {
        self.running.retain(|_, grant| now < grant.at + expiry_ms());
        if now < self.due_at(load)? {
            return None;
        }
        self.granted += 1;
        let mut id = *self.waiting.keys().next()?;
        let first_upkeep = TurnId {
            rank: Rank::Upkeep,
            number: 0,
        };
        if self.granted.is_multiple_of(UPKEEP_EVERY)
            && !mutant::is(Mutant::UpkeepStarved)
            && let Some((upkeep, _)) = self.waiting.range(first_upkeep..).next()
        {
            id = *upkeep;
        }
        let pace = if now < idle_at(load) {
            Pace::Yielding
        } else {
            Pace::Full
        };
        self.running.insert(id, Grant { at: now, pace });
        self.last_grant = Some(now);
        Some((id, self.waiting.remove(&id)?, pace))
    }
}

fn expiry_ms() -> u64 {
    if mutant::is(Mutant::TurnNeverExpires) {
        u32::MAX.into()
    } else {
        EXPIRY_MS
    }
}

/// The time from which background work need not yield.
fn idle_at(load: Load) -> u64 {
    if load.share_percent >= 100 {
        0
    } else {
        load.last_request_ms + BUSY_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 10_000;
    const IDLE: Load = Load {
        last_request_ms: 0,
        share_percent: 25,
    };
    const BUSY: Load = Load {
        last_request_ms: NOW,
        ..IDLE
    };

    fn with_waiters(ranks: &[Rank]) -> Budget<usize> {
        let mut budget = Budget::default();
        for (position, rank) in ranks.iter().enumerate() {
            budget.ask(*rank, position);
        }
        budget
    }

    fn grants(budget: &mut Budget<usize>, now: u64, load: Load) -> Vec<usize> {
        std::iter::from_fn(|| budget.grant(now, load))
            .map(|(_, waiter, _)| waiter)
            .collect()
    }

    /// The turns per second on a disk that is always busy.
    fn rate(share_percent: u64, worked_ms: u64) -> u64 {
        let mut budget = with_waiters(&[Rank::Upkeep; 2_000]);
        let mut turns = 0;
        for now in 0..10_000 {
            let load = Load {
                last_request_ms: now,
                share_percent,
            };
            if let Some((id, ..)) = budget.grant(now, load) {
                budget.end(id, Some(worked_ms));
                turns += u64::from(now >= 5_000);
            }
        }
        turns / 5
    }

    #[test]
    fn a_busy_disk_gives_its_share_of_the_time() {
        assert_eq!([5, 25, 50].map(|share| rate(share, 5)), [10, 50, 100]);
    }

    #[test]
    fn slow_turns_keep_a_guaranteed_rate() {
        assert_eq!(rate(25, 900), 10);
    }

    #[test]
    fn an_idle_disk_and_a_full_share_limit_only_the_turns_in_progress() {
        for load in [
            IDLE,
            Load {
                share_percent: 100,
                ..BUSY
            },
        ] {
            let mut budget = with_waiters(&[Rank::Upkeep; MAX_TURNS + 1]);
            assert_eq!(grants(&mut budget, NOW, load).len(), MAX_TURNS);
            assert_eq!(budget.due_at(load), Some(NOW + EXPIRY_MS));
            assert_eq!(grants(&mut budget, NOW + EXPIRY_MS, load), [MAX_TURNS]);
        }
    }

    #[test]
    fn the_fewest_copies_go_first_and_upkeep_gets_every_fourth_turn() {
        use Rank::{Copies, Upkeep};
        let mut budget =
            with_waiters(&[Upkeep, Upkeep, Copies(3), Copies(2), Copies(1), Copies(2)]);
        assert_eq!(grants(&mut budget, NOW, IDLE), [4, 3, 5, 0, 2, 1]);
    }

    #[test]
    fn an_unused_turn_costs_nothing() {
        let mut budget = with_waiters(&[Rank::Upkeep; 3]);
        let (id, ..) = budget.grant(NOW, BUSY).unwrap();
        assert!(budget.grant(NOW, BUSY).is_none());
        budget.end(id, None);
        assert_eq!(grants(&mut budget, NOW, BUSY), [1]);
    }
}
