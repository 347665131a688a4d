//! Power cuts on real kernels. Three storage nodes run in virtual machines; the witnesses, the
//! gateway and a verifying load run on the host. A cut kills qemu, so the node loses its process
//! and its page cache, and its peers get no notice. The machine then boots again, and every byte is
//! checked against what the load had acknowledged.
//!
//! Writes that the guest's kernel issued but did not flush survive in the host's page cache; only
//! the simulator models a disk that loses its own cache. What survives therefore depends on the
//! guest's writeback, so half of all boots disable background writeback.
//!
//! [`machine`] has the virtual machines and their network, [`setup`] the cluster, and [`cuts`] the
//! faults and checks. [`damage`] corrupts flushed blocks before each cut. [`scatter`] drives the
//! write log into the states that [`log_state`] finds on the disks.

mod cuts;
mod damage;
mod log_state;
mod machine;
mod scatter;
mod setup;

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};

const USAGE: &str = "\
Cuts the power of storage nodes under a load that checks every byte.

usage: tests/vm/power-cuts [--binary F] [--cuts N] [--seed S] [--mode M] [--pools P] [--cpus N] [--dir DIR]

  --binary F the program to test; must be the first option [default: the suite's build]
  --cuts N   number of cuts, not counting repeated cuts of machines that are still recovering [default: 10]
  --seed S   repeat the random choices of an earlier run; the timing still varies
  --mode M   one: cut one node while the others serve; no acknowledged write may be lost
             two: cut two nodes at once; no acknowledged write may be lost
             all: cut all nodes and sometimes the gateway; no flushed write may be lost
             mixed: one of each in every three cuts [default]
  --pools P  files: each node has two directory pools [default]
             lvm: each node has a thick and a thin LVM pool; needs what tests/vm/image needs
  --cpus N   CPUs of each node [default: 2]
  --dir DIR  keep disks and logs in DIR, even after success [default: a temporary directory]

Needs root (a network namespace, a bridge, and /dev/net/tun), qemu-system-x86_64, and what tests/vm/guest needs.";

/// Marks the re-executed process, which runs inside the namespaces.
const INSIDE: &str = "--inside";

/// The command-line options.
pub struct Args {
    cuts: usize,
    seed: u64,
    mode: cuts::Mode,
    pools: machine::Pools,
    cpus: u8,
    dir: Option<std::path::PathBuf>,
}

fn parse(words: &[String]) -> Result<Args> {
    let seed = uuid::Uuid::new_v4().as_u64_pair().0;
    let mut args = Args {
        cuts: 10,
        seed,
        mode: cuts::Mode::Mixed,
        pools: machine::Pools::Files,
        cpus: 2,
        dir: None,
    };
    let mut words = words.iter();
    while let Some(word) = words.next() {
        if word == INSIDE {
            continue;
        }
        let value = words
            .next()
            .with_context(|| format!("{word}: unknown option, or its value is missing"))?;
        match word.as_str() {
            "--cuts" => args.cuts = value.parse().with_context(|| format!("{word} {value}"))?,
            "--seed" => args.seed = value.parse().with_context(|| format!("{word} {value}"))?,
            "--mode" => {
                args.mode = cuts::Mode::parse(value).with_context(|| format!("{word} {value}"))?
            }
            "--pools" => {
                args.pools =
                    machine::Pools::parse(value).with_context(|| format!("{word} {value}"))?
            }
            "--cpus" => args.cpus = value.parse().with_context(|| format!("{word} {value}"))?,
            "--dir" => args.dir = Some(value.into()),
            _ => bail!("unknown option {word}"),
        }
    }
    Ok(args)
}

/// Re-executes this program in new network and PID namespaces, so that its children end with it.
fn in_namespaces(words: &[String]) -> Result<ExitCode> {
    let mut unshare = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        // This works if the system allows unprivileged user namespaces and access to /dev/net/tun.
        unshare.args(["--user", "--map-root-user"]);
    }
    unshare.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    let error = unshare
        .arg(std::env::current_exe()?)
        .arg(INSIDE)
        .args(words)
        .exec();
    Err(error).context("cannot run unshare (util-linux)")
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    if words.iter().any(|word| word == "--help" || word == "-h") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    let args = match parse(&words) {
        Ok(args) => args,
        Err(error) => {
            eprintln!("{error:#}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    let outcome = if words.first().is_some_and(|word| word == INSIDE) {
        run(&args)
    } else {
        in_namespaces(&words)
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(args: &Args) -> Result<ExitCode> {
    let temporary = match &args.dir {
        Some(dir) => {
            std::fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
            None
        }
        None => Some(
            tempfile::Builder::new()
                .prefix("md99-power-cuts-")
                .tempdir()?,
        ),
    };
    let dir = temporary
        .as_ref()
        .map_or_else(|| args.dir.as_deref().expect("given"), |dir| dir.path())
        .to_owned();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(3)
        .enable_all()
        .build()?;
    let outcome = runtime.block_on(async {
        let mut term = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
        // PID 1 of a namespace ignores signals that it does not handle.
        tokio::select! {
            outcome = cuts::run(&dir, args) => outcome,
            _ = tokio::signal::ctrl_c() => bail!("interrupted"),
            _ = term.recv() => bail!("interrupted"),
        }
    });
    // Remaining tasks and children end with this process and its namespace.
    runtime.shutdown_background();
    match outcome {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(error) => {
            println!("\nverdict: FAILED: {error:#}");
            println!(
                "everything is kept in {}; repeat with --seed {}",
                dir.display(),
                args.seed
            );
            if let Some(temporary) = temporary {
                let _ = temporary.keep();
            }
            print_log_tails(&dir);
            Ok(ExitCode::FAILURE)
        }
    }
}

/// Prints the end of every log.
fn print_log_tails(dir: &Path) {
    const LINES: usize = 25;
    for name in setup::LOGS {
        let text = std::fs::read(dir.join(name)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        println!(
            "--- {name}\n{}",
            lines[lines.len().saturating_sub(LINES)..].join("\n")
        );
    }
}
