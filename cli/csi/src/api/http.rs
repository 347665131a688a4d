//! One HTTP exchange with one server: of the REST API, or of Kubernetes.

use std::error::Error;
use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cli_host::{Failure, Outcome};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Method, Request, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Limit for the TCP handshake, and again for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A page of 1,000 volumes is far smaller. A longer response fails the request.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

pub(crate) const JSON: &str = "application/json";

type Exchanged = Result<(StatusCode, Bytes), Box<dyn Error + Send + Sync>>;

/// A server's URL. It may have a path, for a reverse proxy.
#[derive(Clone, Debug)]
pub struct Address {
    is_tls: bool,
    authority: String,
    host: String,
    /// The host to connect to, if it is not the one that the certificate must name.
    via: Option<String>,
    port: u16,
    path: String,
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed = || "give a URL such as https://server1:8099".to_owned();
        let uri: Uri = text.parse().map_err(|_| malformed())?;
        let authority = uri.authority().filter(|it| !it.as_str().contains('@')).ok_or_else(malformed)?;
        let host = authority.host().trim_matches(['[', ']']).to_owned();
        let is_tls = match uri.scheme_str() {
            Some("https") => true,
            Some("http") if host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) => false,
            Some("http") => return Err("http would expose the token; use https, or a loopback address".into()),
            _ => return Err(malformed()),
        };
        let port = authority.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let path = uri.path().trim_end_matches('/').trim_end_matches("/api/v1").to_owned();
        Ok(Self { is_tls, authority: authority.to_string(), host, via: None, port, path })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", if self.is_tls { "https" } else { "http" }, self.authority, self.path)?;
        self.via.as_ref().map_or(Ok(()), |host| write!(f, " at {host}"))
    }
}

impl Address {
    /// This URL at the host in `HOST:PORT`: with a certificate for that host, and with one for this URL's name. Empty
    /// without TLS, because nothing would show that the host is the API's.
    pub(super) fn at_host_of(&self, endpoint: &str) -> Vec<Self> {
        let Some((written, _)) = endpoint.rsplit_once(':').filter(|_| self.is_tls) else { return Vec::new() };
        let host = written.trim_matches(['[', ']']).to_owned();
        let renamed = Self { authority: format!("{written}:{}", self.port), host: host.clone(), ..self.clone() };
        vec![renamed, Self { via: Some(host), ..self.clone() }]
    }

    /// Sends a request on a new connection. `route` follows the address's own path.
    pub(crate) async fn exchange(
        &self,
        ca_file: Option<&Path>,
        token: &str,
        method: Method,
        route: &str,
        media_type: &str,
        body: Bytes,
    ) -> Exchanged {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{route}", self.path))
            .header(header::HOST, &self.authority)
            .header(header::AUTHORIZATION, format!("Bearer {token}"))
            .header(header::CONTENT_TYPE, media_type)
            .body(Full::new(body))?;
        let host = self.via.as_deref().unwrap_or(&self.host);
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect((host, self.port))).await??;
        stream.set_nodelay(true)?;
        if !self.is_tls {
            return send(stream, request).await;
        }
        let handshake = connector(ca_file)?.connect(ServerName::try_from(self.host.clone())?, stream);
        send(timeout(CONNECT_TIMEOUT, handshake).await??, request).await
    }
}

async fn send(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Full<Bytes>>,
) -> Exchanged {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // The task ends when the sender and the response are dropped.
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    Ok((head.status, Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes()))
}

/// Trusts the certificates that the file has now, or else those of the system.
pub(super) fn connector(ca_file: Option<&Path>) -> Outcome<TlsConnector> {
    let mut roots = RootCertStore::empty();
    if let Some(path) = ca_file {
        let pem = proto::file::read(path).map_err(|error| Failure::path(path, "cannot read", error))?;
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).map_while(Result::ok));
        if roots.is_empty() {
            return Err(Failure::new(format!("{} holds no certificate", path.display())).next("give md99's ca.crt"));
        }
    } else {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    let versions = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| Failure::new(format!("cannot set up TLS: {error}")))?;
    Ok(Arc::new(versions.with_root_certificates(roots).with_no_client_auth()).into())
}

/// Percent-encodes a path segment or a query value.
pub fn escape(text: &str) -> String {
    let escape = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_tls_address_is_tried_at_a_gateways_host() {
        let moved = |url: &str| -> Vec<String> {
            url.parse::<Address>().unwrap().at_host_of("[fd00::8]:4420").iter().map(Address::to_string).collect()
        };
        assert_eq!(moved("https://api:8099"), ["https://[fd00::8]:8099", "https://api:8099 at fd00::8"]);
        assert!(moved("http://127.0.0.1:8099").is_empty());
    }

    #[test]
    fn address_needs_tls_unless_it_is_loopback() {
        for good in ["https://server1:8099", "https://[fd00::8]:8099", "https://proxy/md99", "http://127.0.0.1:1"] {
            assert_eq!(format!("{good}/").parse::<Address>().unwrap().to_string(), good);
        }
        for bad in ["", "server1:8099", "http://server1:8099", "ftp://localhost", "https://user@server1"] {
            assert!(bad.parse::<Address>().is_err(), "{bad}");
        }
    }
}
