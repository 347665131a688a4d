//! Joins. Each takes one use of a token, and is recorded so that its host can repeat it.

use proto_base::id::NodeId;

use super::*;
use crate::parts::Change;
use crate::parts::gateways::MAX_GATEWAYS;

/// The fields of a `SecurityCommand::Join`.
pub(crate) struct Join {
    pub(crate) token_hash: String,
    pub(crate) unix_ms: u64,
    pub(crate) applicant: Applicant,
    pub(crate) gateway: Option<String>,
    pub(crate) admin: Option<(String, String)>,
    /// Whether the cluster's level adds every witness that joins without a gateway.
    pub(crate) allows_lone_witness: bool,
}

/// A completed join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JoinRecord {
    key: String,
    token_hash: String,
    admin_key: Option<String>,
    members: Vec<NodeId>,
    revision: u64,
}

impl SecurityState {
    /// Whether a host has joined with this key.
    pub(crate) fn has_join(&self, key: &str) -> bool {
        self.joins.iter().any(|join| join.key == key)
    }

    /// Uses a token and adds a host's identities, all or nothing.
    pub(crate) fn join(
        &mut self,
        join: Join,
        members: &mut Members,
        gateways: &Gateways,
        index: u64,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let Join {
            token_hash,
            unix_ms,
            applicant,
            gateway,
            admin,
            allows_lone_witness,
        } = join;
        let (admin, admin_key) = admin.unzip();
        let has_gateway = gateway.is_some();
        let has_admin = admin.is_some();
        let holders: Vec<_> = gateway
            .map(Principal::Gateway)
            .into_iter()
            .chain(admin.map(Principal::Admin))
            .collect();
        if let Some(earlier) = self.joins.iter().find(|join| join.key == applicant.key) {
            if earlier.token_hash != token_hash {
                self.usable_token(&token_hash, unix_ms)?;
            }
            if has_admin && earlier.admin_key != admin_key {
                return Err(SecurityRefusal::JoinedWithoutAdmin.into());
            }
            return self.check_still_joined(earlier, &holders, members);
        }
        let token = self.usable_token(&token_hash, unix_ms)?;
        check_rights(token, &applicant.members, has_gateway, has_admin)?;
        let token = token.id.clone();
        holders
            .iter()
            .try_for_each(|holder| self.check_new_holder(holder, gateways))?;
        let key = applicant.key.clone();
        let is_lone = allows_lone_witness && !has_gateway && applicant.members.len() == 1;
        let members = if applicant.members.is_empty() {
            Vec::new()
        } else {
            members.add_with(applicant, is_lone, change)?
        };
        self.holders.extend(holders);
        self.record_join(
            token,
            JoinRecord {
                key,
                token_hash,
                admin_key,
                members,
                revision: index,
            },
        );
        Ok(())
    }

    /// Uses a token to allow new certificates for identities that missed a rotation.
    pub(super) fn readmit(
        &mut self,
        rotation: &CaRotation,
        token_hash: String,
        unix_ms: u64,
        key: String,
        principals: &[Principal],
        index: u64,
    ) -> Result<(), Refused> {
        if let Some(other) = principals
            .iter()
            .find(|principal| !rotation.pending.contains(principal))
        {
            return Err(SecurityRefusal::NotAwaitedByRotation {
                principal: other.clone(),
            }
            .into());
        }
        let is_revoked = self
            .tokens
            .values()
            .any(|token| token.hash == token_hash && token.info.revoked);
        if !is_revoked
            && self
                .joins
                .iter()
                .any(|join| join.key == key && join.token_hash == token_hash)
        {
            return Ok(());
        }
        let token = self.usable_token(&token_hash, unix_ms)?;
        for principal in principals {
            let is_allowed = match principal {
                Principal::Node(_) => token.role == TokenRole::Node,
                Principal::Witness(_) => token.role == TokenRole::Client && token.vote,
                Principal::Gateway(_) => token.role == TokenRole::Client,
                Principal::Admin(_) => token.admin,
            };
            if !is_allowed {
                return Err(JoinTokenFault::NotFor {
                    principal: principal.clone(),
                }
                .into());
            }
        }
        let record = JoinRecord {
            key,
            token_hash,
            admin_key: None,
            members: Vec::new(),
            revision: index,
        };
        self.record_join(token.id.clone(), record);
        Ok(())
    }

    /// Takes one use of the token with this id.
    fn record_join(&mut self, token: String, record: JoinRecord) {
        self.tokens
            .entry(token)
            .and_modify(|token| token.info.uses_left -= 1);
        if self.joins.len() >= MAX_JOINS {
            self.joins.pop_front();
        }
        self.joins.push_back(record);
    }

    /// A repeated join must not bring back an identity that was removed.
    fn check_still_joined(
        &self,
        join: &JoinRecord,
        holders: &[Principal],
        members: &Members,
    ) -> Result<(), Refused> {
        let member = join
            .members
            .iter()
            .find(|id| members.get(**id).is_none())
            .map(|id| format!("member {id}"));
        let holder = holders
            .iter()
            .find(|holder| self.revoked_at(holder) > Some(join.revision));
        let Some(removed) = member.or(holder.map(Principal::to_string)) else {
            return Ok(());
        };
        Err(SecurityRefusal::Removed { identity: removed }.into())
    }

    fn check_new_holder(&self, holder: &Principal, gateways: &Gateways) -> Result<(), Refused> {
        let is_taken = self.holders.contains(holder);
        match holder {
            Principal::Gateway(name) if is_taken || gateways.contains(name) => {
                Err(Refusal::AlreadyExists {
                    kind: ObjectKind::Gateway,
                    name: name.clone(),
                }
                .into())
            }
            Principal::Gateway(_) => {
                let joined = self.holders.len() - self.admins().count();
                if joined.max(gateways.by_name().len()) < MAX_GATEWAYS {
                    Ok(())
                } else {
                    Err(OverLimit::Gateways { most: MAX_GATEWAYS }.into())
                }
            }
            _ if is_taken => Err(SecurityRefusal::AdminExists {
                admin: holder.clone(),
            }
            .into()),
            _ => self.check_room_for_admin(),
        }
    }
}

/// Checks that a token allows a host to join with these identities.
fn check_rights(
    token: &TokenInfo,
    members: &[NewMember],
    gateway: bool,
    admin: bool,
) -> Result<(), Refused> {
    let has = |role| members.iter().any(|member| member.role == role);
    let fault = match token.role {
        TokenRole::Node if gateway || has(Role::Witness) => JoinTokenFault::ForNode,
        TokenRole::Client if has(Role::Node) => JoinTokenFault::ForClient,
        _ if has(Role::Witness) && !token.vote => JoinTokenFault::NoWitness,
        _ if (admin && !token.admin) || (members.is_empty() && !gateway && !admin) => {
            JoinTokenFault::NoAdmin
        }
        _ => return Ok(()),
    };
    Err(fault.into())
}
