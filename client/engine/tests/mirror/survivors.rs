//! After an outage, the mirror goes on with the members that answer. All waiting happens while it
//! opens, and a member that was left out returns only by joining (R8).

use client_engine::mirror::{Input, OpOutcome};
use proto_base::id::BlockIndex;
use proto_cluster::cluster::Outlook;
use proto_frame::frame::{Code, Kind};

use super::outages::{
    LONE_WAIT_MS, SURVIVORS_WAIT_MS, blackout, first_back, flush_dropped_by, left_out, orphan,
    take_over_slowly, waiting_for,
};
use super::replica::{Block, Replica};
use super::rig::{Rig, replica_id};

fn outlook(rig: &Rig) -> Option<Outlook> {
    rig.mirror.status().replica_wait.map(|wait| wait.outlook)
}

/// Checks that the mirror serves nothing and keeps its set for `ms`, and then reads block 7 as 1.
fn must_wait(rig: &mut Rig, ms: u64) {
    let members = rig.members();
    let dirty = rig.read(7);
    let clean = rig.read(3_000);
    let write = rig.write(600, 6);
    rig.run(ms - 100);
    assert_eq!((rig.got(dirty), rig.got(clean)), (None, None));
    assert_eq!((rig.is_done(write), rig.members()), (false, members));
    rig.run(200);
    assert_eq!((rig.got(dirty), rig.got(clean)), (Some(1), Some(0)));
    assert!(rig.is_done(write));
}

#[test]
fn two_survivors_go_on_after_five_seconds() {
    for away in 0..3 {
        let mut rig = orphan(Rig::with_stamps(3), away);
        let ms = SURVIVORS_WAIT_MS;
        assert_eq!(outlook(&rig), Some(Outlook::Timer { ms }));
        must_wait(&mut rig, ms);
        assert_eq!((rig.members().len(), rig.power_ons), (2, 1));
        assert_eq!(outlook(&rig), None);
        rig.must_heal();
        assert_eq!(rig.replicas[away].holds(7), 1, "it must not undo the read");
    }
}

#[test]
fn two_survivors_without_stamps_wait_for_two_minutes() {
    let mut rig = orphan(Rig::new(3), 2);
    must_wait(&mut rig, LONE_WAIT_MS);
    assert_eq!((rig.members(), rig.power_ons), (vec![0, 1], 1));
}

#[test]
fn lone_survivor_waits_for_two_minutes() {
    for (replicas, write_cache) in [(2, true), (3, true), (3, false)] {
        let mut rig = Rig::with_stamps(replicas);
        rig.take_over_with(|config| config.write_cache = write_cache);
        rig.write(7, 1);
        rig.flush();
        blackout(&mut rig, &[0]);
        let ms = LONE_WAIT_MS;
        assert_eq!(outlook(&rig), Some(Outlook::Timer { ms }));
        let waits = rig.mirror.status().waits.expect("the mirror waits");
        assert!(waits.contains(&replica_id(1).to_string()), "{waits}");
        must_wait(&mut rig, ms);
        assert_eq!(rig.members(), [0]);
        rig.must_heal();
    }
}

#[test]
fn lone_survivor_goes_on_as_soon_as_a_second_one_answers() {
    let mut rig = Rig::with_stamps(3);
    rig.write(7, 1);
    flush_dropped_by(&mut rig, 0, 7, 2);
    blackout(&mut rig, &[0]);
    let read = rig.read(7);
    rig.run(60_000);
    assert_eq!(rig.got(read), None);
    rig.up(2);
    assert_eq!((rig.got(read), rig.members()), (Some(2), vec![0, 2]));
    rig.must_heal();
}

#[test]
fn lone_survivor_never_goes_on_below_min_in_sync() {
    for outage in [Replica::cut_power, Replica::stop_cleanly] {
        let mut rig = Rig::with_stamps(3);
        rig.write(7, 1);
        rig.flush();
        rig.replicas.iter_mut().for_each(outage);
        rig.lose_silently(1);
        rig.lose_silently(2);
        rig.take_over_with(|config| config.min_in_sync = 2);
        assert_eq!(rig.read_within(7, 2 * LONE_WAIT_MS), None);
        assert_eq!(outlook(&rig), Some(Outlook::SecondReplica));
        assert_eq!(rig.members(), [0, 1, 2]);
        rig.up(1);
        assert_eq!(rig.read_within(7, 100), Some(1));
    }
}

