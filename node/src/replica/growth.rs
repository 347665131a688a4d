//! Grows an attached replica. It keeps its attach, and so stays in the in-sync set.
//!
//! ```text
//! hold new requests ─► drain ─► flush ─► the driver grows the storage ─► answer ─► resume the held requests
//! ```
//!
//! The driver moves the block map as it is on the disk, so nothing may exist only in memory, and no disk operation may
//! run meanwhile. Held requests resume in order, so a gateway may use the new blocks right after it has sent `Grow`.

use proto::frame::{Code, Kind, Reply, Request};
use proto::limits::{BLOCK_SIZE, MAX_ATTACH_IN_FLIGHT, MAX_MIRROR_SIZE};
use proto::mutant::{self, Mutant};

use super::interface::{AttachEnd, ConnId, FaultReason, GrowError, Output};
use super::layout::Layout;
use super::state::{MAX_INCOMING_COPIES, Origin, ReplicaCore, reply};

/// Most requests that wait for a growth. Further ones are refused with `Busy`.
const MAX_HELD: usize = 2 * (MAX_ATTACH_IN_FLIGHT + MAX_INCOMING_COPIES);

#[derive(Debug)]
pub(super) struct Growth {
    from: Origin,
    blocks: u64,
    volume_bytes: u64,
    stage: Stage,
    held: Vec<(Origin, Request)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Draining,
    Flushing,
    Storing,
}

impl ReplicaCore {
    pub(super) fn begin_growth(&mut self, from: Origin, blocks: u64, volume_bytes: u64, out: &mut Vec<Output>) {
        if !(self.layout.blocks..=MAX_MIRROR_SIZE / BLOCK_SIZE).contains(&blocks) {
            return self.refuse(from, Kind::Grow, Code::Invalid, 0, out);
        }
        self.growth = Some(Growth { from, blocks, volume_bytes, stage: Stage::Draining, held: Vec::new() });
    }

    /// Holds a request back until the growth has ended, or returns it if it may run now.
    pub(super) fn hold(&mut self, from: Origin, request: Request, out: &mut Vec<Output>) -> Option<Request> {
        let Some(growth) = &mut self.growth else { return Some(request) };
        // A peer that is draining too may need this copy to complete before it accepts this replica's.
        let is_awaited = request.kind() == Kind::CopyWrite && growth.stage == Stage::Draining;
        if is_awaited || request.kind() == Kind::Ping {
            return Some(request);
        }
        if growth.held.len() < MAX_HELD {
            growth.held.push((from, request));
        } else {
            self.refuse(from, request.kind(), Code::Busy, 0, out);
        }
        None
    }

    /// Drops the held requests of a connection that has closed.
    pub(super) fn drop_held(&mut self, conn: ConnId) {
        self.growth.iter_mut().for_each(|growth| growth.held.retain(|(from, _)| from.conn != conn));
    }

    /// Whether the driver is growing the storage.
    pub(super) fn is_storing_growth(&self) -> bool {
        self.growth.as_ref().is_some_and(|growth| growth.stage == Stage::Storing)
    }

    /// Takes the growth's next step if the replica is quiet. Returns whether that left work for a flush pass.
    pub(super) fn continue_growth(&mut self, out: &mut Vec<Output>) -> bool {
        let Some(&Growth { stage, blocks, volume_bytes, .. }) = self.growth.as_ref() else { return false };
        let is_busy = !self.is_quiet() || !self.ops.is_empty() || self.flush.is_due() || self.map.is_retrying();
        if (is_busy || !self.log.is_empty()) && !mutant::is(Mutant::GrowWithoutDrain) {
            return false;
        }
        let is_flushed = stage == Stage::Flushing && !self.map.has_modified();
        let growth = self.growth.as_mut().expect("seen above");
        if is_flushed || mutant::is(Mutant::GrowWithoutFlush) {
            growth.stage = Stage::Storing;
            out.push(Output::Grow { blocks, volume_bytes });
            return false;
        }
        growth.stage = Stage::Flushing;
        // Loading the last map page deallocates its blocks beyond the old size.
        let last = self.layout.map_pages - 1;
        if self.regions.present.get(last) {
            self.load_map(last, out);
        }
        self.flush.wanted = true;
        true
    }

    /// The driver has grown the storage, or failed to.
    pub(super) fn grown(&mut self, result: Result<(), GrowError>, out: &mut Vec<Output>) {
        if result == Err(GrowError::Interrupted) {
            return self.fault(FaultReason::Growth, out);
        }
        let Some(Growth { from, blocks, held, .. }) = self.growth.take() else { return };
        if result.is_ok() {
            self.superblock.generation += u64::from(blocks > self.layout.blocks);
            (self.layout, self.config.blocks, self.superblock.blocks) = (Layout::new(blocks), blocks, blocks);
            self.regions.grow(&self.layout);
            self.map.unswept.grow(self.layout.map_pages);
        }
        match (self.check_attach(from), result) {
            (Err((code, block)), _) => self.refuse(from, Kind::Grow, code, block, out),
            (Ok(()), Ok(())) => out.push(reply(from, Reply::Done(Kind::Grow))),
            (Ok(()), Err(_)) => {
                self.refuse(from, Kind::Grow, Code::NoSpace, 0, out);
                // The held requests assume the new size. A `MarkAllDirty` must not succeed for the old one (R6).
                self.end_attach(AttachEnd::TooSmall, out);
            }
        }
        held.into_iter().for_each(|(from, request)| self.request(from, request, out));
    }

    /// Refuses the growth and the held requests of a replica that has faulted.
    pub(super) fn abandon_growth(&mut self, out: &mut Vec<Output>) {
        let Some(growth) = self.growth.take() else { return };
        self.refuse(growth.from, Kind::Grow, Code::Faulted, 0, out);
        growth.held.iter().for_each(|(from, request)| self.refuse(*from, request.kind(), Code::Faulted, 0, out));
    }
}
