//! Converts a pool's replicas to layout 7, one at a time, and tells `status` which are left.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard};

use node_store::replica::ConversionState;
use node_store::replica::layout::PAGE;
use node_store::replica::log_record::LOG_PAGES;
use proto_base::id::ReplicaId;
use proto_cluster::cluster::{ClusterView, Pool, Reason, ReasonCode};
use proto_cluster::level::FeatureLevel;
use proto_placement::rooms::is_thick;

use super::{RECHECK, RETRY, Replicas};
use crate::daemon::agent::{PoolUsage, ReplicaAssignment, ReplicaWish, assignments_where};

/// What a conversion may allocate in a sparse file or a thin pool.
const LOG_BYTES: u64 = LOG_PAGES * PAGE;
/// Conversions leave this much of a pool to the volumes' writes.
const RESERVE_BYTES: u64 = 32 << 20;

/// Why a replica does not have layout 7 yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    NoSpace,
    WriteFailed,
    Hung,
    Queued,
    Layout3,
}

impl Obstacle {
    fn of(state: ConversionState) -> Option<Self> {
        match state {
            ConversionState::Impossible => Some(Self::Layout3),
            ConversionState::NotStarted => Some(Self::Queued),
            // The node awaits each conversion that it starts, so this one has timed out.
            ConversionState::Running => Some(Self::Hung),
            ConversionState::Postponed => Some(Self::WriteFailed),
            ConversionState::Done => None,
        }
    }

    /// The note about the replicas of these volumes. There is one name for each replica.
    fn note(self, volumes: &[&str]) -> Reason {
        let names: BTreeSet<&str> = volumes.iter().copied().collect();
        let first = names.first().copied().unwrap_or_default();
        let replicas = match (volumes.len(), names.len()) {
            (1, _) => format!("a replica of volume {first}"),
            (count, 1) => format!("{count} replicas of volume {first}"),
            (count, names) => format!("{count} replicas of {names} volumes, such as {first},"),
        };
        let stuck = |why| format!("{replicas} cannot be converted to layout 7, because {why}");
        let (cause, next) = match self {
            Self::NoSpace => (
                stuck("the pool is nearly full"),
                format!(
                    "free {} MiB in the pool; the conversion then resumes",
                    (RESERVE_BYTES + LOG_BYTES * volumes.len() as u64) >> 20
                ),
            ),
            Self::WriteFailed => (
                stuck("a write to the log has failed"),
                "check the pool's disk and free space; the node tries again every minute".into(),
            ),
            Self::Hung => (
                stuck("the disk does not answer"),
                "check the pool's disk".into(),
            ),
            Self::Queued => (
                format!("{replicas} will be converted to layout 7"),
                "wait; the volumes stay in use".into(),
            ),
            Self::Layout3 => (
                stuck("layout 3 has no room for a log"),
                format!(
                    "`cluster upgrade-volume {first}` recreates its replicas while it stays in use"
                ),
            ),
        };
        Reason::new(ReasonCode::ReplicaOldLayout, cause).with_next(next)
    }
}

pub(super) fn uses_layout_7(view: &ClusterView) -> bool {
    view.feature_level >= FeatureLevel::LAYOUT_7
}

/// How many replicas may be converted before the pool is measured again.
fn affordable(pool: &Pool) -> u64 {
    if is_thick(pool) {
        return u64::MAX;
    }
    pool.free.saturating_sub(RESERVE_BYTES) / LOG_BYTES
}

/// Runs for as long as the pool is in use, because a lost replica is recreated in layout 5.
pub(super) async fn convert_pool(replicas: Arc<Replicas>, pool: String) {
    let mut shown = replicas.shown.clone();
    if shown.wait_for(|it| uses_layout_7(&it.view)).await.is_err() {
        return;
    }
    loop {
        let is_settled = replicas.convert_round(&pool).await;
        tokio::time::sleep(if is_settled { RECHECK } else { RETRY }).await;
    }
}

