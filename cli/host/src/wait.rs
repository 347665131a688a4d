//! Waits for the kernel or udev, which announce nothing to this process.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Limit for the kernel to present a disk after a login, and again for udev to process it.
pub const DEVICE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Polls until `find` returns something, or the time is over.
pub async fn wait_for<T>(limit: Duration, find: impl Fn() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + limit;
    loop {
        let found = find();
        if found.is_some() || Instant::now() >= deadline {
            return found;
        }
        sleep(POLL_INTERVAL).await;
    }
}
