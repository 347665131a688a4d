//! R5, R6, R9, R10, and what a full or failing disk does.

use bytes::Bytes;
use proto::frame::{CleanEntry, Code, CopyTarget, Kind, KnownSum, Reply, Request, SetView, block_sums, zero_block_sum};
use proto::id::*;

use super::super::layout::Layout;
use super::super::state::MAX_INCOMING_COPIES;
use super::super::*;
use super::rig::*;

fn is_data(io: &DiskIo) -> bool {
    matches!(io, DiskIo::Write { file: FileKind::Data, .. } | DiskIo::Punch { .. })
}

fn is_meta_sync(io: &DiskIo) -> bool {
    matches!(io, DiskIo::Sync { file: FileKind::Meta, .. })
}

fn hashes(rig: &mut Rig, block: u64, count: u32) -> Vec<proto::frame::BlockHash> {
    match rig.ask(Request::Hashes { block: BlockIndex(block), count, key: [7; 32] }) {
        Reply::Hashes(hashes) => hashes,
        other => panic!("{other:?}"),
    }
}

fn expected_hash(bytes: &[u8]) -> [u8; 16] {
    crate::replica::block_hash(&[7; 32], bytes)
}

#[test]
fn r5_the_dirty_bit_is_durable_before_the_data_is_written() {
    let mut rig = Rig::attached();
    rig.send(write(0, 1, 1));
    assert!(!rig.queue.iter().any(|(_, io)| is_data(io)));
    while !rig.queue.iter().any(|(_, io)| is_data(io)) {
        rig.end_one(0);
    }
    let layout = Layout::new(BLOCKS);
    let at = layout.dirty(0) as usize;
    let words = layout::decode_bitmap(&rig.meta.durable[at..at + B], layout::PageKind::Dirty, 0, ids().replica);
    assert_eq!(words.unwrap().next(), Some(1));
}

#[test]
fn r5_a_write_to_a_dirty_region_is_one_disk_operation() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.trace.clear();
    rig.done(write(0, 1, 2));
    assert_eq!(rig.trace.len(), 1, "{:?}", rig.trace);
    assert!(is_data(&rig.trace[0]));
    // A block that was not allocated before takes a journal page more, and no sync.
    rig.trace.clear();
    rig.done(write(5, 1, 2));
    assert_eq!(rig.trace.len(), 2, "{:?}", rig.trace);
    assert!(is_data(&rig.trace[0]) && is_journal(&rig.trace[1]));
}

#[test]
fn r5_a_dirty_bit_that_a_killed_process_only_wrote_is_not_taken_for_durable() {
    let mut rig = Rig::attached();
    rig.send(write(0, 1, 1));
    // Written to the page cache, not synced.
    rig.run_only(|io| matches!(io, DiskIo::Write { file: FileKind::Meta, .. }));
    rig.kill();
    rig.attach(1, 2);
    // The rig checks every write that is given to the disk.
    rig.done(write(0, 1, 1));
}

#[test]
fn r5_many_regions_that_wait_cost_one_sync() {
    let mut rig = Rig::attached();
    rig.send(write(0, 1, 1));
    // The first one's pass runs; these share the next.
    for region in 1..7 {
        rig.send(write(region * 256, 1, 1));
    }
    rig.trace.clear();
    rig.run();
    assert_eq!(rig.trace.iter().filter(|io| is_meta_sync(io)).count(), 2, "{:?}", rig.trace);
    assert_eq!(rig.regions().0, 0b111_1111);
}

#[test]
fn r5_a_sequential_stream_marks_ahead() {
    let mut rig = Rig::attached();
    rig.done(write(0, 256, 1));
    rig.done(write(256, 256, 1));
    rig.trace.clear();
    rig.done(write(512, 256, 1));
    rig.done(write(768, 256, 1));
    assert!(rig.trace.iter().all(|io| is_data(io) || is_journal(io)), "{:?}", rig.trace);
}

#[test]
fn r6_a_clean_is_ignored_where_the_region_has_changed_since_its_flush_began() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.done(write(256, 1, 1));
    rig.flush(1);
    rig.done(write(256, 1, 2));
    let flying = rig.send(write(512, 1, 3));
    rig.run_only(|io| !is_data(io));
    let entries = (0..3).map(|r| CleanEntry { region: RegionIndex(r), flush: FlushNo(1) }).collect();
    let clean = rig.send(Request::Clean { clean: CleanNo(1), entries });
    rig.run_only(|io| !is_data(io));
    assert_eq!(rig.reply(clean), Some(&Reply::Done(Kind::Clean)));
    rig.run();
    assert_eq!(rig.reply(flying), Some(&Reply::Done(Kind::Write)));
    assert_eq!(rig.regions().0, 0b110);
    // A later flush covers them.
    rig.flush(2);
    rig.clean(2, &[(1, 2), (2, 2)]);
    assert_eq!(rig.regions().0, 0);
    rig.power_cut(&mut Rng::with_seed(1));
    assert_eq!(rig.attach(1, 2).dirty, 0);
    assert_eq!(rig.bytes(256, 1).unwrap(), pattern(256, 1, 2));
}

#[test]
fn r6_a_discard_is_a_change() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.done(Request::Discard { block: BlockIndex(0), count: 1 });
    rig.clean(1, &[(0, 1)]);
    assert_eq!(rig.regions().0, 1);
    rig.trace.clear();
    rig.flush(2);
    assert!(rig.trace.contains(&DiskIo::Sync { file: FileKind::Data, map: false }), "what was freed is durable too");
    rig.clean(2, &[(0, 2)]);
    assert_eq!(rig.regions().0, 0);
}

#[test]
fn a_flush_without_anything_to_write_is_answered() {
    let mut rig = Rig::attached();
    (1..4).for_each(|n| rig.flush(n));
}

#[test]
fn r6_a_flush_that_was_asked_for_but_has_not_ended_cleans_nothing() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.clean(1, &[(0, 1)]);
    assert_eq!(rig.regions().0, 1);
    rig.flush(1);
    rig.clean(1, &[(0, 1)]);
    assert_eq!(rig.regions().0, 0, "the same number again is harmless");
    let entries = Vec::new();
    assert_eq!(failed(&rig.ask(Request::Clean { clean: CleanNo(0), entries })), Code::Invalid, "a lower one is not");
}

#[test]
fn r6_a_write_to_a_region_that_is_being_cleaned_waits_for_its_new_dirty_bit() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    let entries = vec![CleanEntry { region: RegionIndex(0), flush: FlushNo(1) }];
    let clean = rig.send(Request::Clean { clean: CleanNo(1), entries });
    let tag = rig.send(write(0, 1, 2));
    while rig.reply(tag).is_none() {
        let data_began = rig.queue.iter().any(|(_, io)| is_data(io));
        if data_began {
            let mut crashed = rig.meta.durable.clone();
            let at = Layout::new(BLOCKS).dirty(0) as usize;
            let page = &mut crashed[at..at + B];
            let words = layout::decode_bitmap(page, layout::PageKind::Dirty, 0, ids().replica);
            assert_eq!(words.unwrap().next(), Some(1), "dirty again before the data");
        }
        rig.end_one(0);
    }
    assert_eq!(rig.reply(clean), Some(&Reply::Done(Kind::Clean)));
}

#[test]
fn r6_a_change_under_an_older_attach_is_covered_by_a_flush_of_the_newer_one() {
    let mut rig = Rig::attached();
    rig.flush(5);
    rig.done(write(0, 1, 1));
    rig.attach(2, 1);
    rig.clean(1, &[(0, 5)]);
    assert_eq!(rig.regions().0, 1, "flush numbers of another attach count for nothing");
    rig.flush(1);
    rig.clean(2, &[(0, 1)]);
    assert_eq!(rig.regions().0, 0);
}

#[test]
fn r9_a_flush_makes_answered_writes_durable() {
    let mut rig = Rig::attached();
    rig.done(write(0, 4, 1));
    rig.done(write(1000, 2, 2));
    rig.flush(1);
    for seed in 0..20 {
        rig.power_cut(&mut Rng::with_seed(seed));
        rig.attach(2 + seed, 1);
        assert_eq!(rig.bytes(0, 4).unwrap(), pattern(0, 4, 1));
        assert_eq!(rig.bytes(1000, 2).unwrap(), pattern(1000, 2, 2));
    }
}

#[test]
fn r5_a_region_marked_during_a_pass_waits_for_the_next() {
    let mut rig = Rig::attached();
    rig.send(write(0, 1, 1));
    rig.send(write(256, 1, 1));
    let mut late = Vec::new();
    while !rig.queue.is_empty() {
        // The rig checks every write that is given to the disk.
        late.push(rig.send(write(257 + late.len() as u64, 1, 1)));
        rig.end_one(0);
        if late.len() == 12 {
            rig.run();
        }
    }
    assert!(late.iter().all(|tag| rig.reply(*tag) == Some(&Reply::Done(Kind::Write))));
}

