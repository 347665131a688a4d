//! Keeps each staged volume connected to its current gateways.
//!
//! The kernel reconnects only the paths that once existed. It never finds a gateway that was down
//! at staging, has another address, or has replaced a lost one. The targets and their secrets are
//! read from the host, so this continues after the driver restarts.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use futures::StreamExt;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::mount_point::other_use;
use super::{Node, OPTIONAL_TIMEOUT};
use crate::calls::{self, internal};
use crate::target::Target;
use crate::transport::{self, Route, Transport};
use crate::{Answer, Map};

/// It is shorter than the chart's pause between two storage pods.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const REACH_TIMEOUT: Duration = Duration::from_secs(3);
/// Further volumes wait for their turn.
const MAX_CONCURRENT_CHECKS: usize = 8;
/// A volume has an owner, and at most one partner.
const MAX_GATEWAYS: usize = 2;

impl Node {
    pub async fn keep_paths(self: Arc<Self>) -> Infallible {
        loop {
            sleep(CHECK_INTERVAL).await;
            let check = |volume: String| {
                let node = self.clone();
                let work = move || async move { node.check_paths(&volume).await };
                // The call logs its failure, and the next round repeats it.
                async move { drop(calls::run("check_paths", work).await) }
            };
            let volumes = transport::connected_volumes();
            self.exact_names().retain(|name, _| volumes.contains(name));
            futures::stream::iter(volumes)
                .for_each_concurrent(MAX_CONCURRENT_CHECKS, check)
                .await;
        }
    }

    async fn check_paths(&self, volume: &str) -> Answer {
        for transport in transport::connected(&self.host, volume) {
            // A gateway ends its sessions when it gives up a volume, so live paths are current
            // unless it has redirected them.
            let paths = transport.paths();
            let is_complete =
                paths.all == MAX_GATEWAYS && paths.live == paths.all && !transport.is_redirected();
            if !is_complete && transport.can_follow() && is_staged(&*transport)? {
                self.follow(volume, &*transport).await?;
            }
        }
        Ok(())
    }

    async fn follow(&self, volume: &str, transport: &dyn Transport) -> Answer {
        // The target may belong to another cluster or another driver.
        let Ok(Ok((name, target))) = timeout(OPTIONAL_TIMEOUT, self.look_up(volume)).await else {
            return Ok(());
        };
        if target.portals.is_empty() || !transport.serves(target.id) {
            return Ok(());
        }
        let connected = transport.portals();
        let mut route = Route {
            id: target.id,
            gateways: target.portals.len(),
            usable: Vec::new(),
        };
        for portal in transport::resolve(&target).await.map_err(internal)? {
            // A login at a silent portal would hold the volume's lock for a long time.
            if connected.contains(&portal.addr) || answers(portal.addr).await {
                route.usable.push(portal);
            }
        }
        if !route.changes(&connected) {
            return Ok(());
        }
        let described = self.api.volume(&name).await?;
        let _lock = self.locks.take(&[&name]).await?;
        if !transport.serves(target.id) || !is_staged(transport)? {
            return Ok(());
        }
        transport.follow(&route).await.map_err(internal)?;
        tracing::info!(volume, portals = ?transport.portals(), "paths updated");
        transport
            .raise_io_timeout(transport::io_timeout(&described.limits))
            .await
            .map_err(internal)
    }

    /// The volume's exact name, and its target. A target has the name in lower case, so an unknown
    /// name is searched once among all volumes.
    async fn look_up(&self, lower_case: &str) -> Answer<(String, Target)> {
        let known = self.exact_names().get(lower_case).cloned();
        let name = known.as_deref().unwrap_or(lower_case);
        let connection = self.api.connection(name).await;
        let is_missing = matches!(&connection, Err(status) if status.code() == Code::NotFound);
        if is_missing && known.is_none() {
            let mut names = self.api.volumes(None).await?.into_iter().map(|it| it.name);
            let exact = names.find(|name| name.eq_ignore_ascii_case(lower_case));
            let exact = exact.unwrap_or_else(|| lower_case.to_owned());
            self.exact_names().insert(lower_case.to_owned(), exact);
        }
        Ok((name.to_owned(), Target::of(connection?)))
    }

    fn exact_names(&self) -> MutexGuard<'_, Map> {
        self.exact_names
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_staged(transport: &dyn Transport) -> Answer<bool> {
    Ok(other_use(&transport.disks(), &[])?.is_some())
}

async fn answers(portal: SocketAddr) -> bool {
    let connected = timeout(REACH_TIMEOUT, TcpStream::connect(portal)).await;
    matches!(connected, Ok(Ok(_)))
}
