//! Which member is read, so that a slow one drags nothing along.
//!
//! Reads go to all members in turn, by chunk, so that each one's cache has its own part. But one that would take much
//! longer than another, by how long it has taken and what it has yet to answer, leaves the read to that one: it may have a
//! queue, a disk with seeks beside two without, or be in another data centre. It is asked now and then all the same, to
//! see whether that is still so. Reads that a replica is late with are sent to another member as well, and the first good
//! answer counts.
//!
//! A slow disk, or a node whose processor somebody else uses, would otherwise delay every third read. A read may come
//! from any member (R3), so a second one is safe; the answer that comes later is dropped. The lock does not wait for
//! it: it changes nothing, and what it says of the bytes is not used (R4). While a replica is slow, others are read;
//! after [`SLOW_MS`] it is tried again.

use proto::frame::{Code, Reply, Request};
use proto::id::RegionIndex;
use proto::limits::{MAX_REPLICAS, REGION_BLOCKS};
use proto::mutant::{self, Mutant};

use super::coordinator::{Mirror, TICK_MS, What};
use super::foreground::Stage;
use super::limits;
use super::mask::Mask;
use super::types::Output;

/// A read that has been out for so long, in milliseconds, is sent to another member as well.
const LATE_MS: u64 = 40;
/// For so long after that the replica is read only if all others are slow, too.
const SLOW_MS: u64 = 2_000;
/// A millisecond, in the parts that [`ReadPace`] counts. The clock tells whole ones: a read that takes a tenth of
/// one sees it move once in ten times, so that the mean of many is right.
const MS: u32 = 256;
/// So many reads make that mean, about.
const SMOOTHED: u32 = 16;
/// No read counts for more than so many milliseconds, or it would be remembered for too long.
const LONGEST_MS: u64 = 64;
/// A replica is behind if a read would take so many times as long as on another, and so much more.
const BEHIND: (u32, u32) = (2, MS / 4);
/// It is asked again all the same, after so many times what that costs, and after [`SLOW_MS`] at the latest.
const ASK_AGAIN: u64 = 400;

/// How quickly a replica reads.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct ReadPace {
    /// How long its reads take, smoothed.
    lag: u32,
    /// How long the next one may take: no longer than the last one, if that has been answered. So a replica that has
    /// become quick again is asked until its mean says so.
    expected: u32,
    asked_at: u64,
}

impl ReadPace {
    pub fn asked(&mut self, now: u64) {
        (self.asked_at, self.expected) = (now, self.lag);
    }

    pub fn answered(&mut self, took_ms: u64) {
        let took = took_ms.min(LONGEST_MS) as u32 * MS;
        self.lag = (self.lag * (SMOOTHED - 1) + took) / SMOOTHED;
        self.expected = self.lag.min(took);
    }
}

/// A replica that could be read, and how many reads it has yet to answer.
#[derive(Clone, Copy)]
struct Source {
    pace: ReadPace,
    reads: u32,
}

impl Source {
    /// How long one more read would take.
    fn cost(self) -> u32 {
        self.pace.lag * (self.reads + 1)
    }

    fn is_behind(self, now: u64, best: Self) -> bool {
        let ReadPace { expected, asked_at, .. } = self.pace;
        let pause_ms = u64::from(expected.saturating_sub(best.pace.lag)) * ASK_AGAIN / u64::from(MS);
        let to_be_asked = self.reads == 0 && now >= asked_at + pause_ms.min(SLOW_MS);
        expected * (self.reads + 1) > best.cost() * BEHIND.0 + BEHIND.1 && !to_be_asked
    }
}

impl Mirror {
    /// The replica to read `block` from: by chunk over the live members, so that one stream draws on all of them, unless
    /// that one is slow or behind. `None` only where no member is left to be tried.
    pub(super) fn pick(&self, now: u64, block: u64, tried: Mask) -> Option<usize> {
        let readable = if mutant::is(Mutant::ReadJoining) { self.live() } else { self.live_members() };
        let readable = readable - tried;
        let own = readable.iter().nth((block / self.cfg.chunk_blocks) as usize % readable.len().max(1))?;
        let mut reads = [0; MAX_REPLICAS];
        self.sent.values().for_each(|sent| reads[sent.slot] += u32::from(sent.is_read));
        let source = |slot: usize| Source { pace: self.slots[slot].pace, reads: reads[slot] };
        let is_slow = |slot: usize| now < self.slots[slot].slow_until;
        let best = readable.iter().min_by_key(|slot| (is_slow(*slot), source(*slot).cost(), reads[*slot]))?;
        let passed_over = is_slow(own) && !is_slow(best) || source(own).is_behind(now, source(best));
        Some(if passed_over { best } else { own })
    }

    /// Looks for late reads.
    pub(super) fn hedge_reads(&mut self, now: u64, out: &mut Vec<Output>) {
        if now.saturating_sub(std::mem::replace(&mut self.ticked_at, now)) > 2 * TICK_MS {
            // It was us who stood still: answers may be there and not read.
            return;
        }
        let late = self.sent.values().filter(|sent| now.saturating_sub(sent.at) >= LATE_MS);
        let late = late.filter_map(|sent| match sent.what {
            What::Op(id) => Some((id, sent.slot)),
            _ => None,
        });
        for (id, slot) in late.collect::<Vec<_>>() {
            let Some(op) = self.ops.get(&id).filter(|op| op.stage == Stage::Reading { slot } && op.hedge.is_none())
            else {
                continue;
            };
            self.slots[slot].slow_until = now + SLOW_MS;
            let (block, count, mut tried) = (op.block, op.count, op.tried);
            tried.insert(slot);
            let Some(other) = self.pick(now, block.0, tried) else { continue };
            if now < self.slots[other].slow_until || self.hedged() >= limits::MAX_HEDGED {
                continue;
            }
            self.ops.get_mut(&id).expect("looked at above").hedge = Some(other);
            self.send(now, other, What::Op(id), Request::Read { block, count }, out);
        }
    }

