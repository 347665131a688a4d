//! The commands of `manage-volumes`: a second scratch volume is created, snapshotted, grown and
//! deleted during the fault.

use client_admin::admin::{Admin, CreateSnapshot, NewName, NewSize};
use proto_cluster::cluster::{Labels, VolumeSpec};

use super::scratch::scratch_name;
use super::wait::Waiter;
use crate::config::Cluster;
use crate::failure::Outcome;

const GROWTH_BYTES: u64 = 8 << 20;

/// Runs the commands on a new volume with the parameters of `scratch`, and passes each success to
/// `report`. The volume is deleted even after a failure or a signal.
pub(super) async fn rehearse(
    cluster: &Cluster,
    scratch: &VolumeSpec,
    waiter: &Waiter,
    mut report: impl FnMut(&str),
) -> Outcome {
    let admin = cluster.quiet_admin();
    let name = scratch_name();
    let mut spec = VolumeSpec {
        name: name.clone(),
        ..scratch.clone()
    };
    // The partner may have gone down with the victim.
    spec.options.failover.partner = None;
    let commands = create_and_change(&admin, spec, &mut report);
    let changed = waiter
        .bounded("a volume to be created, snapshotted and grown", commands)
        .await;
    let deleted = waiter
        .uninterruptible()
        .bounded("the volume to be deleted", delete(&admin, &name))
        .await;
    if let Err(failure) = deleted.and_then(|result| result) {
        // The first failure is the cause.
        let failure = changed.and_then(|result| result).err().unwrap_or(failure);
        return Err(failure.next(format!(
            "`cluster delete-volume {name} --with-snapshots` removes the volume"
        )));
    }
    changed??;
    report("volume deleted");
    Ok(())
}

async fn create_and_change(
    admin: &Admin,
    spec: VolumeSpec,
    report: &mut impl FnMut(&str),
) -> Outcome {
    let name = spec.name.clone();
    admin
        .create_volume(spec, Box::pin(std::future::pending()))
        .await?;
    report("volume created");
    let request = CreateSnapshot {
        volumes: vec![name.clone()],
        name: NewName::Exact("drill".into()),
        keep_until_unix_ms: None,
        labels: Labels::new(),
    };
    let plan = admin.plan_snapshot(request).await?;
    admin.create_snapshot(&plan).await?;
    report("snapshot taken");
    admin
        .resize_volume(&name, NewSize::More(GROWTH_BYTES))
        .await?;
    report("volume grown");
    Ok(())
}

async fn delete(admin: &Admin, name: &str) -> Outcome {
    let status = admin.status().await?;
    if let Some(volume) = status.view.volume_named(name) {
        admin.delete_volume_and_snapshots(volume).await?;
    }
    Ok(())
}
