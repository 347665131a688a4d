//! A returning replica enters the in-sync set with all data, and is never kept out for long (R7).

use client_engine::mirror::{Event, FaultReason, Input, Standing, TICK_MS};
use proto_base::id::{BlockIndex, FlushNo, RegionIndex};
use proto_frame::frame::{Code, Kind, RegionWindow, Reply, Request, block_sum};

use super::replica::{Block, filled};
use super::rig::{Rig, replica_id};

#[test]
fn resync_copies_only_the_missed_writes() {
    let mut rig = Rig::new(3);
    for region in 0..8 {
        rig.write(region * 256, 1);
    }
    rig.must_heal();
    rig.down(2);
    rig.write(7, 7);
    rig.up(2);
    rig.run(2_000);
    assert_eq!(rig.members(), [0, 1, 2]);
    assert_eq!(
        (
            rig.count(2, Kind::MarkAllDirty),
            rig.mirror.status().copied_bytes
        ),
        (0, 4096)
    );
    rig.must_heal();
}

#[test]
fn flushes_do_not_wait_for_resync_data_on_a_joining_replica() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.must_heal();
    rig.down(2);
    rig.write(7, 7);
    rig.run(2_000);
    // Its disk is slow, and has not been flushed since it returned.
    rig.hold(2, Kind::Flush);
    rig.up(2);
    rig.run(2_000);
    assert!(rig.has_held(2, Kind::Flush));
    for byte in 0..3 {
        rig.write(8, byte);
        let flush = rig.flush();
        rig.run(50);
        assert!(rig.is_done(flush), "{byte}");
    }
    rig.heal(2, Kind::Flush);
    rig.run(100);
    assert_eq!(rig.members(), [0, 1, 2]);
    rig.must_heal();
}

#[test]
fn mirror_idles_while_a_replica_is_away_but_not_during_a_resync() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(7, 7);
    rig.run(2_000);
    assert!(rig.mirror.at_rest());
    rig.refuse(2, Kind::Attach, Code::Busy);
    rig.up(2);
    rig.run(100);
    assert!(!rig.mirror.at_rest(), "the attach is retried soon");
    rig.heal(2, Kind::Attach);
    rig.hold(0, Kind::Hashes);
    rig.run(2_500);
    assert!(!rig.mirror.at_rest());
    rig.must_heal();
    assert!(rig.mirror.at_rest());
}

#[test]
fn replica_that_receives_only_small_packets_is_retried_with_backoff() {
    let mut rig = Rig::new(3);
    rig.down(2);
    // It attaches, and every write to it hangs until the link is dropped. The link then reconnects
    // at once.
    rig.hold(2, Kind::Write);
    rig.up(2);
    let mut hung = 0;
    for i in 0..900 {
        rig.write(i, 7);
        rig.run(100);
        hung = if rig.has_held(2, Kind::Write) {
            hung + 1
        } else {
            0
        };
        if hung == 14 {
            rig.down(2);
            rig.up(2);
            hung = 0;
        }
    }
    let attaches = rig.count(2, Kind::Attach) - 1;
    assert!((3..12).contains(&attaches), "{attaches} attaches in 90 s");
    rig.must_heal();
    // Once those stalls are forgotten, repeated node restarts get no such backoff.
    rig.run(480_000);
    for _ in 0..8 {
        rig.hold(2, Kind::Write);
        rig.write(7, 8);
        rig.run(1_400);
        rig.replicas[2].kill();
        rig.down(2);
        rig.heal(2, Kind::Write);
        rig.up(2);
        rig.run(3_000);
        assert_eq!(rig.members(), [0, 1, 2]);
    }
    // The backoff expires.
    rig.run(61_000);
    let attaches = rig.count(2, Kind::Attach);
    rig.hold(2, Kind::Write);
    rig.write(7, 8);
    rig.run(1_400);
    rig.down(2);
    rig.up(2);
    rig.run(1_100);
    assert_eq!(rig.count(2, Kind::Attach), attaches + 1);
    rig.must_heal();
}

/// The number of regions that each join of this replica had to compare.
fn joins(rig: &Rig, slot: usize) -> Vec<usize> {
    let of = |event: &Event| match event {
        Event::Joining {
            replica, regions, ..
        } if *replica == replica_id(slot) => Some(*regions),
        _ => None,
    };
    rig.events.iter().filter_map(of).collect()
}

#[test]
fn briefly_absent_replica_is_compared_only_where_it_missed_writes() {
    let mut rig = Rig::new(3);
    for region in 0..8 {
        rig.write(region * 256, 1);
    }
    rig.hold(2, Kind::Write);
    rig.write(2 * 256, 2);
    rig.down(2);
    rig.write(5 * 256, 2);
    rig.heal(2, Kind::Write);
    // An attach that never reached it changes nothing.
    rig.hold(2, Kind::Attach);
    rig.up(2);
    rig.down(2);
    rig.heal(2, Kind::Attach);
    rig.up(2);
    rig.run(2_000);
    assert_eq!((joins(&rig, 2), rig.members()), (vec![2], vec![0, 1, 2]));
    assert_eq!(
        (
            rig.replicas[2].holds(2 * 256),
            rig.replicas[2].holds(5 * 256)
        ),
        (2, 2)
    );
    rig.must_heal();
}

