//! A close finishes promptly, with every acknowledged write on disk.

use client_engine::mirror::{Input, OpOutcome};
use proto_base::id::AttachId;
use proto_frame::frame::Kind;

use super::rig::Rig;

fn closes(rig: &mut Rig, ms: u64) -> Option<bool> {
    rig.step(Input::Close);
    rig.run(ms);
    rig.closed
}

#[test]
fn a_close_right_after_a_write_leaves_nothing_dirty() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    assert_eq!(closes(&mut rig, 1_000), Some(true));
    assert!(
        rig.replicas
            .iter()
            .all(|r| r.dirty.is_empty() && r.disk[&7].data[0] == 7)
    );
    assert!(
        rig.replicas.iter().all(|r| r.attach == AttachId::default()),
        "every replica is detached"
    );
}

#[test]
fn close_before_any_replica_was_reached_finishes_at_once() {
    let mut rig = Rig::before(3, 4096);
    assert_eq!(closes(&mut rig, 0), Some(false));
    rig.open();
}

#[test]
fn a_close_waits_for_requests_and_for_their_flush() {
    let mut rig = Rig::new(3);
    rig.hold(0, Kind::Read);
    rig.hold(1, Kind::Read);
    rig.hold(2, Kind::Read);
    let read = rig.read(7);
    assert_eq!(closes(&mut rig, 1_000), None);
    let late = rig.read(7);
    assert_eq!(rig.ended.get(&late), Some(&OpOutcome::Aborted));
    for slot in 0..3 {
        rig.heal(slot, Kind::Read);
    }
    rig.run(1_000);
    assert_eq!((rig.got(read), rig.closed), (Some(0), Some(true)));

    // With a replica missing, the close does not wait to clear dirty bits.
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.hold(0, Kind::Flush);
    let flush = rig.flush();
    let write = rig.write(7, 7);
    assert_eq!(closes(&mut rig, 1_000), None);
    rig.let_one_go(0, Kind::Flush);
    rig.run(100);
    assert_eq!(rig.closed, None, "that flush began before the write");
    rig.heal(0, Kind::Flush);
    assert_eq!(
        (rig.closed, rig.is_done(flush), rig.is_done(write)),
        (Some(false), true, true)
    );
    assert!((0..2).all(|slot| rig.replicas[slot].disk[&7].data[0] == 7));
}

#[test]
fn close_waits_for_the_eviction_of_a_lost_replica() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.votes = false;
    rig.down(2);
    assert_eq!(closes(&mut rig, 1_000), None);
    rig.votes = true;
    rig.decide();
    rig.run(100);
    assert_eq!((rig.closed, rig.members()), (Some(false), vec![0, 1]));
}

