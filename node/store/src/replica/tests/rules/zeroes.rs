//! Discards, zeroes and unallocated blocks in layout 3 (R10).

use super::*;

#[test]
fn r10_unallocated_blocks_read_as_zeroes_without_the_disk() {
    let mut rig = Rig::attached();
    rig.data.current.fill(0xee);
    rig.trace.clear();
    let Reply::Read {
        data,
        sums: checksums,
        ..
    } = rig.ask(read(0, 256))
    else {
        panic!()
    };
    assert!(data.iter().all(|b| *b == 0) && checksums.iter().all(|s| *s == zero_block_sum()));
    assert!(rig.trace.is_empty());
    rig.done(write(1, 1, 5));
    let bytes = rig.bytes(0, 3).unwrap();
    assert!(
        bytes[..B].iter().chain(&bytes[2 * B..]).all(|b| *b == 0),
        "old contents never show"
    );
    assert_eq!(bytes[B..2 * B], pattern(1, 1, 5));
}

#[test]
fn r10_writes_survive_where_the_punch_during_opening_failed() {
    let mut rig = Rig::attached();
    rig.done(write(3, 1, 1));
    rig.fail = Box::new(|io| matches!(io, DiskIo::Punch { .. }).then_some(DiskError::Io));
    rig.power_cut_that_kept_everything();
    rig.data.forget_unfinished();
    rig.fail = Box::new(|_| None);
    rig.attach(1, 2);
    rig.done(write(3, 1, 2));
    rig.flush(1);
    rig.power_cut(&mut Rng::with_seed(1));
    rig.attach(1, 3);
    assert_eq!(rig.bytes(3, 1).unwrap(), pattern(3, 1, 2));
}

#[test]
fn discard_frees_and_reads_as_zeroes() {
    let mut rig = Rig::attached();
    rig.done(write(200, 200, 1));
    rig.trace.clear();
    rig.done(Request::Discard {
        block: BlockIndex(0),
        count: BLOCKS as u32,
    });
    let punches: Vec<_> = rig
        .trace
        .iter()
        .filter(|io| matches!(io, DiskIo::Punch { .. }))
        .collect();
    assert_eq!(
        punches,
        vec![&DiskIo::Punch {
            offset: 0,
            len: 768 * B as u64
        }],
        "one punch for the run"
    );
    assert_eq!(rig.bytes(200, 200).unwrap(), Bytes::from(vec![0; 200 * B]));
    assert_eq!(rig.regions().2, 0);
    rig.done(Request::Discard {
        block: BlockIndex(0),
        count: BLOCKS as u32,
    });
    // Separate runs get separate punches.
    rig.done(write(0, 1, 1));
    rig.done(write(1600, 1, 1));
    rig.done(Request::Discard {
        block: BlockIndex(0),
        count: BLOCKS as u32,
    });
    assert!(rig.data.current.iter().all(|b| *b == 0));
    // A failed punch only wastes space, because the old data is overwritten.
    rig.done(write(0, 200, 1));
    rig.fail = Box::new(|io| matches!(io, DiskIo::Punch { .. }).then_some(DiskError::Io));
    rig.done(Request::Discard {
        block: BlockIndex(0),
        count: 200,
    });
    assert_eq!(rig.bytes(0, 1).unwrap(), Bytes::from(vec![0; B]));
    assert!(rig.data.current[..200 * B].iter().all(|b| *b == 0));
}

#[test]
fn zeroing_across_two_map_pages_completes_after_both_are_updated() {
    let mut rig = Rig::attached();
    rig.done(write(700, 100, 1));
    rig.flush(1);
    rig.kill();
    rig.attach(1, 2);
    let second = Layout::new(BLOCKS).map(1);
    let is_second = |io: &DiskIo| matches!(io, DiskIo::Read { file: FileKind::Meta, offset, .. } if *offset == second);
    let tag = rig.send(Request::WriteZeroes {
        block: BlockIndex(700),
        count: 100,
        fua: false,
    });
    rig.run_only(|io| !is_second(io));
    assert!(rig.trace.contains(&DiskIo::Punch {
        offset: 700 * B as u64,
        len: 68 * B as u64
    }));
    assert_eq!(rig.reply(tag), None);
    rig.run();
    assert_eq!(rig.reply(tag), Some(&Reply::Done(Kind::WriteZeroes)));
    assert_eq!(rig.bytes(700, 100).unwrap(), Bytes::from(vec![0; 100 * B]));
}

#[test]
fn r10_blocks_that_cannot_be_punched_or_overwritten_never_read_as_zeroes() {
    let mut rig = Rig::attached();
    rig.done(write(0, 2, 1));
    rig.flush(1);
    rig.fail = Box::new(|io| is_data(io).then_some(DiskError::Io));
    assert_eq!(
        failed(&rig.ask(Request::Discard {
            block: BlockIndex(0),
            count: 1
        })),
        Code::WriteFailed
    );
    assert_eq!(rig.bytes(0, 1), Err(Code::Checksum));
    assert_eq!(rig.bytes(1, 1).unwrap(), pattern(1, 1, 1));
}

