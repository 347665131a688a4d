//! The frames of a shared link, which carries the small requests of several volumes. See "Shared
//! links" in `docs/design/io-path.md`.
//!
//! A shared link belongs to no volume. Its `Hello` names a thread of the node instead. A volume's
//! link takes a *seat* on it with a [`Request::Lane`], and the seat is then the upper part of the
//! channel in each of its frames.

use proto_base::id::VolumeId;
use proto_base::limits::{BLOCK_SIZE, MAX_MIRRORS};
use uuid::Uuid;

use super::Request;

/// The most data in one request or reply on a shared link.
pub const MAX_SHARED_BYTES: usize = 16 << 10;
/// Seats are numbered from 1, and a number is used once.
pub const LAST_SEAT: u32 = u32::MAX >> CHANNEL_BITS;

const CHANNEL_BITS: u32 = 8;
/// The first half of the volume in a shared link's `Hello`. No UUID of a volume has this version.
const NO_VOLUME: u64 = u64::MAX;

const _: () = assert!(MAX_MIRRORS <= 1 << CHANNEL_BITS);

/// What the `Hello` of a shared link names in place of a volume.
pub fn volume_for_thread(thread: u64) -> VolumeId {
    VolumeId(Uuid::from_u64_pair(NO_VOLUME, thread))
}

/// The thread that a `Hello` names, if it opens a shared link.
pub fn named_thread(volume: VolumeId) -> Option<u64> {
    let (high, thread) = volume.0.as_u64_pair();
    (high == NO_VOLUME).then_some(thread)
}

/// The channel of a frame on a shared link.
#[inline]
pub fn seated_channel(seat: u32, channel: u32) -> u32 {
    seat << CHANNEL_BITS | channel
}

/// The seat and the volume's own channel. Seat 0 is for the shared link's pings.
#[inline]
pub fn split_channel(channel: u32) -> (u32, u32) {
    (channel >> CHANNEL_BITS, channel & ((1 << CHANNEL_BITS) - 1))
}

/// Whether a shared link may carry the request. It and its reply are short, and it waits for no
/// other frame.
#[inline]
pub fn is_small(request: &Request) -> bool {
    match request.parts().1 {
        Request::Read { count, .. } => u64::from(*count) * BLOCK_SIZE <= MAX_SHARED_BYTES as u64,
        Request::Write { data, .. } => data.len() <= MAX_SHARED_BYTES,
        Request::Clean { entries, .. } => size_of_val(&entries[..]) <= MAX_SHARED_BYTES,
        Request::WriteZeroes { .. }
        | Request::Discard { .. }
        | Request::Flush { .. }
        | Request::Cut { .. } => true,
        _ => false,
    }
}
