//! `cluster rollback-volume`.

use clap::Args;
use client_admin::admin::{Admin, SnapshotName};
use serde_json::json;

use crate::failure::Outcome;
use crate::render;
use crate::volume::name_or_dated;

#[derive(Debug, Args)]
pub struct RollbackArgs {
    /// The snapshot to return to
    #[arg(value_name = "VOLUME@NAME")]
    snapshot: SnapshotName,
    /// The name of the snapshot that keeps the current state
    /// [default: before-rollback-YYYYMMDD-HHMMSS, in UTC]
    #[arg(long, value_name = "NAME")]
    save_as: Option<String>,
}

pub(super) async fn run(admin: &Admin, args: RollbackArgs) -> Outcome {
    let target = &args.snapshot;
    let save_as = name_or_dated(args.save_as, "before-rollback");
    let saved = admin.rollback_volume(target, &save_as).await?;
    let SnapshotName { volume, name } = target;
    render::result(&json!({"volume": volume, "rolled_back_to": name, "saved_as": saved}));
    render::line(format!(
        "volume {volume} is back at {target}; its previous state is {volume}@{saved}"
    ));
    Ok(())
}
