//! An acknowledged write is on every replica of the committed and the proposed set (R2), and a
//! flush makes it durable (R9). A request that cannot be served fails or waits, and reports why.

use client_engine::mirror::{
    FaultReason, Input, MirrorOp, OpOutcome, SetDecision, StopReason, limits,
};
use proto_base::id::{BlockIndex, RegionIndex, SetVersion};
use proto_base::limits::BLOCK_SIZE;
use proto_frame::frame::{Code, Kind, Reply, Request};

use super::replica::{Block, filled};
use super::rig::{Rig, replica_id};

fn megabyte(at: u64, byte: u8, fua: bool) -> MirrorOp {
    MirrorOp::Write {
        block: BlockIndex(at * 256),
        data: filled(byte).repeat(256).into(),
        fua,
    }
}

#[test]
fn a_discard_may_be_as_long_as_the_mirror() {
    for discard in [false, true] {
        let mut rig = Rig::new(3);
        rig.write(1_000, 7);
        let zero = rig.submit(MirrorOp::Zero {
            block: BlockIndex(0),
            count: 4096,
            fua: false,
            discard,
        });
        assert!(rig.is_done(zero));
        let read = rig.read(1_000);
        assert_eq!(rig.got(read), Some(0));
        // Unallocated regions are reconciled too.
        for replica in &mut rig.replicas[..3] {
            replica.cut_power();
        }
        rig.take_over();
        rig.must_heal();
    }
}

#[test]
fn partial_block_write_keeps_the_rest_of_the_block() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    let merge = |offset| MirrorOp::Merge {
        block: BlockIndex(7),
        offset,
        data: vec![2; 512].into(),
        fua: false,
    };
    for slot in 0..3 {
        rig.hold(slot, Kind::Read);
    }
    let both = [rig.submit(merge(512)), rig.submit(merge(1_024))];
    for slot in 0..3 {
        rig.heal(slot, Kind::Read);
    }
    assert!(both.iter().all(|id| rig.is_done(*id)));
    let expected = [vec![1; 512], vec![2; 1_024], vec![1; 2_560]].concat();
    assert!(rig.replicas.iter().all(|r| r.blocks[&7].data == expected));
}

#[test]
fn without_a_write_cache_acknowledged_writes_are_durable() {
    let mut rig = Rig::before(3, 4096);
    rig.take_over_with(|cfg| cfg.write_cache = false);
    rig.open();
    let write = rig.write(7, 7);
    assert!(rig.is_done(write) && rig.replicas.iter().all(|r| r.disk[&7].data == filled(7)));
}

/// The rig checks the number of requests in flight.
#[test]
fn requests_in_flight_stay_within_the_replica_limit() {
    let mut rig = Rig::new(3);
    rig.hold(1, Kind::Write);
    let writes: Vec<u64> = (0..600).map(|block| rig.write(block, 7)).collect();
    let flush = rig.flush();
    rig.heal(1, Kind::Write);
    rig.run(1_000);
    assert!(writes.iter().all(|write| rig.is_done(*write)) && rig.is_done(flush));
    // Also when all replicas are lost with requests in flight.
    let mut rig = Rig::new(3);
    rig.hold(1, Kind::Write);
    let writes: Vec<u64> = (0..600).map(|block| rig.write(block, 7)).collect();
    for slot in 0..3 {
        rig.down(slot);
    }
    rig.must_heal();
    assert!(writes.iter().all(|write| rig.is_done(*write)));
    // Also during a replay.
    let mut rig = Rig::new(3);
    for block in 0..600 {
        rig.write(block, 8);
    }
    rig.cut_power(&[0, 1, 2]);
    rig.run(1_000);
    let read = rig.read(599);
    assert_eq!(rig.got(read), Some(8));
    assert_eq!(rig.power_ons, 0);
    rig.must_heal();
}

#[test]
fn a_write_is_dropped_only_if_it_was_never_sent() {
    let mut rig = Rig::new(3);
    for slot in 0..3 {
        rig.hold(slot, Kind::Write);
    }
    let first = rig.write(7, 7);
    let waits = rig.write(7, 8);
    rig.step(Input::Abort { id: waits });
    assert_eq!(rig.ended.get(&waits), Some(&OpOutcome::Aborted));
    rig.step(Input::Abort { id: first });
    // The write is waiting again, but parts of it may be on disk.
    for slot in 0..3 {
        rig.down(slot);
    }
    rig.step(Input::Abort { id: first });
    assert_eq!(rig.ended.get(&first), None);
    rig.must_heal();
    assert!(rig.is_done(first));
}

/// Answers the hash requests for the region that starts at this block.
fn let_hashes_go(rig: &mut Rig, first: u64) {
    let of_region =
        |request: &Request| matches!(request, Request::Hashes { block, .. } if block.0 == first);
    while let Some(slot) = rig
        .held
        .iter()
        .find(|frame| of_region(&frame.request))
        .map(|frame| frame.slot)
    {
        rig.let_go(slot, of_region);
    }
}

#[test]
fn restarted_discard_does_not_undo_a_newer_write() {
    let mut rig = Rig::new(3);
    for block in [0, 7, 300, 400] {
        rig.write(block, 7);
    }
    for slot in 0..3 {
        rig.mute(slot, Kind::Discard);
    }
    let discard = rig.submit(MirrorOp::Zero {
        block: BlockIndex(5),
        count: 300,
        fua: false,
        discard: true,
    });
    rig.forget_all();
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    for slot in 0..3 {
        rig.down(slot);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Discard);
    }
    rig.open();
    let read = rig.read(7);
    let write = rig.write(7, 9);
    // Its first region is reconciled long before its second.
    let_hashes_go(&mut rig, 0);
    rig.run(1_000);
    assert_eq!((rig.got(read), rig.ended.get(&discard)), (Some(0), None));
    assert!(!rig.is_done(write));
    rig.must_heal();
    let read = rig.read(7);
    assert_eq!((rig.is_done(discard), rig.got(read)), (true, Some(9)));
}

#[test]
fn restarted_write_is_not_overtaken_when_another_write_in_its_region_is_refused() {
    let mut rig = Rig::new(3);
    for slot in 0..3 {
        rig.mute(slot, Kind::Write);
    }
    let old = rig.submit(MirrorOp::Write {
        block: BlockIndex(250),
        data: filled(1).repeat(10).into(),
        fua: false,
    });
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    // Before the set changes.
    for slot in 0..3 {
        rig.hold(slot, Kind::Flush);
    }
    for slot in 0..3 {
        rig.down(slot);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Write);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Flush);
    }
    rig.open();
    // It waits for its second region, and then for a comparison of the first.
    let_hashes_go(&mut rig, 0);
    rig.run(100);
    let compared = rig.compare(0, false);
    rig.run(5_000);
    let_hashes_go(&mut rig, 256);
    rig.run(100);
    assert_eq!(
        (rig.ended.get(&old), rig.ended.get(&compared)),
        (None, None)
    );
    refuse_everywhere(&mut rig, Code::NoSpace);
    let refused = rig.write(400, 2);
    assert_eq!(rig.ended.get(&refused), Some(&OpOutcome::NoSpace));
    for slot in 0..3 {
        rig.heal(slot, Kind::Write);
    }
    let new = rig.write(250, 3);
    let_hashes_go(&mut rig, 0);
    rig.must_heal();
    let read = rig.read(250);
    assert_eq!(
        (rig.is_done(old), rig.is_done(new), rig.got(read)),
        (true, true, Some(3))
    );
}

