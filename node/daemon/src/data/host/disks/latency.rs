//! Decides whether a disk is much slower than its peers, from the kernel's counters. There is no
//! I/O.
//!
//! A disk is compared only with disks of its own kind that had a similar load, because a busy disk
//! is always slower than an idle one. The node's own disks come first, and other nodes' disks stand
//! in if there is no such peer. A verdict changes only after several periods in a row contradict
//! it.

/// A period with fewer requests says nothing about a disk, unless their latencies total
/// [`MIN_WAITED_MS`].
const MIN_REQUESTS: u64 = 100;
/// A very slow disk completes few requests.
const MIN_WAITED_MS: u64 = 30_000;
/// A slow disk takes this many times as long as the median of its peers.
const FACTOR: u64 = 5;
/// No disk is slow below this mean latency.
const MIN_LATENCY_US: u64 = 20_000;
/// The periods in a row that change a verdict. A period that says nothing does not count.
const PERIODS: u32 = 5;

/// The kinds of disks that are expected to perform alike. Nodes exchange the numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) enum Kind {
    Rotating = 1,
    Flash = 2,
    Nvme = 3,
}

/// A disk's completed reads and writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Load {
    pub requests: u64,
    pub sectors: u64,
    /// The sum of their latencies.
    pub waited_ms: u64,
}

/// One disk's load during a period.
pub(super) struct DiskLoad {
    pub(super) name: String,
    pub(super) kind: Kind,
    pub(super) load: Load,
}

impl Load {
    /// `None` if a counter has wrapped around.
    pub(super) fn since(self, earlier: Self) -> Option<Self> {
        Some(Self {
            requests: self.requests.checked_sub(earlier.requests)?,
            sectors: self.sectors.checked_sub(earlier.sectors)?,
            waited_ms: self.waited_ms.checked_sub(earlier.waited_ms)?,
        })
    }

    /// Whether the disk may be slow, and none of `others` can be compared with it.
    pub(super) fn lacks_peers(self, others: &[Self]) -> bool {
        self.is_busy() && was_slow(self, others).is_none()
    }

    fn is_busy(self) -> bool {
        self.requests >= MIN_REQUESTS || self.waited_ms >= MIN_WAITED_MS
    }

    fn latency_us(self) -> u64 {
        self.waited_ms.saturating_mul(1000) / self.requests.max(1)
    }
}

/// Whether one disk counts as slow.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Pace {
    pub is_slow: bool,
    #[serde(skip)]
    contradictions: u32,
}

impl Pace {
    /// Takes one period's load of this disk, and of the other disks of its kind.
    pub(super) fn observe(&mut self, own: Load, others: &[Load]) {
        let Some(was_slow) = was_slow(own, others) else {
            return;
        };
        self.contradictions = if was_slow == self.is_slow {
            0
        } else {
            self.contradictions + 1
        };
        if self.contradictions >= PERIODS {
            *self = Self {
                is_slow: was_slow,
                contradictions: 0,
            };
        }
    }
}

fn was_slow(own: Load, others: &[Load]) -> Option<bool> {
    if !own.is_busy() {
        return None;
    }
    if own.latency_us() < MIN_LATENCY_US {
        return Some(false);
    }
    let peers = others.iter().filter(|other| {
        other.requests >= own.requests.div_ceil(2) && other.sectors >= own.sectors / 2
    });
    let mut latencies: Vec<u64> = peers.map(|peer| peer.latency_us()).collect();
    latencies.sort_unstable();
    let median = latencies.get(latencies.len() / 2)?;
    Some(own.latency_us() >= median.saturating_mul(FACTOR))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(requests: u64, latency_ms: u64) -> Load {
        Load {
            requests,
            sectors: requests * 8,
            waited_ms: requests * latency_ms,
        }
    }

    #[test]
    fn only_a_disk_that_is_far_behind_equally_busy_peers_is_slow() {
        for (own, others, expected) in [
            (
                load(1000, 50),
                vec![load(1000, 5), load(900, 6)],
                Some(true),
            ),
            (
                load(1000, 50),
                vec![load(1000, 5), load(1000, 40)],
                Some(false),
            ),
            (load(1000, 10), vec![load(1000, 1)], Some(false)),
            (load(1000, 50), vec![load(200, 1)], None),
            (load(1000, 50), vec![], None),
            (load(10, 900), vec![load(10, 1)], None),
            (load(20, 3000), vec![load(20, 1)], Some(true)),
        ] {
            assert_eq!(
                was_slow(own, &others),
                expected,
                "{own:?} against {others:?}"
            );
        }
    }

    #[test]
    fn a_verdict_needs_several_periods_in_a_row() {
        let mut pace = Pace::default();
        let mut after = |periods, latency_ms| {
            for _ in 0..periods {
                pace.observe(load(1000, latency_ms), &[load(1000, 5)]);
            }
            pace.is_slow
        };
        assert_eq!(
            [after(PERIODS - 1, 90), after(1, 5), after(PERIODS - 1, 90)],
            [false; 3]
        );
        assert_eq!(
            [after(1, 90), after(PERIODS - 1, 5), after(1, 5)],
            [true, true, false]
        );
    }
}
