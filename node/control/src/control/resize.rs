//! The leader's checks before a volume grows.

use node_metadata::Command;
use node_metadata::state::resize::{ResizeCommand, check_size};
use proto_base::id::VolumeId;
use proto_cluster::cluster::{
    ApiToken, ClusterStatus, ClusterView, Refused, VolumeInfo, VolumeResize, first_area_charge,
};
use proto_cluster::level::FeatureLevel;
use proto_placement::growth::{self, GrowthPlan, IfFull};
use proto_placement::observed::ObservedCluster;

/// The command that asks for `size` bytes, if the cluster can provide them.
///
/// # Errors
/// The size is invalid, a pool lacks room, or the cluster or the volume's gateway is too old.
pub fn request(
    status: &ClusterStatus,
    volume: VolumeId,
    size: u64,
    if_full: IfFull,
) -> Result<Command, Refused> {
    status
        .view
        .feature_level
        .check_feature(FeatureLevel::HEALING, "resizing a volume")?;
    if let Some(volume) = status
        .view
        .volume(volume)
        .filter(|volume| volume.resize.target != Some(size))
    {
        check_size(volume, size)?;
        let grown = VolumeInfo {
            resize: VolumeResize {
                grown: true,
                ..Default::default()
            },
            ..volume.clone()
        };
        let serves =
            |name: &str| [volume.export.as_deref(), volume.session.owner()].contains(&Some(name));
        for gateway in status
            .gateways
            .iter()
            .filter(|gateway| serves(&gateway.name))
        {
            gateway
                .software
                .iter()
                .try_for_each(|software| grown.check_gateway(&gateway.name, software))?;
        }
        let cluster = ObservedCluster::of(status);
        if let GrowthPlan::AfterMoves(moves) = growth::plan(&cluster, volume, size, if_full)? {
            return Ok(Command::Resize(ResizeCommand::Want {
                volume: volume.id,
                size,
                moves,
                unix_ms: status.now_unix_ms,
            }));
        }
    }
    let absent = status
        .members
        .iter()
        .filter(|member| !member.up)
        .map(|member| member.id)
        .collect();
    Ok(Command::Resize(ResizeCommand::Request {
        volume,
        size,
        absent,
    }))
}

/// Whether a provisioner's request may purge the trash. That happens before raft checks the token,
/// and a request that raft then refuses must not cost a volume.
pub fn may_purge(view: &ClusterView, token: &ApiToken, volume: &VolumeInfo, size: u64) -> bool {
    let volumes = &view.volumes;
    let first_area = first_area_charge(&view.pools);
    let added_bytes = size.saturating_sub(volume.quota_bytes());
    let used_bytes = token.used_bytes(volumes).saturating_add(added_bytes);
    let growth = token.tenancy.growth(volume, first_area, &|grown| {
        grown.resize.target = Some(size)
    });
    let charged_bytes = token
        .pool_use(volumes, first_area)
        .charged_bytes
        .saturating_add(growth);
    token.volumes.contains(&volume.id)
        && !volume.resize.is_out_of_attempts(size)
        && token.quota_bytes.is_none_or(|quota| used_bytes <= quota)
        && token
            .pool_quota_bytes(volumes)
            .is_none_or(|quota| charged_bytes <= quota)
}
