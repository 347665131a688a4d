//! Runs a system program with a time limit.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use crate::failure::{Failure, Outcome};
use crate::root::Root;

/// Longer than any timeout of the programs themselves. A program that exceeds it is killed.
const TIMEOUT: Duration = Duration::from_secs(120);

/// An installed program.
pub struct Tool {
    path: PathBuf,
    /// The program and the arguments that precede `path`, to run it in other namespaces.
    nsenter: Option<Nsenter>,
}

struct Nsenter {
    program: PathBuf,
    /// The argument `--target=PID`.
    target: String,
}

impl Tool {
    /// Searches `PATH`, then the sbin directories, which `su` leaves out of it.
    pub fn find(name: &str) -> Option<Self> {
        Self::find_in(Root::Own, name)
    }

    /// The program as `root` has it installed. It runs in the namespaces of `root`.
    pub fn find_in(root: Root, name: &str) -> Option<Self> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let dirs = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
        let mut files = dirs
            .filter(|dir| dir.is_absolute())
            .map(|dir| dir.join(name));
        let Root::Of(pid) = root else {
            return files.find(|file| file.is_file()).map(|path| Self {
                path,
                nsenter: None,
            });
        };
        // An absolute link would resolve in this process's root.
        let path = files.find(|file| root.path(file).symlink_metadata().is_ok())?;
        Some(Self {
            path,
            nsenter: Some(Nsenter {
                program: Self::find("nsenter")?.path,
                target: format!("--target={pid}"),
            }),
        })
    }

    /// The program as a blocking command, without a time limit.
    pub fn command(&self) -> std::process::Command {
        let mut command = std::process::Command::new(
            self.nsenter
                .as_ref()
                .map_or(&self.path, |nsenter| &nsenter.program),
        );
        // Device-mapper's tools wait for udev on a System V semaphore.
        if let Some(Nsenter { target, .. }) = &self.nsenter {
            command
                .args([target, "--mount", "--net", "--ipc", "--"])
                .arg(&self.path);
        }
        command.env("LC_ALL", "C");
        command
    }

    /// Returns the program's standard output. Exit statuses in `harmless` count as success.
    pub async fn run(&self, args: &[&str], harmless: &[i32]) -> Outcome<String> {
        self.run_within(TIMEOUT, args, harmless).await
    }

    /// Like [`Self::run`], for a program that needs another time limit.
    pub async fn run_within(
        &self,
        limit: Duration,
        args: &[&str],
        harmless: &[i32],
    ) -> Outcome<String> {
        let failed = |why: String| {
            Failure::new(format!(
                "`{} {}` {why}",
                self.path.display(),
                args.join(" ")
            ))
        };
        let mut command = Command::from(self.command());
        command.args(args).stdin(Stdio::null()).kill_on_drop(true);
        let output = tokio::time::timeout(limit, command.output())
            .await
            .map_err(|_| failed(format!("did not finish within {} s", limit.as_secs())))?
            .map_err(|error| failed(format!("could not be started: {error}")))?;
        if output
            .status
            .code()
            .is_some_and(|code| code == 0 || harmless.contains(&code))
        {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        Err(failed(format!(
            "failed ({}): {}",
            output.status,
            stderr.trim().replace('\n', "; ")
        )))
    }
}
