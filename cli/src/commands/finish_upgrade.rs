//! `cluster finish-upgrade`.

use std::path::Path;

use clap::Args;
use client_admin::admin::Upgraded;
use proto_cluster::level::FeatureLevel;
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
    let admin = Cluster::find(config)?.admin();
    let Upgraded { previous, level } = admin.finish_upgrade().await?;
    // The upgrade is done, so a missing status is no error.
    if previous < FeatureLevel::TENANT_LIMITS
        && let Ok(status) = admin.status().await
    {
        let tokens = status.view.security.api_tokens.iter();
        for name in tokens
            .filter(|token| token.volume_without_pool_room(&status.view).is_some())
            .map(|it| &it.name)
        {
            render::aside(format!(
                "warning: the new pool quota may refuse snapshots and volumes of API token {name}; if `cluster status` \
                 still names it once the nodes have measured them, run `cluster set-api-token {name} --pool-quota SIZE`"
            ));
        }
    }
    if args.json {
        render::json(&json!({ "previous_feature_level": previous, "feature_level": level }));
    } else if level > previous {
        render::line(format!(
            "feature level raised from {previous} to {level}; members can no longer be rolled back"
        ));
        if previous < FeatureLevel::LAYOUT_7 {
            render::aside(
                "replicas now convert to layout 7 while they serve; `cluster status` lists any that are left",
            );
        }
    } else {
        render::line(format!("the cluster is already at feature level {level}"));
    }
    Ok(())
}