#[test]
fn interrupted_join_resumes_where_it_stopped() {
    for new in [false, true] {
        let mut rig = Rig::new(3);
        rig.down(2);
        for region in 0..8 {
            rig.write(region * 256, 1);
        }
        if new {
            rig.replicas[2].lose_files();
        }
        rig.hold(0, Kind::CopyTo);
        rig.up(2);
        rig.run(100);
        for _ in 0..3 {
            rig.let_one_go(0, Kind::CopyTo);
        }
        // Three regions are done. One of them is written while the replica is away.
        for written in [false, true] {
            rig.down(2);
            if written {
                rig.write(0, 2);
            }
            // It is lost again before the remaining regions are known.
            rig.hold(1, Kind::ListRegions);
            rig.up(2);
            rig.run(100);
            rig.down(2);
            rig.heal(1, Kind::ListRegions);
            rig.up(2);
            rig.run(1_000);
        }
        assert_eq!(joins(&rig, 2), [8, 5, 6], "new: {new}");
        rig.must_heal();
        assert_eq!(rig.replicas[2].holds(0), 2);
    }
}

#[test]
fn replica_that_restarted_while_away_is_compared_in_every_dirty_region() {
    // Also when the first attach after the restart got no reply.
    for unanswered in [false, true] {
        let mut rig = Rig::new(3);
        rig.write(300, 7);
        rig.down(2);
        rig.write(600, 7);
        rig.replicas[2].cut_power();
        if unanswered {
            rig.mute(2, Kind::Attach);
            rig.up(2);
            rig.run(100);
            rig.down(2);
            rig.heal(2, Kind::Attach);
        }
        rig.up(2);
        rig.run(5_000);
        assert_eq!(
            (joins(&rig, 2), rig.replicas[2].holds(300)),
            (vec![2], 7),
            "unanswered: {unanswered}"
        );
        rig.must_heal();
    }
}

#[test]
fn replica_restored_from_a_memory_snapshot_is_compared_in_every_dirty_region() {
    let mut rig = Rig::new(3);
    rig.write(300, 7);
    let image = rig.replicas[2].clone();
    rig.write(300, 8);
    rig.replicas[2] = image;
    rig.down(2);
    rig.up(2);
    rig.run(2_000);
    assert_eq!(
        (rig.members(), rig.replicas[2].holds(300)),
        (vec![0, 1, 2], 8)
    );
    rig.must_heal();
}

#[test]
fn replica_lost_during_a_replay_gets_the_writes_it_missed() {
    let mut rig = Rig::new(3);
    rig.write(300, 7);
    rig.hold(2, Kind::Write);
    rig.cut_power(&[0, 1, 2]);
    rig.run(1_000);
    assert!(rig.has_held(2, Kind::Write));
    rig.down(2);
    rig.heal(2, Kind::Write);
    rig.up(2);
    rig.run(5_000);
    assert_eq!(
        (rig.members(), rig.replicas[2].holds(300)),
        (vec![0, 1, 2], 7)
    );
    rig.must_heal();
}

#[test]
fn replica_lost_before_reconciliation_is_compared_wherever_the_others_may_differ() {
    let mut rig = Rig::new(3);
    rig.hold(2, Kind::Write);
    rig.write(300, 7);
    rig.hold(0, Kind::Hashes);
    rig.take_over();
    rig.run(100);
    rig.down(2);
    rig.heal(0, Kind::Hashes);
    rig.heal(2, Kind::Write);
    rig.up(2);
    rig.run(5_000);
    assert_eq!(
        (rig.members(), rig.replicas[2].holds(300)),
        (vec![0, 1, 2], rig.replicas[0].holds(300))
    );
    rig.must_heal();
}

#[test]
fn replica_whose_map_went_bad_before_it_left_is_compared_there() {
    for (slot, again) in [(2, false), (1, true)] {
        let mut rig = Rig::new(3);
        rig.write(300, 7);
        rig.write(600, 7);
        rig.flush();
        rig.replicas[slot].put(300, Block::bad(66));
        rig.replicas[slot].suspect.insert(1);
        rig.down(slot);
        if again {
            // It is lost before it reports the bad page.
            rig.hold(slot, Kind::ListRegions);
            rig.up(slot);
            rig.run(100);
            rig.down(slot);
            rig.heal(slot, Kind::ListRegions);
        }
        rig.up(slot);
        rig.run(2_000);
        assert_eq!(joins(&rig, slot), [1]);
        assert!(rig.replicas[slot].blocks[&300] == Block::good(7));
        rig.must_heal();
    }
}

