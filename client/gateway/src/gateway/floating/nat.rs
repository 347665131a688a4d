//! Floating addresses that a cloud translates, such as Elastic IPs.
//!
//! A reservation belongs to a portal group, so a login through the floating address must have the
//! same group at both gateways. After translation, only the local address tells such a login from
//! one at the gateway's own portal. The configuration therefore sets local addresses aside, and
//! `floating_ip_command` points the floating address at one.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Mutex, PoisonError};

use client_iscsi::iscsi::server::{Portal, Registry};
use proto_cluster::cluster::{FLOATING_TAG, VolumeInfo};
use tokio::task::JoinSet;

use super::covers;
use super::error::FloatingError;

/// The gateway's `floating_nat_addresses`. Dropping it closes their listeners.
pub(super) struct Nat {
    addresses: Vec<IpAddr>,
    portal: SocketAddr,
    registry: Registry,
    listeners: Mutex<Listeners>,
}

#[derive(Default)]
struct Listeners {
    listening: BTreeSet<IpAddr>,
    tasks: JoinSet<()>,
}

impl Nat {
    /// `portal` is the address of the gateway's own portal.
    pub(super) fn new(addresses: Vec<IpAddr>, portal: SocketAddr, registry: Registry) -> Self {
        registry.set_nat_addresses(
            addresses
                .iter()
                .copied()
                .filter(|ip| *ip != portal.ip())
                .collect(),
        );
        Self {
            addresses,
            portal,
            registry,
            listeners: Mutex::default(),
        }
    }

    /// Listens on the addresses that the gateway's own portal does not cover. Repeat the call after
    /// a failure.
    pub(super) fn listen(&self) -> Result<(), FloatingError> {
        let Listeners { listening, tasks } = &mut *self
            .listeners
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let mut result = Ok(());
        for &ip in &self.addresses {
            if listening.contains(&ip) {
                continue;
            }
            let bound = if ip == self.portal.ip() || ip.is_unspecified() {
                Err("it is not distinct from the portal's address".to_owned())
            } else if covers(self.portal, ip) {
                UdpSocket::bind((ip, 0))
                    .map(drop)
                    .map_err(|error| error.to_string())
            } else {
                let portal = Portal::bind(
                    SocketAddr::new(ip, self.portal.port()),
                    self.registry.clone(),
                );
                portal
                    .map(|portal| drop(tasks.spawn(portal.run(std::future::pending()))))
                    .map_err(|error| error.to_string())
            };
            match bound {
                Ok(()) => drop(listening.insert(ip)),
                Err(why) => result = Err(FloatingError::NatAddress { ip, why }),
            }
        }
        result
    }

    /// The environment of `floating_ip_command`.
    pub(super) fn variables(&self) -> [(&'static str, String); 2] {
        let addresses: Vec<_> = self.addresses.iter().map(IpAddr::to_string).collect();
        let portal = if self.portal.ip().is_unspecified() {
            String::new()
        } else {
            self.portal.ip().to_string()
        };
        [
            ("MD99_NAT_ADDRESSES", addresses.join(" ")),
            ("MD99_PORTAL_ADDRESS", portal),
        ]
    }

    /// Whether a failover would lock out the registrants that log in through the volume's
    /// translated address.
    pub(super) fn endangers(&self, volume: &VolumeInfo) -> bool {
        let registrations = &volume.options.scsi.record.reservations.registrations;
        self.addresses.is_empty()
            && !registrations.is_empty()
            && registrations
                .iter()
                .all(|registration| registration.nexus.portal_group != FLOATING_TAG)
    }
}
