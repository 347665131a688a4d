//! `--break CMD --mend CMD`: the operator's own shell commands, such as a cloud CLI or `ipmitool`.

use std::time::Duration;

use futures::future::join_all;
use proto_cluster::cluster::address_host;
use tokio::process::Command;

use super::{all_succeeded, process};
use crate::drill::plan::Victim;
use crate::drill::scenario::Fault;
use crate::failure::Outcome;

/// A pair of commands. Each runs once per victim, which it learns from the environment.
pub struct Commands {
    /// Injects the fault.
    pub break_command: String,
    /// Removes the fault.
    pub mend_command: String,
    /// How long one run may take.
    pub timeout: Duration,
}

impl Commands {
    pub(super) async fn inject(&self, victims: &[Victim], fault: Fault) -> Outcome {
        self.run("--break", &self.break_command, victims, fault)
            .await
    }

    pub(super) async fn mend(&self, victims: &[Victim], fault: Fault) -> Outcome {
        self.run("--mend", &self.mend_command, victims, fault).await
    }

    async fn run(&self, flag: &str, script: &str, victims: &[Victim], fault: Fault) -> Outcome {
        let runs = victims.iter().map(async |Victim { daemon, peer, .. }| {
            let mut command = Command::new("sh");
            command.arg("-c").arg(script).envs([
                ("MD99_DRILL_NAME", daemon.name.as_str()),
                ("MD99_DRILL_HOST", &daemon.host),
                ("MD99_DRILL_ROLE", daemon.kind.word()),
                ("MD99_DRILL_FAULT", fault.word()),
            ]);
            if let Some(peer) = peer {
                command.env("MD99_DRILL_PEER", address_host(&peer.control_addr));
            }
            let ran = process::run(command, self.timeout).await;
            ran.map_err(|failure| {
                failure.while_doing(&format!("the {flag} command failed for {}", daemon.name))
            })
        });
        all_succeeded(join_all(runs).await)
    }
}
