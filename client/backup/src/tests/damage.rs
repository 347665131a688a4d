//! Lost objects, damaged markers, and copies of a repository.

use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::store::Memory;
use super::support::{CLUSTER, Cluster, id, key, noise, run};
use crate::format::config::Geometry;
use crate::format::names::Name;
use crate::store::WithDeleted;
use crate::{Error, Progress, Repository};

/// Two batches.
const SIZE: usize = 40 * 256;

fn pack_of_segment(cluster: &Cluster, number: usize, segment: u64) -> String {
    let pointer = run(run(cluster.reader(number)).unwrap().tree().get(segment))
        .unwrap()
        .unwrap();
    Name::Pack(pointer.pack).path(CLUSTER)
}

fn damage_marker(cluster: &Cluster, store: &Memory, number: usize) -> String {
    let path = Name::Marker(cluster.backup_id(number)).path(cluster.id);
    store.alter(&path, Bytes::from_static(b"damage"));
    path
}

/// Adds the objects that the copy lacks.
fn copy_new_objects(original: &Memory, copy: &Memory) {
    for (path, bytes) in &original.state().objects {
        copy.state()
            .objects
            .entry(path.clone())
            .or_insert_with(|| bytes.clone());
    }
}

#[test]
fn backup_uploads_the_data_of_any_lost_or_truncated_pack_again() {
    let old = noise(1, 9 * 256);
    let changed = [&noise(2, 256), &old[256..]].concat();
    let (mut first, original) = Cluster::in_memory();
    run(first.backup(&old));
    for victim in original.paths("packs/") {
        for (data, truncate) in [(&old, false), (&changed, false), (&old, true)] {
            let (mut cluster, store) = Cluster::in_memory();
            run(cluster.backup(&old));
            let pack = store.state().objects.remove(&victim).unwrap();
            if truncate {
                store.alter(&victim, pack.slice(..10));
            }
            run(cluster.backup(data));
            assert_eq!(run(cluster.check(1)), Ok(()), "{victim}");
        }
    }
}

#[test]
fn repair_uploads_only_the_lost_segments_and_is_reported() {
    let (mut cluster, store) = Cluster::in_memory();
    let data = noise(1, SIZE);
    run(cluster.backup(&data));
    let lost = pack_of_segment(&cluster, 0, 0);
    let kept = pack_of_segment(&cluster, 0, 20);
    store.state().objects.remove(&lost);
    let progress = Progress::default();
    cluster.start(&data);
    run(cluster.attempt_with(1, &progress)).unwrap();
    assert!(progress.has_repaired());
    assert_eq!(pack_of_segment(&cluster, 1, 20), kept);
    run(cluster.check(1)).unwrap();
}

#[test]
fn backup_notices_a_lost_compacted_copy() {
    let (mut cluster, store) = Cluster::in_memory();
    cluster.repository.geometry.pack_bytes = 1 << 20;
    let mut data = noise(1, SIZE);
    run(cluster.backup(&data));
    data[1000..].fill(0);
    run(cluster.backup(&data));
    run(cluster.delete(0));
    run(cluster.prune()).unwrap();
    let copy = store.paths("compacted/").remove(0);
    store.state().objects.remove(&copy);
    run(cluster.backup(&data));
    run(cluster.check(2)).unwrap();
}

#[test]
fn resumed_job_notices_the_loss_of_its_own_pack() {
    let (mut cluster, store) = Cluster::in_memory();
    cluster.start(&noise(1, SIZE));
    cluster.interrupt(0);
    let first = Name::Pack(crate::format::pack::PackId::new(id(0), 0)).path(CLUSTER);
    store.state().objects.remove(&first).unwrap();
    run(cluster.attempt(0)).unwrap();
    run(cluster.check(0)).unwrap();
}