#[test]
fn r9_a_page_that_changed_while_it_was_being_written_back_is_written_again() {
    let mut rig = Rig::attached();
    (0..3).for_each(|page| rig.done(write(page * 768, 1, 1)));
    rig.flush(1);
    rig.cache_pages = 2;
    rig.kill();
    rig.attach(1, 2);
    let is_map = |io: &DiskIo| match io {
        DiskIo::Write { file: FileKind::Meta, offset, .. } => *offset >= Layout::new(BLOCKS).map(0),
        _ => false,
    };
    // Changes in every page, and reads that need room, until one is being written back.
    let mut block = 1;
    while !rig.queue.iter().any(|(_, io)| is_map(io)) {
        block += 1;
        assert!(block < 600, "no page is ever written back");
        for page in 0..3 {
            rig.send(write(page * 768 + block, 1, 2));
            rig.run_only(|io| !is_map(io));
        }
    }
    // The page changes meanwhile, and the flush must wait for it.
    let tags: Vec<u64> = (0..3).map(|page| rig.send(write(page * 768 + 700, 1, 3))).collect();
    rig.run_only(|io| !is_map(io));
    let answered: Vec<u64> =
        (0..3).filter(|p| rig.reply(tags[*p as usize]) == Some(&Reply::Done(Kind::Write))).collect();
    assert!(!answered.is_empty());
    let flush = rig.send(Request::Flush { flush: FlushNo(1) });
    rig.run_only(|io| !is_map(io));
    assert_eq!(rig.reply(flush), None);
    rig.run();
    assert_eq!(rig.reply(flush), Some(&Reply::Done(Kind::Flush)));
    for seed in 0..10 {
        rig.power_cut(&mut Rng::with_seed(seed));
        rig.attach(2 + seed, 1);
        for page in &answered {
            assert_eq!(rig.bytes(page * 768 + 700, 1).unwrap(), pattern(page * 768 + 700, 1, 3));
        }
    }
}

fn is_presence(io: &DiskIo) -> bool {
    matches!(io, DiskIo::Write { file: FileKind::Meta, offset, .. } if *offset == Layout::new(BLOCKS).presence(0))
}

/// A replica that writes its superblock, and with it that it has its first map page.
fn storing_presence() -> Rig {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    let set = SetView { version: SetVersion(1), members: vec![ids().replica], clean: CleanNo(0) };
    rig.send(Request::StoreSet { set, accounted: true });
    assert!(rig.queue.iter().any(|(_, io)| is_presence(io)));
    rig
}

#[test]
fn r9_a_flush_waits_for_presence_bits_that_are_being_written() {
    let mut rig = storing_presence();
    let flush = rig.send(Request::Flush { flush: FlushNo(1) });
    rig.run_only(|io| !is_presence(io));
    assert_eq!(rig.reply(flush), None);
    rig.run();
    assert_eq!(rig.reply(flush), Some(&Reply::Done(Kind::Flush)));
}

#[test]
fn r9_presence_bits_that_found_no_space_are_written_by_the_next_flush() {
    let mut rig = storing_presence();
    rig.fail = Box::new(|io| is_presence(io).then_some(DiskError::NoSpace));
    rig.run();
    rig.fail = Box::new(|_| None);
    rig.flush(1);
    rig.power_cut(&mut Rng::with_seed(1));
    rig.attach(2, 1);
    assert_eq!(rig.bytes(0, 1).unwrap(), pattern(0, 1, 1));
}

#[test]
fn a_flush_ends_though_it_begins_with_the_second_superblock() {
    let mut rig = storing_presence();
    let second = Layout::new(BLOCKS).superblock(1);
    let is_second = |io: &DiskIo| matches!(io, DiskIo::Write { file: FileKind::Meta, offset, .. } if *offset == second);
    rig.run_only(|io| !is_second(io));
    assert_eq!(rig.queue.len(), 1);
    let flush = rig.send(Request::Flush { flush: FlushNo(1) });
    rig.run();
    assert_eq!(rig.reply(flush), Some(&Reply::Done(Kind::Flush)));
}

#[test]
fn r9_fua_is_durable_when_answered() {
    let mut rig = Rig::attached();
    let data = pattern(3, 1, 9);
    rig.done(Request::Write { block: BlockIndex(3), fua: true, sums: block_sums(&data), data: data.clone() });
    rig.done(write(600, 1, 1));
    rig.done(Request::WriteZeroes { block: BlockIndex(600), count: 1, fua: true });
    for seed in 0..20 {
        rig.power_cut(&mut Rng::with_seed(seed));
        rig.attach(2 + seed, 1);
        assert_eq!(rig.bytes(3, 1).unwrap(), data);
        assert_eq!(rig.bytes(600, 1).unwrap(), Bytes::from(vec![0; B]));
    }
}

#[test]
fn r9_flushes_that_come_during_a_pass_share_the_next() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.trace.clear();
    let tags: Vec<u64> = (1..=5).map(|n| rig.send(Request::Flush { flush: FlushNo(n) })).collect();
    // Something to sync for the second pass too.
    rig.send(write(1, 1, 2));
    rig.run_only(is_data);
    rig.run();
    assert!(tags.iter().all(|t| rig.reply(*t) == Some(&Reply::Done(Kind::Flush))));
    let syncs = rig.trace.iter().filter(|io| matches!(io, DiskIo::Sync { file: FileKind::Data, .. })).count();
    assert_eq!(syncs, 2);
    assert_eq!(failed(&rig.ask(Request::Flush { flush: FlushNo(5) })), Code::Invalid, "numbers rise");
}

#[test]
fn r10_unallocated_blocks_read_as_zeroes_without_the_disk() {
    let mut rig = Rig::attached();
    rig.data.current.fill(0xee);
    rig.trace.clear();
    let Reply::Read { data, sums, .. } = rig.ask(read(0, 256)) else { panic!() };
    assert!(data.iter().all(|b| *b == 0) && sums.iter().all(|s| *s == zero_block_sum()));
    assert!(rig.trace.is_empty());
    rig.done(write(1, 1, 5));
    let bytes = rig.bytes(0, 3).unwrap();
    assert!(bytes[..B].iter().chain(&bytes[2 * B..]).all(|b| *b == 0), "old contents never show");
    assert_eq!(bytes[B..2 * B], pattern(1, 1, 5));
}

#[test]
fn r10_data_that_does_not_match_its_sums_is_refused() {
    let mut rig = Rig::attached();
    let data = pattern(0, 2, 1);
    let mut sums = block_sums(&data);
    sums[1] ^= 1;
    let request = Request::Write { block: BlockIndex(0), fua: false, sums, data };
    assert_eq!(rig.ask(request), Reply::Failed { kind: Kind::Write, code: Code::BadData, block: 1 });
    assert_eq!(rig.regions().0, 0, "nothing has changed");
}

#[test]
fn r10_rot_is_answered_with_the_blocks_number_and_overwriting_heals_it() {
    let mut rig = Rig::attached();
    rig.done(write(0, 4, 1));
    rig.data.current[2 * B + 5] ^= 0x40;
    assert_eq!(rig.ask(read(0, 4)), Reply::Failed { kind: Kind::Read, code: Code::Checksum, block: 2 });
    assert!(rig.notices.contains(&Notice::ChecksumMismatch { block: BlockIndex(2) }));
    let found = hashes(&mut rig, 0, 5);
    let intact: Vec<bool> = found.iter().map(|h| h.intact).collect();
    assert_eq!(intact, vec![true, true, false, true, true]);
    rig.done(write(2, 1, 8));
    assert!(rig.bytes(0, 4).is_ok());
}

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
    assert_eq!(rig.regions().0, 0, "not looked at yet");
    assert_eq!(rig.bytes(700, 1), Err(Code::Checksum), "a block that was never written is no zero any more");
    assert_eq!(rig.regions(), (0b111, 0b111, 0b111));
    let found = hashes(&mut rig, 0, 3);
    assert!(found.iter().all(|h| !h.intact && h.readable));
    assert_eq!(found[1].hash, expected_hash(&pattern(1, 1, 1)), "the hash is of what is on the disk");
    // Restamped, copied to, zeroed: known again.
    rig.done(Request::Restamp { block: BlockIndex(0), blocks: [0b101, 0, 0, 0] });
    assert_eq!(rig.bytes(0, 1).unwrap(), pattern(0, 1, 1));
    assert_eq!(rig.bytes(2, 1).unwrap(), Bytes::from(vec![0; B]));
    assert_eq!(rig.bytes(1, 1), Err(Code::Checksum));
    rig.done(Request::WriteZeroes { block: BlockIndex(512), count: 256, fua: false });
    assert!(rig.bytes(512, 256).is_ok());
    // And it stays so.
    rig.flush(1);
    rig.power_cut(&mut Rng::with_seed(3));
    rig.attach(3, 1);
    assert_eq!(rig.bytes(1, 1), Err(Code::Checksum));
    assert!(rig.bytes(512, 256).is_ok() && rig.bytes(0, 1).is_ok());
}

#[test]
fn r10_a_bad_sum_spoils_the_blocks_of_its_region_alone() {
    let mut rig = Rig::attached();
    rig.done(write(0, 2, 1));
    rig.done(write(300, 1, 2));
    rig.flush(1);
    rig.clean(1, &[(0, 1), (1, 1)]);
    // A block's sum in the second region.
    let at = Layout::new(BLOCKS).map(0) as usize + 512 + 1024 + 500;
    rig.meta.current[at] ^= 1;
    rig.meta.durable[at] ^= 1;
    rig.kill();
    rig.attach(2, 1);
    assert_eq!(rig.bytes(0, 2).unwrap(), pattern(0, 2, 1));
    assert_eq!(rig.regions(), (0b010, 0b010, 0b011), "found with the page");
    assert_eq!(rig.bytes(300, 1), Err(Code::Checksum));
    assert_eq!(rig.bytes(512, 1).unwrap(), Bytes::from(vec![0; B]));
    // The page is written, and what was bad of it stays so.
    rig.done(write(2, 1, 3));
    rig.flush(1);
    rig.power_cut(&mut Rng::with_seed(3));
    rig.attach(3, 1);
    assert_eq!(rig.bytes(0, 2).unwrap(), pattern(0, 2, 1));
    assert_eq!(rig.bytes(300, 1), Err(Code::Checksum));
}

