//! The copies in flight to one peer, and their timeouts, without I/O.
//!
//! A copy's timeout runs only once the peer's TCP has acknowledged all of it, or while TCP
//! acknowledges nothing. So a slow network times no copy out, whereas a dead peer, a frozen one and
//! a hung disk do.

use std::collections::BTreeMap;

/// How long a peer may take to answer a copy that it has received.
pub const REPLY_TIMEOUT_MS: u64 = 3_000;

/// The action that is due on a connection to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    Nothing,
    /// Tell the gateway that the copies are advancing, so that it does not time them out either.
    ReportSlow,
    GiveUp,
}

#[derive(Debug)]
struct Sent<W> {
    waiter: W,
    /// The stream offset that the copy does not pass; `u64::MAX` until all of it is written.
    end: u64,
    since: u64,
}

/// Copies by tag, each with the `W` that waits for its result. Times are in milliseconds.
#[derive(Debug)]
pub struct CopyWindow<W> {
    sent: BTreeMap<u64, Sent<W>>,
    last_tag: u64,
    acknowledged: u64,
}

impl<W> Default for CopyWindow<W> {
    fn default() -> Self {
        Self {
            sent: BTreeMap::new(),
            last_tag: 0,
            acknowledged: 0,
        }
    }
}

impl<W> CopyWindow<W> {
    /// The number of unanswered copies.
    pub fn in_flight(&self) -> usize {
        self.sent.len()
    }

    /// Adds a copy that is about to be written, and returns its tag.
    pub fn insert(&mut self, now: u64, waiter: W) -> u64 {
        self.last_tag += 1;
        self.sent.insert(
            self.last_tag,
            Sent {
                waiter,
                end: u64::MAX,
                since: now,
            },
        );
        self.last_tag
    }

    /// Every copy has been written, and the stream has `offset` bytes.
    pub fn on_written(&mut self, offset: u64) {
        for sent in self
            .sent
            .values_mut()
            .rev()
            .take_while(|sent| sent.end == u64::MAX)
        {
            sent.end = offset;
        }
    }

    /// Removes an answered copy.
    pub fn remove(&mut self, tag: u64) -> Option<W> {
        self.sent.remove(&tag).map(|sent| sent.waiter)
    }

    /// The unanswered copies, oldest first.
    pub fn into_waiters(self) -> impl Iterator<Item = W> {
        self.sent.into_values().map(|sent| sent.waiter)
    }

    /// Checks the timeouts, given the bytes that the peer's TCP has acknowledged. Due a few times a
    /// second.
    pub fn check(&mut self, now: u64, acknowledged: u64) -> Due {
        let before = std::mem::replace(&mut self.acknowledged, acknowledged);
        let mut due = Due::Nothing;
        for sent in self.sent.values_mut() {
            if acknowledged > before && sent.end > before {
                sent.since = now;
                due = if sent.end > acknowledged {
                    Due::ReportSlow
                } else {
                    due
                };
            } else if now >= sent.since + REPLY_TIMEOUT_MS {
                return Due::GiveUp;
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When a copy of 100 bytes times out, if the peer acknowledges `limit` bytes at one per 100 ms
    /// and never replies.
    fn timed_out_at(limit: u64) -> Option<u64> {
        let mut window = CopyWindow::default();
        window.insert(0, ());
        window.on_written(100);
        (0..60_000)
            .step_by(100)
            .find(|now| window.check(*now, (now / 100).min(limit)) == Due::GiveUp)
    }

    #[test]
    fn a_copy_times_out_only_after_it_has_arrived_or_stopped_advancing() {
        assert_eq!(timed_out_at(0), Some(3_000));
        assert_eq!(timed_out_at(50), Some(8_000));
        assert_eq!(timed_out_at(100), Some(13_000));
        assert_eq!(
            timed_out_at(u64::MAX),
            Some(13_000),
            "later copies do not excuse it"
        );
    }

    #[test]
    fn only_copies_in_progress_are_reported_to_the_gateway() {
        let mut window = CopyWindow::default();
        window.insert(0, ());
        assert_eq!(window.check(250, 40), Due::ReportSlow);
        window.on_written(100);
        assert_eq!(
            [window.check(500, 40), window.check(750, 100)],
            [Due::Nothing; 2]
        );
    }
}
