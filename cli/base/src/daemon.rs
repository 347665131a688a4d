//! Flags and signal handling shared by the daemons. The first SIGTERM or Ctrl-C shuts down cleanly,
//! and the second exits immediately. SIGHUP is ignored.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::process::exit;

use clap::Args;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::{Failure, Outcome};
use crate::log;

/// Names the file that exists while the host shuts down. `md99-shutdown-notice.service` or the
/// Kubernetes pod creates it.
#[doc(hidden)]
pub const NOTICE_VARIABLE: &str = "MD99_SHUTDOWN_FILE";
/// Names the file in which a Kubernetes pod leaves a `Reason`, as JSON, for its node to report.
#[doc(hidden)]
pub const FAULT_VARIABLE: &str = "MD99_POD_FAULT_FILE";

/// `cluster node` and `cluster gateway`.
#[derive(Debug, Args)]
pub struct DaemonArgs {
    /// Allow listening on addresses other than loopback; connections are not authenticated or
    /// encrypted
    #[arg(long)]
    pub insecure: bool,
    /// Disable busy polling: less CPU time under light load, but higher latency
    #[arg(long, env = "MD99_NO_BUSY_POLL", value_parser = clap::builder::BoolishValueParser::new())]
    no_busy_poll: bool,
    /// Start a new process session (setsid)
    #[arg(long, hide = true)]
    detached: bool,
}

impl DaemonArgs {
    /// Applies the process-wide options.
    pub fn apply(&self) {
        if self.detached {
            // Detach from the terminal. This fails only if the process already leads its group,
            // which is harmless.
            let _ = rustix::process::setsid();
        }
        if self.no_busy_poll {
            proto_frame::runtime::busy_poll::forbid();
        }
    }
}

/// Handlers for SIGTERM and SIGINT.
pub struct StopSignals {
    term: Signal,
    int: Signal,
}

impl StopSignals {
    /// Installs the handlers. Call this before starting anything that needs a clean shutdown.
    ///
    /// # Errors
    /// If a handler cannot be installed.
    pub fn catch() -> Outcome<Self> {
        let catch = |kind| {
            signal(kind).map_err(|error| Failure::new(format!("cannot catch signals: {error}")))
        };
        Ok(Self {
            term: catch(SignalKind::terminate())?,
            int: catch(SignalKind::interrupt())?,
        })
    }

    /// Waits for either signal and returns its name.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.term.recv() => "SIGTERM",
            _ = self.int.recv() => "SIGINT",
        }
    }

    /// Waits for the first signal. A second signal then exits the process with status 1.
    pub async fn stop(mut self) {
        let first = self.next().await;
        tracing::info!(
            signal = first,
            "shutting down; a second signal exits immediately"
        );
        self.exit_on_next_signal();
    }

    /// A daemon's `shutdown` future: reports readiness to systemd, then waits like [`Self::stop`].
    ///
    /// The node and the gateway first poll this future once they listen, before they wait for
    /// `init` or for a quorum.
    pub async fn ready_until_stopped(self) {
        log::flush();
        notify(NotifyState::Ready);
        self.stop().await;
        notify(NotifyState::Stopping);
    }

    /// Calls `begin_to_end` at the first signal, so that a command can print partial results. A
    /// second signal exits the process with status 1.
    pub async fn stop_by(mut self, begin_to_end: impl FnOnce()) {
        self.next().await;
        begin_to_end();
        self.exit_on_next_signal();
    }

    fn exit_on_next_signal(mut self) {
        tokio::spawn(async move {
            let second = self.next().await;
            tracing::warn!(signal = second, "exiting without a clean shutdown");
            log::finish();
            exit(1);
        });
    }
}

/// Keeps a daemon running at SIGHUP, which log rotation and a closed terminal send. Call it inside
/// the runtime.
#[doc(hidden)]
pub fn ignore_hangups() -> Outcome {
    let hangups = signal(SignalKind::hangup());
    let mut hangups =
        hangups.map_err(|error| Failure::new(format!("cannot catch SIGHUP: {error}")))?;
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            tracing::info!("ignoring SIGHUP; restart the daemon to apply a changed configuration");
        }
    });
    Ok(())
}

/// Tells systemd why the daemon has not stopped yet, and keeps it from killing the daemon.
#[doc(hidden)]
pub fn report_wait(status: &str) {
    /// systemd's default stop timeout, which remains for the stop itself.
    const STOP_TIMEOUT_US: u32 = 90_000_000;
    notify(NotifyState::ExtendTimeoutUsec(STOP_TIMEOUT_US));
    notify(NotifyState::Status(status));
}

/// Does nothing unless a service manager has set `NOTIFY_SOCKET`.
fn notify(state: NotifyState) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

/// Tells the kernel that writeback depends on this process. Otherwise an allocation in the gateway
/// could wait for dirty pages of a local mount, which only the gateway can write. Call it before
/// starting threads, which inherit the flag.
pub fn become_io_flusher() {
    if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
        tracing::warn!(
            %error,
            "cannot set PR_SET_IO_FLUSHER, which needs CAP_SYS_RESOURCE; \
             a volume mounted on this host could deadlock when memory is short"
        );
    }
}

/// Raises the soft limit on open files to the hard limit. Each replica needs two descriptors and
/// each connection one, so the usual 1024 is too low.
pub fn open_many_files() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum
        && let Err(error) = setrlimit(
            Resource::Nofile,
            Rlimit {
                current: limit.maximum,
                ..limit
            },
        )
    {
        tracing::warn!(%error, limit = ?limit.current, "cannot raise the limit on open files");
    }
}

/// Makes a panic in any thread abort the process, because a half-dead daemon would hold leases and
/// locks without serving. A panic that ends only one replica or one session is logged instead.
pub fn end_on_panic() {
    // The default hook would wait for a stalled reader of standard error.
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let trace = Backtrace::capture();
        let trace = if trace.status() == BacktraceStatus::Captured {
            format!("\n{trace}")
        } else {
            String::new()
        };
        let name = thread.name().unwrap_or("unnamed");
        let report = format!("thread '{name}' {panic}{trace}");
        if proto_base::invariant::is_contained() {
            return tracing::error!("{report}");
        }
        log::last_words(&report);
        std::process::abort();
    }));
}