/// A clean replica, attached anew: blocks 0 and 1 were written, and the page of its map that has them is bad, which it has
/// yet to see.
fn attached_to_a_bad_map_page() -> Rig {
    let mut rig = Rig::attached();
    rig.done(write(0, 2, 1));
    rig.flush(1);
    rig.clean(1, &[(0, 1)]);
    let at = Layout::new(BLOCKS).map(0) as usize;
    rig.meta.current[at + 100] ^= 1;
    rig.meta.durable[at + 100] ^= 1;
    rig.kill();
    rig.attach(2, 1);
    rig
}

#[test]
fn r8_what_became_suspect_after_a_session_has_looked_is_not_accounted_for_by_it() {
    let mut rig = attached_to_a_bad_map_page();
    assert_eq!(rig.regions().1, 0, "what the session is told");
    assert_eq!(rig.bytes(0, 1), Err(Code::Checksum));
    let set = SetView { version: SetVersion(9), members: vec![ids().replica], clean: CleanNo(9) };
    rig.done(Request::StoreSet { set: set.clone(), accounted: true });
    let info = rig.attach(2, 2);
    assert!(info.told && !info.accounted);
    // Nor if it had said so before.
    let mut rig = attached_to_a_bad_map_page();
    rig.done(Request::StoreSet { set: set.clone(), accounted: true });
    assert_eq!(rig.bytes(0, 1), Err(Code::Checksum));
    assert!(!rig.attach(2, 2).accounted);
    // When all that is suspect has been settled it is.
    rig.flush(1);
    let entries = (0..3).map(|r| CleanEntry { region: RegionIndex(r), flush: FlushNo(1) }).collect();
    rig.done(Request::Settle { entries });
    rig.done(Request::StoreSet { set, accounted: true });
    assert!(rig.attach(2, 3).accounted);
}

#[test]
fn r6_what_was_found_suspect_is_not_cleaned_before_it_is_settled() {
    let mut rig = attached_to_a_bad_map_page();
    // The page is looked at only now, and the owner knows nothing of what it finds.
    assert_eq!(rig.bytes(0, 1), Err(Code::Checksum));
    rig.flush(1);
    rig.clean(2, &[(0, 1), (1, 1), (2, 1)]);
    assert_eq!((rig.regions().0, rig.regions().1), (0b111, 0b111));
    rig.done(Request::Settle { entries: vec![CleanEntry { region: RegionIndex(0), flush: FlushNo(1) }] });
    rig.clean(3, &[(0, 1), (1, 1), (2, 1)]);
    assert_eq!((rig.regions().0, rig.regions().1), (0b110, 0b110));
}

#[test]
fn r10_a_flush_tells_of_a_bad_map_page_once() {
    let mut rig = attached_to_a_bad_map_page();
    rig.done(write(300, 1, 1));
    let mut flush = |no| rig.ask(Request::Flush { flush: FlushNo(no) });
    assert_eq!(flush(1), Reply::FlushedFoundBad { first: RegionIndex(0), count: 3 });
    assert_eq!(flush(2), Reply::Done(Kind::Flush));
    // Who attaches now lists the regions.
    let mut rig = attached_to_a_bad_map_page();
    rig.done(write(300, 1, 1));
    assert_eq!(rig.attach(2, 2).suspect, 3);
    rig.flush(1);
}

/// A block's read, out because its map page can't be read.
fn reading_under_an_unreadable_map_page() -> (Rig, u64) {
    let mut rig = Rig::attached();
    (0..3).for_each(|page| rig.done(write(page * 768, 2, 1)));
    rig.flush(1);
    rig.kill();
    rig.attach(1, 2);
    let map = Layout::new(BLOCKS).map(0);
    rig.fail = Box::new(move |io| matches!(io, DiskIo::Read { offset, .. } if *offset == map).then_some(DiskError::Io));
    let tag = rig.send(read(0, 1));
    rig.run();
    (rig, tag)
}

fn tick(rig: &mut Rig) {
    rig.now += 500;
    rig.step(Input::Tick);
    rig.run();
}

#[test]
fn r10_a_map_page_that_cannot_be_read_is_bad() {
    let (mut rig, tag) = reading_under_an_unreadable_map_page();
    for page in 1..3 {
        tick(&mut rig);
        assert_eq!(rig.bytes(page * 768, 2).unwrap(), pattern(page * 768, 2, 1), "others are read meanwhile");
    }
    (0..2).for_each(|_| tick(&mut rig));
    assert_eq!(failed(&rig.replies[&tag]), Code::Checksum);
    assert!(rig.faulted.is_none());
}

#[test]
fn a_disk_that_reads_no_map_page_is_not_waited_for_again_and_again() {
    let (mut rig, first) = reading_under_an_unreadable_map_page();
    rig.fail = Box::new(|io| matches!(io, DiskIo::Read { file: FileKind::Meta, .. }).then_some(DiskError::Io));
    (0..4).for_each(|_| tick(&mut rig));
    assert_eq!(failed(&rig.replies[&first]), Code::Checksum);
    let next = rig.send(read(768, 1));
    rig.run();
    tick(&mut rig);
    assert_eq!(failed(&rig.replies[&next]), Code::Checksum);
}

#[test]
fn a_map_page_that_cannot_be_read_for_a_moment_keeps_its_sums() {
    let (mut rig, tag) = reading_under_an_unreadable_map_page();
    tick(&mut rig);
    assert_eq!(rig.reply(tag), None);
    rig.fail = Box::new(|_| None);
    tick(&mut rig);
    assert_eq!(rig.bytes(0, 2).unwrap(), pattern(0, 2, 1));
    assert!(matches!(rig.replies[&tag], Reply::Read { .. }), "{:?}", rig.replies[&tag]);
    assert!(rig.notices.iter().all(|notice| matches!(notice, Notice::Attached(_))), "{:?}", rig.notices);
}

#[test]
fn r10_a_lost_map_page_is_no_unallocated_one() {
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
fn a_bad_bitmap_page_counts_as_all_dirty() {
    let mut rig = Rig::attached();
    rig.done(write(0, 2, 1));
    rig.flush(1);
    let layout = Layout::new(BLOCKS);
    for at in [layout.dirty(0), layout.presence(0)] {
        rig.meta.current[at as usize + 70] ^= 1;
    }
    rig.kill();
    assert_eq!(rig.opened.as_ref().unwrap().as_ref().unwrap().bad_bitmap_pages, 2);
    let info = rig.attach(2, 1);
    assert_eq!((info.dirty, info.suspect), (7, 7));
    assert_eq!(rig.bytes(0, 2).unwrap(), pattern(0, 2, 1), "a good map page is believed");
    assert_eq!(rig.bytes(768, 1), Err(Code::Checksum), "a missing one may have been lost");
}

#[test]
fn a_bitmap_page_that_cannot_be_read_hides_no_neighbour() {
    let mut rig = Rig::attached();
    let sector = Layout::new(BLOCKS).dirty(0);
    rig.fail = Box::new(move |io| match io {
        DiskIo::Read { file: FileKind::Meta, offset, len } => {
            (*offset..offset + u64::from(*len)).contains(&sector).then_some(DiskError::Io)
        }
        _ => None,
    });
    rig.kill();
    assert_eq!(rig.opened.as_ref().unwrap().as_ref().unwrap().bad_bitmap_pages, 1);
    assert_eq!(rig.attach(2, 1).dirty, 7);
    assert!(rig.bytes(768, 1).is_ok(), "it is known to hold nothing");
}

#[test]
fn a_bad_dirty_page_is_mended_by_the_opening_and_a_bad_presence_page_after_it() {
    let layout = Layout::new(BLOCKS);
    for (page, attaches) in [(layout.dirty(0), false), (layout.presence(0), true)] {
        let mut rig = Rig::attached();
        rig.meta.current[page as usize + 70] ^= 1;
        rig.meta.durable[page as usize + 70] ^= 1;
        for (epoch, bad) in [(2, 1), (3, 0)] {
            rig.kill();
            assert_eq!(rig.opened.as_ref().unwrap().as_ref().unwrap().bad_bitmap_pages, bad);
            if attaches {
                assert_eq!(rig.attach(epoch, 1).dirty, 7);
            }
        }
        assert_eq!(rig.attach(4, 1).dirty, 7);
    }
}

#[test]
fn r5_regions_are_marked_before_they_are_swept_when_the_bitmap_cannot_be_read() {
    let mut rig = Rig::attached();
    rig.done(write(0, 2, 1));
    rig.flush(1);
    rig.clean(1, &[(0, 1)]);
    let dirty = Layout::new(BLOCKS).dirty(0);
    let bitmap = move |io: &DiskIo| matches!(io, DiskIo::Read { file: FileKind::Meta, offset, .. } if *offset == dirty);
    rig.fail = Box::new(move |io| bitmap(io).then_some(DiskError::Io));
    rig.kill();
    rig.attach(1, 2);
    assert_eq!(rig.bytes(0, 2).unwrap(), pattern(0, 2, 1));
    assert!(rig.trace.iter().any(|io| matches!(io, DiskIo::Punch { .. })), "it was swept");
}

#[test]
fn r5_a_region_that_is_cleaned_while_another_is_marked_is_marked_again() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    let marking = rig.send(write(256, 1, 1));
    let entries = vec![CleanEntry { region: RegionIndex(0), flush: FlushNo(1) }];
    let cleaning = rig.send(Request::Clean { clean: CleanNo(1), entries });
    rig.run();
    assert!([marking, cleaning].iter().all(|tag| matches!(rig.reply(*tag), Some(Reply::Done(_)))));
    assert_eq!(rig.regions().0, 0b10);
    rig.done(write(0, 1, 2));
}

