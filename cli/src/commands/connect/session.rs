//! Logs this host in to a volume's portals and out again, and finds the resulting device.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use crate::failure::{Failure, Outcome};
use crate::host::disk::{self, Disk, KernelSession};
use crate::host::iscsiadm::Iscsiadm;
use crate::host::multipath::{Deferred, Multipath};
use crate::render;

/// Limit for the kernel to scan the disk, and again for udev to link it.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Pause between login attempts at boot.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

pub(super) fn not_connected(name: &str) -> Failure {
    Failure::new(format!("volume {name} is not connected to this host"))
        .next(format!("run `cluster connect-volume {name}`"))
}

/// Logs in with the existing node records, until `wanted` paths or all of them are up.
pub(super) async fn log_in_when_served(iscsiadm: &Iscsiadm, name: &str, wanted: usize) -> Outcome {
    let portals = iscsiadm.records().await?;
    if portals.is_empty() {
        return Err(not_connected(name));
    }
    let multipath = if portals.len() > 1 { Some(Multipath::find()?) } else { None };
    let deferred = Deferred::for_target(iscsiadm.iqn());
    if let Some(multipath) = multipath.as_ref().filter(|_| deferred.volume().is_some()) {
        if !KernelSession::all(iscsiadm.iqn()).is_empty() {
            // The volume is still in use through its single path.
            return Ok(());
        }
        multipath.claim(&deferred).await?;
    }
    let connect = async |portal: &String| log_in(iscsiadm, name, portal, multipath.as_ref()).await.map(drop);
    retry_paths(name, &portals, wanted, connect).await;
    Ok(())
}

/// Repeats `connect` at each portal until it has succeeded at `wanted` of them, or at all. The servers may boot long after
/// this host, so only stopping the unit ends the attempts.
pub(super) async fn retry_paths<P: Display>(
    name: &str,
    portals: &[P],
    wanted: usize,
    connect: impl AsyncFn(&P) -> Outcome,
) {
    let persist = async |portal: &P| {
        let mut reported = String::new();
        while let Err(failure) = connect(portal).await {
            if reported != failure.to_string() {
                reported = failure.to_string();
                render::aside(format!("waiting for volume {name} at {portal}: {reported}"));
            }
            sleep(RETRY_INTERVAL).await;
        }
    };
    portals.iter().map(persist).collect::<FuturesUnordered<_>>().take(wanted).count().await;
}

/// Logs in to one portal, and returns the volume's device.
pub(super) async fn log_in(
    iscsiadm: &Iscsiadm,
    name: &str,
    portal: &str,
    multipath: Option<&Multipath>,
) -> Outcome<Disk> {
    iscsiadm.login(portal).await?;
    let is_here =
        |session: &KernelSession| session.portal.is_none_or(|at| portal.parse().ok().is_none_or(|it| at == it));
    let sessions = || KernelSession::all(iscsiadm.iqn()).into_iter().filter(is_here);
    let (disk, session) = wait_for(|| sessions().find_map(|it| Some((it.disk()?, it)))).await.ok_or_else(|| {
        Failure::new(format!("logged in to volume {name}, but the kernel found no disk"))
            .next("see `dmesg` and `cluster status`")
    })?;
    let Some(multipath) = multipath else {
        session.queue_during_outages(&disk)?;
        return Ok(disk.map().unwrap_or(disk));
    };
    disk.set_path_timeout()?;
    if disk.map().is_none() {
        multipath.add(&disk).await?;
    }
    wait_for(|| disk.map()).await.ok_or_else(|| {
        Failure::new(format!("{} is a path to volume {name}, but dm-multipath did not take it", disk.node().display()))
            .next("see `multipath -v3` and the blacklist in /etc/multipath.conf, then repeat the command")
    })
}

/// The plain disk through which the volume is in use, if any, and its uses. dm-multipath cannot take over such a disk.
pub(super) async fn busy_single_path(sessions: &[KernelSession]) -> Option<(Disk, Failure)> {
    for disk in sessions.iter().filter_map(KernelSession::disk).filter(|disk| disk.map().is_none()) {
        if let Err(uses) = disk.claim().await {
            return Some((disk, uses.into()));
        }
    }
    None
}

/// Ends every session, unless the device is in use. With `for_good`, dm-multipath forgets the volume too.
pub(super) async fn log_out(iscsiadm: &Iscsiadm, name: &str, for_good: bool) -> Outcome {
    let refused =
        |failure: cli_host::Failure| Failure::from(failure).while_doing(&format!("cannot disconnect volume {name}"));
    let sessions = KernelSession::all(iscsiadm.iqn());
    let disks: Vec<Disk> = sessions.iter().filter_map(KernelSession::disk).collect();
    let mut claims = Vec::new();
    if let Some(map) = disks.iter().find_map(Disk::map) {
        let multipath = Multipath::find()?;
        // An open map cannot be removed, so the claim is only a check.
        drop(map.claim().await.map_err(refused)?);
        if for_good {
            multipath.forget(&disks[0]).await?;
        }
        multipath.remove(&map).await.map_err(refused)?;
    } else {
        for disk in &disks {
            claims.push(disk.claim().await.map_err(refused)?);
        }
    }
    for session in sessions {
        iscsiadm.logout(session.id).await?;
    }
    Ok(())
}

pub(super) async fn device_path(disk: &Disk) -> Outcome<PathBuf> {
    let node = disk.node();
    if !disk::has_udev() {
        return Ok(without_udev(node));
    }
    if disk.stable_path().is_none() && !disk.mapper_name().is_empty() {
        // The map may be older than md99's udev rules.
        disk.announce_change()?;
    }
    wait_for(|| disk.stable_path()).await.ok_or_else(|| no_link(&node))
}

/// Warns that `node` is the only path, and returns it.
pub(super) fn without_udev(node: PathBuf) -> PathBuf {
    render::aside(format!("warning: udev is not running, so there is no stable path; {} can change", node.display()));
    node
}

pub(super) fn no_link(node: &Path) -> Failure {
    Failure::new(format!("the volume is connected as {}, but udev made no link for it", node.display()))
        .next("see `journalctl -u systemd-udevd`, then repeat the command")
}

pub(super) async fn wait_for<T>(find: impl Fn() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + DEVICE_TIMEOUT;
    loop {
        let found = find();
        if found.is_some() || Instant::now() >= deadline {
            return found;
        }
        sleep(POLL_INTERVAL).await;
    }
}
