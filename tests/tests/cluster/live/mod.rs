//! The live views: the dashboard in headless Chromium, `top` and `iostat`.

mod backups;
pub mod browser;
pub mod dashboard;
mod manage;
mod shares;
mod terminal;

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::support::WAIT_TIMEOUT;

/// A process group that is killed when the test ends.
pub struct Running(Child);

impl Running {
    /// Starts a server, and returns what follows `prefix` in the first line of its output that has
    /// it.
    fn server(mut command: Command, prefix: &'static str) -> (Self, String) {
        let mut running = Self(
            command
                .process_group(0)
                .stdout(Stdio::piped())
                .spawn()
                .expect("the server starts"),
        );
        let lines = BufReader::new(running.0.stdout.take().unwrap()).lines();
        let (found, wanted) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                line.split_once(prefix)
                    .map(|(_, rest)| found.send(rest.to_owned()));
            }
        });
        (
            running,
            wanted
                .recv_timeout(WAIT_TIMEOUT)
                .unwrap_or_else(|_| panic!("{command:?} did not print {prefix:?}")),
        )
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        _ = self.0.wait();
    }
}
