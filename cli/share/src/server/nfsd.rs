//! The kernel's NFS server in this thread's namespaces, and `nfsdcld`, which records its clients.

use std::fs::{self, File};
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use cli_host::package::Package;
use cli_host::{Failure, Outcome};
use client_gateway::gateway::shares::Order;
use proto_base::id::VolumeId;
use proto_cluster::cluster::NFS_PORT;

use super::files::{BASE, EXPORT, clients_directory, mount_at};
use crate::nfs::rpc::MAX_DATA_BYTES;
use crate::relay::access::Access;
use crate::relay::{NFSD_CONNECTIONS, SHARED_TURNS};
use crate::{Attempt, sys};

pub const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), NFS_PORT);
const CONTROL: &str = "/proc/fs/nfsd";
pub const CACHES: &str = "/proc/thread-self/net/rpc";
/// The records of the host's own server, which nfsdcld would import and then delete.
const HOST_STATE: &str = "/var/lib/nfs";
const LEASE_S: &str = "15";
/// It ends sooner once every recorded client has reclaimed its locks.
const GRACE_S: &str = "20";
/// Threads for the probe, for renewals, and for connections that have not been counted yet.
const SPARE_THREADS: usize = 8;
const TRACKER_TIMEOUT: Duration = Duration::from_secs(60);

/// The top 12 bits of an export's number, by which the shutdown guard recognises a mounted share.
const FSID_MARK: u32 = 0x499 << 20;

// The flags of an export, from `linux/nfsd/export.h`. Without ASYNC, a change is committed before
// its reply.
const READ_ONLY: u32 = 0x1;
const ANY_PORT: u32 = 0x2;
const SQUASH_ROOT: u32 = 0x4;
const NO_SUBTREE_CHECK: u32 = 0x400;
const NUMBERED: u32 = 0x2000;

/// The export's number in file handles. The handles of a deleted share are stale in the next share
/// at its address.
pub fn fsid(volume: VolumeId) -> u32 {
    FSID_MARK | volume.0.as_fields().0 >> 12
}

/// Dropping it stops the server, once its threads have finished their calls.
pub struct Nfsd {
    tracker: Child,
    threads: usize,
}

impl Nfsd {
    pub fn start(order: &Order) -> Outcome<Self> {
        // Clients reclaim their locks only from a server of the same name (F5).
        let name = format!("md99-{}", order.volume);
        rustix::system::sethostname(name.as_bytes()).cannot("name the server")?;
        let pipes = format!("{BASE}/pipes");
        mount_at("nfsd", CONTROL, "nfsd", "")?;
        mount_at("rpc_pipefs", &pipes, "rpc_pipefs", "")?;
        if Path::new(HOST_STATE).exists() {
            mount_at("tmpfs", HOST_STATE, "tmpfs", "size=1m")?;
        }
        let mut command = Package::NfsServer.tool("nfsdcld")?.command();
        command.args(["--foreground", "--pipefsdir", &pipes, "--storagedir"]);
        command
            .arg(clients_directory(order.volume))
            .stdin(Stdio::null());
        sys::end_with_this_thread(&mut command);
        let mut nfsd = Self {
            tracker: command.spawn().cannot("start nfsdcld")?,
            threads: SHARED_TURNS + SPARE_THREADS,
        };
        let newest = if order.options.nfs_4_2 {
            "+4.2"
        } else {
            "-4.2"
        };
        control("versions", &format!("-2 -3 +4 -4.0 +4.1 {newest}"))?;
        control("nfsv4leasetime", LEASE_S)?;
        control("nfsv4gracetime", GRACE_S)?;
        control("max_block_size", &MAX_DATA_BYTES.to_string())?;
        // Linux 6.12 would keep only 64 connections that have shown no file handle. Later kernels
        // have that limit without the setting.
        if Path::new(CONTROL).join("max_connections").exists() {
            control("max_connections", &NFSD_CONNECTIONS.to_string())?;
        }
        export(order, Access::Write)?;
        export(order, Access::Read)?;
        nfsd.await_tracker()?;
        control("portlist", &format!("tcp {NFS_PORT}"))?;
        control("threads", &nfsd.threads.to_string())?;
        // The kernel removes the pipe if nfsdcld does not answer, and goes on without a record.
        if !Path::new(&pipes).join("nfsd/cld").exists() {
            return Err(Failure::new(
                "nfsd does not record its clients, so a failover would lose their locks",
            )
            .next("see `dmesg` and the share agent's log"));
        }
        Ok(nfsd)
    }

    /// Waits until nfsdcld has opened its database and watches for the kernel's pipe.
    fn await_tracker(&mut self) -> Outcome {
        let descriptors = format!("/proc/{}/fdinfo", self.tracker.id());
        let is_watch = |entry: fs::DirEntry| {
            fs::read_to_string(entry.path()).is_ok_and(|it| it.contains("inotify"))
        };
        let began = Instant::now();
        while !fs::read_dir(&descriptors).is_ok_and(|all| all.flatten().any(is_watch)) {
            self.check_tracker()?;
            if began.elapsed() > TRACKER_TIMEOUT {
                return Err(Failure::new("nfsdcld has not started in time"));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    pub fn check_tracker(&mut self) -> Outcome {
        match self.tracker.try_wait().cannot("watch nfsdcld")? {
            Some(status) => Err(Failure::new(format!("nfsdcld has ended ({status})"))
                .next("see the share agent's log")),
            None => Ok(()),
        }
    }

    /// Keeps a thread for every call that the relay may submit.
    pub async fn provide_for(&mut self, connections: usize) -> Outcome {
        let needed = SHARED_TURNS + connections;
        if self.threads < needed + SPARE_THREADS / 2 {
            self.threads = needed + SPARE_THREADS;
            let count = self.threads.to_string();
            let added = tokio::task::spawn_blocking(move || control("threads", &count));
            added.await.cannot("add threads")??;
        }
        Ok(())
    }
}

impl Drop for Nfsd {
    fn drop(&mut self) {
        if let Err(failure) = control("threads", "0") {
            tracing::warn!("{failure}");
        }
        let _ = self.tracker.kill();
        let _ = self.tracker.wait();
    }
}

/// Fills the caches that rpc.mountd would fill on demand.
fn export(order: &Order, access: Access) -> Outcome {
    let (domain, protection) = match access {
        Access::Write => ("writer", 0),
        Access::Read => ("reader", READ_ONLY),
    };
    let expiry = i32::MAX;
    let fsid = fsid(order.volume);
    let squash = if order.options.trust_root {
        0
    } else {
        SQUASH_ROOT
    };
    let flags = ANY_PORT | NO_SUBTREE_CHECK | NUMBERED | squash | protection;
    let fill =
        |cache: &str, entry: String| write_line(&format!("{CACHES}/{cache}/channel"), &entry);
    fill(
        "auth.unix.ip",
        format!("nfsd {} {expiry} {domain}", access.source()),
    )?;
    fill(
        "nfsd.export",
        format!("{domain} {EXPORT} {expiry} {flags} 65534 65534 {fsid}"),
    )?;
    // The number 0 is the server's root.
    for number in [0, fsid] {
        fill(
            "nfsd.fh",
            format!("{domain} 1 \\x{:08x} {expiry} {EXPORT}", number.to_be()),
        )?;
    }
    Ok(())
}

fn control(file: &str, value: &str) -> Outcome {
    write_line(&format!("{CONTROL}/{file}"), value)
}

/// The kernel takes the line in one write.
fn write_line(path: &str, line: &str) -> Outcome {
    let file = File::options().write(true).open(path);
    let written = file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
    written.cannot(&format!("write {line:?} to {path}"))
}
