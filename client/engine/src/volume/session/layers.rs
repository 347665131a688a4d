//! What a session does beyond its mirrors when its volume has a catalogue: it carries out the decisions of `snapshot` and
//! `flatten`, and completes a clone's reads and partial writes with the blocks of its origin (S11).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use proto::catalogue::{Catalogue, Report};
use proto::id::BlockIndex;
use proto::limits::{BLOCK_SIZE, REGION_BLOCKS};

use super::{SessionOutput, VolumeSession};
use crate::mirror::{Event, Input, MirrorOp, OpOutcome};
use crate::origin::{self, ReadError, Reader};
use crate::volume::flatten::{Flatten, Task};
use crate::volume::snapshot::Action;

/// A clone's use of its origin.
#[derive(Default)]
pub(super) struct OriginUse {
    reader: Reader,
    /// For the reader, at the end of the step.
    inputs: Vec<origin::Input>,
    /// The mirror operations that wait for the origin, by their ids.
    waiting: BTreeMap<u64, Incomplete>,
    /// Those among them that have found a source deleted.
    stalled: Vec<u64>,
    /// Operations to submit again.
    retries: Vec<(u64, MirrorOp)>,
    flatten: Option<Flatten>,
    /// For each `Fill` in flight, the flattening's task.
    fills: BTreeMap<u64, u64>,
    /// The catalogue version under which `Filled` was last reported.
    reported: u64,
    is_closed: bool,
}

/// What a mirror has read, and which blocks of that the origin supplies.
struct Incomplete {
    data: Bytes,
    absent: [u64; 4],
}

impl Incomplete {
    fn absent(&self) -> impl DoubleEndedIterator<Item = usize> {
        (0..REGION_BLOCKS as usize).filter(|i| self.absent[i / 64] >> (i % 64) & 1 == 1)
    }

    /// The bytes from the first absent block to the last.
    fn span(&self) -> Range<usize> {
        let (first, end) = (self.absent().next().unwrap_or(0), self.absent().next_back().map_or(0, |last| last + 1));
        first * BLOCK_SIZE as usize..end * BLOCK_SIZE as usize
    }

    /// `below` is the origin's data for [`Self::span`].
    fn complete(self, below: Bytes) -> Bytes {
        if self.absent().count() * BLOCK_SIZE as usize == self.data.len() {
            return below;
        }
        let (mut data, start) = (BytesMut::from(&self.data[..]), self.span().start);
        for at in self.absent().map(|i| i * BLOCK_SIZE as usize) {
            data[at..][..BLOCK_SIZE as usize].copy_from_slice(&below[at - start..][..BLOCK_SIZE as usize]);
        }
        data.freeze()
    }
}

impl OriginUse {
    pub(super) fn is_idle(&self) -> bool {
        self.reader.is_idle() && self.flatten.as_ref().is_none_or(Flatten::is_done)
    }

    pub(super) fn tell(&mut self, input: origin::Input) {
        self.inputs.push(input);
    }
}

impl VolumeSession {
    /// Sets the catalogue of a new session. It must have been read from the leader after the session opened.
    #[doc(hidden)]
    #[must_use]
    pub fn with_catalogue(mut self, catalogue: Arc<Catalogue>) -> Self {
        self.mirrors.iter_mut().for_each(|mirror| mirror.start_with(catalogue.clone()));
        self.snapshots.on_catalogue(catalogue);
        self
    }

    pub(super) fn on_catalogue(&mut self, now: u64, catalogue: Arc<Catalogue>, out: &mut Vec<SessionOutput>) {
        if catalogue.version <= self.snapshots.catalogue().version {
            return;
        }
        if catalogue.origin.is_none() {
            // The replicas have all of its blocks now, and it may be deleted at any moment.
            self.origin.flatten = None;
            for op in std::mem::take(&mut self.origin.waiting).into_keys() {
                self.origin.tell(origin::Input::Cancel { id: op });
                self.origin.retries.extend(self.parts[&op].op.clone().map(|again| (op, again)));
            }
        }
        self.snapshots.on_catalogue(catalogue.clone());
        self.all(now, &Input::Catalogue(catalogue), out);
    }

    /// A forced recovery may have lost copied blocks too, so a flattening starts again.
    pub(super) fn on_data_loss(&mut self) {
        self.snapshots.on_data_loss();
        self.origin.flatten = None;
    }

