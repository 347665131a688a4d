//! The benchmark program. `tests/bench/run` builds and starts it; see `tests::bench`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use tests::bench::results::{About, record};
use tests::bench::{Options, run};

const USAGE: &str = "usage: tests/bench/run [--quick] [--only PART,PART..] [--rounds N] [--seconds S] [--kills N] \
                     [--program CLUSTER_PROGRAM] [--also NAME=CLUSTER_PROGRAM] [--disk DIR] [--no-record]
parts on a disk, which are the default: disk, rest, stalls, resync, large
parts on tmpfs: compare, awkward, slow, yield, scale, threads, dirty";

/// The `statfs` type of tmpfs.
const TMPFS: u64 = 0x0102_1994;

/// A run that loses more of its CPU time to the hypervisor is too noisy to record.
const MAX_STOLEN_PERCENT: u64 = 4;

struct Args {
    options: Options,
    record: Option<PathBuf>,
}

fn parse() -> Result<Args, String> {
    let mut words: Vec<String> = std::env::args().skip(1).collect();
    let quick = words.iter().any(|word| word == "--quick");
    words.retain(|word| word != "--quick");
    let beside = std::env::current_exe().map_err(|error| error.to_string())?;
    let beside = |name: &str| beside.with_file_name(name);
    let mut options = Options {
        program: beside("cluster"),
        fanout: beside("fanout"),
        also: Vec::new(),
        only: Vec::new(),
        quick,
        rounds: if quick { 1 } else { 3 },
        time: Duration::from_millis(if quick { 1000 } else { 2000 }),
        kills: if quick { 1 } else { 3 },
        hangs: if quick { 1 } else { 2 },
        region: if quick { 512 << 20 } else { 1 << 30 },
        large: if quick { 4 << 30 } else { 12 << 30 },
        missed: if quick { 64 << 20 } else { 256 << 20 },
        rest: Duration::from_secs(10),
        memory: "/dev/shm".into(),
        disk: std::env::temp_dir(),
    };
    // Quick runs are too noisy to record.
    let mut to = (!quick).then(|| PathBuf::from("docs/performance.md"));
    let mut words = words.into_iter();
    while let Some(word) = words.next() {
        if word == "--no-record" {
            to = None;
            continue;
        }
        let value = words
            .next()
            .ok_or_else(|| format!("{word} needs a value\n{USAGE}"))?;
        let number = || {
            value
                .parse::<f64>()
                .map_err(|error| format!("{word} {value}: {error}"))
        };
        match word.as_str() {
            "--only" => {
                // `disk` has replaced the part `durable`.
                for part in value
                    .split(',')
                    .map(|part| if part == "durable" { "disk" } else { part })
                {
                    if !run::PARTS.contains(&part) {
                        return Err(format!("no part {part}\n{USAGE}"));
                    }
                    options.only.push(part.to_owned());
                }
                to = None;
            }
            "--rounds" => options.rounds = number()?.clamp(1.0, 100.0) as usize,
            "--seconds" => {
                options.time = Duration::from_secs(number()?.clamp(1.0, 600.0).round() as u64)
            }
            "--kills" => options.kills = number()?.clamp(0.0, 1000.0) as usize,
            "--disk" => options.disk = value.into(),
            "--program" => options.program = value.into(),
            "--also" => match value.split_once('=') {
                Some((name, program)) => options.also.push((name.to_owned(), program.into())),
                None => return Err(format!("--also {value}: write NAME=FILE\n{USAGE}")),
            },
            _ => return Err(format!("unknown option {word}\n{USAGE}")),
        }
    }
    Ok(Args {
        options,
        record: to,
    })
}

fn main() -> ExitCode {
    let args = match parse() {
        Ok(args) => args,
        Err(usage) => {
            eprintln!("{usage}");
            return ExitCode::from(2);
        }
    };
    let options = &args.options;
    if rustix::fs::statfs(&options.disk).is_ok_and(|fs| u64::try_from(fs.f_type) == Ok(TMPFS)) {
        eprintln!(
            "bench: {} is on tmpfs; give --disk a directory on a disk",
            options.disk.display()
        );
        return ExitCode::from(2);
    }
    let parameters = format!(
        "Three replicas, five mirrors, TLS between all daemons, one iSCSI session; Ceph runs behind tgtd; \
         {} rounds of {} s on {} MiB.",
        options.rounds,
        options.time.as_secs_f64(),
        options.region >> 20,
    );
    let mut about = About::look(parameters);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("threads start");
    let outcome = runtime.block_on(async {
        let mut term = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
        // Dropping the future stops the processes that it started.
        tokio::select! {
            outcome = run::run(options) => outcome,
            _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted; all started processes were stopped")),
            _ = term.recv() => Err(anyhow::anyhow!("terminated; all started processes were stopped")),
        }
    });
    runtime.shutdown_background();
    about.after();
    let results = match outcome {
        Ok(results) => results,
        Err(error) => {
            eprintln!("bench: {error:#}");
            return ExitCode::FAILURE;
        }
    };
    println!("{}, {}\n{}\n", about.date, about.commit, about.parameters);
    println!("{}", results.text());
    let before = &about.machine.load_average;
    let after = &about.load_average_after;
    println!(
        "\nload average before {before}, after {after}; {} % of the time stolen",
        about.stolen_percent
    );
    if let Some(path) = &args.record {
        if about.stolen_percent > MAX_STOLEN_PERCENT {
            eprintln!(
                "bench: {} is unchanged, because the hypervisor took more than {MAX_STOLEN_PERCENT} % of the CPU time; \
                 repeat the run when its host is less busy",
                path.display()
            );
            return ExitCode::FAILURE;
        }
        if let Err(error) = record(path, &results.markdown(&about)) {
            eprintln!("bench: cannot write {}: {error}", path.display());
            return ExitCode::FAILURE;
        }
        println!("recorded in {}", path.display());
    }
    ExitCode::SUCCESS
}
