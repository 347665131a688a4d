//! The gateways for a host that is about to log in, and after a cancelled migration.

use std::net::IpAddr;

use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;

use super::{is_fit, partner_to_promote};
use crate::hosts::gateway_host;
use crate::pairs::{can_take_hosts, choose_partner};
use crate::stops::{Logins, gateway_zones, is_gateway_up};
use crate::verdict::{Verdict, Verdicts, judge};

/// A host that is about to log in to a volume.
#[derive(Clone, Debug, Default)]
pub struct NearRequest {
    /// Its names and addresses, or the names of its gateways.
    pub host: Vec<String>,
    /// Its IQN or NQN, in lower case.
    pub initiator: String,
    /// A guest moves to it from the volume's other host.
    pub is_migrating: bool,
    /// A volume that moves gets a partner, if it has none.
    pub wants_partner: bool,
    /// The caller gives an encrypted volume's key to its new gateways.
    pub brings_key: bool,
}

/// A volume's next gateways.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NearMove {
    pub owner: String,
    pub partner: Option<String>,
    /// Set if only the partner changes, for a live migration.
    pub migration: Option<GuestMigration>,
}

/// The running gateways that could serve the volume to the same hosts. The list is empty if the
/// volume should stay where it is.
pub fn possible_gateways<'a>(status: &'a ClusterStatus, volume: &VolumeInfo) -> Vec<&'a str> {
    let view = &status.view;
    let is_tied =
        volume.snapshots.restore.is_some() || volume.options.failover.floating_ip.is_some();
    if is_tied || volume.gateways().any(|gateway| view.is_remote(gateway)) {
        return Vec::new();
    }
    let has_network = view.gateways.iter().any(|it| it.reach() == Reach::Network);
    let is_possible = |it: &&GatewayInfo| {
        let is_reachable = if has_network {
            it.reach() == Reach::Network
        } else {
            !it.is_remote()
        };
        is_reachable
            && it.portal_for(volume.protocol()).is_some()
            && is_gateway_up(status, &it.name)
    };
    let possible = view.gateways.iter().filter(is_possible);
    possible.map(|it| it.name.as_str()).collect()
}

/// Whether one of a host's names or addresses identifies the gateway. Every host has the loopback
/// addresses.
fn is_on(view: &ClusterView, gateway: &str, host: &[String]) -> bool {
    let Some(info) = view.gateway(gateway) else {
        return false;
    };
    let known = [
        gateway,
        gateway_host(view, gateway),
        address_host(&info.control_addr),
        address_host(&info.portal),
    ];
    let address = |text: &str| text.parse().ok().map(|ip: IpAddr| ip.to_canonical());
    host.iter().any(|given| match address(given) {
        Some(ip) => !ip.is_loopback() && known.iter().any(|it| address(it) == Some(ip)),
        None => {
            !given.eq_ignore_ascii_case("localhost")
                && known.iter().any(|it| it.eq_ignore_ascii_case(given))
        }
    })
}

/// The change that brings the volume near the host, if one is useful and harms no host. `logins`
/// are the sessions at the volume's gateways.
pub fn near_move(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    logins: &Logins,
    request: &NearRequest,
) -> Option<NearMove> {
    let is_unknown = volume.gateways().any(|it| logins.unlisted.contains(it));
    if is_unknown || volume.has_fixed_owner() || volume.share().is_some() {
        return None;
    }
    let view = &status.view;
    let verdicts = judge(view, &status.network);
    let possible = possible_gateways(status, volume);
    let current = volume.gateways().filter(|it| possible.contains(it));
    let local = current
        .chain(possible.iter().copied())
        .find(|it| is_on(view, it, &request.host))
        .filter(|it| is_fit(&verdicts, it))?;
    let facts = NearFacts {
        status,
        volume,
        request,
        verdicts: &verdicts,
        possible: &possible,
        local,
    };
    let mut sessions = logins.listed.iter().filter(|it| it.volume == volume.id);
    let mut entries = volume.access.entries.iter();
    if entries.all(|entry| entry.initiator == request.initiator) {
        if sessions.next().is_some() {
            return None;
        }
        return facts.for_start();
    }
    if !request.is_migrating || sessions.any(|it| it.initiator == request.initiator) {
        return None;
    }
    facts.for_migration(logins)
}

