//! A replica that runs on a rolled-back disk is detected, and is never a repair source. A
//! replica that merely missed the last update of its metadata is not taken for one (R6).

use proto_base::id::CleanNo;
use proto_frame::frame::Kind;

use super::outages::{blackout, flush_dropped_by, put_back, waiting_for, write_and_clean};
use super::replica::Block;
use super::rig::Rig;

#[test]
fn stale_replica_is_never_trusted() {
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Back {
        /// It is the only in-sync replica, and returns to the same session.
        Alone,
        /// All replicas lose power, and a new session finds it.
        AtOnce,
        /// A new session opens without it, and it joins.
        Later,
    }
    for back in [Back::Alone, Back::AtOnce, Back::Later] {
        for older_session in [false, true] {
            let mut rig = Rig::new(if back == Back::Alone { 1 } else { 3 });
            write_and_clean(&mut rig, 1);
            let image = rig.replicas[0].clone();
            if older_session {
                rig.take_over();
                rig.write(0, 2);
                rig.flush();
            } else {
                write_and_clean(&mut rig, 2);
            }
            match back {
                Back::Alone => {
                    rig.down(0);
                    put_back(&mut rig, 0, &image);
                    rig.up(0);
                }
                Back::AtOnce => {
                    put_back(&mut rig, 0, &image);
                    for replica in &mut rig.replicas[1..3] {
                        replica.cut_power();
                    }
                    rig.take_over();
                }
                Back::Later => {
                    rig.lose_silently(0);
                    put_back(&mut rig, 0, &image);
                    rig.take_over();
                    rig.must_heal();
                }
            }
            let read = rig.read(0);
            rig.run(10_000);
            let right = if back == Back::Alone { None } else { Some(2) };
            assert_eq!(
                rig.got(read),
                right,
                "{back:?}, older session: {older_session}"
            );
        }
    }
}

#[test]
fn stale_replica_stays_untrusted_across_a_reconnect() {
    let mut rig = Rig::new(3);
    write_and_clean(&mut rig, 1);
    let image = rig.replicas[0].clone();
    rig.take_over();
    rig.write(0, 2);
    let flush = rig.flush();
    assert!(rig.is_done(flush));
    // All replicas are lost before an eviction can be proposed.
    for slot in 0..3 {
        rig.hold(slot, Kind::Flush);
    }
    for slot in [1, 2, 0] {
        rig.down(slot);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Flush);
    }
    put_back(&mut rig, 0, &image);
    rig.up(0);
    rig.down(0);
    rig.up(0);
    let read = rig.read(0);
    rig.run(5_000);
    assert_eq!(rig.got(read), None);
    for slot in 1..3 {
        rig.up(slot);
    }
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn stale_replica_is_not_trusted_by_a_session_that_has_not_stored_its_set_yet() {
    let mut rig = Rig::new(1);
    rig.write(7, 1);
    rig.flush();
    let image = rig.replicas[0].clone();
    rig.write(7, 2);
    rig.flush();
    rig.hold(0, Kind::StoreSet);
    rig.take_over();
    rig.down(0);
    put_back(&mut rig, 0, &image);
    rig.heal(0, Kind::StoreSet);
    rig.up(0);
    let read = rig.read(7);
    rig.run(10_000);
    assert_eq!(rig.got(read), None);
}

#[test]
fn stale_replica_that_reconnects_while_being_marked_dirty_gets_everything() {
    let mut rig = Rig::new(3);
    write_and_clean(&mut rig, 1);
    let image = rig.replicas[2].clone();
    write_and_clean(&mut rig, 2);
    rig.down(2);
    put_back(&mut rig, 2, &image);
    rig.hold(2, Kind::MarkAllDirty);
    rig.up(2);
    rig.run(100);
    assert!(rig.has_held(2, Kind::MarkAllDirty));
    rig.down(2);
    rig.heal(2, Kind::MarkAllDirty);
    rig.up(2);
    rig.run(5_000);
    assert_eq!(
        (rig.members(), rig.replicas[2].holds(0)),
        (vec![0, 1, 2], 2)
    );
    rig.must_heal();
}

