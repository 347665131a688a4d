//! The cluster around the machines: two witnesses and a gateway on the host, one volume.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use cli::config::Cluster;
use cli::status::{self, Owner};
use cli::verify;
use proto::cluster::{ClusterStatus, ReasonCode, ReplicaCondition, VolumeInfo};
use proto::id::NodeId;
use tokio::time::Instant;

use super::damage::Damage;
use super::machine::{FileSystem, HOST, Image, Machine, Pools, has_ended, have, network, run};

/// Storage nodes, each in a machine.
pub const NODES: u32 = 3;
/// The name of the test volume.
pub const VOLUME: &str = "tank";
/// Each mirror has enough map pages for the checksum journal (W10). Most of it stays unallocated.
pub const VOLUME_BYTES: u64 = 896 << 20;
/// The start of the volume, which is written densely and read back in full after every cut.
pub const DENSE_BYTES: u64 = 32 << 20;
pub const STRIPES: usize = 2;
pub const CHUNK_BYTES: u64 = 256 << 10;
/// The log files in the run's directory.
pub const LOGS: [&str; 9] = [
    "node-1.console",
    "node-1.log",
    "node-2.console",
    "node-2.log",
    "node-3.console",
    "node-3.log",
    "witness-1.log",
    "witness-2.log",
    "gateway-1.log",
];
/// The limit for every wait. It is generous because the machines are emulated and the host may be
/// busy.
pub const TIMEOUT: Duration = Duration::from_secs(600);
/// The pause between two checks of a condition.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A daemon on the host.
pub struct Daemon {
    name: &'static str,
    role: &'static str,
    dir: PathBuf,
    process: Option<Child>,
}

impl Daemon {
    fn new(dir: &Path, name: &'static str, role: &'static str) -> Self {
        Self {
            name,
            role,
            dir: dir.to_owned(),
            process: None,
        }
    }

