//! Brings a volume's owner to its host, and evens out the other owners. `proto_placement::owners`
//! decides.

use std::time::Duration;

use proto_cluster::cluster::{
    AccessEntry, ClusterStatus, FailoverChange, LocalityChange, OptionsChange, VolumeInfo,
};
use proto_placement::owners::{NearMove, NearRequest, near_move, owner_swaps, partner_to_restore};
use proto_placement::stops::{Daemons, Logins, is_gateway_up};
use tokio::time::timeout;

use super::{
    Admin, ErrorKind, Event, ExportVolume, GatewayRequest, Notice, Operation, PartnerRequest,
    Result, Warning, state,
};

/// Timeout for a move that a guest's start waits for. It allows for the lease of a dead owner.
const MOVE_TIMEOUT: Duration = Duration::from_secs(15);

/// A swap that `rebalance` makes.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct PlannedSwap {
    pub volume: String,
    pub from: String,
    pub to: String,
}

#[doc(hidden)]
impl Admin {
    /// Prepares a host's login by giving the volume that host's gateway, and returns the status
    /// afterwards. Locality is a preference, so a move that fails is undone with a warning.
    pub fn export_near<'a>(
        &'a self,
        name: &'a str,
        request: NearRequest,
    ) -> Operation<'a, ClusterStatus> {
        Box::pin(async move {
            let status = self.status_with_gateways().await?;
            let volume = state::volume(&status, name)?;
            // Most logins need no move, and so no question to the gateways.
            if near_move(&status, volume, &Logins::default(), &request).is_none() {
                return Ok(status);
            }
            let logins = self.logins_at(&status, volume.gateways()).await;
            let Some(next) = near_move(&status, volume, &logins, &request) else {
                return Ok(status);
            };
            let Err(error) = self.move_in_time(volume, &next).await else {
                return self.status().await;
            };
            self.emit(Event::Warning(Warning::NotMoved {
                volume: name.to_owned(),
                cause: error.to_string(),
            }));
            self.move_back(volume, &next).await;
            self.status().await
        })
    }

    /// Refused if the volume's gateways or hosts are no longer those of `volume`.
    async fn move_in_time(&self, volume: &VolumeInfo, next: &NearMove) -> Result {
        let partner = (next.partner.clone()).map_or(PartnerRequest::Drop, PartnerRequest::Named);
        let locality = LocalityChange {
            migration: next.migration.clone(),
            ..LocalityChange::automatic(volume)
        };
        self.export_in_time(volume, &next.owner, partner, locality)
            .await
    }

    async fn export_in_time(
        &self,
        volume: &VolumeInfo,
        owner: &str,
        partner: PartnerRequest,
        locality: LocalityChange,
    ) -> Result {
        let request = ExportVolume {
            volume: volume.name.clone(),
            gateways: GatewayRequest {
                owner: Some(owner.to_owned()),
                partner,
                ..GatewayRequest::default()
            },
            ..ExportVolume::default()
        };
        let Ok(moved) = timeout(MOVE_TIMEOUT, self.export_with(request, locality)).await else {
            let message = format!("{owner} did not serve it in time");
            return Err(ErrorKind::TimedOut.error(message));
        };
        moved.map(drop)
    }

    /// Gives a volume its former gateways, if the failed move has taken effect and the new owner
    /// still has the volume.
    async fn move_back(&self, before: &VolumeInfo, failed: &NearMove) {
        let Some(owner) = before.export.clone().filter(|it| *it != failed.owner) else {
            return;
        };
        let Ok(status) = self.status_with_gateways().await else {
            return;
        };
        let Ok(now) = state::volume(&status, &before.name) else {
            return;
        };
        // The owner must not move if another host has been admitted meanwhile.
        let is_known = |entry: &AccessEntry| before.access.entry(&entry.initiator).is_some();
        if now.id != before.id
            || now.export.as_ref() != Some(&failed.owner)
            || !now.access.entries.iter().all(is_known)
        {
            return;
        }
        let partner = match before.partner() {
            None => PartnerRequest::Drop,
            Some(former) if is_gateway_up(&status, former) => PartnerRequest::Named(former.into()),
            Some(_) => PartnerRequest::Keep,
        };
        let locality = LocalityChange::automatic(now);
        // The first failure has been reported, and the login shows whether the volume is served.
        let _ = self.export_in_time(now, &owner, partner, locality).await;
    }

    /// Gives the volume its former partner if `leaving` is the target of a migration. A revocation
    /// follows, so this neither waits for the gateways nor fails.
    pub(super) async fn cancel_migration(&self, before: &VolumeInfo, leaving: &str) {
        let is_target = |volume: &VolumeInfo| {
            let migration = volume.options.locality.migration.as_ref();
            migration.is_some_and(|it| it.initiator == leaving)
        };
        if !is_target(before) {
            return;
        }
        let Ok(status) = self.status_with_gateways().await else {
            return;
        };
        let Some(volume) = status.view.volume(before.id).filter(|it| is_target(it)) else {
            return;
        };
        let Some(former) = partner_to_restore(&status, volume) else {
            return;
        };
        let change = OptionsChange {
            failover: FailoverChange {
                partner: Some(former.to_owned()),
                ..FailoverChange::default()
            },
            locality: LocalityChange::automatic(volume),
            ..OptionsChange::default()
        };
        if let Err(error) = self.control.change_options(volume.id, change).await {
            self.emit(Event::Warning(Warning::NotMoved {
                volume: volume.name.clone(),
                cause: error.to_string(),
            }));
        }
    }

    /// The swaps that [`Self::spread_owners`] would make.
    pub fn plan_owners(&self) -> Operation<'_, Vec<PlannedSwap>> {
        Box::pin(async move {
            let status = self.status().await?;
            let logins = self.logins_for_swaps(&status).await;
            let swaps = owner_swaps(&status, &logins).into_iter();
            let planned = swaps.map(|swap| PlannedSwap {
                volume: swap.volume.name.clone(),
                from: swap.from.to_owned(),
                to: swap.to.to_owned(),
            });
            Ok(planned.collect())
        })
    }

    /// Evens out the owners that are neither local nor fixed, one swap at a time. It stops with a
    /// warning at the first failure, because the rest of the plan may be outdated too.
    pub fn spread_owners(&self) -> Operation<'_> {
        Box::pin(async move {
            let status = self.status().await?;
            let logins = self.logins_for_swaps(&status).await;
            for swap in owner_swaps(&status, &logins) {
                let next = NearMove {
                    owner: swap.to.to_owned(),
                    partner: Some(swap.from.to_owned()),
                    migration: None,
                };
                let volume = swap.volume.name.clone();
                if let Err(error) = self.move_in_time(swap.volume, &next).await {
                    let cause = error.to_string();
                    self.emit(Event::Warning(Warning::NotMoved { volume, cause }));
                    break;
                }
                let owner = next.owner;
                self.emit(Event::Notice(Notice::HandedOver { volume, owner }));
            }
            Ok(())
        })
    }

    /// Asks no gateway if the owners are even already.
    async fn logins_for_swaps(&self, status: &ClusterStatus) -> Logins {
        if owner_swaps(status, &Logins::default()).is_empty() {
            return Logins::default();
        }
        let all = status.view.gateways.iter().map(|it| it.name.as_str());
        self.logins_at(status, all).await
    }

    async fn logins_at(
        &self,
        status: &ClusterStatus,
        gateways: impl Iterator<Item = &str>,
    ) -> Logins {
        let daemons = Daemons {
            gateways: gateways.map(str::to_owned).collect(),
            ..Daemons::default()
        };
        self.logins(status, &daemons).await
    }
}
