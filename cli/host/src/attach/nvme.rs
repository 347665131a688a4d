//! The kernel's NVMe/TCP initiator, which joins the paths itself.

use std::net::SocketAddr;
use std::time::Duration;

use uuid::Uuid;

use super::plan::{self, NvmeStep};
use super::{Attached, any_path, wrong_disk};
use crate::disk::Disk;
use crate::failure::{Failure, Outcome};
use crate::nvme::{self, Controller, Fabrics, Login};
use crate::wait::{DEVICE_TIMEOUT, wait_for};

/// A volume's subsystem as this host sees it. It need not be attached.
pub struct NvmeSubsystem {
    nqn: String,
}

impl NvmeSubsystem {
    pub fn new(nqn: &str) -> Self {
        Self {
            nqn: nqn.to_owned(),
        }
    }

    pub fn nqn(&self) -> &str {
        &self.nqn
    }

    /// The controllers, including those that have lost their connection.
    pub fn controllers(&self) -> Vec<Controller> {
        Controller::all(&self.nqn)
    }

    pub fn disk(&self) -> Option<Disk> {
        nvme::namespace_of(&self.nqn)
    }

    /// Whether there is a disk, and it reports this volume's id.
    pub fn serves(&self, volume: Uuid) -> bool {
        self.disk()
            .zip(nvme::namespace(volume))
            .is_some_and(|(by_name, by_id)| by_name.name() == by_id.name())
    }

    /// Connects at `portals`. Existing controllers there are kept.
    ///
    /// With `current`, which lists all of the volume's portals, the disk follows the volume to
    /// other gateways while it is in use. With `volume`, a disk of another volume is refused. A
    /// failure leaves the controllers to the caller.
    pub async fn attach(
        &self,
        fabrics: &Fabrics,
        login: &Login,
        portals: &[SocketAddr],
        current: Option<&[SocketAddr]>,
        volume: Option<Uuid>,
    ) -> Outcome<Attached> {
        let mut failures = Vec::new();
        for step in plan::nvme_steps(current.is_some()) {
            match step {
                // A former path may be the only one to the volume's owner until every new one is
                // up.
                NvmeStep::DeleteFormerPaths if !failures.is_empty() => {}
                NvmeStep::DeleteFormerPaths => {
                    self.delete_former_paths(current.unwrap_or_default())
                        .await?
                }
                NvmeStep::Connect => {
                    let mut outcomes = Vec::new();
                    for portal in portals {
                        outcomes.push(self.connect(fabrics, login, *portal).await);
                    }
                    (_, failures) = any_path(&self.nqn, outcomes)?;
                }
            }
        }
        let device = wait_for(DEVICE_TIMEOUT, || self.disk().filter(Disk::is_ready)).await.ok_or_else(|| {
            Failure::new(format!("connected to {}, but the kernel found no disk", self.nqn))
                .next("check that this host reaches the volume's owner; see `dmesg` and `cluster status`")
        })?;
        match volume {
            Some(volume) if !self.serves(volume) => Err(wrong_disk(&self.nqn, volume)),
            _ => Ok(Attached { device, failures }),
        }
    }

    /// Gives the commands on the paths at `portals` at least `limit`. Without a limit, the kernel's
    /// default stays.
    pub async fn raise_io_timeout(
        &self,
        portals: &[SocketAddr],
        limit: Option<Duration>,
    ) -> Outcome {
        let Some(limit) = limit else { return Ok(()) };
        for controller in self.controllers() {
            if controller
                .portal
                .is_some_and(|portal| portals.contains(&portal))
            {
                controller.raise_io_timeout(limit).await?;
            }
        }
        Ok(())
    }

    /// Deletes every controller. It refuses while the disk is in use.
    pub async fn detach(&self) -> Outcome {
        let _claim = match self.disk() {
            Some(disk) => disk.claim().await?,
            None => None,
        };
        self.fail_io().await
    }

    /// Fails the I/O that waits for a path, and all later I/O, even if the disk is in use.
    pub async fn fail_io(&self) -> Outcome {
        for controller in self.controllers() {
            controller.delete().await?;
        }
        Ok(())
    }

    async fn connect(&self, fabrics: &Fabrics, login: &Login, portal: SocketAddr) -> Outcome {
        let connected = fabrics.connect(login, portal).await;
        connected.map_err(|error| Failure::new(format!("cannot connect to {portal}: {error}")))?;
        self.controllers()
            .iter()
            .filter(|it| it.portal == Some(portal))
            .try_for_each(Controller::queue_during_outages)
    }

    async fn delete_former_paths(&self, portals: &[SocketAddr]) -> Outcome {
        let is_current = |controller: &Controller| {
            controller
                .portal
                .is_some_and(|portal| portals.contains(&portal))
        };
        let (current, former): (Vec<_>, Vec<_>) =
            self.controllers().into_iter().partition(is_current);
        // A new controller holds the disk only once the kernel has scanned it.
        if current.is_empty()
            || former.is_empty()
            || wait_for(DEVICE_TIMEOUT, || current.iter().find(|it| it.has_path()))
                .await
                .is_none()
        {
            return Ok(());
        }
        for controller in former {
            controller.delete().await?;
        }
        Ok(())
    }
}
