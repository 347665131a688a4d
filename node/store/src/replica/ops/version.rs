//! Changes that add, replace or remove versions in the snapshot area (S5).
//!
//! ```text
//! dirty bits ─► admission ─► write the data ─► change the index ─► journal (FUA: flush pass) ─► answer
//! ```
//!
//! Data goes to free slots, so a crash leaves the old version or the new one. Only a rewrite in the
//! head goes to its own slots, once the durable index names them. It then behaves like a rewrite in
//! the home, and does not wait for the area journal.

use std::ops::Range;

use proto_base::assert_rule;
use proto_base::id::BlockIndex;
use proto_base::limits::REGION_BLOCKS;
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::Code;

use super::change::{Change, Mark, What};
use super::resolve::{Scope, within_region};
use super::zero::begin_zeroing;
use super::{Body, Context, Next, write_failure};
use crate::replica::dirty::Pattern;
use crate::replica::format::area::Version;
use crate::replica::history::{Admission, Area};
use crate::replica::io::requests::{Changing, OpState};
use crate::replica::io::{DiskError, Notice};

#[derive(Debug)]
pub(crate) struct VersionOp {
    change: Change,
    /// It zeroes the root's versions in the area, and then goes on to zero the home.
    precedes_home: bool,
    pattern: Pattern,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    MarkingDirty,
    /// The blocks from this one on are still to be changed.
    Admitting(u64),
    Writing(Writing),
    /// The area journal is to be written up to here.
    Journaling(u64),
    Flushing,
}

#[derive(Debug)]
struct Writing {
    slots: Vec<Range<u32>>,
    is_in_place: bool,
    /// What admission has granted.
    leaves: usize,
    in_flight: usize,
    error: Option<DiskError>,
}

/// Returns the number of leaves that a change of these blocks may touch. See [`Area::admit`].
pub(super) fn admit(
    blocks: &Range<u64>,
    adds: Option<u32>,
    op: &OpState,
    cx: &mut Context,
) -> Result<usize, Next> {
    let Some(area) = &mut cx.history.area else {
        return Err(Next::Fail(
            cx.history.area_error.map_or(Code::NoSpace, write_failure),
            blocks.start,
        ));
    };
    if !area.ready_or_wait(blocks, op.id, cx.disk, cx.out) {
        return Err(Next::Wait);
    }
    match area.admit(blocks, adds, op.id) {
        Admission::Granted(leaves) => Ok(leaves),
        Admission::Wait => Err(Next::Wait),
        Admission::Refused(error) => Err(Next::Fail(write_failure(error), blocks.start)),
    }
}

/// The area of a request that it has admitted.
pub(super) fn area<'a>(cx: &'a mut Context) -> &'a mut Area {
    cx.history
        .area
        .as_mut()
        .expect("an area outlives the requests that use it")
}

/// Whether the records add to `versions`. If they only replace or remove, they free space, and may
/// use the area's reserve (S12).
fn has_new_keys(records: &[Version], versions: &[Version]) -> bool {
    records.iter().any(|record| {
        versions
            .binary_search_by_key(&record.key(), Version::key)
            .is_err()
    })
}

/// The versions of a layer, and how to give one of its blocks a new one.
struct OwnVersions {
    first: u64,
    versions: Vec<Option<Version>>,
    generation: u32,
}

impl OwnVersions {
    fn find(
        blocks: &Range<u64>,
        layer: usize,
        op: &OpState,
        cx: &mut Context,
    ) -> Result<Self, Next> {
        let scope = if mutant::is(Mutant::FrozenOverwritten) {
            Scope::Visible
        } else {
            Scope::Own
        };
        let generation = cx.history.catalogue().layers[layer].id().0;
        Ok(Self {
            first: blocks.start,
            versions: cx.newest(blocks, layer, scope, op)?,
            generation,
        })
    }

    fn get(&self, block: u64) -> Option<Version> {
        *self.versions.get((block - self.first) as usize)?
    }

    /// It takes the key of the version that it replaces, so that one record does both.
    fn replacement(&self, block: u64, slot: u32, checksum: u32) -> Version {
        let generation = self
            .get(block)
            .map_or(self.generation, |old| old.generation);
        Version {
            block: block as u32,
            generation,
            slot,
            checksum,
        }
    }
}

