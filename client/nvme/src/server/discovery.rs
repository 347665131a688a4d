//! A discovery controller. It needs no authentication, and lists only the subsystems whose access
//! lists admit its host.

use std::net::SocketAddr;
use std::time::Duration;

use client_block::clock::now_ms;
use client_export::transport::canonical;
use tokio::time::{Instant, sleep, sleep_until};

use super::connection::{Broken, Connection};
use super::registry::Registry;
use crate::command::Status;
use crate::connect::{Authentication, Connect};
use crate::controller::Identity;
use crate::controller::admin::Admin;
use crate::controller::discovery::Directory;
use crate::limits::DISCOVERY_INTERVAL;

/// Hosts do not group discovery controllers into subsystems, so all can have the same id.
const CONTROLLER_ID: u16 = 1;

/// Completes the Connect command, and serves until the host leaves or its keep-alive timer expires.
pub(super) async fn serve(
    mut connection: Connection,
    connect: &Connect,
    peer: SocketAddr,
    registry: &Registry,
) -> Result<(), Broken> {
    let local = canonical(connection.stream.local_addr()?);
    let identity = Identity {
        subsystem: connect.subsystem.clone(),
        id: CONTROLLER_ID,
        host_id: connect.host_id,
        keep_alive_ms: connect.keep_alive_ms,
        read_only: true,
    };
    let mut admin = Admin::new(identity, None, now_ms());
    let mut changed = registry.changed.subscribe();
    admin.list(directory(registry, connect, peer, local).await);
    let mut listed_at = Instant::now();
    connection
        .queue
        .complete(connect.accept(CONTROLLER_ID, Authentication::NotRequired));
    loop {
        let left = Duration::from_millis(
            admin
                .expires_at()
                .unwrap_or_default()
                .saturating_sub(now_ms()),
        );
        let is_outdated = async {
            sleep_until(listed_at + DISCOVERY_INTERVAL).await;
            changed.changed().await.is_ok()
        };
        tokio::select! {
            biased;
            true = is_outdated => {
                admin.list(directory(registry, connect, peer, local).await);
                listed_at = Instant::now();
            }
            submission = connection.next() => {
                let submission = submission?;
                admin.heard(now_ms());
                if submission.fused.is_some() {
                    connection.fail(&submission, Status::INVALID_FIELD);
                } else if let Some(completion) = admin.execute(&submission) {
                    connection.queue.complete(completion);
                }
            }
            () = sleep(left) => return Ok(()),
        }
        while let Some(event) = admin.next_event() {
            connection.queue.complete(event);
        }
    }
}

async fn directory(
    registry: &Registry,
    connect: &Connect,
    peer: SocketAddr,
    local: SocketAddr,
) -> Directory {
    let records = registry.records(&connect.host_name, peer.ip());
    let hosts = records
        .iter()
        .filter_map(|record| record.host.clone())
        .collect();
    let resolved = registry.resolver.resolve(hosts).await;
    Directory::new(records, local, resolved)
}
