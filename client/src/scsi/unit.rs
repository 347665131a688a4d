//! The logical unit. [`start`] validates a command, and either replies or returns an [`Operation`] that submits one
//! device request at a time. All validation precedes any effect.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Bytes, BytesMut};

use super::cdb::{self, COMMANDS, Check, Command, Extent};
pub use super::nexus::Nexus;
use super::sense::{Key, Sense};
use super::{inquiry, lba_status, mode, status};
use crate::allocation::Allocation;
use crate::block::{BlockOutcome, BlockRequest, DeviceInfo, SECTOR};

/// Maximum blocks for READ, WRITE, WRITE AND VERIFY and a comparing VERIFY: 4 MiB. VPD page B0h reports the limit,
/// and longer commands are refused.
pub const MAX_TRANSFER_BLOCKS: u32 = 8192;
/// Maximum blocks for one UNMAP, over all its descriptors: 512 MiB.
pub const MAX_UNMAP_BLOCKS: u32 = 1024 * 1024;
/// Maximum descriptors for one UNMAP.
pub const MAX_UNMAP_DESCRIPTORS: u32 = 256;
/// Maximum blocks for one WRITE SAME: just under 32 MiB, because a non-zero pattern is written out in full.
pub const MAX_WRITE_SAME_BLOCKS: u32 = 65_528;
/// Logical blocks per 4 KiB physical block.
pub const BLOCKS_PER_PHYSICAL: u32 = 8;
/// Size in bytes of the device requests into which VERIFY and WRITE SAME are split.
pub const PIECE: u32 = 512 * 1024;

const _: () = assert!(PIECE.is_multiple_of(4096) && MAX_TRANSFER_BLOCKS as u64 * SECTOR <= 4 << 20);

/// The reply to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// SCSI status.
    pub status: u8,
    /// Present with CHECK CONDITION.
    pub sense: Option<Sense>,
    /// Data for the initiator, in order.
    pub data: Vec<Bytes>,
}

impl Reply {
    /// GOOD, with data.
    pub fn good(data: Vec<Bytes>) -> Self {
        Reply { status: status::GOOD, sense: None, data }
    }

    /// CHECK CONDITION.
    pub fn check(sense: Sense) -> Self {
        Reply { status: status::CHECK_CONDITION, sense: Some(sense), data: vec![] }
    }

    fn bytes(mut data: Vec<u8>, allocation: u32) -> Self {
        data.truncate(allocation as usize);
        Reply::good(vec![data.into()])
    }

    /// Bytes of data.
    pub fn len(&self) -> u64 {
        self.data.iter().map(|piece| piece.len() as u64).sum()
    }

    /// Whether there is no data.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The result of starting a command.
#[derive(Debug)]
pub enum Start {
    /// The command is complete.
    Reply(Reply),
    /// The command needs data from the initiator, or device I/O.
    Run(Operation),
}

/// An operation's next step.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Submit this request, and pass its outcome to [`Operation::outcome`].
    Submit(BlockRequest),
    /// The command is complete.
    Finish(Reply),
}

/// A command in progress.
#[derive(Debug)]
pub struct Operation {
    kind: Kind,
    blocks: u64,
}

#[derive(Debug)]
enum Kind {
    Read(Extent),
    Write { extent: Extent, fua: bool, check: Option<Check>, written: Option<Bytes> },
    Verify { extent: Extent, check: Check, data: Bytes, done: u64 },
    Flush,
    LbaStatus { lba: u64, allocation: u32 },
    Unmap { len: u32, rest: VecDeque<Extent> },
    WriteSame { extent: Extent, unmap: bool, no_data: bool, pattern: Bytes, done: u64 },
    ModeSelect { info: DeviceInfo, long: bool, len: u32 },
}

/// Whether a LUN in SAM's 8-byte form is LUN 0, in peripheral or flat addressing (SAM-5 §4.7).
pub fn is_lun_zero(lun: u64) -> bool {
    lun == 0 || lun == 0x4000 << 48
}

