//! Records initiators' requests and replies, and checks that a single disk could have given those
//! replies.
//!
//! Every write stores its own number in each sector, and zeroes are number 0. Each sector is then a
//! register, and the checker tests it for linearizability. With unique values it is enough to
//! compare each value's *zone*, the span in which it must have been present (Gibbons and Korach,
//! *Testing shared memories*, 1997). An unanswered write may or may not take effect, at any time
//! between its start and the end of its session. All later sessions see the same outcome.
//!
//! At each POWER ON (R8), acknowledged but unflushed writes may be lost, once. The history is cut
//! there, and the next piece starts with any one value that no flush has ruled out (R9). The caller
//! decides whether a POWER ON permits a loss. It does not if processes were only killed, because
//! the page cache and the allocation journal keep everything. With the replay buffer, it does only
//! if the acknowledging session has ended (see `Setup::replay`). Each mirror loses its caches
//! independently.
//!
//! A snapshot counts as one read of every sector. A clone, and a volume after a rollback, begin a
//! new history with the snapshot's values.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{BufMut, Bytes, BytesMut};

/// Bytes in a sector, the smallest write.
pub const SECTOR: usize = 512;
/// Sectors in a block.
pub const BLOCK_SECTORS: u64 = 8;

/// A sector's value: the number of the write that wrote it; 0: zeroes.
pub type Value = u32;

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Asked {
    Read,
    Write,
    Zero,
    Flush,
}

/// The reply to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Told {
    /// No reply, or an error. The request may have taken effect, in whole or in part.
    Nothing,
    Done,
    /// The request had no effect.
    Aborted,
}

#[derive(Clone, Debug)]
struct Record {
    asked: Asked,
    first: u64,
    count: u64,
    durable: bool,
    at: u64,
    told_at: Option<u64>,
    told: Told,
    /// When its session ended without answering it.
    given_up: Option<u64>,
    /// A read's values.
    values: Vec<Value>,
}

impl Record {
    fn new(asked: Asked, first: u64, count: u64, durable: bool, at: u64) -> Self {
        Self {
            asked,
            first,
            count,
            durable,
            at,
            told_at: None,
            told: Told::Nothing,
            given_up: None,
            values: Vec::new(),
        }
    }
}

/// A point at which unflushed writes may be lost.
#[derive(Clone, Copy, Debug)]
struct PowerOn {
    at: u64,
    /// The mirror's index in the volume.
    mirror: usize,
    /// Limits the loss to one block; `None` means the whole mirror.
    block: Option<u64>,
}

/// A cache loss that was reported to initiators. Until the mirror is reconciled, a flush covers no
/// earlier write.
#[derive(Clone, Copy, Debug)]
struct Announced {
    at: u64,
    settled: u64,
    mirror: usize,
}

/// The requests of a run. Time is a counter that rises with every entry.
#[derive(Clone, Debug, Default)]
pub struct History {
    records: Vec<Record>,
    power_ons: Vec<PowerOn>,
    announced: Vec<Announced>,
    /// Shared with the histories of the run's other volumes.
    moment: Arc<AtomicU64>,
    /// The values before the first request, by sector. Further sectors hold zeroes.
    initial: Vec<Value>,
    /// Distinguishes this volume's data from that of an earlier volume on the same space.
    salt: u64,
    /// Blocks that are no longer checked, and since when.
    given_up: BTreeMap<u64, u64>,
}

fn fill_of(value: u64, sector: u64, salt: u64) -> u64 {
    value.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ sector ^ salt << 48
}

/// The bytes of `count` sectors from `first` as the write with this number writes them.
pub fn bytes_of(value: Value, first: u64, count: u64, salt: u64) -> Bytes {
    let mut out = BytesMut::with_capacity(count as usize * SECTOR);
    for sector in first..first + count {
        let mut words = [fill_of(value.into(), sector, salt).to_le_bytes(); SECTOR / 8];
        words[0] = u64::from(value).to_le_bytes();
        words[1] = sector.to_le_bytes();
        out.put_slice(words.as_flattened());
    }
    out.freeze()
}

