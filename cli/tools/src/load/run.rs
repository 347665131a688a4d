//! Runs the load: workers share sessions and retry commands after a lost connection.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use client_block::block::SECTOR;
use client_iscsi::initiator::Error;
use proto_cluster::cluster::Chap;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::history::{History, Sectors, UnderWay, Writing};
use super::initiator::{Initiator, Request, RequestError};
use super::meter::{Meter, Slow};
use super::{Measured, Rng};

/// The load's iSCSI name. Its host NQN differs only in the first letter.
pub const INITIATOR: &str = "iqn.2026-11.io.md99:initiator";
/// The delay between login attempts.
const LOGIN_RETRY_DELAY: Duration = Duration::from_millis(20);
/// The most wrong sectors that are described. The rest are only counted.
const MAX_DESCRIBED: usize = 20;
/// The largest request, in sectors.
const LONGEST: u64 = (1 << 20) / SECTOR;
/// Attempts to find a range with no write in flight.
const PICKS: usize = 32;
/// Requests in flight during [`Load::read_back`].
const READ_BACK_DEPTH: usize = 8;

/// The relative weight of each kind of request.
#[derive(Clone, Copy, Debug)]
pub struct Mix {
    /// Reads.
    pub read: u64,
    /// Writes of data.
    pub write: u64,
    /// Flushes.
    pub flush: u64,
    /// UNMAP, or deallocation.
    pub discard: u64,
    /// WRITE SAME of zeroes, or Write Zeroes.
    pub zeroes: u64,
}

impl Default for Mix {
    fn default() -> Self {
        Self {
            read: 46,
            write: 46,
            flush: 2,
            discard: 3,
            zeroes: 3,
        }
    }
}

/// The target and parameters of a load.
#[derive(Clone, Debug)]
pub struct LoadSpec {
    /// The first portal to try.
    pub portal: SocketAddr,
    /// Portals to try in turn when the current one fails.
    pub other_portals: Vec<SocketAddr>,
    /// How long a lost session is retried at its own portal before the next portal is tried. For a
    /// volume with two gateways it must exceed the volume's initiator timeout, or a stalled write
    /// may land after its repetition. NVMe/TCP changes paths at once.
    pub path_timeout: Duration,
    /// iSCSI sessions, or NVMe hosts, that the workers share.
    pub sessions: usize,
    /// The ping interval, which is also the ping timeout. With `None`, a session fails only when
    /// its connection does. For NVMe/TCP it is the keep-alive timeout, and `None` selects the
    /// default.
    pub ping: Option<Duration>,
    /// The target's IQN, or the subsystem's NQN. It selects the protocol.
    pub target: String,
    /// The CHAP credentials of [`INITIATOR`].
    pub chap: Option<Chap>,
    /// The seed for all choices and data.
    pub seed: u64,
    /// Requests in flight.
    pub depth: usize,
    /// The mix of requests.
    pub mix: Mix,
    /// Limits the load to this many bytes at the start of the device.
    pub area: Option<u64>,
    /// Each worker's delay between requests.
    pub pause: Duration,
    /// How long the target may be unreachable before the load fails.
    pub patience: Duration,
    /// The device may not be md99's, so a read that overlaps a write proves nothing. Each worker
    /// then keeps to its own part of the area, and the rest of the device is ignored.
    #[doc(hidden)]
    pub foreign: bool,
}

impl LoadSpec {
    /// Mixed load at depth 8 over one session on the whole device.
    pub fn new(portal: SocketAddr, target: impl Into<String>, seed: u64) -> Self {
        Self {
            portal,
            other_portals: Vec::new(),
            path_timeout: Duration::ZERO,
            sessions: 1,
            ping: None,
            target: target.into(),
            chap: None,
            seed,
            depth: 8,
            mix: Mix::default(),
            area: None,
            pause: Duration::ZERO,
            patience: Duration::from_secs(60),
            foreign: false,
        }
    }
}

