use node_metadata::state::membership::MembershipCommand;
use proto_cluster::network::{BrokenLink, LinkFault, Port};

use super::*;
use crate::healing::scheduler::{MAX_PER_NODE, MAX_PER_POOL};

/// Four nodes, of which the first three hold a volume of three mirrors. Rebuilds start after 10 s.
fn rig() -> Rig {
    let mut rig = Rig::new(4);
    rig.create("tank", 3, 3, 3);
    rig.rebuild_after(10);
    rig
}

#[test]
fn a_dead_node_is_rebuilt_after_the_set_time_and_its_space_is_freed_when_it_returns() {
    let mut rig = rig();
    rig.down.insert(NodeId(1));
    rig.run(10);
    assert_eq!(rig.changes(), 0);
    rig.run(15);
    assert_eq!(rig.counts(), [0, 3, 3, 3]);
    assert!(
        rig.mirrors()
            .iter()
            .all(|mirror| mirror.healing.retired.len() == 1)
    );
    rig.down.clear();
    rig.run(1);
    assert!(
        rig.mirrors()
            .iter()
            .all(|mirror| mirror.healing == MirrorHealing::default())
    );
}

#[test]
fn a_node_that_returns_before_its_replacement_is_in_sync_keeps_its_replicas() {
    let mut rig = rig();
    rig.down = [NodeId(1)].into();
    rig.copies_finish = false;
    rig.run(13);
    assert!(rig.changes() > 0);
    rig.down = [NodeId(4)].into();
    rig.copies_finish = true;
    rig.run(6);
    assert_eq!((rig.counts(), rig.changes()), (vec![3, 3, 3, 0], 0));
}

#[test]
fn maintenance_and_never_hold_rebuilds() {
    let mut rig = rig();
    rig.heal(HealingCommand::SetMaintenance {
        node: NodeId(1),
        on: true,
    });
    rig.down.insert(NodeId(1));
    rig.run(30);
    rig.heal(HealingCommand::SetMaintenance {
        node: NodeId(1),
        on: false,
    });
    rig.run(5);
    assert_eq!(
        rig.changes(),
        0,
        "the time counts from the end of the maintenance"
    );
    rig.rebuild_after(0);
    rig.run(30);
    assert_eq!((rig.counts(), rig.changes()), (vec![3, 3, 3, 0], 0));
}

#[test]
fn no_rebuild_starts_while_many_nodes_are_down_unless_one_is_drained() {
    let mut rig = rig();
    rig.down = [NodeId(1), NodeId(2)].into();
    rig.run(60);
    assert_eq!(rig.counts(), [3, 3, 3, 0]);
    rig.start(drain(1)).unwrap();
    rig.run(20);
    assert_eq!(rig.counts(), [0, 3, 3, 3]);
}

#[test]
fn mirrors_with_the_fewest_copies_go_first_within_the_limits() {
    let mut rig = Rig::new(4);
    let safer = rig.create("safer", 8, 3, 3);
    let weaker = rig.create("weaker", 1, 2, 2);
    rig.rebuild_after(1);
    rig.down = [NodeId(1)].into();
    rig.copies_finish = false;
    rig.run(10);
    assert!(rig.volume(weaker).mirrors[0].healing.change.is_some());
    assert!(
        (2..=MAX_PER_NODE).contains(&rig.changes()),
        "{} changes",
        rig.changes()
    );
    let added: Vec<_> = rig
        .volume(safer)
        .mirrors
        .iter()
        .filter_map(|m| Some(m.added()?.pool.clone()))
        .collect();
    assert!(
        added.iter().filter(|pool| *pool == "a").count() <= MAX_PER_POOL,
        "{added:?}"
    );
}

#[test]
fn a_provisioners_slow_copies_delay_no_other_rebuild() {
    use node_metadata::state::api_tokens::ApiTokenCommand;

    let mut rig = Rig::new(4);
    let slow = rig.create("slow", 8, 2, 2);
    let other = rig.create("other", 1, 3, 3);
    rig.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::API_TOKENS,
    });
    let role = ApiRole::Provisioner;
    let spec = ApiTokenSpec {
        name: "ci".into(),
        role,
        quota_bytes: None,
        ttl_ms: None,
        replace: false,
    };
    for request in [
        ApiTokenRequest::Create {
            spec,
            hash: "a".repeat(64),
            limits: Vec::new(),
        },
        ApiTokenRequest::Give {
            volume: slow,
            name: Some("ci".into()),
        },
    ] {
        rig.ok(Command::ApiTokens(ApiTokenCommand::Change {
            request,
            unix_ms: 1,
        }));
    }
    rig.rebuild_after(1);
    rig.down = [NodeId(1)].into();
    rig.copies_finish = false;
    rig.run(10);
    assert!(
        rig.volume(slow)
            .mirrors
            .iter()
            .any(|mirror| mirror.healing.change.is_none()),
        "it is at its own limit"
    );
    assert!(rig.volume(other).mirrors[0].healing.change.is_some());
}

