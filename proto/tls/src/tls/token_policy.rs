//! Which API token may call which gRPC method of a member, and the layer that enforces it.
//!
//! A token only narrows the rights of the identity that presents it. A method that is not listed
//! needs an admin token.

use std::sync::Arc;
use std::task::{Context, Poll};

use proto_cluster::cluster::{ApiRole, ApiToken, TokenDenial};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::metadata::MetadataMap;

use super::api_token::{ApiCredential, HEADER};
use crate::status::to_status;

/// Any token may call these. Each handler leaves out what the token may not see.
const READS: &[&str] = &[
    "Admin/Identify",
    "Admin/Status",
    "ApiTokens/WhoAmI",
    "Events/ListEvents",
    "Snapshots/GetCatalogue",
];

/// A provisioner may also call these. The metadata checks the owner and the quota when it applies
/// the command.
const VOLUME_CHANGES: &[&str] = &[
    "Access/AllowInitiator",
    "Access/RevokeInitiator",
    "Access/SealSecrets",
    "Admin/ChangeOptions",
    "Admin/CreateVolume",
    "Admin/DeleteVolume",
    "Admin/ExportVolume",
    "Admin/RenameVolume",
    "Admin/ResizeVolume",
    "Admin/SetVolume",
    "Backups/Change",
    "Events/NoteCommand",
    "Healing/SetRedundancy",
    "Library/ClaimVolume",
    "Library/DropClaim",
    "Snapshots/Change",
];

/// No token may call these, because a stream would outlive the token's revocation.
const STREAMS: &[&str] = &[
    "Control/Watch",
    "Raft/Messages",
    "Remote/Answer",
    "Remote/Call",
    "Remote/Listen",
];

fn allows(role: ApiRole, path: &str) -> bool {
    let method = path.strip_prefix("/md99.v1.").unwrap_or_default();
    match role {
        ApiRole::Viewer => READS.contains(&method),
        ApiRole::Provisioner => READS.contains(&method) || VOLUME_CHANGES.contains(&method),
        ApiRole::Admin => !STREAMS.contains(&method),
    }
}

/// The token of a request that [`TokenLayer`] has authorised, as it was at that moment.
pub fn token_in(extensions: &http::Extensions) -> Option<Arc<ApiToken>> {
    extensions.get().cloned()
}

type Authenticate = dyn Fn(ApiCredential) -> BoxFuture<ApiToken, Status> + Send + Sync;

/// Authorises the calls that carry a token, before their messages are read.
#[derive(Clone)]
pub struct TokenLayer(Arc<Authenticate>);

impl TokenLayer {
    pub fn new(
        authenticate: impl Fn(ApiCredential) -> BoxFuture<ApiToken, Status> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(authenticate))
    }
}

impl<S> tower::Layer<S> for TokenLayer {
    type Service = TokenGuard<S>;

    fn layer(&self, inner: S) -> TokenGuard<S> {
        TokenGuard {
            authenticate: self.0.clone(),
            inner,
        }
    }
}

/// The service that [`TokenLayer`] makes.
#[derive(Clone)]
pub struct TokenGuard<S> {
    authenticate: Arc<Authenticate>,
    inner: S,
}

impl<S, B> Service<http::Request<Body>> for TokenGuard<S>
where
    S: Service<http::Request<Body>, Response = http::Response<B>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    B: Default,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<S::Response, S::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        if !request.headers().contains_key(HEADER) {
            return Box::pin(self.inner.call(request));
        }
        let credential =
            ApiCredential::in_headers(&MetadataMap::from_headers(request.headers().clone()));
        let authenticating = (self.authenticate)(credential);
        // Only the original is known to be ready.
        let clone = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, clone);
        Box::pin(async move {
            let token = match authenticating.await {
                Ok(token) => token,
                Err(status) => return Ok(status.into_http()),
            };
            if !allows(token.role, request.uri().path()) {
                let method = request.uri().path().rsplit('/').next().unwrap_or_default();
                return Ok(to_status(TokenDenial::Method {
                    token: token.name.clone(),
                    role: token.role,
                    method: method.to_owned(),
                })
                .into_http());
            }
            request.extensions_mut().insert(Arc::new(token));
            inner.call(request).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::policy::{Callers, callers};

    /// A member ties a command to its token only for such methods.
    #[test]
    fn every_change_by_a_provisioner_needs_an_admin_identity() {
        for method in VOLUME_CHANGES {
            assert_eq!(
                callers(&format!("/md99.v1.{method}")),
                Callers::Admins,
                "{method}"
            );
        }
    }

    #[test]
    fn an_unlisted_method_needs_an_admin_token() {
        let roles = [ApiRole::Viewer, ApiRole::Provisioner, ApiRole::Admin];
        assert_eq!(
            roles.map(|role| allows(role, "/md99.v1.Later/Method")),
            [false, false, true]
        );
        assert_eq!(
            roles.map(|role| allows(role, "/md99.v1.Admin/CreateVolume")),
            [false, true, true]
        );
        assert_eq!(
            roles.map(|role| allows(role, "/md99.v1.Control/Watch")),
            [false; 3]
        );
    }
}
