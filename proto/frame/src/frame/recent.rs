//! The blocks that a replica has changed lately, which are all that a recovery compares (W11).

use std::ops::Range;

use bytes::{BufMut, BytesMut};
use proto_base::id::Epoch;

use super::FrameError;
use super::body::BodyReader;

/// A point in the sequence of a mirror's changes. Later cuts are greater, and the default is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cut {
    pub epoch: Epoch,
    pub number: u64,
}

impl Cut {
    pub(super) fn put(self, body: &mut BytesMut) {
        body.put_u64_le(self.epoch.0);
        body.put_u64_le(self.number);
    }

    pub(super) fn read(body: &mut BodyReader) -> Result<Self, FrameError> {
        Ok(Self {
            epoch: Epoch(body.u64()?),
            number: body.u64()?,
        })
    }
}

/// Every block that a replica has changed since a cut, and perhaps some others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecentBlocks {
    pub since: Cut,
    /// The replica durably holds every change that any replica received before this cut.
    pub agreed: Cut,
    /// In any order. They may overlap.
    pub ranges: Vec<Range<u64>>,
}

impl RecentBlocks {
    /// The most ranges in a list (R11).
    pub const MAX_RANGES: usize = 8_000;
    /// The most blocks in all of them together.
    pub const MAX_BLOCKS: u64 = 1 << 24;

    pub(super) fn put(&self, body: &mut BytesMut) {
        self.since.put(body);
        self.agreed.put(body);
        for range in &self.ranges {
            body.put_u32_le(range.start as u32);
            body.put_u32_le((range.end - range.start) as u32);
        }
    }

    pub(super) fn read(body: &mut BodyReader) -> Result<Self, FrameError> {
        let since = Cut::read(body)?;
        let agreed = Cut::read(body)?;
        let mut ranges = Vec::new();
        let mut blocks = 0;
        while body.remaining() > 0 {
            let first = u64::from(body.u32()?);
            let count = u64::from(body.u32()?);
            blocks += count;
            if ranges.len() == Self::MAX_RANGES || blocks > Self::MAX_BLOCKS {
                return Err(FrameError::Malformed("recent blocks"));
            }
            ranges.push(first..first + count);
        }
        Ok(Self {
            since,
            agreed,
            ranges,
        })
    }
}
