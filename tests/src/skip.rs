//! Decides whether a test that lacks a requirement is skipped or fails.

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
        assert!(
            std::env::var_os(NO_SKIPS).is_none(),
            "the test needs {requirement}, and {NO_SKIPS} forbids a skip"
        );
        eprintln!("skipped: the test needs {requirement}");
    }
    is_met
}

/// Requires root, like [`can`].
#[track_caller]
#[must_use]
pub fn have_root() -> bool {
    can(rustix::process::geteuid().is_root(), "root")
}
