//! Shapes (named workloads) and their request generator.

use client_block::block::SECTOR;
use client_iscsi::initiator::lane::Io;
use serde::Serialize;

use crate::load::Rng;
use crate::size;

/// A workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Shape {
    /// The name used by `--shape` and in results.
    pub name: String,
    /// The request size in bytes, a multiple of 512.
    pub block_size: u64,
    /// The percentage of requests that are reads.
    pub read_percent: u8,
    /// Whether offsets are sequential rather than random.
    pub sequential: bool,
    /// Requests in flight per session.
    pub queue_depth: usize,
    /// Writes with force unit access.
    pub fua: bool,
    /// Whether each write is followed by a flush, which counts towards its latency.
    pub flush: bool,
    /// The distance between possible offsets in bytes. It equals the request size unless the shape
    /// leaves gaps.
    pub stride: u64,
    /// Bytes added to every offset, to misalign requests.
    pub offset: u64,
}

impl Shape {
    const fn base(name: String, block_size: u64, read_percent: u8, queue_depth: usize) -> Self {
        Self {
            name,
            block_size,
            read_percent,
            sequential: false,
            queue_depth,
            fua: false,
            flush: false,
            stride: block_size,
            offset: 0,
        }
    }

    /// A shape from command-line options.
    pub fn custom(
        block_size: u64,
        read_percent: u8,
        sequential: bool,
        queue_depth: usize,
        fua: bool,
    ) -> Self {
        let order = if sequential { "seq" } else { "rand" };
        let kind = match read_percent {
            0 => format!("{order}write"),
            100 => format!("{order}read"),
            percent => format!("{order}rw{percent}"),
        };
        let fua_word = if fua && read_percent < 100 {
            "-fua"
        } else {
            ""
        };
        let name = format!(
            "{kind}-{}{fua_word}-q{queue_depth}",
            size::show(block_size).replace(' ', "")
        );
        Self {
            sequential,
            fua,
            ..Self::base(name, block_size, read_percent, queue_depth)
        }
    }

    /// The shape that prefills a region sequentially.
    pub fn fill(block_size: u64) -> Self {
        Self {
            sequential: true,
            ..Self::base("fill".into(), block_size, 0, 8)
        }
    }

    /// Whether the shape includes writes.
    pub fn writes(&self) -> bool {
        self.read_percent < 100
    }

    /// Whether every request consists of whole sectors of `sector` bytes.
    pub fn is_aligned_to(&self, sector: u64) -> bool {
        [self.block_size, self.stride, self.offset]
            .iter()
            .all(|bytes| bytes.is_multiple_of(sector))
    }

    /// The number of distinct offsets in a region of `region` bytes.
    pub fn slots(&self, region: u64) -> u64 {
        region.saturating_sub(self.offset) / self.stride
    }

    /// A short description.
    pub fn words(&self) -> String {
        let size = size::show(self.block_size);
        let order = if self.sequential {
            "sequential"
        } else {
            "random"
        };
        let kind = match self.read_percent {
            0 => "writes".into(),
            100 => "reads".into(),
            percent => format!("{percent} % reads, {} % writes", 100 - percent),
        };
        let mut words = format!("{size} {order} {kind}, depth {}", self.queue_depth);
        if self.fua && self.writes() {
            words.push_str(", FUA");
        }
        if self.flush {
            words.push_str(", each with a flush");
        }
        if self.offset > 0 {
            words.push_str(&format!(", misaligned by {}", size::show(self.offset)));
        }
        words
    }
}

/// The number of standard shapes.
const STANDARD_SHAPES: usize = 8;

