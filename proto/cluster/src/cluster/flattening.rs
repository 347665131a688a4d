//! The clones that the leader flattens without a request. It does so only for provisioners, which
//! cannot ask for it through Kubernetes or Proxmox VE, and whose clones are charged in full from
//! the start.

use proto_base::catalogue::MAX_ORIGINS;
use proto_base::id::VolumeId;

use super::{VolumeInfo, VolumeState};

/// The nested origins at which a clone with snapshots is flattened. The rest of the limit gives
/// that time to finish.
const DEEP_ORIGINS: usize = MAX_ORIGINS / 2;

impl VolumeInfo {
    /// Whether flattening this clone would free a deleted volume, or shorten a long chain that may
    /// grow further. `trashed` has the volumes that only the trash holds.
    #[doc(hidden)]
    pub fn is_due_for_flattening<'a>(
        &self,
        find: &dyn Fn(VolumeId) -> Option<&'a VolumeInfo>,
        trashed: &[&VolumeInfo],
    ) -> bool {
        let own = &self.snapshots;
        if !own.is_sparse()
            || own.origin_damaged
            || self.lifecycle.hidden
            || self.state != VolumeState::Ready
        {
            return false;
        }
        let origin_of = |volume: &VolumeInfo| find(volume.snapshots.origin?.volume);
        let Some(origin) = origin_of(self) else {
            return false;
        };
        // Several clones of a deleted template take less space if they go on sharing it. Clones in
        // the trash do not count.
        let trashed_clones = || {
            trashed
                .iter()
                .filter(|it| it.snapshots.origin.is_some_and(|of| of.volume == origin.id))
                .count()
        };
        let is_last_clone =
            origin.lifecycle.hidden && origin.snapshots.clones as usize == 1 + trashed_clones();
        let chain = std::iter::successors(Some(origin), |volume| origin_of(volume));
        is_last_clone
            || (own.count + own.clones > 0 && chain.take(DEEP_ORIGINS).count() == DEEP_ORIGINS)
    }
}