#[test]
fn replica_lost_during_a_repair_gets_the_block_later() {
    let mut rig = Rig::new(3);
    rig.write(300, 7);
    rig.flush();
    rig.replicas[2].put(300, Block::bad(66));
    rig.hold(0, Kind::CopyTo);
    let scrub = rig.compare(1, true);
    assert!(rig.has_held(0, Kind::CopyTo));
    rig.down(2);
    rig.heal(0, Kind::CopyTo);
    rig.up(2);
    rig.run(5_000);
    assert_eq!(
        (rig.members(), rig.replicas[2].holds(300)),
        (vec![0, 1, 2], 7)
    );
    assert!(rig.ended.contains_key(&scrub));
    rig.must_heal();
}

#[test]
fn recreated_replica_gets_everything() {
    let mut rig = Rig::new(3);
    for region in 0..8 {
        rig.write(region * 256, 1);
    }
    rig.must_heal();
    rig.down(2);
    rig.replicas[2].lose_files();
    rig.must_heal();
    assert_eq!(rig.replicas[2].holds(256), 1);
}

#[test]
fn join_progresses_under_continuous_load() {
    let mut rig = Rig::new(3);
    rig.down(2);
    for slot in 0..2 {
        rig.hold(slot, Kind::Read);
    }
    let read = rig.read(3_000);
    // One write is always in flight, but only the first was not sent to the joining replica.
    rig.hold(0, Kind::Write);
    let first = rig.write(7, 7);
    let second = (rig.up(2), rig.write(300, 7)).1;
    rig.let_one_go(0, Kind::Write);
    rig.run(2_000);
    assert_eq!(
        (rig.is_done(first), rig.is_done(second), rig.got(read)),
        (true, false, None)
    );
    assert_eq!(rig.mirror.status().replicas[2].standing, Standing::InSync);
    rig.must_heal();
}

#[test]
fn slow_regions_shorten_the_pause_before_the_next_one() {
    let mut rig = Rig::new(3);
    rig.down(2);
    for region in 0..5 {
        rig.write(region * 256, 7);
    }
    rig.hold(0, Kind::Hashes);
    rig.up(2);
    let busy = |rig: &mut Rig, ticks: usize| {
        for _ in 0..ticks {
            rig.read(3_000);
            rig.run(TICK_MS);
        }
    };
    busy(&mut rig, 50);
    for region in 1..5 {
        assert!(
            rig.has_held(0, Kind::Hashes),
            "region {region} of the resync"
        );
        busy(&mut rig, 5);
        rig.let_one_go(0, Kind::Hashes);
        assert!(!rig.has_held(0, Kind::Hashes), "the resync pauses briefly");
        busy(&mut rig, 1);
    }
    rig.must_heal();
}

#[test]
fn join_waits_for_a_write_that_the_replica_was_not_sent() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.hold(0, Kind::Write);
    rig.write(7, 7);
    rig.up(2);
    rig.run(1_000);
    assert!(matches!(
        rig.mirror.status().replicas[2].standing,
        Standing::Joining { total: 0, .. }
    ));
    rig.must_heal();
}

#[test]
fn two_replicas_come_back_at_the_same_time() {
    let mut rig = Rig::new(3);
    rig.down(1);
    rig.down(2);
    rig.write(7, 7);
    // One is added while the in-sync replicas list their regions for the other.
    rig.votes = false;
    rig.up(1);
    rig.run(1_000);
    assert_eq!(rig.proposals.len(), 1);
    rig.hold(0, Kind::ListRegions);
    rig.up(2);
    rig.run(100);
    rig.votes = true;
    rig.decide();
    rig.heal(0, Kind::ListRegions);
    rig.run(2_000);
    assert_eq!(rig.members(), [0, 1, 2]);
    rig.must_heal();
}

#[test]
fn an_added_replica_that_has_restarted_is_not_read() {
    let mut rig = Rig::new(3);
    rig.down(0);
    rig.votes = false;
    rig.up(0);
    rig.run(1_000);
    assert_eq!(rig.proposals.len(), 1);
    rig.write(7, 7);
    rig.hold(1, Kind::ListRegions);
    rig.cut_power(&[0]);
    rig.run(1_000);
    rig.votes = true;
    rig.decide();
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(7));
    rig.must_heal();
}

#[test]
fn region_list_from_an_earlier_join_is_ignored() {
    let mut rig = Rig::new(3);
    rig.write(300, 1);
    rig.must_heal();
    rig.down(2);
    rig.hold(0, Kind::ListRegions);
    rig.hold(1, Kind::ListRegions);
    rig.up(2);
    rig.run(100);
    assert!(rig.has_held(0, Kind::ListRegions));
    // The in-sync replicas answer the first listing, taken when nothing was dirty, after a write
    // that the joiner missed.
    rig.down(2);
    rig.write(300, 2);
    rig.up(2);
    rig.run(1_000);
    let clean = |first: RegionIndex, count: u32| {
        let none = vec![0; count.div_ceil(8) as usize];
        Reply::Regions(RegionWindow {
            first,
            count,
            dirty: none.clone().into(),
            suspect: none.clone().into(),
            allocated: none.into(),
        })
    };
    for slot in 0..2 {
        rig.answer(slot, Kind::ListRegions, |_| clean(RegionIndex(0), 16));
    }
    for slot in 0..2 {
        rig.heal(slot, Kind::ListRegions);
    }
    rig.must_heal();

    // A list that was never requested evicts the replica.
    for wrong in [clean(RegionIndex(1), 16), clean(RegionIndex(0), 0)] {
        let mut rig = Rig::new(3);
        rig.down(2);
        rig.hold(0, Kind::ListRegions);
        rig.up(2);
        rig.run(100);
        rig.answer(0, Kind::ListRegions, |_| wrong);
        assert!(rig.was_lost(0, FaultReason::Nonsense));
        rig.must_heal();
    }
}

