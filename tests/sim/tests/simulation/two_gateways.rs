//! Scripted failures of a volume with two gateways.

use sim::{Counters, Outage, Setup, World, run_scenario};

fn power_cut(seed: u64, outage: Outage) -> Counters {
    let ran = run_scenario(Setup::quiet(seed), |w| w.cut_power_under_two_gateways(outage));
    ran.unwrap_or_else(|failure| panic!("{outage:?}: {failure}")).counters
}

#[test]
fn hosts_survive_each_failure_of_a_gateway() {
    run_scenario(Setup::quiet(1), World::fail_each_gateway).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_live_owner_replays_its_writes_after_all_nodes_lose_power() {
    for outage in [Outage::OwnerReconnectsLate, Outage::LeaderMissesOwner, Outage::NetworkDown, Outage::OwnerCutOff] {
        for seed in 1..=2 {
            assert_eq!(power_cut(seed, outage).power_ons, 0, "{outage:?}");
        }
    }
}

#[test]
fn the_partner_takes_over_from_an_owner_that_died_in_the_power_cut() {
    let counters = power_cut(1, Outage::OwnerDies);
    assert!(counters.take_overs > 0 && counters.power_ons > 0, "{counters:?}");
}
