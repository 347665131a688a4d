//! `cluster shares`.

use std::path::Path;

use clap::Args;
use cli_daemon::config_file::read_config;
use cli_host::root::Root;
use client_gateway::gateway::GatewayConfig;

use super::gateway::state_directory;
use crate::daemon::{StopSignals, become_io_flusher, end_on_panic, open_many_files};
use crate::failure::{Failure, Outcome};

/// `cluster shares`.
#[derive(Debug, Args)]
pub struct AgentArgs {
    /// Load kernel modules with the host's modprobe; for a container in the host's PID namespace
    #[arg(long)]
    enter_host: bool,
    /// Be the NFS relay of one share; only the agent gives this flag
    #[arg(long, hide = true)]
    pub(crate) relay: bool,
}

/// Call it before the process starts a thread.
pub(crate) fn relay() -> Outcome {
    let relay = cli_share::ConfinedRelay::new()?;
    crate::log::start_writer()?;
    end_on_panic();
    Ok(relay.run()?)
}

/// Serves the gateway's shares until a stop signal, then unmounts them.
pub async fn daemon(config: Option<&Path>, args: AgentArgs) -> Outcome {
    let path = config.ok_or_else(|| {
        Failure::usage("the share agent needs its gateway's configuration")
            .next("give --config gateway.toml; `cluster list-shares` lists the shares")
    })?;
    let config: GatewayConfig = read_config(path, "gateway")?;
    let stop = StopSignals::catch()?;
    end_on_panic();
    open_many_files();
    become_io_flusher();
    let root = if args.enter_host {
        Root::INIT
    } else {
        Root::Own
    };
    tokio::spawn(cli_host::shutdown::keep_armed(
        root,
        cli_host::shutdown::has_volume,
    ));
    let dir = state_directory(path, &config);
    let stop = Box::pin({
        let dir = dir.clone();
        async move {
            stop.ready_until_stopped().await;
            cli_daemon::shutdown::agent::wait(&dir).await;
        }
    });
    cli_share::run(dir, root, stop).await;
    Ok(())
}
