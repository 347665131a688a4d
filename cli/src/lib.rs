//! The `cluster` command: every daemon and administration verb of md99. [`commands`] holds the
//! verbs, and the other modules hold what they share. [`load`] and [`dev`] also serve tests.
//!
//! A verb parses, calls and prints. The work is in the crates `cli_*`, which compile side by side.

pub mod commands;
mod guess;
mod help;
#[cfg(test)]
mod parity;
mod purges;
mod released;

pub use cli_base::{config, daemon, failure, remote, render, size, versions};
pub use cli_dev::drill;
pub use cli_tools::{html, load};
pub use released::{bench, dev, gateway, setup, status, verify, volume};

// These paths are part of the released API.
#[doc(hidden)]
pub use commands::{demo, init as cluster, node};

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use cli_base::{admin, advice, areas, keys, log, metrics, output};
use futures::future::LocalBoxFuture;

use commands::status::check;
use failure::{Failure, Outcome};

/// The heading of the options that every command takes.
const GLOBAL: &str = "Global options";

/// md99: replicated block volumes from ordinary servers, over iSCSI or NVMe/TCP.
#[derive(Debug, Parser)]
#[command(name = "cluster", version, about, max_term_width = help::WIDTH, arg_required_else_help = true)]
#[command(long_version = versions::with_build())]
struct Cli {
    /// Cluster file [default: /etc/md99/cluster.toml]; for `node` and `gateway`, the daemon's own
    /// configuration
    #[arg(long, global = true, env = "MD99_CONFIG", value_name = "FILE", help_heading = GLOBAL)]
    config: Option<PathBuf>,
    /// Log filter for standard error, such as info or client=debug
    /// [default: info for daemons, warn for commands]
    #[arg(long, global = true, env = "MD99_LOG", value_name = "FILTER", help_heading = GLOBAL)]
    log: Option<String>,
    /// Format of the log: text, or json with one object per line
    #[arg(
        long,
        global = true,
        env = "MD99_LOG_FORMAT",
        value_enum,
        default_value = "text",
        value_name = "FORMAT",
        hide_possible_values = true,
        help_heading = GLOBAL
    )]
    log_format: log::Format,
    #[command(subcommand)]
    command: Command,
    /// The name of `command`.
    #[arg(skip)]
    name: String,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a local cluster under load, kill its processes, damage its files, and verify every byte
    Demo(commands::demo::DemoArgs),
    /// Run a whole cluster as separate processes on this machine
    Dev(commands::dev::DevArgs),
    /// Run a storage node or witness (a daemon)
    Node(daemon::DaemonArgs),
    /// Run a gateway (a daemon)
    Gateway(daemon::DaemonArgs),
    /// Run the NFS servers of a gateway's shares (a daemon)
    #[command(after_help = "`cluster help nfs` lists the commands that manage shares.")]
    Shares(commands::share_agent::AgentArgs),
    /// Run the Kubernetes CSI driver (a daemon)
    Csi(Box<commands::csi::CsiArgs>),
    /// Exit 0 if the CSI driver answers, for its pod's probes
    #[command(hide = true)]
    CsiProbe(commands::csi::Endpoint),
    /// Create or join a cluster and run its daemons, in a storage pod of the Helm chart
    #[command(hide = true)]
    KubernetesStorage(Box<cli_kubernetes::StorageArgs>),
    /// Create and update the storage pods, in a manager pod of the Helm chart
    #[command(hide = true)]
    KubernetesManager(Box<cli_kubernetes::ManagerArgs>),
    /// Exit 0 if the manager pod is ready
    #[command(hide = true)]
    KubernetesManagerProbe {
        /// The manager's --ready-file
        file: PathBuf,
    },
    /// Install md99 on hosts through ssh, prepare their disks, and form or extend a cluster
    Bootstrap(Box<cli_setup::BootstrapArgs>),
    /// Create a cluster with this host as its first storage node, and print the commands that join
    /// others
    Init(Box<commands::init::InitArgs>),
    /// Add this host to a cluster, as a storage node, as a client with a gateway, or as a witness
    Join(Box<commands::join::JoinArgs>),
    /// Show the cluster's health, members and volumes
    #[command(visible_alias = "health")]
    Status(commands::status::StatusArgs),
    /// Install a package on every host through ssh, and restart the daemons one at a time
    Upgrade(Box<cli_setup::UpgradeArgs>),
    /// Enable the features of a new version once every member runs it; this cannot be undone
    FinishUpgrade(commands::finish_upgrade::FinishUpgradeArgs),
    /// List nodes and witnesses
    ListNodes(commands::node::ListArgs),
    /// Show one node: its pools and replicas
    ShowNode(commands::node::ShowArgs),
    /// List the pools of all nodes
    #[command(visible_alias = "df")]
    ListPools(commands::pools::ListArgs),
    /// Show one pool: its space, its problems and its replicas
    ShowPool(commands::pools::ShowArgs),
    /// List gateways
    ListGateways(commands::gateway::ListArgs),
    /// Show one gateway: its portals and its volumes
    ShowGateway(commands::gateway::ShowArgs),
    /// Change the address at which initiators log in to this host's gateway
    SetPortal(commands::portal::SetPortalArgs),
    /// Remove a retired gateway from the cluster
    RemoveGateway(commands::gateway::RemoveArgs),
    /// Create a volume and export it
    CreateVolume(commands::volume::CreateArgs),
    /// List volumes
    #[command(visible_alias = "ls")]
    ListVolumes(commands::volume::ListArgs),
    /// Show one volume: its mirrors and replicas
    ShowVolume(commands::volume::ShowArgs),
    /// Delete a volume, into the trash if that is on
    DeleteVolume(commands::volume::DeleteArgs),
    /// Recover a deleted volume from the trash
    UndeleteVolume(commands::volume::UndeleteArgs),
    /// List the deleted volumes that can be recovered
    ListTrash(commands::volume::ListTrashArgs),
    /// Destroy the volumes in the trash, and free their space
    EmptyTrash(commands::volume::EmptyTrashArgs),
    /// Serve a volume to initiators
    ExportVolume(commands::volume::ExportArgs),
    /// Stop serving a volume, and close it
    UnexportVolume(commands::volume::UnexportArgs),
    /// Connect a volume to this host as a disk, now and at every boot, and print its path
    ConnectVolume(commands::connect::ConnectArgs),
    /// Disconnect a volume from this host, unless its disk is in use
    DisconnectVolume(commands::connect::DisconnectArgs),
    /// Change a setting of a volume while it is served
    SetVolume(commands::volume::SetArgs),
    /// Rename a volume that no initiator uses; this changes its IQN or NQN
    RenameVolume(commands::volume::RenameArgs),
    /// Grow a volume while it is served
    ResizeVolume(commands::volume::ResizeArgs),
    /// Create a writable volume from a snapshot at once, and export it
    CloneVolume(Box<commands::volume::CloneArgs>),
    /// Copy the blocks that a clone shares with its origin, so that it no longer depends on it
    FlattenVolume(commands::volume::FlattenArgs),
    /// List the byte ranges that differ between two snapshots of a volume
    ListChanges(commands::changes::ListChanges),
    /// Serve a snapshot, a backup, or a volume that is not exported, over NBD until interrupted
    ServeNbd(Box<commands::serve_nbd::ServeArgs>),
    /// Mount the files of a snapshot or a backup read-only until interrupted
    Browse(Box<commands::browse::BrowseArgs>),
    /// Resume a waiting volume without its unreachable replicas; this may lose data
    RecoverVolume(commands::volume::RecoverArgs),
    /// Form a new quorum from the surviving members, or from their replicas; this may lose data
    RecoverCluster(commands::recovery::RecoverClusterArgs),
    /// Assemble a volume into an image from its replicas, with no cluster running
    ReadReplicas(commands::recovery::ReadReplicasArgs),
    #[command(flatten)]
    Access(commands::access::Verb),
    #[command(flatten)]
    Sharing(commands::volume::shares::Verb),
    #[command(flatten)]
    Healing(commands::healing::Verb),
    #[command(flatten)]
    Membership(commands::membership::Verb),
    #[command(flatten)]
    Security(commands::security::Verb),
    #[command(flatten)]
    Monitoring(commands::monitoring::Verb),
    #[command(flatten)]
    Events(commands::events::Verb),
    #[command(flatten)]
    Notifiers(commands::notifiers::Verb),
    #[command(flatten)]
    Findings(commands::findings::Verb),
    #[command(flatten)]
    Encryption(commands::encryption::Verb),
    #[command(flatten)]
    Image(commands::image::Verb),
    #[command(flatten)]
    Snapshots(commands::snapshots::Verb),
    #[command(flatten)]
    Backups(commands::backups::Verb),
    #[command(flatten)]
    Jobs(commands::jobs::Verb),
    /// Compare all replicas of a volume block by block; exit 1 if they differ
    VerifyVolume(commands::verify::VerifyArgs),
    /// Rehearse failures under a verifying load, and report what each does to I/O
    Drill(Box<commands::drill::DrillArgs>),
    /// Measure the performance of a volume or any iSCSI or NVMe/TCP target, or compare several
    Bench(Box<commands::bench::BenchArgs>),
    /// Read a whole volume, verify every checksum, compare the replicas and repair them
    ScrubVolume(commands::verify::ScrubArgs),
    /// List every problem in a configuration file, with its line and key
    CheckConfig(commands::check_config::CheckArgs),
    /// Test every link between the hosts: reachability, round trip, packet size and clocks
    CheckNetwork(commands::check_network::CheckNetworkArgs),
    /// Collect status, events, configuration and logs from every host into one archive, without
    /// secrets
    SupportBundle(commands::support::BundleArgs),
    /// Log in or out for md99-volume@.service
    #[command(hide = true)]
    VolumeSession(commands::connect::SessionArgs),
    /// Generate man pages, shell completions or the command reference
    #[command(hide = true)]
    Generate(commands::generate::GenerateArgs),
    /// The same as --version
    #[command(hide = true)]
    Version,
}