impl VersionOp {
    /// Zeroes the root's versions in the area, and then the home.
    pub(super) fn before_home(change: Change) -> Self {
        Self {
            precedes_home: true,
            ..Self::new(change)
        }
    }

    pub(super) fn new(change: Change) -> Self {
        Self {
            change,
            precedes_home: false,
            pattern: Pattern::Scattered,
            stage: Stage::MarkingDirty,
        }
    }

    pub(super) fn begin(&mut self, op: &mut OpState, cx: &mut Context) -> Result<Next, Next> {
        let block = self.change.first();
        let count = self.change.count();
        self.change.verify()?;
        if matches!(self.change.what, What::Zeroes) {
            begin_zeroing(block, count, op, cx);
        } else {
            self.pattern = cx.dirty.follow_stream(block, self.change.blocks.end);
            op.begin_changes(Changing::span(block, count), cx.changes);
        }
        self.advance(op, cx)
    }

    /// Runs the change as far as it can. It is called again after each wait, and looks its layer up
    /// each time.
    ///
    /// 1. Its regions become durably dirty (R5), unless the replica defers that (W9). A write with
    ///    FUA then needs only the area's sync, because its record stands for the bits (W8).
    /// 2. A change with data continues in [`Self::start_write`].
    /// 3. Any other change is admitted and applied to the index one region at a time.
    /// 4. The answer waits until the records are in the area journal, so that a kill loses no
    ///    acknowledged change (S12). With FUA it waits for a flush pass.
    pub(super) fn advance(&mut self, op: &mut OpState, cx: &mut Context) -> Result<Next, Next> {
        match self.stage {
            Stage::Writing(_) => return self.apply_write(op, cx),
            _ if op.ended => return Err(Next::Wait),
            Stage::MarkingDirty => {
                if !cx.deferred_or_wait(op, self.pattern) {
                    return Err(Next::Wait);
                }
                self.stage = Stage::Admitting(self.change.blocks.start);
            }
            Stage::Admitting(_) => {}
            Stage::Journaling(end) => return self.answer(end, op, cx),
            Stage::Flushing => return Err(Next::Wait),
        }
        let layer = cx.layer(op)?;
        if layer == 0 && !self.precedes_home {
            // The layer has been merged into the root meanwhile.
            return Ok(Next::Become(Body::Change(self.change.take()).into()));
        }
        if matches!(self.change.what, What::Data(..)) {
            return self.start_write(layer, op, cx);
        }
        while let Stage::Admitting(next) = self.stage
            && next < self.change.blocks.end
        {
            let blocks = within_region(next, self.change.blocks.end);
            let records = self.records(&blocks, layer, op, cx)?;
            if !records.is_empty() {
                let adds = layer > 0 && has_new_keys(&records, &cx.versions(&blocks, op)?);
                admit(&blocks, adds.then_some(0), op, cx)?;
                op.touched = true;
                for record in records {
                    area(cx).apply_stamped(record, op.stamp);
                }
            }
            self.stage = Stage::Admitting(blocks.end);
        }
        let end = if op.touched {
            cx.history.area.as_ref().map_or(0, Area::journal_end)
        } else {
            0
        };
        self.answer(end, op, cx)
    }

    /// The records of a change without data, within one region.
    fn records(
        &self,
        blocks: &Range<u64>,
        layer: usize,
        op: &OpState,
        cx: &mut Context,
    ) -> Result<Vec<Version>, Next> {
        let named = blocks.clone().filter(|block| self.change.names(*block));
        if !op.changing.contains((blocks.start / REGION_BLOCKS) as u32) {
            return Ok(Vec::new());
        }
        let own = OwnVersions::find(blocks, layer, op, cx)?;
        let put = |slot| move |block| own.replacement(block, slot, 0);
        Ok(match self.change.what {
            What::Marks(_, Mark::Zero) => named.map(put(Version::ZERO)).collect(),
            What::Marks(_, Mark::Bad) => named.map(put(Version::BAD)).collect(),
            What::Marks(_, Mark::Absent) => {
                let versions = cx.versions(blocks, op)?;
                let tree = &cx.history.tree;
                let is_own = |version: &Version| tree.layer_of(version.generation) == Some(layer);
                versions
                    .into_iter()
                    .filter(|v| is_own(v) && self.change.names(v.block.into()))
                    .map(Version::gone)
                    .collect()
            }
            _ if self.precedes_home => {
                let versions = cx
                    .newest(blocks, layer, Scope::Own, op)?
                    .into_iter()
                    .flatten();
                versions
                    .filter(|v| v.slot != Version::ZERO)
                    .map(|v| Version {
                        slot: Version::ZERO,
                        checksum: 0,
                        ..v
                    })
                    .collect()
            }
            // A block that is known to read as zeroes needs no version.
            _ => {
                let scope = if mutant::is(Mutant::DiscardUncovers) {
                    Scope::Own
                } else {
                    Scope::Visible
                };
                let seen = cx.resolve_in(
                    layer,
                    BlockIndex(blocks.start),
                    blocks.end - blocks.start,
                    scope,
                    op,
                )?;
                let from_origin = |i| seen.absent(i) && scope == Scope::Visible;
                let has_data = |i: usize| seen.allocated(i) || from_origin(i);
                named
                    .filter(|block| has_data((block - blocks.start) as usize))
                    .map(put(Version::ZERO))
                    .collect()
            }
        })
    }

