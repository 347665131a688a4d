//! Capability negotiation in the handshake.
//!
//! Both the `Hello` request and its reply carry their sender's offer in two header fields: `count`
//! holds the feature level and `block` the capability bits. md99 0.1.0 sends zeroes in these fields
//! and ignores them, whereas it closes the connection on another header version or a longer body.
//! Each side uses only what both have offered.

use proto_cluster::level::FeatureLevel;

use super::Header;

/// What one side of a data connection offers, or what both sides have in common.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// The highest feature level that is supported.
    pub level: FeatureLevel,
    /// One bit for each optional extension of the frames.
    pub bits: u64,
}

impl Capabilities {
    /// The node answers [`Request::Allocation`](super::Request::Allocation).
    pub const ALLOCATION: u64 = 1 << 0;
    /// The node takes a write as a header and a payload, and forwards payloads.
    pub const RELAY: u64 = 1 << 1;
    /// The node answers [`Request::Lane`](super::Request::Lane).
    pub const LANES: u64 = 1 << 2;
    /// The node stores catalogues, takes generations in requests, and serves snapshot readers.
    pub const LAYERS: u64 = 1 << 3;
    /// The node answers `Cut`.
    pub(super) const CUTS: u64 = 1 << 4;
    /// The node accepts shared links, and names its thread in its replies to `Lane`.
    #[doc(hidden)]
    pub const SHARING: u64 = 1 << 5;
    /// The offer of this build.
    pub const OURS: Self = Self {
        level: FeatureLevel::SUPPORTED,
        bits: Self::ALLOCATION
            | Self::RELAY
            | Self::LANES
            | Self::LAYERS
            | Self::CUTS
            | Self::SHARING,
    };

    /// What this build has in common with the sender of this `Hello` request or successful `Hello`
    /// reply.
    pub fn negotiate(hello: &Header) -> Self {
        Self::OURS.common(Self {
            level: FeatureLevel::from_wire(hello.count),
            bits: hello.block,
        })
    }

    /// Whether both sides offer all of these capability bits.
    pub fn has(self, bits: u64) -> bool {
        self.bits & bits == bits
    }

    fn common(self, other: Self) -> Self {
        Self {
            level: self.level.min(other.level),
            bits: self.bits & other.bits,
        }
    }

    /// Writes this offer into the header of a `Hello` request or reply.
    pub(super) fn offer(self, hello: &mut Header) {
        hello.count = self.level.0.into();
        hello.block = self.bits;
    }
}

#[cfg(test)]
mod tests {
    use proto_base::id::{AttachId, ClusterId, VolumeId};

    use super::*;
    use crate::frame::{Encoded, HEADER_LEN, Kind, PeerRole, Reply, Request};

    fn handshake() -> [Header; 2] {
        let cluster = ClusterId::default();
        let volume = VolumeId::default();
        let hello = Request::Hello {
            role: PeerRole::Gateway,
            cluster,
            volume,
            name: "gw".into(),
        };
        let frames = [
            hello.encode(0, AttachId::default(), 0),
            Reply::Done(Kind::Hello).encode(0, AttachId::default(), 0),
        ];
        frames.map(|frame: Encoded| {
            Header::decode(frame.head[..HEADER_LEN].try_into().unwrap()).unwrap()
        })
    }

    #[test]
    fn each_side_uses_what_both_offer() {
        for header in handshake() {
            assert_eq!(Capabilities::negotiate(&header), Capabilities::OURS);
            let older = Header {
                count: 0,
                block: 0,
                ..header
            };
            assert_eq!(
                Capabilities::negotiate(&older),
                Capabilities {
                    level: FeatureLevel::BASE,
                    bits: 0
                }
            );
            let newer = Header {
                count: u32::MAX,
                block: u64::MAX,
                ..header
            };
            assert_eq!(Capabilities::negotiate(&newer), Capabilities::OURS);
        }
    }

    #[test]
    fn a_bit_counts_only_if_both_sides_offer_it() {
        let offer = |bits| Capabilities {
            bits,
            ..Capabilities::OURS
        };
        let common = offer(0b011).common(offer(0b110));
        assert!(common.has(0b010) && !common.has(0b001) && !common.has(0b110));
    }
}
