//! Access lists. The export layer applies them to logins, discovery and existing sessions.

use client_export::access::Denial;
pub use client_export::access::{Grant, Policy};

use super::login::status;

/// The login status for a denial, and the reason for the log.
pub(super) fn refusal(denial: Denial) -> (u16, &'static str) {
    let status = match denial {
        Denial::Unlisted | Denial::WrongNetwork => status::AUTHORIZATION,
        Denial::SecretPending
        | Denial::ListPending
        | Denial::ListChanged
        | Denial::ListStale
        | Denial::StaleMount => status::UNAVAILABLE,
        Denial::TooManySessions => status::OUT_OF_RESOURCES,
    };
    (status, denial.reason())
}
