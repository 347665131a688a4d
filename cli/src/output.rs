//! Standard output, and whether everything written to it was delivered.
//!
//! A failed write does not stop the command, which may be halfway through a change. It makes the command fail at its end.

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::OnceLock;

use crate::failure::{Failure, Outcome};
use crate::log;

/// The first error of a write.
static FAILED: OnceLock<io::Error> = OnceLock::new();
/// Set if the process was started with its standard output closed.
static CLOSED: OnceLock<()> = OnceLock::new();

/// Rust's runtime opens /dev/null in place of a closed standard output, so only code that runs before it can tell.
#[expect(unsafe_code, reason = "there is no safe way to run before the runtime")]
#[unsafe(link_section = ".init_array")]
#[used]
static CHECK_AT_START: extern "C" fn() = {
    extern "C" fn check() {
        // SAFETY: F_GETFD takes no pointer, and any number is a valid argument.
        if unsafe { libc::fcntl(libc::STDOUT_FILENO, libc::F_GETFD) } < 0 {
            _ = CLOSED.set(());
        }
    }
    check
};

/// Writes `text` in one piece, so that a reader that leaves after the first line does not make a short output fail.
pub(crate) fn write(text: &str) {
    let mut out = io::stdout().lock();
    record(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
}

/// Records the result of a write to standard output.
pub(crate) fn record(result: io::Result<()>) {
    let closed = CLOSED.get().map(|()| io::Error::other("it is closed"));
    if let Some(error) = closed.or(result.err()) {
        _ = FAILED.set(error);
    }
}

/// Whether any output was lost.
pub(crate) fn has_failed() -> bool {
    FAILED.get().is_some()
}

/// Reports how the command ended, and returns its exit status.
pub(crate) fn finish(outcome: Outcome) -> ExitCode {
    let failure = match (outcome, FAILED.get()) {
        (Ok(()), None) => return ExitCode::SUCCESS,
        (Err(failure), _) => failure,
        // A reader that has left, such as `head`, needs no explanation.
        (Ok(()), Some(error)) if error.kind() == io::ErrorKind::BrokenPipe => return ExitCode::FAILURE,
        (Ok(()), Some(error)) => Failure::new(format!("cannot write to standard output: {error}"))
            .next("send the output elsewhere; any change that the command makes is in place"),
    };
    log::last_words(&failure.to_string());
    ExitCode::from(failure.status())
}
