//! What a certificate says, and the identity of a connection's peer.

use std::fmt;

use proto_base::id::{ClusterId, NodeId};
use proto_cluster::cluster::Principal;
use x509_parser::extensions::GeneralName;

/// The contents of a certificate. Its subject alternative name is the URI
/// `md99://CLUSTER/ROLE/ID/SINCE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    pub principal: Principal,
    /// The revision at which the holder joined. Renewal keeps it.
    pub since: u64,
    pub expires_unix_ms: u64,
    /// The generation of the CA that signed the certificate.
    #[doc(hidden)]
    pub generation: u32,
}

impl Identity {
    /// Reads a DER certificate without verifying it.
    pub fn of_certificate(der: &[u8]) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let expires_s = u64::try_from(certificate.validity().not_after.timestamp()).ok()?;
        match certificate
            .subject_alternative_name()
            .ok()??
            .value
            .general_names[..]
        {
            [GeneralName::URI(uri)] => {
                let generation = super::endorsement::generation_in(certificate.issuer());
                Some(Self {
                    generation,
                    ..Self::from_uri(uri, expires_s * 1000)?
                })
            }
            _ => None,
        }
    }

    /// A URI has no generation. The member that relays a call has checked it.
    pub(super) fn from_uri(uri: &str, expires_unix_ms: u64) -> Option<Self> {
        let (cluster, rest) = uri.strip_prefix("md99://")?.split_once('/')?;
        let (principal, since) = rest.rsplit_once('/')?;
        let cluster = cluster.parse().ok()?;
        let principal = principal.parse().ok()?;
        let since = since.parse().ok()?;
        Some(Self {
            cluster,
            principal,
            since,
            expires_unix_ms,
            generation: u32::MAX,
        })
    }

    pub(super) fn uri(&self) -> String {
        format!(
            "md99://{}/{}/{}",
            self.cluster,
            self.principal.path(),
            self.since
        )
    }
}

/// The other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peer {
    /// Unauthenticated. Where plaintext is admitted at all, it may do everything.
    Plaintext,
    /// TLS without a client certificate.
    Anonymous,
    /// The cluster's CA signed its certificate.
    Known(Identity),
}

impl Peer {
    /// The peer of a connection whose handshake is complete.
    pub fn of(connection: &rustls::CommonState) -> Self {
        let certificate = connection.peer_certificates().and_then(<[_]>::first);
        certificate
            .and_then(|der| Identity::of_certificate(der))
            .map_or(Self::Anonymous, Self::Known)
    }

    pub fn principal(&self) -> Option<&Principal> {
        match self {
            Self::Known(identity) => Some(&identity.principal),
            Self::Plaintext | Self::Anonymous => None,
        }
    }

    /// An admin may use any gateway's name, as the client library does. A gateway may also use the
    /// names of its jobs.
    pub fn may_act_as_gateway(&self, name: &str) -> bool {
        match self.principal() {
            Some(Principal::Gateway(own)) => {
                own == proto_cluster::cluster::gateway_of_job_client(name).unwrap_or(name)
            }
            Some(Principal::Admin(_)) => true,
            _ => *self == Self::Plaintext,
        }
    }

    pub fn may_act_as_node(&self, id: NodeId) -> bool {
        *self == Self::Plaintext || self.principal() == Some(&Principal::Node(id))
    }

    pub fn may_act_as_member(&self, id: NodeId) -> bool {
        *self == Self::Plaintext || self.principal().and_then(Principal::member_id) == Some(id)
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Plaintext => f.write_str("a plaintext peer"),
            Self::Anonymous => f.write_str("a peer without a certificate"),
            Self::Known(identity) => identity.principal.fmt(f),
        }
    }
}

/// The server that a client means to reach. `None` accepts any server of the role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expect {
    /// A node or a witness.
    Member(Option<NodeId>),
    Node(NodeId),
    AnyNode,
    Gateway(Option<String>),
}

impl Expect {
    pub(super) fn is_met_by(&self, principal: &Principal) -> bool {
        match (self, principal) {
            (Self::Member(wanted), Principal::Node(id) | Principal::Witness(id)) => {
                wanted.is_none_or(|w| w == *id)
            }
            (Self::Node(wanted), Principal::Node(id)) => wanted == id,
            (Self::AnyNode, Principal::Node(_)) => true,
            (Self::Gateway(wanted), Principal::Gateway(name)) => {
                wanted.as_ref().is_none_or(|w| w == name)
            }
            _ => false,
        }
    }
}

impl fmt::Display for Expect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(Some(id)) => write!(f, "member {id}"),
            Self::Member(None) => f.write_str("a member"),
            Self::Node(id) => write!(f, "node {id}"),
            Self::AnyNode => f.write_str("a storage node"),
            Self::Gateway(Some(name)) => write!(f, "gateway {name}"),
            Self::Gateway(None) => f.write_str("a gateway"),
        }
    }
}