    /// Ends the operation if it waits for the origin, and returns whether it did.
    pub(super) fn abort_at_origin(&mut self, op: u64) -> bool {
        let is_waiting = self.origin.waiting.remove(&op).is_some();
        if is_waiting {
            self.origin.tell(origin::Input::Cancel { id: op });
            self.part_ended(op, OpOutcome::Aborted);
        }
        is_waiting
    }

    /// A closing mirror takes no new operation, so nothing may wait for the origin any more.
    pub(super) fn close_origin(&mut self) {
        (self.origin.is_closed, self.origin.flatten) = (true, None);
        for op in self.origin.waiting.keys().copied().collect::<Vec<_>>() {
            self.abort_at_origin(op);
        }
    }

    /// Handles the end of any operation of a mirror.
    pub(super) fn op_ended(
        &mut self,
        now: u64,
        mirror: usize,
        op: u64,
        outcome: OpOutcome,
        out: &mut Vec<SessionOutput>,
    ) {
        if let Some(task) = self.origin.fills.remove(&op) {
            match (&mut self.origin.flatten, outcome) {
                (None, _) => {}
                (Some(flatten), OpOutcome::Done) => flatten.on_filled(task),
                (Some(_), OpOutcome::NoSpace) => self.flatten_failed(now, task, "the clone's pools are full", out),
                (Some(_), _) => self.flatten_failed(now, task, "the clone's replicas refuse the write", out),
            }
            return;
        }
        let OpOutcome::Partial { data, absent } = outcome else { return self.part_ended(op, outcome) };
        let incomplete = Incomplete { data, absent };
        let block = match self.parts[&op].op {
            _ if self.origin.is_closed => return self.part_ended(op, OpOutcome::Aborted),
            Some(MirrorOp::Read { block, .. } | MirrorOp::Merge { block, .. })
                if self.snapshots.catalogue().origin.is_some() =>
            {
                block
            }
            // The replica does not know yet that the flattening has ended. What is still absent is zero.
            _ => return self.completed(op, incomplete.data),
        };
        let span = incomplete.span();
        let offset = self.stripe.volume_offset(mirror, block.0 * BLOCK_SIZE) + span.start as u64;
        self.origin.tell(origin::Input::Read { id: op, offset, len: span.len() as u32 });
        self.origin.waiting.insert(op, incomplete);
    }

    /// `data` is what the blocks of a read or of a partial write hold, as far as the origin is concerned.
    fn completed(&mut self, op: u64, data: Bytes) {
        match self.parts[&op].op.clone() {
            Some(MirrorOp::Merge { block, offset, data: part, fua }) => {
                self.origin.retries.push((op, MirrorOp::MergeOver { block, offset, data: part, fua, below: data }));
            }
            _ => self.part_ended(op, OpOutcome::Data(data)),
        }
    }

    fn flatten_failed(&mut self, now: u64, task: u64, cause: &'static str, out: &mut Vec<SessionOutput>) {
        if let Some(flatten) = &mut self.origin.flatten {
            flatten.on_failed(now, task);
            out.push(SessionOutput::Log {
                mirror: 0,
                event: Event::FlattenFailed { offset: flatten.position(), cause },
            });
        }
    }

    /// Runs the pending change, the flattening and the origin's reader until all of them wait.
    pub(super) fn run_layers(&mut self, now: u64, out: &mut Vec<SessionOutput>) {
        while !self.stopped && self.snapshots.catalogue().version > 0 {
            self.advance_flatten(now, out);
            let (actions, retries) = (self.snapshots.advance(now), std::mem::take(&mut self.origin.retries));
            if actions.is_empty() && retries.is_empty() && self.origin.inputs.is_empty() {
                return;
            }
            for action in actions {
                match action {
                    Action::Seal { mirror, version, generation } => {
                        self.mirror(now, mirror, Input::Seal { version, generation }, out)
                    }
                    Action::Report(report) => out.push(SessionOutput::Report(report)),
                }
            }
            for (op, again) in retries {
                let part = self.parts.remove(&op).expect("the part has not ended");
                self.part(now, part.request, part.index, part.mirror, again, (part.skip, part.take), out);
            }
            let mut outputs = Vec::new();
            for input in std::mem::take(&mut self.origin.inputs) {
                self.origin.reader.step(now, input, &mut outputs);
            }
            outputs.into_iter().for_each(|output| self.on_reader(now, output, out));
        }
    }