#[test]
fn failed_copy_is_retried() {
    for code in [Code::ReadFailed, Code::Checksum, Code::PeerRefused] {
        let mut rig = Rig::new(2);
        rig.down(1);
        rig.write(7, 7);
        rig.refuse(0, Kind::CopyTo, code);
        rig.up(1);
        rig.run(5_000);
        assert_eq!(rig.members(), [0]);
        rig.must_heal();
    }
}

#[test]
fn copies_between_disconnected_nodes_go_through_the_gateway() {
    let mut rig = Rig::new(2);
    rig.no_path.extend([(0, 1), (1, 0)]);
    for block in [5, 7, 8, 200] {
        rig.write(block, 1);
    }
    rig.run(100);
    rig.down(1);
    for block in [5, 7, 8] {
        rig.write(block, 2);
    }
    let before = rig.count(0, Kind::Read);
    rig.up(1);
    rig.run(20_000);
    assert_eq!(rig.members(), [0, 1]);
    // Only the differing blocks are copied, in two runs.
    assert_eq!(
        (
            rig.count(0, Kind::Read) - before,
            rig.mirror.status().copied_bytes
        ),
        (2, 3 * 4096)
    );
    assert!(!rig.was_lost(0, FaultReason::Nonsense));
    rig.must_heal();
}

#[test]
fn copy_in_doubt_ends_the_destination_attach_before_any_new_write() {
    let cases = [
        (Some(Code::PeerUnreachable), FaultReason::CopyInDoubt),
        (Some(Code::PeerRefused), FaultReason::CopyRefused),
        // The source's copy is still in transit.
        (Some(Code::Faulted), FaultReason::CopyInDoubt),
        (Some(Code::NotAttached), FaultReason::CopyInDoubt),
        (None, FaultReason::CopyInDoubt),
    ];
    for (refused, why) in cases {
        let mut rig = Rig::new(3);
        rig.down(2);
        rig.write(7, 7);
        match refused {
            Some(code) => rig.refuse(0, Kind::CopyTo, code),
            None => rig.hold(0, Kind::CopyTo),
        }
        rig.up(2);
        rig.run(100);
        if refused.is_none() {
            assert!(rig.has_held(0, Kind::CopyTo));
            rig.down(0);
        }
        assert!(rig.was_lost(2, why), "{refused:?}");
        rig.must_heal();
    }
}

#[test]
fn a_source_is_not_blamed_for_a_destination_that_was_lost() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(7, 7);
    rig.hold(0, Kind::CopyTo);
    rig.up(2);
    rig.run(100);
    rig.down(2);
    rig.run(20_000);
    assert!(!rig.was_lost(0, FaultReason::TimedOut));
}

#[test]
fn writes_wait_for_a_copy_through_the_gateway() {
    let mut rig = relaying();
    rig.hold(2, Kind::Write);
    rig.heal(0, Kind::Read);
    assert!(rig.has_held(2, Kind::Write));
    let read = rig.read(7);
    let write = rig.write(7, 3);
    rig.run(1_000);
    assert_eq!((rig.got(read), rig.is_done(write)), (None, false));
    rig.must_heal();
}

/// Replica 2 is slow and about to enter the set. It has not completed one write that was
/// acknowledged without it, nor the returned write, which is not acknowledged yet.
fn about_to_enter() -> (Rig, u64) {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(7, 7);
    rig.hold(0, Kind::Hashes);
    rig.up(2);
    rig.run(100);
    rig.hold(2, Kind::Write);
    let write = rig.write(600, 5);
    assert!(rig.is_done(write));
    rig.heal(0, Kind::Hashes);
    rig.run(2_000);
    assert_eq!(rig.members(), [0, 1]);
    let write = rig.write(601, 6);
    assert!(!rig.is_done(write), "it counts from here on");
    (rig, write)
}

#[test]
fn replica_enters_the_set_once_it_has_the_writes_acknowledged_without_it() {
    let (mut rig, _) = about_to_enter();
    rig.heal(2, Kind::Write);
    rig.run(100);
    assert_eq!(rig.members(), [0, 1, 2]);
    rig.must_heal();
}

#[test]
fn replica_enters_the_set_with_later_writes_still_in_flight() {
    let (mut rig, newer) = about_to_enter();
    rig.let_one_go(2, Kind::Write);
    rig.run(100);
    assert_eq!((rig.members(), rig.is_done(newer)), (vec![0, 1, 2], false));
    rig.must_heal();
    assert!(rig.is_done(newer));
}

