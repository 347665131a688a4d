//! Commands that create and change volumes and their replicas. `snapshots::clones` deletes volumes.

use std::collections::BTreeSet;

use proto::cluster::*;
use proto::id::*;
use proto::limits::MAX_REPLICAS;

use super::{Answer, Change, MAX_ALL_MIRRORS, MAX_REASON, MIN_RESYNC_LIMIT, Metadata, max_volumes};
use crate::metadata::command::PlannedMirror;
use crate::metadata::placement::{Rooms, Space, check_spec, is_charged, is_thick, mirror_size, rooms_beside};

impl Metadata {
    /// Unallocated bytes per pool: the capacity minus the sizes of all replicas placed there, including replicas that
    /// are not yet created or not yet deleted. An unflattened clone counts only in a thick pool.
    pub fn space(&self) -> Space {
        let mut space = Space::new();
        for ((node, name), pool) in &self.pools {
            space.entry(*node).or_default().insert(name.clone(), pool.capacity);
        }
        for (volume, mirror) in self.volumes.values().flat_map(|it| it.mirrors.iter().map(move |mirror| (it, mirror))) {
            for replica in mirror.placed().filter(|replica| self.is_charged(volume, replica.node, &replica.pool)) {
                let pool = space.get_mut(&replica.node).and_then(|pools| pools.get_mut(&replica.pool));
                if let Some(left) = pool {
                    *left = left.saturating_sub(mirror.size);
                }
            }
        }
        space
    }

    /// The pools' room for new replicas.
    pub(crate) fn rooms(&self) -> Rooms {
        rooms_beside(&self.view_with(false, Vec::new()), self.volumes.values())
    }

    pub(super) fn is_charged(&self, volume: &VolumeInfo, node: NodeId, pool: &str) -> bool {
        !volume.snapshots.is_sparse()
            || self.pools.get(&(node, pool.to_owned())).is_none_or(|pool| is_charged(volume, pool))
    }

    pub(super) fn create_volume(
        &mut self,
        id: VolumeId,
        spec: VolumeSpec,
        mirrors: Vec<PlannedMirror>,
        snapshots: VolumeSnapshots,
        unix_ms: u64,
        change: &mut Change,
    ) -> Result<Answer, Refusal> {
        check_spec(&spec)?;
        let exists = |name: String| Refusal::AlreadyExists { kind: ObjectKind::Volume, name };
        if self.volumes.values().any(|v| v.name == spec.name && !v.is_deleted()) {
            return Err(exists(spec.name));
        }
        if self.volumes.contains_key(&id) {
            return Err(exists(id.to_string()));
        }
        let most = max_volumes(self.feature_level);
        if self.volumes.len() >= most {
            return Err(Refusal::invalid("volume", format!("there are {most} already")));
        }
        let all_mirrors: usize = self.volumes.values().map(VolumeInfo::stripes).sum();
        if all_mirrors + spec.stripes as usize > MAX_ALL_MIRRORS {
            let why = format!("the cluster has {all_mirrors} of at most {MAX_ALL_MIRRORS} mirrors; use fewer stripes");
            return Err(Refusal::invalid("volume", why));
        }
        let mut gateways = spec.export.iter().chain(&spec.options.failover.partner);
        if let Some(name) = gateways.find(|name| !self.gateways.contains_key(*name)) {
            return Err(Refusal::not_found(ObjectKind::Gateway, name));
        }
        self.check_plan(&spec, &mirrors, snapshots.is_sparse())?;
        let mirrors = mirrors.into_iter().map(|mirror| MirrorInfo {
            id: mirror.id,
            size: mirror.size,
            replicas: mirror
                .replicas
                .into_iter()
                .map(|r| ReplicaInfo { id: r.id, node: r.node, pool: r.pool, ready: false, failure: None })
                .collect(),
            in_sync: InSyncSet::default(),
            healing: Default::default(),
        });
        let volume = VolumeInfo {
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
            access: VolumeAccess { restricted: self.security.secure || spec.options.restricted, entries: Vec::new() },
            healing: Default::default(),
            options: VolumeOptions { restricted: false, ..spec.options },
            snapshots,
        };
        super::options::check(&volume)?;
        self.volumes.insert(id, volume);
        change.0 = true;
        Ok(Answer::Volume(id))
    }

