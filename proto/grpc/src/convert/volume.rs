//! Conversion of volumes, mirrors and sessions.

use super::*;

impl TryFrom<pb::Replica> for ReplicaInfo {
    type Error = BadMessage;
    fn try_from(pb: pb::Replica) -> Checked<Self> {
        Ok(Self {
            id: replica_id("replica id", &pb.id)?,
            node: NodeId(pb.node),
            pool: pb.pool,
            ready: pb.ready,
            failure: filled(pb.failure),
        })
    }
}
impl From<ReplicaInfo> for pb::Replica {
    fn from(r: ReplicaInfo) -> Self {
        Self {
            id: r.id.into(),
            node: r.node.0,
            pool: r.pool,
            ready: r.ready,
            failure: r.failure.unwrap_or_default(),
        }
    }
}

impl TryFrom<pb::Mirror> for MirrorInfo {
    type Error = BadMessage;
    fn try_from(pb: pb::Mirror) -> Checked<Self> {
        Ok(Self {
            id: mirror_id("mirror id", &pb.id)?,
            size: pb.size,
            replicas: all(pb.replicas)?,
            in_sync: need("in-sync set", pb.in_sync)?.try_into()?,
            healing: MirrorHealing {
                change: pb.change.map(TryInto::try_into).transpose()?,
                incoming: pb.incoming.map(TryInto::try_into).transpose()?,
                retired: all(pb.retired)?,
            },
        })
    }
}
impl From<MirrorInfo> for pb::Mirror {
    fn from(m: MirrorInfo) -> Self {
        Self {
            id: m.id.into(),
            size: m.size,
            replicas: into_all(m.replicas),
            in_sync: Some(m.in_sync.into()),
            change: m.healing.change.map(Into::into),
            incoming: m.healing.incoming.map(Into::into),
            retired: into_all(m.healing.retired),
        }
    }
}

impl TryFrom<pb::Session> for VolumeSession {
    type Error = BadMessage;
    fn try_from(pb: pb::Session) -> Checked<Self> {
        let wire = pb.state();
        let gateway = pb.gateway;
        let state = match wire {
            pb::SessionState::Never => SessionState::Never,
            pb::SessionState::Open => SessionState::Open { gateway },
            pb::SessionState::ClosedClean => SessionState::Closed {
                gateway,
                clean: true,
            },
            pb::SessionState::ClosedUnclean => SessionState::Closed {
                gateway,
                clean: false,
            },
            pb::SessionState::Unspecified => {
                return Err(BadMessage::new("session state", "is not known"));
            }
        };
        Ok(Self {
            epoch: Epoch(pb.epoch),
            state,
            settled: pb.settled,
            remote_lease_ms: pb.remote_lease_ms,
        })
    }
}
impl From<VolumeSession> for pb::Session {
    fn from(s: VolumeSession) -> Self {
        let (state, gateway) = match s.state {
            SessionState::Never => (pb::SessionState::Never, String::new()),
            SessionState::Open { gateway } => (pb::SessionState::Open, gateway),
            SessionState::Closed {
                gateway,
                clean: true,
            } => (pb::SessionState::ClosedClean, gateway),
            SessionState::Closed {
                gateway,
                clean: false,
            } => (pb::SessionState::ClosedUnclean, gateway),
        };
        Self {
            epoch: s.epoch.0,
            state: state.into(),
            gateway,
            settled: s.settled,
            remote_lease_ms: s.remote_lease_ms,
        }
    }
}

impl TryFrom<pb::Volume> for VolumeInfo {
    type Error = BadMessage;
    fn try_from(pb: pb::Volume) -> Checked<Self> {
        let state = pb.state().try_into()?;
        let mut healing = pb.healing.unwrap_or_default();
        let claim = filled(std::mem::take(&mut healing.claim));
        let (snapshots, lifecycle) =
            snapshots::read_summary(&pb.snapshots)?.split(claim, healing.incomplete);
        Ok(Self {
            id: volume_id("volume id", &pb.id)?,
            name: pb.name,
            size: pb.size,
            replicas: pb.replicas,
            chunk_size: pb.chunk_size,
            min_in_sync: pb.min_in_sync,
            write_cache: pb.write_cache,
            state,
            mirrors: all(pb.mirrors)?,
            export: filled(pb.export),
            session: need("session", pb.session)?.try_into()?,
            recover_unix_ms: present(pb.recover_unix_ms),
            resync_limit: present(pb.resync_limit),
            resize: pb.resize.unwrap_or_default().try_into()?,
            options: optional(pb.options)?,
            snapshots,
            lifecycle,
            created_unix_ms: pb.created_unix_ms,
            access: pb.access.unwrap_or_default().try_into()?,
            healing: healing.into(),
        })
    }
}
impl From<VolumeInfo> for pb::Volume {
    fn from(v: VolumeInfo) -> Self {
        let healing = pb::VolumeHealing {
            claim: v.lifecycle.claim.clone().unwrap_or_default(),
            incomplete: v.lifecycle.import_incomplete,
            ..v.healing.into()
        };
        let mut pb = Self {
            id: v.id.into(),
            name: v.name,
            size: v.size,
            replicas: v.replicas,
            chunk_size: v.chunk_size,
            min_in_sync: v.min_in_sync,
            write_cache: v.write_cache,
            state: 0,
            mirrors: into_all(v.mirrors),
            export: v.export.unwrap_or_default(),
            session: Some(v.session.into()),
            recover_unix_ms: v.recover_unix_ms.unwrap_or(0),
            resync_limit: v.resync_limit.unwrap_or(0),
            resize: (v.resize != VolumeResize::default()).then(|| v.resize.into()),
            options: unless_default(v.options),
            snapshots: snapshots::write_summary(&SnapshotDocument::new(v.snapshots, v.lifecycle)),
            created_unix_ms: v.created_unix_ms,
            access: Some(v.access.into()),
            healing: Some(healing),
        };
        pb.set_state(v.state.into());
        pb
    }
}
