//! EXTENDED COPY (LID1) within one logical unit, and RECEIVE COPY RESULTS (SPC-4 §6.4, §6.18).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bytes::Bytes;

use super::be;
use super::sense::{Key, Sense};
use super::unit::{PIECE, Reply, Step};
use crate::block::BlockRequest;

const HEADER_BYTES: usize = 16;
/// Longest parameter list. A longer one is refused.
pub(super) const MAX_LIST_BYTES: u32 = HEADER_BYTES as u32 + 1024;
/// Most CSCD descriptors, and most segment descriptors, in one list. More are refused.
const MAX_DESCRIPTORS: usize = 8;
/// Most bytes that one segment copies. A longer one is refused.
const MAX_SEGMENT_BYTES: u64 = 32 << 20;

/// A kind of descriptor in the parameter list.
struct DescriptorType {
    code: u8,
    len: usize,
}

/// The identification CSCD descriptor.
const CSCD: DescriptorType = DescriptorType {
    code: 0xe4,
    len: 32,
};
/// The block-to-block segment descriptor.
const SEGMENT: DescriptorType = DescriptorType {
    code: 0x02,
    len: 28,
};

const TOO_MANY_CSCDS: Sense = Sense::new(Key::IllegalRequest, 0x2606);
const UNSUPPORTED_CSCD: Sense = Sense::new(Key::IllegalRequest, 0x2607);
const TOO_MANY_SEGMENTS: Sense = Sense::new(Key::IllegalRequest, 0x2608);
const UNSUPPORTED_SEGMENT: Sense = Sense::new(Key::IllegalRequest, 0x2609);
const INLINE_DATA: Sense = Sense::new(Key::IllegalRequest, 0x260b);
/// UNREACHABLE COPY TARGET: the index has no descriptor.
const NO_CSCD: Sense = Sense::new(Key::CopyAborted, 0x0804);
/// COPY TARGET DEVICE NOT REACHABLE: the descriptor names another logical unit.
const OTHER_UNIT: Sense = Sense::new(Key::CopyAborted, 0x0d02);
const OUT_OF_RANGE: Sense = Sense::new(Key::CopyAborted, 0);

/// How far a copy has come.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    segments: u16,
    bytes: u32,
    succeeded: bool,
}

/// A nexus's latest copy for each list identifier.
pub(super) type Copies = RefCell<BTreeMap<u8, Rc<Cell<Progress>>>>;

/// What is left of a segment, in bytes.
#[derive(Clone, Copy, Debug)]
struct Segment {
    from: u64,
    to: u64,
    len: u64,
}

impl Segment {
    /// The next piece's offset in the segment, and its length. A destination that overlaps the end
    /// of the source is filled from its end, so that no block is overwritten before it has been
    /// read.
    fn piece(self) -> (u64, u64) {
        let len = self.len.min(PIECE.into());
        (
            if (self.from..self.from + self.len).contains(&self.to) {
                self.len - len
            } else {
                0
            },
            len,
        )
    }
}

/// A copy in progress. It reads a piece, then writes it.
#[derive(Debug)]
pub(super) struct CopyJob {
    segments: VecDeque<Segment>,
    is_writing: bool,
    progress: Rc<Cell<Progress>>,
}

impl CopyJob {
    /// Validates a whole parameter list for the unit with this `designator`, which has `blocks`
    /// blocks of `block` bytes.
    pub(super) fn new(
        list: &[u8],
        designator: &[u8],
        blocks: u64,
        block: u64,
        copies: &Copies,
    ) -> Result<Self, Sense> {
        let header = list.get(..HEADER_BYTES).ok_or(Sense::PARAMETER_LENGTH)?;
        let progress = Rc::<Cell<Progress>>::default();
        // LIST ID USAGE 11b means that the list has no identifier.
        if header[1] & 0x18 != 0x18 {
            copies.borrow_mut().insert(header[0], progress.clone());
        }
        if be(header, 12, 4) != 0 {
            return Err(INLINE_DATA);
        }
        let (cscds, rest) = list[HEADER_BYTES..]
            .split_at_checked(be(header, 2, 2) as usize)
            .ok_or(Sense::PARAMETER_LENGTH)?;
        let descriptors = rest
            .get(..be(header, 8, 4) as usize)
            .ok_or(Sense::PARAMETER_LENGTH)?;
        let mut is_ours = Vec::new();
        for (at, cscd) in split(cscds, HEADER_BYTES, CSCD, UNSUPPORTED_CSCD, TOO_MANY_CSCDS)? {
            // The PERIPHERAL DEVICE TYPE must be that of a disk. The bits above it are obsolete.
            if cscd[1] & 0x1f != 0 {
                return Err(Sense::in_list(at + 1));
            }
            let names_us = (cscd[4] & 0x0f, cscd[5] & 0x3f) == (designator[0], designator[1])
                && cscd[7..].starts_with(&designator[3..]);
            if names_us && ![0, block].contains(&be(cscd, 29, 3)) {
                return Err(Sense::in_list(at + 29));
            }
            is_ours.push(names_us);
        }
        let mut segments = VecDeque::new();
        let start = HEADER_BYTES + cscds.len();
        for (at, segment) in split(
            descriptors,
            start,
            SEGMENT,
            UNSUPPORTED_SEGMENT,
            TOO_MANY_SEGMENTS,
        )? {
            let count = be(segment, 10, 2);
            let from = be(segment, 12, 8);
            let to = be(segment, 20, 8);
            if be(segment, 2, 2) != SEGMENT.len as u64 - 4 {
                return Err(Sense::in_list(at + 2));
            }
            if count * block > MAX_SEGMENT_BYTES {
                return Err(Sense::in_list(at + 10));
            }
            for index in [be(segment, 4, 2), be(segment, 6, 2)] {
                is_ours
                    .get(index as usize)
                    .ok_or(NO_CSCD)?
                    .then_some(())
                    .ok_or(OTHER_UNIT)?;
            }
            if from
                .max(to)
                .checked_add(count)
                .is_none_or(|end| end > blocks)
            {
                return Err(OUT_OF_RANGE);
            }
            segments.push_back(Segment {
                from: from * block,
                to: to * block,
                len: count * block,
            });
        }
        Ok(Self {
            segments,
            is_writing: false,
            progress,
        })
    }

