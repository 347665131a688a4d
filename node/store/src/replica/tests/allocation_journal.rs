//! The allocation journal: which newly allocated blocks survive a kill.

use bytes::Bytes;
use proto_base::id::*;
use proto_frame::frame::{CleanEntry, Code, Reply, Request, block_sums};

use super::super::layout::{
    JOURNAL_PAGES, JOURNAL_RECORDS, JOURNAL_SLOTS, JournalPage, Layout, decode_journal,
};
use super::super::*;
use super::rig::*;

fn report(rig: &Rig) -> OpenReport {
    rig.opened.clone().expect("opening ends").expect("it opens")
}

fn zeroes(count: usize) -> Bytes {
    Bytes::from(vec![0; count * B])
}

fn recompute(block: u64, count: u64) -> Request {
    let mut blocks = [0; 4];
    for i in 0..count as usize {
        blocks[i / 64] |= 1 << (i % 64);
    }
    Request::Restamp {
        block: BlockIndex(block),
        blocks,
    }
}

/// Asserts that the blocks are unreadable until they are equalised, and then hold `expected`.
fn assert_recoverable(rig: &mut Rig, block: u64, expected: &Bytes) {
    let count = expected.len() / B;
    assert_eq!(rig.bytes(block, count as u32), Err(Code::Checksum));
    rig.done(recompute(block, count as u64));
    assert_eq!(&rig.bytes(block, count as u32).unwrap(), expected);
}

fn newest_page(rig: &Rig) -> Option<JournalPage> {
    let layout = Layout::new(BLOCKS);
    let page = |slot: u64| {
        let at = layout.journal(slot) as usize;
        decode_journal(
            &rig.meta.current[at..at + B],
            slot,
            ids().replica,
            [rig.cache_generation; 16],
        )
    };
    (0..JOURNAL_SLOTS)
        .filter_map(page)
        .max_by_key(|p| (p.number, p.records.iter().map(|r| r.1).sum::<u32>()))
}

fn records(rig: &Rig) -> Vec<(u64, u32)> {
    newest_page(rig).map_or(Vec::new(), |page| page.records)
}

#[test]
fn r9_the_first_flush_after_a_kill_covers_earlier_writes() {
    let mut rig = Rig::attached();
    // Disable the journal, because recovering it would sync the data.
    rig.cache_generation = 0;
    rig.kill();
    rig.attach(1, 2);
    rig.done(write(0, 256, 1));
    rig.flush(1);
    rig.done(write(0, 256, 2));
    rig.kill();
    rig.attach(1, 3);
    rig.done(recompute(0, 256));
    rig.flush(1);
    rig.power_cut(&mut Rng::with_seed(1));
    rig.attach(1, 4);
    assert_eq!(rig.bytes(0, 256).unwrap(), pattern(0, 256, 2));
}

#[test]
fn a_kill_keeps_writes_that_no_flush_has_covered() {
    let mut rig = Rig::attached();
    rig.done(write(3, 2, 1));
    rig.done(write(800, 1, 1));
    rig.flush(1);
    // Beside flushed blocks, in a region that held nothing, and under a map page that was never
    // written.
    rig.done(write(5, 3, 2));
    rig.done(write(255, 2, 3));
    rig.done(write(1600, 1, 4));
    rig.kill();
    assert_eq!(report(&rig).journal_blocks, 6);
    rig.attach(1, 2);
    let (dirty, suspect, _) = rig.regions();
    assert_eq!(
        (dirty & 0b100_0011, suspect & 0b100_0011),
        (0b100_0011, 0b100_0011)
    );
    assert_eq!(rig.bytes(3, 2).unwrap(), pattern(3, 2, 1));
    assert_eq!(rig.bytes(800, 1).unwrap(), pattern(800, 1, 1));
    assert_recoverable(&mut rig, 5, &pattern(5, 3, 2));
    assert_recoverable(&mut rig, 255, &pattern(255, 2, 3));
    assert_recoverable(&mut rig, 1600, &pattern(1600, 1, 4));
    assert_eq!(rig.bytes(8, 1).unwrap(), zeroes(1));
}