/// Why a load failed.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The target was unreachable for longer than [`LoadSpec::patience`].
    #[error("the target {target} at {portal} could not be reached for {seconds} s: {last}")]
    Away {
        /// The target's name.
        target: String,
        /// The target's portal.
        portal: SocketAddr,
        /// How long it was unreachable.
        seconds: u64,
        /// The last attempt's error.
        last: Error,
    },
    /// A command failed.
    #[error("{what} of {bytes} bytes at byte {offset}: {source}")]
    Command {
        /// The kind of command.
        what: &'static str,
        /// The offset in bytes.
        offset: u64,
        /// The length.
        bytes: u64,
        /// The command's error.
        source: Error,
    },
    /// An NVMe command failed.
    #[error("{what} of {bytes} bytes at byte {offset}: {source}")]
    #[doc(hidden)]
    Nvme {
        what: &'static str,
        offset: u64,
        bytes: u64,
        source: client_nvme::initiator::Error,
    },
    /// Reads returned wrong data.
    #[error("{count} sectors hold wrong bytes, the first: {first}")]
    Wrong {
        /// The number of wrong sectors.
        count: u64,
        /// Describes the first wrong sector.
        first: String,
    },
}

#[derive(Default)]
struct Faults {
    wrong: u64,
    descriptions: Vec<String>,
    error: Option<LoadError>,
}

struct Shared {
    spec: LoadSpec,
    history: Mutex<History>,
    meter: Meter,
    faults: Mutex<Faults>,
    lines: Vec<Initiator>,
    /// A flush may fail: see [`Load::let_flushes_fail`].
    flushes_may_fail: AtomicBool,
    /// Workers from this index up are idle.
    active: AtomicUsize,
    wake: Notify,
    stop: AtomicBool,
}

type Command = Pin<Box<dyn Future<Output = Result<(), LoadError>> + Send>>;

/// A running load.
pub struct Load {
    shared: Arc<Shared>,
    workers: JoinSet<()>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Load {
    /// Logs in, reads the capacity and starts the workers. The device must read as zeroes.
    ///
    /// # Errors
    /// If the target is unreachable.
    pub async fn start(spec: LoadSpec) -> Result<Self, LoadError> {
        let mut load = Self::idle(spec).await?;
        load.spawn_workers();
        Ok(load)
    }

    /// Starts the workers of an idle load.
    pub(crate) fn spawn_workers(&mut self) {
        for worker in 0..self.shared.spec.depth {
            self.workers.spawn(work(self.shared.clone(), worker));
        }
    }

    /// Like [`Self::start`] without workers, for [`Self::write`] and [`Self::read_back`].
    ///
    /// # Errors
    /// If the target is unreachable.
    pub async fn idle(spec: LoadSpec) -> Result<Self, LoadError> {
        let initiator = |number| Initiator::new(&spec, INITIATOR, spec.chap.clone(), number as u8);
        let lines = (1..=spec.sessions.max(1)).map(initiator).collect();
        Self::idle_on(spec, lines).await
    }

    /// Like [`Self::idle`], with the caller's initiators.
    pub(crate) async fn idle_on(spec: LoadSpec, lines: Vec<Initiator>) -> Result<Self, LoadError> {
        let shared = Shared {
            lines,
            history: Mutex::new(History::new(spec.seed, 0)),
            meter: Meter::default(),
            faults: Mutex::default(),
            flushes_may_fail: AtomicBool::new(false),
            active: AtomicUsize::new(spec.depth),
            wake: Notify::new(),
            stop: AtomicBool::new(false),
            spec,
        };
        let sectors = shared.again(|| shared.lines[0].sectors()).await?;
        let mut sectors =
            sectors.map_err(|error| failure("a query of the size", &(0..0), error))?;
        if let Some(area) = shared.spec.area
            && shared.spec.foreign
        {
            sectors = sectors.min(area / SECTOR);
        }
        *lock(&shared.history) = History::new(shared.spec.seed, sectors);
        shared.meter.take();
        Ok(Self {
            shared: Arc::new(shared),
            workers: JoinSet::new(),
        })
    }

    /// The device's size.
    pub fn device_bytes(&self) -> u64 {
        lock(&self.shared.history).sectors() * SECTOR
    }

    /// Sets the number of active workers; 0 pauses the load. Commands in flight continue.
    pub fn set_active(&self, workers: usize) {
        self.shared.active.store(workers, Ordering::Relaxed);
        self.shared.wake.notify_waiters();
    }

    /// Returns and resets the measurements.
    pub fn take(&self) -> Measured {
        let reconnects = self
            .shared
            .lines
            .iter()
            .map(Initiator::take_reconnects)
            .sum();
        Measured {
            reconnects,
            ..self.shared.meter.take()
        }
    }

    /// Returns the slow commands that completed since the last call.
    pub fn take_slow(&self) -> Vec<Slow> {
        self.shared.meter.take_slow()
    }

    /// Commands completed since the last [`Self::take`].
    pub fn commands(&self) -> u64 {
        self.shared.meter.commands()
    }

    /// Commands completed since the load started.
    pub fn total_commands(&self) -> u64 {
        self.shared.meter.total_commands()
    }

    /// Checks that the load has not failed so far.
    ///
    /// # Errors
    /// The first failure.
    pub fn check(&self) -> Result<(), LoadError> {
        let mut faults = lock(&self.shared.faults);
        if let Some(error) = faults.error.take() {
            return Err(error);
        }
        match faults.descriptions.first() {
            Some(first) => Err(LoadError::Wrong {
                count: faults.wrong,
                first: first.clone(),
            }),
            None => Ok(()),
        }
    }

    /// The number of wrong sectors, and descriptions of the first few.
    pub fn wrong(&self) -> (u64, Vec<String>) {
        let faults = lock(&self.shared.faults);
        (faults.wrong, faults.descriptions.clone())
    }

    /// Counts the incomplete operations.
    pub fn under_way(&self) -> UnderWay {
        lock(&self.shared.history).under_way()
    }

    /// Records a power loss of every node and the gateway: unflushed writes may be missing (R9).
    /// Call this while all of them are down.
    pub fn caches_lost(&self) {
        lock(&self.shared.history).caches_lost();
    }

    /// Sets whether flushes may fail, including those in flight. After every cache is lost, the
    /// target fails flushes whose writes may be missing (R9). A failed flush covers nothing.
    pub fn let_flushes_fail(&self, may: bool) {
        self.shared.flushes_may_fail.store(may, Ordering::Relaxed);
    }

    /// Stops the workers once their commands in flight complete.
    ///
    /// # Errors
    /// See [`Self::check`].
    pub async fn stop(&mut self) -> Result<(), LoadError> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.shared.wake.notify_waiters();
        while let Some(ended) = self.workers.join_next().await {
            if let Err(error) = ended
                && let Ok(panic) = error.try_into_panic()
            {
                std::panic::resume_unwind(panic);
            }
        }
        self.check()
    }