#[test]
fn close_does_not_wait_for_background_work() {
    // Regions that the take-over has not reconciled, with a request waiting for one of them.
    let mut rig = Rig::new(3);
    rig.hold(2, Kind::Write);
    for region in 0..16 {
        rig.write(region * 256, 7);
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.heal(2, Kind::Write);
    let read = rig.read(15 * 256);
    assert_eq!(closes(&mut rig, 100), None);
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(500);
    assert_eq!((rig.got(read), rig.closed.is_some()), (Some(7), true));

    // A long resync.
    let mut rig = Rig::new(3);
    rig.down(2);
    for region in 0..16 {
        rig.write(region * 256, 7);
    }
    for slot in 0..2 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.up(2);
    rig.run(100);
    rig.step(Input::Close);
    for slot in (0..2)
        .filter(|slot| rig.has_held(*slot, Kind::Hashes))
        .collect::<Vec<_>>()
    {
        while rig.has_held(slot, Kind::Hashes) {
            rig.let_one_go(slot, Kind::Hashes);
        }
    }
    rig.run(100);
    assert_eq!(rig.closed, Some(false));

    // All in-sync replicas are gone, and nothing is unflushed.
    let mut rig = Rig::new(3);
    for slot in 0..3 {
        rig.hold(slot, Kind::Flush);
    }
    assert_eq!(closes(&mut rig, 100), None);
    for slot in 0..3 {
        rig.down(slot);
    }
    assert!(rig.closed.is_some());
}

#[test]
fn close_after_total_cache_loss_replays_acknowledged_writes() {
    // Close before the replicas are lost, while they are down, and during the replay.
    for when in 0..4 {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        if when == 0 {
            rig.hold(0, Kind::Flush);
            rig.step(Input::Close);
        }
        for replica in &mut rig.replicas[..3] {
            replica.cut_power();
        }
        for slot in 0..3 {
            rig.down(slot);
        }
        if when == 1 {
            rig.step(Input::Close);
        }
        rig.hold(1, Kind::Write);
        for slot in 0..3 {
            rig.up(slot);
        }
        if when == 2 {
            rig.step(Input::Close);
        }
        assert_eq!(rig.closed, None, "when: {when}");
        rig.heal(0, Kind::Flush);
        rig.heal(1, Kind::Write);
        if when == 3 {
            rig.step(Input::Close);
        }
        rig.run(2_000);
        assert!(rig.closed.is_some(), "when: {when}");
        assert!(
            rig.replicas.iter().all(|r| r.disk[&7].data[0] == 7),
            "when: {when}"
        );
    }
}

#[test]
fn mirror_with_nothing_unflushed_survives_a_brief_loss_of_all_replicas() {
    let mut rig = Rig::new(3);
    for slot in 0..3 {
        rig.down(slot);
    }
    for slot in 0..3 {
        rig.up(slot);
    }
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!((rig.closed, rig.got(read)), (None, Some(0)));
}

#[test]
fn write_waiting_for_min_in_sync_is_acknowledged_at_close_if_replicas_are_back() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.down(2);
    rig.hold(1, Kind::Write);
    let write = rig.write(7, 7);
    rig.down(1);
    rig.run(100);
    assert_eq!(rig.ended.get(&write), None, "only one replica has it");
    // The replicas are in the set again, but one has not stored the set yet.
    rig.heal(1, Kind::Write);
    rig.hold(0, Kind::StoreSet);
    rig.up(1);
    rig.run(1_000);
    assert_eq!((rig.members().len(), rig.ended.get(&write)), (2, None));
    rig.step(Input::Close);
    rig.heal(0, Kind::StoreSet);
    rig.run(1_000);
    assert!(rig.is_done(write));
}

#[test]
fn close_below_min_in_sync_waits_for_reads_in_flight() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.down(1);
    rig.down(2);
    rig.hold(0, Kind::Read);
    let read = rig.read(7);
    let write = rig.write(8, 8);
    assert_eq!(closes(&mut rig, 100), None);
    assert_eq!(
        (rig.got(read), rig.ended.get(&write)),
        (None, Some(&OpOutcome::Aborted))
    );
    rig.heal(0, Kind::Read);
    rig.run(1_000);
    assert_eq!((rig.got(read), rig.closed), (Some(0), Some(true)));
}

#[test]
fn close_does_not_wait_for_a_write_that_fell_below_min_in_sync() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.hold(0, Kind::Write);
    rig.write(7, 7);
    let waits = rig.write(7, 8);
    assert_eq!(closes(&mut rig, 100), None);
    rig.down(1);
    rig.down(2);
    rig.heal(0, Kind::Write);
    rig.run(1_000);
    assert_eq!(
        (rig.ended.get(&waits), rig.closed),
        (Some(&OpOutcome::Aborted), Some(false))
    );
}

#[test]
fn close_flushes_again_if_a_joining_replica_started_counting_after_the_last_flush() {
    // Once for an initiator's flush, and once for a durable write on the last in-sync replica.
    for alone in [false, true] {
        let mut rig = Rig::new(3);
        rig.down(2);
        for kind in [Kind::Write, Kind::Flush].iter() {
            rig.hold(2, *kind);
        }
        rig.up(2);
        rig.run(1_000);
        assert!(rig.has_held(2, Kind::Flush));
        let waits = if alone {
            rig.hold(0, Kind::Write);
            let write = rig.write(7, 7);
            rig.down(1);
            rig.hold(0, Kind::Flush);
            rig.heal(0, Kind::Write);
            write
        } else {
            rig.write(7, 7);
            rig.hold(0, Kind::Flush);
            rig.flush()
        };
        // The replica counts from here on. Its unanswered write delays its final flush.
        rig.let_one_go(2, Kind::Flush);
        rig.step(Input::Close);
        rig.heal(2, Kind::Write);
        rig.heal(2, Kind::Flush);
        rig.heal(0, Kind::Flush);
        rig.run(1_000);
        assert!(rig.is_done(waits) && rig.closed.is_some(), "alone: {alone}");
    }
}

