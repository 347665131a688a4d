use super::*;

#[test]
fn silent_node_times_out_but_a_local_pause_does_not_count() {
    let mut live = Liveness::new(0);
    assert_eq!(live.next(), 500);
    assert_eq!(live.look(250), Due::Nothing);
    assert_eq!(live.look(500), Due::Ping);
    assert_eq!(live.look(1_000), Due::Ping);
    assert_eq!(live.look(1_449), Due::Nothing);
    assert_eq!(live.next(), 1_450);
    assert_eq!(live.look(1_450), Due::GiveUp);
    let mut live = Liveness::new(0);
    assert_eq!(live.look(30_000), Due::Ping, "this process was stopped");
    assert_eq!(live.look(30_900), Due::Ping);
    assert_eq!(live.look(31_500), Due::GiveUp);
}

/// How long the link outlasts a node that is silent from `now` on.
fn silence_tolerated(live: &mut Liveness, now: u64) -> u64 {
    (now..now + 10_000)
        .find(|at| live.look(*at) == Due::GiveUp)
        .expect("the node times out")
        - now
}

#[test]
fn only_a_congested_network_extends_the_timeout() {
    let cases = [
        ("an idle LAN", 0, 0, 0, SILENT_MS),
        (
            "a full LAN that loses packets",
            25,
            9,
            50_000_000,
            SILENT_MS,
        ),
        ("a slow link with a short queue", 200, 0, 20_000, SILENT_MS),
        (
            "a slow link that loses packets",
            50,
            1,
            20_000,
            SILENT_MS + 1_400,
        ),
        ("a long queue", 900, 0, 20_000, SILENT_MS + 1_600),
        (
            "a very long queue",
            9_000,
            0,
            20_000,
            SILENT_MS + MAX_GRACE_MS,
        ),
    ];
    for (case, rtt_ms, losses, moved_bytes, expected) in cases {
        let mut live = Liveness::new(0);
        live.heard(500);
        live.on_sample(
            500,
            &TcpStats {
                rtt_ms,
                losses,
                ..TcpStats::default()
            },
            moved_bytes,
        );
        assert_eq!(silence_tolerated(&mut live, 500), expected, "{case}");
        live.on_sample(
            500 + GRACE_LASTS_MS,
            &TcpStats {
                losses,
                ..TcpStats::default()
            },
            moved_bytes,
        );
        assert_eq!(live.limit_ms(), SILENT_MS, "{case} has passed");
    }
}

#[test]
fn a_link_without_measurements_learns_from_the_others() {
    for (case, full, grace_ms, held_back, expected) in [
        (
            "a frozen or dead node behind a full link",
            true,
            0,
            false,
            SILENT_MS,
        ),
        ("a local firewall", false, 0, true, SILENT_MS),
        (
            "a local queue that overflows",
            true,
            0,
            true,
            SILENT_MS + HELD_BACK_GRACE_MS,
        ),
        (
            "losses on other links",
            true,
            1_400,
            false,
            SILENT_MS + 1_400,
        ),
    ] {
        let mut live = Liveness::new(0);
        live.on_nearby(0, Network { full, grace_ms }, || held_back);
        assert_eq!(silence_tolerated(&mut live, 0), expected, "{case}");
        assert!(
            held_back || live.network() == Network::default(),
            "{case} must not be passed on"
        );
    }
}

#[test]
fn unanswered_pings_are_a_backlog_only_while_data_moves() {
    let reports = |bytes_per_s: u64, answered: bool| {
        let mut live = Liveness::new(0);
        let times = (500..=5_000).step_by(500);
        let reports = times.filter_map(|now| {
            live.heard(now);
            assert_eq!(live.look(now), Due::Ping);
            live.on_ping_reply(if answered || now == 500 {
                now
            } else {
                KEEPALIVE_TAG
            });
            live.on_sample(now, &TcpStats::default(), now * bytes_per_s / 1_000)
        });
        reports.collect::<Vec<_>>()
    };
    assert_eq!(
        reports(40_000, false),
        [Congestion::Backlog { since: 500 }; 7]
    );
    assert_eq!(reports(40_000, true), []);
    assert_eq!(reports(344, false), [], "only pings and keepalives move");
}

#[test]
fn a_reply_that_trickles_in_is_reported() {
    let mut live = Liveness::new(0);
    let reads = [
        (100, false),
        (101, true),
        (900, false),
        (912, false),
        (924, false),
        (936, false),
    ];
    let reports = reads.map(|(now, completed)| live.on_received(now, completed));
    assert_eq!(
        reports,
        [None, None, None, None, Some(Congestion::SlowReply), None]
    );
}

#[test]
fn a_resting_link_pings_rarely_and_a_request_gets_the_usual_timeout() {
    let mut live = Liveness::new(100);
    live.set_resting(100, true);
    assert_eq!(
        (live.look(1_999), live.next(), live.look(2_000)),
        (Due::Nothing, 2_000, Due::Ping)
    );
    live.heard(2_001);
    assert_eq!(silence_tolerated(&mut live, 2_001), 1_999 + SILENT_MS);
    let mut live = Liveness::new(100);
    live.set_resting(100, true);
    live.set_resting(1_900, false);
    assert_eq!(silence_tolerated(&mut live, 1_900), SILENT_MS);
}

/// The silence until a link gives up, if requests wait from `start` on.
fn wait_tolerated(live: &mut Liveness, start: u64, timeout_ms: u64) -> u64 {
    let times_out = |now: &u64| {
        live.on_waiting(*now, timeout_ms);
        *now >= live.next() && live.look(*now) == Due::GiveUp
    };
    (start..start + 10_000).find(times_out).unwrap() - start
}

#[test]
fn node_timeout_follows_the_round_trip_down_to_the_setting() {
    for (timeout_ms, round_trip_ms, expected) in [
        (600, 1, 600),
        (600, 100, 800),
        (600, 400, SILENT_MS),
        (SILENT_MS, 1, SILENT_MS),
        (3_000, 400, 3_000),
    ] {
        let mut live = Liveness::new(0);
        assert_eq!(live.look(500), Due::Ping);
        live.on_received(500 + round_trip_ms, true);
        live.on_ping_reply(500);
        assert_eq!(
            wait_tolerated(&mut live, 500 + round_trip_ms, timeout_ms),
            expected
        );
    }
}

#[test]
fn short_timeout_does_not_apply_to_an_idle_link_or_after_a_local_pause() {
    let mut live = Liveness::new(0);
    live.on_waiting(0, 600);
    live.heard(ALERT_MS);
    assert_eq!(silence_tolerated(&mut live, ALERT_MS), SILENT_MS);

    let mut live = Liveness::new(0);
    live.on_waiting(0, 600);
    assert_eq!(wait_tolerated(&mut live, 700, 600), SILENT_MS - 700);
}