#[test]
fn write_lost_with_a_connection_does_not_count_as_sent() {
    let mut rig = Rig::new(3);
    for slot in 0..3 {
        rig.hold(slot, Kind::Write);
    }
    let write = rig.write(300, 7);
    rig.down(2);
    rig.heal(2, Kind::Write);
    rig.up(2);
    rig.run(1_000);
    assert_eq!(rig.members(), [0, 1]);
    for slot in 0..2 {
        rig.heal(slot, Kind::Write);
    }
    assert!(rig.is_done(write));
    rig.must_heal();
}

#[test]
fn replica_that_keeps_refusing_is_retried_with_backoff() {
    let mut rig = Rig::new(3);
    rig.refuse(2, Kind::Attach, Code::NoSpace);
    rig.down(2);
    rig.up(2);
    rig.run(60_000);
    assert!(
        (3..12).contains(&(rig.count(2, Kind::Attach) - 1)),
        "{}",
        rig.count(2, Kind::Attach)
    );
    rig.must_heal();
}

#[test]
fn backoff_ends_when_writes_wait_for_the_replica() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.refuse(2, Kind::Attach, Code::NoSpace);
    rig.down(2);
    rig.up(2);
    rig.run(100_000);
    rig.heal(2, Kind::Attach);
    rig.down(1);
    let write = rig.write(5, 1);
    rig.run(6_000);
    assert!(rig.is_done(write), "{:?}", rig.mirror.status());
    rig.must_heal();
}

/// Starts copying three runs of blocks from replica 0 to replica 2 through the gateway.
fn relaying() -> Rig {
    let mut rig = Rig::new(3);
    rig.no_path.insert((0, 2));
    rig.down(2);
    for block in [5, 7, 9] {
        rig.write(block, 2);
    }
    rig.flush();
    rig.up(2);
    // The nodes find that they cannot reach each other, and the join restarts.
    rig.hold(0, Kind::Read);
    rig.run(5_000);
    rig
}

#[test]
fn source_lost_between_two_relayed_copies_is_not_used_again() {
    for back in [false, true] {
        let mut rig = relaying();
        rig.hold(2, Kind::Write);
        rig.let_one_go(0, Kind::Read);
        // It has lost the block that the next copy would read.
        rig.replicas[0].disk.insert(7, Block::good(1));
        rig.replicas[0].cut_power();
        rig.down(0);
        // Its own join stalls early.
        rig.hold(0, Kind::ListRegions);
        if back {
            rig.up(0);
        }
        rig.heal(0, Kind::Read);
        rig.heal(2, Kind::Write);
        rig.run(5_000);
        assert_eq!(
            (rig.members(), rig.replicas[2].holds(7)),
            (vec![1, 2], 2),
            "back: {back}"
        );
        rig.must_heal();
    }
}

#[test]
fn source_lost_during_the_last_relayed_copy_has_not_delivered_it() {
    let mut rig = relaying();
    for _ in 0..2 {
        rig.let_one_go(0, Kind::Read);
    }
    rig.down(0);
    rig.run(5_000);
    assert_eq!((rig.members(), rig.replicas[2].holds(9)), (vec![1, 2], 2));
    rig.must_heal();
}

#[test]
fn relayed_copy_for_a_lost_replica_is_dropped() {
    let mut rig = relaying();
    rig.down(2);
    rig.heal(0, Kind::Read);
    rig.must_heal();
}

#[test]
fn any_unexpected_reply_from_a_source_counts_as_a_failed_copy() {
    for damaged in [false, true] {
        let mut rig = relaying();
        for _ in 0..2 {
            rig.let_one_go(0, Kind::Read);
        }
        rig.hold(0, Kind::Attach);
        rig.answer(0, Kind::Read, |request| match request {
            Request::Read { block, .. } if damaged => Reply::Read {
                block: *block,
                sums: vec![0],
                data: filled(1),
            },
            _ => Reply::Failed {
                kind: Kind::Read,
                code: Code::Invalid,
                block: 0,
            },
        });
        rig.run(5_000);
        assert_eq!(
            (rig.members(), rig.replicas[2].holds(9)),
            (vec![1, 2], 2),
            "damaged: {damaged}"
        );
        rig.must_heal();
    }
}

#[test]
fn requests_to_a_joining_replica_are_dropped_when_the_mirror_reopens() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(300, 7);
    rig.hold(2, Kind::Hashes);
    rig.up(2);
    rig.run(100);
    for slot in 0..2 {
        rig.down(slot);
    }
    rig.heal(2, Kind::Hashes);
    for slot in 0..2 {
        rig.up(slot);
    }
    rig.run(60_000);
    assert!(!rig.was_lost(2, FaultReason::TimedOut));
    rig.must_heal();
}

// ---- blocks with no good copy on an in-sync replica ----