    /// Writes the range sequentially in requests of 1 MiB, then flushes. No worker may be active.
    ///
    /// # Errors
    /// If a command fails or the target is unreachable for too long.
    pub async fn write(&self, bytes: std::ops::Range<u64>) -> Result<(), LoadError> {
        let shared = &self.shared;
        let mut at = bytes.start / SECTOR;
        let end = bytes.end / SECTOR;
        while at < end {
            let range = at..(at + LONGEST).min(end);
            at = range.end;
            let writing = lock(&shared.history).begin_write(range);
            write(shared, 0, writing, Durability::Cached).await?;
        }
        self.flush().await.map(drop)
    }

    /// Returns a function that makes one cached write. No other write of its sectors may be in
    /// flight, so they must lie outside [`LoadSpec::area`].
    #[doc(hidden)]
    pub fn writer(&self) -> Box<dyn Fn(Sectors) -> Command + Send> {
        let shared = self.shared.clone();
        Box::new(move |range| {
            let shared = shared.clone();
            Box::pin(async move {
                let writing = lock(&shared.history).begin_write(range);
                write(&shared, 0, writing, Durability::Cached).await
            })
        })
    }

    /// Reads these sectors. [`Self::check`] reports wrong bytes.
    #[doc(hidden)]
    pub async fn read(&self, range: Sectors) -> Result<(), LoadError> {
        read(&self.shared, 0, range).await
    }

    /// Flushes, and returns `false` after a failure that [`Self::let_flushes_fail`] allows.
    ///
    /// # Errors
    /// If the flush fails otherwise, or the target is unreachable for too long.
    pub async fn flush(&self) -> Result<bool, LoadError> {
        flush(&self.shared, 0).await
    }

    /// Reads the whole device, or its first `limit` bytes, and checks every byte.
    ///
    /// # Errors
    /// See [`Self::check`].
    pub async fn read_back(&self, limit: Option<u64>) -> Result<u64, LoadError> {
        let sectors = lock(&self.shared.history).sectors();
        let end = limit.map_or(sectors, |limit| (limit / SECTOR).min(sectors));
        let mut starts = (0..end).step_by(LONGEST as usize);
        let mut readers = JoinSet::new();
        loop {
            while readers.len() < READ_BACK_DEPTH {
                let Some(start) = starts.next() else { break };
                let shared = self.shared.clone();
                let line = (start / LONGEST) as usize;
                readers.spawn(async move {
                    read(&shared, line, start..(start + LONGEST).min(end)).await
                });
            }
            match readers.join_next().await {
                None => break,
                Some(read) => read.expect("a reader does not panic")?,
            }
        }
        self.check()?;
        Ok(end * SECTOR)
    }