#[test]
fn committed_job_fails_if_a_pack_is_lost_before_its_marker() {
    let (mut cluster, store) = Cluster::in_memory();
    store.state().failing = Some("backups/".into());
    cluster.start(&noise(1, SIZE));
    run(cluster.attempt(0)).unwrap_err();
    store.state().failing = None;
    let first = Name::Pack(crate::format::pack::PackId::new(id(0), 0)).path(CLUSTER);
    store.state().objects.remove(&first).unwrap();
    assert!(run(cluster.attempt(0)).unwrap_err().is_damage());
    assert!(cluster.list().backups.is_empty());
}

/// A cluster with the standard geometry, in memory.
fn standard() -> (Cluster, Arc<Memory>) {
    let store = Arc::new(Memory::default());
    (
        Cluster::new(Repository::new(
            store.clone(),
            Some(&key(1)),
            Geometry::STANDARD,
            0,
        )),
        store,
    )
}

#[test]
fn incremental_backup_downloads_no_segment() {
    let (mut cluster, store) = standard();
    let mut data = noise(1, 4 << 18);
    run(cluster.backup(&data));
    data[0] ^= 1;
    store.state().read_bytes = 0;
    run(cluster.backup(&data));
    assert!(store.state().read_bytes < 8192);
}

#[test]
fn pruning_reports_a_lost_pack_until_its_backup_is_deleted() {
    let (mut cluster, store) = Cluster::in_memory();
    run(cluster.backup(&noise(1, SIZE)));
    run(cluster.backup(&noise(2, SIZE)));
    run(cluster.delete(0));
    let lost = pack_of_segment(&cluster, 1, 0);
    store.state().objects.remove(&lost);
    let pruned = run(cluster.prune()).unwrap();
    assert_eq!(pruned.damaged_objects, [lost]);
    assert!(pruned.freed_bytes > SIZE as u64);
    run(cluster.delete(1));
    assert!(run(cluster.prune()).unwrap().damaged_objects.is_empty());
}

#[test]
fn pruning_waits_for_a_job_whose_parent_has_lost_its_marker() {
    let (mut cluster, store) = Cluster::in_memory();
    let mut data = noise(1, 2 * SIZE);
    run(cluster.backup(&data));
    data[..SIZE].copy_from_slice(&noise(2, SIZE));
    cluster.start(&data);
    cluster.interrupt(1);
    store
        .state()
        .objects
        .remove(&Name::Marker(id(0)).path(CLUSTER));
    let pruned = run(cluster.prune()).unwrap();
    assert_eq!((pruned.freed_bytes, pruned.held_backups), (0, vec![id(0)]));
}

#[test]
fn damaged_marker_does_not_stop_pruning_and_keeps_its_data() {
    let (mut cluster, store) = Cluster::in_memory();
    run(cluster.backup(&noise(1, SIZE)));
    run(cluster.backup(&noise(2, SIZE)));
    run(cluster.delete(1));
    let intact = store.state().objects[&Name::Marker(id(0)).path(CLUSTER)].clone();
    let path = damage_marker(&cluster, &store, 0);
    let pruned = run(cluster.prune()).unwrap();
    assert!(pruned.freed_bytes > SIZE as u64);
    store.alter(&path, intact);
    assert_eq!(pruned.damaged_objects, [path]);
    run(cluster.check(0)).unwrap();
}

#[test]
fn damaged_marker_hides_only_the_latest_backup_of_its_own_volume() {
    let (mut cluster, store) = standard();
    let mut other = cluster.neighbour();
    other.name = "other";
    run(other.backup(&[1; 100]));
    // The later backups store nothing but their checkpoints.
    for _ in 0..3 {
        run(cluster.backup(&[2; 100]));
    }
    run(cluster.prune()).unwrap();
    damage_marker(&cluster, &store, 1);
    assert_eq!(cluster.list().find("volume@latest").unwrap().0.id, id(2));
    damage_marker(&cluster, &store, 2);
    assert!(matches!(
        cluster.list().find("volume@latest"),
        Err(Error::Invalid(_))
    ));
    assert_eq!(
        cluster.list().find("other@latest").unwrap().0.id,
        other.backup_id(0)
    );
}

