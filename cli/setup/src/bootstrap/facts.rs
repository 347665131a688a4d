//! What a host has reported about itself.

use std::net::SocketAddr;

use cli_base::setup::network::{FIRST_PORT, GATEWAY_PORTS, NODE_PORTS};

use crate::plan::Pending;
use crate::upgrade::package::value;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Role {
    Server,
    Hyperconverged,
    Client,
}

impl Role {
    pub(super) fn has_node(self) -> bool {
        self != Self::Client
    }

    pub(super) fn has_gateway(self) -> bool {
        self != Self::Server
    }

    /// The ports that the cluster's other hosts connect to.
    pub(super) fn ports(self) -> Vec<u16> {
        let offsets = match self {
            Self::Server => NODE_PORTS.to_vec(),
            // A host that votes through its node runs no witness.
            Self::Hyperconverged => [&NODE_PORTS[..], &GATEWAY_PORTS[2..]].concat(),
            Self::Client => GATEWAY_PORTS.to_vec(),
        };
        offsets.iter().map(|offset| FIRST_PORT + offset).collect()
    }
}

pub(super) struct Facts {
    /// As ssh knows it.
    pub(super) host: String,
    /// What the command asks the host to be.
    pub(super) role: Role,
    /// Lines of `KEY VALUE`, from `probe` in `host.sh`, `list_disks` in `disks.sh`, `configs`
    /// and [`SYSTEM`](crate::upgrade::package::SYSTEM).
    pub(super) report: String,
    /// How far its clock is ahead of this machine's.
    pub(super) clock_offset_s: i64,
}

/// The journal in a line of a report. A damaged one is left to `init` or `join`, which refuse it.
fn pending(line: &str) -> Option<Pending> {
    serde_json::from_str(value(line, "pending")?).ok()
}

impl Facts {
    pub(super) fn first(&self, key: &str) -> Option<&str> {
        value(&self.report, key)
    }

    pub(super) fn all(&self, key: &'static str) -> impl Iterator<Item = &str> {
        self.report.lines().filter_map(move |line| value(line, key))
    }

    pub(super) fn says(&self, line: &str) -> bool {
        self.report.lines().any(|said| said == line)
    }

    /// The id of the cluster that it belongs to, or that an interrupted set-up has chosen.
    pub(super) fn cluster(&self) -> Option<String> {
        self.configured_or_pending("cluster", |pending| pending.cluster)
    }

    /// The address at which its first daemon listens, or will listen.
    pub(super) fn listen(&self) -> Option<String> {
        self.configured_or_pending("listen", |pending| pending.first)
    }

    /// The first value in the report, which lists the node's files before the gateway's.
    fn configured_or_pending(&self, key: &str, field: fn(Pending) -> String) -> Option<String> {
        self.report.lines().find_map(|line| {
            let configured = value(line, key).map(str::to_owned);
            configured.or_else(|| pending(line).map(field))
        })
    }

    pub(super) fn has_interrupted_init(&self) -> bool {
        let mut journals = self.report.lines().filter_map(pending);
        journals.any(|journal| journal.founds_cluster())
    }

    /// Its name in the cluster.
    pub(super) fn name(&self) -> &str {
        let own = self
            .first("hostname")
            .and_then(|name| name.split('.').next());
        self.first("name").or(own).unwrap_or_default()
    }

    /// Whether `init` or `join` has begun to set up `daemon`, which is `node` or `gateway`.
    pub(super) fn has_begun(&self, daemon: &str) -> bool {
        self.says(&format!("file {daemon}.toml")) || self.says(&format!("file {daemon}.pending"))
    }

    pub(super) fn has_finished(&self, daemon: &str) -> bool {
        self.says(&format!("file {daemon}.toml")) && !self.says(&format!("file {daemon}.pending"))
    }

    /// Whether dpkg has stopped in the middle of md99's package. The program may run even so.
    pub(super) fn has_unfinished_package(&self) -> bool {
        ["half-installed", "unpacked", "half-configured"]
            .iter()
            .any(|state| self.first(state).is_some())
    }

    pub(super) fn has_loopback_portal(&self) -> bool {
        let portal = self
            .first("portal")
            .and_then(|it| it.parse::<SocketAddr>().ok());
        portal.is_some_and(|portal| portal.ip().is_loopback())
    }

    pub(super) fn is_new(&self) -> bool {
        !self.has_begun("node") && !self.has_begun("gateway")
    }

    /// Whether it has every daemon of its role.
    pub(super) fn is_complete(&self) -> bool {
        (!self.role.has_node() || self.has_finished("node"))
            && (!self.role.has_gateway() || self.has_finished("gateway"))
    }
}
