//! Bounded waits that end early on Ctrl-C.
//!
//! A signal never cancels a back end's operation: a fault that is half injected could otherwise
//! take effect after it was removed. The drill notices the signal at its next wait.

use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use super::say;
use crate::daemon::StopSignals;
use crate::failure::{Failure, Outcome};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits with a time limit.
#[derive(Clone)]
pub struct Waiter {
    timeout: Duration,
    /// `None`: signals are ignored.
    signal: Option<watch::Receiver<Option<&'static str>>>,
}

impl Waiter {
    /// Catches SIGINT, SIGTERM and SIGHUP from now on. Repeated signals do not end the process,
    /// which still has to restore the cluster.
    ///
    /// # Errors
    /// When a handler cannot be installed.
    pub fn catching_signals(timeout: Duration) -> Outcome<Self> {
        let mut stop = StopSignals::catch()?;
        let mut hangup = signal(SignalKind::hangup())
            .map_err(|error| Failure::new(format!("cannot catch SIGHUP: {error}")))?;
        let (sender, receiver) = watch::channel(None);
        tokio::spawn(async move {
            loop {
                let name =
                    tokio::select! { name = stop.next() => name, _ = hangup.recv() => "SIGHUP" };
                say(format!("{name}: restoring the cluster before exiting"));
                sender.send_replace(Some(name));
            }
        });
        Ok(Self {
            timeout,
            signal: Some(receiver),
        })
    }

    /// A waiter for cleaning up, which ignores signals.
    pub fn uninterruptible(&self) -> Self {
        Self {
            timeout: self.timeout,
            signal: None,
        }
    }

    /// Fails if a signal has arrived.
    ///
    /// # Errors
    /// Names the signal.
    pub fn check(&self) -> Outcome {
        match self.signal.as_ref().and_then(|signal| *signal.borrow()) {
            Some(name) => Err(Failure::new(format!("interrupted by {name}"))),
            None => Ok(()),
        }
    }

    /// Runs `work` without a time limit.
    ///
    /// # Errors
    /// A signal.
    pub async fn unbounded<T>(&self, work: impl Future<Output = T>) -> Outcome<T> {
        let Some(mut signal) = self.signal.clone() else {
            return Ok(work.await);
        };
        tokio::select! {
            biased;
            _ = signal.wait_for(Option::is_some) => Err(self.check().err().unwrap_or(Failure::new("interrupted"))),
            done = work => Ok(done),
        }
    }

    /// Runs `work`. `what` completes "waiting for".
    ///
    /// # Errors
    /// A signal, or the time limit.
    pub async fn bounded<T>(&self, what: &str, work: impl Future<Output = T>) -> Outcome<T> {
        self.unbounded(tokio::time::timeout(self.timeout, work))
            .await?
            .map_err(|_| self.timed_out(what, ""))
    }

    /// Polls until `poll` is ready.
    ///
    /// # Errors
    /// A signal, the time limit, or the error of `poll`.
    pub async fn until<T>(
        &self,
        what: &str,
        mut poll: impl AsyncFnMut() -> Outcome<Poll<T>>,
    ) -> Outcome<T> {
        let mut last = String::new();
        let polling = async {
            loop {
                match poll().await? {
                    Poll::Ready(value) => return Ok(value),
                    Poll::Pending(why) => last = format!(": {why}"),
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let polled = self
            .unbounded(tokio::time::timeout(self.timeout, polling))
            .await?;
        polled.unwrap_or_else(|_| Err(self.timed_out(what, &last)))
    }

    fn timed_out(&self, what: &str, why: &str) -> Failure {
        Failure::new(format!(
            "timed out after {} s waiting for {what}{why}",
            self.timeout.as_secs()
        ))
        .next("look at `cluster status`; on slow hosts, raise --timeout")
    }
}

/// The state of a condition.
pub enum Poll<T> {
    /// It holds.
    Ready(T),
    /// It does not hold yet, for this reason.
    Pending(String),
}
