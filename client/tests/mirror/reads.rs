//! Reads end whoever fails, and never with anything but what was written (R3, R10).

use bytes::Bytes;
use client::mirror::{FaultReason, MirrorOp, OpOutcome, limits};
use proto::frame::{Code, Kind, Reply, block_sum};
use proto::id::BlockIndex;

use super::replica::{Block, filled};
use super::rig::Rig;

#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    Good,
    Bad,
    Lost,
}

#[test]
fn a_read_ends_as_long_as_one_member_has_what_it_asks_for() {
    let ends = [End::Good, End::Bad, End::Lost];
    let orders = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
    for case in 0..27 * orders.len() * 2 {
        let (order, pause) = (orders[case / 27 % orders.len()], case >= 27 * orders.len());
        let end = |slot: usize| ends[case % 27 / 3_usize.pow(slot as u32) % 3];
        if !order.iter().any(|slot| end(*slot) == End::Good) {
            continue;
        }
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        (0..3).for_each(|slot| rig.hold(slot, Kind::Read));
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

/// Each member has another bad block in what is read.
fn read_block_by_block(rig: &mut Rig) -> u64 {
    rig.submit(MirrorOp::Write {
        block: BlockIndex(0),
        data: [filled(1), filled(2), filled(3)].concat().into(),
        fua: false,
    });
    for slot in 0..3 {
        rig.replicas[slot].blocks.insert(slot as u64, Block::bad(9));
    }
    let read = rig.submit(MirrorOp::Read { block: BlockIndex(0), count: 3 });
    assert_eq!(rig.got(read), None);
    read
}

#[test]
fn a_range_that_is_bad_somewhere_on_every_member_is_read_block_by_block_whoever_is_lost() {
    for lost in [None, Some(0), Some(1), Some(2)] {
        let mut rig = Rig::new(3);
        (0..3).for_each(|slot| rig.hold(slot, Kind::Read));
        let read = read_block_by_block(&mut rig);
        // Three that fail as a whole, then the first block alone.
        for _ in 0..3 {
            let slot = (0..3).find(|slot| rig.has_held(*slot, Kind::Read)).expect("somebody is asked");
            rig.let_one_go(slot, Kind::Read);
        }
        // Whatever else goes on, nobody is asked twice.
        let flush = rig.flush();
        assert!(rig.is_done(flush));
        if let Some(slot) = lost {
            rig.down(slot);
        }
        (0..3).for_each(|slot| rig.heal(slot, Kind::Read));
        assert_eq!(rig.got(read), Some(1));
        assert_eq!(rig.members().len(), if lost.is_some() { 2 } else { 3 });
        rig.must_heal();
    }
}

#[test]
fn a_read_waits_while_nobody_is_there_and_calls_no_block_bad() {
    // Those of all three for the whole; and that of one for the first block alone, where it is bad.
    for answers in [3, 4] {
        let mut rig = Rig::new(3);
        (0..3).for_each(|slot| rig.hold(slot, Kind::Read));
        let read = read_block_by_block(&mut rig);
        for _ in 0..answers {
            let slot = (0..3).find(|slot| rig.has_held(*slot, Kind::Read)).expect("somebody is asked");
            rig.let_one_go(slot, Kind::Read);
        }
        // The set is being changed, so that the mirror does not begin anew when the others are lost, too.
        rig.votes = false;
        rig.down(2);
        assert_eq!(rig.proposals.len(), 1);
        rig.down(0);
        rig.down(1);
        let compared = rig.compare(1, false);
        rig.run(1_000);
        assert_eq!((rig.ended.get(&read), rig.ended.get(&compared)), (None, None));
        rig.up(2);
        rig.run(1_000);
        assert_eq!(rig.ended.get(&read), None);
        rig.must_heal();
        assert_eq!(rig.got(read), Some(1));
    }
}

#[test]
fn an_answer_to_another_question_costs_the_replica_its_place() {
    let answer = |block: u64, count: usize| {
        let data: Bytes = filled(9).repeat(count).into();
        Reply::Read { block: BlockIndex(block), sums: vec![block_sum(&filled(9)); count], data }
    };
    for wrong in [answer(8, 2), answer(7, 1), answer(7, 3), Reply::Done(Kind::Read)] {
        let mut rig = Rig::new(3);
        rig.submit(MirrorOp::Write { block: BlockIndex(7), data: filled(7).repeat(2).into(), fua: false });
        rig.hold(0, Kind::Read);
        let read = rig.submit(MirrorOp::Read { block: BlockIndex(7), count: 2 });
        rig.answer(0, Kind::Read, |_| wrong.clone());
        assert!(rig.was_lost(0, FaultReason::Nonsense), "{wrong:?}");
        assert_eq!(rig.got(read), Some(7));
    }
}

#[test]
fn bytes_that_do_not_match_their_sums_are_read_elsewhere() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.hold(0, Kind::Read);
    let read = rig.read(7);
    let damaged = Reply::Read { block: BlockIndex(7), sums: vec![block_sum(&filled(7))], data: filled(6) };
    rig.answer(0, Kind::Read, |_| damaged);
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn reads_go_on_below_the_least_number_of_members_and_writes_wait() {
    let mut rig = Rig::that_wants_two();
    rig.write(7, 7);
    rig.down(1);
    let write = rig.write(8, 8);
    assert!(rig.is_done(write));
    rig.down(2);
    let (read, flush, write) = (rig.read(7), rig.flush(), rig.write(7, 9));
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(7));
    assert!(rig.is_done(flush) && !rig.is_done(write));
    rig.up(1);
    rig.run(1_000);
    assert!(rig.is_done(write));
    rig.must_heal();
}

#[test]
fn a_read_that_is_late_is_answered_by_another_member() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.hold(0, Kind::Read);
    let read = rig.read(7);
    rig.run(100);
    assert_eq!(rig.got(read), Some(7));
    // And for some time those that come are asked at once.
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(7));
    rig.must_heal();
}

