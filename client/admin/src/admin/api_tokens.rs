//! Creates and revokes API tokens, and runs operations with a token's rights.

use std::time::Duration;

use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use proto_tls::tls::ApiCredential;

use super::error::require_level;
use super::{Admin, Error, ErrorKind, Operation, Result, state};

/// A request for a new API token.
#[derive(Clone, Debug)]
pub struct NewApiToken {
    pub name: String,
    pub role: ApiRole,
    /// Limits the sum of the sizes of a provisioner's volumes.
    pub quota_bytes: Option<u64>,
    /// `None` never expires, unless the token that it replaces had a lifetime.
    pub ttl: Option<Duration>,
    /// Replaces a token of this name, if there is one, and inherits its volumes and limits.
    pub replace: bool,
}

/// The result of [`Admin::list_api_tokens`].
#[derive(Clone, Debug)]
pub struct ApiTokenList {
    pub tokens: Vec<ApiTokenStatus>,
    /// There is no quorum, so this is one member's last known state.
    pub stale: bool,
}

impl Admin {
    /// The same cluster with only the rights of the API token that has this secret. The members
    /// check the token in every request. Call [`Self::whoami`] first, because a member below
    /// feature level 4 ignores tokens.
    #[must_use]
    pub fn with_token(&self, secret: &str) -> Self {
        Self {
            control: self.control.with_token(Some(ApiCredential::of(secret))),
            ..self.clone()
        }
    }

