//! Volumes that share their links to the nodes.

use sim::{Feature, Setup, World, run_scenario, run_seed};

#[test]
fn a_stalled_volume_neither_delays_nor_disconnects_a_healthy_one() {
    for seed in 1..=3 {
        let setup = Setup::for_snapshots(seed).with_shared_links();
        run_scenario(setup, World::stall_a_volume_beside_a_healthy_one)
            .unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn seeds_with_shared_links_pass() {
    let (mut requests, mut barriers) = (0, 0);
    for seed in 1..=4 {
        let outcome = run_seed(Setup::drawn(seed, 300, &[Feature::SharedLinks]));
        let outcome = outcome.unwrap_or_else(|failure| panic!("{failure}"));
        requests += outcome.counters.shared_requests;
        barriers += outcome.counters.seat_barriers;
    }
    assert!(requests > 100 && barriers > 10, "{requests}, {barriers}");
}
