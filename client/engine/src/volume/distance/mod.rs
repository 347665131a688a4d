//! Saves a remote gateway round trips and bytes. It sits between the throttle and the stripe, above
//! the cipher, and turns each request into requests of its own:
//!
//! - Sequential reads are served from data that was fetched early (`read_ahead`).
//! - A write's blocks of zeroes become requests to write zeroes, which carry no data.
//! - A large discard first asks what is mapped, and skips the rest. Discarding a region dirties it
//!   (R5), and clearing the dirty bits of a whole volume would send more bytes than `mkfs` does.

mod read_ahead;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use proto_base::limits::{BLOCK_SIZE, REGION_SIZE};

use self::read_ahead::ReadAhead;
use super::throttle::{extent, overlap};
use crate::allocation::Allocation;
use crate::block::{BlockOutcome, BlockRequest};

/// This layer numbers its own requests from here. The session's callers stay below.
const FIRST_OWN_ID: u64 = 1 << 63;
/// A smaller discard is not worth the extra round trip.
const MIN_PROBED_BYTES: u64 = REGION_SIZE;

/// An action for the session.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    Start(u64, BlockRequest),
    Query(u64, Range<u64>),
    Abort(u64),
    /// Complete a caller's request.
    End(u64, BlockOutcome),
}

/// The actions that are due, in order.
#[derive(Debug, Default)]
struct Actions {
    queue: VecDeque<Action>,
    issued: u64,
}

impl Actions {
    fn push(&mut self, action: Action) {
        self.queue.push_back(action);
    }

    /// Adds an action under a new id, and returns the id.
    fn issue(&mut self, action: impl FnOnce(u64) -> Action) -> u64 {
        let id = FIRST_OWN_ID + self.issued;
        self.issued += 1;
        self.push(action(id));
        id
    }
}

/// A caller's write, discard or request to write zeroes.
#[derive(Debug)]
struct Change {
    bytes: Range<u64>,
    /// The allocation query that a discard waits for.
    probe: Option<u64>,
    /// Its requests in flight.
    parts: Vec<u64>,
    failure: Option<BlockOutcome>,
}

#[derive(Debug)]
pub(super) struct Distance {
    read_ahead: ReadAhead,
    changes: BTreeMap<u64, Change>,
    /// The change that each probe and part belongs to.
    owners: BTreeMap<u64, u64>,
    actions: Actions,
}

impl Distance {
    pub(super) fn new(volume_bytes: u64, chunk_bytes: u64) -> Self {
        let read_ahead = ReadAhead::new(volume_bytes, chunk_bytes);
        Self {
            read_ahead,
            changes: BTreeMap::new(),
            owners: BTreeMap::new(),
            actions: Actions::default(),
        }
    }

    pub(super) fn next_action(&mut self) -> Option<Action> {
        self.actions.queue.pop_front()
    }

    pub(super) fn read_ahead(&mut self) -> &mut ReadAhead {
        &mut self.read_ahead
    }

    pub(super) fn submit(&mut self, now: u64, id: u64, request: BlockRequest) {
        let bytes = extent(&request);
        // Requests for the same bytes keep their order.
        self.stop_probing(&bytes);
        let mut probe = None;
        let mut parts = Vec::new();
        match request {
            BlockRequest::Flush => return self.actions.push(Action::Start(id, request)),
            BlockRequest::Read { .. } => {
                let is_changing =
                    |bytes: &Range<u64>| self.changes.values().any(|c| overlap(&c.bytes, bytes));
                return self
                    .read_ahead
                    .read(now, id, bytes, is_changing, &mut self.actions);
            }
            BlockRequest::Discard { len, .. } if len >= MIN_PROBED_BYTES => {
                probe = Some(self.actions.issue(|own| Action::Query(own, bytes.clone())));
            }
            BlockRequest::Write { offset, data, fua } if !data.is_empty() => {
                parts = without_zeroes(offset, &data, fua)
            }
            other => parts.push(other),
        }
        self.read_ahead.invalidate(&bytes);
        self.owners.extend(probe.map(|probe| (probe, id)));
        self.changes.insert(
            id,
            Change {
                bytes,
                probe,
                parts: Vec::new(),
                failure: None,
            },
        );
        for part in parts {
            self.start_part(id, part);
        }
    }

    pub(super) fn abort(&mut self, id: u64) {
        match self.changes.get(&id) {
            Some(Change { probe: Some(_), .. }) => self.end_change(id, BlockOutcome::Aborted),
            Some(change) => {
                for part in &change.parts {
                    self.actions.push(Action::Abort(*part));
                }
            }
            None if self.read_ahead.abort(id) => {
                self.actions.push(Action::End(id, BlockOutcome::Aborted))
            }
            None => self.actions.push(Action::Abort(id)),
        }
    }