#[test]
fn block_bad_on_the_last_in_sync_replica_is_marked_bad_on_the_joiner_and_does_not_block_it() {
    let mut rig = Rig::new(2);
    rig.write(7, 1);
    rig.write(8, 1);
    rig.down(1);
    rig.write(7, 2);
    rig.write(8, 2);
    rig.replicas[0].blocks.insert(7, Block::bad(2));
    rig.up(1);
    rig.run(15_000);
    assert_eq!(rig.members(), [0], "it may be readable again");
    rig.run(25_000);
    assert_eq!(rig.members(), [0, 1]);
    let old = &rig.replicas[1].blocks[&7];
    let new = &rig.replicas[0].blocks[&7];
    assert!(old.bad && old.marked_bad && new.bad && !new.marked_bad);
    assert_eq!(rig.replicas[1].holds(8), 2);
    // An unreadable block may become readable again, and is then repaired without a read.
    rig.replicas[0].blocks.insert(7, Block::good(2));
    rig.run(70_000);
    assert_eq!(rig.replicas[1].blocks[&7], Block::good(2));
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn no_block_is_marked_bad_without_an_in_sync_replica() {
    // Replica 0 is in sync, 1 is being added and 2 is joining. Then 0 is lost.
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.write(300, 7);
    rig.down(1);
    rig.down(2);
    rig.write(7, 8);
    rig.write(300, 8);
    rig.votes = false;
    rig.up(1);
    rig.run(2_000);
    assert_eq!(rig.proposals.len(), 1);
    rig.hold(2, Kind::Hashes);
    rig.up(2);
    rig.run(100);
    rig.down(0);
    rig.heal(2, Kind::Hashes);
    rig.run(60_000);
    assert!((1..3).all(|slot| rig.count(slot, Kind::Distrust) == 0));
    // The addition is decided, and 2 enters before 0 is back.
    rig.votes = true;
    rig.decide();
    rig.run(10_000);
    assert_eq!(
        (
            rig.members(),
            rig.replicas[2].holds(7),
            rig.replicas[2].holds(300)
        ),
        (vec![1, 2], 8, 8)
    );
    rig.must_heal();
}

#[test]
fn replica_cannot_join_on_its_own_dirty_list_alone() {
    // Replica 0 is in sync, 1 is being added and 2 is listing its regions. Then 0 is lost.
    let mut rig = Rig::new(3);
    rig.down(1);
    rig.down(2);
    rig.write(300, 8);
    rig.votes = false;
    rig.up(1);
    rig.run(2_000);
    assert_eq!(rig.proposals.len(), 1);
    rig.hold(2, Kind::ListRegions);
    rig.up(2);
    rig.run(100);
    rig.down(0);
    rig.heal(2, Kind::ListRegions);
    rig.run(5_000);
    rig.votes = true;
    rig.decide();
    rig.run(10_000);
    assert_eq!((rig.members(), rig.replicas[2].holds(300)), (vec![1, 2], 8));
}

#[test]
fn replica_busy_with_an_older_flush_joins_without_further_writes() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(300, 7);
    rig.hold(0, Kind::Hashes);
    rig.up(2);
    rig.run(100);
    rig.hold(2, Kind::Flush);
    let flush = rig.flush();
    assert!(rig.is_done(flush));
    rig.heal(0, Kind::Hashes);
    rig.run(1_000);
    rig.heal(2, Kind::Flush);
    rig.run(10_000);
    assert_eq!(rig.members(), [0, 1, 2]);
}

#[test]
fn a_joining_replica_with_a_slow_disk_is_sent_one_flush_at_a_time() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(7, 7);
    rig.hold(2, Kind::Flush);
    rig.up(2);
    rig.run(1_000);
    assert!(rig.has_held(2, Kind::Flush));
    let before = rig.count(2, Kind::Flush);
    for _ in 0..10 {
        let flush = rig.flush();
        assert!(rig.is_done(flush));
    }
    assert_eq!(rig.count(2, Kind::Flush), before);
    rig.must_heal();
}

#[test]
fn map_page_found_bad_at_the_end_of_a_resync_is_repaired_before_the_replica_enters() {
    let mut rig = Rig::new(2);
    rig.write(300, 1);
    rig.must_heal();
    rig.down(1);
    rig.write(7, 7);
    rig.hold(1, Kind::Flush);
    rig.up(1);
    rig.run(1_000);
    assert!(rig.has_held(1, Kind::Flush));
    rig.replicas[1].find_bad(1);
    rig.hold(0, Kind::CopyTo);
    rig.heal(1, Kind::Flush);
    rig.run(1_000);
    assert_eq!(rig.members(), [0]);
    rig.must_heal();
}

#[test]
fn relayed_read_of_the_wrong_blocks_does_not_count_as_the_copy() {
    for (block, count) in [(5, 1), (9, 0)] {
        let mut rig = relaying();
        for _ in 0..2 {
            rig.let_one_go(0, Kind::Read);
        }
        rig.hold(0, Kind::Attach);
        rig.answer(0, Kind::Read, |_| Reply::Read {
            block: BlockIndex(block),
            sums: vec![block_sum(&filled(2)); count],
            data: filled(2).repeat(count).into(),
        });
        rig.run(5_000);
        assert_eq!(
            (rig.members(), rig.replicas[2].holds(9)),
            (vec![1, 2], 2),
            "{count} from {block}"
        );
        rig.must_heal();
    }
}

