//! Who may use the data port, and where copies may go. There is no I/O.

use std::fmt;
use std::sync::Arc;

use proto_base::id::NodeId;
use proto_cluster::cluster::Principal;
use proto_frame::frame::PeerRole;
use proto_tls::tls::{Denied, Expect, Peer, Tls};

/// Finds the storage node that has a data address.
type Directory = dyn Fn(&str) -> Option<NodeId> + Send + Sync;

/// A node's identity and its knowledge of the cluster. The default speaks plaintext and sends
/// copies to any address.
#[derive(Clone, Default)]
pub struct Trust {
    pub(super) tls: Tls,
    node_at: Option<Arc<Directory>>,
}

impl Trust {
    /// `node_at` returns the member that has a data address now. Copies go to no other address.
    pub fn new(tls: Tls, node_at: impl Fn(&str) -> Option<NodeId> + Send + Sync + 'static) -> Self {
        Self {
            tls,
            node_at: Some(Arc::new(node_at)),
        }
    }

    /// Checks that `peer` is admitted, and that its certificate allows the role and the name in its
    /// handshake.
    pub(super) fn authorise(&self, peer: &Peer, role: PeerRole, name: &str) -> Result<(), Denied> {
        self.tls.admit(peer)?;
        let (allowed, action) = match (role, peer.principal()) {
            (PeerRole::Gateway, _) => (peer.may_act_as_gateway(name), "use replicas"),
            (PeerRole::Node, Some(node @ Principal::Node(_))) => {
                (node.to_string() == name, "send copies")
            }
            (PeerRole::Node, _) => (*peer == Peer::Plaintext, "send copies"),
        };
        if allowed {
            Ok(())
        } else {
            Err(Denied::forbidden(peer, format!("{action} as {name:?}")))
        }
    }

    /// The name for this node's own handshakes.
    pub(super) fn name(&self) -> String {
        self.tls
            .principal()
            .map_or_else(|| "a node".to_owned(), |node| node.to_string())
    }

    /// The node that must answer at `addr`. `None` if a copy may not go there.
    pub(super) fn expected_at(&self, addr: &str) -> Option<Expect> {
        self.node_at
            .as_ref()
            .map_or(Some(Expect::AnyNode), |node_at| {
                node_at(addr).map(Expect::Node)
            })
    }
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust")
            .field("tls", &self.tls)
            .finish_non_exhaustive()
    }
}