    /// Logs out; the connections are closed either way.
    pub async fn log_out(self) {
        for line in &self.shared.lines {
            line.log_out().await;
        }
    }
}

impl Shared {
    /// Runs a request on one of the initiators, until the target answers it.
    async fn run(
        &self,
        line: usize,
        what: &'static str,
        range: &Sectors,
        request: Request,
    ) -> Result<Bytes, LoadError> {
        let line = &self.lines[line % self.lines.len()];
        self.again(|| line.run(request.clone()))
            .await?
            .map_err(|error| failure(what, range, error))
    }

    /// Repeats an attempt while the target is unreachable, and returns its first other outcome.
    async fn again<T, F>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<Result<T, RequestError>, LoadError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let mut away: Option<Instant> = None;
        loop {
            let error = match attempt().await {
                Err(RequestError::Line(error)) if error.means_away() => error.into(),
                outcome => return Ok(outcome),
            };
            let since = *away.get_or_insert_with(Instant::now);
            if since.elapsed() > self.spec.patience {
                let target = self.spec.target.clone();
                let portal = self.spec.portal;
                return Err(LoadError::Away {
                    target,
                    portal,
                    seconds: since.elapsed().as_secs(),
                    last: error,
                });
            }
            tokio::time::sleep(LOGIN_RETRY_DELAY).await;
        }
    }

    fn fail(&self, error: LoadError) {
        lock(&self.faults).error.get_or_insert(error);
        self.stop.store(true, Ordering::Relaxed);
        self.wake.notify_waiters();
    }

    async fn rest(&self, worker: usize) -> bool {
        loop {
            let woken = self.wake.notified();
            tokio::pin!(woken);
            woken.as_mut().enable();
            if self.stop.load(Ordering::Relaxed) {
                return false;
            }
            if worker < self.active.load(Ordering::Relaxed) {
                return true;
            }
            woken.await;
        }
    }
}

fn failure(what: &'static str, range: &Sectors, error: RequestError) -> LoadError {
    let offset = range.start * SECTOR;
    let bytes = (range.end - range.start) * SECTOR;
    match error {
        RequestError::Line(error) => LoadError::Command {
            what,
            offset,
            bytes,
            source: error.into(),
        },
        RequestError::Nvme(source) => LoadError::Nvme {
            what,
            offset,
            bytes,
            source,
        },
    }
}

async fn work(shared: Arc<Shared>, worker: usize) {
    let mut rng = Rng::new(shared.spec.seed ^ (worker as u64 + 1) << 48);
    while shared.rest(worker).await {
        if let Err(error) = one(&shared, worker, &mut rng).await {
            return shared.fail(error);
        }
        if !shared.spec.pause.is_zero() {
            tokio::time::sleep(shared.spec.pause).await;
        }
    }
}

async fn one(shared: &Shared, line: usize, rng: &mut Rng) -> Result<(), LoadError> {
    let mix = shared.spec.mix;
    let mut draw = rng.below(mix.read + mix.write + mix.flush + mix.discard + mix.zeroes);
    let mut is = |part: u64| {
        let hit = draw < part;
        draw = draw.wrapping_sub(part);
        hit
    };
    if is(mix.read) {
        let range = pick(shared, line, rng);
        return read(shared, line, range).await;
    }
    if is(mix.flush) {
        return flush(shared, line).await.map(drop);
    }
    let discard = is(mix.discard);
    let zeroes = discard || is(mix.zeroes);
    let Some(writing) = begin_somewhere(shared, line, rng, zeroes) else {
        // Every range tried has a write in flight, so let those complete.
        tokio::task::yield_now().await;
        return Ok(());
    };
    if zeroes {
        zero(shared, line, writing, discard).await
    } else {
        let durability = if rng.below(20) == 0 {
            Durability::Fua
        } else {
            Durability::Cached
        };
        write(shared, line, writing, durability).await
    }
}

fn begin_somewhere(shared: &Shared, worker: usize, rng: &mut Rng, zeroes: bool) -> Option<Writing> {
    for _ in 0..PICKS {
        let range = pick(shared, worker, rng);
        let mut history = lock(&shared.history);
        if !history.is_being_written(&range) {
            return Some(if zeroes {
                history.begin_zeroes(range)
            } else {
                history.begin_write(range)
            });
        }
    }
    None
}