    /// Starts the process, appending to its log.
    pub fn start(&mut self) -> Result<()> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.join(format!("{}.log", self.name)))?;
        let mut command = Command::new(program()?);
        command
            .args(["--log", "info", self.role, "--config"])
            .arg(self.dir.join(format!("{}.toml", self.name)));
        self.process = Some(
            command
                .stdin(Stdio::null())
                .stdout(log.try_clone()?)
                .stderr(log)
                .spawn()?,
        );
        Ok(())
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) -> Result<()> {
        if let Some(mut process) = self.process.take() {
            process.kill()?;
            process.wait()?;
        }
        Ok(())
    }

    fn check(&self) -> Result<()> {
        let Some(process) = &self.process else {
            return Ok(());
        };
        ensure!(!has_ended(process)?, "{} exited unexpectedly", self.name);
        Ok(())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// The binary under test: the one that `--binary` has named, or else the one in this program's
/// directory.
fn program() -> Result<PathBuf> {
    if let Some(given) = std::env::var_os("MD99_TESTS_PROGRAM") {
        return Ok(given.into());
    }
    let program = std::env::current_exe()?.with_file_name("cluster-under-test");
    ensure!(
        program.exists(),
        "{} is not built; start the test with tests/vm/power-cuts",
        program.display()
    );
    Ok(program)
}

/// The machines and daemons of the cluster.
pub struct Setup {
    pub image: Image,
    pub machines: Vec<Machine>,
    pub gateway: Daemon,
    witnesses: [Daemon; 2],
    config: PathBuf,
}

impl Setup {
    /// Creates the network, the machines, the cluster and an exported volume.
    pub async fn new(
        dir: &Path,
        pools: Pools,
        cpus: u8,
        lazy: [bool; NODES as usize],
    ) -> Result<Self> {
        network(NODES)?;
        let last = if have("mkfs.xfs") {
            FileSystem::Xfs
        } else {
            FileSystem::Ext4
        };
        let systems = [FileSystem::Ext4, FileSystem::Ext4, last];
        let machines = (1..)
            .zip(systems)
            .map(|(number, system)| Machine::new(dir, number, system));
        let machines: Vec<Machine> = machines.collect::<Result<_>>()?;
        let image = image(dir, &machines, pools, cpus)?;
        configure_host(dir)?;
        let witnesses = ["witness-1", "witness-2"].map(|name| Daemon::new(dir, name, "node"));
        let gateway = Daemon::new(dir, "gateway-1", "gateway");
        let mut setup = Self {
            image,
            machines,
            gateway,
            witnesses,
            config: dir.join("cluster.toml"),
        };
        setup.begin(lazy).await?;
        Ok(setup)
    }

    async fn begin(&mut self, lazy: [bool; NODES as usize]) -> Result<()> {
        for (machine, lazy) in self.machines.iter_mut().zip(lazy) {
            machine.boot(&self.image, lazy)?;
        }
        for witness in &mut self.witnesses {
            witness.start()?;
        }
        let nodes = self
            .machines
            .iter()
            .map(|machine| (machine.name(), machine.address()));
        let nodes: Vec<String> = nodes
            .map(|(name, at)| format!("{name}={at}:7400,{at}:7401"))
            .collect();
        for node in &nodes {
            let control = node
                .split(['=', ','])
                .nth(1)
                .expect("formatted above")
                .to_owned();
            self.wait(&format!("{control} to answer"), async || {
                Ok(tokio::net::TcpStream::connect(&control)
                    .await
                    .is_ok()
                    .then_some(()))
            })
            .await?;
        }
        let mut words = vec!["init"];
        words.extend(nodes.iter().flat_map(|node| ["--node", node.as_str()]));
        let witnesses = [1, 2].map(|number| format!("witness-{number}={HOST}:74{number}0"));
        words.extend(
            witnesses
                .iter()
                .flat_map(|witness| ["--witness", witness.as_str()]),
        );
        self.cluster(&words)?;
        self.gateway.start()?;
        self.wait("the nodes' pools and the gateway", async || {
            let Ok(status) = self.status().await else {
                return Ok(None);
            };
            // An LVM pool is listed with no capacity until its node has run the first report.
            let measured = status
                .view
                .pools
                .iter()
                .filter(|pool| pool.capacity > 0)
                .count();
            let ready = measured == 2 * NODES as usize && cli::gateway::is_up(&status, "gateway-1");
            Ok(ready.then_some(()))
        })
        .await?;
        let size = format!("--size={}MiB", VOLUME_BYTES >> 20);
        let chunk = format!("--chunk-size={}KiB", CHUNK_BYTES >> 10);
        self.cluster(&[
            "create-volume",
            VOLUME,
            &size,
            &format!("--stripes={STRIPES}"),
            &chunk,
        ])?;
        let cluster = Cluster::find(Some(&self.config)).map_err(|failure| anyhow!("{failure}"))?;
        let status = cluster.status(false).await;
        let status = status.map_err(|failure| anyhow!("{failure}"))?;
        let replicas = status
            .view
            .volumes
            .iter()
            .flat_map(|volume| &volume.mirrors)
            .flat_map(|mirror| &mirror.replicas);
        let used: BTreeSet<_> = replicas
            .map(|replica| (replica.node, &replica.pool))
            .collect();
        ensure!(
            used.len() == status.view.pools.len(),
            "the volume does not use every pool: {used:?}"
        );
        let admin = cluster.admin();
        self.wait("every replica to have layout 7", async || {
            let samples = admin.sample_replicas(&status).await;
            let converted = samples.iter().filter(|sample| sample.layout == 7);
            Ok((converted.count() == used.len()).then_some(()))
        })
        .await
    }

    /// Runs a command on this cluster.
    pub fn cluster(&self, words: &[&str]) -> Result<String> {
        let config = self.config.to_str().context("the path is not UTF-8")?;
        run(program()?, &[&["--config", config], words].concat())
    }

    /// The cluster's state, confirmed by a quorum. It gives up soon, so it suits only polling.
    pub async fn status(&self) -> Result<ClusterStatus> {
        let cluster = Cluster::with_patience(Some(&self.config), Duration::from_secs(2));
        let cluster = cluster.map_err(|failure| anyhow!("{failure}"))?;
        cluster
            .status(false)
            .await
            .map_err(|failure| anyhow!("{failure}"))
    }

    /// `None` if raft and the gateway both have every replica in sync; otherwise a description of
    /// the state.
    pub async fn out_of_sync(&self) -> Result<Option<String>> {
        let status = match self.status().await {
            Ok(status) => status,
            Err(error) => return Ok(Some(format!("{error:#}"))),
        };
        let Some(volume) = status.view.volume_named(VOLUME) else {
            bail!("volume {VOLUME} is gone")
        };
        Ok((!in_sync(&status, volume)).then(|| status::mirror_table(&status, volume)))
    }

    /// Whether the replicas on all other machines are in sync, so that cutting these loses nothing.
    /// A slow machine can be evicted at any moment, so call this right before the cut.
    pub async fn in_sync_without(&self, machines: &[usize]) -> bool {
        if machines.len() == NODES as usize {
            return true;
        }
        let Ok(status) = self.status().await else {
            return false;
        };
        let Some(volume) = status.view.volume_named(VOLUME) else {
            return false;
        };
        let Owner::Heard(session) = status::owner(&status, volume) else {
            return false;
        };
        let is_cut = |node: NodeId| machines.iter().any(|at| *at as u64 + 1 == node.0);
        let reports: Vec<_> = session
            .report
            .mirrors
            .iter()
            .flat_map(|mirror| &mirror.replicas)
            .collect();
        volume.mirrors.iter().all(|mirror| {
            mirror
                .replicas
                .iter()
                .filter(|replica| !is_cut(replica.node))
                .all(|replica| {
                    let report = reports.iter().find(|report| report.replica == replica.id);
                    mirror.in_sync.members.contains(&replica.id)
                        && report.is_some_and(|report| report.condition == ReplicaCondition::InSync)
                })
        })
    }

    /// The number of dirty regions that the gateway reports; `None` if there is no current report.
    pub async fn dirty(&self) -> Option<u64> {
        let status = self.status().await.ok()?;
        let volume = status.view.volume_named(VOLUME)?;
        let Owner::Heard(session) = status::owner(&status, volume) else {
            return None;
        };
        Some(
            session
                .report
                .mirrors
                .iter()
                .map(|mirror| mirror.dirty_regions)
                .sum(),
        )
    }

    /// Whether the gateway has stopped waiting for the absent replicas of every mirror, and has
    /// opened it without them.
    pub async fn is_open_degraded(&self) -> bool {
        let Ok(status) = self.status().await else {
            return false;
        };
        let Some(volume) = status.view.volume_named(VOLUME) else {
            return false;
        };
        let Owner::Heard(session) = status::owner(&status, volume) else {
            return false;
        };
        let open = session.report.mirrors.iter().filter(|mirror| {
            matches!(mirror.waiting_code, None | Some(ReasonCode::RegionsBlocked))
                && mirror
                    .replicas
                    .iter()
                    .any(|replica| replica.condition == ReplicaCondition::Missing)
        });
        open.count() == STRIPES
    }

    /// Compares all replicas block by block. Only the copies that `damage` has changed may be bad.
    /// A slow machine can time out during the comparison, which is then repeated after the resync.
    pub async fn compare(&self, damage: &Damage) -> Result<u64> {
        const TRIES: usize = 6;
        let mut skipped = Vec::new();
        for _ in 0..TRIES {
            let cluster =
                Cluster::find(Some(&self.config)).map_err(|failure| anyhow!("{failure}"))?;
            let found = verify::compare(&cluster, VOLUME, false, false).await;
            let found = found.map_err(|failure| anyhow!("{failure}"))?;
            let (injected, others): (Vec<_>, Vec<_>) =
                found.told.iter().partition(|told| damage.explains(told));
            let unexplained = found.differences - injected.len() as u64;
            let others: Vec<String> = others.iter().map(ToString::to_string).collect();
            ensure!(
                unexplained == 0,
                "{unexplained} blocks differ: {}",
                others.join("\n")
            );
            if found.skipped.is_empty() {
                return Ok(found.compared);
            }
            skipped = found.skipped;
            self.wait("all replicas to be in sync", async || {
                Ok(self.out_of_sync().await?.is_none().then_some(()))
            })
            .await?;
        }
        bail!(
            "replicas could not be compared in {TRIES} attempts; the last one skipped {skipped:?}"
        )
    }

    /// Waits until `done` returns a value. Fails if a machine or daemon exits meanwhile.
    pub async fn wait<T>(
        &self,
        what: &str,
        mut done: impl AsyncFnMut() -> Result<Option<T>>,
    ) -> Result<T> {
        let until = Instant::now() + TIMEOUT;
        loop {
            if let Some(value) = done().await? {
                return Ok(value);
            }
            self.check()?;
            ensure!(
                Instant::now() < until,
                "timed out after {TIMEOUT:?} waiting for {what}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if a machine or daemon has exited unexpectedly.
    pub fn check(&self) -> Result<()> {
        self.machines.iter().try_for_each(Machine::check)?;
        self.witnesses.iter().try_for_each(Daemon::check)?;
        self.gateway.check()
    }
}

fn in_sync(status: &ClusterStatus, volume: &VolumeInfo) -> bool {
    let committed = volume
        .mirrors
        .iter()
        .all(|mirror| mirror.in_sync.members.len() == mirror.replicas.len());
    let Owner::Heard(session) = status::owner(status, volume) else {
        return false;
    };
    let mirrors = &session.report.mirrors;
    let reported = mirrors.iter().all(|mirror| {
        mirror.waiting.is_none()
            && mirror
                .replicas
                .iter()
                .all(|replica| replica.condition == ReplicaCondition::InSync)
    });
    committed && reported && mirrors.len() == volume.mirrors.len()
}

/// The kernel, and an initramfs with the program and every node's configuration.
fn image(dir: &Path, machines: &[Machine], pools: Pools, cpus: u8) -> Result<Image> {
    let etc = dir.join("etc");
    std::fs::create_dir_all(&etc)?;
    for machine in machines {
        let Machine { number, .. } = machine;
        let name = machine.name();
        let address = machine.address();
        let text = format!(
            "id = {number}\nname = \"{name}\"\nrole = \"node\"\ndir = \"/srv/state\"\ninsecure = true\n\
             control_listen = \"{address}:7400\"\ndata_listen = \"{address}:7401\"\n{}",
            pools.config()
        );
        std::fs::write(etc.join(format!("{name}.toml")), text)?;
    }
    let initrd = dir.join("initrd.img");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("vm/guest");
    let program = program()?;
    let words = ["--initrd", text(&program)?, text(&initrd)?, text(&etc)?];
    let base = run(&script, &words)?;
    let debian = match pools {
        Pools::Files => None,
        Pools::Lvm => {
            let found = run(script.with_file_name("image"), &["--find"])
                .context("run tests/vm/image first")?;
            Some(Path::new(found.trim()).join("root.img"))
        }
    };
    Ok(Image {
        kernel: Path::new(base.trim()).join("vmlinux"),
        initrd,
        debian,
        cpus,
    })
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("the path is not UTF-8")
}

fn configure_host(dir: &Path) -> Result<()> {
    for number in [1, 2] {
        let state = dir.join(format!("witness-{number}"));
        let text = format!(
            "id = {}\nname = \"witness-{number}\"\nrole = \"witness\"\ndir = {state:?}\ninsecure = true\n\
             control_listen = \"{HOST}:74{number}0\"\n",
            NODES + number,
        );
        std::fs::write(dir.join(format!("witness-{number}.toml")), text)?;
    }
    let nodes = (1..=NODES).map(|number| format!("10.99.0.1{number}:7400"));
    let members: Vec<String> = nodes
        .chain([1, 2].map(|number| format!("{HOST}:74{number}0")))
        .collect();
    let text = format!(
        "name = \"gateway-1\"\nmembers = {members:?}\nlisten = \"{HOST}:7500\"\nportal = \"{HOST}:3260\"\n\
         insecure = true\n"
    );
    std::fs::write(dir.join("gateway-1.toml"), text)?;
    Ok(())
}
