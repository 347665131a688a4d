//! The benchmark's targets: md99 development clusters and tgtd.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use cli::bench::target::Portal;
use cli::config::Cluster;
use cli::status::{self, Owner};
use proto::cluster::ReplicaCondition;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Extra pool capacity for additional volumes.
const SPARE_MIB: u64 = 1 << 20;
/// The name of each cluster's volume.
const VOLUME: &str = "bench";
/// The name under which the load logs in.
const INITIATOR: &str = "iqn.2026-11.io.md99:bench";
/// Timeout for every command.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// tgtd's data segment and burst length. Its default is only 8 KiB.
const SEGMENT: u32 = 256 << 10;
/// Suffix of tgtd's control socket.
const CONTROL: &str = "1";

/// Kills the process when dropped.
pub(super) struct KillOnDrop(Child);

impl KillOnDrop {
    /// Starts a daemon with its output redirected to `log`.
    pub(super) fn start(command: &mut Command, log: &Path) -> anyhow::Result<Self> {
        let log = std::fs::File::create(log)?;
        let child = command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn();
        Ok(Self(child.with_context(|| {
            format!("cannot start {}", command.get_program().display())
        })?))
    }

    pub(super) fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a command and returns its standard output.
pub(super) fn output(command: &mut Command) -> anyhow::Result<String> {
    output_within(command, COMMAND_TIMEOUT)
}

/// Like [`output`], with another timeout.
pub(super) fn output_within(command: &mut Command, timeout: Duration) -> anyhow::Result<String> {
    let described = format!("{command:?}");
    let mut child = KillOnDrop(
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context(described.clone())?,
    );
    let mut out = child.0.stdout.take().expect("a pipe");
    let mut err = child.0.stderr.take().expect("a pipe");
    // Daemons started by the command log to files, so the pipes close when the command exits.
    // Waiting for that needs no polling, which would disturb a measurement.
    let (open, closed) = mpsc::channel::<()>();
    let out = std::thread::spawn(move || {
        let _open = open;
        std::io::read_to_string(&mut out)
    });
    let err = std::thread::spawn(move || std::io::read_to_string(&mut err));
    let has_ended = closed.recv_timeout(timeout) != Err(RecvTimeoutError::Timeout);
    ensure!(
        has_ended,
        "{described}: did not end in {} s",
        timeout.as_secs()
    );
    let status = child.0.wait()?;
    let read = |thread: std::thread::JoinHandle<_>| thread.join().expect("reading does not panic");
    let out = read(out)?;
    let err = read(err)?;
    ensure!(
        status.success(),
        "{described}: {status}: {}",
        if err.is_empty() {
            out.trim()
        } else {
            err.trim()
        }
    );
    Ok(out)
}

/// The settings in which the benchmark's clusters differ.
#[derive(Clone, Copy)]
pub(super) struct Setup {
    pub busy_poll: bool,
    pub witnesses: usize,
    /// Options of `create-volume` for the first volume.
    pub volume: &'static [&'static str],
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            busy_poll: true,
            witnesses: 2,
            volume: &[],
        }
    }
}

/// A development cluster with TLS between its daemons. Dropping it stops and removes it.
pub struct Md99 {
    program: PathBuf,
    dir: tempfile::TempDir,
    busy_poll: bool,
    /// The portal of its first volume.
    pub portal: Portal,
}

impl Md99 {
    /// Starts three nodes, two witnesses and a gateway, and creates a volume of five 3-way mirrors.
    ///
    /// # Errors
    /// The cluster does not start.
    pub fn start(program: &Path, under: &Path, size: u64) -> anyhow::Result<Self> {
        Self::start_with(program, under, size, Setup::default())
    }

