//! Gets each query answered by some replica of its mirror.
//!
//! A query goes to the in-sync replica with the fewest requests in flight. It goes to the next if
//! that replica refuses it, loses its link or is overdue. When no replica is left, the query waits
//! and starts again (R12).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proto_base::id::{BlockIndex, ReplicaId};
use proto_base::limits::{BLOCK_SIZE, REGION_BLOCKS};
use proto_frame::frame::{Code, ReaderQuery, Reply, block_sum};

use super::peers::{Attempt, MAX_IN_FLIGHT, Peers};
use super::{LinkInput, Output, Source};
use crate::mirror::ReplicaDef;

/// The first and the longest wait of a query that no replica can answer. The wait doubles each
/// time.
const FIRST_RETRY_MS: u64 = 5;
const MAX_RETRY_MS: u64 = 250;

/// Sorts by request, so that the queries of one request form a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueryId {
    request: u64,
    /// Never reused.
    number: u64,
}

impl QueryId {
    const MIN: Self = Self {
        request: 0,
        number: 0,
    };
}

/// One mirror of one source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    /// The source's position in the chain.
    pub depth: usize,
    pub mirror: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Query {
    pub target: Target,
    pub what: ReaderQuery,
}

impl Query {
    pub fn block(&self) -> BlockIndex {
        let (ReaderQuery::Read { block, .. }
        | ReaderQuery::Changes { block, .. }
        | ReaderQuery::Mapped { block, .. }
        | ReaderQuery::Measure { block }) = self.what;
        block
    }
}

/// How a query has ended.
#[derive(Debug)]
pub(super) enum Answer {
    /// The reply fits the query, and its checksums match.
    Reply(Reply),
    /// Every in-sync replica has reported a bad block. For a read of several blocks, it is enough
    /// that one has and that no other is available.
    Bad,
    Deleted,
}

/// What a replica has done with a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    InFlight,
    Unavailable,
    Bad,
    Deleted,
}

#[derive(Debug)]
struct Open {
    query: Query,
    opened_at: u64,
    verdicts: BTreeMap<ReplicaId, Verdict>,
    /// It is in `ready` or in `delayed`.
    is_scheduled: bool,
    delay_ms: u64,
}

impl Open {
    fn has(&self, verdict: Verdict) -> bool {
        self.verdicts.values().any(|known| *known == verdict)
    }
}

#[derive(Debug, Default)]
pub(super) struct Queries {
    peers: Peers,
    open: BTreeMap<QueryId, Open>,
    last_number: u64,
    /// Queries that need a replica. This and `delayed` may also list queries that have ended.
    ready: BTreeMap<Target, VecDeque<QueryId>>,
    /// By the time of their next attempt.
    delayed: BTreeSet<(u64, QueryId)>,
    answered: VecDeque<(u64, Query, Answer)>,
    /// When each mirror last gave a useful reply.
    heard_at: BTreeMap<Target, u64>,
}

impl Queries {
    pub fn ask(&mut self, now: u64, request: u64, query: Query) {
        self.last_number += 1;
        let id = QueryId {
            request,
            number: self.last_number,
        };
        let open = Open {
            query,
            opened_at: now,
            verdicts: BTreeMap::new(),
            is_scheduled: false,
            delay_ms: FIRST_RETRY_MS,
        };
        self.open.insert(id, open);
        self.schedule(id);
    }

    /// Drops all queries of a request.
    pub fn cancel(&mut self, request: u64) {
        let id = |number| QueryId { request, number };
        self.open
            .extract_if(id(0)..=id(u64::MAX), |_, _| true)
            .for_each(drop);
        self.answered.retain(|(id, ..)| *id != request);
        if self.open.is_empty() {
            self.ready.clear();
            self.delayed.clear();
        }
    }

    /// Follows the replicas of `sources`. If the chain itself has changed, every request must have
    /// been cancelled.
    pub fn follow(&mut self, sources: &[Source], out: &mut Vec<Output>) {
        let lost = self.peers.follow(sources, out);
        self.on_lost(lost);
    }