#[test]
fn an_attach_whose_epoch_cannot_be_stored_is_refused_at_once() {
    let mut rig = Rig::attached();
    let tag = rig.send_as(ConnId(2), attach_id(2, 1), Rig::attach_request());
    rig.fail = Box::new(|io| matches!(io, DiskIo::Sync { .. }).then_some(DiskError::Io));
    rig.run();
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::Faulted);
}

#[test]
fn r10_what_is_written_where_the_opening_could_free_nothing_is_kept() {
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
    rig.done(Request::Discard { block: BlockIndex(0), count: BLOCKS as u32 });
    let punches: Vec<_> = rig.trace.iter().filter(|io| matches!(io, DiskIo::Punch { .. })).collect();
    assert_eq!(punches, vec![&DiskIo::Punch { offset: 0, len: 768 * B as u64 }], "one punch for the run");
    assert_eq!(rig.bytes(200, 200).unwrap(), Bytes::from(vec![0; 200 * B]));
    assert_eq!(rig.regions().2, 0);
    rig.done(Request::Discard { block: BlockIndex(0), count: BLOCKS as u32 });
    // Runs that do not touch are freed one by one.
    rig.done(write(0, 1, 1));
    rig.done(write(1600, 1, 1));
    rig.done(Request::Discard { block: BlockIndex(0), count: BLOCKS as u32 });
    assert!(rig.data.current.iter().all(|b| *b == 0));
    // A punch that fails only wastes space: the old bytes go all the same.
    rig.done(write(0, 200, 1));
    rig.fail = Box::new(|io| matches!(io, DiskIo::Punch { .. }).then_some(DiskError::Io));
    rig.done(Request::Discard { block: BlockIndex(0), count: 200 });
    assert_eq!(rig.bytes(0, 1).unwrap(), Bytes::from(vec![0; B]));
    assert!(rig.data.current[..200 * B].iter().all(|b| *b == 0));
}

#[test]
fn zeroes_under_two_map_pages_are_answered_when_both_have_them() {
    let mut rig = Rig::attached();
    rig.done(write(700, 100, 1));
    rig.flush(1);
    rig.kill();
    rig.attach(1, 2);
    let second = Layout::new(BLOCKS).map(1);
    let is_second = |io: &DiskIo| matches!(io, DiskIo::Read { file: FileKind::Meta, offset, .. } if *offset == second);
    let tag = rig.send(Request::WriteZeroes { block: BlockIndex(700), count: 100, fua: false });
    rig.run_only(|io| !is_second(io));
    assert!(rig.trace.contains(&DiskIo::Punch { offset: 700 * B as u64, len: 68 * B as u64 }));
    assert_eq!(rig.reply(tag), None);
    rig.run();
    assert_eq!(rig.reply(tag), Some(&Reply::Done(Kind::WriteZeroes)));
    assert_eq!(rig.bytes(700, 100).unwrap(), Bytes::from(vec![0; 100 * B]));
}

#[test]
fn r10_what_can_neither_be_freed_nor_overwritten_is_never_taken_for_zeroes() {
    let mut rig = Rig::attached();
    rig.done(write(0, 2, 1));
    rig.flush(1);
    rig.fail = Box::new(|io| is_data(io).then_some(DiskError::Io));
    assert_eq!(failed(&rig.ask(Request::Discard { block: BlockIndex(0), count: 1 })), Code::WriteFailed);
    assert_eq!(rig.bytes(0, 1), Err(Code::Checksum));
    assert_eq!(rig.bytes(1, 1).unwrap(), pattern(1, 1, 1));
}

#[test]
fn r10_what_a_lost_allocation_left_behind_is_gone_before_anybody_looks() {
    // Without a map page: the region is freed when the replica is opened.
    let mut rig = Rig::attached();
    rig.done(write(3, 1, 1));
    rig.power_cut_that_kept_everything();
    assert!(rig.data.current.iter().all(|b| *b == 0));
    // With one: when the page is loaded.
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
    // What can't be freed is not taken for zeroes.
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
fn r10_a_write_that_failed_leaves_nothing_in_a_block_that_held_nothing() {
    let mut rig = Rig::attached();
    rig.done(write(1, 1, 1));
    rig.fail = Box::new(|io| matches!(io, DiskIo::Write { file: FileKind::Data, .. }).then_some(DiskError::NoSpace));
    rig.trace.clear();
    assert_eq!(failed(&rig.ask(write(0, 4, 2))), Code::NoSpace);
    let punches: Vec<_> = rig.trace.iter().filter(|io| matches!(io, DiskIo::Punch { .. })).collect();
    let punch = |block: u64, count: u64| DiskIo::Punch { offset: block * B as u64, len: count * B as u64 };
    assert_eq!(punches, vec![&punch(0, 1), &punch(2, 2)]);
    assert_eq!(rig.bytes(2, 2).unwrap(), Bytes::from(vec![0; 2 * B]));
    rig.fail = Box::new(|io| is_data(io).then_some(DiskError::Io));
    assert_eq!(failed(&rig.ask(write(0, 4, 2))), Code::WriteFailed);
    assert_eq!(rig.bytes(2, 1), Err(Code::Checksum), "not known, so not zeroes");
}

#[test]
fn a_memory_full_of_new_allocations_is_flushed_for_its_own_sake() {
    let mut rig = Rig::attached();
    (0..3).for_each(|page| rig.done(write(page * 768, 1, 1)));
    rig.cache_pages = 1;
    rig.flush(1);
    rig.kill();
    rig.core.map.set_hard_limit(2);
    rig.attach(1, 2);
    let tags: Vec<u64> = (0..9).map(|i| rig.send(write(i % 3 * 768 + 1 + i, 1, i))).collect();
    rig.run();
    for (i, tag) in (0..).zip(&tags) {
        assert_eq!(rig.reply(*tag), Some(&Reply::Done(Kind::Write)));
        assert_eq!(rig.bytes(i % 3 * 768 + 1 + i, 1).unwrap(), pattern(i % 3 * 768 + 1 + i, 1, i));
    }
}

#[test]
fn no_space_for_the_dirty_bit_fails_the_write_and_nothing_else() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.fail = Box::new(|io| {
        (matches!(io, DiskIo::Write { file: FileKind::Meta, .. }) && !is_journal(io)).then_some(DiskError::NoSpace)
    });
    assert_eq!(failed(&rig.ask(write(1000, 1, 1))), Code::NoSpace);
    assert!(rig.faulted.is_none());
    rig.done(write(1, 1, 2));
    assert_eq!(rig.bytes(1000, 1).unwrap(), Bytes::from(vec![0; B]));
    rig.fail = Box::new(|_| None);
    rig.done(write(1000, 1, 3));
    assert_eq!(rig.bytes(1000, 1).unwrap(), pattern(1000, 1, 3));
}

#[test]
fn a_failed_data_write_is_answered_and_the_replica_goes_on() {
    for (error, code) in [(DiskError::NoSpace, Code::NoSpace), (DiskError::Io, Code::WriteFailed)] {
        let mut rig = Rig::attached();
        rig.fail = Box::new(move |io| is_data(io).then_some(error));
        assert_eq!(failed(&rig.ask(write(0, 1, 1))), code);
        assert!(rig.faulted.is_none());
        rig.fail = Box::new(|_| None);
        rig.done(write(0, 1, 2));
        assert_eq!(rig.bytes(0, 1).unwrap(), pattern(0, 1, 2));
        // Nor is it otherwise where the block holds something.
        rig.fail = Box::new(move |io| is_data(io).then_some(error));
        assert_eq!(failed(&rig.ask(write(0, 1, 3))), code);
    }
}

#[test]
fn a_failed_sync_faults_the_replica_until_it_is_opened_again() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.fail = Box::new(|io| matches!(io, DiskIo::Sync { .. }).then_some(DiskError::Io));
    assert_eq!(failed(&rig.ask(Request::Flush { flush: FlushNo(1) })), Code::FlushFailed);
    assert!(matches!(rig.faulted, Some(FaultReason::Sync(_))));
    rig.fail = Box::new(|_| None);
    assert_eq!(failed(&rig.ask(read(0, 1))), Code::Faulted);
    let tag = rig.send_as(ConnId(2), attach_id(2, 1), Rig::attach_request());
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::Faulted);
    assert!(rig.core.is_quiet());
    rig.power_cut(&mut Rng::with_seed(1));
    assert_eq!(rig.attach(2, 1).held, AttachId::default(), "it has restarted");
}

