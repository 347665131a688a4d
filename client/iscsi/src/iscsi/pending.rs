//! Limits a portal's connections that are not logged in to a target, so that one host cannot lock out the others.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};

/// Maximum connections in login or discovery per source address. Further ones wait, and are not read from.
pub const MAX_LOGINS: usize = 64;
/// Maximum connections that wait or are in login or discovery, per portal. A further one closes the oldest connection
/// of the address that has the most.
pub const MAX_PENDING: usize = 256;

struct Host {
    turns: Arc<Semaphore>,
    /// Oldest first.
    connections: VecDeque<AbortHandle>,
}

/// The tasks of the connections. Dropping it closes them all.
#[derive(Default)]
pub(super) struct Pending {
    tasks: JoinSet<()>,
    hosts: BTreeMap<IpAddr, Host>,
}

impl Pending {
    /// Runs `connection` as soon as its address has a turn.
    pub(super) fn spawn(&mut self, address: IpAddr, connection: impl Future<Output = ()> + Send + 'static) {
        while self.tasks.try_join_next().is_some() {}
        self.hosts.retain(|_, host| {
            host.connections.retain(|task| !task.is_finished());
            !host.connections.is_empty()
        });
        if self.hosts.values().map(|host| host.connections.len()).sum::<usize>() >= MAX_PENDING
            && let Some((address, host)) = self.hosts.iter_mut().max_by_key(|(_, host)| host.connections.len())
            && let Some(oldest) = host.connections.pop_front()
        {
            tracing::warn!(%address, "too many connections without a login; closing the oldest from this address");
            oldest.abort();
        }
        let new = || Host { turns: Arc::new(Semaphore::new(MAX_LOGINS)), connections: VecDeque::new() };
        let host = self.hosts.entry(address).or_insert_with(new);
        let turns = host.turns.clone();
        host.connections.push_back(self.tasks.spawn(async move {
            let _turn = turns.acquire().await;
            connection.await;
        }));
    }
}
