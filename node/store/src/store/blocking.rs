//! Disk operations on blocking threads: the fallback where io_uring is not allowed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use tokio::sync::Notify;

use super::engine::{Finished, Queued};
use super::{Description, FilePair, describe, outcome};
use crate::replica::DiskIo;

/// Threads per engine and device. Further operations wait in a queue, which the replicas' own
/// limits bound.
pub(super) const MAX_THREADS: usize = 8;
/// An idle thread exits after this time.
const IDLE: Duration = Duration::from_secs(10);

/// The data thread's handle to its thread pools.
#[derive(Debug, Default)]
pub struct BlockingEngine {
    /// One pool per device, so that a hung disk blocks only its own threads.
    pools: BTreeMap<u64, Arc<Pool>>,
    sink: Arc<Sink>,
    in_flight: usize,
}

#[derive(Debug)]
struct Pool {
    state: Mutex<State>,
    work: Condvar,
    sink: Arc<Sink>,
}

#[derive(Debug, Default)]
struct State {
    queue: VecDeque<Queued>,
    threads: usize,
    idle: usize,
    closed: bool,
}

/// Collects completed operations.
#[derive(Debug, Default)]
pub struct Sink {
    finished: Mutex<Vec<Finished>>,
    wake: Notify,
}

impl Sink {
    pub(super) async fn wait(&self) {
        self.wake.notified().await;
    }
}

impl BlockingEngine {
    pub(super) fn sink(&self) -> Arc<Sink> {
        self.sink.clone()
    }

    pub(super) fn submit(&mut self, number: u64, files: Arc<FilePair>, io: DiskIo) {
        self.in_flight += 1;
        let pool = self.pools.entry(files.device()).or_insert_with(|| {
            Arc::new(Pool {
                state: Mutex::default(),
                work: Condvar::new(),
                sink: self.sink.clone(),
            })
        });
        let mut state = pool.state.lock().expect("not poisoned");
        state.queue.push_back(Queued { number, files, io });
        if state.idle < state.queue.len() && state.threads < MAX_THREADS {
            let working = pool.clone();
            match std::thread::Builder::new()
                .name("md99-disk".into())
                .spawn(move || working.work())
            {
                Ok(_) => state.threads += 1,
                // An existing thread will take the operation. Without any thread, it could never
                // run.
                Err(error) => assert!(state.threads > 0, "no thread for disk I/O: {error}"),
            }
        }
        drop(state);
        pool.work.notify_one();
    }

    pub(super) fn reap(&mut self, into: &mut Vec<Finished>) {
        if self.in_flight > 0 {
            let mut finished = self.sink.finished.lock().expect("not poisoned");
            self.in_flight -= finished.len();
            into.append(&mut finished);
        }
    }
}

impl Drop for BlockingEngine {
    fn drop(&mut self) {
        for pool in self.pools.values() {
            pool.state.lock().expect("not poisoned").closed = true;
            pool.work.notify_all();
        }
    }
}

impl Pool {
    fn work(&self) {
        let mut state = self.state.lock().expect("not poisoned");
        loop {
            if let Some(Queued { number, files, io }) = state.queue.pop_front() {
                drop(state);
                let Description { what, file, offset } = describe(&io);
                let result = outcome(&files, what, file, offset, files.execute(&io));
                drop((files, io));
                self.sink
                    .finished
                    .lock()
                    .expect("not poisoned")
                    .push((number, result));
                self.sink.wake.notify_one();
                state = self.state.lock().expect("not poisoned");
                continue;
            }
            if state.closed {
                state.threads -= 1;
                return;
            }
            state.idle += 1;
            let (again, waited) = self.work.wait_timeout(state, IDLE).expect("not poisoned");
            state = again;
            state.idle -= 1;
            if waited.timed_out() && state.queue.is_empty() {
                state.threads -= 1;
                return;
            }
        }
    }
}
