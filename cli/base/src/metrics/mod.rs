//! The daemons' Prometheus endpoint. A scrape samples the daemon's live statistics, so nothing is
//! kept between scrapes.
//!
//! - `server`: HTTP;
//! - `page`: the text format;
//! - `gateway`, `member` and `cluster`: the metrics of a gateway, of a node or witness, and of the
//!   leader.

mod backups;
mod cluster;
mod disks;
mod gateway;
mod member;
mod page;
mod server;
mod shares;

use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use proto_base::id::ReplicaId;
use proto_cluster::cluster::ClusterView;
use proto_tls::tls::Tls;

pub use self::member::MemberState;
use self::page::{Labels, Page};
use crate::status;

/// A running daemon.
#[derive(Clone)]
pub enum Source {
    /// Samples a node or witness.
    Member(Arc<dyn Fn() -> BoxFuture<'static, MemberState> + Send + Sync>),
    Gateway(client_gateway::gateway::Observer),
}

impl Source {
    async fn scrape(&self) -> Page {
        match self {
            Self::Member(sample) => member::scrape(sample().await).await,
            Self::Gateway(observer) => gateway::scrape(observer).await,
        }
    }
}

/// A daemon's `shutdown` future: serves metrics on `listen`, if it is set, until `stop` completes.
pub async fn serve_until(
    listen: Option<SocketAddr>,
    source: Source,
    stop: impl Future<Output = ()>,
) {
    if let Some(addr) = listen {
        server::start(addr, source).await;
    }
    stop.await;
}

/// Starts a page with the metrics that every daemon has.
fn daemon_page(
    view: Option<&ClusterView>,
    name: &str,
    role: &str,
    started_unix_ms: u64,
    tls: &Tls,
) -> Page {
    let mut page = Page::new(view.map_or("", |view| &view.name));
    let daemon = Labels::default().and("daemon", name);
    let build = daemon
        .and("role", role)
        .and("version", env!("CARGO_PKG_VERSION"));
    page.gauge("build_info", "The daemon's role and version.", &build, 1);
    page.gauge(
        "start_time_seconds",
        "When the daemon started.",
        &daemon,
        started_unix_ms / 1_000,
    );
    if let Some(identity) = tls.identity() {
        let help = "When the daemon's certificate expires.";
        page.gauge(
            "certificate_expiry_timestamp_seconds",
            help,
            &daemon,
            identity.expires_unix_ms / 1_000,
        );
    }
    page
}

fn add_unresponsive(page: &mut Page, name: &str, is_unresponsive: bool) {
    let help = "1 if a thread of the data path did not answer this scrape, so that its metrics are missing.";
    page.gauge(
        "data_path_unresponsive",
        help,
        &Labels::default().and("daemon", name),
        is_unresponsive,
    );
}

/// The labels of a replica, which are the same in every daemon.
fn replica_labels(
    view: &ClusterView,
    volume: &proto_cluster::cluster::VolumeInfo,
    id: ReplicaId,
) -> Option<Labels> {
    let mut mirrors = volume.mirrors.iter().enumerate();
    let (index, replica) =
        mirrors.find_map(|(index, mirror)| Some((index, mirror.kept().find(|it| it.id == id)?)))?;
    let labels = Labels::default()
        .and("volume", &volume.name)
        .and("mirror", index);
    Some(
        labels
            .and("node", status::name(view, replica.node))
            .and("pool", &replica.pool),
    )
}
