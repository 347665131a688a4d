//! Chooses the partner of a volume's owner, so that the two are in different zones.

use std::collections::BTreeMap;
use std::net::IpAddr;

use proto_base::id::VolumeId;
use proto_cluster::cluster::*;

use crate::stops::{gateway_zones, is_gateway_up};
use crate::verdict::{Verdict, judge};

/// Like [`GatewayChoice::partner`], but a gateway in another zone comes first, unless it would shut
/// out an initiator.
pub fn choose_partner<'a>(
    status: &ClusterStatus,
    choice: GatewayChoice<'a>,
    owner: &GatewayInfo,
) -> Option<&'a GatewayInfo> {
    let best = choice.partner(owner)?;
    let zones = gateway_zones(status);
    let Some(zone) = common_zone(&zones, &owner.name, &best.name) else {
        return Some(best);
    };
    let mut apart = choice.up.to_vec();
    apart.retain(|name| {
        let admits_all = |it: &GatewayInfo| it.reach() == Reach::Network || are_local(best, it);
        zones.get(name) != Some(&zone) && choice.view.gateway(name).is_some_and(admits_all)
    });
    let elsewhere = GatewayChoice {
        up: &apart,
        ..choice
    }
    .partner(owner);
    elsewhere.map_or(Some(best), |it| choice.view.gateway(&it.name))
}

/// A volume with both gateways in one zone, and a better partner for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartnerMove {
    pub volume: VolumeId,
    pub name: String,
    pub zone: String,
    pub owner: String,
    pub from: String,
    pub to: String,
    /// The new partner cannot take over until an operator gives it the volume's key.
    pub needs_key: bool,
}

/// The changes of partner that take every pair out of a single zone, as far as running gateways
/// allow. Owners stay, so no I/O pauses.
pub fn partner_moves(status: &ClusterStatus) -> Vec<PartnerMove> {
    let view = &status.view;
    let zones = gateway_zones(status);
    let verdicts = judge(view, &status.network);
    let mut served = BTreeMap::<&str, usize>::new();
    for gateway in view.volumes.iter().flat_map(VolumeInfo::gateways) {
        *served.entry(gateway).or_default() += 1;
    }
    let mut moves = Vec::new();
    for volume in view.volumes.iter().filter(|it| it.is_needed()) {
        let partner = volume.partner().and_then(|name| view.gateway(name));
        let Some((owner, partner)) = volume.export.as_deref().zip(partner) else {
            continue;
        };
        let Some(zone) = common_zone(&zones, owner, &partner.name) else {
            continue;
        };
        let is_fit = |it: &&GatewayInfo| {
            let is_ready_for_share = volume.share().is_none()
                || status
                    .share_host_faults(&it.name)
                    .is_some_and(|it| it.is_empty());
            zones.get(it.name.as_str()) != Some(&zone)
                && is_gateway_up(status, &it.name)
                && !verdicts.is_leaving(&it.name)
                && is_ready_for_share
                && verdicts.gateway(&it.name) <= Verdict::Slow
                && (has_same_reach(partner, it) || are_local(partner, it))
                && can_replace(status, volume, partner, it)
        };
        let fit = view.gateways.iter().filter(is_fit);
        let Some(to) = fit.min_by_key(|it| {
            (
                verdicts.gateway(&it.name),
                served.get(it.name.as_str()).copied(),
            )
        }) else {
            continue;
        };
        *served.entry(&to.name).or_default() += 1;
        served.entry(&partner.name).and_modify(|count| *count -= 1);
        moves.push(PartnerMove {
            volume: volume.id,
            name: volume.name.clone(),
            zone: zone.to_owned(),
            owner: owner.to_owned(),
            from: partner.name.clone(),
            to: to.name.clone(),
            needs_key: volume.options.encryption.is_encrypted(),
        });
    }
    moves
}

fn common_zone<'a>(zones: &BTreeMap<&str, &'a str>, a: &str, b: &str) -> Option<&'a str> {
    zones
        .get(a)
        .copied()
        .filter(|zone| zones.get(b) == Some(zone))
}

/// Whether both gateways have loopback control addresses, and so serve the same initiators.
fn are_local(a: &GatewayInfo, b: &GatewayInfo) -> bool {
    let is_loopback = |host: &str| host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    a.host().is_some_and(is_loopback) && b.host().is_some_and(is_loopback)
}

