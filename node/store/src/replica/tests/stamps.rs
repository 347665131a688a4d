//! The stamps that a replica reports after it has lost power (W13).

use proto_base::id::*;
use proto_frame::frame::{BlockStamp, Code, Reply, Request, SetView, Stamp, block_sums};

use super::super::layout::Layout;
use super::super::*;
use super::layout7::{checkpoint, disk_flushes, header_before, lose_power, ready};
use super::rig::*;

/// A gateway that knows stamps makes the replica one of so many members of the in-sync set.
pub(super) fn store_set(rig: &mut Rig, members: u128) {
    rig.next_tag = rig.next_tag.max(Stamp::tag(1, 0, false));
    let others = (1..members).map(|it| ReplicaId(uuid::Uuid::from_u128(100 + it)));
    rig.done(Request::StoreSet {
        set: SetView {
            version: SetVersion(1),
            members: [ids().replica].into_iter().chain(others).collect(),
            clean: CleanNo(0),
        },
        accounted: true,
    });
}

pub(super) fn member() -> Rig {
    let mut rig = ready();
    store_set(&mut rig, 2);
    rig
}

/// Gives the next request this number, and returns its stamp.
pub(super) fn number_next(rig: &mut Rig, number: u64) -> Stamp {
    rig.next_tag = Stamp::tag(number, 0, true);
    Stamp {
        epoch: rig.attach.epoch,
        number,
    }
}

fn numbered(rig: &mut Rig, number: u64, request: Request) -> Stamp {
    let stamp = number_next(rig, number);
    rig.done(request);
    stamp
}

fn reported_stamp(rig: &mut Rig, block: u64) -> Option<BlockStamp> {
    let request = Request::Hashes {
        block: BlockIndex(block),
        count: 1,
        key: Default::default(),
    };
    match rig.ask(request) {
        Reply::Hashes(hashes) => hashes[0].stamp,
        other => panic!("{other:?}"),
    }
}

fn stamp_of(rig: &mut Rig, block: u64) -> Stamp {
    reported_stamp(rig, block).expect("it has stamps").stamp
}

#[test]
fn each_kind_of_flushed_change_keeps_its_stamp() {
    let zeroes = Request::WriteZeroes {
        block: BlockIndex(0),
        count: 8,
        fua: false,
    };
    let discard = Request::Discard {
        block: BlockIndex(0),
        count: 8,
    };
    let changes = [
        (0, write(0, 1, 2)),
        (0, write(0, 32, 2)),
        (460, write(460, 1, 2)),
        (460, write(460, 32, 2)),
        (0, zeroes),
        (0, discard),
    ];
    for (index, (block, change)) in changes.into_iter().enumerate() {
        for is_retired in [false, true] {
            let mut rig = member();
            let stamp = numbered(&mut rig, 100, change.clone());
            rig.flush(2);
            if is_retired {
                checkpoint(&mut rig);
            }
            for _ in 0..2 {
                lose_power(&mut rig);
                assert_eq!(stamp_of(&mut rig, block), stamp, "{index} {is_retired}");
                assert!(stamp_of(&mut rig, block + 40) < stamp);
            }
        }
    }
}

#[test]
fn a_lost_write_leaves_no_stamp() {
    let mut rig = member();
    let flushed = numbered(&mut rig, 100, write(1, 1, 2));
    rig.flush(2);
    numbered(&mut rig, 200, write(1, 1, 3));
    lose_power(&mut rig);
    assert_eq!(rig.bytes(1, 1), Ok(pattern(1, 1, 2)));
    assert_eq!(stamp_of(&mut rig, 1), flushed);
}

