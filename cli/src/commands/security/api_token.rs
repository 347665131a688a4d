//! `cluster create-api-token`, `list-api-tokens`, `set-api-token`, `revoke-api-token` and `give-volume`.

use std::path::Path;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args};
use client::admin::NewApiToken;
use proto::cluster::{ApiRole, ApiTokenStatus, MAX_API_TOKEN_TTL_MS};
use serde_json::json;

use super::token::parse_lifetime;
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::{render, size};

/// `cluster create-api-token`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The token's name, which the list of events shows
    #[arg(value_parser = parse_name)]
    name: String,
    /// A viewer only reads, a provisioner manages its own volumes, and an admin may do everything
    #[arg(long, value_parser = PossibleValuesParser::new(ApiRole::WORDS).try_map(|word| word.parse::<ApiRole>()))]
    role: ApiRole,
    /// Limit the total size of a provisioner's volumes
    #[arg(long, value_parser = size::parse, value_name = "SIZE")]
    quota: Option<u64>,
    /// How long it is valid, such as 12h or 90d; without this, it never expires
    #[arg(long, value_parser = parse_ttl, value_name = "DURATION")]
    ttl: Option<Duration>,
    /// Replace the token of this name and keep its volumes; the old secret stops working
    #[arg(long)]
    replace: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster list-api-tokens`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster set-api-token`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("limit").required(true))]
pub struct SetArgs {
    /// The token's name
    name: String,
    /// Limit the total size of its volumes
    #[arg(long, group = "limit", value_parser = size::parse, value_name = "SIZE")]
    quota: Option<u64>,
    /// Remove the quota
    #[arg(long, group = "limit")]
    no_quota: bool,
}

/// `cluster revoke-api-token`.
#[derive(Debug, Args)]
pub struct RevokeArgs {
    /// The token's name
    name: String,
}

/// `cluster give-volume`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("owner").required(true))]
pub struct GiveArgs {
    /// The volume's name
    volume: String,
    /// The provisioner token that is to own it
    #[arg(long, group = "owner", value_name = "TOKEN")]
    to: Option<String>,
    /// Take it from the token that owns it
    #[arg(long, group = "owner")]
    no_owner: bool,
}

fn parse_name(text: &str) -> Result<String, String> {
    proto::convert::check_name("name", text).map(|()| text.to_owned()).map_err(|bad| bad.why.to_string())
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    parse_lifetime(text, Duration::from_millis(MAX_API_TOKEN_TTL_MS))
}

pub async fn create(config: Option<&Path>, args: CreateArgs) -> Outcome {
    let CreateArgs { name, role, quota, ttl, replace, json } = args;
    if quota.is_some() && role != ApiRole::Provisioner {
        return Err(Failure::usage("--quota is for --role provisioner"));
    }
    let admin = Cluster::find(config)?.admin();
    let secret =
        admin.create_api_token(NewApiToken { name: name.clone(), role, quota_bytes: quota, ttl, replace }).await?;
    if json {
        // Nothing that can fail comes between the creation and the only copy of the secret.
        let ttl_seconds = ttl.map(|ttl| ttl.as_secs());
        render::json(
            &json!({"name": name, "role": role, "quota_bytes": quota, "ttl_seconds": ttl_seconds, "token": secret}),
        );
    } else {
        render::line(&secret);
        render::aside(format!("this is the secret of the {role} token {name}; store it now, it cannot be shown again"));
    }
    Ok(())
}

pub async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let (tokens, stale) = Cluster::find(config)?.admin().list_api_tokens().await?;
    if args.json {
        render::json(&json!({"stale": stale, "tokens": tokens}));
        return Ok(());
    }
    render::warn_stale(stale);
    let rows = tokens.iter().map(|token| row(token, proto::tls::unix_ms()));
    render::line(render::table(["NAME", "ROLE", "VOLUMES", "USED", "QUOTA", "EXPIRES", "STATE"], rows));
    Ok(())
}

fn row(token: &ApiTokenStatus, now_unix_ms: u64) -> [String; 7] {
    let expires = match token.expires_unix_ms {
        None => "never".to_owned(),
        Some(expires) if expires > now_unix_ms => format!("in {}", render::ago(expires, now_unix_ms)),
        Some(expires) => format!("{} ago", render::ago(now_unix_ms, expires)),
    };
    let [volumes, used, quota] = if token.role == ApiRole::Provisioner {
        let quota = token.quota_bytes.map_or_else(|| "none".to_owned(), size::show);
        [token.volumes.len().to_string(), size::show(token.used_bytes), quota]
    } else {
        ["-"; 3].map(String::from)
    };
    [token.name.clone(), token.role.to_string(), volumes, used, quota, expires, token.state.to_string()]
}

pub async fn set(config: Option<&Path>, SetArgs { name, quota, .. }: SetArgs) -> Outcome {
    Cluster::find(config)?.admin().set_api_token_quota(&name, quota).await?;
    render::result(&json!({"name": name, "quota_bytes": quota}));
    let quota = quota.map_or_else(|| "no quota".to_owned(), |quota| format!("a quota of {}", size::show(quota)));
    render::line(format!("API token {name} has {quota}"));
    Ok(())
}

pub async fn revoke(config: Option<&Path>, RevokeArgs { name }: RevokeArgs) -> Outcome {
    Cluster::find(config)?.admin().revoke_api_token(&name).await?;
    render::result(&json!({"revoked": name}));
    render::line(format!("API token {name} was revoked"));
    Ok(())
}

pub async fn give(config: Option<&Path>, GiveArgs { volume, to, .. }: GiveArgs) -> Outcome {
    Cluster::find(config)?.admin().give_volume(&volume, to.as_deref()).await?;
    render::result(&json!({"volume": volume, "owner_token": to}));
    let owner = to.map_or_else(|| "no API token".to_owned(), |name| format!("API token {name}"));
    render::line(format!("volume {volume} belongs to {owner}"));
    Ok(())
}
