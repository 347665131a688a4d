//! Finds the links whose measured bandwidth is far below that of the others, without I/O.

use proto_cluster::cluster::Principal;
use proto_cluster::network::{BrokenLink, LinkFault};

use super::result::Answer;

/// A link lags if the fastest link carries this many times as much. Ethernet's speeds differ by ten.
const FACTOR: u64 = 8;
/// A lagging link is a fault below 200 Mbit/s. Above that, its hardware or a busy host may be the
/// whole explanation.
const FAULT_BELOW_BYTES_PER_SECOND: u64 = 25_000_000;

/// A link whose bandwidth is far below the best.
pub(super) struct Laggard {
    pub link: BrokenLink,
    pub bytes_per_second: u64,
    pub best_bytes_per_second: u64,
}

impl Laggard {
    pub fn is_fault(&self) -> bool {
        self.bytes_per_second < FAULT_BELOW_BYTES_PER_SECOND
    }

    pub fn is_between(&self, from: &Principal, to: &Principal) -> bool {
        self.link.from == *from && self.link.to == *to
    }
}

/// The lagging links, slowest first.
pub(super) fn laggards(answers: &[Answer]) -> Vec<Laggard> {
    let all = answers.iter().flat_map(|it| &it.measurements);
    let best = all.filter_map(|it| it.bytes_per_second).max().unwrap_or(0);
    let mut found = Vec::new();
    for answer in answers {
        for measured in &answer.measurements {
            if let Some(rate) = measured.bytes_per_second.filter(|it| *it < best / FACTOR) {
                found.push(Laggard {
                    link: BrokenLink {
                        from: answer.from.clone(),
                        to: measured.to.daemon.clone(),
                        port: measured.to.port,
                        fault: LinkFault::Slow,
                    },
                    bytes_per_second: rate,
                    best_bytes_per_second: best,
                });
            }
        }
    }
    found.sort_by_key(|it| it.bytes_per_second);
    found
}

/// Such as `9.6 Mbit/s`.
pub(super) fn rate_words(bytes_per_second: u64) -> String {
    let megabits = bytes_per_second as f64 * 8.0 / 1e6;
    if megabits < 1e3 {
        format!("{megabits:.1} Mbit/s")
    } else {
        format!("{:.1} Gbit/s", megabits / 1e3)
    }
}
