//! Random requests, crashes and reopens from a printed seed, checked against a model of every
//! block.

use std::collections::{BTreeMap, BTreeSet};

use proto_base::id::*;
use proto_frame::frame::{CleanEntry, Code, Reply, Request, block_sums};

use super::super::*;
use super::rig::*;

/// A block's contents: 0 for zeroes, otherwise the seed of a pattern.
type Content = u64;

/// The versions of one block in submission order, starting with the last flushed one.
#[derive(Clone, Debug)]
struct History {
    contents: Vec<(u64, Content)>,
    /// The number of the newest acknowledged version.
    answered: u64,
}

impl History {
    fn new(content: Content) -> Self {
        Self {
            contents: vec![(0, content)],
            answered: 0,
        }
    }
    fn newest(&self) -> Content {
        self.contents
            .iter()
            .find(|(n, _)| *n == self.answered)
            .expect("kept")
            .1
    }
    fn possible(&self) -> BTreeSet<Content> {
        self.contents.iter().map(|(_, c)| *c).collect()
    }
    /// The allowed contents if nothing was lost: the last acknowledged version, or the one in
    /// flight.
    fn kept(&self) -> BTreeSet<Content> {
        self.contents
            .iter()
            .filter(|(n, _)| *n >= self.answered)
            .map(|(_, c)| *c)
            .collect()
    }
    fn send(&mut self, content: Content) {
        let n = self.contents.last().expect("never empty").0 + 1;
        self.contents.push((n, content));
    }
    /// Records that the request in flight was acknowledged.
    fn answer(&mut self) {
        self.answered = self.contents.last().expect("never empty").0;
    }
    fn flushed(&mut self, answered: u64) {
        self.contents.retain(|(n, _)| *n >= answered);
    }
}

enum Pending {
    Write {
        block: u64,
        count: u64,
        fua: bool,
    },
    Flush {
        no: u64,
        answered: Vec<u64>,
    },
    /// What each block may return. Reads take no lock, so that includes the writes that begin
    /// before the reply.
    Read(BTreeMap<u64, BTreeSet<Content>>),
    Other,
}

fn content_of(block: u64, bytes: &[u8], possible: &BTreeSet<Content>) -> Option<Content> {
    possible.iter().copied().find(|c| match c {
        0 => bytes.iter().all(|b| *b == 0),
        seed => pattern(block, 1, *seed)[..] == *bytes,
    })
}

struct World {
    rig: Rig,
    rng: Rng,
    model: Vec<History>,
    pending: Vec<(u64, Pending)>,
    /// Blocks with a change in flight. The gateway's locks would exclude other requests (R4).
    locked: BTreeSet<u64>,
    next_content: u64,
    flush_no: u64,
    completed_flush: u64,
    clean_no: u64,
    epoch: u64,
    attach: u64,
    /// The replica is converted to layout 7 at a random moment.
    converts: bool,
    /// The contents at the last consistency point, if the replica keeps recent blocks.
    at_cut: Option<Vec<Content>>,
}

impl World {
    fn new(format: Format, seed: u64) -> Self {
        let mut rig = Rig::create_as(format, Create::Clean);
        rig.core.set_log_pages(0);
        // Odd seeds use a cache smaller than the map, so that pages are constantly written back and
        // reloaded.
        rig.cache_pages = if seed.is_multiple_of(2) { 64 } else { 2 };
        rig.core.set_cache_limit(rig.cache_pages);
        rig.attach(1, 1);
        let n = BLOCKS as usize;
        Self {
            rig,
            rng: Rng::with_seed(seed),
            model: vec![History::new(0); n],
            pending: Vec::new(),
            locked: BTreeSet::new(),
            next_content: 1,
            flush_no: 0,
            completed_flush: 0,
            clean_no: 0,
            epoch: 1,
            attach: 1,
            converts: false,
            at_cut: None,
        }
    }