#[test]
fn lone_member_that_stopped_cleanly_goes_on_at_once() {
    let mut rig = Rig::with_stamps(3);
    rig.write(7, 7);
    rig.replicas[0].stop_cleanly();
    rig.lose_silently(1);
    rig.lose_silently(2);
    rig.take_over();
    assert_eq!(rig.read_within(7, 100), Some(7));
    assert_eq!((rig.members(), rig.power_ons), (vec![0], 0));
}

#[test]
fn member_that_lost_power_repairs_one_that_stopped_cleanly_in_every_layout() {
    for mut rig in [Rig::new(2), Rig::with_stamps(2)] {
        rig.write(7, 1);
        rig.write(8, 1);
        rig.flush();
        rig.replicas[0].stop_cleanly();
        rig.replicas[0].put(7, Block::bad(2));
        rig.replicas[0].put(8, Block::unreadable(1));
        rig.replicas[1].cut_power();
        rig.take_over();
        assert_eq!([7, 8].map(|it| rig.read_within(it, 100)), [Some(1); 2]);
        assert_eq!((rig.members(), rig.power_ons), (vec![0, 1], 1));
        rig.must_heal();
        assert_eq!([7, 8].map(|it| rig.replicas[0].holds(it)), [1; 2]);
    }
}

#[test]
fn member_that_stopped_cleanly_wins_a_tie_against_one_that_lost_power() {
    for (stopped, cut) in [(0, 1), (1, 0)] {
        let mut rig = Rig::new(3);
        rig.write(7, 1);
        flush_dropped_by(&mut rig, cut, 7, 2);
        rig.replicas[stopped].stop_cleanly();
        rig.replicas[cut].cut_power();
        rig.lose_silently(2);
        rig.take_over();
        assert_eq!(rig.read_within(7, LONE_WAIT_MS), Some(2));
        assert_eq!((rig.members(), rig.replicas[cut].holds(7)), (vec![0, 1], 2));
    }
}

#[test]
fn running_member_with_a_bad_map_page_goes_on_at_once() {
    let mut rig = Rig::with_stamps(2);
    rig.write(300, 1);
    rig.replicas[0].find_bad(0);
    rig.lose_silently(1);
    rig.take_over();
    assert_eq!(
        (rig.read_within(300, 100), rig.members()),
        (Some(1), vec![0])
    );
}

#[test]
fn clean_stop_under_an_older_set_does_not_shorten_the_wait() {
    let mut rig = Rig::with_stamps(2);
    rig.write(7, 1);
    rig.replicas[0].stop_cleanly();
    let backup = rig.replicas[0].clone();
    rig.down(0);
    rig.must_heal();
    rig.write(7, 2);
    rig.flush();
    rig.replicas[0] = backup;
    rig.replicas[1].cut_power();
    rig.lose_silently(1);
    rig.take_over();
    assert_eq!(rig.read_within(7, LONE_WAIT_MS - 1_000), None);
    rig.up(1);
    assert_eq!(rig.read_within(7, 100), Some(2));
}

#[test]
fn recreated_member_does_not_count_as_a_second_survivor() {
    let mut rig = Rig::with_stamps(3);
    rig.write(7, 1);
    rig.flush();
    rig.replicas[1].lose_files();
    blackout(&mut rig, &[0, 1]);
    must_wait(&mut rig, LONE_WAIT_MS);
}

