//! The test network. Each process has a network namespace with one link to a bridge, which the
//! initiators also use. Packets are dropped on arrival, so each direction can be cut separately.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use cli::config::ClusterConfig;
use client::gateway::{GatewayConfig, UnlockConfig};
use node::control::NodeConfig;
use node::control::config::PoolConfig;
use proto::cluster::{ClusterDefinition, Protocol, Role};
use proto::id::{ClusterId, NodeId};
use rustix::process::{Pid, Signal};

use super::run::VOLUME;

/// Nodes and witnesses together.
const VOTERS: usize = 5;
/// Size of a node's disk in bytes.
const DISK: u64 = 384 << 20;
/// The same beside an encrypted volume, of which up to six snapshots each keep a copy of the load's
/// working set.
const DISK_WITH_SNAPSHOTS: u64 = 768 << 20;
/// Pools per node, all on its one disk.
pub(super) const POOLS: u32 = 3;
/// Capacity of a pool in bytes. Replica files are sparse, so it leaves room for resizes beyond the
/// disk's size.
const POOL: u64 = 8 << 30;
const CONTROL_PORT: u16 = 7400;
const DATA_PORT: u16 = 7401;
const PORTAL_PORT: u16 = 3260;
const NVME_PORT: u16 = 4420;
/// How long both ends of a connection get resets.
const RESETS_LAST: Duration = Duration::from_millis(150);
/// Interval for refilling a full disk.
const FILL_AGAIN: Duration = Duration::from_millis(20);

/// A process's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Node,
    Witness,
    Gateway,
}

/// One process and its address.
pub struct Member {
    pub name: String,
    pub kind: Kind,
    pub addr: Ipv4Addr,
    child: Option<Child>,
}

impl Member {
    /// The address of its gRPC services.
    pub fn control(&self) -> SocketAddr {
        (self.addr, CONTROL_PORT).into()
    }
    /// The address of a gateway's portal.
    pub fn portal(&self) -> SocketAddr {
        (self.addr, PORTAL_PORT).into()
    }

    /// The address of a gateway's portal for this protocol.
    pub fn portal_for(&self, protocol: Protocol) -> SocketAddr {
        match protocol {
            Protocol::Iscsi => self.portal(),
            Protocol::Nvme => (self.addr, NVME_PORT).into(),
        }
    }
}

/// A port on the bridge: the index of a process, or the number of processes for the initiators.
pub type Place = usize;

/// Keeps a disk full.
struct Filler {
    stop: Arc<AtomicBool>,
    task: std::thread::JoinHandle<()>,
}

/// The network, the disks and the processes.
pub struct Lab {
    dir: PathBuf,
    pub members: Vec<Member>,
    cuts: BTreeMap<(Place, Place), u32>,
    fillers: BTreeMap<Place, Filler>,
    pub definition: ClusterDefinition,
}

fn tool(command: &mut Command) -> Result<()> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("{command:?}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}", said.trim());
    Ok(())
}

fn ip(words: &str) -> Result<()> {
    tool(Command::new("ip").args(words.split_whitespace()))
}

fn netns(name: &str) -> String {
    format!("--net=/run/netns/{name}")
}

/// Each namespace has one set of addresses whose packets it drops, and one that it answers with
/// resets.
const RULES: &str = "table ip chaos {
    set drops { type ipv4_addr; }
    set resets { type ipv4_addr; }
    chain arriving {
        type filter hook input priority 0; policy accept;
        ip saddr @drops drop
        ip saddr @resets tcp flags & rst == 0 reject with tcp reset
    }
}";

impl Lab {
    /// Assigns names and addresses to three nodes, two witnesses and the gateways, without creating
    /// anything.
    pub fn new(dir: &Path, gateways: usize) -> Self {
        Self::with_nodes(dir, 3, gateways)
    }

