//! Mounts a file system again that was lost with its device, or that open-iscsi has unmounted. Any
//! other unmount stands, because the volume may be in use on another host by now.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::sleep;

use super::CommandLock;
use crate::commands::connect::session::{POLL_INTERVAL, RETRY_INTERVAL, persist};
use crate::failure::Outcome;
use crate::host::disk::Disk;
use crate::host::mounts::{Mounts, mount_point};
use crate::host::systemctl::{InitiatorStop, VolumeUnit};
use crate::render;

/// A mount of the volume, as it was last seen working.
struct Known {
    /// The file system's device number, as `MAJOR:MINOR`.
    number: String,
    /// The kernel's name for the device.
    device: String,
    /// The device's inode in sysfs. A later device of the same name has another.
    inode: u64,
    /// On the monotonic clock.
    seen_at: Duration,
    is_lost: bool,
}

/// What is known about a mount that no longer works.
#[derive(Clone, Copy, Debug)]
struct Facts {
    /// An earlier poll has decided to restore the mount.
    is_lost: bool,
    has_device: bool,
    initiator: InitiatorStop,
    is_command_running: bool,
    /// The volume has a disk now, which may be a new one.
    is_attached: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Forget,
    Wait,
    Restore,
}

fn judge(facts: Facts) -> Verdict {
    let has_cause = !facts.has_device || facts.initiator != InitiatorStop::None;
    let is_accident = has_cause && !facts.is_command_running;
    if !facts.is_lost && !is_accident {
        return Verdict::Forget;
    }
    if facts.is_command_running || !facts.is_attached || facts.initiator == InitiatorStop::Running {
        return Verdict::Wait;
    }
    Verdict::Restore
}

/// Returns only if the host lacks the volume's unit.
pub(super) async fn keep(name: &str, lock: &CommandLock, disks: impl Fn() -> Vec<Disk>) {
    let Some(unit) = persist("systemd", RETRY_INTERVAL, || VolumeUnit::find(name)).await else {
        return;
    };
    let mut known = BTreeMap::new();
    let mut reported = String::new();
    loop {
        if let Err(failure) = poll(&mut known, &unit, lock, disks()).await
            && reported != failure.to_string()
        {
            reported = failure.to_string();
            render::aside(format!("waiting to mount volume {name}: {reported}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn poll(
    known: &mut BTreeMap<PathBuf, Known>,
    unit: &VolumeUnit,
    lock: &CommandLock,
    disks: Vec<Disk>,
) -> Outcome {
    let now = Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default();
    let table = Mounts::read()?;
    let is_attached = disks.iter().any(Disk::is_ready);
    for disk in disks.into_iter().flat_map(Disk::stack) {
        let Some(inode) = inode_of(disk.name()) else {
            continue;
        };
        for mount in table.file_systems_on(&disk) {
            let found = Known {
                number: mount.majmin.clone(),
                device: disk.name().to_owned(),
                inode,
                seen_at: now,
                is_lost: false,
            };
            known.insert(mount_point(mount), found);
        }
    }
    for point in Vec::from_iter(known.keys().cloned()) {
        let mount = known.get_mut(&point).expect("the key is from this map");
        let stacked = table.stacked_at(&point);
        let is_mounted = stacked.iter().any(|it| it.majmin == mount.number);
        let has_device = inode_of(&mount.device) == Some(mount.inode);
        // This includes a multipath map without paths, whose I/O waits for the next login.
        if is_mounted && has_device {
            mount.seen_at = now;
            continue;
        }
        let facts = Facts {
            is_lost: mount.is_lost,
            has_device,
            is_command_running: lock.is_held(),
            initiator: unit.initiator_stop_since(mount.seen_at).await?,
            is_attached,
        };
        mount.is_lost = true;
        match judge(facts) {
            Verdict::Wait => continue,
            Verdict::Restore if is_mounted => restore(unit, "restart", &point).await?,
            Verdict::Restore => restore(unit, "start", &point).await?,
            Verdict::Forget => {}
        }
        known.remove(&point);
    }
    Ok(())
}

async fn restore(unit: &VolumeUnit, verb: &str, point: &Path) -> Outcome {
    let point = point.to_string_lossy();
    if unit.is_required_by(&point).await? {
        unit.queue_mount_job(verb, &point).await?;
        render::aside(format!("mounting {point} again"));
    } else {
        render::aside(format!(
            "warning: {point} was lost, and does not require {} in /etc/fstab; mount it again by hand",
            unit.name()
        ));
    }
    Ok(())
}

fn inode_of(device: &str) -> Option<u64> {
    let dir = Path::new("/sys/class/block").join(device);
    dir.metadata().ok().map(|it| it.ino())
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNMOUNTED: Facts = Facts {
        is_lost: false,
        has_device: true,
        initiator: InitiatorStop::None,
        is_command_running: false,
        is_attached: true,
    };

    #[test]
    fn an_unmount_by_the_administrator_stands() {
        let mut facts = UNMOUNTED;
        assert_eq!(judge(facts), Verdict::Forget);
        facts.has_device = false;
        facts.is_command_running = true;
        assert_eq!(judge(facts), Verdict::Forget);
    }

    #[test]
    fn a_mount_that_lost_its_device_returns_after_the_login() {
        let mut facts = UNMOUNTED;
        facts.has_device = false;
        facts.is_attached = false;
        assert_eq!(judge(facts), Verdict::Wait);
        facts.is_lost = true;
        facts.is_attached = true;
        assert_eq!(judge(facts), Verdict::Restore);
        facts.is_command_running = true;
        assert_eq!(judge(facts), Verdict::Wait);
    }

    /// open-iscsi keeps every session if another file system is busy.
    #[test]
    fn an_unmount_by_open_iscsi_is_undone_even_if_the_session_stays() {
        let mut facts = UNMOUNTED;
        facts.initiator = InitiatorStop::Running;
        assert_eq!(judge(facts), Verdict::Wait);
        facts.initiator = InitiatorStop::Finished;
        assert_eq!(judge(facts), Verdict::Restore);
    }
}