/// The values of the sectors from `first`.
///
/// # Errors
/// A sector holds data that was never written there.
pub fn values_of(first: u64, data: &[u8], salt: u64) -> Result<Vec<Value>, (u64, String)> {
    let word = |bytes: &[u8], i: usize| {
        u64::from_le_bytes(bytes[i * 8..i * 8 + 8].try_into().expect("eight bytes"))
    };
    let mut values = Vec::with_capacity(data.len() / SECTOR);
    for (i, bytes) in data.chunks(SECTOR).enumerate() {
        let sector = first + i as u64;
        let value = word(bytes, 0);
        let good = match value {
            0 => bytes.iter().fold(0, |sum, b| sum | b) == 0,
            v => {
                let fill = fill_of(v, sector, salt);
                // Folding over all words is faster than stopping at the first difference.
                let differs = bytes[16..]
                    .as_chunks()
                    .0
                    .iter()
                    .fold(0, |sum, b| sum | (u64::from_le_bytes(*b) ^ fill));
                value <= Value::MAX.into() && word(bytes, 1) == sector && differs == 0
            }
        };
        if !good {
            return Err((
                sector,
                format!(
                    "sector {sector} holds {value} as if it were of sector {}",
                    word(bytes, 1)
                ),
            ));
        }
        values.push(value as Value);
    }
    Ok(values)
}

impl History {
    /// An empty history. `salt` is the volume's number within the run.
    pub fn new(salt: u64) -> Self {
        Self {
            salt,
            ..Self::default()
        }
    }

    /// An empty history of another volume, on the same clock.
    pub fn beside(&self, salt: u64) -> Self {
        Self {
            salt,
            moment: self.moment.clone(),
            ..Self::default()
        }
    }

    /// An empty history of a clone. Its writes get numbers that no snapshot of this history holds
    /// yet.
    pub fn branch(&self) -> Self {
        Self {
            records: vec![Record::new(Asked::Read, 0, 0, false, 0); self.len()],
            ..self.beside(self.salt)
        }
    }

    /// Begins the history after a rollback, and returns the one before it.
    pub fn restart(&mut self) -> Self {
        let next = Self {
            announced: self.announced.clone(),
            ..self.branch()
        };
        std::mem::replace(self, next)
    }

    /// Sets the values that the sectors had before the first request.
    pub fn set_initial(&mut self, values: Vec<Value>) {
        self.initial = values;
    }

    fn initial(&self, sector: u64) -> Value {
        self.initial.get(sector as usize).copied().unwrap_or(0)
    }

    /// Records a read of the sectors from `first` that began and ended at earlier times.
    pub fn add_read(&mut self, first: u64, values: Vec<Value>, at: u64, told_at: u64) {
        let read = Record::new(Asked::Read, first, values.len() as u64, false, at);
        self.records.push(Record {
            told_at: Some(told_at),
            told: Told::Done,
            values,
            ..read
        });
    }

    /// When the write of a value began. That is 0 for zeroes and for initial values.
    pub fn written_at(&self, value: Value) -> u64 {
        value
            .checked_sub(1)
            .and_then(|index| self.records.get(index as usize))
            .map_or(0, |record| record.at)
    }

    /// See [`bytes_of`].
    pub fn salt(&self) -> u64 {
        self.salt
    }

    /// Stops checking a block, because all its copies were damaged at once.
    pub fn give_up_block(&mut self, block: u64) {
        let now = self.now();
        self.given_up.entry(block).or_insert(now);
    }

    /// Whether a block is no longer checked.
    pub fn is_given_up(&self, block: u64) -> bool {
        self.given_up.contains_key(&block)
    }

    /// Number of blocks that are no longer checked.
    pub fn given_up(&self) -> usize {
        self.given_up.len()
    }

