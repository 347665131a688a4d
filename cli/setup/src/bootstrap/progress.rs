//! Shows what each host is doing, and for how long. Hosts work side by side, so every line names
//! its host.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::render;

/// The interval between the lines about one activity, until it has lasted for [`LATER_INTERVAL`].
const FIRST_INTERVAL: Duration = Duration::from_secs(5);
const LATER_INTERVAL: Duration = Duration::from_secs(30);

/// Awaits `work`, and prints a line from time to time while it lasts.
pub(super) async fn watch<T>(host: &str, activity: &str, work: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let mut work = pin!(work);
    let mut due = FIRST_INTERVAL;
    loop {
        if let Ok(result) = timeout_at(began + due, &mut work).await {
            return result;
        }
        let elapsed = began.elapsed();
        render::aside(format!(
            "{host}: still {activity} after {}",
            render::span(elapsed)
        ));
        due = elapsed
            + if elapsed < LATER_INTERVAL {
                FIRST_INTERVAL
            } else {
                LATER_INTERVAL
            };
    }
}
