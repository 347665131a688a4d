use proto_base::id::ClusterId;
use proto_cluster::cluster::SessionState;

use super::*;

fn id(n: u128) -> VolumeId {
    VolumeId(uuid::Uuid::from_u128(n))
}

fn volume(n: u128, export: Option<&str>) -> VolumeInfo {
    VolumeInfo {
        id: id(n),
        name: n.to_string(),
        size: 1 << 20,
        replicas: 1,
        chunk_size: 1 << 20,
        min_in_sync: 1,
        write_cache: true,
        state: VolumeState::Ready,
        mirrors: Vec::new(),
        export: export.map(str::to_owned),
        session: VolumeSession {
            epoch: Epoch(0),
            state: SessionState::Never,
            settled: true,
            remote_lease_ms: None,
        },
        recover_unix_ms: None,
        resync_limit: None,
        resize: Default::default(),
        options: Default::default(),
        created_unix_ms: 0,
        access: Default::default(),
        healing: Default::default(),
        snapshots: Default::default(),
        lifecycle: Default::default(),
    }
}

#[test]
fn forced_recovery_applies_only_to_its_own_session() {
    let seen = |epoch, asked| {
        let session = VolumeSession {
            epoch: Epoch(epoch),
            ..volume(1, None).session
        };
        VolumeInfo {
            session,
            recover_unix_ms: asked,
            ..volume(1, None)
        }
    };
    let mut recovery = Recovery::of(Epoch(2));
    assert!(
        !recovery.is_new(Some(&seen(1, Some(5)))),
        "the request was for the previous session"
    );
    assert!(!recovery.is_new(Some(&seen(2, None))) && !recovery.is_new(None));
    assert!(recovery.is_new(Some(&seen(2, Some(6)))));
    assert!(
        !recovery.is_new(Some(&seen(2, Some(6)))),
        "it was already forwarded"
    );
    assert!(recovery.is_new(Some(&seen(2, Some(7)))));
}

fn view(volumes: Vec<VolumeInfo>) -> ClusterView {
    ClusterView {
        id: ClusterId::default(),
        name: "c".into(),
        revision: 1,
        feature_level: Default::default(),
        stale: false,
        members: Vec::new(),
        pools: Vec::new(),
        gateways: Vec::new(),
        volumes,
        ..Default::default()
    }
}

#[test]
fn verify_does_not_open_a_volume_exported_by_another_gateway() {
    let view = view(vec![
        volume(1, Some("a")),
        volume(2, Some("b")),
        volume(3, None),
        volume(4, None),
    ]);
    let wanted = wants(&view, "a", |volume| volume != id(4));
    assert_eq!(
        wanted,
        BTreeMap::from([(id(1), Want::Export), (id(3), Want::Open)])
    );
}

#[test]
fn hidden_volume_is_never_offered() {
    let mut hidden = volume(1, Some("a"));
    hidden.lifecycle.hidden = true;
    assert_eq!(
        wants(&view(vec![hidden]), "a", |_| false),
        BTreeMap::from([(id(1), Want::Open)])
    );
}

#[test]
fn origin_chain_is_complete_or_empty() {
    let clone_of = |n, origin: u128| {
        let mut clone = volume(n, None);
        let layer = proto_base::id::Generation(origin as u32);
        clone.snapshots.origin = Some(proto_base::catalogue::Origin {
            volume: id(origin),
            layer,
            size: 4096,
            flatten: false,
        });
        clone
    };
    let mut volumes = vec![volume(1, None), clone_of(2, 1), clone_of(3, 2)];
    let chain = |volumes: &[VolumeInfo]| -> Vec<_> {
        let sources = origin_sources(&view(volumes.to_vec()), id(3));
        sources
            .iter()
            .map(|source| (source.volume, source.layer.0, source.damaged))
            .collect()
    };
    assert_eq!(chain(&volumes), [(id(2), 2, false), (id(1), 1, false)]);
    assert_eq!(chain(&volumes[1..]), []);
    volumes[1].snapshots.origin_damaged = true;
    assert_eq!(
        chain(&volumes[1..]),
        [(id(2), 2, false), (id(1), 1, true)],
        "reads must fail instead of waiting"
    );
}

#[test]
fn session_is_superseded_when_replaced_or_closed() {
    let session = |epoch, state| VolumeSession {
        epoch: Epoch(epoch),
        state,
        settled: true,
        remote_lease_ms: None,
    };
    let open = |gateway: &str| SessionState::Open {
        gateway: gateway.into(),
    };
    let closed = SessionState::Closed {
        gateway: "a".into(),
        clean: false,
    };
    assert!(
        !is_superseded(Some(&session(2, open("a"))), Epoch(2)),
        "a take-over may be in progress"
    );
    for current in [None, Some(session(3, open("b"))), Some(session(2, closed))] {
        assert!(is_superseded(current.as_ref(), Epoch(2)), "{current:?}");
    }
}

