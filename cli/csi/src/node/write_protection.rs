//! Makes a raw block volume refuse writes. A read-only mount of a device node does not, so the
//! kernel's flag on the device is set. That flag applies to every pod on the worker.

use cli_host::Failure;
use cli_host::disk::Disk;
use tonic::Status;

use super::filesystem::run;
use super::mount_point::{MountPoint, other_use};
use crate::Answer;
use crate::calls::internal;

/// Sets or clears the flag, unless that would change the access of a pod that uses the disk.
pub async fn set(volume: &str, disk: &Disk, staged: &MountPoint, read_only: bool) -> Answer {
    if is_set(disk)? == read_only {
        return Ok(());
    }
    if let Some(user) = other_use(std::slice::from_ref(disk), &[staged])? {
        let mode = if read_only { "writable" } else { "read-only" };
        return Err(Status::failed_precondition(format!(
            "volume {volume} is published {mode} at {}, and a worker's pods share one raw block \
             device; give them the same readOnly, or stop that pod",
            user.display()
        )));
    }
    let option = if read_only { "--setro" } else { "--setrw" };
    run("blockdev", &[option, &disk.node().to_string_lossy()])
        .await
        .map_err(internal)
}

fn is_set(disk: &Disk) -> Answer<bool> {
    let path = std::path::PathBuf::from(format!("/sys/dev/block/{}/ro", disk.number()));
    let flag = std::fs::read_to_string(&path)
        .map_err(|error| internal(Failure::path(&path, "cannot read", error)))?;
    Ok(flag.trim() == "1")
}
