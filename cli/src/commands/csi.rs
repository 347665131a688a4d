//! `cluster csi` and its probe.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use cli_csi::{Address, ApiConfig, Config, Host};

use crate::daemon::StopSignals;
use crate::failure::Outcome;

#[derive(Debug, Args)]
pub(crate) struct Endpoint {
    /// The driver's socket, such as unix:///csi/csi.sock
    #[arg(long, env = "CSI_ENDPOINT", value_name = "URL", value_parser = cli_csi::socket_path)]
    endpoint: PathBuf,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("services").args(["controller", "node"]).required(true).multiple(true)))]
pub(crate) struct CsiArgs {
    #[command(flatten)]
    socket: Endpoint,
    /// Address of the REST API, such as https://server1:8099; several are tried in turn
    #[arg(
        long,
        env = "MD99_API",
        value_name = "URL",
        value_delimiter = ',',
        required_unless_present = "api_file"
    )]
    api: Vec<Address>,
    /// File with the addresses of the REST API, one on each line; it is read again for each request
    #[arg(long, value_name = "FILE", conflicts_with = "api")]
    api_file: Option<PathBuf>,
    /// File with a provisioner token; it is read again for each request
    #[arg(long, env = "MD99_API_TOKEN_FILE", value_name = "FILE")]
    token_file: PathBuf,
    /// File with the certificates that verify the API [default: the system's]
    #[arg(long, env = "MD99_API_CA_FILE", value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Serve the controller service, which creates, attaches and snapshots volumes
    #[arg(long)]
    controller: bool,
    /// Fence unreachable Kubernetes nodes at the gateways, and delete their pods that use md99
    #[arg(long, requires = "controller")]
    fence_lost_nodes: bool,
    /// How long Kubernetes must report a node as unreachable before it is fenced, from 0 to 3600
    #[arg(long, default_value_t = 12, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(..=3600))]
    fence_after: u64,
    /// Read the keys of encrypted claims from Kubernetes, and unlock their volumes whenever a
    /// gateway needs it
    #[arg(long, requires = "controller")]
    unlock_volumes: bool,
    /// Serve the node service, which mounts volumes, on the worker with this name
    #[arg(long, env = "MD99_CSI_NODE", value_name = "NAME", value_parser = cli_csi::node_name)]
    node: Option<String>,
    /// Run the host's iscsiadm and multipath in the host's namespaces; for a container in the
    /// host's PID namespace
    #[arg(long, requires = "node")]
    enter_host: bool,
    /// The name under which Kubernetes knows the driver
    #[arg(long, default_value = "csi.md99.io", value_name = "NAME", value_parser = cli_csi::driver_name)]
    driver_name: String,
}

/// `cluster csi`.
pub(crate) async fn run(args: CsiArgs) -> Outcome {
    let signals = StopSignals::catch()?;
    let config = Config {
        socket: args.socket.endpoint,
        driver_name: args.driver_name,
        api: ApiConfig {
            addresses: args.api,
            address_file: args.api_file,
            token_file: args.token_file,
            ca_file: args.ca_file,
        },
        controller: args.controller,
        fence_after: args
            .fence_lost_nodes
            .then_some(Duration::from_secs(args.fence_after)),
        unlock_volumes: args.unlock_volumes,
        node: args.node.map(|node| Host {
            node,
            is_contained: args.enter_host,
        }),
    };
    Ok(cli_csi::serve(config, signals.stop()).await?)
}

/// `cluster csi-probe`.
pub(crate) async fn probe(args: Endpoint) -> Outcome {
    Ok(cli_csi::probe(&args.endpoint).await?)
}
