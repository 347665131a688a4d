//! Voters whose raft state is damaged or out of date.

use sim::{Fault, LogDamage, Setup, World, run_scenario, run_seed};

const DAMAGES: [LogDamage; 4] = [
    LogDamage::LastWrite,
    LogDamage::Old,
    LogDamage::Empty,
    LogDamage::WithPromise,
];

fn run(scenario: impl Fn(&mut World)) {
    for seed in 1..=4 {
        if let Err(failure) = run_scenario(Setup::quiet(seed), &scenario) {
            panic!("{failure}");
        }
    }
}

#[test]
fn a_damaged_voter_and_stale_ones_wait_for_an_intact_voter() {
    for damage in DAMAGES {
        run(|w| w.boot_a_damaged_voter_beside_stale_ones(damage));
    }
}

#[test]
fn an_idle_leader_refills_a_damaged_follower() {
    for damage in DAMAGES {
        run(|w| w.return_a_damaged_follower(damage));
    }
}

#[test]
fn evictions_that_a_voter_has_dropped_need_no_operator() {
    run(World::forget_committed_evictions);
}

#[test]
fn a_restored_voter_applies_no_entry_that_was_replaced() {
    run(World::restore_a_log_with_replaced_entries);
}

#[test]
fn damaged_logs_among_other_faults_lose_nothing() {
    for seed in 1..=8 {
        let mut setup = Setup::mixed(seed, 600);
        setup.faults.extend([Fault::DamagedLog; 4]);
        if let Err(failure) = run_seed(setup) {
            panic!("{failure}");
        }
    }
}
