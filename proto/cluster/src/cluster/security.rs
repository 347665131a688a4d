//! The TLS mode, identities and join tokens.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use proto_base::id::NodeId;
use serde::{Deserialize, Serialize};

use super::{BadValue, Member, Refusal, Refused, Role};
use crate::check::check_name;
use crate::wall_clock;

/// The security settings and records that raft stores. It holds no secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecurityView {
    /// The cluster requires TLS. This is never unset.
    pub secure: bool,
    /// By id. Tokens that expired recently are included.
    pub tokens: Vec<TokenInfo>,
    /// By name.
    #[doc(hidden)]
    #[serde(skip)]
    pub api_tokens: Vec<super::ApiToken>,
    /// By name. Only a member's own view has the whole URLs.
    #[doc(hidden)]
    #[serde(skip)]
    pub notifiers: Vec<super::Notifier>,
    /// The muted findings. Some may have expired.
    #[doc(hidden)]
    #[serde(skip)]
    pub mutes: Vec<super::Mute>,
    /// `None` while the cluster has its first CA.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotation: Option<super::CaRotation>,
    /// The names of the admin identities, sorted.
    pub admins: Vec<String>,
    /// Removed gateways and revoked admin identities.
    pub revoked: Vec<Revocation>,
}

/// The role and id that a certificate names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Principal {
    Node(NodeId),
    Witness(NodeId),
    Gateway(String),
    Admin(String),
}

impl Principal {
    /// The principal of the member with this role and id.
    pub fn member(role: Role, id: NodeId) -> Self {
        match role {
            Role::Node => Self::Node(id),
            Role::Witness => Self::Witness(id),
        }
    }

    /// The id of a node or witness.
    pub fn member_id(&self) -> Option<NodeId> {
        match self {
            Self::Node(id) | Self::Witness(id) => Some(*id),
            Self::Gateway(_) | Self::Admin(_) => None,
        }
    }

    /// The form in certificates and messages, such as `node/3`. [`FromStr`] reads it.
    pub fn path(&self) -> String {
        self.to_string().replacen(' ', "/", 1)
    }
}

impl From<&Member> for Principal {
    fn from(member: &Member) -> Self {
        Self::member(member.role, member.id)
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node {id}"),
            Self::Witness(id) => write!(f, "witness {id}"),
            Self::Gateway(name) => write!(f, "gateway {name}"),
            Self::Admin(name) => write!(f, "admin {name}"),
        }
    }
}

impl FromStr for Principal {
    type Err = String;

    fn from_str(path: &str) -> Result<Self, String> {
        let (role, rest) = path.split_once('/').unwrap_or_default();
        let id = rest.parse().ok().map(NodeId);
        let name = check_name("name", rest).ok().map(|()| rest.to_owned());
        let principal = match role {
            "node" => id.map(Self::Node),
            "witness" => id.map(Self::Witness),
            "gateway" => name.map(Self::Gateway),
            "admin" => name.map(Self::Admin),
            _ => None,
        };
        principal.ok_or_else(|| "is not a role and an id, such as node/3".to_owned())
    }
}

/// Invalidates a gateway's or an admin's certificates, unless they result from a later join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    pub principal: Principal,
    /// The revision of the removal.
    pub revision: u64,
}

/// How one process uses TLS. The mode only rises, and `enable-tls` takes each daemon through all
/// four.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsMode {
    /// Plaintext only.
    #[default]
    Off,
    /// Accepts TLS and plaintext, and dials in plaintext.
    Accept,
    /// Accepts TLS and plaintext, and dials with TLS.
    Dial,
    /// TLS only.
    Required,
}

impl fmt::Display for TlsMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::Accept => "accept",
            Self::Dial => "dial",
            Self::Required => "required",
        })
    }
}

/// What a token lets a host join as.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TokenRole {
    /// A storage node.
    Node,
    /// A gateway, with its witnesses.
    Client,
}

impl fmt::Display for TokenRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Node => "node",
            Self::Client => "client",
        })
    }
}