#[test]
fn an_unreadable_block_is_named_and_hides_no_neighbour() {
    let mut rig = Rig::attached();
    rig.done(write(0, 64, 1));
    let hits = |offset: u64, len: u64| offset <= 7 * B as u64 && 7 * (B as u64) < offset + len;
    rig.fail = Box::new(move |io| match io {
        DiskIo::Read { file: FileKind::Data, offset, len } if hits(*offset, u64::from(*len)) => Some(DiskError::Io),
        _ => None,
    });
    assert_eq!(failed(&rig.ask(read(0, 64))), Code::ReadFailed);
    let found = hashes(&mut rig, 0, 64);
    assert_eq!(found.iter().filter(|h| !h.readable).count(), 1);
    assert!(!found[7].readable && found[8].intact);
    let restamp = Request::Restamp { block: BlockIndex(7), blocks: [1, 0, 0, 0] };
    assert_eq!(failed(&rig.ask(restamp)), Code::ReadFailed);
}

fn target() -> CopyTarget {
    CopyTarget { addr: "there:1".to_owned(), replica: ReplicaId::default(), attach: attach_id(1, 9) }
}

#[test]
fn a_copy_sends_what_is_on_the_disk_and_ends_with_the_last_answer() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    let copy = Request::CopyTo { block: BlockIndex(0), blocks: [0b11_1111, 0, 0, 1 << 63], target: target() };
    let tag = rig.send(copy);
    rig.run();
    let sent = std::mem::take(&mut rig.sent);
    let runs: Vec<(u64, u32, bool)> = sent
        .iter()
        .map(|(_, request)| match request {
            Request::CopyWrite { block, count, sums, data, .. } => {
                assert_eq!(&block_sums(data), sums);
                (block.0, *count, data.is_empty())
            }
            other => panic!("{other:?}"),
        })
        .collect();
    let mut sorted = runs.clone();
    sorted.sort_unstable();
    assert_eq!(sorted, vec![(0, 3, false), (3, 3, true), (255, 1, true)]);
    for (n, (token, _)) in sent.iter().enumerate() {
        assert_eq!(rig.reply(tag), None, "{n} of {} answered", sent.len());
        rig.step(Input::CopySent { token: *token, result: Ok(()) });
    }
    assert_eq!(rig.reply(tag), Some(&Reply::Done(Kind::CopyTo)));
}

#[test]
fn r10_a_copy_does_not_send_what_has_changed_on_the_disk() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    rig.data.current[B] ^= 1;
    let copy = Request::CopyTo { block: BlockIndex(0), blocks: [0b111, 0, 0, 0], target: target() };
    assert_eq!(failed(&rig.ask(copy.clone())), Code::Checksum);
    assert!(rig.sent.is_empty());
    rig.done(Request::Restamp { block: BlockIndex(0), blocks: [0b10, 0, 0, 0] });
    rig.send(copy);
    rig.run();
    assert_eq!(rig.sent.len(), 1, "taken for right, it is sent");
}

#[test]
fn r7_a_copy_of_which_a_part_may_still_land_says_so_whatever_else_has_failed() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    rig.data.current[2 * B] ^= 1;
    let tag = rig.send(Request::CopyTo { block: BlockIndex(0), blocks: [0b101, 0, 0, 0], target: target() });
    rig.run();
    let (token, _) = rig.sent.pop().expect("the good one is on its way");
    assert_eq!(rig.reply(tag), None);
    rig.step(Input::CopySent { token, result: Err(CopyError::Unreachable) });
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::PeerUnreachable);
}

#[test]
fn r7_a_copy_says_so_too_when_the_rest_of_it_fails_later() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    rig.data.current[2 * B] ^= 1;
    let tag = rig.send(Request::CopyTo { block: BlockIndex(0), blocks: [0b101, 0, 0, 0], target: target() });
    rig.end_one(0);
    let (token, _) = rig.sent.pop().expect("the other one is still being read");
    rig.step(Input::CopySent { token, result: Err(CopyError::Unreachable) });
    rig.run();
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::PeerUnreachable);
}

#[test]
fn r10_a_distrusted_block_is_bad_until_it_is_written() {
    let mut rig = Rig::attached();
    rig.done(write(0, 2, 1));
    // One that holds something, and one under a map page that was never written.
    for block in [0, 1536] {
        rig.done(Request::Distrust { block: BlockIndex(block), blocks: [0b10, 0, 0, 0] });
    }
    let check = |rig: &mut Rig| {
        assert_eq!((rig.bytes(1, 1), rig.bytes(1537, 1)), (Err(Code::Checksum), Err(Code::Checksum)));
        assert_eq!(rig.bytes(0, 1).unwrap(), pattern(0, 1, 1));
        assert_eq!(rig.bytes(1536, 1).unwrap(), Bytes::from(vec![0; B]));
        let copy = Request::CopyTo { block: BlockIndex(0), blocks: [0b11, 0, 0, 0], target: target() };
        assert_eq!(failed(&rig.ask(copy)), Code::Checksum);
        for first in [0, 1536] {
            let found = hashes(rig, first, 2);
            let may_be_right: Vec<bool> = found.iter().map(|h| h.readable).collect();
            assert_eq!(may_be_right, vec![true, false]);
            assert!(!found[1].intact);
        }
    };
    check(&mut rig);
    rig.flush(1);
    rig.power_cut(&mut Rng::with_seed(3));
    rig.attach(2, 1);
    check(&mut rig);
    rig.done(write(1, 1, 2));
    rig.done(write(1537, 1, 2));
    // The journal of blocks that were fresh tells nothing of them.
    rig.kill();
    rig.attach(3, 1);
    assert_eq!((rig.bytes(1, 1).unwrap(), rig.bytes(1537, 1).unwrap()), (pattern(1, 1, 2), pattern(1537, 1, 2)));
    rig.done(Request::Distrust { block: BlockIndex(0), blocks: [0b10, 0, 0, 0] });
    rig.flush(1);
    rig.done(Request::Discard { block: BlockIndex(0), count: 8 });
    rig.kill();
    rig.attach(4, 1);
    assert_eq!(rig.bytes(1, 1).unwrap(), Bytes::from(vec![0; B]));
}

#[test]
fn a_copy_that_a_peer_refuses_or_that_loses_its_attach_sends_no_more() {
    let mut rig = Rig::attached();
    // Alternate blocks: many runs.
    (0..48).for_each(|i| rig.done(write(i * 2, 1, 1)));
    let copy = Request::CopyTo { block: BlockIndex(0), blocks: [u64::MAX, u64::MAX, 0, 0], target: target() };
    let tag = rig.send(copy.clone());
    rig.run();
    let sent = std::mem::take(&mut rig.sent);
    assert_eq!(sent.len(), 32, "the window");
    for (token, _) in &sent {
        rig.step(Input::CopySent { token: *token, result: Err(CopyError::Refused(Code::NotAttached)) });
    }
    rig.run();
    assert!(rig.sent.is_empty());
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::PeerRefused);

    let tag = rig.send(copy);
    rig.run();
    let sent = std::mem::take(&mut rig.sent);
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    for (token, _) in &sent {
        rig.step(Input::CopySent { token: *token, result: Ok(()) });
    }
    rig.run();
    assert!(rig.sent.is_empty() && rig.reply(tag).is_none_or(|r| failed(r) == Code::NotAttached));
}

#[test]
fn a_copy_whose_attach_has_ended_is_not_sent_and_holds_nothing_up() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.send(Request::CopyTo { block: BlockIndex(0), blocks: [1, 0, 0, 0], target: target() });
    assert!(matches!(rig.queue[..], [(_, DiskIo::Read { .. })]));
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    rig.run();
    assert!(rig.sent.is_empty());
    rig.attach(1, 2);
}

#[test]
fn repairs_load_the_map_pages_that_they_need() {
    let mut rig = Rig::attached();
    rig.done(write(0, 2, 1));
    rig.flush(1);
    let mut restarted = |n: u64, request: Request| {
        rig.kill();
        rig.attach(1, n);
        let tag = rig.send(request);
        rig.run();
        (rig.reply(tag).cloned(), std::mem::take(&mut rig.sent).len())
    };
    let (block, blocks) = (BlockIndex(0), [1, 0, 0, 0]);
    assert_eq!(restarted(2, Request::CopyTo { block, blocks, target: target() }), (None, 1));
    assert_eq!(restarted(3, Request::Restamp { block, blocks }).0, Some(Reply::Done(Kind::Restamp)));
    assert_eq!(restarted(4, Request::Distrust { block, blocks }).0, Some(Reply::Done(Kind::Distrust)));
}

#[test]
fn r5_a_region_is_dirty_before_a_sum_is_made_anew_there() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.clean(1, &[(0, 1)]);
    rig.data.current[5] ^= 1;
    rig.done(Request::Restamp { block: BlockIndex(0), blocks: [1, 0, 0, 0] });
    assert_eq!(rig.regions().0, 1);
}

#[test]
fn a_set_is_stored_durably_and_never_goes_back() {
    let mut rig = Rig::attached();
    let set =
        |version, clean| SetView { version: SetVersion(version), members: vec![ids().replica], clean: CleanNo(clean) };
    rig.done(Request::StoreSet { set: set(3, 5), accounted: true });
    rig.done(Request::StoreSet { set: set(3, 2), accounted: true });
    assert_eq!(failed(&rig.ask(Request::StoreSet { set: set(2, 9), accounted: true })), Code::Invalid);
    let info = rig.attach(1, 9);
    assert!(info.told && info.accounted);
    rig.power_cut(&mut Rng::with_seed(1));
    let info = rig.attach(2, 1);
    assert_eq!((info.set, info.told, info.accounted), (set(3, 5), false, false));
    assert_eq!(info.kept_epoch, Epoch(1), "the session that last counted on it");
    rig.done(Request::StoreSet { set: set(4, 5), accounted: false });
    let info = rig.attach(2, 2);
    assert!(info.told && !info.accounted, "told by a session that does not know what is suspect");
}