#[test]
fn aborted_requests_leave_nothing_behind() {
    let mut rig = Rig::new(3);
    rig.hold(1, Kind::Write);
    // The first write takes the lock, others wait for it, and the last ones wait for a free slot.
    let writes: Vec<u64> = (0..300).map(|n| rig.write(n % 3, n as u8)).collect();
    for id in writes.iter().skip(3).filter(|id| *id % 2 == 0) {
        rig.step(Input::Abort { id: *id });
        assert_eq!(rig.ended.get(id), Some(&OpOutcome::Aborted));
    }
    rig.heal(1, Kind::Write);
    assert!(writes.iter().all(|id| rig.ended.contains_key(id)));
    let more: Vec<u64> = (0..300).map(|n| rig.write(n, n as u8)).collect();
    assert!(more.iter().all(|id| rig.is_done(*id)));
    rig.must_heal();
}

#[test]
fn flushes_failed_by_a_power_on_free_their_slots() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for replica in &mut rig.replicas[..3] {
        replica.cut_power();
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Attach);
    }
    rig.take_over();
    // More than the limit of active requests.
    let flushes: Vec<u64> = (0..300).map(|_| rig.flush()).collect();
    for slot in 0..3 {
        rig.heal(slot, Kind::Attach);
    }
    rig.run(20_000);
    assert!(
        flushes
            .iter()
            .all(|id| rig.ended.get(id) == Some(&OpOutcome::WriteFailed))
    );
    let more: Vec<u64> = (0..300).map(|n| rig.write(n, n as u8)).collect();
    assert!(more.iter().all(|id| rig.is_done(*id)));
    rig.must_heal();
}

#[test]
fn below_min_in_sync_nothing_is_acknowledged() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.down(1);
    rig.hold(0, Kind::Write);
    let out = rig.write(6, 6);
    rig.down(2);
    rig.heal(0, Kind::Write);
    let write = rig.write(7, 7);
    rig.run(2_000);
    assert!(!rig.is_done(out) && !rig.is_done(write));
    assert_eq!(rig.replicas[0].holds(7), 0, "no write begins");
    rig.must_heal();
    assert!(rig.is_done(out) && rig.is_done(write));
}

#[test]
fn replica_added_and_lost_again_does_not_satisfy_min_in_sync() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.down(1);
    rig.hold(0, Kind::Write);
    let write = rig.write(7, 7);
    rig.down(2);
    rig.heal(0, Kind::Write);
    rig.votes = false;
    rig.up(1);
    rig.run(1_000);
    assert_eq!(rig.proposals.len(), 1);
    rig.hold(1, Kind::StoreSet);
    rig.decide();
    rig.down(1);
    rig.run(1_000);
    assert!(!rig.is_done(write));
    rig.must_heal();
    assert!(rig.is_done(write));
}

#[test]
fn write_waiting_for_min_in_sync_fails_when_its_replicas_are_lost() {
    // Either every cache is lost while the replay buffer is incomplete, or another replica becomes
    // the set.
    for adopted in [false, true] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        for slot in 0..3 {
            rig.hold(slot, Kind::Hashes);
        }
        // This replica lacks a checksum, so the buffer is incomplete until region 0 is reconciled.
        rig.replicas[1].kill();
        rig.take_over_with(|cfg| cfg.min_in_sync = 3);
        rig.hold(2, Kind::Write);
        let write = rig.write(300, 7);
        rig.down(2);
        assert_eq!((rig.members(), rig.is_done(write)), (vec![0, 1], false));
        if adopted {
            for slot in 0..2 {
                rig.down(slot);
            }
            rig.up(2);
            rig.recover();
            rig.run(15_000);
            assert_eq!(rig.members(), [2]);
        } else {
            rig.cut_power(&[0, 1]);
            rig.run(1_000);
            assert_eq!(rig.power_ons, 1);
        }
        assert_eq!(
            rig.ended.get(&write),
            Some(&OpOutcome::WriteFailed),
            "adopted: {adopted}"
        );
        rig.must_heal();
    }
}

#[test]
fn write_waiting_for_min_in_sync_survives_a_power_cut_during_reconciliation() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over_with(|cfg| cfg.min_in_sync = 3);
    rig.hold(2, Kind::Write);
    let write = rig.write(300, 8);
    rig.down(2);
    rig.cut_power(&[0, 1]);
    rig.must_heal();
    assert_eq!(rig.power_ons, 0);
    assert_eq!(rig.ended.get(&write), Some(&OpOutcome::Done));
    for (block, data) in [(7, 7), (300, 8)] {
        let read = rig.read(block);
        assert_eq!(rig.got(read), Some(data));
    }
}

#[test]
fn write_waiting_for_min_in_sync_keeps_its_lock_until_the_current_replicas_have_it() {
    // A replica has not answered, or is lost but could still be a later session's repair source.
    for lost in [false, true] {
        let mut rig = Rig::before(3, 4096);
        rig.take_over_with(|cfg| cfg.min_in_sync = 3);
        rig.open();
        rig.hold(1, Kind::Write);
        let write = rig.write(7, 7);
        rig.down(2);
        assert_eq!(rig.members(), [0, 1]);
        if lost {
            rig.votes = false;
            rig.down(1);
        }
        let read = rig.read(7);
        rig.run(1_000);
        assert_eq!(
            (rig.got(read), rig.is_done(write)),
            (None, false),
            "lost: {lost}"
        );
        rig.must_heal();
        assert!(rig.got(read).is_some() && rig.is_done(write));
    }
}

/// The rig fails on a second acknowledgement.
#[test]
fn a_write_is_acknowledged_once_though_a_joining_replica_has_not_answered() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(300, 7);
    rig.hold(0, Kind::Hashes);
    rig.hold(2, Kind::Write);
    rig.up(2);
    let write = rig.write(7, 7);
    assert!(rig.is_done(write));
    rig.down(1);
    // Nor again when the mirror reopens.
    rig.hold(2, Kind::Flush);
    rig.flush();
    rig.down(0);
    rig.must_heal();
}