    fn now(&mut self) -> u64 {
        self.moment.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Records a request and returns its number, which is also a write's value.
    pub fn ask(&mut self, asked: Asked, first: u64, count: u64, durable: bool) -> Value {
        let at = self.now();
        self.records
            .push(Record::new(asked, first, count, durable, at));
        self.records.len() as Value
    }

    /// Records a reply.
    pub fn tell(&mut self, number: Value, told: Told, values: Vec<Value>) {
        let now = self.now();
        let record = &mut self.records[number as usize - 1];
        assert!(record.told_at.is_none(), "request {number} answered twice");
        record.told_at = Some(now);
        record.told = told;
        record.values = values;
    }

    /// Sets the sectors of a read, for a request whose reply decides what it is about.
    pub fn set_range(&mut self, number: Value, first: u64, count: u64) {
        let record = &mut self.records[number as usize - 1];
        record.first = first;
        record.count = count;
    }

    /// The values that the latest read returned.
    pub fn last_read(&self) -> &[Value] {
        let read = self
            .records
            .iter()
            .rev()
            .find(|r| r.asked == Asked::Read && r.told == Told::Done);
        read.map_or(&[], |r| &r.values)
    }

    /// Records that a request's session ended without answering it.
    pub fn give_up(&mut self, number: Value) {
        let now = self.now();
        self.records[number as usize - 1].given_up = Some(now);
    }

    /// POWER ON is announced for one mirror.
    pub fn announce(&mut self, mirror: usize) {
        let at = self.now();
        self.announced.push(Announced {
            at,
            settled: u64::MAX,
            mirror,
        });
    }

    /// Records that a mirror has been reconciled.
    pub fn settle(&mut self, mirror: usize) {
        let now = self.now();
        let here = self
            .announced
            .iter_mut()
            .rev()
            .filter(|a| a.mirror == mirror);
        for a in here.take_while(|a| a.settled == u64::MAX) {
            a.settled = now;
        }
    }

    /// Whether a mirror reported POWER ON and has not been reconciled since.
    pub fn is_unsettled(&self, mirror: usize) -> bool {
        self.announced
            .iter()
            .rev()
            .find(|a| a.mirror == mirror)
            .is_some_and(|a| a.settled == u64::MAX)
    }

    /// Allows the loss of a mirror's unflushed writes at this point.
    pub fn lose_cache(&mut self, mirror: usize) {
        let at = self.now();
        self.power_ons.push(PowerOn {
            at,
            mirror,
            block: None,
        });
    }

    /// Allows the loss of one block's unflushed writes at this point.
    pub fn lose_cached_block(&mut self, mirror: usize, block: u64) {
        let at = self.now();
        self.power_ons.push(PowerOn {
            at,
            mirror,
            block: Some(block),
        });
    }

    /// Advances and returns the time.
    pub fn moment(&mut self) -> u64 {
        self.now()
    }

    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Describes every request on a sector, one line each.
    pub fn story(&self, sector: u64) -> Vec<(Value, String)> {
        let about = |record: &Record| (record.first..record.first + record.count).contains(&sector);
        let tell = |(i, r): (usize, &Record)| {
            let value = r.values.get((sector.saturating_sub(r.first)) as usize);
            let found = value.map_or(String::new(), |value| format!(" found {value}"));
            let told = match r.told_at {
                Some(at) => format!("{:?} at {at}", r.told),
                None => r
                    .given_up
                    .map_or("not answered".into(), |at| format!("abandoned at {at}")),
            };
            let asked = r.asked;
            let first = r.first;
            let end = r.first + r.count;
            let at = r.at;
            (
                i as Value + 1,
                format!(
                    "{:>6}: {asked:?} {first}..{end} asked at {at}, {told}{found}",
                    i + 1
                ),
            )
        };
        self.records
            .iter()
            .enumerate()
            .filter(|(_, record)| about(record))
            .map(tell)
            .collect()
    }

    /// The first sector whose history is not linearizable.
    pub fn wrong_sector(&self, sectors: u64) -> Option<u64> {
        let why = self.check(sectors, |_| 0).err()?;
        why.strip_prefix("sector ")?.split(' ').next()?.parse().ok()
    }

    /// Checks every sector. `mirror` maps a sector to its mirror.
    ///
    /// # Errors
    /// The first sector whose history is not linearizable, with the reason.
    pub fn check(&self, sectors: u64, mirror: impl Fn(u64) -> usize) -> Result<(), String> {
        let mut of_sector: Vec<Vec<u32>> = vec![Vec::new(); sectors as usize];
        for (i, record) in self
            .records
            .iter()
            .enumerate()
            .filter(|(_, r)| r.told != Told::Aborted)
        {
            if record.asked == Asked::Read && record.told != Told::Done {
                continue;
            }
            for sector in record.first..record.first + record.count {
                of_sector[sector as usize].push(i as u32);
            }
        }
        let flushes: Vec<&Record> = self
            .records
            .iter()
            .filter(|r| r.asked == Asked::Flush && r.told == Told::Done)
            .collect();
        for (sector, entries) in of_sector.iter().enumerate() {
            let sector = sector as u64;
            // The sectors of a block most often share their history.
            if !sector.is_multiple_of(BLOCK_SECTORS)
                && self.same(sector - 1, &of_sector[sector as usize - 1], sector, entries)
            {
                continue;
            }
            if self.is_given_up(sector / BLOCK_SECTORS) {
                continue;
            }
            let mirror = mirror(sector);
            let register = Register {
                history: self,
                sector,
                mirror,
                entries,
                flushes: &flushes,
            };
            register.check().map_err(|why| {
                format!("sector {sector} (block {}): {why}", sector / BLOCK_SECTORS)
            })?;
        }
        Ok(())
    }

    fn value_read(&self, record: usize, sector: u64) -> Value {
        let r = &self.records[record];
        r.values[(sector - r.first) as usize]
    }

    fn same(&self, a: u64, of_a: &[u32], b: u64, of_b: &[u32]) -> bool {
        of_a == of_b
            && self.initial(a) == self.initial(b)
            && of_a.iter().all(|i| {
                let i = *i as usize;
                self.records[i].asked != Asked::Read
                    || self.value_read(i, a) == self.value_read(i, b)
            })
    }
}

/// A value that may be there when a piece of the history begins.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    value: Value,
    /// When the write was answered. An unanswered write may take effect at any time.
    done: Option<u64>,
}

