//! Commands that create and change volumes. `snapshots::clones` deletes volumes.

use std::collections::BTreeSet;

use proto_base::id::*;
use proto_base::limits::MAX_REPLICAS;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use proto_placement::rooms::{Rooms, is_thick, rooms_beside};

use super::options::{failover, share};
use super::{Answer, Change, MIN_RESYNC_LIMIT, Metadata};
use crate::command::PlannedMirror;
use crate::placement::{Space, check_spec, mirror_size};

impl Metadata {
    /// Unallocated bytes per pool: the capacity minus the sizes of all replicas placed there,
    /// including replicas that are not yet created or not yet deleted. An unflattened clone counts
    /// only in a thick pool.
    pub fn space(&self) -> Space {
        self.pools.space(&self.volumes)
    }

    /// The pools' room for new replicas.
    #[doc(hidden)]
    pub fn rooms(&self) -> Rooms {
        rooms_beside(&self.view_without_volumes(), self.volumes.iter())
    }

    /// Creates a volume that is neither a clone nor a restored backup. Only such a share is
    /// formatted (F1).
    pub(super) fn create_blank_volume(
        &mut self,
        id: VolumeId,
        spec: VolumeSpec,
        mirrors: Vec<PlannedMirror>,
        unix_ms: u64,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let snapshots = VolumeSnapshots::default();
        let answer = self.create_volume(id, spec, mirrors, snapshots, unix_ms, change)?;
        if let Some(share) = &mut self.volumes.get_mut(id)?.options.share {
            share.is_blank = true;
        }
        Ok(answer)
    }

    pub(super) fn create_volume(
        &mut self,
        id: VolumeId,
        spec: VolumeSpec,
        mirrors: Vec<PlannedMirror>,
        snapshots: VolumeSnapshots,
        unix_ms: u64,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        check_spec(&spec)?;
        self.volumes.check_new(id, &spec, self.feature_level)?;
        self.gateways
            .require(spec.export.iter().chain(&spec.options.failover.partner))?;
        self.check_plan(&spec, &mirrors, snapshots.is_sparse())?;
        let mirrors = mirrors.into_iter().map(|mirror| MirrorInfo {
            id: mirror.id,
            size: mirror.size,
            replicas: mirror
                .replicas
                .into_iter()
                .map(|r| ReplicaInfo {
                    id: r.id,
                    node: r.node,
                    pool: r.pool,
                    ready: false,
                    failure: None,
                })
                .collect(),
            in_sync: InSyncSet::default(),
            healing: Default::default(),
        });
        let mut volume = VolumeInfo {
            id,
            name: spec.name,
            size: spec.size,
            replicas: spec.replicas,
            chunk_size: spec.chunk_size,
            min_in_sync: spec.min_in_sync,
            write_cache: spec.write_cache,
            state: VolumeState::Creating,
            mirrors: mirrors.collect(),
            export: spec.export,
            session: VolumeSession {
                epoch: Epoch(0),
                state: SessionState::Never,
                settled: true,
                remote_lease_ms: None,
            },
            recover_unix_ms: None,
            resync_limit: None,
            resize: Default::default(),
            created_unix_ms: unix_ms,
            access: VolumeAccess {
                restricted: self.security.is_secure() || spec.options.restricted,
                entries: Vec::new(),
            },
            healing: Default::default(),
            options: VolumeOptions {
                restricted: false,
                ..spec.options
            },
            snapshots,
            lifecycle: Default::default(),
        };
        // Members of earlier releases accept a taken address for any other new volume.
        if volume.share().is_some() {
            failover::check_unused(self, &volume, volume.options.failover.floating_ip)?;
            share::begin(self, &mut volume)?;
        }
        super::options::check(&volume)?;
        self.volumes.insert(volume);
        change.mark();
        Ok(Answer::Volume(id))
    }

    /// Revalidates the leader's plan: commands committed since it was made may have used the space.
    fn check_plan(
        &self,
        spec: &VolumeSpec,
        mirrors: &[PlannedMirror],
        is_sparse: bool,
    ) -> Result<(), Refused> {
        if mirrors.len() != spec.stripes as usize {
            return Err(Malformed::PlannedStripes {
                mirrors: mirrors.len(),
                stripes: spec.stripes,
            }
            .into());
        }
        let wanted = spec.replicas as usize;
        let may_degrade = self.feature_level >= FeatureLevel::DEGRADED_CREATION;
        let fewest = if may_degrade {
            VolumeInfo::fewest_at_creation(spec.replicas, spec.min_in_sync)
        } else {
            wanted
        };
        let mut space = self.space();
        let mut ids = BTreeSet::new();
        for (index, mirror) in (0..).zip(mirrors) {
            let size = mirror_size(spec, index);
            if mirror.size != size {
                return Err(Malformed::PlannedSize {
                    index,
                    planned: mirror.size,
                    size,
                }
                .into());
            }
            let nodes: BTreeSet<_> = mirror.replicas.iter().map(|replica| replica.node).collect();
            if !(fewest..=wanted).contains(&nodes.len())
                || mirror.replicas.len() > MAX_REPLICAS.min(nodes.len())
            {
                return Err(Refusal::TooFewNodes {
                    wanted: spec.replicas,
                    available: nodes.len() as u32,
                }
                .into());
            }
            for replica in &mirror.replicas {
                if !ids.insert(replica.id) {
                    return Err(Malformed::PlannedTwice {
                        replica: replica.id,
                    }
                    .into());
                }
                let place = format!("{}/{}", replica.node, replica.pool);
                let left = space
                    .get_mut(&replica.node)
                    .and_then(|pools| pools.get_mut(&replica.pool));
                let left = left.ok_or(Refused::not_found(ObjectKind::Pool, &place))?;
                if is_sparse
                    && !self
                        .pools
                        .get(replica.node, &replica.pool)
                        .is_some_and(is_thick)
                {
                    continue;
                }
                if *left < size {
                    return Err(Refusal::NoSpace {
                        place: format!("pool {} of node {}", replica.pool, replica.node),
                        wanted: size,
                        available: *left,
                    }
                    .into());
                }
                *left -= size;
            }
        }
        Ok(())
    }

    pub(super) fn export_volume(
        &mut self,
        volume: VolumeId,
        gateway: Option<String>,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let id = self.volumes.live(volume)?.id;
        self.gateways.require(&gateway)?;
        let volume = self.volumes.get_mut(id)?;
        let mut exported = volume.clone();
        let partner = super::partners::partner_of(volume, gateway.as_deref());
        super::partners::assign(&mut exported, gateway, partner);
        change.set(volume, exported);
        Ok(Answer::Volume(id))
    }

    pub(super) fn set_volume(
        &mut self,
        volume: VolumeId,
        resync_limit: Option<u64>,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let id = self.volumes.live(volume)?.id;
        if resync_limit.is_some_and(|limit| limit < MIN_RESYNC_LIMIT) {
            return Err(BadValue::ResyncLimit {
                least: MIN_RESYNC_LIMIT,
            }
            .into());
        }
        change.set(&mut self.volumes.get_mut(id)?.resync_limit, resync_limit);
        Ok(Answer::Volume(id))
    }
}
