//! Shows progress for a step that is usually too short to need any.

use std::pin::pin;
use std::time::{Duration, Instant};

use crate::render::{self, Progress};

/// The time before the first report, and between two.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs `step`, and reports how long it has taken so far, after what `detail` returns.
pub async fn report_if_slow<T>(
    what: &str,
    detail: impl Fn() -> Option<String>,
    step: impl Future<Output = T>,
) -> T {
    let began = Instant::now();
    let mut step = pin!(step);
    let mut progress = None;
    loop {
        if let Ok(value) = tokio::time::timeout(INTERVAL, step.as_mut()).await {
            return value;
        }
        let time = render::span(began.elapsed());
        let text = detail().map_or_else(|| time.clone(), |detail| format!("{detail} in {time}"));
        progress
            .get_or_insert_with(|| Progress::new(format!("{what}:")))
            .at(text);
    }
}