    fn range(&mut self) -> Option<(u64, u64)> {
        let count = if self.rng.u8(..100) < 80 {
            1 + self.rng.u64(..4)
        } else {
            1 + self.rng.u64(..200)
        };
        // Half of the requests crowd into a few blocks, so that they meet logged ones.
        let end = if self.rig.format.has_log() && self.rng.bool() {
            24 + count
        } else {
            BLOCKS
        };
        let block = self.rng.u64(..end - count + 1);
        (block..block + count)
            .all(|b| !self.locked.contains(&b))
            .then_some((block, count))
    }

    fn issue(&mut self) {
        if self.rig.is_scattered && self.rng.u8(..100) < 10 {
            self.rig.run();
            self.collect();
            self.rig.step(Input::Heard {
                conn: self.rig.conn,
            });
            self.rig.now += self.rng.u64(..2_000);
            self.rig.step(Input::Heard {
                conn: self.rig.conn,
            });
        }
        if self.converts && self.rng.u8(..100) < 5 {
            self.rig.core.convert_to_layout_7();
            self.rig.now += self.rng.u64(..300);
            self.rig.step(Input::Tick);
        }
        match self.rng.u64(..100) {
            0..55 => {
                let Some((block, count)) = self.range() else {
                    return;
                };
                let zero = self.rng.u8(..100) < 20;
                let content = if zero { 0 } else { self.next_content };
                self.next_content += 1;
                for b in block..block + count {
                    self.locked.insert(b);
                    self.model[b as usize].send(content);
                }
                for (_, pending) in &mut self.pending {
                    if let Pending::Read(possible) = pending {
                        for (_, contents) in possible.range_mut(block..block + count) {
                            contents.insert(content);
                        }
                    }
                }
                let fua = self.rng.u8(..100) < if self.rig.format.has_log() { 60 } else { 10 };
                let request = if zero {
                    Request::WriteZeroes {
                        block: BlockIndex(block),
                        count: count as u32,
                        fua,
                    }
                } else {
                    let data = pattern(block, count, content);
                    Request::Write {
                        block: BlockIndex(block),
                        fua,
                        sums: block_sums(&data),
                        data,
                    }
                };
                let tag = self.rig.send(request);
                self.pending
                    .push((tag, Pending::Write { block, count, fua }));
            }
            55..65 => {
                self.flush_no += 1;
                let tag = self.rig.send(Request::Flush {
                    flush: FlushNo(self.flush_no),
                });
                let answered = self.model.iter().map(|h| h.answered).collect();
                self.pending.push((
                    tag,
                    Pending::Flush {
                        no: self.flush_no,
                        answered,
                    },
                ));
            }
            65..72 => {
                // The gateway clears regions that it believes idle and flushed. Sometimes they are
                // not idle.
                self.clean_no += 1;
                let entries = (0..7u32)
                    .map(|r| CleanEntry {
                        region: RegionIndex(r),
                        flush: FlushNo(self.completed_flush),
                    })
                    .collect();
                let tag = self.rig.send(Request::Clean {
                    clean: CleanNo(self.clean_no),
                    entries,
                });
                self.pending.push((tag, Pending::Other));
            }
            72..78 => {
                let Some((block, count)) = self.range() else {
                    return;
                };
                let tag = self.rig.send(read(block, count as u32));
                let possible = (block..block + count)
                    .map(|b| (b, self.model[b as usize].possible()))
                    .collect();
                self.pending.push((tag, Pending::Read(possible)));
            }
            _ => {
                for _ in 0..1 + self.rng.u64(..6) {
                    if !self.rig.queue.is_empty() {
                        let at = self.rng.usize(..self.rig.queue.len());
                        self.rig.end_one(at);
                    }
                }
            }
        }
        self.collect();
    }