#[test]
fn wait_begins_with_the_first_usable_member() {
    let mut rig = Rig::with_stamps(3);
    rig.write(7, 1);
    flush_dropped_by(&mut rig, 0, 7, 2);
    rig.replicas[2].lose_files();
    blackout(&mut rig, &[2]);
    rig.run(LONE_WAIT_MS + 5_000);
    rig.up(0);
    let read = rig.read(7);
    rig.run(2_000);
    rig.up(1);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn replica_outside_the_set_never_goes_on_by_itself() {
    for outage in [Replica::cut_power, Replica::stop_cleanly] {
        let mut rig = Rig::with_stamps(2);
        rig.write(7, 1);
        rig.flush();
        outage(&mut rig.replicas[0]);
        rig.down(0);
        rig.write(7, 2);
        rig.replicas[1].cut_power();
        rig.lose_silently(1);
        rig.find(0);
        rig.take_over();
        assert_eq!(rig.read_within(7, 2 * LONE_WAIT_MS), None);
        let replicas = vec![replica_id(0)];
        assert_eq!(outlook(&rig), Some(Outlook::Fallback { replicas }));
        rig.up(1);
        assert_eq!(rig.read_within(7, 100), Some(2));
        rig.must_heal();
    }
}

// ---- a member returns during the wait ----

#[test]
fn member_that_returns_during_the_wait_supplies_the_unflushed_writes() {
    for away in 0..3 {
        let mut rig = waiting_for(away);
        let read = rig.read(7);
        // Its region list may show that it has lost data too.
        rig.hold(away, Kind::ListRegions);
        rig.up(away);
        rig.run(1_000);
        assert_eq!(rig.got(read), None);
        rig.heal(away, Kind::ListRegions);
        assert_eq!((rig.got(read), rig.power_ons), (Some(2), 0), "away: {away}");
        rig.must_heal();
        assert_eq!(rig.replicas[0].holds(300), 2);
    }
}

#[test]
fn lone_survivor_does_not_overwrite_a_member_that_kept_running() {
    let mut rig = first_back();
    let read = rig.read(7);
    rig.compare(0, true);
    rig.run(10_000);
    assert_eq!(rig.got(read), None);
    rig.up(1);
    rig.run(100);
    assert_eq!((rig.got(read), rig.power_ons), (Some(2), 0));
    rig.must_heal();
}

#[test]
fn next_session_waits_too_and_needs_no_operator() {
    for restarted in [false, true] {
        let mut rig = first_back();
        rig.run(10_000);
        if restarted {
            rig.replicas[0].cut_power();
        }
        rig.take_over();
        assert_eq!(rig.read_within(7, 10_000), None, "restarted: {restarted}");
        rig.up(2);
        assert_eq!(rig.read_within(7, 100), Some(2), "restarted: {restarted}");
        rig.must_heal();
    }
}

#[test]
fn each_further_power_cut_only_restarts_the_wait() {
    let mut rig = Rig::with_stamps(2);
    rig.write(7, 1);
    rig.flush();
    for _ in 0..3 {
        blackout(&mut rig, &[0]);
        rig.run(LONE_WAIT_MS / 2);
    }
    rig.cut_power(&[0]);
    must_wait(&mut rig, LONE_WAIT_MS);
    rig.must_heal();
}

#[test]
fn member_that_reconnects_during_the_wait_is_not_skipped() {
    let mut rig = waiting_for(0);
    rig.hold(0, Kind::ListRegions);
    rig.up(0);
    rig.run(100);
    rig.down(0);
    rig.run(100);
    rig.up(0);
    rig.heal(0, Kind::ListRegions);
    assert_eq!(rig.read_within(7, 5_000), Some(2));
    rig.must_heal();
}

#[test]
fn session_that_outlives_a_second_power_cut_takes_the_late_members_data() {
    let mut rig = waiting_for(2);
    for _ in 0..2 {
        rig.cut_power(&[0, 1]);
        rig.run(10_000);
    }
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), None);
    rig.up(2);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn recreated_member_that_ends_the_wait_is_not_a_repair_source() {
    let mut rig = waiting_for(0);
    rig.replicas[0].lose_files();
    rig.up(0);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(1));
    rig.must_heal();
}

#[test]
fn unreadable_block_is_not_repaired_from_a_late_member_that_lost_it() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    rig.write(7, 2);
    rig.lose_silently(2);
    rig.replicas[2].cut_power();
    for replica in &mut rig.replicas[..2] {
        replica.kill();
    }
    rig.take_over();
    rig.run(10_000);
    for replica in &mut rig.replicas[..2] {
        replica.blocks.insert(
            7,
            Block {
                marked_bad: true,
                ..Block::bad(2)
            },
        );
    }
    rig.up(2);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(
        (&rig.ended[&read], rig.power_ons),
        (
            &OpOutcome::Medium {
                block: BlockIndex(7)
            },
            0
        )
    );
}

