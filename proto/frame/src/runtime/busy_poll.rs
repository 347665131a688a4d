//! Busy polling: a data thread polls briefly for more work before it sleeps.
//!
//! At low queue depth, each request waits for threads to wake up, four times for a write. Waking an
//! idle CPU takes longer than the work itself. The thread yields the CPU between polls.
//!
//! Polling gains nothing when the CPUs or disks are the bottleneck, and loses next to a CPU-bound
//! process. A thread therefore polls only on a host with idle cores. There it measures both modes
//! periodically, and polls only while that raises its throughput.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::demand;

/// How long a thread polls after an arrival: about the response time of an SSD or a nearby
/// initiator.
const POLL_TIME: Duration = Duration::from_millis(1);
/// A longer poll has let a task do real work.
const MAX_SPIN: Duration = Duration::from_micros(20);
/// Above this average time between requests, wake-ups matter too little for polling to pay.
const SLOW: Duration = Duration::from_millis(2);
/// A longer gap between requests is counted as this long.
const PAUSE: Duration = Duration::from_millis(12);
/// A trial ends when it has reached both of these.
const MIN_TRIAL_REQUESTS: u32 = 32;
const MIN_TRIAL_DURATION: Duration = Duration::from_millis(4);
/// Minimum and maximum number of trials between two trials of the other mode.
const MIN_TRIALS: f64 = 8.0;
const MAX_TRIALS: f64 = 128.0;
/// Trials of the slower mode are spaced so that they cost this fraction of the time.
const SPENT: f64 = 1.0 / 64.0;
/// Minimum cost charged to a trial that polled without benefit, because it kept a CPU busy.
const MIN_WASTE: f64 = 0.5;
/// Polling occupies a CPU, so it must save at least this fraction of the time. A smaller gain
/// would also be within the noise of the trials.
const MIN_GAIN: f64 = 0.08;
/// Weight of the newest comparison in the moving average. The next constant clamps each comparison.
const WEIGHT: f64 = 1.0 / 8.0;
const BELIEVED: f64 = 0.25;

static FORBIDDEN: AtomicBool = AtomicBool::new(false);

/// Decides between polling and sleeping, by measuring the time between requests.
#[derive(Default)]
struct Trials {
    last: Option<Instant>,
    /// Requests in the current trial.
    requests: u32,
    took: Duration,
    /// Time per request in the previous trial; `None` if it exceeded [`SLOW`], or if the host has
    /// no core to spare.
    before: Option<Duration>,
    /// Trials left before the other mode is tried.
    left: u32,
    /// Moving average of the fraction of time that polling saves.
    gain: f64,
}

impl Trials {
    fn count(&mut self, now: Instant, requests: u32) {
        let Some(last) = self.last.replace(now) else {
            return;
        };
        self.requests = self.requests.saturating_add(requests);
        self.took += (now - last).min(PAUSE);
        if self.requests >= MIN_TRIAL_REQUESTS && self.took >= MIN_TRIAL_DURATION {
            let each = std::mem::take(&mut self.took) / std::mem::take(&mut self.requests);
            self.ended(each);
        }
    }

    fn ended(&mut self, each: Duration) {
        match self.before {
            Some(before) if self.left == 0 => {
                let polled = self.polls();
                let (polling, sleeping) = if polled {
                    (each, before)
                } else {
                    (before, each)
                };
                let gain = (1.0 - polling.div_duration_f64(sleeping)).clamp(-BELIEVED, BELIEVED);
                self.gain += (gain - self.gain) * WEIGHT;
                let lost = each.div_duration_f64(before) - 1.0;
                let spent = if polled && gain <= MIN_GAIN {
                    lost.max(MIN_WASTE)
                } else {
                    lost
                };
                self.left = (spent / SPENT).clamp(MIN_TRIALS, MAX_TRIALS) as u32;
            }
            Some(_) => self.left -= 1,
            // A slow trial does not poll in either mode, so it cannot be the baseline for the next
            // one.
            None => self.left = self.left.max(1),
        }
        self.before = Some(each).filter(|each| *each < SLOW && !each.is_zero());
    }

    fn polls(&self) -> bool {
        self.before.is_some() && (self.gain > MIN_GAIN) != (self.left == 0)
    }
}

#[derive(Default)]
struct Polling {
    last: Cell<Option<Instant>>,
    /// One of the thread's tasks is polling for all of them.
    active: Cell<bool>,
    wake: Notify,
    trials: RefCell<Trials>,
}

/// Marks the thread as polling until dropped, so that no other task is woken to poll.
struct PollGuard<'a>(&'a Cell<bool>);

impl<'a> PollGuard<'a> {
    fn begin(polling: &'a Cell<bool>) -> Self {
        polling.set(true);
        Self(polling)
    }
}

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

thread_local! {
    static POLLING: Rc<Polling> = Rc::default();
}

impl Polling {
    fn arrived(&self, now: Instant) {
        self.last.set(Some(now));
        if !self.active.get() && self.polls(now) {
            self.wake.notify_one();
        }
    }

    fn polls(&self, now: Instant) -> bool {
        let trials = self.trials.borrow();
        let within = |since: Option<Instant>, time| since.is_some_and(|since| now - since < time);
        // During a resync or scrub, replies arrive without requests. No initiator waits for those.
        trials.polls() && within(trials.last, PAUSE) && within(self.last.get(), POLL_TIME)
    }
}

/// Disables polling in this process. Call it before the data threads start.
pub fn forbid() {
    FORBIDDEN.store(true, Ordering::Relaxed);
}

/// Records that replies have arrived on this thread.
pub fn answered() {
    if FORBIDDEN.load(Ordering::Relaxed) {
        return;
    }
    POLLING.with(|polling| polling.arrived(Instant::now()));
}

