//! Damaged, lost and unreadable map pages (R10).

use super::*;

#[test]
fn r10_a_bad_map_page_makes_regions_dirty_and_blocks_unverified_until_equalised() {
    let mut rig = Rig::attached();
    rig.done(write(0, 2, 1));
    rig.done(write(300, 1, 2));
    rig.flush(1);
    rig.clean(1, &[(0, 1), (1, 1)]);
    let at = Layout::new(BLOCKS).map(0) as usize;
    rig.meta.current[at + 100] ^= 1;
    rig.meta.durable[at + 100] ^= 1;
    rig.kill();
    rig.attach(2, 1);
    assert_eq!(rig.regions().0, 0, "the page is not loaded yet");
    assert_eq!(
        rig.bytes(700, 1),
        Err(Code::Checksum),
        "even an unwritten block is unverified"
    );
    assert_eq!(rig.regions(), (0b111, 0b111, 0b111));
    let found = hashes(&mut rig, 0, 3);
    assert!(found.iter().all(|h| !h.intact && h.readable));
    assert_eq!(
        found[1].hash,
        expected_hash(&pattern(1, 1, 1)),
        "the hash is of what is on the disk"
    );
    // Recomputing the checksum, copying and zeroing each make a block readable again.
    rig.done(Request::Restamp {
        block: BlockIndex(0),
        blocks: [0b101, 0, 0, 0],
    });
    assert_eq!(rig.bytes(0, 1).unwrap(), pattern(0, 1, 1));
    assert_eq!(rig.bytes(2, 1).unwrap(), Bytes::from(vec![0; B]));
    assert_eq!(rig.bytes(1, 1), Err(Code::Checksum));
    rig.done(Request::WriteZeroes {
        block: BlockIndex(512),
        count: 256,
        fua: false,
    });
    assert!(rig.bytes(512, 256).is_ok());
    // The repairs are durable.
    rig.flush(1);
    rig.power_cut(&mut Rng::with_seed(3));
    rig.attach(3, 1);
    assert_eq!(rig.bytes(1, 1), Err(Code::Checksum));
    assert!(rig.bytes(512, 256).is_ok() && rig.bytes(0, 1).is_ok());
}

#[test]
fn r10_a_damaged_checksum_affects_only_its_block() {
    let mut rig = Rig::attached();
    rig.done(write(0, 2, 1));
    rig.done(write(300, 2, 2));
    rig.flush(1);
    rig.clean(1, &[(0, 1), (1, 1)]);
    let checksum_of_300 = Layout::new(BLOCKS).map(0) as usize + 512 + 4 * 300;
    rig.meta.current[checksum_of_300] ^= 1;
    rig.meta.durable[checksum_of_300] ^= 1;
    rig.kill();
    rig.attach(2, 1);
    assert_eq!(rig.bytes(0, 2).unwrap(), pattern(0, 2, 1));
    assert_eq!(rig.regions(), (0b010, 0b010, 0b011), "found with the page");
    assert_eq!(rig.bytes(300, 1), Err(Code::Checksum));
    assert_eq!(rig.bytes(301, 1).unwrap(), pattern(301, 1, 2));
    assert_eq!(rig.bytes(512, 1).unwrap(), Bytes::from(vec![0; B]));
    // Rewriting the page changes neither.
    rig.done(write(2, 1, 3));
    rig.flush(1);
    rig.power_cut(&mut Rng::with_seed(3));
    rig.attach(3, 1);
    assert_eq!(rig.bytes(0, 2).unwrap(), pattern(0, 2, 1));
    assert_eq!(rig.bytes(300, 1), Err(Code::Checksum));
    assert_eq!(rig.bytes(301, 1).unwrap(), pattern(301, 1, 2));
}

#[test]
fn r10_a_flush_reports_a_bad_map_page_once() {
    let mut rig = attached_to_a_bad_map_page();
    rig.done(write(300, 1, 1));
    let mut flush = |no| rig.ask(Request::Flush { flush: FlushNo(no) });
    assert_eq!(
        flush(1),
        Reply::FlushedFoundBad {
            first: RegionIndex(0),
            count: 3
        }
    );
    assert_eq!(flush(2), Reply::Done(Kind::Flush));
    // A new attach learns of the regions by listing them.
    let mut rig = attached_to_a_bad_map_page();
    rig.done(write(300, 1, 1));
    assert_eq!(rig.attach(2, 2).suspect, 3);
    rig.flush(1);
}

#[test]
fn r10_a_map_page_that_cannot_be_read_is_bad() {
    let (mut rig, tag) = reading_under_an_unreadable_map_page();
    for page in 1..3 {
        tick(&mut rig);
        assert_eq!(
            rig.bytes(page * 768, 2).unwrap(),
            pattern(page * 768, 2, 1),
            "others are read meanwhile"
        );
    }
    for _ in 0..2 {
        tick(&mut rig);
    }
    assert_eq!(failed(&rig.replies[&tag]), Code::Checksum);
    assert!(rig.faulted.is_none());
}

