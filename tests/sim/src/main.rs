//! Runs the simulator: `sim --seeds N [--from S] [--ops K]`, or one seed with
//! `--replay S [--trace]`. When built with the `mutants` feature, `--mutants` checks that the
//! planted faults are detected.

use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Instant;

use sim::{Counters, Coverage, Feature, Outcome, Setup, run_seed};

const USAGE: &str = "usage: sim [--seeds N] [--from SEED] [--ops K] [--threads T] [--with FEATURE]... \
                     [--fixed] [--layout-7] [--partitions] [--coverage] [--replay SEED [--trace]] [--mutants | --mutant NAME [--replay SEED [--healthy]]]";
/// A run reports its progress after this many seeds.
const PROGRESS_SEEDS: u64 = 100;
#[cfg(not(feature = "mutants"))]
const NO_MUTANTS: &str = "no faults are planted in this program; build and run one that has them:\n  \
                          cargo run --release -p sim --features mutants -- --mutants";

struct Args {
    seeds: u64,
    from: Option<u64>,
    ops: u64,
    threads: usize,
    replay: Option<u64>,
    trace: bool,
    /// Every seed has these features.
    required: Vec<Feature>,
    /// The seeds draw only what the tests' fixed seeds draw.
    fixed: bool,
    /// Every seed injects only partial partitions.
    partitions: bool,
    /// List every pair of features and faults with its number of runs.
    coverage: bool,
    mutants: bool,
    /// Plant only this fault.
    mutant: Option<String>,
    /// Run the fault's seed without the fault.
    healthy: bool,
}

fn parse() -> Result<Args, String> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut seeds = None;
    let mut ops = None;
    let replay = None;
    let mutant = None;
    let mut args = Args {
        seeds: 0,
        from: None,
        ops: 0,
        threads,
        replay,
        trace: false,
        required: Vec::new(),
        fixed: false,
        partitions: false,
        coverage: false,
        mutants: false,
        mutant,
        healthy: false,
    };
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        if word == "--mutant" {
            args.mutant = Some(words.next().ok_or_else(|| format!("{word} needs a name"))?);
            args.mutants = true;
            continue;
        }
        if word == "--partitions" {
            args.partitions = true;
            continue;
        }
        if word == "--with" {
            args.required.push(Feature::named(
                &words
                    .next()
                    .ok_or_else(|| format!("{word} needs a feature"))?,
            )?);
            continue;
        }
        let mut number = || {
            let text = words
                .next()
                .ok_or_else(|| format!("{word} needs a number"))?;
            text.parse().map_err(|e| format!("{word} {text}: {e}"))
        };
        match word.as_str() {
            "--seeds" => seeds = Some(number()?),
            "--from" => args.from = Some(number()?),
            "--ops" => ops = Some(number()?),
            "--threads" => args.threads = (number()? as usize).max(1),
            "--replay" => args.replay = Some(number()?),
            "--fixed" => args.fixed = true,
            "--layout-7" => args.required.push(Feature::Layout7),
            "--coverage" => args.coverage = true,
            "--trace" => args.trace = true,
            "--mutants" => args.mutants = true,
            "--healthy" => args.healthy = true,
            _ => return Err(format!("unknown flag {word}\n{USAGE}")),
        }
    }
    args.seeds = seeds.unwrap_or(if args.mutants { 1000 } else { 100 });
    args.ops = ops.unwrap_or(if args.mutants { 1000 } else { 5000 });
    Ok(args)
}

#[cfg(not(feature = "mutants"))]
fn search_for_mutants(_: &Args) -> ExitCode {
    eprintln!("{NO_MUTANTS}");
    ExitCode::from(2)
}

