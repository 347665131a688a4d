//! The log on standard error.
//!
//! A command writes its log directly. A daemon must keep serving when the log's reader stalls, so
//! its lines pass through `queue` to a thread of their own, after `limit` has removed repeats.
//! `recent` keeps the newest lines for support bundles.

mod filter;
mod limit;
mod queue;
mod recent;

use std::io::{self, IsTerminal, Write, stderr};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use proto_base::text::escape_invisible;
use serde_json::json;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, fmt};

use self::filter::with_crate_names;
use self::limit::Limiter;
use self::queue::Queue;
use self::recent::Recent;
use crate::failure::{Failure, Outcome};
use crate::render;

/// The target of the log's own reports.
const TARGET: &str = module_path!();
/// How long [`flush`] waits for a stalled reader.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Text,
    /// One object per line
    Json,
}

struct DaemonLog {
    queue: Queue,
    limiter: Limiter,
    format: Format,
}

static DAEMON: OnceLock<DaemonLog> = OnceLock::new();
static RECENT: Recent = Recent::new();

/// Escapes the invisible characters in log lines. The formatter writes each line with one call.
struct Escaping<W>(W);

impl<W: Write> Write for Escaping<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0
            .write_all(escape_invisible(&String::from_utf8_lossy(line)).as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Installs the log. A daemon's lines wait until [`start_writer`] is called, so that the daemon can
/// first set the flags that its threads inherit.
pub fn init(filter: Option<&str>, format: Format, is_daemon: bool) -> Outcome {
    let filter = filter.unwrap_or(if is_daemon { "info" } else { "warn" });
    let mut filter = EnvFilter::try_new(with_crate_names(filter)).map_err(|error| {
        Failure::usage(format!("--log {filter}: {error}")).next("try --log info")
    })?;
    let is_debugging = filter.max_level_hint() >= Some(LevelFilter::DEBUG);
    let mut limiter = None;
    let mut writer = BoxMakeWriter::new(|| Escaping(stderr()));
    if is_daemon {
        let log = DAEMON.get_or_init(|| DaemonLog {
            queue: Queue::default(),
            limiter: Limiter::default(),
            format,
        });
        // No filter hides that lines are missing.
        filter = filter.add_directive(
            concat!(module_path!(), "=warn")
                .parse()
                .expect("a constant directive"),
        );
        limiter = (!is_debugging).then_some(&log.limiter);
        let queue = &log.queue;
        writer = BoxMakeWriter::new(move || Escaping(queue));
    }
    // Reporting a failed log write, as on a full disk, would panic.
    let lines = fmt::layer().with_writer(writer).log_internal_errors(false);
    let lines = match format {
        Format::Text => lines
            .with_ansi(stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none())
            .boxed(),
        Format::Json => lines.with_ansi(false).json().boxed(),
    };
    let kept = is_daemon.then(|| {
        let writer = fmt::writer::WithFilter::new(
            || &RECENT,
            |line: &tracing::Metadata<'_>| recent::is_kept(*line.level(), line.target()),
        );
        fmt::layer()
            .with_writer(writer)
            .with_ansi(false)
            .log_internal_errors(false)
    });
    tracing_subscriber::registry()
        .with(lines)
        .with(kept)
        .with(limiter)
        .with(filter)
        .init();
    Ok(())
}

/// Starts the thread that writes a daemon's log.
pub fn start_writer() -> Outcome {
    let Some(log) = DAEMON.get() else {
        return Ok(());
    };
    let write = move || {
        let mut window_end = Instant::now() + limit::WINDOW;
        loop {
            // Unlike `Stderr`, the descriptor has no lock for other threads to wait on.
            let dropped = log
                .queue
                .drain(window_end, |bytes| rustix::io::write(stderr(), bytes));
            if dropped > 0 {
                tracing::warn!(
                    dropped,
                    "log lines were dropped because standard error was not being read"
                );
            }
            if Instant::now() >= window_end {
                report_suppressed(log);
                window_end = Instant::now() + limit::WINDOW;
            }
        }
    };
    let thread = std::thread::Builder::new().name("log".into()).spawn(write);
    thread
        .map(drop)
        .map_err(|error| Failure::new(format!("cannot start threads: {error}")))
}

/// A daemon's newest log entries, oldest first. An entry may have several lines.
pub(crate) fn recent_entries() -> Vec<String> {
    RECENT.entries()
}

fn report_suppressed(log: &DaemonLog) {
    for (suppressed, last) in log.limiter.end_window() {
        tracing::warn!(suppressed, last, "repeated log lines were suppressed");
    }
}

/// Waits briefly until a daemon's queued lines are written.
pub fn flush() {
    if let Some(log) = DAEMON.get() {
        log.queue.flush(FLUSH_TIMEOUT);
    }
}

/// Completes the log before the process exits.
pub fn finish() {
    DAEMON.get().into_iter().for_each(report_suppressed);
    flush();
}

/// Writes a fatal error whatever the filter is. It bypasses the subscriber, which a panic may have
/// interrupted.
pub fn last_words(error: &str) {
    let Some(log) = DAEMON.get() else {
        return render::aside(format!("error: {error}"));
    };
    let line = match log.format {
        Format::Text => format!("error: {error}"),
        Format::Json => {
            let timestamp = jiff::Timestamp::now().to_string();
            json!({"timestamp": timestamp, "level": "ERROR", "fields": {"message": error}, "target": "cli"}).to_string()
        }
    };
    log.queue
        .push(format!("{}\n", escape_invisible(&line)).as_bytes());
    flush();
}