#[test]
fn replay_buffer_is_bounded_and_emptied_by_a_flush() {
    let mut rig = Rig::new(3);
    rig.hold(2, Kind::Flush);
    let writes: Vec<u64> = (0..40)
        .map(|n| rig.submit(megabyte(n % 16, n as u8, false)))
        .collect();
    rig.run(1_000);
    let done = writes.iter().filter(|write| rig.is_done(**write)).count() as u64;
    assert!(
        done * 256 * BLOCK_SIZE <= limits::MAX_KEPT_BYTES,
        "{done} MiB are acknowledged"
    );
    rig.heal(2, Kind::Flush);
    rig.run(2_000);
    assert!(writes.iter().all(|write| rig.is_done(*write)));
    rig.must_heal();
}

#[test]
fn durable_writes_do_not_fill_the_replay_buffer() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(7, 7);
    for n in 0..40 {
        let write = rig.submit(megabyte(n % 16, n as u8, true));
        rig.run(100);
        assert!(rig.is_done(write), "the {n}th");
    }
}

// ---- disks that refuse ----

/// Makes every disk refuse writes, and holds back the reconciliation that follows.
fn refuse_everywhere(rig: &mut Rig, code: Code) {
    for slot in 0..3 {
        rig.refuse(slot, Kind::Write, code);
        rig.hold(slot, Kind::Hashes);
    }
}

#[test]
fn write_refused_by_every_disk_fails_without_an_eviction() {
    for (code, outcome) in [
        (Code::NoSpace, OpOutcome::NoSpace),
        (Code::WriteFailed, OpOutcome::WriteFailed),
    ] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        refuse_everywhere(&mut rig, code);
        let write = rig.write(7, 8);
        assert_eq!(rig.ended.get(&write), Some(&outcome));
        assert_eq!(rig.members(), [0, 1, 2]);
        assert!(
            rig.mirror.is_serving() && rig.events.iter().all(|e| !format!("{e}").contains("left"))
        );
        // One replica wrote part of it. The replicas are equalised before the next read.
        rig.replicas[1].put(7, Block::good(9));
        let read = rig.read(7);
        rig.run(1_000);
        assert_eq!(rig.got(read), None);
        rig.must_heal();
        assert!(rig.got(read).is_some());
    }
}

#[test]
fn disk_error_beside_a_full_pool_keeps_its_cause() {
    let mut rig = Rig::new(3);
    rig.refuse(1, Kind::Write, Code::WriteFailed);
    rig.refuse(2, Kind::Write, Code::NoSpace);
    rig.write(7, 7);
    rig.run(100);
    assert!(rig.was_lost(1, FaultReason::Refused(Code::WriteFailed)));
    assert!(rig.was_lost(2, FaultReason::Refused(Code::NoSpace)));
}

#[test]
fn read_behind_a_refused_write_waits_for_reconciliation() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    refuse_everywhere(&mut rig, Code::NoSpace);
    rig.hold(0, Kind::Write);
    let write = rig.write(7, 8);
    let read = rig.read(7);
    rig.replicas[1].put(7, Block::good(9));
    rig.answer(0, Kind::Write, |_| Reply::Failed {
        kind: Kind::Write,
        code: Code::NoSpace,
        block: 0,
    });
    rig.run(1_000);
    assert_eq!(
        (rig.ended.get(&write), rig.got(read)),
        (Some(&OpOutcome::NoSpace), None)
    );
    rig.must_heal();
    assert!(rig.got(read).is_some());
}

#[test]
fn refused_write_is_reconciled_even_after_every_replica_was_lost() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    refuse_everywhere(&mut rig, Code::NoSpace);
    rig.write(7, 8);
    // The partial write matches no checksum on any replica.
    for (slot, replica) in rig.replicas[..3].iter_mut().enumerate() {
        replica.put(7, Block::bad(8 + slot as u8));
    }
    for slot in 0..3 {
        rig.down(slot);
    }
    rig.open();
    rig.must_heal();
    let read = rig.read(7);
    assert!(rig.got(read).is_some(), "{:?}", rig.ended.get(&read));
}

#[test]
fn refused_writes_in_a_region_do_not_excuse_a_corrupt_block() {
    // Nor does a refused write to the block itself, if it was rewritten since.
    for refused_before in [false, true] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        if refused_before {
            refuse_everywhere(&mut rig, Code::NoSpace);
            rig.write(9, 8);
            for slot in 0..3 {
                rig.heal(slot, Kind::Write);
            }
            for slot in 0..3 {
                rig.heal(slot, Kind::Hashes);
            }
            rig.run(5_000);
        }
        let write = rig.write(9, 9);
        assert!(rig.is_done(write));
        refuse_everywhere(&mut rig, Code::NoSpace);
        rig.write(7, 8);
        rig.replicas[0].put(7, Block::bad(8));
        rig.replicas[0].put(9, Block::bad(66));
        for slot in (0..3).rev() {
            rig.down(slot);
        }
        for slot in 0..3 {
            rig.heal(slot, Kind::Write);
        }
        for slot in 0..3 {
            rig.heal(slot, Kind::Hashes);
        }
        rig.up(0);
        rig.run(20_000);
        let undefined = rig.read(7);
        let bad = rig.read(9);
        assert_eq!(rig.got(undefined), Some(8));
        assert!(
            matches!(rig.ended.get(&bad), Some(OpOutcome::Medium { .. })),
            "refused before: {refused_before}"
        );
    }
}

#[test]
fn write_refused_by_one_disk_succeeds_and_evicts_that_replica() {
    for slot in 0..3 {
        let mut rig = Rig::new(3);
        for s in (0..3).filter(|s| *s != slot) {
            rig.hold(s, Kind::Write);
        }
        rig.refuse(slot, Kind::Write, Code::WriteFailed);
        let write = rig.write(7, 8);
        assert_eq!(
            (rig.ended.get(&write), rig.members()),
            (None, vec![0, 1, 2]),
            "the others may refuse it as well"
        );
        for s in (0..3).filter(|s| *s != slot) {
            rig.heal(s, Kind::Write);
        }
        assert!(rig.is_done(write));
        assert!(!rig.members().contains(&slot));
        rig.must_heal();
    }
}

#[test]
fn refused_write_is_not_reported_while_a_replica_being_added_may_differ() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.votes = false;
    rig.up(2);
    rig.run(1_000);
    assert_eq!(rig.proposals.len(), 1, "it is to be added");
    for slot in 0..2 {
        rig.refuse(slot, Kind::Write, Code::WriteFailed);
    }
    rig.hold(2, Kind::Write);
    let write = rig.write(7, 7);
    rig.down(2);
    rig.run(500);
    assert_eq!(rig.ended.get(&write), None);
    rig.must_heal();
    assert!(rig.ended.contains_key(&write));
}

