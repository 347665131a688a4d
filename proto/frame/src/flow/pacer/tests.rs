use std::collections::VecDeque;

use super::*;

/// Senders that always have data, behind one bottleneck with an unlimited buffer.
struct Bottleneck {
    now: u64,
    bytes_per_ms: u64,
    /// The delay that the path adds after the bottleneck, and the part of it that TCP knows as its
    /// minimum.
    delay_ms: u64,
    min_rtt_ms: u64,
    /// Each sender's pacer, its acknowledged bytes, and when it next tries to write.
    senders: Vec<(Pacer, u64, u64)>,
    queue: VecDeque<(usize, u64)>,
    /// Acknowledgements in transit: arrival time, sender and bytes.
    acknowledgements: VecDeque<(u64, usize, u64)>,
}

/// What a period of a run looked like.
struct Period {
    longest_queue_ms: u64,
    /// The bytes delivered for each sender.
    delivered: Vec<u64>,
}

impl Period {
    fn percent_of(&self, bytes: u64) -> u64 {
        self.delivered.iter().sum::<u64>() * 100 / bytes
    }
}

fn stats(unacknowledged: u64, min_rtt_ms: u64) -> TcpStats {
    TcpStats {
        unacknowledged,
        in_transit: unacknowledged > 0,
        segment_bytes: 1_448,
        min_rtt_ms,
        ..TcpStats::default()
    }
}

impl Bottleneck {
    fn new(kbit_per_s: u64, senders: usize, rtt_ms: u64) -> Self {
        Self {
            now: 0,
            bytes_per_ms: kbit_per_s / 8,
            delay_ms: rtt_ms,
            min_rtt_ms: rtt_ms,
            senders: (0..senders)
                .map(|_| (Pacer::new(0, 0, &stats(0, rtt_ms)), 0, 0))
                .collect(),
            queue: VecDeque::new(),
            acknowledgements: VecDeque::new(),
        }
    }

    fn run(&mut self, ms: u64) -> Period {
        let sharers = self.senders.len() as u64;
        let mut period = Period {
            longest_queue_ms: 0,
            delivered: vec![0; self.senders.len()],
        };
        for now in self.now..self.now + ms {
            for (index, (pacer, acknowledged, retry_at)) in self.senders.iter_mut().enumerate() {
                if now >= *retry_at {
                    pacer.observe(
                        now,
                        &stats(pacer.sent() - *acknowledged, self.min_rtt_ms),
                        sharers,
                    );
                    let bytes = pacer.allowance(now, sharers);
                    if bytes > 0 {
                        pacer.on_sent(now, bytes);
                        self.queue.push_back((index, bytes));
                    }
                    *retry_at = now + pacer.retry_ms(now);
                }
            }
            let queued: u64 = self.queue.iter().map(|(_, bytes)| bytes).sum();
            period.longest_queue_ms = period.longest_queue_ms.max(queued / self.bytes_per_ms);
            let mut budget = self.bytes_per_ms;
            while let Some((sender, left)) = self.queue.front_mut()
                && budget > 0
            {
                let bytes = budget.min(*left);
                budget -= bytes;
                *left -= bytes;
                period.delivered[*sender] += bytes;
                self.acknowledgements
                    .push_back((now + self.delay_ms, *sender, bytes));
                self.queue.pop_front_if(|(_, left)| *left == 0);
            }
            while let Some((_, sender, bytes)) =
                self.acknowledgements.pop_front_if(|(at, ..)| *at <= now)
            {
                self.senders[sender].1 += bytes;
            }
        }
        self.now += ms;
        period
    }
}

#[test]
fn senders_fill_a_shared_link_evenly_and_keep_its_queue_short() {
    for (kbit, senders, rtt_ms) in [
        (304, 3, 0),
        (1_000, 1, 0),
        (1_000, 3, 0),
        (1_000, 30, 0),
        (10_000, 3, 80),
    ] {
        let mut link = Bottleneck::new(kbit, senders, rtt_ms);
        link.run(20_000);
        let period = link.run(20_000);
        let case = format!(
            "{senders} senders at {kbit} kbit/s: {} ms, {:?}",
            period.longest_queue_ms, period.delivered
        );
        assert!(period.percent_of(kbit / 8 * 20_000) >= 97, "{case}");
        assert!(period.longest_queue_ms <= 250, "{case}");
        let share = |bytes: Option<&u64>| *bytes.unwrap();
        assert!(
            share(period.delivered.iter().max()) <= 3 * share(period.delivered.iter().min()),
            "{case}"
        );
    }
}

#[test]
fn a_fast_network_is_full_within_milliseconds() {
    let mut link = Bottleneck::new(10_000_000, 3, 0);
    link.run(3);
    assert_eq!(link.run(1_000).percent_of(1_250_000_000), 100);
}

#[test]
fn the_window_follows_a_change_of_speed() {
    let mut link = Bottleneck::new(50_000, 3, 0);
    link.run(3_000);
    link.bytes_per_ms = 125;
    link.run(10_000);
    assert!(link.run(5_000).longest_queue_ms <= 250);
    link.bytes_per_ms = 125_000;
    link.run(500);
    assert!(link.run(1_000).percent_of(125_000_000) >= 97);
}

#[test]
fn a_new_sender_gets_its_share_of_a_full_link() {
    let mut link = Bottleneck::new(100_000, 3, 0);
    link.run(5_000);
    link.senders
        .push((Pacer::new(link.now, link.now, &stats(0, 0)), 0, 0));
    link.run(3_000);
    let delivered = link.run(1_000).delivered;
    assert!(delivered[3] * 3 >= delivered[0], "{delivered:?}");
}

#[test]
fn a_queue_that_other_traffic_fills_does_not_starve_the_sender() {
    for delay_ms in [110, 250, 350, 450] {
        let mut link = Bottleneck::new(10_000, 3, 0);
        link.delay_ms = delay_ms;
        let percent = link.run(120_000).percent_of(1_250 * 120_000);
        assert!(percent >= 50, "{percent} % behind a queue of {delay_ms} ms");
        link.delay_ms = 0;
        link.run(5_000);
        assert!(
            link.run(30_000).longest_queue_ms <= 250,
            "the other traffic has ended"
        );
    }
}

#[test]
fn a_pause_resets_the_window_but_a_peer_that_does_not_read_leaves_it() {
    let mut link = Bottleneck::new(1_000_000, 1, 0);
    link.run(500);
    let pacer = &mut link.senders[0].0;
    let window = pacer.window;
    pacer.observe(
        900,
        &TcpStats {
            in_transit: false,
            ..stats(pacer.sent(), 0)
        },
        1,
    );
    assert_eq!(pacer.window, window);
    pacer.observe(5_000, &stats(0, 0), 1);
    assert_eq!(pacer.allowance(5_000, 1), 14_480);
}
