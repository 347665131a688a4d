//! `cluster check-network`.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use cli_base::network::{self, Depth};

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::render;

/// How long to wait for a quorum before using one member's list of hosts.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug, Args)]
pub(crate) struct CheckNetworkArgs {
    /// Also measure the bandwidth, which saturates each link in turn for a second
    #[arg(long)]
    bandwidth: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(config: Option<&Path>, args: CheckNetworkArgs) -> Outcome {
    let cluster = Cluster::with_patience(config, QUORUM_TIMEOUT)?;
    let status = cluster.status(true).await?;
    let depth = if args.bandwidth {
        render::aside("measuring each direction of each link for a second");
        Depth::Bandwidth
    } else {
        Depth::Quick
    };
    let found = network::check(&status, cluster.control.tls(), depth).await;
    if args.json {
        render::json(&found);
    } else {
        if found.stale {
            render::aside("warning: the cluster has no quorum, so the list of hosts may be old");
        }
        render::line(found.text());
    }
    if found.ok {
        return Ok(());
    }
    Err(Failure::new("the network has faults or untested links")
        .next("repair them, and repeat the check"))
}
