//! Initiators whose writes overlap in a small part of the volume. The simulator's checker tests
//! their requests and replies for linearizability, sector by sector. A write whose session was lost
//! is not repeated, so it may or may not have taken effect.
//!
//! The history is checked and restarted periodically to keep it small. Every written value includes
//! the number of its piece of history, and a value from an earlier piece must never be read again.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use cli::load::line::{Line, LineError};
use cli::load::{Initiator, Request, RequestError, Rng};
use tokio::sync::{RwLock, watch};
use tokio::task::JoinSet;

use oracle::history::{Asked, History, SECTOR, Told, Value, bytes_of, values_of};

/// Number of contended sectors at the end of the volume.
pub const SECTORS: u64 = 2048;
pub(super) const INITIATOR: &str = "iqn.2026-11.io.md99:racer";
const WORKERS: usize = 6;
/// Requests cluster around this many offsets, so that they overlap.
const SPOTS: u64 = 4;
/// The low bits of a value number the request, and the rest number the piece.
const NUMBER_BITS: u32 = 20;
/// Length of a piece.
const PIECE: Duration = Duration::from_secs(15);
/// A worker's pause between requests.
const PAUSE: Duration = Duration::from_millis(15);
/// Delay between attempts to reach the target.
const AGAIN: Duration = Duration::from_millis(50);

#[derive(Default)]
struct Piece {
    number: u32,
    history: History,
    /// Start time and worker of each request, for failure messages.
    asked: Vec<(SystemTime, usize)>,
}

impl Piece {
    /// Records the start of a request.
    fn ask(
        &mut self,
        worker: usize,
        asked: Asked,
        first: u64,
        count: u64,
        durable: bool,
    ) -> (Value, Value) {
        self.asked.push((SystemTime::now(), worker));
        (
            self.history.ask(asked, first, count, durable),
            self.number << NUMBER_BITS,
        )
    }

    /// # Errors
    /// The requests on the sector whose history is not linearizable.
    fn check(&self) -> Result<(), String> {
        let Err(why) = self.history.check(SECTORS, |_| 0) else {
            return Ok(());
        };
        let mut text = format!(
            "piece {}: {why}; last requests on that sector:",
            self.number
        );
        let story = self
            .history
            .wrong_sector(SECTORS)
            .map(|sector| self.history.story(sector))
            .unwrap_or_default();
        for (number, line) in &story {
            let (at, worker) = self.asked[*number as usize - 1];
            text += &format!("\n{} worker {worker} {line}", super::run::clock(at));
        }
        Err(text)
    }
}

struct Shared {
    lines: Vec<Initiator>,
    /// The first contended sector.
    base: u64,
    seed: u64,
    timeout: Duration,
    /// Requests hold it shared. Ending a piece holds it exclusively.
    turn: RwLock<()>,
    piece: Mutex<Piece>,
    error: Mutex<Option<String>>,
    answered: std::sync::atomic::AtomicU64,
    unanswered: std::sync::atomic::AtomicU64,
}

