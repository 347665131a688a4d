//! I/O goes on without every set of hosts that is called safe to stop.

use sim::{Setup, StopTally, run_scenario};

/// Three nodes and two witnesses, each on its own host.
fn five_hosts(seed: u64) -> Setup {
    Setup {
        pair: true,
        reports_links: true,
        ..Setup::quiet(seed)
    }
}

/// How many sets were stopped, and how many were refused.
fn tally(setup: Setup, gateway_hosts: [usize; 2], down: &[usize]) -> (usize, usize) {
    let mut tally = StopTally::default();
    run_scenario(setup, |world| {
        tally = world.stop_safe_hosts(gateway_hosts, down)
    })
    .unwrap_or_else(|failure| panic!("{failure}"));
    (tally.stopped, tally.refused)
}

#[test]
fn any_one_of_three_servers_may_stop_unless_it_has_every_gateway() {
    for (pair, gateway_hosts, stopped) in [(true, [0, 1], 3), (true, [1, 1], 2), (false, [0, 1], 2)]
    {
        let setup = Setup {
            witnesses: 0,
            pair,
            ..five_hosts(1)
        };
        assert_eq!(tally(setup, gateway_hosts, &[]), (stopped, 7 - stopped));
    }
}

#[test]
fn any_two_of_five_hosts_may_stop_unless_they_have_both_gateways() {
    assert_eq!(tally(five_hosts(2), [0, 1], &[]), (14, 17));
}

#[test]
fn two_nodes_may_not_stop_if_writes_need_two_replicas() {
    let setup = Setup {
        pair: false,
        min_in_sync: 2,
        stripes: 2,
        ..five_hosts(3)
    };
    assert_eq!(tally(setup, [3, 4], &[]), (7, 24));
}

#[test]
fn a_host_that_is_down_counts_against_a_further_stop() {
    let setup = Setup {
        nvme: true,
        ..five_hosts(4)
    };
    assert_eq!(tally(setup, [0, 1], &[1]), (3, 12));
}