    pub(super) fn start_with(
        program: &Path,
        under: &Path,
        size: u64,
        setup: Setup,
    ) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix("md99-bench-")
            .tempdir_in(under)?;
        let portal = Portal {
            url: String::new(),
            addr: ([127, 0, 0, 1], 0).into(),
            target: String::new(),
            lun: 0,
            entry: None,
            nvme: None,
            partner: None,
        };
        let mut own = Self {
            program: program.to_owned(),
            dir,
            busy_poll: setup.busy_poll,
            portal,
        };
        // Replica files are sparse, so unused capacity costs nothing.
        let pool = format!("{}MiB", (size >> 20).max(64) + SPARE_MIB);
        let witnesses = format!("--witnesses={}", setup.witnesses);
        own.dev(&[
            "up",
            "--tls",
            "--base-port",
            "0",
            "--portal",
            "127.0.0.1:0",
            "--pool-size",
            &pool,
            &witnesses,
        ])?;
        own.portal = own.volume(VOLUME, size, setup.volume)?;
        Ok(own)
    }

    /// Creates another volume.
    ///
    /// # Errors
    /// The cluster refuses, for example for lack of space.
    pub fn volume(&self, name: &str, size: u64, options: &[&str]) -> anyhow::Result<Portal> {
        let size = format!("{}MiB", size >> 20);
        self.command(&[&["create-volume", name, "--size", &size], options].concat())?;
        self.command(&["allow-initiator", name, INITIATOR])?;
        let text = self.command(&["show-volume", name])?;
        let url = text
            .lines()
            .find_map(|line| line.strip_prefix("URL"))
            .context("the volume has no URL")?;
        Portal::parse(url.trim()).map_err(|failure| anyhow::anyhow!("{failure}"))
    }

    /// Deletes a volume.
    ///
    /// # Errors
    /// The cluster refuses.
    pub fn delete_volume(&self, name: &str) -> anyhow::Result<()> {
        self.command(&["delete-volume", name, "--yes"]).map(drop)
    }

    /// Drops the replicas' clean pages from the page cache.
    ///
    /// # Errors
    /// A directory or file cannot be read.
    pub fn drop_page_cache(&self) -> anyhow::Result<()> {
        let entries = |dir: PathBuf| {
            dir.read_dir()
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path())
        };
        let pools =
            entries(self.dir.path().to_owned()).flat_map(|home| entries(home.join("pools")));
        for file in pools.flat_map(entries) {
            rustix::fs::fadvise(
                std::fs::File::open(file)?,
                0,
                None,
                rustix::fs::Advice::DontNeed,
            )?;
        }
        Ok(())
    }

    fn config(&self) -> PathBuf {
        self.dir.path().join("cluster.toml")
    }

    fn command(&self, args: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(&self.program);
        command
            .args(args)
            .env("MD99_CONFIG", self.config())
            .env_remove("MD99_LOG");
        if !self.busy_poll {
            command.env("MD99_NO_BUSY_POLL", "true");
        }
        output(&mut command)
    }

    fn dev(&self, args: &[&str]) -> anyhow::Result<String> {
        let home = self.dir.path().display().to_string();
        self.command(&[&["dev"], args, &["--dir", &home]].concat())
    }

    /// Name and pid of each running process.
    ///
    /// # Errors
    /// `dev ps` fails.
    pub fn processes(&self) -> anyhow::Result<Vec<(String, u32)>> {
        let parts: Value = serde_json::from_str(&self.dev(&["ps", "--json"])?)?;
        let each = parts
            .as_array()
            .context("a list")?
            .iter()
            .filter_map(|part| {
                Some((
                    part["name"].as_str()?.to_owned(),
                    u32::try_from(part["pid"].as_u64()?).ok()?,
                ))
            });
        Ok(each.collect())
    }

    /// The pids of the running processes.
    ///
    /// # Errors
    /// As [`Self::processes`].
    pub fn pids(&self) -> anyhow::Result<Vec<u32>> {
        Ok(self.processes()?.into_iter().map(|(_, pid)| pid).collect())
    }

    /// The pid of one process.
    ///
    /// # Errors
    /// The process is not running.
    pub fn pid(&self, name: &str) -> anyhow::Result<u32> {
        let found = self
            .processes()?
            .into_iter()
            .find(|(other, _)| other == name);
        found
            .map(|(_, pid)| pid)
            .with_context(|| format!("{name} is not running"))
    }

    /// Starts a process that was killed.
    ///
    /// # Errors
    /// The process does not start.
    pub fn start_part(&self, name: &str) -> anyhow::Result<()> {
        self.dev(&["start", name]).map(drop)
    }

    /// Waits until a member whose name starts with `prefix` leads raft, and returns its name.
    pub(super) async fn leader(&self, prefix: &str) -> anyhow::Result<String> {
        let until = Instant::now() + COMMAND_TIMEOUT;
        let cluster =
            Cluster::find(Some(&self.config())).map_err(|failure| anyhow::anyhow!("{failure}"))?;
        while Instant::now() < until {
            if let Ok(status) = cluster.status(false).await
                && let Some(name) = status.leader.map(|id| status::name(&status.view, id))
                && name.starts_with(prefix)
            {
                return Ok(name);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        bail!(
            "no {prefix} leads raft after {} s",
            COMMAND_TIMEOUT.as_secs()
        )
    }

    /// Waits until both raft and the owner's report show every replica in sync.
    ///
    /// # Errors
    /// The timeout expires.
    pub async fn in_sync(&self, timeout: Duration) -> anyhow::Result<()> {
        self.wait(timeout, true).await
    }

    /// Waits until raft has every replica in the in-sync set. This shows the end of a resync
    /// immediately, whereas the owner reports only once a second.
    ///
    /// # Errors
    /// The timeout expires.
    pub async fn committed(&self, timeout: Duration) -> anyhow::Result<()> {
        self.wait(timeout, false).await
    }

    async fn wait(&self, timeout: Duration, by_owner_too: bool) -> anyhow::Result<()> {
        let until = Instant::now() + timeout;
        let cluster =
            Cluster::find(Some(&self.config())).map_err(|failure| anyhow::anyhow!("{failure}"))?;
        loop {
            if let Ok(status) = cluster.status(false).await
                && let Some(volume) = status.view.volume_named(VOLUME)
            {
                let committed = volume
                    .mirrors
                    .iter()
                    .all(|m| m.in_sync.members.len() == m.replicas.len());
                if committed && !by_owner_too {
                    return Ok(());
                }
                if committed
                    && let Owner::Heard(session) = status::owner(&status, volume)
                    && let mut replicas = session
                        .report
                        .mirrors
                        .iter()
                        .flat_map(|mirror| &mirror.replicas)
                    && !session.report.mirrors.is_empty()
                    && replicas.all(|replica| replica.condition == ReplicaCondition::InSync)
                {
                    return Ok(());
                }
            }
            if Instant::now() >= until {
                bail!("not in sync after {} s", timeout.as_secs());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

impl Drop for Md99 {
    fn drop(&mut self) {
        if let Err(error) = self.dev(&["down"]) {
            eprintln!("bench: {error:#}");
        }
        // A process that survived `dev down` would keep the directory's tmpfs memory in use.
        for (name, pid) in self.processes().unwrap_or_default() {
            eprintln!("bench: {name}, process {pid}, is killed");
            signal(pid, Signal::KILL);
        }
    }
}

/// Sends a signal to a process that the benchmark started.
pub fn signal(pid: u32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid as i32) {
        let _ = kill_process(pid, signal);
    }
}

/// tgtd with one LUN. Dropping it stops tgtd.
pub struct Tgtd {
    process: KillOnDrop,
    dir: tempfile::TempDir,
    /// The portal of its LUN.
    pub portal: Portal,
}

pub(super) fn free_port() -> anyhow::Result<u16> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}

impl Tgtd {
    /// Starts tgtd on a single file.
    ///
    /// # Errors
    /// tgtd is missing or does not start.
    pub fn with_file(under: &Path, size: u64) -> anyhow::Result<Self> {
        Self::with_flags(under, size, "")
    }

    /// Like [`Self::with_file`], bypassing the page cache.
    ///
    /// # Errors
    /// tgtd is missing or does not start.
    pub fn with_direct_io(under: &Path, size: u64) -> anyhow::Result<Self> {
        Self::with_flags(under, size, " --bsoflags direct")
    }

    fn with_flags(under: &Path, size: u64, flags: &str) -> anyhow::Result<Self> {
        Self::start(under, |dir| {
            let lun = dir.join("lun");
            std::fs::File::create(&lun)?.set_len(size)?;
            Ok(format!("--bstype rdwr -b {}{flags}", lun.display()))
        })
    }

    /// Starts tgtd. `store` creates the backing store in a directory and returns its tgtadm
    /// arguments.
    ///
    /// # Errors
    /// tgtd is missing or does not start.
    pub fn start(
        under: &Path,
        store: impl FnOnce(&Path) -> anyhow::Result<String>,
    ) -> anyhow::Result<Self> {
        const IQN: &str = "iqn.2026-11.io.md99.bench:tgtd";
        let dir = tempfile::Builder::new()
            .prefix("md99-tgtd-")
            .tempdir_in(under)?;
        let port = free_port()?;
        let store = store(dir.path())?;
        let mut command = Command::new("tgtd");
        command.args([
            "-f",
            "-C",
            CONTROL,
            "--iscsi",
            &format!("portal=127.0.0.1:{port}"),
        ]);
        command.env("TGT_IPC_SOCKET", dir.path().join("socket"));
        let process = KillOnDrop::start(&mut command, &dir.path().join("log"))
            .context("tgtd is in Debian's package tgt")?;
        let portal = Portal::parse(&format!("iscsi://127.0.0.1:{port}/{IQN}/1"))
            .map_err(|failure| anyhow::anyhow!("{failure}"))?;
        let own = Self {
            process,
            dir,
            portal,
        };
        let until = Instant::now() + Duration::from_secs(10);
        while let Err(error) = own.admin("--mode sys --op show") {
            if Instant::now() >= until {
                let log = std::fs::read_to_string(own.dir.path().join("log")).unwrap_or_default();
                return Err(error.context(format!("tgtd does not answer: {log}")));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        own.admin(&format!("--mode target --op new --tid 1 -T {IQN}"))?;
        for key in [
            "MaxRecvDataSegmentLength",
            "MaxXmitDataSegmentLength",
            "MaxBurstLength",
            "FirstBurstLength",
        ] {
            own.admin(&format!(
                "--mode target --op update --tid 1 --name {key} --value {SEGMENT}"
            ))?;
        }
        own.admin(&format!(
            "--mode logicalunit --op new --tid 1 --lun 1 {store}"
        ))?;
        own.admin("--mode target --op bind --tid 1 -I ALL")?;
        Ok(own)
    }

    fn admin(&self, words: &str) -> anyhow::Result<()> {
        let mut command = Command::new("tgtadm");
        command
            .args(["-C", CONTROL, "--lld", "iscsi"])
            .args(words.split(' '));
        output(command.env("TGT_IPC_SOCKET", self.dir.path().join("socket"))).map(drop)
    }

    /// The pid of tgtd.
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }
}
