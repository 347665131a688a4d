use std::ops::Range;

use proto_base::id::{MirrorId, SetVersion, VolumeId};
use proto_cluster::cluster::{InSyncSet, VolumeSession, VolumeState};
use uuid::Uuid;

use super::*;

const EPOCH: Epoch = Epoch(7);
const REPLACE: TakeOver = TakeOver::Replace(EPOCH);
/// The interval between two rounds of questions.
const ROUND_MS: u64 = 500;

fn replica(node: u64) -> ReplicaId {
    ReplicaId(Uuid::from_u128(node.into()))
}

/// One mirror with an in-sync replica on each of the nodes 1 to `nodes`.
fn volume(nodes: u64) -> VolumeInfo {
    let on = |node| ReplicaInfo {
        id: replica(node),
        node: NodeId(node),
        pool: "p".into(),
        ready: true,
        failure: None,
    };
    let mirror = MirrorInfo {
        id: MirrorId(Uuid::nil()),
        size: 1 << 20,
        replicas: (1..=nodes).map(on).collect(),
        in_sync: InSyncSet {
            version: SetVersion(1),
            members: (1..=nodes).map(replica).collect(),
            awaited: Vec::new(),
        },
        healing: Default::default(),
    };
    let state = SessionState::Open {
        gateway: "owner".into(),
    };
    VolumeInfo {
        id: VolumeId(Uuid::nil()),
        name: "tank".into(),
        size: mirror.size,
        replicas: nodes as u32,
        chunk_size: 1 << 16,
        min_in_sync: 1,
        write_cache: true,
        state: VolumeState::Ready,
        mirrors: vec![mirror],
        export: Some("owner".into()),
        session: VolumeSession {
            epoch: EPOCH,
            state,
            settled: true,
            remote_lease_ms: None,
        },
        recover_unix_ms: None,
        resync_limit: None,
        created_unix_ms: 0,
        access: Default::default(),
        healing: Default::default(),
        resize: Default::default(),
        options: Default::default(),
        snapshots: Default::default(),
        lifecycle: Default::default(),
    }
}

/// A partner whose link was last healthy at time 0.
fn partner() -> Standby {
    let mut standby = Standby::default();
    standby.on_link(
        0,
        Some(LinkState {
            epoch: EPOCH,
            local: false,
            healthy: true,
        }),
    );
    standby
}

/// Nodes 1 to 3 have no connection from the owner, and only the replicas on the `intact` nodes are
/// intact.
fn owner_gone(intact: &[u64]) -> Vec<Observation> {
    let on = |node| {
        intact
            .iter()
            .filter(|it| **it == node)
            .map(|it| replica(*it))
            .collect()
    };
    (1..=3)
        .map(|node| Observation {
            node: NodeId(node),
            silent_ms: None,
            intact: Some(on(node)),
        })
        .collect()
}

/// The first round within `times` that decides to take over.
fn first_take_over(times: Range<u64>, mut round: impl FnMut(u64) -> TakeOver) -> Option<u64> {
    times
        .step_by(ROUND_MS as usize)
        .find(|now| round(*now) == REPLACE)
}

#[test]
fn take_over_is_immediate_only_if_half_of_the_in_sync_replicas_are_intact() {
    let waits = TakeOver::AwaitReplay;
    for (intact, expected) in [
        (&[1, 2, 3][..], REPLACE),
        (&[1, 3], REPLACE),
        (&[2], waits),
        (&[], waits),
    ] {
        assert_eq!(
            partner().on_observations(1, &volume(3), &owner_gone(intact)),
            expected,
            "{intact:?}"
        );
        assert_eq!(
            partner().on_unheard(1, &volume(3), &owner_gone(intact)),
            expected,
            "{intact:?}"
        );
    }
}

#[test]
fn intact_replicas_outside_the_in_sync_set_do_not_count() {
    let mut volume = volume(3);
    volume.mirrors[0].in_sync.members = vec![replica(1)];
    assert_eq!(
        partner().on_observations(1, &volume, &owner_gone(&[2, 3])),
        TakeOver::AwaitReplay
    );
    assert_eq!(
        partner().on_observations(1, &volume, &owner_gone(&[1])),
        REPLACE
    );
}