    fn advance_flatten(&mut self, now: u64, out: &mut Vec<SessionOutput>) {
        let catalogue = self.snapshots.catalogue();
        let Some(source) = catalogue.origin.filter(|origin| origin.flatten && !self.origin.is_closed) else { return };
        let flatten = self.origin.flatten.get_or_insert_with(|| Flatten::new(source.size));
        while let Some(task) = flatten.next_task(now, self.next_op) {
            let id = self.next_op;
            self.next_op += 1;
            self.origin.inputs.push(match task {
                Task::Map(bytes) => origin::Input::Mapped { id, bytes },
                Task::Read(bytes) => {
                    origin::Input::Read { id, offset: bytes.start, len: (bytes.end - bytes.start) as u32 }
                }
            });
        }
        if flatten.is_done() && catalogue.pending.is_none() && self.origin.reported < catalogue.version {
            self.origin.reported = catalogue.version;
            out.push(SessionOutput::Report(Report::Filled));
        }
    }

    fn on_reader(&mut self, now: u64, output: origin::Output, out: &mut Vec<SessionOutput>) {
        match output {
            origin::Output::Link(link) => out.push(SessionOutput::Origin(link)),
            origin::Output::Read { id, result } => match (self.origin.waiting.remove(&id), result) {
                (Some(incomplete), Ok(below)) => self.completed(id, incomplete.complete(below)),
                (Some(incomplete), Err(error)) => self.origin_failed(id, incomplete, error),
                (None, Ok(data)) => self.fill(now, id, data, out),
                (None, Err(_)) => self.flatten_failed(now, id, "the origin is unreadable", out),
            },
            origin::Output::Mapped { id, result: Ok(allocation) } => {
                self.origin.flatten.iter_mut().for_each(|flatten| flatten.on_mapped(id, &allocation));
            }
            origin::Output::Mapped { id, result: Err(_) } => {
                self.flatten_failed(now, id, "the origin is unreadable", out)
            }
            _ => unreachable!("a session only reads its origin"),
        }
    }

    fn origin_failed(&mut self, op: u64, incomplete: Incomplete, error: ReadError) {
        let (Some(MirrorOp::Read { block, .. } | MirrorOp::Merge { block, .. }), mirror) =
            (&self.parts[&op].op, self.parts[&op].mirror)
        else {
            unreachable!("only these wait for the origin")
        };
        let (first, start) = (*block, self.stripe.volume_offset(mirror, block.0 * BLOCK_SIZE));
        let ReadError::Medium { offset } = error else {
            // An origin is deleted only after a flattening, so a newer catalogue or chain is on its way (R12).
            self.origin.stalled.push(op);
            self.origin.waiting.insert(op, incomplete);
            return;
        };
        self.part_ended(
            op,
            OpOutcome::Medium { block: BlockIndex(first.0 + offset.saturating_sub(start) / BLOCK_SIZE) },
        );
    }

    /// The chain of sources has changed, so the reads that found a source deleted can go on.
    pub(super) fn on_sources(&mut self, sources: Vec<origin::Source>) {
        self.origin.tell(origin::Input::Sources(sources));
        for op in std::mem::take(&mut self.origin.stalled) {
            if self.origin.waiting.remove(&op).is_some() {
                self.origin.retries.extend(self.parts[&op].op.clone().map(|again| (op, again)));
            }
        }
    }

    /// Writes data that a flattening has read.
    fn fill(&mut self, now: u64, task: u64, mut data: Bytes, out: &mut Vec<SessionOutput>) {
        let Some(offset) = self.origin.flatten.as_ref().and_then(|flatten| flatten.offset_of(task)) else { return };
        let pieces = self.request_pieces(offset, data.len() as u64);
        self.origin.flatten.iter_mut().for_each(|flatten| flatten.on_read(task, pieces.len()));
        for piece in pieces {
            let (id, block) = (self.next_op, BlockIndex(piece.offset / BLOCK_SIZE));
            self.next_op += 1;
            self.origin.fills.insert(id, task);
            let op = MirrorOp::Fill { block, data: data.split_to(piece.len as usize) };
            self.mirror(now, piece.mirror, Input::Submit { id, op }, out);
        }
    }
}