/// Opening rewrites the page, and must preserve its damaged region.
#[test]
fn journal_records_apply_to_the_intact_regions_of_a_damaged_page() {
    let mut rig = Rig::attached();
    rig.done(write(3, 2, 1));
    rig.done(write(300, 2, 1));
    rig.flush(1);
    rig.clean(1, &[(0, 1), (1, 1)]);
    rig.done(write(6, 3, 2));
    let checksum_of_300 = Layout::new(BLOCKS).map(0) as usize + 512 + 4 * 300;
    rig.meta.current[checksum_of_300] ^= 1;
    rig.kill();
    assert_eq!(report(&rig).journal_blocks, 3);
    rig.attach(1, 2);
    assert_eq!(rig.bytes(3, 2).unwrap(), pattern(3, 2, 1));
    assert_eq!(rig.bytes(300, 1), Err(Code::Checksum));
    assert_eq!(rig.bytes(301, 1).unwrap(), pattern(301, 1, 1));
    assert_eq!(
        (rig.regions().0, rig.regions().1),
        (0b11, 0b11),
        "found with the page"
    );
    assert_recoverable(&mut rig, 6, &pattern(6, 3, 2));
}

#[test]
fn unflushed_writes_survive_repeated_kills() {
    let mut rig = Rig::attached();
    rig.done(write(3, 1, 1));
    for n in 2..30 {
        rig.kill();
        rig.attach(1, n);
        rig.done(write(2 * n, 1, n));
    }
    rig.kill();
    rig.attach(1, 30);
    // The journal became half full at some point, so some of the writes were flushed.
    for (block, n) in [(3, 1)].into_iter().chain((2..30).map(|n| (2 * n, n))) {
        if rig.bytes(block, 1) == Err(Code::Checksum) {
            rig.done(recompute(block, 1));
        }
        assert_eq!(
            rig.bytes(block, 1).unwrap(),
            pattern(block, 1, n),
            "block {block}"
        );
    }
}

#[test]
fn journaled_data_is_durable_before_the_map_allocates_it() {
    // The rig checks this order only for verified blocks, and these are unverified.
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.done(write(3, 1, 1));
    rig.kill();
    assert_eq!(rig.data.durable[3 * B..4 * B], pattern(3, 1, 1)[..]);
    let mut rng = Rng::with_seed(7);
    rig.power_cut(&mut rng);
    rig.attach(1, 2);
    assert_recoverable(&mut rig, 3, &pattern(3, 1, 1));
}

#[test]
fn a_new_cache_generation_ignores_surviving_journal_pages() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.done(write(3, 1, 2));
    assert_eq!(records(&rig), [(3, 1)]);
    rig.power_cut_that_kept_everything();
    assert_eq!(report(&rig).journal_blocks, 0);
    rig.attach(1, 2);
    assert_eq!(rig.bytes(3, 1).unwrap(), zeroes(1));
    assert!(rig.data.current[3 * B..4 * B].iter().all(|b| *b == 0));
    assert_eq!(rig.bytes(0, 1).unwrap(), pattern(0, 1, 1));
}

#[test]
fn a_fault_drops_the_cache_and_the_journal_with_it() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.done(write(3, 1, 2));
    rig.fail = Box::new(|io| matches!(io, DiskIo::Sync { .. }).then_some(DiskError::Io));
    rig.ask(Request::Flush { flush: FlushNo(2) });
    assert!(rig.faulted.is_some());
    rig.fail = Box::new(|_| None);
    // As the driver does.
    rig.cache_generation += 1;
    rig.kill();
    assert_eq!(report(&rig).journal_blocks, 0);
    rig.kill();
    assert_eq!(
        report(&rig).journal_blocks,
        0,
        "the next process ignores it too"
    );
    rig.attach(1, 2);
    assert_eq!(rig.bytes(3, 1).unwrap(), zeroes(1));
}

