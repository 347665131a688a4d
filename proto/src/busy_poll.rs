//! Busy polling: a thread of the data path looks for what comes next for a moment before it sleeps.
//!
//! Where few requests are under way, each of them waits for threads to wake, four times for a write, and a processor
//! that has gone idle takes longer to wake than the work itself. Between two looks others that want the processor have it.
//!
//! Whether that pays depends on the load, the machine, and the hour: it gains nothing where the processors or the disks are
//! the limit, and it loses where a thread that is given the processor keeps it. So every thread tries both ways now and
//! then, and looks only while that gets more requests through.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

/// How long a thread looks after an arrival: what a solid-state disk, or a near initiator, takes to answer.
const LOOK: Duration = Duration::from_millis(1);
/// Where requests take longer than this, one with another, waking is too small a part of it to be worth a look.
const SLOW: Duration = Duration::from_millis(2);
/// A longer pause counts as so long.
const PAUSE: Duration = Duration::from_millis(12);
/// A trial has so many requests, and lasts so long, at least.
const TRIAL: (u32, Duration) = (32, Duration::from_millis(4));
/// Trials between two that are made the other way, at least and at most.
const TRIALS: (f64, f64) = (8.0, 128.0);
/// They are so far apart that what they lose is this part of the time.
const SPENT: f64 = 1.0 / 64.0;
/// A trial that has looked in vain has lost at least so much: a processor was kept busy for it.
const IN_VAIN: f64 = 0.5;
/// Looking takes a processor: it has to save this part of the time.
const WORTH: f64 = 0.03;
/// What one comparison counts for against those before it, and the largest gain or loss that is believed of it.
const WEIGHT: f64 = 1.0 / 8.0;
const BELIEVED: f64 = 0.25;

static FORBIDDEN: AtomicBool = AtomicBool::new(false);

/// Which way is faster, looking or sleeping at once, by the time from one request to the next.
#[derive(Default)]
struct Trials {
    last: Option<Instant>,
    /// Of the trial that runs.
    requests: u32,
    took: Duration,
    /// What a request took in the trial before; `None`: it was [`SLOW`].
    before: Option<Duration>,
    /// Trials to be made before one is made the other way.
    left: u32,
    /// The part of the time that looking has saved lately.
    gain: f64,
}

impl Trials {
    fn count(&mut self, now: Instant, requests: u32) {
        let Some(last) = self.last.replace(now) else { return };
        self.requests = self.requests.saturating_add(requests);
        self.took += (now - last).min(PAUSE);
        if self.requests >= TRIAL.0 && self.took >= TRIAL.1 {
            let each = std::mem::take(&mut self.took) / std::mem::take(&mut self.requests);
            self.ended(each);
        }
    }

    fn ended(&mut self, each: Duration) {
        match self.before {
            Some(before) if self.left == 0 => {
                let looked = self.looks();
                let (looking, sleeping) = if looked { (each, before) } else { (before, each) };
                let gain = (1.0 - looking.div_duration_f64(sleeping)).clamp(-BELIEVED, BELIEVED);
                self.gain += (gain - self.gain) * WEIGHT;
                let lost = each.div_duration_f64(before) - 1.0;
                let spent = if looked && gain <= WORTH { lost.max(IN_VAIN) } else { lost };
                self.left = (spent / SPENT).clamp(TRIALS.0, TRIALS.1) as u32;
            }
            Some(_) => self.left -= 1,
            // This one was made asleep, whichever way is the better: there is nothing to compare the next one with.
            None => self.left = self.left.max(1),
        }
        self.before = Some(each).filter(|each| *each < SLOW && !each.is_zero());
    }

    fn looks(&self) -> bool {
        self.before.is_some() && (self.gain > WORTH) != (self.left == 0)
    }
}

#[derive(Default)]
struct Polling {
    last: Cell<Option<Instant>>,
    /// One of the thread's tasks looks for all of them.
    looking: Cell<bool>,
    wake: Notify,
    trials: RefCell<Trials>,
}

/// Until this is dropped, with its task perhaps, nobody else is woken to look.
struct Looking<'a>(&'a Cell<bool>);

impl<'a> Looking<'a> {
    fn begin(looking: &'a Cell<bool>) -> Self {
        looking.set(true);
        Self(looking)
    }
}

impl Drop for Looking<'_> {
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
        if !self.looking.get() && self.looks(now) {
            self.wake.notify_one();
        }
    }

    fn looks(&self, now: Instant) -> bool {
        let trials = self.trials.borrow();
        let within = |since: Option<Instant>, time| since.is_some_and(|since| now - since < time);
        // Answers come without requests, too, during a resync or a scrub: nobody waits for them.
        trials.looks() && within(trials.last, PAUSE) && within(self.last.get(), LOOK)
    }
}

/// No thread of this process is to look. Call it before they start.
pub fn forbid() {
    FORBIDDEN.store(true, Ordering::Relaxed);
}

/// Answers have arrived on this thread.
pub fn answered() {
    POLLING.with(|polling| polling.arrived(Instant::now()));
}

