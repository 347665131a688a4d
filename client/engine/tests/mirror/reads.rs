//! Reads finish whichever replica fails, and return only what was written (R3, R10).

use bytes::Bytes;
use client_engine::mirror::{FaultReason, MirrorOp, OpOutcome, limits};
use proto_base::id::BlockIndex;
use proto_frame::frame::{Code, Kind, Reply, Request, Stamp, block_sum};

use super::replica::{Block, filled};
use super::rig::Rig;

#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    Good,
    Bad,
    Lost,
}

#[test]
fn read_succeeds_while_one_in_sync_replica_has_the_data() {
    let ends = [End::Good, End::Bad, End::Lost];
    let orders = [
        [0, 1, 2],
        [0, 2, 1],
        [1, 0, 2],
        [1, 2, 0],
        [2, 0, 1],
        [2, 1, 0],
    ];
    for case in 0..27 * orders.len() * 2 {
        let order = orders[case / 27 % orders.len()];
        let pause = case >= 27 * orders.len();
        let end = |slot: usize| ends[case % 27 / 3_usize.pow(slot as u32) % 3];
        if !order.iter().any(|slot| end(*slot) == End::Good) {
            continue;
        }
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        for slot in 0..3 {
            rig.hold(slot, Kind::Read);
        }
        let read = rig.read(7);
        rig.run(60);
        for slot in order {
            match end(slot) {
                End::Good => {}
                End::Bad => _ = rig.replicas[slot].blocks.insert(7, Block::bad(7)),
                End::Lost => rig.down(slot),
            }
            rig.heal(slot, Kind::Read);
            if pause {
                rig.run(60);
            }
        }
        assert_eq!(rig.got(read), Some(7), "{order:?}: {:?}", order.map(end));
        rig.must_heal();
    }
}

/// Each replica has a different bad block in the range.
fn read_block_by_block(rig: &mut Rig) -> u64 {
    rig.submit(MirrorOp::Write {
        block: BlockIndex(0),
        data: [filled(1), filled(2), filled(3)].concat().into(),
        fua: false,
    });
    for (slot, replica) in rig.replicas[..3].iter_mut().enumerate() {
        replica.blocks.insert(slot as u64, Block::bad(9));
    }
    let read = rig.submit(MirrorOp::Read {
        block: BlockIndex(0),
        count: 3,
    });
    assert_eq!(rig.got(read), None);
    read
}

#[test]
fn range_with_a_bad_block_on_every_replica_is_read_block_by_block_despite_losses() {
    for lost in [None, Some(0), Some(1), Some(2)] {
        let mut rig = Rig::new(3);
        for slot in 0..3 {
            rig.hold(slot, Kind::Read);
        }
        let read = read_block_by_block(&mut rig);
        // Three reads of the whole range fail, then one of the first block.
        for _ in 0..3 {
            let slot = (0..3)
                .find(|slot| rig.has_held(*slot, Kind::Read))
                .expect("a replica is being read");
            rig.let_one_go(slot, Kind::Read);
        }
        // Other activity does not make the mirror ask a replica twice.
        let flush = rig.flush();
        assert!(rig.is_done(flush));
        if let Some(slot) = lost {
            rig.down(slot);
        }
        for slot in 0..3 {
            rig.heal(slot, Kind::Read);
        }
        assert_eq!(rig.got(read), Some(1));
        assert_eq!(rig.members().len(), if lost.is_some() { 2 } else { 3 });
        rig.must_heal();
    }
}

