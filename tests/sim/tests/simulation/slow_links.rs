//! Links of limited bandwidth in the simulator, whose clock makes durations exact. Each run ends
//! with the usual checks of the replicas and the history.

use sim::{MS, Party, SECOND, Setup, Traffic, World, run_scenario};

const GATEWAY: Party = Party::Gateway(0);
const UPLINK: Traffic = Traffic::From(GATEWAY);
const DOWNLINK: Traffic = Traffic::To(GATEWAY);
/// Two clients move this many blocks each, which is 2 MiB together.
const BLOCKS: u64 = 256;

/// Runs `story` on an open volume, and then lifts the limit on `traffic`.
fn scenario(setup: Setup, traffic: Traffic, story: impl FnOnce(&mut World)) {
    let ran = run_scenario(setup, |w| {
        w.open();
        story(w);
        w.limit_bandwidth(traffic, 1_000_000);
    });
    ran.unwrap_or_else(|failure| panic!("{failure}"));
}

fn write(w: &mut World) {
    for client in 0..2 {
        w.write(client, 0, client as u64 * BLOCKS, BLOCKS, false);
    }
}

/// Asserts that `done` comes to hold within 1.3 times what `copies` of the data need at this rate.
fn near_the_ideal(w: &mut World, copies: u64, kbit: u64, done: impl FnMut(&mut World) -> bool) {
    let ideal = copies * 2 * BLOCKS * 4_096 * SECOND / (kbit * 125);
    let lost = w.counters.lost;
    assert!(
        w.run_until(ideal * 13 / 10, done),
        "not done at {kbit} kbit/s: {:?}",
        w.status(0)
    );
    assert_eq!(
        w.counters.lost, lost,
        "a replica was evicted at {kbit} kbit/s"
    );
}

#[test]
fn writes_fill_a_slow_uplink_and_leave_room_for_lease_renewals() {
    for (kbit, stripes, chunk_blocks) in [(500, 1, 256), (1_000, 3, 64), (10_000, 2, 16)] {
        scenario(
            Setup {
                stripes,
                chunk_blocks,
                ..Setup::quiet(kbit)
            },
            UPLINK,
            |w| {
                w.limit_bandwidth(UPLINK, kbit);
                write(w);
                near_the_ideal(w, 3, kbit, |w| w.idle());
                assert!(
                    w.bottlenecks.longest_queue() < 800 * MS,
                    "a queue of {} µs at {kbit} kbit/s",
                    w.bottlenecks.longest_queue()
                );
            },
        );
    }
}

#[test]
fn reads_fill_a_slow_downlink_without_being_duplicated() {
    for (kbit, stripes, chunk_blocks) in [(500, 1, 256), (1_000, 3, 64), (10_000, 2, 16)] {
        scenario(
            Setup {
                stripes,
                chunk_blocks,
                ..Setup::quiet(kbit)
            },
            DOWNLINK,
            |w| {
                write(w);
                w.await_replies();
                w.limit_bandwidth(DOWNLINK, kbit);
                for client in 0..2 {
                    w.read(client, 0, client as u64 * BLOCKS, BLOCKS);
                }
                near_the_ideal(w, 1, kbit, |w| w.idle());
            },
        );
    }
}

#[test]
fn a_replica_behind_a_slow_link_is_resynced_at_the_first_attempt() {
    let slow = Traffic::To(Party::Node(2));
    scenario(Setup::quiet(1), slow, |w| {
        w.kill_node(2, false);
        write(w);
        w.await_replies();
        w.limit_bandwidth(slow, 400);
        w.start_node(2);
        near_the_ideal(w, 1, 400, |w| w.in_sync() == [0, 1, 2]);
        assert_eq!(w.counters.late_copies, 0);
    });
}

#[test]
fn a_frozen_or_unreachable_node_is_evicted_as_fast_as_on_a_fast_link() {
    let faults: [fn(&mut World); 2] = [
        |w| w.freeze(Party::Node(1)),
        |w| w.cut(GATEWAY, Party::Node(1)),
    ];
    for fault in faults {
        scenario(Setup::quiet(2), UPLINK, |w| {
            w.limit_bandwidth(UPLINK, 1_000);
            write(w);
            w.run_for(15 * SECOND);
            fault(w);
            assert!(
                w.run_until(1_600 * MS, |w| w.counters.lost > 0),
                "the node was not detected"
            );
            assert!(w.run_until(60 * SECOND, |w| w.idle()));
            assert_eq!(w.in_sync(), [0, 2]);
        });
    }
}

#[test]
fn a_hung_disk_behind_a_slow_link_still_times_out() {
    scenario(Setup::quiet(3), UPLINK, |w| {
        w.limit_bandwidth(UPLINK, 3_000);
        w.nodes[1].faults.hangs = true;
        write(w);
        assert!(w.run_until(30 * SECOND, |w| w.idle()), "{:?}", w.status(0));
        assert_eq!(w.in_sync(), [0, 2]);
        w.nodes[1].faults.hangs = false;
        w.run_for(60 * SECOND);
    });
}
