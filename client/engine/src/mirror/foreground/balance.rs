//! Choosing the member that serves a read, so that a slow member does not slow the volume.
//!
//! Reads are spread over the members by chunk, so that each member caches its own share. A member
//! is passed over if its latency and queue depth predict a much slower reply than another's: it may
//! be busy, have the only rotating disk, or be in another data centre. It is still probed now and
//! then, to see whether it has recovered.
//!
//! If some members are nearer than others, the reads are spread over the nearest ones until those
//! are busy. A read that is alone in flight stays there unless they are steadily slow.

use proto_base::id::BlockIndex;
use proto_base::limits::MAX_REPLICAS;

use crate::mirror::mask::Mask;
use crate::mirror::types::Proximity;

/// After a late read, a replica is avoided for this long unless all others are slow too.
const SLOW_MS: u64 = 2_000;
/// How long the network counts as slow after a reply has arrived slowly.
const SLOW_NETWORK_MS: u64 = 5_000;
/// How long a prompt reply shows that a replica's own link is fast.
const PROMPT_MS: u64 = 1_000;
/// Latencies are counted in this many units per millisecond. The clock has whole milliseconds only,
/// but a read that takes a tenth of one sees it advance once in ten times, so the mean is right.
const UNITS_PER_MS: u32 = 256;
/// The approximate number of reads in the moving average.
const AVERAGE_OVER: u32 = 16;
/// Samples are capped, so that one stall is not remembered for too long.
const MAX_SAMPLE_MS: u64 = 64;
/// A near replica loses a lone read only if this many reads in a row were slow.
const RECENT_SAMPLES: usize = 3;
/// A replica lags if a read would take this factor longer than on the best one, plus this margin.
const LAG_FACTOR: u32 = 2;
const LAG_MARGIN: u32 = UNITS_PER_MS / 4;
/// A lagging replica is probed after this multiple of the probe's extra cost, and after [`SLOW_MS`]
/// at the latest.
const PROBE_FACTOR: u64 = 400;

/// One replica's read latency.
#[derive(Debug, Default, Clone, Copy)]
struct Latency {
    average: u32,
    /// The estimate for the next read: at most the last sample, if the last read has been answered.
    /// A replica that has become fast again therefore keeps getting reads until its average catches
    /// up.
    expected: u32,
    /// The last samples, oldest first.
    recent: [u32; RECENT_SAMPLES],
    last_sent_at: u64,
}

impl Latency {
    fn on_sent(&mut self, now: u64) {
        self.last_sent_at = now;
        self.expected = self.average;
    }

    fn on_reply(&mut self, took_ms: u64) {
        let sample = took_ms.min(MAX_SAMPLE_MS) as u32 * UNITS_PER_MS;
        self.average = (self.average * (AVERAGE_OVER - 1) + sample) / AVERAGE_OVER;
        self.expected = self.average.min(sample);
        let [_, older, newer] = self.recent;
        self.recent = [older, newer, sample];
    }
}

/// A replica that could serve a read, with its number of reads in flight.
#[derive(Clone, Copy)]
struct Source {
    latency: Latency,
    reads: u32,
}

impl Source {
    /// How long one more read would take.
    fn cost(self) -> u32 {
        self.latency.average * (self.reads + 1)
    }

    fn lags(self, now: u64, best: Self) -> bool {
        let Latency {
            expected,
            last_sent_at,
            ..
        } = self.latency;
        let pause_ms = u64::from(expected.saturating_sub(best.latency.average)) * PROBE_FACTOR
            / u64::from(UNITS_PER_MS);
        let probe_due = self.reads == 0 && now >= last_sent_at + pause_ms.min(SLOW_MS);
        expected * (self.reads + 1) > best.cost() * LAG_FACTOR + LAG_MARGIN && !probe_due
    }
}

#[derive(Debug)]
pub struct ReadBalancer {
    chunk_blocks: u64,
    latency: [Latency; MAX_REPLICAS],
    slow_until: [u64; MAX_REPLICAS],
    prompt_until: [u64; MAX_REPLICAS],
    slow_network_until: u64,
    proximity: [Proximity; MAX_REPLICAS],
    /// The block after the last read.
    next_block: u64,
    /// The last read continued the one before it.
    is_sequential: bool,
}

impl ReadBalancer {
    pub fn new(chunk_blocks: u64) -> Self {
        Self {
            chunk_blocks,
            latency: Default::default(),
            slow_until: Default::default(),
            prompt_until: Default::default(),
            slow_network_until: 0,
            proximity: Default::default(),
            next_block: u64::MAX,
            is_sequential: false,
        }
    }

