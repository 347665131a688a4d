//! One HTTP exchange with one server: of the REST API, or of Kubernetes.

use std::error::Error;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use reqwest::{Client, Method, StatusCode, header, redirect};
use tokio::net::lookup_host;
use tokio::time::timeout;
use tonic::transport::Uri;

use super::trust::Trust;

/// Limit for the TCP and TLS handshakes together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A page of 1,000 volumes is far smaller. A longer response fails the request.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

pub(crate) const JSON: &str = "application/json";

type AnyError = Box<dyn Error + Send + Sync>;

pub(crate) struct Request<'a> {
    pub method: Method,
    /// It follows the address's own path.
    pub route: &'a str,
    pub token: &'a str,
    pub media_type: &'a str,
    pub body: Bytes,
    /// Without it, the system's certificates are trusted.
    pub ca_file: Option<&'a Path>,
    /// Limit for the whole exchange.
    pub timeout: Duration,
}

pub(crate) struct Response {
    pub status: StatusCode,
    pub body: Bytes,
}

/// Why a request got no complete response. It may still have taken effect.
#[derive(Debug, PartialEq)]
pub(crate) enum NoResponse {
    Failed(String),
    TimedOut(Duration),
}

impl fmt::Display for NoResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(why) => f.write_str(why),
            Self::TimedOut(limit) => write!(f, "no answer within {} s", limit.as_secs()),
        }
    }
}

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
        let authority = uri
            .authority()
            .filter(|it| !it.as_str().contains('@'))
            .ok_or_else(malformed)?;
        let host = authority.host().trim_matches(['[', ']']).to_owned();
        let is_tls = match uri.scheme_str() {
            Some("https") => true,
            Some("http")
                if host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) =>
            {
                false
            }
            Some("http") => {
                return Err("http would expose the token; use https, or a loopback address".into());
            }
            _ => return Err(malformed()),
        };
        let port = authority
            .port_u16()
            .unwrap_or(if is_tls { 443 } else { 80 });
        let path = uri
            .path()
            .trim_end_matches('/')
            .trim_end_matches("/api/v1")
            .to_owned();
        Ok(Self {
            is_tls,
            authority: authority.to_string(),
            host,
            via: None,
            port,
            path,
        })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", self.scheme(), self.authority, self.path)?;
        if let Some(host) = &self.via {
            write!(f, " at {host}")?;
        }
        Ok(())
    }
}

impl Address {
    /// This URL at the host in `HOST:PORT`: with a certificate for that host, and with one for this
    /// URL's name. Empty without TLS, because nothing would show that the host is the API's.
    pub(super) fn at_host_of(&self, endpoint: &str) -> Vec<Self> {
        if !self.is_tls {
            return Vec::new();
        }
        let Some((written, _)) = endpoint.rsplit_once(':') else {
            return Vec::new();
        };
        let host = written.trim_matches(['[', ']']).to_owned();
        let renamed = Self {
            authority: format!("{written}:{}", self.port),
            host: host.clone(),
            ..self.clone()
        };
        vec![
            renamed,
            Self {
                via: Some(host),
                ..self.clone()
            },
        ]
    }

    /// Sends a request on a new connection.
    pub(crate) async fn exchange(&self, request: &Request<'_>) -> Result<Response, NoResponse> {
        match timeout(request.timeout, self.send(request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(NoResponse::Failed(cause(&*error))),
            Err(_) => Err(NoResponse::TimedOut(request.timeout)),
        }
    }

    async fn send(&self, request: &Request<'_>) -> Result<Response, AnyError> {
        let trust = if self.is_tls {
            Trust::load(request.ca_file)?
        } else {
            Trust::nothing()
        };
        // The token goes only to this address, so the client uses no proxy and follows no redirect.
        // The request's timeout is the only limit on a silent server.
        let mut client = Client::builder()
            .no_proxy()
            .redirect(redirect::Policy::none())
            .http1_only()
            .pool_max_idle_per_host(0)
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_keepalive(None)
            .tcp_keepalive_interval(None)
            .tcp_keepalive_retries(None)
            .tcp_user_timeout(None);
        let mut host = &self.host;
        let tls = match (&self.via, self.host.parse::<IpAddr>()) {
            (None, _) => trust.config()?,
            // reqwest does not resolve an IP address, so the URL must name the host to connect to.
            (Some(via), Ok(certified)) => {
                host = via;
                trust.config_for(certified)?
            }
            (Some(via), Err(_)) => {
                let found =
                    timeout(CONNECT_TIMEOUT, lookup_host((via.as_str(), self.port))).await??;
                client = client.resolve_to_addrs(host, &found.collect::<Vec<SocketAddr>>());
                trust.config()?
            }
        };
        let client = client.tls_backend_preconfigured(tls).build()?;
        let response = client
            .request(request.method.clone(), self.url(host, request.route))
            .header(header::HOST, &self.authority)
            .header(header::CONTENT_TYPE, request.media_type)
            .bearer_auth(request.token)
            .body(request.body.clone())
            .send()
            .await?;
        read(response).await
    }

    fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }

