//! A fixed set of simulator seeds. `cargo run --release -p sim` runs more.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use sim::{Counters, Feature, Moment, Setup, World, run_scenario, run_seed};

/// Requests per seed.
const OPS: u64 = 1000;

/// Runs the seeds in parallel, one per CPU.
fn run(seeds: Vec<u64>, setup: impl Fn(u64) -> Setup + Sync) -> Counters {
    let total = Mutex::new((Counters::default(), Vec::new()));
    let next = AtomicU64::new(0);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                    let ran = run_seed(setup(*seed));
                    let mut total = total.lock().expect("not poisoned");
                    match ran {
                        Ok(outcome) => total.0.add(&outcome.counters),
                        Err(failure) => total.1.push(failure.to_string()),
                    }
                }
            });
        }
    });
    let (counters, failures) = total.into_inner().expect("not poisoned");
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    counters
}

#[test]
fn no_seed_loses_or_mixes_data() {
    let total = run((1..=80).collect(), |seed| Setup::of_seed(seed, OPS));
    assert!(total.completed > 40_000, "{total:?}");
    assert!(
        total.faults.len() > 28,
        "faults of every class are injected: {total:?}"
    );
    assert!(
        total.joins > 100 && total.power_ons > 20 && total.set_changes > 150,
        "{total:?}"
    );
    assert!(
        total.terms > 100 && total.recreated > 5 && total.corrupted > 20,
        "{total:?}"
    );
    assert!(
        total.snapshots > 100 && total.grouped_snapshots > 10 && total.change_lists > 500,
        "{total:?}"
    );
    assert!(
        total.rollbacks > 2 && total.clones > 2 && total.flattenings > 2,
        "{total:?}"
    );
}

/// A full disk tears blocks on the only member. The volume closes after a replica has returned with
/// their last good copies, and before their repair.
#[test]
fn a_close_keeps_a_region_dirty_until_its_last_good_copy_has_spread() {
    let total = run(vec![20_270_101_217], |seed| {
        Setup::drawn(seed, 5_000, &[]).with_drawn_network(true)
    });
    assert!(total.joins > 0, "{total:?}");
}

/// A block of a clone's origin is damaged on one replica, and the node of the other stays off after
/// an outage.
#[test]
fn a_clone_waits_for_the_only_good_copy_of_its_origins_block() {
    let total = run(vec![270_106_363], |seed| {
        Setup::drawn(seed, 300, &[])
            .with_drawn_network(true)
            .with_drawn_guest()
    });
    assert!(total.site_outages > 0, "{total:?}");
}

#[test]
fn members_join_and_leave_under_faults() {
    let total = run((1..=12).collect(), |seed| {
        Setup::mixed(seed, OPS).with_changing_members()
    });
    assert!(total.voter_changes > 20 && total.removals > 5, "{total:?}");
}

