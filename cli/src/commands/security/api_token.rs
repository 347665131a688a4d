//! `cluster create-api-token`, `list-api-tokens`, `set-api-token`, `revoke-api-token` and
//! `give-volume`.

use std::path::Path;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args};
use client_admin::admin::{self, Admin, ApiTokenList, Differences, NewApiToken};
use futures::FutureExt;
use proto_cluster::cluster::{
    ApiRole, ApiTokenState, ApiTokenStatus, LimitChange, MAX_API_TOKEN_TTL_MS, Tenancy,
};
use serde_json::json;

use super::token::parse_lifetime;
use crate::commands::repeat::{self, IfExists, or_none};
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
    #[arg(long, value_parser = parse_bytes, value_name = "SIZE")]
    quota: Option<u64>,
    /// With --replace, drop the old token's quota
    #[arg(long, requires = "replace", conflicts_with = "quota")]
    no_quota: bool,
    #[command(flatten)]
    limits: LimitArgs,
    /// How long it is valid, such as 12h or 90d; without this, a new token never expires
    #[arg(long, value_parser = parse_ttl, value_name = "DURATION")]
    ttl: Option<Duration>,
    /// With --replace, drop the old token's lifetime
    #[arg(long, requires = "replace", conflicts_with = "ttl")]
    no_expiry: bool,
    /// Replace the token of this name and keep its volumes, limits and lifetime; the old secret
    /// stops working
    #[arg(long)]
    replace: bool,
    /// Succeed if a valid token already exists with the same parameters; its secret is not shown
    /// again
    #[arg(long, conflicts_with = "replace")]
    if_not_exists: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A limit's new value. `None` is its default.
#[derive(Clone, Copy, Debug)]
struct Limit(Option<u64>);

#[derive(Debug, Args)]
struct LimitArgs {
    /// Limit the space of its replicas and snapshots; `default` is 16 times --quota, or more above
    /// 3 replicas
    #[arg(long, value_parser = parse_quota, value_name = "SIZE")]
    pool_quota: Option<Limit>,
    /// Limit the space of its scheduled backups; `default` is 64 times --quota
    #[arg(long, value_parser = parse_quota, value_name = "SIZE")]
    backup_quota: Option<Limit>,
    /// Its longest snapshot lock, such as 30d; 0 forbids locks, and `unlimited` is the default
    #[arg(long, value_parser = parse_max_lock, value_name = "DURATION")]
    max_lock: Option<Limit>,
}

