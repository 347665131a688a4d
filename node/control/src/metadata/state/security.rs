//! Join tokens, admin identities and revocations, as raft stores them. Nothing here is secret.

mod rotation;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proto::cluster::*;
use proto::convert::check_name;
use proto::id::NodeId;
use proto::level::FeatureLevel;
use serde::{Deserialize, Serialize};

pub use self::rotation::RotationCommand;
use super::{Answer, Change, MAX_GATEWAYS, Metadata};

/// Most tokens that can still be used. A new one is then refused.
pub const MAX_TOKENS: usize = 256;
/// Most admin identities. A new one is then refused.
pub const MAX_ADMINS: usize = 256;
/// Most revoked names. Revoking another name is then refused.
const MAX_REVOKED: usize = 4096;
/// Most joins that can be repeated. The oldest is then forgotten.
const MAX_JOINS: usize = 256;
/// An expired token is kept for this long, so that its user gets a precise error.
const KEEP_EXPIRED_MS: u64 = 7 * 86_400_000;

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecurityCommand {
    /// Records that the cluster requires TLS.
    RequireTls,
    #[doc(hidden)]
    Rotation(RotationCommand),
    /// Stores a token. Repeating it changes nothing.
    CreateToken {
        token: TokenRecord,
        /// The proposer's clock, which dates the token and decides which old tokens are dropped.
        unix_ms: u64,
    },
    RevokeToken {
        id: String,
    },
    /// Lists an admin identity that was issued without a join.
    AddAdmin {
        name: String,
    },
    RevokeAdmin {
        name: String,
    },
    /// Uses a token and adds a host's identities, all or nothing. Repeating it with the same key changes nothing.
    Join {
        /// SHA-256 of the token's secret, in hexadecimal.
        hash: String,
        /// The clock of the node that took the call.
        unix_ms: u64,
        /// Its key is a hash of the names and public keys of the daemons, or of the admin if there are none.
        applicant: Applicant,
        gateway: Option<String>,
        /// The name, and a hash of the name and public key. A repeated join may leave it out.
        admin: Option<(String, String)>,
    },
}

/// This part of the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecurityState {
    /// The cluster requires TLS.
    pub(super) secure: bool,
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

/// A completed join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct JoinRecord {
    key: String,
    token_hash: String,
    admin_key: Option<String>,
    members: Vec<NodeId>,
    revision: u64,
}

impl SecurityState {
    fn admins(&self) -> impl Iterator<Item = &String> {
        self.holders.iter().filter_map(|holder| if let Principal::Admin(name) = holder { Some(name) } else { None })
    }

    /// Whether a host has joined with this key.
    pub(super) fn has_join(&self, key: &str) -> bool {
        self.joins.iter().any(|join| join.key == key)
    }

    fn revoked_at(&self, principal: &Principal) -> Option<u64> {
        self.revoked.iter().find(|revoked| revoked.principal == *principal).map(|revoked| revoked.revision)
    }

    fn create_token(&mut self, token: TokenRecord, unix_ms: u64) -> Result<(), Refusal> {
        if self.tokens.contains_key(&token.info.id) {
            return Ok(());
        }
        let is_usable = |known: &TokenRecord| known.info.obstacle(unix_ms).is_none();
        if self.tokens.values().filter(|known| is_usable(known)).count() >= MAX_TOKENS {
            let why = format!("there are {MAX_TOKENS} already; revoke some with `cluster revoke-token`");
            return Err(Refusal::invalid("token", why));
        }
        let is_crowded = self.tokens.len() >= 2 * MAX_TOKENS;
        self.tokens.retain(|_, known| {
            is_usable(known) || (!is_crowded && unix_ms < known.info.expires_unix_ms.saturating_add(KEEP_EXPIRED_MS))
        });
        self.tokens.insert(token.info.id.clone(), token);
        self.secure = true;
        Ok(())
    }

    fn check_room_for_admin(&self) -> Result<(), Refusal> {
        if self.admins().count() < MAX_ADMINS {
            return Ok(());
        }
        Err(Refusal::invalid(
            "admin",
            format!("there are {MAX_ADMINS} already; revoke some with `cluster revoke-admin`"),
        ))
    }

    fn revoke(&mut self, principal: Principal, revision: u64) -> Result<(), Refusal> {
        if self.revoked.len() >= MAX_REVOKED && self.revoked_at(&principal).is_none() {
            return Err(Refusal::invalid(principal, format!("{MAX_REVOKED} names are revoked already")));
        }
        self.holders.remove(&principal);
        self.revoked.retain(|revoked| revoked.principal != principal);
        self.revoked.push(Revocation { principal, revision });
        Ok(())
    }

