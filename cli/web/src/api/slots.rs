//! Limits how many changes or streams a server has at once. A provisioner gets only its share of
//! them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use proto_cluster::cluster::{ApiRole, tenant_share};

pub(super) struct Slots {
    total: usize,
    /// The token's name for each slot that is in use.
    holders: Mutex<Vec<String>>,
}

/// Dropping it frees the slot.
pub(super) struct Slot {
    slots: Arc<Slots>,
    holder: String,
}

impl Slots {
    pub fn new(total: usize) -> Arc<Self> {
        Arc::new(Self {
            total,
            holders: Mutex::default(),
        })
    }

    /// Returns `None` if no slot is free for this token.
    pub fn take(self: &Arc<Self>, token: &str, role: ApiRole) -> Option<Slot> {
        let mut holders = self.holders();
        let own = holders.iter().filter(|holder| *holder == token).count();
        let others = holders.len() - own;
        let most = if role == ApiRole::Provisioner {
            tenant_share(self.total, others)
        } else {
            self.total - others
        };
        if own >= most {
            return None;
        }
        holders.push(token.to_owned());
        Some(Slot {
            slots: self.clone(),
            holder: token.to_owned(),
        })
    }

    fn holders(&self) -> MutexGuard<'_, Vec<String>> {
        self.holders.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut holders = self.slots.holders();
        if let Some(at) = holders.iter().position(|holder| *holder == self.holder) {
            holders.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_provisioner_leaves_slots_for_other_tokens() {
        let slots = Slots::new(16);
        let take_all =
            |token, role| Vec::from_iter((0..20).filter_map(|_| slots.take(token, role)));
        let greedy = take_all("ci", ApiRole::Provisioner);
        let rest = take_all("root", ApiRole::Admin);
        assert_eq!((greedy.len(), rest.len()), (14, 2));
        drop((greedy, rest));
        assert_eq!(take_all("root", ApiRole::Admin).len(), 16);
    }
}
