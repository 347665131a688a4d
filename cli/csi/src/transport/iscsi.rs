//! open-iscsi, with dm-multipath for two gateways or wherever multipathd claims the disk.

use std::net::SocketAddr;
use std::time::Duration;

use cli_host::disk::{Disk, KernelSession};
use cli_host::iscsiadm::{Iscsiadm, Startup};
use cli_host::multipath::Multipath;
use cli_host::root::Root;
use cli_host::tool::Tool;
use cli_host::{Failure, Outcome, node_record};
use futures::future::join_all;
use proto::cluster::Chap;
use uuid::Uuid;

use super::{DEVICE_TIMEOUT, Host, Paths, RESIZE_TIMEOUT, Transport, any_path, no_disk, resolve, wrong_disk};
use crate::calls::wait_for;
use crate::target::{Target, is_of_volume};

/// Limit for dm-multipath to make a map. It waits for udev, which is slow on a busy worker, and a failure logs out.
const MAP_TIMEOUT: Duration = Duration::from_secs(180);

/// iscsiadm must have the version of iscsid, and reaches it through a socket in its network namespace.
fn iscsid_root(host: &Host) -> Root {
    if host.is_contained { Root::of_daemon("iscsid") } else { Root::Own }
}

/// The host's initiator name, or `None` without open-iscsi.
pub async fn initiator_name(host: &Host) -> Outcome<Option<String>> {
    let root = iscsid_root(host);
    if Tool::find_in(root, "iscsiadm").is_none() {
        return Ok(None);
    }
    Iscsiadm::in_root(root, String::new())?.initiator_name().await.map(Some)
}

/// Deletes the node records of a volume that has no session. They hold its secrets.
pub async fn forget_records(host: &Host, volume: &str) -> Outcome {
    let root = iscsid_root(host);
    if Tool::find_in(root, "iscsiadm").is_none() {
        return Ok(());
    }
    let mut targets = Iscsiadm::in_root(root, String::new())?.recorded_targets().await?;
    targets.retain(|iqn| is_of_volume(iqn, volume) && KernelSession::all(iqn).is_empty());
    targets.dedup();
    for iqn in targets {
        Iscsiadm::in_root(root, iqn)?.delete_records().await?;
    }
    Ok(())
}

pub struct Iscsi {
    host: Host,
    /// A map without paths has no target.
    iqn: Option<String>,
    empty_map: Option<Disk>,
}

impl Iscsi {
    pub fn new(host: &Host, iqn: &str) -> Self {
        Self { host: host.clone(), iqn: Some(iqn.to_owned()), empty_map: None }
    }

    pub fn of_empty_map(host: &Host, map: Disk) -> Self {
        Self { host: host.clone(), iqn: None, empty_map: Some(map) }
    }

    fn iscsiadm(&self) -> Outcome<Iscsiadm> {
        Iscsiadm::in_root(iscsid_root(&self.host), self.iqn.clone().unwrap_or_default())
    }

    fn multipath(&self) -> Outcome<Multipath> {
        Multipath::find_in(self.host.root())
    }

    fn sessions(&self) -> Vec<KernelSession> {
        self.iqn.as_deref().map(KernelSession::all).unwrap_or_default()
    }

    fn path_disks(&self) -> Vec<Disk> {
        self.sessions().iter().filter_map(KernelSession::disk).collect()
    }

    fn map(&self) -> Option<Disk> {
        self.path_disks().iter().find_map(Disk::map).or_else(|| self.empty_map.clone().filter(Disk::is_empty_map))
    }

    async fn log_in(&self, iscsiadm: &Iscsiadm, target: &Target, portal: SocketAddr) -> Outcome<(KernelSession, Disk)> {
        iscsiadm.login(&portal.to_string()).await?;
        let path = || {
            let session = self.sessions().into_iter().find(|session| session.portal == Some(portal))?;
            let disk = session.disk().filter(Disk::is_ready)?;
            Some((session, disk))
        };
        wait_for(DEVICE_TIMEOUT, path).await.ok_or_else(|| no_disk(target))
    }

    /// Whether the host's multipathd takes even a single path. Such a disk can be used only through its map.
    async fn is_claimed(&self, disk: &Disk) -> bool {
        match self.multipath() {
            Ok(multipath) => disk.map().is_some() || multipath.will_claim(disk).await,
            Err(_) => false,
        }
    }

    async fn join(&self, disks: &[&Disk]) -> Outcome<Disk> {
        let multipath = self.multipath()?;
        for disk in disks {
            disk.set_path_timeout()?;
            if disk.map().is_none() {
                multipath.add(disk).await?;
            }
        }
        let joined = || self.map().filter(|map| map.is_ready() && disks.iter().all(|disk| disk.map().is_some()));
        wait_for(MAP_TIMEOUT, joined).await.ok_or_else(|| {
            Failure::new("dm-multipath did not take the volume's paths")
                .next("see `multipath -v3` and the blacklist in /etc/multipath.conf")
        })
    }

