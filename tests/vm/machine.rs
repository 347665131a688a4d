//! A node's virtual machine, and the network that joins it to the others and to the host.
//!
//! ```text
//!  10.99.0.1  bridge: witnesses, gateway, load        10.99.0.11, .12, .13  node-1, node-2, node-3
//! ```
//!
//! The bridge and the machines' taps are in this process's own network namespace. A tap outlives
//! its machine, like a switch port, so packets to a dead machine are dropped silently.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

pub const BLOCK_BYTES: usize = 4096;
/// The host's address.
pub const HOST: &str = "10.99.0.1";
/// Memory of a machine in MiB. The initramfs may fill only half of what is free, and has about 120
/// with an unoptimised program.
const MEMORY: u32 = 512;
/// Size of a machine's disk in bytes. It has room for a full replica of each mirror.
const DISK: u64 = 2 << 30;
/// Memory in MiB of a machine that also runs the LVM tools.
const LVM_MEMORY: u32 = 512;
/// Size of each of the two physical volumes.
const LVM_DISK_BYTES: u64 = 768 << 20;
/// The start of a physical volume that holds old data. The rest of its image is sparse.
const OLD_DATA_BYTES: usize = 128 << 20;

/// Runs a command that must succeed and returns its standard output.
pub fn run(program: impl AsRef<std::ffi::OsStr>, args: &[&str]) -> Result<String> {
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null());
    let output = command.output().with_context(|| format!("{command:?}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{command:?}: {}: {}",
        output.status,
        said.trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Whether a tool is installed.
pub fn have(tool: &str) -> bool {
    Command::new(tool)
        .arg("--version")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok()
}

/// Makes the bridge, and a tap for each machine.
pub fn network(machines: u32) -> Result<()> {
    let ip = |words: &str| run("ip", &words.split(' ').collect::<Vec<_>>()).map(drop);
    ip("link set lo up")?;
    ip("link add br0 type bridge")?;
    ip(&format!("addr add {HOST}/24 dev br0"))?;
    ip("link set br0 up")?;
    for number in 1..=machines {
        ip(&format!("tuntap add tap{number} mode tap"))?;
        ip(&format!("link set tap{number} master br0"))?;
        ip(&format!("link set tap{number} up"))?;
    }
    Ok(())
}

/// The file systems that nodes are tested on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    /// The name that `mount` uses.
    pub fn word(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }
}

/// Where the nodes keep their replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pools {
    /// Two directories.
    Files,
    /// A volume group and a thin pool, which `init` creates on the first boot.
    Lvm,
}

impl Pools {
    /// Parses the value of `--pools`.
    pub fn parse(word: &str) -> Result<Self> {
        match word {
            "files" => Ok(Self::Files),
            "lvm" => Ok(Self::Lvm),
            _ => bail!("expected files or lvm"),
        }
    }

    /// The `[[pools]]` tables of a node's configuration.
    pub fn config(self) -> String {
        let places = match self {
            Self::Files => [
                r#"path = "/srv/pools/pool-1""#,
                r#"path = "/srv/pools/pool-2""#,
            ],
            Self::Lvm => [r#"lvm = "thick""#, r#"lvm = "thin/pool""#],
        };
        (1..)
            .zip(places)
            .map(|(n, place)| format!("[[pools]]\nname = \"pool-{n}\"\n{place}\n"))
            .collect()
    }
}

/// The files that every machine boots from.
pub struct Image {
    pub kernel: PathBuf,
    pub initrd: PathBuf,
    /// The Debian root disk with the LVM tools; only for [`Pools::Lvm`].
    pub debian: Option<PathBuf>,
    /// With two CPUs, a node's threads run at the same time when the power fails.
    pub cpus: u8,
}

/// A node's virtual machine.
pub struct Machine {
    /// Counted from 1; also the node ID.
    pub number: u32,
    pub file_system: FileSystem,
    dir: PathBuf,
    qemu: Option<Child>,
}

impl Machine {
    /// Creates the machine with an empty disk, without starting it.
    pub fn new(dir: &Path, number: u32, file_system: FileSystem) -> Result<Self> {
        let machine = Self {
            number,
            file_system,
            dir: dir.to_owned(),
            qemu: None,
        };
        let disk = machine.disk();
        File::create(&disk)?.set_len(DISK)?;
        let disk = disk.to_str().context("the path is not UTF-8")?;
        match file_system {
            FileSystem::Ext4 => run(
                "mkfs.ext4",
                &["-q", "-F", "-E", "lazy_itable_init=0,nodiscard", disk],
            )?,
            FileSystem::Xfs => run("mkfs.xfs", &["-q", "-f", "-K", disk])?,
        };
        Ok(machine)
    }

