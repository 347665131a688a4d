//! The four ways to inject and remove a fault.
//!
//! A fault goes through [`Backend::arm`], [`Backend::inject`], [`Backend::mend`] and
//! [`Backend::disarm`]. Arming does the slow preparation and starts the undo timer, so that
//! injecting is quick and never unprotected. Mending and disarming are safe to repeat, and safe
//! after an earlier step failed halfway.

pub mod command;
pub mod dev;
pub mod manual;
mod process;
mod ruleset;
pub mod ssh;

use super::facts::Daemon;
use super::plan::{Method, Victim};
use super::scenario::Fault;
use super::wait::Waiter;
use crate::failure::{Failure, Outcome};

/// A way to break things.
pub enum Backend {
    /// `--dir`.
    Dev(dev::DevCluster),
    /// `--ssh`.
    Ssh(ssh::Ssh),
    /// `--break` and `--mend`.
    Command(command::Commands),
    /// `--manual`.
    Manual(manual::Operator),
}

impl Backend {
    /// What the planner needs to know about it.
    pub fn method(&self) -> Method {
        match self {
            Self::Dev(_) => Method::Dev,
            Self::Ssh(_) => Method::Ssh,
            Self::Command(_) => Method::Command,
            Self::Manual(_) => Method::Manual,
        }
    }

    /// How it injects `fault`, for the report.
    pub fn describe(&self, fault: Fault) -> &'static str {
        match (self, fault) {
            (Self::Dev(_), Fault::Kill) => "SIGKILL",
            (Self::Dev(_), Fault::Freeze) => "SIGSTOP",
            (Self::Dev(_), Fault::Cut | Fault::Deaf) => {
                "the kernel dropped every packet for the running node's sockets (IP_MINTTL)"
            }
            (Self::Dev(_), Fault::Mute | Fault::CutLink | Fault::DropLarge) => {
                "the kernel dropped the replies on the affected connections (IP_MINTTL)"
            }
            (Self::Ssh(_), Fault::Kill) => {
                "SIGKILL through systemd, with automatic restarts suspended"
            }
            (Self::Ssh(_), Fault::Freeze) => "SIGSTOP through systemd",
            (Self::Ssh(_), Fault::Cut) => {
                "nftables dropped the cluster's traffic to and from the host"
            }
            (Self::Ssh(_), Fault::Deaf) => "nftables dropped the cluster's traffic to the host",
            (Self::Ssh(_), Fault::Mute) => "nftables dropped the cluster's traffic from the host",
            (Self::Ssh(_), Fault::CutLink) => {
                "nftables dropped the cluster's traffic between the two hosts"
            }
            (Self::Ssh(_), Fault::DropLarge) => {
                "nftables dropped the cluster's large packets to and from the host"
            }
            (Self::Command(_), _) => "the --break command",
            (Self::Manual(_), _) => "by the operator",
        }
    }

    /// Checks, without changing anything, that `faults` can be injected on every daemon.
    ///
    /// # Errors
    /// Names each daemon or host where they cannot.
    pub async fn check(&self, daemons: &[Daemon], faults: &[Fault]) -> Outcome {
        match self {
            Self::Dev(dev) => dev.check(daemons, faults),
            Self::Ssh(ssh) => ssh.check(daemons, faults).await,
            Self::Command(_) | Self::Manual(_) => Ok(()),
        }
    }

    /// Prepares a fault and starts its undo timer.
    ///
    /// # Errors
    /// When the timer cannot be started.
    pub async fn arm(&mut self, victims: &[Victim], fault: Fault) -> Outcome {
        match self {
            Self::Dev(dev) => dev.arm(victims, fault),
            Self::Ssh(ssh) => ssh.arm(victims, fault).await,
            Self::Command(_) | Self::Manual(_) => Ok(()),
        }
    }

    /// Injects a fault into all victims at once.
    ///
    /// # Errors
    /// When it fails for any of them.
    pub async fn inject(&mut self, victims: &[Victim], fault: Fault, waiter: &Waiter) -> Outcome {
        match self {
            Self::Dev(dev) => dev.inject(victims, fault),
            Self::Ssh(ssh) => ssh.inject(victims, fault).await,
            Self::Command(commands) => commands.inject(victims, fault).await,
            Self::Manual(operator) => operator.inject(victims, fault, waiter).await,
        }
    }

    /// Removes a fault. A failure for one victim does not stop the others from being mended.
    ///
    /// # Errors
    /// When it fails for any of them.
    pub async fn mend(&mut self, victims: &[Victim], fault: Fault, waiter: &Waiter) -> Outcome {
        match self {
            Self::Dev(dev) => dev.mend(victims).await,
            Self::Ssh(ssh) => ssh.mend(victims, fault).await,
            Self::Command(commands) => commands.mend(victims, fault).await,
            Self::Manual(operator) => {
                operator.mend(victims, fault, waiter).await;
                Ok(())
            }
        }
    }

    /// Reverts [`Self::arm`]. Call it only once the fault is removed.
    ///
    /// # Errors
    /// When a host cannot be reached.
    pub async fn disarm(&mut self, victims: &[Victim], fault: Fault) -> Outcome {
        match self {
            Self::Dev(dev) => {
                dev.disarm();
                Ok(())
            }
            Self::Ssh(ssh) => ssh.disarm(victims, fault).await,
            Self::Command(_) | Self::Manual(_) => Ok(()),
        }
    }
}

/// Joins the errors of operations that ran side by side.
fn all_succeeded(results: impl IntoIterator<Item = Outcome>) -> Outcome {
    let errors: Vec<String> = results
        .into_iter()
        .filter_map(Result::err)
        .map(|failure| failure.to_string())
        .collect();
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Failure::new(errors.join("\n  ")))
    }
}