/// Validates and starts a command.
pub fn start(cdb: &[u8; 16], lun: u64, nexus: &mut Nexus, info: &DeviceInfo, iqn: &str) -> Start {
    let present = is_lun_zero(lun);
    let command = Command::parse(cdb);
    // SAM-5 §5.14.4: these three do not report a unit attention, and exist on every LUN.
    match &command {
        Ok(Command::Inquiry { page, allocation }) => {
            if present {
                nexus.answered(Command::Inquiry { page: *page, allocation: *allocation });
            }
            let stripe_bytes = nexus.stripe_bytes.unwrap_or(info.chunk.into());
            let data = match page {
                None => Some(inquiry::standard(present)),
                Some(page) => inquiry::striped_vpd(*page, present, info, iqn, stripe_bytes),
            };
            return Start::Reply(match data {
                Some(data) => Reply::bytes(data, *allocation),
                None => Reply::check(Sense::in_cdb(2)),
            });
        }
        Ok(Command::ReportLuns { select, allocation }) => {
            let count = match select {
                0 | 2 => 1,
                1 => 0, // there are no well-known logical units
                _ => return Start::Reply(Reply::check(Sense::in_cdb(2))),
            };
            let mut data = vec![0; 8 + 8 * count];
            data[3] = 8 * count as u8;
            return Start::Reply(Reply::bytes(data, *allocation));
        }
        Ok(Command::RequestSense { descriptor, allocation }) => {
            let sense = if present { nexus.attentions.pop_front().unwrap_or(Sense::NONE) } else { Sense::NO_SUCH_LUN };
            let data = if *descriptor { sense.descriptor() } else { sense.fixed().to_vec() };
            return Start::Reply(Reply::bytes(data, *allocation));
        }
        _ => {}
    }
    if !present {
        return Start::Reply(Reply::check(Sense::NO_SUCH_LUN));
    }
    let started = command.and_then(|command| begin(command, info, nexus.write_protected));
    if let Ok(Start::Run(operation)) = &started {
        // Reads do not count: boot firmware reads before it starts the operating system, which then probes the device.
        nexus.used(operation.writes() || operation.is_flush());
    }
    if let Some(sense) = nexus.attentions.pop_front() {
        return Start::Reply(Reply::check(sense));
    }
    if let (Ok(command), Ok(Start::Reply(_))) = (command, &started) {
        nexus.answered(command);
    }
    started.unwrap_or_else(|sense| Start::Reply(Reply::check(sense)))
}

