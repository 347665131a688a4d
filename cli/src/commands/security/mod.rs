//! The verbs that manage TLS, join tokens and admin identities.

mod admin;
mod api_token;
mod enable_tls;
mod rotation;
mod token;

use std::path::Path;

use clap::Subcommand;

pub(crate) use self::token::parse_lifetime;
use crate::failure::Outcome;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create a token with which hosts join the cluster, and print it
    CreateToken(token::CreateArgs),
    /// List join tokens, without their secrets
    ListTokens(token::ListArgs),
    /// Make a join token unusable; hosts that have joined with it stay
    RevokeToken(token::RevokeArgs),
    /// Create a token for the REST API, and print its secret once
    CreateApiToken(api_token::CreateArgs),
    /// List API tokens with their roles, quotas and use
    ListApiTokens(api_token::ListArgs),
    /// Change the quotas and the lock limit of a provisioner's API token
    SetApiToken(api_token::SetArgs),
    /// Make an API token unusable; its volumes stay
    RevokeApiToken(api_token::RevokeArgs),
    /// Make a provisioner's API token the owner of a volume
    GiveVolume(api_token::GiveArgs),
    /// Create an admin identity from the CA's key; run it as root on a storage node
    CreateAdmin(admin::CreateArgs),
    /// List the identities that may administer the cluster
    ListAdmins(admin::ListArgs),
    /// Revoke an admin identity, and close its connections
    RevokeAdmin(admin::RevokeArgs),
    /// Move a plaintext cluster to mutual TLS while it serves; this cannot be undone
    EnableTls(enable_tls::EnableArgs),
    /// Replace the cluster's CA and every identity's key while the cluster serves
    RotateCa(rotation::RotateArgs),
    /// Get new certificates for this host's identities after they missed `rotate-ca`
    RenewIdentity(rotation::RenewArgs),
}

/// Runs one of these verbs.
pub async fn run(config: Option<&Path>, verb: Verb) -> Outcome {
    match verb {
        Verb::CreateToken(args) => token::create(config, args).await,
        Verb::ListTokens(args) => token::list(config, args).await,
        Verb::RevokeToken(args) => token::revoke(config, args).await,
        Verb::CreateApiToken(args) => api_token::create(config, args).await,
        Verb::ListApiTokens(args) => api_token::list(config, args).await,
        Verb::SetApiToken(args) => api_token::set(config, args).await,
        Verb::RevokeApiToken(args) => api_token::revoke(config, args).await,
        Verb::GiveVolume(args) => api_token::give(config, args).await,
        Verb::CreateAdmin(args) => admin::create(&args),
        Verb::ListAdmins(args) => admin::list(config, args).await,
        Verb::RevokeAdmin(args) => admin::revoke(config, args).await,
        Verb::EnableTls(args) => enable_tls::run(config, args).await,
        Verb::RotateCa(args) => rotation::rotate(config, args).await,
        Verb::RenewIdentity(args) => rotation::renew(args).await,
    }
}
