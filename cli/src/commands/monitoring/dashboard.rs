//! `cluster dashboard`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use tokio::net::TcpListener;

use crate::daemon::StopSignals;
use crate::dashboard::{self, Certificate, Connections, Hosts, Login};
use crate::failure::{Failure, Outcome};
use crate::live::Watch;
use crate::render;

/// `cluster dashboard`.
#[derive(Debug, Args)]
pub struct DashboardArgs {
    /// IP address and port to listen on; any but loopback needs --tls-cert, --tls-key and --token-file
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8099", value_parser = parse_listen)]
    listen: SocketAddr,
    /// Serve HTTPS with this PEM certificate chain
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The certificate's PEM private key
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Require the login token in this file; a missing file is created with a random token
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Accept this name in the Host header, besides localhost, the listening address and the certificate's names
    #[arg(long, value_name = "NAME", value_parser = Hosts::parse_name)]
    allow_host: Vec<String>,
}

fn parse_listen(text: &str) -> Result<SocketAddr, &'static str> {
    let text = text.strip_prefix("localhost:").map_or(text.to_owned(), |port| format!("127.0.0.1:{port}"));
    text.parse().map_err(|_| "give an IP address and a port, such as 127.0.0.1:8099 or [::1]:8099")
}

pub(super) async fn run(config: Option<&Path>, args: DashboardArgs) -> Outcome {
    dashboard::check_exposure(args.listen.ip(), args.tls_cert.is_some(), args.token_file.is_some())?;
    let watch = Watch::new(config, Watch::ONE_SECOND)?;
    let certificate =
        args.tls_cert.zip(args.tls_key).map(|(chain, key)| Certificate::load(&chain, &key)).transpose()?;
    let bound = TcpListener::bind(args.listen).await.and_then(|listener| Ok((listener.local_addr()?, listener)));
    let (address, listener) = bound.map_err(|error| {
        Failure::new(format!("cannot listen on {}: {error}", args.listen)).next("choose another address with --listen")
    })?;
    let is_secure = certificate.is_some();
    let login = args.token_file.map(|path| Login::load(&path, address.port(), is_secure)).transpose()?;
    let hosts = Hosts::new(address.ip(), args.allow_host, certificate.as_ref());
    let mut signals = StopSignals::catch()?;
    watch.follow_status();
    watch.follow_samples();
    watch.follow_events();
    let app = dashboard::app(watch, hosts, login);
    render::line(format!("{}://{address}/", if is_secure { "https" } else { "http" }));
    render::aside("the dashboard runs until you press Ctrl-C");
    tokio::select! {
        served = axum::serve(Connections::accept(listener, address, certificate), app) => {
            served.map_err(|error| Failure::new(format!("cannot serve on {address}: {error}")))
        }
        _ = signals.next() => Ok(()),
    }
}