#[test]
fn joining_replica_that_completed_a_refused_write_is_equalised_and_continues() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(300, 7);
    rig.hold(0, Kind::Hashes);
    rig.up(2);
    for slot in 0..2 {
        rig.refuse(slot, Kind::Write, Code::WriteFailed);
    }
    let write = rig.write(7, 7);
    assert_eq!(rig.ended.get(&write), Some(&OpOutcome::WriteFailed));
    assert_eq!(rig.replicas[2].holds(7), 7);
    rig.heal(0, Kind::Hashes);
    rig.run(2_000);
    assert_eq!(
        (rig.members(), rig.replicas[2].holds(7)),
        (vec![0, 1, 2], 0)
    );
    assert!(!rig.was_lost(2, FaultReason::CopyInDoubt));
    rig.must_heal();
}

#[test]
fn joining_replica_listed_before_a_refused_write_is_equalised_there() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(300, 7);
    for slot in 0..2 {
        rig.refuse(slot, Kind::Write, Code::NoSpace);
    }
    rig.hold(2, Kind::Write);
    rig.hold(0, Kind::ListRegions);
    rig.up(2);
    // It completes the write after listing its regions, and the in-sync replicas are reconciled
    // before they list theirs.
    let write = rig.write(7, 7);
    rig.run(100);
    assert_eq!(rig.ended.get(&write), Some(&OpOutcome::NoSpace));
    rig.heal(2, Kind::Write);
    rig.run(1_000);
    for replica in &mut rig.replicas[..2] {
        replica.dirty.clear();
    }
    rig.heal(0, Kind::ListRegions);
    rig.must_heal();
}

/// The only in-sync disk has refused a write that a replica about to enter the set completed.
fn one_full_replica_and_one_with_room() -> (Rig, u64) {
    let mut rig = Rig::new(2);
    rig.down(1);
    rig.write(300, 7);
    rig.refuse(0, Kind::Write, Code::NoSpace);
    rig.hold(1, Kind::Flush);
    rig.up(1);
    rig.run(1_000);
    // Its resync data is durable, but its final flush is unanswered.
    rig.let_one_go(1, Kind::Flush);
    rig.run(100);
    let write = rig.write(7, 7);
    (rig, write)
}

#[test]
fn replica_with_free_space_takes_over_when_all_in_sync_disks_are_full() {
    let (mut rig, write) = one_full_replica_and_one_with_room();
    assert_eq!(
        (rig.ended.get(&write), rig.members()),
        (None, vec![0]),
        "it counts, and is about to enter the set"
    );
    rig.heal(1, Kind::Flush);
    rig.run(1_000);
    assert_eq!((rig.is_done(write), rig.members()), (true, vec![1]));
    rig.must_heal();
}

#[test]
fn closing_mirror_does_not_wait_for_a_replica_with_free_space() {
    let (mut rig, write) = one_full_replica_and_one_with_room();
    rig.step(Input::Close);
    assert_eq!(rig.ended.get(&write), Some(&OpOutcome::NoSpace));
    rig.heal(1, Kind::Flush);
    rig.run(5_000);
    assert!(rig.closed.is_some());
}

#[test]
fn aborted_requests_in_flight_end_when_every_replica_is_lost() {
    let mut rig = Rig::new(1);
    for slot in 0..1 {
        for kind in [Kind::Read, Kind::Flush, Kind::Write].iter() {
            rig.hold(slot, *kind);
        }
    }
    let merge = rig.submit(MirrorOp::Merge {
        block: BlockIndex(3),
        offset: 512,
        data: vec![3; 512].into(),
        fua: false,
    });
    rig.step(Input::Abort { id: merge });
    rig.let_one_go(0, Kind::Read);
    let out = [rig.read(1), rig.flush(), rig.write(2, 2)];
    for id in out {
        rig.step(Input::Abort { id });
    }
    rig.down(0);
    rig.run(1_000);
    let ended = [out[0], out[1], out[2], merge].map(|id| rig.ended.get(&id).cloned());
    assert_eq!(
        ended,
        [
            Some(OpOutcome::Aborted),
            Some(OpOutcome::Aborted),
            None,
            None
        ],
        "writes may have been done"
    );
    rig.must_heal();
}

#[test]
fn queued_comparison_starts_once_after_every_replica_is_lost() {
    let mut rig = Rig::with_min_in_sync_two();
    for slot in 1..3 {
        rig.down(slot);
    }
    let writes: Vec<u64> = (0..200).map(|block| rig.write(block, 7)).collect();
    rig.votes = false;
    rig.up(1);
    rig.run(1_000);
    assert_eq!(rig.proposals.len(), 1);
    let comparison = rig.submit(MirrorOp::Compare {
        region: RegionIndex(5),
        repair: false,
    });
    for slot in 0..2 {
        rig.down(slot);
    }
    rig.votes = true;
    rig.decide();
    // Writes occupy every slot ahead of it.
    for slot in 0..2 {
        rig.hold(slot, Kind::Write);
    }
    for slot in 0..2 {
        rig.up(slot);
    }
    rig.run(3_000);
    rig.must_heal();
    assert!(rig.ended.contains_key(&comparison) && writes.iter().all(|write| rig.is_done(*write)));
}

#[test]
fn reads_and_flushes_pass_writes_waiting_for_min_in_sync() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.write(1, 1);
    for slot in 1..3 {
        rig.down(slot);
    }
    let writes: Vec<u64> = (0..300).map(|block| rig.write(block, 7)).collect();
    let read = rig.read(1);
    let flush = rig.flush();
    rig.run(1_000);
    assert_eq!((rig.got(read), rig.is_done(flush)), (Some(1), true));
    assert!(writes.iter().all(|write| !rig.ended.contains_key(write)));
    rig.down(0);
    rig.must_heal();
    assert!(writes.iter().all(|write| rig.is_done(*write)));
}

#[test]
fn invalid_reply_evicts_the_replica() {
    let mut rig = Rig::new(3);
    rig.hold(1, Kind::Write);
    let write = rig.write(7, 7);
    rig.answer(1, Kind::Write, |_| Reply::Hashes(Vec::new()));
    assert!(rig.is_done(write) && rig.was_lost(1, FaultReason::Nonsense));
}

#[test]
fn replica_that_receives_only_corrupt_writes_is_evicted() {
    let mut rig = Rig::new(3);
    rig.refuse(1, Kind::Write, Code::BadData);
    let write = rig.write(7, 7);
    assert!(rig.is_done(write) && rig.was_lost(1, FaultReason::Refused(Code::BadData)));
    assert!(rig.count(1, Kind::Write) < 10);
}

// ---- lost replicas ----

#[test]
fn lost_connection_causes_no_wait() {
    for kind in [Kind::Write, Kind::Flush] {
        let mut rig = Rig::new(3);
        rig.hold(2, kind);
        let id = if kind == Kind::Write {
            rig.write(7, 7)
        } else {
            rig.flush()
        };
        assert!(!rig.is_done(id));
        rig.down(2);
        assert!(rig.is_done(id));
    }
}

