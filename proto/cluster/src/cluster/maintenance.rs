//! The daemons whose absence a node's maintenance explains.

use proto_base::id::NodeId;

use super::{ClusterView, GatewayInfo, Member, Role, address_host};

#[doc(hidden)]
impl ClusterView {
    /// Whether the member is a node in maintenance, or a witness on the host of such a node.
    pub fn is_member_in_maintenance(&self, id: NodeId) -> bool {
        let witness = self
            .member(id)
            .filter(|member| member.role == Role::Witness);
        self.nodes_in_maintenance().any(|node| {
            node.id == id
                || witness.is_some_and(|witness| self.host_of(witness) == self.host_of(node))
        })
    }

    /// Whether a node on the gateway's host is in maintenance.
    pub fn is_gateway_in_maintenance(&self, gateway: &GatewayInfo) -> bool {
        self.nodes_in_maintenance()
            .any(|node| gateway.host() == Some(address_host(&node.control_addr)))
    }

    fn nodes_in_maintenance(&self) -> impl Iterator<Item = &Member> {
        self.healing
            .maintenance
            .iter()
            .filter_map(|id| self.member(*id))
    }
}
