//! `cluster dev`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::daemon::StopSignals;
use crate::dev::layout::{Dev, Kind, Part};
use crate::dev::lifecycle::{Up, down, kill, start, up};
use crate::dev::process::{Identity, State};
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::{render, size};

/// `cluster dev`.
#[derive(Debug, Args)]
pub struct DevArgs {
    #[command(subcommand)]
    command: DevCommand,
}

#[derive(Debug, Subcommand)]
enum DevCommand {
    /// Start a cluster of separate processes on loopback, on files or LVM; or start the one in DIR
    /// again
    Up(Up),
    /// Stop the cluster cleanly: gateways first, then nodes and witnesses
    Down(Dir),
    /// Send a signal to one process
    Kill {
        /// node-1, witness-1, gateway-1, ...
        name: String,
        /// The signal to send
        #[arg(long, value_enum, default_value = "KILL", ignore_case = true)]
        signal: SignalName,
        #[command(flatten)]
        dir: Dir,
    },
    /// Start one process that is down
    Start {
        /// node-1, witness-1, gateway-1, ...
        name: String,
        #[command(flatten)]
        dir: Dir,
    },
    /// Show the processes
    Ps {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        dir: Dir,
    },
}

#[derive(Debug, Args)]
struct Dir {
    /// The cluster's directory
    #[arg(long)]
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
#[value(rename_all = "UPPER")]
enum SignalName {
    Kill,
    Term,
    Int,
    Stop,
    Cont,
}

impl SignalName {
    fn signal(self) -> Signal {
        match self {
            Self::Kill => Signal::KILL,
            Self::Term => Signal::TERM,
            Self::Int => Signal::INT,
            Self::Stop => Signal::STOP,
            Self::Cont => Signal::CONT,
        }
    }
}

/// `cluster dev`.
///
/// # Errors
/// If the subcommand fails.
pub async fn run(args: DevArgs) -> Outcome {
    match args.command {
        DevCommand::Up(args) => {
            let mut stop = StopSignals::catch()?;
            let dev = tokio::select! {
                dev = up(&args) => dev?,
                signal = stop.next() => {
                    let interrupted = Failure::new(format!("interrupted by {signal}; the processes were stopped"));
                    return Err(interrupted.of_kind(ErrorKind::Interrupted));
                }
            };
            for part in dev.of(Kind::Gateway) {
                let portal = part.data.expect("a gateway has a portal");
                render::aside(format!("{} serves initiators at {portal}", part.name));
            }
            for (name, addr) in dev
                .parts()
                .iter()
                .filter_map(|part| Some((&part.name, part.metrics?)))
            {
                render::aside(format!("{name} serves metrics at http://{addr}/metrics"));
            }
            render::line(format!(
                "export MD99_CONFIG={}",
                shell_word(&dev.config_path().display().to_string())
            ));
            print_result(&dev);
            Ok(())
        }
        DevCommand::Down(args) => {
            let dev = Dev::open(&args.dir)?;
            let stop = move || down(&dev).map(|report| (dev, report));
            let (dev, report) = tokio::task::spawn_blocking(stop)
                .await
                .expect("down does not panic")?;
            report.iter().for_each(render::aside);
            print_result(&dev);
            Ok(())
        }
        DevCommand::Kill { name, signal, dir } => {
            let dev = Dev::open(&dir.dir)?;
            kill(&dev, dev.part(&name)?, signal.signal())?;
            print_result(&dev);
            Ok(())
        }
        DevCommand::Start { name, dir } => {
            let dev = Dev::open(&dir.dir)?;
            start(&dev, dev.part(&name)?).await?;
            print_result(&dev);
            Ok(())
        }
        DevCommand::Ps { json, dir } => {
            ps(&Dev::open(&dir.dir)?, json);
            Ok(())
        }
    }
}

/// Quotes a word for a POSIX shell. Output escapes invisible characters, so `printf` produces
/// those.
fn shell_word(text: &str) -> String {
    if text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/._-+,:@%".contains(c))
    {
        return text.to_owned();
    }
    let quote = |c: char| match c.to_string() {
        _ if c == '\'' => r"'\''".to_owned(),
        plain if proto_base::text::escape_invisible(&plain) == plain => plain,
        invisible => {
            let octal: String = invisible
                .bytes()
                .map(|byte| format!("\\{byte:03o}"))
                .collect();
            format!(r#"'"$(printf '{octal}')"'"#)
        }
    };
    format!("'{}'", text.chars().map(quote).collect::<String>())
}

/// A part's process, unless it is down, and its state.
fn observe(dev: &Dev, part: &Part) -> (Option<Identity>, State) {
    let process = dev.process(part);
    let state = process.as_ref().map_or(State::Down, Identity::state);
    if state == State::Down {
        (None, state)
    } else {
        (process, state)
    }
}

fn processes_json(dev: &Dev) -> Value {
    let describe = |part: &Part| {
        let (process, state) = observe(dev, part);
        json!({
            "name": part.name,
            "role": part.kind,
            "state": state,
            "pid": process.as_ref().map(|process| process.pid),
            "resident_bytes": process.as_ref().map(|process| process.resident_bytes()),
            "control": part.control,
            "data": if part.kind == Kind::Node { part.data } else { None },
            "portal": if part.kind == Kind::Gateway { part.data } else { None },
            "nvme_portal": part.nvme_portal(),
            "metrics": part.metrics,
            "config": dev.config_file(part).to_string_lossy(),
            "log": dev.log_file(part).to_string_lossy(),
        })
    };
    dev.parts().iter().map(describe).collect()
}

/// The `--json` result of the commands that change something.
fn print_result(dev: &Dev) {
    render::result(
        &json!({ "config": dev.config_path().to_string_lossy(), "processes": processes_json(dev) }),
    );
}

fn ps(dev: &Dev, json: bool) {
    if json {
        return render::json(&processes_json(dev));
    }
    let rows = dev.parts().iter().map(|part| {
        let (process, state) = observe(dev, part);
        [
            part.name.clone(),
            part.kind.word().into(),
            state.to_string(),
            process
                .as_ref()
                .map_or("-".into(), |process| process.pid.to_string()),
            process
                .as_ref()
                .map_or("-".into(), |process| size::show(process.resident_bytes())),
            part.control.to_string(),
            part.data.map_or("-".into(), |addr| addr.to_string()),
            dev.log_file(part).display().to_string(),
        ]
    });
    render::line(render::table(
        [
            "NAME",
            "ROLE",
            "STATE",
            "PID",
            "RESIDENT",
            "CONTROL",
            "DATA/PORTAL",
            "LOG",
        ],
        rows,
    ));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_shell_quoted_only_when_necessary() {
        assert_eq!(shell_word("/tmp/d-1/cluster.toml"), "/tmp/d-1/cluster.toml");
        assert_eq!(shell_word("/tmp/a b/it's"), r"'/tmp/a b/it'\''s'");
        assert_eq!(
            shell_word("/a\u{200c}b"),
            r#"'/a'"$(printf '\342\200\214')"'b'"#
        );
    }
}
