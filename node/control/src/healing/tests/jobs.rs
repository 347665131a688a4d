use proto_placement::{jobs, rebalance};

use super::*;

#[test]
fn a_cluster_grows_balances_and_shrinks() {
    let mut rig = Rig::new(5);
    rig.create("tank", 5, 3, 3);
    rig.create("vat", 5, 3, 3);
    assert_eq!(
        rebalance::plan(&rig.view(), 99)
            .iter()
            .filter(|it| it.from.node != it.to.0)
            .count(),
        12
    );
    rig.start(Goal::Rebalance).unwrap();
    rig.run(80);
    assert_eq!(
        (rig.counts(), rig.view().healing.jobs),
        (vec![6; 5], Vec::new())
    );
    rig.start(drain(4)).unwrap();
    rig.start(drain(5)).unwrap();
    rig.run(80);
    assert_eq!(rig.counts(), [10, 10, 10, 0, 0]);
    assert!(
        rooms(&rig.view())[&NodeId(4)]
            .values()
            .all(|room| room.bytes == 0),
        "a drained node stays empty"
    );
}

#[test]
fn a_cancelled_job_leaves_the_old_replicas_and_frees_the_new_ones() {
    for seconds in 1..4 {
        let mut rig = Rig::new(4);
        rig.create("tank", 3, 3, 3);
        let before = rig.mirrors();
        rig.copies_finish = false;
        rig.start(drain(1)).unwrap();
        rig.run(seconds);
        rig.heal(HealingCommand::EndJobs(vec![drain(1)]));
        rig.run(6);
        assert!(
            rig.mirrors()
                .iter()
                .zip(&before)
                .all(|(is, was)| is.placed().eq(&was.replicas))
        );
    }
}

#[test]
fn a_drained_pool_moves_within_its_node_and_a_replaced_node_to_its_successor() {
    let mut rig = Rig::new(5);
    rig.create("tank", 4, 3, 3);
    rig.start(Goal::Drain {
        from: place(1, Some("a")),
        to: None,
    })
    .unwrap();
    rig.start(Goal::Drain {
        from: place(2, None),
        to: Some(NodeId(5)),
    })
    .unwrap();
    rig.run(60);
    assert_eq!(rig.counts(), [4, 0, 4, 0, 4]);
    assert!(
        rig.mirrors()
            .iter()
            .flat_map(|m| &m.replicas)
            .all(|r| r.node != NodeId(1) || r.pool == "b")
    );
}

#[test]
fn a_drained_replica_stays_while_another_is_absent_and_the_drain_resumes_once_that_is_rebuilt() {
    let mut rig = Rig::new(5);
    rig.create("tank", 1, 3, 3);
    rig.rebuild_after(20);
    rig.down.insert(NodeId(2));
    rig.start(drain(1)).unwrap();
    rig.run(15);
    assert_eq!(
        (rig.counts(), rig.mirrors()[0].in_sync.members.len()),
        (vec![1, 1, 1, 1, 0], 3)
    );
    rig.run(20);
    assert_eq!(rig.counts(), [0, 0, 1, 1, 1]);
}

#[test]
fn two_replicas_do_not_stay_on_one_node() {
    let mut rig = Rig::new(3);
    let volume = rig.create("tank", 1, 2, 2);
    let goal = Goal::Drain {
        from: place(1, Some("a")),
        to: None,
    };
    rig.copies_finish = false;
    rig.start(goal.clone()).unwrap();
    rig.run(2);
    rig.heal(HealingCommand::EndJobs(vec![goal]));
    rig.heal(HealingCommand::SetRedundancy {
        volume,
        replicas: Some(3),
        min_in_sync: None,
    });
    rig.copies_finish = true;
    rig.run(10);
    assert_eq!(rig.counts(), [1, 1, 1]);
}

#[test]
fn second_replica_on_a_node_is_replaced_if_writes_need_it() {
    let mut rig = Rig::new(3);
    let volume = rig.create("tank", 1, 2, 2);
    rig.heal(HealingCommand::SetRedundancy {
        volume,
        replicas: None,
        min_in_sync: Some(2),
    });
    let goal = Goal::Drain {
        from: place(1, Some("a")),
        to: None,
    };
    rig.copies_finish = false;
    rig.start(goal.clone()).unwrap();
    rig.run(2);
    rig.copies_finish = true;
    rig.down = [NodeId(2)].into();
    rig.run_gateway(&rig.volume(volume));
    let mirror = rig.mirrors().remove(0);
    rig.heal(HealingCommand::EndJobs(vec![goal]));
    rig.heal(HealingCommand::EndChange {
        volume,
        mirror: mirror.id,
        change: mirror.healing.change.unwrap(),
    });
    rig.run(20);
    assert_eq!(rig.counts(), [1, 0, 1]);
}