#[test]
fn silent_replica_is_evicted() {
    for (kind, ms) in [
        (Kind::Write, limits::REQUEST_TIMEOUT_MS),
        (Kind::Flush, limits::FLUSH_TIMEOUT_MS),
    ] {
        let mut rig = Rig::new(3);
        rig.hold(2, kind);
        let id = if kind == Kind::Write {
            rig.write(7, 7)
        } else {
            rig.flush()
        };
        rig.run(ms + 100);
        assert!(rig.is_done(id) && rig.was_lost(2, FaultReason::TimedOut));
    }
}

#[test]
fn replica_on_a_slow_link_stays_while_it_answers_in_order() {
    let mut rig = Rig::new(3);
    for kind in [Kind::Write, Kind::Flush].iter() {
        rig.hold(2, *kind);
    }
    for block in 0..15 {
        rig.write(block, 7);
    }
    for _ in 0..14 {
        rig.run(1_500);
        rig.let_one_go(2, Kind::Write);
    }
    assert_eq!(rig.members(), [0, 1, 2]);
    // A request that it skipped, as with a hung disk, is late at once.
    rig.run(100);
    rig.write(300, 7);
    rig.let_go(2, |request| {
        matches!(
            request,
            Request::Write {
                block: BlockIndex(300),
                ..
            }
        )
    });
    rig.run(100);
    assert!(rig.was_lost(2, FaultReason::TimedOut));
    rig.must_heal();

    // A replica that answers only occasionally gets no extra time either.
    let mut rig = Rig::new(3);
    for kind in [Kind::Write, Kind::Flush].iter() {
        rig.hold(2, *kind);
    }
    for block in 0..6 {
        rig.write(block, 7);
    }
    rig.run(5_000);
    rig.let_one_go(2, Kind::Write);
    rig.run(4_000);
    assert!(rig.was_lost(2, FaultReason::TimedOut));
}

#[test]
fn replica_with_hung_writes_is_reattached_at_once_when_requests_need_it() {
    let mut rig = Rig::new(1);
    rig.hold(0, Kind::Write);
    for _ in 0..4 {
        let write = rig.write(7, 7);
        rig.run(1_400);
        rig.down(0);
        rig.up(0);
        rig.run(600);
        assert!(rig.has_held(0, Kind::Write), "{write} was sent again");
    }
    rig.must_heal();
}

#[test]
fn writes_are_acknowledged_after_the_survivors_store_the_smaller_set() {
    let mut rig = Rig::new(3);
    rig.hold(2, Kind::Write);
    let out = rig.write(6, 6);
    rig.hold(0, Kind::StoreSet);
    rig.down(2);
    assert_eq!(rig.members(), [0, 1]);
    // A replica that has returned meanwhile is not added before that.
    rig.heal(2, Kind::Write);
    rig.up(2);
    rig.run(3_000);
    let write = rig.write(7, 7);
    let flush = rig.flush();
    rig.run(3_000);
    assert!(!rig.is_done(out) && !rig.is_done(write) && !rig.is_done(flush));
    assert_eq!(rig.members(), [0, 1]);
    rig.heal(0, Kind::StoreSet);
    assert!(rig.is_done(out) && rig.is_done(write) && rig.is_done(flush));
    rig.must_heal();
}

#[test]
fn session_adopts_a_newer_set_from_raft() {
    let mut rig = Rig::new(3);
    rig.votes = false;
    rig.down(2);
    // Raft's set lacks replica 1 as well.
    rig.proposals.clear();
    rig.raft.version = SetVersion(4);
    rig.raft.members = vec![replica_id(0)];
    let version = SetVersion(4);
    let members = vec![replica_id(0)];
    let awaited = Vec::new();
    rig.votes = true;
    rig.step(Input::SetDecided(SetDecision::Refused {
        version,
        members,
        awaited,
    }));
    assert_eq!(rig.mirror.status().set.members, [replica_id(0)]);
    assert!(
        rig.was_lost(1, FaultReason::CopyInDoubt),
        "it comes back by joining"
    );
    rig.must_heal();
    let write = rig.write(7, 7);
    assert!(rig.is_done(write));

    rig.votes = false;
    rig.down(2);
    rig.step(Input::SetDecided(SetDecision::Superseded));
    assert_eq!(rig.stopped, Some(StopReason::Superseded));
}

#[test]
fn late_store_reply_for_an_older_set_is_ignored() {
    let mut rig = Rig::new(3);
    rig.hold(0, Kind::StoreSet);
    rig.down(2);
    rig.down(1);
    assert_eq!(rig.members(), [0]);
    rig.let_one_go(0, Kind::StoreSet);
    let write = rig.write(7, 7);
    assert!(!rig.is_done(write));
    rig.heal(0, Kind::StoreSet);
    assert!(rig.is_done(write));
    rig.must_heal();
}

#[test]
fn write_in_flight_becomes_durable_on_the_last_replica_as_the_others_are_lost() {
    let mut rig = Rig::new(3);
    for slot in 1..3 {
        rig.hold(slot, Kind::Write);
    }
    let write = rig.write(7, 7);
    rig.down(1);
    rig.down(2);
    assert!(rig.is_done(write));
    assert_eq!(rig.replicas[0].disk[&7].data, filled(7));
}

#[test]
fn write_on_only_the_last_replica_is_flushed_before_acknowledgement() {
    let mut rig = Rig::new(3);
    rig.hold(0, Kind::Write);
    let write = rig.write(7, 7);
    rig.down(1);
    rig.down(2);
    rig.hold(0, Kind::Flush);
    rig.heal(0, Kind::Write);
    assert!(!rig.is_done(write));
    rig.heal(0, Kind::Flush);
    assert!(rig.is_done(write));
    assert_eq!(rig.replicas[0].disk[&7].data, filled(7));
}

#[test]
fn undecided_set_change_is_awaited_after_all_replicas_return() {
    let mut rig = Rig::new(3);
    rig.votes = false;
    rig.down(2);
    assert_eq!(rig.proposals.len(), 1);
    for slot in 0..2 {
        rig.down(slot);
    }
    rig.open();
    let write = rig.write(7, 7);
    rig.run(5_000);
    assert!(!rig.is_done(write), "it may be committed");
    rig.must_heal();
    assert!(rig.is_done(write));
}

#[test]
fn replica_back_before_its_eviction_does_not_count_for_the_writes_it_lost() {
    // The eviction, or an addition that may already be committed, is undecided.
    for added in [false, true] {
        let mut rig = Rig::new(3);
        if added {
            rig.down(2);
        }
        rig.votes = false;
        if added {
            rig.up(2);
            rig.run(1_000);
            assert_eq!(rig.proposals.len(), 1);
        }
        let write = rig.write(7, 7);
        assert!(rig.is_done(write));
        rig.hold(0, Kind::Hashes);
        rig.cut_power(&[2]);
        let flush = rig.flush();
        let later = rig.write(8, 8);
        rig.run(1_000);
        // It receives the lost data, but does not flush it.
        rig.hold(2, Kind::Flush);
        rig.heal(0, Kind::Hashes);
        rig.run(2_000);
        assert!(!rig.is_done(flush), "added: {added}");
        rig.must_heal();
        assert!(rig.is_done(flush) && rig.is_done(later));
    }
}