/// Plants each fault in turn, and runs seeds until it is caught.
#[cfg(feature = "mutants")]
fn search_for_mutants(args: &Args) -> ExitCode {
    use proto::mutant::Mutant;
    use sim::Checker;
    use sim::mutants::{Plan, first_seed, hunt, plan, run_healthy, run_planted, setup_for};
    use std::collections::BTreeSet;

    let named = |m: &&Mutant| {
        args.mutant
            .as_ref()
            .is_none_or(|name| format!("{m:?}").eq_ignore_ascii_case(name))
    };
    let chosen: Vec<Mutant> = Mutant::ALL.iter().filter(named).copied().collect();
    if chosen.is_empty() {
        for m in Mutant::ALL.iter() {
            eprintln!("{:22} {:4} {}", format!("{m:?}"), m.rule(), m.about());
        }
        return ExitCode::from(2);
    }
    if let (Some(seed), [mutant]) = (args.replay, &chosen[..]) {
        let setup = Setup {
            trace: args.trace,
            ..setup_for(*mutant, seed, args.ops)
        };
        let ran = if args.healthy {
            run_healthy(*mutant, setup)
        } else {
            run_planted(*mutant, setup)
        };
        return match ran {
            Ok(()) => ExitCode::SUCCESS,
            Err(failure) => {
                println!("{failure}");
                ExitCode::FAILURE
            }
        };
    }
    let began = Instant::now();
    println!(
        "{:22} {:4} {:>5}  {:16} {:44} found before, by others",
        "mutant", "rule", "seed", "caught by", "faults added"
    );
    let mut failed = Vec::new();
    let mut used = BTreeSet::new();
    for &mutant in &chosen {
        let hunt = hunt(
            mutant,
            args.from.unwrap_or_else(|| first_seed(mutant)),
            args.seeds,
            args.ops,
            args.threads,
        );
        let Plan {
            wants,
            only,
            often,
            story,
            ..
        } = plan(mutant);
        let mut wants: Vec<&str> = wants.iter().map(|fault| fault.name()).collect();
        let more = [
            only.then_some("nothing else"),
            often.then_some("often"),
            story.map(|_| "scripted"),
        ];
        wants.extend(more.iter().flatten());
        let others: Vec<String> = hunt
            .others
            .iter()
            .map(|(by, n)| format!("{by:?} {n}"))
            .collect();
        let (seed, by) = match hunt.caught {
            Some((seed, by)) => (seed.to_string(), format!("{by:?}")),
            None => ("-".to_owned(), "NOT CAUGHT".to_owned()),
        };
        used.extend(
            hunt.others
                .keys()
                .copied()
                .chain(hunt.caught.map(|(_, by)| by)),
        );
        if !hunt.is_success() {
            failed.push(mutant);
        }
        let unsound = match &hunt.unsound[..] {
            [] => String::new(),
            seeds => format!("; FAILED without the planted fault: {seeds:?}"),
        };
        let name = format!("{mutant:?}");
        let rule = mutant.rule();
        println!(
            "{name:22} {rule:4} {seed:>5}  {by:16} {:44} {}{unsound}",
            wants.join(", "),
            others.join(", ")
        );
    }
    let took = began.elapsed().as_secs_f64();
    println!(
        "{} mutants of {} requests a seed, in {took:.0} s; failed: {failed:?}",
        chosen.len(),
        args.ops
    );
    if args.mutant.is_none() {
        let unused: Vec<&Checker> = Checker::ALL.iter().filter(|c| !used.contains(c)).collect();
        println!("checkers that found none: {unused:?}");
    }
    if failed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// The outcome of one seed.
enum Ran {
    Well(Box<Outcome>),
    Failed(String),
}

/// Runs the seeds in parallel, one per thread, and reports each as it finishes.
fn run_all(args: &Args, seeds: Range<u64>, mut tell: impl FnMut(u64, Ran)) {
    let next = AtomicU64::new(seeds.start);
    let (sender, receiver) = mpsc::channel();
    std::thread::scope(|scope| {
        for _ in 0..args.threads {
            let sender = sender.clone();
            let next = &next;
            let seeds = seeds.clone();
            scope.spawn(move || {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    let mut setup = if args.partitions {
                        Setup::three_hosts(seed).with_drawn_guest()
                    } else if args.fixed {
                        Setup::with_features(seed, args.ops, &args.required)
                    } else {
                        Setup::drawn(seed, args.ops, &args.required)
                            .with_drawn_network(args.required.is_empty())
                            .with_drawn_guest()
                    };
                    setup.trace = args.trace;
                    if seeds.end - seeds.start == 1 {
                        println!("{setup:?}");
                    }
                    let ran = match run_seed(setup) {
                        Ok(outcome) => Ran::Well(Box::new(outcome)),
                        Err(failure) => Ran::Failed(failure.to_string()),
                    };
                    if sender.send((seed, ran)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        for (seed, ran) in receiver {
            tell(seed, ran);
        }
    });
}

/// Prints the pairs of features and faults that occurred. Returns false if a long run has missed a
/// possible pair.
fn report_coverage(args: &Args, coverage: &Coverage, seeds: u64) -> bool {
    const RAREST: usize = 5;
    let pairs = coverage.pairs();
    let missing = coverage.missing().len();
    // A required feature may exclude another, and `--fixed` omits some.
    let is_complete =
        missing == 0 || seeds < Coverage::LONG_RUN || !args.required.is_empty() || args.fixed;
    let listed = if args.coverage {
        pairs.len()
    } else if is_complete {
        RAREST
    } else {
        missing
    };
    println!(
        "{} of {} possible pairs of features and faults occurred, rarest first:",
        pairs.len() - missing,
        pairs.len()
    );
    for ((a, b), runs) in pairs.iter().take(listed) {
        println!("{runs:>7} seeds  {a} + {b}");
    }
    if !is_complete {
        println!(
            "FAILED: a run of {} seeds or more must meet every possible pair",
            Coverage::LONG_RUN
        );
    }
    is_complete
}

fn main() -> ExitCode {
    let args = match parse() {
        Ok(args) => args,
        Err(why) => {
            eprintln!("{why}");
            return ExitCode::from(2);
        }
    };
    // A panic is reported in its seed's line.
    std::panic::set_hook(Box::new(|_| ()));
    if args.mutants {
        return search_for_mutants(&args);
    }
    let from = args.from.unwrap_or(1);
    let seeds = args
        .replay
        .map_or(from..from + args.seeds, |seed| seed..seed + 1);
    let count = seeds.end - seeds.start;
    let began = Instant::now();
    let mut failed = Vec::new();
    let mut seconds = 0;
    let mut total = Counters::default();
    let mut coverage = Coverage::default();
    let mut finished = 0;
    run_all(&args, seeds, |seed, ran| {
        match ran {
            Ran::Well(outcome) => {
                seconds += outcome.seconds;
                total.add(&outcome.counters);
                coverage.add(&outcome.occurred);
                if count == 1 {
                    println!(
                        "seed {seed}: digest {:016x}, {} s",
                        outcome.digest, outcome.seconds
                    );
                }
            }
            Ran::Failed(failure) => {
                println!("{failure}\n");
                failed.push(seed);
            }
        }
        finished += 1;
        if finished % PROGRESS_SEEDS == 0 && finished < count {
            let took = began.elapsed().as_secs();
            eprintln!(
                "{finished} of {count} seeds in {took} s; {} failed",
                failed.len()
            );
        }
    });
    failed.sort_unstable();
    let took = began.elapsed().as_secs_f64();
    let hours = seconds as f64 / 3600.0;
    println!("{total:#?}");
    let is_covered = count == 1 || report_coverage(&args, &coverage, count);
    println!(
        "{count} seeds of {} requests in {took:.1} s on {} threads ({:.0} a minute): {hours:.1} h simulated, \
         {:.2} h a second; {} failed {failed:?}",
        args.ops,
        args.threads,
        count as f64 * 60.0 / took,
        hours / took,
        failed.len()
    );
    if failed.is_empty() && is_covered {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
