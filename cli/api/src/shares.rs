//! Shares: volumes whose files are served over NFS.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Name;

/// The settings of a new share.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewShare {
    /// The addresses and networks that may mount it, such as `10.0.0.0/24`. An empty list admits no client.
    #[serde(default)]
    pub allow: Vec<String>,
    /// A client's root keeps its rights, instead of being squashed to `nobody`. The default is false.
    #[serde(default)]
    pub trust_root: bool,
    /// Like `allow`, for clients that may only read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_read_only: Vec<String>,
    /// No client may write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_only: Option<bool>,
    /// Clients may connect from unprivileged ports, as behind NAT. Any user there can then act as any other.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub any_port: Option<bool>,
    /// The server looks up each user's groups, for users in more than 16 groups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manage_gids: Option<bool>,
    /// The address that clients mount, as `ADDR/PREFIX`, or `none`. Only an admin may set one. Without it, the share
    /// listens on its owner's host, so its address changes at a failover.
    pub floating_ip: Option<String>,
}

/// The settings with which an existing volume becomes a share.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ShareExisting {
    /// The addresses and networks that may mount it. An undeleted share also keeps its list.
    #[serde(default)]
    pub allow: Vec<String>,
    /// A client's root keeps its rights. The default is false, or the setting of an undeleted share.
    pub trust_root: Option<bool>,
    /// Like `allow`, for clients that may only read.
    #[serde(default)]
    pub allow_read_only: Vec<String>,
    /// No client may write.
    pub read_only: Option<bool>,
    /// Clients may connect from unprivileged ports, as behind NAT. Any user there can then act as any other.
    pub any_port: Option<bool>,
    /// The server looks up each user's groups, for users in more than 16 groups.
    pub manage_gids: Option<bool>,
    /// The address that clients mount, as `ADDR/PREFIX`. The default is `none`.
    pub floating_ip: Option<String>,
    /// For an unexported volume, the default is the running gateway with the fewest exports.
    pub gateway: Option<Name>,
    /// True adds a partner gateway, which takes over if the first is lost. False removes it.
    pub ha: Option<bool>,
}

/// Changes of a share. A setting that is left out keeps its value.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeShare {
    /// The addresses and networks to add to the list, or to let write again.
    #[serde(default)]
    pub allow: Vec<String>,
    /// The entries to remove from the list. They need not be on it. A wider entry still admits their clients.
    #[serde(default)]
    pub revoke: Vec<String>,
    pub trust_root: Option<bool>,
    /// Like `allow`, for clients that may only read. It overrides `allow`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_read_only: Vec<String>,
    /// No client may write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_only: Option<bool>,
    /// Clients may connect from unprivileged ports, as behind NAT. Any user there can then act as any other.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub any_port: Option<bool>,
    /// The server looks up each user's groups, for users in more than 16 groups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manage_gids: Option<bool>,
    /// The server offers NFS 4.2 beside 4.1. False breaks the mounts with 4.2.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nfs_4_2: Option<bool>,
}

/// A volume's NFS share. Its figures are null unless it is served.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Share {
    /// `served`, `starting`, `not-served`, `stopped` (not exported) or `unknown`. It is served only while its server
    /// answers NFS requests.
    pub state: String,
    /// Where clients reach it, as `HOST:PORT`: its floating address, or else the owner's host and then the partner's.
    /// Only the owner accepts connections.
    pub addresses: Vec<String>,
    /// The port of its server, which is 2049 with a floating address.
    pub port: u16,
    /// The networks that may mount it.
    pub allow: Vec<String>,
    /// A client's root keeps its rights.
    pub trust_root: bool,
    /// The entries of `allow` whose clients may only read. The narrowest entry decides for a client.
    #[serde(default)]
    pub allow_read_only: Vec<String>,
    /// No client may write.
    #[serde(default)]
    pub read_only: bool,
    /// Clients may connect from unprivileged ports.
    #[serde(default)]
    pub any_port: bool,
    /// The server looks up each user's groups.
    #[serde(default)]
    pub manage_gids: bool,
    /// The server offers NFS 4.2 beside 4.1.
    #[serde(default)]
    pub nfs_4_2: bool,
    /// The number of addresses that are connected.
    pub clients: Option<u32>,
    /// The file system's capacity for files.
    pub size_bytes: Option<u64>,
    pub used_bytes: Option<u64>,
    /// The cause of the state `not-served`.
    pub reason: Option<String>,
}
