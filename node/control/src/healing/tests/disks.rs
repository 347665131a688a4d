use proto_placement::rebalance;

use super::*;

/// One mirror on the first three of four nodes.
fn rig() -> Rig {
    let mut rig = Rig::new(4);
    rig.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::FINDING_EVIDENCE,
    });
    rig.create("tank", 1, 3, 3);
    rig
}

/// Both pools of the node are on one failing disk.
fn fail_disk(rig: &mut Rig, node: u64) {
    let mut pools = ["a", "b"].map(|name| pool(node, name, 64 * MIB));
    for pool in &mut pools {
        pool.detail.get_or_insert_default().on_failing_disk = true;
    }
    rig.ok(Command::ReportPools {
        node: NodeId(node),
        pools: pools.into(),
    });
}

#[test]
fn a_drain_leaves_its_node_rather_than_stay_on_a_failing_disk() {
    let mut rig = rig();
    fail_disk(&mut rig, 1);
    rig.start(Goal::Drain {
        from: place(1, Some("a")),
        to: None,
    })
    .unwrap();
    rig.run(60);
    assert_eq!(rig.counts(), [0, 1, 1, 1]);
}

#[test]
fn a_rebalance_moves_nothing_to_a_failing_disk() {
    let mut rig = rig();
    rig.create("logs", 3, 3, 3);
    let uses_node_4 = |rig: &Rig| {
        rebalance::plan(&rig.view(), 99)
            .iter()
            .any(|it| it.to.0 == NodeId(4))
    };
    assert!(uses_node_4(&rig));
    fail_disk(&mut rig, 4);
    assert!(!uses_node_4(&rig));
}
