//! A join compares only the blocks that the replica has missed, unless it may lack others (R7).

use client_engine::mirror::{Input, MirrorOp};
use proto_base::id::BlockIndex;
use proto_base::limits::{BLOCK_SIZE, REGION_BLOCKS};
use proto_frame::frame::{Code, Kind, Request};

use super::replica::{Block, Replica, filled};
use super::rig::Rig;

/// The replica that leaves and returns.
const AWAY: usize = 2;
/// Two blocks of region 0. The replica misses a write to the first.
const MISSED: u64 = 7;
const NEIGHBOUR: u64 = 100;
/// Hashed extents, as (first block, count).
const ONLY_MISSED: (u64, u32) = (MISSED, 1);
const WHOLE_REGION: (u64, u32) = (0, REGION_BLOCKS as u32);

/// A clean mirror in which both blocks hold 1.
fn clean_mirror() -> Rig {
    let mut rig = Rig::new(3);
    rig.write(MISSED, 1);
    rig.write(NEIGHBOUR, 1);
    rig.must_heal();
    rig
}

/// The same, after the replica has left and has missed one write.
fn one_write_missed() -> Rig {
    let mut rig = clean_mirror();
    rig.down(AWAY);
    rig.write(MISSED, 2);
    rig
}

fn hashed(rig: &Rig, slot: usize) -> Vec<(u64, u32)> {
    let frames = rig.log.iter().filter(|frame| frame.slot == slot);
    let extents = frames.filter_map(|frame| match frame.request {
        Request::Hashes { block, count, .. } => Some((block.0, count)),
        _ => None,
    });
    extents.collect()
}

/// Lets the mirror heal, which checks that all replicas end up equal. Returns the extents that the
/// returning replica hashes meanwhile.
fn rejoin(rig: &mut Rig) -> Vec<(u64, u32)> {
    rig.log.clear();
    rig.must_heal();
    hashed(rig, AWAY)
}

/// Starts the replica's join, and stops it before the listing is complete.
fn stall_in_listing(rig: &mut Rig) {
    rig.hold(0, Kind::ListRegions);
    rig.up(AWAY);
    rig.run(100);
    assert!(rig.has_held(0, Kind::ListRegions));
}

/// Starts the replica's join, which stops after region 0 until the resync limit is lifted.
fn stall_after_region_0(rig: &mut Rig) {
    rig.step(Input::LimitResync(Some(1)));
    rig.up(AWAY);
    rig.run(100);
    assert_eq!(rig.replicas[AWAY].holds(MISSED), 2);
    assert!(!rig.members().contains(&AWAY));
}

#[test]
fn scattered_writes_cost_one_hash_per_replica_and_one_copy_each() {
    let outages: [fn(&mut Replica); 3] = [|_| (), Replica::kill, Replica::cut_power];
    for outage in outages {
        let mut rig = clean_mirror();
        outage(&mut rig.replicas[AWAY]);
        rig.down(AWAY);
        let mut missed = Vec::new();
        for region in 0..16 {
            for offset in [region, 128, 255 - region] {
                rig.write(region * REGION_BLOCKS + offset, 2);
                missed.push((region * REGION_BLOCKS + offset, 1));
            }
        }
        rejoin(&mut rig);
        for slot in 0..3 {
            assert_eq!(hashed(&rig, slot), missed);
        }
        let status = rig.mirror.status();
        assert_eq!(status.compared_bytes, 48 * BLOCK_SIZE);
        assert_eq!(status.copied_bytes, 48 * BLOCK_SIZE);
    }
}

#[test]
fn more_than_three_extents_are_hashed_with_their_narrowest_gaps() {
    let mut rig = one_write_missed();
    for block in [10, 90, 200, 202] {
        rig.write(block, 2);
    }
    assert_eq!(rejoin(&mut rig), [(7, 4), (90, 1), (200, 3)]);
    assert_eq!(rig.mirror.status().copied_bytes, 5 * BLOCK_SIZE);
}

