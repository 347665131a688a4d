//! What `status` says about TLS.

use proto_cluster::cluster::{CaRotation, ClusterStatus, Principal, ReasonCode};
use serde_json::json;

use super::finding::list;
use super::report::Report;
use super::{Health, daemon_name};

pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    let secure = status.view.security.secure;
    report.json("tls", secure.into());
    report.detail(if secure {
        "TLS: required"
    } else {
        "TLS: off; `cluster enable-tls` turns it on"
    });
    if status.view.may_have_lost_revocations() {
        let cause =
            "the cluster was recovered, so revoked admins and removed gateways may work again";
        let next = "lock them out with `cluster finish-upgrade && cluster rotate-ca`";
        report.problem(Health::Healthy, ReasonCode::RevocationsLost, cause, next);
    }
    if let Some(rotation) = &status.view.security.rotation {
        add_rotation(status, rotation, report);
    }
}

fn add_rotation(status: &ClusterStatus, rotation: &CaRotation, report: &mut Report) {
    let paths: Vec<_> = rotation.pending.iter().map(Principal::path).collect();
    report.json("ca", json!({"generation": rotation.generation, "finished": !rotation.is_running(), "pending": paths}));
    let name = |pending: &Principal| match pending {
        Principal::Admin(_) => pending.to_string(),
        daemon => daemon_name(&status.view, daemon),
    };
    let names: Vec<_> = rotation.pending.iter().map(name).collect();
    let names = list(&Vec::from_iter(names.iter().map(String::as_str)));
    if rotation.is_running() {
        let waiting = if paths.is_empty() {
            String::new()
        } else {
            format!("; not switched yet: {names}")
        };
        let cause = format!("the old CA is still accepted{waiting}");
        report
            .problem(
                Health::Healthy,
                ReasonCode::CaRotating,
                cause,
                "finish the rotation with `cluster rotate-ca`",
            )
            .about("cluster");
    } else if !paths.is_empty() {
        let cause = format!("the CA was replaced without {names}");
        let next = "run `cluster renew-identity` on each host, or remove the identity";
        report
            .problem(Health::Healthy, ReasonCode::CaRotationMissed, cause, next)
            .about("cluster");
    }
}