#[test]
fn resynchronised_block_is_kept_when_it_corrupts_on_the_last_in_sync_replica() {
    let mut rig = Rig::new(2);
    rig.down(1);
    for region in 0..8 {
        rig.write(region * 256 + 7, 7);
    }
    rig.hold(0, Kind::Hashes);
    rig.up(1);
    rig.run(100);
    // The resync does not reach the last regions.
    rig.step(Input::LimitResync(Some(1)));
    rig.heal(0, Kind::Hashes);
    assert_eq!((rig.replicas[1].holds(7), rig.members()), (7, vec![0]));
    // The bytes differ, so only the earlier resync shows that the joiner's copy is current.
    rig.replicas[0].blocks.insert(7, Block::bad(66));
    for _ in 0..20 {
        rig.read(7);
        rig.run(3_000);
    }
    assert!(rig.replicas[1].blocks[&7] == Block::good(7));
    rig.step(Input::LimitResync(None));
    rig.must_heal();
}

#[test]
fn contents_from_before_a_write_in_flight_at_disconnect_are_not_the_last_good_copy() {
    let mut rig = Rig::new(2);
    rig.write(7, 1);
    rig.must_heal();
    rig.hold(1, Kind::Write);
    let write = rig.write(7, 2);
    rig.down(1);
    assert!(rig.is_done(write));
    rig.heal(1, Kind::Write);
    rig.must_not_go_back();
}

#[test]
fn block_becomes_readable_when_the_joining_replica_that_held_its_lock_is_lost() {
    let mut rig = Rig::new(2);
    rig.down(1);
    // Its join stalls early.
    rig.hold(0, Kind::ListRegions);
    rig.hold(1, Kind::Write);
    rig.up(1);
    let write = rig.write(7, 7);
    assert!(rig.is_done(write) && rig.has_held(1, Kind::Write));
    rig.down(1);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(7));
    rig.must_heal();
}

#[test]
fn replica_that_answered_out_of_order_and_was_restored_from_a_memory_snapshot_is_resynchronised() {
    let mut rig = Rig::new(3);
    rig.hold(2, Kind::Write);
    rig.write(300, 7);
    rig.write(600, 7);
    // The snapshot was taken when it had received only the first write.
    let first = rig.held[0].clone();
    let mut image = rig.replicas[2].clone();
    image.answer(first.attach, &first.request);
    image.asked = first.tag;
    // The first one is answered last.
    rig.let_go(2, |request| {
        matches!(
            request,
            Request::Write {
                block: BlockIndex(600),
                ..
            }
        )
    });
    rig.let_go(2, |request| {
        matches!(
            request,
            Request::Write {
                block: BlockIndex(300),
                ..
            }
        )
    });
    rig.replicas[2] = image;
    rig.down(2);
    rig.heal(2, Kind::Write);
    rig.up(2);
    rig.run(2_000);
    assert_eq!(
        (rig.members(), rig.replicas[2].holds(600)),
        (vec![0, 1, 2], 7)
    );
    rig.must_heal();
}

#[test]
fn copies_go_to_the_new_address_of_a_moved_node() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(7, 7);
    rig.step(Input::Moved {
        slot: 2,
        addr: "elsewhere:1".into(),
    });
    rig.up(2);
    rig.run(2_000);
    let copies = rig.log.iter().filter_map(|frame| match &frame.request {
        Request::CopyTo { target, .. } => Some(target.addr.as_str()),
        _ => None,
    });
    assert_eq!(copies.collect::<Vec<_>>(), ["elsewhere:1"]);
    rig.must_heal();
}

#[test]
fn joining_replica_that_refused_an_acknowledged_write_gets_it_later() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(300, 7);
    rig.hold(0, Kind::Hashes);
    rig.up(2);
    rig.run(100);
    rig.hold(2, Kind::Write);
    let write = rig.write(7, 7);
    // It answers a newer request first, which shows that its process has lost nothing.
    let flush = rig.flush();
    assert!(rig.is_done(write) && rig.is_done(flush));
    rig.answer(2, Kind::Write, |_| Reply::Failed {
        kind: Kind::Write,
        code: Code::NoSpace,
        block: 0,
    });
    assert!(rig.was_lost(2, FaultReason::Refused(Code::NoSpace)));
    rig.heal(2, Kind::Write);
    rig.heal(0, Kind::Hashes);
    rig.run(5_000);
    assert_eq!(
        (rig.members(), rig.replicas[2].holds(7)),
        (vec![0, 1, 2], 7)
    );
    rig.must_heal();
}

#[test]
fn source_stays_in_sync_although_a_block_corrupted_before_it_was_relayed() {
    let mut rig = relaying();
    for _ in 0..2 {
        rig.let_one_go(0, Kind::Read);
    }
    rig.replicas[0].blocks.insert(9, Block::bad(2));
    rig.heal(0, Kind::Read);
    assert!(!rig.was_lost(0, FaultReason::Refused(Code::Checksum)));
    rig.run(5_000);
    assert_eq!(
        (rig.members(), rig.replicas[2].holds(9)),
        (vec![0, 1, 2], 2)
    );
    rig.must_heal();
}