#[test]
fn r10_data_of_a_lost_allocation_is_punched_before_use() {
    // Without a map page, the region is punched when the replica opens.
    let mut rig = Rig::attached();
    rig.done(write(3, 1, 1));
    rig.power_cut_that_kept_everything();
    assert!(rig.data.current.iter().all(|b| *b == 0));
    // With a map page, it is punched when the page is loaded.
    rig.attach(1, 2);
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.done(write(3, 2, 2));
    rig.power_cut_that_kept_everything();
    rig.attach(1, 3);
    assert_eq!(rig.bytes(3, 2).unwrap(), Bytes::from(vec![0; 2 * B]));
    assert!(rig.data.current[B..].iter().all(|b| *b == 0));
    rig.done(write(3, 1, 3));
    assert_eq!(rig.bytes(0, 4).unwrap()[3 * B..], pattern(3, 1, 3));
    // A block that cannot be punched does not read as zeroes.
    rig.power_cut_that_kept_everything();
    rig.attach(1, 4);
    rig.fail = Box::new(|io| matches!(io, DiskIo::Punch { .. }).then_some(DiskError::Io));
    assert_eq!(rig.bytes(3, 1), Err(Code::Checksum));
    let mut rig = Rig::attached();
    rig.done(write(3, 1, 1));
    rig.fail = Box::new(|io| matches!(io, DiskIo::Punch { .. }).then_some(DiskError::Io));
    rig.power_cut_that_kept_everything();
    rig.attach(1, 2);
    assert_eq!(rig.bytes(3, 1), Err(Code::Checksum));
}

#[test]
fn r10_a_failed_write_leaves_no_data_in_an_unallocated_block() {
    let mut rig = Rig::attached();
    rig.done(write(1, 1, 1));
    rig.fail = Box::new(|io| {
        matches!(
            io,
            DiskIo::Write {
                file: FileKind::Data,
                ..
            }
        )
        .then_some(DiskError::NoSpace)
    });
    rig.trace.clear();
    assert_eq!(failed(&rig.ask(write(0, 4, 2))), Code::NoSpace);
    let punches: Vec<_> = rig
        .trace
        .iter()
        .filter(|io| matches!(io, DiskIo::Punch { .. }))
        .collect();
    let punch = |block: u64, count: u64| DiskIo::Punch {
        offset: block * B as u64,
        len: count * B as u64,
    };
    assert_eq!(punches, vec![&punch(0, 1), &punch(2, 2)]);
    assert_eq!(rig.bytes(2, 2).unwrap(), Bytes::from(vec![0; 2 * B]));
    rig.fail = Box::new(|io| is_data(io).then_some(DiskError::Io));
    assert_eq!(failed(&rig.ask(write(0, 4, 2))), Code::WriteFailed);
    assert_eq!(
        rig.bytes(2, 1),
        Err(Code::Checksum),
        "not known, so not zeroes"
    );
}

#[test]
fn r10_a_flush_makes_a_sweep_durable() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.done(write(3, 1, 2));
    rig.power_cut_that_kept_everything();
    rig.attach(1, 2);
    rig.flush(1);
    assert_eq!(
        rig.data.durable[3 * B..4 * B],
        pattern(3, 1, 2)[..],
        "only its allocation was lost"
    );
    assert_eq!(rig.bytes(3, 1).unwrap(), Bytes::from(vec![0; B]));
    rig.flush(2);
    assert!(rig.data.durable[3 * B..4 * B].iter().all(|byte| *byte == 0));
}

#[test]
fn a_large_discard_writes_zeroes_if_punching_fails() {
    let mut rig = Rig::attached();
    for region in 0..3 {
        rig.done(write(region * 256, 256, 1));
    }
    rig.fail = Box::new(|io| matches!(io, DiskIo::Punch { .. }).then_some(DiskError::Io));
    rig.done(Request::Discard {
        block: BlockIndex(0),
        count: 768,
    });
    assert!(rig.data.current[..768 * B].iter().all(|b| *b == 0));
}

#[test]
fn r10_unpunched_blocks_stay_unverified_after_their_map_page_is_reloaded() {
    let mut rig = Rig::attached();
    for block in [0, 768, 1536] {
        rig.done(write(block, 1, 1));
    }
    rig.flush(1);
    rig.done(write(3, 1, 2));
    rig.cache_pages = 1;
    rig.power_cut_that_kept_everything();
    rig.attach(1, 2);
    rig.fail = Box::new(|io| matches!(io, DiskIo::Punch { .. }).then_some(DiskError::Io));
    assert_eq!(rig.bytes(3, 1), Err(Code::Checksum));
    rig.fail = Box::new(|_| None);
    // There is room for one page.
    for block in [768, 1536] {
        assert!(rig.bytes(block, 1).is_ok());
    }
    assert_eq!(rig.bytes(3, 1), Err(Code::Checksum));
}
