//! The state of the cluster's CA, as raft stores it. It holds no secret.

use proto_base::id::NodeId;
use serde::{Deserialize, Serialize};

use super::Principal;

/// The last rotation of the CA. The cluster's first CA has generation 0.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaRotation {
    /// The generation of the newest CA.
    pub generation: u32,
    /// Certificates of older generations are refused.
    pub oldest_generation: u32,
    /// Present while the rotation runs.
    pub successor: Option<Successor>,
    /// The identities that have not confirmed a certificate from the newest CA, sorted.
    pub pending: Vec<Principal>,
}

/// A new CA. The certificates are DER in hexadecimal.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    /// The storage node that made the key.
    pub creator: NodeId,
    pub certificate: String,
    /// The old CA's signature on `certificate`, for peers that have not learned of the rotation.
    pub endorsement: String,
}

impl CaRotation {
    /// Whether both CAs are still accepted.
    pub fn is_running(&self) -> bool {
        self.successor.is_some()
    }
}
