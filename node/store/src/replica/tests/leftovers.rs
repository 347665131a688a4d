//! The bytes that a crash leaves in the unallocated blocks of a container file (R10).

use std::ops::Range;

use proto_base::id::BlockIndex;
use proto_frame::frame::{KnownSum, Reply, Request, zero_block_sum};

use super::super::layout::Layout;
use super::super::*;
use super::layout7::{checkpoint, is_data_write, lose_power, ready};
use super::rig::*;
use super::stamps::store_set;

/// One of two members. Blocks 0 to 455 are allocated.
fn member_in_file() -> Rig {
    let mut rig = ready();
    rig.move_to_file();
    store_set(&mut rig, 2);
    rig
}

fn discard(block: u64) -> Request {
    Request::Discard {
        block: BlockIndex(block),
        count: 1,
    }
}

fn is_punch(io: &DiskIo) -> bool {
    matches!(io, DiskIo::Punch { .. })
}

fn first_map_page() -> Range<usize> {
    let at = Layout::new(BLOCKS).map(0) as usize;
    at..at + B
}

fn bytes_of(rig: &Rig, block: u64) -> &[u8] {
    &rig.data.current[block as usize * B..][..B]
}

/// What the replica tells a gateway about a block after it has lost that block's map page.
fn sum_without_map(rig: &mut Rig, block: u64) -> KnownSum {
    rig.flush(1);
    checkpoint(rig);
    rig.meta.durable[first_map_page()].fill(0x55);
    lose_power(rig);
    let request = Request::Hashes {
        block: BlockIndex(block),
        count: 1,
        key: Default::default(),
    };
    match rig.ask(request) {
        Reply::Hashes(hashes) => hashes[0].sum,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_discard_that_lost_its_punch_still_shows_without_the_map_page() {
    for has_list in [false, true] {
        let mut rig = member_in_file();
        if has_list {
            rig.start_list();
        }
        rig.done(discard(5));
        assert_eq!(rig.data.durable[5 * B..6 * B], pattern(5, 1, 1));
        lose_power(&mut rig);
        assert_eq!(rig.bytes(4, 1), Ok(pattern(4, 1, 1)));
        let sum = sum_without_map(&mut rig, 5);
        assert_eq!(sum, KnownSum::Is(zero_block_sum()));
    }
}

#[test]
fn a_first_write_that_lost_its_allocation_leaves_no_bytes() {
    let mut rig = member_in_file();
    rig.done(write(460, 40, 2));
    assert!(rig.trace.iter().any(is_data_write));
    rig.data.durable = rig.data.current.clone();
    lose_power(&mut rig);
    assert_eq!(rig.bytes(460, 1).unwrap(), [0; B][..]);
    let sum = sum_without_map(&mut rig, 460);
    assert_eq!(sum, KnownSum::Is(zero_block_sum()));
}

#[test]
fn first_writes_that_only_the_log_allocates_are_kept() {
    for is_journaled in [false, true] {
        let mut rig = member_in_file();
        if is_journaled {
            rig.is_scattered = true;
            rig.core.treat_writes_as_scattered();
        }
        rig.done(write(470, 1, 2));
        rig.flush(2);
        if is_journaled {
            checkpoint(&mut rig);
        }
        let (stored, _) = (rig.codec()).decode_map(&rig.meta.durable[first_map_page()], 0);
        assert!(!stored.is_allocated(470));
        lose_power(&mut rig);
        assert_eq!(rig.bytes(470, 1), Ok(pattern(470, 1, 2)));
    }
}

#[test]
fn answered_first_writes_outlast_a_kill() {
    let mut rig = member_in_file();
    rig.done(write(460, 40, 2));
    rig.kill();
    assert_eq!(bytes_of(&rig, 460), pattern(460, 1, 2));
}

#[test]
fn nothing_is_punched_under_an_old_or_damaged_map_page() {
    for is_old in [false, true] {
        let mut rig = member_in_file();
        let old = rig.meta.durable[first_map_page()].to_vec();
        rig.done(write(460, 40, 2));
        rig.flush(2);
        checkpoint(&mut rig);
        checkpoint(&mut rig);
        let page = if is_old { old } else { vec![0; B] };
        rig.meta.durable[first_map_page()].copy_from_slice(&page);
        lose_power(&mut rig);
        assert_eq!(bytes_of(&rig, 460), pattern(460, 1, 2));
    }
}

#[test]
fn a_file_system_that_cannot_punch_is_soon_left_alone() {
    let mut rig = member_in_file();
    for block in (0..400).step_by(2) {
        rig.done(discard(block));
    }
    rig.trace.clear();
    rig.fail = Box::new(|io| is_punch(io).then_some(DiskError::Io));
    lose_power(&mut rig);
    assert_eq!(rig.trace.iter().filter(|io| is_punch(io)).count(), 64);
    assert_eq!(rig.bytes(2, 1).unwrap(), [0; B][..]);
}

#[test]
fn a_device_is_not_punched() {
    let mut rig = ready();
    rig.done(discard(5));
    rig.trace.clear();
    lose_power(&mut rig);
    assert!(!rig.trace.iter().any(is_punch));
}