#[test]
fn replica_restored_from_a_memory_snapshot_before_its_join_is_resynchronised() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(600, 7);
    rig.hold(0, Kind::ListRegions);
    rig.up(2);
    rig.run(100);
    assert!(rig.has_held(0, Kind::ListRegions));
    let image = rig.replicas[2].clone();
    let write = rig.write(300, 7);
    assert!(rig.is_done(write));
    rig.replicas[2] = image;
    rig.down(2);
    rig.heal(0, Kind::ListRegions);
    rig.up(2);
    rig.run(2_000);
    assert_eq!(
        (rig.members(), rig.replicas[2].holds(300)),
        (vec![0, 1, 2], 7)
    );
    rig.must_heal();
}

#[test]
fn replica_whose_writes_time_out_is_retried_with_backoff() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.hold(2, Kind::Write);
    rig.up(2);
    for block in 0..1_000 {
        rig.write(block, 7);
        rig.run(100);
    }
    assert!(rig.was_lost(2, FaultReason::TimedOut));
    // About six attaches. Without backoff there would be twelve.
    let attaches = rig.count(2, Kind::Attach) - 1;
    assert!((3..9).contains(&attaches), "{attaches} attaches in 100 s");
    rig.must_heal();
}

#[test]
fn backoff_never_exceeds_a_minute() {
    let mut rig = Rig::new(3);
    rig.refuse(2, Kind::Attach, Code::NoSpace);
    rig.down(2);
    rig.up(2);
    rig.run(600_000);
    assert_eq!(rig.members(), [0, 1]);
    rig.must_heal();
}

#[test]
fn resync_that_blocks_writes_does_not_yield_to_reads() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.down(2);
    for region in 0..16 {
        rig.write(region * 256, 7);
    }
    rig.down(1);
    let write = rig.write(9, 9);
    assert!(!rig.is_done(write));
    rig.up(2);
    for _ in 0..5 {
        rig.read(3_000);
        rig.run(TICK_MS);
    }
    assert!(rig.is_done(write), "{:?}", rig.mirror.status());
    rig.must_heal();
}

#[test]
fn resync_that_blocks_writes_ignores_the_limit() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.down(2);
    for region in 0..4 {
        rig.write(region * 256, 7);
    }
    rig.step(Input::LimitResync(Some(1)));
    rig.down(1);
    let write = rig.write(9, 9);
    assert!(!rig.is_done(write));
    rig.up(2);
    rig.run(2_000);
    assert!(rig.is_done(write), "{:?}", rig.mirror.status());
    rig.step(Input::LimitResync(None));
    rig.must_heal();
}

#[test]
fn waiting_turn_releases_only_its_idle_disks() {
    let mut rig = Rig::before(3, 4096);
    for slot in 0..3 {
        rig.replicas[slot].grants_turns = true;
        rig.hold(slot, Kind::Turn);
        rig.hold(slot, Kind::EndTurn);
    }
    rig.open();
    rig.compare(1, false);
    rig.answer(0, Kind::Turn, |_| Reply::Turn { slice_ms: 20 });
    rig.answer(1, Kind::Turn, |_| Reply::Turn { slice_ms: 2 });
    assert_eq!(rig.count(0, Kind::EndTurn), 0);
    rig.run(100);
    assert_eq!(
        [0, 1, 2].map(|slot| rig.count(slot, Kind::EndTurn)),
        [1, 0, 0]
    );
}

#[test]
fn join_completes_under_continuous_comparisons_and_requests() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(7, 7);
    rig.hold(0, Kind::Hashes);
    rig.compare(1, false);
    rig.up(2);
    for i in 0..200 {
        rig.read(3_000);
        // The next comparison begins before the last one ends.
        rig.compare(2 + i % 8, false);
        rig.let_one_go(0, Kind::Hashes);
        assert!(rig.has_held(0, Kind::Hashes));
    }
    assert_eq!(rig.members(), [0, 1, 2]);
    rig.must_heal();
}

#[test]
fn read_in_flight_at_disconnect_does_not_count_as_a_missed_write() {
    let mut rig = Rig::new(2);
    rig.write(7, 7);
    rig.hold(0, Kind::Read);
    let read = rig.read(7);
    rig.down(1);
    rig.heal(0, Kind::Read);
    assert_eq!(rig.got(read), Some(7));
    rig.replicas[0].blocks.insert(7, Block::bad(66));
    rig.up(1);
    rig.run(60_000);
    let read = rig.read(7);
    rig.run(100);
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn the_extents_that_an_older_node_held_are_compared_as_dirty_regions() {
    let mut rig = Rig::before(3, 100 * 256);
    rig.open();
    for region in 0..100 {
        rig.write(region * 256, 1);
    }
    rig.must_heal();
    rig.write(7, 2);
    rig.replicas[2].dirty = (0..100).map(|region| (region, FlushNo(0))).collect();
    rig.replicas[2].cut_power();
    rig.down(2);
    rig.write(300, 3);
    rig.must_heal();
    assert_eq!(joins(&rig, 2), [100]);
}
