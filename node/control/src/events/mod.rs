//! Fills the cluster's list of events, which `node_metadata::state::events` stores.
//!
//! - `changes`: the events between two views of the metadata, as a pure function;
//! - `chronicle`: the state machine that adds causes, elections and outages, and decides what the
//!   leader records;
//! - `audit`: describes administrative commands.
//!
//! No decision of the cluster depends on an event, and no event delays a change of the metadata.

pub mod audit;
mod backups;
mod changes;
pub mod chronicle;
mod snapshots;
#[cfg(test)]
mod tests;
mod trash;

use proto_base::id::NodeId;
use proto_cluster::cluster::ClusterView;

/// A member's name, even if it has been removed.
fn node_name(view: &ClusterView, id: NodeId) -> String {
    let removed = || {
        view.membership
            .removed
            .iter()
            .find(|removed| removed.id == id)
            .map(|removed| &removed.name)
    };
    view.member(id)
        .map(|member| &member.name)
        .or_else(removed)
        .cloned()
        .unwrap_or_else(|| format!("member {id}"))
}
