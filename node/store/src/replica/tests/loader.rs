//! The loader without a core. The other files test it through an opening.

use proto_frame::frame::block_sum;

use super::super::format::log_layout::RECENT_SLOTS;
use super::super::layout::{Layout, MAP_BLOCKS};
use super::super::recovery::offline::OfflineHome;
use super::super::superblock::Superblock;
use super::super::*;
use super::layout7::{header_before, lose_power, ready};
use super::rig::*;
use super::stamps::{member, store_a_rewrite};

/// Loads the replica as a power cut would leave it. One page of its log may be unreadable.
fn load(rig: &mut Rig, unreadable: Option<usize>) -> OfflineHome {
    let superblock = Superblock::decode(&rig.meta.durable[..B]).unwrap();
    let mut read = |file, offset: u64, len: u32| {
        let range = offset as usize..offset as usize + len as usize;
        if file == FileKind::Log && unreadable.is_some_and(|at| range.contains(&at)) {
            return Err(DiskError::Io);
        }
        Ok(rig.file(file).durable[range].to_vec())
    };
    OfflineHome::load(&superblock, &mut read).unwrap()
}

/// The contents of a block, which must match its checksum.
fn verified(rig: &Rig, home: &OfflineHome, block: u64) -> Vec<u8> {
    let mut data = rig.data.durable[block as usize * B..][..B].to_vec();
    home.apply_log(block, &mut data);
    let page = block / MAP_BLOCKS;
    let offset = Layout::new(BLOCKS).map(page) as usize;
    let stored = || rig.meta.durable[offset..][..B].to_vec();
    let map = home.map_page(page, stored, |_| None).unwrap();
    assert_eq!(map.sums[(block % MAP_BLOCKS) as usize], block_sum(&data));
    data
}

/// A replica with flushed writes to the blocks 3 and 300 that are durable only in its log.
fn with_records() -> Rig {
    let mut rig = ready();
    for (flush, block) in [(2, 3), (3, 300)] {
        rig.done(write(block, 1, 2));
        rig.flush(flush);
    }
    assert!(rig.data.durable[3 * B..][..B] == pattern(3, 1, 1));
    rig
}

#[test]
fn the_offline_reader_finds_the_blocks_that_an_opening_replays() {
    let mut rig = with_records();
    let home = load(&mut rig, None);
    assert!(!home.has_lost_writes);
    let blocks = [3, 4, 300];
    let offline = blocks.map(|block| verified(&rig, &home, block));
    assert!(offline[0] == pattern(3, 1, 2));
    lose_power(&mut rig);
    assert!(offline == blocks.map(|block| rig.bytes(block, 1).unwrap()));
}

#[test]
fn an_unreadable_sector_costs_the_offline_reader_one_page_of_the_log() {
    let mut rig = with_records();
    let header = header_before(&rig, &pattern(3, 1, 2));
    for unreadable in [RECENT_SLOTS[0] as usize * B, header] {
        let home = load(&mut rig, Some(unreadable));
        assert!(home.has_lost_writes);
        for block in [3, 300] {
            assert!(verified(&rig, &home, block) == pattern(block, 1, 2));
        }
    }
}

#[test]
fn the_offline_reader_reports_the_stamp_of_the_record_that_it_reads() {
    let mut rig = member();
    let older = store_a_rewrite(&mut rig, 0);
    let header = header_before(&rig, &pattern(1, 1, 3));
    rig.log.durable[header + 100] ^= 1;
    let home = load(&mut rig, None);
    assert!(verified(&rig, &home, 1) == pattern(1, 1, 2));
    let stored = || rig.meta.durable[Layout::new(BLOCKS).map(0) as usize..][..B].to_vec();
    let map = home.map_page(0, stored, |_| None);
    assert_eq!(home.stamp_of(1, map.as_deref()).stamp, older);
}
