//! What a resize would move and purge, by the leader's own rules.

use proto_base::limits::MAX_MIRROR_SIZE;
use proto_cluster::cluster::*;
use proto_placement::growth::{self, GrowthPlan, IfFull};
use proto_placement::observed::ObservedCluster;
use proto_placement::shortage::with_empty_trash;
use serde::Serialize;

use super::{NewSize, attempt_words};
use crate::admin::{Admin, Error, Operation, state};

/// The result of a dry run.
#[derive(Clone, Debug, Serialize)]
pub struct ResizePlan {
    pub previous_bytes: u64,
    pub size_bytes: u64,
    /// The size of an earlier request that this request would withdraw.
    pub replaced_bytes: Option<u64>,
    pub moves: Vec<ResizeCopy>,
    /// The names of the volumes in the trash that may be purged for the room.
    pub may_purge: Vec<String>,
}

/// A replica that has yet to move. The places are `NODE/POOL`.
#[derive(Clone, Debug, Serialize)]
pub struct ResizeCopy {
    pub mirror: usize,
    pub from: String,
    pub to: String,
    /// The replica's present size. Only its written regions are copied.
    pub size_bytes: u64,
}

impl Admin {
    /// Plans a resize, and changes nothing. It does not check quotas.
    pub fn plan_resize<'a>(
        &'a self,
        name: &'a str,
        size: NewSize,
        if_full: IfFull,
    ) -> Operation<'a, ResizePlan> {
        Box::pin(async move {
            let status = self.status().await?;
            let volume = state::volume(&status, name)?;
            let size_bytes = size.total_for(volume)?;
            plan(&status, volume, size_bytes, if_full).map_err(|refused| {
                Error::from(refused).while_doing(&attempt_words(name, size_bytes))
            })
        })
    }
}

fn plan(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    size_bytes: u64,
    if_full: IfFull,
) -> Result<ResizePlan, Refused> {
    let view = &status.view;
    let stripes = volume.stripes();
    let most = MAX_MIRROR_SIZE * stripes as u64;
    if size_bytes > most {
        return Err(BadValue::SizeAboveStripe { stripes, most }.into());
    }
    let emptied = with_empty_trash(view);
    let mut cluster = ObservedCluster::of(status);
    let mut at_risk = growth::trash_in_way(&cluster, volume, size_bytes, if_full);
    if !at_risk.is_empty() {
        cluster.view = &emptied;
    }
    let moves = match growth::plan(&cluster, volume, size_bytes, if_full)? {
        GrowthPlan::InPlace => Vec::new(),
        GrowthPlan::AfterMoves(moves) => moves,
    };
    at_risk.extend(growth::trash_at_risk(view, volume, size_bytes, &moves));
    let mut entries = trash_among(&view.volumes);
    entries.retain(|(deleted, _)| at_risk.contains(&deleted.id));
    Ok(ResizePlan {
        previous_bytes: volume.size,
        size_bytes,
        replaced_bytes: volume
            .resize
            .requested()
            .filter(|earlier| *earlier != size_bytes),
        moves: copies(view, volume, &moves),
        may_purge: entries
            .iter()
            .map(|(_, entry)| entry.name.clone())
            .collect(),
    })
}

pub(super) fn copies(
    view: &ClusterView,
    volume: &VolumeInfo,
    moves: &[ResizeMove],
) -> Vec<ResizeCopy> {
    let place = |node, pool: &str| format!("{}/{pool}", state::name(view, node));
    let mut copies = Vec::new();
    for (index, mirror) in volume.mirrors.iter().enumerate() {
        for planned in moves {
            if let Some(replica) = mirror.replica(planned.replica) {
                copies.push(ResizeCopy {
                    mirror: index,
                    from: place(replica.node, &replica.pool),
                    to: place(planned.node, &planned.pool),
                    size_bytes: mirror.size,
                });
            }
        }
    }
    copies
}
