//! A command in progress. It submits one request at a time, and turns the last outcome into its
//! reply.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use client_export::HostSession;
use client_export::arbiter::first_difference;

use super::arbiter::{Ask, Update};
use super::cdb::{Check, Command, Extent};
use super::change::Change;
use super::copy::{Copies, CopyJob};
use super::sense::{Key, Sense};
use super::unit::{MAX_UNMAP_BLOCKS, MAX_UNMAP_DESCRIPTORS, Nexus, PIECE, Reply, in_blocks};
use super::{inquiry, lba_status, mode, reservation, sanitize};
use crate::allocation::Allocation;
use crate::block::{BlockOutcome, BlockRequest, DeviceInfo, SECTOR};

/// An operation's next step.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Submit this request, and pass its outcome to [`Operation::outcome`].
    Submit(BlockRequest),
    /// Like `Submit`, for a request that needs the state which all nexuses share.
    Ask(Ask),
    /// The command is complete.
    Finish(Reply),
}

/// A command in progress.
#[derive(Debug)]
pub struct Operation {
    kind: Kind,
    /// The size of the logical unit, and the bytes in each of its blocks.
    blocks: u64,
    block: u64,
    session: HostSession,
    /// [`HostSession::aborts`] when the command arrived.
    aborts: u64,
}

#[derive(Debug)]
pub(super) enum Kind {
    Read(Extent),
    Write {
        extent: Extent,
        fua: bool,
        check: Option<Check>,
        written: Option<Bytes>,
    },
    Verify {
        extent: Extent,
        check: Check,
        data: Bytes,
        done: u64,
    },
    Flush,
    LbaStatus {
        lba: u64,
        allocation: u32,
    },
    Unmap {
        len: u32,
        rest: VecDeque<Extent>,
    },
    WriteSame {
        extent: Extent,
        unmap: bool,
        no_data: bool,
        pattern: Bytes,
        done: u64,
    },
    ModeSelect {
        info: DeviceInfo,
        long: bool,
        len: u32,
        may_change: bool,
    },
    CompareAndWrite {
        extent: Extent,
        fua: bool,
    },
    OrWrite {
        extent: Extent,
        fua: bool,
    },
    Reserve,
    Release,
    ReserveIn {
        action: u8,
        allocation: u32,
    },
    ReserveOut {
        action: u8,
        scope_and_type: u8,
        len: u32,
    },
    Sanitize {
        action: u8,
        immediate: bool,
        len: u32,
    },
    Copy {
        info: DeviceInfo,
        len: u32,
        copies: Rc<Copies>,
        job: Option<Box<CopyJob>>,
    },
}

/// The reply for a failed request, or `None` for a successful one. This is the only mapping from
/// device outcomes to SCSI sense.
pub fn failure(outcome: &BlockOutcome) -> Option<Reply> {
    failure_with(outcome, SECTOR)
}

fn failure_with(outcome: &BlockOutcome, block_bytes: u64) -> Option<Reply> {
    let sense = match outcome {
        BlockOutcome::Done(_) => return None,
        BlockOutcome::Medium { offset } => Sense::medium(offset / block_bytes),
        BlockOutcome::WriteFailed => Sense::WRITE_FAILED,
        BlockOutcome::NoSpace => Sense::NO_SPACE,
        BlockOutcome::Aborted => Sense::new(Key::AbortedCommand, 0),
    };
    Some(Reply::check(sense))
}

/// The request for a WRITE SAME whose pattern is zero.
fn zero_request(offset: u64, len: u64, unmap: bool) -> BlockRequest {
    if unmap {
        BlockRequest::Discard { offset, len }
    } else {
        BlockRequest::WriteZeroes {
            offset,
            len,
            fua: false,
        }
    }
}

/// Copies of `block` that fill `len` bytes.
fn repeated(block: &[u8], len: usize) -> Bytes {
    let mut piece = BytesMut::with_capacity(len);
    while piece.len() < len {
        piece.extend_from_slice(block);
    }
    piece.freeze()
}

impl Operation {
    #[inline]
    pub(super) fn new(kind: Kind, blocks: u64, block: u64, nexus: &Nexus) -> Self {
        Self {
            kind,
            blocks,
            block,
            session: nexus.session.clone(),
            aborts: nexus.session.aborts(),
        }
    }