#[test]
fn mark_all_dirty_is_durable() {
    let mut rig = Rig::attached();
    rig.done(Request::MarkAllDirty);
    rig.power_cut(&mut Rng::with_seed(1));
    let info = rig.attach(2, 1);
    assert_eq!((info.dirty, info.suspect), (7, 7));
}

#[test]
fn a_rebuilt_replica_says_so_until_it_is_settled_and_counted_in() {
    let mut rig = Rig::create(Create::Rebuilt);
    let info = rig.attach(1, 1);
    assert_eq!((info.rebuilt, info.dirty, info.suspect), (true, 7, 7));
    assert_eq!(rig.bytes(0, 1), Err(Code::Checksum), "its blocks are not zeroes");
    assert_eq!(rig.regions().2, 0b111_1111);
    rig.done(write(0, 256, 1));
    assert!(rig.bytes(0, 256).is_ok());
    rig.done(Request::Restamp { block: BlockIndex(256), blocks: [u64::MAX; 4] });
    assert!(rig.bytes(256, 256).is_ok());
    let set = SetView { version: SetVersion(1), members: vec![ids().replica], clean: CleanNo(0) };
    rig.done(Request::StoreSet { set: set.clone(), accounted: true });
    assert!(rig.attach(1, 2).rebuilt, "suspect regions are left");
    rig.flush(1);
    let entries = (0..7).map(|r| CleanEntry { region: RegionIndex(r), flush: FlushNo(1) }).collect();
    rig.done(Request::Settle { entries });
    rig.done(Request::StoreSet { set, accounted: true });
    assert!(!rig.attach(1, 3).rebuilt);
}

#[test]
fn a_replica_added_later_is_all_dirty_and_empty() {
    let mut rig = Rig::create(Create::AllDirty);
    let info = rig.attach(1, 1);
    assert_eq!((info.rebuilt, info.dirty, info.suspect), (false, 7, 0));
    assert!(rig.bytes(0, 1).is_ok());
    let mut lost = Rig::create(Create::Lost);
    let info = lost.attach(1, 1);
    assert_eq!((info.rebuilt, info.dirty, info.suspect), (true, 7, 7));
    assert!(lost.bytes(0, 1).is_ok());
}

#[test]
fn ranges_past_the_end_are_invalid() {
    let mut rig = Rig::attached();
    let end = BlockIndex(BLOCKS);
    let mask = [1, 0, 0, 0];
    for request in [
        read(BLOCKS - 1, 2),
        read(u64::MAX, 1),
        read(0, 0),
        write(BLOCKS, 1, 1),
        Request::Discard { block: end, count: 1 },
        Request::WriteZeroes { block: BlockIndex(1), count: BLOCKS as u32, fua: false },
        Request::Hashes { block: BlockIndex(255), count: 2, key: [0; 32] },
        Request::Hashes { block: end, count: 1, key: [0; 32] },
        Request::CopyTo { block: end, blocks: mask, target: target() },
        Request::CopyTo { block: BlockIndex(0), blocks: [0; 4], target: target() },
        Request::Restamp { block: BlockIndex(u64::MAX - 1), blocks: [4, 0, 0, 0] },
        Request::Distrust { block: end, blocks: mask },
        Request::ListRegions { first: RegionIndex(1), count: 7 },
        Request::ListRegions { first: RegionIndex(u32::MAX), count: u32::MAX },
    ] {
        assert_eq!(failed(&rig.ask(request.clone())), Code::Invalid, "{request:?}");
    }
}

#[test]
fn r7_a_copy_of_what_cannot_be_read_is_not_done() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    rig.fail = Box::new(|io| matches!(io, DiskIo::Read { file: FileKind::Data, .. }).then_some(DiskError::Io));
    let copy = Request::CopyTo { block: BlockIndex(0), blocks: [0b111, 0, 0, 0], target: target() };
    assert_eq!(failed(&rig.ask(copy)), Code::ReadFailed);
}

#[test]
fn r6_what_is_said_anew_of_a_block_is_a_change() {
    let (block, blocks) = (BlockIndex(0), [1, 0, 0, 0]);
    for request in [Request::Restamp { block, blocks }, Request::Distrust { block, blocks }] {
        let mut rig = Rig::attached();
        rig.done(write(0, 1, 1));
        rig.flush(1);
        rig.done(request);
        rig.clean(1, &[(0, 1)]);
        assert_eq!(rig.regions().0, 1);
    }
}

/// On the disk the block is distrusted until a flush, and whoever writes it next needs none.
#[test]
fn r9_what_changes_a_distrusted_block_is_made_durable_though_its_attach_has_ended() {
    let discard = Request::Discard { block: BlockIndex(0), count: 1 };
    for change in [write(0, 1, 2), discard] {
        let mut rig = Rig::attached();
        rig.done(write(0, 1, 1));
        rig.done(Request::Distrust { block: BlockIndex(0), blocks: [1, 0, 0, 0] });
        rig.flush(1);
        rig.send(change);
        rig.attach(1, 2);
        rig.done(write(0, 1, 3));
        rig.kill();
        assert!(rig.attach(1, 3).kept);
        assert!(hashes(&mut rig, 0, 1)[0].readable, "it may be right");
    }
}

#[test]
fn r10_what_is_freed_when_a_map_page_is_loaded_is_gone_after_a_flush() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.done(write(3, 1, 2));
    rig.power_cut_that_kept_everything();
    rig.attach(1, 2);
    rig.flush(1);
    assert_eq!(rig.data.durable[3 * B..4 * B], pattern(3, 1, 2)[..], "only its allocation was lost");
    assert_eq!(rig.bytes(3, 1).unwrap(), Bytes::from(vec![0; B]));
    rig.flush(2);
    assert!(rig.data.durable[3 * B..4 * B].iter().all(|byte| *byte == 0));
}

/// The flush can't begin yet: a map page is being written back.
#[test]
fn r9_an_attach_waits_for_the_flush_of_a_distrusted_block_that_has_yet_to_begin() {
    let mut rig = Rig::attached();
    (0..3).for_each(|page| rig.done(write(page * 768, 1, 1)));
    rig.done(Request::Distrust { block: BlockIndex(0), blocks: [1, 0, 0, 0] });
    rig.flush(1);
    rig.cache_pages = 1;
    rig.kill();
    rig.attach(1, 2);
    let map = Layout::new(BLOCKS).map(0);
    let is_map = |io: &DiskIo| matches!(io, DiskIo::Write { file: FileKind::Meta, offset, .. } if *offset >= map);
    while !rig.queue.iter().any(|(_, io)| is_map(io)) {
        for page in 1..3 {
            rig.send(write(page * 768, 1, 2));
            rig.run_only(|io| !is_map(io));
        }
    }
    rig.core.set_cache_limit(64);
    let tag = rig.send(write(0, 1, 2));
    rig.run_only(|io| !is_map(io));
    assert_eq!(rig.reply(tag), None);
    rig.attach = attach_id(1, 3);
    let attach = rig.send(Rig::attach_request());
    rig.run_only(|io| !is_map(io));
    assert_eq!(rig.reply(attach), None);
    rig.run();
    assert!(matches!(rig.reply(attach), Some(Reply::Attached(_))));
    rig.done(write(0, 1, 3));
    rig.kill();
    assert!(rig.attach(1, 4).kept);
    assert!(hashes(&mut rig, 0, 1)[0].readable, "it may be right");
}

#[test]
fn r10_a_distrusted_block_that_could_not_be_zeroed_is_still_not_taken_for_right() {
    for error in [DiskError::Io, DiskError::NoSpace] {
        let mut rig = Rig::attached();
        rig.done(write(0, 2, 1));
        rig.done(Request::Distrust { block: BlockIndex(0), blocks: [1, 0, 0, 0] });
        rig.fail = Box::new(move |io| is_data(io).then_some(error));
        let reply = rig.ask(Request::Discard { block: BlockIndex(0), count: 2 });
        assert!(matches!(failed(&reply), Code::WriteFailed | Code::NoSpace));
        let found = hashes(&mut rig, 0, 2);
        assert!(!found[0].readable, "it is older than what others held");
        assert!(found[1].readable);
    }
}

#[test]
fn r10_a_distrusted_block_of_a_later_map_page_that_could_not_be_zeroed_stays_so() {
    let mut rig = Rig::attached();
    rig.done(write(768, 2, 1));
    rig.done(Request::Distrust { block: BlockIndex(768), blocks: [1, 0, 0, 0] });
    rig.fail = Box::new(|io| is_data(io).then_some(DiskError::Io));
    let reply = rig.ask(Request::Discard { block: BlockIndex(768), count: 2 });
    assert_eq!(failed(&reply), Code::WriteFailed);
    let found = hashes(&mut rig, 768, 2);
    assert!(!found[0].readable && found[1].readable);
}