    pub fn on_link(&mut self, now: u64, sources: &[Source], input: LinkInput) {
        let lost = match input {
            LinkInput::Up { volume, node } => self.peers.set_up((volume, node), true),
            LinkInput::Down { volume, node } => self.peers.set_up((volume, node), false),
            LinkInput::Reply {
                volume,
                node,
                tag,
                reply,
            } => {
                if let Some(attempt) = self.peers.on_reply((volume, node), tag) {
                    self.on_reply(now, sources, &attempt, reply);
                }
                return;
            }
        };
        self.on_lost(lost);
    }

    pub fn tick(&mut self, now: u64) {
        let expired = self.peers.expire(now);
        self.on_lost(expired);
        for id in self.peers.overdue(now) {
            self.schedule(id);
        }
        let due: Vec<_> = self
            .delayed
            .extract_if(..(now + 1, QueryId::MIN), |_| true)
            .collect();
        for (_, id) in due {
            let Some(open) = self.open.get_mut(&id) else {
                continue;
            };
            // A bad block may have been repaired. While a reply is awaited, though, it may complete
            // a unanimous verdict.
            let is_awaited = open.has(Verdict::InFlight);
            open.verdicts
                .retain(|_, verdict| is_awaited && *verdict != Verdict::Unavailable);
            open.is_scheduled = false;
            self.schedule(id);
        }
    }

    /// Sends what can be sent, and returns a query that has ended, with its request.
    pub fn poll(
        &mut self,
        now: u64,
        sources: &[Source],
        out: &mut Vec<Output>,
    ) -> Option<(u64, Query, Answer)> {
        let mut ready = std::mem::take(&mut self.ready);
        ready.retain(|_, queue| {
            while queue
                .front()
                .is_some_and(|id| self.dispatch(now, sources, *id, out))
            {
                queue.pop_front();
            }
            !queue.is_empty()
        });
        self.ready = ready;
        self.answered.pop_front()
    }

    /// The requests that have waited since `since` for a mirror that has given no useful reply in
    /// that time.
    pub fn stalled(&self, since: u64) -> BTreeSet<u64> {
        let is_silent = |target| self.heard_at.get(target).is_none_or(|at| *at <= since);
        let stalled = self
            .open
            .iter()
            .filter(|(_, open)| open.opened_at <= since && is_silent(&open.query.target));
        stalled.map(|(id, _)| id.request).collect()
    }

    fn schedule(&mut self, id: QueryId) {
        if let Some(open) = self.open.get_mut(&id).filter(|open| !open.is_scheduled) {
            open.is_scheduled = true;
            self.ready
                .entry(open.query.target)
                .or_default()
                .push_back(id);
        }
    }

    fn on_lost(&mut self, attempts: Vec<Attempt>) {
        for attempt in attempts {
            if let Some(open) = self.open.get_mut(&attempt.query) {
                open.verdicts.remove(&attempt.replica);
                self.schedule(attempt.query);
            }
        }
    }

    fn on_reply(&mut self, now: u64, sources: &[Source], attempt: &Attempt, reply: Reply) {
        let id = attempt.query;
        let Some(open) = self.open.get_mut(&id) else {
            return;
        };
        let target = open.query.target;
        let verdict = match reply {
            Reply::Failed {
                code: Code::Checksum | Code::ReadFailed,
                ..
            } => Verdict::Bad,
            // A deeper source goes only after its clone has been flattened, which the next chain
            // will show.
            Reply::Failed {
                code: Code::Invalid,
                ..
            } if target.depth == 0 => Verdict::Deleted,
            _ if fits(open.query, &reply, target.depth + 1 < sources.len()) => {
                self.peers.record_latency(now, attempt);
                self.heard_at.insert(target, now);
                return self.end(id, Answer::Reply(reply));
            }
            _ => Verdict::Unavailable,
        };
        open.verdicts.insert(attempt.replica, verdict);
        let in_sync = || {
            sources[target.depth].mirrors[target.mirror]
                .iter()
                .filter(|(_, is_in_sync)| *is_in_sync)
        };
        let agrees = |(replica, _): &(ReplicaDef, bool)| {
            open.verdicts.get(&replica.replica) == Some(&verdict)
        };
        let is_unanimous = in_sync().next().is_some() && in_sync().all(agrees);
        match verdict {
            Verdict::Bad if is_unanimous => self.end(id, Answer::Bad),
            Verdict::Deleted if is_unanimous => self.end(id, Answer::Deleted),
            _ => self.schedule(id),
        }
    }

