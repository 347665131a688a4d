//! What the commands add to `cli_host::attach`: the retries at boot, the guard at shutdown, and the
//! device's stable path.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::sleep;

use crate::failure::{Failure, Outcome};
use crate::host::attach::IscsiTarget;
use crate::host::disk::{self, Disk};
use crate::host::multipath::Deferred;
use crate::host::root::Root;
use crate::host::shutdown;
use crate::host::wait::{DEVICE_TIMEOUT, wait_for};
use crate::render;

/// Pause between login attempts at boot.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How often a tool of this host is run at boot before its failure counts.
const TOOL_ATTEMPTS: usize = 5;

pub(super) fn not_connected(name: &str) -> Failure {
    Failure::new(format!("volume {name} is not connected to this host"))
        .next(format!("run `cluster connect-volume {name}`"))
}

pub(super) fn cannot_disconnect(name: &str, failure: cli_host::Failure) -> Failure {
    Failure::from(failure).while_doing(&format!("cannot disconnect volume {name}"))
}

/// Prepares this host to shut down with a volume in use. A failure does not keep the volume from
/// its users.
pub(super) async fn guard_shutdown() {
    if let Err(failure) = shutdown::arm(Root::Own).await {
        render::aside(format!(
            "warning: this host may hang if it shuts down with a volume in use: {failure}"
        ));
    }
}

/// Logs in with the existing node records, until `wanted` paths or all of them are up.
pub(super) async fn log_in_when_served(target: &IscsiTarget, name: &str, wanted: usize) -> Outcome {
    let iscsiadm = target.iscsiadm()?;
    let portals = retry_tool(RETRY_INTERVAL, || iscsiadm.records()).await?;
    if portals.is_empty() {
        return Err(not_connected(name));
    }
    guard_shutdown().await;
    let is_multipath = portals.len() > 1;
    if is_multipath {
        let multipath = target.multipath()?;
        let deferred = Deferred::for_target(target.iqn());
        if deferred.volume().is_some() && !target.sessions().is_empty() {
            // The volume is still in use through its single path.
            return Ok(());
        }
        retry_tool(RETRY_INTERVAL, || multipath.claim(&deferred)).await?;
    }
    let connect = async |portal: &String| {
        target
            .attach(std::slice::from_ref(portal), is_multipath, None)
            .await
            .map(drop)
            .map_err(Failure::from)
    };
    retry_paths(name, &portals, wanted, connect).await;
    Ok(())
}

/// Repeats a step that can collide with another volume's unit. For example, two `iscsiadm` race to
/// create their lock directory.
async fn retry_tool<T, E, F: Future<Output = Result<T, E>>>(
    pause: Duration,
    step: impl Fn() -> F,
) -> Result<T, E> {
    for _ in 1..TOOL_ATTEMPTS {
        if let Ok(result) = step().await {
            return Ok(result);
        }
        sleep(pause).await;
    }
    step().await
}

/// Repeats `connect` at each portal until it has succeeded at `wanted` of them, or at all. The
/// servers may boot long after this host, so only stopping the unit ends the attempts.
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
    portals
        .iter()
        .map(persist)
        .collect::<FuturesUnordered<_>>()
        .take(wanted)
        .count()
        .await;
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
    wait_for(DEVICE_TIMEOUT, || disk.stable_path())
        .await
        .ok_or_else(|| no_link(&node))
}

/// Warns that `node` is the only path, and returns it.
pub(super) fn without_udev(node: PathBuf) -> PathBuf {
    render::aside(format!(
        "warning: udev is not running, so there is no stable path; {} can change",
        node.display()
    ));
    node
}

pub(super) fn no_link(node: &Path) -> Failure {
    Failure::new(format!(
        "the volume is connected as {}, but udev made no link for it",
        node.display()
    ))
    .next("see `journalctl -u systemd-udevd`, then repeat the command")
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Retries a step whose first `failures` attempts fail. The result holds the number of the last
    /// attempt.
    async fn after_failures(failures: usize) -> Result<usize, usize> {
        let attempts = Cell::new(0);
        retry_tool(Duration::ZERO, || async {
            attempts.set(attempts.get() + 1);
            if attempts.get() > failures {
                Ok(attempts.get())
            } else {
                Err(attempts.get())
            }
        })
        .await
    }

    #[tokio::test]
    async fn a_tool_is_retried_a_few_times_at_boot() {
        assert_eq!(after_failures(0).await, Ok(1));
        assert_eq!(after_failures(TOOL_ATTEMPTS - 1).await, Ok(TOOL_ATTEMPTS));
        assert_eq!(after_failures(usize::MAX).await, Err(TOOL_ATTEMPTS));
    }
}