#[test]
fn stale_replica_with_nothing_dirty_is_not_served_while_the_other_disks_are_slow() {
    let mut rig = Rig::new(3);
    write_and_clean(&mut rig, 1);
    let image = rig.replicas[0].clone();
    write_and_clean(&mut rig, 2);
    put_back(&mut rig, 0, &image);
    for slot in 1..3 {
        rig.replicas[slot].cut_power();
        rig.hold(slot, Kind::Attach);
    }
    rig.take_over();
    rig.run(15_000);
    for slot in 1..3 {
        rig.heal(slot, Kind::Attach);
    }
    let read = rig.read(0);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn after_total_cache_loss_a_replica_that_was_clean_in_the_region_is_not_a_source() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.must_heal();
    rig.write(300, 1);
    let image = rig.replicas[0].clone();
    rig.write(7, 2);
    rig.flush();
    put_back(&mut rig, 0, &image);
    for replica in &mut rig.replicas[1..3] {
        replica.cut_power();
    }
    rig.take_over();
    rig.run(5_000);
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn stale_member_that_ends_the_wait_is_not_a_repair_source() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    let image = rig.replicas[0].clone();
    rig.take_over();
    rig.run(1_000);
    rig.write(7, 2);
    let flush = rig.flush();
    assert!(rig.is_done(flush));
    rig.lose_silently(0);
    put_back(&mut rig, 0, &image);
    for replica in &mut rig.replicas[1..3] {
        replica.cut_power();
    }
    rig.take_over();
    rig.run(10_000);
    rig.up(0);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn stale_member_that_ends_the_wait_is_not_a_source_where_checksums_lag() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    let image = rig.replicas[0].clone();
    rig.take_over();
    rig.run(1_000);
    rig.write(7, 2);
    rig.flush();
    rig.write(7, 3);
    rig.lose_silently(0);
    put_back(&mut rig, 0, &image);
    for replica in &mut rig.replicas[1..3] {
        replica.cut_power();
        // The data reached the disk, but its checksum did not.
        replica.put(7, Block::bad(3));
    }
    rig.take_over();
    rig.run(10_000);
    rig.up(0);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(3));
}

// ---- sets that a replica has not stored ----

