//! Layout 4 on a disk whose unwritten and punched space holds old data (R10).

use std::cell::Cell;

use bytes::BytesMut;
use proto_base::id::{BlockIndex, FlushNo};
use proto_frame::frame::{BlockHash, Code, Reply, Request};
use uuid::Uuid;

use super::super::layout::{Layout, MapPage};
use super::super::*;
use super::rig::*;

/// A replica whose blocks 10 to 13 are written and flushed.
fn written() -> Rig {
    let mut rig = Rig::create_as(V4, Create::Clean);
    rig.attach(1, 1);
    rig.done(write(10, 4, 1));
    rig.flush(1);
    rig
}

fn damage_meta(rig: &mut Rig, offset: u64) {
    rig.meta.durable[offset as usize] ^= 1;
    rig.meta.current[offset as usize] ^= 1;
}

fn restart(rig: &mut Rig) {
    rig.power_cut_that_kept_everything();
    rig.attach(9, 1);
}

fn hash(rig: &mut Rig, block: u64) -> BlockHash {
    match rig.ask(Request::Hashes {
        block: BlockIndex(block),
        count: 1,
        key: [7; 32],
    }) {
        Reply::Hashes(hashes) => hashes[0],
        other => panic!("{other:?}"),
    }
}

fn recompute_checksums(rig: &mut Rig, block: u64) {
    rig.done(Request::Restamp {
        block: BlockIndex(block),
        blocks: [u64::MAX; 4],
    });
}

fn assert_zero(rig: &mut Rig, block: u64, count: u32) {
    assert!(
        rig.bytes(block, count)
            .unwrap()
            .iter()
            .all(|byte| *byte == 0),
        "block {block}"
    );
}

fn discard(block: u64, count: u32) -> Request {
    Request::Discard {
        block: BlockIndex(block),
        count,
    }
}

fn punches(rig: &Rig) -> Vec<(u64, u64)> {
    let blocks = |io: &DiskIo| match io {
        DiskIo::Punch { offset, len } => Some((offset / B as u64, len / B as u64)),
        _ => None,
    };
    rig.trace.iter().filter_map(blocks).collect()
}

#[test]
fn creation_writes_no_data_and_unwritten_blocks_read_as_zeroes() {
    let mut rig = written();
    assert_eq!(
        rig.data.durable.iter().position(|byte| *byte != OLD),
        Some(10 * B)
    );
    assert_zero(&mut rig, 0, 10);
    assert_zero(&mut rig, 1000, 256);
}

#[test]
fn blocks_under_a_lost_map_page_stay_bad_until_written() {
    let mut rig = written();
    damage_meta(&mut rig, Layout::new(BLOCKS).map(0) + 100);
    restart(&mut rig);
    assert!(
        !hash(&mut rig, 20).readable,
        "it must not be chosen as a repair source"
    );
    recompute_checksums(&mut rig, 0);
    assert_eq!(rig.bytes(20, 1), Err(Code::Checksum));
    rig.done(write(21, 1, 2));
    rig.done(discard(22, 1));
    // The page has been rewritten by now; tear its checksums as well.
    damage_meta(&mut rig, Layout::new(BLOCKS).map(0) + 600);
    rig.power_cut_that_kept_everything();
    rig.attach(10, 1);
    recompute_checksums(&mut rig, 0);
    assert_eq!(rig.bytes(20, 1), Err(Code::Checksum));
    assert_eq!(rig.bytes(21, 1), Ok(pattern(21, 1, 2)));
    assert_zero(&mut rig, 22, 1);
}

#[test]
fn a_disk_outage_faults_the_replica_and_preserves_the_map_page() {
    let mut rig = written();
    restart(&mut rig);
    rig.fail = Box::new(|_| Some(DiskError::Io));
    rig.send(read(10, 4));
    rig.run();
    rig.now += 2_500;
    rig.step(Input::Tick);
    rig.run();
    assert_eq!(rig.faulted, Some(FaultReason::MetaWrite(DiskError::Io)));
    rig.fail = Box::new(|_| None);
    rig.meta.forget_unfinished();
    rig.power_cut_that_kept_everything();
    rig.attach(10, 1);
    assert_eq!(rig.bytes(10, 4), Ok(pattern(10, 4, 1)));
}

#[test]
fn opening_retries_a_failed_read_of_the_presence_page() {
    let mut rig = written();
    let presence = Layout::new(BLOCKS).presence(0);
    let first = Cell::new(true);
    rig.fail = Box::new(move |io| {
        let is_presence =
            matches!(io, DiskIo::Read { file: FileKind::Meta, offset, .. } if *offset == presence);
        (is_presence && first.replace(false)).then_some(DiskError::Io)
    });
    restart(&mut rig);
    assert!(matches!(&rig.opened, Some(Ok(report)) if report.bad_bitmap_pages == 0));
    assert_zero(&mut rig, 1000, 1);
}

#[test]
fn a_torn_map_page_keeps_flushed_data_and_hides_old_contents() {
    let mut rig = written();
    // The checksums begin in the second sector. This is that of block 10.
    damage_meta(&mut rig, Layout::new(BLOCKS).map(0) + 512 + 10 * 4);
    restart(&mut rig);
    assert_eq!(rig.bytes(10, 1), Err(Code::Checksum));
    assert_eq!(rig.bytes(11, 3), Ok(pattern(11, 3, 1)));
    assert!(hash(&mut rig, 10).readable);
    recompute_checksums(&mut rig, 0);
    assert_eq!(rig.bytes(10, 4), Ok(pattern(10, 4, 1)));
    assert_zero(&mut rig, 14, 200);
}

