//! `cluster finish-upgrade`.

use std::path::Path;

use clap::Args;
use client::admin::Upgraded;
use serde_json::json;

use crate::config::Cluster;
use crate::failure::Outcome;
use crate::render;

/// Arguments of `finish-upgrade`.
#[derive(Debug, Args)]
pub struct FinishUpgradeArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Raises the feature level to the highest one that this program or any member supports.
///
/// # Errors
/// While a member is too old or down, or when the cluster does not answer.
pub async fn run(config: Option<&Path>, args: FinishUpgradeArgs) -> Outcome {
    let Upgraded { previous, level } = Cluster::find(config)?.admin().finish_upgrade().await?;
    if args.json {
        render::json(&json!({ "previous_feature_level": previous, "feature_level": level }));
    } else if level > previous {
        render::line(format!("feature level raised from {previous} to {level}; members can no longer be rolled back"));
    } else {
        render::line(format!("the cluster is already at feature level {level}"));
    }
    Ok(())
}
