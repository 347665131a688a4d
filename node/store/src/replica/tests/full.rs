//! A disk without space for metadata, and a full map cache.

use proto_base::id::*;
use proto_frame::frame::{CleanEntry, Code, Kind, Reply, Request};

use super::super::layout::Layout;
use super::super::*;
use super::rig::*;

/// No space for this page of the meta file.
fn full_at(page: u64) -> Fault {
    Box::new(move |io| {
        let hit =
            matches!(io, DiskIo::Write { file: FileKind::Meta, offset, .. } if *offset == page);
        hit.then_some(DiskError::NoSpace)
    })
}

fn is_data_sync(io: &DiskIo) -> bool {
    matches!(
        io,
        DiskIo::Sync {
            file: FileKind::Data,
            ..
        }
    )
}

#[test]
fn r5_mark_all_dirty_fails_unless_every_bit_is_stored() {
    let mut rig = Rig::attached();
    rig.fail = full_at(Layout::new(BLOCKS).dirty(0));
    assert_eq!(failed(&rig.ask(Request::MarkAllDirty)), Code::NoSpace);
    rig.fail = Box::new(|_| None);
    rig.done(Request::MarkAllDirty);
}

#[test]
fn r6_a_region_stays_dirty_when_its_clear_hits_enospc() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.fail = full_at(Layout::new(BLOCKS).dirty(0));
    let entries = vec![CleanEntry {
        region: RegionIndex(0),
        flush: FlushNo(1),
    }];
    assert_eq!(
        failed(&rig.ask(Request::Clean {
            clean: CleanNo(1),
            entries
        })),
        Code::NoSpace
    );
    assert_eq!(rig.regions().0, 1);
}

#[test]
fn r9_a_flush_without_space_for_its_presence_bits_fails() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.fail = full_at(Layout::new(BLOCKS).presence(0));
    assert_eq!(
        failed(&rig.ask(Request::Flush { flush: FlushNo(1) })),
        Code::FlushFailed
    );
    assert_eq!(
        rig.faulted,
        Some(FaultReason::MetaWrite(DiskError::NoSpace))
    );
}

#[test]
fn all_writes_waiting_for_a_map_page_get_its_enospc() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    // The region's dirty bit survives, but its map page does not.
    rig.power_cut_that_kept_everything();
    rig.attach(1, 2);
    rig.fail = full_at(Layout::new(BLOCKS).map(0));
    let tags = [1, 5].map(|block| rig.send(write(block, 1, 1)));
    rig.run();
    assert!(
        tags.iter()
            .all(|tag| failed(rig.reply(*tag).unwrap()) == Code::NoSpace)
    );
}

/// A restarted replica whose second map page is damaged. That page starts at the fourth region,
/// which is clean.
fn with_a_bad_second_page() -> Rig {
    let mut rig = Rig::attached();
    rig.done(write(700, 100, 1));
    rig.done(write(1100, 1, 1));
    rig.flush(1);
    rig.clean(1, &[(2, 1), (3, 1)]);
    let at = Layout::new(BLOCKS).map(1) as usize + 100;
    rig.meta.current[at] ^= 1;
    rig.meta.durable[at] ^= 1;
    rig.kill();
    rig.attach(1, 2);
    rig
}

#[test]
fn raising_the_cache_limit_resumes_stalled_requests() {
    let mut rig = Rig::attached();
    for page in 0..3 {
        rig.done(write(page * 768, 1, 1));
    }
    rig.flush(1);
    rig.kill();
    rig.attach(1, 2);
    rig.core.map().set_hard_limit(1);
    rig.core.set_cache_limit(64);
    for page in 0..3 {
        assert!(rig.bytes(page * 768, 1).is_ok());
    }
}

/// The blocks' contents are unknown, and the map page that would record this is not cached.
#[test]
fn r10_a_failed_discard_faults_the_replica_if_its_map_page_was_evicted() {
    let mut rig = Rig::attached();
    for block in [0, 768, 1536] {
        rig.done(write(block, 1, 1));
    }
    rig.flush(1);
    rig.clean(1, &[(0, 1), (3, 1), (6, 1)]);
    rig.cache_pages = 1;
    rig.kill();
    rig.attach(1, 2);
    rig.send(Request::Discard {
        block: BlockIndex(0),
        count: 1,
    });
    let is_punch = |io: &DiskIo| matches!(io, DiskIo::Punch { .. });
    rig.run_only(|io| !is_punch(io));
    for block in [768, 1536, 768] {
        rig.send(read(block, 1));
        rig.run_only(|io| !is_punch(io));
    }
    rig.fail = Box::new(move |io| {
        (is_punch(io)
            || matches!(
                io,
                DiskIo::Write {
                    file: FileKind::Data,
                    ..
                }
            ))
        .then_some(DiskError::Io)
    });
    rig.run();
    assert_eq!(rig.faulted, Some(FaultReason::NotZeroed(DiskError::Io)));
}