#[test]
fn a_lost_presence_page_revives_nothing_of_an_earlier_replica_with_the_same_id() {
    let mut rig = written();
    rig.recreate(Format::V4(Uuid::from_u128(6)), Create::Lost);
    rig.attach(2, 1);
    assert_zero(&mut rig, 10, 4);
    rig.done(write(800, 1, 2));
    rig.flush(1);
    damage_meta(&mut rig, Layout::new(BLOCKS).presence(0) + 100);
    restart(&mut rig);
    recompute_checksums(&mut rig, 0);
    assert_eq!(rig.bytes(10, 1), Err(Code::Checksum));
    assert_eq!(rig.bytes(800, 1), Ok(pattern(800, 1, 2)));
}

#[test]
fn a_map_page_allocates_nothing_before_its_presence_bit_is_durable() {
    let mut rig = written();
    rig.done(write(800, 1, 2));
    let layout = Layout::new(BLOCKS);
    let writes_at = |io: &DiskIo, at| matches!(io, DiskIo::Write { file: FileKind::Meta, offset, .. } if *offset == at);
    rig.trace.clear();
    rig.send(Request::Flush { flush: FlushNo(2) });
    rig.run_only(|io| !writes_at(io, layout.presence(0)));
    assert!(!rig.trace.iter().any(|io| writes_at(io, layout.map(1))));
    rig.run();
    assert!(rig.trace.iter().any(|io| writes_at(io, layout.map(1))));
}

#[test]
fn an_acknowledged_discard_survives_a_kill_although_the_journal_named_its_blocks() {
    let mut rig = written();
    rig.done(write(20, 4, 2));
    rig.done(discard(0, 30));
    assert_eq!(punches(&rig), [(0, 30)]);
    rig.kill();
    assert!(rig.attach(2, 1).kept);
    assert_zero(&mut rig, 0, 30);
}

#[test]
fn zeroes_that_a_new_attach_has_read_survive_a_kill() {
    let mut rig = written();
    rig.done(write(20, 4, 2));
    rig.send(discard(0, 30));
    rig.attach = attach_id(1, 2);
    let attach = rig.send(Rig::attach_request());
    rig.run_only(|io| !is_journal(io));
    assert_eq!(
        rig.reply(attach),
        None,
        "the journal still names the blocks"
    );
    rig.run();
    assert_zero(&mut rig, 0, 30);
    rig.kill();
    rig.attach(2, 1);
    assert_zero(&mut rig, 0, 30);
}

#[test]
fn a_failing_discard_is_harmless() {
    let mut rig = written();
    rig.fail = Box::new(|io| matches!(io, DiskIo::Punch { .. }).then_some(DiskError::Io));
    rig.done(discard(10, 2));
    restart(&mut rig);
    assert_zero(&mut rig, 10, 2);
    assert_eq!(rig.bytes(12, 2), Ok(pattern(12, 2, 1)));
}

#[test]
fn a_discard_returns_space_that_smaller_discards_could_not() {
    let mut rig = written();
    rig.done(discard(10, 4));
    rig.done(discard(0, 64));
    assert_eq!(punches(&rig), [(10, 4), (0, 64)]);
}

#[test]
fn a_full_thin_pool_fails_the_write_and_leaves_the_block_zero() {
    for (error, code) in [
        (DiskError::NoSpace, Code::NoSpace),
        (DiskError::Io, Code::WriteFailed),
    ] {
        let mut rig = written();
        rig.fail = Box::new(move |io| {
            matches!(
                io,
                DiskIo::Write {
                    file: FileKind::Data,
                    ..
                }
            )
            .then_some(error)
        });
        assert_eq!(failed(&rig.ask(write(20, 1, 2))), code);
        assert_zero(&mut rig, 20, 1);
        assert_eq!(rig.bytes(10, 4), Ok(pattern(10, 4, 1)));
    }
}

#[test]
fn rebuilding_lost_superblocks_keeps_the_map() {
    let mut rig = written();
    rig.recreate(V4, Create::Rebuilt);
    let info = rig.attach(2, 1);
    assert_eq!((info.rebuilt, info.dirty, info.suspect), (true, 7, 7));
    assert_eq!(rig.bytes(10, 4), Ok(pattern(10, 4, 1)));
    assert_zero(&mut rig, 1000, 1);
}

#[test]
fn every_block_state_survives_encoding() {
    let codec = written().codec();
    let mut map = MapPage::empty();
    map.set(1, 77);
    map.mark_unverified(300);
    map.mark_bad(301);
    map.explicit_zero[11] = 1 << 63;
    let mut page = BytesMut::new();
    codec.encode_map(&mut page, 3, &map);
    assert_eq!(codec.decode_map(&page, 3), (map.clone(), [false; 3]));
    assert!(!map.is_allocated(767), "an explicit zero reads as zeroes");
    map.set(767, 1);
    assert_eq!(map.explicit_zero[11], 0);
}
