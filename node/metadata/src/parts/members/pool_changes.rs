//! The pools that were added to a running node, or removed from it. A pool has at most one change.

use super::*;

impl Members {
    pub(crate) fn pool_changes(&self, node: NodeId) -> impl Iterator<Item = &PoolChange> {
        self.state
            .pool_changes
            .iter()
            .filter(move |known| known.node == node)
    }

    pub(crate) fn pool_change(&self, node: NodeId, name: &str) -> Option<&PoolChange> {
        self.pool_changes(node).find(|known| known.name == name)
    }

    /// Whether the metadata ignores reports of this pool, which its node may not have closed yet.
    pub(crate) fn is_pool_removed(&self, pool: &Pool) -> bool {
        self.state.leaving.contains(&pool.node)
            || self
                .pool_change(pool.node, pool.configured_name())
                .is_some_and(|known| known.added.is_none())
    }

    pub(crate) fn set_pool_change(&mut self, new: PoolChange, change: &mut Change) {
        self.state
            .pool_changes
            .retain(|known| (known.node, &known.name) != (new.node, &new.name));
        self.state.pool_changes.push(new);
        change.mark();
    }

    pub(crate) fn pool_closed(&mut self, node: NodeId, name: &str, change: &mut Change) {
        let is_closed = |known: &mut PoolChange| {
            known.node == node && known.name == name && known.added.is_none()
        };
        change.mark_if(self.state.pool_changes.extract_if(.., is_closed).count() > 0);
    }

    /// Replaces the classes that were set for a pool and for its disks. [`PoolClass::Auto`] only
    /// removes them.
    pub(crate) fn assign_class(&mut self, new: AssignedClass, change: &mut Change) {
        let place = Place {
            node: new.node,
            pool: Some(new.pool.clone()),
        };
        let mut classes = self.state.pool_classes.clone();
        classes.retain(|known| !place.covers(known.node, &known.pool));
        if new.class != PoolClass::Auto {
            classes.push(new);
        }
        change.set(&mut self.state.pool_classes, classes);
    }

    pub(super) fn forget_pool_changes(&mut self, node: NodeId) {
        self.state.pool_classes.retain(|known| known.node != node);
        self.state.pool_changes.retain(|known| known.node != node);
    }
}