    /// Bytes that the initiator must send.
    #[inline]
    pub fn data_out(&self) -> u32 {
        let block = self.block;
        let bytes = |extent: &Extent| extent.count * block as u32;
        match &self.kind {
            Kind::Write { extent, .. }
            | Kind::Verify {
                extent,
                check: Check::Bytes,
                ..
            } => bytes(extent),
            Kind::Verify {
                extent,
                check: Check::OneBlock,
                ..
            } if extent.count > 0 => block as u32,
            Kind::OrWrite { extent, .. } => bytes(extent),
            Kind::CompareAndWrite { extent, .. } => 2 * bytes(extent),
            Kind::Unmap { len, .. }
            | Kind::ModeSelect { len, .. }
            | Kind::ReserveOut { len, .. } => *len,
            Kind::Sanitize { len, .. } | Kind::Copy { len, .. } => *len,
            Kind::WriteSame { no_data: false, .. } => block as u32,
            _ => 0,
        }
    }

    /// Whether the operation is a READ or WRITE that no preemption has aborted. Its reply is GOOD
    /// if its only request succeeds.
    #[inline]
    pub(crate) fn is_plain_transfer(&self) -> bool {
        matches!(self.kind, Kind::Read(_) | Kind::Write { check: None, .. })
            && self.session.check_aborts(self.aborts).is_ok()
    }

    /// Whether the operation is a cache flush.
    pub fn is_flush(&self) -> bool {
        matches!(self.kind, Kind::Flush)
    }

    /// The byte range whose allocation the operation needs. Instead of calling
    /// [`start`](Self::start), query the device and pass the result to [`outcome`](Self::outcome).
    pub fn query(&self) -> Option<Range<u64>> {
        let Kind::LbaStatus { lba, .. } = self.kind else {
            return None;
        };
        Some(lba * self.block..self.blocks * self.block)
    }

    /// Whether the operation changes the medium.
    pub fn writes(&self) -> bool {
        matches!(
            self.kind,
            Kind::Write { .. } | Kind::Unmap { .. } | Kind::WriteSame { .. }
        ) || matches!(
            self.kind,
            Kind::CompareAndWrite { .. } | Kind::OrWrite { .. }
        ) || matches!(self.kind, Kind::Sanitize { .. } | Kind::Copy { .. })
    }

    /// Whether the initiator must announce exactly [`data_out`](Self::data_out) bytes. For other
    /// commands the excess is a residual.
    pub fn is_exact(&self) -> bool {
        matches!(
            self.kind,
            Kind::WriteSame { .. } | Kind::CompareAndWrite { .. }
        )
    }

    /// The sense for data that does not have the length which the command needs.
    pub fn wrong_length(&self) -> Sense {
        match self.kind {
            Kind::CompareAndWrite { .. } => Sense::in_cdb(13),
            _ => Sense::PARAMETER_LENGTH,
        }
    }

    /// TASK ABORTED, if a PREEMPT AND ABORT has named the nexus since the command arrived.
    pub(crate) fn preempted(&self) -> Option<Step> {
        self.session
            .check_aborts(self.aborts)
            .err()
            .map(|refusal| Step::Finish(refusal.into()))
    }

    /// Bytes sent to the initiator on success.
    #[inline]
    pub fn data_in(&self) -> u32 {
        match &self.kind {
            Kind::Read(extent) => extent.count * self.block as u32,
            _ => 0,
        }
    }

    /// Whether the operation can start with less than [`data_out`](Self::data_out) bytes.
    #[inline]
    fn accepts_less_data(&self) -> bool {
        matches!(
            self.kind,
            Kind::Write { .. }
                | Kind::OrWrite { .. }
                | Kind::Verify {
                    check: Check::Bytes,
                    ..
                }
                | Kind::Unmap { .. }
        )
    }

