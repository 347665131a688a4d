//! API tokens: their roles, their quotas and the volumes that they own.

mod fairness;
mod tenancy;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use proto_base::id::VolumeId;
use serde::{Deserialize, Serialize};

pub use self::fairness::has_free_slot;
pub use self::tenancy::*;
use super::events::words;
use super::{ClusterView, VolumeInfo, VolumeState, is_default};
use crate::level::FeatureLevel;

/// Most API tokens, including revoked ones that still own volumes. A further token is refused.
pub const MAX_API_TOKENS: usize = 256;
/// The longest lifetime of a token that expires: 3,650 days.
pub const MAX_API_TOKEN_TTL_MS: u64 = 3_650 * 86_400_000;
/// Precedes a token's name in the caller of an event.
pub const TOKEN_CALLER_PREFIX: &str = "token ";

words! {
    /// What a token may do.
    ApiRole {
        /// Reads everything, and changes nothing.
        Viewer = "viewer",
        /// Sees and changes only its own volumes.
        Provisioner = "provisioner",
        Admin = "admin",
    }
}

words! {
    /// Whether a token is accepted.
    ApiTokenState {
        Valid = "valid",
        Expired = "expired",
        Revoked = "revoked",
    }
}

/// An API token as raft stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiToken {
    pub name: String,
    pub role: ApiRole,
    /// [`ApiCredential::hash`](crate::tls::ApiCredential::hash). It is empty in the views that
    /// members send.
    pub hash: String,
    /// Limits the sum of the sizes of a provisioner's volumes.
    pub quota_bytes: Option<u64>,
    pub created_unix_ms: u64,
    pub expires_unix_ms: Option<u64>,
    /// A revoked token stays while it owns volumes, so that a replacement can inherit them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub revoked: bool,
    /// The volumes that a provisioner has created or was given. Some may no longer exist.
    #[serde(default, skip_serializing_if = "is_default")]
    pub volumes: BTreeSet<VolumeId>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub tenancy: Tenancy,
}

impl ApiToken {
    pub fn state(&self, now_unix_ms: u64) -> ApiTokenState {
        if self.revoked {
            ApiTokenState::Revoked
        } else if self
            .expires_unix_ms
            .is_some_and(|expires| now_unix_ms >= expires)
        {
            ApiTokenState::Expired
        } else {
            ApiTokenState::Valid
        }
    }

    /// Whether the token may know that the volume exists.
    pub fn sees(&self, volume: VolumeId) -> bool {
        self.role != ApiRole::Provisioner || self.volumes.contains(&volume)
    }

    /// The part of the quota that the token's volumes among `all` take.
    pub fn used_bytes<'a>(&self, all: impl IntoIterator<Item = &'a VolumeInfo>) -> u64 {
        let owned = all
            .into_iter()
            .filter(|volume| self.volumes.contains(&volume.id));
        owned
            .map(VolumeInfo::quota_bytes)
            .fold(0, u64::saturating_add)
    }

    pub fn status(&self, view: &ClusterView, now_unix_ms: u64) -> ApiTokenStatus {
        let owned = view
            .volumes
            .iter()
            .filter(|volume| self.volumes.contains(&volume.id) && !volume.is_deleted());
        let mut volumes: Vec<String> = owned.map(|volume| volume.name.clone()).collect();
        volumes.sort();
        let has_limits = view.feature_level >= FeatureLevel::TENANT_LIMITS;
        ApiTokenStatus {
            name: self.name.clone(),
            role: self.role,
            state: self.state(now_unix_ms),
            quota_bytes: self.quota_bytes,
            used_bytes: self.used_bytes(&view.volumes),
            volumes,
            created_unix_ms: self.created_unix_ms,
            expires_unix_ms: self.expires_unix_ms,
            pool_quota_bytes: if has_limits {
                self.pool_quota_bytes(&view.volumes)
            } else {
                None
            },
            pool_used_bytes: self
                .pool_use(&view.volumes, first_area_charge(&view.pools))
                .charged_bytes,
            backup_quota_bytes: if has_limits {
                self.backup_quota_bytes()
            } else {
                None
            },
            backup_used_bytes: self.tenancy.backup_bytes(),
            max_lock_ms: self.tenancy.max_lock_ms,
        }
    }

    /// The caller's name in the list of events.
    pub fn caller(&self) -> String {
        format!("{TOKEN_CALLER_PREFIX}{}", self.name)
    }
}

/// An API token as users see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiTokenStatus {
    pub name: String,
    pub role: ApiRole,
    pub state: ApiTokenState,
    pub quota_bytes: Option<u64>,
    pub used_bytes: u64,
    /// The names of the volumes that it owns, sorted.
    pub volumes: Vec<String>,
    pub created_unix_ms: u64,
    pub expires_unix_ms: Option<u64>,
    /// The pool quota in effect, whether set or derived.
    pub pool_quota_bytes: Option<u64>,
    #[serde(default)]
    pub pool_used_bytes: u64,
    /// The backup quota in effect, whether set or derived.
    pub backup_quota_bytes: Option<u64>,
    #[serde(default)]
    pub backup_used_bytes: u64,
    pub max_lock_ms: Option<u64>,
}

/// The parameters of a new token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiTokenSpec {
    pub name: String,
    pub role: ApiRole,
    pub quota_bytes: Option<u64>,
    /// `None` never expires.
    pub ttl_ms: Option<u64>,
    /// Replaces a token of this name, if there is one, and inherits its volumes.
    pub replace: bool,
}

/// An administrative request. Each is one raft entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum ApiTokenRequest {
    Create {
        spec: ApiTokenSpec,
        hash: String,
        /// Changes of the default limits, or of those of the token that is replaced.
        #[serde(default, skip_serializing_if = "is_default")]
        limits: Vec<LimitChange>,
    },
    Revoke {
        name: String,
    },
    SetQuota {
        name: String,
        quota_bytes: Option<u64>,
    },
    SetLimits {
        name: String,
        limits: Vec<LimitChange>,
    },
    /// Makes a provisioner the volume's owner. With `None`, no token owns it.
    Give {
        volume: VolumeId,
        name: Option<String>,
    },
}

impl ApiTokenRequest {
    /// The lowest feature level that understands this request.
    pub fn needed_level(&self) -> FeatureLevel {
        match self {
            Self::Create { limits, .. } if limits.is_empty() => FeatureLevel::API_TOKENS,
            Self::Create { .. } | Self::SetLimits { .. } => FeatureLevel::TENANT_LIMITS,
            Self::Revoke { .. } | Self::SetQuota { .. } | Self::Give { .. } => {
                FeatureLevel::API_TOKENS
            }
        }
    }
}

impl VolumeInfo {
    /// What the volume takes of its owner's quota. A requested size counts at once, and a deleted
    /// volume counts while it stays for its clones.
    #[doc(hidden)]
    pub fn quota_bytes(&self) -> u64 {
        let is_free = self.state == VolumeState::Deleting || self.lifecycle.reclaimable;
        if is_free {
            0
        } else {
            self.size.max(self.resize.requested().unwrap_or(0))
        }
    }
}

#[doc(hidden)]
impl ClusterView {
    /// The name of the API token that owns the volume.
    pub fn owner_token(&self, volume: VolumeId) -> Option<&str> {
        let mut tokens = self.security.api_tokens.iter();
        tokens
            .find(|token| token.volumes.contains(&volume))
            .map(|token| token.name.as_str())
    }
}
