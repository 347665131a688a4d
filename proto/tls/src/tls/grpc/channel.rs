//! gRPC channels that follow the process's TLS mode each time they connect.

use std::error::Error;
use std::sync::atomic::Ordering;

use hyper_util::rt::TokioIo;
use proto_frame::runtime::{redirect, socket};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::codegen::BoxFuture;
use tonic::transport::{self, Channel, Endpoint, Uri};
use tower::Service;

use super::{tcp, tunnel};
use crate::tls::dial::{HANDSHAKE_TIMEOUT, ROUND_TRIP_MS};
use crate::tls::{Dial, Expect, Stream, Tls};

type BoxError = Box<dyn Error + Send + Sync>;
type Socket = TokioIo<Box<dyn Io>>;

/// A direct connection, or one through a member.
trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

impl Dial {
    fn endpoint(&self, addr: &str) -> Result<Endpoint, transport::Error> {
        let addr = addr.split_once('@').map_or(addr, |(_, member)| member);
        // The scheme only keeps tonic's own TLS out of the way.
        let endpoint =
            Endpoint::from_shared(format!("http://{addr}"))?.connect_timeout(self.overall);
        Ok(match self.ping {
            Some(ping) => endpoint
                .http2_keep_alive_interval(ping)
                .keep_alive_timeout(ping),
            None => endpoint,
        })
    }
}

impl Tls {
    /// A channel to `host:port` that connects when it is first used, and again after a failure. A
    /// remote gateway's address, `GATEWAY@host:port`, leads through the member at `host:port`.
    ///
    /// # Errors
    /// If the address is invalid.
    pub fn channel(
        &self,
        addr: &str,
        expected: Expect,
        dial: &Dial,
    ) -> Result<Channel, transport::Error> {
        Ok(dial
            .endpoint(addr)?
            .connect_with_connector_lazy(self.connector(addr, expected, *dial)))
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
        dial.endpoint(addr)?
            .connect_with_connector(self.connector(addr, expected, *dial))
            .await
    }

    fn connector(
        &self,
        addr: &str,
        expected: Expect,
        dial: Dial,
    ) -> impl Service<Uri, Response = Socket, Error = BoxError, Future = BoxFuture<Socket, BoxError>>
    + use<> {
        let tls = self.clone();
        let addr = addr.to_owned();
        tower::service_fn(move |_: Uri| -> BoxFuture<Socket, BoxError> {
            let tls = tls.clone();
            let addr = addr.clone();
            let expected = expected.clone();
            Box::pin(async move {
                let socket: Box<dyn Io> = match addr.split_once('@') {
                    Some((gateway, member)) => {
                        let member = tls.channel(member, Expect::Member(None), &dial)?;
                        Box::new(tunnel::call(&tls, member, gateway, &expected).await?)
                    }
                    None => Box::new(
                        redirect::with(&addr, |addr| tls.dial(addr, &expected, dial)).await?,
                    ),
                };
                Ok(TokioIo::new(socket))
            })
        })
    }

    async fn dial(&self, addr: String, expected: &Expect, dial: Dial) -> Result<Stream, BoxError> {
        let tcp = tcp::connect(&addr, expected, dial).await?;
        ROUND_TRIP_MS.store(
            socket::stats(&tcp).map_or(0, |stats| stats.min_rtt_ms),
            Ordering::Relaxed,
        );
        Ok(
            tokio::time::timeout(HANDSHAKE_TIMEOUT, self.connect(tcp, expected))
                .await??
                .0,
        )
    }
}