/// A write and the reads that returned it.
#[derive(Clone, Copy, Debug)]
struct Cluster {
    value: Value,
    /// When the write began.
    begun: u64,
    /// When it was answered.
    ended: Option<u64>,
    /// The earliest time at which the value must have been present.
    first: Option<u64>,
    /// The latest start of a request that depends on the value.
    last: u64,
    was_read: bool,
    /// When its session ended, if it was not answered.
    over: Option<u64>,
}

impl Cluster {
    fn new(value: Value, begun: u64, ended: Option<u64>) -> Self {
        Self {
            value,
            begun,
            ended,
            first: ended,
            last: begun,
            was_read: false,
            over: None,
        }
    }
    fn read(&mut self, begun: u64, ended: u64) {
        let ended = self.over.map_or(ended, |over| over.min(ended));
        self.first = Some(self.first.map_or(ended, |f| f.min(ended)));
        self.last = self.last.max(begun);
        self.was_read = true;
    }
}

struct Register<'a> {
    history: &'a History,
    sector: u64,
    mirror: usize,
    entries: &'a [u32],
    flushes: &'a [&'a Record],
}

impl Register<'_> {
    fn check(&self) -> Result<(), String> {
        let mut candidates = vec![Candidate {
            value: self.history.initial(self.sector),
            done: Some(0),
        }];
        let mut from = 0;
        let losses = self.history.power_ons.iter().filter(|p| self.is_hit(p));
        for to in losses.map(|p| p.at).chain([u64::MAX]) {
            candidates = self.check_piece(from, to, candidates)?;
            from = to;
        }
        Ok(())
    }

    fn is_hit(&self, loss: &PowerOn) -> bool {
        loss.mirror == self.mirror
            && loss
                .block
                .is_none_or(|block| block == self.sector / BLOCK_SECTORS)
    }

    fn writes_value(&self, entry: usize) -> Value {
        if self.history.records[entry].asked == Asked::Zero {
            0
        } else {
            entry as Value + 1
        }
    }

    /// Whether a flush answered by `by` covers a write that ended at `ended`.
    fn is_flushed(&self, ended: u64, by: u64) -> bool {
        // Flushes are sorted by start time.
        let after = self.flushes.partition_point(|f| f.at <= ended);
        self.flushes[after..]
            .iter()
            .take_while(|f| f.at < by)
            .any(|f| self.covers(f, ended, by))
    }

    /// Whether this flush was answered by `by` and covers a write that ended at `ended`.
    fn covers(&self, flush: &Record, ended: u64, by: u64) -> bool {
        let Some(told) = flush.told_at.filter(|told| ended < flush.at && *told < by) else {
            return false;
        };
        let mut announced = self
            .history
            .announced
            .iter()
            .filter(|a| a.mirror == self.mirror);
        !announced.any(|a| (ended..told).contains(&a.at) && flush.at < a.settled)
    }

    /// Checks the replies between two times, and returns the values that a cache loss at the end
    /// may leave.
    fn check_piece(
        &self,
        from: u64,
        to: u64,
        candidates: Vec<Candidate>,
    ) -> Result<Vec<Candidate>, String> {
        let records = &self.history.records;
        let mut clusters: Vec<Cluster> = candidates
            .iter()
            .map(|c| Cluster::new(c.value, from, c.done.map(|_| from)))
            .collect();
        let old = clusters.len();
        let mut durable: Vec<u64> = Vec::new();
        let done_at = |r: &Record| {
            if r.told == Told::Done {
                r.told_at
            } else {
                None
            }
        };
        for i in self
            .entries
            .iter()
            .map(|i| *i as usize)
            .filter(|i| records[*i].asked != Asked::Read)
        {
            let r = &records[i];
            let done = done_at(r);
            // If its session was still open, it was retried after the cache loss (R8).
            let over = r.given_up.or(r.told_at).is_some_and(|at| at <= from);
            if r.at > to || done.is_some_and(|at| at <= from) || (done.is_none() && over) {
                continue;
            }
            let begun = r.at.max(from);
            let ended = done.filter(|at| *at < to);
            if let Some(ended) = ended
                && (r.durable || self.is_flushed(ended, to))
            {
                // If it began before this piece, it may be older than the piece's initial value.
                durable.push(r.at);
            }
            let over = if done.is_none() { r.given_up } else { None };
            clusters.push(Cluster {
                over,
                ..Cluster::new(self.writes_value(i), begun, ended)
            });
        }
        // A request in flight at the start of the piece has its own entry, later in the list.
        let by_value: BTreeMap<Value, usize> = clusters
            .iter()
            .enumerate()
            .filter(|(_, c)| c.value != 0)
            .map(|(i, c)| (c.value, i))
            .collect();
        // Pair each value with the time by which another write must have replaced it.
        let replaced_at = |c: &Cluster| {
            let later = clusters
                .iter()
                .filter(|o| c.ended.is_some_and(|ended| ended < o.begun));
            later.filter_map(|o| o.ended).min().unwrap_or(u64::MAX)
        };
        let zeroes: Vec<(usize, u64)> = clusters
            .iter()
            .enumerate()
            .filter(|(_, c)| c.value == 0)
            .map(|(i, c)| (i, replaced_at(c)))
            .collect();
        for i in self
            .entries
            .iter()
            .map(|i| *i as usize)
            .filter(|i| records[*i].asked == Asked::Read)
        {
            let ended = records[i].told_at.expect("answered");
            if ended <= from || ended > to {
                continue;
            }
            let begun = records[i].at;
            let value = self.history.value_read(i, self.sector);
            if begun < from && self.could_be_read(value, begun, from) {
                // It may have seen its value before or after the loss, so it proves nothing.
                continue;
            }
            let begun = begun.max(from);
            let at = if value == 0 {
                let could = |(i, replaced_at): &&(usize, u64)| {
                    clusters[*i].begun < ended && begun <= *replaced_at
                };
                let mut possible = zeroes.iter().filter(could).map(|(i, _)| *i);
                match (possible.next(), possible.next()) {
                    (None, _) => {
                        return Err(format!(
                            "read {} returned zeroes, which were overwritten",
                            i + 1
                        ));
                    }
                    (Some(only), None) => only,
                    // Zeroes cannot be attributed to one write.
                    _ => continue,
                }
            } else {
                *by_value
                    .get(&value)
                    .ok_or_else(|| self.describe_lost(i, value))?
            };
            if clusters[at].begun >= ended {
                return Err(format!(
                    "read {} returned {value} before it was written",
                    i + 1
                ));
            }
            clusters[at].read(begun, ended);
        }
        self.check_zones(&clusters)?;
        let established = from > 0 && clusters[..old].iter().any(|c| c.was_read);
        let done = |i: usize, c: &Cluster| if i < old { candidates[i].done } else { c.ended };
        let next = clusters.iter().enumerate().filter(|(i, c)| {
            let replaced = done(*i, c).is_some_and(|done| durable.iter().any(|d| done < *d));
            !replaced && (*i >= old || !established || c.was_read)
        });
        Ok(next
            .map(|(i, c)| Candidate {
                value: c.value,
                done: done(i, c),
            })
            .collect())
    }

    /// Whether a read that started at `asked` may have seen this value before the loss at `loss`.
    fn could_be_read(&self, value: Value, asked: u64, loss: u64) -> bool {
        let records = self
            .entries
            .iter()
            .map(|i| (*i as usize, &self.history.records[*i as usize]));
        let writes: Vec<_> = records.filter(|(_, r)| r.asked != Asked::Read).collect();
        let done_at = |r: &Record| {
            if r.told == Told::Done {
                r.told_at
            } else {
                None
            }
        };
        let replaced = |done: u64| {
            // A loss in between may have brought it back.
            let lost = self
                .history
                .power_ons
                .iter()
                .any(|p| self.is_hit(p) && (done..asked).contains(&p.at));
            !lost
                && writes
                    .iter()
                    .any(|(_, o)| done < o.at && done_at(o).is_some_and(|at| at < asked))
        };
        let written = writes
            .iter()
            .filter(|(i, r)| self.writes_value(*i) == value && r.at < loss);
        let mut ends = written
            .map(|(_, r)| done_at(r))
            .chain((value == self.history.initial(self.sector)).then_some(Some(0)));
        ends.any(|done| done.is_none_or(|done| !replaced(done)))
    }

    fn describe_lost(&self, read: usize, value: Value) -> String {
        let why = match self.history.records.get(value as usize - 1) {
            Some(w) if w.told == Told::Aborted => "was aborted",
            Some(w) if w.told == Told::Done => "a flushed write, or a loss, had replaced",
            _ => "could not be there",
        };
        format!("read {} returned {value}, which {why}", read + 1)
    }

    fn check_zones(&self, clusters: &[Cluster]) -> Result<(), String> {
        let zones = clusters
            .iter()
            .filter_map(|c| c.first.map(|first| (first, c.last, c.value)));
        let (mut forward, backward): (Vec<_>, Vec<_>) =
            zones.partition(|(first, last, _)| first < last);
        forward.sort_unstable();
        let say = |a: Value, b: Value| {
            format!("{a} was there, then {b}, then {a} again, or a read went back in time")
        };
        for pair in forward.windows(2) {
            if pair[1].0 < pair[0].1 {
                return Err(say(pair[0].2, pair[1].2));
            }
        }
        for (first, last, value) in backward {
            let at = forward.partition_point(|(f, _, _)| *f < last);
            if at > 0 && forward[at - 1].1 > first {
                return Err(say(forward[at - 1].2, value));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Story(History);

    impl Story {
        fn new() -> Self {
            Self(History::default())
        }
        fn write(&mut self) -> Value {
            self.0.ask(Asked::Write, 0, 1, false)
        }
        fn wrote(&mut self) -> Value {
            let value = self.write();
            self.done(value);
            value
        }
        fn done(&mut self, value: Value) {
            self.0.tell(value, Told::Done, Vec::new());
        }
        fn flushed(&mut self) {
            let flush = self.0.ask(Asked::Flush, 0, 0, false);
            self.done(flush);
        }
        fn read(&mut self, value: Value) {
            let read = self.0.ask(Asked::Read, 0, 1, false);
            self.0.tell(read, Told::Done, vec![value]);
        }
        fn power_on(&mut self) {
            self.0.announce(0);
            self.0.lose_cache(0);
        }
        fn holds(&self) -> bool {
            self.0.check(1, |_| 0).is_ok()
        }
    }

    #[test]
    fn a_read_returns_the_last_write() {
        let mut s = Story::new();
        let a = s.wrote();
        s.read(a);
        let b = s.wrote();
        s.read(b);
        assert!(s.holds());
        s.read(a);
        assert!(!s.holds());
    }

    #[test]
    fn an_unanswered_write_may_appear_but_not_vanish() {
        let mut s = Story::new();
        let a = s.wrote();
        let b = s.write();
        s.read(a);
        s.read(b);
        assert!(s.holds());
        s.read(a);
        assert!(!s.holds());
    }

    #[test]
    fn an_acknowledged_write_counts_even_if_it_is_never_read() {
        let mut s = Story::new();
        let a = s.wrote();
        s.wrote();
        s.read(a);
        assert!(!s.holds());
    }

    #[test]
    fn only_power_on_loses_writes_and_only_unflushed_ones() {
        let mut s = Story::new();
        let a = s.wrote();
        s.flushed();
        let b = s.wrote();
        s.power_on();
        s.read(a);
        s.read(a);
        assert!(s.holds());
        s.read(b);
        assert!(!s.holds(), "one value only");

        let mut s = Story::new();
        let a = s.wrote();
        s.wrote();
        s.flushed();
        s.power_on();
        s.read(a);
        assert!(!s.holds());
    }

    #[test]
    fn a_flush_does_not_cover_writes_from_before_a_reported_power_on() {
        for (told, settled) in [(false, false), (true, false), (true, true)] {
            let mut s = Story::new();
            let a = s.wrote();
            s.flushed();
            s.wrote();
            if told {
                s.0.announce(0);
            }
            if settled {
                s.0.settle(0);
            }
            s.flushed();
            // A second POWER ON, before the caches are actually lost.
            s.0.announce(0);
            s.0.lose_cache(0);
            s.read(a);
            assert_eq!(s.holds(), told && !settled);
        }
    }

    #[test]
    fn a_read_in_flight_at_a_loss_may_see_the_earlier_value() {
        let mut s = Story::new();
        let a = s.wrote();
        let old = s.wrote();
        let [read, wrong] = [0; 2].map(|_| s.0.ask(Asked::Read, 0, 1, false));
        s.wrote();
        s.flushed();
        s.power_on();
        s.0.tell(read, Told::Done, vec![old]);
        assert!(s.holds());
        s.0.tell(wrong, Told::Done, vec![a]);
        assert!(!s.holds(), "it was replaced before the read was asked for");
    }

    #[test]
    fn a_durable_write_in_flight_at_a_loss_may_precede_the_value_at_that_time() {
        for begun_before in [true, false] {
            let mut s = Story::new();
            let durable = |s: &mut Story| s.0.ask(Asked::Write, 0, 1, true);
            let early = if begun_before { durable(&mut s) } else { 0 };
            let b = s.wrote();
            s.power_on();
            s.read(b);
            let a = if begun_before { early } else { durable(&mut s) };
            s.done(a);
            s.power_on();
            s.read(b);
            assert_eq!(s.holds(), begun_before);
        }
    }

    #[test]
    fn zeroes_are_a_value_like_others() {
        let mut s = Story::new();
        s.read(0);
        let a = s.wrote();
        s.read(a);
        assert!(s.holds());
        s.read(0);
        assert!(!s.holds());
    }

    #[test]
    fn a_rollback_restores_only_the_snapshots_value() {
        let mut s = Story::new();
        let kept = s.wrote();
        let undone = s.wrote();
        s.0.restart();
        s.0.set_initial(vec![kept]);
        s.read(kept);
        assert!(s.holds());
        s.read(undone);
        assert!(!s.holds());
    }

    #[test]
    fn a_snapshot_holds_a_value_from_between_its_request_and_its_completion() {
        let mut s = Story::new();
        let old = s.wrote();
        let before = s.wrote();
        let requested = s.0.moment();
        let during = s.wrote();
        let completed = s.0.moment();
        let after = s.wrote();
        for (value, holds) in [(old, false), (before, true), (during, true), (after, false)] {
            let mut with_snapshot = Story(s.0.clone());
            with_snapshot
                .0
                .add_read(0, vec![value], requested, completed);
            assert_eq!(with_snapshot.holds(), holds, "value {value}");
        }
    }

    #[test]
    fn an_aborted_write_never_shows() {
        let mut s = Story::new();
        let a = s.write();
        s.0.tell(a, Told::Aborted, Vec::new());
        s.read(0);
        assert!(s.holds());
        s.read(a);
        assert!(!s.holds());
    }
}
