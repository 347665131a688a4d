//! What the daemons share: their flags, and how they are told to stop. The first SIGTERM or Ctrl-C closes cleanly,
//! the second ends the process at once.

use std::process::exit;

use clap::Args;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::{Failure, Outcome};

/// `cluster node` and `cluster gateway`.
#[derive(Debug, Args)]
pub struct DaemonArgs {
    /// Listen elsewhere than on loopback, although nothing is authenticated or encrypted yet
    #[arg(long)]
    pub insecure: bool,
    /// Always sleep between requests: less processor time under light loads, but each request takes longer
    #[arg(long, env = "MD99_NO_BUSY_POLL", value_parser = clap::builder::BoolishValueParser::new())]
    no_busy_poll: bool,
    /// Begin a session of its own
    #[arg(long, hide = true)]
    detached: bool,
}

impl DaemonArgs {
    /// Carries out what concerns the process as a whole.
    pub fn apply(&self) {
        if self.detached {
            // The terminal that started it is not to end it. Fails only where it leads its group already, which is as good.
            let _ = rustix::process::setsid();
        }
        if self.no_busy_poll {
            proto::busy_poll::forbid();
        }
    }
}

/// Both signals, caught from now on.
pub struct StopSignals {
    term: Signal,
    int: Signal,
}

impl StopSignals {
    /// Catches them. Call before anything is begun that must be closed.
    ///
    /// # Errors
    /// When the system allows no handler.
    pub fn catch() -> Outcome<Self> {
        let catch = |kind| signal(kind).map_err(|error| Failure::new(format!("cannot catch signals: {error}")));
        Ok(Self { term: catch(SignalKind::terminate())?, int: catch(SignalKind::interrupt())? })
    }

    /// Waits for one of them, and names it.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.term.recv() => "SIGTERM",
            _ = self.int.recv() => "SIGINT",
        }
    }

    /// Ends when the process should close. A second signal ends the process with status 1, whatever is going on.
    pub async fn stop(mut self) {
        let first = self.next().await;
        tracing::info!(signal = first, "closing; a second signal ends the process at once");
        self.end_at_next();
    }

    /// A daemon's `shutdown` future: reports readiness to systemd, then waits like [`Self::stop`].
    ///
    /// The node and the gateway first poll this future once they listen, before they wait for `init` or for a quorum.
    pub async fn ready_until_stopped(self) {
        notify(NotifyState::Ready);
        self.stop().await;
        notify(NotifyState::Stopping);
    }

    /// For commands that show what they have when they are stopped: calls `begin_to_end` at the first signal. A second
    /// one ends the process with status 1.
    pub async fn stop_by(mut self, begin_to_end: impl FnOnce()) {
        self.next().await;
        begin_to_end();
        self.end_at_next();
    }

    fn end_at_next(mut self) {
        tokio::spawn(async move {
            let second = self.next().await;
            tracing::warn!(signal = second, "ended before everything was closed");
            exit(1);
        });
    }
}

/// Does nothing unless a service manager has set `NOTIFY_SOCKET`.
fn notify(state: NotifyState) {
    if let Err(error) = sd_notify::notify(false, &[state]) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

/// Tells the kernel that writeback depends on this process. Otherwise an allocation in the gateway could wait for dirty
/// pages of a local mount, which only the gateway can write. Call it before starting threads, which inherit the flag.
pub fn become_io_flusher() {
    if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
        tracing::warn!(
            %error,
            "cannot set PR_SET_IO_FLUSHER, which needs CAP_SYS_RESOURCE; \
             a volume mounted on this host could deadlock when memory is short"
        );
    }
}

/// Raises the limit of open files to what the system allows: every replica takes two, every connection one, and the usual
/// 1024 are there for programs that do not know better.
pub fn open_many_files() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
    {
        tracing::warn!(%error, limit = ?limit.current, "the limit of open files can't be raised");
    }
}

/// A panic in any thread ends the process from now on: half of a daemon would keep leases and locks, and serve nobody.
pub fn end_on_panic() {
    let tell = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        tell(panic);
        std::process::abort();
    }));
}