    /// The node's name.
    pub fn name(&self) -> String {
        format!("node-{}", self.number)
    }

    /// The node's address.
    pub fn address(&self) -> String {
        format!("10.99.0.1{}", self.number)
    }

    /// Whether its node accepts control connections.
    pub async fn is_listening(&self) -> bool {
        let connect = tokio::net::TcpStream::connect((self.address(), 7400));
        let outcome = tokio::time::timeout(std::time::Duration::from_secs(1), connect).await;
        matches!(outcome, Ok(Ok(_)))
    }

    fn disk(&self) -> PathBuf {
        self.dir.join(format!("{}.img", self.name()))
    }

    fn physical_volume_paths(&self) -> [PathBuf; 2] {
        ["thick", "thin"].map(|kind| self.dir.join(format!("{}-{kind}.img", self.name())))
    }

    /// The disk images that may hold replicas.
    pub fn images(&self) -> Vec<PathBuf> {
        self.physical_volume_paths()
            .into_iter()
            .chain([self.disk()])
            .filter(|image| image.exists())
            .collect()
    }

    /// The images of the thick and the thin physical volume. A new image begins with old data, which
    /// must never show.
    fn physical_volumes(&self) -> Result<[PathBuf; 2]> {
        let images = self.physical_volume_paths();
        for image in images.iter().filter(|image| !image.exists()) {
            std::fs::write(image, vec![0x5a; OLD_DATA_BYTES])?;
            File::options()
                .write(true)
                .open(image)?
                .set_len(LVM_DISK_BYTES)?;
        }
        Ok(images)
    }

