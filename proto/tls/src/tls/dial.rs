//! The timeouts of a gRPC channel, and the round-trip time that its connections have measured.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Timeout of the handshake, which takes one round trip.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) static ROUND_TRIP_MS: AtomicU64 = AtomicU64::new(0);

/// A channel's timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Dial {
    /// For establishing the TCP connection.
    pub connect: Duration,
    /// For name resolution, the TCP connection and the handshake together.
    pub overall: Duration,
    /// Interval and timeout of HTTP/2 pings, which are sent only while requests are in flight.
    pub ping: Option<Duration>,
    /// TCP user timeout and keepalive time, after which the kernel drops a dead connection.
    pub unheard: Option<Duration>,
}

impl Dial {
    /// Timeouts for ordinary requests.
    pub const fn new(connect: Duration, ping: Duration) -> Self {
        Self {
            connect,
            overall: connect.saturating_add(HANDSHAKE_TIMEOUT),
            ping: Some(ping),
            unheard: None,
        }
    }

    /// The round-trip time of this process's newest gRPC connection.
    pub fn round_trip() -> Duration {
        Duration::from_millis(ROUND_TRIP_MS.load(Ordering::Relaxed))
    }
}
