//! The trash, and protected volumes.

use proto_placement::shortage::awaiting_room;

use super::*;

const MIB: u64 = 1 << 20;

/// A cluster whose trash keeps volumes for an hour.
fn with_trash() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::TRASH,
    });
    fixture.ask(SnapshotRequest::Trash(TrashRequest::SetTime {
        keep_ms: HOUR_MS,
    }));
    fixture
}

fn trash(volume: VolumeId) -> SnapshotRequest {
    SnapshotRequest::Trash(TrashRequest::Delete {
        volume,
        with_snapshots: true,
    })
}

fn undelete(volume: VolumeId, name: &str) -> SnapshotRequest {
    SnapshotRequest::Trash(TrashRequest::Undelete {
        volume,
        name: name.into(),
    })
}

fn purge(volume: VolumeId) -> SnapshotRequest {
    SnapshotRequest::Trash(TrashRequest::Purge {
        volumes: vec![volume],
        through: u64::MAX,
        needs_room: false,
    })
}

fn entries(fixture: &Fixture) -> Vec<&str> {
    trash_among(fixture.bench.machine.volumes().values())
        .into_iter()
        .map(|(_, it)| it.name.as_str())
        .collect()
}

fn report_pools(fixture: &mut Fixture, capacity: u64, free: u64) {
    for n in 1..=3 {
        fixture.ok(Command::ReportPools {
            node: NodeId(n),
            pools: vec![Pool {
                free,
                ..pool(n, "p1", capacity)
            }],
        });
    }
}

#[test]
fn undeleted_volume_has_its_snapshots_and_needs_a_free_name() {
    let mut fixture = with_trash();
    fixture.take(VOLUME, "first");
    fixture.ask(trash(VOLUME));
    let successor = fixture.create("tank");
    fixture.refuses(undelete(VOLUME, "TANK"), "already exists");
    fixture.refuses(undelete(successor, "other"), "not in the trash");
    fixture.ask(undelete(VOLUME, "old"));
    let volume = fixture.info(VOLUME);
    assert!(volume.name == "old" && !volume.is_deleted() && !volume.lifecycle.reclaimable);
    assert_eq!(fixture.names(VOLUME), ["first"]);
    fixture.ask(purge(VOLUME));
    assert!(
        !fixture.info(VOLUME).is_deleted(),
        "a late purge spares an undeleted volume"
    );
}

#[test]
fn late_purge_spares_a_volume_that_was_deleted_again() {
    let mut fixture = with_trash();
    fixture.ask(trash(VOLUME));
    let through = fixture.bench.machine.applied();
    fixture.ask(undelete(VOLUME, "tank"));
    fixture.ask(trash(VOLUME));
    fixture.ask(SnapshotRequest::Trash(TrashRequest::Purge {
        volumes: vec![VOLUME],
        through,
        needs_room: false,
    }));
    assert_eq!(entries(&fixture), ["tank"]);
}

fn label(fixture: &mut Fixture, volume: VolumeId, key: &str, value: &str) {
    let labels = LabelsChange {
        set: [(key.to_owned(), value.to_owned())].into(),
        ..Default::default()
    };
    fixture.ok(Command::ChangeOptions {
        volume,
        change: Box::new(OptionsChange {
            labels,
            ..Default::default()
        }),
    });
}

#[test]
fn undeleted_volume_loses_the_mark_of_csi() {
    let mut fixture = with_trash();
    for is_in_trash in [false, true] {
        label(&mut fixture, VOLUME, CSI_DELETED_LABEL, "true");
        if is_in_trash {
            fixture.ask(trash(VOLUME));
        }
        fixture.ask(undelete(VOLUME, "tank"));
        assert!(fixture.info(VOLUME).labels().is_empty());
    }
}

#[test]
fn undeleted_proxmox_disk_leaves_its_name_to_a_successor() {
    let mut fixture = with_trash();
    label(&mut fixture, VOLUME, PROXMOX_DISK_LABEL, "vm-100-disk-0");
    fixture.ask(trash(VOLUME));
    fixture.ask(undelete(VOLUME, "tank"));
    assert_eq!(fixture.info(VOLUME).alias().unwrap(), "vm-100-disk-0");
    fixture.ask(trash(VOLUME));
    let successor = fixture.create("successor");
    label(&mut fixture, successor, PROXMOX_DISK_LABEL, "vm-100-disk-0");
    fixture.ask(undelete(VOLUME, "tank"));
    assert_eq!(
        fixture.info(VOLUME).alias().unwrap(),
        "vm-100-disk-0-00000000"
    );
}