fn begin(command: Command, info: &DeviceInfo, write_protected: bool) -> Result<Start, Sense> {
    let blocks = info.bytes / SECTOR;
    let within = |extent: Extent| {
        // An empty extent may start at the end of the device, but not beyond it.
        match extent.lba.checked_add(u64::from(extent.count)) {
            Some(end) if end <= blocks => Ok(()),
            _ => Err(Sense::LBA_OUT_OF_RANGE),
        }
    };
    let transfer = |extent: Extent| {
        within(extent)?;
        if extent.count > MAX_TRANSFER_BLOCKS { Err(Sense::in_cdb(length_at(&command))) } else { Ok(()) }
    };
    let done = |data, allocation| Ok(Start::Reply(Reply::bytes(data, allocation)));
    let run = |kind| match (Operation { kind, blocks }) {
        operation if write_protected && operation.writes() => Err(Sense::WRITE_PROTECTED),
        operation => Ok(Start::Run(operation)),
    };
    match command {
        Command::Inquiry { .. } | Command::ReportLuns { .. } | Command::RequestSense { .. } => {
            unreachable!("handled by `start`")
        }
        Command::TestUnitReady | Command::PreventRemoval => done(vec![], 0),
        Command::StartStop { load_eject, power_condition, start } => {
            // The medium cannot be ejected, and there are no power conditions. A stop flushes the cache.
            if load_eject || power_condition != 0 {
                Err(Sense::in_cdb(4))
            } else if start {
                done(vec![], 0)
            } else {
                run(Kind::Flush)
            }
        }
        Command::ModeSense { long, no_descriptor, long_lba, control, page, subpage, allocation } => {
            let mut data = mode::sense(info, long, no_descriptor, long_lba, control, page, subpage)?;
            if write_protected {
                mode::set_write_protected(&mut data, long);
            }
            done(data, allocation)
        }
        Command::ModeSelect { save: true, .. } => Err(Sense::in_cdb(1)),
        Command::ModeSelect { long, len, .. } => run(Kind::ModeSelect { info: info.clone(), long, len }),
        Command::ReadCapacity10 => {
            let last = u32::try_from(blocks - 1).unwrap_or(u32::MAX);
            let mut data = last.to_be_bytes().to_vec();
            data.extend((SECTOR as u32).to_be_bytes());
            done(data, 8)
        }
        Command::ReadCapacity16 { allocation } => {
            let mut data = (blocks - 1).to_be_bytes().to_vec();
            data.extend((SECTOR as u32).to_be_bytes());
            // No protection; 2^3 logical blocks per physical; LBPME and LBPRZ; aligned at 0.
            data.extend([0, BLOCKS_PER_PHYSICAL.trailing_zeros() as u8, 0xc0, 0]);
            data.resize(32, 0);
            done(data, allocation)
        }
        Command::GetLbaStatus { lba, allocation } => {
            if lba >= blocks {
                return Err(Sense::LBA_OUT_OF_RANGE);
            }
            run(Kind::LbaStatus { lba, allocation })
        }
        Command::Read { extent } => {
            transfer(extent)?;
            run(Kind::Read(extent))
        }
        Command::Write { extent, fua } => {
            transfer(extent)?;
            run(Kind::Write { extent, fua, check: None, written: None })
        }
        Command::WriteVerify { extent, check } => {
            transfer(extent)?;
            // To verify the medium, the data must be on it.
            run(Kind::Write { extent, fua: true, check: Some(check), written: None })
        }
        Command::Verify { extent, check } => {
            if check == Check::Bytes { transfer(extent) } else { within(extent) }?;
            run(Kind::Verify { extent, check, data: Bytes::new(), done: 0 })
        }
        Command::SynchronizeCache { extent, immediate: _ } => {
            // IMMED is ignored. Responding only after the flush is always safe.
            within(extent)?;
            run(Kind::Flush)
        }
        Command::Unmap { len } => run(Kind::Unmap { len, rest: VecDeque::new() }),
        Command::WriteSame { extent, unmap, no_data } => {
            within(extent)?;
            if extent.count == 0 || extent.count > MAX_WRITE_SAME_BLOCKS {
                return Err(Sense::in_cdb(length_at(&command)));
            }
            run(Kind::WriteSame { extent, unmap, no_data, pattern: Bytes::new(), done: 0 })
        }
        Command::ReportOpcodes { timeouts, options, opcode, action, allocation } => {
            done(report_opcodes(timeouts, options, opcode, action)?, allocation)
        }
        Command::ReportTaskManagement { long, allocation } => {
            // ABORT TASK, ABORT TASK SET, CLEAR TASK SET, LOGICAL UNIT RESET.
            let mut data = vec![0xd8, 0, 0, 0];
            if long {
                data[3] = 12;
                data.resize(16, 0);
            }
            done(data, allocation)
        }
    }
}

/// Offset of the transfer length in the CDB, for the sense field pointer. It assumes the common 10- and 16-byte forms.
fn length_at(command: &Command) -> u16 {
    match command {
        Command::Read { extent } | Command::Write { extent, .. } if extent.count <= u32::from(u16::MAX) => 7,
        _ => 10,
    }
}

