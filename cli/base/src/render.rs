//! Formats tables, durations and progress. Output has no colour, so it is the same on a terminal,
//! in a pipe and in a log.

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

pub use client_admin::admin::state::span;
use comfy_table::{ContentArrangement, Table, presets};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use proto_base::text::escape_invisible;
use serde::Serialize;

use crate::output;

/// Prints a line to standard output. If that fails, the command runs to its end and then fails.
///
/// If the command changes something and was given `--json`, the line goes to standard error.
pub fn line(text: impl std::fmt::Display) {
    if output::is_json() {
        aside(text);
    } else {
        output::write(&format!("{text}\n"));
    }
}

/// Prints a line to standard error. Unlike `eprintln!`, it does not panic if that fails.
pub fn aside(text: impl std::fmt::Display) {
    _ = writeln!(std::io::stderr(), "{}", escape_invisible(&text.to_string()));
}

/// Prints a value as JSON. A command that changes something prints it when it ends, as its result.
pub fn json(value: &impl Serialize) {
    let text = serde_json::to_string_pretty(value).expect("output is plain values");
    if output::is_json() {
        output::replace_result(Some(text));
    } else {
        line(text);
    }
}

/// Sets the result of a command that changes something. Without `--json`, it does nothing.
#[doc(hidden)]
pub fn result(value: &impl Serialize) {
    if output::is_json() {
        json(value);
    }
}

/// Warns that the following output may be out of date.
pub fn warn_stale(stale: bool) {
    if stale {
        aside("warning: stale, no quorum: showing one member's last known state");
    }
}

/// A table without borders.
pub fn table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    table_of(&header, rows.into_iter().map(Vec::from))
}

/// Like [`table`], with columns chosen at run time. Every row must be as long as the header.
pub fn table_of(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header);
    for row in rows {
        table.add_row(row.iter().map(|cell| escape_invisible(cell)));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    let text = table.to_string();
    text.lines()
        .map(str::trim_end)
        .collect::<Vec<_>>()
        .join("\n")
}

/// The description of one object: a title, and a line for each label with its value.
#[doc(hidden)]
pub fn fields<'a>(title: &str, fields: impl IntoIterator<Item = (&'a str, String)>) -> String {
    let mut lines = vec![title.to_owned()];
    for (label, value) in fields {
        let value = proto_base::text::printable(&value);
        lines.push(format!("  {label:<12} {value}"));
    }
    lines.join("\n")
}

/// Formats the time between two readings of one clock.
pub fn ago(now_unix_ms: u64, then_unix_ms: u64) -> String {
    span(Duration::from_millis(
        now_unix_ms.saturating_sub(then_unix_ms),
    ))
}

/// Such as `5 s ago`. A time that a wrong clock has left in the future is not shown as recent.
#[doc(hidden)]
pub fn when(now_unix_ms: u64, then_unix_ms: u64) -> String {
    match proto_cluster::wall_clock::age_ms(now_unix_ms, then_unix_ms) {
        Some(age_ms) => format!("{} ago", span(Duration::from_millis(age_ms))),
        None => "at a time in the future".to_owned(),
    }
}

/// Asks a yes-or-no question on the terminal. The default is no, as is the answer without a
/// terminal.
pub fn confirmed(question: &str) -> bool {
    if !std::io::stdin().is_terminal() {
        return false;
    }
    _ = write!(std::io::stderr(), "{} [y/N] ", escape_invisible(question));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).is_ok() && matches!(answer.trim(), "y" | "Y" | "yes")
}

/// Minimum interval between progress lines when standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// Reports progress on standard error: a spinner on a terminal, occasional lines elsewhere.
pub struct Progress {
    what: String,
    bar: Option<ProgressBar>,
    printed: Option<(Instant, String)>,
}

impl Progress {
    /// Starts reporting, with `what` as the prefix of each message.
    pub fn new(what: impl Into<String>) -> Self {
        let what = what.into();
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
            let style =
                ProgressStyle::with_template("{spinner} {prefix} {msg}").expect("a valid template");
            bar.set_style(style);
            bar.set_prefix(escape_invisible(&what).into_owned());
            bar.enable_steady_tick(Duration::from_millis(120));
            bar
        });
        Self {
            what,
            bar,
            printed: None,
        }
    }

    /// Updates the message.
    pub fn at(&mut self, text: impl Into<String>) {
        let text = text.into();
        match &self.bar {
            Some(bar) => bar.set_message(escape_invisible(&text).into_owned()),
            None => {
                let due = self.printed.as_ref().is_none_or(|(when, printed)| {
                    *printed != text && when.elapsed() >= LINE_INTERVAL
                });
                if due {
                    aside(format!("{} {text}", self.what));
                    self.printed = Some((Instant::now(), text));
                }
            }
        }
    }

    /// Clears the spinner, so that it does not overwrite later output.
    pub fn done(self) {}
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_the_two_largest_units() {
        for (ms, text) in [
            (0, "0 ms"),
            (999, "999 ms"),
            (1500, "1 s"),
            (61_000, "1 min 1 s"),
            (7_260_000, "2 h 1 min"),
            (90_000_000, "1 d 1 h"),
        ] {
            assert_eq!(span(Duration::from_millis(ms)), text);
        }
        assert_eq!(ago(5_000, 9_000), "0 ms", "the clock may step backwards");
    }

    #[test]
    fn tables_have_no_trailing_blanks() {
        let text = table(
            ["NAME", "SIZE"],
            [["tank".into(), "2 GiB".into()], ["b".into(), String::new()]],
        );
        assert_eq!(text, "NAME  SIZE\ntank  2 GiB\nb");
    }
}
