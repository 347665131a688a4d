//! The write log of layout 7, its page versions, and the conversion.

use bytes::Bytes;
use proto_base::id::*;
use proto_frame::frame::{Code, Kind, Reply, Request};

use super::super::format::log_layout::TAIL_PAGES;
use super::super::layout::Layout;
use super::super::*;
use super::rig::*;
use super::write_log::fua;

/// A replica whose regions 0 and 1 are written and dirty, and whose log is empty.
pub(super) fn ready() -> Rig {
    let mut rig = Rig::create_as(V5, Create::Clean);
    rig.convert();
    rig.attach(1, 1);
    rig.done(write(0, 256, 1));
    rig.done(write(256, 200, 1));
    rig.flush(1);
    checkpoint(&mut rig);
    rig.trace.clear();
    rig
}

pub(super) fn pass_time(rig: &mut Rig, ms: u64) {
    rig.now += ms;
    rig.step(Input::Tick);
    rig.run();
}

/// Lets the current segment be retired, and the page versions be stored.
pub(super) fn checkpoint(rig: &mut Rig) {
    pass_time(rig, 2_000);
}

/// Cuts the power, which loses every unsynced write, and attaches again.
pub(super) fn lose_power(rig: &mut Rig) {
    for file in [&mut rig.data, &mut rig.meta, &mut rig.log] {
        file.lose_unsynced();
    }
    rig.power_cut(&mut Rng::with_seed(0));
    rig.attach(rig.attach.epoch.0 + 1, 1);
}

/// The number of times that the disk has had to flush its cache.
pub(super) fn disk_flushes(rig: &Rig) -> usize {
    let flushes = |io: &&DiskIo| matches!(io, DiskIo::Sync { .. } | DiskIo::Commit { .. });
    rig.trace.iter().filter(flushes).count()
}

pub(super) fn is_data_write(io: &DiskIo) -> bool {
    matches!(
        io,
        DiskIo::Write {
            file: FileKind::Data,
            ..
        }
    )
}

/// Whether the replica tells a gateway that the block is damaged, and not just unverified.
fn is_bad(rig: &mut Rig, block: u64) -> bool {
    match rig.ask(Request::Hashes {
        block: BlockIndex(block),
        count: 1,
        key: Default::default(),
    }) {
        Reply::Hashes(hashes) => !hashes[0].readable,
        other => panic!("{other:?}"),
    }
}

/// The offset in the log of the header of the record that has this data.
pub(super) fn header_before(rig: &Rig, data: &Bytes) -> usize {
    let at = rig.log.durable.chunks(B).position(|page| *page == data[..]);
    (at.expect("the data is in the log") - 1) * B
}

#[test]
fn several_small_writes_and_a_flush_take_one_sync() {
    let mut rig = ready();
    for block in [3, 90, 300, 460] {
        rig.done(write(block, 2, 2));
    }
    assert_eq!(disk_flushes(&rig), 0);
    rig.flush(2);
    assert_eq!(disk_flushes(&rig), 1);
    lose_power(&mut rig);
    for block in [3, 90, 300, 460] {
        assert_eq!(rig.bytes(block, 2), Ok(pattern(block, 2, 2)));
    }
}

#[test]
fn a_damaged_checksum_does_not_let_a_damaged_neighbour_get_a_new_one() {
    let mut rig = ready();
    rig.meta.durable[Layout::new(BLOCKS).map(0) as usize + 512 + 4 * 7] ^= 1;
    rig.data.durable[5 * B] ^= 1;
    for _ in 0..2 {
        lose_power(&mut rig);
        assert!(is_bad(&mut rig, 5) && is_bad(&mut rig, 7));
        assert_eq!(rig.bytes(6, 1), Ok(pattern(6, 1, 1)));
    }
}

#[test]
fn an_earlier_intent_does_not_make_the_block_of_a_damaged_record_torn() {
    let mut rig = ready();
    rig.done(write(0, 32, 2));
    rig.data.durable = rig.data.current.clone();
    // The second record calls the first one durable.
    for block in [5, 100] {
        rig.done(fua(block, 1, 3));
    }
    let header = header_before(&rig, &pattern(5, 1, 3));
    rig.log.durable[header + B] ^= 1;
    lose_power(&mut rig);
    assert!(is_bad(&mut rig, 5));
    assert_eq!(rig.bytes(6, 1), Ok(pattern(6, 1, 2)));
}

