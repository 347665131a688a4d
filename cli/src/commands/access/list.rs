//! `cluster allow-initiator` and `revoke-initiator`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use cli_base::access;
use cli_base::chap::{DhchapArgs, read_identity};
use client_admin::admin::{AccessChange, AllowInitiator};
use ipnet::IpNet;
use proto_cluster::cluster::*;
use serde_json::json;

use crate::commands::repeat::IfExists;
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::render;

/// `cluster allow-initiator`.
#[derive(Debug, Args)]
pub struct AllowArgs {
    /// The volume
    volume: String,
    /// The initiator's name or host NQN, or '*' for every initiator that has no entry of its own
    #[arg(value_name = "IQN|NQN", value_parser = initiator_name)]
    initiator: String,
    /// Admit it only from this address or network, such as 10.0.0.0/24; may be repeated
    /// [default: any]
    #[arg(long, value_name = "CIDR", value_delimiter = ',', value_parser = network)]
    network: Vec<IpNet>,
    /// Present the disk as write-protected
    #[arg(long)]
    read_only: bool,
    /// Require CHAP with this user name
    #[arg(long, value_name = "USER", requires = "chap_secret_file", value_parser = chap_user)]
    chap_user: Option<String>,
    /// File with the initiator's secret of 12 to 255 bytes; - reads standard input
    #[arg(long, value_name = "FILE", requires = "chap_user")]
    chap_secret_file: Option<PathBuf>,
    /// Offer mutual CHAP, in which the target authenticates itself with this user name
    #[arg(long, value_name = "USER", requires_all = ["chap_user", "mutual_chap_secret_file"], value_parser = chap_user)]
    mutual_chap_user: Option<String>,
    /// File with the target's secret, which must differ from the initiator's
    #[arg(long, value_name = "FILE", requires = "mutual_chap_user")]
    mutual_chap_secret_file: Option<PathBuf>,
    #[command(flatten)]
    dhchap: DhchapArgs,
}

/// `cluster revoke-initiator`.
#[derive(Debug, Args)]
pub struct RevokeArgs {
    /// The volume
    volume: String,
    /// The entry's initiator name
    #[arg(value_name = "IQN|NQN", value_parser = initiator_name)]
    initiator: String,
    #[command(flatten)]
    if_exists: IfExists,
}

fn network(text: &str) -> Result<IpNet, String> {
    let network = text
        .parse::<IpNet>()
        .or_else(|_| text.parse::<IpAddr>().map(|ip| ip.to_canonical().into()));
    network
        .map(|network| network.trunc())
        .map_err(|_| "write an address or a network, such as 10.0.0.0/24".into())
}

impl AllowArgs {
    fn chap(&self) -> Outcome<Option<Chap>> {
        let is_nvme = Protocol::of_name(&self.initiator) == Protocol::Nvme;
        if is_nvme && self.chap_user.is_some() {
            return Err(Failure::usage("an NVMe host cannot use CHAP")
                .next("give a key with --dhchap-secret-file"));
        }
        if self.dhchap.is_given() {
            if !is_nvme && self.initiator != ANY_INITIATOR {
                return Err(Failure::usage("an iSCSI initiator cannot use DH-HMAC-CHAP")
                    .next("give a secret with --chap-user and --chap-secret-file"));
            }
            return self.dhchap.read();
        }
        let read = |user: &Option<String>, file: &Option<PathBuf>| {
            user.as_ref()
                .zip(file.as_ref())
                .map(|(user, file)| read_identity(user, file))
                .transpose()
        };
        let Some(initiator) = read(&self.chap_user, &self.chap_secret_file)? else {
            return Ok(None);
        };
        let target = read(&self.mutual_chap_user, &self.mutual_chap_secret_file)?;
        if target
            .as_ref()
            .is_some_and(|target| target.secret == initiator.secret)
        {
            return Err(Failure::usage("the two secrets of mutual CHAP must differ")
                .next("make a second secret"));
        }
        Ok(Some(Chap { initiator, target }))
    }
}

pub(super) async fn allow(config: Option<&Path>, args: AllowArgs) -> Outcome {
    let chap = args.chap()?;
    let has_chap = chap.is_some();
    let AllowArgs {
        volume: name,
        initiator,
        network: networks,
        read_only,
        ..
    } = args;
    let request = AllowInitiator {
        volume: name.clone(),
        initiator: initiator.clone(),
        networks,
        read_only,
        chap,
    };
    request.entry()?;
    let AccessChange {
        before,
        after,
        sessions,
        remote_owner,
    } = Cluster::find(config)?
        .admin()
        .allow_initiator(request)
        .await?;
    render::result(&json!({"volume": name, "access": access::json(&after)}));
    render::line(access::table(&after.entries));
    if let Some(gateway) = remote_owner {
        render::aside(format!(
            "warning: remote gateway {gateway} admits only its own host, so this list applies once another gateway \
             serves volume {name}"
        ));
        return Ok(());
    }
    if !before.restricted {
        render::aside(format!("volume {name} now admits only these initiators"));
    }
    if !has_chap
        && before
            .entry(&initiator)
            .is_some_and(|old| old.chap.is_some())
    {
        render::aside(format!(
            "warning: {initiator} no longer needs CHAP, because this command replaced its whole entry"
        ));
    }
    for session in sessions {
        let why = match after
            .entry_for(&session.initiator)
            .map(|entry| entry.chap.as_ref())
        {
            None => "is not on the list",
            Some(Some(chap))
                if ![chap.user.as_str(), DHCHAP_USER].contains(&session.chap_user.as_str()) =>
            {
                "did not use the CHAP credentials of its entry"
            }
            Some(_) => continue,
        };
        render::aside(format!(
            "warning: {} at {} {why}, so it stays logged in but cannot reconnect; `cluster disconnect-initiator` ends \
             its session now",
            session.initiator, session.address
        ));
    }
    Ok(())
}

pub(super) async fn revoke(config: Option<&Path>, args: RevokeArgs) -> Outcome {
    let RevokeArgs {
        volume: name,
        initiator,
        if_exists,
    } = args;
    let admin = Cluster::find(config)?.admin();
    let Some(AccessChange {
        after,
        remote_owner,
        ..
    }) = if_exists.found(admin.revoke_initiator(&name, &initiator).await)?
    else {
        return Ok(());
    };
    render::result(&json!({"volume": name, "access": access::json(&after)}));
    let removed = format!("removed {initiator} from the access list of volume {name}");
    if let Some(gateway) = remote_owner {
        render::aside(format!(
            "{removed}; remote gateway {gateway} ignores that list, and admits only its own host"
        ));
        return Ok(());
    }
    render::aside(format!("{removed}, and ended its sessions"));
    if initiator != ANY_INITIATOR && after.entry(ANY_INITIATOR).is_some() {
        render::aside("warning: it can still log in on the terms of the entry '*'");
    }
    Ok(())
}