#[test]
fn second_survivor_without_stamps_does_not_end_the_wait() {
    let mut rig = waiting_for(2);
    rig.lose_silently(1);
    rig.take_over();
    let read = rig.read(7);
    rig.run(10_000);
    rig.up(1);
    rig.run(10_000);
    assert_eq!(rig.got(read), None);
    rig.up(2);
    rig.run(2_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn late_member_that_lost_only_checksums_still_has_the_last_write() {
    let mut rig = waiting_for(2);
    // It has not restarted, and finds a bad map page.
    rig.replicas[2].put(7, Block::bad(2));
    rig.replicas[2].suspect.insert(0);
    rig.up(2);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn replicas_that_boot_late_after_a_power_cut_repair_corruption_on_the_first() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.flush();
    for replica in &mut rig.replicas[..3] {
        replica.cut_power();
    }
    rig.replicas[0].put(7, Block::bad(66));
    for slot in 1..3 {
        rig.lose_silently(slot);
    }
    rig.take_over();
    rig.run(10_000);
    for slot in 1..3 {
        rig.up(slot);
    }
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn only_holder_of_a_write_is_not_overwritten_when_another_replica_is_lost_again() {
    let mut rig = first_back();
    rig.run(10_000);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.hold(1, Kind::Attach);
    for slot in 1..3 {
        rig.up(slot);
    }
    rig.heal(1, Kind::Attach);
    rig.run(100);
    assert!(rig.has_held(2, Kind::Hashes));
    rig.down(1);
    rig.replicas[1].cut_power();
    for slot in [0, 2] {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(5_000);
    rig.up(1);
    rig.must_heal();
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn backoff_ends_while_the_mirror_waits_for_the_replica() {
    let mut rig = waiting_for(2);
    rig.refuse(2, Kind::Attach, Code::NoSpace);
    rig.up(2);
    rig.run(100_000);
    rig.heal(2, Kind::Attach);
    let read = rig.read(7);
    rig.run(6_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

// ---- a survivor leaves again ----

/// Replicas 0 and 1 have gone on, and have not compared any region. Only replica 1 has the flushed 2
/// in block 7. Raft has committed their set if it `votes`.
fn uncompared(votes: bool) -> Rig {
    let mut rig = Rig::with_stamps(3);
    rig.write(7, 1);
    flush_dropped_by(&mut rig, 0, 7, 2);
    rig.hold(1, Kind::Hashes);
    rig.votes = votes;
    blackout(&mut rig, &[0, 1]);
    rig.run(SURVIVORS_WAIT_MS + 100);
    assert!(rig.mirror.is_serving() && rig.has_held(1, Kind::Hashes));
    rig
}

#[test]
fn mirror_reopens_when_its_second_survivor_leaves_before_reconciliation() {
    for is_committed in [false, true] {
        let mut rig = uncompared(is_committed);
        let read = rig.read(7);
        rig.down(1);
        rig.heal(1, Kind::Hashes);
        rig.votes = true;
        rig.decide();
        rig.run(60_000);
        // The eviction of the absent replica is withdrawn, if it was in doubt.
        let members = if is_committed { 2 } else { 3 };
        assert_eq!((rig.got(read), rig.members().len()), (None, members));
        rig.up(1);
        rig.run(3_000);
        assert_eq!(rig.got(read), Some(2), "committed: {is_committed}");
        rig.must_heal();
    }
}

#[test]
fn mirror_reopens_when_the_disk_of_its_second_survivor_fails_before_reconciliation() {
    for hangs in [false, true] {
        let mut rig = uncompared(true);
        let read = rig.read(7);
        rig.refuse(1, Kind::Attach, Code::Faulted);
        if !hangs {
            rig.fail_held(1, Kind::Hashes, Code::Faulted);
        }
        rig.run(60_000);
        assert_eq!(rig.got(read), None, "hangs: {hangs}");
        rig.must_heal();
        assert_eq!(rig.got(read), Some(2), "hangs: {hangs}");
    }
}

#[test]
fn survivor_goes_on_alone_if_the_second_one_stays_away() {
    let mut rig = uncompared(true);
    rig.down(1);
    assert_eq!(rig.read_within(3_000, LONE_WAIT_MS - 1_000), None);
    assert_eq!(rig.read_within(3_000, 3_000), Some(0));
    assert_eq!(rig.members(), [0]);
}

#[test]
fn survivor_that_crashes_in_every_comparison_is_evicted_in_the_end() {
    let mut rig = uncompared(true);
    let read = rig.read(7);
    for _ in 0..2 * LONE_WAIT_MS / 4_000 {
        if rig.has_held(1, Kind::Hashes) {
            rig.replicas[1].kill();
            rig.down(1);
            rig.run(2_000);
            rig.up(1);
        }
        rig.run(4_000);
    }
    assert_eq!(rig.members(), [0]);
    assert!(rig.got(read).is_some());
}

#[test]
fn survivor_goes_on_alone_at_once_after_reconciliation() {
    let mut rig = uncompared(true);
    rig.heal(1, Kind::Hashes);
    rig.down(1);
    assert_eq!((rig.read_within(7, 100), rig.members()), (Some(2), vec![0]));
}

#[test]
fn next_session_does_not_take_an_uncompared_survivor_for_intact() {
    let mut rig = uncompared(true);
    rig.lose_silently(1);
    rig.take_over();
    rig.heal(1, Kind::Hashes);
    assert_eq!(rig.read_within(7, 60_000), None);
    rig.up(1);
    assert_eq!(rig.read_within(7, 100), Some(2));
}

// ---- a member that was left out returns ----

#[test]
fn member_that_was_left_out_undoes_no_read_and_no_write() {
    let meanwhile: [fn(&mut Rig); 6] = [
        |_| (),
        take_over_slowly,
        |rig| rig.cut_power(&[0, 1]),
        |rig| blackout(rig, &[0, 1, 2]),
        |rig| {
            rig.replicas[0].kill();
            rig.replicas[1].cut_power();
            rig.take_over();
        },
        // The owner dies before the last member has stored the set.
        |rig| {
            rig.hold(0, Kind::StoreSet);
            rig.down(1);
            blackout(rig, &[0, 2]);
            rig.heal(0, Kind::StoreSet);
        },
    ];
    for (case, meanwhile) in meanwhile.into_iter().enumerate() {
        let mut rig = left_out(2);
        assert_eq!(rig.read_within(7, 100), Some(1));
        for block in [300, 1_280] {
            let write = rig.write_durably(block, 5);
            assert!(rig.is_done(write));
        }
        meanwhile(&mut rig);
        rig.up(2);
        for (block, contents) in [(7, 1), (300, 5), (1_280, 5)] {
            assert_eq!(rig.read_within(block, 1_000), Some(contents), "{case}");
        }
        rig.step(Input::LimitResync(None));
        rig.must_heal();
    }
}

#[test]
fn member_that_is_back_before_its_eviction_is_committed_only_joins() {
    let mut rig = orphan(Rig::with_stamps(3), 2);
    rig.votes = false;
    let read = rig.read(7);
    rig.run(SURVIVORS_WAIT_MS + 1_000);
    rig.up(2);
    rig.run(1_000);
    assert_eq!((rig.got(read), rig.power_ons), (None, 1));
    rig.must_heal();
    assert_eq!((rig.got(read), rig.replicas[2].holds(7)), (Some(1), 1));
}

/// Replica 0 is evicted. The nodes of 1 and 2 then `stop` in turn, and raft decides nothing until
/// both are down. Block 7 was acknowledged as 1, and a write to block 300 is still open.
fn stopped_in_turn(stop: fn(&mut Replica)) -> Rig {
    let mut rig = Rig::with_stamps(3);
    rig.write(7, 1);
    rig.down(0);
    rig.run(1_000);
    rig.votes = false;
    for slot in [1, 2] {
        stop(&mut rig.replicas[slot]);
        rig.down(slot);
        rig.write(300, 2);
        rig.run(1_000);
    }
    rig.run(5_000);
    assert_eq!((rig.members(), rig.proposals.len()), (vec![1, 2], 1));
    rig.votes = true;
    rig.decide();
    rig
}

#[test]
fn eviction_that_was_in_doubt_does_not_tie_the_mirror_to_the_last_node() {
    let stops = [
        (Replica::stop_cleanly as fn(&mut Replica), 1_000),
        (Replica::cut_power, LONE_WAIT_MS + 1_000),
    ];
    for (stop, wait_ms) in stops {
        let mut rig = stopped_in_turn(stop);
        rig.up(1);
        assert_eq!(rig.read_within(7, wait_ms), Some(1), "{wait_ms}");
        assert_eq!(rig.read_within(300, 1_000), Some(2));
        assert_eq!((rig.members(), rig.power_ons), (vec![1], 0));
    }
}

#[test]
fn last_node_does_not_wait_for_the_one_whose_eviction_was_withdrawn() {
    let mut rig = stopped_in_turn(Replica::kill);
    rig.up(2);
    assert_eq!(rig.read_within(7, 1_000), Some(1));
    assert_eq!((rig.members(), rig.power_ons), (vec![2], 0));
}

#[test]
fn withdrawn_eviction_does_not_let_one_member_go_on_under_min_in_sync_2() {
    let mut rig = Rig::with_min_in_sync_two();
    rig.write(7, 1);
    rig.down(0);
    rig.votes = false;
    for slot in [1, 2] {
        rig.replicas[slot].kill();
        rig.down(slot);
    }
    rig.votes = true;
    rig.decide();
    rig.up(2);
    rig.run(LONE_WAIT_MS + 10_000);
    assert_eq!(rig.members(), vec![1, 2]);
    rig.must_heal();
}
