//! Daemons that outlive the command that started them. Pids are reused, so a pid file also records
//! the process's start time and the boot id.

use std::fs::File;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use procfs::process::{Process, Stat};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

use crate::config::write_whole;
use crate::failure::{Failure, Outcome};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Identifies a process uniquely, even after its pid is reused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The process id.
    pub pid: i32,
    /// The start time, in clock ticks since boot.
    pub started_ticks: u64,
    /// The kernel's boot id.
    pub boot: String,
}

/// The state of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Running or sleeping.
    Running,
    /// Stopped by a signal.
    Stopped,
    /// Exited.
    Down,
}

impl std::fmt::Display for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Running => "running",
            Self::Stopped => "stopped",
            Self::Down => "down",
        })
    }
}

fn stat(pid: i32) -> Option<Stat> {
    Process::new(pid).and_then(|process| process.stat()).ok()
}

fn boot() -> Outcome<String> {
    procfs::sys::kernel::random::boot_id()
        .map_err(|error| Failure::new(format!("cannot read the boot id: {error}")))
}

/// Whether all threads of a process have exited, even if it has not been reaped.
fn has_ended(pid: i32) -> bool {
    let process = Pid::from_raw(pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
    let Some(process) = process else { return true };
    let mut ended = [PollFd::new(&process, PollFlags::IN)];
    matches!(
        poll(
            &mut ended,
            Some(&Timespec {
                tv_sec: 0,
                tv_nsec: 0
            })
        ),
        Ok(1)
    )
}

impl Identity {
    /// Identifies a process that this program just started.
    ///
    /// # Errors
    /// If `/proc` cannot be read or the process has already exited.
    pub fn of(pid: i32) -> Outcome<Self> {
        let stat =
            stat(pid).ok_or_else(|| Failure::new(format!("process {pid} exited at start-up")))?;
        Ok(Self {
            pid,
            started_ticks: stat.starttime,
            boot: boot()?,
        })
    }

    /// Reads a pid file. Returns `None` if it is missing or invalid.
    pub fn load(path: &Path) -> Option<Self> {
        serde_json::from_str(&proto_base::file::read_text(path).ok()?).ok()
    }

    /// Writes a pid file.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, path: &Path) -> Outcome {
        write_whole(path, &serde_json::to_string(self).expect("plain values"))
    }

    /// The process's current state.
    pub fn state(&self) -> State {
        if boot().ok().as_ref() != Some(&self.boot) {
            return State::Down;
        }
        match stat(self.pid) {
            Some(stat) if stat.starttime == self.started_ticks => match stat.state {
                // The main thread has exited, but others may still hold sockets and locks.
                'Z' | 'X' | 'x' if has_ended(self.pid) => State::Down,
                'T' | 't' => State::Stopped,
                _ => State::Running,
            },
            _ => State::Down,
        }
    }

    /// The resident set size; 0 if the process is down.
    pub fn resident_bytes(&self) -> u64 {
        let kib = Process::new(self.pid)
            .and_then(|process| process.status())
            .ok()
            .and_then(|status| status.vmrss);
        if self.state() == State::Down {
            0
        } else {
            kib.unwrap_or(0) << 10
        }
    }

    /// Sends a signal and returns whether the process existed. The pidfd is opened before the
    /// identity is checked, so a process that reused the pid is never signalled.
    ///
    /// # Errors
    /// If the kernel refuses the signal.
    pub fn signal(&self, signal: Signal) -> Outcome<bool> {
        let failed = |error: rustix::io::Errno| {
            Failure::new(format!("cannot signal process {}: {error}", self.pid))
        };
        let Some(pid) = Pid::from_raw(self.pid) else {
            return Ok(false);
        };
        let process = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(process) => process,
            Err(rustix::io::Errno::SRCH) => return Ok(false),
            Err(error) => return Err(failed(error)),
        };
        if self.state() == State::Down {
            return Ok(false);
        }
        match pidfd_send_signal(&process, signal) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::SRCH) => Ok(false),
            Err(error) => Err(failed(error)),
        }
    }

    /// Waits until the process is down. Returns `false` if `timeout` expires first.
    pub fn wait_down(&self, timeout: Duration) -> bool {
        self.wait(timeout, |state| state == State::Down)
    }

    /// Waits until the process is stopped or down. Returns `false` if `timeout` expires first.
    pub fn wait_stopped(&self, timeout: Duration) -> bool {
        self.wait(timeout, |state| state != State::Running)
    }

    fn wait(&self, timeout: Duration, is_done: impl Fn(State) -> bool) -> bool {
        let until = Instant::now() + timeout;
        loop {
            if is_done(self.state()) {
                return true;
            }
            if Instant::now() >= until {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// How to start a daemon.
pub struct Start<'a> {
    /// `node` or `gateway`.
    pub role: &'a str,
    /// The configuration file.
    pub config: &'a Path,
    /// The file to which its output is appended.
    pub log: &'a Path,
    /// The pid file to write.
    pub pid_file: &'a Path,
}

/// Starts this executable as a daemon in a new process session.
///
/// # Errors
/// If the process cannot be started.
pub fn start(how: &Start<'_>) -> Outcome<Identity> {
    let executable = executable()?;
    let failed = |error: std::io::Error| Failure::path(&executable, "cannot start a daemon", error);
    let log = File::options()
        .create(true)
        .append(true)
        .open(how.log)
        .map_err(|error| Failure::path(how.log, "cannot open", error))?;
    let mut child = detached(&executable)
        .arg(how.role)
        .arg("--config")
        .arg(how.config)
        .arg("--detached")
        .envs(
            how.config
                .parent()
                .map(|home| (super::cut::HOME_VARIABLE, home)),
        )
        .envs(fallback_runtime_dir().map(|dir| ("XDG_RUNTIME_DIR", dir)))
        .stdin(Stdio::null())
        .stdout(log.try_clone().map_err(failed)?)
        .stderr(log)
        .spawn()
        .map_err(failed)?;
    let identity = Identity::of(child.id() as i32)?;
    // Reap the child, because the caller may keep running (`demo`, tests).
    std::thread::spawn(move || child.wait());
    identity.save(how.pid_file)?;
    Ok(identity)
}

/// A command that leaves the terminal's session before it executes, so that Ctrl-C cannot kill it
/// while it starts. It inherits none of the caller's further descriptors, which may be locks, or
/// pipes whose readers wait for their end.
#[expect(
    unsafe_code,
    reason = "std has no stable way to start a process in a new session"
)]
fn detached(executable: &Path) -> Command {
    let mut command = Command::new(executable);
    // SAFETY: both calls are async-signal-safe, and the closure does not allocate.
    unsafe {
        command.pre_exec(|| {
            // Before Linux 5.11 this fails, and the descriptors stay open.
            let flags = libc::CLOSE_RANGE_CLOEXEC;
            libc::syscall(libc::SYS_close_range, 3_u32, u32::MAX, flags);
            Ok(rustix::process::setsid().map(drop)?)
        })
    };
    command
}

