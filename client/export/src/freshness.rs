//! Whether a gateway has applied the cluster's latest metadata. No lease covers a login or the
//! partner's description of a volume, so a front end asks here before it answers.
//!
//! The gateway runs one *round* at a time: it reads the leader's revision, and waits until it has
//! applied that revision. A round answers all requests that were made before it began.

use std::time::Duration;

use client_block::clock::now_ms;
use tokio::sync::watch;

/// The metadata counts as stale once a request has waited this long. That covers an election, and
/// is less than the timeout of any host's login.
const STALE_AFTER_MS: u64 = 4_000;

/// Rounds are numbered from 1, and times are those of [`now_ms`].
#[derive(Clone, Copy, Default)]
struct Rounds {
    is_enabled: bool,
    wanted: u64,
    begun: u64,
    finished: u64,
    /// When the latest finished round began.
    finished_from: u64,
    /// Set while a request waits: when the metadata turns stale.
    stale_at: Option<u64>,
}

impl Rounds {
    /// Returns the round that answers a request.
    fn request(&mut self, now: u64) -> u64 {
        if self.is_enabled {
            self.wanted = self.begun + 1;
            self.stale_at.get_or_insert(now + STALE_AFTER_MS);
        }
        self.wanted
    }

    fn begin(&mut self, now: u64) -> Round {
        self.begun += 1;
        Round {
            number: self.begun,
            began_at: now,
        }
    }

    fn finish(&mut self, round: Round, now: u64) {
        self.finished = round.number;
        self.finished_from = round.began_at;
        self.stale_at = (self.wanted > self.finished).then_some(now + STALE_AFTER_MS);
    }

    fn is_stale(&self, now: u64) -> bool {
        self.stale_at.is_some_and(|at| now >= at)
    }
}

/// A round that has begun. Drop it if it fails, and begin another.
#[derive(Clone, Copy)]
pub struct Round {
    number: u64,
    began_at: u64,
}

/// Clones share their state. Until [`Self::enable`], everything counts as current.
#[derive(Clone, Default)]
pub struct Freshness(watch::Sender<Rounds>);

impl Freshness {
    /// Call before the first [`Self::next_round`].
    pub fn enable(&self) {
        self.0.send_modify(|rounds| rounds.is_enabled = true);
    }

    pub fn is_enabled(&self) -> bool {
        self.0.borrow().is_enabled
    }

    /// Asks for a round without waiting for it, and returns its number.
    pub fn request(&self) -> u64 {
        let mut number = 0;
        self.0.send_if_modified(|rounds| {
            let before = rounds.wanted;
            number = rounds.request(now_ms());
            number != before
        });
        number
    }

    /// Waits, without a limit, until the gateway has applied all metadata that is committed now.
    pub async fn catch_up(&self) {
        self.await_round(self.request()).await;
    }

    async fn await_round(&self, number: u64) {
        let mut rounds = self.0.subscribe();
        // The sender is in `self`, so this cannot fail.
        let _ = rounds.wait_for(|rounds| rounds.finished >= number).await;
    }

    /// Like [`Self::catch_up`], but returns false as soon as the metadata is stale.
    pub async fn confirm(&self) -> bool {
        if !self.is_enabled() {
            return true;
        }
        let number = self.request();
        // Callers go by `is_stale`, so a failure must agree with it. The end of the round before
        // this one defers that once.
        loop {
            let left_ms = self
                .0
                .borrow()
                .stale_at
                .map_or(0, |at| at.saturating_sub(now_ms()));
            if tokio::time::timeout(Duration::from_millis(left_ms + 1), self.await_round(number))
                .await
                .is_ok()
            {
                return true;
            }
            if self.is_stale() {
                return false;
            }
        }
    }

    /// Whether a request has been waiting for too long.
    pub fn is_stale(&self) -> bool {
        self.0.borrow().is_stale(now_ms())
    }

    /// Whether a round that began at most this long ago has finished.
    pub fn is_confirmed_within(&self, age_ms: u64) -> bool {
        let rounds = *self.0.borrow();
        !rounds.is_enabled || rounds.finished > 0 && now_ms() <= rounds.finished_from + age_ms
    }

    /// Waits for a request, and begins a round. The gateway ends it with
    /// [`SessionTable::confirmed`](crate::table::SessionTable::confirmed).
    pub async fn next_round(&self) -> Round {
        let mut rounds = self.0.subscribe();
        // The sender is in `self`, so this cannot fail.
        let _ = rounds
            .wait_for(|rounds| rounds.wanted > rounds.finished)
            .await;
        let mut round = Round {
            number: 0,
            began_at: 0,
        };
        self.0.send_modify(|rounds| round = rounds.begin(now_ms()));
        round
    }

    pub(crate) fn finish(&self, round: Round) {
        self.0.send_modify(|rounds| rounds.finish(round, now_ms()));
    }

    /// Makes the metadata stale, and returns the round that ends that.
    #[cfg(test)]
    pub(crate) fn turn_stale(&self) -> Round {
        self.0.send_replace(Rounds {
            is_enabled: true,
            wanted: 1,
            begun: 1,
            stale_at: Some(0),
            ..Rounds::default()
        });
        Round {
            number: 1,
            began_at: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_answers_only_the_requests_that_preceded_it() {
        let mut rounds = Rounds {
            is_enabled: true,
            ..Rounds::default()
        };
        let early = rounds.request(0);
        let round = rounds.begin(1);
        let late = rounds.request(2);
        rounds.finish(round, 3);
        assert!((early..late).contains(&rounds.finished));
        assert!(!rounds.is_stale(2 + STALE_AFTER_MS) && rounds.is_stale(3 + STALE_AFTER_MS));
    }

    #[test]
    fn metadata_is_stale_until_a_round_succeeds() {
        let mut rounds = Rounds {
            is_enabled: true,
            ..Rounds::default()
        };
        assert!(!rounds.is_stale(u64::MAX), "nothing was asked");
        rounds.request(0);
        rounds.begin(0);
        rounds.request(STALE_AFTER_MS - 1);
        assert!(rounds.is_stale(STALE_AFTER_MS));
        let round = rounds.begin(STALE_AFTER_MS);
        rounds.finish(round, STALE_AFTER_MS);
        assert!(!rounds.is_stale(u64::MAX));
    }
}
