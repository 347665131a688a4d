//! Join tokens, and the identities that hold a certificate or were revoked. Nothing here is secret.
//!
//! `index` is always the log index of the entry that is being applied.

mod joins;
mod rotation;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proto_cluster::check::check_name;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use serde::{Deserialize, Serialize};

pub(crate) use self::joins::Join;
use self::joins::JoinRecord;
pub use self::rotation::RotationCommand;
use super::{ApiTokens, Gateways, Members};
use crate::snapshot::BadSnapshot;

/// Most tokens that can still be used. A new one is then refused.
pub const MAX_TOKENS: usize = 256;
/// Most admin identities. A new one is then refused.
pub const MAX_ADMINS: usize = 256;
/// Most revoked names. Revoking another name is then refused.
const MAX_REVOKED: usize = 4096;
/// Most joins that can be repeated. The oldest is then forgotten.
const MAX_JOINS: usize = 256;
/// An expired token is kept for this long, so that its user gets a precise error.
pub(crate) const KEEP_EXPIRED_MS: u64 = 7 * 86_400_000;

/// The tokens, identities and CA generations of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecurityState {
    /// The cluster requires TLS.
    secure: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rotation: Option<CaRotation>,
    /// By id.
    tokens: BTreeMap<String, TokenRecord>,
    /// The gateways and admins that hold a valid certificate, as far as raft knows.
    holders: BTreeSet<Principal>,
    revoked: Vec<Revocation>,
    /// Oldest first.
    joins: VecDeque<JoinRecord>,
}

impl SecurityState {
    /// Whether the cluster requires TLS.
    pub(crate) fn is_secure(&self) -> bool {
        self.secure
    }

    pub(crate) fn require_tls(&mut self) {
        self.secure = true;
    }

    pub(crate) fn view(
        &self,
        members: &Members,
        gateways: &Gateways,
        api_tokens: &ApiTokens,
    ) -> SecurityView {
        SecurityView {
            secure: self.secure,
            rotation: self.rotation(members, gateways),
            tokens: self
                .tokens
                .values()
                .map(|token| token.info.clone())
                .collect(),
            api_tokens: api_tokens.iter().cloned().collect(),
            notifiers: Vec::new(),
            mutes: Vec::new(),
            admins: self.admins().cloned().collect(),
            revoked: self.revoked.clone(),
        }
    }

    pub(crate) fn revoke_token(&mut self, id: &str) -> Result<(), Refused> {
        let missing = || Refused::from(SecurityRefusal::UnknownJoinToken { id: id.to_owned() });
        self.tokens.get_mut(id).ok_or_else(missing)?.info.revoked = true;
        Ok(())
    }

    /// Lists an admin identity that was issued without a join, unless it has been revoked.
    pub(crate) fn add_admin(&mut self, name: String) -> Result<(), Refused> {
        let admin = Principal::Admin(name);
        if !self.holders.contains(&admin) && self.revoked_at(&admin).is_none() {
            self.check_room_for_admin()?;
            self.holders.insert(admin);
        }
        Ok(())
    }

    pub(crate) fn revoke_admin(&mut self, name: String, index: u64) -> Result<(), Refused> {
        let admin = Principal::Admin(name);
        if !self.holders.contains(&admin) {
            return Err(SecurityRefusal::UnknownAdmin { admin }.into());
        }
        if self.admins().count() == 1 {
            return Err(SecurityRefusal::LastAdmin { admin }.into());
        }
        self.revoke(admin, index)
    }

    /// Revokes the certificates of a gateway that is being removed. Returns whether it had any.
    pub(crate) fn revoke_gateway(
        &mut self,
        name: &str,
        gateways: &Gateways,
        index: u64,
    ) -> Result<bool, Refused> {
        let gateway = Principal::Gateway(name.to_owned());
        let is_known = gateways.contains(name) || self.holders.contains(&gateway);
        if !self.secure || !is_known {
            return Ok(false);
        }
        self.revoke(gateway, index).map(|()| true)
    }

