//! A status for tests. The tests of `cli_web` include this file too.

use proto_base::id::*;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use uuid::Uuid;

/// A healthy cluster of three nodes with volume `tank`.
pub(crate) fn status() -> ClusterStatus {
    let replica = |n: u128, node| ReplicaInfo {
        id: ReplicaId(Uuid::from_u128(n)),
        node: NodeId(node),
        pool: "pool-1".into(),
        ready: true,
        failure: None,
    };
    let replicas: Vec<ReplicaInfo> = (1..=3).map(|n| replica(n.into(), n)).collect();
    let mirror = MirrorInfo {
        id: MirrorId(Uuid::from_u128(9)),
        healing: Default::default(),
        size: 1 << 30,
        in_sync: InSyncSet {
            version: SetVersion(1),
            members: replicas.iter().map(|r| r.id).collect(),
            awaited: vec![],
        },
        replicas,
    };
    let volume = VolumeInfo {
        id: VolumeId(Uuid::from_u128(7)),
        name: "tank".into(),
        size: 1 << 30,
        replicas: 3,
        chunk_size: 256 << 10,
        min_in_sync: 1,
        write_cache: true,
        state: VolumeState::Ready,
        mirrors: vec![mirror],
        export: Some("gateway-1".into()),
        session: VolumeSession {
            epoch: Epoch(4),
            state: SessionState::Open {
                gateway: "gateway-1".into(),
            },
            settled: true,
            remote_lease_ms: None,
        },
        recover_unix_ms: None,
        resync_limit: None,
        resize: Default::default(),
        options: Default::default(),
        created_unix_ms: 1,
        access: Default::default(),
        snapshots: Default::default(),
        lifecycle: Default::default(),
        healing: Default::default(),
    };
    let member = |id| Member {
        id: NodeId(id),
        name: format!("node-{id}"),
        role: Role::Node,
        control_addr: "127.0.0.1:1".into(),
        data_addr: "127.0.0.1:2".into(),
    };
    let report = |n: u128| ReplicaReport {
        replica: ReplicaId(Uuid::from_u128(n)),
        condition: ReplicaCondition::InSync,
        since_unix_ms: 0,
        regions_todo: 0,
        regions_total: 0,
        bytes_copied: 0,
        bytes_per_second: 0,
        eta_ms: None,
        reason: String::new(),
        code: None,
    };
    ClusterStatus {
        view: ClusterView {
            id: ClusterId(Uuid::from_u128(5)),
            name: "dev".into(),
            revision: 12,
            feature_level: FeatureLevel::SUPPORTED,
            stale: false,
            members: (1..=3).map(member).collect(),
            pools: Vec::new(),
            backups: Backups::default(),
            gateways: vec![GatewayInfo {
                name: "gateway-1".into(),
                control_addr: "127.0.0.1:3".into(),
                portal: "127.0.0.1:4".into(),
                nvme_portal: None,
            }],
            volumes: vec![volume],
            ..Default::default()
        },
        stale: false,
        leader: Some(NodeId(1)),
        leader_since_unix_ms: Some(90_000),
        term: 3,
        applied: 12,
        members: (1..=3)
            .map(|id| MemberStatus {
                id: NodeId(id),
                up: true,
                since_unix_ms: Some(10),
                matched: 12,
                software: None,
            })
            .collect(),
        gateways: vec![GatewayStatus {
            name: "gateway-1".into(),
            heard_unix_ms: Some(99_500),
            software: None,
        }],
        sessions: vec![SessionStatus {
            volume: VolumeId(Uuid::from_u128(7)),
            epoch: Epoch(4),
            heard_unix_ms: 99_500,
            report: SessionReport {
                mirrors: vec![MirrorReport {
                    mirror: MirrorId(Uuid::from_u128(9)),
                    replicas: (1..=3).map(report).collect(),
                    waiting: None,
                    waiting_code: None,
                    set_version: Some(SetVersion(1)),
                    in_flight: 0,
                    dirty_regions: 2,
                    io: MirrorIo::default(),
                }],
                ..SessionReport::default()
            },
        }],
        hosts: Vec::new(),
        builds: Default::default(),
        network: Default::default(),
        answered_by: NodeId(1),
        now_unix_ms: 100_000,
    }
}