    /// The replica to read `block` from, given each slot's `reads` in flight. `None` only if there
    /// is no candidate.
    pub fn pick(
        &self,
        now: u64,
        block: BlockIndex,
        candidates: Mask,
        reads: [u32; MAX_REPLICAS],
    ) -> Option<usize> {
        let any = self.spread(now, block, candidates, reads);
        let far = any?;
        let nearer = [Proximity::Host, Proximity::Zone]
            .into_iter()
            .filter(|it| *it < self.proximity[far]);
        let within = |limit| {
            candidates
                .iter()
                .filter(|slot| self.proximity[*slot] <= limit)
                .collect()
        };
        let mut near = nearer.filter_map(|limit| self.spread(now, block, within(limit), reads));
        near.find(|near| !self.is_busy(now, *near, far, reads))
            .or(any)
    }

    /// Whether a read is better sent to `far` than to `near`.
    fn is_busy(&self, now: u64, near: usize, far: usize, reads: [u32; MAX_REPLICAS]) -> bool {
        let [cost, far_cost] = [near, far].map(|slot| {
            Source {
                latency: self.latency[slot],
                reads: reads[slot],
            }
            .cost()
        });

        let lagging_cost = far_cost * LAG_FACTOR + LAG_MARGIN;
        // Without a queue, further disks add no throughput, and one stall says little.
        if reads.iter().all(|count| *count == 0) {
            let mut recent = self.latency[near].recent.iter();
            return self.is_slow(now, near)
                || cost > lagging_cost && recent.all(|sample| *sample > lagging_cost);
        }

        // A stream's reads also load the disks of the other mirrors, so it gets whatever is faster.
        let allowed = if self.is_sequential {
            far_cost
        } else {
            lagging_cost
        };
        let is_probe_due = (self.is_sequential || reads[near] > 0)
            && now >= self.latency[far].last_sent_at + SLOW_MS;
        self.is_slow(now, near) || cost > allowed || is_probe_due
    }

    /// Picks by chunk, unless that replica lags.
    fn spread(
        &self,
        now: u64,
        block: BlockIndex,
        candidates: Mask,
        reads: [u32; MAX_REPLICAS],
    ) -> Option<usize> {
        let by_chunk = candidates
            .iter()
            .nth((block.0 / self.chunk_blocks) as usize % candidates.len().max(1))?;
        let source = |slot: usize| Source {
            latency: self.latency[slot],
            reads: reads[slot],
        };
        let is_slow = |slot: usize| self.is_slow(now, slot);
        let Source {
            latency,
            reads: queued,
        } = source(by_chunk);
        // Within the margin, a replica lags behind no other.
        if !is_slow(by_chunk) && latency.expected * (queued + 1) <= LAG_MARGIN {
            return Some(by_chunk);
        }
        let best = candidates
            .iter()
            .min_by_key(|slot| (is_slow(*slot), source(*slot).cost(), reads[*slot]))?;
        let passed_over =
            is_slow(by_chunk) && !is_slow(best) || source(by_chunk).lags(now, source(best));
        Some(if passed_over { best } else { by_chunk })
    }

    pub fn set_proximity(&mut self, slot: usize, proximity: Proximity) {
        self.proximity[slot] = proximity;
    }

    /// Records a new read, before its replica is picked.
    pub fn on_read(&mut self, block: BlockIndex, count: u32) {
        self.is_sequential = block.0 == self.next_block;
        self.next_block = block.0 + u64::from(count);
    }

    pub fn on_sent(&mut self, now: u64, slot: usize) {
        self.latency[slot].on_sent(now);
    }

    pub fn on_reply(&mut self, slot: usize, took_ms: u64) {
        self.latency[slot].on_reply(took_ms);
    }

    pub fn on_late(&mut self, now: u64, slot: usize) {
        self.slow_until[slot] = now + SLOW_MS;
    }

    pub fn on_prompt_reply(&mut self, now: u64, slot: usize) {
        self.prompt_until[slot] = now + PROMPT_MS;
    }

    pub fn on_slow_network(&mut self, now: u64) {
        self.slow_network_until = now + SLOW_NETWORK_MS;
    }

    /// Whether a second read from `slot` may be faster. If the replicas share a slow link, it would
    /// only delay the first.
    pub fn may_hedge_with(&self, now: u64, slot: usize) -> bool {
        !self.is_slow(now, slot)
            && (now >= self.slow_network_until || now < self.prompt_until[slot])
    }

    pub fn is_slow(&self, now: u64, slot: usize) -> bool {
        now < self.slow_until[slot]
    }
}

#[cfg(test)]
mod tests;