#[test]
fn a_replica_that_is_always_busy_is_given_up() {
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
fn a_read_that_begins_again_forgets_the_blocks_that_it_had() {
    let mut rig = Rig::new(3);
    let data = [filled(1), filled(2), filled(3)].concat().into();
    rig.submit(MirrorOp::Write { block: BlockIndex(0), data, fua: false });
    // Clean, so that nothing is settled later.
    rig.must_heal();
    for slot in 0..3 {
        rig.replicas[slot].blocks.insert(slot as u64, Block::bad(9));
        rig.hold(slot, Kind::Read);
        rig.refuse(slot, Kind::CopyTo, Code::ReadFailed);
        // The set does not change.
        rig.hold(slot, Kind::Flush);
    }
    let read = rig.submit(MirrorOp::Read { block: BlockIndex(0), count: 3 });
    // All three blocks of each, block 0 where it is bad, and where it is good.
    for _ in 0..5 {
        let slot = (0..3).find(|slot| rig.has_held(*slot, Kind::Read)).expect("one is asked");
        rig.let_one_go(slot, Kind::Read);
    }
    (0..3).for_each(|slot| rig.down(slot));
    for slot in 0..3 {
        rig.heal(slot, Kind::Read);
        rig.heal(slot, Kind::Flush);
    }
    rig.open();
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(1));
}

#[test]
fn a_bad_block_that_the_mirror_does_not_have_harms_nobody() {
    for late in [false, true] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        rig.hold(0, Kind::Read);
        let read = rig.read(7);
        if late {
            rig.run(100);
        }
        rig.answer(0, Kind::Read, |_| Reply::Failed { kind: Kind::Read, code: Code::Checksum, block: u64::MAX });
        rig.run(100);
        assert_eq!(rig.got(read), Some(7), "late: {late}");
        rig.must_heal();
    }
}

#[test]
fn no_more_reads_are_out_twice_than_a_replica_takes_beside_the_others() {
    let mut rig = Rig::new(3);
    (0..3).for_each(|slot| rig.hold(slot, Kind::Read));
    // One chunk is one member's.
    let reads: Vec<u64> = (0..60).map(|block| rig.read(block)).collect();
    rig.run(1_000);
    let sent: usize = (0..3).map(|slot| rig.count(slot, Kind::Read)).sum();
    assert_eq!(sent, reads.len() + limits::MAX_HEDGED);
    (0..3).for_each(|slot| rig.heal(slot, Kind::Read));
    assert!(reads.iter().all(|read| rig.got(*read) == Some(0)));
}

#[test]
fn a_late_read_is_sent_to_one_other_member_and_only_once() {
    let mut rig = Rig::new(3);
    (0..3).for_each(|slot| rig.hold(slot, Kind::Read));
    let read = rig.read(7);
    rig.run(2_000);
    let sent: usize = (0..3).map(|slot| rig.count(slot, Kind::Read)).sum();
    assert_eq!(sent, 2);
    (0..3).for_each(|slot| rig.heal(slot, Kind::Read));
    assert_eq!(rig.got(read), Some(0));
}