/// All named shapes, the standard ones first.
pub fn named() -> Vec<Shape> {
    let base = |name: &str, block_size, read_percent, depth| {
        Shape::base(name.into(), block_size, read_percent, depth)
    };
    let sequential = |shape: Shape| Shape {
        sequential: true,
        ..shape
    };
    let all = vec![
        base("randread1", 4 << 10, 100, 1),
        base("randread32", 4 << 10, 100, 32),
        base("randwrite1", 4 << 10, 0, 1),
        base("randwrite32", 4 << 10, 0, 32),
        Shape {
            fua: true,
            ..base("randwritefua1", 4 << 10, 0, 1)
        },
        base("mixed", 64 << 10, 70, 16),
        sequential(base("seqread", 1 << 20, 100, 8)),
        sequential(base("seqwrite", 1 << 20, 0, 8)),
        base("write512", 512, 0, 1),
        Shape {
            offset: SECTOR,
            ..base("unaligned", 4 << 10, 0, 1)
        },
        sequential(base("seqread4k", 4 << 10, 100, 1)),
        sequential(base("seqwrite4k", 4 << 10, 0, 1)),
        Shape {
            flush: true,
            ..base("database", 8 << 10, 0, 1)
        },
    ];
    debug_assert!(all.len() > STANDARD_SHAPES);
    all
}

/// The standard shapes: 4 KiB at depths 1 and 32, 64 KiB mixed, and 1 MiB sequential.
pub fn usual() -> Vec<Shape> {
    named().into_iter().take(STANDARD_SHAPES).collect()
}

/// Generates one worker's requests.
#[derive(Clone, Debug)]
pub struct Requests {
    rng: Rng,
    slots: u64,
    next: u64,
    shape: Shape,
}

impl Requests {
    /// A generator for one of `workers` workers on the first `region` bytes. Sequential workers
    /// start evenly spaced.
    pub fn new(shape: &Shape, region: u64, worker: u64, workers: u64, seed: u64) -> Self {
        let slots = shape.slots(region);
        let next = (u128::from(slots) * u128::from(worker) / u128::from(workers)) as u64;
        Self {
            rng: Rng::new(seed ^ (worker + 1) << 40),
            slots,
            next,
            shape: shape.clone(),
        }
    }

    /// Returns the next request and a number that makes its data unique.
    pub fn draw(&mut self) -> (Io, u64) {
        let slot = if self.shape.sequential {
            self.next += 1;
            (self.next - 1) % self.slots
        } else {
            self.rng.below(self.slots)
        };
        let lba = (slot * self.shape.stride + self.shape.offset) / SECTOR;
        let io = if self.rng.below(100) < u64::from(self.shape.read_percent) {
            Io::Read { lba }
        } else {
            Io::Write {
                lba,
                fua: self.shape.fua,
            }
        };
        (io, self.rng.draw())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_stay_in_their_region_and_keep_their_share_of_reads() {
        let region = 1 << 20;
        for shape in named() {
            let mut requests = Requests::new(&shape, region, 0, 1, 7);
            let mut reads = 0u64;
            let n = 10_000;
            for _ in 0..n {
                let (io, _) = requests.draw();
                let lba = match io {
                    Io::Read { lba } => {
                        reads += 1;
                        lba
                    }
                    Io::Write { lba, fua } => {
                        assert_eq!(fua, shape.fua, "{}", shape.name);
                        lba
                    }
                    Io::Flush => panic!("{}: a flush by itself", shape.name),
                };
                assert!(
                    lba * SECTOR + shape.block_size <= region,
                    "{}: {lba}",
                    shape.name
                );
                assert_eq!(
                    lba * SECTOR % shape.block_size,
                    shape.offset,
                    "{}",
                    shape.name
                );
            }
            let percent = reads * 100 / n;
            assert!(
                percent.abs_diff(u64::from(shape.read_percent)) <= 2,
                "{}: {percent} % reads",
                shape.name
            );
        }
    }

    #[test]
    fn a_sequence_covers_its_region_once_in_order() {
        let mut requests = Requests::new(&Shape::fill(1 << 20), 4 << 20, 1, 2, 1);
        let at: Vec<u64> = (0..4)
            .map(|_| match requests.draw().0 {
                Io::Write { lba, .. } => (lba * SECTOR) >> 20,
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(
            at,
            [2, 3, 0, 1],
            "the second of two workers begins in the middle"
        );
    }
}
