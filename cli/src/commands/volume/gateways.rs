//! The flags that choose a volume's owner and partner.

use clap::Args;
use proto::cluster::{ClusterStatus, GatewayInfo, VolumeInfo};
use proto::level::FeatureLevel;
use proto::runtime::address;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::gateway;

#[derive(Debug, Args)]
#[group(skip)]
pub(super) struct Gateways {
    /// The gateway to export it from; a second one becomes the partner [default: the running gateway with the fewest
    /// exports]
    #[arg(long)]
    gateway: Vec<String>,
    /// Also export it from a partner gateway, which takes over if the owner is lost
    #[arg(long)]
    ha: bool,
}

impl Gateways {
    /// Checks what needs no cluster.
    pub(super) fn check(&self, no_ha: bool) -> Outcome {
        match &self.gateway[..] {
            [_, _, _, ..] => Err(Failure::usage("a volume has at most two gateways: give --gateway once or twice")),
            [owner, partner] if owner == partner => {
                Err(Failure::usage(format!("--gateway names {owner} twice: the partner must be another gateway")))
            }
            [_, _] if no_ha => Err(Failure::usage("--no-ha leaves one gateway: give --gateway at most once")),
            _ => Ok(()),
        }
    }

    /// Whether the choice of the owner is left to the command.
    pub(super) fn is_unnamed(&self) -> bool {
        self.gateway.is_empty()
    }

    /// The gateway that is to own a new volume, or the existing `volume`.
    pub(super) fn owner(
        &self,
        cluster: &Cluster,
        status: &ClusterStatus,
        volume: Option<&VolumeInfo>,
    ) -> Outcome<String> {
        if let Some(asked) = self.gateway.first() {
            return gateway::choose(status, Some(asked));
        }
        let is_up = |name: &&str| gateway::is_up(status, name) || gateway::is_new(status);
        if let Some(current) = volume.and_then(|volume| volume.gateways().find(is_up)) {
            return Ok(current.to_owned());
        }
        if let Some(own) = crate::remote::own_gateway(cluster) {
            return gateway::choose(status, Some(&own));
        }
        // A volume that was unexported keeps its partner, so another gateway is the better owner.
        let partner = volume.and_then(|volume| volume.options.failover.partner.as_deref());
        partner.and_then(|partner| other_than(status, partner)).map_or_else(|| gateway::choose(status, None), Ok)
    }

    /// The partner that the flags ask for, if any.
    pub(super) fn partner(
        &self,
        status: &ClusterStatus,
        owner: &str,
        volume: Option<&VolumeInfo>,
    ) -> Outcome<Option<String>> {
        let current = volume.into_iter().flat_map(VolumeInfo::gateways);
        let partner = match self.gateway.get(1) {
            Some(asked) => gateway::choose(status, Some(asked))?,
            None if self.ha => {
                let kept = current.into_iter().find(|name| *name != owner && gateway::is_up(status, name));
                kept.map(str::to_owned).or_else(|| other_than(status, owner)).ok_or_else(|| {
                    Failure::new(format!("--ha needs a second gateway, but only {owner} is up"))
                        .next("start another one (`cluster list-gateways` shows them), or leave out --ha")
                })?
            }
            None => return Ok(None),
        };
        if let Some(remote) = [owner, &partner].into_iter().find(|name| status.view.is_remote(name)) {
            return Err(Failure::new(format!("{remote} is a remote gateway, which cannot share a volume"))
                .next("name two other gateways, or only this one"));
        }
        [owner, &partner].into_iter().try_for_each(|name| check_level(status, name))?;
        Ok(Some(partner))
    }
}

/// The best running gateway to pair with `name`: on another host if possible, and then serving the fewest volumes.
fn other_than(status: &ClusterStatus, name: &str) -> Option<String> {
    let view = &status.view;
    let host = |gateway: &GatewayInfo| address::split(&gateway.control_addr).map(|(host, _)| host.to_owned());
    let taken = view.gateway(name).and_then(host);
    let served = |name: &str| view.volumes.iter().filter(|volume| volume.is_served_by(name)).count();
    let others =
        view.gateways.iter().filter(|it| it.name != name && !it.is_remote() && gateway::is_up(status, &it.name));
    others.min_by_key(|it| (host(it) == taken, served(&it.name), &it.name)).map(|it| it.name.clone())
}

/// An older gateway would lose the volume as soon as it has a partner or a floating address.
pub(super) fn check_level(status: &ClusterStatus, name: &str) -> Outcome {
    let allowed = status.view.feature_level.require(FeatureLevel::VOLUME_OPTIONS, "this option");
    allowed.map_err(|refusal| Failure::new(refusal.to_string()))?;
    match status.gateways.iter().find(|it| it.name == name).and_then(|it| it.software.as_ref()) {
        Some(software) if software.level < FeatureLevel::VOLUME_OPTIONS => {
            Err(Failure::new(format!("gateway {name} runs {software}, which does not support this option"))
                .next(format!("upgrade {name}, or name another gateway")))
        }
        _ => Ok(()),
    }
}