    /// The session is about to close, so it would refuse requests that start later.
    pub(super) fn close(&mut self) {
        self.stop_probing(&(0..u64::MAX));
        self.read_ahead.set_size(0);
    }

    /// Takes in the outcome of any request of the session.
    pub(super) fn on_ended(&mut self, now: u64, own: u64, outcome: BlockOutcome) {
        if own < FIRST_OWN_ID {
            return self.actions.push(Action::End(own, outcome));
        }
        let Some(id) = self.owners.remove(&own) else {
            return self
                .read_ahead
                .on_fetched(now, own, outcome, &mut self.actions);
        };
        let change = self
            .changes
            .get_mut(&id)
            .expect("a change outlives its requests");
        if change.probe.take().is_some() {
            return match possibly_mapped(&change.bytes, &outcome) {
                Some(bytes) => self.start_part(id, discard(&bytes)),
                None => self.end_change(id, BlockOutcome::Done(Vec::new())),
            };
        }
        change.parts.retain(|part| *part != own);
        // As in the stripe, the first failure counts, except that any other failure replaces an
        // abort.
        if !matches!(outcome, BlockOutcome::Done(_))
            && matches!(change.failure, None | Some(BlockOutcome::Aborted))
        {
            change.failure = Some(outcome);
        }
        if change.parts.is_empty() {
            let outcome = change
                .failure
                .take()
                .unwrap_or(BlockOutcome::Done(Vec::new()));
            self.end_change(id, outcome);
        }
    }

    fn start_part(&mut self, id: u64, request: BlockRequest) {
        let part = self.actions.issue(|own| Action::Start(own, request));
        self.owners.insert(part, id);
        self.changes
            .get_mut(&id)
            .expect("the caller found it")
            .parts
            .push(part);
    }

    fn end_change(&mut self, id: u64, outcome: BlockOutcome) {
        if let Some(probe) = self.changes.remove(&id).and_then(|change| change.probe) {
            self.owners.remove(&probe);
        }
        self.actions.push(Action::End(id, outcome));
    }

    /// Starts the discards that overlap `bytes` without waiting for their probes, whose results are
    /// then ignored.
    fn stop_probing(&mut self, bytes: &Range<u64>) {
        let overlapping = self
            .changes
            .iter_mut()
            .filter(|(_, change)| overlap(&change.bytes, bytes));
        let probing = overlapping
            .filter_map(|(id, change)| Some((*id, change.probe.take()?, discard(&change.bytes))));
        for (id, probe, request) in probing.collect::<Vec<_>>() {
            self.owners.remove(&probe);
            self.start_part(id, request);
        }
    }
}

fn discard(bytes: &Range<u64>) -> BlockRequest {
    BlockRequest::Discard {
        offset: bytes.start,
        len: bytes.end - bytes.start,
    }
}

/// The smallest range outside which a query's outcome shows `bytes` to be unmapped.
fn possibly_mapped(bytes: &Range<u64>, outcome: &BlockOutcome) -> Option<Range<u64>> {
    let BlockOutcome::Done(pieces) = outcome else {
        return Some(bytes.clone());
    };
    let runs: Vec<_> = Allocation::from_pieces(pieces)
        .runs(bytes.start / BLOCK_SIZE * BLOCK_SIZE)
        .collect();
    let unknown = runs.last().map_or(bytes.start, |(run, _)| run.end)..bytes.end;
    let mapped = runs
        .into_iter()
        .filter(|(_, mapped)| *mapped)
        .map(|(run, _)| run)
        .chain([unknown]);
    let inside = mapped
        .map(|run| run.start.max(bytes.start)..run.end.min(bytes.end))
        .filter(|run| !run.is_empty());
    inside.reduce(|first, last| first.start..last.end)
}

/// Splits a write into runs of data and runs of whole blocks of zeroes.
fn without_zeroes(offset: u64, data: &Bytes, fua: bool) -> Vec<BlockRequest> {
    static ZEROES: [u8; BLOCK_SIZE as usize] = [0; BLOCK_SIZE as usize];
    let head = ((offset.next_multiple_of(BLOCK_SIZE) - offset) as usize).min(data.len());
    let blocks = std::iter::once(&data[..head]).chain(data[head..].chunks(ZEROES.len()));
    let blocks: Vec<(usize, bool)> = blocks
        .filter(|b| !b.is_empty())
        .map(|b| (b.len(), b == ZEROES))
        .collect();
    let mut at = 0;
    let request = |run: &[(usize, bool)]| {
        let start = at;
        let offset = offset + at as u64;
        at += run.iter().map(|(len, _)| len).sum::<usize>();
        if run[0].1 {
            BlockRequest::WriteZeroes {
                offset,
                len: (at - start) as u64,
                fua,
            }
        } else {
            BlockRequest::Write {
                offset,
                data: data.slice(start..at),
                fua,
            }
        }
    };
    blocks.chunk_by(|a, b| a.1 == b.1).map(request).collect()
}
