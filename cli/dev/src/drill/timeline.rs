//! Samples of the load over time, and the figures derived from them.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cli_tools::load::Load;
use serde::Serialize;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Samples kept per scenario. At the limit, neighbours are merged and the interval doubles.
const MAX_SAMPLES: usize = 600;

/// The commands that completed in one interval.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Sample {
    /// Its start, in seconds since the scenario began.
    pub at_s: f64,
    pub seconds: f64,
    /// Completed commands.
    pub commands: u64,
    /// Their mean latency; 0 without commands.
    pub mean_ms: f64,
    /// Their highest latency, including retries after a lost connection.
    pub max_ms: f64,
}

impl Sample {
    /// Commands per second.
    pub fn iops(&self) -> f64 {
        self.commands as f64 / self.seconds.max(f64::EPSILON)
    }

    fn merge(self, next: Self) -> Self {
        let commands = self.commands + next.commands;
        let total_ms = self.mean_ms * self.commands as f64 + next.mean_ms * next.commands as f64;
        Self {
            at_s: self.at_s,
            seconds: self.seconds + next.seconds,
            commands,
            mean_ms: total_ms / commands.max(1) as f64,
            max_ms: self.max_ms.max(next.max_ms),
        }
    }
}

/// Merges the samples that began in a period. `None` if no command completed in them.
pub fn during(samples: &[Sample], seconds: std::ops::Range<f64>) -> Option<Sample> {
    let within = samples
        .iter()
        .filter(|sample| seconds.contains(&sample.at_s));
    within
        .copied()
        .reduce(Sample::merge)
        .filter(|sample| sample.commands > 0)
}

/// Merges each run of `factor` samples into one.
pub fn coarsen(samples: &[Sample], factor: usize) -> Vec<Sample> {
    samples
        .chunks(factor.max(1))
        .filter_map(|run| run.iter().copied().reduce(Sample::merge))
        .collect()
}

/// The longest that a command waited. A period without completions counts too: its commands may
/// still be waiting.
pub fn longest_stall_ms(samples: &[Sample]) -> f64 {
    let silences = samples.split(|sample| sample.commands > 0);
    let silences_ms = silences.map(|run| run.iter().map(|sample| sample.seconds * 1e3).sum());
    samples
        .iter()
        .map(|sample| sample.max_ms)
        .chain(silences_ms)
        .fold(0.0, f64::max)
}

/// The start of a phase, from which its IOPS are calculated.
#[derive(Clone, Copy)]
pub struct Mark {
    /// Seconds since the scenario began.
    pub at_s: f64,
    commands: u64,
}

/// Commands per second between two marks.
pub fn iops(phase: Range<Mark>) -> f64 {
    (phase.end.commands - phase.start.commands) as f64
        / (phase.end.at_s - phase.start.at_s).max(f64::EPSILON)
}

/// Samples a load in the background.
pub struct Recorder {
    load: Arc<Load>,
    began: Instant,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Vec<Sample>>,
}

impl Recorder {
    /// Starts at time 0.
    pub fn start(load: Arc<Load>) -> Self {
        load.take();
        let (stop, stopped) = oneshot::channel();
        Self {
            began: Instant::now(),
            stop,
            task: tokio::spawn(record(load.clone(), stopped)),
            load,
        }
    }

    /// The present moment.
    pub fn mark(&self) -> Mark {
        Mark {
            at_s: self.began.elapsed().as_secs_f64(),
            commands: self.load.total_commands(),
        }
    }

    /// Stops, and returns the samples.
    pub async fn finish(self) -> Vec<Sample> {
        drop(self.stop);
        self.task.await.expect("the recorder does not panic")
    }
}

async fn record(load: Arc<Load>, mut stopped: oneshot::Receiver<()>) -> Vec<Sample> {
    let mut samples = Vec::new();
    let mut interval = SAMPLE_INTERVAL;
    let mut at_s = 0.0;
    loop {
        let is_last = tokio::time::timeout(interval, &mut stopped).await.is_ok();
        let measured = load.take();
        let mean_ms = measured.total_ms / measured.commands.max(1) as f64;
        let sample = Sample {
            at_s,
            seconds: measured.seconds,
            commands: measured.commands,
            mean_ms,
            max_ms: measured.longest_ms,
        };
        at_s += sample.seconds;
        if is_last {
            // The last interval may be too short for a meaningful rate.
            let last = samples
                .pop()
                .map_or(sample, |previous: Sample| previous.merge(sample));
            samples.push(last);
            return samples;
        }
        samples.push(sample);
        if samples.len() >= MAX_SAMPLES {
            samples = coarsen(&samples, 2);
            interval *= 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(commands: u64, latency_ms: f64) -> Sample {
        Sample {
            at_s: 0.0,
            seconds: 0.5,
            commands,
            mean_ms: latency_ms,
            max_ms: latency_ms,
        }
    }

    #[test]
    fn a_stall_counts_whether_or_not_it_ended() {
        assert_eq!(
            longest_stall_ms(&[sample(9, 2.0), sample(0, 0.0), sample(4, 800.0)]),
            800.0
        );
        assert_eq!(
            longest_stall_ms(&[
                sample(9, 2.0),
                sample(0, 0.0),
                sample(0, 0.0),
                sample(0, 0.0)
            ]),
            1500.0
        );
    }

    #[test]
    fn merging_keeps_the_count_the_mean_and_the_peak() {
        let merged = coarsen(&[sample(3, 1.0), sample(1, 5.0), sample(2, 7.0)], 2);
        assert_eq!(
            merged,
            [
                Sample {
                    at_s: 0.0,
                    seconds: 1.0,
                    commands: 4,
                    mean_ms: 2.0,
                    max_ms: 5.0
                },
                sample(2, 7.0)
            ]
        );
    }
}
