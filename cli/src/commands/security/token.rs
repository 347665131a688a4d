//! `cluster create-token`, `list-tokens` and `revoke-token`.

use std::path::Path;
use std::time::Duration;

use clap::{Args, ValueEnum};
use proto_cluster::cluster::{ClusterStatus, TokenInfo, TokenRole, TokenSpec};
use proto_tls::tls::{BadToken, Token};
use serde_json::{Value, json};

use crate::commands::repeat::{self, IfExists};
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::render;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum RoleName {
    /// A storage node
    Node,
    /// A gateway and its witnesses
    #[value(alias = "gateway")]
    Client,
}

/// `cluster create-token`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// What a host may join as
    #[arg(long, value_enum, default_value = "node")]
    role: RoleName,
    /// How many hosts may join with it
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=i64::from(TokenSpec::MAX_USES)))]
    uses: u32,
    /// How long it is valid, such as 90s, 30m, 12h or 7d
    #[arg(long, alias = "expires", default_value = "1h", value_parser = parse_ttl, value_name = "DURATION")]
    ttl: Duration,
    /// Also give each host an admin identity
    #[arg(long)]
    admin: bool,
    /// Do not let a client run witnesses; use it for hosts that are not fully trusted
    #[arg(long)]
    no_vote: bool,
    /// Create none if a valid token has these terms and all these uses left; its secret is not
    /// shown again
    #[arg(long)]
    if_not_exists: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster list-tokens`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Also list tokens that are expired, used up or revoked
    #[arg(long)]
    all: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster revoke-token`.
#[derive(Debug, Args)]
pub struct RevokeArgs {
    /// The token's id from `list-tokens`, or the token itself
    id: String,
    #[command(flatten)]
    if_exists: IfExists,
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    parse_lifetime(text, TokenSpec::MAX_TTL)
}

pub(crate) fn parse_lifetime(text: &str, longest: Duration) -> Result<Duration, String> {
    let (number, unit) = text.split_at(
        text.find(|c: char| !c.is_ascii_digit())
            .unwrap_or(text.len()),
    );
    let unit_s = match unit.trim() {
        "" | "s" => Some(1),
        "m" | "min" => Some(60),
        "h" => Some(3600),
        "d" => Some(86_400),
        _ => None,
    };
    let seconds = number
        .parse::<u64>()
        .ok()
        .zip(unit_s)
        .and_then(|(number, unit_s)| number.checked_mul(unit_s));
    let ttl = seconds
        .map(Duration::from_secs)
        .filter(|ttl| !ttl.is_zero() && *ttl <= longest);
    ttl.ok_or_else(|| {
        format!(
            "give a whole number with s, m, h or d, from 1s to {}d",
            longest.as_secs() / 86_400
        )
    })
}

pub async fn create(config: Option<&Path>, args: CreateArgs) -> Outcome {
    let (role, option) = match args.role {
        RoleName::Node if args.no_vote => {
            return Err(Failure::usage("--no-vote is for --role client"));
        }
        RoleName::Node => (TokenRole::Node, "--pool POOL"),
        RoleName::Client => (TokenRole::Client, "--gateway"),
    };
    let admin = Cluster::find(config)?.admin();
    let spec = TokenSpec {
        role,
        uses: args.uses,
        admin: args.admin,
        vote: !args.no_vote,
        ttl: args.ttl,
    };
    if args.if_not_exists
        && let Some(found) = existing(&admin.status().await?, &spec)
    {
        repeat::note_existing(&format!("token {}", found.id));
        let mut shown = json!(found);
        shown["token"] = Value::Null;
        shown["created"] = false.into();
        render::result(&shown);
        return Ok(());
    }
    let token = admin.create_token(spec).await?;
    if args.json {
        let status = admin.status().await?;
        let mut shown = json!(
            status
                .view
                .security
                .tokens
                .iter()
                .find(|known| known.id == token.id())
        );
        shown["token"] = token.to_string().into();
        shown["created"] = true.into();
        render::json(&shown);
    } else {
        render::line(&token);
        let id = token.id();
        let uses = args.uses;
        let ttl = render::span(args.ttl);
        let hosts = if uses == 1 { "host" } else { "hosts" };
        render::aside(format!(
            "token {id} admits {uses} {hosts} within {ttl}; on the new host, run `cluster join TOKEN {option}`"
        ));
    }
    Ok(())
}

/// A join token has no name, so only its terms identify it.
fn existing<'a>(status: &'a ClusterStatus, spec: &TokenSpec) -> Option<&'a TokenInfo> {
    status.view.security.tokens.iter().find(|token| {
        let lifetime =
            |created| Duration::from_millis(token.expires_unix_ms.saturating_sub(created));
        token.obstacle(status.now_unix_ms).is_none()
            && (token.role, token.admin, token.vote) == (spec.role, spec.admin, spec.vote)
            && token.uses_left == spec.uses
            && token
                .created_unix_ms
                .map(lifetime)
                .is_none_or(|ttl| ttl == spec.ttl)
    })
}

pub async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let status = Cluster::find(config)?.admin().status_or_stale().await?;
    let now = status.now_unix_ms;
    let mut tokens = status.view.security.tokens;
    tokens.retain(|token| args.all || token.obstacle(now).is_none());
    tokens.sort_by_key(|token| token.expires_unix_ms);
    let state = |token: &TokenInfo| token.obstacle(now).unwrap_or("valid");
    if args.json {
        let with_state = |token: &TokenInfo| {
            let mut shown = json!(token);
            shown["state"] = state(token).into();
            shown
        };
        render::json(
            &json!({"stale": status.stale, "tokens": tokens.iter().map(with_state).collect::<Vec<_>>()}),
        );
        return Ok(());
    }
    render::warn_stale(status.stale);
    let rows = tokens.iter().map(|token| {
        let expires = if token.expires_unix_ms > now {
            format!("in {}", render::ago(token.expires_unix_ms, now))
        } else {
            format!("{} ago", render::ago(now, token.expires_unix_ms))
        };
        let role = format!(
            "{}{}",
            token.role,
            if token.vote { "" } else { " (no vote)" }
        );
        let admin = if token.admin { "yes" } else { "no" };
        [
            token.id.clone(),
            role,
            admin.into(),
            token.uses_left.to_string(),
            expires,
            state(token).into(),
        ]
    });
    render::line(render::table(
        ["ID", "ROLE", "ADMIN", "USES LEFT", "EXPIRES", "STATE"],
        rows,
    ));
    Ok(())
}

pub async fn revoke(config: Option<&Path>, args: RevokeArgs) -> Outcome {
    let id = match args.id.parse::<Token>() {
        Ok(token) => token.id(),
        Err(BadToken::Prefix) => args.id,
        Err(bad) => return Err(Failure::usage(bad.to_string())),
    };
    let admin = Cluster::find(config)?.admin();
    let Some(()) = args.if_exists.found(admin.revoke_token(&id).await)? else {
        return Ok(());
    };
    render::result(&json!({"revoked": id}));
    render::line(format!("token {id} was revoked"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetime_needs_a_whole_number_within_its_range() {
        for (text, seconds) in [("90", 90), ("30m", 1800), ("365d", 31_536_000)] {
            assert_eq!(parse_ttl(text), Ok(Duration::from_secs(seconds)));
        }
        for text in [
            "",
            "0s",
            "366d",
            "1.5h",
            "h",
            "-1h",
            "1é",
            "99999999999999999999d",
        ] {
            assert!(parse_ttl(text).is_err(), "{text}");
        }
    }
}
