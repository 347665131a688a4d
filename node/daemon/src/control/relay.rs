//! Relays requests to the leader for clients that can reach this member but not the leader. Lease
//! renewals and in-sync set changes therefore survive a partial network partition.

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use proto_grpc::pb::RELAY_HEADER;
use proto_tls::tls::{Dial, Expect, Tls};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::NamedService;
use tonic::transport::Channel;

use crate::events::audit::Call;

/// Timeout for connecting to the leader. It is shorter than a client's timeout for one attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Keep-alive interval and timeout. A connection that is silent for both is re-established.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// The route to the current leader.
#[derive(Clone)]
pub struct Way {
    /// Returns the leader's address, or `None` if this member leads or knows no leader.
    leader: Arc<dyn Fn() -> Option<String> + Send + Sync>,
    last: Arc<Mutex<Option<(String, Channel)>>>,
    tls: Tls,
}

impl Way {
    /// Creates a route that asks `leader` for the leader's address.
    pub fn new(leader: impl Fn() -> Option<String> + Send + Sync + 'static) -> Self {
        Self {
            leader: Arc::new(leader),
            last: Arc::default(),
            tls: Tls::default(),
        }
    }

    /// Connects to the leader with this identity. The authorisation layer names the original caller
    /// in each request.
    #[must_use]
    pub fn with_tls(self, tls: Tls) -> Self {
        Self { tls, ..self }
    }

    fn channel(&self) -> Option<Channel> {
        let addr = (self.leader)()?;
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, channel)) = last.as_ref().filter(|(to, _)| *to == addr) {
            return Some(channel.clone());
        }
        let channel = self
            .tls
            .channel(
                &addr,
                Expect::Member(None),
                &Dial::new(CONNECT_TIMEOUT, KEEP_ALIVE),
            )
            .ok()?;
        *last = Some((addr, channel.clone()));
        Some(channel)
    }
}

/// A service that relays requests with the relay header. It handles all other requests locally, and
/// also relay requests while this member leads or knows no leader.
#[derive(Clone)]
pub struct Relay<S> {
    own: S,
    way: Way,
}

impl<S> Relay<S> {
    /// Wraps the local service `own`, and relays along `way`.
    pub fn new(own: S, way: Way) -> Self {
        Self { own, way }
    }
}

impl<S: NamedService> NamedService for Relay<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for Relay<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.own.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        // Remove the header, so that a request is relayed at most once and cannot loop.
        let asked = request.headers_mut().remove(RELAY_HEADER).is_some();
        let Some(mut leader) = asked.then(|| self.way.channel()).flatten() else {
            return Box::pin(Call::scope(Call::of(&request), self.own.call(request)));
        };
        Box::pin(async move {
            let answer = match poll_fn(|cx| leader.poll_ready(cx)).await {
                Ok(()) => leader.call(request).await,
                Err(error) => Err(error),
            };
            // This is not a refusal: the leader may have applied the request.
            Ok(answer.unwrap_or_else(|error| {
                Status::unavailable(format!("the leader: {error}")).into_http()
            }))
        })
    }
}
