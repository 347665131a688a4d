//! What the planner needs to know about a cluster: which daemon runs on which host, and where the
//! replicas are.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

use proto_cluster::cluster::{ClusterStatus, ClusterView, Role, VolumeInfo, VolumeState};
use proto_placement::stops::{Daemons, Dependencies};

use crate::config::Cluster;
use crate::dev::layout::Kind;
use crate::failure::{Failure, Outcome};
use crate::{status, volume};

/// A node, witness or gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Daemon {
    /// Its name in the cluster.
    pub name: String,
    pub kind: Kind,
    /// `host:port` of its control service.
    pub control_addr: String,
    /// The host name that ssh, a command or the operator is given.
    pub host: String,
    /// Daemons with the same value fail together when a host does.
    pub failure_domain: String,
    /// It shares its host with the drill.
    pub beside_drill: bool,
}

/// A volume, as far as its survival is concerned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    pub name: String,
    /// Writes wait when a mirror has fewer replicas in sync.
    pub min_in_sync: usize,
    /// For each mirror, the nodes that hold an in-sync replica.
    pub mirrors: Vec<Vec<String>>,
    /// The gateway that serves it.
    pub gateway: Option<String>,
    /// The gateway that would take over.
    pub partner: Option<String>,
    /// An initiator is logged in, or the gateway could not be asked.
    pub in_use: bool,
}

/// A healthy cluster at one moment.
#[derive(Clone, Debug)]
pub struct Facts {
    /// Members, then gateways.
    pub daemons: Vec<Daemon>,
    /// The raft leader's name.
    pub leader: Option<String>,
    /// The names of the members that have no vote.
    pub learners: Vec<String>,
    /// All volumes except the scratch volume.
    pub volumes: Vec<Volume>,
    /// The scratch volume, as it is or will be.
    pub scratch: Volume,
}

impl Facts {
    /// Collects the facts from `status`, and asks the gateways which volumes are in use.
    pub async fn gather(
        cluster: &Cluster,
        status: &ClusterStatus,
        daemons: &[Daemon],
        scratch: Volume,
    ) -> Self {
        let needs = Dependencies::of(status);
        let mut volumes = Vec::new();
        for info in &status.view.volumes {
            if info.state != VolumeState::Deleting && info.name != scratch.name {
                let in_use = volume::initiators(cluster, info)
                    .await
                    .map_or(true, |names| !names.is_empty());
                // A partner counts only if the volume would survive its owner.
                let owner = Daemons::gateway(info.export.as_deref().unwrap_or_default());
                let fails_over = !needs.losses(&owner).iter().any(|it| it.stops(info.id));
                volumes.push(Volume {
                    in_use,
                    partner: info.partner().filter(|_| fails_over).map(str::to_owned),
                    ..Volume::of(&status.view, info)
                });
            }
        }
        let leader = status.leader.map(|id| status::name(&status.view, id));
        let learners = status
            .view
            .members
            .iter()
            .filter(|member| !status.view.is_voter(member.id));
        let learners = learners.map(|member| member.name.clone()).collect();
        Self {
            daemons: daemons.to_vec(),
            leader,
            learners,
            volumes,
            scratch,
        }
    }
}

impl Volume {
    /// Describes a volume that is not in use.
    pub fn of(view: &ClusterView, info: &VolumeInfo) -> Self {
        let mirrors = info.mirrors.iter().map(|mirror| {
            // A volume that is being created has no in-sync set yet.
            let is_new = mirror.in_sync.version.0 == 0;
            let in_sync = mirror
                .replicas
                .iter()
                .filter(|replica| is_new || mirror.in_sync.members.contains(&replica.id));
            in_sync
                .map(|replica| status::name(view, replica.node))
                .collect()
        });
        Self {
            name: info.name.clone(),
            min_in_sync: info.min_in_sync as usize,
            mirrors: mirrors.collect(),
            gateway: info
                .session
                .owner()
                .map(str::to_owned)
                .or_else(|| info.export.clone()),
            partner: info.partner().map(str::to_owned),
            in_use: false,
        }
    }
}

/// The host of `host:port`, without the brackets of an IPv6 address.
pub fn host_of(addr: &str) -> &str {
    addr.rsplit_once(':')
        .map_or(addr, |(host, _)| host)
        .trim_matches(['[', ']'])
}