    /// Checks this part of a decoded snapshot.
    pub(crate) fn check(&self, level: FeatureLevel) -> Result<(), BadSnapshot> {
        self.check_rotation(level)?;
        if self.tokens.len() > 2 * MAX_TOKENS
            || self.revoked.len() > MAX_REVOKED
            || self.joins.len() > MAX_JOINS
        {
            return Err(BadSnapshot::senseless(
                "too many tokens, revocations or joins",
            ));
        }
        if self
            .tokens
            .iter()
            .any(|(id, token)| *id != token.info.id || check_name("token id", id).is_err())
        {
            return Err(BadSnapshot::senseless("a token has an invalid id"));
        }
        let is_dated = |token: &TokenRecord| token.info.created_unix_ms.is_some();
        if level < FeatureLevel::DATED_TOKENS && self.tokens.values().any(is_dated) {
            return Err(BadSnapshot::senseless(
                "a token has a field of a later feature level",
            ));
        }
        let mut named = self
            .holders
            .iter()
            .chain(self.revoked.iter().map(|revoked| &revoked.principal));
        named
            .try_for_each(|principal| principal.path().parse::<Principal>().map(drop))
            .map_err(BadSnapshot::senseless)
    }

    fn admins(&self) -> impl Iterator<Item = &String> {
        self.holders.iter().filter_map(|holder| {
            if let Principal::Admin(name) = holder {
                Some(name)
            } else {
                None
            }
        })
    }

    pub(crate) fn revoked_at(&self, principal: &Principal) -> Option<u64> {
        self.revoked
            .iter()
            .find(|revoked| revoked.principal == *principal)
            .map(|revoked| revoked.revision)
    }

    /// The token with this hash, if it can be used.
    fn usable_token(&self, hash: &str, unix_ms: u64) -> Result<&TokenInfo, Refused> {
        let token = &self
            .tokens
            .values()
            .find(|known| known.hash == hash)
            .ok_or(JoinTokenFault::Unknown)?
            .info;
        match token.obstacle(unix_ms) {
            Some(obstacle) => Err(JoinTokenFault::Unusable { obstacle }.into()),
            None => Ok(token),
        }
    }

    pub(crate) fn create_token(&mut self, token: TokenRecord, unix_ms: u64) -> Result<(), Refused> {
        if self.tokens.contains_key(&token.info.id) {
            return Ok(());
        }
        let is_usable = |known: &TokenRecord| known.info.obstacle(unix_ms).is_none();
        if self
            .tokens
            .values()
            .filter(|known| is_usable(known))
            .count()
            >= MAX_TOKENS
        {
            return Err(OverLimit::JoinTokens { most: MAX_TOKENS }.into());
        }
        let is_crowded = self.tokens.len() >= 2 * MAX_TOKENS;
        self.tokens.retain(|_, known| {
            is_usable(known)
                || (!is_crowded
                    && unix_ms < known.info.expires_unix_ms.saturating_add(KEEP_EXPIRED_MS))
        });
        self.tokens.insert(token.info.id.clone(), token);
        self.secure = true;
        Ok(())
    }

    fn check_room_for_admin(&self) -> Result<(), Refused> {
        if self.admins().count() < MAX_ADMINS {
            return Ok(());
        }
        Err(OverLimit::Admins { most: MAX_ADMINS }.into())
    }

    fn revoke(&mut self, principal: Principal, revision: u64) -> Result<(), Refused> {
        if self.revoked.len() >= MAX_REVOKED && self.revoked_at(&principal).is_none() {
            return Err(OverLimit::Revocations {
                principal,
                most: MAX_REVOKED,
            }
            .into());
        }
        self.holders.remove(&principal);
        self.revoked
            .retain(|revoked| revoked.principal != principal);
        self.revoked.push(Revocation {
            principal,
            revision,
        });
        Ok(())
    }
}
