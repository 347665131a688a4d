//! What `status` says about voters and the host failures that the cluster survives.

use proto::cluster::ClusterStatus;

use super::report::Report;

pub(super) fn add(_status: &ClusterStatus, _report: &mut Report) {}