#[test]
fn each_append_and_flush_takes_two_writes_and_one_sync() {
    let mut rig = ready();
    // The first append marks the regions ahead of it.
    rig.done(write(456, 1, 2));
    rig.flush(2);
    rig.trace.clear();
    for block in 457..467 {
        rig.done(write(block, 1, 2));
        rig.flush(block);
    }
    assert_eq!((rig.trace.len(), disk_flushes(&rig)), (30, 10));
    lose_power(&mut rig);
    assert_eq!(rig.bytes(456, 11), Ok(pattern(456, 11, 2)));
}

#[test]
fn a_cached_write_survives_a_kill_and_reaches_its_block_only_after_a_sync() {
    let mut rig = ready();
    rig.done(write(7, 1, 2));
    assert_eq!(rig.bytes(7, 1), Ok(pattern(7, 1, 2)));
    assert!(!rig.trace.iter().any(is_data_write));
    rig.kill();
    rig.attach(2, 1);
    assert_eq!(rig.bytes(7, 1), Ok(pattern(7, 1, 2)));
}

#[test]
fn a_full_pool_refuses_a_first_write_before_it_is_acknowledged() {
    let mut rig = ready();
    rig.fail = Box::new(|io| is_data_write(io).then_some(DiskError::NoSpace));
    assert_eq!(failed(&rig.ask(write(500, 1, 2))), Code::NoSpace);
    checkpoint(&mut rig);
    assert_eq!(rig.faulted, None);
    assert_eq!(rig.bytes(500, 1), Ok(vec![0; B].into()));
}

#[test]
fn a_region_with_only_logged_blocks_is_listed_as_allocated() {
    let mut rig = ready();
    rig.done(write(600, 1, 2));
    assert_eq!(rig.regions().2, 0b111);
}

#[test]
fn a_large_overwrite_waits_for_its_intent_and_a_first_write_does_not() {
    let mut rig = ready();
    rig.send(write(460, 32, 2));
    assert!(matches!(&rig.queue[..], [(_, io)] if is_data_write(io)));
    rig.run();
    rig.send(write(0, 32, 2));
    assert!(matches!(&rig.queue[..], [(_, DiskIo::Commit { .. })]));
}

#[test]
fn after_a_power_cut_only_a_named_block_may_be_torn() {
    let mut rig = ready();
    rig.done(write(0, 32, 2));
    // The first block has arrived, the second is torn, and the others are as before.
    rig.data.durable[..B + 512].copy_from_slice(&pattern(0, 2, 2)[..B + 512]);
    rig.data.durable[100 * B] ^= 1;
    for _ in 0..2 {
        lose_power(&mut rig);
        assert_eq!(rig.bytes(0, 1), Ok(pattern(0, 1, 2)));
        assert_eq!(rig.bytes(1, 1), Err(Code::Checksum));
        assert_eq!(rig.bytes(2, 30), Ok(pattern(2, 30, 1)));
        assert!(!is_bad(&mut rig, 1), "a torn block may get a checksum");
        assert!(is_bad(&mut rig, 100), "old damage gets none");
    }
}

#[test]
fn damage_to_a_flushed_overwrite_is_not_taken_for_a_torn_write() {
    let mut rig = ready();
    rig.done(write(0, 32, 2));
    rig.flush(2);
    pass_time(&mut rig, 300);
    rig.data.durable[B] ^= 1;
    lose_power(&mut rig);
    assert!(is_bad(&mut rig, 1));
}

#[test]
fn an_intent_never_takes_a_block_back_behind_its_stored_checksum() {
    let mut rig = ready();
    rig.done(write(0, 32, 2));
    rig.done(write(0, 32, 3));
    rig.flush(2);
    // The disk has lost the second write of one block.
    rig.data.durable[..B].copy_from_slice(&pattern(0, 1, 2));
    lose_power(&mut rig);
    assert_eq!(rig.bytes(0, 1), Err(Code::Checksum));
}

#[test]
fn lost_records_that_were_never_durable_hide_no_later_one() {
    let mut rig = ready();
    for block in [1, 2, 3] {
        rig.done(write(block, 1, 2));
    }
    rig.log.durable = rig.log.current.clone();
    let header = header_before(&rig, &pattern(1, 1, 2));
    rig.log.durable[header..header + 4 * B].fill(0);
    lose_power(&mut rig);
    assert!(!rig.opened.clone().unwrap().unwrap().lost_log_records);
    assert_eq!(rig.bytes(1, 2), Ok(pattern(1, 2, 1)));
    assert_eq!(rig.bytes(3, 1), Ok(pattern(3, 1, 2)));
}

/// Loses power after a flushed write to each of the blocks 1 to 3, and flips a bit at each of these
/// offsets from the first record.
fn after_damage_to_durable_records(offsets: &[usize]) -> Rig {
    let mut rig = ready();
    for block in [1, 2, 3] {
        rig.done(write(block, 1, 2));
        rig.flush(block + 1);
    }
    let header = header_before(&rig, &pattern(1, 1, 2));
    for offset in offsets {
        rig.log.durable[header + offset] ^= 1;
    }
    lose_power(&mut rig);
    rig
}