    /// Like [`Self::new`], with witnesses for the votes that the nodes leave.
    pub(super) fn with_nodes(dir: &Path, nodes: usize, gateways: usize) -> Self {
        let named = |kind: Kind, word: &str, count: usize, first: u8| -> Vec<Member> {
            let member = |n: usize| Member {
                name: format!("{word}-{}", n + 1),
                kind,
                addr: Ipv4Addr::new(10, 99, 0, first + n as u8),
                child: None,
            };
            (0..count).map(member).collect()
        };
        let mut members = named(Kind::Node, "node", nodes, 1);
        members.extend(named(Kind::Witness, "witness", VOTERS - nodes, 11));
        members.extend(named(Kind::Gateway, "gateway", gateways, 21));
        let voters = members.iter().filter(|member| member.kind != Kind::Gateway);
        let voters = (1..)
            .zip(voters)
            .map(|(id, member)| proto::cluster::Member {
                id: NodeId(id),
                name: member.name.clone(),
                role: if member.kind == Kind::Node {
                    Role::Node
                } else {
                    Role::Witness
                },
                control_addr: member.control().to_string(),
                data_addr: if member.kind == Kind::Node {
                    format!("{}:{DATA_PORT}", member.addr)
                } else {
                    String::new()
                },
            });
        let definition = ClusterDefinition {
            id: ClusterId(uuid::Uuid::new_v4()),
            name: "chaos".into(),
            members: voters.collect(),
        };
        Self {
            dir: dir.to_owned(),
            members,
            cuts: BTreeMap::new(),
            fillers: BTreeMap::new(),
            definition,
        }
    }

    /// Creates the namespaces, links and disks, and writes the configurations. This process must
    /// already be in private namespaces.
    ///
    /// # Errors
    /// An external tool fails.
    pub fn set_up(dir: &Path, gateways: usize) -> Result<Self> {
        Self::new(dir, gateways).create(false)
    }

    /// Like [`Self::set_up`]. If `is_encrypted`, the gateways unlock the volume with
    /// [`Self::key_file`] when they start.
    pub(super) fn create(self, is_encrypted: bool) -> Result<Self> {
        self.make_network()?;
        for member in &self.members {
            self.make_home(member, is_encrypted)?;
        }
        std::fs::write(
            self.key_file(),
            [uuid::Uuid::new_v4(), uuid::Uuid::new_v4()]
                .map(uuid::Uuid::into_bytes)
                .concat(),
        )?;
        let gateways: Vec<&str> = self
            .of(Kind::Gateway)
            .into_iter()
            .map(|place| self.name(place))
            .collect();
        cli::dev::tls::provision(
            &self.definition,
            &gateways,
            |name| self.tls_dir(name),
            &self.tls_dir("admin"),
        )?;
        self.cluster_config()
            .save(&self.config_path())
            .map_err(|failure| anyhow::anyhow!("{failure}"))?;
        // Without `tests/chaos --binary`, the daemons run this same executable, even if its file is
        // replaced meanwhile. Under the link's name it acts as the `cluster` command.
        let own = || format!("/proc/{}/exe", std::process::id()).into();
        std::os::unix::fs::symlink(
            std::env::var_os("MD99_TESTS_PROGRAM").unwrap_or_else(own),
            self.program(),
        )?;
        Ok(self)
    }

    fn make_network(&self) -> Result<()> {
        // ip(8) stores namespace names under /run. A private tmpfs hides the host's.
        tool(Command::new("mount").args(["-t", "tmpfs", "run", "/run"]))?;
        ip("link set lo up")?;
        ip("link add bridge type bridge")?;
        ip(&format!(
            "addr add {}/24 dev bridge",
            self.addr(self.initiators())
        ))?;
        ip("link set bridge up")?;
        for (number, member) in self.members.iter().enumerate() {
            let name = &member.name;
            ip(&format!("netns add {name}"))?;
            ip(&format!(
                "link add link{number} type veth peer name eth0 netns {name}"
            ))?;
            ip(&format!("link set link{number} master bridge up"))?;
            ip(&format!("-n {name} addr add {}/24 dev eth0", member.addr))?;
            ip(&format!("-n {name} link set eth0 up"))?;
            ip(&format!("-n {name} link set lo up"))?;
        }
        (0..=self.initiators()).try_for_each(|place| self.nft(place, RULES))
    }

