//! The gateway's configuration.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use proto_base::address;
use proto_tls::tls::CredentialError;
use serde::{Deserialize, Serialize};

/// The default NVMe/TCP port lies this far above the iSCSI port, as 4420 does above 3260.
const NVME_PORT_OFFSET: u16 = 4420 - 3260;
const NVME_DISCOVERY_PORT: u16 = 8009;

/// A gateway's configuration file (TOML).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GatewayConfig {
    /// Unique in the cluster; a restarted gateway keeps it, and with it its volumes.
    pub name: String,
    /// `host:port` of members' control services.
    pub members: Vec<String>,
    /// `host:port` where its own control service listens.
    pub listen: String,
    /// `host:port` where initiators log in.
    pub portal: String,
    /// `host` or `host:port` where initiators reach the portal, if NAT or a forwarded port lies in
    /// between.
    #[serde(default)]
    pub advertise: Option<String>,
    /// The NVMe/TCP port, on the host of `portal`. By default it is the portal's port plus 1160; 0
    /// turns NVMe/TCP off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nvme_port: Option<u16>,
    /// The port for NVMe/TCP discovery, on the same host. By default it is 8009; 0 turns it off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nvme_discovery_port: Option<u16>,
    /// `host:port` where `cluster gateway` serves Prometheus metrics, over plain HTTP.
    #[serde(default)]
    pub metrics_listen: Option<String>,
    /// A program that moves a volume's floating address to this host, where announcing it is not
    /// enough.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floating_ip_command: Option<PathBuf>,
    /// The local addresses to which a cloud translates floating addresses. A login at any of them
    /// belongs to the floating portal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub floating_nat_addresses: Vec<IpAddr>,
    /// Accept no connection from other hosts, and admit only this host's credentials at the portal.
    /// Needs `tls`.
    #[serde(default, skip_serializing_if = "proto_base::is_default")]
    pub remote: bool,
    /// This host's zone. Reads prefer the replicas in it, and a partner is chosen outside it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Threads that serve volumes; by default one per CPU, up to four. If set above 1, large
    /// requests always go to workers.
    #[serde(default)]
    pub threads: Option<usize>,
    /// Allows listening on addresses other than loopback without `tls`.
    #[serde(default)]
    pub insecure: bool,
    /// The credential directory. With it, TLS is required and any address is allowed.
    pub tls: Option<PathBuf>,
    /// The directory for the local socket and the record of encrypted volumes.
    pub state: Option<PathBuf>,
    /// The volumes to unlock without an operator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unlock: Vec<super::UnlockConfig>,
}

/// Why a gateway cannot start.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    #[error("{field}: {why}")]
    Config { field: &'static str, why: String },
    #[error(
        "{field} {addr} is not a loopback address: set insecure = true to listen there without authentication"
    )]
    Insecure {
        field: &'static str,
        addr: SocketAddr,
    },
    #[error("the {what} cannot listen on {addr}: {error}")]
    Listen {
        what: &'static str,
        addr: SocketAddr,
        error: io::Error,
    },
    #[error("cannot start threads: {0}")]
    Threads(io::Error),
    #[error(transparent)]
    Credentials(#[from] CredentialError),
}

impl GatewayConfig {
    /// Where its control service listens.
    ///
    /// # Errors
    /// The address is invalid, or it is not loopback and `insecure` is not set.
    pub fn listen_addr(&self) -> Result<SocketAddr, GatewayError> {
        if self.name.is_empty() || self.members.is_empty() {
            let field = if self.name.is_empty() {
                "name"
            } else {
                "members"
            };
            return Err(GatewayError::Config {
                field,
                why: "is empty".into(),
            });
        }
        if let Some(Err(bad)) = self
            .zone
            .as_ref()
            .map(|zone| proto_cluster::check::check_name("zone", zone))
        {
            return Err(GatewayError::Config {
                field: "zone",
                why: bad.to_string(),
            });
        }
        self.addr("listen", &self.listen)
    }

    /// Where initiators log in.
    ///
    /// # Errors
    /// As for [`Self::listen_addr`].
    pub fn portal_addr(&self) -> Result<SocketAddr, GatewayError> {
        self.addr("portal", &self.portal)
    }

    /// Where NVMe/TCP hosts connect.
    ///
    /// # Errors
    /// As for [`Self::listen_addr`], or the gateway does not serve NVMe/TCP.
    pub fn nvme_addr(&self) -> Result<SocketAddr, GatewayError> {
        let portal = self.portal_addr()?;
        let why = match self
            .nvme_port
            .or(portal.port().checked_add(NVME_PORT_OFFSET))
        {
            _ if self.remote => "a remote gateway does not serve NVMe/TCP",
            None => "has no default, because the portal's port is too high",
            Some(0) => "is 0, which turns NVMe/TCP off",
            Some(port) => return Ok(with_port(portal, port)),
        };
        Err(GatewayError::Config {
            field: "nvme_port",
            why: why.into(),
        })
    }

