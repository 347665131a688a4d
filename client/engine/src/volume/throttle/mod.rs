//! Holds a volume's requests to its limits, and shares the limits fairly between requesters.
//!
//! A request waits here before it is split. It holds no range lock and no place in a mirror's
//! window, so it can always be aborted, and `status` does not take it for a stall. The requesters'
//! own windows bound the queues (R11).
//!
//! Fairness is start-time fair queueing: each requester has a clock that advances by the cost of
//! its requests, and the requester with the earliest clock goes next.

mod bucket;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use proto_cluster::cluster::{LimitKind, QosOptions};
use proto_cluster::stats::ThrottleSample;

use self::bucket::{Bucket, MS, Nanos};
use crate::block::BlockRequest;

/// The least value of [`Throttle::catch_up`]. It covers several timer ticks.
const MIN_CATCH_UP: Nanos = 10 * MS;

/// Indexes of queues and clocks.
const READ: usize = 0;
const WRITE: usize = 1;
const TOTAL: usize = 2;

/// A request and its origin.
#[derive(Debug)]
pub(super) struct Submission {
    pub id: u64,
    pub requester: u64,
    pub request: BlockRequest,
}

#[derive(Debug)]
struct Waiting {
    submission: Submission,
    /// Its place in the order of arrival.
    number: u64,
    since_ms: u64,
}

#[derive(Debug, Default)]
struct Requester {
    queues: [VecDeque<Waiting>; 2],
    /// The service received in each direction, and in total.
    clocks: [Nanos; 3],
}

impl Requester {
    /// The next request of a direction. It may pass earlier requests of the other direction unless
    /// it overlaps one.
    fn next(&self, direction: usize) -> Option<&Waiting> {
        let next = self.queues[direction].front()?;
        let bytes = extent(&next.submission.request);
        let earlier = self.queues[1 - direction]
            .iter()
            .take_while(|other| other.number < next.number);
        let mut earlier = earlier.map(|other| extent(&other.submission.request));
        (!earlier.any(|other| overlap(&other, &bytes))).then_some(next)
    }
}

/// Orders requests by their requester's clock, and then by arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    clock: Nanos,
    number: u64,
}

/// The requester that is next in one direction.
struct Nominee {
    key: u64,
    direction: usize,
    /// When the limits allow its request.
    ready_at: Nanos,
    /// The lower goes first if both directions are allowed.
    rank: Rank,
}

/// The limits of one volume.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    buckets: Vec<Bucket>,
    /// Those that wait, or have had more than their share lately.
    requesters: BTreeMap<u64, Requester>,
    /// The latest clocks at which a request started.
    clocks: [Nanos; 3],
    /// The highest cost of a request since the volume last rested.
    highest_cost: Nanos,
    arrivals: u64,
    waiting: u64,
    delayed: u64,
    delayed_ms: u64,
}

impl Throttle {
    /// Replaces the limits. Call [`Self::release`] next.
    pub(super) fn set(&mut self, now_ms: u64, options: &QosOptions) {
        let mut old = std::mem::take(&mut self.buckets);
        for (kind, rate) in &options.limits {
            let new = Bucket::new(nanos(now_ms), *kind, *rate, options.burst_ms);
            self.buckets
                .push(match old.iter().position(|old| old.kind == *kind) {
                    Some(at) => new.after(old.swap_remove(at)),
                    None => new,
                });
        }
        self.highest_cost = 0;
        // Costs under the old limits say nothing about shares of the new ones.
        for requester in self.requesters.values_mut() {
            requester.clocks = self.clocks;
        }
    }

    /// Whether a request has to go through [`Self::submit`]. Flushes are never limited.
    pub(super) fn applies_to(&self, request: &BlockRequest) -> bool {
        !self.buckets.is_empty() && !matches!(request, BlockRequest::Flush)
    }

    /// Queues a request, and returns the requests that may start now.
    pub(super) fn submit(&mut self, now_ms: u64, submission: Submission) -> Vec<Submission> {
        let id = submission.id;
        let direction = direction(&submission.request);
        let catch_up = self.catch_up();
        let requester = self.requesters.entry(submission.requester).or_default();
        for (own, common) in requester.clocks.iter_mut().zip(self.clocks) {
            *own = (*own).max(common - catch_up);
        }
        self.arrivals += 1;
        self.waiting += 1;
        requester.queues[direction].push_back(Waiting {
            submission,
            number: self.arrivals,
            since_ms: now_ms,
        });
        let released = self.release(now_ms);
        self.delayed += u64::from(released.iter().all(|released| released.id != id));
        released
    }

    /// Removes a waiting request. Returns whether there was one.
    pub(super) fn abort(&mut self, now_ms: u64, id: u64) -> bool {
        let mut queues = self
            .requesters
            .values_mut()
            .flat_map(|requester| &mut requester.queues);
        let found = queues.find_map(|queue| {
            queue.remove(queue.iter().position(|next| next.submission.id == id)?)
        });
        found
            .map(|waiting| self.end_wait(now_ms, waiting))
            .is_some()
    }

