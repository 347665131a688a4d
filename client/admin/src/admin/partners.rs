//! Changes the roles of many volumes' gateways: before a host stops, and to spread them over zones.

use std::collections::BTreeMap;
use std::time::Duration;

use proto_base::id::VolumeId;
use proto_cluster::cluster::{ClusterView, Protocol, Reach};
use proto_placement::pairs::{PartnerMove, partner_moves};
use proto_placement::stops::{Daemons, Dependencies, HandOver, Logins};
use tokio::net::TcpStream;

use super::{
    Admin, ErrorKind, Event, ExportVolume, GatewayRequest, Notice, Operation, PartnerRequest,
    Result, Warning, state,
};

/// Timeout for a connection to a portal. It allows for one lost packet.
const PORTAL_TIMEOUT: Duration = Duration::from_secs(2);

#[doc(hidden)]
impl Admin {
    /// Hands the volumes and shares that a member's host owns to their partners, one at a time. That
    /// spares their hosts the wait for a take-over. A failed swap does not hold up the others, and
    /// the first failure is returned.
    pub fn hand_over_from<'a>(&'a self, member: &'a str) -> Operation<'a> {
        Box::pin(async move {
            let status = self.status_with_gateways().await?;
            let view = &status.view;
            let member = [state::member(view, member)?.id];
            let needs = Dependencies::of(&status).without_partners_in_maintenance(view);
            let risks = self.stop_risks(&status, &member).await.concat();
            // An NVMe partner forwards nothing, so a host without a path to it would stall at once.
            let strands_host = |id: VolumeId| {
                view.volume(id)
                    .is_some_and(|it| it.protocol() == Protocol::Nvme)
                    && risks
                        .iter()
                        .any(|loss| loss.stops(id) && loss.is_missing_path())
            };
            let mut outcome: Result = Ok(());
            let stopping = Daemons::on_hosts_of(view, member);
            let logins = self.logins(&status, &stopping).await;
            let mut tested = BTreeMap::<[String; 2], bool>::new();
            for swap in needs.hand_overs(&stopping) {
                if !swap.hosts_follow || strands_host(swap.volume) {
                    continue;
                }
                if let Some(portals) = portals_to_test(view, &logins, &swap) {
                    let is_closed = match tested.get(&portals).copied() {
                        Some(known) => known,
                        None => is_only_partner_closed(&portals).await,
                    };
                    tested.insert(portals.clone(), is_closed);
                    if is_closed {
                        let message = format!(
                            "volume {} stays on {}: this host cannot connect to its partner's portal {}",
                            swap.name, swap.owner, portals[1]
                        );
                        let error = ErrorKind::Unavailable.error(message);
                        outcome = outcome
                            .and(Err(error.next("check the firewall of that portal's host")));
                        continue;
                    }
                }
                let request = GatewayRequest {
                    owner: Some(swap.partner.clone()),
                    ..GatewayRequest::default()
                };
                let notice = Notice::HandedOver {
                    volume: swap.name,
                    owner: swap.partner.clone(),
                };
                let pair = [swap.owner.as_str(), &swap.partner];
                let swapped = self.reassign(swap.volume, pair, request, notice).await;
                outcome = outcome.and(swapped.map(drop));
            }
            outcome
        })
    }

    /// Gives a partner in another zone to each volume whose gateways share a zone, and returns the
    /// changes. An encrypted volume gets a warning instead, because it would lose its failover.
    pub fn spread_partners(&self) -> Operation<'_, Vec<PartnerMove>> {
        Box::pin(async move {
            if partner_moves(&self.status().await?).is_empty() {
                return Ok(Vec::new());
            }
            let mut moved = Vec::new();
            for planned in partner_moves(&self.status_with_gateways().await?) {
                if planned.needs_key {
                    self.emit(Event::Warning(Warning::PartnerNeedsKey {
                        volume: planned.name,
                        owner: planned.owner,
                        partner: planned.to,
                    }));
                    continue;
                }
                let request = GatewayRequest {
                    partner: PartnerRequest::Named(planned.to.clone()),
                    ..GatewayRequest::default()
                };
                let notice = Notice::PartnerReplaced {
                    volume: planned.name.clone(),
                    partner: planned.to.clone(),
                };
                let pair = [planned.owner.as_str(), &planned.from];
                if self.reassign(planned.volume, pair, request, notice).await? {
                    moved.push(planned);
                }
            }
            Ok(moved)
        })
    }

    /// Returns false, and changes nothing, if the volume's owner and partner are no longer `pair`.
    async fn reassign(
        &self,
        id: VolumeId,
        pair: [&str; 2],
        gateways: GatewayRequest,
        notice: Notice,
    ) -> Result<bool> {
        let status = self.volume_status(&id.to_string()).await?;
        let Some(volume) = status.view.volume(id).filter(|it| it.gateways().eq(pair)) else {
            return Ok(false);
        };
        let request = ExportVolume {
            volume: volume.name.clone(),
            gateways,
            ..ExportVolume::default()
        };
        self.export_volume(request).await?;
        self.emit(Event::Notice(notice));
        Ok(true)
    }
}

/// The owner's and the partner's portal, unless a login shows that the partner's is open. The
/// daemons probe no portal. A share and a loopback portal cannot be tested from here.
fn portals_to_test(view: &ClusterView, logins: &Logins, swap: &HandOver) -> Option<[String; 2]> {
    if logins
        .listed
        .iter()
        .any(|it| it.volume == swap.volume && it.gateway == swap.partner)
    {
        return None;
    }
    let volume = view.volume(swap.volume).filter(|it| it.share().is_none())?;
    let portal = |name: &str| {
        let gateway = view
            .gateway(name)
            .filter(|it| it.reach() == Reach::Network)?;
        gateway.portal_for(volume.protocol()).map(str::to_owned)
    };
    Some([portal(&swap.owner)?, portal(&swap.partner)?])
}

/// A host that reaches neither portal is outside the initiators' network, and so proves nothing.
async fn is_only_partner_closed([owner, partner]: &[String; 2]) -> bool {
    !is_open(partner).await && is_open(owner).await
}

async fn is_open(portal: &str) -> bool {
    let connected = tokio::time::timeout(PORTAL_TIMEOUT, TcpStream::connect(portal)).await;
    matches!(connected, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn a_closed_portal_counts_only_if_the_owners_is_open() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = listener.local_addr().unwrap();
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let closed = socket.local_addr().unwrap();
        for (portals, expected) in [
            ([open, closed], true),
            ([open, open], false),
            ([closed, closed], false),
        ] {
            let portals = portals.map(|it| it.to_string());
            assert_eq!(is_only_partner_closed(&portals).await, expected);
        }
    }
}
