//! Names that fit several volumes.

use std::sync::Arc;

use proto_base::id::{ClusterId, VolumeId};
use proto_cluster::cluster::Namesakes;
use uuid::Uuid;

use super::support::{CLUSTER, Cluster, id, record, run};
use crate::format::names::Name;
use crate::{Backup, Listing};

/// Each backup is given by its cluster, its volume and its size. All volumes have the name
/// `volume`.
fn listing(backups: &[(u128, u128, u64)]) -> Listing {
    let mut listing = Listing::default();
    for (number, &(cluster, volume, size)) in backups.iter().enumerate() {
        listing.backups.push(Arc::new(Backup {
            id: id(number),
            cluster: ClusterId(Uuid::from_u128(cluster)),
            sequence: number as u64,
            is_final: false,
            scheduled: false,
            read_bytes: 0,
            stored_bytes: 0,
            volumes: vec![record(
                VolumeId(Uuid::from_u128(volume << 80)),
                size,
                number,
            )],
            roots: vec![None],
        }));
    }
    listing
}

#[test]
fn name_in_two_clusters_is_refused_with_both_volumes() {
    let refusal = listing(&[(1, 0xa, 9), (2, 0xb, 9)])
        .find("volume@latest")
        .unwrap_err()
        .to_string();
    for part in [
        "fits 2 volumes",
        "00000000000a in cluster",
        "00000000000b in cluster",
    ] {
        assert!(refusal.contains(part), "{refusal}");
    }
}

#[test]
fn volume_id_chooses_among_volumes_of_one_name() {
    let listing = listing(&[(1, 0xa, 9), (1, 0xa, 9), (2, 0xb, 9)]);
    assert_eq!(listing.find("00000000000a@latest").unwrap().0.id, id(1));
    assert_eq!(
        listing
            .find(&format!("{}@latest", Uuid::from_u128(0xb << 80)))
            .unwrap()
            .0
            .id,
        id(2)
    );
    assert_eq!(
        listing
            .find(&format!("00000000000a@{}", id(0)))
            .unwrap()
            .0
            .id,
        id(0)
    );
    assert!(listing.find(&format!("00000000000b@{}", id(0))).is_err());
    assert!(listing.find("0000@latest").is_err());
}

#[test]
fn volume_that_was_restored_under_its_name_continues_the_older_one() {
    let listing = listing(&[(1, 0xa, 9), (1, 0xb, 9), (1, 0xc, 10)]);
    assert_eq!(listing.find("volume@latest").unwrap().0.id, id(2));
}

#[test]
fn reused_name_is_refused_if_the_volume_cannot_be_a_restored_copy() {
    assert!(
        listing(&[(1, 0xa, 9), (1, 0xb, 8)])
            .find("volume@latest")
            .is_err()
    );
    assert!(
        listing(&[(1, 0xa, 9), (1, 0xb, 9), (1, 0xa, 9)])
            .find("volume@latest")
            .is_err()
    );
}

#[test]
fn backup_is_found_by_its_id_without_reading_another_marker() {
    let (mut cluster, store) = Cluster::in_memory();
    let first = run(cluster.backup(&[1; 100]));
    let second = run(cluster.backup(&[2; 100]));
    cluster.repository.markers.lock().unwrap().clear();
    store.state().failing = Some(Name::Marker(first.id).path(CLUSTER));
    let (found, _) = run(cluster.repository.find(&second.name(0))).unwrap();
    assert_eq!(found.id, second.id);
    for name in [first.name(0), "volume@latest".to_owned()] {
        let error = run(cluster.repository.find(&name)).unwrap_err();
        assert!(error.is_transient(), "{name}: {error}");
    }
}

#[test]
fn cluster_is_found_by_its_first_digits_and_a_mistyped_id_is_refused() {
    let (mut cluster, _) = Cluster::in_memory();
    run(cluster.backup(&[1; 100]));
    assert_eq!(
        run(cluster.repository.find_cluster("00000000")),
        Ok(CLUSTER)
    );
    assert!(run(cluster.repository.find_cluster(&Uuid::max().to_string())).is_err());
    run(cluster.neighbour().backup(&[2; 100]));
    assert!(run(cluster.repository.find_cluster("00000000")).is_err());
}

#[test]
fn provisioner_does_not_inherit_the_name_of_another_owner() {
    let mut listing = listing(&[(1, 0xa, 9), (1, 0xb, 9)]);
    assert_eq!(listing.namesakes(&listing.backups[1], 0), Namesakes::Shared);
    Arc::make_mut(&mut listing.backups[1]).volumes[0].owner = Some("ci".into());
    assert_eq!(
        listing.namesakes(&listing.backups[1], 0),
        Namesakes::OtherOwner
    );
    let refusal = listing.find("volume@latest").unwrap_err().to_string();
    assert!(
        refusal.contains("00000000000b of provisioner ci"),
        "{refusal}"
    );
}