#[test]
fn journaled_data_that_cannot_be_synced_is_not_trusted() {
    let mut rig = Rig::attached();
    rig.done(write(3, 1, 1));
    rig.fail = Box::new(|io| {
        matches!(
            io,
            DiskIo::Sync {
                file: FileKind::Data,
                ..
            }
        )
        .then_some(DiskError::Io)
    });
    rig.kill();
    let failed = OpenError::Disk {
        file: FileKind::Data,
        error: DiskError::Io,
    };
    assert_eq!(rig.opened.as_ref().unwrap().as_ref().unwrap_err(), &failed);
    rig.fail = Box::new(|_| None);
    // As the driver does.
    rig.cache_generation += 1;
    rig.kill();
    assert_eq!(report(&rig).journal_blocks, 0, "another try does not help");
    rig.attach(1, 2);
    assert_eq!(rig.bytes(3, 1).unwrap(), zeroes(1));
}

#[test]
fn flushed_records_are_ignored() {
    let mut rig = Rig::attached();
    rig.done(write(3, 1, 1));
    rig.flush(1);
    rig.done(write(9, 1, 1));
    assert_eq!(records(&rig), [(9, 1)]);
    rig.done(Request::Discard {
        block: BlockIndex(3),
        count: 1,
    });
    rig.flush(2);
    rig.done(write(11, 1, 1));
    rig.kill();
    assert_eq!(report(&rig).journal_blocks, 1, "block 11 alone");
    rig.attach(1, 2);
    assert_eq!(rig.bytes(3, 1).unwrap(), zeroes(1));
    assert_eq!(rig.bytes(9, 1).unwrap(), pattern(9, 1, 1));
    assert_recoverable(&mut rig, 11, &pattern(11, 1, 1));
}

#[test]
fn records_of_clean_regions_are_ignored() {
    let mut rig = Rig::attached();
    rig.done(write(3, 1, 1));
    rig.flush(1);
    rig.done(Request::Discard {
        block: BlockIndex(3),
        count: 1,
    });
    rig.flush(2);
    rig.clean(1, &[(0, 2)]);
    assert_eq!(records(&rig), [(3, 1)], "it is still there");
    rig.kill();
    assert_eq!(report(&rig).journal_blocks, 0);
    rig.attach(1, 2);
    assert_eq!(rig.bytes(3, 1).unwrap(), zeroes(1));
    assert_eq!(rig.regions().0, 0);
}

#[test]
fn discarded_data_does_not_reappear() {
    for punches_fail in [false, true] {
        let mut rig = Rig::attached();
        if punches_fail {
            rig.fail = Box::new(|io| matches!(io, DiskIo::Punch { .. }).then_some(DiskError::Io));
        }
        rig.done(write(3, 2, 1));
        rig.done(Request::Discard {
            block: BlockIndex(3),
            count: 2,
        });
        rig.done(write(4, 1, 2));
        rig.fail = Box::new(|_| None);
        rig.data.forget_unfinished();
        rig.kill();
        rig.attach(1, 2);
        assert_recoverable(&mut rig, 4, &pattern(4, 1, 2));
        rig.done(recompute(3, 1));
        assert_eq!(rig.bytes(3, 1).unwrap(), zeroes(1));
    }
}

#[test]
fn a_torn_journal_page_loses_no_acknowledged_write() {
    let layout = Layout::new(BLOCKS);
    let mut rig = Rig::attached();
    rig.done(write(3, 1, 1));
    rig.done(write(5, 1, 1));
    rig.send(write(7, 1, 1));
    rig.run_only(|io| !is_journal(io));
    let offset = rig.queue.iter().find_map(|(_, io)| match io {
        DiskIo::Write { offset, .. } => Some(*offset as usize),
        _ => None,
    });
    rig.kill();
    // Tear the last journal write.
    let mut torn = rig;
    let offset = offset.expect("a journal page is being written");
    assert!((layout.journal(0)..layout.dirty(0)).contains(&(offset as u64)));
    torn.meta.current[offset + 512..offset + B].fill(0xff);
    torn.kill();
    torn.attach(1, 2);
    assert_recoverable(&mut torn, 3, &pattern(3, 1, 1));
    assert_recoverable(&mut torn, 5, &pattern(5, 1, 1));
}