#[test]
fn hashes_may_arrive_in_any_order() {
    let mut rig = one_write_missed();
    rig.write(200, 3);
    rig.hold(AWAY, Kind::Hashes);
    rig.up(AWAY);
    rig.run(100);
    rig.held.reverse();
    rig.must_heal();
    assert_eq!(hashed(&rig, AWAY), [ONLY_MISSED, (200, 1)]);
    assert_eq!(rig.mirror.status().copied_bytes, 2 * BLOCK_SIZE);
}

#[test]
fn writes_discards_and_zeroes_are_recorded_in_each_region_that_they_touch() {
    let mut rig = clean_mirror();
    rig.down(AWAY);
    for (block, discard) in [(MISSED, true), (NEIGHBOUR, false)] {
        rig.submit(MirrorOp::Zero {
            block: BlockIndex(block),
            count: 2,
            fua: false,
            discard,
        });
    }
    rig.submit(MirrorOp::Write {
        block: BlockIndex(255),
        data: filled(2).repeat(3).into(),
        fua: false,
    });
    assert_eq!(
        rejoin(&mut rig),
        [(MISSED, 2), (NEIGHBOUR, 2), (255, 1), (256, 2)]
    );
}

#[test]
fn short_last_region_is_compared_by_block_or_up_to_its_end() {
    for (is_recreated, expected) in [(false, ONLY_MISSED), (true, (0, 50))] {
        let mut rig = Rig::before(3, 50);
        rig.open();
        rig.down(AWAY);
        rig.write(MISSED, 2);
        if is_recreated {
            rig.replicas[AWAY].lose_files();
        }
        assert_eq!(rejoin(&mut rig), [expected]);
    }
}

#[test]
fn replica_that_kept_running_is_compared_by_block_in_a_dirty_region() {
    let mut rig = clean_mirror();
    rig.write(NEIGHBOUR, 2);
    rig.down(AWAY);
    rig.write(MISSED, 2);
    assert_eq!(rejoin(&mut rig), [ONLY_MISSED]);
}

#[test]
fn interrupted_join_keeps_its_blocks_and_adds_later_ones() {
    let mut rig = one_write_missed();
    rig.write(300, 2);
    stall_after_region_0(&mut rig);
    rig.down(AWAY);
    rig.write(NEIGHBOUR, 2);
    rig.write(400, 2);
    rig.step(Input::LimitResync(None));
    assert_eq!(rejoin(&mut rig), [(NEIGHBOUR, 1), (300, 1), (400, 1)]);
}

#[test]
fn run_for_two_joining_replicas_covers_the_blocks_of_both() {
    let mut rig = clean_mirror();
    rig.write(300, 1);
    rig.down(1);
    rig.write(400, 2);
    rig.down(AWAY);
    rig.write(MISSED, 2);
    rig.write(300, 2);
    stall_after_region_0(&mut rig);
    rig.up(1);
    rig.run(100);
    rig.log.clear();
    rig.step(Input::LimitResync(None));
    rig.must_heal();
    assert_eq!(hashed(&rig, AWAY), [ONLY_MISSED, (300, 1), (400, 1)]);
}

#[test]
fn blocks_of_another_replicas_join_count_as_missed() {
    let mut rig = clean_mirror();
    rig.down(1);
    rig.write(NEIGHBOUR, 2);
    rig.down(AWAY);
    rig.write(MISSED, 2);
    rig.up(1);
    rig.run(2_000);
    assert_eq!(rig.members(), [0, 1]);
    assert_eq!(rejoin(&mut rig), [ONLY_MISSED, (NEIGHBOUR, 1)]);
}

#[test]
fn repair_that_is_queued_behind_a_partial_run_still_happens() {
    let mut rig = one_write_missed();
    for slot in 0..2 {
        rig.hold(slot, Kind::Read);
    }
    let read = rig.read(NEIGHBOUR);
    let reader = rig.held[0].slot;
    rig.replicas[reader]
        .blocks
        .insert(NEIGHBOUR, Block::bad(66));
    // The run waits for the read's lock.
    rig.up(AWAY);
    rig.run(100);
    assert_eq!(rejoin(&mut rig), [ONLY_MISSED, WHOLE_REGION]);
    assert_eq!(rig.got(read), Some(1));
}