    /// Starts qemu. With `lazy`, the kernel writes to the disk only on a flush.
    pub fn boot(&mut self, image: &Image, lazy: bool) -> Result<()> {
        assert!(self.qemu.is_none(), "{} is already running", self.name());
        let file = |path: &Path| {
            path.to_str()
                .map(str::to_owned)
                .context("the path is not UTF-8")
        };
        let number = self.number;
        let fs = self.file_system.word();
        let said = |what: &str| file(&self.dir.join(format!("{}.{what}", self.name())));
        // An oops ends the guest, and the test with it. Watchdogs are off because slow emulation
        // trips them. The clock is the HPET, whose rate is known. On a busy host, calibrating the
        // TSC or the APIC timer can be wrong by more than the 1 % that the cluster allows. The
        // kernel passes MD99_NO_BUSY_POLL on in the environment, because the machines may have more
        // CPUs than the host.
        let (pools, memory) = if image.debian.is_some() {
            ("lvm", LVM_MEMORY)
        } else {
            ("files", MEMORY)
        };
        let cmdline = format!(
            "console=ttyS0 quiet panic=-1 oops=panic net.ifnames=0 mitigations=off nokaslr notsc nolapic_timer \
             no_timer_check clocksource=hpet nowatchdog rcupdate.rcu_cpu_stall_suppress=1 audit=0 apparmor=0 \
             random.trust_cpu=1 cryptomgr.notests norandmaps MD99_NO_BUSY_POLL=true node={number} fs={fs} \
             pools={pools} lazy={}",
            u8::from(lazy)
        );
        // With a thread for each of several CPUs, qemu 7.2 sometimes crashes while the guest boots.
        let accelerator = if image.cpus > 1 {
            "tcg,tb-size=128,thread=single"
        } else {
            "tcg,tb-size=128"
        };
        let mut qemu = Command::new("qemu-system-x86_64");
        // No AVX: emulated, it is slower than the code that it replaces.
        // `power_on` in `lib.sh` says why cx16 is off.
        qemu.args([
            "-accel",
            accelerator,
            "-cpu",
            "Nehalem,+rdrand,+pclmulqdq,-cx16",
        ])
        .args(["-smp", &image.cpus.to_string(), "-m", &memory.to_string()])
        .args([
            "-machine",
            "q35,graphics=off,vmport=off,hpet=on",
            "-nodefaults",
            "-no-user-config",
        ])
        .args(["-display", "none", "-no-reboot", "-append", &cmdline])
        .args([
            "-kernel",
            &file(&image.kernel)?,
            "-initrd",
            &file(&image.initrd)?,
        ])
        .args([
            "-chardev",
            &format!("file,id=console,path={},append=on", said("console")?),
        ])
        .args([
            "-chardev",
            &format!("file,id=log,path={},append=on", said("log")?),
        ])
        .args(["-serial", "chardev:console", "-device", "virtio-serial-pci"])
        .args([
            "-device",
            "virtserialport,chardev=log",
            "-device",
            "virtio-rng-pci",
        ])
        .args([
            "-drive",
            &format!(
                "file={},format=raw,if=virtio,cache=writeback",
                file(&self.disk())?
            ),
        ])
        .args([
            "-netdev",
            &format!("tap,id=net,ifname=tap{number},script=no,downscript=no"),
        ])
        .args([
            "-device",
            &format!("virtio-net-pci,netdev=net,romfile=,mac=52:54:00:99:00:0{number}"),
        ])
        .stdin(Stdio::null());
        if let Some(debian) = &image.debian {
            qemu.args([
                "-drive",
                &format!("file={},format=raw,if=virtio,snapshot=on", file(debian)?),
            ]);
            for disk in self.physical_volumes()? {
                qemu.args([
                    "-drive",
                    &format!("file={},format=raw,if=virtio,cache=writeback", file(&disk)?),
                ]);
            }
        }
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.join(format!("{}.qemu", self.name())))?;
        self.qemu = Some(
            qemu.stdout(log.try_clone()?)
                .stderr(log)
                .spawn()
                .context("qemu-system-x86_64")?,
        );
        Ok(())
    }

    /// Kills qemu without waiting, so that several machines can be cut at once. Call `collect`
    /// afterwards.
    pub fn cut(&mut self) -> Result<()> {
        self.qemu
            .as_mut()
            .expect("it runs")
            .kill()
            .context("cannot kill qemu")
    }

    /// Waits until the killed qemu has exited and released its disk.
    pub fn collect(&mut self) -> Result<()> {
        if let Some(mut qemu) = self.qemu.take() {
            qemu.wait()?;
        }
        Ok(())
    }

    /// Fails if qemu has exited unexpectedly.
    pub fn check(&self) -> Result<()> {
        let Some(qemu) = &self.qemu else {
            return Ok(());
        };
        ensure!(
            !has_ended(qemu)?,
            "the machine of {} exited unexpectedly",
            self.name()
        );
        Ok(())
    }
}

/// Visits the blocks of a sparse image, with their offsets. The guests' file systems and LVM keep
/// blocks aligned.
pub fn scan(image: &Path, mut visit: impl FnMut(u64, &[u8])) -> Result<()> {
    let file = File::open(image)?;
    let size = file.metadata()?.len();
    let mut data = vec![0; BLOCK_BYTES];
    let mut offset = 0;
    while offset < size {
        offset = match seek(&file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => break,
            next => next? / BLOCK_BYTES as u64 * BLOCK_BYTES as u64,
        };
        file.read_exact_at(&mut data, offset)?;
        visit(offset, &data);
        offset += BLOCK_BYTES as u64;
    }
    Ok(())
}

/// Whether a child has exited. It is not reaped.
pub fn has_ended(child: &Child) -> Result<bool> {
    use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
    let pid = Pid::from_raw(child.id() as i32).context("a pid")?;
    let ended = waitid(
        WaitId::Pid(pid),
        WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT,
    )?;
    Ok(ended.is_some())
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Some(qemu) = &mut self.qemu {
            let _ = qemu.kill();
            let _ = qemu.wait();
        }
    }
}
