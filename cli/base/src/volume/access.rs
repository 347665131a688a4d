//! Admits an initiator to a restricted volume.

use proto_cluster::cluster::Chap;

use crate::config::Cluster;
use crate::failure::Outcome;
use crate::remote::OwnGateway;

/// Allows `initiator` on a restricted volume, with generated credentials for mutual CHAP. An
/// existing entry keeps its other terms. Returns `None`, and changes nothing, if the volume admits
/// any initiator. This host's remote gateway needs no entry, so its local credentials are returned.
///
/// # Errors
/// If the volume does not exist, or the cluster refuses the entry.
pub async fn admit(cluster: &Cluster, name: &str, initiator: &str) -> Outcome<Option<Chap>> {
    let admin = cluster.admin();
    let status = admin.volume_status(name).await?;
    let volume = super::find(&status, name)?;
    super::check_not_share(&status.view, volume)?;
    match OwnGateway::exporting(cluster, volume) {
        Some(own) => own.credentials().map(Some),
        None => Ok(admin.admit_initiator(volume, initiator).await?),
    }
}
