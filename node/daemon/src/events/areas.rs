//! Reports the snapshot areas of the provisioners' volumes, which count against their pool quotas.

use std::time::Duration;

use node_metadata::Command;
use node_metadata::state::api_tokens::{ApiTokenCommand, due_area_reports};
use proto_cluster::level::FeatureLevel;

use crate::control::driver::ControlHandle;
use crate::control::service::Services;

/// The time between two measurements.
const INTERVAL: Duration = Duration::from_secs(2);
/// Most reports in one log entry. Further ones go into the next.
const MAX_BATCH: usize = 256;

/// Runs for as long as the member does.
pub(super) async fn run(handle: &ControlHandle, services: &Services) {
    if services.config().data_listen.is_none() {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(INTERVAL).await;
        // The view precedes the sample, so the sample includes every layer that the view shows as
        // frozen.
        let view = handle.shown().borrow().view.clone();
        let has_tenants = view
            .security
            .api_tokens
            .iter()
            .any(|token| !token.volumes.is_empty());
        if view.feature_level < FeatureLevel::TENANT_LIMITS || !has_tenants {
            continue;
        }
        let Ok(sample) = services.sample().await else {
            continue;
        };
        let with_area = sample
            .replicas
            .iter()
            .filter(|replica| replica.problem.is_empty() && replica.area_bytes > 0);
        let reports = due_area_reports(
            &view,
            &with_area
                .map(|replica| (replica.replica, replica.area_bytes))
                .collect(),
        );
        for batch in reports.chunks(MAX_BATCH) {
            if let Err(refusal) = handle
                .carry_out(Command::ApiTokens(ApiTokenCommand::Areas(batch.to_vec())))
                .await
            {
                tracing::debug!(%refusal, "snapshot areas not recorded");
            }
        }
    }
}
