//! The API tokens, with the volumes that each provisioner owns. A volume has at most one owner.

use std::collections::{BTreeMap, BTreeSet};

use proto_base::id::VolumeId;
use proto_cluster::check::check_name;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use serde::{Deserialize, Serialize};

use super::{Change, Volumes};
use crate::snapshot::BadSnapshot;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct ApiTokens {
    by_name: BTreeMap<String, ApiToken>,
}

impl ApiTokens {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &ApiToken> {
        self.by_name.values()
    }

    /// Applies an administrative request, with the leader's wall clock.
    pub(crate) fn apply(
        &mut self,
        request: ApiTokenRequest,
        unix_ms: u64,
        volumes: &Volumes,
        change: &mut Change,
    ) -> Result<(), Refused> {
        self.prune(volumes, change);
        match request {
            ApiTokenRequest::Create { spec, hash, limits } => {
                self.create(spec, hash, limits, unix_ms, change)?
            }
            ApiTokenRequest::Revoke { name } => {
                self.store(
                    ApiToken {
                        revoked: true,
                        ..self.named(&name)?.clone()
                    },
                    change,
                )?;
            }
            ApiTokenRequest::SetQuota { name, quota_bytes } => {
                self.store(
                    ApiToken {
                        quota_bytes,
                        ..self.named(&name)?.clone()
                    },
                    change,
                )?;
            }
            ApiTokenRequest::SetLimits { name, limits } => {
                let mut token = self.named(&name)?.clone();
                for limit in limits {
                    token.tenancy.apply(limit);
                }
                self.store(token, change)?;
            }
            ApiTokenRequest::Give { volume, name } => {
                self.give_volume(volume, name.as_deref(), volumes, change)?
            }
        }
        self.prune(volumes, change);
        Ok(())
    }

    /// Makes the provisioner `name` the owner of a volume that it has created.
    pub(crate) fn record_creation(
        &mut self,
        name: &str,
        volume: VolumeId,
        volumes: &Volumes,
        change: &mut Change,
    ) {
        self.set_owner(volume, Some(name), change);
        self.prune(volumes, change);
    }

    /// Edits the account of a volume, if a provisioner owns it.
    pub(crate) fn update_account(
        &mut self,
        volume: VolumeId,
        change: &mut Change,
        edit: &dyn Fn(&mut VolumeAccount),
    ) {
        let Some(owner) = self
            .by_name
            .values_mut()
            .find(|token| token.volumes.contains(&volume))
        else {
            return;
        };
        let known = owner.tenancy.accounts.remove(&volume).unwrap_or_default();
        let mut account = known.clone();
        edit(&mut account);
        change.mark_if(account != known);
        if !is_default(&account) {
            owner.tenancy.accounts.insert(volume, account);
        }
    }

    /// Checks this part of a decoded snapshot.
    pub(crate) fn check(&self, level: FeatureLevel) -> Result<(), BadSnapshot> {
        let mut owned = BTreeSet::new();
        let is_valid = (level >= FeatureLevel::API_TOKENS || self.by_name.is_empty())
            && (level >= FeatureLevel::TENANT_LIMITS
                || self.iter().all(|token| is_default(&token.tenancy)))
            && self.iter().all(|token| {
                token
                    .tenancy
                    .accounts
                    .keys()
                    .all(|volume| token.volumes.contains(volume))
            })
            && self.by_name.len() <= MAX_API_TOKENS
            && self
                .by_name
                .iter()
                .all(|(name, token)| *name == token.name && check_token(token).is_ok())
            && self
                .by_name
                .values()
                .flat_map(|token| &token.volumes)
                .all(|volume| owned.insert(volume));
        is_valid
            .then_some(())
            .ok_or_else(|| BadSnapshot::senseless("the API tokens are invalid"))
    }

    fn named(&self, name: &str) -> Result<&ApiToken, Refused> {
        self.by_name
            .get(name)
            .ok_or_else(|| fault(name, ApiTokenFault::Unknown))
    }

    fn store(&mut self, token: ApiToken, change: &mut Change) -> Result<(), Refused> {
        check_token(&token)?;
        change.mark_if(self.by_name.get(&token.name) != Some(&token));
        self.by_name.insert(token.name.clone(), token);
        Ok(())
    }

