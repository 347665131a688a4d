//! A fixed set of simulator seeds. `cargo run --release -p sim` runs more.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use sim::{Counters, Moment, Setup, World, run_scenario, run_seed};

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
    assert!(total.faults.len() > 28, "faults of every class are injected: {total:?}");
    assert!(total.joins > 100 && total.power_ons > 20 && total.set_changes > 150, "{total:?}");
    assert!(total.terms > 100 && total.recreated > 5 && total.corrupted > 20, "{total:?}");
}

#[test]
fn members_join_and_leave_under_faults() {
    let total = run((1..=12).collect(), |seed| Setup::mixed(seed, OPS).with_changing_members());
    assert!(total.voter_changes > 20 && total.removals > 5, "{total:?}");
}

#[test]
fn a_voter_that_stays_dead_is_replaced() {
    for seed in 1..=3 {
        let ran = run_scenario(Setup::quiet(seed).with_changing_members(), World::lose_a_voter_for_good);
        ran.unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn logged_writes_survive_power_cuts_and_a_corrupted_record() {
    for seed in 1..=2 {
        for moment in [Moment::InTheLog, Moment::Committing, Moment::Erased] {
            let ran = run_scenario(Setup::quiet(seed), |world| world.lose_power_after_logged_writes(moment));
            ran.unwrap_or_else(|failure| panic!("{moment:?}: {failure}"));
        }
        let ran = run_scenario(Setup::quiet(seed), World::corrupt_a_record_before_a_power_cut);
        ran.unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn replicas_move_under_faults() {
    let total = run((1..=12).collect(), |seed| Setup::mixed(seed, OPS).with_moving_replicas());
    assert!(total.replicas_added > 20 && total.replicas_removed > 20, "{total:?}");
}

#[test]
fn reservations_and_compare_and_write_hold_under_faults() {
    let total = run((1..=8).collect(), |seed| Setup::mixed(seed, OPS).with_reservations());
    assert!(total.swaps > 50 && total.preemptions > 10, "{total:?}");
}

#[test]
fn two_gateways_forward_and_take_over_under_faults() {
    let total = run((1..=8).collect(), |seed| Setup::of_pair(seed, OPS));
    assert!(total.forwarded > 2_000 && total.take_overs > 5, "{total:?}");
    run_scenario(Setup::quiet(1), World::fail_each_gateway).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_seed_always_gives_the_same_run() {
    for seed in [3, 7, 11, 23] {
        let digest = || run_seed(Setup::of_seed(seed, OPS)).map_err(|f| f.to_string()).expect("passes").digest;
        assert_eq!(digest(), digest(), "seed {seed}");
    }
}

/// Each of these seeds once found a bug, with the given number of requests.
#[test]
fn regression_seeds_pass() {
    run(
        vec![
            55,
            77_000_383,
            77_000_930,
            77_001_837,
            77_002_072,
            90_000_007,
            90_000_186,
            90_002_933,
            95_000_035,
            95_001_521,
            95_002_057,
            96_002_618,
            96_003_754,
            98_000_243,
            98_003_999,
            100_003_844,
            110_001_721,
            120_009_101,
            170_000_954,
            170_009_437,
            210_000_818,
            210_005_600,
        ],
        |seed| Setup::mixed(seed, OPS),
    );
    run(vec![20_093, 30_050, 30_079, 30_118], |seed| Setup::mixed(seed, 5 * OPS));
    // These seeds need the `Setup` variants under which they were found.
    run(
        vec![
            710_000_223,
            710_000_622,
            710_000_952,
            720_000_251,
            720_000_767,
            740_000_190,
            770_003_722,
            770_005_238,
            800_000_834,
            800_009_243,
            800_009_304,
        ],
        |seed| Setup::before_metadata_errors(seed, OPS),
    );
    run(vec![840_000_002, 840_000_106], |seed| Setup::before_metadata_errors(seed, 5 * OPS));
    run(
        vec![
            880_000_678,
            882_001_339,
            890_001_571,
            895_001_269,
            900_000_641,
            900_400_083,
            900_501_887,
            900_504_114,
            900_509_533,
        ],
        |seed| Setup::before_lulls(seed, 5 * OPS),
    );
    run(vec![900_620_835, 900_681_176, 900_681_226, 900_701_019], |seed| Setup::before_layout_4(seed, 5 * OPS));
}
