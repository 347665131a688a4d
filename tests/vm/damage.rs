//! Old damage: flushed blocks that are changed in the disk images, behind the nodes' backs.
//!
//! The blocks are in the dense part's last MiB, which the load leaves alone. That MiB shares its
//! regions with the load's last writes. Each block can be damaged on one node only, so two good
//! copies always remain.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use cli::load::{Initiator, LoadSpec, Request, Rng};
use cli::verify::Difference;
use client::block::SECTOR;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::machine::{BLOCK_BYTES, Machine, scan};
use super::setup::{CHUNK_BYTES, DENSE_BYTES, NODES, POLL_INTERVAL, STRIPES, TIMEOUT};

const INITIATOR: &str = "iqn.2026-11.io.md99:old-damage";
const BLOCKS: usize = 256;
/// The offset of the first block in the volume. The mixed load writes only below it.
pub const START: u64 = DENSE_BYTES - (BLOCKS * BLOCK_BYTES) as u64;
/// The first block of each chunk is never damaged, because rewriting it makes the region dirty.
const CHUNK_BLOCKS: usize = CHUNK_BYTES as usize / BLOCK_BYTES;
/// Blocks that are chosen on each node before each cut.
const BLOCKS_PER_CUT: usize = 2;
/// The pause between two reads during an outage.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// Every block begins with this, and then its index in one byte.
const MAGIC: &[u8] = b"old damage in md99";

/// The place of a block in a disk image.
struct Location {
    block: usize,
    image: PathBuf,
    offset: u64,
}

/// The blocks, and the damage that has been done to them.
pub struct Damage {
    initiator: Arc<Initiator>,
    rng: Rng,
    /// For each machine, its copies that may still be damaged.
    intact: Vec<Vec<Location>>,
    damaged: BTreeSet<usize>,
    /// Reads damaged blocks from a cut until the recovery.
    watcher: Option<JoinHandle<Result<()>>>,
}

impl Damage {
    /// Writes and flushes the blocks, on the target of `load`.
    pub async fn write(load: &LoadSpec, seed: u64) -> Result<Self> {
        let initiator = Arc::new(Initiator::new(load, INITIATOR, None, 1));
        let data: Vec<u8> = (0..BLOCKS).flat_map(contents).collect();
        run(
            &initiator,
            Request::Write {
                sector: sector(0),
                data: data.into(),
                fua: false,
            },
        )
        .await?;
        run(&initiator, Request::Flush).await?;
        Ok(Self {
            initiator,
            rng: Rng::new(seed),
            intact: Vec::new(),
            damaged: BTreeSet::new(),
            watcher: None,
        })
    }

    /// Finds the blocks in the disk images. Every replica must be in sync.
    pub fn locate(&mut self, machines: &[Machine]) -> Result<()> {
        for (index, machine) in machines.iter().enumerate() {
            let mut found = Vec::new();
            for image in machine.images() {
                found.extend(intact_blocks(image)?);
            }
            let blocks: BTreeSet<usize> = found.iter().map(|location| location.block).collect();
            ensure!(
                blocks.len() == BLOCKS,
                "{} has {} of {BLOCKS} flushed blocks",
                machine.name(),
                blocks.len()
            );
            found.retain(|location| {
                machine_of(location.block) == index && !location.block.is_multiple_of(CHUNK_BLOCKS)
            });
            self.intact.push(found);
        }
        Ok(())
    }

    /// Damages further blocks on every node, so that the first node to boot always has some.
    pub fn inflict(&mut self) -> Result<()> {
        for intact in &mut self.intact {
            for _ in 0..BLOCKS_PER_CUT.min(intact.len()) {
                let Location {
                    block,
                    image,
                    offset,
                } = intact.swap_remove(self.rng.below(intact.len() as u64) as usize);
                let file = File::options().read(true).write(true).open(image)?;
                let mut stored = vec![0; BLOCK_BYTES];
                file.read_exact_at(&mut stored, offset)?;
                // The place may have been reused, if the replica was rebuilt.
                if stored == contents(block) {
                    file.write_all_at(b"rot!", offset + self.rng.below(BLOCK_BYTES as u64 - 4))?;
                    self.damaged.insert(block);
                }
            }
        }
        Ok(())
    }

