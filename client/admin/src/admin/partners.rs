//! Changes the roles of many volumes' gateways: before a host stops, and to spread them over zones.

use proto_base::id::VolumeId;
use proto_cluster::cluster::Protocol;
use proto_placement::pairs::{PartnerMove, partner_moves};
use proto_placement::stops::{Daemons, Dependencies};

use super::{
    Admin, Event, ExportVolume, GatewayRequest, Notice, Operation, PartnerRequest, Result, Warning,
    state,
};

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
            let mut outcome = Ok(());
            for swap in needs.hand_overs(&Daemons::on_hosts_of(view, member)) {
                if !swap.hosts_follow || strands_host(swap.volume) {
                    continue;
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
