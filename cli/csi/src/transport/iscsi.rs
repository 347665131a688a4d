//! iSCSI, through the host's open-iscsi and dm-multipath.

use std::net::SocketAddr;

use cli_host::attach::{Intent, IscsiTarget};
use cli_host::disk::{Disk, KernelSession};
use cli_host::iscsiadm::{Iscsiadm, Startup, TaggedPortal};
use cli_host::tool::Tool;
use cli_host::wait::wait_for;
use cli_host::{Failure, Outcome, node_record};
use proto_cluster::cluster::Chap;
use uuid::Uuid;

use super::{
    Host, Paths, RESIZE_TIMEOUT, Route, Transport, all_paths, resolve, warn_of_missing_paths,
};
use crate::target::{Target, is_of_volume};

/// The host's initiator name, or `None` without a usable open-iscsi. Such a host can still use
/// NVMe/TCP.
pub async fn initiator_name(host: &Host) -> Option<String> {
    let name = Iscsiadm::in_root(host.place().iscsid_root(), String::new())
        .ok()?
        .initiator_name()
        .await;
    name.inspect_err(|failure| tracing::warn!("the worker cannot use iSCSI: {failure}"))
        .ok()
}

/// Deletes the node records of a volume that has no session. They hold its secrets.
pub async fn forget_records(host: &Host, volume: &str) -> Outcome {
    let root = host.place().iscsid_root();
    let has_records = node_record::targets(root)
        .iter()
        .any(|iqn| is_of_volume(iqn, volume));
    if !has_records || Tool::find_in(root, "iscsiadm").is_none() {
        return Ok(());
    }
    let mut targets = Iscsiadm::in_root(root, String::new())?
        .recorded_targets()
        .await?;
    targets.retain(|iqn| is_of_volume(iqn, volume) && KernelSession::all(iqn).is_empty());
    targets.dedup();
    for iqn in targets {
        Iscsiadm::in_root(root, iqn)?.delete_records().await?;
    }
    Ok(())
}

pub struct Iscsi(IscsiTarget);

impl Iscsi {
    pub fn new(host: &Host, iqn: &str) -> Self {
        Self(IscsiTarget::new(host.place(), iqn))
    }

    pub fn of_empty_map(host: &Host, map: Disk) -> Self {
        Self(IscsiTarget::of_empty_map(host.place(), map))
    }
}

#[tonic::async_trait(?Send)]
impl Transport for Iscsi {
    async fn connect(&self, target: &Target, chap: Option<&Chap>) -> Outcome<Disk> {
        let portals = resolve(target).await?;
        let is_multipath = target.portals.len() > 1;
        // After a reboot, the volume may belong to another worker. Only Kubernetes decides to log
        // in again.
        self.0
            .record(&portals, is_multipath, Startup::Manual, chap)
            .await?;
        let portals: Vec<_> = portals
            .iter()
            .map(|portal| portal.addr.to_string())
            .collect();
        let attached = self
            .0
            .attach(&portals, is_multipath, Some(target.id))
            .await?;
        warn_of_missing_paths(target, &attached.failures);
        Ok(attached.device)
    }

    fn disks(&self) -> Vec<Disk> {
        self.0.map().into_iter().chain(self.0.disks()).collect()
    }

    fn serves(&self, id: Uuid) -> bool {
        self.0.serves(id)
    }

    fn paths(&self) -> Paths {
        let sessions = self.0.sessions();
        Paths {
            all: sessions.len(),
            live: sessions
                .iter()
                .filter(|session| session.is_logged_in())
                .count(),
        }
    }

    fn portals(&self) -> Vec<SocketAddr> {
        let sessions = self.0.sessions();
        sessions.iter().filter_map(|it| it.portal).collect()
    }

    fn is_redirected(&self) -> bool {
        self.0.sessions().iter().any(KernelSession::is_redirected)
    }

    /// A plain disk belongs to its session.
    fn can_follow(&self) -> bool {
        self.0.map().is_some()
    }

    async fn follow(&self, route: &Route) -> Outcome {
        let is_multipath = route.gateways > 1;
        let addresses = route.addresses();
        let mut former = self.0.sessions();
        former.retain(|session| session.portal.is_some_and(|at| !addresses.contains(&at)));
        // open-iscsi refuses to delete the record of a session. An existing record keeps its tag.
        let records: Vec<_> = former
            .iter()
            .filter_map(|session| session.portal)
            .map(|addr| TaggedPortal { addr, tag: 1 })
            .chain(route.usable.iter().copied())
            .collect();
        let chap = self.0.credentials();
        self.0
            .record(&records, is_multipath, Startup::Manual, chap.as_ref())
            .await?;
        let portals: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
        // Even a volume's only path must join the map that is in use.
        let joins_map = true;
        let attached = self.0.attach(&portals, joins_map, Some(route.id)).await?;
        all_paths(attached.failures)?;
        if route.is_complete() {
            for session in former {
                self.0.iscsiadm()?.logout(session.id).await?;
            }
        }
        Ok(())
    }

    async fn grow(&self, min_bytes: u64) -> Outcome {
        // A path that came back with its old size would fail the I/O beyond it.
        let paths = self.paths();
        if paths.live < paths.all {
            return Err(Failure::new("a path to the volume is down")
                .next("the disk grows when its gateway is back"));
        }
        let iscsiadm = self.0.iscsiadm()?;
        for session in self.0.sessions() {
            iscsiadm.rescan(session.id).await?;
        }
        let sizes = || {
            self.0
                .disks()
                .iter()
                .map(Disk::size_bytes)
                .collect::<Vec<_>>()
        };
        let size_bytes = wait_for(RESIZE_TIMEOUT, || common_size(&sizes(), min_bytes))
            .await
            .ok_or_else(|| {
                Failure::new(format!(
                    "the volume's paths have {:?} bytes, but each must have {min_bytes}",
                    sizes()
                ))
                .next("see `dmesg` and `cluster status`")
            })?;
        let Some(map) = self.0.map().filter(|map| map.size_bytes() < size_bytes) else {
            return Ok(());
        };
        self.0.multipath()?.resize(&map).await?;
        wait_for(RESIZE_TIMEOUT, || {
            (map.size_bytes() >= size_bytes).then_some(())
        })
        .await
        .ok_or_else(|| {
            Failure::new(format!("the map {} did not grow", map.mapper_name()))
                .next("see multipathd's log")
        })
    }

    async fn fail_io(&self) -> Outcome {
        self.0.fail_io().await
    }

    async fn disconnect(&self) -> Outcome {
        // A fenced worker must be able to unstage, and without a path no reader has anything to
        // lose.
        self.0
            .detach(if self.paths().live == 0 {
                Intent::Abandon
            } else {
                Intent::Remove
            })
            .await
    }
}

/// The size of all paths, if they agree and it is enough.
fn common_size(sizes: &[u64], min_bytes: u64) -> Option<u64> {
    sizes
        .first()
        .copied()
        .filter(|first| *first >= min_bytes && sizes.iter().all(|size| size == first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_has_grown_only_when_every_path_has() {
        let cases: [&[u64]; 5] = [&[8, 8], &[8, 4], &[8, 12], &[4], &[]];
        assert_eq!(
            cases.map(|sizes| common_size(sizes, 8)),
            [Some(8), None, None, None, None]
        );
    }
}