/// Picks a range: short or long, aligned or not, sometimes across chunks.
fn pick(shared: &Shared, worker: usize, rng: &mut Rng) -> Sectors {
    let device = lock(&shared.history).sectors();
    let mut area = shared
        .spec
        .area
        .map_or(device, |area| (area / SECTOR).min(device));
    let mut base = 0;
    if shared.spec.foreign {
        area /= shared.spec.depth as u64;
        base = area * worker as u64;
    }
    let (len, align) = match rng.below(100) {
        0..20 => (1 + rng.below(7), 1),
        20..60 => (8, 8),
        60..80 => (128, 8),
        80..90 => (1 + rng.below(256), 1),
        90..97 => (512, 8),
        _ => (LONGEST, 1),
    };
    let len = len.min(area);
    let start = base + rng.below(area - len + 1) / align * align;
    start..start + len
}

async fn read(shared: &Shared, line: usize, range: Sectors) -> Result<(), LoadError> {
    let issued = Instant::now();
    let start = range.start;
    let sectors = (range.end - range.start) as u32;
    let reading = lock(&shared.history).begin_read(range.clone());
    let data = shared
        .run(
            line,
            "a read",
            &range,
            Request::Read {
                sector: start,
                count: sectors,
            },
        )
        .await;
    let data = match data {
        Ok(data) => data,
        Err(error) => {
            lock(&shared.history).drop_read(reading);
            return Err(error);
        }
    };
    shared.meter.answered(issued, data.len() as u64);
    let wrong = lock(&shared.history).end_read(reading, &data);
    if !wrong.is_empty() {
        let mut faults = lock(&shared.faults);
        faults.wrong += wrong.len() as u64;
        let room = MAX_DESCRIBED.saturating_sub(faults.descriptions.len());
        faults
            .descriptions
            .extend(wrong.iter().take(room).map(ToString::to_string));
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    /// Durable after the next flush.
    Cached,
    /// Durable when it is acknowledged.
    Fua,
}

async fn write(
    shared: &Shared,
    line: usize,
    writing: Writing,
    durability: Durability,
) -> Result<(), LoadError> {
    let fua = durability == Durability::Fua;
    let issued = Instant::now();
    let range = writing.range();
    let data = Bytes::from(writing.content(shared.spec.seed));
    let bytes = data.len() as u64;
    shared
        .run(
            line,
            "a write",
            &range,
            Request::Write {
                sector: range.start,
                data,
                fua,
            },
        )
        .await?;
    shared.meter.answered(issued, bytes);
    lock(&shared.history).end_write(writing, fua);
    Ok(())
}

async fn zero(
    shared: &Shared,
    line: usize,
    writing: Writing,
    discard: bool,
) -> Result<(), LoadError> {
    let issued = Instant::now();
    let range = writing.range();
    let start = range.start;
    let sectors = (range.end - range.start) as u32;
    if discard {
        shared
            .run(
                line,
                "a discard",
                &range,
                Request::Discard {
                    sector: start,
                    count: sectors,
                },
            )
            .await?;
    } else {
        shared
            .run(
                line,
                "a write of zeroes",
                &range,
                Request::Zeroes {
                    sector: start,
                    count: sectors,
                },
            )
            .await?;
    }
    shared.meter.answered(issued, u64::from(sectors) * SECTOR);
    lock(&shared.history).end_write(writing, false);
    Ok(())
}

/// Returns `false` after a failure that [`Load::let_flushes_fail`] allows.
async fn flush(shared: &Shared, line: usize) -> Result<bool, LoadError> {
    let issued = Instant::now();
    let may_fail = || shared.flushes_may_fail.load(Ordering::Relaxed);
    let might_fail = may_fail();
    let flushing = lock(&shared.history).begin_flush();
    let line = &shared.lines[line % shared.lines.len()];
    let flushed = shared.again(|| line.run(Request::Flush)).await;
    shared.meter.answered(issued, 0);
    match flushed? {
        Ok(_) => lock(&shared.history).end_flush(flushing),
        Err(error) if error.reports_lost_writes() && (might_fail || may_fail()) => {
            return Ok(false);
        }
        Err(error) => return Err(failure("a flush", &(0..0), error)),
    }
    Ok(true)
}