#[test]
fn an_unacknowledged_write_without_a_record_is_punched() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    let tag = rig.send(write(3, 1, 1));
    rig.run_only(|io| !is_journal(io));
    assert_eq!(rig.reply(tag), None, "it is answered when it is recorded");
    rig.meta.forget_unfinished();
    rig.kill();
    rig.attach(1, 2);
    assert_eq!(rig.bytes(3, 1).unwrap(), zeroes(1));
    assert_recoverable(&mut rig, 0, &pattern(0, 1, 1));
}

#[test]
fn adjacent_blocks_share_a_record_and_waiting_writes_share_a_page() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.trace.clear();
    let tags: Vec<u64> = (1..9).map(|i| rig.send(write(i, 1, 1))).collect();
    rig.run();
    assert!(
        tags.iter()
            .all(|tag| rig.reply(*tag) == Some(&Reply::Done(proto_frame::frame::Kind::Write)))
    );
    assert_eq!(
        rig.trace.iter().filter(|io| is_journal(io)).count(),
        2,
        "the first, and all that came meanwhile"
    );
    assert_eq!(records(&rig), [(0, 9)]);
}

#[test]
fn a_full_journal_starts_a_flush() {
    let mut rig = Rig::attached();
    // Write alternate blocks repeatedly, so that no records merge.
    let mut n = 0;
    let per_round = BLOCKS / 2;
    let rounds = JOURNAL_PAGES * JOURNAL_RECORDS as u64 / per_round + 3;
    for round in 0..rounds {
        let tags: Vec<u64> = (0..per_round)
            .map(|i| {
                if i % 200 == 0 {
                    rig.run();
                }
                rig.send(write(i * 2, 1, round + 1))
            })
            .collect();
        rig.run();
        n += tags.len();
        assert!(tags.iter().all(
            |tag| rig.replies.remove(tag) == Some(Reply::Done(proto_frame::frame::Kind::Write))
        ));
        if round + 1 < rounds {
            rig.done(Request::Discard {
                block: BlockIndex(0),
                count: BLOCKS as u32,
            });
        }
    }
    assert!(n > JOURNAL_PAGES as usize * JOURNAL_RECORDS);
    assert!(
        rig.trace.iter().any(|io| matches!(
            io,
            DiskIo::Sync {
                file: FileKind::Data,
                ..
            }
        )),
        "no flush was asked for"
    );
    rig.kill();
    rig.attach(1, 2);
    for block in (0..BLOCKS).step_by(2) {
        if rig.bytes(block, 1) == Err(Code::Checksum) {
            rig.done(recompute(block, 1));
        }
        assert_eq!(rig.bytes(block, 1).unwrap(), pattern(block, 1, rounds));
    }
}

#[test]
fn a_full_page_is_written_before_the_next_one_begins() {
    let mut rig = Rig::attached();
    let written = |i: u64| (2 * i, 1 + i);
    let mut burst = |range: std::ops::Range<u64>| {
        let tags: Vec<u64> = range
            .map(written)
            .map(|(block, seed)| rig.send(write(block, 1, seed)))
            .collect();
        rig.run_only(|io| !is_journal(io));
        rig.run();
        assert!(
            tags.iter()
                .all(|tag| matches!(rig.reply(*tag), Some(Reply::Done(_))))
        );
    };
    burst(0..200);
    burst(200..400);
    rig.kill();
    rig.attach(1, 2);
    for (block, seed) in (0..400).map(written) {
        assert_recoverable(&mut rig, block, &pattern(block, 1, seed));
    }
}

#[test]
fn writes_wait_while_no_journal_page_is_free() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    let is_sync = |io: &DiskIo| {
        matches!(
            io,
            DiskIo::Sync {
                file: FileKind::Data,
                ..
            }
        )
    };
    // A flush that does not end.
    rig.send(Request::Flush { flush: FlushNo(1) });
    rig.run_only(|io| !is_sync(io));
    let mut waiting = None;
    'full: for round in 0..20 {
        for i in 1..BLOCKS / 2 {
            let tag = rig.send(write(i * 2, 1, 1));
            rig.run_only(|io| !is_sync(io));
            if rig.replies.remove(&tag).is_none() {
                waiting = Some(tag);
                break 'full;
            }
        }
        let tag = rig.send(Request::Discard {
            block: BlockIndex(1),
            count: BLOCKS as u32 - 1,
        });
        rig.run_only(|io| !is_sync(io));
        assert!(rig.replies.remove(&tag).is_some(), "round {round}");
    }
    let waiting = waiting.expect("the journal is full at some time");
    rig.run();
    assert_eq!(
        rig.replies.remove(&waiting),
        Some(Reply::Done(proto_frame::frame::Kind::Write))
    );
}

