use node_metadata::state::snapshots::{SnapshotCommand, Stamp};
use proto_base::catalogue::Report;

use super::*;

/// The closed volume `tank`, whose snapshot is pending.
fn pending() -> (Rig, VolumeId) {
    let mut rig = Rig::new(3);
    rig.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::SNAPSHOTS,
    });
    let volume = rig.create("tank", 1, 3, 3);
    rig.ok(Command::ExportVolume {
        volume,
        gateway: None,
    });
    rig.ok(Command::CloseSession {
        volume,
        epoch: Epoch(1),
        clean: true,
    });
    let request = SnapshotRequest::Create(SnapshotSpec::new(vec![volume], "a"));
    rig.ok(Command::Snapshots(SnapshotCommand::Change {
        request,
        id: Uuid::nil(),
        now: Stamp::default(),
    }));
    (rig, volume)
}

#[test]
fn closed_volume_has_a_caretaker_until_its_catalogue_is_stored() {
    let (mut rig, volume) = pending();
    for report in [Report::Sealed { version: 1 }, Report::Stored { version: 2 }] {
        rig.run(1);
        assert!(rig.volume(volume).is_in_maintenance());
        rig.ok(Command::Snapshots(SnapshotCommand::Report {
            volume,
            epoch: Epoch(2),
            report,
        }));
    }
    rig.run(1);
    assert_eq!(rig.volume(volume).caretaker(), None);
}

#[test]
fn session_of_a_dead_caretaker_is_replaced_and_closed() {
    let (mut rig, volume) = pending();
    rig.run(1);
    for report in [Report::Sealed { version: 1 }, Report::Stored { version: 2 }] {
        rig.ok(Command::Snapshots(SnapshotCommand::Report {
            volume,
            epoch: Epoch(2),
            report,
        }));
    }
    rig.heal(HealingCommand::SetCaretaker {
        volume,
        caretaker: None,
    });
    // A session that is only closing is not replaced.
    for (wait_ms, caretaker) in [(1_000, None), (12_000, Some("g"))] {
        rig.step_without_renewals(wait_ms);
        assert_eq!(rig.volume(volume).caretaker(), caretaker);
    }
    rig.heal(HealingCommand::OpenForMaintenance {
        volume,
        gateway: "g".into(),
    });
    rig.run(1);
    assert_eq!(rig.volume(volume).session.owner(), None);
}

#[test]
fn gateway_below_level_4_is_no_caretaker_of_a_catalogue() {
    let (mut rig, _) = pending();
    let view = rig.view();
    let cluster = ObservedCluster {
        below_snapshots: ["g".to_owned()].into(),
        ..rig.cluster(&view)
    };
    assert_eq!(rig.scheduler.step(0, &cluster), []);
}

#[test]
fn replica_is_recreated_in_its_own_pool_from_level_4() {
    let mut rig = Rig::new(3);
    let volume = rig.create("tank", 1, 3, 3);
    let old = rig.volume(volume).mirrors[0].replicas[0].clone();
    let goal = Goal::Move {
        replica: old.id,
        to: Place {
            node: old.node,
            pool: Some(old.pool.clone()),
        },
    };
    assert!(rig.start(goal.clone()).is_err());
    rig.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::SNAPSHOTS,
    });
    rig.start(goal).unwrap();
    for _ in 0..10 {
        rig.run(1);
        Metadata::decode(&rig.machine.encode()).unwrap();
    }
    let replicas = rig.volume(volume).mirrors.remove(0).replicas;
    let on_node: Vec<_> = replicas
        .iter()
        .filter(|replica| replica.node == old.node)
        .collect();
    assert!(
        matches!(on_node[..], [new] if new.pool == old.pool && new.id != old.id),
        "{replicas:?}"
    );
}
