//! Groups the daemons by the host of their control addresses.

use std::collections::BTreeMap;

use proto_cluster::cluster::{ClusterView, Principal, Role, address_host};
use proto_cluster::network::{Endpoint, Port};

/// A machine that runs daemons.
pub struct Host {
    /// The name of its first daemon. No other host has it.
    pub name: String,
    /// The control ports: of nodes first, then of gateways, then of witnesses.
    pub daemons: Vec<Endpoint>,
}

impl Host {
    /// What an operator knows the machine by. A gateway or a witness is not named after its host.
    pub fn place(&self) -> &str {
        let first = &self.daemons[0];
        if matches!(first.daemon, Principal::Node(_)) || first.is_loopback() {
            &self.name
        } else {
            address_host(&first.addr)
        }
    }

    /// Whether it runs a node or a gateway, and not only a witness.
    pub fn moves_data(&self) -> bool {
        !matches!(self.daemons[0].daemon, Principal::Witness(_))
    }
}

/// The hosts of the members, and of the gateways that are not remote.
pub struct Hosts {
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

    pub fn host_of(&self, daemon: &Principal) -> Option<&Host> {
        Some(&self.list[*self.index.get(daemon)?])
    }

    /// The name of the daemon's host.
    pub fn name_of(&self, daemon: &Principal) -> Option<&str> {
        Some(&self.host_of(daemon)?.name)
    }

    pub fn endpoint(&self, daemon: &Principal, port: Port) -> Option<&Endpoint> {
        self.endpoints
            .iter()
            .find(|it| it.port == port && it.daemon == *daemon)
    }
}

/// What an operator knows a gateway's machine by: the name of the node there, or else its address.
/// Without an address of its own, only the gateway's name is known.
pub fn gateway_host<'a>(view: &'a ClusterView, gateway: &'a str) -> &'a str {
    let known = view.gateway(gateway).filter(|it| !it.is_remote());
    let control = known.map(|it| Endpoint {
        daemon: Principal::Gateway(it.name.clone()),
        port: Port::Control,
        addr: it.control_addr.clone(),
    });
    if control.is_none_or(|it| it.addr.is_empty() || it.is_loopback()) {
        return gateway;
    }
    let host = known.map_or(gateway, |it| address_host(&it.control_addr));
    let mut nodes = view.members.iter().filter(|it| it.role == Role::Node);
    let beside = nodes.find(|it| address_host(&it.control_addr) == host);
    beside.map_or(host, |it| &it.name)
}

fn daemon_name(view: &ClusterView, daemon: &Principal) -> String {
    match daemon {
        Principal::Node(id) | Principal::Witness(id) => view
            .member(*id)
            .map_or_else(|| id.to_string(), |it| it.name.clone()),
        Principal::Gateway(name) | Principal::Admin(name) => name.clone(),
    }
}
