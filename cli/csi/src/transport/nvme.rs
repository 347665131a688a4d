//! The kernel's NVMe/TCP initiator, which joins the paths itself.

use std::net::SocketAddr;
use std::time::Duration;

use cli_host::attach::NvmeSubsystem;
use cli_host::disk::Disk;
use cli_host::nvme::{Fabrics, HostIdentity, Login};
use cli_host::wait::wait_for;
use cli_host::{Failure, Outcome};
use proto_cluster::cluster::Chap;
use uuid::Uuid;

use super::{
    Host, Paths, RESIZE_TIMEOUT, Route, Transport, all_paths, resolve, warn_of_missing_paths,
};
use crate::names::host_nqn;
use crate::target::Target;

pub struct Nvme {
    host: Host,
    subsystem: NvmeSubsystem,
}

impl Nvme {
    pub fn new(host: &Host, nqn: &str) -> Self {
        Self {
            host: host.clone(),
            subsystem: NvmeSubsystem::new(nqn),
        }
    }

    fn login(&self, chap: Option<Chap>) -> Login {
        Login {
            subsystem: self.subsystem.nqn().to_owned(),
            host: HostIdentity::named(host_nqn(&self.host.node)),
            chap,
        }
    }
}

#[tonic::async_trait(?Send)]
impl Transport for Nvme {
    async fn connect(&self, target: &Target, chap: Option<&Chap>) -> Outcome<Disk> {
        let fabrics = Fabrics::open(self.host.place().root()).await?;
        let login = self.login(chap.cloned());
        let portals: Vec<_> = resolve(target)
            .await?
            .into_iter()
            .map(|portal| portal.addr)
            .collect();
        let attached = self
            .subsystem
            .attach(&fabrics, &login, &portals, None, Some(target.id))
            .await?;
        warn_of_missing_paths(target, &attached.failures);
        Ok(attached.device)
    }

    async fn raise_io_timeout(&self, limit: Option<Duration>) -> Outcome {
        self.subsystem
            .raise_io_timeout(&self.portals(), limit)
            .await
    }

    fn disks(&self) -> Vec<Disk> {
        Vec::from_iter(self.subsystem.disk())
    }

    fn serves(&self, id: Uuid) -> bool {
        self.subsystem.serves(id)
    }

    fn paths(&self) -> Paths {
        let controllers = self.subsystem.controllers();
        Paths {
            all: controllers.len(),
            live: controllers
                .iter()
                .filter(|controller| controller.is_live())
                .count(),
        }
    }

    fn portals(&self) -> Vec<SocketAddr> {
        let controllers = self.subsystem.controllers();
        controllers.iter().filter_map(|it| it.portal).collect()
    }

    fn can_follow(&self) -> bool {
        true
    }

    async fn follow(&self, route: &Route) -> Outcome {
        let fabrics = Fabrics::open(self.host.place().root()).await?;
        let controllers = self.subsystem.controllers();
        let login = self.login(controllers.iter().find_map(|it| it.credentials()));
        let portals = route.addresses();
        let current = route.is_complete().then_some(portals.as_slice());
        let attached = self
            .subsystem
            .attach(&fabrics, &login, &portals, current, Some(route.id))
            .await?;
        all_paths(attached.failures)
    }

    /// A controller that is down reads the size when it reconnects, and the kernel uses no path
    /// that has another size.
    async fn grow(&self, min_bytes: u64) -> Outcome {
        for controller in self.subsystem.controllers() {
            if controller.is_live() {
                controller.rescan()?;
            }
        }
        let grown = wait_for(RESIZE_TIMEOUT, || {
            self.subsystem
                .disk()
                .filter(|disk| disk.size_bytes() >= min_bytes)
        })
        .await;
        grown.map(drop).ok_or_else(|| {
            Failure::new(format!(
                "the disk of {} did not grow to {min_bytes} bytes",
                self.subsystem.nqn()
            ))
            .next("see `dmesg` and `cluster status`")
        })
    }

    async fn fail_io(&self) -> Outcome {
        self.subsystem.fail_io().await
    }

    async fn disconnect(&self) -> Outcome {
        self.subsystem.detach().await
    }
}
