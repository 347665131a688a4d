//! The kernel's NVMe/TCP initiator, which joins the paths itself.

use cli_host::disk::Disk;
use cli_host::nvme::{self, Controller, Fabrics, HostIdentity, Login};
use cli_host::{Failure, Outcome};
use proto::cluster::Chap;
use uuid::Uuid;

use super::{DEVICE_TIMEOUT, Host, Paths, RESIZE_TIMEOUT, Transport, any_path, no_disk, resolve, wrong_disk};
use crate::calls::wait_for;
use crate::names::host_nqn;
use crate::target::Target;

pub struct Nvme {
    host: Host,
    nqn: String,
}

impl Nvme {
    pub fn new(host: &Host, nqn: &str) -> Self {
        Self { host: host.clone(), nqn: nqn.to_owned() }
    }

    fn disk(&self) -> Option<Disk> {
        nvme::namespace_of(&self.nqn)
    }

    async fn delete_controllers(&self) -> Outcome {
        for controller in Controller::all(&self.nqn) {
            controller.delete().await?;
        }
        Ok(())
    }
}

#[tonic::async_trait(?Send)]
impl Transport for Nvme {
    async fn connect(&self, target: &Target, chap: Option<&Chap>) -> Outcome<Disk> {
        let fabrics = Fabrics::open(self.host.root()).await?;
        let host = HostIdentity::named(host_nqn(&self.host.node));
        let login = Login { subsystem: self.nqn.clone(), host, chap: chap.cloned() };
        let mut outcomes = Vec::new();
        for (portal, _) in resolve(target).await? {
            let connected = fabrics.connect(&login, portal).await;
            outcomes.push(connected.map_err(|error| Failure::new(format!("{portal}: {error}"))));
        }
        any_path(target, outcomes)?;
        let disk =
            wait_for(DEVICE_TIMEOUT, || self.disk().filter(Disk::is_ready)).await.ok_or_else(|| no_disk(target))?;
        if self.serves(target.id) { Ok(disk) } else { Err(wrong_disk(target)) }
    }

    fn disks(&self) -> Vec<Disk> {
        Vec::from_iter(self.disk())
    }

    fn serves(&self, id: Uuid) -> bool {
        self.disk().zip(nvme::namespace(id)).is_some_and(|(by_name, by_id)| by_name.name() == by_id.name())
    }

    fn paths(&self) -> Paths {
        let controllers = Controller::all(&self.nqn);
        Paths { all: controllers.len(), live: controllers.iter().filter(|controller| controller.is_live()).count() }
    }

    /// A controller that is down reads the size when it reconnects, and the kernel uses no path that has another size.
    async fn grow(&self, min_bytes: u64) -> Outcome {
        Controller::all(&self.nqn).iter().filter(|controller| controller.is_live()).try_for_each(Controller::rescan)?;
        let grown = wait_for(RESIZE_TIMEOUT, || self.disk().filter(|disk| disk.size_bytes() >= min_bytes)).await;
        grown.map(drop).ok_or_else(|| {
            Failure::new(format!("the disk of {} did not grow to {min_bytes} bytes", self.nqn))
                .next("see `dmesg` and `cluster status`")
        })
    }

    async fn fail_io(&self) -> Outcome {
        self.delete_controllers().await
    }

    async fn disconnect(&self) -> Outcome {
        let _claim = match self.disk() {
            Some(disk) => disk.claim().await?,
            None => None,
        };
        self.delete_controllers().await
    }
}