fn report_opcodes(timeouts: bool, options: u8, opcode: u8, action: u16) -> Result<Vec<u8>, Sense> {
    const TIMEOUTS: [u8; 12] = [0, 10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    if options == 0 {
        let mut data = vec![0; 4];
        for row in COMMANDS {
            let [high, low] = row.action.unwrap_or(0).to_be_bytes();
            let flags = u8::from(timeouts) << 1 | u8::from(row.action.is_some());
            data.extend([row.opcode, 0, high, low, 0, flags, 0, row.usage.len() as u8]);
            if timeouts {
                data.extend(TIMEOUTS);
            }
        }
        let len = (data.len() - 4) as u32;
        data[..4].copy_from_slice(&len.to_be_bytes());
        return Ok(data);
    }
    let has_actions = COMMANDS.iter().any(|row| row.opcode == opcode && row.action.is_some());
    let known = COMMANDS.iter().any(|row| row.opcode == opcode);
    let row = match options {
        1 if has_actions => return Err(Sense::in_cdb(2)),
        2 if known && !has_actions => return Err(Sense::in_cdb(2)),
        1 => cdb::find(opcode, 0),
        2 => cdb::find(opcode, action),
        3 if has_actions || action == 0 => cdb::find(opcode, action),
        3 => None,
        _ => return Err(Sense::in_cdb(2)),
    };
    let Some(row) = row else { return Ok(vec![0, 1, 0, 0]) };
    let mut data = vec![0, 3 | u8::from(timeouts) << 7, 0, row.usage.len() as u8];
    data.extend(row.usage);
    if timeouts {
        data.extend(TIMEOUTS);
    }
    Ok(data)
}

/// The reply for a failed request, or `None` for a successful one. This is the only mapping from device outcomes to
/// SCSI sense.
pub fn failure(outcome: &BlockOutcome) -> Option<Reply> {
    let sense = match outcome {
        BlockOutcome::Done(_) => return None,
        BlockOutcome::Medium { offset } => Sense::medium(offset / SECTOR),
        BlockOutcome::WriteFailed => Sense::WRITE_FAILED,
        BlockOutcome::NoSpace => Sense::NO_SPACE,
        BlockOutcome::Aborted => Sense::new(Key::AbortedCommand, 0),
    };
    Some(Reply::check(sense))
}

impl Operation {
    /// Bytes that the initiator must send.
    pub fn data_out(&self) -> u32 {
        let bytes = |extent: &Extent| extent.count * SECTOR as u32;
        match &self.kind {
            Kind::Write { extent, .. } | Kind::Verify { extent, check: Check::Bytes, .. } => bytes(extent),
            Kind::Verify { extent, check: Check::OneBlock, .. } if extent.count > 0 => SECTOR as u32,
            Kind::Unmap { len, .. } | Kind::ModeSelect { len, .. } => *len,
            Kind::WriteSame { no_data: false, .. } => SECTOR as u32,
            _ => 0,
        }
    }

    /// Whether the operation is a cache flush.
    pub fn is_flush(&self) -> bool {
        matches!(self.kind, Kind::Flush)
    }

    /// The byte range whose allocation the operation needs. Instead of calling [`start`](Self::start), query the device
    /// and pass the result to [`outcome`](Self::outcome).
    pub fn query(&self) -> Option<Range<u64>> {
        let Kind::LbaStatus { lba, .. } = self.kind else { return None };
        Some(lba * SECTOR..self.blocks * SECTOR)
    }

    /// Whether the operation changes the medium.
    pub fn writes(&self) -> bool {
        matches!(self.kind, Kind::Write { .. } | Kind::Unmap { .. } | Kind::WriteSame { .. })
    }

    /// Whether the initiator must announce exactly [`data_out`](Self::data_out) bytes. For other commands the excess
    /// is a residual.
    pub fn is_exact(&self) -> bool {
        matches!(self.kind, Kind::WriteSame { .. })
    }

    /// Bytes sent to the initiator on success.
    pub fn data_in(&self) -> u32 {
        match &self.kind {
            Kind::Read(extent) => extent.count * SECTOR as u32,
            _ => 0,
        }
    }

    /// Starts the operation with the initiator's data. The data is shorter than [`data_out`](Self::data_out) if the
    /// expected transfer length was too small. A write then writes only the whole blocks that arrived.
    pub fn start(&mut self, data: Bytes) -> Step {
        let complete = data.len() >= self.data_out() as usize;
        match &mut self.kind {
            Kind::Read(extent) if extent.count == 0 => Step::Finish(Reply::good(vec![])),
            Kind::Read(extent) => {
                Step::Submit(BlockRequest::Read { offset: extent.lba * SECTOR, len: extent.count * SECTOR as u32 })
            }
            Kind::Write { extent, fua, written, .. } => {
                let whole = data.len() - data.len() % SECTOR as usize;
                let data = data.slice(..whole);
                extent.count = (whole / SECTOR as usize) as u32;
                if whole == 0 {
                    return Step::Finish(Reply::good(vec![]));
                }
                *written = Some(data.clone());
                Step::Submit(BlockRequest::Write { offset: extent.lba * SECTOR, data, fua: *fua })
            }
            Kind::Verify { extent, check, data: expected, .. } => {
                if *check == Check::Bytes {
                    extent.count = extent.count.min((data.len() / SECTOR as usize) as u32);
                } else if !complete {
                    return Step::Finish(Reply::check(Sense::PARAMETER_LENGTH));
                }
                *expected = data;
                self.verify_next()
            }
            Kind::Flush => Step::Submit(BlockRequest::Flush),
            Kind::LbaStatus { .. } => self.outcome(BlockOutcome::Done(Vec::new())),
            Kind::Unmap { rest, .. } => match unmap_list(&data, self.blocks) {
                Ok(list) => {
                    *rest = list;
                    self.unmap_next()
                }
                Err(sense) => Step::Finish(Reply::check(sense)),
            },
            Kind::WriteSame { extent, unmap, no_data, pattern, .. } => {
                if !complete {
                    return Step::Finish(Reply::check(Sense::PARAMETER_LENGTH));
                }
                let (offset, len) = (extent.lba * SECTOR, u64::from(extent.count) * SECTOR);
                if *no_data || data.iter().all(|&b| b == 0) {
                    return Step::Submit(match *unmap {
                        true => BlockRequest::Discard { offset, len },
                        false => BlockRequest::WriteZeroes { offset, len, fua: false },
                    });
                }
                // Unmapped blocks read as zeroes, so a non-zero pattern is written even with UNMAP set (SBC-4 §5.50).
                let mut piece = BytesMut::with_capacity(len.min(u64::from(PIECE)) as usize);
                while (piece.len() as u64) < len.min(u64::from(PIECE)) {
                    piece.extend_from_slice(&data[..SECTOR as usize]);
                }
                *pattern = piece.freeze();
                self.pattern_next()
            }
            Kind::ModeSelect { info, long, .. } => {
                if !complete {
                    return Step::Finish(Reply::check(Sense::PARAMETER_LENGTH));
                }
                Step::Finish(match mode::select(info, *long, &data) {
                    Ok(()) => Reply::good(vec![]),
                    Err(sense) => Reply::check(sense),
                })
            }
        }
    }

    /// Continues after the submitted request has completed.
    pub fn outcome(&mut self, outcome: BlockOutcome) -> Step {
        if let Some(reply) = failure(&outcome) {
            return Step::Finish(reply);
        }
        let BlockOutcome::Done(pieces) = outcome else { unreachable!("failures are handled above") };
        match &mut self.kind {
            Kind::Read(extent) => {
                let got: u64 = pieces.iter().map(|p| p.len() as u64).sum();
                let asked = u64::from(extent.count) * SECTOR;
                assert_eq!(got, asked, "the device answered a read of {asked} bytes with {got}");
                Step::Finish(Reply::good(pieces))
            }
            Kind::Write { check: None, .. } | Kind::Flush | Kind::ModeSelect { .. } => {
                Step::Finish(Reply::good(vec![]))
            }
            Kind::Write { extent, check: Some(check), written, .. } => {
                let data = written.take().expect("saved when the write was submitted");
                self.kind = Kind::Verify { extent: *extent, check: *check, data, done: 0 };
                self.verify_next()
            }
            Kind::Verify { extent, check, data, done } => {
                let from = *done;
                let mut at = from;
                for piece in &pieces {
                    let differs = match check {
                        Check::Medium => None,
                        Check::Bytes => first_difference(piece, &data[at as usize..]),
                        Check::OneBlock => piece
                            .iter()
                            .enumerate()
                            .find_map(|(i, b)| (*b != data[(at as usize + i) % SECTOR as usize]).then_some(i)),
                    };
                    if let Some(differs) = differs {
                        // SBC-4 §5.36: INFORMATION is the offset in the data-out buffer of the first difference.
                        let information = Some(at + differs as u64);
                        return Step::Finish(Reply::check(Sense { information, ..Sense::MISCOMPARE }));
                    }
                    at += piece.len() as u64;
                }
                let _ = extent;
                *done = at;
                assert!(at > from, "the device returned no data for a VERIFY read");
                self.verify_next()
            }
            Kind::LbaStatus { lba, allocation } => {
                let data = lba_status::data(*lba, self.blocks, &Allocation::from_pieces(&pieces), *allocation);
                Step::Finish(Reply::bytes(data, *allocation))
            }
            Kind::Unmap { .. } => self.unmap_next(),
            Kind::WriteSame { pattern, .. } if pattern.is_empty() => Step::Finish(Reply::good(vec![])),
            Kind::WriteSame { done, extent, .. } => {
                let all = u64::from(extent.count) * SECTOR;
                *done = (*done + u64::from(PIECE)).min(all);
                self.pattern_next()
            }
        }
    }

    fn verify_next(&mut self) -> Step {
        let Kind::Verify { extent, done, .. } = &self.kind else { unreachable!("verifying") };
        let left = u64::from(extent.count) * SECTOR - done;
        if left == 0 {
            return Step::Finish(Reply::good(vec![]));
        }
        let len = left.min(u64::from(PIECE)) as u32;
        Step::Submit(BlockRequest::Read { offset: extent.lba * SECTOR + done, len })
    }

    fn pattern_next(&mut self) -> Step {
        let Kind::WriteSame { extent, pattern, done, .. } = &self.kind else { unreachable!("writing a pattern") };
        let left = u64::from(extent.count) * SECTOR - done;
        if left == 0 {
            return Step::Finish(Reply::good(vec![]));
        }
        let data = pattern.slice(..left.min(u64::from(PIECE)) as usize);
        Step::Submit(BlockRequest::Write { offset: extent.lba * SECTOR + done, data, fua: false })
    }

    fn unmap_next(&mut self) -> Step {
        let Kind::Unmap { rest, .. } = &mut self.kind else { unreachable!("unmapping") };
        match rest.pop_front() {
            Some(extent) => Step::Submit(BlockRequest::Discard {
                offset: extent.lba * SECTOR,
                len: u64::from(extent.count) * SECTOR,
            }),
            None => Step::Finish(Reply::good(vec![])),
        }
    }
}

fn first_difference(a: &[u8], b: &[u8]) -> Option<usize> {
    if b.len() >= a.len() && a == &b[..a.len()] {
        return None;
    }
    a.iter().zip(b).position(|(a, b)| a != b)
}

/// The extents of an UNMAP parameter list (SBC-4 §5.35.2), all validated before any is used. Empty ones are omitted.
fn unmap_list(list: &[u8], blocks: u64) -> Result<VecDeque<Extent>, Sense> {
    if list.is_empty() {
        return Ok(VecDeque::new());
    }
    let Some(header) = list.get(..8) else { return Err(Sense::PARAMETER_LENGTH) };
    let len = usize::from(u16::from_be_bytes([header[2], header[3]]));
    let descriptors = &list[8..(8 + len).min(list.len())];
    let mut extents = VecDeque::new();
    let mut total = 0_u64;
    for (i, d) in descriptors.chunks_exact(16).enumerate() {
        if i as u32 >= MAX_UNMAP_DESCRIPTORS {
            return Err(Sense::in_list(2));
        }
        let extent = Extent {
            lba: u64::from_be_bytes(d[..8].try_into().expect("8 bytes")),
            count: u32::from_be_bytes(d[8..12].try_into().expect("4 bytes")),
        };
        if extent.lba.checked_add(u64::from(extent.count)).is_none_or(|end| end > blocks) {
            return Err(Sense::LBA_OUT_OF_RANGE);
        }
        total += u64::from(extent.count);
        if total > u64::from(MAX_UNMAP_BLOCKS) {
            return Err(Sense::in_list(8 + 16 * i as u16 + 8));
        }
        if extent.count > 0 {
            extents.push_back(extent);
        }
    }
    Ok(extents)
}

#[cfg(test)]
mod tests;
