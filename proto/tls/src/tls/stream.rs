//! Handshakes on TCP connections.

use std::io;
use std::sync::Arc;

use proto_frame::runtime::wire::Greeting;
use proto_frame::tls::Handshake;
use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::ServerName;
use rustls::server::UnbufferedServerConnection;
use rustls::{AlertDescription, CertificateError, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::{Denied, Expect, Peer, Stream, Tls};

/// The first byte of a TLS connection. Neither HTTP/2 nor a replica frame begins with it.
pub const HANDSHAKE_BYTE: u8 = 0x16;

/// The name to give rustls. It is neither sent nor checked, because certificates name no address.
pub fn server_name() -> ServerName<'static> {
    ServerName::try_from("md99").expect("a valid DNS name")
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("TLS handshake: {0}")]
    Io(io::Error),
    #[error(
        "the peer belongs to another cluster (its certificate is from another CA), \
         or one side missed `cluster rotate-ca` and needs `cluster renew-identity`"
    )]
    OtherCluster,
    #[error("the peer does not speak TLS; it may belong to a plaintext cluster")]
    NotTls,
    #[error("{0}")]
    Denied(Denied),
}

impl TlsError {
    /// The handshake error among the causes of `error`.
    pub fn behind<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Self> {
        std::iter::successors(Some(error), |&cause| cause.source())
            .find_map(|cause| cause.downcast_ref())
    }
}

impl From<io::Error> for TlsError {
    fn from(error: io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(
                rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)
                | rustls::Error::AlertReceived(AlertDescription::UnknownCA),
            ) => Self::OtherCluster,
            Some(rustls::Error::InvalidMessage(_)) => Self::NotTls,
            None if error.kind() == io::ErrorKind::UnexpectedEof => Self::Io(io::Error::new(
                error.kind(),
                "the peer closed the connection",
            )),
            _ => Self::Io(error),
        }
    }
}

fn secured(stream: TlsStream<TcpStream>) -> (Stream, Peer) {
    let peer = Peer::of(stream.get_ref().1);
    (Stream::Tls(Box::new(stream)), peer)
}

async fn greet(
    mut tcp: TcpStream,
    handshake: Option<Handshake>,
) -> Result<(Greeting, Peer), TlsError> {
    let Some(mut handshake) = handshake else {
        return Ok((Greeting::new(tcp, None)?, Peer::Plaintext));
    };
    handshake.run(&mut tcp).await?;
    let peer = Peer::of(handshake.state());
    Ok((Greeting::new(tcp, Some(handshake))?, peer))
}

impl Tls {
    /// Secures an outgoing connection if the mode says so. It never falls back to plaintext. The
    /// caller sets a timeout.
    ///
    /// # Errors
    /// If the handshake fails or the server is not the expected one.
    pub async fn connect(
        &self,
        tcp: TcpStream,
        expected: &Expect,
    ) -> Result<(Stream, Peer), TlsError> {
        let (stream, peer) = match self.client_config() {
            Some(config) => secured(
                TlsConnector::from(config)
                    .connect(server_name(), tcp)
                    .await?
                    .into(),
            ),
            None => (Stream::Plain(tcp), Peer::Plaintext),
        };
        self.check_server(&peer, expected)
            .map_err(TlsError::Denied)?;
        Ok((stream, peer))
    }

    /// Completes the handshake of an incoming connection, if the client begins one. The caller sets
    /// a timeout, and must then call [`Self::admit`].
    ///
    /// # Errors
    /// If the handshake fails, which includes a certificate from another CA.
    pub async fn accept(&self, tcp: TcpStream) -> Result<(Stream, Peer), TlsError> {
        match self.config_for(&tcp).await? {
            Some(config) => Ok(secured(TlsAcceptor::from(config).accept(tcp).await?.into())),
            None => Ok((Stream::Plain(tcp), Peer::Plaintext)),
        }
    }

    /// Like [`Self::connect`], for a connection that carries frames.
    pub(crate) async fn connect_for_frames(
        &self,
        tcp: TcpStream,
        expected: &Expect,
    ) -> Result<(Greeting, Peer), TlsError> {
        let client = self
            .client_config()
            .map(|config| UnbufferedClientConnection::new(config, server_name()));
        let client = client.transpose().map_err(io::Error::other)?;
        let (greeting, peer) =
            greet(tcp, client.map(|client| Handshake::Client(client.into()))).await?;
        self.check_server(&peer, expected)
            .map_err(TlsError::Denied)?;
        Ok((greeting, peer))
    }

    /// Like [`Self::accept`], for a connection that carries frames.
    #[doc(hidden)]
    pub async fn accept_for_frames(&self, tcp: TcpStream) -> Result<(Greeting, Peer), TlsError> {
        let server = self
            .config_for(&tcp)
            .await?
            .map(UnbufferedServerConnection::new);
        let server = server.transpose().map_err(io::Error::other)?;
        greet(tcp, server.map(|server| Handshake::Server(server.into()))).await
    }

    /// The server's configuration, if it has one and the client begins a handshake.
    async fn config_for(&self, tcp: &TcpStream) -> io::Result<Option<Arc<ServerConfig>>> {
        let (Some(config), mut first) = (self.server_config(), [0]) else {
            return Ok(None);
        };
        Ok((tcp.peek(&mut first).await? == 1 && first == [HANDSHAKE_BYTE]).then_some(config))
    }
}
