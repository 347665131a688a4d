//! Whether workers would speed up this data thread. They do only while it is saturated and a core
//! is free. Otherwise their wake-ups take CPU time from the work itself. Busy polling needs free
//! cores too.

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

/// The host's idle cores at which a thread may begin to poll, and down to which it may go on. It
/// takes one of them, and the threads that it waits for need another.
const BEGIN_POLLING: f64 = 1.6;
const KEEP_POLLING: f64 = 0.75;
/// A longer period includes a pause, and says little about the present load.
const LONGEST_PERIOD: Duration = Duration::from_millis(400);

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

    fn allows_polling(self, has_polled: bool) -> bool {
        self.idle
            >= if has_polled {
                KEEP_POLLING
            } else {
                BEGIN_POLLING
            }
    }
}

/// Counts the time that workers spend on one thread's jobs.
#[derive(Clone, Default)]
pub struct Meter(Arc<AtomicU64>);

impl Meter {
    pub fn measure<T>(&self, work: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = work();
        self.add(began.elapsed());
        result
    }

    pub fn add(&self, time: Duration) {
        self.0.fetch_add(time.as_micros() as u64, Ordering::Relaxed);
    }
}

#[derive(Default)]
struct Demand {
    jobs: Meter,
    /// The totals at the start of the period, in seconds.
    totals: Option<(Instant, Load)>,
    /// The time that the thread has polled in vain during the period. It is not work.
    spun: Duration,
    has_workers: bool,
    may_poll: bool,
}

thread_local! {
    static DEMAND: RefCell<Demand> = RefCell::default();
}

impl Demand {
    fn update(&mut self, now: Instant) {
        if self.totals.is_some_and(|(at, _)| now < at + PERIOD) {
            return;
        }
        let own = clock_gettime(ClockId::ThreadCPUTime);
        let jobs_us = self.jobs.0.load(Ordering::Relaxed);
        let totals = Load {
            work: own.tv_sec as f64 + own.tv_nsec as f64 / 1e9 + jobs_us as f64 / 1e6,
            idle: idle_s(),
        };
        let spun = std::mem::take(&mut self.spun);
        if let Some((at, before)) = self.totals.replace((now, totals)) {
            let period = now - at;
            let load = Load {
                work: (totals.work - before.work - spun.as_secs_f64()) / period.as_secs_f64(),
                idle: (totals.idle - before.idle) / period.as_secs_f64(),
            };
            self.has_workers = load.needs_workers(self.has_workers);
            self.may_poll = period <= LONGEST_PERIOD && load.allows_polling(spun > period / 10);
        }
    }
}

/// The meter for this thread's next job, or `None` if the thread should do that work itself.
pub(super) fn worker() -> Option<Meter> {
    DEMAND.with_borrow_mut(|demand| {
        demand.update(Instant::now());
        demand.has_workers.then(|| demand.jobs.clone())
    })
}

/// Whether the host can spare a core for this thread's polling.
pub(super) fn may_poll(now: Instant) -> bool {
    DEMAND.with_borrow_mut(|demand| {
        demand.update(now);
        demand.may_poll
    })
}

/// Records a poll that has found nothing.
pub(super) fn on_spin(time: Duration) {
    DEMAND.with_borrow_mut(|demand| demand.spun += time);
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
    fn polling_leaves_the_host_a_free_core() {
        let decisions = |idle| {
            [false, true].map(|has_polled| Load { work: 0.2, idle }.allows_polling(has_polled))
        };
        assert_eq!(decisions(1.8), [true, true]);
        assert_eq!(decisions(1.0), [false, true]);
        assert_eq!(decisions(0.4), [false, false]);
    }

    #[test]
    fn a_thread_begins_without_workers() {
        assert!(worker().is_none());
    }
}