/// The parameters of a new token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenSpec {
    pub role: TokenRole,
    /// How many hosts may join with it, from 1 to [`Self::MAX_USES`].
    pub uses: u32,
    /// The joiner also gets an admin identity.
    pub admin: bool,
    /// A client may bring witnesses.
    pub vote: bool,
    /// From one second to [`Self::MAX_TTL`].
    pub ttl: Duration,
}

impl TokenSpec {
    pub const DEFAULT_TTL: Duration = Duration::from_secs(3600);
    pub const MAX_TTL: Duration = Duration::from_secs(365 * 86_400);
    pub const MAX_USES: u32 = 1000;

    /// A token for one use within an hour, without admin rights.
    pub fn new(role: TokenRole) -> Self {
        Self {
            role,
            uses: 1,
            admin: false,
            vote: true,
            ttl: Self::DEFAULT_TTL,
        }
    }

    /// # Errors
    /// [`Refusal::Invalid`] for a value outside its range.
    pub fn check(&self) -> Result<(), Refusal> {
        if !(1..=Self::MAX_USES).contains(&self.uses) {
            return Err(Refused::from(BadValue::JoinTokenUses).stored());
        }
        if !(Duration::from_secs(1)..=Self::MAX_TTL).contains(&self.ttl) {
            return Err(Refused::from(BadValue::JoinTokenLifetime).stored());
        }
        Ok(())
    }
}

/// A join token without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// The first twelve hexadecimal digits of the secret's hash.
    pub id: String,
    pub role: TokenRole,
    pub admin: bool,
    pub vote: bool,
    pub uses_left: u32,
    pub expires_unix_ms: u64,
    pub revoked: bool,
    /// Recorded only from [`FeatureLevel::DATED_TOKENS`](crate::level::FeatureLevel).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_unix_ms: Option<u64>,
}

impl TokenInfo {
    /// Whether the token was created by a clock that was ahead of this time. A token without a
    /// recorded creation is taken to have the longest lifetime.
    pub fn is_future_dated(&self, unix_ms: u64) -> bool {
        let earliest = self
            .expires_unix_ms
            .saturating_sub(TokenSpec::MAX_TTL.as_millis() as u64);
        wall_clock::age_ms(unix_ms, self.created_unix_ms.unwrap_or(earliest)).is_none()
    }

    /// Why the token cannot be used at this time: `revoked`, `used up`, `expired` or
    /// `future-dated`.
    pub fn obstacle(&self, unix_ms: u64) -> Option<&'static str> {
        let obstacles = [
            (self.revoked, "revoked"),
            (self.uses_left == 0, "used up"),
            (unix_ms >= self.expires_unix_ms, "expired"),
            // Joins decide by this in raft, so an undated token must be judged as older members
            // judge it.
            (
                self.created_unix_ms.is_some() && self.is_future_dated(unix_ms),
                "future-dated",
            ),
        ];
        obstacles
            .into_iter()
            .find_map(|(applies, why)| applies.then_some(why))
    }
}

/// A token as raft stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// SHA-256 of the secret, in hexadecimal.
    pub hash: String,
    pub info: TokenInfo,
}

impl TokenRecord {
    /// The record of a token that is created at `unix_ms`.
    pub fn new(hash: &[u8; 32], spec: &TokenSpec, unix_ms: u64) -> Self {
        let TokenSpec {
            role,
            uses,
            admin,
            vote,
            ttl,
        } = *spec;
        let expires_unix_ms = unix_ms.saturating_add(ttl.as_millis() as u64);
        let id = Self::id_of(hash);
        let info = TokenInfo {
            id,
            role,
            admin,
            vote,
            uses_left: uses,
            expires_unix_ms,
            revoked: false,
            created_unix_ms: None,
        };
        Self {
            hash: hex::encode(hash),
            info,
        }
    }

    /// The id of the token whose secret has this hash.
    pub fn id_of(hash: &[u8; 32]) -> String {
        hex::encode(&hash[..6])
    }
}
