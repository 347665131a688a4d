//! What `status` says about rebuilds and replica moves.

use proto::cluster::ClusterStatus;

use super::report::Report;

pub(super) fn add(_status: &ClusterStatus, _report: &mut Report) {}
