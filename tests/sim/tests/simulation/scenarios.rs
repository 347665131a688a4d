//! Named sequences of events that would break a weaker design. Each ends like a random run: all
//! faults heal, every request is answered, the replicas become identical and clean, and the history
//! is checked.

use sim::{Fault, MS, Outcome, Party, SECOND, Setup, World, run_scenario, run_story};

const A: Party = Party::Node(0);
const B: Party = Party::Node(1);
const C: Party = Party::Node(2);
const GATEWAY: Party = Party::Gateway(0);

fn scenario(story: impl FnOnce(&mut World)) -> Outcome {
    scenario_of(99, story)
}

/// The seed decides, among other things, what a power cut leaves.
fn scenario_of(seed: u64, story: impl FnOnce(&mut World)) -> Outcome {
    match run_scenario(Setup::quiet(seed), story) {
        Ok(outcome) => outcome,
        Err(failure) => panic!("{failure}"),
    }
}

/// Every block of the first `count` is written and flushed.
fn fill(world: &mut World, count: u64) {
    for first in (0..count).step_by(64) {
        world.write(0, 0, first, 64.min(count - first), false);
        world.await_replies();
    }
    world.flush(0, 0);
    world.await_replies();
}

fn start(world: &mut World, node: usize) {
    if world.nodes[node].is_down() {
        world.start_node(node);
    }
}

#[test]
fn a_late_copy_does_not_replace_a_newer_write() {
    let outcome = scenario(|w| {
        w.open();
        fill(w, 256);
        // Nodes connect for their first copy; that connection is there when the paths are cut.
        leave_for_a_moment(w, C);
        fill(w, 64);
        w.until("c is back", |w| w.in_sync() == [0, 1, 2]);
        leave_for_a_moment(w, C);
        fill(w, 64);
        for source in [A, B] {
            w.cut(source, C);
        }
        w.until("c is back, by way of the gateway", |w| {
            w.in_sync() == [0, 1, 2]
        });
        w.write(1, 0, 0, 64, false);
        w.await_replies();
        for source in [A, B] {
            w.reconnect(source, C);
        }
        w.run_for(SECOND);
        for first in [0, 64, 128, 192] {
            w.read(1, 0, first, 64);
            w.await_replies();
        }
    });
    assert!(outcome.counters.late_copies > 0, "a copy was late");
}

/// The gateway loses its connection to a node, which keeps running.
fn leave_for_a_moment(world: &mut World, party: Party) {
    let Party::Node(node) = party else {
        panic!("{party:?} is not a node")
    };
    world.reset_link(0, node);
    world.until("it has left", |w| !w.in_sync().contains(&node));
}

#[test]
fn a_node_that_restarts_between_a_write_and_the_flush_leaves_first() {
    scenario(|w| {
        w.open();
        w.write(0, 0, 10, 8, false);
        w.await_replies();
        // Its process reopens the replica without its cache; the connections survive.
        w.nodes[1].faults.fail_sync = true;
        w.flush(0, 0);
        w.await_replies();
        assert!(
            !w.in_sync().contains(&1),
            "the flush was answered without it: {:?}",
            w.in_sync()
        );
        w.kill_node(0, true);
        w.kill_node(2, true);
        w.run_for(SECOND);
        start(w, 0);
        start(w, 2);
    });
}

#[test]
fn an_addition_whose_answer_is_lost_counts_both_sets() {
    scenario(|w| {
        w.open();
        w.kill_node(2, false);
        w.until("c has left", |w| w.in_sync() == [0, 1]);
        fill(w, 32);
        w.cut(Party::Control, GATEWAY);
        start(w, 2);
        w.until("c is added, and the gateway does not know", |w| {
            w.in_sync() == [0, 1, 2]
        });
        w.write(1, 0, 0, 4, false);
        w.run_for(200 * MS);
        w.kill_node(0, true);
        w.kill_node(1, true);
        w.reconnect(Party::Control, GATEWAY);
        w.run_for(4 * SECOND);
    });
}

#[test]
fn a_replica_does_not_join_while_the_last_in_sync_replica_is_away() {
    let outcome = scenario(|w| {
        w.open();
        w.kill_node(0, false);
        w.kill_node(1, false);
        w.until("only c is left", |w| w.in_sync() == [2]);
        // Neither of the others has seen a write to this region.
        w.write(0, 0, 300, 8, false);
        w.await_replies();
        w.cut(Party::Control, GATEWAY);
        start(w, 0);
        w.until("a is added, and the gateway does not know", |w| {
            w.in_sync() == [0, 2]
        });
        w.cut(GATEWAY, C);
        w.reset_link(0, 2);
        start(w, 1);
        w.run_for(2 * SECOND);
        w.reconnect(Party::Control, GATEWAY);
        w.until("b is added", |w| w.in_sync() == [0, 1]);
        w.kill_node(0, false);
        w.read(1, 0, 300, 8);
        w.await_replies();
    });
    assert_eq!(outcome.counters.power_ons, 0);
}

#[test]
fn a_write_races_with_a_dirty_bitmap_clear() {
    scenario(|w| {
        w.open();
        for round in 0..40 {
            w.write(0, 0, round % 3, 1, false);
            w.await_replies();
            // The idle region's clear is about due.
            w.run_for(3_480 * MS + round * 40 * MS);
            if round % 8 == 7 {
                w.kill_node((round / 8 % 3) as usize, true);
                w.run_for(SECOND);
                start(w, (round / 8 % 3) as usize);
            }
        }
    });
}