    /// Makes the blocks' region dirty in every mirror.
    pub async fn dirty_regions(&self) -> Result<()> {
        for block in (0..BLOCKS).step_by(CHUNK_BLOCKS).take(STRIPES) {
            let write = Request::Write {
                sector: sector(block),
                data: contents(block).into(),
                fua: false,
            };
            run(&self.initiator, write).await?;
        }
        Ok(())
    }

    /// Reads half of the damaged blocks until [`Self::check`]. A read repairs its block, so the
    /// rest are left to the resync.
    pub fn watch(&mut self) {
        if self.watcher.is_none() {
            let blocks = self
                .damaged
                .iter()
                .copied()
                .filter(|block| block.is_multiple_of(2))
                .collect();
            self.watcher = Some(tokio::spawn(watch(self.initiator.clone(), blocks)));
        }
    }

    /// Checks that no read returned damaged data, and that every block is readable. Every replica
    /// must be in sync.
    pub async fn check(&mut self) -> Result<()> {
        if let Some(watcher) = self.watcher.take() {
            watcher.abort();
            match watcher.await {
                Err(error) if error.is_cancelled() => {}
                ended => ended??,
            }
        }
        let data = run(&self.initiator, read(0, BLOCKS))
            .await
            .context("the good copies of a damaged block are lost")?;
        data.chunks(BLOCK_BYTES)
            .enumerate()
            .try_for_each(|(block, data)| check_block(block, data))
    }

    /// Whether only a copy that was damaged here is bad. Such a copy stays bad until md99 happens
    /// to read it.
    pub fn explains(&self, difference: &Difference) -> bool {
        let [place] = difference.places.as_slice() else {
            return false;
        };
        self.damaged.iter().any(|block| {
            difference.volume_byte == Some(sector(*block) * SECTOR)
                && place.starts_with(&format!("node-{}/", machine_of(*block) + 1))
        })
    }

    /// The number of blocks that have been damaged.
    pub fn count(&self) -> usize {
        self.damaged.len()
    }
}

/// The index of the only machine on which the block may be damaged.
fn machine_of(block: usize) -> usize {
    block % NODES as usize
}

fn sector(block: usize) -> u64 {
    (START + (block * BLOCK_BYTES) as u64) / SECTOR
}

fn contents(block: usize) -> Vec<u8> {
    let mut data = MAGIC.to_vec();
    data.resize(BLOCK_BYTES, block as u8);
    data
}

fn read(block: usize, blocks: usize) -> Request {
    Request::Read {
        sector: sector(block),
        count: ((blocks * BLOCK_BYTES) as u64 / SECTOR) as u32,
    }
}

fn check_block(block: usize, data: &[u8]) -> Result<()> {
    ensure!(
        data == contents(block),
        "a read returned damaged data at byte {}",
        sector(block) * SECTOR
    );
    Ok(())
}

/// Repeats a request while the target is unreachable.
async fn run(initiator: &Initiator, request: Request) -> Result<Bytes> {
    let attempts = async {
        loop {
            match initiator.run(request.clone()).await {
                Err(error) if error.means_away() => tokio::time::sleep(POLL_INTERVAL).await,
                outcome => return outcome,
            }
        }
    };
    Ok(tokio::time::timeout(TIMEOUT, attempts)
        .await
        .context("a request for the damaged blocks timed out")??)
}

/// A read may wait or fail while the good copies are away, but must not return the damaged copy.
async fn watch(initiator: Arc<Initiator>, blocks: Vec<usize>) -> Result<()> {
    let until = Instant::now() + TIMEOUT;
    for block in blocks
        .into_iter()
        .cycle()
        .take_while(|_| Instant::now() < until)
    {
        if let Ok(data) = initiator.run(read(block, 1)).await {
            check_block(block, &data)?;
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
    Ok(())
}

fn intact_blocks(image: PathBuf) -> Result<Vec<Location>> {
    let mut found = Vec::new();
    scan(&image, |offset, data| {
        let block = usize::from(data[MAGIC.len()]);
        if data.starts_with(MAGIC) && data == contents(block) {
            found.push(Location {
                block,
                image: image.clone(),
                offset,
            });
        }
    })?;
    Ok(found)
}
