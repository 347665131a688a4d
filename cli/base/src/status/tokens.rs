//! What `status` says about API tokens.

use proto::cluster::{ClusterStatus, ReasonCode, first_area_charge};

use super::Health;
use super::report::Report;
use crate::size;

/// Warns about each provisioner that holds more than one of its quotas allows.
pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    let view = &status.view;
    for token in view.security.api_tokens.iter().filter(|token| !token.volumes.is_empty()) {
        let shown = token.status(view, status.now_unix_ms);
        // The reserve for future writes is left out, because it can exceed the quota briefly after each change of a snapshot.
        let allotted = token.pool_use(&view.volumes, first_area_charge(&view.pools)).allotted_bytes;
        for (kind, flag, used, quota) in [
            ("quota", "--quota", shown.used_bytes, shown.quota_bytes),
            ("pool quota", "--pool-quota", allotted, shown.pool_quota_bytes),
            ("backup quota", "--backup-quota", shown.backup_used_bytes, shown.backup_quota_bytes),
        ] {
            let Some(quota) = quota.filter(|quota| used > *quota) else { continue };
            let name = &token.name;
            let cause =
                format!("API token {name} is over its {kind}: it uses {} of {}", size::show(used), size::show(quota));
            let next = format!("have its user free space, or run `cluster set-api-token {name} {flag} SIZE`");
            report.problem(Health::Healthy, ReasonCode::OverQuota, cause, next);
        }
    }
}