#[test]
fn r10_a_bad_map_page_is_not_used_while_its_regions_cannot_be_marked() {
    let mut rig = with_a_bad_second_page();
    rig.fail = full_at(Layout::new(BLOCKS).dirty(0));
    assert_eq!(rig.bytes(768, 1), Err(Code::NoSpace));
    rig.fail = Box::new(|_| None);
    assert_eq!(rig.bytes(768, 1), Err(Code::Checksum));
}

#[test]
fn r5_a_temporarily_bad_page_is_not_swept_before_its_regions_are_dirty() {
    let mut rig = with_a_bad_second_page();
    rig.fail = full_at(Layout::new(BLOCKS).dirty(0));
    assert_eq!(rig.bytes(768, 1), Err(Code::NoSpace));
    // The same bytes are good now.
    rig.meta.current[Layout::new(BLOCKS).map(1) as usize + 100] ^= 1;
    assert_eq!(rig.bytes(768, 1), Err(Code::NoSpace));
    rig.fail = Box::new(|_| None);
    assert_eq!(
        rig.bytes(768, 1).unwrap(),
        pattern(700, 100, 1).slice(68 * B..69 * B)
    );
}

#[test]
fn a_discard_that_hits_a_bad_page_completes_its_punches_first() {
    let mut rig = with_a_bad_second_page();
    let second = Layout::new(BLOCKS).map(1);
    let is_second = |io: &DiskIo| matches!(io, DiskIo::Read { file: FileKind::Meta, offset, .. } if *offset == second);
    let is_punch = |io: &DiskIo| matches!(io, DiskIo::Punch { .. });
    let tag = rig.send(Request::Discard {
        block: BlockIndex(700),
        count: 100,
    });
    rig.run_only(|io| !is_second(io) && !is_punch(io));
    rig.fail = full_at(Layout::new(BLOCKS).dirty(0));
    rig.run_only(|io| !is_punch(io));
    assert_eq!(rig.reply(tag), None);
    rig.run();
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::NoSpace);
}

/// A restarted replica that can cache two of its three map pages. The last page cannot be evicted,
/// because it allocates a block and its flush never completes.
fn with_room_for_one_page() -> Rig {
    let mut rig = Rig::attached();
    for block in [0, 700, 768, 1536] {
        rig.done(write(block, 1, 1));
    }
    rig.flush(1);
    rig.cache_pages = 1;
    rig.kill();
    rig.core.map().set_hard_limit(2);
    rig.attach(1, 2);
    rig.send(write(1600, 1, 1));
    rig.run_only(|io| !is_data_sync(io));
    rig
}

#[test]
fn r11_a_request_waits_when_the_map_cache_is_full() {
    let mut rig = with_room_for_one_page();
    let tags = [1, 769].map(|block| rig.send(write(block, 1, 1)));
    rig.run_only(|io| !is_data_sync(io));
    assert!(tags.iter().any(|tag| rig.reply(*tag).is_none()));
    rig.run();
    assert!(
        tags.iter()
            .all(|tag| rig.reply(*tag) == Some(&Reply::Done(Kind::Write)))
    );
}

#[test]
fn a_request_waiting_for_a_page_and_for_room_is_submitted_once() {
    for request in [read(700, 100), write(700, 100, 1)] {
        let mut rig = with_room_for_one_page();
        let tag = rig.send(request);
        rig.run_only(|io| !is_data_sync(io));
        assert_eq!(rig.reply(tag), None);
        rig.trace.clear();
        rig.run();
        assert!(matches!(
            rig.reply(tag),
            Some(Reply::Read { .. } | Reply::Done(_))
        ));
        let data = |io: &&DiskIo| match io {
            DiskIo::Read { file, .. } | DiskIo::Write { file, .. } => *file == FileKind::Data,
            _ => false,
        };
        assert_eq!(rig.trace.iter().filter(data).count(), 1);
    }
}

#[test]
fn continuous_write_back_does_not_starve_a_flush() {
    let mut rig = Rig::attached();
    for page in 0..3 {
        rig.done(write(page * 768, 1, 1));
    }
    rig.flush(1);
    rig.cache_pages = 1;
    rig.kill();
    rig.attach(1, 2);
    let map = Layout::new(BLOCKS).map(0);
    let is_map = |io: &DiskIo| matches!(io, DiskIo::Write { file: FileKind::Meta, offset, .. } if *offset >= map);
    let change_all = |rig: &mut Rig| {
        for page in 0..3 {
            rig.send(write(page * 768, 1, 2));
            rig.run_only(|io| !is_map(io));
        }
        rig.queue.iter().position(|(_, io)| is_map(io))
    };
    while change_all(&mut rig).is_none() {}
    let flush = rig.send(Request::Flush { flush: FlushNo(1) });
    for _ in 0..20 {
        if let Some(written) = change_all(&mut rig) {
            rig.end_one(written);
        }
    }
    assert_eq!(rig.reply(flush), Some(&Reply::Done(Kind::Flush)));
}

