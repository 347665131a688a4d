//! Decides when to ping an initiator, and when it counts as gone.
//!
//! Two things show that an initiator is there: bytes received from it, and bytes that its TCP has
//! acknowledged. A write to the local socket shows nothing. The acknowledgement of a ping does not
//! count either, because the kernel sends it for a frozen process too.

use std::ops::Range;
use std::time::{Duration, Instant};

/// Idle time after which the target pings the initiator (§11.19).
pub const PING_AFTER: Duration = Duration::from_secs(3);
/// Time after an unanswered ping at which the target drops the connection, unless the initiator
/// makes progress.
///
/// When the network recovers, the initiator's TCP stack may deliver old commands. They must not be
/// executed after another path, connection or host has taken over, so the target has to time out
/// first. open-iscsi times out after 5 s + 5 s, and libiscsi after 15 s.
pub const PING_TIMEOUT: Duration = Duration::from_secs(6);
/// Time after which an unanswered ping is overdue, unless the initiator makes progress.
pub const PING_OVERDUE: Duration = Duration::from_secs(1);
/// Interval between samples of the acknowledged bytes while a ping is in flight.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// A ping in flight.
struct Ping {
    sent: Instant,
    /// Its place in the output stream.
    bytes: Range<u64>,
}

/// The latest reading of how much of the output stream the initiator's TCP has acknowledged.
struct Sample {
    at: Instant,
    position: u64,
}

/// What is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    Nothing,
    Ping,
    Drop,
}

pub(super) struct Liveness {
    /// The initiator made progress at this time or later.
    progress: Instant,
    ping: Option<Ping>,
    sample: Sample,
    /// Replaces the default times if the initiator has another path. It also covers time in which
    /// this process was frozen, because the commands that wait in the socket may have been repeated
    /// on that path.
    pub(super) limit: Option<Duration>,
}

impl Liveness {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            progress: now,
            ping: None,
            sample: Sample {
                at: now,
                position: 0,
            },
            limit: None,
        }
    }

    fn ping_after(&self) -> Duration {
        self.limit
            .map_or(PING_AFTER, |limit| PING_AFTER.min(limit / 3))
    }

    /// From when no command may start, whatever arrives then. `None` without a limit.
    pub(super) fn expires_at(&self) -> Option<Instant> {
        self.limit.map(|limit| self.progress + limit)
    }

    /// Bytes have arrived. They need not complete a PDU, and the answer to a ping may be far behind
    /// them.
    pub(super) fn heard(&mut self, now: Instant) {
        self.progress = now;
        self.ping = None;
    }

    /// The initiator's TCP has acknowledged the output stream up to `position`.
    pub(super) fn acknowledged(&mut self, now: Instant, position: u64) {
        let previous = std::mem::replace(&mut self.sample, Sample { at: now, position });
        let is_ping = self.ping.as_ref().is_some_and(|ping| {
            ping.bytes.start <= previous.position && position <= ping.bytes.end
        });
        if position > previous.position && !is_ping {
            // The bytes were acknowledged at some time since the previous sample. Assuming the
            // earliest keeps the bound.
            self.progress = self.progress.max(previous.at);
        }
    }

    /// A ping occupies `bytes` of the output stream.
    pub(super) fn pinged(&mut self, now: Instant, bytes: Range<u64>) {
        self.ping = Some(Ping { sent: now, bytes });
    }

    /// When the ping in flight will have been unanswered for `wait`. Progress restarts the wait.
    fn unanswered_for(&self, wait: Duration) -> Option<Instant> {
        self.ping
            .as_ref()
            .map(|ping| ping.sent.max(self.progress + self.ping_after()) + wait)
    }

    pub(super) fn overdue_at(&self) -> Option<Instant> {
        self.unanswered_for(PING_OVERDUE)
    }

    pub(super) fn deadline(&self) -> Instant {
        let unanswered = self
            .unanswered_for(PING_TIMEOUT)
            .map(|at| self.expires_at().unwrap_or(at));
        unanswered.unwrap_or(self.progress + self.ping_after())
    }

    pub(super) fn due(&self, now: Instant) -> Due {
        match &self.ping {
            _ if now < self.deadline() => Due::Nothing,
            None if self.expires_at().is_none_or(|at| now < at) => Due::Ping,
            _ => Due::Drop,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUND: Duration = PING_AFTER.saturating_add(PING_TIMEOUT);
    const QUEUED: u64 = 1 << 20;

    /// Drives a session that has `QUEUED` bytes of output ahead of its ping. `acknowledged` gives
    /// the acknowledged position by time. Returns when the connection is dropped.
    fn dropped_after(acknowledged: impl Fn(Duration) -> u64) -> Option<Duration> {
        let start = Instant::now();
        let mut liveness = Liveness::new(start);
        (0..1_000)
            .map(|step| PING_AFTER + SAMPLE_INTERVAL * step)
            .find(|&elapsed| {
                let now = start + elapsed;
                liveness.acknowledged(now, acknowledged(elapsed));
                if liveness.due(now) == Due::Ping {
                    liveness.pinged(now, QUEUED..QUEUED + 48);
                }
                liveness.due(now) == Due::Drop
            })
    }

    #[test]
    fn slow_reader_is_kept() {
        assert_eq!(dropped_after(|elapsed| elapsed.as_secs() / 5 * 1_000), None);
    }

    #[test]
    fn reader_that_vanishes_is_dropped_within_the_bound() {
        for last in [0, 1, 4, 20, 100].map(Duration::from_secs) {
            let dropped = dropped_after(|elapsed| elapsed.min(last).as_millis() as u64)
                .expect("it is dropped");
            assert!(
                dropped <= last + BOUND && dropped >= last + PING_TIMEOUT,
                "{last:?}: {dropped:?}"
            );
        }
    }

    #[test]
    fn acknowledged_ping_does_not_count_as_an_answer() {
        assert_eq!(
            dropped_after(|elapsed| if elapsed > PING_AFTER {
                QUEUED + 48
            } else {
                QUEUED
            }),
            Some(BOUND)
        );
    }

    #[test]
    fn limit_also_counts_the_time_before_a_late_ping() {
        let start = Instant::now();
        let limit = Duration::from_secs(6);
        let mut liveness = Liveness {
            limit: Some(limit),
            ..Liveness::new(start)
        };
        assert_eq!(
            (liveness.due(start + limit / 3), liveness.due(start + limit)),
            (Due::Ping, Due::Drop)
        );
        liveness.pinged(start + limit / 2, 0..48);
        assert_eq!(liveness.deadline(), start + limit);
    }

    #[test]
    fn received_bytes_answer_a_ping() {
        let start = Instant::now();
        let mut liveness = Liveness::new(start);
        liveness.pinged(start + PING_AFTER, 0..48);
        assert_eq!(
            liveness.overdue_at(),
            Some(start + PING_AFTER + PING_OVERDUE)
        );
        liveness.heard(start + PING_TIMEOUT);
        assert_eq!(
            (liveness.overdue_at(), liveness.due(start + BOUND)),
            (None, Due::Ping)
        );
    }
}
