//! Decides what a read may return.
//!
//! Writes to one sector never overlap in time. A write whose connection is lost is retried with the
//! same data until it is acknowledged. A sector therefore has at most two possible values: its
//! previous contents (`floor`) and the write in flight (`newest`). A read may return any version
//! from `floor` at its start to `newest` at its end. Once a read has returned a version, no later
//! read may return an older one (R3). Discards count as writes of zeroes. Zeroes carry no version,
//! so each read records which zeroing write it may observe.
//!
//! Block writes are atomic: a read that finds a write in one sector must not find older data in
//! another sector of that block that the write covered. This check stops once every cache has been
//! lost, because a disk may then tear a block.
//!
//! If every cache is lost at once, unflushed writes may be lost (R9). [`History::caches_lost`] then
//! allows any version since the last durable one, until a read shows which survived.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use client_block::block::SECTOR;
use proto_base::limits::BLOCK_SIZE;

use super::pattern::{self, Content};

/// Sectors per block.
const BLOCK_SECTORS: u64 = BLOCK_SIZE / SECTOR;

/// A range of sectors; end exclusive.
pub type Sectors = Range<u64>;

/// Identifies a write, in increasing order. The lowest bit distinguishes zeroes from data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Version(u32);

impl Version {
    /// Never written: reads as zeroes.
    const NEVER: Self = Self(1);
    fn is_zeroes(self) -> bool {
        self.0 & 1 == 1
    }
}

#[derive(Clone, Copy)]
struct Sector {
    floor: Version,
    newest: Version,
    /// The newest version that survives any crash.
    durable: Version,
    /// The last write of zeroes.
    zeroes: Version,
    /// Caches were lost, and the sector has not been read since.
    uncertain: bool,
}

impl Sector {
    /// The zeroing write that a read starting now may observe.
    fn possible_zeroes(&self) -> Option<Version> {
        let possible = [
            self.floor,
            self.newest,
            if self.uncertain {
                self.zeroes
            } else {
                self.floor
            },
        ];
        possible
            .into_iter()
            .find(|version| version.is_zeroes() && *version >= self.floor)
    }
}

/// A write in flight.
#[derive(Debug)]
pub struct Writing {
    range: Sectors,
    version: Version,
}

impl Writing {
    /// The sectors being written.
    pub fn range(&self) -> Sectors {
        self.range.clone()
    }

    /// The data to write. Not meaningful for a zeroing write.
    pub fn content(&self, seed: u64) -> Vec<u8> {
        let mut data = vec![0; ((self.range.end - self.range.start) * SECTOR) as usize];
        for (sector, out) in self
            .range
            .clone()
            .zip(data.as_chunks_mut::<{ SECTOR as usize }>().0.iter_mut())
        {
            pattern::fill(seed, sector, self.version.0, out);
        }
        data
    }
}

struct Noted {
    range: Sectors,
    floors: Vec<Version>,
    /// For each sector, the first zeroing write that the read may observe.
    zeroes: Vec<Option<Version>>,
}

/// A read in flight.
#[derive(Debug)]
pub struct Reading(u64);

/// A flush in flight.
#[derive(Debug)]
pub struct Flushing {
    /// The number of writes acknowledged before the flush began.
    answered: u64,
}

/// A sector with contents that the history does not allow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wrong {
    /// The sector number.
    pub sector: u64,
    /// The contents that were read.
    pub found: Content,
    /// Describes the allowed contents.
    pub allowed: String,
}

impl std::fmt::Display for Wrong {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "byte {}: found {}, expected {}",
            self.sector * SECTOR,
            self.found,
            self.allowed
        )
    }
}

/// Counts of incomplete operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnderWay {
    /// Reads in flight.
    pub reads: usize,
    /// Writes, zeroing writes and discards in flight.
    pub writes: usize,
    /// Acknowledged writes that no completed flush covers.
    pub unflushed: usize,
}

/// Every sector's possible values.
pub struct History {
    seed: u64,
    sectors: Vec<Sector>,
    /// The range of each data write, indexed by half its version.
    written: Vec<(u64, u32)>,
    /// Every cache was lost at least once.
    torn: bool,
    last: u32,
    writing: BTreeMap<u64, u64>,
    reading: BTreeMap<u64, Noted>,
    next_read: u64,
    /// Acknowledged writes that no flush covers, in order of acknowledgement.
    unflushed: VecDeque<(Sectors, Version)>,
    /// The number of acknowledged writes that are durable.
    flushed: u64,
}

