//! Bursts of small scattered writes, behind the dense part of the volume.
//!
//! A burst rewrites one block in each region of one mirror. Its replicas then defer their dirty
//! bits (W9) and journal their checksums (W10), and its gateway makes cuts (W11).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use cli::load::Load;
use client::block::SECTOR;
use futures::{StreamExt, TryStreamExt, stream};
use proto::limits::REGION_SIZE;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::machine::BLOCK_BYTES;
use super::setup::{CHUNK_BYTES, DENSE_BYTES, STRIPES, TIMEOUT, VOLUME_BYTES};

/// Requests in flight.
const DEPTH: usize = 48;
/// The regions under one map page.
const MAP_REGIONS: usize = 3;

/// A running burst.
pub struct Burst {
    mirror: usize,
    is_stopped: Arc<AtomicBool>,
    writers: JoinSet<Result<()>>,
}

impl Burst {
    pub fn start(load: &Load, mirror: usize) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let until = Instant::now() + TIMEOUT;
        let mut writers = JoinSet::new();
        for writer in 0..DEPTH {
            let own = blocks(mirror).into_iter().skip(writer).step_by(DEPTH);
            let write = load.writer();
            let is_stopped = is_stopped.clone();
            writers.spawn(async move {
                for sectors in own.cycle() {
                    if is_stopped.load(Ordering::Relaxed) || Instant::now() > until {
                        break;
                    }
                    let command = write(sectors);
                    command.await?;
                }
                Ok(())
            });
        }
        Self {
            mirror,
            is_stopped,
            writers,
        }
    }

    /// The writes in flight continue.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    /// Ends the burst, and checks every block that it may have written.
    pub async fn read_back(self, load: &Load) -> Result<()> {
        self.stop();
        for outcome in self.writers.join_all().await {
            outcome?;
        }
        stream::iter(blocks(self.mirror))
            .map(Ok)
            .try_for_each_concurrent(DEPTH, |sectors| load.read(sectors))
            .await?;
        Ok(load.check()?)
    }
}

/// The sectors of a mirror's blocks. Consecutive blocks lie under different map pages.
fn blocks(mirror: usize) -> Vec<Range<u64>> {
    let first = DENSE_BYTES + mirror as u64 * CHUNK_BYTES;
    let offsets = (first..VOLUME_BYTES).step_by(REGION_SIZE as usize * STRIPES);
    (0..MAP_REGIONS)
        .flat_map(|region| offsets.clone().skip(region).step_by(MAP_REGIONS))
        .map(|offset| offset / SECTOR..(offset + BLOCK_BYTES as u64) / SECTOR)
        .collect()
}