#[test]
fn storing_the_intact_flag_never_overwrites_a_live_page() {
    let mut rig = Rig::attached();
    rig.done(write(300, 1, 1));
    rig.power_cut_that_kept_everything();
    rig.attach(1, 2);
    rig.flush(1);
    rig.done(write(0, 1, 1));
    rig.done(write(2, 1, 1));
    // Stall a flush, and use the last free page.
    let is_sync = |io: &DiskIo| {
        matches!(
            io,
            DiskIo::Sync {
                file: FileKind::Data,
                ..
            }
        )
    };
    rig.send(Request::Flush { flush: FlushNo(2) });
    let mut blocks = (2..BLOCKS / 2).cycle();
    while newest_page(&rig).is_none_or(|page| page.number < JOURNAL_PAGES) {
        let block = 2 * blocks.next().expect("it begins again");
        if block == 4 {
            rig.send(Request::Discard {
                block: BlockIndex(4),
                count: BLOCKS as u32 - 4,
            });
        }
        rig.send(write(block, 1, 1));
        rig.run_only(|io| !is_sync(io));
    }
    rig.send(Request::Settle {
        entries: vec![CleanEntry {
            region: RegionIndex(1),
            flush: FlushNo(1),
        }],
    });
    rig.run_only(|io| !is_sync(io));
    rig.kill();
    rig.attach(1, 3);
    assert_recoverable(&mut rig, 0, &pattern(0, 1, 1));
    assert_recoverable(&mut rig, 2, &pattern(2, 1, 1));
}

#[test]
fn a_write_is_not_acknowledged_if_its_record_fails() {
    for error in [DiskError::NoSpace, DiskError::Io] {
        let mut rig = Rig::attached();
        rig.done(write(0, 1, 1));
        rig.fail = Box::new(move |io| is_journal(io).then_some(error));
        assert_eq!(failed(&rig.ask(write(4, 1, 1))), Code::Faulted);
    }
}

#[test]
fn only_kills_leave_the_cache_intact() {
    let mut rig = Rig::attached();
    rig.done(write(3, 1, 1));
    for attach in 2..5 {
        rig.kill();
        assert!(
            rig.attach(1, attach).kept,
            "process {attach} of the same generation"
        );
    }
    rig.power_cut_that_kept_everything();
    assert!(!rig.attach(1, 5).kept);
    rig.kill();
    assert!(!rig.attach(1, 6).kept, "the loss was not repaired yet");
    // The gateway has equalised the region, and flushed it.
    rig.flush(1);
    let entries = vec![CleanEntry {
        region: RegionIndex(0),
        flush: FlushNo(1),
    }];
    rig.done(Request::Settle { entries });
    rig.kill();
    assert!(rig.attach(1, 7).kept, "mended");
}

/// A later process that can read the journal would take its pages for current.
#[test]
fn an_unreadable_journal_is_not_trusted_later() {
    let mut rig = Rig::attached();
    for at in 1..4 {
        rig.done(write(at, 1, at));
        rig.flush(at);
    }
    rig.done(write(7, 1, 7));
    let layout = Layout::new(BLOCKS);
    rig.fail = Box::new(move |io| {
        matches!(io, DiskIo::Read { offset, .. } if *offset == layout.journal(0))
            .then_some(DiskError::Io)
    });
    rig.kill();
    rig.fail = Box::new(|_| None);
    assert!(!rig.attach(1, 2).kept, "what the journal named is lost");
    rig.kill();
    assert_eq!(report(&rig).journal_blocks, 0);
    assert!(!rig.attach(1, 3).kept, "the loss was not repaired yet");
}

#[test]
fn a_clean_replica_has_nothing_to_lose() {
    let mut rig = Rig::attached();
    rig.power_cut_that_kept_everything();
    assert!(
        !rig.attach(1, 2).kept,
        "writes of an earlier generation are unknown"
    );
    rig.done(write(3, 1, 1));
    rig.kill();
    assert!(rig.attach(1, 3).kept);
}

