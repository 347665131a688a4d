//! What `status` says about API tokens.

use proto_cluster::cluster::{ApiToken, ClusterStatus, ReasonCode, first_area_charge};

use super::Health;
use super::report::Report;
use crate::{render, size};

/// The earliest warning of a token's expiry. A short-lived token gets it in the last tenth of its
/// lifetime.
const EXPIRY_NOTICE_MS: u64 = 14 * 86_400_000;

fn add_expiry(token: &ApiToken, now_unix_ms: u64, report: &mut Report) {
    if token.revoked {
        return;
    }
    let Some(end) = token.expires_unix_ms else {
        return;
    };
    let name = &token.name;
    let notice_ms = EXPIRY_NOTICE_MS.min(end.saturating_sub(token.created_unix_ms) / 10);
    let cause = if end <= now_unix_ms {
        format!("API token {name} has expired, so its user cannot manage its volumes")
    } else if end - now_unix_ms <= notice_ms {
        format!(
            "API token {name} expires in {}",
            render::ago(end, now_unix_ms)
        )
    } else {
        return;
    };
    let next = format!(
        "renew it with `cluster create-api-token {name} --role provisioner --replace`, or revoke it"
    );
    report
        .problem(Health::Healthy, ReasonCode::TokenExpiring, cause, next)
        .about(name);
}

/// Warns about each provisioner that holds more than one of its quotas allows, or that a quota has
/// stopped.
pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    let view = &status.view;
    for token in view
        .security
        .api_tokens
        .iter()
        .filter(|token| !token.volumes.is_empty())
    {
        let shown = token.status(view, status.now_unix_ms);
        if !shown.volumes.is_empty() {
            add_expiry(token, status.now_unix_ms, report);
        }
        let name = &token.name;
        let raise = |flag: &str| {
            format!("have its user free space, or run `cluster set-api-token {name} {flag} SIZE`")
        };
        let allotted = token
            .pool_use(&view.volumes, first_area_charge(&view.pools))
            .allotted_bytes;
        for (kind, flag, used, quota) in [
            ("quota", "--quota", shown.used_bytes, shown.quota_bytes),
            (
                "pool quota",
                "--pool-quota",
                allotted,
                shown.pool_quota_bytes,
            ),
            (
                "backup quota",
                "--backup-quota",
                shown.backup_used_bytes,
                shown.backup_quota_bytes,
            ),
        ] {
            let Some(quota) = quota.filter(|quota| used > *quota) else {
                continue;
            };
            let cause = format!(
                "API token {name} is over its {kind}: it uses {} of {}",
                size::show(used),
                size::show(quota)
            );
            report
                .problem(Health::Healthy, ReasonCode::OverQuota, cause, raise(flag))
                .about(format!("{name} {flag}"));
        }
        if let Some(quota) = shown.pool_quota_bytes.filter(|quota| allotted <= *quota)
            && let Some(volume) = token.volume_without_pool_room(view)
        {
            let cause = format!(
                "API token {name} has no room for a snapshot of volume {}: it is charged {} of its pool quota of {}",
                volume.name,
                size::show(shown.pool_used_bytes),
                size::show(quota)
            );
            report
                .problem(
                    Health::Healthy,
                    ReasonCode::OverQuota,
                    cause,
                    raise("--pool-quota"),
                )
                .about(format!("{name} --pool-quota"));
        }
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::{ApiRole, MeasuredArea};

    use super::*;
    use crate::status::judge;
    use crate::status::tests::{finds, status};

    const GIB: u64 = 1 << 30;

    /// Volume `tank` takes the whole quota of token `csi`. It has four snapshots, which hold
    /// `area_bytes` on each replica.
    fn tenant(replicas: u32, area_bytes: u64) -> ClusterStatus {
        let mut status = status();
        let volume = &mut status.view.volumes[0];
        volume.replicas = replicas;
        volume.snapshots.layers = 4;
        let mut token = ApiToken {
            name: "csi".into(),
            role: ApiRole::Provisioner,
            hash: String::new(),
            quota_bytes: Some(GIB),
            created_unix_ms: 0,
            expires_unix_ms: None,
            revoked: false,
            volumes: [volume.id].into(),
            tenancy: Default::default(),
        };
        let area = MeasuredArea {
            bytes: area_bytes,
            catalogue: 0,
        };
        token
            .tenancy
            .accounts
            .entry(volume.id)
            .or_default()
            .areas
            .insert(0, area);
        status.view.security.api_tokens.push(token);
        status
    }

    #[test]
    fn the_default_pool_quota_has_room_for_snapshots_of_three_to_five_replicas() {
        for replicas in 3..=5 {
            let why = judge(&tenant(replicas, 2 * GIB)).why;
            assert!(
                why.iter().all(|why| !why.contains("API token")),
                "{replicas}: {why:?}"
            );
        }
    }

    #[test]
    fn status_names_a_token_before_and_after_its_expiry() {
        let mut status = tenant(3, 0);
        for (left_ms, words) in [
            (5_000, "API token csi expires in"),
            (0, "API token csi has expired"),
        ] {
            status.view.security.api_tokens[0].expires_unix_ms = Some(status.now_unix_ms + left_ms);
            finds(&status, Health::Healthy, &[words]);
        }
    }

    #[test]
    fn status_names_a_token_whose_snapshots_are_refused() {
        finds(
            &tenant(3, 3 * GIB),
            Health::Healthy,
            &["API token csi has no room for a snapshot of volume tank"],
        );
    }
}