    async fn log_out(&self) -> Outcome {
        for session in self.sessions() {
            self.iscsiadm()?.logout(session.id).await?;
        }
        Ok(())
    }
}

#[tonic::async_trait(?Send)]
impl Transport for Iscsi {
    async fn connect(&self, target: &Target, chap: Option<&Chap>) -> Outcome<Disk> {
        let is_multipath = target.portals.len() > 1;
        if is_multipath {
            self.multipath()?.configure().await?;
        }
        let iscsiadm = self.iscsiadm()?;
        let portals = resolve(target).await?;
        // After a reboot, the volume may belong to another worker. Only Kubernetes decides to log in again.
        iscsiadm.set_records(&portals, is_multipath, Startup::Manual).await?;
        node_record::set_credentials_in(iscsid_root(&self.host), &target.name, chap)?;
        let logins = portals.iter().map(|(portal, _)| self.log_in(&iscsiadm, target, *portal));
        let paths = any_path(target, join_all(logins).await)?;
        if !self.serves(target.id) {
            return Err(wrong_disk(target));
        }
        if !is_multipath {
            let (session, disk) = &paths[0];
            if !self.is_claimed(disk).await {
                session.queue_during_outages(disk)?;
                return Ok(disk.clone());
            }
            // Without md99's settings, the map would fail I/O during an outage.
            self.multipath()?.configure().await?;
        }
        self.join(&paths.iter().map(|(_, disk)| disk).collect::<Vec<_>>()).await
    }

    fn disks(&self) -> Vec<Disk> {
        self.map().into_iter().chain(self.path_disks()).collect()
    }

    fn serves(&self, id: Uuid) -> bool {
        let (disks, serial) = (self.path_disks(), id.simple().to_string());
        let has_serial = |disk: &Disk| disk.serial_page().is_some_and(|page| page.ends_with(serial.as_bytes()));
        !disks.is_empty() && disks.iter().all(has_serial)
    }

    fn paths(&self) -> Paths {
        let sessions = self.sessions();
        Paths { all: sessions.len(), live: sessions.iter().filter(|session| session.is_logged_in()).count() }
    }

    async fn grow(&self, min_bytes: u64) -> Outcome {
        // A path that came back with its old size would fail the I/O beyond it.
        let paths = self.paths();
        if paths.live < paths.all {
            return Err(Failure::new("a path to the volume is down").next("the disk grows when its gateway is back"));
        }
        let iscsiadm = self.iscsiadm()?;
        for session in self.sessions() {
            iscsiadm.rescan(session.id).await?;
        }
        let sizes = || self.path_disks().iter().map(Disk::size_bytes).collect::<Vec<_>>();
        let size_bytes = wait_for(RESIZE_TIMEOUT, || common_size(&sizes(), min_bytes)).await.ok_or_else(|| {
            Failure::new(format!("the volume's paths have {:?} bytes, but each must have {min_bytes}", sizes()))
                .next("see `dmesg` and `cluster status`")
        })?;
        let Some(map) = self.map().filter(|map| map.size_bytes() < size_bytes) else { return Ok(()) };
        self.multipath()?.resize(&map).await?;
        wait_for(RESIZE_TIMEOUT, || (map.size_bytes() >= size_bytes).then_some(())).await.ok_or_else(|| {
            Failure::new(format!("the map {} did not grow", map.mapper_name())).next("see multipathd's log")
        })
    }

    async fn fail_io(&self) -> Outcome {
        match self.map() {
            Some(map) => self.multipath()?.stop_queueing(&map).await,
            None => self.log_out().await,
        }
    }

    async fn disconnect(&self) -> Outcome {
        let mut claims = Vec::new();
        if let Some(map) = self.map() {
            let multipath = self.multipath()?;
            // An open map cannot be removed, so the claim is only a check.
            drop(map.claim().await?);
            // The last path may fail at any moment, and udev's reads would then keep the map open for ever.
            multipath.stop_queueing(&map).await?;
            if let Some(disk) = self.path_disks().first() {
                multipath.forget(disk).await?;
            }
            if multipath.remove(&map).await.is_err() {
                multipath.remove_when_closed(&map).await?;
            }
        } else {
            for disk in self.path_disks() {
                claims.push(disk.claim().await?);
            }
        }
        self.log_out().await
    }
}

/// The size of all paths, if they agree and it is enough.
fn common_size(sizes: &[u64], min_bytes: u64) -> Option<u64> {
    sizes.first().copied().filter(|first| *first >= min_bytes && sizes.iter().all(|size| size == first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_has_grown_only_when_every_path_has() {
        let cases: [&[u64]; 5] = [&[8, 8], &[8, 4], &[8, 12], &[4], &[]];
        assert_eq!(cases.map(|sizes| common_size(sizes, 8)), [Some(8), None, None, None, None]);
    }
}