#[test]
fn read_waits_without_replicas_and_reports_no_bad_block() {
    // Three replies for the whole range, then also one for the first block from the replica where
    // it is bad.
    for answers in [3, 4] {
        let mut rig = Rig::new(4);
        // An addition is in doubt, so the mirror does not reopen when the members are lost.
        rig.down(3);
        rig.votes = false;
        rig.up(3);
        rig.run(1_000);
        assert_eq!(rig.proposals.len(), 1);
        for slot in 0..3 {
            rig.hold(slot, Kind::Read);
        }
        let read = read_block_by_block(&mut rig);
        for _ in 0..answers {
            let slot = (0..3)
                .find(|slot| rig.has_held(*slot, Kind::Read))
                .expect("a replica is being read");
            rig.let_one_go(slot, Kind::Read);
        }
        for slot in [3, 2, 0, 1] {
            rig.down(slot);
        }
        let compared = rig.compare(1, false);
        rig.run(1_000);
        assert_eq!(
            (rig.ended.get(&read), rig.ended.get(&compared)),
            (None, None)
        );
        rig.up(2);
        rig.run(1_000);
        assert_eq!(rig.ended.get(&read), None);
        for slot in 0..3 {
            rig.heal(slot, Kind::Read);
        }
        rig.up(0);
        rig.up(1);
        rig.votes = true;
        rig.decide();
        rig.run(10_000);
        assert_eq!(rig.got(read), Some(1));
        // The mirror has reopened, and only a scrub finds the bad blocks that no read has met since.
        rig.compare(0, true);
        rig.must_heal();
    }
}

#[test]
fn mismatched_reply_evicts_the_replica() {
    let answer = |block: u64, count: usize| {
        let data: Bytes = filled(9).repeat(count).into();
        Reply::Read {
            block: BlockIndex(block),
            sums: vec![block_sum(&filled(9)); count],
            data,
        }
    };
    for wrong in [
        answer(8, 2),
        answer(7, 1),
        answer(7, 3),
        Reply::Done(Kind::Read),
    ] {
        let mut rig = Rig::new(3);
        rig.submit(MirrorOp::Write {
            block: BlockIndex(7),
            data: filled(7).repeat(2).into(),
            fua: false,
        });
        rig.hold(0, Kind::Read);
        let read = rig.submit(MirrorOp::Read {
            block: BlockIndex(7),
            count: 2,
        });
        rig.answer(0, Kind::Read, |_| wrong.clone());
        assert!(rig.was_lost(0, FaultReason::Nonsense), "{wrong:?}");
        assert_eq!(rig.got(read), Some(7));
    }
}

#[test]
fn checksum_mismatch_is_read_from_another_replica() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.hold(0, Kind::Read);
    let read = rig.read(7);
    let damaged = Reply::Read {
        block: BlockIndex(7),
        sums: vec![block_sum(&filled(7))],
        data: filled(6),
    };
    rig.answer(0, Kind::Read, |_| damaged);
    assert_eq!(rig.got(read), Some(7));
}

/// Starts a read of 16 blocks, which replica 0 withholds. Returns it with a reply whose block 7 is bad.
fn begin_large_read(rig: &mut Rig) -> (u64, Reply) {
    rig.submit(MirrorOp::Write {
        block: BlockIndex(0),
        data: filled(7).repeat(16).into(),
        fua: false,
    });
    rig.hold(0, Kind::Read);
    let read = rig.submit(MirrorOp::Read {
        block: BlockIndex(0),
        count: 16,
    });
    let mut blocks = vec![filled(7); 16];
    blocks[7] = filled(6);
    let damaged = Reply::Read {
        block: BlockIndex(0),
        sums: vec![block_sum(&filled(7)); 16],
        data: blocks.concat().into(),
    };
    (read, damaged)
}

#[test]
fn a_replica_is_shown_the_bad_block_of_a_large_read() {
    let mut rig = Rig::new(3);
    let (read, damaged) = begin_large_read(&mut rig);
    assert!(Stamp::leaves_verification_to_sender(rig.held[0].tag, 16));
    rig.answer(0, Kind::Read, |_| damaged);
    let good = OpOutcome::Data(filled(7).repeat(16).into());
    assert!(rig.ended[&read] == good);
    let alone = Request::Read {
        block: BlockIndex(7),
        count: 1,
    };
    let sent: Vec<_> = rig.held.iter().map(|it| (it.slot, &it.request)).collect();
    assert_eq!(sent, [(0, &alone)]);
}