/// The ports on which members and gateways talk to each other. iSCSI portals are not among them.
pub fn cluster_ports(view: &ClusterView) -> BTreeSet<u16> {
    let members = view
        .members
        .iter()
        .flat_map(|member| [&member.control_addr, &member.data_addr]);
    let addrs = members.chain(view.gateways.iter().map(|gateway| &gateway.control_addr));
    addrs
        .filter_map(|addr| addr.rsplit_once(':')?.1.parse().ok())
        .collect()
}

/// Finds each daemon's host from its control address. `hosts` holds the pairs of
/// `--host NAME=HOST`.
///
/// # Errors
/// When `hosts` names an unknown daemon.
pub fn locate(view: &ClusterView, hosts: &[(String, String)]) -> Outcome<Vec<Daemon>> {
    let members = view.members.iter().map(|member| {
        (
            &member.name,
            if member.role == Role::Node {
                Kind::Node
            } else {
                Kind::Witness
            },
            &member.control_addr,
        )
    });
    let gateways = view
        .gateways
        .iter()
        .map(|gateway| (&gateway.name, Kind::Gateway, &gateway.control_addr));
    let on_loopback = view
        .members
        .iter()
        .all(|member| resolve(&member.control_addr).is_some_and(|ip| ip.is_loopback()));
    let found = members.chain(gateways).map(|(name, kind, addr)| {
        let ip = resolve(addr);
        let host = host_of(addr);
        // In a cluster on loopback, each process stands for a host.
        let beside_drill = !on_loopback && ip.is_some_and(|ip| UdpSocket::bind((ip, 0)).is_ok());
        let failure_domain = match (on_loopback, beside_drill) {
            (true, _) => format!("{} {name}", kind.word()),
            (_, true) => "this host".to_owned(),
            _ => ip.map_or_else(|| host.to_owned(), |ip| ip.to_string()),
        };
        let host = if ip.is_some_and(|ip| ip.is_unspecified()) {
            "localhost"
        } else {
            host
        }
        .to_owned();
        Daemon {
            name: name.clone(),
            kind,
            control_addr: addr.clone(),
            host,
            failure_domain,
            beside_drill,
        }
    });
    rename_hosts(found.collect(), hosts)
}

fn resolve(addr: &str) -> Option<IpAddr> {
    Some(addr.to_socket_addrs().ok()?.next()?.ip())
}

/// Gives the new name to every daemon on the named daemon's host. Hosts that get the same name are
/// one host.
fn rename_hosts(mut daemons: Vec<Daemon>, hosts: &[(String, String)]) -> Outcome<Vec<Daemon>> {
    for (name, host) in hosts {
        let Some(named) = daemons.iter().find(|daemon| daemon.name == *name) else {
            return Err(Failure::usage(format!(
                "--host {name}={host}: the cluster has no member or gateway {name}"
            ))
            .next("`cluster status` shows the names"));
        };
        let domain = named.failure_domain.clone();
        let mut moved: Vec<_> = daemons
            .iter_mut()
            .filter(|daemon| daemon.failure_domain == domain || daemon.host == *host)
            .collect();
        let beside_drill = moved.iter().any(|daemon| daemon.beside_drill);
        for daemon in &mut moved {
            daemon.host = host.clone();
            daemon.failure_domain = host.clone();
            daemon.beside_drill = beside_drill;
        }
    }
    Ok(daemons)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_name_applies_to_every_daemon_on_that_host() {
        let daemon = |name: &str, host: &str| Daemon {
            name: name.into(),
            kind: Kind::Node,
            control_addr: format!("{host}:7400"),
            host: host.into(),
            failure_domain: host.into(),
            beside_drill: false,
        };
        let daemons = vec![
            daemon("a", "h1"),
            daemon("w", "h1"),
            daemon("b", "h2"),
            daemon("c", "h3"),
        ];
        let hosts = [
            ("a".to_owned(), "rack".to_owned()),
            ("b".to_owned(), "rack".to_owned()),
        ];
        let renamed = rename_hosts(daemons.clone(), &hosts).unwrap();
        let domains: Vec<_> = renamed
            .iter()
            .map(|daemon| daemon.failure_domain.as_str())
            .collect();
        assert_eq!(domains, ["rack", "rack", "rack", "h3"]);
        assert_eq!(
            rename_hosts(daemons, &[("x".into(), "h".into())])
                .unwrap_err()
                .status(),
            2
        );
    }

    #[test]
    fn the_host_is_taken_from_names_and_both_address_families() {
        assert_eq!(
            ["a.example:1", "10.0.0.1:7400", "[fd00::1]:7400"].map(host_of),
            ["a.example", "10.0.0.1", "fd00::1"]
        );
    }
}
