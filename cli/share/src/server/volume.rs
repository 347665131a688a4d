//! Connects a share's volume to this host, and gives a blank one its file system.

use std::time::Duration;

use cli_host::disk::Disk;
use cli_host::head::{BLOCK_BYTES, read_head};
use cli_host::nvme::{self, Controller, Fabrics, HostIdentity, Login};
use cli_host::package::Package;
use cli_host::wait::{DEVICE_TIMEOUT, wait_for};
use cli_host::{Failure, Outcome, ext4, shutdown};
use client_gateway::gateway::shares::{Mount, Order};
use proto_cluster::cluster::{Chap, ChapSecret, SHARE_HOST_PREFIX};
use uuid::Uuid;

use super::Server;
use crate::Attempt;

/// Marks a file system as a share's, also in a clone or a restored backup.
const LABEL: &str = "md99-share";
/// The kernel fails the I/O of a mount that has had no connection for this long, so that it ends
/// even without an agent. Its relay has stopped by then (F3).
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(15);
/// Commands wait while replicas are missing (R12). A timeout would only reset the controller.
const IO_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long the disk of an earlier mount may take to vanish.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);
const FORMAT_TIMEOUT: Duration = Duration::from_secs(3600);

/// The controllers of this gateway's mounts, including those of an earlier agent.
fn controllers(order: &Order) -> impl Iterator<Item = Controller> {
    Controller::all(&order.subsystem).into_iter().filter(|it| {
        it.portal == Some(order.portal) && it.host_nqn().starts_with(SHARE_HOST_PREFIX)
    })
}

/// Disconnects while commands may be in flight.
pub async fn fail_io(order: &Order) -> Outcome {
    for controller in controllers(order) {
        controller.abandon().await?;
    }
    Ok(())
}

pub async fn disconnect(order: &Order) -> Outcome {
    for controller in controllers(order) {
        controller.delete().await?;
    }
    Ok(())
}

/// Logs in under a new host NQN (F2).
pub async fn connect(server: &Server) -> Outcome<Disk> {
    let order = &server.order;
    fail_io(order).await?;
    // The new controller would become a path of that disk, and carry its mount's writes.
    let is_gone = || nvme::namespace(order.volume.0).is_none().then_some(());
    if wait_for(REMOVAL_TIMEOUT, is_gone).await.is_none() {
        return Err(
            Failure::new("its volume is still connected to this host").next(format!(
                "run `cluster disconnect-volume {}` there",
                order.name
            )),
        );
    }
    let fabrics = Fabrics::open(server.root).await?;
    let key = fabrics.can_authenticate().then(ChapSecret::generate_dhchap);
    let host_nqn = format!("{SHARE_HOST_PREFIX}{}", Uuid::new_v4());
    let mount = Mount {
        epoch: order.grant.as_ref().map(|it| it.epoch).unwrap_or_default(),
        host_nqn: host_nqn.clone(),
        key: key.as_ref().map(|key| key.expose().to_owned()),
        ..Mount::default()
    };
    server.reporter.edit(|report| report.mount = Some(mount));
    server
        .await_order(|order| {
            order
                .grant
                .as_ref()
                .is_some_and(|it| it.admitted.as_ref() == Some(&host_nqn))
        })
        .await;
    let login = Login {
        subsystem: order.subsystem.clone(),
        host: HostIdentity::named(host_nqn),
        chap: key
            .map(|key| Chap::dhchap(key, None))
            .transpose()
            .cannot("make a key")?,
    };
    fabrics
        .connect(&login, order.portal)
        .await
        .cannot(&format!("connect to {}", order.portal))?;
    for controller in controllers(order) {
        controller.give_up_after(ORPHAN_TIMEOUT)?;
        controller.raise_io_timeout(IO_TIMEOUT).await?;
    }
    let root = server.root;
    tokio::spawn(async move {
        if let Err(failure) = shutdown::arm(root).await {
            tracing::warn!("the shutdown guard is not armed: {failure}");
        }
    });
    let find = || nvme::namespace(order.volume.0).filter(|disk| disk.node().exists());
    let disk = wait_for(DEVICE_TIMEOUT, find).await;
    disk.ok_or_else(|| Failure::new("the kernel has not found its volume").next("see `dmesg`"))
}

#[derive(Debug, PartialEq, Eq)]
enum Contents {
    /// Nothing, or the remains of an interrupted `mkfs.ext4`, which writes its first block last.
    Blank,
    Share,
    Other,
}

/// `is_blank` is raft's word. Zeroes alone could be the start of a damaged file system (F1).
fn classify(is_blank: bool, head: &[u8]) -> Contents {
    if ext4::label(head) == Some(LABEL.as_bytes()) {
        Contents::Share
    } else if is_blank && head.starts_with(&[0; BLOCK_BYTES]) {
        Contents::Blank
    } else {
        Contents::Other
    }
}

pub async fn provide_file_system(order: &Order, disk: &Disk) -> Outcome {
    let head = read_head(disk).await?;
    let name = &order.name;
    match classify(order.options.is_blank, &head) {
        Contents::Blank => {
            tracing::info!(share = name, "formatting the new share");
            let node = disk.node();
            // The volume reads as zeroes. A small one would get a layout that suits no large one.
            let options = "-Enodiscard,lazy_itable_init=1,lazy_journal_init=1";
            let args = ["-q", "-F", "-Tdefault", "-b4096", "-m1", options, "-L", LABEL, &node.to_string_lossy()];
            let mkfs = Package::E2fsprogs.tool("mkfs.ext4")?;
            mkfs.run_within(FORMAT_TIMEOUT, &args, &[]).await.map(drop)
        }
        Contents::Share if ext4::State::of(&head) == ext4::State::Damaged => {
            ext4::repair(disk, ext4::State::Damaged).await.map_err(|failure| {
                tracing::warn!(share = name, "{failure}");
                Failure::new("its file system has errors that need a decision").next(format!(
                    "take a snapshot, run `cluster unshare-volume {name}`, connect the volume and run e2fsck"
                ))
            })
        }
        // The kernel replays the journal.
        Contents::Share => Ok(()),
        Contents::Other => Err(Failure::new("its volume is not blank, and does not hold a share's file system")
            .next("create a new share, and copy the files into it")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(fields: &[(usize, &[u8])]) -> Vec<u8> {
        let mut head = vec![0; BLOCK_BYTES];
        for (offset, bytes) in fields {
            head[*offset..][..bytes.len()].copy_from_slice(bytes);
        }
        head
    }

    #[test]
    fn volume_is_formatted_only_if_raft_and_its_first_block_call_it_blank() {
        let magic: (usize, &[u8]) = (1080, &[0x53, 0xef]);
        assert_eq!(classify(true, &head(&[])), Contents::Blank);
        assert_eq!(classify(false, &head(&[])), Contents::Other);
        assert_eq!(classify(true, &[]), Contents::Other);
        assert_eq!(classify(true, &head(&[(0, b"XFSB")])), Contents::Other);
        assert_eq!(classify(true, &head(&[magic])), Contents::Other);
        assert_eq!(
            classify(true, &head(&[magic, (1144, b"md99-share")])),
            Contents::Share
        );
    }
}
