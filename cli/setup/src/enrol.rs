//! Joins this host's node, or its gateway with witnesses, to a cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use client_control::control::{JoinError, JoinFailure, JoinPlan, Joined, MemberPlan, join_cluster};
use client_gateway::gateway::GatewayConfig;
use node_daemon::daemon::identity;
use proto_base::id::NodeId;
use proto_cluster::cluster::{MAX_NODES, Refusal, RefusalCode};
use proto_tls::tls::{Token, identity_in};

use super::host::{Host, HostArgs, Installed, failure};
use super::network::{self, GATEWAY_PORTS, NODE_PORTS};
use super::plan::{Plan, Wish};
use super::service::Daemon;
use super::{files, kept, layout};
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::render;

/// The portal of a new gateway. Only its own host can log in there.
pub(super) const DEFAULT_PORTAL: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 3260);

/// The options of `cluster join --gateway`.
pub struct GatewayOptions {
    /// Whether to offer witnesses.
    pub vote: bool,
    pub remote: bool,
    pub portal: Option<SocketAddr>,
    pub nvme_port: Option<u16>,
    pub advertise: Option<String>,
}

/// Joins as a storage node, and starts it.
pub async fn join_node(args: &HostArgs, token: &Token, name: Option<&str>) -> Outcome<Installed> {
    join_node_as(args, token, name, None).await
}

/// Like [`join_node`]. A host whose pools are empty takes the place of the stopped node `replaced`.
/// Its pools get their default names, so the node recreates the replicas there as after a lost
/// disk.
pub async fn join_node_as(
    args: &HostArgs,
    token: &Token,
    name: Option<&str>,
    replaced: Option<NodeId>,
) -> Outcome<Installed> {
    let host = Host::open(args, Daemon::Node).await?;
    let is_configured = host.is_configured();
    if !is_configured {
        let request = |plan: &Plan| {
            let [control_addr, data_addr] = NODE_PORTS.map(|offset| plan.public_addr(offset));
            let node = MemberPlan {
                name: plan.name.clone(),
                control_addr,
                data_addr,
                tls: host.tls(),
            };
            JoinPlan {
                node: Some(node),
                former_node: plan.former_node.or(replaced),
                ..JoinPlan::default()
            }
        };
        let (mut plan, joined) = enrol(&host, token, name, String::new(), request).await?;
        plan.pools.create().await?;
        if let Some(node) = joined.members.first()
            && plan.former_node.is_some()
        {
            kept::adopt(&mut plan.pools.pools, &plan.kept, &joined.view, node).await?;
        } else if replaced.is_some() {
            kept::mark_as_replaced(&plan.pools.pools)?;
        }
        configure_members(&host, &plan, &joined)?;
    }
    let (identity, name) = host.configured(Some(token.cluster), name).await?;
    host.start(&identity, name, is_configured).await
}

/// Joins as a witness without a gateway, and starts it.
pub async fn join_witness(
    args: &HostArgs,
    token: &Token,
    name: Option<&str>,
) -> Outcome<Installed> {
    let name = name.map_or_else(super::plan::host_name, |name| Ok(name.to_owned()))?;
    // A witness's files are named after it.
    if ["admin", "cluster", "gateway", "node"].contains(&name.as_str()) {
        return Err(Failure::usage(format!("a witness cannot be named {name}"))
            .next("give another name with --name"));
    }
    let host = Host::open(args, Daemon::Witness(name.clone())).await?;
    let is_configured = host.is_configured();
    if !is_configured {
        let request = |plan: &Plan| {
            let control_addr = plan.addr(GATEWAY_PORTS[0]);
            let witness = MemberPlan {
                name: name.clone(),
                control_addr,
                data_addr: String::new(),
                tls: host.tls(),
            };
            JoinPlan {
                witnesses: vec![witness],
                ..JoinPlan::default()
            }
        };
        let (plan, joined) = enrol(&host, token, Some(&name), String::new(), request).await?;
        if joined.members.is_empty() {
            discard_keys(host.layout.state(&name));
            layout::remove(&host.journal())?;
            return Err(Failure::new(format!("the cluster did not take {name} as a witness"))
                .of_kind(ErrorKind::WrongState)
                .next("use a token that was made without --no-vote; after an upgrade, run `cluster finish-upgrade`"));
        }
        configure_members(&host, &plan, &joined)?;
    }
    let (identity, name) = host.configured(Some(token.cluster), Some(&name)).await?;
    host.start(&identity, name, is_configured).await
}