#[test]
fn replicas_that_the_last_owner_did_not_reach_are_not_stale() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    rig.write(7, 2);
    for slot in 1..3 {
        rig.hold(slot, Kind::StoreSet);
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.replicas[0].cut_power();
    rig.take_over();
    for slot in 1..3 {
        rig.heal(slot, Kind::StoreSet);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(5_000);
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn killed_replicas_that_the_last_owner_did_not_reach_are_not_stale() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    rig.write(7, 2);
    for slot in 1..3 {
        rig.hold(slot, Kind::StoreSet);
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.replicas[0].cut_power();
    for replica in &mut rig.replicas[1..3] {
        replica.kill();
    }
    rig.take_over();
    for slot in 1..3 {
        rig.heal(slot, Kind::StoreSet);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(5_000);
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn late_replica_with_an_intact_cache_is_not_stale_for_an_unstored_set() {
    for killed in [false, true] {
        let mut rig = Rig::new(3);
        rig.write(7, 1);
        rig.flush();
        rig.write(7, 2);
        // The next owner dies before it stores the set on replica 2 or reconciles anything.
        rig.hold(2, Kind::StoreSet);
        for slot in 0..3 {
            rig.hold(slot, Kind::Hashes);
        }
        rig.take_over();
        for replica in &mut rig.replicas[..2] {
            replica.cut_power();
        }
        if killed {
            rig.replicas[2].kill();
        } else {
            // It lost its cache long ago, and has not restarted since.
            rig.replicas[2].kept = false;
        }
        rig.lose_silently(2);
        rig.take_over();
        rig.run(10_000);
        rig.heal(2, Kind::StoreSet);
        for slot in 0..3 {
            rig.heal(slot, Kind::Hashes);
        }
        rig.up(2);
        let read = rig.read(7);
        rig.run(5_000);
        assert_eq!(rig.got(read), Some(2), "killed: {killed}");
    }
}

#[test]
fn old_cache_loss_does_not_make_an_unreached_replica_stale() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    rig.write(7, 2);
    // They have not restarted since.
    for replica in &mut rig.replicas[1..3] {
        replica.kept = false;
    }
    for slot in 1..3 {
        rig.hold(slot, Kind::StoreSet);
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.replicas[0].cut_power();
    rig.take_over();
    for slot in 1..3 {
        rig.heal(slot, Kind::StoreSet);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(5_000);
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn late_member_is_not_stale_for_missing_sessions_that_only_waited() {
    let mut rig = waiting_for(2);
    rig.take_over();
    rig.run(10_000);
    // The write that only it has is durable when it loses power. The others' copies become corrupt.
    rig.replicas[2].disk = rig.replicas[2].blocks.clone();
    rig.replicas[2].cut_power();
    for replica in &mut rig.replicas[..2] {
        replica.put(7, Block::bad(66));
    }
    rig.up(2);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
}

/// Only replica 1 has the flushed 2 in block 7. The session after a power cut has stored the set only
/// on replica 0, and has compared nothing.
fn set_stored_on_the_older_survivor() -> Rig {
    let mut rig = Rig::with_stamps(2);
    rig.write(7, 1);
    flush_dropped_by(&mut rig, 0, 7, 2);
    rig.hold(1, Kind::StoreSet);
    rig.hold(1, Kind::Hashes);
    blackout(&mut rig, &[0, 1]);
    assert!(rig.replicas[0].kept_epoch > rig.replicas[1].kept_epoch);
    rig
}

fn must_read_the_newer_copy(mut rig: Rig) {
    rig.heal(1, Kind::StoreSet);
    rig.heal(1, Kind::Hashes);
    assert_eq!(rig.read_within(7, 1_000), Some(2));
    rig.must_heal();
}

#[test]
fn member_with_stamps_that_lost_power_before_storing_the_set_is_not_stale() {
    let mut rig = set_stored_on_the_older_survivor();
    blackout(&mut rig, &[0, 1]);
    must_read_the_newer_copy(rig);
}

#[test]
fn member_that_has_not_stored_the_set_is_not_stale_after_a_further_attach() {
    let mut rig = set_stored_on_the_older_survivor();
    blackout(&mut rig, &[1]);
    rig.run(1_000);
    blackout(&mut rig, &[0, 1]);
    must_read_the_newer_copy(rig);
}

// ---- clears that a replica has missed ----

#[test]
fn replica_that_missed_the_last_clear_receives_it_when_all_are_back() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.hold(2, Kind::Clean);
    while rig.replicas[0].set.clean == CleanNo(0) {
        rig.run(1_000);
    }
    for slot in 0..3 {
        rig.down(slot);
    }
    for slot in 0..3 {
        rig.up(slot);
    }
    rig.run(600);
    assert_eq!(rig.replicas[2].set.clean, rig.replicas[0].set.clean);
    rig.must_heal();
}

/// Only replica 2 completes the second clear, which is the first to remove any bit.
fn one_clean_ahead() -> Rig {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    for slot in 0..2 {
        rig.hold(slot, Kind::Clean);
    }
    while !rig.has_held(0, Kind::Clean) {
        rig.run(1_000);
    }
    for slot in 0..2 {
        rig.let_one_go(slot, Kind::Clean);
    }
    assert_eq!(
        [0, 1, 2].map(|slot| rig.replicas[slot].set.clean),
        [CleanNo(1), CleanNo(1), CleanNo(2)]
    );
    rig
}

/// Replica 2 is back. Checks that a later rollback to its current state is detected.
fn must_detect_rollback(mut rig: Rig) {
    assert_eq!(rig.members(), [0, 1, 2]);
    let image = rig.replicas[2].clone();
    assert!(image.dirty.is_empty());
    rig.write(7, 2);
    rig.must_heal();
    put_back(&mut rig, 2, &image);
    rig.take_over();
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn clear_number_used_only_by_an_absent_replica_is_not_reused() {
    let mut rig = one_clean_ahead();
    // The set does not change before all replicas are lost.
    for slot in 0..2 {
        rig.hold(slot, Kind::Flush);
    }
    for slot in [2, 0, 1] {
        rig.down(slot);
    }
    for slot in 0..2 {
        rig.heal(slot, Kind::Flush);
        rig.heal(slot, Kind::Clean);
        rig.up(slot);
    }
    rig.run(3_000);
    rig.up(2);
    rig.run(1_000);
    must_detect_rollback(rig);
}

#[test]
fn clear_number_used_by_an_older_session_is_not_reused() {
    let mut rig = one_clean_ahead();
    rig.lose_silently(2);
    rig.take_over();
    for slot in 0..2 {
        rig.heal(slot, Kind::Clean);
    }
    rig.run(1_500);
    rig.up(2);
    rig.run(200);
    must_detect_rollback(rig);
}

/// Replica 2 has missed the last clear.
fn one_clean_behind() -> Rig {
    let mut rig = Rig::new(3);
    rig.write(300, 1);
    rig.hold(2, Kind::Clean);
    while rig.replicas[0].set.clean == CleanNo(0) {
        rig.run(1_000);
    }
    rig
}

#[test]
fn killed_replica_that_missed_only_the_last_clear_is_not_stale() {
    let mut rig = one_clean_behind();
    rig.write(7, 2);
    for replica in &mut rig.replicas[..2] {
        replica.cut_power();
    }
    rig.replicas[2].kill();
    rig.take_over();
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!((rig.got(read), rig.power_ons), (Some(2), 0));
    rig.must_heal();
}

#[test]
fn replica_that_missed_only_the_last_clear_is_not_treated_as_new() {
    let mut rig = one_clean_behind();
    rig.down(2);
    rig.heal(2, Kind::Clean);
    rig.up(2);
    rig.run(2_000);
    assert_eq!(
        (rig.members(), rig.count(2, Kind::MarkAllDirty)),
        (vec![0, 1, 2], 0)
    );
}

#[test]
fn eviction_of_a_stale_replica_is_not_withdrawn() {
    let mut rig = Rig::with_stamps(2);
    write_and_clean(&mut rig, 1);
    let image = rig.replicas[0].clone();
    write_and_clean(&mut rig, 2);
    put_back(&mut rig, 0, &image);
    rig.votes = false;
    rig.take_over();
    rig.run(1_000);
    rig.down(1);
    rig.votes = true;
    rig.decide();
    let read = rig.read(0);
    rig.run(200_000);
    assert_eq!((rig.got(read), rig.members()), (None, vec![1]));
    rig.up(1);
    assert_eq!(rig.got(read), Some(2));
}