impl Replicas {
    fn unconverted(&self) -> MutexGuard<'_, BTreeMap<ReplicaId, Obstacle>> {
        self.unconverted.lock().expect("not poisoned")
    }

    fn set_obstacle(&self, replica: ReplicaId, obstacle: Option<Obstacle>) {
        match obstacle {
            Some(obstacle) => self.unconverted().insert(replica, obstacle),
            None => self.unconverted().remove(&replica),
        };
    }

    /// Converts the replicas that the pool has room for. Returns true if it found nothing to do or
    /// to wait for.
    async fn convert_round(&self, pool: &str) -> bool {
        let view = self.view();
        let placed = assignments_where(&view, self.node, |_, replica, wish| {
            replica.pool == pool && wish == ReplicaWish::Keep { created: true }
        });
        let mut pools = view.pools.iter();
        let reported = pools.find(|it| it.node == self.node && it.name == pool);
        let room = reported.map_or(0, affordable);
        let mut queue = Vec::new();
        let mut is_settled = true;
        for placed in &placed {
            let asked = self.plane.conversion_state(placed.volume, placed.replica);
            // A replica that is not open has a finding of its own, and keeps its last obstacle.
            let Ok(Some(state)) = asked.await else {
                is_settled = false;
                continue;
            };
            is_settled &= matches!(state, ConversionState::Done | ConversionState::Impossible);
            let mut obstacle = Obstacle::of(state);
            if state == ConversionState::NotStarted {
                if (queue.len() as u64) < room {
                    queue.push(placed);
                } else {
                    obstacle = Some(Obstacle::NoSpace);
                }
            }
            self.set_obstacle(placed.replica, obstacle);
        }
        for placed in queue {
            self.plane.in_background(pool, self.convert(placed)).await;
        }
        is_settled
    }

    /// Converts one replica. If that fails, it serves in its old layout.
    pub(super) async fn convert(&self, placed: &ReplicaAssignment) {
        let replica = placed.replica;
        let obstacle = match self.plane.convert_replica(placed.volume, replica).await {
            Ok(Some(state)) => Obstacle::of(state),
            // The replica has faulted.
            Ok(None) => Some(Obstacle::WriteFailed),
            Err(_) => Some(Obstacle::Hung),
        };
        let volume = &placed.volume_name;
        match obstacle {
            None => tracing::info!(%volume, %replica, "replica has layout 7"),
            Some(obstacle) => tracing::warn!(%replica, "{}", obstacle.note(&[volume])),
        }
        self.set_obstacle(replica, obstacle);
    }

    /// Adds one note to a pool for each obstacle that its replicas have.
    pub(super) fn add_conversion_notes(
        &self,
        pools: &mut [PoolUsage],
        assigned: &[ReplicaAssignment],
    ) {
        let mut unconverted = self.unconverted();
        let known = std::mem::take(&mut *unconverted);
        let mut groups: BTreeMap<(&str, Obstacle), Vec<&str>> = BTreeMap::new();
        for placed in assigned {
            if let Some(&obstacle) = known.get(&placed.replica) {
                unconverted.insert(placed.replica, obstacle);
                let group = groups.entry((&placed.pool, obstacle)).or_default();
                group.push(&placed.volume_name);
            }
        }
        for ((name, obstacle), volumes) in groups {
            if let Some(pool) = pools.iter_mut().find(|pool| pool.name == name) {
                pool.detail.add_note(obstacle.note(&volumes));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proto_base::id::NodeId;
    use proto_cluster::cluster::PoolDetail;

    use super::*;

    #[test]
    fn conversions_leave_a_reserve_unless_the_pool_is_thick() {
        let pool = |free, extent_bytes| Pool {
            node: NodeId(1),
            name: "pool".into(),
            kind: String::new(),
            path: String::new(),
            capacity: 1 << 30,
            free,
            detail: Some(PoolDetail {
                extent_bytes,
                ..PoolDetail::default()
            }),
        };
        assert_eq!(affordable(&pool(RESERVE_BYTES + LOG_BYTES - 1, 0)), 0);
        assert_eq!(affordable(&pool(RESERVE_BYTES + 3 * LOG_BYTES, 0)), 3);
        assert_eq!(affordable(&pool(0, 4 << 20)), u64::MAX);
    }

    #[test]
    fn a_note_counts_the_replicas_and_says_how_much_to_free() {
        assert_eq!(
            Obstacle::NoSpace.note(&["tank", "db", "tank"]).to_string(),
            "3 replicas of 2 volumes, such as db, cannot be converted to layout 7, because the pool \
             is nearly full; next: free 44 MiB in the pool; the conversion then resumes"
        );
    }
}
