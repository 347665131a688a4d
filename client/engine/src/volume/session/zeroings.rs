//! A session's discards and writes of zeroes. In a clone, it carries out the decisions of `zeroing`
//! (S11).

use std::collections::BTreeMap;
use std::ops::Range;

use proto_base::id::BlockIndex;
use proto_base::limits::{BLOCK_SIZE, MAX_QUERY_BLOCKS};

use super::{PartOp, Pending, SessionOutput, VolumeSession};
use crate::allocation::Allocation;
use crate::block::BlockOutcome;
use crate::mirror::{Input, MirrorOp, OpOutcome};
use crate::origin;
use crate::volume::stripe::Piece;
use crate::volume::throttle::overlap;
use crate::volume::zeroing::{Step, Zeroing};

/// The origin's answer only saves space, so a request waits no longer for it, and then zeroes all
/// of its blocks.
const ORIGIN_TIMEOUT_MS: u64 = 5_000;
/// After such a timeout, requests ask no questions for this long.
const PAUSE_MS: u64 = 30_000;
/// A request's next round waits while it has more parts in flight than this (R11).
const MAX_PARTS: usize = 64;

/// What a request asks for, apart from its range.
#[derive(Clone, Copy)]
pub(super) struct ZeroRequest {
    pub id: u64,
    pub fua: bool,
    pub discard: bool,
}

/// The requests that still have bytes to examine. Each counts as one more part of its [`Pending`].
#[derive(Default)]
pub(super) struct Zeroings {
    /// By a number that is never reused. It is also the id of the questions to the origin.
    open: BTreeMap<u64, (ZeroRequest, Zeroing)>,
    /// Allocation queries in flight to the mirrors, by operation id. A query may outlast the
    /// request that sent it.
    queries: BTreeMap<u64, Query>,
    paused_until: u64,
}

struct Query {
    /// The key of its request in [`Zeroings::open`].
    zeroing: u64,
    mirror: usize,
}

impl Zeroings {
    pub(super) fn has_asked(&self, op: u64) -> bool {
        self.queries.contains_key(&op)
    }

    pub(super) fn on_mirror(&mut self, op: u64, outcome: OpOutcome) {
        let Query {
            zeroing: number,
            mirror,
        } = self.queries.remove(&op).expect("the caller has checked");
        if let Some((_, zeroing)) = self.open.get_mut(&number) {
            let written = if let OpOutcome::Allocation(written) = outcome {
                written
            } else {
                Allocation::default()
            };
            zeroing.on_written(mirror, written);
        }
    }

    /// The request that the origin's answer with this id is for.
    pub(super) fn asker(&mut self, id: u64) -> Option<&mut Zeroing> {
        self.open.get_mut(&id).map(|(_, zeroing)| zeroing)
    }
}

impl VolumeSession {
    pub(super) fn zero(
        &mut self,
        now: u64,
        request: ZeroRequest,
        bytes: Range<u64>,
        out: &mut Vec<SessionOutput>,
    ) {
        // An older node's answer leaves out zeroes that are not durable yet, and FUA must make them
        // so (R9).
        let may_ask = !request.fua && !bytes.is_empty() && now >= self.zeroings.paused_until;
        let origin = if may_ask {
            self.snapshots.catalogue().origin
        } else {
            None
        };
        let Some(origin) = origin else {
            let mut ops = Vec::new();
            self.zero_ops(
                bytes.start,
                bytes.end - bytes.start,
                request.fua,
                request.discard,
                &mut ops,
            );
            return self.start(now, request.id, Pending::new(ops.len()), ops, out);
        };
        let number = self.next_op;
        self.next_op += 1;
        self.requests.insert(request.id, Pending::new(1));
        self.zeroings.open.insert(
            number,
            (request, Zeroing::new(bytes, self.stripe, origin.size)),
        );
        self.advance_zeroing(now, number, out);
    }

    /// Returns whether any request has taken a step.
    pub(super) fn advance_zeroings(&mut self, now: u64, out: &mut Vec<SessionOutput>) -> bool {
        let mut has_advanced = false;
        for number in self.zeroings.open.keys().copied().collect::<Vec<_>>() {
            has_advanced |= self.advance_zeroing(now, number, out);
        }
        has_advanced
    }

