//! What the links of one process know together: how many they are, and whether their network is congested.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crate::clock::now_ms;

/// With more links than this, the idle ones rest, because their pings would cost noticeable CPU time and bandwidth.
const MAX_ALERT_LINKS: usize = 32;
/// How long one report of congestion counts.
const CONGESTION_LASTS_MS: u64 = 4_000;
/// What control requests may take longer on a congested network. A later lease renewal would be of little use.
const CONGESTION_DELAY: Duration = Duration::from_secs(2);

static LINKS: AtomicUsize = AtomicUsize::new(0);
static CONGESTED_UNTIL: AtomicU64 = AtomicU64::new(0);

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

/// Records that a link sees long delays or losses.
pub(super) fn report_congestion(now: u64) {
    CONGESTED_UNTIL.fetch_max(now + CONGESTION_LASTS_MS, Ordering::Relaxed);
}

pub(super) fn is_congested(now: u64) -> bool {
    now < CONGESTED_UNTIL.load(Ordering::Relaxed)
}

/// What to add to the timeout of a control request, which shares the network with the links.
pub(crate) fn congestion_delay() -> Duration {
    if is_congested(now_ms()) { CONGESTION_DELAY } else { Duration::ZERO }
}