/// The whole command line.
fn command() -> clap::Command {
    help::complete(Cli::command())
}

/// Parses the arguments, and selects the form of the output.
fn parse(args: &[OsString]) -> Result<Cli, clap::Error> {
    let mut command = command();
    if let Some(page) = help::pages::requested(&command, args) {
        return Err(page);
    }
    let matches = command.try_get_matches_from_mut(args).map_err(|error| {
        if !error.use_stderr() {
            return error;
        }
        let error = guess::improve(&command, args, error);
        if help::mentions_json(&command, args) {
            output::usage_as_json(&error);
        }
        error
    })?;
    if help::wants_json(&matches) {
        output::select_json();
    }
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
    cli.name = matches.subcommand_name().unwrap_or_default().to_owned();
    Ok(cli)
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let args = Vec::from_iter(std::env::args_os());
    let cli = match parse(&args) {
        Ok(cli) => cli,
        Err(usage) if usage.use_stderr() && check::is_requested(&args) => {
            check::exit(Err(check::usage_failure(&usage)))
        }
        Err(usage) if usage.use_stderr() => usage.exit(),
        Err(help) => {
            output::record(help.print());
            return output::finish(Ok(()));
        }
    };
    advice::set_command(&cli.name);
    let daemon = matches!(
        cli.command,
        Command::Node(_) | Command::Gateway(_) | Command::Shares(_)
    );
    let is_verbose = daemon
        || matches!(
            cli.command,
            Command::Csi(_) | Command::KubernetesStorage(_) | Command::KubernetesManager(_)
        );
    let outcome = log::init(cli.log.as_deref(), cli.log_format, is_verbose).and_then(|()| {
        if matches!(cli.command, Command::Gateway(_) | Command::Shares(_)) {
            // Threads inherit the flag. The gateway reports a failure once it has accepted its
            // configuration.
            let _ = rustix::process::configure_io_flusher_behavior(true);
        }
        if matches!(&cli.command, Command::Shares(args) if args.relay) {
            return commands::share_agent::relay();
        }
        log::start_writer()?;
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        if daemon {
            // Block I/O has its own threads. A second worker for raft and gRPC would only add
            // wake-ups.
            runtime.worker_threads(1);
            dev::cut::listen();
        }
        let runtime = runtime.enable_all().build();
        let runtime =
            runtime.map_err(|error| Failure::new(format!("cannot start threads: {error}")))?;
        let outcome = runtime.block_on(async {
            if daemon {
                daemon::ignore_hangups()?;
            }
            let config = cli.config.as_deref();
            if purges::may_purge(&cli.name) {
                return purges::reporting(config, run(config, cli.command)).await;
            }
            run(config, cli.command).await
        });
        // Everything that needs a clean shutdown is closed, so do not wait for the remaining tasks.
        runtime.shutdown_background();
        outcome
    });
    match outcome {
        Err(failure) if check::is_requested(&args) => check::exit(Err(failure)),
        outcome => {
            log::finish();
            output::finish(outcome)
        }
    }
}

