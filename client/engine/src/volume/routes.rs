//! Which node and channel lead to each replica slot of a volume, and which nodes are linked.

use std::collections::{BTreeMap, BTreeSet};

use proto_base::id::NodeId;
use proto_base::limits::{MAX_MIRRORS, MAX_REPLICAS};

use crate::mirror::{MirrorConfig, Reach};

/// A channel is the mirror's index. While a replica moves between two pools of a node, the node's
/// second replica of the mirror uses the index plus this.
const SECOND_CHANNEL: u32 = MAX_MIRRORS as u32;

/// Where the frames of one replica slot go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub node: NodeId,
    pub channel: u32,
}

/// One replica slot of one mirror.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotAddress {
    pub mirror: usize,
    pub slot: usize,
}

#[derive(Debug, Default)]
pub(super) struct Routes {
    /// By mirror and slot.
    slots: Vec<[Option<Route>; MAX_REPLICAS]>,
    linked: BTreeSet<NodeId>,
    reach: BTreeMap<NodeId, Reach>,
    /// The nodes on the owner's host.
    local: BTreeSet<NodeId>,
}

impl Routes {
    pub fn new(mirrors: &[MirrorConfig]) -> Self {
        let mut routes = Self {
            slots: vec![[None; MAX_REPLICAS]; mirrors.len()],
            ..Self::default()
        };
        for (mirror, config) in mirrors.iter().enumerate() {
            for (slot, def) in config.replicas.iter().enumerate() {
                routes.add(mirror, slot, def.node);
            }
        }
        routes
    }

    pub fn add(&mut self, mirror: usize, slot: usize, node: NodeId) {
        let mut channels = (0..).map(|n| mirror as u32 + n * SECOND_CHANNEL);
        let channel = channels
            .find(|channel| self.find(node, *channel).is_none())
            .expect("the range is endless");
        self.slots[mirror][slot] = Some(Route { node, channel });
    }

    /// Returns the slot's node if no other slot uses it. It then counts as unlinked.
    pub fn remove(&mut self, mirror: usize, slot: usize) -> Option<NodeId> {
        let Route { node, .. } = self.slots[mirror][slot]
            .take()
            .filter(|route| !self.uses(route.node))?;
        self.reach.remove(&node);
        self.local.remove(&node);
        self.linked.remove(&node);
        Some(node)
    }

    /// The node and channel of a slot in the definition.
    pub fn of(&self, mirror: usize, slot: usize) -> Route {
        self.slots[mirror][slot].expect("the slot is in the definition")
    }

    /// The mirror and slot that a reply belongs to.
    pub fn find(&self, node: NodeId, channel: u32) -> Option<SlotAddress> {
        let mirror = (channel % SECOND_CHANNEL) as usize;
        let slot = self
            .slots
            .get(mirror)?
            .iter()
            .position(|route| *route == Some(Route { node, channel }))?;
        Some(SlotAddress { mirror, slot })
    }

    /// The mirrors and slots on a node.
    pub fn on(&self, node: NodeId) -> impl Iterator<Item = (usize, usize)> {
        self.all()
            .filter(move |(.., at)| *at == node)
            .map(|(mirror, slot, _)| (mirror, slot))
    }

    pub fn uses(&self, node: NodeId) -> bool {
        self.on(node).next().is_some()
    }

    pub fn on_link_down(&mut self, node: NodeId) {
        self.linked.remove(&node);
    }

    pub fn on_link_up(&mut self, node: NodeId) {
        if self.uses(node) {
            self.linked.insert(node);
        } else {
            self.linked.remove(&node);
        }
    }

    pub fn set_reach(&mut self, node: NodeId, reach: Reach) {
        self.reach.insert(node, reach);
        match reach {
            Reach::Local => _ = self.local.insert(node),
            Reach::Lan | Reach::DirectOnly => _ = self.local.remove(&node),
            // Even a local link can begin with a long round trip on an overloaded host.
            Reach::Slow => {}
        }
    }

    pub fn reach(&self, node: NodeId) -> Reach {
        self.reach.get(&node).copied().unwrap_or_default()
    }

    pub fn local(&self) -> Vec<NodeId> {
        self.local.iter().copied().collect()
    }

    /// Each slot in a definition: its mirror, its index and its node.
    pub fn all(&self) -> impl Iterator<Item = (usize, usize, NodeId)> {
        let all = (0..self.slots.len())
            .flat_map(|mirror| (0..MAX_REPLICAS).map(move |slot| (mirror, slot)));
        all.filter_map(|(mirror, slot)| Some((mirror, slot, self.slots[mirror][slot]?.node)))
    }

    pub fn is_linked(&self, node: NodeId) -> bool {
        self.linked.contains(&node)
    }
}