    /// Chooses the slots, lists the checksums (R10) and submits the data.
    ///
    /// The write reuses its blocks' slots only if they are consecutive, belong to the head, and are
    /// named by the durable index. A frozen layer is thus never overwritten (S5), and neither is
    /// data that opening would verify against an area journal record (S12).
    fn start_write(
        &mut self,
        layer: usize,
        op: &mut OpState,
        cx: &mut Context,
    ) -> Result<Next, Next> {
        let blocks = self.change.blocks.clone();
        let count = self.change.count() as u32;
        let own = OwnVersions::find(&blocks, layer, op, cx)?;
        let is_head = layer + 1 == cx.history.catalogue().layers.len();
        let own_slots = own
            .get(blocks.start)
            .filter(|first| is_head && first.has_data())
            .map(|first| first.slot);
        let own_slots = own_slots.filter(|first| {
            let stays = |(slot, block)| {
                own.get(block)
                    .is_some_and(|old| old.slot == slot && !area(cx).is_young(&old))
            };
            (*first..).zip(blocks.clone()).all(stays)
        });
        let (leaves, own_slots) = match own_slots {
            Some(_) if cx.disk.is_layout_7() => self.admit_rewrite(own_slots, op, cx)?,
            _ => (
                admit(&blocks, own_slots.is_none().then_some(count), op, cx)?,
                own_slots,
            ),
        };
        let mut slots = area(cx).begin_write(leaves, if own_slots.is_some() { 0 } else { count });
        if let Some(first) = own_slots {
            slots.push(first..first + count);
        }
        assert_rule!(
            S5,
            own_slots.is_none() || is_head,
            "a frozen layer is never overwritten"
        );
        assert_rule!(
            R5,
            cx.dirty.dirty().get(blocks.start / REGION_BLOCKS),
            "a version is written in a dirty region"
        );
        cx.keep_marking_ahead(blocks.clone(), self.pattern);
        let What::Data(checksums, data) = &mut self.change.what else {
            unreachable!("only data is written")
        };
        op.listed = Some(cx.unflushed.list(blocks.start, op.generation, checksums));
        cx.write_slots(&slots, std::mem::take(data), op);
        // The index must learn of the data even if the attach ends, so changing it counts as one
        // more disk operation.
        op.ios += 1;
        op.touched = true;
        op.holds_slots = true;
        let is_in_place = own_slots.is_some();
        let in_flight = slots.len();
        self.stage = Stage::Writing(Writing {
            slots,
            is_in_place,
            leaves,
            in_flight,
            error: None,
        });
        Ok(Next::Wait)
    }

    /// Admits a rewrite in layout 7. Returns its leaves, and `own_slots` if it is to use them.
    ///
    /// New slots need no intent, because a crash leaves the old version or the new one. A full area
    /// takes the rewrite in place, after its intent (W2).
    fn admit_rewrite(
        &self,
        own_slots: Option<u32>,
        op: &OpState,
        cx: &mut Context,
    ) -> Result<(usize, Option<u32>), Next> {
        let What::Data(checksums, _) = &self.change.what else {
            unreachable!("only data is written")
        };
        let blocks = &self.change.blocks;
        let admitted = match admit(blocks, Some(checksums.len() as u32), op, cx) {
            Err(Next::Fail(..)) => {
                if !cx.log.named_or_wait(op.id, blocks.start, checksums) {
                    return Err(Next::Wait);
                }
                admit(blocks, None, op, cx).map(|leaves| (leaves, own_slots))
            }
            other => other.map(|leaves| (leaves, None)),
        };
        if admitted.is_err() {
            // The area may wait for a fold, and that for a checkpoint, which the intent would hold
            // up.
            cx.log.end_intent(op.id);
        }
        admitted
    }

