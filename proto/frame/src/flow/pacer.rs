//! A send window above TCP's own, which keeps the queue at the network's bottleneck short.
//!
//! CUBIC fills a bottleneck's buffer until it overflows. On a slow link, that delays or drops
//! everything else that the host sends, such as lease renewals and raft heartbeats. The pacer
//! therefore limits a connection's unacknowledged bytes to what the connection delivers in a target
//! time. Connections that share a bottleneck need not know of each other: their windows add up to
//! what the bottleneck carries in that time. A smaller window gets a longer target, so that their
//! shares converge. On a fast network the window soon exceeds the socket's buffer, and has no
//! effect.

use crate::runtime::socket::TcpStats;

/// The queueing delay to aim for with windows of [`LARGE_BYTES`] or more. Each halving of them adds
/// the second value.
const QUEUE_MS: u64 = 80;
const QUEUE_MS_PER_HALVING: f64 = 16.0;
const LARGE_BYTES: f64 = 1_048_576.0;
/// Smaller packets would be mostly headers.
const MIN_WINDOW_BYTES: u64 = 512;
/// The window after a pause, in segments: TCP's initial window, which paced connections share.
const INITIAL_SEGMENTS: u64 = 10;
/// The smallest share of [`INITIAL_SEGMENTS`].
const MIN_INITIAL_SEGMENTS: u64 = 3;
/// The most that the window grows in one round.
const MAX_GROWTH: u64 = 4;
/// The window shrinks to what was sent in this time, because the network may have become slower
/// during a pause.
const USAGE_MS: u64 = 1_000;
/// If windows this small miss the target for this many rounds, other traffic is filling the queue.
const STARVED_BYTES: u64 = 4_096;
const STARVED_ROUNDS: u32 = 4;
/// The target then rises above that delay, by at most this much. The connection would starve
/// otherwise.
const MAX_FOREIGN_MS: u64 = 700;
/// Raised targets end at multiples of this on the wall clock. If md99's connections did not lower
/// them together, they would take each other for other traffic forever.
const COMPETE_MS: u64 = 30_000;
/// Rounds up to this long are awaited without a timer, whose resolution would slow a fast network
/// down.
const FAST_ROUND_MS: u64 = 2;
const MAX_RETRY_MS: u64 = 20;

/// The period over which the use of the window is measured.
#[derive(Clone, Copy, Debug)]
struct UsagePeriod {
    since: u64,
    /// The stream offset at `since`.
    sent_before: u64,
}

/// How much of the link a round got.
#[derive(Clone, Copy, Debug)]
enum Share {
    Enough,
    /// The window is at most [`STARVED_BYTES`] for all sharers together.
    Starved,
}

/// The delay that other traffic causes.
#[derive(Clone, Copy, Debug)]
struct ForeignDelay {
    delay_ms: u64,
    until: u64,
}

/// The time until one write is acknowledged.
#[derive(Clone, Copy, Debug)]
struct Round {
    began: u64,
    acknowledged_before: u64,
    /// The stream offset that ends the round.
    end: u64,
    /// How long the round is known to have lasted. Its end may be noticed much later than it
    /// happened.
    lasted_ms: u64,
}

/// The send window of one connection. Times are in milliseconds.
///
/// `sharers` is the number of the process's connections that are waiting for their windows,
/// counting this one.
#[derive(Debug)]
pub struct Pacer {
    window: u64,
    sent: u64,
    acknowledged: u64,
    segment_bytes: u64,
    min_rtt_ms: u64,
    observed_at: u64,
    sent_at: u64,
    round: Option<Round>,
    last_round_ms: u64,
    usage: UsagePeriod,
    starved_rounds: u32,
    foreign: ForeignDelay,
    /// What the wall clock is ahead of `now`, modulo [`COMPETE_MS`].
    phase_ms: u64,
}

impl Pacer {
    /// A pacer for a new connection. `unix_ms` is the wall clock at `now`.
    pub fn new(now: u64, unix_ms: u64, stats: &TcpStats) -> Self {
        let mut pacer = Self {
            window: 0,
            sent: 0,
            acknowledged: 0,
            segment_bytes: stats.segment_bytes.max(MIN_WINDOW_BYTES),
            min_rtt_ms: stats.min_rtt_ms,
            observed_at: now,
            sent_at: now,
            round: None,
            last_round_ms: 0,
            usage: UsagePeriod {
                since: now,
                sent_before: 0,
            },
            starved_rounds: 0,
            foreign: ForeignDelay {
                delay_ms: 0,
                until: 0,
            },
            phase_ms: (unix_ms + COMPETE_MS - now % COMPETE_MS) % COMPETE_MS,
        };
        pacer.window = pacer.initial_window(1);
        pacer
    }

    /// The bytes that were written to the socket.
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// The bytes that the peer's TCP had acknowledged at the last observation.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Whether [`observe`](Self::observe) is due before the next write. On a fast network, it
    /// rarely is.
    pub fn needs_stats(&self, now: u64) -> bool {
        self.room() == 0
            || self.sent - self.acknowledged > self.segment_bytes
                && now >= self.observed_at + QUEUE_MS
    }