    /// Requests that are out beside those that the open requests stand for.
    fn hedged(&self) -> usize {
        let dropped = self.sent.values().filter(|sent| sent.what == What::Dropped).count();
        dropped + self.ops.values().filter(|op| op.hedge.is_some()).count()
    }

    /// A bad block is repaired though nobody needs the answer; if the write that came meanwhile made it look bad, that is
    /// found under the lock.
    pub(super) fn dropped_answered(&mut self, reply: Reply) {
        if let Reply::Failed { code: Code::Checksum | Code::ReadFailed, block, .. } = reply
            && block < self.cfg.blocks
        {
            self.repair(RegionIndex((block / REGION_BLOCKS) as u32));
        }
    }

    /// The read has its answer: the other one counts for nothing any more, but its replica must still give it.
    pub(super) fn drop_hedge(&mut self, id: u64) {
        let op = self.ops.get_mut(&id).expect("it was answered just now");
        if op.hedge.take().is_some() {
            self.sent.values_mut().filter(|sent| sent.what == What::Op(id)).for_each(|sent| sent.what = What::Dropped);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;
    use std::collections::BinaryHeap;

    use super::*;

    /// Three replicas, each with a disk that does one read after the other, and a cache.
    #[derive(Default)]
    struct Disks {
        now_us: u64,
        paces: [ReadPace; 3],
        free_at_us: [u64; 3],
        /// When each read ends, where, and in which millisecond it began.
        out: BinaryHeap<Reverse<(u64, usize, u64)>>,
        drawn: u64,
    }

    /// What is read: at which depth, how long each disk takes, and what part of the reads the caches have.
    #[derive(Clone, Copy, Debug)]
    struct Load {
        depth: usize,
        disks_us: [u64; 3],
        cached_percent: u64,
    }

    impl Disks {
        fn draw(&mut self, below: u64) -> u64 {
            self.drawn = self.drawn.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (self.drawn >> 33) % below
        }

        /// Reads for ten seconds, by the paces or by chunk alone; how many reads each replica got.
        fn run(&mut self, load: Load, by_pace: bool) -> [u64; 3] {
            let (until, mut got) = (self.now_us + 10_000_000, [0; 3]);
            while self.now_us < until {
                while self.out.len() < load.depth {
                    let (own, now) = (self.draw(3) as usize, self.now_us / 1_000);
                    let reads = |slot| self.out.iter().filter(|read| read.0.1 == slot).count() as u32;
                    let sources = [0, 1, 2].map(|slot| Source { pace: self.paces[slot], reads: reads(slot) });
                    let best = (0..3).min_by_key(|slot| (sources[*slot].cost(), sources[*slot].reads)).unwrap();
                    let slot = if by_pace && sources[own].is_behind(now, sources[best]) { best } else { own };
                    let mut ends = self.now_us + 80;
                    if self.draw(100) >= load.cached_percent {
                        ends =
                            self.free_at_us[slot].max(self.now_us) + load.disks_us[slot] * (50 + self.draw(100)) / 100;
                        self.free_at_us[slot] = ends;
                    }
                    self.paces[slot].asked(now);
                    self.out.push(Reverse((ends, slot, now)));
                    got[slot] += 1;
                }
                let Reverse((ends, slot, asked)) = self.out.pop().unwrap();
                self.now_us = ends;
                self.paces[slot].answered(ends / 1_000 - asked);
            }
            got
        }
    }

    fn reads(load: Load, by_pace: bool) -> u64 {
        Disks::default().run(load, by_pace).iter().sum()
    }

    #[test]
    fn a_slow_replica_is_seldom_waited_for_though_the_clock_hardly_moves_meanwhile() {
        let load = |slow_us| Load { depth: 1, disks_us: [100, slow_us, 100], cached_percent: 0 };
        let without = reads(load(100), false);
        for slow_us in [700, 1_000, 8_000, 30_000] {
            let with = reads(load(slow_us), true);
            assert!(with * 100 >= without * 93, "{with} reads of {without} beside one that takes {slow_us} us");
        }
    }

    /// A read from a cache, or a queue that has come about by chance, says little of the next.
    #[test]
    fn replicas_that_are_alike_give_no_less_than_by_chunk_alone() {
        for (depth, disk_us, cached_percent) in
            [(1, 100, 0), (1, 6_000, 50), (4, 6_000, 30), (4, 6_000, 90), (8, 6_000, 5), (32, 1_000, 10), (32, 500, 10)]
        {
            let load = Load { depth, disks_us: [disk_us; 3], cached_percent };
            let (by_pace, by_chunk) = (reads(load, true), reads(load, false));
            assert!(by_pace * 100 >= by_chunk * 98, "{load:?}: {by_pace} reads, and {by_chunk} by chunk");
        }
    }

    #[test]
    fn every_replica_is_given_what_it_can_do() {
        let load = Load { depth: 32, disks_us: [1_000, 3_000, 1_000], cached_percent: 0 };
        assert!(reads(load, true) >= 23_000, "they can do 23,333");
    }

    #[test]
    fn a_replica_that_has_become_quick_is_read_again_however_slow_it_was() {
        let (mut disks, load) = (Disks::default(), Load { depth: 1, disks_us: [100; 3], cached_percent: 0 });
        (0..100).for_each(|_| disks.paces[1].answered(u64::MAX));
        disks.run(load, true);
        let got = disks.run(load, true);
        assert!(got[1] * 10 >= got[0] * 9, "{got:?}");
    }
}