impl History {
    /// The history of an unwritten device.
    pub fn new(seed: u64, sectors: u64) -> Self {
        let never = Sector {
            floor: Version::NEVER,
            newest: Version::NEVER,
            durable: Version::NEVER,
            zeroes: Version::NEVER,
            uncertain: false,
        };
        Self {
            seed,
            sectors: vec![never; sectors as usize],
            written: vec![(0, 0)],
            torn: false,
            last: 1,
            writing: BTreeMap::new(),
            reading: BTreeMap::new(),
            next_read: 0,
            unflushed: VecDeque::new(),
            flushed: 0,
        }
    }

    /// The device's size in sectors.
    pub fn sectors(&self) -> u64 {
        self.sectors.len() as u64
    }

    /// Counts the incomplete operations.
    pub fn under_way(&self) -> UnderWay {
        UnderWay {
            reads: self.reading.len(),
            writes: self.writing.len(),
            unflushed: self.unflushed.len(),
        }
    }

    /// Whether a write in flight overlaps `range`.
    pub fn is_being_written(&self, range: &Sectors) -> bool {
        overlaps(&self.writing, range)
    }

    /// Records the start of a data write. [`Writing::content`] gives its data.
    ///
    /// # Panics
    /// If a write in flight overlaps `range`.
    pub fn begin_write(&mut self, range: Sectors) -> Writing {
        self.begin(range, 0)
    }

    /// Records the start of a discard or a zeroing write.
    ///
    /// # Panics
    /// If a write in flight overlaps `range`.
    pub fn begin_zeroes(&mut self, range: Sectors) -> Writing {
        self.begin(range, 1)
    }

    fn begin(&mut self, range: Sectors, zeroes: u32) -> Writing {
        assert!(
            !self.is_being_written(&range),
            "two writes at once in {range:?}"
        );
        self.last += 2;
        let version = Version(self.last & !1 | zeroes);
        for sector in &mut self.sectors[range.start as usize..range.end as usize] {
            sector.newest = version;
            if version.is_zeroes() {
                sector.zeroes = version;
            }
        }
        self.written
            .push((range.start, (range.end - range.start) as u32));
        self.writing.insert(range.start, range.end);
        if version.is_zeroes() {
            for noted in self.reading.values_mut() {
                let from = range.start.max(noted.range.start);
                let to = range.end.min(noted.range.end);
                for sector in from..to {
                    noted.zeroes[(sector - noted.range.start) as usize].get_or_insert(version);
                }
            }
        }
        Writing { range, version }
    }

    /// Records a write's acknowledgement. `durable` means that it was sent with FUA.
    pub fn end_write(&mut self, writing: Writing, durable: bool) {
        let Writing { range, version } = writing;
        self.writing.remove(&range.start);
        for sector in &mut self.sectors[range.start as usize..range.end as usize] {
            assert_eq!(
                sector.newest, version,
                "writes of a sector follow one another"
            );
            sector.floor = version;
            sector.uncertain = false;
            if durable {
                sector.durable = version;
            }
        }
        self.unflushed.push_back((range, version));
    }

    /// Records the start of a flush, which covers the writes acknowledged so far.
    pub fn begin_flush(&self) -> Flushing {
        Flushing {
            answered: self.flushed + self.unflushed.len() as u64,
        }
    }

    /// Records a flush's completion.
    pub fn end_flush(&mut self, flushing: Flushing) {
        while self.flushed < flushing.answered {
            let Some((range, version)) = self.unflushed.pop_front() else {
                break;
            };
            self.flushed += 1;
            for sector in &mut self.sectors[range.start as usize..range.end as usize] {
                sector.durable = sector.durable.max(version);
            }
        }
    }

    /// Records a power loss of every node and the gateway, after which unflushed writes may be
    /// missing.
    pub fn caches_lost(&mut self) {
        self.torn = true;
        self.flushed += self.unflushed.len() as u64;
        self.unflushed.clear();
        for sector in self
            .sectors
            .iter_mut()
            .filter(|sector| sector.durable != sector.newest)
        {
            sector.floor = sector.durable;
            sector.uncertain = true;
        }
        // A read in flight is retried, and sees whatever survived.
        for noted in self.reading.values_mut() {
            let sectors = &self.sectors[noted.range.start as usize..noted.range.end as usize];
            for (at, sector) in sectors
                .iter()
                .enumerate()
                .filter(|(_, sector)| sector.uncertain)
            {
                noted.floors[at] = sector.floor;
                noted.zeroes[at] = sector.possible_zeroes();
            }
        }
    }