    /// The discovery port's address, unless it is off or the same as [`Self::nvme_addr`].
    pub(super) fn nvme_discovery_addr(&self) -> Result<Option<SocketAddr>, GatewayError> {
        let addr = self.nvme_addr()?;
        let port = self.nvme_discovery_port.unwrap_or(NVME_DISCOVERY_PORT);
        Ok((port != 0 && port != addr.port()).then(|| with_port(addr, port)))
    }

    /// Where it serves metrics, if anywhere.
    ///
    /// # Errors
    /// As for [`Self::listen_addr`].
    pub fn metrics_addr(&self) -> Result<Option<SocketAddr>, GatewayError> {
        self.metrics_listen
            .as_ref()
            .map(|text| self.addr("metrics_listen", text))
            .transpose()
    }

    /// `advertise` as `host:port`, with the portal's port by default. The name is not resolved,
    /// because it only has to be valid for initiators.
    ///
    /// # Errors
    /// If the key is not an address that an initiator could connect to.
    pub fn advertised(&self) -> Result<Option<String>, GatewayError> {
        let Some(text) = &self.advertise else {
            return Ok(None);
        };
        let port = address::split(&self.portal).map_or(0, |(_, port)| port);
        let why = format!("{text:?} is not a HOST or HOST:PORT that initiators can connect to");
        address::with_port(text, port)
            .map(Some)
            .ok_or(GatewayError::Config {
                field: "advertise",
                why,
            })
    }

    fn addr(&self, field: &'static str, text: &str) -> Result<SocketAddr, GatewayError> {
        let addr =
            address::resolve_listen(text).map_err(|why| GatewayError::Config { field, why })?;
        if self.remote && self.tls.is_none() {
            return Err(GatewayError::Config {
                field: "remote",
                why: "needs tls; use `cluster join --remote`".into(),
            });
        }
        if self.remote && !addr.ip().is_loopback() {
            return Err(GatewayError::Config {
                field,
                why: "a remote gateway listens only on loopback".into(),
            });
        }
        if !addr.ip().is_loopback() && !self.insecure && self.tls.is_none() {
            return Err(GatewayError::Insecure { field, addr });
        }
        Ok(addr)
    }
}

fn with_port(mut addr: SocketAddr, port: u16) -> SocketAddr {
    addr.set_port(port);
    addr
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nvme_port_follows_the_portal_unless_it_is_set() {
        for (portal, nvme_port, expected) in [
            (3260, None, Some(4420)),
            (3261, Some(99), Some(99)),
            (3260, Some(0), None),
            (65_000, None, None),
        ] {
            let config = GatewayConfig {
                portal: format!("127.0.0.1:{portal}"),
                nvme_port,
                ..Default::default()
            };
            assert_eq!(
                config.nvme_addr().ok().map(|addr| addr.port()),
                expected,
                "{portal}"
            );
        }
    }

    #[test]
    fn advertise_takes_the_port_of_the_portal_by_default() {
        for (text, expected) in [
            ("nat.example.com", Some("nat.example.com:3260")),
            ("192.0.2.1:13260", Some("192.0.2.1:13260")),
            ("2001:db8::1", Some("[2001:db8::1]:3260")),
            ("0.0.0.0", None),
            ("host:0", None),
            ("a,b", None),
        ] {
            let config = GatewayConfig {
                portal: "0.0.0.0:3260".into(),
                advertise: Some(text.into()),
                ..Default::default()
            };
            assert_eq!(
                config.advertised().ok().flatten().as_deref(),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn non_loopback_address_requires_insecure() {
        let mut config = GatewayConfig {
            name: "g".into(),
            members: vec!["127.0.0.1:1".into()],
            listen: "127.0.0.1:2".into(),
            portal: "0.0.0.0:3260".into(),
            ..Default::default()
        };
        assert!(config.listen_addr().is_ok());
        assert!(matches!(
            config.portal_addr(),
            Err(GatewayError::Insecure {
                field: "portal",
                ..
            })
        ));
        config.insecure = true;
        assert!(config.portal_addr().is_ok());
        config.portal = "nonsense".into();
        assert!(matches!(
            config.portal_addr(),
            Err(GatewayError::Config {
                field: "portal",
                ..
            })
        ));
    }
}
