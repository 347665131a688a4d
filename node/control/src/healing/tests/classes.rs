use node_metadata::state::membership::MembershipCommand;
use proto_cluster::cluster::PoolClass::{Auto, Hdd, Nvme, Ssd};
use proto_placement::{progress, rebalance};

use super::*;

fn assign(node: u64, pool: &str, class: PoolClass) -> Command {
    Command::Membership(MembershipCommand::SetPoolClass(AssignedClass {
        node: NodeId(node),
        pool: pool.into(),
        class,
    }))
}

fn ask_for(volume: VolumeId, class: PoolClass) -> Command {
    Command::ChangeOptions {
        volume,
        change: Box::new(OptionsChange {
            class: Some(class),
            ..Default::default()
        }),
    }
}

/// Each node has the classes of its pools `a` and `b`.
fn rig(nodes: &[[PoolClass; 2]]) -> Rig {
    let mut rig = Rig::new(nodes.len() as u64);
    rig.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::POOL_CLASSES,
    });
    rig.rebuild_after(10);
    for (node, [a, b]) in (1..).zip(nodes) {
        rig.ok(assign(node, "a", *a));
        rig.ok(assign(node, "b", *b));
    }
    rig
}

/// Three mirrors on the first three nodes, which ask for SSDs and have had time to move there.
fn on_ssds(nodes: &[[PoolClass; 2]]) -> (Rig, VolumeId) {
    let mut rig = rig(nodes);
    let volume = rig.create("tank", 3, 3, 3);
    rig.ok(ask_for(volume, Ssd));
    rig.run(60);
    assert_eq!(classes(&rig, volume), [(Ssd, 9)]);
    (rig, volume)
}

fn classes(rig: &Rig, volume: VolumeId) -> Vec<(PoolClass, usize)> {
    rig.view()
        .pool_classes()
        .counts(&rig.volume(volume))
        .into_iter()
        .collect()
}

/// The classes in which the leader places three mirrors of `mib` each.
fn placed(rig: &Rig, class: PoolClass, mib: u64) -> Result<Vec<PoolClass>, String> {
    let options = VolumeOptions {
        class,
        ..Default::default()
    };
    let spec = VolumeSpec {
        size: 3 * mib * MIB,
        stripes: 3,
        replicas: 3,
        options,
        ..spec()
    };
    let view = rig.view();
    let rooms = rig.machine.rooms();
    let plans = rig
        .machine
        .place_by_class(&spec, &rooms, &rooms, &view)
        .map_err(|no| no.to_string())?;
    let classes = view.pool_classes();
    let places = plans.iter().flat_map(|plan| &plan.places);
    let used: BTreeSet<_> = places
        .filter_map(|(node, pool)| classes.get(*node, pool))
        .collect();
    Ok(used.into_iter().collect())
}

#[test]
fn a_new_volume_takes_the_fastest_class_that_fits_and_mixes_only_as_a_last_resort() {
    let even = rig(&[[Ssd, Hdd]; 3]);
    assert_eq!(placed(&even, Auto, 1), Ok(vec![Ssd]));
    assert_eq!(placed(&even, Auto, 30), Ok(vec![Ssd, Hdd]));
    assert_eq!(placed(&rig(&[[Auto, Hdd]; 3]), Auto, 1), Ok(vec![Auto]));
    assert_eq!(
        placed(&rig(&[[Ssd, Hdd], [Ssd, Hdd], [Hdd, Hdd]]), Auto, 1),
        Ok(vec![Hdd])
    );
    assert_eq!(
        placed(&rig(&[[Ssd, Hdd], [Ssd, Hdd], [Nvme, Nvme]]), Auto, 1),
        Ok(vec![Nvme, Ssd])
    );
}

