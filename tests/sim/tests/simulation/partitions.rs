//! Servers that are half there: one-way and partial partitions, and a flapping node.

use client::mirror::{FaultReason, Standing};
use sim::{Partition, Party, SCRIPTED_WAIT_MS, SECOND, Setup, World, run_scenario, run_seed};

fn run(setup: Setup, scenario: impl FnOnce(&mut World)) {
    run_scenario(setup, scenario).unwrap_or_else(|failure| panic!("{failure}"));
}

fn survives(partition: Partition) {
    for (seed, pair, min_in_sync) in [(1, true, 1), (2, true, 2), (3, false, 1), (4, false, 2)] {
        let setup = Setup {
            pair,
            min_in_sync,
            ..Setup::three_hosts(seed)
        };
        run(setup, |world| world.survive_partition(partition));
    }
}

#[test]
fn a_deaf_owner_leaves_the_volume_usable_on_the_other_hosts() {
    survives(Partition::DEAF_OWNER);
}

#[test]
fn an_owner_that_has_regained_a_replica_may_evict_another() {
    let setup = Setup {
        min_in_sync: 2,
        ..Setup::three_hosts(1)
    };
    run(setup, World::move_a_cut_to_another_replica);
}

#[test]
fn a_volume_stays_if_its_partner_is_cut_off_too() {
    run(Setup::three_hosts(1), World::cut_off_both_gateways);
}

#[test]
fn writes_resume_if_the_owner_reaches_only_its_own_node() {
    survives(Partition::OWNER_WITHOUT_DATA);
}

#[test]
fn an_owner_that_follows_its_guest_settles_under_flapping_links() {
    let setup = Setup::three_hosts(1).with_guest(SCRIPTED_WAIT_MS);
    run(setup, World::flap_the_links_of_a_guest);
}

#[test]
fn an_owner_follows_its_guest_only_once_the_source_is_revoked() {
    let setup = Setup::three_hosts(1).with_guest(SCRIPTED_WAIT_MS);
    run(setup, World::keep_two_hosts_admitted);
}

#[test]
fn writes_resume_under_random_partitions() {
    for seed in 1..=3 {
        run_seed(Setup::three_hosts(seed)).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn the_voter_that_reaches_both_others_becomes_the_leader() {
    let setup = Setup {
        pair: false,
        ..Setup::three_hosts(1)
    };
    run(setup, |world| {
        world.open();
        let leader = world.leaders()[0];
        world.cut(Party::Node(leader), Party::Node((leader + 1) % 3));
        world.until("the third node leads", |it| {
            it.leaders() == [(leader + 2) % 3]
        });
        assert!(!world.run_until(30 * SECOND, |it| it.leaders() != [(leader + 2) % 3]));
    });
}

/// Freezes node 2 repeatedly under a write, and returns how many of the writes stalled.
fn flap(world: &mut World, freezes: u64) -> usize {
    let mut stalls = 0;
    for block in 0..freezes {
        world.run_for(6 * SECOND);
        world.freeze(Party::Node(2));
        world.write(0, 0, block, 1, false);
        stalls += usize::from(!world.run_until(SECOND / 2, |it| it.idle()));
        world.run_for(3 * SECOND);
        world.thaw(Party::Node(2));
    }
    world.run_for(2 * SECOND);
    stalls
}

fn is_held_out(world: &World, hold_secs: u16) -> bool {
    let held = Standing::Missing(FaultReason::Flapping { hold_secs });
    world
        .status(0)
        .replicas
        .iter()
        .any(|it| it.standing == held)
}

#[test]
fn a_flapping_node_is_held_out_for_a_growing_time_unless_it_is_needed() {
    run(Setup::quiet(1), |world| {
        world.open();
        assert_eq!(flap(world, 10), 3);
        assert!(is_held_out(world, 30));
        world.until("the node is back", |it| it.in_sync() == [0, 1, 2]);

        assert_eq!(flap(world, 1), 1);
        world.run_for(35 * SECOND);
        assert!(is_held_out(world, 60));
        world.kill_node(1, false);
        assert!(world.run_until(5 * SECOND, |it| it.in_sync() == [0, 2]));
    });
}