#[test]
fn a_replacement_whose_node_dies_is_made_again_elsewhere() {
    let mut rig = Rig::new(7);
    let volume = rig.create("tank", 1, 3, 3);
    rig.rebuild_after(1);
    rig.down = [NodeId(1)].into();
    rig.copies_finish = false;
    rig.run(5);
    let first = rig.volume(volume).mirrors[0].added().unwrap().node;
    rig.down.insert(first);
    rig.copies_finish = true;
    rig.run(30);
    let mirror = &rig.volume(volume).mirrors[0];
    assert_eq!(
        (mirror.replicas.len(), mirror.in_sync.members.len()),
        (3, 3)
    );
}

#[test]
fn a_mirror_of_five_drops_its_lost_replica_to_make_room() {
    let mut rig = Rig::new(6);
    rig.create("tank", 1, 5, 5);
    rig.rebuild_after(1);
    rig.down.insert(NodeId(2));
    rig.run(12);
    assert_eq!(rig.counts(), [1, 0, 1, 1, 1, 1]);
}

#[test]
fn r8_the_last_in_sync_replica_is_never_replaced() {
    let mut rig = Rig::new(3);
    rig.create("tank", 1, 1, 1);
    rig.rebuild_after(1);
    rig.down.insert(NodeId(1));
    rig.start(drain(1)).unwrap();
    rig.run(30);
    assert_eq!((rig.counts(), rig.changes()), (vec![1, 0, 0], 0));
}

#[test]
fn replicas_of_a_removed_node_leave_even_without_a_replacement() {
    let mut rig = Rig::new(3);
    rig.create("tank", 2, 3, 3);
    rig.down.insert(NodeId(3));
    rig.ok(Command::Membership(MembershipCommand::Remove {
        node: NodeId(3),
        force: true,
    }));
    rig.machine.force_voters(&[NodeId(1), NodeId(2)]).unwrap();
    rig.run(6);
    assert!(
        rig.mirrors()
            .iter()
            .all(|mirror| mirror.placed().count() == 2),
        "{:?}",
        rig.mirrors()
    );
}

/// A cluster at the level that creates volumes on the nodes that are up.
fn rig_without(nodes: u64, down: &[u64]) -> Rig {
    let mut rig = Rig::new(nodes);
    rig.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::DEGRADED_CREATION,
    });
    rig.down = down.iter().copied().map(NodeId).collect();
    rig
}

/// The command that creates an unexported volume of one mirror in pool `a` of these nodes.
fn creation(spec: &VolumeSpec, id: u128, nodes: &[u64]) -> Command {
    let replica = |node: &u64| PlannedReplica {
        id: ReplicaId(Uuid::from_u128(100 * id + u128::from(*node))),
        node: NodeId(*node),
        pool: "a".into(),
    };
    let replicas = nodes.iter().map(replica).collect();
    let mirrors = vec![PlannedMirror {
        id: MirrorId(Uuid::from_u128(id)),
        size: spec.size,
        replicas,
    }];
    Command::CreateVolume {
        volume: VolumeId(Uuid::from_u128(id)),
        spec: spec.clone(),
        mirrors,
        unix_ms: 0,
    }
}

fn three_replicas(min_in_sync: u32) -> VolumeSpec {
    VolumeSpec {
        size: MIB,
        stripes: 1,
        replicas: 3,
        min_in_sync,
        export: None,
        ..spec()
    }
}

const NEW: VolumeId = VolumeId(Uuid::from_u128(1));

#[test]
fn a_new_volume_starts_without_a_dead_node_which_gets_its_replica_when_it_returns() {
    let mut rig = rig_without(3, &[3]);
    rig.ok(creation(&three_replicas(2), 1, &[1, 2, 3]));
    rig.run(1);
    assert_eq!(
        rig.volume(NEW).state,
        VolumeState::Creating,
        "a new leader may not have heard the node yet"
    );
    rig.run(2);
    assert_eq!(
        (rig.volume(NEW).state, rig.counts()),
        (VolumeState::Ready, vec![1, 1, 0])
    );
    assert_eq!(
        (
            rig.mirrors()[0].in_sync.members.len(),
            rig.mirrors()[0].healing.retired.len()
        ),
        (2, 1)
    );
    rig.down.clear();
    rig.run(10);
    assert_eq!(
        (rig.counts(), rig.mirrors()[0].in_sync.members.len()),
        (vec![1, 1, 1], 3)
    );
    assert_eq!(rig.mirrors()[0].healing, MirrorHealing::default());
}

