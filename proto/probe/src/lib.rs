//! Probes of the network between the daemons. `docs/design/probes.md` describes them.
//!
//! - [`path`]: measures the path to one port;
//! - `monitor`: repeats the cheap probes, and `reporter` sends the failures to the leader;
//! - `loss`: decides whether a working link loses packets;
//! - [`table`]: the leader's decision on which failures prove a broken link;
//! - `service`: the full probes, on request.

mod loss;
mod monitor;
pub mod path;
mod reporter;
mod service;
pub mod table;

use std::sync::Arc;

use proto_cluster::cluster::{ClusterView, Principal};

pub use self::service::addressed;

/// The probes of one member or gateway.
#[derive(Clone)]
pub struct Prober {
    own: Principal,
    view: Arc<dyn Fn() -> Option<Arc<ClusterView>> + Send + Sync>,
}

impl Prober {
    /// `view` returns the daemon's newest metadata, which is the only source of addresses.
    pub fn new(
        own: Principal,
        view: impl Fn() -> Option<Arc<ClusterView>> + Send + Sync + 'static,
    ) -> Self {
        let view = Arc::new(view);
        Self { own, view }
    }
}