    pub(super) fn disk_done(
        &mut self,
        error: Option<DiskError>,
        op: &mut OpState,
        cx: &mut Context,
    ) -> Result<Next, Next> {
        let Stage::Writing(writing) = &mut self.stage else {
            unreachable!("only data is written")
        };
        writing.in_flight -= 1;
        writing.error = writing.error.or(error);
        self.apply_write(op, cx)
    }

    /// Adds the versions to the index once all of the data is written. An area journal record is
    /// therefore written only after its data (S12). After a failure the new slots are returned, and
    /// the index keeps the old versions.
    fn apply_write(&mut self, op: &mut OpState, cx: &mut Context) -> Result<Next, Next> {
        let (Stage::Writing(writing), What::Data(checksums, _)) = (&self.stage, &self.change.what)
        else {
            unreachable!("only data is written")
        };
        let blocks = &self.change.blocks;
        let slots = writing.slots.iter().cloned().flatten();
        let open = cx
            .history
            .area
            .as_mut()
            .expect("an area outlives the requests that use it");
        if writing.in_flight > 0 {
            return Err(Next::Wait);
        }
        if !open.ready_or_wait(blocks, op.id, cx.disk, cx.out) {
            return Err(Next::Wait);
        }
        op.ios -= 1;
        op.holds_slots = false;
        let layer = if writing.error.is_none() {
            cx.history.tree.layer_of(op.generation.0)
        } else {
            None
        };
        let Some(layer) = layer else {
            if writing.is_in_place {
                area(cx).end_write(writing.leaves, std::iter::empty());
            } else {
                area(cx).end_write(writing.leaves, slots);
            }
            let Some(error) = writing.error else {
                return Err(Next::Fail(Code::Invalid, 0));
            };
            cx.notice(Notice::WriteFailed {
                block: self.change.first(),
                error,
            });
            cx.unflushed.on_failed_write(blocks.start, checksums);
            return Err(Next::Fail(write_failure(error), blocks.start));
        };
        let own = OwnVersions::find(blocks, layer, op, cx)?;
        area(cx).end_write(writing.leaves, std::iter::empty());
        for (block, (slot, checksum)) in blocks.clone().zip(slots.zip(checksums)) {
            area(cx).apply_stamped(own.replacement(block, slot, *checksum), op.stamp);
        }
        // The layer has been merged into the root during the write, so the sweep must return to
        // fold these versions.
        if layer == 0 {
            cx.history.sweep.skip(blocks.start / REGION_BLOCKS);
        }
        cx.log.end_intent(op.id);
        let end = if writing.is_in_place {
            0
        } else {
            area(cx).journal_end()
        };
        if op.ended {
            Ok(Next::Done)
        } else {
            self.answer(end, op, cx)
        }
    }

    /// Ends the request once the area journal is written up to `end`, or with FUA once it is durable.
    fn answer(&mut self, end: u64, op: &mut OpState, cx: &mut Context) -> Result<Next, Next> {
        if self.change.fua && !self.precedes_home && !mutant::is(Mutant::FuaIgnored) {
            // The pass writes the records with the page that repeats them. It must run even if the
            // attach ends first, because the next one sees the new versions.
            cx.flush.want();
            self.stage = Stage::Flushing;
            return Ok(cx.flush_change(op));
        }
        self.stage = Stage::Journaling(end);
        if let Some(area) = &mut cx.history.area {
            // Only the area journal carries the change across a kill (S12).
            let is_journaled = area.journaled_or_wait(end, op.id);
            if !is_journaled {
                return Err(Next::Wait);
            }
        }
        if self.precedes_home {
            if op.touched {
                cx.history
                    .sweep
                    .skip(self.change.blocks.start / REGION_BLOCKS);
            }
            return Ok(Next::Become(
                self.change
                    .take()
                    .in_home(cx.disk.has_old_contents())
                    .into(),
            ));
        }
        Ok(Next::Done)
    }
}