#[test]
fn a_bad_block_in_the_late_reply_to_a_large_read_is_repaired() {
    let mut rig = Rig::new(3);
    let (read, damaged) = begin_large_read(&mut rig);
    rig.run(100);
    assert_eq!(rig.got(read), Some(7));
    let compared = rig.count(0, Kind::Hashes);
    let read_before = rig.count(0, Kind::Read);
    rig.answer(0, Kind::Read, |_| damaged);
    assert_eq!(rig.count(0, Kind::Read), read_before + 1);
    rig.run(1_000);
    assert!(rig.count(0, Kind::Hashes) > compared);
}

#[test]
fn below_min_in_sync_reads_continue_and_writes_wait() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.write(7, 7);
    rig.down(1);
    let write = rig.write(8, 8);
    assert!(rig.is_done(write));
    rig.down(2);
    let read = rig.read(7);
    let flush = rig.flush();
    let write = rig.write(7, 9);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(7));
    assert!(rig.is_done(flush) && !rig.is_done(write));
    rig.up(1);
    rig.run(1_000);
    assert!(rig.is_done(write));
    rig.must_heal();
}

#[test]
fn late_read_is_answered_by_another_replica() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.hold(0, Kind::Read);
    let read = rig.read(7);
    rig.run(100);
    assert_eq!(rig.got(read), Some(7));
    // For a while, new reads go straight to the other replica.
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(7));
    rig.must_heal();
}

#[test]
fn replica_that_is_always_busy_is_evicted() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.refuse(0, Kind::Read, Code::Busy);
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(7));
    assert!(rig.was_lost(0, FaultReason::Refused(Code::Busy)));
}

#[test]
fn a_newer_session_ends_this_one() {
    let mut rig = Rig::new(3);
    rig.refuse(0, Kind::Read, Code::Superseded);
    let read = rig.read(7);
    assert!(rig.stopped.is_some() && !rig.ended.contains_key(&read));
    rig.write(300, 7);
    rig.run(1_000);
}

#[test]
fn restarted_read_discards_its_partial_result() {
    let mut rig = Rig::new(3);
    let data = [filled(1), filled(2), filled(3)].concat().into();
    rig.submit(MirrorOp::Write {
        block: BlockIndex(0),
        data,
        fua: false,
    });
    // Clear the dirty bits, so that nothing is reconciled later.
    rig.must_heal();
    for slot in 0..3 {
        rig.replicas[slot].blocks.insert(slot as u64, Block::bad(9));
        rig.hold(slot, Kind::Read);
        rig.refuse(slot, Kind::CopyTo, Code::ReadFailed);
        // The set does not change.
        rig.hold(slot, Kind::Flush);
    }
    let read = rig.submit(MirrorOp::Read {
        block: BlockIndex(0),
        count: 3,
    });
    // The whole range on each replica, then block 0 where it is bad, then where it is good.
    for _ in 0..5 {
        let slot = (0..3)
            .find(|slot| rig.has_held(*slot, Kind::Read))
            .expect("one is asked");
        rig.let_one_go(slot, Kind::Read);
    }
    for slot in 0..3 {
        rig.down(slot);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Read);
        rig.heal(slot, Kind::Flush);
    }
    rig.open();
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(1));
}

#[test]
fn bad_block_report_outside_the_mirror_is_harmless() {
    for late in [false, true] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        rig.hold(0, Kind::Read);
        let read = rig.read(7);
        if late {
            rig.run(100);
        }
        rig.answer(0, Kind::Read, |_| Reply::Failed {
            kind: Kind::Read,
            code: Code::Checksum,
            block: u64::MAX,
        });
        rig.run(100);
        assert_eq!(rig.got(read), Some(7), "late: {late}");
        rig.must_heal();
    }
}