#[test]
fn deletion_is_final_while_the_trash_is_off() {
    let mut fixture = Fixture::new();
    fixture.refuses(trash(VOLUME), "feature level 5");
    fixture.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::TRASH,
    });
    fixture.ask(trash(VOLUME));
    assert_eq!(fixture.info(VOLUME).state, VolumeState::Deleting);
}

#[test]
fn only_the_cluster_clock_expires_an_entry() {
    let mut fixture = with_trash();
    fixture.ask(trash(VOLUME));
    let machine = &fixture.bench.machine;
    assert!(machine.needs_clock());
    assert!(
        machine
            .expired_trash(Stamp {
                unix_ms: u64::MAX,
                clock_ms: HOUR_MS - 1
            })
            .is_empty()
    );
    assert_eq!(
        machine.expired_trash(Stamp {
            unix_ms: 0,
            clock_ms: HOUR_MS
        }),
        [VOLUME]
    );
}

#[test]
fn creation_takes_the_room_of_the_oldest_entry_before_the_nodes_have_freed_it() {
    let mut fixture = with_trash();
    report_pools(&mut fixture, 2 * MIB, 2 * MIB);
    let second = fixture.create("second");
    fixture.ask(trash(second));
    fixture.ask(trash(VOLUME));
    assert_eq!(entries(&fixture), ["second", "tank"]);
    fixture.create("third");
    assert_eq!(entries(&fixture), ["tank"]);
    assert!(fixture.info(second).lifecycle.evicted);
    let view = fixture.bench.machine.view(false);
    assert_eq!(Vec::from_iter(awaiting_room(&view, NodeId(1))), ["p1"]);
    let replica = fixture.info(second).mirrors[0]
        .replicas
        .iter()
        .find(|it| it.node == NodeId(1))
        .unwrap()
        .id;
    fixture.ok(Command::ReplicaDeleted {
        node: NodeId(1),
        replica,
    });
    assert!(awaiting_room(&fixture.bench.machine.view(false), NodeId(1)).is_empty());
}

#[test]
fn filling_pool_takes_entries_only_for_live_volumes_on_nodes_that_are_up() {
    let mut fixture = with_trash();
    fixture.ask(trash(VOLUME));
    report_pools(&mut fixture, 1 << 30, MIB / 2);
    assert!(
        fixture
            .bench
            .machine
            .trash_in_full_pools(&|_| true)
            .is_empty()
    );
    fixture.create("growing");
    assert_eq!(
        fixture.bench.machine.trash_in_full_pools(&|_| true),
        [VOLUME]
    );
    assert!(
        fixture
            .bench
            .machine
            .trash_in_full_pools(&|_| false)
            .is_empty()
    );
}

#[test]
fn origin_in_the_trash_is_charged_for_live_clones_and_outlasts_them() {
    let mut fixture = with_trash();
    fixture.take(VOLUME, "first");
    let clone = fixture.clone_of(at(VOLUME, "first"), "clone");
    fixture.ask(trash(VOLUME));
    assert_eq!(fixture.info(VOLUME).quota_bytes(), MIB);
    fixture.ask(trash(clone));
    assert_eq!(fixture.info(VOLUME).quota_bytes(), 0);
    fixture.ask(purge(clone));
    assert_eq!(entries(&fixture), ["tank"]);
}

#[test]
fn purged_origin_stays_for_a_clone_in_the_trash() {
    let mut fixture = with_trash();
    fixture.take(VOLUME, "first");
    let clone = fixture.clone_of(at(VOLUME, "first"), "clone");
    for request in [
        trash(clone),
        trash(VOLUME),
        purge(VOLUME),
        undelete(clone, "clone"),
    ] {
        fixture.ask(request);
    }
    let origin = fixture.info(VOLUME);
    assert!(
        origin.state == VolumeState::Ready
            && origin.lifecycle.hidden
            && !origin.lifecycle.reclaimable
    );
    assert!(fixture.names(VOLUME).is_empty());
}

#[test]
fn protected_volume_is_neither_deleted_nor_rolled_back() {
    let mut fixture = with_trash();
    let protect = |on| SnapshotRequest::Trash(TrashRequest::Protect { volume: VOLUME, on });
    fixture.ask(protect(true));
    assert!(
        fixture
            .refusal(Command::DeleteVolume { volume: VOLUME })
            .contains("--protect off")
    );
    fixture.take(VOLUME, "first");
    let rollback = SnapshotRequest::Rollback {
        target: at(VOLUME, "first"),
        keep_as: "saved".into(),
    };
    for request in [
        trash(VOLUME),
        SnapshotRequest::DeleteVolume { volume: VOLUME },
        rollback,
    ] {
        fixture.refuses(request, "protected");
    }
    fixture.ask(protect(false));
    fixture.ask(trash(VOLUME));
}