#[test]
fn a_new_volume_gets_the_class_that_it_asks_for_or_is_refused() {
    let rig = rig(&[[Ssd, Hdd], [Ssd, Hdd], [Nvme, Hdd]]);
    assert_eq!(placed(&rig, Hdd, 1), Ok(vec![Hdd]));
    assert!(
        placed(&rig, Hdd, 30)
            .unwrap_err()
            .contains("pool of class hdd has")
    );
    assert!(
        placed(&rig, Ssd, 1)
            .unwrap_err()
            .contains("and there are 2")
    );
}

#[test]
fn an_unknown_pool_or_a_class_without_pools_is_refused_and_changes_nothing() {
    let (mut rig, volume) = on_ssds(&[[Ssd, Hdd]; 3]);
    let before = rig.view();
    for command in [assign(1, "c", Hdd), ask_for(volume, Nvme)] {
        assert!(matches!(rig.apply(command), Answer::Refused(_)));
    }
    assert_eq!(rig.view(), before);
    assert!(
        matches!(Rig::new(1).apply(assign(1, "a", Hdd)), Answer::Refused(_)),
        "below the feature level"
    );
}

#[test]
fn a_change_of_class_moves_every_replica_on_its_own_node() {
    let (mut rig, volume) = on_ssds(&[[Ssd, Hdd]; 4]);
    rig.ok(ask_for(volume, Hdd));
    rig.run(90);
    assert_eq!(
        (classes(&rig, volume), rig.counts(), rig.changes()),
        (vec![(Hdd, 9)], vec![3, 3, 3, 0], 0)
    );
}

#[test]
fn a_rebuild_keeps_the_class_of_a_volume_that_asks_for_none() {
    let (mut rig, volume) = on_ssds(&[[Ssd, Hdd], [Ssd, Hdd], [Ssd, Hdd], [Hdd, Hdd], [Hdd, Ssd]]);
    rig.ok(ask_for(volume, Auto));
    rig.down.insert(NodeId(1));
    rig.run(40);
    assert_eq!(
        (classes(&rig, volume), rig.counts()),
        (vec![(Ssd, 9)], vec![0, 3, 3, 0, 3])
    );
}

#[test]
fn a_rebuild_uses_another_class_instead_of_waiting_and_moves_back_when_there_is_room() {
    let (mut rig, volume) = on_ssds(&[[Ssd, Hdd], [Ssd, Hdd], [Ssd, Hdd], [Hdd, Hdd]]);
    rig.down.insert(NodeId(1));
    rig.run(40);
    assert_eq!(classes(&rig, volume), [(Ssd, 6), (Hdd, 3)]);
    let view = rig.view();
    let left = progress::of_class(
        &ClusterStatus::default(),
        &rig.cluster(&view),
        &rig.volume(volume),
    );
    assert_eq!(left.replicas_left, 3);
    assert_eq!(
        left.waits.as_deref(),
        Some("no running node has room for a replica of class ssd")
    );
    rig.down.clear();
    rig.run(40);
    assert_eq!(classes(&rig, volume), [(Ssd, 9)]);
}

#[test]
fn drains_moves_and_rebalancing_keep_the_class() {
    let (mut rig, volume) = on_ssds(&[[Ssd, Hdd], [Ssd, Hdd], [Ssd, Hdd], [Hdd, Hdd]]);
    assert!(rebalance::plan(&rig.view(), 8).is_empty());
    let pool = Goal::Drain {
        from: place(1, Some("a")),
        to: None,
    };
    let replica = rig.mirrors()[0].replicas[0].id;
    for goal in [
        pool.clone(),
        Goal::Move {
            replica,
            to: place(4, None),
        },
    ] {
        assert!(rig.start(goal).unwrap_err().contains("of class ssd"));
    }
    rig.ok(assign(4, "b", Ssd));
    rig.start(pool).unwrap();
    rig.run(40);
    assert_eq!(
        (classes(&rig, volume), rig.counts()),
        (vec![(Ssd, 9)], vec![0, 3, 3, 3])
    );
}