#[test]
fn a_write_that_a_joining_replica_missed_delays_its_join() {
    scenario(|w| {
        w.open();
        fill(w, 256);
        for round in 0..20 {
            w.kill_node(2, false);
            w.until("c has left", |w| w.in_sync() == [0, 1]);
            w.write(0, 0, round, 16, false);
            start(w, 2);
            // Writes go on while it attaches, lists and is equalised.
            while w.in_sync() != [0, 1, 2] {
                for client in 1..8 {
                    if w.client_is_idle(client) {
                        w.write(client, 0, round + client as u64, 8, false);
                    }
                }
                w.run_for(300);
            }
            w.kill_node(0, true);
            w.run_for(2 * SECOND);
            start(w, 0);
            w.until("a is back", |w| w.in_sync() == [0, 1, 2]);
        }
    });
}

#[test]
fn a_take_over_that_reaches_only_a_restarted_replica_waits_for_the_others() {
    scenario(|w| {
        w.open();
        w.write(0, 0, 10, 8, false);
        w.await_replies();
        w.kill_gateway(0);
        w.kill_node(0, true);
        w.cut(Party::Gateway(1), B);
        w.cut(Party::Gateway(1), C);
        start(w, 0);
        w.want_on(1, true);
        w.until("the session is there", |w| w.takes_requests(1));
        w.read(1, 1, 10, 8);
        w.run_for(20 * SECOND);
        assert!(!w.idle(), "a lone survivor is not read");
        w.reconnect(Party::Gateway(1), B);
        w.reconnect(Party::Gateway(1), C);
        w.await_replies();
    });
}

#[test]
fn a_write_that_was_reported_lost_does_not_return_with_the_evicted_replicas() {
    for same_session in [true, false] {
        let counters =
            scenario(|w| w.return_with_a_write_that_was_abandoned(same_session)).counters;
        assert_eq!((counters.recovers, counters.power_ons), (0, 1));
    }
}

#[test]
fn a_second_power_cut_of_a_lone_survivor_needs_no_forced_recovery() {
    let story = |w: &mut World| {
        w.open();
        fill(w, 320);
        w.write(0, 0, 10, 8, false);
        w.write(1, 0, 300, 8, false);
        w.await_replies();
        w.kill_gateway(0);
        for node in 0..3 {
            w.kill_node(node, true);
        }
        // Node 0 and the two witnesses form a quorum.
        start(w, 0);
        w.want_on(1, true);
        w.until("the session is there", |w| w.takes_requests(1));
        w.read(1, 1, 10, 8);
        w.run_for(100 * SECOND);
        w.kill_node(0, true);
        start(w, 0);
        w.run_for(100 * SECOND);
        assert!(!w.idle(), "the wait has begun again");
        assert_eq!(w.in_sync(), [0, 1, 2]);
        start(w, 1);
        start(w, 2);
        w.await_replies();
    };
    for seed in 1..=4 {
        for setup in [Setup::quiet(seed), Setup::quiet(seed).with_only_layout_7()] {
            let outcome = run_scenario(setup, story).unwrap_or_else(|failure| panic!("{failure}"));
            assert_eq!(outcome.counters.recovers, 0, "seed {seed}");
        }
    }
}

#[test]
fn evicted_replicas_do_not_overwrite_writes_made_after_they_left() {
    for same_session in [true, false] {
        let outcome = scenario(|w| w.read_write_that_evicted_replicas_missed(same_session));
        assert_eq!(outcome.counters.recovers, 0);
    }
}

#[test]
fn evicted_replicas_do_not_overwrite_writes_under_a_bad_map_page() {
    for same_session in [true, false] {
        let setup = Setup {
            blocks: 1600,
            ..Setup::quiet(99)
        };
        let outcome = run_scenario(setup, |w| w.read_write_under_bad_map_page(same_session));
        let outcome = outcome.unwrap_or_else(|failure| panic!("{failure}"));
        assert_eq!(outcome.counters.recovers, 0);
    }
}

#[test]
fn stale_replicas_wait_for_the_only_current_one() {
    let outcome = scenario(|w| {
        w.open();
        w.kill_node(0, false);
        w.kill_node(1, false);
        w.until("only c is left", |w| w.in_sync() == [2]);
        fill(w, 64);
        w.kill_node(2, true);
        start(w, 0);
        start(w, 1);
        w.read(1, 0, 0, 64);
        w.run_for(200 * SECOND);
        assert!(!w.idle(), "no stale replica is read");
        start(w, 2);
        w.await_replies();
    });
    assert_eq!(outcome.counters.recovers, 0);
}

#[test]
fn clean_regions_stay_readable_after_a_power_cut_tears_their_map_page() {
    for seed in 0..100 {
        scenario_of(seed, World::tear_map_page_of_clean_regions);
    }
}

#[test]
fn regions_under_a_bad_map_page_become_clean_in_the_same_session() {
    scenario(|w| {
        w.open();
        fill(w, 700);
        w.until("nothing is dirty", |w| w.is_clean());
        w.kill_node(2, false);
        w.corrupt_map_page(2, 0);
        w.start_node(2);
        w.until("c is back", |w| w.in_sync() == [0, 1, 2] && w.is_clean());
        let mut suspect = 0;
        // Concurrent reads are spread over all replicas.
        for (region, round) in [0, 256, 512]
            .into_iter()
            .flat_map(|region| (0..15).map(move |round| (region, round)))
        {
            for client in 0..12 {
                w.read(client, 0, region + round * 12 + client as u64, 1);
            }
            w.await_replies();
            suspect = suspect.max(w.suspect(2));
        }
        assert_eq!(suspect, 3, "c was asked, and found its page bad");
        w.until("no region is suspect", |w| {
            w.suspect(2) == 0 && w.is_clean()
        });
    });
}