#[test]
fn volume_without_volatile_writes_needs_no_replay() {
    for volume in [
        VolumeInfo {
            write_cache: false,
            ..volume(3)
        },
        volume(1),
    ] {
        assert_eq!(
            partner().on_observations(1, &volume, &owner_gone(&[])),
            REPLACE
        );
    }
}

#[test]
fn owner_that_most_nodes_hear_is_not_replaced() {
    let mut observations = owner_gone(&[1, 2, 3]);
    observations[0].silent_ms = Some(0);
    observations[1].silent_ms = Some(NODE_SILENT_MS - 1);
    assert_eq!(
        partner().on_observations(1, &volume(3), &observations),
        TakeOver::NotNeeded
    );
    observations[1].silent_ms = Some(NODE_SILENT_MS);
    assert_eq!(
        partner().on_observations(1, &volume(3), &observations),
        REPLACE
    );
}

#[test]
fn grace_period_starts_when_the_last_node_returns() {
    let mut standby = partner();
    let volume = volume(3);
    let restarted = owner_gone(&[]);
    let answering = |now| match now {
        0..20_000 => 0,
        20_000..25_000 => 2,
        _ => 3,
    };
    let at = first_take_over(0..60_000, |now| {
        standby.on_observations(now, &volume, &restarted[..answering(now)])
    });
    assert_eq!(at, Some(25_000 + REPLAY_GRACE_MS));
}

#[test]
fn partner_that_reaches_no_node_waits_for_an_unheard_owner() {
    let mut standby = partner();
    let volume = volume(3);
    let restarted = owner_gone(&[]);
    let answering = |now| if now < 60_000 { 0 } else { 3 };
    let at = first_take_over(0..90_000, |now| {
        standby.on_unheard(now, &volume, &restarted[..answering(now)])
    });
    assert_eq!(at, Some(60_000 + REPLAY_GRACE_MS));
}

#[test]
fn each_sign_of_life_restarts_the_grace_period() {
    type Sign = fn(&mut Standby, u64, &mut [Observation]);
    let signs: [Sign; 3] = [
        |standby, now, _| {
            standby.on_link(
                now,
                Some(LinkState {
                    epoch: EPOCH,
                    local: false,
                    healthy: false,
                }),
            )
        },
        |standby, now, _| standby.on_owner_cut_off(now),
        |_, _, observations| observations[0].silent_ms = Some(0),
    ];
    for sign in signs {
        let mut standby = partner();
        let volume = volume(3);
        let at = first_take_over(0..90_000, |now| {
            let mut observations = owner_gone(&[]);
            if now <= 60_000 {
                sign(&mut standby, now, &mut observations);
            }
            standby.on_observations(now, &volume, &observations)
        });
        assert_eq!(at, Some(60_000 + REPLAY_GRACE_MS));
    }
}

#[test]
fn partner_stays_a_path_while_it_awaits_the_replay() {
    let mut standby = partner();
    let volume = volume(3);
    for now in (0..3 * HOLD_MS).step_by(ROUND_MS as usize) {
        standby.on_owner_cut_off(now);
        assert_eq!(
            standby.on_observations(now, &volume, &owner_gone(&[])),
            TakeOver::AwaitReplay
        );
        assert!(standby.is_path(now));
    }
}

#[test]
fn older_node_counts_as_intact_only_just_after_the_link_failed() {
    let older: Vec<_> = owner_gone(&[])
        .into_iter()
        .map(|it| Observation { intact: None, ..it })
        .collect();
    assert_eq!(
        partner().on_observations(OLD_NODE_TRUST_MS - 1, &volume(3), &older),
        REPLACE
    );
    assert_eq!(
        partner().on_observations(OLD_NODE_TRUST_MS, &volume(3), &older),
        TakeOver::AwaitReplay
    );
}

#[test]
fn a_new_leader_misses_an_owner_sooner_only_if_it_has_never_heard_it() {
    let misses = |heard_unix_ms, now_unix_ms| {
        let status = ClusterStatus {
            leader_since_unix_ms: Some(0),
            now_unix_ms,
            gateways: vec![proto_cluster::cluster::GatewayStatus {
                name: "a".into(),
                heard_unix_ms,
                software: None,
            }],
            ..ClusterStatus::default()
        };
        Standby::leader_misses(&status, "a")
    };
    assert!(!misses(None, 4_000));
    assert!(misses(None, 4_001));
    assert!(!misses(Some(0), LEASE_MS));
    assert!(misses(Some(0), LEASE_MS + 1));
}