    /// Describes the token of [`Self::with_token`]. Fails with [`ErrorKind::Denied`] unless the
    /// token is valid.
    pub fn whoami(&self) -> Operation<'_, ApiTokenStatus> {
        Box::pin(async move {
            self.control
                .whoami()
                .await
                .map_err(|error| Error::control("authenticating", &error))
        })
    }

    /// The cluster's events, as far as the caller may see them.
    pub fn list_events(&self, query: EventQuery) -> Operation<'_, EventPage> {
        Box::pin(async move {
            self.control
                .events(query)
                .await
                .map_err(|error| Error::control("listing events", &error))
        })
    }

    /// Creates a token, and returns its secret. The cluster stores only a hash, so the secret
    /// cannot be shown again.
    pub fn create_api_token(&self, request: NewApiToken) -> Operation<'_, String> {
        Box::pin(async move {
            self.issue_api_token(self.plan_api_token(request).await?, Vec::new())
                .await
        })
    }

    /// Checks a request. A replacement without a quota or a lifetime gets that of the old token.
    pub fn plan_api_token(&self, request: NewApiToken) -> Operation<'_, ApiTokenSpec> {
        Box::pin(async move {
            let NewApiToken {
                name,
                role,
                quota_bytes,
                ttl,
                replace,
            } = request;
            let status = self.api_token_status().await?;
            let old = known_token(&status, &name).ok();
            if !replace && old.is_some() {
                let error =
                    ErrorKind::AlreadyExists.error(format!("API token {name} already exists"));
                return Err(error
                    .next("choose another name, or replace that token to give it a new secret"));
            }
            let old_quota = if role == ApiRole::Provisioner {
                old.and_then(|old| old.quota_bytes)
            } else {
                None
            };
            let old_ttl_ms =
                old.and_then(|old| Some(old.expires_unix_ms?.saturating_sub(old.created_unix_ms)));
            let ttl_ms = ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
            Ok(ApiTokenSpec {
                name,
                role,
                quota_bytes: quota_bytes.or(old_quota),
                ttl_ms: ttl_ms.or(old_ttl_ms),
                replace,
            })
        })
    }

    /// Creates exactly this token, and returns its secret. A replacement keeps the limits that
    /// `limits` does not change.
    pub fn issue_api_token(
        &self,
        spec: ApiTokenSpec,
        limits: Vec<LimitChange>,
    ) -> Operation<'_, String> {
        Box::pin(async move {
            if !limits.is_empty() {
                require_level(
                    &self.api_token_status().await?.view,
                    FeatureLevel::TENANT_LIMITS,
                    "this limit",
                )?;
            }
            let secret = ApiCredential::generate_secret();
            let request = ApiTokenRequest::Create {
                spec,
                hash: ApiCredential::of(&secret).hash(),
                limits,
            };
            self.change_api_token("creating an API token", request)
                .await?;
            Ok(secret)
        })
    }

    /// Describes one token.
    pub fn api_token<'a>(&'a self, name: &'a str) -> Operation<'a, ApiTokenStatus> {
        Box::pin(async move {
            let status = self.api_token_status().await?;
            Ok(known_token(&status, name)?.status(&status.view, status.now_unix_ms))
        })
    }

    /// The tokens, ordered by name.
    pub fn list_api_tokens(&self) -> Operation<'_, ApiTokenList> {
        Box::pin(async move {
            self.require_role(ApiRole::Admin, "list API tokens").await?;
            let ClusterStatus {
                view,
                stale,
                now_unix_ms,
                ..
            } = self.status_or_stale().await?;
            let tokens = view
                .security
                .api_tokens
                .iter()
                .map(|token| token.status(&view, now_unix_ms))
                .collect();
            Ok(ApiTokenList { tokens, stale })
        })
    }

    /// Makes a token unusable. Its volumes stay.
    pub fn revoke_api_token<'a>(&'a self, name: &'a str) -> Operation<'a> {
        Box::pin(async move {
            known_token(&self.api_token_status().await?, name)?;
            self.change_api_token(
                "revoking an API token",
                ApiTokenRequest::Revoke {
                    name: name.to_owned(),
                },
            )
            .await
        })
    }

    /// Sets or removes a provisioner's quota. A quota below its use only prevents growth.
    pub fn set_api_token_quota<'a>(
        &'a self,
        name: &'a str,
        quota_bytes: Option<u64>,
    ) -> Operation<'a> {
        Box::pin(async move {
            known_token(&self.api_token_status().await?, name)?;
            let request = ApiTokenRequest::SetQuota {
                name: name.to_owned(),
                quota_bytes,
            };
            self.change_api_token("setting a quota", request).await
        })
    }

    /// Changes a provisioner's other limits. Changes that have no effect work below feature level 5
    /// too.
    pub fn set_api_token_limits<'a>(
        &'a self,
        name: &'a str,
        limits: Vec<LimitChange>,
    ) -> Operation<'a> {
        Box::pin(async move {
            let status = self.api_token_status().await?;
            let known = &known_token(&status, name)?.tenancy;
            let mut wanted = known.clone();
            for limit in limits.iter() {
                wanted.apply(*limit);
            }
            if wanted == *known {
                return Ok(());
            }
            require_level(&status.view, FeatureLevel::TENANT_LIMITS, "this limit")?;
            let request = ApiTokenRequest::SetLimits {
                name: name.to_owned(),
                limits,
            };
            self.change_api_token("setting a token's limits", request)
                .await
        })
    }

    /// Makes a provisioner the owner of a volume and its snapshots. With `None`, no token owns
    /// them.
    pub fn give_volume<'a>(&'a self, volume: &'a str, token: Option<&'a str>) -> Operation<'a> {
        Box::pin(async move {
            let status = self.api_token_status().await?;
            let name = token
                .map(|name| known_token(&status, name))
                .transpose()?
                .map(|token| token.name.clone());
            let request = ApiTokenRequest::Give {
                volume: state::volume(&status, volume)?.id,
                name,
            };
            self.change_api_token(&format!("changing the owner of volume {volume}"), request)
                .await
        })
    }

    /// Refuses a token below the role `least`. Gateways do not check tokens, so this precedes each
    /// change that only a gateway carries out.
    pub(super) async fn require_role(&self, least: ApiRole, action: &str) -> Result {
        if !self.control.has_token() {
            return Ok(());
        }
        let ApiTokenStatus { name, role, .. } = self.whoami().await?;
        if role < least {
            return Err(Refused::from(TokenDenial::Action {
                token: name.to_string(),
                role,
                action: action.to_string(),
            })
            .into());
        }
        Ok(())
    }

    async fn api_token_status(&self) -> Result<ClusterStatus> {
        self.require_role(ApiRole::Admin, "manage API tokens")
            .await?;
        let status = self.status().await?;
        require_level(&status.view, FeatureLevel::API_TOKENS, "an API token")?;
        Ok(status)
    }

    async fn change_api_token(&self, attempt: &str, request: ApiTokenRequest) -> Result {
        self.control
            .change_api_token(&request)
            .await
            .map(drop)
            .map_err(|error| Error::control(attempt, &error))
    }
}

fn known_token<'a>(status: &'a ClusterStatus, name: &str) -> Result<&'a ApiToken> {
    status
        .view
        .security
        .api_tokens
        .iter()
        .find(|token| token.name == name)
        .ok_or_else(|| {
            let error = ErrorKind::NotFound.error(format!("there is no API token {name:.64}"));
            error.step(NextStep::list(Objects::ApiTokens))
        })
}
