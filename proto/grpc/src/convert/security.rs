//! Conversion of the messages in `security.proto`.

use super::*;

impl TryFrom<pb::SecurityView> for SecurityView {
    type Error = BadMessage;
    fn try_from(pb: pb::SecurityView) -> Checked<Self> {
        pb.admins
            .iter()
            .try_for_each(|name| check_name("admin", name))?;
        let api_tokens = pb
            .api_tokens
            .iter()
            .map(|token| ApiToken::from_document("API token", token))
            .collect::<Checked<_>>()?;
        Ok(Self {
            secure: pb.secure,
            notifiers: pb
                .notifiers
                .iter()
                .map(|it| Notifier::from_document("notifier", it))
                .collect::<Checked<_>>()?,
            api_tokens,
            mutes: pb
                .mutes
                .iter()
                .map(|it| proto_cluster::json::from_document("mute", it))
                .collect::<Checked<_>>()?,
            rotation: pb.rotation.map(TryInto::try_into).transpose()?,
            tokens: all(pb.tokens)?,
            admins: pb.admins,
            revoked: all(pb.revoked)?,
        })
    }
}
impl From<SecurityView> for pb::SecurityView {
    fn from(v: SecurityView) -> Self {
        let without_hash = |token| {
            to_document(&ApiToken {
                hash: String::new(),
                ..token
            })
        };
        let api_tokens = v.api_tokens.into_iter().map(without_hash).collect();
        Self {
            secure: v.secure,
            notifiers: v
                .notifiers
                .into_iter()
                .map(|it| to_document(&it.without_secret()))
                .collect(),
            api_tokens,
            mutes: v.mutes.iter().map(to_document).collect(),
            rotation: v.rotation.map(Into::into),
            tokens: into_all(v.tokens),
            admins: v.admins,
            revoked: into_all(v.revoked),
        }
    }
}

impl TryFrom<pb::CaRotation> for CaRotation {
    type Error = BadMessage;
    fn try_from(pb: pb::CaRotation) -> Checked<Self> {
        let pending: Result<_, String> = pb.pending.iter().map(|path| path.parse()).collect();
        let pending = pending.map_err(|why| BadMessage::new("principal", why))?;
        let successor = pb.successor.map(
            |pb::Successor {
                 creator,
                 certificate,
                 endorsement,
             }| Successor {
                creator: NodeId(creator),
                certificate,
                endorsement,
            },
        );
        Ok(Self {
            generation: pb.generation,
            oldest_generation: pb.oldest_generation,
            successor,
            pending,
        })
    }
}
impl From<CaRotation> for pb::CaRotation {
    fn from(r: CaRotation) -> Self {
        let successor = r.successor.map(
            |Successor {
                 creator,
                 certificate,
                 endorsement,
             }| pb::Successor {
                creator: creator.0,
                certificate,
                endorsement,
            },
        );
        let pending = r.pending.iter().map(Principal::path).collect();
        Self {
            generation: r.generation,
            oldest_generation: r.oldest_generation,
            successor,
            pending,
        }
    }
}

impl TryFrom<pb::TokenInfo> for TokenInfo {
    type Error = BadMessage;
    fn try_from(pb: pb::TokenInfo) -> Checked<Self> {
        let pb::TokenInfo {
            id,
            role,
            admin,
            vote,
            uses_left,
            expires_unix_ms,
            revoked,
            created_unix_ms,
        } = pb;
        check_name("token id", &id)?;
        Ok(Self {
            id,
            role: role.try_into()?,
            admin,
            vote,
            uses_left,
            expires_unix_ms,
            revoked,
            created_unix_ms,
        })
    }
}
impl From<TokenInfo> for pb::TokenInfo {
    fn from(token: TokenInfo) -> Self {
        let TokenInfo {
            id,
            role,
            admin,
            vote,
            uses_left,
            expires_unix_ms,
            revoked,
            created_unix_ms,
        } = token;
        Self {
            id,
            role: role.into(),
            admin,
            vote,
            uses_left,
            expires_unix_ms,
            revoked,
            created_unix_ms,
        }
    }
}

impl TryFrom<pb::Revocation> for Revocation {
    type Error = BadMessage;
    fn try_from(pb: pb::Revocation) -> Checked<Self> {
        let principal = pb
            .principal
            .parse()
            .map_err(|why: String| BadMessage::new("principal", why))?;
        Ok(Self {
            principal,
            revision: pb.revision,
        })
    }
}
impl From<Revocation> for pb::Revocation {
    fn from(r: Revocation) -> Self {
        Self {
            principal: r.principal.path(),
            revision: r.revision,
        }
    }
}