impl LimitArgs {
    fn changes(&self) -> Vec<LimitChange> {
        let changes = [
            self.pool_quota.map(|limit| LimitChange::PoolQuota(limit.0)),
            self.backup_quota
                .map(|limit| LimitChange::BackupQuota(limit.0)),
            self.max_lock.map(|limit| LimitChange::MaxLock(limit.0)),
        ];
        changes.into_iter().flatten().collect()
    }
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
#[command(group = ArgGroup::new("limit").required(true).multiple(true).args(["quota", "no_quota", "pool_quota", "backup_quota", "max_lock", "reset_backup_use"]))]
pub struct SetArgs {
    /// The token's name
    name: String,
    /// Limit the total size of its volumes
    #[arg(long, value_parser = parse_bytes, value_name = "SIZE")]
    quota: Option<u64>,
    /// Remove the quota
    #[arg(long, conflicts_with = "quota")]
    no_quota: bool,
    #[command(flatten)]
    limits: LimitArgs,
    /// Clear the charge for its backups so far, such as after deleting them
    #[arg(long)]
    reset_backup_use: bool,
}

/// `cluster revoke-api-token`.
#[derive(Debug, Args)]
pub struct RevokeArgs {
    /// The token's name
    name: String,
    #[command(flatten)]
    if_exists: IfExists,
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
    proto_cluster::check::check_name("name", text)
        .map(|()| text.to_owned())
        .map_err(|bad| bad.why.to_string())
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    parse_lifetime(text, Duration::from_millis(MAX_API_TOKEN_TTL_MS))
}

/// A quota of 0 allows no growth, as in the REST API.
fn parse_bytes(text: &str) -> Result<u64, String> {
    if text == "0" {
        Ok(0)
    } else {
        size::parse(text).map_err(|bad| bad.to_string())
    }
}

fn parse_quota(text: &str) -> Result<Limit, String> {
    match text {
        "default" => Ok(Limit(None)),
        _ => parse_bytes(text).map(|bytes| Limit(Some(bytes))),
    }
}

fn parse_max_lock(text: &str) -> Result<Limit, String> {
    match text {
        "unlimited" => Ok(Limit(None)),
        "0" => Ok(Limit(Some(0))),
        _ => match parse_ttl(text) {
            Ok(longest) => Ok(Limit(Some(longest.as_secs() * 1_000))),
            Err(why) => Err(format!("{why}; or 0, or unlimited")),
        },
    }
}

pub async fn create(config: Option<&Path>, args: CreateArgs) -> Outcome {
    let limits = args.limits.changes();
    if args.quota.is_some() && args.role != ApiRole::Provisioner {
        return Err(Failure::usage("--quota is for --role provisioner"));
    }
    if !limits.is_empty() && args.role != ApiRole::Provisioner {
        return Err(Failure::usage(
            "--pool-quota, --backup-quota and --max-lock are for --role provisioner",
        ));
    }
    let admin = Cluster::find(config)?.admin();
    let find_existing = || existing(&admin, &args).boxed();
    let create = issue(&admin, &args, limits);
    if let Some(()) = repeat::create(args.if_not_exists, find_existing, create).await? {
        repeat::note_existing(&format!("API token {}", args.name));
        render::aside("its secret cannot be shown again; --replace gives it a new one");
        render::result(&json!({
            "name": args.name, "role": args.role, "quota_bytes": args.quota,
            "ttl_seconds": args.ttl.map(|ttl| ttl.as_secs()), "token": null, "created": false,
        }));
    }
    Ok(())
}

/// Returns `None` if the name is free.
async fn existing(admin: &Admin, args: &CreateArgs) -> admin::Result<Option<()>> {
    let status = admin.status().await?;
    let mut tokens = status.view.security.api_tokens.iter();
    let Some(token) = tokens.find(|it| it.name == args.name) else {
        return Ok(None);
    };
    let mut limits = Tenancy::default();
    for change in args.limits.changes() {
        limits.apply(change);
    }
    let mut all = Differences::default();
    all.compare(
        "the state",
        token.state(status.now_unix_ms),
        ApiTokenState::Valid,
    );
    all.compare("the role", token.role, args.role);
    let found = &token.tenancy;
    for (flag, found, wanted) in [
        ("--quota", token.quota_bytes, args.quota),
        (
            "--pool-quota",
            found.pool_quota_bytes,
            limits.pool_quota_bytes,
        ),
        (
            "--backup-quota",
            found.backup_quota_bytes,
            limits.backup_quota_bytes,
        ),
    ] {
        let bytes = |quota| or_none(quota, size::show_exactly);
        all.compare(flag, bytes(found), bytes(wanted));
    }
    let ttl_ms = token
        .expires_unix_ms
        .map(|expires| expires.saturating_sub(token.created_unix_ms));
    for (flag, found_ms, wanted_ms) in [
        ("--ttl", ttl_ms, args.ttl.map(|ttl| ttl.as_secs() * 1_000)),
        ("--max-lock", found.max_lock_ms, limits.max_lock_ms),
    ] {
        let seconds = |ms| or_none(ms, |ms: u64| format!("{}s", ms / 1_000));
        all.compare(flag, seconds(found_ms), seconds(wanted_ms));
    }
    all.refuse(&format!("API token {}", args.name))?;
    Ok(Some(()))
}

async fn issue(admin: &Admin, args: &CreateArgs, limits: Vec<LimitChange>) -> Outcome {
    let CreateArgs {
        ref name,
        role,
        quota,
        no_quota,
        ttl,
        no_expiry,
        replace,
        json,
        ..
    } = *args;
    let mut spec = admin
        .plan_api_token(NewApiToken {
            name: name.clone(),
            role,
            quota_bytes: quota,
            ttl,
            replace,
        })
        .await?;
    let quota_bytes = if no_quota { None } else { spec.quota_bytes };
    let ttl_ms = if no_expiry { None } else { spec.ttl_ms };
    spec.quota_bytes = quota_bytes;
    spec.ttl_ms = ttl_ms;
    let secret = admin.issue_api_token(spec, limits).await?;
    // Nothing that can fail comes between the creation and the only copy of the secret.
    if json {
        let ttl_seconds = ttl_ms.map(|ttl_ms| ttl_ms / 1_000);
        render::json(
            &json!({"name": name, "role": role, "quota_bytes": quota_bytes, "ttl_seconds": ttl_seconds, "token": secret, "created": true}),
        );
        return Ok(());
    }
    render::line(&secret);
    render::aside(format!(
        "this is the secret of the {role} token {name}; store it now, it cannot be shown again"
    ));
    if replace {
        let expiry = ttl_ms.map_or_else(
            || "never expires".to_owned(),
            |ms| format!("expires in {}", render::ago(ms, 0)),
        );
        render::aside(format!("it has {}, and {expiry}", quota_words(quota_bytes)));
    }
    Ok(())
}

fn quota_words(quota_bytes: Option<u64>) -> String {
    quota_bytes.map_or_else(
        || "no quota".to_owned(),
        |quota| format!("a quota of {}", size::show(quota)),
    )
}

/// The use of the pool quota and of the backup quota, and the longest lock.
fn limit_words(token: &ApiTokenStatus) -> [String; 3] {
    let of = |used: u64, quota: Option<u64>| match quota {
        Some(quota) => format!("{} of {}", size::show(used), size::show(quota)),
        None => size::show(used),
    };
    let locks = match token.max_lock_ms {
        None => "unlimited".to_owned(),
        Some(0) => "forbidden".to_owned(),
        Some(ms) => format!("up to {}", render::ago(ms, 0)),
    };
    [
        of(token.pool_used_bytes, token.pool_quota_bytes),
        of(token.backup_used_bytes, token.backup_quota_bytes),
        locks,
    ]
}

pub async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let ApiTokenList { tokens, stale } = Cluster::find(config)?.admin().list_api_tokens().await?;
    if args.json {
        render::json(&json!({"stale": stale, "tokens": tokens}));
        return Ok(());
    }
    render::warn_stale(stale);
    let rows = tokens
        .iter()
        .map(|token| row(token, proto_tls::tls::unix_ms()));
    let header = [
        "NAME", "ROLE", "VOLUMES", "USED", "QUOTA", "EXPIRES", "STATE", "POOLS", "BACKUPS", "LOCKS",
    ];
    render::line(render::table(header, rows));
    Ok(())
}