    fn end(&mut self, id: QueryId, answer: Answer) {
        if let Some(open) = self.open.remove(&id) {
            self.answered.push_back((id.request, open.query, answer));
        }
    }

    /// Sends a query, or delays it. Returns false if it must stay at the head of its mirror's
    /// queue.
    fn dispatch(
        &mut self,
        now: u64,
        sources: &[Source],
        id: QueryId,
        out: &mut Vec<Output>,
    ) -> bool {
        let Some(open) = self.open.get_mut(&id) else {
            return true;
        };
        let Query { target, what } = open.query;
        let source = &sources[target.depth];
        let peers = &self.peers;
        let replicas = &source.mirrors[target.mirror];
        // A stale replica refuses a read that it cannot serve (S8). Its other replies would not
        // show that it has missed a flattening or a deletion.
        let may_be_stale = matches!(what, ReaderQuery::Read { .. });
        // Among equally loaded replicas each region has its own, so that sequential reads profit
        // from read-ahead.
        let first = (open.query.block().0 / REGION_BLOCKS) as usize % replicas.len().max(1);
        let best = (replicas[first..].iter().chain(&replicas[..first]))
            .filter(|(replica, is_in_sync)| {
                (*is_in_sync || may_be_stale) && peers.is_up(source.volume, replica)
            })
            .filter(|(replica, _)| !open.verdicts.contains_key(&replica.replica))
            .min_by_key(|(replica, is_in_sync)| (!is_in_sync, peers.load(replica.replica)));
        match best {
            Some((replica, _)) if peers.load(replica.replica) < MAX_IN_FLIGHT => {
                open.is_scheduled = false;
                open.verdicts.insert(replica.replica, Verdict::InFlight);
                out.push(self.peers.send(now, id, source.volume, replica, what));
            }
            Some(_) if open.verdicts.is_empty() => return false,
            None if !replicas
                .iter()
                .any(|(replica, _)| peers.is_up(source.volume, replica)) =>
            {
                return false;
            }
            // Each replica may have a different bad block.
            _ if open.has(Verdict::Bad) && matches!(what, ReaderQuery::Read { count: 2.., .. }) => {
                self.end(id, Answer::Bad);
            }
            _ => {
                self.delayed.insert((now + open.delay_ms, id));
                open.delay_ms = MAX_RETRY_MS.min(open.delay_ms * 2);
            }
        }
        true
    }
}

/// Whether `reply` answers `query`. A replica that leaves blocks to an origin is outdated unless
/// the chain has one.
fn fits(query: Query, reply: &Reply, has_origin: bool) -> bool {
    match (query.what, reply) {
        (_, Reply::Partial { absent, .. }) if !has_origin && *absent != [0; 4] => false,
        (
            ReaderQuery::Read { count, .. },
            Reply::Read {
                block,
                sums: checksums,
                data,
            }
            | Reply::Partial {
                block,
                sums: checksums,
                data,
                ..
            },
        ) => {
            let has_valid_length = checksums.len() == count as usize
                && data.len() as u64 == u64::from(count) * BLOCK_SIZE;
            let mut blocks = data.chunks(BLOCK_SIZE as usize).zip(checksums).enumerate();
            let is_intact = blocks
                .all(|(at, (data, checksum))| is_absent(reply, at) || block_sum(data) == *checksum);
            *block == query.block() && has_valid_length && is_intact
        }
        (
            ReaderQuery::Changes { .. } | ReaderQuery::Mapped { .. },
            Reply::Allocation { block, runs },
        ) => *block == query.block() && runs.iter().any(|run| *run > 0),
        (ReaderQuery::Measure { block }, Reply::Usage { next, .. }) => {
            next.is_none_or(|next| next > block)
        }
        _ => false,
    }
}

/// Whether the reply to a read leaves its block number `at` to the next source.
pub(super) fn is_absent(reply: &Reply, at: usize) -> bool {
    let Reply::Partial { absent, .. } = reply else {
        return false;
    };
    absent
        .get(at / 64)
        .is_some_and(|word| word >> (at % 64) & 1 == 1)
}