#[test]
fn r6_only_a_flush_of_this_attach_cleans_or_settles() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.power_cut(&mut Rng::with_seed(1));
    rig.attach(2, 1);
    let entries = |flush| vec![CleanEntry { region: RegionIndex(0), flush: FlushNo(flush) }];
    rig.done(Request::Settle { entries: entries(1) });
    assert_eq!(rig.regions().1, 1, "nothing has been flushed yet");
    rig.flush(1);
    rig.done(Request::Settle { entries: entries(1) });
    assert_eq!(rig.regions().1, 0);
    rig.done(Request::Clean { clean: CleanNo(1), entries: entries(0) });
    assert_eq!(rig.regions().0, 1);
}

#[test]
fn a_rebuilt_replica_is_none_to_be_counted_on_before_a_set_has_it() {
    let mut rig = Rig::create(Create::Rebuilt);
    rig.attach(1, 1);
    rig.flush(1);
    let entries = (0..7).map(|r| CleanEntry { region: RegionIndex(r), flush: FlushNo(1) }).collect();
    rig.done(Request::Settle { entries });
    let others = SetView { version: SetVersion(1), members: vec![ReplicaId::default()], clean: CleanNo(0) };
    rig.done(Request::StoreSet { set: others, accounted: true });
    assert!(rig.attach(1, 2).rebuilt);
}

#[test]
fn r1_what_was_asked_is_counted_anew_by_each_attach() {
    let mut rig = Rig::attached();
    rig.next_tag = 500;
    rig.done(write(0, 1, 1));
    // Another gateway, which counts from one, and has its connection back.
    rig.next_tag = 3;
    rig.replies.clear();
    assert_eq!(rig.attach(2, 1).asked, 501);
    rig.done(write(0, 1, 2));
    assert_eq!(rig.attach(2, 2).asked, 5);
}

#[test]
fn copies_from_peers_are_bounded_and_end_with_their_order() {
    let mut rig = Rig::attached();
    let copy = || {
        let data = pattern(0, 1, 1);
        Request::CopyWrite { replica: ids().replica, block: BlockIndex(0), count: 1, sums: block_sums(&data), data }
    };
    let attach = rig.attach;
    let tags: Vec<u64> = (0..=MAX_INCOMING_COPIES).map(|_| rig.send_as(ConnId(9), attach, copy())).collect();
    assert_eq!(rig.reply(tags[MAX_INCOMING_COPIES]).map(failed), Some(Code::Busy));
    let detach = rig.send(Request::Detach);
    let late = rig.send_as(ConnId(9), attach, copy());
    assert_eq!(rig.reply(late).map(failed), Some(Code::NotAttached));
    rig.run();
    assert_eq!(rig.reply(detach), Some(&Reply::Done(Kind::Detach)));
}

#[test]
fn a_write_whose_own_pages_found_space_does_not_fail_for_anothers() {
    let mut rig = Rig::attached();
    let full = Layout::new(BLOCKS).map(2);
    rig.fail = Box::new(move |io| {
        let is_there = matches!(io, DiskIo::Write { file: FileKind::Meta, offset, .. } if *offset == full);
        is_there.then_some(DiskError::NoSpace)
    });
    // The first one's pages are being written when the others come, which then share a pass.
    rig.send(write(3 * 256, 1, 1));
    let writes = [write(0, 1, 1), write(6 * 256, 1, 1)].map(|request| rig.send(request));
    rig.run();
    assert_eq!(rig.reply(writes[0]), Some(&Reply::Done(Kind::Write)));
    assert_eq!(rig.reply(writes[1]).map(failed), Some(Code::NoSpace));
}

#[test]
fn r10_what_is_distrusted_is_durable_when_it_is_answered() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.done(Request::Distrust { block: BlockIndex(0), blocks: [1, 0, 0, 0] });
    rig.power_cut(&mut Rng::with_seed(1));
    rig.attach(2, 1);
    assert_eq!(rig.bytes(0, 1), Err(Code::Checksum));
}

#[test]
fn r10_a_hash_says_what_is_known_of_the_blocks_sum() {
    let mut rig = attached_to_a_bad_map_page();
    assert_eq!(hashes(&mut rig, 0, 1)[0].sum, KnownSum::Lost);
    rig.done(write(0, 1, 2));
    let known = KnownSum::Is(block_sums(&pattern(0, 1, 2))[0]);
    assert_eq!(hashes(&mut rig, 0, 1)[0].sum, known);
    rig.fail = Box::new(|io| matches!(io, DiskIo::Read { file: FileKind::Data, .. }).then_some(DiskError::Io));
    let found = hashes(&mut rig, 0, 1);
    assert_eq!((found[0].readable, found[0].sum), (false, known), "it is known though the block can't be read");
}

/// A block may have the very sum that stands for a distrusted one.
#[test]
fn r10_a_distrusted_block_is_bad_whatever_its_sum() {
    let mut data = pattern(0, 1, 1).to_vec();
    let end = !crc32fast::hash(&data[..B - 4]);
    data[B - 4..].copy_from_slice(&end.to_le_bytes());
    let sums = block_sums(&data);
    assert_eq!(sums, [u32::MAX]);
    let mut rig = Rig::attached();
    let (block, blocks) = (BlockIndex(0), [1, 0, 0, 0]);
    rig.done(Request::Write { block, fua: false, sums, data: data.into() });
    let found = hashes(&mut rig, 0, 1);
    assert!(found[0].intact && found[0].readable, "until it is distrusted it is as good as any");
    rig.done(Request::Distrust { block, blocks });
    assert_eq!(rig.bytes(0, 1), Err(Code::Checksum));
    assert!(!hashes(&mut rig, 0, 1)[0].intact);
    assert_eq!(failed(&rig.ask(Request::CopyTo { block, blocks, target: target() })), Code::Checksum);
}

#[test]
fn r5_a_write_does_not_wait_for_a_pass_that_has_written_its_dirty_bits() {
    let mut rig = Rig::attached();
    [0, 256].into_iter().for_each(|block| rig.done(write(block, 1, 1)));
    rig.flush(1);
    let clean = |no, region| {
        let entries = vec![CleanEntry { region: RegionIndex(region), flush: FlushNo(1) }];
        Request::Clean { clean: CleanNo(no), entries }
    };
    let second = Layout::new(BLOCKS).superblock(1);
    let is_second = |io: &DiskIo| matches!(io, DiskIo::Write { file: FileKind::Meta, offset, .. } if *offset == second);
    // Its dirty page still has the first region's bit.
    rig.send(clean(1, 1));
    rig.run_only(|io| !is_second(io));
    rig.send(clean(2, 0));
    let writes = [0, 5].map(|block| rig.send(write(block, 1, 2)));
    rig.run();
    assert!(writes.iter().all(|tag| rig.reply(*tag) == Some(&Reply::Done(Kind::Write))));
}

#[test]
fn r7_a_copy_says_so_too_when_the_rest_of_it_cannot_be_read() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    let tag = rig.send(Request::CopyTo { block: BlockIndex(0), blocks: [0b101, 0, 0, 0], target: target() });
    rig.end_one(0);
    let (token, _) = rig.sent.pop().expect("the other one is still being read");
    rig.step(Input::CopySent { token, result: Err(CopyError::Unreachable) });
    rig.fail = Box::new(|io| matches!(io, DiskIo::Read { .. }).then_some(DiskError::Io));
    rig.run();
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::PeerUnreachable);
}

#[test]
fn a_large_discard_is_overwritten_where_the_disk_frees_nothing() {
    let mut rig = Rig::attached();
    (0..3).for_each(|region| rig.done(write(region * 256, 256, 1)));
    rig.fail = Box::new(|io| matches!(io, DiskIo::Punch { .. }).then_some(DiskError::Io));
    rig.done(Request::Discard { block: BlockIndex(0), count: 768 });
    assert!(rig.data.current[..768 * B].iter().all(|b| *b == 0));
}

#[test]
fn a_hash_whose_attach_has_ended_is_kept_until_its_last_read_has_ended() {
    let mut rig = Rig::attached();
    rig.done(write(0, 64, 1));
    rig.send(Request::Hashes { block: BlockIndex(0), count: 64, key: [7; 32] });
    assert_eq!(rig.queue.len(), 4, "pieces that are being read");
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    rig.run();
    rig.attach(1, 2);
}

#[test]
fn repairs_beyond_those_that_are_worked_on_get_their_turn() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    let request = Request::Hashes { block: BlockIndex(0), count: 1, key: [7; 32] };
    let tags: Vec<u64> = (0..9).map(|_| rig.send(request.clone())).collect();
    rig.run();
    assert!(tags.iter().all(|tag| matches!(rig.reply(*tag), Some(Reply::Hashes(_)))));
}

#[test]
fn r9_zeroes_over_a_distrusted_block_are_answered_when_they_are_durable() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.done(Request::Distrust { block: BlockIndex(0), blocks: [1, 0, 0, 0] });
    let tag = rig.send(Request::Discard { block: BlockIndex(0), count: 1 });
    rig.run_only(|io| !matches!(io, DiskIo::Sync { .. }));
    assert_eq!(rig.reply(tag), None);
    rig.run();
    assert_eq!(rig.reply(tag), Some(&Reply::Done(Kind::Discard)));
}

#[test]
fn a_disk_that_once_read_no_map_page_is_waited_for_again_a_minute_later() {
    let (mut rig, first) = reading_under_an_unreadable_map_page();
    (0..4).for_each(|_| tick(&mut rig));
    assert_eq!(failed(&rig.replies[&first]), Code::Checksum);
    rig.now += 60_000;
    rig.attach(1, 3);
    let map = Layout::new(BLOCKS).map(1);
    rig.fail = Box::new(move |io| matches!(io, DiskIo::Read { offset, .. } if *offset == map).then_some(DiskError::Io));
    let tag = rig.send(read(768, 1));
    rig.run();
    tick(&mut rig);
    assert_eq!(rig.reply(tag), None);
    rig.fail = Box::new(|_| None);
    tick(&mut rig);
    assert!(matches!(rig.reply(tag), Some(Reply::Read { .. })), "{:?}", rig.reply(tag));
}