    fn url(&self, host: &str, route: &str) -> String {
        let host = if host.contains(':') {
            format!("[{host}]")
        } else {
            host.to_owned()
        };
        format!(
            "{}://{host}:{}{}{route}",
            self.scheme(),
            self.port,
            self.path
        )
    }
}

async fn read(mut response: reqwest::Response) -> Result<Response, AnyError> {
    let mut body = BytesMut::new();
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
            return Err("length limit exceeded".into());
        }
        body.extend_from_slice(&chunk);
    }
    Ok(Response {
        status: response.status(),
        body: body.freeze(),
    })
}

/// The innermost error, because reqwest's own message has only the URL.
fn cause(mut error: &(dyn Error + 'static)) -> String {
    if error
        .downcast_ref::<reqwest::Error>()
        .is_some_and(|error| error.is_connect() && error.is_timeout())
    {
        return "deadline has elapsed".to_owned();
    }
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Percent-encodes a path segment or a query value.
pub fn escape(text: &str) -> String {
    let escape = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' => {
            char::from(byte).to_string()
        }
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Answers one request with a redirect to another route, and returns the request's head.
    async fn redirect_once(listener: TcpListener) -> Vec<String> {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut head = Vec::new();
        let mut lines = (&mut stream).lines();
        while let Some(line) = lines
            .next_line()
            .await
            .unwrap()
            .filter(|line| !line.is_empty())
        {
            head.push(line);
        }
        stream
            .write_all(b"HTTP/1.1 307 Moved\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n")
            .await
            .unwrap();
        head
    }

    #[tokio::test]
    async fn request_goes_only_to_the_chosen_host() {
        for (host, via) in [
            ("127.0.0.1", None),
            ("localhost", Some("127.0.0.1")),
            ("127.0.0.2", Some("127.0.0.1")),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let authority = format!("{host}:{}", listener.local_addr().unwrap().port());
            let server = tokio::spawn(redirect_once(listener));
            let mut address: Address = format!("http://{authority}/md99").parse().unwrap();
            address.via = via.map(str::to_owned);
            let request = Request {
                method: Method::GET,
                route: "/a%2Ab?c=%3D",
                token: "t",
                media_type: JSON,
                body: Bytes::new(),
                ca_file: None,
                timeout: Duration::from_secs(30),
            };
            assert_eq!(
                address.exchange(&request).await.unwrap().status,
                StatusCode::TEMPORARY_REDIRECT
            );
            let head = server.await.unwrap();
            assert_eq!(head[0], "GET /md99/a%2Ab?c=%3D HTTP/1.1");
            assert!(head.contains(&format!("host: {authority}")), "{head:?}");
            assert!(
                head.contains(&"authorization: Bearer t".to_owned()),
                "{head:?}"
            );
        }
    }

    #[test]
    fn only_a_tls_address_is_tried_at_a_gateways_host() {
        let moved = |url: &str| -> Vec<String> {
            url.parse::<Address>()
                .unwrap()
                .at_host_of("[fd00::8]:4420")
                .iter()
                .map(Address::to_string)
                .collect()
        };
        assert_eq!(
            moved("https://api:8099"),
            ["https://[fd00::8]:8099", "https://api:8099 at fd00::8"]
        );
        assert!(moved("http://127.0.0.1:8099").is_empty());
    }

    #[test]
    fn address_needs_tls_unless_it_is_loopback() {
        for good in [
            "https://server1:8099",
            "https://[fd00::8]:8099",
            "https://proxy/md99",
            "http://127.0.0.1:1",
        ] {
            assert_eq!(
                format!("{good}/").parse::<Address>().unwrap().to_string(),
                good
            );
        }
        for bad in [
            "",
            "server1:8099",
            "http://server1:8099",
            "ftp://localhost",
            "https://user@server1",
        ] {
            assert!(bad.parse::<Address>().is_err(), "{bad}");
        }
    }
}
