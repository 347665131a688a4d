//! Runs a target on its corpus and then on mutated inputs, and saves any input that fails.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use super::mutate::mutate;
use super::source::Seen;
use super::{Target, memory};
use oracle::rng::Rng;

/// An input counts as an infinite loop after this many seconds of CPU time. Normal inputs take
/// milliseconds. CPU time is used because the machine may be slow or busy.
const ENDLESS_S: i64 = 120;
/// Maximum number of inputs held in memory because they reached new behaviour.
const MAX_POOL: usize = 4096;

/// When to stop.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    /// After this many mutated inputs.
    Inputs(u64),
    /// After this time.
    Time(Duration),
}

/// Statistics of a run.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    pub inputs: u64,
    /// Number of distinct behaviours reached.
    pub features: usize,
    /// Peak memory of any input, in bytes.
    pub most: usize,
}

/// An input that the target mishandled.
#[derive(Debug)]
pub struct Failure {
    pub why: String,
    pub file: PathBuf,
}

#[derive(Default)]
struct Now {
    input: Vec<u8>,
    /// CPU time at its start; `None` between inputs.
    began_s: Option<i64>,
}

struct Slot {
    target: &'static str,
    seed: u64,
    now: Mutex<Now>,
}

thread_local! {
    static SLOT: RefCell<Option<Arc<Slot>>> = const { RefCell::new(None) };
}

impl Slot {
    fn now(&self) -> std::sync::MutexGuard<'_, Now> {
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Saves the input and prints how to replay it.
    fn save(&self, why: &str) -> PathBuf {
        let now = self.now();
        let dir = std::env::var_os("HOSTILE_OUT").map_or_else(std::env::temp_dir, PathBuf::from);
        let name = format!(
            "hostile-{}-{:08x}",
            self.target,
            crc32fast::hash(&now.input)
        );
        let file = dir.join(name);
        if let Err(error) = std::fs::write(&file, &now.input) {
            eprintln!("{}: {error}", file.display());
        }
        let target = self.target;
        let seed = self.seed;
        let path = file.display();
        eprintln!(
            "hostile: target {target}, seed {seed}: {why}\n  input: {path}\n  \
             again: cargo run --release -p tests --features tools --bin hostile -- --target {target} --replay {path}"
        );
        file
    }
}

/// Saves the current input and exits, for failures that cannot be caught.
pub(super) fn give_up(why: &str) {
    let slot = SLOT.try_with(|slot| slot.try_borrow().ok().and_then(|slot| slot.clone()));
    if let Ok(Some(slot)) = slot {
        slot.save(why);
        let _ = std::io::stderr().flush();
        std::process::exit(101);
    }
}

fn processor_s() -> i64 {
    rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime).tv_sec
}

fn watch(slot: Weak<Slot>) {
    while let Some(slot) = slot.upgrade() {
        let began = slot.now().began_s;
        if began.is_some_and(|began| processor_s() - began > ENDLESS_S) {
            slot.save("it does not terminate");
            std::process::exit(101);
        }
        drop(slot);
        std::thread::sleep(Duration::from_secs(1));
    }
}

/// The directory of a target's corpus.
pub fn corpus_dir(target: &Target) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("fuzz/corpus")
        .join(target.name)
}

/// The corpus files in name order, and the target's built-in seeds.
pub fn corpus(target: &Target) -> Vec<Vec<u8>> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(corpus_dir(target))
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect();
    files.sort();
    let kept = files
        .iter()
        .map(|file| std::fs::read(file).unwrap_or_else(|e| panic!("{}: {e}", file.display())));
    let mut inputs: Vec<Vec<u8>> = kept.collect();
    inputs.extend((target.seeds)());
    inputs
}

/// Runs a target on one input.
///
/// # Panics
/// The target panics or exceeds its memory limit.
pub fn check(target: &Target, input: &[u8]) -> (Seen, usize) {
    let mut seen = Seen::default();
    let before = memory::begin();
    (target.run)(input, &mut seen);
    let most = memory::most_above(before);
    assert!(
        most <= target.memory,
        "{most} bytes were held, at most {} are allowed",
        target.memory
    );
    (seen, most)
}

struct Driver {
    target: &'static Target,
    slot: Arc<Slot>,
    features: BTreeSet<u64>,
    inputs: u64,
    most: usize,
}

impl Driver {
    /// Returns whether the input reached new behaviour.
    fn give(&mut self, input: &[u8]) -> Result<bool, Failure> {
        {
            let mut now = self.slot.now();
            now.input.clear();
            now.input.extend_from_slice(input);
            now.began_s = Some(processor_s());
        }
        let checked = catch_unwind(AssertUnwindSafe(|| check(self.target, input)));
        self.slot.now().began_s = None;
        self.inputs += 1;
        match checked {
            Ok((seen, most)) => {
                self.most = self.most.max(most);
                let before = self.features.len();
                self.features.extend(seen.into_features());
                Ok(self.features.len() > before)
            }
            Err(panic) => {
                let text = panic.downcast_ref::<String>().cloned();
                let why = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
                let why = why.unwrap_or_else(|| "a panic".into());
                let file = self.slot.save(&why);
                Err(Failure { why, file })
            }
        }
    }
}

/// Runs a target on its corpus and then on mutations. The same seed gives the same inputs.
///
/// # Errors
/// The first input that failed.
pub fn drive(target: &'static Target, until: Until, seed: u64) -> Result<Report, Failure> {
    let slot = Arc::new(Slot {
        target: target.name,
        seed,
        now: Mutex::default(),
    });
    SLOT.set(Some(slot.clone()));
    let watched = Arc::downgrade(&slot);
    std::thread::spawn(move || watch(watched));
    let mut driver = Driver {
        target,
        slot,
        features: BTreeSet::new(),
        inputs: 0,
        most: 0,
    };
    let mut pool = corpus(target);
    for input in &pool {
        driver.give(input)?;
    }
    let kept = driver.inputs;
    let mut rng = Rng::new(seed);
    let began = Instant::now();
    loop {
        let enough = match until {
            Until::Inputs(inputs) => driver.inputs - kept >= inputs,
            Until::Time(time) => began.elapsed() >= time,
        };
        if enough || pool.is_empty() {
            break;
        }
        let pick = |rng: &mut Rng| rng.below(pool.len() as u64) as usize;
        let base = pick(&mut rng);
        let other = pick(&mut rng);
        let mut input = pool[base].clone();
        mutate(
            &mut rng,
            &mut input,
            &pool[other],
            target.words,
            target.records,
        );
        if driver.give(&input)? && pool.len() < MAX_POOL {
            pool.push(input);
        }
    }
    SLOT.set(None);
    Ok(Report {
        inputs: driver.inputs,
        features: driver.features.len(),
        most: driver.most,
    })
}

/// Runs a target on one file.
///
/// # Errors
/// The failure.
pub fn replay(target: &'static Target, file: &Path) -> Result<Report, Failure> {
    let input = match std::fs::read(file) {
        Ok(input) => input,
        Err(error) => {
            return Err(Failure {
                why: error.to_string(),
                file: file.into(),
            });
        }
    };
    let slot = Arc::new(Slot {
        target: target.name,
        seed: 0,
        now: Mutex::default(),
    });
    SLOT.set(Some(slot.clone()));
    let mut driver = Driver {
        target,
        slot,
        features: BTreeSet::new(),
        inputs: 0,
        most: 0,
    };
    driver.give(&input)?;
    SLOT.set(None);
    Ok(Report {
        inputs: 1,
        features: driver.features.len(),
        most: driver.most,
    })
}
