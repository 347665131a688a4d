//! The verbs for shares. The volume verbs do everything else to a share.

mod create;
mod requirements;

use std::net::IpAddr;
use std::path::Path;

use clap::{ArgGroup, Args, Subcommand};
use cli_base::status::shares;
use client_admin::admin::{Admin, ready_share_partner, share_state};
use proto_cluster::cluster::{ClusterStatus, IpNet, ShareChange, ShareOptions, VolumeInfo};
use serde_json::json;

use super::create::Switch;
use super::delete::{DeleteArgs, delete_if};
use crate::config::Cluster;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::volume::find;
use crate::{render, status};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a volume with a file system, and serve its files over NFS
    CreateShare(Box<create::CreateArgs>),
    /// List the shares, with their state, clients and space
    ListShares {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show one share: its state, its settings and its mount command
    ShowShare {
        /// The share
        name: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Delete a share with its files, into the trash if that is on
    DeleteShare(DeleteArgs),
    /// Change which networks may mount a share, and what their clients may do
    SetShare(SetArgs),
    /// Turn a share without clients into a block volume that keeps its contents
    UnshareVolume {
        /// The share
        name: String,
    },
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("setting").required(true).multiple(true)))]
pub(crate) struct SetArgs {
    /// The share
    name: String,
    /// Add an address or a network to the list, or let it write again; may be repeated
    #[arg(long, value_name = "NET", value_delimiter = ',', value_parser = network, group = "setting")]
    allow: Vec<IpNet>,
    /// Like --allow, for clients that may only read
    #[arg(long, value_name = "NET", value_delimiter = ',', value_parser = network, group = "setting")]
    allow_read_only: Vec<IpNet>,
    /// Remove an address or a network from the list; may be repeated
    #[arg(long, value_name = "NET", value_delimiter = ',', value_parser = network, group = "setting")]
    revoke: Vec<IpNet>,
    /// on: a client's root keeps its rights; a change restarts the server, so clients pause
    #[arg(long, value_enum, group = "setting")]
    trust_root: Option<Switch>,
    /// on: refuse writes from every client
    #[arg(long, value_enum, group = "setting", num_args = 0..=1, default_missing_value = "on")]
    read_only: Option<Switch>,
    /// on: admit clients from unprivileged ports, as behind NAT; any user there can then act as any
    /// other
    #[arg(long, value_enum, group = "setting")]
    any_port: Option<Switch>,
    /// on: look up each user's groups on the server; a change restarts the server
    #[arg(long, value_enum, group = "setting")]
    manage_gids: Option<Switch>,
    /// on: offer NFS 4.2 beside 4.1; a change restarts the server, and off breaks the mounts with 4.2
    #[arg(long, value_enum, group = "setting")]
    nfs_4_2: Option<Switch>,
}

/// Refuses a network that two flags name.
fn check_distinct(flags: &[(&str, &[IpNet])]) -> Outcome {
    for (index, (flag, networks)) in flags.iter().enumerate() {
        for (other, others) in &flags[index + 1..] {
            if let Some(both) = networks.iter().find(|it| others.contains(it)) {
                return Err(Failure::usage(format!(
                    "{flag} and {other} both name {both}"
                )));
            }
        }
    }
    Ok(())
}

/// Host bits are refused, because dropping them could admit more hosts than were meant.
fn network(text: &str) -> Result<IpNet, String> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return Ok(address.to_canonical().into());
    }
    let Ok(network) = text.parse::<IpNet>() else {
        return Err("write an address or a network, such as 10.0.0.0/24".into());
    };
    if network != network.trunc() {
        return Err(format!(
            "it has host bits; write {} for the network, or {} for the one host",
            network.trunc(),
            network.addr()
        ));
    }
    Ok(network)
}

pub(crate) async fn run(config: Option<&Path>, verb: Verb) -> Outcome {
    match verb {
        Verb::CreateShare(args) => create::run(config, *args).await,
        Verb::ListShares { json } => list(&Cluster::find(config)?.admin(), json).await,
        Verb::ShowShare { name, json } => show(&Cluster::find(config)?.admin(), &name, json).await,
        Verb::DeleteShare(args) => {
            delete_if(config, args, |volume| require_share(volume).map(drop)).await
        }
        Verb::SetShare(args) => set(config, args).await,
        Verb::UnshareVolume { name } => unshare(&Cluster::find(config)?.admin(), &name).await,
    }
}

async fn list(admin: &Admin, json: bool) -> Outcome {
    let status = admin.status_or_stale().await?;
    let listed = shares::listed(&status.view);
    if json {
        let all: Vec<_> = listed
            .iter()
            .map(|it| shares::as_json(&status, it))
            .collect();
        render::json(&json!({"stale": status.stale, "shares": all}));
        return Ok(());
    }
    render::warn_stale(status.stale);
    render::line(shares::table(&status, &listed));
    for volume in listed {
        print_warnings(&status, volume);
    }
    Ok(())
}

