//! API tokens, and the commands of provisioners.
//!
//! A provisioner's command is checked in the entry that applies it. Concurrent requests therefore cannot exceed a quota
//! together, and no command follows its token's revocation in the log.

mod scope;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use proto::cluster::*;
use proto::convert::check_name;
use proto::id::VolumeId;
use proto::level::FeatureLevel;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};
use crate::metadata::Command;

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApiTokenCommand {
    /// An administrative request, with the leader's wall clock.
    Change { request: ApiTokenRequest, unix_ms: u64 },
    /// A command of the provisioner whose token has this hash.
    Provision { hash: String, command: Box<Command> },
}

impl ApiTokenCommand {
    pub(in crate::metadata) fn needed_level(&self) -> FeatureLevel {
        match self {
            Self::Change { .. } => FeatureLevel::API_TOKENS,
            Self::Provision { command, .. } => FeatureLevel::API_TOKENS.max(command.needed_level()),
        }
    }
}

fn invalid(name: &str, why: impl ToString) -> Refusal {
    Refusal::invalid(format!("API token {name:.64}"), why)
}

fn check_token(token: &ApiToken) -> Result<(), Refusal> {
    check_name("API token", &token.name)?;
    let why = if token.hash.len() != 64 || !token.hash.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        "its hash is malformed"
    } else if token.role != ApiRole::Provisioner && token.quota_bytes.is_some() {
        "only a provisioner has a quota"
    } else if token.role != ApiRole::Provisioner && !token.volumes.is_empty() {
        "it owns volumes, so it must stay a provisioner; `cluster give-volume` changes their owner"
    } else {
        return Ok(());
    };
    Err(invalid(&token.name, why))
}

impl Metadata {
    pub(super) fn apply_api_tokens(
        &mut self,
        term: u64,
        command: ApiTokenCommand,
        change: &mut Change,
    ) -> Result<Answer, Refusal> {
        let (request, unix_ms) = match command {
            ApiTokenCommand::Provision { hash, command } => return self.provision(term, &hash, *command, change),
            ApiTokenCommand::Change { request, unix_ms } => (request, unix_ms),
        };
        self.prune_api_tokens(change);
        match request {
            ApiTokenRequest::Create { spec, hash } => self.create_api_token(spec, hash, unix_ms, change)?,
            ApiTokenRequest::Revoke { name } => {
                self.store_api_token(ApiToken { revoked: true, ..self.api_token(&name)?.clone() }, change)?;
            }
            ApiTokenRequest::SetQuota { name, quota_bytes } => {
                self.store_api_token(ApiToken { quota_bytes, ..self.api_token(&name)?.clone() }, change)?;
            }
            ApiTokenRequest::Give { volume, name } => self.give_volume(volume, name.as_deref(), change)?,
        }
        self.prune_api_tokens(change);
        Ok(Answer::Done)
    }

    fn api_token(&self, name: &str) -> Result<&ApiToken, Refusal> {
        self.api_tokens.get(name).ok_or_else(|| invalid(name, "does not exist"))
    }

    fn store_api_token(&mut self, token: ApiToken, change: &mut Change) -> Result<(), Refusal> {
        check_token(&token)?;
        change.0 |= self.api_tokens.get(&token.name) != Some(&token);
        self.api_tokens.insert(token.name.clone(), token);
        Ok(())
    }