#[test]
fn old_contents_stay_hidden_when_the_last_replica_loses_a_map_page() {
    // The lost page must lie inside the volume: no client can rewrite a bad block in the padding
    // behind its end.
    let setup = Setup {
        blocks: 1600,
        ..Setup::quiet(99)
    };
    run_scenario(setup, World::lose_a_map_page_over_old_contents)
        .unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn regions_under_a_bad_map_page_are_repaired_without_reads() {
    let told = run_scenario(
        Setup {
            blocks: 1600,
            ..Setup::quiet(99)
        },
        |w| {
            w.write_under_bad_map_page();
            w.until("no region is suspect", |w| {
                w.suspect(2) == 0 && w.is_clean()
            });
        },
    );
    told.unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn no_dirty_bit_is_cleared_before_a_take_over_reconciles_its_region() {
    scenario(World::clear_dirty_bits_during_reconciliation);
}

#[test]
fn a_join_includes_a_write_in_flight_to_an_unallocated_region() {
    scenario(World::join_with_write_in_flight);
}

#[test]
fn a_slow_replica_joins_while_it_is_written_to() {
    scenario(|world| world.join_under_writes(false));
    scenario(|world| world.join_under_writes(true));
}

#[test]
fn reads_wait_until_the_eviction_of_a_differing_replica_is_committed() {
    scenario(World::read_write_that_an_unevicted_replica_lacks);
}

#[test]
fn a_read_stays_the_same_when_the_evicted_replicas_are_lost_again() {
    let outcome = scenario(World::lose_evicted_replicas_again);
    assert_eq!(outcome.counters.recovers, 0);
}

#[test]
fn a_killed_replica_is_preferred_to_replicas_that_lost_power() {
    for seed in 1..=10 {
        let outcome = scenario_of(seed, |w| {
            w.open();
            fill(w, 64);
            w.write(0, 0, 10, 8, false);
            w.await_replies();
            w.kill_gateway(0);
            w.kill_node(0, false);
            w.kill_node(1, true);
            w.kill_node(2, true);
            w.cut(Party::Gateway(1), B);
            w.cut(Party::Gateway(1), C);
            for node in 0..3 {
                start(w, node);
            }
            w.want_on(1, true);
            w.until("the session is there", |w| w.takes_requests(1));
            w.until_after_lone_wait("it has decided", |w| w.status(1).unsettled > 0);
            w.reconnect(Party::Gateway(1), B);
            w.reconnect(Party::Gateway(1), C);
            w.read(1, 1, 10, 8);
            w.await_replies();
        });
        assert_eq!(
            outcome.counters.power_ons, 0,
            "one replica has lost nothing"
        );
    }
}

#[test]
fn two_consecutive_losses_lose_no_acknowledged_write() {
    for seed in 1..=10 {
        let outcome = scenario_of(seed, |w| {
            w.open();
            w.write(0, 0, 10, 8, false);
            w.await_replies();
            let written = w.history().len() as u32;
            // All of this before the mirror would have flushed by itself.
            w.kill_node(0, false);
            w.until("a has left", |w| w.in_sync() == [1, 2]);
            w.kill_node(1, false);
            w.until("b has left", |w| w.in_sync() == [2]);
            w.kill_node(2, true);
            w.run_for(SECOND);
            start(w, 2);
            w.read(0, 0, 10, 8);
            w.await_replies();
            // A POWER ON would permit the loss, but the survivors' flush before each eviction
            // prevents it.
            assert!(
                w.history().last_read().iter().all(|v| *v == written),
                "{written} became {:?}",
                w.history().last_read()
            );
        });
        assert_eq!(
            outcome.counters.recovers, 0,
            "no forced recovery was needed"
        );
    }
}

#[test]
fn writes_to_the_last_in_sync_replica_survive_its_power_cut() {
    for seed in 1..=10 {
        scenario_of(seed, |w| {
            w.open();
            w.kill_node(0, false);
            w.kill_node(1, false);
            w.until("only c is left", |w| w.in_sync() == [2]);
            w.write(0, 0, 10, 8, false);
            w.await_replies();
            let written = w.history().len() as u32;
            w.kill_node(2, true);
            w.run_for(SECOND);
            start(w, 2);
            w.read(0, 0, 10, 8);
            w.await_replies();
            assert!(
                w.history().last_read().iter().all(|v| *v == written),
                "{written} became {:?}",
                w.history().last_read()
            );
        });
    }
}

#[test]
fn a_gateway_that_was_cut_off_with_one_replica_reads_nothing_old() {
    scenario(|w| {
        w.open();
        fill(w, 64);
        let other = Party::Gateway(1);
        for (a, b) in [
            (GATEWAY, Party::Control),
            (GATEWAY, B),
            (GATEWAY, C),
            (other, A),
        ] {
            w.cut(a, b);
            w.cut(b, a);
        }
        w.want_on(1, true);
        for _ in 0..150 {
            if w.takes_requests(0) && w.client_is_idle(0) {
                w.read(0, 0, 0, 4);
            }
            if w.takes_requests(1) && w.client_is_idle(1) {
                w.write(1, 1, 0, 4, false);
            }
            w.run_for(100 * MS);
        }
        assert_eq!(
            w.in_sync(),
            [1, 2],
            "the new owner went on without the one that it can't reach"
        );
    });
}

#[test]
fn a_gateway_that_slept_past_its_lease_answers_nothing() {
    scenario(|w| {
        w.open();
        fill(w, 64);
        w.read(1, 0, 0, 8);
        w.write(2, 0, 8, 8, false);
        // The nodes answer while it sleeps.
        w.freeze(GATEWAY);
        w.run_for(8 * SECOND);
        w.want_on(1, false);
        w.until("the other serves", |w| w.takes_requests(1));
        w.write(3, 1, 0, 16, false);
        w.until("the write is done", |w| w.client_is_idle(3));
        w.thaw(GATEWAY);
        w.run_for(SECOND);
        w.read(3, 1, 0, 16);
        w.await_replies();
    });
}

#[test]
fn two_sectors_of_one_block_are_both_kept() {
    scenario(|w| {
        w.open();
        for round in 0..20 {
            w.merge(0, 0, 5, 0, 1, false);
            w.merge(1, 0, 5, 1, 1, false);
            w.merge(2, 0, 5, 7, 1, round % 2 == 0);
            w.await_replies();
            w.read(0, 0, 5, 1);
            w.await_replies();
        }
    });
}

#[test]
fn a_bad_block_is_repaired_beside_writes() {
    scenario(|w| {
        w.open();
        fill(w, 64);
        w.until("everything is on the disks", |w| w.is_clean());
        for node in 0..2 {
            assert!(w.corrupt_block(node, 7), "block 7 is at rest");
        }
        for client in 0..6 {
            w.read(client, 0, 0, 16);
            w.run_for(200);
        }
        w.write(6, 0, 4, 8, false);
        w.write(7, 0, 7, 1, false);
        w.await_replies();
    });
}

#[test]
fn a_bad_block_on_the_last_in_sync_replica_does_not_block_a_join() {
    let mut setup = Setup::quiet(99);
    setup.min_in_sync = 2;
    let story = |w: &mut World| {
        w.open();
        fill(w, 64);
        w.until("everything is on the disks", |w| w.is_clean());
        w.kill_node(0, false);
        w.kill_node(1, false);
        w.until("only c is left", |w| w.in_sync() == [2]);
        // Writes wait for another replica, and only a write can repair the block.
        assert!(w.corrupt_block(2, 7), "block 7 is at rest");
        w.write(0, 0, 7, 1, false);
        w.write(1, 0, 20, 8, false);
        w.read(2, 0, 0, 16);
        start(w, 0);
        start(w, 1);
        w.await_replies();
        w.until("all are there", |w| w.in_sync() == [0, 1, 2]);
        w.read(2, 0, 0, 64);
        w.await_replies();
    };
    run_scenario(setup, story).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_write_in_flight_waits_when_the_mirror_falls_below_min_in_sync() {
    let mut setup = Setup::quiet(98);
    setup.min_in_sync = 2;
    let story = |w: &mut World| {
        w.open();
        fill(w, 64);
        w.kill_node(0, false);
        w.until("two are left", |w| w.in_sync() == [1, 2]);
        w.freeze(B);
        w.write(0, 0, 7, 1, false);
        w.until("only c is left", |w| w.in_sync() == [2]);
        w.run_for(2 * SECOND);
        assert!(!w.client_is_idle(0), "it was acknowledged with one copy");
        // The waiting write blocks no read, abort or join, and a value that was read stays.
        w.read(1, 0, 0, 16);
        w.until("the read is answered", |w| w.client_is_idle(1));
        w.write(2, 0, 20, 1, false);
        w.abort_request(2);
        w.until("it is aborted", |w| w.client_is_idle(2));
        start(w, 0);
        w.until("the write is done", |w| w.client_is_idle(0));
        assert_eq!(w.in_sync(), [0, 2]);
        w.thaw(B);
    };
    run_scenario(setup, story).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_block_marked_bad_is_not_served_after_a_neighbouring_write_fails() {
    scenario(World::read_blocks_marked_bad_in_a_join);
}

#[test]
fn a_returned_replica_repairs_the_others() {
    scenario(|w| {
        w.open();
        fill(w, 64);
        w.kill_node(1, true);
        w.until("b has left", |w| w.in_sync() == [0, 2]);
        w.write(0, 0, 30, 1, false);
        start(w, 1);
        w.until("b is back, and all is on the disks", |w| {
            w.in_sync() == [0, 1, 2] && w.is_clean()
        });
        for node in [0, 2] {
            assert!(w.corrupt_block(node, 7), "block 7 is at rest");
        }
        // The reads of a chunk go to one replica; whichever it is, some find it bad.
        w.read(0, 0, 0, 64);
        w.await_replies();
        w.run_for(SECOND);
        w.kill_node(1, false);
        w.read(0, 0, 7, 1);
        w.await_replies();
        assert_eq!(w.history().last_read(), [1; 8]);
    });
}

#[test]
fn durable_writes_do_not_fill_the_replay_buffer() {
    scenario(|w| {
        w.open();
        w.kill_node(2, false);
        w.until("c has left", |w| w.in_sync() == [0, 1]);
        w.write(0, 0, 0, 1, false);
        w.await_replies();
        // Some are acknowledged during the flush that the first one triggers.
        w.nodes[1].faults.slow = 20;
        for _ in 0..3000 {
            for client in (0..8)
                .filter(|client| w.client_is_idle(*client))
                .collect::<Vec<_>>()
            {
                w.write(client, 0, client as u64 * 64, 64, true);
            }
            w.run_for(MS);
        }
        w.await_replies();
    });
}

#[test]
fn the_first_replica_back_after_a_power_cut_does_not_spread_its_bad_blocks() {
    scenario(|w| {
        w.open();
        fill(w, 64);
        w.until("everything is on the disks", |w| w.is_clean());
        w.write(0, 0, 20, 8, false);
        w.await_replies();
        for node in 0..3 {
            w.kill_node(node, true);
        }
        assert!(w.corrupt_block(0, 7), "block 7 is at rest");
        start(w, 0);
        w.run_for(5 * SECOND);
        start(w, 1);
        start(w, 2);
        w.read(0, 0, 7, 1);
        w.await_replies();
        assert_eq!(w.history().last_read(), [1; 8]);
    });
}

#[test]
fn zeroes_that_were_read_after_a_take_over_survive_a_power_cut() {
    for seed in 1..=10 {
        scenario_of(seed, |w| {
            w.open();
            fill(w, 64);
            w.until("everything is on the disks", |w| w.is_clean());
            w.zero(0, 0, 0, 256, false, true);
            w.await_replies();
            w.kill_gateway(0);
            w.want_on(1, true);
            w.until("the session is there", |w| w.takes_requests(1));
            w.read(1, 1, 0, 8);
            w.await_replies();
            for node in 0..3 {
                w.kill_node(node, true);
            }
            w.run_for(SECOND);
            for node in 0..3 {
                start(w, node);
            }
            w.read(1, 1, 0, 8);
            w.await_replies();
        });
    }
}

#[test]
fn a_replay_does_not_undo_durable_writes() {
    for seed in 1..=60 {
        let story = |w: &mut World| {
            w.open();
            w.write(0, 0, 10, 8, false);
            w.await_replies();
            w.write(0, 0, 12, 4, true);
            w.await_replies();
            let written = w.history().len() as u32;
            for node in 0..3 {
                w.kill_node(node, true);
            }
            w.until("it is down", |w| !w.is_serving());
            for node in 0..3 {
                start(w, node);
            }
            w.until("the buffer is replayed but not flushed", |w| w.is_serving());
            w.kill_gateway(0);
            for node in 0..3 {
                w.kill_node(node, true);
            }
            w.run_for(SECOND);
            for node in 0..3 {
                start(w, node);
            }
            w.want_on(1, true);
            w.until("the session is there", |w| w.takes_requests(1));
            w.read(1, 1, 12, 4);
            w.await_replies();
            assert!(
                w.history().last_read().iter().all(|v| *v == written),
                "{:?}",
                w.history().last_read()
            );
        };
        // With two replicas, a power cut leaves the same value on both more often.
        let setup = Setup {
            replicas: 2,
            ..Setup::quiet(seed)
        };
        run_scenario(setup, story).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn a_resync_keeps_to_its_limit_until_that_is_changed() {
    scenario(|w| {
        w.open();
        fill(w, 700);
        w.kill_node(1, true);
        w.run_for(5 * SECOND);
        fill(w, 700);
        // A region in 16 seconds.
        w.limit_resync(0, Some(64 << 10));
        let before = w.status(0).compared_bytes;
        start(w, 1);
        w.run_for(10 * SECOND);
        let compared = w.status(0).compared_bytes - before;
        assert!(
            (1..=1 << 20).contains(&compared),
            "{compared} bytes in ten seconds"
        );
        assert_ne!(w.in_sync(), [0, 1, 2]);
        w.limit_resync(0, None);
        w.until("b is back", |w| w.in_sync() == [0, 1, 2]);
    });
}

#[test]
fn reads_do_not_wait_for_a_slow_disk() {
    scenario(|w| {
        w.open();
        fill(w, 512);
        w.nodes[1].faults.slow = 5_000;
        let mut waited = 0;
        for block in (0..512).step_by(4) {
            let asked = w.now();
            w.read(0, 0, block, 4);
            w.await_replies();
            let took = w.now() - asked;
            assert!(took < 100 * MS, "a read took {took} us");
            waited += u32::from(took > 30 * MS);
        }
        // One late read reveals the slow disk, and one more may be late every two seconds.
        assert!((1..=3).contains(&waited), "{waited} reads were late");
        w.nodes[1].faults.slow = 0;
    });
}

#[test]
fn reads_that_overload_every_disk_evict_no_replica() {
    scenario(|w| {
        w.open();
        fill(w, 512);
        w.run_for(60 * SECOND);
        let lost = w.counters.lost;
        // Most reads now take up to 2 s, and a few up to 21 s.
        for node in &mut w.nodes[..3] {
            node.faults.slow = 7_000;
        }
        let mut asked = [w.now(); 12];
        let mut longest = 0;
        for _ in 0..600 {
            for (client, asked) in asked.iter_mut().enumerate() {
                if w.client_is_idle(client) {
                    longest = longest.max(w.now() - *asked);
                    *asked = w.now();
                    w.read(client, 0, client as u64 * 32, 1);
                }
            }
            w.run_for(100 * MS);
        }
        assert!(longest > 9 * SECOND, "the longest read took {longest} us");
        assert_eq!(w.counters.lost, lost);
        for node in &mut w.nodes[..3] {
            node.faults.slow = 0;
        }
    });
}

#[test]
fn a_disk_that_is_somewhat_slower_is_read_now_and_then() {
    scenario(|w| {
        w.open();
        fill(w, 512);
        w.nodes[1].faults.slow = 300;
        let slow_reads = |w: &mut World| {
            let mut slow = 0;
            for block in (0..512).step_by(2) {
                let asked = w.now();
                w.read(0, 0, block, 2);
                w.await_replies();
                slow += u32::from(w.now() - asked > 5 * MS);
            }
            slow
        };
        let first = slow_reads(w);
        assert!(
            (1..8).contains(&first),
            "{first} slow reads; a third of them would be 85"
        );
        w.run_for(2 * SECOND);
        let then = slow_reads(w);
        assert!(
            (1..8).contains(&then),
            "{then} slow reads: it is asked, but seldom"
        );
        w.nodes[1].faults.slow = 0;
    });
}

#[test]
fn an_aborted_write_in_flight_is_awaited() {
    let outcome = scenario(|w| {
        w.open();
        w.nodes[1].faults.slow = 100;
        w.write(0, 0, 5, 8, false);
        w.write(1, 0, 5, 8, false);
        w.run_for(5 * MS);
        w.abort_request(0);
        w.abort_request(1);
        w.await_replies();
        w.read(2, 0, 5, 8);
        w.await_replies();
    });
    assert_eq!(
        outcome.counters.aborted, 1,
        "only the one that had no lock was dropped"
    );
}

#[test]
fn an_outage_of_the_whole_mirror_is_followed_by_a_foreign_session() {
    scenario(|w| {
        w.open();
        fill(w, 64);
        w.write(0, 0, 0, 16, false);
        w.freeze(GATEWAY);
        for node in 0..3 {
            w.kill_node(node, true);
        }
        w.run_for(SECOND);
        for node in 0..3 {
            start(w, node);
        }
        w.want_on(1, true);
        w.until("the other serves", |w| w.takes_requests(1));
        w.write(3, 1, 0, 8, false);
        w.until("the write is done", |w| w.client_is_idle(3));
        w.thaw(GATEWAY);
        w.run_for(2 * SECOND);
    });
}

#[test]
fn a_resync_copies_about_what_the_node_missed() {
    scenario(|w| {
        w.open();
        fill(w, 700);
        w.until("everything is clean", |w| w.is_clean());
        w.kill_node(2, false);
        w.until("c has left", |w| w.in_sync() == [0, 1]);
        fill(w, 64);
        start(w, 2);
        w.until("c is back", |w| w.in_sync() == [0, 1, 2]);
        let copied = w.status(0).copied_bytes;
        assert!(
            (64 * 4096..=77 * 4096).contains(&copied),
            "{copied} bytes copied for 64 blocks"
        );
    });
}

#[test]
fn a_restart_of_an_idle_cluster_copies_nothing() {
    let outcome = scenario(|w| {
        w.open();
        fill(w, 700);
        w.close_session(0);
        w.want_on(1, false);
        w.until("it is closed", |w| !w.has_sessions(0));
        for node in 0..3 {
            w.kill_node(node, true);
        }
        for node in 0..3 {
            start(w, node);
        }
        w.until("it is open again", |w| w.takes_requests(1));
        w.run_for(10 * SECOND);
        assert_eq!(w.status(1).compared_bytes, 0);
    });
    assert_eq!(
        (outcome.counters.copied_bytes, outcome.counters.power_ons),
        (0, 0)
    );
}

#[test]
fn an_attach_waits_for_the_writes_that_the_disk_has() {
    // Each round has its own cluster, because a replica that keeps stalling is not attached again.
    for round in 0..10 {
        scenario_of(99 + round, |w| {
            w.open();
            fill(w, 64);
            w.nodes[1].faults.slow = 200;
            w.write(0, 0, 0, 16, false);
            w.run_for(2 * MS);
            // The node has submitted the write. The gateway attaches again and rewrites the same
            // blocks.
            w.reset_link(0, 1);
            w.run_for(round * 20 * MS);
            w.write(1, 0, 4, 16, false);
            w.run_for(SECOND);
            w.nodes[1].faults.slow = 0;
            w.await_replies();
            w.until("b is back", |w| w.in_sync() == [0, 1, 2]);
            w.read(2, 0, 0, 32);
            w.await_replies();
        });
    }
}

#[test]
fn an_eviction_proposed_by_a_superseded_session_is_refused() {
    scenario(|w| {
        w.open();
        fill(w, 64);
        w.cut(GATEWAY, Party::Control);
        w.kill_node(2, false);
        w.write(0, 0, 0, 8, false);
        // The old owner asks for a set without c, over and over.
        w.run_for(2 * SECOND);
        start(w, 2);
        w.want_on(1, true);
        w.until("the other serves with all of them", |w| {
            w.takes_requests(1) && w.in_sync() == [0, 1, 2]
        });
        w.reconnect(GATEWAY, Party::Control);
        w.write(1, 1, 4, 8, false);
        w.run_for(3 * SECOND);
        assert_eq!(w.in_sync(), [0, 1, 2]);
    });
}

#[test]
fn an_isolated_leader_grants_no_lease_beside_a_new_one() {
    scenario(|w| {
        w.open();
        fill(w, 64);
        // Leadership moves to a witness after a while.
        w.until("a witness leads", |w| {
            w.leaders().iter().all(|m| *m >= 3) && w.leaders().len() == 1
        });
        let old = w.leaders()[0];
        let isolated = w.member_party(old);
        for member in (0..5).filter(|m| *m != old) {
            let other = w.member_party(member);
            w.cut(isolated, other);
            w.cut(other, isolated);
        }
        // The first gateway reaches the old leader only, the second one all others.
        w.cut(Party::Gateway(1), isolated);
        for other in (3..5).filter(|m| *m != old) {
            let other = w.member_party(other);
            w.cut(GATEWAY, other);
        }
        w.want_on(1, true);
        for _ in 0..150 {
            for gateway in 0..2 {
                if w.takes_requests(gateway) && w.client_is_idle(gateway) {
                    match gateway {
                        0 => w.read(0, 0, 0, 4),
                        _ => w.write(1, 1, 0, 4, false),
                    }
                }
            }
            w.run_for(100 * MS);
        }
        assert!(
            w.takes_requests(1),
            "the others elected one of them, and opened a session"
        );
    });
}

#[test]
fn a_gateway_that_does_not_reach_the_leader_asks_it_through_others() {
    scenario(|w| {
        w.open();
        fill(w, 64);
        w.until("a witness leads", |w| {
            w.leaders().iter().all(|m| *m >= 3) && w.leaders().len() == 1
        });
        let leader = w.member_party(w.leaders()[0]);
        w.cut(GATEWAY, leader);
        w.cut(leader, GATEWAY);
        for _ in 0..40 {
            w.run_for(500 * MS);
            assert!(w.takes_requests(0), "its lease is renewed");
        }
        w.kill_node(0, false);
        w.write(0, 0, 7, 1, false);
        w.until("the write is done without the one that was killed", |w| {
            w.client_is_idle(0) && w.in_sync() == [1, 2]
        });
    });
}

#[test]
fn a_rolled_back_node_is_treated_as_new() {
    for (seed, take_over) in [(1, false), (2, true), (3, false), (4, true)] {
        scenario_of(seed, |w| {
            w.open();
            fill(w, 256);
            w.until("everything is clean", |w| w.is_clean());
            w.back_up_replicas(2);
            for _ in 0..3 {
                fill(w, 64);
                w.until("everything is clean again", |w| w.is_clean());
            }
            w.kill_node(2, true);
            w.roll_back_replicas(2);
            if take_over {
                w.kill_gateway(0);
                w.want_on(1, false);
            }
            start(w, 2);
            let gateway = usize::from(take_over);
            w.until("it is served", |w| w.takes_requests(gateway));
            for first in [0, 64, 128, 192] {
                w.read(1, gateway, first, 64);
                w.await_replies();
            }
        });
    }
}

#[test]
fn voters_restored_from_a_backup_stop_the_volume() {
    let mut refused = 0;
    for seed in 1..=6 {
        let outcome = run_story(Setup::quiet(seed), |w| {
            w.open();
            fill(w, 64);
            let n2 = Party::Node(2);
            // Node 2 stops voting but keeps its replica. Like the two witnesses, it learns nothing
            // of what follows.
            for member in [0, 1, 3, 4] {
                let other = w.member_party(member);
                w.cut(n2, other);
                w.cut(other, n2);
            }
            w.copy_log(3);
            w.copy_log(4);
            for gateway in [1, 0, 1] {
                w.want_on(gateway, true);
                w.until("it is served", |w| w.takes_requests(gateway));
                w.write(gateway, gateway, 0, 8, false);
                w.until("it is written", |w| w.client_is_idle(gateway));
            }
            w.kill_gateway(0);
            w.kill_gateway(1);
            w.kill_node(0, false);
            w.kill_node(1, false);
            for witness in 0..2 {
                w.kill_witness(witness);
                w.restore_log(3 + witness);
                w.start_member(3 + witness);
            }
            for member in [0, 1, 3, 4] {
                let other = w.member_party(member);
                w.reconnect(n2, other);
                w.reconnect(other, n2);
            }
            w.start_gateway(0);
            w.start_gateway(1);
            w.run_for(20 * SECOND);
            // Every gateway that opens the volume finds a replica with a newer epoch.
            for gateway in 0..2 {
                if w.takes_requests(gateway) {
                    w.read(4 + gateway, gateway, 0, 8);
                }
            }
            w.run_for(20 * SECOND);
        });
        match outcome {
            Ok(outcome) => refused += outcome.counters.refusing,
            Err(failure) => panic!("{failure}"),
        }
    }
    assert!(refused > 0, "nobody noticed");
}

#[test]
fn a_volume_on_the_space_of_a_deleted_one_shows_nothing_of_it() {
    let setup = Setup {
        stripes: 2,
        pool_bytes: 4 << 20,
        ..Setup::quiet(5)
    };
    let outcome = run_scenario(setup, |w| {
        w.open();
        fill(w, 700);
        for _ in 0..2 {
            w.kill_node(1, true);
            w.want_recreated();
            w.run_for(3 * SECOND);
            start(w, 1);
            w.until("it is there again", |w| w.is_recreated() && w.is_serving());
            for first in (0..640).step_by(64) {
                w.read(0, 0, first, 64);
                w.await_replies();
                assert!(
                    w.history().last_read().iter().all(|v| *v == 0),
                    "a new volume reads as zeroes"
                );
            }
            w.write(0, 0, 8, 8, false);
            w.await_replies();
        }
    });
    match outcome {
        Ok(outcome) => assert_eq!(outcome.counters.recreated, 2),
        Err(failure) => panic!("{failure}"),
    }
}

#[test]
fn a_replica_that_has_lost_its_files_is_filled_again() {
    scenario(|w| {
        w.open();
        fill(w, 256);
        w.kill_node(1, true);
        for replica in w.replicas_of(1) {
            w.lose_files(replica);
        }
        start(w, 1);
        w.kill_gateway(0);
        w.want_on(1, false);
        w.until("b is back", |w| {
            w.takes_requests(1) && w.in_sync() == [0, 1, 2]
        });
        w.read(0, 1, 0, 64);
        w.await_replies();
    });
}

#[test]
fn a_rebuilt_replica_does_not_become_the_last_member_before_it_has_stored_the_set() {
    for seed in 1..=4 {
        let ran = run_scenario(
            Setup {
                nodes: 2,
                witnesses: 3,
                replicas: 2,
                ..Setup::quiet(seed)
            },
            |w| {
                w.open();
                fill(w, 256);
                w.kill_node(1, true);
                for replica in w.replicas_of(1) {
                    w.lose_files(replica);
                }
                w.until("b is evicted", |w| w.in_sync() == [0]);
                start(w, 1);
                w.until("b has joined", |w| w.in_sync() == [0, 1]);
                // The gateway loses A before it learns of the commit, and B fails to store the set.
                w.cut(GATEWAY, A);
                w.reset_link(0, 0);
                w.nodes[1].faults.slow = 100;
                w.nodes[1].faults.fail_sync = true;
                w.run_for(5 * SECOND);
                assert_eq!(w.in_sync(), [0, 1], "a is evicted too early");
            },
        );
        assert_eq!(
            ran.unwrap_or_else(|failure| panic!("{failure}"))
                .counters
                .recovers,
            0
        );
    }
}

#[test]
fn page_cache_contents_from_a_failed_sync_are_not_trusted_after_a_kill() {
    for seed in 1..=10 {
        scenario_of(seed, |w| {
            w.open();
            fill(w, 64);
            w.write(0, 0, 0, 32, false);
            w.await_replies();
            let written = w.history().len() as u32;
            w.nodes[1].faults.fail_sync = true;
            w.flush(0, 0);
            w.await_replies();
            // Before it has opened its replica again.
            w.run_for(50 * MS);
            w.kill_node(1, false);
            start(w, 1);
            w.until("b is back", |w| w.in_sync() == [0, 1, 2]);
            w.flush(0, 0);
            w.await_replies();
            for node in [0, 2] {
                w.kill_node(node, false);
            }
            w.until("only b is left", |w| w.in_sync() == [1]);
            w.kill_node(1, true);
            for node in [1, 0, 2] {
                start(w, node);
            }
            w.read(0, 0, 0, 32);
            w.await_replies();
            assert!(
                w.history().last_read().iter().all(|v| *v == written),
                "{written} was flushed"
            );
        });
    }
}

#[test]
fn killing_every_process_at_once_loses_nothing_that_was_acknowledged() {
    let mut power_ons = 0;
    for seed in 1..=12 {
        let faults = vec![
            Fault::KillAll,
            Fault::KillNode,
            Fault::CutGateway,
            Fault::TakeOver,
        ];
        let setup = Setup {
            ops: 400,
            faults,
            fault_every: 700 * MS,
            ..Setup::mixed(seed, 400)
        };
        match sim::run_seed(setup) {
            Ok(outcome) => power_ons += outcome.counters.power_ons,
            Err(failure) => panic!("{failure}"),
        }
    }
    assert_eq!(power_ons, 0, "a kill was taken for the loss of a cache");
}

#[test]
fn a_power_cut_before_a_new_sessions_first_flush_is_reported() {
    for seed in 1..=4 {
        let outcome = scenario_of(seed, World::cut_power_before_the_first_flush);
        assert_eq!(outcome.counters.power_ons, 1, "seed {seed}");
    }
}

#[test]
fn a_power_cut_during_reconciliation_loses_nothing_and_reports_no_loss() {
    for seed in 1..=4 {
        for is_second_cut in [false, true] {
            let setup = Setup::quiet(seed).with_only_layout_7();
            let outcome = run_scenario(setup, |w| w.cut_power_during_reconciliation(is_second_cut))
                .unwrap_or_else(|failure| panic!("{failure}"));
            let losses = u64::from(is_second_cut);
            assert_eq!(outcome.counters.power_ons, losses, "seed {seed}");
        }
    }
}

#[test]
fn a_cache_loss_is_reported_after_the_old_owners_last_acknowledgement() {
    for seed in 1..=3 {
        let outcome = scenario_of(seed, World::resume_owner_after_its_write_is_lost);
        assert_eq!(outcome.counters.power_ons, 2, "seed {seed}");
    }
}

#[test]
fn every_fault_alone_is_survived() {
    for (seed, fault) in (1..).zip(Fault::ALL.into_iter().chain([Fault::MetadataErrors])) {
        let setup = Setup {
            ops: 400,
            faults: vec![fault],
            fault_every: 500 * MS,
            ..Setup::mixed(seed, 400)
        };
        if let Err(failure) = sim::run_seed(setup) {
            panic!("{}: {failure}", fault.name());
        }
    }
}

#[test]
fn chunks_larger_than_a_request_are_split() {
    let setup = Setup {
        blocks: 2048,
        chunk_blocks: 1024,
        ..Setup::quiet(99)
    };
    let story = |w: &mut World| {
        w.open();
        w.write(0, 0, 0, 600, false);
        w.await_replies();
        w.read_sectors(1, 0, 3, 4096);
        w.await_replies();
    };
    run_scenario(setup, story).unwrap_or_else(|failure| panic!("{failure}"));
}
