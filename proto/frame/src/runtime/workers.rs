//! The process's worker threads, which do the work per byte of large requests: socket copies, TLS,
//! checksums, digests and XTS.
//!
//! A data thread gives a job everything that it needs, and serves other requests until it gets the
//! result. A job decides nothing, and never waits for a peer or a disk. Each connection has at most
//! one job per direction, and each request at most one, which bounds the queue (R11).
//!
//! Unless `threads` is set, a data thread runs its jobs itself while
//! [workers would not help](super::demand).

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

use super::demand;
pub use super::demand::Meter;

/// The smallest payload that goes to a worker. For a smaller one, the two wake-ups would cost more
/// than the work.
pub const LARGE_BYTES: usize = 128 << 10;
/// The fewest bytes of large payloads that a worker reads from a socket or writes to it.
pub const MIN_JOB_BYTES: usize = 32 << 10;
/// A job on a socket ends after this many bytes, so that other connections get their turn.
pub const MAX_JOB_BYTES: usize = 1 << 20;
/// The most data threads by default.
const MAX_DEFAULT_THREADS: usize = 4;

/// Only the runtime's blocking pool is used.
static POOL: OnceLock<Option<Runtime>> = OnceLock::new();
/// Every job goes to a worker.
static IS_FIXED: AtomicBool = AtomicBool::new(false);

/// Returns the number of data threads for a daemon's `threads` setting, and gives the process as
/// many workers, or none for a single thread. The first call in a process sizes the pool.
pub fn configure(threads: Option<usize>) -> usize {
    IS_FIXED.fetch_or(threads.is_some(), Ordering::Relaxed);
    let threads = threads.unwrap_or_else(default_threads).max(1);
    POOL.get_or_init(|| start(threads));
    threads
}

fn default_threads() -> usize {
    std::thread::available_parallelism()
        .map_or(1, usize::from)
        .min(MAX_DEFAULT_THREADS)
}

/// Starts all workers now, and keeps them. A worker that started on demand would inherit the low
/// priority of a backup's thread, or fail to start when a gateway must write to free memory.
fn start(threads: usize) -> Option<Runtime> {
    if threads == 1 {
        return None;
    }
    let mut builder = Builder::new_current_thread();
    builder
        .max_blocking_threads(threads)
        .thread_keep_alive(Duration::MAX)
        .thread_name("md99-worker");
    let pool = builder
        .build()
        .expect("a runtime without drivers needs only memory");
    // Each job occupies its thread until all are spawned, so that the next job needs another
    // thread.
    let spawned = Arc::new(OnceLock::<()>::new());
    for spawned in std::iter::repeat_n(spawned.clone(), threads) {
        pool.spawn_blocking(move || *spawned.wait());
    }
    spawned.get_or_init(|| ());
    Some(pool)
}

fn pool() -> Option<&'static Runtime> {
    POOL.get_or_init(|| start(default_threads())).as_ref()
}

/// Whether the process has workers.
pub fn exist() -> bool {
    pool().is_some()
}

/// Whether a payload of this size goes to a worker.
pub fn take(payload_bytes: usize) -> bool {
    payload_bytes >= LARGE_BYTES && exist()
}

/// Whether this thread's next job would run on a worker.
pub fn are_in_use() -> bool {
    exist() && meter().is_some()
}

/// The meter for work that this thread hands to another, or `None` if it should keep that work.
pub fn meter() -> Option<Meter> {
    if IS_FIXED.load(Ordering::Relaxed) {
        Some(Meter::default())
    } else {
        demand::worker()
    }
}

/// Runs `work` on a worker, or at once.
///
/// # Panics
/// If the process has no workers.
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Job<T> {
    let Some(meter) = meter() else {
        return Job(State::Ended(Some(Box::new(work()))));
    };
    let pool = pool().expect("the caller has checked that workers exist");
    Job(State::AtWorker(
        pool.spawn_blocking(move || meter.measure(work)),
    ))
}

/// The result of a job. Dropping this cancels a job that has not started.
#[derive(Debug)]
pub struct Job<T>(State<T>);

#[derive(Debug)]
enum State<T> {
    AtWorker(JoinHandle<T>),
    Ended(Option<Box<T>>),
}

impl<T> Job<T> {
    /// The result, if the job has ended. Otherwise a task that awaits the job is still woken.
    pub(super) fn try_take(&mut self) -> Option<T> {
        if matches!(&self.0, State::AtWorker(job) if !job.is_finished()) {
            return None;
        }
        match Pin::new(&mut tokio::task::unconstrained(self))
            .poll(&mut Context::from_waker(Waker::noop()))
        {
            Poll::Ready(result) => Some(result),
            Poll::Pending => None,
        }
    }
}

impl<T> Future for Job<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        // The pool never shuts down, so a job fails only by a panic.
        let resume = |error: tokio::task::JoinError| std::panic::resume_unwind(error.into_panic());
        match &mut self.0 {
            State::AtWorker(job) => Pin::new(job)
                .poll(cx)
                .map(|result| result.unwrap_or_else(resume)),
            State::Ended(result) => {
                Poll::Ready(*result.take().expect("a job's result is taken once"))
            }
        }
    }
}

impl<T> Drop for Job<T> {
    fn drop(&mut self) {
        if let State::AtWorker(job) = &self.0 {
            job.abort();
        }
    }
}
