//! Gives the pod's host its identities and configuration files. Every step can be repeated.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use node_daemon::daemon::identity;
use proto_base::id::NodeId;
use proto_cluster::cluster::{IqnPrefix, Principal};
use proto_tls::tls::{Authority, CredentialDir, Token, identity_in, unix_ms};
use toml::{Table, Value};

use super::Pod;
use super::decision::State;
use crate::config::{Cluster, ClusterConfig};
use crate::failure::{Failure, Outcome};
use crate::setup::files::HEADER;
use crate::setup::host::{Host, HostArgs, failure};
use crate::setup::network::{GATEWAY_PORTS, NODE_PORTS};
use crate::setup::service::Daemon;
use crate::setup::{enrol, found, layout};

const CLUSTER_NAME: &str = "md99";
const NODE: &str = "node";
const GATEWAY: &str = "gateway";

impl Pod {
    pub(super) fn state(&self) -> Outcome<State> {
        let has_files =
            self.layout.config(NODE).exists() && identity_in(self.layout.tls(NODE))?.is_some();
        Ok(
            match identity::read(&self.layout.state(NODE)).map_err(failure)? {
                Some(member) if member.removed => State::Removed,
                Some(_) if has_files => State::Member,
                _ => State::Empty,
            },
        )
    }

    fn host_args(&self) -> HostArgs {
        HostArgs {
            pools: self.args.pools.clone(),
            address: Some(self.args.address.to_string()),
            port: Some(self.args.port),
            failure_domain: None,
            dir: Some(self.args.dir.clone()),
            no_service: true,
            yes: false,
            json: false,
            advertise: None,
        }
    }

    pub(super) async fn found(&self) -> Outcome {
        let args = self.host_args();
        let host = Host::open(&args, Daemon::Node).await?;
        found::configure(&host, Some(&self.name), CLUSTER_NAME, &IqnPrefix::default()).await?;
        tracing::info!("created a new cluster");
        Ok(())
    }

    pub(super) async fn join(&self, token: &Token, replaced: Option<NodeId>) -> Outcome {
        enrol::join_node_as(&self.host_args(), token, Some(&self.name), replaced).await?;
        tracing::info!(cluster = %token.cluster, "joined the cluster");
        Ok(())
    }

    fn addr(&self, port: u16) -> String {
        SocketAddr::new(self.args.address, port).to_string()
    }

    /// Puts the host's current address into the node's file, and returns the file's path.
    pub(super) fn configure_node(&self) -> Outcome<PathBuf> {
        layout::remove(&self.layout.journal(NODE))?;
        let path = self.layout.config(NODE);
        let [control, data] = NODE_PORTS.map(|offset| self.addr(self.args.port + offset));
        let metrics = self.addr(self.args.metrics_port);
        set_keys(
            &path,
            vec![
                ("control_listen", control.into()),
                ("data_listen", data.into()),
                ("metrics_listen", metrics.into()),
            ],
        )?;
        Ok(path)
    }

    /// The CA, whose key a new node fetches when it first starts.
    fn authority(&self) -> Outcome<Authority> {
        Authority::open(self.layout.tls(NODE))?
            .ok_or_else(|| Failure::new("the node has not received the CA's key yet"))
    }

    /// The pod's own node comes first, so that the list always has a current address.
    fn with_own_address(&self, members: Vec<String>) -> Value {
        let own = self.addr(self.args.port);
        let mut all = vec![own.clone()];
        all.extend(members.into_iter().filter(|member| *member != own));
        all.into()
    }

    /// Creates an admin identity if the host has none, and makes the cluster file use it.
    pub(super) fn open_as_admin(&self) -> Outcome<Cluster> {
        let admin = self.layout.admin();
        let path = self.layout.config("cluster");
        if identity_in(&admin)?.is_none() {
            // The suffix keeps it apart from an identity that the host had before it was wiped.
            let name = format!("{}-{:06x}", self.name, fastrand::u32(..1 << 24));
            self.authority()?
                .provision(&admin, &Principal::Admin(name))?;
        }
        let members = self.with_own_address(ClusterConfig::load(&path)?.members);
        set_keys(
            &path,
            vec![("tls", path_value(&admin)), ("members", members)],
        )?;
        Cluster::find(Some(&path))
    }

    /// Creates the gateway's identity if the host has none, writes the gateway's file, and returns
    /// the file's path.
    ///
    /// The host signs the identity itself. A join would refuse a wiped host, whose gateway still
    /// has volumes.
    pub(super) async fn configure_gateway(&self, cluster: &Cluster) -> Outcome<PathBuf> {
        let tls = self.layout.tls(GATEWAY);
        let path = self.layout.config(GATEWAY);
        if identity_in(&tls)?.is_none() {
            // A revocation of this name applies only to identities up to its own log index.
            let since = cluster.status(false).await?.applied + 1;
            let authority = self.authority()?;
            let dir = CredentialDir::new(&tls);
            layout::make_dir(&self.layout.state(GATEWAY), 0o700)?;
            let principal = Principal::Gateway(self.name.clone());
            let certificate = authority.issue(&principal, since, &dir.public_key()?, unix_ms())?;
            dir.install(authority.certificate(), &certificate)?;
        }
        let keys = vec![
            ("name", self.name.as_str().into()),
            ("tls", path_value(&tls)),
            ("members", cluster.config.members.clone().into()),
            (
                "listen",
                self.addr(self.args.port + GATEWAY_PORTS[2]).into(),
            ),
            ("portal", self.addr(self.args.portal_port).into()),
            (
                "metrics_listen",
                self.addr(self.args.metrics_port + 1).into(),
            ),
        ];
        set_keys(&path, keys)?;
        Ok(path)
    }

    /// Stores the members' current addresses, for commands and for the next start.
    pub(super) fn remember_members(&self, members: Vec<String>) -> Outcome {
        set_keys(
            &self.layout.config("cluster"),
            vec![("members", self.with_own_address(members))],
        )
    }

    /// The dashboard listens on every address, because `kubectl port-forward` connects to loopback.
    pub(super) fn dashboard_options(&self) -> Vec<String> {
        let ip: IpAddr = match self.args.address {
            own if own.is_loopback() => own,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let listen = SocketAddr::new(ip, self.args.api_port);
        // Every pod has a dashboard, and each polls every daemon.
        vec![
            "--tls".into(),
            "--poll-sparingly".into(),
            format!("--listen={listen}"),
            format!("--allow-host={}", self.args.address),
        ]
    }
}

fn path_value(path: &Path) -> Value {
    Value::String(path.to_string_lossy().into_owned())
}

/// Sets keys of a configuration file, and keeps its other keys. An up-to-date file is not
/// rewritten, because a member must be able to start on a full disk.
fn set_keys(path: &Path, keys: Vec<(&str, Value)>) -> Outcome {
    let text = match proto_base::file::read_text(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.map_err(|error| Failure::path(path, "cannot read", error))?,
    };
    let mut table: Table =
        toml::from_str(&text).map_err(|error| Failure::path(path, "is damaged", error))?;
    if keys
        .iter()
        .all(|(key, value)| table.get(*key) == Some(value))
    {
        return Ok(());
    }
    for (key, value) in keys {
        table.insert(key.to_owned(), value);
    }
    layout::write(
        path,
        &format!("{HEADER}{}", toml::to_string(&table).map_err(failure)?),
    )
}
