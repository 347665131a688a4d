//! After a take-over or a failed write, a region is identical and durable on every in-sync replica
//! before it is served (R7).

use client_engine::mirror::{Input, MirrorOp, OpOutcome};
use proto_base::id::BlockIndex;
use proto_frame::frame::{Code, Kind};

use super::outages::{left_out, take_over_slowly};
use super::replica::{Block, Replica, filled};
use super::rig::Rig;

/// The gateway died with writes to two regions in flight, and one of three replicas missed them.
fn half_written() -> Rig {
    let mut rig = Rig::new(3);
    rig.hold(2, Kind::Write);
    rig.write(7, 7);
    rig.write(300, 8);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.heal(2, Kind::Write);
    rig
}

#[test]
fn region_is_served_once_it_is_equalised_and_durable() {
    let mut rig = Rig::new(3);
    rig.hold(2, Kind::Write);
    rig.write(7, 7);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.heal(2, Kind::Write);
    let dirty = rig.read(7);
    let write = rig.write(8, 8);
    let clean = rig.read(3_000);
    rig.run(1_000);
    assert_eq!(
        (rig.got(dirty), rig.is_done(write), rig.got(clean)),
        (None, false, Some(0))
    );
    for slot in 0..3 {
        rig.hold(slot, Kind::Flush);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(1_000);
    assert_eq!(
        (rig.got(dirty), rig.is_done(write)),
        (None, false),
        "a power cut could bring the other value back"
    );
    for slot in 0..3 {
        rig.heal(slot, Kind::Flush);
    }
    assert_eq!(rig.got(dirty), Some(7));
    rig.must_heal();
}

#[test]
fn regions_equalised_during_a_flush_wait_for_the_next_flush() {
    let mut rig = half_written();
    let first = rig.read(7);
    let second = rig.read(300);
    rig.hold(1, Kind::Flush);
    // One region after the other.
    for slot in 0..2 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.let_one_go(2, Kind::Hashes);
    rig.run(100);
    rig.heal(2, Kind::Hashes);
    rig.run(100);
    assert_eq!((rig.got(first), rig.got(second)), (None, None));
    rig.let_one_go(1, Kind::Flush);
    assert_eq!((rig.got(first), rig.got(second)), (Some(7), None));
    rig.must_heal();
    assert_eq!(rig.got(second), Some(8));
}

#[test]
fn region_that_is_equal_because_a_replica_was_lost_still_waits_for_a_flush() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.hold(2, Kind::Hashes);
    rig.take_over();
    let read = rig.read(7);
    for slot in 0..2 {
        rig.hold(slot, Kind::Flush);
    }
    rig.down(2);
    assert_eq!(rig.got(read), None);
    rig.must_heal();
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn reconciliation_does_not_wait_for_a_replica_that_refuses_copies() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(7, 7);
    for slot in 0..2 {
        rig.refuse(slot, Kind::CopyTo, Code::PeerRefused);
    }
    rig.up(2);
    rig.take_over();
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn replicas_that_refuse_copies_are_reattached_with_a_pause() {
    let mut rig = Rig::new(3);
    for slot in 0..3 {
        rig.write(slot as u64, 7);
        // Each needs a block from another one.
        rig.replicas[slot].put(slot as u64, Block::bad(9));
        rig.refuse(slot, Kind::CopyTo, Code::PeerRefused);
    }
    rig.take_over();
    let read = rig.read(0);
    let before = rig.count(0, Kind::Attach);
    rig.run(5_000);
    let attached = rig.count(0, Kind::Attach) - before;
    assert!(
        (5..=11).contains(&attached),
        "{attached} times in five seconds"
    );
    for slot in 0..3 {
        rig.heal(slot, Kind::CopyTo);
    }
    rig.must_heal();
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn verifying_a_region_does_not_reconcile_it() {
    let mut rig = half_written();
    for slot in 0..3 {
        rig.hold(slot, Kind::Attach);
    }
    rig.take_over();
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    // The second region is not reconciled in the background.
    rig.step(Input::LimitResync(Some(1)));
    for slot in 0..3 {
        rig.heal(slot, Kind::Attach);
    }
    let compared = rig.compare(1, false);
    rig.run(1_000);
    assert_eq!(rig.compared(compared).differ.len(), 1);
    let read = rig.read(300);
    rig.run(1_000);
    assert!(rig.got(read).is_some());
}

#[test]
fn unreconciled_region_stays_dirty_indefinitely() {
    let mut rig = half_written();
    for slot in 0..3 {
        rig.hold(slot, Kind::Attach);
    }
    rig.take_over();
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    // The second region is not reconciled in the background.
    rig.step(Input::LimitResync(Some(1)));
    for slot in 0..3 {
        rig.heal(slot, Kind::Attach);
    }
    rig.run(10_000);
    rig.take_over();
    let read = rig.read(300);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(8));
    rig.must_heal();
}

#[test]
fn region_reconciled_without_a_replica_is_not_read_before_its_eviction_even_if_it_returns() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.hold(2, Kind::Hashes);
    rig.take_over();
    let read = rig.read(7);
    rig.votes = false;
    rig.down(2);
    assert_eq!(rig.proposals.len(), 1);
    rig.up(2);
    // It answers this flush under a new attach.
    rig.flush();
    rig.run(1_000);
    assert_eq!(
        rig.got(read),
        None,
        "it may be a later session's repair source"
    );
    rig.must_heal();
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn a_read_over_two_regions_waits_for_the_first_though_the_second_is_clean() {
    let mut rig = Rig::new(3);
    rig.hold(2, Kind::Write);
    rig.write(255, 7);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.heal(2, Kind::Write);
    let read = rig.submit(MirrorOp::Read {
        block: BlockIndex(255),
        count: 2,
    });
    rig.run(1_000);
    assert_eq!(rig.got(read), None);
    rig.must_heal();
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn third_member_lost_during_reconciliation_is_evicted_at_once() {
    let mut rig = Rig::with_stamps(3);
    rig.write(7, 7);
    for replica in &mut rig.replicas[..3] {
        replica.cut_power();
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.down(2);
    assert_eq!(rig.members(), [0, 1]);
}

#[test]
fn suspect_marks_are_cleared_region_by_region() {
    let mut rig = Rig::with_stamps(3);
    rig.write(7, 1);
    rig.write(300, 1);
    rig.flush();
    rig.replicas.iter_mut().for_each(Replica::cut_power);
    take_over_slowly(&mut rig);
    assert_eq!(rig.read_within(7, 100), Some(1));
    for replica in &rig.replicas {
        assert_eq!(replica.suspect, [1].into());
        assert!(replica.has_unlisted_loss, "a region is left to compare");
    }
    assert_eq!(rig.read_within(300, 100), Some(1));
    for replica in &rig.replicas {
        assert!(replica.suspect.is_empty() && !replica.has_unlisted_loss);
    }
}

#[test]
fn replica_that_missed_writes_is_not_a_source_when_a_refused_write_is_reconciled() {
    let mut rig = left_out(0);
    let write = rig.write(7, 3);
    assert!(rig.is_done(write));
    for slot in 1..3 {
        rig.refuse(slot, Kind::Write, Code::NoSpace);
    }
    rig.write(9, 9);
    for slot in 1..3 {
        rig.heal(slot, Kind::Write);
    }
    rig.up(0);
    rig.must_heal();
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(3));
}

#[test]
fn block_torn_by_a_refused_write_becomes_readable_after_the_mirror_has_waited() {
    // Another region is never reconciled, so the replay buffer is incomplete.
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    for slot in 0..3 {
        rig.refuse(slot, Kind::Write, Code::NoSpace);
    }
    let write = rig.write(300, 8);
    assert_eq!(rig.ended.get(&write), Some(&OpOutcome::NoSpace));
    for slot in 0..3 {
        rig.replicas[slot].put(300, Block::bad(slot as u8 + 1));
        rig.heal(slot, Kind::Write);
        // The set does not change before all replicas are lost.
        rig.hold(slot, Kind::Flush);
    }
    rig.down(2);
    for replica in &mut rig.replicas[..2] {
        replica.cut_power();
    }
    for slot in 0..2 {
        rig.down(slot);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Flush);
        rig.heal(slot, Kind::Hashes);
    }
    for slot in 0..2 {
        rig.up(slot);
    }
    rig.run(10_000);
    assert!(!rig.mirror.is_serving());
    rig.up(2);
    let read = rig.read(300);
    rig.run(5_000);
    assert!(rig.got(read).is_some());
    rig.must_heal();
}

#[test]
fn write_refused_before_every_replica_was_lost_does_not_excuse_corruption() {
    let mut rig = Rig::new(1);
    rig.refuse(0, Kind::Write, Code::NoSpace);
    rig.hold(0, Kind::Hashes);
    rig.write(9, 9);
    rig.down(0);
    rig.up(0);
    rig.heal(0, Kind::Write);
    rig.heal(0, Kind::Hashes);
    rig.run(1_000);
    let write = rig.write(9, 9);
    assert!(rig.is_done(write));
    rig.must_report_corruption(0, 9, 7);
}

#[test]
fn refused_write_torn_across_a_region_boundary_becomes_readable() {
    let mut rig = Rig::new(3);
    for slot in 0..3 {
        rig.refuse(slot, Kind::Write, Code::WriteFailed);
        rig.hold(slot, Kind::Hashes);
    }
    let data = filled(8).repeat(4).into();
    let write = rig.submit(MirrorOp::Write {
        block: BlockIndex(254),
        data,
        fua: false,
    });
    assert_eq!(rig.ended.get(&write), Some(&OpOutcome::WriteFailed));
    for block in 254..258 {
        for (slot, replica) in rig.replicas[..3].iter_mut().enumerate() {
            replica.put(block, Block::bad(slot as u8 + 1));
        }
    }
    rig.must_heal();
    for block in 254..258 {
        let read = rig.read(block);
        assert!(rig.got(read).is_some(), "{block}");
    }
}

#[test]
fn replica_that_finds_a_bad_map_page_while_being_added_has_its_suspect_mark_cleared() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.down(2);
    rig.votes = false;
    rig.up(2);
    rig.run(1_000);
    assert_eq!(rig.proposals.len(), 1);
    rig.replicas[2].find_bad(0);
    rig.write(300, 1);
    rig.flush();
    rig.run(1_000);
    assert!(!rig.replicas[2].blocks[&7].bad && rig.replicas[2].suspect.is_empty());
    rig.must_heal();
}
