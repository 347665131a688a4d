//! The identity of a host's path to a volume.

use proto_base::mutant::{self, Mutant};
use proto_cluster::cluster::NexusId;

/// A host on one path, as its protocol identifies it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Host {
    /// An initiator port and a target portal group.
    Iscsi(NexusId),
    /// A host NQN and a host id, from [`NexusId::nvme`]. They are the same on all of the host's
    /// paths.
    Nvme(NexusId),
    /// The host has given no name. Reservations exclude it, it cannot register, and it replaces no
    /// earlier session.
    Unnamed,
}

impl Host {
    /// The name for access lists and loss histories, which all of a host's paths share.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Iscsi(nexus) => Some(&nexus.initiator),
            Self::Nvme(nexus) => nexus.nvme_host().map(|(name, _)| name),
            Self::Unnamed => None,
        }
    }

    /// The identity under which raft stores the host's registration.
    pub fn registrant(&self) -> Option<&NexusId> {
        match self {
            Self::Iscsi(nexus) | Self::Nvme(nexus) => Some(nexus),
            Self::Unnamed => None,
        }
    }

    /// Whether the host is one of these registrants.
    pub(crate) fn is_among(&self, registrants: &[NexusId]) -> bool {
        self.registrant()
            .is_some_and(|own| registrants.contains(own))
    }

    /// Whether a session of this host replaces a session of `other` (RFC 7143 §6.3.5).
    pub(crate) fn is_same_path(&self, other: &Self) -> bool {
        *self != Self::Unnamed
            && self == other
            && !(mutant::is(Mutant::EarlierControllerKept) && matches!(self, Self::Nvme(_)))
    }

    /// Whether `other` is the same host under another port of its own, as after a reconnect with a
    /// new ISID.
    pub(crate) fn is_other_port(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Iscsi(own), Self::Iscsi(other)) => {
                own.initiator == other.initiator && own.isid != other.isid
            }
            _ => false,
        }
    }
}