#[test]
fn hedged_reads_stay_within_the_replica_request_limit() {
    let mut rig = Rig::new(3);
    for slot in 0..3 {
        rig.hold(slot, Kind::Read);
    }
    // All reads of one chunk go to one replica.
    let reads: Vec<u64> = (0..60).map(|block| rig.read(block)).collect();
    rig.run(1_000);
    let sent: usize = (0..3).map(|slot| rig.count(slot, Kind::Read)).sum();
    assert_eq!(sent, reads.len() + limits::MAX_HEDGED);
    for slot in 0..3 {
        rig.heal(slot, Kind::Read);
    }
    assert!(reads.iter().all(|read| rig.got(*read) == Some(0)));
}

#[test]
fn late_read_is_hedged_to_one_other_replica_once() {
    let mut rig = Rig::new(3);
    for slot in 0..3 {
        rig.hold(slot, Kind::Read);
    }
    let read = rig.read(7);
    rig.run(2_000);
    let sent: usize = (0..3).map(|slot| rig.count(slot, Kind::Read)).sum();
    assert_eq!(sent, 2);
    for slot in 0..3 {
        rig.heal(slot, Kind::Read);
    }
    assert_eq!(rig.got(read), Some(0));
}

#[test]
fn hedged_read_still_counts_against_the_slow_replica() {
    let mut rig = Rig::new(3);
    rig.hold(0, Kind::Read);
    let mut reads = Vec::new();
    for _ in 0..3 {
        // All reads of one chunk go to one replica, which is tried again after two seconds.
        reads.extend((0..120).map(|n| rig.read(n % 60)));
        rig.run(2_200);
    }
    assert!(rig.held.len() <= limits::MAX_OPEN_OPS + limits::MAX_HEDGED);
    rig.heal(0, Kind::Read);
    assert!(reads.iter().all(|read| rig.got(*read) == Some(0)));
}

/// Queues reads on the `slow` replicas, of which the `working` ones answer one every 3 s. Returns
/// the replicas that have timed out after `ms`.
fn timed_out_under_load(slow: &[usize], working: &[usize], ms: u64) -> Vec<usize> {
    let mut rig = Rig::new(3);
    for slot in slow {
        rig.hold(*slot, Kind::Read);
    }
    for n in 0..60 {
        rig.read(n * 5);
    }
    for _ in 0..ms / 3_000 {
        rig.run(3_000);
        for slot in working {
            if rig.has_held(*slot, Kind::Read) {
                rig.let_one_go(*slot, Kind::Read);
            }
        }
    }
    (0..3)
        .filter(|slot| rig.was_lost(*slot, FaultReason::TimedOut))
        .collect()
}

#[test]
fn reads_that_overload_every_disk_get_the_flush_timeout() {
    let all = [0, 1, 2];
    assert!(timed_out_under_load(&all, &all, 27_000).is_empty());
    assert!(!timed_out_under_load(&all, &all, 33_000).is_empty());
}

#[test]
fn overload_excuses_neither_a_hung_disk_nor_the_only_slow_one() {
    assert_eq!(timed_out_under_load(&[0, 1, 2], &[1, 2], 9_000), [0]);
    assert_eq!(timed_out_under_load(&[0], &[0], 9_000), [0]);
}

#[test]
fn busy_last_replica_is_retried_for_minutes() {
    let mut rig = Rig::new(1);
    rig.refuse(0, Kind::Read, Code::Busy);
    let read = rig.read(7);
    rig.run(600_000);
    assert_eq!(rig.got(read), None);
    rig.heal(0, Kind::Read);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(0));
}

