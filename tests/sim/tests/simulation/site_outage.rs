//! Outages of every node under load. Each run checks the deadlines of R8, and then the data.

use sim::{Counters, Owner, SECOND, Setup, SiteOutage, Stop, run_scenario};

fn layout_7(seed: u64) -> Setup {
    Setup::quiet(seed).with_scattered_writes()
}

/// The totals of three seeds.
fn survive(setup: impl Fn(u64) -> Setup, outage: &SiteOutage) -> Counters {
    let mut total = Counters::default();
    for seed in 1..=3 {
        let outcome = run_scenario(setup(seed), |w| {
            w.open();
            w.survive_site_outage(outage);
        });
        total.add(&outcome.unwrap_or_else(|it| panic!("{it}")).counters);
    }
    assert_eq!(total.site_outages, 3);
    total
}

#[test]
fn two_survivors_of_a_power_cut_serve_without_an_operator() {
    for owner in [Owner::Survives, Owner::Restarts, Owner::StaysOff] {
        let outage = SiteOutage {
            owner,
            ..SiteOutage::of(Stop::PowerCut, &[2])
        };
        let total = survive(layout_7, &outage);
        assert_eq!((total.recovers, total.medium), (0, 0), "{owner:?}");
        assert_eq!(total.power_ons == 0, owner == Owner::Survives, "{owner:?}");
    }
}

#[test]
fn further_cuts_during_the_boot_need_no_operator() {
    for uptime in [SECOND, 5 * SECOND, 7 * SECOND, 9 * SECOND] {
        let outage = SiteOutage {
            further_cuts: vec![uptime; 2],
            ..SiteOutage::of(Stop::PowerCut, &[0])
        };
        let total = survive(layout_7, &outage);
        assert_eq!((total.recovers, total.medium), (0, 0), "{uptime}");
    }
}

#[test]
fn servers_that_boot_far_apart_need_no_operator() {
    let outage = SiteOutage {
        boot_gap: 40 * SECOND,
        ..SiteOutage::of(Stop::PowerCut, &[])
    };
    assert_eq!(survive(layout_7, &outage).recovers, 0);
}

#[test]
fn clean_stops_and_kills_under_load_report_no_loss() {
    for stop in [Stop::Clean, Stop::Reboot, Stop::Kill] {
        for absent in [&[1][..], &[1, 2]] {
            let total = survive(layout_7, &SiteOutage::of(stop, absent));
            assert_eq!((total.power_ons, total.recovers), (0, 0), "{stop:?}");
        }
    }
}

/// The second stop ends the quorum, so the second eviction stays in doubt.
#[test]
fn any_two_of_three_servers_that_stopped_in_turn_serve() {
    let setup = |seed| Setup {
        witnesses: 0,
        ..layout_7(seed)
    };
    for absent in 0..3 {
        let outage = SiteOutage {
            owner: Owner::Survives,
            stop_gap: 4 * SECOND,
            ..SiteOutage::of(Stop::Reboot, &[absent])
        };
        let total = survive(setup, &outage);
        assert_eq!((total.power_ons, total.recovers), (0, 0), "{absent}");
    }
}

#[test]
fn older_layouts_report_no_loss_after_a_clean_stop() {
    let total = survive(Setup::quiet, &SiteOutage::of(Stop::Reboot, &[2]));
    assert_eq!((total.power_ons, total.recovers), (0, 0));
}

#[test]
fn a_lone_crashed_survivor_serves_after_two_minutes() {
    for write_cache in [true, false] {
        let setup = |seed| Setup {
            write_cache,
            ..layout_7(seed)
        };
        let total = survive(setup, &SiteOutage::of(Stop::PowerCut, &[0, 2]));
        assert_eq!((total.recovers, total.medium), (0, 0));
        assert_eq!(total.power_ons > 0, write_cache);
    }
}

#[test]
fn a_lone_survivor_waits_for_a_second_one_under_min_in_sync_2() {
    let setup = |seed| Setup {
        min_in_sync: 2,
        ..layout_7(seed)
    };
    let stops = [Stop::PowerCut, Stop::Reboot];
    let totals = stops.map(|stop| survive(setup, &SiteOutage::of(stop, &[1, 2])));
    let forced: u64 = totals.iter().map(|it| it.recovers).sum();
    assert!((1..6).contains(&forced), "the operator ends some waits");
}