#[test]
fn r10_what_could_not_be_freed_is_not_taken_for_zeroes_when_its_map_page_comes_back() {
    let mut rig = Rig::attached();
    [0, 768, 1536].into_iter().for_each(|block| rig.done(write(block, 1, 1)));
    rig.flush(1);
    rig.done(write(3, 1, 2));
    rig.cache_pages = 1;
    rig.power_cut_that_kept_everything();
    rig.attach(1, 2);
    rig.fail = Box::new(|io| matches!(io, DiskIo::Punch { .. }).then_some(DiskError::Io));
    assert_eq!(rig.bytes(3, 1), Err(Code::Checksum));
    rig.fail = Box::new(|_| None);
    // There is room for one page.
    [768, 1536].into_iter().for_each(|block| assert!(rig.bytes(block, 1).is_ok()));
    assert_eq!(rig.bytes(3, 1), Err(Code::Checksum));
}

#[test]
fn r10_a_map_page_is_durable_before_anything_changes_under_it() {
    let mut rig = Rig::attached();
    rig.send(write(0, 1, 1));
    while !rig.queue.iter().any(|(_, io)| is_data(io)) {
        rig.end_one(0);
    }
    let at = Layout::new(BLOCKS).map(0) as usize;
    assert_eq!(layout::decode_map(&rig.meta.durable[at..at + B], 0, ids().replica).1, [false; 3]);
}

#[test]
fn a_rebuilt_replica_that_was_counted_in_before_it_was_settled_is_an_ordinary_one_after_a_clean() {
    let mut rig = Rig::create(Create::Rebuilt);
    rig.attach(1, 1);
    let set = SetView { version: SetVersion(1), members: vec![ids().replica], clean: CleanNo(0) };
    rig.done(Request::StoreSet { set, accounted: true });
    rig.flush(1);
    let entries = (0..7).map(|r| CleanEntry { region: RegionIndex(r), flush: FlushNo(1) }).collect();
    rig.done(Request::Settle { entries });
    rig.clean(1, &[]);
    assert!(!rig.attach(1, 2).rebuilt);
}

#[test]
fn r8_what_became_suspect_while_nobody_was_attached_is_accounted_for_by_the_next_session() {
    let mut rig = attached_to_a_bad_map_page();
    rig.send(read(0, 1));
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    rig.run();
    assert_eq!(rig.attach(2, 2).suspect, 3, "what the session is told");
    let set = SetView { version: SetVersion(9), members: vec![ids().replica], clean: CleanNo(9) };
    rig.done(Request::StoreSet { set, accounted: true });
    assert!(rig.attach(2, 3).accounted);
}

#[test]
fn a_faulted_replica_outlives_the_connection_of_its_gateway() {
    let mut rig = Rig::attached();
    rig.fail = Box::new(|io| matches!(io, DiskIo::Sync { .. }).then_some(DiskError::Io));
    assert_eq!(failed(&rig.ask(Request::Flush { flush: FlushNo(1) })), Code::FlushFailed);
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    assert_eq!(rig.core.current_attach(), None);
}

#[test]
fn regions_past_the_end_are_neither_cleaned_nor_settled() {
    let mut rig = Rig::attached();
    rig.flush(1);
    let entries = vec![CleanEntry { region: RegionIndex(7), flush: FlushNo(1) }];
    rig.done(Request::Clean { clean: CleanNo(1), entries: entries.clone() });
    rig.done(Request::Settle { entries });
}

#[test]
fn r5_a_replica_whose_dirty_bit_cannot_be_written_takes_no_data() {
    let mut rig = Rig::attached();
    let dirty = Layout::new(BLOCKS).dirty(0);
    let hit = move |io: &DiskIo| matches!(io, DiskIo::Write { file: FileKind::Meta, offset, .. } if *offset == dirty);
    rig.fail = Box::new(move |io| hit(io).then_some(DiskError::Io));
    assert_eq!(failed(&rig.ask(write(0, 1, 1))), Code::Faulted);
    assert_eq!(rig.faulted, Some(FaultReason::MetaWrite(DiskError::Io)));
}

#[test]
fn r6_a_request_that_changes_nothing_hides_no_change_before_it() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.done(write(0, 1, 2));
    // It holds nothing.
    rig.done(Request::Discard { block: BlockIndex(5), count: 1 });
    rig.clean(1, &[(0, 1)]);
    assert_eq!(rig.regions().0, 1);
}

#[test]
fn repairs_whose_attach_has_ended_give_their_places_to_later_ones() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    let request = Request::Hashes { block: BlockIndex(0), count: 1, key: [7; 32] };
    // Some are being read, the others wait for their turn.
    (0..9).for_each(|_| _ = rig.send(request.clone()));
    rig.attach(1, 2);
    assert!(matches!(rig.ask(request), Reply::Hashes(_)));
}

#[test]
fn r11_a_replica_has_no_more_copies_on_their_way_than_its_peers_expect() {
    let mut rig = Rig::attached();
    // Alternate blocks: many runs.
    (0..48).for_each(|i| rig.done(write(i * 2, 1, 1)));
    let copy = Request::CopyTo { block: BlockIndex(0), blocks: [u64::MAX, u64::MAX, 0, 0], target: target() };
    (0..9).for_each(|_| _ = rig.send(copy.clone()));
    rig.run();
    assert_eq!(rig.sent.len(), MAX_COPIES_OUT);
}

#[test]
fn r6_a_flush_does_not_cover_what_was_written_after_a_later_pass_without_a_number() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    let data = pattern(3, 1, 1);
    rig.done(Request::Write { block: BlockIndex(3), fua: true, sums: block_sums(&data), data });
    rig.done(write(0, 1, 2));
    rig.clean(1, &[(0, 1)]);
    assert_eq!(rig.regions().0, 1);
}

#[test]
fn r6_what_is_written_under_a_newer_attach_is_covered_by_its_own_first_flush() {
    let mut rig = Rig::attached();
    rig.flush(5);
    rig.attach(2, 1);
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.clean(1, &[(0, 1)]);
    assert_eq!(rig.regions().0, 0);
}

/// Its map page need not wait for the data, so nothing else holds the answer back.
#[test]
fn r9_a_flush_that_allocates_nothing_waits_for_its_data_all_the_same() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.done(write(0, 1, 2));
    let flush = rig.send(Request::Flush { flush: FlushNo(2) });
    rig.run_only(|io| !matches!(io, DiskIo::Sync { file: FileKind::Data, .. }));
    assert_eq!(rig.reply(flush), None);
    rig.run();
    assert_eq!(rig.reply(flush), Some(&Reply::Done(Kind::Flush)));
}

#[test]
fn what_a_faulted_replica_had_given_to_the_disk_ends_without_harm() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    let late = rig.send(write(0, 1, 2));
    rig.send(Request::Flush { flush: FlushNo(1) });
    rig.fail = Box::new(|io| matches!(io, DiskIo::Sync { .. }).then_some(DiskError::Io));
    rig.run_only(|io| matches!(io, DiskIo::Sync { .. }));
    assert_eq!(rig.faulted, Some(FaultReason::Sync(FileKind::Data)));
    assert_eq!(rig.reply(late).map(failed), Some(Code::Faulted));
    assert!(!rig.core.is_quiet(), "the write is still with the disk");
    rig.run();
    assert!(rig.core.is_quiet(), "it can be opened again");
}

#[test]
fn blocks_that_hold_nothing_are_restamped_without_the_disk() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.trace.clear();
    // Beside one that holds something, and under a map page that was never written.
    for block in [5, 1600] {
        rig.done(Request::Restamp { block: BlockIndex(block), blocks: [1, 0, 0, 0] });
        assert_eq!(rig.bytes(block, 1).unwrap(), Bytes::from(vec![0; B]));
    }
    assert!(rig.trace.is_empty(), "{:?}", rig.trace);
    assert_eq!(rig.regions().0, 1, "nothing has changed");
}

#[test]
fn r10_who_attaches_after_a_map_page_was_found_bad_is_not_told_again_by_a_flush() {
    let mut rig = attached_to_a_bad_map_page();
    assert_eq!(rig.bytes(0, 1), Err(Code::Checksum));
    assert_eq!(rig.attach(2, 2).suspect, 3, "it lists them");
    assert_eq!(rig.ask(Request::Flush { flush: FlushNo(1) }), Reply::Done(Kind::Flush));
}

#[test]
fn r1_a_copy_whose_attach_has_ended_sends_no_more_though_peers_answer() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    // The first block is being read; of the others, which hold nothing, some are on their way.
    let every_other = 0x5555_5555_5555_5555;
    rig.send(Request::CopyTo { block: BlockIndex(0), blocks: [every_other, every_other, 0, 0], target: target() });
    let sent = std::mem::take(&mut rig.sent);
    assert_eq!((rig.queue.len(), sent.len()), (1, 31));
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    for (token, _) in sent {
        rig.step(Input::CopySent { token, result: Ok(()) });
    }
    assert!(rig.sent.is_empty());
    rig.run();
    rig.attach(1, 2);
}
