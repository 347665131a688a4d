//! The scripted scenarios of the background budget.

use sim::{Setup, World, run_scenario};

fn check(story: fn(&mut World)) {
    for seed in 1..=2 {
        run_scenario(Setup::quiet(seed), story).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn a_queued_resync_ends_without_an_eviction_or_a_blocked_write() {
    check(World::resync_behind_other_volumes);
}

#[test]
fn a_scrub_advances_beside_resyncs() {
    check(World::scrub_beside_other_volumes);
}