#[test]
fn reads_that_another_member_has_answered_still_count_where_they_were_asked_first() {
    let mut rig = Rig::new(3);
    rig.hold(0, Kind::Read);
    let mut reads = Vec::new();
    for _ in 0..3 {
        // One chunk is one member's; it is tried again after two seconds.
        reads.extend((0..120).map(|n| rig.read(n % 60)));
        rig.run(2_200);
    }
    assert!(rig.held.len() <= limits::MAX_OPEN_OPS + limits::MAX_HEDGED);
    rig.heal(0, Kind::Read);
    assert!(reads.iter().all(|read| rig.got(*read) == Some(0)));
}

#[test]
fn a_last_member_that_is_busy_for_minutes_is_asked_again_and_again() {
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
fn a_block_that_a_disk_can_not_read_is_replaced_and_costs_no_member() {
    // Also where the answer came from somebody else before.
    for late in [false, true] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        rig.replicas[0].blocks.insert(7, Block::unreadable(7));
        rig.hold(0, Kind::Read);
        let read = rig.read(7);
        if late {
            rig.run(100);
        }
        rig.answer(0, Kind::Read, |_| Reply::Failed { kind: Kind::Read, code: Code::ReadFailed, block: 7 });
        rig.heal(0, Kind::Read);
        rig.run(100);
        assert_eq!((rig.got(read), rig.members()), (Some(7), vec![0, 1, 2]), "late: {late}");
        assert_eq!(rig.replicas[0].blocks[&7], Block::good(7), "late: {late}");
    }
    // The last member stays as well, and the initiator hears of it.
    let mut rig = Rig::new(1);
    rig.refuse(0, Kind::Read, Code::ReadFailed);
    let read = rig.read(7);
    rig.run(1_000);
    assert!(rig.ended.contains_key(&read) && !rig.was_lost(0, FaultReason::Refused(Code::ReadFailed)));
}

#[test]
fn a_read_that_comes_while_no_member_is_there_is_answered_by_the_one_that_is_added() {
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
    assert_eq!(rig.got(read), None, "it is no member yet");
    rig.votes = true;
    rig.decide();
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(7));
    rig.must_heal();
}

#[test]
fn a_block_that_is_bad_on_the_only_member_left_is_waited_for_while_the_others_may_be_back() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.replicas[0].blocks.insert(7, Block::bad(66));
    rig.votes = false;
    (1..3).for_each(|slot| rig.down(slot));
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.ended.get(&read), None);
    rig.votes = true;
    rig.decide();
    rig.run(1_000);
    assert_eq!(rig.ended.get(&read), Some(&OpOutcome::Medium { block: BlockIndex(7) }), "they are in no set any more");
}

/// Reads the first block of each of six chunks; how many of the reads each replica got.
fn read_six_chunks(rig: &mut Rig) -> [usize; 3] {
    let before = [0, 1, 2].map(|slot| rig.count(slot, Kind::Read));
    (0..6).for_each(|chunk| _ = rig.read(chunk * 64));
    [0, 1, 2].map(|slot| rig.count(slot, Kind::Read) - before[slot])
}

#[test]
fn the_chunks_of_a_slow_replica_go_to_the_others_until_it_is_quick_again() {
    let mut rig = Rig::new(3);
    assert_eq!(read_six_chunks(&mut rig), [2, 2, 2]);
    // Not late enough for another to be asked as well.
    rig.hold(0, Kind::Read);
    rig.read(0);
    rig.run(20);
    rig.heal(0, Kind::Read);
    assert_eq!(read_six_chunks(&mut rig)[0], 0);
    for slot in [1, 2] {
        let before = rig.count(slot, Kind::Read);
        rig.read(slot as u64 * 64);
        assert_eq!(rig.count(slot, Kind::Read), before + 1, "it keeps its own chunks");
    }
    rig.run(2_000);
    assert_eq!(read_six_chunks(&mut rig), [2, 2, 2]);
}

#[test]
fn a_replica_that_has_many_reads_to_answer_leaves_the_next_to_one_that_has_none() {
    let mut rig = Rig::new(3);
    (0..3).for_each(|slot| rig.hold(slot, Kind::Read));
    assert_eq!(read_six_chunks(&mut rig), [2, 2, 2]);
    rig.run(20);
    (0..3).for_each(|slot| rig.heal(slot, Kind::Read));
    // All are known to be as slow, and one chunk is asked for.
    (0..3).for_each(|slot| rig.hold(slot, Kind::Read));
    (0..2).for_each(|block| _ = rig.read(block));
    assert!(!rig.has_held(1, Kind::Read) && !rig.has_held(2, Kind::Read), "a short queue is no reason");
    (2..12).for_each(|block| _ = rig.read(block));
    assert!(rig.has_held(1, Kind::Read) && rig.has_held(2, Kind::Read));
}