    /// Records the start of a read.
    pub fn begin_read(&mut self, range: Sectors) -> Reading {
        let sectors = &self.sectors[range.start as usize..range.end as usize];
        let floors = sectors.iter().map(|sector| sector.floor).collect();
        let zeroes = sectors.iter().map(Sector::possible_zeroes).collect();
        let noted = Noted {
            range,
            floors,
            zeroes,
        };
        self.next_read += 1;
        self.reading.insert(self.next_read, noted);
        Reading(self.next_read)
    }

    /// Forgets a read that failed and is not retried.
    pub fn drop_read(&mut self, reading: Reading) {
        self.reading.remove(&reading.0);
    }

    /// Checks a completed read and returns the wrong sectors. Later reads must not return older
    /// versions.
    ///
    /// # Panics
    /// If `data` is shorter than the range.
    pub fn end_read(&mut self, reading: Reading, data: &[u8]) -> Vec<Wrong> {
        let noted = self.reading.remove(&reading.0).expect("a read ends once");
        let mut wrong = Vec::new();
        let mut seen = Vec::with_capacity(noted.floors.len());
        for (at, number) in noted.range.clone().enumerate() {
            let bytes = &data[at * SECTOR as usize..(at + 1) * SECTOR as usize];
            let found = pattern::read(self.seed, number, bytes);
            let sector = &mut self.sectors[number as usize];
            let floor = noted.floors[at];
            let version = match found {
                Content::Zero => noted.zeroes[at],
                Content::Version(version) => {
                    let version = Version(version);
                    let possible =
                        !version.is_zeroes() && version >= floor && version <= sector.newest;
                    possible.then_some(version)
                }
                _ => None,
            };
            seen.push(version.filter(|version| !version.is_zeroes()));
            match version {
                Some(version) => {
                    sector.floor = sector.floor.max(version);
                    if std::mem::take(&mut sector.uncertain)
                        && !being_written(&self.writing, number)
                    {
                        // The surviving version is now fixed: lost writes must not reappear.
                        sector.newest = sector.floor;
                    }
                }
                None => wrong.push(Wrong {
                    sector: number,
                    found,
                    allowed: allowed(floor, sector),
                }),
            }
        }
        if wrong.is_empty() && !self.torn {
            self.find_torn(&noted.range, &seen, &mut wrong);
        }
        wrong
    }

    /// Finds partially written blocks. `seen` holds each sector's version, or `None` for zeroes.
    fn find_torn(&self, range: &Sectors, seen: &[Option<Version>], wrong: &mut Vec<Wrong>) {
        let at = |sector: u64| (sector - range.start) as usize;
        for (sector, version) in range.clone().zip(seen) {
            let Some(version) = version else { continue };
            let block = sector / BLOCK_SECTORS * BLOCK_SECTORS;
            let (start, len) = self
                .written
                .get(version.0 as usize / 2)
                .copied()
                .unwrap_or_default();
            let from = range.start.max(block).max(start);
            let to = range
                .end
                .min(block + BLOCK_SECTORS)
                .min(start + u64::from(len));
            for other in from..to {
                let (newest, found) = match seen[at(other)] {
                    Some(found) => (found, Content::Version(found.0)),
                    None => (self.sectors[other as usize].zeroes, Content::Zero),
                };
                if newest < *version {
                    let allowed = format!(
                        "version {} as in sector {sector} of the same block, or newer",
                        version.0
                    );
                    wrong.push(Wrong {
                        sector: other,
                        found,
                        allowed,
                    });
                }
            }
        }
    }
}

fn overlaps(writing: &BTreeMap<u64, u64>, range: &Sectors) -> bool {
    writing
        .range(..range.end)
        .next_back()
        .is_some_and(|(_, end)| *end > range.start)
}

fn being_written(writing: &BTreeMap<u64, u64>, sector: u64) -> bool {
    overlaps(writing, &(sector..sector + 1))
}

fn allowed(floor: Version, sector: &Sector) -> String {
    let newest = sector.newest;
    let name = |version: Version| match (version, version.is_zeroes()) {
        (Version::NEVER, _) => "zeroes (never written)".to_owned(),
        (version, true) => format!("zeroes (version {})", version.0),
        (version, false) => format!("version {}", version.0),
    };
    let flushed = if floor <= sector.durable && floor != Version::NEVER {
        ", flushed"
    } else {
        ""
    };
    if floor == newest {
        format!("{}{flushed}", name(floor))
    } else {
        format!("{}{flushed} to {}", name(floor), name(newest))
    }
}

#[cfg(test)]
mod tests;