    /// Starts the operation with the initiator's data. The data is shorter than
    /// [`data_out`](Self::data_out) if the expected transfer length was too small. A write then
    /// writes only the whole blocks that arrived.
    pub fn start(&mut self, data: Bytes) -> Step {
        if let Some(step) = self.preempted() {
            return step;
        }
        let block = self.block;
        let complete = data.len() >= self.data_out() as usize;
        if !complete && !self.accepts_less_data() {
            return Step::Finish(Reply::check(self.wrong_length()));
        }
        let ask = |change: Result<Change, Sense>| match change {
            Ok(change) => Step::Ask(Ask::Change(change)),
            Err(sense) => Step::Finish(Reply::check(sense)),
        };
        match &mut self.kind {
            Kind::Read(extent) if extent.count == 0 => Step::Finish(Reply::good(vec![])),
            Kind::Read(extent) => Step::Submit(BlockRequest::Read {
                offset: extent.lba * block,
                len: extent.count * block as u32,
            }),
            Kind::Write {
                extent,
                fua,
                check,
                written,
            } => {
                let whole = data.len() - data.len() % block as usize;
                let data = if whole == data.len() {
                    data
                } else {
                    data.slice(..whole)
                };
                extent.count = (whole / block as usize) as u32;
                if whole == 0 {
                    return Step::Finish(Reply::good(vec![]));
                }
                *written = check.is_some().then(|| data.clone());
                Step::Submit(BlockRequest::Write {
                    offset: extent.lba * block,
                    data,
                    fua: *fua,
                })
            }
            Kind::Verify {
                extent,
                check,
                data: expected,
                ..
            } => {
                if *check == Check::Bytes {
                    extent.count = extent.count.min((data.len() / block as usize) as u32);
                }
                *expected = data;
                self.verify_next()
            }
            Kind::Flush => Step::Submit(BlockRequest::Flush),
            Kind::LbaStatus { .. } => self.outcome(BlockOutcome::Done(Vec::new())),
            Kind::Unmap { rest, .. } => match unmap_list(&data, self.blocks, block) {
                Ok(list) => {
                    *rest = list;
                    self.unmap_next()
                }
                Err(sense) => Step::Finish(Reply::check(sense)),
            },
            Kind::WriteSame {
                extent,
                unmap,
                no_data,
                pattern,
                ..
            } => {
                let offset = extent.lba * block;
                let len = u64::from(extent.count) * block;
                if *no_data || data.iter().all(|&b| b == 0) {
                    return Step::Submit(zero_request(offset, len, *unmap));
                }
                // Unmapped blocks read as zeroes, so a non-zero pattern is written even with UNMAP
                // set (SBC-4 §5.50).
                *pattern = repeated(&data[..block as usize], len.min(u64::from(PIECE)) as usize);
                self.pattern_next()
            }
            Kind::ModeSelect {
                info,
                long,
                may_change,
                ..
            } => {
                let unit = self.session.shared();
                match mode::selected(&unit, info, *long, &data) {
                    Ok(modes) if modes == unit.settings() => Step::Finish(Reply::good(vec![])),
                    Ok(_) if !*may_change => Step::Finish(Reply::check(Sense::WRITE_PROTECTED)),
                    modes => ask(modes.map(Change::Modes)),
                }
            }
            Kind::CompareAndWrite { .. } | Kind::OrWrite { .. } if (data.len() as u64) < block => {
                Step::Finish(Reply::good(vec![]))
            }
            Kind::CompareAndWrite { extent, fua } => {
                let expected = Some(data.slice(..data.len() / 2));
                let data = data.slice(data.len() / 2..);
                Step::Ask(Ask::Update(Update {
                    offset: extent.lba * block,
                    expected,
                    data,
                    fua: *fua,
                }))
            }
            Kind::OrWrite { extent, fua } => {
                let data = data.slice(..data.len() - data.len() % block as usize);
                Step::Ask(Ask::Update(Update {
                    offset: extent.lba * block,
                    expected: None,
                    data,
                    fua: *fua,
                }))
            }
            Kind::Reserve => ask(Ok(Change::Reserve)),
            Kind::Release => ask(Ok(Change::Release)),
            Kind::ReserveIn { .. } => Step::Ask(Ask::Confirm),
            Kind::ReserveOut {
                action,
                scope_and_type,
                ..
            } => ask(reservation::parse(*action, *scope_and_type, &data).map(Change::Persistent)),
            Kind::Sanitize {
                action, immediate, ..
            } => ask(sanitize::parse(
                *action,
                *immediate,
                &data,
                self.blocks * block,
                block,
            )),
            Kind::Copy {
                info, copies, job, ..
            } => {
                match CopyJob::new(
                    &data,
                    &inquiry::naa_designator(info),
                    self.blocks,
                    block,
                    copies,
                ) {
                    Ok(new) => job.insert(Box::new(new)).next(),
                    Err(sense) => Step::Finish(Reply::check(sense)),
                }
            }
        }
    }

