//! What the links of one process know together: how many they are, and whether their network is
//! congested.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use proto_tls::tls::Dial;

use super::core::Network;
use crate::clock::now_ms;

/// With more links than this, the idle ones rest, because their pings would cost noticeable CPU
/// time and bandwidth.
const MAX_ALERT_LINKS: usize = 32;
/// How long one report counts.
const REPORT_LASTS_MS: u64 = 4_000;
/// The most that is added to the timeout of a control request. A later lease renewal would be of
/// little use.
const MAX_CONTROL_GRACE_MS: u64 = 2_000;

/// What a remote gateway adds to every link's timeout. Wireless and mobile links pause for seconds
/// without warning.
const REMOTE_GRACE_MS: u64 = 3_500;
/// A control request on a new connection takes this many round trips: TCP, TLS, HTTP/2 and the
/// request.
const CONTROL_ROUND_TRIPS: u32 = 4;

static BASE_GRACE_MS: AtomicU64 = AtomicU64::new(0);
static LINKS: AtomicUsize = AtomicUsize::new(0);
static REPORTS: Mutex<Reports> = Mutex::new(Reports {
    full_until: 0,
    grace_ms: 0,
    grace_until: 0,
});

/// The worst of the recent reports.
struct Reports {
    full_until: u64,
    grace_ms: u64,
    grace_until: u64,
}

/// Counts one connected link while it lives.
pub(super) struct Counted(());

impl Counted {
    pub(super) fn new() -> Self {
        LINKS.fetch_add(1, Ordering::Relaxed);
        Self(())
    }

    pub(super) fn may_rest(&self) -> bool {
        LINKS.load(Ordering::Relaxed) > MAX_ALERT_LINKS
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        LINKS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Records what a link has just measured.
pub(super) fn report(now: u64, network: Network) {
    let mut reports = REPORTS.lock().unwrap_or_else(PoisonError::into_inner);
    if network.full {
        reports.full_until = now + REPORT_LASTS_MS;
    }
    if network.grace_ms >= reports.grace_ms || now >= reports.grace_until {
        reports.grace_ms = network.grace_ms;
        reports.grace_until = now + REPORT_LASTS_MS;
    }
}

/// The worst that any link has lately measured.
pub(super) fn network(now: u64) -> Network {
    let reports = REPORTS.lock().unwrap_or_else(PoisonError::into_inner);
    let measured_ms = if now < reports.grace_until {
        reports.grace_ms
    } else {
        0
    };
    Network {
        full: now < reports.full_until,
        grace_ms: BASE_GRACE_MS.load(Ordering::Relaxed) + measured_ms,
    }
}

/// Lengthens the timeouts of this process, which is a remote gateway.
pub fn expect_pauses() {
    BASE_GRACE_MS.store(REMOTE_GRACE_MS, Ordering::Relaxed);
}

/// What to add to the timeout of a control request, which shares the network with the links.
pub fn congestion_delay() -> Duration {
    Duration::from_millis(network(now_ms()).grace_ms.min(MAX_CONTROL_GRACE_MS))
        + Dial::round_trip() * CONTROL_ROUND_TRIPS
}