#[test]
fn set_change_interrupted_by_the_loss_of_all_replicas_does_not_block_their_return() {
    // The replicas stored the set but the replies were lost, did not store it, or did not flush for
    // it.
    for case in 0..3 {
        let mut rig = Rig::new(3);
        let kind = if case == 2 {
            Kind::Flush
        } else {
            Kind::StoreSet
        };
        for slot in 0..2 {
            if case == 0 {
                rig.mute(slot, kind)
            } else {
                rig.hold(slot, kind)
            }
        }
        rig.down(2);
        for slot in 0..2 {
            rig.down(slot);
        }
        let write = rig.write(7, 7);
        for slot in 0..2 {
            rig.heal(slot, kind);
        }
        for slot in 0..if case == 2 { 3 } else { 2 } {
            rig.up(slot);
        }
        rig.run(3_000);
        assert!(rig.is_done(write), "case {case}");
        rig.must_heal();
    }
}

// ---- lost caches ----

#[test]
fn replay_does_not_undo_durable_writes() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.write_durably(7, 2);
    rig.cut_power(&[0, 1, 2]);
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn replay_does_not_wait_for_a_lost_replica() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.hold(2, Kind::Write);
    rig.cut_power(&[0, 1, 2]);
    let read = rig.read(7);
    assert_eq!(rig.got(read), None);
    rig.down(2);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(7));
    rig.must_heal();
}

#[test]
fn second_power_cut_during_a_replay_loses_nothing() {
    let mut rig = Rig::new(3);
    rig.write(0, 1);
    rig.flush();
    for block in 0..100 {
        rig.write(block, 7);
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Write);
    }
    let hashes = rig.count(0, Kind::Hashes);
    rig.cut_power(&[0, 1, 2]);
    let read = rig.read(99);
    rig.run(2_000);
    // No lock would keep a copy from overwriting replayed data.
    assert_eq!((rig.got(read), rig.count(0, Kind::Hashes)), (None, hashes));
    rig.cut_power(&[0, 1, 2]);
    for slot in 0..3 {
        rig.heal(slot, Kind::Write);
    }
    rig.run(1_000);
    assert_eq!((rig.got(read), rig.power_ons), (Some(7), 0));
    assert!(
        rig.replicas.iter().all(|r| r.told),
        "the next session counts on all of them"
    );
    rig.must_heal();
}

#[test]
fn flush_that_ended_during_a_replay_does_not_cover_it() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for slot in 0..3 {
        rig.hold(slot, Kind::Write);
    }
    let flushes = rig.count(0, Kind::Flush);
    rig.cut_power(&[0, 1, 2]);
    rig.run(1_000);
    assert!(rig.count(0, Kind::Flush) > flushes);
    for slot in 0..3 {
        rig.hold(slot, Kind::Flush);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Write);
    }
    assert!(rig.mirror.is_serving());
    rig.cut_power(&[0, 1, 2]);
    for slot in 0..3 {
        rig.heal(slot, Kind::Flush);
    }
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!((rig.got(read), rig.power_ons), (Some(7), 0));
    rig.must_heal();
}

#[test]
fn complete_replay_buffer_avoids_waiting_for_replicas_after_a_power_cut() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for replica in &mut rig.replicas[..3] {
        replica.cut_power();
    }
    for slot in 0..3 {
        rig.down(slot);
    }
    for slot in 0..2 {
        rig.up(slot);
    }
    let read = rig.read(7);
    rig.run(20_000);
    assert_eq!((rig.got(read), rig.power_ons), (Some(7), 0));
    rig.must_heal();
}

#[test]
fn write_waiting_for_min_in_sync_can_be_aborted() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.down(1);
    rig.hold(0, Kind::Write);
    let write = rig.write(7, 7);
    rig.down(2);
    rig.heal(0, Kind::Write);
    assert!(!rig.is_done(write));
    rig.step(Input::Abort { id: write });
    assert!(rig.is_done(write));
    let write = rig.write(8, 8);
    rig.step(Input::Abort { id: write });
    assert_eq!(rig.ended.get(&write), Some(&OpOutcome::Aborted));
    rig.must_heal();
}

#[test]
fn a_discard_is_as_durable_as_a_write() {
    for alone in [false, true] {
        let mut rig = Rig::before(3, 4096);
        rig.take_over_with(|config| config.write_cache = alone);
        rig.open();
        rig.write(7, 7);
        rig.flush();
        if alone {
            for slot in 1..3 {
                rig.down(slot);
            }
        }
        let discard = rig.submit(MirrorOp::Zero {
            block: BlockIndex(7),
            count: 1,
            fua: false,
            discard: true,
        });
        assert!(rig.is_done(discard));
        assert!(
            rig.members()
                .iter()
                .all(|slot| !rig.replicas[*slot].disk.contains_key(&7)),
            "alone: {alone}"
        );
    }
}

#[test]
fn queued_requests_get_a_slot_when_the_mirror_reopens() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(300, 7);
    rig.hold(0, Kind::Hashes);
    rig.hold(2, Kind::Write);
    rig.up(2);
    let writes: Vec<u64> = (0..200).map(|block| rig.write(block, 7)).collect();
    assert_eq!(
        writes.iter().filter(|write| rig.is_done(**write)).count(),
        limits::MAX_OPEN_OPS
    );
    // The set does not change.
    rig.hold(1, Kind::Flush);
    rig.down(0);
    rig.down(1);
    rig.must_heal();
}

#[test]
fn just_granted_lock_is_void_when_every_replica_is_lost() {
    let mut rig = Rig::new(4);
    rig.down(3);
    rig.hold(2, Kind::Write);
    // This write delays the join.
    rig.write(600, 1);
    rig.up(3);
    rig.hold(3, Kind::Write);
    let first = rig.write(7, 1);
    rig.let_go(
        2,
        |request| matches!(request, Request::Write { block, .. } if block.0 == 7),
    );
    assert!(rig.is_done(first));
    let waits = rig.write(7, 2);
    for slot in 0..2 {
        rig.refuse(slot, Kind::Write, Code::NoSpace);
        rig.write(8 + slot as u64, 1);
        rig.heal(slot, Kind::Write);
    }
    rig.run(limits::REQUEST_TIMEOUT_MS + 100);
    rig.must_heal();
    assert!(rig.is_done(waits));
}

#[test]
fn occasionally_slow_last_replica_gets_no_backoff() {
    let mut rig = Rig::new(1);
    for nth in 0..6 {
        rig.hold(0, Kind::Read);
        let read = rig.read(7);
        rig.run(limits::REQUEST_TIMEOUT_MS + 100);
        rig.heal(0, Kind::Read);
        rig.run(3_000);
        assert_eq!(rig.got(read), Some(0), "time {nth}");
        rig.run(60_000);
    }
}