#[test]
fn an_impossible_job_is_refused_with_the_reason() {
    let mut rig = Rig::new(6);
    let volume = rig.create("tank", 1, 3, 3);
    let replica = rig.volume(volume).mirrors[0].replicas[0].id;
    rig.down = [NodeId(4), NodeId(5)].into();
    rig.heal(HealingCommand::SetMaintenance {
        node: NodeId(6),
        on: true,
    });
    let to = |node, pool| Goal::Move {
        replica,
        to: place(node, pool),
    };
    for (goal, reason) in [
        (drain(1), "needs another running node"),
        (drain(9), "there is no member 9"),
        (
            Goal::Drain {
                from: place(1, Some("z")),
                to: None,
            },
            "there is no pool z on node-1",
        ),
        (
            Goal::Drain {
                from: place(1, None),
                to: Some(NodeId(1)),
            },
            "cannot replace itself",
        ),
        (to(2, None), "already has a replica on node-2"),
        (to(1, Some("a")), "is in pool a of node-1"),
        (to(4, None), "node-4: is down"),
        (to(6, None), "node-6: is in maintenance"),
    ] {
        let refusal = rig.start(goal).unwrap_err();
        assert!(refusal.contains(reason), "{refusal}");
    }
    let mut rig = Rig::new(6);
    rig.create("tank", 1, 5, 5);
    assert!(
        rig.start(drain(1))
            .unwrap_err()
            .contains("set-volume tank --replicas 4")
    );
}

#[test]
fn the_replica_count_rises_and_falls_and_other_settings_stay() {
    let mut rig = Rig::new(4);
    let volume = rig.create("tank", 2, 2, 4);
    let set = |replicas, min_in_sync| HealingCommand::SetRedundancy {
        volume,
        replicas,
        min_in_sync,
    };
    assert!(
        rig.refused(set(Some(3), Some(3)))
            .to_string()
            .contains("would stop writes")
    );
    assert!(jobs::check_redundancy(&rig.cluster(&rig.view()), volume, Some(5)).is_err());
    rig.heal(set(None, Some(2)));
    rig.heal(set(Some(4), None));
    rig.run(12);
    assert_eq!(
        (rig.counts(), rig.volume(volume).min_in_sync),
        (vec![2; 4], 2)
    );
    assert!(
        rig.refused(set(Some(1), None))
            .to_string()
            .starts_with("min-in-sync")
    );
    rig.down.insert(NodeId(2));
    rig.heal(set(Some(3), None));
    rig.run(6);
    assert_eq!(
        rig.counts(),
        [2, 0, 2, 2],
        "the absent replicas leave first"
    );
}

#[test]
fn mirrors_spread_over_zones_when_created_and_when_rebalanced() {
    let mut rig = Rig::new(5);
    rig.create("early", 2, 3, 3);
    for (node, zone) in [(1, "x"), (2, "x"), (3, "x"), (4, "y"), (5, "z")] {
        rig.heal(HealingCommand::SetZone {
            node: NodeId(node),
            zone: Some(zone.into()),
        });
    }
    let late = rig.create("late", 3, 3, 5);
    let spans = |m: &MirrorInfo| {
        m.replicas
            .iter()
            .filter(|replica| replica.node.0 <= 3)
            .count()
            == 1
    };
    assert!(rig.volume(late).mirrors.iter().all(spans));
    rig.start(Goal::Rebalance).unwrap();
    rig.run(60);
    assert!(rig.mirrors().iter().all(spans) && rig.view().healing.jobs.is_empty());
}

#[test]
fn a_maintenance_is_dated_once_from_level_7() {
    let mut rig = Rig::new(3);
    let node = NodeId(1);
    let date_at = |rig: &mut Rig, now_ms| {
        rig.now_ms = now_ms;
        let mut commands = Vec::new();
        crate::healing::date_maintenance(&rig.cluster(&rig.view()), &mut commands);
        for command in commands {
            rig.heal(command);
        }
        rig.view().healing.maintenance_since_unix_ms.remove(&node)
    };
    rig.heal(HealingCommand::SetMaintenance { node, on: true });
    assert_eq!(date_at(&mut rig, 1_000), None);
    rig.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::MAINTENANCE_DATES,
    });
    assert_eq!(date_at(&mut rig, 2_000), Some(2_000));
    assert_eq!(date_at(&mut rig, 3_000), Some(2_000));
}