/// Whether `gateway` can serve the volume to exactly the hosts that `lost` has served.
pub fn can_take_hosts(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    lost: &GatewayInfo,
    gateway: &GatewayInfo,
) -> bool {
    has_same_reach(lost, gateway) && can_replace(status, volume, lost, gateway)
}

fn has_same_reach(a: &GatewayInfo, b: &GatewayInfo) -> bool {
    match (a.reach(), b.reach()) {
        (Reach::Network, Reach::Network) => true,
        (Reach::HostOf(_), Reach::HostOf(_)) => a.host() == b.host(),
        _ => false,
    }
}

fn can_replace(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    lost: &GatewayInfo,
    gateway: &GatewayInfo,
) -> bool {
    let software = status
        .gateways
        .iter()
        .find(|it| it.name == gateway.name)
        .and_then(|it| it.software.as_ref());
    !volume.is_served_by(&gateway.name)
        && software.is_some_and(|software| software.level >= volume.gateway_level())
        && gateway.portal_for(volume.protocol()).is_some()
        && volume
            .options
            .failover
            .floating_ip
            .is_none_or(|net| can_float(net, lost, gateway))
}

/// Whether the gateway's portal is on the floating address's network, and has the port that hosts
/// know.
fn can_float(net: IpNet, lost: &GatewayInfo, gateway: &GatewayInfo) -> bool {
    let Ok(portal) = gateway.portal.parse::<std::net::SocketAddr>() else {
        return false;
    };
    net.contains(&portal.ip()) && lost.portal.ends_with(&format!(":{}", portal.port()))
}

#[cfg(test)]
mod tests {
    use proto_base::id::NodeId;
    use proto_cluster::level::Software;

    use super::*;
    use crate::stops::tests::{firewall, paired};

    /// Hosts 1 and 2 are in the east, with both gateways of `tank`. Hosts 3 and 4 are in the west.
    fn two_sites() -> ClusterStatus {
        let mut status = paired(4);
        let zones = ["east", "east", "west", "west"].map(str::to_owned);
        status.view.healing.zones = (1..).map(NodeId).zip(zones).collect();
        for gateway in &mut status.gateways {
            gateway.software = Some(Software::current());
        }
        status
    }

    fn chosen(status: &ClusterStatus, up: &[&str]) -> String {
        let choice = GatewayChoice {
            view: &status.view,
            up,
            here: &[],
            floating: None,
        };
        let owner = &status.view.gateways[0];
        choose_partner(status, choice, owner).unwrap().name.clone()
    }

    fn targets(status: &ClusterStatus) -> Vec<String> {
        partner_moves(status).into_iter().map(|it| it.to).collect()
    }

    #[test]
    fn a_partner_is_in_another_zone_if_all_initiators_reach_one_there() {
        let mut status = two_sites();
        status.view.volumes.clear();
        assert_eq!(chosen(&status, &["gateway-2", "gateway-3"]), "gateway-3");
        assert_eq!(chosen(&status, &["gateway-2"]), "gateway-2");
        status.view.gateways[2].portal = "127.0.0.1:3260".into();
        assert_eq!(chosen(&status, &["gateway-2", "gateway-3"]), "gateway-2");
    }

    #[test]
    fn a_gateway_without_a_node_is_in_its_configured_zone() {
        let mut status = two_sites();
        status.view.gateways[1].control_addr = "10.0.0.9:7410".into();
        assert!(targets(&status).is_empty());
        status.view.healing.gateway_zones = [("gateway-2".into(), "east".into())].into();
        assert_eq!(targets(&status), ["gateway-3"]);
    }

    #[test]
    fn pairs_in_one_zone_spread_evenly_over_the_other() {
        let mut status = two_sites();
        status.view.volumes.push(status.view.volumes[0].clone());
        assert_eq!(targets(&status), ["gateway-3", "gateway-4"]);
        status.view.volumes[0].options.failover.partner = Some("gateway-3".into());
        assert_eq!(targets(&status), ["gateway-4"]);
    }

    #[test]
    fn no_partner_moves_behind_a_firewall() {
        let mut status = two_sites();
        firewall(&mut status, 3);
        assert_eq!(targets(&status), ["gateway-4"]);
    }

    #[test]
    fn no_partner_moves_to_a_gateway_that_is_down_or_in_maintenance() {
        let mut status = two_sites();
        status.gateways[2].heard_unix_ms = None;
        assert_eq!(targets(&status), ["gateway-4"]);
        status.view.healing.maintenance.insert(NodeId(4));
        assert!(targets(&status).is_empty());
    }
}