/// The former partner, if it should return because the target of a migration leaves. The source
/// still tries its path to that gateway, but a volume never gets a partner that is down, nor a
/// worse one. Maintenance does not count, because the source would lack the portal of the target's
/// gateway long after the maintenance has ended.
pub fn partner_to_restore<'a>(status: &ClusterStatus, volume: &'a VolumeInfo) -> Option<&'a str> {
    let migration = volume.options.locality.migration.as_ref()?;
    let former = migration.former_partner.as_str();
    // An operator or a take-over may have changed the gateways meanwhile.
    if volume.partner() != Some(&migration.partner) || volume.is_served_by(former) {
        return None;
    }
    let verdicts = judge(&status.view, &status.network);
    let shutting_down = &status.view.membership.shutting_down;
    let is_good = |gateway: &str| {
        is_gateway_up(status, gateway)
            && verdicts.gateway(gateway) == Verdict::Sound
            && !shutting_down.contains(&Principal::Gateway(gateway.to_owned()))
    };
    let is_no_worse = is_good(former) || !is_good(&migration.partner);
    (is_gateway_up(status, former) && is_no_worse).then_some(former)
}

struct NearFacts<'a> {
    status: &'a ClusterStatus,
    volume: &'a VolumeInfo,
    request: &'a NearRequest,
    verdicts: &'a Verdicts,
    possible: &'a [&'a str],
    /// The gateway on the host.
    local: &'a str,
}

impl<'a> NearFacts<'a> {
    fn lacks_key(&self) -> bool {
        self.volume.options.encryption.is_encrypted() && !self.request.brings_key
    }

    fn share_zone(&self, a: &str, b: &str) -> bool {
        let zones = gateway_zones(self.status);
        zones.get(a).is_some_and(|zone| zones.get(b) == Some(zone))
    }

    /// No host uses the volume. A partner that is down is replaced on this occasion.
    fn for_start(&self) -> Option<NearMove> {
        let volume = self.volume;
        let is_owner = volume.export.as_deref() == Some(self.local);
        if is_owner && volume.gateways().all(|it| is_gateway_up(self.status, it)) {
            return None;
        }
        // NVMe has no redirect for the unknown hosts that remember the present portals.
        let keeps_portals = volume.protocol() == Protocol::Nvme && !volume.access.restricted;
        let partner = if self.lacks_key() || keeps_portals {
            partner_to_promote(self.status, self.verdicts, volume)
                .filter(|it| *it == self.local)?;
            volume.export.as_deref()
        } else if self.request.wants_partner || volume.options.failover.partner.is_some() {
            Some(self.partner()?)
        } else {
            None
        };
        Some(NearMove {
            owner: self.local.to_owned(),
            partner: partner.map(str::to_owned),
            migration: None,
        })
    }

    /// The partner for the local gateway: one in another zone, and then one that has the volume.
    fn partner(&self) -> Option<&'a str> {
        let view = &self.status.view;
        let mut others = self.possible.to_vec();
        others.retain(|it| *it != self.local && self.verdicts.gateway(it) != Verdict::CutOff);
        self.verdicts.keep_best_gateways(&mut others);
        let choice = GatewayChoice {
            view,
            up: &others,
            here: &[self.local],
            floating: None,
        };
        let best = choose_partner(self.status, choice, view.gateway(self.local)?)?;
        let best = others.iter().copied().find(|it| *it == best.name);
        let current = self.volume.gateways().filter(|it| others.contains(it));
        current
            .chain(best)
            .min_by_key(|it| self.share_zone(self.local, it))
    }

    /// The source loses its session at the former partner, so it must not depend on that path.
    fn for_migration(&self, logins: &Logins) -> Option<NearMove> {
        let Self { status, volume, .. } = *self;
        let view = &status.view;
        let owner = volume.export.as_deref()?;
        let former = volume.partner()?;
        let access = &volume.access;
        let has_both_hosts = access.entries.len() == 2
            && access.entry(ANY_INITIATOR).is_none()
            && access.entry(&self.request.initiator).is_some();
        let has_session = |gateway| !logins.at(volume.id, gateway).is_empty();
        let needs_partner =
            !is_gateway_up(status, owner) || has_session(former) && !has_session(owner);
        let joins_zones = self.share_zone(owner, self.local) && !self.share_zone(owner, former);
        let is_possible = view.feature_level >= FeatureLevel::LOCAL_OWNERS
            && has_both_hosts
            && can_take_hosts(
                status,
                volume,
                view.gateway(former)?,
                view.gateway(self.local)?,
            );
        if !is_possible || needs_partner || joins_zones || self.lacks_key() {
            return None;
        }
        Some(NearMove {
            owner: owner.to_owned(),
            partner: Some(self.local.to_owned()),
            migration: Some(GuestMigration {
                initiator: self.request.initiator.clone(),
                partner: self.local.to_owned(),
                former_partner: former.to_owned(),
            }),
        })
    }
}
