//! Warns if firewalld or ufw blocks the ports of this host's daemons. Only `bootstrap` changes a
//! firewall.
//!
//! It is only a warning, because another zone or a rule that this module does not understand may
//! admit the traffic.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use cli_host::tool::Tool;
use proto_cluster::cluster::{NFS_PORT, SHARE_PORTS};

use crate::render;

/// The limit for listing a firewall's rules.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The keys of the daemons' files that hold a listening address.
const KEYS: [&str; 4] = ["control_listen", "data_listen", "listen", "portal"];
/// NVMe/TCP's default distance from the portal's port, and the default port for discovery.
const NVME_OFFSET: u16 = 1160;
const NVME_DISCOVERY_PORT: u16 = 8009;
/// This service also opens [`SHARE_PORTS`].
const SHARES_SERVICE: &str = "md99-shares";
/// The services in deploy/firewalld that the daemons need.
const SERVICES: [(&str, &[u16]); 3] = [
    ("md99", &[7400, 7401, 7402, 7403, 7410]),
    ("md99-portal", &[3260, 4420, 8009]),
    (SHARES_SERVICE, &[NFS_PORT]),
];

/// Prints a warning for each firewall that blocks a port in the daemons' configuration `files`.
pub async fn warn_if_blocked(files: &[PathBuf]) {
    let mut ports = Vec::new();
    for file in files {
        ports.extend(ports_in(
            &proto_base::file::read_text(file).unwrap_or_default(),
        ));
    }
    ports.sort_unstable();
    ports.dedup();
    warn_if_closed(&ports).await;
}

/// Prints a warning for each firewall that blocks one of these TCP ports.
pub async fn warn_if_closed(ports: &[u16]) {
    if ports.is_empty() {
        return;
    }
    let firewalld = rules("firewall-cmd", &["--list-all"])
        .await
        .and_then(|zone| firewalld_warning(&zone, ports));
    let ufw = rules("ufw", &["status", "verbose"])
        .await
        .and_then(|status| ufw_warning(&status, ports));
    for warning in firewalld.into_iter().chain(ufw) {
        render::aside(format!("warning: {warning}"));
    }
}

/// `None` if the firewall is not installed or does not answer.
async fn rules(program: &str, args: &[&str]) -> Option<String> {
    Tool::find(program)?
        .run_within(TIMEOUT, args, &[])
        .await
        .ok()
}

/// The ports of a daemon's file that other hosts connect to.
fn ports_in(config: &str) -> Vec<u16> {
    let table: toml::Table = toml::from_str(config).unwrap_or_default();
    let number = |key: &str| u16::try_from(table.get(key)?.as_integer()?).ok();
    let mut ports = Vec::new();
    for key in KEYS {
        let addr = table
            .get(key)
            .and_then(|value| value.as_str()?.parse::<SocketAddr>().ok());
        let Some(addr) = addr.filter(|addr| !addr.ip().is_loopback()) else {
            continue;
        };
        ports.push(addr.port());
        if key == "portal" {
            ports.extend(number("nvme_port").or(addr.port().checked_add(NVME_OFFSET)));
            ports.push(number("nvme_discovery_port").unwrap_or(NVME_DISCOVERY_PORT));
        }
    }
    ports.retain(|port| *port != 0);
    ports
}

/// Whether a rule such as `7400`, `7400-7403/tcp` or `80,7400:7403/tcp` covers a TCP port.
fn covers(rule: &str, port: u16) -> bool {
    rule.trim_suffix("/tcp").split(',').any(|range| {
        let (first, last) = range.split_once(['-', ':']).unwrap_or((range, range));
        matches!((first.parse::<u16>(), last.parse::<u16>()), (Ok(first), Ok(last)) if (first..=last).contains(&port))
    })
}

fn list(ports: &[u16]) -> String {
    ports
        .iter()
        .map(u16::to_string)
        .collect::<Vec<_>>()
        .join(",")
}