/// Joins as a gateway with as many witnesses as the cluster needs, and starts them.
pub async fn join_gateway(
    args: &HostArgs,
    token: &Token,
    name: Option<&str>,
    options: GatewayOptions,
) -> Outcome<Installed> {
    let host = Host::open(args, Daemon::Gateway).await?;
    let is_configured = host.is_configured();
    if !is_configured {
        configure_gateway(&host, token, name, options).await?;
    }
    let (identity, name) = host.configured(Some(token.cluster), name).await?;
    host.start(&identity, name, is_configured).await
}

/// Gets the identities of a gateway and its witnesses, and writes their files.
pub(super) async fn configure_gateway(
    host: &Host<'_>,
    token: &Token,
    name: Option<&str>,
    options: GatewayOptions,
) -> Outcome {
    let may_move = options.portal.is_none() && host.args.dir.is_some();
    let portal = network::free_ports(
        options.portal.unwrap_or(DEFAULT_PORTAL.into()),
        &[0],
        may_move,
        "--portal",
    )?;
    if let Some(port) = options.nvme_port {
        if port == portal.port() {
            return Err(
                Failure::usage(format!("--nvme-port {port} is the iSCSI portal's port"))
                    .next("choose another"),
            );
        }
        network::free_ports(
            SocketAddr::new(portal.ip(), port),
            &[0],
            false,
            "--nvme-port",
        )?;
    }
    let draft = GatewayConfig {
        portal: portal.to_string(),
        advertise: options.advertise,
        ..Default::default()
    };
    let advertise = draft
        .advertised()
        .map_err(|error| Failure::usage(format!("--{error}")))?;
    let request = |plan: &Plan| {
        let witness = |(daemon, offset): (&Daemon, u16)| MemberPlan {
            name: daemon.file().into(),
            control_addr: plan.addr(offset),
            data_addr: String::new(),
            tls: host.layout.tls(daemon.file()),
        };
        let daemons = host.daemons_of(&plan.name);
        let offered = daemons
            .iter()
            .zip(GATEWAY_PORTS)
            .filter(|(daemon, _)| options.vote && **daemon != host.daemon);
        let gateway = Some((plan.name.clone(), host.tls()));
        JoinPlan {
            witnesses: offered.map(witness).collect(),
            gateway,
            ..JoinPlan::default()
        }
    };
    let (plan, joined) = enrol(host, token, name, options.vote.to_string(), request).await?;
    configure_members(host, &plan, &joined)?;
    let cluster = joined.view.definition();
    let listen = plan.addr(GATEWAY_PORTS[2]);
    files::gateway(
        host,
        &cluster,
        (&plan.name, &listen),
        (portal, options.nvme_port),
        advertise.as_deref(),
        options.remote,
    )
}

fn configure_members(host: &Host<'_>, plan: &Plan, joined: &Joined) -> Outcome {
    let cluster = joined.view.definition();
    files::cluster(host, &cluster, &joined.view.iqn_prefix)?;
    joined.members.iter().try_for_each(|member| {
        // A reinstalled node stays in its zone.
        let zone = joined.view.healing.zones.get(&member.id);
        files::member(host, member, zone, plan, |config| {
            identity::join(config, &cluster).map_err(failure)
        })
    })
}