    fn create(
        &mut self,
        spec: ApiTokenSpec,
        hash: String,
        limits: Vec<LimitChange>,
        unix_ms: u64,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let ApiTokenSpec {
            name,
            role,
            quota_bytes,
            ttl_ms,
            replace,
        } = spec;
        let old = self.by_name.get(&name);
        if old.is_some() && !replace {
            return Err(fault(&name, ApiTokenFault::Exists));
        }
        if old.is_none() && self.by_name.len() >= MAX_API_TOKENS {
            return Err(OverLimit::ApiTokens {
                name,
                most: MAX_API_TOKENS,
            }
            .into());
        }
        if self.by_name.values().any(|token| token.hash == hash) {
            return Err(fault(&name, ApiTokenFault::SecretInUse));
        }
        if ttl_ms.is_some_and(|ttl_ms| !(1..=MAX_API_TOKEN_TTL_MS).contains(&ttl_ms)) {
            return Err(fault(&name, ApiTokenFault::Lifetime));
        }
        let volumes = old.map(|old| old.volumes.clone()).unwrap_or_default();
        let inherited = if role == ApiRole::Provisioner {
            old
        } else {
            None
        };
        let mut tenancy = inherited.map(|old| old.tenancy.clone()).unwrap_or_default();
        for limit in limits {
            tenancy.apply(limit);
        }
        let expires_unix_ms = ttl_ms.map(|ttl_ms| unix_ms.saturating_add(ttl_ms));
        let token = ApiToken {
            name,
            role,
            hash,
            quota_bytes,
            created_unix_ms: unix_ms,
            expires_unix_ms,
            revoked: false,
            volumes,
            tenancy,
        };
        self.store(token, change)
    }

    fn give_volume(
        &mut self,
        volume: VolumeId,
        name: Option<&str>,
        volumes: &Volumes,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let bytes = volumes.live(volume)?.quota_bytes();
        if let Some(name) = name {
            let token = self.named(name)?;
            if token.role != ApiRole::Provisioner || token.revoked {
                return Err(fault(name, ApiTokenFault::CannotOwn));
            }
            if !token.volumes.contains(&volume) {
                check_quota(token, bytes, volumes)?;
            }
        }
        self.set_owner(volume, name, change);
        Ok(())
    }

    fn set_owner(&mut self, volume: VolumeId, name: Option<&str>, change: &mut Change) {
        let mut account = self
            .by_name
            .values_mut()
            .find_map(|token| token.tenancy.accounts.remove(&volume));
        for token in self.by_name.values_mut() {
            let is_owner = name == Some(token.name.as_str());
            if let Some(account) = account.take_if(|_| is_owner) {
                token.tenancy.accounts.insert(volume, account);
            }
            let is_changed = if is_owner {
                token.volumes.insert(volume)
            } else {
                token.volumes.remove(&volume)
            };
            change.mark_if(is_changed);
        }
    }

    /// Forgets deleted volumes, and the revoked tokens that own nothing.
    fn prune(&mut self, volumes: &Volumes, change: &mut Change) {
        self.by_name.retain(|_, token| {
            let before = token.volumes.len();
            // A provisioner still sees its tombstones, so that it can wait for their space.
            token.volumes.retain(|volume| volumes.get(volume).is_some());
            let Tenancy {
                accounts,
                orphaned_backup_bytes,
                ..
            } = &mut token.tenancy;
            accounts.retain(|volume, account| {
                let exists = volumes.get(volume).is_some();
                if !exists {
                    *orphaned_backup_bytes =
                        orphaned_backup_bytes.saturating_add(account.backup_bytes);
                }
                exists
            });
            let is_kept = !token.revoked || !token.volumes.is_empty();
            change.mark_if(token.volumes.len() != before || !is_kept);
            is_kept
        });
    }
}

/// Checks that the token's quota has `wanted` bytes left.
pub(crate) fn check_quota(token: &ApiToken, wanted: u64, volumes: &Volumes) -> Result<(), Refused> {
    let Some(quota) = token.quota_bytes else {
        return Ok(());
    };
    let available = quota.saturating_sub(token.used_bytes(volumes.iter()));
    if wanted > available {
        let token = token.name.clone();
        return Err(OverLimit::Quota {
            token,
            wanted,
            available,
        }
        .into());
    }
    Ok(())
}

fn check_token(token: &ApiToken) -> Result<(), Refused> {
    check_name("API token", &token.name)?;
    let why = if token.hash.len() != 64 || !token.hash.bytes().all(|byte| byte.is_ascii_hexdigit())
    {
        ApiTokenFault::MalformedHash
    } else if token.role != ApiRole::Provisioner && token.quota_bytes.is_some() {
        ApiTokenFault::QuotaWithoutProvisioner
    } else if token.role != ApiRole::Provisioner && !is_default(&token.tenancy) {
        ApiTokenFault::LimitsWithoutProvisioner
    } else if token.role != ApiRole::Provisioner && !token.volumes.is_empty() {
        ApiTokenFault::OwnsVolumes
    } else {
        return Ok(());
    };
    Err(fault(&token.name, why))
}

fn fault(name: &str, fault: ApiTokenFault) -> Refused {
    Refused::ApiToken {
        name: name.to_owned(),
        fault,
    }
}
