//! Writes a target's node records, logs in, and prepares the device.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use proto_cluster::cluster::Chap;
use uuid::Uuid;

use super::IscsiTarget;
use crate::attach::plan::{self, DeviceStep, Found, Layout, LoginStep, RecordStep};
use crate::attach::{Attached, any_path, wrong_disk};
use crate::disk::{Disk, KernelSession};
use crate::failure::{Failure, Outcome};
use crate::iscsiadm::{Iscsiadm, Startup, TaggedPortal};
use crate::wait::{DEVICE_TIMEOUT, wait_for};
use crate::{node_record, udev};

/// Limit for dm-multipath to make a map. It waits for udev, which is slow on a busy host.
const MAP_TIMEOUT: Duration = Duration::from_secs(180);

/// A session that has a disk.
struct Path {
    session: KernelSession,
    disk: Disk,
    /// This login has created the disk.
    is_new: bool,
}

impl IscsiTarget {
    /// Leaves exactly one node record for each portal and its group tag, with md99's settings and
    /// these credentials.
    ///
    /// `is_multipath` says that the volume has two gateways, even if `portals` names only one.
    pub async fn record(
        &self,
        portals: &[TaggedPortal],
        is_multipath: bool,
        startup: Startup,
        chap: Option<&Chap>,
    ) -> Outcome {
        for step in plan::record_steps(is_multipath) {
            match step {
                RecordStep::ConfigureMultipath => self.multipath()?.configure().await?,
                RecordStep::WriteRecords => {
                    self.iscsiadm()?
                        .set_records(portals, is_multipath, startup)
                        .await?
                }
                RecordStep::WriteCredentials => {
                    node_record::set_credentials_in(self.place.iscsid_root(), &self.iqn, chap)?;
                }
            }
        }
        Ok(())
    }

    /// The credentials that [`Self::record`] has stored.
    pub fn credentials(&self) -> Option<Chap> {
        node_record::credentials_in(self.place.iscsid_root(), &self.iqn).pop()
    }

    /// Logs in at `portals`, which must have node records. Existing sessions are kept.
    ///
    /// With `volume`, a disk of another volume is refused. A failure leaves the sessions to the
    /// caller, because they may be in use.
    pub async fn attach(
        &self,
        portals: &[String],
        is_multipath: bool,
        volume: Option<Uuid>,
    ) -> Outcome<Attached> {
        let iscsiadm = self.iscsiadm()?;
        let mut paths = Vec::new();
        let mut failures = Vec::new();
        for step in plan::LOGIN_STEPS {
            match step {
                LoginStep::LogIn => {
                    let logins = portals.iter().map(|portal| self.log_in(&iscsiadm, portal));
                    (paths, failures) = any_path(&self.iqn, join_all(logins).await)?;
                }
                LoginStep::CheckSerial => {
                    if let Some(volume) = volume.filter(|volume| !self.serves(*volume)) {
                        return Err(wrong_disk(&self.iqn, volume));
                    }
                }
                LoginStep::AwaitUdev => self.await_udev(&paths).await,
            }
        }
        let mut device = paths[0].disk.clone();
        for step in plan::device_steps(self.layout(&paths, is_multipath).await) {
            match step {
                DeviceStep::QueueInSession => {
                    paths[0].session.queue_during_outages(&paths[0].disk)?
                }
                DeviceStep::ConfigureMultipath => self.multipath()?.configure().await?,
                DeviceStep::SetPathTimeout => paths
                    .iter()
                    .try_for_each(|path| path.disk.set_path_timeout())?,
                DeviceStep::JoinPaths => device = self.join(&paths).await?,
            }
        }
        Ok(Attached { device, failures })
    }

    /// The sessions that belong to the node record for `portal`.
    pub fn sessions_at(&self, portal: &str) -> Vec<KernelSession> {
        // A record that was made by hand may have a host name, which matches any session.
        let address = portal.parse::<SocketAddr>().ok();
        let is_here = |session: &KernelSession| {
            session
                .portal
                .zip(address)
                .is_none_or(|(at, wanted)| at == wanted)
        };
        self.sessions().into_iter().filter(is_here).collect()
    }

    async fn log_in(&self, iscsiadm: &Iscsiadm, portal: &str) -> Outcome<Path> {
        let sessions = || self.sessions_at(portal).into_iter();
        let is_new = sessions().all(|session| session.disk().is_none());
        iscsiadm.login(portal).await?;
        let path = |session: KernelSession| {
            Some(Path {
                disk: session.disk().filter(Disk::is_ready)?,
                session,
                is_new,
            })
        };
        wait_for(DEVICE_TIMEOUT, || sessions().find_map(path))
            .await
            .ok_or_else(|| {
                Failure::new(format!(
                    "the session at {portal} is up, but the kernel found no disk"
                ))
                .next("see `dmesg` and `cluster status`")
            })
    }

    async fn await_udev(&self, paths: &[Path]) {
        if paths
            .iter()
            .any(|path| path.is_new && path.disk.map().is_none())
            && let Ok(multipath) = self.multipath()
            && multipath.is_running().await
        {
            udev::settle(self.place.root()).await;
        }
    }

    async fn layout(&self, paths: &[Path], is_multipath: bool) -> Layout {
        let Path { disk, is_new, .. } = &paths[0];
        let found = Found {
            is_multipath,
            has_map: disk.map().is_some(),
            is_new: *is_new,
        };
        if let Some(layout) = found.layout() {
            return layout;
        }
        match self.multipath() {
            Ok(multipath) if multipath.will_claim(disk).await => Layout::Claimed,
            _ => Layout::Plain,
        }
    }

    async fn join(&self, paths: &[Path]) -> Outcome<Disk> {
        let multipath = self.multipath()?;
        let outside = || {
            paths
                .iter()
                .map(|path| &path.disk)
                .filter(|disk| disk.map().is_none())
        };
        for disk in outside() {
            multipath.add(disk).await?;
        }
        let joined = || {
            paths[0]
                .disk
                .map()
                .filter(|map| map.is_ready() && outside().next().is_none())
        };
        wait_for(MAP_TIMEOUT, joined).await.ok_or_else(|| {
            let node = outside().next().unwrap_or(&paths[0].disk).node();
            Failure::new(format!(
                "{} is a path to {}, but dm-multipath did not take it",
                node.display(),
                self.iqn
            ))
            .next("see `multipath -v3` and the blacklist in /etc/multipath.conf")
        })
    }
}
