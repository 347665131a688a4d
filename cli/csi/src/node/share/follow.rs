//! Keeps this worker admitted to its shares, and their relays pointed at the current gateways.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use cli_api::shares::ChangeShare;
use cli_api::volumes::Volume;
use futures::future::join_all;
use proto_cluster::cluster::IpNet;
use tokio::net::lookup_host;
use tokio::time::sleep;
use tonic::Status;

use super::dial::source_address;
use super::staged::Staged;
use crate::node::Node;
use crate::{Answer, calls, share};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Further shares wait for their turn.
const MAX_CONCURRENT_CHECKS: usize = 8;
/// The API also hides the volumes of another token. A share that it does not know therefore counts
/// as deleted only after an outage that is longer than any failover.
const DELETED_AFTER: Duration = Duration::from_secs(300);

/// The addresses whose names resolve.
pub async fn resolve(addresses: &[String]) -> Vec<SocketAddr> {
    let mut servers = Vec::new();
    for address in addresses {
        match lookup_host(address).await {
            Ok(found) => servers.extend(found.take(1)),
            Err(error) => tracing::warn!(%address, %error, "a share's address does not resolve"),
        }
    }
    servers
}

impl Node {
    pub async fn keep_shares(&self) -> Infallible {
        loop {
            self.shares.reopen();
            for batch in self.shares.all().chunks(MAX_CONCURRENT_CHECKS) {
                let mut checks = Vec::new();
                for staged in batch {
                    checks.push(self.check_share(staged));
                }
                join_all(checks).await;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn check_share(&self, staged: &Staged) {
        if let Err(status) = self.follow_share(staged).await
            && !calls::is_uncertain(&status)
        {
            tracing::warn!(volume = staged.record.volume, "{}", status.message());
        }
    }

    /// Makes the share's I/O fail if the share is deleted, or if this worker has been fenced.
    async fn follow_share(&self, staged: &Staged) -> Answer {
        let relay = &staged.relay;
        let found = self.api.find_volume(&staged.record.volume).await?;
        let Some(volume) = found.filter(|it| it.id == staged.record.id) else {
            if relay
                .state()
                .outage
                .is_some_and(|it| it.since.elapsed() > DELETED_AFTER)
            {
                relay.set_lost(true);
            }
            return Ok(());
        };
        let is_attached = volume
            .labels
            .contains_key(&share::client_label(&self.host.node));
        relay.set_lost(!is_attached);
        let Some(share) = &volume.share else {
            return Ok(());
        };
        let servers = resolve(&share.addresses).await;
        let has_moved = servers != relay.state().servers;
        self.shares.set_servers(staged, servers.clone())?;
        // A connected worker leaves the list alone, so that it cannot undo half of a detachment.
        if has_moved || relay.state().outage.is_some() {
            self.admit(&volume, &servers).await?;
        }
        Ok(())
    }

    /// Puts the addresses from which this worker reaches `servers` on the share's list.
    pub(super) async fn admit(&self, volume: &Volume, servers: &[SocketAddr]) -> Answer {
        let name = &volume.name;
        let key = share::client_label(&self.host.node);
        let detached = || {
            Status::failed_precondition(format!(
                "share {name} is not attached to this worker; stop its pods here to attach it again"
            ))
        };
        let recorded = share::addresses_in(volume.labels.get(&key).ok_or_else(detached)?);
        let mut addresses = recorded.clone();
        addresses.extend(servers.iter().filter_map(|it| source_address(*it).ok()));
        let allow: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        if addresses != recorded {
            self.api.set_label(name, &key, &allow.join(" ")).await?;
        }
        if addresses.iter().all(|it| is_listed(volume, *it)) {
            return Ok(());
        }
        let change = ChangeShare {
            allow,
            ..ChangeShare::default()
        };
        let changed = self.api.change_share(name, &change).await?;
        if changed.labels.contains_key(&key) {
            return Ok(());
        }
        // The controller has detached the worker meanwhile.
        let undo = ChangeShare {
            revoke: share::revocable(&changed, &key, addresses),
            ..ChangeShare::default()
        };
        self.api.change_share(name, &undo).await?;
        Err(detached())
    }
}

fn is_listed(volume: &Volume, address: IpAddr) -> bool {
    let entry = IpNet::from(address).to_string();
    volume
        .share
        .as_ref()
        .is_some_and(|it| it.allow.contains(&entry))
}
