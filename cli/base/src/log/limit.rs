//! Suppresses repeated log lines, so that a health check or a lasting fault cannot flood the log.
//!
//! Two lines are repeats if one statement logs them about the same objects, and they differ at most
//! in numbers such as a source port or a block address. The first few pass. The rest are counted
//! until a whole window goes by without one.

use std::collections::HashMap;
use std::fmt::{self, Write};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// The interval between reports of suppressed lines.
pub const WINDOW: Duration = Duration::from_secs(60);
/// Repeats that pass in one window.
const MAX_REPEATS: u32 = 5;
/// Lines of any content that one statement may log in one window.
const MAX_LINES: u32 = 300;
/// Distinct lines remembered per statement. Further ones are suppressed.
const MAX_REMEMBERED: usize = 4096;
/// Fields that name an object, so that their digits matter.
const SUBJECTS: [&str; 13] = [
    "message",
    "volume",
    "mirror",
    "replica",
    "pool",
    "node",
    "member",
    "gateway",
    "target",
    "initiator",
    "name",
    "addr",
    "path",
];

#[derive(Default)]
struct Repeats {
    passed: u32,
    was_suppressed: bool,
}

/// One logging statement in the current window.
#[derive(Default)]
struct Statement {
    lines: HashMap<u64, Repeats>,
    passed: u32,
    suppressed: u64,
    last_suppressed: String,
}

impl Statement {
    fn admit(&mut self, line: Line) -> bool {
        let key = line.identity.finish();
        if self.passed < MAX_LINES && self.lines.len() < MAX_REMEMBERED {
            self.lines.entry(key).or_default();
        }
        if let Some(repeats) = self.lines.get_mut(&key) {
            if repeats.passed < MAX_REPEATS && self.passed < MAX_LINES {
                repeats.passed += 1;
                self.passed += 1;
                return true;
            }
            repeats.was_suppressed = true;
        }
        self.suppressed += 1;
        self.last_suppressed = line.text;
        false
    }

    fn end_window(&mut self) -> Option<(u64, String)> {
        self.passed = 0;
        self.lines
            .retain(|_, repeats| std::mem::take(&mut repeats.was_suppressed));
        (self.suppressed > 0).then(|| {
            (
                std::mem::take(&mut self.suppressed),
                std::mem::take(&mut self.last_suppressed),
            )
        })
    }
}

/// An event's text, and a hash of the parts that its repeats share.
#[derive(Default)]
struct Line {
    text: String,
    identity: DefaultHasher,
}

impl Line {
    fn add(&mut self, name: &str, value: &str) {
        let _ = if name == "message" {
            write!(self.text, "{value}")
        } else {
            write!(self.text, " {name}={value}")
        };
        if SUBJECTS.contains(&name) {
            value.hash(&mut self.identity);
        } else if name == "peer" {
            value
                .rsplit_once(':')
                .map_or(value, |(host, _port)| host)
                .hash(&mut self.identity);
        } else {
            value
                .replace(|c: char| c.is_ascii_digit(), "")
                .hash(&mut self.identity);
        }
    }
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field.name(), &format!("{value:?}"));
    }
}

/// The layer that suppresses repeats.
#[derive(Default)]
pub struct Limiter(Mutex<HashMap<Identifier, Statement>>);

impl Limiter {
    /// Starts the next window. Returns the number of lines suppressed, and the last of them, for
    /// each statement.
    pub fn end_window(&self) -> Vec<(u64, String)> {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .values_mut()
            .filter_map(Statement::end_window)
            .collect()
    }
}

impl<S: Subscriber> Layer<S> for &'static Limiter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        // The log's own reports always pass.
        if event.metadata().target() == super::TARGET {
            return true;
        }
        let mut line = Line::default();
        event.record(&mut line);
        let mut statements = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        statements
            .entry(event.metadata().callsite())
            .or_default()
            .admit(line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of `count` lines pass.
    fn passed(
        statement: &mut Statement,
        count: u32,
        field: &str,
        value: impl Fn(u32) -> String,
    ) -> usize {
        let line = |n| {
            let mut line = Line::default();
            line.add("message", "failed");
            line.add(field, &value(n));
            line
        };
        (0..count).filter(|n| statement.admit(line(*n))).count()
    }

    #[test]
    fn a_probe_is_suppressed_until_it_pauses_and_hides_no_other_host() {
        let mut statement = Statement::default();
        let probe = |port| format!("10.0.0.1:{port}");
        assert_eq!(passed(&mut statement, 100, "peer", probe), 5);
        assert_eq!(
            passed(&mut statement, 1, "peer", |_| "10.0.0.2:1".into()),
            1
        );
        assert_eq!(
            statement.end_window(),
            Some((95, "failed peer=10.0.0.1:99".into()))
        );
        assert_eq!(passed(&mut statement, 2, "peer", probe), 0);
        assert!(statement.end_window().is_some());
        assert_eq!(statement.end_window(), None);
        assert_eq!(passed(&mut statement, 1, "peer", probe), 1);
    }

    #[test]
    fn only_the_digits_of_a_name_distinguish_lines() {
        assert_eq!(
            passed(&mut Statement::default(), 200, "error", |n| format!(
                "no answer in {n} ms"
            )),
            5
        );
        assert_eq!(
            passed(&mut Statement::default(), 200, "volume", |n| format!(
                "vm-{n}"
            )),
            200
        );
    }

    #[test]
    fn distinct_lines_are_limited_too() {
        let mut statement = Statement::default();
        assert_eq!(
            passed(&mut statement, 10_000, "initiator", |n| n.to_string()),
            MAX_LINES as usize
        );
        assert_eq!(statement.lines.len(), MAX_LINES as usize);
    }
}
