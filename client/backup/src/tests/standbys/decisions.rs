//! The decisions about standbys, each on a short history of backups.

use std::sync::Arc;

use proto_base::id::VolumeId;
use proto_cluster::cluster::{AppliedBackup, HeldSnapshot, StandbyBase, StandbyVolume};

use super::{cluster, volume};
use crate::format::names::Claim;
use crate::standby::PromotionMode;
use crate::tests::support::{id, record};
use crate::{Backup, Listing, NotPromotable, Standby, convert};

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
    listing
        .backups
        .extend(backups.iter().map(|backup| Arc::new(Backup::clone(backup))));
    listing
}

fn holding(backup: &Backup) -> [Standby; 1] {
    [Standby {
        volume: volume(2, 0),
        lineage: volume(0, 0),
        applied: Some(backup.applied(0)),
    }]
}

#[test]
fn standby_follows_a_primary_whose_layers_went_back() {
    for layer in [4, 9] {
        let before = backup(1, 9, 100);
        let after = backup(2, layer, 200);
        let listing = listing(&[&before, &after]);
        assert_eq!(listing.next_for(&holding(&before)).unwrap().0.id, after.id);
        assert!(listing.next_for(&holding(&after)).is_none());
    }
}

#[test]
fn standby_ignores_a_later_upload_of_an_older_snapshot() {
    let newer = backup(1, 9, 200);
    let older = backup(2, 4, 100);
    assert!(
        listing(&[&newer, &older])
            .next_for(&holding(&newer))
            .is_none()
    );
}

#[test]
fn standby_follows_a_primary_whose_clock_went_back() {
    let before = backup(1, 4, 200);
    let after = backup(2, 5, 100);
    let listing = listing(&[&before, &after]);
    assert_eq!(listing.next_for(&holding(&before)).unwrap().0.id, after.id);
    assert!(listing.next_for(&holding(&after)).is_none());
}

#[test]
fn planned_switch_needs_the_final_backup_from_after_a_recovery() {
    let [before, last] = [backup(1, 9, 100), backup(3, 5, 300)].map(|it| Backup {
        is_final: true,
        ..it
    });
    let resumed = backup(2, 4, 200);
    let running = listing(&[&before, &resumed]);
    assert_eq!(
        running.plan_promotion(&holding(&before), PromotionMode::Planned),
        Err(NotPromotable::NotDemoted)
    );
    let demoted = listing(&[&before, &resumed, &last]);
    assert_eq!(
        demoted.plan_promotion(&holding(&before), PromotionMode::Planned),
        Err(NotPromotable::Behind)
    );
    assert_eq!(
        demoted.plan_promotion(&holding(&last), PromotionMode::Planned),
        Ok(1)
    );
}

/// Why a group that holds every volume of `applied` is not up to date.
fn stall(listing: &Listing, applied: &Backup) -> Option<String> {
    let member = |at: usize| {
        let listed = convert::listed(applied, at);
        let own = volume(2, at);
        let layer = listed.layer;
        let unix_ms = listed.unix_ms;
        let snapshot = HeldSnapshot {
            volume: own,
            name: "standby".into(),
            layer,
            size: 256,
            unix_ms,
            is_temporary: true,
        };
        let applied = AppliedBackup {
            backup: listed.backup,
            promotion: listed.lineage.promotion,
            primary: (listed.volume, layer),
            is_final: listed.is_final,
            unix_ms,
            snapshot,
        };
        StandbyVolume {
            volume: own,
            source: listed.spec.name,
            applied: Some(applied),
            target: None,
        }
    };
    let standby = proto_cluster::cluster::Standby {
        repository: "nas".into(),
        members: (0..applied.volumes.len()).map(member).collect(),
        is_demoting: false,
        base: StandbyBase::Applied,
        schedule: None,
        schedule_limit: None,
        max_lag_ms: None,
    };
    let lineages: Vec<VolumeId> = applied.volumes.iter().map(|it| it.lineage).collect();
    assert!(
        listing
            .next_for(&convert::group(&standby, &lineages))
            .is_none()
    );
    listing.stall(&standby, &lineages)
}

/// A backup that `site` has made of an unrelated volume with the primary's name.
fn namesake(number: usize, site: usize, unix_ms: u64) -> Backup {
    let mut other = Backup {
        cluster: cluster(site),
        ..backup(number, 1, unix_ms)
    };
    other.volumes[0].id = volume(1, 1);
    other.volumes[0].lineage = volume(1, 1);
    other
}

#[test]
fn primary_that_was_restored_under_its_name_is_reported() {
    let applied = backup(1, 1, 100);
    assert_eq!(stall(&listing(&[&applied]), &applied), None);
    for site in [0, 1] {
        let restored = namesake(2, site, 200);
        for listing in [listing(&[&applied, &restored]), listing(&[&restored])] {
            assert!(
                stall(&listing, &applied)
                    .unwrap()
                    .contains("follow-volume nas/volume NEW")
            );
        }
    }
}

