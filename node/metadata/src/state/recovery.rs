//! Builds the first state of a recovered cluster. This is no command: the result replaces every
//! survivor's log.

use std::collections::BTreeMap;

use proto_base::catalogue::Catalogue;
use proto_base::id::{NodeId, VolumeId};
use proto_cluster::check::BadMessage;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;

use super::{Change, Metadata};

/// How a recovery changes the metadata.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// The cluster, and the members to add if they are unknown.
    pub definition: ClusterDefinition,
    /// Sorted.
    pub voters: Vec<NodeId>,
    /// The members to remove.
    pub lost: Vec<NodeId>,
    /// Ids to retire beyond the highest known one, because lost entries may have assigned them.
    pub retired_ids: u64,
    /// The volumes to add or replace.
    pub volumes: Vec<VolumeInfo>,
    /// The prefix of target names, for metadata that has no volumes.
    pub iqn_prefix: Option<IqnPrefix>,
    /// The newest catalogue that a replica of each volume has.
    #[doc(hidden)]
    pub catalogues: BTreeMap<VolumeId, Catalogue>,
    /// The watermark that some in-sync replica of each mirror has, where that is known. Snapshots
    /// above it are damaged.
    #[doc(hidden)]
    pub watermarks: BTreeMap<VolumeId, u64>,
    /// The log index of the result.
    pub index: u64,
}

impl Metadata {
    /// This state after a recovery.
    ///
    /// # Errors
    /// The result would be inconsistent.
    pub fn recovered(mut self, recovered: Recovered) -> Result<Self, Refusal> {
        let Recovered {
            definition,
            voters,
            lost,
            retired_ids,
            volumes,
            iqn_prefix,
            catalogues,
            watermarks,
            index,
        } = recovered;
        self.cluster.get_or_insert((definition.id, definition.name));
        self.feature_level = self.feature_level.max(FeatureLevel::MEMBERSHIP);
        if volumes.iter().any(|volume| !is_default(&volume.options)) {
            self.feature_level = self.feature_level.max(FeatureLevel::VOLUME_OPTIONS);
        }
        if let Some(prefix) = iqn_prefix
            && self.volumes.is_empty()
        {
            self.settings
                .set_iqn_prefix(prefix, false, &mut Change::default())?;
        }
        self.applied = index;
        self.revision = index;
        self.volumes.replace(volumes);
        // A lost entry may have cleared any mark, and only a missing replica may have the data.
        self.volumes.clear_blank_marks();
        self.recover_catalogues(catalogues, &watermarks)?;
        self.recover_backups();
        let deleted = self
            .members
            .recover(definition.members, retired_ids, &voters, lost)?;
        self.forget_members(deleted);
        Self::decode(&self.encode())
            .map_err(|bad| BadMessage::new("the recovered metadata", bad).into())
    }
}