#[test]
fn damage_outside_the_missed_blocks_is_repaired_later_from_the_joined_replica() {
    let mut rig = one_write_missed();
    for replica in &mut rig.replicas[..2] {
        replica.blocks.insert(NEIGHBOUR, Block::bad(66));
    }
    rig.up(AWAY);
    rig.run(100);
    assert_eq!(hashed(&rig, AWAY), [ONLY_MISSED]);
    rig.compare(0, true);
    rig.must_heal();
    assert_eq!(rig.replicas[0].blocks[&NEIGHBOUR], Block::good(1));
}

// ---- regions that are compared whole ----

#[test]
fn write_in_flight_at_the_eviction_makes_its_region_whole() {
    let mut rig = clean_mirror();
    rig.down_during_write(AWAY, NEIGHBOUR, 2);
    rig.write(MISSED, 2);
    assert_eq!(rejoin(&mut rig), [WHOLE_REGION]);
}

#[test]
fn region_with_unflushed_writes_is_whole_after_a_restart() {
    for outage in [Replica::kill, Replica::cut_power] {
        let mut rig = clean_mirror();
        rig.write(NEIGHBOUR, 2);
        outage(&mut rig.replicas[AWAY]);
        rig.down(AWAY);
        rig.write(MISSED, 2);
        assert_eq!(rejoin(&mut rig), [WHOLE_REGION]);
    }
}

#[test]
fn region_that_was_dirty_at_the_eviction_is_whole_although_a_rollback_has_cleared_its_bit() {
    let mut rig = clean_mirror();
    let image = rig.replicas[AWAY].clone();
    rig.write_durably(NEIGHBOUR, 2);
    rig.down(AWAY);
    rig.write(MISSED, 2);
    rig.replicas[AWAY] = image;
    rig.replicas[AWAY].cut_power();
    assert_eq!(rejoin(&mut rig), [WHOLE_REGION]);
    assert_eq!(
        rig.count(AWAY, Kind::MarkAllDirty),
        0,
        "the rollback is not detected"
    );
}

#[test]
fn region_that_was_written_during_a_join_is_whole_after_a_rollback() {
    let mut rig = one_write_missed();
    let image = rig.replicas[AWAY].clone();
    stall_in_listing(&mut rig);
    rig.write(NEIGHBOUR, 2);
    rig.down(AWAY);
    rig.replicas[AWAY] = image;
    rig.replicas[AWAY].cut_power();
    assert_eq!(rejoin(&mut rig), [WHOLE_REGION]);
}

#[test]
fn replica_that_was_rolled_back_over_a_clear_is_compared_whole() {
    let mut rig = clean_mirror();
    let image = rig.replicas[AWAY].clone();
    rig.write(NEIGHBOUR, 2);
    rig.must_heal();
    rig.down(AWAY);
    rig.write(MISSED, 2);
    rig.replicas[AWAY] = image;
    rig.replicas[AWAY].cut_power();
    assert_eq!(rejoin(&mut rig), [WHOLE_REGION]);
}

#[test]
fn recreated_replica_is_compared_whole() {
    let mut rig = one_write_missed();
    rig.replicas[AWAY].lose_files();
    assert_eq!(rejoin(&mut rig), [WHOLE_REGION]);
}

#[test]
fn region_that_the_replica_changed_by_itself_before_a_crash_is_whole() {
    let mut rig = one_write_missed();
    // A fold marks its region dirty without the session's knowledge (S9).
    rig.replicas[AWAY].put(NEIGHBOUR, Block::bad(66));
    rig.replicas[AWAY].cut_power();
    assert_eq!(rejoin(&mut rig), [WHOLE_REGION]);
}

#[test]
fn region_whose_map_page_is_found_bad_after_the_listing_is_whole() {
    let mut rig = one_write_missed();
    rig.hold(0, Kind::Hashes);
    rig.up(AWAY);
    rig.run(100);
    rig.replicas[AWAY].find_bad(0);
    rig.flush();
    assert_eq!(rejoin(&mut rig), [WHOLE_REGION]);
    assert_eq!(rig.replicas[AWAY].blocks[&NEIGHBOUR], Block::good(1));
}

