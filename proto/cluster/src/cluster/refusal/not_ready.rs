//! Refusals that pass by themselves. The request may or may not be applied.

use super::Explanation;
use crate::cluster::{NextStep, Principal, Refusal};

/// Why a member cannot answer now. The client repeats the request, possibly at another member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub enum NotReady {
    Unformed,
    Forming,
    ShuttingDown,
    NodeStopping,
    PoolsNotOpen,
    TooManyRequests { most: usize },

    // Raft.
    NoLeader,
    NoKnownLeader { member: String },
    NoQuorum,
    JustElected,
    ProposalDropped,
    MembersUnheard,
    StaleMetadata,
    SnapshotNotApplied,
    JoinNotApplied { member: String },
    RotationNotApplied { member: String },
    UnknownPrincipal { member: String, principal: Principal },

    // Volumes.
    OwnerCutOff,
    EarlierLease,
    GatewayVersionUnknown { gateway: String, volume: String },
    FreeingTrash,

    // Keys.
    Witness { member: String },
    NoCaKey { member: String },
    NoSealingKey { member: String },
    /// This node's credential directory has failed, and another node's may work.
    KeysUnusable { error: String },
    NoOtherNode,
    NodeSilent,
    /// The caller has a certificate from a CA that was dropped, and its next connection may have a
    /// new one.
    OldAuthority { denial: String },
}

impl NotReady {
    pub(super) fn explain(self) -> Explanation {
        match self {
            Self::Unformed => {
                unavailable("this member has no cluster yet: form one with `cluster init`")
            }
            Self::Forming => unavailable("the cluster is being formed"),
            Self::ShuttingDown => unavailable("the member is shutting down"),
            Self::NodeStopping => unavailable("the node is stopping"),
            Self::PoolsNotOpen => unavailable("the node has not opened its pools yet"),
            Self::TooManyRequests { most } => {
                unavailable(format!("this member already has {most} pending requests"))
            }
            Self::NoLeader => unavailable("there is no leader"),
            Self::NoKnownLeader { member } => unavailable(format!("{member} knows no leader")),
            Self::NoQuorum => unavailable("no quorum confirmed the request in time"),
            Self::ProposalDropped => unavailable("no leader accepts proposals at the moment"),
            Self::JustElected => unavailable("the leader has just been elected"),
            Self::MembersUnheard => {
                unavailable("the new leader has not heard from every member yet")
            }
            Self::StaleMetadata => unavailable("this node's metadata is not current"),
            Self::SnapshotNotApplied => unavailable("this member has not applied the snapshot yet"),
            Self::JoinNotApplied { member } => {
                unavailable(format!("{member} has not applied the join yet"))
            }
            Self::RotationNotApplied { member } => {
                unavailable(format!("{member} has not learned of the last rotation yet"))
            }
            Self::UnknownPrincipal { member, principal } => {
                unavailable(format!("{member} does not know {principal}"))
            }
            Self::OwnerCutOff => unavailable(
                "the evicted replicas' nodes are up, and another gateway may reach them",
            ),
            Self::EarlierLease => unavailable(
                "a gateway of this release must wait for the previous owner's lease to end",
            ),
            Self::GatewayVersionUnknown { gateway, volume } => unavailable(format!(
                "gateway {gateway}, which has volume {volume} open, has not reported its version"
            )),
            Self::FreeingTrash => {
                unavailable("the nodes are freeing space that the trash held").step(NextStep::Retry)
            }
            Self::Witness { member } => unavailable(format!(
                "{member} is a witness, and only storage nodes hold keys"
            )),
            Self::NoCaKey { member } => {
                unavailable(format!("{member} does not have the CA's key yet"))
            }
            Self::NoSealingKey { member } => {
                unavailable(format!("{member} does not have the key of this secret"))
            }
            Self::KeysUnusable { error } => unavailable(error),
            Self::NoOtherNode => unavailable("no other storage node is known"),
            Self::NodeSilent => unavailable("no answer in time"),
            Self::OldAuthority { denial } => unavailable(denial),
        }
    }
}

fn unavailable(why: impl ToString) -> Explanation {
    Explanation::of(Refusal::unavailable(why))
}
