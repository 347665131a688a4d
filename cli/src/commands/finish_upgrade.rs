//! `cluster finish-upgrade`.

use std::path::Path;

use clap::Args;
use client::control::ControlError;
use proto::cluster::Refusal;
use proto::level::{FeatureLevel, check_members};
use serde_json::json;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::{render, versions};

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
    let cluster = Cluster::find(config)?;
    let mut status = cluster.status(false).await?;
    versions::complete(&mut status).await;
    let before = status.view.feature_level;
    let level = versions::highest_level(&status).max(FeatureLevel::SUPPORTED);
    if level > before {
        // The leader checks again. This check covers a leader that is too old to know the request.
        check_members(level, status.confirmed_software()).map_err(|refusal| blocked(&refusal))?;
        cluster.control.finish_upgrade(level).await.map_err(|error| match &error {
            ControlError::Refused(refusal @ Refusal::Invalid { .. }) => blocked(refusal),
            _ => Failure::control("finishing the upgrade", &error),
        })?;
    }
    if args.json {
        render::json(&json!({ "previous_feature_level": before, "feature_level": level }));
    } else if level > before {
        render::line(format!("feature level raised from {before} to {level}; members can no longer be rolled back"));
    } else {
        render::line(format!("the cluster is already at feature level {level}"));
    }
    Ok(())
}

fn blocked(refusal: &Refusal) -> Failure {
    Failure::new(refusal.to_string())
        .next("install the new version on these members and start them, then repeat `cluster finish-upgrade`")
}
