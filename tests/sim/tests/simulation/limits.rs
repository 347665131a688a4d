//! Limits on IOPS and bandwidth in the simulator, whose clock makes rates exact. Each run ends with
//! the usual checks of the replicas and the history.

use proto::cluster::LimitKind::{Bandwidth, Iops, WriteIops};
use sim::{MS, SECOND, Setup, World, run_scenario};

fn scenario(story: impl FnOnce(&mut World)) {
    let ran = run_scenario(Setup::quiet(1), |w| {
        w.open();
        story(w);
        w.limit(0, &[], 0);
    });
    ran.unwrap_or_else(|failure| panic!("{failure}"));
}

/// Keeps eight clients busy with reads and writes of `blocks`, and asserts their total within 5 %.
#[track_caller]
fn expect(w: &mut World, seconds: u64, blocks: u64, per_second: u64) {
    let before = w.counters.completed;
    let end = w.now() + seconds * SECOND;
    while w.now() < end {
        for client in 0..8 {
            match (w.client_is_idle(client), client % 2) {
                (false, _) => {}
                (true, 0) => w.read(client, 0, client as u64 * blocks, blocks),
                (true, _) => w.write(client, 0, client as u64 * blocks, blocks, false),
            }
        }
        w.run_for(MS);
    }
    let count = w.counters.completed - before;
    let goal = per_second * seconds;
    assert!(
        count.abs_diff(goal) * 20 <= goal,
        "{count} requests in {seconds} s"
    );
}

#[test]
fn a_volume_follows_its_limits_as_they_change() {
    scenario(|w| {
        w.limit(0, &[(Iops, 100)], 0);
        expect(w, 3, 1, 100);
        w.limit(0, &[(Bandwidth, 1 << 20)], 0);
        expect(w, 3, 4, 64);
        w.limit(0, &[(Iops, 50)], 4_000);
        expect(w, 4, 1, 100);
        expect(w, 4, 1, 50);
    });
}

#[test]
fn a_throttled_request_is_no_stall_delays_no_flush_and_can_be_aborted() {
    scenario(|w| {
        w.limit(0, &[(Bandwidth, 4_096)], 0);
        w.write(0, 0, 0, 64, false);
        w.write(1, 0, 64, 1, false);
        w.run_for(30 * SECOND);
        assert!(w.client_is_idle(0) && w.throttling(0).waiting == 1);
        let status = w.status(0);
        assert_eq!(
            (status.waits, status.io.oldest_ms, status.io.stalled_ms),
            (None, 0, 0)
        );
        w.flush(0, 0);
        assert!(w.run_until(SECOND, |w| w.client_is_idle(0)));
        w.abort_request(1);
        assert!(w.idle() && w.counters.aborted == 1);
    });
}

#[test]
fn closing_a_volume_finishes_its_throttled_requests() {
    let ran = run_scenario(Setup::quiet(2), |w| {
        w.open();
        w.limit(0, &[(WriteIops, 1)], 0);
        for client in 0..12 {
            w.write(client, 0, client as u64, 1, false);
        }
        w.close_session(0);
        assert!(w.run_until(2 * SECOND, |w| w.idle()));
        assert_eq!((w.counters.completed, w.counters.unanswered), (12, 0));
    });
    ran.unwrap_or_else(|failure| panic!("{failure}"));
}
