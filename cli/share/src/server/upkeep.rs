//! Watches a running server, grows its file system with its volume, and trims it.

use std::cell::RefCell;
use std::time::{Duration, SystemTime};

use cli_host::disk::Disk;
use cli_host::package::Package;
use cli_host::{Failure, Outcome, ext4};
use proto_cluster::cluster::{Reason, ReasonCode, ServedShare};
use rustix::fs::{StatVfs, statvfs};
use tokio::time::sleep;

use super::Server;
use super::files::{VOLUME, open_trimmed};
use super::inside::Usage;
use super::nfsd::Nfsd;
use crate::relay::HUNG_MS;
use crate::{Attempt, blocking, reason, sys};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const CHORE_INTERVAL: Duration = Duration::from_secs(3);
const CHORE_RETRY: Duration = Duration::from_secs(60);
const GROW_TIMEOUT: Duration = Duration::from_secs(3600);
const TRIM_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);
/// A stopping server waits for the trim of at most this range.
const TRIM_STEP_BYTES: u64 = 1 << 30;
/// `status` warns once less than this share of the space or of the inodes is free.
const NEARLY_FULL_PERCENT: u64 = 5;

/// Returns only if the server must restart.
pub async fn run(server: &Server, disk: &Disk, nfsd: &mut Nfsd, usage: &Usage) -> Outcome {
    let chore_fault = RefCell::new(None);
    let chores = async {
        // An earlier server may have stopped before it had grown the file system.
        let mut grown_bytes = 0;
        loop {
            sleep(CHORE_INTERVAL).await;
            let grown = grow(disk, &mut grown_bytes).await;
            let fault = grown.and(trim_if_due(disk).await).err();
            chore_fault.replace(fault.map(|it| reason(ReasonCode::ShareUpkeepFailed, it)));
            if chore_fault.borrow().is_some() {
                sleep(CHORE_RETRY).await;
            }
        }
    };
    let watch = async {
        loop {
            nfsd.check_tracker()?;
            let relay = server.relay.borrow().clone();
            nfsd.provide_for(relay.connections).await?;
            if disk.size_bytes() == 0 {
                return Err(Failure::new("its volume was disconnected").next("see `dmesg`"));
            }
            // The next server repairs it.
            if ext4::has_recorded_errors(disk) {
                return Err(Failure::new("its file system has recorded errors").next("see `dmesg`"));
            }
            let space = statvfs(VOLUME).cannot("measure the share")?;
            let clients = relay.clients;
            let used_bytes = (space.f_blocks - space.f_bfree) * space.f_frsize;
            usage.send_replace(Some(ServedShare {
                clients: clients.len() as u32,
                size_bytes: used_bytes + space.f_bavail * space.f_frsize,
                used_bytes,
            }));
            let warnings = [
                fullness(&server.order.name, &space),
                relay.has_hung_call.then(hang),
                chore_fault.borrow().clone(),
            ];
            server.report(|mount| {
                mount.clients = clients;
                mount.warnings = warnings.into_iter().flatten().collect();
            });
            sleep(WATCH_INTERVAL).await;
        }
    };
    tokio::select! {
        ended = chores => ended,
        ended = watch => ended,
    }
}

/// The probe's request needs neither the file system nor nfsdcld, so it misses their hangs (F8).
fn hang() -> Reason {
    let cause = format!(
        "an NFS request has waited for more than {} s",
        HUNG_MS / 1000
    );
    let next = "if the volume's I/O is not slow, see `dmesg` on the owner's host, and make the partner the owner";
    Reason::new(ReasonCode::IoSlow, cause).with_next(next)
}

fn fullness(name: &str, space: &StatVfs) -> Option<Reason> {
    let (scarce, ..) = [
        ("space", space.f_bavail, space.f_blocks),
        ("inodes", space.f_ffree, space.f_files),
    ]
    .into_iter()
    .find(|(_, free, all)| free * 100 < all * NEARLY_FULL_PERCENT)?;
    let cause = format!("its share has less than {NEARLY_FULL_PERCENT} % of its {scarce} left");
    let next = format!("delete files, or grow it with `cluster resize-volume {name}`");
    Some(Reason::new(ReasonCode::ShareNearlyFull, cause).with_next(next))
}

async fn grow(disk: &Disk, grown_bytes: &mut u64) -> Outcome {
    let size_bytes = disk.size_bytes();
    if size_bytes > *grown_bytes {
        let resize = Package::E2fsprogs.tool("resize2fs")?;
        let grown = resize
            .run_within(GROW_TIMEOUT, &[&disk.node().to_string_lossy()], &[])
            .await;
        grown.cannot("grow its share's file system")?;
        *grown_bytes = size_bytes;
    }
    Ok(())
}

async fn trim_if_due(disk: &Disk) -> Outcome {
    let trim = async {
        let last = blocking(|| open_trimmed()?.metadata()?.modified()).await?;
        // The last server's clock may have been ahead.
        if last.elapsed().unwrap_or_else(|ahead| ahead.duration()) < TRIM_INTERVAL {
            return Ok(());
        }
        for offset in (0..disk.size_bytes()).step_by(TRIM_STEP_BYTES as usize) {
            match blocking(move || sys::trim(&open_trimmed()?, offset, TRIM_STEP_BYTES)).await {
                // The file system may end before its volume.
                Err(error) if offset > 0 && error.kind() == std::io::ErrorKind::InvalidInput => {
                    break;
                }
                trimmed => trimmed?,
            }
        }
        blocking(|| open_trimmed()?.set_modified(SystemTime::now())).await
    };
    trim.await.cannot("trim its share's file system")
}
