//! Authorises each gRPC call by the [`policy`], before its message is read.
//!
//! A member that relays a call names the original caller in a header. The leader accepts that
//! header only from a member, and authorises the named caller again.

use std::error::Error;
use std::task::{Context, Poll};

use proto_cluster::check::BadMessage;
use proto_cluster::cluster::{NotReady, SecurityRefusal};
use proto_messages::pb::RELAY_HEADER;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::incoming::Direct;
use crate::status::to_status;
use crate::tls::policy::{self, Callers};
use crate::tls::{CredentialError, Denied, Identity, Peer, Tls, TlsError};

/// The URI of the original caller's identity, or `plaintext`.
const CALLER_HEADER: &str = "md99-caller";
const PLAINTEXT: &str = "plaintext";
/// Marks the answer to a removed identity.
const REMOVED_HEADER: &str = "md99-removed";

/// The original caller of a request that the guard has authorised. A server without a guard has
/// only plaintext callers.
pub fn caller<T>(request: &tonic::Request<T>) -> Peer {
    request
        .extensions()
        .get::<Peer>()
        .cloned()
        .unwrap_or(Peer::Plaintext)
}

impl From<Denied> for Status {
    fn from(denied: Denied) -> Self {
        // The connection is being closed, and the caller's next one may have a new certificate.
        if matches!(denied, Denied::OldAuthority(_)) {
            return to_status(NotReady::OldAuthority {
                denial: denied.to_string(),
            });
        }
        let code = if matches!(denied, Denied::Forbidden { .. }) {
            Code::PermissionDenied
        } else {
            Code::Unauthenticated
        };
        // With these details, clients that predate TLS show the reason and stop retrying.
        let refusal = to_status(SecurityRefusal::Denied {
            denial: denied.to_string(),
        });
        let mut status =
            Self::with_details(code, denied.to_string(), refusal.details().to_vec().into());
        if matches!(denied, Denied::Removed(_)) {
            status
                .metadata_mut()
                .insert(REMOVED_HEADER, MetadataValue::from_static("1"));
        }
        status
    }
}

impl From<CredentialError> for Status {
    fn from(error: CredentialError) -> Self {
        to_status(BadMessage::new("credentials", error))
    }
}

/// Whether the server refused the call because the caller was removed from the cluster.
pub fn is_removal(status: &Status) -> bool {
    status.metadata().contains_key(REMOVED_HEADER)
}

/// The innermost cause of an error. tonic's own message is only "transport error".
pub fn describe(error: &(dyn Error + 'static)) -> String {
    let innermost = std::iter::successors(Some(error), |&cause| cause.source())
        .last()
        .unwrap_or(error);
    innermost.downcast_ref::<Status>().map_or_else(
        || innermost.to_string(),
        |status| status.message().to_owned(),
    )
}

/// The reason, if `status` means that either side refused the other's identity. The call was not
/// executed then.
pub fn denial(status: &Status) -> Option<String> {
    if matches!(
        status.code(),
        Code::PermissionDenied | Code::Unauthenticated
    ) {
        return Some(status.message().to_owned());
    }
    let error = TlsError::behind(status)?;
    (!matches!(error, TlsError::Io(_))).then(|| error.to_string())
}

/// The layer that every gRPC server on [`Tls::incoming`] must have.
#[derive(Clone)]
pub struct GuardLayer(Tls);

impl Tls {
    /// The layer that authorises calls.
    pub fn guard(&self) -> GuardLayer {
        GuardLayer(self.clone())
    }

    /// Returns the original caller, and leaves the headers ready for the relay.
    fn authorise(&self, request: &mut http::Request<Body>) -> Result<Peer, Denied> {
        let direct = request
            .extensions()
            .get::<Direct>()
            .map_or(Peer::Anonymous, |direct| direct.0.clone());
        let callers = policy::callers(request.uri().path());
        match (self.admit(&direct), callers) {
            (Err(Denied::Anonymous), Callers::Joiners)
            | (Err(Denied::Expired { .. }), Callers::Renewers) => {}
            (admitted, _) => admitted?,
        }
        let caller = match request
            .headers_mut()
            .remove(CALLER_HEADER)
            .filter(|_| direct != Peer::Plaintext)
        {
            Some(named) if Callers::Members.include(&direct) && callers.may_be_relayed() => {
                let caller = match named.to_str().unwrap_or_default() {
                    PLAINTEXT => Peer::Plaintext,
                    // The relay has checked the expiry.
                    uri => Identity::from_uri(uri, u64::MAX).map_or(Peer::Anonymous, Peer::Known),
                };
                self.admit(&caller)?;
                caller
            }
            Some(_) => {
                return Err(Denied::forbidden(
                    &direct,
                    "make this call on behalf of another identity",
                ));
            }
            None => direct,
        };
        if callers != Callers::Joiners && !callers.include(&caller) {
            let method: String = request
                .uri()
                .path()
                .rsplit('/')
                .next()
                .unwrap_or_default()
                .chars()
                .take(64)
                .collect();
            let hint = if callers == Callers::Admins {
                ", which needs an admin identity"
            } else {
                ""
            };
            return Err(Denied::forbidden(&caller, format!("call {method}{hint}")));
        }
        let headers = request.headers_mut();
        if !callers.may_be_relayed() {
            headers.remove(RELAY_HEADER);
        } else if headers.contains_key(RELAY_HEADER) {
            let named = if let Peer::Known(identity) = &caller {
                identity.uri()
            } else {
                PLAINTEXT.to_owned()
            };
            headers.insert(
                CALLER_HEADER,
                named.try_into().expect("an identity's URI is ASCII"),
            );
        }
        Ok(caller)
    }
}

impl<S> tower::Layer<S> for GuardLayer {
    type Service = Guard<S>;

    fn layer(&self, inner: S) -> Guard<S> {
        Guard {
            tls: self.0.clone(),
            inner,
        }
    }
}

/// The service that [`GuardLayer`] makes.
#[derive(Clone)]
pub struct Guard<S> {
    tls: Tls,
    inner: S,
}

impl<S, B> Service<http::Request<Body>> for Guard<S>
where
    S: Service<http::Request<Body>, Response = http::Response<B>>,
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
        match self.tls.authorise(&mut request) {
            Ok(caller) => {
                request.extensions_mut().insert(caller);
                Box::pin(self.inner.call(request))
            }
            Err(denied) => {
                tracing::warn!(why = %denied, "call refused");
                Box::pin(async move { Ok(Status::from(denied).into_http()) })
            }
        }
    }
}