    fn make_home(&self, member: &Member, is_encrypted: bool) -> Result<()> {
        let home = self.home(member);
        std::fs::create_dir_all(&home)?;
        let text = if member.kind == Kind::Gateway {
            let unlock = UnlockConfig {
                volume: VOLUME.into(),
                key_file: Some(self.key_file()),
                key_command: None,
            };
            toml::to_string(&GatewayConfig {
                name: member.name.clone(),
                members: self.cluster_config().members,
                listen: member.control().to_string(),
                portal: member.portal().to_string(),
                threads: Some(2),
                tls: Some(self.tls_dir(&member.name)),
                unlock: if is_encrypted {
                    vec![unlock]
                } else {
                    Vec::new()
                },
                ..Default::default()
            })?
        } else {
            let storage = member.kind == Kind::Node;
            let disk = home.join("disk");
            if storage {
                std::fs::create_dir_all(&disk)?;
                let size = format!(
                    "size={}",
                    if is_encrypted {
                        DISK_WITH_SNAPSHOTS
                    } else {
                        DISK
                    }
                );
                tool(
                    Command::new("mount")
                        .args(["-t", "tmpfs", "-o", &size, "disk"])
                        .arg(&disk),
                )?;
            }
            let pool = |number| {
                PoolConfig::directory(
                    format!("pool-{number}"),
                    disk.join(format!("pool-{number}")),
                    Some(POOL),
                )
            };
            let pools: Vec<PoolConfig> = (1..=if storage { POOLS } else { 0 }).map(pool).collect();
            for pool in &pools {
                std::fs::create_dir_all(&pool.path)?;
            }
            let id = self
                .definition
                .members
                .iter()
                .find(|m| m.name == member.name)
                .context("a voter")?
                .id;
            toml::to_string(&NodeConfig {
                id,
                name: member.name.clone(),
                role: if storage { Role::Node } else { Role::Witness },
                dir: home.join("state"),
                control_listen: member.control(),
                data_listen: storage.then(|| (member.addr, DATA_PORT).into()),
                insecure: false,
                advertise: None,
                zone: None,
                // Such a node uses its workers and mirror threads without being saturated.
                threads: (storage && id.0 % 2 == 1).then_some(2),
                metrics_listen: None,
                tls: Some(self.tls_dir(&member.name)),
                pools,
                cluster: None,
            })?
        };
        std::fs::write(self.config_file(member), text)?;
        Ok(())
    }

    fn home(&self, member: &Member) -> PathBuf {
        self.dir.join(&member.name)
    }
    fn tls_dir(&self, name: &str) -> PathBuf {
        self.dir.join(name).join("tls")
    }
    fn config_file(&self, member: &Member) -> PathBuf {
        self.home(member).join("config.toml")
    }
    /// The secret of an encrypted volume.
    pub(super) fn key_file(&self) -> PathBuf {
        self.dir.join("volume.key")
    }
    /// The directory for backups, which no fault strikes.
    pub(super) fn repository(&self) -> PathBuf {
        self.dir.join("repository")
    }
    /// The `cluster` command.
    pub(super) fn program(&self) -> PathBuf {
        self.dir.join("cluster")
    }
    /// `cluster.toml`.
    pub fn config_path(&self) -> PathBuf {
        self.dir.join("cluster.toml")
    }
    fn cluster_config(&self) -> ClusterConfig {
        let members = self
            .definition
            .members
            .iter()
            .map(|member| member.control_addr.clone())
            .collect();
        ClusterConfig {
            name: self.definition.name.clone(),
            iqn_prefix: None,
            id: self.definition.id,
            members,
            tls: Some(self.tls_dir("admin")),
        }
    }

