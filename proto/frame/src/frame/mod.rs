//! The replica protocol, which gateways use to reach replicas and nodes use to copy data to each
//! other.
//!
//! A connection carries frames in both directions. Replies may come in any order, and are matched
//! by `tag`. The first frame is [`Request::Hello`], which also negotiates [`Capabilities`]. A
//! gateway then attaches to replicas, each on a channel number of its choice. Every later request
//! names its channel and repeats its [`AttachId`] (R1).
//!
//! ```text
//!  0  magic "md99"                 24  epoch        u64
//!  4  version       u8  (1)        32  attach       u64
//!  5  kind          u8             40  block        u64  first block, or a kind-specific number
//!  6  flags         u16            48  count        u32  blocks, or a kind-specific count
//!  8  channel       u32            52  body_len     u32  bytes of body, its own CRC-32 (4 bytes, last) included
//! 12  code          u32            56  payload_len  u32  bytes of block data
//! 16  tag           u64            60  crc          u32  CRC-32 of bytes 0..60
//! 64  body, then payload
//! ```
//!
//! All fields are little-endian. A reply has its request's tag, channel and attach, and its kind
//! with the top bit set. The receiver checks the magic, version, header CRC, lengths (before it
//! allocates) and body CRC, and closes the connection if one is wrong. The body holds one CRC-32
//! per block of the payload, which the process that stores or uses the block verifies (R10). See
//! `docs/design/wire-protocol.md`.

mod body;
mod capabilities;
mod checksums;
mod filling;
mod header;
mod outgoing;
mod reader;
mod recent;
mod reply;
mod request;
#[doc(hidden)]
pub mod sharing;
mod stamp;
#[cfg(test)]
mod tests;

pub use capabilities::Capabilities;
pub use checksums::{block_sum, block_sums, zero_block_sum};
#[doc(hidden)]
pub use checksums::{checksum_ahead, copy_checksums, first_mismatch, recycle_checksums};
pub use header::{FLAG_FUA, HEADER_LEN, Header, REPLY_BIT};
pub use outgoing::Outgoing;
pub use reader::FrameReader;
#[doc(hidden)]
pub use recent::{Cut, RecentBlocks};
pub use reply::{AttachInfo, BlockHash, Code, KnownSum, RegionWindow, Reply, Room, WhatNext};
pub use request::{
    CleanEntry, CopyTarget, Kind, PeerRole, ReaderQuery, RelayTarget, Request, SetView,
};
#[doc(hidden)]
pub use stamp::{BlockStamp, Stamp};

/// Why received bytes are not a valid frame. The receiver closes the connection.
#[derive(Debug, thiserror::Error, PartialEq, Eq, Clone)]
pub enum FrameError {
    #[error("bad magic {0:#010x}")]
    Magic(u32),
    #[error("protocol version {0}, expected 1")]
    Version(u8),
    #[error("header checksum {found:#010x}, computed {computed:#010x}")]
    HeaderCrc { found: u32, computed: u32 },
    #[error("body checksum {found:#010x}, computed {computed:#010x}")]
    BodyCrc { found: u32, computed: u32 },
    #[error("unknown kind {0:#04x}")]
    Kind(u8),
    #[error("unknown code {0}")]
    Code(u32),
    #[error("{what} of {found}, at most {limit}")]
    TooLong {
        what: &'static str,
        found: u64,
        limit: u64,
    },
    #[error("{what} is {found} bytes, expected {expected}")]
    Length {
        what: &'static str,
        found: u64,
        expected: u64,
    },
    #[error("malformed {0}")]
    Malformed(&'static str),
}

/// A frame ready to be sent. The payload is shared with the caller, not copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encoded {
    /// Header and body.
    pub head: bytes::Bytes,
    /// Block data; empty for most frames.
    pub payload: bytes::Bytes,
}

impl Encoded {
    /// # Panics
    /// If `head` does not begin with a valid header.
    #[inline]
    pub fn kind(&self) -> Kind {
        Kind::try_from(self.head[5] & !REPLY_BIT).expect("an encoded frame has a valid kind")
    }

    /// # Panics
    /// If `head` is shorter than a header.
    #[inline]
    pub fn channel(&self) -> u32 {
        u32::from_le_bytes([self.head[8], self.head[9], self.head[10], self.head[11]])
    }
}