    /// Revalidates the leader's plan: commands committed since it was made may have used the space.
    fn check_plan(&self, spec: &VolumeSpec, mirrors: &[PlannedMirror], is_sparse: bool) -> Result<(), Refusal> {
        if mirrors.len() != spec.stripes as usize {
            return Err(Refusal::invalid("plan", format!("{} mirrors for {} stripes", mirrors.len(), spec.stripes)));
        }
        let mut space = self.space();
        let mut ids = BTreeSet::new();
        for (index, mirror) in (0..).zip(mirrors) {
            let size = mirror_size(spec, index);
            if mirror.size != size {
                return Err(Refusal::invalid("plan", format!("mirror {index} has {} of {size} bytes", mirror.size)));
            }
            let nodes: BTreeSet<_> = mirror.replicas.iter().map(|replica| replica.node).collect();
            if nodes.len() != spec.replicas as usize || mirror.replicas.len() > MAX_REPLICAS.min(nodes.len()) {
                return Err(Refusal::TooFewNodes { wanted: spec.replicas, available: nodes.len() as u32 });
            }
            for replica in &mirror.replicas {
                if !ids.insert(replica.id) {
                    return Err(Refusal::invalid("plan", format!("replica {} twice", replica.id)));
                }
                let place = format!("{}/{}", replica.node, replica.pool);
                let left = space.get_mut(&replica.node).and_then(|pools| pools.get_mut(&replica.pool));
                let left = left.ok_or(Refusal::not_found(ObjectKind::Pool, &place))?;
                if is_sparse && !is_thick(&self.pools[&(replica.node, replica.pool.clone())]) {
                    continue;
                }
                if *left < size {
                    return Err(Refusal::NoSpace {
                        place: format!("pool {} of node {}", replica.pool, replica.node),
                        wanted: size,
                        available: *left,
                    });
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
    ) -> Result<Answer, Refusal> {
        let id = self.live_volume(volume)?.id;
        if let Some(name) = gateway.as_ref().filter(|name| !self.gateways.contains_key(*name)) {
            return Err(Refusal::not_found(ObjectKind::Gateway, name));
        }
        let volume = self.volume_mut(id)?;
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
    ) -> Result<Answer, Refusal> {
        let id = self.live_volume(volume)?.id;
        if resync_limit.is_some_and(|limit| limit < MIN_RESYNC_LIMIT) {
            let least = format!("less than {} KiB a second", MIN_RESYNC_LIMIT >> 10);
            return Err(Refusal::invalid("resync-limit", least));
        }
        change.set(&mut self.volume_mut(id)?.resync_limit, resync_limit);
        Ok(Answer::Volume(id))
    }

    /// The volume becomes ready with its last replica. Each mirror's first in-sync set has all replicas (R7).
    pub(super) fn replica_ready(
        &mut self,
        node: NodeId,
        replica: ReplicaId,
        change: &mut Change,
    ) -> Result<Answer, Refusal> {
        let (id, found) = self.replica_of(node, replica)?;
        change.set(&mut found.ready, true);
        change.set(&mut found.failure, None);
        let volume = self.volume_mut(id)?;
        let ready = volume.mirrors.iter().flat_map(|mirror| &mirror.replicas).all(|replica| replica.ready);
        if volume.state == VolumeState::Creating && ready {
            volume.state = VolumeState::Ready;
            for mirror in &mut volume.mirrors {
                let mut members: Vec<_> = mirror.replicas.iter().map(|replica| replica.id).collect();
                members.sort_unstable();
                mirror.in_sync = InSyncSet { version: SetVersion(1), members, awaited: Vec::new() };
            }
            change.0 = true;
        }
        Ok(Answer::Done)
    }

    pub(super) fn replica_failed(
        &mut self,
        node: NodeId,
        replica: ReplicaId,
        mut reason: String,
        change: &mut Change,
    ) -> Result<Answer, Refusal> {
        let mut end = reason.len().min(MAX_REASON);
        while !reason.is_char_boundary(end) {
            end -= 1;
        }
        reason.truncate(end);
        let (_, found) = self.replica_of(node, replica)?;
        if !found.ready {
            change.set(&mut found.failure, Some(reason));
        }
        Ok(Answer::Done)
    }

    pub(super) fn replica_deleted(
        &mut self,
        node: NodeId,
        replica: ReplicaId,
        change: &mut Change,
    ) -> Result<Answer, Refusal> {
        let (id, _) = self.replica_of(node, replica)?;
        let volume = self.volume_mut(id)?;
        let is_retired = volume.mirrors.iter().flat_map(|m| &m.healing.retired).any(|found| found.id == replica);
        if volume.state != VolumeState::Deleting && !is_retired {
            return Err(Refusal::WrongState {
                kind: ObjectKind::Volume,
                name: volume.name.clone(),
                state: volume.state.to_string(),
            });
        }
        self.drop_tombstones(|found| found.id == replica, change);
        Ok(Answer::Done)
    }

    fn replica_of(&mut self, node: NodeId, replica: ReplicaId) -> Result<(VolumeId, &mut ReplicaInfo), Refusal> {
        let volumes = self.volumes.values_mut();
        volumes
            .flat_map(|volume| volume.mirrors.iter_mut().map(|mirror| (volume.id, mirror)))
            .flat_map(|(id, MirrorInfo { replicas, healing, .. })| {
                let placed = replicas.iter_mut().chain(&mut healing.incoming).chain(&mut healing.retired);
                placed.map(move |replica| (id, replica))
            })
            .find(|(_, found)| found.id == replica && found.node == node)
            .ok_or(Refusal::not_found(ObjectKind::Replica, replica))
    }

    pub(super) fn volume_mut(&mut self, id: VolumeId) -> Result<&mut VolumeInfo, Refusal> {
        self.volumes.get_mut(&id).ok_or(Refusal::not_found(ObjectKind::Volume, id))
    }

    /// The volume, unless its user has deleted it.
    pub(super) fn live_volume(&self, id: VolumeId) -> Result<&VolumeInfo, Refusal> {
        let volume = self.kept_volume(id)?;
        if volume.snapshots.hidden {
            let state = "deleted, and stays only for its clones".into();
            return Err(Refusal::WrongState { kind: ObjectKind::Volume, name: volume.name.clone(), state });
        }
        Ok(volume)
    }

    /// The volume, unless it is a tombstone. A hidden volume is still repaired and moved.
    pub(super) fn kept_volume(&self, id: VolumeId) -> Result<&VolumeInfo, Refusal> {
        let volume = self.volumes.get(&id).ok_or(Refusal::not_found(ObjectKind::Volume, id))?;
        if volume.state == VolumeState::Deleting {
            return Err(Refusal::WrongState {
                kind: ObjectKind::Volume,
                name: volume.name.clone(),
                state: volume.state.to_string(),
            });
        }
        Ok(volume)
    }
}
