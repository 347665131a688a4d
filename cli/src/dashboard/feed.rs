//! The JSON that the page polls. Browsers share it, so their number adds no load to the cluster.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::time::MissedTickBehavior;

use crate::live::snapshot::Io;
use crate::live::{Snapshot, Watch};

/// A snapshot is served again for this long.
const REUSE: Duration = Duration::from_millis(200);
const POINT_INTERVAL: Duration = Duration::from_secs(1);
/// Five minutes. Older points are dropped.
const MAX_POINTS: usize = 301;
/// The key of the cluster's history, which is no volume's name.
const CLUSTER: &str = "";

/// The time, and the fields of [`Io`] in their order. NaN is an unknown figure, and becomes null in JSON.
type Point = (u64, f32, f32, f32, f32, f32, f32);

pub(crate) struct Feed {
    watch: Arc<Watch>,
    latest: Mutex<Option<(Instant, Bytes)>>,
    history: Mutex<BTreeMap<String, VecDeque<Point>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn json(value: &impl serde::Serialize) -> Bytes {
    // Compact JSON has no control characters of its own, so this changes only names.
    proto::text::printable(&serde_json::to_string(value).expect("plain values")).into()
}

impl Feed {
    /// Starts recording the history.
    pub fn start(watch: Arc<Watch>) -> Arc<Self> {
        let feed = Arc::new(Self { watch, latest: Mutex::default(), history: Mutex::default() });
        let (recorder, mut ticks) = (feed.clone(), tokio::time::interval(POINT_INTERVAL));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        tokio::spawn(async move {
            loop {
                ticks.tick().await;
                recorder.record(&recorder.watch.snapshot());
            }
        });
        feed
    }

    pub fn snapshot(&self) -> Bytes {
        let mut latest = lock(&self.latest);
        latest.take_if(|(taken, _)| taken.elapsed() >= REUSE);
        let (_, body) = latest.get_or_insert_with(|| {
            let body = json(&self.watch.snapshot());
            (Instant::now(), body)
        });
        body.clone()
    }

    /// The points of a volume, or with an empty name those of the cluster.
    pub fn history(&self, volume: &str) -> Bytes {
        json(lock(&self.history).get(volume).unwrap_or(&VecDeque::new()))
    }

    fn record(&self, snapshot: &Snapshot) {
        let mut history = lock(&self.history);
        let mut before = std::mem::take(&mut *history);
        let volumes = snapshot.volumes.iter().map(|volume| (&*volume.name, volume.io));
        for (name, io) in volumes.chain([(CLUSTER, snapshot.io)]) {
            // If a deleted volume has the same name, it comes second and is skipped.
            history.entry(name.to_owned()).or_insert_with(|| {
                let mut points = before.remove(name).unwrap_or_default();
                // After the clock is set back, the earlier points would lie beyond the plot's end.
                points.retain(|point| point.0 <= snapshot.unix_ms);
                points.drain(..points.len().saturating_sub(MAX_POINTS - 1));
                points.push_back(point(snapshot.unix_ms, io));
                points
            });
        }
    }
}

fn point(unix_ms: u64, io: Option<Io>) -> Point {
    let figure = |get: fn(Io) -> Option<f64>| io.and_then(get).map_or(f32::NAN, |value| value as f32);
    (
        unix_ms,
        figure(|io| Some(io.read_iops)),
        figure(|io| Some(io.write_iops)),
        figure(|io| Some(io.read_bytes_per_second)),
        figure(|io| Some(io.write_bytes_per_second)),
        figure(|io| io.read_latency_us),
        figure(|io| io.write_latency_us),
    )
}
