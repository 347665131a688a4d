//! `cluster dashboard`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use client_control::control::ControlClient;
use tokio::net::TcpListener;

use crate::config::Cluster;
use crate::daemon::StopSignals;
use crate::dashboard::{self, Certificate, Connections, Hosts, Login, Peer, Readers};
use crate::failure::{Failure, Outcome};
use crate::live::Watch;
use crate::render;

/// `cluster dashboard`.
#[derive(Debug, Args)]
pub struct DashboardArgs {
    /// IP address and port to listen on; any but loopback is served only with HTTPS and a token
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8099", value_parser = parse_listen)]
    listen: SocketAddr,
    /// Serve HTTPS with a certificate from the cluster's CA
    /// [default: off loopback, without --tls-cert]
    #[arg(long, conflicts_with = "tls_cert")]
    tls: bool,
    /// Serve HTTPS with this PEM certificate chain
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The certificate's PEM private key
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Require the read-only login token in this file, or an API token; a missing file is created
    /// with a random token
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Accept this name in the Host header, and add it to a certificate from the cluster's CA; may
    /// be repeated
    #[arg(long, value_name = "NAME", value_parser = Hosts::parse_name)]
    allow_host: Vec<String>,
    /// While no browser is open, poll the cluster only every 10 s
    /// [default: with more than 100 volumes]
    #[arg(long)]
    poll_sparingly: bool,
}

fn parse_listen(text: &str) -> Result<SocketAddr, &'static str> {
    let text = text
        .strip_prefix("localhost:")
        .map_or(text.to_owned(), |port| format!("127.0.0.1:{port}"));
    text.parse()
        .map_err(|_| "give an IP address and a port, such as 127.0.0.1:8099 or [::1]:8099")
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

async fn certificate(cluster: &Cluster, args: &DashboardArgs) -> Outcome<Option<Certificate>> {
    if let Some((chain, key)) = args.tls_cert.as_ref().zip(args.tls_key.as_ref()) {
        return Certificate::load(chain, key).map(Some);
    }
    if is_loopback(args.listen) && !args.tls {
        return Ok(None);
    }
    if cluster.control.tls().identity().is_none() {
        let message = format!(
            "the dashboard needs TLS on {}, and the cluster has no CA",
            args.listen.ip()
        );
        return Err(Failure::usage(message).next(
            "add --tls-cert FILE --tls-key FILE, run `cluster enable-tls`, or listen on loopback and use `ssh -L`",
        ));
    }
    Certificate::from_cluster(cluster.control.clone(), args.listen.ip(), &args.allow_host)
        .await
        .map(Some)
}

/// A client renews its identity, and follows a new CA, for as long as it watches the metadata.
async fn keep_identity_current(control: ControlClient) {
    loop {
        match control.watch().await {
            Ok(_view) => std::future::pending().await,
            Err(_) => tokio::time::sleep(std::time::Duration::from_secs(1)).await,
        }
    }
}

pub(super) async fn run(config: Option<&Path>, args: DashboardArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let watch = Watch::new(config, Watch::ONE_SECOND)?;
    let certificate = certificate(&cluster, &args).await?;
    let bound = TcpListener::bind(args.listen)
        .await
        .and_then(|listener| Ok((listener.local_addr()?, listener)));
    let (address, listener) = bound.map_err(|error| {
        Failure::new(format!("cannot listen on {}: {error}", args.listen))
            .next("choose another address with --listen")
    })?;
    let is_secure = certificate.is_some();
    let readers = match args.token_file {
        Some(path) => Readers::LoggedIn(Login::load(&path, address.port(), is_secure)?),
        None if is_loopback(address) => Readers::All,
        None => Readers::None,
    };
    let hosts = Hosts::new(address.ip(), args.allow_host, certificate.as_ref());
    let mut signals = StopSignals::catch()?;
    if args.poll_sparingly {
        watch.poll_sparingly();
    }
    watch.follow_status();
    watch.follow_samples();
    watch.follow_events();
    tokio::spawn(keep_identity_current(cluster.control.clone()));
    let app = dashboard::app(watch, cluster, hosts, readers)
        .into_make_service_with_connect_info::<Peer>();
    render::line(format!(
        "{}://{address}/",
        if is_secure { "https" } else { "http" }
    ));
    render::aside("the dashboard runs until you press Ctrl-C");
    tokio::select! {
        served = axum::serve(Connections::accept(listener, address, certificate), app) => {
            served.map_err(|error| Failure::new(format!("cannot serve on {address}: {error}")))
        }
        _ = signals.next() => Ok(()),
    }
}