    /// Reads the next piece, or finishes.
    pub(super) fn next(&mut self) -> Step {
        while let Some(segment) = self.segments.front() {
            let (at, len) = segment.piece();
            if len > 0 {
                return Step::Submit(BlockRequest::Read {
                    offset: segment.from + at,
                    len: len as u32,
                });
            }
            self.segments.pop_front();
            self.progress.update(|progress| Progress {
                segments: progress.segments + 1,
                ..progress
            });
        }
        self.progress.update(|progress| Progress {
            succeeded: true,
            ..progress
        });
        Step::Finish(Reply::good(vec![]))
    }

    /// Continues after a request has succeeded with this data.
    pub(super) fn done(&mut self, pieces: Vec<Bytes>) -> Step {
        let segment = self
            .segments
            .front_mut()
            .expect("a request belongs to a segment");
        let (at, len) = segment.piece();
        self.is_writing = !self.is_writing;
        if self.is_writing {
            let offset = segment.to + at;
            let data = Bytes::from(pieces.concat());
            assert_eq!(
                data.len() as u64,
                len,
                "the device answered a read with another length"
            );
            return Step::Submit(if data.iter().all(|byte| *byte == 0) {
                BlockRequest::WriteZeroes {
                    offset,
                    len,
                    fua: false,
                }
            } else {
                BlockRequest::Write {
                    offset,
                    data,
                    fua: false,
                }
            });
        }
        let step = if at == 0 { len } else { 0 };
        *segment = Segment {
            from: segment.from + step,
            to: segment.to + step,
            len: segment.len - len,
        };
        self.progress.update(|progress| Progress {
            bytes: progress.bytes + len as u32,
            ..progress
        });
        self.next()
    }
}

/// Splits a list that begins at offset `start` into descriptors of one type, each with its offset.
fn split(
    list: &[u8],
    start: usize,
    DescriptorType { code, len }: DescriptorType,
    unsupported: Sense,
    too_many: Sense,
) -> Result<Vec<(u16, &[u8])>, Sense> {
    let checked = list
        .chunks(len)
        .enumerate()
        .map(|(index, descriptor)| match descriptor {
            _ if index == MAX_DESCRIPTORS => Err(too_many),
            _ if descriptor[0] != code => Err(unsupported),
            _ if descriptor.len() < len => Err(Sense::PARAMETER_LENGTH),
            _ => Ok(((start + index * len) as u16, descriptor)),
        });
    checked.collect()
}

/// The COPY STATUS data of a nexus's latest copy with this list identifier.
pub(super) fn status(copies: &Copies, list: u8) -> Result<Vec<u8>, Sense> {
    let copies = copies.borrow();
    let shared = copies.get(&list).ok_or(Sense::in_cdb(2))?;
    let progress = shared.get();
    // A job that has dropped its reference without succeeding has failed or was aborted.
    let state = match (progress.succeeded, Rc::strong_count(shared) > 1) {
        (true, _) => 1,
        (false, true) => 0,
        (false, false) => 2,
    };
    Ok([
        &[0, 0, 0, 8, state][..],
        &progress.segments.to_be_bytes(),
        &[0],
        &progress.bytes.to_be_bytes(),
    ]
    .concat())
}

/// The OPERATING PARAMETERS data for blocks of `block` bytes.
pub(super) fn parameters(block: u64) -> Vec<u8> {
    let mut data = vec![0; 44];
    data.extend([SEGMENT.code, CSCD.code]);
    data[3] = data.len() as u8 - 4;
    data[4] = 1; // SNLID: a list needs no identifier
    data[9] = MAX_DESCRIPTORS as u8;
    data[11] = MAX_DESCRIPTORS as u8;
    data[12..16].copy_from_slice(&(MAX_LIST_BYTES - HEADER_BYTES as u32).to_be_bytes());
    data[16..20].copy_from_slice(&(MAX_SEGMENT_BYTES as u32).to_be_bytes());
    // The counts of concurrent copies: a session's window is the only limit.
    data[35] = 128;
    data[36] = 128;
    data[37] = block.trailing_zeros() as u8; // DATA SEGMENT GRANULARITY
    data[43] = 2;
    data
}