    /// The initiators' port.
    pub fn initiators(&self) -> Place {
        self.members.len()
    }
    /// The processes with this role.
    pub fn of(&self, kind: Kind) -> Vec<Place> {
        (0..self.members.len())
            .filter(|place| self.members[*place].kind == kind)
            .collect()
    }
    /// The process with this name.
    pub fn named(&self, name: &str) -> Option<Place> {
        self.members.iter().position(|member| member.name == name)
    }
    /// A place's name.
    pub fn name(&self, place: Place) -> &str {
        self.members
            .get(place)
            .map_or("initiators", |member| &member.name)
    }
    fn addr(&self, place: Place) -> Ipv4Addr {
        self.members
            .get(place)
            .map_or(Ipv4Addr::new(10, 99, 0, 254), |member| member.addr)
    }

    fn nft(&self, place: Place, script: &str) -> Result<()> {
        let mut command = match self.members.get(place) {
            Some(member) => {
                let mut command = Command::new("nsenter");
                command.arg(netns(&member.name)).arg("nft");
                command
            }
            None => Command::new("nft"),
        };
        tool(command.arg(script))
    }

    /// Starts a process that is down.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start(&mut self, place: Place) -> Result<()> {
        let member = &self.members[place];
        ensure!(member.child.is_none(), "{} runs", member.name);
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_file(place))?;
        let role = if member.kind == Kind::Gateway {
            "gateway"
        } else {
            "node"
        };
        let child = Command::new("nsenter")
            .arg(netns(&member.name))
            .arg(self.program())
            .arg(role)
            .arg("--config")
            .arg(self.config_file(member))
            .env_remove("MD99_CONFIG")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        self.members[place].child = Some(child);
        Ok(())
    }

    /// SIGKILL; the process is gone when this returns.
    ///
    /// # Errors
    /// The process is not running.
    pub fn kill(&mut self, place: Place) -> Result<()> {
        let Some(mut child) = self.members[place].child.take() else {
            bail!("{} is down", self.name(place))
        };
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// SIGSTOP or SIGCONT.
    ///
    /// # Errors
    /// The process is not running.
    pub fn stop(&mut self, place: Place, stop: bool) -> Result<()> {
        let member = &self.members[place];
        let Some(child) = &member.child else {
            bail!("{} is down", member.name)
        };
        let signal = if stop { Signal::STOP } else { Signal::CONT };
        rustix::process::kill_process(Pid::from_child(child), signal)?;
        Ok(())
    }

    /// Describes a process that exited unexpectedly, if there is one.
    pub fn ended(&mut self) -> Option<String> {
        let logs: Vec<PathBuf> = (0..self.members.len())
            .map(|place| self.log_file(place))
            .collect();
        for (place, member) in self.members.iter_mut().enumerate() {
            if let Some(Ok(Some(status))) = member.child.as_mut().map(Child::try_wait) {
                member.child = None;
                let log = std::fs::read(&logs[place]).unwrap_or_default();
                let log = String::from_utf8_lossy(&log);
                let lines: Vec<&str> = log.lines().collect();
                let last = lines[lines.len().saturating_sub(8)..].join("\n    ");
                return Some(format!(
                    "{} exited unexpectedly ({status}):\n    {last}",
                    member.name
                ));
            }
        }
        None
    }

    /// The path of a process's log.
    pub fn log_file(&self, place: Place) -> PathBuf {
        self.home(&self.members[place]).join("log")
    }

    /// Peak resident memory of a running process, in KiB.
    pub fn peak_kib(&self, place: Place) -> Option<u64> {
        let child = self.members[place].child.as_ref()?;
        procfs::process::Process::new(child.id().try_into().ok()?)
            .ok()?
            .status()
            .ok()?
            .vmhwm
    }

    /// Drops all packets from `from` to `to`.
    ///
    /// # Errors
    /// `nft` fails.
    pub fn cut(&mut self, from: Place, to: Place) -> Result<()> {
        let count = self.cuts.entry((from, to)).or_default();
        *count += 1;
        if *count > 1 {
            return Ok(());
        }
        self.nft(
            to,
            &format!("add element ip chaos drops {{ {} }}", self.addr(from)),
        )
    }

    /// Undoes one [`Self::cut`].
    ///
    /// # Errors
    /// `nft` fails.
    pub fn heal(&mut self, from: Place, to: Place) -> Result<()> {
        let Some(count) = self.cuts.get_mut(&(from, to)) else {
            return Ok(());
        };
        *count -= 1;
        if *count > 0 {
            return Ok(());
        }
        self.cuts.remove(&(from, to));
        self.nft(
            to,
            &format!("delete element ip chaos drops {{ {} }}", self.addr(from)),
        )
    }

    /// Resets the active connections between two ports.
    ///
    /// # Errors
    /// `nft` fails.
    pub fn reset(&self, a: Place, b: Place) -> Result<()> {
        let ways = [(a, b), (b, a)];
        for (from, to) in ways {
            self.nft(
                to,
                &format!("add element ip chaos resets {{ {} }}", self.addr(from)),
            )?;
        }
        std::thread::sleep(RESETS_LAST);
        for (from, to) in ways {
            self.nft(
                to,
                &format!("delete element ip chaos resets {{ {} }}", self.addr(from)),
            )?;
        }
        Ok(())
    }

    /// Fills a node's disk, and keeps it full.
    ///
    /// # Errors
    /// The filler file cannot be created.
    pub fn fill(&mut self, place: Place) -> Result<()> {
        ensure!(
            !self.fillers.contains_key(&place),
            "{} is being filled",
            self.name(place)
        );
        let mut file = File::create(self.filler(place))?;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let task = std::thread::spawn(move || {
            let piece = vec![0x5a; 1 << 20];
            while !stopped.load(Ordering::Relaxed) {
                // Space that a discard frees is taken again at once.
                if file.write_all(&piece).is_err() {
                    std::thread::sleep(FILL_AGAIN);
                }
            }
        });
        self.fillers.insert(place, Filler { stop, task });
        Ok(())
    }

    /// Undoes [`Self::fill`].
    ///
    /// # Errors
    /// The filler file cannot be removed.
    pub fn unfill(&mut self, place: Place) -> Result<()> {
        let Some(filler) = self.fillers.remove(&place) else {
            return Ok(());
        };
        filler.stop.store(true, Ordering::Relaxed);
        let _ = filler.task.join();
        std::fs::remove_file(self.filler(place))?;
        Ok(())
    }

    fn filler(&self, place: Place) -> PathBuf {
        self.home(&self.members[place]).join("disk/filler")
    }

    /// Copies the nodes' disks next to the logs, because their mounts end with this process.
    pub fn keep_disks(&self) {
        for place in self.of(Kind::Node) {
            let home = self.home(&self.members[place]);
            let mut copy = Command::new("cp");
            copy.args(["-a", "--sparse=always"])
                .arg(home.join("disk"))
                .arg(home.join("kept"));
            let _ = copy.status();
        }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for filler in std::mem::take(&mut self.fillers).into_values() {
            filler.stop.store(true, Ordering::Relaxed);
            let _ = filler.task.join();
        }
        for member in &mut self.members {
            if let Some(mut child) = member.child.take() {
                let _ = child.kill();
                let _ = child.wait();
            }
            if member.kind == Kind::Node {
                // Unmount the disk, so that its directory can be removed.
                let disk = self.dir.join(&member.name).join("disk");
                let _ = tool(Command::new("umount").arg(disk));
            }
        }
    }
}