#[test]
fn unreadable_block_is_repaired_without_an_eviction() {
    // Also when another replica answered the read first.
    for late in [false, true] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        rig.replicas[0].blocks.insert(7, Block::unreadable(7));
        rig.hold(0, Kind::Read);
        let read = rig.read(7);
        if late {
            rig.run(100);
        }
        rig.answer(0, Kind::Read, |_| Reply::Failed {
            kind: Kind::Read,
            code: Code::ReadFailed,
            block: 7,
        });
        rig.heal(0, Kind::Read);
        rig.run(100);
        assert_eq!(
            (rig.got(read), rig.members()),
            (Some(7), vec![0, 1, 2]),
            "late: {late}"
        );
        assert_eq!(rig.replicas[0].blocks[&7], Block::good(7), "late: {late}");
    }
    // The last in-sync replica stays too, and the initiator gets the error.
    let mut rig = Rig::new(1);
    rig.refuse(0, Kind::Read, Code::ReadFailed);
    let read = rig.read(7);
    rig.run(1_000);
    assert!(
        rig.ended.contains_key(&read) && !rig.was_lost(0, FaultReason::Refused(Code::ReadFailed))
    );
}

#[test]
fn read_without_an_in_sync_replica_is_answered_by_the_one_being_added() {
    let mut rig = Rig::new(2);
    rig.write(7, 7);
    rig.down(1);
    rig.votes = false;
    rig.up(1);
    rig.run(1_000);
    assert_eq!(rig.proposals.len(), 1, "it is to be added");
    rig.down(0);
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), None, "it is not in the set yet");
    rig.votes = true;
    rig.decide();
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(7));
    rig.must_heal();
}

#[test]
fn bad_block_on_the_last_reachable_replica_waits_while_the_others_may_return() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.replicas[0].blocks.insert(7, Block::bad(66));
    rig.votes = false;
    for slot in 1..3 {
        rig.down(slot);
    }
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.ended.get(&read), None);
    rig.votes = true;
    rig.decide();
    rig.run(1_000);
    assert_eq!(
        rig.ended.get(&read),
        Some(&OpOutcome::Medium {
            block: BlockIndex(7)
        }),
        "the others have left the set"
    );
}

/// Reads the first block of six chunks, and returns the number of reads per replica.
fn read_six_chunks(rig: &mut Rig) -> [usize; 3] {
    let before = [0, 1, 2].map(|slot| rig.count(slot, Kind::Read));
    for chunk in 0..6 {
        rig.read(chunk * 64);
    }
    [0, 1, 2].map(|slot| rig.count(slot, Kind::Read) - before[slot])
}

#[test]
fn reads_avoid_a_slow_replica_until_it_recovers() {
    let mut rig = Rig::new(3);
    assert_eq!(read_six_chunks(&mut rig), [2, 2, 2]);
    // Slow, but not slow enough for a hedged read.
    rig.hold(0, Kind::Read);
    rig.read(0);
    rig.run(20);
    rig.heal(0, Kind::Read);
    assert_eq!(read_six_chunks(&mut rig)[0], 0);
    for slot in [1, 2] {
        let before = rig.count(slot, Kind::Read);
        rig.read(slot as u64 * 64);
        assert_eq!(
            rig.count(slot, Kind::Read),
            before + 1,
            "it keeps its own chunks"
        );
    }
    rig.run(2_000);
    assert_eq!(read_six_chunks(&mut rig), [2, 2, 2]);
}

#[test]
fn read_avoids_a_replica_with_a_long_queue() {
    let mut rig = Rig::new(3);
    for slot in 0..3 {
        rig.hold(slot, Kind::Read);
    }
    assert_eq!(read_six_chunks(&mut rig), [2, 2, 2]);
    rig.run(20);
    for slot in 0..3 {
        rig.heal(slot, Kind::Read);
    }
    // All replicas are equally slow, and all reads are of one chunk.
    for slot in 0..3 {
        rig.hold(slot, Kind::Read);
    }
    for block in 0..2 {
        rig.read(block);
    }
    assert!(
        !rig.has_held(1, Kind::Read) && !rig.has_held(2, Kind::Read),
        "a short queue is no reason"
    );
    for block in 2..12 {
        rig.read(block);
    }
    assert!(rig.has_held(1, Kind::Read) && rig.has_held(2, Kind::Read));
}
