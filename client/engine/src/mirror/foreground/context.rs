//! The parts of the mirror that the volume's requests use.

use proto_base::id::Generation;
use proto_base::mutant::{self, Mutant};

use crate::mirror::dirty::DirtyRegions;
use crate::mirror::flush::Flusher;
use crate::mirror::in_sync::InSyncSet;
use crate::mirror::mask::Mask;
use crate::mirror::phase::Phase;
use crate::mirror::range_lock::Locks;
use crate::mirror::reconcile::Reconciler;
use crate::mirror::repair::Equaliser;
use crate::mirror::replay::ReplayBuffer;
use crate::mirror::replicas::Replicas;

pub struct Context<'a> {
    pub replicas: &'a mut Replicas,
    pub locks: &'a mut Locks,
    pub flusher: &'a mut Flusher,
    pub dirty: &'a mut DirtyRegions,
    pub reconciler: &'a mut Reconciler,
    pub replay: &'a mut ReplayBuffer,
    pub equaliser: &'a mut Equaliser,
    pub set: &'a InSyncSet,
    pub phase: &'a Phase,
    /// The generation of new requests.
    pub generation: Generation,
    /// Every replica is known to be an attached member, and the set is not changing.
    pub is_healthy: bool,
}

impl Context<'_> {
    pub(super) fn live_members(&self) -> Mask {
        if self.is_healthy {
            self.set.members()
        } else {
            self.set.live_members(self.replicas)
        }
    }

    /// Whether a write must be durable before it is acknowledged (R9).
    pub(super) fn needs_write_through(&self) -> bool {
        self.set.needs_write_through() || self.replay.is_recovering_from_loss()
    }

    /// The replicas that must have completed a write or flush for it to be acknowledged now. `None`
    /// while nothing may be acknowledged (R2).
    pub(super) fn required_for_ack(&self) -> Option<Mask> {
        if self.is_healthy || mutant::is(Mutant::AckBeforeCommit) {
            return Some(self.live_members());
        }
        self.set
            .allows_acknowledgements(self.replicas)
            .then(|| self.set.required(self.replicas))
    }
}