    /// Returns the requests that may start now.
    pub(super) fn release(&mut self, now_ms: u64) -> Vec<Submission> {
        let mut released = Vec::new();
        let allowed = |nominee: &Nominee| nominee.ready_at <= nanos(now_ms);
        while let Some(Nominee { key, direction, .. }) =
            self.nominees().filter(allowed).min_by_key(|next| next.rank)
        {
            let requester = self.requesters.get_mut(&key).expect("it was chosen");
            let waiting = requester.queues[direction]
                .pop_front()
                .expect("it was chosen");
            let bytes = transferred(&waiting.submission.request);
            let mut costs = [0; 3];
            for bucket in self
                .buckets
                .iter_mut()
                .filter(|bucket| counts(bucket.kind, direction))
            {
                let clock = if counts(bucket.kind, 1 - direction) {
                    TOTAL
                } else {
                    direction
                };
                costs[clock] = costs[clock].max(bucket.charge(nanos(now_ms), bytes));
            }
            for clock in [direction, TOTAL] {
                self.clocks[clock] = self.clocks[clock].max(requester.clocks[clock]);
                requester.clocks[clock] += costs[clock];
                self.highest_cost = self.highest_cost.max(costs[clock]);
            }
            released.push(self.end_wait(now_ms, waiting));
        }
        released
    }

    /// Forgets idle requesters that have nothing left to make up for.
    pub(super) fn prune(&mut self, now_ms: u64) {
        let is_rested = self
            .buckets
            .iter()
            .all(|bucket| bucket.ready_at() + MIN_CATCH_UP < nanos(now_ms));
        if is_rested {
            self.highest_cost = 0;
        }
        let common = self.clocks;
        let catch_up = self.catch_up();
        self.requesters.retain(|_, requester| {
            let has_spent = requester
                .clocks
                .iter()
                .zip(common)
                .any(|(own, common)| *own > (common - catch_up).max(0));
            requester.queues.iter().any(|queue| !queue.is_empty()) || has_spent && !is_rested
        });
    }

    /// When [`Self::release`] is due; `None` if no request waits.
    pub(super) fn release_at_ms(&self) -> Option<u64> {
        if self.waiting == 0 {
            return None;
        }
        let at = self.nominees().map(|nominee| nominee.ready_at).min()?;
        Some((at.max(0) as u64).div_ceil(MS as u64))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting == 0
    }

    pub(super) fn sample(&self, now_ms: u64) -> ThrottleSample {
        let limits = self
            .buckets
            .iter()
            .map(|bucket| bucket.sample(nanos(now_ms)))
            .collect();
        ThrottleSample {
            waiting: self.waiting,
            delayed: self.delayed,
            delayed_us: self.delayed_ms * 1_000,
            limits,
        }
    }

    fn end_wait(&mut self, now_ms: u64, waiting: Waiting) -> Submission {
        self.waiting -= 1;
        self.delayed_ms += now_ms.saturating_sub(waiting.since_ms);
        waiting.submission
    }

    fn ready_at(&self, direction: usize) -> Nanos {
        let buckets = self
            .buckets
            .iter()
            .filter(|bucket| counts(bucket.kind, direction));
        buckets.map(Bucket::ready_at).max().unwrap_or(0)
    }

    /// The clock that orders the requests of a direction: its own if it has a limit of its own.
    fn clock_of(&self, direction: usize) -> usize {
        let is_own = |bucket: &Bucket| !counts(bucket.kind, 1 - direction);
        if self.buckets.iter().any(is_own) {
            direction
        } else {
            TOTAL
        }
    }

    /// How much unused share a requester keeps. It may also overdraw the buckets by this much while
    /// it is behind the others. Otherwise a requester with one request in flight would get only one
    /// request for each timer tick, or for each large request of another.
    fn catch_up(&self) -> Nanos {
        MIN_CATCH_UP + 2 * self.highest_cost
    }

    fn nominees(&self) -> impl Iterator<Item = Nominee> + use<> {
        let nominee = |direction: usize| {
            let clock = self.clock_of(direction);
            let all = self
                .requesters
                .iter()
                .filter_map(|(key, it)| Some((*key, it.clocks, it.next(direction)?.number)));
            let (key, clocks, number) =
                all.min_by_key(|(_, clocks, number)| (clocks[clock], *number))?;
            let advance = if clocks[clock] < self.clocks[clock] {
                self.catch_up()
            } else {
                0
            };
            Some(Nominee {
                key,
                direction,
                ready_at: self.ready_at(direction) - advance,
                rank: Rank {
                    clock: clocks[TOTAL],
                    number,
                },
            })
        };
        [READ, WRITE].map(nominee).into_iter().flatten()
    }
}

fn nanos(ms: u64) -> Nanos {
    ms as Nanos * MS
}

fn counts(kind: LimitKind, direction: usize) -> bool {
    if direction == READ {
        kind.counts_reads()
    } else {
        kind.counts_writes()
    }
}

fn direction(request: &BlockRequest) -> usize {
    if matches!(request, BlockRequest::Read { .. }) {
        READ
    } else {
        WRITE
    }
}

/// The bytes of the volume that a request touches.
pub(super) fn extent(request: &BlockRequest) -> Range<u64> {
    match request {
        BlockRequest::Read { offset, len } => *offset..offset + u64::from(*len),
        BlockRequest::Write { offset, data, .. } => *offset..offset + data.len() as u64,
        BlockRequest::Discard { offset, len } | BlockRequest::WriteZeroes { offset, len, .. } => {
            *offset..offset + len
        }
        BlockRequest::Flush => 0..0,
    }
}

pub(super) fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

fn transferred(request: &BlockRequest) -> u64 {
    match request {
        BlockRequest::Read { len, .. } => (*len).into(),
        BlockRequest::Write { data, .. } => data.len() as u64,
        BlockRequest::Discard { .. } | BlockRequest::WriteZeroes { .. } | BlockRequest::Flush => 0,
    }
}