    fn create_api_token(
        &mut self,
        spec: ApiTokenSpec,
        hash: String,
        unix_ms: u64,
        change: &mut Change,
    ) -> Result<(), Refusal> {
        let ApiTokenSpec { name, role, quota_bytes, ttl_ms, replace } = spec;
        let old = self.api_tokens.get(&name);
        if old.is_some() && !replace {
            return Err(invalid(&name, "already exists"));
        }
        if old.is_none() && self.api_tokens.len() >= MAX_API_TOKENS {
            return Err(invalid(&name, format!("there are {MAX_API_TOKENS} tokens already; revoke one first")));
        }
        if self.api_tokens.values().any(|token| token.hash == hash) {
            return Err(invalid(&name, "its secret is already in use"));
        }
        if ttl_ms.is_some_and(|ttl_ms| !(1..=MAX_API_TOKEN_TTL_MS).contains(&ttl_ms)) {
            return Err(invalid(&name, "its lifetime must be positive, and at most 3650 days"));
        }
        let volumes = old.map(|old| old.volumes.clone()).unwrap_or_default();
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
        };
        self.store_api_token(token, change)
    }

    fn give_volume(&mut self, volume: VolumeId, name: Option<&str>, change: &mut Change) -> Result<(), Refusal> {
        let bytes = self.live_volume(volume)?.quota_bytes();
        if let Some(name) = name {
            let token = self.api_token(name)?;
            if token.role != ApiRole::Provisioner || token.revoked {
                return Err(invalid(name, "only a provisioner that is not revoked can be given a volume"));
            }
            if !token.volumes.contains(&volume) {
                self.check_quota(token, bytes)?;
            }
        }
        self.set_owner(volume, name, change);
        Ok(())
    }

    fn set_owner(&mut self, volume: VolumeId, name: Option<&str>, change: &mut Change) {
        for token in self.api_tokens.values_mut() {
            let is_owner = name == Some(token.name.as_str());
            change.0 |= if is_owner { token.volumes.insert(volume) } else { token.volumes.remove(&volume) };
        }
    }

    /// Forgets deleted volumes, and the revoked tokens that own nothing.
    fn prune_api_tokens(&mut self, change: &mut Change) {
        self.api_tokens.retain(|_, token| {
            let before = token.volumes.len();
            // A provisioner still sees its tombstones, so that it can wait for their space.
            token.volumes.retain(|volume| self.volumes.contains_key(volume));
            let is_kept = !token.revoked || !token.volumes.is_empty();
            change.0 |= token.volumes.len() != before || !is_kept;
            is_kept
        });
    }

    fn check_quota(&self, token: &ApiToken, wanted: u64) -> Result<(), Refusal> {
        let Some(quota) = token.quota_bytes else { return Ok(()) };
        let available = quota.saturating_sub(token.used_bytes(self.volumes.values()));
        if wanted > available {
            return Err(Refusal::NoSpace {
                place: format!("the quota of API token {}", token.name),
                wanted,
                available,
            });
        }
        Ok(())
    }

    fn provision(&mut self, term: u64, hash: &str, command: Command, change: &mut Change) -> Result<Answer, Refusal> {
        let token = self.api_tokens.values().find(|token| token.hash == hash && !token.revoked);
        let token = token.ok_or_else(|| Refusal::token_denied("the API token was revoked"))?;
        let scope = self.scope_of(&command).map_err(|action| {
            Refusal::token_denied(format!("API token {} is a provisioner, which may not {action}", token.name))
        })?;
        if let Some(foreign) = scope.volumes.iter().find(|volume| !token.volumes.contains(volume)) {
            return Err(Refusal::not_found(ObjectKind::Volume, foreign));
        }
        self.check_quota(token, scope.added_bytes)?;
        let name = token.name.clone();
        let answer = self.execute(term, command, change)?;
        if let Some(created) = scope.created {
            self.set_owner(created, Some(&name), change);
            self.prune_api_tokens(change);
        }
        Ok(answer)
    }

    /// Checks this part of a decoded snapshot.
    pub(in crate::metadata) fn check_api_tokens(&self) -> Result<(), String> {
        let mut owned = BTreeSet::new();
        let is_valid = (self.feature_level >= FeatureLevel::API_TOKENS || self.api_tokens.is_empty())
            && self.api_tokens.len() <= MAX_API_TOKENS
            && self.api_tokens.iter().all(|(name, token)| *name == token.name && check_token(token).is_ok())
            && self.api_tokens.values().flat_map(|token| &token.volumes).all(|volume| owned.insert(volume));
        is_valid.then_some(()).ok_or_else(|| "the API tokens are invalid".into())
    }
}