    /// The bytes that may be written now.
    pub fn allowance(&mut self, now: u64, sharers: u64) -> u64 {
        let UsagePeriod { since, sent_before } = self.usage;
        if now >= since + USAGE_MS {
            let used = if now >= self.sent_at + USAGE_MS {
                0
            } else {
                self.sent - sent_before
            };
            self.window = self.window.min(used.max(self.initial_window(sharers)));
            self.usage = UsagePeriod {
                since: now,
                sent_before: self.sent,
            };
        }
        self.room()
    }

    /// Records a write.
    pub fn on_sent(&mut self, now: u64, bytes: u64) {
        self.sent += bytes;
        self.sent_at = now;
        let acknowledged_before = self.acknowledged;
        let end = self.sent;
        self.round.get_or_insert(Round {
            began: now,
            acknowledged_before,
            end,
            lasted_ms: 0,
        });
    }

    /// How long to wait before observing again, when there is no allowance. The kernel signals no
    /// acknowledgements.
    pub fn retry_ms(&self, now: u64) -> u64 {
        let expected = self.last_round_ms.max(now.saturating_sub(self.sent_at));
        if expected <= FAST_ROUND_MS {
            0
        } else {
            (expected / 8).clamp(1, MAX_RETRY_MS)
        }
    }

    /// Takes in the socket's statistics, and adjusts the window.
    pub fn observe(&mut self, now: u64, stats: &TcpStats, sharers: u64) {
        self.acknowledged = self
            .acknowledged
            .max(self.sent.saturating_sub(stats.unacknowledged));
        self.segment_bytes = stats.segment_bytes.max(MIN_WINDOW_BYTES);
        self.min_rtt_ms = stats.min_rtt_ms;
        self.observed_at = now;
        let Some(round) = self.round.take() else {
            return;
        };
        let elapsed = now.saturating_sub(round.began);
        let delivered = self.acknowledged - round.acknowledged_before;
        let target = self.target_ms(now, sharers);
        let fitting = |took_ms: u64| (delivered * target / took_ms.max(1)).max(MIN_WINDOW_BYTES);
        if self.acknowledged < round.end {
            // Otherwise the peer is not reading, which says nothing about the network.
            if stats.in_transit {
                self.round = Some(Round {
                    lasted_ms: elapsed,
                    ..round
                });
                if elapsed > 2 * target {
                    // The network has become slower, and a round with the old window may last for
                    // minutes.
                    self.window = self
                        .window
                        .min(fitting(elapsed).max(self.initial_window(sharers)));
                }
            }
        } else if round.lasted_ms > target {
            let used = self.window.min(delivered.max(self.initial_window(sharers)));
            self.window = ((used + 3 * fitting(round.lasted_ms)) / 4).max(MIN_WINDOW_BYTES);
            let share = if self.window * sharers <= STARVED_BYTES {
                Share::Starved
            } else {
                Share::Enough
            };
            self.end_round(now, round.lasted_ms, share);
        } else if elapsed <= 2 * target {
            self.window = self
                .window
                .max(fitting(elapsed).min(delivered * MAX_GROWTH));
            self.end_round(now, round.lasted_ms, Share::Enough);
        }
    }

    fn end_round(&mut self, now: u64, took_ms: u64, share: Share) {
        self.last_round_ms = took_ms;
        self.starved_rounds = match share {
            Share::Starved => self.starved_rounds + 1,
            Share::Enough => 0,
        };
        if self.starved_rounds >= STARVED_ROUNDS {
            let until = now + COMPETE_MS - (now + self.phase_ms) % COMPETE_MS;
            self.foreign = ForeignDelay {
                delay_ms: (took_ms * 3 / 2).min(MAX_FOREIGN_MS),
                until,
            };
            self.starved_rounds = 0;
        }
    }

    /// How long a round should take.
    fn target_ms(&self, now: u64, sharers: u64) -> u64 {
        let halvings = (LARGE_BYTES / (self.window * sharers) as f64)
            .log2()
            .max(0.0);
        let queue_ms = QUEUE_MS + (halvings * QUEUE_MS_PER_HALVING) as u64;
        let ForeignDelay { delay_ms, until } = self.foreign;
        self.min_rtt_ms + self.min_rtt_ms / 4 + queue_ms + if now < until { delay_ms } else { 0 }
    }

    fn initial_window(&self, sharers: u64) -> u64 {
        self.segment_bytes * (INITIAL_SEGMENTS / sharers).max(MIN_INITIAL_SEGMENTS)
    }

    /// The free part of the window, unless it would make a needlessly small packet.
    fn room(&self) -> u64 {
        let free = self.window.saturating_sub(self.sent - self.acknowledged);
        if free >= self.segment_bytes.min(self.window / 2) {
            free
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests;
