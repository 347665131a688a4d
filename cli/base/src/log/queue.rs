//! The bounded queue between the threads that log and the thread that writes.

use std::io;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::io::Errno;

/// Most bytes that wait for the writer. Further lines are dropped and counted.
const MAX_QUEUED_BYTES: usize = 1 << 20;
/// Pause before writing again to a full descriptor that another process has made non-blocking.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

#[derive(Default)]
struct State {
    lines: Vec<Vec<u8>>,
    bytes: usize,
    dropped: u64,
    is_writing: bool,
}

/// Log lines on their way to the writer. Adding one never waits for I/O.
#[derive(Default)]
pub struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

impl Queue {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn push(&self, line: &[u8]) {
        let mut state = self.state();
        if state.bytes + line.len() > MAX_QUEUED_BYTES {
            state.dropped += 1;
            return;
        }
        state.bytes += line.len();
        state.lines.push(line.to_vec());
        self.changed.notify_all();
    }

    /// Waits for lines until `deadline`, and writes each with one call, so that processes can share
    /// a pipe. Returns the number of lines dropped since the last report. It is 0 while writes
    /// fail, because a report would fail too.
    pub fn drain(
        &self,
        deadline: Instant,
        mut write: impl FnMut(&[u8]) -> Result<usize, Errno>,
    ) -> u64 {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let waited = self
            .changed
            .wait_timeout_while(self.state(), timeout, |state| state.lines.is_empty());
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let lines = std::mem::take(&mut state.lines);
        state.bytes = 0;
        state.is_writing = true;
        drop(state);
        let failed = lines
            .iter()
            .filter(|line| !write_all(line, &mut write))
            .count();
        let mut state = self.state();
        state.is_writing = false;
        state.dropped += failed as u64;
        self.changed.notify_all();
        if failed == 0 && !lines.is_empty() {
            std::mem::take(&mut state.dropped)
        } else {
            0
        }
    }

    /// Waits until every line is written, for at most `timeout`.
    pub fn flush(&self, timeout: Duration) {
        let is_busy = |state: &mut State| state.is_writing || !state.lines.is_empty();
        drop(
            self.changed
                .wait_timeout_while(self.state(), timeout, is_busy),
        );
    }
}

fn write_all(mut line: &[u8], write: &mut impl FnMut(&[u8]) -> Result<usize, Errno>) -> bool {
    while !line.is_empty() {
        match write(line) {
            Ok(written @ 1..) => line = &line[written..],
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => std::thread::sleep(RETRY_PAUSE),
            _ => return false,
        }
    }
    true
}

/// The formatter writes each line with one call.
impl io::Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_the_limit_are_dropped_and_reported_once() {
        let queue = Queue::default();
        let mut written = 0;
        for _ in 0..1030 {
            queue.push(&[b'x'; 1024]);
        }
        let partial = |bytes: &[u8]| {
            written += bytes.len().min(100);
            Ok(bytes.len().min(100))
        };
        assert_eq!(queue.drain(Instant::now(), partial), 6);
        assert_eq!(written, MAX_QUEUED_BYTES);
        queue.push(b"next\n");
        assert_eq!(queue.drain(Instant::now(), |bytes| Ok(bytes.len())), 0);
    }

    #[test]
    fn failed_writes_are_reported_after_the_next_success() {
        let queue = Queue::default();
        queue.push(b"lost\n");
        assert_eq!(queue.drain(Instant::now(), |_| Err(Errno::NOSPC)), 0);
        queue.push(b"written\n");
        assert_eq!(queue.drain(Instant::now(), |bytes| Ok(bytes.len())), 1);
    }
}
