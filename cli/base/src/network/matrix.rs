//! The results of the continuous probes, by host.

use std::collections::BTreeMap;

use proto_cluster::cluster::ClusterStatus;
use proto_cluster::network::LinkFault;
use serde::Serialize;

use super::Hosts;
use super::diagnosis::fault_words;

/// A pair of hosts works if both report and `broken` lacks it.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Matrix {
    hosts: Vec<MatrixHost>,
    broken: Vec<BrokenPair>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
struct MatrixHost {
    name: String,
    /// The leader gets the results of all its daemons. Otherwise its links are unknown.
    reporting: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
struct BrokenPair {
    from: String,
    to: String,
    /// `timeout`, `refused`, `no-route`, `unresolved`, `mtu`, `lossy`, `slow` or `failed`.
    state: &'static str,
    /// With `mtu`, the largest packet that passes.
    packet_bytes: Option<u32>,
    /// The ports that fail, as `host:port`.
    addresses: Vec<String>,
}

impl Matrix {
    pub fn of(status: &ClusterStatus) -> Self {
        let hosts = Hosts::of(&status.view);
        let network = &status.network;
        let mut pairs = BTreeMap::new();
        for link in network.faulty() {
            if let Some((from, to)) = hosts.name_of(&link.from).zip(hosts.name_of(&link.to))
                && let Some(endpoint) = hosts.endpoint(&link.to, link.port)
            {
                let pair = pairs.entry((from, to)).or_insert_with(|| BrokenPair {
                    from: from.to_owned(),
                    to: to.to_owned(),
                    state: fault_words(link.fault),
                    packet_bytes: match link.fault {
                        LinkFault::Mtu { passes_bytes, .. } => Some(passes_bytes),
                        _ => None,
                    },
                    addresses: Vec::new(),
                });
                if !pair.addresses.contains(&endpoint.addr) {
                    pair.addresses.push(endpoint.addr.clone());
                }
            }
        }
        let listed = hosts.list.iter().map(|host| MatrixHost {
            name: host.name.clone(),
            reporting: !status.stale
                && host
                    .daemons
                    .iter()
                    .all(|it| network.reporting.contains(&it.daemon)),
        });
        Self {
            hosts: listed.collect(),
            broken: pairs.into_values().collect(),
        }
    }
}