/// A runtime directory for a user other than root who has no `XDG_RUNTIME_DIR` (in a container, or
/// after `su`). A node records its page-cache generations there. Without them, killing all nodes
/// loses unflushed writes.
fn fallback_runtime_dir() -> Option<PathBuf> {
    if rustix::process::geteuid().is_root()
        || std::env::var_os("XDG_RUNTIME_DIR").is_some_and(|dir| is_own(dir.as_ref()))
    {
        return None;
    }
    private_dir()
}

/// This user's private directory in memory, which is created if necessary.
pub(super) fn private_dir() -> Option<PathBuf> {
    let dir = PathBuf::from(format!(
        "/dev/shm/md99-{}",
        rustix::process::geteuid().as_raw()
    ));
    let _ = std::fs::DirBuilder::new().mode(0o700).create(&dir);
    is_own(&dir).then_some(dir)
}

fn is_own(dir: &Path) -> bool {
    dir.symlink_metadata()
        .is_ok_and(|found| found.is_dir() && found.uid() == rustix::process::geteuid().as_raw())
}

/// The path of this program.
fn executable() -> Outcome<PathBuf> {
    std::env::current_exe()
        .map_err(|error| Failure::new(format!("cannot find this program's executable: {error}")))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn a_daemon_inherits_no_further_descriptor() {
        let inheritable = rustix::io::dup(File::open("/dev/null").unwrap()).unwrap();
        let path = format!("/proc/self/fd/{}", inheritable.as_raw_fd());
        let has_it = |mut test: Command| test.args(["-e", &path]).status().unwrap().success();
        assert!(has_it(Command::new("test")));
        assert!(!has_it(detached(Path::new("test"))));
    }

    #[test]
    fn a_reused_pid_counts_as_down_and_gets_no_signal() {
        let mut own = Identity::of(std::process::id() as i32).unwrap();
        assert_eq!(own.state(), State::Running);
        assert!(own.resident_bytes() > 0);
        own.started_ticks += 1;
        assert_eq!(own.state(), State::Down);
        assert!(
            !own.signal(Signal::KILL).unwrap(),
            "the signal would have killed this test"
        );
        let rebooted = Identity {
            boot: "another".into(),
            ..Identity::of(std::process::id() as i32).unwrap()
        };
        assert_eq!(rebooted.state(), State::Down);
    }
}