#[test]
fn the_next_record_restores_a_damaged_header() {
    let mut rig = after_damage_to_durable_records(&[100]);
    assert!(!rig.opened.clone().unwrap().unwrap().rebuilt);
    assert_eq!(rig.bytes(1, 3), Ok(pattern(1, 3, 2)));
}

#[test]
fn two_damaged_headers_in_a_row_are_a_loss() {
    let rig = after_damage_to_durable_records(&[100, 2 * B + 100]);
    let report = rig.opened.unwrap().unwrap();
    assert!(report.lost_log_records && report.rebuilt);
}

#[test]
fn a_damaged_logged_block_never_falls_back_to_its_older_contents() {
    let mut rig = after_damage_to_durable_records(&[B + 100]);
    assert!(!rig.opened.clone().unwrap().unwrap().rebuilt);
    assert_eq!(rig.bytes(1, 1), Err(Code::Checksum));
    assert_eq!(rig.bytes(2, 2), Ok(pattern(2, 2, 2)));
}

#[test]
fn a_damaged_logged_block_is_not_replayed_over_its_good_copy() {
    let mut rig = ready();
    for block in [1, 2] {
        rig.done(write(block, 1, 2));
        rig.flush(block + 1);
    }
    rig.data.durable[B..2 * B].copy_from_slice(&pattern(1, 1, 2));
    let header = header_before(&rig, &pattern(1, 1, 2));
    rig.log.durable[header + B + 100] ^= 1;
    lose_power(&mut rig);
    assert_eq!(rig.bytes(1, 2), Ok(pattern(1, 2, 2)));
}

#[test]
fn the_last_flushed_header_is_restored_once_the_log_has_been_idle() {
    let mut rig = ready();
    rig.done(write(1, 1, 2));
    rig.flush(2);
    pass_time(&mut rig, 300);
    let header = header_before(&rig, &pattern(1, 1, 2));
    rig.log.durable[header + 100] ^= 1;
    lose_power(&mut rig);
    assert_eq!(rig.bytes(1, 1), Ok(pattern(1, 1, 2)));
}

#[test]
fn an_unreadable_page_of_the_log_keeps_the_replica_closed_only_if_it_may_count() {
    for (page, stops_cleanly, opens) in [
        (0, false, true),
        (150, false, true),
        (300, true, true),
        (300, false, false),
    ] {
        let mut rig = ready();
        if stops_cleanly {
            rig.done(Request::Detach);
            rig.step(Input::Ending);
            rig.run();
        }
        rig.fail = Box::new(move |io| match io {
            DiskIo::Read {
                file: FileKind::Log,
                offset,
                len,
            } => (*offset..offset + u64::from(*len))
                .contains(&(page * B as u64))
                .then_some(DiskError::Io),
            _ => None,
        });
        let is_rebuilt = rig.reopen().as_ref().ok().map(|report| report.rebuilt);
        assert_eq!(is_rebuilt, opens.then_some(false), "page {page}");
    }
}

#[test]
fn a_retired_segment_stays_retired_if_the_disk_loses_one_copy_of_the_tail() {
    for page in TAIL_PAGES {
        let mut rig = ready();
        let copy = page as usize * B..(page as usize + 1) * B;
        let old = rig.log.durable[copy.clone()].to_vec();
        rig.done(write(1, 1, 2));
        rig.done(write(0, 128, 3));
        rig.flush(2);
        rig.log.durable[copy].copy_from_slice(&old);
        lose_power(&mut rig);
        assert_eq!(rig.bytes(1, 1), Ok(pattern(1, 1, 3)));
    }
}

#[test]
fn a_lost_write_of_a_map_page_or_a_presence_page_is_noticed_by_a_later_process() {
    let layout = Layout::new(BLOCKS);
    for (offset, block, is_repaired) in
        [(layout.map(0), 500, false), (layout.presence(0), 900, true)]
    {
        let mut rig = ready();
        let page = offset as usize..offset as usize + B;
        let old = rig.meta.durable[page.clone()].to_vec();
        rig.done(write(block, 1, 2));
        checkpoint(&mut rig);
        rig.meta.durable[page].copy_from_slice(&old);
        lose_power(&mut rig);
        let expected = if is_repaired {
            Ok(pattern(block, 1, 2))
        } else {
            Err(Code::Checksum)
        };
        assert_eq!(rig.bytes(block, 1), expected);
    }
}

