//! API tokens, and the commands of provisioners.
//!
//! A provisioner's command is checked in the entry that applies it. Concurrent requests therefore
//! cannot exceed a quota together, and no command follows its token's revocation in the log.

mod accounts;
mod limits;
mod scope;
#[cfg(test)]
mod tests;

use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use serde::{Deserialize, Serialize};

pub use self::accounts::{AreaReport, due_area_reports};
use super::{Answer, Change, Metadata};
use crate::Command;
use crate::parts::api_tokens::check_quota;

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApiTokenCommand {
    /// An administrative request, with the leader's wall clock.
    Change {
        request: ApiTokenRequest,
        unix_ms: u64,
    },
    /// A command of the provisioner whose token has this hash.
    Provision { hash: String, command: Box<Command> },
    /// A node's measurements.
    Areas(Vec<AreaReport>),
}

impl ApiTokenCommand {
    pub(crate) fn needed_level(&self) -> FeatureLevel {
        match self {
            Self::Change { request, .. } => request.needed_level(),
            Self::Areas(_) => FeatureLevel::TENANT_LIMITS,
            Self::Provision { command, .. } => FeatureLevel::API_TOKENS.max(command.needed_level()),
        }
    }
}

impl Metadata {
    pub(super) fn apply_api_tokens(
        &mut self,
        term: u64,
        command: ApiTokenCommand,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        match command {
            ApiTokenCommand::Provision { hash, command } => {
                return self.provision(term, &hash, *command, change);
            }
            ApiTokenCommand::Change { request, unix_ms } => {
                self.api_tokens
                    .apply(request, unix_ms, &self.volumes, change)?
            }
            ApiTokenCommand::Areas(reports) => self.record_areas(reports, change),
        }
        Ok(Answer::Done)
    }

    fn provision(
        &mut self,
        term: u64,
        hash: &str,
        command: Command,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let token = self
            .api_tokens
            .iter()
            .find(|token| token.hash == hash && !token.revoked);
        let token = token.ok_or(TokenDenial::RevokedBeforeCommit)?;
        let scope = self
            .scope_of(&command)
            .map_err(|action| TokenDenial::ProvisionerAction {
                token: token.name.clone(),
                action: action.to_owned(),
            })?;
        if let Some(foreign) = scope
            .volumes
            .iter()
            .find(|volume| !token.volumes.contains(volume))
        {
            return Err(Refused::not_found(ObjectKind::Volume, foreign));
        }
        check_quota(token, scope.added_bytes, &self.volumes)?;
        self.check_limits(token, &command)?;
        let name = token.name.clone();
        let answer = self.execute(term, command, change)?;
        if let Some(created) = scope.created {
            self.api_tokens
                .record_creation(&name, created, &self.volumes, change);
        }
        Ok(answer)
    }
}