#[test]
fn lease_expires_early_for_its_holder_and_late_for_its_successor() {
    // Clock rates differ by at most 1 %.
    assert_eq!(lease_until(100, 6_000), 100 + 5_940);
    assert_eq!(old_lease_until(100, 6_000), 100 + 6_060);
}

#[test]
fn new_epoch_must_exceed_every_epoch_known_to_a_replica() {
    assert!(is_forgotten(Epoch(3), Epoch(4)));
    assert!(
        is_forgotten(Epoch(4), Epoch(4)),
        "the epoch was issued before"
    );
    assert!(!is_forgotten(Epoch(5), Epoch(4)));
}

#[test]
fn forgotten_proposal_result_is_inferred_from_the_metadata() {
    let replica = |n: u128| ReplicaId(uuid::Uuid::from_u128(n));
    let mirror = MirrorId(uuid::Uuid::from_u128(7));
    // Session 4 has proposed 1 and 2 in place of version 5.
    let decided = |epoch: u64, version: u64, members: &[u128]| {
        let members: Vec<ReplicaId> = members.iter().map(|n| replica(*n)).collect();
        let in_sync = InSyncSet {
            version: SetVersion(version),
            members,
            awaited: Vec::new(),
        };
        let found = proto_cluster::cluster::MirrorInfo {
            id: mirror,
            size: 1 << 20,
            replicas: Vec::new(),
            in_sync,
            healing: Default::default(),
        };
        let known = VolumeInfo {
            session: VolumeSession {
                epoch: Epoch(epoch),
                ..volume(1, None).session
            },
            mirrors: vec![found],
            ..volume(1, None)
        };
        decided_before(
            &view(vec![known]),
            id(1),
            mirror,
            Epoch(4),
            &[replica(1), replica(2)],
            SetVersion(5),
        )
    };
    assert_eq!(
        decided(4, 6, &[1, 2]),
        Some(SetDecision::Committed(SetVersion(6)))
    );
    for (version, members) in [(5, &[1, 2, 3][..]), (6, &[1, 3][..]), (7, &[1, 2][..])] {
        let found = decided(4, version, members);
        assert!(
            matches!(found, Some(SetDecision::Refused { .. })),
            "{version} {members:?}: {found:?}"
        );
    }
    assert_eq!(decided(5, 6, &[1, 2]), Some(SetDecision::Superseded));
}

#[test]
fn gateway_closes_a_borrowed_volume_and_does_not_offer_an_incomplete_one() {
    let mut volumes: Vec<_> = (1..=2).map(|n| volume(n, Some("a"))).collect();
    volumes[0].lifecycle.claim = Some("copy@host".into());
    volumes[1].lifecycle.import_incomplete = true;
    assert_eq!(
        wants(&view(volumes), "a", |_| true),
        BTreeMap::from([(id(2), Want::Open)])
    );
}

#[test]
fn maintenance_session_that_a_rollback_has_ended_is_not_offered() {
    use proto_cluster::cluster::{PreviousSession, SessionState};
    let mut volume = volume(1, Some("a"));
    volume.session.epoch = Epoch(3);
    volume.session.state = SessionState::Open {
        gateway: "a".into(),
    };
    let previous = PreviousSession::Unclean;
    let opened = OpenedSession {
        epoch: Epoch(3),
        volume: volume.clone(),
        old_lease_ms: 0,
        previous,
        revision: 5,
    };
    let limit = |volume| {
        limit_to_session(
            Want::Export,
            &opened,
            &ClusterView {
                revision: 6,
                ..view(vec![volume])
            },
        )
    };
    assert_eq!(limit(volume.clone()), Want::Export);
    volume.session.state = SessionState::Closed {
        gateway: "a".into(),
        clean: false,
    };
    assert_eq!(limit(volume), Want::Nothing);
}

#[test]
fn view_from_before_an_import_does_not_offer_the_incomplete_volume() {
    let whole = volume(1, Some("a"));
    let mut incomplete = volume(1, Some("a"));
    incomplete.lifecycle.import_incomplete = true;
    let previous = proto_cluster::cluster::PreviousSession::Unclean;
    let opened = OpenedSession {
        epoch: Epoch(3),
        volume: incomplete,
        old_lease_ms: 0,
        previous,
        revision: 5,
    };
    let limit = |revision| {
        limit_to_session(
            Want::Export,
            &opened,
            &ClusterView {
                revision,
                ..view(vec![whole.clone()])
            },
        )
    };
    assert_eq!([4, 6].map(limit), [Want::Open, Want::Export]);
}
