//! The trash gives way to rebuilds, drains and resizes.

use proto_placement::growth::{IfFull, trash_in_way};
use proto_placement::jobs::{accept, despite_trash};

use super::*;

/// A thick pool whose report leaves out the extents that snapshot areas take.
fn thick(node: u64, capacity: u64) -> Pool {
    let detail = PoolDetail {
        extent_bytes: 4 * MIB,
        ..PoolDetail::default()
    };
    Pool {
        detail: Some(detail),
        ..pool(node, "a", capacity)
    }
}

/// `tank` is on nodes 1 and 2. A volume in the trash has a replica on each of the three nodes, and
/// `layers` frozen layers.
fn with_entry(layers: u32) -> (Rig, ClusterView, [VolumeId; 2]) {
    let mut rig = Rig::new(3);
    for node in 1..=3 {
        rig.ok(Command::ReportPools {
            node: NodeId(node),
            pools: vec![pool(node, "a", 64 * MIB)],
        });
    }
    let ids = [rig.create("tank", 1, 2, 2), rig.create("old", 1, 3, 3)];
    rig.run(2);
    let mut view = rig.view();
    view.pools = vec![thick(1, 64 * MIB), thick(2, 64 * MIB), thick(3, 1)];
    let old = view
        .volumes
        .iter_mut()
        .find(|volume| volume.id == ids[1])
        .unwrap();
    let entry = TrashEntry {
        name: "old".into(),
        sequence: 1,
        deleted_unix_ms: 0,
        keep_ms: 1,
        until_clock_ms: 1,
    };
    old.lifecycle.trash = Some(Box::new(entry));
    old.lifecycle.hidden = true;
    old.lifecycle.reclaimable = true;
    old.snapshots.layers = layers;
    (rig, view, ids)
}

#[test]
fn new_replica_takes_the_room_of_snapshot_areas_in_the_trash() {
    for layers in [0, 1] {
        let (rig, mut view, [tank, old]) = with_entry(layers);
        assert!(rig.scheduler.trash_in_way(&rig.cluster(&view)).is_empty());
        view.volumes
            .iter_mut()
            .find(|volume| volume.id == tank)
            .unwrap()
            .replicas = 3;
        let expected = if layers > 0 { vec![old] } else { Vec::new() };
        assert_eq!(rig.scheduler.trash_in_way(&rig.cluster(&view)), expected);
    }
}

#[test]
fn resize_takes_the_room_of_snapshot_areas_only_if_that_can_suffice() {
    let (rig, view, [tank, old]) = with_entry(1);
    let tank = view.volume(tank).unwrap();
    let in_way = |size| trash_in_way(&rig.cluster(&view), tank, size, IfFull::Move);
    assert!(in_way(2 * MIB).is_empty());
    assert_eq!(in_way(128 * MIB), [old]);
    assert!(in_way(1024 * MIB).is_empty());
}

#[test]
fn move_for_a_resize_takes_the_room_of_snapshot_areas_only_as_a_last_resort() {
    let (rig, mut view, [tank, old]) = with_entry(1);
    view.feature_level = FeatureLevel::RESIZE_MOVES;
    view.pools = vec![pool(1, "a", 64 * MIB), thick(2, 512 * MIB), thick(3, 1)];
    let in_way = |view: &ClusterView, if_full| {
        trash_in_way(
            &rig.cluster(view),
            view.volume(tank).unwrap(),
            128 * MIB,
            if_full,
        )
    };
    assert_eq!(in_way(&view, IfFull::Move), [old]);
    assert!(in_way(&view, IfFull::Refuse).is_empty());
    view.pools.insert(1, pool(1, "b", 128 * MIB));
    assert!(in_way(&view, IfFull::Move).is_empty());
}

#[test]
fn drain_is_accepted_if_only_the_trash_holds_its_room() {
    let drain = Goal::Drain {
        from: Place {
            node: NodeId(1),
            pool: None,
        },
        to: None,
    };
    let accept = |rig: &Rig, view: &ClusterView| {
        despite_trash(&rig.cluster(view), |cluster| {
            accept(cluster, vec![drain.clone()])
        })
    };
    let (rig, view, _) = with_entry(0);
    assert_eq!(
        accept(&rig, &view).unwrap_err().explain().code,
        RefusalCode::NoTarget
    );

    let (rig, mut view, [_, old]) = with_entry(1);
    view.healing.jobs = accept(&rig, &view).unwrap();
    assert_eq!(rig.scheduler.trash_in_way(&rig.cluster(&view)), [old]);
}
