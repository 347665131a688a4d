//! Turns a daemon's cumulative counters into rates.

use std::time::Duration;

use proto_cluster::stats::{LimitSample, OpStats};
use serde::Serialize;

/// Rates over one window. A latency is a mean, and is unknown if no request was timed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Io {
    pub read_iops: f64,
    pub write_iops: f64,
    pub read_bytes_per_second: f64,
    pub write_bytes_per_second: f64,
    pub read_latency_us: Option<f64>,
    pub write_latency_us: Option<f64>,
}

impl Io {
    /// The sum of the known parts, if there are any.
    pub fn sum(parts: impl IntoIterator<Item = Option<Self>>) -> Option<Self> {
        parts.into_iter().flatten().reduce(|a, b| Self {
            read_iops: a.read_iops + b.read_iops,
            write_iops: a.write_iops + b.write_iops,
            read_bytes_per_second: a.read_bytes_per_second + b.read_bytes_per_second,
            write_bytes_per_second: a.write_bytes_per_second + b.write_bytes_per_second,
            read_latency_us: weighted(
                (a.read_latency_us, a.read_iops),
                (b.read_latency_us, b.read_iops),
            ),
            write_latency_us: weighted(
                (a.write_latency_us, a.write_iops),
                (b.write_latency_us, b.write_iops),
            ),
        })
    }

    pub fn iops(&self) -> f64 {
        self.read_iops + self.write_iops
    }

    pub fn bytes_per_second(&self) -> f64 {
        self.read_bytes_per_second + self.write_bytes_per_second
    }

    pub fn latency_us(&self) -> Option<f64> {
        weighted(
            (self.read_latency_us, self.read_iops),
            (self.write_latency_us, self.write_iops),
        )
    }
}

/// The mean of two means, each with its weight.
fn weighted((a, a_weight): (Option<f64>, f64), (b, b_weight): (Option<f64>, f64)) -> Option<f64> {
    match a.zip(b) {
        Some((a, b)) if a_weight + b_weight > 0.0 => {
            Some((a * a_weight + b * b_weight) / (a_weight + b_weight))
        }
        _ => a.or(b),
    }
}

/// The counters of one volume or pool at one moment.
#[derive(Clone, Debug)]
pub(super) struct Reading {
    /// The process's start time and the session's epoch. The counters restart when either changes.
    pub generation: (u64, u64),
    pub uptime_us: u64,
    pub read: OpStats,
    pub write: OpStats,
    pub limits: Vec<LimitSample>,
}

/// The rates of one volume or pool. Its windows follow each other without gaps.
#[derive(Debug)]
pub(super) struct Meter {
    window_start: Reading,
    /// Unknown until the first window has ended.
    pub io: Option<Io>,
    pub p99_latency_us: Option<f64>,
    /// Each limit that was unchanged throughout the window, with the share of it that was used.
    pub shares: Vec<(LimitSample, f64)>,
}

impl Meter {
    /// The meter after `reading`, which ends the current window if that is at least `min_window`
    /// long.
    pub fn advance(meter: Option<Self>, reading: Reading, min_window: Duration) -> Self {
        let Some(meter) = meter.filter(|meter| meter.window_start.generation == reading.generation)
        else {
            return Self {
                window_start: reading,
                io: None,
                p99_latency_us: None,
                shares: Vec::new(),
            };
        };
        let start = &meter.window_start;
        let window = Duration::from_micros(reading.uptime_us.saturating_sub(start.uptime_us));
        if window.is_zero() || window < min_window {
            return meter;
        }
        let mut read = reading.read.since(&start.read);
        let write = reading.write.since(&start.write);
        let rate = |count: u64| count as f64 / window.as_secs_f64();
        let io = Io {
            read_iops: rate(read.ops),
            write_iops: rate(write.ops),
            read_bytes_per_second: rate(read.bytes),
            write_bytes_per_second: rate(write.bytes),
            read_latency_us: read.latency_us.mean(),
            write_latency_us: write.latency_us.mean(),
        };
        let shares = reading.limits.iter().filter_map(|now| {
            let then = start
                .limits
                .iter()
                .find(|it| (it.unit, it.scope, it.limit) == (now.unit, now.scope, now.limit))?;
            Some((
                now.clone(),
                rate(now.charged.checked_sub(then.charged)?) / now.limit.max(1) as f64,
            ))
        });
        let shares = shares.collect();
        read.merge(&write);
        Self {
            window_start: reading,
            io: Some(io),
            p99_latency_us: read.latency_us.quantile(0.99),
            shares,
        }
    }
}