/// `zone` is the output of `firewall-cmd --list-all`, which describes the default zone.
fn firewalld_warning(zone: &str, ports: &[u16]) -> Option<String> {
    let field = |key: &str| {
        zone.lines()
            .find_map(|line| line.trim().strip_prefix(key))
            .unwrap_or_default()
    };
    if field("target:").trim() == "ACCEPT" {
        return None;
    }
    let mut blocked = Vec::new();
    let mut options = Vec::new();
    for &port in ports {
        let service = SERVICES
            .iter()
            .find(|(_, ports)| ports.contains(&port))
            .map(|(name, _)| *name)
            .or(SHARE_PORTS.contains(&port).then_some(SHARES_SERVICE));
        if field("services:")
            .split_whitespace()
            .any(|name| Some(name) == service)
            || field("ports:")
                .split_whitespace()
                .any(|rule| covers(rule, port))
        {
            continue;
        }
        blocked.push(port);
        let option = match service {
            Some(name) => format!("--add-service={name}"),
            None => format!("--add-port={port}/tcp"),
        };
        if !options.contains(&option) {
            options.push(option);
        }
    }
    if blocked.is_empty() {
        return None;
    }
    // firewalld reads a newly installed service only at a reload, and takes services and ports only
    // in separate commands.
    let commands: Vec<String> = options
        .iter()
        .map(|option| format!("firewall-cmd --permanent {option}"))
        .collect();
    Some(format!(
        "firewalld's default zone does not open TCP {}; unless another rule admits the other hosts, run \
         `firewall-cmd --reload && {} && firewall-cmd --reload`",
        list(&blocked),
        commands.join(" && ")
    ))
}

/// `status` is the output of `ufw status verbose`.
fn ufw_warning(status: &str, ports: &[u16]) -> Option<String> {
    if !status.contains("Status: active") || status.contains("allow (incoming)") {
        return None;
    }
    let is_open = |port: u16| {
        let mut allowed = status
            .lines()
            .filter_map(|line| line.split_once("ALLOW IN"));
        allowed.any(|(to, _)| {
            to.split_whitespace()
                .any(|word| word == "Anywhere" || covers(word, port))
        })
    };
    let blocked: Vec<u16> = ports
        .iter()
        .copied()
        .filter(|port| !is_open(*port))
        .collect();
    if blocked.is_empty() {
        return None;
    }
    let blocked = list(&blocked);
    Some(format!(
        "ufw does not open TCP {blocked}; run `ufw allow {blocked}/tcp`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ports_that_other_hosts_can_reach_need_a_rule() {
        assert_eq!(
            ports_in("listen = \"10.0.0.8:7410\"\nportal = \"127.0.0.1:3260\"\n"),
            [7410]
        );
        assert_eq!(ports_in("portal = \"0.0.0.0:3260\"\n"), [3260, 4420, 8009]);
        assert_eq!(
            ports_in("portal = \"[::]:3261\"\nnvme_port = 5000\nnvme_discovery_port = 0\n"),
            [3261, 5000]
        );
    }

    #[test]
    fn firewalld_admits_by_service_port_or_target() {
        let zone = |target: &str, services: &str, ports: &str| {
            format!(
                "public\n  target: {target}\n  services: {services}\n  ports: {ports}\n  source-ports: 7500/tcp\n"
            )
        };
        let ports = [7400, 7401, 7500];
        assert_eq!(firewalld_warning(&zone("ACCEPT", "", ""), &ports), None);
        assert_eq!(
            firewalld_warning(&zone("default", "ssh md99", "7490-7510/tcp"), &ports),
            None
        );
        let warning =
            firewalld_warning(&zone("default", "md99-portal", "7500/udp"), &ports).unwrap();
        assert!(
            warning.contains("TCP 7400,7401,7500;") && warning.contains("--add-port=7500/tcp"),
            "{warning}"
        );
        assert_eq!(
            warning.matches("--add-service=md99 ").count(),
            1,
            "{warning}"
        );
    }

    #[test]
    fn ufw_admits_by_port_source_or_default() {
        let active = "Status: active\nDefault: deny (incoming), allow (outgoing)\n\n22,7400:7401/tcp  ALLOW IN  Anywhere\n";
        assert_eq!(ufw_warning("Status: inactive\n", &[7410]), None);
        assert_eq!(ufw_warning(&active.replace("deny", "allow"), &[7410]), None);
        assert_eq!(
            ufw_warning(
                &format!("{active}Anywhere  ALLOW IN  10.0.0.0/24\n"),
                &[7410]
            ),
            None
        );
        let warning = ufw_warning(active, &[7401, 7402, 7410]).unwrap();
        assert!(warning.ends_with("`ufw allow 7402,7410/tcp`"), "{warning}");
    }

    #[test]
    fn the_packaged_services_open_the_default_ports() {
        let files = [
            include_str!("../../../deploy/firewalld/md99.xml"),
            include_str!("../../../deploy/firewalld/md99-portal.xml"),
            include_str!("../../../deploy/firewalld/md99-shares.xml"),
        ];
        for ((name, ports), file) in SERVICES.into_iter().zip(files) {
            assert!(
                ports
                    .iter()
                    .all(|port| file.split('"').any(|rule| covers(rule, *port))),
                "{name}"
            );
        }
    }
}