#[test]
fn a_voter_that_stays_dead_is_replaced() {
    for seed in 1..=3 {
        let ran = run_scenario(
            Setup::quiet(seed).with_changing_members(),
            World::lose_a_voter_for_good,
        );
        ran.unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn logged_writes_survive_power_cuts_and_a_corrupted_record() {
    for seed in 1..=2 {
        for moment in [Moment::InTheLog, Moment::Committing, Moment::Erased] {
            for setup in [Setup::quiet(seed), Setup::quiet(seed).with_only_layout_7()] {
                let ran = run_scenario(setup, |world| world.lose_power_after_logged_writes(moment));
                ran.unwrap_or_else(|failure| panic!("{moment:?}: {failure}"));
            }
        }
        let ran = run_scenario(
            Setup::quiet(seed),
            World::corrupt_a_record_before_a_power_cut,
        );
        ran.unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn a_flush_that_a_superseded_owner_completes_covers_the_new_owners_writes() {
    for old_gateway in [None, Some(1)] {
        let mut setup = Setup::quiet(1);
        setup.tuning.skips_flushes = true;
        setup.tuning.old_gateway = old_gateway;
        run_scenario(setup, World::flush_through_a_superseded_owner)
            .unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn replicas_convert_to_layout_7_and_serve_under_faults() {
    let total = run((1..=16).collect(), |seed| {
        Setup::drawn(seed, OPS, &[]).with_layout_7()
    });
    assert!(total.joins > 0 && total.snapshots > 0, "{total:?}");
}

#[test]
fn replicas_move_under_faults() {
    let total = run((1..=12).collect(), |seed| {
        Setup::mixed(seed, OPS).with_moving_replicas()
    });
    assert!(
        total.replicas_added > 20 && total.replicas_removed > 20,
        "{total:?}"
    );
}

#[test]
fn replicas_move_while_members_join_and_leave() {
    let total = run((1..=12).collect(), |seed| {
        Setup::with_features(seed, OPS, &[Feature::Moves, Feature::Membership])
    });
    assert!(
        total.replicas_added > 10 && total.voter_changes > 10 && total.nodes_removed > 0,
        "{total:?}"
    );
}

#[test]
fn reservations_and_compare_and_write_hold_under_faults() {
    let total = run((1..=8).collect(), |seed| {
        Setup::mixed(seed, OPS).with_reservations()
    });
    assert!(total.swaps > 50 && total.preemptions > 10, "{total:?}");
}

#[test]
fn two_gateways_forward_and_take_over_under_faults() {
    let total = run((1..=8).collect(), |seed| {
        Setup::with_features(seed, OPS, &[Feature::TwoGateways])
    });
    assert!(total.forwarded > 2_000 && total.take_overs > 5, "{total:?}");
}

#[test]
fn owners_follow_their_guests_under_faults() {
    // A swap needs a healthy volume, so only about half of the seeds have one.
    let total = run((1..=16).collect(), |seed| {
        Setup::drawn(seed, OPS, &[Feature::TwoGateways]).with_guest(500)
    });
    assert!(total.faults["automatic swap"] > 3, "{total:?}");
}

#[test]
fn nvme_hosts_fail_over_and_reconnect_under_faults() {
    let required = |seed| {
        if seed <= 3 {
            &[Feature::Nvme, Feature::TwoGateways][..]
        } else {
            &[Feature::Nvme]
        }
    };
    let total = run((1..=6).collect(), |seed| {
        Setup::with_features(seed, OPS, required(seed))
    });
    assert!(
        total.forwarded > 2_000 && total.repeated > 20 && total.take_overs > 0,
        "{total:?}"
    );
    assert!(
        total.replaced_controllers > 10 && total.busy_controllers > 0,
        "{total:?}"
    );
}

#[test]
fn backups_equal_their_snapshots_and_restore_live_under_faults() {
    let total = run((1..=6).collect(), |seed| {
        Setup::drawn(seed, 300, &[Feature::Backups, Feature::LiveRestores])
    });
    assert!(total.backups > 0 && total.restores > 0, "{total:?}");
}

#[test]
fn resizes_move_replicas_out_of_full_pools_under_faults() {
    let total = run((1..=4).collect(), |seed| {
        Setup::with_features(seed, 600, &[Feature::TightPools])
    });
    assert!(total.resize_moves > 0 && total.resizes > 0, "{total:?}");
}

#[test]
fn a_seed_always_gives_the_same_run() {
    for seed in [3, 7, 11, 23] {
        let digest = || {
            run_seed(Setup::of_seed(seed, OPS))
                .map_err(|f| f.to_string())
                .expect("passes")
                .digest
        };
        assert_eq!(digest(), digest(), "seed {seed}");
    }
}

#[test]
fn the_cluster_keeps_working_under_one_fault_at_a_time() {
    let is_single = |seed: &u64| Setup::of_seed(*seed, OPS).single_faults;
    let total = run((100..1_000).filter(is_single).take(20).collect(), |seed| {
        Setup::of_seed(seed, OPS)
    });
    assert!(total.faults.len() > 20 && total.joins > 20, "{total:?}");
}

#[test]
fn longer_runs_lose_no_data() {
    let total = run((1_001..=1_015).collect(), |seed| {
        Setup::of_seed(seed, 5 * OPS)
    });
    assert!(total.completed > 40_000, "{total:?}");
}
