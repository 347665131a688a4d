//! `cluster bench --direct`: load through the client library, which measures replication without
//! iSCSI.
//!
//! The load runs on the volume's own thread, as a gateway's iSCSI connections do, so no small
//! request crosses threads. If a gateway opens the volume meanwhile, it fences this process (R1)
//! and the measurement ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use client_block::block::{BlockRequest, SECTOR};
use client_iscsi::initiator::lane::Io;
use client_session::api::{Client, Error, LocalVolume, VolumeHandle};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::task::coop::unconstrained;

use super::figures::Recorder;
use super::network::{DRAIN, DRAIN_STOPPED, MAX_ERRORS, Plan, cpu_seconds};
use super::shape::{Requests, Shape};
use super::target::Round;
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};

/// How often the stop conditions are checked while no request completes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Size of the random buffer from which writes take their data.
const PATTERN_BYTES: usize = 16 << 20;
/// Alignment of a write's data within that buffer.
const PATTERN_ALIGN: usize = 64;

/// An open volume.
pub struct Direct {
    /// The volume's size.
    pub device_bytes: u64,
    volume: VolumeHandle,
    pattern: Bytes,
}

impl Direct {
    /// Opens the volume and waits until it serves I/O.
    ///
    /// # Errors
    /// The volume is unknown or in use, or the cluster or the replicas are unreachable.
    pub async fn open(cluster: &Cluster, name: &str) -> Outcome<Self> {
        let client = Client::from_config_file(&cluster.path)
            .await
            .map_err(failure)?;
        let volume = client.open(name).await.map_err(failure)?;
        let mut pattern = vec![0; PATTERN_BYTES];
        fastrand::Rng::new().fill(&mut pattern);
        Ok(Self {
            device_bytes: volume.size(),
            volume,
            pattern: pattern.into(),
        })
    }

    /// Runs one round.
    ///
    /// # Errors
    /// The session has ended.
    pub async fn run(&self, plan: &Plan<'_>) -> Outcome<Round> {
        let load = Load {
            shape: plan.shape.clone(),
            requests: Requests::new(plan.shape, plan.region, 0, 1, plan.seed),
            pattern: self.pattern.clone(),
            left: plan.limit(),
            time: if plan.total.is_some() {
                Duration::MAX
            } else {
                plan.time
            },
            interval: plan.interval,
            stop: plan.stop.clone(),
        };
        // Without tokio's cooperative budget, a batch of completions is handled in one turn, as in
        // the iSCSI target.
        self.volume
            .run_local(|volume| unconstrained(load.run(volume)))
            .await
            .map_err(failure)
    }

    /// Closes the session, so that the next one has nothing to reconcile.
    pub async fn close(self) {
        if let Err(error) = self.volume.close().await {
            tracing::warn!(volume = self.volume.name(), %error, "session not closed");
        }
    }
}

fn failure(error: Error) -> Failure {
    Failure::new(error.to_string())
}

/// One round's load.
struct Load {
    shape: Shape,
    requests: Requests,
    pattern: Bytes,
    /// Requests that may still be started.
    left: u64,
    time: Duration,
    interval: Duration,
    stop: Arc<AtomicBool>,
}

impl Load {
    fn next_request(&mut self) -> Option<BlockRequest> {
        self.left = self.left.checked_sub(1)?;
        let len = self.shape.block_size as usize;
        Some(match self.requests.draw() {
            (Io::Read { lba }, _) => BlockRequest::Read {
                offset: lba * SECTOR,
                len: len as u32,
            },
            (Io::Write { lba, fua }, salt) => {
                let at = salt as usize % ((PATTERN_BYTES - len) / PATTERN_ALIGN) * PATTERN_ALIGN;
                BlockRequest::Write {
                    offset: lba * SECTOR,
                    data: self.pattern.slice(at..at + len),
                    fua,
                }
            }
            (Io::Flush, _) => BlockRequest::Flush,
        })
    }

    async fn run(mut self, volume: LocalVolume) -> Round {
        let mut recorder = Recorder::new(self.interval);
        let cpu_before = cpu_seconds();
        let began = Instant::now();
        let volume = &volume;
        let flush_writes = self.shape.flush;
        let perform = |request: BlockRequest, started: Instant| async move {
            let is_read = matches!(request, BlockRequest::Read { .. });
            let mut result = volume.submit(request).await.map(drop);
            if result.is_ok() && flush_writes && !is_read {
                result = volume.submit(BlockRequest::Flush).await.map(drop);
            }
            (started, is_read, result)
        };
        let first = (0..self.shape.queue_depth).map_while(|_| self.next_request());
        let mut in_flight: FuturesUnordered<_> =
            first.map(|request| perform(request, began)).collect();
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        let mut stopped: Option<Instant> = None;
        while !in_flight.is_empty() {
            let completed = tokio::select! {
                biased;
                completed = in_flight.next() => completed,
                _ = poll.tick() => None,
            };
            let now = Instant::now();
            let interrupted = self.stop.load(Ordering::Relaxed);
            if now - began >= self.time || interrupted || recorder.counts().errors >= MAX_ERRORS {
                stopped.get_or_insert(now);
            }
            if let Some((started, is_read, result)) = completed {
                match result {
                    Ok(()) => recorder.answered(now, now - started, self.shape.block_size, is_read),
                    Err(
                        error @ (Error::Superseded { .. }
                        | Error::Stopped { .. }
                        | Error::Thread(_)),
                    ) => {
                        recorder.failed(&error);
                        break;
                    }
                    Err(error) => recorder.failed(&error),
                }
                if stopped.is_none() {
                    in_flight.extend(self.next_request().map(|request| perform(request, now)));
                }
            }
            let drain_timeout = if interrupted { DRAIN_STOPPED } else { DRAIN };
            if stopped.is_some_and(|stopped| now - stopped > drain_timeout) {
                break;
            }
        }
        if !in_flight.is_empty() {
            recorder.gave_up(in_flight.len() as u64);
        }
        Round::new(recorder, Instant::now(), cpu_seconds() - cpu_before)
    }
}
