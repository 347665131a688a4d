//! Identifiers and quantities. Each has its own type, so that an epoch cannot be passed as a
//! version.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub Uuid);

        impl $name {
            /// The sixteen bytes in the order in which they are written and sent.
            pub fn to_bytes(self) -> [u8; 16] {
                *self.0.as_bytes()
            }
            /// The identifier of these sixteen bytes.
            pub fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(Uuid::from_bytes(bytes))
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
        impl From<$name> for Vec<u8> {
            fn from(id: $name) -> Self {
                id.to_bytes().to_vec()
            }
        }
        impl FromStr for $name {
            type Err = uuid::Error;
            fn from_str(text: &str) -> Result<Self, uuid::Error> {
                text.parse().map(Self)
            }
        }
    };
}

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident, $int:ty) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $int);

        impl $name {
            /// The number that follows this one.
            ///
            /// # Panics
            /// On overflow, which is unreachable in practice.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0.checked_add(1).expect(concat!(stringify!($name), " used up")))
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

uuid_id!(
    /// One cluster, from `init` on.
    ClusterId
);
uuid_id!(
    /// One volume. Names may be used again, ids never are.
    VolumeId
);
uuid_id!(
    /// One mirror of one volume.
    MirrorId
);
uuid_id!(
    /// One replica: one copy of one mirror on one node.
    ReplicaId
);
number_id!(
    /// The number that a write carries, which decides the snapshots that contain it. A layer is
    /// named by its highest one.
    Generation,
    u32
);
number_id!(
    /// A member of the raft group, storage node or witness; from 1.
    NodeId,
    u64
);
number_id!(
    /// Numbers a volume's sessions: each opening commits a higher one (R1). 0: never opened.
    Epoch,
    u64
);
number_id!(
    /// Numbers the attaches within one session; from 1 (R1).
    AttachNo,
    u64
);
number_id!(
    /// Version of a mirror's in-sync set as raft committed it (R2). 0: not committed yet.
    SetVersion,
    u64
);
number_id!(
    /// Numbers the flushes of one attach; from 1. 0: before the first (R6).
    FlushNo,
    u64
);
number_id!(
    /// Numbers a mirror's dirty-bitmap clears across all its sessions; 0 before the first (R6).
    CleanNo,
    u64
);
number_id!(
    /// A random number drawn when a node's process starts. It distinguishes a restart from a
    /// reconnect (R1).
    Incarnation,
    u64
);
number_id!(
    /// A 4 KiB block of a mirror or replica.
    BlockIndex,
    u64
);
number_id!(
    /// A 1 MiB region of a mirror or replica.
    RegionIndex,
    u32
);

/// The fencing token. A newer attach ends and drains every older one, and no pair is reused (R1).
/// Ordered by epoch first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct AttachId {
    /// The session's epoch.
    pub epoch: Epoch,
    /// The attach within that session.
    pub attach: AttachNo,
}

impl fmt::Display for AttachId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.attach)
    }
}
impl fmt::Debug for AttachId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
