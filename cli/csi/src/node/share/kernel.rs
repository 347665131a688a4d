//! The kernel's NFS client. It needs no program of nfs-utils.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use cli_host::mounts::MountInfo;
use rustix::thread::{UnshareFlags, unshare_unsafe};
use tokio::process::Command;
use tokio::time::timeout;
use tonic::Status;
use uuid::Uuid;

use crate::calls::internal;
use crate::node::filesystem::tool;
use crate::node::mount_point::MountPoint;
use crate::{Answer, names};

/// A mount's source is `md99-ID:/`. The kernel never resolves that name.
const SERVER_PREFIX: &str = "md99-";
const SERVERS_FILE: &str = "/proc/net/nfsfs/servers";
const MOUNT_TIMEOUT: Duration = Duration::from_secs(45);
/// The mount options of a class that apply to its shares. Others are meant for ext4, or would break
/// the failover.
const CLASS_OPTIONS: [&str; 14] = [
    "nosuid",
    "nodev",
    "noexec",
    "sync",
    "noac",
    "nocto",
    "actimeo",
    "acregmin",
    "acregmax",
    "acdirmin",
    "acdirmax",
    "lookupcache",
    "rsize",
    "wsize",
];

/// The id of the share that the driver has mounted there.
pub fn share_of(mount: &MountInfo) -> Option<Uuid> {
    if mount.fs_type != "nfs4" {
        return None;
    }
    let server = mount.mount_source.as_deref()?.strip_suffix(":/")?;
    server.strip_prefix(SERVER_PREFIX)?.parse().ok()
}

/// The mounts of all shares.
pub fn mounts() -> Answer<Vec<MountInfo>> {
    let table = std::fs::read("/proc/self/mountinfo")
        .map_err(|error| Status::internal(format!("cannot read the mount table: {error}")))?;
    Ok(String::from_utf8_lossy(&table)
        .lines()
        .filter_map(|line| MountInfo::from_line(line).ok())
        .filter(|mount| share_of(mount).is_some())
        .collect())
}

/// Whether the kernel still uses the share. That outlasts the entry in the mount table while data
/// is unwritten, or while another namespace has the mount.
pub fn is_in_use(id: Uuid) -> bool {
    match std::fs::read_to_string(SERVERS_FILE) {
        Ok(servers) => servers.contains(&format!("{SERVER_PREFIX}{id}")),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

pub fn options(relay: SocketAddr, flags: &[String], read_only: bool) -> String {
    let mut options = format!(
        "{},vers=4.1,hard,proto=tcp,addr={},port={},clientaddr=127.0.0.1",
        if read_only { "ro" } else { "rw" },
        relay.ip(),
        relay.port()
    );
    for flag in flags.iter().flat_map(|flag| flag.split(',')) {
        let name = flag.split_once('=').map_or(flag, |(name, _)| name);
        if CLASS_OPTIONS.contains(&name) {
            options.push(',');
            options.push_str(flag);
        }
    }
    options
}

pub async fn mount(node: &str, id: Uuid, options: &str, point: &MountPoint) -> Answer {
    let mut command = Command::from(tool("mount").map_err(internal)?.command());
    command
        .args(["--no-mtab", "--internal-only", "--no-canonicalize"])
        .args(["-t", "nfs4", "-o", options])
        .arg(format!("{SERVER_PREFIX}{id}:/"))
        .arg(point.path())
        .stdin(Stdio::null())
        .kill_on_drop(true);
    set_host_name(&mut command, names::short_node_name(node));
    let why = match timeout(MOUNT_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => return Ok(()),
        Ok(Ok(output)) => String::from_utf8_lossy(&output.stderr)
            .trim()
            .replace('\n', "; "),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "its server does not answer".to_owned(),
    };
    Err(Status::unavailable(format!(
        "cannot mount the share: {why}; see `dmesg` on the worker, and `cluster list-shares`"
    )))
}

/// The kernel derives its client id from the host name of the process that mounts. Workers that
/// were made from one image may have the same host name, and would end each other's sessions.
#[expect(unsafe_code, reason = "no dependency wraps these calls safely")]
fn set_host_name(command: &mut Command, name: String) {
    let rename = move || -> io::Result<()> {
        // SAFETY: the process keeps its table of file descriptors.
        unsafe { unshare_unsafe(UnshareFlags::NEWUTS) }?;
        Ok(rustix::system::sethostname(name.as_bytes())?)
    };
    // SAFETY: the closure makes two system calls, and does not allocate.
    unsafe { command.pre_exec(rename) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_cannot_soften_or_redirect_a_mount() {
        let relay = SocketAddr::from(([127, 200, 0, 1], 299));
        let flags = ["soft,actimeo=1", "discard", "port=2049"].map(str::to_owned);
        assert_eq!(
            options(relay, &flags, false),
            options(relay, &[], false) + ",actimeo=1"
        );
    }
}
