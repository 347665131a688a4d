//! The decisions about standbys, each on a short history of backups.

use std::sync::Arc;

use super::{cluster, volume};
use crate::tests::support::{id, record};
use crate::{Backup, Listing, NotPromotable, Standby};

/// The upload with this number, of the first primary's snapshot.
fn backup(number: usize, layer: usize, unix_ms: u64) -> Backup {
    let mut record = record(volume(0, 0), 256, layer);
    record.snapshot.unix_ms = unix_ms;
    Backup {
        id: id(number),
        cluster: cluster(0),
        sequence: number as u64,
        is_final: false,
        scheduled: false,
        read_bytes: 0,
        stored_bytes: 0,
        volumes: vec![record],
        roots: vec![None],
    }
}

fn listing(backups: &[&Backup]) -> Listing {
    let mut listing = Listing::default();
    listing.backups.extend(backups.iter().map(|backup| Arc::new(Backup::clone(backup))));
    listing
}

fn holding(backup: &Backup) -> [Standby; 1] {
    [Standby { volume: volume(2, 0), lineage: volume(0, 0), applied: Some(backup.applied(0)) }]
}

#[test]
fn standby_follows_a_primary_whose_layers_went_back() {
    for layer in [4, 9] {
        let (before, after) = (backup(1, 9, 100), backup(2, layer, 200));
        let listing = listing(&[&before, &after]);
        assert_eq!(listing.next_for(&holding(&before)).unwrap().0.id, after.id);
        assert!(listing.next_for(&holding(&after)).is_none());
    }
}

#[test]
fn standby_ignores_a_later_upload_of_an_older_snapshot() {
    let (newer, older) = (backup(1, 9, 200), backup(2, 4, 100));
    assert!(listing(&[&newer, &older]).next_for(&holding(&newer)).is_none());
}

#[test]
fn standby_follows_a_primary_whose_clock_went_back() {
    let (before, after) = (backup(1, 4, 200), backup(2, 5, 100));
    let listing = listing(&[&before, &after]);
    assert_eq!(listing.next_for(&holding(&before)).unwrap().0.id, after.id);
    assert!(listing.next_for(&holding(&after)).is_none());
}

#[test]
fn planned_switch_needs_the_final_backup_from_after_a_recovery() {
    let [before, last] = [backup(1, 9, 100), backup(3, 5, 300)].map(|it| Backup { is_final: true, ..it });
    let resumed = backup(2, 4, 200);
    let running = listing(&[&before, &resumed]);
    assert_eq!(running.plan_promotion(&holding(&before), false), Err(NotPromotable::NotDemoted));
    let demoted = listing(&[&before, &resumed, &last]);
    assert_eq!(demoted.plan_promotion(&holding(&before), false), Err(NotPromotable::Behind));
    assert_eq!(demoted.plan_promotion(&holding(&last), false), Ok(1));
}