#[test]
fn a_fault_loses_the_intact_flag() {
    let mut rig = Rig::attached();
    rig.done(write(3, 1, 2));
    rig.fail = Box::new(|io| matches!(io, DiskIo::Sync { .. }).then_some(DiskError::Io));
    rig.ask(Request::Flush { flush: FlushNo(2) });
    rig.fail = Box::new(|_| None);
    rig.cache_generation += 1;
    rig.kill();
    assert!(!rig.attach(1, 2).kept);
    rig.kill();
    assert!(!rig.attach(1, 3).kept, "the next process knows of it too");
}

#[test]
fn a_fua_write_is_recorded_and_then_flushed() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    let data = pattern(3, 1, 1);
    let tag = rig.send(Request::Write {
        block: BlockIndex(3),
        fua: true,
        sums: block_sums(&data),
        data,
    });
    rig.run_only(|io| !matches!(io, DiskIo::Sync { .. }));
    assert_eq!(rig.reply(tag), None);
    // The write survives a kill before it is durable.
    rig.kill();
    rig.attach(1, 2);
    assert_recoverable(&mut rig, 3, &pattern(3, 1, 1));
    let data = pattern(5, 1, 1);
    rig.done(Request::Write {
        block: BlockIndex(5),
        fua: true,
        sums: block_sums(&data),
        data,
    });
    rig.kill();
    rig.attach(1, 3);
    assert_eq!(rig.bytes(5, 1).unwrap(), pattern(5, 1, 1));
}

#[test]
fn a_copy_is_journaled_before_it_is_acknowledged() {
    let mut rig = Rig::attached();
    let data = pattern(3, 2, 1);
    let copy = Request::CopyWrite {
        replica: ids().replica,
        block: BlockIndex(3),
        count: 2,
        sums: block_sums(&data),
        data: data.clone(),
    };
    let attach = rig.attach;
    let tag = rig.send_as(ConnId(9), attach, copy);
    rig.run_only(|io| !is_journal(io));
    assert_eq!(rig.reply(tag), None);
    rig.run();
    assert!(matches!(rig.reply(tag), Some(Reply::Done(_))));
    rig.kill();
    rig.attach(1, 2);
    assert_recoverable(&mut rig, 3, &data);
}

#[test]
fn a_newer_attach_waits_for_the_records_of_an_older_one() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.send(write(3, 1, 1));
    rig.run_only(|io| !is_journal(io));
    let tag = rig.send_as(ConnId(2), attach_id(1, 2), Rig::attach_request());
    rig.run_only(|io| !is_journal(io));
    assert_eq!(rig.reply(tag), None);
    rig.run();
    assert!(matches!(rig.reply(tag), Some(Reply::Attached(_))));
    // This write allocates nothing and needs no record. The record that the attach waited for
    // protects it.
    rig.conn = ConnId(2);
    rig.attach = attach_id(1, 2);
    rig.done(write(3, 1, 2));
    rig.kill();
    rig.attach(1, 3);
    assert_recoverable(&mut rig, 3, &pattern(3, 1, 2));
}

/// A process of another user, or without access to `/run`, has a different page-cache generation or
/// none.
#[test]
fn a_journal_is_not_trusted_after_a_process_that_did_not_maintain_it() {
    for between in [0, 7] {
        let mut rig = Rig::attached();
        rig.done(write(3, 1, 1));
        rig.flush(1);
        rig.cache_generation = between;
        rig.kill();
        rig.attach(1, 2);
        rig.done(write(5, 1, 2));
        rig.cache_generation = 1;
        rig.kill();
        assert!(
            !rig.attach(1, 3).kept,
            "block 5 is gone (cache generation {between} in between)"
        );
    }
}

#[test]
fn nothing_is_journaled_without_a_cache_generation() {
    let mut rig = Rig::attached();
    rig.cache_generation = 0;
    rig.kill();
    rig.attach(1, 2);
    rig.trace.clear();
    rig.done(write(3, 1, 1));
    assert!(!rig.trace.iter().any(is_journal));
    rig.kill();
    rig.attach(1, 3);
    assert_eq!(rig.bytes(3, 1).unwrap(), zeroes(1));
}