#[test]
fn bad_block_among_the_missed_ones_makes_its_region_whole_at_once() {
    for slot in [0, AWAY] {
        let mut rig = one_write_missed();
        for block in [MISSED, NEIGHBOUR] {
            rig.replicas[slot].blocks.insert(block, Block::bad(66));
        }
        rig.up(AWAY);
        rig.run(100);
        assert_eq!(rig.members(), [0, 1, 2]);
        assert_eq!(hashed(&rig, AWAY), [ONLY_MISSED, WHOLE_REGION]);
        rig.must_heal();
    }
}

#[test]
fn region_that_was_scrubbed_during_the_absence_is_whole() {
    let mut rig = one_write_missed();
    rig.compare(0, true);
    assert_eq!(rejoin(&mut rig), [WHOLE_REGION]);
}

#[test]
fn region_in_which_a_write_failed_on_every_member_is_whole() {
    let mut rig = one_write_missed();
    for slot in 0..2 {
        rig.refuse(slot, Kind::Write, Code::WriteFailed);
    }
    rig.write(NEIGHBOUR, 2);
    assert_eq!(rejoin(&mut rig), [WHOLE_REGION]);
}

#[test]
fn scrub_during_a_join_covers_the_whole_region() {
    let mut rig = one_write_missed();
    rig.write(300, 2);
    stall_after_region_0(&mut rig);
    let scrub = rig.compare(1, true);
    assert_eq!(rig.compared(scrub).blocks, REGION_BLOCKS);
    rig.must_heal();
}

#[test]
fn mirror_that_has_reopened_compares_whole_regions() {
    let mut rig = one_write_missed();
    rig.cut_power(&[0, 1]);
    rig.run(2_000);
    rig.write(NEIGHBOUR, 2);
    assert_eq!(rejoin(&mut rig), [WHOLE_REGION]);
}

#[test]
fn new_session_compares_whole_regions() {
    let mut rig = one_write_missed();
    rig.take_over();
    rig.run(2_000);
    rig.write(NEIGHBOUR, 2);
    assert_eq!(rejoin(&mut rig), [WHOLE_REGION]);
}

/// The only member has lost the map page over both blocks, and replica 1 joins. That replica has
/// missed a write to [`MISSED`], and left with `outage`.
fn join_after_a_lost_map_page(outage: fn(&mut Replica)) -> Rig {
    let mut rig = Rig::with_stamps(2);
    rig.write(MISSED, 1);
    rig.write(NEIGHBOUR, 1);
    rig.must_heal();
    outage(&mut rig.replicas[1]);
    rig.down(1);
    rig.write(MISSED, 2);
    rig.replicas[0].put(MISSED, Block::unmapped(2));
    rig.replicas[0].put(NEIGHBOUR, Block::unmapped(1));
    rig.up(1);
    rig.run(60_000);
    rig
}

#[test]
fn joining_replica_is_stale_only_in_the_blocks_that_it_missed() {
    for outage in [|_: &mut Replica| (), Replica::kill, Replica::cut_power] {
        let mut rig = join_after_a_lost_map_page(outage);
        assert_eq!(rig.members(), [0, 1]);
        assert_eq!(rig.replicas[1].blocks[&NEIGHBOUR], Block::good(1));
        for replica in &rig.replicas {
            let is_bad = [MISSED, NEIGHBOUR].map(|block| replica.blocks[&block].bad);
            assert_eq!(is_bad, [true, false], "{}", replica.id);
        }
        assert_eq!(rig.read_within(NEIGHBOUR, 100), Some(1));
    }
}

#[test]
fn scrub_does_not_erase_the_record_of_what_an_absent_replica_missed() {
    let mut rig = one_write_missed();
    let scrub = rig.compare(0, true);
    assert_eq!(rig.compared(scrub).replicas.len(), 2);
    rig.run(60_000);
    rig.take_over();
    rig.must_heal();
    assert_eq!(rig.replicas[AWAY].holds(MISSED), 2);
}
