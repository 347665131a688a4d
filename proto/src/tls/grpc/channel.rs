//! gRPC channels that follow the process's TLS mode each time they connect.

use std::error::Error;
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tonic::codegen::BoxFuture;
use tonic::transport::{self, Channel, Endpoint, Uri};
use tower::{Service, ServiceExt};

use crate::tls::{Expect, Stream, Tls};

/// Timeout of the handshake, which takes one round trip.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

type BoxError = Box<dyn Error + Send + Sync>;

/// A channel's timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Dial {
    /// For establishing the TCP connection.
    pub connect: Duration,
    /// For name resolution, the TCP connection and the handshake together.
    pub overall: Duration,
    /// Interval and timeout of HTTP/2 pings, which are sent only while requests are in flight.
    pub ping: Option<Duration>,
    /// TCP user timeout and keepalive time, after which the kernel drops a dead connection.
    pub unheard: Option<Duration>,
}

impl Dial {
    /// Timeouts for ordinary requests.
    pub const fn new(connect: Duration, ping: Duration) -> Self {
        Self { connect, overall: connect.saturating_add(HANDSHAKE_TIMEOUT), ping: Some(ping), unheard: None }
    }

    fn endpoint(&self, addr: &str) -> Result<Endpoint, transport::Error> {
        // The scheme only keeps tonic's own TLS out of the way.
        let endpoint = Endpoint::from_shared(format!("http://{addr}"))?.connect_timeout(self.overall);
        Ok(match self.ping {
            Some(ping) => endpoint.http2_keep_alive_interval(ping).keep_alive_timeout(ping),
            None => endpoint,
        })
    }
}

impl Tls {
    /// A channel to `host:port` that connects when it is first used, and again after a failure.
    ///
    /// # Errors
    /// If the address is invalid.
    pub fn channel(&self, addr: &str, expected: Expect, dial: &Dial) -> Result<Channel, transport::Error> {
        Ok(dial.endpoint(addr)?.connect_with_connector_lazy(self.connector(expected, dial)))
    }

    /// Like [`Self::channel`], but connects at once.
    ///
    /// # Errors
    /// If the connection or the handshake fails.
    pub async fn connect_channel(
        &self,
        addr: &str,
        expected: Expect,
        dial: &Dial,
    ) -> Result<Channel, transport::Error> {
        dial.endpoint(addr)?.connect_with_connector(self.connector(expected, dial)).await
    }

    fn connector(
        &self,
        expected: Expect,
        dial: &Dial,
    ) -> impl Service<Uri, Response = TokioIo<Stream>, Error = BoxError, Future = BoxFuture<TokioIo<Stream>, BoxError>> + use<>
    {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(dial.connect));
        tcp.set_tcp_user_timeout(dial.unheard);
        tcp.set_keepalive(dial.unheard);
        tcp.set_keepalive_interval(dial.unheard);
        let tls = self.clone();
        tower::service_fn(move |uri: Uri| -> BoxFuture<TokioIo<Stream>, BoxError> {
            let (tcp, tls, expected) = (tcp.clone(), tls.clone(), expected.clone());
            Box::pin(async move {
                let tcp = tcp.oneshot(uri).await?.into_inner();
                let (stream, _) = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.connect(tcp, &expected)).await??;
                Ok(TokioIo::new(stream))
            })
        })
    }
}
