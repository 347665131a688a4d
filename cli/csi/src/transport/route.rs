//! Which paths a volume in use should gain and lose.

use std::net::SocketAddr;

use cli_host::iscsiadm::TaggedPortal;
use uuid::Uuid;

/// Where a volume is exported now.
pub struct Route {
    /// The volume's id.
    pub id: Uuid,
    /// The number of its portals.
    pub gateways: usize,
    /// The portals that have a path already, or accept connections.
    pub usable: Vec<TaggedPortal>,
}

impl Route {
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.usable.iter().map(|portal| portal.addr).collect()
    }

    /// Former paths are removed only if this holds. Until then, a former path may be the only one
    /// to the volume's owner.
    pub fn is_complete(&self) -> bool {
        self.usable.len() == self.gateways
    }

    /// Whether a worker with paths to `connected` has a path to add or to remove.
    pub fn changes(&self, connected: &[SocketAddr]) -> bool {
        let usable = self.addresses();
        let adds = usable.iter().any(|portal| !connected.contains(portal));
        let has_former = connected.iter().any(|portal| !usable.contains(portal));
        adds || (has_former && self.is_complete())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn former_path_stays_while_its_replacement_is_unreachable() {
        let [a, b, former] = [1, 2, 3].map(|host| SocketAddr::from(([10, 0, 0, host], 4420)));
        let route = |usable: &[SocketAddr]| Route {
            id: Uuid::nil(),
            gateways: 2,
            usable: Vec::from_iter(usable.iter().map(|&addr| TaggedPortal { addr, tag: 1 })),
        };
        assert!(!route(&[a]).changes(&[a, former]));
        assert!(route(&[a]).changes(&[former]));
        assert!(route(&[a, b]).changes(&[a, b, former]));
        assert!(!route(&[a, b]).changes(&[b, a]));
    }
}
