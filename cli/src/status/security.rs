//! What `status` says about TLS.

use proto::cluster::ClusterStatus;

use super::report::Report;

pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    let secure = status.view.security.secure;
    report.json("tls", secure.into());
    report.detail(if secure { "TLS: required" } else { "TLS: off; `cluster enable-tls` turns it on" });
}
