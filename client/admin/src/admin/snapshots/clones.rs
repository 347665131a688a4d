//! Creates and flattens clones (S11).

use std::time::Duration;

use futures::future::BoxFuture;
use proto_base::size;
use proto_cluster::cluster::{
    CloneSpec, ClusterStatus, NextStep, OptionsChange, SnapshotRef, VolumeInfo,
};

use super::SnapshotName;
use super::caretakers::{Caretakers, check_owner};
use crate::admin::choice::Chooser;
use crate::admin::error::require_level;
use crate::admin::shares::allows_nfs_4_2;
use crate::admin::volumes::unless;
use crate::admin::{
    Admin, Change, Error, ErrorKind, GatewayRequest, Operation, Result, Step, state,
};

/// A request for a writable volume that starts with the contents of a snapshot.
#[derive(Clone, Debug)]
pub struct CloneVolume {
    pub origin: SnapshotName,
    /// The clone. Its export and its options are filled in from the next two fields.
    pub spec: CloneSpec,
    /// `None` leaves the clone unexported.
    pub gateways: Option<GatewayRequest>,
    /// Changes of the inherited options, and the clone's labels.
    pub options: OptionsChange,
}

/// A request that [`Admin::plan_clone`] has checked.
#[derive(Clone, Debug)]
pub struct PlannedClone {
    origin: SnapshotRef,
    spec: CloneSpec,
}

impl Admin {
    /// Chooses a clone's gateways, and refuses what can be foreseen. It changes nothing, so a
    /// caller can ask for a passphrase before it passes the result to [`Self::clone_volume`].
    pub fn plan_clone(&self, request: CloneVolume) -> Operation<'_, PlannedClone> {
        Box::pin(async move {
            let CloneVolume {
                origin,
                mut spec,
                gateways,
                mut options,
            } = request;
            let found = self.locate(&origin).await?;
            if options.share.is_shared == Some(true) && allows_nfs_4_2(&found.status) {
                options.share.nfs_4_2.get_or_insert(true);
            }
            // An older leader would drop the settings that it does not know.
            let needed = options.share.needed_level();
            require_level(&found.status.view, needed, "this share")?;
            let attempt = format!("cloning {origin}");
            if let Some(size) = spec.size.filter(|size| *size < found.snapshot.size) {
                let size = size::show_exactly(size);
                let least = size::show_exactly(found.snapshot.size);
                let error = ErrorKind::Invalid.error(format!(
                    "{attempt}: {size} is smaller than the snapshot's {least}"
                ));
                return Err(error.step(NextStep::UseLargerSize));
            }
            let inherited = self
                .volume(&origin.volume)
                .await?
                .inherited_spec(0)
                .with_replicas(spec.replicas);
            let min_in_sync = spec.min_in_sync.unwrap_or(inherited.min_in_sync);
            let checked = self
                .check_nodes_up(&spec.name, inherited.replicas, min_in_sync)
                .await;
            checked.map_err(|error| error.while_doing(&attempt))?;
            let mut owner = None;
            if let Some(gateways) = gateways {
                let status = &self.status_with_gateways().await?;
                let host = &self.caller_host(&status.view).await;
                let inherited = status
                    .view
                    .volume(found.reference().volume)
                    .map(VolumeInfo::protocol);
                let protocol = options.protocol.or(inherited).unwrap_or_default();
                let chosen = Chooser {
                    status,
                    host,
                    volume: None,
                    floating: options.failover.floating_ip,
                    protocol,
                    is_share: options.share.is_shared == Some(true),
                }
                .choose(&gateways);
                let (first, partner) = chosen.map_err(|error| error.while_doing(&attempt))?;
                owner = Some(first);
                options.failover.partner = partner;
            }
            spec.export = owner;
            spec.options = options;
            Ok(PlannedClone {
                origin: found.reference(),
                spec,
            })
        })
    }

    /// Creates a clone, and waits until its replicas exist and any export is served. Failures and
    /// `interrupt` are handled as in [`Self::create_volume`].
    pub fn clone_volume<'a>(
        &'a self,
        plan: PlannedClone,
        mut interrupt: BoxFuture<'a, &'a str>,
    ) -> Operation<'a> {
        Box::pin(async move {
            let PlannedClone { origin, spec } = plan;
            let owner = spec.export.clone();
            let name = spec.name.clone();
            let attempt = format!("creating clone {}", spec.name);
            let id = match self.control.clone_volume(origin, spec).await {
                Ok(clone) => clone.id,
                Err(error) => {
                    return Err(self
                        .with_closed_pools(Error::control(&attempt, &error))
                        .await);
                }
            };
            if let Err(error) = unless(&mut interrupt, self.applied(Change::Created(id))).await {
                return Err(self
                    .remove_unfinished(id, error.while_doing(&attempt))
                    .await);
            }
            let Some(gateway) = &owner else { return Ok(()) };
            let served = unless(
                &mut interrupt,
                self.applied(Change::Exported {
                    volume: &name,
                    gateway,
                }),
            )
            .await;
            served
                .map(drop)
                .map_err(|error| error.and("; the clone remains"))
        })
    }

    /// Starts to copy the origin's blocks into a clone, unless that has begun. The clone is
    /// independent after [`Change::Flattened`].
    pub fn flatten_volume<'a>(&'a self, name: &'a str) -> Operation<'a, VolumeInfo> {
        Box::pin(async move {
            let status = self.snapshot_status().await?;
            let clone = state::volume(&status, name)?;
            if clone.snapshots.origin.is_none() {
                return Err(ErrorKind::WrongState.error(format!(
                    "volume {name} is not a clone, or is already flattened"
                )));
            }
            // A live restore is being flattened already.
            if clone.snapshots.restore.is_some() {
                return Ok(clone.clone());
            }
            check_owner(&status, clone)?;
            let mut caretakers = Caretakers::new(self, vec![clone.id]);
            let begun = caretakers
                .submit(&|| Box::pin(self.control.flatten_volume(clone.id)))
                .await;
            caretakers.close().await;
            begun?.map_err(|error| {
                Error::of_snapshots(&error).while_doing(&format!("flattening volume {name}"))
            })
        })
    }

    pub(in crate::admin) async fn wait_flattened(
        &self,
        clone: &VolumeInfo,
    ) -> Result<ClusterStatus> {
        if clone.snapshots.restore.is_some() {
            self.wait_filled(clone).await?;
        }
        let mut caretakers = Caretakers::new(self, vec![clone.id]);
        let is_done =
            |clone: &VolumeInfo| clone.snapshots.origin.is_none() && !clone.snapshots.needs_owner();
        let status = caretakers
            .wait(Step::Flattening, Duration::MAX, is_done)
            .await;
        caretakers.close().await;
        status.map_err(|error| error.while_doing(&format!("flattening volume {}", clone.name)))
    }
}