async fn show(admin: &Admin, name: &str, json: bool) -> Outcome {
    let status = admin.status_or_stale().await?;
    let volume = find(&status, name)?;
    require_share(volume)?;
    if json {
        let mut value = shares::as_json(&status, volume);
        value["stale"] = json!(status.stale);
        render::json(&value);
        return Ok(());
    }
    render::warn_stale(status.stale);
    render::line(shares::table(&status, &[volume]));
    render::line(format!("\n{}\n", describe(volume).join("\n")));
    print_mount(&status, volume);
    Ok(())
}

async fn set(config: Option<&Path>, args: SetArgs) -> Outcome {
    let name = &args.name;
    check_distinct(&[
        ("--allow", &args.allow),
        ("--allow-read-only", &args.allow_read_only),
        ("--revoke", &args.revoke),
    ])?;
    let admin = Cluster::find(config)?.admin();
    let volume = admin.volume(name).await?;
    let listed = &require_share(&volume)?.allow;
    if let Some(unknown) = args.revoke.iter().find(|it| !listed.contains(*it)) {
        return Err(
            Failure::new(format!("{unknown} is not on the list of share {name}"))
                .of_kind(ErrorKind::NotFound)
                .next(format!(
                    "give a network as `cluster show-share {name}` lists it"
                )),
        );
    }
    let is_on = |switch: Switch| switch == Switch::On;
    let change = ShareChange {
        is_shared: None,
        allow: args.allow.into_iter().collect(),
        revoke: args.revoke.into_iter().collect(),
        allow_read_only: args.allow_read_only.into_iter().collect(),
        trust_root: args.trust_root.map(is_on),
        read_only: args.read_only.map(is_on),
        any_port: args.any_port.map(is_on),
        manage_gids: args.manage_gids.map(is_on),
        nfs_4_2: args.nfs_4_2.map(is_on),
    };
    admin.change_share(&volume, change).await?;
    let status = admin.status().await?;
    let volume = find(&status, name)?;
    render::result(&shares::as_json(&status, volume));
    render::line(describe(volume).join("\n"));
    print_warnings(&status, volume);
    Ok(())
}

async fn unshare(admin: &Admin, name: &str) -> Outcome {
    let volume = admin.volume(name).await?;
    require_share(&volume)?;
    let change = ShareChange {
        is_shared: Some(false),
        ..ShareChange::default()
    };
    admin.change_share(&volume, change).await?;
    let after = admin.status().await?;
    render::result(&status::volume_json(&after, find(&after, name)?));
    render::line(format!(
        "volume {name} is no longer a share; its ext4 has the files in the directory files/"
    ));
    render::aside(sharing_hint(name));
    Ok(())
}

fn require_share(volume: &VolumeInfo) -> Outcome<&ShareOptions> {
    volume.share().ok_or_else(|| {
        Failure::new(format!("volume {} is not a share", volume.name))
            .of_kind(ErrorKind::WrongState)
            .next("`cluster list-shares` lists the shares")
    })
}

/// How to serve a volume that holds a share's file system.
pub(super) fn sharing_hint(name: &str) -> String {
    format!("`cluster create-share {name} --existing --floating-ip ADDR/PREFIX` serves its files")
}

/// A share's settings in words, one line each.
pub(super) fn describe(volume: &VolumeInfo) -> Vec<String> {
    let Some(share) = volume.share() else {
        return Vec::new();
    };
    let root = if share.trust_root {
        "trusted"
    } else {
        "squashed"
    };
    let mut lines = Vec::new();
    for network in &share.allow {
        let rights = if share.allow_read_only.contains(network) {
            " (read-only)"
        } else {
            ""
        };
        lines.push(format!("{:<12} {network}{rights}", "allow"));
    }
    lines.push(format!("{:<12} {root}", "root"));
    for (is_set, key, words) in [
        (share.read_only, "clients", "may only read"),
        (share.any_port, "ports", "any"),
        (share.manage_gids, "groups", "looked up on the server"),
    ] {
        if is_set {
            lines.push(format!("{key:<12} {words}"));
        }
    }
    lines
}

/// Prints the share's state and its mount command.
pub(super) fn print_mount(status: &ClusterStatus, volume: &VolumeInfo) {
    let name = &volume.name;
    render::line(format!(
        "share {name}: {}",
        share_state(status, volume).word()
    ));
    if let Some(command) = shares::mount_command(&status.view, volume) {
        render::line(command);
    }
    if volume.partner().is_some() && volume.options.failover.floating_ip.is_none() {
        render::aside("without a floating address, this mount does not follow a failover");
    }
    print_warnings(status, volume);
}

fn print_warnings(status: &ClusterStatus, volume: &VolumeInfo) {
    let name = &volume.name;
    let state = share_state(status, volume);
    if let Some(reason) = state.reason() {
        render::aside(format!("warning: volume {name}: {reason}"));
    }
    if state.served().is_some()
        && volume.partner().is_some()
        && let Err(reason) = ready_share_partner(status, volume)
    {
        render::aside(format!("warning: share {name} cannot fail over: {reason}"));
    }
    if volume.share().is_some_and(|share| share.allow.is_empty()) {
        render::aside(format!(
            "share {name} admits no client yet: run `cluster set-share {name} --allow NET`"
        ));
    }
}