    fn collect(&mut self) {
        for (tag, pending) in std::mem::take(&mut self.pending) {
            let Some(reply) = self.rig.replies.remove(&tag) else {
                self.pending.push((tag, pending));
                continue;
            };
            match pending {
                Pending::Write { block, count, fua } => {
                    assert!(matches!(reply, Reply::Done(_)), "{reply:?}");
                    for b in block..block + count {
                        self.locked.remove(&b);
                        let history = &mut self.model[b as usize];
                        history.answer();
                        if fua {
                            history.flushed(history.answered);
                        }
                    }
                }
                Pending::Flush { no, answered } => {
                    assert!(
                        matches!(reply, Reply::Done(_) | Reply::FlushedFoundBad { .. }),
                        "{reply:?}"
                    );
                    self.completed_flush = self.completed_flush.max(no);
                    // R9: a crash may not lose what was acknowledged before the flush was sent.
                    for (history, n) in self.model.iter_mut().zip(answered) {
                        history.flushed(n);
                    }
                }
                Pending::Other => {}
                Pending::Read(possible) => {
                    if let Reply::Read { data, block, .. } = reply {
                        for (b, bytes) in (block.0..).zip(data.as_chunks::<B>().0) {
                            let found = content_of(b, bytes, &possible[&b]);
                            assert!(
                                found.is_some(),
                                "block {b} reads as something it never held"
                            );
                        }
                    }
                }
            }
        }
    }

    /// Checks the state after a crash. Every block is old, new, or unreadable in a dirty region,
    /// and clean regions hold the acknowledged data. After a kill, even unreadable blocks hold the
    /// acknowledged data on disk.
    fn check(&mut self, rotten: bool, killed: bool) {
        self.pending.clear();
        self.locked.clear();
        if self.rng.u8(..100) < 70 {
            self.epoch += 1;
        }
        self.attach += 1;
        self.rig.replies.clear();
        let info = self.rig.attach(self.epoch, self.attach);
        assert_eq!(
            info.held,
            AttachId::default(),
            "a fresh process has held nothing"
        );
        self.flush_no = 0;
        self.completed_flush = 0;
        let (has_unlisted_loss, recent) = self.rig.recent();
        assert!(
            rotten || self.at_cut.is_none() || recent.is_some(),
            "W12: the list is lost"
        );
        let (dirty_before, ..) = self.rig.regions();
        for block in 0..BLOCKS {
            let region = block / 256;
            let b = block as usize;
            let was_dirty = dirty_before & (1 << region) != 0;
            let content = match self.rig.bytes(block, 1) {
                Ok(bytes) => {
                    let exact = killed && !rotten;
                    let possible = if exact {
                        self.model[b].kept()
                    } else {
                        self.model[b].possible()
                    };
                    let found = content_of(block, &bytes, &possible);
                    let found = found.unwrap_or_else(|| {
                        panic!("block {block} holds none of {possible:?} (dirty {was_dirty})")
                    });
                    // Even after an unlisted loss, a clean region may only lack writes, and never has one in flight.
                    let History { contents, answered } = &self.model[b];
                    let is_answered = contents.iter().any(|(n, it)| n <= answered && *it == found);
                    assert!(
                        was_dirty || is_answered,
                        "W8: block {block} has changed in a clean region"
                    );
                    if !was_dirty && !has_unlisted_loss {
                        assert_eq!(
                            found,
                            self.model[b].newest(),
                            "R6: block {block} of a clean region went back"
                        );
                    }
                    found
                }
                Err(Code::Checksum) => {
                    let (dirty, suspect, _) = self.rig.regions();
                    let flagged = dirty & suspect & (1 << region) != 0;
                    assert!(
                        flagged || rotten,
                        "block {block} is flagged in a clean region"
                    );
                    self.rig.done(Request::Restamp {
                        block: BlockIndex(block),
                        blocks: [1, 0, 0, 0],
                    });
                    let bytes = self.rig.bytes(block, 1);
                    assert!(
                        bytes.is_ok() || rotten,
                        "a crash alone has made block {block} unreadable"
                    );
                    assert!(
                        !bytes.as_deref().is_ok_and(shows_old_contents),
                        "block {block} shows old contents"
                    );
                    if killed && !rotten {
                        let bytes = bytes.expect("the checksum was recomputed");
                        let kept = self.model[b].kept();
                        let found = content_of(block, &bytes, &kept);
                        assert!(
                            found.is_some(),
                            "block {block} holds none of {kept:?} after a kill"
                        );
                    }
                    let content = self.next_content;
                    self.next_content += 1;
                    self.rig.done(write(block, 1, content));
                    content
                }
                Err(other) => panic!("block {block}: {other:?}"),
            };
            if let (Some(at_cut), Some(recent)) = (&self.at_cut, &recent) {
                assert!(
                    rotten || content == at_cut[b] || recent.contains(&block),
                    "W12: block {block} has changed, and is not listed"
                );
            }
            self.model[b] = History::new(content);
        }
        // The surviving data and the writes above may still be only in the cache.
        self.flush_no = 1;
        self.completed_flush = 1;
        self.rig.flush(1);
        self.clean_no = self.clean_no.max(info.set.clean.0);
        if self.rig.is_scattered && self.rig.core.layout_version() == 7 {
            let regions = (0..7).map(RegionIndex).chain([CleanEntry::UNLISTED]);
            let entries = regions
                .map(|region| CleanEntry {
                    region,
                    flush: FlushNo(1),
                })
                .collect();
            self.rig.done(Request::Settle { entries });
            self.rig.consistency_point(2 * self.attach);
            self.rig.consistency_point(2 * self.attach + 1);
            self.at_cut = Some(self.model.iter().map(History::newest).collect());
        }
    }

