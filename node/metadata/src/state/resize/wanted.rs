//! A size that waits while the scheduler moves replicas. No node extends any storage meanwhile.

use proto_base::id::{MirrorId, NodeId, VolumeId};
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use serde::{Deserialize, Serialize};

use super::{check_request, commit_if_ready, request};
use crate::snapshot::BadSnapshot;
use crate::state::{Change, MAX_REASON, Metadata};

/// The scheduler's decision about a wanted size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResizeStep {
    /// Replaces the plan.
    Replan(Vec<ResizeMove>),
    /// Every replica has room, so the nodes extend their storage. A repeat updates the `absent`
    /// nodes.
    Extend { absent: Vec<NodeId> },
    /// Ends the request, and keeps the old size.
    Abandon { reason: String },
}

impl Metadata {
    /// Ignores a step of a request that has ended or was replaced.
    pub(in crate::state) fn step_resize(
        &mut self,
        id: VolumeId,
        sequence: u64,
        step: ResizeStep,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let mut volume = self.volumes.live(id)?.clone();
        let is_extending = volume.resize.target.is_some();
        let Some(wanted) = volume
            .resize
            .wanted
            .as_mut()
            .filter(|it| it.sequence == sequence)
        else {
            return Ok(());
        };
        match step {
            ResizeStep::Extend { absent } => {
                let size = wanted.size;
                request(&mut volume, size, absent)?;
                commit_if_ready(&mut volume);
            }
            _ if is_extending => {}
            ResizeStep::Replan(moves) => wanted.moves = moves,
            ResizeStep::Abandon { mut reason } => {
                reason.truncate(reason.floor_char_boundary(MAX_REASON));
                volume.resize.withdraw();
                volume.resize.failure = Some(reason);
            }
        }
        change.set(self.volumes.get_mut(id)?, volume);
        Ok(())
    }

    pub(super) fn check_wanted_sizes(&self) -> Result<(), BadSnapshot> {
        let mut resizes = self.volumes.iter().map(|volume| &volume.resize);
        if self.feature_level < FeatureLevel::RESIZE_MOVES
            && resizes.any(|resize| resize.wanted.is_some() || resize.attempts.is_some())
        {
            return Err(BadSnapshot::senseless(format!(
                "moves for a resize need feature level {}",
                FeatureLevel::RESIZE_MOVES
            )));
        }
        Ok(())
    }
}

pub(super) fn record(volume: &mut VolumeInfo, wanted: WantedSize) -> Result<(), Refused> {
    check_request(volume, wanted.size)?;
    let resize = &mut volume.resize;
    if wanted.size != volume.size && resize.requested() != Some(wanted.size) {
        resize.target = None;
        resize.failure = None;
        resize.wanted = Some(Box::new(wanted));
    }
    Ok(())
}

/// Counts the mirror's new change, if it is a move for the resize.
pub(in crate::state) fn count_copy(volume: &mut VolumeInfo, mirror: MirrorId) {
    let is_for_resize = volume
        .mirror(mirror)
        .is_some_and(|it| volume.resize.running_move(it).is_some());
    let resize = &mut volume.resize;
    if is_for_resize && let Some(wanted) = &mut resize.wanted {
        if wanted.copies == 0 {
            let earlier = resize.attempts.map_or(0, |attempts| attempts.count);
            resize.attempts = Some(ResizeAttempts {
                count: earlier.saturating_add(1),
                size: wanted.size,
            });
        }
        wanted.copies = wanted.copies.saturating_add(1);
    }
}