#[test]
fn a_replica_whose_journaled_blocks_cannot_be_marked_does_not_open() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.done(write(3, 1, 2));
    let map = Layout::new(BLOCKS).map(0);
    let page = move |io: &DiskIo| matches!(io, DiskIo::Read { file: FileKind::Meta, offset, .. } if *offset == map);
    rig.fail = Box::new(move |io| page(io).then_some(DiskError::Io));
    rig.kill();
    assert_eq!(
        rig.opened,
        Some(Err(OpenError::Disk {
            file: FileKind::Meta,
            error: DiskError::Io
        }))
    );
}

#[test]
fn r9_a_flush_makes_a_map_page_found_through_the_journal_durable() {
    let mut rig = Rig::attached();
    rig.done(write(3, 1, 1));
    rig.kill();
    rig.attach(1, 2);
    rig.done(recompute(3, 1));
    rig.flush(1);
    rig.power_cut(&mut Rng::with_seed(1));
    rig.attach(1, 3);
    assert_eq!(rig.bytes(3, 1).unwrap(), pattern(3, 1, 1));
}

#[test]
fn acknowledged_writes_survive_a_clean_shutdown() {
    let mut rig = Rig::attached();
    rig.done(write(3, 1, 1));
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    rig.step(Input::Ending);
    rig.run();
    rig.power_cut(&mut Rng::with_seed(1));
    rig.attach(2, 1);
    assert_eq!(rig.bytes(3, 1).unwrap(), pattern(3, 1, 1));
}

#[test]
fn an_open_with_two_failures_reports_one() {
    let mut rig = Rig::attached();
    for block in [0, 768] {
        rig.done(write(block, 1, 1));
    }
    let map = Layout::new(BLOCKS).map(0);
    let page = move |io: &DiskIo| matches!(io, DiskIo::Read { file: FileKind::Meta, offset, .. } if *offset >= map);
    rig.fail = Box::new(move |io| page(io).then_some(DiskError::Io));
    rig.kill();
    assert_eq!(
        rig.opened,
        Some(Err(OpenError::Disk {
            file: FileKind::Meta,
            error: DiskError::Io
        }))
    );
}

/// Both versions of a page have the same page number.
#[test]
fn the_intact_flag_overrides_both_versions_of_the_previous_page() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.power_cut_that_kept_everything();
    rig.attach(1, 2);
    rig.flush(1);
    // Its record is in the second version.
    rig.done(write(1, 1, 1));
    let entries = vec![CleanEntry {
        region: RegionIndex(0),
        flush: FlushNo(1),
    }];
    rig.done(Request::Settle { entries });
    rig.kill();
    assert!(rig.attach(1, 3).kept);
}

#[test]
fn a_map_page_found_through_the_journal_survives_several_kills() {
    let mut rig = Rig::attached();
    rig.done(write(768, 1, 1));
    rig.flush(1);
    rig.done(write(3, 1, 1));
    // Each process starts its own journal page, and none writes the presence bit of block 3's map
    // page.
    for n in 2..5 {
        rig.kill();
        rig.attach(1, n);
        rig.done(write(768 + n, 1, n));
    }
    rig.kill();
    assert!(rig.attach(1, 5).kept);
    assert_recoverable(&mut rig, 3, &pattern(3, 1, 1));
}

#[test]
fn a_replica_opens_though_its_journal_can_neither_be_read_nor_written() {
    let mut rig = Rig::attached();
    rig.done(write(3, 1, 1));
    rig.flush(1);
    let journal = Layout::new(BLOCKS).journal(0);
    rig.fail = Box::new(move |io| {
        let is_read =
            matches!(io, DiskIo::Read { file: FileKind::Meta, offset, .. } if *offset == journal);
        (is_read || is_journal(io)).then_some(DiskError::Io)
    });
    rig.kill();
    rig.attach(1, 2);
    assert_eq!(rig.bytes(3, 1).unwrap(), pattern(3, 1, 1));
    rig.done(write(4, 1, 2));
}