    /// Continues after the submitted request has completed.
    ///
    /// A preemption is checked first. A command with several requests, such as UNMAP or EXTENDED
    /// COPY, therefore submits no further request after a PREEMPT AND ABORT.
    pub fn outcome(&mut self, outcome: BlockOutcome) -> Step {
        let block = self.block;
        if let Some(step) = self
            .preempted()
            .or_else(|| failure_with(&outcome, block).map(Step::Finish))
        {
            return step;
        }
        let BlockOutcome::Done(pieces) = outcome else {
            unreachable!("failures are handled above")
        };
        match &mut self.kind {
            Kind::Read(extent) => {
                let got: u64 = pieces.iter().map(|p| p.len() as u64).sum();
                let asked = u64::from(extent.count) * block;
                assert_eq!(
                    got, asked,
                    "the device answered a read of {asked} bytes with {got}"
                );
                Step::Finish(Reply::good(pieces))
            }
            Kind::Write { check: None, .. }
            | Kind::Flush
            | Kind::ModeSelect { .. }
            | Kind::CompareAndWrite { .. }
            | Kind::OrWrite { .. }
            | Kind::Reserve
            | Kind::Release
            | Kind::ReserveOut { .. }
            | Kind::Sanitize { .. } => Step::Finish(Reply::good(vec![])),
            Kind::ReserveIn { action, allocation } => {
                let data =
                    reservation::report(*action, &self.session.shared().record().reservations);
                Step::Finish(Reply::bytes(data, *allocation))
            }
            Kind::Copy { job, .. } => job.as_mut().expect("created at the start").done(pieces),
            Kind::Write {
                extent,
                check: Some(check),
                written,
                ..
            } => {
                let data = written.take().expect("saved when the write was submitted");
                self.kind = Kind::Verify {
                    extent: *extent,
                    check: *check,
                    data,
                    done: 0,
                };
                self.verify_next()
            }
            Kind::Verify {
                check, data, done, ..
            } => {
                let from = *done;
                let mut at = from;
                for piece in &pieces {
                    let differs = match check {
                        Check::Medium => None,
                        Check::Bytes => first_difference(piece, &data[at as usize..]),
                        Check::OneBlock => piece.iter().enumerate().find_map(|(i, b)| {
                            (*b != data[(at as usize + i) % block as usize]).then_some(i)
                        }),
                    };
                    if let Some(differs) = differs {
                        // SBC-4 §5.36: INFORMATION is the offset in the data-out buffer of the
                        // first difference.
                        let information = Some(at + differs as u64);
                        return Step::Finish(Reply::check(Sense {
                            information,
                            ..Sense::MISCOMPARE
                        }));
                    }
                    at += piece.len() as u64;
                }
                *done = at;
                assert!(at > from, "the device returned no data for a VERIFY read");
                self.verify_next()
            }
            Kind::LbaStatus { lba, allocation } => {
                let data = lba_status::data(
                    *lba,
                    self.blocks,
                    block,
                    &Allocation::from_pieces(&pieces),
                    *allocation,
                );
                Step::Finish(Reply::bytes(data, *allocation))
            }
            Kind::Unmap { .. } => self.unmap_next(),
            Kind::WriteSame { pattern, .. } if pattern.is_empty() => {
                Step::Finish(Reply::good(vec![]))
            }
            Kind::WriteSame { done, extent, .. } => {
                let all = u64::from(extent.count) * block;
                *done = (*done + u64::from(PIECE)).min(all);
                self.pattern_next()
            }
        }
    }

