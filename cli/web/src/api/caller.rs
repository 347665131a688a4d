//! Authenticates each request, and limits its size and its duration.
//!
//! The members enforce a token's role. The checks here only refuse earlier, and guard the figures
//! that the server has gathered under its own identity.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::body::Body;
use axum::extract::{ConnectInfo, FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::middleware::Next;
use axum::response::Response;
use client_admin::admin::{Admin, ErrorKind};
use proto_cluster::cluster::{ApiRole, ApiTokenStatus, NextStep, RefusalCode};

use super::logins::{Hash, MAX_FAILURES};
use super::{Answer, Api, Code, Problem};
use crate::dashboard::Peer;

/// A larger body is refused.
const MAX_BODY_BYTES: usize = 64 << 10;
/// Most requests that change something at the same time. Further ones are refused.
pub(super) const MAX_CHANGES: usize = 64;
/// The client then gets an error, and a change continues.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a request for the live figures waits for a quorum to confirm a token that was accepted
/// before.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(700);

/// The holder of a valid token. Only a provisioner or an admin gets this far with a change.
#[derive(Clone)]
pub(super) struct Caller {
    /// The cluster's operations, on behalf of the token.
    pub admin: Admin,
    pub token: ApiTokenStatus,
}

/// A caller of a route about the whole cluster: an admin, or for a read also a viewer.
pub(super) struct ClusterCaller(pub Admin);

impl Caller {
    pub fn denied(&self, action: &str) -> Problem {
        Problem::new(
            Code::Denied,
            format!(
                "the role of token {} does not allow it to {action}",
                self.token.name
            ),
        )
        .because(RefusalCode::TokenDenied)
        .step(NextStep::UseOtherToken)
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Answer<Self> {
        parts
            .extensions
            .remove()
            .ok_or_else(|| unauthenticated("the request has no bearer token"))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for ClusterCaller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Answer<Self> {
        let caller = Caller::from_request_parts(parts, state).await?;
        if caller.token.role == ApiRole::Provisioner {
            return Err(caller.denied("see or change more than its own volumes"));
        }
        Ok(Self(caller.admin))
    }
}

/// Runs before every handler.
pub(super) async fn admit(
    State(api): State<Arc<Api>>,
    ConnectInfo(peer): ConnectInfo<Peer>,
    request: Request,
    next: Next,
) -> Answer<Response> {
    let (mut parts, body) = request.into_parts();
    let body = axum::body::to_bytes(body, MAX_BODY_BYTES)
        .await
        .map_err(|_| {
            Problem::new(
                Code::TooLarge,
                format!("the body is incomplete, or has more than {MAX_BODY_BYTES} bytes"),
            )
            .next("send a smaller body")
        })?;
    peer.await_response();
    let caller = authenticate(&api, &peer, &parts).await?;
    let is_change = !parts.method.is_safe();
    if is_change && caller.token.role == ApiRole::Viewer {
        return Err(caller.denied("change anything"));
    }
    let token = caller.token.name.clone();
    let role = caller.token.role;
    parts.extensions.insert(caller);
    let handler = next.run(Request::from_parts(parts, Body::from(body)));
    let response = async {
        if !is_change {
            return Ok(handler.await);
        }
        let slot = api.changes.take(&token, role);
        let slot = slot.ok_or_else(|| Problem::busy("too many changes are in progress", 1))?;
        // A client that disconnects must not stop an operation between two of its steps.
        let task = tokio::spawn(async move { (handler.await, slot).0 });
        task.await
            .map_err(|error| Problem::new(Code::Failed, error))
    };
    tokio::time::timeout(REQUEST_TIMEOUT, response)
        .await
        .unwrap_or_else(|_| {
            Err(Problem::new(
                Code::TimedOut,
                format!(
                    "the request is not complete after {} s",
                    REQUEST_TIMEOUT.as_secs()
                ),
            ))
        })
}

async fn authenticate(api: &Api, peer: &Peer, request: &Parts) -> Answer<Caller> {
    let secret = bearer(&request.headers)
        .ok_or_else(|| unauthenticated("the request has no bearer token"))?;
    let hash: Hash = proto_tls::tls::sha256(secret.as_bytes());
    let address = peer.address.ip();
    if let Some(delay) = api.logins.delay(address, &hash, Instant::now()) {
        return Err(Problem::busy(
            format!("{address} has tried {MAX_FAILURES} wrong tokens"),
            delay.as_secs() + 1,
        ));
    }
    let admin = api.admin.with_token(secret);
    // The live figures and the diagnostics matter most when the quorum is lost, and no token can
    // be revoked then.
    let needs_no_quorum = request.uri.path().starts_with("/live")
        || ["/support-bundle", "/network-check"].contains(&request.uri.path());
    let known = if needs_no_quorum {
        api.logins.last_accepted(&hash)
    } else {
        None
    };
    let answer = match known.filter(|token| !has_expired(token)) {
        Some(known) => tokio::time::timeout(CONFIRM_TIMEOUT, admin.whoami())
            .await
            .unwrap_or(Ok(known)),
        None => admin.whoami().await,
    };
    match answer {
        Ok(token) => {
            api.logins.accept(hash, token.clone(), Instant::now());
            Ok(Caller { admin, token })
        }
        // A refusal of this server's own identity says nothing about the token.
        Err(error)
            if error.kind == ErrorKind::Denied
                && error.step != Some(NextStep::UseAdminIdentity) =>
        {
            if api.logins.refuse(address, hash, Instant::now()) {
                tracing::warn!(%address, cause = error.message, "refused an API token");
            }
            Err(unauthenticated(&error.message))
        }
        Err(error) => Err(error.into()),
    }
}

fn has_expired(token: &ApiTokenStatus) -> bool {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    token
        .expires_unix_ms
        .is_some_and(|end| Duration::from_millis(end) <= now)
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, secret) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| secret.trim())
}

fn unauthenticated(cause: &str) -> Problem {
    Problem::new(Code::Unauthenticated, cause)
        .because(RefusalCode::TokenDenied)
        .step(NextStep::UseOtherToken)
}
