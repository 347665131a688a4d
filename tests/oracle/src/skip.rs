//! Decides whether a test that lacks a requirement is skipped or fails.

use std::io::Write;

/// `tests/run` sets this variable on a machine that meets every requirement, so that no test passes
/// without running.
const NO_SKIPS: &str = "MD99_TESTS_NEED_TOOLS";

/// Returns `is_met`. A test that gets `false` returns at once, and its output names the
/// requirement.
///
/// # Panics
/// If the requirement is not met and skips are forbidden.
#[track_caller]
#[must_use]
pub fn can(is_met: bool, requirement: &str) -> bool {
    if !is_met {
        skip(requirement);
    }
    is_met
}

/// Reports that the test ends early, because it lacks `requirement`.
///
/// # Panics
/// If skips are forbidden.
#[track_caller]
pub fn skip(requirement: &str) {
    assert!(
        std::env::var_os(NO_SKIPS).is_none(),
        "the test needs {requirement}, and {NO_SKIPS} forbids a skip"
    );
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("the test");
    // `cargo test` would hide the output of `eprintln!`.
    let line = format!("skipped: {test} needs {requirement}\n");
    _ = std::io::stderr().write_all(line.as_bytes());
}
