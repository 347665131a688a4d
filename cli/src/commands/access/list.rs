//! `cluster allow-initiator` and `revoke-initiator`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use ipnet::IpNet;
use proto::cluster::*;
use proto::level::FeatureLevel;

use super::read_identity;
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::render;
use crate::volume::{access, find};

/// `cluster allow-initiator`.
#[derive(Debug, Args)]
pub struct AllowArgs {
    /// The volume
    volume: String,
    /// The initiator's name, or '*' for every initiator that has no entry of its own
    #[arg(value_name = "IQN", value_parser = initiator_name)]
    initiator: String,
    /// Admit it only from this address or network, such as 10.0.0.0/24; may be repeated [default: any]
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
}

/// `cluster revoke-initiator`.
#[derive(Debug, Args)]
pub struct RevokeArgs {
    /// The volume
    volume: String,
    /// The entry's initiator name
    #[arg(value_name = "IQN", value_parser = initiator_name)]
    initiator: String,
}

fn network(text: &str) -> Result<IpNet, String> {
    let network = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(|ip| ip.to_canonical().into()));
    network.map(|network| network.trunc()).map_err(|_| "write an address or a network, such as 10.0.0.0/24".into())
}

impl AllowArgs {
    fn chap(&self) -> Outcome<Option<Chap>> {
        let read = |user: &Option<String>, file: &Option<PathBuf>| {
            user.as_ref().zip(file.as_ref()).map(|(user, file)| read_identity(user, file)).transpose()
        };
        let Some(initiator) = read(&self.chap_user, &self.chap_secret_file)? else { return Ok(None) };
        let target = read(&self.mutual_chap_user, &self.mutual_chap_secret_file)?;
        if target.as_ref().is_some_and(|target| target.secret == initiator.secret) {
            return Err(Failure::usage("the two secrets of mutual CHAP must differ").next("make a second secret"));
        }
        Ok(Some(Chap { initiator, target }))
    }
}

/// The gateway that serves the volume, if it is a remote one. Such a gateway ignores access lists.
fn remote_owner<'a>(status: &ClusterStatus, volume: &'a VolumeInfo) -> Option<&'a str> {
    volume.export.as_deref().filter(|gateway| status.view.is_remote(gateway))
}

pub(super) async fn allow(config: Option<&Path>, args: AllowArgs) -> Outcome {
    let chap = args.chap()?;
    let AllowArgs { volume: name, initiator, network: networks, read_only, .. } = args;
    let entry = AccessEntry { initiator: initiator.clone(), networks, read_only, chap: None };
    entry.check().map_err(Failure::usage)?;
    let cluster = Cluster::find(config)?;
    let status = cluster.status(false).await?;
    let before = find(&status, &name)?;
    let level = status.view.feature_level.require(FeatureLevel::ACCESS_LISTS, "an access list");
    level.map_err(|refusal| Failure::new(refusal.to_string()))?;
    let revision = access::allow(&cluster, before, entry, chap.as_ref(), false).await?;
    let sessions = access::wait_enforced(&cluster, &name, revision).await?;

    let status = cluster.status(false).await?;
    let after = &find(&status, &name)?.access;
    render::line(access::table(&after.entries));
    if let Some(gateway) = remote_owner(&status, before) {
        render::aside(format!(
            "warning: remote gateway {gateway} admits only its own host, so this list applies once another gateway \
             serves volume {name}"
        ));
        return Ok(());
    }
    if !before.access.restricted {
        render::aside(format!("volume {name} now admits only these initiators"));
    }
    if chap.is_none() && before.access.entry(&initiator).is_some_and(|old| old.chap.is_some()) {
        render::aside(format!(
            "warning: {initiator} no longer needs CHAP, because this command replaced its whole entry"
        ));
    }
    for session in sessions {
        let why = match after.entry_for(&session.initiator).map(|entry| entry.chap.as_ref()) {
            None => "is not on the list",
            Some(Some(chap)) if chap.user != session.chap_user => "did not use the CHAP credentials of its entry",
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
    let RevokeArgs { volume: name, initiator } = args;
    let cluster = Cluster::find(config)?;
    let status = cluster.status(false).await?;
    let volume = find(&status, &name)?;
    if !volume.access.restricted {
        return Err(Failure::new(format!("volume {name} has no access list, so it admits any initiator"))
            .next(format!("run `cluster allow-initiator {name} IQN` for each initiator that needs it")));
    }
    if volume.access.entry(&initiator).is_none() {
        return Err(Failure::new(format!("{initiator} is not on the access list of volume {name}"))
            .next(format!("`cluster show-volume {name}` shows the list")));
    }
    let revoked = cluster.control.revoke_initiator(volume.id, &initiator).await;
    let revision = revoked.map_err(|error| Failure::control(&format!("revoking {initiator}"), &error))?;
    access::wait_enforced(&cluster, &name, revision).await?;
    let removed = format!("removed {initiator} from the access list of volume {name}");
    if let Some(gateway) = remote_owner(&status, volume) {
        render::aside(format!("{removed}; remote gateway {gateway} ignores that list, and admits only its own host"));
        return Ok(());
    }
    render::aside(format!("{removed}, and ended its sessions"));
    if initiator != ANY_INITIATOR && volume.access.entry(ANY_INITIATOR).is_some() {
        render::aside("warning: it can still log in on the terms of the entry '*'");
    }
    Ok(())
}
