//! Warns of the broken links of a joining host.

use std::path::Path;
use std::time::Duration;

use cli_base::network::check_new_host;
use proto_cluster::cluster::{GatewayInfo, Principal, Reason};
use proto_tls::tls::Tls;

use super::host::{HostArgs, Installed};
use super::layout::Layout;
use super::service::Daemon;
use crate::config::ClusterConfig;
use crate::render;

const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks the links of a host that has joined. Only daemons that systemd runs can be probed.
pub async fn check_links(args: &HostArgs, installed: &Installed) {
    let mut daemons = vec![
        Daemon::Node,
        Daemon::Gateway,
        Daemon::Witness(installed.name.clone()),
    ];
    daemons.extend(installed.witnesses.iter().cloned().map(Daemon::Witness));
    let running = if installed.start.is_empty() {
        &daemons[..]
    } else {
        &[]
    };
    if let Ok(layout) = Layout::new(args.dir.as_deref())
        && let Some(first) = daemons.iter().find(|it| layout.config(it.file()).exists())
    {
        warn(&layout, first, running).await;
    }
}

/// Warns of every fault, and returns the first.
pub(super) async fn warn(layout: &Layout, own: &Daemon, running: &[Daemon]) -> Option<Reason> {
    let Some(faults) = find_faults(layout, own, running).await else {
        render::aside("note: this host's links are untested; `cluster check-network` tests them");
        return None;
    };
    for reason in &faults {
        render::aside(format!(
            "warning: {reason}; `cluster check-network` tests every link"
        ));
    }
    faults.into_iter().next()
}

async fn find_faults(layout: &Layout, own: &Daemon, running: &[Daemon]) -> Option<Vec<Reason>> {
    let identity_of = |daemon: &Daemon| identity(&layout.tls(daemon.file()));
    let (tls, own) = identity_of(own)?;
    let listening: Vec<Principal> = running
        .iter()
        .filter_map(identity_of)
        .map(|(_, it)| it)
        .collect();
    let cluster = ClusterConfig::load(&layout.config("cluster")).ok()?;
    let control = super::ready::client_as(tls, layout, &cluster);
    let mut status = tokio::time::timeout(STATUS_TIMEOUT, control.status(false))
        .await
        .ok()?
        .ok()?;
    // A gateway registers when it starts. Until then it needs only a name, because no peer dials it.
    if let Principal::Gateway(name) = &own
        && status
            .view
            .gateway(name)
            .is_none_or(|it| it.control_addr.is_empty())
    {
        status.view.gateways.push(GatewayInfo {
            name: name.clone(),
            control_addr: "0.0.0.0:0".into(),
            portal: String::new(),
            nvme_portal: None,
        });
    }
    Some(check_new_host(&status, control.tls(), &own, &listening).await)
}

fn identity(dir: &Path) -> Option<(Tls, Principal)> {
    if !dir.exists() {
        return None;
    }
    let tls = Tls::open(dir).ok()?;
    let principal = tls.identity()?.principal;
    Some((tls, principal))
}
