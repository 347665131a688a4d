//! Standard output, and whether everything written to it was delivered.
//!
//! A failed write does not stop the command, which may be halfway through a change. It makes the
//! command fail at its end.
//!
//! With `--json`, a command that changes something prints exactly one document, when it ends: its
//! result or its error. Its lines of text go to standard error instead.

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::{Mutex, OnceLock, PoisonError};

use serde_json::{Value, json};

use crate::failure::{Failure, Outcome};
use crate::log;

/// The first error of a write.
static FAILED: OnceLock<io::Error> = OnceLock::new();
/// Set if the process was started with its standard output closed.
static CLOSED: OnceLock<()> = OnceLock::new();

/// Set if the command is to end with one JSON document. Holds the command's result, once it has
/// one.
static DOCUMENT: OnceLock<Mutex<Option<String>>> = OnceLock::new();

/// Rust's runtime opens /dev/null in place of a closed standard output, so only code that runs
/// before it can tell.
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

/// Writes `text` in one piece, so that a reader that leaves after the first line does not make a
/// short output fail.
pub fn write(text: &str) {
    let mut out = io::stdout().lock();
    record(
        out.write_all(proto_base::text::escape_invisible(text).as_bytes())
            .and_then(|()| out.flush()),
    );
}

/// Records the result of a write to standard output.
pub fn record(result: io::Result<()>) {
    let closed = CLOSED.get().map(|()| io::Error::other("it is closed"));
    if let Some(error) = closed.or(result.err()) {
        _ = FAILED.set(error);
    }
}

/// Whether any output was lost.
pub fn has_failed() -> bool {
    FAILED.get().is_some()
}

/// Reserves standard output for one JSON document.
pub fn select_json() {
    _ = DOCUMENT.set(Mutex::new(None));
}

/// Whether standard output is reserved for one JSON document.
pub fn is_json() -> bool {
    DOCUMENT.get().is_some()
}

/// Replaces the result that [`finish`] prints, and returns the previous one.
pub(crate) fn replace_result(result: Option<String>) -> Option<String> {
    let mut held = DOCUMENT
        .get()?
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    std::mem::replace(&mut held, result)
}

/// Adds a key to the result that [`finish`] prints.
pub fn extend_result(key: &str, value: Value) {
    let mut result = replace_result(None)
        .and_then(|text| serde_json::from_str(&text).ok())
        .unwrap_or_else(|| json!({}));
    if result.is_object() {
        result[key] = value;
    }
    replace_result(Some(format!("{result:#}")));
}

/// Prints the document for arguments that do not parse.
pub fn usage_as_json(error: &clap::Error) {
    let text = error.to_string();
    let cause = text
        .split("\n\n")
        .next()
        .unwrap_or_default()
        .trim_start_matches("error: ");
    let failure = Failure::usage(cause.split_whitespace().collect::<Vec<_>>().join(" "));
    write(&document(
        None,
        Some(&failure.next("see the command's --help")),
    ));
}

/// A command that fails after it has a result, as a scrub may, keeps that result's keys beside
/// `error`.
fn document(result: Option<String>, failure: Option<&Failure>) -> String {
    let Some(failure) = failure else {
        return result.unwrap_or_else(|| format!("{:#}", json!({"ok": true}))) + "\n";
    };
    let result = result.and_then(|text| serde_json::from_str(&text).ok());
    let mut document = result.filter(Value::is_object).unwrap_or_else(|| json!({}));
    document["error"] = failure.json();
    format!("{document:#}\n")
}

/// Reports how the command ended, and returns its exit status.
pub fn finish(outcome: Outcome) -> ExitCode {
    if is_json() {
        write(&document(replace_result(None), outcome.as_ref().err()));
    }
    let failure = match (outcome, FAILED.get()) {
        (Ok(()), None) => return ExitCode::SUCCESS,
        (Err(failure), _) => failure,
        // A reader that has left, such as `head`, needs no explanation.
        (Ok(()), Some(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
            return ExitCode::FAILURE;
        }
        (Ok(()), Some(error)) => Failure::new(format!("cannot write to standard output: {error}"))
            .next("send the output elsewhere; any change that the command makes is in place"),
    };
    log::last_words(&failure.to_string());
    ExitCode::from(failure.status())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::ErrorKind;

    fn parsed(result: Option<&str>, failure: Option<&Failure>) -> Value {
        serde_json::from_str(&document(result.map(str::to_owned), failure)).unwrap()
    }

    #[test]
    fn a_document_has_the_result_or_a_coded_error() {
        let failure = Failure::new("2 blocks differ")
            .of_kind(ErrorKind::Damaged)
            .next("check the disks");
        let error =
            json!({"code": "damaged", "message": "2 blocks differ", "next": "check the disks"});
        assert_eq!(parsed(None, None), json!({"ok": true}));
        assert_eq!(parsed(Some(r#"{"size": 1}"#), None), json!({"size": 1}));
        assert_eq!(parsed(None, Some(&failure)), json!({"error": error}));
        assert_eq!(
            parsed(Some(r#"{"size": 1}"#), Some(&failure)),
            json!({"size": 1, "error": error})
        );
    }
}
