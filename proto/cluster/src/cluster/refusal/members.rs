//! Refusals about members and their pools.

use proto_base::id::NodeId;

use super::RefusalCode::*;
use super::explanation::{invalid, refuse};
use super::{Explanation, RefusalCode};
use crate::cluster::{NextStep, Objects};

/// Most volumes that a refusal names.
const MAX_NAMED: usize = 5;

/// A refusal about the cluster's members or their pools.
#[derive(Clone, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub enum MemberRefusal {
    AddressTaken { addr: String, member: String },
    StillMember { node: String },
    LastNode { node: String },
    /// A node or one of its pools cannot be removed. `volumes` is sorted.
    HoldsReplicas { node: String, pool: Option<String>, volumes: Vec<String> },
    AtAddressOfOtherNode { node: String },
    NoNodeSurvives,
    RecoveryNotStored { dir: String, error: String },

    // The target of a move.
    ReplacesItself { node: String },
    Witness { member: String },
    InMaintenance { node: String },
    Down { node: String },

    // Pools.
    PoolsOfWitness { member: String },
    TakesNoPool { node: String, pool: String },
    PoolExists { node: String, pool: String },
    LocationInUse { node: String, pool: String, other: String, location: String },
    DiskOfPool { node: String, disk: String, pool: String },

    // A joining host has another node's pool.
    PoolOfUnknownNode { node: NodeId },
    PoolOfLeavingNode { node: String },
    PoolOfOtherName { node: String },
    PoolOfRunningNode { node: String, control_addr: String },
}

impl MemberRefusal {
    pub(super) fn explain(self) -> Explanation {
        match self {
            Self::AddressTaken { addr, member } => refuse(
                InUse,
                format!("address {addr}"),
                format!(
                    "belongs to {member}; use another one, or run `cluster remove-node {member}` first"
                ),
            ),
            Self::StillMember { node } => {
                refuse(WrongState, "node", format!("{node} is still a member"))
            }
            Self::LastNode { node } => refuse(
                LastOne,
                format!("cannot remove {node}"),
                "it is the last storage node",
            )
            .step(NextStep::AddNodes { replicas: None }),
            Self::HoldsReplicas {
                node,
                pool,
                volumes,
            } => {
                let what = match &pool {
                    Some(pool) => format!("cannot remove pool {pool} of {node}"),
                    None => format!("cannot remove {node}"),
                };
                let why = format!("it holds replicas of {}", first_names(&volumes));
                refuse(HoldsReplicas, what, why).step(NextStep::Drain { node, pool })
            }
            Self::AtAddressOfOtherNode { node } => {
                invalid(node, "answers at the address of another node")
            }
            Self::NoNodeSurvives => invalid(
                "cannot recover",
                "no storage node answers; start those that have survived",
            ),
            Self::RecoveryNotStored { dir, error } => invalid(
                "recovered metadata",
                format!("cannot be stored in {dir}: {error}"),
            ),
            Self::ReplacesItself { node } => invalid(node, "cannot replace itself"),
            Self::Witness { member } => unusable(&member, "is a witness, without pools")
                .step(NextStep::list(Objects::Nodes)),
            Self::InMaintenance { node } => {
                unusable(&node, "is in maintenance").step(NextStep::EndMaintenance { node })
            }
            Self::Down { node } => unusable(&node, "is down").step(NextStep::StartNode { node }),
            Self::PoolsOfWitness { member } => refuse(
                NodeUnusable,
                "pools",
                format!("{member} is a witness and has none"),
            ),
            Self::TakesNoPool { node, pool } => not_added(
                NodeUnusable,
                &node,
                &pool,
                "it is a witness, or is being removed",
            ),
            Self::PoolExists { node, pool } => not_added(
                AlreadyExists,
                &node,
                &pool,
                "the node has a pool of that name",
            )
            .step(NextStep::ChooseName),
            Self::LocationInUse {
                node,
                pool,
                other,
                location,
            } => not_added(
                InUse,
                &node,
                &pool,
                &format!("pool {other} already uses {location}"),
            ),
            Self::DiskOfPool { node, disk, pool } => invalid(
                format!("cannot remove pool {disk} of {node}"),
                format!(
                    "it is one disk of pool {pool}; remove that pool, or remove the disk with `vgreduce`"
                ),
            ),
            Self::PoolOfUnknownNode { node } => owned(format!(
                "it belongs to node {node}, which this cluster does not know; `cluster read-replicas` can save its volumes"
            )),
            Self::PoolOfLeavingNode { node } => owned(format!(
                "it belongs to {node}, which is being removed; repeat the command afterwards"
            )),
            Self::PoolOfOtherName { node } => owned(format!(
                "it belongs to {node}; if this host replaces {node}, repeat the command with --name {node}"
            )),
            Self::PoolOfRunningNode { node, control_addr } => owned(format!(
                "it belongs to {node}, which is running at {control_addr}; choose another pool"
            )),
        }
    }
}

/// The released sentence has a colon after the member's name.
fn unusable(member: &str, predicate: &str) -> Explanation {
    Explanation {
        bare_cause: Some(format!("{member} {predicate}")),
        ..refuse(NodeUnusable, member, predicate)
    }
}

fn not_added(code: RefusalCode, node: &str, pool: &str, why: &str) -> Explanation {
    refuse(code, format!("cannot add pool {pool} to {node}"), why)
}

fn owned(why: String) -> Explanation {
    refuse(PoolOwned, "pool", why)
}

fn first_names(names: &[String]) -> String {
    if names.len() <= MAX_NAMED {
        return names.join(", ");
    }
    let (named, others) = names.split_at(MAX_NAMED);
    format!("{} and {} more", named.join(", "), others.len())
}