#[test]
fn map_read_retries_are_shortened_after_a_timeout() {
    let (mut rig, first) = reading_under_an_unreadable_map_page();
    rig.fail = Box::new(|io| {
        matches!(
            io,
            DiskIo::Read {
                file: FileKind::Meta,
                ..
            }
        )
        .then_some(DiskError::Io)
    });
    for _ in 0..4 {
        tick(&mut rig);
    }
    assert_eq!(failed(&rig.replies[&first]), Code::Checksum);
    let next = rig.send(read(768, 1));
    rig.run();
    tick(&mut rig);
    assert_eq!(failed(&rig.replies[&next]), Code::Checksum);
}

#[test]
fn a_briefly_unreadable_map_page_keeps_its_checksums() {
    let (mut rig, tag) = reading_under_an_unreadable_map_page();
    tick(&mut rig);
    assert_eq!(rig.reply(tag), None);
    rig.fail = Box::new(|_| None);
    tick(&mut rig);
    assert_eq!(rig.bytes(0, 2).unwrap(), pattern(0, 2, 1));
    assert!(
        matches!(rig.replies[&tag], Reply::Read { .. }),
        "{:?}",
        rig.replies[&tag]
    );
    assert!(
        rig.notices
            .iter()
            .all(|notice| matches!(notice, Notice::Attached(_))),
        "{:?}",
        rig.notices
    );
}

#[test]
fn r10_a_lost_map_page_does_not_read_as_unallocated() {
    let mut rig = Rig::attached();
    rig.done(write(0, 2, 1));
    rig.flush(1);
    let at = Layout::new(BLOCKS).map(0) as usize;
    rig.meta.durable[at..at + B].fill(0);
    rig.meta.current[at..at + B].fill(0);
    rig.kill();
    rig.attach(2, 1);
    assert_eq!(rig.bytes(0, 2), Err(Code::Checksum));
    // The other page was never written, and its blocks are unallocated.
    assert!(rig.bytes(768, 1).is_ok());
}

#[test]
fn full_map_read_retries_resume_after_a_minute() {
    let (mut rig, first) = reading_under_an_unreadable_map_page();
    for _ in 0..4 {
        tick(&mut rig);
    }
    assert_eq!(failed(&rig.replies[&first]), Code::Checksum);
    rig.now += 60_000;
    rig.attach(1, 3);
    let map = Layout::new(BLOCKS).map(1);
    rig.fail = Box::new(move |io| {
        matches!(io, DiskIo::Read { offset, .. } if *offset == map).then_some(DiskError::Io)
    });
    let tag = rig.send(read(768, 1));
    rig.run();
    tick(&mut rig);
    assert_eq!(rig.reply(tag), None);
    rig.fail = Box::new(|_| None);
    tick(&mut rig);
    assert!(
        matches!(rig.reply(tag), Some(Reply::Read { .. })),
        "{:?}",
        rig.reply(tag)
    );
}

#[test]
fn r10_a_map_page_is_durable_before_anything_changes_under_it() {
    let mut rig = Rig::attached();
    rig.send(write(0, 1, 1));
    while !rig.queue.iter().any(|(_, io)| is_data(io)) {
        rig.end_one(0);
    }
    let at = Layout::new(BLOCKS).map(0) as usize;
    assert_eq!(
        layout::decode_map(&rig.meta.durable[at..at + B], 0, ids().replica).1,
        [false; 3]
    );
}

#[test]
fn r10_a_flush_does_not_report_damage_found_before_the_attach() {
    let mut rig = attached_to_a_bad_map_page();
    assert_eq!(rig.bytes(0, 1), Err(Code::Checksum));
    assert_eq!(rig.attach(2, 2).suspect, 3, "it lists them");
    assert_eq!(
        rig.ask(Request::Flush { flush: FlushNo(1) }),
        Reply::Done(Kind::Flush)
    );
}

fn allocation(rig: &mut Rig, block: u64) -> Vec<u32> {
    match rig.ask(Request::Allocation {
        block: BlockIndex(block),
        count: (BLOCKS - block) as u32,
    }) {
        Reply::Allocation { runs, .. } => runs,
        other => panic!("{other:?}"),
    }
}

#[test]
fn allocation_is_exact_to_the_block_and_ends_at_the_run_limit() {
    let mut rig = Rig::attached();
    assert_eq!(allocation(&mut rig, 0), [0, BLOCKS as u32]);
    rig.done(write(766, 6, 1));
    rig.done(Request::Discard {
        block: BlockIndex(767),
        count: 2,
    });
    assert_eq!(
        allocation(&mut rig, 700),
        [0, 66, 1, 2, 3, BLOCKS as u32 - 772]
    );
    rig.kill();
    rig.attach(1, 2);
    // The allocation journal marks the discarded blocks as mapped again, which is the safe answer.
    assert_eq!(allocation(&mut rig, 700), [0, 66, 6, BLOCKS as u32 - 772]);
    for i in 0..40 {
        rig.done(write(2 * i, 1, 1));
    }
    assert_eq!(
        allocation(&mut rig, 0),
        [1; proto_base::limits::MAX_ALLOCATION_RUNS]
    );
}

#[test]
fn blocks_under_a_bad_map_page_count_as_allocated() {
    assert_eq!(allocation(&mut attached_to_a_bad_map_page(), 0)[0], 768);
}