#[test]
fn a_damaged_last_record_leaves_the_older_data_with_its_older_stamp() {
    for offset in [100, B + 100] {
        let mut rig = member();
        let older = numbered(&mut rig, 100, write(1, 1, 2));
        rig.flush(2);
        numbered(&mut rig, 200, write(1, 1, 3));
        rig.flush(3);
        let header = header_before(&rig, &pattern(1, 1, 3));
        rig.log.durable[header + offset] ^= 1;
        lose_power(&mut rig);
        assert_eq!(rig.bytes(1, 1), Ok(pattern(1, 1, 2)));
        assert_eq!(stamp_of(&mut rig, 1), older);
    }
}

/// Block 1 has two records, and a flush has stored the second one in place and in the block map.
/// `later_writes` to other blocks share that flush. Returns the stamp of the first record.
pub(super) fn store_a_rewrite(rig: &mut Rig, later_writes: u64) -> Stamp {
    let older = numbered(rig, 100, write(1, 1, 2));
    rig.flush(2);
    // This write bypasses the log, so the next flush takes a pass.
    numbered(rig, 150, write(460, 32, 2));
    numbered(rig, 200, write(1, 1, 3));
    for block in 2..2 + later_writes {
        numbered(rig, 200 + block, write(block, 1, 3));
    }
    rig.flush(3);
    older
}

#[test]
fn an_older_record_is_not_replayed_over_the_block_of_a_damaged_last_record() {
    for later_writes in [0, 8] {
        let mut rig = member();
        store_a_rewrite(&mut rig, later_writes);
        let header = header_before(&rig, &pattern(1, 1, 3));
        rig.log.durable[header + B] ^= 1;
        lose_power(&mut rig);
        assert_eq!(rig.bytes(1, 1), Ok(pattern(1, 1, 3)));
    }
}

#[test]
fn a_write_that_a_replay_has_undone_loses_its_stamp_in_the_block_map() {
    let mut rig = member();
    let older = store_a_rewrite(&mut rig, 0);
    let header = header_before(&rig, &pattern(1, 1, 3));
    rig.log.durable[header + 100] ^= 1;
    for _ in 0..2 {
        lose_power(&mut rig);
        assert_eq!(rig.bytes(1, 1), Ok(pattern(1, 1, 2)));
        assert_eq!(stamp_of(&mut rig, 1), older);
    }
}

#[test]
fn a_record_behind_a_gap_is_not_replayed_under_a_later_stamp() {
    let mut rig = member();
    numbered(&mut rig, 100, write(460, 32, 2));
    numbered(&mut rig, 110, write(9, 1, 2));
    numbered(&mut rig, 120, write(1, 1, 2));
    let lost = numbered(&mut rig, 130, write(1, 1, 3));
    rig.flush(2);
    let gap = header_before(&rig, &pattern(9, 1, 2)) + B;
    let last_header = header_before(&rig, &pattern(1, 1, 3));
    for at in [gap, last_header] {
        rig.log.durable[at + 100] ^= 1;
    }
    lose_power(&mut rig);
    assert_eq!(rig.bytes(1, 1), Ok(pattern(1, 1, 2)));
    assert!(stamp_of(&mut rig, 1) < lost);
}

#[test]
fn an_intent_does_not_take_a_block_back_behind_a_stored_last_record() {
    let mut rig = member();
    numbered(&mut rig, 100, write(0, 32, 2));
    numbered(&mut rig, 200, write(5, 1, 3));
    rig.flush(2);
    let header = header_before(&rig, &pattern(5, 1, 3));
    rig.log.durable[header + B] ^= 1;
    rig.data.durable[5 * B..6 * B].copy_from_slice(&pattern(5, 1, 2));
    lose_power(&mut rig);
    assert_eq!(rig.bytes(5, 1), Err(Code::Checksum));
}

#[test]
fn later_writes_of_the_same_flush_do_not_hide_a_damaged_record() {
    let mut rig = member();
    let lost = numbered(&mut rig, 100, write(1, 1, 2));
    for block in 2..10 {
        numbered(&mut rig, 100 + block, write(block, 1, 2));
    }
    rig.flush(2);
    let header = header_before(&rig, &pattern(1, 1, 2));
    rig.log.durable[header + B] ^= 1;
    lose_power(&mut rig);
    assert_eq!(rig.bytes(1, 1), Ok(pattern(1, 1, 1)));
    assert!(stamp_of(&mut rig, 1) < lost);
}

