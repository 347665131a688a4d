//! Creates and flattens clones (S11).

use std::time::Duration;

use futures::future::BoxFuture;
use proto::cluster::{CloneSpec, ClusterStatus, OptionsChange, SnapshotRef, VolumeInfo, is_default};
use proto::size;

use super::SnapshotName;
use super::caretakers::{Caretakers, check_owner};
use crate::admin::choice::Chooser;
use crate::admin::volumes::unless;
use crate::admin::{Admin, Change, Error, ErrorKind, GatewayRequest, Operation, Result, Step, state};

/// A request for a writable volume that starts with the contents of a snapshot.
#[derive(Clone, Debug)]
pub struct CloneVolume {
    pub origin: SnapshotName,
    /// The clone. Its export is filled in from `gateways`.
    pub spec: CloneSpec,
    /// `None` leaves the clone unexported.
    pub gateways: Option<GatewayRequest>,
    /// Applied before the clone is served.
    pub options: OptionsChange,
}

/// A request that [`Admin::plan_clone`] has checked.
#[derive(Clone, Debug)]
pub struct PlannedClone {
    origin: SnapshotRef,
    spec: CloneSpec,
    options: OptionsChange,
    owner: Option<String>,
}

impl Admin {
    /// Chooses a clone's gateways, and refuses what can be foreseen. It changes nothing, so a caller can ask for a
    /// passphrase before it passes the result to [`Self::clone_volume`].
    pub fn plan_clone(&self, request: CloneVolume) -> Operation<'_, PlannedClone> {
        Box::pin(async move {
            let CloneVolume { origin, mut spec, gateways, mut options } = request;
            let found = self.locate(&origin).await?;
            let attempt = format!("cloning {origin}");
            if let Some(size) = spec.size.filter(|size| *size < found.snapshot.size) {
                let (size, least) = (size::show_exactly(size), size::show_exactly(found.snapshot.size));
                let error =
                    ErrorKind::Invalid.error(format!("{attempt}: {size} is smaller than the snapshot's {least}"));
                return Err(error.next("give a larger --size, or none"));
            }
            let mut owner = None;
            if let Some(gateways) = gateways {
                let status = &self.status_with_gateways().await?;
                let host = &self.caller_host(&status.view).await;
                let chosen = Chooser { status, host, volume: None, floating: None }.choose(&gateways);
                let (first, partner) = chosen.map_err(|error| error.while_doing(&attempt))?;
                (owner, options.failover.partner) = (Some(first), partner);
            }
            spec.export = None;
            if is_default(&options) {
                spec.export.clone_from(&owner);
            } else {
                // One change sets the options and the export, so that a read-only clone is never writable.
                options.failover.owner.clone_from(&owner);
            }
            Ok(PlannedClone { origin: found.reference(), spec, options, owner })
        })
    }

    /// Creates a clone, and waits until its replicas exist and any export is served. Failures and `interrupt` are handled as
    /// in [`Self::create_volume`].
    pub fn clone_volume<'a>(&'a self, plan: PlannedClone, mut interrupt: BoxFuture<'a, &'a str>) -> Operation<'a> {
        Box::pin(async move {
            let PlannedClone { origin, spec, options, owner } = plan;
            let (name, attempt) = (spec.name.clone(), format!("creating clone {}", spec.name));
            let id = match self.control.clone_volume(origin, spec).await {
                Ok(clone) => clone.id,
                Err(error) => return Err(self.with_closed_pools(Error::control(&attempt, &error)).await),
            };
            let finish = async {
                self.wait_applied(Change::Created(id)).await.map_err(|error| error.while_doing(&attempt))?;
                if !is_default(&options) {
                    self.control.change_options(id, options).await.map_err(|error| Error::control(&attempt, &error))?;
                }
                Ok(())
            };
            if let Err(error) = unless(&mut interrupt, Box::pin(finish)).await {
                return Err(self.remove_unfinished(id, error).await);
            }
            let Some(gateway) = &owner else { return Ok(()) };
            let served = unless(&mut interrupt, self.wait_applied(Change::Exported { volume: &name, gateway })).await;
            served.map(drop).map_err(|error| error.and("; the clone remains"))
        })
    }

    /// Starts to copy the origin's blocks into a clone, unless that has begun. The clone is independent after
    /// [`Change::Flattened`].
    pub fn flatten_volume<'a>(&'a self, name: &'a str) -> Operation<'a, VolumeInfo> {
        Box::pin(async move {
            let status = self.snapshot_status().await?;
            let clone = state::volume(&status, name)?;
            if clone.snapshots.origin.is_none() {
                return Err(
                    ErrorKind::WrongState.error(format!("volume {name} is not a clone, or is already flattened"))
                );
            }
            check_owner(&status, clone)?;
            let mut caretakers = Caretakers::new(self, vec![clone.id]);
            let begun = caretakers.submit(&|| Box::pin(self.control.flatten_volume(clone.id))).await;
            caretakers.close().await;
            begun?.map_err(|error| Error::of_snapshots(&error).while_doing(&format!("flattening volume {name}")))
        })
    }

    pub(in crate::admin) async fn wait_flattened(&self, clone: &VolumeInfo) -> Result<ClusterStatus> {
        let mut caretakers = Caretakers::new(self, vec![clone.id]);
        let is_done = |clone: &VolumeInfo| clone.snapshots.origin.is_none() && !clone.snapshots.needs_owner();
        let status = caretakers.wait(Step::Flattening, Duration::MAX, is_done).await;
        caretakers.close().await;
        status.map_err(|error| error.while_doing(&format!("flattening volume {}", clone.name)))
    }
}
