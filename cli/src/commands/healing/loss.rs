//! What `cluster remove-node --force` costs each volume.

use node::healing::Facts;
use proto::cluster::*;
use proto::id::NodeId;

use crate::{size, status};

/// The effects of giving up a node's replicas.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Loss {
    /// One sentence for each mirror with a replica on the node.
    pub lines: Vec<String>,
    /// The volumes that may lose acknowledged writes.
    pub damaged: Vec<String>,
}

pub(crate) fn of_node(status: &ClusterStatus, node: NodeId) -> Loss {
    let (facts, mut loss) = (Facts::of(status), Loss::default());
    for volume in status.view.volumes.iter().filter(|volume| volume.state == VolumeState::Ready) {
        for (index, mirror) in volume.mirrors.iter().enumerate() {
            let (here, others): (Vec<_>, Vec<_>) = mirror.replicas.iter().partition(|replica| replica.node == node);
            if here.is_empty() {
                continue;
            }
            let others: Vec<_> = others.into_iter().filter(|other| status.view.member(other.node).is_some()).collect();
            let in_sync: Vec<_> = others.iter().copied().filter(|replica| mirror.is_in_sync(replica.id)).collect();
            let places = |replicas: &[&ReplicaInfo]| {
                replicas.iter().map(|replica| status::place(&status.view, replica)).collect::<Vec<_>>().join(", ")
            };
            let is_awaited = here.iter().any(|replica| mirror.in_sync.awaited.contains(&replica.id));
            let recover = format!("`cluster recover-volume {} --force`", volume.name);
            let effect = if others.is_empty() {
                "ALL ITS DATA IS LOST, because it has no other replica".to_owned()
            } else if in_sync.is_empty() {
                format!("ITS LATEST WRITES ARE LOST; {recover} continues from the stale {}", places(&others))
            } else if is_awaited {
                format!("UNFLUSHED WRITES MAY BE LOST in the regions that wait for this node; {recover} unblocks them")
            } else if facts.copies(volume, mirror).iter().all(|copy| copy.node == node) {
                format!("no data is lost, but it waits for {} to return", places(&in_sync))
            } else {
                format!("no data is lost; in sync on {}", places(&in_sync))
            };
            loss.lines.push(format!("volume {} mirror {index} ({}): {effect}", volume.name, size::show(mirror.size)));
            if (in_sync.is_empty() || is_awaited) && !loss.damaged.contains(&volume.name) {
                loss.damaged.push(volume.name.clone());
            }
        }
    }
    loss
}
