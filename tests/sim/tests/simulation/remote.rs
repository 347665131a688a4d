//! A remote gateway in the simulator. Each run ends with the usual checks of the replicas and the
//! history.

use proto::cluster::REMOTE_LEASE_MS;
use sim::{MS, Party, SECOND, Setup, World, run_scenario, run_seed};

const GATEWAY: Party = Party::Gateway(0);

fn scenario(setup: Setup, story: impl FnOnce(&mut World)) {
    run_scenario(setup.with_remote_gateway(), story).unwrap_or_else(|failure| panic!("{failure}"));
}

/// Cuts the gateway off from everything, or reconnects it.
fn set_online(w: &mut World, online: bool) {
    for other in (0..w.setup.nodes).map(Party::Node).chain([Party::Control]) {
        for (from, to) in [(GATEWAY, other), (other, GATEWAY)] {
            if online {
                w.reconnect(from, to)
            } else {
                w.cut(from, to)
            }
        }
    }
}

#[test]
fn read_ahead_returns_current_data_under_faults() {
    for seed in 1..=4 {
        run_seed(Setup::mixed(seed, 1_000).with_remote_gateway())
            .unwrap_or_else(|failure| panic!("{failure}"));
    }
    scenario(Setup::quiet(1), World::overwrite_cached_block);
    scenario(Setup::quiet(1), World::take_over_from_a_reader);
}

#[test]
fn cached_data_is_served_for_as_long_as_the_long_lease_lasts() {
    scenario(Setup::quiet(2), |w| {
        w.start_reading_ahead();
        set_online(w, false);
        w.run_for(8 * SECOND);
        w.read(0, 0, 32, 8);
        assert!(w.idle(), "the read needs neither a replica nor a renewal");
        w.run_for(REMOTE_LEASE_MS * MS - 8 * SECOND);
        w.read(0, 0, 40, 8);
        assert!(
            !w.run_until(5 * SECOND, |w| w.idle()),
            "the lease has expired"
        );
    });
}

#[test]
fn io_resumes_in_the_same_session_after_minutes_offline_or_asleep() {
    for (replicas, sleeps) in [(3, true), (1, false)] {
        scenario(
            Setup {
                replicas,
                ..Setup::quiet(3)
            },
            |w| {
                w.open();
                w.write(0, 0, 0, 700, false);
                w.until("the volume is clean", |w| w.idle() && w.is_clean());
                w.write(0, 0, 10, 8, false);
                w.read(1, 0, 600, 8);
                set_online(w, false);
                if sleeps {
                    w.freeze(GATEWAY);
                }
                w.run_for(180 * SECOND);
                w.thaw(GATEWAY);
                set_online(w, true);
                w.until("the requests complete", |w| w.idle() && w.is_clean());
                let counters = &w.counters;
                assert_eq!(
                    (
                        counters.sessions,
                        counters.failed_writes,
                        counters.unanswered,
                        counters.power_ons
                    ),
                    (1, 0, 0, 0)
                );
                assert!(
                    w.status(0).copied_bytes <= 2 * 8 * 4_096,
                    "{:?}",
                    w.status(0)
                );
            },
        );
    }
}

#[test]
fn a_large_discard_dirties_only_regions_that_hold_data() {
    // Only simulated nodes with layout 4 answer allocation queries.
    scenario(
        Setup {
            layout_4_nodes: 0b111,
            ..Setup::quiet(4)
        },
        |w| {
            w.open();
            w.zero(0, 0, 0, 700, false, true);
            w.await_replies();
            assert_eq!(w.status(0).dirty_regions, 0);
            w.write(0, 0, 300, 8, false);
            w.await_replies();
            w.zero(0, 0, 0, 700, false, true);
            w.await_replies();
            assert_eq!(w.status(0).dirty_regions, 1);
            w.read(0, 0, 300, 8);
        },
    );
}

#[test]
fn a_caretaker_resyncs_a_volume_that_a_dead_remote_gateway_left_open() {
    scenario(Setup::for_snapshots(5), |w| {
        w.open();
        w.kill_node(2, false);
        w.write(0, 0, 0, 8, true);
        w.await_replies();
        assert_eq!(w.in_sync().len(), 2);
        w.kill_gateway(0);
        w.want_nowhere();
        w.start_node(2);
        let is_resynced = |w: &mut World| w.in_sync().len() == 3;
        assert!(
            !w.run_until(REMOTE_LEASE_MS * MS - SECOND, is_resynced),
            "the lease still runs"
        );
        assert!(w.run_until(30 * SECOND, is_resynced));
        w.want_on(1, false);
    });
}
