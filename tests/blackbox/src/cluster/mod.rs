//! The machines of one seed, and the commands of an ordinary user.

mod config;
mod faults;
mod server;

use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::disk::{Disk, Medium};
use crate::history::note;
use crate::ledger::Violation;
use crate::machines::{GATEWAY, Machine, Machines};
use crate::plan::Shape;
use crate::sys;
pub use config::portal;
use server::Server;

pub const VOLUME: &str = "tank";
pub const TARGET: &str = "iqn.2026-11.io.md99:tank";
/// Where the seed's mount namespace has the machines. The path of a socket must be short.
const ROOT: &str = "/dev/shm";
/// The two directories on a disk.
pub const POOL_DIR: &str = "pool";
const STATE_DIR: &str = "state";
/// How often daemons may end by themselves between two recoveries. One more is a violation.
const MAX_RESTARTS: usize = 3;

pub struct Cluster {
    shape: Shape,
    program: PathBuf,
    root: PathBuf,
    servers: Vec<Server>,
    pub restarts: usize,
}

/// Whether a command succeeded, and what it printed.
pub struct Answer {
    pub success: bool,
    pub text: String,
}

impl Cluster {
    /// The process must have its own mount and network namespaces.
    pub fn create(shape: Shape, program: &Path, logs: &Path) -> Result<Self> {
        let up = Command::new("ip")
            .args(["link", "set", "lo", "up"])
            .status();
        ensure!(up.context("cannot run ip")?.success(), "ip failed");
        // The commands must leave nothing in the host's `/run`.
        sys::mount(Path::new("tmpfs"), Path::new("/run"), c"tmpfs", "")?;
        let root = PathBuf::from(ROOT);
        sys::mount(Path::new("tmpfs"), &root, c"tmpfs", "mode=755")?;
        sys::share_mount(&root)?;
        let mut cluster = Self {
            shape,
            program: program.to_owned(),
            root,
            servers: Vec::new(),
            restarts: 0,
        };
        let mut key = fs::File::options();
        key.write(true).create(true).mode(0o600);
        key.open(cluster.key())?.write_all(&[0x5a; 32])?;
        fs::write(cluster.root.join("cluster.toml"), config::commands(shape))?;
        for machine in shape.machines().to_vec() {
            let server = Server::create(machine, program, &cluster.root, logs)?;
            let text = match &server.disk {
                Some(disk) => config::member(shape, machine, disk.mount_point()),
                None => config::gateway(shape, machine, &cluster.key()),
            };
            fs::write(server.config(), text)?;
            cluster.servers.push(server);
        }
        Ok(cluster)
    }

    fn key(&self) -> PathBuf {
        self.root.join("key")
    }

    /// A path for a temporary file in memory.
    pub fn scratch(&self) -> PathBuf {
        self.root.join("scratch")
    }

    fn among(&mut self, machines: Machines) -> impl Iterator<Item = &mut Server> {
        let servers = self.servers.iter_mut();
        servers.filter(move |server| machines.has(server.machine))
    }

    pub fn disk(&mut self, machine: Machine) -> &mut Disk {
        let disk = self.among(machine.into()).find_map(|it| it.disk.as_mut());
        disk.expect("the machine has a disk")
    }

    pub fn disks(&self) -> impl Iterator<Item = &Disk> {
        self.servers.iter().filter_map(|it| it.disk.as_ref())
    }

    pub fn boot(&mut self, machines: Machines) -> Result<()> {
        self.among(machines).try_for_each(Server::boot)
    }

    /// Halts the daemons, so that none of them sees another one die.
    pub fn freeze(&mut self, machines: Machines) -> Result<()> {
        self.among(machines)
            .try_for_each(|it| it.signal(libc::SIGSTOP))
    }

    /// Returns each disk with its write cache. The daemons must be frozen, so that none acknowledges
    /// a flush that its disk completes after the copy.
    pub fn copy_disks(&mut self, machines: Machines) -> Vec<(Machine, Medium)> {
        let copy = |it: &mut Server| Some((it.machine, it.disk.as_ref()?.medium().clone()));
        self.among(machines).filter_map(copy).collect()
    }

    /// The caller then puts the copies of the disks back, which undoes all that the kernel has written
    /// since.
    pub fn cut_power(&mut self, machines: Machines) -> Result<()> {
        self.among(machines)
            .try_for_each(|it| it.signal(libc::SIGKILL))?;
        self.among(machines).try_for_each(Server::shut_down)
    }

    /// The gateway stops first, as it does when a UPS shuts a site down.
    pub fn stop_cleanly(&mut self, machines: Machines) -> Result<()> {
        for group in [machines & GATEWAY, machines - GATEWAY] {
            self.among(group)
                .try_for_each(|it| it.signal(libc::SIGTERM))?;
            self.among(group).try_for_each(Server::shut_down)?;
        }
        Ok(())
    }

    /// Restarts the daemons that have ended by themselves, as systemd would, and returns them.
    pub fn restart_ended(&mut self) -> Result<Machines> {
        let mut restarted = Machines::NONE;
        for server in &mut self.servers {
            let Some(status) = server.reap()? else {
                continue;
            };
            let machine = server.machine;
            note!("{machine:?} has ended by itself with {status}");
            self.restarts += 1;
            if self.restarts > MAX_RESTARTS {
                return Err(
                    Violation(format!("no start: {machine:?} keeps ending with {status}")).into(),
                );
            }
            server.start_daemon()?;
            restarted = restarted | machine;
        }
        Ok(restarted)
    }

    pub fn command(&self, arguments: &[&str]) -> Result<Answer> {
        let output = Command::new("timeout")
            .args(["--signal=KILL", "60"])
            .arg(&self.program)
            .args(arguments)
            .env("MD99_CONFIG", self.root.join("cluster.toml"))
            .env("MD99_NO_BUSY_POLL", "true")
            .stdin(Stdio::null())
            .output()?;
        let text = [output.stdout, output.stderr].concat();
        Ok(Answer {
            success: output.status.success(),
            text: String::from_utf8_lossy(&text).trim().to_owned(),
        })
    }

    /// Runs a command that needs the key if the volume is encrypted.
    pub fn command_with_key(&self, arguments: &[&str]) -> Result<Answer> {
        let option = format!("--key-file={}", self.key().display());
        let mut arguments = arguments.to_vec();
        if self.shape.encrypted {
            arguments.push(&option);
        }
        self.command(&arguments)
    }

    pub fn create_volume(&self) -> Result<Answer> {
        let shape = self.shape;
        self.command_with_key(&[
            "create-volume",
            VOLUME,
            &format!("--size={}MiB", shape.size_mib),
            &format!("--replicas={}", shape.replicas),
            &format!(
                "--write-cache={}",
                if shape.write_cache { "on" } else { "off" }
            ),
            "--stripes=1",
            &format!("--gateway={GATEWAY:?}"),
            "--require-all-replicas",
            "--if-not-exists",
            // The ledger assumes that a running node stays in sync, even on a busy machine.
            "--node-timeout=4000",
        ])
    }
}
