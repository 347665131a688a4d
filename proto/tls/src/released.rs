//! A released function that the product no longer calls. It drops the code and the next step of a
//! refusal.

use proto_cluster::cluster::Refusal;

use crate::tls::compare_clocks;

/// Compares the clock of `host` with the issuing node's.
///
/// # Errors
/// [`Refusal::Invalid`] if they differ by more than [`MAX_CLOCK_SKEW_MS`].
pub fn check_clock(
    host: &str,
    host_unix_ms: u64,
    node: &str,
    node_unix_ms: u64,
) -> Result<(), Refusal> {
    Ok(compare_clocks(host, host_unix_ms, node, node_unix_ms)?)
}
