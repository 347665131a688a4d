//! The JSON that the page polls. Browsers share it, so their number adds no load to the cluster.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use proto_base::id::VolumeId;
use serde::ser::SerializeSeq;
use tokio::time::MissedTickBehavior;

use crate::live::snapshot::Io;
use crate::live::{Snapshot, Watch};

/// A snapshot is served again for this long.
const REUSE: Duration = Duration::from_millis(200);
const POINT_INTERVAL: Duration = Duration::from_secs(1);
/// A sparing watch is polled only once per this many points, unless the figures have had a reader
/// within [`READER_LASTS`].
const UNREAD_POINTS: u64 = 10;
const READER_LASTS: Duration = Duration::from_secs(60);
/// Five minutes. Older points are dropped.
const MAX_POINTS: usize = 301;
/// The name of the cluster's history, which is no volume's name.
const CLUSTER: &str = "";

/// In JSON, one array of the time and the figures.
#[derive(Clone, Copy)]
struct Point {
    unix_ms: u64,
    /// The fields of [`Io`] in their order. NaN is an unknown figure, and becomes null in JSON.
    figures: [f32; 6],
}

impl serde::Serialize for Point {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut array = serializer.serialize_seq(Some(1 + self.figures.len()))?;
        array.serialize_element(&self.unix_ms)?;
        for figure in &self.figures {
            array.serialize_element(figure)?;
        }
        array.end()
    }
}

pub(crate) struct Feed {
    watch: Arc<Watch>,
    read_at: Mutex<Option<Instant>>,
    latest: Mutex<Option<(Instant, Bytes)>>,
    history: Mutex<History>,
}

/// The points of each volume and of the cluster. They follow a rename, and a new volume of the same
/// name does not inherit them.
#[derive(Default)]
struct History {
    /// The cluster's key is `None`.
    points: BTreeMap<Option<VolumeId>, VecDeque<Point>>,
    keys: BTreeMap<String, Option<VolumeId>>,
}

impl History {
    fn of(&self, name: &str) -> Option<&VecDeque<Point>> {
        self.points.get(self.keys.get(name)?)
    }

    /// Adds `count` points to each of these histories, and drops the others.
    fn record(&mut self, latest: Vec<(&str, Option<VolumeId>, Point)>, count: u64) {
        let mut before = std::mem::take(self);
        for (name, key, last) in latest {
            // If a deleted volume has the same name, it comes second.
            self.keys.entry(name.to_owned()).or_insert(key);
            let mut points = before.points.remove(&key).unwrap_or_default();
            append(&mut points, last, count);
            self.points.insert(key, points);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn json(value: &impl serde::Serialize) -> Bytes {
    // Compact JSON has no control characters of its own, so this changes only names.
    proto_base::text::printable(&serde_json::to_string(value).expect("plain values")).into()
}

impl Feed {
    /// Starts recording the history.
    pub fn start(watch: Arc<Watch>) -> Arc<Self> {
        let feed = Arc::new(Self {
            watch,
            read_at: Mutex::default(),
            latest: Mutex::default(),
            history: Mutex::default(),
        });
        let recorder = feed.clone();
        let mut ticks = tokio::time::interval(POINT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        tokio::spawn(async move {
            let mut due_points = 0;
            loop {
                ticks.tick().await;
                due_points += 1;
                if recorder.pause_if_unread() {
                    if due_points < UNREAD_POINTS {
                        continue;
                    }
                    recorder.watch.refresh().await;
                }
                recorder.record(&recorder.watch.snapshot(), std::mem::take(&mut due_points));
            }
        });
        feed
    }

    /// Returns whether the polls are paused.
    fn pause_if_unread(&self) -> bool {
        let read_at = lock(&self.read_at);
        if read_at.is_none_or(|at| at.elapsed() >= READER_LASTS) {
            self.watch.set_paused(self.watch.is_sparing());
        }
        self.watch.is_paused()
    }

    pub async fn snapshot(&self) -> Bytes {
        *lock(&self.read_at) = Some(Instant::now());
        if self.watch.is_paused() {
            self.watch.refresh().await;
            self.watch.set_paused(false);
        }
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
        json(lock(&self.history).of(volume).unwrap_or(&VecDeque::new()))
    }

    /// Adds `count` points to each history.
    fn record(&self, snapshot: &Snapshot, count: u64) {
        let last = |io: Option<Io>| point(snapshot.unix_ms, io);
        let volumes = snapshot
            .volumes
            .iter()
            .map(|volume| (&*volume.name, Some(volume.id), last(volume.io)));
        lock(&self.history).record(
            volumes
                .chain([(CLUSTER, None, last(snapshot.io))])
                .collect(),
            count,
        );
    }
}

/// Appends `count` points that end with `last`. Its figures are the means over all of them.
fn append(points: &mut VecDeque<Point>, last: Point, count: u64) {
    for age in (0..count).rev() {
        let mut point = last;
        point.unix_ms = last
            .unix_ms
            .saturating_sub(age * POINT_INTERVAL.as_millis() as u64);
        // After the clock is set back, the earlier points would lie beyond the plot's end.
        while points
            .back()
            .is_some_and(|known| known.unix_ms > point.unix_ms)
        {
            points.pop_back();
        }
        if points.len() == MAX_POINTS {
            points.pop_front();
        }
        points.push_back(point);
    }
}

fn point(unix_ms: u64, io: Option<Io>) -> Point {
    let figure =
        |get: fn(Io) -> Option<f64>| io.and_then(get).map_or(f32::NAN, |value| value as f32);
    Point {
        unix_ms,
        figures: [
            figure(|io| Some(io.read_iops)),
            figure(|io| Some(io.write_iops)),
            figure(|io| Some(io.read_bytes_per_second)),
            figure(|io| Some(io.write_bytes_per_second)),
            figure(|io| io.read_latency_us),
            figure(|io| io.write_latency_us),
        ],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_has_a_point_for_each_second_and_none_in_the_future() {
        let mut points = VecDeque::new();
        append(&mut points, point(9_000, None), 3);
        append(&mut points, point(8_500, None), 1);
        assert!(
            points
                .iter()
                .map(|point| point.unix_ms)
                .eq([7_000, 8_000, 8_500])
        );
        append(&mut points, point(900_000, None), 400);
        assert_eq!((points.len(), points[0].unix_ms), (MAX_POINTS, 600_000));
    }

    #[test]
    fn history_follows_a_renamed_volume_and_not_its_name() {
        let id = |digit: &str| digit.repeat(32).parse::<VolumeId>().ok();
        let mut history = History::default();
        history.record(vec![("db", id("1"), point(9_000, None))], 3);
        history.record(
            vec![
                ("db", id("2"), point(10_000, None)),
                ("old", id("1"), point(10_000, None)),
            ],
            1,
        );
        assert_eq!(
            ["db", "old", "other"].map(|name| history.of(name).map(VecDeque::len)),
            [Some(1), Some(4), None]
        );
    }
}
