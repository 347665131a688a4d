//! The operator deletes the volume into the trash, and undeletes about half of the entries. The
//! others expire, or make room for the next volume.

use node::control::core::Request;
use proto::cluster::{SnapshotRequest, TrashRequest, trash_among};
use proto::id::VolumeId;
use proto::level::FeatureLevel;

use crate::world::World;

/// Short enough for entries to expire during a run.
const KEEP_MS: u64 = 3_000;

impl World {
    /// The next request that deletes the volume, if the run has a trash.
    pub(super) fn trash_deletion(&mut self, volume: VolumeId) -> Option<Request> {
        if !self.setup.trash {
            return None;
        }
        let members =
            (0..self.control.member_count()).filter_map(|member| self.control.core(member));
        let able = members
            .map(|core| core.machine())
            .filter(|it| it.feature_level() >= FeatureLevel::TRASH);
        let is_on = able.map(|machine| machine.trash_ms()).max()? > 0;
        self.operator.deleting = is_on;
        Some(self.trash_request(if is_on {
            TrashRequest::Delete {
                volume,
                with_snapshots: true,
            }
        } else {
            TrashRequest::SetTime { keep_ms: KEEP_MS }
        }))
    }

    /// The request that brings the last volume back in place of a new one, if the operator wants
    /// that.
    pub(super) fn undeletion(&mut self) -> Option<Request> {
        let current = self.model.volumes().last()?.id;
        let (volume, entry) = trash_among(self.model.committed().volumes.values()).pop()?;
        if volume.id != current || !entry.sequence.is_multiple_of(2) {
            return None;
        }
        let request = TrashRequest::Undelete {
            volume: volume.id,
            name: entry.name.clone(),
        };
        self.operator.deleting = false;
        Some(self.trash_request(request))
    }

    fn trash_request(&mut self, request: TrashRequest) -> Request {
        Request::Snapshot(
            self.env.new_request(self.model.committed().applied),
            SnapshotRequest::Trash(request),
        )
    }
}
