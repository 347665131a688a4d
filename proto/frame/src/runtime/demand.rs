//! Whether workers would speed up this data thread. They do only while it is saturated and a core
//! is free. Otherwise their wake-ups take CPU time from the work itself.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// The shortest time over which the load is measured.
const PERIOD: Duration = Duration::from_millis(200);
/// The loads at which a thread begins to use workers, and down to which it keeps them.
const BEGIN: Load = Load {
    work: 0.85,
    idle: 0.75,
};
const KEEP: Load = Load {
    work: 0.7,
    idle: 0.1,
};

/// In cores.
#[derive(Clone, Copy, Debug)]
struct Load {
    /// The thread and its jobs.
    work: f64,
    /// Of the whole host.
    idle: f64,
}

impl Load {
    fn needs_workers(self, has_workers: bool) -> bool {
        let least = if has_workers { KEEP } else { BEGIN };
        self.work >= least.work && self.idle >= least.idle
    }
}

/// Counts the time that workers spend on one thread's jobs.
#[derive(Clone, Default)]
pub(super) struct Meter(Arc<AtomicU64>);

impl Meter {
    pub fn measure<T>(&self, work: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = work();
        self.0
            .fetch_add(began.elapsed().as_micros() as u64, Ordering::Relaxed);
        result
    }
}

#[derive(Default)]
struct Demand {
    jobs: Meter,
    /// The totals at the start of the period, in seconds.
    totals: Option<(Instant, Load)>,
    has_workers: bool,
}

thread_local! {
    static DEMAND: RefCell<Demand> = RefCell::default();
}

/// The meter for this thread's next job, or `None` if the thread should do that work itself.
pub(super) fn worker() -> Option<Meter> {
    DEMAND.with_borrow_mut(|demand| {
        let now = Instant::now();
        if demand.totals.is_none_or(|(at, _)| now >= at + PERIOD) {
            let own = clock_gettime(ClockId::ThreadCPUTime);
            let jobs_us = demand.jobs.0.load(Ordering::Relaxed);
            let totals = Load {
                work: own.tv_sec as f64 + own.tv_nsec as f64 / 1e9 + jobs_us as f64 / 1e6,
                idle: idle_s(),
            };
            if let Some((at, before)) = demand.totals.replace((now, totals)) {
                let seconds = (now - at).as_secs_f64();
                let load = Load {
                    work: (totals.work - before.work) / seconds,
                    idle: (totals.idle - before.idle) / seconds,
                };
                demand.has_workers = load.needs_workers(demand.has_workers);
            }
        }
        demand.has_workers.then(|| demand.jobs.clone())
    })
}

/// How long the host's cores have been idle or waiting for I/O. It is zero if the kernel does not
/// say.
fn idle_s() -> f64 {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let ticks = stat
        .split_ascii_whitespace()
        .skip(4)
        .take(2)
        .filter_map(|ticks| ticks.parse::<f64>().ok());
    ticks.sum::<f64>() / rustix::param::clock_ticks_per_second() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_are_used_only_by_a_saturated_thread_on_a_host_with_a_free_core() {
        let decisions = |work, idle| {
            [false, true].map(|has_workers| Load { work, idle }.needs_workers(has_workers))
        };
        assert_eq!(decisions(0.95, 6.0), [true, true]);
        assert_eq!(
            decisions(0.5, 6.0),
            [false, false],
            "the disk or the network is the limit"
        );
        assert_eq!(decisions(0.95, 0.0), [false, false], "every core is busy");
        assert_eq!(
            decisions(1.6, 0.3),
            [false, true],
            "the workers have taken the free core"
        );
    }

    #[test]
    fn a_thread_begins_without_workers() {
        assert!(worker().is_none());
    }
}
