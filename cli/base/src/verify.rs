//! Compares the replicas of a volume. [`client_admin::admin`] does the work.

pub use client_admin::admin::{Difference, Found, volume_byte};

use crate::config::Cluster;
use crate::failure::Outcome;

/// Compares all replicas of a volume through its owner. With `show`, prints progress and each
/// difference as it arrives.
///
/// # Errors
/// If the volume does not exist, no gateway is available, or the gateway does not finish.
pub async fn compare(cluster: &Cluster, name: &str, repair: bool, show: bool) -> Outcome<Found> {
    let admin = if show {
        cluster.admin()
    } else {
        cluster.quiet_admin()
    };
    let comparison = if repair {
        admin.scrub_volume(name)
    } else {
        admin.verify_volume(name)
    };
    Ok(comparison.await?)
}