/// The running workers.
pub struct Race {
    shared: Arc<Shared>,
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Race {
    /// Starts on the last [`SECTORS`] of a device of this size. They must read as zeroes.
    pub fn start(
        portals: &[std::net::SocketAddr],
        target: &str,
        device_sectors: u64,
        seed: u64,
        ping: Duration,
        timeout: Duration,
    ) -> Self {
        let line = |number| {
            Initiator::Iscsi(Box::new(Line::new(
                portals.to_vec(),
                target,
                INITIATOR,
                number,
                Some(ping),
            )))
        };
        Self::start_on(line, device_sectors, seed, timeout)
    }

    /// Like [`Self::start`], with the session that `line` makes for each worker's number.
    pub(super) fn start_on(
        line: impl Fn(u8) -> Initiator,
        device_sectors: u64,
        seed: u64,
        timeout: Duration,
    ) -> Self {
        let shared = Arc::new(Shared {
            lines: (1..=WORKERS as u8).map(line).collect(),
            base: device_sectors - SECTORS,
            seed,
            timeout,
            turn: RwLock::new(()),
            piece: Mutex::default(),
            error: Mutex::default(),
            answered: 0.into(),
            unanswered: 0.into(),
        });
        let (stop, stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        for worker in 0..WORKERS {
            let shared = shared.clone();
            let stopped = stopped.clone();
            tasks.spawn(async move {
                let mut rng = Rng::new(shared.seed ^ (worker as u64 + 1) << 40);
                while !*stopped.borrow() && lock(&shared.error).is_none() {
                    let turn = shared.turn.read().await;
                    if let Err(error) = shared.one(worker, &mut rng).await {
                        shared.fail(error);
                    }
                    drop(turn);
                    tokio::time::sleep(PAUSE).await;
                }
            });
        }
        let of_task = shared.clone();
        tasks.spawn(async move {
            let mut stopped = stopped;
            loop {
                let over = tokio::time::timeout(PIECE, stopped.wait_for(|stop| *stop))
                    .await
                    .is_ok();
                let turn = of_task.turn.write().await;
                if lock(&of_task.error).is_some() {
                    return;
                }
                if let Err(error) = of_task.end_piece().await {
                    of_task.fail(error);
                }
                drop(turn);
                if over {
                    return;
                }
            }
        });
        Self {
            shared,
            stop,
            tasks,
        }
    }

    /// Fails if any check has failed so far.
    ///
    /// # Errors
    /// The first failure.
    pub fn check(&self) -> anyhow::Result<()> {
        match &*lock(&self.shared.error) {
            Some(error) => anyhow::bail!("race: {error}"),
            None => Ok(()),
        }
    }

    /// Numbers of requests that were answered, and that were lost with their session.
    pub fn counts(&self) -> (u64, u64) {
        let load =
            |count: &std::sync::atomic::AtomicU64| count.load(std::sync::atomic::Ordering::Relaxed);
        (load(&self.shared.answered), load(&self.shared.unanswered))
    }

    /// Stops the workers and checks the last piece.
    ///
    /// # Errors
    /// See [`Self::check`].
    pub async fn finish(&mut self) -> anyhow::Result<()> {
        let _ = self.stop.send(true);
        while let Some(ended) = self.tasks.join_next().await {
            if let Err(error) = ended {
                anyhow::bail!("race: {error}");
            }
        }
        for line in &self.shared.lines {
            line.log_out().await;
        }
        self.check()
    }
}

impl Shared {
    fn fail(&self, error: String) {
        lock(&self.error).get_or_insert(error);
    }

    /// Picks a short range near one of a few offsets, most of which are chunk boundaries.
    fn pick(&self, rng: &mut Rng) -> (u64, u64) {
        let spot = (1 + rng.below(SPOTS)) * (SECTORS / (SPOTS + 1)) / 128 * 128;
        let (first, count) = match rng.below(4) {
            // Either whole blocks or arbitrary sectors.
            0..2 => (spot - 16 + 8 * rng.below(4), 8 * (1 + rng.below(2))),
            _ => (spot - 16 + rng.below(28), 1 + rng.below(20)),
        };
        (first, count)
    }

    async fn one(&self, worker: usize, rng: &mut Rng) -> Result<(), String> {
        let (first, count) = self.pick(rng);
        let (asked, durable) = match rng.below(100) {
            0..45 => (Asked::Read, false),
            45..87 => (Asked::Write, false),
            87..92 => (Asked::Write, true),
            92..96 => (Asked::Zero, false),
            _ => (Asked::Flush, false),
        };
        // A flush has no range.
        let count = if asked == Asked::Flush { 0 } else { count };
        let (number, tag) = lock(&self.piece).ask(worker, asked, first, count, durable);
        self.request(worker, asked, first, count, durable, number, tag)
            .await
            .map(drop)
    }

    /// Sends a request once, and returns whether it was answered.
    async fn request(
        &self,
        worker: usize,
        asked: Asked,
        first: u64,
        count: u64,
        durable: bool,
        number: Value,
        tag: Value,
    ) -> Result<bool, String> {
        let at = self.base + first;
        let done = self.lines[worker].run(match asked {
            Asked::Read => Request::Read {
                sector: at,
                count: count as u32,
            },
            Asked::Write => Request::Write {
                sector: at,
                data: bytes_of(tag | number, at, count, 0),
                fua: durable,
            },
            Asked::Zero => Request::Zeroes {
                sector: at,
                count: count as u32,
            },
            Asked::Flush => Request::Flush,
        });
        let relaxed = std::sync::atomic::Ordering::Relaxed;
        match done.await {
            Ok(data) => {
                let values = if asked == Asked::Read {
                    self.values(at, &data, tag)?
                } else {
                    Vec::new()
                };
                lock(&self.piece).history.tell(number, Told::Done, values);
                self.answered.fetch_add(1, relaxed);
                Ok(true)
            }
            Err(RequestError::Line(LineError::Login(_))) => {
                // It was not sent.
                lock(&self.piece)
                    .history
                    .tell(number, Told::Aborted, Vec::new());
                tokio::time::sleep(AGAIN).await;
                Ok(false)
            }
            Err(error) if error.means_away() => {
                lock(&self.piece).history.give_up(number);
                self.unanswered.fetch_add(1, relaxed);
                Ok(false)
            }
            Err(error) => Err(format!("{asked:?} of {count} sectors at {at}: {error}")),
        }
    }

    fn values(&self, at: u64, data: &[u8], tag: Value) -> Result<Vec<Value>, String> {
        let mut values = values_of(at, data, 0).map_err(|(_, why)| why)?;
        for (sector, value) in (at..).zip(&mut values) {
            if *value != 0 && *value >> NUMBER_BITS << NUMBER_BITS != tag {
                let piece = *value >> NUMBER_BITS;
                let current = tag >> NUMBER_BITS;
                return Err(format!(
                    "sector {sector} holds a write of piece {piece}, which ended; now is {current}"
                ));
            }
            *value &= (1 << NUMBER_BITS) - 1;
        }
        Ok(values)
    }

    /// Reads everything, checks the piece and starts the next one with zeroes. No other request is
    /// in flight.
    async fn end_piece(&self) -> Result<(), String> {
        // Once an initiator has logged in again, a request from its lost session has either
        // happened or never will.
        for line in &self.lines {
            self.until_answered("a test of readiness", || line.run(Request::Ready))
                .await?;
        }
        self.until_done(Asked::Read).await?;
        let piece = std::mem::take(&mut *lock(&self.piece));
        let number = piece.number;
        let checked = tokio::task::spawn_blocking(move || piece.check());
        checked.await.map_err(|error| error.to_string())??;
        // Reads still expect the old piece's number, but none runs until the new piece has started.
        *lock(&self.piece) = Piece {
            number,
            ..Piece::default()
        };
        self.until_done(Asked::Zero).await?;
        *lock(&self.piece) = Piece {
            number: number + 1,
            ..Piece::default()
        };
        Ok(())
    }

    async fn until_done(&self, asked: Asked) -> Result<(), String> {
        let until = Instant::now() + self.timeout;
        loop {
            let (number, tag) = lock(&self.piece).ask(0, asked, 0, SECTORS, false);
            if self
                .request(0, asked, 0, SECTORS, false, number, tag)
                .await?
            {
                return Ok(());
            }
            if Instant::now() > until {
                return Err(format!(
                    "{asked:?} of everything was not answered for {:?}",
                    self.timeout
                ));
            }
        }
    }

    async fn until_answered<T, F>(
        &self,
        what: &str,
        mut again: impl FnMut() -> F,
    ) -> Result<T, String>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let until = Instant::now() + self.timeout;
        loop {
            match again().await {
                Ok(done) => return Ok(done),
                Err(error) if error.means_away() && Instant::now() < until => {
                    tokio::time::sleep(AGAIN).await
                }
                Err(error) => return Err(format!("{what}: {error}")),
            }
        }
    }
}

const _: () = assert!(SECTOR == client::block::SECTOR as usize);