#[test]
fn a_lost_map_write_is_noticed_as_soon_as_the_flush_of_a_large_first_write_is_answered() {
    let mut rig = ready();
    let offset = Layout::new(BLOCKS).map(0) as usize;
    let old = rig.meta.durable[offset..offset + B].to_vec();
    rig.done(write(460, 32, 2));
    rig.flush(2);
    rig.meta.durable[offset..offset + B].copy_from_slice(&old);
    lose_power(&mut rig);
    assert_eq!(rig.bytes(460, 1), Err(Code::Checksum));
}

#[test]
fn a_lost_write_of_the_dirty_bitmap_makes_every_region_dirty() {
    for is_lost in [false, true] {
        let mut rig = ready();
        rig.clean(1, &[0, 1, 2, 3, 4, 5, 6].map(|region| (region, 1)));
        rig.done(Request::StoreSet {
            set: Default::default(),
            accounted: true,
        });
        let at = Layout::new(BLOCKS).dirty(0) as usize;
        let old = rig.meta.durable[at..at + B].to_vec();
        rig.done(write(5, 1, 2));
        checkpoint(&mut rig);
        if is_lost {
            rig.meta.durable[at..at + B].copy_from_slice(&old);
        }
        lose_power(&mut rig);
        assert_eq!(rig.regions().0, if is_lost { 0b111_1111 } else { 0b1 });
    }
}

#[test]
fn flushes_go_on_while_no_write_uses_the_log() {
    let mut rig = ready();
    for flush in 2..200 {
        rig.done(Request::WriteZeroes {
            block: BlockIndex(0),
            count: 256,
            fua: false,
        });
        rig.done(write(0, 32, flush));
        rig.flush(flush);
    }
    lose_power(&mut rig);
    assert_eq!(rig.bytes(0, 32), Ok(pattern(0, 32, 199)));
}

#[test]
fn a_map_page_keeps_its_version_when_the_journal_is_replayed() {
    let mut rig = ready();
    rig.done(write(460, 32, 2));
    rig.kill();
    rig.attach(2, 1);
    assert_eq!(rig.bytes(0, 256), Ok(pattern(0, 256, 1)));
}

#[test]
fn writes_go_on_while_a_segment_is_retired() {
    let mut rig = ready();
    rig.done(write(1, 1, 2));
    rig.now += 2_000;
    rig.step(Input::Tick);
    let tag = rig.send(write(2, 1, 2));
    rig.run_only(|io| {
        matches!(
            io,
            DiskIo::Write {
                file: FileKind::Log,
                ..
            }
        )
    });
    assert_eq!(rig.reply(tag), Some(&Reply::Done(Kind::Write)));
}

#[test]
fn a_power_cut_at_any_step_of_the_conversion_keeps_the_data() {
    let mut steps = 0;
    let mut is_complete = false;
    while !is_complete {
        for seed in 0..4 {
            let mut rig = Rig::create_as(V5, Create::Clean);
            rig.attach(1, 1);
            rig.done(write(0, 64, 1));
            rig.flush(1);
            for _ in 0..2 {
                let Request::Write {
                    block, sums, data, ..
                } = write(0, 1, 2)
                else {
                    unreachable!()
                };
                rig.done(Request::Write {
                    block,
                    fua: true,
                    sums,
                    data,
                });
            }
            rig.core.convert_to_layout_7();
            rig.step(Input::Tick);
            for _ in 0..steps {
                if !rig.queue.is_empty() {
                    rig.end_one(0);
                }
            }
            is_complete = rig.queue.is_empty();
            rig.power_cut(&mut Rng::with_seed(seed));
            assert!(!rig.attach(2, 1).rebuilt, "step {steps}");
            assert!(!is_complete || rig.core.layout_version() == 7);
            rig.convert();
            assert_eq!(rig.bytes(0, 1), Ok(pattern(0, 1, 2)), "step {steps}");
            assert_eq!(rig.bytes(1, 63), Ok(pattern(1, 63, 1)), "step {steps}");
        }
        steps += 1;
        assert!(steps < 100, "the conversion ends");
    }
}

#[test]
fn a_conversion_without_space_is_postponed() {
    let mut rig = Rig::create_as(V5, Create::Clean);
    rig.attach(1, 1);
    rig.fail = Box::new(|io| {
        matches!(
            io,
            DiskIo::Write {
                file: FileKind::Log,
                ..
            }
        )
        .then_some(DiskError::NoSpace)
    });
    rig.core.convert_to_layout_7();
    rig.done(write(0, 1, 1));
    assert_eq!((rig.core.layout_version(), rig.faulted), (5, None));
    rig.fail = Box::new(|_| None);
    pass_time(&mut rig, 60_000);
    assert_eq!(rig.core.layout_version(), 7);
}