#[test]
fn other_clusters_volume_of_the_same_name_is_not_reported() {
    let applied = backup(2, 1, 200);
    assert_eq!(
        stall(
            &listing(&[&namesake(1, 1, 100), &applied, &namesake(3, 1, 300)]),
            &applied
        ),
        None
    );
}

#[test]
fn backup_of_a_part_of_the_group_is_reported() {
    let mut applied = backup(1, 1, 100);
    applied.volumes.push(record(volume(0, 1), 256, 1));
    applied.volumes[1].spec.name = "log".into();
    assert_eq!(stall(&listing(&[&applied]), &applied), None);
    assert!(
        stall(&listing(&[&applied, &backup(2, 2, 200)]), &applied)
            .unwrap()
            .contains("lacks a volume")
    );
}

#[test]
fn newer_backup_of_a_former_primary_is_reported() {
    let mut twin = backup(1, 1, 100);
    twin.volumes[0].id = volume(1, 0);
    twin.volumes[0].promotion = 1;
    assert!(
        stall(&listing(&[&backup(2, 2, 200)]), &twin)
            .unwrap()
            .contains("is not applied")
    );
}

#[test]
fn damaged_marker_is_reported() {
    let applied = backup(1, 1, 100);
    let mut listing = listing(&[&applied]);
    listing.unreadable.push((cluster(0), id(2)));
    assert!(
        stall(&listing, &applied)
            .unwrap()
            .contains("damaged marker")
    );
}

#[test]
fn primary_that_cannot_publish_or_has_no_backups_is_reported() {
    let applied = backup(1, 1, 100);
    assert!(
        stall(&listing(&[]), &applied)
            .unwrap()
            .contains("no backup of its primary")
    );
    let mut listing = listing(&[&applied]);
    listing.claims.push((
        cluster(1),
        Claim {
            lineage: volume(0, 0),
            promotion: 1,
            volume: volume(1, 0),
        },
    ));
    assert!(
        stall(&listing, &applied)
            .unwrap()
            .contains("has been promoted")
    );
}

#[test]
fn recovered_primary_finds_its_lineage_and_counter_in_its_backups() {
    let mut promoted = backup(1, 1, 100);
    promoted.volumes[0].id = volume(1, 0);
    promoted.volumes[0].promotion = 1;
    let mut listing = listing(&[&promoted]);
    let mut recovered = record(volume(1, 0), 256, 2);
    listing.identify_primary(&mut recovered);
    assert_eq!((recovered.lineage, recovered.promotion), (volume(0, 0), 1));
    assert_eq!(listing.check_primary(&recovered), Ok(()));
    listing.claims.push((
        cluster(2),
        Claim {
            lineage: volume(0, 0),
            promotion: 2,
            volume: volume(2, 0),
        },
    ));
    listing.identify_primary(&mut recovered);
    assert!(listing.check_primary(&recovered).is_err());
}

#[test]
fn former_primary_publishes_again_only_with_the_highest_claim() {
    let mut listing = listing(&[&backup(1, 1, 100)]);
    let mut primary = record(volume(0, 0), 256, 2);
    for (site, promotion, is_primary) in [(1, 1, false), (0, 1, false), (0, 2, true), (1, 3, false)]
    {
        listing.claims.push((
            cluster(site),
            Claim {
                lineage: volume(0, 0),
                promotion,
                volume: volume(site, 0),
            },
        ));
        listing.identify_primary(&mut primary);
        assert_eq!(
            listing.check_primary(&primary).is_ok(),
            is_primary,
            "claim {promotion} of site {site}"
        );
    }
}

#[test]
fn primary_is_overdue_after_three_of_its_intervals() {
    const MINUTE_MS: u64 = 60_000;
    let scheduled = |number, minute: u64| Backup {
        scheduled: true,
        ..backup(number, number, minute * MINUTE_MS)
    };
    let first = scheduled(1, 9);
    let second = scheduled(2, 10);
    let third = scheduled(3, 20);
    let overdue = |backups: &[&Backup], minute: u64| {
        listing(backups).overdue(volume(0, 0), minute * MINUTE_MS)
    };
    assert_eq!(overdue(&[&first, &second, &third], 51), None);
    assert!(
        overdue(&[&first, &second, &third], 52)
            .unwrap()
            .contains("every 600 s")
    );
    assert_eq!(overdue(&[&first, &second], 999), None);
    let demoted = Backup {
        is_final: true,
        ..backup(4, 4, 21 * MINUTE_MS)
    };
    assert_eq!(overdue(&[&first, &second, &third, &demoted], 999), None);
}
