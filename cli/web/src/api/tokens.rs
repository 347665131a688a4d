//! API tokens and their limits.

use axum::Json;
use proto::cluster::{ApiRole, ApiTokenStatus, LimitChange};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::routes;

use super::caller::{Caller, ClusterCaller};
use super::input::{Body, Path, Query};
use super::page::{Paging, page};
use super::values::{LockMs, QuotaBytes};
use super::{Answer, Routes};

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(whoami)).routes(routes!(list_tokens)).routes(routes!(set_token_limits))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
enum Role {
    Viewer,
    Provisioner,
    Admin,
}

/// An API token.
#[derive(Serialize, ToSchema)]
struct Token {
    name: String,
    role: Role,
    /// `valid`, `expired` or `revoked`.
    state: String,
    /// Null if the token has no quota.
    quota_bytes: Option<u64>,
    /// What counts towards the quota.
    used_bytes: u64,
    /// The limit on the space of all its replicas and snapshots, or null.
    pool_quota_bytes: Option<u64>,
    /// Includes what hosts can still write without a further snapshot.
    pool_used_bytes: u64,
    /// The limit on the space of its scheduled backups, or null.
    backup_quota_bytes: Option<u64>,
    backup_used_bytes: u64,
    /// Its longest snapshot lock. 0 forbids locks, and null allows any.
    max_lock_ms: Option<u64>,
    expires_unix_ms: Option<u64>,
}

impl From<ApiTokenStatus> for Token {
    fn from(token: ApiTokenStatus) -> Self {
        Self {
            name: token.name,
            role: match token.role {
                ApiRole::Viewer => Role::Viewer,
                ApiRole::Provisioner => Role::Provisioner,
                ApiRole::Admin => Role::Admin,
            },
            state: token.state.to_string(),
            quota_bytes: token.quota_bytes,
            used_bytes: token.used_bytes,
            pool_quota_bytes: token.pool_quota_bytes,
            pool_used_bytes: token.pool_used_bytes,
            backup_quota_bytes: token.backup_quota_bytes,
            backup_used_bytes: token.backup_used_bytes,
            max_lock_ms: token.max_lock_ms,
            expires_unix_ms: token.expires_unix_ms,
        }
    }
}

page!(TokenPage of Token);

/// All of a provisioner's limits. One that is left out returns to its default.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TokenLimits {
    /// The default is no quota.
    quota_bytes: Option<QuotaBytes>,
    /// The default is 16 times the quota, and at least 256 MiB.
    pool_quota_bytes: Option<QuotaBytes>,
    /// The default is 64 times the quota.
    backup_quota_bytes: Option<QuotaBytes>,
    /// The default allows any lock.
    max_lock_ms: Option<LockMs>,
    /// Clears the charge for its backups so far.
    reset_backup_use: Option<bool>,
}

/// Describe the caller's token
#[utoipa::path(get, path = "/whoami", tag = "cluster", responses((status = 200, description = "The token", body = Token)))]
async fn whoami(Caller { token, .. }: Caller) -> Json<Token> {
    Json(token.into())
}

/// List API tokens
#[utoipa::path(get, path = "/tokens", tag = "cluster", params(Paging),
    responses((status = 200, description = "The tokens by name", body = TokenPage)))]
async fn list_tokens(ClusterCaller(admin): ClusterCaller, Query(paging): Query<Paging>) -> Answer<Json<TokenPage>> {
    let status = admin.status().await?;
    let known = status.view.security.api_tokens.iter();
    let tokens = known.map(|token| Token::from(token.status(&status.view, status.now_unix_ms)));
    let (items, next) = paging.select(tokens, |token| token.name.clone())?;
    Ok(Json(TokenPage { items, next }))
}

/// Replace a provisioner's limits
#[utoipa::path(put, path = "/tokens/{token}/limits", tag = "cluster", params(("token" = String, Path)),
    request_body = TokenLimits, responses((status = 200, description = "The token", body = Token)))]
async fn set_token_limits(
    ClusterCaller(admin): ClusterCaller,
    Path(token): Path<String>,
    Body(body): Body<TokenLimits>,
) -> Answer<Json<Token>> {
    let TokenLimits { quota_bytes, pool_quota_bytes, backup_quota_bytes, max_lock_ms, reset_backup_use } = body;
    let mut limits = vec![
        LimitChange::PoolQuota(pool_quota_bytes.map(|bytes| bytes.0)),
        LimitChange::BackupQuota(backup_quota_bytes.map(|bytes| bytes.0)),
        LimitChange::MaxLock(max_lock_ms.map(|ms| ms.0)),
    ];
    if reset_backup_use == Some(true) {
        limits.push(LimitChange::ResetBackupUse);
    }
    admin.set_api_token_limits(&token, limits).await?;
    admin.set_api_token_quota(&token, quota_bytes.map(|bytes| bytes.0)).await?;
    Ok(Json(admin.api_token(&token).await?.into()))
}
