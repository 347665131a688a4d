//! What `status` says about TLS and certificates.

use proto::cluster::ClusterStatus;

use super::report::Report;

pub(super) fn add(_status: &ClusterStatus, _report: &mut Report) {}