    /// The token with this hash, if it can be used.
    fn usable_token(&self, hash: &str, unix_ms: u64) -> Result<&TokenInfo, Refusal> {
        let token = &self.tokens.values().find(|known| known.hash == hash).ok_or_else(unknown_token)?.info;
        match token.obstacle(unix_ms) {
            Some(why) => Err(refuse_token(&format!("is {why}"))),
            None => Ok(token),
        }
    }
}

/// The refusal of a secret that matches no token.
pub fn unknown_token() -> Refusal {
    refuse_token("is unknown to this cluster, or expired long ago")
}

fn refuse_token(why: &str) -> Refusal {
    Refusal::invalid("token", format!("it {why}; get a new one with `cluster create-token`"))
}

/// Checks that a token allows a host to join with these identities.
fn check_rights(token: &TokenInfo, members: &[NewMember], gateway: bool, admin: bool) -> Result<(), Refusal> {
    let has = |role| members.iter().any(|member| member.role == role);
    let why = match token.role {
        TokenRole::Node if gateway || has(Role::Witness) => {
            "it is for a storage node; get one for a gateway with `cluster create-token --role client`"
        }
        TokenRole::Client if has(Role::Node) => {
            "it is for a client; join with --gateway, or get a node token with `cluster create-token`"
        }
        _ if has(Role::Witness) && !token.vote => "it allows no witnesses",
        _ if (admin && !token.admin) || (members.is_empty() && !gateway && !admin) => {
            "it grants no admin identity; get one that does with `cluster create-token --admin`"
        }
        _ => return Ok(()),
    };
    Err(Refusal::invalid("token", why))
}

impl Metadata {
    pub(super) fn apply_security(&mut self, command: SecurityCommand, change: &mut Change) -> Result<Answer, Refusal> {
        let before = self.security.clone();
        let state = &mut self.security;
        match command {
            SecurityCommand::RequireTls => state.secure = true,
            SecurityCommand::Rotation(command) => self.apply_rotation(command)?,
            SecurityCommand::CreateToken { mut token, unix_ms } => {
                token.info.created_unix_ms = (self.feature_level >= FeatureLevel::DATED_TOKENS).then_some(unix_ms);
                state.create_token(token, unix_ms)?;
            }
            SecurityCommand::RevokeToken { id } => {
                let missing =
                    || Refusal::invalid("token", format!("there is no {id}; `cluster list-tokens` lists them"));
                state.tokens.get_mut(&id).ok_or_else(missing)?.info.revoked = true;
            }
            SecurityCommand::AddAdmin { name } => {
                let admin = Principal::Admin(name);
                if !state.holders.contains(&admin) && state.revoked_at(&admin).is_none() {
                    state.check_room_for_admin()?;
                    state.holders.insert(admin);
                }
            }
            SecurityCommand::RevokeAdmin { name } => {
                let admin = Principal::Admin(name);
                if !state.holders.contains(&admin) {
                    return Err(Refusal::invalid(admin, "there is no such identity; `cluster list-admins` lists them"));
                }
                if state.admins().count() == 1 {
                    return Err(Refusal::invalid(admin, "it is the last one; add another with `cluster create-admin`"));
                }
                state.revoke(admin, self.applied)?;
            }
            SecurityCommand::Join { hash, unix_ms, applicant, gateway, admin } => {
                self.join(hash, unix_ms, applicant, gateway, admin, change)?;
            }
        }
        change.0 |= before != self.security;
        Ok(Answer::Done)
    }