#[test]
fn replica_that_does_not_count_yet_delays_no_flush_or_eviction() {
    for lost in [false, true] {
        let mut rig = Rig::new(3);
        rig.down(2);
        rig.write(300, 7);
        rig.hold(0, Kind::Hashes);
        rig.up(2);
        rig.run(100);
        rig.hold(2, Kind::Flush);
        let first = rig.flush();
        assert!(rig.is_done(first));
        let next = if lost {
            rig.down(1);
            rig.write(8, 8)
        } else {
            rig.flush()
        };
        assert!(rig.is_done(next), "lost: {lost}");
        rig.must_heal();
    }
}

#[test]
fn durable_write_on_the_last_replica_has_the_flush_timeout() {
    let mut rig = Rig::new(1);
    rig.hold(0, Kind::Write);
    let write = rig.write(7, 7);
    rig.run(limits::REQUEST_TIMEOUT_MS + 2_000);
    assert!(!rig.was_lost(0, FaultReason::TimedOut));
    rig.heal(0, Kind::Write);
    assert!(rig.is_done(write));
}

#[test]
fn hung_joining_replica_does_not_get_the_last_replica_timeout() {
    let mut rig = Rig::new(3);
    rig.down(1);
    rig.down(2);
    rig.hold(2, Kind::Flush);
    rig.up(2);
    rig.run(1_000);
    rig.hold(2, Kind::Write);
    let write = rig.write(7, 7);
    rig.run(limits::REQUEST_TIMEOUT_MS + 1_000);
    assert!(rig.was_lost(2, FaultReason::TimedOut) && rig.is_done(write));
}

#[test]
fn corruption_on_the_first_replica_back_after_a_power_cut_is_not_accepted() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.write(8, 8);
    let flush = rig.flush();
    assert!(rig.is_done(flush));
    for replica in &mut rig.replicas[..3] {
        replica.cut_power();
    }
    rig.replicas[0].put(7, Block::bad(66));
    for slot in 0..3 {
        rig.down(slot);
    }
    // Machines take a while to boot, and some a little longer.
    rig.run(60_000);
    rig.up(0);
    rig.run(1_000);
    for slot in 1..3 {
        rig.up(slot);
    }
    let read = rig.read(7);
    rig.run(10_000);
    assert_eq!(rig.got(read), Some(7));
    rig.must_heal();
}

#[test]
fn last_replica_has_the_normal_timeout_for_reads() {
    let mut rig = Rig::new(1);
    rig.hold(0, Kind::Read);
    rig.read(7);
    rig.run(limits::REQUEST_TIMEOUT_MS + 1_000);
    assert!(rig.was_lost(0, FaultReason::TimedOut));
}

#[test]
fn concurrent_discards_are_bounded() {
    let blocks = limits::MAX_ZEROED_BLOCKS;
    let mut rig = Rig::before(3, 4 * blocks);
    rig.open();
    for slot in 0..3 {
        rig.hold(slot, Kind::Discard);
    }
    let discard = |at: u64, count: u64| MirrorOp::Zero {
        block: BlockIndex(at * blocks),
        count: count as u32,
        fua: false,
        discard: true,
    };
    let all = [(0, 2 * blocks), (2, blocks), (3, blocks)]
        .map(|(at, count)| rig.submit(discard(at, count)));
    let write = rig.write(3 * blocks, 1);
    assert!(rig.is_done(write), "a later write does not wait for them");
    assert_eq!(rig.count(0, Kind::Discard), 1);
    for slot in 0..3 {
        rig.heal(slot, Kind::Discard);
    }
    rig.run(100);
    assert!(all.iter().all(|id| rig.is_done(*id)));
}

#[test]
fn replica_on_a_slow_link_is_evicted_at_the_flush_timeout() {
    let mut rig = Rig::new(3);
    for kind in [Kind::Write, Kind::Flush].iter() {
        rig.hold(2, *kind);
    }
    for block in 0..30 {
        rig.write(block, 7);
    }
    while rig.has_held(2, Kind::Write) {
        rig.run(1_500);
        if rig.has_held(2, Kind::Write) {
            rig.let_one_go(2, Kind::Write);
        }
    }
    assert!(rig.was_lost(2, FaultReason::TimedOut));
    rig.must_heal();
}

#[test]
fn small_discards_do_not_pass_a_large_one_that_waits_for_room() {
    let blocks = limits::MAX_ZEROED_BLOCKS;
    let mut rig = Rig::before(3, 4 * blocks);
    rig.open();
    for slot in 0..3 {
        rig.hold(slot, Kind::Discard);
    }
    let discard = |at: u64, count: u64| MirrorOp::Zero {
        block: BlockIndex(at),
        count: count as u32,
        fua: false,
        discard: true,
    };
    let all = [(0, 1), (blocks, blocks), (3 * blocks, 1)]
        .map(|(at, count)| rig.submit(discard(at, count)));
    assert_eq!(rig.count(0, Kind::Discard), 1);
    for slot in 0..3 {
        rig.heal(slot, Kind::Discard);
    }
    rig.run(100);
    assert!(all.iter().all(|id| rig.is_done(*id)));
}

#[test]
fn replay_buffer_is_bounded_when_writes_queue_behind_each_other() {
    let mut rig = Rig::new(3);
    for kind in [Kind::Write, Kind::Flush].iter() {
        rig.hold(2, *kind);
    }
    let writes: Vec<u64> = (0..40).map(|n| rig.submit(megabyte(0, n, false))).collect();
    rig.heal(2, Kind::Write);
    let done = writes.iter().filter(|write| rig.is_done(**write)).count() as u64;
    assert!(
        done * 256 * BLOCK_SIZE <= limits::MAX_KEPT_BYTES,
        "{done} MiB are acknowledged"
    );
    rig.heal(2, Kind::Flush);
    rig.run(2_000);
    assert!(writes.iter().all(|write| rig.is_done(*write)));
    rig.must_heal();
}

#[test]
fn reply_with_another_replicas_tag_evicts_only_the_sender() {
    let mut rig = Rig::new(3);
    for slot in 0..2 {
        rig.hold(slot, Kind::Write);
    }
    let write = rig.write(7, 7);
    let of = |slot: usize| {
        rig.held
            .iter()
            .find(|frame| frame.slot == slot)
            .expect("it is withheld")
            .clone()
    };
    let asked = of(0);
    let confused = of(1);
    rig.step(Input::Reply {
        slot: 1,
        tag: asked.tag,
        attach: confused.attach,
        reply: Reply::Done(Kind::Write),
    });
    assert!(rig.was_lost(1, FaultReason::Nonsense));
    rig.heal(0, Kind::Write);
    assert!(rig.is_done(write));
}