/// Makes the join call. After a refusal, the host is as it was before.
async fn enrol(
    host: &Host<'_>,
    token: &Token,
    name: Option<&str>,
    options: String,
    request: impl Fn(&Plan) -> JoinPlan,
) -> Outcome<(Plan, Joined)> {
    let mut plan = Plan::make(
        host,
        Wish {
            cluster: Some((token.cluster, &token.addrs)),
            name,
            options,
        },
    )
    .await?;
    // Several --dir set-ups can share a host name, so each takes the first free number.
    let stem = plan.name.clone();
    let may_number = name.is_none() && host.args.dir.is_some() && plan.former_node.is_none();
    let mut numbers = 2..=MAX_NODES;
    loop {
        let dirs = host
            .daemons_of(&plan.name)
            .into_iter()
            .map(|daemon| host.layout.state(daemon.file()));
        let dirs: Vec<PathBuf> = dirs.collect();
        plan.store(host)?;
        let outdated = set_aside(host, &plan)?;
        dirs.iter()
            .try_for_each(|dir| layout::make_dir(dir, 0o700))?;
        let admin = plan
            .wants_admin
            .then(|| (plan.name.clone(), host.layout.admin()));
        let asked = JoinPlan {
            host: host.args.failure_domain.clone(),
            admin,
            ..request(&plan)
        };
        let JoinFailure { error, code } = match join_cluster(token, &asked).await {
            Ok(joined) => {
                let is_taken = |dir: &&PathBuf| {
                    joined
                        .members
                        .iter()
                        .any(|member| dir.ends_with(&member.name))
                };
                let own = host.layout.state(host.daemon.file());
                dirs.iter()
                    .filter(|dir| **dir != own && !is_taken(dir))
                    .for_each(discard_keys);
                for RenamedConfig { backup, .. } in outdated {
                    render::aside(format!(
                        "the earlier configuration is now {}; copy your changes from it",
                        backup.display()
                    ));
                }
                return Ok((plan, joined));
            }
            Err(error) => error,
        };
        let is_admin_taken = code == Some(RefusalCode::AdminExists);
        let is_taken = is_admin_taken || is_name_taken(&error, &plan.name);
        // An earlier attempt may have succeeded, so a repetition keeps the keys unless its name is
        // another host's.
        if is_taken || error.is_refusal() && !plan.is_resumed {
            dirs.iter().for_each(discard_keys);
            if !host.has_admin() {
                let _ = std::fs::remove_dir_all(host.layout.admin());
            }
            outdated
                .iter()
                .try_for_each(|renamed| layout::rename(&renamed.backup, &renamed.config))?;
            layout::remove(&host.journal())?;
        }
        let kind = if is_taken {
            ErrorKind::AlreadyExists
        } else {
            kind_of(&error)
        };
        let failure = explain(error)
            .of_kind(kind)
            .while_doing(&format!("{} cannot join", plan.name));
        match numbers.next() {
            Some(number) if is_taken && may_number => {
                plan.name = format!("{stem}-{number}");
                plan.is_resumed = false;
            }
            _ if is_taken && host.daemon == Daemon::Node && plan.former_node.is_none() => {
                return Err(failure.next(
                    "if this host is that node, mount its old pools and give them with --pool; otherwise give --name, \
                     or remove the other host from the cluster first",
                ));
            }
            _ if is_admin_taken && plan.former_node.is_some() => {
                let name = &plan.name;
                return Err(failure.next(format!(
                    "run `cluster revoke-admin {name}`, or use a token without --admin"
                )));
            }
            _ if is_taken => {
                return Err(
                    failure.next("give --name, or remove the other host from the cluster first")
                );
            }
            _ => return Err(failure),
        }
    }
}

struct RenamedConfig {
    config: PathBuf,
    backup: PathBuf,
}

/// Renames the files of daemons whose state is gone. With the new identities, they would pass for a
/// finished set-up.
fn set_aside(host: &Host<'_>, plan: &Plan) -> Outcome<Vec<RenamedConfig>> {
    let daemons = host.daemons_of(&plan.name);
    let stateless = daemons
        .iter()
        .filter(|daemon| matches!(identity_in(host.layout.tls(daemon.file())), Ok(None)));
    let configs = stateless
        .map(|daemon| host.layout.config(daemon.file()))
        .filter(|file| files::is_generated(file));
    let renames: Vec<_> = configs
        .map(|config| RenamedConfig {
            backup: config.with_added_extension("old"),
            config,
        })
        .collect();
    renames
        .iter()
        .try_for_each(|renamed| layout::rename(&renamed.config, &renamed.backup))?;
    Ok(renames)
}

/// Keeps the step apart from the cause, for `--json` and `bootstrap`.
fn explain(error: JoinError) -> Failure {
    match error {
        JoinError::NoAnswer { last, .. } => Failure::new(format!(
            "no storage node in the token completed the join ({last})"
        ))
        .next("check that the node runs and that its port is reachable, then repeat the command"),
        other => failure(other),
    }
}

fn kind_of(error: &JoinError) -> ErrorKind {
    match error {
        JoinError::Credentials(_) => ErrorKind::WrongState,
        JoinError::Refused(_) | JoinError::WrongCluster { .. } => ErrorKind::Invalid,
        JoinError::NoAnswer { .. } => ErrorKind::Unavailable,
        JoinError::Incomplete(_) => ErrorKind::Interrupted,
    }
}

/// Whether another host has `name`, as the name of a member or a gateway.
fn is_name_taken(error: &JoinError, name: &str) -> bool {
    matches!(error, JoinError::Refused(Refusal::AlreadyExists { name: taken, .. }) if taken.starts_with(name))
}

/// Removes the unused keys in a daemon's directory, and the directory if that empties it.
fn discard_keys(dir: impl AsRef<Path>) {
    let _ = std::fs::remove_dir_all(dir.as_ref().join("tls"));
    let _ = std::fs::remove_dir(dir);
}