#[test]
fn a_write_whose_tag_is_no_stamp_leaves_the_stamps_as_they_are() {
    let mut rig = member();
    let stamp = numbered(&mut rig, 100, write(0, 32, 2));
    for number in 200..210 {
        rig.next_tag = Stamp::tag(number, 0, false);
        rig.done(write(0, 32, 3));
    }
    assert_eq!(stamp_of(&mut rig, 1), stamp);
}

#[test]
fn a_copy_gets_the_stamp_of_its_comparison() {
    for is_joining in [false, true] {
        let mut rig = member();
        rig.next_tag = Stamp::tag(100, 0, is_joining);
        let before = stamp_of(&mut rig, 0);
        let data = pattern(0, 32, 2);
        rig.done(Request::CopyWrite {
            replica: ids().replica,
            block: BlockIndex(0),
            count: 32,
            sums: block_sums(&data),
            data,
        });
        let expected = if is_joining { 100 } else { before.number };
        assert_eq!(stamp_of(&mut rig, 0).number, expected);
    }
}

#[test]
fn a_gateway_that_does_not_know_stamps_gets_none_and_ends_their_use() {
    let mut rig = member();
    assert!(reported_stamp(&mut rig, 0).is_some());
    rig.next_tag = 1_000;
    let info = rig.attach(2, 1);
    assert!(info.has_stamps);
    assert_eq!(reported_stamp(&mut rig, 0), None);
    rig.done(Request::StoreSet {
        set: info.set,
        accounted: true,
    });
    assert!(!rig.attach(3, 1).has_stamps);
}

#[test]
fn a_stop_is_clean_only_after_a_session_has_compared_an_earlier_loss() {
    let stops_cleanly = |rig: &mut Rig| {
        rig.done(Request::Detach);
        rig.step(Input::Ending);
        rig.run();
        rig.power_cut(&mut Rng::with_seed(0));
        rig.attach(rig.attach.epoch.0 + 1, 1).stopped_cleanly
    };
    let mut rig = member();
    rig.done(write(1, 1, 2));
    assert!(stops_cleanly(&mut rig));
    assert!(stops_cleanly(&mut rig), "nothing has changed since");
    lose_power(&mut rig);
    assert!(!stops_cleanly(&mut rig));
}

#[test]
fn the_only_member_notices_at_once_that_its_dirty_bitmap_is_old() {
    for is_lost in [false, true] {
        let mut rig = ready();
        rig.clean(1, &[0, 1, 2, 3, 4, 5, 6].map(|region| (region, 1)));
        store_set(&mut rig, 1);
        let at = Layout::new(BLOCKS).dirty(0) as usize;
        let old = rig.meta.durable[at..at + B].to_vec();
        rig.done(write(5, 1, 2));
        rig.flush(2);
        rig.trace.clear();
        rig.done(write(6, 1, 2));
        rig.flush(3);
        assert_eq!(disk_flushes(&rig), 1, "a dirty region costs nothing more");
        if is_lost {
            rig.meta.durable[at..at + B].copy_from_slice(&old);
        }
        lose_power(&mut rig);
        assert_eq!(rig.regions().0, if is_lost { 0b111_1111 } else { 0b1 });
    }
}

#[test]
fn the_only_member_erases_discarded_bytes_durably_before_it_answers() {
    let mut rig = ready();
    rig.move_to_file();
    store_set(&mut rig, 1);
    rig.done(Request::Discard {
        block: BlockIndex(5),
        count: 1,
    });
    assert_ne!(rig.data.durable[5 * B..6 * B], pattern(5, 1, 1));
}