    fn join(
        &mut self,
        token_hash: String,
        unix_ms: u64,
        applicant: Applicant,
        gateway: Option<String>,
        admin: Option<(String, String)>,
        change: &mut Change,
    ) -> Result<(), Refusal> {
        let (admin, admin_key) = admin.unzip();
        let (has_gateway, has_admin) = (gateway.is_some(), admin.is_some());
        let holders: Vec<_> = gateway.map(Principal::Gateway).into_iter().chain(admin.map(Principal::Admin)).collect();
        let earlier = self.security.joins.iter().find(|join| join.key == applicant.key);
        if let Some(earlier) = earlier {
            if earlier.token_hash != token_hash {
                self.security.usable_token(&token_hash, unix_ms)?;
            }
            if has_admin && earlier.admin_key != admin_key {
                return Err(Refusal::invalid("admin", "this host has already joined without that identity"));
            }
            return self.check_still_joined(earlier, &holders);
        }
        let token = self.security.usable_token(&token_hash, unix_ms)?;
        check_rights(token, &applicant.members, has_gateway, has_admin)?;
        let token = token.id.clone();
        holders.iter().try_for_each(|holder| self.check_new_holder(holder))?;
        let key = applicant.key.clone();
        let members = if applicant.members.is_empty() { Vec::new() } else { self.add_members(applicant, change)? };

        let state = &mut self.security;
        state.tokens.entry(token).and_modify(|token| token.info.uses_left -= 1);
        state.holders.extend(holders);
        if state.joins.len() >= MAX_JOINS {
            state.joins.pop_front();
        }
        state.joins.push_back(JoinRecord { key, token_hash, admin_key, members, revision: self.applied });
        Ok(())
    }

    /// A repeated join must not bring back an identity that was removed.
    fn check_still_joined(&self, join: &JoinRecord, holders: &[Principal]) -> Result<(), Refusal> {
        let member = join.members.iter().find(|id| !self.members.contains_key(id)).map(|id| format!("member {id}"));
        let holder = holders.iter().find(|holder| self.security.revoked_at(holder) > Some(join.revision));
        let Some(removed) = member.or(holder.map(Principal::to_string)) else { return Ok(()) };
        Err(Refusal::invalid(
            removed,
            "it was removed from the cluster; empty its directory, then join with a new token",
        ))
    }

    fn check_new_holder(&self, holder: &Principal) -> Result<(), Refusal> {
        let is_taken = self.security.holders.contains(holder);
        match holder {
            Principal::Gateway(name) if is_taken || self.gateways.contains_key(name) => {
                Err(Refusal::AlreadyExists { kind: ObjectKind::Gateway, name: name.clone() })
            }
            Principal::Gateway(_) => {
                let joined = self.security.holders.len() - self.security.admins().count();
                match joined.max(self.gateways.len()) < MAX_GATEWAYS {
                    true => Ok(()),
                    false => Err(Refusal::invalid("gateway", format!("there are {MAX_GATEWAYS} already"))),
                }
            }
            _ if is_taken => Err(Refusal::invalid(
                holder,
                "the name is taken; choose another, or free it with `cluster revoke-admin`",
            )),
            _ => self.security.check_room_for_admin(),
        }
    }

    /// Revokes the certificates of a gateway that is being removed. Returns whether it had any.
    pub(super) fn revoke_gateway(&mut self, name: &str) -> Result<bool, Refusal> {
        let gateway = Principal::Gateway(name.to_owned());
        let is_known = self.gateways.contains_key(name) || self.security.holders.contains(&gateway);
        if !self.security.secure || !is_known {
            return Ok(false);
        }
        self.security.revoke(gateway, self.applied).map(|()| true)
    }

    pub(super) fn security_view(&self) -> SecurityView {
        SecurityView {
            secure: self.security.secure,
            rotation: self.rotation_view(),
            tokens: self.security.tokens.values().map(|token| token.info.clone()).collect(),
            api_tokens: self.api_tokens.values().cloned().collect(),
            admins: self.security.admins().cloned().collect(),
            revoked: self.security.revoked.clone(),
        }
    }

    /// Checks this part of a decoded snapshot.
    pub(in crate::metadata) fn check_security(&self) -> Result<(), String> {
        self.check_rotation()?;
        let state = &self.security;
        if state.tokens.len() > 2 * MAX_TOKENS || state.revoked.len() > MAX_REVOKED || state.joins.len() > MAX_JOINS {
            return Err("too many tokens, revocations or joins".into());
        }
        if state.tokens.iter().any(|(id, token)| *id != token.info.id || check_name("token id", id).is_err()) {
            return Err("a token has an invalid id".into());
        }
        let is_dated = |token: &TokenRecord| token.info.created_unix_ms.is_some();
        if self.feature_level < FeatureLevel::DATED_TOKENS && state.tokens.values().any(is_dated) {
            return Err("a token has a field of a later feature level".into());
        }
        let mut named = state.holders.iter().chain(state.revoked.iter().map(|revoked| &revoked.principal));
        named.try_for_each(|principal| principal.path().parse::<Principal>().map(drop))
    }
}

#[cfg(test)]
mod tests;
