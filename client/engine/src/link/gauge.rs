//! Classifies the network behind a link, for the choice between direct and relayed writes. There is
//! no I/O.

use proto_frame::runtime::socket::TcpStats;

use crate::mirror::Reach;

/// An idle round trip of this length leaves the site. The extra hop of a relay then adds little.
const DISTANT_RTT_MS: u64 = 5;
/// A link is slow if packets queue this long while it carries less than 100 Mbit/s.
const QUEUED_RTT_MS: u64 = 20;
const SLOW_BYTES_PER_MS: u64 = 12_500;
/// Fewer bytes between two samples are only pings.
const MIN_SAMPLE_BYTES: u64 = 2_048;
/// Relaying shortens the queue that showed the link to be slow, so the finding lasts this long. It
/// ends early if the link carries this rate without a queue.
const SLOW_LASTS_MS: u64 = 600_000;
const FAST_BYTES_PER_MS: u64 = 1_000;

/// What one connection has shown of its network. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Gauge {
    is_local: bool,
    is_distant: bool,
    slow_until: u64,
    sampled_at: u64,
    /// The bytes moved until `sampled_at`.
    moved_bytes: u64,
}

impl Gauge {
    /// `is_local`: both ends of the connection are on this host.
    pub fn new(now: u64, is_local: bool, stats: &TcpStats) -> Self {
        Self {
            is_local,
            is_distant: stats.min_rtt_ms >= DISTANT_RTT_MS,
            slow_until: 0,
            sampled_at: now,
            moved_bytes: 0,
        }
    }

    /// Takes in TCP's statistics, and the bytes received plus those acknowledged so far.
    pub fn on_sample(&mut self, now: u64, stats: &TcpStats, moved_bytes: u64) {
        let since = std::mem::replace(&mut self.sampled_at, now);
        let before = std::mem::replace(&mut self.moved_bytes, moved_bytes);
        let moved = moved_bytes.saturating_sub(before);
        let rate = moved / now.saturating_sub(since).max(1);
        self.is_distant = stats.min_rtt_ms >= DISTANT_RTT_MS;
        if moved >= MIN_SAMPLE_BYTES && stats.rtt_ms >= QUEUED_RTT_MS && rate < SLOW_BYTES_PER_MS {
            self.slow_until = now + SLOW_LASTS_MS;
        } else if rate >= SLOW_BYTES_PER_MS || rate >= FAST_BYTES_PER_MS && stats.rtt_ms == 0 {
            self.slow_until = 0;
        }
    }

    pub fn reach(&self) -> Reach {
        // On one host, a long round trip means busy CPUs, and relaying would add to their load.
        if self.is_distant || !self.is_local && self.sampled_at < self.slow_until {
            Reach::Slow
        } else if self.is_local {
            Reach::Local
        } else {
            Reach::Lan
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The class after one sample a second, each with its round trip and its rate in Mbit/s.
    fn reach(is_local: bool, min_rtt_ms: u64, samples: &[(u64, u64)]) -> Reach {
        let stats = |rtt_ms| TcpStats {
            rtt_ms,
            min_rtt_ms,
            ..TcpStats::default()
        };
        let mut gauge = Gauge::new(0, is_local, &stats(min_rtt_ms));
        let mut moved = 0;
        for (second, (rtt_ms, mbit)) in (1..).zip(samples) {
            moved += mbit * 125_000;
            gauge.on_sample(second * 1_000, &stats(*rtt_ms), moved);
        }
        gauge.reach()
    }

    #[test]
    fn a_distant_link_is_slow_from_the_start() {
        assert_eq!(
            [
                reach(true, 0, &[]),
                reach(false, 2, &[]),
                reach(false, 75, &[])
            ],
            [Reach::Local, Reach::Lan, Reach::Slow]
        );
    }

    #[test]
    fn a_queue_makes_a_link_slow_only_at_a_low_rate() {
        assert_eq!(reach(false, 0, &[(80, 330)]), Reach::Lan);
        assert_eq!(reach(false, 0, &[(80, 0)]), Reach::Lan);
        assert_eq!(reach(false, 0, &[(80, 3)]), Reach::Slow);
    }

    #[test]
    fn a_link_stays_slow_until_it_proves_fast() {
        assert_eq!(reach(false, 0, &[(80, 3), (0, 0), (8, 10)]), Reach::Slow);
        assert_eq!(reach(false, 0, &[(80, 3), (0, 10)]), Reach::Lan);
        assert_eq!(reach(false, 0, &[(80, 3), (9, 900)]), Reach::Lan);
    }

    #[test]
    fn an_overloaded_host_does_not_make_its_local_link_slow() {
        assert_eq!(reach(true, 0, &[(80, 3)]), Reach::Local);
    }
}
