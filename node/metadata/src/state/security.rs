//! Commands about join tokens, admin identities and the CA.

use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};
use crate::parts::security::Join;
pub use crate::parts::security::{MAX_ADMINS, MAX_TOKENS, RotationCommand, SecurityState};
pub use crate::released::unknown_token;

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
    /// Uses a token and adds a host's identities, all or nothing. Repeating it with the same key
    /// changes nothing.
    Join {
        /// SHA-256 of the token's secret, in hexadecimal.
        hash: String,
        /// The clock of the node that took the call.
        unix_ms: u64,
        /// Its key is a hash of the names and public keys of the daemons, or of the admin if there
        /// are none.
        applicant: Applicant,
        gateway: Option<String>,
        /// The name, and a hash of the name and public key. A repeated join may leave it out.
        admin: Option<(String, String)>,
    },
}

impl Metadata {
    pub(super) fn apply_security(
        &mut self,
        command: SecurityCommand,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let allows_lone_witness =
            self.feature_level >= proto_cluster::level::FeatureLevel::LONE_WITNESS;
        let before = self.security.clone();
        let Self {
            security,
            members,
            gateways,
            applied,
            ..
        } = self;
        match command {
            SecurityCommand::RequireTls => security.require_tls(),
            SecurityCommand::Rotation(command) => {
                security.rotate(command, members, gateways, *applied)?
            }
            SecurityCommand::CreateToken { mut token, unix_ms } => {
                token.info.created_unix_ms =
                    (self.feature_level >= FeatureLevel::DATED_TOKENS).then_some(unix_ms);
                security.create_token(token, unix_ms)?;
            }
            SecurityCommand::RevokeToken { id } => security.revoke_token(&id)?,
            SecurityCommand::AddAdmin { name } => security.add_admin(name)?,
            SecurityCommand::RevokeAdmin { name } => security.revoke_admin(name, *applied)?,
            SecurityCommand::Join {
                hash,
                unix_ms,
                applicant,
                gateway,
                admin,
            } => {
                let join = Join {
                    token_hash: hash,
                    unix_ms,
                    applicant,
                    gateway,
                    admin,
                    allows_lone_witness,
                };
                security.join(join, members, gateways, *applied, change)?;
            }
        }
        change.mark_if(before != self.security);
        Ok(Answer::Done)
    }
}

#[cfg(test)]
mod tests;