#[test]
fn flush_that_ended_before_the_replay_is_not_the_final_flush_of_a_close() {
    let mut rig = Rig::new(3);
    // With a replica missing, the close does not wait to clear dirty bits.
    rig.down(2);
    rig.write(7, 7);
    for slot in 0..2 {
        rig.hold(slot, Kind::Flush);
    }
    rig.step(Input::Close);
    for slot in 0..2 {
        rig.hold(slot, Kind::Write);
    }
    rig.cut_power(&[0, 1]);
    for slot in 0..2 {
        rig.heal(slot, Kind::Flush);
    }
    // Time for a flush that finds nothing yet.
    rig.run(1_000);
    for slot in 0..2 {
        rig.hold(slot, Kind::Flush);
    }
    for slot in 0..2 {
        rig.heal(slot, Kind::Write);
    }
    rig.run(100);
    assert_eq!(rig.closed, None);
    for slot in 0..2 {
        rig.heal(slot, Kind::Flush);
    }
    rig.run(100);
    assert_eq!(rig.closed, Some(false));
    assert!((0..2).all(|slot| rig.replicas[slot].disk[&7].data[0] == 7));
}

#[test]
fn write_waiting_for_min_in_sync_ends_at_close_after_all_replicas_are_lost_again() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.down(2);
    rig.hold(1, Kind::Write);
    let write = rig.write(7, 7);
    rig.down(1);
    rig.run(100);
    rig.heal(1, Kind::Write);
    rig.hold(0, Kind::StoreSet);
    rig.up(1);
    rig.run(1_000);
    assert_eq!((rig.members().len(), rig.ended.get(&write)), (2, None));
    // The set does not change.
    rig.hold(1, Kind::Flush);
    for slot in 0..2 {
        rig.down(slot);
    }
    rig.step(Input::Close);
    assert_eq!(
        (rig.ended.get(&write), rig.closed),
        (Some(&OpOutcome::WriteFailed), Some(false))
    );
}

#[test]
fn close_below_min_in_sync_waits_for_a_write_in_flight_and_its_dependants() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.down(2);
    rig.hold(0, Kind::Write);
    let write = rig.write(7, 7);
    let read = rig.read(7);
    rig.down(1);
    assert_eq!(closes(&mut rig, 100), None);
    assert_eq!((rig.ended.get(&write), rig.got(read)), (None, None));
    rig.heal(0, Kind::Write);
    rig.run(1_000);
    assert_eq!(rig.ended.get(&write), Some(&OpOutcome::WriteFailed));
    assert_eq!((rig.got(read), rig.closed), (Some(7), Some(false)));
}

#[test]
fn restarted_write_fails_at_close_because_disks_may_hold_it() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.write(7, 1);
    for slot in 0..3 {
        rig.mute(slot, Kind::Write);
    }
    let write = rig.write(7, 2);
    // The set does not change before all replicas are lost.
    for slot in 0..3 {
        rig.hold(slot, Kind::Flush);
    }
    for slot in 0..3 {
        rig.down(slot);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Write);
        rig.heal(slot, Kind::Flush);
    }
    // Its region is not reconciled until the other replicas have left.
    rig.hold(0, Kind::Hashes);
    rig.up(0);
    rig.run(5_000);
    assert_eq!((rig.members(), rig.ended.get(&write)), (vec![0], None));
    rig.step(Input::Close);
    assert_eq!(rig.ended.get(&write), Some(&OpOutcome::WriteFailed));
}

#[test]
fn close_survives_a_second_total_cache_loss() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for slot in 0..3 {
        rig.hold(slot, Kind::Write);
    }
    rig.cut_power(&[0, 1, 2]);
    rig.run(1_000);
    assert!(rig.has_held(0, Kind::Write), "the replay is running");
    rig.step(Input::Close);
    rig.cut_power(&[0, 1, 2]);
    for slot in 0..3 {
        rig.heal(slot, Kind::Write);
    }
    rig.run(2_000);
    assert!(rig.closed.is_some());
    assert!(rig.replicas.iter().all(|r| r.disk[&7].data[0] == 7));
}

#[test]
fn close_below_min_in_sync_answers_reads_waiting_for_their_region() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.write(7, 7);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.down(1);
    rig.down(2);
    let read = rig.read(7);
    assert_eq!(closes(&mut rig, 100), None);
    rig.heal(0, Kind::Hashes);
    rig.run(1_000);
    assert_eq!((rig.got(read), rig.closed.is_some()), (Some(7), true));
}