    fn verify_next(&mut self) -> Step {
        let Kind::Verify { extent, done, .. } = &self.kind else {
            unreachable!("verifying")
        };
        let block = self.block;
        let left = u64::from(extent.count) * block - done;
        if left == 0 {
            return Step::Finish(Reply::good(vec![]));
        }
        let len = left.min(u64::from(PIECE)) as u32;
        Step::Submit(BlockRequest::Read {
            offset: extent.lba * block + done,
            len,
        })
    }

    fn pattern_next(&mut self) -> Step {
        let Kind::WriteSame {
            extent,
            pattern,
            done,
            ..
        } = &self.kind
        else {
            unreachable!("writing a pattern")
        };
        let block = self.block;
        let left = u64::from(extent.count) * block - done;
        if left == 0 {
            return Step::Finish(Reply::good(vec![]));
        }
        let data = pattern.slice(..left.min(u64::from(PIECE)) as usize);
        Step::Submit(BlockRequest::Write {
            offset: extent.lba * block + done,
            data,
            fua: false,
        })
    }

    fn unmap_next(&mut self) -> Step {
        let Kind::Unmap { rest, .. } = &mut self.kind else {
            unreachable!("unmapping")
        };
        let block = self.block;
        match rest.pop_front() {
            Some(extent) => Step::Submit(BlockRequest::Discard {
                offset: extent.lba * block,
                len: u64::from(extent.count) * block,
            }),
            None => Step::Finish(Reply::good(vec![])),
        }
    }
}

/// The blocks that a [repeatable](super::cdb::is_repeatable) command may change, if any. For an
/// UNMAP, they include those between its extents.
pub(crate) fn blocks_to_repeat(cdb: &[u8; 16], data: &[u8]) -> Option<Range<u64>> {
    let blocks = |extent: &Extent| extent.lba..extent.lba.saturating_add(extent.count.into());
    let blocks = match Command::parse(cdb).ok()? {
        Command::WriteSame { extent, .. } if extent.count == 0 => extent.lba..u64::MAX,
        Command::Write { extent, .. }
        | Command::WriteVerify { extent, .. }
        | Command::WriteSame { extent, .. } => blocks(&extent),
        Command::Unmap { .. } => unmap_list(data, u64::MAX, SECTOR)
            .ok()?
            .iter()
            .map(blocks)
            .reduce(|all, next| all.start.min(next.start)..all.end.max(next.end))?,
        _ => return None,
    };
    (!blocks.is_empty()).then_some(blocks)
}

/// The extents of an UNMAP parameter list (SBC-4 §5.35.2), all validated before any is used. Empty
/// ones are omitted, and adjacent ones are joined, so that the parts of a physical block can free
/// it.
fn unmap_list(list: &[u8], blocks: u64, block: u64) -> Result<VecDeque<Extent>, Sense> {
    if list.is_empty() {
        return Ok(VecDeque::new());
    }
    let Some(header) = list.get(..8) else {
        return Err(Sense::PARAMETER_LENGTH);
    };
    let len = usize::from(u16::from_be_bytes([header[2], header[3]]));
    let descriptors = &list[8..(8 + len).min(list.len())];
    let mut extents = VecDeque::<Extent>::new();
    let mut total = 0_u64;
    for (i, d) in descriptors.as_chunks::<16>().0.iter().enumerate() {
        if i as u32 >= MAX_UNMAP_DESCRIPTORS {
            return Err(Sense::in_list(2));
        }
        let extent = Extent {
            lba: u64::from_be_bytes(d[..8].try_into().expect("8 bytes")),
            count: u32::from_be_bytes(d[8..12].try_into().expect("4 bytes")),
        };
        if extent
            .lba
            .checked_add(u64::from(extent.count))
            .is_none_or(|end| end > blocks)
        {
            return Err(Sense::LBA_OUT_OF_RANGE);
        }
        total += u64::from(extent.count);
        if total > u64::from(in_blocks(MAX_UNMAP_BLOCKS, block)) {
            return Err(Sense::in_list(8 + 16 * i as u16 + 8));
        }
        match extents.back_mut() {
            Some(last) if last.lba + u64::from(last.count) == extent.lba => {
                last.count += extent.count
            }
            _ if extent.count > 0 => extents.push_back(extent),
            _ => {}
        }
    }
    Ok(extents)
}