#[test]
fn r9_a_flush_without_space_for_its_map_page_fails() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.fail = full_at(Layout::new(BLOCKS).map(0));
    assert_eq!(
        failed(&rig.ask(Request::Flush { flush: FlushNo(1) })),
        Code::FlushFailed
    );
    assert_eq!(
        rig.faulted,
        Some(FaultReason::MetaWrite(DiskError::NoSpace))
    );
}

#[test]
fn r11_a_map_page_is_evictable_after_its_checksums_are_recomputed() {
    let mut rig = Rig::attached();
    for page in 0..3 {
        rig.done(write(page * 768, 1, 1));
    }
    rig.flush(1);
    rig.cache_pages = 1;
    rig.kill();
    rig.core.map().set_hard_limit(2);
    rig.attach(1, 2);
    for page in 0..2 {
        rig.done(Request::Restamp {
            block: BlockIndex(page * 768),
            blocks: [1, 0, 0, 0],
        });
    }
    assert_eq!(rig.bytes(1536, 1).unwrap(), pattern(1536, 1, 1));
}

#[test]
fn r11_a_map_page_is_evictable_after_its_waiter_has_ended() {
    let mut rig = Rig::attached();
    for page in 0..3 {
        rig.done(write(page * 768, 1, 1));
    }
    rig.flush(1);
    rig.cache_pages = 0;
    rig.kill();
    rig.attach(1, 2);
    let second = Layout::new(BLOCKS).map(1);
    let is_second = |io: &DiskIo| matches!(io, DiskIo::Read { file: FileKind::Meta, offset, .. } if *offset == second);
    // The read has its first page and waits for the second.
    rig.send(read(700, 100));
    rig.run_only(|io| !is_second(io));
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    rig.run();
    rig.core.map().set_hard_limit(1);
    rig.attach(1, 3);
    assert_eq!(rig.bytes(1536, 1).unwrap(), pattern(1536, 1, 1));
}

#[test]
fn a_set_is_stored_although_dirty_bits_hit_enospc() {
    let mut rig = Rig::attached();
    rig.fail = full_at(Layout::new(BLOCKS).dirty(0));
    assert_eq!(failed(&rig.ask(write(0, 1, 1))), Code::NoSpace);
    let members = vec![ids().replica];
    let set = proto_frame::frame::SetView {
        version: SetVersion(1),
        members,
        clean: CleanNo(0),
    };
    rig.done(Request::StoreSet {
        set,
        accounted: true,
    });
}

#[test]
fn a_write_retries_a_map_page_that_hit_enospc_earlier() {
    let mut rig = Rig::attached();
    rig.fail = full_at(Layout::new(BLOCKS).map(0));
    let [first, second] = [0, 256].map(|block| rig.send(write(block, 1, 1)));
    while rig.reply(first).is_none() {
        rig.end_one(0);
    }
    assert_eq!(failed(rig.reply(first).unwrap()), Code::NoSpace);
    rig.fail = Box::new(|_| None);
    rig.run();
    assert_eq!(rig.reply(second), Some(&Reply::Done(Kind::Write)));
}

#[test]
fn a_discard_that_faults_the_replica_gets_a_reply() {
    let mut rig = Rig::attached();
    for block in [0, 768, 1536] {
        rig.done(write(block, 1, 1));
    }
    rig.flush(1);
    rig.clean(1, &[(0, 1), (3, 1), (6, 1)]);
    rig.cache_pages = 1;
    rig.kill();
    rig.attach(1, 2);
    let discard = rig.send(Request::Discard {
        block: BlockIndex(0),
        count: 1,
    });
    let is_punch = |io: &DiskIo| matches!(io, DiskIo::Punch { .. });
    rig.run_only(|io| !is_punch(io));
    // Evict the discard's map page.
    for block in [768, 1536, 768] {
        rig.send(read(block, 1));
        rig.run_only(|io| !is_punch(io));
    }
    rig.fail = Box::new(move |io| {
        (is_punch(io)
            || matches!(
                io,
                DiskIo::Write {
                    file: FileKind::Data,
                    ..
                }
            ))
        .then_some(DiskError::Io)
    });
    rig.run();
    assert_eq!(rig.reply(discard).map(failed), Some(Code::Faulted));
}

#[test]
fn discarding_unwritten_blocks_succeeds_on_a_full_disk() {
    let mut rig = Rig::attached();
    rig.fail = Box::new(|io| matches!(io, DiskIo::Write { .. }).then_some(DiskError::NoSpace));
    rig.done(Request::Discard {
        block: BlockIndex(0),
        count: BLOCKS as u32,
    });
    assert_eq!(rig.regions(), (0, 0, 0), "nothing has changed");
}