    /// Takes one step of a request, and returns whether one was due.
    fn advance_zeroing(&mut self, now: u64, number: u64, out: &mut Vec<SessionOutput>) -> bool {
        let (request, zeroing) = self
            .zeroings
            .open
            .get_mut(&number)
            .expect("the request is open");
        let request = *request;
        let is_late = zeroing
            .awaits_origin_since()
            .is_some_and(|since| now >= since + ORIGIN_TIMEOUT_MS);
        if is_late {
            self.zeroings.paused_until = now + PAUSE_MS;
        }
        // A flattening has ended, and its origin may be gone.
        if is_late || self.snapshots.catalogue().origin.is_none() {
            self.zero_rest(now, number, out);
            return true;
        }
        if self.requests[&request.id].left > MAX_PARTS {
            return false;
        }
        match zeroing.next_step(now) {
            None => return false,
            Some(Step::AskMirrors(spans)) => {
                for span in spans {
                    self.ask_mirror(now, number, span, out);
                }
            }
            Some(Step::AskOrigin(bytes)) => self
                .origin
                .queue(origin::Input::Mapped { id: number, bytes }),
            Some(Step::Zero(ranges)) => {
                let is_covered = zeroing.rest().is_empty();
                for bytes in ranges {
                    self.add_zeroes(now, request, bytes, out);
                }
                if is_covered {
                    self.zeroings.open.remove(&number);
                    self.count_ended_part(request.id);
                }
            }
        }
        true
    }

    fn ask_mirror(&mut self, now: u64, number: u64, span: Piece, out: &mut Vec<SessionOutput>) {
        let id = self.next_op;
        self.next_op += 1;
        self.zeroings.queries.insert(
            id,
            Query {
                zeroing: number,
                mirror: span.mirror,
            },
        );
        let count = (span.len / BLOCK_SIZE).min(MAX_QUERY_BLOCKS.into()) as u32;
        let op = MirrorOp::Written {
            block: BlockIndex(span.offset / BLOCK_SIZE),
            count,
        };
        self.mirror(now, span.mirror, Input::Submit { id, op }, out);
    }

    fn add_zeroes(
        &mut self,
        now: u64,
        request: ZeroRequest,
        bytes: Range<u64>,
        out: &mut Vec<SessionOutput>,
    ) {
        let mut ops = Vec::new();
        self.zero_ops(
            bytes.start,
            bytes.end - bytes.start,
            request.fua,
            request.discard,
            &mut ops,
        );
        let pending = self
            .requests
            .get_mut(&request.id)
            .expect("a request outlives its parts");
        pending.left += ops.len();
        pending.runs_to_end = true;
        for PartOp { mirror, op, wanted } in ops {
            self.part(now, request.id, 0, mirror, op, wanted, out);
        }
    }

    /// Withdraws a request's questions. Returns the request, and the bytes that it has not
    /// examined.
    fn stop_asking(
        &mut self,
        now: u64,
        number: u64,
        out: &mut Vec<SessionOutput>,
    ) -> (ZeroRequest, Range<u64>) {
        let (request, zeroing) = self
            .zeroings
            .open
            .remove(&number)
            .expect("the request is open");
        if zeroing.awaits_origin_since().is_some() {
            self.origin.queue(origin::Input::Cancel { id: number });
        }
        let own = self
            .zeroings
            .queries
            .iter()
            .filter(|(_, query)| query.zeroing == number);
        for (id, mirror) in own
            .map(|(id, query)| (*id, query.mirror))
            .collect::<Vec<_>>()
        {
            self.mirror(now, mirror, Input::Abort { id }, out);
        }
        (request, zeroing.rest())
    }

    fn zero_rest(&mut self, now: u64, number: u64, out: &mut Vec<SessionOutput>) {
        let (request, rest) = self.stop_asking(now, number, out);
        self.add_zeroes(now, request, rest, out);
        self.count_ended_part(request.id);
    }

    /// Ends a request that has only asked questions so far, and returns whether it was one.
    pub(super) fn abort_zeroing(
        &mut self,
        now: u64,
        id: u64,
        out: &mut Vec<SessionOutput>,
    ) -> bool {
        if self
            .requests
            .get(&id)
            .is_some_and(|request| request.runs_to_end)
        {
            return false;
        }
        let asking = self
            .zeroings
            .open
            .iter()
            .find(|(_, (request, _))| request.id == id);
        let Some(number) = asking.map(|(number, _)| *number) else {
            return false;
        };
        self.stop_asking(now, number, out);
        self.requests
            .get_mut(&id)
            .expect("a request outlives its parts")
            .failed(BlockOutcome::Aborted);
        self.count_ended_part(id);
        true
    }

    /// The requests that have not examined all of `bytes` submit their remaining bytes now. A later
    /// write would otherwise pass them, and then be zeroed (R4).
    pub(super) fn submit_zeroings(
        &mut self,
        now: u64,
        bytes: &Range<u64>,
        out: &mut Vec<SessionOutput>,
    ) {
        if self.zeroings.open.is_empty() {
            return;
        }
        let overlapping = self
            .zeroings
            .open
            .iter()
            .filter(|(_, (_, zeroing))| overlap(&zeroing.rest(), bytes));
        for number in overlapping.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.zero_rest(now, number, out);
        }
    }

    /// A closing mirror takes no new operation.
    pub(super) fn close_zeroings(&mut self, now: u64, out: &mut Vec<SessionOutput>) {
        self.zeroings.paused_until = u64::MAX;
        self.submit_zeroings(now, &(0..u64::MAX), out);
    }
}