/// Each verb's future is boxed. One future for all verbs would be slow to compile.
fn run(config: Option<&Path>, verb: Command) -> LocalBoxFuture<'_, Outcome> {
    match verb {
        Command::Demo(args) => cli_dev::run_demo(args),
        Command::Dev(args) => cli_dev::run_dev(args),
        Command::Node(args) => Box::pin(commands::node::daemon(config, args)),
        Command::Gateway(args) => Box::pin(commands::gateway::daemon(config, args)),
        Command::Shares(args) => Box::pin(commands::share_agent::daemon(config, args)),
        Command::Csi(args) => Box::pin(commands::csi::run(*args)),
        Command::CsiProbe(args) => Box::pin(commands::csi::probe(args)),
        Command::KubernetesStorage(args) => cli_kubernetes::run_storage(*args),
        Command::KubernetesManager(args) => cli_kubernetes::run_manager(*args),
        Command::KubernetesManagerProbe { file } => cli_kubernetes::probe_manager(file),
        Command::Bootstrap(args) => cli_setup::run_bootstrap(*args),
        Command::Init(args) => Box::pin(commands::init::init(config, *args)),
        Command::Join(args) => Box::pin(commands::join::run(config, *args)),
        Command::Status(args) => Box::pin(commands::status::run(config, args)),
        Command::Upgrade(args) => cli_setup::run_upgrade(config, *args),
        Command::FinishUpgrade(args) => Box::pin(commands::finish_upgrade::run(config, args)),
        Command::ListNodes(args) => Box::pin(commands::node::list(config, args)),
        Command::ShowNode(args) => Box::pin(commands::node::show(config, args)),
        Command::ListPools(args) => Box::pin(commands::pools::list(config, args)),
        Command::ListGateways(args) => Box::pin(commands::gateway::list(config, args)),
        Command::ShowPool(args) => Box::pin(commands::pools::show(config, args)),
        Command::ShowGateway(args) => Box::pin(commands::gateway::show(config, args)),
        Command::SetPortal(args) => Box::pin(commands::portal::run(config, args)),
        Command::RemoveGateway(args) => Box::pin(commands::gateway::remove(config, args)),
        Command::CreateVolume(args) => Box::pin(commands::volume::create(config, args)),
        Command::ListVolumes(args) => Box::pin(commands::volume::list(config, args)),
        Command::ShowVolume(args) => Box::pin(commands::volume::show(config, args)),
        Command::DeleteVolume(args) => Box::pin(commands::volume::delete(config, args)),
        Command::UndeleteVolume(args) => Box::pin(commands::volume::undelete(config, args)),
        Command::ListTrash(args) => Box::pin(commands::volume::list_trash(config, args)),
        Command::EmptyTrash(args) => Box::pin(commands::volume::empty_trash(config, args)),
        Command::ExportVolume(args) => Box::pin(commands::volume::export(config, args)),
        Command::UnexportVolume(args) => Box::pin(commands::volume::unexport(config, args)),
        Command::ConnectVolume(args) => Box::pin(commands::connect::connect(config, args)),
        Command::DisconnectVolume(args) => Box::pin(commands::connect::disconnect(config, args)),
        Command::SetVolume(args) => Box::pin(commands::volume::set(config, args)),
        Command::RenameVolume(args) => Box::pin(commands::volume::rename(config, args)),
        Command::ResizeVolume(args) => Box::pin(commands::volume::resize(config, args)),
        Command::CloneVolume(args) => Box::pin(commands::volume::clone(config, *args)),
        Command::FlattenVolume(args) => Box::pin(commands::volume::flatten(config, args)),
        Command::ListChanges(args) => Box::pin(commands::changes::run(config, args)),
        Command::ServeNbd(args) => Box::pin(commands::serve_nbd::run(config, *args)),
        Command::Browse(args) => Box::pin(commands::browse::run(config, *args)),
        Command::RecoverVolume(args) => Box::pin(commands::volume::recover(config, args)),
        Command::RecoverCluster(args) => {
            Box::pin(commands::recovery::recover_cluster(config, args))
        }
        Command::ReadReplicas(args) => {
            Box::pin(async move { commands::recovery::read_replicas(&args).await })
        }
        Command::Access(verb) => Box::pin(commands::access::run(config, verb)),
        Command::Sharing(verb) => Box::pin(commands::volume::shares::run(config, verb)),
        Command::Healing(verb) => Box::pin(commands::healing::run(config, verb)),
        Command::Membership(verb) => Box::pin(commands::membership::run(config, verb)),
        Command::Security(verb) => Box::pin(commands::security::run(config, verb)),
        Command::Monitoring(verb) => cli_web::run(config, verb),
        Command::Events(verb) => Box::pin(commands::events::run(config, verb)),
        Command::Notifiers(verb) => Box::pin(commands::notifiers::run(config, verb)),
        Command::Findings(verb) => Box::pin(commands::findings::run(config, verb)),
        Command::Encryption(verb) => Box::pin(commands::encryption::run(config, verb)),
        Command::Image(verb) => Box::pin(commands::image::run(config, verb)),
        Command::Snapshots(verb) => Box::pin(commands::snapshots::run(config, verb)),
        Command::Backups(verb) => Box::pin(commands::backups::run(config, verb)),
        Command::Jobs(verb) => Box::pin(commands::jobs::run(config, verb)),
        Command::VerifyVolume(args) => Box::pin(commands::verify::verify(config, args)),
        Command::Drill(args) => Box::pin(commands::drill::run(config, *args)),
        Command::Bench(args) => cli_tools::run_bench(config, *args),
        Command::ScrubVolume(args) => Box::pin(commands::verify::scrub(config, args)),
        Command::CheckConfig(args) => Box::pin(async { commands::check_config::run(args) }),
        Command::CheckNetwork(args) => Box::pin(commands::check_network::run(config, args)),
        Command::SupportBundle(args) => Box::pin(commands::support::run(config, args)),
        Command::VolumeSession(args) => Box::pin(commands::connect::session(args)),
        Command::Generate(args) => Box::pin(async { commands::generate::run(command(), args) }),
        Command::Version => Box::pin(async {
            render::line(command().render_long_version().trim_end());
            Ok(())
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn usage_errors_exit_with_status_2() {
        for wrong in [
            &["cluster", "create-volume", "tank", "--size", "0GiB"][..],
            &["cluster", "create-volume", "tank", "--size", "1,5GiB"],
            &["cluster", "create-volume", "tank", "--size", "6KiB"],
            &[
                "cluster",
                "create-volume",
                "tank",
                "--size",
                "1GiB",
                "--replicas",
                "0",
            ],
            &[
                "cluster",
                "create-volume",
                "tank",
                "--size",
                "1GiB",
                "--chunk-size",
                "12KiB",
            ],
            &[
                "cluster",
                "create-volume",
                "tank",
                "--size",
                "1GiB",
                "--speed",
                "9",
            ],
            &["cluster", "create-volume", "--size", "1GiB"],
            &["cluster", "status", "--bogus"],
            &["cluster", "frobnicate"],
        ] {
            assert_eq!(
                Cli::try_parse_from(wrong).unwrap_err().exit_code(),
                2,
                "{wrong:?}"
            );
        }
    }
}
