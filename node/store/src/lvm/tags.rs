//! The names and tags that md99 gives to LVM objects.
//!
//! | Object | Tag | Meaning |
//! |---|---|---|
//! | logical volume | `md99.cluster=UUID`, `md99.node=ID`, `md99.replica=UUID` | it holds this replica |
//! | logical volume | `md99.cluster=UUID`, `md99.node=ID`, `md99.area=UUID` | it is this replica's snapshot area |
//! | logical volume | `md99.unformatted` | it replaces a lost one and still has the extents' old contents |
//! | volume group | `md99.disk.N=PV_UUID` | this physical volume is disk N |
//! | volume group | `md99.owner=CLUSTER/NODE/POOL[/THINPOOL]` | this pool has claimed the group or thin pool |

use proto_base::id::{ClusterId, NodeId, ReplicaId};

pub use proto_base::pool::disk_number;

/// See the module's table.
pub const UNFORMATTED: &str = "md99.unformatted";

const CLUSTER: &str = "md99.cluster=";
const NODE: &str = "md99.node=";
const REPLICA: &str = "md99.replica=";
const AREA: &str = "md99.area=";
const DISK: &str = "md99.disk.";

/// The node that a logical volume belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub cluster: ClusterId,
    pub node: NodeId,
}

impl Owner {
    /// The tags of this node's logical volume for `replica`.
    pub(super) fn tags(self, replica: ReplicaId) -> [String; 3] {
        [
            format!("{CLUSTER}{}", self.cluster.0),
            node_tag(self.node),
            replica_tag(replica),
        ]
    }

    /// The tags of the logical volume for that replica's snapshot area.
    pub(super) fn area_tags(self, replica: ReplicaId) -> [String; 3] {
        let [cluster, node, _] = self.tags(replica);
        [cluster, node, area_tag(replica)]
    }
}

/// Reads a logical volume's tags; `None` unless all three are present and valid.
pub(super) fn parse(tags: &[String]) -> Option<(Owner, ReplicaId)> {
    parse_with(tags, REPLICA)
}

/// Like [`parse`], for a snapshot area.
pub(super) fn parse_area(tags: &[String]) -> Option<(Owner, ReplicaId)> {
    parse_with(tags, AREA)
}

fn parse_with(tags: &[String], replica_key: &str) -> Option<(Owner, ReplicaId)> {
    let value = |key: &str| tags.iter().find_map(|tag| tag.strip_prefix(key));
    let cluster = ClusterId(value(CLUSTER)?.parse().ok()?);
    let node = NodeId(value(NODE)?.parse().ok()?);
    Some((
        Owner { cluster, node },
        ReplicaId(value(replica_key)?.parse().ok()?),
    ))
}

/// The tag that names a logical volume's node.
#[doc(hidden)]
pub fn node_tag(node: NodeId) -> String {
    format!("{NODE}{}", node.0)
}

/// The tag that identifies a replica's logical volume.
pub fn replica_tag(replica: ReplicaId) -> String {
    format!("{REPLICA}{}", replica.0)
}

/// The name of a new logical volume. An operator may rename it.
pub fn volume_name(replica: ReplicaId) -> String {
    format!("md99-{}", replica.0)
}

/// The tag that identifies the logical volume of a replica's snapshot area.
#[doc(hidden)]
pub fn area_tag(replica: ReplicaId) -> String {
    format!("{AREA}{}", replica.0)
}

/// The name of a new logical volume for a snapshot area.
#[doc(hidden)]
pub fn area_name(replica: ReplicaId) -> String {
    format!("{}-area", volume_name(replica))
}

/// The replica whose snapshot area has the name `name`, unless an operator has renamed it.
#[doc(hidden)]
pub fn parse_area_name(name: &str) -> Option<ReplicaId> {
    Some(ReplicaId(
        name.strip_circumfix("md99-", "-area")?.parse().ok()?,
    ))
}

pub(super) fn disk_tag(number: u32, pv_uuid: &str) -> String {
    format!("{DISK}{number}={pv_uuid}")
}

/// The disk number and physical volume UUID in a volume group's tag.
pub(super) fn parse_disk_tag(tag: &str) -> Option<(u32, &str)> {
    let (number, uuid) = tag.strip_prefix(DISK)?.split_once('=')?;
    Some((number.parse().ok()?, uuid))
}

/// The name under which the cluster knows one disk of the thick pool `pool`.
pub(super) fn disk_name(pool: &str, number: u32) -> String {
    format!("{pool}.{number}")
}
