//! Groups the daemons by the host of their control addresses.

use std::collections::BTreeMap;

use proto_cluster::cluster::{ClusterView, Principal, address_host};
use proto_cluster::network::{Endpoint, Port};

use crate::status::daemon_name;

pub(crate) struct Host {
    /// The name of its first daemon. No other host has it.
    pub name: String,
    /// The control ports: of nodes first, then of gateways, then of witnesses.
    pub daemons: Vec<Endpoint>,
}

pub(crate) struct Hosts {
    pub list: Vec<Host>,
    index: BTreeMap<Principal, usize>,
    endpoints: Vec<Endpoint>,
}

impl Hosts {
    /// A daemon on loopback stands for a host of its own, as in a development cluster.
    pub fn of(view: &ClusterView) -> Self {
        let mut endpoints = Endpoint::all(view);
        endpoints.sort_by_key(|it| matches!(it.daemon, Principal::Witness(_)));
        let mut list: Vec<Host> = Vec::new();
        let mut index = BTreeMap::new();
        for control in endpoints.iter().filter(|it| it.port == Port::Control) {
            let is_its = |host: &Host| {
                address_host(&host.daemons[0].addr) == address_host(&control.addr)
                    && !control.is_loopback()
            };
            let at = list.iter().position(is_its).unwrap_or(list.len());
            if at == list.len() {
                let mut name = daemon_name(view, &control.daemon);
                if list.iter().any(|host| host.name == name) {
                    name = format!("{name} at {}", control.addr);
                }
                list.push(Host {
                    name,
                    daemons: Vec::new(),
                });
            }
            list[at].daemons.push(control.clone());
            index.insert(control.daemon.clone(), at);
        }
        Self {
            list,
            index,
            endpoints,
        }
    }

    /// The name of the daemon's host.
    pub fn name_of(&self, daemon: &Principal) -> Option<&str> {
        Some(&self.list[*self.index.get(daemon)?].name)
    }

    pub fn endpoint(&self, daemon: &Principal, port: Port) -> Option<&Endpoint> {
        self.endpoints
            .iter()
            .find(|it| it.port == port && it.daemon == *daemon)
    }
}