    fn run(&mut self, rotten: bool) {
        for _ in 0..4 {
            for _ in 0..120 {
                self.issue();
            }
            let killed = self.rng.u8(..100) < 30;
            if killed {
                self.rig.kill();
            } else {
                let mut rng = self.rng.fork();
                self.rig.data_flip(rotten, &mut rng);
                self.rig.power_cut(&mut rng);
            }
            assert!(
                matches!(self.rig.opened, Some(Ok(_))),
                "{:?}",
                self.rig.opened
            );
            self.check(rotten, killed);
        }
    }
}

impl Rig {
    /// Flips a random bit outside the superblocks, because a power cut may tear the other copy.
    fn data_flip(&mut self, rotten: bool, rng: &mut Rng) {
        if !rotten {
            return;
        }
        let (file, first) = if rng.u8(..100) < 50 {
            (&mut self.meta, 2 * B)
        } else {
            (&mut self.data, 0)
        };
        let at = first + rng.usize(..file.durable.len() - first);
        file.durable[at] ^= 1 << rng.u64(..8);
    }
}

/// Every seed on every layout.
fn runs() -> impl Iterator<Item = (u64, Format)> {
    let runs = seeds(25).flat_map(|seed| [(seed, Format::V3), (seed, V4), (seed, V5)]);
    runs.inspect(|(seed, format)| println!("seed {seed}, layout {}", format.version()))
}

/// R5, R6, R9, R10 under power cuts and kills.
#[test]
fn flushed_data_survives_crashes_and_reads_are_never_wrong() {
    for (seed, format) in runs() {
        World::new(format, seed).run(false);
    }
}

/// R10 with added bit flips: a read may fail, but never returns wrong data.
#[test]
fn corruption_is_never_returned_as_data() {
    for (seed, format) in runs() {
        World::new(format, seed ^ 0xb17_f11b).run(true);
    }
}

/// W1 to W13, and a conversion that a crash may interrupt at any step. A third of the replicas have
/// layout 7 from the start.
#[test]
fn layout_7_keeps_flushed_data_and_returns_no_corruption() {
    for seed in seeds(60) {
        println!("seed {seed}");
        let mut world = World::new(V5, seed);
        world.converts = true;
        if seed.is_multiple_of(3) {
            world.rig.convert();
        }
        world.run(seed % 5 == 4);
    }
}

/// W8 to W12: the replica defers its dirty bits, journals its checksums and lists its recent blocks.
/// The disk keeps up with the requests, so that segments are retired between the crashes.
#[test]
fn scattered_writes_survive_crashes_and_are_listed() {
    for seed in seeds(20) {
        println!("seed {seed}");
        let mut world = World::new(V5, seed);
        world.converts = true;
        world.rig.is_scattered = true;
        world.rig.convert();
        world.run(seed % 5 == 4);
    }
}