/// So many requests have arrived on this thread.
pub fn asked(requests: u32) {
    POLLING.with(|polling| {
        let now = Instant::now();
        polling.trials.borrow_mut().count(now, requests);
        polling.arrived(now);
    });
}

/// Keeps this thread awake while more is likely to come soon. One task of a thread is enough, and more do no harm.
pub async fn run() {
    let polling = POLLING.with(Rc::clone);
    while !FORBIDDEN.load(Ordering::Relaxed) {
        polling.wake.notified().await;
        let _looking = Looking::begin(&polling.looking);
        let mut seen = None;
        while polling.looks(Instant::now()) {
            let last = polling.last.get();
            // Nothing has come since the last look: other threads may have the processor first.
            if seen.replace(last) == Some(last) {
                std::thread::yield_now();
            }
            // The runtime does what there is to do, and looks at its sockets.
            tokio::task::yield_now().await;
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
            Self { polling: Polling::default(), now: Instant::now() }
        }

        /// For so many seconds requests come, `together` at a time, after the microseconds that the thread's way takes;
        /// the percent of them that came while it looked.
        fn run(&mut self, seconds: u64, together: u32, looking_us: u64, sleeping_us: u64) -> u32 {
            let (until, mut looked, mut all) = (self.now + Duration::from_secs(seconds), 0, 0);
            while self.now < until {
                let looks = self.polling.looks(self.now);
                self.now += Duration::from_micros(if looks { looking_us } else { sleeping_us });
                self.polling.trials.borrow_mut().count(self.now, together);
                self.polling.arrived(self.now);
                (looked, all) = (looked + u32::from(looks), all + 1);
            }
            looked * 100 / all
        }

        /// The same after the thread has had time to find its way.
        fn settled(&mut self, together: u32, looking_us: u64, sleeping_us: u64) -> u32 {
            self.run(10, together, looking_us, sleeping_us);
            self.run(10, together, looking_us, sleeping_us)
        }
    }

    #[test]
    fn a_thread_looks_only_while_requests_get_through_sooner_for_it() {
        let mut thread = Loaded::new();
        assert!(thread.settled(1, 100, 150) >= 95);
        // Somebody keeps the processor when he is given it, and later is gone.
        assert!(thread.settled(1, 300, 150) <= 1, "what loses much is seldom tried");
        assert!(thread.settled(1, 100, 150) >= 95);
    }

    #[test]
    fn a_gain_too_small_is_not_worth_a_processor() {
        assert!(Loaded::new().settled(1, 490, 500) <= 4);
        assert!(Loaded::new().settled(1, 450, 500) >= 88);
    }

    #[test]
    fn what_was_found_at_one_depth_does_not_hold_for_another() {
        let mut thread = Loaded::new();
        assert!(thread.settled(32, 600, 600) <= 4);
        assert!(thread.settled(4, 150, 200) >= 90);
    }

    #[test]
    fn a_thread_with_little_to_do_never_looks() {
        let mut thread = Loaded::new();
        thread.settled(1, 100, 150);
        assert_eq!(thread.settled(1, 2_500, 3_000), 0);
        assert_eq!(thread.settled(1, 100_000, 100_000), 0);
        assert!(thread.run(1, 1, 100, 150) >= 90, "it has not forgotten what pays");
    }

    #[test]
    fn answers_without_requests_keep_no_thread_awake() {
        let mut thread = Loaded::new();
        thread.settled(1, 100, 150);
        thread.polling.arrived(thread.now + SLOW);
        assert!(thread.polling.looks(thread.now + SLOW));
        thread.polling.arrived(thread.now + PAUSE);
        assert!(!thread.polling.looks(thread.now + PAUSE));
    }

    /// The only test that runs the task: what is forbidden here is for the whole process.
    #[tokio::test]
    async fn other_tasks_run_while_a_thread_looks_and_it_does_not_where_that_is_forbidden() {
        let polling = POLLING.with(Rc::clone);
        let others = async {
            let turns = async || {
                for _ in 0..10 {
                    tokio::task::yield_now().await;
                }
            };
            // A look that no clock ends.
            let far = Instant::now() + Duration::from_secs(3_600);
            polling.trials.replace(Trials { last: Some(far), before: Some(LOOK), ..Trials::default() });
            polling.arrived(far);
            turns().await;
            assert!(polling.looking.get());
            polling.last.set(None);
            turns().await;
            assert!(!polling.looking.get());
        };
        tokio::select! {
            () = run() => panic!("it has ended"),
            () = others => {}
        }
        forbid();
        tokio::time::timeout(Duration::from_secs(10), run()).await.expect("it runs all the same");
    }

    #[test]
    fn a_look_ends_when_nothing_comes() {
        let mut thread = Loaded::new();
        thread.settled(1, 100, 150);
        assert!(thread.polling.looks(thread.now + LOOK / 2));
        assert!(!thread.polling.looks(thread.now + LOOK));
    }
}
