//! Skips a test that lacks a requirement.

pub use oracle::skip::can;

/// Requires root, like [`can`].
#[track_caller]
#[must_use]
pub fn have_root() -> bool {
    can(rustix::process::geteuid().is_root(), "root")
}