/// Records that requests have arrived on this thread.
pub fn asked(requests: u32) {
    if FORBIDDEN.load(Ordering::Relaxed) {
        return;
    }
    POLLING.with(|polling| {
        let now = Instant::now();
        let mut trials = polling.trials.borrow_mut();
        trials.count(now, requests);
        if trials.before.is_some() && !demand::may_poll(now) {
            trials.before = None;
        }
        drop(trials);
        polling.arrived(now);
    });
}

/// Keeps this thread awake while more work is likely to arrive. One task per thread is enough, and
/// more do no harm.
pub async fn run() {
    let polling = POLLING.with(Rc::clone);
    while !FORBIDDEN.load(Ordering::Relaxed) {
        polling.wake.notified().await;
        let _guard = PollGuard::begin(&polling.active);
        let mut seen = None;
        let mut now = Instant::now();
        while polling.polls(now) {
            let last = polling.last.get();
            // Nothing has arrived since the last poll, so let other threads run first.
            if seen.replace(last) == Some(last) {
                std::thread::yield_now();
            }
            // Let the runtime run its tasks and poll its sockets.
            tokio::task::yield_now().await;
            let took = now.elapsed();
            now += took;
            if polling.last.get() == last {
                demand::on_spin(took.min(MAX_SPIN));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A thread under a load.
    struct Loaded {
        polling: Polling,
        now: Instant,
    }

    impl Loaded {
        fn new() -> Self {
            Self {
                polling: Polling::default(),
                now: Instant::now(),
            }
        }

        /// Simulates batches of `together` requests, at the interval that the thread's current mode
        /// gives. Returns the percentage that arrived while it was polling.
        fn run(&mut self, seconds: u64, together: u32, polling_us: u64, sleeping_us: u64) -> u32 {
            let until = self.now + Duration::from_secs(seconds);
            let mut polled = 0;
            let mut all = 0;
            while self.now < until {
                let polls = self.polling.polls(self.now);
                self.now += Duration::from_micros(if polls { polling_us } else { sleeping_us });
                self.polling.trials.borrow_mut().count(self.now, together);
                self.polling.arrived(self.now);
                polled += u32::from(polls);
                all += 1;
            }
            polled * 100 / all
        }

        /// Like `run`, after the thread has had time to adapt.
        fn steady_percent(&mut self, together: u32, polling_us: u64, sleeping_us: u64) -> u32 {
            self.run(10, together, polling_us, sleeping_us);
            self.run(10, together, polling_us, sleeping_us)
        }
    }

    #[test]
    fn a_thread_polls_only_while_that_is_faster() {
        let mut thread = Loaded::new();
        assert!(thread.steady_percent(1, 100, 150) >= 95);
        // A CPU-bound process appears, and later goes away.
        assert!(
            thread.steady_percent(1, 300, 150) <= 1,
            "a much slower mode is seldom tried"
        );
        assert!(thread.steady_percent(1, 100, 150) >= 95);
    }

    #[test]
    fn a_gain_too_small_is_not_worth_a_processor() {
        assert!(Loaded::new().steady_percent(1, 490, 500) <= 4);
        assert!(Loaded::new().steady_percent(1, 450, 500) >= 88);
    }

    #[test]
    fn the_decision_adapts_to_the_queue_depth() {
        let mut thread = Loaded::new();
        assert!(thread.steady_percent(32, 600, 600) <= 4);
        assert!(thread.steady_percent(4, 150, 200) >= 90);
    }

    #[test]
    fn a_lightly_loaded_thread_never_polls() {
        let mut thread = Loaded::new();
        thread.steady_percent(1, 100, 150);
        assert_eq!(thread.steady_percent(1, 2_500, 3_000), 0);
        assert_eq!(thread.steady_percent(1, 100_000, 100_000), 0);
        assert!(
            thread.run(1, 1, 100, 150) >= 90,
            "it has not forgotten what pays"
        );
    }

    #[test]
    fn replies_without_requests_keep_no_thread_awake() {
        let mut thread = Loaded::new();
        thread.steady_percent(1, 100, 150);
        thread.polling.arrived(thread.now + SLOW);
        assert!(thread.polling.polls(thread.now + SLOW));
        thread.polling.arrived(thread.now + PAUSE);
        assert!(!thread.polling.polls(thread.now + PAUSE));
    }

    /// The only test that runs the task, because `forbid` affects the whole process.
    #[tokio::test]
    async fn polling_lets_other_tasks_run_and_can_be_forbidden() {
        let polling = POLLING.with(Rc::clone);
        let others = async {
            let turns = async || {
                for _ in 0..10 {
                    tokio::task::yield_now().await;
                }
            };
            // A poll that never times out.
            let far = Instant::now() + Duration::from_secs(3_600);
            polling.trials.replace(Trials {
                last: Some(far),
                before: Some(POLL_TIME),
                ..Trials::default()
            });
            polling.arrived(far);
            turns().await;
            assert!(polling.active.get());
            polling.last.set(None);
            turns().await;
            assert!(!polling.active.get());
        };
        tokio::select! {
            () = run() => panic!("it has ended"),
            () = others => {}
        }
        forbid();
        tokio::time::timeout(Duration::from_secs(10), run())
            .await
            .expect("the task ends when polling is forbidden");
    }

    #[test]
    fn polling_ends_when_nothing_arrives() {
        let mut thread = Loaded::new();
        thread.steady_percent(1, 100, 150);
        assert!(thread.polling.polls(thread.now + POLL_TIME / 2));
        assert!(!thread.polling.polls(thread.now + POLL_TIME));
    }
}