fn row(token: &ApiTokenStatus, now_unix_ms: u64) -> [String; 10] {
    let expires = match token.expires_unix_ms {
        None => "never".to_owned(),
        Some(expires) if expires > now_unix_ms => {
            format!("in {}", render::ago(expires, now_unix_ms))
        }
        Some(expires) => format!("{} ago", render::ago(now_unix_ms, expires)),
    };
    let [volumes, used, quota] = if token.role == ApiRole::Provisioner {
        let quota = token
            .quota_bytes
            .map_or_else(|| "none".to_owned(), size::show);
        [
            token.volumes.len().to_string(),
            size::show(token.used_bytes),
            quota,
        ]
    } else {
        ["-"; 3].map(String::from)
    };
    let [pools, backups, locks] = if token.role == ApiRole::Provisioner {
        limit_words(token)
    } else {
        ["-"; 3].map(String::from)
    };
    let state = token.state.to_string();
    [
        token.name.clone(),
        token.role.to_string(),
        volumes,
        used,
        quota,
        expires,
        state,
        pools,
        backups,
        locks,
    ]
}

pub async fn set(config: Option<&Path>, args: SetArgs) -> Outcome {
    let SetArgs {
        name,
        quota,
        no_quota,
        limits,
        reset_backup_use,
    } = args;
    let mut limits = limits.changes();
    if reset_backup_use {
        limits.push(LimitChange::ResetBackupUse);
    }
    let admin = Cluster::find(config)?.admin();
    admin.set_api_token_limits(&name, limits).await?;
    if quota.is_some() || no_quota {
        admin.set_api_token_quota(&name, quota).await?;
    }
    let token = admin.api_token(&name).await?;
    render::result(&token);
    render::line(format!(
        "API token {name} has {}",
        quota_words(token.quota_bytes)
    ));
    if token.role == ApiRole::Provisioner {
        let [pools, backups, locks] = limit_words(&token);
        render::line(format!(
            "pools: {pools}; backups: {backups}; locks: {locks}"
        ));
    }
    Ok(())
}

pub async fn revoke(config: Option<&Path>, args: RevokeArgs) -> Outcome {
    let name = &args.name;
    let admin = Cluster::find(config)?.admin();
    let Some(()) = args.if_exists.found(admin.revoke_api_token(name).await)? else {
        return Ok(());
    };
    render::result(&json!({"revoked": name}));
    render::line(format!("API token {name} was revoked"));
    Ok(())
}

pub async fn give(config: Option<&Path>, GiveArgs { volume, to, .. }: GiveArgs) -> Outcome {
    Cluster::find(config)?
        .admin()
        .give_volume(&volume, to.as_deref())
        .await?;
    render::result(&json!({"volume": volume, "owner_token": to}));
    let owner = to.map_or_else(
        || "no API token".to_owned(),
        |name| format!("API token {name}"),
    );
    render::line(format!("volume {volume} belongs to {owner}"));
    Ok(())
}