#[test]
fn a_node_in_maintenance_gets_the_replica_that_a_new_volume_lacks() {
    let mut rig = rig_without(3, &[3]);
    rig.heal(HealingCommand::SetMaintenance {
        node: NodeId(3),
        on: true,
    });
    rig.ok(creation(&three_replicas(1), 1, &[1, 2, 3]));
    rig.run(5);
    assert_eq!((rig.counts(), rig.changes()), (vec![1, 1, 0], 0));
    rig.down.clear();
    rig.run(10);
    assert_eq!(rig.mirrors()[0].in_sync.members.len(), 3);
}

#[test]
fn a_new_volume_waits_for_two_replicas_and_for_its_min_in_sync() {
    for (down, min_in_sync) in [(&[2, 3][..], 1), (&[3][..], 3)] {
        let mut rig = rig_without(3, down);
        rig.ok(creation(&three_replicas(min_in_sync), 1, &[1, 2, 3]));
        rig.run(5);
        assert_eq!(rig.volume(NEW).state, VolumeState::Creating, "{down:?}");
        rig.refused(HealingCommand::StartDegraded { volume: NEW });
    }
}

#[test]
fn a_spare_node_takes_the_uncreated_replica_of_a_dead_node() {
    let mut rig = rig_without(4, &[3]);
    rig.ok(creation(&three_replicas(1), 1, &[1, 2, 3]));
    rig.run(3);
    assert_eq!(
        (rig.counts(), rig.mirrors()[0].in_sync.members.len()),
        (vec![1, 1, 0, 1], 3)
    );
    let mirror = &rig.mirrors()[0];
    let to = PlannedReplica {
        id: ReplicaId(Uuid::from_u128(9)),
        node: NodeId(3),
        pool: "b".into(),
    };
    rig.refused(HealingCommand::Relocate {
        volume: NEW,
        mirror: mirror.id,
        from: mirror.replicas[0].id,
        to,
    });
}

#[test]
fn a_new_volume_needs_every_replica_until_the_upgrade_is_finished() {
    let mut rig = Rig::new(3);
    rig.down.insert(NodeId(3));
    assert!(matches!(
        rig.apply(creation(&three_replicas(1), 1, &[1, 2])),
        Answer::Refused(_)
    ));
    rig.ok(creation(&three_replicas(1), 1, &[1, 2, 3]));
    rig.run(5);
    rig.refused(HealingCommand::StartDegraded { volume: NEW });
    assert_eq!(rig.volume(NEW).state, VolumeState::Creating);
}

#[test]
fn a_deletion_that_waits_for_a_dead_node_holds_neither_the_name_nor_the_space() {
    let mut rig = rig_without(3, &[]);
    for node in 1..=3 {
        rig.ok(Command::ReportPools {
            node: NodeId(node),
            pools: vec![pool(node, "a", MIB)],
        });
    }
    let spec = three_replicas(1);
    let planned = |rig: &Rig| {
        let all = rooms(&rig.view());
        let mut up = rooms(&rig.view());
        up.remove(&NodeId(3));
        let plans = rig
            .machine
            .place_without_absent(&spec, &all, &up, &HealingView::default())?;
        Some(
            plans[0]
                .places
                .iter()
                .map(|(node, _)| node.0)
                .collect::<BTreeSet<u64>>(),
        )
    };
    rig.ok(creation(&spec, 1, &[1, 2, 3]));
    rig.ok(Command::DeleteVolume { volume: NEW });
    assert_eq!(planned(&rig), None, "the running nodes are still full");
    for node in [1, 2] {
        let replica = ReplicaId(Uuid::from_u128(100 + u128::from(node)));
        rig.ok(Command::ReplicaDeleted {
            node: NodeId(node),
            replica,
        });
    }
    assert_eq!(planned(&rig), Some([1, 2].into()));
    assert!(matches!(
        rig.apply(creation(&spec, 2, &[1])),
        Answer::Refused(_)
    ));
    rig.ok(creation(&spec, 2, &[1, 2]));
}

#[test]
fn a_rebuild_avoids_a_node_with_slow_links() {
    let mut rig = Rig::new(5);
    rig.create("tank", 3, 3, 3);
    rig.rebuild_after(10);
    let to_node_4 = |from| BrokenLink {
        from: Principal::Node(NodeId(from)),
        to: Principal::Node(NodeId(4)),
        port: Port::Data,
        fault: LinkFault::Slow,
    };
    rig.network.slow = [2, 3].map(to_node_4).into();
    rig.down.insert(NodeId(1));
    rig.run(25);
    assert_eq!(rig.counts(), [0, 3, 3, 0, 3]);
}
