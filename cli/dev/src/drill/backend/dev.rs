//! `--dir DIR`: signals the processes of a development cluster. Needs no root.

use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use tokio::task::block_in_place;

use super::all_succeeded;
use crate::dev::cut::Cut;
use crate::dev::layout::{Dev, Kind, Part};
use crate::dev::lifecycle;
use crate::dev::process::Identity;
use crate::drill::facts::Daemon;
use crate::drill::plan::{Refusal, Victim};
use crate::drill::scenario::Fault;
use crate::failure::{Failure, Outcome};

/// How long a killed process may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A development cluster. Its directory is locked only during an operation, so `cluster dev` works
/// beside a drill.
pub struct DevCluster {
    dir: PathBuf,
    undo_after: Duration,
    cuts: Vec<Cut>,
    killed: Vec<Identity>,
    watchdogs: Vec<Child>,
}

impl DevCluster {
    /// A cut or freeze ends after `undo_after`, or as soon as this process dies.
    pub fn new(dir: PathBuf, undo_after: Duration) -> Self {
        Self {
            dir,
            undo_after,
            cuts: Vec::new(),
            killed: Vec::new(),
            watchdogs: Vec::new(),
        }
    }

    fn open(&self) -> Outcome<Dev> {
        block_in_place(|| Dev::open(&self.dir))
    }

    pub(super) fn check(&self, daemons: &[Daemon], faults: &[Fault]) -> Outcome {
        let dev = self.open()?;
        let restart = format!(
            "restart the cluster with `cluster dev down` and `up --dir {}`",
            self.dir.display()
        );
        for daemon in daemons {
            let part = dev.part(&daemon.name)?;
            if dev.process(part).is_none() {
                return Err(Failure::new(format!(
                    "{} was not started by `cluster dev`, or is down",
                    part.name
                ))
                .next(restart));
            }
            if part.kind == Kind::Node
                && faults.iter().any(|fault| fault.drops_packets())
                && let Err(error) = Cut::probe(&dev.home(part))
            {
                return Err(
                    Failure::new(format!("{} cannot be cut off: {error}", part.name)).next(restart),
                );
            }
        }
        Ok(())
    }

    /// A cut needs no watchdog: the node itself enforces the limit.
    pub(super) fn arm(&mut self, victims: &[Victim], fault: Fault) -> Outcome {
        if fault == Fault::Freeze {
            let dev = self.open()?;
            for victim in victims {
                let pid_file = dev.pid_file(dev.part(&victim.daemon.name)?);
                let watchdog = block_in_place(|| start_watchdog(&pid_file, self.undo_after))
                    .map_err(|error| {
                        Failure::new(format!("cannot start the undo timer: {error}"))
                    })?;
                self.watchdogs.push(watchdog);
            }
        }
        Ok(())
    }

    pub(super) fn inject(&mut self, victims: &[Victim], fault: Fault) -> Outcome {
        let dev = self.open()?;
        for victim in victims {
            let part = dev.part(&victim.daemon.name)?;
            let process = dev
                .process(part)
                .ok_or_else(|| Failure::new(format!("{} is already down", part.name)))?;
            match fault {
                Fault::Kill => {
                    process.signal(Signal::KILL)?;
                    self.killed.push(process);
                }
                Fault::Freeze => _ = process.signal(Signal::STOP)?,
                Fault::DropLarge => return Err(Failure::new(Refusal::NoPacketFilter.to_string())),
                Fault::Mute | Fault::CutLink => {
                    let is_peer = |other: &&Part| match &victim.peer {
                        Some(peer) => other.name == peer.name,
                        None => other.name != part.name && dev.process(other).is_some(),
                    };
                    let peers: Vec<&Part> = dev.parts().iter().filter(is_peer).collect();
                    self.cut_links(&dev, part, &peers)?;
                    for peer in peers {
                        self.cut_links(&dev, peer, &[part])?;
                    }
                }
                Fault::Cut | Fault::Deaf => {
                    let cut = block_in_place(|| Cut::begin(&dev.home(part), self.undo_after));
                    self.cuts.push(cut.map_err(|error| {
                        Failure::new(format!("cannot cut {} off: {error}", part.name))
                    })?);
                }
            }
        }
        Ok(())
    }

    fn cut_links(&mut self, dev: &Dev, from: &Part, to: &[&Part]) -> Outcome {
        let addrs: Vec<_> = to
            .iter()
            .flat_map(|part| [Some(part.control), part.data])
            .flatten()
            .collect();
        let cut = block_in_place(|| Cut::begin_towards(&dev.home(from), &addrs, self.undo_after));
        self.cuts.push(cut.map_err(|error| {
            Failure::new(format!("cannot cut the links of {}: {error}", from.name))
        })?);
        Ok(())
    }

    pub(super) async fn mend(&mut self, victims: &[Victim]) -> Outcome {
        self.cuts.clear();
        // A process that is still exiting would be mistaken for a running one.
        for process in self.killed.drain(..) {
            block_in_place(|| process.wait_down(EXIT_TIMEOUT));
        }
        let dev = self.open()?;
        let mends = victims.iter().map(async |victim| {
            let part = dev.part(&victim.daemon.name)?;
            match dev.process(part) {
                Some(process) => process.signal(Signal::CONT).map(drop),
                None => lifecycle::start(&dev, part).await,
            }
        });
        let results = futures::future::join_all(mends).await;
        all_succeeded(results)
    }

    pub(super) fn disarm(&mut self) {
        for mut watchdog in self.watchdogs.drain(..) {
            let _ = watchdog.kill();
            let _ = watchdog.wait();
        }
    }
}

/// Starts [`watchdog`] in a process of its own, and waits until it is armed.
fn start_watchdog(pid_file: &Path, limit: Duration) -> std::io::Result<Child> {
    let mut child = Command::new(std::env::current_exe()?)
        .args([
            "drill",
            "--undo-after",
            &limit.as_secs().to_string(),
            "--watchdog",
        ])
        .arg(pid_file)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()?;
    child
        .stdout
        .take()
        .expect("it is piped")
        .read_exact(&mut [0])?;
    Ok(child)
}

/// Resumes the process in `pid_file` after `limit`, or when standard input closes because the drill
/// died.
///
/// # Errors
/// When the pid file cannot be read, or the process cannot be signalled.
pub async fn watchdog(pid_file: &Path, limit: Duration) -> Outcome {
    let process = Identity::load(pid_file)
        .ok_or_else(|| Failure::path(pid_file, "cannot read", "not a pid file"))?;
    let _ = writeln!(std::io::stdout(), "armed");
    let drill_died = tokio::task::spawn_blocking(|| std::io::stdin().read(&mut [0]));
    let _ = tokio::time::timeout(limit, drill_died).await;
    process.signal(Signal::CONT).map(drop)
}
