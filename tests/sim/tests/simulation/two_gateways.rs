//! Scripted failures of a volume with two gateways.

use sim::{Counters, Outage, Setup, World, run_scenario};

fn power_cut(seed: u64, outage: Outage) -> Counters {
    let ran = run_scenario(Setup::quiet(seed), |w| {
        w.cut_power_under_two_gateways(outage)
    });
    ran.unwrap_or_else(|failure| panic!("{outage:?}: {failure}"))
        .counters
}

#[test]
fn hosts_survive_each_failure_of_a_gateway() {
    run_scenario(Setup::quiet(1), World::fail_each_gateway)
        .unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_live_owner_replays_its_writes_after_all_nodes_lose_power() {
    for outage in [
        Outage::OwnerReconnectsLate,
        Outage::LeaderMissesOwner,
        Outage::NetworkDown,
        Outage::OwnerCutOff,
        Outage::OwnerFirewalled,
    ] {
        for seed in 1..=2 {
            assert_eq!(power_cut(seed, outage).power_ons, 0, "{outage:?}");
        }
    }
}

#[test]
fn the_partner_takes_over_from_an_owner_that_died_in_the_power_cut() {
    let counters = power_cut(1, Outage::OwnerDies);
    assert!(
        counters.take_overs > 0 && counters.power_ons > 0,
        "{counters:?}"
    );
}

#[test]
fn owner_without_a_lease_refuses_no_command() {
    for is_nvme in [false, true] {
        let ran = run_scenario(Setup::quiet(1), |world| {
            world.expire_the_lease_under_a_fenced_host(is_nvme)
        });
        assert!(
            ran.unwrap_or_else(|failure| panic!("NVMe {is_nvme}: {failure}"))
                .counters
                .preemptions
                > 0
        );
    }
}

#[test]
#[cfg(feature = "mutants")]
fn refusal_without_a_lease_is_detected_in_both_protocols() {
    use proto::mutant::{Mutant, plant};
    for is_nvme in [false, true] {
        plant(Some(Mutant::RefusalUnconfirmed));
        let ran = run_scenario(Setup::quiet(1), |world| {
            world.expire_the_lease_under_a_fenced_host(is_nvme)
        });
        plant(None);
        let failure = ran.expect_err("no command was refused after the lease had expired");
        assert!(
            sim::mutants::plan(Mutant::RefusalUnconfirmed)
                .meant
                .contains(&failure.checker),
            "{failure}"
        );
    }
}