#[test]
fn requests_that_sync_the_disk_have_the_flush_timeout() {
    for kind in [Kind::MarkAllDirty, Kind::StoreSet, Kind::Clean] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        let slot = if kind == Kind::MarkAllDirty { 2 } else { 0 };
        rig.hold(slot, kind);
        if kind != Kind::Clean {
            rig.down(2);
            rig.replicas[2].lose_files();
            rig.up(2);
        }
        while !rig.has_held(slot, kind) {
            rig.run(1_000);
        }
        rig.run(20_000);
        assert!(!rig.was_lost(slot, FaultReason::TimedOut), "{kind:?}");
        rig.must_heal();
    }
}

#[test]
fn restarted_write_is_flushed_again_when_one_replica_remains() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.hold(0, Kind::Write);
    let write = rig.write(7, 7);
    for slot in 1..3 {
        rig.down(slot);
    }
    rig.hold(0, Kind::Flush);
    rig.heal(0, Kind::Write);
    // The replica loses power before that flush, and the write waits for a second one.
    rig.replicas[0].cut_power();
    rig.down(0);
    rig.heal(0, Kind::Flush);
    rig.up(0);
    rig.run(1_000);
    rig.hold(0, Kind::Write);
    rig.up(1);
    rig.run(2_000);
    assert_eq!(rig.members(), [0, 1]);
    rig.down(1);
    rig.heal(0, Kind::Write);
    rig.cut_power(&[0]);
    rig.must_heal();
    assert!(rig.is_done(write));
}

#[test]
fn discard_pending_only_on_a_joining_replica_leaves_nothing_dirty_after_a_reopen() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(300, 7);
    rig.hold(0, Kind::Hashes);
    rig.hold(2, Kind::Discard);
    rig.up(2);
    let discard = rig.submit(MirrorOp::Zero {
        block: BlockIndex(1_000),
        count: 1,
        fua: false,
        discard: true,
    });
    assert!(rig.is_done(discard));
    // The set does not change.
    rig.hold(1, Kind::Flush);
    rig.down(0);
    rig.down(1);
    rig.must_heal();
}

#[test]
fn replay_does_not_wait_for_a_replica_that_sends_an_invalid_reply() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.hold(2, Kind::Write);
    rig.cut_power(&[0, 1, 2]);
    let read = rig.read(7);
    rig.answer(2, Kind::Write, |_| Reply::Hashes(Vec::new()));
    rig.run(1_000);
    assert!(rig.was_lost(2, FaultReason::Nonsense));
    assert_eq!(rig.got(read), Some(7));
    rig.must_heal();
}

#[test]
fn durable_write_reaches_every_disk_although_a_replica_was_busy_at_first() {
    for busy in [false, true] {
        let mut rig = Rig::new(3);
        if busy {
            rig.hold(1, Kind::Write);
        }
        let write = rig.write_durably(7, 7);
        if busy {
            rig.answer(1, Kind::Write, |_| Reply::Failed {
                kind: Kind::Write,
                code: Code::Busy,
                block: 0,
            });
            rig.heal(1, Kind::Write);
        }
        assert!(rig.is_done(write));
        assert!(
            rig.replicas
                .iter()
                .all(|r| r.disk.get(&7) == Some(&Block::good(7))),
            "busy: {busy}"
        );
    }
}

#[test]
fn slow_flush_gets_the_full_flush_timeout() {
    let mut rig = Rig::new(3);
    rig.hold(2, Kind::Flush);
    let flush = rig.flush();
    rig.run(20_000);
    assert!(!rig.was_lost(2, FaultReason::TimedOut));
    rig.heal(2, Kind::Flush);
    assert!(rig.is_done(flush));
}

#[test]
fn range_being_discarded_is_not_read_until_every_replica_is_done() {
    for discard in [false, true] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        let kind = if discard {
            Kind::Discard
        } else {
            Kind::WriteZeroes
        };
        rig.hold(1, kind);
        let zero = rig.submit(MirrorOp::Zero {
            block: BlockIndex(7),
            count: 1,
            fua: false,
            discard,
        });
        let read = rig.read(7);
        rig.run(100);
        assert_eq!(
            (rig.is_done(zero), rig.got(read)),
            (false, None),
            "discard: {discard}"
        );
        rig.heal(1, kind);
        assert_eq!(
            (rig.is_done(zero), rig.got(read)),
            (true, Some(0)),
            "discard: {discard}"
        );
    }
}

#[test]
fn restarted_write_does_not_delay_writes_elsewhere() {
    let mut rig = Rig::new(3);
    for slot in 0..3 {
        rig.mute(slot, Kind::Write);
    }
    let old = rig.write(600, 1);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    // Before the set changes.
    for slot in 0..3 {
        rig.hold(slot, Kind::Flush);
    }
    for slot in 0..3 {
        rig.down(slot);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Write);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Flush);
    }
    rig.open();
    // Its region is unreconciled, and its neighbours are clean.
    let before = rig.write(7, 2);
    let behind = rig.write(3_000, 3);
    rig.run(1_000);
    assert_eq!(
        (
            rig.ended.get(&old),
            rig.is_done(before),
            rig.is_done(behind)
        ),
        (None, true, true)
    );
    rig.must_heal();
    assert!(rig.is_done(old));
}

#[test]
fn write_that_fails_its_checksum_on_every_replica_is_an_error() {
    let mut rig = Rig::new(3);
    for slot in 0..3 {
        rig.refuse(slot, Kind::Write, Code::BadData);
    }
    let write = rig.write(7, 7);
    rig.run(60_000);
    assert_eq!(rig.ended.get(&write), Some(&OpOutcome::WriteFailed));
}

#[test]
fn many_small_writes_start_a_flush_before_their_bytes_would() {
    let mut rig = Rig::new(3);
    let before = rig.count(0, Kind::Flush);
    for block in 0..1_023 {
        rig.write(block, 7);
    }
    assert_eq!(rig.count(0, Kind::Flush), before);
    rig.write(1_023, 7);
    assert_eq!(rig.count(0, Kind::Flush), before + 1);
}

#[test]
fn slow_scattered_writes_share_their_flushes_and_clears() {
    let mut rig = Rig::before(3, 2_000 * 256);
    rig.open();
    // 60 writes a second for 30 s, as each of five mirrors gets from a slow disk.
    let start = rig.now;
    for n in 0..1_800 {
        rig.now = start + n * 1_000 / 60;
        rig.write(n * 256, 7);
    }
    let flushes = rig.count(0, Kind::Flush);
    let clears = rig.count(0, Kind::Clean);
    assert!(
        (9..=15).contains(&flushes) && (3..=6).contains(&clears),
        "{flushes} flushes, {clears} clears"
    );
    rig.run(limits::MAX_UNFLUSHED_MS);
    assert!(!rig.mirror.has_unflushed_writes());
    rig.must_heal();
}