#[test]
fn damaged_marker_without_a_checkpoint_may_be_any_backup() {
    let (mut cluster, store) = standard();
    run(cluster.backup(&[1; 100]));
    store.alter(
        &Name::Marker(id(7)).path(CLUSTER),
        Bytes::from_static(b"damage"),
    );
    assert!(matches!(
        cluster.list().find("volume@latest"),
        Err(Error::Invalid(_))
    ));
    assert!(matches!(
        run(cluster.prune()),
        Err(Error::PruningBlocked { .. })
    ));
}

#[test]
fn latest_is_the_newest_snapshot_and_not_the_newest_upload() {
    let (mut cluster, _) = Cluster::in_memory();
    cluster.start(&noise(1, 300));
    run(cluster.backup(&noise(2, 300)));
    run(cluster.attempt(0)).unwrap();
    assert_eq!(cluster.list().find("volume@latest").unwrap().0.id, id(1));
}

#[test]
fn latest_follows_a_volume_whose_layers_a_recovery_has_set_back() {
    let (mut cluster, _) = Cluster::in_memory();
    cluster.start(&noise(1, 300));
    run(cluster.backup(&noise(2, 300)));
    run(cluster.attempt(0)).unwrap();
    let mut listing = cluster.list();
    // The later upload has the lower layer, and the later date.
    Arc::make_mut(&mut listing.backups[1]).volumes[0]
        .snapshot
        .unix_ms = 1;
    assert_eq!(listing.find("volume@latest").unwrap().0.id, id(0));
}

#[test]
fn add_only_copy_restores_deleted_backups() {
    let (mut cluster, store) = Cluster::in_memory();
    cluster.repository.geometry.pack_bytes = 1 << 20;
    let mut data = noise(1, SIZE);
    for len in [SIZE, SIZE / 4, 256] {
        data[len..].fill(0);
        run(cluster.backup(&data));
    }
    // The copy starts after a compaction, so it has two compacted copies of the first pack, and no
    // original.
    let (empty, vault) = Cluster::in_memory();
    for number in 0..3 {
        run(cluster.delete(number));
        run(cluster.prune()).unwrap();
        copy_new_objects(&store, &vault);
    }
    assert_eq!(store.pack_bytes(), 0);
    cluster.repository = empty.repository;
    let listing = cluster.list();
    assert!(listing.backups.is_empty());
    let advice = listing.find("volume@latest").unwrap_err().to_string();
    assert!(
        advice.contains(&format!("volume@{} is deleted", id(2))),
        "{advice}"
    );
    for number in [1, 2] {
        assert_eq!(
            listing
                .find(&format!("volume@{}", id(number)))
                .unwrap()
                .0
                .id,
            id(number)
        );
        run(cluster.check(number)).unwrap();
    }
    let held = run(cluster
        .repository
        .reader(CLUSTER, id(1), 0, Some(Uuid::max())));
    assert!(matches!(held, Err(Error::UnknownBackup(_))));
}

#[test]
fn view_with_deleted_backups_lists_and_restores_them_and_changes_nothing() {
    let (mut cluster, original) = Cluster::in_memory();
    let copy = Arc::new(Memory::default());
    run(cluster.backup(&noise(1, SIZE)));
    copy_new_objects(&original, &copy);
    run(cluster.delete(0));
    run(cluster.prune()).unwrap();
    copy_new_objects(&original, &copy);
    let before = copy.paths("");
    let view = Repository::new(
        Arc::new(WithDeleted(copy.clone())),
        Some(&key(1)),
        cluster.repository.geometry,
        0,
    );
    assert_eq!(
        run(view.list())
            .unwrap()
            .find("volume@latest")
            .unwrap()
            .0
            .id,
        id(0)
    );
    let reader = run(view.reader(CLUSTER, id(0), 0, Some(Uuid::max()))).unwrap();
    run(cluster.check_reader(&reader)).unwrap();
    assert!(matches!(
        run(view.delete(CLUSTER, id(0), true)),
        Err(Error::Denied(_))
    ));
    assert_eq!(copy.paths(""), before);
}
