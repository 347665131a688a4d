//! Decides whether a working link is slow, without I/O.
//!
//! Real traffic alone cannot prove that, because a peer whose disk or CPU is busy acknowledges late
//! too. A new connection is answered by the peer's kernel at once. A link is therefore slow only if
//! a handshake meets a queue behind slow traffic, or if a burst on new connections is slow.

use crate::traffic::Traffic;

/// A link is slow below 50 Mbit/s.
const SLOW_BYTES_PER_MS: u64 = 6_250;
/// Less traffic between two samples shows no rate.
const MIN_TRAFFIC_BYTES: u64 = 64 << 10;
/// A round trip that exceeds the link's usual one by this much has met a queue.
const QUEUE_US: u64 = 20_000;
/// The usual round trip rises by this much with each probe, so that it follows a new route.
const DRIFT_US: u64 = 100;
/// The verdict changes after this many probes against it, with none for it in between.
const PROBES_TO_CHANGE: u32 = 4;
/// Without a doubt, one in this many probes has a burst.
const BURST_EVERY: u32 = 16;

/// What one measurement says about a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    Fast,
    Slow,
    Unknown,
}

/// The time within which a link that is not slow delivers so many bytes.
pub(crate) fn allowed_us(bytes: u64, round_trip_us: u64) -> u64 {
    bytes * 1_000 / SLOW_BYTES_PER_MS + round_trip_us * 3 / 2
}

fn is_slow_rate(bytes: u64, span_us: u64) -> bool {
    bytes < SLOW_BYTES_PER_MS * span_us / 1_000
}

impl Traffic {
    fn looks_slow(&self) -> bool {
        self.acknowledged_bytes >= MIN_TRAFFIC_BYTES
            && is_slow_rate(self.acknowledged_bytes, self.busy_us)
    }

    fn is_fast(&self) -> bool {
        self.acknowledged_bytes >= MIN_TRAFFIC_BYTES
            && !is_slow_rate(self.acknowledged_bytes, self.elapsed_us)
    }
}

/// The recent measurements of one link.
#[derive(Default)]
pub(crate) struct Speed {
    usual_round_trip_us: Option<u64>,
    is_slow: bool,
    /// The probes against `is_slow` since the last one for it.
    contrary: u32,
    probes_until_burst: u32,
}

impl Speed {
    /// Takes in a probe's round trip, and the traffic since the previous probe. Returns what these
    /// show, or `None` if a burst should decide.
    pub fn observe(&mut self, round_trip_us: u64, traffic: &Traffic) -> Option<Pace> {
        let drift_us = if traffic.looks_slow() { 0 } else { DRIFT_US };
        let usual_us = self
            .usual_round_trip_us
            .map_or(round_trip_us, |us| round_trip_us.min(us + drift_us));
        self.usual_round_trip_us = Some(usual_us);
        self.probes_until_burst = self.probes_until_burst.saturating_sub(1);
        if traffic.is_fast() {
            return Some(Pace::Fast);
        }
        if round_trip_us >= usual_us + QUEUE_US {
            // A burst would only measure the queue, which other traffic may have caused.
            return Some(if traffic.looks_slow() {
                Pace::Slow
            } else {
                Pace::Unknown
            });
        }
        let is_in_doubt = self.contrary > 0 || !self.is_slow && traffic.looks_slow();
        if is_in_doubt || self.probes_until_burst == 0 {
            self.probes_until_burst = BURST_EVERY;
            return None;
        }
        Some(Pace::Unknown)
    }

    pub fn record(&mut self, pace: Pace) {
        if pace == Pace::Unknown {
            return;
        }
        let is_contrary = (pace == Pace::Slow) != self.is_slow;
        self.contrary = if is_contrary { self.contrary + 1 } else { 0 };
        if self.contrary == PROBES_TO_CHANGE {
            self.is_slow = !self.is_slow;
            self.contrary = 0;
        }
    }

    pub fn is_slow(&self) -> bool {
        self.is_slow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAN_US: u64 = 100;
    const QUEUED_US: u64 = 90_000;

    /// Two seconds in which a connection always had data to send.
    fn saturated(mbit: u64) -> Traffic {
        Traffic {
            elapsed_us: 2_000_000,
            acknowledged_bytes: mbit * 250_000,
            busy_us: 2_000_000,
            ..Traffic::default()
        }
    }

    fn on_lan() -> Speed {
        let mut speed = Speed::default();
        speed.probe(1, LAN_US, Traffic::default(), Pace::Fast);
        speed
    }

    impl Speed {
        /// Runs equal probes, and returns how many of them had a burst.
        fn probe(&mut self, count: u32, round_trip_us: u64, traffic: Traffic, burst: Pace) -> u32 {
            let mut bursts = 0;
            for _ in 0..count {
                let shown = self.observe(round_trip_us, &traffic);
                bursts += u32::from(shown.is_none());
                self.record(shown.unwrap_or(burst));
            }
            bursts
        }
    }

    #[test]
    fn slow_traffic_behind_a_queue_needs_no_burst() {
        let mut speed = on_lan();
        assert_eq!(speed.probe(4, QUEUED_US, saturated(10), Pace::Fast), 0);
        assert!(speed.is_slow());
        speed.probe(10_000, QUEUED_US, saturated(10), Pace::Fast);
        assert!(speed.is_slow());
    }

    #[test]
    fn slow_traffic_to_a_busy_peer_is_no_slow_link() {
        let mut speed = on_lan();
        assert_eq!(speed.probe(50, LAN_US, saturated(2), Pace::Fast), 50);
        assert!(!speed.is_slow());
    }

    #[test]
    fn a_queue_behind_fast_or_foreign_traffic_is_no_slow_link() {
        for traffic in [saturated(900), Traffic::default()] {
            let mut speed = on_lan();
            speed.probe(50, QUEUED_US, traffic, Pace::Slow);
            assert!(!speed.is_slow());
        }
    }

    #[test]
    fn an_idle_link_is_measured_rarely_until_a_burst_is_slow() {
        let mut speed = on_lan();
        assert_eq!(speed.probe(32, LAN_US, Traffic::default(), Pace::Fast), 2);
        assert_eq!(speed.probe(19, LAN_US, Traffic::default(), Pace::Slow), 4);
        assert!(speed.is_slow());
        assert_eq!(speed.probe(19, LAN_US, Traffic::default(), Pace::Fast), 4);
        assert!(!speed.is_slow());
    }

    #[test]
    fn mixed_results_do_not_change_the_verdict() {
        let mut speed = on_lan();
        for _ in 0..20 {
            speed.probe(3, LAN_US, saturated(2), Pace::Slow);
            speed.probe(5, LAN_US, saturated(2), Pace::Unknown);
            assert!(!speed.is_slow());
            speed.probe(1, LAN_US, saturated(2), Pace::Fast);
        }
    }
}
