//! The shares in `status` and `list-shares`. Their findings are those of their volumes and hosts.

use client_admin::admin::share_state;
use proto_cluster::cluster::*;
use serde_json::{Value, json};

use super::report::Report;
use crate::{render, size};

pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    let shares = listed(&status.view);
    report.json(
        "shares",
        shares.iter().map(|it| as_json(status, it)).collect(),
    );
    if !shares.is_empty() {
        report.detail(table(status, &shares));
    }
}

/// The shares, without those in the trash.
pub fn listed(view: &ClusterView) -> Vec<&VolumeInfo> {
    let is_listed = |volume: &&VolumeInfo| volume.share().is_some() && !volume.is_deleted();
    view.volumes.iter().filter(is_listed).collect()
}

/// Null for a volume that is not a share.
pub fn as_json(status: &ClusterStatus, volume: &VolumeInfo) -> Value {
    let Some(share) = volume.share() else {
        return Value::Null;
    };
    let state = share_state(status, volume);
    let served = state.served();
    json!({
        "name": volume.name,
        "id": volume.id,
        "state": state.word(),
        "owner": volume.export,
        "partner": volume.partner(),
        "addresses": status.view.share_addresses(volume),
        "allow": share.allow,
        "allow_read_only": share.allow_read_only,
        "trust_root": share.trust_root,
        "read_only": share.read_only,
        "any_port": share.any_port,
        "manage_gids": share.manage_gids,
        "nfs_4_2": share.nfs_4_2,
        "clients": served.map(|it| it.clients),
        "size_bytes": served.map(|it| it.size_bytes),
        "used_bytes": served.map(|it| it.used_bytes),
        "reason": state.reason().map(Reason::to_string),
    })
}

pub fn table(status: &ClusterStatus, shares: &[&VolumeInfo]) -> String {
    let rows = shares.iter().map(|volume| {
        let state = share_state(status, volume);
        let served = state.served();
        [
            Some(volume.name.clone()),
            Some(state.word().to_owned()),
            status.view.share_addresses(volume).into_iter().next(),
            volume.export.clone(),
            volume.partner().map(str::to_owned),
            served.map(|it| it.clients.to_string()),
            served.map(|it| size::show(it.size_bytes)),
            served.map(|it| size::show(it.used_bytes)),
        ]
        .map(|cell| cell.unwrap_or("-".into()))
    });
    let header = [
        "SHARE", "STATE", "ADDRESS", "OWNER", "PARTNER", "CLIENTS", "SIZE", "USED",
    ];
    render::table(header, rows)
}

/// The command that mounts a share, if it is exported.
pub fn mount_command(view: &ClusterView, volume: &VolumeInfo) -> Option<String> {
    volume.export.as_ref()?;
    let addresses = view.share_addresses(volume);
    // An IPv6 address keeps its brackets.
    let (host, port) = addresses.first()?.rsplit_once(':')?;
    let options = if port.parse::<u16>() == Ok(NFS_PORT) {
        String::new()
    } else {
        format!("-o port={port} ")
    };
    Some(format!(
        "mount -t nfs4 {options}{host}:/ /mnt/{}",
        volume.name
    ))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::status::{Health, example, judge, summary};

    /// The example, in which `tank` is a served share.
    pub(crate) fn served() -> ClusterStatus {
        let mut status = example::status();
        status.view.volumes[0].options.share = Some(ShareOptions {
            port: SHARE_PORTS.start,
            ..ShareOptions::default()
        });
        status.sessions[0].report.share = Some(ServedShare::default());
        status
    }

    fn warn(status: &mut ClusterStatus, code: ReasonCode) {
        let report = &mut status.sessions[0].report;
        report.warnings.push("a cause".into());
        report.reasons.push(Reason::new(code, "a cause"));
    }

    #[test]
    fn a_share_is_served_only_while_its_server_and_its_volume_answer() {
        let after = |change: fn(&mut ClusterStatus)| {
            let mut status = served();
            change(&mut status);
            assert!(summary(&status).contains("SHARE "));
            let state = share_state(&status, &status.view.volumes[0]);
            (state.word(), judge(&status).health)
        };
        let down = ("not-served", Health::Waiting);
        assert_eq!(
            after(|it| warn(it, ReasonCode::ShareNearlyFull)),
            ("served", Health::Healthy)
        );
        assert_eq!(
            after(|it| it.sessions[0].report.share = None),
            ("starting", Health::Waiting)
        );
        assert_eq!(after(|it| it.stale = true), ("unknown", Health::NoQuorum));
        assert_eq!(after(|it| warn(it, ReasonCode::ShareNotServed)), down);
        assert_eq!(after(|it| it.sessions[0].heard_unix_ms = 0), down);
        assert_eq!(
            after(|it| it.sessions[0].report.locked = Some("no key".into())),
            down
        );
        assert_eq!(
            after(|it| it.sessions[0].report.blocked = Some("no lease".into())),
            down
        );
        let stalled = after(|it| it.sessions[0].report.mirrors[0].io.stalled_ms = SLOW_REQUEST_MS);
        assert_eq!(stalled.0, "not-served");
    }

    #[test]
    fn the_mount_command_has_a_port_only_without_a_floating_address() {
        let mut view = served().view;
        for (ip, source) in [
            ("none", "-o port=20490 127.0.0.1"),
            ("fd00::5/64", "[fd00::5]"),
        ] {
            view.volumes[0].options.failover.floating_ip = ip.parse().ok();
            let expected = format!("mount -t nfs4 {source}:/ /mnt/tank");
            assert_eq!(mount_command(&view, &view.volumes[0]), Some(expected));
        }
    }
}
