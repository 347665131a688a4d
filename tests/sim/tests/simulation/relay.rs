//! Relayed writes in the simulator. Each run ends with the usual checks of the replicas and the
//! history.

use client::mirror::Reach;
use proto::cluster::WritePath;
use sim::{Counters, MS, Party, RelaySetup, SECOND, Setup, Traffic, World, run_scenario, run_seed};

const UPLINK: Traffic = Traffic::From(Party::Gateway(0));
const BLOCK_BYTES: u64 = 4_096;

fn scenario(relay: Option<RelaySetup>, story: impl FnOnce(&mut World)) -> Counters {
    let ran = run_scenario(
        Setup {
            relay,
            ..Setup::quiet(1)
        },
        story,
    );
    ran.unwrap_or_else(|failure| panic!("{failure}")).counters
}

/// `auto`, on links of this class.
fn auto(reach: Reach) -> Option<RelaySetup> {
    Some(RelaySetup {
        path: WritePath::Auto,
        reach,
        ..RelaySetup::SOUND
    })
}

#[test]
fn faulty_relays_lose_and_mix_no_data() {
    let mut total = Counters::default();
    for seed in 101..=112 {
        let ran = run_seed(Setup::mixed(seed, 1_000).with_relay());
        total.add(&ran.unwrap_or_else(|failure| panic!("{failure}")).counters);
    }
    for fault in [
        "relay lost",
        "relay late",
        "relay duplicated",
        "relay corrupt",
        "payload asked for",
    ] {
        assert!(total.faults.contains_key(fault), "no {fault}: {total:?}");
    }
}

#[test]
fn a_faulty_relay_evicts_no_other_replica() {
    let sound = RelaySetup::SOUND;
    let late = RelaySetup {
        late: 1000,
        late_micros: (10 * SECOND, 20 * SECOND),
        ..sound
    };
    for relay in [
        RelaySetup {
            lost: 1000,
            ..sound
        },
        RelaySetup {
            corrupt: 1000,
            ..sound
        },
        late,
    ] {
        scenario(None, |w| w.write_through_a_faulty_relay(relay));
    }
    scenario(None, World::relay_through_a_hung_node);
    assert_eq!(
        scenario(None, World::overflow_the_relay_buffer).faults["payload asked for"],
        1
    );
}

#[test]
fn a_late_payload_neither_undoes_a_write_nor_escapes_the_replay() {
    scenario(None, World::overwrite_before_a_second_copy);
    scenario(None, World::flush_before_a_relayed_payload);
}

#[test]
fn one_copy_crosses_a_slow_uplink_and_fills_it() {
    for kbit in [500, 10_000] {
        scenario(auto(Reach::Slow), |w| {
            w.open();
            w.limit_bandwidth(UPLINK, kbit);
            w.write(0, 0, 0, 512, false);
            w.write(1, 0, 600, 1, false);
            let bytes = 513 * BLOCK_BYTES;
            assert!(
                w.run_until(bytes * SECOND / (kbit * 125) * 12 / 10, |w| w.idle()),
                "not done at {kbit} kbit/s"
            );
            assert_eq!((w.relays.gateway_bytes, w.counters.lost), (bytes, 0));
            w.limit_bandwidth(UPLINK, 1_000_000);
        });
    }
}

#[test]
fn a_slow_disk_causes_no_second_copy() {
    scenario(auto(Reach::Lan), |w| {
        w.open();
        w.nodes[1].faults.slow = 1_000;
        w.write(0, 0, 0, 64, true);
        assert!(!w.run_until(400 * MS, |w| w.idle()), "the write is late");
        w.nodes[1].faults.slow = 0;
        w.await_replies();
        assert_eq!(w.relays.gateway_bytes, 64 * BLOCK_BYTES);
    });
}

#[test]
fn a_replay_is_relayed() {
    scenario(auto(Reach::Slow), |w| {
        w.open();
        w.write(0, 0, 0, 1, false);
        w.await_replies();
        for node in 0..3 {
            w.kill_node(node, true);
        }
        for node in 0..3 {
            w.start_node(node);
        }
        w.read(0, 0, 0, 1);
        w.await_replies();
        assert_eq!(
            (w.relays.gateway_bytes, w.relays.forwarded),
            (2 * BLOCK_BYTES, 4)
        );
    });
}

#[test]
fn a_killed_relay_is_replaced_without_waiting_for_a_timer() {
    scenario(auto(Reach::Slow), |w| {
        w.open();
        w.write(0, 0, 0, 64, false);
        w.kill_node(0, false);
        assert!(w.run_until(100 * MS, |w| w.relays.gateway_bytes == 3 * 64 * BLOCK_BYTES));
        w.await_replies();
        assert_eq!(w.in_sync(), [1, 2]);
    });
}
